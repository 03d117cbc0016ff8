//! Tests of requests and replies between well-behaved peers.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::*;
use crate::limits;
use crate::transfer::TransferTime;

#[tokio::test]
async fn bodies_of_all_sizes_round_trip() {
    let (server, address) = echo_server();
    let client = endpoint(material(CLIENT));
    let connection = connect(&client, address).await.unwrap();
    for size in [0, 1, 1000, 65_536, 65_537, 1_000_000, limits::FRAME_MAX] {
        let body: Vec<u8> = (0..size).map(|i| u8::try_from(i % 251).unwrap()).collect();
        assert!(round_trip(&connection, &body).await.unwrap() == body, "{size} bytes were changed");
        let reply = connection.request_bytes(TIMEOUT, body.clone().into()).await.unwrap();
        assert!(reply == body, "{size} bytes were changed");
    }
    assert_eq!(round_trip(&connection, b"large").await.unwrap().len(), 3_000_000);
    assert_eq!(round_trip(&connection, b"who").await.unwrap(), "client c");
    assert!(client.counters().bulk_streams.get() >= 6);
    let too_large = vec![0; limits::FRAME_MAX + 1];
    assert!(matches!(round_trip(&connection, &too_large).await, Err(NetError::TooLarge { .. })));
    let bytes = connection.request_bytes(TIMEOUT, too_large.into()).await;
    assert!(matches!(bytes, Err(NetError::TooLarge { .. })));
    assert_eq!(connection.pending(), 0);
    assert_eq!(server.counters().peers_disconnected.get(), 0);
}

/// A handler that blocks every request until the gate opens.
#[derive(Clone)]
struct Gate {
    in_flight: Arc<AtomicUsize>,
    peak: Arc<AtomicUsize>,
    open: watch::Receiver<bool>,
}

impl Handler for Gate {
    async fn handle(&self, request: Incoming) -> Bytes {
        let in_flight = self.in_flight.fetch_add(1, Ordering::SeqCst) + 1;
        self.peak.fetch_max(in_flight, Ordering::SeqCst);
        self.open.clone().wait_for(|open| *open).await.unwrap();
        self.in_flight.fetch_sub(1, Ordering::SeqCst);
        request.body
    }
}

#[tokio::test]
async fn server_bounds_requests_in_flight() {
    let (opener, open) = watch::channel(false);
    let gate = Gate { in_flight: Arc::default(), peak: Arc::default(), open };
    let server = endpoint(material(NODE));
    server.serve(gate.clone());
    let client = endpoint(material(CLIENT));
    let connection = client.connect(server.local_addr().unwrap(), &Expect::AnyNode, 2).await.unwrap();
    let send = |number: u32| {
        let connection = connection.clone();
        async move {
            let reply = connection.request(TIMEOUT, |buffer| buffer.put_u32(number)).await;
            reply.unwrap() == number.to_be_bytes().as_slice()
        }
    };
    let requests: JoinSet<_> = (0..10_000).map(send).collect();
    until("all requests are in flight", || connection.pending() == 10_000).await;
    // Each request is charged the fixed per-request cost plus its four-byte body.
    let cost = limits::REQUEST_BYTES_PER_CONNECTION_MAX / limits::REQUESTS_PER_CONNECTION_MAX + 4;
    let limit = limits::REQUEST_BYTES_PER_CONNECTION_MAX / cost;
    until("the server reaches its limit", || gate.in_flight.load(Ordering::SeqCst) == limit).await;
    opener.send(true).unwrap();
    assert!(requests.join_all().await.into_iter().all(|right| right), "replies were mixed up");
    assert_eq!(gate.peak.load(Ordering::SeqCst), limit, "the bound on requests did not hold");
    assert_eq!(connection.pending(), 0);
}

/// Returns the number of open lanes after a hundred requests with the given `lanes` setting.
async fn lanes_used(lanes: usize) -> usize {
    let (server, address) = echo_server();
    let client = endpoint(material(CLIENT));
    let connection = client.connect(address, &Expect::AnyNode, lanes).await.unwrap();
    for _ in 0..100 {
        round_trip(&connection, b"x").await.unwrap();
    }
    server.counters().registry.read().iter().map(|registry_entry| registry_entry.lanes).sum()
}

#[tokio::test]
async fn auto_lanes_use_one_lane_on_loopback() {
    assert_eq!(lanes_used(4).await, 4);
    // Retry, because on a busy machine even loopback can look like a high-latency path.
    for _ in 0..20 {
        if lanes_used(0).await == 1 {
            return;
        }
    }
    panic!("more than one lane was used in every attempt");
}

#[tokio::test]
async fn compressed_bodies_round_trip() {
    let (server, address) = echo_server();
    let client = endpoint(material(CLIENT));
    let connection = connect(&client, address).await.unwrap();
    let text = Bytes::from("2 apples, 1 loaf of bread; ".repeat(1_000));
    for (body, is_compressed) in [(text.clone(), true), (Bytes::from_static(b"short"), true), (text.clone(), false)] {
        assert_eq!(
            connection
                .request_on_bulk_stream(TIMEOUT, TransferTime::Counted, body.clone(), is_compressed)
                .await
                .unwrap(),
            body
        );
    }
    for saved in [&client.counters().compression_saved, &server.counters().compression_saved] {
        let saved = usize::try_from(saved.get()).unwrap();
        assert!((text.len() * 9 / 10..text.len()).contains(&saved), "{saved} of {} bytes", text.len());
    }
}

