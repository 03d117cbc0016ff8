//! A connection that has completed its handshake. Both the requesting and the serving side are built on it.

use std::sync::Arc;

use tokio::time::Instant;

use crate::net::error::CloseCode;
use crate::net::identity::IdentityError;
use crate::net::peer::Peer;
use crate::net::transit;

/// An authenticated connection, shared by its requesting and serving sides. It is closed when both have dropped it.
pub(crate) struct Established {
    pub(super) quic: quinn::Connection,
    pub(super) peer: Arc<Peer>,
    /// A time no later than this side's first packet.
    pub(super) started: Instant,
    /// A time no earlier than the arrival of the peer's first packet.
    pub(super) first_packet_at: Instant,
    /// Whether the handshake was fast enough to rule out a retransmission.
    pub(super) is_prompt: bool,
}

impl Established {
    /// Wraps an outgoing connection whose handshake began at `started` and has just completed.
    pub(super) fn outgoing(quic: quinn::Connection, started: Instant) -> Result<Arc<Self>, IdentityError> {
        Self::new(quic, started, Instant::now())
    }

    /// Wraps an incoming connection whose first packet arrived at `first_packet_at` and whose handshake has just
    /// completed.
    pub(super) fn accepted(quic: quinn::Connection, first_packet_at: Instant) -> Result<Arc<Self>, IdentityError> {
        Self::new(quic, first_packet_at, first_packet_at)
    }

    fn new(quic: quinn::Connection, started: Instant, first_packet_at: Instant) -> Result<Arc<Self>, IdentityError> {
        let reject = |error: &IdentityError| quic.close(CloseCode::Role.code(), error.to_string().as_bytes());
        let peer = Arc::new(Peer::from_connection(&quic).inspect_err(reject)?);
        let is_prompt = transit::is_prompt(started.elapsed(), quic.rtt());
        Ok(Arc::new(Self { quic, peer, started, first_packet_at, is_prompt }))
    }
}

impl Drop for Established {
    fn drop(&mut self) {
        // Report the most likely reason for this side to close the connection.
        let reason: &[u8] = if self.quic.side().is_server() { b"shutting down" } else { b"no longer needed" };
        self.quic.close(CloseCode::Done.code(), reason);
    }
}
