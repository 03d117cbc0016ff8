//! File system helpers: atomic replacement and durable removal. New files and directories are accessible only to the
//! node's user.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::{fs, io};

use parking_lot::Mutex;

/// Serializes replacements. Two tasks, or a dropped engine and its successor, could otherwise share a temporary file.
static REPLACING: Mutex<()> = Mutex::new(());

/// Atomically replaces a file, with mode 0600. The new content is durable on return; a crash before that leaves either
/// the old or the new content.
///
/// # Errors
/// Fails if the file or its directory cannot be written.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let _replacing = REPLACING.lock();
    let directory = directory_of(path);
    create_directory(directory)?;

    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".new");
    let temporary = directory.join(name);
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;

    fs::rename(&temporary, path)?;
    // The rename is durable only once the directory has been synced.
    File::open(directory)?.sync_all()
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
        Ok(()) => File::open(directory_of(path))?.sync_all(),
    }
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

/// Checks whether an error means that the disk is out of space.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge)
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
