//! `XREAD` and `XREADGROUP`. Each call makes one attempt, and replies with null if the command would have to wait.

use std::ops::Range;

use bytes::Bytes;
use dynamomini_collections::ValueKind;
use dynamomini_collections::stream::{GroupState, PendingScan, StoredStream, StreamId};
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;

use crate::args::{Args, integer, is, parse_integer};
use crate::limits;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::streams::{
    DELIVERED_BYTES_MAX, DELIVERED_MAX, PENDING_MEMORY, READ_BYTES_MAX, ReplyBudget, clamp_count, entries_added_up_to,
    entry_reply, first_indices, has_gap_from, id_reply, increment, no_key_or_group, open, parse_id, save,
};
use crate::update::Keys;

/// The default of `COUNT` for a command that has waited, as in Redis.
const COUNT_AFTER_WAIT: usize = 1_000;

/// The arguments of either command.
#[derive(Debug, Default)]
pub(crate) struct ReadOptions<'a> {
    /// The value of `BLOCK`.
    pub(crate) timeout_ms: Option<u64>,
    count: Option<usize>,
    reader: Option<Reader<'a>>,
    is_acknowledged: bool,
    keys: &'a [Bytes],
    ids: &'a [Bytes],
}

/// The names after `GROUP`.
#[derive(Debug, Clone, Copy)]
struct Reader<'a> {
    group: &'a Bytes,
    consumer: &'a Bytes,
}

impl<'a> ReadOptions<'a> {
    pub(crate) fn parse(args: &'a [Bytes]) -> Result<Self, CommandError> {
        let has_groups = is(&args[0], "xreadgroup");
        let needs_groups = |option: &str| {
            CommandError::err(format!("The {option} option is only supported by XREADGROUP. You called XREAD instead."))
        };
        let mut options = Self::default();
        let mut rest = &args[1..];
        loop {
            rest = match rest {
                [name, value, tail @ ..] if is(name, "block") => {
                    options.timeout_ms = Some(parse_timeout(value)?);
                    tail
                }
                [name, value, tail @ ..] if is(name, "count") => {
                    options.count = Some(clamp_count(integer(value)?)).filter(|count| *count > 0);
                    tail
                }
                [name, _, _, ..] if is(name, "group") && !has_groups => return Err(needs_groups("GROUP")),
                [name, group, consumer, tail @ ..] if is(name, "group") => {
                    options.reader = Some(Reader { group, consumer });
                    tail
                }
                [name, ..] if is(name, "noack") && !has_groups => return Err(needs_groups("NOACK")),
                [name, tail @ ..] if is(name, "noack") => {
                    options.is_acknowledged = true;
                    tail
                }
                [name, _, ..] if is(name, "streams") => break,
                _ => return Err(CommandError::SYNTAX),
            };
        }

        let streams = &rest[1..];
        if !streams.len().is_multiple_of(2) {
            return Err(CommandError::from_static(
                "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.",
            ));
        }
        if has_groups && options.reader.is_none() {
            return Err(CommandError::from_static("ERR Missing GROUP option for XREADGROUP"));
        }
        (options.keys, options.ids) = streams.split_at(streams.len() / 2);
        Ok(options)
    }

    /// Checks whether the command waits for the entries after the current end of some stream.
    pub(crate) fn has_unresolved_ids(&self) -> bool {
        self.reader.is_none() && self.ids.iter().any(|id| is(id, "$"))
    }
}

fn parse_timeout(arg: &[u8]) -> Result<u64, CommandError> {
    /// Redis adds the timeout to the current time in milliseconds, which must fit into 63 bits.
    const MILLIS_MAX: i64 = 9_000_000_000_000_000_000;
    match parse_integer(arg) {
        None => Err(CommandError::from_static("ERR timeout is not an integer or out of range")),
        Some(..0) => Err(CommandError::from_static("ERR timeout is negative")),
        Some(MILLIS_MAX..) => Err(CommandError::from_static("ERR timeout is out of range")),
        Some(millis) => Ok(millis.unsigned_abs()),
    }
}

/// Returns the positions of the keys. There are none if the arguments are invalid.
pub(crate) fn key_positions(args: &[Bytes]) -> Range<usize> {
    let count = ReadOptions::parse(args).map_or(0, |options| options.keys.len());
    args.len() - 2 * count..args.len() - count
}

