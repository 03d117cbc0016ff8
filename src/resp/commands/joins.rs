//! Commands that join several sorted sets into one, or take from the first of several keys that holds something. Each
//! key is read or changed by itself.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::model::collection::{Value, ValueKind, by_score};
use crate::net::Permission;
use crate::resp::commands::lists::End;
use crate::resp::commands::scores::{Scored, members, scored, store};
use crate::resp::commands::{lists, scores};
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};
use crate::resp::words::{float, integer, is, limit};

/// How several sorted sets become one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Join {
    Inter,
    Union,
    Diff,
}

/// What becomes of the scores of a member that several have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Of {
    Sum,
    Least,
    Greatest,
}

impl Of {
    fn join(self, one: f64, other: f64) -> f64 {
        match self {
            Self::Sum => number(one + other),
            Self::Least => one.min(other),
            Self::Greatest => one.max(other),
        }
    }
}

/// Infinite scores may have no sum and no product; as in Redis, that is 0.
fn number(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// What is wanted of several sorted sets.
#[derive(Debug)]
struct Wanted {
    weights: Vec<f64>,
    of: Of,
    with_scores: bool,
}

/// The keys behind a word with their number, and the words behind them.
fn keys<'a>(words: &'a [Bytes], command: &str) -> Result<(&'a [Bytes], &'a [Bytes]), Refusal> {
    let count = integer(&words[0])?;
    let needed = || Refusal::err(format!("at least 1 input key is needed for '{command}' command"));
    let count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or_else(needed)?;
    words[1..].split_at_checked(count).ok_or(Refusal::SYNTAX)
}

/// What keys hold, with scores. The members of a set count once.
async fn read(scope: &CommandScope, keys: &[Bytes]) -> Result<Vec<Vec<Scored>>, Refusal> {
    let held = scope.read_all(keys).await?;
    let members = held.into_iter().map(|held| match held.value {
        Some(set) if set.kind() == ValueKind::Set => {
            Ok(set.members().map(|member| (1.0, set.part(member.name))).collect())
        }
        value => scored(value),
    });
    members.collect()
}

impl Wanted {
    /// The sum of so many.
    fn sum(keys: usize) -> Self {
        Self { weights: vec![1.0; keys], of: Of::Sum, with_scores: false }
    }

    fn read(mut words: &[Bytes], keys: usize, join: Join, stores: bool) -> Result<Self, Refusal> {
        let mut wanted = Self::sum(keys);
        while let [word, rest @ ..] = words {
            words = match rest {
                rest if is(word, "weights") && join != Join::Diff && rest.len() >= keys => {
                    let (weights, rest) = rest.split_at(keys);
                    let weights: Option<Vec<f64>> = weights.iter().map(|weight| float(weight)).collect();
                    wanted.weights = weights.ok_or(Refusal::of("ERR weight value is not a float"))?;
                    rest
                }
                [of, rest @ ..] if is(word, "aggregate") && join != Join::Diff => {
                    let known = [("sum", Of::Sum), ("min", Of::Least), ("max", Of::Greatest)];
                    let known = known.into_iter().find(|(name, _)| is(of, name));
                    wanted.of = known.ok_or(Refusal::SYNTAX)?.1;
                    rest
                }
                rest if is(word, "withscores") && !stores => {
                    wanted.with_scores = true;
                    rest
                }
                _ => return Err(Refusal::SYNTAX),
            };
        }
        Ok(wanted)
    }

    fn join(&self, all: Vec<Vec<Scored>>, join: Join) -> Vec<Scored> {
        let mut joined: BTreeMap<Bytes, f64> = BTreeMap::new();
        for (at, (members, weight)) in all.into_iter().zip(&self.weights).enumerate() {
            let members = members.into_iter().map(|(score, member)| (member, number(score * weight)));
            if at == 0 {
                joined = members.collect();
                continue;
            }

            match join {
                Join::Union => members.for_each(|(member, score)| {
                    joined.entry(member).and_modify(|old| *old = self.of.join(*old, score)).or_insert(score);
                }),
                Join::Inter => {
                    let members: BTreeMap<Bytes, f64> = members.collect();
                    joined.retain(|member, old| {
                        let score = members.get(member);
                        *old = score.map_or(*old, |score| self.of.join(*old, *score));
                        score.is_some()
                    });
                }
                Join::Diff => members.for_each(|(member, _)| {
                    joined.remove(&member);
                }),
            }
        }

        let mut joined: Vec<Scored> = joined.into_iter().map(|(member, score)| (score, member)).collect();
        joined.sort_by(by_score);
        joined
    }
}

/// Joins the keys among these words, and says whether scores are wanted. What keys hold is judged before the words
/// behind them.
async fn joined(
    scope: &CommandScope,
    words: &[Bytes],
    join: Join,
    stores: bool,
    command: &str,
) -> Result<(Vec<Scored>, bool), Refusal> {
    let (keys, options) = keys(words, command)?;
    let all = read(scope, keys).await?;
    let wanted = Wanted::read(options, keys.len(), join, stores)?;
    Ok((wanted.join(all, join), wanted.with_scores))
}

async fn show(scope: &CommandScope, words: &Words, join: Join, command: &str) -> Answer {
    let (found, with_scores) = joined(scope, &words[1..], join, false, command).await?;
    Ok(members(found.into_iter(), with_scores))
}

