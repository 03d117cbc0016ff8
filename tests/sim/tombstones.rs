//! Garbage collection of tombstones and expired records: all are eventually removed, no deleted value is resurrected,
//! and no live value is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{CausalContext, Client, GetOptions, PutOptions};
use dynamomini::types::{Bucket, Consistency, Epoch, NodeId};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_model::version::{Actor, Context, Dot, NewVersion, RequestId, Siblings, Stamp};
use dynamomini_storage::{Mutation, StorageKey};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::{Cluster, Setup};
use crate::network::Conditions;
use crate::recovery::caught_up;
use crate::replicas::{tombstone_counts, tombstones};
use crate::world::{Simulation, seeds, simulate};

/// The age at which tombstones may be removed.
const GRACE_PERIOD: Duration = Duration::from_secs(600);
/// The time within which tombstones are removed if all nodes are up. It allows for two garbage collection passes that
/// remove nothing: one because the tombstones are too young, and one because a member is busy.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(2_400);
const KEYS: usize = 24;

/// The expected value of each key, and every context that a client has read for it.
#[derive(Default)]
struct Model {
    values: BTreeMap<String, Option<String>>,
    contexts: BTreeMap<String, Vec<CausalContext>>,
}

fn key(number: usize) -> String {
    format!("key{number}")
}

