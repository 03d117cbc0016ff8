//! Duplex connections, on which two nodes both send requests.
//!
//! Sharing one connection halves the number of handshakes and keepalives. It also lets a node send its requests, its
//! replies and its QUIC acknowledgements in the same packets.
//!
//! 1. The initiating node proposes duplex mode in the handshake ([`tls::DUPLEX`]) and serves the peer's requests on the
//!    resulting connection.
//! 2. The accepting node registers the connection as an *offer*.
//! 3. The accepting node has a link to the initiator. Instead of opening its own connection, the link takes the offer,
//!    but only if the offer comes from the address that the link would connect to. The address is checked for two
//!    reasons: a certificate alone does not prove that its holder is the cluster member, and a wrongly configured
//!    address must not go unnoticed.
//! 4. If both nodes connect simultaneously, they keep the connection opened by the node whose name sorts first.
//!
//! [`tls::DUPLEX`]: crate::tls::DUPLEX

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_common::hash_map::HashMap;
use dynamomini_model::types::NodeName;
use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use quinn::VarInt;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::established::Established;
use crate::identity::{Certificate, Identity};
use crate::limits;
use crate::peer::canonical;

/// How long a link waits for an incoming handshake to finish, in case the link can use the resulting connection. The
/// time is measured from the handshake's first packet. The wait is limited because anyone can start a handshake.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_millis(500);

/// A connection on which both sides send requests.
#[derive(Clone)]
pub(crate) struct Duplex {
    pub(super) established: Arc<Established>,
    /// The task scope in which the peer's requests are served. Once it is stopped, no more requests are accepted.
    pub(super) serving: Env,
}

impl Duplex {
    /// Raises the stream and flow control limits for use in both directions. Returns `None` unless the peer is a node
    /// that negotiated duplex mode.
    pub(super) fn upgrade(established: &Arc<Established>, serving: &Env) -> Option<Self> {
        let Established { quic, peer, .. } = &**established;
        if !peer.is_duplex() {
            return None;
        }

        quic.set_max_concurrent_bi_streams(VarInt::from_u32(limits::LANES_MAX + limits::BULK_STREAMS_MAX));
        quic.set_max_concurrent_uni_streams(VarInt::from_u32(limits::BULK_STREAMS_MAX));
        // Requests and replies share the flow control window. Enlarge it so that unread requests cannot block replies.
        let in_bulk = limits::FRAME_MAX as u64;
        let on_lanes = u64::from(limits::LANES_MAX * limits::STREAM_RECEIVE_WINDOW);
        let window = u64::from(limits::RECEIVE_WINDOW) + in_bulk + on_lanes;
        quic.set_send_window(limits::SEND_WINDOW as u64 + in_bulk);
        quic.set_receive_window(VarInt::from_u64(window).unwrap_or(VarInt::MAX));
        Some(Self { established: established.clone(), serving: serving.clone() })
    }

    fn is_open_from(&self, from: SocketAddr) -> bool {
        self.established.quic.close_reason().is_none() && self.established.peer.is_at(from)
    }
}

/// The connections that other nodes have offered to one endpoint, and the incoming handshakes that may become offers.
pub(crate) struct Offers {
    nodes: Mutex<HashMap<NodeName, Weak<Offer>>>,
    /// The latest handshake in progress from each address: its start time, and a token that is cancelled when it ends.
    handshakes: Mutex<HashMap<SocketAddr, (Instant, CancellationToken)>>,
}

impl Offers {
    pub(crate) fn new(env: &Env) -> Self {
        Self { nodes: Mutex::new(env.hash_map()), handshakes: Mutex::new(env.hash_map()) }
    }

    /// Returns the slot for a node's offers, creating it if necessary.
    pub(super) fn slot(&self, node: &NodeName) -> Arc<Offer> {
        let mut nodes = lock(&self.nodes);
        if let Some(existing) = nodes.get(node).and_then(Weak::upgrade) {
            return existing;
        }

        nodes.retain(|_, offer| offer.strong_count() > 0);
        let offer = Arc::default();
        nodes.insert(node.clone(), Arc::downgrade(&offer));
        offer
    }

