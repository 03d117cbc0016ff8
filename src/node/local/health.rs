//! The readiness of this node, its outages, and the liveness of its peers.

use dynamomini_membership::members::outages::OutageLog;
use dynamomini_membership::members::peer::PeerState;
use dynamomini_model::types::{Namespace, NodeId};
use tokio::time::Instant;

use crate::exclusion::Exclusion;
use crate::local::LocalClient;
use crate::readiness;

impl LocalClient {
    /// Checks whether [`LocalClient::wait_until_current`] has nothing to wait for.
    pub fn is_current(&self) -> bool {
        self.core().is_current(Instant::now())
    }

    /// Waits until the node has learned the revocations and the layout that it may have missed while it was down.
    pub async fn wait_until_current(&self) {
        self.core().wait_until_current().await;
    }

    /// Checks whether this node is connected to too few owners of a namespace.
    pub fn lacks_quorum(&self, namespace: &Namespace) -> bool {
        readiness::quorum_problem(self.core(), &self.view(), namespace).is_some()
    }

    /// Checks whether the node lacks the majority of an atomic namespace, or whether it was paused or cut off from an
    /// owner after `since`.
    pub fn has_had_outage(&self, since: Instant) -> bool {
        self.outages().find(Instant::now(), |outage| outage.end >= since).is_some()
            || self.core().peers.has_had_silence(since)
            || readiness::lacks_atomic_quorum(self.core())
    }

    /// Returns the periods in which the node was paused or cut off.
    pub fn outages(&self) -> &OutageLog {
        &self.core().gossip.outages
    }

    /// Returns the reason why the node serves no clients, or `None` if it serves them.
    pub fn exclusion(&self) -> Option<Exclusion> {
        self.core().exclusion.get()
    }

    /// Waits until [`LocalClient::exclusion`] differs from `known`.
    pub async fn exclusion_changed(&self, known: Option<Exclusion>) {
        self.core().exclusion.changed_from(known).await;
    }

    /// Checks whether this node lacks quorums because it is cut off from most members.
    pub fn is_isolated(&self) -> bool {
        !readiness::isolation(self.core(), &self.view()).is_empty()
    }

    /// Checks whether gossip considers a node down, and the node has had time to refute that.
    pub fn is_declared_down(&self, node: NodeId) -> bool {
        self.core().peer(node).state() == PeerState::Down
    }

    /// Checks whether this node is a useful place to send requests, as `/health/ready` reports it.
    pub fn is_ready(&self) -> bool {
        readiness::not_ready_reasons(self.core()).is_empty()
    }

    /// Checks whether a node is connected and has recently responded in time.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.core().peer(node).state() == PeerState::Responsive
    }
}
