//! Union, intersection and difference of sorted sets, and the multi-key pops `LMPOP` and `ZMPOP`. Each key is read or
//! changed separately, so these commands are not atomic across keys.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::model::collection::{Value, ValueKind, by_score};
use crate::net::Permission;
use crate::resp::args::{float, integer, is, limit};
use crate::resp::commands::lists::End;
use crate::resp::commands::scores::{Scored, members_reply, scored, store};
use crate::resp::commands::{lists, scores};
use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};

/// A set operation on sorted sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SetOperation {
    Inter,
    Union,
    Diff,
}

/// The `AGGREGATE` option: how the scores of a member that is in several sets are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn combine(self, one: f64, other: f64) -> f64 {
        match self {
            Self::Sum => nan_to_zero(one + other),
            Self::Min => one.min(other),
            Self::Max => one.max(other),
        }
    }
}

/// Maps NaN to 0, as Redis does. NaN arises from `inf - inf` and `inf * 0`.
fn nan_to_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// The options of a set operation on sorted sets.
#[derive(Debug)]
struct JoinOptions {
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
}

/// Parses `numkeys key...`. Returns the keys and the remaining arguments.
fn parse_keys<'a>(args: &'a [Bytes], command: &str) -> Result<(&'a [Bytes], &'a [Bytes]), CommandError> {
    let count = integer(&args[0])?;
    let no_keys = || CommandError::err(format!("at least 1 input key is needed for '{command}' command"));
    let count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or_else(no_keys)?;
    args[1..].split_at_checked(count).ok_or(CommandError::SYNTAX)
}

/// Reads the members and scores of each key. The members of a plain set have score 1.
async fn read(scope: &CommandScope, keys: &[Bytes]) -> Result<Vec<Vec<Scored>>, CommandError> {
    let states = scope.read_all(keys).await?;
    let members = states.into_iter().map(|state| match state.value {
        Some(set) if set.kind() == ValueKind::Set => {
            Ok(set.members().map(|member| (1.0, set.part(member.name))).collect())
        }
        value => scored(value),
    });
    members.collect()
}

impl JoinOptions {
    /// Returns the default options for the given number of keys: equal weights, and scores are summed.
    fn defaults(keys: usize) -> Self {
        Self { weights: vec![1.0; keys], aggregate: Aggregate::Sum, with_scores: false }
    }

    fn parse(mut args: &[Bytes], keys: usize, operation: SetOperation, stores: bool) -> Result<Self, CommandError> {
        let mut join_options = Self::defaults(keys);
        while let [arg, rest @ ..] = args {
            args = match rest {
                rest if is(arg, "weights") && operation != SetOperation::Diff && rest.len() >= keys => {
                    let (weights, rest) = rest.split_at(keys);
                    let weights: Option<Vec<f64>> = weights.iter().map(|weight| float(weight)).collect();
                    join_options.weights =
                        weights.ok_or(CommandError::from_static("ERR weight value is not a float"))?;
                    rest
                }
                [aggregate, rest @ ..] if is(arg, "aggregate") && operation != SetOperation::Diff => {
                    let choices = [("sum", Aggregate::Sum), ("min", Aggregate::Min), ("max", Aggregate::Max)];
                    let choices = choices.into_iter().find(|(name, _)| is(aggregate, name));
                    join_options.aggregate = choices.ok_or(CommandError::SYNTAX)?.1;
                    rest
                }
                rest if is(arg, "withscores") && !stores => {
                    join_options.with_scores = true;
                    rest
                }
                _ => return Err(CommandError::SYNTAX),
            };
        }
        Ok(join_options)
    }

