//! The stored format of one key: format version, checksum, causal context, versions and values.
//!
//! A record is `[format: u8][checksum: u64 LE][body]`. The body is a postcard header followed by the concatenated
//! values. The checksum (keyed SipHash-1-3) covers the body, the namespaced key and the format, so every read detects a
//! corrupt or misplaced record. The encoding is canonical: equal states have equal bytes. The checksum therefore also
//! serves as the digest that replicas compare.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::model::hash::ClusterHash;
use crate::model::types::Namespace;
use crate::model::version::{Actor, Ballot, Context, Dot, RequestId, Siblings, Stamp, Version};

/// The only format version so far.
const FORMAT: u8 = 1;
const PREFIX: usize = 1 + 8;

/// The reason why stored bytes are not a valid record. Such bytes are never served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The record is corrupt or belongs to another key. It can be repaired from another replica.
    #[error("record checksum mismatch: the record is corrupt or misplaced")]
    Corrupt,
    /// A newer release wrote the record.
    #[error("the record has format {0}, but this version supports only up to {FORMAT}; upgrade this node")]
    UnknownFormat(u8),
    /// The checksum matches but the content is invalid, which indicates a bug in the writer.
    #[error("the record is malformed")]
    Malformed,
}

/// Returns the key under which a user's key is stored: the namespace, a zero byte, and the key.
pub fn namespaced_key(namespace: &Namespace, key: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(namespace.as_str().len() + 1 + key.len());
    bytes.put_slice(namespace.as_str().as_bytes());
    bytes.put_u8(0);
    bytes.put_slice(key);
    bytes.freeze()
}

/// Splits a namespaced key into its namespace and key. Returns `None` if it is malformed.
pub fn split_namespaced_key(stored: &Bytes) -> Option<(Namespace, Bytes)> {
    let name = namespace_of(stored)?;
    Some((Namespace::new(name).ok()?, stored.slice(name.len() + 1..)))
}

/// The earlier name of [`namespaced_key`].
#[deprecated(note = "use `namespaced_key`")]
pub fn storage_key(namespace: &Namespace, key: &[u8]) -> Bytes {
    namespaced_key(namespace, key)
}

/// The earlier name of [`split_namespaced_key`].
#[deprecated(note = "use `split_namespaced_key`")]
pub fn split_storage_key(stored: &Bytes) -> Option<(Namespace, Bytes)> {
    split_namespaced_key(stored)
}

/// Returns the namespace of a namespaced key, or `None` if it is malformed.
pub fn namespace_of(stored: &[u8]) -> Option<&str> {
    let zero = stored.iter().position(|byte| *byte == 0)?;
    std::str::from_utf8(&stored[..zero]).ok()
}

/// Returns the position of a namespaced key in the hash space, or `None` if it is malformed.
pub fn position(hash: &ClusterHash, stored: &[u8]) -> Option<u64> {
    let name = namespace_of(stored)?;
    Some(hash.position_in(name, &stored[name.len() + 1..]))
}

#[derive(Deserialize)]
struct Header {
    context: Vec<(Actor, u64)>,
    versions: Vec<VersionHeader<Vec<RequestId>>>,
}

#[derive(Serialize, Deserialize)]
struct VersionHeader<Requests> {
    /// The index of the dot's actor in the context, which covers every dot.
    actor: u32,
    counter: u64,
    stamp: Stamp,
    request: RequestId,
    expires_at: Option<u64>,
    value_len: Option<u32>,
    supersedes: Requests,
}

/// Encodes the state of the key that is stored under `namespaced_key`.
pub fn encode(hash: &ClusterHash, namespaced_key: &[u8], siblings: &Siblings) -> Bytes {
    let mut bytes = Vec::with_capacity(estimated_size(siblings));
    bytes.resize(PREFIX, 0);
    let mut bytes = put_header(siblings, bytes).expect("encoding integers into memory cannot fail");
    for value in siblings.versions().iter().filter_map(|version| version.value.as_ref()) {
        bytes.extend_from_slice(value);
    }
    bytes[0] = FORMAT;
    let checksum = checksum(hash, namespaced_key, FORMAT, &bytes[PREFIX..]);
    bytes[1..PREFIX].copy_from_slice(&checksum.to_le_bytes());
    bytes.into()
}

/// Estimates the encoded size from above. A low estimate would reallocate the buffer and double its memory.
fn estimated_size(siblings: &Siblings) -> usize {
    let superseded: usize = siblings.versions().iter().map(|version| version.supersedes.len()).sum();
    let header = 24 * siblings.context().len() + 48 * siblings.versions().len() + 14 * superseded;
    PREFIX + header + siblings.value_bytes()
}

