//! Congestion control that tolerates random loss.
//!
//! Cubic shrinks its window on every loss, so at 50 ms RTT and 3% loss it would send only a handful of packets per round
//! trip. The window is therefore derived from two signals that random loss does not affect:
//!
//! - **Delay.** A congested path queues packets before it drops them. On a *far* path, Cubic sees a loss only while the
//!   RTT shows a queue. That shares a bottleneck fairly with TCP. Jitter and busy processes also raise the RTT, so Cubic
//!   cannot lower the window below a floor.
//! - **Delivery rate.** [`crate::capacity`] caps the window at what the path delivers. It handles the paths that cannot
//!   carry the floor, and those that drop packets without queueing them.
//!
//! Persistent congestion and ECN marks are always reported to Cubic. Retransmission remains QUIC's responsibility.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

use crate::capacity::{Capacity, PathState};
use crate::limits;

/// The path is considered to be queueing packets if `rtt > min + min / QUEUE_DIVISOR + QUEUE_SLACK`, where `min` is the
/// minimum smoothed RTT.
const QUEUE_DIVISOR: u32 = 4;
/// Allowance for processing and scheduling delays, which increase the RTT without a queue.
const QUEUE_SLACK: Duration = Duration::from_millis(5);
/// A queue is long if it is within this fraction of the longest recent one.
const LONG_QUEUE_DIVISOR: u32 = 5;
/// The smallest window of a path that delivers anything, in packets. Fewer would leave most losses to a timeout.
const WINDOW_PACKETS_MIN: u64 = 6;
/// A path whose RTT is at least this long counts as far. On shorter paths, every loss is reported to Cubic. Such a loss
/// costs little throughput, because the window grows back quickly.
const FAR_RTT: Duration = Duration::from_millis(5);
/// The length of one RTT measurement period. Paths change, so the minimum RTT is taken over only the current and the
/// previous period.
const PERIOD: Duration = Duration::from_secs(10);

/// Returns whether a connection's path has high latency. This uses the minimum RTT, because most RTT samples are too
/// high when the process at either end is busy.
pub(crate) fn is_far(connection: &quinn::Connection) -> bool {
    // Check quinn's own RTT estimate first. It can be more recent than the controller's, which is updated only when the
    // next acknowledgement arrives.
    if connection.rtt() < FAR_RTT {
        return false;
    }
    controller(connection).is_some_and(|path| path.delay.min_rtt().is_some_and(|rtt| rtt >= FAR_RTT))
}

/// Returns the number of bytes that the peer has acknowledged on the connection's current path.
pub(crate) fn acked_bytes(connection: &quinn::Connection) -> u64 {
    controller(connection).map_or(0, |path| path.acked_bytes)
}

/// Checks whether the connection's path has a queue, or has turned out to deliver less than the window allows.
pub(crate) fn is_congested(connection: &quinn::Connection) -> bool {
    controller(connection).is_some_and(|path| path.delay.has_queue || path.ceiling() < path.floor())
}

fn controller(connection: &quinn::Connection) -> Option<Box<LossTolerant>> {
    connection.congestion_state().into_any().downcast().ok()
}

/// Creates the congestion controllers of one endpoint.
#[derive(Debug, Clone)]
pub(crate) struct LossTolerantConfig(Arc<CubicConfig>);

impl Default for LossTolerantConfig {
    fn default() -> Self {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(limits::INITIAL_WINDOW);
        Self(Arc::new(cubic))
    }
}

impl ControllerFactory for LossTolerantConfig {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(LossTolerant::new(self.0.clone(), now, current_mtu))
    }
}

/// The RTT measurements of a path.
#[derive(Debug, Clone)]
struct Delay {
    /// Minimum smoothed RTT in the current and the previous period.
    min_smoothed: [Duration; 2],
    /// Like `min_smoothed`, but also includes the RTTs of individual packets. A busy process delays most packets, but
    /// the fastest packet still shows the real latency of the path.
    min_rtt: [Duration; 2],
    /// Maximum smoothed RTT in the current and the previous period.
    max_smoothed: [Duration; 2],
    first_ack: Option<Instant>,
    period_start: Instant,
    /// The packets of this period that belonged to a bulk transfer, minus the other packets.
    bulk_surplus: i64,
    is_far: bool,
    /// Whether the RTT at the last acknowledgement indicated queueing.
    has_queue: bool,
    is_queue_long: bool,
}

