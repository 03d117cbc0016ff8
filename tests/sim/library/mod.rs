//! The behaviour and the error messages of the client library's API, one short scenario each. `tests/cluster` has the
//! client tests that need real sockets, name resolution or threads.

mod concurrency;
mod conditional;
mod faults;
mod limits;
mod retries;
mod trust;
mod values;

use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{BatchPut, CausalContext, Client};
use dynamomini::common::env::Env;
use dynamomini::net::{BindConfig, Endpoint, EndpointKeys, Socket, TlsMaterial, TransportSettings};
use dynamomini::storage::Durability;
use dynamomini::types::Namespace;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, NODES_MAX, Setup, address};
use crate::network::Conditions;
use crate::ownership::node;
use crate::provider::provider;
use crate::world::{for_each_seed, seeds, simulate};

/// The certificate URI that grants admin permissions.
const ADMIN: &str = "dynamomini://admin/tests";
/// The maximum time to wait for a condition.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The highest client number in these scenarios. Client `number` runs on host `100 + number`.
const CLIENTS_MAX: usize = 20;

fn three_nodes() -> Setup {
    Setup { nodes: 3, ..Setup::default() }
}

/// Returns the setup of three nodes whose data survives a restart.
fn on_disks() -> Setup {
    Setup { durability: Some(Durability::EveryBatch), cache_bytes: 4 << 20, ..three_nodes() }
}

/// Runs a scenario on a cluster whose nodes are all connected.
fn with_cluster(setup: Setup, scenario: impl AsyncFnOnce(Cluster) + Copy + Send + 'static) {
    for_each_seed(seeds(1, 1), |seed| {
        let setup = setup.clone();
        simulate(seed, 0.1, move |simulation| async move {
            let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            wait_until_connected(&cluster).await;
            scenario(cluster).await;
        });
    });
}

/// Polls until `condition` holds. Panics after [`TIMEOUT`].
async fn eventually(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out after {TIMEOUT:?} waiting until {description}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until all running nodes are connected to each other and have finished their startup checks.
async fn wait_until_connected(cluster: &Cluster) {
    let names: Vec<_> = cluster.running().into_iter().map(node).collect();
    for number in cluster.running() {
        eventually("all peers are up", async || {
            let status = cluster.node(number).observer().status().await;
            status.peers.iter().filter(|peer| names.contains(&peer.name)).all(|peer| peer.state == "up")
                && !status.is_startup_check_pending()
        })
        .await;
    }
}

/// Connects one pinned client per node. Their client numbers start at 11.
async fn pinned_each(cluster: &Cluster) -> Vec<Client> {
    join_all(cluster.running().into_iter().map(|number| cluster.pinned(10 + number, number))).await
}

/// Starts or stops dropping a node's outgoing packets. A muted node still receives and executes requests.
fn mute(cluster: &Cluster, number: usize, is_muted: bool) {
    for host in (1..=NODES_MAX).chain(101..=100 + CLIENTS_MAX) {
        cluster.network.set(address(number).ip(), address(host).ip(), |link| link.blocked = is_muted);
    }
}

/// Creates the endpoint of a client with its own TLS material.
fn endpoint(cluster: &Cluster, number: usize, material: TlsMaterial) -> (Endpoint, Env) {
    let name = format!("client {number}");
    let env = cluster.simulation.world(&name, 1).env();
    let bind = BindConfig {
        socket: Socket::Abstract(cluster.network.socket(address(100 + number))),
        material,
        provider: provider(cluster.simulation.derive(&name)),
        keys: EndpointKeys::generate(&env),
        settings: TransportSettings::default(),
    };
    (Endpoint::bind(bind, &env).unwrap(), env)
}

fn batch(key: impl Into<Bytes>, value: impl Into<Bytes>) -> BatchPut {
    let context = CausalContext::default();
    BatchPut { key: key.into(), value: Some(value.into()), context, ttl: None, condition: None }
}

fn namespace(name: &str) -> Namespace {
    Namespace::new(name).unwrap()
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}
