//! Ownership changes on real processes, driven through the CLI: nodes join, leave, and are replaced or removed while
//! clients verify the data.

use std::time::Duration;

use dynamomini::client::{Client, PutOptions};
use dynamomini_placement::layout::Change;
use dynamomini_wire::layout::SafetyOverride;
use rustix::process::Signal;
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::processes::{Cluster, eventually, run, send_signal, stderr};
use crate::steady::{self, Load, Report};

/// The number of keys in the data set.
const KEYS: usize = 300;
/// A low partition count keeps each change short on a busy machine.
const SETTINGS: [&str; 3] = ["--", "--set", "cluster.partitions=64"];

/// The background load, whose results are verified.
const LOAD: Load = Load { requests: usize::MAX, per_second: 30, keys: 60 };
/// The time for which the load continues after a change. The previous owners start to delete their data within it.
const LOAD_TAIL: Duration = Duration::from_secs(3);

/// Runs the background load from the start of `change` until shortly after its end.
pub(crate) async fn under_load<T>(client: &Client, change: impl Future<Output = T>) -> (Report, T) {
    let (ended, end) = oneshot::channel();
    let change = async {
        let result = change.await;
        ended.send(()).unwrap();
        result
    };
    let end = async {
        end.await.unwrap();
        sleep(LOAD_TAIL).await;
    };
    tokio::join!(steady::run_until(client, LOAD, "steady", end), change)
}

fn value_of(key: usize) -> String {
    format!("value {key} {}", "x".repeat(200))
}

pub(crate) async fn fill(client: &Client) {
    for key in 0..KEYS {
        client.put(format!("k{key}"), value_of(key), PutOptions::default()).await.unwrap();
    }
}

/// Reads and verifies the whole data set.
pub(crate) async fn verify_data(client: &Client, when: &str) {
    for key in 0..KEYS {
        let found = client.get(format!("k{key}")).await.unwrap_or_else(|error| panic!("{when}: k{key}: {error}"));
        let values: Vec<&[u8]> = found.siblings.iter().map(|sibling| &sibling.value[..]).collect();
        assert_eq!(values, [value_of(key).as_bytes()], "{when}: k{key}");
    }
}

/// Runs a subcommand as the administrator. Returns its exit code, and its JSON output or error text.
pub(crate) async fn try_cli(cluster: &Cluster, arguments: &str) -> (Option<i32>, Value) {
    let config = cluster.client_config();
    let arguments: Vec<&str> = arguments.split(' ').collect();
    let output = run(&[arguments.as_slice(), &["--json", "--config", &config]].concat()).await;
    let printed = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| Value::String(stderr(&output)));
    (output.status.code(), printed)
}

/// Runs a subcommand that must succeed, and returns its JSON output.
pub(crate) async fn cli(cluster: &Cluster, arguments: &str) -> Value {
    let (status, printed) = try_cli(cluster, arguments).await;
    assert_eq!(status, Some(0), "{arguments}: {printed}");
    printed
}

/// Adds a node with `dev add` and registers it with the harness.
pub(crate) async fn add_node(cluster: &mut Cluster, arguments: &[&str]) -> Value {
    let dir = cluster.dir().display().to_string();
    let output = run(&[&["dev", "add", "--json", "--dir", &dir], arguments].concat()).await;
    assert!(output.status.success(), "{}", stderr(&output));
    let added: Value = serde_json::from_slice(&output.stdout).unwrap();
    cluster.nodes.push(added["node"].clone());
    let text = std::fs::read_to_string(cluster.dir().join("cluster.json")).unwrap();
    let file: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(file["nodes"].as_array().unwrap(), &cluster.nodes, "cluster.json must list all nodes");
    added
}

/// Returns the owners and their partition counts, as reported by `ring`.
async fn owners(cluster: &Cluster) -> Vec<(String, u64)> {
    let ring = cli(cluster, "ring").await;
    let nodes = ring["rings"][0]["nodes"].as_array().unwrap().clone();
    nodes.iter().map(|node| (node["id"].as_str().unwrap().to_owned(), node["owned"].as_u64().unwrap())).collect()
}

fn names(owners: &[(String, u64)]) -> Vec<&str> {
    owners.iter().map(|(name, _)| name.as_str()).collect()
}