/// Reads a key, retrying on errors.
pub(crate) async fn read(client: &Client, key: &str, r: Consistency) -> (Vec<String>, CausalContext) {
    for _ in 0..60 {
        let options = GetOptions { r: Some(r), timeout: Some(Duration::from_secs(10)), ..GetOptions::default() };
        if let Ok(found) = client.get_with(key.to_owned(), options).await {
            let values =
                found.siblings.iter().map(|sibling| String::from_utf8(sibling.value.to_vec()).unwrap()).collect();
            return (values, found.context);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("failed to read {key}");
}

/// Replaces all siblings of a key with `value`, retrying until the write is acknowledged.
async fn overwrite(client: &Client, key: &str, value: Option<&str>, model: &mut Model) {
    for _ in 0..60 {
        let (_, context) = read(client, key, Consistency::Quorum).await;
        model.contexts.entry(key.to_owned()).or_default().push(context.clone());
        let options = PutOptions::after(&context);
        let result = match value {
            Some(value) => client.put(key.to_owned(), value.to_owned(), options).await.map(drop),
            None => client.delete(key.to_owned(), options).await.map(drop),
        };
        if result.is_ok() {
            model.values.insert(key.to_owned(), value.map(str::to_owned));
            return;
        }
    }
    panic!("failed to write {key}");
}

/// Runs puts and deletes. Some of them use keys whose tombstones may already have been removed, and some use stale
/// contexts.
async fn work(client: &Client, rng: &mut StdRng, model: &mut Model, round: usize) {
    for number in 0..KEYS {
        let key = key(number);
        if rng.random_bool(0.3) {
            continue;
        }
        if rng.random_bool(0.3) {
            // A stale context must not affect values that were written since.
            let contexts = model.contexts.get(&key).cloned().unwrap_or_default();
            let context = contexts.first().cloned().unwrap_or_default();
            let stale = format!("{key} stale in {round}");
            if client.put(key.clone(), stale.clone(), PutOptions::after(&context)).await.is_ok() {
                let (values, _) = read(client, &key, Consistency::All).await;
                assert!(values.contains(&stale), "{key}: {stale:?} was lost, found {values:?}");
            }
        }
        let value = rng.random_bool(0.4).then(|| format!("{key} in {round}"));
        overwrite(client, &key, value.as_deref(), model).await;
    }
}

/// Describes the first key whose values, read with the quorum `r`, differ from the model.
async fn find_mismatch(client: &Client, model: &Model, r: Consistency) -> Option<String> {
    for (key, value) in &model.values {
        let (values, _) = read(client, key, r).await;
        let expected: Vec<String> = value.iter().cloned().collect();
        if values != expected {
            return Some(format!("{key} shows {values:?}, not {expected:?}"));
        }
    }
    None
}

pub(crate) async fn wait_until_collected(cluster: &Cluster) {
    let deadline = cluster.simulation.elapsed() + COLLECTION_TIMEOUT;
    loop {
        let remaining = tombstone_counts(cluster).await;
        if remaining.values().all(|dead| *dead == 0) {
            return;
        }
        assert!(
            cluster.simulation.elapsed() < deadline,
            "tombstones remain after {COLLECTION_TIMEOUT:?}: {remaining:?}"
        );
        tokio::time::sleep(Duration::from_secs(20)).await;
    }
}

/// Alternates between writes and a long outage of one node, which may also lose its disk.
async fn scenario(simulation: Simulation) -> u64 {
    let mut rng = simulation.rng("reap");
    let conditions = Conditions { loss: rng.random_range(0.0..0.03), ..Conditions::default() };
    let nodes = rng.random_range(3..=5);
    let setup = Setup { nodes, reap_after: Some(GRACE_PERIOD), ..Setup::default() };
    let mut cluster = Cluster::start_with(simulation.clone(), conditions, setup).await;
    let client = cluster.client(1).await;
    let mut model = Model::default();
    for round in 0..2 {
        work(&client, &mut rng, &mut model, 2 * round).await;
        let victim = rng.random_range(1..=nodes);
        let loses_disk = rng.random_bool(0.3);
        if loses_disk {
            cluster.crash(victim);
        } else {
            cluster.isolate(victim, true);
        }
        delete_random_keys(&client, &mut rng, &mut model).await;
        tokio::time::sleep(GRACE_PERIOD * rng.random_range(0..4)).await;
        let before = tombstone_counts(&cluster).await.values().sum::<usize>();
        tokio::time::sleep(GRACE_PERIOD).await;
        let after = tombstone_counts(&cluster).await.values().sum::<usize>();
        assert!(
            before > 0 && after >= before,
            "tombstones were removed while n{victim} was down: {before}, then {after}"
        );
        if loses_disk {
            cluster.start_node(victim).await;
        } else {
            cluster.isolate(victim, false);
        }
        wait_until_collected(&cluster).await;
        assert_eq!(find_mismatch(&client, &model, Consistency::All).await, None);
    }
    cluster.network.trace()
}

/// Deletes random keys. A quorum of two tolerates one node that is down.
async fn delete_random_keys(client: &Client, rng: &mut StdRng, model: &mut Model) {
    for number in 0..KEYS {
        if rng.random_bool(0.5) || number == 0 {
            overwrite(client, &key(number), None, model).await;
        }
    }
}

#[test]
fn tombstones_are_collected_without_resurrection() {
    for seed in seeds(900, 2) {
        simulate(seed, 0.1, scenario);
    }
}

/// Verifies that the scenario's check can fail. The test removes old tombstones while an owner that missed the deletes
/// is isolated, and the check must report the resurrected values.
#[test]
fn check_detects_collection_by_age_alone() {
    simulate(1, 0.1, |simulation| async move {
        let mut rng = simulation.rng("reap");
        let setup = Setup { nodes: 3, survives_crash: true, ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation.clone(), Conditions::default(), setup).await;
        let client = cluster.client(1).await;
        let mut model = Model::default();
        for number in 0..KEYS {
            overwrite(&client, &key(number), Some("value"), &mut model).await;
        }
        cluster.isolate(3, true);
        delete_random_keys(&client, &mut rng, &mut model).await;
        tokio::time::sleep(GRACE_PERIOD).await;
        // As long as the tombstones exist, a quorum read from the two connected nodes returns the expected values.
        assert_eq!(find_mismatch(&cluster.client(2).await, &model, Consistency::Quorum).await, None);
        for engine in [1, 2].map(|number| cluster.engines().remove(&number).unwrap()) {
            let dead = tombstones(&cluster, &engine).await.into_iter().map(|(storage_key, _)| storage_key);
            let page = engine.scan(Bucket::SYSTEM, b"", None, 1_000, usize::MAX).await.unwrap();
            let hints = page.items.into_iter().map(|(key, _)| StorageKey { bucket: Bucket::SYSTEM, key });
            let storage_keys: BTreeSet<StorageKey> = dead.chain(hints).collect();
            assert!(!storage_keys.is_empty());
            let drop_all = storage_keys.into_iter().map(|storage_key| Mutation::Delete { slot: storage_key }).collect();
            engine.write(engine.epoch(), drop_all).await.unwrap();
        }
        // Restart the nodes. They remember in memory which writes were replaced, and would reject the deleted values as
        // duplicates when n3 sends them.
        for number in [1, 2] {
            cluster.crash(number);
            cluster.restart_node(number).await;
        }
        cluster.isolate(3, false);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(find_mismatch(&client, &model, Consistency::All).await.is_some(), "no deleted value was resurrected");
    });
}

/// The maximum clock offset in either direction. It exceeds the grace period.
const SKEW: Duration = Duration::from_secs(1_500);

/// Describes the first of these keys that has a value when read through any of the clients.
async fn find_visible(clients: &[Client], keys: &[String]) -> Option<String> {
    for (index, client) in clients.iter().enumerate() {
        for key in keys {
            let (values, _) = read(client, key, Consistency::All).await;
            if !values.is_empty() {
                return Some(format!("{key} shows {values:?} through n{}", index + 1));
            }
        }
    }
    None
}

/// Keys are deleted or expire while clocks are off by more than the grace period and one node is temporarily isolated.
/// Once a key is deleted, or has expired according to every clock, its old value must not return, and later writes to
/// the key must survive.
async fn clock_skew_scenario(simulation: Simulation) {
    let mut rng = simulation.rng("skew");
    let conditions = Conditions { loss: rng.random_range(0.0..0.02), ..Conditions::default() };
    let setup = Setup { nodes: 3, reap_after: Some(GRACE_PERIOD), ..Setup::default() };
    let mut cluster = Cluster::start_with(simulation.clone(), conditions, setup).await;
    let max_skew_ms = i64::try_from(SKEW.as_millis()).unwrap();
    (1..=3).for_each(|number| cluster.skew(number, rng.random_range(-max_skew_ms..=max_skew_ms)));
    let mut clients = Vec::new();
    for number in 1..=3 {
        clients.push(cluster.pinned(number, number).await);
    }
    let (mut model, mut keys) = (Model::default(), Vec::new());
    for number in 0..KEYS {
        let (client, key) = (&clients[rng.random_range(0..3)], key(number));
        overwrite(client, &key, Some("value"), &mut model).await;
        if number % 2 == 0 {
            overwrite(&clients[rng.random_range(0..3)], &key, None, &mut model).await;
        } else {
            let (_, context) = read(client, &key, Consistency::Quorum).await;
            let options = PutOptions { ttl: Some(Duration::from_secs(60)), ..PutOptions::after(&context) };
            while client.put(key.clone(), "short-lived", options.clone()).await.is_err() {}
        }
        keys.push(key);
    }
    let isolated = rng.random_range(1..=3);
    cluster.isolate(isolated, true);
    tokio::time::sleep(2 * SKEW + Duration::from_secs(120)).await;
    cluster.isolate(isolated, false);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(find_visible(&clients, &keys).await, None, "a key is still visible after it expired on every clock");
    // The slowest clock determines when tombstones are old enough.
    let deadline = simulation.elapsed() + 2 * SKEW + COLLECTION_TIMEOUT;
    while tombstone_counts(&cluster).await.values().any(|dead| *dead > 0) {
        assert!(simulation.elapsed() < deadline, "tombstones remain: {:?}", tombstone_counts(&cluster).await);
        assert_eq!(find_visible(&clients, &keys[..4]).await, None);
        tokio::time::sleep(Duration::from_secs(120)).await;
    }
    assert_eq!(find_visible(&clients, &keys).await, None);
    let rewritten = keys.split_off(KEYS / 2);
    for key in &rewritten {
        overwrite(&clients[rng.random_range(0..3)], key, Some("again"), &mut model).await;
    }
    tokio::time::sleep(GRACE_PERIOD).await;
    assert_eq!(find_visible(&clients, &keys).await, None);
    for key in &rewritten {
        assert_eq!(read(&clients[0], key, Consistency::All).await.0, ["again"]);
    }
}

#[test]
fn clock_skew_causes_no_resurrection() {
    for seed in seeds(950, 2) {
        simulate(seed, 0.1, clock_skew_scenario);
    }
}

/// Encodes a record, optionally with a value, whose context lists all of `actors`. Merging two such records with
/// different actors exceeds the limit on the number of actors per context.
fn unmergeable_record(
    cluster: &Cluster,
    storage_key: &StorageKey,
    actors: std::ops::Range<u64>,
    value: Option<&'static str>,
) -> Bytes {
    let actor = |node| Actor { node: NodeId(node), epoch: Epoch(1) };
    let mut context = Context::new();
    actors.clone().for_each(|node| context.add(Dot { actor: actor(node), counter: 1 }));
    let mut state = Siblings::from_context(context.clone());
    if let Some(value) = value {
        let request = RequestId { client: 1, sequence: 1 };
        let value = Some(Bytes::from_static(value.as_bytes()));
        let new = NewVersion { request, after: Vec::new(), stamp: Stamp(1), expires_at: None, value };
        state.put(&context, new, actor(actors.start), 0);
    }
    record::encode(&ClusterHash::new(&cluster.info.cluster), &storage_key.key, &state)
}

/// Garbage collection assumes that all owners of a partition held identical data when a tombstone was removed. Here one
/// owner has a value that the other owners cannot merge into their records. No tombstone in that partition may be
/// removed, even for another key. Otherwise, the owners that lack the value would later mistake it for a deleted value.
#[test]
fn nothing_is_collected_while_owners_differ() {
    simulate(970, 0.1, |simulation| async move {
        let setup = Setup { nodes: 3, reap_after: Some(GRACE_PERIOD), ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation.clone(), Conditions::default(), setup).await;
        let hash = ClusterHash::new(&cluster.info.cluster);
        let partitions = cluster.info.partitions;
        let storage_key_of = |key: &str| StorageKey {
            bucket: partitions.bucket_of(hash.position(&Default::default(), key.as_bytes())),
            key: record::namespaced_key(&Default::default(), key.as_bytes()),
        };
        let divergent = storage_key_of("odd");
        for (number, actors, value) in
            [(1, 1_000..1_300, Some("kept")), (2, 2_000..2_300, None), (3, 2_000..2_300, None)]
        {
            let engine = &cluster.engines()[&number];
            let put = Mutation::Put {
                slot: divergent.clone(),
                value: unmergeable_record(&cluster, &divergent, actors, value),
            };
            engine.write(engine.epoch(), vec![put]).await.unwrap();
            // The restart rebuilds the hash trees, which the direct write bypassed.
            let snapshot = cluster.snapshot(number);
            cluster.crash(number);
            cluster.start_node_on(number, Some(snapshot)).await;
        }
        let (client, mut model) = (cluster.client(1).await, Model::default());
        let mut names = (0..).map(key);
        let same_partition = names.find(|key| storage_key_of(key).bucket == divergent.bucket).unwrap();
        let other_partition = names.find(|key| storage_key_of(key).bucket != divergent.bucket).unwrap();
        let snapshot = cluster.snapshot(1);
        for key in [&same_partition, &other_partition] {
            overwrite(&client, key, Some("value"), &mut model).await;
            overwrite(&client, key, None, &mut model).await;
        }
        let (same_partition, other_partition) = (storage_key_of(&same_partition), storage_key_of(&other_partition));
        let deadline = simulation.elapsed() + COLLECTION_TIMEOUT;
        loop {
            tokio::time::sleep(GRACE_PERIOD).await;
            let mut remaining = Vec::new();
            for engine in cluster.engines().into_values() {
                remaining.extend(engine.get_many(&[same_partition.clone(), other_partition.clone()]).await.unwrap());
            }
            let present: Vec<bool> = remaining.iter().map(Option::is_some).collect();
            assert!(
                present.iter().step_by(2).all(|present| *present),
                "a tombstone was removed although the owners differ"
            );
            if present.iter().skip(1).step_by(2).all(|present| !present) {
                break;
            }
            assert!(simulation.elapsed() < deadline, "no tombstone was removed from the other partition");
        }
        cluster.crash(1);
        cluster.start_node_on(1, Some(snapshot)).await;
        assert!(caught_up(&cluster, &client, 1).await, "the node did not detect the rollback");
        let pinned = cluster.pinned(2, 1).await;
        assert_eq!(read(&pinned, "odd", Consistency::One).await.0, ["kept"]);
    });
}
