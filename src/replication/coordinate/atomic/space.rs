//! Finds out which changes the owners of a namespace have room for.
//!
//! A chosen change must be stored, so an owner that is out of memory still takes its record for as long as it can. The
//! sequencer rejects new data instead. Gossip reports only full disks, so it asks the owners about their memory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::membership::members::peers::CallOptions;
use crate::model::types::NodeId;
use crate::placement::view::ClusterView;
use crate::replication::coordinate::atomic::storage::Place;
use crate::replication::coordinate::{Coordinator, consensus, has_quorums, policy};
use crate::replication::replica::storage_error;
use crate::storage::{Health, StoreError};
use crate::wire::rpc::{Reply, Request, ServeError};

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
        storage_error(&StoreError::Full("too many owners of the atomic namespace reject writes".to_owned()))
    }
}

/// A sequencer's knowledge of the owners' memory.
#[derive(Default)]
pub(super) struct SpaceMonitor {
    /// The other owners that rejected new keys at the last poll.
    full: Arc<Mutex<BTreeSet<NodeId>>>,
    polled_at: Option<Instant>,
}

impl SpaceMonitor {
    /// Returns the changes that a majority of the owners can store.
    pub(super) async fn check(&mut self, base: &Arc<Coordinator>, place: &Place, view: &ClusterView) -> Space {
        let (Ok(policy), owners) = (policy(view, &place.namespace), place.owners(view)) else {
            return Space::Available;
        };
        let majority = consensus::majority(view, &place.namespace, policy, owners);
        let is_writable = |node: &NodeId| match *node == base.id {
            true => !matches!(base.replica.health(), Health::ReadOnly { .. }),
            false => !base.peer(*node).is_read_only(),
        };
        if !has_quorums(owners, majority, is_writable) {
            return Space::Full;
        }
        let has_memory = |full: &Mutex<BTreeSet<NodeId>>| {
            let is_full =
                |node: &NodeId| if *node == base.id { base.replica.is_full() } else { full.lock().contains(node) };
            has_quorums(owners, majority, |node| is_writable(node) && !is_full(node))
        };

        if self.polled_at.is_none_or(|at| at.elapsed() >= POLL_INTERVAL) {
            self.polled_at = Some(Instant::now());
            let others = owners.iter().filter(|node| *node != base.id && base.peer(*node).is_responsive()).collect();
            let poll = poll(base.clone(), others, self.full.clone());
            // Outdated knowledge may admit a batch, but must not reject one.
            if has_memory(&self.full) { base.env.spawn("atomic-poll", poll) } else { poll.await }
        }
        if has_memory(&self.full) { Space::Available } else { Space::OutOfMemory }
    }
}

async fn poll(base: Arc<Coordinator>, nodes: Vec<NodeId>, full: Arc<Mutex<BTreeSet<NodeId>>>) {
    let options = CallOptions::internal(base.timeouts.replica);
    let replies = join_all(nodes.iter().map(|node| base.peers.request(*node, Request::IsFull, options))).await;
    let is_full = |(node, reply)| matches!(reply, Ok(Reply::IsFull(true))).then_some(node);
    *full.lock() = nodes.into_iter().zip(replies).filter_map(is_full).collect();
}
