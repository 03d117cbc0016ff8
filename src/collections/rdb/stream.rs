//! Reads and writes streams. Each newer stream type has a higher type byte, and adds fields to the previous type.
//!
//! The entries are stored in nodes. A node is a base ID and a listpack, which starts with the numbers of live and of
//! deleted entries, a count of field names, those names, and a zero. Each entry then consists of its flags, the two
//! differences between its ID and the base ID, its fields, and the number of these elements.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};

use crate::rdb::input::Input;
use crate::rdb::output::{Listpack, put_length, put_string};
use crate::rdb::packed::listpack;
use crate::rdb::{RdbError, value_type};
use crate::stream::{Consumer, Group, InvalidStream, PendingEntry, Stream, StreamEntry, StreamId};

/// The flag of an entry that has been deleted.
const DELETED: i64 = 1;
/// The flag of an entry that has the field names of its node, and stores only the values.
const SAME_FIELDS: i64 = 2;

/// The number of entries and of bytes at which a written node ends. These are Redis's defaults.
const NODE_ENTRIES: usize = 100;
const NODE_BYTES: usize = 4096;

/// Reads a stream. The result is incomplete if it exceeds the budget. The inner error concerns only this stream, so the
/// rest of the dump can still be read.
pub(super) fn read(input: &mut Input, type_byte: u8) -> Result<Result<Stream, InvalidStream>, RdbError> {
    let mut entries = Vec::new();
    let mut is_malformed = false;
    input.repeat(|input| {
        let base = input.string()?;
        let elements = input.packed(listpack)?;
        // Redis does not examine the entries of a node when it loads a dump.
        is_malformed |= !input.is_over_budget() && decode_node(input, &base, &elements, &mut entries).is_err();
        Ok(())
    })?;
    // Redis loads a stream whose stored length is wrong, as early versions of `XDEL` could leave it.
    input.length()?;
    let length = entries.len() as u64;

    let last_id = read_id(input)?;
    let mut stream = Stream { entries, last_id, entries_added: length, ..Stream::default() };
    if type_byte >= value_type::STREAM_2 {
        // The ID of the first entry is redundant.
        read_id(input)?;
        stream.max_deleted_id = read_id(input)?;
        stream.entries_added = input.length()?;
    }
    stream.groups = input.list(|input| read_group(input, type_byte))?;
    if type_byte < value_type::STREAM_2 {
        // The old format lacks this counter. Like Redis, derive it for a group at either end of the stream.
        let first_id = stream.entries.first().map_or(last_id, |entry| entry.id);
        for group in &mut stream.groups {
            if group.last_id == last_id {
                group.entries_read = Some(length);
            } else if group.last_id <= first_id {
                group.entries_read = Some(u64::from(group.last_id == first_id));
            }
        }
    }

    if type_byte >= value_type::STREAM_4 {
        // Skip the state of `XADD ... IDMP`: two settings, the recent messages of each producer, and two counters.
        input.skip_lengths(2)?;
        input.repeat(|input| {
            input.skip_string()?;
            input.repeat(|input| input.skip_string().and_then(|()| input.skip_lengths(2)))
        })?;
        input.skip_lengths(2)?;
    }
    Ok(if is_malformed { Err(InvalidStream("the entries of a node are malformed")) } else { Ok(stream) })
}

/// The unread elements of a node.
struct Elements<'a>(&'a [Bytes]);

impl<'a> Elements<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [Bytes], RdbError> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(RdbError::Corrupt)?;
        self.0 = rest;
        Ok(taken)
    }

    fn integer(&mut self) -> Result<i64, RdbError> {
        let text = str::from_utf8(&self.take(1)?[0]).map_err(|_| RdbError::Corrupt)?;
        text.parse().map_err(|_| RdbError::Corrupt)
    }

    /// Takes a count, and then `width` elements for each item.
    fn counted(&mut self, width: usize) -> Result<&'a [Bytes], RdbError> {
        let count = usize::try_from(self.integer()?).map_err(|_| RdbError::Corrupt)?;
        self.take(count.saturating_mul(width))
    }
}

