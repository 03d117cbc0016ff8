//! A connection that has completed its handshake. Both the requesting and the serving side are built on it.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use tokio::time::Instant;

use crate::counters::{HandshakeFailure, NetCounters};
use crate::duplication::Allowances;
use crate::error::CloseCode;
use crate::identity::Identity;
use crate::peer::Peer;
use crate::tls::{KeyUsage, OLDEST_NODE_PROTOCOL, too_old_message};
use crate::transit;
use crate::trust::{Distrust, Monitor, Trust};

/// An authenticated connection. It is shared by the code that sends requests and the code that serves requests. The
/// connection is closed when both have dropped it, or when the peer's certificate is no longer trusted.
pub(crate) struct Established {
    pub(super) quic: quinn::Connection,
    pub(super) peer: Arc<Peer>,
    /// The start of the handshake. This side sent its first packet at or after this time.
    pub(super) started: Instant,
    /// An upper bound on the time at which the peer's first packet arrived. For an outgoing connection the exact time
    /// is unknown, so this is the end of the handshake.
    pub(super) first_packet_at: Instant,
    /// Whether the handshake completed so quickly that no packet can have been retransmitted.
    pub(super) is_prompt: bool,
    _monitor: Monitor,
}

/// The reason why a peer was rejected after its handshake had completed.
pub(super) struct Rejection {
    pub(super) kind: HandshakeFailure,
    pub(super) message: String,
}

/// Authenticates the peers of an endpoint's new connections.
#[derive(Clone)]
pub(crate) struct Authenticator {
    pub(super) trust: Arc<Trust>,
    pub(super) counters: Arc<NetCounters>,
    pub(super) allowances: Arc<Allowances>,
}

impl Authenticator {
    /// Wraps an outgoing connection whose handshake began at `started` and has just completed.
    pub(super) fn outgoing(&self, quic: quinn::Connection, started: Instant) -> Result<Arc<Established>, Rejection> {
        self.establish(quic, started, Instant::now())
    }

    /// Wraps an incoming connection whose first packet arrived at `first_packet_at` and whose handshake has just
    /// completed.
    pub(super) fn accepted(
        &self,
        quic: quinn::Connection,
        first_packet_at: Instant,
    ) -> Result<Arc<Established>, Rejection> {
        self.establish(quic, first_packet_at, first_packet_at)
    }

    fn establish(
        &self,
        quic: quinn::Connection,
        started: Instant,
        first_packet_at: Instant,
    ) -> Result<Arc<Established>, Rejection> {
        let is_prompt = transit::is_prompt(started.elapsed(), quic.rtt());
        let reject = |rejection: &Rejection| quic.close(CloseCode::Rejected.code(), rejection.message.as_bytes());
        let (peer, monitor) = self.authenticate(&quic).inspect_err(reject)?;
        Ok(Arc::new(Established { quic, peer, started, first_packet_at, is_prompt, _monitor: monitor }))
    }

    fn authenticate(&self, quic: &quinn::Connection) -> Result<(Arc<Peer>, Monitor), Rejection> {
        let chain = quic.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
        let chain = chain.unwrap_or_default();
        let peer = Peer::new(quic, &chain, self.allowances.clone());
        let peer = peer.map_err(|error| Rejection { kind: HandshakeFailure::Role, message: error.to_string() })?;
        let peer = Arc::new(peer);

        // Every connection between two nodes passes this check, whichever side opened it. It cannot be left to the
        // protocol negotiation, because clients may still use the old versions and only the certificate shows the role.
        if peer.protocol() < OLDEST_NODE_PROTOCOL
            && let (Identity::Node(name), Identity::Node(_)) = (peer.identity(), self.trust.material().identity())
        {
            return Err(Rejection { kind: HandshakeFailure::Protocol, message: too_old_message(name) });
        }

        let disconnect = {
            let (quic, peer, counters) = (quic.clone(), peer.clone(), self.counters.clone());
            move |reason: Distrust| {
                peer.verdict().set(reason);
                if quic.close_reason().is_none() {
                    quic.close(CloseCode::Distrusted.code(), reason.message(peer.identity()).as_bytes());
                    counters.record_distrusted(peer.label(), reason);
                }
            }
        };
        let usage = if quic.side().is_server() { KeyUsage::Client } else { KeyUsage::Server };
        match self.trust.monitor(&chain, usage, disconnect) {
            Ok(monitor) => Ok((peer, monitor)),
            Err(reason) => Err(Rejection { kind: reason.into(), message: reason.message(peer.identity()) }),
        }
    }
}

impl Drop for Established {
    fn drop(&mut self) {
        // The actual reason for closing is not known here, so send the most likely reason: a server usually closes a
        // connection because it is shutting down, and a client because it no longer needs the connection.
        let reason: &[u8] = if self.quic.side().is_server() { b"shutting down" } else { b"no longer needed" };
        self.quic.close(CloseCode::Done.code(), reason);
    }
}
