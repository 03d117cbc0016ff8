//! Tells the delay of a queue from a path's own delay and jitter.

use std::time::Duration;

use crate::sample::{SAMPLE_WEIGHT, Sample};

/// Allowance for delayed acknowledgements and scheduling, which lengthen a round trip without a queue.
const SLACK: Duration = Duration::from_millis(5);
/// A delay is no queue if it stays the same when the sender sends only this share of what the path can deliver.
const SLOWDOWN: f64 = 0.75;

/// Consecutive samples with about the same round-trip time.
#[derive(Debug, Clone, Copy)]
struct Plateau {
    lowest_rtt: Duration,
    highest_rtt: Duration,
    lowest_sending_rate: f64,
    highest_delivery_rate: f64,
}

impl Plateau {
    fn of(sample: &Sample) -> Self {
        Self {
            lowest_rtt: sample.min_rtt,
            highest_rtt: sample.min_rtt,
            lowest_sending_rate: sample.sending_rate(),
            highest_delivery_rate: sample.delivery_rate(),
        }
    }

    fn join(self, other: Self) -> Self {
        Self {
            lowest_rtt: self.lowest_rtt.min(other.lowest_rtt),
            highest_rtt: self.highest_rtt.max(other.highest_rtt),
            lowest_sending_rate: self.lowest_sending_rate.min(other.lowest_sending_rate),
            highest_delivery_rate: self.highest_delivery_rate.max(other.highest_delivery_rate),
        }
    }
}

/// The delay measurements of one path. They use the fastest packet of each sample, which jitter has delayed the least.
#[derive(Debug, Clone)]
pub(crate) struct QueueDelay {
    /// The round-trip time without a queue.
    base: Duration,
    /// The moving average of the difference between the round-trip times of consecutive samples.
    jitter: Duration,
    previous: Option<Duration>,
    plateau: Option<Plateau>,
}

impl QueueDelay {
    pub(crate) fn new() -> Self {
        Self { base: Duration::MAX, jitter: Duration::ZERO, previous: None, plateau: None }
    }

    /// Adds a sample. If it proves that the route has become longer, returns the highest delivery rate on that route.
    pub(crate) fn add(&mut self, sample: &Sample) -> Option<f64> {
        let rtt = sample.min_rtt;
        self.base = self.base.min(rtt);
        // The step is limited, so that a queue that fills or empties quickly does not pass for jitter.
        let step = self.previous.replace(rtt).map_or(Duration::ZERO, |previous| previous.abs_diff(rtt));
        self.jitter = self.jitter.mul_f64(1.0 - SAMPLE_WEIGHT) + step.min(self.slack()).mul_f64(SAMPLE_WEIGHT);

        // The base does not expire, or a bulk transfer would accept its own queue. It rises only on evidence of a longer
        // route: a queue shrinks when its sender slows down, and a route does not.
        let latest = Plateau::of(sample);
        let joined = self.plateau.map(|plateau| plateau.join(latest));
        let plateau = joined.filter(|joined| joined.highest_rtt <= joined.lowest_rtt + self.slack()).unwrap_or(latest);
        self.plateau = Some(plateau);
        if plateau.lowest_sending_rate >= SLOWDOWN * plateau.highest_delivery_rate {
            return None;
        }
        let is_longer = self.unqueued_share(plateau.lowest_rtt) < 1.0;
        self.base = plateau.lowest_rtt;
        is_longer.then_some(plateau.highest_delivery_rate)
    }

    /// Returns the share of a round trip that was not spent in a queue.
    pub(crate) fn unqueued_share(&self, rtt: Duration) -> f64 {
        self.base.saturating_add(self.slack()).div_duration_f64(rtt).min(1.0)
    }

    fn slack(&self) -> Duration {
        SLACK + self.jitter
    }
}
