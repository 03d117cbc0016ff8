//! What comes late: a coordinator that has not heard of a change, a member that was removed and comes back with what it
//! alone holds, owners that lose everything just when somebody else is about to drop it, a copy of a write that was
//! replaced.

use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::PutOptions;
use dynamomini::common::limits;
use dynamomini::model::hash::ClusterHash;
use dynamomini::model::record;
use dynamomini::model::version::{Actor, Context, Dot, Siblings, Version};
use dynamomini::placement::layout::{Change, Stage};
use dynamomini::placement::view::ClusterView;
use dynamomini::storage::{Engine, Mutation, StorageKey};
use dynamomini::types::{Bucket, Copies, Epoch, Namespace};
use dynamomini::wire::blob::Blob;
use dynamomini::wire::rpc::{ReplicaWrite, Reply, Request, StorageKeyRef};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::ownership::history::History;
use crate::ownership::judge::{converged, settled};
use crate::ownership::{KEYS, PATIENCE, found, join, node, order};
use crate::replicas::records;
use crate::world::{Simulation, seeds, simulate};

/// Three of six leave while one that stays is cut off from all but one owner: it is up, and coordinates by what it
/// knows. Nobody may copy what it can still change without the next owners.
async fn late_coordinator(simulation: Simulation) {
    let cluster = found(&simulation, 6, false).await;
    let (one, late) = (cluster.client(1).await, cluster.pinned(2, 3).await);
    let history = History::default();
    history.fill(&one, 0..KEYS).await;
    let load = async {
        tokio::join!(
            history.probe(&late, simulation.rng("late"), 0..KEYS, KEYS, 5..20),
            history.probe(&late, simulation.rng("later"), 0..KEYS, KEYS + 1, 5..20),
            history.reader(&one, simulation.rng("reader"), 0..KEYS + 2, 1..10),
            history.reader(&one, simulation.rng("reader 2"), KEYS..KEYS + 2, 1..10),
        )
    };
    let events = async {
        let others = [1, 4, 5, 6];
        cluster.partition(&[3], &others, true);
        let leaves = async {
            for leaves in 4..=6 {
                order(&cluster, 1, Change::Leave { name: node(leaves) }).await;
            }
        };
        // It is not held failed: the one that it reaches vouches for it.
        let watched = async {
            let began = Instant::now();
            while cluster.layout_of(3).layout.version == 0 && began.elapsed() < Duration::from_secs(8) {
                let layouts = cluster.running().into_iter().map(|number| cluster.layout_of(number).layout);
                let furthest = layouts.max_by_key(|layout| layout.version).unwrap();
                let stage = furthest.stage();
                assert!(
                    furthest.version == 0 || stage == Some(Stage::Spreading),
                    "{stage:?} while n3 goes by the layout before"
                );
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::join!(leaves, watched);
        cluster.partition(&[3], &others, false);
        settled(&cluster).await;
        sleep(Duration::from_secs(3)).await;
        history.end();
    };
    tokio::join!(load, events);
    converged(&cluster).await;
    history.judge(&one).await;
}

/// `SIM_SEEDS` sets how many.
#[test]
fn nothing_is_copied_while_a_coordinator_goes_by_the_layout_before() {
    for seed in seeds(600, 2) {
        simulate(seed, 0.0, late_coordinator);
    }
}

/// Some keys lie at one owner only, as where one is enough for a write. It dies, is removed, and comes back: it owns
/// nothing any more, and must not drop what nobody else has.
async fn removed_and_back(simulation: Simulation) {
    let mut cluster = found(&simulation, 4, false).await;
    let client = cluster.client(1).await;
    let history = History::default();
    history.fill(&client, 0..KEYS).await;
    sleep(Duration::from_secs(2)).await;
    let engines = cluster.engines();
    let only: Vec<_> = records(&engines[&4], cluster.info.partitions.buckets()).await.into_keys().collect();
    assert!(only.len() > KEYS / 2, "it owns three quarters of the keys");
    for number in 1..=4 {
        cluster.crash(number);
    }
    for number in 1..=3 {
        let delete = |(bucket, key): (Bucket, Bytes)| Mutation::Delete { slot: StorageKey { bucket, key } };
        let engine = &engines[&number];
        engine.write(engine.epoch(), only.iter().cloned().map(delete).collect()).await.unwrap();
        cluster.restart_node(number).await;
    }
    // Until it is held failed.
    sleep(Duration::from_secs(20)).await;
    order(&cluster, 1, Change::Remove { name: node(4) }).await;
    settled(&cluster).await;
    sleep(Duration::from_secs(5)).await;
    cluster.restart_node(4).await;
    settled(&cluster).await;
    converged(&cluster).await;
    history.judge(&client).await;
}

#[test]
fn what_a_removed_member_alone_has_comes_back_with_it() {
    simulate(1, 0.0, removed_and_back);
}

/// A node has left, and the owners lose all they have before it has dropped anything: it must notice.
async fn owners_that_lost_it(simulation: Simulation) {
    let cluster = found(&simulation, 4, false).await;
    let client = cluster.client(1).await;
    History::default().fill(&client, 0..KEYS).await;
    sleep(Duration::from_secs(2)).await;
    let engines = cluster.engines();
    let held = records(&engines[&4], cluster.info.partitions.buckets()).await;
    let is_held = |key: &usize| held.keys().any(|(_, stored)| stored.ends_with(format!("key{key}").as_bytes()));
    let history = History::default();
    for key in (0..KEYS).filter(is_held) {
        history.fill(&client, key..key + 1).await;
    }
    order(&cluster, 1, Change::Leave { name: node(4) }).await;
    settled(&cluster).await;
    for number in 1..=3 {
        let Engine::Memory(memory) = &engines[&number] else { panic!("simulated nodes keep their records in memory") };
        memory.wipe();
    }
    let left = records(&engines[&4], cluster.info.partitions.buckets()).await;
    assert_eq!(left.len(), held.len(), "it has dropped something already: this tries nothing");
    converged(&cluster).await;
    history.judge(&client).await;
}

#[test]
fn what_is_owned_no_more_is_dropped_only_when_its_owners_have_it() {
    simulate(1, 0.0, owners_that_lost_it);
}

/// A copy of a write that was replaced comes to an owner that has forgotten so, and to a node that is to own the key
/// and is only written to as yet: that one tells the owner.
async fn copy_of_a_replaced_write(simulation: Simulation) {
    let mut cluster = found(&simulation, 3, false).await;
    let client = cluster.client(1).await;
    cluster.start_node(4).await;
    // n5 does not run, so the change waits for it.
    for joins in [5, 4] {
        order(&cluster, 1, join(joins)).await;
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
    let view = timeout(PATIENCE, copying).await.expect("n4 is to own something");

    let place = |key: &String| view.place(&Namespace::default(), key.as_bytes());
    let is_next =
        |key: &String| view.other_owners(Copies::settled(3), place(key).1).contains(&ClusterHash::node_id(&node(4)));
    let key = (0..KEYS).map(|number| format!("key {number}")).find(is_next).unwrap();
    let bucket = cluster.info.partitions.bucket_of(place(&key).0);
    let storage_key = StorageKey { bucket, key: record::namespaced_key(&Namespace::default(), key.as_bytes()) };
    let held = async |cluster: &Cluster, number: usize| {
        let stored = cluster.engines()[&number].get_many(std::slice::from_ref(&storage_key)).await.unwrap().remove(0);
        record::decode(view.hash(), &storage_key.key, &stored.unwrap()).unwrap()
    };

    let mut written = client.put(key.clone(), "first", PutOptions::default()).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let replaced = held(&cluster, 2).await.versions()[0].clone();
    // More than a record names.
    for _ in 0..2 * limits::SUPERSEDED_MAX {
        written = client.put(key.clone(), "later", PutOptions::after(&written.context)).await.unwrap();
    }
    sleep(Duration::from_secs(1)).await;
    cluster.crash(1);
    cluster.restart_node(1).await;
    // Until it has compared its trees.
    sleep(Duration::from_secs(10)).await;

    let dot = Dot { actor: Actor { node: ClusterHash::node_id(&node(3)), epoch: Epoch(1) }, counter: 1 };
    let mut seen = Context::new();
    seen.add(dot);
    let copy = Siblings::from_parts(seen, vec![Version { dot, ..replaced }]).unwrap();
    let copy = record::encode(view.hash(), &storage_key.key, &copy);
    for (number, left) in [(1, 2), (4, 1)] {
        let storage_key = StorageKeyRef { bucket, key: Blob(storage_key.key.clone()) };
        let write =
            ReplicaWrite { slot: storage_key, record: Blob(copy.clone()), hints: Vec::new(), reservation: None };
        let answer = cluster.request_as("node/n2", number, Request::Apply(vec![write])).await.unwrap();
        assert_eq!(answer, Reply::Apply(vec![Ok(())]));
        sleep(Duration::from_millis(500)).await;
        assert_eq!(held(&cluster, 1).await.versions().len(), left, "after n{number} was sent the copy");
    }
}

#[test]
fn whoever_is_to_own_a_key_tells_its_owners_of_a_late_copy() {
    simulate(1, 0.0, copy_of_a_replaced_write);
}
