//! Ordered ranges and key groups.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, KeyRange, RangeOptions, ScanOptions, SetOptions};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{Namespace, Partitions};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_placement::layout::Change;
use dynamomini_wire::examine::ReportScope;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address, node};
use crate::fixtures::library::{all_keys, namespace, wait_until_connected};
use crate::layouts::wait_until_stable;
use crate::network::Conditions;
use crate::world::{Simulation, simulate};

const ROUND_TRIP: Duration = Duration::from_millis(50);
const ORDERS: &str = "order:{ann}:";

async fn start(simulation: Simulation, nodes: usize, setup: Setup) -> Cluster {
    let conditions = Conditions { latency: ROUND_TRIP / 2, ..Conditions::default() };
    let cluster = Cluster::start_with(simulation, conditions, Setup { nodes, ..setup }).await;
    wait_until_connected(&cluster).await;
    cluster
}

/// Creates a namespace, and returns a client for it.
async fn create(admin: &Client, name: &str, atomic: bool) -> Client {
    let mut settings = NamespaceSettings::default();
    settings.atomic = Some(atomic);
    admin.create_namespace(namespace(name), None, settings).await.unwrap();
    admin.in_namespace(namespace(name))
}

/// Writes the numbered keys of a prefix, and returns them. Each value equals its key.
async fn fill(client: &Client, prefix: &str, count: usize) -> Vec<Bytes> {
    let keys: Vec<Bytes> = (0..count).map(|number| Bytes::from(format!("{prefix}{number:04}"))).collect();
    for result in client.multi_set(keys.iter().map(|key| (key.clone(), key.clone()))).await {
        result.unwrap();
    }
    keys
}

/// Reads a whole range in pages of `limit` keys.
async fn read_all(client: &Client, keys: &KeyRange, reverse: bool, limit: u32) -> Vec<(Bytes, Bytes)> {
    let mut items = Vec::new();
    let mut cursor = None;
    loop {
        let options = RangeOptions::default().reverse(reverse).limit(limit).cursor(cursor);
        let page = client.bytes().range(keys.clone(), options).await.unwrap();
        assert!(page.items.len() == limit as usize || page.next.is_none(), "a page is short: {page:?}");
        items.extend(page.items.into_iter().map(|(key, value)| (key, Bytes::from(value))));
        cursor = page.next;
        if cursor.is_none() {
            return items;
        }
    }
}

/// Returns the numbers of the nodes that own a key.
fn owners(client: &Client, name: &Namespace, key: &str) -> Vec<usize> {
    let view = client.view();
    let owners = view.ring_of(name).unwrap().preference_list(view.place(name, key.as_bytes()).1);
    owners.iter().map(|owner| view.name_of(*owner).as_str()[1..].parse().unwrap()).collect()
}

/// Returns the round trips that the last 20 orders take.
async fn round_trips(client: &Client) -> f64 {
    let started = Instant::now();
    let page = client.range(KeyRange::prefix(ORDERS), RangeOptions::default().reverse(true).limit(20)).await.unwrap();
    assert_eq!(page.items.len(), 20);
    started.elapsed().div_duration_f64(ROUND_TRIP)
}

/// Connects a client that is on the host of one node, and as far from the other nodes as that node is.
async fn client_next_to(cluster: &Cluster, number: usize) -> Client {
    let host = address(110 + number).ip();
    cluster.network.set_both(host, address(number).ip(), |link| link.latency = Duration::ZERO);
    cluster.client(10 + number).await
}

/// Like [`round_trips`], once the client has connected to the nodes and has learned which of them is near.
async fn steady_round_trips(client: &Client) -> f64 {
    for _ in 0..3 {
        round_trips(client).await;
    }
    round_trips(client).await
}

