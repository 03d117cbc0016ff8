//! The figures that the status page and `top` show.

use std::time::Duration;

use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::Namespace;
use dynamomini_wire::examine::{RequestCounts, TrafficInterval};
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup, node, second_namespace};
use crate::network::Conditions;
use crate::world::{Simulation, simulate};

/// The time after which an overview is sure to include all earlier requests.
const SETTLE_TIME: Duration = Duration::from_secs(60);

/// Starts five nodes, of which three own each key.
async fn start(simulation: Simulation, is_atomic: bool) -> Cluster {
    let atomic = is_atomic.then(Namespace::default).into_iter().collect();
    let setup = Setup { nodes: 5, copies: Some(3), atomic, ..Setup::default() };
    Cluster::start_with(simulation, Conditions::default(), setup).await
}

/// Returns the latency samples and the requests in the charts of a node, which cover all members.
async fn charted(cluster: &Cluster, number: usize) -> TrafficInterval {
    sleep(SETTLE_TIME).await;
    let mut sum = TrafficInterval::default();
    for interval in &cluster.node(number).observer().overview().await.unwrap().activity.intervals {
        sum.put.merge(&interval.put);
        sum.get.merge(&interval.get);
        sum.requests = sum.requests + interval.requests;
    }
    sum
}

/// Returns the owners of a key in the default namespace, and the other nodes.
async fn owners_and_others(cluster: &Cluster) -> (Vec<usize>, Vec<usize>) {
    let view = cluster.client(2).await.view();
    let namespace = Namespace::default();
    let owners = view.ring_of(&namespace).unwrap().preference_list(view.place(&namespace, b"key").1);
    (1..=5).partition(|number| owners.iter().any(|owner| view.name_of(*owner) == node(*number)))
}

/// Sends a command through every node, of which some do not own the key.
async fn call_everywhere(cluster: &Cluster, command: &str) {
    for number in 1..=5 {
        let reply = cluster.listeners.connection(number).call(command).await;
        assert!(!reply.is_error(), "{command}: {reply}");
    }
}

#[test]
fn forwarded_requests_are_timed_once() {
    for is_atomic in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let cluster = start(simulation, is_atomic).await;
            call_everywhere(&cluster, "GET key").await;
            let traffic = charted(&cluster, 1).await;
            assert_eq!((traffic.get.count(), traffic.put.count()), (5, 0), "atomic: {is_atomic}");

            call_everywhere(&cluster, "SET key 1").await;
            call_everywhere(&cluster, "INCR key").await;
            let traffic = charted(&cluster, 1).await;
            assert_eq!((traffic.get.count(), traffic.put.count()), (5, 10), "atomic: {is_atomic}");
            assert_eq!(traffic.requests, RequestCounts { served: 15, failed: 0, rejected: 0 });
        });
    }
}

#[test]
fn failed_and_rejected_requests_are_counted() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, true).await;
        let mut settings = NamespaceSettings::default();
        settings.requests_per_second = Some(1);
        let admin = cluster.client(1).await;
        admin.alter_namespace(Namespace::default(), settings).await.unwrap();
        let (owners, others) = owners_and_others(&cluster).await;

        let mut connection = cluster.listeners.connection(others[0]);
        connection.pipeline(&["GET key"; 10]).await;
        assert_eq!(charted(&cluster, others[1]).await.requests, RequestCounts { served: 1, failed: 0, rejected: 9 });

        cluster.crash(owners[0]);
        cluster.crash(owners[1]);
        assert!(connection.call("GET key").await.is_error());
        assert_eq!(charted(&cluster, others[1]).await.requests, RequestCounts { served: 1, failed: 1, rejected: 9 });
    });
}

#[test]
fn every_node_knows_the_size_of_a_namespace() {
    for is_atomic in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, is_atomic).await;
            let sets: Vec<String> = (0..300).map(|key| format!("SET {key} {}", "x".repeat(1_000))).collect();
            assert!(cluster.listeners.connection(1).pipeline(&sets).await.iter().all(|reply| !reply.is_error()));
            sleep(SETTLE_TIME).await;
            for number in 1..=5 {
                let size = cluster.node(number).observer().overview().await.unwrap().sizes[&Namespace::default()];
                assert_eq!((size.keys, size.is_estimate), (300, false), "n{number}, atomic: {is_atomic}");
                assert!((300_000..400_000).contains(&size.bytes), "{size:?}");
            }

            let (owners, _) = owners_and_others(&cluster).await;
            cluster.crash(owners[0]);
            sleep(SETTLE_TIME).await;
            let size = cluster.node(owners[1]).observer().overview().await.unwrap().sizes[&Namespace::default()];
            assert!(size.is_estimate && (270..330).contains(&size.keys), "{size:?}");
        });
    }
}

#[test]
fn redis_writes_are_counted_once() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 5).await;
        let mut connection = cluster.listeners.connection(1);
        for command in ["SET string v", "INCR counter", "HSET hash field v", "DEL string"] {
            let before = cluster.counter(1, "puts").await;
            assert!(!connection.call(command).await.is_error());
            assert_eq!(cluster.counter(1, "puts").await, before + 1, "{command}");
        }
    });
}

/// Three of the five nodes own all of an atomic namespace, which says nothing about the balance of the ring.
#[test]
fn shares_ignore_atomic_namespaces() {
    for atomic in [Namespace::default(), second_namespace()] {
        simulate(1, 0.0, move |simulation| async move {
            let setup = Setup { nodes: 5, copies: Some(3), atomic: [atomic.clone()].into(), ..Setup::default() };
            let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            let overview = cluster.node(1).observer().overview().await.unwrap();
            assert_eq!(overview.atomic, [atomic]);
            assert_eq!(overview.shares.len(), 5);
            assert!(overview.shares.iter().all(|share| (0.8..1.2).contains(&share.ratio)), "{:?}", overview.shares);
        });
    }
}
