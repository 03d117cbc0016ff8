//! `XCLAIM` and `XAUTOCLAIM`, which move pending entries to another consumer.

use bytes::Bytes;
use dynamomini_collections::stream::{ConsumerState, GroupState, PendingScan, StoredStream, StreamId};

use crate::args::{is, parse_integer};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::streams::{
    DELIVERED_BYTES_MAX, PENDING_MEMORY, ReplyBudget, clamp_count, entry_reply, id_reply, increment, no_key_or_group,
    open_group, parse_id, parse_start, save,
};
use crate::update::Keys;

/// The default of `COUNT` in `XAUTOCLAIM`, and the highest value that Redis accepts.
const DEFAULT_COUNT: usize = 100;
const COUNT_MAX: i64 = i64::MAX / 16;
/// The number of entries that `XAUTOCLAIM` claims at most, because other clients wait for it. Its cursor leads to the rest.
const CLAIMED_MAX: usize = 2_000;
/// The number of pending entries that `XAUTOCLAIM` examines for each one that it may claim.
const ATTEMPTS_PER_CLAIM: usize = 10;

/// The arguments that say which entries are claimed, and what becomes of them.
struct Claim<'a> {
    name: &'a Bytes,
    /// The consumer, once it has claimed an entry.
    consumer: Option<ConsumerState>,
    now_ms: u64,
    min_idle_ms: u64,
    /// The new delivery time.
    delivered_ms: u64,
    /// The new delivery count, if the client sets it.
    deliveries: Option<u64>,
    is_just_id: bool,
}

impl<'a> Claim<'a> {
    /// Parses the arguments that both commands start with.
    fn parse(args: &'a [Bytes], command: &str, now_ms: u64) -> Result<Self, CommandError> {
        let invalid = || CommandError::err(format!("Invalid min-idle-time argument for {command}"));
        let min_idle_ms = parse_integer(&args[4]).ok_or_else(invalid)?.max(0).unsigned_abs();
        Ok(Self {
            name: &args[3],
            consumer: None,
            now_ms,
            min_idle_ms,
            delivered_ms: now_ms,
            deliveries: None,
            is_just_id: false,
        })
    }

    fn is_idle(&self, delivered_ms: u64) -> bool {
        self.now_ms.saturating_sub(delivered_ms) >= self.min_idle_ms
    }

    /// Claims an entry that exists, and that has been delivered this often. Returns its part of the reply.
    fn take(
        &mut self,
        keys: &dyn Keys,
        stream: &mut StoredStream,
        group: &GroupState,
        id: StreamId,
        deliveries: u64,
    ) -> CommandResult {
        keys.reserve(PENDING_MEMORY + self.name.len())?;
        let consumer = match self.consumer.take() {
            Some(consumer) => consumer,
            None => stream.touch_consumer(group, self.name, self.now_ms)?,
        };
        let deliveries = self.deliveries.unwrap_or(if self.is_just_id { deliveries } else { increment(deliveries) });
        stream.put_pending(group, &consumer, id, self.delivered_ms, deliveries)?;
        self.consumer = Some(consumer);
        if self.is_just_id {
            return Ok(id_reply(id));
        }
        stream.entry(id).map_or(Ok(Reply::Null), |entry| entry_reply(keys, &entry))
    }
}

