//! Tracks the partitions that a sequencer may read from its own store, instead of from a majority.
//!
//! A partition is *complete* if the local store has every change in it that the sequencer's copy of the register lacks.
//!
//! - It becomes complete when its hash tree equals those of a majority of the owners. That comparison is a majority read
//!   of all of its records, in which the owners send only a digest.
//! - It stays complete for as long as each change that leaves the register reaches the local store, the store loses
//!   nothing, and this node remains an owner. An engine fails a read that would miss a lost record, and renews its epoch.
//! - It is never complete while the store reports that it may be losing data.
//!
//! Like the cache of records, this knowledge is valid only while no other sequencer changes the register. The end of
//! every batch verifies that.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_coordinator::{Coordinator, consensus, keyspace};
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::Access;
use dynamomini_membership::members::peers::{CallOptions, PeerError, unexpected};
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Epoch, Namespace, NodeId, PartitionId, Partitions, TraceId};
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::locator::Owners;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Request};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::time::Instant;

use crate::limits;

/// The bounds of the time between two comparisons. Writes in flight make trees differ, so several may be necessary.
const INTERVAL_MIN: Duration = Duration::from_millis(250);
const INTERVAL_MAX: Duration = Duration::from_secs(8);
/// The number of loads from which a comparison is worth its messages. An occasional command needs only one load.
const LOADS_MIN: usize = 2;
/// The time that an owner gets for its roots, in replica timeouts. No command waits for them.
const ROOTS_TIMEOUTS: u32 = 4;

/// Receives a message once the local store has some changes, and is closed if storing them has failed.
pub(super) type LocalAck = mpsc::Receiver<()>;

/// A sequencer's knowledge of its own store.
pub(super) struct Completeness {
    coordinator: Arc<Coordinator>,
    keyspace: Keyspace,
    namespace: Namespace,
    /// The position of the register, whose owners also own every other key.
    position: u64,
    state: Mutex<State>,
}

struct State {
    /// The number of times that the knowledge was discarded. A read or comparison that spans such a time is invalid.
    generation: u64,
    store: StoreIdentity,
    layout: u64,
    partition_count: Partitions,
    /// The state of each partition by index. The list is empty until the first comparison.
    partitions: Vec<PartitionState>,
    /// The changes that have left the register before the local store has acknowledged them.
    lagging: Vec<LocalAck>,
    loads: usize,
    compared_at: Option<Instant>,
    interval: Duration,
}

/// The values that change whenever the local store may have lost a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StoreIdentity {
    epoch: Epoch,
    loss_count: u64,
}

impl StoreIdentity {
    fn of(base: &NodeHandles) -> Self {
        Self { epoch: base.replica.epoch(), loss_count: base.replica.trees().loss_count() }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct PartitionState {
    is_complete: bool,
    /// The owners whose tree has equaled the local one under the current layout, as a bit mask of their indices. The
    /// local store only gains changes, so the owners need not match at the same time.
    matches: u64,
}

impl State {
    fn reset(&mut self) {
        let was_useful = self.partitions.iter().any(|partition| partition.is_complete);
        coverage::reached_if(was_useful, Branch::AtomicCompletenessLost);
        self.generation += 1;
        self.partitions.clear();
        // A majority has these changes, so the next comparison covers them.
        self.lagging.clear();
        self.interval = INTERVAL_MIN;
    }
}

/// The inputs of one comparison.
struct Comparison {
    view: Arc<ClusterView>,
    generation: u64,
    majority: Quorum,
    /// The partitions that are not complete.
    partitions: Vec<PartitionId>,
    peers: Vec<NodeId>,
}

impl Completeness {
    pub(super) fn new(coordinator: Arc<Coordinator>, namespace: Namespace, keyspace: Keyspace, position: u64) -> Self {
        let view = coordinator.view();
        let state = State {
            generation: 0,
            store: StoreIdentity::of(&coordinator),
            layout: view.version(),
            partition_count: view.partitions(),
            partitions: Vec::new(),
            lagging: Vec::new(),
            loads: 0,
            compared_at: None,
            interval: INTERVAL_MIN,
        };
        Self { coordinator, keyspace, namespace, position, state: Mutex::new(state) }
    }

    fn owners<'a>(&self, view: &'a ClusterView) -> Owners<'a> {
        Owners::at(view, &self.namespace, self.position)
    }

    /// Locks the state, and discards whatever the events since the last call have invalidated.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let store = StoreIdentity::of(&self.coordinator);
        let mut is_valid = std::mem::replace(&mut state.store, store) == store;

        let view = self.coordinator.view();
        if view.version() != state.layout {
            // In a layout that was skipped, this node may have given up its records.
            is_valid &= view.version() == state.layout + 1
                && view.partitions() == state.partition_count
                && self.owners(&view).read.contains(&self.coordinator.id);
            state.layout = view.version();
            state.partition_count = view.partitions();
            for partition in &mut state.partitions {
                partition.matches = 0;
            }
        }

