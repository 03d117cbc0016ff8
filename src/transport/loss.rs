//! Measures the packet loss of a connection, and decides when its packets are [duplicated](crate::duplication).
//!
//! Duplication starts at a loss on a path that is far, lossy, lightly loaded and not congested. It stops at the first
//! sign of congestion, after [`QUIET_PERIOD`] without a loss, and otherwise after [`DUPLICATION_PERIOD`]. It then needs
//! another loss to start again, because the duplicates themselves may have been causing the losses at a policer.
//!
//! A connection duplicates only while all of these hold:
//!
//! - Its round trip is at least 5 ms, and it has lost more than about 0.6% of its packets, on more than one occasion.
//! - The path shows no queue and is not slow, and the connection does not fill its window.
//! - Fewer than a quarter of its packets are lost together with their duplicates, as they would be at a policer.
//! - It sends at most 1 MiB/s, which also bounds the cost of the duplicates.
//!
//! If losses are independent, both copies leave together. If they come in bursts, the duplicate follows after twice the
//! length of a burst, and at most a third of the round trip. That length is the time in which the connection sends as
//! many packets as it typically loses at once.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::congestion::PathState;
use crate::duplication::{Allowance, Allowances, CopiedPackets};
use crate::limits::ACK_DELAY_MAX;

/// The minimum time between two updates.
const UPDATE_INTERVAL: Duration = Duration::from_millis(125);
/// The bytes that a connection may duplicate per update, which amounts to 1 MiB/s. A connection that sends more than
/// that duplicates nothing.
const ALLOWANCE: usize = 128 * 1024;
/// The time after which a packet counts half as much in the estimate.
const HALF_LIFE: Duration = Duration::from_secs(10);
/// The number of delivered packets that the estimate assumes in addition to the counted ones. They make the estimate
/// fall to zero on an idle connection.
const PRIOR_PACKETS: f64 = 20.0;
/// The lowest loss rate at which packets are duplicated. Below it, few requests gain anything, whereas on a link with jitter
/// every further packet can delay those behind it.
const DUPLICATION_LOSS_MIN: f64 = 0.006;
/// The loss rate from which full packets get a second duplicate. Such a packet is part of a longer message, which is late
/// if any of its packets is. At this rate, two copies leave a fifth of the messages of ten packets late.
const TRIPLING_LOSS_MIN: f64 = 0.15;
/// The number of recently duplicated packets from which that loss counts as random. A policer ends duplication sooner.
const TRIPLING_PACKETS_MIN: f64 = 400.0;
/// The space that a packet may leave unused and still count as full.
const FULL_PACKET_SLACK: usize = 32;
/// The time for which packets are duplicated after a loss.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// The longest time for which packets are duplicated without a break. A break delays the requests of a few round trips.
const DUPLICATION_PERIOD: Duration = Duration::from_secs(60);
/// The share of lost packets in one update that may be a sign of congestion, and the packets that it takes to tell.
const HEAVY_LOSS: f64 = 0.25;
const HEAVY_LOSS_PACKETS_MIN: f64 = 16.0;
/// The time without duplicates after a sign of congestion.
const CONGESTION_PAUSE: Duration = Duration::from_secs(1);
/// Duplication does not start while the smoothed RTT exceeds the minimum by this fraction.
const START_DELAY_DIVISOR: u32 = 3;
/// The number of typical bursts of loss by which a duplicate follows its original. Few bursts last that long.
const SPACING_BURSTS: u32 = 2;
/// The spacing is at most this fraction of the round trip, because a later duplicate gains little over a retransmission.
const SPACING_RTT_DIVISOR: u32 = 3;

/// The measurements of the path from this process to a peer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PathReport {
    /// The smoothed round-trip time.
    pub rtt: Duration,
    /// The congestion window, in bytes.
    pub window: u64,
    /// Whether the path is slow or has a long queue, so that its losses may be congestion.
    pub is_congested: bool,
    /// The share of recent packets that did not reach the peer. A duplicate counts as a packet.
    pub loss: f64,
    /// The number of recent occasions on which packets were found to be lost. An outage is one occasion.
    pub loss_events: f64,
    /// The time since the last loss was noticed, or `None` if no packet has been lost.
    pub since_loss: Option<Duration>,
}

/// Counts of packets, which decay with [`HALF_LIFE`].
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    sent: f64,
    /// The packets among `sent` that were sent twice, and those that were sent three times.
    duplicated: f64,
    tripled: f64,
    /// The packets of which no copy has arrived.
    lost: f64,
    loss_events: f64,
}

