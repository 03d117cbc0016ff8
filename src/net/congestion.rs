//! How much may be under way on a connection: Cubic, which is told of a loss only where the path shows signs of being
//! full.
//!
//! A full path makes packets wait before it loses some. Radio links and long lines lose packets while nothing waits;
//! Cubic would answer each with less, and at 50 ms and 3 % be left with a handful of packets a round trip. Where losses
//! become many, or a whole period was lost, it is told in any case; else a far path keeps at least the window that a
//! new connection has. It decides nothing about what is sent again: that is QUIC's.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use quinn::congestion::Controller;
use quinn::congestion::ControllerFactory;
use quinn::congestion::ControllerMetrics;
use quinn::congestion::Cubic;
use quinn::congestion::CubicConfig;
use quinn_proto::RttEstimator;

use crate::limits;
use crate::net::policer::Policer;

/// A round trip longer than the shortest by this share of it, and by the slack, is one with a queue.
const QUEUE_SHARE: u32 = 4;
/// What processes and their schedulers add to a round trip without a queue.
const QUEUE_SLACK: Duration = Duration::from_millis(5);
/// The round trip from which on a path is far. On shorter ones Cubic is told of every loss: it has made up for it
/// before anybody notices.
const FAR: Duration = Duration::from_millis(5);
/// The shortest round trip is that of so long at least, and of twice as long at most: paths change.
const PERIOD: Duration = Duration::from_secs(10);
/// How many bytes in a thousand may be lost without a sign of a queue.
const LOST_MAX: u64 = 100;
/// Bytes over which losses are counted: older ones count half.
const COUNTED: u64 = 256 * 1_024;

/// Whether a connection's path is far: by its shortest round trip, since busy processes at its ends lengthen all
/// others.
pub(crate) fn is_far(connection: &quinn::Connection) -> bool {
    // The controller is told of a round trip only with the next.
    if connection.rtt() < FAR {
        return false;
    }
    let path = connection.congestion_state().into_any().downcast::<Tolerant>();
    path.is_ok_and(|path| path.signs.quickest().is_some_and(|trip| trip >= FAR))
}

/// Makes the controllers of one endpoint.
#[derive(Debug, Clone)]
pub(crate) struct TolerantConfig(Arc<CubicConfig>);

impl Default for TolerantConfig {
    fn default() -> Self {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(limits::INITIAL_WINDOW);
        Self(Arc::new(cubic))
    }
}

impl ControllerFactory for TolerantConfig {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let cubic = Cubic::new(self.0.clone(), now, current_mtu);
        Box::new(Tolerant { cubic, signs: Signs::new(now), policer: Policer::new(now), mtu: current_mtu })
    }
}

/// What the path shows of itself.
#[derive(Debug, Clone)]
struct Signs {
    /// The shortest round trips of this period and of the one before.
    shortest: [Duration; 2],
    /// The same, of single packets, too. Busy processes lengthen most of them, but never all.
    quickest: [Duration; 2],
    since: Instant,
    is_far: bool,
    /// Whether packets wait somewhere on the path, by the last acknowledgement.
    has_queue: bool,
    /// Whether nothing arrived in a whole period that is known to be lost.
    is_silent: bool,
    arrived: u64,
    lost: u64,
}

impl Signs {
    fn new(now: Instant) -> Self {
        Self {
            shortest: [Duration::MAX; 2],
            quickest: [Duration::MAX; 2],
            since: now,
            is_far: false,
            has_queue: false,
            is_silent: false,
            arrived: 0,
            lost: 0,
        }
    }

