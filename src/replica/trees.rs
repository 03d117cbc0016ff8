//! This node's hash trees. The write loops update them and anti-entropy compares them.
//!
//! [`crate::merkle`] defines the trees. A partition has one tree for each replica count in use, and this
//! module assigns each record to the tree for its namespace's replica count. Only the record's digest is needed. The
//! lock on the trees is held for one batch or one page, and never across an await.
//!
//! The same lock protects the bookkeeping for garbage collection, because that bookkeeping is also kept per tree and is
//! updated by the same batches.

pub mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::record::RecordError;
use dynamomini_model::types::{Copies, Epoch, PartitionId};
use dynamomini_placement::catalog::Catalog;
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_storage::StoreError;
use dynamomini_wire::sync::TreeId;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::batch::PlannedChange;
use crate::errors::{UNKNOWN_OUTCOME_TIMEOUT, is_uncertain};
use crate::garbage::{Garbage, NEVER};
use crate::merkle::{Forest, PendingBatch, ScannedRecord, Shape, TreeChange};
use crate::stored::PreviousRecord;
use crate::summary::Summaries;

/// The minimum time between two rebuilds of a partition's trees after corruption is found. It gives the previous
/// rebuild, and the repair that follows it, time to finish.
const REBUILD_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// The hash trees of this node.
#[derive(Debug)]
pub struct Trees {
    hash: ClusterHash,
    state: Mutex<TreesState>,
    /// The summaries of the partitions, which must adopt each view together with the trees.
    summaries: Arc<Summaries>,
}

/// The number of records that this node has written in an atomic namespace. The same number at two times means that no
/// such record has changed in between, except by garbage collection.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteCounts {
    /// The register, the before-images, and the records of sessions and clients.
    pub bookkeeping: u64,
    /// The user's keys, and the pages and roots of collections.
    pub user_data: u64,
    /// The pages and roots.
    pub pages: u64,
}

impl WriteCounts {
    fn count(&mut self, kind: Option<InternalKey>) {
        let is_page = kind.is_some_and(InternalKey::is_user_data);
        let is_user_data = is_page || kind.is_none();
        self.bookkeeping += u64::from(!is_user_data);
        self.user_data += u64::from(is_user_data);
        self.pages += u64::from(is_page);
    }
}

#[derive(Debug)]
struct TreesState {
    forest: Forest,
    /// The replica count of each keyspace, sorted by keyspace.
    copies: Vec<(Keyspace, Copies)>,
    /// The catalog that `copies` is based on.
    catalog: Arc<Catalog>,
    /// The keyspaces that are atomic, or about to become so.
    atomic: BTreeMap<Keyspace, WriteCounts>,
    /// The partitions in which corruption was found, and whose rebuild has to wait for [`REBUILD_INTERVAL_MIN`].
    suspected: BTreeSet<PartitionId>,
    /// The time at which each partition's trees were last discarded because of corruption.
    invalidated_at: BTreeMap<PartitionId, Instant>,
    garbage: Garbage,
    /// The last time that a batch ended with an unknown outcome.
    unknown_outcome: Option<Instant>,
    loss_count: u64,
}

impl Trees {
    /// Creates the trees for a store that has not been scanned yet.
    pub fn new(view: &ClusterView, epoch: Epoch) -> Self {
        let forest = Forest::new(*view.hash(), view.partitions(), epoch);
        let state = TreesState {
            forest,
            copies: copies(view),
            catalog: view.catalog().clone(),
            atomic: atomic_keyspaces(view, &BTreeMap::new()),
            suspected: BTreeSet::new(),
            invalidated_at: BTreeMap::new(),
            garbage: Garbage::default(),
            unknown_outcome: None,
            loss_count: 0,
        };
        Self { hash: *view.hash(), state: Mutex::new(state), summaries: Arc::new(Summaries::new(view, epoch)) }
    }

    pub(crate) fn summaries(&self) -> &Arc<Summaries> {
        &self.summaries
    }

