//! Hinted handoff. A hint survives failed deliveries and is only deleted once the owner has the record. When a node has
//! too many hints, it does not reject writes. Instead, it marks whole partitions for delivery to the owner. Like a
//! hint, such a mark is kept until the data has been delivered.

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini::client::{Client, GetOptions, PutOptions};
use dynamomini::types::{Bucket, Consistency, NodeName};
use dynamomini_model::hash::ClusterHash;
use dynamomini_placement::layout::Change;
use dynamomini_placement::view::ClusterView;
use dynamomini_storage::{DiskFaults, Durability, Mutation, StorageKey};
use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup};
use crate::network::Conditions;
use crate::replicas::{CONVERGENCE_TIMEOUT, converged, difference_for_view};
use crate::world::{Simulation, seeds, simulate};

const KEYS: u64 = 40;
const DOWN_NODE: usize = 3;

/// Returns the number of hints and of marked partitions on the nodes other than `DOWN_NODE`.
async fn hints_and_marks(cluster: &Cluster, client: &Client) -> (u64, u64) {
    let (mut hint_count, mut marked) = (0, 0);
    for number in (1..=3).filter(|number| *number != DOWN_NODE) {
        let status = cluster.status(client, number).await;
        hint_count += status.hints;
        marked += status.hints_for.iter().map(|hints| hints.marked).sum::<u64>();
    }
    (hint_count, marked)
}

async fn hint_count(cluster: &Cluster, client: &Client) -> u64 {
    hints_and_marks(cluster, client).await.0
}

/// Counts the records on the disk of `DOWN_NODE`.
fn arrived(cluster: &Cluster) -> u64 {
    let storage_keys = cluster.host(DOWN_NODE).disk.storage_keys();
    storage_keys.iter().filter(|storage_key| storage_key.bucket != Bucket::SYSTEM).count() as u64
}

#[test]
fn hint_is_kept_until_owner_stores_record() {
    simulate(2_900, 0.1, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let cluster = Cluster::start_with(simulation.clone(), Conditions::default(), setup).await;
        let client = cluster.client(1).await;
        cluster.isolate(DOWN_NODE, true);
        for number in 0..KEYS {
            let key = format!("key{number}");
            while client.put(key.clone(), "value", PutOptions::default()).await.is_err() {}
        }
        // The node reconnects with a full disk.
        cluster.host(DOWN_NODE).disk.set_faults(DiskFaults { full: true, ..DiskFaults::default() });
        cluster.isolate(DOWN_NODE, false);
        for _ in 0..20 {
            sleep(Duration::from_secs(1)).await;
            let (hints, arrived) = (hint_count(&cluster, &client).await, arrived(&cluster));
            assert!(hints + arrived >= KEYS, "{hints} hints are left, and {arrived} of {KEYS} records have arrived");
        }
        cluster.host(DOWN_NODE).disk.set_faults(DiskFaults::default());
        let deadline = simulation.elapsed() + Duration::from_secs(60);
        while hint_count(&cluster, &client).await > 0 || arrived(&cluster) < KEYS {
            assert!(simulation.elapsed() < deadline, "the hints were not delivered");
            sleep(Duration::from_millis(100)).await;
        }
    });
}

