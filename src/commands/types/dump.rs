//! `DUMP` and `RESTORE`. The payload is DynamoMini's stored encoding plus a checksum. Redis cannot read this format.

use bytes::Bytes;
use ring::digest;

use crate::commands::args::{integer, is};
use crate::commands::reply::{CommandError, CommandResult, Reply};
use crate::commands::types::expiry::ExpiryUnit;
use crate::commands::update::{KeyState, Put, UpdateContext};
use crate::model::collection::{EncodedValue, Value};
use crate::wire::command::Expiry;

/// The length of the checksum that follows the encoded value, in bytes.
const CHECKSUM_LEN: usize = 8;

fn checksum(stored: &[u8]) -> Vec<u8> {
    digest::digest(&digest::SHA256, stored).as_ref()[..CHECKSUM_LEN].to_vec()
}

pub(crate) fn dump(_: &[Bytes], _: UpdateContext, current: KeyState) -> CommandResult {
    let Some(mut value) = current.value else { return Ok(Reply::Null) };
    if value.is_paged() {
        // The payload must hold the members, not the header that refers to their pages.
        value = EncodedValue::new(&value.read().encode()?)?;
    }
    Ok(Reply::Bulk(payload(&value)))
}

/// Returns the payload from which `RESTORE` recreates a value.
pub(crate) fn payload(value: &EncodedValue) -> Bytes {
    [&value.stored()[..], &checksum(value.stored())].concat().into()
}

pub(crate) fn restore(args: &[Bytes], now_ms: u64) -> Result<Put, CommandError> {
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

    let expiry = match integer(&args[2])? {
        0 => Expiry::Never,
        1.. => unit.expiry(now_ms, &args[2], "restore")?,
        _ => return Err(CommandError::from_static("ERR Invalid TTL value, must be >= 0")),
    };

    let stored = args[3].slice(..args[3].len().saturating_sub(CHECKSUM_LEN));
    if checksum(&stored) != args[3][stored.len()..] {
        return Err(CommandError::from_static("ERR DUMP payload version or checksum are wrong"));
    }
    let value = Value::decode(&stored)?;

    let if_exists = (!replaces).then_some(Err(CommandError::from_static("BUSYKEY Target key name already exists.")));
    Ok(Put { value, expiry, reply: Reply::OK, if_exists })
}
