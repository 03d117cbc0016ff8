//! Concurrent puts and gets are batched, but each keeps its own deadline and outcome.

use std::time::Duration;

use dynamomini::client::{BatchPut, CausalContext, Client, GetOptions, PutOptions, SetOptions};
use dynamomini::types::{Condition, Consistency};
use dynamomini_storage::{DiskFaults, Durability, Mutation, StorageKey};
use futures_util::future::{join, join_all};
use tokio::time::Instant;

use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::replicas::records;
use crate::world::{Simulation, simulate};

const SHORT: Duration = Duration::from_millis(100);
/// The injected disk or network delay.
const DELAY: Duration = Duration::from_millis(250);

#[test]
fn batched_put_keeps_its_own_deadline() {
    for slow_disk in [true, false] {
        simulate(1, 0.0, move |simulation| async move {
            let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
            let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            let client = cluster.pinned(1, 1).await;
            client.set("warm", "w").await.unwrap();

            if slow_disk {
                cluster.host(1).disk.set_faults(DiskFaults { slow: Some((DELAY, DELAY)), ..DiskFaults::default() });
            } else {
                for other in [2, 3] {
                    cluster.network.set(address(other).ip(), address(1).ip(), |link| link.latency = DELAY);
                }
            }

            let start = Instant::now();
            let set = async |key: &'static str, timeout| {
                (client.put(key, "value", SetOptions::default().timeout(timeout).into()).await, start.elapsed())
            };
            let (short, long) = join(set("short", SHORT), set("long", 20 * DELAY)).await;

            assert!(short.0.unwrap_err().may_have_applied() && short.1 <= SHORT + SHORT / 10);
            assert!(long.0.is_ok() && long.1 >= DELAY, "{long:?}");
        });
    }
}

/// A simulated disk spends half of its delay before the write, and half after it.
#[test]
fn owners_sync_a_write_at_the_same_time() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = cluster.pinned(1, 1).await;
        client.set("warm", "w").await.unwrap();
        let set_delays = async |delays: [Duration; 3]| {
            for (number, delay) in (1..).zip(delays) {
                cluster
                    .host(number)
                    .disk
                    .set_faults(DiskFaults { slow: Some((delay, delay)), ..DiskFaults::default() });
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            Instant::now()
        };
        let (sync, margin) = (Duration::from_millis(40), Duration::from_millis(15));

        let start = set_delays([sync; 3]).await;
        client.put("put", "value", PutOptions::default()).await.unwrap();
        assert!(start.elapsed() < sync / 2 + sync + margin, "{:?}", start.elapsed());

        let start = set_delays([sync; 3]).await;
        client.set("set", "value").await.unwrap();
        assert!(start.elapsed() < sync + margin, "{:?}", start.elapsed());

        // The coordinator counts as one of the W replicas, so a put always waits for the coordinator's own sync.
        let start = set_delays([2 * sync, Duration::ZERO, Duration::ZERO]).await;
        client.put("slow coordinator", "value", PutOptions::default()).await.unwrap();
        assert!(start.elapsed() >= 2 * sync, "{:?}", start.elapsed());
    });
}

#[test]
fn last_write_wins_when_request_spans_batches() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, last_write_wins: true, ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = cluster.pinned(1, 1).await;
        client.set("warm", "w").await.unwrap();

        let put = |number: u32| BatchPut {
            key: "key".into(),
            value: Some(number.to_string().into()),
            context: CausalContext::default(),
            ttl: None,
            condition: None,
        };
        for written in client.multi_put((0..300).map(put).collect(), PutOptions::default()).await {
            written.unwrap();
        }
        let found = client.get("key").await.unwrap();
        assert_eq!(found.siblings.iter().map(|sibling| &sibling.value[..]).collect::<Vec<_>>(), [b"299"]);
    });
}

#[test]
fn rejected_put_does_not_affect_its_batch() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = cluster.pinned(1, 1).await;
        client.set("taken", "w").await.unwrap();
        let in_flight = cluster.in_flight(1).await;

        let if_absent = PutOptions { condition: Some(Condition::IfAbsent), ..PutOptions::default() };
        let siblings = (0..40).map(|_| client.put("crowded", "value", PutOptions::default()));
        let (siblings, conditional) = join(join_all(siblings), client.put("taken", "value", if_absent)).await;

        assert_eq!(siblings.iter().filter(|put| put.is_ok()).count(), dynamomini_common::limits::SIBLINGS_MAX);
        assert!(conditional.is_err());
        assert_eq!(cluster.in_flight(1).await, in_flight);
    });
}

/// Writes keys through n1 with W = all. Each value equals its key.
async fn start_with_keys(simulation: Simulation, keys: &[&'static str]) -> (Cluster, Client) {
    let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
    let client = cluster.pinned(1, 1).await;
    for key in keys {
        client.set_with(*key, *key, SetOptions::default().w(Consistency::All)).await.unwrap();
    }
    (cluster, client)
}

#[test]
fn only_mismatching_get_in_batch_is_reread() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, client) = start_with_keys(simulation, &["missed"]).await;
        let engine = &cluster.engines()[&1];
        let stored = records(engine, cluster.info.partitions.buckets()).await;
        let missed = stored.into_keys().map(|(bucket, key)| Mutation::Delete { slot: StorageKey { bucket, key } });
        engine.write(engine.epoch(), missed.collect()).await.unwrap();
        client.set_with("agreed", "agreed", SetOptions::default().w(Consistency::All)).await.unwrap();
        let in_flight = cluster.in_flight(1).await;

        let found = join_all(["agreed", "missed", "absent"].map(|key| client.get(key))).await;
        let values: Vec<_> = found.into_iter().map(|found| found.unwrap().value().unwrap()).collect();
        assert_eq!(values, [Some("agreed".into()), Some("missed".into()), None]);
        assert_eq!(cluster.metric(1, "dynamomini_digest_mismatches_total").await, 1.0);
        assert_eq!(cluster.in_flight(1).await, in_flight);
    });
}

#[test]
fn batched_get_keeps_its_deadline_and_uses_first_response() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, client) = start_with_keys(simulation, &["short", "long"]).await;
        for other in [2, 3] {
            cluster.network.set(address(other).ip(), address(1).ip(), |link| link.latency = DELAY);
        }

        let start = Instant::now();
        let get = async |key: &'static str, timeout| {
            let options = GetOptions { timeout: Some(timeout), ..GetOptions::default() };
            (client.get_with(key, options).await, start.elapsed())
        };
        let (short, long) = join(get("short", SHORT), get("long", 20 * DELAY)).await;

        assert!(short.0.is_err() && short.1 <= SHORT + SHORT / 10, "{short:?}");
        // The coordinator also sends a hedged request to a second replica, whose response arrives at least 10 ms later.
        assert!(long.0.is_ok() && (DELAY..DELAY + Duration::from_millis(10)).contains(&long.1), "{long:?}");
        assert!(cluster.metric(1, "dynamomini_hedges_total").await >= 2.0);
    });
}