    fn apply(&self, sets: Vec<Vec<Scored>>, operation: SetOperation) -> Vec<Scored> {
        let mut joined: BTreeMap<Bytes, f64> = BTreeMap::new();
        for (index, (members, weight)) in sets.into_iter().zip(&self.weights).enumerate() {
            let members = members.into_iter().map(|(score, member)| (member, nan_to_zero(score * weight)));
            if index == 0 {
                joined = members.collect();
                continue;
            }

            match operation {
                SetOperation::Union => members.for_each(|(member, score)| {
                    joined.entry(member).and_modify(|old| *old = self.aggregate.combine(*old, score)).or_insert(score);
                }),
                SetOperation::Inter => {
                    let members: BTreeMap<Bytes, f64> = members.collect();
                    joined.retain(|member, old| {
                        let score = members.get(member);
                        *old = score.map_or(*old, |score| self.aggregate.combine(*old, *score));
                        score.is_some()
                    });
                }
                SetOperation::Diff => members.for_each(|(member, _)| {
                    joined.remove(&member);
                }),
            }
        }

        let mut joined: Vec<Scored> = joined.into_iter().map(|(member, score)| (score, member)).collect();
        joined.sort_by(by_score);
        joined
    }
}

/// Runs a set operation. Returns the result and whether `WITHSCORES` was given. As in Redis, a key of the wrong type is
/// reported before an error in the options.
async fn run_operation(
    scope: &CommandScope,
    args: &[Bytes],
    operation: SetOperation,
    stores: bool,
    command: &str,
) -> Result<(Vec<Scored>, bool), CommandError> {
    let (keys, options) = parse_keys(args, command)?;
    let sets = read(scope, keys).await?;
    let join_options = JoinOptions::parse(options, keys.len(), operation, stores)?;
    Ok((join_options.apply(sets, operation), join_options.with_scores))
}

async fn reply_with_result(scope: &CommandScope, args: &Args, operation: SetOperation, command: &str) -> CommandResult {
    let (result, with_scores) = run_operation(scope, &args[1..], operation, false, command).await?;
    Ok(members_reply(result.into_iter(), with_scores))
}

async fn store_result(scope: &CommandScope, args: &Args, operation: SetOperation, command: &str) -> CommandResult {
    let (result, _) = run_operation(scope, &args[2..], operation, true, command).await?;
    store(scope, &args[1], result).await
}

pub(in crate::resp) async fn zunion(scope: CommandScope, args: Args) -> CommandResult {
    reply_with_result(&scope, &args, SetOperation::Union, "zunion").await
}

pub(in crate::resp) async fn zinter(scope: CommandScope, args: Args) -> CommandResult {
    reply_with_result(&scope, &args, SetOperation::Inter, "zinter").await
}

pub(in crate::resp) async fn zdiff(scope: CommandScope, args: Args) -> CommandResult {
    reply_with_result(&scope, &args, SetOperation::Diff, "zdiff").await
}

pub(in crate::resp) async fn zunionstore(scope: CommandScope, args: Args) -> CommandResult {
    store_result(&scope, &args, SetOperation::Union, "zunionstore").await
}

pub(in crate::resp) async fn zinterstore(scope: CommandScope, args: Args) -> CommandResult {
    store_result(&scope, &args, SetOperation::Inter, "zinterstore").await
}

pub(in crate::resp) async fn zdiffstore(scope: CommandScope, args: Args) -> CommandResult {
    store_result(&scope, &args, SetOperation::Diff, "zdiffstore").await
}

pub(in crate::resp) async fn zintercard(scope: CommandScope, args: Args) -> CommandResult {
    let (keys, rest) = parse_keys(&args[1..], "zintercard")?;
    let sets = read(&scope, keys).await?;
    let limit = limit(rest)?;
    let result = JoinOptions::defaults(keys.len()).apply(sets, SetOperation::Inter).len();
    Ok(Reply::count(result.min(limit)))
}

/// The arguments of `LMPOP` or `ZMPOP`.
struct MultiPop<'a> {
    keys: &'a [Bytes],
    /// The arguments after the keys.
    options: &'a [Bytes],
    /// Whether to pop from the right end of a list, or the highest scores of a sorted set.
    from_end: bool,
    count: usize,
}

