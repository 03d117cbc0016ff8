//! Redis streams, with their consumer groups.
//!
//! A stream is a collection whose members have a name and a value, and are sorted by name. Its entries, groups, consumers
//! and pending entries are all such members (see `layout`), so pages, backups and quotas need to know nothing about them.
//! Commands work on a [`StoredStream`]. Imports and exports use [`Stream`], which describes a whole stream.

mod layout;
mod stored;

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
pub use layout::{ConsumerState, GroupState, Metadata, StoredEntry};
pub use stored::{PendingScan, StoredStream};

use crate::Value;

/// The highest value of a counter, because Redis reports counters as signed integers.
pub const COUNTER_MAX: u64 = u64::MAX / 2;

/// The ID of an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// The first part, which is usually a time in milliseconds since the Unix epoch.
    pub ms: u64,
    /// The sequence number among the IDs with the same first part.
    pub seq: u64,
}

impl StreamId {
    /// The lowest ID. No entry has it.
    pub const MIN: Self = Self { ms: 0, seq: 0 };
    /// The highest ID.
    pub const MAX: Self = Self { ms: u64::MAX, seq: u64::MAX };

    /// Parses an ID such as `5-1`. The sequence number defaults to zero.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = str::from_utf8(text).ok()?;
        let (ms, seq) = text.split_once('-').unwrap_or((text, "0"));
        Some(Self { ms: ms.parse().ok()?, seq: seq.parse().ok()? })
    }

    /// Returns the lowest ID above this one.
    pub fn successor(self) -> Option<Self> {
        match self.seq.checked_add(1) {
            Some(seq) => Some(Self { seq, ..self }),
            None => Some(Self { ms: self.ms.checked_add(1)?, seq: 0 }),
        }
    }

    /// Returns the highest ID below this one.
    pub fn predecessor(self) -> Option<Self> {
        match self.seq.checked_sub(1) {
            Some(seq) => Some(Self { seq, ..self }),
            None => Some(Self { ms: self.ms.checked_sub(1)?, seq: u64::MAX }),
        }
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}

/// The reason why a stream cannot be stored or read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the stream is invalid: {0}")]
pub struct InvalidStream(pub &'static str);

/// A whole stream in memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stream {
    /// The entries in the order of their IDs.
    pub entries: Vec<StreamEntry>,
    /// The highest ID that was ever added. The next entry must have a higher one.
    pub last_id: StreamId,
    /// The highest ID that `XDEL` has deleted.
    pub max_deleted_id: StreamId,
    /// The number of entries that were ever added.
    pub entries_added: u64,
    /// The consumer groups.
    pub groups: Vec<Group>,
}

/// An entry of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamEntry {
    /// The ID of the entry.
    pub id: StreamId,
    /// The fields with their values. There is at least one, and names may repeat.
    pub fields: Vec<(Bytes, Bytes)>,
}

/// A consumer group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    /// The name of the group.
    pub name: Bytes,
    /// The ID of the last delivered entry.
    pub last_id: StreamId,
    /// The number of entries that were ever added up to `last_id`, if it is known.
    pub entries_read: Option<u64>,
    /// The consumers of the group.
    pub consumers: Vec<Consumer>,
    /// The entries that were delivered but not acknowledged.
    pub pending: Vec<PendingEntry>,
}

/// A consumer in a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Consumer {
    /// The name of the consumer.
    pub name: Bytes,
    /// The time of its latest read or claim, in milliseconds since the Unix epoch.
    pub seen_ms: u64,
}

/// An entry that was delivered but not acknowledged. The stream may no longer have the entry itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingEntry {
    /// The ID of the entry.
    pub id: StreamId,
    /// The name of the consumer that owns it.
    pub consumer: Bytes,
    /// The time of the latest delivery, in milliseconds since the Unix epoch.
    pub delivered_ms: u64,
    /// The number of deliveries.
    pub deliveries: u64,
}