fn decode_node(
    input: &mut Input,
    base: &[u8],
    elements: &[Bytes],
    entries: &mut Vec<StreamEntry>,
) -> Result<(), RdbError> {
    let (&[ms, seq], []) = base.as_chunks::<8>() else { return Err(RdbError::Corrupt) };
    let base = StreamId { ms: u64::from_be_bytes(ms), seq: u64::from_be_bytes(seq) };

    let mut elements = Elements(elements);
    elements.take(2)?;
    let names = elements.counted(1)?;
    elements.take(1)?;
    while !elements.0.is_empty() {
        let flags = elements.integer()?;
        let ms = base.ms.wrapping_add_signed(elements.integer()?);
        let seq = base.seq.wrapping_add_signed(elements.integer()?);
        let fields: Vec<(Bytes, Bytes)> = if flags & SAME_FIELDS == 0 {
            let pairs = elements.counted(2)?.as_chunks::<2>().0;
            pairs.iter().map(|[name, value]| (name.clone(), value.clone())).collect()
        } else {
            names.iter().cloned().zip(elements.take(names.len())?.iter().cloned()).collect()
        };
        elements.take(1)?;
        if flags & DELETED != 0 {
            continue;
        }
        // The stored entry is a copy, which repeats the names that the node has only once.
        if !fields.iter().all(|(name, value)| input.charge_member((name.len() + value.len()) as u64)) {
            break;
        }
        entries.push(StreamEntry { id: StreamId { ms, seq }, fields });
    }
    Ok(())
}

/// A pending entry. The dump names its consumer only later.
struct Delivery {
    id: StreamId,
    time_ms: u64,
    count: u64,
}

fn read_group(input: &mut Input, type_byte: u8) -> Result<Group, RdbError> {
    let name = input.string()?;
    let last_id = read_id(input)?;
    let mut group = Group { name, last_id, entries_read: None, consumers: Vec::new(), pending: Vec::new() };
    if type_byte >= value_type::STREAM_2 {
        group.entries_read = Some(input.length()?).filter(|count| *count != u64::MAX);
    }
    // Redis writes the pending entries in the order of their IDs.
    let deliveries = input.list(|input| {
        input.charge_member(0);
        Ok(Delivery { id: read_raw_id(input)?, time_ms: input.number(8)?, count: input.length()? })
    })?;

    input.repeat(|input| {
        let consumer = Consumer { name: input.string()?, seen_ms: input.number(8)? };
        if type_byte >= value_type::STREAM_3 {
            // Redis 7.0 has no separate time of the last successful read.
            input.skip(8)?;
        }
        read_owned(input, &deliveries, &consumer.name, &mut group.pending)?;
        if input.charge_member(consumer.name.len() as u64) {
            group.consumers.push(consumer);
        }
        Ok(())
    })?;

    if type_byte >= value_type::STREAM_5 {
        // The entries that `XNACK` has released have no owner, which Redis shows as a consumer without a name.
        read_owned(input, &deliveries, &Bytes::new(), &mut group.pending)?;
    }
    // Redis also loads pending entries that no consumer owns. They get the consumer without a name, so that they can
    // still be claimed.
    if group.pending.len() < deliveries.len() && !input.is_over_budget() {
        let owned: BTreeSet<StreamId> = group.pending.iter().map(|entry| entry.id).collect();
        for Delivery { id, time_ms, count } in deliveries.into_iter().filter(|delivery| !owned.contains(&delivery.id)) {
            group.pending.push(PendingEntry { id, consumer: Bytes::new(), delivered_ms: time_ms, deliveries: count });
        }
    }
    let has_unowned = group.pending.iter().any(|entry| entry.consumer.is_empty());
    if has_unowned && !group.consumers.iter().any(|consumer| consumer.name.is_empty()) {
        group.consumers.push(Consumer { name: Bytes::new(), seen_ms: 0 });
    }
    Ok(group)
}

/// Reads the IDs of a consumer's pending entries, and adds those entries to `pending`.
fn read_owned(
    input: &mut Input,
    deliveries: &[Delivery],
    consumer: &Bytes,
    pending: &mut Vec<PendingEntry>,
) -> Result<(), RdbError> {
    input.repeat(|input| {
        let id = read_raw_id(input)?;
        // A pending entry is stored as two members, one of which repeats the consumer's name.
        if input.charge_member(0) && input.charge_member(consumer.len() as u64) {
            let index = deliveries.binary_search_by_key(&id, |delivery| delivery.id).map_err(|_| RdbError::Corrupt)?;
            let Delivery { time_ms, count, .. } = deliveries[index];
            pending.push(PendingEntry { id, consumer: consumer.clone(), delivered_ms: time_ms, deliveries: count });
        }
        Ok(())
    })
}

