//! A hash tree, stored as an array of leaf sums. Inner nodes are computed on demand by summing their leaves.

use dynamomini_model::types::Partitions;

use crate::limits;

/// The base-2 logarithm of the number of children of an inner node.
const FANOUT_BITS: u32 = 4;

/// The number of leaves in each tree of a cluster. Every node derives it from the partition count, so that trees are
/// comparable and their total size per node is bounded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shape {
    /// The base-2 logarithm of the number of leaves.
    bits: u32,
}

impl Shape {
    /// Returns the shape for a partition count.
    pub fn of(partitions: Partitions) -> Self {
        let bits = limits::TREE_LEAVES_MAX.trailing_zeros().saturating_sub(partitions.count().trailing_zeros());
        Self { bits: bits.max(limits::TREE_LEAVES_MIN.trailing_zeros()) }
    }

    /// Returns the number of leaves per tree.
    pub fn leaves(self) -> u32 {
        1 << self.bits
    }

    /// Returns the index of the leaf that covers a tree key, which is the hash of a record's key.
    pub fn leaf(self, tree_key: u64) -> u32 {
        u32::try_from(tree_key >> (u64::BITS - self.bits)).expect("a shape has fewer than 32 bits")
    }

    /// Returns the number of levels below the root. The last level holds the leaves.
    pub fn depth(self) -> u32 {
        self.bits.div_ceil(FANOUT_BITS)
    }

    /// Returns the base-2 logarithm of the number of nodes on a level. Level 0 is the root.
    pub(crate) fn level_bits(self, level: u32) -> u32 {
        level.saturating_mul(FANOUT_BITS).min(self.bits)
    }
}

/// The hash tree of one set of records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tree {
    shape: Shape,
    leaves: Vec<u128>,
    root: u128,
    records: u64,
}

impl Tree {
    /// Creates an empty tree.
    pub fn new(shape: Shape) -> Self {
        let leaves = vec![0; usize::try_from(shape.leaves()).unwrap_or(usize::MAX)];
        Self { shape, leaves, root: 0, records: 0 }
    }

    /// Returns the sum of all leaves, which is 0 for an empty tree.
    pub fn root(&self) -> u128 {
        self.root
    }

    pub fn records(&self) -> u64 {
        self.records
    }

    /// Adds a record's hash to the leaf of its key.
    pub fn add(&mut self, tree_key: u64, item: u128) {
        let leaf = self.leaf_mut(tree_key);
        *leaf = leaf.wrapping_add(item);
        self.root = self.root.wrapping_add(item);
        self.records = self.records.wrapping_add(1);
    }

    /// Subtracts a hash that was previously added.
    pub fn remove(&mut self, tree_key: u64, item: u128) {
        let leaf = self.leaf_mut(tree_key);
        *leaf = leaf.wrapping_sub(item);
        self.root = self.root.wrapping_sub(item);
        self.records = self.records.wrapping_sub(1);
    }

    /// Returns the sums of the given nodes on a level, or `None` if the level or a node does not exist.
    pub fn sums(&self, level: u32, nodes: &[u32]) -> Option<Vec<u128>> {
        if level > self.shape.depth() {
            return None;
        }

        let width = self.leaves.len() >> self.shape.level_bits(level);
        let sum = |node: &u32| {
            let first = usize::try_from(*node).ok()?.checked_mul(width)?;
            let leaves = self.leaves.get(first..first.checked_add(width)?)?;
            Some(leaves.iter().fold(0_u128, |sum, leaf| sum.wrapping_add(*leaf)))
        };
        nodes.iter().map(sum).collect()
    }

    /// Returns all leaves, for saving.
    pub fn leaves(&self) -> &[u128] {
        &self.leaves
    }

    /// Rebuilds a tree from saved leaves. Returns `None` if they do not match `shape` or do not sum to `root`.
    pub fn from_leaves(shape: Shape, leaves: Vec<u128>, root: u128, records: u64) -> Option<Self> {
        let sum = leaves.iter().fold(0_u128, |sum, leaf| sum.wrapping_add(*leaf));
        let fits = leaves.len() == usize::try_from(shape.leaves()).ok()? && sum == root;
        fits.then_some(Self { shape, leaves, root, records })
    }

    /// Returns the sum in the leaf of a key.
    pub(super) fn leaf(&self, tree_key: u64) -> u128 {
        self.leaves[self.leaf_index(tree_key)]
    }

    fn leaf_mut(&mut self, tree_key: u64) -> &mut u128 {
        let index = self.leaf_index(tree_key);
        &mut self.leaves[index]
    }

    fn leaf_index(&self, tree_key: u64) -> usize {
        usize::try_from(self.shape.leaf(tree_key)).expect("a shape has fewer than 32 bits")
    }
}
