//! Changes that do not fit into the memory or onto the disks of the nodes.

use std::time::Duration;

use dynamomini::client::Client;
use dynamomini::types::{Namespace, NodeName};
use dynamomini_placement::catalog::NamespaceSettings;
use dynamomini_placement::layout::Change;
use dynamomini_storage::Durability;
use dynamomini_wire::examine::ReportScope;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup, node, second_namespace};
use crate::layouts::wait_until_stable;
use crate::network::Conditions;
use crate::world::{Simulation, simulate};

const KEYS: u64 = 100;
const VALUE_BYTES: u64 = 20_000;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts four nodes that hold one copy of each key.
async fn start(simulation: Simulation) -> (Cluster, Client) {
    let durability = Some(Durability::EveryBatch);
    let setup = Setup { nodes: 4, copies: Some(1), durability, limits_memory: true, ..Setup::default() };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    let client = cluster.pinned(1, 1).await;
    for key in 0..KEYS {
        client.set(format!("k{key}"), "v".repeat(VALUE_BYTES.try_into().unwrap())).await.unwrap();
    }
    (cluster, client)
}

async fn held_joins(client: &Client) -> Vec<(NodeName, String)> {
    client.report(&node(1), ReportScope::Health).await.unwrap().details.held_joins
}

#[test]
fn change_that_fills_a_disk_is_rejected() {
    simulate(1, 0.0, |simulation| async move {
        let (mut cluster, client) = start(simulation).await;
        // These stores are small enough to be measured completely.
        let capacities = client.capacities(None).await.unwrap();
        let samples = capacities.iter().flat_map(|capacity| &capacity.samples);
        assert_eq!(samples.map(|sample| sample.size.value_bytes).sum::<u64>(), KEYS * VALUE_BYTES);

        for number in 1..=4 {
            cluster.host(number).disk.limit_capacity(200_000);
        }
        let mut atomic = NamespaceSettings::default();
        atomic.atomic = Some(true);
        let error = client.alter_namespace(Namespace::default(), atomic.clone()).await.unwrap_err().to_string();
        assert!(error.contains("of its available disk space") && error.contains("--force"), "{error}");
        let copies = Change::Copies { namespace: Namespace::default(), n: 3 };
        let error = cluster.change_layout_safely(1, copies.clone()).await.unwrap_err();
        assert!(error.contains("n2 would need") && error.contains("--force"), "{error}");
        assert_eq!(cluster.layout_of(1).layout.version, 0);

        // An empty namespace adds nothing to a node, and a member that does not respond is left out.
        cluster.host(2).set_low_memory(true);
        cluster.crash(4);
        client.alter_namespace(second_namespace(), atomic).await.unwrap();
        cluster.change_layout(1, copies).await.unwrap();
    });
}

#[test]
fn automatic_join_waits_until_it_fits() {
    simulate(2, 0.0, |simulation| async move {
        let (mut cluster, client) = start(simulation).await;
        cluster.start_joining(5).await;
        cluster.host(5).set_low_memory(true);
        let (name, reason) = loop {
            assert_eq!(cluster.layout_of(1).layout.version, 0, "n5 has joined");
            match held_joins(&client).await.pop() {
                Some(held) => break held,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        assert!(name == node(5) && reason.contains("80% of its memory limit"), "{name}: {reason}");

        cluster.host(5).set_low_memory(false);
        while !cluster.layout_of(1).layout.current.has(&node(5)) {
            sleep(POLL_INTERVAL).await;
        }
        wait_until_stable(&cluster).await;
        assert!(held_joins(&client).await.is_empty());
    });
}
