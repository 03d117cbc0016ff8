//! Commands on strings, including those that treat a string as a number, such as `INCR`.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use dynamomini_collections::{EncodedValue, Value};
use dynamomini_common::limits;
use dynamomini_common::time_bounds::TimeBounds;
use dynamomini_wire::command::Expiry;

use crate::args::{float, index_range, integer, is};
use crate::decimal;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::expiry::ExpiryUnit;
use crate::update::{KeyState, Keys, Parsed, Put, Reserve, UpdateContext, Write, update};

const TOO_LONG: CommandError =
    CommandError::from_static("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

/// Extracts a string value. Fails if the key holds another type.
pub(super) fn string(value: Option<EncodedValue>) -> Result<Option<Bytes>, CommandError> {
    value.map(|value| value.into_string().ok_or(CommandError::WRONG_TYPE)).transpose()
}

pub fn get(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    Ok(Reply::bulk_or_null(string(current.value)?))
}

pub(crate) fn strlen(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    Ok(Reply::count(string(current.value)?.map_or(0, |bytes| bytes.len()) + current.omitted_bytes))
}

pub(crate) fn getrange(args: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let (first, last) = (integer(&args[2])?, integer(&args[3])?);
    let bytes = string(current.value)?.unwrap_or_default();
    let range = byte_range(first, last, bytes.len());
    Ok(Reply::Bulk(bytes.slice(range)))
}

/// Resolves the byte range of `GETRANGE`. As in Redis, a negative `last` that points before the start of the string is
/// clamped to 0. The exception is when both offsets are negative and `first` is greater than `last`, which gives an
/// empty range.
pub(super) fn byte_range(first: i64, last: i64, length: usize) -> Range<usize> {
    let ends_before_start = last < 0 && last.saturating_add(i64::try_from(length).unwrap_or(i64::MAX)) < 0;
    if first < 0 && last < 0 && first > last {
        0..0
    } else {
        index_range(first, if ends_before_start { 0 } else { last }, length)
    }
}

pub(crate) fn mget(_: &[Bytes], states: Vec<KeyState>) -> CommandResult {
    // `MGET` reports a key of another type as missing.
    Ok(Reply::Array(states.into_iter().map(|state| Reply::bulk_or_null(string(state.value).unwrap_or(None))).collect()))
}

/// The options of `SET`.
#[derive(Debug, Default)]
pub struct SetOptions {
    pub only_if: Option<OnlyIf>,
    pub returns_old: bool,
    pub keeps_ttl: bool,
    /// The unit and the amount of the expiry option.
    ttl: Option<(ExpiryUnit, Bytes)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnlyIf {
    Absent,
    Present,
}

impl SetOptions {
    /// Checks whether the options set an expiry.
    pub fn has_ttl(&self) -> bool {
        self.ttl.is_some()
    }

    pub fn parse(mut args: &[Bytes]) -> Result<Self, CommandError> {
        let mut options = Self::default();
        while let [arg, rest @ ..] = args {
            args = rest;
            let condition = if is(arg, "nx") { Some(OnlyIf::Absent) } else { is(arg, "xx").then_some(OnlyIf::Present) };
            if let Some(condition) = condition {
                if options.only_if.is_some_and(|other| other != condition) {
                    return Err(CommandError::SYNTAX);
                }
                options.only_if = Some(condition);
            } else if is(arg, "get") {
                options.returns_old = true;
            } else if is(arg, "keepttl") && options.ttl.is_none() {
                options.keeps_ttl = true;
            } else if let (Some(unit), [amount, rest @ ..], false) =
                (ExpiryUnit::from_option(arg), rest, options.keeps_ttl)
                && options.ttl.as_ref().is_none_or(|(previous_unit, _)| *previous_unit == unit)
            {
                options.ttl = Some((unit, amount.clone()));
                args = rest;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(options)
    }

    pub fn expiry(&self, now_ms: u64) -> Result<Expiry, CommandError> {
        self.ttl.as_ref().map_or(Ok(Expiry::NamespaceDefault), |(unit, amount)| unit.expiry(now_ms, amount, "set"))
    }
}

/// Checks whether a `SET` has no option that depends on the old value.
pub(crate) fn is_plain_set(args: &[Bytes]) -> bool {
    !args[3..].iter().any(|arg| is(arg, "nx") || is(arg, "xx") || is(arg, "get") || is(arg, "keepttl"))
}

pub(crate) fn set(args: &[Bytes]) -> Parsed<'_> {
    replace(&args[2], SetOptions::parse(&args[3..])?)
}

fn replace(value: &Bytes, options: SetOptions) -> Parsed<'_> {
    update(move |context, current| {
        let applies = match options.only_if {
            None => true,
            Some(OnlyIf::Absent) => current.value.is_none(),
            Some(OnlyIf::Present) => current.value.is_some(),
        };
        let expiry = if options.keeps_ttl { current.expiry() } else { options.expiry(context.ttl_start_ms)? };

        let reply = match (options.returns_old, applies) {
            (true, _) => Reply::bulk_or_null(string(current.value)?),
            (false, true) => Reply::OK,
            (false, false) => Reply::Null,
        };

        let write = if applies { Write::Replace(Value::String(value.clone()), expiry) } else { Write::Nothing };
        Ok((write, reply))
    })
}

pub(crate) fn setnx(args: &[Bytes], _: TimeBounds, _: Reserve<'_>) -> Result<Put, CommandError> {
    Ok(Put {
        value: Value::String(args[2].clone()),
        expiry: Expiry::NamespaceDefault,
        reply: Reply::boolean(true),
        if_exists: Some(Ok(Reply::boolean(false))),
    })
}

pub(crate) fn setex(args: &[Bytes], time: TimeBounds, _: Reserve<'_>) -> Result<Put, CommandError> {
    let expiry = ExpiryUnit::Seconds.expiry(time.latest_ms, &args[2], "setex")?;
    Ok(Put { value: Value::String(args[3].clone()), expiry, reply: Reply::OK, if_exists: None })
}

pub(crate) fn psetex(args: &[Bytes], time: TimeBounds, _: Reserve<'_>) -> Result<Put, CommandError> {
    let expiry = ExpiryUnit::Millis.expiry(time.latest_ms, &args[2], "psetex")?;
    Ok(Put { value: Value::String(args[3].clone()), expiry, reply: Reply::OK, if_exists: None })
}

/// Returns the keys and values of `MSET` or `MSETNX`.
pub fn pairs<'a>(args: &'a [Bytes], command: &str) -> Result<&'a [[Bytes; 2]], CommandError> {
    match args[1..].as_chunks() {
        (pairs, []) => Ok(pairs),
        _ => Err(CommandError::wrong_arity(command)),
    }
}