/// Replaces each `$` with the last ID of its stream. A command that waits is run many times, possibly by several
/// sequencers, and all of those runs must start at the same ID.
pub(crate) fn resolve_ids(keys: &dyn Keys, args: &[Bytes]) -> Result<Args, CommandError> {
    let options = ReadOptions::parse(args)?;
    let mut resolved = args[..args.len() - options.ids.len()].to_vec();
    for (key, id) in options.keys.iter().zip(options.ids) {
        if is(id, "$") {
            let last_id = open(keys, key)?.map_or(StreamId::MIN, |stream| stream.metadata.last_id);
            resolved.push(last_id.to_string().into());
        } else {
            resolved.push(id.clone());
        }
    }
    Ok(resolved)
}

/// Returns the group of an `XREADGROUP`, or the keys and IDs of an `XREAD`. Nothing else decides whether it must wait.
pub(crate) fn wait_condition(args: &[Bytes]) -> Option<Bytes> {
    args.first().filter(|name| is(name, "xread") || is(name, "xreadgroup"))?;
    let options = ReadOptions::parse(args).ok()?;
    // A group is a list of one element, whereas keys and IDs come in pairs.
    let parts = match options.reader {
        Some(reader) => std::slice::from_ref(reader.group),
        None => &args[args.len() - 2 * options.keys.len()..],
    };
    let parts: Vec<Blob> = parts.iter().cloned().map(Blob).collect();
    Some(blob::encode(&parts).0)
}

/// Runs `XREAD` or `XREADGROUP`.
pub(crate) fn xread(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let mut options = ReadOptions::parse(args)?;
    let has_blocked = keys.has_blocked();
    if has_blocked {
        options.count.get_or_insert(COUNT_AFTER_WAIT);
    }

    let mut streams = Vec::new();
    let mut budget = ReplyBudget::new(if options.reader.is_some() { DELIVERED_BYTES_MAX } else { READ_BYTES_MAX });
    for (key, id) in options.keys.iter().zip(options.ids) {
        // A plain read outlasts its key, but a group is deleted with it.
        if has_blocked && keys.read(key)?.value.is_none_or(|value| value.kind() != ValueKind::Stream) {
            if options.reader.is_some() {
                return Err(CommandError::from_static("UNBLOCKED the stream key no longer exists"));
            }
            continue;
        }
        let entries = match options.reader {
            Some(reader) => read_as_consumer(keys, key, id, reader, &options, &mut budget)?,
            None => read_after(keys, key, id, options.count, &mut budget)?,
        };
        if let Some(entries) = entries {
            streams.push((budget.charge(Reply::Bulk(key.clone())), Reply::Array(entries)));
            if has_blocked || budget.is_used_up() {
                break;
            }
        }
    }
    Ok(if streams.is_empty() { Reply::NullArray } else { Reply::NestedMap(streams) })
}

/// The entries that one stream contributes to a reply. `None` leaves the stream out.
type Served = Result<Option<Vec<Reply>>, CommandError>;

fn read_after(keys: &dyn Keys, key: &Bytes, id: &[u8], count: Option<usize>, budget: &mut ReplyBudget) -> Served {
    let stream = open(keys, key)?;
    let after = match id {
        b"$" => return Ok(None),
        b">" => {
            return Err(CommandError::from_static(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
            ));
        }
        _ => parse_id(id)?,
    };
    let Some(stream) = stream else { return Ok(None) };
    let count = count.unwrap_or(usize::MAX).min(limits::STREAM_COMMAND_ENTRIES_MAX);
    let mut replies = Vec::new();
    for entry in stream.entries_at(indices_after(&stream, after, count, budget))? {
        replies.push(budget.charge(entry_reply(keys, &entry)?));
        if budget.is_used_up() {
            break;
        }
    }
    Ok(Some(replies).filter(|replies| !replies.is_empty()))
}

fn indices_after(stream: &StoredStream, after: StreamId, count: usize, budget: &ReplyBudget) -> Range<usize> {
    let Some(first) = after.successor() else { return 0..0 };
    stream.limit_to_size(first_indices(stream.entries_between(first, StreamId::MAX), count), budget.bytes)
}

