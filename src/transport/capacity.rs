//! A model of how many bytes a path carries at once, which neither random loss nor jitter can shrink for long.
//!
//! The model divides the traffic into samples. The *useful share* of a sample is the part of the window that was neither
//! waiting in a queue nor lost in excess of the path's random loss. The window grows after each sample that was wholly
//! useful. It falls only if the loss or the delay persists through several samples, as congestion does and a burst
//! does not, and then only to about its useful share.
//!
//! A policer or a short queue shows only as loss, but unlike that of a radio link, this loss stops when the sender slows
//! down. Before it believes a loss, the model therefore *drains* the path: for one sample, it sends less than the path has
//! just delivered, and takes what is still lost as the random loss.
//!
//! Lowering the window to what the path delivers follows Westwood+, and draining to measure follows BBR.
//!
//! A sample has at least one round trip and 32 packets:
//!
//! | Observation | Effect on the window |
//! |---|---|
//! | No queue, and no more than the path's random loss | It grows, and faster with each such sample. |
//! | A queue in three consecutive samples | It falls to what the path carries without the queue. |
//! | More than the random loss in three consecutive samples | For one sample, it is below what the path has delivered. What is still lost is random. The window then returns, less the share that congestion has wasted. |
//! | No queue and less than 30% loss, at a rate below that of an earlier steady load | It grows by at least a quarter. |
//! | An ECN mark | It falls by 30%, once per round trip. |
//!
//! Loss and delay lower the window only while the window holds the sender back. A delay that stays the same when the
//! sender slows down is a longer route, and no queue.

use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::delay::QueueDelay;
use crate::sample::{SAMPLE_WEIGHT, Sample, Sampler};

/// The number of consecutive samples in which loss or delay must persist to lower the window.
const HISTORY: usize = 3;
/// The lowest share by which the window grows per sample.
const GAIN_MIN: f64 = 1.0 / 64.0;
/// The highest gain, which is that of a new path. It doubles the window, like the slow start of TCP.
const GAIN_MAX: f64 = 1.0;
/// The lowest gain after a change of the route. The more of the delay is new, the higher the gain.
const GAIN_NEW_ROUTE: f64 = 1.0 / 8.0;
/// The lowest gain while the sender is held below a rate that the path has carried, and the loss up to which that applies.
const GAIN_THROTTLED: f64 = 1.0 / 4.0;
const THROTTLED_LOSS_MAX: f64 = 0.3;
/// The factor by which the gain rises after each useful sample, so that the window soon finds new capacity.
const GAIN_RISE: f64 = 1.25;
/// The window grows despite a waste of this share of the gain. A fast start thus need not stop for a little random loss.
const TOLERANCE: f64 = 1.0 / 8.0;
/// The smallest growth per sample, in bytes.
const STEP_MIN: f64 = 300.0;
/// The window grows to at most this multiple of the bytes in flight. The excess lets a large request leave quickly,
/// because quinn paces packets at one window per round trip.
const HEADROOM: f64 = 4.0;
/// The share of the delivered bytes that is sent while the path is drained.
const DRAIN_SHARE: f64 = 0.8;
/// A drain is this many times as long as other samples, so that it rarely falls between two bursts of losses.
const DRAIN_LENGTH: u32 = 2;
/// The weight of a drain that measures less than the known random loss. It may merely have missed the bursts.
const DRAIN_WEIGHT: f64 = 0.25;
/// The share of the safe and the steady rate that outlasts a drain. If bursts have lowered the window by mistake, the losses below the
/// earlier rate then correct the random loss.
const SAFE_RATE_DECAY: f64 = 0.9;
/// The share of the useful window that remains when a queue persists, so that the queue empties.
const QUEUE_SHARE: f64 = 0.9;
/// The share of the window that remains after an ECN mark, as in Cubic.
const MARK_SHARE: f64 = 0.7;
/// The highest loss that can count as random, so that the sender never sends more than twice what arrives.
const RANDOM_LOSS_MAX: f64 = 0.5;
/// The share of the random loss that remains after a sample, while recent ones have all lost far less. The decay is slow,
/// because several samples in a row may miss the bursts.
const RANDOM_LOSS_DECAY: f64 = 31.0 / 32.0;
/// The share of the window that a bulk transfer keeps in flight at least.
const FILLED_SHARE: f64 = 0.6;
/// A queue is long if the path itself accounts for less than this share of the round trip.
const LONG_QUEUE_SHARE: f64 = 0.8;

/// The windows that the model takes as given, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Windows {
    /// The congestion window in effect, which may exceed the model's.
    pub(crate) current: f64,
    pub(crate) min: f64,
    /// The window that a path gets without having to fill a smaller one.
    pub(crate) ample: f64,
}

/// The part of a sample that the history keeps.
#[derive(Debug, Clone, Copy)]
struct Outcome {
    loss: f64,
    rtt: Duration,
    delivery_rate: f64,
    /// Whether the sender has used most of the window, and had more to send.
    is_filled: bool,
}

