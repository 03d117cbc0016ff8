//! Read repair. The swarm checks quorum reads and writes under faults.

use std::time::Duration;

use dynamomini::client::{GetOptions, PutOptions};
use dynamomini::types::Consistency;
use dynamomini_storage::{Mutation, StorageKey};

use crate::cluster::{Cluster, address};
use crate::network::Conditions;
use crate::replicas::records;
use crate::world::{Simulation, simulate};

/// Reads a value that only one of three replicas has. Returns two counts of the replicas that have the value: one taken
/// right after the read returns, and one taken a second later.
async fn holders_after_read(simulation: Simulation, strict: bool) -> (usize, usize) {
    let cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
    let client = cluster.pinned(1, 1).await;
    client.put("key", "value", PutOptions::default()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let engines = cluster.engines();
    let buckets = || cluster.info.partitions.buckets();
    for number in [2, 3] {
        let engine = &engines[&number];
        let stored = records(engine, buckets()).await;
        assert_eq!(stored.len(), 1, "n{number} never received the record");
        let missed = stored.into_keys().map(|(bucket, key)| Mutation::Delete { slot: StorageKey { bucket, key } });
        engine.write(engine.epoch(), missed.collect()).await.unwrap();
    }
    let holders = async || {
        let mut holders = 0;
        for engine in engines.values() {
            holders += records(engine, buckets()).await.len();
        }
        holders
    };
    // Make a repair take longer than the response to the client.
    for other in [2, 3] {
        cluster.network.set(address(1).ip(), address(other).ip(), |link| link.latency = Duration::from_millis(10));
    }
    let options = GetOptions { r: Some(Consistency::All), strict, ..GetOptions::default() };
    let found = client.get_with("key", options).await.unwrap();
    assert_eq!(found.siblings.len(), 1);
    let immediately = holders().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    (immediately, holders().await)
}

#[test]
fn read_of_a_majority_repairs_before_it_returns() {
    for strict in [false, true] {
        assert_eq!(simulate(1, 0.0, move |simulation| holders_after_read(simulation, strict)), (3, 3));
    }
}
