//! A partition split through the CLI, under load and with a node killed midway, on the embedded and Redis engines.

use rustix::process::Signal;
use serde_json::Value;

use crate::ownership::{cli, fill, task, try_cli, under_load, verify_data};
use crate::processes::{Cluster, eventually, has_redis, send_signal};

#[tokio::test]
async fn split_survives_killed_node() {
    split_under_load(&[]).await;
}

#[tokio::test]
async fn split_survives_killed_node_on_redis() {
    if has_redis() {
        split_under_load(&["--storage", "redis"]).await;
    }
}

async fn partitions(cluster: &Cluster) -> Value {
    cli(cluster, "ring").await["partitions"].clone()
}

async fn split_under_load(storage: &[&str]) {
    // Disable sloppy quorums, because they allow a read to miss a recent write.
    let settings = ["--", "--set", "cluster.partitions=64", "--set", "namespaces.default.sloppy=false"];
    let arguments = [&["--nodes", "5"], storage, &settings].concat();
    let mut cluster = Cluster::start(&arguments).await;
    let client = cluster.client().await;
    fill(&client).await;
    let plan = cli(&cluster, "cluster plan split").await;
    assert_eq!(plan["not_safe"], serde_json::json!([]), "{plan}");
    assert_eq!(plan["changes"], serde_json::json!(["partitions are split into 128"]), "{plan}");
    let copies = plan["copies"].as_u64().unwrap();
    assert!(
        (40..=110).contains(&copies),
        "about half of the 384 replicas are new, and two fifths of those move: {plan}"
    );
    assert_eq!(partitions(&cluster).await, 64, "a plan changes nothing");

    let (report, id) = under_load(&client, split(&mut cluster)).await;
    assert!(report.mismatches.is_empty(), "{:?}", report.mismatches);
    // Requests in flight on the killed node may fail, although most are retried elsewhere.
    assert!(report.errors.len() <= 3, "{:?}", report.errors);
    assert_eq!(task(&cluster, &id).await.unwrap()["state"], "done");
    verify_data(&client, "after the split").await;
    assert_eq!(partitions(&cluster).await, 128);
    cli(&cluster, "repair --wait --within 50s").await;

    client.close().await;
    // This node was started outside of `dev`, which therefore does not stop it.
    cluster.kill(1).await;
    assert!(cluster.terminate().await.success());
    cluster.restart_dev(&[]).await;
    assert_eq!(partitions(&cluster).await, 128, "the split must survive a restart");
    verify_data(&cluster.client().await, "after a restart").await;
    let (status, rejected) = try_cli(&cluster, "repair --partition 128").await;
    assert!(status == Some(1) && rejected.to_string().contains("no partition 128"), "{rejected}");
}

/// Runs the split and kills a node during it. Returns the task ID.
async fn split(cluster: &mut Cluster) -> String {
    // Stop one member's process with SIGSTOP, so that the split cannot progress before the test has killed another
    // node.
    let stopped = cluster.pid(3, "pid");
    send_signal(stopped, Signal::STOP);
    let started = cli(cluster, "cluster split --yes --force").await;
    let id = started["task"].as_str().unwrap().to_owned();
    cluster.kill(1).await;
    send_signal(stopped, Signal::CONT);
    cluster.launch(1);
    let is_done = async || task(cluster, &id).await.is_some_and(|task| task["state"] == "done");
    eventually("the split is done", is_done).await;
    id
}
