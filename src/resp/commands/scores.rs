//! Commands on sorted sets, except for the range commands.

use bytes::Bytes;

use crate::model::collection::{EncodedValue, Value, ValueKind, by_score};
use crate::resp::args::{float, is, parse_count};
use crate::resp::commands::hashes::{scan_options, single_page};
use crate::resp::commands::members::{Members, parse_sample_args, remove, sample_indices};
use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, CommandResult, Reply, format_score};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};
use crate::wire::command::Expiry;

/// A member with its score.
pub(super) type Scored = (f64, Bytes);

pub(super) fn scored(value: Option<EncodedValue>) -> Result<Vec<Scored>, CommandError> {
    match value.map(|value| value.read()) {
        None => Ok(Vec::new()),
        Some(Value::SortedSet(members)) => Ok(members),
        Some(_) => Err(CommandError::WRONG_TYPE),
    }
}

fn name(member: &Scored) -> &Bytes {
    &member.1
}

pub(super) async fn read(scope: &CommandScope, key: &Bytes) -> Result<Vec<Scored>, CommandError> {
    scored(scope.read(key).await?.value)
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

pub(in crate::resp) fn zadd(args: &[Bytes]) -> Parsed<'_> {
    let (options, pairs) = AddOptions::parse(&args[2..])?;
    add(options, pairs)
}

pub(in crate::resp) fn zincrby(args: &[Bytes]) -> Parsed<'_> {
    add(AddOptions { increments: true, ..AddOptions::default() }, &args[2..])
}

fn add(options: AddOptions, pairs: &[Bytes]) -> Parsed<'_> {
    let given = pairs.chunks(2).map(|pair| Ok((float(&pair[0]).ok_or(CommandError::NOT_A_FLOAT)?, &pair[1])));
    let given: Vec<(f64, &Bytes)> = given.collect::<Result<_, CommandError>>()?;

    update(move |_, current| {
        let mut members = Members::new(scored(current.value)?, given.len(), name);
        let mut added = 0;
        let mut changed = 0;
        let mut last = None;

        for (score, member) in &given {
            let old = members.find(member);
            last = options.score(old.as_ref().map(|old| old.0), *score)?;
            match (old, last) {
                (_, None) => {}
                (Some(old), Some(new)) => {
                    changed += usize::from(old.0 != new);
                    old.0 = new;
                }
                (None, Some(new)) => {
                    members.push((new, Bytes::clone(member)));
                    added += 1;
                }
            }
        }

        let mut sorted = members.into_vec();
        sorted.sort_by(by_score);
        let write = if added + changed > 0 { Write::Value(Value::SortedSet(sorted)) } else { Write::Nothing };
        let count = if options.counts_changed { added + changed } else { added };
        let reply = if options.increments { last.map_or(Reply::Null, Reply::Double) } else { Reply::count(count) };
        Ok((write, reply))
    })
}

pub(in crate::resp) fn zrem(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let mut sorted = scored(current.value)?;
        let removed = remove(&mut sorted, &args[2..], name);
        let write = if removed > 0 { Write::Value(Value::SortedSet(sorted)) } else { Write::Nothing };
        Ok((write, Reply::count(removed)))
    })
}

pub(in crate::resp) async fn zcard(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::count(scope.read_typed(&args[1], ValueKind::SortedSet).await?.map_or(0, |sorted| sorted.len())))
}

pub(in crate::resp) async fn zscore(scope: CommandScope, args: Args) -> CommandResult {
    let sorted = scope.read_typed(&args[1], ValueKind::SortedSet).await?;
    let member = sorted.as_ref().and_then(|sorted| sorted.member(&args[2]));
    Ok(member.map_or(Reply::Null, |member| Reply::Double(member.score)))
}

pub(in crate::resp) async fn zmscore(scope: CommandScope, args: Args) -> CommandResult {
    let mut members = Members::new(read(&scope, &args[1]).await?, args.len() - 2, name);
    let mut score = |arg: &Bytes| members.find(arg).map_or(Reply::Null, |member| Reply::Double(member.0));
    Ok(Reply::Array(args[2..].iter().map(&mut score).collect()))
}