impl Stream {
    /// Encodes the stream as a [`Value::Stream`]. Groups, consumers and pending entries may be in any order.
    ///
    /// # Errors
    /// Fails if the stream is inconsistent, or if an entry or a name exceeds its size limit.
    pub fn to_value(&self) -> Result<Value, InvalidStream> {
        if self.entries_added < self.entries.len() as u64 || self.entries_added > COUNTER_MAX {
            return Err(InvalidStream("the number of added entries is out of range"));
        }
        let mut stream = StoredStream::default();
        stream.metadata.last_id = self.last_id;
        stream.metadata.max_deleted_id = self.max_deleted_id;
        stream.metadata.entries_added = self.entries_added;

        let mut previous = StreamId::MIN;
        for entry in &self.entries {
            if entry.id <= previous || entry.id > self.last_id {
                return Err(InvalidStream("the IDs of its entries are out of order"));
            }
            previous = entry.id;
            let mut fields = entry.fields.iter().flat_map(|(name, value)| [name, value]);
            stream.put_entry(StoredEntry::new(entry.id, &mut fields)?);
        }
        for group in &self.groups {
            group.add_to(&mut stream)?;
        }
        Ok(Value::Stream(stream.into_members()))
    }

    /// Decodes the members of a [`Value::Stream`]. Groups and consumers are sorted by name, and pending entries by ID.
    ///
    /// # Errors
    /// Fails if a member is malformed.
    pub fn from_members(members: &[(Bytes, Bytes)]) -> Result<Self, InvalidStream> {
        let stream = StoredStream::of_members(members.to_vec())?;
        let mut entries = Vec::with_capacity(stream.len());
        for entry in stream.entries_at(0..stream.len())? {
            entries.push(StreamEntry { id: entry.id, fields: entry.fields().collect() });
        }

        let mut groups = Vec::new();
        let mut numbers = BTreeSet::new();
        for group in stream.groups()? {
            // Groups with the same number would each get a copy of the same consumers, which takes quadratic memory.
            if !numbers.insert(group.number) {
                return Err(layout::MALFORMED);
            }
            let mut consumers = Vec::new();
            for ConsumerState { name, seen_ms, .. } in stream.consumers(&group)? {
                consumers.push(Consumer { name, seen_ms });
            }
            let mut pending = Vec::new();
            let mut scan = PendingScan::new(stream.pending_between(&group, None, StreamId::MIN, StreamId::MAX), 1);
            while let Some(entry) = scan.next(&stream, &group)? {
                pending.push(entry);
            }
            let GroupState { name, last_id, entries_read, .. } = group;
            groups.push(Group { name, last_id, entries_read, consumers, pending });
        }
        let Metadata { last_id, max_deleted_id, entries_added, .. } = stream.metadata;
        Ok(Self { entries, last_id, max_deleted_id, entries_added, groups })
    }
}

impl Group {
    fn add_to(&self, stream: &mut StoredStream) -> Result<(), InvalidStream> {
        if stream.group(&self.name)?.is_some() {
            return Err(InvalidStream("two groups have the same name"));
        }
        if self.entries_read.is_some_and(|count| count > COUNTER_MAX) {
            return Err(InvalidStream("the number of entries that a group has read is out of range"));
        }
        let group = stream.create_group(&self.name, self.last_id, self.entries_read)?;

        for consumer in &self.consumers {
            if stream.consumer(&group, &consumer.name)?.is_some() {
                return Err(InvalidStream("two consumers of a group have the same name"));
            }
            stream.touch_consumer(&group, &consumer.name, consumer.seen_ms)?;
        }
        for entry in &self.pending {
            if stream.pending(&group, entry.id)?.is_some() {
                return Err(InvalidStream("an entry is pending twice in one group"));
            }
            let consumer = stream.consumer(&group, &entry.consumer)?;
            let consumer = consumer.ok_or(InvalidStream("a pending entry belongs to no consumer"))?;
            stream.put_pending(&group, &consumer, entry.id, entry.delivered_ms, entry.deliveries)?;
        }
        Ok(())
    }
}

