//! Writes RDB files, using only plain encodings that Redis 5 and later can read.

use bytes::BufMut;

use crate::backup::rdb::{Crc, MAGIC, code, form};
use crate::model::collection::Value;

/// The RDB version that is written, introduced by Redis 5.
const VERSION: &[u8; 4] = b"0009";

/// An incremental dump writer. The caller drains the buffered output periodically with `take`.
#[derive(Debug)]
pub struct Writer {
    ready: Vec<u8>,
    crc: Crc,
}

impl Default for Writer {
    fn default() -> Self {
        let mut ready = [&MAGIC[..], VERSION].concat();
        ready.extend([code::DATABASE, 0]);
        Self { ready, crc: Crc::default() }
    }
}

impl Writer {
    /// Appends a key. `expires_at` is in milliseconds since the Unix epoch.
    pub fn key(&mut self, key: &[u8], value: &Value, expires_at: Option<u64>) {
        let to = &mut self.ready;
        if let Some(at) = expires_at {
            to.put_u8(code::EXPIRES_MS);
            to.put_u64_le(at);
        }
        to.put_u8(match value {
            Value::String(_) => form::STRING,
            Value::Hash(_) => form::HASH,
            Value::Set(_) => form::SET,
            Value::List(_) => form::LIST,
            Value::SortedSet(_) => form::SORTED_SET,
        });
        string(to, key);
        match value {
            Value::String(text) => string(to, text),
            Value::Hash(fields) => {
                length(to, fields.len());
                for (field, value) in fields {
                    string(to, field);
                    string(to, value);
                }
            }
            Value::Set(members) | Value::List(members) => {
                length(to, members.len());
                members.iter().for_each(|member| string(to, member));
            }
            Value::SortedSet(members) => {
                length(to, members.len());
                for (score, member) in members {
                    string(to, member);
                    to.put_f64_le(*score);
                }
            }
        }
    }

    /// Removes and returns the buffered output.
    pub fn take(&mut self) -> Vec<u8> {
        self.crc.add(&self.ready);
        std::mem::take(&mut self.ready)
    }

    /// Finishes the dump and returns the remaining output, including the end marker and checksum.
    pub fn end(mut self) -> Vec<u8> {
        self.ready.push(code::END);
        let mut last = self.take();
        last.put_u64_le(self.crc.value());
        last
    }
}

fn length(to: &mut Vec<u8>, length: usize) {
    match (u8::try_from(length), u32::try_from(length)) {
        (Ok(short @ 0..=0x3f), _) => to.put_u8(short),
        (_, Ok(long)) => {
            to.put_u8(0x80);
            to.put_u32(long);
        }
        (_, Err(_)) => {
            to.put_u8(0x81);
            to.put_u64(length as u64);
        }
    }
}

fn string(to: &mut Vec<u8>, text: &[u8]) {
    length(to, text.len());
    to.put_slice(text);
}
