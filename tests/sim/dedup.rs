//! Delayed duplicates of a write that arrive after the key has been overwritten many times or deleted. No matter where
//! a duplicate was delayed, it must neither resurrect a replaced or expired value nor remove a newer one.

use std::time::Duration;

use dynamomini::client::{CausalContext, Client, GetOptions, PutOptions, SetOptions, Written};
use dynamomini::types::{Condition, Consistency, Copies, Namespace};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_storage::Durability;
use futures_util::future::{join, join_all};
use rand::RngExt;
use tokio::time::Instant;

use crate::cluster::{Cluster, Setup, address};
use crate::network::Conditions;
use crate::replicas::converged;
use crate::world::{Simulation, for_each_seed, seeds, simulate};

const TTL: Duration = Duration::from_secs(2);
/// The tolerance for expiry times. To compute an expiry time, a node estimates how long the request was in transit, by
/// comparing it with the fastest request on the same connection. The transit time of that fastest request is unknown,
/// so a value may expire slightly late. The tolerance is shorter than the client's delay before a retry.
const SLACK: Duration = Duration::from_millis(10);

/// The size of a scenario.
#[derive(Debug, Clone, Copy)]
struct Size {
    /// The number of keys per case. Using several keys makes the faulty node the first owner of some of them.
    keys: usize,
    /// The number of times that each key is overwritten.
    later_writes: usize,
    /// The number of warm-up writes, which establish all connections.
    warm_up_writes: usize,
    /// The number of checks right after the duplicates are released, in addition to the final check.
    early_checks: usize,
    /// The minimum time for which the duplicates are delayed.
    delay: Duration,
}

/// A delay that just exceeds [`TTL`].
const SHORT_DELAY: Duration = TTL.saturating_add(Duration::from_millis(300));

/// The default size. A version lists the request IDs of the writes that it replaced, up to a limit. `later_writes`
/// exceeds that limit, so the first write's ID drops off the list.
const DEFAULT_SIZE: Size =
    Size { keys: 12, later_writes: 20, warm_up_writes: 50, early_checks: 10, delay: SHORT_DELAY };

/// The place where the duplicate is delayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DelayPoint {
    /// The receive queue of a paused process.
    Queue,
    /// A coordinator that only the client can reach.
    Coordinator,
    /// A hint on a fallback node.
    Hint,
    /// A node to which the write was forwarded.
    Forwarded,
}

/// The kind of the first write to a key, and what happens to the written value afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Case {
    Replaced,
    Deleted,
    Expired,
    /// The first write replaces all siblings.
    Overwritten,
    /// The first write has the if-absent condition.
    IfAbsent,
}

const CASES: [Case; 5] = [Case::Replaced, Case::Deleted, Case::Expired, Case::Overwritten, Case::IfAbsent];

/// Runs the writes of one case on a key. Returns whether all of them were acknowledged.
async fn run_case(case: Case, key: String, size: Size, first: &Client, later: &Client) -> bool {
    let put = async |client: &Client, value: String, context: &CausalContext| -> Option<Written> {
        client.put(key.clone(), value, PutOptions::after(context)).await.ok()
    };
    let options = match case {
        Case::Expired => PutOptions { ttl: Some(TTL), ..PutOptions::default() },
        Case::IfAbsent => PutOptions { condition: Some(Condition::IfAbsent), ..PutOptions::default() },
        _ => PutOptions::default(),
    };
    let start = Instant::now();
    let written = match case {
        Case::Overwritten => first.set(key.clone(), "first").await,
        _ => first.put(key.clone(), "first", options).await,
    };
    let Ok(mut written) = written else { return false };
    if case == Case::Expired {
        tokio::time::sleep_until(start + TTL + SLACK).await;
        let remaining = values(later, &key).await.unwrap_or_default();
        assert!(remaining.is_empty(), "{key} outlived its TTL");
        return true;
    }
    for round in 0..size.later_writes {
        let Some(next) = put(later, format!("later {round}"), &written.context).await else { return false };
        written = next;
    }
    case != Case::Deleted || later.delete(key.clone(), PutOptions::after(&written.context)).await.is_ok()
}

/// Returns the values that a key must have in the end.
fn expected(case: Case, later_writes: usize) -> Vec<String> {
    match case {
        Case::Deleted | Case::Expired => Vec::new(),
        Case::Replaced | Case::Overwritten | Case::IfAbsent => vec![format!("later {}", later_writes - 1)],
    }
}

