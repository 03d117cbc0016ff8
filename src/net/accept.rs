//! The accept loop: limits incoming connections and handshakes, and counts and logs failed handshakes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use quinn::ConnectionError;
use tokio::sync::mpsc;

use crate::common::limits;
use crate::common::meter::Gauge;
use crate::net::counters::{HandshakeFailure, NetCounters};
use crate::net::duplex::{Duplex, Expected, Offers};
use crate::net::error::{describe, handshake_failure};
use crate::net::established::Established;
use crate::net::serve::{Handler, Serving, Site};

/// Admission state shared by all incoming connections of an endpoint.
struct Door {
    connections: Gauge,
    handshakes: Gauge,
    refusals: Refusals,
    offers: Arc<Offers>,
    counters: Arc<NetCounters>,
}

/// The sources of the connections that an endpoint serves.
pub(crate) struct Arrivals {
    pub(crate) endpoint: quinn::Endpoint,
    /// Outgoing duplex connections, on which the peer also sends requests.
    pub(crate) made: mpsc::Receiver<Duplex>,
    pub(crate) offers: Arc<Offers>,
}

/// Accepts and serves connections until the site's scope stops.
pub(crate) async fn accept(Arrivals { endpoint, mut made, offers }: Arrivals, handler: impl Handler, site: Site) {
    let door = Arc::new(Door {
        connections: Gauge::default(),
        handshakes: Gauge::default(),
        refusals: Refusals::new(site.counters.clone()),
        offers,
        counters: site.counters.clone(),
    });

    loop {
        let incoming = tokio::select! {
            biased;
            () = site.env.stopped() => return,
            Some(Duplex { established, serving }) = made.recv() => {
                site.env.spawn("net/connection", Serving::new(established, serving, handler.clone(), site.clone()).run());
                continue;
            }
            incoming = endpoint.accept() => incoming,
        };
        let Some(incoming) = incoming else { return };

        if door.handshakes.get() >= limits::UNVALIDATED_HANDSHAKES_MAX && incoming.may_retry() {
            // A burst of handshakes may have spoofed source addresses, so require address validation (QUIC Retry)
            // first.
            drop(incoming.retry());
            continue;
        }

        let door = door.clone();
        let handler = handler.clone();
        let serve = site.clone();
        let expected = door.offers.expect(incoming.remote_address());
        site.env.spawn("net/connection", async move { door.admit(incoming, expected, handler, serve).await });
    }
}

impl Door {
    async fn admit(&self, incoming: quinn::Incoming, expected: Expected, handler: impl Handler, site: Site) {
        let counted = self.connections.hold_within(limits::CONNECTIONS_MAX, 1);
        let shaking = self.handshakes.hold_within(limits::HANDSHAKES_MAX, 1);
        let (Some(_counted), Some(shaking)) = (counted, shaking) else {
            self.counters.connections_over_limit.increment();
            incoming.refuse();
            return;
        };

        let heard = tokio::time::Instant::now();
        let address = incoming.remote_address();
        let Some(quic) = self.shake_hands(incoming, address).await else { return };
        drop(shaking);

        let established = match Established::accepted(quic, heard) {
            Ok(established) => established,
            Err(error) => return self.refusals.note(address, HandshakeFailure::Role, &error.to_string()),
        };
        self.counters.handshakes_ok.increment();
        tracing::debug!(peer = %established.peer.label(), "connected");

        let scope = site.env.child();
        let _offered = Duplex::of(&established, &scope).and_then(|duplex| self.offers.make(duplex));
        drop(expected);
        Serving::new(established, scope, handler, site).run().await;
    }

    async fn shake_hands(&self, incoming: quinn::Incoming, address: SocketAddr) -> Option<quinn::Connection> {
        let result = tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, incoming).await;
        match result.unwrap_or(Err(ConnectionError::TimedOut)) {
            Ok(quic) => Some(quic),
            Err(error) => {
                self.refusals.note(address, handshake_failure(&error), &describe(&error));
                None
            }
        }
    }
}

/// Deduplicates log messages about rejected peers. A rejected peer retries every few seconds, so each combination of
/// address and reason is logged only once.
struct Refusals {
    logged: Mutex<BTreeSet<(IpAddr, HandshakeFailure)>>,
    counters: Arc<NetCounters>,
}

impl Refusals {
    fn new(counters: Arc<NetCounters>) -> Self {
        Self { logged: Mutex::default(), counters }
    }

    fn note(&self, address: SocketAddr, kind: HandshakeFailure, reason: &str) {
        self.counters.handshake_failed(kind);
        // These failures come from a path that broke or has just recovered. They are not rejections.
        if matches!(kind, HandshakeFailure::Timeout | HandshakeFailure::Other) {
            tracing::debug!(%address, kind = kind.label(), reason, "a handshake came to nothing");
            return;
        }

        let mut logged = self.logged.lock();
        if logged.len() >= limits::LOGGED_REJECTIONS_MAX {
            logged.clear();
        }
        let is_new = logged.insert((address.ip(), kind));
        drop(logged);

        if is_new {
            self.counters.refusals_logged.increment();
            tracing::warn!(%address, kind = kind.label(), reason, "peer refused; further ones like this are only counted");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handshake_that_a_cut_broke_off_is_counted_and_no_refusal() {
        let refusals = Refusals::new(Arc::default());
        for kind in [HandshakeFailure::Timeout, HandshakeFailure::Other] {
            refusals.note("10.0.0.2:7400".parse().unwrap(), kind, "nothing came");
            assert_eq!(refusals.counters.handshakes_failed(kind), 1);
        }
        assert_eq!(refusals.counters.refusals_logged.get(), 0);
    }
}
