//! The other side of a connection, as it proved itself.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;

use crate::net::identity::Certificate;
use crate::net::identity::Identity;
use crate::net::identity::IdentityError;
use crate::net::tls;
use crate::net::tls::FIRST_PROTOCOL;

/// Tells the connections of one process apart, as long as they stand. The order means nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionNumber(pub usize);

/// The other side of a connection.
#[derive(Debug)]
pub struct Peer {
    certificate: Certificate,
    /// Identity and address, for error texts.
    label: Arc<str>,
    protocol: u8,
    is_duplex: bool,
    quic: quinn::Connection,
}

impl Peer {
    /// Reads who is at the other end of an established connection.
    pub(crate) fn of(quic: &quinn::Connection) -> Result<Self, IdentityError> {
        let identity = quic.peer_identity();
        let chain = identity.as_ref().and_then(|any| any.downcast_ref::<Vec<CertificateDer<'static>>>());
        let certificate = chain.and_then(|chain| chain.first()).ok_or(IdentityError::NoRole)?;
        let certificate = Certificate::parse(certificate)?;
        let label = format!("{} at {}", certificate.identity, quic.remote_address()).into();
        let (protocol, is_duplex) = tls::protocol_of(quic);
        let is_duplex = is_duplex && matches!(certificate.identity, Identity::Node(_));
        Ok(Self { certificate, label, protocol, is_duplex, quic: quic.clone() })
    }

    /// Who it is.
    pub fn identity(&self) -> &Identity {
        &self.certificate.identity
    }

    /// The version of the protocol that both sides speak.
    pub fn protocol(&self) -> u8 {
        self.protocol
    }

    /// The certificate it proved itself with.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Where it is now; a peer may move to another address and keep its connection.
    pub fn address(&self) -> SocketAddr {
        self.quic.remote_address()
    }

    /// Whether it is at this address now.
    pub fn is_at(&self, address: SocketAddr) -> bool {
        plain(self.address()) == plain(address)
    }

    /// Which of this process's connections it is.
    pub fn number(&self) -> ConnectionNumber {
        ConnectionNumber(self.quic.stable_id())
    }

    /// Whether requests between it and this side say when they were sent: not in the first protocol.
    pub(super) fn is_timed(&self) -> bool {
        self.protocol() > FIRST_PROTOCOL
    }

    /// Whether it is a node with which both sides ask on this connection.
    pub(super) fn is_duplex(&self) -> bool {
        self.is_duplex
    }

    /// The round trip to it, as QUIC estimates it.
    pub fn rtt(&self) -> Duration {
        self.quic.rtt()
    }

    /// Counts of the connection and its path: packets lost, congestion, bytes, the packet size in use.
    pub fn stats(&self) -> quinn::ConnectionStats {
        self.quic.stats()
    }

    /// Completes when the connection has ended, for whatever reason.
    pub async fn gone(&self) {
        // Why it ended concerns those who ask on it.
        drop(self.quic.closed().await);
    }

    /// Identity and first address, for logs and error texts.
    pub fn label(&self) -> &Arc<str> {
        &self.label
    }
}

/// An address as it is compared: a socket for both families has IPv4 addresses as IPv6 ones.
pub(super) fn plain(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
