//! An ownership change leaves nothing behind, not even records that cannot be handed over or hints that cannot be
//! delivered.

use std::time::Duration;

use dynamomini::client::{GetOptions, PutOptions};
use dynamomini::types::{Bucket, Consistency, Namespace};
use dynamomini_model::hash::ClusterHash;
use dynamomini_placement::layout::Change;
use dynamomini_storage::{Durability, StorageKey};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::examine::{ExamineReply, ExamineRequest, ReportScope};
use dynamomini_wire::rpc::{ReplicaWrite, Reply, Request, StorageKeyRef};
use dynamomini_wire::tasks::TaskKind;
use tokio::time::sleep;

use crate::anti_entropy::corrupt;
use crate::cluster::{Cluster, Setup, node};
use crate::layouts::{converged, wait_until_stable};
use crate::network::Conditions;
use crate::ownership::{commit_change, start_cluster};
use crate::replicas::records;
use crate::world::{Simulation, simulate};

/// An owner with a corrupt record leaves. If a read has detected the corruption, the owner's hash tree omits the record
/// and is empty. Otherwise the tree includes the record, and only the deletion finds that it is corrupt.
async fn owner_of_corrupt_record_leaves(simulation: Simulation, is_detected: bool) {
    let cluster = start_cluster(&simulation, 4, false).await;
    let client = cluster.client(1).await;
    client.put("key", "value", PutOptions { w: Some(Consistency::All), ..PutOptions::default() }).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    let view = client.view();
    let (_, partition) = view.place(&Namespace::default(), b"key");
    let owners = view.ring_of(&Namespace::default()).unwrap().preference_list(partition);
    let leaving = (1..=4).find(|number| owners.contains(&ClusterHash::node_id(&node(*number)))).unwrap();
    let engine = cluster.engines().remove(&leaving).unwrap();
    let ((bucket, key), record) = records(&engine, cluster.info.partitions.buckets()).await.pop_first().unwrap();
    let storage_key = StorageKey { bucket, key };

    if is_detected {
        // The isolation keeps the other owners from repairing the record while the node still owns it.
        cluster.isolate(leaving, true);
        corrupt(&engine, &storage_key, &record).await;
        let one = GetOptions { r: Some(Consistency::One), ..GetOptions::default() };
        cluster.pinned(2, leaving).await.get_with("key", one).await.unwrap_err();
    } else {
        corrupt(&engine, &storage_key, &record).await;
    }
    commit_change(&cluster, leaving % 4 + 1, Change::Leave { name: node(leaving) }).await;
    sleep(Duration::from_secs(20)).await;
    cluster.isolate(leaving, false);
    wait_until_stable(&cluster).await;
    converged(&cluster).await;
}

#[test]
fn former_owner_deletes_undetected_corrupt_record() {
    simulate(1, 0.0, |simulation| owner_of_corrupt_record_leaves(simulation, false));
}

#[test]
fn former_owner_deletes_detected_corrupt_record() {
    simulate(1, 0.0, |simulation| owner_of_corrupt_record_leaves(simulation, true));
}

/// A delayed write leaves a hint for a member that has left, after the other hints for that member were redirected.
#[test]
fn late_hint_for_former_member_is_removed() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start_cluster(&simulation, 4, false).await;
        cluster.client(1).await.put("key", "value", PutOptions::default()).await.unwrap();
        commit_change(&cluster, 1, Change::Leave { name: node(4) }).await;
        wait_until_stable(&cluster).await;
        converged(&cluster).await;
        cluster.stop(4).await;
        sleep(Duration::from_secs(5)).await;

        let (engine, target) = (cluster.engines().remove(&1).unwrap(), ClusterHash::node_id(&node(4)));
        let has_hint = async || {
            let system = records(&engine, [Bucket::SYSTEM].into_iter()).await;
            system.keys().any(|(_, key)| key.starts_with(&target.0.to_be_bytes()))
        };
        let ((bucket, key), record) = records(&engine, cluster.info.partitions.buckets()).await.pop_first().unwrap();
        let storage_key = StorageKeyRef { bucket, key: Blob(key) };
        let write = ReplicaWrite { storage_key, record: Blob(record), hints: vec![target], reservation: None };
        let reply = cluster.request_as("node/n2", 1, Request::Apply(vec![write])).await.unwrap();
        assert_eq!(reply, Reply::Apply(vec![Ok(())]));
        assert!(has_hint().await, "the write left no hint");

        sleep(Duration::from_secs(40)).await;
        assert!(!has_hint().await, "the hint remains");
        assert_eq!(cluster.node(1).observer().status().await.hints, 0);
    });
}

/// A node leaves, fails to hand its data over, and gets the same partitions back.
#[test]
fn superseded_cleanup_is_not_listed() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start_cluster(&simulation, 4, false).await;
        let client = cluster.client(1).await;
        for index in 0..20 {
            client.put(format!("key{index}"), "value", PutOptions::default()).await.unwrap();
        }
        let is_cleaning_up = async || {
            let reply = cluster
                .request_as("admin/tasks", 4, Request::Examine(ExamineRequest::Report(ReportScope::Health)))
                .await;
            let Ok(Reply::Examined(ExamineReply::Report(report))) = reply else { panic!("{reply:?}") };
            report.0.details.tasks.iter().any(|task| task.kind == TaskKind::Shed)
        };

        commit_change(&cluster, 1, Change::Leave { name: node(4) }).await;
        while cluster.layout_of(4).layout.current.has(&node(4)) {
            sleep(Duration::from_millis(100)).await;
        }
        cluster.partition(&[4], &[3], true);
        sleep(Duration::from_secs(15)).await;
        assert!(is_cleaning_up().await);

        commit_change(&cluster, 1, cluster.join(4)).await;
        sleep(Duration::from_secs(5)).await;
        cluster.partition(&[4], &[3], false);
        wait_until_stable(&cluster).await;
        sleep(Duration::from_secs(30)).await;
        assert!(!is_cleaning_up().await);
    });
}

#[test]
fn join_returns_disk_space_of_former_owners() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = cluster.client(1).await;
        for key in 0..600 {
            client.set(format!("key {key}"), vec![1; 4_000]).await.unwrap();
        }
        sleep(Duration::from_secs(10)).await;
        let before = disk_bytes(&cluster).await;

        cluster.start_joining(4).await;
        sleep(Duration::from_secs(180)).await;
        converged(&cluster).await;
        let after = disk_bytes(&cluster).await;
        assert!(after < before / 10 * 9, "the files went from {before} to {after} bytes");
    });
}

/// Returns the size of the files of the first three nodes.
async fn disk_bytes(cluster: &Cluster) -> u64 {
    let mut bytes = 0;
    for engine in cluster.engines().values().take(3) {
        bytes += engine.size().await.unwrap().footprint;
    }
    bytes
}
