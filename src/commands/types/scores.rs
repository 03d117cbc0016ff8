//! Commands on sorted sets, except for the range commands.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamomini_collections::{EncodedValue, Member, ValueKind};

use crate::args::{float, is, parse_count};
use crate::reply::{CommandError, CommandResult, Reply, format_score};
use crate::types::members::{End, look_up, name_reply, parse_sample_args, pop_from_end, remove, sample, scan};
use crate::update::{KeyState, Parsed, UpdateContext, Write, update};

/// A member with its score.
pub(super) type Scored = (f64, Bytes);

pub(super) fn scored(sorted: &EncodedValue, member: Member<'_>) -> Scored {
    (member.score, sorted.part(member.name))
}

/// The options of `ZADD`.
#[derive(Debug, Clone, Copy, Default)]
struct AddOptions {
    only_new: bool,
    only_existing: bool,
    only_greater: bool,
    only_less: bool,
    counts_changed: bool,
    increments: bool,
}

impl AddOptions {
    /// Parses the options, and returns them with the remaining score-member pairs.
    fn parse(mut args: &[Bytes]) -> Result<(Self, &[Bytes]), CommandError> {
        let mut options = Self::default();
        while let [arg, rest @ ..] = args {
            let flag = match () {
                () if is(arg, "nx") => &mut options.only_new,
                () if is(arg, "xx") => &mut options.only_existing,
                () if is(arg, "gt") => &mut options.only_greater,
                () if is(arg, "lt") => &mut options.only_less,
                () if is(arg, "ch") => &mut options.counts_changed,
                () if is(arg, "incr") => &mut options.increments,
                () => break,
            };
            *flag = true;
            args = rest;
        }

        if args.is_empty() || args.len() % 2 == 1 {
            return Err(CommandError::SYNTAX);
        }
        if options.only_new && options.only_existing {
            return Err(CommandError::from_static("ERR XX and NX options at the same time are not compatible"));
        }

        let exclusive = [options.only_greater, options.only_less, options.only_new];
        if exclusive.into_iter().filter(|is_set| *is_set).count() > 1 {
            return Err(CommandError::from_static("ERR GT, LT, and/or NX options at the same time are not compatible"));
        }

        if options.increments && args.len() > 2 {
            return Err(CommandError::from_static("ERR INCR option supports a single increment-element pair"));
        }
        Ok((options, args))
    }

    /// Returns a member's new score, or `None` if the options leave the member unchanged.
    fn score(self, old: Option<f64>, given: f64) -> Result<Option<f64>, CommandError> {
        let Some(old) = old else { return Ok((!self.only_existing).then_some(given)) };
        let new = if self.increments { old + given } else { given };
        if new.is_nan() {
            return Err(CommandError::from_static("ERR resulting score is not a number (NaN)"));
        }
        let unchanged = self.only_new || self.only_greater && new <= old || self.only_less && new >= old;
        Ok((!unchanged).then_some(new))
    }
}

pub(crate) fn zadd(args: &[Bytes]) -> Parsed<'_> {
    let (options, pairs) = AddOptions::parse(&args[2..])?;
    add(options, pairs)
}

pub(crate) fn zincrby(args: &[Bytes]) -> Parsed<'_> {
    add(AddOptions { increments: true, ..AddOptions::default() }, &args[2..])
}

fn add(options: AddOptions, pairs: &[Bytes]) -> Parsed<'_> {
    let given = pairs.chunks(2).map(|pair| Ok((float(&pair[0]).ok_or(CommandError::NOT_A_FLOAT)?, &pair[1])));
    let given: Vec<(f64, &Bytes)> = given.collect::<Result<_, CommandError>>()?;

    update(move |_, current| {
        let sorted = current.collection(ValueKind::SortedSet)?;
        let found = sorted.find_all(given.iter().map(|(_, name)| *name));
        // The scores that this command has set so far.
        let mut updated: BTreeMap<&[u8], f64> = BTreeMap::new();
        let (mut added, mut changed) = (0, 0);
        let mut last = None;

        for (score, name) in &given {
            let name = &name[..];
            let old = updated.get(name).copied().or_else(|| found.get(name).map(|entry| entry.member.score));
            last = options.score(old, *score)?;
            if let Some(new) = last.filter(|new| old != Some(*new)) {
                updated.insert(name, new);
                added += usize::from(old.is_none());
                changed += usize::from(old.is_some());
            }
        }

        let mut edit = sorted.edit();
        updated.keys().filter_map(|name| found.get(name)).for_each(|entry| edit.remove(entry.span.clone()));
        edit.insert_sorted(updated.into_iter().map(|(name, score)| Member::scored(name, score)).collect());
        let count = if options.counts_changed { added + changed } else { added };
        let reply = if options.increments { last.map_or(Reply::Null, Reply::Double) } else { Reply::count(count) };
        Ok((Write::edit(edit), reply))
    })
}

