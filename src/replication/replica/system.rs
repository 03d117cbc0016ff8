//! What a node stores of its own: beside the hints, where none of them is, each with a checksum.
//!
//! They go back with the storage when it does, which is the point: the others' do not.

use bytes::{BufMut, Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::model::hash::ClusterHash;
use crate::model::types::{Bucket, Epoch, NodeId, PartitionId};
use crate::model::version::Stamp;
use crate::storage::StorageKey;
use crate::wire::recovery::Checkpoint;

/// What keeps these checksums apart from those of records.
const DOMAIN: &[u8] = b"past";
/// The same for the floor.
const FLOOR: &[u8] = b"floor";
/// What the keys of requests that were sent twice have in common. They are the last in order, so that counting can stop
/// there.
const SENT_TWICE: &[u8] = b"twice";

/// What a storage says of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Own {
    pub(crate) checkpoint: Checkpoint,
    /// Its epoch when this was written: another one at the start means that it may have lost something.
    pub(crate) epoch: Epoch,
    /// Whether the node answered reads.
    pub(crate) served: bool,
}

fn storage_key(own: NodeId, kind: &[u8], rest: &[u8]) -> StorageKey {
    let mut key = BytesMut::with_capacity(8 + kind.len() + rest.len());
    // No node keeps hints for itself, so no hint begins like this.
    key.put_u64(own.0);
    key.put_slice(kind);
    key.put_slice(rest);
    StorageKey { bucket: Bucket::SYSTEM, key: key.freeze() }
}

/// What everything that is kept here begins with.
pub(crate) fn prefix(own: NodeId) -> Bytes {
    storage_key(own, b"", b"").key
}

/// Where a storage says how far it has come.
pub(super) fn own_key(own: NodeId) -> StorageKey {
    storage_key(own, b"past", b"")
}

/// Where it is kept how far another node's storage had come.
pub(super) fn seen_key(own: NodeId, of: NodeId) -> StorageKey {
    storage_key(own, b"seen", &of.0.to_be_bytes())
}

/// What all of these begin with.
pub(super) fn seen_prefix(own: NodeId) -> Bytes {
    storage_key(own, b"seen", b"").key
}

/// Whose checkpoint lies at this key.
pub(super) fn seen_of(key: &[u8]) -> Option<NodeId> {
    key.get(12..)?.try_into().ok().map(u64::from_be_bytes).map(NodeId)
}

/// Where the frontier of a namespace in a partition is kept: of a namespace, since what is dropped in one says nothing
/// of another that comes to have as many copies later.
pub(crate) fn frontier_key(own: NodeId, partition: PartitionId, namespace: &str) -> StorageKey {
    storage_key(own, b"frontier", &[&partition.0.to_be_bytes()[..], namespace.as_bytes()].concat())
}

/// Where the least count of this node's dots is kept: see [`floor`](crate::replication::replica::floor).
pub(crate) fn floor_key(own: NodeId) -> StorageKey {
    storage_key(own, b"floor", b"")
}

/// Returns the key of the ceiling: a ballot at least as high as any that this node has promised.
pub(crate) fn ceiling_key(own: NodeId) -> StorageKey {
    storage_key(own, b"ceiling", b"")
}

/// Where the name of a request that was sent twice is kept: see [`sent_twice`](crate::replication::replica::sent_twice).
pub(crate) fn sent_twice_key(own: NodeId, number: u64) -> StorageKey {
    storage_key(own, SENT_TWICE, &number.to_be_bytes())
}

/// What all of these begin with.
pub(crate) fn sent_twice_prefix(own: NodeId) -> Bytes {
    storage_key(own, SENT_TWICE, b"").key
}

/// The number under which a name is kept at this key.
pub(crate) fn sent_twice_number(key: &[u8]) -> Option<u64> {
    key.get(8 + SENT_TWICE.len()..)?.try_into().ok().map(u64::from_be_bytes)
}

/// The stored form of names of requests: one behind the other.
pub(crate) fn encode_names(hash: &ClusterHash, names: &[u128]) -> Bytes {
    let body = names.iter().try_fold(Vec::new(), |body, name| postcard::to_extend(name, body));
    with_checksum(hash, &body.expect("plain numbers always encode into memory"))
}

/// Reads names of requests; `None` when they are damaged.
pub(crate) fn decode_names(hash: &ClusterHash, stored: &[u8]) -> Option<Vec<u128>> {
    let mut body = checked(hash, stored)?;
    let mut names = Vec::with_capacity(1);
    while !body.is_empty() {
        let (name, rest) = postcard::take_from_bytes(body).ok()?;
        names.push(name);
        body = rest;
    }
    Some(names)
}

/// Where the storage is tried out.
pub(super) fn check_storage_key(own: NodeId) -> StorageKey {
    storage_key(own, b"check", b"")
}

