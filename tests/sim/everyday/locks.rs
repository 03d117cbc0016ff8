//! A lock that is taken with a conditional write and released by a write with its context, while one owner hears
//! nothing from the others. That owner misses every acquisition, but stores each release that a client sends to it.

use std::time::Duration;

use dynamomini::client::{Client, ErrorKind, PutOptions};
use dynamomini::types::Bucket;
use dynamomini_common::limits;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use tokio::time::sleep;

use crate::cluster::{Cluster, address};
use crate::network::Conditions;
use crate::replicas::records;
use crate::world::{Simulation, simulate};

const CYCLES: usize = limits::SIBLINGS_MAX + 8;

/// Returns a cluster in which no packet of the other nodes reaches `deaf`, and a client of a healthy node.
async fn start(simulation: Simulation, deaf: usize) -> (Cluster, Client) {
    let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
    let healthy = cluster.pinned(1, deaf % 3 + 1).await;
    for from in (1..=3).filter(|from| *from != deaf) {
        cluster.network.set(address(from).ip(), address(deaf).ip(), |link| link.blocked = true);
    }
    sleep(Duration::from_secs(10)).await;
    (cluster, healthy)
}

/// Returns the largest number of versions in any record of a node.
async fn most_versions(cluster: &Cluster, number: usize) -> usize {
    let hash = ClusterHash::new(&cluster.info.cluster);
    let buckets: Vec<Bucket> = cluster.info.partitions.buckets().collect();
    let records = records(&cluster.engines()[&number], buckets.into_iter()).await;
    let versions = records.iter().map(|((_, key), bytes)| record::decode(&hash, key, bytes).unwrap().versions().len());
    versions.max().unwrap_or(0)
}

/// The client sends each release to the key's first owner, so every node takes a turn at being cut off.
#[test]
fn lock_is_released_during_one_way_partition() {
    for deaf in 1..=3 {
        simulate(1, 0.1, move |simulation| async move {
            let (cluster, healthy) = start(simulation, deaf).await;
            let client = cluster.client(2).await;
            for cycle in 0..CYCLES {
                let held = healthy.put("lock", "holder", PutOptions::if_absent()).await.unwrap();
                let released = client.delete("lock", PutOptions::after(&held.context)).await;
                assert!(released.is_ok(), "n{deaf} is cut off, cycle {cycle}: {released:?}");
            }
        });
    }
}

#[test]
fn tombstones_do_not_accumulate_on_an_isolated_owner() {
    simulate(2, 0.1, |simulation| async move {
        let (cluster, healthy) = start(simulation, 3).await;
        let isolated = cluster.pinned(2, 3).await;
        for cycle in 0..CYCLES {
            let held = healthy.put("lock", "holder", PutOptions::if_absent()).await.unwrap();
            let release = PutOptions { timeout: Some(Duration::from_millis(500)), ..PutOptions::after(&held.context) };
            let error = isolated.delete("lock", release.clone()).await.unwrap_err();
            assert_ne!(error.kind(), ErrorKind::Limit, "cycle {cycle}: {error}");
            healthy.delete("lock", release).await.unwrap();
        }
        let versions = most_versions(&cluster, 3).await;
        assert!((2..8).contains(&versions), "n3 holds {versions} tombstones");
    });
}

/// Values do accumulate on the isolated owner. Its error must let the client try another owner, whose record is small.
#[test]
fn stale_owner_does_not_report_the_sibling_limit() {
    simulate(3, 0.1, |simulation| async move {
        let (cluster, healthy) = start(simulation, 3).await;
        let isolated = cluster.pinned(2, 3).await;
        for cycle in 0..CYCLES {
            let held = healthy.put("lock", "holder", PutOptions::if_absent()).await.unwrap();
            let renew = PutOptions { timeout: Some(Duration::from_millis(500)), ..PutOptions::after(&held.context) };
            let error = isolated.put("lock", "renewed", renew.clone()).await.unwrap_err();
            assert_ne!(error.kind(), ErrorKind::Limit, "cycle {cycle}: {error}");
            healthy.delete("lock", renew).await.unwrap();
        }
        assert_eq!(most_versions(&cluster, 3).await, limits::SIBLINGS_MAX);
    });
}

#[test]
fn delete_succeeds_at_the_sibling_limit() {
    simulate(4, 0.1, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = cluster.pinned(1, 1).await;
        let first = client.put("key", "first", PutOptions::default()).await.unwrap();
        client.put("key", "second", PutOptions::after(&first.context)).await.unwrap();
        for _ in 1..limits::SIBLINGS_MAX {
            client.put("key", "sibling", PutOptions::default()).await.unwrap();
        }

        // The context covers none of the current versions, so the tombstone is one more sibling.
        client.delete("key", PutOptions::after(&first.context)).await.unwrap();
        assert_eq!(client.get("key").await.unwrap().siblings.len(), limits::SIBLINGS_MAX);
    });
}
