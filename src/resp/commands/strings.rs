//! Commands on strings, the numbers in them among those.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::common::limits;
use crate::model::collection::{EncodedValue, Value};
use crate::resp::commands::expiry::Span;
use crate::resp::decimal;
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::{CommandScope, KeyWrite};
use crate::resp::update::{Parsed, Write, update};
use crate::resp::words::{float, integer, is, span};
use crate::wire::command::Expiry;

const TOO_LONG: Refusal = Refusal::of("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

/// The string that a key holds.
pub(super) fn string(value: Option<EncodedValue>) -> Result<Option<Bytes>, Refusal> {
    value.map(|value| value.into_string().ok_or(Refusal::WRONG_TYPE)).transpose()
}

pub(in crate::resp) async fn get(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::maybe(string(scope.read(&words[1]).await?.value)?))
}

pub(in crate::resp) async fn strlen(scope: CommandScope, words: Words) -> Answer {
    Ok(Reply::count(string(scope.read(&words[1]).await?.value)?.map_or(0, |bytes| bytes.len())))
}

pub(in crate::resp) async fn getrange(scope: CommandScope, words: Words) -> Answer {
    let (first, last) = (integer(&words[2])?, integer(&words[3])?);
    let bytes = string(scope.read(&words[1]).await?.value)?.unwrap_or_default();
    let part = part(first, last, bytes.len());
    Ok(Reply::Bulk(bytes.slice(part)))
}

/// A part of a string. As in Redis, a last place before the beginning is the first one, but of two places from the end
/// in the wrong order nothing is taken.
pub(super) fn part(first: i64, last: i64, length: usize) -> Range<usize> {
    let is_before = last < 0 && last.saturating_add(i64::try_from(length).unwrap_or(i64::MAX)) < 0;
    if first < 0 && last < 0 && first > last { 0..0 } else { span(first, if is_before { 0 } else { last }, length) }
}

pub(in crate::resp) async fn mget(scope: CommandScope, words: Words) -> Answer {
    let held = scope.read_all(&words[1..]).await?;
    // What is no string is as good as missing.
    Ok(Reply::Array(held.into_iter().map(|held| Reply::maybe(string(held.value).unwrap_or(None))).collect()))
}

/// What is asked of a `SET` beside the value.
#[derive(Debug, Default)]
struct SetOptions {
    only_if: Option<OnlyIf>,
    answers_old: bool,
    keeps_ttl: bool,
    /// The unit and the amount of the expiry option.
    ttl: Option<(Span, Bytes)>,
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
            } else if is(word, "keepttl") && options.ttl.is_none() {
                options.keeps_ttl = true;
            } else if let (Some(span), [amount, rest @ ..], false) = (Span::named(word), rest, options.keeps_ttl)
                && options.ttl.as_ref().is_none_or(|(before, _)| *before == span)
            {
                options.ttl = Some((span, amount.clone()));
                words = rest;
            } else {
                return Err(Refusal::SYNTAX);
            }
        }
        Ok(options)
    }

    fn expiry(&self, now_ms: u64) -> Result<Expiry, Refusal> {
        self.ttl.as_ref().map_or(Ok(Expiry::NamespaceDefault), |(span, amount)| span.expiry(now_ms, amount, "set"))
    }
}

/// Runs `SET`, as a plain write if its outcome does not depend on the current value.
pub(in crate::resp) async fn set(scope: CommandScope, words: Words) -> Answer {
    let key = &words[1];
    let value = Value::String(words[2].clone());
    let options = SetOptions::read(&words[3..])?;
    let expiry = options.expiry(scope.now_ms())?;

    match options {
        SetOptions { only_if: None, answers_old: false, keeps_ttl: false, .. } => {
            scope.set(key, value, expiry).await?;
            Ok(Reply::OK)
        }
        SetOptions { only_if: Some(OnlyIf::Absent), answers_old: false, keeps_ttl: false, .. } => {
            Ok(if scope.create(key, value, expiry).await? { Reply::OK } else { Reply::Null })
        }
        _ => scope.update(key, &words).await,
    }
}

pub(in crate::resp) fn set_update(words: &[Bytes]) -> Parsed<'_> {
    replace(&words[2], SetOptions::read(&words[3..])?)
}

fn replace(value: &Bytes, options: SetOptions) -> Parsed<'_> {
    update(move |context, current| {
        let applies = match options.only_if {
            None => true,
            Some(OnlyIf::Absent) => current.value.is_none(),
            Some(OnlyIf::Present) => current.value.is_some(),
        };
        let expiry = if options.keeps_ttl { current.expiry() } else { options.expiry(context.now_ms)? };

        let reply = match (options.answers_old, applies) {
            (true, _) => Reply::maybe(string(current.value)?),
            (false, true) => Reply::OK,
            (false, false) => Reply::Null,
        };

        let write = if applies { Write::Replace(Value::String(value.clone()), expiry) } else { Write::Nothing };
        Ok((write, reply))
    })
}

pub(in crate::resp) async fn setnx(scope: CommandScope, words: Words) -> Answer {
    let created = scope.create(&words[1], Value::String(words[2].clone()), Expiry::NamespaceDefault).await?;
    Ok(Reply::yes(created))
}