pub(crate) fn mset(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    for [key, value] in pairs(args, "mset")? {
        keys.write(key, None, Write::Replace(Value::String(value.clone()), Expiry::NamespaceDefault))?;
    }
    Ok(Reply::OK)
}

pub(crate) fn msetnx(keys: &mut dyn Keys, args: &[Bytes]) -> CommandResult {
    let mut any_exists = false;
    for [key, _] in pairs(args, "msetnx")? {
        any_exists |= keys.read(key)?.value.is_some();
    }
    if !any_exists {
        mset(keys, args)?;
    }
    Ok(Reply::boolean(!any_exists))
}

pub(crate) fn getset(args: &[Bytes]) -> Parsed<'_> {
    replace(&args[2], SetOptions { returns_old: true, ..SetOptions::default() })
}

pub(crate) fn getdel(_: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| match string(current.value)? {
        Some(bytes) => Ok((Write::Delete, Reply::Bulk(bytes))),
        None => Ok((Write::Nothing, Reply::Null)),
    })
}

pub fn getex(args: &[Bytes]) -> Parsed<'_> {
    let unit = match &args[2..] {
        [] => return update(|_, current| Ok((Write::Nothing, Reply::bulk_or_null(string(current.value)?)))),
        [arg] if is(arg, "persist") => None,
        [arg, _] => Some(ExpiryUnit::from_option(arg).ok_or(CommandError::SYNTAX)?),
        _ => return Err(CommandError::SYNTAX),
    };

    update(move |context, current| {
        let Some(bytes) = string(current.value)? else { return Ok((Write::Nothing, Reply::Null)) };
        if unit.is_none() && current.expires_at.is_none() {
            return Ok((Write::Nothing, Reply::Bulk(bytes)));
        }
        let expiry = unit.map_or(Ok(Expiry::Never), |unit| unit.expiry(context.ttl_start_ms, &args[3], "getex"))?;
        Ok((Write::Expiry(expiry), Reply::Bulk(bytes)))
    })
}

