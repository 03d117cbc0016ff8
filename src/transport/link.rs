//! A connection to one peer that is opened on first use and reopened whenever it is lost.
//!
//! A link starts in the state `Idle`. The first request moves it to `Connecting`. It then becomes `Up` if the
//! connection attempt succeeds, and `Down` if the attempt fails. When a working connection is lost, the link returns to
//! `Connecting` immediately. While the link is `Down`, it keeps trying to connect with exponential backoff, and
//! requests fail immediately instead of waiting for their deadlines.
//!
//! A link never retries a request, because only the caller knows whether a retry is safe.
//!
//! Two lost packets can stall a handshake. A client therefore starts a second one after a second, and replaces a
//! connection whose peer stays silent instead of confirming the handshake.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use dynamomini_common::env::{Backoff, Env};
use dynamomini_common::limits;
use dynamomini_model::connect_failure::ConnectFailureCause;
use dynamomini_model::types::NodeName;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use crate::connection::Connection;
use crate::duplex::Offer;
use crate::endpoint::{Endpoint, Expect};
use crate::error::NetError;
use crate::loss::PathReport;

const LOG_TARGET: &str = "dynamomini::net::link";

/// Factor by which the reconnect backoff is multiplied while the peer is known to be down.
const DOWN_BACKOFF_FACTOR: u32 = 60;
/// How long the old connection stays open after the link has opened a new connection with a renewed certificate. Within
/// this time, the peer either moves its requests to the new connection or rejects the new certificate.
const HANDOVER_PERIOD: Duration = Duration::from_secs(1);
/// The time after which a client starts a second handshake. Two lost packets can stall a QUIC handshake for seconds: the
/// first loss inflates the round-trip estimate, and the server may not send more until the client retransmits. Nodes
/// need no second handshake, because both sides connect.
const HANDSHAKE_HEDGE_DELAY: Duration = Duration::from_secs(1);

/// Connection settings of a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkSettings {
    /// Number of lanes (streams for small requests) per connection. A single lane is cheapest; with more, a lost packet
    /// delays fewer requests. 0 selects one lane on low-latency paths and several on high-latency paths.
    pub lanes: usize,
    /// Timeout for one connection attempt, including name resolution.
    pub connect_timeout: Duration,
    /// Upper bound of the backoff after the first failed attempt.
    pub backoff_min: Duration,
    /// Upper bound of the backoff after many failed attempts.
    pub backoff_max: Duration,
}

impl Default for LinkSettings {
    fn default() -> Self {
        Self {
            lanes: 0,
            connect_timeout: Duration::from_secs(3),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(5),
        }
    }
}

/// The connection state of a link.
#[derive(Debug, Clone)]
pub enum LinkState {
    /// The link has not been used yet.
    Idle,
    /// The link is making its first connection attempt, or its first attempt since the connection was lost. Requests
    /// wait for the result.
    Connecting,
    /// The link is connected.
    Up,
    /// Requests fail immediately while the link keeps reconnecting in the background.
    Down {
        /// Time at which the link went down.
        since: Instant,
        /// Error of the most recent attempt.
        error: NetError,
    },
}

#[derive(Debug, Clone, Default)]
enum Phase {
    #[default]
    Idle,
    Connecting,
    Up(Connection),
    Down {
        since: Instant,
        error: NetError,
    },
}

/// A persistent link to one peer. Clones share the link, which stops when the last clone is dropped.
#[derive(Clone)]
pub struct Link(Arc<LinkHandle>);

struct LinkHandle {
    core: Arc<LinkCore>,
    started: AtomicBool,
    scope: Env,
}

impl Drop for LinkHandle {
    fn drop(&mut self) {
        self.scope.stop();
    }
}

