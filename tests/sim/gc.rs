//! Garbage collection of tombstones in simulated clusters: how fast it runs, what it reports, how much deleted and
//! expired keys cost, and whether it is safe under random faults.

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini::client::{CausalContext, Client, PutOptions};
use dynamomini::types::{Consistency, Namespace};
use dynamomini_coordinator::limits;
use dynamomini_membership::swim::Config;
use dynamomini_model::record;
use dynamomini_placement::layout::Change;
use dynamomini_storage::{Durability, Mutation, StorageKey};
use dynamomini_wire::examine::{ExamineReply, ExamineRequest};
use dynamomini_wire::gc::GcReport;
use dynamomini_wire::sync::RepairRequest;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, node};
use crate::network::Conditions;
use crate::recovery::caught_up;
use crate::replicas::tombstone_counts;
use crate::resp_client::{Connection, Reply};
use crate::tombstones::{read, wait_until_collected};
use crate::world::{Simulation, for_each_seed, seeds, simulate};

/// The default of `storage.reap_after_ms`.
const REAP_AFTER: Duration = limits::REAP_AFTER_MIN;
const MINUTE: Duration = Duration::from_secs(60);

async fn start(simulation: Simulation, nodes: usize) -> Cluster {
    let copies = (nodes == 1).then_some(1);
    let setup = Setup { nodes, copies, reap_after: Some(REAP_AFTER), survives_crash: true, ..Setup::default() };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(Duration::from_secs(10)).await;
    cluster
}

/// Writes keys that expire after one second.
async fn set_expiring(redis: &mut Connection, keys: impl Iterator<Item = String>, value: &str) {
    let commands: Vec<String> = keys.map(|key| format!("SET {key} {value} PX 1000")).collect();
    for pipeline in commands.chunks(100) {
        assert!(redis.pipeline(pipeline).await.iter().all(|reply| *reply == Reply::ok()));
    }
}

/// Returns the bytes that each running node stores.
async fn stored_bytes(cluster: &Cluster) -> Vec<u64> {
    let mut bytes = Vec::new();
    for engine in cluster.engines().into_values() {
        bytes.push(engine.size().await.unwrap().bytes);
    }
    bytes
}

async fn report(client: &Client, number: usize) -> GcReport {
    match client.examine(&node(number), ExamineRequest::Tombstones).await.unwrap() {
        ExamineReply::Tombstones(report) => report,
        other => panic!("unexpected response: {other:?}"),
    }
}

/// The keys total 36 MB. This would stall a collector that had to remember each removed key in a table of limited size.
#[test]
fn single_node_collects_many_keys_within_15_minutes() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 1).await;
        let keys = (0..9_000).map(|number| format!("{number:04000}"));
        set_expiring(&mut cluster.listeners.connection(1), keys, "v").await;

        sleep(REAP_AFTER).await;
        assert_eq!(cluster.counter(1, "reaped").await, 0, "tombstones were removed before their minimum age");
        sleep(5 * MINUTE + Duration::from_secs(10)).await;
        assert_eq!(cluster.counter(1, "reaped").await, 9_000);
        assert_eq!(tombstone_counts(&cluster).await[&1], 0);
    });
}

/// Returns a stopped cluster of three nodes. Node 1 has lost the record of the key "live", which is older than that
/// node's garbage collection frontier.
async fn stop_with_lost_record(simulation: Simulation) -> Cluster {
    let durability = Some(Durability::EveryBatch);
    let setup = Setup { nodes: 3, reap_after: Some(REAP_AFTER), durability, survives_crash: true, ..Setup::default() };
    let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(Duration::from_secs(10)).await;
    let client = cluster.client(1).await;
    let all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
    client.put("live", "value", all).await.unwrap();
    sleep(Duration::from_secs(5)).await;

    // These keys cover every partition. Removing their tombstones therefore advances the frontier of every
    // partition past the timestamp of the key "live".
    set_expiring(&mut cluster.listeners.connection(1), (0..500).map(|number| number.to_string()), "v").await;
    sleep(REAP_AFTER).await;
    wait_until_collected(&cluster).await;
    client.close().await;

    for number in 1..=3 {
        cluster.power_cut(number);
    }
    let disk = &cluster.host(1).disk;
    disk.corrupt_key(disk.storage_keys().iter().find(|stored| stored.key.ends_with(b"\0live")).unwrap());
    cluster
}

/// The other owners restart together with node 1, and ask node 1 which of their versions it has collected.
#[test]
fn lost_record_is_not_reported_as_collected() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = stop_with_lost_record(simulation).await;
        for number in 1..=3 {
            cluster.start_node(number).await;
        }
        sleep(2 * MINUTE).await;

        assert!(cluster.counter(1, "records_damaged").await > 0, "node 1 did not lose the record");
        assert_eq!(read(&cluster.client(2).await, "live", Consistency::All).await.0, ["value"]);
    });
}

