//! Applies the [changes to last-write-wins](crate::conflict_changes) that are held back, once that hides no siblings.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{pause, track, wait_idle};
use dynamomini_model::types::{ConflictPolicy, Namespace};
use dynamomini_wire::error::ServeError;
use futures_util::future::BoxFuture;

use crate::conflict_changes::needs_count;
use crate::conversion;
use crate::core::Core;

/// The delay after a failure to count the siblings or to write the file.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The interval at which a namespace that has siblings is counted again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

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
