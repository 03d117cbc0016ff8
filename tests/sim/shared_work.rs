//! The work that backups, watches and reads of many keys avoid, and their results when they do so.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, GetOptions, PutOptions, SetOptions, WatchOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{Consistency, Namespace};
use dynamomini_backup::Scope;
use dynamomini_backup::create::{Destination, create};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::meter::Value;
use dynamomini_storage::Durability;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup};
use crate::fixtures::both_kinds::Kind;
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::world::{Simulation, simulate};

const KEYS: u64 = 8_000;
const VALUE_BYTES: u64 = 200;
/// The time after a start by which every node has summarized its partitions.
const SURVEY_TIME: Duration = Duration::from_secs(15);

/// Starts three nodes on disks, without value caches.
async fn start(simulation: Simulation, kind: Kind) -> Cluster {
    let mut setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
    // With small files, the nodes would read their logs in the background.
    setup.log_file_bytes = Some(64 << 20);
    if kind == Kind::Atomic {
        setup.atomic.insert(Namespace::default());
    }
    Cluster::start_with(simulation, Conditions::default(), setup).await
}

async fn fill(client: &Client) {
    let value = "x".repeat(usize::try_from(VALUE_BYTES).unwrap());
    let results = client.multi_set((0..KEYS).map(|number| (format!("key{number}"), value.clone()))).await;
    assert!(results.iter().all(Result::is_ok));
    sleep(SURVEY_TIME).await;
}

/// Backs up a namespace. Returns the number of keys that were saved or removed, and the bytes that the nodes have read.
async fn back_up(cluster: &Cluster, client: &Client, namespace: &Namespace, path: &Path) -> (u64, u64) {
    let bytes_read = || (1..=3).map(|node| cluster.host(node).disk.bytes_read()).sum::<u64>();
    let env = cluster.simulation.world("backup", 1).env();
    let before = bytes_read();
    let scope = Scope::Namespace(namespace.clone());
    let destination = Destination::Directory { path, full: false };
    let never = Box::pin(std::future::pending());
    let report = create(&env, client, scope, destination, None, never, &mut |_| Ok(())).await.unwrap();
    (report.size.keys + report.size.removed, bytes_read() - before)
}

#[test]
fn backup_reads_each_record_once_and_then_only_changed_partitions() {
    for (kind, name) in [(Kind::Ordinary, "default"), (Kind::Atomic, "default"), (Kind::Ordinary, "created")] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = &start(simulation, kind).await;
            let namespace = &Namespace::new(name).unwrap();
            let client = cluster.client(1).await;
            if name == "created" {
                client.create_namespace(namespace.clone(), None, NamespaceSettings::default()).await.unwrap();
            }
            let client = client.in_namespace(namespace.clone());
            fill(&client).await;

            let directory = tempfile::tempdir().unwrap();
            let back_up = || back_up(cluster, &client, namespace, directory.path());
            let (saved, full_bytes) = back_up().await;
            assert_eq!(saved, KEYS, "{kind:?} {name}");
            assert!(full_bytes < 2 * KEYS * VALUE_BYTES, "{kind:?} {name}: {full_bytes} bytes");
            let (saved, bytes) = back_up().await;
            assert!(saved == 0 && bytes < full_bytes / 100, "{kind:?} {name}: {saved} keys, {bytes} bytes");

            client.set("key1", "changed").await.unwrap();
            let (saved, bytes) = back_up().await;
            assert!(saved == 1 && bytes < full_bytes / 3, "{kind:?} {name}: {saved} keys, {bytes} bytes");

            for number in 0..20 {
                client.set(format!("key{number}"), "again").await.unwrap();
                client.set(format!("new{number}"), "new").await.unwrap();
                client.remove(format!("key{}", KEYS - 1 - number)).await.unwrap();
            }
            assert_eq!(back_up().await.0, 60, "{kind:?} {name}");
        });
    }
}

#[test]
fn incremental_backup_notices_a_flush_that_has_not_deleted_the_records_yet() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Kind::Atomic).await;
        let client = cluster.client(1).await;
        fill(&client).await;
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(back_up(&cluster, &client, &Namespace::default(), directory.path()).await.0, KEYS);
        assert_eq!(cluster.listeners.connection(1).call("FLUSHDB").await, Reply::ok());
        assert_eq!(back_up(&cluster, &client, &Namespace::default(), directory.path()).await.0, KEYS);
    });
}

