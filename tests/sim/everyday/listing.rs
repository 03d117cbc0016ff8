//! Listings of keys, which replicas serve from the headers of their records.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, Found, PutOptions, ScanOptions};
use dynamomini::types::Namespace;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::meter::Value;
use dynamomini_resp::{Mode, Settings};
use dynamomini_storage::Durability;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::both_kinds::Kind;
use crate::listeners::settings;
use crate::network::Conditions;
use crate::resp_client::{Connection, Reply};
use crate::world::{Simulation, simulate};

/// Starts three nodes on disks, without value caches.
async fn start(simulation: Simulation, kind: Kind) -> Cluster {
    let mut setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
    // With small files, the nodes would read their logs in the background.
    setup.log_file_bytes = Some(8 << 20);
    if kind == Kind::Atomic {
        setup.atomic.insert(Namespace::default());
    }
    Cluster::start_with(simulation, Conditions::default(), setup).await
}

async fn scan(client: &Client, keys_only: bool, page: u32) -> Vec<(Bytes, Found)> {
    let mut scan = client.scan("", ScanOptions { keys_only, page, ..ScanOptions::default() });
    let mut items = Vec::new();
    while let Some(item) = scan.next().await.unwrap() {
        items.push(item);
    }
    items
}

/// The keys include siblings, a tombstone, an expired value, a collection, and keys that sort after the reserved ones.
#[test]
fn scan_of_keys_matches_scan_of_values() {
    for kind in [Kind::Ordinary, Kind::Atomic] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = start(simulation, kind).await;
            let client = cluster.client(1).await;
            let members: String = (0..2_000).map(|number| format!(" member{number}")).collect();
            let fill_set = format!("SADD set{members}");
            let commands = ["SET deleted v", "DEL deleted", "SET expired v PX 10", "SET expiring v EX 900", &fill_set];
            let replies = cluster.listeners.connection(1).pipeline(&commands).await;
            assert!(!replies.iter().any(Reply::is_error), "{replies:?}");
            for value in ["one", "two"] {
                client.put("siblings", value, PutOptions::default()).await.unwrap();
            }
            for number in 0..100 {
                client.set(Bytes::from(vec![0xff, 0xff, 0xff, number]), "v").await.unwrap();
            }
            sleep(Duration::from_secs(1)).await;

            let mut expected = scan(&client, false, 0).await;
            assert_eq!(expected.len(), 103, "{kind:?}");
            for sibling in expected.iter_mut().flat_map(|(_, found)| &mut found.siblings) {
                sibling.value = Bytes::new();
            }
            for page in [0, 1] {
                assert_eq!(scan(&client, true, page).await, expected, "{kind:?}, page size {page}");
            }
        });
    }
}

#[test]
fn listings_neither_read_nor_send_values() {
    const KEYS: usize = 40;
    const VALUE_BYTES: u64 = 50_000;
    for kind in [Kind::Ordinary, Kind::Atomic] {
        simulate(2, 0.0, move |simulation| async move {
            let cluster = start(simulation, kind).await;
            let mut redis = cluster.listeners.connection(1);
            for key in 0..KEYS {
                assert!(!redis.call(&format!("SETRANGE {key} {} x", VALUE_BYTES - 1)).await.is_error());
            }
            // In an atomic namespace, this also moves the last changes from the register to their records.
            assert_eq!(redis.call("DBSIZE").await, Reply::Integer(KEYS.try_into().unwrap()));
            sleep(Duration::from_secs(10)).await;

            let read = || (1..=3).map(|node| cluster.host(node).disk.bytes_read()).sum::<u64>();
            let sent = || (1..=3).map(|node| cluster.network.sent_by(address(node).ip())).sum::<u64>();
            for command in ["DBSIZE", "KEYS *", "SCAN 0 COUNT 1000", "RANDOMKEY"] {
                let read_before = read();
                let sent_before = sent();
                assert!(!redis.call(command).await.is_error());
                let bytes_read = read() - read_before;
                let bytes_sent = sent() - sent_before;
                println!("{kind:?} {command}: read {bytes_read} bytes, sent {bytes_sent}");
                assert!(bytes_read < VALUE_BYTES && bytes_sent < VALUE_BYTES, "{kind:?} {command} touched a value");
            }
        });
    }
}

