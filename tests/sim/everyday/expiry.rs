//! Once a client has seen a key as expired, the old value does not return, whatever the clocks say.

use std::time::Duration;

use dynamomini::client::{GetOptions, PutOptions};
use dynamomini_storage::{DiskFaults, Durability};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::cluster::{Cluster, Setup};
use crate::fixtures::ordinary::{millis, start, three_nodes};
use crate::network::Conditions;
use crate::resp_client::Reply;
use crate::world::simulate;

/// The amount by which the clocks are ahead while a key is seen as expired.
const SKEW_MS: i64 = 60_000;

async fn call(cluster: &Cluster, node: usize, command: &str) -> Reply {
    cluster.listeners.connection(node).call(command).await
}

/// Writes a key, and moves all clocks beyond its expiry.
async fn set_expired(cluster: &mut Cluster, key: &str) {
    assert_eq!(call(cluster, 2, &format!("SET {key} old EX 30")).await, Reply::ok());
    sleep(millis(100)).await;
    cluster.skew_all(SKEW_MS).await;
}

/// Sets the clocks back, and checks that the other nodes can neither renew nor read the key.
async fn assert_gone(cluster: &mut Cluster, key: &str, observer: &str) {
    cluster.skew_all(0).await;
    assert_eq!(call(cluster, 2, &format!("EXPIRE {key} 600")).await, Reply::Integer(0), "after {observer}");
    assert_eq!(call(cluster, 3, &format!("GET {key}")).await, Reply::Nil, "after {observer}");
}

#[test]
fn redis_commands_decide_expiry() {
    for last_write_wins in [false, true] {
        simulate(1, 0.0, move |simulation| async move {
            let mut cluster = start(simulation, Setup { last_write_wins, ..three_nodes() }).await;
            let observers = [
                ("GET $k", Reply::Nil),
                ("MGET $k other", Reply::Array(vec![Reply::Nil, Reply::Nil])),
                ("EXISTS $k", Reply::Integer(0)),
                ("TTL $k", Reply::Integer(-2)),
                ("DEL $k", Reply::Integer(0)),
                ("EXPIRE $k 600", Reply::Integer(0)),
                ("SET $k new XX", Reply::Nil),
                ("EVAL return(redis.call('EXISTS',KEYS[1])) 1 $k", Reply::Integer(0)),
            ];
            for (index, (observer, absent)) in observers.into_iter().enumerate() {
                let key = format!("k{index}");
                set_expired(&mut cluster, &key).await;
                assert_eq!(call(&cluster, 1, &observer.replace("$k", &key)).await, absent, "{observer}");
                assert_gone(&mut cluster, &key, observer).await;
            }
        });
    }
}

#[test]
fn native_reads_decide_expiry() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, three_nodes()).await;
        let client = cluster.pinned(1, 1).await;
        for strict in [false, true] {
            let (gone, reused) = (format!("gone-{strict}"), format!("reused-{strict}"));
            let read = async |key: &str| {
                let found = client.get_with(key.to_owned(), GetOptions { strict, ..GetOptions::default() }).await;
                found.unwrap()
            };
            set_expired(&mut cluster, &gone).await;
            assert!(!read(&gone).await.exists());
            assert_gone(&mut cluster, &gone, "a native read").await;

            // The context of the read covers the tombstone that the read has written.
            set_expired(&mut cluster, &reused).await;
            let context = read(&reused).await.context;
            client.put(reused, "new", PutOptions::if_current(&context)).await.unwrap();
            cluster.skew_all(0).await;
        }
    });
}

/// Redis clients see only the newer of two siblings, which is the one that has expired.
#[test]
fn delete_removes_live_sibling_of_expired_value() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, three_nodes()).await;
        let client = cluster.pinned(1, 2).await;
        client.put("key", "older", PutOptions::default()).await.unwrap();
        client.put("key", "newer", PutOptions { ttl: Some(millis(30_000)), ..PutOptions::default() }).await.unwrap();
        sleep(millis(100)).await;

        cluster.skew_all(SKEW_MS).await;
        assert_eq!(call(&cluster, 1, "DEL key").await, Reply::Integer(1));
        assert_gone(&mut cluster, "key", "DEL").await;
    });
}

/// Readers on all nodes find a hot key expired at the same time.
#[test]
fn readers_of_expiring_key_do_not_compete() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = &start(simulation, three_nodes()).await;
        assert_eq!(call(cluster, 1, "SET key old PX 200").await, Reply::ok());
        sleep(millis(300)).await;
        let conflicts = async || join_all((1..=3).map(|node| cluster.counter(node, "consensus_conflicts"))).await;

        let before = conflicts().await;
        let replies = join_all((1..=3).map(|node| call(cluster, node, "GET key"))).await;
        assert_eq!(replies, [Reply::Nil, Reply::Nil, Reply::Nil]);
        assert_eq!(conflicts().await, before);
    });
}

/// Another node may still return or renew a value that the owners have not deleted.
#[test]
fn read_fails_if_it_cannot_delete_an_expired_key() {
    simulate(1, 0.0, move |simulation| async move {
        let cluster = start(simulation, three_nodes()).await;
        assert_eq!(call(&cluster, 1, "SET key old PX 100").await, Reply::ok());
        sleep(millis(200)).await;
        let stall = Some((millis(10_000), millis(10_000)));
        for node in 1..=3 {
            cluster.host(node).disk.set_faults(DiskFaults { slow: stall, ..DiskFaults::default() });
        }

        let reply = call(&cluster, 1, "GET key").await;
        assert!(reply.is_error_with("TRYAGAIN"), "{reply}");
    });
}

/// Until an expired record is stripped, a scan gets its header from the index, followed by the first bytes of its value.
#[test]
fn scan_skips_values_that_have_just_expired() {
    simulate(1, 0.0, |simulation| async move {
        let setup = Setup { nodes: 3, durability: Some(Durability::EveryBatch), ..Setup::default() };
        let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
        let client = &mut cluster.listeners.connection(1);
        assert_eq!(client.call("SET kept 1").await, Reply::ok());
        for length in [1, 20, 200] {
            assert_eq!(client.call(&format!("SET k{length} {} PX 50", "v".repeat(length))).await, Reply::ok());
        }
        sleep(Duration::from_millis(100)).await;
        assert_eq!(client.call("KEYS *").await, Reply::Array(vec![Reply::bulk("kept")]));
        assert_eq!(cluster.metric_sum(1, "dynamomini_records_damaged_total").await, 0.0);
    });
}
