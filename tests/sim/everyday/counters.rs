//! The native client's `incr` and `expire`, in both kinds of namespace. The swarm checks that they are linearizable.

use std::cell::Cell;
use std::time::Duration;

use dynamomini::client::{Client, PutOptions, SetOptions, TypedError};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::Namespace;
use dynamomini_model::version::RequestId;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::modify::{CounterTtl, Modification, Modified, ModifyRequest};
use dynamomini_wire::rpc::{Reply, Request};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::library::{
    client_with_grant, eventually, namespace, on_disks, pinned_each, three_nodes, wait_until_connected, with_cluster,
};
use crate::network::Conditions;
use crate::world::simulate;

const ROUND_TRIP: Duration = Duration::from_millis(50);
const MINUTE: Duration = Duration::from_secs(60);

fn both_kinds(setup: Setup) -> [Setup; 2] {
    [setup.clone(), Setup { atomic: [Namespace::default()].into(), ..setup }]
}

fn in_both_kinds(setup: Setup, scenario: impl AsyncFnOnce(Cluster) + Copy + Send + 'static) {
    for setup in both_kinds(setup) {
        with_cluster(setup, scenario);
    }
}

/// Runs a scenario in both kinds of namespace, with [`ROUND_TRIP`] between all hosts.
fn far_apart(scenario: impl AsyncFnOnce(Cluster) + Copy + Send + 'static) {
    for setup in both_kinds(on_disks()) {
        simulate(1, 0.0, move |simulation| async move {
            let conditions = Conditions { latency: ROUND_TRIP / 2, ..Conditions::default() };
            let cluster = Cluster::start_with(simulation, conditions, setup).await;
            wait_until_connected(&cluster).await;
            scenario(cluster).await;
        });
    }
}

async fn count(client: &Client, key: &str) -> Option<i64> {
    client.json().get(key).await.unwrap()
}

async fn ttl_seconds(client: &Client, key: &str) -> Option<u64> {
    client.strings().ttl(key).await.unwrap().map(|ttl| (ttl + Duration::from_millis(500)).as_secs())
}

#[track_caller]
fn assert_each_sum_once(mut sums: Vec<i64>, total: i64) {
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=total));
}

#[test]
fn fifty_increments_take_at_most_five_round_trips() {
    far_apart(async |cluster| {
        let clients = join_all((1..=3).map(|number| cluster.client(number))).await;
        for client in &clients {
            // The first calls open connections, and make an atomic namespace choose its sequencer.
            for _ in 0..3 {
                client.incr("warm", 1).await.unwrap();
            }
        }
        for sharing in 1..=clients.len() {
            let key = format!("hot{sharing}");
            let started = Instant::now();
            let sums = join_all((0..50).map(|number| clients[number % sharing].incr(&key, 1))).await;
            let round_trips = started.elapsed().div_duration_f64(ROUND_TRIP);
            println!("50 increments by {sharing} clients: {round_trips:.2} round trips");
            assert_each_sum_once(sums.into_iter().map(Result::unwrap).collect(), 50);
            assert!(round_trips <= 5.0, "{sharing} clients have needed {round_trips} round trips");
        }
    });
}

/// Each node dies in turn: before a burst has reached it, while its proposal is on the way, and after the others have voted.
#[test]
fn count_is_exact_when_a_node_is_killed() {
    far_apart(async |mut cluster| {
        let client = cluster.client(1).await;
        for (node, halves) in (1..=3).flat_map(|node| (1..=3).map(move |halves| (node, halves))) {
            eventually("all nodes serve the key", async || client.incr("count", 0).await.is_ok()).await;
            client.remove("count").await.unwrap();
            let burst = join_all((0..50).map(|_| client.incr("count", 1)));
            let kill = async {
                sleep(ROUND_TRIP / 2 * halves - Duration::from_millis(10)).await;
                cluster.crash(node);
            };
            let (sums, ()) = tokio::join!(burst, kill);
            assert_each_sum_once(sums.into_iter().map(Result::unwrap).collect(), 50);
            assert_eq!(count(&client, "count").await, Some(50));

            cluster.restart_node(node).await;
            wait_until_connected(&cluster).await;
            eventually("the node is ready", async || cluster.is_ready(node)).await;
        }
        assert!(client.metrics().failovers + client.metrics().retries > 0, "no request was at a node that died");
    });
}

