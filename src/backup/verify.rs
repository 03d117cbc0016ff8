//! Verifies backups without a cluster: block and record checksums, key order, and the manifest's record of each file.

use std::path::Path;

use anyhow::bail;

use crate::backup::directory::Backup;
use crate::backup::reader::{BackupReader, BlockReader, Corruption};
use crate::backup::{BlockKind, DataFile, EntryCounts, KeyPosition, decode_entries, directory};
use crate::model::hash::ClusterHash;
use crate::model::record;

/// The result of a verification.
#[derive(Default)]
pub(crate) struct VerifyReport {
    pub(crate) files: usize,
    pub(crate) keys: u64,
    pub(crate) corruptions: Vec<Corruption>,
}

/// Verifies all backups in a directory, a single backup file, or standard input for `-`.
pub(crate) fn verify(path: &Path) -> anyhow::Result<VerifyReport> {
    if path.is_dir() { verify_directory(path) } else { verify_stream(path) }
}

fn verify_directory(dir: &Path) -> anyhow::Result<VerifyReport> {
    let mut report = VerifyReport::default();
    let backups = directory::list(dir)?;
    let is_complete = |number| backups.iter().any(|backup| backup.number == number && backup.is_complete());
    for backup in &backups {
        if let Some(parent) = backup.manifest.after.filter(|parent| !is_complete(*parent)) {
            let reason = format!("this incremental backup builds on backup {parent}, which is missing");
            report.corruptions.push(Corruption { file: backup.path.display().to_string(), reason });
        }
        for file in &backup.manifest.files {
            report.files += 1;
            let path = backup.path.join(&file.name);
            match verify_file(backup, &path, file) {
                Ok(keys) => report.keys += keys,
                Err(error) => {
                    let reason = format!("{error:#}");
                    report.corruptions.push(Corruption { file: path.display().to_string(), reason });
                }
            }
        }
    }
    Ok(report)
}

/// Verifies one data file, and returns its number of keys.
fn verify_file(backup: &Backup, path: &Path, file: &DataFile) -> anyhow::Result<u64> {
    let metadata = &backup.manifest.metadata;
    let hash = ClusterHash::new(&metadata.cluster);
    let mut blocks = BlockReader::open(path)?;
    let mut previous = None;
    let mut counts = EntryCounts::default();
    loop {
        match blocks.next()?? {
            (BlockKind::Metadata, _) => {}
            (BlockKind::Records, body) => {
                for entry in decode_entries(&body)? {
                    let position = KeyPosition::new(&hash, metadata.partitions, &entry.key.0);
                    if position.is_none() || position <= previous {
                        bail!("the keys are out of order");
                    }
                    previous = position;
                    match &entry.record {
                        Some(record) => {
                            record::check(&hash, &entry.key, &record.0)?;
                            counts.keys += 1;
                        }
                        None => counts.gone += 1,
                    }
                }
            }
            (BlockKind::End, body) => {
                if serde_json::from_slice::<EntryCounts>(&body)? != counts {
                    bail!("the number of keys does not match the file's end marker");
                }
                break;
            }
        }
    }
    if blocks.digest()? != (file.bytes, file.sha256.clone()) {
        bail!("the file's size or SHA-256 does not match the manifest");
    }
    Ok(counts.keys)
}

fn verify_stream(path: &Path) -> anyhow::Result<VerifyReport> {
    let mut reader = BackupReader::open(path, None, true)?;
    let mut keys = 0;
    while reader.next_record(|_| true)?.is_some() {
        keys += 1;
    }
    Ok(VerifyReport { files: 1, keys, corruptions: reader.corruptions })
}
