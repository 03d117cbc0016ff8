//! `update`, `compare_and_update` and `incr`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini::client::{Client, GetOptions, Json, OrMap, SetOptions, Typed, TypedError};
use dynamomini::types::{Consistency, Namespace};
use dynamomini_client::limits;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup, address, node};
use crate::fixtures::library::{eventually, three_nodes, with_cluster};
use crate::library::mute;
use crate::resp_client::Reply;

type Cart = OrMap<String, u32>;

fn carts(client: &Client) -> Typed<Json<Cart>> {
    client.json().mergeable()
}

async fn items(client: &Client) -> BTreeSet<String> {
    let cart = carts(client).get_with("cart", GetOptions::default().r(Consistency::All)).await;
    cart.ok().flatten().unwrap_or_default().keys().cloned().collect()
}

/// Returns the number of writers in the metadata of the cart.
async fn writers(client: &Client) -> usize {
    let stored = client.json::<serde_json::Value>().get("cart").await.unwrap().unwrap();
    stored["seen"].as_object().unwrap().len()
}

/// Adds two items of one writer to the cart, and removes the first.
async fn shop(client: &Client, writer: usize) {
    let carts = carts(client);
    for name in ["returned", "kept"] {
        carts.update("cart", |cart| cart.insert(format!("{name} {writer}"), 1)).await.unwrap();
    }
    carts.update("cart", |cart| cart.remove(&format!("returned {writer}"))).await.unwrap();
}

fn kept_items(writers: usize) -> BTreeSet<String> {
    (0..writers).map(|writer| format!("kept {writer}")).collect()
}

/// Divides six nodes into two sides of three, each of which has an owner of the cart.
fn sides(client: &Client) -> [Vec<usize>; 2] {
    let view = client.view();
    let (_, partition) = view.place(&Namespace::default(), b"cart");
    let owners = view.ring_of(&Namespace::default()).unwrap().preference_list(partition);
    let is_owner = |number: &usize| owners.iter().any(|owner| view.name_of(*owner) == node(*number));
    let (owners, others): (Vec<usize>, Vec<usize>) = (1..=6).partition(is_owner);
    [vec![owners[0], owners[1], others[0]], vec![owners[2], others[1], others[2]]]
}

/// Separates the sides, or joins them again. Clients with even numbers are on the first side.
fn split(cluster: &Cluster, sides: &[Vec<usize>; 2], clients: usize, is_split: bool) {
    let hosts = |side: usize| -> Vec<usize> {
        sides[side].iter().copied().chain((side..clients).step_by(2).map(|client| 100 + client)).collect()
    };
    cluster.partition(&hosts(0), &hosts(1), is_split);
}

/// Runs 64 writers, which share `count` clients, on both sides of a partition that begins as they start.
async fn shop_during_partition(cluster: Cluster, count: usize) {
    const WRITERS: usize = 64;
    let clients = join_all((0..count).map(|number| cluster.client(number))).await;
    let fill = |cart: &mut Cart| (0..WRITERS).for_each(|writer| cart.insert(format!("old {writer}"), 1));
    carts(&clients[0]).update_with("cart", SetOptions::default().w(Consistency::All), fill).await.unwrap();

    let sides = sides(&clients[0]);
    split(&cluster, &sides, count, true);
    join_all((0..WRITERS).map(async |writer| {
        let client = &clients[writer % count];
        shop(client, writer).await;
        // The other side keeps writing carts that have this item.
        carts(client).update("cart", |cart| cart.remove(&format!("old {writer}"))).await.unwrap();
    }))
    .await;
    let cart = carts(&clients[0]).get("cart").await.unwrap().unwrap();
    assert!(cart.contains_key("old 1") && !cart.contains_key("kept 1"), "the sides must have diverged");

    split(&cluster, &sides, count, false);
    eventually("the cart has the right items", async || items(&clients[1]).await == kept_items(WRITERS)).await;
}

#[test]
fn cart_of_64_clients_survives_partition() {
    with_cluster(Setup { nodes: 6, ..Setup::default() }, async |cluster| shop_during_partition(cluster, 64).await);
}

#[test]
fn cart_of_64_tasks_survives_partition() {
    with_cluster(Setup { nodes: 6, ..Setup::default() }, async |cluster| shop_during_partition(cluster, 2).await);
}

#[test]
fn insertion_after_stale_read_is_kept() {
    // The client's second read misses its first write, so its second update must not claim to have seen the first.
    with_cluster(Setup { quorum_of_one: true, ..three_nodes() }, async |cluster| {
        let client = cluster.client(1).await;
        cluster.isolate(1, true);
        for (item, unreachable) in [("first", &[2, 3][..]), ("second", &[1])] {
            cluster.partition(&[101], unreachable, true);
            eventually("a node responds", async || client.get("cart").await.is_ok()).await;
            let cart = carts(&client).update("cart", |cart| cart.insert(item.to_owned(), 1)).await.unwrap();
            assert_eq!(cart.len(), 1, "the read must be stale");
            cluster.partition(&[101], unreachable, false);
        }
        cluster.isolate(1, false);
        eventually("the cart has both items", async || items(&client).await.len() == 2).await;
    });
}

#[test]
fn updates_are_kept_in_namespaces_without_siblings() {
    let atomic = Setup { atomic: [Namespace::default()].into(), ..three_nodes() };
    for setup in [Setup { last_write_wins: true, ..three_nodes() }, atomic] {
        with_cluster(setup, async |cluster| {
            let clients = join_all((1..=4).map(|number| cluster.client(number))).await;
            join_all((0..8).map(|writer| shop(&clients[writer % 4], writer))).await;
            assert_eq!(items(&clients[0]).await, kept_items(8));
        });
    }
}

