//! Hinted handoff and anti-entropy restore a node that was down or lost its data. No client has to read the keys for
//! that to happen. The tests use real processes and every engine. `DYNAMOMINI_FULL=1` uses 100,000 keys.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use dynamomini::client::{Client, GetOptions, PutOptions};
use dynamomini::types::Consistency;
use dynamomini_wire::status::NodeStatus;
use dynamomini_wire::sync::RepairRequest;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use crate::processes::{Cluster, eventually, has_redis, program, stderr};

/// The number of concurrent requests.
const IN_FLIGHT: usize = 64;
/// The time within which the replicas must converge.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the number of keys to write, and how many of them to delete.
pub(crate) fn sizes() -> (usize, usize) {
    if std::env::var("DYNAMOMINI_FULL").as_deref() == Ok("1") { (100_000, 10_000) } else { (2_000, 200) }
}

fn key(number: usize) -> String {
    format!("item/{number:06}")
}

pub(crate) fn value(number: usize) -> String {
    format!("{number:0100}")
}

async fn for_each_key(count: usize, work: impl AsyncFn(usize)) {
    let work = &work;
    stream::iter(0..count).for_each_concurrent(IN_FLIGHT, |number| work(number)).await;
}

/// Writes all keys, and then deletes those with the lowest numbers.
pub(crate) async fn fill(client: &Client) {
    let (keys, deleted) = sizes();
    for_each_key(keys, async |number| {
        let put = client.put(key(number), value(number), PutOptions::default()).await;
        put.unwrap_or_else(|error| panic!("{}: {error}", key(number)));
    })
    .await;
    for_each_key(deleted, async |number| {
        // Pass the causal context from a read, so that the delete replaces the value regardless of which node
        // coordinated the put.
        let found = client.get(key(number)).await.unwrap();
        client.delete(key(number), PutOptions::after(&found.context)).await.unwrap();
    })
    .await;
}

pub(crate) async fn statuses(client: &Client, cluster: &Cluster) -> Vec<NodeStatus> {
    let mut statuses = Vec::new();
    for node in 0..cluster.size() {
        let status = RefCell::new(None);
        crate::processes::eventually("the node reports its status", async || {
            *status.borrow_mut() = client.status(&cluster.name(node)).await.ok();
            status.borrow().is_some()
        })
        .await;
        statuses.extend(status.into_inner());
    }
    statuses
}

