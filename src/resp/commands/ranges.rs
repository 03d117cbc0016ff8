//! Commands on ranges of a sorted set: by rank, by score, or lexicographically by member.

use std::ops::Range;

use bytes::Bytes;

use crate::model::collection::Value;
use crate::resp::args::{float, index_range, integer, is};
use crate::resp::commands::scores::{Scored, members_reply, read, scored, store};
use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};

/// The ordering that a range refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RangeKind {
    Rank,
    Score,
    Member,
}

/// The lower and upper bound of a range.
#[derive(Debug, Clone)]
enum Bounds {
    Rank(i64, i64),
    /// Each score is paired with whether the bound is exclusive.
    Score([(f64, bool); 2]),
    Member([LexBound; 2]),
}

/// A bound of a lexicographic range.
#[derive(Debug, Clone)]
enum LexBound {
    First,
    Last,
    Inclusive(Bytes),
    Exclusive(Bytes),
}

impl Bounds {
    fn parse(kind: RangeKind, first: &Bytes, last: &Bytes) -> Result<Self, CommandError> {
        Ok(match kind {
            RangeKind::Rank => Self::Rank(integer(first)?, integer(last)?),
            RangeKind::Score => Self::Score([parse_score_bound(first)?, parse_score_bound(last)?]),
            RangeKind::Member => Self::Member([parse_lex_bound(first)?, parse_lex_bound(last)?]),
        })
    }

    /// Returns the indices of the sorted members that lie within the bounds.
    fn indices(&self, sorted: &[Scored]) -> Range<usize> {
        let (first, last) = match self {
            Self::Rank(first, last) => return index_range(*first, *last, sorted.len()),
            Self::Score([(min, min_exclusive), (max, max_exclusive)]) => (
                sorted.partition_point(|(score, _)| score < min || *min_exclusive && score == min),
                sorted.partition_point(|(score, _)| score < max || !max_exclusive && score == max),
            ),
            Self::Member([min, max]) => (
                sorted.partition_point(|(_, member)| match min {
                    LexBound::First => false,
                    LexBound::Last => true,
                    LexBound::Inclusive(bound) => member < bound,
                    LexBound::Exclusive(bound) => member <= bound,
                }),
                sorted.partition_point(|(_, member)| match max {
                    LexBound::First => false,
                    LexBound::Last => true,
                    LexBound::Inclusive(bound) => member <= bound,
                    LexBound::Exclusive(bound) => member < bound,
                }),
            ),
        };
        first..last.max(first)
    }
}

fn parse_score_bound(arg: &Bytes) -> Result<(f64, bool), CommandError> {
    let (exclusive, number) = arg.strip_prefix(b"(").map_or((false, &arg[..]), |number| (true, number));
    Ok((float(number).ok_or(CommandError::from_static("ERR min or max is not a float"))?, exclusive))
}

fn parse_lex_bound(arg: &Bytes) -> Result<LexBound, CommandError> {
    match &arg[..] {
        b"-" => Ok(LexBound::First),
        b"+" => Ok(LexBound::Last),
        [b'[', ..] => Ok(LexBound::Inclusive(arg.slice(1..))),
        [b'(', ..] => Ok(LexBound::Exclusive(arg.slice(1..))),
        _ => Err(CommandError::from_static("ERR min or max not valid string range item")),
    }
}

/// The options of a range query.
#[derive(Debug)]
struct RangeOptions {
    kind: RangeKind,
    reversed: bool,
    with_scores: bool,
    /// The `LIMIT` offset and count.
    limit: Option<(i64, i64)>,
}

