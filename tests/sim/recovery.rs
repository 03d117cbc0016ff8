//! Recovery of a node whose storage was rolled back to a snapshot or lost. Collected tombstones must not cause
//! resurrections, acknowledged writes must survive, and no read may return stale data.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{CausalContext, Client, GetOptions, PutOptions};
use dynamomini::types::{Bucket, Consistency, NodeName};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::version::Dot;
use dynamomini_storage::{DiskFaults, Durability, Engine, MemorySnapshot, Mutation, StorageKey};
use dynamomini_wire::status::NodeStatus;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::{Cluster, Setup};
use crate::network::Conditions;
use crate::replicas::tombstone_counts;
use crate::tombstones::wait_until_collected;
use crate::world::{Simulation, seeds, simulate};

/// The age at which tombstones may be removed.
const GRACE_PERIOD: Duration = Duration::from_secs(600);
const KEYS: usize = 12;
/// The time within which a node must catch up if all nodes are up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

fn key(number: usize) -> String {
    format!("key{number}")
}

fn key_prefix(number: usize) -> [u8; 8] {
    ClusterHash::node_id(&NodeName::new(format!("n{number}")).unwrap()).0.to_be_bytes()
}

/// Reads a key from all owners, retrying on errors. Uses `dots` to check that each dot identifies one value.
async fn read_all(
    client: &Client,
    key: &str,
    dots: &mut BTreeMap<(String, Dot), Bytes>,
) -> (Vec<String>, CausalContext) {
    for _ in 0..120 {
        let options =
            GetOptions { r: Some(Consistency::All), timeout: Some(Duration::from_secs(10)), ..GetOptions::default() };
        if let Ok(found) = client.get_with(key.to_owned(), options).await {
            for sibling in &found.siblings {
                let first = dots.entry((key.to_owned(), sibling.dot)).or_insert_with(|| sibling.value.clone());
                assert_eq!(*first, sibling.value, "one dot identifies two values of {key}");
            }
            let values = found.siblings.iter().map(|one| String::from_utf8(one.value.to_vec()).unwrap()).collect();
            return (values, found.context);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("failed to read {key} from all owners");
}

async fn put(client: &Client, key: &str, value: &str, context: &CausalContext) {
    for _ in 0..60 {
        if client.put(key.to_owned(), value.to_owned(), PutOptions::after(context)).await.is_ok() {
            return;
        }
    }
    panic!("failed to write {key}");
}

async fn delete(client: &Client, key: &str, context: &CausalContext) {
    for _ in 0..60 {
        if client.delete(key.to_owned(), PutOptions::after(context)).await.is_ok() {
            return;
        }
    }
    panic!("failed to delete {key}");
}

/// Checks whether a node has had to catch up, however briefly, since it started.
fn has_had_to_catch_up(status: &NodeStatus) -> bool {
    status.counters.iter().any(|(name, count)| name == "catch_ups" && *count > 0)
}

/// Waits until a node serves reads. Returns whether it first had to catch up, which means fetching lost data from its
/// peers.
pub(crate) async fn caught_up(cluster: &Cluster, client: &Client, number: usize) -> bool {
    let (mut catch_up_seen, deadline) = (false, cluster.simulation.elapsed() + CATCH_UP_TIMEOUT);
    loop {
        let status = cluster.status(client, number).await;
        let catching_up = status.health.starts_with("catching-up");
        catch_up_seen |= has_had_to_catch_up(&status);
        if !catching_up && status.uptime_s >= 5 {
            return catch_up_seen;
        }
        assert!(cluster.simulation.elapsed() < deadline, "n{number} has not caught up: {:?}", status.not_ready);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Makes each running node forget its peers' storage positions and the progress of tombstone collection. A node needs
/// this information to detect and repair a peer's rollback.
async fn forget_peer_progress(cluster: &mut Cluster) {
    for number in cluster.running() {
        let snapshot = cluster.snapshot(number);
        cluster.crash(number);
        cluster.start_node_on(number, Some(snapshot)).await;
    }
    for (number, engine) in cluster.engines() {
        let page = engine.scan(Bucket::SYSTEM, &key_prefix(number), None, 1_000, usize::MAX).await.unwrap();
        let progress_records = page
            .items
            .into_iter()
            .filter(|(key, _)| [&b"seen"[..], b"frontier"].iter().any(|kind| key[8..].starts_with(kind)));
        let deletes =
            progress_records.map(|(key, _)| Mutation::Delete { slot: StorageKey { bucket: Bucket::SYSTEM, key } });
        engine.write(engine.epoch(), deletes.collect()).await.unwrap();
    }
}

/// A defect that a test introduces on purpose, to verify that the scenario can fail.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sabotage {
    Nothing,
    /// The other nodes forget the storage position that they had recorded for the rolled-back node.
    PeersForget,
}

/// The state of the node while its storage is rolled back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NodeState {
    Down,
    /// The node keeps running. This can happen if Redis is the storage engine, because Redis can restart on its own.
    Running,
}

/// Reads all keys repeatedly with R = 1 through `victim`, the node that was rolled back. Returns the stale results, and
/// whether that node was seen catching up.
async fn read_one(
    cluster: &Cluster,
    (client, pinned): (&Client, &Client),
    victim: usize,
    expected: &BTreeMap<String, Option<String>>,
) -> (Vec<String>, bool) {
    let (mut violations, mut catch_up_seen) = (Vec::new(), false);
    for round in 0..40 {
        catch_up_seen |= has_had_to_catch_up(&cluster.status(client, victim).await);
        for (key, value) in expected {
            let options = GetOptions {
                r: Some(Consistency::One),
                timeout: Some(Duration::from_millis(400)),
                ..GetOptions::default()
            };
            let Ok(found) = pinned.get_with(key.clone(), options).await else { continue };
            let values: Vec<String> =
                found.siblings.iter().map(|sibling| String::from_utf8(sibling.value.to_vec()).unwrap()).collect();
            if values != value.iter().cloned().collect::<Vec<_>>() {
                violations.push(format!("a single replica shows {values:?} of {key}"));
            }
        }
        put(client, &format!("busy{round}"), "value", &CausalContext::default()).await;
    }
    (violations, catch_up_seen)
}

/// Rolls a node's storage back to a snapshot.
async fn roll_back(
    cluster: &mut Cluster,
    rng: &mut StdRng,
    (victim, snapshot): (usize, MemorySnapshot),
    node_state: NodeState,
    sabotage: Sabotage,
) {
    match node_state {
        NodeState::Running => {
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..5_000))).await;
            cluster.roll_back(victim, snapshot);
        }
        NodeState::Down => {
            if rng.random_bool(0.5) {
                cluster.stop(victim).await;
            } else {
                cluster.crash(victim);
            }
            if sabotage == Sabotage::PeersForget {
                forget_peer_progress(cluster).await;
            }
            tokio::time::sleep(Duration::from_secs(rng.random_range(1..20))).await;
            cluster.start_node_on(victim, Some(snapshot)).await;
        }
    }
}

