//! Large values on links that need more than a replica timeout to carry them.

use std::time::Duration;

use tokio::time::sleep;

use crate::atomic::run;
use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::replicas::difference;
use crate::world::{Simulation, simulate};

/// The bytes per second of every link.
const BANDWIDTH: u32 = 250_000;
/// The time in which the links carry everything that a test sends.
const DRAIN_TIME: Duration = Duration::from_secs(4);

async fn start(simulation: Simulation, setup: Setup) -> Cluster {
    let conditions = Conditions { bandwidth: Some(f64::from(BANDWIDTH)), ..Conditions::default() };
    Cluster::start_with(simulation, conditions, setup).await
}

/// Returns the bytes that all nodes have sent.
fn sent(cluster: &Cluster) -> u64 {
    cluster.running().into_iter().map(|node| cluster.network.sent_by(address(node).ip())).sum()
}

/// Checks that a value of `size` bytes was sent `copies` times. Headers, lost packets and other messages add some bytes.
#[track_caller]
fn assert_copies(bytes: u64, size: u64, copies: u64) {
    assert!((copies * size..copies * size * 14 / 10).contains(&bytes), "{bytes} bytes for {copies} times {size}");
}

#[test]
fn record_is_sent_to_each_owner_once() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { nodes: 3, strict: true, ..Setup::default() }).await;
        let client = &mut cluster.listeners.connection(1);
        let before = sent(&cluster);
        assert_eq!(run(client, "SETRANGE large 249999 x").await, "250000");
        sleep(DRAIN_TIME).await;
        assert_copies(sent(&cluster) - before, 250_000, 2);
        assert_eq!(difference(&cluster).await, None);
    });
}

#[test]
fn large_reply_of_an_owner_is_awaited() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { nodes: 4, strict: true, ..Setup::default() }).await;
        assert_eq!(run(&mut cluster.listeners.connection(1), "SETRANGE large 249999 x").await, "250000");
        // One of the nodes does not own the key.
        for node in 1..=4 {
            sleep(DRAIN_TIME).await;
            assert_eq!(run(&mut cluster.listeners.connection(node), "GETRANGE large -1 -1").await, r#""x""#);
        }
    });
}