async fn values(client: &Client, key: &str) -> Option<Vec<String>> {
    let found = client.get(key.to_owned()).await.ok()?;
    Some(found.siblings.iter().map(|sibling| String::from_utf8_lossy(&sibling.value).into_owned()).collect())
}

/// Delays the duplicates of some writes until long after the written values were replaced, and checks that the
/// duplicates have no effect. Returns the number of keys whose writes were all acknowledged.
async fn run_scenario(cluster: &Cluster, delay_point: DelayPoint, size: Size) -> usize {
    let first = match delay_point {
        DelayPoint::Forwarded => cluster.pinned(1, 4).await,
        DelayPoint::Queue | DelayPoint::Coordinator | DelayPoint::Hint => cluster.client(1).await,
    };
    let later = cluster.client(2).await;
    // Establish all connections.
    for client in [&first, &later] {
        join_all(
            (0..size.warm_up_writes).map(|number| client.put(format!("warm {number}"), "w", PutOptions::default())),
        )
        .await;
    }
    let host = address(2).ip();
    let set_delayed = |delayed: bool| match delay_point {
        DelayPoint::Queue | DelayPoint::Forwarded => cluster.network.set_paused(host, delayed),
        DelayPoint::Coordinator => cluster.isolate(2, delayed),
        // Node 3 is partitioned, so a fallback node stores hints for it.
        DelayPoint::Hint => cluster.partition(&[1, 2, 4], &[3], delayed),
    };
    set_delayed(true);
    let start = Instant::now();
    let keys_for = |case: Case| (0..size.keys).map(move |number| (case, format!("{case:?} {number}")));
    let keys: Vec<(Case, String)> = CASES.into_iter().flat_map(keys_for).collect();
    let acknowledged = keys.iter().map(|(case, key)| run_case(*case, key.clone(), size, &first, &later));
    let acknowledged = join_all(acknowledged).await;
    let acknowledged: Vec<&(Case, String)> =
        keys.iter().zip(acknowledged).filter(|(_, all_acknowledged)| *all_acknowledged).map(|(key, _)| key).collect();
    tokio::time::sleep(size.delay.saturating_sub(start.elapsed())).await;
    set_delayed(false);
    let check = async |when: &str| {
        for (case, key) in &acknowledged {
            if let Some(values) = values(&later, key).await {
                assert_eq!(values, expected(*case, size.later_writes), "{delay_point:?}, {key} {when}");
            }
        }
    };
    for _ in 0..size.early_checks {
        check("after the duplicates were released").await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    converged(cluster).await;
    check("after convergence").await;
    acknowledged.len()
}

fn test_delay_point(delay_point: DelayPoint) {
    let long = Size { keys: 4, later_writes: 100, delay: Duration::from_secs(30), ..DEFAULT_SIZE };
    for (seed, size) in seeds(1, 2).zip([DEFAULT_SIZE, long].into_iter().cycle()) {
        simulate(seed, 0.1, move |simulation| async move {
            let setup = Setup { nodes: 4, ..Setup::default() };
            let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
            let acknowledged = run_scenario(&cluster, delay_point, size).await;
            assert!(
                acknowledged > CASES.len() * size.keys / 2,
                "{delay_point:?}: only {acknowledged} keys had all writes acknowledged"
            );
        });
    }
}

#[test]
fn duplicate_queued_in_paused_process_has_no_effect() {
    test_delay_point(DelayPoint::Queue);
}

#[test]
fn duplicate_on_isolated_coordinator_has_no_effect() {
    test_delay_point(DelayPoint::Coordinator);
}

#[test]
fn hinted_duplicate_has_no_effect() {
    test_delay_point(DelayPoint::Hint);
}

#[test]
fn forwarded_duplicate_has_no_effect() {
    test_delay_point(DelayPoint::Forwarded);
}

/// An isolated node holds the duplicates of some puts. The keys are then overwritten so often that their records no
/// longer list the request IDs of those puts. Reads that reach the node before any repair must not return a duplicate.
#[test]
fn read_hides_duplicate_before_repair() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let (client, reader) = (cluster.client(1).await, cluster.pinned(2, 1).await);
        join_all((0..DEFAULT_SIZE.warm_up_writes).map(|number| client.set(format!("warm {number}"), "w"))).await;

        cluster.isolate(2, true);
        let keys: Vec<String> = (0..DEFAULT_SIZE.keys).map(|number| format!("key {number}")).collect();
        for written in join_all(keys.iter().map(|key| client.put(key.clone(), "first", PutOptions::default()))).await {
            written.unwrap();
        }
        for round in 0..DEFAULT_SIZE.later_writes {
            for written in join_all(keys.iter().map(|key| reader.set(key.clone(), format!("later {round}")))).await {
                written.unwrap();
            }
        }

        cluster.isolate(2, false);
        let read_all = async |key: &String| loop {
            let options = GetOptions { r: Some(Consistency::All), ..GetOptions::default() };
            match reader.get_with(key.clone(), options).await {
                Ok(found) => return found.siblings.into_iter().map(|sibling| sibling.value).collect::<Vec<_>>(),
                Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        };
        for values in join_all(keys.iter().map(read_all)).await {
            assert_eq!(values, [format!("later {}", DEFAULT_SIZE.later_writes - 1)]);
        }
    });
}