/// Each `SCAN` of a sparse namespace reads some partitions ahead. With a prefix, it reads them from a quorum.
#[test]
fn small_scans_visit_each_partition_about_twice() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, Kind::Ordinary).await;
        let mut redis = cluster.listeners.connection(1);
        run_all(&mut redis, (0..200).map(|key| format!("SET k{key} v"))).await;

        let sent = || (1..=3).map(|node| cluster.network.sent_by(address(node).ip())).sum::<u64>();
        let before = sent();
        assert!(!redis.call("SCAN 0 MATCH k* COUNT 1000").await.is_error());
        let one_pass = sent() - before;

        let before = sent();
        let mut cursor = "0".to_owned();
        loop {
            let Reply::Array(reply) = redis.call(&format!("SCAN {cursor} MATCH k*")).await else {
                panic!("SCAN failed")
            };
            cursor = reply[0].to_string().replace('"', "");
            if cursor == "0" {
                break;
            }
        }
        let in_steps = sent() - before;
        println!("one pass sent {one_pass} bytes, and the steps {in_steps}");
        assert!(in_steps < 3 * one_pass, "one pass sent {one_pass} bytes, and the steps {in_steps}");
    });
}

/// The steps of a `SCAN` end with their buckets, so none of them reads a key that it does not return.
#[test]
fn small_scans_read_each_key_once() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, Kind::Ordinary).await;
        let buckets = cluster.info.partitions.count();
        let mut redis = cluster.listeners.connection(1);
        run_all(&mut redis, (0..40 * buckets).map(|key| format!("SET {key} v"))).await;

        let before = cluster.counter(1, "scans").await;
        let mut cursor = "0".to_owned();
        loop {
            let Reply::Array(reply) = redis.call(&format!("SCAN {cursor}")).await else { panic!("SCAN failed") };
            cursor = reply[0].to_string().replace('"', "");
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(cluster.counter(1, "scans").await - before, u64::from(buckets));
    });
}

/// Returns the number of pages that the nodes have read from their stores.
async fn pages_read(cluster: &Cluster) -> u64 {
    let mut pages = 0;
    for node in 1..=3 {
        let families = cluster.node(node).observer().metrics().await;
        let calls = families.iter().find(|family| family.name == "dynamomini_storage_duration_seconds").unwrap();
        for sample in calls.samples.iter().filter(|sample| sample.labels == [("call", "scan".to_owned())]) {
            let Value::Durations(durations) = &sample.value else { panic!("{sample:?}") };
            pages += durations.count();
        }
    }
    pages
}

