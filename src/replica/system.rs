//! The keys and encoding of a node's system records. System records are stored in the system bucket, like hints, and
//! each system record has a checksum.
//!
//! If a store is rolled back, its checkpoint record is rolled back with it, but the peers' copies of the checkpoint are
//! not. Comparing the local checkpoint with those copies reveals the rollback.

use bytes::{BufMut, Bytes, BytesMut};
use dynamomini_common::stored_fields::StoredFields;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Bucket, Epoch, NodeId, PartitionId};
use dynamomini_model::version::Stamp;
use dynamomini_placement::redis_mapping::RedisMapping;
use dynamomini_storage::StorageKey;
use dynamomini_wire::recovery::Checkpoint;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::acceptor::KeyLists;

/// The checksum domain of system records, which separates their checksums from those of data records.
const DOMAIN: &[u8] = b"past";
/// The checksum domain of the counter floor.
const FLOOR: &[u8] = b"floor";
/// The key tag of garbage collection frontiers.
const FRONTIER_TAG: &[u8] = b"frontier";
/// The key tag of deduplication entries. It sorts after all other tags, so a scan that counts the other system records
/// can stop at the first deduplication entry.
const DEDUP_TAG: &[u8] = b"twice";

/// A store's record of its own progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnCheckpoint {
    pub checkpoint: Checkpoint,
    /// The epoch when this was written. A different epoch at startup means that the store may have lost data.
    pub epoch: Epoch,
    /// Whether the node was serving reads.
    pub serving_reads: bool,
    /// Whether the node was catching up only because its machine had crashed.
    #[serde(skip)]
    pub is_precaution: bool,
    /// Whether the node was catching up after the loss of its whole store.
    #[serde(skip)]
    pub has_lost_store: bool,
    /// The mapping with which the cluster was founded.
    #[serde(skip)]
    pub redis_mapping: RedisMapping,
}

fn storage_key(node: NodeId, kind: &[u8], suffix: &[u8]) -> StorageKey {
    let mut key = BytesMut::with_capacity(8 + kind.len() + suffix.len());
    // A node never stores hints for itself, so this prefix cannot collide with a hint.
    key.put_u64(node.0);
    key.put_slice(kind);
    key.put_slice(suffix);
    StorageKey { bucket: Bucket::SYSTEM, key: key.freeze() }
}

/// Returns the key prefix of all system records.
pub(crate) fn prefix(node: NodeId) -> Bytes {
    storage_key(node, b"", b"").key
}

/// Returns the key of the store's own checkpoint.
pub(super) fn own_checkpoint_key(node: NodeId) -> StorageKey {
    storage_key(node, b"past", b"")
}

/// Encodes the store's own checkpoint. The [appended fields](StoredFields) are a flag which says that the writer
/// maintains the list of unvoted keys, and then the fields that serde skips, in their order.
pub(super) fn encode_own_checkpoint(hash: &ClusterHash, own: OwnCheckpoint) -> Bytes {
    encode(hash, &(own, true, own.is_precaution, own.has_lost_store, own.redis_mapping))
}

/// Decodes the store's own checkpoint. Returns `None` if it is corrupt.
pub(super) fn decode_own_checkpoint(hash: &ClusterHash, stored: &[u8]) -> Option<OwnCheckpoint> {
    decode_own_fields(hash, stored).map(|(own, _)| own)
}

/// Checks whether the process that stored this checkpoint has maintained the list of unvoted keys.
pub(super) fn maintains_unvoted(hash: &ClusterHash, checkpoint: &[u8]) -> bool {
    decode_own_fields(hash, checkpoint).is_some_and(|(_, maintains_unvoted)| maintains_unvoted)
}

fn decode_own_fields(hash: &ClusterHash, stored: &[u8]) -> Option<(OwnCheckpoint, bool)> {
    let mut fields = StoredFields::new(verify_checksum(hash, stored)?);
    let mut own: OwnCheckpoint = fields.required().ok()?;
    let maintains_unvoted = fields.appended_or_default().ok()?;
    own.is_precaution = fields.appended_or_default().ok()?;
    own.has_lost_store = fields.appended_or_default().ok()?;
    own.redis_mapping = fields.appended_or_default().ok()?;
    Some((own, maintains_unvoted))
}

