//! The storage encoding of Redis collections: hashes, sets, lists, sorted sets and streams, each stored as one value.
//!
//! A string is stored verbatim, so that every client reads the same bytes. A collection starts with [`MAGIC`], the
//! format version and its kind, followed by the member count and the length-prefixed members. If a string's own bytes
//! look like an encoded collection, the string is stored in the collection format too, with the kind `String`. This
//! crate knows nothing about expiry or commands.
//!
//! In an atomic namespace, a large collection is stored in pages instead (see `paged`). [`EncodedValue`] gives commands
//! the same interface to both forms.
//!
//! [`rdb`] reads and writes the same values in Redis's dump format.

mod cursor;
mod edit;
mod inventory;
mod paged;
#[cfg(test)]
mod paged_tests;
mod range_tombstones;
pub mod rdb;
pub mod stream;
mod tree;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use dynamomini_common::knobs::Knob;
use dynamomini_model::internal_key::PageSource;
use dynamomini_model::limits;
pub use edit::{Edit, Entry, Position};
pub use inventory::{Audit, Inventory};
pub use paged::{Cleanup, Header, Pages, Root};
pub use tree::MissedLeaf;

use crate::paged::Paged;
use crate::stream::Stream;
use crate::tree::Changes;

/// The size at which [`Value::encode_parts`] starts the next part.
const PART_BYTES: usize = 1024 * 1024;

/// The memory that a member takes in a reply or a decoded value, including a copy of up to [`SMALL_PART_BYTES`].
const MEMBER_MEMORY: usize = 128;
const SMALL_PART_BYTES: usize = 64;

/// The prefix of every stored collection. Its first byte cannot start a UTF-8 character, so no text begins with it.
pub const MAGIC: [u8; 4] = [0x89, b'D', b'M', b'c'];
// A read of a record's header must be able to tell a string from a collection.
const _: () = assert!(MAGIC.len() <= dynamomini_model::record::VALUE_PREFIX_LEN);
/// The format version that this release writes.
const VERSION: u8 = 1;
/// The format version of a stream. A new kind needs a new version, because a reader takes an unknown kind for a string.
const STREAM_VERSION: u8 = 3;

/// Checks whether a stored value starts like a stream without pages.
pub fn is_stream(stored: &[u8]) -> bool {
    stored.strip_prefix(&MAGIC).is_some_and(|rest| rest.starts_with(&[STREAM_VERSION, ValueKind::Stream as u8]))
}

/// Checks whether the first bytes of a stored value prove that it is a string that is stored verbatim. If they do
/// not, `TYPE` and `STRLEN` must read the whole value, because only that tells a collection from a string that
/// looks like one.
pub fn is_plain_string(prefix: &[u8]) -> bool {
    prefix.iter().zip(&MAGIC).any(|(byte, magic)| byte != magic)
}

/// A decoded value.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    String(Bytes),
    /// Fields and their values, in insertion order.
    Hash(Vec<(Bytes, Bytes)>),
    /// Distinct members, in insertion order.
    Set(Vec<Bytes>),
    /// A sequence of elements.
    List(Vec<Bytes>),
    /// Distinct members with their scores, sorted by score and then by member.
    SortedSet(Vec<(f64, Bytes)>),
    /// The names and values of a stream's members, sorted by name. [`Stream`] gives them a meaning.
    Stream(Vec<(Bytes, Bytes)>),
}

/// An error from encoding or decoding a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CollectionError {
    /// The value was written in a newer format version.
    #[error("the value is a collection in format {0}, which this version does not support; upgrade to a newer version")]
    Newer(u8),
    /// The collection has too many members.
    #[error("the collection would have {0} members, the limit is {max}", max = limits::COLLECTION_MEMBERS_MAX)]
    Members(usize),
    /// The encoded collection would exceed the value size limit.
    #[error("the collection would have {0} bytes, the limit is {max}", max = limits::VALUE_MAX)]
    Bytes(usize),
}