#[test]
fn listings_do_not_read_the_tombstones_of_a_flush() {
    simulate(5, 0.0, |simulation| async move {
        let cluster = start(simulation, Kind::Ordinary).await;
        let mut redis = cluster.listeners.connection(1);
        run_all(&mut redis, (0..500).map(|key| format!("SET {key} v"))).await;
        run_all(&mut redis, ["FLUSHDB".to_owned(), "DBSIZE".to_owned()].into_iter()).await;

        let before = pages_read(&cluster).await;
        assert_eq!(redis.call("KEYS *").await, Reply::Array(Vec::new()));
        assert_eq!(pages_read(&cluster).await - before, 0);

        run_all(&mut redis, std::iter::once("SET 7 v".to_owned())).await;
        assert_eq!(redis.call("KEYS *").await.to_string(), r#"["7"]"#);
        assert_eq!(pages_read(&cluster).await - before, 1, "one partition is read from the local replica");
    });
}

/// A replica that has missed a flush lists keys of which the other replica has only tombstones.
#[test]
fn stale_replica_does_not_revive_flushed_keys() {
    simulate(5, 0.0, |simulation| async move {
        let cluster = start(simulation, Kind::Ordinary).await;
        let mut redis = cluster.listeners.connection(2);
        run_all(&mut redis, (0..50).map(|key| format!("SET {key} v"))).await;
        cluster.isolate(1, true);
        sleep(Duration::from_secs(10)).await;
        run_all(&mut redis, ["FLUSHDB".to_owned(), "DBSIZE".to_owned()].into_iter()).await;

        cluster.isolate(1, false);
        let mut stale = cluster.listeners.connection(1);
        let keys = loop {
            let reply = stale.call("KEYS *").await;
            if !reply.is_error() {
                break reply;
            }
            sleep(Duration::from_millis(10)).await;
        };
        assert_eq!(keys, Reply::Array(Vec::new()));
    });
}

/// Returns the reply to `DBSIZE`, with the number of partitions that replicas have scanned for it, and the number of steps
/// in which the coordinator has listed partitions.
async fn dbsize(redis: &mut Connection) -> (Reply, u64, u64) {
    coverage::take();
    let reply = redis.call("DBSIZE").await;
    let reached = BTreeMap::from_iter(coverage::take());
    (reply, reached[&Branch::PartitionCounted], reached[&Branch::PartitionListed])
}

async fn run_all(redis: &mut Connection, commands: impl Iterator<Item = String>) {
    let replies = redis.pipeline(&commands.collect::<Vec<_>>()).await;
    assert!(!replies.iter().any(Reply::is_error), "{replies:?}");
    sleep(Duration::from_secs(1)).await;
}

#[test]
fn counts_follow_writes_and_expiry_without_scans() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = start(simulation, Kind::Ordinary).await;
        let mut redis = cluster.listeners.connection(1);
        let mut all = cluster.listeners.connection(2);
        assert!(!all.call("CONSISTENCY READ all").await.is_error());
        run_all(&mut redis, (0..50).map(|key| format!("SET {key} v"))).await;
        assert_eq!(dbsize(&mut all).await.0, Reply::Integer(50));

        run_all(&mut redis, (40..100).map(|key| format!("SET {key} v EX 20"))).await;
        run_all(&mut redis, (0..10).map(|key| format!("DEL {key}"))).await;
        run_all(&mut redis, (90..100).map(|key| format!("PERSIST {key}"))).await;
        let client = cluster.client(1).await;
        for value in ["one", "two"] {
            client.put("siblings", value, PutOptions::default()).await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        assert_eq!(dbsize(&mut redis).await, (Reply::Integer(91), 0, 0));

        sleep(Duration::from_secs(20)).await;
        assert_eq!(dbsize(&mut redis).await, (Reply::Integer(41), 0, 0));
        assert_eq!(dbsize(&mut all).await, (Reply::Integer(41), 0, 0));
    });
}

/// n1 has missed the deletes, and therefore counts more keys than the others.
#[test]
fn counts_of_differing_replicas_are_not_used() {
    simulate(4, 0.0, |simulation| async move {
        let cluster = start(simulation, Kind::Ordinary).await;
        let mut redis = cluster.listeners.connection(2);
        run_all(&mut redis, (0..20).map(|key| format!("SET {key} v"))).await;
        cluster.isolate(1, true);
        sleep(Duration::from_secs(10)).await;
        run_all(&mut redis, (0..10).map(|key| format!("DEL {key}"))).await;

        assert!(!redis.call("CONSISTENCY READ all").await.is_error());
        cluster.isolate(1, false);
        let (size, listed) = loop {
            let (size, _, listed) = dbsize(&mut redis).await;
            if !size.is_error() {
                break (size, listed);
            }
            sleep(Duration::from_millis(10)).await;
        };
        assert_eq!(size, Reply::Integer(10));
        assert!(listed > 0);
    });
}

#[test]
fn nodes_in_cluster_mode_share_the_count() {
    simulate(7, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        for node in 1..=3 {
            cluster.configure_listener(node, Settings { mode: Mode::Cluster, ..settings() });
        }
        sleep(Duration::from_secs(10)).await;
        let pairs: String = (0..1_001).map(|key| format!(" {{tag}}{key} v")).collect();
        run_all(&mut cluster.listeners.connection(1), std::iter::once(format!("MSET{pairs}"))).await;

        let mut total = 0;
        for node in 1..=3 {
            let size = cluster.listeners.connection(node).call("DBSIZE").await;
            let Reply::Integer(size @ 333..=334) = size else { panic!("n{node} reports {size}") };
            total += size;
        }
        assert_eq!(total, 1_001);
    });
}

