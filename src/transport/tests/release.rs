//! Tests with nodes that offer only the protocol that 0.4.0 and 0.5.0 share.

use dynamomini_model::connect_failure::ConnectFailureCause;
use quinn::crypto::rustls::QuicClientConfig;

use super::raw::{bind, config, request};
use super::*;
use crate::error::connection_lost;
use crate::release::{PROBE, Release, too_old_message};
use crate::tls::WallClock;
use crate::{frame, limits};

const OLD_NODE: &str = "dynamomini://node/old";
const ONE_WAY: &[u8] = b"dynamomini/5";
const DUPLEX: &[u8] = b"dynamomini-duplex/5";
const REPLY_OF_0_4: &[u8] = b"\x08\x00\x1cfailed to decode the request";
const REPLY_OF_0_5: &[u8] = b"\x08\x00\x11unknown namespace";

/// Replies with the release of the caller.
#[derive(Clone)]
struct ReportRelease;

impl Handler for ReportRelease {
    async fn handle(&self, request: Incoming) -> Bytes {
        Bytes::from(format!("{:?}", request.peer.release()))
    }
}

fn node() -> (Endpoint, SocketAddr) {
    let node = endpoint(material(NODE));
    node.serve(ReportRelease);
    let address = node.local_addr().unwrap();
    (node, address)
}

/// Connects as the old node, and allows the peer to send requests.
async fn connect_as_old_node(protocol: &[u8], address: SocketAddr) -> quinn::Connection {
    let tls = material(OLD_NODE).client(&ring_provider(), Arc::new(WallClock(Env::real())), &[protocol]).unwrap();
    let client = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let endpoint = bind(&config(OLD_NODE, &[ONE_WAY]), false);
    let quic = endpoint.connect_with(client, address, "node").unwrap().await.unwrap();
    quic.set_max_concurrent_bi_streams(limits::LANES_MAX.into());
    quic
}

async fn reply_to_probe(quic: &quinn::Connection, body: &[u8]) {
    let (mut send, mut receive) = quic.accept_bi().await.unwrap();
    assert!(receive.read_to_end(1024).await.unwrap().ends_with(PROBE));
    let write_head = |buffer: &mut bytes::BytesMut| {
        frame::put_reply_head(buffer, 0, frame::Status::Done);
    };
    let prefix = frame::bulk_prefix(frame::BULK, body.len(), write_head);
    send.write_all(&[&prefix[1..], body].concat()).await.unwrap();
}

/// Sends a request, and returns the stream of its reply.
async fn send_request(quic: &quinn::Connection) -> quinn::RecvStream {
    let (mut send, receive) = quic.open_bi().await.unwrap();
    send.write_all(&[&[frame::BULK][..], &request(1, 20_000, b"")].concat()).await.unwrap();
    receive
}

async fn assert_one_way_release(address: SocketAddr, expected: Release) {
    let quic = connect_as_old_node(ONE_WAY, address).await;
    let reply = send_request(&quic).await.read_to_end(1024).await.unwrap();
    assert!(reply.ends_with(format!("{expected:?}").as_bytes()), "{reply:?}");
}

#[tokio::test]
async fn incoming_node_is_served_only_if_it_decodes_the_probe() {
    let (node, address) = node();
    assert_one_way_release(address, Release::Unknown).await;

    let quic = connect_as_old_node(DUPLEX, address).await;
    let mut reply = send_request(&quic).await;
    reply_to_probe(&quic, REPLY_OF_0_4).await;
    let error = connection_lost("n1", &quic.closed().await);
    assert!(matches!(error, NetError::Refused { .. }), "{error:?}");
    assert!(error.to_string().contains(&too_old_message(&"old".parse().unwrap())), "{error}");
    assert!(reply.read_to_end(1024).await.is_err());
    assert_eq!(node.counters().frames_received.get(), 1, "the request of the rejected node was read");
    assert_one_way_release(address, Release::TooOld).await;

    // The node has been upgraded.
    let quic = connect_as_old_node(DUPLEX, address).await;
    let mut reply = send_request(&quic).await;
    reply_to_probe(&quic, REPLY_OF_0_5).await;
    assert!(reply.read_to_end(1024).await.unwrap().ends_with(b"Supported"));
    assert_one_way_release(address, Release::Supported).await;
}

#[tokio::test]
async fn outgoing_connection_fails_unless_the_node_decodes_the_probe() {
    let (node, _) = node();
    let old_node = bind(&config(OLD_NODE, &[ONE_WAY]), true);
    let address = old_node.local_addr().unwrap();
    let accept = async |reply| {
        let quic = old_node.accept().await.unwrap().await.unwrap();
        reply_to_probe(&quic, reply).await;
        quic
    };

    let message = too_old_message(&"old".parse().unwrap());
    let (connected, accepted) = tokio::join!(connect(&node, address), accept(REPLY_OF_0_4));
    let Err(NetError::Refused { reason, cause, .. }) = connected else { panic!("not rejected: {connected:?}") };
    assert_eq!((&*reason, cause), (message.as_str(), ConnectFailureCause::OldRelease));
    assert!(accepted.closed().await.to_string().contains(&message));

    let (connected, _accepted) = tokio::join!(connect(&node, address), accept(REPLY_OF_0_5));
    connected.unwrap();
}
