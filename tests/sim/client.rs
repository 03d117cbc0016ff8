//! Failover and hedging of the client library under network faults, in virtual time.

use std::time::Duration;

use dynamomini::client::{Client, ClientMetrics, GetOptions, Hedging, PutOptions};
use dynamomini::types::Consistency;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::{Cluster, address};
use crate::network::Conditions;
use crate::steady::{Load, Phases, Report, run};
use crate::world::{Simulation, seeds, simulate};

/// The host number of the client.
const CLIENT: usize = 101;

const CONDITIONS: Conditions = Conditions {
    latency: Duration::from_micros(300),
    jitter: Duration::from_micros(100),
    loss: 0.0,
    duplication: 0.0,
    reordering: 0.0,
    blocked: false,
    burst: Duration::ZERO,
    rate_limit: None,
    bandwidth: None,
};

/// Blocks or unblocks all traffic to and from a node.
fn blackhole(cluster: &Cluster, number: usize, blocked: bool) {
    for other in [1, 2, 3, CLIENT].into_iter().filter(|other| *other != number) {
        let (one, other) = (address(number).ip(), address(other).ip());
        cluster.network.set_both(one, other, |link| link.blocked = blocked);
    }
}

fn assert_report(report: &Report, max_latency: Duration) {
    assert!(report.errors.is_empty(), "{:?}", report.errors);
    assert!(report.mismatches.is_empty(), "{:?}", report.mismatches);
    assert!(
        report.longest.0 <= max_latency,
        "the slowest request took {:?} and was due at {:?}",
        report.longest.0,
        report.longest.1
    );
}

/// A node that stops responding causes no errors and delays no request by more than 100 ms.
#[test]
fn unresponsive_node_causes_no_errors_or_long_delays() {
    for seed in seeds(1, 1) {
        simulate(seed, 0.1, move |simulation: Simulation| async move {
            let cluster = Cluster::start(simulation.clone(), CONDITIONS, 3).await;
            let client = cluster.client(1).await;
            let mut phases = Phases::new();
            let faults = async {
                for (number, seconds) in [(1, 1), (2, 4)] {
                    tokio::time::sleep(Duration::from_millis(1_500)).await;
                    phases.begin(format!("n{number} blackholed for {seconds} s"));
                    blackhole(&cluster, number, true);
                    tokio::time::sleep(Duration::from_secs(seconds)).await;
                    blackhole(&cluster, number, false);
                }
            };
            let load = Load { requests: 1_600, per_second: 200, keys: 200 };
            let (report, ()) = tokio::join!(run(&client, load, "key"), faults);
            println!("seed {seed}: p99 {:?}, longest: {}", report.per_mille(990), report.longest_by_phase(&phases));
            assert_report(&report, Duration::from_millis(100));
            let metrics = client.metrics();
            assert!(metrics.failovers > 0 && metrics.suspicions() > 0, "{metrics:?}");
        });
    }
}

/// Starts a get with read quorum `r` every 5 ms, without waiting for earlier gets. Returns the sorted latencies.
async fn reads(client: &Client, r: Consistency, requests: u32) -> Vec<Duration> {
    let start = Instant::now();
    let read = |number: u32| async move {
        let due = start + Duration::from_millis(5) * number;
        sleep_until(due).await;
        let options = GetOptions { r: Some(r), ..GetOptions::default() };
        let found = client.get_with(format!("read/{}", number % 100), options).await.unwrap();
        assert!(found.single().is_some());
        Instant::now() - due
    };
    let mut latencies = join_all((0..requests).map(read)).await;
    latencies.sort_unstable();
    latencies
}

/// The pattern in which nodes are slowed down by 50 ms.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Slowdown {
    /// Node 3 is always slow.
    Constant,
    /// Each node in turn is slow for 20 ms out of every 750 ms.
    Intermittent,
}

/// Sets the latency of all links to and from a node.
fn set_latency(cluster: &Cluster, number: usize, latency: Duration) {
    for other in [1, 2, 3, CLIENT].into_iter().filter(|other| *other != number) {
        cluster.network.set_both(address(number).ip(), address(other).ip(), |link| link.latency = latency);
    }
}

