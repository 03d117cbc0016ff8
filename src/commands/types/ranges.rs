//! Commands on ranges of a sorted set: by rank, by score, or lexicographically by member.

use std::ops::Range;

use bytes::Bytes;
use dynamomini_collections::{EncodedValue, Member, Value, ValueKind, by_score};

use crate::args::{float, index_range, integer, is};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::scores::{Scored, members_reply, scored};
use crate::update::{KeyState, Parsed, UpdateContext, Write, update};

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
    fn indices(&self, sorted: &EncodedValue) -> Range<usize> {
        match self {
            Self::Rank(first, last) => index_range(*first, *last, sorted.len()),
            Self::Score([(min, min_exclusive), (max, max_exclusive)]) => sorted.indices_between(
                |Member { score, .. }| score < min || *min_exclusive && score == min,
                |Member { score, .. }| score < max || !max_exclusive && score == max,
            ),
            Self::Member([min, max]) => sorted.indices_between(
                |member| match min {
                    LexBound::First => false,
                    LexBound::Last => true,
                    LexBound::Inclusive(bound) => member.name < &bound[..],
                    LexBound::Exclusive(bound) => member.name <= &bound[..],
                },
                |member| match max {
                    LexBound::First => false,
                    LexBound::Last => true,
                    LexBound::Inclusive(bound) => member.name <= &bound[..],
                    LexBound::Exclusive(bound) => member.name < &bound[..],
                },
            ),
        }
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

fn range(args: &[Bytes], current: KeyState, options: RangeOptions) -> CommandResult {
    let with_scores = options.with_scores;
    Ok(members_reply(select(current, &args[2..4], options)?.into_iter(), with_scores))
}

/// Returns the members in a range. `ends` holds the two bounds.
fn select(current: KeyState, ends: &[Bytes], options: RangeOptions) -> Result<Vec<Scored>, CommandError> {
    let RangeOptions { kind, reversed, limit, .. } = options;
    // A reversed score or lexicographic range lists its upper bound first. Reversed ranks count from the end instead.
    let swapped = reversed && kind != RangeKind::Rank;
    let (first, last) = if swapped { (&ends[1], &ends[0]) } else { (&ends[0], &ends[1]) };
    let bounds = Bounds::parse(kind, first, last)?;

    let sorted = current.collection(ValueKind::SortedSet)?;
    let mut indices = bounds.indices(&sorted);
    if reversed && kind == RangeKind::Rank {
        indices = sorted.len() - indices.end..sorted.len() - indices.start;
    }

    let (offset, count) = limit.unwrap_or((0, -1));
    let offset = usize::try_from(offset).unwrap_or(usize::MAX).min(indices.len());
    let count = usize::try_from(count).unwrap_or(usize::MAX).min(indices.len() - offset);
    let start = if reversed { indices.end - offset - count } else { indices.start + offset };
    let mut selected: Vec<Scored> =
        sorted.members_at(start..start + count).map(|member| scored(&sorted, member)).collect();
    if reversed {
        selected.reverse();
    }
    Ok(selected)
}

pub(crate) fn zrangestore(args: &[Bytes], mut sources: Vec<KeyState>) -> Result<Value, CommandError> {
    let options = RangeOptions::parse(None, false, &args[5..])?;
    if options.with_scores {
        return Err(CommandError::SYNTAX);
    }
    let mut members = select(sources.pop().unwrap_or_default(), &args[3..5], options)?;
    members.sort_by(by_score);
    Ok(Value::SortedSet(members))
}

pub(crate) fn zrange(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    range(args, current, RangeOptions::parse(None, false, &args[4..])?)
}

pub(crate) fn zrevrange(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    range(args, current, RangeOptions::parse(Some(RangeKind::Rank), true, &args[4..])?)
}

pub(crate) fn zrangebyscore(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    range(args, current, RangeOptions::parse(Some(RangeKind::Score), false, &args[4..])?)
}

pub(crate) fn zrevrangebyscore(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    range(args, current, RangeOptions::parse(Some(RangeKind::Score), true, &args[4..])?)
}

pub(crate) fn zrangebylex(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    range(args, current, RangeOptions::parse(Some(RangeKind::Member), false, &args[4..])?)
}

pub(crate) fn zrevrangebylex(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    range(args, current, RangeOptions::parse(Some(RangeKind::Member), true, &args[4..])?)
}

pub(crate) fn zcount(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    count(args, current, RangeKind::Score)
}

pub(crate) fn zlexcount(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    count(args, current, RangeKind::Member)
}

fn count(args: &[Bytes], current: KeyState, kind: RangeKind) -> CommandResult {
    let bounds = Bounds::parse(kind, &args[2], &args[3])?;
    Ok(Reply::count(bounds.indices(&current.collection(ValueKind::SortedSet)?).len()))
}

pub(crate) fn zremrangebyrank(args: &[Bytes]) -> Parsed<'_> {
    remove(args, RangeKind::Rank)
}

pub(crate) fn zremrangebyscore(args: &[Bytes]) -> Parsed<'_> {
    remove(args, RangeKind::Score)
}

pub(crate) fn zremrangebylex(args: &[Bytes]) -> Parsed<'_> {
    remove(args, RangeKind::Member)
}

fn remove(args: &[Bytes], kind: RangeKind) -> Parsed<'_> {
    let bounds = Bounds::parse(kind, &args[2], &args[3])?;
    update(move |_, current| {
        let sorted = current.collection(ValueKind::SortedSet)?;
        let indices = bounds.indices(&sorted);
        let (removed, mut edit) = (Reply::count(indices.len()), sorted.edit());
        edit.remove(sorted.span(indices));
        Ok((Write::edit(edit), removed))
    })
}