    /// Makes an incoming connection available to this node's link to the peer, until the returned guard is dropped. The
    /// offer replaces any earlier offer from the same peer.
    pub(super) fn offer_connection(&self, duplex: Duplex) -> Option<OfferGuard> {
        let Identity::Node(node) = duplex.established.peer.identity() else { return None };
        let guard = OfferGuard { offer: self.slot(node), established: duplex.established.clone() };

        *lock(&guard.offer.latest) = Some(duplex);
        guard.offer.offered.notify_one();
        Some(guard)
    }

    /// Makes the link to a node check its connection, or reconnect at once.
    pub(super) fn wake_link(&self, node: &NodeName) {
        self.slot(node).offered.notify_one();
    }

    /// Records an incoming handshake from an address until the returned guard is dropped.
    pub(super) fn track_handshake(self: &Arc<Self>, from: SocketAddr) -> HandshakeGuard {
        let guard = HandshakeGuard { offers: self.clone(), from: canonical(from), ended: CancellationToken::new() };
        lock(&self.handshakes).insert(guard.from, (Instant::now(), guard.ended.clone()));
        guard
    }

    /// Waits briefly for an incoming handshake from this address to finish, if one is in progress.
    pub(super) async fn wait_for_handshake(&self, from: SocketAddr) {
        let Some((started, ended)) = lock(&self.handshakes).get(&canonical(from)).cloned() else { return };
        // The caller checks for an offer next, whether or not the wait timed out.
        drop(timeout_at(started + HANDSHAKE_WAIT_MAX, ended.cancelled()).await);
    }
}

/// Holds the latest connection offered by one node until the link to that node takes it.
#[derive(Default)]
pub(crate) struct Offer {
    latest: Mutex<Option<Duplex>>,
    offered: Notify,
}

impl Offer {
    /// Takes the offered connection if it is still open and comes from this address.
    pub(super) fn take(&self, from: SocketAddr) -> Option<Duplex> {
        // Consume any pending notification, since the caller is about to see the latest offer.
        self.offered.notified().now_or_never();
        lock(&self.latest).take_if(|latest| latest.is_open_from(from))
    }

    /// Returns whether `take` would return a connection.
    pub(super) fn is_open_from(&self, from: SocketAddr) -> bool {
        lock(&self.latest).as_ref().is_some_and(|latest| latest.is_open_from(from))
    }

    /// Returns whether the node has offered a connection on which it presents a certificate other than `certificate`.
    pub(super) fn has_other_certificate(&self, certificate: &Certificate) -> bool {
        lock(&self.latest).as_ref().is_some_and(|latest| latest.established.peer.certificate() != certificate)
    }

    /// Waits for an offer made since the last call to `take` or `wait_for_offer`.
    pub(super) async fn wait_for_offer(&self) {
        self.offered.notified().await;
    }
}

/// A guard for an offer. Dropping the guard withdraws the offer, unless a link has already taken the connection.
pub(super) struct OfferGuard {
    offer: Arc<Offer>,
    established: Arc<Established>,
}

impl Drop for OfferGuard {
    fn drop(&mut self) {
        lock(&self.offer.latest).take_if(|latest| Arc::ptr_eq(&latest.established, &self.established));
    }
}

/// Guard for an incoming handshake in progress.
pub(super) struct HandshakeGuard {
    offers: Arc<Offers>,
    from: SocketAddr,
    ended: CancellationToken,
}

impl Drop for HandshakeGuard {
    fn drop(&mut self) {
        self.ended.cancel();
        let mut handshakes = lock(&self.offers.handshakes);
        // Keep the entry if it belongs to a later handshake from the same address.
        if handshakes.get(&self.from).is_some_and(|(_, ended)| ended.is_cancelled()) {
            handshakes.remove(&self.from);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
