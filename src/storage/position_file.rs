//! The position file: a small file next to the store that records the store's last known position.
//!
//! The file is replaced atomically. [`super::epoch`] uses it to detect a store that was rolled back or replaced.

use std::fs::OpenOptions;
use std::io;
use std::io::Write;
use std::path::PathBuf;

use dynamomini_common::envelope;
use dynamomini_common::files::{read_file, replace_file};
use dynamomini_common::stored_fields::StoredFields;
use dynamomini_model::hash::ClusterHash;

use crate::epoch::SavedPosition;
use crate::error::is_full;
use crate::limits;

/// The path of a position file, which may not exist yet.
#[derive(Debug, Clone)]
pub(crate) struct PositionFile(PathBuf);

/// The result of reading a position file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PositionFileState {
    Valid(SavedPosition),
    Missing,
    /// The file is corrupt or belongs to another cluster.
    Corrupt,
}

impl PositionFile {
    pub(crate) fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    #[cfg(any(test, feature = "redis"))]
    pub(crate) fn path(&self) -> &std::path::Path {
        &self.0
    }

    /// Reads and decodes the file.
    #[allow(dead_code, reason = "the embedded engine accesses the file through its `Disk`")]
    pub(crate) fn load(&self, hash: &ClusterHash) -> io::Result<PositionFileState> {
        Ok(parse(&self.read()?, hash))
    }

    /// Reads the raw bytes. A missing file reads as empty.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        Ok(read_file(&self.0, limits::STORE_POSITION_FILE_MAX)?.unwrap_or_default())
    }

    /// Durably replaces the contents. A full disk has no space for a new file, so the old one is then overwritten. If a
    /// crash tears that write, the file reads as corrupt, which is safe.
    pub(crate) fn write(&self, bytes: &[u8]) -> io::Result<()> {
        match replace_file(&self.0, bytes) {
            Err(error) if is_full(&error) && self.0.exists() => {
                let mut file = OpenOptions::new().write(true).open(&self.0)?;
                file.write_all(bytes)?;
                file.set_len(bytes.len() as u64)?;
                file.sync_all()
            }
            replaced => replaced,
        }
    }

    /// Encodes and writes the file.
    #[allow(dead_code, reason = "the embedded engine accesses the file through its `Disk`")]
    pub(crate) fn save(&self, saved: &SavedPosition, hash: &ClusterHash) -> io::Result<()> {
        self.write(&encode(saved, hash)?)
    }
}

const MAGIC: &[u8; 8] = b"DMMEMO01";
const DOMAIN: &[u8] = b"store memo";

/// Decodes the bytes of a position file.
pub(crate) fn parse(bytes: &[u8], hash: &ClusterHash) -> PositionFileState {
    if bytes.is_empty() {
        PositionFileState::Missing
    } else {
        decode(bytes, hash).map_or(PositionFileState::Corrupt, PositionFileState::Valid)
    }
}

/// Encodes the bytes of a position file.
pub(crate) fn encode(saved: &SavedPosition, hash: &ClusterHash) -> io::Result<Vec<u8>> {
    let mut body = postcard::to_stdvec(saved).map_err(io::Error::other)?;
    if let Some(lineage) = &saved.lineage {
        body = postcard::to_extend(lineage, body).map_err(io::Error::other)?;
    }
    Ok(envelope::wrap(MAGIC, &body, checksum(hash)))
}

fn decode(bytes: &[u8], hash: &ClusterHash) -> Option<SavedPosition> {
    let mut fields = StoredFields::new(envelope::body(MAGIC, bytes, checksum(hash))?);
    let saved = fields.required().ok()?;
    Some(SavedPosition { lineage: fields.appended().ok()?, ..saved })
}

fn checksum(hash: &ClusterHash) -> impl Fn(&[u8]) -> [u8; 8] {
    |body| hash.checksum(DOMAIN, body).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use dynamomini_model::types::{ClusterName, Epoch};

    use super::*;
    use crate::epoch::{EpochLineage, StoragePosition};

    fn hash(name: &str) -> ClusterHash {
        ClusterHash::new(&ClusterName::new(name).unwrap())
    }

    fn saved() -> SavedPosition {
        let position = StoragePosition { epoch: Epoch(9), opens: 2, commits: 1 << 40 };
        SavedPosition {
            position,
            clean: true,
            synced: false,
            run_id: "abc".into(),
            lineage: Some(EpochLineage::starting_at(Epoch(7))),
        }
    }

    #[test]
    fn round_trips_and_detects_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let file = PositionFile::new(dir.path().join("deep/memo"));
        assert_eq!(file.load(&hash("a")).unwrap(), PositionFileState::Missing);
        file.save(&saved(), &hash("a")).unwrap();
        file.save(&saved(), &hash("a")).unwrap();
        assert_eq!(file.load(&hash("a")).unwrap(), PositionFileState::Valid(saved()));
        assert_eq!(
            file.load(&hash("b")).unwrap(),
            PositionFileState::Corrupt,
            "accepted the position file of another cluster"
        );

        let intact = fs::read(file.path()).unwrap();
        for offset in 0..intact.len() {
            let mut corrupted = intact.clone();
            corrupted[offset] ^= 1;
            fs::write(file.path(), &corrupted).unwrap();
            assert_eq!(file.load(&hash("a")).unwrap(), PositionFileState::Corrupt, "byte {offset}");
            fs::write(file.path(), &intact[..offset]).unwrap();
            assert_ne!(file.load(&hash("a")).unwrap(), PositionFileState::Valid(saved()), "truncated at {offset}");
        }
    }
}
