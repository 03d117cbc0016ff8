//! Commands on ranges of sorted sets: by rank, by score, by the order of members.

use std::ops::Range;

use bytes::Bytes;

use crate::model::collection::Value;
use crate::resp::commands::scores::{Scored, members, read, scored, store};
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};
use crate::resp::words::{float, integer, is, span};

/// By what a range is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RangeKind {
    Rank,
    Score,
    Member,
}

/// From where to where.
#[derive(Debug, Clone)]
enum Bounds {
    Rank(i64, i64),
    /// Each with whether it is left out itself.
    Score([(f64, bool); 2]),
    Member([Edge; 2]),
}

/// An edge in the order of members.
#[derive(Debug, Clone)]
enum Edge {
    First,
    Last,
    With(Bytes),
    Without(Bytes),
}

impl Bounds {
    fn read(by: RangeKind, first: &Bytes, last: &Bytes) -> Result<Self, Refusal> {
        Ok(match by {
            RangeKind::Rank => Self::Rank(integer(first)?, integer(last)?),
            RangeKind::Score => Self::Score([score(first)?, score(last)?]),
            RangeKind::Member => Self::Member([edge(first)?, edge(last)?]),
        })
    }

    /// The places that are meant, among members in their order.
    fn places(&self, all: &[Scored]) -> Range<usize> {
        let (first, last) = match self {
            Self::Rank(first, last) => return span(*first, *last, all.len()),
            Self::Score([(least, without_least), (most, without_most)]) => (
                all.partition_point(|(score, _)| score < least || *without_least && score == least),
                all.partition_point(|(score, _)| score < most || !without_most && score == most),
            ),
            Self::Member([least, most]) => (
                all.partition_point(|(_, member)| match least {
                    Edge::First => false,
                    Edge::Last => true,
                    Edge::With(edge) => member < edge,
                    Edge::Without(edge) => member <= edge,
                }),
                all.partition_point(|(_, member)| match most {
                    Edge::First => false,
                    Edge::Last => true,
                    Edge::With(edge) => member <= edge,
                    Edge::Without(edge) => member < edge,
                }),
            ),
        };
        first..last.max(first)
    }
}

fn score(word: &Bytes) -> Result<(f64, bool), Refusal> {
    let (without, number) = word.strip_prefix(b"(").map_or((false, &word[..]), |number| (true, number));
    Ok((float(number).ok_or(Refusal::of("ERR min or max is not a float"))?, without))
}

fn edge(word: &Bytes) -> Result<Edge, Refusal> {
    match &word[..] {
        b"-" => Ok(Edge::First),
        b"+" => Ok(Edge::Last),
        [b'[', ..] => Ok(Edge::With(word.slice(1..))),
        [b'(', ..] => Ok(Edge::Without(word.slice(1..))),
        _ => Err(Refusal::of("ERR min or max not valid string range item")),
    }
}

/// What is asked of a range.
#[derive(Debug)]
struct Wanted {
    by: RangeKind,
    reversed: bool,
    with_scores: bool,
    /// How many are left out first, and the most that are taken.
    limit: Option<(i64, i64)>,
}

