//! Ownership changes that involve an outdated node or message. The tests cover four cases: a coordinator still uses the
//! old layout; a removed member returns with data that no other node has; the owners lose their data just before a
//! former owner drops its copy; and a duplicate of a write arrives late.

use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::PutOptions;
use dynamomini::types::{Bucket, Copies, Epoch, Namespace};
use dynamomini_common::limits;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_model::version::{Actor, Context, Dot, Siblings, Version};
use dynamomini_placement::layout::{Change, Stage};
use dynamomini_placement::view::ClusterView;
use dynamomini_storage::{Engine, Mutation, StorageKey};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::rpc::{ReplicaWrite, Reply, Request, StorageKeyRef};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, node};
use crate::layouts::{converged, wait_until_stable};
use crate::ownership::history::History;
use crate::ownership::{KEYS, STAGE_TIMEOUT, commit_change, join, start_cluster};
use crate::replicas::records;
use crate::world::{Simulation, seeds, simulate};

/// Three of six nodes leave. Node n3 remains a member, but can reach only one peer during the change. It is alive and
/// still coordinates requests with the old layout, so its writes do not reach the future owners. Copying must not start
/// until n3 has the new layout.
async fn stale_coordinator(simulation: Simulation) {
    let cluster = start_cluster(&simulation, 6, false).await;
    let (one, stale) = (cluster.client(1).await, cluster.pinned(2, 3).await);
    let history = History::default();
    history.fill(&one, 0..KEYS).await;
    let load = async {
        tokio::join!(
            history.probe(&stale, simulation.rng("late"), 0..KEYS, KEYS, 5..20),
            history.probe(&stale, simulation.rng("later"), 0..KEYS, KEYS + 1, 5..20),
            history.reader(&one, simulation.rng("reader"), 0..KEYS + 2, 1..10),
            history.reader(&one, simulation.rng("reader 2"), KEYS..KEYS + 2, 1..10),
        )
    };
    let events = async {
        let others = [1, 4, 5, 6];
        cluster.partition(&[3], &others, true);
        let leaves = async {
            for leaves in 4..=6 {
                commit_change(&cluster, 1, Change::Leave { name: node(leaves) }).await;
            }
        };
        // Node n3 is not declared dead, because the one peer that it can reach relays indirect probes to it.
        let monitor = async {
            let start = Instant::now();
            while cluster.layout_of(3).layout.version == 0 && start.elapsed() < Duration::from_secs(8) {
                let layouts = cluster.running().into_iter().map(|number| cluster.layout_of(number).layout);
                let furthest = layouts.max_by_key(|layout| layout.version).unwrap();
                let stage = furthest.stage();
                assert!(
                    furthest.version == 0 || stage == Some(Stage::Spreading),
                    "{stage:?} while n3 uses the previous layout"
                );
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::join!(leaves, monitor);
        cluster.partition(&[3], &others, false);
        wait_until_stable(&cluster).await;
        sleep(Duration::from_secs(3)).await;
        history.stop();
    };
    tokio::join!(load, events);
    converged(&cluster).await;
    history.verify(&one).await;
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn copying_waits_for_stale_coordinator() {
    for seed in seeds(600, 2) {
        simulate(seed, 0.0, stale_coordinator);
    }
}

/// Some keys exist on only one owner, as can happen with W = 1. That node dies, is removed, and returns. It no longer
/// owns anything, but must not drop records that no other node has.
async fn removed_and_back(simulation: Simulation) {
    let mut cluster = start_cluster(&simulation, 4, false).await;
    let client = cluster.client(1).await;
    let history = History::default();
    history.fill(&client, 0..KEYS).await;
    sleep(Duration::from_secs(2)).await;
    let engines = cluster.engines();
    let unique: Vec<_> = records(&engines[&4], cluster.info.partitions.buckets()).await.into_keys().collect();
    assert!(unique.len() > KEYS / 2, "n4 must own about three quarters of the keys");
    for number in 1..=4 {
        cluster.crash(number);
    }
    for number in 1..=3 {
        let delete = |(bucket, key): (Bucket, Bytes)| Mutation::Delete { slot: StorageKey { bucket, key } };
        let engine = &engines[&number];
        engine.write(engine.epoch(), unique.iter().cloned().map(delete).collect()).await.unwrap();
        cluster.restart_node(number).await;
    }
    // Wait until n4 is declared dead.
    sleep(Duration::from_secs(20)).await;
    commit_change(&cluster, 1, Change::Remove { name: node(4) }).await;
    wait_until_stable(&cluster).await;
    sleep(Duration::from_secs(5)).await;
    cluster.restart_node(4).await;
    wait_until_stable(&cluster).await;
    converged(&cluster).await;
    history.verify(&client).await;
}

#[test]
fn removed_member_hands_over_unique_records() {
    simulate(1, 0.0, removed_and_back);
}

/// A node has left, and the owners lose their data before that node has dropped its records. The former owner must
/// detect the loss and hand over its records instead of dropping them.
async fn owners_lose_data(simulation: Simulation) {
    let cluster = start_cluster(&simulation, 4, false).await;
    let client = cluster.client(1).await;
    History::default().fill(&client, 0..KEYS).await;
    sleep(Duration::from_secs(2)).await;
    let engines = cluster.engines();
    let former = records(&engines[&4], cluster.info.partitions.buckets()).await;
    let is_on_former_owner =
        |key: &usize| former.keys().any(|(_, stored)| stored.ends_with(format!("key{key}").as_bytes()));
    let history = History::default();
    for key in (0..KEYS).filter(is_on_former_owner) {
        history.fill(&client, key..key + 1).await;
    }
    commit_change(&cluster, 1, Change::Leave { name: node(4) }).await;
    wait_until_stable(&cluster).await;
    for number in 1..=3 {
        let Engine::Memory(memory) = &engines[&number] else { panic!("simulated nodes keep their records in memory") };
        memory.wipe();
    }
    let remaining = records(&engines[&4], cluster.info.partitions.buckets()).await;
    assert_eq!(remaining.len(), former.len(), "n4 has already dropped records, so the test would prove nothing");
    converged(&cluster).await;
    history.verify(&client).await;
}

#[test]
fn former_owner_drops_records_only_when_owners_have_them() {
    simulate(1, 0.0, owners_lose_data);
}

/// A value is overwritten many times. A delayed duplicate of the original write then reaches a current owner, which has
/// restarted and therefore does not recognize it as a duplicate. Next, the duplicate reaches a future owner. Such a
/// node is gaining the partition: it receives writes but serves no reads yet. The future owner recognizes the duplicate
/// and must notify the current owner.
async fn duplicate_of_replaced_write(simulation: Simulation) {
    let mut cluster = start_cluster(&simulation, 3, false).await;
    let client = cluster.client(1).await;
    cluster.start_node(4).await;
    // n5 is not running, so the change cannot finish.
    for joining in [5, 4] {
        commit_change(&cluster, 1, join(joining)).await;
    }
    let copying = async {
        loop {
            let layout = cluster.layout_of(4).layout;
            if layout.stage() == Some(Stage::Copying) && layout.last_placement().has(&node(4)) {
                return ClusterView::new(cluster.info.with_layout(layout)).unwrap();
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    let view = timeout(STAGE_TIMEOUT, copying).await.expect("n4 must become a future owner");

    let locate = |key: &String| view.place(&Namespace::default(), key.as_bytes());
    let is_next =
        |key: &String| view.other_owners(Copies::settled(3), locate(key).1).contains(&ClusterHash::node_id(&node(4)));
    let key = (0..KEYS).map(|number| format!("key {number}")).find(is_next).unwrap();
    let bucket = cluster.info.partitions.bucket_of(locate(&key).0);
    let storage_key = StorageKey { bucket, key: record::namespaced_key(&Namespace::default(), key.as_bytes()) };
    let stored_record = async |cluster: &Cluster, number: usize| {
        let stored = cluster.engines()[&number].get_many(std::slice::from_ref(&storage_key)).await.unwrap().remove(0);
        record::decode(view.hash(), &storage_key.key, &stored.unwrap()).unwrap()
    };

    let mut written = client.put(key.clone(), "first", PutOptions::default()).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let replaced = stored_record(&cluster, 2).await.versions()[0].clone();
    // A record lists the writes that it superseded, up to a limit. Exceed that limit, so that the first write is no
    // longer listed.
    for _ in 0..2 * limits::SUPERSEDED_MAX {
        written = client.put(key.clone(), "later", PutOptions::after(&written.context)).await.unwrap();
    }
    sleep(Duration::from_secs(1)).await;
    cluster.crash(1);
    cluster.restart_node(1).await;
    // Wait until n1 has compared its hash trees.
    sleep(Duration::from_secs(10)).await;

    let dot = Dot { actor: Actor { node: ClusterHash::node_id(&node(3)), epoch: Epoch(1) }, counter: 1 };
    let mut context = Context::new();
    context.add(dot);
    let duplicate = Siblings::from_parts(context, vec![Version { dot, ..replaced }]).unwrap();
    let duplicate = record::encode(view.hash(), &storage_key.key, &duplicate);
    for (number, expected_versions) in [(1, 2), (4, 1)] {
        let storage_key = StorageKeyRef { bucket, key: Blob(storage_key.key.clone()) };
        let write = ReplicaWrite { storage_key, record: Blob(duplicate.clone()), hints: Vec::new(), reservation: None };
        let reply = cluster.request_as("node/n2", number, Request::Apply(vec![write])).await.unwrap();
        assert_eq!(reply, Reply::Apply(vec![Ok(())]));
        sleep(Duration::from_millis(500)).await;
        assert_eq!(
            stored_record(&cluster, 1).await.versions().len(),
            expected_versions,
            "after n{number} received the duplicate"
        );
    }
}

#[test]
fn future_owner_reports_duplicate_to_current_owners() {
    simulate(1, 0.0, duplicate_of_replaced_write);
}