/// The other owners return only after an operator has accepted the loss on node 1.
#[test]
fn accepted_loss_does_not_remove_other_copies() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = stop_with_lost_record(simulation).await;
        cluster.start_node(1).await;
        sleep(MINUTE).await;
        cluster.host(1).disk.accept_loss();
        assert_eq!(cluster.abandon_awaited(1), [node(2), node(3)]);
        sleep(MINUTE).await;
        assert_eq!(read(&cluster.pinned(3, 1).await, "live", Consistency::One).await.0, [""; 0]);
        for number in 2..=3 {
            cluster.start_node(number).await;
        }
        sleep(2 * MINUTE).await;

        assert!(cluster.counter(1, "records_damaged").await > 0, "node 1 did not lose the record");
        assert_eq!(read(&cluster.client(2).await, "live", Consistency::All).await.0, ["value"]);
    });
}

#[test]
fn collection_keeps_up_with_continuous_writes() {
    const KEYS_PER_MINUTE: usize = 30;
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, 4).await;
        let mut redis = cluster.listeners.connection(1);
        for number in 0..25 * KEYS_PER_MINUTE {
            set_expiring(&mut redis, [format!("key{number}")].into_iter(), "v").await;
            sleep(Duration::from_secs(2)).await;
        }

        let replicas: usize = tombstone_counts(&cluster).await.values().sum();
        assert!(replicas <= 3 * 16 * KEYS_PER_MINUTE, "{replicas} tombstones are more than 16 minutes of writes");
    });
}

#[test]
fn expired_values_are_freed_within_seconds_without_repair_traffic() {
    simulate(3, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        let client = cluster.client(1).await;
        let mut redis = cluster.listeners.connection(1);
        set_expiring(&mut redis, (0..20).map(|number| format!("early{number}")), &"v".repeat(10_000)).await;
        assert!(stored_bytes(&cluster).await.iter().all(|bytes| *bytes > 100_000));
        sleep(Duration::from_secs(5)).await;
        assert!(stored_bytes(&cluster).await.iter().all(|bytes| *bytes < 20_000));

        // The clock of n3 falls an hour behind. It knows only the clock of n1, so the next values will not expire on n3
        // for another hour. The other nodes outvote its clock, and free their copies of these values on time.
        cluster.crash(3);
        cluster.partition(&[2], &[3], true);
        cluster.restart_node(3).await;
        sleep(MINUTE).await;
        cluster.skew(3, -3_600_000);
        set_expiring(&mut redis, (0..20).map(|number| format!("late{number}")), &"v".repeat(10_000)).await;
        sleep(Duration::from_secs(5)).await;
        client.repair(&node(1), RepairRequest { partition: None, since_ms: None }).await.unwrap();
        sleep(2 * MINUTE).await;

        let bytes = stored_bytes(&cluster).await;
        assert!(bytes[0] < 20_000 && bytes[1] < 20_000 && bytes[2] > 200_000, "{bytes:?}");
        for number in 1..=3 {
            let peers = cluster.status(&client, number).await.sync.peers;
            assert!(peers.iter().all(|peer| peer.records_in + peer.records_out == 0), "{peers:?}");
            // Only n1 reaches both of its peers.
            assert!(number != 1 || peers.iter().all(|peer| peer.verified == peer.trees), "{peers:?}");
        }
    });
}

#[test]
fn one_fast_clock_does_not_strip_live_values() {
    simulate(4, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        let command = format!("SET key {} EX 240", "v".repeat(1_000));
        assert_eq!(cluster.listeners.connection(1).call(&command).await, Reply::ok());

        cluster.skew(2, 3_600_000);
        sleep(3 * MINUTE).await;
        assert_eq!(cluster.counter(2, "values_stripped").await, 0);
        sleep(2 * MINUTE).await;
        assert_eq!(cluster.counter(2, "values_stripped").await, 1);
    });
}

#[test]
fn blocked_tombstones_are_reported_until_the_member_returns() {
    simulate(5, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        let client = cluster.client(1).await;
        set_expiring(&mut cluster.listeners.connection(1), (0..25).map(|number| format!("key{number}")), "v").await;
        cluster.crash(3);

        sleep(5 * MINUTE).await;
        assert_eq!(report(&client, 1).await, GcReport { tombstones: 25, blocked: None });
        sleep(15 * MINUTE).await;
        assert_eq!(report(&client, 1).await, GcReport { tombstones: 25, blocked: Some("n3 is down".to_owned()) });
        assert_eq!(cluster.metric(2, "dynamomini_tombstones").await.to_string(), "25");
        // This metric has one sample per reason. `metric` returns the first sample, whose reason is `member_down`.
        assert_eq!(cluster.metric(2, "dynamomini_tombstones_blocked").await.to_string(), "25");

        cluster.restart_node(3).await;
        wait_until_collected(&cluster).await;
        assert_eq!(report(&client, 1).await, GcReport::default());
    });
}