/// As above, but the node stays isolated and also holds a session's latest writes. The session must then merge the
/// responses of the owners itself. Those writes were retried too, so each of them has two versions.
#[test]
fn session_hides_duplicate_on_isolated_owner() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let (client, writer) = (cluster.client(1).await, cluster.pinned(2, 1).await);
        let session = cluster.client(3).await.session();
        for number in 0..DEFAULT_SIZE.warm_up_writes {
            client.set(format!("warm {number}"), "w").await.unwrap();
            session.set(format!("warm {number}"), "w").await.unwrap();
        }

        cluster.isolate(2, true);
        let keys: Vec<String> = (0..DEFAULT_SIZE.keys).map(|number| format!("key {number}")).collect();
        let overwrite = async |key: &String| {
            let mut written = client.put(key.clone(), "first", PutOptions::default()).await.unwrap();
            for round in 0..DEFAULT_SIZE.later_writes {
                written = writer.set(key.clone(), format!("later {round}")).await.unwrap();
            }
            written.context
        };
        let contexts = join_all(keys.iter().map(overwrite)).await;

        cluster.partition(&[103], &[1, 3], true);
        let put_on_one_owner = async |(key, context): (&String, &CausalContext)| {
            let options = PutOptions { w: Some(Consistency::One), ..PutOptions::after(context) };
            session.put(key.clone(), "last", options).await.unwrap();
        };
        join_all(keys.iter().zip(&contexts).map(put_on_one_owner)).await;
        cluster.partition(&[103], &[1, 3], false);

        // The isolated owner responds first for every second key.
        let mut values = Vec::new();
        for (key, latency_ms) in keys.into_iter().zip([1, 20].into_iter().cycle()) {
            for other in [1, 3] {
                let latency = Duration::from_millis(latency_ms);
                cluster.network.set_both(address(103).ip(), address(other).ip(), |link| link.latency = latency);
            }
            values.extend(session.get(key).await.unwrap().siblings.into_iter().map(|sibling| sibling.value));
        }
        assert_eq!(values, ["last"; DEFAULT_SIZE.keys]);
        assert!(
            coverage::take().iter().any(|(branch, count)| *branch == Branch::SessionDuplicateRemoved && *count > 0)
        );
    });
}

/// Several writers increment their own entries in one value, and merge the siblings that they read. A write is often
/// replaced while a read that found it is still in progress. That read must not mistake the write for a duplicate.
#[test]
fn concurrent_read_modify_writes_lose_nothing() {
    const WRITERS: usize = 4;
    const INCREMENTS: u8 = 100;
    for_each_seed(seeds(1, 4), |seed| {
        simulate(seed, 0.1, |simulation| async move {
            let conditions = Conditions { jitter: Duration::from_millis(4), ..Conditions::default() };
            let cluster = Cluster::start(simulation, conditions, 3).await;
            // A write reaches the third owner late, after its writer has begun to read there.
            cluster.network.set_both(address(1).ip(), address(3).ip(), |link| link.latency *= 20);
            join_all((0..WRITERS).map(async |writer| {
                let client = cluster.pinned(2 * writer + 1, 1 + writer % 3).await;
                let reader = cluster.pinned(2 * writer + 2, 3 - writer % 3).await;
                for count in 0..INCREMENTS {
                    let found = reader.get("counts").await.unwrap();
                    let latest = |index| found.siblings.iter().map(|sibling| sibling.value[index]).max().unwrap_or(0);
                    let mut counts: Vec<u8> = (0..WRITERS).map(latest).collect();
                    assert_eq!(counts[writer], count, "writer {writer} read a stale count");
                    counts[writer] += 1;
                    client.put("counts", counts, PutOptions::after(&found.context)).await.unwrap();
                }
            }))
            .await;
        });
    });
}

