//! A result that goes into a file. What was there stays until the new content is whole and on disk.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

/// A file that is being written. Dropped before [`OutFile::finish`], it leaves nothing behind.
pub(crate) struct OutFile {
    file: File,
    target: PathBuf,
    /// Where the content is until then; `None` where it can only be written in place.
    draft: Option<PathBuf>,
}

/// Puts a result into a file in place of what is there.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let mut out = match OutFile::open(path) {
        // The file may be this user's where its folder is not.
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {
            return overwrite(path, bytes, bytes.len() as u64).with_context(|| unwritable(path));
        }
        out => out.with_context(|| unwritable(path))?,
    };
    out.file().write_all(bytes).with_context(|| unwritable(path))?;
    out.finish()
}

impl OutFile {
    pub(crate) fn create(path: &Path) -> anyhow::Result<Self> {
        Self::open(path).with_context(|| unwritable(path))
    }

    fn open(path: &Path) -> io::Result<Self> {
        let found = fs::metadata(path).ok();
        // These may stand for a file that the shell appends to.
        let is_open = ["/dev/stdout", "/dev/stderr", "/dev/fd"].iter().any(|name| path.starts_with(name));
        if is_open || found.as_ref().map_or(path.is_symlink(), |found| !found.is_file()) {
            let file = File::options().append(true).create(true).open(path)?;
            return Ok(Self { file, target: path.to_owned(), draft: None });
        }

        // A link stays a link.
        let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let draft = target.with_added_extension(format!("draft-{}", std::process::id()));
        // In a container each process has the same number, also one that was killed. Where this fails, so does the
        // next.
        drop(fs::remove_file(&draft));
        let mode = if found.is_some() { 0o600 } else { 0o666 };
        let file = File::options().write(true).create_new(true).mode(mode).open(&draft)?;
        let out = Self { file, target, draft: Some(draft) };

        if let Some(found) = found {
            // Only root gives files away. What the file's group may do, no other group may.
            let give = |owner| fchown(&out.file, owner, Some(found.gid())).is_ok();
            let kept = if give(Some(found.uid())) || give(None) { 0o777 } else { 0o707 };
            out.file.set_permissions(fs::Permissions::from_mode(found.mode() & kept))?;
        }
        Ok(out)
    }

    pub(crate) fn file(&mut self) -> &mut File {
        &mut self.file
    }

    pub(crate) fn finish(self) -> anyhow::Result<()> {
        let Some(draft) = &self.draft else { return Ok(()) };
        let placed = match self.file.sync_all().and_then(|()| fs::rename(draft, &self.target)) {
            // A file that is mounted by itself, as into a container, cannot be replaced.
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                File::open(draft).and_then(|draft| overwrite(&self.target, &draft, draft.metadata()?.len()))
            }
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

/// Writes into a file that cannot be replaced. It takes the room first, so that a full disk leaves the old content.
fn overwrite(path: &Path, mut content: impl Read, length: u64) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    match fallocate(&file, FallocateFlags::KEEP_SIZE, 0, length.max(1)) {
        Ok(()) | Err(Errno::OPNOTSUPP) => {}
        Err(error) => return Err(error.into()),
    }

    io::copy(&mut content, &mut file)?;
    file.set_len(length)?;
    file.sync_all()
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
    fn a_file_that_is_written_in_place_stays_as_it_was_where_there_is_no_room() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        fs::write(&path, "the old one").unwrap();

        // More than any file can have, so that nothing is taken for it.
        assert!(overwrite(&path, &b"new"[..], u64::MAX).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"the old one");

        overwrite(&path, &b"new"[..], 3).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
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
