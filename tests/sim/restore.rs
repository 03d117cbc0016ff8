//! Recovery from the loss of data: restoring a backup, and accepting the loss of corrupt records.

use std::time::Duration;

use dynamomini::client::{Client, GetOptions, PutOptions, ScanOptions, SetOptions, Watch, WatchOptions};
use dynamomini::types::{Consistency, Namespace};
use dynamomini_common::coverage::Branch;
use dynamomini_common::{coverage, limits};
use dynamomini_storage::{Corruption, Durability};
use dynamomini_wire::backup::{BackupReply, BackupRequest, MergeRequest, RecordsPageRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::Fetched;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Setup, node};
use crate::fixtures::library::wait_until_connected;
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::tombstones::{read, wait_until_collected};
use crate::world::{Simulation, simulate};

const MINUTE: Duration = Duration::from_secs(60);

async fn start(simulation: Simulation, nodes: usize) -> Cluster {
    let setup = Setup {
        nodes,
        copies: (nodes == 1).then_some(1),
        reap_after: Some(limits::REAP_AFTER_MIN),
        durability: Some(Durability::EveryBatch),
        ..Setup::default()
    };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(Duration::from_secs(10)).await;
    cluster
}

async fn put_everywhere(client: &Client, key: &str) {
    let all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
    client.put(key.to_owned(), "value", all).await.unwrap();
}

/// Returns the records of the default namespace, as a backup saves them.
pub(crate) async fn back_up(client: &Client) -> Vec<(Blob, Blob)> {
    let (mut records, mut cursor) = (Vec::new(), None);
    loop {
        let page = RecordsPageRequest { namespace: Namespace::default(), cursor, r: None, digest_only: false };
        let reply = client.backup(0, &BackupRequest::Page(page)).await.unwrap();
        let BackupReply::Page { items, next } = reply else { panic!("{reply:?}") };
        for (key, fetched) in items {
            let Fetched::Record(record) = fetched else { panic!("{fetched:?}") };
            records.push((key, record));
        }
        cursor = next;
        if cursor.is_none() {
            return records;
        }
    }
}

/// Restores records, and returns the number of keys that were reported as skipped.
async fn restore(client: &Client, records: &[(Blob, Blob)], include_deleted: bool) -> u32 {
    let (namespace, items) = (Namespace::default(), records.to_vec());
    let merge = MergeRequest { namespace, items, w: None, is_same_cluster: !include_deleted };
    match client.backup(0, &BackupRequest::Merge(merge)).await.unwrap() {
        BackupReply::Merged { skipped } => skipped,
        other => panic!("{other:?}"),
    }
}

async fn keys(client: &Client) -> Vec<String> {
    let (mut scan, mut keys) = (client.scan("", ScanOptions::default()), Vec::new());
    while let Some((key, _)) = scan.next().await.unwrap() {
        keys.push(String::from_utf8(key.to_vec()).unwrap());
    }
    keys.sort();
    keys
}

/// Corrupts the value of a key on a node's disk.
fn corrupt(cluster: &Cluster, number: usize, key: &str) {
    let (disk, suffix) = (&cluster.host(number).disk, format!("\0{key}"));
    let storage_key = disk.storage_keys().into_iter().find(|stored| stored.key.ends_with(suffix.as_bytes()));
    assert!(disk.corrupt(&storage_key.unwrap(), Corruption::Unreadable));
}

/// The owners still remember the deleted writes, to recognize their delayed duplicates. In the second round, one owner
/// misses the restore and receives the records through anti-entropy.
#[test]
fn collected_keys_are_restored_on_every_owner() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = cluster.pinned(1, 1).await;
        put_everywhere(&client, "put").await;
        client.set("set", "value").await.unwrap();
        let backup = back_up(&client).await;

        for is_owner_isolated in [false, true] {
            for key in ["put", "set"] {
                let found = client.get(key).await.unwrap();
                client.delete(key, PutOptions::after(&found.context)).await.unwrap();
            }
            sleep(limits::REAP_AFTER_MIN).await;
            wait_until_collected(&cluster).await;
            assert_eq!(restore(&client, &backup, false).await, 2);
            assert_eq!(keys(&client).await, [""; 0]);

            cluster.isolate(3, is_owner_isolated);
            sleep(Duration::from_secs(10)).await;
            for _ in 0..2 {
                assert_eq!(restore(&client, &backup, true).await, 0);
            }
            cluster.isolate(3, false);
            sleep(MINUTE).await;
            for key in ["put", "set", "put"] {
                assert_eq!(read(&client, key, Consistency::All).await.0, ["value"], "{key}");
            }
        }
    });
}