/// Each stage of a join makes the owners reject the listings that are in flight.
#[test]
fn listings_continue_during_a_join() {
    for kind in [Kind::Ordinary, Kind::Atomic] {
        simulate(6, 0.0, move |simulation| async move {
            let mut setup = Setup { nodes: 3, ..Setup::default() };
            if kind == Kind::Atomic {
                setup.atomic.insert(Namespace::default());
            }
            let conditions = Conditions { latency: Duration::from_millis(10), ..Conditions::default() };
            let mut cluster = Cluster::start_with(simulation, conditions, setup).await;
            run_all(&mut cluster.listeners.connection(1), (0..3).map(|key| format!("SET {key} v"))).await;
            cluster.start_joining(4).await;

            let has_joined = || {
                let layout = cluster.layout_of(2).layout;
                layout.members().len() == 4 && layout.next.is_none()
            };
            let repeat = async |command: &str| {
                let mut redis = cluster.listeners.connection(2);
                while !has_joined() {
                    let reply = redis.call(command).await;
                    assert!(!reply.is_error(), "{kind:?} {command}: {reply}");
                    sleep(Duration::from_millis(1)).await;
                }
            };
            assert!(!has_joined());
            tokio::join!(repeat("DBSIZE"), repeat("SCAN 0"));
        });
    }
}

/// Counts the heap allocations of all nodes for a command.
async fn allocations(cluster: &Cluster, redis: &mut Connection, command: &str) -> u64 {
    (1..=3).for_each(|node| cluster.world(node).start_counting());
    assert!(!redis.call(command).await.is_error());
    (1..=3).map(|node| cluster.world(node).stop_counting().allocations).sum()
}

/// The first request reads one bucket, and the second one all others.
#[test]
fn listing_of_few_keys_takes_two_round_trips() {
    const ROUND_TRIP: Duration = Duration::from_millis(50);
    simulate(9, 0.0, |simulation| async move {
        let conditions = Conditions { latency: ROUND_TRIP / 2, ..Conditions::default() };
        let cluster = Cluster::start(simulation, conditions, 3).await;
        sleep(Duration::from_secs(10)).await;
        let mut redis = cluster.listeners.connection(1);
        run_all(&mut redis, std::iter::once("SET key v".to_owned())).await;

        let started = Instant::now();
        assert_eq!(redis.call("KEYS k*").await, Reply::Array(vec![Reply::bulk("key")]));
        assert!(started.elapsed() < 3 * ROUND_TRIP, "{:?}", started.elapsed());
    });
}

/// When a change lowers the count, lower its limit too.
#[test]
fn scan_stays_within_its_budget() {
    simulate(8, 0.0, |simulation| async move {
        let cluster = start(simulation, Kind::Ordinary).await;
        let mut redis = cluster.listeners.connection(1);
        run_all(&mut redis, (0..2_000).map(|key| format!("SET {key} v"))).await;
        sleep(Duration::from_secs(10)).await;
        let allocations = allocations(&cluster, &mut redis, "SCAN 0 COUNT 1000").await;
        println!("SCAN COUNT 1000 took {allocations} allocations");
        assert!(allocations < 18_000, "{allocations} allocations");
    });
}

#[test]
fn listing_does_not_copy_dead_keys() {
    const DEAD_KEYS: u64 = 1_000;
    simulate(5, 0.0, |simulation| async move {
        let cluster = start(simulation, Kind::Ordinary).await;
        let mut redis = cluster.listeners.connection(1);
        run_all(&mut redis, std::iter::once("SET live v".to_owned())).await;
        // A partition without live keys is not read at all, so all of them need some from the start.
        run_all(&mut redis, (0..DEAD_KEYS / 2).map(|key| format!("SET early{key} v"))).await;
        sleep(Duration::from_secs(10)).await;
        let before = allocations(&cluster, &mut redis, "KEYS *").await;
        run_all(&mut redis, (0..DEAD_KEYS).map(|key| format!("SET {key} v PX 500"))).await;
        sleep(Duration::from_secs(10)).await;
        let after = allocations(&cluster, &mut redis, "KEYS *").await;
        assert!(after < before + DEAD_KEYS, "{before} allocations without the dead keys, {after} with them");
    });
}