impl RangeOptions {
    fn parse(kind: Option<RangeKind>, reversed: bool, mut args: &[Bytes]) -> Result<Self, CommandError> {
        // Only `ZRANGE` and `ZRANGESTORE` accept `REV`, `BYSCORE` and `BYLEX`.
        let is_generic = kind.is_none();
        let mut options = Self { kind: kind.unwrap_or(RangeKind::Rank), reversed, with_scores: false, limit: None };

        while let [arg, rest @ ..] = args {
            args = match rest {
                rest if is(arg, "withscores") => {
                    options.with_scores = true;
                    rest
                }
                [offset, count, rest @ ..] if is(arg, "limit") => {
                    options.limit = Some((integer(offset)?, integer(count)?));
                    rest
                }
                rest if is_generic && is(arg, "rev") => {
                    options.reversed = true;
                    rest
                }
                rest if is_generic && is(arg, "byscore") => {
                    options.kind = RangeKind::Score;
                    rest
                }
                rest if is_generic && is(arg, "bylex") => {
                    options.kind = RangeKind::Member;
                    rest
                }
                _ => return Err(CommandError::SYNTAX),
            };
        }

        if options.limit.is_some_and(|(_, count)| count != -1) && options.kind == RangeKind::Rank {
            return Err(CommandError::from_static(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if options.with_scores && options.kind == RangeKind::Member {
            return Err(CommandError::from_static(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        Ok(options)
    }
}

async fn range(scope: &CommandScope, args: &Args, options: RangeOptions) -> CommandResult {
    let with_scores = options.with_scores;
    Ok(members_reply(select(scope, &args[1..4], options).await?.into_iter(), with_scores))
}

/// Returns the members in a range. `args` holds the key and the two bounds.
async fn select(scope: &CommandScope, args: &[Bytes], options: RangeOptions) -> Result<Vec<Scored>, CommandError> {
    let RangeOptions { kind, reversed, limit, .. } = options;
    // A reversed score or lexicographic range lists its upper bound first. Reversed ranks count from the end instead.
    let swapped = reversed && kind != RangeKind::Rank;
    let (first, last) = if swapped { (&args[2], &args[1]) } else { (&args[1], &args[2]) };
    let bounds = Bounds::parse(kind, first, last)?;

    let mut sorted = read(scope, &args[0]).await?;
    if reversed && kind == RangeKind::Rank {
        sorted.reverse();
    }
    let mut selected: Vec<Scored> = sorted.drain(bounds.indices(&sorted)).collect();
    if swapped {
        selected.reverse();
    }

    let (offset, count) = limit.unwrap_or((0, -1));
    let offset = usize::try_from(offset).unwrap_or(usize::MAX);
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    Ok(selected.into_iter().skip(offset).take(count).collect())
}

pub(in crate::resp) async fn zrangestore(scope: CommandScope, args: Args) -> CommandResult {
    let options = RangeOptions::parse(None, false, &args[5..])?;
    if options.with_scores {
        return Err(CommandError::SYNTAX);
    }
    store(&scope, &args[1], select(&scope, &args[2..5], options).await?).await
}

pub(in crate::resp) async fn zrange(scope: CommandScope, args: Args) -> CommandResult {
    range(&scope, &args, RangeOptions::parse(None, false, &args[4..])?).await
}

pub(in crate::resp) async fn zrevrange(scope: CommandScope, args: Args) -> CommandResult {
    range(&scope, &args, RangeOptions::parse(Some(RangeKind::Rank), true, &args[4..])?).await
}

pub(in crate::resp) async fn zrangebyscore(scope: CommandScope, args: Args) -> CommandResult {
    range(&scope, &args, RangeOptions::parse(Some(RangeKind::Score), false, &args[4..])?).await
}

pub(in crate::resp) async fn zrevrangebyscore(scope: CommandScope, args: Args) -> CommandResult {
    range(&scope, &args, RangeOptions::parse(Some(RangeKind::Score), true, &args[4..])?).await
}

pub(in crate::resp) async fn zrangebylex(scope: CommandScope, args: Args) -> CommandResult {
    range(&scope, &args, RangeOptions::parse(Some(RangeKind::Member), false, &args[4..])?).await
}

pub(in crate::resp) async fn zrevrangebylex(scope: CommandScope, args: Args) -> CommandResult {
    range(&scope, &args, RangeOptions::parse(Some(RangeKind::Member), true, &args[4..])?).await
}

pub(in crate::resp) async fn zcount(scope: CommandScope, args: Args) -> CommandResult {
    count(&scope, &args, RangeKind::Score).await
}

pub(in crate::resp) async fn zlexcount(scope: CommandScope, args: Args) -> CommandResult {
    count(&scope, &args, RangeKind::Member).await
}

async fn count(scope: &CommandScope, args: &Args, kind: RangeKind) -> CommandResult {
    let bounds = Bounds::parse(kind, &args[2], &args[3])?;
    Ok(Reply::count(bounds.indices(&read(scope, &args[1]).await?).len()))
}

pub(in crate::resp) fn zremrangebyrank(args: &[Bytes]) -> Parsed<'_> {
    remove(args, RangeKind::Rank)
}

pub(in crate::resp) fn zremrangebyscore(args: &[Bytes]) -> Parsed<'_> {
    remove(args, RangeKind::Score)
}

pub(in crate::resp) fn zremrangebylex(args: &[Bytes]) -> Parsed<'_> {
    remove(args, RangeKind::Member)
}

fn remove(args: &[Bytes], kind: RangeKind) -> Parsed<'_> {
    let bounds = Bounds::parse(kind, &args[2], &args[3])?;
    update(move |_, current| {
        let mut sorted = scored(current.value)?;
        let removed = sorted.drain(bounds.indices(&sorted)).count();
        let write = if removed > 0 { Write::Value(Value::SortedSet(sorted)) } else { Write::Nothing };
        Ok((write, Reply::count(removed)))
    })
}
