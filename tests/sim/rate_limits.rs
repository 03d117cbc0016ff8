//! Rate limits: one application cannot starve another, and a rejected request has no effect.

use std::time::Duration;

use dynamomini::client::{Client, ErrorKind, GetOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{Consistency, Namespace, RateLimit};
use dynamomini_model::rate_limits::{RateLimits, RateTable, Rates};
use dynamomini_node::AdmissionLimits;
use dynamomini_resp::Settings;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{GetRequest, Reply as WireReply, Request};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::{Cluster, Setup, address, second_namespace};
use crate::listeners;
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::world::{Simulation, simulate};

const SECOND: Duration = Duration::from_secs(1);

/// Builds rate limits from two lists that use the syntax of the configuration file. The simulation's clients are named
/// `c1`, `c2` and so on.
fn table(requests: &str, bytes: &str) -> RateTable {
    RateTable {
        requests: Rates::parse(requests, |_| Ok(()), RateLimit::parse_requests).unwrap(),
        bytes: Rates::parse(bytes, |_| Ok(()), RateLimit::parse_bytes).unwrap(),
    }
}

fn for_clients(requests: &str, bytes: &str) -> RateLimits {
    RateLimits { clients: table(requests, bytes), ..RateLimits::default() }
}

async fn start(simulation: Simulation, setup: Setup) -> Cluster {
    let near = Conditions { latency: Duration::from_micros(300), ..Conditions::default() };
    let cluster = Cluster::start_with(simulation, near, setup).await;
    sleep(5 * SECOND).await;
    cluster
}

/// Sends gets at a fixed rate for three seconds, and returns the number that were served within 250 ms.
async fn served(client: &Client, per_second: u32) -> usize {
    let start = Instant::now();
    let get = async |number: u32| {
        sleep_until(start + SECOND * number / per_second).await;
        let options = GetOptions { r: Some(Consistency::All), timeout: Some(SECOND / 4), ..GetOptions::default() };
        client.get_with("key", options).await.is_ok()
    };
    join_all((0..3 * per_second).map(get)).await.into_iter().filter(|served| *served).count()
}

/// One client floods a node that can serve 100 gets per second, while a second client sends it 60 gets. Returns how
/// many of the second client's gets are served.
fn served_during_flood(rate_limits: RateLimits) -> usize {
    simulate(1, 0.0, |simulation| async move {
        let admission_limits = Some(AdmissionLimits { work: 4, waiting: 16, bytes: 1 << 20 });
        let setup = Setup { nodes: 3, copies: Some(3), admission_limits, rate_limits, ..Setup::default() };
        let cluster = start(simulation, setup).await;
        let greedy = cluster.pinned(1, 1).await.in_namespace(second_namespace());
        let modest = cluster.pinned(2, 1).await;
        for other in [2, 3] {
            cluster.network.set_both(address(1).ip(), address(other).ip(), |link| link.latency = SECOND / 50);
        }
        tokio::join!(served(&greedy, 500), served(&modest, 20)).1
    })
}

#[test]
fn greedy_application_cannot_starve_another() {
    let unprotected = served_during_flood(RateLimits::default());
    assert!(unprotected < 45, "without limits, the flood must hurt, but {unprotected} of 60 gets were served");

    assert_eq!(served_during_flood(for_clients("c1=10", "*=unlimited")), 60);
    let namespaces = table("second=10", "*=unlimited");
    assert_eq!(served_during_flood(RateLimits { namespaces, ..RateLimits::default() }), 60);
}

#[test]
fn client_waits_instead_of_failing_over() {
    simulate(2, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, rate_limits: for_clients("c1=20", "*=unlimited"), ..Setup::default() };
        let cluster = start(simulation, setup).await;
        let client = cluster.client(1).await;
        client.set("key", "first").await.unwrap();
        sleep(SECOND).await;

        // The writes of one key all go to one node, which allows a burst of 20 and then 20 per second.
        let started = Instant::now();
        for number in 0..100 {
            client.set("key", number.to_string()).await.unwrap();
        }
        let seconds = started.elapsed().as_secs_f64();
        assert!((3.9..4.5).contains(&seconds), "{seconds}");

        let metrics = client.metrics();
        assert!((1..100).contains(&metrics.overloads), "{}", metrics.overloads);
        assert_eq!((metrics.failovers, metrics.retries_denied, metrics.suspicions()), (0, 0, 0));
    });
}

#[test]
fn batches_and_responses_are_charged() {
    simulate(3, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, rate_limits: for_clients("c1=10", "c2=10KiB"), ..Setup::default() };
        let cluster = start(simulation, setup).await;
        let (by_requests, by_bytes) = (cluster.pinned(1, 1).await, cluster.pinned(2, 1).await);
        let unlimited = cluster.pinned(3, 1).await;
        unlimited.set("large", vec![0; 200 * 1024]).await.unwrap();

        // Each of these two requests costs 20 seconds' worth of its client's rate limit.
        assert!(by_requests.multi_set((0..200).map(|key| (key.to_string(), "value"))).await.iter().all(Result::is_ok));
        assert!(by_bytes.get("large").await.unwrap().exists());

        for (client, limit) in
            [(&by_requests, "c1 is limited to 10 requests"), (&by_bytes, "c2 is limited to 10.0 KiB")]
        {
            let error = client.set("rejected", "value").await.unwrap_err();
            assert!(error.kind() == ErrorKind::RateLimited && error.to_string().contains(limit), "{error}");
            assert!(error.is_retryable() && !error.may_have_applied(), "{error}");
            assert!((15 * SECOND..20 * SECOND).contains(&error.retry_after().unwrap()), "{error}");
        }
        assert!(!unlimited.get("rejected").await.unwrap().exists());
        assert_eq!(cluster.metric_sum(1, "dynamomini_rate_limited_total").await, 2.0);

        // A client of an earlier release gets `Overloaded`, an error that it understands and retries.
        let get = GetRequest {
            namespace: Namespace::default(),
            keys: vec![Blob::copy(b"k")],
            r: None,
            strict: false,
            sloppy: false,
            headers_only: false,
        };
        let reply = cluster.request_as("admin/c1", 1, Request::Get(get)).await.unwrap();
        let WireReply::Error(error) = reply else { panic!("{reply:?}") };
        assert!(matches!(error.clone(), ServeError::Overloaded(_)), "{error:?}");

        sleep(by_bytes.get("large").await.unwrap_err().retry_after().unwrap()).await;
        by_bytes.set("rejected", "value").await.unwrap();
    });
}

