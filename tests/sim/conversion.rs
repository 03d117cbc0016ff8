//! A namespace does not become atomic or last-write-wins while that would discard siblings, unless the change is forced.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, PutOptions, ScanOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{ConflictPolicy, Epoch, Namespace};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_model::version::{Actor, Context, Dot, RequestId, Siblings, Stamp, Version};
use dynamomini_placement::anchor;
use dynamomini_placement::layout::{Change, Stage};
use dynamomini_wire::backup::{BackupReply, BackupRequest, ReadRequest};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::{Fetched, ReplicaWrite, Reply, Request, StorageKeyRef};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, node};
use crate::fixtures::library::{eventually, on_disks, three_nodes, wait_until_connected, with_cluster};
use crate::layouts::wait_until_stable;
use crate::world::EPOCH_MS;

fn atomic() -> NamespaceSettings {
    let mut settings = NamespaceSettings::default();
    settings.atomic = Some(true);
    settings
}

fn last_write_wins() -> NamespaceSettings {
    let mut settings = NamespaceSettings::default();
    settings.conflict = Some(ConflictPolicy::LastWriteWins);
    settings
}

/// Returns the ownership change with which the command line converts the default namespace.
fn conversion(client: &Client) -> Change {
    let view = client.view();
    anchor::make_atomic(view.info(), view.layout(), &Namespace::default())
}

async fn put_siblings(client: &Client, key: &'static str) {
    for value in ["milk", "bread"] {
        client.put(key, value, PutOptions::default()).await.unwrap();
    }
}

async fn values(client: &Client, key: &'static str) -> usize {
    client.get(key).await.unwrap().siblings.len()
}

#[test]
fn siblings_prevent_the_change_until_they_are_resolved() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        client.set("single", "value").await.unwrap();
        put_siblings(&client, "cart:1").await;
        put_siblings(&client, "cart:2").await;

        let mut errors = vec![cluster.change_layout_safely(1, conversion(&client)).await.unwrap_err()];
        for settings in [atomic(), last_write_wins()] {
            errors.push(client.alter_namespace(Namespace::default(), settings).await.unwrap_err().to_string());
        }
        for error in errors {
            assert!(error.contains("has 2 keys with siblings") && error.contains("cart:"), "{error}");
            assert!(error.contains("dynamomini set") && error.contains("--force"), "{error}");
        }
        assert_eq!(values(&client, "cart:1").await, 2);

        for key in ["cart:1", "cart:2"] {
            client.set(key, "milk, bread").await.unwrap();
        }
        client.alter_namespace(Namespace::default(), atomic()).await.unwrap();
        cluster.wait_until_atomic(&[Namespace::default()]).await;
    });
}

#[test]
fn forced_ownership_change_discards_siblings() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        put_siblings(&client, "cart").await;
        cluster.change_layout(1, conversion(&client)).await.unwrap();
        cluster.wait_until_atomic(&[Namespace::default()]).await;
        assert_eq!(values(&client, "cart").await, 1);
    });
}

#[test]
fn forced_settings_discard_siblings() {
    for settings in [atomic, last_write_wins] {
        with_cluster(three_nodes(), async move |cluster| {
            let client = cluster.client(1).await;
            put_siblings(&client, "cart").await;
            let mut settings = settings();
            settings.force = true;
            client.alter_namespace(Namespace::default(), settings).await.unwrap();
            wait_until_stable(&cluster).await;
            assert_eq!(values(&client, "cart").await, 1);
        });
    }
}

/// Gives a key siblings, and restarts each node with last-write-wins in its configuration.
async fn configure_last_write_wins(cluster: &mut Cluster) {
    put_siblings(&cluster.client(1).await, "cart").await;
    cluster.info.namespaces[0].1.conflict = ConflictPolicy::LastWriteWins;
    for number in 1..=3 {
        cluster.stop(number).await;
        cluster.restart_node(number).await;
        wait_until_connected(cluster).await;
        eventually("the node reports the siblings", async || {
            let reasons = cluster.node(number).observer().not_ready_reasons().join("; ");
            reasons.contains("has 1 key with siblings, such as 'cart'") && reasons.contains("--force")
        })
        .await;
    }
}

