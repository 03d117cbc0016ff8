//! The choice of the sequencer while a reachable owner runs release 0.4.0, which takes no part in elections.
//!
//! Each sender then uses the first of the fittest owners, as that release does, and an owner runs every bundle that it
//! receives. Senders that disagree start competing sequencers, which only costs time.

use dynamomini_coordinator::consensus::{Submitter, fitness};
use dynamomini_coordinator::{Coordinator, failover};
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::types::NodeId;
use dynamomini_wire::consensus::Submission;
use dynamomini_wire::election::{Delay, Probed};

use crate::probe::Probe;

pub(super) fn has_old_owner(coordinator: &Coordinator, owners: &[NodeId]) -> bool {
    owners.iter().any(|owner| coordinator.peer(*owner).runs_release_0_4())
}

pub(super) fn sequencer(coordinator: &Coordinator, owners: &[NodeId]) -> Option<NodeId> {
    owners.iter().copied().min_by_key(|owner| fitness(coordinator, *owner))
}

/// Returns the submitter of an operation that `sender` has forwarded, or that a client has sent. A sequencer of release
/// 0.4.0 forwards its operations on the register to the preferred owner, which then runs them on its behalf.
pub fn submitter(submission: &Submission, sender: Option<NodeId>) -> Submitter {
    match sender {
        None => Submitter::Local,
        Some(_) if InternalKey::of(&submission.key) == Some(InternalKey::Register) => Submitter::Leader,
        Some(node) => Submitter::Peer(node),
    }
}

/// Probes a node with a request that release 0.4.0 knows. A silent node then ranks behind the others.
pub(super) async fn probe(coordinator: &Coordinator, node: NodeId) -> Probed {
    let probe = Probe::start(coordinator, node);
    if node == coordinator.id || failover::probe(coordinator, node).await {
        return Probed::Responded(Delay(0));
    }
    let is_busy = probe.has_link_activity();
    probe.fail(is_busy)
}

/// Briefly ranks an owner behind the others, because a bundle has failed there. It may be shutting down for its upgrade.
pub(super) fn leave(coordinator: &Coordinator, node: NodeId) {
    coordinator.peers.avoid(node);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dynamomini_model::types::Namespace;
    use dynamomini_placement::quorum::SiteMajorities;
    use dynamomini_wire::blob::Blob;
    use dynamomini_wire::consensus::Operation;

    use super::*;

    #[test]
    fn only_a_node_acts_for_the_leader_of_the_register() {
        let read = |key: Bytes| Submission {
            namespace: Namespace::default(),
            key: Blob(key),
            operation: Operation::Read,
            replicas: 0,
            sites: SiteMajorities::None,
            sloppy: false,
            age_ms: 0,
            forwarded: None,
            known_values: None,
        };
        let register = read(InternalKey::Register.key(&[]));
        let node = NodeId(1);
        assert_eq!(submitter(&register, Some(node)), Submitter::Leader);
        assert_eq!(submitter(&register, None), Submitter::Local);
        assert_eq!(submitter(&read("k".into()), Some(node)), Submitter::Peer(node));
    }
}
