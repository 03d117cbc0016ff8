//! The transport layer on its own: a client and an echo server on a faulty network.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use dynamomini_common::env::Env;
use dynamomini_transport::{
    BindConfig, Connection, Endpoint, EndpointKeys, Expect, Handler, Incoming, Link, LinkSettings, PemFile, Socket,
    TlsMaterial, TransportSettings,
};
use futures_util::future::join_all;

use crate::certs::Authority;
use crate::network::{Conditions, Network};
use crate::provider::provider;
use crate::world::{SimWorld, Simulation, simulate};

#[derive(Clone)]
pub(crate) struct Echo;

impl Handler for Echo {
    async fn handle(&self, request: Incoming) -> Bytes {
        tokio::time::sleep(Duration::from_millis(1)).await;
        request.body
    }
}

/// A simulated process with a QUIC endpoint.
pub(crate) struct Process {
    world: Arc<SimWorld>,
    pub(crate) env: Env,
    pub(crate) address: SocketAddr,
    pub(crate) endpoint: Endpoint,
}

/// Starts an incarnation of the client or of the echo server, depending on `uri`.
pub(crate) fn start(simulation: &Simulation, network: &Network, uri: &str, incarnation: u32) -> Process {
    let is_node = uri.starts_with("dynamomini://node");
    let address = if is_node { "10.0.0.1:1" } else { "10.0.0.2:1" }.parse().unwrap();
    let process = start_at(simulation, network, (uri, incarnation), address);
    if is_node {
        process.endpoint.serve(Echo);
    }
    process
}

/// Starts an incarnation of a process at an address, without a request handler.
pub(crate) fn start_at(
    simulation: &Simulation,
    network: &Network,
    (uri, incarnation): (&str, u32),
    address: SocketAddr,
) -> Process {
    let authority = Authority::new("simulated");
    let issued = authority.issue(&[uri]);
    let provider = provider(simulation.derive(&format!("{uri}/{incarnation}/tls")));
    let file = |bytes| PemFile { name: "memory", bytes };
    let (chain, key) = (file(issued.chain.as_bytes()), file(issued.key.as_bytes()));
    let material = TlsMaterial::from_pem(chain, key, file(authority.root.as_bytes()), &provider).unwrap();
    // A real node stores these keys on disk, so they are the same in every incarnation.
    let keys = EndpointKeys::generate(&simulation.world(uri, 0).env());
    let world = simulation.world(uri, incarnation);
    let env = world.env();
    let socket = Socket::Abstract(network.socket(address));
    let settings = TransportSettings::default();
    let endpoint = Endpoint::bind(BindConfig { socket, material, provider, keys, settings }, &env).unwrap();
    Process { world, env, address, endpoint }
}

/// The result of one run.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    trace: u64,
    succeeded: u32,
    failed: u32,
    log: Vec<String>,
}

