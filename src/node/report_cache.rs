//! Caches the reports collected from all members. Concurrent callers share one round of requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use dynamomini_doctor::Examination;
use dynamomini_model::types::{Namespace, NamespaceUsage};
use dynamomini_wire::examine::TrafficInterval;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The client activity of all members in the last hour.
#[derive(Debug, Default)]
pub struct Activity {
    /// The totals for each 30-second interval, oldest first.
    pub intervals: Vec<TrafficInterval>,
}

/// The size of one copy of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NamespaceSize {
    /// The number of live keys.
    pub keys: u64,
    /// The size of all records, including headers, tombstones and the pages of collections.
    pub bytes: u64,
    /// Whether some replicas were not counted, disagree, or may have counted expired keys.
    pub is_estimate: bool,
    /// The highest usage that a member checks against the namespace's quota, if it has one.
    pub quota_usage: Option<NamespaceUsage>,
}

/// The cached reports of each kind.
#[derive(Debug, Default)]
pub(crate) struct ReportCache {
    pub(super) examined: Cached<Examination>,
    pub(super) activity: Cached<Activity>,
    pub(super) sizes: Cached<BTreeMap<Namespace, NamespaceSize>>,
}

/// A cached value. Only one caller at a time can refresh it.
#[derive(Debug, Default)]
pub(super) struct Cached<T> {
    last: Mutex<Option<(Instant, Arc<T>)>>,
    refresh_lock: tokio::sync::Mutex<()>,
}

impl<T> Cached<T> {
    pub(super) fn last(&self) -> Option<(Instant, Arc<T>)> {
        self.last.lock().clone()
    }

    /// Returns the cached value if it is younger than `max_age`, and otherwise refreshes it.
    pub(super) async fn get_or_refresh(&self, max_age: Duration, refresh: impl Future<Output = T>) -> Arc<T> {
        let fresh = || self.last().filter(|(at, _)| at.elapsed() < max_age).map(|(_, value)| value);
        if let Some(value) = fresh() {
            return value;
        }

        let _guard = self.refresh_lock.lock().await;
        // The previous holder of the lock may have just refreshed the value.
        if let Some(value) = fresh() {
            return value;
        }

        let value = Arc::new(refresh.await);
        *self.last.lock() = Some((Instant::now(), value.clone()));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_AGE: Duration = Duration::from_secs(4);

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_one_refresh() {
        let cache = Cached::default();
        let calls = std::sync::atomic::AtomicU32::new(0);
        let refresh = || async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            calls.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1
        };
        let (one, other) =
            tokio::join!(cache.get_or_refresh(MAX_AGE, refresh()), cache.get_or_refresh(MAX_AGE, refresh()));
        assert_eq!((*one, *other), (1, 1));
        tokio::time::advance(MAX_AGE).await;
        assert_eq!(cache.last().map(|(_, value)| *value), Some(1));
        assert_eq!(*cache.get_or_refresh(MAX_AGE, refresh()).await, 2);
    }
}