fn is_last_write_wins(cluster: &Cluster, number: usize) -> bool {
    let view = cluster.node(number).local().view();
    view.policy(&Namespace::default()).unwrap().conflict == ConflictPolicy::LastWriteWins
}

#[test]
fn configured_last_write_wins_waits_until_siblings_are_resolved() {
    with_cluster(Setup { survives_crash: true, ..on_disks() }, async |mut cluster| {
        configure_last_write_wins(&mut cluster).await;
        let client = cluster.client(2).await;
        assert_eq!(values(&client, "cart").await, 2);

        client.set("cart", "milk, bread").await.unwrap();
        // The nodes count again once per minute.
        let deadline = Instant::now() + Duration::from_secs(120);
        while !(1..=3).all(|number| is_last_write_wins(&cluster, number) && cluster.is_ready(number)) {
            assert!(Instant::now() < deadline, "the nodes have not applied the change");
            sleep(Duration::from_millis(200)).await;
        }

        cluster.stop(1).await;
        cluster.restart_node(1).await;
        assert!(is_last_write_wins(&cluster, 1), "a change that was applied is not held back again");
    });
}

#[test]
fn configured_last_write_wins_can_be_forced() {
    with_cluster(Setup { survives_crash: true, ..on_disks() }, async |mut cluster| {
        configure_last_write_wins(&mut cluster).await;
        let client = cluster.pinned(2, 1).await;
        let mut settings = last_write_wins();
        settings.force = true;
        client.alter_namespace(Namespace::default(), settings).await.unwrap();
        eventually("all nodes are ready", async || (1..=3).all(|number| cluster.is_ready(number))).await;
        assert_eq!(values(&client, "cart").await, 1);
    });
}

/// No replica has siblings, and only one of the three majorities sees both values.
#[test]
fn siblings_on_different_replicas_are_counted() {
    with_cluster(three_nodes(), async |cluster| {
        for number in [2, 3] {
            plant(&cluster, number, b"cart").await;
        }
        let error = cluster.pinned(1, 1).await.alter_namespace(Namespace::default(), atomic()).await.unwrap_err();
        assert!(error.to_string().contains("has 1 key with siblings, such as 'cart'"), "{error}");
    });
}

#[test]
fn siblings_written_after_the_request_cancel_the_conversion() {
    with_cluster(Setup { nodes: 5, ..Setup::default() }, async |cluster| {
        let client = cluster.pinned(1, 1).await;
        client.alter_namespace(Namespace::default(), atomic()).await.unwrap();
        put_siblings(&client, "cart").await;
        assert_eq!(cluster.layout_of(1).layout.stage(), Some(Stage::Spreading));

        wait_until_stable(&cluster).await;
        assert!(!client.refresh().await.unwrap().is_atomic(&Namespace::default()));
        assert_eq!(values(&client, "cart").await, 2);
        client.put("cart", "eggs", PutOptions::default()).await.unwrap();
    });
}

#[test]
fn no_sibling_is_acknowledged_during_the_final_count() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.pinned(1, 1).await;
        client.set("cart", "milk").await.unwrap();
        client.alter_namespace(Namespace::default(), atomic()).await.unwrap();
        let is_copying = |number| cluster.layout_of(number).layout.stage() == Some(Stage::Copying);
        eventually("all nodes are copying", async || (1..=3).all(is_copying)).await;

        client.set("other", "value").await.unwrap();
        assert!(is_copying(1), "an overwrite should not wait");
        client.put("cart", "bread", PutOptions::default()).await.unwrap();
        assert!(client.refresh().await.unwrap().is_atomic(&Namespace::default()));
    });
}

#[test]
fn conversion_finishes_while_a_member_is_down() {
    with_cluster(three_nodes(), async |mut cluster| {
        let client = cluster.pinned(1, 1).await;
        cluster.crash(3);
        client.set("key", "value").await.unwrap();
        client.alter_namespace(Namespace::default(), atomic()).await.unwrap();
        cluster.wait_until_atomic(&[Namespace::default()]).await;
    });
}

