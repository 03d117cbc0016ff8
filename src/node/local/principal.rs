//! The identity on whose behalf a listener sends requests.

use std::net::SocketAddr;

use dynamomini_transport::Identity;
use dynamomini_transport::trust::Verdict;
use tokio::time::Instant;

use crate::request::Caller;

/// An authenticated client of another protocol's listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    /// The client's identity and grants.
    pub identity: Identity,
    /// The client's name and address, for the log.
    pub label: String,
    /// Whether the client's TLS certificate is still trusted. Only relevant if the client presented a certificate.
    pub verdict: Verdict,
}

impl Principal {
    /// Creates a principal for a client at this address.
    pub fn new(identity: Identity, address: SocketAddr) -> Self {
        let label = format!("{identity} at {address}");
        Self { identity, label, verdict: Verdict::default() }
    }

    /// Describes the client as the caller of a request of this size that arrives now.
    pub(super) fn caller(&self, bytes: usize, deadline: Instant) -> Caller<'_> {
        Caller {
            identity: &self.identity,
            label: &self.label,
            peer: None,
            verdict: &self.verdict,
            arrived: Instant::now(),
            sent: None,
            deadline,
            bytes,
        }
    }
}