/// Where the number of this cluster is kept: see `node::backup`.
pub(super) fn lineage_key(own: NodeId) -> StorageKey {
    storage_key(own, b"lineage", b"")
}

/// The stored form of a frontier.
pub(crate) fn encode_frontier(hash: &ClusterHash, frontier: Stamp) -> Bytes {
    encode(hash, &frontier)
}

/// Reads a frontier; the least where none is, or a damaged one: then nothing can be told to have been dropped.
pub(crate) fn decode_frontier(hash: &ClusterHash, stored: Option<&Bytes>) -> Stamp {
    stored.and_then(|stored| decode(hash, stored)).unwrap_or_default()
}

/// The stored form of the floor.
pub(crate) fn encode_floor(hash: &ClusterHash, floor: u64) -> Bytes {
    let floor = floor.to_be_bytes();
    Bytes::from([floor, hash.checksum(FLOOR, &floor).to_be_bytes()].concat())
}

/// Reads a stored floor. `None` when it is damaged.
pub(crate) fn decode_floor(hash: &ClusterHash, stored: &[u8]) -> Option<u64> {
    let (floor, checksum) = stored.split_first_chunk::<8>()?;
    (hash.checksum(FLOOR, floor).to_be_bytes() == checksum).then_some(u64::from_be_bytes(*floor))
}

pub(super) fn encode<T: Serialize>(hash: &ClusterHash, value: &T) -> Bytes {
    with_checksum(hash, &postcard::to_stdvec(value).expect("plain numbers always encode into memory"))
}

/// `None` when it is damaged.
pub(super) fn decode<T: DeserializeOwned>(hash: &ClusterHash, stored: &[u8]) -> Option<T> {
    postcard::from_bytes(checked(hash, stored)?).ok()
}

fn with_checksum(hash: &ClusterHash, body: &[u8]) -> Bytes {
    [&hash.checksum(DOMAIN, body).to_be_bytes(), body].concat().into()
}

fn checked<'a>(hash: &ClusterHash, stored: &'a [u8]) -> Option<&'a [u8]> {
    let (checksum, body) = stored.split_first_chunk::<8>()?;
    (hash.checksum(DOMAIN, body) == u64::from_be_bytes(*checksum)).then_some(body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::ClusterName;
    use crate::replication::replica::hint_record;

    #[test]
    fn what_is_kept_is_read_back_unless_it_is_damaged() {
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        let own = Own { checkpoint: Checkpoint { starts: 3, start_id: 4, sequence: 5 }, epoch: Epoch(6), served: true };
        let stored = encode(&hash, &own);
        assert_eq!(decode::<Own>(&hash, &stored), Some(own));
        for at in 0..stored.len() {
            let mut bent = stored.to_vec();
            bent[at] ^= 1;
            assert_eq!(decode::<Own>(&hash, &bent), None, "byte {at}");
        }
        assert_eq!(decode_frontier(&hash, Some(&encode_frontier(&hash, Stamp(9)))), Stamp(9));
        assert_eq!(decode_frontier(&hash, Some(&Bytes::from_static(b"junk that is long"))), Stamp(0));
    }

    #[test]
    fn a_name_that_an_earlier_version_stored_by_itself_is_a_list_of_one() {
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        assert_eq!(decode_names(&hash, &encode(&hash, &u128::MAX)), Some(vec![u128::MAX]));
    }

    #[test]
    fn a_floor_is_read_back_unless_it_is_damaged() {
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        let stored = encode_floor(&hash, 70_000);
        assert_eq!(decode_floor(&hash, &stored), Some(70_000));
        for at in 0..stored.len() {
            let mut bent = stored.to_vec();
            bent[at] ^= 1;
            assert_eq!(decode_floor(&hash, &bent), None);
            assert_eq!(decode_floor(&hash, &stored[..at]), None);
        }
    }

    #[test]
    fn places_lead_back_to_whom_they_speak_of_and_no_hint_lies_there() {
        let (own, other) = (NodeId(7), NodeId(9));
        let seen = seen_key(own, other);
        assert!(seen.key.starts_with(&seen_prefix(own)));
        assert_eq!(seen_of(&seen.key), Some(other));
        let places = [
            seen,
            own_key(own),
            frontier_key(own, PartitionId(17), "default"),
            lineage_key(own),
            floor_key(own),
            ceiling_key(own),
            check_storage_key(own),
        ];
        let distinct: std::collections::BTreeSet<_> = places.iter().collect();
        assert_eq!(distinct.len(), places.len());
        assert!(places.iter().all(|place| place.key < sent_twice_prefix(own)));
        assert!(places.iter().all(|place| !place.key.starts_with(&hint_record::prefix(other))));
    }
}