/// The model of one path.
#[derive(Debug, Clone)]
pub(crate) struct Capacity {
    window: f64,
    /// The window that replaces `window` while the path is drained.
    drain_window: Option<f64>,
    gain: f64,
    /// The share of bytes that the path may lose at any rate.
    random_loss: f64,
    /// A rate that leaves the path room, going by what it has delivered before recent drains. In bytes per second.
    safe_rate: f64,
    /// The highest rate that the path has delivered of a load that fit into the window, in bytes per second.
    steady_rate: f64,
    delay: QueueDelay,
    sampler: Sampler,
    history: SmallVec<[Outcome; HISTORY]>,
}

impl Capacity {
    pub(crate) fn new(now: Instant, window: f64) -> Self {
        Self {
            window,
            drain_window: None,
            gain: GAIN_MAX,
            random_loss: 0.0,
            safe_rate: 0.0,
            steady_rate: 0.0,
            delay: QueueDelay::new(),
            sampler: Sampler::new(now),
            history: SmallVec::new(),
        }
    }

    /// Returns the number of bytes that may be in flight.
    pub(crate) fn window(&self) -> f64 {
        self.drain_window.unwrap_or(self.window)
    }

    /// Raises the window to at least `window`.
    pub(crate) fn raise(&mut self, window: f64) {
        self.window = self.window.max(window);
    }

    /// Checks whether a packet with this round-trip time has waited in a queue.
    pub(crate) fn is_queued(&self, rtt: Duration) -> bool {
        self.delay.unqueued_share(rtt) < 1.0
    }

    /// Checks whether all recent samples have waited in a long queue.
    pub(crate) fn has_long_queue(&self) -> bool {
        self.persists(|outcome| self.delay.unqueued_share(outcome.rtt) < LONG_QUEUE_SHARE)
    }

    /// Checks whether the sender takes whatever the window allows, so that the path has no room to spare.
    pub(crate) fn is_filled(&self) -> bool {
        !self.history.is_empty() && self.history.iter().all(|outcome| outcome.is_filled)
    }

    /// Returns the typical duration of a burst of losses, which is zero if losses are independent.
    pub(crate) fn burst(&self) -> Duration {
        self.sampler.burst()
    }

