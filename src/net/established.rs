//! A connection whose handshake is done: what asking on it and serving it begin from.

use std::sync::Arc;

use tokio::time::Instant;

use crate::net::error::CloseCode;
use crate::net::identity::IdentityError;
use crate::net::peer::Peer;
use crate::net::transit;

/// Held by what asks on the connection and by what serves it. When neither is left, it is closed.
pub(crate) struct Established {
    pub(super) quic: quinn::Connection,
    pub(super) peer: Arc<Peer>,
    /// Before this side sent its first packet.
    pub(super) begun: Instant,
    /// When the other side's first packet had come.
    pub(super) heard: Instant,
    /// Whether nothing of the handshake was sent twice.
    pub(super) is_prompt: bool,
}

impl Established {
    /// Of a handshake that this side began then, and that has just ended.
    pub(super) fn made(quic: quinn::Connection, begun: Instant) -> Result<Arc<Self>, IdentityError> {
        Self::new(quic, begun, Instant::now())
    }

    /// Of a handshake whose first packet came then, and that has just ended.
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
        // The usual reason of each side.
        let reason: &[u8] = if self.quic.side().is_server() { b"shutting down" } else { b"no longer needed" };
        self.quic.close(CloseCode::Done.code(), reason);
    }
}
