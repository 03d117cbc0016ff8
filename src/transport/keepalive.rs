//! Detects dead connections while requests are waiting on them.
//!
//! Idle connections cost almost nothing: they all send a keepalive at the same time, once every
//! [`limits::IDLE_KEEPALIVE_INTERVAL`]. That interval is too long to detect a dead peer while requests are pending or
//! the peer is suspect. One task per endpoint therefore monitors such connections more closely:
//!
//! 1. When a request starts or a peer is marked as suspect, the [`Wakeup`] is notified, which wakes the task.
//! 2. At each interval, the task sends a probe on every monitored connection. A probe is a datagram that QUIC
//!    acknowledges and the application never reads. A client skips the probe if it has just sent a request.
//! 3. If no packet at all arrives within the timeout, the task closes the connection.
//! 4. When no connection needs monitoring, the task sleeps until it is woken or the idle keepalives are due.
//!
//! Slow replies do not count as failures: a peer that acknowledges packets is alive.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use dynamomini_common::env::Env;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::limits;

/// The interface through which the keepalive task monitors a connection.
pub(crate) trait Monitored: Send + Sync {
    /// Returns whether any request is awaiting a reply.
    fn has_pending(&self) -> bool;
    /// Returns whether a client's request that is younger than `age_max` is awaiting a reply. The peer must acknowledge such a
    /// request, so it replaces a probe. That saves a node two packets per second for each busy watch. Nodes have few
    /// connections to each other, so they always probe, which bridges slightly longer outages.
    fn has_recent_client_request(&self, age_max: Duration) -> bool;
    /// Returns whether this side opened the connection. On an idle connection, only the side that opened it sends
    /// keepalives. That is enough to keep both ends open.
    fn is_initiator(&self) -> bool;
    /// Returns the number of packets received so far.
    fn packets_received(&self) -> u64;
    /// Returns the round-trip time, if this side has opened the connection on its own and the peer has not confirmed the
    /// handshake.
    fn unconfirmed_rtt(&self) -> Option<Duration>;
    /// Sends a probe that the peer must acknowledge.
    fn probe(&self);
    /// Closes the connection because nothing has been received for `silent_for`.
    fn close_silent(&self, silent_for: Duration);
}

/// Tracks how long one connection has been silent.
#[derive(Debug, Default)]
pub(crate) struct Silence(Mutex<SilenceState>);

#[derive(Debug, Default)]
struct SilenceState {
    /// The number of packets received so far, and the time at which the count was first seen to have that value. `None`
    /// while the connection is not monitored.
    since: Option<(u64, Instant)>,
    /// Whether the peer is suspect, which keeps the connection monitored even without pending requests.
    suspect: bool,
}

impl Silence {
    fn lock(&self) -> MutexGuard<'_, SilenceState> {
        self.0.lock()
    }

    /// Marks the peer as suspect and probes it immediately. The connection is closed if it does not respond in time.
    pub(crate) fn mark_suspect(&self, connection: &impl Monitored, now: Instant) {
        self.keep_monitoring(connection, now);
        connection.probe();
    }

    /// Keeps the connection monitored until another packet arrives, even if no request is pending. Any silence measured
    /// so far still counts.
    pub(crate) fn keep_monitoring(&self, connection: &impl Monitored, now: Instant) {
        let packets_received = connection.packets_received();
        let mut state = self.lock();
        state.suspect = true;
        state.since = state.since.filter(|(before, _)| *before == packets_received).or(Some((packets_received, now)));
    }

    /// Probes a monitored connection, or closes it if it has been silent for `idle_timeout`. Returns whether the
    /// connection needed monitoring.
    fn check(&self, connection: &impl Monitored, now: Instant, interval: Duration, idle_timeout: Duration) -> bool {
        let mut state = self.lock();
        if !state.suspect && !connection.has_pending() {
            state.since = None;
            return false;
        }

        let packets_received = connection.packets_received();
        let silent_for = match state.since {
            Some((before, since)) if before == packets_received => now.saturating_duration_since(since),
            since => {
                if since.is_some() {
                    state.suspect = false;
                }
                state.since = Some((packets_received, now));
                Duration::ZERO
            }
        };
        drop(state);

        // The last packet of the handshake has probably been lost. If an earlier loss has inflated the round-trip time, a
        // new connection is much quicker than the retransmission.
        let is_stalled = || connection.unconfirmed_rtt().is_some_and(|rtt| silent_for > rtt + rtt / 2);
        if silent_for >= idle_timeout || !silent_for.is_zero() && is_stalled() {
            connection.close_silent(silent_for);
        } else if !silent_for.is_zero() || !connection.has_recent_client_request(interval) {
            connection.probe();
        }
        true
    }
}

/// Wakes the keepalive task. Callers notify it after they start a request or mark a peer as suspect.
#[derive(Debug, Default)]
pub(crate) struct Wakeup {
    /// Whether the keepalive task wants to be woken. The task sets this before each scan of the connections. The first
    /// call to `notify` clears it, so that further calls can return without waking the task again.
    armed: AtomicBool,
    notify: Notify,
}

