//! The client library against an in-process cluster: reads, writes, siblings, namespaces, scans, batches and failures.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{BatchPut, CausalContext, Client, ClientError, Found, GetOptions, PutOptions, ScanOptions};
use dynamomini::common::limits;
use dynamomini::types::{ConflictPolicy, Consistency, Copies, NamespacePolicy};
use dynamomini::wire::rpc::ServeError;
use tokio::time::Instant;

use crate::inprocess::{Cluster, Setup, Storage, bytes, namespace};
use crate::processes::eventually;

fn values(found: &Found) -> BTreeSet<Bytes> {
    found.siblings.iter().map(|sibling| sibling.value.clone()).collect()
}

fn batch(key: impl Into<Bytes>, value: impl Into<Bytes>) -> BatchPut {
    let context = CausalContext::default();
    BatchPut { key: key.into(), value: Some(value.into()), context, ttl: None, condition: None }
}

async fn all_keys(client: &Client, prefix: &'static str, options: ScanOptions) -> Vec<Bytes> {
    let mut scan = client.scan(prefix, options);
    let mut keys = Vec::new();
    while let Some((key, _)) = scan.next().await.unwrap() {
        keys.push(key);
    }
    keys
}

#[tokio::test(flavor = "multi_thread")]
async fn write_is_readable_through_every_node() {
    let cluster = Cluster::start(Setup { nodes: 5, ..Setup::default() }).await;
    let clients = cluster.pinned_each().await;
    for (index, writer) in clients.iter().enumerate() {
        for number in 0..10 {
            let key = format!("key {index} {number}");
            let written = writer.put(key.clone(), key.clone(), PutOptions::default()).await.unwrap();
            assert!(written.acks >= 2);
            for reader in &clients {
                assert_eq!(reader.get(key.clone()).await.unwrap().single(), Some(&Bytes::from(key.clone())));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_puts_create_siblings_and_context_resolves_them() {
    let cluster = Cluster::start(Setup::default()).await;
    let clients = cluster.pinned_each().await;
    let first = clients[0].put("k", "first", PutOptions::default()).await.unwrap();
    let after = PutOptions::after(&first.context);
    let (left, right) = tokio::join!(clients[1].put("k", "left", after.clone()), clients[2].put("k", "right", after));
    let (left, right) = (left.unwrap(), right.unwrap());
    assert_ne!(left.dot, right.dot);
    let mut merged = CausalContext::default();
    for reader in &clients {
        let found = reader.get("k").await.unwrap();
        assert_eq!(values(&found), BTreeSet::from([bytes("left"), bytes("right")]));
        assert_eq!(found.single(), None);
        merged = found.context;
    }
    clients[0].put("k", "one", PutOptions::after(&merged)).await.unwrap();
    for reader in &clients {
        assert_eq!(reader.get("k").await.unwrap().single(), Some(&bytes("one")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn put_context_does_not_cover_unseen_writes() {
    let cluster = Cluster::start(Setup::default()).await;
    let clients = cluster.pinned_each().await;
    for (key, other) in [("through another node", 1), ("through the same node", 0)] {
        clients[0].put(key, "unseen", PutOptions::default()).await.unwrap();
        let mine = clients[other].put(key, "mine", PutOptions::default()).await.unwrap();
        clients[other].put(key, "mine again", PutOptions::after(&mine.context)).await.unwrap();
        for reader in &clients {
            let found = values(&reader.get(key).await.unwrap());
            assert!(found.contains("unseen".as_bytes()), "{key}: an acknowledged write is lost: {found:?}");
            assert!(found.contains("mine again".as_bytes()), "{key}: {found:?}");
        }
    }
    // A single writer creates no siblings if it passes the context of each put to the next put, even without reading.
    let mut context = CausalContext::default();
    for (number, client) in clients.iter().cycle().take(9).enumerate() {
        context = client.put("alone", format!("{number}"), PutOptions::after(&context)).await.unwrap().context;
        assert_eq!(client.get("alone").await.unwrap().siblings.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_keeps_concurrent_write() {
    let cluster = Cluster::start(Setup::default()).await;
    let clients = cluster.pinned_each().await;
    clients[0].put("blind", "value", PutOptions::default()).await.unwrap();
    clients[1].delete("blind", PutOptions::default()).await.unwrap();
    for reader in &clients {
        let found = reader.get("blind").await.unwrap();
        assert!(!found.exists(), "a delete without a context must remove the value: {found:?}");
    }
    let seen = clients[0].put("k", "seen", PutOptions::default()).await.unwrap().context;
    clients[1].put("k", "unseen", PutOptions::default()).await.unwrap();
    clients[2].delete("k", PutOptions::after(&seen)).await.unwrap();
    for reader in &clients {
        assert_eq!(reader.get("k").await.unwrap().single(), Some(&bytes("unseen")));
    }
    clients[0].delete("never written", PutOptions::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn last_write_wins_namespace_has_no_siblings() {
    let last_write_wins = NamespacePolicy { conflict: ConflictPolicy::LastWriteWins, ..NamespacePolicy::default() };
    let namespaces = vec![("default", NamespacePolicy::default()), ("last", last_write_wins)];
    let cluster = Cluster::start(Setup { namespaces, ..Setup::default() }).await;
    let clients: Vec<Client> =
        cluster.pinned_each().await.iter().map(|client| client.in_namespace(namespace("last"))).collect();
    for (index, writer) in clients.iter().enumerate() {
        writer.put("k", format!("{index}"), PutOptions::default()).await.unwrap();
    }
    for reader in &clients {
        assert_eq!(reader.get("k").await.unwrap().single(), Some(&bytes("2")));
    }
    // Namespaces do not see each other's keys.
    assert!(!clients[0].in_namespace(namespace("default")).get("k").await.unwrap().exists());
    clients[1].delete("k", PutOptions::default()).await.unwrap();
    assert!(!clients[0].get("k").await.unwrap().exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn values_expire() {
    let brief = NamespacePolicy { ttl: Some(Duration::from_millis(300)), ..NamespacePolicy::default() };
    let namespaces = vec![("default", NamespacePolicy::default()), ("brief", brief)];
    let cluster = Cluster::start(Setup { namespaces, ..Setup::default() }).await;
    let client = cluster.client().await;
    let brief = client.in_namespace(namespace("brief"));
    let options = PutOptions { ttl: Some(Duration::from_millis(300)), ..PutOptions::default() };
    let long = PutOptions { ttl: Some(Duration::from_secs(3600)), ..PutOptions::default() };
    client.put("k", "v", options).await.unwrap();
    brief.put("k", "v", PutOptions::default()).await.unwrap();
    brief.put("longer", "v", long).await.unwrap();
    let found = client.get("k").await.unwrap();
    assert!(found.siblings.iter().all(|sibling| sibling.expires_at.is_some()));
    for client in [&client, &brief] {
        eventually("the value expires", async || !client.get("k").await.unwrap().exists()).await;
    }
    assert!(brief.get("longer").await.unwrap().exists());
    assert_eq!(all_keys(&brief, "", ScanOptions::default()).await, ["longer"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_value_round_trips() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    let value: Bytes = (0..limits::VALUE_MAX).map(|index| u8::try_from(index * 31 % 251).unwrap()).collect();
    let options = PutOptions { timeout: Some(Duration::from_secs(60)), ..PutOptions::default() };
    client.put("large", value.clone(), options).await.unwrap();
    let options =
        GetOptions { timeout: Some(Duration::from_secs(60)), r: Some(Consistency::All), ..GetOptions::default() };
    assert!(client.get_with("large", options).await.unwrap().single() == Some(&value));
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_returns_stable_keys_once_during_writes() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    let stable: Vec<Bytes> = (0..500).map(|number| Bytes::from(format!("stay/{number:04}"))).collect();
    let puts = stable.iter().map(|key| batch(key.clone(), "v")).collect();
    assert!(client.multi_put(puts, PutOptions::default()).await.iter().all(Result::is_ok));
    let mut scan = client.scan("stay/", ScanOptions { page: 7, ..ScanOptions::default() });
    let mut keys = Vec::new();
    while let Some((key, found)) = scan.next().await.unwrap() {
        assert!(found.exists());
        let number = keys.len();
        client.put(format!("stay/late {number}"), "v", PutOptions::default()).await.unwrap();
        client.put(format!("other/{number}"), "v", PutOptions::default()).await.unwrap();
        client.put(key.clone(), "again", PutOptions::after(&found.context)).await.unwrap();
        keys.push(key);
        assert!(keys.len() < 10_000, "the scan does not end");
    }
    let set: BTreeSet<Bytes> = keys.iter().cloned().collect();
    assert_eq!(set.len(), keys.len(), "the scan returned a key twice");
    assert!(stable.iter().all(|key| set.contains(key)));
    assert!(keys.iter().all(|key| key.starts_with(b"stay/")));
    let options = ScanOptions { keys_only: true, page: 3, ..ScanOptions::default() };
    let again = all_keys(&cluster.pinned(1).await, "stay/0", options).await;
    assert_eq!(again.len(), 500, "{again:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_results_are_in_request_order() {
    // A busy machine may need a long time to replicate this many keys.
    let cluster =
        Cluster::start(Setup { nodes: 5, replica_timeout: Duration::from_secs(30), ..Setup::default() }).await;
    let client = cluster.client().await;
    let keys: Vec<Bytes> = (0..2_500).map(|number| Bytes::from(format!("k{number}"))).collect();
    let puts = keys.iter().map(|key| batch(key.clone(), key.clone())).collect();
    let timeout = Some(Duration::from_secs(60));
    let written = client.multi_put(puts, PutOptions { timeout, ..PutOptions::default() }).await;
    let error = written.iter().find_map(|outcome| outcome.as_ref().err());
    assert!(error.is_none(), "{error:?}");
    let mut requested = keys.clone();
    requested.insert(7, bytes("absent"));
    requested.insert(8, bytes(""));
    for client in [client, cluster.pinned(4).await] {
        let found = client.multi_get(&requested, GetOptions { timeout, ..GetOptions::default() }).await;
        for (key, found) in requested.iter().zip(&found) {
            match (&key[..], found) {
                (b"absent", Ok(found)) => assert!(!found.exists()),
                (b"", Err(ClientError::Rejected(ServeError::Invalid(_)))) => {}
                (_, Ok(found)) => assert_eq!(found.single(), Some(key)),
                (_, Err(error)) => panic!("{error}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_batch_is_split() {
    // A busy machine may need a long time to replicate this much data.
    let cluster = Cluster::start(Setup { replica_timeout: Duration::from_secs(30), ..Setup::default() }).await;
    let client = cluster.client().await;
    let size = 3 * 1024 * 1024;
    let values: Vec<Bytes> = (0..20_u8).map(|fill| Bytes::from(vec![fill; size])).collect();
    assert!(values.len() * size > 3 * limits::BATCH_BYTES_MAX);
    let puts = values.iter().enumerate().map(|(index, value)| batch(format!("{index}"), value.clone())).collect();
    let options = PutOptions { timeout: Some(Duration::from_secs(100)), ..PutOptions::default() };
    for written in client.multi_put(puts, options).await {
        written.unwrap();
    }
    let keys: Vec<Bytes> = (0..values.len()).map(|index| Bytes::from(format!("{index}"))).collect();
    let options = GetOptions { timeout: Some(Duration::from_secs(100)), ..GetOptions::default() };
    let found: Vec<_> = client.multi_get(&keys, options).await.into_iter().map(Result::unwrap).collect();
    assert!(values.iter().zip(&found).all(|(value, found)| found.single() == Some(value)));
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_keys_fail_independently() {
    let single = NamespacePolicy { n: 1, sloppy: false, ..NamespacePolicy::default() };
    let mut cluster = Cluster::start(Setup { namespaces: vec![("default", single)], ..Setup::default() }).await;
    let client = cluster.pinned(0).await;
    cluster.stop(2).await;
    let dead = cluster.name(2);
    let view = client.view();
    let keys: Vec<Bytes> = (0..60).map(|number| Bytes::from(format!("k{number}"))).collect();
    let owned_by_dead = |key: &Bytes| {
        let (_, partition) = view.place(&namespace("default"), key);
        view.name_of(view.ring(Copies::settled(1)).unwrap().preference_list(partition)[0]) == dead
    };
    assert!(keys.iter().any(owned_by_dead) && !keys.iter().all(owned_by_dead));
    let options = PutOptions { timeout: Some(Duration::from_secs(4)), ..PutOptions::default() };
    let written = client.multi_put(keys.iter().map(|key| batch(key.clone(), "v")).collect(), options).await;
    let options = GetOptions { timeout: Some(Duration::from_secs(4)), ..GetOptions::default() };
    let found = client.multi_get(&keys, options).await;
    for (key, (written, found)) in keys.iter().zip(written.iter().zip(&found)) {
        if owned_by_dead(key) {
            assert!(matches!(written, Err(ClientError::Quorum(_))), "{written:?}");
            assert!(matches!(found, Err(ClientError::Quorum(_))), "{found:?}");
        } else {
            assert!(written.is_ok() && found.as_ref().unwrap().exists(), "{written:?} {found:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_node_causes_no_errors() {
    let mut cluster = Cluster::start(Setup { nodes: 3, ..Setup::default() }).await;
    let client = cluster.client().await;
    for number in 0..100 {
        client.put(format!("before {number}"), "v", PutOptions::default()).await.unwrap();
    }
    cluster.kill(1).await;
    let start = Instant::now();
    for number in 0..100 {
        assert!(client.get(format!("before {number}")).await.unwrap().exists());
        client.put(format!("after {number}"), "v", PutOptions::default()).await.unwrap();
        assert!(client.get(format!("after {number}")).await.unwrap().exists());
    }
    // If the client did not remember that the node is down, about a hundred requests would each wait for it.
    assert!(start.elapsed() < Duration::from_secs(60), "{:?}", start.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_quorum_gives_clear_error_and_data_survives() {
    let mut cluster = Cluster::start(Setup { storage: Storage::Embedded, ..Setup::default() }).await;
    let client = cluster.client().await;
    for number in 0..50 {
        client.put(format!("k{number}"), format!("v{number}"), PutOptions::default()).await.unwrap();
    }
    cluster.stop(1).await;
    cluster.kill(2).await;
    let options = PutOptions { timeout: Some(Duration::from_secs(4)), ..PutOptions::default() };
    let error = client.put("late", "v", options).await.unwrap_err();
    let ClientError::Quorum(quorum) = &error else { panic!("{error}") };
    assert_eq!((quorum.needed, quorum.got.len(), quorum.may_appear), (2, 1, true));
    assert!(error.is_retryable() && error.may_have_applied());
    let text = error.to_string();
    assert!(text.starts_with("write quorum not met: needed 2, got 1 from n1; not from n"), "{text}");
    cluster.start_node(1).await;
    cluster.start_node(2).await;
    cluster.wait_until_connected().await;
    for reader in cluster.pinned_each().await {
        for number in 0..50 {
            let found = reader.get(format!("k{number}")).await.unwrap();
            assert_eq!(found.single(), Some(&Bytes::from(format!("v{number}"))));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deadline_is_kept_when_no_node_responds() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    for key in 0..50 {
        // Establish all connections.
        client.put(format!("{key}"), "v", PutOptions::default()).await.unwrap();
    }
    (0..3).for_each(|index| cluster.mute(index, true));
    let timeout = Some(Duration::from_millis(400));
    let start = Instant::now();
    let error = client.put("k", "v", PutOptions { timeout, ..PutOptions::default() }).await.unwrap_err();
    let elapsed = start.elapsed();
    assert!(elapsed >= Duration::from_millis(390) && elapsed < Duration::from_secs(20), "{elapsed:?}");
    let ClientError::Unreachable(unreachable) = &error else { panic!("{error}") };
    assert!(unreachable.timed_out && unreachable.maybe, "{error}");
    assert!(error.is_retryable() && error.may_have_applied());
    assert!(error.to_string().contains("; the write may have been applied (request "), "{error}");
    let error = client.get_with("k", GetOptions { timeout, ..GetOptions::default() }).await.unwrap_err();
    assert!(error.to_string().starts_with("no response before the deadline (n"), "{error}");
    assert!(!error.may_have_applied(), "a read applies nothing: {error}");
    assert!(start.elapsed() < Duration::from_secs(20));
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_request_does_not_affect_others() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    for number in 0..200_u64 {
        let put = client.put(format!("k{number}"), "v", PutOptions::default());
        // The put may or may not be applied, but it must not affect other requests.
        drop(tokio::time::timeout(Duration::from_micros(number * 10), put).await);
        let key = format!("sure {number}");
        client.put(key.clone(), "v", PutOptions::default()).await.unwrap();
        assert!(client.get(key).await.unwrap().exists());
    }
    let mut scan = client.scan("sure ", ScanOptions { page: 10, ..ScanOptions::default() });
    let mut count = 0;
    loop {
        // The scan must neither skip nor repeat keys when `next` is cancelled.
        match tokio::time::timeout(Duration::from_micros(300 + count * 20), scan.next()).await {
            Err(_) => {}
            Ok(next) if next.as_ref().unwrap().is_some() => count += 1,
            Ok(_) => break,
        }
    }
    assert_eq!(count, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_follow_membership_changes() {
    let mut cluster = Cluster::start(Setup { nodes: 2, ..Setup::default() }).await;
    cluster.add().await;
    let write_all = PutOptions { w: Some(Consistency::All), sloppy: Some(false), ..PutOptions::default() };
    let client = cluster.pinned(0).await;
    assert_eq!(client.put("k", "with three", write_all.clone()).await.unwrap().acks, 3);
    client.close().await;
    cluster.remove_last().await;
    let client = cluster.pinned(0).await;
    assert_eq!(client.view().members().len(), 2);
    assert_eq!(client.get("k").await.unwrap().single(), Some(&bytes("with three")));
    assert_eq!(client.put("l", "with two", PutOptions::default()).await.unwrap().acks, 2);
    let rejected = client.put("l", "with three", write_all).await.unwrap_err();
    assert!(rejected.to_string().contains("W requires 3 replicas, but the cluster has 2 nodes"), "{rejected}");
    assert!(!rejected.may_have_applied() && !rejected.is_retryable(), "{rejected:?}");
}
