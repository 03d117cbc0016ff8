//! The accept loop: limits incoming connections and handshakes, and counts and logs failed handshakes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use dynamomini_common::meter::Gauge;
use parking_lot::Mutex;
use quinn::ConnectionError;
use tokio::sync::mpsc;

use crate::counters::{HandshakeFailure, NetCounters};
use crate::duplex::{Duplex, HandshakeGuard, Offers};
use crate::error::{describe, handshake_failure};
use crate::established::{Authenticator, Rejection, ReleaseError};
use crate::limits;
use crate::serve::{Handler, ServeContext, Serving};

const LOG_TARGET: &str = "dynamomini::net::accept";

/// Admission state shared by all incoming connections of an endpoint.
struct Admission {
    connections: Gauge,
    handshakes: Gauge,
    rejections: RejectionLog,
    authenticator: Authenticator,
    offers: Arc<Offers>,
    counters: Arc<NetCounters>,
}

/// The sources of the connections that an endpoint serves.
pub(crate) struct ConnectionSources {
    pub(crate) endpoint: quinn::Endpoint,
    /// Outgoing duplex connections, on which the peer also sends requests.
    pub(crate) outgoing: mpsc::Receiver<Duplex>,
    pub(crate) offers: Arc<Offers>,
    pub(crate) authenticator: Authenticator,
}

/// Accepts and serves connections until the tasks of `context.env` are told to stop.
pub(crate) async fn accept(
    ConnectionSources { endpoint, mut outgoing, offers, authenticator }: ConnectionSources,
    handler: impl Handler,
    context: ServeContext,
) {
    let admission = Arc::new(Admission {
        connections: Gauge::default(),
        handshakes: Gauge::default(),
        rejections: RejectionLog::new(context.counters.clone()),
        authenticator,
        offers,
        counters: context.counters.clone(),
    });

    loop {
        let incoming = tokio::select! {
            biased;
            () = context.env.stopped() => return,
            Some(Duplex { established, serving }) = outgoing.recv() => {
                context.env.spawn("net/connection", Serving::new(established, serving, handler.clone(), context.clone()).run());
                continue;
            }
            incoming = endpoint.accept() => incoming,
        };
        let Some(incoming) = incoming else { return };

        if admission.handshakes.get() >= limits::UNVALIDATED_HANDSHAKES_MAX && incoming.may_retry() {
            // A burst of handshakes may have spoofed source addresses, so require address validation (QUIC Retry)
            // first.
            drop(incoming.retry());
            continue;
        }

        let admission = admission.clone();
        let handler = handler.clone();
        let task_context = context.clone();
        let handshake_guard = admission.offers.track_handshake(incoming.remote_address());
        context.env.spawn("net/connection", async move {
            admission.admit(incoming, handshake_guard, handler, task_context).await
        });
    }
}

impl Admission {
    async fn admit(
        &self,
        incoming: quinn::Incoming,
        handshake_guard: HandshakeGuard,
        handler: impl Handler,
        context: ServeContext,
    ) {
        let counted = self.connections.hold_within(limits::CONNECTIONS_MAX, 1);
        let handshaking = self.handshakes.hold_within(limits::HANDSHAKES_MAX, 1);
        let (Some(_counted), Some(handshaking)) = (counted, handshaking) else {
            self.counters.connections_over_limit.increment();
            incoming.refuse();
            return;
        };

        let first_packet_at = tokio::time::Instant::now();
        let address = incoming.remote_address();
        let Some(quic) = self.handshake(incoming, address).await else { return };
        drop(handshaking);

        let established = match self.authenticator.accepted(quic, first_packet_at) {
            Ok(established) => established,
            Err(Rejection { kind, message }) => return self.rejections.record(address, kind, &message),
        };
        match self.authenticator.check_release(&established).await {
            Ok(()) => {}
            // The link to the node may be in a long backoff. Its next attempt gives it the reason that `doctor` reports.
            Err(ReleaseError::TooOld { node, is_new: true }) => return self.offers.wake_link(&node),
            Err(ReleaseError::TooOld { is_new: false, .. } | ReleaseError::NoReply) => return,
        }
        self.counters.handshakes_ok.increment();
        tracing::debug!(target: LOG_TARGET, peer = %established.peer.label(), "connected");

        let scope = context.env.child();
        let _offered = Duplex::upgrade(&established, &scope).and_then(|duplex| self.offers.offer_connection(duplex));
        drop(handshake_guard);
        Serving::new(established, scope, handler, context).run().await;
    }

    async fn handshake(&self, incoming: quinn::Incoming, address: SocketAddr) -> Option<quinn::Connection> {
        let result = tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, incoming).await;
        match result.unwrap_or(Err(ConnectionError::TimedOut)) {
            Ok(quic) => Some(quic),
            Err(error) => {
                self.rejections.record(address, handshake_failure(&error), &describe(&error));
                None
            }
        }
    }
}

/// Deduplicates log messages about rejected peers. A rejected peer retries every few seconds, so each combination of
/// address and reason is logged only once.
struct RejectionLog {
    logged: Mutex<BTreeSet<(IpAddr, HandshakeFailure)>>,
    counters: Arc<NetCounters>,
}

impl RejectionLog {
    fn new(counters: Arc<NetCounters>) -> Self {
        Self { logged: Mutex::default(), counters }
    }

    fn record(&self, address: SocketAddr, kind: HandshakeFailure, reason: &str) {
        self.counters.record_handshake_failure(kind);
        // These failures mean that the network failed during the handshake. The peer was not rejected, so no warning is
        // logged.
        if matches!(kind, HandshakeFailure::Timeout | HandshakeFailure::Other) {
            tracing::debug!(target: LOG_TARGET, %address, kind = kind.label(), reason, "handshake did not complete");
            return;
        }

        let mut logged = self.logged.lock();
        if logged.len() >= limits::LOGGED_REJECTIONS_MAX {
            logged.clear();
        }
        let is_new = logged.insert((address.ip(), kind));
        drop(logged);

        if is_new {
            self.counters.rejections_logged.increment();
            tracing::warn!(
                target: LOG_TARGET,
                %address,
                kind = kind.label(),
                reason,
                "rejected a peer; further rejections of this address for the same reason will be counted but not logged"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_handshake_is_not_logged_as_rejection() {
        let rejections = RejectionLog::new(Arc::default());
        for kind in [HandshakeFailure::Timeout, HandshakeFailure::Other] {
            rejections.record("10.0.0.2:7400".parse().unwrap(), kind, "timed out");
            assert_eq!(rejections.counters.handshakes_failed(kind), 1);
        }
        assert_eq!(rejections.counters.rejections_logged.get(), 0);
    }
}
