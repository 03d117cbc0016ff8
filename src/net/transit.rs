//! How long requests were on their way. The two ends have no clock in common, so each is measured by the quickest of
//! its connection.
//!
//! A packet that is lost is sent again later, and a process that stands still reads what has waited for it: whoever
//! asked may have gone on elsewhere meanwhile. The first requests of a connection are measured by the first packet of
//! its handshake: one end counts from before it sent that, the other from when it came.
//!
//! Where that packet was late, too, they would seem less late than they are. Only the asker can tell, by how long an
//! answer took. So before a request whose time matters, it sees to it that one has come through promptly
//! (`Connection::calibrate`). A request may still seem less late than it is, by what the quickest took; and later, by
//! what the clocks drift apart in two minutes.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::env::millis;

/// How long the quickest counts. Clocks drift apart, and a path may become longer.
const WINDOW: Duration = Duration::from_secs(60);

/// Clocks are taken to drift apart by one part in so many at most: twice as fast as NTP slews one.
const DRIFT: u32 = 1000;

/// What the two ends may spend on a prompt exchange.
const WORK: Duration = Duration::from_millis(2);

/// Where the time of sending stands in a request's id.
const TIME_BITS: u32 = 32;

/// The id of a request that is sent now on a connection that was begun at `born`. That it was sent at 0 says nothing.
pub(crate) fn stamped(count: u32, born: Instant) -> u64 {
    (u64::from(short(born.elapsed()).max(1)) << TIME_BITS) | u64::from(count)
}

/// Whether nothing of an exchange that took so long was sent twice: that would have cost a round trip more.
pub(crate) fn is_prompt(took: Duration, round_trip: Duration) -> bool {
    took <= round_trip + round_trip / 2 + WORK
}

/// Milliseconds, which begin anew after 49 days. Only differences matter.
#[expect(clippy::cast_possible_truncation, reason = "it is to begin anew")]
fn short(span: Duration) -> u32 {
    millis(span) as u32
}

/// The requests of one connection.
#[derive(Debug)]
pub(crate) struct Transit {
    born: Instant,
    quickest: Mutex<Quickest>,
}

/// The least difference between the two clocks, in milliseconds.
#[derive(Debug)]
struct Quickest {
    since: Instant,
    now: i32,
    before: i32,
}

impl Transit {
    /// Of a connection whose first packet came at `born`.
    pub(crate) fn new(born: Instant) -> Self {
        Self { born, quickest: Mutex::new(Quickest { since: born, now: 0, before: 0 }) }
    }

    /// How much longer the request with this id took than the quickest of late, as far as is known.
    pub(crate) fn late(&self, id: u64, arrived: Instant) -> Duration {
        let sent = (id >> TIME_BITS) as u32;
        let arrived_ms = short(arrived.saturating_duration_since(self.born));
        if sent == 0 {
            return Duration::ZERO;
        }

        let difference = arrived_ms.wrapping_sub(sent).cast_signed();
        // Nothing in here can be left half done by a panic.
        let mut quickest = self.quickest.lock().unwrap_or_else(PoisonError::into_inner);
        let age = arrived.saturating_duration_since(quickest.since);
        if age >= WINDOW {
            // After a long silence, the old measure still shows a stall that is longer than the drift may be.
            let drift = short((age - WINDOW) / DRIFT).cast_signed();
            let before = quickest.now.saturating_add(drift);
            *quickest = Quickest { since: arrived, now: difference, before };
        }

        quickest.now = quickest.now.min(difference);
        let late = difference.saturating_sub(quickest.now.min(quickest.before));
        Duration::from_millis(late.unsigned_abs().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_is_late_by_what_it_took_longer_than_the_quickest_of_the_last_minutes() {
        let sender = Instant::now();
        tokio::time::advance(Duration::from_millis(12_345)).await;
        let transit = Transit::new(Instant::now());
        let mut count = 0;
        let mut takes = async |ms: u64| {
            count += 1;
            let id = stamped(count, sender);
            tokio::time::advance(Duration::from_millis(ms)).await;
            transit.late(id, Instant::now()).as_millis()
        };
        assert_eq!([takes(50).await, takes(20).await, takes(20).await, takes(320).await], [0, 0, 0, 300]);
        // From now on the path is longer.
        assert_eq!(takes(100).await, 80);
        tokio::time::advance(WINDOW).await;
        assert_eq!(takes(100).await, 80);
        tokio::time::advance(WINDOW).await;
        assert_eq!([takes(100).await, takes(110).await], [0, 10]);
        tokio::time::advance(11 * WINDOW).await;
        assert_eq!([takes(300).await, transit.late(7, Instant::now()).as_millis()], [0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_shows_after_a_long_silence_but_for_what_clocks_may_have_drifted() {
        let sender = Instant::now();
        let transit = Transit::new(sender);
        tokio::time::advance(Duration::from_secs(1_030)).await;

        let id = stamped(1, sender);
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!(transit.late(id, Instant::now()), Duration::from_secs(29));
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_request_is_measured_by_the_handshake() {
        let sender = Instant::now();
        tokio::time::advance(Duration::from_millis(20)).await;
        let transit = Transit::new(Instant::now());

        tokio::time::advance(Duration::from_millis(20)).await;
        let id = stamped(1, sender);
        tokio::time::advance(Duration::from_millis(320)).await;
        assert_eq!(transit.late(id, Instant::now()).as_millis(), 300);
    }

    #[tokio::test(start_paused = true)]
    async fn the_count_of_milliseconds_begins_anew_unnoticed() {
        let sender = Instant::now();
        let transit = Transit::new(Instant::now());
        tokio::time::advance(Duration::from_millis(u64::from(u32::MAX) - 5)).await;
        for _ in 0..10 {
            let id = stamped(u32::MAX, sender);
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(transit.late(id, Instant::now()) <= Duration::from_millis(1));
        }
    }
}
