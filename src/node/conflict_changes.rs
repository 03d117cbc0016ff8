//! Holds back a change to last-write-wins in the configuration files until the namespace has no siblings.
//!
//! The file `siblings` in the data directory lists the namespaces that this node has served with siblings. If the
//! configuration makes one of them last-write-wins, the node keeps the previous policy and is not ready until a count has
//! found no siblings, or the catalog has replaced the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{pause, track, wait_idle};
use dynamomini_common::state_file::StateFile;
use dynamomini_model::types::{ConflictPolicy, Namespace};
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::ClusterInfo;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::conversion;
use crate::core::Core;

/// The delay after a failure to count the siblings or to write the file.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The interval at which a namespace that has siblings is counted again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The differences between the configured conflict policies and those of the previous run.
pub(crate) struct ConflictChanges {
    file: StateFile,
    /// The namespaces that kept siblings at the start. Removing a namespace from the configuration only hides its data,
    /// so it stays listed.
    with_siblings: BTreeSet<Namespace>,
    /// Whether the file already lists `with_siblings`.
    is_saved: bool,
    /// The namespaces whose change is held back, each with the reason.
    held: Mutex<BTreeMap<Namespace, String>>,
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

/// Keeps the file current, and applies each change that is held back once it is safe.
pub(crate) fn run(core: Arc<Core>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let changes = &core.conflict_changes;
        let mut with_siblings = changes.with_siblings.clone();
        if !changes.is_saved {
            save(&core, &with_siblings).await;
        }

        loop {
            let view = core.view();
            let held: Vec<Namespace> = changes.held.lock().keys().cloned().collect();
            let mut delay = RECHECK_INTERVAL;
            for namespace in held {
                let applied = apply(&core, &namespace).await;
                track("make a namespace last-write-wins", namespace.as_str(), &applied);
                match applied {
                    Ok(()) => {
                        changes.held.lock().remove(&namespace);
                        with_siblings.remove(&namespace);
                        save(&core, &with_siblings).await;
                    }
                    Err(ServeError::Invalid(objection)) => {
                        let reason =
                            format!("{objection}; to keep the siblings, restore the setting `conflict` and restart");
                        tracing::error!(%namespace, reason, "cannot make the namespace last-write-wins; will retry");
                        changes.held.lock().insert(namespace, reason);
                    }
                    Err(error) => {
                        changes.held.lock().insert(namespace, format!("failed to count its siblings: {error}"));
                        delay = RETRY_DELAY;
                    }
                }
            }
            if changes.held.lock().is_empty() {
                return;
            }

            tokio::select! {
                biased;
                _ = wait_idle(core.views.wait_for_change(view.digest())) => {}
                () = pause(delay) => {}
            }
        }
    })
}

/// Checks whether the configured policy of a namespace applies, and could hide siblings.
fn needs_count(view: &ClusterView, namespace: &Namespace) -> bool {
    !view.catalog().overrides(namespace) && conversion::keeps_siblings(view, namespace)
}

/// Switches this node to the configured policy. Fails with [`ServeError::Invalid`] if that would hide siblings.
async fn apply(core: &Arc<Core>, namespace: &Namespace) -> Result<(), ServeError> {
    if needs_count(&core.view(), namespace) {
        conversion::check_final(core.clone(), namespace.clone()).await?;
    }
    // If the catalog has the namespace, the new view takes its policy from there instead.
    let changed = core.views.change(|info| {
        let mut info = info.clone();
        let (_, policy) = info.namespaces.iter_mut().find(|(name, _)| name == namespace)?;
        policy.conflict = ConflictPolicy::LastWriteWins;
        Some(info)
    });
    changed.map(drop).map_err(|error| ServeError::Internal(error.to_string()))
}

async fn save(core: &Core, with_siblings: &BTreeSet<Namespace>) {
    loop {
        let saved = core.conflict_changes.file.save_value(with_siblings, (), &core.env).await;
        track("record the namespaces that keep siblings", "", &saved);
        if saved.is_ok() {
            return;
        }
        pause(RETRY_DELAY).await;
    }
}
