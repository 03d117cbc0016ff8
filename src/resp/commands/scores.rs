//! Commands on sorted sets, but for those that take a range of them.

use bytes::Bytes;

use crate::model::collection::{EncodedValue, Value, ValueKind, by_score};
use crate::resp::commands::hashes::{scan_options, whole};
use crate::resp::commands::members::{Members, draw, remove, wanted};
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply, show_score};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};
use crate::resp::words::{amount, float, is};
use crate::wire::command::Expiry;

/// A member with its score.
pub(super) type Scored = (f64, Bytes);

pub(super) fn scored(value: Option<EncodedValue>) -> Result<Vec<Scored>, Refusal> {
    match value.map(|value| value.read()) {
        None => Ok(Vec::new()),
        Some(Value::SortedSet(members)) => Ok(members),
        Some(_) => Err(Refusal::WRONG_TYPE),
    }
}

fn name(member: &Scored) -> &Bytes {
    &member.1
}

pub(super) async fn read(scope: &CommandScope, key: &Bytes) -> Result<Vec<Scored>, Refusal> {
    scored(scope.read(key).await?.value)
}

/// What is asked of a `ZADD` beside scores and members.
#[derive(Debug, Clone, Copy, Default)]
struct AddOptions {
    only_new: bool,
    only_old: bool,
    only_greater: bool,
    only_less: bool,
    counts_changed: bool,
    adds_up: bool,
}

impl AddOptions {
    /// The options, and the words behind them.
    fn read(mut words: &[Bytes]) -> Result<(Self, &[Bytes]), Refusal> {
        let mut options = Self::default();
        while let [word, rest @ ..] = words {
            let flag = match () {
                () if is(word, "nx") => &mut options.only_new,
                () if is(word, "xx") => &mut options.only_old,
                () if is(word, "gt") => &mut options.only_greater,
                () if is(word, "lt") => &mut options.only_less,
                () if is(word, "ch") => &mut options.counts_changed,
                () if is(word, "incr") => &mut options.adds_up,
                () => break,
            };
            *flag = true;
            words = rest;
        }

        if words.is_empty() || words.len() % 2 == 1 {
            return Err(Refusal::SYNTAX);
        }
        if options.only_new && options.only_old {
            return Err(Refusal::of("ERR XX and NX options at the same time are not compatible"));
        }

        let ways = [options.only_greater, options.only_less, options.only_new];
        if ways.into_iter().filter(|way| *way).count() > 1 {
            return Err(Refusal::of("ERR GT, LT, and/or NX options at the same time are not compatible"));
        }

        if options.adds_up && words.len() > 2 {
            return Err(Refusal::of("ERR INCR option supports a single increment-element pair"));
        }
        Ok((options, words))
    }

    /// The score that a member gets. `None` when it stays as it is.
    fn score(self, old: Option<f64>, given: f64) -> Result<Option<f64>, Refusal> {
        let Some(old) = old else { return Ok((!self.only_old).then_some(given)) };
        let new = if self.adds_up { old + given } else { given };
        if new.is_nan() {
            return Err(Refusal::of("ERR resulting score is not a number (NaN)"));
        }
        let stays = self.only_new || self.only_greater && new <= old || self.only_less && new >= old;
        Ok((!stays).then_some(new))
    }
}

pub(in crate::resp) fn zadd(words: &[Bytes]) -> Parsed<'_> {
    let (options, pairs) = AddOptions::read(&words[2..])?;
    add(options, pairs)
}

pub(in crate::resp) fn zincrby(words: &[Bytes]) -> Parsed<'_> {
    add(AddOptions { adds_up: true, ..AddOptions::default() }, &words[2..])
}

fn add(options: AddOptions, pairs: &[Bytes]) -> Parsed<'_> {
    let given = pairs.chunks(2).map(|pair| Ok((float(&pair[0]).ok_or(Refusal::NOT_A_FLOAT)?, &pair[1])));
    let given: Vec<(f64, &Bytes)> = given.collect::<Result<_, Refusal>>()?;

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

        let mut all = members.into_all();
        all.sort_by(by_score);
        let write = if added + changed > 0 { Write::Value(Value::SortedSet(all)) } else { Write::Nothing };
        let count = if options.counts_changed { added + changed } else { added };
        let answer = if options.adds_up { last.map_or(Reply::Null, Reply::Double) } else { Reply::count(count) };
        Ok((write, answer))
    })
}

pub(in crate::resp) fn zrem(words: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let mut all = scored(current.value)?;
        let removed = remove(&mut all, &words[2..], name);
        let write = if removed > 0 { Write::Value(Value::SortedSet(all)) } else { Write::Nothing };
        Ok((write, Reply::count(removed)))
    })
}