#[test]
fn increment_with_a_lost_reply_returns_its_own_sum() {
    in_both_kinds(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let other = cluster.client(2).await;
        client.incr("count", 1).await.unwrap();
        let drop_replies = |is_blocked| {
            for node in 1..=3 {
                cluster.network.set(address(node).ip(), address(101).ip(), |link| link.blocked = is_blocked);
            }
        };

        drop_replies(true);
        let attempts = client.metrics().attempts;
        let interfere = async {
            eventually("the increment is visible", async || count(&other, "count").await == Some(2)).await;
            other.incr("count", 10).await.unwrap();
            eventually("the client has retried", async || client.metrics().attempts > attempts + 1).await;
            sleep(Duration::from_millis(100)).await;
            drop_replies(false);
        };
        assert_eq!(tokio::join!(client.incr("count", 1), interfere).0.unwrap(), 2);
        assert_eq!(count(&other, "count").await, Some(12));
    });
}

/// Sends one attempt of a request for the key `k`.
async fn send(cluster: &Cluster, node: usize, is_atomic: bool, sequence: u64, attempt: u8, one: Modification) -> Reply {
    let request = ModifyRequest {
        namespace: Namespace::default(),
        key: Blob::copy(b"k"),
        modifications: vec![one],
        w: None,
        is_atomic,
        id: RequestId { client: 7, sequence },
        attempt,
        age_ms: 0,
    };
    cluster.request_as("admin/raw", node, Request::Modify(request)).await.unwrap()
}

/// One of the four nodes does not own the key, and forwards the attempts.
#[test]
fn attempts_at_any_nodes_apply_once() {
    in_both_kinds(Setup { nodes: 4, ..Setup::default() }, async |cluster| {
        let client = cluster.client(1).await;
        let is_atomic = client.view().is_atomic(&Namespace::default());

        // A retry that has changed nothing stops the first attempt.
        let expire = Modification::Expire(MINUTE);
        assert_eq!(send(&cluster, 1, is_atomic, 1, 1, expire).await, Reply::Modify(vec![Modified::Missing]));
        client.set("k", "1").await.unwrap();
        assert_ne!(send(&cluster, 2, is_atomic, 1, 0, expire).await, Reply::Modify(vec![Modified::TtlSet]));
        assert_eq!(ttl_seconds(&client, "k").await, None);

        let add = Modification::Add(1, CounterTtl::Keep);
        for (attempt, node) in (0..).zip([1, 2, 3, 4, 1]) {
            assert_eq!(send(&cluster, node, is_atomic, 2, attempt, add).await, Reply::Modify(vec![Modified::Sum(2)]));
        }

        // The first attempt of this retry went to the other kind of namespace, and may have been applied there.
        let reply = send(&cluster, 1, !is_atomic, 3, 1, add).await;
        assert!(matches!(reply, Reply::Error(_)), "{reply:?}");
        assert_eq!(count(&client, "k").await, Some(2));
    });
}

#[test]
fn increments_continue_through_a_conversion() {
    with_cluster(three_nodes(), async |cluster| {
        let admin = cluster.client(1).await;
        admin.create_namespace(namespace("shop"), None, NamespaceSettings::default()).await.unwrap();
        let clients = pinned_each(&cluster).await;
        let is_converted = Cell::new(false);
        let workers = clients.iter().map(async |client| {
            let client = client.in_namespace(namespace("shop")).with_timeout(MINUTE);
            let mut sums = Vec::new();
            while !is_converted.get() {
                sums.push(client.incr("count", 1).await.unwrap());
                sleep(Duration::from_millis(30)).await;
            }
            sums.push(client.incr("count", 1).await.unwrap());
            sums
        });
        let convert = async {
            let mut settings = NamespaceSettings::default();
            settings.atomic = Some(true);
            admin.alter_namespace(namespace("shop"), settings).await.unwrap();
            cluster.wait_until_atomic(&[namespace("shop")]).await;
            is_converted.set(true);
        };
        let sums = tokio::join!(join_all(workers), convert).0.concat();
        assert_each_sum_once(sums, count(&admin.in_namespace(namespace("shop")), "count").await.unwrap());
    });
}