/// Formats the entries on one line, escaping unprintable bytes.
impl fmt::Display for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stream of {}", self.entries.len())?;
        for (index, entry) in self.entries.iter().enumerate() {
            write!(f, "{} {}", if index == 0 { ':' } else { ',' }, entry.id)?;
            for (name, value) in &entry.fields {
                write!(f, " {}={}", name.escape_ascii(), value.escape_ascii())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CollectionError;

    fn id(ms: u64) -> StreamId {
        StreamId { ms, seq: 0 }
    }

    fn sample() -> Stream {
        let entry = |ms| StreamEntry { id: id(ms), fields: vec![("f".into(), "v".into())] };
        let group = Group {
            name: "g".into(),
            last_id: id(255),
            entries_read: Some(1),
            consumers: vec![Consumer { name: "c".into(), seen_ms: 7 }],
            pending: vec![PendingEntry { id: id(255), consumer: "c".into(), delivered_ms: 8, deliveries: 2 }],
        };
        let entries = vec![entry(255), entry(256)];
        Stream { entries, last_id: id(257), max_deleted_id: id(257), entries_added: 3, groups: vec![group] }
    }

    fn decode(stored: &Bytes) -> Option<Stream> {
        let Ok(Value::Stream(members)) = Value::decode(stored) else { return None };
        Stream::from_members(&members).ok()
    }

    #[test]
    fn encoding_is_stable() {
        let parts: [&[u8]; 8] = [
            b"\x89DMc\x03\x05\x07",
            b"\x04\x00\x01\xff\x00\x04\x01f\x01v",
            b"\x05\x00\x02\x01\x00\x00\x04\x01f\x01v",
            b"\x01\x01\x0c\x02\x01\x01\x00\x02\x01\x01\x00\x01\x03\x01\x02",
            b"\x02\x02g\x06\x00\x01\xff\x00\x01\x02",
            b"\x04\x03\x00\x00c\x04\x01\x01\x01\x07",
            b"\x06\x03\x00\x01\x01\xff\x00\x07\x01\x01\x01\x08\x01\x02c",
            b"\x08\x03\x00\x02\x01\x01\x01\xff\x00\x00",
        ];
        let stored = Bytes::from(parts.concat());
        assert_eq!(sample().to_value().unwrap().encode().unwrap(), stored);
        assert_eq!(decode(&stored), Some(sample()));
        assert_eq!(sample().to_value().unwrap().to_string(), "stream of 2: 255-0 f=v, 256-0 f=v");
    }

    #[test]
    fn empty_stream_is_a_value() {
        let value = Stream::default().to_value().unwrap();
        assert!(!value.is_empty());
        assert_eq!(decode(&value.encode().unwrap()), Some(Stream::default()));
    }

    #[test]
    fn inconsistent_streams_are_rejected() {
        let defects: [fn(&mut Stream); 7] = [
            |stream| stream.entries.reverse(),
            |stream| stream.entries[0].fields.clear(),
            |stream| stream.last_id = id(255),
            |stream| stream.entries_added = 1,
            |stream| stream.groups.extend_from_within(..),
            |stream| stream.groups[0].consumers.clear(),
            |stream| stream.groups[0].pending.extend_from_within(..),
        ];
        for defect in defects {
            let mut stream = sample();
            defect(&mut stream);
            assert!(stream.to_value().is_err(), "{stream:?}");
        }
    }

    #[test]
    fn groups_cannot_share_a_number() {
        let Value::Stream(mut members) = sample().to_value().unwrap() else { panic!("the value is not a stream") };
        let index = members.iter().position(|(name, _)| *name == layout::group_name(b"g")).unwrap();
        let copy = (layout::group_name(b"h"), members[index].1.clone());
        members.insert(index + 1, copy);
        assert_eq!(Stream::from_members(&members), Err(layout::MALFORMED));
    }

    #[test]
    fn corrupt_streams_never_panic() {
        let valid = sample().to_value().unwrap().encode().unwrap();
        for index in 0..valid.len() {
            for byte in [0, 1, 2, 3, 9, 0xff] {
                let mut stored = valid.to_vec();
                stored[index] = byte;
                drop(decode(&stored.into()).map(|stream| stream.to_value()));
            }
        }
        // A string that looks like this is never stored verbatim.
        assert_eq!(Value::decode(&valid.slice(..10)), Err(CollectionError::Newer(3)));
    }
}
