//! A flag that expires after a given duration.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dynamomini_common::env::millis;
use tokio::time::Instant;

/// A lock-free flag that one task sets for a limited time and other tasks read.
#[derive(Debug)]
pub struct ExpiringFlag {
    created: Instant,
    /// The expiry time, in milliseconds after `created`.
    until_ms: AtomicU64,
}

impl ExpiringFlag {
    /// Creates a flag that is not set.
    pub fn unset() -> Self {
        Self { created: Instant::now(), until_ms: AtomicU64::new(0) }
    }

    /// Sets the flag for `duration` from now, replacing any earlier expiry.
    pub fn set_for(&self, duration: Duration) {
        self.until_ms.store(millis(self.created.elapsed() + duration), Ordering::Relaxed);
    }

    /// Clears the flag. This writes no shared memory if the flag is already clear.
    pub(crate) fn clear(&self) {
        if self.until_ms.load(Ordering::Relaxed) != 0 {
            self.until_ms.store(0, Ordering::Relaxed);
        }
    }

    /// Returns whether the flag is currently set.
    pub fn is_set(&self) -> bool {
        let until_ms = self.until_ms.load(Ordering::Relaxed);
        until_ms != 0 && millis(self.created.elapsed()) < until_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn latest_duration_determines_expiry() {
        let flag = ExpiringFlag::unset();
        assert!(!flag.is_set());
        for duration in [10, 1, 5] {
            flag.set_for(Duration::from_secs(duration));
            tokio::time::advance(Duration::from_secs(duration) - Duration::from_millis(1)).await;
            assert!(flag.is_set());
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(!flag.is_set());
        }
    }
}
