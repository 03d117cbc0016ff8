//! Commands on how long keys live.

use bytes::Bytes;

use crate::resp::ask::CommandScope;
use crate::resp::ask::Held;
use crate::resp::ask::Life;
use crate::resp::ask::Write;
use crate::resp::parse::Words;
use crate::resp::reply::Answer;
use crate::resp::reply::Refusal;
use crate::resp::reply::Reply;
use crate::resp::words::integer;
use crate::resp::words::is;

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
    fn moment(self, ask: &CommandScope, amount: i64) -> Option<i64> {
        let now = i64::try_from(ask.now_ms()).ok()?;
        let millis = if matches!(self, Self::Seconds | Self::SecondsAt) { amount.checked_mul(1_000)? } else { amount };
        if matches!(self, Self::Seconds | Self::Millis) { millis.checked_add(now) } else { Some(millis) }
    }

    /// The life of a value that is written now.
    pub(in crate::resp) fn life(self, ask: &CommandScope, amount: &Bytes, command: &str) -> Result<Life, Refusal> {
        let invalid = || Refusal::err(format!("invalid expire time in '{command}' command"));
        let amount = integer(amount)?;
        let moment = self.moment(ask, amount).filter(|_| amount > 0).ok_or_else(invalid)?;
        Ok(Life::Until(u64::try_from(moment).map_err(|_| invalid())?))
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

pub(in crate::resp) async fn expire(ask: CommandScope, words: Words) -> Answer {
    change(&ask, &words, Span::Seconds, "expire").await
}

pub(in crate::resp) async fn pexpire(ask: CommandScope, words: Words) -> Answer {
    change(&ask, &words, Span::Millis, "pexpire").await
}

pub(in crate::resp) async fn expireat(ask: CommandScope, words: Words) -> Answer {
    change(&ask, &words, Span::SecondsAt, "expireat").await
}

pub(in crate::resp) async fn pexpireat(ask: CommandScope, words: Words) -> Answer {
    change(&ask, &words, Span::MillisAt, "pexpireat").await
}

async fn change(ask: &CommandScope, words: &Words, span: Span, name: &str) -> Answer {
    let only = Only::read(&words[3..])?;
    let amount = integer(&words[2])?;
    let invalid = || Refusal::err(format!("invalid expire time in '{name}' command"));
    let moment = span.moment(ask, amount).ok_or_else(invalid)?;

    let answer = ask.change(&words[1], |held: Held| {
        let before = held.expires_at;
        if held.value.is_none() || !only.allows(before, moment) {
            return Ok((Write::Nothing, Reply::yes(false)));
        }
        let until = u64::try_from(moment).ok().filter(|until| *until > ask.now_ms());
        let write = until.map_or(Write::Delete, |until| Write::Same(Life::Until(until)));
        Ok((write, Reply::yes(true)))
    });
    answer.await
}

pub(in crate::resp) async fn persist(ask: CommandScope, words: Words) -> Answer {
    let answer = ask.change(&words[1], |held: Held| match (held.value, held.expires_at) {
        (Some(_), Some(_)) => Ok((Write::Same(Life::Endless), Reply::yes(true))),
        _ => Ok((Write::Nothing, Reply::yes(false))),
    });
    answer.await
}

pub(in crate::resp) async fn ttl(ask: CommandScope, words: Words) -> Answer {
    left(&ask, &words[1], |end, now| (end - now).saturating_add(500) / 1_000).await
}

pub(in crate::resp) async fn pttl(ask: CommandScope, words: Words) -> Answer {
    left(&ask, &words[1], |end, now| end - now).await
}

pub(in crate::resp) async fn expiretime(ask: CommandScope, words: Words) -> Answer {
    left(&ask, &words[1], |end, _| end.saturating_add(500) / 1_000).await
}

pub(in crate::resp) async fn pexpiretime(ask: CommandScope, words: Words) -> Answer {
    left(&ask, &words[1], |end, _| end).await
}

/// What is left of a key's life; -1 when it has no end, -2 when there is no such key.
async fn left(ask: &CommandScope, key: &Bytes, show: fn(i64, i64) -> i64) -> Answer {
    let held = ask.read(key).await?;
    let number = |millis: u64| i64::try_from(millis).unwrap_or(i64::MAX);
    Ok(Reply::Integer(match (held.value, held.expires_at) {
        (None, _) => -2,
        (_, None) => -1,
        (_, Some(end)) => show(number(end), number(ask.now_ms())).max(0),
    }))
}
