//! Writes a result to a file, keeping the old contents until the new contents are complete and synced.

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use dynamomini_common::files::{AtomicFile, PRIVATE};

/// An output file. If it is dropped before [`OutFile::finish`], a regular file keeps its old contents.
pub(crate) struct OutFile {
    path: PathBuf,
    destination: Destination,
}

enum Destination {
    /// The replacement of a regular file.
    Replacement(AtomicFile),
    /// A pipe, a device or an inherited descriptor, which can only be written in place.
    Stream(File),
}

/// The permissions of an output file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    /// The permissions of the replaced file, or the default permissions under the umask if the file is new.
    Inherited,
    OwnerOnly,
}

/// Replaces the contents of a file.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let mut out = OutFile::open(path, Access::Inherited).with_context(|| write_error(path))?;
    out.file().write_all(bytes).with_context(|| write_error(path))?;
    out.finish()
}

/// Makes standard output accessible only to its owner if it is a regular file, which a shell creates for everyone to
/// read. Commands that write data in bulk call this first.
///
/// # Errors
/// Fails if every user can read the file and its mode cannot be changed.
pub(crate) fn make_stdout_private() -> anyhow::Result<()> {
    let stdout = io::stdout().as_fd().try_clone_to_owned().context("failed to use standard output")?;
    make_private(&File::from(stdout)).context("failed to write to standard output")
}

fn make_private(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.mode() & 0o077 == 0 {
        return Ok(());
    }
    match file.set_permissions(fs::Permissions::from_mode(metadata.mode() & 0o700)) {
        Err(error) if metadata.mode() & 0o004 != 0 => Err(io::Error::other(format!(
            "every user can read the file, and its mode cannot be changed: {error}; set `umask 077` before you create \
             the file, or write it through `| cat`"
        ))),
        // The file belongs to another user, who has shared it only with a group.
        Err(_) | Ok(()) => Ok(()),
    }
}

impl OutFile {
    /// Creates a file that only its owner can read and write.
    pub(crate) fn create_private(path: &Path) -> anyhow::Result<Self> {
        Self::open(path, Access::OwnerOnly).with_context(|| write_error(path))
    }

    fn open(path: &Path, access: Access) -> io::Result<Self> {
        let existing = fs::metadata(path).ok();
        let mode = if access == Access::OwnerOnly { PRIVATE } else { 0o666 };
        // These paths may refer to a file that the shell opened for appending (`>>`). Such a file must be appended to,
        // not replaced.
        let is_descriptor = ["/dev/stdout", "/dev/stderr", "/dev/fd"].iter().any(|name| path.starts_with(name));
        if is_descriptor || existing.as_ref().map_or(path.is_symlink(), |existing| !existing.is_file()) {
            let file = File::options().append(true).create(true).mode(mode).open(path)?;
            if access == Access::OwnerOnly {
                make_private(&file)?;
            }
            return Ok(Self { path: path.to_owned(), destination: Destination::Stream(file) });
        }

        let replacement = match existing {
            None => AtomicFile::create(path, mode)?,
            Some(existing) => {
                // Resolve symbolic links, so that the link's target is replaced.
                let replacement = AtomicFile::create(&fs::canonicalize(path)?, PRIVATE)?;
                inherit(replacement.file(), &existing, access)?;
                replacement
            }
        };
        Ok(Self { path: path.to_owned(), destination: Destination::Replacement(replacement) })
    }

    /// Returns the file that must be deleted if the process exits before [`Self::finish`].
    pub(crate) fn unfinished_path(&self) -> Option<&Path> {
        match &self.destination {
            Destination::Replacement(file) => Some(file.temporary_path()),
            Destination::Stream(_) => None,
        }
    }

    pub(crate) fn file(&mut self) -> &mut dyn Write {
        match &mut self.destination {
            Destination::Replacement(file) => file,
            Destination::Stream(file) => file,
        }
    }

    pub(crate) fn finish(self) -> anyhow::Result<()> {
        match self.destination {
            Destination::Replacement(file) => file.publish().with_context(|| write_error(&self.path)),
            Destination::Stream(_) => Ok(()),
        }
    }
}

/// Gives `file` the owner and group of the file that it replaces if possible, and its permissions if `access` says so.
fn inherit(file: &File, replaced: &Metadata, access: Access) -> io::Result<()> {
    // Only root can set the owner. If not even the group can be set, clear the group's permission bits, so that the old
    // group's access does not pass to a different group.
    let set_owner = |owner| fchown(file, owner, Some(replaced.gid())).is_ok();
    let mask = if set_owner(Some(replaced.uid())) || set_owner(None) { 0o777 } else { 0o707 };
    match access {
        Access::Inherited => file.set_permissions(fs::Permissions::from_mode(replaced.mode() & mask)),
        Access::OwnerOnly => Ok(()),
    }
}

fn write_error(path: &Path) -> String {
    format!("failed to write {}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_files_and_writes_to_devices() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("value"), dir.path().join("link"));
        replace(&file, b"one").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        replace(&link, b"two").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"two");
        assert!(link.is_symlink());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "a temporary file was left behind");
        replace(Path::new("/dev/null"), b"three").unwrap();
        if cfg!(target_os = "linux") {
            let full = replace(Path::new("/dev/full"), b"four").unwrap_err();
            assert!(format!("{full:#}").contains("failed to write /dev/full: No space"), "{full:#}");
        }
        assert!(replace(&dir.path().join("none/value"), b"").is_err());
    }

    #[test]
    fn new_file_appears_only_when_finished() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("all.jsonl");
        drop(OutFile::create_private(&path).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "a temporary file was left behind");

        let mut out = OutFile::create_private(&path).unwrap();
        out.file().write_all(b"new").unwrap();
        assert!(!path.exists());
        out.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert!(OutFile::create_private(&dir.path().join("none/all.jsonl")).is_err());
    }

    #[test]
    fn private_files_are_readable_only_by_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        let (new, old) = (dir.path().join("new"), dir.path().join("old"));
        fs::write(&old, "old").unwrap();
        fs::set_permissions(&old, fs::Permissions::from_mode(0o644)).unwrap();
        for path in [new, old] {
            OutFile::create_private(&path).unwrap().finish().unwrap();
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        }
    }

    #[test]
    fn keeps_permissions_and_old_contents_until_finished() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();

        let mut abandoned = OutFile::create_private(&path).unwrap();
        abandoned.file().write_all(b"half").unwrap();
        for entry in fs::read_dir(dir.path()).unwrap() {
            assert_eq!(entry.unwrap().metadata().unwrap().mode() & 0o777, 0o600);
        }
        drop(abandoned);
        assert_eq!(fs::read(&path).unwrap(), b"old");

        replace(&path, b"new").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
