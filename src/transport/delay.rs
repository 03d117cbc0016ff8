//! Tells the delay of a queue from a path's own delay and jitter.

use std::time::Duration;

use crate::sample::{SAMPLE_WEIGHT, Sample};

/// Allowance for delayed acknowledgements and scheduling, which lengthen a round trip without a queue.
const SLACK: Duration = Duration::from_millis(5);
/// The fraction of the round trip that is allowed in addition, because a long route varies more.
const SLACK_DIVISOR: u32 = 16;
/// A delay is no queue if it stays the same when the sender sends only this share of what the path can deliver.
const SLOWDOWN: f64 = 0.75;
/// The number of samples for which the delay must stay the same. Flows that share a full queue can keep it full for a few.
const PLATEAU_SAMPLES_MIN: u32 = 4;

/// Consecutive samples with about the same round-trip time.
#[derive(Debug, Clone, Copy)]
struct Plateau {
    samples: u32,
    lowest_rtt: Duration,
    highest_rtt: Duration,
    lowest_sending_rate: f64,
    highest_delivery_rate: f64,
}

impl Plateau {
    fn of(sample: &Sample) -> Self {
        Self {
            samples: 1,
            lowest_rtt: sample.min_rtt,
            highest_rtt: sample.min_rtt,
            lowest_sending_rate: sample.sending_rate(),
            highest_delivery_rate: sample.delivery_rate(),
        }
    }

    fn join(self, other: Self) -> Self {
        Self {
            samples: self.samples.saturating_add(other.samples),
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
        // Jitter falls as often as it rises, whereas a queue grows steadily and empties at once. Only a limited fall
        // therefore counts, for both directions.
        let fall = self.previous.replace(rtt).map_or(Duration::ZERO, |previous| previous.saturating_sub(rtt));
        let step = 2 * fall.min(self.slack());
        self.jitter = self.jitter.mul_f64(1.0 - SAMPLE_WEIGHT) + step.mul_f64(SAMPLE_WEIGHT);

        // The base does not expire, or a bulk transfer would accept its own queue. It rises only on evidence of a longer
        // route: a queue shrinks when its sender slows down, and a route does not.
        let latest = Plateau::of(sample);
        let joined = self.plateau.map(|plateau| plateau.join(latest));
        let plateau =
            joined.filter(|joined| joined.highest_rtt <= joined.lowest_rtt + self.slack() + SLACK).unwrap_or(latest);
        self.plateau = Some(plateau);
        if plateau.samples < PLATEAU_SAMPLES_MIN
            || plateau.lowest_sending_rate >= SLOWDOWN * plateau.highest_delivery_rate
        {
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
        SLACK + self.jitter + self.base / SLACK_DIVISOR
    }
}