/// Returns the key of a peer's last seen checkpoint.
pub(super) fn peer_checkpoint_key(node: NodeId, peer: NodeId) -> StorageKey {
    storage_key(node, b"seen", &peer.0.to_be_bytes())
}

/// Returns the key prefix of all peer checkpoints.
pub(super) fn peer_checkpoint_prefix(node: NodeId) -> Bytes {
    storage_key(node, b"seen", b"").key
}

/// Returns the peer whose checkpoint is stored under this key.
pub(super) fn peer_of_checkpoint_key(key: &[u8]) -> Option<NodeId> {
    key.get(12..)?.try_into().ok().map(u64::from_be_bytes).map(NodeId)
}

/// Returns the key of a keyspace's garbage collection frontier in a partition. The frontier is the latest stamp of any
/// record that was collected there. Frontiers are per keyspace rather than per hash tree, because another namespace can
/// later move into the same tree if that namespace's replica count changes.
pub fn frontier_key(node: NodeId, partition: PartitionId, keyspace: &str) -> StorageKey {
    storage_key(node, FRONTIER_TAG, &[&partition.0.to_be_bytes()[..], keyspace.as_bytes()].concat())
}

/// Returns the key prefix of all frontiers.
pub fn frontier_prefix(node: NodeId) -> Bytes {
    storage_key(node, FRONTIER_TAG, b"").key
}

/// Checks whether the frontier with this key belongs to the keyspace.
pub fn is_frontier_of(key: &[u8], keyspace: &Keyspace) -> bool {
    key.get(8 + FRONTIER_TAG.len() + 4..) == Some(keyspace.as_str().as_bytes())
}

/// Returns the key that records the progress of deleting dropped namespaces. Its value is a catalog version: this node
/// has deleted the data of all namespaces that were dropped up to that version.
pub(super) fn discarded_key(node: NodeId) -> StorageKey {
    storage_key(node, b"discarded", b"")
}

/// Returns the key of the counter floor. This node assigns only dots with a higher counter.
pub(crate) fn floor_key(node: NodeId) -> StorageKey {
    storage_key(node, b"floor", b"")
}

/// Returns the key of the ceiling: a ballot at least as high as any that this node has promised.
pub(crate) fn ceiling_key(node: NodeId) -> StorageKey {
    storage_key(node, b"ceiling", b"")
}

/// Returns the key of the acceptor's [`KeyLists`].
pub(crate) fn unvoted_key(node: NodeId) -> StorageKey {
    storage_key(node, b"novote", b"")
}

/// A stored list of keys with their buckets. `None` stands for any key.
type KeyList = Option<Vec<(u32, Vec<u8>)>>;

/// Encodes the unvoted keys, followed by the corrupt keys.
pub(crate) fn encode_key_lists(hash: &ClusterHash, lists: &KeyLists) -> Bytes {
    let list = |keys: &Option<Vec<StorageKey>>| -> KeyList {
        keys.as_ref().map(|keys| keys.iter().map(|key| (key.bucket.0, key.key.to_vec())).collect())
    };
    encode(hash, &(list(&lists.unvoted), list(&lists.corrupt)))
}

/// Decodes the unvoted and the corrupt keys. Returns `None` if the record is corrupt.
pub(crate) fn decode_key_lists(hash: &ClusterHash, stored: &[u8]) -> Option<KeyLists> {
    let to_key = |(bucket, key): (u32, Vec<u8>)| StorageKey { bucket: Bucket(bucket), key: key.into() };
    let keys = |list: KeyList| list.map(|list| list.into_iter().map(to_key).collect());
    let mut fields = StoredFields::new(verify_checksum(hash, stored)?);
    let unvoted = fields.required().ok()?;
    let corrupt = fields.appended().ok()?.unwrap_or(Some(Vec::new()));
    Some(KeyLists { unvoted: keys(unvoted), corrupt: keys(corrupt) })
}

