//! A request whose large reply is arriving over a slow link is not repeated at another node.

use std::time::Duration;

use bytes::Bytes;
use dynamomini::client::{Client, GetOptions, KeyRange, RangeOptions, ScanOptions};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::atomic::run;
use crate::fixtures::library::{three_nodes, with_cluster};
use crate::network::Conditions;

/// The host number of the client.
const CLIENT: usize = 101;
const KEY: &str = "large";
const SIZE: usize = 300_000;
/// The bytes per second of a slow link, which carries the value in 1.2 s.
const BANDWIDTH: f64 = 250_000.0;
/// The time in which the links carry everything that a test has requested.
const DRAIN_TIME: Duration = Duration::from_secs(3);

/// Stores the value on all its owners, and returns a client that is connected to them.
async fn store_value(cluster: &Cluster) -> Client {
    let client = cluster.client(1).await;
    client.set(KEY, vec![7; SIZE]).await.unwrap();
    for key in 0..30 {
        client.get(key.to_string()).await.unwrap();
    }
    sleep(DRAIN_TIME).await;
    client
}

/// Changes the links from all nodes to a host.
fn change_links_to(cluster: &Cluster, host: usize, change: impl Fn(&mut Conditions)) {
    for node in cluster.running().into_iter().filter(|node| *node != host) {
        cluster.network.set(address(node).ip(), address(host).ip(), &change);
    }
}

fn sent_to(cluster: &Cluster, host: usize, node: usize) -> u64 {
    cluster.network.sent_between(address(node).ip(), address(host).ip())
}

/// Runs a request, and returns the number of nodes that have sent more than a third of the value to the host.
async fn count_senders(cluster: &Cluster, host: usize, request: impl Future<Output = ()>) -> usize {
    let before: Vec<_> = cluster.running().into_iter().map(|node| (node, sent_to(cluster, host, node))).collect();
    request.await;
    sleep(DRAIN_TIME).await;
    before.into_iter().filter(|(node, before)| sent_to(cluster, host, *node) - before > SIZE as u64 / 3).count()
}

async fn read_value(client: &Client) {
    assert_eq!(client.get(KEY).await.unwrap().single().unwrap().len(), SIZE);
}

async fn read_range(client: &Client) {
    assert_eq!(client.range(KeyRange::prefix(KEY), RangeOptions::default()).await.unwrap().items.len(), 1);
}

#[test]
fn client_does_not_hedge() {
    with_cluster(three_nodes(), async |cluster| {
        let client = store_value(&cluster).await;
        change_links_to(&cluster, CLIENT, |link| link.bandwidth = Some(BANDWIDTH));
        assert_eq!(count_senders(&cluster, CLIENT, read_value(&client)).await, 1);
        assert_eq!(count_senders(&cluster, CLIENT, read_range(&client)).await, 1);

        // This request is too large for a lane, so its reply takes another path through the transport.
        let mut keys: Vec<Bytes> = (0..100).map(|key| format!("{key:0700}").into()).collect();
        keys.push(KEY.into());
        let read_batch = async {
            assert!(client.multi_get(&keys, GetOptions::default()).await.iter().all(Result::is_ok));
        };
        assert_eq!(count_senders(&cluster, CLIENT, read_batch).await, 1);
    });
}

// The first reply begins only after the client has tried another node.
#[test]
fn client_cancels_the_second_of_two_replies() {
    with_cluster(three_nodes(), async |cluster| {
        let client = store_value(&cluster).await;
        change_links_to(&cluster, CLIENT, |link| link.bandwidth = Some(BANDWIDTH));
        change_links_to(&cluster, CLIENT, |link| link.latency = Duration::from_millis(40));
        let before = client.metrics().attempts;
        assert_eq!(count_senders(&cluster, CLIENT, read_value(&client)).await, 1);
        assert!(client.metrics().attempts > before + 1);
    });
}

#[test]
fn client_fails_over_from_a_stalled_reply() {
    with_cluster(three_nodes(), async |cluster| {
        let client = store_value(&cluster).await;
        change_links_to(&cluster, CLIENT, |link| link.bandwidth = Some(BANDWIDTH));
        let before = [1, 2, 3].map(|node| sent_to(&cluster, CLIENT, node));
        let cut_sender = async {
            sleep(Duration::from_millis(300)).await;
            let sender = (1..=3).max_by_key(|node| sent_to(&cluster, CLIENT, *node) - before[node - 1]).unwrap();
            cluster.network.set_both(address(sender).ip(), address(CLIENT).ip(), |link| link.blocked = true);
        };
        let started = Instant::now();
        tokio::join!(read_value(&client), cut_sender);
        assert!(started.elapsed() < Duration::from_millis(2_500), "{:?}", started.elapsed());
    });
}

#[test]
fn direct_read_is_not_abandoned() {
    with_cluster(three_nodes(), async |cluster| {
        for host in [1, 2, 3, CLIENT] {
            change_links_to(&cluster, host, |link| link.latency = Duration::from_millis(20));
        }
        let client = store_value(&cluster).await;
        change_links_to(&cluster, CLIENT, |link| link.bandwidth = Some(BANDWIDTH));
        let direct_gets = async || join_all([1, 2, 3].map(|node| cluster.counter(node, "direct_gets"))).await;

        let (direct_before, attempts_before) = (direct_gets().await, client.metrics().attempts);
        read_value(&client).await;
        assert_ne!(direct_gets().await, direct_before);
        assert_eq!(client.metrics().attempts - attempts_before, 3, "each owner is asked once");
    });
}

// One of the four nodes does not own the key. It fetches the record for `GET`, and forwards `GETEX` to an owner.
#[test]
fn coordinator_does_not_hedge() {
    with_cluster(Setup { nodes: 4, ..Setup::default() }, async |cluster| {
        store_value(&cluster).await;
        for command in ["GET large", "GETEX large PERSIST"] {
            let mut senders = 0;
            for node in 1..=4 {
                change_links_to(&cluster, node, |link| link.bandwidth = Some(BANDWIDTH));
                let read = async {
                    let reply = run(&mut cluster.listeners.connection(node), command).await;
                    assert!(reply.len() >= SIZE, "{command} on n{node}: {reply}");
                };
                let count = count_senders(&cluster, node, read).await;
                assert!(count <= 1, "{command} on n{node}: {count} senders");
                senders += count;
                change_links_to(&cluster, node, |link| link.bandwidth = None);
            }
            assert!(senders > 0, "{command}");
        }
    });
}

// The page takes longer than a replica timeout.
#[test]
fn coordinator_waits_for_a_page() {
    with_cluster(three_nodes(), async |cluster| {
        store_value(&cluster).await;
        let client = cluster.builder(2).pin("n1".parse().unwrap()).connect().await.unwrap();
        change_links_to(&cluster, 1, |link| link.bandwidth = Some(BANDWIDTH));
        let scan = async {
            let mut scan = client.scan(KEY, ScanOptions::default());
            assert!(scan.next().await.unwrap().is_some());
        };
        assert_eq!(count_senders(&cluster, 1, read_range(&client)).await, 1);
        assert_eq!(count_senders(&cluster, 1, scan).await, 1);
    });
}
