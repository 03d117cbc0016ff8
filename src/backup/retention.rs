//! The retention rule, which keeps the backups that are needed to go back in time by a given period.
//!
//! Those are the backups within the period, the newest one before it, and all backups that they build on. A series can
//! therefore only be deleted as a whole, so a new series starts once per period. The rule touches only the complete
//! backups of one cluster and scope.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::Context as _;

use crate::directory::{Backup, BackupDirectory};
use crate::{Scope, create, writer};

/// The name that a backup has while its files are being deleted, so that nothing takes it for a corrupt backup.
const DELETING: &str = "deleting";

/// Checks whether the next backup must be full, because the current series began before `cutoff_ms`.
pub fn needs_new_series(dir: &Path, scope: &Scope, cutoff_ms: u64) -> anyhow::Result<bool> {
    if !dir.is_dir() {
        return Ok(false);
    }
    let directory = BackupDirectory::read(dir)?;
    let is_full =
        |backup: &&Backup| backup.is_complete() && backup.manifest.scope == *scope && backup.manifest.parent.is_none();
    let newest_full = directory.backups.values().rfind(is_full);
    Ok(newest_full.is_some_and(|backup| backup.manifest.metadata.begun_ms < cutoff_ms))
}

/// Deletes the backups that are not needed to go back to `cutoff_ms`, and returns their numbers in ascending order.
/// `newest` is the number of the backup that has just been completed.
pub fn prune(dir: &Path, newest: u32, cutoff_ms: u64) -> anyhow::Result<Vec<u32>> {
    let _lock = create::lock(dir)?;
    let deleting = dir.join(DELETING);
    if deleting.exists() {
        writer::remove(&deleting)?;
    }

    let directory = BackupDirectory::read(dir)?;
    let expired = expired(&directory, directory.get(newest)?, cutoff_ms);
    // If this is interrupted, every remaining backup still has its parent.
    for backup in expired.iter().rev() {
        fs::rename(&backup.path, &deleting).with_context(|| format!("failed to delete {}", backup.path.display()))?;
        writer::remove(&deleting)?;
    }
    Ok(expired.iter().map(|backup| backup.number).collect())
}

/// Returns the backups that can be deleted, oldest first.
fn expired<'a>(directory: &'a BackupDirectory, newest: &Backup, cutoff_ms: u64) -> Vec<&'a Backup> {
    let is_old = |backup: &&Backup| {
        backup.is_complete()
            && newest.manifest.can_build_on(&backup.manifest)
            && backup.manifest.metadata.begun_ms < cutoff_ms
    };
    let mut old: Vec<&Backup> = directory.backups.values().filter(is_old).collect();
    // The state at the cutoff is in the newest of these backups that can be restored.
    let restorable = old.iter().rposition(|backup| directory.chain(backup).gap.is_none());
    old.truncate(restorable.unwrap_or(0));
    old.retain(|backup| backup.number < newest.number);

    let candidates: BTreeSet<u32> = old.iter().map(|backup| backup.number).collect();
    let kept = directory.backups.values().filter(|backup| !candidates.contains(&backup.number));
    let needed: BTreeSet<u32> =
        kept.flat_map(|kept| directory.chain(kept).backups).map(|backup| backup.number).collect();
    old.retain(|backup| !needed.contains(&backup.number));
    old
}
