//! `XINFO`.

use std::ops::Range;

use bytes::Bytes;
use dynamomini_collections::stream::{ConsumerState, GroupState, PendingScan, StoredStream, StreamId};

use crate::args::{integer, is};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::streams::{
    NODE_ENTRIES, check_reply_entries, clamp_count, entries_added_up_to, entry_replies, first_id, first_indices,
    has_gap_from, help_reply, id_reply, invalid_subcommand, no_group, number_reply, open,
};
use crate::update::Keys;

const HELP: &[&str] = &[
    "XINFO <subcommand> [<arg> ...]. Subcommands are:",
    "STREAM <key> [FULL [COUNT <count>]]",
    "GROUPS <key>",
    "CONSUMERS <key> <group>",
];

/// The default of `COUNT` in `XINFO STREAM FULL`.
const DEFAULT_COUNT: usize = 10;

type Property = (&'static str, Reply);

pub(crate) fn xinfo(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let keys = &*keys;
    let subcommand = &args[1];
    let invalid = || invalid_subcommand("XINFO", subcommand);
    let [key, rest @ ..] = &args[2..] else {
        return if is(subcommand, "help") { Ok(help_reply(HELP)) } else { Err(invalid()) };
    };
    let stream = &open(keys, key)?.ok_or(CommandError::NO_SUCH_KEY)?;

    match rest {
        [] if is(subcommand, "groups") => list_groups(keys, stream),
        [name] if is(subcommand, "consumers") => {
            list_consumers(keys, stream, &stream.group(name)?.ok_or_else(|| no_group(key, name))?)
        }
        _ if !is(subcommand, "stream") => Err(invalid()),
        [] => summarize(keys, stream),
        [full] if is(full, "full") => describe_stream(keys, stream, DEFAULT_COUNT),
        [full, name, count] if is(full, "full") && is(name, "count") => {
            let count = match integer(count)? {
                ..0 => DEFAULT_COUNT,
                0 => usize::MAX,
                count => clamp_count(count),
            };
            describe_stream(keys, stream, count)
        }
        _ => Err(invalid()),
    }
}

fn map(keys: &dyn Keys, properties: Vec<Property>) -> CommandResult {
    keys.reserve(2 * properties.len() * size_of::<Reply>())?;
    let name = |name: &'static str| Reply::Bulk(Bytes::from_static(name.as_bytes()));
    Ok(Reply::Map(properties.into_iter().map(|(key, value)| (name(key), value)).collect()))
}

/// Returns the properties that both forms of `XINFO STREAM` start with. Those of the radix tree are estimates of what Redis
/// would report.
fn basic_properties(stream: &StoredStream) -> Vec<Property> {
    let nodes = stream.len().div_ceil(NODE_ENTRIES);
    vec![
        ("length", Reply::count(stream.len())),
        ("radix-tree-keys", Reply::count(nodes)),
        ("radix-tree-nodes", Reply::count(nodes + 1)),
        ("last-generated-id", id_reply(stream.metadata.last_id)),
        ("max-deleted-entry-id", id_reply(stream.metadata.max_deleted_id)),
        ("entries-added", number_reply(stream.metadata.entries_added)),
        ("recorded-first-entry-id", id_reply(first_id(stream))),
    ]
}

fn summarize(keys: &dyn Keys, stream: &StoredStream) -> CommandResult {
    let entry = |indices: Range<usize>| -> CommandResult {
        Ok(entry_replies(keys, stream, indices)?.pop().unwrap_or(Reply::Null))
    };
    let mut properties = basic_properties(stream);
    properties.push(("groups", Reply::count(stream.group_count())));
    properties.push(("first-entry", entry(0..stream.len().min(1))?));
    properties.push(("last-entry", entry(stream.len().saturating_sub(1)..stream.len())?));
    map(keys, properties)
}

/// Returns the position of a group in its stream.
fn progress(stream: &StoredStream, group: &GroupState) -> [Property; 3] {
    let added = stream.metadata.entries_added;
    let read = match group.entries_read {
        Some(read) if added > 0 && !has_gap_from(stream, group.last_id) => Some(read),
        _ => entries_added_up_to(stream, group.last_id),
    };
    [
        ("last-delivered-id", id_reply(group.last_id)),
        ("entries-read", group.entries_read.map_or(Reply::Null, number_reply)),
        // A client can set the counters so that the lag is negative.
        ("lag", read.map_or(Reply::Null, |read| Reply::Integer(added.wrapping_sub(read).cast_signed()))),
    ]
}

fn all_pending(stream: &StoredStream, group: &GroupState, consumer: Option<&ConsumerState>) -> Range<usize> {
    stream.pending_between(group, consumer, StreamId::MIN, StreamId::MAX)
}

fn list_groups(keys: &dyn Keys, stream: &StoredStream) -> CommandResult {
    let mut replies = Vec::new();
    for group in stream.groups()? {
        let mut properties = vec![
            ("name", Reply::Bulk(group.name.clone())),
            ("consumers", Reply::count(stream.consumer_count(&group))),
            ("pending", Reply::count(all_pending(stream, &group, None).len())),
        ];
        properties.extend(progress(stream, &group));
        replies.push(map(keys, properties)?);
    }
    Ok(Reply::Array(replies))
}

fn list_consumers(keys: &dyn Keys, stream: &StoredStream, group: &GroupState) -> CommandResult {
    let mut replies = Vec::new();
    for consumer in stream.consumers(group)? {
        let properties = vec![
            ("name", Reply::Bulk(consumer.name.clone())),
            ("pending", Reply::count(all_pending(stream, group, Some(&consumer)).len())),
            ("idle", number_reply(keys.context().now_ms.saturating_sub(consumer.seen_ms))),
        ];
        replies.push(map(keys, properties)?);
    }
    Ok(Reply::Array(replies))
}

/// Replies to `XINFO STREAM FULL`, with up to `count` entries in each list of entries.
fn describe_stream(keys: &dyn Keys, stream: &StoredStream, count: usize) -> CommandResult {
    // The reply lists pending entries under their group and under their consumer, but they count only once.
    let mut listed = stream.len().min(count);
    check_reply_entries(listed)?;
    let mut groups = Vec::new();
    for group in stream.groups()? {
        let mut consumers = Vec::new();
        for consumer in stream.consumers(&group)? {
            listed += all_pending(stream, &group, Some(&consumer)).len().min(count);
            check_reply_entries(listed)?;
            let mut properties =
                vec![("name", Reply::Bulk(consumer.name.clone())), ("seen-time", number_reply(consumer.seen_ms))];
            properties.extend(describe_pending(keys, stream, &group, Some(&consumer), count)?);
            consumers.push(map(keys, properties)?);
        }

        let mut properties = vec![("name", Reply::Bulk(group.name.clone()))];
        properties.extend(progress(stream, &group));
        properties.extend(describe_pending(keys, stream, &group, None, count)?);
        properties.push(("consumers", Reply::Array(consumers)));
        groups.push(map(keys, properties)?);
    }

    let mut properties = basic_properties(stream);
    properties.push(("entries", Reply::Array(entry_replies(keys, stream, 0..stream.len().min(count))?)));
    properties.push(("groups", Reply::Array(groups)));
    map(keys, properties)
}

fn describe_pending(
    keys: &dyn Keys,
    stream: &StoredStream,
    group: &GroupState,
    consumer: Option<&ConsumerState>,
    count: usize,
) -> Result<[Property; 2], CommandError> {
    let indices = all_pending(stream, group, consumer);
    let total = indices.len();
    let mut replies = Vec::new();
    let mut scan = PendingScan::new(first_indices(indices, count), count);
    while let Some(pending) = scan.next(stream, group)? {
        keys.reserve(5 * size_of::<Reply>())?;
        let mut reply = vec![id_reply(pending.id)];
        if consumer.is_none() {
            reply.push(Reply::Bulk(pending.consumer));
        }
        reply.extend([number_reply(pending.delivered_ms), number_reply(pending.deliveries)]);
        replies.push(Reply::Array(reply));
    }
    Ok([("pel-count", Reply::count(total)), ("pending", Reply::Array(replies))])
}
