//! The leases of the Rust client.

use std::time::Duration;

use dynamomini::client::{Client, ClientError, KeyRange, Lease, LeaseLost, RangeOptions, TypedError};
use dynamomini::cluster::NamespaceSettings;
use dynamomini::types::{Namespace, NamespacePolicy};
use dynamomini_common::limits;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup, address};
use crate::fixtures::library::{eventually, namespace, three_nodes, with_cluster};
use crate::replicas::tombstone_counts;

const KEY: &str = "leader";
const TTL: Duration = Duration::from_secs(8);

fn in_both_kinds(scenario: impl AsyncFnOnce(Cluster) + Copy + Send + 'static) {
    with_cluster(three_nodes(), scenario);
    with_cluster(Setup { atomic: [Namespace::default()].into(), ..three_nodes() }, scenario);
}

async fn try_acquire(client: &Client) -> Option<Lease> {
    client.try_acquire_lease(KEY, TTL).await.unwrap()
}

/// Blocks or unblocks the packets from all nodes to client 1.
fn lose_replies(cluster: &Cluster, are_lost: bool) {
    for node in 1..=3 {
        cluster.network.set(address(node).ip(), address(101).ip(), |link| link.blocked = are_lost);
    }
}

#[test]
fn lease_is_renewed_until_it_is_released() {
    in_both_kinds(async |cluster| {
        let holder = cluster.client(1).await;
        let other = cluster.client(2).await;
        let first = try_acquire(&holder).await.unwrap();
        let writes = holder.metrics().writes.done;
        assert!(timeout(2 * TTL, other.acquire_lease(KEY, TTL)).await.is_err());
        assert!(first.is_held() && try_acquire(&holder).await.is_none());
        assert!((7..=8).contains(&(holder.metrics().writes.done - writes)), "four renewals per TTL");

        first.release().await.unwrap();
        let second = try_acquire(&other).await.unwrap();
        assert_eq!(second.fence(), 2);

        drop(second);
        other.close().await;
        assert_eq!(try_acquire(&holder).await.unwrap().fence(), 3);
    });
}

#[test]
fn holder_learns_of_the_loss_before_its_successor_starts() {
    in_both_kinds(async |cluster| {
        let holder = cluster.client(1).await;
        let other = cluster.client(2).await;
        let first = try_acquire(&holder).await.unwrap();
        cluster.partition(&[101], &[1, 2, 3], true);
        let ((reason, lost_at), second) =
            tokio::join!(async { (first.lost().await, Instant::now()) }, other.acquire_lease(KEY, TTL));
        let second = second.unwrap();
        assert_eq!(reason, LeaseLost::NotRenewed);
        assert!((TTL / 4..TTL / 2).contains(&lost_at.elapsed()), "{:?}", lost_at.elapsed());
        assert!(second.fence() > first.fence());

        // The former holder neither regains the lease nor releases that of its successor.
        cluster.partition(&[101], &[1, 2, 3], false);
        eventually("the client reconnects", async || holder.get(KEY).await.is_ok()).await;
        assert!(!first.is_held());
        first.release().await.unwrap();
        assert!(try_acquire(&holder).await.is_none());
    });
}

#[test]
fn renewal_continues_after_a_lost_reply() {
    in_both_kinds(async |cluster| {
        let ttl = 4 * TTL;
        let holder = cluster.builder(1).timeout(Duration::from_secs(1)).connect().await.unwrap();
        let observer = cluster.client(2).await;
        let lease = holder.acquire_lease(KEY, ttl).await.unwrap();
        let acquired = observer.get(KEY).await.unwrap();

        sleep(ttl / 4 - Duration::from_millis(200)).await;
        lose_replies(&cluster, true);
        eventually("a renewal fails", async || holder.metrics().writes.failed > 0).await;
        assert_ne!(observer.get(KEY).await.unwrap(), acquired, "the failed renewal must have been applied");
        lose_replies(&cluster, false);
        assert!(timeout(ttl, lease.lost()).await.is_err());
    });
}

#[test]
fn waiters_take_turns() {
    in_both_kinds(async |cluster| {
        let clients = join_all((1..=5).map(|number| cluster.client(number))).await;
        let mut terms = join_all(clients.iter().map(async |client| {
            let lease = client.acquire_lease(KEY, TTL).await.unwrap();
            let start = Instant::now();
            sleep(Duration::from_millis(100)).await;
            (lease.fence(), start, Instant::now())
        }))
        .await;
        terms.sort_unstable();
        for pair in terms.windows(2) {
            let [(fence, _, end), (next_fence, next_start, _)] = *pair else { unreachable!() };
            assert!(fence < next_fence && end < next_start && next_start - end < TTL / 4, "{terms:?}");
        }
    });
}

