//! The stored format of one key: format version, checksum, causal context, versions and values.
//!
//! A record is `[format: u8][checksum: u64 LE][body]`. The body is a postcard header followed by the concatenated
//! values. The checksum (keyed SipHash-1-3) covers the body, the namespaced key and the format, so every read detects a
//! corrupt or misplaced record. The encoding is canonical: equal states have equal bytes. The checksum therefore also
//! serves as the digest that replicas compare.
//!
//! A record whose versions are all deleted or expired can be *stripped* of its values. Its layout is then `[format:
//! u8][checksum: u64 LE][digest: u64 LE][header]`. The digest and the header are copied from the original record, so a
//! replica with the stripped record and a replica with the original have equal digests. A stripped record decodes to
//! the same versions as the original, but without their values.

use std::ops::Range;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::group::hash_tag;
use crate::hash::ClusterHash;
use crate::internal_key::InternalKey;
use crate::types::Namespace;
use crate::version::{
    Actor, Ballot, Context, Dot, Entries, RequestId, Siblings, Stamp, Version, Versions, is_overwrite_mark,
};
use crate::{internal_key, keyspace};

const FORMAT: u8 = 1;
const FORMAT_STRIPPED: u8 = 2;
/// The length of the format and the checksum.
const PREFIX_LEN: usize = 1 + 8;
/// The offset of the header in a stripped record.
const STRIPPED_PREFIX_LEN: usize = PREFIX_LEN + 8;
/// The total size of a record's values up to which a read of its header returns the values too.
pub const SMALL_VALUES_MAX: usize = 4096;
/// The number of bytes of larger values that accompany the header. They tell a string from a collection.
pub const VALUE_PREFIX_LEN: usize = 4;

/// The reason why stored bytes are not a valid record. Such bytes are never served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The record is corrupt or belongs to another key. It can be repaired from another replica.
    #[error("record checksum mismatch: the record is corrupt or misplaced")]
    Corrupt,
    /// A newer release wrote the record.
    #[error("the record has format {0}, but this version supports only up to {FORMAT_STRIPPED}; upgrade this node")]
    UnknownFormat(u8),
    /// The checksum matches but the content is invalid, which indicates a bug in the writer.
    #[error("the record is malformed")]
    Malformed,
}

/// Joins the namespace and the key with a zero byte. Backups identify records by this namespaced key. If the namespace
/// is defined in a configuration file, its records are also stored under their namespaced keys (see
/// [`Keyspace`](keyspace::Keyspace)).
pub fn namespaced_key(namespace: &Namespace, key: &[u8]) -> Bytes {
    keyspace::prefixed_key(namespace.as_str(), key)
}

/// Splits a namespaced key into its namespace and key. Returns `None` if it is malformed.
pub fn split_namespaced_key(stored: &Bytes) -> Option<(Namespace, Bytes)> {
    let prefix = keyspace_of(stored)?;
    Some((Namespace::new(keyspace::namespace_name(prefix)).ok()?, stored.slice(prefix.len() + 1..)))
}

/// Returns the keyspace of a namespaced key, or `None` if it is malformed.
pub fn keyspace_of(stored: &[u8]) -> Option<&str> {
    let zero = stored.iter().position(|byte| *byte == 0)?;
    std::str::from_utf8(&stored[..zero]).ok()
}

/// Returns the namespace of a namespaced key, or `None` if it is malformed.
pub fn namespace_of(stored: &[u8]) -> Option<&str> {
    keyspace_of(stored).map(keyspace::namespace_name)
}

/// Returns the kind of a stored key, if it is an internal key of an atomic namespace.
pub fn internal_kind(stored: &[u8]) -> Option<InternalKey> {
    InternalKey::of(stored.get(stored.iter().position(|byte| *byte == 0)? + 1..)?)
}

