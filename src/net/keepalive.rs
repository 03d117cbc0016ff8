//! Detects dead connections while requests are waiting on them.
//!
//! Idle connections cost almost nothing: they all send a keepalive at the same time, once every
//! [`limits::IDLE_KEEPALIVE_INTERVAL`]. That is too slow for a connection with pending requests or a suspect peer, so one task
//! per endpoint monitors such connections:
//!
//! 1. Starting a request or suspecting a peer notifies the [`Wakeup`], which wakes the task.
//! 2. At each interval, the task sends a probe on every monitored connection. A probe is a datagram that QUIC
//!    acknowledges and the application never reads.
//! 3. If no packet at all arrives within the timeout, the task closes the connection.
//! 4. When no connection needs monitoring, the task sleeps until it is woken or the idle keepalives are due.
//!
//! Slow replies do not count as failures: a peer that acknowledges packets is alive.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::common::env::Env;
use crate::common::limits;

/// The interface through which the keepalive task monitors a connection.
pub(crate) trait Watched: Send + Sync {
    /// Returns whether any request is awaiting a reply.
    fn awaits(&self) -> bool;
    /// Returns whether this side opened the connection. The opener's keepalives keep it open for both sides.
    fn is_own(&self) -> bool;
    /// Returns the number of packets received so far.
    fn heard(&self) -> u64;
    /// Sends a probe that the peer must acknowledge.
    fn call(&self);
    /// Closes the connection because nothing has been received for `silent`.
    fn give_up(&self, silent: Duration);
}

/// Tracks how long one connection has been silent.
#[derive(Debug, Default)]
pub(crate) struct Silence(Mutex<Silent>);

#[derive(Debug, Default)]
struct Silent {
    /// The last observed packet count and the time at which it was first seen. `None` while the connection is not
    /// monitored.
    since: Option<(u64, Instant)>,
    /// Whether the peer is suspect, which keeps the connection monitored even without pending requests.
    doubted: bool,
}

impl Silence {
    fn lock(&self) -> MutexGuard<'_, Silent> {
        // A panic cannot leave this state inconsistent, so poisoning is ignored.
        self.0.lock()
    }

    /// Marks the peer as suspect and probes it immediately. The connection is closed if it does not respond in time.
    pub(crate) fn doubt(&self, connection: &impl Watched, now: Instant) {
        self.keep_counting(connection, now);
        connection.call();
    }

    /// Keeps timing the silence until another packet arrives, even if no request is pending.
    pub(crate) fn keep_counting(&self, connection: &impl Watched, now: Instant) {
        let heard = connection.heard();
        let mut silent = self.lock();
        silent.doubted = true;
        silent.since = silent.since.filter(|(before, _)| *before == heard).or(Some((heard, now)));
    }

    /// Probes a monitored connection, or closes it if it has been silent for `patience`. Returns whether the connection
    /// needed monitoring.
    fn look(&self, connection: &impl Watched, now: Instant, patience: Duration) -> bool {
        let mut silent = self.lock();
        if !silent.doubted && !connection.awaits() {
            silent.since = None;
            return false;
        }

        let heard = connection.heard();
        let lasts = match silent.since {
            Some((before, since)) if before == heard => now.saturating_duration_since(since),
            since => {
                if since.is_some() {
                    silent.doubted = false;
                }
                silent.since = Some((heard, now));
                Duration::ZERO
            }
        };
        drop(silent);

        if lasts >= patience {
            connection.give_up(lasts);
        } else {
            connection.call();
        }
        true
    }
}

/// Wakes the keepalive task. Callers notify it after they start a request or mark a peer as suspect.
#[derive(Debug, Default)]
pub(crate) struct Wakeup {
    /// Set before each scan of the connections and cleared by the first notification, so that later ones are cheap.
    set: AtomicBool,
    rung: Notify,
}

