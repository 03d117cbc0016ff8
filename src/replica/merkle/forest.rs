//! Keeps all hash trees of a node consistent with its store.
//!
//! A write loop of the replica announces each batch before storing it, and reports the outcome afterwards. The trees
//! change only once a batch is known to be stored. If the outcome is unknown, the trees of the affected partitions are
//! discarded, and a rescan rebuilds them (see [`super::rescan`]). A partition without trees is called *unknown*.

use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;

use bytes::Bytes;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Copies, Epoch, PartitionId, Partitions};
use smallvec::SmallVec;

use crate::merkle::tree::{Shape, Tree};

/// The trees of one partition, keyed by replica count, because each replica count has different owners.
pub(crate) type PartitionTrees = BTreeMap<Copies, Tree>;

/// The effect of a batch on one record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreeChange {
    /// The key's position in the hash space.
    pub position: u64,
    /// The namespaced key.
    pub key: Bytes,
    /// The replica count of the key's namespace.
    pub copies: Copies,
    /// The digest of the record before the batch, if it existed.
    pub old: Option<u64>,
    /// The digest of the record after the batch, unless the batch removes it.
    pub new: Option<u64>,
    /// Whether the old record was readable. If not, its contribution to the tree is unknown.
    pub readable: bool,
}

/// A handle to an announced batch whose outcome is pending.
#[derive(Debug)]
#[must_use = "the outcome of the batch must be reported to the forest"]
pub struct PendingBatch(u64);

/// The state of a scan that builds new trees for one partition.
#[derive(Debug)]
pub(crate) struct Rescan {
    pub(super) partition: PartitionId,
    pub(super) serial: u64,
    /// The last key that the new trees cover.
    pub(super) covered: Option<Bytes>,
    pub(super) trees: PartitionTrees,
    /// The replica counts of the new trees that omit a corrupt record.
    pub(super) with_corrupt_records: BTreeSet<Copies>,
    /// The keys written while the current page was being read, each with its replica count and digest. Only keys after
    /// `covered` are included. These entries override the contents of the page. `None` while no page is being read.
    pub(super) written: Option<BTreeMap<Bytes, (Copies, Option<u64>)>>,
}

impl Rescan {
    /// Records that a write is in flight. Until the write is stored, the scan uses the record's old digest.
    pub(super) fn announce(&mut self, change: &TreeChange) {
        if self.is_ahead(change)
            && let Some(written) = &mut self.written
        {
            written.entry(change.key.clone()).or_insert((change.copies, change.old));
        }
    }

    /// Notes a stored write. If the scan has already passed the key, returns the new trees so that the caller can
    /// update them.
    pub(super) fn stored(&mut self, change: &TreeChange) -> Option<&mut PartitionTrees> {
        if self.is_ahead(change) {
            if let Some(written) = &mut self.written {
                written.insert(change.key.clone(), (change.copies, change.new));
            }
            return None;
        }
        self.partition.holds(change.position).then_some(&mut self.trees)
    }

    fn is_ahead(&self, change: &TreeChange) -> bool {
        self.partition.holds(change.position) && self.covered.as_ref().is_none_or(|covered| change.key > *covered)
    }
}

/// The effect of a [`TreeChange`] on the leaf that `tree_key` selects.
struct LeafUpdate {
    tree_key: u64,
    removed: Option<u128>,
    added: Option<u128>,
}

impl LeafUpdate {
    fn new(hash: &ClusterHash, change: &TreeChange) -> Self {
        let tree_key = hash.tree_key(&change.key);
        let item = |digest| hash.tree_item(tree_key, digest);
        Self { tree_key, removed: change.old.map(item), added: change.new.map(item) }
    }
}

/// All hash trees of one node: one per partition and replica count.
#[derive(Debug)]
pub struct Forest {
    pub(super) hash: ClusterHash,
    pub(super) partitions: Partitions,
    pub(super) shape: Shape,
    epoch: Epoch,
    /// The trees of each partition, or `None` while the partition's contents are unknown.
    pub(super) live: Vec<Option<PartitionTrees>>,
    /// The replica counts of each partition's trees that omit a corrupt record, according to the partition's last scan.
    /// Overwriting or removing a corrupt record invalidates the partition, which leads to another scan.
    pub(super) with_corrupt_records: BTreeMap<PartitionId, BTreeSet<Copies>>,
    pub(super) pending: BTreeMap<u64, Vec<TreeChange>>,
    pub(super) serial: u64,
    pub(super) rescan: Option<Rescan>,
    empty: Tree,
}

