//! Garbage collection of tombstones on real Redis servers. Deleted keys are not resurrected by a node that was down or
//! by an older dump.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

use dynamomini::client::{Client, GetOptions, PutOptions};
use dynamomini::types::Consistency;
use dynamomini_wire::examine::{ExamineReply, ExamineRequest};
use dynamomini_wire::gc::GcReport;
use dynamomini_wire::sync::RepairRequest;

use crate::inprocess::{ADMIN, Cluster, Setup, Storage};
use crate::processes::{counter, eventually, has_redis, output, program, stderr};

const KEYS: usize = 60;
/// The node that is stopped or rolled back.
const VICTIM: usize = 2;
const GRACE_PERIOD: Duration = Duration::from_secs(3);

fn key(number: usize) -> String {
    format!("key{number}")
}

/// Every third key is deleted.
fn is_deleted(number: usize) -> bool {
    number % 3 == 1
}

fn deleted() -> u64 {
    (0..KEYS).filter(|number| is_deleted(*number)).count() as u64
}

/// Starts a cluster on Redis and writes every key to all of its owners.
async fn start_filled(out_of_date_after: Option<Duration>) -> (Cluster, Client) {
    let reap_after = Some(GRACE_PERIOD);
    let setup = Setup { storage: Storage::Redis, reap_after, out_of_date_after, partitions: 16, ..Setup::default() };
    let cluster = Cluster::start(setup).await;
    let client = cluster.client().await;
    for number in 0..KEYS {
        let write_all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
        client.put(key(number), "value", write_all).await.unwrap();
    }
    (cluster, client)
}

async fn delete(client: &Client) {
    for number in (0..KEYS).filter(|number| is_deleted(*number)) {
        let found = client.get(key(number)).await.unwrap();
        assert_eq!(found.siblings.len(), 1);
        client.delete(key(number), PutOptions::after(&found.context)).await.unwrap();
    }
}

/// Returns a counter of a node, or zero if the node does not respond.
async fn read_counter(cluster: &Cluster, client: &Client, index: usize, name: &str) -> u64 {
    client.status(&cluster.name(index)).await.map_or(0, |status| counter(&status, name))
}

/// Waits until all nodes have removed the tombstones.
async fn wait_until_collected(cluster: &Cluster, client: &Client) {
    eventually("all nodes have removed the tombstones", async || {
        let mut all_collected = true;
        for index in 0..3 {
            all_collected &= read_counter(cluster, client, index, "reaped").await >= deleted();
        }
        tokio::time::sleep(GRACE_PERIOD / 10).await;
        all_collected
    })
    .await;
}

/// Checks whether a node returns the expected result for every key with R = 1. Deleted keys must have no tombstone.
async fn has_expected_keys(cluster: &Cluster, index: usize) -> bool {
    let pinned = cluster.pinned(index).await;
    let mut all_match = true;
    for number in 0..KEYS {
        let one =
            GetOptions { r: Some(Consistency::One), timeout: Some(Duration::from_secs(5)), ..GetOptions::default() };
        let result = pinned.get_with(key(number), one).await;
        all_match &= result.is_ok_and(|found| match is_deleted(number) {
            true => found.siblings.is_empty() && found.context.is_empty(),
            false => found.siblings.len() == 1,
        });
    }
    pinned.close().await;
    all_match
}