/// The keys include deleted and expired ones, and some that sort after the reserved keys of an atomic namespace.
#[test]
fn ranges_match_a_sorted_map() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 4, Setup::default()).await;
        let admin = cluster.client(1).await;
        let clients = [create(&admin, "grouped", false).await, create(&admin, "atomic", true).await, admin.clone()];
        let mut model = BTreeMap::new();
        for client in &clients {
            for prefix in [ORDERS, "order:{bob}:", "plain:"] {
                for (number, key) in fill(client, prefix, 9).await.into_iter().enumerate() {
                    let briefly = SetOptions::default().ttl(Duration::from_millis(10));
                    match number {
                        2 | 3 | 8 => drop(client.remove(key).await.unwrap()),
                        5 => drop(client.set_with(key, "expired", briefly).await.unwrap()),
                        _ => drop(model.insert(key.clone(), key)),
                    }
                }
            }
            let last = Bytes::from_static(b"\xff\xff\xff");
            client.set(last.clone(), "last").await.unwrap();
            model.insert(last, Bytes::from("last"));
        }
        sleep(Duration::from_secs(1)).await;

        let ranges = [
            KeyRange::all(),
            KeyRange::prefix(ORDERS),
            KeyRange::between("order:{ann}:0001", "order:{ann}:0007"),
            KeyRange::between("order:{ann}:0004", "plain:0004"),
            KeyRange::prefix("missing"),
            KeyRange::between("b", "a"),
        ];
        let check = async || {
            for (client, keys) in clients.iter().flat_map(|client| ranges.iter().map(move |keys| (client, keys))) {
                let mut expected: Vec<_> = model.clone().into_iter().filter(|(key, _)| keys.contains(key)).collect();
                assert_eq!(read_all(client, keys, false, 100).await, expected, "{keys:?}");
                expected.reverse();
                assert_eq!(read_all(client, keys, true, 3).await, expected, "{keys:?}");
            }
        };
        check().await;

        let partitions = Partitions::new(2 * cluster.info.partitions.count()).unwrap();
        cluster.change_layout(1, Change::Split { partitions }).await.unwrap();
        wait_until_stable(&cluster).await;
        check().await;
    });
}

#[test]
fn page_takes_one_round_trip_between_the_nodes() {
    simulate(2, 0.0, |simulation| async move {
        let cluster = start(simulation, 5, Setup::default()).await;
        let admin = cluster.client(1).await;
        let clients = join_all((1..=5).map(|number| client_next_to(&cluster, number))).await;
        for (name, atomic) in [("grouped", false), ("atomic", true)] {
            let client = create(&admin, name, atomic).await;
            fill(&client, ORDERS, 50).await;
            sleep(Duration::from_secs(1)).await;
            let owners = owners(&client, &namespace(name), ORDERS);
            for (number, client) in (1..).zip(&clients) {
                let taken = steady_round_trips(&client.in_namespace(namespace(name))).await;
                let allowed = if owners.contains(&number) { 1.3 } else { 2.3 };
                assert!(taken <= allowed, "{name}: {taken} round trips next to n{number}; the owners are {owners:?}");
            }
        }

        // Without groups, all nodes are asked at once. One of the round trips is that of the client.
        fill(&admin, ORDERS, 50).await;
        sleep(Duration::from_secs(1)).await;
        let taken = steady_round_trips(&admin).await;
        assert!(taken <= 2.3, "{taken} round trips across all partitions");
    });
}

#[test]
fn atomic_page_shows_the_changes_in_the_register() {
    simulate(3, 0.0, |simulation| async move {
        // On a fast network, the page is read before the changes are stored as records.
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = create(&cluster.client(1).await, "atomic", true).await;
        let mut keys = fill(&client, ORDERS, 6).await;
        sleep(Duration::from_secs(1)).await;
        coverage::take();

        client.remove(keys.remove(0)).await.unwrap();
        client.set("order:{ann}:0002a", "new").await.unwrap();
        keys.insert(2, "order:{ann}:0002a".into());
        let page = client.range(KeyRange::prefix(ORDERS), RangeOptions::default().limit(4)).await.unwrap();
        assert_eq!(page.items.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), keys[..4]);
        assert!(coverage::take().iter().any(|(branch, count)| *branch == Branch::RangeReadFromRegister && *count > 0));
    });
}

#[test]
fn range_omits_the_keys_of_a_large_flush() {
    simulate(4, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, atomic: [Namespace::default()].into(), ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let mut redis = cluster.listeners.connection(1);
        let script = "for\tn=1,2100\tdo\tredis.call('set','key'..n,n)\tend";
        let replies = redis.pipeline(&[&format!("EVAL {script} 0")[..], "FLUSHDB", "SET key7 new"]).await;
        assert!(!replies.iter().any(|reply| reply.is_error()), "{replies:?}");

        let found = read_all(&cluster.client(1).await, &KeyRange::prefix("key7"), false, 5).await;
        assert_eq!(found, [(Bytes::from("key7"), Bytes::from("new"))]);
    });
}

