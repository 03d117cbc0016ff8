//! The members of a stream, in the order of their names.
//!
//! | Name | Value |
//! |---|---|
//! | 0, ID | The fields of an entry, encoded like those of a hash |
//! | 1 | The [`Metadata`] |
//! | 2, group name | The group's number, its last ID, and the number of entries that it has read plus one |
//! | 3, group number, 0, consumer name | The consumer's number, and the time at which it was last seen |
//! | 3, group number, 1, ID | A pending entry: its consumer's number, delivery time, delivery count and consumer's name |
//! | 3, group number, 2, consumer number, ID | Nothing. This is the index of a consumer's pending entries. |
//!
//! A number is its length followed by its significant bytes, which sorts like the number. An ID is two numbers.
//!
//! The index of an entry in the collection is its index in the stream, and the index of the metadata is the stream's
//! length. The newest entries are next to the metadata and the groups, so most commands change a single leaf.

use bytes::{BufMut, Bytes, BytesMut};
use dynamomini_model::limits;

use crate::stream::{InvalidStream, PendingEntry, StreamId};
use crate::{Reader, ValueKind, put_bytes};

const ENTRY: u8 = 0;
pub(super) const METADATA: &[u8] = &[1];
pub(super) const GROUPS: &[u8] = &[2];
const IN_GROUP: u8 = 3;

const CONSUMER: u8 = 0;
const PENDING: u8 = 1;
const OWNED: u8 = 2;

pub(super) const MALFORMED: InvalidStream = InvalidStream("a stored part of the stream is malformed");

const _: () = assert!(limits::STREAM_ENTRY_MAX == 7 * 1024 * 1024, "the error names the limit");
const _: () = assert!(limits::STREAM_NAME_MAX == 1024, "the error names the limit");

/// Builds a name or a value.
struct Builder(Vec<u8>);

impl Builder {
    fn new() -> Self {
        Self(Vec::with_capacity(32))
    }

    fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.put_slice(bytes);
        self
    }

    fn number(self, number: u64) -> Self {
        let bytes = number.to_be_bytes();
        let significant = &bytes[number.leading_zeros() as usize / 8..];
        self.bytes(&[u8::try_from(significant.len()).unwrap_or_default()]).bytes(significant)
    }

    fn id(self, id: StreamId) -> Self {
        self.number(id.ms).number(id.seq)
    }

    fn finish(self) -> Bytes {
        self.0.into()
    }
}

/// The unread part of a name or a value.
struct Parser<'a>(&'a [u8]);

impl Parser<'_> {
    fn tag(&mut self) -> Result<u8, InvalidStream> {
        let (tag, rest) = self.0.split_first().ok_or(MALFORMED)?;
        self.0 = rest;
        Ok(*tag)
    }

    fn number(&mut self) -> Result<u64, InvalidStream> {
        let length = usize::from(self.tag()?);
        let (bytes, rest) = self.0.split_at_checked(length).filter(|_| length <= size_of::<u64>()).ok_or(MALFORMED)?;
        self.0 = rest;
        Ok(bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
    }

    fn id(&mut self) -> Result<StreamId, InvalidStream> {
        Ok(StreamId { ms: self.number()?, seq: self.number()? })
    }
}

/// Checks the length of the name of a group or a consumer.
pub(super) fn check_name(name: &[u8]) -> Result<(), InvalidStream> {
    if name.len() > limits::STREAM_NAME_MAX {
        return Err(InvalidStream("the name of a group or consumer exceeds the limit of 1024 bytes"));
    }
    Ok(())
}

pub(super) fn entry_name(id: StreamId) -> Bytes {
    Builder::new().bytes(&[ENTRY]).id(id).finish()
}

pub(super) fn group_name(name: &[u8]) -> Bytes {
    Builder::new().bytes(GROUPS).bytes(name).finish()
}

/// An entry whose fields have not been decoded.
#[derive(Debug, Clone)]
pub struct StoredEntry {
    /// The ID of the entry.
    pub id: StreamId,
    pub(super) value: Bytes,
}

impl StoredEntry {
    /// Encodes an entry from the names and values of its fields, which alternate.
    ///
    /// # Errors
    /// Fails if the entry is empty or too large.
    pub fn new(id: StreamId, fields: &mut dyn Iterator<Item = &Bytes>) -> Result<Self, InvalidStream> {
        let mut value = BytesMut::new();
        for bytes in fields {
            put_bytes(&mut value, bytes);
            if value.len() > limits::STREAM_ENTRY_MAX {
                return Err(InvalidStream("an entry exceeds the limit of 7 MiB"));
            }
        }
        if value.is_empty() {
            return Err(InvalidStream("an entry has no fields"));
        }
        Ok(Self { id, value: value.freeze() })
    }

    pub(super) fn decode(name: &[u8], value: Bytes) -> Result<Self, InvalidStream> {
        let mut name = Parser(name);
        if name.tag()? != ENTRY {
            return Err(MALFORMED);
        }
        Ok(Self { id: name.id()?, value })
    }

    /// Returns the number of fields.
    pub fn field_count(&self) -> usize {
        self.reader().count()
    }

    /// Iterates over the fields with their values.
    pub fn fields(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.reader().map(|field| (self.value.slice_ref(field.name), self.value.slice_ref(field.value)))
    }