/// The keys include a missing, a deleted and an expired one, siblings, a large value, and one that a node has missed.
#[test]
fn keys_that_are_read_together_have_the_results_of_separate_reads() {
    for nodes in [3, 5] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = Cluster::start(simulation, Conditions::default(), nodes).await;
            let client = cluster.pinned(1, 1).await;
            let keys: Vec<Bytes> = (0..600).map(|number| format!("key{number}").into()).collect();
            let results = client.multi_set(keys[1..].iter().map(|key| (key.clone(), key.clone()))).await;
            assert!(results.iter().all(Result::is_ok));
            client.remove("key1").await.unwrap();
            client.set_with("key2", "expired", SetOptions::default().ttl(Duration::from_millis(1))).await.unwrap();
            client.put("key3", "sibling", PutOptions::default()).await.unwrap();
            client.set("key4", "x".repeat(100_000)).await.unwrap();
            cluster.isolate(1, true);
            cluster.pinned(2, 2).await.set("key5", "missed").await.unwrap();
            cluster.isolate(1, false);
            sleep(Duration::from_secs(2)).await;

            for level in [Consistency::Quorum, Consistency::All, Consistency::One] {
                coverage::take();
                let together = client.multi_get(&keys, GetOptions::default().r(level)).await;
                let read_together = BTreeMap::from_iter(coverage::take())[&Branch::KeysReadTogether];
                assert!((597..600).contains(&read_together), "{read_together} keys at {level:?} on {nodes} nodes");
                for (key, found) in keys.iter().zip(together) {
                    let alone = client.get_with(key.clone(), GetOptions::default().r(level)).await.unwrap();
                    assert_eq!(found.unwrap().siblings, alone.siblings, "{key:?} at {level:?} on {nodes} nodes");
                }
            }
        });
    }
}

#[test]
fn read_of_many_keys_survives_a_paused_owner() {
    for paused in [2, 3] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
            let client = cluster.pinned(1, 1).await;
            let keys: Vec<Bytes> = (0..100).map(|number| format!("key{number}").into()).collect();
            assert!(client.multi_set(keys.iter().map(|key| (key.clone(), "v"))).await.iter().all(Result::is_ok));
            sleep(Duration::from_secs(1)).await;

            cluster.pause(paused);
            let started = tokio::time::Instant::now();
            for found in client.multi_get(&keys, GetOptions::default()).await {
                assert_eq!(found.unwrap().siblings[0].value, "v");
            }
            assert!(started.elapsed() < Duration::from_millis(200), "{:?}", started.elapsed());
        });
    }
}

#[test]
fn watchers_share_the_reads_of_a_change() {
    const WATCHERS: usize = 20;
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let mut watches = Vec::new();
        for number in 1..=WATCHERS {
            let mut watch = cluster.client(number).await.watch("watched", WatchOptions::default());
            watch.begin().await.unwrap();
            watches.push(watch);
        }

        let writer = cluster.client(WATCHERS + 1).await;
        let write = async {
            sleep(Duration::from_secs(1)).await;
            let before = quorum_reads(&cluster).await;
            writer.set("watched", "1").await.unwrap();
            sleep(Duration::from_secs(1)).await;
            quorum_reads(&cluster).await - before
        };
        let changes = join_all(watches.iter_mut().map(async |watch| watch.next().await.unwrap().unwrap()));
        let (reads, changes) = tokio::join!(write, changes);
        assert!(changes.iter().all(|change| change.found.siblings[0].value == "1"));
        assert!((1..=6).contains(&reads), "{reads} reads");
    });
}

/// Returns the number of quorum reads that all nodes have coordinated.
async fn quorum_reads(cluster: &Cluster) -> u64 {
    let mut reads = 0;
    for node in 1..=3 {
        let families = cluster.node(node).observer().metrics().await;
        let stages = families.iter().find(|family| family.name == "dynamomini_stage_duration_seconds").unwrap();
        for sample in stages.samples.iter().filter(|sample| sample.labels[0].1 == "get_quorum") {
            let Value::Durations(durations) = &sample.value else { panic!("{sample:?}") };
            reads += durations.count();
        }
    }
    reads
}
