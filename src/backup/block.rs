//! The backup file format: a file header followed by individually compressed and checksummed blocks, the last of which
//! is an end marker.
//!
//! Each block starts with a 24-byte header:
//!
//! - the kind, the stored length and the uncompressed length, each a little-endian `u32`;
//! - the first 8 bytes of the SHA-256 of the body as stored;
//! - the first 4 bytes of the SHA-256 of the preceding 20 header bytes.
//!
//! Because the header has its own checksum, a reader can skip a corrupt body and continue with the next block.
//!
//! The file header is the 8 bytes `DMBACKUP` and the format version, 1, as a little-endian `u32`. A body is compressed
//! with LZ4 unless that saves nothing.
//!
//! | Kind | Body |
//! |--:|---|
//! | 1 | JSON that describes what was backed up |
//! | 2 | A postcard list of entries. Each entry has the namespace, a zero byte and the key, followed by the encoded record, or by nothing if the record is gone. |
//! | 3 | JSON with the number of keys. This is the last block. |

use bytes::Bytes;
use data_encoding::HEXLOWER;
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use ring::digest::{Context, SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::limits;

/// The magic bytes at the start of a file.
const MAGIC: &[u8; 8] = b"DMBACKUP";
/// The format version that this release writes.
const VERSION: u32 = 1;
/// The size of the file header, in bytes.
pub const FILE_HEADER_LEN: usize = MAGIC.len() + size_of::<u32>();
/// The size of a block header, in bytes.
pub const BLOCK_HEADER_LEN: usize = 24;
/// The number of block header bytes covered by the header checksum.
const CHECKSUMMED_LEN: usize = BLOCK_HEADER_LEN - 4;

/// An error from decoding a backup file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The file does not start with a backup header.
    #[error("not a backup file")]
    NotABackup,
    /// The file was written in a newer format version.
    #[error("format version {0} is newer than the supported version {VERSION}; use a later release to read it")]
    NewerVersion(u32),
    /// A block's body is corrupt. Only that block is lost.
    #[error("a block is corrupt")]
    CorruptBlock,
    /// A block header is corrupt, so the next block cannot be located.
    #[error("a block header is corrupt")]
    CorruptHeader,
    /// The file is truncated.
    #[error("the file is truncated")]
    Truncated,
}

/// The type of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockKind {
    /// JSON metadata that identifies the backup to which the file belongs.
    Metadata,
    /// Keys with their records.
    Records,
    /// The final block, which holds the entry counts.
    End,
}

impl BlockKind {
    const ALL: [Self; 3] = [Self::Metadata, Self::Records, Self::End];

    fn number(self) -> u32 {
        match self {
            Self::Metadata => 1,
            Self::Records => 2,
            Self::End => 3,
        }
    }
}

/// The entry counts of a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryCounts {
    /// The number of keys with records.
    pub keys: u64,
    /// The number of keys that existed in the previous backup and no longer exist.
    #[serde(rename = "gone")]
    pub removed: u64,
}

/// A storage key and its encoded record. An entry without a record means that the key has been removed since the
/// previous backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The namespace, a zero byte and the key.
    pub key: Blob,
    /// The encoded record. Its checksums are valid only in the cluster that was backed up.
    pub record: Option<Blob>,
}

impl Entry {
    /// Returns an upper bound on the entry's encoded size, in bytes.
    pub fn size(&self) -> usize {
        /// The encoding overhead: two lengths and the `Option` tag.
        const OVERHEAD: usize = 12;
        OVERHEAD + self.key.len() + self.record.as_ref().map_or(0, |record| record.len())
    }
}

/// The checksum of a whole file, computed incrementally while it is written or read.
#[derive(Clone)]
pub struct FileDigest(Context);

impl Default for FileDigest {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl FileDigest {
    /// Adds bytes to the checksum.
    pub fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the SHA-256 in hexadecimal, as `sha256sum` prints it.
    pub fn into_hex(self) -> String {
        HEXLOWER.encode(self.0.finish().as_ref())
    }
}

fn checksum<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let sha256 = digest(&SHA256, bytes);
    std::array::from_fn(|offset| sha256.as_ref()[offset])
}

