//! Helpers shared by the collection commands: member lookup, removal, scans, set operations and random sampling.

use std::collections::BTreeSet;

use bytes::Bytes;
use dynamomini_collections::{Edit, EncodedValue, Entry, Member, Position, ValueKind};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::index;

use crate::args::{ScanOptions, integer, is, parse_cursor};
use crate::limits;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::update::{Parsed, Write, update};

/// Returns an update that removes the named members and replies with the number of members removed.
pub(super) fn remove(kind: ValueKind, names: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let collection = current.collection(kind)?;
        let found = collection.find_all(names.iter());
        let mut edit = collection.edit();
        found.values().for_each(|entry| edit.remove(entry.span.clone()));
        Ok((Write::edit(edit), Reply::count(found.len())))
    })
}

/// Returns an array with one reply per name: the result of calling `present` on the member with that name, or `absent`
/// if there is no such member.
pub(super) fn look_up(
    collection: &EncodedValue,
    names: &[Bytes],
    present: impl Fn(Member<'_>) -> Reply,
    absent: &Reply,
) -> Reply {
    let found = collection.find_all(names.iter());
    let reply = |name: &Bytes| found.get(&name[..]).map_or_else(|| absent.clone(), |entry| present(entry.member));
    Reply::Array(names.iter().map(reply).collect())
}

/// Runs `HSCAN`, `SSCAN` or `ZSCAN`. `value` returns the item that follows a member's name in the reply, if any.
pub(super) fn scan(
    collection: &EncodedValue,
    args: &[Bytes],
    value: impl Fn(Member<'_>) -> Option<Bytes>,
) -> CommandResult {
    const DEFAULT_COUNT: usize = 10;
    let cursor = parse_cursor(&args[2])?;
    // Like Redis, ignore the options if the key does not exist.
    let options = if collection.is_empty() { ScanOptions::default() } else { ScanOptions::parse(&args[3..], false)? };

    let (members, next) = collection.scan(cursor, options.count.unwrap_or(DEFAULT_COUNT));
    let members = members.into_iter().filter(|member| options.matches(member.name));
    let items = members.flat_map(|member| std::iter::once(collection.part(member.name)).chain(value(member)));
    Ok(Reply::Array(vec![Reply::bulk_str(&next.to_string()), Reply::bulk_array(items)]))
}

/// An operation on sets or sorted sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SetOperation {
    Inter,
    Union,
    Diff,
}

/// Returns the members of each operand that can affect the result, converted by `convert`.
///
/// One operand of an intersection or a difference contains the whole result, so larger operands are searched only for
/// its members. Those searches do not depend on each other, so their pages are loaded together.
pub(super) fn read_operands<T>(
    operands: &[EncodedValue],
    operation: SetOperation,
    convert: impl Fn(&EncodedValue, Member<'_>) -> T,
) -> Result<Vec<Vec<T>>, CommandError> {
    let superset = match operation {
        SetOperation::Inter => operands.iter().min_by_key(|operand| operand.len()),
        SetOperation::Diff => operands.first(),
        SetOperation::Union => None,
    };

    // The executor has checked the size of the operands without pages.
    let len_max = superset.map_or(usize::MAX, EncodedValue::len);
    let lengths = operands.iter().filter(|operand| operand.is_paged()).map(|operand| operand.len().min(len_max));
    if lengths.fold(0, usize::saturating_add) > limits::REDIS_REPLY_MAX / size_of::<Bytes>() {
        return Err(CommandError::values_too_large());
    }

    let mut names: Option<BTreeSet<&[u8]>> = None;
    let mut sets = Vec::with_capacity(operands.len());
    for operand in operands {
        let convert = |member| convert(operand, member);
        sets.push(match superset {
            Some(superset) if superset.len() < operand.len() => {
                let names = names.get_or_insert_with(|| superset.members().map(|member| member.name).collect());
                operand.members_named(names).into_iter().map(convert).collect()
            }
            _ => operand.members().map(convert).collect(),
        });
    }
    Ok(sets)
}

/// An end of a list or a sorted set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The first element, or the lowest score.
    Left,
    /// The last element, or the highest score.
    Right,
}

impl End {
    /// Returns the position before the first member for `Left`, or after the last member for `Right`.
    pub(super) fn position(self, collection: &EncodedValue) -> Position {
        match self {
            Self::Left => Position::default(),
            Self::Right => collection.end(),
        }
    }
}

/// Returns an edit that removes up to `count` members from one end. Also returns the removed members, starting with the
/// member at that end.
pub(super) fn pop_from_end(collection: &EncodedValue, end: End, count: usize) -> (Edit<'_>, Vec<Member<'_>>) {
    let span = match end {
        End::Left => collection.span(0..count),
        End::Right => collection.span(collection.len().saturating_sub(count)..collection.len()),
    };
    let mut popped: Vec<Member<'_>> = collection.members_in(&span).collect();
    if end == End::Right {
        popped.reverse();
    }
    let mut edit = collection.edit();
    edit.remove(span);
    (edit, popped)
}

/// Returns the name of a member as a bulk string.
pub(super) fn name_reply(collection: &EncodedValue, member: Member<'_>) -> Reply {
    Reply::Bulk(collection.part(member.name))
}

/// Parses `[count [keyword]]` for the random-member commands. Returns the count and whether `keyword` was given.
pub(super) fn parse_sample_args(args: &[Bytes], keyword: &str) -> Result<(Option<i64>, bool), CommandError> {
    let [count, rest @ ..] = args else { return Ok((None, false)) };
    let count = integer(count)?;
    if count == i64::MIN {
        return Err(CommandError::err(format!(
            "value is out of range, value must between {} and {}",
            -i64::MAX,
            i64::MAX
        )));
    }

    match rest {
        [] => Ok((Some(count), false)),
        // The reply has two elements per member, so twice the count must not overflow.
        [arg] if is(arg, keyword) && count.abs() > i64::MAX / 2 => {
            Err(CommandError::from_static("ERR value is out of range"))
        }
        [arg] if is(arg, keyword) => Ok((Some(count), true)),
        _ => Err(CommandError::SYNTAX),
    }
}

/// Returns up to `count` distinct random members. If `count` is negative, returns `-count` members, which may repeat.
pub(super) fn sample(
    collection: &EncodedValue,
    rng: StdRng,
    count: i64,
) -> Result<impl Iterator<Item = Entry<'_>>, CommandError> {
    let indices = sample_indices(rng, collection, count)?;
    let is_decoded = indices.len() > 1 && !collection.is_paged();
    let entries: Vec<Entry<'_>> = if is_decoded { collection.entries().collect() } else { Vec::new() };
    let entry = move |index: usize| if is_decoded { entries.get(index).cloned() } else { collection.entry(index) };
    Ok(indices.into_iter().filter_map(entry))
}

fn sample_indices(mut rng: StdRng, collection: &EncodedValue, count: i64) -> Result<Vec<usize>, CommandError> {
    let length = collection.len();
    let mut amount = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if count >= 0 {
        amount = amount.min(length);
    } else if length > 0 && amount > limits::REDIS_LISTED_MAX {
        return Err(CommandError::from_static("ERR value is out of range"));
    }
    if length == 0 || !collection.reserve_members(amount) {
        return Ok(Vec::new());
    }

    if count >= 0 {
        return Ok(index::sample(&mut rng, length, amount).into_vec());
    }
    Ok((0..amount).map(|_| rng.random_range(0..length)).collect())
}