    /// Records an acknowledged packet. `is_limited` tells whether the sender has more to send than the window allows.
    pub(crate) fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, is_limited: bool, windows: Windows) {
        let length = if self.drain_window.is_some() { DRAIN_LENGTH } else { 1 };
        if let Some(sample) = self.sampler.take_complete(now, length) {
            let queued_share = 1.0 - self.delay.unqueued_share(sample.min_rtt);
            if let Some(rate) = self.delay.add(&sample) {
                // What looked like a queue was a longer route, which needs a larger window for the same rate.
                self.raise(rate * sample.min_rtt.as_secs_f64() / (1.0 - sample.loss()));
                self.gain = self.gain.max(queued_share).max(GAIN_NEW_ROUTE);
            }
            if self.drain_window.is_some() {
                self.finish_drain(now, &sample, windows);
            } else {
                self.on_sample(now, &sample, windows);
            }
        }
        self.sampler.on_ack(now, sent, bytes, is_limited);
    }

    /// Records lost bytes, the last of which were sent at `sent`.
    pub(crate) fn on_loss(&mut self, sent: Instant, bytes: u64) {
        self.sampler.on_loss(sent, bytes);
    }

    /// Records an ECN mark. A mark is never random, so the window falls at once, but only once per round trip.
    pub(crate) fn on_mark(&mut self, now: Instant, sent: Instant, windows: Windows) {
        if self.sampler.covers(sent) {
            self.window = (self.window() * MARK_SHARE).max(windows.min);
            self.drain_window = None;
            self.gain = (self.gain / 2.0).max(GAIN_MIN);
            self.history.clear();
            self.sampler.restart(now);
        }
    }

    fn on_sample(&mut self, now: Instant, sample: &Sample, windows: Windows) {
        let is_filled =
            sample.is_limited && sample.delivered() >= FILLED_SHARE * windows.current * (1.0 - sample.loss());
        let outcome =
            Outcome { loss: sample.loss(), rtt: sample.min_rtt, delivery_rate: sample.delivery_rate(), is_filled };
        if self.history.len() == HISTORY {
            self.history.remove(0);
        }
        self.history.push(outcome);
        let unqueued_share = self.delay.unqueued_share(outcome.rtt);
        let tolerance = self.gain * TOLERANCE;

        // A drain is too short to meet every burst, so other samples that leave the path room also reveal random loss.
        let has_room = !sample.is_limited || sample.sending_rate() < self.safe_rate;
        if has_room && unqueued_share >= 1.0 {
            self.random_loss += (outcome.loss.min(RANDOM_LOSS_MAX) - self.random_loss).max(0.0) * SAMPLE_WEIGHT;
        }

        // An estimate that is too high would make the sender ignore congestion, and crowd out other flows.
        if self.persists(|outcome| outcome.loss < self.random_loss / 2.0) {
            self.random_loss *= RANDOM_LOSS_DECAY;
        }

        // Bursts of loss spoil many samples, so a window that has fallen by mistake would take long to recover.
        if !sample.is_limited {
            self.steady_rate = self.steady_rate.max(outcome.delivery_rate);
        }
        let is_throttled = sample.is_limited
            && unqueued_share >= 1.0
            && outcome.loss < THROTTLED_LOSS_MAX
            && sample.sending_rate() < self.steady_rate;
        if is_throttled {
            self.gain = self.gain.max(GAIN_THROTTLED);
        }

        // A sender that needs less than the window proves nothing about it. Its window never falls, and returns to the
        // ample one if the path was slow.
        if is_throttled || self.useful_share(outcome) >= 1.0 - tolerance {
            let needed = if sample.is_limited { HEADROOM * sample.delivered() } else { 0.0 };
            let grown = self.window + (self.window * self.gain).max(STEP_MIN);
            // While Reno keeps the window higher, the sample has not tested the model's.
            if self.window.ceil() >= windows.current {
                self.gain = (self.gain * GAIN_RISE).min(GAIN_MAX);
            }
            // Reno may have found more capacity, and would itself keep half of it after a loss.
            self.raise(grown.max(windows.current / 2.0).min(needed.max(windows.ample)));
        } else if sample.is_limited && self.persists(|outcome| outcome.loss > self.random_loss + tolerance) {
            self.drain_window = Some((sample.delivered() * unqueued_share * DRAIN_SHARE).max(windows.min));
            self.sampler.restart(now);
        } else if self.gain >= GAIN_MAX && outcome.loss > self.random_loss + RANDOM_LOSS_MAX {
            // The last doubling has probably overshot.
            self.gain /= 2.0;
            self.window = (self.window / 2.0).max(windows.ample).min(self.window);
        } else if unqueued_share < 1.0 {
            self.gain = (self.gain / 2.0).max(GAIN_MIN);
            let best_share = self.highest(|outcome| self.delay.unqueued_share(outcome.rtt));
            let lowered = (windows.current * best_share * QUEUE_SHARE).max(windows.min);
            if sample.is_limited && self.history.len() == HISTORY && best_share < 1.0 && lowered < self.window {
                // If the route has become longer instead, the next samples show that before the window falls again.
                self.window = lowered;
                self.history.clear();
                self.sampler.restart(now);
            }
        }
    }

    fn finish_drain(&mut self, now: Instant, sample: &Sample, windows: Windows) {
        // So short a measurement is inexact. Erring towards a higher random loss keeps the window from collapsing.
        let measured = (sample.loss() + sample.loss_deviation()).min(RANDOM_LOSS_MAX);
        // The losses may still be congestion if Reno has kept the window higher, or if a queue remains.
        let is_drained =
            windows.current * DRAIN_SHARE <= self.window() && self.delay.unqueued_share(sample.min_rtt) >= 1.0;
        if measured < self.random_loss {
            self.random_loss += (measured - self.random_loss) * DRAIN_WEIGHT;
        } else if is_drained {
            self.random_loss = measured;
        }

        // If the random loss explains the history, the shares are one and the window is restored. The more was wasted, the
        // further the window falls below the capacity, and the more slowly it returns.
        let best_share = self.highest(|outcome| self.useful_share(*outcome));
        let share = self.mean(|outcome| self.useful_share(*outcome));
        self.safe_rate =
            (self.mean(|outcome| outcome.delivery_rate) * DRAIN_SHARE).max(self.safe_rate * SAFE_RATE_DECAY);
        self.steady_rate *= SAFE_RATE_DECAY;
        self.window = (self.window * best_share * share).max(self.window().min(self.window));
        self.gain = (self.gain / 2.0 * share.powi(8)).max(GAIN_MIN);
        self.drain_window = None;
        self.history.clear();
        self.sampler.restart(now);
    }

    fn useful_share(&self, outcome: Outcome) -> f64 {
        let delivered_share = ((1.0 - outcome.loss) / (1.0 - self.random_loss)).min(1.0);
        delivered_share * self.delay.unqueued_share(outcome.rtt)
    }

    fn mean(&self, value: impl Fn(&Outcome) -> f64) -> f64 {
        self.history.iter().map(value).sum::<f64>() / self.history.len() as f64
    }

    fn highest(&self, value: impl Fn(&Outcome) -> f64) -> f64 {
        self.history.iter().map(value).fold(0.0, f64::max)
    }

    fn persists(&self, condition: impl Fn(&Outcome) -> bool) -> bool {
        self.history.len() == HISTORY && self.history.iter().all(condition)
    }
}
