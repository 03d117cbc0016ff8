//! The messages by which nodes tell each other how far their storages have come, and what has been dropped since.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{Copies, PartitionId};
use crate::version::{Dot, Siblings, Stamp};
use crate::wire::blob::Blob;
use crate::wire::rpc::StorageKeyRef;

/// How far a node's storage had come when it was seen. It only grows, so a storage that is behind what somebody saw of
/// it was put back to an older copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// How often a node was started on it.
    pub starts: u64,
    /// Drawn at that start: two starts from one and the same copy are told apart by it.
    #[serde(rename = "life")]
    pub start_id: u64,
    /// Raised now and then while it is written to, and before anything is dropped.
    #[serde(rename = "mark")]
    pub sequence: u64,
}

impl Checkpoint {
    /// Whether a storage that is here now has seen less than this one had, or something else.
    pub fn is_beyond(&self, now: &Self) -> bool {
        let other_start = self.starts == now.starts && self.start_id != now.start_id;
        other_start || (self.starts, self.sequence) > (now.starts, now.sequence)
    }
}

/// What a node last saw of another one's storage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sight {
    /// How far it had come, if that was ever told.
    #[serde(rename = "landmark")]
    pub checkpoint: Option<Checkpoint>,
    /// Records that were in it since, as far as this life of the node remembers: at most two.
    pub held: Vec<SeenWrite>,
}

/// A record that a storage was seen to hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenWrite {
    /// Its place.
    pub slot: StorageKeyRef,
    /// Writes that it had seen.
    pub dots: Vec<Dot>,
}

/// A key with the names and stamps of versions that it has, or had.
pub type KeyVersions = (Blob, Vec<(Dot, Stamp)>);

/// Asks another owner which versions have been dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedRequest {
    pub partition: PartitionId,
    /// The copies of the keys' namespaces, which decide who owns them.
    pub copies: Copies,
    /// The versions that the asker has; at most [`crate::limits::DROPPED_KEYS_MAX`] keys.
    pub keys: Vec<KeyVersions>,
}

impl DroppedRequest {
    /// What is to be asked of a record where something was dropped up to this stamp; `None` where all of it is later.
    pub fn about(key: Bytes, state: &Siblings, frontier: Stamp) -> Option<KeyVersions> {
        let versions = state.until(frontier);
        (!versions.is_empty()).then(|| (Blob(key), versions))
    }
}

/// What has been dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedAnswer {
    /// The latest stamp of anything that the answerer dropped of these namespaces; zero where it has dropped nothing.
    pub frontier: Stamp,
    /// For each key, in order, those of the versions that were dropped.
    pub dropped: Vec<Vec<Dot>>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, NodeId};
    use crate::version::Actor;
    use crate::wire::golden::hex;

    #[test]
    fn messages_are_pinned_because_other_versions_read_them() {
        assert_eq!(hex(&Checkpoint { starts: 1, start_id: 2, sequence: 300 }), "0102ac02");
        let dot = Dot { actor: Actor { node: NodeId(1), epoch: Epoch(2) }, counter: 3 };
        let keys = vec![(Blob::copy(b"k"), vec![(dot, Stamp(4))])];
        let storage_key = StorageKeyRef { bucket: crate::types::Bucket(7), key: Blob::copy(b"k") };
        let checkpoint = Some(Checkpoint { starts: 1, start_id: 2, sequence: 3 });
        let sight = Sight { checkpoint, held: vec![SeenWrite { slot: storage_key, dots: vec![dot] }] };
        assert_eq!(hex(&sight), "010102030107016b01010203");
        assert_eq!(
            hex(&DroppedRequest { partition: PartitionId(7), copies: Copies::settled(3), keys }),
            "07030301016b0101020304"
        );
        let answer = DroppedAnswer { frontier: Stamp(5), dropped: vec![vec![dot], vec![]] };
        assert_eq!(hex(&answer), "05020101020300");
    }

    #[test]
    fn a_copy_is_behind_when_others_saw_more_or_something_else() {
        let at = |starts, start_id, sequence| Checkpoint { starts, start_id, sequence };
        let now = at(3, 7, 5);
        for seen in [at(3, 7, 5), at(3, 7, 4), at(2, 9, 8)] {
            assert!(!seen.is_beyond(&now), "{seen:?}");
        }
        for seen in [at(3, 7, 6), at(3, 8, 0), at(4, 1, 0)] {
            assert!(seen.is_beyond(&now), "{seen:?}");
        }
    }
}