/// Checks whether a stored key has the prefix that is reserved for internal keys.
#[doc(hidden)]
pub fn is_reserved(stored: &[u8]) -> bool {
    stored.iter().position(|byte| *byte == 0).is_some_and(|zero| internal_key::is_internal(&stored[zero + 1..]))
}

/// Returns the range that holds the internal keys in the keyspace of a namespaced key, or `None` if the key is malformed.
pub fn internal_range(stored: &[u8]) -> Option<Range<Bytes>> {
    let prefix = keyspace_of(stored)?;
    let start = keyspace::prefixed_key(prefix, internal_key::PREFIX);
    Some(start..keyspace::prefixed_key(prefix, &internal_key::upper_bound()))
}

/// Returns the position of a namespaced key in the hash space, or `None` if it is malformed.
pub fn position(hash: &ClusterHash, stored: &[u8]) -> Option<u64> {
    let prefix = keyspace_of(stored)?;
    Some(hash.position_in(prefix, &stored[prefix.len() + 1..]))
}

/// Returns the hash tag of a namespaced key or prefix, if it has one and its keyspace has key groups.
pub fn group_of(stored: &[u8]) -> Option<&[u8]> {
    let prefix = keyspace_of(stored).filter(|prefix| keyspace::has_groups(prefix))?;
    hash_tag(&stored[prefix.len() + 1..])
}

/// The part of a record's header that describes one version. The header consists of two sequences: the entries of the
/// causal context, and then the versions.
#[derive(Serialize, Deserialize)]
struct VersionHeader<Requests> {
    /// The index of the dot's actor in the record's context. The context covers every dot, so it always lists the
    /// actor.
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
    bytes.resize(PREFIX_LEN, 0);
    let mut bytes = put_header(siblings, bytes).expect("encoding integers into memory cannot fail");
    for value in siblings.versions().iter().filter_map(|version| version.value.as_ref()) {
        bytes.extend_from_slice(value);
    }
    seal(hash, namespaced_key, FORMAT, bytes)
}

/// Fills in the prefix of a record whose body is complete.
fn seal(hash: &ClusterHash, namespaced_key: &[u8], format: u8, mut bytes: Vec<u8>) -> Bytes {
    bytes[0] = format;
    let checksum = checksum(hash, namespaced_key, format, &bytes[PREFIX_LEN..]);
    bytes[1..PREFIX_LEN].copy_from_slice(&checksum.to_le_bytes());
    bytes.into()
}

/// Returns a generous estimate of the encoded size. If the estimate were too low, the buffer would be reallocated at
/// twice its size.
fn estimated_size(siblings: &Siblings) -> usize {
    let superseded: usize = siblings.versions().iter().map(|version| version.supersedes.len()).sum();
    let header = 24 * siblings.context().len() + 48 * siblings.versions().len() + 14 * superseded;
    PREFIX_LEN + header + siblings.value_bytes()
}

/// Appends the header of a record.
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
pub fn decode_checked(record: &Bytes) -> Result<Siblings, RecordError> {
    decode_with(record, Values::Whole)
}

/// Decodes the first part of a verified record. `prefix` must contain at least the whole header. All values are
/// returned as empty.
///
/// # Errors
/// Fails if the header is malformed or has an unknown format.
pub fn decode_header(prefix: &Bytes) -> Result<Siblings, RecordError> {
    decode_with(prefix, Values::Empty)
}

/// Returns the size of a record without its values.
pub fn header_bytes(record: &[u8], state: &Siblings) -> usize {
    record.len().saturating_sub(state.value_bytes())
}

/// Returns the size of the part of a record that an engine should keep at hand: the header, and the first bytes of large
/// values.
pub fn indexed_bytes(record: &[u8], state: &Siblings) -> usize {
    let value_prefix = if state.value_bytes() > SMALL_VALUES_MAX { VALUE_PREFIX_LEN } else { 0 };
    header_bytes(record, state) + value_prefix
}