/// Returns the key of a deduplication entry.
pub(crate) fn dedup_key(node: NodeId, number: u64) -> StorageKey {
    storage_key(node, DEDUP_TAG, &number.to_be_bytes())
}

/// Returns the key prefix of all deduplication entries.
pub(crate) fn dedup_prefix(node: NodeId) -> Bytes {
    storage_key(node, DEDUP_TAG, b"").key
}

/// Returns the number of the deduplication entry with this key.
pub(crate) fn dedup_entry_number(key: &[u8]) -> Option<u64> {
    key.get(8 + DEDUP_TAG.len()..)?.try_into().ok().map(u64::from_be_bytes)
}

/// Encodes request fingerprints as a plain sequence.
pub(crate) fn encode_fingerprints(hash: &ClusterHash, fingerprints: &[u128]) -> Bytes {
    let body = fingerprints.iter().try_fold(Vec::new(), |body, fingerprint| postcard::to_extend(fingerprint, body));
    with_checksum(hash, &body.expect("encoding integers into memory cannot fail"))
}

/// Decodes request fingerprints. Returns `None` if they are corrupt.
pub(crate) fn decode_fingerprints(hash: &ClusterHash, stored: &[u8]) -> Option<Vec<u128>> {
    let mut body = verify_checksum(hash, stored)?;
    let mut fingerprints = Vec::with_capacity(1);
    while !body.is_empty() {
        let (fingerprint, rest) = postcard::take_from_bytes(body).ok()?;
        fingerprints.push(fingerprint);
        body = rest;
    }
    Some(fingerprints)
}

/// Returns the key that the storage self-test writes.
pub(super) fn self_test_key(node: NodeId) -> StorageKey {
    storage_key(node, b"check", b"")
}

/// Returns the key of the witnesses that the node has found on its return from a long absence.
pub(super) fn witnesses_key(node: NodeId) -> StorageKey {
    storage_key(node, b"return", b"")
}

/// Returns the key of the cluster's lineage ID, which tells whether a backup was taken from this cluster. See
/// `node::backup`.
pub(super) fn lineage_key(node: NodeId) -> StorageKey {
    storage_key(node, b"lineage", b"")
}

pub(crate) fn encode_frontier(hash: &ClusterHash, frontier: Stamp) -> Bytes {
    encode(hash, &frontier)
}

/// Decodes a frontier. A missing or corrupt frontier decodes as zero, which claims that nothing was collected.
pub fn decode_frontier(hash: &ClusterHash, stored: Option<&Bytes>) -> Stamp {
    stored.and_then(|stored| decode(hash, stored)).unwrap_or_default()
}

pub(crate) fn encode_floor(hash: &ClusterHash, floor: u64) -> Bytes {
    let floor = floor.to_be_bytes();
    Bytes::from([floor, hash.checksum(FLOOR, &floor).to_be_bytes()].concat())
}

/// Decodes the counter floor. Returns `None` if it is corrupt.
pub(crate) fn decode_floor(hash: &ClusterHash, stored: &[u8]) -> Option<u64> {
    let (floor, checksum) = stored.split_first_chunk::<8>()?;
    (hash.checksum(FLOOR, floor).to_be_bytes() == checksum).then_some(u64::from_be_bytes(*floor))
}

pub(super) fn encode<T: Serialize>(hash: &ClusterHash, value: &T) -> Bytes {
    with_checksum(hash, &postcard::to_stdvec(value).expect("encoding integers into memory cannot fail"))
}

/// Decodes a system record. Returns `None` if it is corrupt.
pub(super) fn decode<T: DeserializeOwned>(hash: &ClusterHash, stored: &[u8]) -> Option<T> {
    postcard::from_bytes(verify_checksum(hash, stored)?).ok()
}

fn with_checksum(hash: &ClusterHash, body: &[u8]) -> Bytes {
    [&hash.checksum(DOMAIN, body).to_be_bytes(), body].concat().into()
}

