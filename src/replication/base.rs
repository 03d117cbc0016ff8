//! What all rooms of a node stand on that work with records: its replica, its peers, and what is known of the cluster.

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
use crate::replication::replica::pace::Pace;
use crate::replication::replica::places::Places;
use crate::replication::stats::Meters;

/// See the module. Clones share it.
#[derive(Clone)]
pub(crate) struct Base {
    pub(crate) id: NodeId,
    /// Where records lie.
    pub(crate) places: Places,
    pub(crate) views: Arc<Views>,
    pub(crate) replica: Replica,
    pub(crate) peers: Arc<Peers>,
    /// Membership by gossip.
    pub(crate) gossip: Arc<Gossip>,
    /// What this node is doing with records.
    pub(crate) in_flight: InFlight,
    /// What goes by a layout: requests that this node coordinates, writes of other coordinators that it let through.
    pub(crate) by_layout: InFlight,
    /// How fast work in the background goes.
    pub(crate) pace: Arc<Pace>,
    pub(crate) meters: Arc<Meters>,
    /// Age at which it is tried to drop a dead record; `None` keeps them.
    pub(crate) reap_after: Option<Duration>,
    /// The scope of all jobs, and of work that outlives the request it belongs to: slow replicas, read repair, hints.
    pub(crate) env: Env,
}

impl Base {
    /// The cluster as known now.
    pub(crate) fn view(&self) -> Arc<ClusterView> {
        self.views.latest()
    }

    /// How a member can be used now.
    pub(crate) fn peer(&self, node: NodeId) -> PeerState {
        self.peers.state(node)
    }

    /// This node's name.
    pub(crate) fn own_name(&self) -> NodeName {
        self.view().info().node.clone()
    }
}