/// Waits until a watch has reported that `put` and `set` exist, or that they are deleted.
async fn expect_changes(watch: &mut Watch, exists: bool) {
    let mut missing = vec!["put", "set"];
    let receive = async {
        while !missing.is_empty() {
            // An error does not end the watch.
            if let Ok(Some(change)) = watch.next().await
                && change.found.exists() == exists
            {
                missing.retain(|key| change.key != *key);
            }
        }
    };
    let is_complete = timeout(2 * MINUTE, receive).await.is_ok();
    assert!(is_complete, "the watch has not reported {missing:?} with exists = {exists}");
}

/// The restored versions are older than the watch. The second restore brings back the very versions that the watch has
/// already reported. After the third, the nodes restart, so they must find the keys without their journals.
#[test]
fn watch_reports_restored_keys() {
    simulate(8, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        let client = cluster.client(1).await;
        put_everywhere(&client, "put").await;
        client.set("set", "value").await.unwrap();
        let backup = back_up(&client).await;
        let mut watch = client.watch("", WatchOptions::default());
        watch.begin().await.unwrap();

        for restarts in [false, false, true] {
            for key in ["put", "set"] {
                client.remove(key).await.unwrap();
            }
            expect_changes(&mut watch, false).await;
            sleep(limits::REAP_AFTER_MIN).await;
            wait_until_collected(&cluster).await;
            assert_eq!(restore(&client, &backup, true).await, 0);

            if restarts {
                // The new watch has no poll in flight that could be answered from a journal.
                watch = client.watch("", WatchOptions::default().resume(watch.resume()));
                for number in 1..=3 {
                    cluster.stop(number).await;
                    cluster.start_node(number).await;
                    wait_until_connected(&cluster).await;
                }
            }
            expect_changes(&mut watch, true).await;
        }
    });
}

#[test]
fn restore_of_current_keys_changes_no_record() {
    simulate(9, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = cluster.client(1).await;
        put_everywhere(&client, "put").await;
        client.set_with("set", "value", SetOptions::default().w(Consistency::All)).await.unwrap();
        let backup = back_up(&client).await;
        assert_eq!(restore(&client, &backup, false).await, 0);
        assert_eq!(back_up(&client).await, backup);
    });
}

#[test]
fn key_that_stays_deleted_is_reported_as_skipped() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, 4).await;
        let client = cluster.client(1).await;
        for key in ["deleted", "overwritten", "unchanged"] {
            put_everywhere(&client, key).await;
        }
        let backup = back_up(&client).await;
        client.remove("deleted").await.unwrap();
        client.set("overwritten", "newer").await.unwrap();

        for include_deleted in [false, true] {
            assert_eq!(restore(&client, &backup, include_deleted).await, 1);
            assert_eq!(keys(&client).await, ["overwritten", "unchanged"]);
        }
    });
}

/// The restores start when the first tombstone is purged, so some of the others are purged between their steps.
#[test]
fn keys_stay_deleted_during_garbage_collection() {
    simulate(7, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let client = cluster.pinned(1, 1).await;
        let deleted: Vec<String> = (0..40).map(|number| format!("key {number}")).collect();
        join_all(deleted.iter().map(|key| put_everywhere(&client, key))).await;
        let backup = back_up(&client).await;
        for key in deleted {
            client.remove(key).await.unwrap();
        }

        sleep(limits::REAP_AFTER_MIN).await;
        let has_purged = || coverage::take().iter().any(|(branch, count)| *branch == Branch::GcPurged && *count > 0);
        let purge_begins = async {
            while !has_purged() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(30 * MINUTE, purge_begins).await.unwrap();
        let skipped = join_all(backup.chunks(1).map(|record| restore(&client, record, false))).await;
        assert_eq!(skipped, [1; 40]);
        assert!(has_purged(), "the purge ended before the restores began");
        sleep(MINUTE).await;
        assert_eq!(keys(&client).await, [""; 0]);
    });
}

