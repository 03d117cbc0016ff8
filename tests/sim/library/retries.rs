//! A write whose reply is lost is retried through another node without creating a sibling.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use dynamomini::client::PutOptions;
use dynamomini::types::Condition;
use dynamomini_model::version::RequestId;
use dynamomini_transport::{Expect, Link, LinkSettings};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::fields;
use dynamomini_wire::rpc::{GetRequest, KeyContext, KeyRead, PutAck, PutItem, PutRequest, Reply, Request, Traced};
use futures_util::{StreamExt, stream};
use tokio::time::sleep;

use crate::cluster::{Cluster, address, node};
use crate::fixtures::library::{namespace, pinned_each, three_nodes, wait_until_connected, with_cluster};
use crate::library::{ADMIN, endpoint, mute};

/// The number of puts that are sent twice.
const PUTS: u64 = 1_000;

/// Opens a link to each node, for requests that bypass the client library.
fn raw_links(cluster: &Cluster) -> Vec<Link> {
    let (endpoint, env) = endpoint(cluster, 1, cluster.load_material(&cluster.authority.issue(&[ADMIN]), ADMIN));
    let link = |number| {
        let addresses = vec![address(number).to_string()];
        Link::new(&endpoint, Expect::Node(node(number)), addresses, LinkSettings::default(), &env)
    };
    cluster.running().into_iter().map(link).collect()
}

async fn request_on(link: &Link, request: &Request) -> Reply {
    let encode = |frame: &mut BytesMut| {
        let mut traced = Traced::untraced(request.clone());
        postcard::to_io(&traced, frame.writer()).unwrap();
        frame.put(fields::trailer(&mut traced));
    };
    Reply::decode(&link.request(Duration::from_secs(10), encode).await.unwrap()).unwrap()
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
    Request::Put(PutRequest {
        namespace: namespace("default"),
        items: vec![item],
        w: None,
        sloppy: None,
        retry,
        attempt: None,
    })
}

async fn send_put(link: &Link, request: &Request) -> PutAck {
    match request_on(link, request).await {
        Reply::Put(mut outcomes) => outcomes.remove(0).unwrap(),
        other => panic!("{other:?}"),
    }
}

async fn get(link: &Link, key: &str) -> KeyRead {
    let keys = vec![Blob::copy(key.as_bytes())];
    let request = Request::Get(GetRequest {
        namespace: namespace("default"),
        keys,
        r: None,
        strict: false,
        sloppy: false,
        headers_only: false,
    });
    match request_on(link, &request).await {
        Reply::Get(mut outcomes) => outcomes.remove(0).unwrap(),
        other => panic!("{other:?}"),
    }
}

/// Overwrites one key `length` times, sending each put through two owners. If `concurrent` is set, the retry does not
/// wait for the first attempt.
async fn write_twice(links: &[Link], chain: u64, length: u64, concurrent: bool) {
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

#[test]
fn retry_after_lost_reply_creates_no_sibling() {
    with_cluster(three_nodes(), async |cluster| {
        let links = raw_links(&cluster);
        let chains = PUTS / 20;
        stream::iter((0..chains).map(|chain| write_twice(&links, chain, 20, false)))
            .buffer_unordered(16)
            .collect::<()>()
            .await;
    });
}

/// The first attempt to take a lock is delayed until its retry has failed and the lock has been released.
#[test]
fn failed_condition_supersedes_earlier_attempts() {
    with_cluster(three_nodes(), async |cluster| {
        let (links, client) = (raw_links(&cluster), cluster.client(2).await);
        for (sequence, late_link) in (0..).zip(&links) {
            let acquire = async |link: &Link, attempt: u8| {
                let mut request = put("lock", "late".to_owned(), KeyContext::default(), sequence, attempt > 0);
                let put = request.as_write_mut().unwrap();
                (put.attempt, put.items[0].condition) = (Some(attempt), Some(Condition::IfAbsent));
                let request = if attempt > 0 { request.into_retry(1) } else { request };
                let Reply::Put(mut outcomes) = request_on(link, &request).await else { panic!("not a put") };
                outcomes.remove(0)
            };
            client.set("lock", "held").await.unwrap();
            assert!(matches!(acquire(&links[0], 2).await, Err(ServeError::Condition(_))));
            client.delete("lock", PutOptions::default()).await.unwrap();
            for attempt in [0, 1] {
                assert!(matches!(acquire(late_link, attempt).await, Err(ServeError::Overloaded(_))));
            }
            assert_eq!(get(late_link, "lock").await.siblings, []);
            acquire(late_link, 3).await.unwrap();
        }
    });
}

#[test]
fn concurrent_put_and_retry_count_once() {
    with_cluster(three_nodes(), async |cluster| {
        let links = raw_links(&cluster);
        // The writer continues with the context of only one of the two attempts.
        let chains = (0..PUTS / 50).map(|chain| write_twice(&links, chain, 10, true));
        stream::iter(chains).buffer_unordered(16).collect::<()>().await;
    });
}

#[test]
fn failover_from_muted_node_creates_no_sibling() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let mut contexts = Vec::new();
        for number in 0..30 {
            contexts.push(client.put(format!("k{number}"), "first", PutOptions::default()).await.unwrap().context);
        }
        // The muted node still receives the puts and assigns dots to them, but its messages reach neither the client nor
        // its peers.
        mute(&cluster, 2, true);
        for (number, context) in contexts.iter().enumerate() {
            let written = client.put(format!("k{number}"), "second", PutOptions::after(context)).await;
            written.unwrap();
        }
        mute(&cluster, 2, false);
        wait_until_connected(&cluster).await;
        for reader in pinned_each(&cluster).await {
            for number in 0..30 {
                let found = reader.get(format!("k{number}")).await.unwrap();
                assert_eq!(found.single(), Some(&Bytes::from_static(b"second")), "{found:?}");
            }
        }
    });
}

#[test]
fn failover_from_killed_coordinator_creates_no_sibling() {
    with_cluster(three_nodes(), async |mut cluster| {
        let client = cluster.client(1).await;
        let keys: Vec<String> = (0..200).map(|number| format!("k{number}")).collect();
        let writes = keys.iter().map(async |key| client.put(key.clone(), key.clone(), PutOptions::default()).await);
        let writing = async { stream::iter(writes).buffer_unordered(32).collect::<Vec<_>>().await };
        let crash = async {
            // The first puts have reached their coordinators by then, but have no response yet.
            sleep(Duration::from_millis(2)).await;
            cluster.crash(1);
        };
        let (written, ()) = tokio::join!(writing, crash);
        assert!(client.metrics().failovers > 0, "the crash affected no put");
        written.into_iter().for_each(|written| drop(written.unwrap()));
        for key in &keys {
            let found = client.get(key.clone()).await.unwrap();
            assert_eq!(found.single(), Some(&Bytes::from(key.clone())), "{found:?}");
        }
    });
}
