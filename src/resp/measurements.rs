//! Caches the measurements that `INFO` reports. `INFO` is sent often: monitoring tools poll it, and some client
//! libraries send it on every new connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_model::types::Namespace;
use dynamomini_node::{KeyCount, LocalClient, Resources};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// The minimum time for which a measurement is reused.
const REUSE_MIN: Duration = Duration::from_secs(1);
/// If counting the keys takes time T, the counts are reused for T multiplied by this factor. This limits the share of
/// time that the node spends counting keys for clients that poll `INFO`.
const REUSE_FACTOR: u32 = 20;
/// If the cached counts have been stale for less than this time, a caller waits only [`SHORT_WAIT`] for new counts
/// before it falls back to the cached ones.
const RECENT: Duration = Duration::from_secs(60);
const SHORT_WAIT: Duration = Duration::from_millis(100);
/// The time for which a caller waits for new counts if there are no cached counts, or if they have been stale for at
/// least `RECENT`.
const LONG_WAIT: Duration = Duration::from_secs(2);

type KeyCounts = BTreeMap<Namespace, KeyCount>;

#[derive(Debug, Default)]
pub(super) struct Measurements {
    counts: Arc<SharedCounts>,
    resources: Mutex<Option<(Instant, Resources)>>,
    commands: Mutex<Option<RateSample>>,
}

/// A reading of a counter, and its rate per second since the previous reading.
#[derive(Debug, Clone, Copy)]
struct RateSample {
    time: Instant,
    total: u64,
    rate: u128,
}

#[derive(Debug, Default)]
struct SharedCounts {
    state: Mutex<CountState>,
    counted: Notify,
}

#[derive(Debug, Default)]
struct CountState {
    counts: KeyCounts,
    /// The time at which `counts` become stale.
    stale_at: Option<Instant>,
    is_counting: bool,
}

impl Measurements {
    /// Returns the recent resource usage of the process.
    pub(super) fn resources(&self, local: &LocalClient) -> Resources {
        let mut cached = self.resources.lock();
        let recent = cached.filter(|(measured, _)| measured.elapsed() < REUSE_MIN);
        cached.insert(recent.unwrap_or_else(|| (Instant::now(), local.resources()))).1
    }

    /// Returns the commands per second since the previous measurement, given their total since `started`.
    pub(super) fn command_rate(&self, started: Instant, total: u64) -> u128 {
        let mut latest = self.commands.lock();
        let sample = latest.get_or_insert(RateSample { time: started, total: 0, rate: 0 });
        let elapsed = sample.time.elapsed();
        if elapsed >= REUSE_MIN {
            let rate = u128::from(total.saturating_sub(sample.total)) * 1_000 / elapsed.as_millis();
            *sample = RateSample { time: Instant::now(), total, rate };
        }
        sample.rate
    }

    /// Returns the recent key counts of the namespaces. If counting takes too long, returns the previous counts while
    /// counting continues in the background.
    pub(super) async fn key_counts(&self, local: &LocalClient, namespaces: &[Namespace], env: &Env) -> KeyCounts {
        let mut counted = std::pin::pin!(self.counts.counted.notified());
        // Register before checking the state, so that no notification is missed.
        counted.as_mut().enable();

        let wait = {
            let mut state = self.counts.state.lock();
            if state.stale_at.is_some_and(|stale_at| Instant::now() < stale_at) {
                return state.counts.clone();
            }
            if !std::mem::replace(&mut state.is_counting, true) {
                env.spawn("redis/count", count(self.counts.clone(), local.clone(), namespaces.to_vec()));
            }
            if state.stale_at.is_some_and(|stale_at| stale_at.elapsed() < RECENT) { SHORT_WAIT } else { LONG_WAIT }
        };
        if timeout(wait, counted).await.is_err() {
            tracing::debug!("timed out counting keys; INFO reports the previous counts");
        }
        self.counts.state.lock().counts.clone()
    }
}

async fn count(shared: Arc<SharedCounts>, local: LocalClient, namespaces: Vec<Namespace>) {
    let started = Instant::now();
    let mut counts = KeyCounts::new();
    for namespace in namespaces {
        match local.count_keys(&namespace).await {
            Ok(count) => counts.extend(count.map(|count| (namespace, count))),
            Err(error) => tracing::debug!(%namespace, %error, "failed to count keys; INFO omits the database"),
        }
    }

    let reuse = (started.elapsed() * REUSE_FACTOR).clamp(REUSE_MIN, RECENT);
    *shared.state.lock() = CountState { counts, stale_at: Some(Instant::now() + reuse), is_counting: false };
    shared.counted.notify_waiters();
}