    /// An acknowledgement came, for so many bytes that were sent then; round trips usually take so long.
    fn arrived(&mut self, now: Instant, sent: Instant, trip: Duration, bytes: u64) {
        let age = now.saturating_duration_since(self.since);
        if age > PERIOD {
            // After a silence, what was known is too old.
            let before = |of: [Duration; 2]| if age > 2 * PERIOD { Duration::MAX } else { of[0] };
            self.shortest = [Duration::MAX, before(self.shortest)];
            self.quickest = [Duration::MAX, before(self.quickest)];
            self.since = now;
        }

        self.shortest[0] = self.shortest[0].min(trip);
        self.quickest[0] = self.quickest[0].min(trip).min(now.saturating_duration_since(sent));
        let shortest = self.shortest[0].min(self.shortest[1]);

        self.is_far = trip >= FAR;
        self.has_queue = trip > shortest + shortest / QUEUE_SHARE + QUEUE_SLACK;
        self.is_silent = false;
        self.count(bytes, 0);
    }

    /// The quickest round trip of late, once there was one.
    fn quickest(&self) -> Option<Duration> {
        self.quickest.into_iter().min().filter(|trip| *trip < Duration::MAX)
    }

    fn count(&mut self, arrived: u64, lost: u64) {
        (self.arrived, self.lost) = (self.arrived + arrived, self.lost + lost);
        if self.arrived + self.lost > COUNTED {
            (self.arrived, self.lost) = (self.arrived / 2, self.lost / 2);
        }
    }

    /// Whether a loss on this path is no sign of a queue that is full.
    fn excuse(&self) -> bool {
        self.is_far && !self.has_queue && !self.loses_much()
    }

    fn loses_much(&self) -> bool {
        self.lost * 1_000 > (self.arrived + self.lost) * LOST_MAX
    }

    /// What may be under way at least.
    fn floor(&self) -> u64 {
        if self.is_far && !self.is_silent && !self.loses_much() { limits::INITIAL_WINDOW } else { 0 }
    }
}

/// The controller of one path.
#[derive(Debug, Clone)]
struct Tolerant {
    cubic: Cubic,
    signs: Signs,
    policer: Policer,
    mtu: u16,
}

impl Tolerant {
    /// A window without room for a packet lets nothing out, and so no acknowledgement would ever lift it.
    fn ceiling(&self) -> u64 {
        self.policer.ceiling().max(2 * u64::from(self.mtu))
    }
}