struct LinkCore {
    endpoint: Endpoint,
    expect: Expect,
    /// Receives the connections that the peer opens to this node. The link can use one of them instead of opening its
    /// own. `None` unless this is a duplex link.
    offer: Option<Arc<Offer>>,
    settings: LinkSettings,
    addresses: Mutex<Vec<String>>,
    /// See [`Link::set_fallback_address`].
    fallback_address: Mutex<Option<SocketAddr>>,
    phase: PhaseCell,
    retry: Notify,
    addresses_changed: Notify,
    /// Whether the peer is known to be down. See `Link::set_peer_down`.
    peer_down: AtomicBool,
    /// Whether the peer has reported this process's certificate as revoked, and has not answered any request since that
    /// report.
    revocation_reported: AtomicBool,
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Link").field("expect", &self.0.core.expect).field("state", &self.state()).finish()
    }
}

impl Link {
    /// Creates a link to the expected peer without connecting yet. The addresses are `IP:PORT` or `HOST:PORT`; up to
    /// [`limits::ADDRESSES_MAX`] of them are tried, in order.
    pub fn new(endpoint: &Endpoint, expect: Expect, addresses: Vec<String>, settings: LinkSettings, env: &Env) -> Self {
        Self::build(endpoint, (expect, None), addresses, settings, env)
    }

    /// Creates a link from one node to another. When possible, it shares one connection with the other node's link in
    /// the opposite direction. `Endpoint::serve` must have been called on `endpoint`.
    pub fn duplex(
        endpoint: &Endpoint,
        to: NodeName,
        addresses: Vec<String>,
        settings: LinkSettings,
        env: &Env,
    ) -> Self {
        let offer = endpoint.offers().slot(&to);
        Self::build(endpoint, (Expect::Node(to), Some(offer)), addresses, settings, env)
    }

    fn build(
        endpoint: &Endpoint,
        (expect, offer): (Expect, Option<Arc<Offer>>),
        addresses: Vec<String>,
        settings: LinkSettings,
        env: &Env,
    ) -> Self {
        let core = LinkCore {
            endpoint: endpoint.clone(),
            expect,
            offer,
            settings,
            addresses: Mutex::new(addresses),
            fallback_address: Mutex::default(),
            phase: PhaseCell::default(),
            retry: Notify::new(),
            addresses_changed: Notify::new(),
            peer_down: AtomicBool::new(false),
            revocation_reported: AtomicBool::new(false),
        };
        Self(Arc::new(LinkHandle { core: Arc::new(core), started: AtomicBool::new(false), scope: env.child() }))
    }

    /// Sends a request and waits for the reply, connecting first if necessary. See [`Connection::request`].
    ///
    /// # Errors
    /// See [`NetError`]. While the link is down, returns the last connection error immediately.
    pub async fn request(&self, timeout: Duration, encode: impl FnOnce(&mut BytesMut)) -> Result<Bytes, NetError> {
        self.request_until(Instant::now() + timeout.min(limits::DEADLINE_MAX), encode).await
    }

    /// Like [`Link::request`], with an absolute deadline at most [`limits::DEADLINE_MAX`] from now.
    ///
    /// # Errors
    /// See [`Link::request`].
    pub async fn request_until(
        &self,
        deadline: Instant,
        encode: impl FnOnce(&mut BytesMut),
    ) -> Result<Bytes, NetError> {
        self.connection(deadline).await?.request_until(deadline, encode).await
    }

    /// Like [`Link::connection`], but fails with `Refused` if the peer supports only older protocol versions.
    pub async fn connection_with_protocol(&self, protocol: u8, deadline: Instant) -> Result<Connection, NetError> {
        let connection = self.connection(deadline).await?;
        let negotiated = connection.peer().protocol();
        if negotiated < protocol {
            let reason =
                format!("the node supports protocol {negotiated}, but this request needs {protocol}; upgrade it");
            return Err(NetError::refused(&self.0.core.label(), reason, ConnectFailureCause::OldRelease));
        }

        Ok(connection)
    }

    /// Like [`Link::request`], for a body that is already encoded. A large body is not copied.
    ///
    /// # Errors
    /// See [`Link::request`].
    pub async fn request_bytes(&self, timeout: Duration, body: Bytes) -> Result<Bytes, NetError> {
        let deadline = Instant::now() + timeout.min(limits::DEADLINE_MAX);
        let connection = self.connection(deadline).await?;
        connection.request_bytes(deadline.saturating_duration_since(Instant::now()), body).await
    }

