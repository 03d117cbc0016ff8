//! Decides to which owners the [cleanup](super::cleanup) hands a tree over, and for which ones it has to wait.

use std::collections::BTreeSet;

use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::PeerState;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeId;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::locator::Owners;
use dynamomini_wire::sync::TreeId;

use crate::Rebalancer;

/// Returns the available owners of a tree in the order of the handover, or `None` if the handover has to wait for the
/// others.
pub(super) fn select(view: &ClusterView, tree: TreeId, is_unavailable: &dyn Fn(NodeId) -> bool) -> Option<Vec<NodeId>> {
    let ring = view.ring(tree.copies)?;
    let mut owners = ring.preference_list(tree.partition).to_vec();
    let count = owners.len();
    owners.retain(|owner| !is_unavailable(*owner));
    let has_quorums = || view.has_all_quorums(tree.copies, ring, tree.partition, &|owner| owners.contains(owner));
    if owners.is_empty() || owners.len() < count && !has_quorums() {
        return None;
    }
    // Each owner reserves the partition for this node for a few seconds. Without a common order, two nodes that hand over
    // trees of one partition could keep reserving an owner that the other one needs.
    owners.sort_unstable();
    Some(owners)
}

/// Returns the owners without which the trees of the latest round of the cleanup cannot be handed over.
pub(super) fn needed_owners(rebalancer: &Rebalancer) -> BTreeSet<NodeId> {
    let view = rebalancer.view();
    let trees = rebalancer.ownership.state().cleanup_trees.clone();
    let mut needed = BTreeSet::new();
    for tree in trees {
        let owners = select(&view, tree, &|owner| is_unavailable(rebalancer, owner));
        needed.extend(owners.unwrap_or_else(|| Owners::of(&view, tree).read.to_vec()));
    }
    needed
}

/// Checks whether a member cannot take records now, and is unlikely to do so soon.
pub(super) fn is_unavailable(base: &NodeHandles, node: NodeId) -> bool {
    let peer = base.peer(node);
    peer.state() == PeerState::Down || peer.storage() == StorageHealth::Down
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Copies, Namespace, NamespacePolicy, Partitions};
    use dynamomini_placement::layout::Layout;
    use dynamomini_wire::rpc::{ClusterInfo, MemberInfo};

    use super::*;

    /// Three nodes own every tree, in different orders of preference.
    #[test]
    fn recipients_have_a_common_order() {
        let member = |number| MemberInfo {
            name: format!("n{number}").parse().unwrap(),
            quic: format!("n{number}:1"),
            zone: "z".parse().unwrap(),
            weight: 100,
        };
        let info = ClusterInfo {
            cluster: "test".parse().unwrap(),
            partitions: Partitions::new(16).unwrap(),
            members: (1..=3).map(member).collect(),
            namespaces: vec![(Namespace::default(), NamespacePolicy::default())],
            node: "n1".parse().unwrap(),
            layout: Layout::default(),
        };
        let view = ClusterView::new(info.with_initial_layout()).unwrap();
        let nodes: Vec<NodeId> = view.members().keys().copied().collect();

        let mut has_other_preference = false;
        for partition in view.partitions().iter() {
            let tree = TreeId { partition, copies: Copies::settled(3) };
            has_other_preference |= Owners::of(&view, tree).read != nodes;
            assert_eq!(select(&view, tree, &|_| false).unwrap(), nodes);
            assert_eq!(select(&view, tree, &|owner| owner == nodes[0]).unwrap(), nodes[1..]);
            assert_eq!(select(&view, tree, &|owner| owner != nodes[0]), None, "one owner is no quorum");
        }
        assert!(has_other_preference);
    }
}
