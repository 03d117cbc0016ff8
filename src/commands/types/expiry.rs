//! Commands that set and query key expiry.

use bytes::Bytes;
use dynamomini_wire::command::Expiry;

use crate::args::{integer, is};
use crate::reply::{CommandError, CommandResult, Reply};
use crate::update::{KeyState, Parsed, UpdateContext, Write, update};

/// The unit of an expiry argument, and whether it is relative or absolute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpiryUnit {
    /// Seconds from now.
    Seconds,
    /// Milliseconds from now.
    Millis,
    /// Seconds since the Unix epoch.
    SecondsAt,
    /// Milliseconds since the Unix epoch.
    MillisAt,
}

impl ExpiryUnit {
    /// Parses an `EX`, `PX`, `EXAT` or `PXAT` option.
    pub(crate) fn from_option(arg: &[u8]) -> Option<Self> {
        let options =
            [("ex", Self::Seconds), ("px", Self::Millis), ("exat", Self::SecondsAt), ("pxat", Self::MillisAt)];
        options.into_iter().find(|(name, _)| is(arg, name)).map(|(_, unit)| unit)
    }

    /// Converts `amount` to milliseconds since the Unix epoch. The result may be in the past. Returns `None` on
    /// overflow.
    fn to_unix_ms(self, now_ms: u64, amount: i64) -> Option<i64> {
        let now = i64::try_from(now_ms).ok()?;
        let millis = if matches!(self, Self::Seconds | Self::SecondsAt) { amount.checked_mul(1_000)? } else { amount };
        if matches!(self, Self::Seconds | Self::Millis) { millis.checked_add(now) } else { Some(millis) }
    }

    /// Returns the expiry of a value that is written at `now_ms`.
    pub(crate) fn expiry(self, now_ms: u64, amount: &Bytes, command: &str) -> Result<Expiry, CommandError> {
        let invalid = || CommandError::err(format!("invalid expire time in '{command}' command"));
        let amount = integer(amount)?;
        let expires_ms = self.to_unix_ms(now_ms, amount).filter(|_| amount > 0).ok_or_else(invalid)?;
        Ok(Expiry::At(u64::try_from(expires_ms).map_err(|_| invalid())?))
    }
}

/// The conditions under which `EXPIRE` applies a new expiry.
#[derive(Debug, Clone, Copy, Default)]
struct ExpireConditions {
    /// `NX`: the key has no expiry.
    nx: bool,
    /// `XX`: the key has an expiry.
    xx: bool,
    /// `GT`: the new expiry is later than the current one.
    gt: bool,
    /// `LT`: the new expiry is earlier than the current one.
    lt: bool,
}

impl ExpireConditions {
    fn parse(args: &[Bytes]) -> Result<Self, CommandError> {
        let mut conditions = Self::default();
        for arg in args {
            let flag = match () {
                () if is(arg, "nx") => &mut conditions.nx,
                () if is(arg, "xx") => &mut conditions.xx,
                () if is(arg, "gt") => &mut conditions.gt,
                () if is(arg, "lt") => &mut conditions.lt,
                () => return Err(CommandError::err(format!("Unsupported option {}", String::from_utf8_lossy(arg)))),
            };
            *flag = true;
        }

        if conditions.nx && (conditions.xx || conditions.gt || conditions.lt) {
            return Err(CommandError::from_static(
                "ERR NX and XX, GT or LT options at the same time are not compatible",
            ));
        }
        if conditions.gt && conditions.lt {
            return Err(CommandError::from_static("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(conditions)
    }

    fn allows(self, current_expiry: Option<u64>, expires_ms: i64) -> bool {
        let current_expiry = current_expiry.map(|current_expiry| i64::try_from(current_expiry).unwrap_or(i64::MAX));
        !(self.nx && current_expiry.is_some()
            || self.xx && current_expiry.is_none()
            || self.gt && current_expiry.is_none_or(|current_expiry| expires_ms <= current_expiry)
            || self.lt && current_expiry.is_some_and(|current_expiry| expires_ms >= current_expiry))
    }
}

pub(crate) fn expire(args: &[Bytes]) -> Parsed<'_> {
    set_expiry(args, ExpiryUnit::Seconds, "expire")
}

pub(crate) fn pexpire(args: &[Bytes]) -> Parsed<'_> {
    set_expiry(args, ExpiryUnit::Millis, "pexpire")
}

pub(crate) fn expireat(args: &[Bytes]) -> Parsed<'_> {
    set_expiry(args, ExpiryUnit::SecondsAt, "expireat")
}

pub(crate) fn pexpireat(args: &[Bytes]) -> Parsed<'_> {
    set_expiry(args, ExpiryUnit::MillisAt, "pexpireat")
}

fn set_expiry<'a>(args: &'a [Bytes], unit: ExpiryUnit, name: &'static str) -> Parsed<'a> {
    let conditions = ExpireConditions::parse(&args[3..])?;
    let amount = integer(&args[2])?;

    update(move |context, current| {
        let invalid = || CommandError::err(format!("invalid expire time in '{name}' command"));
        // A TTL that is not positive deletes the key, however uncertain the time is.
        let start_ms = if amount > 0 { context.ttl_start_ms } else { context.now_ms };
        let expires_ms = unit.to_unix_ms(start_ms, amount).ok_or_else(invalid)?;
        let current_expiry = current.expires_at;
        if current.value.is_none() || !conditions.allows(current_expiry, expires_ms) {
            return Ok((Write::Nothing, Reply::boolean(false)));
        }
        let future_ms = u64::try_from(expires_ms).ok().filter(|future_ms| *future_ms > context.now_ms);
        let write = future_ms.map_or(Write::Delete, |future_ms| Write::Expiry(Expiry::At(future_ms)));
        Ok((write, Reply::boolean(true)))
    })
}

pub(crate) fn persist(_: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| match (current.value, current.expires_at) {
        (Some(_), Some(_)) => Ok((Write::Expiry(Expiry::Never), Reply::boolean(true))),
        _ => Ok((Write::Nothing, Reply::boolean(false))),
    })
}

pub(crate) fn ttl(_: &[Bytes], context: UpdateContext, current: KeyState) -> CommandResult {
    expiry_reply(context, &current, |expires_ms, now| (expires_ms - now).saturating_add(500) / 1_000)
}

pub(crate) fn pttl(_: &[Bytes], context: UpdateContext, current: KeyState) -> CommandResult {
    expiry_reply(context, &current, |expires_ms, now| expires_ms - now)
}

pub(crate) fn expiretime(_: &[Bytes], context: UpdateContext, current: KeyState) -> CommandResult {
    expiry_reply(context, &current, |expires_ms, _| expires_ms.saturating_add(500) / 1_000)
}

pub(crate) fn pexpiretime(_: &[Bytes], context: UpdateContext, current: KeyState) -> CommandResult {
    expiry_reply(context, &current, |expires_ms, _| expires_ms)
}

/// Replies with `format(expiry, now)`, or -1 if the key has no expiry, or -2 if the key does not exist.
fn expiry_reply(context: UpdateContext, current: &KeyState, format: fn(i64, i64) -> i64) -> CommandResult {
    let number = |millis: u64| i64::try_from(millis).unwrap_or(i64::MAX);
    Ok(Reply::Integer(match (&current.value, current.expires_at) {
        (None, _) => -2,
        (_, None) => -1,
        (_, Some(expires_ms)) => format(number(expires_ms), number(context.now_ms)).max(0),
    }))
}
