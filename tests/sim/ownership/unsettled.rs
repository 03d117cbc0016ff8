//! A join while an owner has not settled the promises that it forgot in a restart.

use std::cell::Cell;
use std::time::Duration;

use dynamomini::types::{Namespace, NamespacePolicy};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_storage::Durability;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup};
use crate::layouts::wait_until_stable;
use crate::network::Conditions;
use crate::ownership::join;
use crate::resp_client::Reply;
use crate::world::simulate;

const KEYS: usize = 200;

async fn full_rounds(cluster: &Cluster) -> f64 {
    let mut rounds = 0.0;
    for number in cluster.running() {
        rounds += cluster.metric_sum(number, "dynamomini_consensus_full_rounds_total").await;
    }
    rounds
}

// The atomic namespace gets hash trees of its own with the fourth node, so the old owners copy too. They must keep
// confirming the keys of other namespaces, or every read would write its record again.
#[test]
fn reads_need_no_rounds_after_a_restart_and_a_join() {
    simulate(1, 0.0, |simulation| async move {
        let jobs: Namespace = "jobs".parse().unwrap();
        let setup = Setup {
            nodes: 3,
            strict: true,
            survives_crash: true,
            durability: Some(Durability::EveryBatch),
            namespaces: vec![(jobs.clone(), NamespacePolicy::default())],
            atomic: [jobs.clone()].into(),
            ..Setup::default()
        };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        cluster.wait_until_atomic(&[jobs]).await;
        cluster.start_node(4).await;
        sleep(Duration::from_secs(10)).await;
        let mut redis = cluster.listeners.connection(1);
        let writes: Vec<String> = (0..KEYS).map(|key| format!("SET key{key} v")).collect();
        assert_eq!(redis.pipeline(&writes).await, vec![Reply::ok(); KEYS]);
        sleep(Duration::from_secs(1)).await;

        // No node settles during an ownership change.
        cluster.crash(3);
        cluster.change_layout(1, join(4)).await.unwrap();
        cluster.restart_node(3).await;
        coverage::take();
        let before = full_rounds(&cluster).await;

        let is_stable = Cell::new(false);
        let reads: Vec<String> = (0..KEYS).map(|key| format!("GET key{key}")).collect();
        let read = async {
            let mut is_last_pass = false;
            while !is_last_pass {
                is_last_pass = is_stable.get();
                assert_eq!(redis.pipeline(&reads).await, vec![Reply::bulk("v"); KEYS]);
                sleep(Duration::from_millis(100)).await;
            }
        };
        let wait = async {
            wait_until_stable(&cluster).await;
            is_stable.set(true);
        };
        tokio::join!(read, wait);

        let inherited = coverage::take().into_iter().find(|(branch, _)| *branch == Branch::ForgottenPromisesInherited);
        assert!(inherited.is_some_and(|(_, count)| count >= 3), "{inherited:?}");
        let rounds = full_rounds(&cluster).await - before;
        assert!(rounds < 20.0, "{rounds} full rounds for {KEYS} keys");
    });
}