/// Takes a snapshot, deletes and overwrites keys, waits for garbage collection, and restores the snapshot. Returns the
/// violations.
async fn rollback_scenario(simulation: Simulation, node_state: NodeState, sabotage: Sabotage) -> Vec<String> {
    let mut rng = simulation.rng("past");
    let conditions = Conditions { loss: rng.random_range(0.0..0.02), ..Conditions::default() };
    let nodes = rng.random_range(3..=4);
    let mut cluster = Cluster::start_with(
        simulation.clone(),
        conditions,
        Setup { nodes, reap_after: Some(GRACE_PERIOD), ..Setup::default() },
    )
    .await;
    let client = cluster.client(1).await;
    let (mut dots, mut expected) = (BTreeMap::new(), BTreeMap::<String, Option<String>>::new());
    for number in 0..KEYS {
        put(&client, &key(number), "first", &CausalContext::default()).await;
        expected.insert(key(number), Some("first".to_owned()));
    }
    let victim = rng.random_range(1..=nodes);
    // Take the snapshot at a random time, before or after the first checkpoint.
    tokio::time::sleep(Duration::from_secs(rng.random_range(1..200))).await;
    let snapshot = cluster.snapshot(victim);
    for number in (0..KEYS).filter(|number| number % 3 != 0) {
        let (_, context) = read_all(&client, &key(number), &mut dots).await;
        delete(&client, &key(number), &context).await;
        expected.insert(key(number), None);
    }
    for number in (0..KEYS).filter(|number| number % 3 == 0) {
        let (_, context) = read_all(&client, &key(number), &mut dots).await;
        put(&client, &key(number), "second", &context).await;
        expected.insert(key(number), Some("second".to_owned()));
    }
    wait_until_collected(&cluster).await;
    let recreated = key(1);
    put(&client, &recreated, "third", &CausalContext::default()).await;
    expected.insert(recreated, Some("third".to_owned()));
    roll_back(&mut cluster, &mut rng, (victim, snapshot), node_state, sabotage).await;
    let pinned = cluster.pinned(2, victim).await;
    let (mut violations, mut catch_up_seen) = read_one(&cluster, (&client, &pinned), victim, &expected).await;
    catch_up_seen |= caught_up(&cluster, &client, victim).await;
    if !catch_up_seen && sabotage == Sabotage::Nothing {
        violations.push("the node did not catch up".to_owned());
    }
    tokio::time::sleep(Duration::from_secs(90)).await;
    for (key, value) in &expected {
        let (values, _) = read_all(&client, key, &mut dots).await;
        if values != value.iter().cloned().collect::<Vec<_>>() {
            violations.push(format!("{key} shows {values:?}, not {value:?}"));
        }
    }
    // The node must not reuse any dot.
    for number in 0..KEYS {
        put(&pinned, &key(number), &format!("by n{victim} again"), &CausalContext::default()).await;
        read_all(&client, &key(number), &mut dots).await;
    }
    violations
}