/// A fallback node hands a put to one owner. The hints for the other owners may be on the member that is down.
#[test]
fn value_on_a_single_owner_is_found_while_another_member_is_down() {
    with_cluster(Setup { nodes: 5, ..Setup::default() }, async |mut cluster| {
        let client = cluster.pinned(1, 1).await;
        let (view, namespace) = (client.view(), Namespace::default());
        cluster.crash(5);
        wait_until_failed(&cluster, &["n5"]).await;

        let mut planted = BTreeSet::new();
        for (index, key) in (0..60).map(|number| Bytes::from(format!("key{number}"))).enumerate() {
            let owners = view.ring_of(&namespace).unwrap().preference_list(view.place(&namespace, &key).1);
            if let Some(holder) = (1..=4).find(|number| ClusterHash::node_id(&node(*number)) == owners[index % 3]) {
                plant(&cluster, holder, &key).await;
                planted.insert(key);
            }
        }

        for keys_only in [true, false] {
            let mut scan = client.scan("", ScanOptions::default().keys_only(keys_only));
            let mut found = BTreeSet::new();
            while let Some((key, _)) = scan.next().await.unwrap() {
                found.insert(key);
            }
            assert_eq!(found, planted, "keys only: {keys_only}");
        }

        // An incremental backup reads the changed keys one by one.
        let keys = planted.into_iter().map(Blob).collect();
        let request = Request::Backup(BackupRequest::Read(ReadRequest { namespace, keys, r: None }));
        let reply = cluster.request_as("admin/orders", 1, request).await.unwrap();
        let Reply::Backup(BackupReply::Read(records)) = reply else { panic!("{reply:?}") };
        assert!(records.iter().all(|record| matches!(record, Fetched::Record(_))), "{records:?}");
    });
}

/// Every key still has a majority, but n6 and n7 acknowledge puts behind a partition.
#[test]
fn siblings_are_not_counted_while_several_members_are_cut_off() {
    with_cluster(Setup { nodes: 7, copies: Some(5), ..Setup::default() }, async |cluster| {
        let client = cluster.pinned(1, 1).await;
        cluster.partition(&[1, 2, 3, 4, 5], &[6, 7], true);
        wait_until_failed(&cluster, &["n6", "n7"]).await;
        client.alter_namespace(Namespace::default(), last_write_wins()).await.unwrap_err();
        sleep(Duration::from_secs(30)).await;
        assert!(!is_last_write_wins(&cluster, 1));

        cluster.partition(&[1, 2, 3, 4, 5], &[6, 7], false);
        let change = async || client.alter_namespace(Namespace::default(), last_write_wins()).await.is_ok();
        eventually("the change succeeds", change).await;
    });
}

/// Waits until n1 considers these members to have failed.
async fn wait_until_failed(cluster: &Cluster, names: &[&str]) {
    eventually("gossip reports the failure", async || {
        let states = cluster.member_states(1).await;
        names.iter().all(|name| states[*name].as_str() == "failed")
    })
    .await;
}

/// Stores a value on one node only, as a write at W = 1 on that node would during a network partition.
async fn plant(cluster: &Cluster, number: usize, key: &[u8]) {
    let view = cluster.node(number).local().view();
    let (position, _) = view.place(&Namespace::default(), key);
    let storage_key = StorageKeyRef {
        bucket: cluster.info.partitions.bucket_of(position),
        key: Blob(record::namespaced_key(&Namespace::default(), key)),
    };
    let dot = Dot { actor: Actor { node: ClusterHash::node_id(&node(number)), epoch: Epoch(1) }, counter: 1 };
    let mut context = Context::new();
    context.add(dot);
    let version = Version {
        dot,
        stamp: Stamp::at(EPOCH_MS),
        request: RequestId { client: number.try_into().unwrap(), sequence: 1 },
        expires_at: None,
        value: Some(Bytes::from(format!("value {number}"))),
        supersedes: Vec::new(),
    };
    let record = record::encode(view.hash(), &storage_key.key, &Siblings::from_parts(context, vec![version]).unwrap());
    let write = ReplicaWrite { storage_key, record: Blob(record), hints: Vec::new(), reservation: None };
    let reply = cluster.request_as("node/n1", number, Request::Apply(vec![write])).await.unwrap();
    assert_eq!(reply, Reply::Apply(vec![Ok(())]));
}