    /// Like [`Link::request_bytes`], but on a bulk stream, which has lower priority than other requests.
    ///
    /// # Errors
    /// See [`Link::request`].
    pub async fn request_in_bulk(&self, timeout: Duration, body: Bytes) -> Result<Bytes, NetError> {
        let deadline = Instant::now() + timeout.min(limits::DEADLINE_MAX);
        let connection = self.connection(deadline).await?;
        connection.request_in_bulk(deadline.saturating_duration_since(Instant::now()), body).await
    }

    /// Returns the current connection. Waits while the link is connecting, but fails immediately while it is down.
    ///
    /// # Errors
    /// `NotSent`, `Refused` or `Closed`.
    pub async fn connection(&self, deadline: Instant) -> Result<Connection, NetError> {
        if let Some(outcome) = self.0.core.phase.lock().outcome() {
            return outcome;
        }

        self.start();
        let outcome = Box::pin(timeout_at(deadline, self.0.core.phase.wait_for_outcome())).await;
        outcome.unwrap_or_else(|_| {
            Err(NetError::not_sent(&self.0.core.label(), "no connection was established before the deadline"))
        })
    }

    /// Starts connecting without waiting for the first request.
    pub fn start(&self) {
        if !self.0.started.swap(true, Ordering::Relaxed) {
            self.0.core.phase.set(Phase::Connecting);
            let core = self.0.core.clone();
            let scope = self.0.scope.clone();
            self.0.scope.spawn("net/link", async move { core.run(scope).await });
        }
    }

    /// Returns the current state.
    pub fn state(&self) -> LinkState {
        match &*self.0.core.phase.lock() {
            Phase::Idle => LinkState::Idle,
            Phase::Connecting => LinkState::Connecting,
            Phase::Up(_) => LinkState::Up,
            Phase::Down { since, error } => LinkState::Down { since: *since, error: error.clone() },
        }
    }

    /// Returns whether the state is [`LinkState::Up`].
    #[doc(hidden)]
    pub fn is_up(&self) -> bool {
        self.0.core.phase.is_up.load(Ordering::Acquire)
    }

    /// Returns whether the link is up and the peer has answered a request on the current connection. An answer proves
    /// that the peer accepts this process's certificate.
    pub fn is_accepted(&self) -> bool {
        matches!(&*self.0.core.phase.lock(), Phase::Up(connection) if connection.has_answered() && connection.end_error().is_none())
    }

    /// Returns whether the peer rejects this process's certificate as revoked.
    pub fn is_rejected_as_revoked(&self) -> bool {
        self.0.core.revocation_reported.load(Ordering::Relaxed) && !self.is_accepted()
    }

    /// Returns the round-trip time to the peer if the link is up.
    pub fn rtt(&self) -> Option<Duration> {
        match &*self.0.core.phase.lock() {
            Phase::Up(connection) => Some(connection.peer().rtt()),
            _ => None,
        }
    }

    /// Returns whether the link is up, and its packets wait for a core at either end.
    #[doc(hidden)]
    pub fn has_queueing_delay(&self) -> bool {
        match &*self.0.core.phase.lock() {
            Phase::Up(connection) => connection.peer().has_queueing_delay(),
            _ => false,
        }
    }

    /// Returns the congestion window in bytes if the link is up.
    pub fn window(&self) -> Option<usize> {
        match &*self.0.core.phase.lock() {
            Phase::Up(connection) => Some(connection.peer().window()),
            _ => None,
        }
    }

    /// Returns the connection's [activity](Connection::activity), or zero unless the link is up.
    pub fn activity(&self) -> u64 {
        match &*self.0.core.phase.lock() {
            Phase::Up(connection) => connection.activity(),
            _ => 0,
        }
    }

    /// Checks whether a large reply is arriving for a request that was sent at about this time.
    pub fn is_reply_arriving(&self, sent: Instant) -> bool {
        matches!(&*self.0.core.phase.lock(), Phase::Up(connection) if connection.is_reply_arriving(sent))
    }