impl Wanted {
    fn read(by: Option<RangeKind>, reversed: bool, mut words: &[Bytes]) -> Result<Self, Refusal> {
        // Only `ZRANGE` has all of them.
        let free = by.is_none();
        let mut wanted = Self { by: by.unwrap_or(RangeKind::Rank), reversed, with_scores: false, limit: None };

        while let [word, rest @ ..] = words {
            words = match rest {
                rest if is(word, "withscores") => {
                    wanted.with_scores = true;
                    rest
                }
                [skipped, most, rest @ ..] if is(word, "limit") => {
                    wanted.limit = Some((integer(skipped)?, integer(most)?));
                    rest
                }
                rest if free && is(word, "rev") => {
                    wanted.reversed = true;
                    rest
                }
                rest if free && is(word, "byscore") => {
                    wanted.by = RangeKind::Score;
                    rest
                }
                rest if free && is(word, "bylex") => {
                    wanted.by = RangeKind::Member;
                    rest
                }
                _ => return Err(Refusal::SYNTAX),
            };
        }

        if wanted.limit.is_some_and(|(_, most)| most != -1) && wanted.by == RangeKind::Rank {
            return Err(Refusal::of(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if wanted.with_scores && wanted.by == RangeKind::Member {
            return Err(Refusal::of("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
        }
        Ok(wanted)
    }
}

async fn range(scope: &CommandScope, words: &Words, wanted: Wanted) -> Answer {
    let with_scores = wanted.with_scores;
    Ok(members(select(scope, &words[1..4], wanted).await?.into_iter(), with_scores))
}

/// The members in a range; `words` are the key and the two ends.
async fn select(scope: &CommandScope, words: &[Bytes], wanted: Wanted) -> Result<Vec<Scored>, Refusal> {
    let Wanted { by, reversed, limit, .. } = wanted;
    // Backwards the greater edge comes first, but ranks count from the end that is begun at.
    let swapped = reversed && by != RangeKind::Rank;
    let (first, last) = if swapped { (&words[2], &words[1]) } else { (&words[1], &words[2]) };
    let bounds = Bounds::read(by, first, last)?;

    let mut all = read(scope, &words[0]).await?;
    if reversed && by == RangeKind::Rank {
        all.reverse();
    }
    let mut found: Vec<Scored> = all.drain(bounds.places(&all)).collect();
    if swapped {
        found.reverse();
    }

    let (skipped, most) = limit.unwrap_or((0, -1));
    let skipped = usize::try_from(skipped).unwrap_or(usize::MAX);
    let most = usize::try_from(most).unwrap_or(usize::MAX);
    Ok(found.into_iter().skip(skipped).take(most).collect())
}

pub(in crate::resp) async fn zrangestore(scope: CommandScope, words: Words) -> Answer {
    let wanted = Wanted::read(None, false, &words[5..])?;
    if wanted.with_scores {
        return Err(Refusal::SYNTAX);
    }
    store(&scope, &words[1], select(&scope, &words[2..5], wanted).await?).await
}

pub(in crate::resp) async fn zrange(scope: CommandScope, words: Words) -> Answer {
    range(&scope, &words, Wanted::read(None, false, &words[4..])?).await
}

pub(in crate::resp) async fn zrevrange(scope: CommandScope, words: Words) -> Answer {
    range(&scope, &words, Wanted::read(Some(RangeKind::Rank), true, &words[4..])?).await
}

pub(in crate::resp) async fn zrangebyscore(scope: CommandScope, words: Words) -> Answer {
    range(&scope, &words, Wanted::read(Some(RangeKind::Score), false, &words[4..])?).await
}

pub(in crate::resp) async fn zrevrangebyscore(scope: CommandScope, words: Words) -> Answer {
    range(&scope, &words, Wanted::read(Some(RangeKind::Score), true, &words[4..])?).await
}

pub(in crate::resp) async fn zrangebylex(scope: CommandScope, words: Words) -> Answer {
    range(&scope, &words, Wanted::read(Some(RangeKind::Member), false, &words[4..])?).await
}

pub(in crate::resp) async fn zrevrangebylex(scope: CommandScope, words: Words) -> Answer {
    range(&scope, &words, Wanted::read(Some(RangeKind::Member), true, &words[4..])?).await
}

pub(in crate::resp) async fn zcount(scope: CommandScope, words: Words) -> Answer {
    count(&scope, &words, RangeKind::Score).await
}

pub(in crate::resp) async fn zlexcount(scope: CommandScope, words: Words) -> Answer {
    count(&scope, &words, RangeKind::Member).await
}

async fn count(scope: &CommandScope, words: &Words, by: RangeKind) -> Answer {
    let bounds = Bounds::read(by, &words[2], &words[3])?;
    Ok(Reply::count(bounds.places(&read(scope, &words[1]).await?).len()))
}

pub(in crate::resp) fn zremrangebyrank(words: &[Bytes]) -> Parsed<'_> {
    remove(words, RangeKind::Rank)
}

pub(in crate::resp) fn zremrangebyscore(words: &[Bytes]) -> Parsed<'_> {
    remove(words, RangeKind::Score)
}

pub(in crate::resp) fn zremrangebylex(words: &[Bytes]) -> Parsed<'_> {
    remove(words, RangeKind::Member)
}

fn remove(words: &[Bytes], by: RangeKind) -> Parsed<'_> {
    let bounds = Bounds::read(by, &words[2], &words[3])?;
    update(move |_, current| {
        let mut all = scored(current.value)?;
        let removed = all.drain(bounds.places(&all)).count();
        let write = if removed > 0 { Write::Value(Value::SortedSet(all)) } else { Write::Nothing };
        Ok((write, Reply::count(removed)))
    })
}
