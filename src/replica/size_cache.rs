//! A cache of the store's size. Measuring may read thousands of keys, so concurrent callers share one measurement and
//! the result is reused for a while.

use std::sync::Arc;

use dynamomini_common::env::Env;
use dynamomini_storage::{StoreError, StoreSize};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::limits;

/// The most recently measured size of the store.
#[derive(Debug, Default)]
pub(crate) struct SizeCache {
    state: Mutex<CacheState>,
    measured: Notify,
}

#[derive(Debug, Default)]
struct CacheState {
    /// The end time and result of the last measurement.
    last: Option<(Instant, Option<StoreSize>)>,
    is_measuring: bool,
}

impl CacheState {
    fn fresh(&self) -> Option<Option<StoreSize>> {
        let (measured_at, size) = self.last?;
        (measured_at.elapsed() < limits::STORE_SIZE_CACHE_TTL).then_some(size)
    }
}

impl SizeCache {
    fn lock(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock()
    }

    /// Returns a recent size, or `None` if the measurement fails or times out. After a timeout the measurement
    /// continues in the background, and no second one is started.
    pub(crate) async fn read<F>(self: &Arc<Self>, env: &Env, measure: impl FnOnce() -> F) -> Option<StoreSize>
    where
        F: Future<Output = Result<StoreSize, StoreError>> + Send + 'static,
    {
        let mut measured = std::pin::pin!(self.measured.notified());
        // Register before checking the state, so that no notification is missed.
        measured.as_mut().enable();

        let should_start = {
            let mut state = self.lock();
            if let Some(size) = state.fresh() {
                return size;
            }
            !std::mem::replace(&mut state.is_measuring, true)
        };

        if should_start {
            let cache = self.clone();
            let measurement = measure();
            env.spawn("size", async move { cache.on_measured(measurement.await) });
        }
        if timeout(limits::STORE_SIZE_TIMEOUT, measured).await.is_err() {
            tracing::debug!("timed out measuring the size of the store");
        }
        self.lock().fresh().flatten()
    }

    fn on_measured(&self, outcome: Result<StoreSize, StoreError>) {
        if let Err(error) = &outcome {
            tracing::debug!(%error, "failed to measure the size of the store");
        }
        *self.lock() = CacheState { last: Some((Instant::now(), outcome.ok())), is_measuring: false };
        self.measured.notify_waiters();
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
            Ok(StoreSize { keys, system: 0, bytes: 7, footprint: 7 })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_a_cached_measurement() {
        let cache = Arc::new(SizeCache::default());
        let env = Env::real();
        let calls = Arc::new(AtomicU64::new(0));
        let read = || cache.read(&env, || slow(&calls, Duration::from_millis(10)));
        let sizes = futures_util::future::join_all((0..100).map(|_| read())).await;
        assert!(sizes.iter().all(|size| size.is_some_and(|size| size.keys == 1)), "{sizes:?}");
        assert_eq!(read().await.map(|size| size.keys), Some(1));
        tokio::time::advance(limits::STORE_SIZE_CACHE_TTL).await;
        assert_eq!(read().await.map(|size| size.keys), Some(2), "a stale size was returned");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_measurement_is_not_started_twice() {
        let cache = Arc::new(SizeCache::default());
        let env = Env::real();
        let calls = Arc::new(AtomicU64::new(0));
        let delay = limits::STORE_SIZE_TIMEOUT * 5 / 2;
        for _ in 0..2 {
            assert_eq!(cache.read(&env, || slow(&calls, delay)).await.map(|size| size.keys), None);
        }
        assert_eq!(cache.read(&env, || slow(&calls, delay)).await.map(|size| size.keys), Some(1));
        assert_eq!(calls.load(Ordering::Relaxed), 1);
    }
}
