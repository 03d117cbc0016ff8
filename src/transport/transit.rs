//! Estimates how long a request was delayed in transit.
//!
//! A request can arrive long after it was sent, because a packet was retransmitted or the receiving process was
//! stalled. By then the caller may have retried on another node. The two ends share no clock, so the delay is measured
//! relative to the fastest recent request on the same connection:
//!
//! 1. The sender stores a timestamp in the request ID: the milliseconds since the sender started the handshake.
//! 2. The receiver takes its own timestamp when the request arrives: the milliseconds since it received the first
//!    packet of the handshake. It then computes the difference between its own timestamp and the sender's.
//! 3. The smallest recent difference is the baseline. A request's delay is its own difference minus the baseline. The
//!    baseline starts at zero, because both timestamps are zero for the first packet of the handshake.
//!
//! If the first packet was itself delayed, the first requests would appear less delayed than they are. Only the sender
//! can detect this, because only the sender sees how long the whole handshake took. An exchange is *prompt* if it
//! completed too quickly to include a retransmission. Before a time-sensitive request, the sender makes sure that
//! either the handshake or a request since then was prompt (see `Connection::calibrate`).
//!
//! The estimate can still be too low by the transit time of the fastest request. It can be too high by the amount that
//! the two clocks drift apart in two minutes. If the sender's monotonic clock stops while the connection survives, as in
//! a suspended virtual machine, the estimate is too high by that time for up to two minutes. The sender's TTLs are then
//! shortened by the length of the suspension, and its writes are rejected if that was longer than their timeout.

use std::time::Duration;

use dynamomini_common::env::millis;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Length of the time window over which the smallest difference is taken as the baseline. Baselines must expire because
/// clocks drift and paths can become slower.
const WINDOW: Duration = Duration::from_secs(60);

/// Clocks are assumed to drift apart by at most one part in `DRIFT`, which is twice NTP's maximum slew rate.
const DRIFT: u32 = 1000;

/// The processing time that `is_prompt` allows for the sender and the receiver together, in addition to the network
/// time.
const PROCESSING_ALLOWANCE: Duration = Duration::from_millis(2);

/// Bit offset of the send time within a request ID.
const TIME_BITS: u32 = 32;

/// Returns the ID for a request that is sent now on a connection started at `started`. The timestamp is at least 1,
/// because 0 means that the send time is unknown.
pub(crate) fn request_id(sequence: u32, started: Instant) -> u64 {
    (u64::from(wrapping_ms(started.elapsed()).max(1)) << TIME_BITS) | u64::from(sequence)
}

/// Returns the time since [`request_id`] has returned this ID.
pub(crate) fn age(id: u64, started: Instant) -> Duration {
    let sent_ms = u32::try_from(id >> TIME_BITS).unwrap_or(u32::MAX);
    Duration::from_millis(wrapping_ms(started.elapsed()).max(1).wrapping_sub(sent_ms).into())
}

/// Returns whether an exchange completed too quickly to include a retransmission. The exchange is either a handshake or
/// a request with its response. A retransmission would have added at least one round trip to `elapsed`.
pub(crate) fn is_prompt(elapsed: Duration, round_trip: Duration) -> bool {
    elapsed <= round_trip + round_trip / 2 + PROCESSING_ALLOWANCE
}

/// Converts a duration to milliseconds in a `u32`. The result wraps around after 49 days, so only the difference
/// between two results is meaningful.
#[expect(clippy::cast_possible_truncation, reason = "the value is meant to wrap around")]
fn wrapping_ms(span: Duration) -> u32 {
    millis(span) as u32
}

/// The delay estimator for the requests received on one connection.
#[derive(Debug)]
pub(crate) struct Transit {
    started: Instant,
    baseline: Mutex<Baseline>,
}

/// The smallest difference between arrival and send timestamps, in milliseconds, in the current and the previous
/// window.
#[derive(Debug)]
struct Baseline {
    since: Instant,
    current: i32,
    previous: i32,
}

impl Transit {
    /// Creates the estimator for a connection whose first packet arrived at `started`.
    pub(crate) fn new(started: Instant) -> Self {
        Self { started, baseline: Mutex::new(Baseline { since: started, current: 0, previous: 0 }) }
    }

    /// Returns how much longer the request took than the fastest recent request, or zero if its ID has no timestamp.
    pub(crate) fn delay(&self, id: u64, arrived: Instant) -> Duration {
        let sent = (id >> TIME_BITS) as u32;
        let arrived_ms = wrapping_ms(arrived.saturating_duration_since(self.started));
        if sent == 0 {
            return Duration::ZERO;
        }

        let difference = arrived_ms.wrapping_sub(sent).cast_signed();
        let mut baseline = self.baseline.lock();
        let age = arrived.saturating_duration_since(baseline.since);
        if age >= WINDOW {
            // Keep the old baseline as `previous`, but raise it by the most that the clocks can have drifted apart.
            // This way, any delay larger than that drift is still detected after a long silence.
            let drift = wrapping_ms((age - WINDOW) / DRIFT).cast_signed();
            let previous = baseline.current.saturating_add(drift);
            *baseline = Baseline { since: arrived, current: difference, previous };
        }

        baseline.current = baseline.current.min(difference);
        let delay = difference.saturating_sub(baseline.current.min(baseline.previous));
        Duration::from_millis(delay.unsigned_abs().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delay_is_relative_to_recent_baseline() {
        let sender = Instant::now();
        tokio::time::advance(Duration::from_millis(12_345)).await;
        let transit = Transit::new(Instant::now());
        let mut count = 0;
        let mut delay_after = async |ms: u64| {
            count += 1;
            let id = request_id(count, sender);
            tokio::time::advance(Duration::from_millis(ms)).await;
            transit.delay(id, Instant::now()).as_millis()
        };
        assert_eq!(
            [delay_after(50).await, delay_after(20).await, delay_after(20).await, delay_after(320).await],
            [0, 0, 0, 300]
        );
        // From here on, the path is slower.
        assert_eq!(delay_after(100).await, 80);
        tokio::time::advance(WINDOW).await;
        assert_eq!(delay_after(100).await, 80);
        tokio::time::advance(WINDOW).await;
        assert_eq!([delay_after(100).await, delay_after(110).await], [0, 10]);
        tokio::time::advance(11 * WINDOW).await;
        assert_eq!([delay_after(300).await, transit.delay(7, Instant::now()).as_millis()], [0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn stall_after_silence_is_reduced_by_drift() {
        let sender = Instant::now();
        let transit = Transit::new(sender);
        tokio::time::advance(Duration::from_secs(1_030)).await;

        let id = request_id(1, sender);
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!(transit.delay(id, Instant::now()), Duration::from_secs(29));
    }

    #[tokio::test(start_paused = true)]
    async fn handshake_provides_first_baseline() {
        let sender = Instant::now();
        tokio::time::advance(Duration::from_millis(20)).await;
        let transit = Transit::new(Instant::now());

        tokio::time::advance(Duration::from_millis(20)).await;
        let id = request_id(1, sender);
        tokio::time::advance(Duration::from_millis(320)).await;
        assert_eq!(transit.delay(id, Instant::now()).as_millis(), 300);
    }

    #[tokio::test(start_paused = true)]
    async fn timestamp_wraparound_is_harmless() {
        let sender = Instant::now();
        let transit = Transit::new(Instant::now());
        tokio::time::advance(Duration::from_millis(u64::from(u32::MAX) - 5)).await;
        for _ in 0..10 {
            let id = request_id(u32::MAX, sender);
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(transit.delay(id, Instant::now()) <= Duration::from_millis(1));
        }
    }
}