#[test]
fn scan_does_bounded_work_over_dead_keys() {
    simulate(6, 0.0, |simulation| async move {
        let cluster = start(simulation, 1).await;
        let mut redis = cluster.listeners.connection(1);
        set_expiring(&mut redis, (0..limits::SCAN_SKIPPED_MAX * 5 / 4).map(|number| format!("key{number}")), "v").await;
        assert_eq!(redis.call("SET live v").await, Reply::ok());
        sleep(Duration::from_secs(2)).await;

        let (mut cursor, mut calls, mut found) = ("0".to_owned(), 0, Vec::new());
        while calls == 0 || cursor != "0" {
            let Reply::Array(reply) = redis.call(&format!("SCAN {cursor} COUNT 10")).await else {
                panic!("SCAN failed")
            };
            let [Reply::Bulk(next), Reply::Array(keys)] = &reply[..] else { panic!("malformed reply: {reply:?}") };
            cursor = String::from_utf8(next.clone()).unwrap();
            found.extend(keys.clone());
            calls += 1;
        }
        assert_eq!((calls, found), (2, vec![Reply::bulk("live")]));
        assert_eq!(redis.call("DBSIZE").await, Reply::Integer(1));
        assert_eq!(redis.call("RANDOMKEY").await, Reply::bulk("live"));
    });
}

#[test]
fn scan_hides_a_stale_value_behind_an_omitted_tombstone() {
    simulate(7, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let mut redis = cluster.listeners.connection(1);
        assert_eq!(redis.pipeline(&["SET deleted v", "SET live v"]).await, [Reply::ok(), Reply::ok()]);
        sleep(Duration::from_secs(1)).await;

        let hash = dynamomini_model::hash::ClusterHash::new(&cluster.info.cluster);
        let bucket = cluster.info.partitions.bucket_of(hash.position(&Namespace::default(), b"deleted"));
        let key = StorageKey { bucket, key: record::namespaced_key(&Namespace::default(), b"deleted") };
        let engine = &cluster.engines()[&1];
        let value = engine.get_many(std::slice::from_ref(&key)).await.unwrap().remove(0).unwrap();
        assert_eq!(redis.call("DEL deleted").await, Reply::Integer(1));
        sleep(Duration::from_secs(1)).await;

        // Restore the deleted value on n1 only. The loop then tests two cases: the stale replica is local when n1
        // coordinates, and remote when n2 or n3 coordinates.
        engine.write(engine.epoch(), vec![Mutation::Put { slot: key, value }]).await.unwrap();
        for number in 1..=3 {
            let keys = cluster.listeners.connection(number).call("KEYS *").await;
            assert_eq!(keys, Reply::Array(vec![Reply::bulk("live")]), "through n{number}");
        }
    });
}

/// The expected state of the keys in the chaos test. Each key gets one value and changes at most once after that: the
/// value is either deleted or replaced by an expiring value.
#[derive(Default)]
struct Keys {
    /// The keys whose value was acknowledged, with the context that deletes the value.
    live: BTreeMap<String, CausalContext>,
    /// The keys whose delete was acknowledged, or that have expired.
    deleted: Vec<String>,
    count: usize,
}

impl Keys {
    /// Deletes some keys and writes new ones. A key is no longer checked after an operation on it has failed.
    async fn churn(&mut self, client: &Client, rng: &mut StdRng) {
        for (key, context) in std::mem::take(&mut self.live) {
            if rng.random_bool(0.4) {
                self.live.insert(key, context);
            } else if client.delete(key.clone(), PutOptions::after(&context)).await.is_ok() {
                self.deleted.push(key);
            }
        }

        for _ in 0..6 {
            self.count += 1;
            let key = format!("key{}", self.count);
            let value = key.repeat(20);
            let Ok(written) = client.put(key.clone(), value.clone(), PutOptions::default()).await else { continue };
            if rng.random_bool(0.8) {
                self.live.insert(key, written.context);
                continue;
            }

            // Replace the value, which has no TTL, with a value that expires.
            let expiring = PutOptions { ttl: Some(Duration::from_secs(1)), ..PutOptions::after(&written.context) };
            if client.put(key.clone(), value, expiring).await.is_ok() {
                self.deleted.push(key);
            }
        }
    }