    /// Returns the measurements of the path to the peer if the link is up.
    pub fn path(&self) -> Option<PathReport> {
        match &*self.0.core.phase.lock() {
            Phase::Up(connection) => Some(connection.peer().path()),
            _ => None,
        }
    }

    /// Returns whether the link is up and connected to `address`.
    pub fn is_at(&self, address: SocketAddr) -> bool {
        matches!(&*self.0.core.phase.lock(), Phase::Up(connection) if connection.peer().is_at(address))
    }

    /// Returns whether requests are currently distributed over several lanes, so that a lost packet delays few of them.
    pub fn uses_multiple_lanes(&self) -> bool {
        match &*self.0.core.phase.lock() {
            Phase::Up(connection) => connection.uses_multiple_lanes(),
            _ => false,
        }
    }

    /// Returns the negotiated protocol version if the link is up.
    pub fn protocol(&self) -> Option<u8> {
        match &*self.0.core.phase.lock() {
            Phase::Up(connection) => Some(connection.peer().protocol()),
            _ => None,
        }
    }

    /// Returns the number of requests awaiting a reply, excluding bulk requests.
    pub fn pending(&self) -> usize {
        match &*self.0.core.phase.lock() {
            Phase::Up(connection) => connection.pending(),
            _ => 0,
        }
    }

    /// Returns the connection's statistics if the link is up.
    pub fn stats(&self) -> Option<quinn::ConnectionStats> {
        match &*self.0.core.phase.lock() {
            Phase::Up(connection) => Some(connection.peer().stats()),
            _ => None,
        }
    }

    /// Returns the expected peer.
    pub fn expect(&self) -> &Expect {
        &self.0.core.expect
    }

    /// Returns the peer's configured addresses.
    pub fn addresses(&self) -> Vec<String> {
        self.0.core.addresses()
    }

    /// Replaces the peer's addresses. If the link is down, it retries immediately.
    ///
    /// An existing connection is replaced only once a connection to the new addresses is established. Requests already
    /// sent on the old connection still get their replies.
    pub fn set_addresses(&self, addresses: Vec<String>) {
        let mut current = self.0.core.addresses.lock();
        let is_new = *current != addresses;
        *current = addresses;
        drop(current);

        if is_new {
            self.0.core.addresses_changed.notify_one();
            self.retry_now();
        }
    }

    /// Sets an address that is tried if all others fail. An existing connection is kept.
    pub fn set_fallback_address(&self, address: Option<SocketAddr>) {
        if std::mem::replace(&mut *self.0.core.fallback_address.lock(), address) != address {
            self.retry_now();
        }
    }

    /// Marks the peer as suspect and probes it. See [`Connection::mark_suspect`].
    pub fn mark_suspect(&self) {
        let connection = match &*self.0.core.phase.lock() {
            Phase::Up(connection) => connection.clone(),
            Phase::Idle | Phase::Connecting | Phase::Down { .. } => return,
        };
        connection.mark_suspect();
    }

    /// Sets whether the peer is known to be down. While the peer is down, the link tries to connect much less often,
    /// because each attempt costs several large packets. The caller must call [`Link::retry_now`] when the peer comes
    /// back.
    pub fn set_peer_down(&self, peer_down: bool) {
        self.0.core.peer_down.store(peer_down, Ordering::Relaxed);
    }

    /// Ends the current backoff wait, so that the link tries to connect immediately. Call this when the peer is known
    /// to be reachable again.
    pub fn retry_now(&self) {
        self.0.core.retry.notify_one();
    }
}

/// The current phase of a link, with change notification. Tokio's watch channel wakes receivers in random order; this
/// type wakes them in FIFO order, which keeps simulations deterministic.
#[derive(Default)]
struct PhaseCell {
    phase: Mutex<Phase>,
    /// Whether `phase` is `Up`. Every request checks that for each replica.
    is_up: AtomicBool,
    changed: Notify,
}

