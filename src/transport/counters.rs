//! Network counters for metrics and tests.

use dynamomini_common::meter::{Counter, Gauge};

use crate::connection_registry::ConnectionRegistry;
use crate::trust::Distrust;

const LOG_TARGET: &str = "dynamomini::net::counters";

/// The cause of a failed handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HandshakeFailure {
    /// The certificate does not chain to the cluster's CA.
    WrongAuthority,
    /// The certificate is expired or not yet valid.
    Expired,
    /// The certificate is revoked.
    Revoked,
    /// No certificate was presented.
    NoCertificate,
    /// The certificate's role is missing or wrong.
    Role,
    /// The two sides have no protocol version in common.
    Protocol,
    /// The peer stopped responding.
    Timeout,
    /// Any other cause.
    Other,
}

impl HandshakeFailure {
    /// All variants.
    pub const ALL: [Self; 8] = [
        Self::WrongAuthority,
        Self::Expired,
        Self::Revoked,
        Self::NoCertificate,
        Self::Role,
        Self::Protocol,
        Self::Timeout,
        Self::Other,
    ];

    /// Returns the metric label.
    pub fn label(self) -> &'static str {
        match self {
            Self::WrongAuthority => "wrong_authority",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
            Self::NoCertificate => "no_certificate",
            Self::Role => "role",
            Self::Protocol => "protocol",
            Self::Timeout => "timeout",
            Self::Other => "other",
        }
    }
}

impl From<Distrust> for HandshakeFailure {
    fn from(reason: Distrust) -> Self {
        match reason {
            Distrust::Revoked => Self::Revoked,
            Distrust::Expired => Self::Expired,
            Distrust::WrongAuthority => Self::WrongAuthority,
        }
    }
}

/// Counters of one endpoint and all its connections.
#[derive(Debug, Default)]
pub struct NetCounters {
    /// Successful handshakes, both incoming and outgoing.
    pub handshakes_ok: Counter,
    handshakes_failed: [Counter; HandshakeFailure::ALL.len()],
    connections_distrusted: [Counter; Distrust::ALL.len()],
    /// Rejected handshakes that were logged (once per address and reason).
    pub rejections_logged: Counter,
    /// Connections rejected because the connection or handshake limit was reached.
    pub connections_over_limit: Counter,
    /// Frames written to lanes and bulk streams.
    pub frames_sent: Counter,
    /// Frames read from lanes and bulk streams.
    pub frames_received: Counter,
    /// Bytes of frames written.
    pub bytes_sent: Counter,
    /// Bytes of frames read.
    pub bytes_received: Counter,
    /// Bytes of packets that were sent a second time because their path is lossy.
    pub bytes_duplicated: Counter,
    /// Batched writes to lanes.
    pub batches_sent: Counter,
    /// Times a sender waited because its lane was full.
    pub lane_full_waits: Counter,
    /// Bulk streams on which a request or reply was sent.
    pub bulk_streams: Counter,
    /// Bytes saved by compressing bulk frames on high-latency paths.
    pub compression_saved: Counter,
    /// Requests whose deadline had passed before they could start.
    pub requests_expired: Counter,
    /// Replies that arrived after their request had timed out or been cancelled.
    pub replies_late: Counter,
    /// Peers disconnected for violating the protocol or for not reading.
    pub peers_disconnected: Counter,
    /// Connections that were re-established after they had been lost.
    pub reconnects: Counter,
    /// Connections currently being served, including duplex connections that this endpoint opened.
    pub open_connections: Gauge,
    /// Connections and lanes by peer.
    pub registry: ConnectionRegistry,
}

impl NetCounters {
    /// Returns the number of handshakes that failed with this cause.
    pub fn handshakes_failed(&self, kind: HandshakeFailure) -> u64 {
        self.handshakes_failed[kind as usize].get()
    }

    pub fn record_handshake_failure(&self, kind: HandshakeFailure) {
        self.handshakes_failed[kind as usize].increment();
    }

    /// Returns the number of open connections that were closed because of the peer's certificate.
    pub fn connections_distrusted(&self, reason: Distrust) -> u64 {
        self.connections_distrusted[reason as usize].get()
    }

    /// Counts and logs that an open connection was closed because of the peer's certificate.
    pub fn record_distrusted(&self, peer: &str, reason: Distrust) {
        self.connections_distrusted[reason as usize].increment();
        tracing::warn!(
            target: LOG_TARGET, peer, reason = reason.label(),
            "closed a connection whose certificate is no longer trusted"
        );
    }
}