pub(crate) fn append(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let old = string(current.value)?.unwrap_or_default();
        if old.len() + args[2].len() > limits::VALUE_MAX {
            return Err(TOO_LONG);
        }

        let new = Bytes::from([&old[..], &args[2]].concat());
        let length = Reply::count(new.len());
        // As in Redis, appending an empty string to a missing key creates the key.
        Ok((Write::Value(Value::String(new)), length))
    })
}

pub(crate) fn setrange(args: &[Bytes]) -> Parsed<'_> {
    let offset =
        usize::try_from(integer(&args[2])?).map_err(|_| CommandError::from_static("ERR offset is out of range"))?;
    let patch = &args[3];

    update(move |_, current| {
        let old = string(current.value)?;
        if patch.is_empty() {
            return Ok((Write::Nothing, Reply::count(old.map_or(0, |old| old.len()))));
        }

        let end = offset.checked_add(patch.len()).filter(|end| *end <= limits::VALUE_MAX).ok_or(TOO_LONG)?;
        let old = old.unwrap_or_default();
        let mut new = BytesMut::zeroed(old.len().max(end));
        new[..old.len()].copy_from_slice(&old);
        new[offset..end].copy_from_slice(patch);
        let length = Reply::count(new.len());
        Ok((Write::Value(Value::String(new.freeze())), length))
    })
}

pub(crate) fn incr(_: &[Bytes]) -> Parsed<'_> {
    add(1)
}

pub(crate) fn decr(_: &[Bytes]) -> Parsed<'_> {
    add(-1)
}

pub(crate) fn incrby(args: &[Bytes]) -> Parsed<'_> {
    add(integer(&args[2])?)
}

pub(crate) fn decrby(args: &[Bytes]) -> Parsed<'_> {
    let increment =
        integer(&args[2])?.checked_neg().ok_or(CommandError::from_static("ERR decrement would overflow"))?;
    add(increment)
}

fn add<'a>(increment: i64) -> Parsed<'a> {
    update(move |_, current| {
        let sum = sum(string(current.value)?.as_deref(), increment)?;
        Ok((Write::Value(Value::String(sum.to_string().into())), Reply::Integer(sum)))
    })
}

/// Adds `increment` to a stored integer. A missing value counts as 0.
pub(crate) fn sum(old: Option<&[u8]>, increment: i64) -> Result<i64, CommandError> {
    let old = old.map_or(Ok(0), integer)?;
    old.checked_add(increment).ok_or(CommandError::OVERFLOW)
}

pub(crate) fn incrbyfloat(args: &[Bytes]) -> Parsed<'_> {
    update(move |_, current| {
        let sum = float_sum(string(current.value)?.as_deref(), &args[2], CommandError::NOT_A_FLOAT)?;
        Ok((Write::Value(Value::String(sum.clone())), Reply::Bulk(sum)))
    })
}

/// Like [`sum`], for decimal numbers. Returns `not_a_float` if the stored value is not a number.
pub(crate) fn float_sum(
    old: Option<&[u8]>,
    increment: &[u8],
    not_a_float: CommandError,
) -> Result<Bytes, CommandError> {
    let old = old.unwrap_or(b"0");
    float(old).ok_or(not_a_float)?;
    if float(increment).ok_or(CommandError::NOT_A_FLOAT)?.is_infinite() {
        return Err(CommandError::from_static("ERR increment would produce NaN or Infinity"));
    }
    let text = |bytes| std::str::from_utf8(bytes).unwrap_or_default();
    let sum = decimal::sum(text(old), text(increment));
    Ok(sum.ok_or(CommandError::from_static("ERR increment would produce NaN or Infinity"))?.into())
}
