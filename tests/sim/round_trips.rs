//! Counts how many node-to-node round trips each Redis command takes. The network has a fixed latency, so the count
//! follows from the elapsed virtual time. Run with `--nocapture` to see the figures.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup};
use crate::network::Conditions;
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