#[test]
fn only_a_window_ends_despite_later_increments() {
    in_both_kinds(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let ttl = Duration::from_secs(5);
        for (in_window, sliding) in [(1, 1), (2, 2), (3, 3), (1, 4)] {
            assert_eq!(client.incr_in_window("window", 1, ttl).await.unwrap(), in_window);
            assert_eq!(client.incr_with("sliding", 1, SetOptions::default().ttl(ttl)).await.unwrap(), sliding);
            sleep(Duration::from_secs(2)).await;
        }
        client.incr("sliding", 1).await.unwrap();
        assert_eq!(ttl_seconds(&client, "sliding").await, Some(3));
    });
}

#[test]
fn failed_increment_changes_neither_value_nor_ttl() {
    in_both_kinds(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        client.multi_set([("text", "tea".to_owned()), ("large", (i64::MAX - 1).to_string())]).await;
        assert!(!cluster.listeners.connection(1).call("RPUSH list 1").await.is_error());
        for key in ["text", "list"] {
            let result = client.incr_with(key, 1, SetOptions::default().ttl(MINUTE)).await;
            assert!(matches!(result, Err(TypedError::Decode { .. })), "{result:?}");
            assert_eq!(ttl_seconds(&client, key).await, None);
        }

        // The calls that share a request fail independently.
        let results = join_all([2, 1, -1].map(|delta| client.incr("large", delta))).await;
        assert!(matches!(results[..], [Err(TypedError::Aborted { .. }), Ok(i64::MAX), Ok(_)]), "{results:?}");
    });
}

#[test]
fn expire_changes_only_the_ttl_of_an_existing_key() {
    in_both_kinds(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        assert!(!client.expire("session", MINUTE).await.unwrap());
        client.set("session", "ann").await.unwrap();
        assert!(client.expire("session", Duration::MAX).await.unwrap());
        assert!(client.expire("session", MINUTE).await.unwrap());
        assert_eq!(ttl_seconds(&client, "session").await, Some(60));
        assert_eq!(client.strings().get("session").await.unwrap().as_deref(), Some("ann"));

        assert!(client.expire("session", Duration::ZERO).await.unwrap());
        sleep(Duration::from_secs(1)).await;
        assert!(!client.expire("session", MINUTE).await.unwrap());

        for (number, grant) in [(2, "default/get/"), (3, "default/put/")] {
            let error = client_with_grant(&cluster, number, grant).await.expire("session", MINUTE).await.unwrap_err();
            assert!(error.to_string().starts_with("not permitted"), "{error}");
        }
    });
}

#[test]
fn expire_keeps_siblings_and_incr_takes_the_newest() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        for value in ["10", "20"] {
            client.put("k", value, PutOptions::default()).await.unwrap();
        }
        let error = client.expire("k", MINUTE).await.unwrap_err();
        assert!(error.to_string().contains("concurrent values") && !error.may_have_applied(), "{error}");
        assert_eq!(client.get("k").await.unwrap().siblings.len(), 2);
        assert_eq!(client.incr("k", 1).await.unwrap(), 21);
    });
}

/// The first call is in flight and dropped, while the others wait for it.
#[test]
fn waiting_calls_survive_a_dropped_one_or_change_nothing() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.pinned(1, 1).await;
        client.incr("count", 0).await.unwrap();
        cluster.pause(1);
        let brief = Duration::from_millis(50);
        timeout(brief, client.incr("count", 1)).await.unwrap_err();
        timeout(brief, client.incr("count", 10)).await.unwrap_err();
        let hurried = client.with_timeout(brief).incr("count", 100).await;
        assert!(matches!(hurried, Err(TypedError::Contended { .. })), "{hurried:?}");

        cluster.resume(1);
        assert_eq!(client.incr("count", 1_000).await.unwrap(), 1_001);
        client.clone().close().await;
        let closed = client.incr("count", 1).await.unwrap_err();
        assert_eq!(closed.to_string(), "the client is closed");
    });
}
