//! Detects that this node has founded a second cluster.
//!
//! The only founding member of a cluster has no member to ask whether it has lost its disk. Unless its configuration
//! names a founding token, it starts an empty cluster. The members of the first cluster reveal that when they contact
//! it: they have a layout that cannot exist without a vote of this node, and this node has not cast it.
//!
//! A sole founder that is configured without a token first listens for five seconds, because members keep probing a
//! node that has failed. If it hears nothing, it starts an empty cluster. It discovers a mistake when it receives a
//! layout for which it has not voted, and then stops serving, because its records could replace newer ones.

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::track;
use dynamomini_placement::layout::Layout;
use dynamomini_placement::view::ClusterView;
use dynamomini_repair::sync::all_trees_built;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::properties::RequestKind;
use serde::{Deserialize, Serialize};

use crate::Rebalancer;
use crate::handover::may_hold_records;
use crate::state_file::{WriteGuard, save};

/// The contents of the file `founder`, which only a node that has founded a cluster alone has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Founded {
    /// The node has never had another member.
    Alone,
    /// Other nodes have joined this node's cluster.
    Grown,
    /// The cluster had existed before, and this node has stored records without it.
    SecondCluster,
}

fn is_alone(rebalancer: &Rebalancer, view: &ClusterView) -> bool {
    view.members().contains_key(&rebalancer.id) && view.members().len() == 1
}

/// Records that this node is about to found a cluster alone, if it is.
pub(super) async fn record_founding(rebalancer: &Rebalancer) {
    let view = rebalancer.view();
    if view.version() > 0 || !is_alone(rebalancer, &view) || rebalancer.ownership.state().founded.is_some() {
        return;
    }
    let checkpoint = rebalancer.replica.own_checkpoint().await;
    track("read the store's checkpoint", "", &checkpoint);
    if matches!(checkpoint, Ok(None)) {
        rebalancer.ownership.state().founded = Some(Founded::Alone);
        let guard = rebalancer.ownership.write_lock.clone().lock_owned().await;
        let saved = save(&rebalancer.ownership.files.founder, &Founded::Alone, guard, &rebalancer.env).await;
        track("record the founding of the cluster", "", &saved.map(drop));
    }
}

impl Rebalancer {
    /// Checks whether this node has stored records in a cluster of its own, although it belongs to another one.
    pub fn has_founded_second_cluster(&self) -> bool {
        self.ownership.state().founded == Some(Founded::SecondCluster)
    }

    /// Checks whether a layout that replaces `view` must come from a cluster that existed before this node founded one.
    pub(super) fn is_from_earlier_cluster(&self, view: &ClusterView) -> bool {
        let state = self.ownership.state();
        let has_served = !self.replica.gate().is_startup_check_pending();
        let has_voted = state.vote.vote.has_accepted_after(view.version());
        state.founded == Some(Founded::Alone) && is_alone(self, view) && has_served && !has_voted
    }

    /// Records that this node is no longer alone, if `layout` has other members.
    pub(super) async fn record_growth(&self, layout: &Layout, guard: WriteGuard) -> Result<WriteGuard, ServeError> {
        if self.ownership.state().founded != Some(Founded::Alone) || layout.members().len() == 1 {
            return Ok(guard);
        }
        let guard = save(&self.ownership.files.founder, &Founded::Grown, guard, &self.env).await?;
        self.ownership.state().founded = Some(Founded::Grown);
        Ok(guard)
    }

    /// Rejects a request of a node that takes this node for a member of an earlier cluster. `sender_layout` is that
    /// node's layout version, which background repair does not send.
    pub fn check_earlier_member(&self, kind: RequestKind, sender_layout: Option<u64>) -> Result<(), ServeError> {
        use RequestKind::{Apply, Dropped, SyncRecords, SyncRoots, SyncSums};
        if kind == RequestKind::Layout || self.views.member_count() > 1 {
            return Ok(());
        }
        let view = self.view();
        let is_foreign = match sender_layout {
            Some(version) => version > view.version(),
            None => matches!(kind, Apply | Dropped | SyncRecords | SyncRoots | SyncSums),
        };
        if is_foreign && (self.has_founded_second_cluster() || self.is_from_earlier_cluster(&view)) {
            self.ownership.notify_newer_layout();
            return Err(ServeError::Unavailable("has lost its disk and has founded a cluster of its own".into()));
        }
        Ok(())
    }

    /// Fails if this node has records of its own cluster. Merging them could replace newer data of the earlier cluster.
    pub(super) async fn check_second_cluster(&self) -> Result<(), ServeError> {
        if !self.has_founded_second_cluster() {
            if !all_trees_built(&self.repairer) {
                return Err(ServeError::Unavailable("is still reading its store".into()));
            }
            let view = self.view();
            if !may_hold_records(self, &view) && view.catalog().version == 0 {
                return Ok(());
            }

            coverage::reached(Branch::SecondClusterFound);
            self.ownership.state().founded = Some(Founded::SecondCluster);
            self.ownership.exclusion_changed.notify_one();
            tracing::error!(
                "this node started with an empty disk and founded a second cluster, whose writes the existing \
                 cluster has not seen; it serves no clients; to rejoin, stop the node, empty its storage, set \
                 cluster.founding_token to a file that does not exist, and start it"
            );
            let ownership = self.ownership.clone();
            let env = self.env.clone();
            let saving = async move {
                let guard = ownership.write_lock.clone().lock_owned().await;
                let saved = save(&ownership.files.founder, &Founded::SecondCluster, guard, &env).await;
                saved.map(drop).map_err(|error| error.to_string())
            };
            let saved = self.ownership.disk.run(&self.env, "ownership/save", saving).await;
            track("record the founding of a second cluster", "", &saved.unwrap_or_else(|error| Err(error.to_string())));
        }
        Err(ServeError::Unavailable("has founded a second cluster; stop it and empty its storage".into()))
    }
}