#[test]
fn metadata_grows_with_writers_not_updates() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        for writer in 0..10 {
            shop(&client, writer).await;
        }
        assert_eq!(writers(&client).await, 1);

        join_all((0..20).map(|writer| shop(&client, writer))).await;
        let mut cart = carts(&client).update("cart", Cart::clear).await.unwrap();
        assert!(writers(&client).await <= limits::KEY_UPDATES_MAX as usize, "{}", writers(&client).await);

        cart.insert("outside an update".to_owned(), 1);
        assert!(matches!(carts(&client).set("cart", &cart).await, Err(TypedError::Encode { .. })));
    });
}

#[test]
fn update_keeps_or_replaces_expiry() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let expiry = async || client.get("cart").await.unwrap().siblings[0].expires_at;
        let with_ttl = |seconds| SetOptions::default().ttl(Duration::from_secs(seconds));
        carts(&client).update_with("cart", with_ttl(60), Cart::clear).await.unwrap();
        let first = expiry().await;
        assert!(first.is_some());

        shop(&client, 0).await;
        carts(&client).compare_and_update("cart", |cart| Ok(cart.unwrap())).await.unwrap();
        assert_eq!(expiry().await, first);
        carts(&client).update_with("cart", with_ttl(600), Cart::clear).await.unwrap();
        assert!(expiry().await > first);
    });
}

#[test]
fn update_reports_errors_that_no_retry_fixes() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let blobs = client.bytes().with_resolver(|_| Err("no siblings are expected".into()));
        let error = blobs.update("k", |blob| blob.resize(limits::VALUE_MAX + 1, 0)).await.unwrap_err();
        assert!(error.to_string().contains("limit") && !error.may_have_applied(), "{error}");

        let error = blobs.compare_and_update("k", |_| Err("sold out".into())).await.unwrap_err();
        assert_eq!(error.to_string(), r#"the update of key "k" was aborted: sold out"#);
        let error = client.incr_with("k", 1, SetOptions::default().sloppy(true)).await.unwrap_err();
        assert!(error.to_string().contains("sloppy"), "{error}");
        assert_eq!(blobs.get("k").await.unwrap(), None);
    });
}

#[test]
fn uncertain_conditional_update_is_not_repeated() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.pinned(1, 1).await;
        let calls = Cell::new(0);
        let add_one = |count: Option<u32>| {
            // The node stores the write, but its reply is lost.
            calls.set(calls.get() + 1);
            cluster.network.set(address(1).ip(), address(101).ip(), |link| link.blocked = true);
            Ok(count.unwrap_or(0) + 1)
        };
        let error = client.json().compare_and_update("count", add_one).await.unwrap_err();
        assert!(error.may_have_applied() && calls.get() == 1, "{error}");
        mute(&cluster, 1, false);
        assert_eq!(cluster.client(2).await.json().get("count").await.unwrap(), Some(1));
    });
}

#[test]
fn concurrent_increments_count_once() {
    with_cluster(three_nodes(), async |cluster| {
        let clients = join_all((1..=8).map(|number| cluster.client(number))).await;
        let native = join_all((0..96).map(|number| clients[number % 8].incr("count", 1)));
        let redis = async {
            let mut connection = cluster.listeners.connection(1);
            for _ in 0..20 {
                assert!(!connection.call("incr count").await.is_error());
                sleep(Duration::from_millis(20)).await;
            }
        };
        let (sums, ()) = tokio::join!(native, redis);
        assert_eq!(sums.into_iter().map(Result::unwrap).collect::<BTreeSet<_>>().len(), 96);
        assert_eq!(clients[0].incr("count", 0).await.unwrap(), 116);

        // The conditional updates that get no turn before their deadline change nothing.
        let hurried = clients[0].with_timeout(Duration::from_millis(500)).json::<usize>();
        let add_one = |count: Option<usize>| Ok(count.unwrap_or(0) + 1);
        let results = join_all((0..200).map(|_| hurried.compare_and_update("hot", add_one))).await;
        let succeeded = results.iter().flatten().count();
        assert!(succeeded < 200 && results.iter().all(|sum| matches!(sum, Ok(_) | Err(TypedError::Contended { .. }))));
        assert_eq!(clients[0].json().get("hot").await.unwrap(), Some(succeeded));
    });
}

#[test]
fn incr_matches_redis() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let mut redis = cluster.listeners.connection(1);
        let max = i64::MAX.to_string();
        let min = i64::MIN.to_string();
        for (stored, delta) in ["7", "-7", "0", "-0", "07", "+7", " 7", "7.0", "", "text", &max, &min]
            .into_iter()
            .flat_map(|stored| [(stored, 1), (stored, -1)])
        {
            let ttl = SetOptions::default().ttl(Duration::from_secs(600));
            client.strings().multi_set_with([("native", stored), ("redis", stored)], ttl).await;
            let expected = redis.call(&format!("incrby redis {delta}")).await;
            match client.incr("native", delta).await {
                Ok(sum) => assert_eq!(Reply::Integer(sum), expected, "{stored:?}"),
                Err(TypedError::Decode { cause, .. } | TypedError::Aborted { cause, .. }) => {
                    assert!(expected.to_string().contains(&cause.to_string()), "{stored:?}: {cause}, {expected}")
                }
                Err(error) => panic!("{error}"),
            }
            assert!(client.strings().ttl("native").await.unwrap().is_some());
        }
        assert_eq!(client.incr("missing", -3).await.unwrap(), -3);
    });
}