const LIST_ENDS: [&str; 2] = ["left", "right"];
const SCORE_ENDS: [&str; 2] = ["min", "max"];

fn parse_pop<'a>(args: &'a [Bytes], ends: [&str; 2]) -> Result<MultiPop<'a>, CommandError> {
    let positive = |arg: &Bytes, option: &str| {
        let number = integer(arg).ok().and_then(|number| usize::try_from(number).ok()).filter(|number| *number > 0);
        number.ok_or_else(|| CommandError::err(format!("{option} should be greater than 0")))
    };

    let count = positive(&args[1], "numkeys")?;
    let (keys, rest) = args[2..].split_at_checked(count).ok_or(CommandError::SYNTAX)?;
    let (end, pop_count) = match rest {
        [end] => (end, 1),
        [end, arg, pop_count] if is(arg, "count") => (end, positive(pop_count, "count")?),
        _ => return Err(CommandError::SYNTAX),
    };

    let index = ends.iter().position(|name| is(end, name)).ok_or(CommandError::SYNTAX)?;
    Ok(MultiPop { keys, options: rest, from_end: index == 1, count: pop_count })
}

/// Runs the command on one key after another until it pops something. At most one key is changed, so an error for a key
/// is also accurate for the whole command.
async fn pop_first(scope: &CommandScope, args: &[Bytes], ends: [&str; 2]) -> CommandResult {
    let MultiPop { keys, options, .. } = parse_pop(args, ends)?;
    keys.iter().try_for_each(|key| scope.validate(key, &[Permission::Get]))?;

    for key in keys {
        let key_args = [&[args[0].clone(), Bytes::from_static(b"1"), key.clone()], options].concat();
        let reply = scope.update(key, &key_args).await?;
        if !reply.encodes(&Reply::NullArray) {
            return Ok(reply);
        }
    }
    Ok(Reply::NullArray)
}

pub(in crate::resp) async fn lmpop(scope: CommandScope, args: Args) -> CommandResult {
    pop_first(&scope, &args, LIST_ENDS).await
}

/// The part of `LMPOP` that runs for each key.
pub(in crate::resp) fn lmpop_update(args: &[Bytes]) -> Parsed<'_> {
    let MultiPop { keys, from_end, count, .. } = parse_pop(args, LIST_ENDS)?;
    update(move |_, current| {
        let mut items = lists::elements(current.value)?;
        let popped = lists::pop_from_end(&mut items, if from_end { End::Right } else { End::Left }, count);
        if popped.is_empty() {
            return Ok((Write::Nothing, Reply::NullArray));
        }
        Ok((
            Write::Value(Value::List(items)),
            Reply::Array(vec![Reply::Bulk(keys[0].clone()), Reply::bulk_array(popped)]),
        ))
    })
}

pub(in crate::resp) async fn zmpop(scope: CommandScope, args: Args) -> CommandResult {
    pop_first(&scope, &args, SCORE_ENDS).await
}

/// The part of `ZMPOP` that runs for each key.
pub(in crate::resp) fn zmpop_update(args: &[Bytes]) -> Parsed<'_> {
    let MultiPop { keys, from_end, count, .. } = parse_pop(args, SCORE_ENDS)?;
    update(move |_, current| {
        let mut items = scored(current.value)?;
        let popped = scores::pop_from_end(&mut items, from_end, count);
        if popped.is_empty() {
            return Ok((Write::Nothing, Reply::NullArray));
        }

        let pair = |(score, member)| Reply::Array(vec![Reply::Bulk(member), Reply::Double(score)]);
        let pairs = Reply::Array(popped.into_iter().map(pair).collect());
        Ok((Write::Value(Value::SortedSet(items)), Reply::Array(vec![Reply::Bulk(keys[0].clone()), pairs])))
    })
}