#[tokio::test]
async fn cancelled_requests_leave_nothing_pending() {
    let (_server, address) = echo_server();
    let client = endpoint(material(CLIENT));
    let connection = connect(&client, address).await.unwrap();
    round_trip(&connection, b"open the lane").await.unwrap();
    for _ in 0..100 {
        let request = Box::pin(round_trip(&connection, b"slow"));
        // Poll the request once so that it is sent, then drop it.
        tokio::select! { biased; _ = request => panic!("answered too early"), () = std::future::ready(()) => {} }
    }
    assert_eq!(connection.pending(), 0);
    until("late replies are counted", || client.counters().replies_late.get() == 100).await;
    assert_eq!(round_trip(&connection, b"next").await.unwrap(), "next");
}

#[tokio::test]
async fn an_unanswered_request_ends_at_its_deadline() {
    let (_server, address) = echo_server();
    let client = endpoint(material(CLIENT));
    let connection = connect(&client, address).await.unwrap();
    let reply = connection.request(Duration::from_millis(30), |buffer| buffer.put_slice(b"slow")).await;
    assert!(matches!(reply, Err(NetError::Unanswered { .. })), "{reply:?}");
    assert_eq!(connection.pending(), 0);
}

#[tokio::test]
async fn handler_panic_fails_only_its_request() {
    let (_server, address) = echo_server();
    let client = endpoint(material(CLIENT));
    let connection = connect(&client, address).await.unwrap();
    for body in [&b"panic"[..], b"panic later"] {
        let reply = round_trip(&connection, body).await;
        assert!(matches!(reply, Err(NetError::Unanswered { .. })), "{reply:?}");
    }
    assert_eq!(round_trip(&connection, b"next").await.unwrap(), "next");
}

#[tokio::test]
async fn a_small_request_does_not_wait_for_a_large_one() {
    let (_server, address) = echo_server();
    let client = endpoint(material(CLIENT));
    let connection = connect(&client, address).await.unwrap();
    let large = Bytes::from(vec![1; 20_000_000]);
    let in_bulk = background({
        let connection = connection.clone();
        let large = large.clone();
        async move { connection.request_bytes(TIMEOUT, large).await }
    });
    until("the large request is on its way", || connection.peer().stats().udp_tx.bytes > 100_000).await;
    assert_eq!(round_trip(&connection, b"small").await.unwrap(), "small");
    assert!(!in_bulk.is_finished(), "the large request finished before the small request");
    assert!(in_bulk.await.unwrap().unwrap() == large);
}

#[tokio::test]
async fn large_batches_do_not_trigger_black_hole_detection() {
    let large = TransportSettings { mtu_upper_bound: 16_384, ..TransportSettings::default() };
    let (server, client) = (endpoint_with(material(NODE), large.clone()), endpoint_with(material(CLIENT), large));
    server.serve(Echo);
    let connection = connect(&client, server.local_addr().unwrap()).await.unwrap();
    until("packets are large", || connection.peer().stats().path.current_mtu > 16_000).await;

    for _ in 0..10 {
        assert_eq!(round_trip(&connection, &[7; 150_000]).await.unwrap().len(), 150_000);
    }
    let stats = connection.peer().stats();
    assert!(stats.path.black_holes_detected == 0 && stats.path.current_mtu > 16_000, "{stats:?}");
}

#[tokio::test]
async fn peer_obeys_the_lower_mtu_limit() {
    let limited_to = |mtu_upper_bound| TransportSettings { mtu_upper_bound, ..TransportSettings::default() };
    let server = endpoint_with(material(NODE), limited_to(1_300));
    let client = endpoint_with(material(CLIENT), limited_to(8_952));
    server.serve(Echo);
    let connection = connect(&client, server.local_addr().unwrap()).await.unwrap();
    until("the MTU is discovered", || connection.peer().stats().path.current_mtu >= 1_300).await;

    assert_eq!(round_trip(&connection, &[7; 150_000]).await.unwrap().len(), 150_000);
    assert_eq!(connection.peer().stats().path.current_mtu, 1_300);
}

/// A handler that has no memory for large requests.
#[derive(Clone)]
struct WithoutMemory;

impl Handler for WithoutMemory {
    async fn handle(&self, request: Incoming) -> Bytes {
        request.body
    }

    fn reserve(&self, _: &crate::Peer, _: usize) -> Result<Option<Box<dyn Send>>, Bytes> {
        Err(Bytes::from("rejected"))
    }
}

#[tokio::test]
async fn large_request_without_memory_is_rejected() {
    let server = endpoint(material(NODE));
    server.serve(WithoutMemory);
    let client = endpoint(material(CLIENT));
    let connection = connect(&client, server.local_addr().unwrap()).await.unwrap();
    // This body is too large to be compressed.
    let large = Bytes::from(vec![1; limits::COMPRESSED_FRAME_MAX + 1]);
    for is_compressed in [false, true] {
        let send = |body| connection.request_on_bulk_stream(TIMEOUT, TransferTime::Counted, body, is_compressed);
        assert_eq!(send(large.clone()).await.unwrap(), "rejected");
        assert_eq!(send(Bytes::from("small")).await.unwrap(), "small");
    }
}
