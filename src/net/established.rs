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
    pub(super) begun: Instant,
    /// A time no earlier than the arrival of the peer's first packet.
    pub(super) heard: Instant,
    /// Whether the handshake was fast enough to rule out a retransmission.
    pub(super) is_prompt: bool,
}

impl Established {
    /// Wraps an outgoing connection whose handshake started at `begun` and has just completed.
    pub(super) fn made(quic: quinn::Connection, begun: Instant) -> Result<Arc<Self>, IdentityError> {
        Self::new(quic, begun, Instant::now())
    }

    /// Wraps an incoming connection whose first packet arrived at `heard` and whose handshake has just completed.
    pub(super) fn accepted(quic: quinn::Connection, heard: Instant) -> Result<Arc<Self>, IdentityError> {
        Self::new(quic, heard, heard)
    }

    fn new(quic: quinn::Connection, begun: Instant, heard: Instant) -> Result<Arc<Self>, IdentityError> {
        let refuse = |error: &IdentityError| quic.close(CloseCode::Role.code(), error.to_string().as_bytes());
        let peer = Arc::new(Peer::of(&quic).inspect_err(refuse)?);
        let is_prompt = transit::is_prompt(begun.elapsed(), quic.rtt());
        Ok(Arc::new(Self { quic, peer, begun, heard, is_prompt }))
    }
}

impl Drop for Established {
    fn drop(&mut self) {
        // Report the most likely reason for this side to close the connection.
        let reason: &[u8] = if self.quic.side().is_server() { b"shutting down" } else { b"no longer needed" };
        self.quic.close(CloseCode::Done.code(), reason);
    }
}
