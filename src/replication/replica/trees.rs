//! This node's hash trees, shared by the write loop, which keeps them, and anti-entropy, which compares them.
//!
//! The lock is held for the arithmetic of one batch or one page, never while anything is waited for. What the trees are
//! is [`crate::replication::merkle`]'s; this knows which namespace has how many copies, and reads records no further than their
//! digests.
//!
//! The bookkeeping for garbage collection is arranged by tree and sees the same batches, so it shares the lock.

pub(crate) mod file;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::model::hash::ClusterHash;
use crate::model::record::{self, Lifetime, RecordError};
use crate::model::types::{Copies, Epoch, Namespace, PartitionId};
use crate::placement::view::ClusterView;
use crate::replication::merkle::{Forest, PendingBatch, RecordChange, ScannedRecord, Shape};
use crate::replication::replica::batch::Changed;
use crate::replication::replica::errors::leaves_open;
use crate::replication::replica::garbage::{Garbage, NEVER};
use crate::replication::replica::stored::Before;
use crate::storage::{StorageKey, StoreError};
use crate::wire::sync::TreeId;

/// How long a partition in which damage was met is left alone if more is met: reading it again takes a while, and its
/// repair, too.
const SUSPECT_REST: Duration = Duration::from_secs(60);
/// How long a batch whose outcome is unknown may still take effect.
const UNKNOWN_OUTCOME_TIMEOUT: Duration = Duration::from_secs(60);

/// The trees of this node.
#[derive(Debug)]
pub(crate) struct Trees {
    hash: ClusterHash,
    state: Mutex<State>,
    /// Signals that the expiry queue is no longer empty.
    expiry_queued: Notify,
}

#[derive(Debug)]
struct State {
    forest: Forest,
    /// The copies of each namespace, sorted by name.
    copies: Vec<(Namespace, Copies)>,
    /// When damage was last met.
    suspected: BTreeMap<PartitionId, Instant>,
    garbage: Garbage,
    /// The last time that a batch ended with an unknown outcome.
    unknown_outcome: Option<Instant>,
}

impl Trees {
    /// Trees of a storage that nothing is known of yet.
    pub(crate) fn new(view: &ClusterView, epoch: Epoch) -> Self {
        let forest = Forest::new(*view.hash(), view.partitions(), epoch);
        let state = State {
            forest,
            copies: copies(view),
            suspected: BTreeMap::new(),
            garbage: Garbage::default(),
            unknown_outcome: None,
        };
        Self { hash: *view.hash(), state: Mutex::new(state), expiry_queued: Notify::new() }
    }

    /// Goes on with another description of the cluster, before anything works by it. Where a namespace is to have
    /// another number of copies, or has it now, or partitions were cut, all trees are made anew.
    pub(crate) fn follow(&self, view: &ClusterView) {
        let mut state = self.lock();
        let next = copies(view);
        if state.copies != next {
            state.copies = next;
            state.forest.clear();
            state.garbage.reset();
        }
        if state.forest.partitions() != view.partitions() {
            state.forest.repartition(view.partitions());
            state.garbage.reset();
        }
    }

    /// The partition of a stored key, as the trees have them.
    pub(crate) fn partition_of(&self, key: &[u8]) -> PartitionId {
        let partitions = self.lock().forest.partitions();
        record::position(&self.hash, key).map_or(PartitionId::NONE, |position| partitions.of(position))
    }

    /// The copies of each namespace, as the trees are arranged by them.
    pub(crate) fn copies(&self) -> Vec<(Namespace, Copies)> {
        self.lock().copies.clone()
    }

    /// The shape of all trees.
    pub(crate) fn shape(&self) -> Shape {
        self.lock().forest.shape()
    }

    /// Announces a batch to the trees before it is stored.
    pub(crate) fn begin(&self, epoch: Epoch, changed: Vec<Changed>, wall_ms: u64) -> Landing<'_> {
        let mut state = self.state.lock();
        let mut changes = Vec::with_capacity(changed.len());
        let mut mortal = Vec::new();
        for changed in changed {
            let Some(change) = state.change(&self.hash, &changed) else { continue };
            if change.old != change.new || !change.readable {
                let tree = TreeId { partition: state.forest.partitions().of(change.position), copies: change.copies };
                state.garbage.announce(tree, changed.lifetime.map_or(NEVER, |lifetime| lifetime.dead_at));
                let lifetime = changed.lifetime.filter(|lifetime| lifetime.dead_at != NEVER);
                mortal.extend(lifetime.map(|lifetime| (tree, changed.storage_key, lifetime)));
            }
            changes.push(change);
        }

