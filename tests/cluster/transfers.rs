//! A node that sends or receives a data transfer is killed midway, while a background load verifies its own reads and
//! writes. The ownership change must complete without losing data, and in the end only the owners may hold data.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use dynamomini::client::{Client, GetOptions, PutOptions};
use dynamomini::types::{Consistency, Copies, NodeName, Partitions};
use dynamomini_common::env::Env;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_placement::layout::Change;
use dynamomini_placement::view::ClusterView;
use dynamomini_storage::{Durability, Engine, StoreConfig, StoreIdentity};
use dynamomini_wire::layout::SafetyOverride;
use dynamomini_wire::tasks::{Task, TaskKind, TaskOrder, TaskState};

use crate::anti_entropy::converged;
use crate::ownership::{add_node, cli};
use crate::processes::{Cluster, eventually};
use crate::steady::{self, Load};

/// The number of keys that are written once, before the change.
const KEYS: usize = 400;
/// The background load, which runs until the change has finished.
const LOAD: Load = Load { requests: usize::MAX, per_second: 40, keys: 40 };
/// The index of the joining node.
const TARGET: usize = 3;
/// The index of a node that the joining node copies data from.
const SOURCE: usize = 1;
const PARTITIONS: u32 = 32;
/// The latency target in these settings cannot be met, so the transfer is throttled to its minimum rate. That makes it
/// slow enough to be interrupted midway.
const SETTINGS: [&str; 7] = [
    "--",
    "--set",
    "cluster.partitions=32",
    "--set",
    "namespaces.default.sloppy=false",
    "--set",
    "timeouts.background_p99_ms=1",
];

fn value(key: usize) -> String {
    format!("{key} {}", "x".repeat(1_000))
}

/// Returns the joining node's copy task.
async fn copy_task(client: &Client) -> Option<Task> {
    let report = client.tasks(TaskOrder::List).await.ok()?;
    report.tasks.into_iter().find(|task| task.kind == TaskKind::Copy)
}

/// Waits until at least a quarter of the data is copied, and returns the task at that point.
async fn wait_until_midway(client: &Client) -> Task {
    let mut midway = None;
    eventually("a quarter of the data is copied", async || {
        midway = copy_task(client).await.filter(|task| task.done >= task.total / 4 && task.done > 0);
        midway.is_some()
    })
    .await;
    let midway = midway.unwrap();
    assert!(
        midway.state == TaskState::Running && midway.done < midway.total * 3 / 4,
        "the transfer is too far advanced: {midway:?}"
    );
    midway
}

/// Joins a fourth node and kills `victim` during the transfer. Returns two snapshots of the copy task: one from just
/// before the kill, and one from after the transfer has finished.
async fn join_and_kill(cluster: &mut Cluster, client: &Client, victim: usize) -> (Task, Task) {
    let quic = cluster.field(TARGET, "quic").to_owned();
    let join = Change::Join { name: cluster.name(TARGET), quic, zone: "default".parse().unwrap(), weight: 100 };
    let id = format!("layout-{}", client.change_layout(join, SafetyOverride::Nothing).await.unwrap().version);
    let midway = wait_until_midway(client).await;
    cluster.kill(victim).await;
    cluster.launch(victim);
    assert_eq!(cli(cluster, &format!("tasks wait {id}")).await["state"], "done");
    cluster.wait_until_connected().await;
    (midway, copy_task(client).await.expect("finished tasks stay listed"))
}

/// Reads all records from the storage of a stopped node.
async fn stored(cluster: &Cluster, node: usize) -> BTreeMap<Bytes, Bytes> {
    let path = PathBuf::from(cluster.field(node, "dir")).join("data/store");
    let config =
        StoreConfig::Embedded { path, durability: Durability::EveryBatch, cache_bytes: 1 << 20, memory_probe: None };
    let buckets = Partitions::new(PARTITIONS).unwrap();
    let identity = StoreIdentity { cluster: "dev".parse().unwrap(), node: cluster.name(node), buckets };
    let env = Env::real();
    let (engine, _) = Engine::open(&config, &identity, &env).await.unwrap();
    let mut records = BTreeMap::new();
    for bucket in buckets.buckets() {
        let page = engine.scan(bucket, b"", None, 1_000, usize::MAX).await.unwrap();
        assert!(!page.more && !page.has_corruption());
        records.extend(page.items);
    }
    engine.close().await.unwrap();
    env.stop();
    records
}