fn read_as_consumer(
    keys: &mut dyn Keys,
    key: &Bytes,
    id: &[u8],
    reader: Reader<'_>,
    options: &ReadOptions<'_>,
    budget: &mut ReplyBudget,
) -> Served {
    let mut stream = open(keys, key)?.unwrap_or_default();
    let Some(group) = stream.group(reader.group)? else {
        return Err(if keys.has_blocked() {
            CommandError::from_static("NOGROUP the consumer group this client was blocked on no longer exists")
        } else {
            no_key_or_group(key, reader.group, " in XREADGROUP with GROUP option")
        });
    };

    let count = options.count.unwrap_or(DELIVERED_MAX).min(DELIVERED_MAX);
    let entries = match id {
        b"$" => {
            return Err(CommandError::from_static(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this \
                 consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return \
                 an empty result set.",
            ));
        }
        b">" => deliver_new(keys, &mut stream, group, reader.consumer, count, options.is_acknowledged, budget)?,
        _ => deliver_again(keys, &mut stream, &group, reader.consumer, parse_id(id)?, count, budget)?,
    };
    save(keys, key, stream, &[])?;
    Ok(entries)
}

/// Delivers entries that the group has not seen. Changes nothing if there are none, so the command may wait.
fn deliver_new(
    keys: &dyn Keys,
    stream: &mut StoredStream,
    mut group: GroupState,
    consumer: &Bytes,
    count: usize,
    is_acknowledged: bool,
    budget: &mut ReplyBudget,
) -> Served {
    let indices = indices_after(stream, group.last_id, count, budget);
    if indices.is_empty() {
        return Ok(None);
    }
    let now_ms = keys.context().now_ms;
    let consumer = stream.touch_consumer(&group, consumer, now_ms)?;

    let entries = stream.entries_at(indices)?;
    // New entries are pending already only if the group was set back, or if a claim was forced.
    let may_be_pending = !is_acknowledged
        && entries
            .first()
            .zip(entries.last())
            .is_some_and(|(first, last)| !stream.pending_between(&group, None, first.id, last.id).is_empty());
    let mut replies = Vec::new();
    for entry in entries {
        group.entries_read = match group.entries_read {
            Some(count) if !has_gap_from(stream, entry.id) => Some(increment(count)),
            _ => entries_added_up_to(stream, entry.id),
        };
        group.last_id = entry.id;
        if !is_acknowledged {
            keys.reserve(PENDING_MEMORY + consumer.name.len())?;
            if may_be_pending {
                stream.remove_pending(&group, entry.id)?;
            }
            stream.add_pending(&group, &consumer, entry.id, now_ms, 1);
        }
        replies.push(budget.charge(entry_reply(keys, &entry)?));
        if budget.is_used_up() {
            break;
        }
    }
    stream.put_group(&group);
    Ok(Some(replies))
}

/// Delivers the pending entries of a consumer that follow an ID.
fn deliver_again(
    keys: &dyn Keys,
    stream: &mut StoredStream,
    group: &GroupState,
    consumer: &Bytes,
    after: StreamId,
    count: usize,
    budget: &mut ReplyBudget,
) -> Served {
    let now_ms = keys.context().now_ms;
    let consumer = stream.touch_consumer(group, consumer, now_ms)?;
    let indices =
        after.successor().map_or(0..0, |first| stream.pending_between(group, Some(&consumer), first, StreamId::MAX));

    let mut replies = Vec::new();
    let mut scan = PendingScan::new(first_indices(indices, count), count);
    while !budget.is_used_up()
        && let Some(pending) = scan.next(stream, group)?
    {
        keys.reserve(PENDING_MEMORY + consumer.name.len())?;
        match stream.entry(pending.id) {
            Some(entry) => {
                stream.add_pending(group, &consumer, entry.id, now_ms, increment(pending.deliveries));
                replies.push(budget.charge(entry_reply(keys, &entry)?));
            }
            None => {
                budget.charge_miss(stream, pending.id);
                replies.push(Reply::Array(vec![id_reply(pending.id), Reply::NullArray]));
            }
        }
    }
    Ok(Some(replies))
}