async fn write(scope: &CommandScope, words: &Words, join: Join, command: &str) -> Answer {
    let (found, _) = joined(scope, &words[2..], join, true, command).await?;
    store(scope, &words[1], found).await
}

pub(in crate::resp) async fn zunion(scope: CommandScope, words: Words) -> Answer {
    show(&scope, &words, Join::Union, "zunion").await
}

pub(in crate::resp) async fn zinter(scope: CommandScope, words: Words) -> Answer {
    show(&scope, &words, Join::Inter, "zinter").await
}

pub(in crate::resp) async fn zdiff(scope: CommandScope, words: Words) -> Answer {
    show(&scope, &words, Join::Diff, "zdiff").await
}

pub(in crate::resp) async fn zunionstore(scope: CommandScope, words: Words) -> Answer {
    write(&scope, &words, Join::Union, "zunionstore").await
}

pub(in crate::resp) async fn zinterstore(scope: CommandScope, words: Words) -> Answer {
    write(&scope, &words, Join::Inter, "zinterstore").await
}

pub(in crate::resp) async fn zdiffstore(scope: CommandScope, words: Words) -> Answer {
    write(&scope, &words, Join::Diff, "zdiffstore").await
}

pub(in crate::resp) async fn zintercard(scope: CommandScope, words: Words) -> Answer {
    let (keys, rest) = keys(&words[1..], "zintercard")?;
    let all = read(&scope, keys).await?;
    let limit = limit(rest)?;
    let found = Wanted::sum(keys.len()).join(all, Join::Inter).len();
    Ok(Reply::count(found.min(limit)))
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

fn parse_pop<'a>(words: &'a [Bytes], ends: [&str; 2]) -> Result<MultiPop<'a>, Refusal> {
    let positive = |word: &Bytes, what: &str| {
        let number = integer(word).ok().and_then(|number| usize::try_from(number).ok()).filter(|number| *number > 0);
        number.ok_or_else(|| Refusal::err(format!("{what} should be greater than 0")))
    };

    let count = positive(&words[1], "numkeys")?;
    let (keys, rest) = words[2..].split_at_checked(count).ok_or(Refusal::SYNTAX)?;
    let (end, wanted) = match rest {
        [end] => (end, 1),
        [end, word, wanted] if is(word, "count") => (end, positive(wanted, "count")?),
        _ => return Err(Refusal::SYNTAX),
    };

    let at = ends.iter().position(|name| is(end, name)).ok_or(Refusal::SYNTAX)?;
    Ok(MultiPop { keys, options: rest, from_end: at == 1, count: wanted })
}

/// Runs the command on one key after another until it pops something. At most one key is changed, so an error for a key
/// is also accurate for the whole command.
async fn pop_first(scope: &CommandScope, words: &[Bytes], ends: [&str; 2]) -> Answer {
    let MultiPop { keys, options, .. } = parse_pop(words, ends)?;
    keys.iter().try_for_each(|key| scope.validate(key, &[Permission::Get]))?;

    for key in keys {
        let arguments = [&[words[0].clone(), Bytes::from_static(b"1"), key.clone()], options].concat();
        let reply = scope.update(key, &arguments).await?;
        if !reply.encodes(&Reply::NullArray) {
            return Ok(reply);
        }
    }
    Ok(Reply::NullArray)
}

pub(in crate::resp) async fn lmpop(scope: CommandScope, words: Words) -> Answer {
    pop_first(&scope, &words, LIST_ENDS).await
}

/// The part of `LMPOP` that runs for each key.
pub(in crate::resp) fn lmpop_update(words: &[Bytes]) -> Parsed<'_> {
    let MultiPop { keys, from_end, count, .. } = parse_pop(words, LIST_ENDS)?;
    update(move |_, current| {
        let mut all = lists::elements(current.value)?;
        let popped = lists::take(&mut all, if from_end { End::Right } else { End::Left }, count);
        if popped.is_empty() {
            return Ok((Write::Nothing, Reply::NullArray));
        }
        Ok((Write::Value(Value::List(all)), Reply::Array(vec![Reply::Bulk(keys[0].clone()), Reply::all(popped)])))
    })
}

pub(in crate::resp) async fn zmpop(scope: CommandScope, words: Words) -> Answer {
    pop_first(&scope, &words, SCORE_ENDS).await
}

/// The part of `ZMPOP` that runs for each key.
pub(in crate::resp) fn zmpop_update(words: &[Bytes]) -> Parsed<'_> {
    let MultiPop { keys, from_end, count, .. } = parse_pop(words, SCORE_ENDS)?;
    update(move |_, current| {
        let mut all = scored(current.value)?;
        let popped = scores::take(&mut all, from_end, count);
        if popped.is_empty() {
            return Ok((Write::Nothing, Reply::NullArray));
        }

        let pair = |(score, member)| Reply::Array(vec![Reply::Bulk(member), Reply::Double(score)]);
        let pairs = Reply::Array(popped.into_iter().map(pair).collect());
        Ok((Write::Value(Value::SortedSet(all)), Reply::Array(vec![Reply::Bulk(keys[0].clone()), pairs])))
    })
}