pub(in crate::resp) async fn zcard(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::count(scope.find(&words[1], ValueKind::SortedSet).await?.map_or(0, |all| all.len())))
}

pub(in crate::resp) async fn zscore(scope: CommandScope, words: Words) -> Answer {
    let all = scope.find(&words[1], ValueKind::SortedSet).await?;
    let member = all.as_ref().and_then(|all| all.member(&words[2]));
    Ok(member.map_or(Reply::Null, |member| Reply::Double(member.score)))
}

pub(in crate::resp) async fn zmscore(scope: CommandScope, words: Words) -> Answer {
    let mut members = Members::new(read(&scope, &words[1]).await?, words.len() - 2, name);
    let mut score = |word: &Bytes| members.find(word).map_or(Reply::Null, |member| Reply::Double(member.0));
    Ok(Reply::Array(words[2..].iter().map(&mut score).collect()))
}

pub(in crate::resp) async fn zrank(scope: CommandScope, words: Words) -> Answer {
    let rank = rank(&scope, &words).await?;
    Ok(rank.map_or(Reply::Null, |(rank, _)| Reply::count(rank)))
}

pub(in crate::resp) async fn zrevrank(scope: CommandScope, words: Words) -> Answer {
    let rank = rank(&scope, &words).await?;
    Ok(rank.map_or(Reply::Null, |(rank, members)| Reply::count(members - 1 - rank)))
}

/// How many members stand before one, and how many there are.
async fn rank(scope: &CommandScope, words: &Words) -> Result<Option<(usize, usize)>, Refusal> {
    let Some(all) = scope.find(&words[1], ValueKind::SortedSet).await? else { return Ok(None) };
    let rank = all.members().position(|member| member.name == words[2]);
    Ok(rank.map(|rank| (rank, all.len())))
}

pub(in crate::resp) fn zpopmin(words: &[Bytes]) -> Parsed<'_> {
    pop(words, false)
}

pub(in crate::resp) fn zpopmax(words: &[Bytes]) -> Parsed<'_> {
    pop(words, true)
}

/// Takes so many members from an end, if there are as many.
pub(super) fn take(all: &mut Vec<Scored>, from_end: bool, wanted: usize) -> Vec<Scored> {
    let wanted = wanted.min(all.len());
    if from_end { all.drain(all.len() - wanted..).rev().collect() } else { all.drain(..wanted).collect() }
}

fn pop(words: &[Bytes], from_end: bool) -> Parsed<'_> {
    let count = match &words[2..] {
        [] => None,
        [count] => Some(amount(count)?),
        _ => return Err(Refusal::SYNTAX),
    };

    update(move |_, current| {
        let mut all = scored(current.value)?;
        let popped = take(&mut all, from_end, count.unwrap_or(1));
        let write = if popped.is_empty() { Write::Nothing } else { Write::Value(Value::SortedSet(all)) };

        let pairs = popped.into_iter().map(|(score, member)| (Reply::Bulk(member), Reply::Double(score)));
        let answer = match count {
            Some(_) => Reply::Pairs(pairs.collect()),
            None => Reply::Array(pairs.flat_map(|(member, score)| [member, score]).collect()),
        };
        Ok((write, answer))
    })
}

pub(in crate::resp) async fn zrandmember(scope: CommandScope, words: Words) -> Answer {
    let (count, with_scores) = wanted(&words[2..], "withscores")?;
    let all = read(&scope, &words[1]).await?;
    let drawn = draw(scope.server.env.rng("draw"), all.len(), count.unwrap_or(1))?;
    let mut drawn = drawn.into_iter().map(|at| all[at].clone());
    Ok(match count {
        None => Reply::maybe(drawn.next().map(|(_, member)| member)),
        Some(_) => members(drawn, with_scores),
    })
}

/// Writes members in place of whatever a key holds. Answers with their number.
pub(super) async fn store(scope: &CommandScope, key: &Bytes, mut members: Vec<Scored>) -> Answer {
    members.sort_by(by_score);
    let count = Reply::count(members.len());
    scope.set(key, Value::SortedSet(members), Expiry::NamespaceDefault).await?;
    Ok(count)
}

/// Members as an answer, with their scores or without.
pub(super) fn members(members: impl Iterator<Item = Scored>, with_scores: bool) -> Reply {
    if with_scores {
        return Reply::Pairs(members.map(|(score, member)| (Reply::Bulk(member), Reply::Double(score))).collect());
    }
    Reply::all(members.map(|(_, member)| member))
}

pub(in crate::resp) async fn zscan(scope: CommandScope, words: Words) -> Answer {
    let all = read(&scope, &words[1]).await?;
    let options = scan_options(&words, !all.is_empty())?;
    let all = all.into_iter().filter(|(_, member)| options.fits(member));
    Ok(whole(all.flat_map(|(score, member)| [member, show_score(score).into()])))
}