#[test]
fn full_store_is_rarely_sent_a_record_that_it_has_rejected() {
    const VALUE_BYTES: usize = 500_000;
    simulate(2_910, 0.0, |simulation| async move {
        let durability = Some(Durability::EveryBatch);
        let setup = Setup { nodes: 3, durability, log_file_bytes: Some(12_288), ..Setup::default() };
        let cluster = Cluster::start_with(simulation.clone(), Conditions::default(), setup).await;
        let client = cluster.pinned(1, 1).await;
        cluster.host(DOWN_NODE).disk.set_faults(DiskFaults { full: true, ..DiskFaults::default() });
        let mut value = vec![0_u8; VALUE_BYTES];
        simulation.rng("value").fill(&mut value[..]);
        client.put("large", value, PutOptions::default()).await.unwrap();

        // Each owner tries anti-entropy once during this time.
        sleep(Duration::from_secs(50)).await;
        let received = async || cluster.metric(DOWN_NODE, "dynamomini_net_received_bytes_total").await;
        let before = received().await;
        sleep(Duration::from_secs(60)).await;
        let bytes = received().await - before;
        assert!(bytes < 2.0 * VALUE_BYTES as f64, "{bytes} bytes are more than one retry of the hint");
        assert_eq!(arrived(&cluster), 0);

        cluster.host(DOWN_NODE).disk.set_faults(DiskFaults::default());
        let deadline = simulation.elapsed() + Duration::from_secs(15);
        while arrived(&cluster) == 0 {
            assert!(simulation.elapsed() < deadline, "the record was not delivered");
            sleep(Duration::from_millis(100)).await;
        }
    });
}

