//! A backup directory. Each backup is a numbered subdirectory with a manifest and data files.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};

use crate::backup::{MANIFEST_FILE, Manifest};
use crate::common::limits;

/// One backup in a backup directory.
pub(crate) struct Backup {
    /// The backup's number. Later backups have higher numbers.
    pub(crate) number: u32,
    /// The backup's subdirectory.
    pub(crate) path: PathBuf,
    pub(crate) manifest: Manifest,
}

impl Backup {
    /// Returns the subdirectory for the backup with this number.
    pub(crate) fn path_for(dir: &Path, number: u32) -> PathBuf {
        dir.join(format!("{number:04}"))
    }

    /// Returns whether the backup was completed.
    pub(crate) fn is_complete(&self) -> bool {
        self.manifest.ended_ms.is_some()
    }
}

/// Lists the backups in a directory, oldest first.
pub(crate) fn list(dir: &Path) -> anyhow::Result<Vec<Backup>> {
    let dir_name = dir.display();
    let mut backups = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("failed to read {dir_name}"))? {
        let path = entry.with_context(|| format!("failed to read {dir_name}"))?.path();
        let number = path.file_name().and_then(|name| name.to_str()?.parse().ok());
        let Some(number) = number else { continue };
        if let Some(manifest) = read_manifest(&path)? {
            backups.push(Backup { number, path, manifest });
        }
    }
    backups.sort_by_key(|backup| backup.number);
    Ok(backups)
}

/// Reads a backup's manifest. Returns `None` if it has not been written yet.
fn read_manifest(path: &Path) -> anyhow::Result<Option<Manifest>> {
    let file = path.join(MANIFEST_FILE);
    let size = match fs::metadata(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        metadata => metadata.with_context(|| format!("failed to read {}", file.display()))?.len(),
    };
    if size > limits::BACKUP_MANIFEST_MAX {
        bail!("{} is too large for a manifest (over {} bytes)", file.display(), limits::BACKUP_MANIFEST_MAX);
    }
    let bytes = fs::read(&file).with_context(|| format!("failed to read {}", file.display()))?;
    Manifest::decode(&bytes).map(Some).with_context(|| format!("failed to load {}", file.display()))
}

/// Returns a complete backup and the backups that it builds on, newest first. `number` defaults to the latest backup.
pub(crate) fn chain(dir: &Path, number: Option<u32>) -> anyhow::Result<Vec<Backup>> {
    let dir_name = dir.display();
    let mut backups: Vec<Backup> = list(dir)?.into_iter().filter(Backup::is_complete).collect();
    let Some(mut next) = number.or_else(|| Some(backups.last()?.number)) else {
        bail!("{dir_name} contains no complete backup; create one with `dynamomini backup create {dir_name}`");
    };
    let mut chain: Vec<Backup> = Vec::new();
    loop {
        let Some(index) = backups.iter().position(|backup| backup.number == next) else {
            match chain.last() {
                Some(later) => bail!(
                    "backup {next} is missing from {dir_name}, and incremental backup {} depends on it; choose an \
                     earlier backup with --run",
                    later.number
                ),
                None => bail!("{dir_name} contains no complete backup {next}; see `dynamomini backup list {dir_name}`"),
            }
        };
        chain.push(backups.swap_remove(index));
        match chain.last().and_then(|backup| backup.manifest.after) {
            Some(parent) if chain.len() < limits::BACKUP_CHAIN_MAX => next = parent,
            Some(_) => bail!(
                "the chain of incremental backups in {dir_name} is longer than the limit of {}",
                limits::BACKUP_CHAIN_MAX
            ),
            None => return Ok(chain),
        }
    }
}
