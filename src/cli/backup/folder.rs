//! A folder of backups: each a folder in it with a number for a name, and a manifest inside.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};

use crate::backup::{FILE, Manifest};
use crate::common::limits;

/// One backup in a folder.
pub(super) struct Run {
    /// Its number: later ones have higher ones.
    pub(super) number: u32,
    /// Its own folder.
    pub(super) path: PathBuf,
    /// What it says of itself.
    pub(super) manifest: Manifest,
}

impl Run {
    /// The place of a backup with this number.
    pub(super) fn place(folder: &Path, number: u32) -> PathBuf {
        folder.join(format!("{number:04}"))
    }

    /// Whether it was finished.
    pub(super) fn is_complete(&self) -> bool {
        self.manifest.ended_ms.is_some()
    }
}

/// The backups in a folder, the earliest first.
pub(super) fn runs(folder: &Path) -> anyhow::Result<Vec<Run>> {
    let shown = folder.display();
    let mut runs = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| format!("{shown} cannot be read"))? {
        let path = entry.with_context(|| format!("{shown} cannot be read"))?.path();
        let number = path.file_name().and_then(|name| name.to_str()?.parse().ok());
        let Some(number) = number else { continue };
        if let Some(manifest) = manifest(&path)? {
            runs.push(Run { number, path, manifest });
        }
    }
    runs.sort_by_key(|run| run.number);
    Ok(runs)
}

/// What a backup says of itself; `None` where nothing was written yet.
fn manifest(path: &Path) -> anyhow::Result<Option<Manifest>> {
    let file = path.join(FILE);
    let size = match fs::metadata(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        found => found.with_context(|| format!("{} cannot be read", file.display()))?.len(),
    };
    if size > limits::BACKUP_MANIFEST_MAX {
        bail!("{} is longer than {} bytes: it is no manifest", file.display(), limits::BACKUP_MANIFEST_MAX);
    }
    let bytes = fs::read(&file).with_context(|| format!("{} cannot be read", file.display()))?;
    Manifest::decode(&bytes).map(Some).with_context(|| format!("{} cannot be used", file.display()))
}

/// A complete backup with those that it builds on, the latest first: the one with this number, or else the last.
pub(super) fn chain(folder: &Path, number: Option<u32>) -> anyhow::Result<Vec<Run>> {
    let shown = folder.display();
    let mut runs: Vec<Run> = runs(folder)?.into_iter().filter(Run::is_complete).collect();
    let Some(mut wanted) = number.or_else(|| Some(runs.last()?.number)) else {
        bail!("{shown} holds no complete backup: make one with `dynamomini backup create {shown}`");
    };
    let mut chain: Vec<Run> = Vec::new();
    loop {
        let Some(at) = runs.iter().position(|run| run.number == wanted) else {
            match chain.last() {
                Some(later) => bail!(
                    "backup {wanted} is missing in {shown}, and {} holds only what had changed since: take an earlier one \
                     with --run",
                    later.number
                ),
                None => bail!("{shown} holds no complete backup {wanted}: `dynamomini backup list {shown}` shows them"),
            }
        };
        chain.push(runs.swap_remove(at));
        match chain.last().and_then(|run| run.manifest.after) {
            Some(before) if chain.len() < limits::BACKUP_CHAIN_MAX => wanted = before,
            Some(_) => bail!("more than {} backups build on each other in {shown}", limits::BACKUP_CHAIN_MAX),
            None => return Ok(chain),
        }
    }
}