/// Sends 100 requests over a faulty network. The server is killed and restarted halfway.
async fn scenario(simulation: Simulation) -> Outcome {
    let faulty = Conditions {
        latency: Duration::from_millis(10),
        jitter: Duration::from_millis(5),
        loss: 0.05,
        duplication: 0.02,
        reordering: 0.02,
        ..Conditions::default()
    };
    let network = Network::new(&simulation, faulty);
    network.enable_log();
    let server = start(&simulation, &network, "dynamomini://node/n1", 1);
    let client = start(&simulation, &network, "dynamomini://client/c", 1);
    let expect = Expect::Node("n1".parse().unwrap());
    let addresses = vec![server.address.to_string()];
    let link = Link::new(&client.endpoint, expect, addresses, LinkSettings::default(), &client.env);
    let (mut succeeded, mut failed) = (0, 0);
    let mut server = Some(server);
    for number in 0..100u32 {
        if number == 50 {
            crash(&network, server.take().unwrap());
            tokio::time::sleep(Duration::from_millis(200)).await;
            server = Some(start(&simulation, &network, "dynamomini://node/n1", 2));
        }
        match link.request(Duration::from_secs(2), |buffer| buffer.put_u32(number)).await {
            Ok(reply) => {
                assert_eq!(reply, number.to_be_bytes().as_slice());
                succeeded += 1;
            }
            Err(error) => {
                network.event(&error.to_string());
                failed += 1;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        network.event(&format!("request {number} done"));
    }
    assert_eq!(client.endpoint.counters().reconnects.get(), 1);
    Outcome { trace: network.trace(), succeeded, failed, log: network.log() }
}

/// Lets a large request time out during a partition. Returns the error, and the request bytes that the server receives
/// after the partition heals.
async fn abandon_large_request(simulation: Simulation) -> (String, u64) {
    let network = Network::new(&simulation, Conditions::default());
    let server = start(&simulation, &network, "dynamomini://node/n1", 1);
    let client = start(&simulation, &network, "dynamomini://client/c", 1);
    let expect = Expect::Node("n1".parse().unwrap());
    let addresses = vec![server.address.to_string()];
    let link = Link::new(&client.endpoint, expect, addresses, LinkSettings::default(), &client.env);
    let (second, large) = (Duration::from_secs(1), Bytes::from(vec![7; 500_000]));
    assert_eq!(link.request_in_bulk(second, large.clone()).await.unwrap(), large);
    let received = || server.endpoint.counters().bytes_received.get();
    let before = received();
    let (one, other) = (server.address.ip(), client.address.ip());
    network.set_both(one, other, |path| path.blocked = true);
    let error = link.request_in_bulk(second, large).await.unwrap_err();
    network.set_both(one, other, |path| path.blocked = false);
    tokio::time::sleep(second * 30).await;
    assert!(link.request(second, |buffer| buffer.put_u8(1)).await.is_ok(), "the connection is no longer usable");
    (error.to_string(), received() - before)
}

#[test]
fn abandoned_large_request_is_cancelled() {
    let (error, received) = simulate(1, 0.1, abandon_large_request);
    assert!(error.contains("no reply before the deadline"), "{error}");
    assert!(received < 100, "{received} bytes arrived after the deadline");
}

/// Answers every request with a megabyte.
#[derive(Clone)]
struct LargeReply;

impl Handler for LargeReply {
    async fn handle(&self, _: Incoming) -> Bytes {
        vec![7; 1_000_000].into()
    }
}

#[test]
fn abandoned_large_reply_is_cancelled() {
    simulate(6, 0.0, |simulation| async move {
        let network = Network::new(&simulation, Conditions { bandwidth: Some(250e3), ..Conditions::default() });
        let server = start_at(&simulation, &network, ("dynamomini://node/n1", 1), "10.0.0.1:1".parse().unwrap());
        server.endpoint.serve(LargeReply);
        let client = start(&simulation, &network, "dynamomini://client/c", 1);
        let connection = client.endpoint.connect(server.address, &Expect::AnyNode, 1).await.unwrap();
        connection.request(Duration::from_millis(200), |buffer| buffer.put_u8(1)).await.unwrap_err();
        tokio::time::sleep(Duration::from_secs(10)).await;
        let sent = network.sent_by(server.address.ip());
        assert!(sent < 300_000, "{sent}");
        assert!(connection.end_error().is_none());
    });
}

/// Kills a process. Its socket closes first, so it sends nothing more.
pub(crate) fn crash(network: &Network, process: Process) {
    network.close(process.address);
    process.world.crash();
}

#[test]
fn same_seed_gives_same_trace() {
    let (first, second) = (simulate(7, 0.1, scenario), simulate(7, 0.1, scenario));
    for (line, (one, other)) in first.log.iter().zip(&second.log).enumerate() {
        assert_eq!(one, other, "the runs diverge at event {line}");
    }
    assert_eq!(first, second);
    println!("trace {:016x}", first.trace);
    let other = simulate(8, 0.1, scenario);
    assert_ne!(first.trace, other.trace, "different seeds gave the same trace");
}

#[test]
fn restart_fails_few_requests_on_lossy_network() {
    for seed in 1..=5 {
        let outcome = simulate(seed, 0.0, scenario);
        assert!(
            outcome.succeeded >= 90 && outcome.failed >= 1,
            "seed {seed}: {} requests succeeded",
            outcome.succeeded
        );
    }
}

#[test]
fn one_way_partition_blocks_replies_until_healed() {
    simulate(3, 0.0, |simulation| async move {
        let network = Network::new(&simulation, Conditions::default());
        let server = start(&simulation, &network, "dynamomini://node/n1", 1);
        let client = start(&simulation, &network, "dynamomini://client/c", 1);
        let connection = client.endpoint.connect(server.address, &Expect::AnyNode, 1).await.unwrap();
        let request = || connection.request(Duration::from_millis(500), |buffer| buffer.put_u8(1));
        request().await.unwrap();
        network.set(server.address.ip(), client.address.ip(), |link| link.blocked = true);
        assert!(
            !request().await.unwrap_err().surely_not_executed(),
            "the request was sent, so it may have been executed"
        );
        network.set(server.address.ip(), client.address.ip(), |link| link.blocked = false);
        request().await.unwrap();
        assert!(network.log().is_empty());
    });
}

#[test]
fn dead_connection_times_out_despite_short_requests() {
    simulate(3, 0.0, |simulation| async move {
        let network = Network::new(&simulation, Conditions::default());
        let server = start(&simulation, &network, "dynamomini://node/n1", 1);
        let client = start(&simulation, &network, "dynamomini://client/c", 1);
        let connection = client.endpoint.connect(server.address, &Expect::AnyNode, 1).await.unwrap();
        let request = || connection.request(Duration::from_millis(100), |buffer| buffer.put_u8(1));
        request().await.unwrap();

        crash(&network, server);
        request().await.unwrap_err();
        let close_reason =
            tokio::time::timeout(2 * TransportSettings::default().idle_timeout, connection.closed()).await;
        assert!(close_reason.unwrap().to_string().contains("no packets received for"));
    });
}

#[test]
fn small_request_overtakes_large_one() {
    simulate(3, 0.0, |simulation| async move {
        let latency = Duration::from_millis(20);
        let network = Network::new(&simulation, Conditions { latency, ..Conditions::default() });
        let server = start(&simulation, &network, "dynamomini://node/n1", 1);
        let client = start(&simulation, &network, "dynamomini://client/c", 1);
        let connection = client.endpoint.connect(server.address, &Expect::AnyNode, 1).await.unwrap();
        let timeout = Duration::from_secs(60);
        let large = connection.request_bytes(timeout, vec![1; 4_000_000].into());
        let small = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let before = simulation.elapsed();
            connection.request(timeout, |buffer| buffer.put_u8(1)).await.unwrap();
            simulation.elapsed() - before
        };
        tokio::pin!(large);
        let elapsed = tokio::select! { biased; _ = &mut large => panic!("the large request finished first"), elapsed = small => elapsed };
        assert!(elapsed < 4 * latency, "the small request waited {elapsed:?} behind the large one");
        assert_eq!(large.await.unwrap().len(), 4_000_000);
    });
}

/// Connects a client to the echo server over a link of 2 Mbit/s, with one lane.
async fn slow_connection(simulation: &Simulation) -> (Network, [Process; 2], Connection) {
    let network = Network::new(simulation, Conditions { bandwidth: Some(250e3), ..Conditions::default() });
    let server = start(simulation, &network, "dynamomini://node/n1", 1);
    let client = start(simulation, &network, "dynamomini://client/c", 1);
    let connection = client.endpoint.connect(server.address, &Expect::AnyNode, 1).await.unwrap();
    (network, [server, client], connection)
}

/// Echoes bodies of these sizes concurrently.
async fn echo(connection: &Connection, sizes: &[usize]) {
    let send = |size: usize| connection.request(Duration::from_secs(60), move |buffer| buffer.put_bytes(1, size));
    for (reply, size) in join_all(sizes.iter().copied().map(send)).await.into_iter().zip(sizes) {
        assert_eq!(reply.unwrap().len(), *size);
    }
}

#[test]
fn frames_overtake_larger_ones_on_a_slow_link() {
    simulate(4, 0.0, |simulation| async move {
        let (_network, _processes, connection) = slow_connection(&simulation).await;
        for (larger, smaller) in [([40_000; 8], 1), ([100_000; 8], 20_000)] {
            let overtake = async {
                tokio::time::sleep(Duration::from_millis(100)).await;
                echo(&connection, &[smaller]).await;
                simulation.elapsed()
            };
            let started = simulation.elapsed();
            let ((), overtaken) = tokio::join!(echo(&connection, &larger), overtake);
            let total = simulation.elapsed() - started;
            assert!(overtaken - started < total / 3, "{smaller} bytes took {:?} of {total:?}", overtaken - started);
        }
    });
}

#[test]
fn transfer_does_not_keep_overflowing_a_slow_link() {
    simulate(5, 0.0, |simulation| async move {
        let (network, [server, client], connection) = slow_connection(&simulation).await;
        echo(&connection, &[1_500_000]).await;
        let loss_rate = network.loss_rate(client.address.ip(), server.address.ip());
        assert!(loss_rate < 0.07, "{loss_rate}");
    });
}

#[test]
fn processes_have_independent_clocks() {
    let difference = simulate(1, 0.0, |simulation| async move {
        let (accurate, skewed) = (simulation.world("a", 1), simulation.world("b", 1));
        skewed.skew(-60_000);
        tokio::time::sleep(Duration::from_millis(1500)).await;
        accurate.env().wall_ms() - skewed.env().wall_ms()
    });
    assert_eq!(difference, 60_000);
}

#[test]
fn network_delivers_plain_datagrams() {
    let received = simulate(1, 0.0, |simulation| async move {
        let network = Network::new(&simulation, Conditions::default());
        let (one, other) = ("10.0.0.1:9".parse().unwrap(), "10.0.0.2:9".parse().unwrap());
        let (sender, receiver) = (network.socket(one), network.socket(other));
        network.set_both(one.ip(), other.ip(), |link| link.latency = Duration::from_millis(7));
        sender.send(other, b"gossip");
        (receiver.receive().await, simulation.elapsed())
    });
    assert_eq!(received, (("10.0.0.1:9".parse().unwrap(), b"gossip".to_vec()), Duration::from_millis(7)));
}
