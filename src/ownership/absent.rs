//! Lets an ownership change continue without members that are down and that gain partitions.
//!
//! Normally only the nodes that gain a partition copy it. If one of them is absent, *all* other next owners copy the
//! partition, including those that keep it. They form a write quorum, so the absent member is afterwards no different
//! from an owner that has missed writes. When it returns, it notices the partitions that it has not copied, and catches
//! up.
//!
//! The change continues after ten seconds, if the next owners that are up are a majority, and meet R and W of every
//! namespace in every site.
//!
//! Suppose that a partition moves from A, B and L to A, B and D, and that a write is on A and L only. If only D had to
//! copy, skipping it would let a read of B and D miss the write. Once B has copied too, every earlier write is on a
//! write quorum of the new owners, and every majority includes an owner that has the open consensus promises. D is then
//! an owner that has missed writes, which the protocols tolerate anyway. A read below a quorum could still find the
//! partition empty on D, so D catches up when it returns.
//!
//! The change does wait for a node that is joining, and for nodes that satisfy R or W without the others: one node if R
//! or W is 1, or a majority in one site for `local-quorum`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{pause, track, wait_idle};
use dynamomini_model::types::{Copies, NodeId, NodeName};
use dynamomini_placement::catalog::Catalog;
use dynamomini_placement::layout::{Layout, Stage};
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::locator::Owners;
use dynamomini_replica::read_gate::{ReadGate, RecoveryPhase};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::layout::{LayoutReply, LayoutRequest};
use dynamomini_wire::sync::TreeId;
use futures_util::future::join_all;

use crate::copy::CopyFor;
use crate::state_file::save;
use crate::{Rebalancer, copy, request_node};

/// The timeout for asking an owner about its copy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a failed write of the file is repeated.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns the other next owners of the trees that the `absent` members gain, or `None` if the change has to wait for
/// those members. `down` has all members that are down.
pub(super) fn other_owners(view: &ClusterView, absent: &[NodeId], down: &[NodeName]) -> Option<BTreeSet<NodeId>> {
    let layout = view.layout();
    let is_up = |node: &NodeId| {
        let name = view.name_of(*node);
        !down.contains(&name) && !layout.is_dead(&name)
    };
    let mut owners = BTreeSet::new();
    for tree in copy::gained_by_any(view, absent) {
        let next = view.other_ring(tree.copies)?;
        if !view.has_all_quorums(tree.copies, next, tree.partition, &is_up) {
            return None;
        }
        owners.extend(next.preference_list(tree.partition).iter().copied().filter(is_up));
    }

    // A node that joins has no use until it has its data.
    if !absent.iter().all(|node| layout.current.has(&view.name_of(*node))) {
        return None;
    }
    Some(owners)
}

