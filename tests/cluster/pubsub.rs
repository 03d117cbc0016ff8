//! Pub/sub and Redis connections on real processes. The simulation covers the protocol in depth.

use std::time::Duration;

use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::processes::{Cluster, eventually, send_signal};
use crate::resp_client::{Connection, Reply};

const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);

async fn connect(cluster: &Cluster, node: usize) -> Connection {
    Connection::new(TcpStream::connect(cluster.field(node, "redis")).await.unwrap())
}

fn message(payload: &str) -> Reply {
    Reply::Array(["message", "news", payload].map(Reply::bulk).into())
}

/// Subscribes on `node`, and waits until the subscriber receives a message from `publisher`. The first attempts may
/// fail: a node that has just connected to a peer may have missed that peer's messages, so it disconnects its
/// subscribers.
async fn subscribe(cluster: &Cluster, node: usize, publisher: &mut Connection) -> Connection {
    let mut subscribed = None;
    eventually("a subscriber receives messages", async || {
        let mut subscriber = connect(cluster, node).await;
        subscriber.send(&["SUBSCRIBE news"]).await.unwrap();
        let is_served = subscriber.receive().await.is_ok_and(|reply| !reply.is_error())
            && publisher.call("PUBLISH news probe").await == Reply::Integer(1)
            && subscriber.receive().await.is_ok_and(|reply| reply == message("probe"));
        subscribed = is_served.then_some(subscriber);
        is_served
    })
    .await;
    subscribed.unwrap()
}

#[tokio::test]
async fn subscribers_are_served_or_disconnected() {
    let cluster = Cluster::start(&["--storage", "memory", "--", "--set", "redis.missed_messages=disconnect"]).await;
    let mut publisher = connect(&cluster, 1).await;
    let mut subscriber = subscribe(&cluster, 0, &mut publisher).await;

    // The last message is too large for a lane (a QUIC stream that many requests share). Its size also tests a separate
    // output path: the node sends a large message directly from the buffer that all subscribers share.
    let payloads: Vec<String> = (0..2_000).map(|number| number.to_string()).chain(["x".repeat(1 << 20)]).collect();
    let commands: Vec<String> = payloads.iter().map(|payload| format!("PUBLISH news {payload}")).collect();
    assert!(!publisher.pipeline(&commands).await.iter().any(Reply::is_error));
    for payload in &payloads {
        assert!(timeout(RECEIVE_TIMEOUT, subscriber.receive()).await.unwrap().unwrap() == message(payload));
    }

    let paused = cluster.pid(2, "pid");
    send_signal(paused, Signal::STOP);
    let closed = timeout(RECEIVE_TIMEOUT, subscriber.receive()).await;
    subscribe(&cluster, 0, &mut publisher).await;
    send_signal(paused, Signal::CONT);
    assert!(matches!(closed, Ok(Err(_))), "the subscriber was not disconnected: {closed:?}");

    // The value exceeds the size limit. The node rejects it while the client is still sending, and the client must
    // still receive the error.
    let reply = publisher.call(&format!("SET large {}", "x".repeat(9 << 20))).await;
    assert!(reply.to_string().ends_with("the limit is 8388608"), "{reply}");
}
