//! Commands on how long keys live.

use bytes::Bytes;

use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::update::{Parsed, Write, update};
use crate::resp::words::{integer, is};
use crate::wire::command::Expiry;

/// In which unit, and from when on, the life of a key is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::resp) enum Span {
    /// From now on.
    Seconds,
    /// From now on.
    Millis,
    /// Since the Unix epoch.
    SecondsAt,
    /// Since the Unix epoch.
    MillisAt,
}

impl Span {
    /// The one that an option of this name means.
    pub(in crate::resp) fn named(word: &[u8]) -> Option<Self> {
        let named = [("ex", Self::Seconds), ("px", Self::Millis), ("exat", Self::SecondsAt), ("pxat", Self::MillisAt)];
        named.into_iter().find(|(name, _)| is(word, name)).map(|(_, span)| span)
    }

    /// The moment in milliseconds since the Unix epoch, which may be past.
    fn moment(self, now_ms: u64, amount: i64) -> Option<i64> {
        let now = i64::try_from(now_ms).ok()?;
        let millis = if matches!(self, Self::Seconds | Self::SecondsAt) { amount.checked_mul(1_000)? } else { amount };
        if matches!(self, Self::Seconds | Self::Millis) { millis.checked_add(now) } else { Some(millis) }
    }

    /// Returns the expiry of a value that is written at `now_ms`.
    pub(in crate::resp) fn expiry(self, now_ms: u64, amount: &Bytes, command: &str) -> Result<Expiry, Refusal> {
        let invalid = || Refusal::err(format!("invalid expire time in '{command}' command"));
        let amount = integer(amount)?;
        let moment = self.moment(now_ms, amount).filter(|_| amount > 0).ok_or_else(invalid)?;
        Ok(Expiry::At(u64::try_from(moment).map_err(|_| invalid())?))
    }
}

/// When a new end of a key's life counts.
#[derive(Debug, Clone, Copy, Default)]
struct Only {
    /// If it has none.
    without: bool,
    /// If it has one.
    with: bool,
    /// If it is later.
    later: bool,
    /// If it is earlier.
    earlier: bool,
}

impl Only {
    fn read(words: &[Bytes]) -> Result<Self, Refusal> {
        let mut only = Self::default();
        for word in words {
            let flag = match () {
                () if is(word, "nx") => &mut only.without,
                () if is(word, "xx") => &mut only.with,
                () if is(word, "gt") => &mut only.later,
                () if is(word, "lt") => &mut only.earlier,
                () => return Err(Refusal::err(format!("Unsupported option {}", String::from_utf8_lossy(word)))),
            };
            *flag = true;
        }

        if only.without && (only.with || only.later || only.earlier) {
            return Err(Refusal::of("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if only.later && only.earlier {
            return Err(Refusal::of("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(only)
    }

    fn allows(self, before: Option<u64>, moment: i64) -> bool {
        let before = before.map(|before| i64::try_from(before).unwrap_or(i64::MAX));
        !(self.without && before.is_some()
            || self.with && before.is_none()
            || self.later && before.is_none_or(|before| moment <= before)
            || self.earlier && before.is_some_and(|before| moment >= before))
    }
}

pub(in crate::resp) fn expire(words: &[Bytes]) -> Parsed<'_> {
    set_expiry(words, Span::Seconds, "expire")
}

pub(in crate::resp) fn pexpire(words: &[Bytes]) -> Parsed<'_> {
    set_expiry(words, Span::Millis, "pexpire")
}

pub(in crate::resp) fn expireat(words: &[Bytes]) -> Parsed<'_> {
    set_expiry(words, Span::SecondsAt, "expireat")
}

pub(in crate::resp) fn pexpireat(words: &[Bytes]) -> Parsed<'_> {
    set_expiry(words, Span::MillisAt, "pexpireat")
}

fn set_expiry<'a>(words: &'a [Bytes], span: Span, name: &'static str) -> Parsed<'a> {
    let only = Only::read(&words[3..])?;
    let amount = integer(&words[2])?;

    update(move |context, current| {
        let invalid = || Refusal::err(format!("invalid expire time in '{name}' command"));
        let moment = span.moment(context.now_ms, amount).ok_or_else(invalid)?;
        let before = current.expires_at;
        if current.value.is_none() || !only.allows(before, moment) {
            return Ok((Write::Nothing, Reply::yes(false)));
        }
        let until = u64::try_from(moment).ok().filter(|until| *until > context.now_ms);
        let write = until.map_or(Write::Delete, |until| Write::Expiry(Expiry::At(until)));
        Ok((write, Reply::yes(true)))
    })
}

pub(in crate::resp) fn persist(_: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| match (current.value, current.expires_at) {
        (Some(_), Some(_)) => Ok((Write::Expiry(Expiry::Never), Reply::yes(true))),
        _ => Ok((Write::Nothing, Reply::yes(false))),
    })
}

pub(in crate::resp) async fn ttl(scope: CommandScope, words: Words) -> Answer {
    left(&scope, &words[1], |end, now| (end - now).saturating_add(500) / 1_000).await
}

pub(in crate::resp) async fn pttl(scope: CommandScope, words: Words) -> Answer {
    left(&scope, &words[1], |end, now| end - now).await
}

pub(in crate::resp) async fn expiretime(scope: CommandScope, words: Words) -> Answer {
    left(&scope, &words[1], |end, _| end.saturating_add(500) / 1_000).await
}

pub(in crate::resp) async fn pexpiretime(scope: CommandScope, words: Words) -> Answer {
    left(&scope, &words[1], |end, _| end).await
}

/// What is left of a key's life; -1 when it has no end, -2 when there is no such key.
async fn left(scope: &CommandScope, key: &Bytes, show: fn(i64, i64) -> i64) -> Answer {
    let held = scope.read(key).await?;
    let number = |millis: u64| i64::try_from(millis).unwrap_or(i64::MAX);
    Ok(Reply::Integer(match (held.value, held.expires_at) {
        (None, _) => -2,
        (_, None) => -1,
        (_, Some(end)) => show(number(end), number(scope.now_ms())).max(0),
    }))
}
