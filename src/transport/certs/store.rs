//! Stores keys and certificates on disk. Each file is written atomically, and keys are created with mode 0600.

use std::io::{ErrorKind, Write};
use std::path::Path;
use std::{fs, io};

use dynamomini_common::files::{AtomicFile, PRIVATE};

use crate::certs::{CertsError, files};

const PUBLIC: u32 = 0o644;

/// Reads a certificate file.
///
/// # Errors
/// Fails if the file is missing, unreadable or too large.
pub fn read(path: &Path) -> Result<String, CertsError> {
    files::read_public(path).map_err(|error| CertsError::rejected(error.message, error.fix))
}

/// Reads a key file.
///
/// # Errors
/// Like `read`, and also fails if the file's permissions are too broad.
pub fn read_private(path: &Path) -> Result<String, CertsError> {
    files::read_private(path).map_err(|error| CertsError::rejected(error.message, error.fix))
}

/// Writes a certificate (or a signing request) and its key. If one of the two files already exists and `force` is not
/// set, nothing is written.
///
/// # Errors
/// [`CertsError::Exists`], or [`CertsError::File`] if the directory is not writable.
pub fn write_pair(cert: (&Path, &str), key: (&Path, &str), force: bool) -> Result<(), CertsError> {
    if !force && let Some(existing) = [key.0, cert.0].into_iter().find(|path| path.symlink_metadata().is_ok()) {
        return Err(CertsError::Exists(existing.to_owned()));
    }

    // Write both temporary files before replacing either target, so that a full disk cannot leave a mismatched key and
    // certificate.
    let key_file = prepare(key.0, key.1, PRIVATE)?;
    let cert_file = prepare(cert.0, cert.1, PUBLIC)?;

    // Install the key first: a certificate without its key is useless and would have to be reissued.
    install(key_file, key.0, force)?;
    install(cert_file, cert.0, force)
}

/// Writes a certificate.
///
/// # Errors
/// [`CertsError::Exists`] unless `force` is set, or [`CertsError::File`] if the directory is not writable.
pub fn write_public(path: &Path, text: &str, force: bool) -> Result<(), CertsError> {
    install(prepare(path, text, PUBLIC)?, path, force)
}

/// Writes a key that only its owner can read.
///
/// # Errors
/// [`CertsError::Exists`] unless `force` is set, or [`CertsError::File`] if the directory is not writable.
pub fn write_private(path: &Path, text: &str, force: bool) -> Result<(), CertsError> {
    install(prepare(path, text, PRIVATE)?, path, force)
}

fn write_error(path: &Path, error: &io::Error) -> CertsError {
    let fix = match error.kind() {
        ErrorKind::AlreadyExists => return CertsError::Exists(path.to_owned()),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "free up disk space, or choose another directory",
        _ => "make the directory writable, or choose another one",
    };
    CertsError::file(path, format!("failed to write the file: {error}"), fix)
}

/// Writes a file under a temporary name, and creates its directory if necessary.
fn prepare(path: &Path, text: &str, mode: u32) -> Result<AtomicFile, CertsError> {
    let write = || -> io::Result<AtomicFile> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        let mut file = AtomicFile::create(path, mode)?;
        file.write_all(text.as_bytes())?;
        // A network file system may report a full disk only now.
        file.file().sync_all()?;
        Ok(file)
    };
    write().map_err(|error| write_error(path, &error))
}

fn install(file: AtomicFile, path: &Path, force: bool) -> Result<(), CertsError> {
    let installed = if force { file.commit() } else { file.commit_new() };
    installed.map_err(|error| write_error(path, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_write_keeps_old_key() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("n1.key");
        write_private(&key, "old", false).unwrap();

        let unwritable_path = key.join("n1.crt");
        assert!(write_pair((&unwritable_path, "certificate"), (&key, "new"), true).is_err());
        assert_eq!(fs::read_to_string(&key).unwrap(), "old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "a temporary file was left behind");
    }
}
