//! Bursts of more calls than the cluster can serve at once.

use std::time::Duration;

use dynamomini::client::{Client, ClientError, ScanOptions, SetOptions, Written};
use dynamomini_node::AdmissionLimits;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::library::{all_keys, eventually, three_nodes, with_cluster};

/// Returns the setup of nodes that work on `work` keys at a time. Simulated code takes no time, so this limit and the
/// latency between the nodes determine the cluster's capacity.
fn limited_to(work: usize) -> Setup {
    Setup { admission_limits: Some(AdmissionLimits { work, ..AdmissionLimits::CLIENTS }), ..three_nodes() }
}

/// Slows the links between the nodes, and starts `count` writes at once.
async fn burst(cluster: &Cluster, client: &Client, count: usize) -> Vec<Result<Written, ClientError>> {
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        let latency = Duration::from_millis(10);
        cluster.network.set_both(address(one).ip(), address(other).ip(), |link| link.latency = latency);
    }
    let start = Instant::now();
    let results = join_all((0..count).map(|number| client.set(number.to_string(), "v"))).await;
    let metrics = client.metrics();
    println!(
        "{} of {count} writes succeeded in {:?}, with {} attempts, {} hedges and {} failovers",
        results.iter().flatten().count(),
        start.elapsed(),
        metrics.attempts,
        metrics.hedges,
        metrics.failovers
    );
    results
}

#[test]
fn burst_within_capacity_succeeds() {
    with_cluster(limited_to(24), async |cluster| {
        let client = cluster.client(1).await;
        for result in burst(&cluster, &client, 10_000).await {
            result.unwrap();
        }
        assert_eq!(client.metrics().failovers, 0);
    });
}

#[test]
fn excess_calls_fail_as_not_applied() {
    with_cluster(limited_to(2), async |cluster| {
        let client = cluster.client(1).await;
        let results = burst(&cluster, &client, 3_000).await;
        for error in results.iter().filter_map(|result| result.as_ref().err()) {
            assert!(error.is_retryable() && !error.may_have_applied(), "{error}");
        }

        // Six keys per round trip of 20 ms are at most 1,500 before the deadline.
        let succeeded = results.iter().flatten().count();
        assert!((1_000..1_500).contains(&succeeded), "{succeeded}");
        assert_eq!(all_keys(&client, "", ScanOptions::default().keys_only(true)).await.len(), succeeded);
    });
}

#[test]
fn stuck_calls_do_not_block_others() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.pinned(1, 1).await;
        cluster.pause(1);
        let timeout = SetOptions::default().timeout(Duration::from_secs(30));
        let stuck = join_all((0..300).map(|number| client.set_with(number.to_string(), "v", timeout.clone())));
        let resume = async {
            // More calls than the window holds are sent, although none has completed.
            sleep(Duration::from_millis(1_500)).await;
            assert!(client.metrics().attempts >= 300, "{:?}", client.metrics().attempts);
            cluster.resume(1);
        };
        tokio::join!(stuck, resume);
        eventually("the client works again", async || client.set("k", "v").await.is_ok()).await;
    });
}
