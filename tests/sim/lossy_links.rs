//! Clusters whose links lose a fifth of the packets in each direction, at the load of the manual's loss table.

use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini::client::Client;
use dynamomini::types::Namespace;
use dynamomini_doctor as doctor;
use dynamomini_doctor::{Kind, QueryResult};
use dynamomini_node::Timeouts;
use dynamomini_transport::TransportSettings;
use dynamomini_wire::examine::ReportScope;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address, node};
use crate::network::Conditions;
use crate::world::{EPOCH_MS, Simulation, simulate};
use crate::{layouts, replicas};

const LOSS: f64 = 0.2;
const KEYS: u32 = 1_000;
/// The host of the client.
const CLIENT: usize = 101;

async fn start(simulation: Simulation, rtt: Duration, setup: Setup) -> Cluster {
    let setup = Setup {
        nodes: 3,
        last_write_wins: true,
        transport: Some(TransportSettings::default()),
        replica_timeout: Some(Timeouts::default().replica),
        ..setup
    };
    let cluster =
        Cluster::start_with(simulation, Conditions { latency: rtt / 2, ..Conditions::default() }, setup).await;
    sleep(Duration::from_secs(5)).await;
    cluster
}

/// Sets the loss between all of these hosts.
fn set_loss(cluster: &Cluster, hosts: &[usize], loss: f64) {
    for from in hosts {
        for to in hosts {
            cluster.network.set(address(*from).ip(), address(*to).ip(), |link| link.loss = loss);
        }
    }
}

/// Connects a client that is next to node 1.
async fn local_client(cluster: &Cluster) -> Client {
    cluster.network.set_both(address(CLIENT).ip(), address(1).ip(), |link| link.latency = Duration::ZERO);
    cluster.pinned(1, 1).await
}

#[derive(Debug, Clone, Copy)]
enum Operation {
    Write,
    Read,
}

/// Runs 200 operations per second with values of 1 KiB, all of which must succeed. Returns the p99 of their latency.
async fn load(client: &Client, operation: Operation, seconds: u32) -> Duration {
    let run = async |index: u32| {
        sleep(Duration::from_millis(5) * index).await;
        let key = format!("key{}", index % KEYS);
        let started = Instant::now();
        match operation {
            Operation::Write => drop(client.set(key, vec![1; 1_024]).await.unwrap()),
            Operation::Read => drop(client.get(key).await.unwrap()),
        }
        started.elapsed()
    };
    let mut latencies = join_all((0..200 * seconds).map(run)).await;
    latencies.sort();
    latencies[latencies.len() * 99 / 100]
}

/// Runs writes and reads from the moment at which the loss begins. Returns their p99 after a warm-up, in round trips.
async fn measure(client: &Client, rtt: Duration) -> [f64; 2] {
    load(client, Operation::Write, 5).await;
    let write = load(client, Operation::Write, 8).await;
    let read = load(client, Operation::Read, 8).await;
    let p99 = [write, read].map(|latency| latency.div_duration_f64(rtt));
    println!("the p99 of writes and reads is {p99:.2?} round trips of {rtt:?}");
    p99
}

#[test]
fn ordinary_namespace_stays_fast() {
    for (milliseconds, loss, round_trips_max) in [(50, 0.1, 1.3), (50, LOSS, 2.5), (150, LOSS, 2.5)] {
        simulate(1, 0.0, move |simulation| async move {
            let rtt = Duration::from_millis(milliseconds);
            let cluster = start(simulation, rtt, Setup::default()).await;
            let client = local_client(&cluster).await;
            set_loss(&cluster, &[1, 2, 3], loss);
            let p99 = measure(&client, rtt).await;
            assert!(p99.iter().all(|p99| *p99 < round_trips_max), "{p99:?} at a loss of {loss}");
        });
    }
}

