//! Congestion control that tolerates random loss.
//!
//! TCP Reno shrinks its window on every loss, so at 50 ms RTT and 3% loss it would send only a handful of packets per round
//! trip. As in Compound TCP, the window therefore has two sources, and the larger one applies:
//!
//! - [`crate::reno`] sees every loss and every ECN mark. It claims a fair share of a queue that other flows keep filled.
//! - [`crate::capacity`] models what the path carries without a queue. It uses the capacity that Reno leaves idle.
//!
//! Retransmission remains QUIC's responsibility.
//!
//! quinn's BBR is no alternative, because requests fail under it too. The window starts at 48 KiB and holds at least
//! four packets, unless all packets are being lost. A link counts as *slow* while its window is below 48 KiB.
//!
//! The tests in `src/transport/tests/links` run QUIC over 500 generated links, whose rate, delay, queue, jitter and
//! loss change during a run. They check the delay of a steady load, the throughput and queue of a bulk transfer, and
//! the share of a competing Reno flow. That share is smallest behind a policer.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

use crate::capacity::{Capacity, Windows};
use crate::limits;
use crate::reno::Reno;

/// The smallest window, in packets. Fewer would leave most losses to a timeout.
const WINDOW_PACKETS_MIN: f64 = 4.0;
/// The share of a full queue's RTT at which Reno backs off as if it had lost a packet.
const FULL_SHARE: f64 = 0.95;
/// A path whose RTT is at least this long counts as far.
const FAR_RTT: Duration = Duration::from_millis(5);
/// The length of one RTT measurement period. Paths change, so the minimum RTT is taken over only the current and the
/// previous period.
const PERIOD: Duration = Duration::from_secs(10);

/// The controller's measurements of the current path.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PathState {
    /// The recent minimum RTT, which is zero before the first acknowledgement.
    pub(crate) min_rtt: Duration,
    /// Whether the path has a queue, or has turned out to be slow.
    pub(crate) is_congested: bool,
    /// Whether the sender takes whatever the window allows.
    pub(crate) is_filled: bool,
    /// The typical duration of a burst of losses, which is zero if losses are independent.
    pub(crate) burst: Duration,
    /// The number of bytes that the peer has acknowledged.
    pub(crate) acked_bytes: u64,
}

impl PathState {
    pub(crate) fn of(controller: Box<dyn Controller>) -> Self {
        controller.into_any().downcast::<LossTolerant>().map_or_else(|_| Self::default(), |path| path.state())
    }

    /// Returns whether the path has high latency. This uses the minimum RTT, because most RTT samples are too high when
    /// the process at either end is busy.
    pub(crate) fn is_far(self) -> bool {
        self.min_rtt >= FAR_RTT
    }
}

/// Returns whether a connection's path has high latency.
pub(crate) fn is_far(connection: &quinn::Connection) -> bool {
    // Check quinn's own RTT estimate first, which is cheaper and settles the question for most connections.
    connection.rtt() >= FAR_RTT && PathState::of(connection.congestion_state()).is_far()
}

/// Returns the number of bytes that the peer has acknowledged on the connection's current path.
pub(crate) fn acked_bytes(connection: &quinn::Connection) -> u64 {
    PathState::of(connection.congestion_state()).acked_bytes
}

/// Creates the congestion controllers of one endpoint.
#[derive(Debug, Clone)]
pub(crate) struct LossTolerantFactory;

impl ControllerFactory for LossTolerantFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(LossTolerant::new(now, current_mtu))
    }
}

/// The minimum RTT of the last one or two periods.
#[derive(Debug, Clone)]
struct MinRtt {
    current: Duration,
    previous: Duration,
    period_start: Instant,
}

impl MinRtt {
    fn new(now: Instant) -> Self {
        Self { current: Duration::MAX, previous: Duration::MAX, period_start: now }
    }

    fn add(&mut self, now: Instant, rtt: Duration) {
        let age = now.saturating_duration_since(self.period_start);
        if age > PERIOD {
            // If no acknowledgement arrived for a whole period, the earlier minimum is stale.
            let previous = if age > 2 * PERIOD { Duration::MAX } else { self.current };
            *self = Self { previous, ..Self::new(now) };
        }
        self.current = self.current.min(rtt);
    }

    /// Returns the minimum, or `None` before the first sample.
    fn get(&self) -> Option<Duration> {
        Some(self.current.min(self.previous)).filter(|rtt| *rtt < Duration::MAX)
    }
}

/// Notices when a queue is about to overflow again. A full queue may drop only the packets of flows that are not paced, so
/// a paced sender that waited for its own losses would crowd them out.
#[derive(Debug, Clone, Default)]
struct Overflow {
    /// The smoothed RTT at the last acknowledgement.
    rtt: Duration,
    /// The smoothed RTT at the last loss behind a queue.
    full_rtt: Option<Duration>,
}

impl Overflow {
    /// Records the smoothed RTT. Returns whether it has just come close to that of a full queue.
    fn is_approached(&mut self, rtt: Duration) -> bool {
        let previous = std::mem::replace(&mut self.rtt, rtt);
        self.full_rtt.is_some_and(|full| rtt > previous && (previous..rtt).contains(&full.mul_f64(FULL_SHARE)))
    }
}

/// The congestion controller of one path.
#[derive(Debug, Clone)]
struct LossTolerant {
    reno: Reno,
    capacity: Capacity,
    overflow: Overflow,
    min_rtt: MinRtt,
    mtu: u16,
    /// The bytes in flight after the last acknowledgement.
    in_flight: u64,
    acked_bytes: u64,
    /// Whether quinn has measured the RTT. Until the end of the first acknowledgement, its estimate is only a guess.
    has_rtt_sample: bool,
    /// Whether persistent congestion was reported and nothing has been acknowledged since.
    has_persistent_congestion: bool,
}

