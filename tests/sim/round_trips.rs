//! Counts how many round trips between distant hosts each Redis command and client request takes. The network has a
//! fixed latency, so the count follows from the elapsed virtual time. Run with `--nocapture` to see the figures.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini::client::{Client, SetOptions};
use dynamomini::types::Consistency;
use futures_util::future::join_all;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::replicas::records;
use crate::resp_client::Reply;
use crate::world::{Simulation, simulate};

const ROUND_TRIP: Duration = Duration::from_millis(50);
/// Every node owns every key, so no request has to be forwarded to reach an owner.
const NODES: usize = 3;
/// The number of keys on which each command is measured.
const KEYS: u32 = 30;

async fn start(simulation: Simulation) -> Cluster {
    let conditions = Conditions { latency: ROUND_TRIP / 2, ..Conditions::default() };
    let cluster = Cluster::start_with(simulation, conditions, Setup { nodes: NODES, ..Setup::default() }).await;
    // Wait for the handshakes and the nodes' startup checks, which must not be part of the measurement.
    sleep(Duration::from_secs(10)).await;
    cluster
}

/// Runs a command on each key, through each node in turn, and returns the mean number of round trips.
async fn measure(cluster: &Cluster, template: &str, expected: &Reply) -> f64 {
    let mut total = Duration::ZERO;
    for (key, node) in (0..KEYS).zip((1..=NODES).cycle()) {
        let start = Instant::now();
        let reply = cluster.listeners.connection(node).call(&template.replace('#', &key.to_string())).await;
        assert_eq!(reply, *expected, "{template}");
        total += start.elapsed();
        // The nodes still exchange messages after the reply. Wait for those messages, so that they do not delay the
        // next command.
        sleep(2 * ROUND_TRIP).await;
    }
    (total / KEYS).div_duration_f64(ROUND_TRIP)
}

#[test]
fn commands_take_few_round_trips() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let commands = [
            ("SET of a new key", "SET k# 1", Reply::ok(), 1.0),
            ("SET of an existing key", "SET k# 5", Reply::ok(), 1.0),
            ("GET", "GET k#", Reply::bulk("5"), 1.0),
            ("INCR", "INCR k#", Reply::Integer(6), 1.0),
            ("GET after INCR", "GET k#", Reply::bulk("6"), 1.0),
            ("SET after INCR", "SET k# 7", Reply::ok(), 1.0),
            ("DEL", "DEL k#", Reply::Integer(1), 1.0),
            ("SET NX", "SET lock# 1 NX", Reply::ok(), 1.0),
        ];
        let mut slow = Vec::new();
        for (name, template, expected, limit) in commands {
            let round_trips = measure(&cluster, template, &expected).await;
            println!("{name:<24}{round_trips:.2} round trips");
            // Allow a small margin, because timers round up to whole milliseconds.
            slow.extend((round_trips > limit + 0.15).then_some(name));
        }
        assert!(slow.is_empty(), "these commands take too many round trips: {slow:?}");
    });
}

/// With four owners, every round has two phases. All owners start on a new key at about the same time, so several of them
/// have a failed proposal and cannot forward their commands.
#[test]
fn competing_proposers_take_turns() {
    const OWNERS: usize = 4;
    simulate(1, 0.0, |simulation| async move {
        let rng = RefCell::new(simulation.rng("arrivals"));
        let conditions = Conditions { latency: ROUND_TRIP / 2, ..Conditions::default() };
        let setup = Setup { nodes: OWNERS, copies: Some(4), ..Setup::default() };
        let cluster = Cluster::start_with(simulation, conditions, setup).await;
        sleep(Duration::from_secs(10)).await;

        let increment = async |key: u32, node: usize| {
            let (mut connection, mut slowest) = (cluster.listeners.connection(node), Duration::ZERO);
            for _ in 0..4 {
                let pause = rng.borrow_mut().random_range(Duration::ZERO..2 * ROUND_TRIP);
                sleep(pause).await;
                let start = Instant::now();
                let reply = connection.call(&format!("INCR k{key}")).await;
                assert!(!reply.is_error(), "{reply:?}");
                slowest = slowest.max(start.elapsed());
            }
            slowest
        };
        let mut slowest = Vec::new();
        for key in 0..100 {
            slowest.extend(join_all((1..=OWNERS).map(|node| increment(key, node))).await.into_iter().max());
        }
        slowest.sort();
        let [median, max] = [50, 99].map(|index| slowest[index].div_duration_f64(ROUND_TRIP));
        println!("the slowest command of a key takes {median:.1} round trips, and at most {max:.1}");
        assert!(max < 20.0);
    });
}

