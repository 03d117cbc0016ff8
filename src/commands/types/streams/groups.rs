//! `XGROUP`, `XACK` and `XPENDING`.

use bytes::Bytes;
use dynamomini_collections::stream::{GroupState, PendingScan, StoredStream, StreamId};

use crate::args::{integer, is};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::streams::{
    check_reply_entries, clamp_count, help_reply, id_reply, invalid_subcommand, no_group, no_key_or_group,
    number_reply, open, open_group, parse_end, parse_id, parse_id_or_extreme, parse_start, save,
};
use crate::update::Keys;

const HELP: &[&str] = &[
    "XGROUP <subcommand> [<arg> ...]. Subcommands are:",
    "CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
    "SETID <key> <group> <id|$> [ENTRIESREAD <count>]",
    "DESTROY <key> <group>",
    "CREATECONSUMER <key> <group> <consumer>",
    "DELCONSUMER <key> <group> <consumer>",
];

/// The keyspace events of the subcommands. That of `CREATECONSUMER` is reported for any command that creates a consumer.
const EVENTS: [&str; 4] = ["xgroup-create", "xgroup-setid", "xgroup-destroy", "xgroup-delconsumer"];

/// Checks whether a call of `XGROUP` creates nothing.
pub(crate) fn creates_nothing(args: &[Bytes]) -> bool {
    !is(&args[1], "create") && !is(&args[1], "createconsumer")
}

pub(crate) fn xgroup(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let subcommand = &args[1];
    let invalid = || invalid_subcommand("XGROUP", subcommand);
    let [key, name, rest @ ..] = &args[2..] else {
        return if is(subcommand, "help") { Ok(help_reply(HELP)) } else { Err(invalid()) };
    };

    let is_create = is(subcommand, "create");
    let mut creates_stream = false;
    let mut entries_read = None;
    let mut options = rest.iter().skip(1);
    while let Some(option) = options.next() {
        if is_create && is(option, "mkstream") {
            creates_stream = true;
        } else if is(option, "entriesread") {
            entries_read = match integer(options.next().ok_or_else(invalid)?)? {
                ..-1 => return Err(CommandError::from_static("ERR value for ENTRIESREAD must be positive or -1")),
                count => u64::try_from(count).ok(),
            };
        } else {
            return Err(invalid());
        }
    }

    let mut stream = match open(keys, key)? {
        None if !creates_stream => {
            return Err(CommandError::from_static(
                "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
                 MKSTREAM option to create an empty stream automatically.",
            ));
        }
        stream => stream.unwrap_or_default(),
    };
    let reply = match (stream.group(name)?, rest) {
        (existing, [id, ..]) if is_create && rest.len() <= 4 => {
            let last_id = if is(id, "$") { stream.metadata.last_id } else { parse_id(id)? };
            if existing.is_some() {
                return Err(CommandError::from_static("BUSYGROUP Consumer Group name already exists"));
            }
            stream.create_group(name, last_id, entries_read)?;
            Reply::OK
        }
        (existing, []) if is(subcommand, "destroy") => {
            if let Some(group) = &existing {
                stream.remove_group(group);
            }
            Reply::boolean(existing.is_some())
        }
        (None, _) if !is_create => return Err(no_group(key, name)),
        (Some(mut group), [id] | [id, _, _]) if is(subcommand, "setid") => {
            group.last_id = if is(id, "$") { stream.metadata.last_id } else { parse_id_or_extreme(id)? };
            group.entries_read = entries_read;
            stream.put_group(&group);
            Reply::OK
        }
        (Some(group), [consumer]) if is(subcommand, "createconsumer") => {
            let is_new = stream.consumer(&group, consumer)?.is_none();
            if is_new {
                stream.touch_consumer(&group, consumer, keys.context().now_ms)?;
            }
            Reply::boolean(is_new)
        }
        (Some(group), [consumer]) if is(subcommand, "delconsumer") => match stream.consumer(&group, consumer)? {
            Some(consumer) => Reply::count(stream.remove_consumer(&group, &consumer)?),
            None => Reply::Integer(0),
        },
        _ => return Err(invalid()),
    };
    let event = EVENTS.into_iter().find(|event| event.strip_prefix("xgroup-").is_some_and(|name| is(subcommand, name)));
    save(keys, key, stream, event.as_slice())?;
    Ok(reply)
}

