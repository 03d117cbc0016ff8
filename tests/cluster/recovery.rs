//! Data directories that are restored from an older copy or lost, with real disks and sockets.

use std::path::Path;
use std::time::Duration;

use dynamomini::client::{CausalContext, Client, GetOptions, PutOptions};
use dynamomini::types::Consistency;
use dynamomini_wire::status::NodeStatus;

use crate::doctor::doctor;
use crate::inprocess::{Cluster, Setup, Storage};
use crate::processes::{self, counter, eventually, run, stderr};
use crate::startup::wait_until_ready;

const KEYS: usize = 60;
/// The time for which tombstones are kept. It is long enough that no record is garbage-collected before the test has
/// copied the data directory.
const GRACE_PERIOD: Duration = Duration::from_secs(4);

fn key(number: usize) -> String {
    format!("key{number}")
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

async fn read_all(client: &Client, key: String) -> (usize, CausalContext) {
    let options =
        GetOptions { r: Some(Consistency::All), timeout: Some(Duration::from_secs(30)), ..GetOptions::default() };
    let found = client.get_with(key, options).await.unwrap();
    (found.siblings.len(), found.context)
}

async fn status(cluster: &Cluster, client: &Client, index: usize) -> Option<NodeStatus> {
    client.status(&cluster.name(index)).await.ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_data_directory_resurrects_nothing() {
    let setup =
        Setup { storage: Storage::Embedded, reap_after: Some(GRACE_PERIOD), partitions: 16, ..Setup::default() };
    let mut cluster = Cluster::start(setup).await;
    let client = cluster.client().await;
    let write_all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
    for number in 0..KEYS {
        // A third of the keys stays, a third is deleted, and a third expires.
        let ttl = (number % 3 == 2).then_some(Duration::from_secs(8));
        client.put(key(number), "value", PutOptions { ttl, ..write_all.clone() }).await.unwrap();
    }
    cluster.stop(2).await;
    let copy = tempfile::tempdir().unwrap();
    copy_dir(&cluster.data_dir(2), copy.path());
    cluster.start_node(2).await;
    cluster.wait_until_connected().await;
    for number in (0..KEYS).filter(|number| number % 3 == 1) {
        let (values, context) = read_all(&client, key(number)).await;
        assert_eq!(values, 1);
        client
            .delete(key(number), PutOptions { w: Some(Consistency::All), ..PutOptions::after(&context) })
            .await
            .unwrap();
    }
    let dropped = 2 * KEYS as u64 / 3;
    eventually("all owners have collected the tombstones", async || {
        let mut collected = Vec::new();
        for index in 0..3 {
            collected.push(status(&cluster, &client, index).await.map_or(0, |status| counter(&status, "reaped")));
        }
        tokio::time::sleep(GRACE_PERIOD / 10).await;
        collected.iter().all(|count| *count >= dropped)
    })
    .await;
    cluster.stop(2).await;
    std::fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    copy_dir(copy.path(), &cluster.data_dir(2));
    cluster.start_node(2).await;
    eventually("the node has detected the rollback and caught up", async || {
        let status = status(&cluster, &client, 2).await;
        status.is_some_and(|status| counter(&status, "went_back_dropped") >= dropped / 2 && status.health == "ok")
    })
    .await;
    // Anti-entropy would spread any old value that the node still has.
    cluster.run_anti_entropy(&client).await;
    for number in 0..KEYS {
        let (values, _) = read_all(&client, key(number)).await;
        assert_eq!(values, usize::from(number % 3 == 0), "{}", key(number));
    }
}

/// Two founding members lose their data directories, and the third never returns.
#[tokio::test]
async fn empty_founders_wait_until_the_loss_is_accepted() {
    let mut cluster = processes::Cluster::start(&[]).await;
    for node in 0..3 {
        cluster.kill(node).await;
    }
    for node in 0..2 {
        std::fs::remove_dir_all(Path::new(cluster.field(node, "dir")).join("data")).unwrap();
        cluster.launch(node);
    }

    for node in 0..2 {
        let dir = Path::new(cluster.field(node, "dir"));
        let read = |file| std::fs::read_to_string(dir.join(file)).unwrap_or_default();
        eventually("the node waits only for n3", async || read("data/awaited") == "n3\n").await;
        let log = read("node.log");
        assert!(log.lines().any(|line| line.contains("waiting for members") && line.contains("n3")), "{log}");
    }
    let names_n3 = |finding: &serde_json::Value| {
        finding["finding"] == "not_ready" && finding["evidence"].as_str().unwrap().contains("waiting for n3")
    };
    eventually("doctor names the awaited member", async || doctor(&cluster).await.iter().any(names_n3)).await;

    for node in 0..2 {
        let command = ["accept-loss", "--config", cluster.field(node, "config"), "--yes"];
        assert!(!run(&command[..3]).await.status.success(), "the loss was accepted without confirmation");
        let accepted = run(&command).await;
        assert!(accepted.status.success(), "{}", stderr(&accepted));
    }
    for node in 0..2 {
        wait_until_ready(cluster.field(node, "admin")).await;
    }
    cluster.pinned(0).await.put("key", "value", PutOptions::if_absent()).await.unwrap();
}
