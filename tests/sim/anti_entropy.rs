//! Anti-entropy: after faults, all owners converge without any client requests, and then stop exchanging records.

use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, GetOptions, PutOptions, ScanOptions};
use dynamomini::types::{Bucket, Consistency, Copies, Epoch, NodeId, NodeName};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_model::version::{Actor, Context, Dot, Siblings};
use dynamomini_placement::view::ClusterView;
use dynamomini_repair::limits;
use dynamomini_storage::{Durability, Engine, Mutation, StorageKey};
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::sync::{RepairRequest, SumsRequest, TreeId};
use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::{Cluster, Setup};
use crate::network::Conditions;
use crate::replicas::{converged, difference, records};
use crate::world::{Simulation, simulate};

/// Enough time for anti-entropy to compare all hash trees once, including the trees that have not changed.
const FULL_ROUND: Duration = Duration::from_secs(340);

/// Returns the number of records that anti-entropy has transferred, and whether all trees were verified as equal.
async fn sync_totals(client: &Client, cluster: &Cluster) -> (u64, bool) {
    let (mut transferred, mut verified) = (0, true);
    for member in &cluster.info.members {
        let sync = client.status(&member.name).await.unwrap().sync;
        transferred += sync.peers.iter().map(|peer| peer.records_in + peer.records_out).sum::<u64>();
        verified &= sync.known == sync.partitions && sync.peers.iter().all(|peer| peer.oldest_ms.is_some());
    }
    (transferred, verified)
}

/// Waits for convergence, and then checks that the owners stay equal and exchange no more records.
async fn assert_quiescent(client: &Client, cluster: &Cluster) {
    converged(cluster).await;
    tokio::time::sleep(FULL_ROUND).await;
    let (before, _) = sync_totals(client, cluster).await;
    tokio::time::sleep(FULL_ROUND).await;
    let (after, verified) = sync_totals(client, cluster).await;
    assert_eq!(before, after, "converged owners exchanged records");
    assert!(verified, "converged owners did not verify their trees");
    assert_eq!(difference(cluster).await, None);
}

async fn write(client: &Client, rng: &mut StdRng, count: usize) {
    for _ in 0..count {
        let key = format!("key{}", rng.random_range(0..200));
        // Some writes fail while nodes are down. Their partial effects must converge too.
        if rng.random_bool(0.2) {
            drop(client.delete(key, PutOptions::default()).await);
        } else {
            let value = format!("value {}", rng.random::<u32>());
            drop(client.put(key, value, PutOptions::default()).await);
        }
    }
}

/// Deletes all hints on all nodes. Returns whether there were any.
async fn lose_hints(cluster: &Cluster) -> bool {
    let mut had_hints = false;
    for (_, engine) in cluster.engines() {
        let hints = records(&engine, [Bucket::SYSTEM].into_iter()).await;
        had_hints |= !hints.is_empty();
        let delete = |(bucket, key)| Mutation::Delete { slot: StorageKey { bucket, key } };
        engine.write(engine.epoch(), hints.into_keys().map(delete).collect()).await.unwrap();
    }
    had_hints
}

