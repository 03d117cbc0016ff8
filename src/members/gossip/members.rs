//! Membership on disk: the records of the others, the certificates that prove them, and this node's last life.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::env::Env;
use crate::hash::ClusterHash;
use crate::store::StateFile;
use crate::swim::{Notary, Restored, Signed};
use crate::wire::blob::Blob;

/// For how long after it was written a member that was alive then is held alive at first.
const FRESH_MS: u64 = 30_000;

/// What is kept.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedMembers {
    /// Of the last process of this node.
    pub(crate) process_id: Option<u64>,
    /// The incarnation of this node's record.
    pub(crate) incarnation: u64,
    /// When this was written, in milliseconds since the Unix epoch.
    pub(crate) saved_ms: u64,
    /// Signed records, and whether their members were alive.
    pub(crate) members: Vec<(Blob, bool)>,
    /// Credentials, encoded.
    pub(crate) credentials: Vec<Blob>,
}

impl SavedMembers {
    /// What is kept in a data directory, if one is used and there is something in it, and the file.
    pub(crate) fn load(data_dir: Option<&Path>) -> io::Result<(StateFile, Self)> {
        let file = StateFile::new(data_dir, "members", b"DMMEMB01");
        let kept = file.load_value()?.unwrap_or_default();
        Ok((file, kept))
    }

    /// Writes it anew.
    pub(crate) async fn save(&self, file: &StateFile, env: &Env) {
        if let Err(error) = file.save_value(self, (), env).await {
            tracing::warn!(file = %file.path().display(), %error, "membership cannot be kept");
        }
    }

    /// The records that can still be believed.
    pub(crate) fn restore(&self, hash: &ClusterHash, notary: &dyn Notary, wall_ms: u64) -> Vec<Restored> {
        let fresh = wall_ms.saturating_sub(self.saved_ms) < FRESH_MS;
        let mut restored = Vec::new();
        for (bytes, alive) in &self.members {
            match Signed::from_bytes(bytes, hash.cluster_id(), notary) {
                Ok(signed) => restored.push(Restored { signed, alive: *alive && fresh }),
                Err(error) => tracing::debug!(%error, "a member's record on disk is not used"),
            }
        }
        restored
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_that_does_not_decode_is_kept_aside_and_the_one_before_it_used() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let (file, kept) = SavedMembers::load(Some(dir.path())).unwrap();
        assert_eq!(kept, SavedMembers::default());
        SavedMembers { incarnation: 7, ..kept }.save(&file, &env).await;
        // Whole by its checksum, and not what this version writes.
        let strange = StateFile::new(dir.path(), "members", b"DMMEMB01");
        strange.save(&[0xff; 30]).unwrap();
        let (_, kept) = SavedMembers::load(Some(dir.path())).unwrap();
        assert_eq!(kept.incarnation, 7);
        assert!(dir.path().join("members.damaged").exists());
        std::fs::write(dir.path().join("members.old"), b"junk").unwrap();
        let (_, kept) = SavedMembers::load(Some(dir.path())).unwrap();
        assert_eq!(kept, SavedMembers::default(), "the others tell what is lost");
    }
}
