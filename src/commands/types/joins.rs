//! Union, intersection and difference of sorted sets, and the multi-key pops `LMPOP` and `ZMPOP`. In an ordinary
//! namespace, each key is read or changed separately, so these commands are not atomic across keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamomini_collections::{EncodedValue, Value, ValueKind, by_score};

use crate::args::{Args, float, integer, is, limit};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::members::{End, SetOperation, name_reply, pop_from_end, read_operands};
use crate::types::scores::{Scored, members_reply};
use crate::update::{KeyState, Keys, Parsed, Write, update};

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

/// Returns the set or the sorted set of a key.
fn operand(state: KeyState) -> Result<EncodedValue, CommandError> {
    let is_set = state.value.as_ref().is_some_and(|value| value.kind() == ValueKind::Set);
    state.collection(if is_set { ValueKind::Set } else { ValueKind::SortedSet })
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

    fn apply(&self, operands: &[EncodedValue], operation: SetOperation) -> Result<Vec<Scored>, CommandError> {
        let sets = read_operands(operands, operation, |set, member| {
            // The members of a plain set have score 1.
            (if set.kind() == ValueKind::Set { 1.0 } else { member.score }, set.part(member.name))
        })?;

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
        Ok(joined)
    }
}

/// Runs a set operation. Returns the result and whether `WITHSCORES` was given. As in Redis, a key of the wrong type is
/// reported before an error in the options.
fn run_operation(
    args: &[Bytes],
    states: Vec<KeyState>,
    operation: SetOperation,
    stores: bool,
    command: &str,
) -> Result<(Vec<Scored>, bool), CommandError> {
    let (keys, options) = parse_keys(args, command)?;
    let operands = states.into_iter().map(operand).collect::<Result<Vec<_>, _>>()?;
    let join_options = JoinOptions::parse(options, keys.len(), operation, stores)?;
    Ok((join_options.apply(&operands, operation)?, join_options.with_scores))
}

fn reply_with_result(args: &[Bytes], states: Vec<KeyState>, operation: SetOperation, command: &str) -> CommandResult {
    let (result, with_scores) = run_operation(&args[1..], states, operation, false, command)?;
    Ok(members_reply(result.into_iter(), with_scores))
}

fn store_result(
    args: &[Bytes],
    states: Vec<KeyState>,
    operation: SetOperation,
    command: &str,
) -> Result<Value, CommandError> {
    let (result, _) = run_operation(&args[2..], states, operation, true, command)?;
    Ok(Value::SortedSet(result))
}

pub(crate) fn zunion(args: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    reply_with_result(args, states, SetOperation::Union, "zunion")
}

pub(crate) fn zinter(args: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    reply_with_result(args, states, SetOperation::Inter, "zinter")
}

pub(crate) fn zdiff(args: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    reply_with_result(args, states, SetOperation::Diff, "zdiff")
}

pub(crate) fn zunionstore(args: &[Bytes], states: Vec<KeyState>) -> Result<Value, CommandError> {
    store_result(args, states, SetOperation::Union, "zunionstore")
}

pub(crate) fn zinterstore(args: &[Bytes], states: Vec<KeyState>) -> Result<Value, CommandError> {
    store_result(args, states, SetOperation::Inter, "zinterstore")
}

pub(crate) fn zdiffstore(args: &[Bytes], states: Vec<KeyState>) -> Result<Value, CommandError> {
    store_result(args, states, SetOperation::Diff, "zdiffstore")
}

pub(crate) fn zintercard(args: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    let (keys, rest) = parse_keys(&args[1..], "zintercard")?;
    let operands = states.into_iter().map(operand).collect::<Result<Vec<_>, _>>()?;
    let limit = limit(rest)?;
    let result = JoinOptions::defaults(keys.len()).apply(&operands, SetOperation::Inter)?.len();
    Ok(Reply::count(result.min(limit)))
}

/// The arguments of `LMPOP` or `ZMPOP`.
struct MultiPop<'a> {
    keys: &'a [Bytes],
    /// The arguments after the keys.
    options: &'a [Bytes],
    end: End,
    count: usize,
}

fn parse_pop(args: &[Bytes], kind: ValueKind) -> Result<MultiPop<'_>, CommandError> {
    let ends = if kind == ValueKind::List { ["left", "right"] } else { ["min", "max"] };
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
    Ok(MultiPop { keys, options: rest, end: [End::Left, End::Right][index], count: pop_count })
}

/// Splits `LMPOP` or `ZMPOP` into one such command for each of its keys.
pub fn single_key_pops(args: &[Bytes], kind: ValueKind) -> Result<Vec<(Bytes, Args)>, CommandError> {
    let MultiPop { keys, options, .. } = parse_pop(args, kind)?;
    let pop = |key: &Bytes| [&[args[0].clone(), Bytes::from_static(b"1"), key.clone()], options].concat();
    Ok(keys.iter().map(|key| (key.clone(), pop(key))).collect())
}

pub(crate) fn lmpop(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    pop_first(keys, args, ValueKind::List)
}

pub(crate) fn zmpop(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    pop_first(keys, args, ValueKind::SortedSet)
}

/// Pops from the first key that is not empty.
fn pop_first(keys: &mut dyn Keys, args: &[Bytes], kind: ValueKind) -> CommandResult {
    let request = parse_pop(args, kind)?;
    for key in request.keys {
        if keys.has_elements(key, kind)? {
            let popped = keys.update(key, pop(kind, request.end, request.count)?)?;
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), popped]));
        }
    }
    Ok(Reply::NullArray)
}

fn pop<'a>(kind: ValueKind, end: End, count: usize) -> Parsed<'a> {
    update(move |_, current| {
        let collection = current.collection(kind)?;
        let (edit, popped) = pop_from_end(&collection, end, count);
        let replies = popped.into_iter().map(|member| match kind {
            ValueKind::SortedSet => Reply::Array(vec![name_reply(&collection, member), Reply::Double(member.score)]),
            _ => name_reply(&collection, member),
        });
        Ok((Write::edit(edit), Reply::Array(replies.collect())))
    })
}
