//! The commands on streams, which exist only in atomic namespaces. This file has the parts that they share.
//!
//! `stream-node-max-entries` has no effect. Consumers can drain a namespace that has reached its quota.

pub(crate) mod claims;
pub(crate) mod entries;
pub(crate) mod groups;
pub(crate) mod info;
pub(crate) mod read;

use std::ops::Range;

use bytes::Bytes;
use dynamomini_collections::stream::{COUNTER_MAX, GroupState, InvalidStream, StoredEntry, StoredStream, StreamId};
use dynamomini_collections::{EncodedValue, MissedLeaf, ValueKind};
use dynamomini_model::event_flags::EventFlag;

use crate::limits;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::update::{Keys, Write};

const INVALID_ID: CommandError =
    CommandError::from_static("ERR Invalid stream ID specified as stream command argument");

/// The number of entries that Redis stores in one node by default. An approximate trim removes only whole nodes.
const NODE_ENTRIES: usize = 100;

/// The memory that a command takes for each pending entry that it writes, apart from the name of the consumer.
const PENDING_MEMORY: usize = 512;

/// The number of entries that `XREADGROUP` delivers at most, whatever its `COUNT` is. Each is written, so a consumer
/// that is far behind would otherwise hold up the namespace, or exceed the size of a transaction with every attempt.
const DELIVERED_MAX: usize = 10_000;

/// The size at which the reply of `XREADGROUP`, `XCLAIM` or `XAUTOCLAIM` ends. The entries stay pending if the reply does
/// not arrive in time, so it must be small enough for a slow link.
const DELIVERED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The size at which the reply of `XREAD` ends. With the entry that crosses it, the reply still fits into a transaction.
const READ_BYTES_MAX: usize = limits::REDIS_TRANSACTION_REPLY_MAX - limits::VALUE_MAX;

/// The number of consumers that a group may have beyond one for each entry, before a new one needs free space.
const SPARE_CONSUMERS: usize = 1_000;

impl From<InvalidStream> for CommandError {
    fn from(InvalidStream(reason): InvalidStream) -> Self {
        Self::err(reason)
    }
}

/// Opens the stream of a key. Returns `None` if the key is absent.
fn open(keys: &dyn Keys, key: &Bytes) -> Result<Option<StoredStream>, CommandError> {
    match keys.read(key)?.value {
        Some(value) if value.kind() == ValueKind::Stream => Ok(Some(StoredStream::open(value)?)),
        Some(_) => Err(CommandError::WRONG_TYPE),
        None => Ok(None),
    }
}

/// Opens a stream and one of its groups. Returns `None` if either does not exist.
fn open_group(keys: &dyn Keys, key: &Bytes, name: &Bytes) -> Result<Option<(StoredStream, GroupState)>, CommandError> {
    let Some(stream) = open(keys, key)? else { return Ok(None) };
    Ok(stream.group(name)?.map(|group| (stream, group)))
}

