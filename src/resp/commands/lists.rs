//! Commands on lists.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::model::collection::{EncodedValue, Value, ValueKind};
use crate::resp::args::{index_range, integer, is, parse_count};
use crate::resp::parse::Args;
use crate::resp::reply::{CommandError, CommandResult, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::unsupported;
use crate::resp::update::{Parsed, Write, update};

pub(super) fn elements(value: Option<EncodedValue>) -> Result<Vec<Bytes>, CommandError> {
    match value.map(|value| value.read()) {
        None => Ok(Vec::new()),
        Some(Value::List(elements)) => Ok(elements),
        Some(_) => Err(CommandError::WRONG_TYPE),
    }
}

async fn read(scope: &CommandScope, key: &Bytes) -> Result<Vec<Bytes>, CommandError> {
    elements(scope.read(key).await?.value)
}

/// An end of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Left,
    Right,
}

/// Removes up to `count` elements from one end of a list.
pub(super) fn pop_from_end(list: &mut Vec<Bytes>, end: End, count: usize) -> Vec<Bytes> {
    let count = count.min(list.len());
    match end {
        End::Left => list.drain(..count).collect(),
        End::Right => list.drain(list.len() - count..).rev().collect(),
    }
}

/// Resolves a list index, where a negative index counts from the end. Returns `None` if it is out of range.
fn resolve_index(index: i64, length: usize) -> Option<usize> {
    let length = i64::try_from(length).ok()?;
    let index = if index < 0 { index.checked_add(length)? } else { index };
    usize::try_from(index).ok().filter(|_| index < length)
}

pub(in crate::resp) fn lpush(args: &[Bytes]) -> Parsed<'_> {
    push(args, End::Left, true)
}

pub(in crate::resp) fn rpush(args: &[Bytes]) -> Parsed<'_> {
    push(args, End::Right, true)
}

pub(in crate::resp) fn lpushx(args: &[Bytes]) -> Parsed<'_> {
    push(args, End::Left, false)
}

pub(in crate::resp) fn rpushx(args: &[Bytes]) -> Parsed<'_> {
    push(args, End::Right, false)
}

fn push(args: &[Bytes], end: End, creates: bool) -> Parsed<'_> {
    update(move |_, current| {
        if current.value.is_none() && !creates {
            return Ok((Write::Nothing, Reply::Integer(0)));
        }

        let mut list = VecDeque::from(elements(current.value)?);
        for element in &args[2..] {
            match end {
                End::Left => list.push_front(element.clone()),
                End::Right => list.push_back(element.clone()),
            }
        }
        let length = Reply::count(list.len());
        Ok((Write::Value(Value::List(list.into())), length))
    })
}

pub(in crate::resp) fn lpop(args: &[Bytes]) -> Parsed<'_> {
    pop(args, End::Left, "lpop")
}

pub(in crate::resp) fn rpop(args: &[Bytes]) -> Parsed<'_> {
    pop(args, End::Right, "rpop")
}

fn pop<'a>(args: &'a [Bytes], end: End, name: &str) -> Parsed<'a> {
    let count = match &args[2..] {
        [] => None,
        [count] => Some(parse_count(count)?),
        _ => return Err(CommandError::err(format!("wrong number of arguments for '{name}' command"))),
    };

    update(move |_, current| {
        if current.value.is_none() {
            return Ok((Write::Nothing, if count.is_some() { Reply::NullArray } else { Reply::Null }));
        }

        let mut list = elements(current.value)?;
        let popped = pop_from_end(&mut list, end, count.unwrap_or(1));
        let write = if popped.is_empty() { Write::Nothing } else { Write::Value(Value::List(list)) };
        let reply =
            if count.is_some() { Reply::bulk_array(popped) } else { Reply::bulk_or_null(popped.into_iter().next()) };
        Ok((write, reply))
    })
}

pub(in crate::resp) fn rpoplpush(args: &[Bytes]) -> Parsed<'_> {
    rotate(args, End::Right, End::Left)
}

pub(in crate::resp) fn lmove(args: &[Bytes]) -> Parsed<'_> {
    let end = |arg: &Bytes| match () {
        () if is(arg, "left") => Ok(End::Left),
        () if is(arg, "right") => Ok(End::Right),
        () => Err(CommandError::SYNTAX),
    };
    rotate(args, end(&args[3])?, end(&args[4])?)
}

/// Moves an element between the ends of one list. Two different keys are rejected, because that would need two writes.
fn rotate(args: &[Bytes], from: End, to: End) -> Parsed<'_> {
    if args[1] != args[2] {
        return Err(unsupported::error(&args[0]));
    }

    update(move |_, current| {
        let mut list = elements(current.value)?;
        let Some(element) = pop_from_end(&mut list, from, 1).pop() else { return Ok((Write::Nothing, Reply::Null)) };
        match to {
            End::Left => list.insert(0, element.clone()),
            End::Right => list.push(element.clone()),
        }
        Ok((Write::Value(Value::List(list)), Reply::Bulk(element)))
    })
}

pub(in crate::resp) async fn llen(scope: CommandScope, args: Args) -> CommandResult {
    Ok(Reply::count(scope.read_typed(&args[1], ValueKind::List).await?.map_or(0, |list| list.len())))
}

