//! A write whose reply is lost is retried through another node without creating a sibling.

use bytes::Bytes;
use dynamomini::client::PutOptions;
use dynamomini::model::version::RequestId;
use dynamomini::wire::blob::Blob;
use dynamomini::wire::rpc::{GetRequest, KeyContext, KeyRead, PutAck, PutItem, PutRequest, Reply, Request};
use futures_util::{StreamExt, stream};

use crate::inprocess::{Cluster, RawLink, Setup, namespace};

/// Returns the number of puts to send twice: `DYNAMOMINI_RETRIED_PUTS`, or 1,000 by default.
fn puts() -> u64 {
    let configured = std::env::var("DYNAMOMINI_RETRIED_PUTS").ok().and_then(|text| text.parse().ok());
    configured.unwrap_or(1_000)
}

fn put(key: &str, value: String, context: KeyContext, sequence: u64, retry: bool) -> Request {
    let item = PutItem {
        key: Blob::copy(key.as_bytes()),
        value: Some(Blob(Bytes::from(value))),
        context,
        request: RequestId { client: 42, sequence },
        ttl: None,
        condition: None,
    };
    Request::Put(PutRequest { namespace: namespace("default"), items: vec![item], w: None, sloppy: None, retry })
}

async fn send_put(link: &RawLink, request: &Request) -> PutAck {
    match link.request(request).await {
        Reply::Put(mut outcomes) => outcomes.remove(0).unwrap(),
        other => panic!("{other:?}"),
    }
}

async fn get(link: &RawLink, key: &str) -> KeyRead {
    let keys = vec![Blob::copy(key.as_bytes())];
    match link
        .request(&Request::Get(GetRequest { namespace: namespace("default"), keys, r: None, strict: false }))
        .await
    {
        Reply::Get(mut outcomes) => outcomes.remove(0).unwrap(),
        other => panic!("{other:?}"),
    }
}

/// Overwrites one key `length` times, sending each put through two owners. If `concurrent` is set, the retry does not
/// wait for the first attempt.
async fn write_twice(links: &[RawLink], chain: u64, length: u64, concurrent: bool) {
    let key = format!("key {chain}");
    let mut context = KeyContext::default();
    for step in 0..length {
        let sequence = chain * length + step;
        let turn = usize::try_from(sequence).unwrap();
        let (lost, other) = (&links[turn % links.len()], &links[(turn + 1) % links.len()]);
        let value = format!("{chain}/{step}");
        let first = put(&key, value.clone(), context.clone(), sequence, false);
        let retry = put(&key, value.clone(), context, sequence, true);
        let acknowledged = if concurrent {
            tokio::join!(send_put(lost, &first), send_put(other, &retry)).1
        } else {
            // Discard the reply, as if it had been lost.
            drop(send_put(lost, &first).await);
            send_put(other, &retry).await
        };
        context = acknowledged.context;
        let reader = &links[(turn + 2) % links.len()];
        let found = get(reader, &key).await;
        let values: Vec<&[u8]> = found.siblings.iter().map(|sibling| &sibling.value[..]).collect();
        assert_eq!(values, [value.as_bytes()], "put {step} of {key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_after_lost_reply_creates_no_sibling() {
    let cluster = Cluster::start(Setup::default()).await;
    let links = cluster.raw_links();
    let chains = puts() / 20;
    stream::iter((0..chains).map(|chain| write_twice(&links, chain, 20, false)))
        .buffer_unordered(16)
        .collect::<()>()
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_put_and_retry_count_once() {
    let cluster = Cluster::start(Setup::default()).await;
    let links = cluster.raw_links();
    // The writer continues with the context of only one of the two attempts.
    let chains = (0..puts() / 50).map(|chain| write_twice(&links, chain, 10, true));
    stream::iter(chains).buffer_unordered(16).collect::<()>().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_from_muted_node_creates_no_sibling() {
    let cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    let mut contexts = Vec::new();
    for number in 0..30 {
        contexts.push(client.put(format!("k{number}"), "first", PutOptions::default()).await.unwrap().context);
    }
    // The muted node still receives the puts and assigns dots to them, but its messages reach neither the client nor
    // its peers.
    cluster.mute(1, true);
    for (number, context) in contexts.iter().enumerate() {
        let written = client.put(format!("k{number}"), "second", PutOptions::after(context)).await;
        written.unwrap();
    }
    cluster.mute(1, false);
    cluster.wait_until_connected().await;
    for reader in cluster.pinned_each().await {
        for number in 0..30 {
            let found = reader.get(format!("k{number}")).await.unwrap();
            assert_eq!(found.single(), Some(&Bytes::from_static(b"second")), "{found:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_from_killed_coordinator_creates_no_sibling() {
    let mut cluster = Cluster::start(Setup::default()).await;
    let client = cluster.client().await;
    let keys: Vec<String> = (0..200).map(|number| format!("k{number}")).collect();
    let writes = keys.iter().map(async |key| client.put(key.clone(), key.clone(), PutOptions::default()).await);
    let writing = async { stream::iter(writes).buffer_unordered(32).collect::<Vec<_>>().await };
    let (written, ()) = tokio::join!(writing, cluster.kill(0));
    written.into_iter().for_each(|written| drop(written.unwrap()));
    for key in &keys {
        let found = client.get(key.clone()).await.unwrap();
        assert_eq!(found.single(), Some(&Bytes::from(key.clone())), "{found:?}");
    }
}
