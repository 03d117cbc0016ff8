//! The small file beside a storage in which the node remembers how far that storage had come.
//!
//! It is replaced as a whole, so a crash leaves the old or the new one. It decides nothing: see [`super::epoch`].

use std::io;
use std::path::{Path, PathBuf};

use crate::common::limits;
use crate::model::hash::ClusterHash;
use crate::storage::envelope;
use crate::storage::epoch::SavedPosition;
use crate::storage::files::{read_file, replace_file};

/// It need not exist.
#[derive(Debug, Clone)]
pub(crate) struct PositionFile(PathBuf);

/// What was found where a position file should be.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Found {
    SavedPosition(SavedPosition),
    Nothing,
    /// Something that is not a position file of this cluster.
    Damaged,
}

impl PositionFile {
    pub(crate) fn at(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// The file's path, for messages.
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Reads the position file.
    #[allow(dead_code, reason = "the embedded engine reads and writes it through its own folder")]
    pub(crate) fn load(&self, hash: &ClusterHash) -> io::Result<Found> {
        Ok(found(&self.read()?, hash))
    }

    /// Reads the file as it is; one that is not there is empty.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        Ok(read_file(&self.0, limits::STORE_POSITION_FILE_MAX)?.unwrap_or_default())
    }

    /// Replaces the position file; it is on disk when this returns.
    #[allow(dead_code, reason = "the embedded engine reads and writes it through its own folder")]
    pub(crate) fn save(&self, position_file: &SavedPosition, hash: &ClusterHash) -> io::Result<()> {
        replace_file(&self.0, &encode(position_file, hash)?)
    }
}

const MAGIC: &[u8; 8] = b"DMMEMO01";
const DOMAIN: &[u8] = b"store memo";

/// What this text is.
pub(crate) fn found(text: &[u8], hash: &ClusterHash) -> Found {
    if text.is_empty() { Found::Nothing } else { decode(text, hash).map_or(Found::Damaged, Found::SavedPosition) }
}

/// The content of the file for this position.
pub(crate) fn encode(position_file: &SavedPosition, hash: &ClusterHash) -> io::Result<Vec<u8>> {
    let body = postcard::to_stdvec(position_file).map_err(io::Error::other)?;
    Ok(envelope::wrap(MAGIC, &body, checksum(hash)))
}

fn decode(text: &[u8], hash: &ClusterHash) -> Option<SavedPosition> {
    postcard::from_bytes(envelope::body(MAGIC, text, checksum(hash))?).ok()
}

fn checksum(hash: &ClusterHash) -> impl Fn(&[u8]) -> [u8; 8] {
    |body| hash.checksum(DOMAIN, body).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::model::types::{ClusterName, Epoch};
    use crate::storage::epoch::StoragePosition;

    fn hash(name: &str) -> ClusterHash {
        ClusterHash::new(&ClusterName::new(name).unwrap())
    }

    fn position_file() -> SavedPosition {
        let position = StoragePosition { epoch: Epoch(9), opens: 2, commits: 1 << 40 };
        SavedPosition { position, clean: true, synced: false, run: "abc".into() }
    }

    #[test]
    fn a_memo_is_found_again_and_a_damaged_one_is_not_believed() {
        let dir = tempfile::tempdir().unwrap();
        let file = PositionFile::at(dir.path().join("deep/memo"));
        assert_eq!(file.load(&hash("a")).unwrap(), Found::Nothing);
        file.save(&position_file(), &hash("a")).unwrap();
        file.save(&position_file(), &hash("a")).unwrap();
        assert_eq!(file.load(&hash("a")).unwrap(), Found::SavedPosition(position_file()));
        assert_eq!(file.load(&hash("b")).unwrap(), Found::Damaged, "another cluster's memo was believed");

        let whole = fs::read(file.path()).unwrap();
        for at in 0..whole.len() {
            let mut bent = whole.clone();
            bent[at] ^= 1;
            fs::write(file.path(), &bent).unwrap();
            assert_eq!(file.load(&hash("a")).unwrap(), Found::Damaged, "byte {at}");
            fs::write(file.path(), &whole[..at]).unwrap();
            assert_ne!(file.load(&hash("a")).unwrap(), Found::SavedPosition(position_file()), "cut at {at}");
        }
    }
}
