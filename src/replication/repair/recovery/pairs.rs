//! Lists the (hash tree, peer) pairs that recovery must synchronize. There is one pair for each tree that this node
//! owns and each other owner of that tree.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;

use crate::model::types::NodeId;
use crate::replication::base::NodeHandles;
use crate::replication::repair::{Repairer, sync};
use crate::replication::replica::locator::Owners;
use crate::wire::sync::{RootVerdict, TreeId};

/// The number of pairs that are exchanged concurrently.
pub(super) const EXCHANGE_CONCURRENCY: usize = 16;

/// A hash tree, and one of its owners other than this node.
pub(super) type Pair = (TreeId, NodeId);

/// The result of comparing the roots of some pairs. A pair that cannot be compared yet is in neither list.
pub(super) struct Compared {
    pub(super) equal: BTreeSet<Pair>,
    pub(super) different: Vec<Pair>,
}

/// Compares the local tree of each pair with the peer's tree.
pub(super) async fn compare(repairer: &Arc<Repairer>, pairs: &[Pair]) -> Compared {
    let mut by_peer: BTreeMap<NodeId, Vec<TreeId>> = BTreeMap::new();
    pairs.iter().for_each(|(tree, peer)| by_peer.entry(*peer).or_default().push(*tree));
    let comparisons = by_peer.iter().map(|(peer, trees)| async {
        let verdicts = sync::compare_roots(repairer, *peer, trees).await;
        verdicts.into_iter().map(|(tree, verdict)| ((tree, *peer), verdict))
    });
    let verdicts: BTreeMap<Pair, RootVerdict> = join_all(comparisons).await.into_iter().flatten().collect();

    let with = |verdict| {
        let verdicts = &verdicts;
        pairs.iter().copied().filter(move |pair| verdicts.get(pair) == Some(&verdict))
    };
    Compared { equal: with(RootVerdict::Equal).collect(), different: with(RootVerdict::Differs).collect() }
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

pub(super) fn owned_trees(base: &NodeHandles) -> Vec<TreeId> {
    let view = base.view();
    let rings = view.all_copies().filter_map(|copies| Some((copies, view.ring(copies)?)));
    rings.flat_map(|(copies, ring)| ring.owned(base.id).map(move |partition| TreeId { partition, copies })).collect()
}
