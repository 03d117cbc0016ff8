//! Nothing fails, and nothing waits for long, while a quorum can be reached: of conditional writes beside a silent
//! owner, of sessions beside one that only clients reach, of requests that meet a node which is no member any more.

use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, ClientError, GetOptions, PutOptions};
use dynamomini::types::{Consistency, Namespace};
use dynamomini::wire::rpc::{GetRequest, Reply, Request};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, address};
use crate::network::Conditions;
use crate::world::{Simulation, simulate};

/// Longer than any of these should take, and far shorter than a client waits.
const SOON: Duration = Duration::from_secs(1);

const CONDITIONS: Conditions = Conditions {
    latency: Duration::from_micros(300),
    jitter: Duration::from_micros(100),
    loss: 0.0,
    duplication: 0.0,
    reordering: 0.0,
    blocked: false,
    police: None,
};

/// One of two who both put a key that is absent.
async fn compete(client: &Client, key: String, value: &'static str) -> bool {
    let began = Instant::now();
    let put = client.put(key.clone(), value, PutOptions::if_absent()).await;
    assert!(began.elapsed() < SOON, "{key} took {:?}: {put:?}", began.elapsed());
    match put {
        Ok(_) => true,
        Err(ClientError::Condition(_)) => false,
        Err(error) => panic!("{key}: {error}"),
    }
}

#[test]
fn of_two_conditional_writers_one_wins_soon_beside_a_silent_owner() {
    simulate(1, 0.1, |simulation: Simulation| async move {
        let cluster = Cluster::start(simulation, CONDITIONS, 3).await;
        let (one, two) = (cluster.pinned(1, 1).await, cluster.pinned(2, 2).await);
        for client in [&one, &two] {
            client.put("warm", "up", PutOptions::default()).await.unwrap();
        }
        cluster.cut(3, true);
        let both = |number| {
            let key = format!("lock {number}");
            let (one, two) = (&one, &two);
            async move { tokio::join!(compete(one, key.clone(), "one"), compete(two, key, "two")) }
        };
        for (number, won) in join_all((0..30).map(both)).await.into_iter().enumerate() {
            assert!(won.0 != won.1, "lock {number}: {won:?}");
        }
    });
}

#[test]
fn a_deleted_key_is_absent_though_one_owner_has_not_heard_of_it() {
    simulate(5, 0.1, |simulation: Simulation| async move {
        let cluster = Cluster::start(simulation, CONDITIONS, 3).await;
        let (near, far) = (cluster.pinned(1, 1).await, cluster.pinned(2, 3).await);
        let trip = Duration::from_millis(40);
        for other in [1, 2] {
            cluster.network.set_both(address(other).ip(), address(3).ip(), |link| link.latency = trip);
        }
        // It takes a few answers to know how long they take.
        for _ in 0..10 {
            far.put("warm", "up", PutOptions::default()).await.unwrap();
        }
        for (number, client) in [&near, &far].into_iter().cycle().take(10).enumerate() {
            let key = format!("key {number}");
            near.put(key.clone(), "first", PutOptions::default()).await.unwrap();
            sleep(4 * trip).await;
            near.delete(key.clone(), PutOptions::default()).await.unwrap();
            client.put(key.clone(), "second", PutOptions::if_absent()).await.unwrap();
            let refused = client.put(key.clone(), "third", PutOptions::if_absent()).await.unwrap_err();
            assert!(matches!(refused, ClientError::Condition(_)), "{refused}");
            assert_eq!(near.get(key).await.unwrap().value().unwrap().unwrap(), "second");
        }
    });
}

#[test]
fn a_conditional_write_goes_on_elsewhere_when_its_coordinator_falls_silent() {
    simulate(2, 0.1, |simulation: Simulation| async move {
        let cluster = Cluster::start(simulation, CONDITIONS, 3).await;
        let client = cluster.client(1).await;
        let put = async |key: String| {
            let began = Instant::now();
            client.put(key.clone(), "value", PutOptions::if_absent()).await.unwrap();
            (key, began.elapsed())
        };
        join_all((0..30).map(|number| put(format!("before {number}")))).await;
        cluster.cut(1, true);
        cluster.network.set_both(address(1).ip(), address(101).ip(), |link| link.blocked = true);
        for (key, took) in join_all((0..30).map(|number| put(format!("after {number}")))).await {
            assert!(took < SOON, "{key} took {took:?}");
        }
    });
}

#[test]
fn a_session_reads_on_while_one_node_is_cut_off_from_the_others() {
    simulate(3, 0.1, |simulation: Simulation| async move {
        let cluster = Cluster::start(simulation, CONDITIONS, 3).await;
        let (well, cut_off) = (cluster.pinned(1, 1).await, cluster.pinned(2, 3).await);
        well.put("key", "first", PutOptions::default()).await.unwrap();
        sleep(SOON).await;
        cluster.cut(3, true);
        // It fails, and is there all the same: at the node that is cut off alone.
        let options = PutOptions { timeout: Some(Duration::from_millis(700)), ..PutOptions::default() };
        cut_off.put("key", "cut off", options).await.unwrap_err();
        well.put("key", "second", PutOptions::default()).await.unwrap();

        let reader = cluster.client(3).await;
        let one = || GetOptions { r: Some(Consistency::One), ..GetOptions::default() };
        let mut seen = 0;
        for _ in 0..20 {
            let session = reader.session();
            for _ in 0..10 {
                let began = Instant::now();
                let found = session.get_with("key", one()).await.unwrap();
                assert!(began.elapsed() < SOON, "a read took {:?}", began.elapsed());
                seen += usize::from(found.siblings.iter().any(|sibling| sibling.value == "cut off"));
            }
            // What it wrote, no single node has together with what it read.
            session.put("key", "its own", PutOptions::default()).await.unwrap();
            let found = session.get_with("key", one()).await.unwrap();
            assert!(found.siblings.iter().any(|sibling| sibling.value == "its own"), "{found:?}");
        }
        assert!(seen > 0, "nobody read what only the node has that is cut off");
    });
}

#[test]
fn what_a_node_that_is_no_member_asks_for_may_be_asked_of_another() {
    simulate(4, 0.1, |simulation: Simulation| async move {
        let cluster = Cluster::start(simulation, CONDITIONS, 3).await;
        let keys = vec![Bytes::from("key").into()];
        let request = Request::Get(GetRequest { namespace: Namespace::default(), keys, r: None, strict: false });
        let Reply::Error(error) = cluster.ask_as("node/gone", 1, request).await.unwrap() else {
            panic!("a stranger was served")
        };
        assert!(error.is_retryable(), "{error}");
    });
}