pub(crate) fn zrem(args: &[Bytes]) -> Parsed<'_> {
    remove(ValueKind::SortedSet, &args[2..])
}

pub(crate) fn zcard(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    Ok(Reply::count(current.collection(ValueKind::SortedSet)?.len()))
}

pub(crate) fn zscore(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let sorted = current.collection(ValueKind::SortedSet)?;
    Ok(sorted.member(&args[2]).map_or(Reply::Null, |member| Reply::Double(member.score)))
}

pub(crate) fn zmscore(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let sorted = current.collection(ValueKind::SortedSet)?;
    Ok(look_up(&sorted, &args[2..], |member| Reply::Double(member.score), &Reply::Null))
}

pub(crate) fn zrank(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let rank = rank(current, &args[2])?;
    Ok(rank.map_or(Reply::Null, |(rank, _)| Reply::count(rank)))
}

pub(crate) fn zrevrank(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let rank = rank(current, &args[2])?;
    Ok(rank.map_or(Reply::Null, |(rank, members)| Reply::count(members.saturating_sub(1 + rank))))
}

/// Returns a member's rank and the size of the set.
fn rank(current: KeyState, name: &[u8]) -> Result<Option<(usize, usize)>, CommandError> {
    let sorted = current.collection(ValueKind::SortedSet)?;
    let rank = sorted.find(name).map(|entry| entry.span.start.index);
    Ok(rank.map(|rank| (rank, sorted.len())))
}

pub(crate) fn zpopmin(args: &[Bytes]) -> Parsed<'_> {
    pop(args, End::Left)
}

pub(crate) fn zpopmax(args: &[Bytes]) -> Parsed<'_> {
    pop(args, End::Right)
}

fn pop(args: &[Bytes], end: End) -> Parsed<'_> {
    let count = match &args[2..] {
        [] => None,
        [count] => Some(parse_count(count)?),
        _ => return Err(CommandError::SYNTAX),
    };

    update(move |_, current| {
        let sorted = current.collection(ValueKind::SortedSet)?;
        let (edit, popped) = pop_from_end(&sorted, end, count.unwrap_or(1));
        let pairs = popped.into_iter().map(|member| (name_reply(&sorted, member), Reply::Double(member.score)));
        let reply = match count {
            Some(_) => Reply::Pairs(pairs.collect()),
            None => Reply::Array(pairs.flat_map(|(member, score)| [member, score]).collect()),
        };
        Ok((Write::edit(edit), reply))
    })
}

pub(crate) fn zrandmember(args: &[Bytes], context: UpdateContext, current: KeyState) -> CommandResult {
    let (count, with_scores) = parse_sample_args(&args[2..], "withscores")?;
    let sorted = current.collection(ValueKind::SortedSet)?;
    let sampled = sample(&sorted, context.rng(), count.unwrap_or(1))?;
    let mut sampled = sampled.map(|entry| scored(&sorted, entry.member));
    Ok(match count {
        None => Reply::bulk_or_null(sampled.next().map(|(_, member)| member)),
        Some(_) => members_reply(sampled, with_scores),
    })
}

/// Builds a reply that lists members, optionally with their scores.
pub(super) fn members_reply(members: impl Iterator<Item = Scored>, with_scores: bool) -> Reply {
    if with_scores {
        return Reply::Pairs(members.map(|(score, member)| (Reply::Bulk(member), Reply::Double(score))).collect());
    }
    Reply::bulk_array(members.map(|(_, member)| member))
}

pub(crate) fn zscan(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    scan(&current.collection(ValueKind::SortedSet)?, args, |member| Some(format_score(member.score).into()))
}