#[test]
fn group_needs_only_its_owners() {
    simulate(5, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 5, Setup::default()).await;
        let client = create(&cluster.client(1).await, "grouped", false).await;
        let keys = fill(&client, ORDERS, 20).await;
        let owners = owners(&client, &namespace("grouped"), ORDERS);
        for number in (1..=5).filter(|number| !owners[..2].contains(number)) {
            cluster.crash(number);
        }

        assert_eq!(read_all(&client, &KeyRange::prefix(ORDERS), false, 100).await.len(), keys.len());
        assert_eq!(all_keys(&client, ORDERS, ScanOptions::default()).await, keys);
        let error = client.range(KeyRange::all(), RangeOptions::default()).await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
    });
}

#[test]
fn paused_owner_is_replaced_before_its_timeout() {
    simulate(6, 0.0, |simulation| async move {
        let cluster = start(simulation, 3, Setup::default()).await;
        fill(&create(&cluster.client(1).await, "grouped", false).await, ORDERS, 20).await;
        let client = cluster.pinned(2, 1).await.in_namespace(namespace("grouped"));
        for paused in [2, 3] {
            sleep(Duration::from_secs(5)).await;
            cluster.pause(paused);
            let taken = round_trips(&client).await;
            assert!(taken <= 4.3, "{taken} round trips while n{paused} is paused");
            cluster.resume(paused);
        }
    });
}

#[test]
fn small_scan_takes_few_round_trips() {
    simulate(7, 0.0, |simulation| async move {
        let cluster = start(simulation, 3, Setup { partitions: Some(Partitions::default()), ..Setup::default() }).await;
        let client = cluster.client(1).await;
        fill(&client, "order:ann:", 3).await;
        let started = Instant::now();
        assert_eq!(all_keys(&client, "order:ann:", ScanOptions::default()).await.len(), 3);
        assert!(started.elapsed() <= 8 * ROUND_TRIP, "{:?}", started.elapsed());
    });
}

#[test]
fn page_is_filled_across_tombstones_and_large_values() {
    simulate(8, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = create(&cluster.client(1).await, "grouped", false).await;
        let keys = fill(&client, ORDERS, 300).await;
        for result in client.bytes().multi_remove(&keys[2..297]).await {
            result.unwrap();
        }
        for key in &keys[297..] {
            client.set(key.clone(), vec![7; 600_000]).await.unwrap();
        }

        let page =
            client.range(KeyRange::prefix(ORDERS), RangeOptions::default().reverse(true).limit(4)).await.unwrap();
        let found: Vec<&Bytes> = page.items.iter().map(|(key, _)| key).collect();
        assert_eq!(found, [&keys[299], &keys[298], &keys[297], &keys[1]]);
    });
}

#[test]
fn invalid_page_is_rejected_at_once() {
    simulate(9, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let client = cluster.client(1).await;
        fill(&client, ORDERS, 2).await;
        let cursor = client.range(KeyRange::prefix(ORDERS), RangeOptions::default().limit(1)).await.unwrap().next;

        let started = Instant::now();
        for (keys, options, text) in [
            (KeyRange::all(), RangeOptions::default().limit(1_001), "the limit is 1 to 1000"),
            (KeyRange::all(), RangeOptions::default().limit(0), "the limit is 1 to 1000"),
            (KeyRange::prefix([b'k'; 70_000]), RangeOptions::default(), "the limit for keys is"),
            (KeyRange::prefix("order:{bob}:"), RangeOptions::default().cursor(cursor), "belongs to another range"),
        ] {
            let error = client.range(keys, options).await.unwrap_err();
            assert!(error.to_string().contains(text) && !error.is_retryable(), "{error}");
        }
        assert_eq!(started.elapsed(), Duration::ZERO);
    });
}

#[test]
fn groups_are_fixed_at_creation() {
    simulate(10, 0.0, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let admin = cluster.client(1).await;
        let mut without_groups = NamespaceSettings::default();
        without_groups.groups = Some(false);
        admin.create_namespace(namespace("spread"), None, without_groups.clone()).await.unwrap();
        create(&admin, "redis-db3", true).await;
        let client = create(&admin, "grouped", false).await;

        let report = admin.namespaces().await.unwrap();
        let grouped: Vec<&str> =
            report.namespaces.iter().filter(|info| info.has_groups()).map(|info| info.name.as_str()).collect();
        assert_eq!(grouped, ["grouped"]);
        let error = admin.alter_namespace(namespace("grouped"), without_groups).await.unwrap_err();
        assert!(error.to_string().contains("fixed when a namespace is created"), "{error}");

        fill(&client, "{small}", 5).await;
        fill(&client, ORDERS, 40).await;
        sleep(Duration::from_secs(1)).await;
        let report = admin.report(&node(1), ReportScope::Health).await.unwrap();
        assert_eq!(report.details.largest_group.unwrap().tag[..], *b"ann");
    });
}