/// Appends the encoding of a [`Header`] without building one.
fn put_header(siblings: &Siblings, bytes: Vec<u8>) -> postcard::Result<Vec<u8>> {
    let context = siblings.context().entries();
    let index_of = |actor| context.binary_search_by_key(&actor, |entry| entry.0).unwrap_or(usize::MAX);
    let to_u32 = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let bytes = postcard::to_extend(context, bytes)?;
    let bytes = postcard::to_extend(&siblings.versions().len(), bytes)?;
    siblings.versions().iter().try_fold(bytes, |bytes, version| {
        let header = VersionHeader {
            actor: to_u32(index_of(version.dot.actor)),
            counter: version.dot.counter,
            stamp: version.stamp,
            request: version.request,
            expires_at: version.expires_at,
            value_len: version.value.as_ref().map(|value| to_u32(value.len())),
            supersedes: &version.supersedes[..],
        };
        postcard::to_extend(&header, bytes)
    })
}

/// Verifies and decodes a record. The values are slices of `record`.
///
/// # Errors
/// Fails if the bytes are not a valid record for this namespaced key.
pub fn decode(hash: &ClusterHash, namespaced_key: &[u8], record: &Bytes) -> Result<Siblings, RecordError> {
    check(hash, namespaced_key, record)?;
    decode_checked(record)
}

/// Decodes a record whose checksum has already been verified.
///
/// # Errors
/// Fails if the record is malformed or has an unknown format.
pub(crate) fn decode_checked(record: &Bytes) -> Result<Siblings, RecordError> {
    decode_with(record, true)
}

/// Decodes a prefix of a verified record that includes the whole header. All values are returned as empty.
///
/// # Errors
/// Fails if the header is malformed or has an unknown format.
pub fn decode_header(prefix: &Bytes) -> Result<Siblings, RecordError> {
    decode_with(prefix, false)
}

/// Returns the size of a record without its values.
pub fn header_bytes(record: &[u8], state: &Siblings) -> usize {
    record.len().saturating_sub(state.value_bytes())
}

fn decode_with(record: &Bytes, has_values: bool) -> Result<Siblings, RecordError> {
    match record.first() {
        Some(&FORMAT) if record.len() >= PREFIX => parse(record, has_values).ok_or(RecordError::Malformed),
        Some(&format) if format != FORMAT => Err(RecordError::UnknownFormat(format)),
        _ => Err(RecordError::Corrupt),
    }
}

/// Verifies the format and the checksum without decoding the record.
///
/// # Errors
/// Fails if the bytes are not a valid record for this namespaced key.
pub fn check(hash: &ClusterHash, namespaced_key: &[u8], record: &Bytes) -> Result<(), RecordError> {
    let format = *record.first().ok_or(RecordError::Corrupt)?;
    let stored = digest(record).ok_or(RecordError::Corrupt)?;
    if stored != checksum(hash, namespaced_key, format, &record[PREFIX..]) {
        return Err(RecordError::Corrupt);
    }
    if format == FORMAT { Ok(()) } else { Err(RecordError::UnknownFormat(format)) }
}

/// Computes the checksum. It depends on the format byte, because a corrupt format byte must not look like a record from
/// a newer release, which would never be repaired. Format 1 adds zero.
fn checksum(hash: &ClusterHash, namespaced_key: &[u8], format: u8, body: &[u8]) -> u64 {
    hash.checksum(namespaced_key, body).wrapping_add(u64::from(format.wrapping_sub(1)))
}

/// Returns a record's digest, which is equal for equal states, or `None` if the record is truncated.
pub fn digest(record: &[u8]) -> Option<u64> {
    let bytes = record.get(1..PREFIX)?;
    bytes.try_into().ok().map(u64::from_le_bytes)
}

/// Returns the ballot of a verified record without decoding its versions.
pub fn ballot(record: &[u8]) -> Ballot {
    // The header starts with the context, and the register's actor sorts first.
    let first_entry = |body: &[u8]| {
        let (entries, rest) = postcard::take_from_bytes::<usize>(body).ok()?;
        (entries > 0).then(|| postcard::from_bytes::<(Actor, u64)>(rest).ok())?
    };
    match record.get(PREFIX..).and_then(first_entry) {
        Some((Actor::REGISTER, count)) => Ballot(count),
        _ => Ballot::NONE,
    }
}

