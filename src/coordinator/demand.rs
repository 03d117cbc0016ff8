//! Decides how long a message to a busy peer waits for further calls.
//!
//! Writes wait until the peer has answered the earlier ones, which is Nagle's algorithm (RFC 896). That alone leaves the
//! clients in several small groups that take turns. A message therefore also waits until it has as many calls as were
//! recently in progress at once, because their clients are likely to send the next ones soon.

use std::time::Duration;

use tokio::time::Instant;

use crate::limits;

/// The number of unanswered writes from which further ones wait.
const BUSY_WRITES: usize = 2;
/// The number of concurrent calls from which a message waits for their clients.
const PEAK_MIN: usize = 4;
/// The time after a message for which its clients are expected to continue.
const PEAK_LIFETIME: Duration = Duration::from_millis(20);

/// The types of calls that may wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Class {
    Writes,
    Digests,
}

impl Class {
    /// Returns the longest wait. The timer rounds it up to the next millisecond.
    pub(crate) fn delay_max(self) -> Duration {
        match self {
            Self::Writes => Duration::from_millis(5),
            Self::Digests => Duration::from_micros(250),
        }
    }

    /// Returns the number of calls from which a message no longer waits for clients.
    fn calls_wanted_max(self) -> usize {
        match self {
            Self::Writes => limits::BUSY_REQUESTS,
            Self::Digests => 8,
        }
    }
}

/// The recent calls of one class to one peer.
#[derive(Debug, Default)]
pub(crate) struct Demand {
    unanswered: usize,
    /// The highest number of calls that were unanswered or queued at once since the latest message was sent.
    peak: usize,
    sent: Option<Instant>,
}

impl Demand {
    /// Records that a message has `queued` calls, and checks whether it is worth waiting for more.
    pub(crate) fn expects_more(&mut self, class: Class, queued: usize, now: Instant) -> bool {
        self.peak = self.peak.max(self.unanswered + queued);
        if class == Class::Writes && self.unanswered >= BUSY_WRITES {
            return true;
        }
        let is_recent = self.sent.is_some_and(|sent| now < sent + PEAK_LIFETIME);
        is_recent && self.peak >= PEAK_MIN && queued < self.peak.min(class.calls_wanted_max())
    }

    pub(crate) fn on_sent(&mut self, calls: usize, now: Instant) {
        self.unanswered += calls;
        self.peak = self.unanswered;
        self.sent = Some(now);
    }

    pub(crate) fn on_answered(&mut self, calls: usize) {
        debug_assert!(calls <= self.unanswered, "only calls that were sent are answered");
        self.unanswered -= calls;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the demand after a message with this many calls has been answered.
    fn after(calls: usize, now: Instant) -> Demand {
        let mut demand = Demand::default();
        demand.on_sent(calls, now);
        demand.on_answered(calls);
        demand
    }

    #[test]
    fn message_waits_for_the_clients_that_were_active_at_once() {
        let now = Instant::now();
        let mut demand = Demand::default();
        demand.on_sent(3, now);
        assert!(demand.expects_more(Class::Writes, 4, now));
        demand.on_answered(3);
        assert!(demand.expects_more(Class::Writes, 6, now));
        assert!(!demand.expects_more(Class::Writes, 7, now));
    }

    #[test]
    fn message_does_not_wait_for_few_many_or_former_clients() {
        let now = Instant::now();
        assert!(!after(PEAK_MIN - 1, now).expects_more(Class::Writes, 1, now));
        assert!(!after(100, now).expects_more(Class::Writes, Class::Writes.calls_wanted_max(), now));
        assert!(!after(100, now).expects_more(Class::Writes, 1, now + PEAK_LIFETIME));
    }

    #[test]
    fn clients_that_have_left_delay_only_one_message() {
        let now = Instant::now();
        let mut demand = after(10, now);
        assert!(demand.expects_more(Class::Writes, 5, now));
        demand.on_sent(5, now);
        demand.on_answered(5);
        assert!(!demand.expects_more(Class::Writes, 5, now));
    }

    #[test]
    fn digests_do_not_wait_for_earlier_ones() {
        let now = Instant::now();
        let mut demand = Demand::default();
        demand.on_sent(100, now);
        assert!(!demand.expects_more(Class::Digests, Class::Digests.calls_wanted_max(), now));
    }
}
