//! Load shedding: an overloaded node completes the admitted requests before their deadlines, and rejects all other
//! requests immediately.

use std::time::Duration;

use dynamomini::client::{ClientError, GetOptions, PutOptions};
use dynamomini::types::Consistency;
use dynamomini_node::AdmissionLimits;
use dynamomini_wire::error::ServeError;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};

use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::world::{Simulation, simulate};

/// With a round trip of 40 ms to the replicas, these limits allow 400 gets per second.
const LIMITS: AdmissionLimits = AdmissionLimits { work: 16, waiting: 64, bytes: 1 << 20 };
/// Three times the node's capacity.
const PER_SECOND: u32 = 1_200;
const SECONDS: u32 = 3;
const TIMEOUT: Duration = Duration::from_millis(250);

/// The outcome of a get.
#[derive(Debug, PartialEq)]
enum Outcome {
    Served,
    Rejected,
}

#[test]
fn overloaded_node_keeps_throughput_and_sheds_excess() {
    simulate(5, 0.1, |simulation: Simulation| async move {
        let near = Conditions { latency: Duration::from_micros(300), ..Conditions::default() };
        let setup = Setup { nodes: 3, admission_limits: Some(LIMITS), ..Setup::default() };
        let cluster = Cluster::start_with(simulation, near, setup).await;
        // A single client would slow down instead of overloading the node.
        let clients = join_all((1..=5).map(|number| cluster.pinned(number, 1))).await;
        let client = &clients[0];
        let write_all = PutOptions { w: Some(Consistency::All), ..PutOptions::default() };
        client.put("key", "value", write_all).await.unwrap();
        for (one, other) in [(1, 2), (1, 3), (2, 3)] {
            let (one, other) = (address(one).ip(), address(other).ip());
            cluster.network.set_both(one, other, |link| link.latency = Duration::from_millis(20));
        }
        let start = Instant::now();
        let get = |number: u32| {
            let client = &clients[number as usize % clients.len()];
            async move {
                sleep_until(start + Duration::from_secs(1) * number / PER_SECOND).await;
                let options =
                    GetOptions { r: Some(Consistency::Count(2)), timeout: Some(TIMEOUT), ..GetOptions::default() };
                match client.get_with("key", options).await {
                    Ok(found) => {
                        assert!(found.exists());
                        Outcome::Served
                    }
                    Err(error) => {
                        assert!(error.is_retryable() && !error.may_have_applied(), "{error}");
                        Outcome::Rejected
                    }
                }
            }
        };
        let work = join_all((0..PER_SECOND * SECONDS).map(get));
        let watch = async {
            let mut peak = 0;
            while start.elapsed() < Duration::from_secs(SECONDS.into()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
                peak = peak.max(cluster.in_flight(1).await);
            }
            peak
        };
        let (outcomes, peak) = tokio::join!(work, watch);
        let served = outcomes.iter().filter(|outcome| **outcome == Outcome::Served).count();
        let overloads: u64 = clients.iter().map(|client| client.metrics().overloads).sum();
        println!("{served} of {} served, {overloads} rejected, at most {peak} in flight", outcomes.len());
        // The capacity is 16 requests every 40 ms.
        assert!(served >= 1_000, "{served} of 1200");
        assert!(overloads > 1_000, "{overloads}");
        // The bound allows for 16 running requests, 64 queued requests, and a few requests that are being rejected.
        assert!(peak <= 16 + 64 + 20, "{peak}");
        // The node recovers as soon as the load ends.
        assert!(client.get("key").await.unwrap().exists());
    });
}

#[test]
fn client_avoids_overloaded_node() {
    simulate(6, 0.1, |simulation: Simulation| async move {
        // One node admits nothing.
        let node_admission_limits = [(2, AdmissionLimits { work: 1, waiting: 0, bytes: 0 })].into();
        let setup = Setup { nodes: 3, node_admission_limits, ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = cluster.client(1).await;
        for number in 0..200 {
            client.put(format!("key{number}"), "value", PutOptions::default()).await.unwrap();
            assert!(client.get(format!("key{number}")).await.unwrap().exists());
        }
        let metrics = client.metrics();
        assert!(metrics.overloads > 0, "the overloaded node received no requests");
        // The client soon avoids the overloaded node. For reads, it then tries the other nodes first. For writes, it
        // starts with the overloaded node only if that node is the key's first owner.
        assert!(metrics.overloads < 150, "{}", metrics.overloads);
        let pinned = cluster.pinned(2, 2).await;
        let options = GetOptions { timeout: Some(Duration::from_millis(500)), ..GetOptions::default() };
        let error = pinned.get_with("key1", options).await.unwrap_err();
        assert!(
            matches!(&error, ClientError::Rejected(ServeError::Overloaded(_)) | ClientError::Unreachable(_)),
            "{error}"
        );
        assert!(error.is_retryable() && error.to_string().contains("overloaded"), "{error}");
    });
}