/// Clients at all nodes use one key over a lossy network, and one of its owners is paused in the middle of their commands.
#[test]
fn contended_key_survives_a_paused_owner() {
    for (nodes, copies) in [(3, 3), (5, 3), (5, 5)] {
        simulate(1, 0.0, move |simulation| async move {
            let rng = RefCell::new(simulation.rng("arrivals"));
            let conditions =
                Conditions { latency: ROUND_TRIP / 2, jitter: ROUND_TRIP / 5, loss: 0.03, ..Conditions::default() };
            let setup = Setup { nodes, copies: Some(copies), ..Setup::default() };
            let cluster = Cluster::start_with(simulation, conditions, setup).await;
            sleep(Duration::from_secs(10)).await;

            let random_pause = |max: Duration| sleep(rng.borrow_mut().random_range(Duration::ZERO..max));
            let increment = async |key: usize, node: usize| {
                let (mut connection, mut results) = (cluster.listeners.connection(node), Vec::new());
                for _ in 0..8 {
                    random_pause(ROUND_TRIP).await;
                    let start = Instant::now();
                    let reply = connection.call(&format!("INCR k{key}")).await;
                    results.push((start.elapsed(), reply.is_error().then_some(reply)));
                }
                results
            };
            let mut results = Vec::new();
            for key in 0..20 {
                let paused = key % nodes + 1;
                let clients = (1..=nodes)
                    .filter(|node| *node != paused)
                    .flat_map(|node| [node; 2])
                    .map(|node| increment(key, node));
                let fault = async {
                    random_pause(8 * ROUND_TRIP).await;
                    cluster.pause(paused);
                    // A longer pause would end in a death claim, and repeated ones in a probation for flapping.
                    sleep(Duration::from_millis(1_500)).await;
                    cluster.resume(paused);
                };
                results.extend(tokio::join!(join_all(clients), fault).0.into_iter().flatten());
                sleep(Duration::from_secs(2)).await;
            }
            results.sort_by_key(|(latency, _)| *latency);
            let percentile = |rank: usize| results[(results.len() - 1) * rank / 100].0.div_duration_f64(ROUND_TRIP);
            println!(
                "{nodes} nodes, N = {copies}: p50 is {:.1} round trips, p99 {:.1}",
                percentile(50),
                percentile(99)
            );
            let errors: Vec<&Reply> = results.iter().filter_map(|(_, error)| error.as_ref()).collect();
            assert!(
                errors.is_empty(),
                "{} of {} commands failed, first with {:?}",
                errors.len(),
                results.len(),
                errors[0]
            );
        });
    }
}

#[test]
fn hot_counter_is_fast() {
    const CONNECTIONS: usize = 20;
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let start = Instant::now();
        let replies = join_all((1..=NODES).cycle().take(CONNECTIONS).map(async |node| {
            let (mut connection, mut replies) = (cluster.listeners.connection(node), Vec::new());
            while start.elapsed() < Duration::from_secs(10) {
                replies.push(connection.call("INCR counter").await);
            }
            replies
        }))
        .await;

        let (errors, mut counts): (Vec<Reply>, Vec<Reply>) = replies.into_iter().flatten().partition(Reply::is_error);
        let rate = counts.len() as f64 / start.elapsed().as_secs_f64();
        println!("one counter, {CONNECTIONS} connections: {rate:.1} increments per second, {} errors", errors.len());
        assert_eq!(errors.first(), None);
        counts.sort();
        assert!(counts.iter().zip(1..).all(|(count, expected)| *count == Reply::Integer(expected)), "{counts:?}");
        assert!(rate >= 100.0, "{rate:.1} increments per second are too few");
    });
}

/// The node next to which [`nearby_client`] runs.
const NEARBY_NODE: usize = 2;

