//! Requests succeed promptly as long as a quorum is reachable. The tests cover three cases: conditional writes with an
//! unresponsive owner, sessions with a node that only clients can reach, and requests from a former member.

use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, GetOptions, PutOptions};
use dynamomini::types::{Consistency, Namespace};
use dynamomini_wire::rpc::{GetRequest, Reply, Request};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, address};
use crate::network::Conditions;
use crate::world::{Simulation, simulate};

/// Longer than any request here should take, and much shorter than the client's timeout.
const MAX_LATENCY: Duration = Duration::from_secs(1);

const CONDITIONS: Conditions = Conditions {
    latency: Duration::from_micros(300),
    jitter: Duration::from_micros(100),
    loss: 0.0,
    duplication: 0.0,
    reordering: 0.0,
    blocked: false,
    burst: Duration::ZERO,
    rate_limit: None,
    bandwidth: None,
};

/// Tries to create a key, and returns whether this client won.
async fn compete(client: &Client, key: String, value: &'static str) -> bool {
    let start = Instant::now();
    let put = client.put(key.clone(), value, PutOptions::if_absent()).await;
    assert!(start.elapsed() < MAX_LATENCY, "{key} took {:?}: {put:?}", start.elapsed());
    match put {
        Ok(_) => true,
        Err(ClientError::Condition(_)) => false,
        Err(error) => panic!("{key}: {error}"),
    }
}

#[test]
fn one_conditional_writer_wins_despite_unresponsive_owner() {
    simulate(1, 0.1, |simulation: Simulation| async move {
        let cluster = Cluster::start(simulation, CONDITIONS, 3).await;
        let (one, two) = (cluster.pinned(1, 1).await, cluster.pinned(2, 2).await);
        for client in [&one, &two] {
            client.put("warm", "up", PutOptions::default()).await.unwrap();
        }
        cluster.isolate(3, true);
        let race = |number| {
            let key = format!("lock {number}");
            let (one, two) = (&one, &two);
            async move { tokio::join!(compete(one, key.clone(), "one"), compete(two, key, "two")) }
        };
        for (number, won) in join_all((0..30).map(race)).await.into_iter().enumerate() {
            assert!(won.0 != won.1, "lock {number}: {won:?}");
        }
    });
}

#[test]
fn deleted_key_is_absent_despite_lagging_owner() {
    simulate(5, 0.1, |simulation: Simulation| async move {
        let cluster = Cluster::start(simulation, CONDITIONS, 3).await;
        let (near, far) = (cluster.pinned(1, 1).await, cluster.pinned(2, 3).await);
        let delay = Duration::from_millis(40);
        for other in [1, 2] {
            cluster.network.set_both(address(other).ip(), address(3).ip(), |link| link.latency = delay);
        }
        // The latency estimates need a few samples.
        for _ in 0..10 {
            far.put("warm", "up", PutOptions::default()).await.unwrap();
        }
        for (number, client) in [&near, &far].into_iter().cycle().take(10).enumerate() {
            let key = format!("key {number}");
            near.put(key.clone(), "first", PutOptions::default()).await.unwrap();
            sleep(4 * delay).await;
            near.delete(key.clone(), PutOptions::default()).await.unwrap();
            client.put(key.clone(), "second", PutOptions::if_absent()).await.unwrap();
            let rejected = client.put(key.clone(), "third", PutOptions::if_absent()).await.unwrap_err();
            assert!(matches!(rejected, ClientError::Condition(_)), "{rejected}");
            assert_eq!(near.get(key).await.unwrap().value().unwrap().unwrap(), "second");
        }
    });
}

#[test]
fn conditional_write_fails_over_from_unresponsive_coordinator() {
    simulate(2, 0.1, |simulation: Simulation| async move {
        let cluster = Cluster::start(simulation, CONDITIONS, 3).await;
        let client = cluster.client(1).await;
        let put = async |key: String| {
            let start = Instant::now();
            client.put(key.clone(), "value", PutOptions::if_absent()).await.unwrap();
            (key, start.elapsed())
        };
        join_all((0..30).map(|number| put(format!("before {number}")))).await;
        cluster.isolate(1, true);
        cluster.network.set_both(address(1).ip(), address(101).ip(), |link| link.blocked = true);
        for (key, latency) in join_all((0..30).map(|number| put(format!("after {number}")))).await {
            assert!(latency < MAX_LATENCY, "{key} took {latency:?}");
        }
    });
}

#[test]
fn session_reads_succeed_while_one_node_is_isolated() {
    simulate(3, 0.1, |simulation: Simulation| async move {
        let cluster = Cluster::start(simulation, CONDITIONS, 3).await;
        let (connected, isolated) = (cluster.pinned(1, 1).await, cluster.pinned(2, 3).await);
        connected.put("key", "first", PutOptions::default()).await.unwrap();
        sleep(MAX_LATENCY).await;
        cluster.isolate(3, true);
        // The write fails, but the isolated node still stores it.
        let options = PutOptions { timeout: Some(Duration::from_millis(700)), ..PutOptions::default() };
        isolated.put("key", "cut off", options).await.unwrap_err();
        connected.put("key", "second", PutOptions::default()).await.unwrap();

        let reader = cluster.client(3).await;
        let read_one = || GetOptions { r: Some(Consistency::One), ..GetOptions::default() };
        let mut isolated_reads = 0;
        for _ in 0..20 {
            let session = reader.session();
            for _ in 0..10 {
                let start = Instant::now();
                let found = session.get_with("key", read_one()).await.unwrap();
                assert!(start.elapsed() < MAX_LATENCY, "a read took {:?}", start.elapsed());
                isolated_reads += usize::from(found.siblings.iter().any(|sibling| sibling.value == "cut off"));
            }
            // After this write, no single node has both the written value and everything that the session has read.
            session.put("key", "its own", PutOptions::default()).await.unwrap();
            let found = session.get_with("key", read_one()).await.unwrap();
            assert!(found.siblings.iter().any(|sibling| sibling.value == "its own"), "{found:?}");
        }
        assert!(isolated_reads > 0, "no read returned the value that only the isolated node has");
    });
}

#[test]
fn request_from_non_member_gets_retryable_error() {
    simulate(4, 0.1, |simulation: Simulation| async move {
        let cluster = Cluster::start(simulation, CONDITIONS, 3).await;
        let keys = vec![Bytes::from("key").into()];
        let request = Request::Get(GetRequest {
            namespace: Namespace::default(),
            keys,
            r: None,
            strict: false,
            sloppy: false,
            headers_only: false,
        });
        let Reply::Error(error) = cluster.request_as("node/gone", 1, request).await.unwrap() else {
            panic!("a request from a non-member was served")
        };
        assert!(error.is_retryable(), "{error}");
    });
}
