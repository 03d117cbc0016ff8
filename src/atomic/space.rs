//! Finds out which changes the owners of a namespace have room for, and delays those that would outpace eviction.
//!
//! A chosen change must be stored, so an owner that is out of memory still takes its record for as long as it can. The
//! sequencer rejects new data instead. Gossip reports only full disks, and keeps doing so for a while after they have
//! recovered, so the sequencer also asks the owners.
//!
//! A full store rejects the register like any other value. If no majority has space, the sequencer therefore opens the
//! reserves of the owners before each batch, and admits only the removals that fit into them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::meter::quantity;
use dynamomini_coordinator::{Coordinator, consensus, has_quorums, policy};
use dynamomini_membership::members::peer::PeerState;
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::types::{Namespace, NodeId};
use dynamomini_placement::view::ClusterView;
use dynamomini_storage::Health;
use dynamomini_wire::atomic::{Bundle, Transaction};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Request};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::limits;
use crate::storage::Place;

/// The time between two polls of the owners, while the namespace is in use.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The space that a batch needs apart from its transactions, for the records of their sessions and for expired keys.
const BATCH_OVERHEAD: usize = 1024;

/// The changes that the owners of a namespace can store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Space {
    #[default]
    Available,
    /// Only changes that add nothing.
    OutOfMemory,
    /// Only changes that add nothing, up to this size in total.
    Reserve(usize),
    /// No changes, because the register cannot be written. A failed attempt would block reads too.
    Full,
}

impl Space {
    pub(super) fn error() -> ServeError {
        ServeError::store_full("too many owners of the atomic namespace reject writes")
    }

    /// Returns the error for a removal that does not fit into the reserve.
    pub(super) fn reserve_error(bytes: usize) -> ServeError {
        ServeError::store_full(&format!(
            "the owners of the atomic namespace have room for a change of {}; remove less at a time",
            quantity::bytes(bytes as u64)
        ))
    }

    /// Returns the space of a batch whose register still holds `unapplied_bytes` of earlier changes. Reads alone never use
    /// the reserve.
    pub(super) fn for_batch(self, may_remove: bool, unapplied_bytes: usize) -> Self {
        let Self::Reserve(bytes) = self else { return self };
        let left = bytes.checked_sub(unapplied_bytes + BATCH_OVERHEAD).filter(|_| may_remove);
        coverage::reached_if(left.is_some(), Branch::AtomicReserveUsed);
        left.map_or(Self::Full, Self::Reserve)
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
        let majority = consensus::majority(view, policy, owners);
        // An owner that is down has no space to offer. If a majority is down, the batch fails for that reason instead.
        let is_up = |node: &NodeId| *node == base.id || !base.peer(*node).state().has_failed();
        let can_commit = has_quorums(owners, majority, is_up);
        let has_majority = |has_space: &(dyn Fn(&NodeId) -> bool + Sync)| {
            has_quorums(owners, majority, |node| (is_up(node) || !can_commit) && has_space(node))
        };
        let response = |node: &NodeId| self.responses.lock().get(node).copied();
        let is_writable = |node: &NodeId| {
            if *node == base.id {
                !matches!(base.replica.health(), Health::ReadOnly { .. })
            } else {
                !base.peer(*node).is_read_only() || response(node) == Some(false)
            }
        };
        let is_full =
            |node: &NodeId| if *node == base.id { base.replica.is_full() } else { response(node) == Some(true) };
        let known_space = || {
            if !has_majority(&is_writable) {
                Space::Full
            } else if has_majority(&|node| is_writable(node) && !is_full(node)) {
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
        let space = known_space();
        if space != Space::Full {
            return space;
        }

        // The batch may fill an owner that still has space, so that owner needs its reserve too.
        let reserves = Box::pin(open_reserves(base, &place.namespace, owners.iter().collect())).await;
        let is_available = |bytes: &u64| {
            has_majority(&|node| is_writable(node) || reserves.get(node).is_some_and(|reserve| reserve >= bytes))
        };
        // Each change is stored twice, in the register and as a record.
        let bytes = reserves.values().copied().filter(is_available).max();
        bytes.map_or(Space::Full, |bytes| Space::Reserve(usize::try_from(bytes / 2).unwrap_or(usize::MAX)))
    }
}

/// Opens the reserves of owners, and returns the bytes that each has left. An owner that fails to respond has no
/// reserve.
async fn open_reserves(base: &Coordinator, namespace: &Namespace, nodes: Vec<NodeId>) -> BTreeMap<NodeId, u64> {
    let reserves = join_all(nodes.iter().map(|node| open_reserve(base, namespace, *node))).await;
    nodes.into_iter().zip(reserves).filter_map(|(node, bytes)| Some((node, bytes?))).collect()
}

async fn open_reserve(base: &Coordinator, namespace: &Namespace, node: NodeId) -> Option<u64> {
    if node == base.id {
        return timeout(base.timeouts.replica, base.open_reserve(namespace)).await.ok()?.ok();
    }
    if base.peer(node).state() != PeerState::Responsive {
        return None;
    }
    let options = CallOptions::internal(base.timeouts.replica);
    match base.peers.request(node, Request::OpenStoreReserve(namespace.clone()), options).await {
        Ok(Reply::StoreReserve(bytes)) => Some(bytes),
        _ => None,
    }
}

async fn poll(base: Arc<Coordinator>, nodes: Vec<NodeId>, responses: Responses) {
    let options = CallOptions::internal(base.timeouts.replica);
    let replies = join_all(nodes.iter().map(|node| base.peers.request(*node, Request::IsFull, options))).await;
    let response = |(node, reply)| if let Ok(Reply::IsFull(is_full)) = reply { Some((node, is_full)) } else { None };
    *responses.lock() = nodes.into_iter().zip(replies).filter_map(response).collect();
}

/// Delays a bundle that may add data for as long as this node is behind with evicting from its namespace.
pub(super) async fn wait_for_evictions(coordinator: &Coordinator, place: &Place, bundle: &Bundle, deadline: Instant) {
    let is_behind = || coordinator.replica.is_eviction_behind(&place.register.storage_key.key);
    let may_add = |(transaction, _): &(Transaction, u64)| match transaction {
        Transaction::Commands { may_write, .. } => *may_write,
        Transaction::Put(_, write) => write.value.is_some(),
        Transaction::Native(request) => request.changes().iter().any(|change| change.value.is_some()),
        other => matches!(other, Transaction::KeyCommand(..) | Transaction::Once { .. }),
    };
    if !is_behind() || bundle.wait.is_some() || !bundle.transactions.iter().any(may_add) {
        return;
    }
    coverage::reached(Branch::AtomicWriteDelayed);

    // The transaction with the earliest deadline must keep most of its time.
    let lead_ms = bundle.transactions.iter().map(|(_, lead_ms)| *lead_ms).max().unwrap_or_default();
    let remaining = deadline.saturating_duration_since(Instant::now()).saturating_sub(Duration::from_millis(lead_ms));
    let until = Instant::now() + limits::EVICTION_WAIT_MAX.min(remaining / 4);
    while is_behind() && Instant::now() < until {
        sleep(limits::EVICTION_POLL_INTERVAL).await;
    }
}