/// The response to a write's first attempt is slow, so the client retries on an isolated node. That node stores the
/// duplicate and then stays down for a long time. Another client replaces the value, and the remaining nodes restart.
/// When the node returns, its duplicate must have no effect, and the nodes must then forget the write's request ID.
#[test]
fn duplicate_on_disk_of_down_node_has_no_effect() {
    const REQUEST_IDS_METRIC: &str = "dynamomini_repeated_write_names";
    // This is longer than a node remembers request IDs while all nodes are up.
    const LONG: Duration = Duration::from_secs(25 * 60);

    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let mut cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let first = cluster.client(1).await;
        join_all((0..DEFAULT_SIZE.warm_up_writes).map(|number| first.set(format!("warm {number}"), "w"))).await;

        cluster.isolate(2, true);
        cluster.network.set_both(address(101).ip(), address(3).ip(), |link| link.blocked = true);
        cluster.network.set(address(1).ip(), address(101).ip(), |link| link.latency = Duration::from_secs(1));
        let keys: Vec<String> = (0..DEFAULT_SIZE.keys).map(|number| format!("key {number}")).collect();
        for written in join_all(keys.iter().map(|key| first.set(key.clone(), "first"))).await {
            written.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
        first.close().await;
        cluster.crash(2);
        cluster.isolate(2, false);

        let later = cluster.pinned(2, 1).await;
        for key in &keys {
            for round in 0..DEFAULT_SIZE.later_writes {
                later.set(key.clone(), format!("later {round}")).await.unwrap();
            }
            later.delete(key.clone(), PutOptions::default()).await.unwrap();
        }
        for number in [1, 3] {
            cluster.stop(number).await;
            cluster.restart_node(number).await;
        }
        tokio::time::sleep(LONG).await;
        // Obsolete request IDs are dropped by the next write.
        later.set("other", "value").await.unwrap();

        cluster.restart_node(2).await;
        converged(&cluster).await;
        for key in &keys {
            assert_eq!(values(&later, key).await.unwrap(), [""; 0], "{key} was resurrected");
        }

        assert!(cluster.metric(1, REQUEST_IDS_METRIC).await > 0.0);
        let restarted_at = Instant::now();
        while cluster.metric(1, REQUEST_IDS_METRIC).await > 0.0 {
            assert!(restarted_at.elapsed() < 2 * LONG, "request IDs are kept although no duplicate is left");
            tokio::time::sleep(Duration::from_secs(60)).await;
            later.set("other", "value").await.unwrap();
        }
    });
}

/// The client sends a write to all three owners, but only the first owner receives it. That owner responds slowly, and
/// then becomes unreachable for the client. After retrying a write, a client sends a retry marker, which tells the
/// cluster that the write may have duplicates. Here the client must send the marker to the fourth node.
#[test]
fn retry_marker_fails_over_to_another_node() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 4).await;
        let client = cluster.client(1).await;
        join_all((0..DEFAULT_SIZE.warm_up_writes).map(|number| client.set(format!("warm {number}"), "w"))).await;
        let request_ids = async || cluster.metric(1, "dynamomini_repeated_write_names").await;
        let before = request_ids().await;

        let view = client.view();
        let ring = view.ring(Copies::settled(3)).unwrap();
        let has_expected_owners = |key: &String| {
            let owners = ring.preference_list(view.place(&Namespace::default(), key.as_bytes()).1);
            let owners: Vec<String> = owners.iter().map(|owner| view.name_of(*owner).to_string()).collect();
            owners == ["n1", "n2", "n3"]
        };
        let key = (0..).map(|number| format!("key {number}")).find(has_expected_owners).unwrap();

        let client_ip = address(101).ip();
        let block_requests_to = |node| cluster.network.set(client_ip, address(node).ip(), |link| link.blocked = true);
        block_requests_to(2);
        block_requests_to(3);
        cluster.network.set(address(1).ip(), client_ip, |link| link.latency = Duration::from_secs(1));
        let write = client.set_with(key, "value", SetOptions::default().timeout(Duration::from_secs(15)));
        let change = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            assert_eq!(
                request_ids().await,
                before,
                "one of the client's retries reached a node despite the blocked links"
            );
            block_requests_to(1);
        };
        join(write, change).await.0.unwrap();
        assert!(request_ids().await > before);
    });
}

