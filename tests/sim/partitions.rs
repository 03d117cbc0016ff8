//! The two sides of a network partition. With the default settings, only operations that merge continue without a majority
//! of their key's owners, and all others fail quickly.

use std::time::Duration;

use dynamomini::client::{Client, ErrorKind, GetOptions, OrMap, PutOptions, SetOptions};
use dynamomini::types::{Consistency, Namespace};
use dynamomini_common::limits;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::library::{eventually, with_cluster};
use crate::replicas::{converged, records};
use crate::resp_client::Reply;

const LARGER: [usize; 3] = [1, 2, 3];
const SMALLER: [usize; 2] = [4, 5];
/// The time within which a hopeless request must fail. The client's timeout is 5 s, and it may first spend 300 ms on
/// each owner that it has not tried yet.
const QUICKLY: Duration = Duration::from_millis(1_500);

fn five_nodes() -> Setup {
    Setup { nodes: 5, ..Setup::default() }
}

/// Returns a key with this many owners on the smaller side.
fn key_with_owners_on_smaller_side(client: &Client, count: usize) -> String {
    let (view, namespace) = (client.view(), Namespace::default());
    let ring = view.ring_of(&namespace).unwrap();
    let has_count = |key: &String| {
        let owners = ring.preference_list(view.place(&namespace, key.as_bytes()).1).iter();
        owners.filter(|owner| ["n4", "n5"].contains(&view.name_of(**owner).as_str())).count() == count
    };
    (0..).map(|number| format!("key{number}")).find(has_count).unwrap()
}

/// Cuts off the smaller side, and waits until both sides have noticed.
async fn split(cluster: &Cluster) {
    cluster.partition(&LARGER, &SMALLER, true);
    for (side, other) in [(&LARGER[..], &SMALLER[..]), (&SMALLER[..], &LARGER[..])] {
        for node in side {
            let has_noticed = async || {
                let states = cluster.member_states(*node).await;
                other.iter().all(|other| states[&format!("n{other}")].as_str() == "failed")
            };
            eventually("gossip reports the partition", has_noticed).await;
        }
    }
    // A member that is declared dead has a moment to refute that.
    sleep(Duration::from_secs(1)).await;
}

async fn heal(cluster: &Cluster) {
    cluster.partition(&LARGER, &SMALLER, false);
    converged(cluster).await;
    for node in cluster.running() {
        let has_rejoined = async || cluster.member_states(node).await.values().all(|state| state.as_str() == "alive");
        eventually("gossip reports all nodes as alive", has_rejoined).await;
    }
}

/// Connects a client that chooses its nodes freely, but is on the smaller side itself.
async fn client_on_smaller_side(cluster: &Cluster, number: usize) -> Client {
    let client = cluster.client(number).await;
    for node in LARGER {
        cluster.network.set_both(address(100 + number).ip(), address(node).ip(), |link| link.blocked = true);
    }
    client
}

#[test]
fn reads_and_overwrites_fail_quickly_without_a_majority() {
    with_cluster(five_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let keys = [0, 1].map(|count| key_with_owners_on_smaller_side(&client, count));
        for key in &keys {
            client.set_with(key.clone(), "old", SetOptions::default().w(Consistency::All)).await.unwrap();
        }
        let cut_off = [cluster.pinned(2, 4).await, client_on_smaller_side(&cluster, 3).await];
        split(&cluster).await;

        for key in &keys {
            // This client reaches both sides, so it finds the majority.
            client.set(key.clone(), "new").await.unwrap();
            for client in &cut_off {
                let started = Instant::now();
                assert_eq!(client.get(key.clone()).await.unwrap_err().kind(), ErrorKind::Quorum);
                client.set(key.clone(), "lost").await.unwrap_err();
                client.remove(key.clone()).await.unwrap_err();
                assert!(started.elapsed() < QUICKLY, "{key}: the errors took {:?}", started.elapsed());
            }
            for command in [format!("GET {key}"), format!("SET {key} lost"), format!("DEL {key}")] {
                assert!(cluster.listeners.connection(4).call(&command).await.is_error(), "{command}");
            }
        }

        heal(&cluster).await;
        for key in &keys {
            assert_eq!(cut_off[0].strings().get(key).await.unwrap().as_deref(), Some("new"));
        }
    });
}

#[test]
fn client_connects_quickly_although_its_first_seeds_are_unreachable() {
    with_cluster(five_nodes(), async |cluster| {
        for node in LARGER {
            cluster.network.set_both(address(101).ip(), address(node).ip(), |link| link.blocked = true);
        }
        let started = Instant::now();
        cluster.client(1).await;
        assert!(started.elapsed() < QUICKLY, "{:?}", started.elapsed());
    });
}