        let flight = state.forest.begin(epoch, changes);
        drop(state);
        Landing { trees: self, flight: Some(flight), mortal, wall_ms }
    }

    /// Gives access to the bookkeeping for garbage collection.
    pub(crate) fn garbage<T>(&self, access: impl FnOnce(&mut Garbage) -> T) -> T {
        access(&mut self.state.lock().garbage)
    }

    /// Starts tracking writes for a round of garbage collection. Returns `false` if an earlier batch could still take
    /// effect unnoticed.
    pub(crate) fn open_window(&self, token: u64) -> bool {
        let mut state = self.state.lock();
        let is_settled = state.unknown_outcome.is_none_or(|at| at.elapsed() >= UNKNOWN_OUTCOME_TIMEOUT);
        if is_settled {
            state.garbage.open_window(token);
        }
        is_settled
    }

    /// Queues those of the records for stripping whose values are large and expire soon.
    pub(crate) fn queue_expiries<'a>(&self, records: impl Iterator<Item = (&'a StorageKey, Lifetime)>, now_ms: u64) {
        let mut state = self.state.lock();
        for (key, lifetime) in records {
            if state.garbage.queue_expiry(key, lifetime, now_ms) {
                self.expiry_queued.notify_one();
            }
        }
    }

    /// Waits until a record enters the empty expiry queue.
    pub(crate) async fn expiry_queued(&self) {
        self.expiry_queued.notified().await;
    }

    /// Learns that a record of this partition cannot be read: the tree may claim what cannot be served.
    pub(crate) fn suspect(&self, partition: PartitionId) {
        let mut state = self.lock();
        let resting = state.suspected.get(&partition).is_some_and(|at| at.elapsed() < SUSPECT_REST);
        if !resting {
            state.suspected.retain(|_, at| at.elapsed() < SUSPECT_REST);
            state.suspected.insert(partition, Instant::now());
            state.forest.invalidate(partition);
        }
    }

    /// The root of a tree; `None` while its partition is not known.
    pub(crate) fn root(&self, tree: TreeId) -> Option<u128> {
        self.lock().forest.tree(tree.partition, tree.copies).map(|tree| tree.root())
    }

    /// Sums inside a tree; `None` while its partition is not known, and for nodes that do not exist.
    pub(crate) fn sums(&self, tree: TreeId, level: u32, nodes: &[u32]) -> Option<Vec<u128>> {
        self.lock().forest.tree(tree.partition, tree.copies)?.sums(level, nodes)
    }

    /// Works with the forest itself.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Forest) -> T) -> T {
        work(&mut self.lock().forest)
    }

    /// What the trees count of a record read from the storage, with the error when it cannot be read. `None` for a
    /// record of a namespace that the cluster does not have.
    pub(crate) fn item(
        &self,
        copies: &[(Namespace, Copies)],
        key: &Bytes,
        record: &Bytes,
    ) -> Option<(ScannedRecord, Option<RecordError>)> {
        let number = copies_of(copies, key)?;
        let (digest, error) = match record::check(&self.hash, key, record) {
            // What a later version of the program wrote is whole.
            Ok(()) | Err(RecordError::UnknownFormat(_)) => (record::digest(record), None),
            Err(error) => (None, Some(error)),
        };
        Some((ScannedRecord { key: key.clone(), copies: number, digest }, error))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    /// Notes that it is unknown whether a batch was stored.
    fn unknown_outcome(&mut self, flight: &PendingBatch) {
        self.forest.outcome_unknown(flight);
        self.garbage.close_window();
        self.unknown_outcome = Some(Instant::now());
    }

    fn change(&self, hash: &ClusterHash, changed: &Changed) -> Option<RecordChange> {
        let Changed { ref storage_key, before, after, .. } = *changed;
        let name = record::namespace_of(&storage_key.key)?;
        let copies = copies_of_namespace(&self.copies, name)?;
        let position = hash.position_in(name, &storage_key.key[name.len() + 1..]);

        let old = match before {
            Before::Digest(digest) => Some(digest),
            Before::Nothing | Before::Unreadable => None,
        };
        let readable = before != Before::Unreadable;
        Some(RecordChange { position, key: storage_key.key.clone(), copies, old, new: after, readable })
    }
}

fn copies(view: &ClusterView) -> Vec<(Namespace, Copies)> {
    view.copies_of_each().map(|(name, copies)| (name.clone(), copies)).collect()
}

/// The copies of a stored key's namespace.
pub(crate) fn copies_of(copies: &[(Namespace, Copies)], key: &[u8]) -> Option<Copies> {
    copies_of_namespace(copies, record::namespace_of(key)?)
}

fn copies_of_namespace(copies: &[(Namespace, Copies)], name: &str) -> Option<Copies> {
    let at = copies.binary_search_by(|(namespace, _)| namespace.as_str().cmp(name)).ok()?;
    Some(copies[at].1)
}

/// A batch on its way into the storage. Dropped without an outcome, it is in doubt.
#[derive(Debug)]
pub(crate) struct Landing<'a> {
    trees: &'a Trees,
    flight: Option<PendingBatch>,
    /// The records of the batch that are dead or will expire.
    mortal: Vec<(TreeId, StorageKey, Lifetime)>,
    wall_ms: u64,
}

impl Landing<'_> {
    /// Tells the trees what became of it.
    pub(crate) fn end(mut self, written: &Result<(), StoreError>) {
        let Some(flight) = self.flight.take() else { return };
        let mut state = self.trees.state.lock();
        match written {
            Ok(()) => state.forest.stored(&flight),
            Err(error) if leaves_open(error) => state.unknown_outcome(&flight),
            Err(_) => return state.forest.rejected(&flight),
        }

        self.mortal.iter().for_each(|(tree, _, lifetime)| state.garbage.stored(*tree, lifetime.dead_at));
        drop(state);
        if !self.mortal.is_empty() {
            self.trees.queue_expiries(self.mortal.iter().map(|(_, key, lifetime)| (key, *lifetime)), self.wall_ms);
        }
    }
}

impl Drop for Landing<'_> {
    fn drop(&mut self) {
        if let Some(flight) = self.flight.take() {
            self.trees.lock().unknown_outcome(&flight);
        }
    }
}
