//! A connection that has completed its handshake. Both the requesting and the serving side are built on it.

use std::sync::Arc;

use dynamomini_model::types::NodeName;
use rustls::pki_types::CertificateDer;
use tokio::time::Instant;

use crate::counters::{HandshakeFailure, NetCounters};
use crate::duplication::Allowances;
use crate::error::CloseCode;
use crate::identity::Identity;
use crate::peer::Peer;
use crate::release::{Release, Releases, SHARED_PROTOCOL, too_old_message};
use crate::tls::KeyUsage;
use crate::trust::{Distrust, Monitor, Trust};
use crate::{release, transit};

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

/// The reason why a node has not passed the check of its release.
pub(super) enum ReleaseError {
    TooOld {
        node: NodeName,
        /// Whether the previous check of the node had another result.
        is_new: bool,
    },
    NoReply,
}

/// Authenticates the peers of an endpoint's new connections.
#[derive(Clone)]
pub(crate) struct Authenticator {
    pub(super) trust: Arc<Trust>,
    pub(super) counters: Arc<NetCounters>,
    pub(super) allowances: Arc<Allowances>,
    pub(super) releases: Arc<Releases>,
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

    /// Checks the release of a peer, and closes the connection if the release is too old. The connection must not be used
    /// before this check.
    pub(super) async fn check_release(&self, established: &Established) -> Result<(), ReleaseError> {
        let Established { quic, peer, .. } = established;
        let Some(node) = self.other_node(peer) else { return Ok(()) };
        if peer.protocol() > SHARED_PROTOCOL {
            // The command line may use the certificate of a node, but never opens a duplex connection.
            if peer.is_duplex() {
                self.releases.set(node, Release::Unknown);
            }
            return Ok(());
        }
        if !can_send_requests(quic, peer) {
            return Ok(());
        }

        match Box::pin(release::probe(quic)).await {
            Release::Supported => {
                self.releases.set(node, Release::Supported);
                Ok(())
            }
            Release::TooOld => {
                let is_new = self.releases.set(node, Release::TooOld);
                self.counters.record_handshake_failure(HandshakeFailure::Protocol);
                quic.close(CloseCode::Rejected.code(), too_old_message(node).as_bytes());
                Err(ReleaseError::TooOld { node: node.clone(), is_new })
            }
            Release::Unknown => Err(ReleaseError::NoReply),
        }
    }

    /// Returns the name of the peer if both sides are nodes.
    fn other_node<'a>(&self, peer: &'a Peer) -> Option<&'a NodeName> {
        match (peer.identity(), self.trust.material().identity()) {
            (Identity::Node(name), Identity::Node(_)) => Some(name),
            _ => None,
        }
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
        let mut peer = peer.map_err(|error| Rejection { kind: HandshakeFailure::Role, message: error.to_string() })?;
        if peer.protocol() <= SHARED_PROTOCOL
            && !can_send_requests(quic, &peer)
            && let Some(release) = self.other_node(&peer).map(|node| self.releases.get(node))
        {
            peer.set_release(release);
        }
        let peer = Arc::new(peer);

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

fn can_send_requests(quic: &quinn::Connection, peer: &Peer) -> bool {
    quic.side().is_client() || peer.is_duplex()
}

impl Drop for Established {
    fn drop(&mut self) {
        // The actual reason for closing is not known here, so send the most likely reason: a server usually closes a
        // connection because it is shutting down, and a client because it no longer needs the connection.
        let reason: &[u8] = if self.quic.side().is_server() { b"shutting down" } else { b"no longer needed" };
        self.quic.close(CloseCode::Done.code(), reason);
    }
}
