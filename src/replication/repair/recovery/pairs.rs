//! Lists the (hash tree, peer) pairs that recovery must synchronize. There is one pair for each tree that this node
//! owns and each other owner of that tree.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;

use crate::model::types::NodeId;
use crate::replication::base::NodeHandles;
use crate::replication::repair::{Repairer, sync};
use crate::replication::replica::locator::Owners;
use crate::wire::sync::TreeId;

/// The number of pairs that are exchanged concurrently.
pub(super) const EXCHANGE_CONCURRENCY: usize = 16;

/// A hash tree, and one of its owners other than this node.
pub(super) type Pair = (TreeId, NodeId);

/// Returns the pairs for which the local tree already equals the peer's tree.
pub(super) async fn equal_pairs(repairer: &Arc<Repairer>, pairs: &[Pair]) -> Vec<Pair> {
    let mut by_peer: BTreeMap<NodeId, Vec<TreeId>> = BTreeMap::new();
    pairs.iter().for_each(|(tree, peer)| by_peer.entry(*peer).or_default().push(*tree));
    let comparisons = by_peer.iter().map(|(peer, trees)| async {
        let equal = sync::equal_trees(repairer, *peer, trees).await;
        equal.into_iter().map(|tree| (tree, *peer)).collect::<Vec<Pair>>()
    });
    join_all(comparisons).await.into_iter().flatten().collect()
}

/// Returns every owned tree with each of its other owners. The pairs are sorted by the owner's rank in the preference
/// list, which spreads the work over the owners.
pub(super) fn pairs(base: &NodeHandles) -> Vec<Pair> {
    let trees = owned_trees(base).into_iter();

    let pairs = trees.flat_map(|tree| co_owners(base, tree).into_iter().enumerate().map(move |pair| (pair, tree)));
    let mut pairs: Vec<((usize, NodeId), TreeId)> = pairs.collect();
    pairs.sort_unstable_by_key(|((rank, _), tree)| (*rank, *tree));
    pairs.into_iter().map(|((_, peer), tree)| (tree, peer)).collect()
}

/// Returns the owners of a tree other than this node.
pub(super) fn co_owners(base: &NodeHandles, tree: TreeId) -> Vec<NodeId> {
    let view = base.view();
    Owners::of(&view, tree).read.iter().copied().filter(|node| *node != base.id).collect()
}

/// Checks whether every tree that this node owns occurs in `pairs`.
pub(super) fn covers_owned_trees(base: &NodeHandles, pairs: &BTreeSet<Pair>) -> bool {
    let covered: BTreeSet<TreeId> = pairs.iter().map(|(tree, _)| *tree).collect();
    owned_trees(base).iter().all(|tree| covered.contains(tree))
}

fn owned_trees(base: &NodeHandles) -> Vec<TreeId> {
    let view = base.view();
    let rings = view.all_copies().filter_map(|copies| Some((copies, view.ring(copies)?)));
    rings.flat_map(|(copies, ring)| ring.owned(base.id).map(move |partition| TreeId { partition, copies })).collect()
}
