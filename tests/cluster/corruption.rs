//! Corrupt log files of the embedded engine, on real processes. Lost data is restored from the other owners. If the
//! node cannot recover automatically, it prints the command that the operator must run.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, GetOptions, PutOptions};

use crate::anti_entropy::{assert_has_all_keys, converged, fill, sizes, statuses, value};
use crate::doctor::doctor;
use crate::processes::{Cluster, counter, eventually, run, stderr};

/// The index of the node whose files are corrupted.
const VICTIM: usize = 1;

/// Returns the victim's log files.
fn log_files(cluster: &Cluster) -> Vec<PathBuf> {
    let dir = PathBuf::from(cluster.field(VICTIM, "dir")).join("data/store/log");
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Starts a cluster and fills it. Large values are written last, so the test data is not at the tail of the log.
async fn start_filled() -> (Cluster, Client) {
    let cluster = Cluster::start(&[]).await;
    let client = cluster.client().await;
    fill(&client).await;
    for number in 0..8 {
        let large = Bytes::from(vec![7; 256 * 1024]);
        client.put(format!("large/{number}"), large, PutOptions::default()).await.unwrap();
    }
    converged(&client, &cluster, "before corruption").await;
    (cluster, client)
}

/// Kills the victim, modifies each of its log files, and restarts it.
async fn corrupt_log(cluster: &mut Cluster, change: impl Fn(&mut Vec<u8>)) {
    cluster.kill(VICTIM).await;
    for path in log_files(cluster) {
        let mut bytes = std::fs::read(&path).unwrap();
        change(&mut bytes);
        std::fs::write(&path, bytes).unwrap();
    }
    cluster.launch(VICTIM);
}

#[tokio::test]
async fn corrupt_record_is_reported_and_repaired() {
    let (mut cluster, client) = start_filled().await;
    let marked = value(sizes().0 - 100);
    corrupt_log(&mut cluster, |bytes| {
        let offsets = bytes.windows(marked.len()).enumerate().filter(|(_, window)| *window == marked.as_bytes());
        let offsets: Vec<_> = offsets.map(|(offset, _)| offset).collect();
        offsets.into_iter().for_each(|offset| bytes[offset] ^= 1);
    })
    .await;
    cluster.wait_until_connected().await;
    converged(&client, &cluster, "after corruption").await;
    assert!(
        counter(&statuses(&client, &cluster).await[VICTIM], "records_damaged") > 0,
        "the corruption was not reported"
    );
    assert_has_all_keys(&mut cluster, VICTIM).await;
}

#[tokio::test]
async fn lost_log_region_starts_new_epoch_and_is_refilled() {
    let (mut cluster, client) = start_filled().await;
    let epoch = statuses(&client, &cluster).await[VICTIM].epoch;
    corrupt_log(&mut cluster, |bytes| {
        // Zero the first frames and their metadata.
        let end = bytes.len().min(200_000);
        bytes[end.min(4096)..end].fill(0);
    })
    .await;
    cluster.wait_until_connected().await;
    converged(&client, &cluster, "after corruption").await;
    assert!(statuses(&client, &cluster).await[VICTIM].epoch != epoch, "the node kept its epoch");
    eventually("the node is healthy", async || statuses(&client, &cluster).await[VICTIM].health == "ok").await;
    assert_has_all_keys(&mut cluster, VICTIM).await;
}

#[tokio::test]
async fn unopenable_storage_prints_recovery_command() {
    let (mut cluster, client) = start_filled().await;
    corrupt_log(&mut cluster, |bytes| bytes.fill(b'x')).await;
    let log = PathBuf::from(cluster.field(VICTIM, "dir")).join("node.log");
    let mut suggested = None;
    eventually("the node prints the recovery command", async || {
        let text = std::fs::read_to_string(&log).unwrap();
        let command = text.rsplit_once("run ").and_then(|(_, rest)| rest.split_once(" and restart"));
        suggested = command.map(|(command, _)| command.to_owned());
        suggested.is_some()
    })
    .await;
    let suggested = suggested.unwrap();
    assert!(std::process::Command::new("sh").args(["-c", &suggested]).status().unwrap().success(), "{suggested}");
    cluster.launch(VICTIM);
    cluster.wait_until_connected().await;
    converged(&client, &cluster, "after the corrupt files were moved aside").await;
    let dir = PathBuf::from(cluster.field(VICTIM, "dir")).join("data/store/log.damaged");
    assert!(dir.is_dir(), "the corrupt files were not kept");
    assert_has_all_keys(&mut cluster, VICTIM).await;
}

#[tokio::test]
async fn only_copy_serves_no_reads_until_loss_is_accepted() {
    let mut cluster = Cluster::start(&["--nodes", "1"]).await;
    let client = cluster.client().await;
    client.set("deleted", "stale").await.unwrap();
    client.remove("deleted").await.unwrap();
    client.set("corrupt", "a value that rots ".repeat(20)).await.unwrap();
    client.set("later", "intact").await.unwrap();
    cluster.kill(0).await;

    // Destroy the frame that holds the tombstone, and one value in another frame.
    let log = PathBuf::from(cluster.field(0, "dir")).join("data/store/log");
    for path in std::fs::read_dir(log).unwrap().map(|entry| entry.unwrap().path()) {
        let mut bytes = std::fs::read(&path).unwrap();
        for text in [b"deleted", b"at rots"] {
            if let Some(offset) = bytes.windows(7).rposition(|window| window == text) {
                bytes[offset] ^= 1;
                std::fs::write(&path, &bytes).unwrap();
            }
        }
    }

    // Start the node twice. Recovery detects the loss only at the first start, so the second start checks that the loss
    // is remembered.
    for is_last_start in [false, true] {
        cluster.launch(0);
        eventually("the node is catching up", async || {
            client.status(&cluster.name(0)).await.is_ok_and(|status| status.health.contains("accept-loss"))
        })
        .await;
        let findings = doctor(&cluster).await;
        let finding = findings.iter().find(|finding| finding["finding"] == "records_lost").unwrap();
        assert!(finding["remedy"].as_str().unwrap().contains("--node-data-dir /"), "{finding}");
        let options = GetOptions { timeout: Some(Duration::from_secs(2)), ..GetOptions::default() };
        let read = client.get_with("deleted", options).await;
        assert!(read.is_err(), "{read:?}");
        if !is_last_start {
            cluster.kill(0).await;
        }
    }

    let command = ["accept-loss", "--config", cluster.field(0, "config"), "--yes"];
    assert!(!run(&command[..3]).await.status.success(), "the loss was accepted without confirmation");
    let accepted = run(&command).await;
    assert!(accepted.status.success(), "{}", stderr(&accepted));
    eventually("the node serves reads", async || client.get("later").await.is_ok()).await;
    assert!(doctor(&cluster).await.iter().all(|finding| finding["finding"] != "records_lost"));

    let (config, saved) = (cluster.client_config(), cluster.dir().join("saved"));
    for command in [&["export", "-"][..], &["backup", "create", saved.to_str().unwrap()]] {
        let result = run(&[command, &["--config", &config]].concat()).await;
        assert!(result.status.success(), "{command:?}: {}", stderr(&result));
    }
}
