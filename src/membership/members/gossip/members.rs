//! Persisted membership: the peers' records, the certificates that verify them, and the local process ID and
//! incarnation.

use std::io;
use std::path::Path;

use dynamomini_common::env::Env;
use dynamomini_common::state_file::StateFile;
use dynamomini_model::hash::ClusterHash;
use dynamomini_wire::blob::Blob;
use serde::{Deserialize, Serialize};

use crate::swim::{Restored, Signed, Signer};

/// If the membership file is younger than this at startup, the members that it lists as alive are assumed to be still
/// alive.
const FRESH_MS: u64 = 30_000;

/// The contents of the membership file.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedMembers {
    /// The ID of the process that wrote the file.
    pub(crate) process_id: Option<u64>,
    /// The incarnation of this node's record.
    pub(crate) incarnation: u64,
    /// The time of writing, in milliseconds since the Unix epoch.
    pub(crate) saved_ms: u64,
    /// The peers' signed records. Each record is paired with a flag that is true if the peer was alive.
    pub(crate) members: Vec<(Blob, bool)>,
    /// The encoded credentials that verify the records.
    pub(crate) credentials: Vec<Blob>,
}

impl SavedMembers {
    /// Returns the membership file and its contents. The contents are empty if there is no data directory or no file.
    pub(crate) fn load(data_dir: Option<&Path>) -> io::Result<(StateFile, Self)> {
        let file = StateFile::new(data_dir, "members", b"DMMEMB01");
        let saved = file.load_value()?.unwrap_or_default();
        Ok((file, saved))
    }

    /// Replaces the file's contents. A failure is logged.
    pub(crate) async fn save(&self, file: &StateFile, env: &Env) {
        if let Err(error) = file.save_value(self, (), env).await {
            tracing::warn!(file = %file.path().display(), %error, "failed to save the membership file");
        }
    }

    /// Returns the saved records that still pass verification.
    pub(crate) fn restore(&self, hash: &ClusterHash, verifier: &dyn Signer, wall_ms: u64) -> Vec<Restored> {
        let fresh = wall_ms.saturating_sub(self.saved_ms) < FRESH_MS;
        let mut restored = Vec::new();
        for (bytes, alive) in &self.members {
            match Signed::from_bytes(bytes, hash.cluster_id(), verifier) {
                Ok(signed) => restored.push(Restored { signed, alive: *alive && fresh }),
                Err(error) => tracing::debug!(%error, "ignoring an invalid saved member record"),
            }
        }
        restored
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn undecodable_file_falls_back_to_previous_copy() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let (file, saved) = SavedMembers::load(Some(dir.path())).unwrap();
        assert_eq!(saved, SavedMembers::default());
        SavedMembers { incarnation: 7, ..saved }.save(&file, &env).await;
        // The file has a valid checksum, but contents that this version cannot decode.
        let undecodable = StateFile::new(dir.path(), "members", b"DMMEMB01");
        undecodable.save(&[0xff; 30]).unwrap();
        let (_, saved) = SavedMembers::load(Some(dir.path())).unwrap();
        assert_eq!(saved.incarnation, 7);
        assert!(dir.path().join("members.damaged").exists());
        std::fs::write(dir.path().join("members.old"), b"junk").unwrap();
        let (_, saved) = SavedMembers::load(Some(dir.path())).unwrap();
        assert_eq!(saved, SavedMembers::default(), "the node starts empty and learns the members from its peers");
    }
}
