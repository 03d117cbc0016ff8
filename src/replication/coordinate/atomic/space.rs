//! Finds out which changes the owners of a namespace have room for.
//!
//! A chosen change must be stored, so an owner that is out of memory still takes its record for as long as it can. The
//! sequencer rejects new data instead. Gossip reports only full disks, and keeps doing so for a while after they have
//! recovered, so the sequencer also asks the owners.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::membership::members::peer::PeerState;
use crate::membership::members::peers::CallOptions;
use crate::model::types::NodeId;
use crate::placement::view::ClusterView;
use crate::replication::coordinate::atomic::storage::Place;
use crate::replication::coordinate::{Coordinator, consensus, has_quorums, policy};
use crate::storage::Health;
use crate::wire::error::ServeError;
use crate::wire::rpc::{Reply, Request};

/// The time between two polls of the owners, while the namespace is in use.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The changes that the owners of a namespace can store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Space {
    #[default]
    Available,
    /// Only changes that add nothing.
    OutOfMemory,
    /// No changes, because the register cannot be written. A failed attempt would block reads too.
    Full,
}

impl Space {
    pub(super) fn error() -> ServeError {
        ServeError::store_full("too many owners of the atomic namespace reject writes")
    }
}

/// Whether each of the other owners that responded to the last poll has rejected new keys.
type Responses = Arc<Mutex<BTreeMap<NodeId, bool>>>;

/// A sequencer's knowledge of the owners' space.
#[derive(Default)]
pub(super) struct SpaceMonitor {
    responses: Responses,
    polled_at: Option<Instant>,
}

impl SpaceMonitor {
    /// Returns the changes that a majority of the owners can store.
    pub(super) async fn check(&mut self, base: &Arc<Coordinator>, place: &Place, view: &ClusterView) -> Space {
        let Ok(policy) = policy(view, &place.namespace) else { return Space::Available };
        let owners = place.owners(view);
        let majority = consensus::majority(view, &place.namespace, policy, owners);
        let known_space = || {
            let responses = self.responses.lock();
            let is_writable = |node: &NodeId| {
                if *node == base.id {
                    !matches!(base.replica.health(), Health::ReadOnly { .. })
                } else {
                    !base.peer(*node).is_read_only() || responses.get(node) == Some(&false)
                }
            };
            let is_full = |node: &NodeId| {
                if *node == base.id { base.replica.is_full() } else { responses.get(node) == Some(&true) }
            };
            if !has_quorums(owners, majority, is_writable) {
                Space::Full
            } else if has_quorums(owners, majority, |node| is_writable(node) && !is_full(node)) {
                Space::Available
            } else {
                Space::OutOfMemory
            }
        };

        if self.polled_at.is_none_or(|at| at.elapsed() >= POLL_INTERVAL) {
            self.polled_at = Some(Instant::now());
            let others = owners
                .iter()
                .filter(|node| *node != base.id && base.peer(*node).state() == PeerState::Responsive)
                .collect();
            let poll = poll(base.clone(), others, self.responses.clone());
            // Wait for the poll if old responses would reject the batch, or could contradict gossip about a full disk.
            let has_full_disk = owners.iter().any(|node| base.peer(node).is_read_only());
            if known_space() == Space::Available && !has_full_disk {
                base.env.spawn("atomic-poll", poll)
            } else {
                poll.await
            }
        }
        known_space()
    }
}

async fn poll(base: Arc<Coordinator>, nodes: Vec<NodeId>, responses: Responses) {
    let options = CallOptions::internal(base.timeouts.replica);
    let replies = join_all(nodes.iter().map(|node| base.peers.request(*node, Request::IsFull, options))).await;
    let response = |(node, reply)| if let Ok(Reply::IsFull(is_full)) = reply { Some((node, is_full)) } else { None };
    *responses.lock() = nodes.into_iter().zip(replies).filter_map(response).collect();
}