#[test]
fn cart_is_updated_on_both_sides() {
    with_cluster(five_nodes(), async |cluster| {
        let carts = |client: &Client| client.json::<OrMap<String, u32>>().mergeable();
        let client = cluster.pinned(1, 1).await;
        let (larger, smaller) = (carts(&client), carts(&client_on_smaller_side(&cluster, 2).await));
        let keys = [0, 1, 2].map(|count| key_with_owners_on_smaller_side(&client, count));
        for key in &keys {
            larger.update(key, |cart| cart.insert("milk".into(), 1)).await.unwrap();
        }
        split(&cluster).await;

        for key in &keys {
            larger.update(key, |cart| cart.insert("eggs".into(), 1)).await.unwrap();
            smaller.update(key, |cart| cart.insert("bread".into(), 1)).await.unwrap();
            let cart = smaller.update(key, |cart| cart.insert("tea".into(), 1)).await.unwrap();
            assert!(cart.contains_key("bread"), "{key}: the smaller side does not see its own update");
        }
        smaller.get_with(&keys[0], GetOptions::default().strict(true)).await.unwrap_err();

        heal(&cluster).await;
        for key in &keys {
            let cart = larger.get(key).await.unwrap().unwrap();
            assert_eq!(cart.keys().collect::<Vec<_>>(), ["bread", "eggs", "milk", "tea"], "{key}");
        }
    });
}

#[test]
fn handle_that_merges_reads_from_a_single_node() {
    with_cluster(Setup { nodes: 3, ..Setup::default() }, async |cluster| {
        let client = cluster.pinned(1, 1).await;
        client.set_with("key", "value", SetOptions::default().w(Consistency::All)).await.unwrap();
        // The first read starts before the node has noticed anything.
        cluster.isolate(1, true);
        for _ in 0..2 {
            assert_eq!(client.with_sloppy_reads().get("key").await.unwrap().single().unwrap(), "value");
            client.get("key").await.unwrap_err();
        }
        let all = GetOptions::default().r(Consistency::All);
        client.with_sloppy_reads().get_with("key", all).await.unwrap_err();
    });
}

#[test]
fn fallback_node_keeps_the_third_copy_but_does_not_count() {
    with_cluster(five_nodes(), async |cluster| {
        let client = cluster.pinned(1, 1).await;
        let key = key_with_owners_on_smaller_side(&client, 1);
        split(&cluster).await;

        let error = client.set_with(key.clone(), "all", SetOptions::default().w(Consistency::All)).await.unwrap_err();
        assert!(!error.may_have_applied(), "{error}");
        client.set(key.clone(), "quorum").await.unwrap();
        for node in LARGER {
            let engine = &cluster.engines()[&node];
            let has_copy = async || !records(engine, cluster.info.partitions.buckets()).await.is_empty();
            eventually("two owners and the fallback node have the record", has_copy).await;
        }

        let ownerless = key_with_owners_on_smaller_side(&client, 0);
        let cut_off = cluster.pinned(2, 4).await;
        cut_off.set_with(ownerless, "one", SetOptions::default().w(Consistency::One)).await.unwrap_err();
    });
}

/// Each case writes a key on the larger side and on the smaller side, one after the other. `None` is a delete.
#[test]
fn later_overwrite_wins_at_weaker_levels() {
    let setup = Setup { nodes: 3, reap_after: Some(limits::REAP_AFTER_MIN), ..Setup::default() };
    with_cluster(setup, async |cluster| {
        let clients = [cluster.pinned(1, 1).await, cluster.pinned(2, 3).await];
        cluster.isolate(3, true);
        let write = async |side: usize, level, key: &str, value: Option<&'static str>| {
            let (client, options) = (&clients[side], SetOptions::default().w(level));
            match value {
                Some(value) => client.set_with(key.to_owned(), value, options).await.unwrap(),
                None => client.delete(key.to_owned(), PutOptions::default().w(level)).await.unwrap(),
            };
            sleep(Duration::from_millis(10)).await;
        };

        let mut expected = Vec::new();
        for level in [Consistency::One, Consistency::Quorum] {
            for [first, second] in [[(0, level), (1, Consistency::One)], [(1, Consistency::One), (0, level)]] {
                for (earlier, later) in [(Some("a"), Some("b")), (Some("a"), None), (None, Some("b"))] {
                    let key = format!("key{}", expected.len());
                    write(first.0, first.1, &key, earlier).await;
                    write(second.0, second.1, &key, later).await;
                    expected.push((key, later));
                }
            }
        }
        cluster.isolate(3, false);
        converged(&cluster).await;

        let redis = &mut cluster.listeners.connection(2);
        for (key, value) in &expected {
            assert_eq!(clients[0].strings().get(key).await.unwrap().as_deref(), *value, "{key}");
            assert_eq!(redis.call(&format!("GET {key}")).await, value.map_or(Reply::Nil, Reply::bulk), "{key}");
        }
        let live = expected.iter().filter(|(_, value)| value.is_some()).count();
        assert_eq!(redis.call("DBSIZE").await, Reply::Integer(live.try_into().unwrap()));

        // The value that has lost does not keep a deleted key from being collected.
        let started = Instant::now();
        for engine in cluster.engines().values() {
            while records(engine, cluster.info.partitions.buckets()).await.len() > live {
                assert!(started.elapsed() < Duration::from_secs(3_600), "the deleted keys were not collected");
                sleep(Duration::from_secs(60)).await;
            }
        }
    });
}