/// The node has corrupt values, with or without a lost log frame. One corrupt value has an older version in the log.
#[test]
fn remaining_data_is_usable_after_accepted_loss() {
    for loses_frame in [false, true] {
        simulate(3, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, 1).await;
            let client = cluster.client(1).await;
            put_everywhere(&client, "frame").await;
            for (key, value) in [("corrupt", "older"), ("corrupt", "newer"), ("other", "value"), ("intact", "value")] {
                client.set(key, value.repeat(100)).await.unwrap();
            }
            let backup = back_up(&client).await;
            client.remove("frame").await.unwrap();
            client.put("last", "value", PutOptions::default()).await.unwrap();
            cluster.stop(1).await;
            corrupt(&cluster, 1, "corrupt");
            corrupt(&cluster, 1, "other");
            if loses_frame {
                let disk = &cluster.host(1).disk;
                disk.corrupt_key(disk.storage_keys().iter().find(|stored| stored.key.ends_with(b"\0last")).unwrap());
            }
            cluster.start_node(1).await;
            sleep(MINUTE).await;
            assert!(client.get("corrupt").await.is_err(), "the loss was hidden before it was accepted");

            cluster.host(1).disk.accept_loss();
            sleep(MINUTE).await;
            let remaining = if loses_frame { &["intact"][..] } else { &["intact", "last"] };
            assert_eq!(keys(&client).await, remaining);
            assert!(!client.get("corrupt").await.unwrap().exists());
            assert_eq!(back_up(&client).await.len(), remaining.len() + 1, "expected the live keys and one tombstone");
            let mut redis = cluster.listeners.connection(1);
            assert_eq!(redis.call("DBSIZE").await, Reply::Integer(remaining.len().try_into().unwrap()));
            assert_eq!(redis.call("DEL corrupt").await, Reply::Integer(0));
            assert_eq!(redis.call("SET corrupt again").await, Reply::ok());

            assert_eq!(restore(&client, &backup, false).await, 1);
            assert_eq!(client.get("other").await.unwrap().single().unwrap(), &"value".repeat(100));
            assert_eq!(client.get("corrupt").await.unwrap().single().unwrap(), "again");
        });
    }
}

/// The other owners return after a power cut, so they ask node 1 which of their versions it has collected. The corrupt
/// record is older than node 1's frontier.
#[test]
fn accepted_corruption_does_not_remove_other_copies() {
    simulate(4, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        let client = cluster.pinned(1, 1).await;
        put_everywhere(&client, "live").await;
        let commands: Vec<String> = (0..500).map(|number| format!("SET {number} v PX 1000")).collect();
        cluster.listeners.connection(1).pipeline(&commands).await;
        sleep(limits::REAP_AFTER_MIN).await;
        wait_until_collected(&cluster).await;

        cluster.power_cut(2);
        cluster.power_cut(3);
        corrupt(&cluster, 1, "live");
        let one = || GetOptions { r: Some(Consistency::One), ..GetOptions::default() };
        assert!(client.get_with("live", one()).await.is_err());
        cluster.host(1).disk.accept_loss();
        sleep(MINUTE).await;
        assert!(!client.get_with("live", one()).await.unwrap().exists());

        cluster.start_node(2).await;
        cluster.start_node(3).await;
        sleep(2 * MINUTE).await;
        assert_eq!(read(&client, "live", Consistency::All).await.0, ["value"]);
    });
}

/// A linearizable read of a corrupt record asks the replica for a vote, which changes nothing in the store.
#[test]
fn reading_a_corrupt_record_keeps_the_epoch() {
    simulate(5, 0.0, |simulation| async move {
        let cluster = start(simulation, 1).await;
        let mut redis = cluster.listeners.connection(1);
        for key in ["corrupt", "intact"] {
            assert_eq!(redis.call(&format!("SET {key} {}", "v".repeat(500))).await, Reply::ok());
        }
        corrupt(&cluster, 1, "corrupt");
        let epoch = cluster.engines()[&1].epoch();
        for command in ["GET corrupt", "APPEND corrupt v"] {
            assert!(redis.call(command).await.is_error());
        }
        assert_eq!(cluster.engines()[&1].epoch(), epoch, "a new epoch fails the concurrent reads of other keys");
    });
}

/// Node 3 misses a delete. Node 1 then loses its disk and cannot catch up, because node 2 is down. Nodes 1 and 3 can store
/// the restored record, but no node that serves reads knows of the delete.
#[test]
fn restore_fails_if_its_report_could_be_wrong() {
    simulate(6, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        let client = cluster.client(1).await;
        put_everywhere(&client, "deleted").await;
        let backup = back_up(&client).await;
        cluster.stop(3).await;
        client.remove("deleted").await.unwrap();
        cluster.stop(2).await;
        cluster.crash(1);
        cluster.lose_disk(1);
        for number in [1, 3] {
            cluster.start_node(number).await;
        }
        sleep(Duration::from_secs(20)).await;

        let merge =
            MergeRequest { namespace: Namespace::default(), items: backup.clone(), w: None, is_same_cluster: false };
        for coordinator in [1, 3] {
            let error = client.backup_at(&node(coordinator), BackupRequest::Merge(merge.clone())).await.unwrap_err();
            assert!(error.to_string().contains("too few owners serve reads"), "n{coordinator}: {error}");
        }

        cluster.start_node(2).await;
        sleep(MINUTE).await;
        assert_eq!(restore(&client, &backup, true).await, 1);
    });
}