/// Returns the header of a record with large values, and the first bytes of those values as far as `record` has them.
/// Returns `None` if the values are small.
pub fn without_large_values(record: &[u8]) -> Option<&[u8]> {
    let (_, header_end) = read_lifetime(record).filter(|(lifetime, _)| lifetime.value_bytes > SMALL_VALUES_MAX)?;
    Some(&record[..record.len().min(header_end + VALUE_PREFIX_LEN)])
}

/// The state of a key whose values may have been cut short. It must never be stored.
#[derive(Debug, Clone, Default)]
pub struct PartialState {
    pub state: Siblings,
    /// The real length of each value that may be incomplete.
    lengths: Vec<(Dot, usize)>,
}

impl From<Siblings> for PartialState {
    fn from(state: Siblings) -> Self {
        Self { state, lengths: Vec::new() }
    }
}

impl PartialState {
    /// Decodes the first part of a verified record, which must contain at least the whole header.
    pub fn decode(prefix: &Bytes) -> Result<Self, RecordError> {
        let mut lengths = Vec::new();
        let state = decode_with(prefix, Values::Partial(&mut lengths))?;
        Ok(Self { state, lengths })
    }

    /// Returns the number of bytes that are missing from the end of a version's value.
    pub fn omitted_bytes(&self, dot: Dot) -> usize {
        let Some((_, length)) = self.lengths.iter().find(|(other, _)| *other == dot) else { return 0 };
        let version = self.state.versions().iter().find(|version| version.dot == dot);
        version.and_then(|version| version.value.as_ref()).map_or(0, |value| length.saturating_sub(value.len()))
    }

    /// Merges another replica's state of the same key.
    pub fn merge(&mut self, other: &Self) {
        self.state.merge(&other.state);
        self.lengths.extend_from_slice(&other.lengths);
    }

    /// Returns a later state of the same key, which may still hold the incomplete values of this one.
    pub fn updated(&self, state: Siblings) -> Self {
        Self { state, lengths: self.lengths.clone() }
    }
}

/// The treatment of a record's values when it is decoded.
enum Values<'a> {
    Whole,
    Empty,
    /// The values are decoded as far as they are present. The list receives their real lengths.
    Partial(&'a mut Vec<(Dot, usize)>),
}

fn decode_with(record: &Bytes, values: Values<'_>) -> Result<Siblings, RecordError> {
    match record.first() {
        Some(&(FORMAT | FORMAT_STRIPPED)) => {
            let header = header_and_values(record).ok_or(RecordError::Corrupt)?;
            parse(record, header, values).ok_or(RecordError::Malformed)
        }
        Some(&format) => Err(RecordError::UnknownFormat(format)),
        None => Err(RecordError::Corrupt),
    }
}

/// Returns the part of a record that starts with its header, or `None` for an unknown format.
fn header_and_values(record: &[u8]) -> Option<&[u8]> {
    match *record.first()? {
        FORMAT => record.get(PREFIX_LEN..),
        FORMAT_STRIPPED => record.get(STRIPPED_PREFIX_LEN..),
        _ => None,
    }
}

/// Checks whether the record has been stripped of its values.
pub fn is_stripped(record: &[u8]) -> bool {
    record.first() == Some(&FORMAT_STRIPPED)
}

/// Returns a stripped copy of a verified record, or `None` if the record has no values to strip. Only the header is
/// read, so `record` may be truncated anywhere after the header.
pub fn strip(hash: &ClusterHash, namespaced_key: &[u8], record: &[u8]) -> Option<Bytes> {
    let (_, header_end) = read_lifetime(record).filter(|(lifetime, _)| lifetime.value_bytes > 0)?;
    let mut bytes = Vec::with_capacity(STRIPPED_PREFIX_LEN + header_end - PREFIX_LEN);
    bytes.resize(PREFIX_LEN, 0);
    // Copy the original's checksum and header, which are adjacent. That checksum becomes the digest of the stripped
    // record.
    bytes.extend_from_slice(&record[1..header_end]);
    Some(seal(hash, namespaced_key, FORMAT_STRIPPED, bytes))
}