impl Value {
    /// Decodes a stored value. Bytes that start like a collection but are malformed are treated as a string.
    ///
    /// # Errors
    /// [`CollectionError::Newer`] if the value has a newer format version.
    pub fn decode(stored: &Bytes) -> Result<Self, CollectionError> {
        Ok(EncodedValue::new(stored)?.read())
    }

    /// Encodes the value for storage. Callers delete the key instead of storing an empty collection.
    ///
    /// # Errors
    /// Fails if the value exceeds the member or size limit.
    pub fn encode(&self) -> Result<Bytes, CollectionError> {
        if let Self::String(bytes) = self
            && (!bytes.starts_with(&MAGIC) || Self::decode(bytes).as_ref() == Ok(self))
        {
            return Ok(bytes.clone());
        }

        let kind = self.kind();
        let mut size = 0;
        self.for_each_member(|member| size += member.encoded_len(kind));
        check_limits(self.len(), encoded_size(self.len(), size))?;
        let mut buffer = start_encoding(kind, self.len(), size);
        self.for_each_member(|member| member.encode(kind, &mut buffer));
        Ok(buffer.freeze())
    }

    /// Encodes a collection of any size as consecutive parts. A part exceeds the limits of one value only if a single
    /// member does. The first part never does, so it may be empty.
    pub fn encode_parts(&self) -> Vec<Bytes> {
        let (kind, mut groups) = (self.kind(), Vec::<(usize, Vec<Member<'_>>)>::new());
        self.for_each_member(|member| {
            let len = member.encoded_len(kind);
            match groups.last_mut() {
                Some((size, members))
                    if *size + len <= PART_BYTES
                        && members.len() < Knob::ValueMembers.size(limits::COLLECTION_MEMBERS_MAX) =>
                {
                    *size += len;
                    members.push(member);
                }
                _ => groups.push((len, vec![member])),
            }
        });
        if groups.first().is_some_and(|(size, members)| encoded_size(members.len(), *size) > limits::VALUE_MAX) {
            groups.insert(0, (0, Vec::new()));
        }
        let encode = |(size, members): (usize, Vec<Member<'_>>)| {
            let mut buffer = start_encoding(kind, members.len(), size);
            members.iter().for_each(|member| member.encode(kind, &mut buffer));
            buffer.freeze()
        };
        groups.into_iter().map(encode).collect()
    }

    /// Adds the members of the next part. Returns `None` if that part has another type or is out of order.
    pub fn append_part(&mut self, part: Self) -> Option<()> {
        match (self, part) {
            (Self::Hash(fields), Self::Hash(more)) => fields.extend(more),
            (Self::Set(members), Self::Set(more)) | (Self::List(members), Self::List(more)) => members.extend(more),
            (Self::SortedSet(members), Self::SortedSet(more))
                if members.last().zip(more.first()).is_none_or(|(last, next)| by_score(last, next).is_lt()) =>
            {
                members.extend(more);
            }
            (Self::Stream(members), Self::Stream(more))
                if members.last().zip(more.first()).is_none_or(|(last, next)| last.0 < next.0) =>
            {
                members.extend(more);
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns the Redis type name.
    pub fn name(&self) -> &'static str {
        self.kind().name()
    }

    /// Returns the number of members. A string counts as one.
    pub fn len(&self) -> usize {
        match self {
            Self::String(_) => 1,
            Self::Hash(fields) | Self::Stream(fields) => fields.len(),
            Self::Set(members) | Self::List(members) => members.len(),
            Self::SortedSet(members) => members.len(),
        }
    }

    /// Returns whether the value is a collection with no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn kind(&self) -> ValueKind {
        match self {
            Self::String(_) => ValueKind::String,
            Self::Hash(_) => ValueKind::Hash,
            Self::Set(_) => ValueKind::Set,
            Self::List(_) => ValueKind::List,
            Self::SortedSet(_) => ValueKind::SortedSet,
            Self::Stream(_) => ValueKind::Stream,
        }
    }

    /// Visits the members in stored order. A string counts as one member.
    fn for_each_member<'a>(&'a self, mut visit: impl FnMut(Member<'a>)) {
        match self {
            Self::String(bytes) => visit(Member::named(bytes)),
            Self::Hash(fields) | Self::Stream(fields) => {
                fields.iter().for_each(|(name, value)| visit(Member::field(name, value)));
            }
            Self::Set(members) | Self::List(members) => members.iter().for_each(|name| visit(Member::named(name))),
            Self::SortedSet(members) => members.iter().for_each(|(score, name)| visit(Member::scored(name, *score))),
        }
    }
}

/// Compares sorted set entries by score, then by member.
pub fn by_score(left: &(f64, Bytes), right: &(f64, Bytes)) -> Ordering {
    order((left.0, &left.1), (right.0, &right.1))
}

fn order(left: (f64, &[u8]), right: (f64, &[u8])) -> Ordering {
    // Unlike `total_cmp`, `partial_cmp` treats -0.0 and 0.0 as the same score.
    left.0.partial_cmp(&right.0).unwrap_or(Ordering::Equal).then_with(|| left.1.cmp(right.1))
}

/// Formats the type and the members on one line, escaping unprintable bytes.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let escaped = |bytes: &Bytes| bytes.escape_ascii().to_string();
        let members: Vec<String> = match self {
            Self::String(bytes) => return write!(f, "{}", bytes.escape_ascii()),
            Self::Stream(members) => {
                return match Stream::from_members(members) {
                    Ok(stream) => write!(f, "{stream}"),
                    Err(error) => write!(f, "{error}"),
                };
            }
            Self::Hash(fields) => {
                fields.iter().map(|(field, value)| format!("{}: {}", escaped(field), escaped(value))).collect()
            }
            Self::Set(members) | Self::List(members) => members.iter().map(escaped).collect(),
            Self::SortedSet(members) => {
                members.iter().map(|(score, member)| format!("{}: {score}", escaped(member))).collect()
            }
        };
        let kind = if matches!(self, Self::SortedSet(_)) { "sorted set" } else { self.name() };
        write!(f, "{kind} of {}: {}", self.len(), members.join(", "))
    }
}

/// Checks that a collection with this many members and encoded bytes can be stored as one value.
fn check_limits(count: usize, size: usize) -> Result<(), CollectionError> {
    if count > Knob::ValueMembers.size(limits::COLLECTION_MEMBERS_MAX) {
        return Err(CollectionError::Members(count));
    }
    if size > limits::VALUE_MAX {
        return Err(CollectionError::Bytes(size));
    }
    Ok(())
}

/// Returns the size of a collection whose encoded members have `members_len` bytes.
fn encoded_size(count: usize, members_len: usize) -> usize {
    MAGIC.len() + 2 + varint_len(count) + members_len
}

/// Returns a buffer that holds the header and has capacity for `members_len` more bytes.
fn start_encoding(kind: ValueKind, count: usize, members_len: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(encoded_size(count, members_len));
    buffer.put_slice(&MAGIC);
    buffer.put_slice(&[if kind == ValueKind::Stream { STREAM_VERSION } else { VERSION }, kind as u8]);
    put_length(&mut buffer, count);
    buffer
}

/// Returns the number of bytes that [`put_length`] writes.
fn varint_len(length: usize) -> usize {
    (length | 1).ilog2() as usize / 7 + 1
}

fn put_length(buffer: &mut BytesMut, length: usize) {
    let mut rest = length;
    while rest >= 0x80 {
        buffer.put_u8(u8::try_from(rest & 0x7f).unwrap_or_default() | 0x80);
        rest >>= 7;
    }
    buffer.put_u8(u8::try_from(rest).unwrap_or_default());
}

fn put_bytes(buffer: &mut BytesMut, bytes: &[u8]) {
    put_length(buffer, bytes.len());
    buffer.put_slice(bytes);
}

/// The type of a value. The discriminants are part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueKind {
    /// A byte string.
    String = 0,
    /// Fields and their values.
    Hash = 1,
    /// Distinct members.
    Set = 2,
    /// A sequence of elements.
    List = 3,
    /// Distinct members with their scores.
    SortedSet = 4,
    /// Entries in the order of their IDs, and consumer groups.
    Stream = 5,
}

