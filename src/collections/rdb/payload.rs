//! Reads the payloads of Redis's `DUMP` command: a type byte and a value as in a dump file, followed by the format version
//! and a checksum.
//!
//! Any client can send a payload with a valid checksum, so nothing in it is trusted.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::Value;
use crate::rdb::input::Input;
use crate::rdb::read::{DumpValue, DumpVersion, check_type, read_value};
use crate::rdb::{CRC_64, RdbError, value_type};

/// The format version of Redis 8.8.
const REDIS_FORMAT_MAX: u16 = 14;
/// The format version of Valkey 9. Earlier releases of Valkey use the versions of Redis.
const VALKEY_FORMAT: u16 = 80;

/// A payload whose version and checksum are valid.
#[derive(Debug)]
pub struct Payload {
    /// The type byte and the value.
    body: Bytes,
    version: DumpVersion,
}

impl Payload {
    /// Checks the trailer of a payload. Returns `None` if its checksum is wrong or its version is unknown.
    pub fn new(payload: &Bytes) -> Option<Self> {
        let (summed, checksum) = payload.split_last_chunk()?;
        let (body, format) = summed.split_last_chunk()?;
        let format = u16::from_le_bytes(*format);
        if format > REDIS_FORMAT_MAX && format != VALKEY_FORMAT {
            return None;
        }
        let version = DumpVersion::new(format == VALKEY_FORMAT, format.into());
        (CRC_64.checksum(summed) == u64::from_le_bytes(*checksum))
            .then(|| Self { body: payload.slice(..body.len()), version })
    }

    /// Checks whether the value is a stream in the encoding that [`payload_of`](super::payload_of) writes.
    pub fn is_plain_stream(&self) -> bool {
        self.body.first() == Some(&value_type::STREAM_2)
    }

    /// Decodes the value with at most `limit` bytes of memory, and returns it with the memory that it has taken. The
    /// value is [too large](DumpValue::TooLarge) if it needs more.
    ///
    /// # Errors
    /// Fails if the value is malformed or has an unknown type.
    pub fn decode(&self, limit: usize) -> Result<(DumpValue, usize), RdbError> {
        let mut input = Input::of_payload(self.body.clone(), limit as u64);
        let type_byte = input.byte()?;
        check_type(type_byte, &self.version)?;
        let value = match read_value(&mut input, type_byte, &self.version) {
            Err(RdbError::OverBudget) => return Ok((DumpValue::TooLarge, limit)),
            value => value?,
        };
        if !input.is_at_end()? || !has_valid_members(&value) {
            return Err(RdbError::Corrupt);
        }
        Ok((value, usize::try_from(input.charged()).unwrap_or(limit)))
    }
}

/// Checks that a collection has members, and that those of a hash, a set or a sorted set are distinct.
fn has_valid_members(value: &DumpValue) -> bool {
    let names: Vec<&[u8]> = match value {
        DumpValue::Value(Value::Hash(fields)) => fields.iter().map(|(name, _)| &name[..]).collect(),
        DumpValue::Value(Value::Set(members)) => members.iter().map(|name| &name[..]).collect(),
        DumpValue::Value(Value::SortedSet(members)) => members.iter().map(|(_, name)| &name[..]).collect(),
        DumpValue::ExpiringHash(fields) => fields.iter().map(|field| &field.name[..]).collect(),
        DumpValue::Value(other) => return !other.is_empty(),
        DumpValue::Unsupported(_) | DumpValue::InvalidStream(_) | DumpValue::TooLarge => return true,
    };
    let count = names.len();
    count > 0 && BTreeSet::from_iter(names).len() == count
}
