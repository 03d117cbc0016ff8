//! Writes RDB files, using only plain encodings that Redis 5 and later can read.

use bytes::BufMut;

use crate::model::collection::Value;
use crate::model::rdb::{Crc, MAGIC, opcode, value_type};

/// The RDB version that is written, introduced by Redis 5.
const VERSION: &[u8; 4] = b"0009";

/// An incremental dump writer. The caller drains the buffered output periodically with `take`.
#[derive(Debug)]
pub struct Writer {
    buffer: Vec<u8>,
    crc: Crc,
}

impl Default for Writer {
    fn default() -> Self {
        let mut buffer = [&MAGIC[..], VERSION].concat();
        buffer.extend([opcode::SELECT_DB, 0]);
        Self { buffer, crc: Crc::default() }
    }
}

impl Writer {
    /// Appends a key. `expires_at` is in milliseconds since the Unix epoch.
    pub fn key(&mut self, key: &[u8], value: &Value, expires_at: Option<u64>) {
        let out = &mut self.buffer;
        if let Some(expires_ms) = expires_at {
            out.put_u8(opcode::EXPIRES_MS);
            out.put_u64_le(expires_ms);
        }
        out.put_u8(match value {
            Value::String(_) => value_type::STRING,
            Value::Hash(_) | Value::Stream(_) => value_type::HASH,
            Value::Set(_) => value_type::SET,
            Value::List(_) => value_type::LIST,
            Value::SortedSet(_) => value_type::SORTED_SET,
        });
        string(out, key);
        match value {
            Value::String(text) => string(out, text),
            Value::Hash(fields) | Value::Stream(fields) => {
                length(out, fields.len());
                for (field, value) in fields {
                    string(out, field);
                    string(out, value);
                }
            }
            Value::Set(members) | Value::List(members) => {
                length(out, members.len());
                members.iter().for_each(|member| string(out, member));
            }
            Value::SortedSet(members) => {
                length(out, members.len());
                for (score, member) in members {
                    string(out, member);
                    out.put_f64_le(*score);
                }
            }
        }
    }

    /// Removes and returns the buffered output.
    pub fn take(&mut self) -> Vec<u8> {
        self.crc.add(&self.buffer);
        std::mem::take(&mut self.buffer)
    }

    /// Finishes the dump and returns the remaining output, including the end marker and checksum.
    pub fn end(mut self) -> Vec<u8> {
        self.buffer.push(opcode::END);
        let mut last = self.take();
        last.put_u64_le(self.crc.value());
        last
    }
}

fn length(out: &mut Vec<u8>, length: usize) {
    match (u8::try_from(length), u32::try_from(length)) {
        (Ok(short @ 0..=0x3f), _) => out.put_u8(short),
        (_, Ok(long)) => {
            out.put_u8(0x80);
            out.put_u32(long);
        }
        (_, Err(_)) => {
            out.put_u8(0x81);
            out.put_u64(length as u64);
        }
    }
}

fn string(out: &mut Vec<u8>, text: &[u8]) {
    length(out, text.len());
    out.put_slice(text);
}