#[test]
fn offline_rollback_causes_no_resurrection_or_stale_read() {
    for seed in seeds(2_000, 2) {
        let violations =
            simulate(seed, 0.1, |simulation| rollback_scenario(simulation, NodeState::Down, Sabotage::Nothing));
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    }
}

#[test]
fn online_rollback_causes_no_resurrection_or_stale_read() {
    for seed in seeds(2_800, 4) {
        let violations =
            simulate(seed, 0.1, |simulation| rollback_scenario(simulation, NodeState::Running, Sabotage::Nothing));
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    }
}

/// Verifies that the scenario can fail: if the peers forget the information that reveals the rollback, the scenario
/// must report resurrected values.
#[test]
fn check_detects_resurrection_when_peers_forget() {
    let violations =
        simulate(2_000, 0.1, |simulation| rollback_scenario(simulation, NodeState::Down, Sabotage::PeersForget));
    assert!(violations.iter().any(|text| text.contains("shows")), "no deleted value was resurrected: {violations:#?}");
}

/// No checkpoint was written and no tombstone was collected since the snapshot. Only the storage position can therefore
/// reveal the rollback: the peers remember a later position than the one in the snapshot.
#[test]
fn rollback_to_recent_snapshot_is_detected() {
    for seed in seeds(2_600, 2) {
        simulate(seed, 0.1, |simulation| async move {
            let mut rng = simulation.rng("young");
            let mut cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
            let client = cluster.client(1).await;
            let (mut dots, mut expected) = (BTreeMap::new(), BTreeMap::new());
            for number in 0..KEYS {
                put(&client, &key(number), "first", &CausalContext::default()).await;
            }
            let victim = rng.random_range(1..=3);
            tokio::time::sleep(Duration::from_secs(rng.random_range(0..55))).await;
            let snapshot = cluster.snapshot(victim);
            // Write either through the victim or through any node.
            let writer = if rng.random_bool(0.5) { cluster.pinned(2, victim).await } else { client.clone() };
            for number in 0..rng.random_range(1..=KEYS) {
                let (_, context) = read_all(&client, &key(number), &mut dots).await;
                let write_all = PutOptions { w: Some(Consistency::All), ..PutOptions::after(&context) };
                writer.put(key(number), "second", write_all).await.unwrap();
                expected.insert(key(number), Some("second".to_owned()));
            }
            cluster.crash(victim);
            cluster.start_node_on(victim, Some(snapshot)).await;
            let pinned = cluster.pinned(3, victim).await;
            let (violations, catch_up_seen) = read_one(&cluster, (&client, &pinned), victim, &expected).await;
            assert_eq!(violations, Vec::<String>::new());
            assert!(catch_up_seen || caught_up(&cluster, &client, victim).await, "the rollback was not detected");
            for number in 0..KEYS {
                put(&pinned, &key(number), "third", &CausalContext::default()).await;
                read_all(&client, &key(number), &mut dots).await;
            }
        });
    }
}

/// The rollback cannot be detected: no checkpoint was written since the snapshot, and the peers restart and forget the
/// latest position of the node's storage. Even so, the node's next write must not replace the write that the node lost
/// in the rollback. The two writes must become siblings.
#[test]
fn undetected_rollback_does_not_replace_missed_write() {
    for restart_twice in [false, true] {
        simulate(2_800, 0.1, move |simulation| recent_snapshot_scenario(simulation, restart_twice));
    }
}

