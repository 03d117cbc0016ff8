//! Scans, backups and watches that meet a conditional write which only one owner has accepted. They may show that write
//! only if it takes effect.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, ScanOptions, SetOptions, WatchOptions};
use dynamomini::types::{Consistency, Namespace};
use dynamomini_model::record;
use dynamomini_model::types::Bucket;
use dynamomini_model::version::{Ballot, Context, NewValue, RequestId, Siblings};
use dynamomini_wire::backup::{BackupReply, BackupRequest, ReadRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::gossip::MemberState;
use dynamomini_wire::rpc::{Fetched, ReplicaWrite, Reply, Request, StorageKeyRef};
use tokio::time::timeout;

use crate::cluster::{Cluster, address};
use crate::fixtures::library::{all_keys, bytes, eventually, three_nodes, with_cluster};
use crate::replicas::records;
use crate::restore::back_up;
use crate::world::EPOCH_MS;

const KEYS: [&str; 3] = ["created", "deleted", "replaced"];

/// The value of each key that exists.
type Values = BTreeMap<Bytes, Bytes>;

async fn set_everywhere(client: &Client, key: &'static str) {
    client.set_with(key, "old", SetOptions::default().w(Consistency::All)).await.unwrap();
}

/// Stores proposals on n1 only, as a proposer leaves them that fails after its first message. `None` deletes a key.
async fn leave_proposals(cluster: &Cluster, client: &Client, writes: &[(&str, Option<&'static str>)]) {
    let view = client.view();
    let stored = records(&cluster.engines()[&1], cluster.info.partitions.buckets()).await;
    let mut proposals = Vec::new();
    for (sequence, (key, value)) in (1..).zip(writes) {
        let key = record::namespaced_key(&Namespace::default(), key.as_bytes());
        let bucket = cluster.info.partitions.bucket_of(record::position(view.hash(), &key).unwrap());
        let base = match stored.get(&(bucket, key.clone())) {
            Some(base) => record::decode(view.hash(), &key, base).unwrap(),
            None => Siblings::new(),
        };
        let new = NewValue {
            value: value.map(bytes),
            expires_at: None,
            requests: vec![RequestId { client: 1, sequence }],
            seen: Context::new(),
            is_overwrite: false,
        };
        let proposal = base.propose(Ballot(base.ballot().0 + 1), new, EPOCH_MS);
        let record = record::encode(view.hash(), &key, &proposal);
        proposals.push(ReplicaWrite::new(StorageKeyRef { bucket, key: Blob(key) }, record));
    }
    let reply = cluster.request_as("node/n2", 1, Request::Apply(proposals)).await.unwrap();
    assert_eq!(reply, Reply::Apply(vec![Ok(()); writes.len()]));
}

/// Leaves an undecided write of each of `KEYS` on n1, and returns a client that reads through n1.
async fn prepare(cluster: &Cluster) -> Client {
    let client = cluster.pinned(1, 1).await;
    set_everywhere(&client, "deleted").await;
    set_everywhere(&client, "replaced").await;
    leave_proposals(cluster, &client, &[("created", Some("new")), ("deleted", None), ("replaced", Some("new"))]).await;
    client
}

/// Returns the values that have taken effect. The other owners decide without n1, so a write that only n1 has is lost.
async fn values_without_n1(cluster: &Cluster) -> Values {
    cluster.isolate(1, true);
    let client = cluster.pinned(2, 2).await;
    let mut values = Values::new();
    for key in KEYS {
        if let Some(value) = client.get(key).await.unwrap().single() {
            values.insert(bytes(key), value.clone());
        }
    }
    values
}

/// Returns the values in the records of a backup.
fn saved_values(client: &Client, records: Vec<(Blob, Blob)>) -> Values {
    let mut values = Values::new();
    for (key, saved) in records {
        let namespaced_key = record::namespaced_key(&Namespace::default(), &key.0);
        let state = record::decode(client.view().hash(), &namespaced_key, &saved.0).unwrap();
        if let Some(version) = state.latest(0) {
            values.insert(key.0, version.value.clone().unwrap());
        }
    }
    values
}

async fn scanned_values(client: &Client, options: ScanOptions) -> Values {
    let mut scan = client.scan("", options);
    let mut values = Values::new();
    while let Some((key, found)) = scan.next().await.unwrap() {
        values.insert(key, found.single().unwrap().clone());
    }
    values
}

#[test]
fn scan_shows_only_writes_that_take_effect() {
    with_cluster(three_nodes(), async |cluster| {
        let client = prepare(&cluster).await;
        let scanned = scanned_values(&client, ScanOptions::default()).await;
        assert_eq!(scanned, values_without_n1(&cluster).await);
    });
}

#[test]
fn scan_of_keys_shows_only_writes_that_take_effect() {
    with_cluster(three_nodes(), async |cluster| {
        let client = prepare(&cluster).await;
        let scanned = scanned_values(&client, ScanOptions::default().keys_only(true)).await;
        let expected = values_without_n1(&cluster).await;
        assert_eq!(scanned, expected.into_keys().map(|key| (key, Bytes::new())).collect::<Values>());
    });
}

#[test]
fn full_backup_saves_only_writes_that_take_effect() {
    with_cluster(three_nodes(), async |cluster| {
        let client = prepare(&cluster).await;
        let saved = saved_values(&client, back_up(&client).await);
        assert_eq!(saved, values_without_n1(&cluster).await);
    });
}

/// An incremental backup reads the changed keys one by one.
#[test]
fn incremental_backup_saves_only_writes_that_take_effect() {
    with_cluster(three_nodes(), async |cluster| {
        let client = prepare(&cluster).await;
        let keys = KEYS.map(|key| Blob(bytes(key))).to_vec();
        let read = ReadRequest { namespace: Namespace::default(), keys: keys.clone(), r: None };
        let reply = client.backup(0, &BackupRequest::Read(read)).await.unwrap();
        let BackupReply::Read(fetched) = reply else { panic!("{reply:?}") };
        let mut saved = Vec::new();
        for (key, fetched) in keys.into_iter().zip(fetched) {
            if let Fetched::Record(record) = fetched {
                saved.push((key, record));
            }
        }
        assert_eq!(saved_values(&client, saved), values_without_n1(&cluster).await);
    });
}

/// The owners are so far apart that one request cannot settle all keys.
#[test]
fn scan_continues_after_settling_part_of_a_page() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.pinned(1, 1).await;
        let view = client.view();
        let is_in_first_bucket = |key: &String| {
            cluster.info.partitions.bucket_of(view.hash().position(&Namespace::default(), key.as_bytes())) == Bucket(0)
        };
        let keys: Vec<String> =
            (0..).map(|number| format!("{number:08}")).filter(is_in_first_bucket).take(200).collect();

        // Every majority includes n1, so all writes take effect.
        cluster.isolate(3, true);
        eventually("n3 is down", async || cluster.member_states(1).await["n3"] == MemberState::Failed).await;
        cluster.network.set_both(address(1).ip(), address(2).ip(), |link| link.latency = Duration::from_millis(50));
        let writes: Vec<_> = keys.iter().map(|key| (key.as_str(), Some("new"))).collect();
        leave_proposals(&cluster, &client, &writes).await;

        assert_eq!(all_keys(&client, "", ScanOptions::default()).await, keys);
    });
}

/// The watcher reaches n1, which is cut off from the other owners.
#[test]
fn watch_does_not_report_a_write_that_loses() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        set_everywhere(&client, "replaced").await;
        let mut watch = client.watch("", WatchOptions::default());
        watch.begin().await.unwrap();

        cluster.isolate(1, true);
        leave_proposals(&cluster, &client, &[("replaced", Some("lost"))]).await;
        let early = timeout(Duration::from_secs(10), watch.next()).await;
        assert!(early.is_err(), "the watch reported {early:?}");

        let writer = cluster.pinned(2, 2).await;
        writer.set("replaced", "between").await.unwrap();
        writer.set("replaced", "last").await.unwrap();
        cluster.isolate(1, false);
        eventually("the watch reports the last write", async || {
            let change = timeout(Duration::from_secs(60), watch.next()).await.unwrap().unwrap().unwrap();
            let value = change.found.single().unwrap();
            assert_ne!(value, "lost");
            value == "last"
        })
        .await;
    });
}
