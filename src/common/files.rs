//! File system helpers: atomic replacement and durable removal. By default, new files and directories are accessible only
//! to their owner.

use std::ffi::OsStr;
use std::fs::{DirBuilder, File};
use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use tempfile::NamedTempFile;

/// The mode of a file that only its owner can read and write.
pub const PRIVATE: u32 = 0o600;

/// The end of the name of an [`AtomicFile`] that has not been committed.
const UNFINISHED_SUFFIX: &str = ".unfinished";

/// A file that appears at its path only when it is complete. A crash leaves either the old or the new content there.
///
/// Until it is committed, the file has a temporary name in the same directory. Dropping it deletes it, and
/// [`remove_unfinished`] deletes the files of a process that was killed.
#[derive(Debug)]
pub struct AtomicFile {
    temporary: NamedTempFile,
    path: PathBuf,
}

impl AtomicFile {
    /// Starts a file with the given mode, which the umask restricts.
    ///
    /// # Errors
    /// Fails if the directory is missing or cannot be written.
    pub fn create(path: &Path, mode: u32) -> io::Result<Self> {
        let mut prefix = path.file_name().unwrap_or_default().to_owned();
        prefix.push(".");
        // Unlike `tempfile_in`, `make_in` keeps the error number, by which callers recognize a failing disk.
        let create = |name: &Path| File::options().write(true).create_new(true).mode(mode).open(name);
        let temporary =
            tempfile::Builder::new().prefix(&prefix).suffix(UNFINISHED_SUFFIX).make_in(directory_of(path), create)?;
        Ok(Self { temporary, path: path.to_owned() })
    }

    /// Returns the name that the file has until it is committed.
    pub fn temporary_path(&self) -> &Path {
        self.temporary.path()
    }

    /// Returns the open file.
    pub fn file(&self) -> &File {
        self.temporary.as_file()
    }

    /// Durably puts the file in place, replacing any file at its path.
    ///
    /// # Errors
    /// Fails if the file cannot be synced or renamed, or its directory cannot be synced.
    pub fn commit(self) -> io::Result<()> {
        let path = self.path.clone();
        self.publish()?;
        sync_directory_of(&path)
    }

    /// Like [`Self::commit`], but a power failure may restore the old file. This works in a directory that can be
    /// written but not read.
    ///
    /// # Errors
    /// Fails if the file cannot be synced or renamed.
    pub fn publish(self) -> io::Result<()> {
        self.file().sync_all()?;
        self.temporary.persist(&self.path)?;
        Ok(())
    }

    /// Like [`Self::commit`], but never replaces a file.
    ///
    /// # Errors
    /// Also fails with [`io::ErrorKind::AlreadyExists`].
    pub fn commit_new(self) -> io::Result<()> {
        self.file().sync_all()?;
        self.temporary.persist_noclobber(&self.path)?;
        sync_directory_of(&self.path)
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file().flush()
    }
}

/// Atomically and durably replaces a file with a [private](PRIVATE) one. Creates the directory if necessary.
///
/// # Errors
/// Fails if the file or its directory cannot be written.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    create_directory(directory_of(path))?;
    let mut file = AtomicFile::create(path, PRIVATE)?;
    file.write_all(bytes)?;
    file.commit()
}

/// Checks whether a file name is the temporary name of an [`AtomicFile`].
pub fn is_unfinished(name: &OsStr) -> bool {
    name.as_encoded_bytes().ends_with(UNFINISHED_SUFFIX.as_bytes())
}

/// Deletes the [`AtomicFile`]s that a killed process has left in a directory. No other process may be writing there.
///
/// # Errors
/// Fails if the directory cannot be listed or a file cannot be removed.
pub fn remove_unfinished(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if is_unfinished(&entry.file_name()) {
            remove_file(&entry.path())?;
        }
    }
    Ok(())
}

/// Reads at most `max_bytes` of a file. Returns `None` if the file does not exist.
///
/// # Errors
/// Fails if the file exists but cannot be read.
pub fn read_file(path: &Path, max_bytes: u64) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    match File::open(path) {
        Ok(file) => file.take(max_bytes).read_to_end(&mut bytes).map(|_| Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Durably removes a file. A missing file is not an error.
///
/// # Errors
/// Fails if the file cannot be removed or its directory cannot be synced.
pub fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Err(_) => Ok(()),
        Ok(()) => sync_directory_of(path),
    }
}

/// Makes the renaming or removal of a file durable.
fn sync_directory_of(path: &Path) -> io::Result<()> {
    File::open(directory_of(path))?.sync_all()
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Creates a directory and its parents with mode 0700. Existing directories keep their permissions.
///
/// # Errors
/// Fails if a directory cannot be created.
pub fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Keeps Git from staging anything in a directory that holds secrets or data. A `.gitignore` that already has rules is
/// left alone.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn exclude_from_git(directory: &Path) -> io::Result<()> {
    let path = directory.join(".gitignore");
    // A crash or a full disk can leave the file empty.
    if fs::metadata(&path).is_ok_and(|existing| existing.len() > 0) {
        return Ok(());
    }
    fs::write(path, "# This directory holds secrets or data.\n*\n")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn new_files_are_private_and_existing_modes_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (deep, file) = (dir.path().join("a/b"), dir.path().join("a/b/file"));
        replace_file(&file, b"one").unwrap();
        assert_eq!((mode(&deep), mode(&file)), (0o700, 0o600));
        fs::set_permissions(&deep, fs::Permissions::from_mode(0o755)).unwrap();
        create_directory(&deep).unwrap();
        assert_eq!(mode(&deep), 0o755);
        replace_file(&file, b"two").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"two");
        remove_file(&file).unwrap();
        remove_file(&file).unwrap();
        assert!(!file.exists());
    }

    #[test]
    fn file_appears_only_when_committed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let start = |bytes: &[u8]| {
            let mut file = AtomicFile::create(&path, PRIVATE).unwrap();
            file.write_all(bytes).unwrap();
            file
        };

        let first = start(b"one");
        assert!(!path.exists());
        first.commit_new().unwrap();
        drop(start(b"abandoned"));
        assert_eq!(start(b"rejected").commit_new().unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"one");

        start(b"two").commit().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "a temporary file was left behind");
    }

    #[test]
    fn files_of_killed_process_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace_file(&path, b"one").unwrap();
        std::mem::forget(AtomicFile::create(&path, PRIVATE).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);

        remove_unfinished(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(fs::read(&path).unwrap(), b"one");
    }

    #[test]
    fn existing_git_rules_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".gitignore");
        for (before, expected_end) in [("", "\n*\n"), ("store\n", "store\n")] {
            fs::write(&path, before).unwrap();
            exclude_from_git(dir.path()).unwrap();
            assert!(fs::read_to_string(&path).unwrap().ends_with(expected_end));
        }
    }
}
