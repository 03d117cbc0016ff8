//! Congestion control and packet duplication, between a client and an echo server.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use dynamomini_transport::{Connection, Expect};
use futures_util::future::join_all;
use rand::Rng;
use tokio::time::{Instant, sleep, timeout};

use crate::network::{Conditions, Network};
use crate::transport::{Process, start};
use crate::world::{Simulation, simulate};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A client that is connected to an echo server.
struct Pair {
    simulation: Simulation,
    network: Network,
    server: Process,
    client: Process,
    connection: Connection,
}

impl Pair {
    async fn connect(simulation: Simulation, path: Conditions) -> Self {
        let network = Network::new(&simulation, Conditions { loss: 0.0, ..path });
        let server = start(&simulation, &network, "dynamomini://node/n1", 1);
        let client = start(&simulation, &network, "dynamomini://client/c", 1);
        let connection = client.endpoint.connect(server.address, &Expect::AnyNode, 16).await.unwrap();
        network.set_both(server.address.ip(), client.address.ip(), |link| link.loss = path.loss);
        Self { simulation, network, server, client, connection }
    }

    /// Echoes a megabyte of random bytes, which are incompressible.
    async fn echo_megabyte(&self) {
        let mut body = vec![0; 1_000_000];
        self.simulation.rng("transfer").fill_bytes(&mut body);
        self.connection.request_bytes(TIMEOUT, Bytes::from(body)).await.unwrap();
    }

    /// Sends 200 requests of 1 KiB per second, and returns their latencies in ascending order.
    async fn send_small_requests(&self, seconds: u32) -> Vec<Duration> {
        let request = async |index: u32| {
            sleep(Duration::from_millis(5) * index).await;
            let started = Instant::now();
            self.connection.request(TIMEOUT, |buffer| buffer.put_bytes(1, 1_024)).await.unwrap();
            started.elapsed()
        };
        let mut latencies = join_all((0..200 * seconds).map(request)).await;
        latencies.sort();
        latencies
    }

    fn loss_rate(&self) -> f64 {
        self.network.loss_rate(self.client.address.ip(), self.server.address.ip())
    }

    /// Returns the share of the client's traffic that consists of duplicates.
    fn duplicated_share(&self) -> f64 {
        let duplicated = self.client.endpoint.counters().bytes_duplicated.get();
        duplicated as f64 / self.network.sent_by(self.client.address.ip()) as f64
    }
}

fn one_way(milliseconds: u64) -> Conditions {
    Conditions { latency: Duration::from_millis(milliseconds), ..Conditions::default() }
}

/// Echoes `megabytes` over a link, one request at a time. Returns the duration and the loss rate towards the server.
fn transfer(path: Conditions, megabytes: u32) -> (Duration, f64) {
    simulate(1, 0.0, move |simulation| async move {
        let pair = Pair::connect(simulation, path).await;
        let started = Instant::now();
        for _ in 0..megabytes {
            pair.echo_megabyte().await;
        }
        (started.elapsed(), pair.loss_rate())
    })
}

#[test]
fn sender_backs_off_for_policer_but_not_random_loss() {
    let (elapsed, loss_rate) = transfer(Conditions { rate_limit: Some(1e6), ..one_way(10) }, 5);
    assert!(
        loss_rate < 0.06 && elapsed < Duration::from_secs(12),
        "10 MB at 1 MB/s took {elapsed:?}, with a packet loss rate of {loss_rate}"
    );

    let (elapsed, _) = transfer(Conditions { loss: 0.03, ..one_way(10) }, 5);
    assert!(elapsed < Duration::from_millis(1_500), "10 MB with random losses took {elapsed:?}");
}

#[test]
fn throughput_degrades_gradually_with_loss() {
    let losses = [0.02, 0.05, 0.08, 0.11, 0.14, 0.17, 0.2, 0.25, 0.3];
    let times = losses.map(|loss| transfer(Conditions { loss, bandwidth: Some(2.5e6), ..one_way(25) }, 5).0);
    println!("{times:?}");
    assert!(times.windows(2).all(|pair| pair[1] < pair[0].mul_f64(1.5)), "{times:?}");
    // Without loss, the link needs 4 s for the 10 MB.
    assert!(times[times.len() - 1] < Duration::from_secs(20), "{times:?}");
}

/// Sends packets with the window of TCP Reno for `duration`, and returns the bytes per second that have arrived.
async fn run_reno(network: &Network, from: SocketAddr, to: SocketAddr, duration: Duration) -> f64 {
    const PACKET_BYTES: usize = 1_400;
    let sender = network.socket(from);
    let receiver = network.socket(to);
    let acknowledge = async {
        loop {
            let (_, packet) = receiver.receive().await;
            receiver.send(from, &packet[..8]);
        }
    };

    let mut delivered = 0;
    let send = async {
        let mut window: f64 = 10.0;
        let mut threshold = f64::INFINITY;
        let mut in_flight = VecDeque::new();
        let mut next: u64 = 0;
        let mut recovery_end = 0;
        loop {
            while (in_flight.len() as f64) < window.floor() {
                let mut packet = [0; PACKET_BYTES];
                packet[..8].copy_from_slice(&next.to_be_bytes());
                sender.send(to, &packet);
                in_flight.push_back(next);
                next += 1;
            }
            let Ok((_, ack)) = timeout(Duration::from_millis(300), sender.receive()).await else {
                threshold = (window / 2.0).max(2.0);
                window = 1.0;
                in_flight.clear();
                continue;
            };

            delivered += PACKET_BYTES;
            let acked = u64::from_be_bytes(ack.try_into().unwrap());
            // The link keeps packets in order, so a gap is a loss. The window is halved once per round trip.
            while let Some(packet) = in_flight.pop_front_if(|packet| *packet <= acked) {
                if packet < acked && packet >= recovery_end {
                    threshold = (window / 2.0).max(2.0);
                    window = threshold;
                    recovery_end = next;
                }
            }
            window += if window < threshold { 1.0 } else { 1.0 / window };
        }
    };
    timeout(duration, async { tokio::join!(acknowledge, send) }).await.unwrap_err();
    delivered as f64 / duration.as_secs_f64()
}