        state.lagging.retain_mut(|ack| {
            let received = ack.try_recv();
            is_valid &= received != Err(TryRecvError::Disconnected);
            received == Err(TryRecvError::Empty)
        });
        if !is_valid {
            state.reset();
        }
        state
    }

    /// Returns a number that must be the same before and after a local read.
    pub(super) fn generation(&self) -> u64 {
        self.state().generation
    }

    /// Checks whether a partition may be read from the local store.
    pub(super) fn includes(&self, partition: PartitionId) -> bool {
        let state = self.state();
        let found = state.partition_count.index_of(partition).and_then(|index| state.partitions.get(index));
        state.lagging.is_empty() && found.is_some_and(|found| found.is_complete)
    }

    /// Discards the knowledge, because changes may have left the register without this sequencer.
    pub(super) fn reset(&self) {
        self.state().reset();
    }

    /// Records that changes are leaving the register.
    pub(super) fn on_applied(&self, ack: LocalAck) {
        self.state().lagging.push(ack);
    }

    /// Records that a batch has to read records. A listing reads many partitions, so it always justifies a comparison.
    pub(super) fn on_load(self: &Arc<Self>, has_listing: bool) {
        let mut state = self.state();
        state.loads = if has_listing { LOADS_MIN } else { LOADS_MIN.min(state.loads + 1) };
        drop(state);
        self.compare_if_due();
    }

    /// Starts comparing the partitions that are not complete, or discards the knowledge if the store may be losing data.
    /// The sequencer must have read the register, and calls this before each load.
    pub(super) fn compare_if_due(self: &Arc<Self>) {
        let coordinator = &self.coordinator;
        if coordinator.replica.may_lose_data() {
            self.reset();
            return;
        }
        let mut state = self.state();
        let now = Instant::now();
        if state.loads < LOADS_MIN || state.compared_at.is_some_and(|at| now < at + state.interval) {
            return;
        }
        state.compared_at = Some(now);
        if !state.partitions.is_empty() {
            state.interval = INTERVAL_MAX.min(2 * state.interval);
        }

        let view = coordinator.view();
        let Some(policy) = view.policy(&self.namespace) else { return };
        let owners = self.owners(&view);
        let majority = consensus::majority(&view, policy, owners)[0];
        let mut peers = owners.read.to_vec();
        peers.retain(|node| {
            let peer = coordinator.peer(*node);
            *node != coordinator.id && peer.accepts(Access::Read) && peer.is_link_up()
        });
        if view.version() != state.layout
            || !owners.read.contains(&coordinator.id)
            || !majority.is_met(owners.read, |node| *node == coordinator.id || peers.contains(node))
        {
            return;
        }

        let count = state.partition_count;
        state.partitions.resize(count.count() as usize, PartitionState::default());
        let mut partitions = Vec::new();
        for (partition, known) in count.iter().zip(&state.partitions) {
            if !known.is_complete {
                partitions.push(partition);
            }
        }
        if !partitions.is_empty() {
            let comparison = Comparison { view, generation: state.generation, majority, partitions, peers };
            coordinator.env.spawn("atomic-compare", self.clone().compare(comparison));
        }
    }

    async fn compare(self: Arc<Self>, comparison: Comparison) {
        let coordinator = &self.coordinator;
        let local_roots = || coordinator.replica.readable_roots(&self.keyspace, &comparison.partitions);
        // A node that is catching up or building its trees has nothing to compare.
        let Some(before) = local_roots().ok().filter(|roots| roots.iter().any(Option::is_some)) else { return };
        self.record_matches(&comparison, coordinator.id, &before, &before);

        let mut replies = FuturesUnordered::new();
        for node in &comparison.peers {
            let roots = self.request_roots(&comparison, *node);
            replies.push(async move { (*node, roots.await) });
        }
        while let Some((node, roots)) = replies.next().await {
            match roots {
                Ok(roots) => {
                    // A write that was in flight may be in the peer's tree, and by now in the local one too.
                    self.record_matches(&comparison, node, &roots, &before);
                    self.record_matches(&comparison, node, &roots, &local_roots().unwrap_or_default());
                }
                Err(error) => {
                    let namespace = &self.namespace;
                    tracing::debug!(%namespace, %node, %error, "failed to compare hash trees with an owner; will retry");
                }
            }
        }
    }

    async fn request_roots(&self, comparison: &Comparison, node: NodeId) -> Result<Vec<Option<u64>>, PeerError> {
        let deadline = Instant::now() + ROOTS_TIMEOUTS * self.coordinator.timeouts.replica;
        let options = CallOptions { trace: TraceId::NONE, deadline, layout: Some(comparison.view.version()) };
        let request = Request::PartitionRoots(self.namespace.clone(), comparison.partitions.clone());
        match self.coordinator.peers.send(node, request, options).await? {
            Reply::PartitionRoots(roots) if roots.len() == comparison.partitions.len() => Ok(roots),
            other => Err(unexpected(other)),
        }
    }

    /// Counts an owner for each partition in which its root equals a root that the local store has had.
    fn record_matches(&self, comparison: &Comparison, node: NodeId, roots: &[Option<u64>], local: &[Option<u64>]) {
        let mut state = self.state();
        if state.generation != comparison.generation || state.layout != comparison.view.version() {
            return;
        }
        let owners = self.owners(&comparison.view).read;
        let bit = |node: &NodeId| {
            let index = (0..u64::BITS).zip(owners).find(|(_, owner)| *owner == node);
            index.map_or(0, |(index, _)| 1_u64 << index)
        };
        for ((partition, root), local_root) in comparison.partitions.iter().zip(roots).zip(local) {
            if root.is_some()
                && root == local_root
                && let Some(index) = state.partition_count.index_of(*partition)
                && let Some(known) = state.partitions.get_mut(index)
            {
                let matches = known.matches | bit(&node);
                known.matches = matches;
                known.is_complete |= comparison.majority.is_met(owners, |owner| matches & bit(owner) != 0);
            }
        }
    }
}

/// Serves a sequencer's request for the roots of this node's hash trees.
pub fn serve(base: &NodeHandles, namespace: &Namespace, partitions: &[PartitionId]) -> Result<Reply, ServeError> {
    if partitions.len() > limits::PARTITIONS_MAX as usize {
        let text = format!("{} partitions in one request, the limit is {}", partitions.len(), limits::PARTITIONS_MAX);
        return Err(ServeError::Limit(text.into()));
    }
    base.replica.readable_roots(keyspace(&base.view(), namespace)?, partitions).map(Reply::PartitionRoots)
}
