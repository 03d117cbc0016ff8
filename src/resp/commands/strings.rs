//! Commands on strings, the numbers in them among those.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use bytes::BytesMut;

use crate::collection::Stored;
use crate::collection::Value;
use crate::limits;
use crate::resp::ask::CommandScope;
use crate::resp::ask::Held;
use crate::resp::ask::Life;
use crate::resp::ask::Write;
use crate::resp::commands::expiry::Span;
use crate::resp::decimal;
use crate::resp::parse::Words;
use crate::resp::reply::Answer;
use crate::resp::reply::Refusal;
use crate::resp::reply::Reply;
use crate::resp::words::float;
use crate::resp::words::integer;
use crate::resp::words::is;
use crate::resp::words::span;

const TOO_LONG: Refusal = Refusal::of("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

/// The string that a key holds.
pub(super) fn string(value: Option<Stored>) -> Result<Option<Bytes>, Refusal> {
    value.map(|value| value.into_string().ok_or(Refusal::WRONG_TYPE)).transpose()
}

pub(in crate::resp) async fn get(ask: CommandScope, words: Words) -> Answer {
    Ok(Reply::maybe(string(ask.read(&words[1]).await?.value)?))
}

pub(in crate::resp) async fn strlen(ask: CommandScope, words: Words) -> Answer {
    Ok(Reply::count(string(ask.read(&words[1]).await?.value)?.map_or(0, |bytes| bytes.len())))
}

pub(in crate::resp) async fn getrange(ask: CommandScope, words: Words) -> Answer {
    let (first, last) = (integer(&words[2])?, integer(&words[3])?);
    let bytes = string(ask.read(&words[1]).await?.value)?.unwrap_or_default();
    let part = part(first, last, bytes.len());
    Ok(Reply::Bulk(bytes.slice(part)))
}

/// A part of a string. As in Redis, a last place before the beginning is the first one, but of two places from the end
/// in the wrong order nothing is taken.
pub(super) fn part(first: i64, last: i64, length: usize) -> Range<usize> {
    let is_before = last < 0 && last.saturating_add(i64::try_from(length).unwrap_or(i64::MAX)) < 0;
    if first < 0 && last < 0 && first > last { 0..0 } else { span(first, if is_before { 0 } else { last }, length) }
}

pub(in crate::resp) async fn mget(ask: CommandScope, words: Words) -> Answer {
    let held = ask.read_all(&words[1..]).await?;
    // What is no string is as good as missing.
    Ok(Reply::Array(held.into_iter().map(|held| Reply::maybe(string(held.value).unwrap_or(None))).collect()))
}

/// What is asked of a `SET` beside the value.
#[derive(Debug, Default)]
struct SetOptions {
    only_if: Option<OnlyIf>,
    answers_old: bool,
    keeps_life: bool,
    /// In which way the value's life is told, and how much it is.
    life: Option<(Span, Bytes)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnlyIf {
    Absent,
    Present,
}

impl SetOptions {
    fn read(mut words: &[Bytes]) -> Result<Self, Refusal> {
        let mut options = Self::default();
        while let [word, rest @ ..] = words {
            words = rest;
            let condition =
                if is(word, "nx") { Some(OnlyIf::Absent) } else { is(word, "xx").then_some(OnlyIf::Present) };
            if let Some(condition) = condition {
                if options.only_if.is_some_and(|other| other != condition) {
                    return Err(Refusal::SYNTAX);
                }
                options.only_if = Some(condition);
            } else if is(word, "get") {
                options.answers_old = true;
            } else if is(word, "keepttl") && options.life.is_none() {
                options.keeps_life = true;
            } else if let (Some(span), [amount, rest @ ..], false) = (Span::named(word), rest, options.keeps_life)
                && options.life.as_ref().is_none_or(|(before, _)| *before == span)
            {
                options.life = Some((span, amount.clone()));
                words = rest;
            } else {
                return Err(Refusal::SYNTAX);
            }
        }
        Ok(options)
    }
}

pub(in crate::resp) async fn set(ask: CommandScope, words: Words) -> Answer {
    let key = &words[1];
    let value = &words[2];
    let options = SetOptions::read(&words[3..])?;
    let life = options.life.as_ref().map(|(span, amount)| span.life(&ask, amount, "set"));
    let life = life.transpose()?.unwrap_or(Life::Usual);

    match options {
        SetOptions { only_if: None, answers_old: false, keeps_life: false, .. } => {
            ask.set(key, Value::String(value.clone()), life).await?;
            Ok(Reply::OK)
        }
        SetOptions { only_if: Some(OnlyIf::Absent), answers_old: false, keeps_life: false, .. } => {
            let created = ask.create(key, Value::String(value.clone()), life).await?;
            Ok(if created { Reply::OK } else { Reply::Null })
        }
        options => change_to(&ask, key, value, life, &options).await,
    }
}

/// A `SET` that depends on what the key holds.
async fn change_to(ask: &CommandScope, key: &Bytes, value: &Bytes, life: Life, options: &SetOptions) -> Answer {
    let answer = ask.change(key, |held| {
        let done = match options.only_if {
            None => true,
            Some(OnlyIf::Absent) => held.value.is_none(),
            Some(OnlyIf::Present) => held.value.is_some(),
        };
        let life = if options.keeps_life { held.life() } else { life };

        let answer = match (options.answers_old, done) {
            (true, _) => Reply::maybe(string(held.value)?),
            (false, true) => Reply::OK,
            (false, false) => Reply::Null,
        };

        let write = if done { Write::Lasting(Value::String(value.clone()), life) } else { Write::Nothing };
        Ok((write, answer))
    });
    answer.await
}

pub(in crate::resp) async fn setnx(ask: CommandScope, words: Words) -> Answer {
    let created = ask.create(&words[1], Value::String(words[2].clone()), Life::Usual).await?;
    Ok(Reply::yes(created))
}

pub(in crate::resp) async fn setex(ask: CommandScope, words: Words) -> Answer {
    set_for(&ask, &words, Span::Seconds, "setex").await
}

pub(in crate::resp) async fn psetex(ask: CommandScope, words: Words) -> Answer {
    set_for(&ask, &words, Span::Millis, "psetex").await
}

async fn set_for(ask: &CommandScope, words: &Words, span: Span, name: &str) -> Answer {
    let life = span.life(ask, &words[2], name)?;
    ask.set(&words[1], Value::String(words[3].clone()), life).await?;
    Ok(Reply::OK)
}

pub(in crate::resp) async fn mset(ask: CommandScope, words: Words) -> Answer {
    if words.len().is_multiple_of(2) {
        return Err(Refusal::of("ERR wrong number of arguments for 'mset' command"));
    }

    // Of a key that is named twice the last value stays.
    let mut pairs = BTreeMap::new();
    for pair in words[1..].chunks(2) {
        pairs.insert(pair[0].clone(), Some(Value::String(pair[1].clone()).encode()?));
    }
    ask.replace_all(pairs.into_iter().collect()).await?;
    Ok(Reply::OK)
}

pub(in crate::resp) async fn msetnx(ask: CommandScope, words: Words) -> Answer {
    if words.len().is_multiple_of(2) {
        return Err(Refusal::of("ERR wrong number of arguments for 'msetnx' command"));
    }
    if words[1..].chunks(2).any(|pair| pair[0] != words[1]) {
        return Err(Refusal::of(
            "ERR MSETNX takes one key here: several keys have different owners, and no write covers them all; use SET with NX for each",
        ));
    }

    // Of a key that is named twice the last value stays.
    let value = words[words.len() - 1].clone();
    Ok(Reply::yes(ask.create(&words[1], Value::String(value), Life::Usual).await?))
}

pub(in crate::resp) async fn getset(ask: CommandScope, words: Words) -> Answer {
    let options = SetOptions { answers_old: true, ..SetOptions::default() };
    change_to(&ask, &words[1], &words[2], Life::Usual, &options).await
}

pub(in crate::resp) async fn getdel(ask: CommandScope, words: Words) -> Answer {
    let answer = ask.change(&words[1], |held| match string(held.value)? {
        Some(bytes) => Ok((Write::Delete, Reply::Bulk(bytes))),
        None => Ok((Write::Nothing, Reply::Null)),
    });
    answer.await
}

pub(in crate::resp) async fn getex(ask: CommandScope, words: Words) -> Answer {
    let span = match &words[2..] {
        [] => return get(ask, words).await,
        [word] if is(word, "persist") => None,
        [word, _] => Some(Span::named(word).ok_or(Refusal::SYNTAX)?),
        _ => return Err(Refusal::SYNTAX),
    };

    let answer = ask.change(&words[1], |held| {
        let Some(bytes) = string(held.value)? else { return Ok((Write::Nothing, Reply::Null)) };
        let life = span.map_or(Ok(Life::Endless), |span| span.life(&ask, &words[3], "getex"))?;
        Ok((Write::Same(life), Reply::Bulk(bytes)))
    });
    answer.await
}

pub(in crate::resp) async fn append(ask: CommandScope, words: Words) -> Answer {
    let answer = ask.change(&words[1], |held| {
        let old = string(held.value)?.unwrap_or_default();
        if old.len() + words[2].len() > limits::VALUE_MAX {
            return Err(TOO_LONG);
        }

        let new = Bytes::from([&old[..], &words[2]].concat());
        let length = Reply::count(new.len());
        // As in Redis, to append nothing makes an empty string where there was none.
        Ok((Write::Value(Value::String(new)), length))
    });
    answer.await
}

pub(in crate::resp) async fn setrange(ask: CommandScope, words: Words) -> Answer {
    let offset = usize::try_from(integer(&words[2])?).map_err(|_| Refusal::of("ERR offset is out of range"))?;
    let part = &words[3];

    let answer = ask.change(&words[1], |held| {
        let old = string(held.value)?;
        if part.is_empty() {
            return Ok((Write::Nothing, Reply::count(old.map_or(0, |old| old.len()))));
        }

        let end = offset.checked_add(part.len()).filter(|end| *end <= limits::VALUE_MAX).ok_or(TOO_LONG)?;
        let old = old.unwrap_or_default();
        let mut new = BytesMut::zeroed(old.len().max(end));
        new[..old.len()].copy_from_slice(&old);
        new[offset..end].copy_from_slice(part);
        let length = Reply::count(new.len());
        Ok((Write::Value(Value::String(new.freeze())), length))
    });
    answer.await
}

pub(in crate::resp) async fn incr(ask: CommandScope, words: Words) -> Answer {
    add(&ask, &words[1], 1).await
}

pub(in crate::resp) async fn decr(ask: CommandScope, words: Words) -> Answer {
    add(&ask, &words[1], -1).await
}

pub(in crate::resp) async fn incrby(ask: CommandScope, words: Words) -> Answer {
    add(&ask, &words[1], integer(&words[2])?).await
}

pub(in crate::resp) async fn decrby(ask: CommandScope, words: Words) -> Answer {
    let by = integer(&words[2])?.checked_neg().ok_or(Refusal::of("ERR decrement would overflow"))?;
    add(&ask, &words[1], by).await
}

async fn add(ask: &CommandScope, key: &Bytes, by: i64) -> Answer {
    let answer = ask.change(key, |held: Held| {
        let sum = sum(string(held.value)?.as_deref(), by)?;
        Ok((Write::Value(Value::String(sum.to_string().into())), Reply::Integer(sum)))
    });
    answer.await
}

/// A number with something added to it; what is not there is 0.
pub(in crate::resp) fn sum(old: Option<&[u8]>, by: i64) -> Result<i64, Refusal> {
    let old = old.map_or(Ok(0), integer)?;
    old.checked_add(by).ok_or(Refusal::of("ERR increment or decrement would overflow"))
}

pub(in crate::resp) async fn incrbyfloat(ask: CommandScope, words: Words) -> Answer {
    let answer = ask.change(&words[1], |held: Held| {
        let sum = float_sum(string(held.value)?.as_deref(), &words[2], Refusal::NOT_A_FLOAT)?;
        Ok((Write::Value(Value::String(sum.clone())), Reply::Bulk(sum)))
    });
    answer.await
}

/// The same with a fraction. `otherwise` is what is said when the old value is no number.
pub(in crate::resp) fn float_sum(old: Option<&[u8]>, by: &[u8], otherwise: Refusal) -> Result<Bytes, Refusal> {
    let old = old.unwrap_or(b"0");
    float(old).ok_or(otherwise)?;
    if float(by).ok_or(Refusal::NOT_A_FLOAT)?.is_infinite() {
        return Err(Refusal::of("ERR increment would produce NaN or Infinity"));
    }
    let text = |bytes| std::str::from_utf8(bytes).unwrap_or_default();
    let sum = decimal::sum(text(old), text(by));
    Ok(sum.ok_or(Refusal::of("ERR increment would produce NaN or Infinity"))?.into())
}
