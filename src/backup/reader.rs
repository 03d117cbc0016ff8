//! Reads backups: the blocks of one file, and the merged key sequence of a chain of incremental backups.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;

use crate::backup::directory::Backup;
use crate::backup::{
    BLOCK_HEADER_LEN, BackupMetadata, BlockHeader, BlockKind, Entry, FILE_HEADER_LEN, FileDigest, FormatError,
    KeyPosition, check_file_header, decode_entries, directory, merge_step,
};
use crate::common::escape::escape;
use crate::model::hash::ClusterHash;
use crate::model::record;
use crate::model::version::Siblings;

/// Reads the blocks of one file.
pub(super) struct BlockReader {
    input: Box<dyn Read + Send>,
    name: String,
    /// The checksum of the bytes read so far.
    digest: FileDigest,
    /// The number of bytes read so far.
    pub(super) bytes: u64,
    has_header: bool,
}

impl BlockReader {
    fn new(input: impl Read + Send + 'static, name: String) -> Self {
        Self {
            input: Box::new(BufReader::new(input)),
            name,
            digest: FileDigest::default(),
            bytes: 0,
            has_header: false,
        }
    }

    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let file = File::open(path).with_context(|| format!("failed to read {}", path.display()))?;
        Ok(Self::new(file, path.display().to_string()))
    }

    /// Reads exactly `count` bytes. Returns `None` if the file ends first.
    fn read_exact(&mut self, count: usize) -> anyhow::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        let limit = u64::try_from(count)?;
        let read = self.input.by_ref().take(limit).read_to_end(&mut bytes);
        read.with_context(|| format!("failed to read {}", self.name))?;
        self.digest.add(&bytes);
        self.bytes += u64::try_from(bytes.len())?;
        Ok((bytes.len() == count).then_some(bytes))
    }

    /// Reads the next block. The outer error is an I/O error, and the inner error is corruption.
    pub(super) fn next(&mut self) -> anyhow::Result<Result<(BlockKind, Bytes), FormatError>> {
        if !std::mem::replace(&mut self.has_header, true) {
            let header = self.read_exact(FILE_HEADER_LEN)?.and_then(|header| header.try_into().ok());
            if let Err(error) = header.ok_or(FormatError::Truncated).and_then(|header| check_file_header(&header)) {
                return Ok(Err(error));
            }
        }
        let header = self.read_exact(BLOCK_HEADER_LEN)?.and_then(|header| header.try_into().ok());
        let header = match header.ok_or(FormatError::Truncated).and_then(|header| BlockHeader::decode(&header)) {
            Ok(header) => header,
            Err(error) => return Ok(Err(error)),
        };
        let Some(body) = self.read_exact(header.stored_len)? else { return Ok(Err(FormatError::Truncated)) };
        Ok(header.decode_body(body.into()).map(|body| (header.kind, body)))
    }

    /// Reads the metadata in the first block.
    fn read_metadata(&mut self) -> anyhow::Result<BackupMetadata> {
        let metadata = match self.next()? {
            Ok((BlockKind::Metadata, body)) => serde_json::from_slice(&body).map_err(|error| anyhow!(error)),
            Ok(_) => Err(anyhow!("the file has no metadata block")),
            Err(error) => Err(anyhow!(error)),
        };
        metadata.with_context(|| format!("failed to open the backup in {}", self.name))
    }

    /// Reads the rest of the file, and returns its size and SHA-256.
    pub(super) fn digest(mut self) -> io::Result<(u64, String)> {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            match self.input.read(&mut buffer)? {
                0 => return Ok((self.bytes, self.digest.into_hex())),
                read => {
                    self.digest.add(&buffer[..read]);
                    self.bytes += read as u64;
                }
            }
        }
    }
}

/// Corrupt or unreadable data in a backup.
pub(crate) struct Corruption {
    /// The affected file or key.
    pub(crate) file: String,
    pub(crate) reason: String,
}

/// A key with its record, as read from a backup.
pub(crate) struct SavedRecord {
    pub(crate) position: KeyPosition,
    /// The key including its namespace, as storage engines store it.
    pub(crate) storage_key: Bytes,
    /// The encoded record, with the checksums of the source cluster.
    pub(crate) record: Bytes,
    /// The decoded record.
    pub(crate) state: Siblings,
}

/// The keys of one backup in the chain, in order.
struct Layer {
    files: VecDeque<PathBuf>,
    current: Option<BlockReader>,
    buffered: VecDeque<(KeyPosition, Entry)>,
}

/// Reads a chain of backups as one sorted sequence, in which the newest entry for each key wins.
pub(crate) struct BackupReader {
    /// The metadata of the newest backup.
    pub(crate) metadata: BackupMetadata,
    /// The hash function of the source cluster.
    pub(crate) hash: ClusterHash,
    /// The backups, newest first.
    layers: Vec<Layer>,
    /// Whether corrupt data is skipped instead of causing an error.
    force: bool,
    /// The corrupt data skipped so far.
    pub(crate) corruptions: Vec<Corruption>,
}

