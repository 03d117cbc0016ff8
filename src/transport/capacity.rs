//! Estimates how much a path can deliver, and how much of its loss is random.
//!
//! A slow link, a short queue and a policer all drop what exceeds their capacity, so their losses stop when the sender
//! slows down. A radio link loses the same share at any rate. One measurement tells the two apart:
//!
//! 1. If a sender that fills the path loses clearly more than the path's random loss, it *drains* the path: it caps
//!    its window below the number of bytes that the path has just delivered per round trip.
//! 2. The path can carry that rate, so whatever is still lost is the new estimate of the random loss.
//! 3. If that estimate explains the original losses, the cap is removed. Otherwise the cap rises until the path overflows
//!    again. While the path has a queue, it rises no faster than the window of a TCP flow that may share that queue.
//!
//! Setting the window from the delivery rate follows Westwood+, and draining to measure follows BBR. No loss rate lowers
//! the window by itself, so throughput degrades gradually as loss rises.

use std::time::{Duration, Instant};

/// The number of acknowledged packets in a complete sample, which also lasts for at least one round trip.
const SAMPLE_PACKETS: u32 = 64;
/// The share of the delivered bytes to which the window is capped while the path is drained.
const DRAIN_GAIN: f64 = 0.75;
/// The share of the delivered bytes to which the cap returns after a drain, on a path without a queue.
const RESUME_GAIN: f64 = 0.92;
/// The share of bytes that a path without a queue may lose in addition to the random loss. It covers the error of the
/// estimate.
const LOSS_TOLERANCE: f64 = 0.01;
/// The number of standard deviations by which a sample must exceed the expected loss to count as an overflow.
const SIGNIFICANCE: f64 = 3.0;
/// The number of separate losses from which a path without a queue may have overflowed. A burst of random losses is
/// revealed by one or two acknowledgements, however long it is.
const LOSS_EVENTS_MIN: u32 = 3;
/// A higher loss is tested with a drain even if the window is not full. At a policer, the retransmissions of a sender of
/// small requests cause ever more losses while the window keeps ahead of them.
const UNTESTED_LOSS_MAX: f64 = 0.45;
/// A sample is discarded if no packet is acknowledged for this many round trips, because it would understate the rate.
const PAUSE_ROUNDS: u32 = 3;
/// A sample ends early if it clearly exceeds the random loss by this share.
const HEAVY_LOSS: f64 = 0.05;
/// The weight of a sample in the moving average of the random loss.
const SAMPLE_WEIGHT: f64 = 0.25;
/// Without a queue, the cap rises by this share after the first sample, by twice that after the second, and so on.
const RISE_STEP: f64 = 1.0 / 64.0;
/// With a queue, the cap rises by this many packets per round trip. Together with [`DRAIN_GAIN`], that gives about the
/// rate of TCP Reno (RFC 9438, section 4.3). While the queue is long, the cap falls by as much, as in TCP Vegas.
const QUEUED_STEP_PACKETS: f64 = 0.4;
/// The number of packets by which pacing and delayed acknowledgements can keep the delivered bytes below the window.
const UNUSED_PACKETS: f64 = 5.0;

/// The state of the path at an acknowledgement.
#[derive(Debug, Clone, Copy)]
pub(super) struct PathState {
    /// The smoothed round-trip time.
    pub(super) rtt: Duration,
    pub(super) mtu: u16,
    /// Whether the sender uses its whole window.
    pub(super) is_window_full: bool,
    pub(super) has_queue: bool,
    /// Whether the queue is almost as long as it has recently been at most.
    pub(super) is_queue_long: bool,
}

/// The estimated capacity of one path.
#[derive(Debug, Clone)]
pub(super) struct Capacity {
    /// The maximum bytes in flight. It is infinite unless the path has overflowed.
    ceiling: f64,
    /// The share of bytes that the path loses at any rate.
    random_loss: f64,
    phase: Phase,
    sample: Sample,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// The ceiling rises with each sample. `samples` counts the consecutive ones without a queue.
    Rising { samples: u32 },
    /// The random loss is being measured on the packets that were sent after `since`. The path has delivered
    /// `window` during the overflow.
    Draining { since: Instant, overflow: Sample, window: f64 },
}