/// Returns a client that is next to one node and far from the others, and has measured its distance to all of them.
async fn nearby_client(cluster: &Cluster) -> Client {
    let (client_host, node_host) = (address(101).ip(), address(NEARBY_NODE).ip());
    cluster.network.set_both(client_host, node_host, |link| link.latency = Duration::ZERO);
    let client = cluster.client(1).await;
    for key in 0..KEYS {
        client.set(format!("warm-up{key}"), "1").await.unwrap();
    }
    client
}

/// Runs a request `count` times in sequence, and returns the numbers of round trips in ascending order.
async fn sample(count: usize, request: impl AsyncFn(usize)) -> Vec<f64> {
    let mut round_trips = Vec::new();
    for index in 0..count {
        let start = Instant::now();
        request(index).await;
        round_trips.push(start.elapsed().div_duration_f64(ROUND_TRIP));
        sleep(2 * ROUND_TRIP).await;
    }
    round_trips.sort_by(f64::total_cmp);
    round_trips
}

/// Checks the median and a high percentile of a request, first without loss, and then with loss between the nodes and on
/// `client_links`.
async fn assert_one_round_trip(
    cluster: &Cluster,
    name: &str,
    client_links: &[(usize, usize)],
    percentile: usize,
    request: impl AsyncFn(usize),
) {
    const SAMPLES: usize = 1_000;
    for (loss, tail_max) in [(0.0, 1.15), (0.03, 2.3)] {
        for (one, other) in [(1, 2), (1, 3), (2, 3)].iter().chain(client_links) {
            cluster.network.set_both(address(*one).ip(), address(*other).ip(), |link| link.loss = loss);
        }
        let round_trips = sample(SAMPLES, &request).await;

        let (median, tail) = (round_trips[SAMPLES / 2], round_trips[SAMPLES * percentile / 100]);
        println!("{name}, loss {loss}: median {median:.2}, p{percentile} {tail:.2} round trips");
        assert!(median <= 1.15 && tail <= tail_max);
    }
}

#[test]
fn set_next_to_an_owner_takes_one_round_trip() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let client = nearby_client(&cluster).await;
        let set = async |index| drop(client.set(format!("k{}", index % 100), "1").await.unwrap());
        assert_one_round_trip(&cluster, "set next to an owner", &[(101, 1), (101, 3)], 99, set).await;
    });
}

#[test]
fn multi_set_uses_the_nearest_owner() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let client = nearby_client(&cluster).await;
        let set_all = async |_| {
            let outcomes = client.multi_set((0..KEYS).map(|key| (format!("k{key}"), "1"))).await;
            assert!(outcomes.iter().all(Result::is_ok));
        };
        let round_trips = sample(9, set_all).await;
        assert!(round_trips[4] <= 1.15, "{round_trips:?}");
    });
}

// Consensus does not order overwrites with W = 1. If two distant clients each used their nearest owner, the second
// overwrite would not see the first, and both values would remain as siblings.
#[test]
fn overwrites_below_a_majority_share_a_coordinator() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let first = nearby_client(&cluster).await;
        cluster.network.set_both(address(102).ip(), address(3).ip(), |link| link.latency = Duration::ZERO);
        let second = cluster.client(2).await;
        for key in 0..KEYS {
            second.set(format!("warm-up{key}"), "2").await.unwrap();
        }

        for key in (0..KEYS).map(|key| format!("k{key}")) {
            for (client, value) in [(&first, "old"), (&second, "new")] {
                client.set_with(key.clone(), value, SetOptions::default().w(Consistency::One)).await.unwrap();
            }
            sleep(2 * ROUND_TRIP).await;
            let found = first.get(key).await.unwrap();
            assert_eq!(found.siblings.iter().map(|sibling| &sibling.value[..]).collect::<Vec<_>>(), [b"new"]);
        }
    });
}

/// Returns a client that is far from all nodes, and has read often enough to prefer direct reads.
async fn distant_client(cluster: &Cluster) -> Client {
    let client = cluster.client(1).await;
    for key in 0..KEYS {
        client.set(format!("k{key}"), "1").await.unwrap();
        client.get(format!("k{key}")).await.unwrap();
    }
    client
}

