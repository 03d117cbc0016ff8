//! The figures that the status page and `top` show.

use dynamomini::types::Namespace;

use crate::cluster::{Cluster, Setup, second_namespace};
use crate::network::Conditions;
use crate::world::simulate;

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
