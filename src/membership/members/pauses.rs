//! Detects that the process was paused, by a signal, a debugger or an overloaded host.
//!
//! The gossip driver wakes up regularly, and records here when its next wakeup is due. If that time is long past and
//! the driver has not woken up, the process was paused. After a pause, a request handler can therefore detect the pause
//! even if it runs before the driver does.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dynamomini_common::env::millis;
use tokio::time::Instant;

/// A wakeup that is late by more than this counts as a pause.
pub(super) const TOLERANCE: Duration = Duration::from_secs(1);
/// The number of low bits of the state that hold the deadline.
const DEADLINE_BITS: u32 = 48;
const NO_DEADLINE: u64 = (1 << DEADLINE_BITS) - 1;

/// Counts the pauses of the process.
#[derive(Debug)]
pub struct PauseDetector {
    created: Instant,
    /// The number of past pauses, and the deadline for the next wakeup in milliseconds after `created`. A missed
    /// deadline counts as one more pause. Both values are stored in one atomic. Otherwise, a reader could see the
    /// new number with the old deadline, and count the same pause twice.
    state: AtomicU64,
}

impl Default for PauseDetector {
    fn default() -> Self {
        Self::new()
    }
}

impl PauseDetector {
    pub fn new() -> Self {
        Self { created: Instant::now(), state: AtomicU64::new(NO_DEADLINE) }
    }

    /// Records that the driver is awake, and that it will wake up again by `due`. Only the driver may call this.
    pub fn expect_wakeup(&self, now: Instant, due: Instant) {
        let deadline_ms = self.elapsed_ms(due.max(now) + TOLERANCE).min(NO_DEADLINE);
        self.state.store(u64::from(self.count(now)) << DEADLINE_BITS | deadline_ms, Ordering::Relaxed);
    }

    /// Returns the number of pauses up to `now`. The count wraps around on overflow.
    pub fn count(&self, now: Instant) -> u16 {
        let state = self.state.load(Ordering::Relaxed);
        let is_overdue = self.elapsed_ms(now) > state & NO_DEADLINE;
        u16::try_from(state >> DEADLINE_BITS).unwrap_or_default().wrapping_add(is_overdue.into())
    }

    fn elapsed_ms(&self, at: Instant) -> u64 {
        millis(at.saturating_duration_since(self.created))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_counts_once_before_and_after_the_wakeup() {
        let pauses = PauseDetector::new();
        let at = |seconds| Instant::now() + Duration::from_secs(seconds);
        assert_eq!(pauses.count(at(100)), 0, "no wakeup is expected yet");
        pauses.expect_wakeup(at(0), at(5));
        assert_eq!([pauses.count(at(6)), pauses.count(at(7))], [0, 1]);
        pauses.expect_wakeup(at(9), at(10));
        assert_eq!([pauses.count(at(9)), pauses.count(at(12))], [1, 2]);
    }
}