pub(crate) async fn task(cluster: &Cluster, id: &str) -> Option<Value> {
    let listed = cli(cluster, "tasks list").await;
    listed["tasks"].as_array().unwrap().iter().find(|task| task["id"] == id).cloned()
}

async fn ownership_state(cluster: &Cluster, name: &str) -> Value {
    let report = cli(cluster, "members").await;
    let member = report["members"].as_array().unwrap().iter().find(|member| member["id"] == name).cloned();
    member.map_or(Value::Null, |member| member["ownership"].clone())
}

#[tokio::test]
async fn cluster_grows_shrinks_and_restarts() {
    // With sloppy quorums, a read may legitimately miss a recent write.
    let strict = [&SETTINGS[..], &["--set", "namespaces.default.sloppy=false"]].concat();
    let mut cluster = Cluster::start(&strict).await;
    let client = cluster.client().await;
    fill(&client).await;
    let (report, ()) = under_load(&client, grow_and_shrink(&mut cluster, &client)).await;
    assert!(report.mismatches.is_empty() && report.errors.is_empty(), "{:?} {:?}", report.mismatches, report.errors);
    assert!(report.latencies.len() > LOAD.keys, "the load made only {} requests", report.latencies.len());

    client.close().await;
    assert!(cluster.terminate().await.success());
    cluster.restart_dev(&[]).await;
    assert_eq!(cluster.size(), 5, "dev must restart all nodes, including added and departed ones");
    assert_eq!(names(&owners(&cluster).await), ["n1", "n3", "n4", "n5"]);
    verify_data(&cluster.client().await, "after a restart").await;
}

async fn grow_and_shrink(cluster: &mut Cluster, client: &Client) {
    for name in ["n4", "n5"] {
        let added = add_node(cluster, &[]).await;
        assert_eq!((&added["node"]["id"], &added["owns"]), (&Value::from(name), &Value::from(true)), "{added}");
        verify_data(client, name).await;
        // The queried node may learn slightly later that the change has finished.
        eventually("the new node is active", async || ownership_state(cluster, name).await == "active").await;
    }
    let five = owners(cluster).await;
    assert_eq!(names(&five), ["n1", "n2", "n3", "n4", "n5"]);
    assert!(
        five.iter().all(|(_, owned)| (30..=41).contains(owned)),
        "expected 192 replicas spread over five nodes: {five:?}"
    );

    let plan = cli(cluster, "cluster plan leave n2").await;
    assert_eq!(plan["not_safe"], serde_json::json!([]), "{plan}");
    assert_eq!(
        (&plan["rings"][0]["live_least"], &plan["rate_measured"]),
        (&Value::from(3), &Value::from(false)),
        "{plan}"
    );
    assert!(plan["copies"].as_u64().unwrap() >= plan["least_copies"].as_u64().unwrap(), "{plan}");
    let left = cli(cluster, "cluster leave n2 --yes --wait").await;
    assert_eq!(left["waited"]["outcome"], "done", "{left}");
    let id = left["task"].as_str().unwrap().to_owned();
    verify_data(client, "n2 has left").await;
    assert_eq!(names(&owners(cluster).await), ["n1", "n3", "n4", "n5"]);
    let rebalance = task(cluster, &id).await.unwrap();
    assert_eq!(
        (&rebalance["kind"], &rebalance["state"], &rebalance["percent"]),
        (&"rebalance".into(), &"done".into(), &100.into())
    );
    assert_eq!(cli(cluster, &format!("tasks wait {id}")).await["state"], "done");
    eventually("n2 has dropped its data", async || ownership_state(cluster, "n2").await == "removed").await;
    eventually("the cleanup task of n2 is done", async || {
        let listed = cli(cluster, "tasks list").await;
        let is_cleanup_of_n2 = |task: &&Value| task["kind"] == "shed" && task["nodes"] == serde_json::json!(["n2"]);
        let cleanups: Vec<Value> =
            listed["tasks"].as_array().unwrap().iter().filter(is_cleanup_of_n2).cloned().collect();
        !cleanups.is_empty() && cleanups.iter().all(|cleanup| cleanup["state"] == "done")
    })
    .await;
}

