//! The choice of the sequencer while an owner runs release 0.4.0, which takes no part in elections.
//!
//! Each sender then uses the first of the fittest owners, as that release does, and an owner runs every bundle that it
//! receives. Senders that disagree start competing sequencers, which only costs time.

use dynamomini_coordinator::consensus::fitness;
use dynamomini_coordinator::{Coordinator, failover};
use dynamomini_model::types::NodeId;

pub(super) fn has_old_owner(coordinator: &Coordinator, owners: &[NodeId]) -> bool {
    owners.iter().any(|owner| coordinator.peer(*owner).runs_release_0_4())
}

pub(super) fn sequencer(coordinator: &Coordinator, owners: &[NodeId]) -> Option<NodeId> {
    owners.iter().copied().min_by_key(|owner| fitness(coordinator, *owner))
}

/// Probes an owner, and returns whether it is silent. A silent owner then ranks behind the others.
pub(super) async fn has_failed(coordinator: &Coordinator, node: NodeId) -> bool {
    let activity = coordinator.peer(node).activity();
    if node == coordinator.id
        || failover::probe(coordinator, node).await
        || coordinator.peer(node).activity() > activity
    {
        return false;
    }
    coordinator.peers.mark_silent(node);
    true
}