/// Waits until every node has caught up and has compared each of its partitions with that partition's other owners.
/// Does not read any keys.
pub(crate) async fn converged(client: &Client, cluster: &Cluster, label: &str) {
    let start = Instant::now();
    let mut since: BTreeMap<usize, u64> = BTreeMap::new();
    while !all_compared(client, cluster, &mut since).await {
        assert!(start.elapsed() < TIMEOUT, "{label}: no convergence within {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let after = statuses(client, cluster).await;
    let peers = after.iter().flat_map(|status| &status.sync.peers);
    let (records, bytes) = peers.fold((0, 0), |(records, bytes), peer| {
        (records + peer.records_in + peer.records_out, bytes + peer.bytes_in + peer.bytes_out)
    });
    let hints: u64 = after.iter().map(|status| crate::processes::counter(status, "hints_delivered")).sum();
    eprintln!(
        "{label}: equal after {:.1} s; anti-entropy since the nodes' start: {records} records, {bytes} bytes; {hints} hints delivered",
        start.elapsed().as_secs_f64()
    );
    let is_behind = |status: &NodeStatus| status.hints > 0 || status.health.starts_with("catching-up");
    while statuses(client, cluster).await.iter().any(is_behind) {
        assert!(start.elapsed() < TIMEOUT, "{label}: hints remain or a node is still catching up after {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    eprintln!("{label}: no hint left and all caught up after {:.1} s", start.elapsed().as_secs_f64());
}

/// Checks the progress of a repair on every node. `since` maps each node to the start time of its repair, and a repair
/// is started on any node that has no entry yet. Returns whether every node has built all of its hash trees and
/// finished its repair.
async fn all_compared(client: &Client, cluster: &Cluster, since: &mut BTreeMap<usize, u64>) -> bool {
    let mut all_done = true;
    for node in 0..cluster.size() {
        let request = RepairRequest { partition: None, since_ms: since.get(&node).copied() };
        let Ok(progress) = client.repair(&cluster.name(node), request).await else { return false };
        since.insert(node, progress.since_ms);
        let compared = progress.trees.iter().all(|tree| tree.done == tree.peers);
        all_done &= compared && !progress.trees.is_empty() && progress.sync.known == progress.sync.partitions;
    }
    all_done
}

/// Kills all other nodes and verifies the whole data set on `node`.
pub(crate) async fn assert_has_all_keys(cluster: &mut Cluster, node: usize) {
    for other in (0..cluster.size()).filter(|other| *other != node) {
        cluster.kill(other).await;
    }
    let client = cluster.pinned(node).await;
    let (keys, deleted) = sizes();
    let one = GetOptions { r: Some(Consistency::Count(1)), ..GetOptions::default() };
    let client = &client;
    for_each_key(keys, async |number| {
        let found = client.get_with(key(number), one.clone()).await;
        let found = found.unwrap_or_else(|error| panic!("{}: {error}", key(number)));
        let expected = (number >= deleted).then(|| value(number));
        let values: Vec<_> = found.siblings.iter().map(|sibling| sibling.value.clone()).collect();
        assert_eq!(values, expected.into_iter().map(bytes::Bytes::from).collect::<Vec<_>>(), "{}", key(number));
    })
    .await;
}

async fn down_node_catches_up(storage: &str) {
    let mut cluster = Cluster::start(&["--storage", storage]).await;
    let client = cluster.client().await;
    cluster.kill(2).await;
    fill(&client).await;
    cluster.launch(2);
    cluster.wait_until_connected().await;
    converged(&client, &cluster, &format!("{storage}, node was down")).await;
    assert_has_all_keys(&mut cluster, 2).await;
}

#[tokio::test]
async fn down_node_catches_up_embedded() {
    down_node_catches_up("embedded").await;
}

#[tokio::test]
async fn down_node_catches_up_redis() {
    if has_redis() {
        down_node_catches_up("redis").await;
    }
}

#[tokio::test]
async fn flushed_redis_is_refilled() {
    if !has_redis() {
        return;
    }
    let mut cluster = Cluster::start(&["--storage", "redis"]).await;
    let client = cluster.client().await;
    fill(&client).await;
    converged(&client, &cluster, "redis, before").await;
    let epoch = statuses(&client, &cluster).await[1].epoch;
    assert!(crate::redis::redis_command(&cluster, 1, "FLUSHALL").unwrap().starts_with("+OK"));
    crate::processes::eventually("the node starts a new epoch", async || {
        statuses(&client, &cluster).await[1].epoch != epoch
    })
    .await;
    converged(&client, &cluster, "redis, flushed").await;
    assert_has_all_keys(&mut cluster, 1).await;
}

#[tokio::test]
async fn removed_data_directory_is_refilled() {
    let mut cluster = Cluster::start(&[]).await;
    let client = cluster.client().await;
    fill(&client).await;
    converged(&client, &cluster, "embedded, before").await;
    cluster.kill(1).await;
    std::fs::remove_dir_all(PathBuf::from(cluster.field(1, "dir")).join("data")).unwrap();
    cluster.launch(1);
    cluster.wait_until_connected().await;
    converged(&client, &cluster, "embedded, data removed").await;
    assert_has_all_keys(&mut cluster, 1).await;
}

/// Hash trees that were saved at a graceful shutdown are reused. After a crash they are rebuilt.
#[tokio::test]
async fn trees_are_reused_only_after_graceful_restart() {
    let mut cluster = Cluster::start(&[]).await;
    let client = cluster.client().await;
    fill(&client).await;
    converged(&client, &cluster, "before a restart").await;
    assert!(cluster.terminate().await.success(), "{}", cluster.dev_output());
    let trees_path = |cluster: &Cluster| PathBuf::from(cluster.field(0, "dir")).join("data/trees");
    assert!(trees_path(&cluster).exists());
    cluster.restart_dev(&[]).await;
    let client = cluster.client().await;
    assert!(
        !trees_path(&cluster).exists(),
        "the saved trees must be deleted at startup, or a crash would leave stale ones"
    );
    converged(&client, &cluster, "after a graceful restart").await;
    let built = |status: &NodeStatus| crate::processes::counter(status, "trees_built");
    assert!(statuses(&client, &cluster).await.iter().all(|status| built(status) == 0), "the trees were rebuilt");
    cluster.kill(0).await;
    cluster.launch(0);
    cluster.wait_until_connected().await;
    converged(&client, &cluster, "after a crash").await;
    assert!(built(&statuses(&client, &cluster).await[0]) > 0);
}

#[tokio::test]
async fn repair_waits_and_reports_progress() {
    let mut cluster = Cluster::start(&[]).await;
    let client = cluster.client().await;
    client.put("a", "b", PutOptions::default()).await.unwrap();
    let config = cluster.client_config();
    let run = async |extra_arguments: &[&str]| {
        let mut arguments = vec!["repair", "--json", "--config", &config];
        arguments.extend(extra_arguments);
        crate::processes::output(program(&arguments)).await
    };
    let output = run(&["--wait", "--within", "50s"]).await;
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(output.status.success(), "{report}");
    assert_eq!(report["done"], true, "{report}");
    assert_eq!(report["nodes"].as_array().unwrap().len(), 3);
    for node in report["nodes"].as_array().unwrap() {
        for partition in node["partitions"].as_array().unwrap() {
            assert!(partition["done"] == partition["peers"] && partition["age_ms"].is_u64(), "{partition}");
        }
    }
    let output = run(&["--partition", "3", "--node", "n2", "--wait", "--within", "50s"]).await;
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(output.status.success(), "{report}");
    assert_eq!(report["nodes"][0]["id"], "n2");
    assert_eq!(report["nodes"][0]["partitions"].as_array().unwrap().len(), 1);
    assert_eq!(report["nodes"][0]["partitions"][0]["partition"], 3);
    let output = crate::processes::run(&["repair", "--wait", "--config", &config]).await;
    assert!(output.stdout.ends_with(b"\nall compared replicas are now equal\n"), "{output:?}");
    let output = run(&["--partition", "999999"]).await;
    assert_eq!(output.status.code(), Some(1), "repairing a partition that does not exist must fail");

    // Without a time limit, the command ends once only the comparisons with the dead node remain.
    cluster.kill(2).await;
    let output = run(&["--wait"]).await;
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(1), "{report}");
    assert_eq!(report["waits_for"], serde_json::json!(["n3 is down"]), "{report}");
    for partition in report["nodes"][0]["partitions"].as_array().unwrap() {
        assert_eq!(partition["done"], 1, "{partition}");
    }

    // A node with a new disk cannot catch up without the dead node, so the command does not wait for it either.
    cluster.kill(1).await;
    std::fs::remove_dir_all(PathBuf::from(cluster.field(1, "dir")).join("data")).unwrap();
    cluster.launch(1);
    let is_catching_up =
        async || client.status(&cluster.name(1)).await.is_ok_and(|status| status.health.starts_with("catching-up"));
    eventually("n2 is catching up", is_catching_up).await;
    let output = run(&["--wait"]).await;
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["waits_for"], serde_json::json!(["n2 is catching up", "n3 is down"]), "{report}");
    assert!(stderr(&output).contains("waiting: n2 is catching up"), "{}", stderr(&output));
    let output = crate::processes::run(&["doctor", "--config", &config]).await;
    let findings = String::from_utf8_lossy(&output.stdout);
    assert!(findings.contains("is waiting for n2"), "{findings}");
}
