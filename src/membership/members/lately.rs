//! A flag that expires after a given duration.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::common::env::millis;

/// A lock-free flag that one task sets for a limited time and other tasks read.
#[derive(Debug)]
pub(crate) struct Lately {
    made: Instant,
    /// The expiry time, in milliseconds after `made`.
    until_ms: AtomicU64,
}

impl Lately {
    /// Creates a flag that is not set.
    pub(crate) fn never() -> Self {
        Self { made: Instant::now(), until_ms: AtomicU64::new(0) }
    }

    /// Sets the flag for `lasts` from now, replacing any earlier expiry.
    pub(crate) fn note(&self, lasts: Duration) {
        self.until_ms.store(millis(self.made.elapsed() + lasts), Ordering::Relaxed);
    }

    /// Returns whether the flag is currently set.
    pub(crate) fn holds(&self) -> bool {
        millis(self.made.elapsed()) < self.until_ms.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn it_holds_for_as_long_as_was_said_last() {
        let lately = Lately::never();
        assert!(!lately.holds());
        for lasts in [10, 1, 5] {
            lately.note(Duration::from_secs(lasts));
            tokio::time::advance(Duration::from_secs(lasts) - Duration::from_millis(1)).await;
            assert!(lately.holds());
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(!lately.holds());
        }
    }
}