async fn recent_snapshot_scenario(simulation: Simulation, restart_twice: bool) {
    let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
    let mut cluster = Cluster::start_with(simulation.clone(), Conditions::default(), setup).await;
    let client = cluster.pinned(1, 3).await;
    put(&client, "earlier", "value", &CausalContext::default()).await;
    let snapshot = cluster.host(3).disk.snapshot();
    put(&client, "key", "first", &CausalContext::default()).await;
    client.close().await;

    (1..=3).for_each(|number| cluster.crash(number));
    cluster.host(3).disk.restore(snapshot);
    if restart_twice {
        cluster.start_node(3).await;
        cluster.stop(3).await;
    }
    for number in 1..=3 {
        cluster.start_node(number).await;
    }
    let client = cluster.pinned(2, 3).await;
    put(&client, "key", "second", &CausalContext::default()).await;

    let all = GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
    assert_eq!(client.get_with("key", all).await.unwrap().siblings.len(), 2);
}

/// Storage that is unchanged since its node was killed must not be mistaken for a restored snapshot.
#[test]
fn killed_node_with_intact_storage_keeps_its_epoch() {
    simulate(2_700, 0.1, |simulation| async move {
        let mut cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        for victim in 1..=3 {
            for number in 0..KEYS {
                put(&client, &key(number), &format!("before n{victim}"), &CausalContext::default()).await;
            }
            let (snapshot, epoch) = (cluster.snapshot(victim), cluster.engines()[&victim].epoch());
            cluster.crash(victim);
            // The node misses these writes while it is down. That must not force it to catch up after the restart.
            for number in 0..KEYS {
                put(&client, &key(number), "while it is away", &CausalContext::default()).await;
            }
            cluster.start_node_on(victim, Some(snapshot)).await;
            assert!(!caught_up(&cluster, &client, victim).await, "n{victim}");
            assert_eq!(cluster.engines()[&victim].epoch(), epoch, "n{victim}");
        }
    });
}

/// A node that crashed may have sent out versions that it never synced, so it must start a new epoch.
#[test]
fn crash_starts_a_new_epoch_without_catching_up() {
    simulate(2_701, 0.1, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = cluster.pinned(1, 3).await;
        let all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
        client.put("key", "value", all).await.unwrap();

        let epoch = cluster.engines()[&3].epoch();
        cluster.crash(3);
        cluster.start_node(3).await;
        assert!(!caught_up(&cluster, &cluster.client(2).await, 3).await);
        assert_ne!(cluster.engines()[&3].epoch(), epoch);
    });
}

/// An isolated node stores a write that no other node has, and is then rolled back to a snapshot that contains the
/// write. The write must survive, although the other nodes have collected tombstones in the meantime.
#[test]
fn write_held_only_by_snapshot_survives() {
    simulate(2_100, 0.1, |simulation| async move {
        let mut cluster = Cluster::start_with(
            simulation.clone(),
            Conditions::default(),
            Setup { nodes: 3, reap_after: Some(GRACE_PERIOD), ..Setup::default() },
        )
        .await;
        let (client, pinned) = (cluster.client(1).await, cluster.pinned(2, 1).await);
        let mut dots = BTreeMap::new();
        for number in 0..64 {
            put(&client, &key(number), "value", &CausalContext::default()).await;
            let (_, context) = read_all(&client, &key(number), &mut dots).await;
            delete(&client, &key(number), &context).await;
        }
        wait_until_collected(&cluster).await;
        cluster.isolate(1, true);
        let alone = PutOptions { w: Some(Consistency::One), sloppy: Some(false), ..PutOptions::default() };
        for number in 0..8 {
            pinned.put(format!("alone{number}"), "kept", alone.clone()).await.unwrap();
        }
        let snapshot = cluster.snapshot(1);
        // The snapshot lacks these writes. The peers learn of them before the node stops, which lets them detect the
        // rollback.
        for number in 0..8 {
            pinned.put(format!("later{number}"), "lost with its only disk", alone.clone()).await.unwrap();
        }
        cluster.isolate(1, false);
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.stop(1).await;
        cluster.start_node_on(1, Some(snapshot)).await;
        assert!(caught_up(&cluster, &client, 1).await, "the node did not detect the rollback");
        for number in 0..8 {
            let (values, _) = read_all(&client, &format!("alone{number}"), &mut dots).await;
            assert_eq!(values, ["kept"]);
        }
        assert!(tombstone_counts(&cluster).await.values().all(|dead| *dead == 0));
    });
}

