//! A cache of the store's size. Measuring may read thousands of keys, so concurrent callers share one measurement and
//! the result is reused for a while.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::common::env::Env;
use crate::common::limits;
use crate::storage::{StoreError, StoreSize};

/// The most recently measured size of the store.
#[derive(Debug, Default)]
pub(crate) struct SizeGauge {
    state: Mutex<GaugeState>,
    counted: Notify,
}

#[derive(Debug, Default)]
struct GaugeState {
    /// The end time and result of the last measurement.
    last: Option<(Instant, Option<StoreSize>)>,
    counting: bool,
}

impl GaugeState {
    fn fresh(&self) -> Option<Option<StoreSize>> {
        let (at, size) = self.last?;
        (at.elapsed() < limits::STORE_SIZE_CACHE_TTL).then_some(size)
    }
}

impl SizeGauge {
    fn lock(&self) -> MutexGuard<'_, GaugeState> {
        self.state.lock()
    }

    /// Returns a recent size, or `None` if the measurement fails or times out. After a timeout the measurement
    /// continues in the background, and no second one is started.
    pub(crate) async fn read<F>(self: &Arc<Self>, env: &Env, count: impl FnOnce() -> F) -> Option<StoreSize>
    where
        F: Future<Output = Result<StoreSize, StoreError>> + Send + 'static,
    {
        let mut counted = std::pin::pin!(self.counted.notified());
        // Register before checking the state, so that no notification is missed.
        counted.as_mut().enable();

        let should_start = {
            let mut state = self.lock();
            if let Some(size) = state.fresh() {
                return size;
            }
            !std::mem::replace(&mut state.counting, true)
        };

        if should_start {
            let gauge = self.clone();
            let count = count();
            env.spawn("size", async move { gauge.on_count(count.await) });
        }
        if timeout(limits::STORE_SIZE_TIMEOUT, counted).await.is_err() {
            tracing::debug!("timed out measuring the size of the store");
        }
        self.lock().fresh().flatten()
    }

    fn on_count(&self, outcome: Result<StoreSize, StoreError>) {
        if let Err(error) = &outcome {
            tracing::debug!(%error, "failed to measure the size of the store");
        }
        *self.lock() = GaugeState { last: Some((Instant::now(), outcome.ok())), counting: false };
        self.counted.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use super::*;

    /// Simulates a slow measurement and counts its calls.
    fn slow(calls: &Arc<AtomicU64>, delay: Duration) -> impl Future<Output = Result<StoreSize, StoreError>> + use<> {
        let keys = calls.fetch_add(1, Ordering::Relaxed) + 1;
        async move {
            tokio::time::sleep(delay).await;
            Ok(StoreSize { keys, system: 0, bytes: 7 })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_a_cached_measurement() {
        let gauge = Arc::new(SizeGauge::default());
        let env = Env::real();
        let calls = Arc::new(AtomicU64::new(0));
        let read = || gauge.read(&env, || slow(&calls, Duration::from_millis(10)));
        let sizes = futures_util::future::join_all((0..100).map(|_| read())).await;
        assert!(sizes.iter().all(|size| size.is_some_and(|size| size.keys == 1)), "{sizes:?}");
        assert_eq!(read().await.map(|size| size.keys), Some(1));
        tokio::time::advance(limits::STORE_SIZE_CACHE_TTL).await;
        assert_eq!(read().await.map(|size| size.keys), Some(2), "a stale size was returned");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_measurement_is_not_started_twice() {
        let gauge = Arc::new(SizeGauge::default());
        let env = Env::real();
        let calls = Arc::new(AtomicU64::new(0));
        let delay = limits::STORE_SIZE_TIMEOUT * 5 / 2;
        for _ in 0..2 {
            assert_eq!(gauge.read(&env, || slow(&calls, delay)).await.map(|size| size.keys), None);
        }
        assert_eq!(gauge.read(&env, || slow(&calls, delay)).await.map(|size| size.keys), Some(1));
        assert_eq!(calls.load(Ordering::Relaxed), 1);
    }
}
