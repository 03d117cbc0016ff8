//! The timer queue. Obsolete timers are not always cancelled, so handlers must check whether a timer still applies.

use std::collections::BTreeSet;
use std::time::Duration;

use dynamomini_model::types::NodeId;
use rand::{Rng, RngExt};

/// The action to take when a timer fires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// Start the next protocol period.
    Tick,
    /// Advance a probe to its next step.
    Probe(u32),
    /// Advance a relayed ping: resend it, send a nack, or discard it.
    Relay(u32),
    /// Handle the expiry of a suspicion.
    Suspicion(NodeId),
    /// Check whether a flapping member's probation is over.
    Probation(NodeId),
    /// Run a gossip round.
    Gossip,
    /// Retry dead members.
    Retry,
    /// Contact the seeds.
    Seeds,
}

/// Pending timers, ordered by deadline.
#[derive(Debug, Default)]
pub(super) struct Timers(BTreeSet<(Duration, Timer)>);

impl Timers {
    /// Schedules a timer.
    pub(super) fn schedule(&mut self, when: Duration, timer: Timer) {
        self.0.insert((when, timer));
    }

    /// Cancels a timer, to avoid a needless wakeup.
    pub(super) fn cancel(&mut self, when: Duration, timer: Timer) {
        self.0.remove(&(when, timer));
    }

    /// Returns the earliest deadline.
    pub(super) fn next(&self) -> Option<Duration> {
        self.0.first().map(|(when, _)| *when)
    }

    /// Removes and returns the earliest timer if it is due.
    pub(super) fn pop_due(&mut self, now: Duration) -> Option<Timer> {
        let (when, timer) = *self.0.first()?;
        if when > now {
            return None;
        }
        self.0.remove(&(when, timer));
        Some(timer)
    }
}

/// Returns 90% to 110% of `around`, so that the timers of different members do not synchronize.
pub(super) fn jitter(rng: &mut impl Rng, around: Duration) -> Duration {
    rng.random_range(around * 9 / 10..=around * 11 / 10)
}