/// While a node refills a new disk, reads with R = 1 never miss a write that all owners acknowledged.
#[test]
fn node_with_new_disk_serves_no_reads_until_refilled() {
    for seed in seeds(2_200, 2) {
        simulate(seed, 0.1, |simulation| async move {
            let mut cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
            let client = cluster.client(1).await;
            for number in 0..KEYS {
                let write_all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
                client.put(key(number), "value", write_all).await.unwrap();
            }
            cluster.crash(3);
            tokio::time::sleep(Duration::from_secs(5)).await;
            cluster.start_node(3).await;
            let pinned = cluster.pinned(2, 3).await;
            let mut served = 0;
            while served < 10 * KEYS {
                for number in 0..KEYS {
                    let options = GetOptions {
                        r: Some(Consistency::One),
                        timeout: Some(Duration::from_millis(400)),
                        ..GetOptions::default()
                    };
                    let Ok(found) = pinned.get_with(key(number), options).await else { continue };
                    assert!(found.exists(), "{} was read from an empty disk", key(number));
                    served += 1;
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            assert!(caught_up(&cluster, &client, 3).await, "the node served reads without catching up");
        });
    }
}

/// A node loses its disk right after its first start, possibly before it has told its peers that it stores anything. It
/// must still catch up, instead of being treated as a new node that never had data.
#[test]
fn node_that_loses_disk_after_first_start_catches_up() {
    for seed in seeds(2_250, 20) {
        simulate(seed, 0.1, |simulation| async move {
            let mut rng = simulation.rng("first second");
            let mut cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
            let client = cluster.client(1).await;
            let write_all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
            client.put(key(0), "value", write_all).await.unwrap();
            let victim = rng.random_range(1..=3);
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..300))).await;
            assert!(cluster.status(&client, victim).await.uptime_s < 2, "the node has been running for too long");
            cluster.crash(victim);
            cluster.start_node(victim).await;
            assert!(caught_up(&cluster, &client, victim).await, "the node trusted its empty storage");
        });
    }
}

/// All nodes restart with their data. None waits for another, and none starts a new epoch.
#[test]
fn full_cluster_restart_is_fast() {
    simulate(2_300, 0.1, |simulation| async move {
        let mut cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        for number in 0..KEYS {
            put(&client, &key(number), "value", &CausalContext::default()).await;
        }
        tokio::time::sleep(Duration::from_secs(100)).await;
        let epochs: Vec<_> = cluster.engines().values().map(Engine::epoch).collect();
        let snapshots: Vec<_> = (1..=3).map(|number| cluster.snapshot(number)).collect();
        (1..=3).for_each(|number| cluster.crash(number));
        client.close().await;
        for (number, snapshot) in (1..=3).zip(snapshots) {
            cluster.start_node_on(number, Some(snapshot)).await;
        }
        let start = simulation.elapsed();
        let client = cluster.client(2).await;
        for number in 0..KEYS {
            let options = GetOptions {
                r: Some(Consistency::All),
                timeout: Some(Duration::from_secs(10)),
                ..GetOptions::default()
            };
            assert!(client.get_with(key(number), options).await.unwrap().exists());
        }
        let elapsed = simulation.elapsed() - start;
        assert!(elapsed < Duration::from_secs(10), "{elapsed:?}");
        for number in 1..=3 {
            assert_eq!(cluster.status(&client, number).await.health, "ok");
        }
        assert_eq!(cluster.engines().values().map(Engine::epoch).collect::<Vec<_>>(), epochs);
    });
}