/// Once a retried write is acknowledged, its duplicates must never resurrect the value after it is replaced. The nodes
/// can guarantee this only if they have received the client's retry marker. The marker tells them that the write may
/// have duplicates.
#[test]
fn write_is_not_acknowledged_without_retry_marker() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        join_all((0..DEFAULT_SIZE.warm_up_writes).map(|number| client.set(format!("warm {number}"), "w"))).await;

        let client_ip = address(101).ip();
        let block_requests_to = |node| cluster.network.set(client_ip, address(node).ip(), |link| link.blocked = true);
        (1..=3).for_each(|node| cluster.network.set(address(node).ip(), client_ip, |link| link.latency = TTL));
        let write = client.set_with("key", "value", SetOptions::default().timeout(2 * TTL));
        let change = async {
            // By now the first attempt has arrived, and no retry has been sent.
            tokio::time::sleep(Duration::from_millis(5)).await;
            (1..=3).for_each(block_requests_to);
        };

        let error = join(write, change).await.0.unwrap_err();
        assert!(error.may_have_applied() && error.to_string().contains("deduplicates its retries"), "{error}");
        assert_eq!(values(&cluster.client(2).await, "key").await.unwrap(), ["value"]);
    });
}

/// The replicas are far away, so writes are slow even without faults. The client must not retry, because a retry would
/// be slower than the first attempt and would delay the acknowledgement.
#[test]
fn new_client_does_not_retry_when_replicas_are_distant() {
    simulate(1, 0.0, |simulation| async move {
        let far = Conditions { latency: Duration::from_millis(100), ..Conditions::default() };
        let cluster = Cluster::start(simulation, far, 3).await;
        let near = Duration::from_micros(100);
        cluster.network.set_both(address(101).ip(), address(1).ip(), |link| link.latency = near);
        // Let the nodes measure their latencies to each other.
        cluster.pinned(2, 1).await.set("warm", "w").await.unwrap();
        let client = cluster.client(1).await;

        for number in 0..20 {
            client.put(format!("key {number}"), "value", PutOptions::default()).await.unwrap();
            assert!(client.get(format!("key {number}")).await.unwrap().exists());
        }
        let metrics = client.metrics();
        assert_eq!((metrics.hedges, metrics.failovers), (0, 0));
    });
}

/// The write is delayed in a paused node. The client makes only one attempt, so the node must work out by itself how
/// much of the TTL has elapsed.
#[test]
fn ttl_counts_from_the_call() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let pinned = cluster.pinned(1, 2).await;
        let other = cluster.client(2).await;
        pinned.put("warm", "w", PutOptions::default()).await.unwrap();

        let host = address(2).ip();
        cluster.network.set_paused(host, true);
        let start = Instant::now();
        let options = PutOptions { ttl: Some(TTL), timeout: Some(Duration::from_secs(10)), ..PutOptions::default() };
        let resume = async {
            tokio::time::sleep(TTL * 3 / 4).await;
            cluster.network.set_paused(host, false);
        };
        let (written, ()) = join(pinned.put("key", "value", options), resume).await;
        written.unwrap();
        assert_eq!(values(&other, "key").await.unwrap(), ["value"]);
        tokio::time::sleep_until(start + TTL + Duration::from_millis(100)).await;
        assert_eq!(values(&other, "key").await.unwrap(), [""; 0], "the value outlived its TTL");
    });
}

#[test]
fn ttl_includes_connection_setup() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let reader = cluster.client(2).await;
        let set_blocked =
            |blocked| cluster.network.set_both(address(101).ip(), address(2).ip(), |link| link.blocked = blocked);
        set_blocked(true);
        let writer = cluster.pinned(1, 2).await;

        let start = Instant::now();
        let heal = async {
            tokio::time::sleep(TTL / 8).await;
            set_blocked(false);
        };
        join(writer.set_with("key", "value", SetOptions::default().ttl(TTL)), heal).await.0.unwrap();
        assert_eq!(values(&reader, "key").await.unwrap(), ["value"]);
        tokio::time::sleep_until(start + TTL + SLACK).await;
        assert_eq!(values(&reader, "key").await.unwrap(), [""; 0], "the value outlived its TTL");
    });
}