impl Wakeup {
    /// Wakes the keepalive task. Repeated calls between two scans cost only an atomic load.
    pub(crate) fn notify(&self) {
        if self.armed.load(Ordering::SeqCst) && self.armed.swap(false, Ordering::SeqCst) {
            self.notify.notify_one();
        }
    }
}

/// The monitored connections of one endpoint.
pub(crate) struct Keepalive<C> {
    connections: Mutex<Vec<Weak<C>>>,
    wakeup: Arc<Wakeup>,
}

impl<C> Default for Keepalive<C> {
    fn default() -> Self {
        Self { connections: Mutex::default(), wakeup: Arc::default() }
    }
}

impl<C> Drop for Keepalive<C> {
    fn drop(&mut self) {
        self.wakeup.notify();
    }
}

impl<C: Monitored + AsRef<Silence> + 'static> Keepalive<C> {
    fn lock(&self) -> MutexGuard<'_, Vec<Weak<C>>> {
        self.connections.lock()
    }

    /// Returns the `Wakeup` through which connections wake the keepalive task.
    pub(crate) fn wakeup(&self) -> &Arc<Wakeup> {
        &self.wakeup
    }

    /// Monitors a connection until it is dropped.
    pub(crate) fn add(&self, connection: &Arc<C>) {
        let mut connections = self.lock();
        connections.retain(|known| known.strong_count() > 0);
        connections.push(Arc::downgrade(connection));
    }

    /// Runs the keepalive task until the endpoint is dropped or `env` stops. Scans the connections every `interval`
    /// while any of them needs monitoring.
    pub(crate) async fn run(self: Arc<Self>, interval: Duration, idle_timeout: Duration, env: Env) {
        let keepalive = Arc::downgrade(&self);
        let wakeup = self.wakeup.clone();
        drop(self);
        let mut keepalive_at = env.next_tick(limits::IDLE_KEEPALIVE_INTERVAL);

        loop {
            let Some(strong) = keepalive.upgrade() else { return };
            let keepalive_due = Instant::now() >= keepalive_at;
            if keepalive_due {
                keepalive_at = env.next_tick(limits::IDLE_KEEPALIVE_INTERVAL);
            }

            // Arm the wakeup before scanning. If a request starts too late for the scan to see it, the request then
            // wakes the task.
            wakeup.armed.store(true, Ordering::SeqCst);
            let monitored = strong.check(keepalive_due, interval, idle_timeout);
            drop(strong);

            let wait = async {
                if !monitored {
                    tokio::select! {
                        biased;
                        () = wakeup.notify.notified() => {}
                        () = sleep_until(keepalive_at) => {}
                    }
                }
                env.tick(interval).await;
            };

            tokio::select! {
                biased;
                () = env.stopped() => return,
                () = wait => {}
            }
        }
    }

    /// Checks each connection once. If `keepalive_due` is set, also sends keepalives on the idle connections that this
    /// side opened. Returns whether any connection needed monitoring.
    fn check(&self, keepalive_due: bool, interval: Duration, idle_timeout: Duration) -> bool {
        let connections: Vec<Arc<C>> = self.lock().iter().filter_map(Weak::upgrade).collect();
        let now = Instant::now();
        let mut any_monitored = false;

        for connection in connections {
            let monitored = connection.as_ref().as_ref().check(&*connection, now, interval, idle_timeout);
            any_monitored |= monitored;
            if keepalive_due && !monitored && connection.is_initiator() {
                connection.probe();
            }
        }
        any_monitored
    }
}

