//! Stores keys and certificates on disk. Each file is written atomically, and keys are created with mode 0600.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::net::certs::{CertsError, files};

const PRIVATE: u32 = 0o600;
const PUBLIC: u32 = 0o644;

/// Reads a certificate file.
///
/// # Errors
/// Fails if the file is missing, unreadable or too large.
pub fn read(path: &Path) -> Result<String, CertsError> {
    files::readable(path).map_err(|unusable| CertsError::refused(unusable.what, unusable.fix))
}

/// Reads a key file.
///
/// # Errors
/// Like `read`, and also fails if the file's permissions are too broad.
pub fn read_private(path: &Path) -> Result<String, CertsError> {
    files::private(path).map_err(|unusable| CertsError::refused(unusable.what, unusable.fix))
}

/// Writes a certificate (or request) and its key. Unless `force` is set, neither is written if either exists.
///
/// # Errors
/// [`CertsError::Exists`], or [`CertsError::File`] if the directory is not writable.
pub fn write_pair(cert: (&Path, &str), key: (&Path, &str), force: bool) -> Result<(), CertsError> {
    if !force && let Some(taken) = [key.0, cert.0].into_iter().find(|path| path.symlink_metadata().is_ok()) {
        return Err(CertsError::Exists(taken.to_owned()));
    }

    // Write both temporary files before replacing either target, so that a full disk cannot leave a mismatched key and
    // certificate.
    let key = Draft::write(key.0, key.1, PRIVATE)?;
    let cert = Draft::write(cert.0, cert.1, PUBLIC)?;

    // Install the key first: a certificate without its key is useless and would have to be reissued.
    key.place(force)?;
    cert.place(force)
}

/// Writes a certificate.
///
/// # Errors
/// [`CertsError::Exists`] unless `force` is set, or [`CertsError::File`] if the directory is not writable.
pub fn write_public(path: &Path, text: &str, force: bool) -> Result<(), CertsError> {
    Draft::write(path, text, PUBLIC)?.place(force)
}

/// Writes a key that only its owner can read.
///
/// # Errors
/// [`CertsError::Exists`] unless `force` is set, or [`CertsError::File`] if the directory is not writable.
pub fn write_private(path: &Path, text: &str, force: bool) -> Result<(), CertsError> {
    Draft::write(path, text, PRIVATE)?.place(force)
}

fn unwritable(path: &Path, error: &io::Error) -> CertsError {
    let fix = match error.kind() {
        ErrorKind::AlreadyExists => return CertsError::Exists(path.to_owned()),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "make room there, or name another folder",
        _ => "make the folder writable, or name another",
    };
    CertsError::file(path, format!("cannot be written: {error}"), fix)
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// A temporary file next to its target, removed on drop.
struct Draft<'a> {
    path: PathBuf,
    target: &'a Path,
}

impl<'a> Draft<'a> {
    fn write(target: &'a Path, text: &str, mode: u32) -> Result<Self, CertsError> {
        let failed = |error| unwritable(target, &error);
        let path = target.with_added_extension(format!("draft-{}", std::process::id()));
        fs::create_dir_all(folder_of(target)).map_err(failed)?;

        // A killed process with the same PID may have left a stale temporary file.
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }

        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&path).map_err(failed)?;
        let draft = Self { path, target };
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(failed)?;
        Ok(draft)
    }

    fn place(self, force: bool) -> Result<(), CertsError> {
        // A hard link fails if the target exists, so even a file created concurrently is not overwritten.
        let placed = if force { fs::rename(&self.path, self.target) } else { fs::hard_link(&self.path, self.target) };
        let synced = placed.and_then(|()| fs::File::open(folder_of(self.target))?.sync_all());
        synced.map_err(|error| unwritable(self.target, &error))
    }
}

impl Drop for Draft<'_> {
    fn drop(&mut self) {
        match fs::remove_file(&self.path) {
            // After a rename there is nothing left to remove.
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(file = %self.path.display(), %error, "a temporary file could not be removed");
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_key_stays_where_the_new_certificate_cannot_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("n1.key");
        write_private(&key, "old", false).unwrap();

        let nowhere = key.join("n1.crt");
        assert!(write_pair((&nowhere, "certificate"), (&key, "new"), true).is_err());
        assert_eq!(fs::read_to_string(&key).unwrap(), "old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "a draft was left behind");
    }
}
