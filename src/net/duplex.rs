//! One connection for two nodes, on which both ask. That halves their handshakes and signs of life, and the requests
//! and answers of one share packets, which acknowledge those of the other.
//!
//! A node's link proposes it in the handshake ([`tls::DUPLEX`]) and serves what the other side asks. There the
//! connection is an *offer*, which the link to that node takes in place of making its own, but only if it comes from
//! where that link leads: a certificate does not say that its holder is the member, and a wrong address must show. Where
//! both have made one at the same time, that of the node whose name sorts first stays.
//!
//! [`tls::DUPLEX`]: crate::net::tls::DUPLEX

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use quinn::VarInt;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::env::Env;
use crate::limits;
use crate::net::established::Established;
use crate::net::identity::Identity;
use crate::net::peer::plain;
use crate::types::NodeName;

/// How long after its first packet a handshake is waited for that may become an offer. Anybody can begin one.
const HEAD_START: Duration = Duration::from_millis(500);

/// A connection on which both sides ask.
#[derive(Clone)]
pub(crate) struct Duplex {
    pub(super) established: Arc<Established>,
    /// Stopped when this side is to serve it no longer.
    pub(super) serving: Env,
}

impl Duplex {
    /// The same connection with room for both, if it is with a node that has agreed to it.
    pub(super) fn of(established: &Arc<Established>, serving: &Env) -> Option<Self> {
        let Established { quic, peer, .. } = &**established;
        if !peer.is_duplex() {
            return None;
        }

        quic.set_max_concurrent_bi_streams(VarInt::from_u32(limits::LANES_MAX + limits::BULK_STREAMS_MAX));
        quic.set_max_concurrent_uni_streams(VarInt::from_u32(limits::BULK_STREAMS_MAX));
        // The requests of one side, also while they wait unread, must leave its answers room.
        let in_bulk = limits::FRAME_MAX as u64;
        let on_lanes = u64::from(limits::LANES_MAX * limits::STREAM_RECEIVE_WINDOW);
        let window = u64::from(limits::RECEIVE_WINDOW) + in_bulk + on_lanes;
        quic.set_send_window(limits::SEND_WINDOW as u64 + in_bulk);
        quic.set_receive_window(VarInt::from_u64(window).unwrap_or(VarInt::MAX));
        Some(Self { established: established.clone(), serving: serving.clone() })
    }

    fn stands(&self, from: SocketAddr) -> bool {
        self.established.quic.close_reason().is_none() && self.established.peer.is_at(from)
    }
}

/// What other nodes offer to one endpoint, or are about to.
#[derive(Default)]
pub(crate) struct Offers {
    nodes: Mutex<BTreeMap<NodeName, Weak<Offer>>>,
    /// When the latest handshake from an address began, and its end.
    handshakes: Mutex<BTreeMap<SocketAddr, (Instant, CancellationToken)>>,
}

impl Offers {
    /// The place for what a node offers.
    pub(super) fn of(&self, node: &NodeName) -> Arc<Offer> {
        let mut nodes = lock(&self.nodes);
        if let Some(known) = nodes.get(node).and_then(Weak::upgrade) {
            return known;
        }

        nodes.retain(|_, offer| offer.strong_count() > 0);
        let offer = Arc::default();
        nodes.insert(node.clone(), Arc::downgrade(&offer));
        offer
    }

    /// Offers a connection, in place of an earlier one of that node, until the result is dropped.
    pub(super) fn make(&self, duplex: Duplex) -> Option<Offered> {
        let Identity::Node(node) = duplex.established.peer.identity() else { return None };
        let offered = Offered { offer: self.of(node), established: duplex.established.clone() };

        *lock(&offered.offer.latest) = Some(duplex);
        offered.offer.made.notify_one();
        Some(offered)
    }

    /// Notes that a handshake from an address is under way, until the result is dropped.
    pub(super) fn expect(self: &Arc<Self>, from: SocketAddr) -> Expected {
        let expected = Expected { offers: self.clone(), from: plain(from), ended: CancellationToken::new() };
        lock(&self.handshakes).insert(expected.from, (Instant::now(), expected.ended.clone()));
        expected
    }

    /// Waits a little for the end of such a handshake, if there is one.
    pub(super) async fn after_handshake(&self, from: SocketAddr) {
        let Some((begun, ended)) = lock(&self.handshakes).get(&plain(from)).cloned() else { return };
        // Either way the caller looks for an offer next.
        drop(timeout_at(begun + HEAD_START, ended.cancelled()).await);
    }
}

/// The latest connection that one node has offered, until its link takes it.
#[derive(Default)]
pub(crate) struct Offer {
    latest: Mutex<Option<Duplex>>,
    made: Notify,
}

impl Offer {
    /// Takes it, if it stands and comes from this address.
    pub(super) fn take(&self, from: SocketAddr) -> Option<Duplex> {
        // Whoever has looked need not be told of it any more.
        self.made.notified().now_or_never();
        lock(&self.latest).take_if(|latest| latest.stands(from))
    }

    /// Whether there is one to take.
    pub(super) fn stands(&self, from: SocketAddr) -> bool {
        lock(&self.latest).as_ref().is_some_and(|latest| latest.stands(from))
    }

    /// Waits until one was made since the last look or wait.
    pub(super) async fn made(&self) {
        self.made.notified().await;
    }
}

/// Withdraws an offer that was not taken.
pub(super) struct Offered {
    offer: Arc<Offer>,
    established: Arc<Established>,
}

impl Drop for Offered {
    fn drop(&mut self) {
        lock(&self.offer.latest).take_if(|latest| Arc::ptr_eq(&latest.established, &self.established));
    }
}

/// A handshake that is under way.
pub(super) struct Expected {
    offers: Arc<Offers>,
    from: SocketAddr,
    ended: CancellationToken,
}

impl Drop for Expected {
    fn drop(&mut self) {
        self.ended.cancel();
        let mut handshakes = lock(&self.offers.handshakes);
        // A later one from the same address keeps its place.
        if handshakes.get(&self.from).is_some_and(|(_, ended)| ended.is_cancelled()) {
            handshakes.remove(&self.from);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing in here can be left half done by a panic.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