/// A restarted node asks its peers to confirm which dots it has already issued. If no peer is up, the node must start a
/// new epoch so that it reuses no dot. It then serves requests alone.
#[test]
fn node_without_peers_starts_new_epoch_and_serves() {
    simulate(2_400, 0.1, |simulation| async move {
        let mut cluster = Cluster::start(simulation.clone(), Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        for number in 0..KEYS {
            let write_all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
            client.put(key(number), "value", write_all).await.unwrap();
        }
        let (snapshot, before) = (cluster.snapshot(1), cluster.engines()[&1].epoch());
        (1..=3).for_each(|number| cluster.crash(number));
        client.close().await;
        cluster.start_node_on(1, Some(snapshot)).await;
        let client = cluster.client(2).await;
        let one =
            GetOptions { r: Some(Consistency::One), timeout: Some(Duration::from_secs(8)), ..GetOptions::default() };
        assert!(client.get_with(key(1), one).await.unwrap().exists());
        assert_ne!(cluster.engines()[&1].epoch(), before);
    });
}

/// Every node's disk is full, and the nodes have gossiped that state. The deletes run concurrently with puts, so the
/// replicas process both in the same batches.
#[test]
fn full_cluster_accepts_deletes_and_recovers() {
    simulate(2_960, 0.1, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let cluster = Cluster::start_with(simulation.clone(), Conditions::default(), setup).await;
        let client = cluster.client(1).await;
        let write_all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
        let put = |key: String| client.put(key, vec![7; 4_000], write_all.clone());
        let mut written = Vec::new();
        for number in 0..40 {
            written.push(put(format!("old{number}")).await.unwrap().context);
        }

        (1..=3).for_each(|node| cluster.host(node).disk.limit_capacity(0));
        for number in 0..60 {
            drop(put(format!("filler{number}")).await);
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        for node in 1..=3 {
            assert!(cluster.status(&client, node).await.health.starts_with("read-only"), "node {node}");
        }

        for (number, context) in written.iter().enumerate() {
            let options = PutOptions { w: Some(Consistency::All), ..PutOptions::after(context) };
            // A node that has already freed some space accepts this put. Keep the value small, so that the node's disk
            // does not fill up again.
            let other = client.put(format!("new{number}"), "x", write_all.clone());
            let (deleted, _) = tokio::join!(client.delete(format!("old{number}"), options), other);
            deleted.unwrap();
        }
        let deadline = simulation.elapsed() + CATCH_UP_TIMEOUT;
        // Poll the status instead of retrying a put. Failed puts would pile up as siblings on the first node that
        // recovers, and fill its disk again.
        for node in 1..=3 {
            while cluster.status(&client, node).await.health != "ok" {
                assert!(simulation.elapsed() < deadline, "the deletes freed no space on node {node}");
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }
    });
}

/// The attempts to write to a full disk back off, but never so far that an operator waits long after freeing space.
#[test]
fn node_notices_free_space_within_ten_seconds() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = cluster.client(1).await;
        cluster.host(1).disk.set_faults(DiskFaults { full: true, ..DiskFaults::default() });
        let write_all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
        let mut keys = 0..1_000;
        while client.put(key(keys.next().unwrap()), vec![0; 1_000], write_all.clone()).await.is_ok() {}
        tokio::time::sleep(Duration::from_secs(70)).await;

        cluster.host(1).disk.set_faults(DiskFaults::default());
        tokio::time::sleep(Duration::from_secs(10)).await;
        client.put("key", "value", write_all).await.unwrap();
    });
}

#[test]
fn node_started_on_full_disk_serves_reads_and_recovers() {
    simulate(2_950, 0.1, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation.clone(), Conditions::default(), setup).await;
        let client = cluster.client(1).await;
        let write_all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
        client.put("key", "value", write_all.clone()).await.unwrap();
        cluster.stop(3).await;
        cluster.host(3).disk.set_faults(DiskFaults { full: true, ..DiskFaults::default() });
        cluster.restart_node(3).await;

        let pinned = cluster.pinned(4, 3).await;
        let one = GetOptions { r: Some(Consistency::Count(1)), ..GetOptions::default() };
        pinned.get_with("key", one.clone()).await.unwrap();
        // The successful read shows that the node has finished checking its storage against its peers. Now cut it off,
        // so that the next read must come from its own disk.
        cluster.partition(&[3], &[1, 2], true);
        assert_eq!(pinned.get_with("key", one.clone()).await.unwrap().single().unwrap(), "value");
        cluster.partition(&[3], &[1, 2], false);

        // The log's files still have unused space. The node must store every write that it acknowledges, until that runs out.
        let mut stored = 0;
        while client.put(key(stored), vec![0; 1_000], write_all.clone()).await.is_ok() {
            stored += 1;
            assert!(stored < 1_000, "writes with W = all succeed although one node is full");
        }
        cluster.partition(&[3], &[1, 2], true);
        for index in 0..stored {
            assert_eq!(pinned.get_with(key(index), one.clone()).await.unwrap().single().unwrap().len(), 1_000);
        }
        cluster.partition(&[3], &[1, 2], false);

        cluster.host(3).disk.set_faults(DiskFaults::default());
        let deadline = simulation.elapsed() + CATCH_UP_TIMEOUT;
        while client.put("key", "taken", write_all.clone()).await.is_err() {
            assert!(simulation.elapsed() < deadline, "the node rejects writes although it has free space");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
}