/// Writes the changes to a stream, if there are any, with these keyspace events and that of a new consumer.
fn save(keys: &mut dyn Keys, key: &Bytes, stream: StoredStream, events: &[&'static str]) -> Result<(), CommandError> {
    let mut created = None;
    if let Some(group) = &stream.group_of_new_consumer {
        created = Some("xgroup-createconsumer");
        // New workers must be able to drain a full namespace, but not to fill it further without bound.
        if stream.consumer_count(group) >= stream.len() + SPARE_CONSUMERS {
            keys.subject_to_limits();
        }
    }
    let Some(changed) = stream.finish() else { return Ok(()) };
    let old = keys.read(key)?;
    keys.write(key, Some(&old), Write::Collection(changed))?;
    for name in events.iter().copied().chain(created) {
        keys.notify(EventFlag::Stream, name, key);
    }
    Ok(())
}

/// Checks that a stream is small enough for `COPY`.
pub(super) fn check_copy(value: &EncodedValue) -> Result<(), CommandError> {
    // An entry is one member, and a pending entry is two.
    let entries = StoredStream::open(value.clone())?.len();
    if entries.midpoint(value.len()) > limits::STREAM_COMMAND_ENTRIES_MAX {
        return Err(CommandError::err(format!(
            "the stream exceeds the limit of {} entries and pending entries for COPY; use `dynamomini export` instead",
            limits::STREAM_COMMAND_ENTRIES_MAX
        )));
    }
    Ok(())
}

fn no_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> CommandError {
    let key = String::from_utf8_lossy(key);
    let group = String::from_utf8_lossy(group);
    CommandError::prefixed("NOGROUP", format!("No such key '{key}' or consumer group '{group}'{suffix}"))
}

fn no_group(key: &[u8], group: &[u8]) -> CommandError {
    let key = String::from_utf8_lossy(key);
    let group = String::from_utf8_lossy(group);
    CommandError::prefixed("NOGROUP", format!("No such consumer group '{group}' for key name '{key}'"))
}

fn invalid_subcommand(command: &str, subcommand: &[u8]) -> CommandError {
    let subcommand = String::from_utf8_lossy(subcommand);
    CommandError::err(format!(
        "unknown subcommand or wrong number of arguments for '{subcommand:.128}'. Try {command} HELP."
    ))
}

// IDs.

fn parse_id(arg: &[u8]) -> Result<StreamId, CommandError> {
    StreamId::parse(arg).ok_or(INVALID_ID)
}

/// Like [`parse_id`], but also accepts `-` and `+` for the lowest and the highest ID.
fn parse_id_or_extreme(arg: &[u8]) -> Result<StreamId, CommandError> {
    match arg {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => parse_id(arg),
    }
}

/// Parses the start of a range, and returns its first ID.
fn parse_start(arg: &[u8]) -> Result<StreamId, CommandError> {
    let Some(excluded) = arg.strip_prefix(b"(") else { return parse_id_or_extreme(arg) };
    parse_id(excluded)?.successor().ok_or(CommandError::from_static("ERR invalid start ID for the interval"))
}

/// Parses the end of a range, and returns its last ID. The sequence number defaults to the highest one.
fn parse_end(arg: &[u8]) -> Result<StreamId, CommandError> {
    let complete = |id: StreamId| if arg.contains(&b'-') { id } else { StreamId { seq: u64::MAX, ..id } };
    let Some(excluded) = arg.strip_prefix(b"(") else { return parse_id_or_extreme(arg).map(complete) };
    complete(parse_id(excluded)?).predecessor().ok_or(CommandError::from_static("ERR invalid end ID for the interval"))
}

// Counts.

/// Converts a client's count, for which a negative number means the same as zero.
fn clamp_count(count: i64) -> usize {
    usize::try_from(count.max(0)).unwrap_or(usize::MAX)
}

/// Returns at most `count` of the leading indices.
fn first_indices(indices: Range<usize>, count: usize) -> Range<usize> {
    indices.start..indices.start + indices.len().min(count)
}

fn increment(counter: u64) -> u64 {
    counter.saturating_add(1).min(COUNTER_MAX)
}

/// Returns the ID of the first entry, or [`StreamId::MIN`] if the stream is empty.
fn first_id(stream: &StoredStream) -> StreamId {
    if stream.is_empty() { StreamId::MIN } else { stream.id_at(0) }
}

/// Checks whether `XDEL` may have left a gap among the entries from this ID on.
fn has_gap_from(stream: &StoredStream, id: StreamId) -> bool {
    let deleted = stream.metadata.max_deleted_id;
    !stream.is_empty() && deleted != StreamId::MIN && id <= deleted && first_id(stream) <= deleted
}

/// Returns the number of entries that were ever added up to an ID. Like Redis, it knows that only at the ends of a stream.
fn entries_added_up_to(stream: &StoredStream, id: StreamId) -> Option<u64> {
    let metadata = stream.metadata;
    if metadata.entries_added == 0 || id == metadata.last_id || stream.is_empty() && id < metadata.last_id {
        return Some(metadata.entries_added);
    }
    let first = first_id(stream);
    if id > metadata.last_id || id > first || has_gap_from(stream, StreamId::MIN) {
        return None;
    }
    Some(metadata.entries_added.saturating_sub(stream.len() as u64) + u64::from(id == first))
}

// Replies.

fn id_reply(id: StreamId) -> Reply {
    Reply::Bulk(id.to_string().into())
}

fn number_reply(number: u64) -> Reply {
    Reply::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

fn entry_reply(keys: &dyn Keys, entry: &StoredEntry) -> CommandResult {
    // A reply to small fields takes many times their stored size.
    let count = 2 * entry.field_count();
    keys.reserve((count + 3) * size_of::<Reply>())?;
    let mut fields = Vec::with_capacity(count);
    for (name, value) in entry.fields() {
        fields.push(Reply::Bulk(name));
        fields.push(Reply::Bulk(value));
    }
    Ok(Reply::Array(vec![id_reply(entry.id), Reply::Array(fields)]))
}

/// Returns the replies for the entries with these indices.
fn entry_replies(keys: &dyn Keys, stream: &StoredStream, indices: Range<usize>) -> Result<Vec<Reply>, CommandError> {
    check_reply_entries(indices.len())?;
    stream.entries_at(indices)?.iter().map(|entry| entry_reply(keys, entry)).collect()
}

/// Checks the number of entries and pending entries in a reply, before they are read.
fn check_reply_entries(count: usize) -> Result<(), CommandError> {
    if count > limits::STREAM_COMMAND_ENTRIES_MAX {
        return Err(CommandError::err(format!(
            "the reply would exceed the limit of {} entries of a stream; request fewer with COUNT",
            limits::STREAM_COMMAND_ENTRIES_MAX
        )));
    }
    Ok(())
}

/// The size that is left for a reply which may end early. The entry that uses it up is still included.
#[derive(Debug)]
struct ReplyBudget {
    bytes: usize,
    latest_miss: Option<MissedLeaf>,
}

impl ReplyBudget {
    fn new(bytes: usize) -> Self {
        Self { bytes, latest_miss: None }
    }

    fn is_used_up(&self) -> bool {
        self.bytes == 0
    }

    /// Charges a part of the reply, and returns it.
    fn charge(&mut self, reply: Reply) -> Reply {
        self.bytes = self.bytes.saturating_sub(reply.size());
        reply
    }

    /// Charges the leaf of an entry that seems absent because the leaf is not loaded yet. A run whose results are
    /// discarded then requests no more leaves than the next run can use.
    fn charge_miss(&mut self, stream: &StoredStream, id: StreamId) {
        if let Some(leaf) = stream.missed_leaf(id)
            && self.latest_miss.replace(leaf) != Some(leaf)
        {
            self.bytes = self.bytes.saturating_sub(leaf.bytes);
        }
    }
}

fn help_reply(lines: &[&'static str]) -> Reply {
    Reply::Array(lines.iter().copied().map(Reply::Simple).collect())
}