#[test]
fn retransmission_does_not_extend_ttl() {
    lose_first_request(false);
}

/// Every packet from this client was delayed, including the handshake. The node therefore has no fast request with
/// which to compare the write when it estimates the write's delay.
#[test]
fn retransmission_after_slow_handshake_does_not_extend_ttl() {
    lose_first_request(true);
}

fn lose_first_request(also_lose_handshake: bool) {
    simulate(3, 0.0, move |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let reader = cluster.client(2).await;
        // The client discovers the cluster through another node, and only connects to its pinned node for the write.
        let writer = cluster.pinned(1, 2).await;
        let set_blocked =
            |blocked| cluster.network.set(address(101).ip(), address(2).ip(), |link| link.blocked = blocked);

        let start = Instant::now();
        set_blocked(also_lose_handshake);
        let loss = async {
            let step = || tokio::time::sleep(Duration::from_millis(1));
            step().await;
            set_blocked(false);
            // Wait until a first handshake packet is in flight.
            while cluster.network.loss_rate(address(101).ip(), address(2).ip()) == 1.0 {
                step().await;
            }

            set_blocked(true);
            tokio::time::sleep(TTL / 8).await;
            set_blocked(false);
        };
        join(writer.set_with("key", "value", SetOptions::default().ttl(TTL)), loss).await.0.unwrap();
        assert!(start.elapsed() > TTL / 8, "no packet was lost");
        tokio::time::sleep_until(start + TTL + SLACK).await;
        assert_eq!(values(&reader, "key").await.unwrap(), [""; 0], "the value outlived its TTL");
    });
}

#[test]
fn concurrent_writes_share_one_timing_probe() {
    simulate(3, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let writer = cluster.pinned(1, 2).await;
        let set_blocked =
            |blocked| cluster.network.set(address(101).ip(), address(2).ip(), |link| link.blocked = blocked);

        set_blocked(true);
        let write = |number| writer.set_with(format!("key {number}"), "value", SetOptions::default().ttl(TTL));
        let heal = async {
            tokio::time::sleep(TTL / 8).await;
            set_blocked(false);
        };
        assert!(join(join_all((0..50).map(write)), heal).await.0.iter().all(Result::is_ok));

        let requests = cluster.status(&writer, 2).await.requests;
        let gets = requests.iter().find(|(kind, _)| kind == "get").map(|(_, latencies)| latencies.count());
        assert_eq!(gets, Some(1));
    });
}

/// The scenario is short so that many seeds can run. `SIM_SEEDS` sets the number of seeds, and `SIM_FIRST` sets the
/// first seed.
#[test]
fn randomly_delayed_duplicates_have_no_effect() {
    let acknowledged = for_each_seed(seeds(10_000, 12), |seed| simulate(seed, 0.1, random_scenario));
    let acknowledged: usize = acknowledged.into_iter().sum();
    eprintln!("{acknowledged} keys may have had a delayed duplicate");
    assert!(acknowledged > 0, "no write was acknowledged");
}

async fn random_scenario(simulation: Simulation) -> usize {
    let mut rng = simulation.rng("late");
    let delay_points = [DelayPoint::Queue, DelayPoint::Coordinator, DelayPoint::Hint, DelayPoint::Forwarded];
    let delay_point = delay_points[rng.random_range(0..delay_points.len())];
    let later_writes = rng.random_range(1..=20);
    let conditions = Conditions {
        latency: Duration::from_micros(rng.random_range(200..5_000)),
        jitter: Duration::from_millis(1),
        loss: if rng.random_bool(0.5) { rng.random_range(0.0..0.05) } else { 0.0 },
        ..Conditions::default()
    };
    let size = Size { keys: 2, later_writes, warm_up_writes: 10, early_checks: 0, delay: SHORT_DELAY };
    let cluster = Cluster::start_with(simulation, conditions, Setup { nodes: 4, ..Setup::default() }).await;
    run_scenario(&cluster, delay_point, size).await
}