/// The outcomes of consecutive packets.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    acked_packets: u32,
    acked_bytes: u64,
    lost_bytes: u64,
    /// The number of acknowledgements or timeouts that have revealed losses.
    loss_events: u32,
    /// The duration in round trips.
    rounds: f64,
    /// The values of `acked_bytes` and `rounds` at the first loss. Until then, a policer may have let a burst pass.
    at_first_loss: (u64, f64),
    last_ack: Option<Instant>,
    /// The acknowledged packets at which the window was full, at which the path had a queue, and at which that was long.
    full_packets: u32,
    queued_packets: u32,
    long_queued_packets: u32,
}

impl Sample {
    fn add_ack(&mut self, now: Instant, bytes: u64, path: PathState) {
        let gap = now.saturating_duration_since(self.last_ack.replace(now).unwrap_or(now));
        self.rounds += gap.div_duration_f64(path.rtt.max(Duration::from_micros(1)));
        self.acked_packets += 1;
        self.acked_bytes += bytes;
        self.full_packets += u32::from(path.is_window_full);
        self.queued_packets += u32::from(path.has_queue);
        self.long_queued_packets += u32::from(path.is_queue_long);
    }

    fn add_loss(&mut self, bytes: u64) {
        if self.lost_bytes == 0 {
            self.at_first_loss = (self.acked_bytes, self.rounds);
        }
        self.lost_bytes += bytes;
        self.loss_events += 1;
    }

    fn has_queue(&self) -> bool {
        2 * self.queued_packets > self.acked_packets
    }

    /// Checks whether the sender may have caused the losses.
    fn is_filled(&self, ceiling: f64) -> bool {
        let is_mostly_full = 2 * self.full_packets > self.acked_packets;
        is_mostly_full || self.has_queue() || 2.0 * self.delivered() > ceiling || self.loss() > UNTESTED_LOSS_MAX
    }

    fn loss(&self) -> f64 {
        self.lost_bytes as f64 / (self.acked_bytes + self.lost_bytes).max(1) as f64
    }

    /// Returns the bytes that the path has delivered per round trip since the first loss.
    fn delivered(&self) -> f64 {
        let (bytes, rounds) = self.at_first_loss;
        (self.acked_bytes - bytes) as f64 / (self.rounds - rounds)
    }

    /// Checks whether more was lost than `random_loss` can explain.
    fn is_overflow(&self, random_loss: f64, mtu: u16) -> bool {
        if !self.has_queue() && self.loss_events < LOSS_EVENTS_MIN {
            return false;
        }
        let packets = (self.acked_bytes + self.lost_bytes) as f64 / f64::from(mtu);
        let lost = self.lost_bytes as f64 / f64::from(mtu);
        let tolerance = if self.has_queue() { 0.0 } else { LOSS_TOLERANCE };
        let expected = packets * (random_loss + tolerance);
        lost > expected + SIGNIFICANCE * expected.sqrt()
    }
}

impl Capacity {
    pub(super) fn new() -> Self {
        Self {
            ceiling: f64::INFINITY,
            random_loss: 0.0,
            phase: Phase::Rising { samples: 0 },
            sample: Sample::default(),
        }
    }

    /// Returns the maximum bytes in flight, or `u64::MAX` if the path has no known limit.
    #[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
    pub(super) fn ceiling(&self) -> u64 {
        self.ceiling as u64
    }

