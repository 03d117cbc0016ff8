//! Divides the acknowledged and lost packets of a path into the samples that [`crate::capacity`] judges.

use std::time::{Duration, Instant};

/// The minimum number of acknowledged or lost packets in a sample, which also lasts for at least one round trip.
const SAMPLE_PACKETS: f64 = 32.0;
/// The weight of a sample in a moving average.
pub(crate) const SAMPLE_WEIGHT: f64 = 1.0 / 8.0;
/// The number of packets per loss event that independent losses can reach by chance.
const CHANCE_RUN_PACKETS: f64 = 1.5;

/// The outcomes of consecutive packets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) min_rtt: Duration,
    /// Whether the window has held the sender back.
    pub(crate) is_limited: bool,
    /// The time during which packets were in flight.
    duration: Duration,
    acked_packets: u32,
    acked_bytes: u64,
    /// The sum of each acknowledged packet's size times its round-trip time.
    byte_seconds: f64,
    lost_bytes: u64,
    /// The number of acknowledgements or timeouts that have revealed losses.
    loss_events: u32,
}

impl Sample {
    const EMPTY: Self = Self {
        min_rtt: Duration::MAX,
        is_limited: false,
        duration: Duration::ZERO,
        acked_packets: 0,
        acked_bytes: 0,
        byte_seconds: 0.0,
        lost_bytes: 0,
        loss_events: 0,
    };

    /// Returns the share of the bytes that were lost.
    pub(crate) fn loss(&self) -> f64 {
        self.lost_bytes as f64 / (self.acked_bytes + self.lost_bytes).max(1) as f64
    }

    /// Returns the standard deviation of [`Self::loss`], if losses are independent.
    pub(crate) fn loss_deviation(&self) -> f64 {
        (self.loss() * (1.0 - self.loss()) / self.packets()).sqrt()
    }

    /// Returns the delivered bytes per second.
    pub(crate) fn delivery_rate(&self) -> f64 {
        self.acked_bytes as f64 / self.duration.as_secs_f64()
    }

    /// Returns the sent bytes per second.
    pub(crate) fn sending_rate(&self) -> f64 {
        (self.acked_bytes + self.lost_bytes) as f64 / self.duration.as_secs_f64()
    }

    /// Returns the mean number of bytes in flight, without those that were lost. This is Little's law.
    pub(crate) fn delivered(&self) -> f64 {
        self.byte_seconds / self.duration.as_secs_f64()
    }

    /// Returns the number of acknowledged and lost packets, assuming that both have the same size.
    fn packets(&self) -> f64 {
        f64::from(self.acked_packets) / (1.0 - self.loss())
    }
}

/// Collects the samples of one path.
#[derive(Debug, Clone)]
pub(crate) struct Sampler {
    sample: Sample,
    last_ack: Instant,
    /// Packets that were sent before this time are ignored, because they say nothing about the current window.
    since: Instant,
    /// The time of the first acknowledgement of a later packet. It is ignored too, because it reveals earlier losses.
    first_ack: Option<Instant>,
    /// The moving average of the duration of a burst of losses, in seconds. Independent losses make it negative.
    burst_seconds: f64,
}

impl Sampler {
    pub(crate) fn new(now: Instant) -> Self {
        Self { sample: Sample::EMPTY, last_ack: now, since: now, first_ack: None, burst_seconds: 0.0 }
    }

    /// Discards the current sample, and ignores the packets that are in flight.
    pub(crate) fn restart(&mut self, now: Instant) {
        *self = Self { burst_seconds: self.burst_seconds, ..Self::new(now) };
    }

    /// Checks whether a packet was sent after the last restart.
    pub(crate) fn covers(&self, sent: Instant) -> bool {
        sent >= self.since
    }

    pub(crate) fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, is_limited: bool) {
        let gap = now.saturating_duration_since(std::mem::replace(&mut self.last_ack, now));
        if !self.covers(sent) || *self.first_ack.get_or_insert(now) == now {
            return;
        }
        let sample = &mut self.sample;
        let rtt = now.saturating_duration_since(sent);
        sample.min_rtt = sample.min_rtt.min(rtt);
        sample.is_limited |= is_limited;
        sample.duration += gap.min(rtt);
        sample.acked_packets = sample.acked_packets.saturating_add(1);
        sample.acked_bytes += bytes;
        sample.byte_seconds += bytes as f64 * rtt.as_secs_f64();
    }

    pub(crate) fn on_loss(&mut self, sent: Instant, bytes: u64) {
        if self.covers(sent) && self.first_ack.is_some_and(|first| first < self.last_ack) {
            self.sample.lost_bytes += bytes;
            self.sample.loss_events = self.sample.loss_events.saturating_add(1);
        }
    }

    /// Returns the current sample and starts the next, if it has `length` times the minimum size. A sample ends between
    /// two acknowledgements, so that it includes the losses that its last one has revealed.
    pub(crate) fn take_complete(&mut self, now: Instant, length: u32) -> Option<Sample> {
        let is_complete = now > self.last_ack
            && self.sample.duration > self.sample.min_rtt.saturating_mul(length)
            && self.sample.packets() >= SAMPLE_PACKETS * f64::from(length);
        if !is_complete {
            return None;
        }
        let sample = std::mem::replace(&mut self.sample, Sample::EMPTY);
        if sample.loss_events > 0 {
            // A burst lasts for as long as the sender needs for the packets that are lost together.
            let run_packets = sample.packets() * sample.loss() / f64::from(sample.loss_events);
            let seconds = (run_packets - CHANCE_RUN_PACKETS) * sample.duration.as_secs_f64() / sample.packets();
            self.burst_seconds += (seconds - self.burst_seconds) * SAMPLE_WEIGHT;
        }
        Some(sample)
    }

    /// Returns the typical duration of a burst of losses, which is zero if losses are independent.
    pub(crate) fn burst(&self) -> Duration {
        Duration::try_from_secs_f64(self.burst_seconds).unwrap_or_default()
    }
}
