//! Stops the new keys of caches while any of their owners is short of memory.
//!
//! A replica stores the keys that other nodes have admitted, and evicting them leaves tombstones. The other nodes must
//! therefore stop, or the caches would take the memory that the replica has left for the other namespaces.

use std::time::Duration;

use dynamomini_common::env::track;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::hash::ClusterHash;
use dynamomini_transport::Identity;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::Request;
use tokio::time::Instant;

use crate::tracked;

/// The shortest time between two announcements, and their timeout.
const INTERVAL: Duration = Duration::from_secs(1);
/// The time for which an announcement applies. It covers the gap if the next announcement is late.
const LIFETIME: Duration = Duration::from_secs(4);

/// The announcements of this node.
#[derive(Default)]
pub(super) struct Announcer {
    sent_at: Option<Instant>,
}

impl Announcer {
    /// Notifies the connected members if this node is short of memory.
    pub(super) fn poll(&mut self, base: &NodeHandles) {
        if !base.replica.is_memory_low() || self.sent_at.is_some_and(|at| at.elapsed() < INTERVAL) {
            return;
        }
        self.sent_at = Some(Instant::now());
        for member in base.view().others() {
            if base.peer(member).is_link_up() {
                let peers = base.peers.clone();
                base.env.spawn("quota/memory-low", async move {
                    let reply = peers.request(member, Request::MemoryLow, CallOptions::internal(INTERVAL)).await;
                    track("announce that memory is low", member, &reply);
                });
            }
        }
    }
}

/// Records that a peer is short of memory.
pub fn on_memory_low(base: &NodeHandles, from: &Identity) -> Result<(), ServeError> {
    let Identity::Node(name) = from else { return Err(ServeError::Forbidden(format!("{from} is not a node"))) };
    let until = Instant::now() + LIFETIME;
    for owned in tracked(ClusterHash::node_id(name), &base.view()) {
        base.replica.usage().set_owner_short(&owned, until);
    }
    Ok(())
}
