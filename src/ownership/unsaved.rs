//! Lets this node use a layout and a catalog that its disk has not stored.
//!
//! The other members reject a coordinator whose layout is outdated, so a node with a hung or full disk has to route by
//! the latest one anyway. After a restart it would have the previous layout again. It therefore does nothing that
//! relies on its remembering the new one: it does not report the layout as adopted, enforce it, copy or delete data for
//! it, vote on its successor, or collect garbage. In all these respects it is like a member that is down.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{pause, track, wait_idle};
use dynamomini_common::limits::STORE_STALLED;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::error::ServeError;
use tokio::time::timeout;

use crate::state_file::WriteGuard;
use crate::{Ownership, Rebalancer};

/// The delay before a failed save is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The difference between the view and the layout file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Unsaved {
    /// The latest layout version that the file is known to have, together with its catalog.
    pub(super) saved_version: u64,
    /// Whether any layout since then has given this node partitions that it has not copied.
    pub(super) has_missed_copy: bool,
}

impl Ownership {
    /// Records that the view is about to get ahead of the file.
    pub(super) fn mark_unsaved(&self, unsaved: Unsaved) {
        let mut state = self.state();
        let merged = state.unsaved.get_or_insert(unsaved);
        merged.saved_version = merged.saved_version.min(unsaved.saved_version);
        merged.has_missed_copy |= unsaved.has_missed_copy;
        drop(state);
        self.save_needed.notify_one();
    }

    /// Fails unless every view that the caller has read before this call is saved.
    pub(super) fn check_saved(&self) -> Result<(), ServeError> {
        if self.state().unsaved.is_some() {
            return Err(ServeError::Unavailable("has not saved the latest layout; check its disk".into()));
        }
        Ok(())
    }
}

impl Rebalancer {
    /// Takes the write lock, for a write that builds on the layout file. Returns the view that the file holds.
    pub(super) async fn lock_saved(&self) -> Result<(WriteGuard, Arc<ClusterView>), ServeError> {
        self.ownership.check_saved()?;
        let guard = timeout(STORE_STALLED, self.ownership.write_lock.clone().lock_owned()).await;
        let guard = guard.map_err(|_| ServeError::Unavailable("timed out waiting for its disk".into()))?;
        let view = self.view();
        self.ownership.check_saved()?;
        Ok((guard, view))
    }
}

/// Runs the loop that saves the view whenever it is ahead of the file. Nothing waits for this loop.
pub(super) async fn run(rebalancer: Arc<Rebalancer>) {
    let ownership = &rebalancer.ownership;
    loop {
        let adopting = ownership.adopting.lock().await;
        let view = rebalancer.view();
        let unsaved = ownership.state().unsaved;
        drop(adopting);
        let Some(unsaved) = unsaved else {
            wait_idle(ownership.save_needed.notified()).await;
            continue;
        };

        let guard = ownership.write_lock.clone().lock_owned().await;
        let saved = rebalancer.save_layout(view.layout(), view.catalog(), unsaved.has_missed_copy, guard).await;
        let saved = saved.map(drop);
        track("save the layout", "", &saved);
        if saved.is_err() {
            pause(RETRY_DELAY).await;
            continue;
        }

        let _adopting = ownership.adopting.lock().await;
        let latest = rebalancer.view();
        if latest.version() == view.version() && latest.catalog().version == view.catalog().version {
            ownership.state().unsaved = None;
            tracing::info!(version = view.version(), "saved the layout");
            ownership.layout_changed.notify_one();
            ownership.pause_changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Namespace, NamespacePolicy, Partitions};
    use dynamomini_placement::layout::Layout;
    use dynamomini_repair::OwnershipChanges;
    use dynamomini_wire::rpc::ClusterInfo;

    use super::*;

    /// The disk hangs through three layouts, of which the second has a missed copy.
    #[test]
    fn later_layouts_keep_the_saved_version_and_the_missed_copy() {
        let info = ClusterInfo {
            cluster: "test".parse().unwrap(),
            partitions: Partitions::new(16).unwrap(),
            members: Vec::new(),
            namespaces: vec![(Namespace::default(), NamespacePolicy::default())],
            node: "n1".parse().unwrap(),
            layout: Layout::default(),
        };
        let (ownership, ..) = Ownership::open(None, &info).unwrap();
        assert!(ownership.check_saved().is_ok() && ownership.is_layout_saved());

        for saved_version in 4..7 {
            ownership.mark_unsaved(Unsaved { saved_version, has_missed_copy: saved_version == 5 });
            assert!(ownership.check_saved().is_err() && !ownership.is_layout_saved());
        }
        assert_eq!(ownership.state().unsaved, Some(Unsaved { saved_version: 4, has_missed_copy: true }));
    }
}