/// Asks the `owners` to copy the trees that the `absent` members gain, and returns the owners that have not finished.
pub(super) async fn request_copies(
    rebalancer: &Arc<Rebalancer>,
    view: &ClusterView,
    absent: Vec<NodeId>,
    owners: BTreeSet<NodeId>,
) -> Vec<NodeName> {
    let request = &LayoutRequest::CopyFor { version: view.version(), absent: absent.clone() };
    let absent = &absent;
    let ask = |owner: NodeId| async move {
        let reply = if owner == rebalancer.id {
            rebalancer.copy_for(view.version(), absent.clone()).map_err(|error| error.to_string())
        } else {
            let reply = request_node(&rebalancer.peers, owner, request.clone(), REQUEST_TIMEOUT).await;
            reply.map_err(|error| error.reason.text)
        };
        track("make an owner copy for an absent member", owner, &reply);
        (reply != Ok(LayoutReply::CopiedFor { is_complete: true })).then(|| view.name_of(owner))
    };
    join_all(owners.into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// Runs the loop that records that this node has caught up on a missed copy, so that the next start does not repeat that.
pub(super) async fn clear_missed_copy(rebalancer: Arc<Rebalancer>) {
    let ownership = &rebalancer.ownership;
    let gate = rebalancer.replica.gate();
    let has_caught_up = |gate: &ReadGate| gate.phase() == RecoveryPhase::Serving && ownership.state().has_missed_copy;
    loop {
        wait_idle(gate.wait_until(has_caught_up)).await;
        let saved = match rebalancer.lock_saved().await {
            // The node may have adopted another layout meanwhile.
            Ok(_) if !has_caught_up(gate) => continue,
            Ok((guard, _)) => {
                // An unsaved layout can set the flag again during the write.
                ownership.state().has_missed_copy = false;
                let saved = save(&ownership.files.missed_copy, &false, guard, &rebalancer.env).await.map(drop);
                ownership.state().has_missed_copy |= saved.is_err();
                saved
            }
            Err(error) => Err(error),
        };
        track("record the end of catching up", "", &saved);
        if saved.is_err() {
            pause(SAVE_RETRY_DELAY).await;
        }
    }
}

impl Rebalancer {
    /// Starts the copy that the leader requests, and reports whether it is complete.
    pub(super) fn copy_for(&self, version: u64, absent: Vec<NodeId>) -> Result<LayoutReply, ServeError> {
        let view = self.view();
        if view.version() != version || view.layout().stage() != Some(Stage::Copying) {
            return Err(ServeError::Unavailable(format!("is not copying for layout version {version}").into()));
        }
        if absent.len() > view.members().len() || !absent.iter().all(|node| view.members().contains_key(node)) {
            return Err(ServeError::Invalid("the absent nodes are not members".to_owned()));
        }

        self.ownership.state().copy_for = Some(CopyFor { version, absent });
        let is_complete = self.pending_copy_for(version).is_none();
        if !is_complete {
            self.ownership.pause_changed.notify_waiters();
        }
        Ok(LayoutReply::CopiedFor { is_complete })
    }

    /// Returns the leader's request for a layout version, unless the store in its current epoch has fulfilled it.
    pub(super) fn pending_copy_for(&self, version: u64) -> Option<CopyFor> {
        let epoch = self.replica.epoch();
        let state = self.ownership.state();
        let request = state.copy_for.as_ref().filter(|request| request.version == version)?;
        let is_done = state.copied_for.as_ref().is_some_and(|(done, done_in)| done == request && *done_in == epoch);
        (!is_done).then(|| request.clone())
    }

    /// Checks whether `layout` makes this node serve partitions that it has neither owned in `previous` nor copied.
    pub(super) fn has_missed_copy(&self, previous: &ClusterView, layout: &Layout, catalog: &Arc<Catalog>) -> bool {
        let before = previous.layout();
        let was_copying = before.stage() == Some(Stage::Copying);
        let may_have_passed_copying = was_copying || layout.version > before.version + 1;
        let has_copied = was_copying && self.ownership.state().copied >= before.version;
        if !may_have_passed_copying
            || layout.read_placement() == before.read_placement()
            || has_copied && layout.read_placement() == before.last_placement()
        {
            return false;
        }

        // The layout no longer places a dropped namespace, which would seem to get other owners under the previous catalog.
        let info = previous.info().with_layout(layout.clone());
        let Ok(view) = previous.becoming_with_catalog(info, catalog.clone()) else { return true };
        let mut compared: Vec<(Copies, Copies)> = Vec::new();
        for (namespace, copies) in view.copies_of_each() {
            let (Some(earlier), Some(ring)) = (previous.copies(namespace), view.ring(copies)) else { continue };
            if compared.contains(&(earlier, copies)) {
                continue;
            }
            compared.push((earlier, copies));
            let was_owned = |partition| {
                let tree =
                    previous.partitions().containing(partition).map(|partition| TreeId { partition, copies: earlier });
                tree.is_some_and(|tree| {
                    let owners = Owners::of(previous, tree);
                    if has_copied { owners.contains(self.id) } else { owners.read.contains(&self.id) }
                })
            };
            if !ring.owned(self.id).all(was_owned) {
                return true;
            }
        }
        false
    }
}