impl Forest {
    /// Creates a forest for a store in `epoch`, with all partitions unknown.
    pub fn new(hash: ClusterHash, partitions: Partitions, epoch: Epoch) -> Self {
        let shape = Shape::of(partitions);
        let live = partitions.iter().map(|_| None).collect();
        let (with_corrupt_records, pending) = (BTreeMap::new(), BTreeMap::new());
        let empty = Tree::new(shape);
        Self { hash, partitions, shape, epoch, live, with_corrupt_records, pending, serial: 0, rescan: None, empty }
    }

    /// Returns the shape of the trees.
    pub fn shape(&self) -> Shape {
        self.shape
    }

    /// Returns the store epoch that the trees describe.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Discards all trees if `epoch` is newer than the forest's epoch, because the store's contents may have changed
    /// arbitrarily. Returns whether the epoch was newer.
    pub fn reset(&mut self, epoch: Epoch) -> bool {
        let is_new = epoch > self.epoch;
        if is_new {
            self.epoch = epoch;
            self.clear();
        }
        is_new
    }

    /// Moves the trees to a new epoch in which the store's contents are unchanged.
    pub fn advance_epoch(&mut self, from: Epoch, to: Epoch) {
        if self.epoch == from {
            self.epoch = to;
        }
    }

    /// Discards all trees. Batches that are in flight were announced against the discarded trees, so their partitions
    /// are invalidated again when those batches complete.
    pub fn clear(&mut self) {
        self.live.fill(None);
        self.with_corrupt_records.clear();
        self.rescan = None;
        self.pending.values_mut().flatten().for_each(|change| change.readable = false);
    }

    /// Returns the partition count.
    pub fn partitions(&self) -> Partitions {
        self.partitions
    }

    /// Switches to another partition count, with all partitions unknown.
    pub fn repartition(&mut self, partitions: Partitions) {
        self.partitions = partitions;
        self.shape = Shape::of(partitions);
        self.live = partitions.iter().map(|_| None).collect();
        self.empty = Tree::new(self.shape);
        self.clear();
    }

    /// Discards the trees of one partition, and abandons any scan of it.
    pub fn invalidate(&mut self, partition: PartitionId) {
        if let Some(entry) = self.entry(partition) {
            *entry = None;
        }
        if self.rescan.as_ref().is_some_and(|rescan| rescan.partition == partition) {
            self.rescan = None;
        }
    }

    /// Announces a batch before it is stored. `epoch` is the store epoch in which the batch was prepared.
    pub fn begin(&mut self, epoch: Epoch, changes: Vec<TreeChange>) -> PendingBatch {
        self.reset(epoch);
        if let Some(rescan) = &mut self.rescan {
            changes.iter().for_each(|change| rescan.announce(change));
        }
        self.serial += 1;
        self.pending.insert(self.serial, changes);
        PendingBatch(self.serial)
    }

    /// Reports that a batch was stored, and applies it to the trees.
    pub fn stored(&mut self, handle: &PendingBatch) {
        let changes = self.pending.remove(&handle.0).unwrap_or_default();
        let updates: SmallVec<[LeafUpdate; 1]> =
            changes.iter().map(|change| LeafUpdate::new(&self.hash, change)).collect();
        // Each tree and each leaf is likely to miss the CPU cache. In short loops, those misses overlap.
        if changes.len() > 1 {
            let tree_of = |change: &TreeChange| self.tree(self.partitions.of(change.position), change.copies);
            let trees: SmallVec<[Option<&Tree>; 64]> = changes.iter().map(tree_of).collect();
            for (tree, update) in trees.into_iter().zip(&updates) {
                black_box(tree.map(|tree| tree.leaf(update.tree_key)));
            }
        }
        for (change, update) in changes.iter().zip(&updates) {
            if change.readable {
                self.apply(change, update);
            } else {
                self.invalidate(self.partitions.of(change.position));
            }
        }
    }