#[test]
fn forwarded_and_replicated_requests_are_not_charged() {
    simulate(4, 0.0, |simulation| async move {
        let rate_limits = RateLimits { namespaces: table("*=20", "*=unlimited"), ..RateLimits::default() };
        let cluster = start(simulation, Setup { nodes: 5, rate_limits, ..Setup::default() }).await;
        let clients = join_all((1..=5).map(|node| cluster.pinned(node, node))).await;

        // Clients send each node exactly as many requests as its burst limit allows. Each node also receives forwarded
        // and replicated requests from other nodes, and those must not count towards the limit.
        let sets = clients.iter().flat_map(|client| (0..20).map(|key| client.set(key.to_string(), "value")));
        assert!(join_all(sets).await.iter().all(Result::is_ok));
        assert!(cluster.counter(1, "forwarded").await > 0);
        for node in 1..=5 {
            assert_eq!(cluster.metric_sum(node, "dynamomini_rate_limited_total").await, 0.0);
        }
    });
}

#[test]
fn namespace_limit_changes_at_run_time() {
    simulate(6, 0.0, |simulation| async move {
        let cluster = start(simulation, Setup { nodes: 3, ..Setup::default() }).await;
        let admin = cluster.client(1).await;
        let gets: Vec<String> = (0..30).map(|key| format!("GET {key}")).collect();

        for (rate, expected) in [(1, 1), (20, 20), (NamespaceSettings::UNLIMITED, 30)] {
            let mut settings = NamespaceSettings::default();
            settings.requests_per_second = Some(rate);
            admin.alter_namespace(Namespace::default(), settings).await.unwrap();
            for node in 1..=3 {
                let replies = cluster.listeners.connection(node).pipeline(&gets).await;
                assert_eq!(replies.iter().filter(|reply| !reply.is_error()).count(), expected, "{replies:?}");
            }
        }
    });
}

#[test]
fn redis_commands_are_admitted_or_rejected_as_a_whole() {
    simulate(5, 0.0, |simulation| async move {
        let rate_limits = for_clients("default=10", "reader=10KiB");
        let cluster = start(simulation, Setup { nodes: 3, rate_limits, ..Setup::default() }).await;
        let users = "default nopass *:*\nreader nopass *:*\nother nopass *:*".parse().unwrap();
        cluster.configure_listener(1, Settings { users: Some(users), ..listeners::settings() });
        let [mut client, mut reader, mut other] = [(); 3].map(|()| cluster.listeners.connection(1));
        assert_eq!(reader.call("AUTH reader x").await, Reply::ok());
        assert_eq!(other.call("AUTH other x").await, Reply::ok());

        let replies = client.pipeline(&(0..30).map(|key| format!("INCR n{key}")).collect::<Vec<_>>()).await;
        assert!(replies[..10].iter().all(|reply| !reply.is_error()), "{replies:?}");
        assert!(replies[10..].iter().all(|reply| reply.is_error_with("RATELIMITED")), "{replies:?}");
        assert_eq!(other.call("MGET n9 n10").await, Reply::Array(vec![Reply::bulk("1"), Reply::Nil]));
        assert!(!client.call("PING").await.is_error());

        // The listener splits this command into several internal requests. All of them complete, although together they
        // use up 20 seconds' worth of the rate limit.
        sleep(SECOND).await;
        let pairs: Vec<String> = (0..200).map(|key| format!("k{key} v")).collect();
        assert_eq!(client.call(&format!("MSET {}", pairs.join(" "))).await, Reply::ok());
        sleep(18 * SECOND).await;
        assert!(client.call("DEL k0").await.is_error_with("RATELIMITED"));
        sleep(2 * SECOND).await;
        assert_eq!(client.call("GET k0").await, Reply::bulk("v"));

        // Each command of a transaction counts towards the limit, and a transaction that is rejected changes nothing.
        sleep(SECOND).await;
        let transaction = [vec!["MULTI"], vec!["INCR t"; 50], vec!["EXEC"]].concat();
        assert!(!client.pipeline(&transaction).await[51].is_error());
        assert!(client.pipeline(&transaction).await[51].to_string().contains("discarded because of: RATELIMITED"));
        assert_eq!(other.call("GET t").await, Reply::bulk("50"));

        assert_eq!(other.call(&format!("SET large {}", "x".repeat(50 * 1024))).await, Reply::ok());
        assert!(!reader.call("GET large").await.is_error());
        assert!(reader.call("GET k0").await.is_error_with("RATELIMITED"));
    });
}