/// Asserts that these nodes are the owners, and that none exceeds its share by more than 5% or one partition.
async fn assert_balanced(cluster: &Cluster, nodes: &[&str]) {
    let owners = owners(cluster).await;
    assert_eq!(names(&owners), nodes);
    let share = owners.iter().map(|(_, owned)| *owned as f64).sum::<f64>() / owners.len() as f64;
    let max_owned = (share * 1.05).max(share + 1.0);
    assert!(owners.iter().all(|(_, owned)| *owned as f64 <= max_owned), "at most {max_owned}: {owners:?}");
}

#[tokio::test]
async fn concurrent_joins_and_leaves_stay_balanced() {
    let strict = [&SETTINGS[..], &["--set", "namespaces.default.sloppy=false"]].concat();
    let mut cluster = Cluster::start(&strict).await;
    let client = cluster.client().await;
    fill(&client).await;
    for _ in 0..2 {
        add_node(&mut cluster, &["--approve"]).await;
    }
    let changes = async {
        let join = async |name| cli(&cluster, &format!("cluster join {name} --yes --wait")).await;
        let (one, other) = tokio::join!(join("n4"), join("n5"));
        assert_eq!((&one["waited"]["outcome"], &other["waited"]["outcome"]), (&"done".into(), &"done".into()));
        assert_balanced(&cluster, &["n1", "n2", "n3", "n4", "n5"]).await;
        for (leaving, remaining) in [("n2", &["n1", "n3", "n4", "n5"][..]), ("n5", &["n1", "n3", "n4"])] {
            cli(&cluster, &format!("cluster leave {leaving} --yes --wait")).await;
            assert_balanced(&cluster, remaining).await;
        }
    };
    let (report, ()) = under_load(&client, changes).await;
    assert!(report.mismatches.is_empty() && report.errors.is_empty(), "{:?} {:?}", report.mismatches, report.errors);
    verify_data(&client, "two have joined and two have left").await;
}

#[tokio::test]
async fn killed_nodes_are_replaced_and_removed() {
    let mut cluster = Cluster::start(&["--nodes", "4", "--", "--set", "cluster.partitions=64"]).await;
    let client = cluster.client().await;
    fill(&client).await;
    let added = add_node(&mut cluster, &["--approve"]).await;
    assert_eq!(added["owns"], false, "{added}");
    assert_eq!(ownership_state(&cluster, "n5").await, "joining");

    let (status, rejected) = try_cli(&cluster, "cluster replace n2 n5 --yes").await;
    assert_eq!(status, Some(1), "n2 is up: {rejected}");
    assert!(rejected["refused"].to_string().contains("n2 is up"), "{rejected}");
    cluster.kill(1).await;
    let is_dead = async || cli(&cluster, "members").await.to_string().matches("\"failed\"").count() == 1;
    eventually("n2 is declared dead", is_dead).await;
    let (status, rejected) = try_cli(&cluster, "cluster plan leave n2").await;
    assert_eq!(status, Some(1), "{rejected}");
    assert!(rejected["not_safe"].to_string().contains("use `remove`"), "{rejected}");
    verify_data(&client, "n2 is down").await;

    let before = owners(&cluster).await;
    let replaced = cli(&cluster, "cluster replace n2 n5 --yes --wait").await;
    assert_eq!(replaced["waited"]["outcome"], "done", "{replaced}");
    verify_data(&client, "n5 has replaced n2").await;
    let after = owners(&cluster).await;
    let owned = |owners: &[(String, u64)], name: &str| owners.iter().find(|(owner, _)| owner == name).unwrap().1;
    assert_eq!(
        owned(&before, "n2"),
        owned(&after, "n5"),
        "n5 must take over exactly the partitions of n2: {before:?} {after:?}"
    );
    for name in ["n1", "n3", "n4"] {
        assert_eq!(owned(&before, name), owned(&after, name), "no other partitions may move: {before:?} {after:?}");
    }
    assert_eq!(ownership_state(&cluster, "n2").await, "removed");

    cluster.kill(0).await;
    let is_dead = async || cli(&cluster, "members").await.to_string().matches("\"failed\"").count() == 2;
    eventually("n1 is declared dead", is_dead).await;
    let removed = cli(&cluster, "cluster remove n1 --yes --wait").await;
    assert_eq!(removed["waited"]["outcome"], "done", "{removed}");
    assert_eq!(names(&owners(&cluster).await), ["n3", "n4", "n5"]);
    verify_data(&client, "n1 was removed").await;
    let (status, rejected) = try_cli(&cluster, "cluster leave n3 --yes").await;
    assert!(
        status == Some(1) && rejected["refused"].to_string().contains("there would be 2 nodes for 3 copies"),
        "{rejected}"
    );
    let leave = Change::Leave { name: "n3".parse().unwrap() };
    let rejected = client.change_layout(leave, SafetyOverride::Nothing).await.unwrap_err().to_string();
    assert!(
        rejected.contains("there would be 2 nodes for 3 copies"),
        "the library must be subject to the same check: {rejected}"
    );
}