    /// Adopts a new cluster view. Must be called before the view is used. If a replica count changed, a namespace was
    /// dropped or partitions were split, all trees are rebuilt.
    pub fn apply_view(&self, view: &ClusterView) {
        self.summaries.apply_view(view);
        let mut state = self.lock();
        let next = copies(view);
        // A keyspace that was just created has no records, because the write loop has rejected them until now.
        let may_have_records =
            |(keyspace, _): &&(Keyspace, Copies)| keyspace.is_configured() || state.catalog.accepts(keyspace.as_str());
        if !next.iter().filter(may_have_records).eq(&state.copies) {
            state.forest.clear();
            state.garbage.reset();
        }
        state.copies = next;
        state.atomic = atomic_keyspaces(view, &state.atomic);
        state.catalog = view.catalog().clone();
        if state.forest.partitions() != view.partitions() {
            state.forest.repartition(view.partitions());
            state.garbage.reset();
        }
    }

    /// Returns the partition of a namespaced key, according to the partition count that the trees currently use.
    pub fn partition_of(&self, key: &[u8]) -> PartitionId {
        let partitions = self.lock().forest.partitions();
        record::position(&self.hash, key).map_or(PartitionId::NONE, |position| partitions.of(position))
    }

    /// Returns the tree of a namespaced key, or `None` if its namespace does not exist.
    pub(crate) fn tree_of(&self, key: &[u8]) -> Option<TreeId> {
        let copies = copies_of(&self.lock().copies, key)?;
        Some(TreeId { partition: self.partition_of(key), copies })
    }

    /// Returns the tree that covers the keys with a prefix in a partition.
    pub(super) fn tree_in(&self, partition: PartitionId, prefix: &[u8]) -> Option<TreeId> {
        Some(TreeId { partition, copies: copies_of(&self.lock().copies, prefix)? })
    }

    /// Checks whether a namespaced key belongs to an atomic namespace.
    pub(super) fn is_atomic(&self, key: &[u8]) -> bool {
        record::keyspace_of(key).is_some_and(|name| self.lock().atomic.contains_key(name))
    }

    /// Returns the writes of an atomic namespace. They include the batches that are still being stored.
    pub fn write_counts(&self, keyspace: &Keyspace) -> Option<WriteCounts> {
        let mut state = self.lock();
        let has_unknown_outcome = state.unknown_outcome.is_some_and(|at| at.elapsed() < UNKNOWN_OUTCOME_TIMEOUT);
        let counts = state.atomic.get_mut(keyspace)?;
        let current = *counts;
        // A batch with an unknown outcome may still take effect, so the next call must report a change.
        if has_unknown_outcome {
            counts.count(Some(InternalKey::Register));
            counts.count(Some(InternalKey::Page));
        }
        Some(current)
    }

