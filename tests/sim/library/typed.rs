//! Reads, writes, batches, scans and watches through typed handles.

use std::collections::BTreeMap;
use std::time::Duration;

use dynamomini::client::{Client, OrMap, PutOptions, ScanOptions, SetOptions, TypedError, WatchOptions};
use serde::{Deserialize, Serialize};

use crate::fixtures::library::{bytes, eventually, three_nodes, with_cluster};
use crate::resp_client::Reply;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct User {
    name: String,
}

fn user(name: &str) -> User {
    User { name: name.to_owned() }
}

#[test]
fn values_round_trip_and_are_shared_with_redis() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let mut redis = cluster.listeners.connection(1);
        let key = "key".to_owned();

        client.bytes().set(&key, b"\xff\0").await.unwrap();
        assert_eq!(client.bytes().get(key.as_bytes()).await.unwrap(), Some(vec![0xff, 0]));
        let error = client.strings().get(&key).await.unwrap_err();
        assert!(error.to_string().starts_with(r#"failed to decode the value of key "key": "#), "{error}");
        assert!(!error.is_retryable() && !error.may_have_applied());

        let users = client.json::<User>();
        users.set(&key, &user("Alice")).await.unwrap();
        assert_eq!(redis.call("get key").await, Reply::bulk(r#"{"name":"Alice"}"#));
        redis.call(r#"set key {"name":"Bob"}"#).await;
        assert_eq!(users.get(&key).await.unwrap(), Some(user("Bob")));
        assert_eq!(users.ttl(&key).await.unwrap(), None);
        users.remove(&key).await.unwrap();
        assert_eq!(users.get(&key).await.unwrap(), None);

        let ttl = Duration::from_secs(2);
        client.strings().set_with(&key, "brief", SetOptions::default().ttl(ttl)).await.unwrap();
        assert!((ttl / 2..=ttl).contains(&users.ttl(&key).await.unwrap().unwrap()));
        eventually("the key has expired", async || client.strings().get(&key).await.unwrap().is_none()).await;
    });
}

#[test]
fn batch_items_fail_independently() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        // JSON cannot encode a map with such keys, unless it is empty.
        let maps = client.json::<BTreeMap<(u8, u8), u8>>();
        let items = [("a", BTreeMap::from([((1, 1), 1)])), ("", BTreeMap::new()), ("c", BTreeMap::new())];
        let results = maps.multi_set(items).await;
        assert!(matches!(&results[..], [Err(TypedError::Encode { .. }), Err(TypedError::Client(_)), Ok(())]));

        client.strings().multi_set([("b", "text")]).await.remove(0).unwrap();
        let results = maps.multi_get(["a", "b", "c"]).await;
        assert!(matches!(&results[..], [Ok(None), Err(TypedError::Decode { key, .. }), Ok(Some(_))] if key == "b"));

        assert!(maps.multi_remove(["b", "c"]).await.iter().all(Result::is_ok));
        assert!(matches!(&maps.multi_get(["b", "c"]).await[..], [Ok(None), Ok(None)]));
    });
}

#[test]
fn scan_and_watch_continue_after_a_bad_value() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let users = client.json::<User>();
        let mut watch = users.watch("user:");
        watch.begin().await.unwrap();
        client.set("user:1", "not JSON").await.unwrap();
        assert!(matches!(watch.next().await, Err(TypedError::Decode { key, .. }) if key == "user:1"));
        users.set("user:2", &user("Bob")).await.unwrap();
        let change = watch.next().await.unwrap().unwrap();
        assert_eq!((change.key, change.value), (bytes("user:2"), Some(user("Bob"))));

        let mut scan = users.scan("user:");
        let mut items = Vec::new();
        while let Some(item) = scan.next().await.transpose() {
            items.push(item.ok());
        }
        assert!(items.len() == 2 && items.contains(&None) && items.contains(&Some((bytes("user:2"), user("Bob")))));

        users.remove("user:2").await.unwrap();
        let mut resumed = users.watch_with("user:2", WatchOptions::default().resume(change.resume)).unwrap();
        while resumed.next().await.unwrap().unwrap().value.is_some() {}

        assert!(users.scan_with("", ScanOptions::default().keys_only(true)).is_err());
        assert!(users.watch_with("", WatchOptions::default().keys_only(true)).is_err());
    });
}

#[test]
fn siblings_need_a_resolver_which_may_fail() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        for score in ["3", "5"] {
            client.put("score", score, PutOptions::default()).await.unwrap();
        }
        let scores = client.json::<u32>();
        assert!(matches!(scores.get("score").await, Err(TypedError::Siblings { count: 2, .. })));
        let error = scores.update("score", |score| *score += 1).await.unwrap_err();
        assert!(error.to_string().contains("with_resolver"), "{error}");

        let failing = scores.clone().with_resolver(|_| Err("ask a human".into()));
        let error = failing.update("score", |score| *score += 1).await.unwrap_err();
        assert_eq!(error.to_string(), r#"failed to merge the values of key "score": ask a human"#);

        let highest = scores.clone().with_resolver(|scores| Ok(scores.into_iter().max().unwrap()));
        assert_eq!(highest.update("score", |score| *score += 1).await.unwrap(), 6);
        assert_eq!(scores.get("score").await.unwrap(), Some(6));
    });
}

/// Compiles only if the calls can run in a spawned task.
#[expect(dead_code, reason = "the check happens at compile time")]
fn futures_are_send(client: Client, key: String) -> impl Future + Send + 'static {
    let carts = client.json::<OrMap<String, u32>>().mergeable();
    async move {
        carts.update(&key, |cart| cart.remove(&key)).await?;
        let cart = carts.compare_and_update(&key, |cart| Ok(cart.unwrap_or_default())).await?;
        carts.set(&key, &cart).await?;
        carts.get(&key).await?;
        carts.multi_set([(&key, &cart)]).await;
        carts.multi_get([&key]).await;
        carts.multi_remove([&key]).await;
        carts.scan(&key).next().await?;
        carts.watch(&key).next().await?;
        client.expire(&key, Duration::ZERO).await?;
        client.incr(&key, 1).await
    }
}