async fn wait_until_paused(cluster: &Cluster, id: &str) {
    let is_paused = async || task(cluster, id).await.is_some_and(|task| task["state"] == "paused");
    eventually("the copy task is paused", is_paused).await;
}

#[tokio::test]
async fn change_can_be_paused_resumed_and_cancelled() {
    let mut cluster = Cluster::start(&SETTINGS).await;
    let client = cluster.client().await;
    fill(&client).await;
    add_node(&mut cluster, &["--approve"]).await;
    let (status, rejected) = try_cli(&cluster, "cluster join n4").await;
    assert_eq!(status, Some(2), "the command needs confirmation and has no terminal: {rejected}");

    // Send all requests to n1, because another node is about to be stopped and would not respond.
    let pinned = cluster.pinned(0).await;
    // Stop a member's process with SIGSTOP, so that the change cannot progress before the test has paused its task.
    let paused_pid = cluster.pid(2, "pid");
    send_signal(paused_pid, Signal::STOP);
    let quic = cluster.field(3, "quic").to_owned();
    let join = Change::Join { name: "n4".parse().unwrap(), quic, zone: "default".parse().unwrap(), weight: 100 };
    // Use the library instead of the CLI. The CLI would first plan the change, and planning would query the stopped
    // member and wait until that member is declared dead.
    let id = format!("layout-{}", pinned.change_layout(join, SafetyOverride::Nothing).await.unwrap().version);
    assert_eq!(cli(&cluster, &format!("tasks pause {id}")).await["id"], *id);
    send_signal(paused_pid, Signal::CONT);
    let copy = id.replace("layout", "copy") + "-n4";
    wait_until_paused(&cluster, &copy).await;
    cluster.kill(3).await;
    cluster.launch(3);
    wait_until_paused(&cluster, &copy).await;
    let report = cli(&cluster, "cluster show").await;
    assert_eq!(
        (&report["task"], &report["members"][3]["part"]),
        (&Value::from(id.as_str()), &Value::from("joining")),
        "{report}"
    );
    let (status, waited) = try_cli(&cluster, &format!("tasks wait {id} --within 1s")).await;
    assert!(status == Some(1) && waited["state"] == "paused", "{waited}");
    verify_data(&client, "the change is paused").await;
    cli(&cluster, &format!("tasks resume {id}")).await;
    assert_eq!(cli(&cluster, &format!("tasks wait {id}")).await["state"], "done");
    assert_eq!(names(&owners(&cluster).await), ["n1", "n2", "n3", "n4"]);

    send_signal(paused_pid, Signal::STOP);
    let leave = Change::Leave { name: "n4".parse().unwrap() };
    let id = format!("layout-{}", pinned.change_layout(leave, SafetyOverride::Nothing).await.unwrap().version);
    let (status, rejected) = try_cli(&cluster, &format!("tasks cancel {id}")).await;
    assert!(
        status == Some(2) && rejected.to_string().contains("--yes"),
        "the command needs confirmation and has no terminal: {rejected}"
    );
    cli(&cluster, &format!("tasks cancel {id} --yes")).await;
    send_signal(paused_pid, Signal::CONT);
    let is_cancelled = async || task(&cluster, &id).await.is_some_and(|task| task["state"] == "cancelled");
    eventually("the change is cancelled", is_cancelled).await;
    assert_eq!(names(&owners(&cluster).await), ["n1", "n2", "n3", "n4"]);
    verify_data(&client, "a change was cancelled").await;
    let (status, rejected) = try_cli(&cluster, "cluster cancel --yes").await;
    assert!(status == Some(1) && rejected.to_string().contains("no change is in progress"), "{rejected}");
}
