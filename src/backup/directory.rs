//! A backup directory. Each backup is a numbered subdirectory with a manifest and data files.
//!
//! A corrupt backup affects only the incremental backups that build on it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, anyhow, bail};
use dynamomini_common::files;

use crate::data_file::Corruption;
use crate::{MANIFEST_FILE, Manifest, limits};

/// A backup with a valid manifest.
#[derive(Clone)]
pub struct Backup {
    /// The backup's number. Later backups have higher numbers.
    pub number: u32,
    /// The backup's subdirectory.
    pub(crate) path: PathBuf,
    pub manifest: Manifest,
}

impl Backup {
    /// Returns the subdirectory for the backup with this number.
    pub(crate) fn path_for(dir: &Path, number: u32) -> PathBuf {
        dir.join(format!("{number:04}"))
    }

    /// Returns whether the backup was completed.
    pub fn is_complete(&self) -> bool {
        self.manifest.ended_ms.is_some()
    }
}

/// A backup whose manifest is missing, unreadable or corrupt.
pub struct UnreadableBackup {
    /// The backup's subdirectory.
    pub(crate) path: PathBuf,
    pub corruption: Corruption,
}

/// A backup and the backups that it builds on.
pub struct Chain<'a> {
    /// The backups, newest first.
    pub(super) backups: Vec<&'a Backup>,
    /// The reason why the chain could not be followed back to a full backup, or `None` if the chain is complete.
    pub gap: Option<Corruption>,
}

/// The contents of a backup directory.
pub struct BackupDirectory {
    pub path: PathBuf,
    pub backups: BTreeMap<u32, Backup>,
    pub unreadable: BTreeMap<u32, UnreadableBackup>,
}

impl BackupDirectory {
    /// Reads the manifests in a backup directory.
    pub(super) fn read(dir: &Path) -> anyhow::Result<Self> {
        let read_error = || format!("failed to read {}", dir.display());
        let mut directory = Self { path: dir.to_owned(), backups: BTreeMap::new(), unreadable: BTreeMap::new() };
        for entry in fs::read_dir(dir).with_context(read_error)? {
            let path = entry.with_context(read_error)?.path();
            let Some(number) = number_of(&path).filter(|_| !path.is_file()) else { continue };
            match read_manifest(&path) {
                Ok(Some(manifest)) => drop(directory.backups.insert(number, Backup { number, path, manifest })),
                Ok(None) => {}
                Err(error) => {
                    let corruption = Corruption::new(&path.join(MANIFEST_FILE), error);
                    directory.unreadable.insert(number, UnreadableBackup { path, corruption });
                }
            }
        }
        Ok(directory)
    }

    /// Opens `path`, which is either a backup directory or the subdirectory of one backup. Also returns the number of
    /// the selected backup. If `path` is the subdirectory of one backup, that backup is selected. If `path` is a backup
    /// directory, the `number` argument is returned unchanged.
    pub fn open(path: &Path, number: Option<u32>) -> anyhow::Result<(Self, Option<u32>)> {
        if !is_single_backup(path) {
            return Ok((Self::read(path)?, number));
        }
        let name = path.display();
        let resolved = fs::canonicalize(path).with_context(|| format!("failed to read {name}"))?;
        let (Some(own_number), Some(dir)) = (number_of(&resolved), resolved.parent()) else {
            bail!("{name} is a single backup; give the subdirectory its original name, such as 0001");
        };
        if let Some(number) = number.filter(|number| *number != own_number) {
            bail!("{name} is backup {own_number}, not backup {number}; give the directory that contains it");
        }
        Ok((Self::read(dir)?, Some(own_number)))
    }

    /// Returns the highest backup number in the directory, including unreadable backups, or 0 if there are no backups.
    pub(super) fn newest_number(&self) -> u32 {
        self.backups.keys().chain(self.unreadable.keys()).copied().max().unwrap_or(0)
    }