async fn inject_slowdown(cluster: &Cluster, slowdown: Slowdown) {
    if slowdown == Slowdown::Constant {
        set_latency(cluster, 3, CONDITIONS.latency + Duration::from_millis(25));
        std::future::pending::<()>().await;
    }
    for number in (1..=3).cycle() {
        sleep(Duration::from_millis(230)).await;
        set_latency(cluster, number, CONDITIONS.latency + Duration::from_millis(50));
        sleep(Duration::from_millis(20)).await;
        set_latency(cluster, number, CONDITIONS.latency);
    }
}

/// Runs 4,000 gets while nodes are slow. Returns the median, p99 and maximum latency, and the client's metrics.
fn measure(seed: u64, slowdown: Slowdown, r: u8, hedging: Option<Hedging>) -> ([Duration; 3], ClientMetrics) {
    simulate(seed, 0.1, move |simulation: Simulation| async move {
        const REQUESTS: u32 = 4_000;
        let cluster = Cluster::start(simulation.clone(), CONDITIONS, 3).await;
        let client = cluster.client_with(1, hedging).await;
        for number in 0..100 {
            let write_all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
            client.put(format!("read/{number}"), "value", write_all).await.unwrap();
        }
        // Warm up the latency estimates while no node is slow.
        reads(&client, Consistency::Count(r), 500).await;
        let before = client.metrics();
        let measured = async {
            let latencies = reads(&client, Consistency::Count(r), REQUESTS).await;
            let quantile = |per_mille: usize| latencies[(latencies.len() - 1) * per_mille / 1_000];
            let after = client.metrics();
            let metrics = ClientMetrics {
                hedges: after.hedges - before.hedges,
                failovers: after.failovers - before.failovers,
                attempts: after.attempts - before.attempts,
                ..after
            };
            ([quantile(500), quantile(990), quantile(1_000)], metrics)
        };
        tokio::select! {
            biased;
            measured = measured => measured,
            () = inject_slowdown(&cluster, slowdown) => unreachable!("the slowdown never ends"),
        }
    })
}

/// Runs the scenario with and without hedging, and returns both p99 latencies.
fn compare_hedging(seed: u64, slowdown: Slowdown, r: u8) -> [Duration; 2] {
    let (with, metrics) = measure(seed, slowdown, r, Some(Hedging::default()));
    let (without, unhedged_metrics) = measure(seed, slowdown, r, None);
    let [p50, p99, longest] = with;
    println!(
        "seed {seed}, R={r} {slowdown:?}: p50 {p50:?}, p99 {p99:?}, longest {longest:?}, {} hedges, {} failovers, {} attempts; without hedging {without:?}",
        metrics.hedges, metrics.failovers, metrics.attempts
    );
    let extra = metrics.hedges + metrics.failovers;
    assert_eq!((unhedged_metrics.hedges, unhedged_metrics.failovers), (0, 0));
    assert!(extra <= 450, "hedges and failovers exceed 10% of the requests plus the burst allowance: {extra}");
    assert!(slowdown != Slowdown::Constant || extra < 100, "{extra}");
    [p99, without[1]]
}

fn assert_hedging_helps(seeds: std::ops::RangeInclusive<u64>, r: u8) {
    for seed in seeds {
        let [with, without] = compare_hedging(seed, Slowdown::Intermittent, r);
        assert!(without > Duration::from_millis(50) && with * 4 < without * 3, "seed {seed}: {with:?} {without:?}");
    }
}

#[test]
fn constantly_slow_node_is_avoided() {
    for r in [1, 2] {
        assert!(compare_hedging(4, Slowdown::Constant, r)[0] < Duration::from_millis(25));
    }
}

#[test]
fn intermittently_slow_node_is_hedged() {
    assert_hedging_helps(1..=2, 1);
    assert_hedging_helps(1..=2, 2);
}

/// The figures are in virtual time, so they are the same on every machine.
#[test]
#[ignore = "prints figures"]
fn measure_slow_nodes() {
    constantly_slow_node_is_avoided();
    assert_hedging_helps(1..=8, 1);
    assert_hedging_helps(1..=8, 2);
}