/// Returns the file header.
pub fn file_header() -> [u8; FILE_HEADER_LEN] {
    let mut header = [0; FILE_HEADER_LEN];
    header[..MAGIC.len()].copy_from_slice(MAGIC);
    header[MAGIC.len()..].copy_from_slice(&VERSION.to_le_bytes());
    header
}

/// Validates a file header.
///
/// # Errors
/// [`FormatError::NotABackup`] if it is not a backup header, or [`FormatError::NewerVersion`] if its format version is
/// newer.
pub fn check_file_header(header: &[u8; FILE_HEADER_LEN]) -> Result<(), FormatError> {
    let version = header.strip_prefix(MAGIC).and_then(|version| version.try_into().ok()).map(u32::from_le_bytes);
    match version {
        Some(VERSION) => Ok(()),
        Some(version) if version > VERSION => Err(FormatError::NewerVersion(version)),
        _ => Err(FormatError::NotABackup),
    }
}

/// Encodes a block, including its header. The body is compressed with LZ4 if that makes it smaller.
pub fn encode_block(kind: BlockKind, raw: &[u8]) -> Vec<u8> {
    let compressed = lz4_flex::block::compress(raw);
    let body = if compressed.len() < raw.len() { &compressed[..] } else { raw };
    let mut block = Vec::with_capacity(BLOCK_HEADER_LEN + body.len());
    for number in [kind.number(), length(body), length(raw)] {
        block.extend(number.to_le_bytes());
    }
    block.extend(checksum::<8>(body));
    block.extend(checksum::<4>(&block));
    block.extend(body);
    block
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("blocks are bounded: see limits::BACKUP_BLOCK_MAX")
}

/// A block header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockHeader {
    pub kind: BlockKind,
    /// The stored length of the body, in bytes.
    pub stored_len: usize,
    raw_len: usize,
    body_checksum: [u8; 8],
}

impl BlockHeader {
    /// Parses and validates a block header.
    ///
    /// # Errors
    /// [`FormatError::CorruptHeader`] if the header is corrupt.
    pub fn decode(bytes: &[u8; BLOCK_HEADER_LEN]) -> Result<Self, FormatError> {
        let (covered, expected) = bytes.split_at(CHECKSUMMED_LEN);
        if checksum::<4>(covered) != expected {
            return Err(FormatError::CorruptHeader);
        }
        let number = |offset: usize| {
            let bytes = covered[offset..offset + 4].try_into().unwrap_or_default();
            usize::try_from(u32::from_le_bytes(bytes)).unwrap_or(usize::MAX)
        };
        let kind = BlockKind::ALL.into_iter().find(|kind| usize::try_from(kind.number()) == Ok(number(0)));
        let header = Self {
            kind: kind.ok_or(FormatError::CorruptHeader)?,
            stored_len: number(4),
            raw_len: number(8),
            body_checksum: covered[12..].try_into().unwrap_or_default(),
        };
        let is_bounded = header.stored_len <= header.raw_len && header.raw_len <= limits::BACKUP_BLOCK_MAX;
        if is_bounded { Ok(header) } else { Err(FormatError::CorruptHeader) }
    }

    /// Verifies the body's checksum and decompresses the body if necessary.
    ///
    /// # Errors
    /// [`FormatError::CorruptBlock`] if the body is corrupt.
    pub fn decode_body(&self, body: Bytes) -> Result<Bytes, FormatError> {
        if body.len() != self.stored_len || checksum::<8>(&body) != self.body_checksum {
            return Err(FormatError::CorruptBlock);
        }
        if self.stored_len == self.raw_len {
            return Ok(body);
        }
        let raw = lz4_flex::block::decompress(&body, self.raw_len).map_err(|_| FormatError::CorruptBlock)?;
        if raw.len() == self.raw_len { Ok(raw.into()) } else { Err(FormatError::CorruptBlock) }
    }
}

/// Decodes the entries of a `Records` block.
///
/// # Errors
/// [`FormatError::CorruptBlock`] if the block does not contain valid entries.
pub fn decode_entries(raw: &Bytes) -> Result<Vec<Entry>, FormatError> {
    blob::decode(raw).map_err(|_| FormatError::CorruptBlock)
}
