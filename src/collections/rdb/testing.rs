//! Dumps and payloads for the tests of this crate and others. Real servers wrote the dumps, with the commands in the
//! script `fixtures/create`.

#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use bytes::Bytes;

use super::{CRC_64, DumpKey, Item, Parser, Payload, RdbError};

/// A dump of Redis 8.8.
pub const REDIS_8: &[u8] = include_bytes!("fixtures/redis-8.8.rdb");
/// A dump of Valkey 9.1.
pub const VALKEY_9: &[u8] = include_bytes!("fixtures/valkey-9.1.rdb");
/// The base file of an append-only file of Redis 8.8.
pub const AOF_BASE: &[u8] = include_bytes!("fixtures/redis-8.8-aof-base.rdb");

/// A stream in the format of Redis 5. It has the entry 1-2 with the field `a`, which is pending in the group `g`.
pub const OLD_STREAM: &[u8] = b"\x0f\x01\x10\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\
    \x1d\x1d\0\0\0\x0a\0\x01\x01\0\x01\x01\x01\x81a\x02\0\x01\x02\x01\0\x01\0\x01\x81b\x02\x04\x01\xff\
    \x01\x01\x02\x01\x01g\x01\x02\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\x07\0\0\0\0\0\0\0\x03\
    \x01\x01c\x08\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02";

pub(super) fn read_chunks(chunks: impl Iterator<Item = Bytes> + 'static) -> Result<Vec<Item>, RdbError> {
    let mut parser = Parser::new(Box::new(chunks.map(Ok)))?;
    let items = std::iter::from_fn(|| parser.next_item().transpose());
    items.filter(|item| !matches!(item, Ok(Item::Database(_)))).collect()
}

/// Parses a dump, supplying the input in chunks of `chunk_len` bytes.
pub(super) fn read(dump: &[u8], chunk_len: usize) -> Result<Vec<Item>, RdbError> {
    let chunks: Vec<Bytes> = dump.chunks(chunk_len).map(Bytes::copy_from_slice).collect();
    read_chunks(chunks.into_iter())
}

/// Appends the trailer of a `DUMP` payload to a type byte and a value.
pub fn payload(body: &[u8], format: u16) -> Bytes {
    let summed = [body, &format.to_le_bytes()].concat();
    [&summed[..], &CRC_64.checksum(&summed).to_le_bytes()].concat().into()
}

/// Cuts the type byte and the value of each key out of a dump. Panics unless they decode as a payload like the key.
pub fn bodies_of(dump: &[u8], format: u16) -> Vec<Vec<u8>> {
    let mut bodies = Vec::new();
    for item in read(dump, dump.len()).unwrap() {
        let Item::Key(DumpKey { key, value, .. }) = item else { continue };
        let name = [&[u8::try_from(key.len()).unwrap()][..], &key].concat();
        let mut candidates = (1..dump.len()).filter(|start| dump[*start..].starts_with(&name)).flat_map(|start| {
            let rest = &dump[start + name.len()..];
            (0..rest.len()).map(move |length| [&[dump[start - 1]][..], &rest[..length]].concat())
        });
        let decodes = |body: &Vec<u8>| {
            Payload::new(&payload(body, format)).unwrap().decode(1 << 20).is_ok_and(|(decoded, _)| decoded == value)
        };
        bodies.push(candidates.find(decodes).unwrap_or_else(|| panic!("no payload decodes like {key:?}")));
    }
    bodies
}