impl Counts {
    /// Ages the counts by `elapsed`, and adds the counts of that time.
    fn add(&mut self, elapsed: Duration, new: Self) {
        let half_lives = elapsed.div_duration_f64(HALF_LIFE);
        let decay = 0.5_f64.powf(half_lives);
        // The new packets may have been sent at any time since the last update.
        let weight = decay.sqrt();
        self.sent = self.sent * decay + new.sent * weight;
        self.duplicated = self.duplicated * decay + new.duplicated * weight;
        self.tripled = self.tripled * decay + new.tripled * weight;
        self.lost = self.lost * decay + new.lost * weight;
        self.loss_events = self.loss_events * decay + new.loss_events * weight;
    }

    /// Returns the loss rate `p` of single packets. QUIC reports a packet as lost only if all its copies are, so this solves
    /// `lost = single * p + duplicated * p² + tripled * p³` by bisection.
    fn loss(&self) -> f64 {
        let single = (self.sent - self.duplicated - self.tripled).max(0.0) + PRIOR_PACKETS;
        let (mut low, mut high) = (0.0_f64, 1.0_f64);
        for _ in 0..24 {
            let p = low.midpoint(high);
            if p * (single + p * (self.duplicated + p * self.tripled)) <= self.lost { low = p } else { high = p }
        }
        low
    }

    /// Returns the loss rate less one standard deviation, because a few losses can be close together by chance.
    fn loss_at_least(&self) -> f64 {
        Self { lost: (self.lost - self.lost.sqrt()).max(0.0), ..*self }.loss()
    }
}

#[derive(Debug, Clone, Copy)]
enum Duplication {
    /// Losses before `ignore_losses_until` do not start duplication.
    Off {
        ignore_losses_until: Instant,
    },
    On {
        until: Instant,
    },
}

/// The loss estimate of one connection, and its decision to duplicate.
#[derive(Debug)]
pub(crate) struct LossEstimate {
    updated: Instant,
    /// The totals of the connection at the last update.
    totals: quinn::PathStats,
    sent_bytes: u64,
    counts: Counts,
    last_loss: Option<Instant>,
    duplication: Duplication,
}

impl LossEstimate {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            updated: now,
            totals: quinn::PathStats::default(),
            sent_bytes: 0,
            counts: Counts::default(),
            last_loss: None,
            duplication: Duplication::Off { ignore_losses_until: now },
        }
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now >= self.updated + UPDATE_INTERVAL
    }

    /// Adds the packets since the last update, of which `copied` were sent with duplicates. Returns the allowance until
    /// the next update, if packets are to be duplicated.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        stats: &quinn::ConnectionStats,
        copied: CopiedPackets,
        path: impl FnOnce() -> PathState,
    ) -> Option<Allowance> {
        let elapsed = now.saturating_duration_since(self.updated);
        let new = Counts {
            sent: stats.path.sent_packets.saturating_sub(self.totals.sent_packets) as f64,
            duplicated: copied.doubled as f64,
            tripled: copied.tripled as f64,
            lost: stats.path.lost_packets.saturating_sub(self.totals.lost_packets) as f64,
            loss_events: stats.path.congestion_events.saturating_sub(self.totals.congestion_events) as f64,
        };
        let sent_bytes = stats.udp_tx.bytes.saturating_sub(self.sent_bytes);
        self.counts.add(elapsed, new);
        if new.lost > 0.0 {
            self.last_loss = Some(now);
        }
        self.updated = now;
        self.totals = stats.path;
        self.sent_bytes = stats.udp_tx.bytes;

        if let Duplication::Off { ignore_losses_until } = self.duplication {
            // A single loss event can be an accident, or the end of an outage.
            let is_lossy = self.counts.loss_events > 1.0 && self.counts.loss_at_least() >= DUPLICATION_LOSS_MIN;
            if new.lost == 0.0 || now < ignore_losses_until || !is_lossy {
                return None;
            }
        }

        let path = path();
        let is_light = sent_bytes as f64 <= ALLOWANCE as f64 * elapsed.div_duration_f64(UPDATE_INTERVAL);
        // A policer drops a packet together with its duplicates, whereas random loss rarely does.
        let is_heavy = new.sent >= HEAVY_LOSS_PACKETS_MIN && new.lost > HEAVY_LOSS * new.sent;
        let is_futile = is_heavy && new.duplicated + new.tripled > new.sent / 2.0;
        let has_room = is_light && path.is_far() && !path.is_congested && !path.is_filled && !is_futile;
        // The controller needs a few round trips to recognize a queue, whose first losses must not start duplication.
        let may_start = has_room && stats.path.rtt < path.min_rtt + path.min_rtt / START_DELAY_DIVISOR + ACK_DELAY_MAX;
        let is_quiet = self.last_loss.is_none_or(|noticed| now >= noticed + QUIET_PERIOD);
        self.duplication = match self.duplication {
            Duplication::On { .. } if !has_room => {
                let pause = if path.is_congested || is_heavy { CONGESTION_PAUSE } else { Duration::ZERO };
                Duplication::Off { ignore_losses_until: now + pause }
            }
            // The losses of the duplicated packets are reported for about another round trip.
            Duplication::On { until } if now >= until || is_quiet => {
                Duplication::Off { ignore_losses_until: now + 2 * stats.path.rtt }
            }
            Duplication::Off { .. } if may_start => Duplication::On { until: now + DUPLICATION_PERIOD },
            unchanged => unchanged,
        };

        let spacing = path.burst.saturating_mul(SPACING_BURSTS).min(stats.path.rtt / SPACING_RTT_DIVISOR);
        let full_packet = usize::from(stats.path.current_mtu).saturating_sub(FULL_PACKET_SLACK);
        let is_proven = self.counts.duplicated + self.counts.tripled >= TRIPLING_PACKETS_MIN;
        let tripled_from = (is_proven && self.counts.loss_at_least() >= TRIPLING_LOSS_MIN).then_some(full_packet);
        matches!(self.duplication, Duplication::On { .. }).then(|| Allowance::new(ALLOWANCE, spacing, tripled_from))
    }
}

