//! Two nodes whose links share one connection.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::net::{Handler, Incoming, Link, LinkSettings, LinkState, NetError};
use futures_util::future::{join, join_all, join3};
use tokio::time::{Instant, sleep};

use crate::cluster::address;
use crate::network::{Conditions, Network};
use crate::transport::{Echo, Process, crash, start_at};
use crate::world::{Simulation, simulate};

/// One way.
const LATENCY: Duration = Duration::from_millis(10);
/// Long enough for a connection that is closed to be gone.
const SETTLED: Duration = Duration::from_secs(5);

struct Pair {
    simulation: Simulation,
    network: Network,
}

impl Pair {
    fn new(simulation: Simulation) -> Self {
        let network = Network::new(&simulation, Conditions { latency: LATENCY, ..Conditions::default() });
        Self { simulation, network }
    }

    /// A life of a node that serves nobody yet.
    fn bind(&self, number: usize, life: u32, at: SocketAddr) -> Process {
        start_at(&self.simulation, &self.network, (&format!("dynamomini://node/n{number}"), life), at)
    }

    fn echoing(&self, number: usize, life: u32) -> Process {
        let process = self.bind(number, life, address(number));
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

async fn echoes(link: &Link, bytes: usize) -> Result<(), NetError> {
    let body = Bytes::from(vec![7; bytes]);
    link.request_bytes(Duration::from_secs(30), body.clone()).await.map(|reply| assert!(reply == body))
}

/// Answers after a while with this many bytes.
#[derive(Clone)]
struct Slow(usize);

impl Handler for Slow {
    async fn handle(&self, _request: Incoming) -> Bytes {
        sleep(10 * LATENCY).await;
        vec![1; self.0].into()
    }
}

/// Passes a request on after a while, which is long where it says `slow`.
#[derive(Clone)]
struct Relay(Link);

impl Handler for Relay {
    async fn handle(&self, request: Incoming) -> Bytes {
        sleep(LATENCY * if request.body == "slow" { 100 } else { 5 }).await;
        self.0.request_bytes(SETTLED, request.body).await.unwrap_or_else(|error| error.to_string().into())
    }
}

#[test]
fn whoever_begins_and_however_much_sooner_one_connection_stays_and_no_request_fails() {
    for (first, second) in [(1, 2), (2, 1)] {
        for sooner in [0, 5, 15, 25, 35, 1_000].map(Duration::from_millis) {
            simulate(1, 0.0, move |simulation| async move {
                let pair = Pair::new(simulation);
                let nodes = [pair.echoing(first, 1), pair.echoing(second, 1)];
                let asks = async |from: &Process, to: usize, after: Duration| {
                    sleep(after).await;
                    let link = link(from, to);
                    for bytes in [1, 1, 200_000, 1] {
                        echoes(&link, bytes).await.unwrap();
                    }
                    link
                };

                let _links = join(asks(&nodes[0], second, Duration::ZERO), asks(&nodes[1], first, sooner)).await;
                sleep(SETTLED).await;
                for node in &nodes {
                    assert_eq!(node.endpoint.open_connections(), 1, "n{first} began {sooner:?} sooner");
                    // Unless their first packets have crossed.
                    assert!(sooner < LATENCY || node.endpoint.counters().handshakes_ok.get() == 1, "{sooner:?}");
                }
            });
        }
    }
}

#[test]
fn it_outlasts_a_long_silence_and_large_replies_reach_both_sides() {
    simulate(1, 0.0, |simulation| async move {
        let pair = Pair::new(simulation);
        let [one, other] = [1, 2].map(|number| pair.bind(number, 1, address(number)));
        [&one, &other].iter().for_each(|node| node.endpoint.serve(Slow(200_000)));

        let links = [link(&one, 2), link(&other, 1)];
        sleep(2 * dynamomini::common::limits::IDLE_CONNECTION_TIMEOUT).await;
        assert_eq!([&one, &other].map(|node| node.endpoint.counters().reconnects.get()), [0, 0]);
        for link in &links {
            assert_eq!(link.request_bytes(SETTLED, "small".into()).await.unwrap().len(), 200_000);
        }
    });
}

#[test]
fn a_node_with_the_name_but_at_another_address_is_served_and_never_asked() {
    simulate(1, 0.0, |simulation| async move {
        let pair = Pair::new(simulation);
        let (node, namesake) = (pair.echoing(2, 1), pair.bind(1, 1, address(9)));
        namesake.endpoint.serve(Echo);

        let from_namesake = link(&namesake, 2);
        echoes(&from_namesake, 1).await.unwrap();
        let error = echoes(&link(&node, 1), 1).await.unwrap_err();
        assert!(error.to_string().contains("nobody answered at"), "{error}");
    });
}

#[test]
fn a_node_that_was_restarted_is_asked_on_its_new_connection_before_a_request_fails() {
    for (stays, restarts) in [(1, 2), (2, 1)] {
        simulate(1, 0.0, move |simulation| async move {
            let pair = Pair::new(simulation);
            let (node, before) = (pair.echoing(stays, 1), pair.echoing(restarts, 1));
            let to_restarted = link(&node, restarts);
            // Without a request: it does not know that the connection is a good one.
            sleep(SETTLED).await;

            crash(&pair.network, before);
            let after = pair.echoing(restarts, 2);
            let _back = link(&after, stays);
            for _ in 0..100 {
                sleep(LATENCY / 10).await;
                assert!(!matches!(to_restarted.state(), LinkState::Down { .. }));
            }
            echoes(&to_restarted, 1).await.unwrap();
            assert_eq!(after.endpoint.counters().handshakes_ok.get(), 1);
        });
    }
}

#[test]
fn a_link_that_is_down_takes_the_connection_of_a_node_that_is_back_without_its_wait() {
    simulate(1, 0.0, |simulation| async move {
        let pair = Pair::new(simulation);
        let node = pair.echoing(1, 1);
        let to_gone = link(&node, 2);
        to_gone.set_peer_down(true);
        sleep(12 * SETTLED).await;
        assert!(matches!(to_gone.state(), LinkState::Down { .. }));

        let back = pair.echoing(2, 1);
        let _back = link(&back, 1);
        sleep(5 * LATENCY).await;
        echoes(&to_gone, 1).await.unwrap();
    });
}

#[test]
fn a_link_that_is_dropped_answers_what_the_other_has_asked_which_then_connects_anew() {
    simulate(1, 0.0, |simulation| async move {
        let pair = Pair::new(simulation);
        let (one, other) = (pair.bind(1, 1, address(1)), pair.echoing(2, 1));
        one.endpoint.serve(Slow(1));
        let (dropped, stays) = (link(&one, 2), link(&other, 1));
        sleep(SETTLED).await;

        let drops = async {
            sleep(2 * LATENCY).await;
            drop(dropped);
        };
        join(stays.request_bytes(SETTLED, "asked".into()), drops).await.0.unwrap();
        sleep(SETTLED).await;
        stays.request_bytes(SETTLED, "again".into()).await.unwrap();
        assert_eq!((one.endpoint.open_connections(), other.endpoint.counters().reconnects.get()), (1, 1));
    });
}

#[test]
fn a_node_that_closes_still_asks_its_peer_whose_own_requests_fail_without_a_wait() {
    simulate(1, 0.1, |simulation| async move {
        let pair = Pair::new(simulation);
        let (closing, peer, third) = (pair.bind(1, 1, address(1)), pair.echoing(2, 1), pair.echoing(3, 1));
        closing.endpoint.serve(Relay(link(&closing, 2)));
        let (from_peer, from_third) = (link(&peer, 1), link(&third, 1));
        echoes(&from_peer, 1).await.unwrap();

        let closes = async {
            sleep(10 * LATENCY).await;
            closing.endpoint.close(SETTLED).await
        };
        // Before, while and after it stops reading.
        let asks = join_all((0..60).map(async |number| {
            sleep(LATENCY / 4 * number).await;
            let began = Instant::now();
            drop(echoes(&from_peer, 1).await);
            began.elapsed()
        }));
        let (relayed, dropped, took) = join3(from_third.request_bytes(SETTLED, "slow".into()), closes, asks).await;

        assert_eq!((relayed.unwrap(), dropped), ("slow".into(), 0));
        assert!(took.iter().all(|took| *took < 30 * LATENCY), "{took:?}");
        assert_eq!(peer.endpoint.counters().peers_disconnected.get(), 0);
    });
}