pub(in crate::resp) async fn lrange(scope: CommandScope, args: Args) -> CommandResult {
    let (first, last) = (integer(&args[2])?, integer(&args[3])?);
    let mut list = read(&scope, &args[1]).await?;
    let range = index_range(first, last, list.len());
    Ok(Reply::bulk_array(list.drain(range)))
}

pub(in crate::resp) async fn lindex(scope: CommandScope, args: Args) -> CommandResult {
    let Some(list) = scope.read_typed(&args[1], ValueKind::List).await? else { return Ok(Reply::Null) };
    let index = resolve_index(integer(&args[2])?, list.len());
    Ok(Reply::bulk_or_null(index.and_then(|index| list.members().nth(index)).map(|element| list.part(element.name))))
}

pub(in crate::resp) fn lset(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        if current.value.is_none() {
            return Err(CommandError::NO_SUCH_KEY);
        }

        let mut list = elements(current.value)?;
        let index = resolve_index(integer(&args[2])?, list.len()).ok_or(CommandError::OUT_OF_RANGE)?;
        list[index] = args[3].clone();
        Ok((Write::Value(Value::List(list)), Reply::OK))
    })
}

pub(in crate::resp) fn lrem(args: &[Bytes]) -> Parsed<'_> {
    let count = integer(&args[2])?;
    update(move |_, current| {
        let mut list = elements(current.value)?;
        let max_removed =
            if count == 0 { usize::MAX } else { usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX) };
        let mut removed = 0;
        let mut keep = |element: &Bytes| {
            let remove = removed < max_removed && *element == args[3];
            removed += usize::from(remove);
            !remove
        };

        if count < 0 {
            list.reverse();
            list.retain(&mut keep);
            list.reverse();
        } else {
            list.retain(&mut keep);
        }

        let write = if removed > 0 { Write::Value(Value::List(list)) } else { Write::Nothing };
        Ok((write, Reply::count(removed)))
    })
}

pub(in crate::resp) fn ltrim(args: &[Bytes]) -> Parsed<'_> {
    let (first, last) = (integer(&args[2])?, integer(&args[3])?);
    update(move |_, current| {
        if current.value.is_none() {
            return Ok((Write::Nothing, Reply::OK));
        }

        let mut list = elements(current.value)?;
        let range = index_range(first, last, list.len());
        let kept: Vec<Bytes> = list.drain(range).collect();
        Ok((Write::Value(Value::List(kept)), Reply::OK))
    })
}

pub(in crate::resp) fn linsert(args: &[Bytes]) -> Parsed<'_> {
    let offset = match () {
        () if is(&args[2], "before") => 0,
        () if is(&args[2], "after") => 1,
        () => return Err(CommandError::SYNTAX),
    };

    update(move |_, current| {
        if current.value.is_none() {
            return Ok((Write::Nothing, Reply::Integer(0)));
        }

        let mut list = elements(current.value)?;
        let Some(index) = list.iter().position(|element| *element == args[3]) else {
            return Ok((Write::Nothing, Reply::Integer(-1)));
        };
        list.insert(index + offset, args[4].clone());
        let length = Reply::count(list.len());
        Ok((Write::Value(Value::List(list)), length))
    })
}

/// The options of `LPOS`.
struct LposOptions {
    rank: i64,
    count: Option<usize>,
    max_len: usize,
}

impl LposOptions {
    fn parse(mut args: &[Bytes]) -> Result<Self, CommandError> {
        let mut options = Self { rank: 1, count: None, max_len: usize::MAX };
        let number = |arg: &Bytes, option: &str| {
            let number = integer(arg).ok().and_then(|number| usize::try_from(number).ok());
            number.ok_or_else(|| CommandError::err(format!("{option} can't be negative")))
        };

        while let [name, value, rest @ ..] = args {
            match () {
                () if is(name, "rank") => {
                    options.rank = integer(value)?;
                    if options.rank == 0 {
                        return Err(CommandError::from_static(
                            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
                        ));
                    }
                }
                () if is(name, "count") => options.count = Some(number(value, "COUNT")?),
                () if is(name, "maxlen") => {
                    options.max_len =
                        Some(number(value, "MAXLEN")?).filter(|max_len| *max_len > 0).unwrap_or(usize::MAX)
                }
                () => return Err(CommandError::SYNTAX),
            }
            args = rest;
        }
        if args.is_empty() { Ok(options) } else { Err(CommandError::SYNTAX) }
    }
}

pub(in crate::resp) async fn lpos(scope: CommandScope, args: Args) -> CommandResult {
    let LposOptions { rank, count, max_len } = LposOptions::parse(&args[3..])?;
    let list = read(&scope, &args[1]).await?;

    // `i64::MIN` has no absolute value, and Redis skips no matches for it.
    let skipped = rank.checked_abs().and_then(|rank| usize::try_from(rank - 1).ok()).unwrap_or(0);
    let limit = match count {
        None => 1,
        Some(0) => usize::MAX,
        Some(count) => count,
    };

    let is_match = |index: &usize| list[*index] == args[2];
    let indices: Vec<usize> = if rank > 0 {
        (0..list.len()).take(max_len).filter(is_match).skip(skipped).take(limit).collect()
    } else {
        (0..list.len()).rev().take(max_len).filter(is_match).skip(skipped).take(limit).collect()
    };

    Ok(match count {
        None => indices.first().map_or(Reply::Null, |index| Reply::count(*index)),
        Some(_) => Reply::Array(indices.into_iter().map(Reply::count).collect()),
    })
}