fn verify_checksum<'a>(hash: &ClusterHash, stored: &'a [u8]) -> Option<&'a [u8]> {
    let (checksum, body) = stored.split_first_chunk::<8>()?;
    (hash.checksum(DOMAIN, body) == u64::from_be_bytes(*checksum)).then_some(body)
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::ClusterName;

    use super::*;
    use crate::hint_record;

    #[test]
    fn records_round_trip_and_detect_corruption() {
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        let own = OwnCheckpoint {
            checkpoint: Checkpoint { starts: 3, start_id: 4, sequence: 5 },
            epoch: Epoch(6),
            serving_reads: true,
            is_precaution: false,
            has_lost_store: false,
            redis_mapping: RedisMapping::Shared,
        };
        assert!(!maintains_unvoted(&hash, &encode(&hash, &own)), "the appended fields are missing");
        let stored = encode_own_checkpoint(&hash, own);
        assert!(maintains_unvoted(&hash, &stored));
        assert_eq!(decode::<OwnCheckpoint>(&hash, &stored), Some(own));
        let precaution = OwnCheckpoint { is_precaution: true, ..own };
        assert_eq!(decode_own_checkpoint(&hash, &encode_own_checkpoint(&hash, precaution)), Some(precaution));
        assert_eq!(decode_own_checkpoint(&hash, &encode(&hash, &precaution)), Some(own));
        for at in 0..stored.len() {
            let mut corrupted = stored.to_vec();
            corrupted[at] ^= 1;
            assert_eq!(decode::<OwnCheckpoint>(&hash, &corrupted), None, "byte {at}");
        }
        assert_eq!(decode_frontier(&hash, Some(&encode_frontier(&hash, Stamp(9)))), Stamp(9));
        assert_eq!(decode_frontier(&hash, Some(&Bytes::from_static(b"junk that is long"))), Stamp(0));
    }

    #[test]
    fn single_fingerprint_decodes_as_list() {
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        assert_eq!(decode_fingerprints(&hash, &encode(&hash, &u128::MAX)), Some(vec![u128::MAX]));
    }

    #[test]
    fn key_lists_round_trip() {
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        let keys = Some(vec![StorageKey { bucket: Bucket(3), key: Bytes::from_static(b"k") }]);
        for (unvoted, corrupt) in [(keys.clone(), None), (None, keys.clone())] {
            let lists = KeyLists { unvoted, corrupt };
            assert_eq!(decode_key_lists(&hash, &encode_key_lists(&hash, &lists)), Some(lists));
        }
        let first_list = encode(&hash, &Some(vec![(3_u32, &b"k"[..])]));
        assert_eq!(decode_key_lists(&hash, &first_list), Some(KeyLists { unvoted: keys, ..KeyLists::default() }));
    }

    #[test]
    fn floor_round_trips_and_detects_corruption() {
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        let stored = encode_floor(&hash, 70_000);
        assert_eq!(decode_floor(&hash, &stored), Some(70_000));
        for at in 0..stored.len() {
            let mut corrupted = stored.to_vec();
            corrupted[at] ^= 1;
            assert_eq!(decode_floor(&hash, &corrupted), None);
            assert_eq!(decode_floor(&hash, &stored[..at]), None);
        }
    }

    #[test]
    fn system_keys_are_distinct_and_do_not_collide_with_hints() {
        let (node, other) = (NodeId(7), NodeId(9));
        let seen = peer_checkpoint_key(node, other);
        assert!(seen.key.starts_with(&peer_checkpoint_prefix(node)));
        assert_eq!(peer_of_checkpoint_key(&seen.key), Some(other));
        let keys = [
            seen,
            own_checkpoint_key(node),
            frontier_key(node, PartitionId(17), "default"),
            lineage_key(node),
            floor_key(node),
            ceiling_key(node),
            unvoted_key(node),
            self_test_key(node),
        ];
        let distinct: std::collections::BTreeSet<_> = keys.iter().collect();
        assert_eq!(distinct.len(), keys.len());
        assert!(keys.iter().all(|key| key.key < dedup_prefix(node)));
        assert!(keys.iter().all(|key| !key.key.starts_with(&hint_record::prefix(other))));
    }
}