    async fn check(&self, client: &Client, when: &str) {
        for key in &self.deleted {
            assert_eq!(
                read(client, key, Consistency::All).await.0,
                [""; 0],
                "the deleted key {key} was resurrected {when}"
            );
        }
        for key in self.live.keys() {
            assert_eq!(read(client, key, Consistency::All).await.0, [key.repeat(20)], "{key} was lost {when}");
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The victim is isolated from the other nodes, which store hints for it.
    Partition,
    Pause,
    Restart,
    Join,
    Leave,
    /// The victim's disk is rolled back to a snapshot from the start of the test.
    OldDisk,
}

/// Waits until every running node has a layout with `members` members and with no ownership change in progress.
async fn await_layout(cluster: &Cluster, members: usize) {
    let deadline = Instant::now() + 10 * MINUTE;
    let is_final = |number: &usize| {
        let layout = cluster.layout_of(*number).layout;
        layout.next.is_none() && layout.current.roles.len() == members
    };
    while !cluster.running().iter().all(is_final) {
        assert!(Instant::now() < deadline, "the ownership change did not finish");
        sleep(Duration::from_secs(1)).await;
    }
}

/// Injects faults at random points of the garbage collection rounds. Returns the number of tombstones removed, summed
/// over all running nodes.
///
/// A run has only one ownership change and one disk rollback. Further ones could replace or roll back every owner that
/// knows of a tombstone's removal.
async fn chaos(simulation: Simulation) -> u64 {
    let mut rng = simulation.rng("gc chaos");
    let conditions = Conditions { loss: rng.random_range(0.0..0.02), ..Conditions::default() };
    // A run simulates about an hour, so most of its CPU time goes to gossip. The `wan` preset sends the least.
    let gossip = Some(Config::wan());
    let setup = Setup { nodes: 4, reap_after: Some(REAP_AFTER), survives_crash: true, gossip, ..Setup::default() };
    let mut cluster = Cluster::start_with(simulation, conditions, setup).await;
    let client = cluster.client(1).await;
    let mut keys = Keys::default();
    keys.churn(&client, &mut rng).await;

    // Node 4 may leave, so it is never the node whose disk is rolled back.
    let rolled_back = rng.random_range(1..=3);
    let mut old_disk = Some(cluster.snapshot(rolled_back));
    keys.churn(&client, &mut rng).await;
    sleep(REAP_AFTER / 2).await;

    let transient = [Fault::Partition, Fault::Pause, Fault::Restart];
    let mut faults: Vec<Fault> = (0..3).map(|_| transient[rng.random_range(0..transient.len())]).collect();
    faults.insert(rng.random_range(0..=3), if rng.random() { Fault::Join } else { Fault::Leave });
    faults.insert(rng.random_range(2..=4), Fault::OldDisk);

    for fault in faults {
        sleep(rng.random_range(Duration::ZERO..REAP_AFTER)).await;
        let running = cluster.running();
        let victim = running[rng.random_range(0..running.len())];
        let longest = if rng.random() { Duration::from_secs(3) } else { 6 * MINUTE };
        let outage = rng.random_range(Duration::ZERO..longest);
        match fault {
            Fault::Partition => cluster.isolate(victim, true),
            Fault::Pause => cluster.pause(victim),
            Fault::Restart => cluster.crash(victim),
            Fault::Join => cluster.start_joining(5).await,
            Fault::Leave => drop(cluster.change_layout(1, Change::Leave { name: node(4) }).await.unwrap()),
            Fault::OldDisk => cluster.crash(rolled_back),
        }

        keys.churn(&client, &mut rng).await;
        sleep(outage).await;
        match fault {
            Fault::Partition => cluster.isolate(victim, false),
            Fault::Pause => cluster.resume(victim),
            Fault::Restart => cluster.restart_node(victim).await,
            Fault::Join => await_layout(&cluster, 5).await,
            Fault::Leave => {
                await_layout(&cluster, 3).await;
                sleep(MINUTE).await;
                cluster.stop(4).await;
            }
            Fault::OldDisk => {
                cluster.start_node_on(rolled_back, old_disk.take()).await;
                caught_up(&cluster, &client, rolled_back).await;
            }
        }

        // Checking the keys reads them, which would repair the replicas. Skip the check after most faults, so that
        // hints and anti-entropy have to do the repair.
        sleep(MINUTE).await;
        if rng.random_bool(0.3) {
            keys.check(&client, &format!("after {fault:?}")).await;
        }
    }

    wait_until_collected(&cluster).await;
    sleep(MINUTE).await;
    keys.check(&client, "after all tombstones were removed").await;

    let mut purged = 0;
    for number in cluster.running() {
        purged += cluster.counter(number, "reaped").await;
    }
    purged
}

#[test]
fn deleted_keys_never_return_under_chaos() {
    let purged = for_each_seed(seeds(1, 2), |seed| simulate(seed, 0.1, chaos));
    assert!(purged.iter().all(|purged| *purged > 0), "a run removed no tombstone: {purged:?}");
}
