//! A Redis server that evicts records costs only its own copies, also at the sequencer of an atomic namespace.

use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_common::knobs::Knob;
use dynamomini_storage::{DiskFaults, Durability};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup};
use crate::fixtures::atomic::{fill, run};
use crate::network::Conditions;
use crate::world::{Simulation, simulate};

const KEYS: usize = 100;
/// The time within which a node notices its server's policy, and the owners replace it as the sequencer.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a cluster whose sequencer caches nothing, and has compared its store with the others. Every key is 1000.
async fn start(simulation: Simulation) -> Cluster {
    Knob::SequencerCache.shrink(1 << 20);
    let setup = Setup {
        nodes: 3,
        atomic: [Namespace::default()].into(),
        durability: Some(Durability::EveryBatch),
        uses_server: true,
        ..Setup::default()
    };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    // The nodes need this long to connect to each other.
    sleep(Duration::from_secs(10)).await;
    let client = &mut cluster.listeners.connection(1);
    fill(client, "MSET", "k{} 1000", KEYS).await;
    for key in 0..10 {
        sleep(Duration::from_millis(300)).await;
        assert_eq!(run(client, &format!("GET k{key}")).await, r#""1000""#);
    }
    cluster
}

/// Reads a key, and returns the last node that has run a batch meanwhile.
async fn find_sequencer(cluster: &Cluster) -> usize {
    let mut before = Vec::new();
    for node in cluster.running() {
        before.push((node, cluster.counter(node, "atomic_batches").await));
    }
    assert_eq!(run(&mut cluster.listeners.connection(1), "GET k0").await, r#""1000""#);
    let mut sequencer = None;
    for (node, batches) in before {
        if cluster.counter(node, "atomic_batches").await > batches {
            sequencer = Some(node);
        }
    }
    sequencer.unwrap()
}

/// Gives a node's server an eviction policy, under which it has enough memory.
fn set_eviction_policy(cluster: &Cluster, node: usize) {
    cluster.host(node).disk.set_faults(DiskFaults { evicts_until: Some(Instant::now()), ..DiskFaults::default() });
}

async fn increment_all(cluster: &Cluster, node: usize) {
    let client = &mut cluster.listeners.connection(node);
    for key in 0..KEYS {
        assert_eq!(run(client, &format!("INCR k{key}")).await, "1001", "k{key}");
    }
}

#[test]
fn unnoticed_eviction_resets_no_counter() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let sequencer = find_sequencer(&cluster).await;
        cluster.host(sequencer).disk.evict_from_server();
        increment_all(&cluster, sequencer % 3 + 1).await;
    });
}

#[test]
fn sequencer_that_may_lose_data_resigns() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let first = find_sequencer(&cluster).await;
        set_eviction_policy(&cluster, first);
        let began = Instant::now();
        while find_sequencer(&cluster).await == first {
            assert!(began.elapsed() < RESIGN_TIMEOUT, "n{first} is still the sequencer");
            sleep(Duration::from_millis(100)).await;
        }
        increment_all(&cluster, first).await;
    });
}

#[test]
fn sequencer_stays_if_all_owners_may_lose_data() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        for node in cluster.running() {
            set_eviction_policy(&cluster, node);
        }
        // The nodes notice the policy at different times.
        sleep(RESIGN_TIMEOUT).await;
        let first = find_sequencer(&cluster).await;
        increment_all(&cluster, first).await;
        assert_eq!(run(&mut cluster.listeners.connection(1), "SET k0 1000").await, "OK");
        assert_eq!(find_sequencer(&cluster).await, first);
    });
}