impl Controller for Tolerant {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.signs.arrived(now, sent, rtt.get(), bytes);
        self.policer.arrived(now, rtt.get(), bytes, !app_limited && self.signs.is_far && !self.signs.has_queue);
        // Under a ceiling Cubic learns nothing of how much more the path would take.
        let is_held_back = self.cubic.window() >= self.ceiling();
        self.cubic.on_ack(now, sent, bytes, app_limited || is_held_back, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.signs.count(0, lost_bytes);
        self.policer.lost(sent, lost_bytes);
        self.signs.is_silent |= is_persistent;
        // An event without lost bytes is a router's own word that its queue grows.
        if is_persistent || lost_bytes == 0 || !self.signs.excuse() {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu;
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(self.signs.floor()).min(self.ceiling())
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

    /// An acknowledgement comes, for a packet that was sent a round trip ago.
    fn arrived(path: &mut Tolerant, now: Instant, trip: Duration) {
        path.signs.arrived(now, now.checked_sub(trip).unwrap(), trip, PACKET);
    }

    /// A path over which packets have come for a while, one a millisecond.
    fn path(trip: Duration) -> (Tolerant, Instant) {
        let mut now = tokio::time::Instant::now().into_std();
        let cubic = Cubic::new(TolerantConfig::default().0, now, 1_200);
        let mut path = Tolerant { cubic, signs: Signs::new(now), policer: Policer::new(now), mtu: 1_200 };
        for _ in 0..1_000 {
            now += MS;
            arrived(&mut path, now, trip);
        }
        (path, now)
    }

    /// The window after a loss.
    fn after_loss(path: &mut Tolerant, now: Instant) -> u64 {
        path.on_congestion_event(now, now, false, PACKET);
        path.window()
    }

    #[test]
    fn a_loss_on_a_far_path_without_a_queue_takes_nothing_from_the_window() {
        let (mut far, now) = path(50 * MS);
        assert_eq!(after_loss(&mut far, now), limits::INITIAL_WINDOW);
        assert_eq!(far.cubic.window(), limits::INITIAL_WINDOW, "Cubic was told");
        let (mut near, now) = path(MS);
        assert!(after_loss(&mut near, now) < limits::INITIAL_WINDOW);
    }

    #[test]
    fn cubic_is_told_where_there_is_a_queue_and_a_far_path_keeps_the_first_window() {
        let (mut full, now) = path(50 * MS);
        arrived(&mut full, now, 80 * MS);
        assert_eq!(after_loss(&mut full, now), limits::INITIAL_WINDOW);
        assert!(full.cubic.window() < limits::INITIAL_WINDOW, "Cubic was not told");
        arrived(&mut full, now, 60 * MS);
        assert!(full.signs.excuse(), "the queue is gone");
    }

    #[test]
    fn many_losses_a_lost_period_and_the_word_of_a_router_are_always_told() {
        let (mut lossy, now) = path(50 * MS);
        let lost = (1..200).find(|_| after_loss(&mut lossy, now) < limits::INITIAL_WINDOW);
        assert!(lost.is_some_and(|lost| lost > 5), "a tenth of 100 to 200 packets: {lost:?}");
        let (mut silent, now) = path(50 * MS);
        silent.on_congestion_event(now, now, true, PACKET);
        assert_eq!(silent.window(), 2 * PACKET);
        arrived(&mut silent, now, 50 * MS);
        assert_eq!(silent.window(), limits::INITIAL_WINDOW);
        let (mut marked, now) = path(50 * MS);
        marked.on_congestion_event(now, now, false, 0);
        assert!(marked.cubic.window() < limits::INITIAL_WINDOW);
    }

    #[test]
    fn the_lowest_ceiling_has_room_for_the_largest_packets() {
        let (mut policed, mut now) = path(50 * MS);
        policed.on_mtu_update(9_000);
        while policed.policer.ceiling() == u64::MAX {
            now += 50 * MS;
            policed.policer.lost(now, 9_000);
            policed.policer.arrived(now, 50 * MS, PACKET, true);
        }
        assert!(policed.policer.ceiling() < 9_000);
        assert_eq!(policed.window(), 18_000);
    }

    #[test]
    fn a_path_that_became_longer_keeps_its_window_and_is_known_as_such_after_two_periods() {
        let (mut moved, now) = path(MS);
        arrived(&mut moved, now, 50 * MS);
        assert!(moved.signs.has_queue, "for all that is known");
        assert_eq!(after_loss(&mut moved, now), limits::INITIAL_WINDOW);
        arrived(&mut moved, now + PERIOD + MS, 50 * MS);
        arrived(&mut moved, now + 2 * PERIOD + 2 * MS, 50 * MS);
        assert!(!moved.signs.has_queue);
    }

    #[test]
    fn one_quick_packet_makes_a_path_near_until_two_periods_had_none() {
        let (mut path, now) = path(50 * MS);
        assert_eq!(path.signs.quickest(), Some(50 * MS));
        path.signs.arrived(now, now.checked_sub(MS).unwrap(), 50 * MS, PACKET);
        assert_eq!(path.signs.quickest(), Some(MS), "a busy process delays the others");
        arrived(&mut path, now + PERIOD, 50 * MS);
        assert_eq!(path.signs.quickest(), Some(MS));
        arrived(&mut path, now + 2 * PERIOD + MS, 50 * MS);
        assert_eq!(path.signs.quickest(), Some(50 * MS));

        arrived(&mut path, now + 2 * PERIOD + 2 * MS, MS);
        arrived(&mut path, now + 5 * PERIOD, 50 * MS);
        assert_eq!(path.signs.quickest(), Some(50 * MS), "nothing is known of the silence before");
    }
}