#[test]
fn fallback_node_hands_off_record_after_losing_hint() {
    simulate(2_950, 0.1, |simulation| async move {
        let setup = Setup { nodes: 4, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let cluster = Cluster::start_with(simulation.clone(), Conditions::default(), setup).await;
        let client = cluster.client(1).await;
        cluster.isolate(DOWN_NODE, true);
        let write_all = PutOptions { w: Some(Consistency::All), sloppy: Some(true), ..PutOptions::default() };
        for number in 0..KEYS {
            while client.put(format!("key{number}"), "value", write_all.clone()).await.is_err() {}
        }

        let target_prefix = ClusterHash::node_id(&NodeName::new(format!("n{DOWN_NODE}")).unwrap()).0.to_be_bytes();
        let engine = &cluster.engines()[&1];
        let hints = engine.scan(Bucket::SYSTEM, &target_prefix, None, 1_000, usize::MAX).await.unwrap().items;
        assert!(!hints.is_empty(), "n1 was never a fallback node");
        let delete = |(key, _)| Mutation::Delete { slot: StorageKey { bucket: Bucket::SYSTEM, key } };
        engine.write(engine.epoch(), hints.into_iter().map(delete).collect()).await.unwrap();
        engine.renew_epoch(engine.epoch(), "it lost its hints").await.unwrap();

        cluster.isolate(DOWN_NODE, false);
        converged(&cluster).await;
    });
}

#[test]
fn status_reports_marks_until_they_are_delivered() {
    for hints_max in [0, 5] {
        simulate(2_901, 0.1, move |simulation| async move {
            let setup = Setup {
                nodes: 3,
                durability: Some(Durability::EveryBatch),
                hints_max: Some(hints_max),
                ..Setup::default()
            };
            let cluster = Cluster::start_with(simulation.clone(), Conditions::default(), setup).await;
            let client = cluster.client(1).await;
            cluster.isolate(DOWN_NODE, true);
            for number in 0..KEYS {
                let key = format!("key{number}");
                while client.put(key.clone(), "value", PutOptions::default()).await.is_err() {}
            }
            sleep(Duration::from_secs(5)).await;
            let (hints, marked) = hints_and_marks(&cluster, &client).await;
            assert!(hints <= 2 * hints_max && marked > 0, "{hints} hints, {marked} marks");
            cluster.isolate(DOWN_NODE, false);
            let deadline = simulation.elapsed() + Duration::from_secs(60);
            while hints_and_marks(&cluster, &client).await != (0, 0) {
                assert!(simulation.elapsed() < deadline, "the marked partitions were not delivered");
                sleep(Duration::from_millis(20)).await;
            }
            assert_eq!(arrived(&cluster), KEYS, "records are missing although no hints or marks are left");
        });
    }
}

/// The nodes that the network partition makes unreachable. Clients use only the `NEAR` nodes. For some keys, all owners
/// are `FAR` nodes.
const FAR: [usize; 3] = [4, 5, 6];
const NEAR: [usize; 3] = [1, 2, 3];
const OVERFLOW_KEYS: u64 = 30;

/// Overwrites every key through the near nodes, and records the acknowledged values.
async fn write(clients: &[Client], rng: &mut StdRng, round: u64, acknowledged: &mut BTreeMap<String, String>) {
    for number in 0..OVERFLOW_KEYS {
        let (key, client) = (format!("key{number}"), &clients[rng.random_range(0..clients.len())]);
        let value = format!("{number} in round {round}");
        let read =
            client.get_with(key.clone(), GetOptions { r: Some(Consistency::One), ..GetOptions::default() }).await;
        let options = read.map_or_else(|_| PutOptions::default(), |read| PutOptions::after(&read.context));
        let mut attempts = 0;
        while let Err(error) = client.put(key.clone(), value.clone(), options.clone()).await {
            attempts += 1;
            assert!(attempts < 30 && !error.to_string().contains("hint"), "{key}: {error}");
            sleep(Duration::from_millis(500)).await;
        }
        acknowledged.insert(key, value);
    }
}

/// Kills a node or cuts its power, and then restarts it.
async fn crash_and_restart(cluster: &mut Cluster, rng: &mut StdRng, number: usize, on_disk: bool) {
    if !on_disk || rng.random_bool(0.5) {
        cluster.crash(number);
    } else {
        cluster.power_cut(number);
    }
    sleep(Duration::from_millis(rng.random_range(0..2_000))).await;
    cluster.restart_node(number).await;
}

/// Completes an ownership change. Afterwards, a node may hold records of a partition that it does not own. The node
/// must then determine whether it stored those records as a fallback node or as an owner.
async fn change_owners(cluster: &Cluster) {
    cluster.change_layout(1, Change::Weight { name: "n1".parse().unwrap(), weight: 150 }).await.unwrap();
    let is_complete = |number: &usize| {
        let layout = cluster.layout_of(*number).layout;
        layout.version > 0 && layout.next.is_none()
    };
    while !cluster.running().iter().all(is_complete) {
        sleep(Duration::from_millis(500)).await;
    }
    sleep(Duration::from_secs(30)).await;
}

/// Waits until the replicas have converged according to the current layout.
async fn converged_by_layout(cluster: &Cluster) {
    let deadline = cluster.simulation.elapsed() + CONVERGENCE_TIMEOUT;
    let view = ClusterView::new(cluster.info.with_layout(cluster.layout_of(1).layout)).unwrap();
    while let Some(difference) = difference_for_view(cluster, &view).await {
        assert!(cluster.simulation.elapsed() < deadline, "no convergence after {CONVERGENCE_TIMEOUT:?}: {difference}");
        sleep(Duration::from_secs(1)).await;
    }
}

/// Half of the cluster is partitioned away, and the limit on hints is so low that fallback nodes must mark whole
/// partitions for delivery. Fallback nodes are killed while they hold such marks and while they deliver the marked
/// partitions. Some seeds change ownership first.
async fn overflow_scenario(simulation: Simulation) {
    let mut rng = simulation.rng("hints");
    let hints_max = Some(rng.random_range(0..4));
    // The runs with memory storage set `survives_crash`, which preserves both the records and the layout. Only those
    // runs change ownership.
    let on_disk = rng.random_bool(0.5);
    let durability = on_disk.then_some(Durability::EveryBatch);
    let setup = Setup { nodes: 6, durability, survives_crash: !on_disk, hints_max, ..Setup::default() };
    let conditions = Conditions { loss: rng.random_range(0.0..0.02), ..Conditions::default() };
    let mut cluster = Cluster::start_with(simulation.clone(), conditions, setup).await;
    let mut clients = Vec::new();
    for number in NEAR {
        clients.push(cluster.pinned(number, number).await);
    }
    if !on_disk {
        change_owners(&cluster).await;
    }
    cluster.partition(&NEAR, &FAR, true);
    sleep(Duration::from_secs(5)).await;
    let mut acknowledged = BTreeMap::new();
    for round in 0..3 {
        write(&clients, &mut rng, round, &mut acknowledged).await;
        let victim = NEAR[rng.random_range(0..NEAR.len())];
        crash_and_restart(&mut cluster, &mut rng, victim, on_disk).await;
        sleep(Duration::from_secs(5)).await;
    }
    let mut marked = 0;
    for (client, number) in clients.iter().zip(NEAR) {
        let status = cluster.status(client, number).await;
        marked += status.hints_for.iter().map(|hints| hints.marked).sum::<u64>();
    }
    assert!(marked > 0, "no partition was marked");
    // Reconnect one `FAR` node first and the other two later. After each step, kill `NEAR` nodes while they deliver
    // their data.
    for reconnected in [&FAR[..1], &FAR[1..]] {
        cluster.partition(&NEAR, reconnected, false);
        for _ in 0..2 {
            sleep(Duration::from_millis(rng.random_range(0..8_000))).await;
            let victim = NEAR[rng.random_range(0..NEAR.len())];
            crash_and_restart(&mut cluster, &mut rng, victim, on_disk).await;
        }
    }
    converged_by_layout(&cluster).await;
    for (key, value) in acknowledged {
        let options = GetOptions { r: Some(Consistency::Quorum), ..GetOptions::default() };
        let read = clients[0].get_with(key.clone(), options).await.unwrap();
        assert!(read.siblings.iter().any(|sibling| sibling.value == value.as_bytes()), "{key} has lost {value:?}");
    }
}

#[test]
fn hint_overflow_neither_rejects_nor_loses_writes() {
    for seed in seeds(2_910, 4) {
        simulate(seed, 0.1, overflow_scenario);
    }
}

#[test]
fn renewed_hints_do_not_affect_key_count() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = cluster.pinned(1, 1).await;
        client.set("key 0", "value").await.unwrap();
        cluster.stop(3).await;
        for round in 0..50 {
            client.set(format!("key {}", round % 5), "value").await.unwrap();
        }

        let status = cluster.status(&client, 1).await;
        assert!(status.keys == 5 && status.hints >= 5, "{} keys, {} hints", status.keys, status.hints);
    });
}

