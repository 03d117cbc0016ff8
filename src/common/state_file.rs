//! Small state files in the data directory. They are checksummed, replaced atomically and readable only by the node's
//! user. Unless a file holds secrets, its previous version is kept as a fallback.

use std::path::{Path, PathBuf};
use std::{fs, io};

use ring::digest;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::env::Env;
use crate::envelope;
use crate::files::{read_file, remove_file, replace_file};

const LOG_TARGET: &str = "dynamomini::common::state_file";

/// The maximum size of a state file. The largest one holds the members and their certificates.
const FILE_MAX: u64 = 64 * 1024 * 1024;
const CHECKSUM: usize = 32;

/// A state file. Without a path, saving does nothing and loading finds nothing.
#[derive(Debug, Clone)]
pub struct StateFile {
    path: Option<PathBuf>,
    /// The magic number at the start of the file. Its last byte is the format version.
    magic: &'static [u8; 8],
    /// Whether the previous version is kept, with the extension `.old`.
    keeps_previous: bool,
}

impl StateFile {
    /// Creates a handle for the file `name` in `directory`. Without a directory, nothing is persisted.
    pub fn new<'a>(directory: impl Into<Option<&'a Path>>, name: &str, magic: &'static [u8; 8]) -> Self {
        Self { path: directory.into().map(|directory| directory.join(name)), magic, keeps_previous: true }
    }

    /// Like [`Self::new`], but for a file that holds secrets. The previous version is not kept.
    pub fn secret<'a>(directory: impl Into<Option<&'a Path>>, name: &str, magic: &'static [u8; 8]) -> Self {
        Self { keeps_previous: false, ..Self::new(directory, name, magic) }
    }

    /// Returns the path for use in messages.
    pub fn path(&self) -> &Path {
        self.path.as_deref().unwrap_or(Path::new(""))
    }

    /// Fails if the file has another format version. Use this where starting without the file's content is unsafe.
    pub fn check_version(&self) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let (name, version) = self.magic.split_at(self.magic.len() - 1);
        let bytes = read_file(path, FILE_MAX)?.unwrap_or_default();

        match bytes.strip_prefix(name) {
            Some(rest) if !rest.starts_with(version) => {
                let text = format!("{} was written by another version of dynamomini; run that version", path.display());
                Err(io::Error::new(io::ErrorKind::InvalidData, text))
            }
            _ => Ok(()),
        }
    }

    /// Serializes and saves a value on a blocking thread. The file is durable on return.
    ///
    /// `guard` is held until the write finishes, even if the caller is cancelled. Pass a lock guard to keep writes in
    /// order.
    pub async fn save_value<T: Serialize, U: Send + 'static>(&self, value: &T, guard: U, env: &Env) -> io::Result<U> {
        if self.path.is_none() {
            return Ok(guard);
        }

        let file = self.clone();
        let body = postcard::to_stdvec(value).map_err(io::Error::other)?;
        let saved = env.write_file(move || file.save(&body).map(|()| guard)).await;
        saved.unwrap_or_else(|| Err(io::Error::other("the node is shutting down")))
    }

    /// Durably replaces the content, and keeps or removes the previous version.
    pub fn save(&self, body: &[u8]) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let old = path.with_added_extension("old");
        if self.keeps_previous {
            match fs::rename(path, &old) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }

        replace_file(path, &envelope::wrap(self.magic, body, |body| self.checksum(body)))?;
        if self.keeps_previous { Ok(()) } else { remove_file(&old) }
    }

    /// Like [`StateFile::load`], but deserializes the content.
    pub fn load_value<T: DeserializeOwned>(&self) -> io::Result<Option<T>> {
        self.load_as(|body| postcard::from_bytes(body).ok())
    }

    /// Returns the file's content. If the file is missing or corrupt, falls back to the previous version. Returns
    /// `None` if neither version is valid.
    pub fn load(&self) -> io::Result<Option<Vec<u8>>> {
        self.load_as(|body| Some(body.to_vec()))
    }

    /// Like [`StateFile::load`], but treats content that `decode` rejects as corrupt. A corrupt file is renamed for
    /// inspection, unless it holds secrets.
    pub fn load_as<T>(&self, decode: impl Fn(&[u8]) -> Option<T>) -> io::Result<Option<T>> {
        let Some(current) = &self.path else { return Ok(None) };
        let mut is_corrupt = false;
        let previous = self.keeps_previous.then(|| current.with_added_extension("old"));

        for path in std::iter::once(current.clone()).chain(previous) {
            let Some(bytes) = read_file(&path, FILE_MAX)? else { continue };
            if let Some(content) = envelope::body(self.magic, &bytes, |body| self.checksum(body)).and_then(&decode) {
                if is_corrupt {
                    tracing::warn!(
                        target: LOG_TARGET, file = %current.display(),
                        "state file is corrupt; using its previous version"
                    );
                }
                return Ok(Some(content));
            }

            is_corrupt = true;
            if self.keeps_previous {
                let renamed_to = path.with_added_extension("damaged");
                fs::rename(&path, &renamed_to)?;
                tracing::error!(
                    target: LOG_TARGET, file = %path.display(), renamed_to = %renamed_to.display(),
                    "state file is corrupt or has an unsupported format; renamed it"
                );
            }
        }

        if is_corrupt {
            tracing::error!(
                target: LOG_TARGET, file = %current.display(),
                "state file is corrupt and has no valid previous version; starting with empty state"
            );
        }
        Ok(None)
    }

    fn checksum(&self, body: &[u8]) -> [u8; CHECKSUM] {
        let mut hash = digest::Context::new(&digest::SHA256);
        hash.update(self.magic);
        hash.update(body);
        let mut checksum = [0; CHECKSUM];
        checksum.copy_from_slice(hash.finish().as_ref());
        checksum
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn corrupt_file_falls_back_to_previous_version() {
        let dir = tempfile::tempdir().unwrap();
        let file = StateFile::new(dir.path(), "members", b"DMTEST01");
        assert_eq!(file.load().unwrap(), None);
        file.save(b"one").unwrap();
        file.save(b"two").unwrap();
        assert_eq!(file.load().unwrap().as_deref(), Some(b"two".as_slice()));
        let mode = fs::metadata(file.path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let mut bytes = fs::read(file.path()).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(file.path(), &bytes).unwrap();
        assert_eq!(file.load().unwrap().as_deref(), Some(b"one".as_slice()));
        assert_eq!(
            fs::read(file.path().with_added_extension("damaged")).unwrap(),
            bytes,
            "the corrupt file must be kept for inspection"
        );
        assert!(!file.path().exists());
        assert_eq!(file.load().unwrap().as_deref(), Some(b"one".as_slice()), "a missing file must also fall back");
        fs::write(file.path().with_added_extension("old"), b"junk").unwrap();
        assert_eq!(file.load().unwrap(), None);
    }

    #[test]
    fn secret_file_has_no_previous_version() {
        let dir = tempfile::tempdir().unwrap();
        StateFile::new(dir.path(), "keys", b"DMTEST01").save(b"zero").unwrap();
        StateFile::new(dir.path(), "keys", b"DMTEST01").save(b"one").unwrap();
        let file = StateFile::secret(dir.path(), "keys", b"DMTEST01");
        file.save(b"two").unwrap();
        let names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, ["keys"]);
        fs::write(file.path().with_added_extension("old"), fs::read(file.path()).unwrap()).unwrap();
        fs::write(file.path(), b"junk").unwrap();
        assert_eq!(file.load().unwrap(), None);
    }

    #[test]
    fn file_with_other_magic_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        StateFile::new(dir.path(), "f", b"DMTEST01").save(b"one").unwrap();
        assert_eq!(StateFile::new(dir.path(), "f", b"DMTEST02").load().unwrap(), None);
    }
}