pub(in crate::resp) async fn setex(scope: CommandScope, words: Words) -> Answer {
    set_for(&scope, &words, Span::Seconds, "setex").await
}

pub(in crate::resp) async fn psetex(scope: CommandScope, words: Words) -> Answer {
    set_for(&scope, &words, Span::Millis, "psetex").await
}

async fn set_for(scope: &CommandScope, words: &Words, span: Span, name: &str) -> Answer {
    let expiry = span.expiry(scope.now_ms(), &words[2], name)?;
    scope.set(&words[1], Value::String(words[3].clone()), expiry).await?;
    Ok(Reply::OK)
}

pub(in crate::resp) async fn mset(scope: CommandScope, words: Words) -> Answer {
    if words.len().is_multiple_of(2) {
        return Err(Refusal::of("ERR wrong number of arguments for 'mset' command"));
    }

    // Of a key that is named twice the last value stays.
    let mut pairs = BTreeMap::new();
    for pair in words[1..].chunks(2) {
        pairs.insert(pair[0].clone(), Some(Value::String(pair[1].clone()).encode()?));
    }
    scope.write_all(pairs.into_iter().map(|(key, value)| KeyWrite { key, value }).collect()).await?;
    Ok(Reply::OK)
}

pub(in crate::resp) async fn msetnx(scope: CommandScope, words: Words) -> Answer {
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
    Ok(Reply::yes(scope.create(&words[1], Value::String(value), Expiry::NamespaceDefault).await?))
}

pub(in crate::resp) fn getset(words: &[Bytes]) -> Parsed<'_> {
    replace(&words[2], SetOptions { answers_old: true, ..SetOptions::default() })
}

pub(in crate::resp) fn getdel(_: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| match string(current.value)? {
        Some(bytes) => Ok((Write::Delete, Reply::Bulk(bytes))),
        None => Ok((Write::Nothing, Reply::Null)),
    })
}

/// Runs `GETEX`, which is a plain read if it has no options.
pub(in crate::resp) async fn getex(scope: CommandScope, words: Words) -> Answer {
    if words.len() == 2 {
        return get(scope, words).await;
    }
    getex_update(&words).map(drop)?;
    scope.update(&words[1], &words).await
}

pub(in crate::resp) fn getex_update(words: &[Bytes]) -> Parsed<'_> {
    let span = match &words[2..] {
        [] => return update(|_, current| Ok((Write::Nothing, Reply::maybe(string(current.value)?)))),
        [word] if is(word, "persist") => None,
        [word, _] => Some(Span::named(word).ok_or(Refusal::SYNTAX)?),
        _ => return Err(Refusal::SYNTAX),
    };

    update(move |context, current| {
        let Some(bytes) = string(current.value)? else { return Ok((Write::Nothing, Reply::Null)) };
        let expiry = span.map_or(Ok(Expiry::Never), |span| span.expiry(context.now_ms, &words[3], "getex"))?;
        Ok((Write::Expiry(expiry), Reply::Bulk(bytes)))
    })
}

pub(in crate::resp) fn append(words: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let old = string(current.value)?.unwrap_or_default();
        if old.len() + words[2].len() > limits::VALUE_MAX {
            return Err(TOO_LONG);
        }

        let new = Bytes::from([&old[..], &words[2]].concat());
        let length = Reply::count(new.len());
        // As in Redis, to append nothing makes an empty string where there was none.
        Ok((Write::Value(Value::String(new)), length))
    })
}

pub(in crate::resp) fn setrange(words: &[Bytes]) -> Parsed<'_> {
    let offset = usize::try_from(integer(&words[2])?).map_err(|_| Refusal::of("ERR offset is out of range"))?;
    let part = &words[3];

    update(move |_, current| {
        let old = string(current.value)?;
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
    })
}

pub(in crate::resp) fn incr(_: &[Bytes]) -> Parsed<'_> {
    add(1)
}

pub(in crate::resp) fn decr(_: &[Bytes]) -> Parsed<'_> {
    add(-1)
}

pub(in crate::resp) fn incrby(words: &[Bytes]) -> Parsed<'_> {
    add(integer(&words[2])?)
}

pub(in crate::resp) fn decrby(words: &[Bytes]) -> Parsed<'_> {
    let by = integer(&words[2])?.checked_neg().ok_or(Refusal::of("ERR decrement would overflow"))?;
    add(by)
}

fn add<'a>(by: i64) -> Parsed<'a> {
    update(move |_, current| {
        let sum = sum(string(current.value)?.as_deref(), by)?;
        Ok((Write::Value(Value::String(sum.to_string().into())), Reply::Integer(sum)))
    })
}

/// A number with something added to it; what is not there is 0.
pub(in crate::resp) fn sum(old: Option<&[u8]>, by: i64) -> Result<i64, Refusal> {
    let old = old.map_or(Ok(0), integer)?;
    old.checked_add(by).ok_or(Refusal::of("ERR increment or decrement would overflow"))
}

pub(in crate::resp) fn incrbyfloat(words: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let sum = float_sum(string(current.value)?.as_deref(), &words[2], Refusal::NOT_A_FLOAT)?;
        Ok((Write::Value(Value::String(sum.clone())), Reply::Bulk(sum)))
    })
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