    /// Returns the catalog that decides which keyspaces accept writes. The trees cover every existing keyspace that
    /// this catalog accepts.
    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.lock().catalog.clone()
    }

    /// Returns the replica count that the trees currently assume for each keyspace.
    pub fn copies(&self) -> Vec<(Keyspace, Copies)> {
        self.lock().copies.clone()
    }

    pub fn shape(&self) -> Shape {
        self.lock().forest.shape()
    }

    /// Announces a batch to the trees before it is stored.
    pub(crate) fn begin(&self, epoch: Epoch, changed: &[PlannedChange]) -> TreeUpdate<'_> {
        let mut state = self.state.lock();
        let mut changes = Vec::with_capacity(changed.len());
        let mut dying = Vec::new();
        for changed in changed {
            let Some(change) = state.change(&self.hash, changed) else { continue };
            state.loss_count += u64::from(!change.readable);
            if change.old != change.new || !change.readable {
                let tree = TreeId { partition: state.forest.partitions().of(change.position), copies: change.copies };
                if change.new.is_some() {
                    state.count_write(&change.key);
                }
                state.garbage.announce(tree, changed.dead_at());
                if changed.dead_at() != NEVER {
                    dying.push((tree, changed.dead_at()));
                }
            }
            changes.push(change);
        }

        let batch = state.forest.begin(epoch, changes);
        drop(state);
        TreeUpdate { trees: self, batch: Some(batch), dying }
    }

    /// Gives access to the bookkeeping for garbage collection.
    pub fn garbage<T>(&self, access: impl FnOnce(&mut Garbage) -> T) -> T {
        access(&mut self.state.lock().garbage)
    }

    /// Starts tracking writes for a round of garbage collection. Returns `false` if a recent batch had an unknown
    /// outcome, because that batch could still take effect without being tracked.
    pub fn open_window(&self, token: u64) -> bool {
        let mut state = self.state.lock();
        let can_open = state.unknown_outcome.is_none_or(|at| at.elapsed() >= UNKNOWN_OUTCOME_TIMEOUT);
        if can_open {
            state.garbage.open_window(token);
        }
        can_open
    }

    /// Marks a partition for a rebuild after an unreadable record was found, because the partition's tree may include a
    /// record that cannot be served. If the partition was rebuilt recently, [`Self::invalidate_suspected`] starts the
    /// rebuild later.
    pub fn suspect(&self, partition: PartitionId) {
        let mut state = self.lock();
        if state.suspected.insert(partition) {
            state.invalidate_suspected();
        }
    }

    /// Discards the trees of the suspected partitions whose rebuild is due.
    pub fn invalidate_suspected(&self) {
        self.lock().invalidate_suspected();
    }

    /// Returns the root hash of a tree, or `None` if its partition has not been built.
    pub(crate) fn root(&self, tree: TreeId) -> Option<u128> {
        self.lock().forest.tree(tree.partition, tree.copies).map(|tree| tree.root())
    }

    /// Returns half of the root hash of each partition's tree that holds a keyspace. A tree that has not been built, or
    /// that omits a corrupt record, has none.
    pub(super) fn intact_roots(&self, keyspace: &Keyspace, partitions: &[PartitionId]) -> Vec<Option<u64>> {
        let state = self.lock();
        let copies = copies_of_keyspace(&state.copies, keyspace.as_str());
        let root = |partition: &PartitionId| {
            let copies = copies.filter(|copies| !state.forest.omits_records(*partition, *copies))?;
            u64::try_from(state.forest.tree(*partition, copies)?.root() >> u64::BITS).ok()
        };
        partitions.iter().map(root).collect()
    }

    /// Returns the number of times that the store may have lost a record without starting a new epoch, as it does when a
    /// corrupt record is replaced.
    pub fn loss_count(&self) -> u64 {
        self.lock().loss_count
    }

    pub fn count_loss(&self) {
        self.lock().loss_count += 1;
    }

    /// Returns the hashes of tree nodes, or `None` if the partition has not been built or a node does not exist.
    pub fn sums(&self, tree: TreeId, level: u32, nodes: &[u32]) -> Option<Vec<u128>> {
        self.lock().forest.tree(tree.partition, tree.copies)?.sums(level, nodes)
    }

    /// Runs a closure with the forest locked.
    pub fn with<T>(&self, work: impl FnOnce(&mut Forest) -> T) -> T {
        work(&mut self.lock().forest)
    }

    /// Converts a stored record to an item for a hash tree. If the record is unreadable, the error is returned along
    /// with the item. Returns `None` if the record's namespace does not exist.
    pub fn item(
        &self,
        copies: &[(Keyspace, Copies)],
        key: &Bytes,
        record: &Bytes,
    ) -> Option<(ScannedRecord, Option<RecordError>)> {
        let key_copies = copies_of(copies, key)?;
        let (digest, error) = match record::check(&self.hash, key, record) {
            // A record in a newer release's format is intact.
            Ok(()) | Err(RecordError::UnknownFormat(_)) => (record::digest(record), None),
            Err(error) => (None, Some(error)),
        };
        Some((ScannedRecord { key: key.clone(), copies: key_copies, digest }, error))
    }

    fn lock(&self) -> MutexGuard<'_, TreesState> {
        self.state.lock()
    }
}

