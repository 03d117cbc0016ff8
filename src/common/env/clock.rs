//! The cluster's time: the host's wall clock, unless the clocks of other members contradict it.
//!
//! Gossip compares the clocks and publishes the result here. Every time is kept as an *offset* from the local monotonic
//! clock, so a step of the host's wall clock changes none of them, and the next reading detects it.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::env::millis;
use crate::time_bounds::TimeBounds;

/// Clocks that differ by at most this many milliseconds agree.
pub const CLOCK_TOLERANCE_MS: u64 = 10;

/// Marks an offset that is not set.
const NONE: i64 = i64::MIN;

/// The result of comparing the clocks, as offsets from [`ClusterClock::monotonic_ms`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockVote {
    /// The host's clock needs no confirmation.
    Unopposed,
    /// The host's clock needs confirmation, and no other clock is known.
    Unknown,
    /// The time lies between two offsets.
    Between {
        /// The lower bound.
        earliest: i64,
        /// The most likely offset.
        estimate: i64,
        /// The upper bound.
        latest: i64,
    },
}

/// The latest [`ClockVote`], readable without a lock.
#[derive(Debug)]
pub struct ClusterClock {
    origin: Instant,
    /// The offset of the host's clock at the time of the vote, or `NONE` if that clock is unopposed.
    host: AtomicI64,
    /// `NONE` if the time is unknown.
    earliest: AtomicI64,
    estimate: AtomicI64,
    latest: AtomicI64,
    /// Notified when the clocks should be compared again, for example because the host's clock has stepped.
    pub vote_due: Notify,
}

impl Default for ClusterClock {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            host: AtomicI64::new(NONE),
            earliest: AtomicI64::new(0),
            estimate: AtomicI64::new(0),
            latest: AtomicI64::new(0),
            vote_due: Notify::new(),
        }
    }
}

impl ClusterClock {
    /// Converts an instant to milliseconds since this clock was created.
    pub fn monotonic_ms(&self, at: Instant) -> i64 {
        i64::try_from(millis(at.saturating_duration_since(self.origin))).unwrap_or(i64::MAX)
    }

    /// Returns the offset of a wall clock that showed `wall_ms` at the given instant.
    pub fn offset(&self, wall_ms: u64, at: Instant) -> i64 {
        i64::try_from(wall_ms).unwrap_or(i64::MAX) - self.monotonic_ms(at)
    }

    /// Publishes a vote in which the host's clock had the offset `host`. Calls must not overlap.
    pub fn publish(&self, host: i64, vote: ClockVote) {
        let (host, earliest, estimate, latest) = match vote {
            ClockVote::Unopposed => (NONE, host, host, host),
            ClockVote::Unknown => (host, NONE, host, host),
            ClockVote::Between { earliest, estimate, latest } => (host, earliest, estimate, latest),
        };
        // Readers load these in the opposite order. Each bound holds on its own, so they may come from different votes.
        self.latest.store(latest, SeqCst);
        self.estimate.store(estimate, SeqCst);
        self.earliest.store(earliest, SeqCst);
        self.host.store(host, SeqCst);
    }

    /// Checks whether the time is known, which it is not until a node has read another member's clock.
    #[inline]
    pub fn is_known(&self) -> bool {
        self.earliest.load(SeqCst) != NONE
    }

    /// Returns the most likely time, given the time on the host's clock.
    pub(super) fn estimate(&self, host_ms: u64) -> u64 {
        self.read(host_ms).map_or(host_ms, |reading| reading.time_at(self.estimate.load(SeqCst)))
    }

    /// Returns the bounds of the time, given the time on the host's clock.
    pub(super) fn bounds(&self, host_ms: u64) -> Option<TimeBounds> {
        let Some(reading) = self.read(host_ms) else { return Some(TimeBounds::exact(host_ms)) };
        let earliest = self.earliest.load(SeqCst);
        if earliest == NONE {
            return None;
        }

        let mut earliest_ms = reading.time_at(earliest);
        let mut latest_ms = reading.time_at(self.latest.load(SeqCst));
        // The step may be right: the monotonic clock stands still while a host is suspended.
        if reading.has_stepped {
            earliest_ms = earliest_ms.min(host_ms);
            latest_ms = latest_ms.max(host_ms);
        }
        Some(TimeBounds { earliest_ms, latest_ms })
    }

    /// Compares the host's clock with the monotonic clock. Returns `None` if the host's clock is unopposed.
    fn read(&self, host_ms: u64) -> Option<HostReading> {
        let voted = self.host.load(SeqCst);
        if voted == NONE {
            return None;
        }
        let offset = self.offset(host_ms, Instant::now());
        let has_stepped = offset.abs_diff(voted) > CLOCK_TOLERANCE_MS;
        if has_stepped {
            self.vote_due.notify_one();
        }
        Some(HostReading { host_ms, offset, has_stepped })
    }
}

struct HostReading {
    host_ms: u64,
    offset: i64,
    /// Whether the host's clock has stepped since the vote.
    has_stepped: bool,
}

impl HostReading {
    /// Returns the time on a clock with the given offset, or the host's time if the two agree.
    fn time_at(&self, offset: i64) -> u64 {
        if offset.abs_diff(self.offset) <= CLOCK_TOLERANCE_MS {
            return self.host_ms;
        }
        self.host_ms.saturating_add_signed(offset.saturating_sub(self.offset))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn step_widens_the_bounds_at_once() {
        let clock = ClusterClock::default();
        clock.publish(5_000, ClockVote::Between { earliest: 5_000, estimate: 5_000, latest: 5_000 });
        assert_eq!(clock.bounds(5_003), Some(TimeBounds::exact(5_003)));
        assert!(clock.vote_due.notified().now_or_never().is_none());

        assert_eq!(clock.bounds(9_000), Some(TimeBounds { earliest_ms: 5_000, latest_ms: 9_000 }));
        assert_eq!(clock.bounds(1_000), Some(TimeBounds { earliest_ms: 1_000, latest_ms: 5_000 }));
        assert_eq!(clock.estimate(9_000), 5_000);
        assert!(clock.vote_due.notified().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_time_has_an_estimate_but_no_bounds() {
        let clock = ClusterClock::default();
        assert_eq!(clock.bounds(7), Some(TimeBounds::exact(7)));
        clock.publish(5_000, ClockVote::Unknown);
        assert_eq!((clock.is_known(), clock.bounds(5_000), clock.estimate(5_000)), (false, None, 5_000));
        clock.publish(5_000, ClockVote::Unopposed);
        assert_eq!((clock.is_known(), clock.bounds(9_000)), (true, Some(TimeBounds::exact(9_000))));
    }
}