fn read_id(input: &mut Input) -> Result<StreamId, RdbError> {
    Ok(StreamId { ms: input.length()?, seq: input.length()? })
}

/// Reads an ID that consists of two big-endian numbers.
fn read_raw_id(input: &mut Input) -> Result<StreamId, RdbError> {
    Ok(StreamId { ms: input.number(8)?.swap_bytes(), seq: input.number(8)?.swap_bytes() })
}

/// Writes a result of [`Stream::from_members`] with the type `STREAM_2`.
pub(super) fn write(out: &mut Vec<u8>, stream: &Stream) {
    let mut nodes = Vec::new();
    let mut rest = &stream.entries[..];
    while !rest.is_empty() {
        let mut bytes = 0;
        let fits = |entry: &&StreamEntry| {
            bytes += entry.fields.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
            bytes <= NODE_BYTES
        };
        let (node, others) = rest.split_at(rest.iter().take(NODE_ENTRIES).take_while(fits).count().max(1));
        nodes.push(node);
        rest = others;
    }
    put_length(out, nodes.len() as u64);
    for node in nodes {
        write_node(out, node);
    }

    put_length(out, stream.entries.len() as u64);
    put_id(out, stream.last_id);
    put_id(out, stream.entries.first().map_or(StreamId::MIN, |entry| entry.id));
    put_id(out, stream.max_deleted_id);
    put_length(out, stream.entries_added);
    put_length(out, stream.groups.len() as u64);
    for group in &stream.groups {
        write_group(out, group);
    }
}

fn write_node(out: &mut Vec<u8>, entries: &[StreamEntry]) {
    let first = &entries[0];
    let mut node = Listpack::default();
    node.count(entries.len());
    node.count(0);
    node.count(first.fields.len());
    for (name, _) in &first.fields {
        node.string(name);
    }
    node.count(0);

    for StreamEntry { id, fields } in entries {
        let has_same_fields = fields.iter().map(|(name, _)| name).eq(first.fields.iter().map(|(name, _)| name));
        let start = node.len();
        node.integer(if has_same_fields { SAME_FIELDS } else { 0 });
        node.integer(id.ms.wrapping_sub(first.id.ms).cast_signed());
        node.integer(id.seq.wrapping_sub(first.id.seq).cast_signed());
        if !has_same_fields {
            node.count(fields.len());
        }
        for (name, value) in fields {
            if !has_same_fields {
                node.string(name);
            }
            node.string(value);
        }
        node.count(node.len() - start);
    }
    put_string(out, &raw_id(first.id));
    put_string(out, &node.finish());
}

fn write_group(out: &mut Vec<u8>, group: &Group) {
    put_string(out, &group.name);
    put_id(out, group.last_id);
    put_length(out, group.entries_read.unwrap_or(u64::MAX));

    let mut owned = vec![Vec::new(); group.consumers.len()];
    put_length(out, group.pending.len() as u64);
    for entry in &group.pending {
        out.put_slice(&raw_id(entry.id));
        out.put_u64_le(entry.delivered_ms);
        put_length(out, entry.deliveries);
        // The consumer is missing only if the stored stream is corrupt.
        if let Ok(index) = group.consumers.binary_search_by(|consumer| consumer.name.cmp(&entry.consumer)) {
            owned[index].push(entry.id);
        }
    }

    put_length(out, group.consumers.len() as u64);
    for (consumer, ids) in group.consumers.iter().zip(owned) {
        put_string(out, &consumer.name);
        out.put_u64_le(consumer.seen_ms);
        put_length(out, ids.len() as u64);
        for id in ids {
            out.put_slice(&raw_id(id));
        }
    }
}

fn put_id(out: &mut Vec<u8>, id: StreamId) {
    put_length(out, id.ms);
    put_length(out, id.seq);
}

fn raw_id(id: StreamId) -> [u8; 16] {
    ((u128::from(id.ms) << 64) | u128::from(id.seq)).to_be_bytes()
}