/// Returns the scan interval for the given keepalive interval and timeout.
pub(crate) fn scan_interval(keep_alive: Duration, idle_timeout: Duration) -> Duration {
    keep_alive.min(idle_timeout / 3).max(limits::KEEPALIVE_PAUSE_MIN)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[derive(Default)]
    struct Fake {
        has_pending: AtomicBool,
        has_recent_client_request: bool,
        unconfirmed_rtt: Option<Duration>,
        packets_received: AtomicU64,
        probes: AtomicU64,
        ended: AtomicBool,
        silence: Silence,
    }

    impl Monitored for Fake {
        fn has_pending(&self) -> bool {
            self.has_pending.load(Ordering::Relaxed)
        }
        fn has_recent_client_request(&self, _: Duration) -> bool {
            self.has_recent_client_request
        }
        fn is_initiator(&self) -> bool {
            true
        }
        fn packets_received(&self) -> u64 {
            self.packets_received.load(Ordering::Relaxed)
        }
        fn unconfirmed_rtt(&self) -> Option<Duration> {
            self.unconfirmed_rtt
        }
        fn probe(&self) {
            self.probes.fetch_add(1, Ordering::Relaxed);
        }
        fn close_silent(&self, _: Duration) {
            self.ended.store(true, Ordering::Relaxed);
        }
    }

    impl AsRef<Silence> for Fake {
        fn as_ref(&self) -> &Silence {
            &self.silence
        }
    }

    impl Fake {
        /// Runs a check `seconds` after `start`. Returns the number of probes so far, and whether the connection was
        /// closed.
        fn check_after(&self, start: Instant, seconds: u64) -> (u64, bool) {
            let now = start + Duration::from_secs(seconds);
            self.silence.check(self, now, Duration::from_secs(1), Duration::from_secs(3));
            (self.probes.load(Ordering::Relaxed), self.ended.load(Ordering::Relaxed))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connection_with_pending_request_is_closed() {
        let fake = Fake::default();
        let start = Instant::now();
        assert_eq!(fake.check_after(start, 100), (0, false));
        fake.has_pending.store(true, Ordering::Relaxed);
        assert_eq!(
            [101, 102, 103].map(|seconds| fake.check_after(start, seconds)),
            [(1, false), (2, false), (3, false)]
        );
        fake.packets_received.store(7, Ordering::Relaxed);
        assert_eq!([104, 106].map(|seconds| fake.check_after(start, seconds)), [(4, false), (5, false)]);
        assert_eq!(fake.check_after(start, 107), (5, true));
    }

    #[tokio::test(start_paused = true)]
    async fn busy_client_probes_only_while_the_peer_is_silent() {
        let fake = Fake { has_recent_client_request: true, ..Fake::default() };
        let start = Instant::now();
        fake.has_pending.store(true, Ordering::Relaxed);
        for seconds in 0..=10 {
            fake.packets_received.fetch_add(1, Ordering::Relaxed);
            assert_eq!(fake.check_after(start, seconds), (0, false));
        }
        assert_eq!([11, 12, 13].map(|seconds| fake.check_after(start, seconds)), [(1, false), (2, false), (2, true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_handshake_is_closed_sooner() {
        let fake = Fake { unconfirmed_rtt: Some(Duration::from_millis(300)), ..Fake::default() };
        let start = Instant::now();
        fake.has_pending.store(true, Ordering::Relaxed);
        assert_eq!([0, 1].map(|seconds| fake.check_after(start, seconds)), [(1, false), (1, true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn task_sleeps_until_woken_or_keepalive_is_due() {
        let env = Env::real();
        let fake = Arc::new(Fake::default());
        let keepalive = Arc::new(Keepalive::default());
        keepalive.add(&fake);
        env.spawn("keepalive", keepalive.clone().run(Duration::from_secs(1), Duration::from_secs(3), env.clone()));
        let probes = || fake.probes.load(Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(20)).await;
        fake.has_pending.store(true, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(probes(), 0, "the task sent probes without being woken");
        keepalive.wakeup().notify();
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(probes() > 1 && fake.ended.load(Ordering::Relaxed), "probed {} times", probes());
        fake.has_pending.store(false, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(5)).await;
        let before = probes();
        tokio::time::sleep(limits::IDLE_KEEPALIVE_INTERVAL).await;
        assert_eq!(probes(), before + 1, "exactly one keepalive is due per idle keepalive interval");
        drop(keepalive);
        assert_eq!(env.shutdown(Duration::from_secs(1)).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_time_is_not_counted_as_silence() {
        let fake = Fake::default();
        let start = Instant::now();
        fake.has_pending.store(true, Ordering::Relaxed);
        fake.check_after(start, 0);
        fake.has_pending.store(false, Ordering::Relaxed);
        fake.check_after(start, 2);
        fake.has_pending.store(true, Ordering::Relaxed);
        assert_eq!(fake.check_after(start, 60), (2, false), "idle time does not count as silence");
    }

    #[tokio::test(start_paused = true)]
    async fn earlier_packets_do_not_clear_suspicion() {
        let fake = Fake::default();
        let start = Instant::now();
        fake.has_pending.store(true, Ordering::Relaxed);
        fake.check_after(start, 0);
        fake.packets_received.store(7, Ordering::Relaxed);
        fake.has_pending.store(false, Ordering::Relaxed);
        fake.silence.keep_monitoring(&fake, start);
        assert_eq!([1, 3].map(|seconds| fake.check_after(start, seconds).1), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn suspicion_ends_with_a_packet_or_a_close() {
        let fake = Fake::default();
        let start = Instant::now();
        fake.silence.mark_suspect(&fake, start);
        assert_eq!(fake.probes.load(Ordering::Relaxed), 1);
        fake.packets_received.store(1, Ordering::Relaxed);
        fake.check_after(start, 1);
        let probes = fake.check_after(start, 2).0;
        assert_eq!(fake.check_after(start, 50), (probes, false), "the peer is no longer suspect");
        fake.silence.mark_suspect(&fake, start + Duration::from_secs(60));
        assert!(fake.check_after(start, 63).1);
    }
}
