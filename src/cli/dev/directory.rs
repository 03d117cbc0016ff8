//! The directory of a dev cluster. It contains a lock file and the cluster's spec. The spec holds parameters such as
//! the number of nodes, and later runs use it to restart the cluster.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use dynamomini_common::files::{exclude_from_git, is_unfinished, replace_file};
use dynamomini_storage::lock::{Lock, LockError};
use serde::{Deserialize, Serialize};

use crate::dev::{ClusterOptions, Storage};

/// The spec file, which also marks the directory as a dev cluster.
const SPEC: &str = "dev.json";
/// The lock file that a running `dev` holds.
pub(super) const LOCK: &str = "dev.lock";
/// The format version of [`SPEC`].
const FORMAT: u32 = 1;

/// The parameters with which a cluster was created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Spec {
    format: u32,
    /// The number of nodes with which the cluster was created, not counting those added with `dev add`.
    pub(super) nodes: u16,
    pub(super) storage: Storage,
    pub(super) zones: u16,
    /// Whether the namespace `default` is atomic.
    #[serde(default)]
    pub(super) atomic: bool,
    /// Whether the nodes have the settings in [`provision::SHARDED`](crate::provision::SHARDED).
    #[serde(default)]
    pub(super) sharded: bool,
    /// The base port of the previous run, or 0 before the first run.
    pub(super) base_port: u16,
    /// Settings of all nodes, as `KEY=VALUE`.
    pub(super) settings: Vec<String>,
    /// The nodes added with `dev add`.
    #[serde(default)]
    pub(super) added: Vec<AddedNode>,
}

/// The parameters of a node added with `dev add`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddedNode {
    /// The zone, or `None` for round-robin.
    pub(super) zone: Option<String>,
    /// The weight, or `None` for the default.
    pub(super) weight: Option<u32>,
    /// Whether the node waits for `dynamomini cluster join` or `replace`.
    pub(super) approve: bool,
}

impl Spec {
    /// Returns the number of nodes, including added ones.
    pub(super) fn total(&self) -> u16 {
        self.nodes.saturating_add(u16::try_from(self.added.len()).unwrap_or(u16::MAX))
    }

    /// Returns the `dev add` parameters of the node with this index, or `None` if it is one of the original nodes.
    pub(super) fn added(&self, index: u16) -> Option<&AddedNode> {
        self.added.get(usize::from(index.checked_sub(self.nodes)?))
    }
}

/// A cluster directory, locked for this process.
#[derive(Debug)]
pub(super) struct ClusterDir {
    /// The absolute path.
    pub(super) root: PathBuf,
    /// The spec of the existing cluster, if any.
    existing: Option<Spec>,
    /// The system releases the lock when this process exits, even after a crash.
    _lock: Lock,
}

impl ClusterDir {
    /// Opens and locks the directory, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the directory contains unrelated files or another `dev` is using it.
    pub(super) fn open(dir: &Path) -> anyhow::Result<Self> {
        let path_text = dir.display();
        fs::create_dir_all(dir)
            .with_context(|| format!("failed to create directory {path_text}; choose another with --dir"))?;
        let root = fs::canonicalize(dir).with_context(|| path_text.to_string())?;
        if root.to_str().is_none() {
            bail!(
                "{}: the path must be UTF-8, because it appears in configuration files; choose another directory",
                root.display()
            );
        }
        reject_unrelated_files(&root)?;
        let lock = lock(&root)?;
        exclude_from_git(&root).with_context(|| format!("failed to write .gitignore in {path_text}"))?;
        let existing = read(&root)?;
        Ok(Self { root, existing, _lock: lock })
    }

    /// Returns whether the directory already contained a cluster.
    pub(super) fn is_restart(&self) -> bool {
        self.existing.is_some()
    }

    /// Combines the command-line options with the existing cluster's spec, or with the defaults for a new cluster.
    ///
    /// # Errors
    /// Fails if the options conflict with the existing cluster.
    pub(super) fn resolve_spec(&self, options: &ClusterOptions) -> anyhow::Result<Spec> {
        let spec = match &self.existing {
            None => Spec {
                format: FORMAT,
                nodes: options.nodes.unwrap_or(3),
                storage: options.storage.unwrap_or(Storage::Embedded),
                zones: options.zones.unwrap_or(1),
                atomic: options.atomic,
                sharded: options.sharded,
                base_port: 0,
                settings: options.settings.clone().unwrap_or_default(),
                added: Vec::new(),
            },
            Some(existing) => {
                self.ensure_same("nodes", options.nodes, existing.nodes)?;
                self.ensure_same("storage", options.storage.map(Storage::name), existing.storage.name())?;
                self.ensure_same("zones", options.zones, existing.zones)?;
                // The databases that have already been used would stay ordinary.
                if options.atomic && !existing.atomic {
                    bail!(
                        "{} contains a cluster that was created without --atomic; choose another directory with --dir, \
                         delete the directory and lose its data, or omit --atomic and convert each namespace with \
                         `dynamomini namespace set NAME --atomic true`",
                        self.root.display()
                    );
                }
                // Database 0 may be another namespace, whose keys would seem to vanish.
                if options.sharded && !existing.sharded {
                    bail!(
                        "{} contains a cluster that was created without --sharded; choose another directory with --dir, \
                         delete the directory and lose its data, or omit --sharded and pass \
                         `-- --set redis.pipelines=concurrent --set redis.multi_key=per-key`",
                        self.root.display()
                    );
                }
                let settings = options.settings.clone().unwrap_or_else(|| existing.settings.clone());
                Spec { settings, ..existing.clone() }
            }
        };
        if spec.zones > spec.nodes {
            bail!("--zones {} exceeds --nodes {}", spec.zones, spec.nodes);
        }
        Ok(spec)
    }