/// The times and sizes in a record's header that determine when the record can be stripped or garbage collected. Times
/// are milliseconds since the Unix epoch, and `u64::MAX` means never.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lifetime {
    /// The time at which the last of the record's values expires. From then on, readers see no value.
    pub live_until: u64,
    /// The time from which the record is dead. A record is dead when every version is a delete or has expired, and the
    /// timestamps of all versions are in the past. Stripping the record does not change this time.
    pub dead_at: u64,
    /// The latest timestamp of any version.
    pub written_at: u64,
    /// Whether any version is an explicit delete.
    pub has_delete: bool,
    /// The total size of the values that the record still holds.
    pub value_bytes: usize,
}

impl Lifetime {
    pub fn is_live(self, wall_ms: u64) -> bool {
        wall_ms < self.live_until
    }

    /// Checks whether the record has neither a live value nor an explicit delete.
    pub fn is_expired(self, wall_ms: u64) -> bool {
        !self.is_live(wall_ms) && !self.has_delete
    }
}

/// Reads the lifetime from a record or from its header alone. It does not verify the checksum.
pub fn lifetime(record: &[u8]) -> Option<Lifetime> {
    read_lifetime(record).map(|(lifetime, _)| lifetime)
}

/// Checks whether the bytes are only the first part of a record: the header is complete, but the values that it describes
/// are not. A storage engine may round the length of a header up.
pub fn is_header_only(record: &[u8]) -> bool {
    outline(record).is_some_and(|outline| record.len() < outline.record_bytes())
}

/// Returns the part of a record that precedes its values, or `None` if the header is incomplete. [`decode_header`] can
/// decode that part.
pub fn without_values(record: &[u8]) -> Option<&[u8]> {
    read_lifetime(record).map(|(_, header_end)| &record[..header_end])
}

/// Returns a hash of the values of a record, which is the same under every ballot.
pub fn values_digest(hash: &ClusterHash, record: &[u8]) -> Option<u64> {
    read_lifetime(record).map(|(_, header_end)| hash.checksum(&[], &record[header_end..]))
}

/// Returns the header of a record if its values have this [digest](values_digest), and otherwise the whole record.
pub fn without_known_values(hash: &ClusterHash, record: Bytes, known: u64) -> Bytes {
    match without_values(&record) {
        Some(header) if values_digest(hash, &record) == Some(known) => Bytes::copy_from_slice(header),
        _ => record,
    }
}

/// Completes the result of [`without_values`] with the values of another record. The checksum shows whether they were
/// the right ones, so the caller must verify it.
pub fn with_values_of(header: &[u8], other: &[u8]) -> Option<Bytes> {
    read_lifetime(other).map(|(_, header_end)| [header, &other[header_end..]].concat().into())
}

/// Returns a record's lifetime and the offset at which its header ends.
fn read_lifetime(record: &[u8]) -> Option<(Lifetime, usize)> {
    outline(record).map(|outline| (outline.lifetime, outline.header_bytes))
}

/// The properties of a record that can be read from its header, normally without an allocation.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub struct Outline {
    pub lifetime: Lifetime,
    pub header_bytes: usize,
    pub versions: usize,
}

impl Outline {
    /// Returns the size of the whole record.
    pub fn record_bytes(self) -> usize {
        self.header_bytes.saturating_add(self.lifetime.value_bytes)
    }
}