fn parse(record: &Bytes, has_values: bool) -> Option<Siblings> {
    let (header, rest): (Header, &[u8]) = postcard::take_from_bytes(&record[PREFIX..]).ok()?;
    let mut values = record.slice(record.len() - rest.len()..);
    let mut versions = Vec::with_capacity(header.versions.len());
    for version in header.versions {
        let (actor, _) = *header.context.get(usize::try_from(version.actor).ok()?)?;
        let value = match version.value_len {
            Some(_) if !has_values => Some(Bytes::new()),
            Some(len) => {
                let len = usize::try_from(len).ok()?;
                (len <= values.len()).then(|| values.split_to(len)).map(Some)?
            }
            None => None,
        };
        versions.push(Version {
            dot: Dot { actor, counter: version.counter },
            stamp: version.stamp,
            request: version.request,
            expires_at: version.expires_at,
            value,
            supersedes: version.supersedes,
        });
    }
    (values.is_empty() || !has_values).then_some(())?;
    Siblings::from_parts(Context::from_entries(header.context)?, versions)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::types::{ClusterName, Epoch, NodeId};
    use crate::model::version::NewVersion;

    fn hash() -> ClusterHash {
        ClusterHash::new(&ClusterName::new("demo").unwrap())
    }

    fn siblings(values: &[Option<Vec<u8>>]) -> Siblings {
        let mut siblings = Siblings::new();
        for (sequence, value) in (1u64..).zip(values) {
            let actor = Actor { node: NodeId(sequence % 3), epoch: Epoch(9) };
            let new = NewVersion {
                request: RequestId { client: 5, sequence },
                after: Vec::new(),
                stamp: Stamp::at(1_000 + sequence),
                expires_at: (sequence % 2 == 0).then_some(sequence),
                value: value.clone().map(Bytes::from),
            };
            siblings.put(&Context::new(), new, actor, 0);
        }
        siblings
    }

    #[test]
    fn encoding_is_stable() {
        let record = encode(&hash(), b"default\0k", &siblings(&[Some(b"v".to_vec()), None]));
        let hex: String = record.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, PINNED, "changing the format needs a new format number");
    }

    const PINNED: &str = "016170b5b07560b71e020109010209010200018080a41f05010001010001018080a81f05020102000076";

    #[test]
    fn record_under_another_key_is_corrupt() {
        let record = encode(&hash(), b"a", &siblings(&[Some(vec![1])]));
        assert_eq!(decode(&hash(), b"b", &record), Err(RecordError::Corrupt));
    }

    #[test]
    fn newer_format_is_reported() {
        let mut record = encode(&hash(), b"a", &siblings(&[Some(vec![1])])).to_vec();
        record[0] = 9;
        let valid = checksum(&hash(), b"a", 9, &record[PREFIX..]);
        record[1..PREFIX].copy_from_slice(&valid.to_le_bytes());
        assert_eq!(decode(&hash(), b"a", &record.into()), Err(RecordError::UnknownFormat(9)));
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let record = encode(&hash(), b"a", &siblings(&[Some(vec![1]), None]));
        for at in 0..record.len() * 8 {
            let mut flipped = record.to_vec();
            flipped[at / 8] ^= 1 << (at % 8);
            assert_eq!(check(&hash(), b"a", &flipped.into()), Err(RecordError::Corrupt), "bit {at}");
        }
    }

    #[test]
    fn namespaced_keys_round_trip() {
        let ns = Namespace::new("orders").unwrap();
        let stored = namespaced_key(&ns, b"\0k\0");
        assert_eq!(position(&hash(), &stored), Some(hash().position(&ns, b"\0k\0")));
        assert_eq!(split_namespaced_key(&stored), Some((ns, Bytes::from_static(b"\0k\0"))));
        assert_eq!(split_namespaced_key(&Bytes::from_static(b"nozero")), None);
    }

    proptest! {
        #[test]
        fn records_round_trip(values in prop::collection::vec(prop::option::of(prop::collection::vec(any::<u8>(), 0..50)), 0..6)) {
            let state = siblings(&values);
            let record = encode(&hash(), b"k", &state);
            prop_assert_eq!(decode(&hash(), b"k", &record), Ok(state));
        }

        #[test]
        fn flips_and_truncations_are_detected(at in any::<prop::sample::Index>(), bit in 0..8u8, cut in any::<prop::sample::Index>()) {
            let record = encode(&hash(), b"k", &siblings(&[Some(vec![1, 2, 3]), None]));
            let mut flipped = record.to_vec();
            flipped[at.index(record.len())] ^= 1 << bit;
            prop_assert!(decode(&hash(), b"k", &flipped.into()).is_err());
            prop_assert!(decode(&hash(), b"k", &record.slice(..cut.index(record.len()))).is_err());
        }

        #[test]
        fn random_body_with_valid_checksum_never_panics(body in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut record = vec![FORMAT];
            record.extend(hash().checksum(b"k", &body).to_le_bytes());
            record.extend(&body);
            drop(decode(&hash(), b"k", &record.into()));
        }
    }
}
