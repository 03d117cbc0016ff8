//! Holds back a change to last-write-wins in the configuration files until the namespace has no siblings.
//!
//! The file `siblings` in the data directory lists the namespaces that this node has served with siblings. If the
//! configuration makes one of them last-write-wins, the node keeps the previous policy and is not ready until a count has
//! found no siblings, or the catalog has replaced the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use dynamomini_common::state_file::StateFile;
use dynamomini_model::types::{ConflictPolicy, Namespace};
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_wire::rpc::ClusterInfo;
use parking_lot::Mutex;

/// The differences between the configured conflict policies and those of the previous run.
pub(crate) struct ConflictChanges {
    pub(crate) file: StateFile,
    /// The namespaces that kept siblings at the start. Removing a namespace from the configuration only hides its data,
    /// so it stays listed.
    pub(crate) with_siblings: BTreeSet<Namespace>,
    /// Whether the file already lists `with_siblings`.
    pub(crate) is_saved: bool,
    /// The namespaces whose change is held back, each with the reason.
    pub(crate) held: Mutex<BTreeMap<Namespace, String>>,
}

impl ConflictChanges {
    /// Reads the file, and restores the previous policy in `cluster` for each namespace whose change is held back.
    pub(crate) fn open(data_dir: Option<&Path>, cluster: &mut ClusterInfo) -> io::Result<Self> {
        let file = StateFile::new(data_dir, "siblings", b"DMSIBLI1");
        let saved: BTreeSet<Namespace> = file.load_value()?.unwrap_or_default();
        let mut with_siblings = saved.clone();
        let mut held = BTreeMap::new();
        for (namespace, policy) in &mut cluster.namespaces {
            if policy.conflict == ConflictPolicy::Siblings {
                with_siblings.insert(namespace.clone());
            } else if saved.contains(&*namespace) {
                policy.conflict = ConflictPolicy::Siblings;
                held.insert(namespace.clone(), "its siblings are being counted".to_owned());
            }
        }
        let is_saved = with_siblings == saved;
        Ok(Self { file, with_siblings, is_saved, held: Mutex::new(held) })
    }

    /// Describes the first change that is held back.
    pub(crate) fn not_ready_reason(&self, view: &ClusterView) -> Option<String> {
        let held = self.held.lock();
        let (namespace, reason) = held.iter().find(|(namespace, _)| needs_count(view, namespace))?;
        Some(format!("the configured change of namespace {namespace} to last-write-wins is on hold: {reason}"))
    }
}

/// Checks whether the configured policy of a namespace applies, and could hide siblings.
pub(crate) fn needs_count(view: &ClusterView, namespace: &Namespace) -> bool {
    !view.catalog().overrides(namespace) && keeps_siblings(view, namespace)
}

pub(crate) fn keeps_siblings(view: &ClusterView, namespace: &Namespace) -> bool {
    view.atomicity(namespace) == Atomicity::Ordinary
        && view.policy(namespace).is_some_and(|policy| policy.conflict == ConflictPolicy::Siblings)
}