impl Delay {
    fn new(now: Instant) -> Self {
        Self {
            min_smoothed: [Duration::MAX; 2],
            min_rtt: [Duration::MAX; 2],
            max_smoothed: [Duration::ZERO; 2],
            first_ack: None,
            period_start: now,
            bulk_surplus: 0,
            is_far: false,
            has_queue: false,
            is_queue_long: false,
        }
    }

    /// Records the acknowledgement of a packet that was sent at `sent`. `rtt` is the smoothed RTT.
    fn on_ack(&mut self, now: Instant, sent: Instant, rtt: Duration, is_bulk: bool) {
        // quinn updates its estimate after this call, so the first acknowledgement comes with the initial guess. On a
        // longer path, that minimum would make every later RTT look like a queue.
        let is_first = *self.first_ack.get_or_insert(now) == now;
        let rtt = if is_first { now.saturating_duration_since(sent) } else { rtt };

        let age = now.saturating_duration_since(self.period_start);
        if age > PERIOD {
            // If no acknowledgement arrived for a whole period, the earlier minimum is stale and is discarded.
            let is_stale = age > 2 * PERIOD;
            let previous = |periods: [Duration; 2]| if is_stale { Duration::MAX } else { periods[0] };
            // A bulk transfer keeps the queue filled. If it accepted that delay as the path's own, it would stop backing
            // off, and would starve the flows that do.
            if is_stale || self.bulk_surplus <= 0 {
                self.min_smoothed = [Duration::MAX, previous(self.min_smoothed)];
            }
            self.min_rtt = [Duration::MAX, previous(self.min_rtt)];
            self.max_smoothed = [Duration::ZERO, self.max_smoothed[0]];
            self.period_start = now;
            self.bulk_surplus = 0;
        }

        self.bulk_surplus += if is_bulk { 1 } else { -1 };
        // After a change of the path, the smoothed RTT of a quiet connection stays too low for a long time.
        self.min_smoothed[0] = self.min_smoothed[0].min(rtt.max(now.saturating_duration_since(sent)));
        self.min_rtt[0] = self.min_rtt[0].min(rtt).min(now.saturating_duration_since(sent));
        let min_smoothed = self.min_smoothed[0].min(self.min_smoothed[1]);
        self.is_far = rtt >= FAR_RTT;
        self.has_queue = rtt > min_smoothed + min_smoothed / QUEUE_DIVISOR + QUEUE_SLACK;

        self.max_smoothed[0] = self.max_smoothed[0].max(rtt);
        let max_smoothed = self.max_smoothed[0].max(self.max_smoothed[1]);
        let longest_queue = max_smoothed.saturating_sub(min_smoothed);
        self.is_queue_long = self.has_queue && rtt + longest_queue / LONG_QUEUE_DIVISOR > max_smoothed;
    }

    /// Returns the recent minimum RTT, or `None` before the first sample.
    fn min_rtt(&self) -> Option<Duration> {
        self.min_rtt.into_iter().min().filter(|rtt| *rtt < Duration::MAX)
    }
}

/// The congestion controller of one path.
#[derive(Debug, Clone)]
struct LossTolerant {
    cubic: Cubic,
    delay: Delay,
    capacity: Capacity,
    mtu: u16,
    acked_bytes: u64,
    /// Whether persistent congestion was reported and nothing has been acknowledged since.
    has_persistent_congestion: bool,
}

impl LossTolerant {
    fn new(config: Arc<CubicConfig>, now: Instant, mtu: u16) -> Self {
        Self {
            cubic: Cubic::new(config, now, mtu),
            delay: Delay::new(now),
            capacity: Capacity::new(),
            mtu,
            acked_bytes: 0,
            has_persistent_congestion: false,
        }
    }

