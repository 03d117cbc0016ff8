//! The limits whose tests need large messages, real CPU time or name resolution. `tests/sim/library` tests the others.

use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{ClientError, PutOptions, ScanOptions};
use dynamomini::types::{Consistency, Namespace};
use dynamomini_common::limits;
use dynamomini_model::version::RequestId;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{GetRequest, KeyContext, PutItem, PutRequest, Reply, Request};

use crate::inprocess::{Cluster, RawLink, Setup};

fn item(key: &[u8], value: usize, sequence: u64) -> PutItem {
    PutItem {
        key: Blob::copy(key),
        value: Some(Blob(Bytes::from(vec![0; value]))),
        context: KeyContext::default(),
        request: RequestId { client: 7, sequence },
        ttl: None,
        condition: None,
    }
}

fn put(items: Vec<PutItem>) -> Request {
    Request::Put(PutRequest {
        namespace: Namespace::default(),
        items,
        w: None,
        sloppy: None,
        retry: false,
        attempt: None,
    })
}

fn get(keys: Vec<Blob>) -> Request {
    Request::Get(GetRequest {
        namespace: Namespace::default(),
        keys,
        r: None,
        strict: false,
        sloppy: false,
        headers_only: false,
    })
}

/// Returns the first error in a reply.
fn error(reply: Reply) -> ServeError {
    match reply {
        Reply::Error(error) => error,
        Reply::Put(outcomes) => outcomes.into_iter().find_map(Result::err).unwrap(),
        Reply::Get(outcomes) => outcomes.into_iter().find_map(Result::err).unwrap(),
        other => panic!("{other:?}"),
    }
}

async fn rejection(link: &RawLink, request: Request) -> String {
    error(link.request(&request).await).to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn node_rejects_oversized_input() {
    let cluster = Cluster::start(Setup::default()).await;
    let link = &cluster.raw_link();
    let long = [b'k'; limits::KEY_MAX + 1];
    assert_eq!(rejection(link, put(vec![item(b"", 1, 1)])).await, "the key is empty; keys must have at least 1 byte");
    assert_eq!(rejection(link, put(vec![item(&long, 1, 2)])).await, "the key has 4097 bytes, the limit is 4096");
    let text = rejection(link, put(vec![item(b"k", limits::VALUE_MAX + 1, 3)])).await;
    assert_eq!(text, "the value has 8388609 bytes, the limit is 8388608");
    assert_eq!(rejection(link, get(vec![Blob::copy(b"")])).await, "the key is empty; keys must have at least 1 byte");
    assert_eq!(rejection(link, get(vec![Blob::copy(&long)])).await, "the key has 4097 bytes, the limit is 4096");
    let text = rejection(link, get(vec![Blob::copy(&vec![b'k'; 1 << 20])])).await;
    assert_eq!(text, "the key has 1048576 bytes, the limit is 4096");
    let many = u64::try_from(limits::BATCH_KEYS_MAX).unwrap() + 1;
    let text = rejection(link, put((0..many).map(|index| item(&index.to_be_bytes(), 1, index)).collect())).await;
    assert_eq!(text, "1001 keys in one request, the limit is 1000");
    let text = rejection(link, get((0..many).map(|index| Blob::copy(&index.to_be_bytes())).collect())).await;
    assert_eq!(text, "1001 keys in one request, the limit is 1000");
    let text = rejection(link, put((0..3).map(|index| item(b"b", limits::VALUE_MAX, index)).collect())).await;
    assert_eq!(
        text,
        "the keys and values of this request total 25165827 bytes, the limit is 16777216: send fewer keys"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn siblings_are_limited_in_count_and_size() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    for number in 0..limits::SIBLINGS_MAX {
        client.put("many", format!("{number}"), PutOptions::default()).await.unwrap();
    }
    let error = client.put("many", "one more", PutOptions::default()).await.unwrap_err();
    let limit = |error: &ClientError| {
        matches!(error, ClientError::Rejected(ServeError::Limit(_)) | ClientError::Uncertain(ServeError::Limit(_)))
    };
    assert!(limit(&error), "{error}");
    assert!(error.to_string().contains("the key has reached the limit of 32 siblings: read the key"), "{error}");
    let found = client.get("many").await.unwrap();
    assert_eq!(found.siblings.len(), limits::SIBLINGS_MAX);
    client.put("many", "resolved", PutOptions::after(&found.context)).await.unwrap();
    assert!(client.get("many").await.unwrap().single().is_some());

    let long_timeout = || PutOptions { timeout: Some(Duration::from_secs(60)), ..PutOptions::default() };
    // Any owner may coordinate the next write, and it judges the limit by its own record.
    for _ in 0..2 {
        let options = PutOptions { w: Some(Consistency::All), ..long_timeout() };
        client.put("heavy", vec![0; limits::VALUE_MAX], options).await.unwrap();
    }
    let error = client.put("heavy", "x", long_timeout()).await.unwrap_err();
    // Match only part of the message. On a busy machine, an earlier attempt may have timed out, and the error message
    // then starts by mentioning that attempt.
    assert!(error.to_string().contains("the key's siblings would total 16777217 bytes"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_of_many_partitions_meets_short_deadline() {
    let cluster = Cluster::start(Setup { partitions: 16_384, ..Setup::default() }).await;
    let client = cluster.client().await;
    client.put("only", "v", PutOptions::default()).await.unwrap();
    let options = ScanOptions { timeout: Some(Duration::from_secs(2)), ..ScanOptions::default() };
    let mut scan = client.scan("", options);
    assert_eq!(scan.next().await.unwrap().unwrap().0, "only");
    assert!(scan.next().await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn status_works_when_gossip_address_does_not_resolve() {
    let cluster = Cluster::start(Setup { gossip: Some("nowhere.invalid:7"), ..Setup::default() }).await;
    let link = &cluster.raw_link();
    let timeout = Duration::from_secs(10);
    let reply = tokio::time::timeout(timeout, link.request(&Request::Status)).await;
    let Reply::Status(status) = reply.expect("the status request timed out") else { panic!("no status") };
    assert!(status.gossip.contains("has not started"), "{}", status.gossip);
    let reply = tokio::time::timeout(timeout, link.request(&Request::Members)).await;
    assert!(error(reply.expect("the members request timed out")).to_string().contains("has not started"));
    let client = cluster.client().await;
    client.put("k", "v", PutOptions::default()).await.unwrap();
}