    /// Records an acknowledged packet that was sent at `sent`.
    pub(super) fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, path: PathState) {
        // A sample ends between two acknowledgements, so that it includes the losses that its last one has revealed.
        if self.sample.last_ack != Some(now) && self.is_sample_complete(path.mtu) {
            let next = Sample { last_ack: self.sample.last_ack, ..Sample::default() };
            let sample = std::mem::replace(&mut self.sample, next);
            self.on_sample(now, sample, path.mtu);
        }
        if self.sample.last_ack.is_some_and(|last| now.saturating_duration_since(last) > PAUSE_ROUNDS * path.rtt) {
            self.sample = Sample::default();
        }
        if self.is_sampled(sent) {
            self.sample.add_ack(now, bytes, path);
        }
    }

    fn is_sample_complete(&self, mtu: u16) -> bool {
        let sample = &self.sample;
        let (_, rounds_before_loss) = sample.at_first_loss;
        if sample.rounds - rounds_before_loss < 1.0 {
            return false;
        }
        // On a slow link, a full sample would prolong a heavy overflow for many round trips.
        let is_rising = matches!(self.phase, Phase::Rising { .. });
        sample.acked_packets >= SAMPLE_PACKETS
            || is_rising && sample.is_filled(self.ceiling) && sample.is_overflow(self.random_loss + HEAVY_LOSS, mtu)
    }

    fn on_sample(&mut self, now: Instant, sample: Sample, mtu: u16) {
        match self.phase {
            Phase::Rising { .. } if sample.is_filled(self.ceiling) && sample.is_overflow(self.random_loss, mtu) => {
                let slack = UNUSED_PACKETS * f64::from(mtu);
                let window = (sample.delivered() + slack).min(self.ceiling * (1.0 - sample.loss()));
                self.ceiling = window * DRAIN_GAIN;
                self.phase = Phase::Draining { since: now, overflow: sample, window };
                self.sample = Sample::default();
            }
            Phase::Rising { samples } => {
                // A sender that fills the path may be causing its losses, so they must not raise the estimate.
                if !sample.is_filled(self.ceiling) || sample.loss() < self.random_loss {
                    self.random_loss += (sample.loss() - self.random_loss) * SAMPLE_WEIGHT;
                }
                if sample.has_queue() {
                    // A full queue can keep dropping only the packets of a flow that is not paced.
                    let step = QUEUED_STEP_PACKETS * f64::from(mtu) * sample.rounds;
                    let is_long = 2 * sample.long_queued_packets > sample.acked_packets;
                    self.ceiling = if is_long { (self.ceiling - step).max(step) } else { self.ceiling + step };
                    self.phase = Phase::Rising { samples: 0 };
                } else {
                    let samples = samples.saturating_add(1);
                    self.ceiling *= 1.0 + f64::from(samples) * RISE_STEP;
                    self.phase = Phase::Rising { samples };
                }
            }
            Phase::Draining { overflow, window, .. } => {
                self.random_loss = sample.loss();
                debug_assert!(self.random_loss < 1.0, "a complete sample has acknowledged packets");
                // A queue keeps the path busy while the window is low. Without one, a low window wastes capacity.
                let gain = if overflow.has_queue() { DRAIN_GAIN } else { RESUME_GAIN };
                self.ceiling = if overflow.is_overflow(self.random_loss, mtu) {
                    gain * window / (1.0 - self.random_loss)
                } else {
                    f64::INFINITY
                };
                self.phase = Phase::Rising { samples: 0 };
            }
        }
    }

    /// Records lost bytes, the last of which were sent at `sent`.
    pub(super) fn on_loss(&mut self, sent: Instant, bytes: u64) {
        // The first acknowledgement of a drain also reveals the last losses of the overflow.
        if self.is_sampled(sent) && self.sample.rounds > 0.0 {
            self.sample.add_loss(bytes);
        }
    }

    /// Discards the current sample. The losses of an outage say nothing about the capacity.
    pub(super) fn on_outage(&mut self) {
        self.sample = Sample::default();
    }

    fn is_sampled(&self, sent: Instant) -> bool {
        match self.phase {
            Phase::Rising { .. } => true,
            Phase::Draining { since, .. } => sent >= since,
        }
    }
}