#[test]
fn delayed_acquisition_gets_a_new_fencing_number() {
    in_both_kinds(async |cluster| {
        let slow = cluster.client(1).await;
        let fast = cluster.client(2).await;
        let mut delayed = Box::pin(try_acquire(&slow));
        let has_taken_number = async { while !fast.get("leader:fence:{leader}").await.unwrap().exists() {} };
        for node in 1..=3 {
            cluster.network.set(address(node).ip(), address(101).ip(), |link| link.latency *= 20);
        }
        tokio::select! {
            biased;
            () = has_taken_number => {}
            _ = &mut delayed => panic!("the acquisition must still be waiting for its number"),
        }

        let lease = try_acquire(&fast).await.unwrap();
        assert_eq!(lease.fence(), 2);
        lease.release().await.unwrap();
        assert_eq!(delayed.await.unwrap().fence(), 3);
    });
}

#[test]
fn cancelled_acquisition_leaves_no_lease() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        for milliseconds in 0.. {
            let result = timeout(Duration::from_millis(milliseconds), try_acquire(&client)).await;
            let is_complete = result.map(Option::unwrap).is_ok();
            let next = timeout(TTL / 4, client.acquire_lease(KEY, TTL)).await;
            next.expect("the lease must not have to expire").unwrap().release().await.unwrap();
            if is_complete {
                break;
            }
        }
    });
}

#[test]
fn fencing_number_outlives_tombstones_and_the_default_ttl() {
    let policy = NamespacePolicy { ttl: Some(TTL), ..NamespacePolicy::default() };
    let namespaces = vec![(namespace("brief"), policy)];
    with_cluster(Setup { reap_after: Some(limits::REAP_AFTER_MIN), namespaces, ..three_nodes() }, async |cluster| {
        let client = cluster.client(1).await.in_namespace(namespace("brief"));
        try_acquire(&client).await.unwrap().release().await.unwrap();
        let deadline = Instant::now() + 3 * limits::REAP_AFTER_MIN;
        while tombstone_counts(&cluster).await.values().any(|count| *count > 0) {
            assert!(Instant::now() < deadline, "the tombstone was not collected");
            sleep(Duration::from_secs(20)).await;
        }
        assert!(client.get(KEY).await.unwrap().context.is_empty());
        assert_eq!(try_acquire(&client).await.unwrap().fence(), 2);
    });
}

#[test]
fn lease_is_lost_with_its_key_or_its_client() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let other = cluster.client(2).await;
        let lease = try_acquire(&client).await.unwrap();
        other.remove(KEY).await.unwrap();
        assert_eq!(lease.lost().await, LeaseLost::Replaced);

        let lease = try_acquire(&client).await.unwrap();
        let (reason, ()) = tokio::join!(lease.lost(), client.clone().close());
        assert_eq!(reason, LeaseLost::Closed);
        assert!(matches!(lease.release().await, Err(ClientError::Closed)));
        assert!(try_acquire(&other).await.is_none(), "the holder may still be working");
        assert!(matches!(client.acquire_lease(KEY, TTL).await, Err(TypedError::Client(ClientError::Closed))));
    });
}

#[test]
fn both_keys_of_a_lease_have_the_same_owners() {
    with_cluster(three_nodes(), async |cluster| {
        let admin = cluster.client(1).await;
        admin.create_namespace(namespace("locks"), None, NamespaceSettings::default()).await.unwrap();
        let client = admin.in_namespace(namespace("locks"));
        for name in ["leader", "job:7", "job:{ann}:8"] {
            let _lease = client.acquire_lease(name, TTL).await.unwrap();
            let page = client.range(KeyRange::prefix(name), RangeOptions::default()).await.unwrap();
            let [(lease_key, _), (fence_key, _)] = &page.items[..] else { panic!("{page:?}") };
            let partition = |key| client.view().place(client.namespace(), key).1;
            assert_eq!(partition(lease_key), partition(fence_key), "{name}");
        }
    });
}

#[test]
fn invalid_lease_is_rejected() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        for ttl in [Duration::ZERO, Duration::MAX] {
            let error = client.acquire_lease(KEY, ttl).await.unwrap_err();
            assert!(error.to_string().contains("between 1s and 86400s"), "{error}");
        }
        for fence in ["text".to_owned(), u64::MAX.to_string()] {
            client.set("leader:fence:{leader}", fence).await.unwrap();
            assert!(matches!(client.acquire_lease(KEY, TTL).await, Err(TypedError::Decode { .. })));
        }
        assert!(!client.get(KEY).await.unwrap().exists());
    });
}
