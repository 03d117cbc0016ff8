//! Damaged files of the embedded engine under real processes: what is lost comes back from the other owners, and what
//! the node cannot mend by itself it says, with what to type.

use std::path::PathBuf;

use bytes::Bytes;
use dynamomini::client::{Client, PutOptions};

use crate::processes::{Cluster, counter, eventually};
use crate::sync::{converged, fill, holds_all, sizes, statuses, value};

/// The node whose files are damaged, by number from 0.
const VICTIM: usize = 1;

/// The files of the victim's storage.
fn files(cluster: &Cluster) -> Vec<PathBuf> {
    let folder = PathBuf::from(cluster.field(VICTIM, "dir")).join("data/store/log");
    std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// A cluster that holds everything, with much in the victim's files that was written after that, and its client.
async fn with_data() -> (Cluster, Client) {
    let cluster = Cluster::start(&[]).await;
    let client = cluster.client().await;
    fill(&client).await;
    for number in 0..8 {
        let large = Bytes::from(vec![7; 256 * 1024]);
        client.put(format!("large/{number}"), large, PutOptions::default()).await.unwrap();
    }
    converged(&client, &cluster, "before damage").await;
    (cluster, client)
}

/// Changes the files of the victim while it is down.
async fn damage(cluster: &mut Cluster, change: impl Fn(&mut Vec<u8>)) {
    cluster.kill(VICTIM).await;
    for path in files(cluster) {
        let mut bytes = std::fs::read(&path).unwrap();
        change(&mut bytes);
        std::fs::write(&path, bytes).unwrap();
    }
    cluster.launch(VICTIM);
}

#[tokio::test]
async fn a_damaged_record_is_told_and_repaired_from_the_other_owners() {
    let (mut cluster, client) = with_data().await;
    let marked = value(sizes().0 - 100);
    damage(&mut cluster, |bytes| {
        let places = bytes.windows(marked.len()).enumerate().filter(|(_, window)| *window == marked.as_bytes());
        let places: Vec<_> = places.map(|(place, _)| place).collect();
        places.into_iter().for_each(|place| bytes[place] ^= 1);
    })
    .await;
    cluster.wait_until_connected().await;
    converged(&client, &cluster, "after damage").await;
    assert!(counter(&statuses(&client, &cluster).await[VICTIM], "records_damaged") > 0, "nobody was told");
    holds_all(&mut cluster, VICTIM).await;
}

#[tokio::test]
async fn a_file_of_which_a_part_is_gone_costs_the_epoch_and_is_filled_by_the_others() {
    let (mut cluster, client) = with_data().await;
    let epoch = statuses(&client, &cluster).await[VICTIM].epoch;
    damage(&mut cluster, |bytes| {
        // The first frames and what stands for them.
        let end = bytes.len().min(200_000);
        bytes[end.min(4096)..end].fill(0);
    })
    .await;
    cluster.wait_until_connected().await;
    converged(&client, &cluster, "after damage").await;
    assert!(statuses(&client, &cluster).await[VICTIM].epoch != epoch, "it names versions as before");
    eventually("the node is well", async || statuses(&client, &cluster).await[VICTIM].health == "ok").await;
    holds_all(&mut cluster, VICTIM).await;
}

#[tokio::test]
async fn a_node_that_cannot_open_its_storage_says_what_to_type_and_is_filled_after_that() {
    let (mut cluster, client) = with_data().await;
    damage(&mut cluster, |bytes| bytes.fill(b'x')).await;
    let log = PathBuf::from(cluster.field(VICTIM, "dir")).join("node.log");
    let mut said = None;
    eventually("the node says what to type", async || {
        let text = std::fs::read_to_string(&log).unwrap();
        let command = text.rsplit_once("run ").and_then(|(_, rest)| rest.split_once(" and restart"));
        said = command.map(|(command, _)| command.to_owned());
        said.is_some()
    })
    .await;
    let said = said.unwrap();
    assert!(std::process::Command::new("sh").args(["-c", &said]).status().unwrap().success(), "{said}");
    cluster.launch(VICTIM);
    cluster.wait_until_connected().await;
    converged(&client, &cluster, "moved away").await;
    let folder = PathBuf::from(cluster.field(VICTIM, "dir")).join("data/store/log.damaged");
    assert!(folder.is_dir(), "what was there is gone");
    holds_all(&mut cluster, VICTIM).await;
}