impl Wakeup {
    /// Wakes the keepalive task. Repeated calls between two scans cost only an atomic load.
    pub(crate) fn notify(&self) {
        if self.set.load(Ordering::SeqCst) && self.set.swap(false, Ordering::SeqCst) {
            self.rung.notify_one();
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

impl<C: Watched + AsRef<Silence> + 'static> Keepalive<C> {
    fn lock(&self) -> MutexGuard<'_, Vec<Weak<C>>> {
        self.connections.lock()
    }

    /// Returns the wakeup that monitored connections must notify.
    pub(crate) fn wakeup(&self) -> &Arc<Wakeup> {
        &self.wakeup
    }

    /// Monitors a connection until it is dropped.
    pub(crate) fn add(&self, connection: &Arc<C>) {
        let mut all = self.lock();
        all.retain(|known| known.strong_count() > 0);
        all.push(Arc::downgrade(connection));
    }

    /// Runs the keepalive task until the endpoint is dropped or `env` stops. Scans the connections every `pause` while
    /// any of them needs monitoring.
    pub(crate) async fn keep(self: Arc<Self>, pause: Duration, patience: Duration, env: Env) {
        let keepalive = Arc::downgrade(&self);
        let wakeup = self.wakeup.clone();
        drop(self);
        let mut sign_at = env.next_tick(limits::IDLE_KEEPALIVE_INTERVAL);

        loop {
            let Some(here) = keepalive.upgrade() else { return };
            let signs = Instant::now() >= sign_at;
            if signs {
                sign_at = env.next_tick(limits::IDLE_KEEPALIVE_INTERVAL);
            }

            // Arm the wakeup before scanning, so that a request that the scan misses wakes the task.
            wakeup.set.store(true, Ordering::SeqCst);
            let watched = here.look(signs, patience);
            drop(here);

            let rest = async {
                if !watched {
                    tokio::select! {
                        biased;
                        () = wakeup.rung.notified() => {}
                        () = sleep_until(sign_at) => {}
                    }
                }
                env.tick(pause).await;
            };

            tokio::select! {
                biased;
                () = env.stopped() => return,
                () = rest => {}
            }
        }
    }

    /// Checks each connection once. If `signs` is set, also sends keepalives on the idle connections that this side
    /// opened. Returns whether any connection needed monitoring.
    fn look(&self, signs: bool, patience: Duration) -> bool {
        let all: Vec<Arc<C>> = self.lock().iter().filter_map(Weak::upgrade).collect();
        let now = Instant::now();
        let mut any = false;

        for connection in all {
            let watched = connection.as_ref().as_ref().look(&*connection, now, patience);
            any |= watched;
            if signs && !watched && connection.is_own() {
                connection.call();
            }
        }
        any
    }
}

/// Returns the scan interval for the given keepalive interval and timeout.
pub(crate) fn pause(keep_alive: Duration, patience: Duration) -> Duration {
    keep_alive.min(patience / 3).max(limits::KEEPALIVE_PAUSE_MIN)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[derive(Default)]
    struct Fake {
        awaits: AtomicBool,
        heard: AtomicU64,
        called: AtomicU64,
        ended: AtomicBool,
        silence: Silence,
    }

    impl Watched for Fake {
        fn awaits(&self) -> bool {
            self.awaits.load(Ordering::Relaxed)
        }
        fn is_own(&self) -> bool {
            true
        }
        fn heard(&self) -> u64 {
            self.heard.load(Ordering::Relaxed)
        }
        fn call(&self) {
            self.called.fetch_add(1, Ordering::Relaxed);
        }
        fn give_up(&self, _: Duration) {
            self.ended.store(true, Ordering::Relaxed);
        }
    }

    impl AsRef<Silence> for Fake {
        fn as_ref(&self) -> &Silence {
            &self.silence
        }
    }

    impl Fake {
        /// Runs a check `seconds` after `began`. Returns the number of probes so far, and whether the connection was
        /// closed.
        fn after(&self, began: Instant, seconds: u64) -> (u64, bool) {
            self.silence.look(self, began + Duration::from_secs(seconds), Duration::from_secs(3));
            (self.called.load(Ordering::Relaxed), self.ended.load(Ordering::Relaxed))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_connection_on_which_something_is_awaited_is_called_and_ended_when_nothing_comes() {
        let fake = Fake::default();
        let began = Instant::now();
        assert_eq!(fake.after(began, 100), (0, false));
        fake.awaits.store(true, Ordering::Relaxed);
        assert_eq!([101, 102, 103].map(|at| fake.after(began, at)), [(1, false), (2, false), (3, false)]);
        fake.heard.store(7, Ordering::Relaxed);
        assert_eq!([104, 106].map(|at| fake.after(began, at)), [(4, false), (5, false)]);
        assert_eq!(fake.after(began, 107), (5, true));
    }

    #[tokio::test(start_paused = true)]
    async fn the_keepalive_rests_until_the_bell_is_rung_or_signs_of_life_are_due() {
        let env = Env::real();
        let fake = Arc::new(Fake::default());
        let keepalive = Arc::new(Keepalive::default());
        keepalive.add(&fake);
        env.spawn("keepalive", keepalive.clone().keep(Duration::from_secs(1), Duration::from_secs(3), env.clone()));
        let called = || fake.called.load(Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(20)).await;
        fake.awaits.store(true, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(called(), 0, "it looks though nobody rang");
        keepalive.wakeup().notify();
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(called() > 1 && fake.ended.load(Ordering::Relaxed), "called {} times", called());
        fake.awaits.store(false, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(5)).await;
        let before = called();
        tokio::time::sleep(limits::IDLE_KEEPALIVE_INTERVAL).await;
        assert_eq!(called(), before + 1, "a sign of life is due once in that time");
        drop(keepalive);
        assert_eq!(env.shutdown(Duration::from_secs(1)).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_forgets_the_silence_before_it() {
        let fake = Fake::default();
        let began = Instant::now();
        fake.awaits.store(true, Ordering::Relaxed);
        fake.after(began, 0);
        fake.awaits.store(false, Ordering::Relaxed);
        fake.after(began, 2);
        fake.awaits.store(true, Ordering::Relaxed);
        assert_eq!(fake.after(began, 60), (2, false), "the rest between was nobody's fault");
    }

    #[tokio::test(start_paused = true)]
    async fn what_came_before_a_doubt_does_not_end_it() {
        let fake = Fake::default();
        let began = Instant::now();
        fake.awaits.store(true, Ordering::Relaxed);
        fake.after(began, 0);
        fake.heard.store(7, Ordering::Relaxed);
        fake.awaits.store(false, Ordering::Relaxed);
        fake.silence.keep_counting(&fake, began);
        assert_eq!([1, 3].map(|at| fake.after(began, at).1), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn doubt_calls_at_once_and_ends_with_a_sign_of_life_or_the_connection() {
        let fake = Fake::default();
        let began = Instant::now();
        fake.silence.doubt(&fake, began);
        assert_eq!(fake.called.load(Ordering::Relaxed), 1);
        fake.heard.store(1, Ordering::Relaxed);
        fake.after(began, 1);
        let called = fake.after(began, 2).0;
        assert_eq!(fake.after(began, 50), (called, false), "the doubt is over");
        fake.silence.doubt(&fake, began + Duration::from_secs(60));
        assert!(fake.after(began, 63).1);
    }
}