    fn reader(&self) -> Reader<'_> {
        Reader { kind: ValueKind::Hash, rest: &self.value }
    }
}

/// The properties of a stream that outlast its entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Metadata {
    /// The highest ID that was ever added.
    pub last_id: StreamId,
    /// The highest ID that `XDEL` has deleted.
    pub max_deleted_id: StreamId,
    /// The number of entries that were ever added.
    pub entries_added: u64,
    /// The lowest number that no group or consumer has ever had.
    next_number: u64,
}

impl Metadata {
    /// Returns the number for a new group or consumer.
    pub(super) fn take_number(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number = number.wrapping_add(1);
        number
    }

    pub(super) fn encode(self) -> Bytes {
        let ids = Builder::new().id(self.last_id).id(self.max_deleted_id);
        ids.number(self.entries_added).number(self.next_number).finish()
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, InvalidStream> {
        let mut value = Parser(value);
        Ok(Self {
            last_id: value.id()?,
            max_deleted_id: value.id()?,
            entries_added: value.number()?,
            next_number: value.number()?,
        })
    }
}

/// A consumer group without its consumers and pending entries.
#[derive(Debug, Clone)]
pub struct GroupState {
    /// The name of the group.
    pub name: Bytes,
    pub(super) number: u64,
    /// The ID of the last delivered entry.
    pub last_id: StreamId,
    /// The number of entries that were ever added up to `last_id`, if it is known.
    pub entries_read: Option<u64>,
}

impl GroupState {
    pub(super) fn encode(&self) -> Bytes {
        let entries_read = self.entries_read.map_or(0, |count| count.saturating_add(1));
        Builder::new().number(self.number).id(self.last_id).number(entries_read).finish()
    }

    pub(super) fn decode(name: Bytes, value: &[u8]) -> Result<Self, InvalidStream> {
        let mut value = Parser(value);
        Ok(Self { name, number: value.number()?, last_id: value.id()?, entries_read: value.number()?.checked_sub(1) })
    }

    fn start_name(&self) -> Builder {
        Builder::new().bytes(&[IN_GROUP]).number(self.number)
    }

    /// Returns the start of the names of the group's consumers and pending entries.
    pub(super) fn prefix(&self) -> Bytes {
        self.start_name().finish()
    }

    pub(super) fn consumer_name(&self, name: &[u8]) -> Bytes {
        self.start_name().bytes(&[CONSUMER]).bytes(name).finish()
    }

    /// Returns the name of a pending entry, or its name in the index of the consumer with this number.
    pub(super) fn pending_name(&self, consumer: Option<u64>, id: StreamId) -> Bytes {
        match consumer {
            Some(number) => self.start_name().bytes(&[OWNED]).number(number).id(id).finish(),
            None => self.start_name().bytes(&[PENDING]).id(id).finish(),
        }
    }
}

/// A consumer without its pending entries.
#[derive(Debug, Clone)]
pub struct ConsumerState {
    /// The name of the consumer.
    pub name: Bytes,
    pub(super) number: u64,
    /// The time of its latest read or claim, in milliseconds since the Unix epoch.
    pub seen_ms: u64,
}

impl ConsumerState {
    pub(super) fn encode(&self) -> Bytes {
        Builder::new().number(self.number).number(self.seen_ms).finish()
    }

    pub(super) fn decode(name: Bytes, value: &[u8]) -> Result<Self, InvalidStream> {
        let mut value = Parser(value);
        Ok(Self { name, number: value.number()?, seen_ms: value.number()? })
    }
}

/// The meaning of a [pending name](GroupState::pending_name).
pub(super) enum PendingName {
    Entry(StreamId),
    InIndex(StreamId),
}

impl PendingName {
    pub(super) fn decode(name: &[u8]) -> Result<Self, InvalidStream> {
        let mut name = Parser(name);
        name.tag()?;
        name.number()?;
        if name.tag()? == PENDING {
            return Ok(Self::Entry(name.id()?));
        }
        name.number()?;
        Ok(Self::InIndex(name.id()?))
    }
}

pub(super) fn encode_pending(consumer: &ConsumerState, delivered_ms: u64, deliveries: u64) -> Bytes {
    Builder::new().number(consumer.number).number(delivered_ms).number(deliveries).bytes(&consumer.name).finish()
}

/// The value of a pending entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingValue<'a> {
    /// The number of the consumer.
    pub(super) owner: u64,
    pub(super) delivered_ms: u64,
    deliveries: u64,
    /// The name of the consumer.
    pub(super) consumer: &'a [u8],
}

impl<'a> PendingValue<'a> {
    pub(super) fn decode(value: &'a [u8]) -> Result<Self, InvalidStream> {
        let mut parser = Parser(value);
        let owner = parser.number()?;
        let delivered_ms = parser.number()?;
        let deliveries = parser.number()?;
        Ok(Self { owner, delivered_ms, deliveries, consumer: parser.0 })
    }

    /// Returns the entry, given a copy of the consumer's name.
    pub(super) fn to_entry(self, id: StreamId, consumer: Bytes) -> PendingEntry {
        PendingEntry { id, consumer, delivered_ms: self.delivered_ms, deliveries: self.deliveries }
    }
}