impl ValueKind {
    fn from_discriminant(number: u8) -> Option<Self> {
        [Self::String, Self::Hash, Self::Set, Self::List, Self::SortedSet, Self::Stream]
            .into_iter()
            .find(|kind| *kind as u8 == number)
    }

    /// Checks whether a member has a value besides its name.
    fn has_values(self) -> bool {
        matches!(self, Self::Hash | Self::Stream)
    }

    /// Returns the Redis type name.
    pub fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Hash => "hash",
            Self::Set => "set",
            Self::List => "list",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }
}

/// A zero-copy view of an encoded value. Most commands on a large collection touch only a few members, and skipping the
/// remaining members is much faster than decoding a whole [`Value`].
#[derive(Debug, Clone)]
pub struct EncodedValue {
    kind: ValueKind,
    count: usize,
    /// The encoded members without the header, or the contents of a string.
    bytes: Bytes,
    /// The whole value as it is stored. For a paged collection, that is its header.
    stored: Bytes,
    paged: Option<Arc<Paged>>,
}

/// A member of a stored collection.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Member<'a> {
    /// The member itself, or the field name in a hash.
    pub name: &'a [u8],
    /// The value in a hash or a stream. Empty for other types.
    pub value: &'a [u8],
    /// The score in a sorted set.
    pub score: f64,
}

