//! Reads a backup as one sorted sequence of keys, by merging a chain of incremental backups.

use std::collections::VecDeque;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use bytes::Bytes;
use dynamomini_common::escape::escape;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_model::types::Namespace;
use dynamomini_model::version::Siblings;

use crate::choose::{ChosenBackup, choose, combined_metadata, no_such_namespace};
use crate::data_file::{Corruption, DataReader};
use crate::directory::{Backup, BackupDirectory, data_files};
use crate::{BackupMetadata, Entry, KeyPosition, merge_step};

/// A key with its record, as read from a backup.
pub struct SavedRecord {
    pub(crate) position: KeyPosition,
    /// The key including its namespace, as storage engines store it.
    pub(crate) storage_key: Bytes,
    /// The encoded record, with the checksums of the source cluster.
    pub(crate) record: Bytes,
    /// The decoded record.
    pub(crate) state: Siblings,
}

/// The parts of a backup directory to read.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadOptions<'a> {
    /// The backup's number. By default, each namespace is read from the newest backup that contains it.
    pub number: Option<u32>,
    /// The only namespace to read.
    pub namespace: Option<&'a Namespace>,
    /// Whether corrupt data is skipped instead of causing an error.
    pub force: bool,
}

/// The reaction to corrupt data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnCorruption {
    /// Record the corruption and continue.
    Skip,
    /// Fail with a message that suggests `--force`.
    SuggestForce,
    /// Fail with the [`Corruption`] itself.
    Fail,
}

/// The keys of one backup in a chain, in order.
struct Layer {
    /// The remaining data files. Each is opened when the iterator reaches it.
    files: Box<dyn Iterator<Item = Result<DataReader, Corruption>> + Send>,
    /// The namespaces to read, or `None` for all.
    namespaces: Option<Vec<Namespace>>,
    current: Option<DataReader>,
    buffered: VecDeque<(KeyPosition, Entry)>,
}

impl Layer {
    fn new(
        files: impl Iterator<Item = Result<DataReader, Corruption>> + Send + 'static,
        namespaces: Option<&[Namespace]>,
    ) -> Self {
        let namespaces = namespaces.map(<[Namespace]>::to_vec);
        Self { files: Box::new(files), namespaces, current: None, buffered: VecDeque::new() }
    }

    fn of_backup(backup: &Backup, namespaces: Option<&[Namespace]>) -> Self {
        let Backup { path, manifest, .. } = backup.clone();
        let open = move |file| DataReader::open_listed(&path, &manifest.metadata, &file);
        Self::new(backup.manifest.files.clone().into_iter().map(open), namespaces)
    }

    /// Buffers at least one key, unless the layer is exhausted. After an error, calling this method again continues
    /// with the data that is still readable.
    fn fill(&mut self) -> Result<(), Corruption> {
        while self.buffered.is_empty() {
            let Some(current) = &mut self.current else {
                let Some(file) = self.files.next() else { break };
                self.current = Some(file?);
                continue;
            };
            let is_selected = |(position, _): &(KeyPosition, Entry)| {
                let names = self.namespaces.as_ref();
                names.is_none_or(|names| names.iter().any(|name| name.as_str() == position.namespace))
            };
            match current.next_block()? {
                Some(entries) => self.buffered.extend(entries.into_iter().filter(is_selected)),
                None => self.current = None,
            }
        }
        Ok(())
    }
}

/// Reads backups as one sorted sequence, in which the newest entry for each key wins.
pub struct BackupReader {
    /// The metadata of the newest backup. Its list of namespaces is replaced with the namespaces that are being read.
    pub metadata: BackupMetadata,
    /// The hash function of the source cluster.
    pub(crate) hash: ClusterHash,
    /// The backup directory. `None` for a single file.
    pub(crate) directory: Option<PathBuf>,
    /// The backups that were chosen from the directory, newest first.
    pub chosen: Vec<ChosenBackup>,
    /// The numbers of the unfinished backups that are newer than the oldest chosen backup. They are not read.
    pub unfinished: Vec<u32>,
    /// The corrupt data skipped so far.
    pub corruptions: Vec<Corruption>,
    /// One layer for each chosen backup and for each backup that it builds on. A backup comes before its parent.
    layers: Vec<Layer>,
    on_corruption: OnCorruption,
}

impl BackupReader {
    /// Opens a backup directory, the subdirectory of one backup, a single backup file, or standard input for `-`.
    pub fn open(path: &Path, options: ReadOptions<'_>) -> anyhow::Result<Self> {
        let on_corruption = if options.force { OnCorruption::Skip } else { OnCorruption::SuggestForce };
        if path.is_dir() {
            return Self::open_directory(path, options, on_corruption);
        }
        if options.number.is_some() {
            bail!("--run requires a backup directory, but {} is not a directory", path.display());
        }
        let file = DataReader::open(path)?;
        let mut metadata = file.metadata.clone();
        if let Some(namespace) = options.namespace {
            if !metadata.namespaces.contains(namespace) {
                return Err(no_such_namespace(namespace, &metadata.namespaces));
            }
            metadata.namespaces = vec![namespace.clone()];
        }
        let layer = Layer::new(std::iter::once(Ok(file)), Some(&metadata.namespaces));
        Ok(Self::new(metadata, vec![layer], on_corruption))
    }

