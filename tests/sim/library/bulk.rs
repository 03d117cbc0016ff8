//! Scans, batches and sessions with hundreds of requests or keys.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{BatchPut, ClientError, GetOptions, PutOptions, ScanOptions};
use dynamomini_wire::error::ServeError;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::library::{all_keys, bytes, on_disks, three_nodes, with_cluster};
use crate::library::batch;
use crate::network::Conditions;
use crate::world::simulate;

#[test]
fn scan_returns_stable_keys_once_during_writes() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let stable: Vec<Bytes> = (0..500).map(|number| Bytes::from(format!("stay/{number:04}"))).collect();
        let puts = stable.iter().map(|key| batch(key.clone(), "v")).collect();
        assert!(client.multi_put(puts, PutOptions::default()).await.iter().all(Result::is_ok));
        let mut scan = client.scan("stay/", ScanOptions { page: 7, ..ScanOptions::default() });
        let mut keys = Vec::new();
        while let Some((key, found)) = scan.next().await.unwrap() {
            assert!(found.exists());
            let number = keys.len();
            client.put(format!("stay/late {number}"), "v", PutOptions::default()).await.unwrap();
            client.put(format!("other/{number}"), "v", PutOptions::default()).await.unwrap();
            client.put(key.clone(), "again", PutOptions::after(&found.context)).await.unwrap();
            keys.push(key);
            assert!(keys.len() < 10_000, "the scan does not end");
        }
        let set: BTreeSet<Bytes> = keys.iter().cloned().collect();
        assert_eq!(set.len(), keys.len(), "the scan returned a key twice");
        assert!(stable.iter().all(|key| set.contains(key)));
        assert!(keys.iter().all(|key| key.starts_with(b"stay/")));
        let options = ScanOptions { keys_only: true, page: 3, ..ScanOptions::default() };
        let again = all_keys(&cluster.pinned(2, 2).await, "stay/0", options).await;
        assert_eq!(again.len(), 500, "{again:?}");
    });
}

#[test]
fn batch_results_are_in_request_order() {
    with_cluster(Setup { nodes: 5, ..Setup::default() }, async |cluster| {
        let client = cluster.client(1).await;
        let keys: Vec<Bytes> = (0..2_500).map(|number| Bytes::from(format!("k{number}"))).collect();
        let puts = keys.iter().map(|key| batch(key.clone(), key.clone())).collect();
        let written = client.multi_put(puts, PutOptions::default()).await;
        let error = written.iter().find_map(|outcome| outcome.as_ref().err());
        assert!(error.is_none(), "{error:?}");
        let mut requested = keys.clone();
        requested.insert(7, bytes("absent"));
        requested.insert(8, bytes(""));
        for client in [client, cluster.pinned(2, 5).await] {
            let found = client.multi_get(&requested, GetOptions::default()).await;
            for (key, found) in requested.iter().zip(&found) {
                match (&key[..], found) {
                    (b"absent", Ok(found)) => assert!(!found.exists()),
                    (b"", Err(ClientError::Rejected(ServeError::Invalid(_)))) => {}
                    (_, Ok(found)) => assert_eq!(found.single(), Some(key)),
                    (_, Err(error)) => panic!("{error}"),
                }
            }
        }
    });
}

#[test]
fn session_reads_its_writes_with_quorum_of_one() {
    with_cluster(Setup { quorum_of_one: true, ..three_nodes() }, async |cluster| {
        let client = cluster.client(1).await;
        let session = client.session();
        for number in 0..300 {
            let value = format!("{number}");
            session.put("k", value.clone(), PutOptions::default()).await.unwrap();
            let found = session.get("k").await.unwrap();
            assert_eq!(found.single(), Some(&Bytes::from(value)), "after {number} writes");
        }
        session.delete("k", PutOptions::default()).await.unwrap();
        assert!(!session.get("k").await.unwrap().exists());
    });
}

/// A page of large values is full long before it has its maximum number of keys. Backups read their pages the same way.
#[test]
fn scan_reads_little_beyond_each_page() {
    const KEYS: u64 = 800;
    const VALUE_BYTES: u64 = 10_000;
    simulate(1, 0.0, |simulation| async move {
        let cluster =
            Cluster::start_with(simulation, Conditions::default(), Setup { nodes: 3, ..Setup::default() }).await;
        sleep(Duration::from_secs(10)).await;
        let mut redis = cluster.listeners.connection(1);
        for key in 0..KEYS {
            assert!(!redis.call(&format!("SETRANGE {key} {} x", VALUE_BYTES - 1)).await.is_error());
        }
        let client = cluster.client(1).await;

        let sent = || (1..=3).map(|node| cluster.network.sent_by(address(node).ip())).sum::<u64>();
        let before = sent();
        let mut scan = client.scan("", ScanOptions { page: 1_000, ..ScanOptions::default() });
        let mut count = 0;
        while scan.next().await.unwrap().is_some() {
            count += 1;
        }
        assert_eq!(count, KEYS);
        // Each value must travel from a second replica to the coordinator, and from there to the client.
        let percent = 100 * (sent() - before) / (KEYS * VALUE_BYTES);
        println!("the nodes sent {percent}% of the data");
        assert!(percent < 270, "the nodes sent {percent}% of the data");
    });
}

fn writes(round: usize) -> Vec<BatchPut> {
    (0..300).map(|number| batch(Bytes::from(format!("{round}/{number}")), "v")).collect()
}

#[test]
fn batch_keeps_its_coordinator_while_all_nodes_stall() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        assert!(client.multi_put(writes(0), PutOptions::default()).await.iter().all(Result::is_ok));

        let before = client.metrics();
        (1..=3).for_each(|node| cluster.pause(node));
        let resume = async {
            sleep(Duration::from_millis(600)).await;
            for node in 1..=3 {
                cluster.resume(node);
                sleep(Duration::from_millis(5)).await;
            }
        };
        let (written, ()) = tokio::join!(client.multi_put(writes(1), PutOptions::default()), resume);
        assert!(written.iter().all(Result::is_ok));
        let after = client.metrics();
        assert_eq!((after.failovers, after.hedges), (before.failovers, before.hedges));
    });
}

#[test]
fn batch_fails_over_when_only_its_node_stalls() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        assert!(client.multi_put(writes(0), PutOptions::default()).await.iter().all(Result::is_ok));

        cluster.pause(1);
        let started = Instant::now();
        assert!(client.multi_put(writes(1), PutOptions::default()).await.iter().all(Result::is_ok));
        assert!(client.metrics().failovers > 0);
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    });
}

#[test]
fn only_one_replica_reads_an_uncached_value() {
    const VALUE_BYTES: usize = 50_000;
    let setup = Setup { log_file_bytes: Some(8 << 20), cache_bytes: 0, ..on_disks() };
    with_cluster(setup, async |cluster| {
        let client = cluster.pinned(1, 1).await;
        client.set("key", vec![7; VALUE_BYTES]).await.unwrap();
        sleep(Duration::from_secs(10)).await;

        let read = || (1..=3).map(|node| cluster.host(node).disk.bytes_read()).sum::<u64>();
        let before = read();
        assert!(client.get("key").await.unwrap().exists());
        assert_eq!((read() - before) / VALUE_BYTES as u64, 1);
    });
}