impl TreesState {
    fn invalidate_suspected(&mut self) {
        let Self { forest, suspected, invalidated_at, .. } = self;
        invalidated_at.retain(|_, at| at.elapsed() < REBUILD_INTERVAL_MIN);
        suspected.retain(|partition| {
            if invalidated_at.contains_key(partition) {
                // A rebuild that has yet to begin will find the corrupt record anyway.
                return forest.is_known(*partition) || forest.scanned_partition() == Some(*partition);
            }
            invalidated_at.insert(*partition, Instant::now());
            forest.invalidate(*partition);
            false
        });
    }

    fn count_write(&mut self, key: &[u8]) {
        if !self.atomic.is_empty()
            && let Some(counts) = record::keyspace_of(key).and_then(|name| self.atomic.get_mut(name))
        {
            counts.count(record::internal_kind(key));
        }
    }

    /// Records that the store may or may not have written this batch.
    fn unknown_outcome(&mut self, batch: &PendingBatch) {
        self.forest.outcome_unknown(batch);
        self.garbage.close_window();
        self.unknown_outcome = Some(Instant::now());
    }

    fn change(&self, hash: &ClusterHash, changed: &PlannedChange) -> Option<TreeChange> {
        let PlannedChange { ref storage_key, before, after, .. } = *changed;
        let name = record::keyspace_of(&storage_key.key)?;
        let copies = copies_of_keyspace(&self.copies, name)?;
        let position = hash.position_in(name, &storage_key.key[name.len() + 1..]);

        let old = match before {
            PreviousRecord::Digest(digest) => Some(digest),
            PreviousRecord::Absent | PreviousRecord::Unreadable => None,
        };
        let readable = before != PreviousRecord::Unreadable;
        Some(TreeChange { position, key: storage_key.key.clone(), copies, old, new: after, readable })
    }
}

fn copies(view: &ClusterView) -> Vec<(Keyspace, Copies)> {
    let mut copies: Vec<_> = view.keyspaces().map(|(keyspace, copies)| (keyspace.clone(), copies)).collect();
    copies.sort_unstable();
    copies
}

fn atomic_keyspaces(view: &ClusterView, known: &BTreeMap<Keyspace, WriteCounts>) -> BTreeMap<Keyspace, WriteCounts> {
    let mut atomic = BTreeMap::new();
    for (name, _) in view.namespaces().filter(|(name, _)| view.atomicity(name) != Atomicity::Ordinary) {
        let keyspace = view.catalog().keyspace(name);
        let counts = known.get(&keyspace).copied().unwrap_or_default();
        atomic.insert(keyspace, counts);
    }
    atomic
}

/// Returns the replica count of a key's keyspace.
pub fn copies_of(copies: &[(Keyspace, Copies)], key: &[u8]) -> Option<Copies> {
    copies_of_keyspace(copies, record::keyspace_of(key)?)
}

fn copies_of_keyspace(copies: &[(Keyspace, Copies)], name: &str) -> Option<Copies> {
    let index = copies.binary_search_by(|(keyspace, _)| keyspace.as_str().cmp(name)).ok()?;
    Some(copies[index].1)
}

/// A guard for a batch that is being written. If the guard is dropped before `end` is called, the batch's outcome
/// counts as unknown.
#[derive(Debug)]
pub(crate) struct TreeUpdate<'a> {
    trees: &'a Trees,
    batch: Option<PendingBatch>,
    /// The trees and the times of death of the batch's records that are deleted, have expired or will expire.
    dying: Vec<(TreeId, u64)>,
}

impl TreeUpdate<'_> {
    /// Applies the batch's result to the trees.
    pub(crate) fn end(mut self, written: &Result<(), StoreError>) {
        let Some(batch) = self.batch.take() else { return };
        let mut state = self.trees.state.lock();
        match written {
            Ok(()) => state.forest.stored(&batch),
            Err(error) if is_uncertain(error) => state.unknown_outcome(&batch),
            Err(_) => return state.forest.rejected(&batch),
        }

        for (tree, dead_at) in &self.dying {
            state.garbage.stored(*tree, *dead_at);
        }
    }
}

impl Drop for TreeUpdate<'_> {
    fn drop(&mut self) {
        if let Some(batch) = self.batch.take() {
            self.trees.lock().unknown_outcome(&batch);
        }
    }
}
