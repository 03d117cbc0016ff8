//! Verifies backups without a cluster: manifests, the links between backups, and every block and record.

use std::path::Path;

use anyhow::ensure;

use crate::backup::data_file::{Corruption, DataReader};
use crate::backup::directory::{Backup, BackupDirectory};
use crate::model::hash::ClusterHash;
use crate::model::record;

/// The result of a verification.
#[derive(Default)]
pub(crate) struct VerifyReport {
    pub(crate) backups: u64,
    pub(crate) files: u64,
    pub(crate) keys: u64,
    /// Corrupt files, and backups that are unfinished or cannot be restored.
    pub(crate) problems: Vec<Corruption>,
}

/// Verifies a backup directory, the subdirectory of one backup, or a single backup file. The path `-` means standard
/// input. If `number` is given, verifies only the backup with that number and the backups that it builds on.
///
/// # Errors
/// Fails if there is no backup to verify.
pub(crate) fn verify(path: &Path, number: Option<u32>) -> anyhow::Result<VerifyReport> {
    let mut report = VerifyReport::default();
    if !path.is_dir() {
        ensure!(number.is_none(), "--run requires a backup directory, but {} is not a directory", path.display());
        report.backups = 1;
        report.add_file(path, Ok(DataReader::open(path)?));
        return Ok(report);
    }

    let (directory, number) = BackupDirectory::open(path, number)?;
    let backups = match number {
        Some(number) => directory.chain(directory.get(number)?).backups,
        None if directory.newest_number() == 0 => return Err(directory.no_complete_backup()),
        None => {
            report.problems.extend(directory.unreadable.values().map(|backup| backup.corruption.clone()));
            directory.backups.values().collect()
        }
    };
    for backup in backups {
        if !backup.is_complete() {
            let reason = "the backup is unfinished; unless it is still running, repeat `backup create` to finish it";
            report.problems.push(Corruption::new(&backup.path, reason));
        }
        report.problems.extend(directory.parent(backup).err());
        report.add_backup(backup);
    }
    Ok(report)
}

impl VerifyReport {
    /// Verifies the data files of a backup.
    pub(super) fn add_backup(&mut self, Backup { path, manifest, .. }: &Backup) {
        self.backups += 1;
        for file in &manifest.files {
            self.add_file(&path.join(&file.name), DataReader::open_listed(path, &manifest.metadata, file));
        }
    }

    fn add_file(&mut self, path: &Path, reader: Result<DataReader, Corruption>) {
        self.files += 1;
        match reader.and_then(|reader| count_keys(path, reader)) {
            Ok(keys) => self.keys += keys,
            Err(corruption) => self.problems.push(corruption),
        }
    }
}

/// Checks every record of a data file, and returns the number of records.
fn count_keys(path: &Path, mut reader: DataReader) -> Result<u64, Corruption> {
    let hash = ClusterHash::new(&reader.metadata.cluster);
    let mut keys = 0;
    while let Some(entries) = reader.next_block()? {
        for (_, entry) in entries {
            let Some(record) = entry.record else { continue };
            record::decode(&hash, &entry.key, &record.0).map_err(|error| Corruption::new(path, error))?;
            keys += 1;
        }
    }
    Ok(keys)
}
