//! Writes RDB files and the payloads of `DUMP`, using only plain encodings that Redis 5 and later can read. Only a stream needs Redis 7.0.

use bytes::BufMut;

use crate::Value;
use crate::rdb::output::{put_length, put_string};
use crate::rdb::{CRC_64, Checksum, MAGIC, opcode, stream, value_type};
use crate::stream::{InvalidStream, Stream};

/// The RDB version that is written, introduced by Redis 5. It is written before the first stream is known, and Redis
/// loads every type that it knows whatever the version is.
const VERSION: &[u8; 4] = b"0009";
/// The versions in the trailer of a payload, and in that of a stream. Redis rejects a version that is later than its own.
const PAYLOAD_FORMAT: u16 = 9;
const STREAM_PAYLOAD_FORMAT: u16 = 10;

/// An incremental dump writer. The caller drains the buffered output periodically with `take`.
pub struct Writer {
    buffer: Vec<u8>,
    crc: Checksum,
}

impl Default for Writer {
    fn default() -> Self {
        let mut buffer = [&MAGIC[..], VERSION].concat();
        buffer.extend([opcode::SELECT_DB, 0]);
        Self { buffer, crc: CRC_64.digest() }
    }
}

impl Writer {
    /// Makes the following keys belong to another database than database 0.
    pub fn select_database(&mut self, number: u64) {
        self.buffer.put_u8(opcode::SELECT_DB);
        put_length(&mut self.buffer, number);
    }

    /// Appends a key. `expires_at` is in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// Fails if the value is a malformed stream. The dump is then unusable.
    pub fn key(&mut self, key: &[u8], value: &Value, expires_at: Option<u64>) -> Result<(), InvalidStream> {
        let out = &mut self.buffer;
        if let Some(expires_ms) = expires_at {
            out.put_u8(opcode::EXPIRES_MS);
            out.put_u64_le(expires_ms);
        }
        out.put_u8(type_of(value));
        put_string(out, key);
        put_value(out, value)
    }

    /// Removes and returns the buffered output.
    pub fn take(&mut self) -> Vec<u8> {
        self.crc.update(&self.buffer);
        std::mem::take(&mut self.buffer)
    }

    /// Finishes the dump and returns the remaining output, including the end marker and checksum.
    pub fn end(mut self) -> Vec<u8> {
        self.buffer.push(opcode::END);
        let mut last = self.take();
        last.put_u64_le(self.crc.finalize());
        last
    }
}

/// Returns the payload from which Redis's `RESTORE` creates a value.
///
/// # Errors
/// Fails if the value is a malformed stream.
pub fn payload_of(value: &Value) -> Result<Vec<u8>, InvalidStream> {
    let mut out = vec![type_of(value)];
    put_value(&mut out, value)?;
    out.put_u16_le(if matches!(value, Value::Stream(_)) { STREAM_PAYLOAD_FORMAT } else { PAYLOAD_FORMAT });
    let checksum = CRC_64.checksum(&out);
    out.put_u64_le(checksum);
    Ok(out)
}

fn type_of(value: &Value) -> u8 {
    match value {
        Value::String(_) => value_type::STRING,
        Value::Hash(_) => value_type::HASH,
        Value::Set(_) => value_type::SET,
        Value::List(_) => value_type::LIST,
        Value::SortedSet(_) => value_type::SORTED_SET,
        Value::Stream(_) => value_type::STREAM_2,
    }
}

fn put_value(out: &mut Vec<u8>, value: &Value) -> Result<(), InvalidStream> {
    match value {
        Value::String(text) => put_string(out, text),
        Value::Hash(fields) => {
            put_length(out, fields.len() as u64);
            for (field, value) in fields {
                put_string(out, field);
                put_string(out, value);
            }
        }
        Value::Set(members) | Value::List(members) => {
            put_length(out, members.len() as u64);
            for member in members {
                put_string(out, member);
            }
        }
        Value::SortedSet(members) => {
            put_length(out, members.len() as u64);
            for (score, member) in members {
                put_string(out, member);
                out.put_f64_le(*score);
            }
        }
        Value::Stream(members) => stream::write(out, &Stream::from_members(members)?),
    }
    Ok(())
}
