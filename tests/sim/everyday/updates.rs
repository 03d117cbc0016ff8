//! Mergeable counters, and the closures of updates that fail or remove their key.

use std::cell::Cell;
use std::num::ParseIntError;
use std::time::Duration;

use dynamomini::client::{Client, Counter, GetOptions, Json, OrMap, SetOptions, Typed};
use dynamomini::types::{Consistency, Namespace};
use futures_util::future::join_all;

use crate::cluster::Setup;
use crate::fixtures::library::{eventually, three_nodes, with_cluster};

type Cart = OrMap<String, Counter>;

fn carts(client: &Client) -> Typed<Json<Cart>> {
    client.json().mergeable()
}

fn both_kinds() -> [Setup; 2] {
    [three_nodes(), Setup { atomic: [Namespace::default()].into(), ..three_nodes() }]
}

#[test]
fn concurrent_additions_all_count() {
    for setup in both_kinds() {
        with_cluster(setup, async |cluster| {
            let clients = join_all((1..=3).map(|number| cluster.client(number))).await;
            let counters: Vec<_> = clients.iter().map(|client| client.json::<Counter>().mergeable()).collect();
            let results =
                join_all((0..30).map(|index| counters[index % 3].update("likes", |likes| likes.add(1)))).await;
            assert!(results.iter().all(Result::is_ok), "{results:?}");
            assert_eq!(counters[0].get("likes").await.unwrap().unwrap().value(), 30);
        });
    }
}

#[test]
fn removal_cancels_only_the_additions_that_it_has_seen() {
    with_cluster(Setup { nodes: 4, ..Setup::default() }, async |cluster| {
        let phone = carts(&cluster.pinned(1, 1).await);
        let laptop = carts(&cluster.pinned(2, 3).await);
        for amount in [1, 2] {
            let everywhere = SetOptions::default().w(Consistency::All).sloppy(false);
            phone.update_with("cart", everywhere, |cart| cart.add("milk".into(), amount)).await.unwrap();
        }

        cluster.partition(&[1, 2], &[3, 4], true);
        for side in [&phone, &laptop] {
            eventually("the partition is noticed", async || side.get("cart").await.is_ok()).await;
        }
        phone.update("cart", |cart| cart.add("milk".into(), 4)).await.unwrap();
        laptop.update("cart", |cart| cart.remove("milk")).await.unwrap();
        let cart = laptop.update("cart", |cart| cart.add("milk".into(), 8)).await.unwrap();
        assert_eq!(cart.count("milk"), 8);

        cluster.partition(&[1, 2], &[3, 4], false);
        eventually("the cart has merged", async || {
            let cart = phone.get_with("cart", GetOptions::default().r(Consistency::All)).await;
            cart.ok().flatten().is_some_and(|cart| cart.count("milk") == 12)
        })
        .await;
    });
}

#[test]
fn failed_closure_writes_nothing() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let add = async |quantity: &str| {
            let change = |cart: &mut Cart| {
                cart.add("bag".into(), 1);
                cart.add("milk".into(), quantity.parse()?);
                Ok(())
            };
            carts(&client).try_update("cart", change).await
        };
        let error = add("two").await.unwrap_err();
        assert!(error.abort_cause::<ParseIntError>().is_some() && !error.may_have_applied(), "{error}");
        assert!(!client.get("cart").await.unwrap().exists());
        assert_eq!(format!("{:?}", add("2").await.unwrap()), r#"{"bag": 1, "milk": 2}"#);
    });
}

#[test]
fn conditional_update_removes_its_key() {
    for setup in both_kinds() {
        with_cluster(setup, async |cluster| {
            let clients = join_all((1..=4).map(|number| cluster.client(number))).await;
            clients[0].json().set("token", &7).await.unwrap();

            // All clients try to take the token, and only one may get it.
            let calls = Cell::new(0);
            let taken = join_all(clients.iter().map(async |client| {
                let mut token = None;
                let take = |current: Option<u32>| {
                    calls.set(calls.get() + 1);
                    token = current;
                    Ok(None)
                };
                let options = SetOptions::default().ttl(Duration::from_secs(60));
                assert_eq!(
                    client.json().compare_and_update_or_remove_with("token", options, take).await.unwrap(),
                    None
                );
                token
            }))
            .await;
            assert_eq!(Vec::from_iter(taken.into_iter().flatten()), [7]);
            assert!(calls.get() > clients.len(), "the updates must have conflicted");

            let numbers = clients[0].json::<u32>();
            let writes = clients[0].metrics().writes.done;
            assert_eq!(numbers.compare_and_update_or_remove("token", Ok).await.unwrap(), None);
            assert_eq!(clients[0].metrics().writes.done, writes);
            numbers.compare_and_update_or_remove("token", |_| Ok(Some(8))).await.unwrap();
            assert_eq!(numbers.get("token").await.unwrap(), Some(8));
        });
    }
}
