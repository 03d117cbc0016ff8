//! Tests of duplex links, where two nodes share one connection for requests in both directions.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_transport::{Handler, Incoming, Link, LinkSettings, LinkState, NetError};
use futures_util::future::{join, join_all, join3};
use tokio::time::{Instant, sleep};

use crate::cluster::address;
use crate::network::{Conditions, Network};
use crate::transport::{Echo, Process, crash, start_at};
use crate::world::{Simulation, simulate};

/// The one-way latency.
const LATENCY: Duration = Duration::from_millis(10);
/// Enough time for a closed connection to drain.
const DRAIN_TIME: Duration = Duration::from_secs(5);

struct Pair {
    simulation: Simulation,
    network: Network,
}

impl Pair {
    fn new(simulation: Simulation) -> Self {
        let network = Network::new(&simulation, Conditions { latency: LATENCY, ..Conditions::default() });
        Self { simulation, network }
    }

    /// Starts an incarnation of a node without a request handler.
    fn bind(&self, number: usize, incarnation: u32, bind_address: SocketAddr) -> Process {
        start_at(&self.simulation, &self.network, (&format!("dynamomini://node/n{number}"), incarnation), bind_address)
    }

    fn start_echo(&self, number: usize, incarnation: u32) -> Process {
        let process = self.bind(number, incarnation, address(number));
        process.endpoint.serve(Echo);
        process
    }
}

fn link(from: &Process, to: usize) -> Link {
    let (name, addresses) = (format!("n{to}").parse().unwrap(), vec![address(to).to_string()]);
    let link = Link::duplex(&from.endpoint, name, addresses, LinkSettings::default(), &from.env);
    link.start();
    link
}

async fn echo(link: &Link, bytes: usize) -> Result<(), NetError> {
    let body = Bytes::from(vec![7; bytes]);
    link.request_bytes(Duration::from_secs(30), body.clone()).await.map(|reply| assert!(reply == body))
}

/// Replies after a delay, with a body of the given number of bytes.
#[derive(Clone)]
struct Slow(usize);

impl Handler for Slow {
    async fn handle(&self, _request: Incoming) -> Bytes {
        sleep(10 * LATENCY).await;
        vec![1; self.0].into()
    }
}

/// Forwards a request over the link after a delay. The delay is 20 times longer if the request body is `slow`.
#[derive(Clone)]
struct Relay(Link);

impl Handler for Relay {
    async fn handle(&self, request: Incoming) -> Bytes {
        sleep(LATENCY * if request.body == "slow" { 100 } else { 5 }).await;
        self.0.request_bytes(DRAIN_TIME, request.body).await.unwrap_or_else(|error| error.to_string().into())
    }
}

#[test]
fn simultaneous_connects_settle_on_one_connection() {
    for (first, second) in [(1, 2), (2, 1)] {
        for head_start in [0, 5, 15, 25, 35, 1_000].map(Duration::from_millis) {
            simulate(1, 0.0, move |simulation| async move {
                let pair = Pair::new(simulation);
                let nodes = [pair.start_echo(first, 1), pair.start_echo(second, 1)];
                let requests = async |from: &Process, to: usize, after: Duration| {
                    sleep(after).await;
                    let link = link(from, to);
                    for bytes in [1, 1, 200_000, 1] {
                        echo(&link, bytes).await.unwrap();
                    }
                    link
                };

                let _links =
                    join(requests(&nodes[0], second, Duration::ZERO), requests(&nodes[1], first, head_start)).await;
                sleep(DRAIN_TIME).await;
                for node in &nodes {
                    assert_eq!(node.endpoint.open_connections(), 1, "n{first} connected {head_start:?} earlier");
                    // The nodes perform only one handshake, unless both started to connect before the first packet had
                    // arrived.
                    assert!(
                        head_start < LATENCY || node.endpoint.counters().handshakes_ok.get() == 1,
                        "{head_start:?}"
                    );
                }
            });
        }
    }
}

#[test]
fn connection_survives_idling_and_carries_large_replies() {
    simulate(1, 0.0, |simulation| async move {
        let pair = Pair::new(simulation);
        let [one, other] = [1, 2].map(|number| pair.bind(number, 1, address(number)));
        [&one, &other].iter().for_each(|node| node.endpoint.serve(Slow(200_000)));

        let links = [link(&one, 2), link(&other, 1)];
        sleep(2 * dynamomini_transport::limits::IDLE_CONNECTION_TIMEOUT).await;
        assert_eq!([&one, &other].map(|node| node.endpoint.counters().reconnects.get()), [0, 0]);
        for link in &links {
            assert_eq!(link.request_bytes(DRAIN_TIME, "small".into()).await.unwrap().len(), 200_000);
        }
    });
}

