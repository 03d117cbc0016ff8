//! The `Kv` API: a write replaces all siblings unless its options contain a context or a condition.

#![expect(deprecated, reason = "the deprecated `Kv` interface must keep working")]

use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{ErrorKind, Kv, PutOptions, SetOptions};

use crate::cluster::Cluster;
use crate::network::Conditions;
use crate::world::simulate;

async fn values(kv: &Kv, key: &'static str) -> Vec<Bytes> {
    let mut values: Vec<Bytes> = kv.get(key).await.unwrap().siblings.into_iter().map(|sibling| sibling.value).collect();
    values.sort();
    values
}

#[test]
fn write_without_context_replaces_all_siblings() {
    simulate(5_100, 0.1, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let kv = cluster.client(1).await.kv();
        kv.put("key", "first").await.unwrap();
        kv.put("key", "second").await.unwrap();
        assert_eq!(values(&kv, "key").await, ["second"]);

        kv.put_with("key", "third", SetOptions::default().ttl(Duration::from_secs(60))).await.unwrap();
        assert_eq!(values(&kv, "key").await, ["third"]);
        assert!(kv.get("key").await.unwrap().siblings[0].expires_at.is_some());
        let error = kv.put_with("key", "fourth", PutOptions::if_absent()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Condition);

        kv.delete("key").await.unwrap();
        assert!(values(&kv, "key").await.is_empty());
    });
}

#[test]
fn write_with_context_keeps_concurrent_values() {
    simulate(5_101, 0.1, |simulation| async move {
        let cluster = Cluster::start(simulation, Conditions::default(), 3).await;
        let kv = cluster.client(1).await.kv();
        let empty = kv.get("cart").await.unwrap();
        kv.put("cart", "bread").await.unwrap();
        let bread = kv.get("cart").await.unwrap();

        kv.put_with("cart", "milk", PutOptions::after(&empty.context)).await.unwrap();
        assert_eq!(values(&kv, "cart").await, ["bread", "milk"]);
        kv.delete_with("cart", PutOptions::after(&bread.context)).await.unwrap();
        assert_eq!(values(&kv, "cart").await, ["milk"]);
    });
}
