//! A result that goes into a file. What was there stays until the new content is whole and on disk.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// A file that is being written. Dropped before [`OutFile::finish`], it leaves nothing behind.
pub(crate) struct OutFile {
    file: File,
    target: PathBuf,
    /// Where the content is until then; `None` where it can only be written in place.
    draft: Option<PathBuf>,
}

/// Puts a result into a file in place of what is there.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let mut out = OutFile::create(path)?;
    out.file().write_all(bytes).with_context(|| unwritable(path))?;
    out.finish()
}

impl OutFile {
    pub(crate) fn create(path: &Path) -> anyhow::Result<Self> {
        // A link stays a link.
        let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        Self::open(target).with_context(|| unwritable(path))
    }

    fn open(target: PathBuf) -> io::Result<Self> {
        let in_place = |target| Ok(Self { file: File::create(&target)?, target, draft: None });
        let found = fs::metadata(&target).ok();
        if found.as_ref().is_some_and(|found| !found.is_file()) {
            return in_place(target);
        }

        // Nobody may open the draft who could not read the file.
        let mode = found.as_ref().map_or(0o666, |found| found.permissions().mode() & 0o777);
        let draft = target.with_added_extension(format!("draft-{}", std::process::id()));
        let out = match File::options().write(true).create(true).truncate(true).mode(mode).open(&draft) {
            // The file may be this user's where its folder is not.
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {
                return in_place(target);
            }
            file => Self { file: file?, target, draft: Some(draft) },
        };

        found.map_or(Ok(()), |found| out.file.set_permissions(found.permissions()))?;
        Ok(out)
    }

    pub(crate) fn file(&mut self) -> &mut File {
        &mut self.file
    }

    pub(crate) fn finish(self) -> anyhow::Result<()> {
        let Some(draft) = &self.draft else { return Ok(()) };
        let placed = match self.file.sync_all().and_then(|()| fs::rename(draft, &self.target)) {
            // A file that is mounted by itself, as into a container, cannot be replaced.
            Err(error) if error.kind() == ErrorKind::ResourceBusy => fs::copy(draft, &self.target).map(drop),
            placed => placed,
        };
        placed.with_context(|| unwritable(&self.target))
    }
}

impl Drop for OutFile {
    fn drop(&mut self) {
        if let Some(draft) = &self.draft {
            // One that was finished is gone already.
            drop(fs::remove_file(draft));
        }
    }
}

fn unwritable(path: &Path) -> String {
    format!("{} cannot be written", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_as_a_whole_and_a_device_is_written_to() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("value"), dir.path().join("link"));
        replace(&file, b"one").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        replace(&link, b"two").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"two");
        assert!(link.is_symlink());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "a draft was left behind");
        replace(Path::new("/dev/null"), b"three").unwrap();
        let full = replace(Path::new("/dev/full"), b"four").unwrap_err();
        assert!(format!("{full:#}").contains("/dev/full cannot be written: No space"), "{full:#}");
        assert!(replace(&dir.path().join("none/value"), b"").is_err());
    }

    #[test]
    fn a_private_file_stays_private_and_as_it_was_until_the_new_one_is_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();

        let mut broken_off = OutFile::create(&path).unwrap();
        broken_off.file().write_all(b"half").unwrap();
        assert_eq!(broken_off.file().metadata().unwrap().permissions().mode() & 0o777, 0o600);
        drop(broken_off);
        assert_eq!(fs::read(&path).unwrap(), b"old");

        replace(&path, b"new").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