/// Asserts that there are `written` records, that all owners have identical copies, and that no other node has any.
fn assert_placement(view: &ClusterView, written: usize, by_node: &BTreeMap<NodeName, BTreeMap<Bytes, Bytes>>) {
    let ring = view.ring(Copies::settled(3)).unwrap();
    let overloaded =
        ring.balance().nodes.into_iter().find(|node| f64::from(node.owned) > (node.ideal * 1.05).max(node.ideal + 1.0));
    assert_eq!(overloaded, None, "data is spread unevenly");
    let keys: BTreeMap<&Bytes, &Bytes> = by_node.values().flatten().collect();
    assert_eq!(keys.len(), written);
    for (key, record) in keys {
        let partition = ring.partitions().of(record::position(view.hash(), key).unwrap());
        let owners = ring.preference_list(partition);
        for (name, records) in by_node {
            let owns = owners.contains(&ClusterHash::node_id(name));
            assert_eq!(records.get(key), owns.then_some(record), "{key:?} on {name} (owner: {owns})");
        }
    }
}

async fn run_interrupted_join(victim: usize) -> (Task, Task) {
    let mut cluster = Cluster::start(&SETTINGS).await;
    let client = cluster.client().await;
    for key in 0..KEYS {
        client.put(format!("k{key}"), value(key), PutOptions::default()).await.unwrap();
    }
    add_node(&mut cluster, &["--approve"]).await;
    let (ended, end) = tokio::sync::oneshot::channel();
    let change = async {
        let copy_tasks = join_and_kill(&mut cluster, &client, victim).await;
        ended.send(()).unwrap();
        copy_tasks
    };
    let end = async { end.await.unwrap() };
    let (report, copy_tasks) = tokio::join!(steady::run_until(&client, LOAD, "steady", end), change);
    assert!(report.mismatches.is_empty() && report.errors.is_empty(), "{:?} {:?}", report.mismatches, report.errors);
    assert!(report.latencies.len() > 20, "the load is too small: {} requests", report.latencies.len());

    for key in 0..KEYS {
        let all = GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
        let found = client.get_with(format!("k{key}"), all).await.unwrap();
        let values: Vec<&[u8]> = found.siblings.iter().map(|sibling| &sibling.value[..]).collect();
        assert_eq!(values, [value(key).as_bytes()], "k{key}");
    }
    eventually("the former owners have dropped their data", async || {
        let tasks = client.tasks(TaskOrder::List).await.unwrap().tasks;
        let dropped = |name| {
            let mut cleanups = tasks.iter().filter(|task| task.kind == TaskKind::Shed && task.node == name).peekable();
            cleanups.peek().is_some() && cleanups.all(|task| task.state == TaskState::Done)
        };
        (0..TARGET).all(|node| dropped(cluster.name(node)))
    })
    .await;
    converged(&client, &cluster, "after the change").await;
    let view = client.refresh().await.unwrap();
    client.close().await;
    for node in 0..cluster.size() {
        cluster.kill(node).await;
    }
    let mut by_node = BTreeMap::new();
    for node in 0..cluster.size() {
        by_node.insert(cluster.name(node), stored(&cluster, node).await);
    }
    assert_placement(&view, KEYS + report.written, &by_node);
    copy_tasks
}

#[tokio::test]
async fn killed_target_resumes_transfer() {
    let (midway, finished) = run_interrupted_join(TARGET).await;
    let fetched = (midway.records, finished.records);
    // The new node owns three quarters of all keys. Keys that the background load overwrites may be transferred again.
    let share = (KEYS + LOAD.keys) as u64 * 3 / 4;
    assert!(
        fetched.0 > 50 && fetched.1 < share - fetched.0 / 2,
        "records were transferred twice: {fetched:?} of {share}"
    );
}

#[tokio::test]
async fn transfer_survives_killed_source() {
    let (midway, finished) = run_interrupted_join(SOURCE).await;
    assert!(finished.records > midway.records && finished.state == TaskState::Done, "{midway:?} {finished:?}");
}
