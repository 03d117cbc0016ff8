//! Verifies backups without a cluster: manifests, the links between backups, every block and record, and the pages of
//! every collection.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::ensure;
use dynamomini_collections::Inventory;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::Namespace;
use dynamomini_model::{internal_key, record};

use crate::data_file::{Corruption, DataReader};
use crate::directory::{Backup, BackupDirectory};

/// The paged collections of each atomic namespace, as a restore of some backup would find them.
type Inventories = BTreeMap<Namespace, Inventory>;

/// The result of a verification.
#[derive(Default)]
pub struct VerifyReport {
    pub backups: u64,
    pub files: u64,
    pub keys: u64,
    /// Corrupt files, incomplete collections, and backups that are unfinished or cannot be restored.
    pub problems: Vec<Corruption>,
}

/// Verifies a backup directory, the subdirectory of one backup, or a single backup file. The path `-` means standard
/// input. If `number` is given, verifies only the backup with that number and the backups that it builds on.
///
/// # Errors
/// Fails if there is no backup to verify.
pub fn verify(path: &Path, number: Option<u32>) -> anyhow::Result<VerifyReport> {
    let mut report = VerifyReport::default();
    if !path.is_dir() {
        ensure!(number.is_none(), "--run requires a backup directory, but {} is not a directory", path.display());
        report.backups = 1;
        let mut inventories = Inventories::new();
        report.add_file(path, Ok(DataReader::open(path)?), &mut inventories);
        if report.problems.is_empty() {
            report.add_collections(path, &inventories);
        }
        return Ok(report);
    }

    let (directory, number) = BackupDirectory::open(path, number)?;
    let mut backups = match number {
        Some(number) => directory.chain(directory.get(number)?).backups,
        None if directory.newest_number() == 0 => return Err(directory.no_complete_backup()),
        None => {
            report.problems.extend(directory.unreadable.values().map(|backup| backup.corruption.clone()));
            directory.backups.values().collect()
        }
    };
    backups.sort_by_key(|backup| backup.number);

    // Each intact backup passes its inventories on to the backup that builds on it, so a series is read only once.
    let mut passed_on: BTreeMap<u32, Inventories> = BTreeMap::new();
    for (index, backup) in backups.iter().enumerate() {
        let earlier_problems = report.problems.len();
        if !backup.is_complete() {
            let reason = "the backup is unfinished; unless it is still running, repeat `backup create` to finish it";
            report.problems.push(Corruption::new(&backup.path, reason));
        }
        report.problems.extend(directory.parent(backup).err());

        let is_needed_later = |number| backups[index + 1..].iter().any(|later| later.manifest.parent == Some(number));
        let inherited = match backup.manifest.parent {
            None => Some(Inventories::new()),
            Some(parent) if is_needed_later(parent) => passed_on.get(&parent).cloned(),
            Some(parent) => passed_on.remove(&parent),
        };
        let has_intact_ancestors = inherited.is_some();
        let mut inventories = inherited.unwrap_or_default();
        report.add_backup(backup, &mut inventories);

        // A corrupt or missing file has been reported, and would make most collections appear incomplete.
        if has_intact_ancestors && report.problems.len() == earlier_problems {
            let current = inventories.iter().filter(|(name, _)| backup.manifest.metadata.atomic.contains(*name));
            report.add_collections(&backup.path, current);
            if is_needed_later(backup.number) {
                passed_on.insert(backup.number, inventories);
            }
        }
    }
    Ok(report)
}

impl VerifyReport {
    /// Verifies the data files of a backup.
    pub(super) fn add_backup(&mut self, Backup { path, manifest, .. }: &Backup, inventories: &mut Inventories) {
        self.backups += 1;
        for file in &manifest.files {
            self.add_file(&path.join(&file.name), DataReader::open_listed(path, &manifest.metadata, file), inventories);
        }
    }

    /// Reports the incomplete collections of the backup at `path`.
    fn add_collections<'a>(
        &mut self,
        path: &Path,
        inventories: impl IntoIterator<Item = (&'a Namespace, &'a Inventory)>,
    ) {
        for (namespace, inventory) in inventories {
            for key in inventory.audit().broken {
                self.problems.push(Corruption::new(path, Corruption::of_collection(namespace, &key)));
            }
        }
    }

    fn add_file(&mut self, path: &Path, reader: Result<DataReader, Corruption>, inventories: &mut Inventories) {
        self.files += 1;
        match reader.and_then(|reader| read_records(path, reader, inventories)) {
            Ok(keys) => self.keys += keys,
            Err(corruption) => self.problems.push(corruption),
        }
    }
}

/// Checks every record of a data file, and applies it to `inventories`. Returns the number of keys.
fn read_records(path: &Path, mut reader: DataReader, inventories: &mut Inventories) -> Result<u64, Corruption> {
    let hash = ClusterHash::new(&reader.metadata.cluster);
    for namespace in &reader.metadata.atomic {
        inventories.entry(namespace.clone()).or_default();
    }
    let mut keys = 0;
    while let Some(entries) = reader.next_block()? {
        for (position, entry) in entries {
            let state = entry.record.map(|record| record::decode(&hash, &entry.key, &record.0));
            let state = state.transpose().map_err(|error| Corruption::new(path, error))?;
            if let Some(inventory) = inventories.get_mut(&*position.namespace) {
                inventory.set(&position.key, state.as_ref().and_then(|state| state.latest(0)?.value.as_deref()));
            }
            keys += u64::from(state.is_some() && !internal_key::is_internal(&position.key));
        }
    }
    Ok(keys)
}
