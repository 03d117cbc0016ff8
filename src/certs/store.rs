//! Keys and certificates on disk: written whole or not at all, keys readable by their owner alone from the start.

use std::fs;
use std::fs::OpenOptions;
use std::io;
use std::io::ErrorKind;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::path::PathBuf;

use crate::certs::CertsError;
use crate::certs::files;

const PRIVATE: u32 = 0o600;
const PUBLIC: u32 = 0o644;

/// Reads a certificate file.
///
/// # Errors
/// When it is missing, unreadable or too large.
pub fn read(path: &Path) -> Result<String, CertsError> {
    files::readable(path).map_err(|unusable| CertsError::refused(unusable.what, unusable.fix))
}

/// Reads a key file.
///
/// # Errors
/// Also when others than its owner may read it.
pub fn read_private(path: &Path) -> Result<String, CertsError> {
    files::private(path).map_err(|unusable| CertsError::refused(unusable.what, unusable.fix))
}

/// Writes a certificate (or request) and its key. Neither is written if one of them exists, unless `force` is given.
///
/// # Errors
/// [`CertsError::Exists`], or [`CertsError::File`] when the folder cannot be written.
pub fn write_pair(cert: (&Path, &str), key: (&Path, &str), force: bool) -> Result<(), CertsError> {
    if !force && let Some(taken) = [key.0, cert.0].into_iter().find(|path| path.symlink_metadata().is_ok()) {
        return Err(CertsError::Exists(taken.to_owned()));
    }

    // Both have their room before either takes the place of another: a full disk must not part an old key from its
    // certificate.
    let key = Draft::write(key.0, key.1, PRIVATE)?;
    let cert = Draft::write(cert.0, cert.1, PUBLIC)?;

    // The key comes first: a certificate without its key is of no use, and would have to be issued again.
    key.place(force)?;
    cert.place(force)
}

/// Writes a certificate.
///
/// # Errors
/// [`CertsError::Exists`] unless `force` is given, or [`CertsError::File`] when the folder cannot be written.
pub fn write_public(path: &Path, text: &str, force: bool) -> Result<(), CertsError> {
    Draft::write(path, text, PUBLIC)?.place(force)
}

/// Writes a key that only its owner can read.
///
/// # Errors
/// [`CertsError::Exists`] unless `force` is given, or [`CertsError::File`] when the folder cannot be written.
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

/// A file under a temporary name, removed when it is not needed any more.
struct Draft<'a> {
    path: PathBuf,
    target: &'a Path,
}

impl<'a> Draft<'a> {
    fn write(target: &'a Path, text: &str, mode: u32) -> Result<Self, CertsError> {
        let failed = |error| unwritable(target, &error);
        let path = target.with_added_extension(format!("draft-{}", std::process::id()));
        fs::create_dir_all(folder_of(target)).map_err(failed)?;

        // What a killed process of the same number left behind is nobody's.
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
        // A hard link fails if the name is taken, so that nothing is overwritten even if it appeared just now.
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
