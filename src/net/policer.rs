//! Detects traffic policers, which drop packets above a fixed rate without queueing them.
//!
//! A policer's losses look like the random losses of a wireless link, but they stop when the sender slows down. The
//! detection works as follows:
//!
//! 1. While the sender is limited by its window and no queue explains the losses, loss is measured in samples of a few
//!    round trips.
//! 2. After several lossy samples in a row, the window is capped at the bytes delivered per round trip. This cap is the
//!    *ceiling*.
//! 3. If the losses stop, the ceiling stays for a while and rises slowly.
//! 4. If they continue, the ceiling is lowered. After a few tries the losses are evidently not caused by the rate, and
//!    the ceiling is lifted.

use std::time::{Duration, Instant};

/// Length of a sample, in round trips.
const SAMPLE_TRIPS: u32 = 3;
/// Loss rate, in bytes per thousand, above which a sample counts as lossy.
const SUSPICIOUS: u64 = 80;
/// Number of consecutive lossy samples that are left to Cubic, because a sender overshoots once when it starts.
const LOSSY_SAMPLES: u32 = 2;
/// Highest loss rate, in bytes per thousand, at which a ceiling is considered effective.
const TOLERATED: u64 = 20;
/// Minimum lost bytes for a sample to count as lossy, because a few packets can be lost together by chance.
const LOST_MIN: u64 = 8 * 1_024;
/// Number of ceilings that are tried before giving up. The first sample overestimates the rate, because it includes the
/// burst that a policer allows.
const TRIES: u32 = 3;
/// The ceiling rises by `1 / RISE` after each sample without significant loss.
const RISE: u64 = 16;
/// Lifetime of a ceiling, and also the delay before trying again after ceilings did not help.
const LASTS: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub(super) struct Policer {
    sample: Sample,
    /// Number of consecutive lossy samples.
    lossy: u32,
    verdict: Option<Verdict>,
}

#[derive(Debug, Clone, Copy)]
struct Sample {
    since: Instant,
    arrived: u64,
    lost: u64,
}

#[derive(Debug, Clone, Copy)]
struct Verdict {
    /// Maximum bytes in flight, or `None` if limiting them did not stop the losses.
    ceiling: Option<u64>,
    tries: u32,
    until: Instant,
}

impl Sample {
    fn new(since: Instant) -> Self {
        Self { since, arrived: 0, lost: 0 }
    }

    fn loses_over(self, in_a_thousand: u64) -> bool {
        self.lost * 1_000 > (self.arrived + self.lost) * in_a_thousand
    }
}

impl Policer {
    pub(super) fn new(now: Instant) -> Self {
        Self { sample: Sample::new(now), lossy: 0, verdict: None }
    }

    /// Returns the maximum bytes in flight, or `u64::MAX` if there is no ceiling.
    pub(super) fn ceiling(&self) -> u64 {
        self.verdict.and_then(|verdict| verdict.ceiling).unwrap_or(u64::MAX)
    }

    /// Records the loss of bytes that were sent at `sent`.
    pub(super) fn lost(&mut self, sent: Instant, bytes: u64) {
        // Packets sent before the current ceiling was set say nothing about its effect.
        if self.verdict.is_none_or(|verdict| sent + LASTS >= verdict.until) {
            self.sample.lost += bytes;
        }
    }

    /// Records acknowledged bytes. `is_telling` means that the sender had more data to send, and that no queue explains
    /// its losses.
    pub(super) fn arrived(&mut self, now: Instant, trip: Duration, bytes: u64, is_telling: bool) {
        self.verdict = self.verdict.filter(|verdict| now < verdict.until);
        let age = now.saturating_duration_since(self.sample.since);
        // A sample that includes a pause would underestimate the rate, so start a new one.
        if !is_telling || age > (SAMPLE_TRIPS + 1) * trip {
            self.sample = Sample::new(now);
            return;
        }

        self.sample.arrived += bytes;
        if age >= SAMPLE_TRIPS * trip {
            let sample = std::mem::replace(&mut self.sample, Sample::new(now));
            self.judge(sample, now);
        }
    }

    fn judge(&mut self, sample: Sample, now: Instant) {
        let is_lossy = sample.lost >= LOST_MIN && sample.loses_over(SUSPICIOUS);
        self.lossy = if is_lossy { self.lossy + 1 } else { 0 };

        let tries = match self.verdict {
            None if self.lossy > LOSSY_SAMPLES => 1,
            Some(Verdict { ceiling: Some(_), tries, .. }) if sample.loses_over(TOLERATED) => tries + 1,
            Some(verdict) => {
                // Probe upwards: the ceiling is too low if Cubic was also limiting the rate when it was measured.
                let ceiling = verdict.ceiling.map(|ceiling| ceiling.saturating_add(ceiling / RISE));
                self.verdict = Some(Verdict { ceiling, tries: 0, ..verdict });
                return;
            }
            None => return,
        };
        let each_trip = (sample.arrived / u64::from(SAMPLE_TRIPS)).max(LOST_MIN);
        self.verdict = Some(Verdict { ceiling: (tries <= TRIES).then_some(each_trip), tries, until: now + LASTS });
    }
}