/// Returns the window of a path that is not known to be slow. It holds more packets than the peer may leave
/// unacknowledged, because a smaller window would wait for a delayed acknowledgement in every round trip.
fn ample_window(mtu: u16) -> u64 {
    limits::INITIAL_WINDOW.max(u64::from(limits::ACK_EVERY + 2) * u64::from(mtu))
}

impl LossTolerant {
    fn new(now: Instant, mtu: u16) -> Self {
        Self {
            reno: Reno::new(limits::INITIAL_WINDOW),
            capacity: Capacity::new(now, ample_window(mtu) as f64),
            overflow: Overflow::default(),
            min_rtt: MinRtt::new(now),
            mtu,
            in_flight: 0,
            acked_bytes: 0,
            has_rtt_sample: false,
            has_persistent_congestion: false,
        }
    }

    fn windows(&self) -> Windows {
        Windows {
            current: self.window() as f64,
            min: WINDOW_PACKETS_MIN * f64::from(self.mtu),
            ample: ample_window(self.mtu) as f64,
        }
    }

    fn state(&self) -> PathState {
        PathState {
            min_rtt: self.min_rtt.get().unwrap_or_default(),
            is_congested: self.capacity.has_long_queue() || self.window() < ample_window(self.mtu),
            is_filled: self.capacity.is_filled(),
            burst: self.capacity.burst(),
            acked_bytes: self.acked_bytes,
        }
    }
}

impl Controller for LossTolerant {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.has_persistent_congestion = false;
        self.acked_bytes += bytes;
        // Unlike the packet's own RTT, the smoothed one excludes the time for which the peer delays acknowledgements.
        let smoothed_rtt = if self.has_rtt_sample { rtt.get() } else { Duration::MAX };
        self.min_rtt.add(now, now.saturating_duration_since(sent).min(smoothed_rtt));
        self.capacity.on_ack(now, sent, bytes, !app_limited, self.windows());
        if !app_limited {
            self.reno.grow(sent, bytes, self.mtu);
        }
        if self.overflow.is_approached(rtt.get()) && self.capacity.is_queued(rtt.get()) {
            self.reno.back_off(now, sent, self.in_flight, self.mtu);
        }
    }

    fn on_end_acks(&mut self, _now: Instant, in_flight: u64, _app_limited: bool, _largest_acked: Option<u64>) {
        self.in_flight = in_flight;
        self.has_rtt_sample = true;
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        if is_persistent {
            // The losses of an outage say nothing about the capacity.
            self.has_persistent_congestion = true;
        } else if lost_bytes == 0 {
            // An event without lost bytes is an ECN mark.
            self.capacity.on_mark(now, sent, self.windows());
        } else {
            self.capacity.on_loss(sent, lost_bytes);
            if self.capacity.is_queued(self.overflow.rtt) {
                self.overflow.full_rtt = Some(self.overflow.rtt);
            }
        }
        self.reno.back_off(now, sent, self.in_flight, self.mtu);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        let is_slow = self.capacity.window() < self.windows().ample;
        self.mtu = new_mtu;
        let windows = self.windows();
        self.capacity.raise(if is_slow { windows.min } else { windows.ample });
    }

    #[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
    fn window(&self) -> u64 {
        if self.has_persistent_congestion {
            return 2 * u64::from(self.mtu);
        }
        self.reno.window().max(self.capacity.window() as u64)
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        limits::INITIAL_WINDOW
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn path() -> (LossTolerant, Instant) {
        let now = tokio::time::Instant::now().into_std();
        (LossTolerant::new(now, 1_200), now + MS)
    }

    #[test]
    fn loss_keeps_the_window() {
        let (mut path, now) = path();
        path.on_congestion_event(now, now, false, 30 * 1_200);
        assert_eq!(path.window(), limits::INITIAL_WINDOW);
    }

    #[test]
    fn marks_lower_the_window_once_per_round_trip() {
        let (mut path, now) = path();
        path.on_congestion_event(now + MS, now, false, 0);
        let lowered = path.window();
        assert!(lowered < limits::INITIAL_WINDOW && path.state().is_congested);
        path.on_congestion_event(now + 2 * MS, now, false, 0);
        assert_eq!(path.window(), lowered);
    }

    #[test]
    fn persistent_congestion_leaves_two_packets() {
        let (mut path, now) = path();
        path.on_congestion_event(now, now, true, 1_200);
        assert_eq!(path.window(), 2 * 1_200);
    }

    #[test]
    fn window_holds_more_packets_than_may_stay_unacknowledged() {
        let (mut path, now) = path();
        for mtu in [1_200, 1_452, 9_000, 65_000] {
            path.on_mtu_update(mtu);
            path.on_congestion_event(now, now, false, 1_200);
            assert!(path.window() > u64::from(limits::ACK_EVERY + 1) * u64::from(mtu), "{mtu}");
        }
    }

    #[test]
    fn min_rtt_expires_after_two_periods() {
        let now = tokio::time::Instant::now().into_std();
        let mut min_rtt = MinRtt::new(now);
        min_rtt.add(now, MS);
        min_rtt.add(now + PERIOD + MS, 50 * MS);
        assert_eq!(min_rtt.get(), Some(MS));
        min_rtt.add(now + 2 * PERIOD + 2 * MS, 50 * MS);
        assert_eq!(min_rtt.get(), Some(50 * MS));

        min_rtt.add(now + 2 * PERIOD + 3 * MS, MS);
        min_rtt.add(now + 5 * PERIOD, 50 * MS);
        assert_eq!(min_rtt.get(), Some(50 * MS), "samples from before the silence are discarded");
    }
}