    /// Returns the lower bound of Cubic's window. It holds more packets than the peer may leave unacknowledged, because a
    /// smaller window would wait for a delayed acknowledgement in every round trip.
    fn floor(&self) -> u64 {
        if self.has_persistent_congestion {
            return 0;
        }
        limits::INITIAL_WINDOW.max(u64::from(limits::ACK_EVERY + 2) * u64::from(self.mtu))
    }

    /// Returns the upper bound of the window, which takes precedence over the floor.
    fn ceiling(&self) -> u64 {
        self.capacity.ceiling().max(WINDOW_PACKETS_MIN * u64::from(self.mtu))
    }

    /// Records an acknowledged packet. `rtt` is the smoothed RTT.
    fn measure(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: Duration) {
        self.has_persistent_congestion = false;
        self.acked_bytes += bytes;
        self.delay.on_ack(now, sent, rtt, !app_limited && self.window() > self.floor());
        let Delay { has_queue, is_queue_long, .. } = self.delay;
        let path = PathState { rtt, mtu: self.mtu, is_window_full: !app_limited, has_queue, is_queue_long };
        self.capacity.on_ack(now, sent, bytes, path);
    }
}

impl Controller for LossTolerant {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.measure(now, sent, bytes, app_limited, rtt.get());
        // When Cubic's window has reached the ceiling, the sender uses only part of that window, so acknowledgements do
        // not show that the path has spare capacity. Report them as application-limited, so that Cubic does not grow
        // its window.
        let is_capped = self.cubic.window() >= self.ceiling();
        self.cubic.on_ack(now, sent, bytes, app_limited || is_capped, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        if is_persistent {
            self.has_persistent_congestion = true;
            self.capacity.on_outage();
        } else {
            self.capacity.on_loss(sent, lost_bytes);
        }
        // An event without lost bytes is an ECN mark: a router reports that its queue is growing.
        if is_persistent || lost_bytes == 0 || !self.delay.is_far || self.delay.has_queue {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu;
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(self.floor()).min(self.ceiling())
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.cubic.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const PACKET: u64 = 1_200;

    /// Simulates the acknowledgement of a packet that was sent one round trip ago.
    fn on_ack(path: &mut LossTolerant, now: Instant, rtt: Duration) {
        path.measure(now, now.checked_sub(rtt).unwrap(), PACKET, true, rtt);
    }

    /// Returns a controller that has seen one acknowledgement per millisecond for a second, and the current time.
    fn path(rtt: Duration) -> (LossTolerant, Instant) {
        let mut now = tokio::time::Instant::now().into_std();
        let mut path = LossTolerant::new(LossTolerantConfig::default().0, now, 1_200);
        for _ in 0..1_000 {
            now += MS;
            on_ack(&mut path, now, rtt);
        }
        (path, now)
    }

    /// Reports one lost packet and returns the resulting window.
    fn after_loss(path: &mut LossTolerant, now: Instant) -> u64 {
        path.on_congestion_event(now, now, false, PACKET);
        path.window()
    }

    #[test]
    fn random_loss_on_far_path_keeps_window() {
        let (mut far, now) = path(50 * MS);
        assert_eq!(after_loss(&mut far, now), limits::INITIAL_WINDOW);
        assert_eq!(far.cubic.window(), limits::INITIAL_WINDOW, "the loss was reported to Cubic");
        let (mut near, now) = path(MS);
        assert_eq!(after_loss(&mut near, now), limits::INITIAL_WINDOW);
        assert!(near.cubic.window() < limits::INITIAL_WINDOW, "the loss was hidden from Cubic");
    }

    #[test]
    fn window_holds_more_packets_than_may_stay_unacknowledged() {
        let (mut near, now) = path(MS);
        for mtu in [1_200, 1_452, 9_000, 65_000] {
            near.on_mtu_update(mtu);
            assert!(after_loss(&mut near, now) > u64::from(limits::ACK_EVERY + 1) * u64::from(mtu), "{mtu}");
        }
    }

    #[test]
    fn initial_rtt_estimate_is_no_minimum() {
        let sent = tokio::time::Instant::now().into_std();
        let mut delay = Delay::new(sent);
        delay.on_ack(sent + 300 * MS, sent, 100 * MS, false);
        delay.on_ack(sent + 301 * MS, sent + MS, 300 * MS, false);
        assert!(!delay.has_queue);
    }

    #[test]
    fn loss_with_queueing_reaches_cubic() {
        let (mut full, now) = path(50 * MS);
        on_ack(&mut full, now, 80 * MS);
        assert_eq!(after_loss(&mut full, now), limits::INITIAL_WINDOW);
        assert!(full.cubic.window() < limits::INITIAL_WINDOW, "the loss was hidden from Cubic");
        on_ack(&mut full, now, 60 * MS);
        assert!(!full.delay.has_queue, "the queue is gone");
    }

    #[test]
    fn persistent_congestion_and_ecn_reach_cubic() {
        let (mut silent, now) = path(50 * MS);
        silent.on_congestion_event(now, now, true, PACKET);
        assert_eq!(silent.window(), 2 * PACKET);
        on_ack(&mut silent, now, 50 * MS);
        assert_eq!(silent.window(), limits::INITIAL_WINDOW);
        let (mut marked, now) = path(50 * MS);
        marked.on_congestion_event(now, now, false, 0);
        assert!(marked.cubic.window() < limits::INITIAL_WINDOW);
    }

    #[test]
    fn one_burst_of_losses_does_not_cap_the_window() {
        let (mut path, now) = path(50 * MS);
        path.measure(now + MS, now, PACKET, false, 50 * MS);
        path.on_congestion_event(now + MS, now, false, 30 * PACKET);
        for step in 2..300 {
            path.measure(now + MS * step, now, PACKET, false, 50 * MS);
            assert_eq!(path.capacity.ceiling(), u64::MAX);
        }
    }

    #[test]
    fn window_holds_six_packets_after_an_overflow() {
        let (mut policed, now) = path(50 * MS);
        policed.on_mtu_update(9_000);
        for round in 1..200 {
            let now = now + 50 * MS * round;
            policed.measure(now, now, PACKET, false, 50 * MS);
            policed.on_congestion_event(now, now, false, 9_000);
            if policed.capacity.ceiling() < u64::MAX {
                break;
            }
        }
        assert!(policed.capacity.ceiling() < 54_000);
        assert_eq!(policed.window(), 54_000);
    }

    #[test]
    fn rtt_increase_is_learned_after_two_periods() {
        let (mut moved, now) = path(MS);
        on_ack(&mut moved, now, 50 * MS);
        assert!(moved.delay.has_queue, "the longer RTT looks like queueing at first");
        assert_eq!(after_loss(&mut moved, now), limits::INITIAL_WINDOW);
        on_ack(&mut moved, now + PERIOD + MS, 50 * MS);
        on_ack(&mut moved, now + 2 * PERIOD + 2 * MS, 50 * MS);
        assert!(!moved.delay.has_queue);
    }

    #[test]
    fn min_rtt_expires_after_two_periods() {
        let (mut path, now) = path(50 * MS);
        assert_eq!(path.delay.min_rtt(), Some(50 * MS));
        path.delay.on_ack(now, now.checked_sub(MS).unwrap(), 50 * MS, false);
        assert_eq!(path.delay.min_rtt(), Some(MS), "one fast packet must lower the minimum RTT");
        on_ack(&mut path, now + PERIOD, 50 * MS);
        assert_eq!(path.delay.min_rtt(), Some(MS));
        on_ack(&mut path, now + 2 * PERIOD + MS, 50 * MS);
        assert_eq!(path.delay.min_rtt(), Some(50 * MS));

        on_ack(&mut path, now + 2 * PERIOD + 2 * MS, MS);
        on_ack(&mut path, now + 5 * PERIOD, 50 * MS);
        assert_eq!(path.delay.min_rtt(), Some(50 * MS), "samples from before the silence are discarded");
    }
}
