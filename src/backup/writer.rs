//! Writes a backup as a directory of data files, or as a single stream.
//!
//! A data file is written under a temporary name, synced and renamed. Only then is it added to the manifest, together
//! with the point from which an interrupted backup resumes.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, bail};
use dynamomini_common::files::{self, AtomicFile};
use dynamomini_model::record;
use serde::Serialize;

use crate::{
    BackupMetadata, BlockKind, DataFile, Entry, EntryCounts, FileDigest, MANIFEST_FILE, Manifest, ResumePoint,
    encode_block, file_header, limits,
};

/// The data file that an interrupted backup of 0.5.0 leaves behind.
const UNFINISHED_FILE_OF_0_5: &str = "unfinished.part";

/// Encodes entries into the blocks of one file or stream.
struct BlockWriter<W> {
    output: W,
    digest: FileDigest,
    bytes: u64,
    entries: Vec<Entry>,
    /// The encoded size of `entries`.
    buffered_bytes: usize,
    counts: EntryCounts,
    /// The part of `counts` that is pages of collections.
    pages: EntryCounts,
}

impl<W: Write> BlockWriter<W> {
    fn begin(output: W, metadata: &BackupMetadata) -> anyhow::Result<Self> {
        let counts = EntryCounts::default();
        let mut blocks = Self {
            output,
            digest: FileDigest::default(),
            bytes: 0,
            entries: Vec::new(),
            buffered_bytes: 0,
            counts,
            pages: counts,
        };
        blocks.write(&file_header())?;
        blocks.write_json(BlockKind::Metadata, metadata)?;
        Ok(blocks)
    }

    fn size(&self) -> BackupSize {
        BackupSize {
            keys: self.counts.keys - self.pages.keys,
            removed: self.counts.removed - self.pages.removed,
            bytes: self.bytes,
        }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.output.write_all(bytes)?;
        self.digest.add(bytes);
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    fn write_json(&mut self, kind: BlockKind, value: &impl Serialize) -> anyhow::Result<()> {
        Ok(self.write(&encode_block(kind, &serde_json::to_vec(value)?))?)
    }

    fn push(&mut self, entry: Entry) -> anyhow::Result<()> {
        match entry.record {
            Some(_) => self.counts.keys += 1,
            None => self.counts.removed += 1,
        }
        if record::internal_kind(&entry.key).is_some() {
            match entry.record {
                Some(_) => self.pages.keys += 1,
                None => self.pages.removed += 1,
            }
        }
        self.buffered_bytes += entry.size();
        self.entries.push(entry);
        if self.buffered_bytes >= limits::BACKUP_BLOCK_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        self.buffered_bytes = 0;
        let body = postcard::to_stdvec(&std::mem::take(&mut self.entries))?;
        // Readers would reject a larger block.
        if body.len() > limits::BACKUP_BLOCK_MAX {
            bail!("a key's record is too large for a block of {} bytes", limits::BACKUP_BLOCK_MAX);
        }
        Ok(self.write(&encode_block(BlockKind::Records, &body))?)
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        if !self.entries.is_empty() {
            self.flush()?;
        }
        let counts = self.counts;
        self.write_json(BlockKind::End, &counts)?;
        Ok(self.output.flush()?)
    }
}

/// The destination of a backup.
pub(super) enum BackupWriter {
    /// A numbered subdirectory of a backup directory.
    Files(Box<DirWriter>),
    /// A single stream, such as standard output.
    Stream(Stream),
}

/// A backup that is being written to a stream.
pub(super) struct Stream(Box<BlockWriter<BufWriter<Box<dyn Write>>>>);

/// The size of a backup so far.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupSize {
    /// The number of keys with records.
    pub keys: u64,
    /// The number of keys removed since the previous backup.
    pub removed: u64,
    pub bytes: u64,
}

/// A backup that is being written to a directory.
pub(super) struct DirWriter {
    dir: PathBuf,
    pub(super) manifest: Manifest,
    current: Option<BlockWriter<BufWriter<AtomicFile>>>,
}

impl BackupWriter {
    /// Starts a backup that consists of a single stream.
    pub(super) fn stream(output: Box<dyn Write>, metadata: &BackupMetadata) -> anyhow::Result<Self> {
        Ok(Self::Stream(Stream(Box::new(BlockWriter::begin(BufWriter::new(output), metadata)?))))
    }

    /// Appends an entry. Entries must be in key order.
    pub(super) fn push(&mut self, entry: Entry) -> anyhow::Result<()> {
        match self {
            Self::Files(files) => files.push(entry).with_context(|| format!("failed to write to {}", files.dir_name())),
            Self::Stream(Stream(blocks)) => blocks.push(entry).context("failed to write the backup"),
        }
    }

