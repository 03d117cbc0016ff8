//! Commands on lists.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::model::collection::{EncodedValue, Value, ValueKind};
use crate::resp::parse::Words;
use crate::resp::refusals;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};
use crate::resp::words::{amount, integer, is, span};

pub(super) fn elements(value: Option<EncodedValue>) -> Result<Vec<Bytes>, Refusal> {
    match value.map(|value| value.read()) {
        None => Ok(Vec::new()),
        Some(Value::List(elements)) => Ok(elements),
        Some(_) => Err(Refusal::WRONG_TYPE),
    }
}

async fn read(scope: &CommandScope, key: &Bytes) -> Result<Vec<Bytes>, Refusal> {
    elements(scope.read(key).await?.value)
}

/// An end of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Left,
    Right,
}

/// Takes so many elements from an end, if there are as many.
pub(super) fn take(all: &mut Vec<Bytes>, end: End, wanted: usize) -> Vec<Bytes> {
    let wanted = wanted.min(all.len());
    match end {
        End::Left => all.drain(..wanted).collect(),
        End::Right => all.drain(all.len() - wanted..).rev().collect(),
    }
}

/// A place counted from the beginning, or from the end where it is below zero.
fn place(at: i64, length: usize) -> Option<usize> {
    let length = i64::try_from(length).ok()?;
    let at = if at < 0 { at.checked_add(length)? } else { at };
    usize::try_from(at).ok().filter(|_| at < length)
}

pub(in crate::resp) fn lpush(words: &[Bytes]) -> Parsed<'_> {
    push(words, End::Left, true)
}

pub(in crate::resp) fn rpush(words: &[Bytes]) -> Parsed<'_> {
    push(words, End::Right, true)
}

pub(in crate::resp) fn lpushx(words: &[Bytes]) -> Parsed<'_> {
    push(words, End::Left, false)
}

pub(in crate::resp) fn rpushx(words: &[Bytes]) -> Parsed<'_> {
    push(words, End::Right, false)
}

fn push(words: &[Bytes], end: End, creates: bool) -> Parsed<'_> {
    update(move |_, current| {
        if current.value.is_none() && !creates {
            return Ok((Write::Nothing, Reply::Integer(0)));
        }

        let mut all = VecDeque::from(elements(current.value)?);
        for element in &words[2..] {
            match end {
                End::Left => all.push_front(element.clone()),
                End::Right => all.push_back(element.clone()),
            }
        }
        let length = Reply::count(all.len());
        Ok((Write::Value(Value::List(all.into())), length))
    })
}

pub(in crate::resp) fn lpop(words: &[Bytes]) -> Parsed<'_> {
    pop(words, End::Left, "lpop")
}

pub(in crate::resp) fn rpop(words: &[Bytes]) -> Parsed<'_> {
    pop(words, End::Right, "rpop")
}

fn pop<'a>(words: &'a [Bytes], end: End, name: &str) -> Parsed<'a> {
    let count = match &words[2..] {
        [] => None,
        [count] => Some(amount(count)?),
        _ => return Err(Refusal::err(format!("wrong number of arguments for '{name}' command"))),
    };

    update(move |_, current| {
        if current.value.is_none() {
            return Ok((Write::Nothing, if count.is_some() { Reply::NullArray } else { Reply::Null }));
        }

        let mut all = elements(current.value)?;
        let popped = take(&mut all, end, count.unwrap_or(1));
        let write = if popped.is_empty() { Write::Nothing } else { Write::Value(Value::List(all)) };
        let answer = if count.is_some() { Reply::all(popped) } else { Reply::maybe(popped.into_iter().next()) };
        Ok((write, answer))
    })
}

pub(in crate::resp) fn rpoplpush(words: &[Bytes]) -> Parsed<'_> {
    carry(words, End::Right, End::Left)
}

pub(in crate::resp) fn lmove(words: &[Bytes]) -> Parsed<'_> {
    let end = |word: &Bytes| match () {
        () if is(word, "left") => Ok(End::Left),
        () if is(word, "right") => Ok(End::Right),
        () => Err(Refusal::SYNTAX),
    };
    carry(words, end(&words[3])?, end(&words[4])?)
}

/// Carries an element from one end of a list to the other. To another list it would take two writes.
fn carry(words: &[Bytes], from: End, to: End) -> Parsed<'_> {
    if words[1] != words[2] {
        return Err(refusals::refuse(&words[0]));
    }

    update(move |_, current| {
        let mut all = elements(current.value)?;
        let Some(element) = take(&mut all, from, 1).pop() else { return Ok((Write::Nothing, Reply::Null)) };
        match to {
            End::Left => all.insert(0, element.clone()),
            End::Right => all.push(element.clone()),
        }
        Ok((Write::Value(Value::List(all)), Reply::Bulk(element)))
    })
}

pub(in crate::resp) async fn llen(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::count(scope.find(&words[1], ValueKind::List).await?.map_or(0, |all| all.len())))
}

pub(in crate::resp) async fn lrange(scope: CommandScope, words: Words) -> Answer {
    let (first, last) = (integer(&words[2])?, integer(&words[3])?);
    let mut all = read(&scope, &words[1]).await?;
    let range = span(first, last, all.len());
    Ok(Reply::all(all.drain(range)))
}