pub(crate) fn xclaim(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let (mut stream, mut group) =
        open_group(keys, &args[1], &args[2])?.ok_or_else(|| no_key_or_group(&args[1], &args[2], ""))?;
    let now_ms = keys.context().now_ms;
    let mut claim = Claim::parse(args, "XCLAIM", now_ms)?;
    let ids: Vec<StreamId> = args[5..].iter().map_while(|arg| StreamId::parse(arg)).collect();

    let number = |value: &[u8], option: &str| {
        let invalid = || CommandError::err(format!("Invalid {option} option argument for XCLAIM"));
        // A negative number counts as absent.
        parse_integer(value).map(|number| u64::try_from(number).ok()).ok_or_else(invalid)
    };
    let mut is_forced = false;
    let mut last_id = StreamId::MIN;
    let mut rest = &args[5 + ids.len()..];
    while let [option, tail @ ..] = rest {
        rest = match tail {
            _ if is(option, "force") => {
                is_forced = true;
                tail
            }
            _ if is(option, "justid") => {
                claim.is_just_id = true;
                tail
            }
            [value, tail @ ..] if is(option, "idle") => {
                claim.delivered_ms = number(value, "IDLE")?.and_then(|idle| now_ms.checked_sub(idle)).unwrap_or(now_ms);
                tail
            }
            [value, tail @ ..] if is(option, "time") => {
                claim.delivered_ms = number(value, "TIME")?.map_or(now_ms, |time| time.min(now_ms));
                tail
            }
            [value, tail @ ..] if is(option, "retrycount") => {
                claim.deliveries = number(value, "RETRYCOUNT")?;
                tail
            }
            [value, tail @ ..] if is(option, "lastid") => {
                last_id = parse_id(value)?;
                tail
            }
            _ => {
                let option = String::from_utf8_lossy(option);
                return Err(CommandError::err(format!("Unrecognized XCLAIM option '{option:.128}'")));
            }
        };
    }

    if last_id > group.last_id {
        group.last_id = last_id;
        stream.put_group(&group);
    }
    let mut replies = Vec::new();
    let mut budget = ReplyBudget::new(DELIVERED_BYTES_MAX);
    for id in ids {
        if budget.is_used_up() {
            break;
        }
        if !stream.has_entry(id) {
            budget.charge_miss(&stream, id);
            stream.remove_pending(&group, id)?;
            continue;
        }
        let deliveries = match stream.pending(&group, id)? {
            Some(pending) if claim.is_idle(pending.delivered_ms) => pending.deliveries,
            None if is_forced => 1,
            _ => continue,
        };
        replies.push(budget.charge(claim.take(keys, &mut stream, &group, id, deliveries)?));
    }
    save(keys, &args[1], stream, &[])?;
    Ok(Reply::Array(replies))
}

pub(crate) fn xautoclaim(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let mut claim = Claim::parse(args, "XAUTOCLAIM", keys.context().now_ms)?;
    let first = parse_start(&args[5])?;
    let mut count = DEFAULT_COUNT;
    let mut options = args[6..].iter();
    while let Some(option) = options.next() {
        if is(option, "justid") {
            claim.is_just_id = true;
        } else if is(option, "count") {
            let value = parse_integer(options.next().ok_or(CommandError::SYNTAX)?);
            let value = value.filter(|value| (1..=COUNT_MAX).contains(value));
            count = clamp_count(value.ok_or(CommandError::from_static("ERR COUNT must be > 0"))?).min(CLAIMED_MAX);
        } else {
            return Err(CommandError::SYNTAX);
        }
    }

    let (mut stream, group) =
        open_group(keys, &args[1], &args[2])?.ok_or_else(|| no_key_or_group(&args[1], &args[2], ""))?;
    let indices = stream.pending_between(&group, None, first, StreamId::MAX);
    let mut scan = PendingScan::new(indices, count.saturating_add(1));
    let mut attempts = count.saturating_mul(ATTEMPTS_PER_CLAIM);
    let mut claimed = Vec::new();
    let mut deleted = Vec::new();
    let mut budget = ReplyBudget::new(DELIVERED_BYTES_MAX);
    let cursor = loop {
        let Some(pending) = scan.next(&stream, &group)? else { break StreamId::MIN };
        if attempts == 0 || claimed.len() + deleted.len() == count || budget.is_used_up() {
            break pending.id;
        }
        attempts -= 1;
        if !stream.has_entry(pending.id) {
            budget.charge_miss(&stream, pending.id);
            keys.reserve(PENDING_MEMORY)?;
            stream.remove_pending(&group, pending.id)?;
            deleted.push(id_reply(pending.id));
        } else if claim.is_idle(pending.delivered_ms) {
            claimed.push(budget.charge(claim.take(keys, &mut stream, &group, pending.id, pending.deliveries)?));
        }
    };
    save(keys, &args[1], stream, &[])?;
    Ok(Reply::Array(vec![id_reply(cursor), Reply::Array(claimed), Reply::Array(deleted)]))
}
