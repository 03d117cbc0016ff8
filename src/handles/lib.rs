//! The handles to the local replica, the peers and the cluster view. All components of a node that work with records
//! share these handles. Start with [`NodeHandles`].
//!
//! They are a crate of their own, so that the replica does not depend on the peers, and requests do not depend on
//! background work.

pub(crate) mod served_trees;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Env;
use dynamomini_membership::members::gossip::Gossip;
use dynamomini_membership::members::peer::{Access, PeerSnapshot};
use dynamomini_membership::members::peers::Peers;
use dynamomini_membership::members::views::Views;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Namespace, NodeId, NodeName};
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::Replica;
use dynamomini_replica::in_flight::InFlight;
use dynamomini_replica::locator::KeyLocator;
use dynamomini_replica::pace::Pace;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_replica::stats::Meters;
use dynamomini_wire::atomic::RegisterHeader;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::tasks::MemberProblem;

use crate::served_trees::ServedTrees;

/// A cheaply cloneable bundle of a node's shared handles.
#[derive(Clone)]
pub struct NodeHandles {
    pub id: NodeId,
    pub locator: KeyLocator,
    pub views: Arc<Views>,
    pub replica: Replica,
    pub peers: Arc<Peers>,
    pub gossip: Arc<Gossip>,
    /// The trees that peers serve while they are catching up.
    pub served_trees: Arc<ServedTrees>,
    /// Tracks all work that may hold a record in memory.
    pub in_flight: InFlight,
    /// Tracks work that depends on a layout: requests coordinated here, and writes accepted from other coordinators.
    pub layout_users: InFlight,
    /// Throttles background work.
    pub pace: Arc<Pace>,
    pub meters: Arc<Meters>,
    /// The age at which deleted and expired records become eligible for garbage collection. `None` keeps them forever.
    pub reap_after: Option<Duration>,
    /// The absence after which garbage collection continues without a member. `None` waits for every member.
    pub out_of_date_after: Option<Duration>,
    /// The task scope for background jobs, and for work that continues after its request was answered: writes to slow
    /// replicas, read repair and hints.
    pub env: Env,
}

impl NodeHandles {
    /// Returns the latest cluster view.
    pub fn view(&self) -> Arc<ClusterView> {
        self.views.latest()
    }

    /// Returns the current state of a peer.
    pub fn peer(&self, node: NodeId) -> PeerSnapshot {
        self.peers.snapshot(node)
    }

    /// Checks whether a member, which may be this node, has found its storage to be down.
    pub fn is_storage_down(&self, node: NodeId) -> bool {
        if node == self.id {
            self.replica.health_status() == StorageHealth::Down
        } else {
            self.peer(node).is_storage_down()
        }
    }

    /// Checks whether a node serves the reads of a scope and votes on its keys. For a peer, the result may be outdated.
    pub fn serves(&self, node: NodeId, scope: ReadScope<'_>) -> bool {
        if node == self.id {
            return self.replica.serves(scope);
        }
        self.peer_serves(&self.peer(node), node, scope)
    }

    /// Like [`Self::serves`], for another node whose state the caller already has.
    pub fn peer_serves(&self, peer: &PeerSnapshot, node: NodeId, scope: ReadScope<'_>) -> bool {
        if peer.storage() != StorageHealth::CatchingUp || !peer.is_connected() {
            return peer.accepts(Access::Read);
        }
        match scope {
            ReadScope::Any => self.served_trees.has_any(node),
            _ => scope.tree(self.replica.trees()).is_some_and(|tree| self.served_trees.contains(node, tree)),
        }
    }

    /// Checks whether a member is connected, but exchanges no records because it has lost its catalog.
    pub async fn rejects_records(&self, node: NodeId, timeout: Duration) -> bool {
        let is_catching_up = self.problem_of(node) == Some(MemberProblem::CatchingUp);
        if self.out_of_date_after.is_none() || !is_catching_up {
            return false;
        }
        // A member that does not respond is treated like any other.
        matches!(self.peers.has_catalog(node, timeout).await, Ok(false))
    }

    /// Describes those of `nodes` that are down, or whose storage is, as reasons for which a task waits.
    pub fn describe_unavailable(&self, mut nodes: BTreeSet<NodeId>) -> Vec<String> {
        nodes.retain(|node| self.problem_of(*node) != Some(MemberProblem::CatchingUp));
        self.describe_not_serving(nodes)
    }

    /// Like [`Self::describe_unavailable`], for a task that also waits for the nodes that are catching up.
    pub fn describe_not_serving(&self, nodes: BTreeSet<NodeId>) -> Vec<String> {
        let view = self.view();
        nodes.into_iter().filter_map(|node| Some(self.problem_of(node)?.describe(&view.name_of(node)))).collect()
    }

    fn problem_of(&self, node: NodeId) -> Option<MemberProblem> {
        let peer = self.peer(node);
        if !peer.is_connected() {
            return Some(MemberProblem::Down);
        }
        let storage = if node == self.id { self.replica.health_status() } else { peer.storage() };
        match storage {
            StorageHealth::Down => Some(MemberProblem::StorageDown),
            StorageHealth::CatchingUp => Some(MemberProblem::CatchingUp),
            _ => None,
        }
    }

    pub fn own_name(&self) -> NodeName {
        self.view().info().node.clone()
    }

    /// Returns the live value of a key in the local replica.
    pub async fn local_value(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, ServeError> {
        let storage_key = self.locator.locate(keyspace, key).storage_key;
        let state = self.replica.read_state(storage_key).await?;
        Ok(state.latest(self.env.expiry_ms()).and_then(|version| version.value.clone()))
    }

    /// Lets an atomic namespace use the reserve of the local store, and returns the bytes that the reserve has left.
    pub async fn open_reserve(&self, namespace: &Namespace) -> Result<u64, ServeError> {
        let Some(keyspace) = self.view().keyspace(namespace).cloned() else { return Ok(0) };
        self.replica.open_reserve(&keyspace).await
    }

    /// Returns the header of an atomic namespace's register in the local replica, which may be outdated.
    pub async fn register_header(&self, keyspace: &Keyspace) -> Result<RegisterHeader, ServeError> {
        let register = self.local_value(keyspace, &InternalKey::Register.key(&[])).await?;
        register.as_ref().map_or_else(|| Ok(RegisterHeader::default()), RegisterHeader::decode)
    }
}
