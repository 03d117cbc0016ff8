//! The behaviour and the error messages of the client library's API, one short scenario each. `tests/cluster` has the
//! client tests that need real sockets, name resolution or threads.

mod bulk;
mod concurrency;
mod contexts;
mod faults;
mod limits;
mod longevity;
mod options;
mod retries;
mod sessions;
mod trust;
mod typed;
mod updates;
mod window;

use bytes::Bytes;
use dynamomini::client::{BatchPut, CausalContext};
use dynamomini_common::env::Env;
use dynamomini_transport::{BindConfig, Endpoint, EndpointKeys, Socket, TlsMaterial, TransportSettings};

use crate::cluster::{Cluster, NODES_MAX, address};
use crate::provider::provider;

/// The certificate URI that grants admin permissions.
const ADMIN: &str = "dynamomini://admin/tests";
/// The highest client number in these scenarios. Client `number` runs on host `100 + number`.
const CLIENTS_MAX: usize = 20;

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
