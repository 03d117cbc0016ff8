//! A node that lost all its data is refilled quickly, even under continuous writes, and completely.

use std::time::Duration;

use dynamomini::client::{Client, GetOptions, PutOptions};
use dynamomini::types::Consistency;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_storage::Durability;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::{Cluster, Setup};
use crate::fixtures::library::{eventually, three_nodes};
use crate::network::Conditions;
use crate::recovery::caught_up;
use crate::replicas::{converged, difference};
use crate::world::{Simulation, simulate};

const KEYS: usize = 1_000;
/// The time limit for the refill, including a few seconds to detect the loss.
const REFILL_TIMEOUT: Duration = Duration::from_secs(15);

/// Overwrites a few keys 500 times per second, so that at any moment some write is only partly replicated.
async fn write_continuously(client: &Client) {
    let mut due = Instant::now();
    for number in 0_u64.. {
        due += Duration::from_millis(32);
        sleep_until(due).await;
        let put = |key: u64| client.set(format!("busy {key}"), number.to_string());
        join_all((0..16).map(put)).await.into_iter().for_each(|put| drop(put.unwrap()));
    }
}

#[test]
fn lost_replica_is_refilled_quickly_under_writes() {
    simulate(5, 0.1, |simulation: Simulation| async move {
        let conditions = Conditions { latency: Duration::from_millis(5), ..Conditions::default() };
        let mut cluster = Cluster::start(simulation, conditions, 3).await;
        let client = cluster.client(1).await;
        let put = |number| client.put(format!("key {number}"), "value", PutOptions::default());
        join_all((0..KEYS).map(put)).await.into_iter().for_each(|put| drop(put.unwrap()));

        cluster.crash(3);
        sleep(Duration::from_secs(3)).await;
        cluster.start_node(3).await;
        let start = Instant::now();
        let writer = cluster.client(2).await;
        tokio::select! {
            biased;
            catch_up_seen = caught_up(&cluster, &client, 3) => assert!(catch_up_seen, "the node served reads without catching up"),
            () = write_continuously(&writer) => unreachable!("the writer never stops"),
        }
        assert!(start.elapsed() < REFILL_TIMEOUT, "the refill took {:?}", start.elapsed());
        assert!(coverage::take().contains(&(Branch::CaughtUp, 1)), "exactly one node must have caught up");
        assert_eq!(coverage::take(), Branch::ALL.iter().map(|branch| (*branch, 0)).collect::<Vec<_>>());
        assert_finds_all_keys(&cluster.pinned(3, 3).await).await;
    });
}

#[test]
fn replica_without_room_serves_no_incomplete_partition() {
    for lacks_memory in [false, true] {
        simulate(5, 0.1, move |simulation: Simulation| async move {
            let setup = Setup { durability: Some(Durability::EveryBatch), limits_memory: true, ..three_nodes() };
            let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            let client = cluster.client(1).await;
            let put = |number| client.put(format!("key {number}"), vec![0; 1_000], PutOptions::default());
            join_all((0..KEYS).map(put)).await.into_iter().for_each(|put| drop(put.unwrap()));
            converged(&cluster).await;

            cluster.crash(3);
            cluster.lose_disk(3);
            if lacks_memory {
                cluster.host(3).set_low_memory(true);
            } else {
                cluster.host(3).disk.limit_capacity(KEYS * 500);
            }
            cluster.start_node(3).await;
            sleep(2 * REFILL_TIMEOUT).await;
            let pinned = cluster.pinned(3, 3).await;
            assert_finds_all_keys(&pinned).await;
            assert!(!cluster.is_ready(3), "the keys cannot have fitted");

            cluster.host(3).set_low_memory(false);
            cluster.host(3).disk.limit_capacity(1 << 40);
            eventually("the node is ready", async || cluster.is_ready(3)).await;
            assert_eq!(difference(&cluster).await, None);
        });
    }
}

/// Reads every key from a single replica, which is the client's node if that serves the key.
async fn assert_finds_all_keys(pinned: &Client) {
    let one = || GetOptions { r: Some(Consistency::One), ..GetOptions::default() };
    let reads = (0..KEYS).map(|number| pinned.get_with(format!("key {number}"), one()));
    assert!(join_all(reads).await.into_iter().all(|found| found.unwrap().exists()), "a key is missing");
}
