//! Writing backups: as files that each are whole once they have their names, or as one stream.

use std::fs::{File, OpenOptions};
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, bail};
use serde::Serialize;

use crate::backup::{About, Digest, Done, End, Entry, FILE, Kind, Manifest, Place, file_head, seal};
use crate::common::limits;
use crate::storage;

/// One file, or stream, that is being written.
struct Sealer<W> {
    to: W,
    digest: Digest,
    bytes: u64,
    entries: Vec<Entry>,
    /// Bytes of them.
    held: usize,
    end: End,
}

impl<W: Write> Sealer<W> {
    fn begin(to: W, about: &About) -> anyhow::Result<Self> {
        let end = End::default();
        let mut sealer = Self { to, digest: Digest::default(), bytes: 0, entries: Vec::new(), held: 0, end };
        sealer.write(&file_head())?;
        sealer.seal(Kind::About, about)?;
        Ok(sealer)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.to.write_all(bytes)?;
        self.digest.add(bytes);
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    fn seal(&mut self, kind: Kind, what: &impl Serialize) -> anyhow::Result<()> {
        Ok(self.write(&seal(kind, &serde_json::to_vec(what)?))?)
    }

    fn push(&mut self, entry: Entry) -> anyhow::Result<()> {
        match entry.record {
            Some(_) => self.end.keys += 1,
            None => self.end.gone += 1,
        }
        self.held += entry.size();
        self.entries.push(entry);
        if self.held >= limits::BACKUP_BLOCK_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        self.held = 0;
        let plain = postcard::to_stdvec(&std::mem::take(&mut self.entries))?;
        // Nobody could read it.
        if plain.len() > limits::BACKUP_BLOCK_MAX {
            bail!("a key's record is too large for a block of {} bytes", limits::BACKUP_BLOCK_MAX);
        }
        Ok(self.write(&seal(Kind::Records, &plain))?)
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        if !self.entries.is_empty() {
            self.flush()?;
        }
        let end = self.end;
        self.seal(Kind::End, &end)?;
        Ok(self.to.flush()?)
    }
}

/// Where a backup goes.
pub(super) enum Target {
    /// Into a folder of its own.
    Files(Box<Files>),
    /// To standard output.
    Stream(Stream),
}

/// A stream that is being written.
pub(super) struct Stream(Box<Sealer<BufWriter<io::Stdout>>>);

/// A backup in a folder, as far as it has come.
pub(super) struct Files {
    folder: PathBuf,
    pub(super) manifest: Manifest,
    open: Option<Sealer<BufWriter<File>>>,
}

impl Target {
    /// One file on standard output.
    pub(super) fn stream(about: &About) -> anyhow::Result<Self> {
        Ok(Self::Stream(Stream(Box::new(Sealer::begin(BufWriter::new(io::stdout()), about)?))))
    }

    /// Adds a key, in order.
    pub(super) fn push(&mut self, entry: Entry) -> anyhow::Result<()> {
        match self {
            Self::Files(files) => files.push(entry).with_context(|| format!("{} cannot be written", files.shown())),
            Self::Stream(Stream(sealer)) => sealer.push(entry).context("standard output cannot be written"),
        }
    }

    /// Notes that all keys before this place are saved.
    pub(super) fn reached(&mut self, place: &Place) -> anyhow::Result<()> {
        match self {
            Self::Files(files) if files.is_full() => files.pause(place),
            _ => Ok(()),
        }
    }

    /// Keys with records, keys that are gone, and bytes written.
    pub(super) fn counts(&self) -> (u64, u64, u64) {
        let of = |end: &End, bytes| (end.keys, end.gone, bytes);
        match self {
            Self::Files(files) => {
                let manifest = &files.manifest;
                let (keys, gone, bytes) = files.open.as_ref().map_or((0, 0, 0), |open| of(&open.end, open.bytes));
                (manifest.keys() + keys, manifest.gone() + gone, manifest.bytes() + bytes)
            }
            Self::Stream(Stream(sealer)) => of(&sealer.end, sealer.bytes),
        }
    }

    /// Ends the backup.
    pub(super) fn finish(&mut self, now_ms: u64) -> anyhow::Result<()> {
        match self {
            Self::Files(files) => {
                files.close()?;
                files.manifest.next = None;
                files.manifest.ended_ms = Some(now_ms);
                files.save()
            }
            Self::Stream(Stream(sealer)) => sealer.finish().context("standard output cannot be written"),
        }
    }
}

impl Files {
    /// Begins a backup, or goes on with one: what it had not finished is written anew.
    pub(super) fn new(folder: PathBuf, manifest: Manifest) -> anyhow::Result<Self> {
        let files = Self { folder, manifest, open: None };
        files.save()?;
        Ok(files)
    }

    fn shown(&self) -> String {
        self.folder.display().to_string()
    }

    fn name(&self) -> String {
        format!("{:06}.dmb", self.manifest.files.len() + 1)
    }

    fn draft(&self) -> PathBuf {
        self.folder.join("unfinished.part")
    }

    fn push(&mut self, entry: Entry) -> anyhow::Result<()> {
        if self.open.is_none() {
            let mut options = OpenOptions::new();
            let file = options.write(true).create(true).truncate(true).mode(0o600).open(self.draft())?;
            self.open = Some(Sealer::begin(BufWriter::new(file), &self.manifest.about)?);
        }
        self.open.as_mut().map_or(Ok(()), |open| open.push(entry))
    }

    fn is_full(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.bytes >= limits::BACKUP_FILE_BYTES)
    }

    /// Finishes the present file and notes where to go on, so that whoever is interrupted goes on from here.
    pub(super) fn pause(&mut self, place: &Place) -> anyhow::Result<()> {
        self.close()?;
        self.manifest.next = Some(place.clone());
        self.save()
    }

    fn close(&mut self) -> anyhow::Result<()> {
        let Some(mut open) = self.open.take() else { return Ok(()) };
        let name = self.name();
        let path = self.folder.join(&name);
        let mut write = || {
            open.finish()?;
            open.to.get_ref().sync_all()?;
            fs::rename(self.draft(), &path)?;
            Ok::<_, anyhow::Error>(())
        };
        write().with_context(|| format!("{} cannot be written", path.display()))?;
        let End { keys, gone } = open.end;
        self.manifest.files.push(Done { name, bytes: open.bytes, sha256: open.digest.text(), keys, gone });
        Ok(())
    }

    /// Replaces the manifest; this syncs the folder, and the names of the files with it.
    fn save(&self) -> anyhow::Result<()> {
        let path = self.folder.join(FILE);
        storage::replace_file(&path, &self.manifest.encode())
            .with_context(|| format!("{} cannot be written", path.display()))
    }
}

/// Removes what is left of a backup that nobody goes on with.
pub(super) fn remove(folder: &Path) -> anyhow::Result<()> {
    fs::remove_dir_all(folder).with_context(|| format!("{} cannot be removed", folder.display()))
}
