//! The client library on real sockets: large messages, and seed addresses that do not respond or resolve.
//! `tests/sim/library` tests the rest of its API.

use std::net::UdpSocket;
use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{BatchPut, CausalContext, Client, GetOptions, PutOptions};
use dynamomini::types::Consistency;
use dynamomini_common::limits;

use crate::inprocess::{ADMIN, Cluster, Setup, material};

fn batch(key: impl Into<Bytes>, value: impl Into<Bytes>) -> BatchPut {
    let context = CausalContext::default();
    BatchPut { key: key.into(), value: Some(value.into()), context, ttl: None, condition: None }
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
async fn unresponsive_seed_is_reported_and_skipped() {
    let cluster = Cluster::start(Setup { nodes: 1, namespaces: single_replica(), ..Setup::default() }).await;
    // This socket receives packets but never responds.
    let unresponsive = UdpSocket::bind("127.0.0.1:0").unwrap();
    let unresponsive = unresponsive.local_addr().unwrap().to_string();
    let admin = || Client::builder(material(&cluster.authority.issue(&[ADMIN]), &cluster.authority.root));

    let error =
        admin().node(&unresponsive).node("no.such.host.invalid:7").timeout(Duration::from_secs(1)).connect().await;
    let error = error.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    let text = error.to_string();
    assert!(text.starts_with("no response before the deadline ("), "{text}");
    assert!(text.contains(&unresponsive) && text.contains("no.such.host.invalid:7"), "{text}");
    assert_eq!(text.matches(&unresponsive).count(), 1, "each address must be listed once: {text}");

    let client = admin().node(&unresponsive).node(cluster.address(0)).connect().await.unwrap();
    client.put("k", "v", PutOptions::default()).await.unwrap();
}

fn single_replica() -> Vec<(&'static str, dynamomini::types::NamespacePolicy)> {
    vec![("default", dynamomini::types::NamespacePolicy { n: 1, ..Default::default() })]
}