/// Deletes hints until five consecutive passes find none. A hint can appear after its write was acknowledged, when the
/// request to the last replica times out.
async fn lose_all_hints(cluster: &Cluster) {
    let mut quiet_for = 0;
    while quiet_for < 5 {
        quiet_for = if lose_hints(cluster).await { 0 } else { quiet_for + 1 };
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Writes `count` keys of one partition on both sides of a network partition, and then lets anti-entropy repair the
/// tree. Every third key reaches all owners, so the records that differ are mixed with records that are equal.
async fn diverge_and_repair(simulation: Simulation, count: usize) {
    let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    let hash = ClusterHash::new(&cluster.info.cluster);
    let partition_of = |key: &str| cluster.info.partitions.of(hash.position(&Default::default(), key.as_bytes()));
    let names = (0_u32..).map(|number| format!("key{number}"));
    let keys: Vec<String> = names.filter(|key| partition_of(key) == partition_of("key0")).take(count).collect();

    let (majority, minority) = (cluster.pinned(1, 1).await, cluster.pinned(3, 3).await);
    let put = async |client: &Client, offset: usize, w: Consistency| {
        let options = || PutOptions { w: Some(w), ..PutOptions::default() };
        let puts = keys.iter().skip(offset).step_by(3).map(|key| client.put(key.clone(), key.repeat(10), options()));
        join_all(puts).await.into_iter().for_each(|put| drop(put.unwrap()));
    };
    put(&majority, 0, Consistency::All).await;
    cluster.partition(&[1, 2], &[3], true);
    tokio::time::sleep(Duration::from_secs(20)).await;
    put(&majority, 1, Consistency::One).await;
    put(&minority, 2, Consistency::One).await;
    lose_all_hints(&cluster).await;
    assert!(difference(&cluster).await.is_some(), "the replicas did not diverge");

    cluster.partition(&[1, 2], &[3], false);
    converged(&cluster).await;
    assert!(sync_totals(&majority, &cluster).await.0 > 0, "the replicas converged without anti-entropy");
    for key in &keys {
        let one = GetOptions { r: Some(Consistency::One), ..GetOptions::default() };
        let found = minority.get_with(key.clone(), one).await.unwrap();
        assert_eq!(found.single().map(|value| &value[..]), Some(key.repeat(10).as_bytes()), "{key}");
    }
}

/// Few leaves differ, so the exchange scans only the headers, and reads the values of the records in those leaves.
#[test]
fn small_difference_is_repaired_in_both_directions() {
    simulate(702, 0.1, |simulation| diverge_and_repair(simulation, 12));
}

/// So many leaves differ that the exchange scans whole records, and each side lacks several pages of records.
#[test]
fn large_difference_is_repaired_in_both_directions() {
    simulate(703, 0.1, |simulation| diverge_and_repair(simulation, 1_200));
}

/// All hints are lost, so only the hash trees can reveal what the node missed.
#[test]
fn missed_writes_are_repaired_without_hints() {
    simulate(3, 0.1, |simulation| async move {
        let mut rng = simulation.rng("sync");
        let cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        cluster.isolate(3, true);
        write(&client, &mut rng, 150).await;
        lose_all_hints(&cluster).await;
        assert!(difference(&cluster).await.is_some(), "the node missed nothing");
        cluster.isolate(3, false);
        assert_quiescent(&client, &cluster).await;
        assert!(sync_totals(&client, &cluster).await.0 > 0, "the replicas converged without anti-entropy");
    });
}

/// The storage of a running node is wiped, as by `FLUSHALL`. The node starts a new epoch and rebuilds its trees.
#[test]
fn flushed_storage_is_refilled() {
    simulate(4, 0.1, |simulation| async move {
        let mut rng = simulation.rng("sync");
        let cluster = Cluster::start(simulation.clone(), Conditions::default(), 4).await;
        let client = cluster.client(1).await;
        write(&client, &mut rng, 200).await;
        assert_quiescent(&client, &cluster).await;
        let (before, _) = sync_totals(&client, &cluster).await;
        let engines = cluster.engines();
        let Engine::Memory(memory) = &engines[&2] else { panic!("simulated nodes keep their records in memory") };
        memory.wipe();
        assert!(difference(&cluster).await.is_some());
        assert_quiescent(&client, &cluster).await;
        assert!(sync_totals(&client, &cluster).await.0 > before);
    });
}

/// Flips a bit of a record directly in the storage engine.
pub(crate) async fn corrupt(engine: &Engine, storage_key: &StorageKey, record: &Bytes) {
    let mut corrupted = record.to_vec();
    *corrupted.last_mut().unwrap() ^= 1;
    let put = Mutation::Put { slot: storage_key.clone(), value: corrupted.into() };
    engine.write(engine.epoch(), vec![put]).await.unwrap();
}

/// Two of three replicas have a corrupt record. A scan with R = 1 must still return the key, and must trigger the
/// repair of the corrupt copies.
#[test]
fn scan_returns_record_that_is_corrupt_on_some_replicas() {
    simulate(6, 0.1, |simulation| async move {
        let cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        client.put("key", "value", PutOptions::default()).await.unwrap();
        assert_quiescent(&client, &cluster).await;
        let view = ClusterView::new(cluster.info.clone()).unwrap();
        let engines = cluster.engines();
        let stored = records(&engines[&1], view.info().partitions.buckets()).await;
        let ((bucket, key), record) = stored.into_iter().next().unwrap();
        let storage_key = StorageKey { bucket, key };
        for number in [1, 2] {
            corrupt(&engines[&number], &storage_key, &record).await;
        }
        for _ in 0..4 {
            let options = ScanOptions { r: Some(Consistency::One), ..ScanOptions::default() };
            let found = client.scan("", options).next().await.unwrap();
            assert_eq!(found.expect("the scan omitted the record").0, "key");
        }
        converged(&cluster).await;
        assert_eq!(engines[&1].get_many(std::slice::from_ref(&storage_key)).await.unwrap(), [Some(record)]);
    });
}

/// A read that encounters a corrupt record triggers its repair, without any write.
#[test]
fn read_triggers_repair_of_corrupt_record() {
    simulate(5, 0.1, |simulation| async move {
        let mut rng = simulation.rng("sync");
        let cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        write(&client, &mut rng, 100).await;
        assert_quiescent(&client, &cluster).await;
        let engine = cluster.engines().remove(&1).unwrap();
        let view = ClusterView::new(cluster.info.clone()).unwrap();
        let stored = records(&engine, view.info().partitions.buckets()).await;
        let ((bucket, key), record) = stored.into_iter().next().unwrap();
        let storage_key = StorageKey { bucket, key: key.clone() };
        corrupt(&engine, &storage_key, &record).await;
        let (_, key) = dynamomini_model::record::split_namespaced_key(&key).unwrap();
        // One of the three replicas fails the read, but a retry may succeed after the repair.
        let options =
            GetOptions { r: Some(Consistency::All), timeout: Some(Duration::from_secs(2)), ..GetOptions::default() };
        drop(client.get_with(key, options).await);
        converged(&cluster).await;
        assert_eq!(engine.get_many(&[storage_key]).await.unwrap(), [Some(record)]);
    });
}

/// A partition's hash trees are rebuilt at most once a minute. A read that finds a corrupt record within that minute
/// must still lead to its repair, even if the record is never read again.
#[test]
fn record_that_is_corrupted_twice_is_repaired_twice() {
    simulate(5, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        client.put("key", "value", PutOptions::default()).await.unwrap();
        converged(&cluster).await;
        let engine = cluster.engines().remove(&1).unwrap();
        let ((bucket, key), record) = records(&engine, cluster.info.partitions.buckets()).await.pop_first().unwrap();
        let storage_key = StorageKey { bucket, key };
        let all =
            GetOptions { r: Some(Consistency::All), timeout: Some(Duration::from_secs(2)), ..GetOptions::default() };

        for _ in 0..2 {
            // Wait until the trees include the intact record.
            tokio::time::sleep(Duration::from_secs(10)).await;
            corrupt(&engine, &storage_key, &record).await;
            drop(client.get_with("key", all.clone()).await);
            converged(&cluster).await;
        }
    });
}

/// The scrub finds corrupt records even if they are never read. It checks one partition at a time, and covers all
/// partitions in a day.
#[test]
fn scrub_finds_and_repairs_corruption() {
    simulate(9, 0.1, |simulation| async move {
        let mut rng = simulation.rng("sync");
        let cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        write(&client, &mut rng, 100).await;
        converged(&cluster).await;
        let engine = cluster.engines().remove(&1).unwrap();
        // Skip the first partition, because the scrub reaches it last.
        let scrubbed_first = cluster.info.partitions.buckets().skip(1).take(3);
        let corrupted = records(&engine, scrubbed_first).await;
        assert!(!corrupted.is_empty(), "the partitions contain no records");
        for ((bucket, key), record) in corrupted {
            corrupt(&engine, &StorageKey { bucket, key }, &record).await;
        }
        let scrub_step = limits::TREE_CHECK_INTERVAL / cluster.info.partitions.count();
        tokio::time::sleep(scrub_step / 2).await;
        assert!(difference(&cluster).await.is_some(), "the corruption was repaired before the scrub");
        tokio::time::sleep(scrub_step * 3).await;
        converged(&cluster).await;
    });
}

/// Anti-entropy does not cover the records on a fallback node, so a corrupt record there would never be repaired.
#[test]
fn fallback_node_drops_corrupt_records_at_handoff() {
    simulate(8, 0.1, |simulation| async move {
        let mut rng = simulation.rng("sync");
        let cluster = Cluster::start(simulation.clone(), Conditions::default(), 5).await;
        let client = cluster.client(1).await;
        cluster.isolate(5, true);
        write(&client, &mut rng, 60).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let view = ClusterView::new(cluster.info.clone()).unwrap();
        let ring = view.ring(Copies::settled(3)).unwrap();
        let mut corrupted = 0;
        for (number, engine) in cluster.engines() {
            let id = ClusterHash::node_id(&NodeName::new(format!("n{number}")).unwrap());
            for ((bucket, key), record) in records(&engine, view.info().partitions.buckets()).await {
                let partition = ring.partitions().of(record::position(view.hash(), &key).unwrap());
                if !ring.preference_list(partition).contains(&id) {
                    corrupt(&engine, &StorageKey { bucket, key }, &record).await;
                    corrupted += 1;
                }
            }
        }
        assert!(corrupted > 0, "no node acted as a fallback");
        cluster.isolate(5, false);
        converged(&cluster).await;
    });
}

/// Returns the count, size and maximum age of a node's hints for `target`.
async fn hints_for(cluster: &Cluster, client: &Client, number: usize, target: &str) -> (u64, u64, Duration) {
    let status = cluster.status(client, number).await;
    let hints = status.hints_for.into_iter().find(|hints| hints.name.as_str() == target);
    hints.map_or_else(Default::default, |hints| (hints.count, hints.bytes, Duration::from_millis(hints.oldest_ms)))
}

#[test]
fn hints_are_reported_and_delivered_in_batches() {
    simulate(700, 0.1, |simulation: Simulation| async move {
        let mut cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        cluster.isolate(3, true);
        tokio::time::sleep(Duration::from_secs(10)).await;
        for number in 0..300 {
            client.put(format!("key{number}"), "value", PutOptions::default()).await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(30)).await;
        let mut total = 0;
        for number in [1, 2] {
            let (count, bytes, oldest) = hints_for(&cluster, &client, number, "n3").await;
            assert!(
                count == 0 || (bytes > 20 * count && oldest >= Duration::from_secs(30)),
                "{count} {bytes} {oldest:?}"
            );
            total += count;
        }
        assert!(total >= 300, "{total} hints for 300 writes that n3 missed");
        cluster.isolate(3, false);
        let deadline = cluster.simulation.elapsed() + Duration::from_secs(300);
        while hints_for(&cluster, &client, 1, "n3").await.0 + hints_for(&cluster, &client, 2, "n3").await.0 > 0 {
            assert!(cluster.simulation.elapsed() < deadline);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let status = cluster.status(&client, 3).await;
        let (_, applies) = status.requests.iter().find(|(kind, _)| kind == "upkeep").unwrap();
        assert!(applies.count() < 60, "{} messages for {total} hints", applies.count());
        assert_quiescent(&client, &cluster).await;
        // A restarted node must recount its stored hints, even while their target node is still down.
        cluster.isolate(3, true);
        tokio::time::sleep(Duration::from_secs(10)).await;
        client.put("another", "value", PutOptions::default()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        let counts = [hints_for(&cluster, &client, 1, "n3").await.0, hints_for(&cluster, &client, 2, "n3").await.0];
        let holder = if counts[0] > 0 { 1 } else { 2 };
        let snapshot = cluster.snapshot(holder);
        cluster.crash(holder);
        cluster.start_node_on(holder, Some(snapshot)).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let (count, _, oldest) = hints_for(&cluster, &client, holder, "n3").await;
        assert!(count == 1 && oldest >= Duration::from_secs(10), "{count} {oldest:?}");
    });
}

/// Encodes a record with 300 actors in its context. Merging two such records exceeds the limit on the number of actors
/// per context.
fn unmergeable_record(cluster: &Cluster, storage_key: &StorageKey, first_node: u64) -> Bytes {
    let mut context = Context::new();
    for node in first_node..first_node + 300 {
        context.add(Dot { actor: Actor { node: NodeId(node), epoch: Epoch(1) }, counter: 1 });
    }
    let hash = ClusterHash::new(&cluster.info.cluster);
    record::encode(&hash, &storage_key.key, &Siblings::from_context(context))
}

#[test]
fn repair_reports_unmergeable_trees() {
    simulate(701, 0.1, |simulation: Simulation| async move {
        let mut cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        assert_quiescent(&client, &cluster).await;
        let hash = ClusterHash::new(&cluster.info.cluster);
        let position = hash.position(&Default::default(), b"wide");
        let storage_key = StorageKey {
            bucket: cluster.info.partitions.bucket_of(position),
            key: record::namespaced_key(&Default::default(), b"wide"),
        };
        for (number, from) in [(1, 1_000), (2, 2_000)] {
            let engine = &cluster.engines()[&number];
            let put =
                Mutation::Put { slot: storage_key.clone(), value: unmergeable_record(&cluster, &storage_key, from) };
            engine.write(engine.epoch(), vec![put]).await.unwrap();
            // The restart rebuilds the hash trees, which the direct write bypassed.
            let snapshot = cluster.snapshot(number);
            cluster.crash(number);
            cluster.start_node_on(number, Some(snapshot)).await;
        }
        let name = NodeName::new("n1").unwrap();
        tokio::time::sleep(Duration::from_secs(120)).await;
        let start_request = RepairRequest { partition: Some(cluster.info.partitions.of(position)), since_ms: None };
        let started = client.repair(&name, start_request).await.unwrap();
        tokio::time::sleep(Duration::from_secs(120)).await;
        let progress_request = RepairRequest { since_ms: Some(started.since_ms), ..start_request };
        let progress = client.repair(&name, progress_request).await.unwrap();
        let trees = progress.trees.iter();
        let (total, done, rejected) = trees.fold((0, 0, 0), |(total, done, rejected), tree| {
            (total + tree.peers, done + tree.done, rejected + tree.refused)
        });
        assert!(
            rejected > 0 && done + rejected == total,
            "of {total} comparisons, {done} completed and {rejected} were rejected"
        );
    });
}

/// Nodes that catch up at the same time would otherwise each wait for the lease of the previous one.
#[test]
fn comparing_sums_does_not_reserve_the_partition() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let tree = TreeId { partition: cluster.info.partitions.of(0), copies: Copies::settled(3) };
        let request = || Request::SyncSums(SumsRequest { tree, level: 1, nodes: vec![0] });
        while !matches!(cluster.request_as("node/n2", 1, request()).await, Ok(Reply::SyncSums(_))) {
            assert!(cluster.simulation.elapsed() < Duration::from_secs(60), "n1 has not built its trees");
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
        let reply = cluster.request_as("node/n3", 1, request()).await;
        assert!(matches!(reply, Ok(Reply::SyncSums(_))), "{reply:?}");
    });
}