pub(in crate::resp) async fn lindex(scope: CommandScope, words: Words) -> Answer {
    let Some(all) = scope.find(&words[1], ValueKind::List).await? else { return Ok(Reply::Null) };
    let at = place(integer(&words[2])?, all.len());
    Ok(Reply::maybe(at.and_then(|at| all.members().nth(at)).map(|element| all.part(element.name))))
}

pub(in crate::resp) fn lset(words: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        if current.value.is_none() {
            return Err(Refusal::NO_SUCH_KEY);
        }

        let mut all = elements(current.value)?;
        let at = place(integer(&words[2])?, all.len()).ok_or(Refusal::OUT_OF_RANGE)?;
        all[at] = words[3].clone();
        Ok((Write::Value(Value::List(all)), Reply::OK))
    })
}

pub(in crate::resp) fn lrem(words: &[Bytes]) -> Parsed<'_> {
    let count = integer(&words[2])?;
    update(move |_, current| {
        let mut all = elements(current.value)?;
        let most = if count == 0 { usize::MAX } else { usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX) };
        let mut removed = 0;
        let mut stays = |element: &Bytes| {
            let goes = removed < most && *element == words[3];
            removed += usize::from(goes);
            !goes
        };

        if count < 0 {
            all.reverse();
            all.retain(&mut stays);
            all.reverse();
        } else {
            all.retain(&mut stays);
        }

        let write = if removed > 0 { Write::Value(Value::List(all)) } else { Write::Nothing };
        Ok((write, Reply::count(removed)))
    })
}

pub(in crate::resp) fn ltrim(words: &[Bytes]) -> Parsed<'_> {
    let (first, last) = (integer(&words[2])?, integer(&words[3])?);
    update(move |_, current| {
        if current.value.is_none() {
            return Ok((Write::Nothing, Reply::OK));
        }

        let mut all = elements(current.value)?;
        let range = span(first, last, all.len());
        let kept: Vec<Bytes> = all.drain(range).collect();
        Ok((Write::Value(Value::List(kept)), Reply::OK))
    })
}

pub(in crate::resp) fn linsert(words: &[Bytes]) -> Parsed<'_> {
    let after = match () {
        () if is(&words[2], "before") => 0,
        () if is(&words[2], "after") => 1,
        () => return Err(Refusal::SYNTAX),
    };

    update(move |_, current| {
        if current.value.is_none() {
            return Ok((Write::Nothing, Reply::Integer(0)));
        }

        let mut all = elements(current.value)?;
        let Some(at) = all.iter().position(|element| *element == words[3]) else {
            return Ok((Write::Nothing, Reply::Integer(-1)));
        };
        all.insert(at + after, words[4].clone());
        let length = Reply::count(all.len());
        Ok((Write::Value(Value::List(all)), length))
    })
}

/// What `LPOS` is asked for beside the element.
struct Wanted {
    rank: i64,
    count: Option<usize>,
    most: usize,
}

impl Wanted {
    fn read(mut words: &[Bytes]) -> Result<Self, Refusal> {
        let mut wanted = Self { rank: 1, count: None, most: usize::MAX };
        let number = |word: &Bytes, what: &str| {
            let number = integer(word).ok().and_then(|number| usize::try_from(number).ok());
            number.ok_or_else(|| Refusal::err(format!("{what} can't be negative")))
        };

        while let [name, value, rest @ ..] = words {
            match () {
                () if is(name, "rank") => {
                    wanted.rank = integer(value)?;
                    if wanted.rank == 0 {
                        return Err(Refusal::of(
                            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
                        ));
                    }
                }
                () if is(name, "count") => wanted.count = Some(number(value, "COUNT")?),
                () if is(name, "maxlen") => {
                    wanted.most = Some(number(value, "MAXLEN")?).filter(|most| *most > 0).unwrap_or(usize::MAX)
                }
                () => return Err(Refusal::SYNTAX),
            }
            words = rest;
        }
        if words.is_empty() { Ok(wanted) } else { Err(Refusal::SYNTAX) }
    }
}

pub(in crate::resp) async fn lpos(scope: CommandScope, words: Words) -> Answer {
    let Wanted { rank, count, most } = Wanted::read(&words[3..])?;
    let all = read(&scope, &words[1]).await?;

    // The lowest number has no positive one beside it, and Redis skips nothing for it.
    let skipped = rank.checked_abs().and_then(|rank| usize::try_from(rank - 1).ok()).unwrap_or(0);
    let wanted = match count {
        None => 1,
        Some(0) => usize::MAX,
        Some(count) => count,
    };

    let fits = |at: &usize| all[*at] == words[2];
    let places: Vec<usize> = if rank > 0 {
        (0..all.len()).take(most).filter(fits).skip(skipped).take(wanted).collect()
    } else {
        (0..all.len()).rev().take(most).filter(fits).skip(skipped).take(wanted).collect()
    };

    Ok(match count {
        None => places.first().map_or(Reply::Null, |at| Reply::count(*at)),
        Some(_) => Reply::Array(places.into_iter().map(Reply::count).collect()),
    })
}