    /// Reports that a batch was definitely not stored.
    pub fn rejected(&mut self, handle: &PendingBatch) {
        // If the forest was cleared after the batch was announced, a rescan may have used outdated digests from the
        // batch. `clear` marks the changes of such a batch as unreadable. Invalidate the partitions of those changes.
        let changes = self.pending.remove(&handle.0).into_iter().flatten();
        changes
            .filter(|change| !change.readable)
            .for_each(|change| self.invalidate(self.partitions.of(change.position)));
    }

    /// Reports that the outcome of a batch is unknown, which invalidates its partitions.
    pub fn outcome_unknown(&mut self, handle: &PendingBatch) {
        for change in self.pending.remove(&handle.0).into_iter().flatten() {
            self.invalidate(self.partitions.of(change.position));
        }
    }

    /// Returns whether the partition has valid trees.
    pub fn is_known(&self, partition: PartitionId) -> bool {
        self.trees(partition).is_some()
    }

    /// Returns a tree, or `None` while its partition is unknown.
    pub fn tree(&self, partition: PartitionId, copies: Copies) -> Option<&Tree> {
        self.trees(partition).map(|trees| trees.get(&copies).unwrap_or(&self.empty))
    }

    /// Checks whether the store has any record that belongs to a tree, including the corrupt records that the tree
    /// omits. Returns `None` while the partition is unknown.
    pub fn has_records(&self, partition: PartitionId, copies: Copies) -> Option<bool> {
        Some(self.tree(partition, copies)?.root() != 0 || self.omits_records(partition, copies))
    }

    /// Checks whether a tree omits records because they are corrupt.
    pub fn omits_records(&self, partition: PartitionId, copies: Copies) -> bool {
        self.with_corrupt_records.get(&partition).is_some_and(|all| all.contains(&copies))
    }

    /// Returns the trees of all known partitions, for saving. Partitions with corrupt records are left out, so that the
    /// next process scans them and finds those records again.
    pub fn known(&self) -> impl Iterator<Item = (PartitionId, &BTreeMap<Copies, Tree>)> {
        let all = self.partitions.iter().zip(&self.live);
        let known = all.filter_map(|(partition, trees)| Some((partition, trees.as_ref()?)));
        known.filter(|(partition, _)| !self.with_corrupt_records.contains_key(partition))
    }

    /// Installs saved trees, unless the partition is already known.
    pub fn restore(&mut self, partition: PartitionId, trees: BTreeMap<Copies, Tree>) {
        if let Some(entry @ None) = self.entry(partition) {
            *entry = Some(trees);
        }
    }

    /// Returns a record's tree key (the hash of its key, which selects a leaf) and the value that the record adds to
    /// that leaf.
    pub(super) fn item(&self, key: &[u8], digest: u64) -> (u64, u128) {
        let tree_key = self.hash.tree_key(key);
        (tree_key, self.hash.tree_item(tree_key, digest))
    }

    fn trees(&self, partition: PartitionId) -> Option<&PartitionTrees> {
        self.live.get(self.partitions.index_of(partition)?)?.as_ref()
    }

    pub(super) fn entry(&mut self, partition: PartitionId) -> Option<&mut Option<PartitionTrees>> {
        self.live.get_mut(self.partitions.index_of(partition)?)
    }

    fn apply(&mut self, change: &TreeChange, update: &LeafUpdate) {
        let shape = self.shape;
        let replace = |trees: &mut PartitionTrees| {
            let tree = trees.entry(change.copies).or_insert_with(|| Tree::new(shape));
            if let Some(removed) = update.removed {
                tree.remove(update.tree_key, removed);
            }
            if let Some(added) = update.added {
                tree.add(update.tree_key, added);
            }
        };

        if let Some(Some(trees)) = self.entry(self.partitions.of(change.position)) {
            replace(trees);
        }
        if let Some(trees) = self.rescan.as_mut().and_then(|rescan| rescan.stored(change)) {
            replace(trees);
        }
    }
}