#[test]
fn writes_stay_fast_with_bursts_of_loss() {
    simulate(6, 0.0, |simulation| async move {
        let rtt = Duration::from_millis(50);
        let cluster = start(simulation, rtt, Setup::default()).await;
        let client = local_client(&cluster).await;
        for (one, other) in [(1, 2), (1, 3), (2, 3)] {
            cluster.network.set_both(address(one).ip(), address(other).ip(), |link| {
                link.loss = 0.1;
                link.burst = Duration::from_millis(10);
            });
        }
        load(&client, Operation::Write, 5).await;
        let p99 = load(&client, Operation::Write, 10).await.div_duration_f64(rtt);
        println!("the p99 is {p99:.2} round trips");
        assert!(p99 < 3.0, "{p99}");
    });
}

#[test]
fn atomic_namespace_fails_no_request() {
    simulate(2, 0.0, |simulation| async move {
        let rtt = Duration::from_millis(50);
        let setup = Setup { atomic: [Namespace::default()].into(), survives_crash: true, ..Setup::default() };
        let cluster = start(simulation, rtt, setup).await;
        let client = local_client(&cluster).await;
        set_loss(&cluster, &[1, 2, 3], LOSS);
        measure(&client, rtt).await;
    });
}

#[test]
fn client_behind_a_lossy_link_fails_no_request() {
    simulate(3, 0.0, |simulation| async move {
        let rtt = Duration::from_millis(50);
        let cluster = start(simulation, rtt, Setup::default()).await;
        let client = cluster.client(1).await;
        set_loss(&cluster, &[1, 2, 3, CLIENT], LOSS);
        measure(&client, rtt).await;
    });
}

#[test]
fn hints_anti_entropy_and_a_join_finish() {
    simulate(4, 0.0, |simulation| async move {
        let setup = Setup { survives_crash: true, ..Setup::default() };
        let mut cluster = start(simulation, Duration::from_millis(50), setup).await;
        let client = local_client(&cluster).await;
        set_loss(&cluster, &[1, 2, 3, 4], LOSS);

        cluster.crash(3);
        load(&client, Operation::Write, 5).await;
        assert!(cluster.status(&client, 1).await.hints > 0);
        cluster.restart_node(3).await;
        replicas::converged(&cluster).await;

        // The node starts without its data, so only anti-entropy can refill it.
        cluster.crash(2);
        cluster.start_node(2).await;
        replicas::converged(&cluster).await;

        cluster.start_joining(4).await;
        let deadline = Instant::now() + Duration::from_secs(120);
        while cluster.node(1).local().view().members().len() < 4 {
            assert!(Instant::now() < deadline, "n4 has not joined");
            sleep(Duration::from_millis(100)).await;
        }
        layouts::wait_until_stable(&cluster).await;
        layouts::converged(&cluster).await;
    });
}

/// Returns the summaries of the findings about lossy links.
async fn loss_findings(cluster: &Cluster, admin: &Client) -> BTreeSet<String> {
    let mut queries = Vec::new();
    for number in cluster.running() {
        let node = node(number);
        let report = admin.report(&node, ReportScope::Health).await.unwrap();
        queries.push(QueryResult { node, report: Ok(report), at_ms: EPOCH_MS, uncertainty_ms: 0, process: None });
    }
    let findings = doctor::diagnose(&cluster.node(1).local().view(), &queries).findings;
    findings.into_iter().filter(|finding| finding.kind == Kind::PacketLoss).map(|finding| finding.summary).collect()
}

#[test]
fn loss_is_reported_with_its_rate_and_direction() {
    simulate(5, 0.0, |simulation| async move {
        let cluster = start(simulation, Duration::from_millis(50), Setup::default()).await;
        let client = local_client(&cluster).await;
        let admin = cluster.client(2).await;
        cluster.network.set(address(1).ip(), address(3).ip(), |link| link.loss = LOSS);
        load(&client, Operation::Write, 15).await;
        assert!(cluster.metric(1, "dynamomini_net_duplicated_bytes_total").await > 0.0);
        let loss = cluster.metric_sum(1, "dynamomini_peer_loss_ratio").await;
        assert!((0.15..0.25).contains(&loss), "{loss}");
        assert_eq!(loss_findings(&cluster, &admin).await, ["the link from n1 to n3 loses packets".to_owned()].into());

        set_loss(&cluster, &[1, 3], 0.0);
        sleep(Duration::from_secs(30)).await;
        assert_eq!(loss_findings(&cluster, &admin).await, BTreeSet::new());
    });
}