/// On a slow network, the latency of the writes keeps normal background work at its minimum share of the time. That
/// share would allow one page of hints every two seconds.
#[test]
fn hints_are_delivered_promptly_under_load() {
    const MISSED: u64 = 3_000;
    simulate(9, 0.1, |simulation: Simulation| async move {
        let conditions = Conditions { latency: Duration::from_millis(50), ..Conditions::default() };
        let cluster = Cluster::start(simulation, conditions, 3).await;
        let client = cluster.pinned(1, 1).await;
        cluster.isolate(DOWN_NODE, true);
        sleep(Duration::from_secs(20)).await;
        for batch in 0..MISSED / 250 {
            let put = |number| client.put(format!("missed {batch} {number}"), "value", PutOptions::default());
            join_all((0..250).map(put)).await.into_iter().for_each(|put| drop(put.unwrap()));
        }

        cluster.isolate(DOWN_NODE, false);
        let deadline = Instant::now() + Duration::from_secs(120);
        let mut first_delivery = None;
        for number in 0.. {
            client.put(format!("load {number}"), "value", PutOptions::default()).await.unwrap();
            let delivered = cluster.counter(1, "hints_delivered").await;
            if delivered >= MISSED {
                break;
            }
            first_delivery = first_delivery.or((delivered > 0).then(Instant::now));
            assert!(Instant::now() < deadline, "only {delivered} hints were delivered");
        }

        let elapsed = first_delivery.unwrap().elapsed();
        assert!(elapsed < Duration::from_secs(10), "delivering {MISSED} hints took {elapsed:?}");
    });
}
