//! The authenticated remote side of a connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;

use crate::duplication::Allowances;
use crate::identity::{Certificate, Identity, IdentityError, KeyHash};
use crate::loss::{LossMonitor, PathReport};
use crate::release::Release;
use crate::trust::{Distrust, Verdict};
use crate::{error, identity, tls};

/// The excess of the round-trip time over its minimum from which packets count as waiting in a queue. Waking a thread on an
/// idle core takes a few tens of microseconds.
const QUEUEING_DELAY_MIN: Duration = Duration::from_micros(100);
/// The longest minimum round-trip time at which such a queue is attributed to the processes instead of the network.
const SHORT_RTT_MAX: Duration = Duration::from_millis(1);

/// Identifies a connection among the open connections of one process. The ordering is arbitrary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionNumber(pub usize);

/// The remote side of a connection.
#[derive(Debug)]
pub struct Peer {
    certificate: Certificate,
    /// Identity and address, for error messages.
    label: Arc<str>,
    key_hash: Option<KeyHash>,
    verdict: Verdict,
    protocol: u8,
    is_duplex: bool,
    release: Release,
    quic: quinn::Connection,
    loss: LossMonitor,
}

impl Peer {
    /// Reads the peer's identity from its certificate chain, and the negotiated protocol from the connection.
    pub(crate) fn new(
        quic: &quinn::Connection,
        chain: &[CertificateDer<'_>],
        allowances: Arc<Allowances>,
    ) -> Result<Self, IdentityError> {
        let leaf = chain.first().ok_or(IdentityError::NoRole)?;
        let certificate = Certificate::parse(leaf)?;
        let label = format!("{} at {}", certificate.identity, quic.remote_address()).into();
        let (protocol, is_duplex) = tls::protocol_of(quic);
        let is_duplex = is_duplex && matches!(certificate.identity, Identity::Node(_));
        Ok(Self {
            certificate,
            label,
            key_hash: identity::key_hash(leaf),
            verdict: Verdict::default(),
            protocol,
            is_duplex,
            release: Release::Supported,
            quic: quic.clone(),
            loss: LossMonitor::new(allowances),
        })
    }

    /// Returns the peer's identity.
    pub fn identity(&self) -> &Identity {
        &self.certificate.identity
    }

    /// Returns the negotiated protocol version.
    pub fn protocol(&self) -> u8 {
        self.protocol
    }

    /// Returns the peer's release. It is always [`Release::Supported`], except on an incoming connection of a node that is
    /// not duplex. The handler must then decide which requests to serve.
    pub fn release(&self) -> Release {
        self.release
    }

    pub(super) fn set_release(&mut self, release: Release) {
        self.release = release;
    }

    /// Returns the certificate with which the peer authenticated.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the hash of the peer's public key.
    pub fn key_hash(&self) -> Option<KeyHash> {
        self.key_hash
    }

    /// Returns the shared flag that is set when the peer's certificate stops being trusted.
    pub fn verdict(&self) -> &Verdict {
        &self.verdict
    }

    /// Returns the peer's current address, which changes if the connection migrates.
    pub fn address(&self) -> SocketAddr {
        self.quic.remote_address()
    }

    /// Returns whether the peer is currently at this address.
    pub fn is_at(&self, address: SocketAddr) -> bool {
        canonical(self.address()) == canonical(address)
    }

    /// Returns the connection's identifier within this process.
    pub fn number(&self) -> ConnectionNumber {
        ConnectionNumber(self.quic.stable_id())
    }

    /// Returns whether the peer is a node and both sides send requests on this connection.
    pub(super) fn is_duplex(&self) -> bool {
        self.is_duplex
    }

    /// Returns QUIC's estimate of the round-trip time.
    pub fn rtt(&self) -> Duration {
        self.quic.rtt()
    }

    /// Checks whether the packets on a short path spend most of their round trip in queues, as they do while either process
    /// waits for a core.
    pub(crate) fn has_queueing_delay(&self) -> bool {
        let min_rtt = self.quic.min_rtt();
        min_rtt <= SHORT_RTT_MAX && self.rtt().saturating_sub(min_rtt) >= min_rtt.max(QUEUEING_DELAY_MIN)
    }

    /// Returns connection and path statistics, such as lost packets, congestion events, bytes and the current MTU.
    pub fn stats(&self) -> quinn::ConnectionStats {
        self.quic.stats()
    }

    /// Returns the measurements of the path to the peer.
    pub(crate) fn path(&self) -> PathReport {
        self.loss.report(&self.quic)
    }

    /// See [`LossMonitor::update`].
    pub(crate) fn update_loss(&self) {
        self.loss.update(&self.quic);
    }

    /// Returns the congestion window, which is the number of bytes that the path carries at once.
    pub(crate) fn window(&self) -> usize {
        usize::try_from(self.quic.stats().path.cwnd).unwrap_or(usize::MAX)
    }

    /// Waits until the connection has ended, for any reason.
    pub async fn closed(&self) {
        // The close reason matters only to callers with pending requests.
        drop(self.quic.closed().await);
    }

    /// Returns whether the peer has closed the connection because this process's certificate is revoked.
    pub(super) fn has_reported_revocation(&self) -> bool {
        self.quic.close_reason().and_then(|error| error::reported_distrust(&error)) == Some(Distrust::Revoked)
    }

    /// Returns the peer's identity and initial address, for logs and error messages.
    pub fn label(&self) -> &Arc<str> {
        &self.label
    }
}

/// Normalizes an address for comparison. A dual-stack socket reports IPv4 addresses as IPv4-mapped IPv6 addresses.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