pub(crate) fn xack(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let Some((mut stream, group)) = open_group(keys, &args[1], &args[2])? else { return Ok(Reply::Integer(0)) };
    let mut acknowledged = 0;
    for id in &args[3..] {
        acknowledged += usize::from(stream.remove_pending(&group, parse_id(id)?)?);
    }
    save(keys, &args[1], stream, &[])?;
    Ok(Reply::count(acknowledged))
}

pub(crate) fn xpending(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let keys = &*keys;
    let find = || open_group(keys, &args[1], &args[2])?.ok_or_else(|| no_key_or_group(&args[1], &args[2], ""));
    let (min_idle_ms, range) = match &args[3..] {
        [] => {
            let (stream, group) = find()?;
            return summarize(&stream, &group);
        }
        options if !(3..=6).contains(&options.len()) => return Err(CommandError::SYNTAX),
        [name, idle, range @ ..] if is(name, "idle") => (integer(idle)?.max(0).unsigned_abs(), range),
        range => (0, range),
    };
    let [start, end, count, consumer @ ..] = range else { return Err(CommandError::SYNTAX) };
    let count = clamp_count(integer(count)?);
    let first = parse_start(start)?;
    let last = parse_end(end)?;

    let (stream, group) = find()?;
    let mut owner = None;
    if let Some(name) = consumer.first() {
        owner = stream.consumer(&group, name)?;
        if owner.is_none() {
            return Ok(Reply::Array(Vec::new()));
        }
    }

    let now_ms = keys.context().now_ms;
    let indices = stream.pending_between(&group, owner.as_ref(), first, last);
    let mut scan = PendingScan::new(indices.clone(), count);
    match now_ms.checked_sub(min_idle_ms) {
        // This includes an entry that was delivered by a node whose clock is ahead.
        _ if min_idle_ms == 0 => check_reply_entries(indices.len().min(count))?,
        Some(until_ms) => scan = scan.delivered_until(until_ms, owner.as_ref()),
        None => return Ok(Reply::Array(Vec::new())),
    }

    let mut replies = Vec::new();
    while replies.len() < count
        && let Some(pending) = scan.next(&stream, &group)?
    {
        check_reply_entries(replies.len() + 1)?;
        keys.reserve(5 * size_of::<Reply>())?;
        replies.push(Reply::Array(vec![
            id_reply(pending.id),
            Reply::Bulk(pending.consumer),
            number_reply(now_ms.saturating_sub(pending.delivered_ms)),
            number_reply(pending.deliveries),
        ]));
    }
    Ok(Reply::Array(replies))
}

/// Replies to the short form of `XPENDING`.
fn summarize(stream: &StoredStream, group: &GroupState) -> CommandResult {
    let all = stream.pending_between(group, None, StreamId::MIN, StreamId::MAX);
    if all.is_empty() {
        return Ok(Reply::Array(vec![Reply::Integer(0), Reply::Null, Reply::Null, Reply::NullArray]));
    }
    let id_at = |index: usize| -> CommandResult {
        let pending = PendingScan::new(index..index + 1, 1).next(stream, group)?;
        Ok(pending.map_or(Reply::Null, |pending| id_reply(pending.id)))
    };

    let mut consumers = Vec::new();
    for consumer in stream.consumers(group)? {
        let count = stream.pending_between(group, Some(&consumer), StreamId::MIN, StreamId::MAX).len();
        if count > 0 {
            consumers.push(Reply::bulk_array([consumer.name, count.to_string().into()]));
        }
    }
    Ok(Reply::Array(vec![Reply::count(all.len()), id_at(all.start)?, id_at(all.end - 1)?, Reply::Array(consumers)]))
}