/// Keeps the loss estimate and the allowance of one connection up to date.
#[derive(Debug)]
pub(crate) struct LossMonitor {
    allowances: Arc<Allowances>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    estimate: LossEstimate,
    /// The destination that holds this connection's allowance.
    allowed: Option<SocketAddr>,
}

impl LossMonitor {
    pub(crate) fn new(allowances: Arc<Allowances>) -> Self {
        Self { allowances, state: Mutex::new(State { estimate: LossEstimate::new(Instant::now()), allowed: None }) }
    }

    /// Updates the estimate and renews the allowance, unless that was done recently. Lanes call this before they write,
    /// so an idle connection needs no timer.
    pub(crate) fn update(&self, quic: &quinn::Connection) {
        let now = Instant::now();
        let mut state = self.state.lock();
        if !state.estimate.is_due(now) {
            return;
        }

        let previous = state.allowed.take().and_then(|destination| self.allowances.revoke(destination));
        let copied = previous.map(|allowance| allowance.copied_packets()).unwrap_or_default();
        let path = || PathState::of(quic.congestion_state());
        if let Some(allowance) = state.estimate.update(now, &quic.stats(), copied, path) {
            let destination = quic.remote_address();
            self.allowances.grant(destination, allowance);
            state.allowed = Some(destination);
        }
    }

    /// Returns the current measurements.
    pub(crate) fn report(&self, quic: &quinn::Connection) -> PathReport {
        self.update(quic);
        let path = quic.stats().path;
        let state = PathState::of(quic.congestion_state());
        let estimate = &self.state.lock().estimate;
        PathReport {
            rtt: path.rtt,
            window: path.cwnd,
            // The controller needs a few round trips to recognize a queue.
            is_congested: state.is_congested || path.rtt > 2 * state.min_rtt + ACK_DELAY_MAX,
            loss: estimate.counts.loss(),
            loss_events: estimate.counts.loss_events,
            since_loss: estimate.last_loss.map(|noticed| noticed.elapsed()),
        }
    }
}

impl Drop for LossMonitor {
    fn drop(&mut self) {
        if let Some(destination) = self.state.get_mut().allowed {
            self.allowances.revoke(destination);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_allows_for_duplicates() {
        for (duplicated, tripled) in [(0.0, 0.0), (5_000.0, 0.0), (10_000.0, 0.0), (2_000.0, 8_000.0)] {
            let lost = (10_000.0 - duplicated - tripled) * 0.2 + duplicated * 0.04 + tripled * 0.008;
            let loss = Counts { sent: 10_000.0, duplicated, tripled, lost, loss_events: lost }.loss();
            assert!((0.19..=0.2).contains(&loss), "{loss} with {duplicated} and {tripled} copied packets");
        }
    }

    #[test]
    fn few_losses_do_not_prove_a_lossy_path() {
        let is_lossy = |sent, lost| Counts { sent, lost, ..Counts::default() }.loss_at_least() >= DUPLICATION_LOSS_MIN;
        assert!(!is_lossy(200.0, 2.0) && !is_lossy(5_000.0, 25.0));
        assert!(is_lossy(5_000.0, 50.0) && is_lossy(15.0, 3.0));
    }

    #[test]
    fn estimate_falls_to_zero_without_traffic() {
        let mut counts = Counts { sent: 1_000.0, duplicated: 1_000.0, tripled: 0.0, lost: 40.0, loss_events: 40.0 };
        counts.add(14 * HALF_LIFE, Counts::default());
        assert!(counts.loss() < 0.001, "{counts:?}");
    }
}