/// Reads the outline of a record, or returns `None` if the header is incomplete.
#[doc(hidden)]
pub fn outline(record: &[u8]) -> Option<Outline> {
    let mut rest = header_and_values(record)?;
    // An entry of the context consists of a node, an epoch and a counter.
    let entries = take::<usize>(&mut rest)?;
    skip_varints(&mut rest, entries.saturating_mul(3))?;

    let mut lifetime = Lifetime::default();
    let mut may_have_overwritten = false;
    let versions = take::<usize>(&mut rest)?;
    for _ in 0..versions {
        // A sequence is encoded as its length followed by its elements.
        let version = take::<VersionHeader<usize>>(&mut rest)?;
        if versions > 1 && version.supersedes > 0 {
            let mut supersedes = rest;
            may_have_overwritten |= is_overwrite_mark(take(&mut supersedes)?, version.request);
        }
        // A request ID consists of a client and a sequence number.
        skip_varints(&mut rest, version.supersedes.saturating_mul(2))?;

        lifetime.written_at = lifetime.written_at.max(version.stamp.wall_ms());
        lifetime.dead_at = lifetime.dead_at.max(lifetime.written_at);
        let Some(length) = version.value_len else {
            lifetime.has_delete = true;
            continue;
        };
        let expires_at = version.expires_at.unwrap_or(u64::MAX);
        lifetime.dead_at = lifetime.dead_at.max(expires_at);
        if !is_stripped(record) {
            lifetime.live_until = lifetime.live_until.max(expires_at);
            lifetime.value_bytes = lifetime.value_bytes.saturating_add(usize::try_from(length).ok()?);
        }
    }
    let header_bytes = record.len() - rest.len();

    // A value that has lost to a concurrent overwrite does not keep its key alive. Few records have one.
    if may_have_overwritten {
        let state = decode_header(&Bytes::copy_from_slice(&record[..header_bytes])).ok()?;
        let has_value = |version: &&Version| version.value.is_some() || version.expires_at.is_some();
        let expiries = state.not_overwritten().filter(has_value).map(|version| version.expires_at.unwrap_or(u64::MAX));
        let expires_at = expiries.max().unwrap_or(0);
        lifetime.live_until = lifetime.live_until.min(expires_at);
        lifetime.dead_at = lifetime.written_at.max(expires_at);
    }
    Some(Outline { lifetime, header_bytes, versions })
}

/// Verifies the format and the checksum without decoding the record.
///
/// # Errors
/// Fails if the bytes are not a valid record for this namespaced key.
pub fn check(hash: &ClusterHash, namespaced_key: &[u8], record: &Bytes) -> Result<(), RecordError> {
    let format = *record.first().ok_or(RecordError::Corrupt)?;
    let stored = stored_checksum(record).ok_or(RecordError::Corrupt)?;
    if stored != checksum(hash, namespaced_key, format, &record[PREFIX_LEN..]) {
        return Err(RecordError::Corrupt);
    }
    if matches!(format, FORMAT | FORMAT_STRIPPED) { Ok(()) } else { Err(RecordError::UnknownFormat(format)) }
}

/// Computes the checksum, which also covers the format byte. If the format byte were not covered, a corrupt format byte
/// would make the record look as if a newer release had written it, and the record would never be repaired. For format
/// 1, the checksum is just the hash of the key and the body.
fn checksum(hash: &ClusterHash, namespaced_key: &[u8], format: u8, body: &[u8]) -> u64 {
    hash.checksum(namespaced_key, body).wrapping_add(u64::from(format.wrapping_sub(1)))
}

/// Returns a record's digest, which is equal for equal states, or `None` if the record is truncated.
pub fn digest(record: &[u8]) -> Option<u64> {
    read_u64(record, if is_stripped(record) { PREFIX_LEN } else { 1 })
}

/// Returns the checksum in a record, or `None` if the record is truncated. Unlike the digest, it changes when the record is
/// stripped.
#[doc(hidden)]
pub fn stored_checksum(record: &[u8]) -> Option<u64> {
    read_u64(record, 1)
}

/// Returns the checksum that a record would have under another namespaced key, or `None` if the record is truncated.
#[doc(hidden)]
pub fn checksum_under(hash: &ClusterHash, namespaced_key: &[u8], record: &[u8]) -> Option<u64> {
    Some(checksum(hash, namespaced_key, *record.first()?, record.get(PREFIX_LEN..)?))
}

