//! The handles to the local replica, the peers and the cluster view. All components of a node that work with records
//! share these handles.

use std::sync::Arc;
use std::time::Duration;

use crate::common::env::Env;
use crate::membership::members::gossip::Gossip;
use crate::membership::members::peer::PeerState;
use crate::membership::members::peers::Peers;
use crate::membership::members::views::Views;
use crate::model::types::{NodeId, NodeName};
use crate::placement::view::ClusterView;
use crate::replication::replica::Replica;
use crate::replication::replica::in_flight::InFlight;
use crate::replication::replica::locator::KeyLocator;
use crate::replication::replica::pace::Pace;
use crate::replication::stats::Meters;

/// A cheaply cloneable bundle of a node's shared handles.
#[derive(Clone)]
pub(crate) struct NodeHandles {
    pub(crate) id: NodeId,
    pub(crate) locator: KeyLocator,
    pub(crate) views: Arc<Views>,
    pub(crate) replica: Replica,
    pub(crate) peers: Arc<Peers>,
    pub(crate) gossip: Arc<Gossip>,
    /// Tracks all work that may hold a record in memory.
    pub(crate) in_flight: InFlight,
    /// Tracks work that depends on a layout: requests coordinated here, and writes accepted from other coordinators.
    pub(crate) layout_users: InFlight,
    /// Throttles background work.
    pub(crate) pace: Arc<Pace>,
    pub(crate) meters: Arc<Meters>,
    /// The age at which deleted and expired records become eligible for garbage collection. `None` keeps them forever.
    pub(crate) reap_after: Option<Duration>,
    /// The task scope for background jobs, and for work that continues after its request was answered: writes to slow
    /// replicas, read repair and hints.
    pub(crate) env: Env,
}

impl NodeHandles {
    /// Returns the latest cluster view.
    pub(crate) fn view(&self) -> Arc<ClusterView> {
        self.views.latest()
    }

    /// Returns the current state of a peer.
    pub(crate) fn peer(&self, node: NodeId) -> PeerState {
        self.peers.state(node)
    }

    pub(crate) fn own_name(&self) -> NodeName {
        self.view().info().node.clone()
    }
}