    /// Tells the writer that all keys before `resume` have been pushed. If the current data file is full, finishes that
    /// file and saves `resume` in the manifest. The next entry then starts a new file.
    pub(super) fn advance(&mut self, resume: &ResumePoint) -> anyhow::Result<()> {
        match self {
            Self::Files(files) if files.is_full() => files.checkpoint(resume),
            _ => Ok(()),
        }
    }

    /// Returns the size of the backup so far.
    pub(super) fn size(&self) -> BackupSize {
        match self {
            Self::Files(files) => {
                let current = files.current.as_ref().map(BlockWriter::size).unwrap_or_default();
                BackupSize {
                    keys: files.manifest.keys() + current.keys,
                    removed: files.manifest.removed() + current.removed,
                    bytes: files.manifest.bytes() + current.bytes,
                }
            }
            Self::Stream(Stream(blocks)) => blocks.size(),
        }
    }

    /// Completes the backup.
    pub(super) fn finish(&mut self, now_ms: u64) -> anyhow::Result<()> {
        match self {
            Self::Files(files) => {
                files.close()?;
                files.manifest.next = None;
                files.manifest.ended_ms = Some(now_ms);
                files.save()
            }
            Self::Stream(Stream(blocks)) => blocks.finish().context("failed to write the backup"),
        }
    }
}

impl DirWriter {
    /// Starts or resumes a backup. A data file that was left unfinished is deleted.
    pub(super) fn new(dir: PathBuf, manifest: Manifest) -> anyhow::Result<Self> {
        let writer = Self { dir, manifest, current: None };
        writer.save()?;
        files::remove_unfinished(&writer.dir)
            .and_then(|()| files::remove_file(&writer.dir.join(UNFINISHED_FILE_OF_0_5)))
            .with_context(|| format!("failed to delete an unfinished file in {}", writer.dir_name()))?;
        files::exclude_from_git(&writer.dir)
            .with_context(|| format!("failed to write .gitignore in {}", writer.dir_name()))?;
        // Make the name of the new subdirectory durable.
        let parent = writer.dir.join("..");
        File::open(parent)
            .and_then(|parent| parent.sync_all())
            .with_context(|| format!("failed to sync {}", writer.dir_name()))?;
        Ok(writer)
    }

    fn dir_name(&self) -> String {
        self.dir.display().to_string()
    }

    fn next_file_name(&self) -> String {
        format!("{:06}.dmb", self.manifest.files.len() + 1)
    }

    fn push(&mut self, entry: Entry) -> anyhow::Result<()> {
        if self.current.is_none() {
            let file = AtomicFile::create(&self.dir.join(self.next_file_name()), files::PRIVATE)?;
            self.current = Some(BlockWriter::begin(BufWriter::new(file), &self.manifest.metadata)?);
        }
        self.current.as_mut().map_or(Ok(()), |current| current.push(entry))
    }

    fn is_full(&self) -> bool {
        self.current.as_ref().is_some_and(|current| current.bytes >= limits::BACKUP_FILE_BYTES)
    }

    /// Finishes the current data file, and saves `resume` as the point from which to resume.
    pub(super) fn checkpoint(&mut self, resume: &ResumePoint) -> anyhow::Result<()> {
        self.close()?;
        self.manifest.next = Some(resume.clone());
        self.save()
    }

    fn close(&mut self) -> anyhow::Result<()> {
        let Some(mut current) = self.current.take() else { return Ok(()) };
        let name = self.next_file_name();
        let write_error = || format!("failed to write {}", self.dir.join(&name).display());
        current.finish().with_context(write_error)?;
        let file = current.output.into_inner().map_err(io::IntoInnerError::into_error);
        file.and_then(AtomicFile::commit).with_context(write_error)?;
        let EntryCounts { keys, removed } = current.counts;
        self.manifest.files.push(DataFile {
            name,
            bytes: current.bytes,
            sha256: current.digest.into_hex(),
            keys,
            removed,
            pages: (current.pages != EntryCounts::default()).then_some(current.pages),
        });
        Ok(())
    }

    /// Replaces the manifest.
    fn save(&self) -> anyhow::Result<()> {
        let path = self.dir.join(MANIFEST_FILE);
        files::replace_file(&path, &self.manifest.encode())
            .with_context(|| format!("failed to write {}", path.display()))
    }
}

/// Deletes an unfinished backup that will not be resumed.
pub(super) fn remove(dir: &Path) -> anyhow::Result<()> {
    fs::remove_dir_all(dir).with_context(|| format!("failed to delete {}", dir.display()))
}
