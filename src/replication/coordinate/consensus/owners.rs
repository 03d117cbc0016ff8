//! Decides which owners of a key can vote, and which of them should propose.

use crate::model::types::{Namespace, NamespacePolicy, NodeId};
use crate::placement::quorum::Quorum;
use crate::placement::view::ClusterView;
use crate::replication::base::NodeHandles;
use crate::replication::coordinate::{has_quorums, joint_quorums};
use crate::replication::replica::locator::Owners;
use crate::storage::Health;

/// Returns two majorities. The first is for the owners that serve reads. The second applies during an ownership
/// change, and is for the other set of owners, which also receives writes.
pub(in crate::replication::coordinate) fn majority(
    view: &ClusterView,
    namespace: &Namespace,
    policy: &NamespacePolicy,
    owners: Owners<'_>,
) -> [Quorum; 2] {
    let other = view.other_policy(namespace).map_or(policy.n, |other| other.n);
    joint_quorums([policy.n, other].map(|n| Quorum::any(n / 2 + 1)), owners)
}

/// Returns the value of `Submission::replicas` for a request with the quorum `needed`.
pub(in crate::replication::coordinate) fn extra_replicas(needed: Quorum, majority: Quorum) -> u8 {
    if needed.count() > majority.count() { needed.count() } else { 0 }
}

/// Checks whether a majority of the owners can vote, as far as this node knows.
pub(in crate::replication::coordinate) fn has_majority(
    base: &NodeHandles,
    owners: Owners<'_>,
    majority: [Quorum; 2],
) -> bool {
    has_quorums(owners, majority, |node| can_vote(base, *node))
}

pub(super) fn can_vote(base: &NodeHandles, node: NodeId) -> bool {
    if node == base.id {
        // A node that has just started counts as a voter during its startup check. The check takes only seconds, and
        // requests wait for it to finish.
        return base.replica.is_caught_up() || base.replica.gate().is_startup_check_pending();
    }
    base.peer(node).accepts_reads()
}

/// Checks whether a node is a good choice as proposer: it votes, stores writes and responds promptly.
pub(super) fn is_healthy(base: &NodeHandles, node: NodeId) -> bool {
    if node == base.id {
        let is_writable = matches!(base.replica.health(), Health::Ok | Health::Slow { .. } | Health::LosingData { .. });
        return is_writable && can_vote(base, node);
    }
    let peer = base.peer(node);
    peer.accepts_reads() && peer.accepts_writes() && peer.is_responsive()
}

/// Checks whether the first healthy owner is a node other than this one. When a key is contended, operations are
/// forwarded to that owner, so that only one node proposes.
pub(super) fn prefers_another(base: &NodeHandles, owners: &[NodeId]) -> bool {
    owners.iter().find(|node| is_healthy(base, **node)).is_some_and(|first| *first != base.id)
}