impl<'a> Member<'a> {
    /// Creates a member of a set or a list.
    pub fn named(name: &'a [u8]) -> Self {
        Self { name, value: &[], score: 0.0 }
    }

    /// Creates a field of a hash.
    pub fn field(name: &'a [u8], value: &'a [u8]) -> Self {
        Self { name, value, score: 0.0 }
    }

    /// Creates a member of a sorted set.
    pub fn scored(name: &'a [u8], score: f64) -> Self {
        Self { name, value: &[], score }
    }

    /// Compares members of a sorted set.
    fn order(&self, other: &Self) -> Ordering {
        order((self.score, self.name), (other.score, other.name))
    }

    fn encoded_len(&self, kind: ValueKind) -> usize {
        let prefixed = |bytes: &[u8]| varint_len(bytes.len()) + bytes.len();
        match kind {
            ValueKind::Hash | ValueKind::Stream => prefixed(self.name) + prefixed(self.value),
            ValueKind::SortedSet => size_of::<f64>() + prefixed(self.name),
            ValueKind::String | ValueKind::Set | ValueKind::List => prefixed(self.name),
        }
    }

    fn encode(&self, kind: ValueKind, buffer: &mut BytesMut) {
        if kind == ValueKind::SortedSet {
            buffer.put_f64(self.score);
        }
        put_bytes(buffer, self.name);
        if kind.has_values() {
            put_bytes(buffer, self.value);
        }
    }
}

impl EncodedValue {
    /// Validates a stored value. Bytes that start like a collection but are malformed are treated as a string.
    ///
    /// # Errors
    /// [`CollectionError::Newer`] if the value has a newer format version.
    pub fn new(stored: &Bytes) -> Result<Self, CollectionError> {
        match stored.strip_prefix(&MAGIC) {
            Some([VERSION, kind, body @ ..]) => {
                let kind = ValueKind::from_discriminant(*kind).filter(|kind| *kind != ValueKind::Stream);
                let found = kind.and_then(|kind| Self::validate(stored, kind, body));
                Ok(found.unwrap_or_else(|| Self::string(stored, stored)))
            }
            Some([_, _, body @ ..]) if is_stream(stored) => {
                let found = Self::validate(stored, ValueKind::Stream, body).filter(|stream| !stream.is_empty());
                found.ok_or(CollectionError::Newer(STREAM_VERSION))
            }
            Some([version, _, ..]) if *version > VERSION => Err(CollectionError::Newer(*version)),
            _ => Ok(Self::string(stored, stored)),
        }
    }

