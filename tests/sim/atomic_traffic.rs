//! A batch of an atomic namespace sends only its own changes to the owners that have the previous register.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::cluster::{Cluster, address};
use crate::fixtures::atomic::{run, start};
use crate::world::simulate;

const VALUE_BYTES: usize = 1024;
const WRITES: u64 = 100;

/// Writes incompressible values through a node, one after another. Returns the bytes that all nodes send for each.
async fn bytes_per_write(cluster: &Cluster, node: usize) -> u64 {
    let sent = || (1..=3).map(|node| cluster.network.sent_by(address(node).ip())).sum::<u64>();
    let mut rng = StdRng::seed_from_u64(node as u64);
    let mut client = cluster.listeners.connection(node);
    let before = sent();
    for key in 0..WRITES {
        let value: String = (0..VALUE_BYTES).map(|_| rng.random_range('a'..='z')).collect();
        assert_eq!(run(&mut client, &format!("SET {key} {value}")).await, "OK");
    }
    (sent() - before) / WRITES
}

#[test]
fn batch_does_not_resend_the_changes_of_earlier_batches() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        sleep(Duration::from_secs(5)).await;
        // A value goes to the sequencer, and then to two owners in the register and again as a record.
        for node in 1..=3 {
            let bytes = bytes_per_write(&cluster, node).await;
            println!("a write through node {node} sends {bytes} bytes");
            assert!(bytes < 8 * VALUE_BYTES as u64, "a write through node {node} sends {bytes} bytes");
        }
    });
}
