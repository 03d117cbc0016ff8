//! Reads one data file of a backup, and validates everything about the file except the records inside its entries.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use dynamomini_common::escape::escape;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::Namespace;

use crate::{
    BLOCK_HEADER_LEN, BackupMetadata, BlockHeader, BlockKind, DataFile, Entry, EntryCounts, FILE_HEADER_LEN,
    FileDigest, FormatError, KeyPosition, check_file_header, decode_entries,
};

/// Corrupt, missing or unreadable data in a backup.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{file}: {reason}")]
pub struct Corruption {
    /// The affected file, directory or key.
    pub file: String,
    pub reason: String,
}

impl Corruption {
    /// Describes a paged collection that cannot be read from a backup.
    pub(super) fn of_collection(namespace: &Namespace, key: &[u8]) -> Self {
        Self {
            file: format!("key {} in namespace {namespace}", escape(key)),
            reason: "a page of the collection is missing or corrupt".to_owned(),
        }
    }

    pub(super) fn new(path: &Path, reason: impl std::fmt::Display) -> Self {
        Self { file: path.display().to_string(), reason: format!("{reason:#}") }
    }
}

/// Reads the blocks of one file.
struct BlockReader {
    input: Box<dyn Read + Send>,
    /// The checksum of the bytes read so far.
    digest: FileDigest,
    /// The number of bytes read so far.
    bytes: u64,
}

impl BlockReader {
    fn new(input: impl Read + Send + 'static) -> anyhow::Result<Self> {
        let mut blocks = Self { input: Box::new(BufReader::new(input)), digest: FileDigest::default(), bytes: 0 };
        check_file_header(&blocks.read_array::<FILE_HEADER_LEN>()?)?;
        Ok(blocks)
    }

    /// Reads `count` bytes, or fewer at the end of the file.
    fn read_up_to(&mut self, count: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.input.by_ref().take(count as u64).read_to_end(&mut bytes)?;
        self.digest.add(&bytes);
        self.bytes += bytes.len() as u64;
        Ok(bytes)
    }

    fn read_array<const N: usize>(&mut self) -> anyhow::Result<[u8; N]> {
        Ok(self.read_up_to(N)?.try_into().map_err(|_| FormatError::Truncated)?)
    }

    /// Reads the next block. After [`FormatError::CorruptBlock`], the caller can continue with the following block.
    /// After any other error, the rest of the file is unreadable.
    fn next(&mut self) -> anyhow::Result<(BlockKind, Bytes)> {
        let header = BlockHeader::decode(&self.read_array::<BLOCK_HEADER_LEN>()?)?;
        let body = self.read_up_to(header.stored_len)?;
        ensure!(body.len() == header.stored_len, FormatError::Truncated);
        Ok((header.kind, header.decode_body(body.into())?))
    }
}

/// The entries of one block, in key order.
pub(super) type Entries = Vec<(KeyPosition, Entry)>;

/// Reads the entries of one data file.
pub(super) struct DataReader {
    blocks: BlockReader,
    name: String,
    pub(super) metadata: BackupMetadata,
    hash: ClusterHash,
    /// The entry for this file in the backup's manifest, or `None` if the file was opened without a manifest.
    listed: Option<DataFile>,
    counts: EntryCounts,
    last: Option<KeyPosition>,
    has_skipped_block: bool,
    is_finished: bool,
}

impl DataReader {
    /// Opens a file that has no manifest. The path `-` means standard input.
    pub(super) fn open(path: &Path) -> Result<Self, Corruption> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin { Path::new("standard input") } else { path };
        let open = || {
            let mut blocks =
                if is_stdin { BlockReader::new(io::stdin())? } else { BlockReader::new(File::open(path)?)? };
            let (BlockKind::Metadata, body) = blocks.next()? else { bail!("the file has no metadata block") };
            Ok(Self::new(blocks, name, serde_json::from_slice(&body)?, None))
        };
        open().map_err(|error: anyhow::Error| Corruption::new(name, error))
    }

    /// Opens a data file of the backup in `dir`. Both `metadata` and `listed` come from the backup's manifest, and the
    /// file is checked against them as it is read.
    pub(super) fn open_listed(dir: &Path, metadata: &BackupMetadata, listed: &DataFile) -> Result<Self, Corruption> {
        let path = dir.join(&listed.name);
        let blocks = File::open(&path).map_err(Into::into).and_then(BlockReader::new);
        let blocks = blocks.map_err(|error| Corruption::new(&path, error))?;
        Ok(Self::new(blocks, &path, metadata.clone(), Some(listed.clone())))
    }

    fn new(blocks: BlockReader, name: &Path, metadata: BackupMetadata, listed: Option<DataFile>) -> Self {
        Self {
            blocks,
            name: name.display().to_string(),
            hash: ClusterHash::new(&metadata.cluster),
            metadata,
            listed,
            counts: EntryCounts::default(),
            last: None,
            has_skipped_block: false,
            is_finished: false,
        }
    }

    /// Returns the entries of the next block, or `None` at the end of the file. After an error, another call continues
    /// with the data that is still readable.
    pub(super) fn next_block(&mut self) -> Result<Option<Entries>, Corruption> {
        if self.is_finished {
            return Ok(None);
        }
        self.read_block().map(Some).map_err(|error| {
            self.has_skipped_block = true;
            self.is_finished |= error.downcast_ref() != Some(&FormatError::CorruptBlock);
            Corruption { file: self.name.clone(), reason: format!("{error:#}") }
        })
    }

    fn read_block(&mut self) -> anyhow::Result<Entries> {
        match self.blocks.next()? {
            (BlockKind::Records, body) => decode_entries(&body)?.into_iter().map(|entry| self.locate(entry)).collect(),
            (BlockKind::Metadata, body) => {
                let metadata: BackupMetadata = serde_json::from_slice(&body)?;
                ensure!(metadata == self.metadata, "the file belongs to another backup, or the manifest is corrupt");
                Ok(Vec::new())
            }
            (BlockKind::End, body) => {
                self.is_finished = true;
                // The corruption of a skipped block was already reported. Its keys are missing from the counts, so
                // checking the totals would only report the same problem again.
                if !self.has_skipped_block {
                    self.check_totals(serde_json::from_slice(&body)?)?;
                }
                Ok(Vec::new())
            }
        }
    }

    /// Counts an entry, computes the position of its key in the sort order, and checks that the keys are ascending.
    fn locate(&mut self, entry: Entry) -> anyhow::Result<(KeyPosition, Entry)> {
        let position = self.metadata.position_of(&self.hash, &entry.key.0);
        let position = position.filter(|position| Some(position) > self.last.as_ref());
        let position = position.context("the keys are out of order")?;
        self.last = Some(position.clone());
        match entry.record {
            Some(_) => self.counts.keys += 1,
            None => self.counts.removed += 1,
        }
        Ok((position, entry))
    }

    fn check_totals(&mut self, recorded: EntryCounts) -> anyhow::Result<()> {
        ensure!(recorded == self.counts, "the number of keys does not match the file's end marker");
        ensure!(self.blocks.read_up_to(1)?.is_empty(), "unexpected data follows the file's end marker");
        if let Some(listed) = &self.listed {
            let EntryCounts { keys, removed } = self.counts;
            let sha256 = self.blocks.digest.clone().into_hex();
            let actual = DataFile { bytes: self.blocks.bytes, sha256, keys, removed, ..listed.clone() };
            ensure!(actual == *listed, "the file's size, SHA-256 or number of keys does not match the manifest");
        }
        Ok(())
    }
}