    /// Opens the paged collection whose header is stored under `key`.
    pub fn open(header: Header, key: Bytes, source: Arc<dyn PageSource>) -> Self {
        Self::of_paged(Paged::open(header, key, source))
    }

    /// Divides a collection into pages. `id` must be unique in the namespace. The result has [unsaved
    /// pages](Self::unsaved_pages), and its members can be read only after it has been stored and opened again.
    pub fn paged(value: &Value, id: u64, key: Bytes, source: Arc<dyn PageSource>) -> Self {
        let mut inserted = Vec::with_capacity(value.len());
        value.for_each_member(|member| inserted.push((0, member)));
        let empty = Self::of_paged(Paged::empty(value.kind(), id, key, source));
        empty.with_pages(|paged| paged.apply(Changes { removed: Vec::new(), inserted }))
    }

    fn of_paged(paged: Paged) -> Self {
        let Header { kind, count, .. } = paged.header;
        Self { kind, count, bytes: Bytes::new(), stored: paged.header.encode(), paged: Some(Arc::new(paged)) }
    }

    /// Applies a change to a paged collection. Returns any other value, or one that lacks a page, unchanged.
    fn with_pages(&self, change: impl FnOnce(&Paged) -> Option<Paged>) -> Self {
        let Some(paged) = &self.paged else { return self.clone() };
        change(paged).map(Self::of_paged).unwrap_or_else(|| {
            paged.report_unusable();
            self.clone()
        })
    }

    /// Returns the value to store under another key, if it is deleted from its current key.
    #[must_use]
    pub fn moved_to(&self, key: Bytes) -> Self {
        self.with_pages(|paged| paged.moved_to(key))
    }

    /// Returns whether the value is a collection that is stored in pages.
    pub fn is_paged(&self) -> bool {
        self.paged.is_some()
    }

    /// Returns the size of the members in a collection's pages. If the root page lacks it, estimates it from this many
    /// members, or from all of them if `samples` is zero.
    pub fn estimate_page_bytes(&self, samples: usize) -> usize {
        self.paged.as_ref().and_then(|paged| paged.estimate_bytes(samples)).unwrap_or(0)
    }

    /// Checks that the result of an [`Edit`] can be stored as it is.
    ///
    /// # Errors
    /// Fails if a collection without pages exceeds the member or size limit.
    pub fn check_limits(&self) -> Result<(), CollectionError> {
        if self.is_paged() { Ok(()) } else { check_limits(self.count, self.stored.len()) }
    }

    /// Returns the pages that must be written or freed when this value is stored.
    pub fn unsaved_pages(&self) -> &[(Bytes, Option<Bytes>)] {
        self.paged.as_ref().map_or(&[], |paged| &paged.unsaved)
    }

    fn string(stored: &Bytes, contents: &[u8]) -> Self {
        Self {
            kind: ValueKind::String,
            count: 1,
            bytes: stored.slice_ref(contents),
            stored: stored.clone(),
            paged: None,
        }
    }

    /// Validates `body`, the bytes that follow the kind. Returns `None` if they are malformed.
    fn validate(stored: &Bytes, kind: ValueKind, body: &[u8]) -> Option<Self> {
        let mut reader = Reader { kind, rest: body };
        let count = reader.length().filter(|count| *count <= limits::COLLECTION_MEMBERS_MAX)?;
        let members = stored.slice_ref(reader.rest);
        let mut last: Option<Member<'_>> = None;
        for _ in 0..count {
            let member = reader.member()?;
            if matches!(kind, ValueKind::SortedSet | ValueKind::Stream)
                && last.is_some_and(|last| last.order(&member).is_ge())
            {
                return None;
            }
            last = Some(member);
        }
        if !reader.rest.is_empty() {
            return None;
        }
        match kind {
            ValueKind::String => last.filter(|_| count == 1).map(|only| Self::string(stored, only.name)),
            _ => Some(Self { kind, count, bytes: members, stored: stored.clone(), paged: None }),
        }
    }