    fn ensure_same<T: PartialEq + std::fmt::Display>(
        &self,
        flag: &str,
        requested: Option<T>,
        existing: T,
    ) -> anyhow::Result<()> {
        match requested {
            Some(requested) if requested != existing => Err(anyhow!(
                "{} contains a cluster with --{flag} {existing}, not {requested}; omit --{flag} to start that cluster, \
                 choose another directory with --dir, or delete the directory and lose its data",
                self.root.display()
            )),
            _ => Ok(()),
        }
    }

    /// Saves the spec.
    pub(super) fn save_spec(&self, spec: &Spec) -> anyhow::Result<()> {
        write_atomically(&self.root.join(SPEC), &serde_json::to_string_pretty(spec)?)
    }
}

/// Rejects a directory that contains unrelated files, before anything is written to it.
fn reject_unrelated_files(root: &Path) -> anyhow::Result<()> {
    if root.join(SPEC).exists() {
        return Ok(());
    }
    for entry in fs::read_dir(root).with_context(|| root.display().to_string())? {
        let name = entry?.file_name();
        // An interrupted first start leaves only these files.
        if name != LOCK && name != ".gitignore" && !is_unfinished(&name) {
            bail!(
                "{} is not a dev cluster and is not empty (it contains {}); choose a new or empty directory with \
                 --dir",
                root.display(),
                name.display()
            );
        }
    }
    Ok(())
}

fn lock(root: &Path) -> anyhow::Result<Lock> {
    let path_text = root.display();
    Lock::acquire(&root.join(LOCK)).map_err(|locked| match locked {
        LockError::Held(pid) => {
            anyhow!(
                "another `dynamomini dev` is running in {path_text} (pid {pid}); stop it, or choose another directory"
            )
        }
        LockError::Io(error) => anyhow!("failed to lock {path_text}: {error}"),
    })
}

fn read(root: &Path) -> anyhow::Result<Option<Spec>> {
    let path = root.join(SPEC);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| path.display().to_string()),
    };
    let spec: Result<Spec, _> = serde_json::from_str(&text);
    match spec {
        Ok(spec) if spec.format == FORMAT => Ok(Some(spec)),
        Ok(spec) => bail!("{} has format {}, expected {FORMAT}; choose another directory", path.display(), spec.format),
        Err(error) => bail!("{} is corrupt ({error}); choose another directory, or delete this one", path.display()),
    }
}

/// Replaces a file atomically. Only the owner can read it, because settings may include a password.
pub(super) fn write_atomically(path: &Path, text: &str) -> anyhow::Result<()> {
    replace_file(path, text.as_bytes()).with_context(|| path.display().to_string())
}

/// Removes a file if it exists.
pub(super) fn remove(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).with_context(|| path.display().to_string()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_a_directory_with_unrelated_files() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.txt"), "x").unwrap();
        let error = ClusterDir::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("thesis.txt") && error.contains("--dir"), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let first = ClusterDir::open(dir.path()).unwrap();
        let error = ClusterDir::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains(&format!("pid {}", std::process::id())), "{error}");
        drop(first);
        ClusterDir::open(dir.path()).unwrap();
    }

    #[test]
    fn restart_rejects_conflicting_options() {
        let dir = tempfile::tempdir().unwrap();
        let cluster_dir = ClusterDir::open(dir.path()).unwrap();
        let settings = Some(vec!["net.lanes=2".to_owned()]);
        let options =
            ClusterOptions { nodes: Some(5), storage: Some(Storage::Redis), settings, ..ClusterOptions::default() };
        let spec = cluster_dir.resolve_spec(&options).unwrap();
        cluster_dir.save_spec(&spec).unwrap();
        drop(cluster_dir);
        let cluster_dir = ClusterDir::open(dir.path()).unwrap();
        assert!(cluster_dir.is_restart());
        assert_eq!(cluster_dir.resolve_spec(&ClusterOptions::default()).unwrap(), spec);
        for other in [
            ClusterOptions { nodes: Some(3), ..ClusterOptions::default() },
            ClusterOptions { storage: Some(Storage::Memory), ..ClusterOptions::default() },
            ClusterOptions { zones: Some(2), ..ClusterOptions::default() },
            ClusterOptions { atomic: true, ..ClusterOptions::default() },
            ClusterOptions { sharded: true, ..ClusterOptions::default() },
        ] {
            assert!(cluster_dir.resolve_spec(&other).unwrap_err().to_string().contains("delete the directory"));
        }
        let changed = ClusterOptions { settings: Some(Vec::new()), ..ClusterOptions::default() };
        assert_eq!(cluster_dir.resolve_spec(&changed).unwrap().settings, Vec::<String>::new());
    }

    #[test]
    fn rejects_more_zones_than_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let cluster_dir = ClusterDir::open(dir.path()).unwrap();
        let options = ClusterOptions { nodes: Some(2), zones: Some(3), ..ClusterOptions::default() };
        assert!(cluster_dir.resolve_spec(&options).unwrap_err().to_string().contains("--zones"));
    }
}