async fn assert_no_resurrection(cluster: &Cluster, client: &Client) {
    for _ in 0..2 {
        for index in 0..3 {
            eventually("the node has the expected keys", async || has_expected_keys(cluster, index).await).await;
        }
        // Anti-entropy would spread any old value that a node still has.
        cluster.run_anti_entropy(client).await;
    }
    for index in 0..3 {
        assert!(has_expected_keys(cluster, index).await, "a key was resurrected on {}", cluster.name(index));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tombstones_are_kept_until_down_node_returns() {
    if !has_redis() {
        return;
    }
    let (mut cluster, client) = start_filled(None).await;
    cluster.stop(VICTIM).await;
    delete(&client).await;
    let blocked = GcReport { tombstones: deleted(), blocked: Some(format!("{} is down", cluster.name(VICTIM))) };
    for index in (0..3).filter(|index| *index != VICTIM) {
        eventually("the tombstones are old enough and wait for the node", async || {
            let reply = client.examine(&cluster.name(index), ExamineRequest::Tombstones).await;
            matches!(reply, Ok(ExamineReply::Tombstones(report)) if report == blocked)
        })
        .await;
        assert_eq!(
            read_counter(&cluster, &client, index, "reaped").await,
            0,
            "tombstones were removed while a node with the old values was down"
        );
    }
    cluster.start_node(VICTIM).await;
    cluster.wait_until_connected().await;
    wait_until_collected(&cluster, &client).await;
    assert_no_resurrection(&cluster, &client).await;
    // Restart the node once more. Its old values were removed together with the tombstones, so no deleted key may
    // reappear.
    cluster.stop(VICTIM).await;
    tokio::time::sleep(GRACE_PERIOD).await;
    cluster.start_node(VICTIM).await;
    cluster.wait_until_connected().await;
    assert_no_resurrection(&cluster, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_level_off_while_a_node_is_down() {
    if !has_redis() {
        return;
    }
    let (mut cluster, client) = start_filled(Some(GRACE_PERIOD)).await;
    cluster.stop(VICTIM).await;
    delete(&client).await;
    eventually("the node is out of date", async || {
        // The owners must have compared their replicas, which they do automatically only every few minutes.
        for index in (0..3).filter(|index| *index != VICTIM) {
            client.repair(&cluster.name(index), RepairRequest { partition: None, since_ms: None }).await.unwrap();
        }
        cluster.node(0).0.local().view().catalog().out_of_date.is_some()
    })
    .await;

    for wave in 0..2 {
        for number in 0..KEYS {
            let expiring = PutOptions { ttl: Some(Duration::from_millis(100)), ..PutOptions::default() };
            client.put(format!("session {wave} {number}"), "value", expiring).await.unwrap();
        }
        for index in (0..3).filter(|index| *index != VICTIM) {
            eventually("the node has only the live keys, and no hints", async || {
                let status = client.status(&cluster.name(index)).await.unwrap();
                status.keys == KEYS as u64 - deleted() && status.hints == 0
            })
            .await;
        }
    }

    cluster.start_node(VICTIM).await;
    cluster.wait_until_connected().await;
    assert_no_resurrection(&cluster, &client).await;
}

/// Takes a dump of a node's Redis, deletes keys, waits until their tombstones are collected, and restores the dump. If
/// `running` is set, the node keeps running during the restore. Otherwise the node is stopped first, and its position
/// file (`memo`) is rolled back too.
async fn rollback_scenario(running: bool) {
    if !has_redis() {
        return;
    }
    let (mut cluster, client) = start_filled(None).await;
    let memo = cluster.data_dir(VICTIM).join("memo");
    let older = (cluster.redis(VICTIM).dump(), std::fs::read(&memo).unwrap());
    delete(&client).await;
    wait_until_collected(&cluster, &client).await;
    let epoch = client.status(&cluster.name(VICTIM)).await.unwrap().epoch;
    if running {
        cluster.redis(VICTIM).restore(&older.0);
    } else {
        cluster.stop(VICTIM).await;
        cluster.redis(VICTIM).restore(&older.0);
        std::fs::write(&memo, &older.1).unwrap();
        cluster.start_node(VICTIM).await;
        cluster.wait_until_connected().await;
    }
    eventually("the node has detected the rollback and caught up", async || {
        let status = client.status(&cluster.name(VICTIM)).await;
        status.is_ok_and(|status| {
            status.epoch != epoch && counter(&status, "went_back_dropped") == deleted() && status.health == "ok"
        })
    })
    .await;
    assert_no_resurrection(&cluster, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_rollback_under_running_node_resurrects_nothing() {
    rollback_scenario(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_of_redis_and_node_files_resurrects_nothing() {
    rollback_scenario(false).await;
}

/// Returns the number of deleted keys that exist again.
async fn count_restored(client: &Client) -> u64 {
    let mut count = 0;
    for number in (0..KEYS).filter(|number| is_deleted(*number)) {
        count += u64::from(client.get(key(number)).await.unwrap().exists());
    }
    count
}

/// Once its tombstone is gone, a deleted key looks exactly like a key that was lost on every replica.
#[tokio::test(flavor = "multi_thread")]
async fn restore_skips_collected_keys_unless_told_to_include_them() {
    if !has_redis() {
        return;
    }
    let (cluster, client) = start_filled(None).await;
    let dir = tempfile::tempdir().unwrap();
    let admin = cluster.authority.issue(&[ADMIN]);
    let config = format!(
        "nodes = [{:?}]\ntimeout_ms = 30000\n[cluster]\nname = {:?}\n[tls]\nca = 'ca.crt'\ncert = 'admin.crt'\nkey = 'admin.key'\n",
        cluster.address(0),
        client.view().info().cluster.as_str(),
    );
    for (name, contents) in [
        ("client.toml", &config),
        ("ca.crt", &cluster.authority.root),
        ("admin.crt", &admin.chain),
        ("admin.key", &admin.key),
    ] {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(dir.path().join(name)).unwrap();
        file.write_all(contents.as_bytes()).unwrap();
    }
    let backup = async |arguments: &[&str]| {
        let mut command =
            program(&[&["backup"], arguments, &["backups", "--json", "--config", "client.toml"]].concat());
        command.current_dir(dir.path());
        let result = output(command).await;
        assert!(result.status.success(), "{arguments:?}: {}", stderr(&result));
        let stdout = String::from_utf8(result.stdout).unwrap();
        serde_json::from_str::<serde_json::Value>(stdout.lines().last().unwrap()).unwrap()
    };

    backup(&["create"]).await;
    delete(&client).await;
    wait_until_collected(&cluster, &client).await;

    assert_eq!(backup(&["restore"]).await["left_out"], deleted());
    assert_eq!(count_restored(&client).await, 0);
    assert_eq!(backup(&["restore", "--include-deleted"]).await["left_out"], 0);
    assert_eq!(count_restored(&client).await, deleted());
}