    /// Returns the value as it is stored.
    pub fn stored(&self) -> &Bytes {
        &self.stored
    }

    pub fn kind(&self) -> ValueKind {
        self.kind
    }

    /// Returns the number of members. A string counts as one.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns whether the value is a collection with no members.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over the members in stored order. Yields nothing for a string.
    pub fn members(&self) -> Members<'_> {
        match &self.paged {
            Some(_) => self.members_at(0..self.count),
            None => self.reader().into(),
        }
    }

    /// Iterates over the members with these indices, and reserves the memory to collect them. Yields nothing if a page or
    /// that memory is not available.
    pub fn members_at(&self, indices: Range<usize>) -> Members<'_> {
        let members = if self.reserve_members(indices.len()) { self.try_members_at(indices) } else { None };
        members.unwrap_or_else(|| Members::of_slices(self.kind, Vec::new()))
    }

    /// [Reserves](PageSource::reserve) the memory to collect this many members of a paged collection.
    pub fn reserve_members(&self, count: usize) -> bool {
        self.paged.as_ref().is_none_or(|paged| paged.source.reserve(count.saturating_mul(MEMBER_MEMORY)))
    }

    /// Like [`Self::members_at`], for a search that keeps no members and must not read on if a page is not available.
    pub fn try_members_at(&self, indices: Range<usize>) -> Option<Members<'_>> {
        match &self.paged {
            Some(paged) => paged.members_at(indices),
            None => Some(Reader { kind: self.kind, rest: self.reader().slice(indices) }.into()),
        }
    }

    fn reader(&self) -> Reader<'_> {
        Reader { kind: self.kind, rest: if self.kind == ValueKind::String { &[] } else { &self.bytes } }
    }

    /// Finds a member of a hash, a set or a sorted set by name.
    pub fn member(&self, name: &[u8]) -> Option<Member<'_>> {
        match &self.paged {
            Some(paged) => paged.look_up(name).map(|(_, member)| member),
            None => self.reader().find(|member| member.name == name),
        }
    }

    /// Returns the members of a hash, a set or a sorted set that have one of these names.
    pub fn members_named(&self, names: &BTreeSet<&[u8]>) -> Vec<Member<'_>> {
        match &self.paged {
            _ if names.is_empty() => Vec::new(),
            Some(paged) => {
                let found = paged.look_up_all(names.iter().copied()).unwrap_or_default();
                found.into_iter().map(|(_, member)| member).collect()
            }
            None => self.reader().filter(|member| names.contains(member.name)).collect(),
        }
    }

    /// Returns the indices of the members of a sorted set that lie between two bounds. It skips members while
    /// `is_below_min` holds, and then counts members while `is_within_max` holds.
    pub fn indices_between(
        &self,
        is_below_min: impl Fn(&Member<'_>) -> bool,
        is_within_max: impl Fn(&Member<'_>) -> bool,
    ) -> Range<usize> {
        if let Some(paged) = &self.paged {
            let first = paged.partition_point(is_below_min);
            let end = paged.partition_point(is_within_max);
            // With a guess for one bound, the caller would request pages outside the range.
            return first.zip(end).map_or(0..0, |(first, end)| first..first.max(end));
        }
        let mut members = self.reader().peekable();
        let first = std::iter::from_fn(|| members.next_if(&is_below_min)).count();
        first..first + members.take_while(is_within_max).count()
    }

    /// Returns about `count` members from a cursor on, and the next cursor. A scan starts and ends with the cursor
    /// zero, and returns every member that exists throughout, even if the key gets another collection meanwhile. A
    /// collection without pages is returned in one step. `count` must not be zero.
    pub fn scan(&self, cursor: u64, count: usize) -> (Vec<Member<'_>>, u64) {
        match &self.paged {
            Some(_) if !self.reserve_members(count.min(self.count)) => (Vec::new(), 0),
            Some(paged) => paged.scan(cursor, count).unwrap_or_default(),
            None => (self.reader().collect(), 0),
        }
    }

    /// Converts a slice borrowed from one of the members into `Bytes`. Only a paged collection copies it. The result is
    /// empty if the memory for that cannot be [reserved](PageSource::reserve).
    ///
    /// # Panics
    /// Panics if `part` does not point into this value.
    pub fn part(&self, part: &[u8]) -> Bytes {
        match &self.paged {
            Some(paged) if part.len() > SMALL_PART_BYTES && !paged.source.reserve_copy(part.len()) => Bytes::new(),
            Some(_) => Bytes::copy_from_slice(part),
            None => self.bytes.slice_ref(part),
        }
    }

    /// Returns the contents of a string, or `None` for a collection.
    pub fn into_string(self) -> Option<Bytes> {
        (self.kind == ValueKind::String).then_some(self.bytes)
    }

    /// Decodes the whole value.
    pub fn read(&self) -> Value {
        fn collect_with_capacity<T>(count: usize, members: impl Iterator<Item = T>) -> Vec<T> {
            let mut items = Vec::with_capacity(count.min(limits::COLLECTION_MEMBERS_MAX));
            items.extend(members);
            items
        }
        let members = self.members();
        match self.kind {
            ValueKind::String => Value::String(self.bytes.clone()),
            ValueKind::Hash => Value::Hash(collect_with_capacity(
                self.count,
                members.map(|field| (self.part(field.name), self.part(field.value))),
            )),
            ValueKind::Set => {
                Value::Set(collect_with_capacity(self.count, members.map(|member| self.part(member.name))))
            }
            ValueKind::List => {
                Value::List(collect_with_capacity(self.count, members.map(|element| self.part(element.name))))
            }
            ValueKind::SortedSet => Value::SortedSet(collect_with_capacity(
                self.count,
                members.map(|member| (member.score, self.part(member.name))),
            )),
            ValueKind::Stream => {
                Value::Stream(members.map(|member| (self.part(member.name), self.part(member.value))).collect())
            }
        }
    }
}

#[cfg(any(test, feature = "testing"))]
thread_local! {
    /// The number of members that this thread has decoded, as a measure of its work.
    pub static DECODED_MEMBERS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// A cursor over encoded members. Its methods return `None` at the end of the input or on malformed input.
#[derive(Debug)]
struct Reader<'a> {
    kind: ValueKind,
    rest: &'a [u8],
}

impl<'a> Iterator for Reader<'a> {
    type Item = Member<'a>;

    #[inline]
    fn next(&mut self) -> Option<Member<'a>> {
        self.member()
    }
}

