//! The bytes of a file: a head, then blocks, each packed and with checksums of its own, and the end as the last.
//!
//! A head of 24 bytes stands before each block: what it is, how long it is packed and unpacked, all little endian; the
//! first 8 bytes of the SHA-256 of the block as it lies there; and the first 4 of that of these 20 bytes. So where only
//! a block is damaged, the next one is found.

use bytes::Bytes;
use ring::digest::{Context, SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::limits;
use crate::wire::blob::{self, Blob};

/// What a file begins with.
const MAGIC: &[u8; 8] = b"DMBACKUP";
/// The version of the form that is written.
const VERSION: u32 = 1;
/// Bytes before the first block.
pub const FILE_HEAD: usize = MAGIC.len() + size_of::<u32>();
/// Bytes before each block.
pub const HEAD: usize = 24;
/// Those of them that their checksum covers.
const COVERED: usize = HEAD - 4;

/// Why bytes are not what they should be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// They begin otherwise.
    #[error("it is no file of a backup")]
    Foreign,
    /// A later version of the program wrote them.
    #[error("its form is {0}, and this program knows {VERSION}: read it with a later version")]
    Newer(u32),
    /// Only this block is lost.
    #[error("a block is damaged")]
    Block,
    /// Where the next block begins is not known.
    #[error("what leads from block to block is damaged")]
    Lost,
    /// There is less than there should be.
    #[error("it ends early")]
    Short,
}

/// What a block is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// What the file belongs to, as JSON.
    About,
    /// Keys with their records.
    Records,
    /// The last one: how much there was.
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

/// How much a file holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// Keys with records.
    pub keys: u64,
    /// Keys that were there in the backup before, and are no more.
    pub gone: u64,
}

/// A key, as storages have it, with its record in the stored form; without one it is gone since the backup before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Namespace, a zero byte, key.
    pub key: Blob,
    /// The record, with the checksums of the cluster that it was read from.
    pub record: Option<Blob>,
}

impl Entry {
    /// Bytes that it takes in a block, at most.
    pub fn size(&self) -> usize {
        /// Two lengths, and whether there is a record.
        const AROUND: usize = 12;
        AROUND + self.key.len() + self.record.as_ref().map_or(0, |record| record.len())
    }
}

/// The checksum of a whole file, taken as it is written or read.
#[derive(Clone)]
pub struct Digest(Context);

impl Default for Digest {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl Digest {
    /// Takes the next bytes.
    pub fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The SHA-256 of all, in hexadecimal, as `sha256sum` prints it.
    pub fn text(self) -> String {
        self.0.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

fn sum<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let whole = digest(&SHA256, bytes);
    std::array::from_fn(|at| whole.as_ref()[at])
}

/// What a file begins with.
pub fn file_head() -> [u8; FILE_HEAD] {
    let mut head = [0; FILE_HEAD];
    head[..MAGIC.len()].copy_from_slice(MAGIC);
    head[MAGIC.len()..].copy_from_slice(&VERSION.to_le_bytes());
    head
}

/// Checks what a file begins with.
///
/// # Errors
/// [`Fault::Foreign`] and [`Fault::Newer`].
pub fn check_file_head(head: &[u8; FILE_HEAD]) -> Result<(), Fault> {
    let version = head.strip_prefix(MAGIC).and_then(|version| version.try_into().ok()).map(u32::from_le_bytes);
    match version {
        Some(VERSION) => Ok(()),
        Some(version) if version > VERSION => Err(Fault::Newer(version)),
        _ => Err(Fault::Foreign),
    }
}

/// A block as it is written, its head included. It is packed unless that saves nothing.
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

/// What stands before a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    pub kind: Kind,
    /// Bytes that follow.
    pub packed: usize,
    plain: usize,
    sum: [u8; 8],
}

impl Head {
    /// Reads a head.
    ///
    /// # Errors
    /// [`Fault::Lost`] when it is damaged.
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

    /// Checks and unpacks the bytes that follow.
    ///
    /// # Errors
    /// [`Fault::Block`] when they are damaged.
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

/// The keys in a block of records.
///
/// # Errors
/// [`Fault::Block`] when it holds something else.
pub fn entries(plain: &Bytes) -> Result<Vec<Entry>, Fault> {
    blob::decode(plain).map_err(|_| Fault::Block)
}