impl PhaseCell {
    fn lock(&self) -> MutexGuard<'_, Phase> {
        self.phase.lock()
    }

    fn set(&self, phase: Phase) {
        let mut current = self.lock();
        self.is_up.store(matches!(phase, Phase::Up(_)), Ordering::Release);
        *current = phase;
        drop(current);
        self.changed.notify_waiters();
    }

    /// Waits until the link is up or down, and returns the connection or the error.
    async fn wait_for_outcome(&self) -> Result<Connection, NetError> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before reading the phase, so that no change is missed.
            changed.as_mut().enable();

            let outcome = self.lock().outcome();
            match outcome {
                Some(outcome) => return outcome,
                None => changed.await,
            }
        }
    }
}

impl Phase {
    /// Returns the connection or error for a request in this phase, or `None` if the request should wait.
    fn outcome(&self) -> Option<Result<Connection, NetError>> {
        match self {
            Self::Up(connection) => Some(Ok(connection.clone())),
            Self::Down { error, .. } => Some(Err(error.clone())),
            Self::Idle | Self::Connecting => None,
        }
    }
}

impl LinkCore {
    fn label(&self) -> String {
        match &self.expect {
            Expect::Node(name) => format!("node {name}"),
            Expect::AnyNode => format!("node at {}", self.addresses().join(", ")),
        }
    }

    fn addresses(&self) -> Vec<String> {
        self.addresses.lock().clone()
    }

    /// Keeps the link connected until it is dropped or its scope stops.
    async fn run(&self, scope: Env) {
        scope.until_stopped(self.reconnect_forever(&scope)).await;
        self.phase.set(Phase::Down { since: Instant::now(), error: NetError::Closed });
    }