/// An iterator over the members of a collection.
#[derive(Debug)]
pub struct Members<'a> {
    reader: Reader<'a>,
    /// The encoded members of the remaining pages.
    slices: std::vec::IntoIter<&'a [u8]>,
}

impl<'a> Members<'a> {
    fn of_slices(kind: ValueKind, slices: Vec<&'a [u8]>) -> Self {
        Self { reader: Reader { kind, rest: &[] }, slices: slices.into_iter() }
    }
}

impl<'a> From<Reader<'a>> for Members<'a> {
    fn from(reader: Reader<'a>) -> Self {
        Self { reader, slices: Default::default() }
    }
}

impl<'a> Iterator for Members<'a> {
    type Item = Member<'a>;

    #[inline]
    fn next(&mut self) -> Option<Member<'a>> {
        while self.reader.rest.is_empty() {
            self.reader.rest = self.slices.next()?;
        }
        self.reader.member()
    }
}

impl<'a> Reader<'a> {
    /// Returns the encoding of the members with these indices.
    fn slice(mut self, indices: Range<usize>) -> &'a [u8] {
        self.by_ref().take(indices.start).for_each(drop);
        let from_first = self.rest;
        self.by_ref().take(indices.len()).for_each(drop);
        &from_first[..from_first.len() - self.rest.len()]
    }

    #[inline]
    fn member(&mut self) -> Option<Member<'a>> {
        #[cfg(any(test, feature = "testing"))]
        DECODED_MEMBERS.set(DECODED_MEMBERS.get() + 1);
        let score = if self.kind == ValueKind::SortedSet { self.score()? } else { 0.0 };
        let name = self.bytes()?;
        let value = if self.kind.has_values() { self.bytes()? } else { &[] };
        Some(Member { name, value, score })
    }

    fn length(&mut self) -> Option<usize> {
        let mut length = 0_usize;
        for shift in [0, 7, 14, 21, 28] {
            let (byte, rest) = self.rest.split_first()?;
            self.rest = rest;
            length |= usize::from(byte & 0x7f) << shift;
            if *byte < 0x80 {
                return Some(length);
            }
        }
        None
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.length()?;
        let (bytes, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(bytes)
    }

    fn score(&mut self) -> Option<f64> {
        let (bits, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(f64::from_be_bytes(*bits)).filter(|score| !score.is_nan())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from)
    }

    fn value() -> impl Strategy<Value = Value> {
        let members = || prop::collection::vec(bytes(), 0..20);
        prop_oneof![
            bytes().prop_map(Value::String),
            bytes().prop_map(|rest| Value::String([&MAGIC[..], &rest].concat().into())),
            prop::collection::vec((bytes(), bytes()), 0..20).prop_map(Value::Hash),
            members().prop_map(Value::Set),
            members().prop_map(Value::List),
            prop::collection::btree_map(bytes(), -1e9..1e9, 0..20).prop_map(|scores| {
                let mut members: Vec<_> = scores.into_iter().map(|(member, score)| (score, member)).collect();
                members.sort_by(by_score);
                Value::SortedSet(members)
            }),
        ]
    }

    proptest! {
        #[test]
        fn values_round_trip(value in value()) {
            prop_assert_eq!(Value::decode(&value.encode().unwrap()).unwrap(), value);
        }

        #[test]
        fn corrupt_values_never_panic(value in value(), at in any::<prop::sample::Index>(), byte in any::<u8>()) {
            let mut stored = value.encode().unwrap().to_vec();
            if !stored.is_empty() {
                let at = at.index(stored.len());
                stored[at] = byte;
                drop(Value::decode(&stored.clone().into()));
                stored.truncate(at);
            }
            drop(Value::decode(&stored.into()));
        }
    }

    #[test]
    fn encoding_is_stable() {
        let hash = Value::Hash(vec![(Bytes::from("f"), Bytes::from("v"))]);
        assert_eq!(hash.encode().unwrap(), Bytes::from_static(b"\x89DMc\x01\x01\x01\x01f\x01v"));
        let scores = Value::SortedSet(vec![(1.0, Bytes::from("a"))]);
        assert_eq!(scores.encode().unwrap(), Bytes::from_static(b"\x89DMc\x01\x04\x01\x3f\xf0\0\0\0\0\0\0\x01a"));
        let strings = [&b"text"[..], b"\x89DMc", b"\x89DMc\x01\x01\x02\x01f", b"\x89DMc\x00"].map(Bytes::from_static);
        for string in strings {
            assert_eq!(Value::String(string.clone()).encode().unwrap(), string);
        }
        let lookalike = Value::String(hash.encode().unwrap());
        assert_eq!(
            lookalike.encode().unwrap(),
            Bytes::from_static(b"\x89DMc\x01\x00\x01\x0b\x89DMc\x01\x01\x01\x01f\x01v")
        );
    }

    #[test]
    fn newer_format_is_rejected() {
        assert_eq!(Value::decode(&Bytes::from_static(b"\x89DMc\x02\x01")), Err(CollectionError::Newer(2)));
    }

    #[test]
    fn display_lists_the_members() {
        let list = Value::List(vec![Bytes::from("a b"), Bytes::from_static(b"\xff")]);
        assert_eq!(list.to_string(), "list of 2: a b, \\xff");
    }
}
