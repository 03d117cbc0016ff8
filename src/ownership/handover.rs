//! Decides whether a former member may hand its records over.
//!
//! Garbage collection does not wait for a former member, whose records may therefore be older than tombstones that are
//! gone. The members mark it in their stores before they collect without it. It hands over only under a *lease*, which
//! it gets while no member has that mark. The members that grant the lease postpone garbage collection until it ends.
//!
//! A lease lasts ten seconds. The former member gets a lease if a majority responds, some of them remember it, and none
//! has the mark. The lease is held in memory, so at least one member that has granted it must not restart before it
//! ends.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{pause, wait_idle};
use dynamomini_handles::NodeHandles;
use dynamomini_placement::layout::Layout;
use dynamomini_placement::view::ClusterView;
use dynamomini_repair::limits::HANDOVER_LEASE;
use dynamomini_repair::recovery::{LeaseReply, postpone_collection, request_handover_lease};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::sync::TreeId;
use tokio::time::{Instant, sleep_until};

use crate::{Rebalancer, poll_interval, wait_for_change};

/// The interval at which the lease is requested.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// This node's right to send its stored records to other nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Handover {
    /// The node is not a former member, or garbage collection is disabled.
    #[default]
    Unrestricted,
    /// The node is a former member, and has not been granted a lease.
    Pending,
    /// The node is a former member, whose lease ends at this time.
    Leased(Instant),
    /// The members may have collected garbage without this node.
    Denied,
}

impl Handover {
    pub(super) fn is_allowed(self) -> bool {
        match self {
            Self::Unrestricted => true,
            Self::Leased(until) => Instant::now() < until,
            Self::Pending | Self::Denied => false,
        }
    }
}

/// Runs the loop that renews the lease for as long as this node is a former member with records.
pub(super) async fn run(rebalancer: Arc<Rebalancer>) {
    let rebalancer = &*rebalancer;
    let ownership = &rebalancer.ownership;
    loop {
        wait_idle(rebalancer.views.wait_until(|_| ownership.state().handover != Handover::Unrestricted)).await;
        let view = rebalancer.view();
        if !may_hold_records(rebalancer, &view) {
            wait_for_change(rebalancer, &view, poll_interval(rebalancer)).await;
            continue;
        }

        let requested = Instant::now();
        match request_handover_lease(rebalancer).await {
            LeaseReply::Granted => update(rebalancer, Handover::Leased(requested + HANDOVER_LEASE)),
            LeaseReply::Denied => update(rebalancer, Handover::Denied),
            LeaseReply::NoMajority => {}
        }
        if ownership.state().handover == Handover::Denied {
            // The members never remove the mark that denies the lease, so further requests are pointless. The state
            // changes only if this node becomes a member again.
            wait_idle(rebalancer.views.wait_until(|_| ownership.state().handover != Handover::Denied)).await;
        }
        pause(RENEWAL_INTERVAL).await;
    }
}

/// Records the members' decision, unless this node has become a member again or has no records left.
fn update(rebalancer: &Rebalancer, handover: Handover) {
    if !may_hold_records(rebalancer, &rebalancer.view()) {
        return;
    }
    let mut state = rebalancer.ownership.state();
    if state.handover == Handover::Unrestricted {
        return;
    }
    // A store whose trees are still being built may turn out to be empty.
    if handover == Handover::Denied && !dynamomini_repair::sync::all_trees_built(&rebalancer.repairer) {
        return;
    }
    state.handover = handover;
    drop(state);

    if handover == Handover::Denied {
        coverage::reached(Branch::HandoverDenied);
        tracing::error!(
            "this node was removed, and the members may have collected tombstones without it; its records could \
             bring deleted keys back, so it hands over nothing and keeps its files; to use the host again, stop the \
             node and empty its storage; see \"Salvage a removed node\" in the manual"
        );
        rebalancer.ownership.exclusion_changed.notify_one();
    }
}

/// Checks whether the store has any record, or has a partition that has not been scanned yet.
pub(super) fn may_hold_records(base: &NodeHandles, view: &ClusterView) -> bool {
    let may_hold = |tree: TreeId| base.replica.has_records(tree) != Some(false);
    view.all_copies().any(|copies| view.partitions().iter().any(|partition| may_hold(TreeId { partition, copies })))
}

impl Rebalancer {
    /// Checks whether this node was removed and keeps its records, because they could bring deleted keys back.
    pub fn is_handover_denied(&self) -> bool {
        self.ownership.state().handover == Handover::Denied
    }

    /// Restricts or lifts the right to hand over, for the layout that this node is about to use.
    pub(super) fn update_handover(&self, layout: &Layout) {
        let is_member = layout.members().contains_key(&self.own_name());
        let mut state = self.ownership.state();
        if is_member || !state.was_member || self.reap_after.is_none() {
            state.handover = Handover::Unrestricted;
        } else if state.handover == Handover::Unrestricted {
            state.handover = Handover::Pending;
        }
    }

    /// Gives a node that leaves with `layout` the time to request its first lease.
    pub(super) fn await_leaving_members(&self, previous: &Layout, layout: &Layout) {
        let members = layout.members();
        if previous.members().keys().any(|name| !members.contains_key(name)) {
            postpone_collection(&self.repairer);
        }
    }

    /// Fails if `layout` makes a former member with outdated records a member again.
    pub(super) fn check_rejoin(&self, layout: &Layout) -> Result<(), ServeError> {
        let is_allowed = self.ownership.state().handover.is_allowed();
        if is_allowed || !layout.members().contains_key(&self.own_name()) || !may_hold_records(self, &self.view()) {
            return Ok(());
        }
        Err(ServeError::Unavailable(
            "has records from before its removal, which could bring deleted keys back; it can join once its storage \
             has been emptied"
                .into(),
        ))
    }

    /// Waits until this node may no longer hand over its records.
    pub(super) async fn handover_ended(&self) {
        loop {
            let handover = self.ownership.state().handover;
            match handover {
                Handover::Leased(until) if Instant::now() < until => sleep_until(until).await,
                // The node may be removed meanwhile.
                Handover::Unrestricted => {
                    self.views.wait_until(|_| self.ownership.state().handover != Handover::Unrestricted).await;
                }
                Handover::Leased(_) | Handover::Pending | Handover::Denied => return,
            }
        }
    }
}