    /// Returns the backup with this number, which may be unfinished.
    pub(super) fn get(&self, number: u32) -> anyhow::Result<&Backup> {
        if let Some(unreadable) = self.unreadable.get(&number) {
            bail!(
                "{}; choose another backup with --run, or give the files {}/*.dmb one at a time",
                unreadable.corruption,
                unreadable.path.display()
            );
        }
        let dir = self.path.display();
        let missing = || format!("{dir} contains no backup {number}; see `dynamomini backup list {dir}`");
        self.backups.get(&number).with_context(missing)
    }

    /// Returns the error for a directory without a complete backup.
    pub(super) fn no_complete_backup(&self) -> anyhow::Error {
        let dir = self.path.display();
        let action = if self.backups.is_empty() { "create one" } else { "finish the interrupted one" };
        anyhow!("{dir} contains no complete backup; {action} with `dynamomini backup create {dir}`")
    }

    /// Returns the backup that `child` builds on, or `None` if `child` is a full backup.
    pub(super) fn parent(&self, child: &Backup) -> Result<Option<&Backup>, Corruption> {
        let Some(number) = child.manifest.parent else { return Ok(None) };
        let is_candidate = |backup: &Backup| backup.is_complete() && child.manifest.can_build_on(&backup.manifest);
        let problem = match self.backups.get(&number) {
            _ if number >= child.number => "is not an earlier backup",
            _ if self.unreadable.contains_key(&number) => "has a corrupt or missing manifest",
            None => "is missing",
            Some(parent) if !is_candidate(parent) => "is unfinished or belongs to another series",
            // A backup whose manifest has no checksum always builds on the newest complete backup with the same cluster
            // and scope. If such a manifest names an older parent, it must therefore be corrupt.
            // Using that parent would silently omit the backups between the parent and `child`.
            Some(_)
                if !child.manifest.has_checksum
                    && self.backups.range(number + 1..child.number).any(|(_, other)| is_candidate(other)) =>
            {
                "is not the most recent backup before it, so the manifest is corrupt"
            }
            Some(parent) => return Ok(Some(parent)),
        };
        Err(Corruption::new(&child.path, format!("this incremental backup builds on backup {number}, which {problem}")))
    }

    /// Returns `newest`, its parent, the parent's parent and so on, up to a full backup or until the chain is broken.
    pub fn chain<'a>(&'a self, newest: &'a Backup) -> Chain<'a> {
        let (mut backups, mut oldest) = (vec![newest], newest);
        loop {
            match self.parent(oldest) {
                Ok(Some(_)) if backups.len() == limits::BACKUP_CHAIN_MAX => {
                    let reason = format!("the series has more than {} backups", limits::BACKUP_CHAIN_MAX);
                    return Chain { backups, gap: Some(Corruption::new(&newest.path, reason)) };
                }
                Ok(Some(parent)) => oldest = parent,
                end => return Chain { backups, gap: end.err() },
            }
            backups.push(oldest);
        }
    }
}

fn number_of(path: &Path) -> Option<u32> {
    path.file_name()?.to_str()?.parse().ok()
}

/// Returns whether `path` is the subdirectory of one backup.
pub fn is_single_backup(path: &Path) -> bool {
    path.join(MANIFEST_FILE).exists()
}

/// Returns the data files in a backup's subdirectory in key order, without consulting the manifest.
pub(super) fn data_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "dmb"));
    files.sort();
    Ok(files)
}

/// Reads a backup's manifest. Returns `None` if the backup was interrupted before it wrote anything.
fn read_manifest(path: &Path) -> anyhow::Result<Option<Manifest>> {
    match files::read_file(&path.join(MANIFEST_FILE), limits::BACKUP_MANIFEST_MAX)? {
        Some(bytes) => Ok(Some(Manifest::decode(&bytes)?)),
        None if data_files(path)?.is_empty() => Ok(None),
        None => bail!("the manifest is missing"),
    }
}
