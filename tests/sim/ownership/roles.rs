//! Changes of a member's zone and weight under load, and recovery of a lost layout.

use std::collections::BTreeSet;

use dynamomini::types::{Copies, PartitionId};
use dynamomini_model::hash::ClusterHash;
use dynamomini_placement::layout::Change;
use dynamomini_placement::view::ClusterView;

use crate::cluster::{Cluster, node};
use crate::layouts::{converged, wait_until_stable};
use crate::ownership::history::History;
use crate::ownership::{KEYS, commit_change, start_cluster};
use crate::world::{Simulation, simulate};

/// Returns the partitions that any of these nodes owns.
fn owned(cluster: &Cluster, numbers: &[usize]) -> BTreeSet<PartitionId> {
    let view = ClusterView::new(cluster.info.with_layout(cluster.layout_of(1).layout)).unwrap();
    let ring = view.ring(Copies::settled(3)).unwrap();
    numbers.iter().flat_map(|number| ring.owned(ClusterHash::node_id(&node(*number)))).collect()
}

/// Two of six nodes move to a second zone, so together they must own a replica of every partition. One of them then has
/// its weight halved, and must own fewer partitions.
#[test]
fn zone_and_weight_changes_move_replicas() {
    simulate(1, 0.0, |simulation: Simulation| async move {
        let cluster = start_cluster(&simulation, 6, false).await;
        let (one, two) = (cluster.client(1).await, cluster.client(2).await);
        let history = History::default();
        history.fill(&one, 0..KEYS).await;
        let everything = owned(&cluster, &[1, 2, 3, 4, 5, 6]);
        let events = async {
            assert!(owned(&cluster, &[5, 6]).len() < everything.len(), "the zone change would move nothing");
            for (via, number) in [(1, 5), (2, 6)] {
                commit_change(&cluster, via, Change::Zone { name: node(number), zone: "other".parse().unwrap() }).await;
            }
            wait_until_stable(&cluster).await;
            assert_eq!(owned(&cluster, &[5, 6]), everything, "some partition has all copies in one zone");
            converged(&cluster).await;
            let before = owned(&cluster, &[5]).len();
            commit_change(&cluster, 3, Change::Weight { name: node(5), weight: 50 }).await;
            wait_until_stable(&cluster).await;
            let after = owned(&cluster, &[5]).len();
            assert!(after < before, "n5 owns {after} partitions instead of {before}");
            assert_eq!(owned(&cluster, &[5, 6]), everything, "some partition has all copies in one zone");
            history.stop();
        };
        tokio::join!(history.load(&simulation, (&one, &two), 0..KEYS, 20..250), events);
        converged(&cluster).await;
        history.verify(&one).await;
    });
}

/// The node loses its layout and all its votes, but keeps its records.
#[test]
fn node_recovers_lost_layout_from_peers() {
    simulate(2, 0.0, |simulation: Simulation| async move {
        let mut cluster = start_cluster(&simulation, 4, false).await;
        let client = cluster.client(1).await;
        let history = History::default();
        history.fill(&client, 0..KEYS).await;
        commit_change(&cluster, 1, Change::Weight { name: node(3), weight: 50 }).await;
        wait_until_stable(&cluster).await;
        let layout = cluster.layout_of(1).layout;
        cluster.crash(2);
        cluster.lose_directory(2);
        cluster.restart_node(2).await;
        assert_ne!(cluster.layout_of(2).layout, layout, "the node still has its layout");
        wait_until_stable(&cluster).await;
        assert_eq!(cluster.layout_of(2).layout, layout);
        converged(&cluster).await;
        history.verify(&client).await;
    });
}