impl BackupReader {
    /// Opens backup `number` (by default the latest) in a backup directory, a single backup file, or standard input for
    /// `-`.
    pub(crate) fn open(path: &Path, number: Option<u32>, force: bool) -> anyhow::Result<Self> {
        if path.is_dir() {
            return Ok(Self::from_chain(&directory::chain(path, number)?, force));
        }
        if number.is_some() {
            bail!("--run requires a backup directory, but {} is not a directory", path.display());
        }
        let mut blocks = match path == Path::new("-") {
            true => BlockReader::new(io::stdin(), "standard input".to_owned()),
            false => BlockReader::open(path)?,
        };
        let metadata = blocks.read_metadata()?;
        let layer = Layer { files: VecDeque::new(), current: Some(blocks), buffered: VecDeque::new() };
        Ok(Self::new(metadata, vec![layer], force))
    }

    /// Opens a non-empty chain of backups, given newest first.
    pub(super) fn from_chain(backups: &[Backup], force: bool) -> Self {
        let layer = |backup: &Backup| Layer {
            files: backup.manifest.files.iter().map(|file| backup.path.join(&file.name)).collect(),
            current: None,
            buffered: VecDeque::new(),
        };
        Self::new(backups[0].manifest.metadata.clone(), backups.iter().map(layer).collect(), force)
    }

    fn new(metadata: BackupMetadata, layers: Vec<Layer>, force: bool) -> Self {
        let hash = ClusterHash::new(&metadata.cluster);
        Self { metadata, hash, layers, force, corruptions: Vec::new() }
    }

    /// Buffers at least one key for each layer that is not exhausted.
    fn fill(&mut self) -> anyhow::Result<()> {
        for index in 0..self.layers.len() {
            while self.layers[index].buffered.is_empty() && self.read_block(index)? {}
        }
        Ok(())
    }

    /// Reads the next block of a layer. Returns false once the layer is exhausted.
    fn read_block(&mut self, index: usize) -> anyhow::Result<bool> {
        let layer = &mut self.layers[index];
        let mut blocks = match layer.current.take() {
            Some(blocks) => blocks,
            None => {
                let Some(path) = layer.files.pop_front() else { return Ok(false) };
                match BlockReader::open(&path) {
                    Ok(blocks) => blocks,
                    Err(error) => return self.skip_corrupt(path.display().to_string(), format!("{error:#}")),
                }
            }
        };
        let name = blocks.name.clone();
        let block = match blocks.next() {
            Ok(block) => block,
            Err(error) => return self.skip_corrupt(name, format!("{error:#}")),
        };
        let corruption = match block {
            Ok((BlockKind::End, _)) => return Ok(true),
            Ok((BlockKind::Metadata, _)) => None,
            Ok((BlockKind::Records, body)) => match decode_entries(&body) {
                Ok(entries) => {
                    let with_position = |entry: Entry| {
                        Some((KeyPosition::new(&self.hash, self.metadata.partitions, &entry.key.0)?, entry))
                    };
                    layer.buffered.extend(entries.into_iter().filter_map(with_position));
                    None
                }
                Err(corruption) => Some(corruption),
            },
            Err(corruption) => Some(corruption),
        };
        // After a corrupt body the next header can still be found. Any other error abandons the rest of the file.
        if corruption.as_ref().is_none_or(|corruption| *corruption == FormatError::CorruptBlock) {
            layer.current = Some(blocks);
        }
        match corruption {
            None => Ok(true),
            Some(corruption) => self.skip_corrupt(name, corruption.to_string()),
        }
    }

    /// Records corrupt data with `force`, and fails otherwise. Returns true, because more data may follow.
    fn skip_corrupt(&mut self, file: String, reason: String) -> anyhow::Result<bool> {
        if !self.force {
            bail!("{file}: {reason}; use --force to skip unreadable data");
        }
        self.corruptions.push(Corruption { file, reason });
        Ok(true)
    }

    /// Returns the position of the next key without consuming it.
    pub(super) fn peek(&mut self) -> anyhow::Result<Option<&KeyPosition>> {
        self.fill()?;
        Ok(self.layers.iter().filter_map(|layer| layer.buffered.front()).map(|(position, _)| position).min())
    }

    /// Returns the next record whose key matches `filter`.
    pub(crate) fn next_record(&mut self, filter: impl Fn(&KeyPosition) -> bool) -> anyhow::Result<Option<SavedRecord>> {
        while let Some((position, entry)) = self.next()? {
            let Some(record) = entry.record.filter(|_| filter(&position)) else { continue };
            match record::decode(&self.hash, &entry.key, &record.0) {
                Ok(state) => {
                    return Ok(Some(SavedRecord { position, storage_key: entry.key.0, record: record.0, state }));
                }
                Err(error) => {
                    let key = format!("key {} in namespace {}", escape(&position.key), position.namespace);
                    self.skip_corrupt(key, error.to_string())?;
                }
            }
        }
        Ok(None)
    }

    /// Returns the next key with its newest entry, which may mark the key as removed.
    pub(super) fn next(&mut self) -> anyhow::Result<Option<(KeyPosition, Entry)>> {
        self.fill()?;
        let heads: Vec<Option<&KeyPosition>> =
            self.layers.iter().map(|layer| layer.buffered.front().map(|(position, _)| position)).collect();
        let mut newest_entry = None;
        for index in merge_step(&heads) {
            let next = self.layers[index].buffered.pop_front();
            newest_entry = newest_entry.or(next);
        }
        Ok(newest_entry)
    }
}
