//! Cancelled requests, the limit on concurrent operations, and closing a busy client.

use std::time::Duration;

use dynamomini::client::{ClientError, GetOptions, PutOptions, ScanOptions};
use dynamomini::types::Consistency;
use dynamomini_client::limits;
use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use crate::fixtures::library::{three_nodes, with_cluster};

/// Returns the time after which a request is cancelled. A request takes a few milliseconds, so the times cancel it at
/// every stage, or let it complete.
fn cancel_after(number: u64) -> Duration {
    Duration::from_millis(number % 16)
}

#[test]
fn cancelled_request_does_not_affect_others() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        for number in 0..200_u64 {
            let put = client.put(format!("k{number}"), "v", PutOptions::default());
            // The put may or may not be applied, but it must not affect other requests.
            drop(timeout(cancel_after(number), put).await);
            let key = format!("sure {number}");
            client.put(key.clone(), "v", PutOptions::default()).await.unwrap();
            assert!(client.get(key).await.unwrap().exists());
        }
        let mut scan = client.scan("sure ", ScanOptions { page: 10, ..ScanOptions::default() });
        let (mut count, mut cancelled) = (0, 0);
        loop {
            // The scan must neither skip nor repeat keys when `next` is cancelled.
            match timeout(cancel_after(cancelled), scan.next()).await {
                Err(_) => cancelled += 1,
                Ok(next) if next.as_ref().unwrap().is_some() => count += 1,
                Ok(_) => break,
            }
        }
        assert_eq!(count, 200);
        assert!(cancelled > 0, "no call of `next` was cancelled");
    });
}

#[test]
fn dropped_futures_leave_nothing_in_flight() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        for number in 0..300_u64 {
            let put = client.put(format!("k{number}"), "v", PutOptions::default());
            drop(timeout(cancel_after(number), put).await);
            let get = client.get(format!("k{number}"));
            drop(timeout(cancel_after(number), get).await);
        }
        assert_eq!(client.metrics().in_flight(), 0);
        client.put("k", "v", PutOptions::default()).await.unwrap();
    });
}

#[test]
fn close_drains_requests_and_rejects_new_ones() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let busy = client.clone();
        let puts = (0..500).map(|number| busy.put(format!("k{number}"), "v", PutOptions::default()));
        let puts = stream::iter(puts).buffer_unordered(500).collect::<Vec<_>>();
        let other = client.clone();
        // The puts are polled first, so they are in flight when the client closes.
        let (written, drained) = tokio::join!(puts, client.close_within(Duration::from_secs(30)));
        assert!(drained);
        written.into_iter().for_each(|written| drop(written.unwrap()));
        assert!(matches!(other.get("k1").await, Err(ClientError::Closed)));
        let reader = cluster.client(2).await;
        for number in 0..500 {
            assert!(reader.get(format!("k{number}")).await.unwrap().exists());
        }
    });
}

#[test]
fn excess_operations_are_queued() {
    with_cluster(three_nodes(), async |cluster| {
        let client = cluster.client(1).await;
        let options = || GetOptions {
            timeout: Some(Duration::from_secs(120)),
            r: Some(Consistency::One),
            ..GetOptions::default()
        };
        let count = limits::CLIENT_OPERATIONS_MAX + 500;
        let gets = (0..count).map(|number| client.get_with(format!("k{number}"), options()));
        let found = futures_util::future::join_all(gets).await;
        assert!(found.iter().all(Result::is_ok));
        // The test starts 500 more operations than the limit allows. Fewer than 500 may have to wait, because early
        // operations can complete before the last ones start.
        assert!(client.metrics().waits >= 100, "{:?}", client.metrics().waits);
    });
}
