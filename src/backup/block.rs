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

use bytes::Bytes;
use ring::digest::{Context, SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::common::limits;
use crate::wire::blob::{self, Blob};

/// The magic bytes at the start of a file.
const MAGIC: &[u8; 8] = b"DMBACKUP";
/// The format version that this release writes.
const VERSION: u32 = 1;
/// The size of the file header, in bytes.
pub const FILE_HEAD: usize = MAGIC.len() + size_of::<u32>();
/// The size of a block header, in bytes.
pub const HEAD: usize = 24;
/// The number of block header bytes covered by the header checksum.
const COVERED: usize = HEAD - 4;

/// An error from decoding a backup file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The file does not start with a backup header.
    #[error("it is no file of a backup")]
    Foreign,
    /// The file was written in a newer format version.
    #[error("its form is {0}, and this program knows {VERSION}: read it with a later version")]
    Newer(u32),
    /// A block's body is corrupt. Only that block is lost.
    #[error("a block is damaged")]
    Block,
    /// A block header is corrupt, so the next block cannot be located.
    #[error("what leads from block to block is damaged")]
    Lost,
    /// The file is truncated.
    #[error("it ends early")]
    Short,
}

/// The type of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// JSON metadata that identifies the backup to which the file belongs.
    About,
    /// Keys with their records.
    Records,
    /// The final block, which holds the entry counts.
    End,
}

impl Kind {
    const ALL: [Self; 3] = [Self::About, Self::Records, Self::End];

    fn number(self) -> u32 {
        match self {
            Self::About => 1,
            Self::Records => 2,
            Self::End => 3,
        }
    }
}

/// The entry counts of a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// The number of keys with records.
    pub keys: u64,
    /// The number of keys that existed in the previous backup and no longer exist.
    pub gone: u64,
}

/// A storage key and its encoded record. An entry without a record marks a key removed since the previous backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The namespace, a zero byte and the key.
    pub key: Blob,
    /// The encoded record, whose checksums are specific to the source cluster.
    pub record: Option<Blob>,
}

impl Entry {
    /// Returns an upper bound on the entry's encoded size, in bytes.
    pub fn size(&self) -> usize {
        /// The encoding overhead: two lengths and the `Option` tag.
        const AROUND: usize = 12;
        AROUND + self.key.len() + self.record.as_ref().map_or(0, |record| record.len())
    }
}

/// The checksum of a whole file, computed incrementally while it is written or read.
#[derive(Clone)]
pub struct Digest(Context);

impl Default for Digest {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl Digest {
    /// Adds bytes to the checksum.
    pub fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the SHA-256 in hexadecimal, as `sha256sum` prints it.
    pub fn text(self) -> String {
        self.0.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

fn sum<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let whole = digest(&SHA256, bytes);
    std::array::from_fn(|at| whole.as_ref()[at])
}

/// Returns the file header.
pub fn file_head() -> [u8; FILE_HEAD] {
    let mut head = [0; FILE_HEAD];
    head[..MAGIC.len()].copy_from_slice(MAGIC);
    head[MAGIC.len()..].copy_from_slice(&VERSION.to_le_bytes());
    head
}

/// Validates a file header.
///
/// # Errors
/// [`Fault::Foreign`] if it is not a backup header, or [`Fault::Newer`] if its format version is newer.
pub fn check_file_head(head: &[u8; FILE_HEAD]) -> Result<(), Fault> {
    let version = head.strip_prefix(MAGIC).and_then(|version| version.try_into().ok()).map(u32::from_le_bytes);
    match version {
        Some(VERSION) => Ok(()),
        Some(version) if version > VERSION => Err(Fault::Newer(version)),
        _ => Err(Fault::Foreign),
    }
}

/// Encodes a block, including its header. The body is compressed with LZ4 if that makes it smaller.
pub fn seal(kind: Kind, plain: &[u8]) -> Vec<u8> {
    let packed = lz4_flex::block::compress(plain);
    let body = if packed.len() < plain.len() { &packed[..] } else { plain };
    let mut block = Vec::with_capacity(HEAD + body.len());
    for number in [kind.number(), length(body), length(plain)] {
        block.extend(number.to_le_bytes());
    }
    block.extend(sum::<8>(body));
    block.extend(sum::<4>(&block));
    block.extend(body);
    block
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("blocks are bounded: see limits::BACKUP_BLOCK_MAX")
}

/// A block header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    pub kind: Kind,
    /// The stored length of the body, in bytes.
    pub packed: usize,
    plain: usize,
    sum: [u8; 8],
}

impl Head {
    /// Parses and validates a block header.
    ///
    /// # Errors
    /// [`Fault::Lost`] if the header is corrupt.
    pub fn read(bytes: &[u8; HEAD]) -> Result<Self, Fault> {
        let (covered, own) = bytes.split_at(COVERED);
        if sum::<4>(covered) != own {
            return Err(Fault::Lost);
        }
        let number = |at: usize| {
            let bytes = covered[at..at + 4].try_into().unwrap_or_default();
            usize::try_from(u32::from_le_bytes(bytes)).unwrap_or(usize::MAX)
        };
        let kind = Kind::ALL.into_iter().find(|kind| usize::try_from(kind.number()) == Ok(number(0)));
        let head = Self {
            kind: kind.ok_or(Fault::Lost)?,
            packed: number(4),
            plain: number(8),
            sum: covered[12..].try_into().unwrap_or_default(),
        };
        let is_bounded = head.packed <= head.plain && head.plain <= limits::BACKUP_BLOCK_MAX;
        if is_bounded { Ok(head) } else { Err(Fault::Lost) }
    }

    /// Verifies the body's checksum and decompresses the body if necessary.
    ///
    /// # Errors
    /// [`Fault::Block`] if the body is corrupt.
    pub fn open(&self, body: Bytes) -> Result<Bytes, Fault> {
        if body.len() != self.packed || sum::<8>(&body) != self.sum {
            return Err(Fault::Block);
        }
        if self.packed == self.plain {
            return Ok(body);
        }
        let plain = lz4_flex::block::decompress(&body, self.plain).map_err(|_| Fault::Block)?;
        if plain.len() == self.plain { Ok(plain.into()) } else { Err(Fault::Block) }
    }
}

/// Decodes the entries of a `Records` block.
///
/// # Errors
/// [`Fault::Block`] if the block does not contain valid entries.
pub fn entries(plain: &Bytes) -> Result<Vec<Entry>, Fault> {
    blob::decode(plain).map_err(|_| Fault::Block)
}
