//! Decides which owners of a key can vote, and which of them should propose.

use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::{Access, PeerState};
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{NamespacePolicy, NodeId};
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::ring::Ring;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::locator::Owners;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_storage::Health;

use crate::shared::Shared;
use crate::{has_quorums, joint_quorums};

/// Returns two majorities. The first is for the owners that serve reads. The second applies during an ownership
/// change, and is for the other set of owners, which also receives writes.
pub fn majority(view: &ClusterView, policy: &NamespacePolicy, owners: Owners<'_>) -> [Quorum; 2] {
    let other = view.other_ring(owners.tree.copies).map_or(policy.n, Ring::replicas);
    joint_quorums([policy.n, other].map(|n| Quorum::any(n / 2 + 1)), owners)
}

/// Returns the value of `Submission::replicas` for a request with the quorum `needed`.
pub(crate) fn extra_replicas(needed: Quorum, majority: Quorum) -> u8 {
    if needed.count() > majority.count() { needed.count() } else { 0 }
}

/// Checks whether a majority of the owners can vote, as far as this node knows.
pub(crate) fn has_majority(base: &NodeHandles, owners: Owners<'_>, majority: [Quorum; 2]) -> bool {
    has_quorums(owners, majority, |node| can_vote(base, *node, ReadScope::Tree(owners.tree)))
}

pub(super) fn can_vote(base: &NodeHandles, node: NodeId, scope: ReadScope<'_>) -> bool {
    if node == base.id {
        // A node that has just started counts as a voter during its startup check. The check takes only seconds, and
        // requests wait for it to finish.
        let gate = base.replica.gate();
        return base.replica.serves(scope) || gate.is_startup_check_pending() && !gate.is_check_overdue();
    }
    base.serves(node, scope)
}

/// The suitability of a node as proposer or sequencer, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// The node votes, stores writes and responds promptly.
    Healthy,
    /// The node works, but its disk or its link would use up much of a request's time.
    Slow,
    /// The node works, but its store may lose records at any time.
    LosingData,
    Unhealthy,
}

pub fn fitness(shared: &Shared, node: NodeId) -> Fitness {
    if node == shared.id {
        return match shared.replica.health() {
            _ if !can_vote(shared, node, ReadScope::All) => Fitness::Unhealthy,
            Health::Ok => Fitness::Healthy,
            Health::Slow { .. } => Fitness::Slow,
            Health::LosingData { .. } => Fitness::LosingData,
            Health::ReadOnly { .. } | Health::Down { .. } => Fitness::Unhealthy,
        };
    }
    let peer = shared.peer(node);
    if !(peer.accepts(Access::Read) && peer.accepts(Access::Write) && peer.state() == PeerState::Responsive) {
        Fitness::Unhealthy
    } else if peer.storage() == StorageHealth::LosingData {
        Fitness::LosingData
    } else if peer.storage() == StorageHealth::Slow || peer.is_silent() || peer.is_distant(shared.timeouts.replica) {
        Fitness::Slow
    } else {
        Fitness::Healthy
    }
}

/// Returns the preferred owner, which is the first of the fittest owners, unless all owners are unhealthy.
pub fn preferred_owner(shared: &Shared, owners: &[NodeId]) -> Option<(Fitness, NodeId)> {
    let candidates = owners.iter().map(|node| (fitness(shared, *node), *node));
    candidates.min_by_key(|(fitness, _)| *fitness).filter(|(fitness, _)| *fitness != Fitness::Unhealthy)
}

/// Checks whether the preferred owner is a node other than this one. When a key is contended, operations are forwarded
/// to that owner, so that only one node proposes.
pub fn prefers_another(shared: &Shared, owners: &[NodeId]) -> bool {
    preferred_owner(shared, owners).is_some_and(|(_, node)| node != shared.id)
}