fn read_u64(record: &[u8], offset: usize) -> Option<u64> {
    record.get(offset..)?.first_chunk().copied().map(u64::from_le_bytes)
}

/// Returns the ballot of a verified record without decoding its versions.
pub fn ballot(record: &[u8]) -> Ballot {
    // The consensus ballot is stored in the causal context, as the counter of the reserved actor `Actor::REGISTER`. The
    // header starts with the context, and that actor sorts first, so only the first entry has to be read.
    let first_entry = |body: &[u8]| {
        let (entries, rest) = postcard::take_from_bytes::<usize>(body).ok()?;
        (entries > 0).then(|| postcard::from_bytes::<(Actor, u64)>(rest).ok())?
    };
    match header_and_values(record).and_then(first_entry) {
        Some((Actor::REGISTER, count)) => Ballot(count),
        _ => Ballot::NONE,
    }
}

/// Decodes a value from the front of `rest`, and advances `rest` past it.
/// Skips integers without decoding them. Only the last byte of a varint is below 0x80.
fn skip_varints(rest: &mut &[u8], count: usize) -> Option<()> {
    for _ in 0..count {
        *rest = &rest[rest.iter().position(|byte| *byte < 0x80)? + 1..];
    }
    Some(())
}

fn take<T: DeserializeOwned>(rest: &mut &[u8]) -> Option<T> {
    let (value, after) = postcard::take_from_bytes(rest).ok()?;
    *rest = after;
    Some(value)
}