#[test]
fn bulk_transfer_shares_a_bottleneck_with_tcp() {
    let mut shares = Vec::new();
    for (bandwidth, milliseconds) in [(250e3, 20), (1.25e6, 5), (1.25e6, 25), (2.5e6, 25)] {
        shares.push(simulate(1, 0.0, move |simulation| async move {
            let pair =
                Pair::connect(simulation, Conditions { bandwidth: Some(bandwidth), ..one_way(milliseconds) }).await;
            let (from, to) = (pair.client.address.ip(), pair.server.address.ip());
            pair.network.set(to, from, |link| link.bandwidth = None);
            let transfer = async |_| {
                loop {
                    pair.echo_megabyte().await;
                }
            };
            let tcp = async {
                sleep(Duration::from_secs(2)).await;
                run_reno(&pair.network, (from, 80).into(), (to, 80).into(), Duration::from_secs(30)).await
            };
            tokio::select! {
                biased;
                _ = join_all((0..2).map(transfer)) => unreachable!("the transfer never ends"),
                rate = tcp => rate / bandwidth,
            }
        }));
    }
    println!("{shares:?}");
    assert!(shares.iter().all(|share| (0.25..0.8).contains(share)), "{shares:?}");
}

#[test]
fn duplicates_save_the_retransmission() {
    let run = |is_enabled: bool| {
        simulate(1, 0.0, move |simulation| async move {
            let pair = Pair::connect(simulation, Conditions { loss: 0.1, ..one_way(25) }).await;
            if !is_enabled {
                pair.client.endpoint.disable_packet_duplication();
                pair.server.endpoint.disable_packet_duplication();
            }
            pair.send_small_requests(3).await;
            let latencies = pair.send_small_requests(10).await;
            (latencies[latencies.len() * 9 / 10], pair.duplicated_share())
        })
    };
    let (p90, share) = run(true);
    assert!(p90 < Duration::from_millis(60) && share > 0.4, "{p90:?} with {share} duplicates");
    let (p90, share) = run(false);
    assert!(p90 > Duration::from_millis(100) && share == 0.0, "{p90:?} with {share} duplicates");
}

#[test]
fn packets_are_not_duplicated_on_clean_near_or_congested_paths() {
    // The requests need about 220 kB/s.
    let paths = [
        ("clean", one_way(25), 0.0),
        ("near", Conditions { loss: 0.1, ..one_way(1) }, 0.0),
        ("full queue", Conditions { bandwidth: Some(150e3), ..one_way(25) }, 0.01),
        ("policer", Conditions { rate_limit: Some(150e3), ..one_way(25) }, 0.03),
    ];
    for (name, path, share_max) in paths {
        simulate(1, 0.0, move |simulation| async move {
            let pair = Pair::connect(simulation, path).await;
            pair.send_small_requests(20).await;
            println!("{name}: {} duplicates, {} lost", pair.duplicated_share(), pair.loss_rate());
            assert!(pair.duplicated_share() <= share_max, "{name}: {}", pair.duplicated_share());
        });
    }
}

#[test]
fn bulk_transfer_is_not_duplicated() {
    simulate(1, 0.0, |simulation| async move {
        let pair = Pair::connect(simulation, Conditions { loss: 0.1, ..one_way(25) }).await;
        let transfer = async {
            for _ in 0..10 {
                pair.echo_megabyte().await;
            }
        };
        tokio::join!(transfer, pair.send_small_requests(3));
        assert!(pair.duplicated_share() < 0.1, "{}", pair.duplicated_share());
    });
}

#[test]
#[ignore = "prints figures"]
fn measure_throughput() {
    for (name, loss, rate_limit) in [
        ("loss 0 %", 0.0, None),
        ("loss 1 %", 0.01, None),
        ("loss 3 %", 0.03, None),
        ("loss 5 %", 0.05, None),
        ("loss 10 %", 0.1, None),
        ("loss 20 %", 0.2, None),
        ("loss 30 %", 0.3, None),
        ("1 MB/s", 0.0, Some(1e6)),
        ("5 MB/s", 0.0, Some(5e6)),
        ("20 MB/s", 0.0, Some(20e6)),
    ] {
        for ms in [10, 50] {
            let (elapsed, loss_rate) = transfer(Conditions { loss, rate_limit, ..one_way(ms) }, 20);
            println!(
                "{name}, {ms} ms each way: {:.2} MB/s, {:.1} % lost",
                20.0 / elapsed.as_secs_f64(),
                loss_rate * 100.0
            );
        }
    }
}