    fn open_directory(path: &Path, options: ReadOptions<'_>, on_corruption: OnCorruption) -> anyhow::Result<Self> {
        let (directory, number) = BackupDirectory::open(path, options.number)?;
        let chosen = choose(&directory, number, options.namespace)?;
        let metadata = combined_metadata(&chosen);
        let mut reader = Self::new(metadata, Vec::new(), on_corruption);

        if number.is_none() {
            let oldest = chosen[chosen.len() - 1].backup.number;
            let newer = (Bound::Excluded(oldest), Bound::Unbounded);
            // A backup with an unreadable manifest may hold newer data than the chosen backups, so do not skip it
            // silently.
            for (_, unreadable) in directory.unreadable.range(newer) {
                if !options.force {
                    bail!("{}; choose an earlier backup with --run, such as --run {oldest}", unreadable.corruption);
                }
                reader.corruptions.push(unreadable.corruption.clone());
            }
            let unfinished = directory.backups.range(newer).filter(|(_, backup)| !backup.is_complete());
            reader.unfinished = unfinished.map(|(number, _)| *number).collect();
        }
        for chosen in &chosen {
            reader.add_chain(&directory, chosen)?;
        }
        Ok(Self { directory: Some(directory.path), chosen, ..reader })
    }

    /// Adds the layers of a chosen backup and of the backups that it builds on.
    fn add_chain(&mut self, directory: &BackupDirectory, chosen: &ChosenBackup) -> anyhow::Result<()> {
        // Read only the chosen namespaces, because older backups in the chain may contain namespaces that were later
        // dropped.
        let namespaces = Some(&chosen.namespaces[..]);
        let chain = directory.chain(&chosen.backup);
        self.layers.extend(chain.backups.iter().map(|backup| Layer::of_backup(backup, namespaces)));
        let Some(gap) = chain.gap else { return Ok(()) };
        self.handle(gap)?;

        // If the chain broke at a backup with an unreadable manifest, read that backup's data files anyway: each file
        // contains its own metadata. The chain ends there, because only the manifest names the parent backup.
        let parent = chain.backups.last().and_then(|oldest| directory.unreadable.get(&oldest.manifest.parent?));
        match parent.map(|parent| data_files(&parent.path).map_err(|error| Corruption::new(&parent.path, error))) {
            Some(Ok(files)) => {
                self.layers.push(Layer::new(files.into_iter().map(|file| DataReader::open(&file)), namespaces));
            }
            Some(Err(corruption)) => self.handle(corruption)?,
            None => {}
        }
        Ok(())
    }

    /// Opens a non-empty chain of backups, given newest first, for reading all namespaces. Reading corrupt data fails
    /// with a [`Corruption`].
    pub(super) fn from_chain(backups: &[&Backup]) -> Self {
        let layers = backups.iter().map(|backup| Layer::of_backup(backup, None)).collect();
        Self::new(backups[0].manifest.metadata.clone(), layers, OnCorruption::Fail)
    }

    fn new(metadata: BackupMetadata, layers: Vec<Layer>, on_corruption: OnCorruption) -> Self {
        let hash = ClusterHash::new(&metadata.cluster);
        let (chosen, unfinished, corruptions) = (Vec::new(), Vec::new(), Vec::new());
        Self { metadata, hash, directory: None, chosen, unfinished, corruptions, layers, on_corruption }
    }

    /// Buffers at least one key for each layer that is not exhausted.
    fn fill(&mut self) -> anyhow::Result<()> {
        for index in 0..self.layers.len() {
            while let Err(corruption) = self.layers[index].fill() {
                self.handle(corruption)?;
            }
        }
        Ok(())
    }

    /// Fails with the corruption, or records it if corrupt data is skipped.
    pub(super) fn handle(&mut self, corruption: Corruption) -> anyhow::Result<()> {
        match self.on_corruption {
            OnCorruption::Skip => {
                self.corruptions.push(corruption);
                Ok(())
            }
            OnCorruption::SuggestForce => {
                Err(anyhow!("{corruption}; choose another backup with --run, or skip unreadable data with --force"))
            }
            OnCorruption::Fail => Err(corruption.into()),
        }
    }

    /// Returns the position of the next key without consuming it.
    pub(super) fn peek(&mut self) -> anyhow::Result<Option<&KeyPosition>> {
        self.fill()?;
        Ok(self.layers.iter().filter_map(|layer| layer.buffered.front()).map(|(position, _)| position).min())
    }

    /// Returns the next record whose key starts with `prefix`.
    pub fn next_record(&mut self, prefix: &[u8]) -> anyhow::Result<Option<SavedRecord>> {
        self.next_record_in(None, prefix)
    }

    /// Reads past the keys of the namespace that comes next, if it is this one.
    pub fn skip_namespace(&mut self, namespace: &Namespace) -> anyhow::Result<()> {
        while self.peek()?.is_some_and(|next| namespace.as_str() == next.namespace) {
            self.next()?;
        }
        Ok(())
    }

    /// Like [`Self::next_record`]. If a namespace is given, stops at the end of that namespace.
    pub(super) fn next_record_in(
        &mut self,
        namespace: Option<&Namespace>,
        prefix: &[u8],
    ) -> anyhow::Result<Option<SavedRecord>> {
        while self.peek()?.is_some_and(|next| namespace.is_none_or(|name| name.as_str() == next.namespace))
            && let Some((position, entry)) = self.next()?
        {
            let Some(record) = entry.record.filter(|_| position.key.starts_with(prefix)) else { continue };
            match record::decode(&self.hash, &entry.key, &record.0) {
                Ok(state) => {
                    return Ok(Some(SavedRecord { position, storage_key: entry.key.0, record: record.0, state }));
                }
                Err(error) => {
                    let file = format!("key {} in namespace {}", escape(&position.key), position.namespace);
                    self.handle(Corruption { file, reason: error.to_string() })?;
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