/// Decodes a record. `rest` is the part of the record that starts with the header.
fn parse(record: &Bytes, mut rest: &[u8], mut values: Values<'_>) -> Option<Siblings> {
    let mut context = Entries::new();
    for _ in 0..take::<usize>(&mut rest)? {
        context.push(take(&mut rest)?);
    }

    let (mut versions, mut lengths) = (Versions::new(), SmallVec::<[Option<u32>; 2]>::new());
    for _ in 0..take::<usize>(&mut rest)? {
        let VersionHeader { actor, counter, stamp, request, expires_at, value_len, supersedes } = take(&mut rest)?;
        let (actor, _) = *context.get(usize::try_from(actor).ok()?)?;
        versions.push(Version { dot: Dot { actor, counter }, stamp, request, expires_at, value: None, supersedes });
        lengths.push(value_len.filter(|_| !is_stripped(record)));
    }

    // The values follow the header, in the order of their versions.
    for (version, length) in versions.iter_mut().zip(lengths) {
        let Some(length) = length else { continue };
        let length = usize::try_from(length).ok()?;
        let present = match &mut values {
            Values::Whole => length,
            Values::Empty => 0,
            Values::Partial(real_lengths) => {
                real_lengths.push((version.dot, length));
                length.min(rest.len())
            }
        };
        version.value = Some(record.slice_ref(rest.split_off(..present)?));
    }
    (rest.is_empty() || matches!(values, Values::Empty)).then_some(())?;
    Siblings::validated(Context::unvalidated(context), versions)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::{ClusterName, Epoch, NodeId};
    use crate::version::NewVersion;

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

    /// Returns a record with two versions: a delete, and a value that expires at time 2000.
    fn expiring() -> Bytes {
        let state = siblings(&[None, Some(vec![7; 100])]);
        let expire = |version: &Version| Version { expires_at: Some(2_000), ..version.clone() };
        let state = Siblings::from_parts(state.context().clone(), state.versions().iter().map(expire).collect());
        encode(&hash(), b"k", &state.unwrap())
    }

    #[test]
    fn stripping_keeps_digest_versions_and_time_of_death() {
        let record = expiring();
        let stripped = strip(&hash(), b"k", &record).unwrap();
        assert_eq!((stripped.len(), digest(&stripped)), (record.len() - 100 + 8, digest(&record)));
        assert_eq!(strip(&hash(), b"k", &record[..record.len() - 100]), Some(stripped.clone()));
        assert_eq!(strip(&hash(), b"k", &stripped), None);

        let written_at = lifetime(&record).unwrap().written_at;
        let expected = Lifetime { live_until: 2_000, dead_at: 2_000, has_delete: true, value_bytes: 100, written_at };
        assert_eq!(lifetime(&record), Some(expected));
        assert_eq!(lifetime(&stripped), Some(Lifetime { live_until: 0, value_bytes: 0, ..expected }));

        let (before, after) = (decode(&hash(), b"k", &record).unwrap(), decode(&hash(), b"k", &stripped).unwrap());
        assert!(after.includes(&before) && before.includes(&after) && after.value_bytes() == 0);
    }

    #[test]
    fn stripped_record_detects_every_bit_flip() {
        let stripped = strip(&hash(), b"k", &expiring()).unwrap();
        for bit in 0..stripped.len() * 8 {
            let mut corrupt = stripped.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(check(&hash(), b"k", &corrupt.into()), Err(RecordError::Corrupt), "bit {bit}");
        }
    }

    #[test]
    fn partial_state_knows_the_real_lengths() {
        let state = siblings(&[Some(vec![1; SMALL_VALUES_MAX]), None, Some(vec![2; 10])]);
        let record = encode(&hash(), b"k", &state);
        assert_eq!(without_large_values(&record).unwrap().len(), indexed_bytes(&record, &state));
        for length in header_bytes(&record, &state)..=record.len() {
            let partial = PartialState::decode(&record.slice(..length)).unwrap();
            for (version, whole) in partial.state.versions().iter().zip(state.versions()) {
                let real_length = version.value.as_ref().map(|value| value.len() + partial.omitted_bytes(version.dot));
                assert_eq!(real_length, whole.value.as_ref().map(Bytes::len));
                assert!(whole.value.iter().zip(&version.value).all(|(whole, prefix)| whole.starts_with(prefix)));
            }
        }

        let small = encode(&hash(), b"k", &siblings(&[Some(vec![1; SMALL_VALUES_MAX])]));
        assert_eq!(without_large_values(&small), None);
    }

    #[test]
    fn record_under_another_key_is_corrupt() {
        let record = encode(&hash(), b"a", &siblings(&[Some(vec![1])]));
        assert_eq!(decode(&hash(), b"b", &record), Err(RecordError::Corrupt));
    }

    #[test]
    fn newer_format_is_reported() {
        let mut record = encode(&hash(), b"a", &siblings(&[Some(vec![1])])).to_vec();
        record[0] = 9;
        let valid = checksum(&hash(), b"a", 9, &record[PREFIX_LEN..]);
        record[1..PREFIX_LEN].copy_from_slice(&valid.to_le_bytes());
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
        fn lifetime_agrees_with_the_decoded_record(values in prop::collection::vec(prop::option::of(Just(vec![1])), 1..6), now in 995..1_010_u64) {
            let state = siblings(&values);
            let lifetime = lifetime(&encode(&hash(), b"k", &state)).unwrap();
            prop_assert_eq!(lifetime.dead_at <= now, state.is_dead(now));
            prop_assert_eq!(lifetime.is_live(now), state.live(now).next().is_some());
            prop_assert_eq!(lifetime.value_bytes, state.value_bytes());
        }

        /// A listing decodes either a whole record or only its header.
        #[test]
        fn header_decodes_like_its_record(values in prop::collection::vec(prop::option::of(Just(vec![1; 40])), 1..6)) {
            let state = siblings(&values);
            let record = encode(&hash(), b"k", &state);
            let header = Bytes::copy_from_slice(without_values(&record).unwrap());
            prop_assert_eq!(header.len(), header_bytes(&record, &state));
            prop_assert_eq!(decode_header(&header).unwrap(), decode_header(&record).unwrap());
            for length in 0..record.len() {
                prop_assert_eq!(without_values(&record[..length]).is_some(), length >= header.len());
            }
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