#[test]
fn distant_client_reads_in_one_round_trip() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let client = distant_client(&cluster).await;
        let get = async |index| {
            let found = client.get(format!("k{}", index % KEYS as usize)).await.unwrap();
            assert_eq!(found.siblings[0].value, "1");
        };
        // At 3% loss, 1.0% of the reads lose two of their three exchanges and wait for a retransmission. The p99 is
        // therefore on either side of that wait, depending on the seed.
        assert_one_round_trip(&cluster, "get from a distant client", &[(101, 1), (101, 2), (101, 3)], 98, get).await;
    });
}

#[test]
fn direct_reads_leave_expiry_to_a_coordinator() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation).await;
        let client = distant_client(&cluster).await;
        let mut redis = cluster.listeners.connection(1);
        assert!(!redis.call("PEXPIRE k0 100").await.is_error());
        sleep(8 * ROUND_TRIP + Duration::from_millis(100)).await;

        let direct_before = cluster.metric(3, "dynamomini_direct_gets_total").await;
        assert!(!client.get("k0").await.unwrap().exists());
        assert!(cluster.metric(3, "dynamomini_direct_gets_total").await > direct_before);

        cluster.skew_all(-60_000).await;
        assert!(!client.get("k0").await.unwrap().exists(), "the value returned when the clocks were set back");
    });
}

#[test]
fn direct_reads_never_return_a_stale_copy() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let client = distant_client(&cluster).await;
        // The stale owner is the nearest one, so its response always arrives first.
        cluster.network.set_both(address(101).ip(), address(3).ip(), |link| link.latency = ROUND_TRIP / 3);
        let writer = cluster.pinned(2, 1).await;
        // Node 1 stays cut off from node 3, so that it cannot deliver its hint.
        cluster.partition(&[1], &[3], true);
        writer.set("k0", "2").await.unwrap();
        let engines = cluster.engines();
        let stored = async |node| records(&engines[&node], cluster.info.partitions.buckets()).await;
        assert_ne!(stored(3).await, stored(2).await);

        let direct_before = cluster.metric(3, "dynamomini_direct_gets_total").await;
        let found = client.get("k0").await.unwrap();
        assert_eq!(found.siblings.iter().map(|sibling| &sibling.value[..]).collect::<Vec<_>>(), [b"2"]);
        assert!(cluster.metric(3, "dynamomini_direct_gets_total").await > direct_before);
        sleep(8 * ROUND_TRIP).await;
        assert!(stored(3).await == stored(2).await, "read repair must update the stale owner");
    });
}

/// A Redis cursor names a bucket, so a step of `SCAN` must read to the end of one. That needs no further request.
#[test]
fn scan_step_ends_its_bucket_without_a_further_request() {
    const STORED: usize = 2_000;
    const COUNT: usize = 200;
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation).await;
        let mut connection = cluster.listeners.connection(1);
        for first in (0..STORED).step_by(100) {
            let pairs: String = (first..first + 100).map(|key| format!(" k{key} v")).collect();
            assert!(!connection.call(&format!("MSET{pairs}")).await.is_error());
        }
        sleep(Duration::from_secs(5)).await;

        let mut cursor = "0".to_owned();
        let mut listed = Vec::new();
        loop {
            let started = Instant::now();
            let reply = connection.call(&format!("SCAN {cursor} COUNT {COUNT}")).await;
            // The first bucket gives an estimate of the number of buckets to read, which may be too low once.
            assert!(started.elapsed() < 4 * ROUND_TRIP, "cursor {cursor}: {:?}", started.elapsed());
            let Reply::Array(page) = reply else { panic!("{reply}") };
            let [Reply::Bulk(next), Reply::Array(keys)] = &page[..] else { panic!("{page:?}") };
            listed.extend(keys.iter().map(Reply::to_string));
            cursor = String::from_utf8(next.to_vec()).unwrap();
            if cursor == "0" {
                break;
            }
            assert!(keys.len() >= COUNT, "only the last step has fewer keys");
        }
        assert_eq!(listed.len(), STORED);
        assert_eq!(listed.iter().collect::<BTreeSet<_>>().len(), STORED);
    });
}
