//! Redis dump files (RDB) and `DUMP` payloads. Strings, hashes, sets, lists, sorted sets and streams are read in the
//! encodings used up to Redis 8.8 and Valkey 9.1, and written in the simplest encoding. Arrays and module values are
//! reported and skipped.
//!
//! This module does no I/O. The caller supplies the dump as an iterator of chunks. Start reading at [`Parser`].

mod input;
mod output;
mod packed;
mod payload;
mod read;
mod skip;
mod stream;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod write;

use crc::{CRC_64_REDIS, Crc, Digest, Table};
pub use input::Chunks;
pub use payload::Payload;
pub use read::{DumpKey, DumpValue, DumpVersion, ExpiringField, Item, Parser, hash_expiry};
pub use write::{Writer, payload_of};

/// An error from parsing a dump.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RdbError {
    /// The caller failed to supply the next chunk.
    #[error("{0}")]
    Input(String),
    #[error("the dump is truncated")]
    Truncated,
    /// Reading a payload has stopped early. [`Payload::decode`] reports the value as too large instead.
    #[error("the value needs too much memory")]
    OverBudget,
    /// The input does not start with an RDB header.
    #[error("not a Redis dump")]
    NotADump,
    /// The dump is malformed.
    #[error("the dump is corrupt")]
    Corrupt,
    #[error("the dump is corrupt: checksum mismatch")]
    ChecksumMismatch,
    #[error("unexpected data follows the end of the dump; import one dump at a time")]
    TrailingData,
    /// The file is a Redis append-only file, or the base file of a multi-part append-only file. Such a file starts with
    /// a dump, but importing only that dump would lose all commands that were logged after it.
    #[error(
        "this is a Redis append-only file or a part of one, which cannot be imported; create a dump with `BGSAVE` or \
         `redis-cli --rdb dump.rdb`"
    )]
    AppendOnlyFile,
    /// The dump has a type byte that this release does not know.
    #[error("the dump ({1}) has an entry of unknown type {0}; dumps up to Redis 8.8 and Valkey 9.1 are supported")]
    UnknownType(u8, String),
}

/// The assumed memory overhead, in bytes, of each string and of each member of a collection.
pub const MEMBER_COST: u64 = 32;
/// The magic bytes that precede the version digits.
const MAGIC: &[u8; 5] = b"REDIS";
/// The magic bytes used since Valkey 9.
const VALKEY_MAGIC: &[u8; 6] = b"VALKEY";
/// The length of the header, which consists of `MAGIC` or `VALKEY_MAGIC` followed by the version digits.
const HEADER_LEN: usize = 9;

/// Opcodes, which introduce file metadata or attributes of the next key.
mod opcode {
    pub(super) const KEY_METADATA: u8 = 0xf3;
    pub(super) const VALKEY_SLOT_IMPORT: u8 = 0xf3;
    pub(super) const SLOT_INFO: u8 = 0xf4;
    pub(super) const FUNCTION: u8 = 0xf5;
    pub(super) const MODULE: u8 = 0xf7;
    pub(super) const IDLE: u8 = 0xf8;
    pub(super) const FREQUENCY: u8 = 0xf9;
    pub(super) const AUX: u8 = 0xfa;
    pub(super) const RESIZE_DB: u8 = 0xfb;
    pub(super) const EXPIRES_MS: u8 = 0xfc;
    pub(super) const EXPIRES: u8 = 0xfd;
    pub(super) const SELECT_DB: u8 = 0xfe;
    pub(super) const END: u8 = 0xff;
}

/// Value type bytes, which also determine the encoding.
mod value_type {
    pub(super) const STRING: u8 = 0;
    pub(super) const LIST: u8 = 1;
    pub(super) const SET: u8 = 2;
    pub(super) const SORTED_SET_OLD: u8 = 3;
    pub(super) const HASH: u8 = 4;
    pub(super) const SORTED_SET: u8 = 5;
    pub(super) const MODULE: u8 = 7;
    pub(super) const HASH_ZIPMAP: u8 = 9;
    pub(super) const LIST_ZIPLIST: u8 = 10;
    pub(super) const SET_INTSET: u8 = 11;
    pub(super) const SORTED_SET_ZIPLIST: u8 = 12;
    pub(super) const HASH_ZIPLIST: u8 = 13;
    pub(super) const LIST_QUICKLIST: u8 = 14;
    pub(super) const STREAM: u8 = 15;
    pub(super) const HASH_LISTPACK: u8 = 16;
    pub(super) const SORTED_SET_LISTPACK: u8 = 17;
    pub(super) const LIST_QUICKLIST_2: u8 = 18;
    pub(super) const STREAM_2: u8 = 19;
    pub(super) const SET_LISTPACK: u8 = 20;
    pub(super) const STREAM_3: u8 = 21;
    pub(super) const VALKEY_HASH_EXPIRING: u8 = 22;
    pub(super) const HASH_EXPIRING: u8 = 24;
    pub(super) const HASH_LISTPACK_EXPIRING: u8 = 25;
    pub(super) const STREAM_4: u8 = 26;
    pub(super) const STREAM_5: u8 = 27;
    pub(super) const ARRAY: u8 = 28;
}

/// The checksum at the end of a file or a payload.
static CRC_64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// A [`CRC_64`] that is being computed.
type Checksum = Digest<'static, u64, Table<16>>;