#[test]
fn connection_from_unexpected_address_is_served_but_not_reused() {
    simulate(1, 0.0, |simulation| async move {
        let pair = Pair::new(simulation);
        let (node, impostor) = (pair.start_echo(2, 1), pair.bind(1, 1, address(9)));
        impostor.endpoint.serve(Echo);

        let from_impostor = link(&impostor, 2);
        echo(&from_impostor, 1).await.unwrap();
        let error = echo(&link(&node, 1), 1).await.unwrap_err();
        assert!(error.to_string().contains("no response from"), "{error}");
    });
}

#[test]
fn link_switches_to_connection_of_restarted_peer() {
    for (survivor, restarted) in [(1, 2), (2, 1)] {
        simulate(1, 0.0, move |simulation| async move {
            let pair = Pair::new(simulation);
            let (node, before) = (pair.start_echo(survivor, 1), pair.start_echo(restarted, 1));
            let to_restarted = link(&node, restarted);
            // No request is sent, so the link has never confirmed that the connection works.
            sleep(DRAIN_TIME).await;

            crash(&pair.network, before);
            let after = pair.start_echo(restarted, 2);
            let _back = link(&after, survivor);
            for _ in 0..100 {
                sleep(LATENCY / 10).await;
                assert!(!matches!(to_restarted.state(), LinkState::Down { .. }));
            }
            echo(&to_restarted, 1).await.unwrap();
            assert_eq!(after.endpoint.counters().handshakes_ok.get(), 1);
        });
    }
}

#[test]
fn down_link_adopts_incoming_connection_without_backoff() {
    simulate(1, 0.0, |simulation| async move {
        let pair = Pair::new(simulation);
        let node = pair.start_echo(1, 1);
        let to_peer = link(&node, 2);
        to_peer.set_peer_down(true);
        sleep(12 * DRAIN_TIME).await;
        assert!(matches!(to_peer.state(), LinkState::Down { .. }));

        let restarted = pair.start_echo(2, 1);
        let _back = link(&restarted, 1);
        sleep(5 * LATENCY).await;
        echo(&to_peer, 1).await.unwrap();
    });
}

#[test]
fn dropped_link_finishes_requests_and_peer_reconnects() {
    simulate(1, 0.0, |simulation| async move {
        let pair = Pair::new(simulation);
        let (one, other) = (pair.bind(1, 1, address(1)), pair.start_echo(2, 1));
        one.endpoint.serve(Slow(1));
        let (dropped, survivor) = (link(&one, 2), link(&other, 1));
        sleep(DRAIN_TIME).await;

        let drops = async {
            sleep(2 * LATENCY).await;
            drop(dropped);
        };
        join(survivor.request_bytes(DRAIN_TIME, "asked".into()), drops).await.0.unwrap();
        sleep(DRAIN_TIME).await;
        survivor.request_bytes(DRAIN_TIME, "again".into()).await.unwrap();
        assert_eq!((one.endpoint.open_connections(), other.endpoint.counters().reconnects.get()), (1, 1));
    });
}

#[test]
fn closing_node_still_sends_while_peer_requests_fail_fast() {
    simulate(1, 0.1, |simulation| async move {
        let pair = Pair::new(simulation);
        let (closing, peer, third) = (pair.bind(1, 1, address(1)), pair.start_echo(2, 1), pair.start_echo(3, 1));
        closing.endpoint.serve(Relay(link(&closing, 2)));
        let (from_peer, from_third) = (link(&peer, 1), link(&third, 1));
        echo(&from_peer, 1).await.unwrap();

        let closes = async {
            sleep(10 * LATENCY).await;
            closing.endpoint.close(DRAIN_TIME).await
        };
        // Send requests before, during and after the moment when the closing node stops reading.
        let requests = join_all((0..60).map(async |number| {
            sleep(LATENCY / 4 * number).await;
            let start = Instant::now();
            drop(echo(&from_peer, 1).await);
            start.elapsed()
        }));
        let (relayed, dropped, latencies) =
            join3(from_third.request_bytes(DRAIN_TIME, "slow".into()), closes, requests).await;

        assert_eq!((relayed.unwrap(), dropped), ("slow".into(), 0));
        assert!(latencies.iter().all(|latency| *latency < 30 * LATENCY), "{latencies:?}");
        assert_eq!(peer.endpoint.counters().peers_disconnected.get(), 0);
    });
}
