//! On a long link, a command of an atomic namespace waits for no earlier bundle, and a connection's commands stay in order.

use std::time::Duration;

use dynamomini::types::Namespace;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use futures_util::future::{join, join_all, join3};
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::multiplexed::{Load, check_order};
use crate::network::Conditions;
use crate::world::{Simulation, for_each_seed, seeds, simulate};

const ROUND_TRIP: Duration = Duration::from_millis(50);
/// The average time between two commands.
const INTERVAL: Duration = Duration::from_millis(5);

/// Starts three nodes. Returns them with the node of the sequencer and another node.
async fn start(simulation: Simulation) -> (Cluster, usize, usize) {
    let conditions = Conditions { latency: ROUND_TRIP / 2, ..Conditions::default() };
    let setup = Setup { nodes: 3, atomic: [Namespace::default()].into(), survives_crash: true, ..Setup::default() };
    let cluster = Cluster::start_with(simulation, conditions, setup).await;
    sleep(Duration::from_secs(10)).await;
    for node in 1..=3 {
        assert!(!cluster.listeners.connection(node).call("INCR counter").await.is_error());
    }
    let batches = join_all((1..=3).map(|node| cluster.counter(node, "atomic_batches"))).await;
    let sequencer = (1..=3).max_by_key(|node| batches[node - 1]).unwrap();
    (cluster, sequencer, sequencer % 3 + 1)
}

fn set_loss(cluster: &Cluster, loss: f64) {
    for node in 1..=3 {
        cluster.network.set_both(address(node).ip(), address(node % 3 + 1).ip(), |link| link.loss = loss);
    }
}

/// Returns the median and the 99th percentile in round trips.
fn percentiles(mut latencies: Vec<Duration>) -> [f64; 2] {
    latencies.sort_unstable();
    [50, 99].map(|percent| latencies[latencies.len() * percent / 100].div_duration_f64(ROUND_TRIP))
}

/// Runs a command with a value of 1 KiB on new keys at a steady rate, each on a connection of its own. Returns the latencies.
async fn write_steadily(cluster: &Cluster, node: usize, command: &str, count: u32) -> Vec<Duration> {
    let prefix = cluster.simulation.elapsed().as_millis();
    let mut rng = cluster.simulation.rng("values");
    let writes = (0..count).map(|index| {
        let value: String = (0..1024).map(|_| rng.random_range('a'..='z')).collect();
        async move {
            sleep(INTERVAL * index).await;
            let started = Instant::now();
            let reply = cluster.listeners.connection(node).call(&format!("{command} {prefix}:{index} {value}")).await;
            assert!(!reply.is_error(), "{reply}");
            started.elapsed()
        }
    });
    join_all(writes).await
}

fn multiplexed(log: &str, commands: usize, write_share: f64) -> Load<'_> {
    Load { log, counter: "counter", commands, interval: INTERVAL, write_share, patience: Duration::from_secs(20) }
}

#[test]
fn write_waits_for_no_earlier_bundle() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, sequencer, other) = start(simulation).await;
        // Unlike `SET`, `APPEND` must read its key.
        for (node, command, median_max) in [(other, "SET", 2.7), (other, "APPEND", 2.7), (sequencer, "SET", 1.7)] {
            let [median, tail] = percentiles(write_steadily(&cluster, node, command, 600).await);
            println!("{command} at node {node} takes {median:.2} and {tail:.2} round trips");
            assert!(median <= median_max, "{command} at node {node} takes {median} round trips");
        }
    });
}

#[test]
fn lossy_link_adds_few_round_trips() {
    for_each_seed(seeds(1, 2), |seed| {
        simulate(seed, 0.0, move |simulation| async move {
            let (cluster, sequencer, other) = start(simulation).await;
            set_loss(&cluster, 0.2);
            // The connections need a few seconds to tell the loss from congestion.
            write_steadily(&cluster, other, "SET", 1_000).await;
            let before = cluster.network.sent_between(address(sequencer).ip(), address(other).ip());
            let [median, tail] = percentiles(write_steadily(&cluster, other, "SET", 2_000).await);
            let sent = cluster.network.sent_between(address(sequencer).ip(), address(other).ip()) - before;
            println!(
                "seed {seed}: writes take {median:.2} and {tail:.2} round trips, and {} bytes to an owner",
                sent / 2_000
            );
            assert!(tail <= 6.0, "the 99th percentile is {tail} round trips");
        });
    });
}

#[test]
fn multiplexed_connection_waits_for_no_earlier_bundle() {
    simulate(1, 0.0, |simulation| async move {
        let (cluster, _, other) = start(simulation).await;
        for (log, write_share) in [("warm-up", 0.5), ("reads", 0.0), ("mixed", 0.2), ("writes", 1.0)] {
            let mut rng = cluster.simulation.rng(log);
            let calls = multiplexed(log, 400, write_share).run(cluster.listeners.connection(other), &mut rng).await;
            check_order(&calls).unwrap();
            let [median, tail] = percentiles(calls.into_iter().map(|call| call.reply.unwrap().1).collect());
            println!("{log}: commands take {median:.2} and {tail:.2} round trips");
            assert!(log == "warm-up" || median <= 2.7, "{log}: commands take {median} round trips");
        }
    });
}

#[test]
fn multiplexed_commands_stay_in_order_despite_faults() {
    let reached = for_each_seed(seeds(1, 30), |seed| {
        simulate(seed, 0.1, move |simulation| async move {
            let (cluster, sequencer, other) = start(simulation).await;
            set_loss(&cluster, 0.05);
            let mut rng = cluster.simulation.rng("faults");
            let faults = async {
                // Replies get lost while the sequencer keeps running the bundles.
                let (from, to) = (address(sequencer).ip(), address(other).ip());
                sleep(Duration::from_millis(rng.random_range(300..600))).await;
                cluster.network.set(from, to, |link| link.blocked = true);
                sleep(Duration::from_millis(rng.random_range(0..150))).await;
                cluster.isolate(sequencer, seed % 2 == 0);
                cluster.network.set(from, to, |link| link.blocked = true);
                sleep(Duration::from_millis(rng.random_range(500..1_000))).await;
                cluster.isolate(sequencer, false);
            };
            let increments = async {
                let mut connection = cluster.listeners.connection(other % 3 + 1);
                for _ in 0..20 {
                    connection.call("INCR counter").await;
                }
            };
            let stream = async |log: &str, write_share| {
                let mut rng = cluster.simulation.rng(log);
                let calls = multiplexed(log, 400, write_share).run(cluster.listeners.connection(other), &mut rng).await;
                for (reply, _) in calls.iter().map(|call| call.reply.as_ref().unwrap()) {
                    assert!(!reply.is_error(), "{reply}");
                }
                check_order(&calls).unwrap();
            };
            let write_share = [0.0, 0.02, 0.3][usize::try_from(seed % 3).unwrap()];
            join3(faults, increments, join(stream("one", write_share), stream("two", write_share))).await;
            coverage::take()
        })
    });
    for branch in [Branch::AtomicChainBroken, Branch::AtomicReadsRepeated, Branch::AtomicPredecessorRecorded] {
        assert!(
            reached.iter().flatten().any(|(other, count)| *other == branch && *count > 0),
            "no seed reached {branch:?}"
        );
    }
}
