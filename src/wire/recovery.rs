//! Recovery messages. Nodes exchange checkpoints to detect a store that was rolled back. They also ask each other which
//! versions garbage collection has dropped.

use bytes::Bytes;
use dynamomini_model::types::{Copies, PartitionId};
use dynamomini_model::version::{Dot, Siblings, Stamp};
use dynamomini_placement::redis_mapping::RedisMapping;
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::replica::StorageKeyRef;

/// The progress of a node's store. A store's checkpoint only advances. Therefore, if a peer remembers a later
/// checkpoint than the current one, the store has been rolled back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The number of times a node has started on this store.
    pub starts: u64,
    /// A random ID chosen at the latest start. If a node is started twice from the same copy of a store, both starts
    /// have the same `starts` count, and only this ID tells them apart.
    pub start_id: u64,
    /// A counter that is incremented periodically while the store is written to, and before any record is dropped.
    pub sequence: u64,
}

impl Checkpoint {
    /// Returns whether the store's `current` checkpoint is behind this checkpoint or has diverged from it.
    pub fn is_ahead_of(&self, current: &Self) -> bool {
        let other_start = self.starts == current.starts && self.start_id != current.start_id;
        other_start || (self.starts, self.sequence) > (current.starts, current.sequence)
    }
}

/// A node's last observation of a peer's store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastSeen {
    /// The last checkpoint that the peer reported, if any.
    pub checkpoint: Option<Checkpoint>,
    /// Up to two records that were seen in the peer's store after the peer reported `checkpoint`. The observing node
    /// forgets these records when it restarts.
    pub writes: Vec<SeenWrite>,
    /// The mapping with which the responder's cluster was founded.
    #[serde(skip)]
    pub redis_mapping: RedisMapping,
    /// Whether the responder has an empty store, and has yet to learn that mapping.
    #[serde(skip)]
    pub lacks_redis_mapping: bool,
}

/// A record that a store was observed to hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenWrite {
    /// The record's storage key.
    pub storage_key: StorageKeyRef,
    /// The dots of the writes that the record contained or had superseded.
    pub dots: Vec<Dot>,
}

/// A key with the dots and timestamps of its current or former versions.
pub type KeyVersions = (Blob, Vec<(Dot, Stamp)>);

/// Asks another owner which of the given versions it has removed through garbage collection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedRequest {
    pub partition: PartitionId,
    /// The replication factors of the keys' namespaces, which determine the owners.
    pub copies: Copies,
    /// The versions that the caller holds, for at most [`dynamomini_common::limits::DROPPED_KEYS_MAX`] keys.
    pub keys: Vec<KeyVersions>,
}

impl DroppedRequest {
    /// Returns the versions of a record that the other owner may have garbage-collected. `frontier` is the latest
    /// timestamp of any version that the other owner has dropped, so only versions up to that timestamp qualify.
    /// Returns `None` if the record has no such version.
    pub fn candidates(key: Bytes, state: &Siblings, frontier: Stamp) -> Option<KeyVersions> {
        let versions = state.until(frontier);
        (!versions.is_empty()).then(|| (Blob(key), versions))
    }
}

/// The versions that an owner has dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedReply {
    /// The latest timestamp of any version that the responder has dropped, or zero if it has dropped none. This
    /// considers only the namespaces that the request covers.
    pub frontier: Stamp,
    /// For each key, in order, the queried versions that were dropped.
    pub dropped: Vec<Vec<Dot>>,
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Epoch, NodeId};
    use dynamomini_model::version::Actor;

    use super::*;
    use crate::golden::hex;

    #[test]
    fn encoding_is_stable() {
        assert_eq!(hex(&Checkpoint { starts: 1, start_id: 2, sequence: 300 }), "0102ac02");
        let dot = Dot { actor: Actor { node: NodeId(1), epoch: Epoch(2) }, counter: 3 };
        let keys = vec![(Blob::copy(b"k"), vec![(dot, Stamp(4))])];
        let storage_key = StorageKeyRef { bucket: dynamomini_model::types::Bucket(7), key: Blob::copy(b"k") };
        let checkpoint = Some(Checkpoint { starts: 1, start_id: 2, sequence: 3 });
        let writes = vec![SeenWrite { storage_key, dots: vec![dot] }];
        let last_seen = LastSeen { checkpoint, writes, ..LastSeen::default() };
        assert_eq!(hex(&last_seen), "010102030107016b01010203");
        assert_eq!(
            hex(&DroppedRequest { partition: PartitionId(7), copies: Copies::settled(3), keys }),
            "07030301016b0101020304"
        );
        let reply = DroppedReply { frontier: Stamp(5), dropped: vec![vec![dot], vec![]] };
        assert_eq!(hex(&reply), "05020101020300");
    }

    #[test]
    fn rollback_and_divergence_are_detected() {
        let checkpoint = |starts, start_id, sequence| Checkpoint { starts, start_id, sequence };
        let current = checkpoint(3, 7, 5);
        for observed in [checkpoint(3, 7, 5), checkpoint(3, 7, 4), checkpoint(2, 9, 8)] {
            assert!(!observed.is_ahead_of(&current), "{observed:?}");
        }
        for observed in [checkpoint(3, 7, 6), checkpoint(3, 8, 0), checkpoint(4, 1, 0)] {
            assert!(observed.is_ahead_of(&current), "{observed:?}");
        }
    }
}
