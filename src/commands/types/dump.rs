//! `DUMP` and `RESTORE`. `DUMP` returns a payload in the format of Redis. `RESTORE` also accepts a *native* payload, which is
//! DynamoMini's stored encoding plus a checksum. `RENAME` sends such payloads, and applications may have stored some.

use bytes::Bytes;
use dynamomini_collections::rdb::{DumpValue, Payload, RdbError, hash_expiry, payload_of};
use dynamomini_collections::stream::Stream;
use dynamomini_collections::{CollectionError, EncodedValue, Value};
use dynamomini_common::time_bounds::TimeBounds;
use dynamomini_wire::command::Expiry;
use ring::digest;

use crate::args::{integer, is};
use crate::limits;
use crate::reply::{CommandError, CommandResult, Reply};
use crate::types::expiry::ExpiryUnit;
use crate::update::{KeyState, Put, Reserve, UpdateContext};

/// The length of the checksum that follows the encoded value, in bytes.
const CHECKSUM_LEN: usize = 8;
/// The memory for the first attempt to decode a payload of Redis, in addition to the size of the payload.
const FIRST_ATTEMPT_BYTES: usize = 2048;
/// The memory that a decoded stream takes for each stored byte, if all of its fields are empty.
const STREAM_EXPANSION: usize = 32;

fn checksum(stored: &[u8]) -> Vec<u8> {
    digest::digest(&digest::SHA256, stored).as_ref()[..CHECKSUM_LEN].to_vec()
}

pub(crate) fn dump(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let Some(mut value) = current.value else { return Ok(Reply::Null) };
    if value.is_paged() {
        // The header reveals this, so no page has to be loaded.
        if value.len() > limits::COLLECTION_MEMBERS_MAX {
            return Err(too_large_to_dump(&CollectionError::Members(value.len())));
        }
        // The payload must hold the members, not the header that refers to their pages.
        let encoded = value.read().encode().map_err(|error| too_large_to_dump(&error))?;
        value = EncodedValue::new(&encoded)?;
    }
    Ok(Reply::Bulk(payload_of(&value.read())?.into()))
}

fn too_large_to_dump(error: &CollectionError) -> CommandError {
    CommandError::err(format!("{error} for DUMP; use `dynamomini export` instead"))
}

/// Returns the native payload of a value.
pub fn native_payload(value: &EncodedValue) -> Bytes {
    [&value.stored()[..], &checksum(value.stored())].concat().into()
}

pub(crate) fn restore(args: &[Bytes], time: TimeBounds, reserve: Reserve<'_>) -> Result<Put, CommandError> {
    let mut replaces = false;
    let mut unit = ExpiryUnit::Millis;
    let mut rest = &args[4..];
    while let [arg, tail @ ..] = rest {
        rest = match tail {
            tail if is(arg, "replace") => {
                replaces = true;
                tail
            }
            tail if is(arg, "absttl") => {
                unit = ExpiryUnit::MillisAt;
                tail
            }
            // Eviction hints are accepted but ignored, because access times and frequencies are not tracked.
            [number, tail @ ..] if is(arg, "idletime") || is(arg, "freq") => {
                integer(number)?;
                tail
            }
            _ => return Err(CommandError::SYNTAX),
        };
    }

    let mut expiry = match integer(&args[2])? {
        0 => Expiry::Never,
        1.. => unit.expiry(time.latest_ms, &args[2], "restore")?,
        _ => return Err(CommandError::from_static("ERR Invalid TTL value, must be >= 0")),
    };

    let stored = args[3].slice(..args[3].len().saturating_sub(CHECKSUM_LEN));
    let value = if checksum(&stored) == args[3][stored.len()..] {
        native_value(&stored, reserve)?
    } else {
        redis_value(&args[3], time.earliest_ms, &mut expiry, reserve)?
    };

    let if_exists = (!replaces).then_some(Err(CommandError::from_static("BUSYKEY Target key name already exists.")));
    Ok(Put { value, expiry, reply: Reply::OK, if_exists })
}

/// Decodes a native payload. Anyone can compute its checksum, so a stream is checked and encoded again.
fn native_value(stored: &Bytes, reserve: Reserve<'_>) -> Result<Value, CommandError> {
    let value = Value::decode(stored)?;
    let Value::Stream(members) = &value else { return Ok(value) };
    reserve(STREAM_EXPANSION * stored.len())?;
    let value = Stream::from_members(members).and_then(|stream| stream.to_value());
    value.map_err(|error| CommandError::err(format!("Bad data format: {error}")))
}

/// Decodes a payload of Redis. A hash whose fields all expire can bring `expiry` forward.
fn redis_value(payload: &Bytes, now_ms: u64, expiry: &mut Expiry, reserve: Reserve<'_>) -> Result<Value, CommandError> {
    let payload_bytes = payload.len();
    let payload =
        Payload::new(payload).ok_or(CommandError::from_static("ERR DUMP payload version or checksum are wrong"))?;
    // Every stream that `DUMP` returns must fit.
    let max =
        if payload.is_plain_stream() { STREAM_EXPANSION * limits::VALUE_MAX } else { limits::REDIS_PAYLOAD_MEMORY_MAX };
    let mut limit = max.min(payload_bytes + FIRST_ATTEMPT_BYTES);

    // Only decoding reveals how far a payload expands, so the reservation doubles until it suffices.
    let value = loop {
        reserve(limit)?;
        let (value, memory) = payload.decode(limit).map_err(|error| match error {
            RdbError::UnknownType(..) => CommandError::err(format!("Bad data format: {error}")),
            _ => CommandError::from_static("ERR Bad data format"),
        })?;
        if !matches!(value, DumpValue::TooLarge) || limit == max {
            reserve(memory)?;
            break value;
        }
        limit = max.min(2 * limit);
    };

    match value {
        DumpValue::Value(value) => Ok(value),
        DumpValue::ExpiringHash(mut fields) => {
            if let Some(expires_ms) = hash_expiry(&fields, expiry.resolve(None)) {
                *expiry = Expiry::At(expires_ms);
                if expires_ms <= now_ms {
                    // The key expires at once, so any value will do. The hash could be empty.
                    return Ok(Value::String(Bytes::new()));
                }
            }
            fields.retain(|field| field.expires_at.is_none_or(|time| time > now_ms));
            let key_expires_ms = expiry.resolve(None).unwrap_or(u64::MAX);
            if fields.iter().any(|field| field.expires_at.is_some_and(|time| time < key_expires_ms)) {
                return Err(CommandError::from_static(
                    "ERR the expiry of hash fields is not supported; remove it with HPERSIST at the source, or use \
                     `dynamomini import`, which drops it",
                ));
            }
            Ok(Value::Hash(fields.into_iter().map(|field| (field.name, field.value)).collect()))
        }
        DumpValue::Unsupported(kind) => Err(CommandError::err(format!("the value is {kind}, which is not supported"))),
        DumpValue::InvalidStream(error) => Err(CommandError::err(format!("Bad data format: {error}"))),
        DumpValue::TooLarge => Err(CommandError::err(format!(
            "the payload needs more than {max} bytes to decode; use `dynamomini import` with an atomic namespace"
        ))),
    }
}
