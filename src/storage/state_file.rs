//! Files in the data directory that are replaced as a whole: checksummed, readable by the node's user only, and, unless
//! they hold secrets, with the one before kept beside them. What is in them is not known here.

use std::path::{Path, PathBuf};
use std::{fs, io};

use ring::digest;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::common::env::Env;
use crate::common::limits;
use crate::storage;
use crate::storage::envelope;

const CHECKSUM: usize = 32;

/// One such file, or none where nothing is kept.
#[derive(Debug, Clone)]
pub(crate) struct StateFile {
    path: Option<PathBuf>,
    /// What its content begins with; another version has another one.
    magic: &'static [u8; 8],
    /// Whether what was there before is kept beside it.
    keeps_before: bool,
}

impl StateFile {
    /// The file of this name in a directory; none without a directory.
    pub(crate) fn new<'a>(directory: impl Into<Option<&'a Path>>, name: &str, magic: &'static [u8; 8]) -> Self {
        Self { path: directory.into().map(|directory| directory.join(name)), magic, keeps_before: true }
    }

    /// The same for secrets: what was there before is gone once it is replaced.
    pub(crate) fn secret<'a>(directory: impl Into<Option<&'a Path>>, name: &str, magic: &'static [u8; 8]) -> Self {
        Self { keeps_before: false, ..Self::new(directory, name, magic) }
    }

    /// Its path, for messages.
    pub(crate) fn path(&self) -> &Path {
        self.path.as_deref().unwrap_or(Path::new(""))
    }

    /// Refuses a file that another version of the program wrote, where starting without its content would do harm.
    pub(crate) fn check_version(&self) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let (name, version) = self.magic.split_at(self.magic.len() - 1);
        let bytes = storage::read_file(path, limits::MEMBERS_FILE_MAX)?.unwrap_or_default();

        match bytes.strip_prefix(name) {
            Some(rest) if !rest.starts_with(version) => {
                let text = format!("another version of the program wrote {}: run that version", path.display());
                Err(io::Error::new(io::ErrorKind::InvalidData, text))
            }
            _ => Ok(()),
        }
    }

    /// Replaces the content by a value, away from the threads that serve the network; it is on disk when this returns.
    /// `turn` goes along with the write to its end, also when nobody waits for that any more: where writes must keep
    /// their order, it is the right to write.
    pub(crate) async fn save_value<T: Serialize, U: Send + 'static>(
        &self,
        value: &T,
        turn: U,
        env: &Env,
    ) -> io::Result<U> {
        if self.path.is_none() {
            return Ok(turn);
        }

        let file = self.clone();
        let body = postcard::to_stdvec(value).map_err(io::Error::other)?;
        let saved = env.blocking(move || file.save(&body).map(|()| turn)).await;
        saved.unwrap_or_else(|| Err(io::Error::other("the node is ending")))
    }

    /// Replaces the content; it is on disk when this returns, and what was there before is kept beside it or gone.
    pub(crate) fn save(&self, body: &[u8]) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let old = path.with_added_extension("old");
        if self.keeps_before {
            match fs::rename(path, &old) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }

        storage::replace_file(path, &envelope::wrap(self.magic, body, |body| self.checksum(body)))?;
        if self.keeps_before { Ok(()) } else { storage::remove_file(&old) }
    }

    /// Like [`StateFile::load`], as a value.
    pub(crate) fn load_value<T: DeserializeOwned>(&self) -> io::Result<Option<T>> {
        self.load_as(|body| postcard::from_bytes(body).ok())
    }

    /// The content, or that of the one before if the file is missing or damaged. `None` when there is neither.
    pub(crate) fn load(&self) -> io::Result<Option<Vec<u8>>> {
        self.load_as(|body| Some(body.to_vec()))
    }

    /// Like [`StateFile::load`], decoded: what does not decode is damaged, too. What is damaged and no secret is set
    /// aside under another name.
    fn load_as<T>(&self, decode: impl Fn(&[u8]) -> Option<T>) -> io::Result<Option<T>> {
        let Some(own) = &self.path else { return Ok(None) };
        let mut damaged = false;
        let before = self.keeps_before.then(|| own.with_added_extension("old"));

        for path in std::iter::once(own.clone()).chain(before) {
            let Some(bytes) = storage::read_file(&path, limits::MEMBERS_FILE_MAX)? else { continue };
            if let Some(content) = envelope::body(self.magic, &bytes, |body| self.checksum(body)).and_then(&decode) {
                if damaged {
                    tracing::warn!(file = %own.display(), "damaged: the one before it is used");
                }
                return Ok(Some(content));
            }

            damaged = true;
            if self.keeps_before {
                let aside = path.with_added_extension("damaged");
                fs::rename(&path, &aside)?;
                tracing::error!(
                    file = %path.display(), aside = %aside.display(), "cannot be read: damaged, or of another version; it is kept aside"
                );
            }
        }

        if damaged {
            tracing::error!(file = %own.display(), "damaged, and no undamaged one before it: begun anew");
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
    fn a_damaged_file_gives_way_to_the_one_before() {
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
            "it is kept for whoever wants to know"
        );
        assert!(!file.path().exists());
        assert_eq!(file.load().unwrap().as_deref(), Some(b"one".as_slice()), "a crash between the renames");
        fs::write(file.path().with_added_extension("old"), b"junk").unwrap();
        assert_eq!(file.load().unwrap(), None);
    }

    #[test]
    fn of_a_secret_nothing_older_is_kept_nor_believed() {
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
    fn a_file_of_another_kind_is_not_taken() {
        let dir = tempfile::tempdir().unwrap();
        StateFile::new(dir.path(), "f", b"DMTEST01").save(b"one").unwrap();
        assert_eq!(StateFile::new(dir.path(), "f", b"DMTEST02").load().unwrap(), None);
    }
}