    async fn reconnect_forever(&self, scope: &Env) {
        let mut backoff = Backoff::new(self.settings.backoff_min, self.settings.backoff_max);
        let mut rng = scope.rng("net/link");
        let mut down_since = None;
        let mut connections: u64 = 0;

        loop {
            let addresses_in_use = self.addresses();
            let material = self.endpoint.trust().material();
            let certificate = material.certificate().fingerprint;
            let error = match self.try_connect().await {
                Ok(connection) => {
                    down_since = None;
                    connections += 1;
                    if connections > 1 {
                        self.endpoint.counters().reconnects.increment();
                    }

                    scope.record_activity();
                    let (connection, error) = self.run_connected(connection, addresses_in_use, certificate).await;
                    self.record_revocation_report(&connection);
                    scope.record_activity();
                    tracing::debug!(target: LOG_TARGET, peer = %self.label(), %error, "link lost");
                    let is_replaced =
                        self.offer.as_ref().is_some_and(|offer| offer.is_open_from(connection.peer().address()));
                    if connection.has_answered() || is_replaced {
                        // Reconnect without backoff in two cases. If the connection used to work, the peer has probably
                        // restarted or the network failed briefly. If the peer has offered a replacement connection,
                        // that connection is ready for use.
                        backoff.reset();
                        self.phase.set(Phase::Connecting);
                        continue;
                    }
                    error
                }
                Err(error) => error,
            };

            let since = *down_since.get_or_insert_with(Instant::now);
            self.phase.set(Phase::Down { since, error: error.before_sending() });
            let wait =
                backoff.next(&mut rng) * if self.peer_down.load(Ordering::Relaxed) { DOWN_BACKOFF_FACTOR } else { 1 };

            tokio::select! {
                biased;
                () = self.retry.notified() => backoff.reset(),
                // New certificates, CAs or CRLs may have removed the cause of a rejection.
                () = self.endpoint.trust().wait_until(|trust| !Arc::ptr_eq(&trust.material(), &material)) => {
                    if self.endpoint.certificate().fingerprint != certificate {
                        self.revocation_reported.store(false, Ordering::Relaxed);
                    }
                    backoff.reset();
                }
                () = self.offered() => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Records whether the peer has closed a connection because this process's certificate is revoked.
    fn record_revocation_report(&self, closed: &Connection) {
        if closed.peer().has_reported_revocation() {
            self.revocation_reported.store(true, Ordering::Relaxed);
            self.endpoint.revocation_reported().notify_one();
        } else if closed.has_answered() {
            self.revocation_reported.store(false, Ordering::Relaxed);
        }
    }

    /// Keeps the link up until its connection is lost, and returns the lost connection together with the error.
    ///
    /// Until then, this method switches to a new connection, without interrupting requests, in three cases: the peer's
    /// addresses change, the local certificate is renewed, or the peer opens a connection that both sides can share.
    /// `certificate` is the fingerprint of the local certificate with which `connection` was opened.
    async fn run_connected(
        &self,
        mut connection: Connection,
        mut addresses_in_use: Vec<String>,
        mut certificate: [u8; 32],
    ) -> (Connection, NetError) {
        // After a certificate renewal, this keeps the old connection open for `HANDOVER_PERIOD`.
        let mut replaced: Option<Connection> = None;
        loop {
            self.phase.set(Phase::Up(connection.clone()));
            tokio::select! {
                biased;
                error = connection.closed() => {
                    // If the peer does not trust the renewed certificate yet, the old connection still works.
                    match replaced.take().filter(|old| old.end_error().is_none()) {
                        Some(old) => connection = old,
                        None => return (connection, error),
                    }
                    continue;
                }
                () = self.offered() => {
                    let chosen = self.choose_connection(connection.clone());
                    if chosen.peer().certificate() != connection.peer().certificate() {
                        replaced = Some(connection);
                    }
                    connection = chosen;
                    continue;
                }
                // Reconnect with the renewed certificate. If the link stayed on the old connection, the peer would
                // close it when the old certificate expires, and the requests in flight would fail.
                () = self.endpoint.certificate_replaced(certificate) => {
                    certificate = self.endpoint.certificate().fingerprint;
                    match self.try_connect().await {
                        Ok(fresh) => replaced = Some(std::mem::replace(&mut connection, fresh)),
                        Err(error) => tracing::debug!(
                            target: LOG_TARGET, peer = %self.label(), %error,
                            "failed to connect with the renewed certificate; keeping the old connection"
                        ),
                    }
                    continue;
                }
                () = tokio::time::sleep(HANDOVER_PERIOD), if replaced.is_some() => {
                    replaced = None;
                    continue;
                }
                () = self.addresses_changed.notified() => {}
            }

            let addresses = self.addresses();
            if addresses == addresses_in_use {
                continue;
            }

            // If the new addresses cannot be reached, keep the old connection. The link tries the new addresses again
            // when the old connection ends.
            match self.try_connect().await {
                Ok(fresh) => (connection, addresses_in_use) = (fresh, addresses),
                Err(error) => {
                    tracing::debug!(
                        target: LOG_TARGET, peer = %self.label(), %error,
                        "failed to connect to the peer's new address; keeping the old connection"
                    )
                }
            }
        }
    }

    /// Waits until the peer opens a connection that both sides can share.
    async fn offered(&self) {
        match &self.offer {
            Some(offer) => offer.wait_for_offer().await,
            None => std::future::pending().await,
        }
    }

    /// Returns a connection that the peer has opened from the address `from`, set up for sending this link's requests.
    /// Returns `None` if the peer has opened no such connection.
    fn take_offer(&self, from: SocketAddr) -> Option<Connection> {
        let duplex = self.offer.as_ref()?.take(from)?;
        let connection = self.endpoint.open_requester(duplex.established, Some(duplex.serving), self.settings.lanes);
        // The peer may have exited since it opened the connection, so probe it.
        connection.mark_suspect();
        Some(connection)
    }

    /// Chooses between the current connection and a connection that the peer has just opened and offered. The offered
    /// connection is used, except in these cases:
    ///
    /// - The current connection is duplex, this node's name sorts before the peer's, and the peer has not renewed its
    ///   certificate.
    /// - The offered connection is already closed or comes from another address.
    fn choose_connection(&self, current: Connection) -> Connection {
        let is_first = self.endpoint.certificate().identity.name() < current.peer().identity().name();
        let is_renewed =
            self.offer.as_ref().is_some_and(|offer| offer.has_other_certificate(current.peer().certificate()));
        let offered_connection = if is_first && current.peer().is_duplex() && !is_renewed {
            None
        } else {
            self.take_offer(current.peer().address())
        };

        offered_connection.unwrap_or_else(|| {
            // A peer opens a new connection either because both sides connected simultaneously, or because the peer has
            // lost the current connection. Probe the current connection to detect the second case.
            current.mark_suspect();
            current
        })
    }

    /// Returns a connection to `address`. A duplex link prefers a connection that the peer has opened or is opening.
    async fn connect(&self, address: SocketAddr) -> Result<Connection, NetError> {
        let Self { endpoint, expect, settings, .. } = self;
        if self.offer.is_none() {
            let second = async {
                tokio::time::sleep(HANDSHAKE_HEDGE_DELAY).await;
                Box::pin(endpoint.connect(address, expect, settings.lanes)).await
            };
            return tokio::select! {
                biased;
                result = endpoint.connect(address, expect, settings.lanes) => result,
                Ok(connection) = second => Ok(connection),
            };
        }

        endpoint.offers().wait_for_handshake(address).await;
        let mut outgoing = std::pin::pin!(endpoint.handshake_duplex(address, expect));
        loop {
            if let Some(connection) = self.take_offer(address) {
                return Ok(connection);
            }
            // If both are ready, prefer the outgoing connection to the offered connection: once the outgoing handshake
            // is complete, the peer may already be sending requests on that connection.
            tokio::select! {
                biased;
                established = &mut outgoing => return endpoint.complete(established?, settings.lanes).await,
                () = self.offered() => {}
            }
        }
    }

    /// Tries each address once and returns the first connection that succeeds.
    async fn try_connect(&self) -> Result<Connection, NetError> {
        let deadline = Instant::now() + self.settings.connect_timeout;
        let mut failure = NetError::not_sent(&self.label(), "no address is configured");
        let addresses = self.addresses();
        let mut fallback = *self.fallback_address.lock();

        for (tried, address) in addresses.iter().take(limits::ADDRESSES_MAX).enumerate() {
            // Divide the remaining time evenly, so that an unresponsive address cannot use up the time of the later
            // addresses.
            let now = Instant::now();
            let untried = u32::try_from(addresses.len().min(limits::ADDRESSES_MAX) - tried).unwrap_or(u32::MAX);
            let deadline = now + deadline.saturating_duration_since(now) / untried;
            let resolved = match timeout_at(deadline, resolve(address)).await {
                Ok(Ok(resolved)) => resolved,
                Ok(Err(error)) => {
                    failure = NetError::not_sent(&self.label(), format!("address {address}: {error}"));
                    continue;
                }
                Err(_) => {
                    failure = NetError::not_sent(&self.label(), format!("resolving {address} timed out"));
                    continue;
                }
            };

            let remaining = deadline.saturating_duration_since(Instant::now());
            let attempt_timeout = remaining / u32::try_from(resolved.len().max(1)).unwrap_or(u32::MAX);
            for address in resolved {
                fallback = fallback.filter(|fallback| *fallback != address);
                failure = match timeout(attempt_timeout, self.connect(address)).await {
                    Ok(Ok(connection)) => return Ok(connection),
                    Ok(Err(error)) => error,
                    Err(_) => NetError::not_sent(&self.label(), format!("no response from {address}")),
                };
            }
        }

        // If the fallback fails too, the operator needs to know why the configured address fails.
        if let Some(address) = fallback
            && let Ok(Ok(connection)) = timeout(self.settings.connect_timeout, self.connect(address)).await
        {
            return Ok(connection);
        }
        Err(failure)
    }
}

/// Resolves `IP:PORT` or `HOST:PORT` to at most [`limits::ADDRESSES_MAX`] socket addresses.
///
/// # Errors
/// Fails if the name cannot be resolved.
pub async fn resolve(address: &str) -> std::io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    Ok(tokio::net::lookup_host(address).await?.take(limits::ADDRESSES_MAX).collect())
}