pub(in crate::resp) async fn zrank(scope: CommandScope, args: Args) -> CommandResult {
    let rank = rank(&scope, &args).await?;
    Ok(rank.map_or(Reply::Null, |(rank, _)| Reply::count(rank)))
}

pub(in crate::resp) async fn zrevrank(scope: CommandScope, args: Args) -> CommandResult {
    let rank = rank(&scope, &args).await?;
    Ok(rank.map_or(Reply::Null, |(rank, members)| Reply::count(members - 1 - rank)))
}

/// Returns a member's rank and the size of the set.
async fn rank(scope: &CommandScope, args: &Args) -> Result<Option<(usize, usize)>, CommandError> {
    let Some(sorted) = scope.read_typed(&args[1], ValueKind::SortedSet).await? else { return Ok(None) };
    let rank = sorted.members().position(|member| member.name == args[2]);
    Ok(rank.map(|rank| (rank, sorted.len())))
}

pub(in crate::resp) fn zpopmin(args: &[Bytes]) -> Parsed<'_> {
    pop(args, false)
}

pub(in crate::resp) fn zpopmax(args: &[Bytes]) -> Parsed<'_> {
    pop(args, true)
}

/// Removes up to `count` members from one end of a sorted set.
pub(super) fn pop_from_end(sorted: &mut Vec<Scored>, from_end: bool, count: usize) -> Vec<Scored> {
    let count = count.min(sorted.len());
    if from_end { sorted.drain(sorted.len() - count..).rev().collect() } else { sorted.drain(..count).collect() }
}

fn pop(args: &[Bytes], from_end: bool) -> Parsed<'_> {
    let count = match &args[2..] {
        [] => None,
        [count] => Some(parse_count(count)?),
        _ => return Err(CommandError::SYNTAX),
    };

    update(move |_, current| {
        let mut sorted = scored(current.value)?;
        let popped = pop_from_end(&mut sorted, from_end, count.unwrap_or(1));
        let write = if popped.is_empty() { Write::Nothing } else { Write::Value(Value::SortedSet(sorted)) };

        let pairs = popped.into_iter().map(|(score, member)| (Reply::Bulk(member), Reply::Double(score)));
        let reply = match count {
            Some(_) => Reply::Pairs(pairs.collect()),
            None => Reply::Array(pairs.flat_map(|(member, score)| [member, score]).collect()),
        };
        Ok((write, reply))
    })
}

pub(in crate::resp) async fn zrandmember(scope: CommandScope, args: Args) -> CommandResult {
    let (count, with_scores) = parse_sample_args(&args[2..], "withscores")?;
    let sorted = read(&scope, &args[1]).await?;
    let sampled = sample_indices(scope.server.env.rng("draw"), sorted.len(), count.unwrap_or(1))?;
    let mut sampled = sampled.into_iter().map(|index| sorted[index].clone());
    Ok(match count {
        None => Reply::bulk_or_null(sampled.next().map(|(_, member)| member)),
        Some(_) => members_reply(sampled, with_scores),
    })
}

/// Overwrites a key with a sorted set, and replies with the set's size.
pub(super) async fn store(scope: &CommandScope, key: &Bytes, mut members: Vec<Scored>) -> CommandResult {
    members.sort_by(by_score);
    let count = Reply::count(members.len());
    scope.set(key, Value::SortedSet(members), Expiry::NamespaceDefault).await?;
    Ok(count)
}

/// Builds a reply that lists members, optionally with their scores.
pub(super) fn members_reply(members: impl Iterator<Item = Scored>, with_scores: bool) -> Reply {
    if with_scores {
        return Reply::Pairs(members.map(|(score, member)| (Reply::Bulk(member), Reply::Double(score))).collect());
    }
    Reply::bulk_array(members.map(|(_, member)| member))
}

pub(in crate::resp) async fn zscan(scope: CommandScope, args: Args) -> CommandResult {
    let sorted = read(&scope, &args[1]).await?;
    let options = scan_options(&args, !sorted.is_empty())?;
    let sorted = sorted.into_iter().filter(|(_, member)| options.matches(member));
    Ok(single_page(sorted.flat_map(|(score, member)| [member, format_score(score).into()])))
}
