//! Decides whether the next backup in a directory resumes an interrupted one, is incremental, or is full.

use std::collections::BTreeMap;

use anyhow::Context as _;

use crate::directory::{Backup, BackupDirectory};
use crate::reader::BackupReader;
use crate::verify::VerifyReport;
use crate::{BackupMetadata, Manifest, Scope, limits, writer};

/// The next backup in a directory.
pub(super) struct Plan {
    pub(super) number: u32,
    pub(super) manifest: Manifest,
    /// The backups that an incremental backup builds on.
    pub(super) previous: Option<BackupReader>,
}

/// Plans a backup, and deletes the unfinished backups that it supersedes.
///
/// If the newest backup is unfinished, it is resumed, provided that it is not corrupt and covers the same cluster and
/// namespaces. However, an incremental backup is not resumed when `full` is set.
///
/// If no backup is resumed, a new backup is started. Unless `full` is set, the new backup is incremental, and its
/// parent is the newest complete backup with the same cluster and scope. The parent and the backups that it builds on
/// form a chain. If that chain cannot be restored or has reached the length limit, a full backup is created instead.
pub(super) fn plan(
    directory: &BackupDirectory,
    metadata: BackupMetadata,
    scope: Scope,
    full: bool,
) -> anyhow::Result<Plan> {
    let mut manifest = Manifest::new(metadata, scope, None);
    let newest = directory.newest_number();
    let resumable = directory.backups.get(&newest).filter(|backup| can_resume(directory, backup, &manifest, full));

    // Delete an unfinished backup only if the new backup covers its whole scope. Keep the remaining unfinished backups,
    // so that `verify` still reports them.
    for backup in directory.backups.values().filter(|backup| !backup.is_complete()) {
        let is_covered = manifest.scope == Scope::All || manifest.scope == backup.manifest.scope;
        if is_covered && resumable.is_none_or(|resumed| resumed.number != backup.number) {
            tracing::warn!("unfinished backup {} cannot be resumed; will delete it and start again", backup.number);
            writer::remove(&backup.path)?;
        }
    }
    if let Some(backup) = resumable {
        let ancestors = &directory.chain(backup).backups[1..];
        let previous = (!ancestors.is_empty()).then(|| BackupReader::from_chain(ancestors));
        return Ok(Plan { number: newest, manifest: backup.manifest.clone(), previous });
    }

    let mut candidates = directory.backups.values().rev().filter(|backup| !full && backup.is_complete());
    let mut previous = None;
    if let Some(parent) = candidates.find(|backup| manifest.can_build_on(&backup.manifest)) {
        let chain = directory.chain(parent);
        let reordered =
            chain.backups.iter().find_map(|earlier| manifest.metadata.reordered_namespace(&earlier.manifest.metadata));
        if let Some(gap) = chain.gap {
            tracing::warn!("{gap}; will create a full backup");
        } else if let Some(namespace) = reordered {
            tracing::warn!("namespace {namespace} was created again with other key groups; will create a full backup");
        } else if chain.backups.len() < limits::BACKUP_CHAIN_MAX {
            manifest.parent = Some(parent.number);
            previous = Some(BackupReader::from_chain(&chain.backups));
        }
    }
    let number = newest.checked_add(1).with_context(|| {
        format!("cannot number the new backup: {newest} is the highest possible number; use a new directory")
    })?;
    Ok(Plan { number, manifest, previous })
}

fn can_resume(directory: &BackupDirectory, backup: &Backup, requested: &Manifest, full: bool) -> bool {
    let is_intact = || {
        let mut report = VerifyReport::default();
        report.add_backup(backup, &mut BTreeMap::new());
        report.problems.is_empty() && directory.chain(backup).gap.is_none()
    };
    !backup.is_complete()
        && requested.can_build_on(&backup.manifest)
        && requested.metadata.namespaces == backup.manifest.metadata.namespaces
        && requested.metadata.keyspaces == backup.manifest.metadata.keyspaces
        && requested.metadata.atomic == backup.manifest.metadata.atomic
        // The snapshot of an atomic namespace may have ended, and the two parts must not be of different states.
        && backup.manifest.next.as_ref().is_none_or(|next| !requested.metadata.atomic.contains(&next.namespace))
        && (backup.manifest.parent.is_none() || !full)
        && is_intact()
}
