//! Finding a policer: something on the path that drops what exceeds a rate, and delays nothing.
//!
//! Its losses look like those of a radio link, but they end when less is sent. So a sender that has more to send than
//! it may, and loses much of it, tries out sending no more than has arrived. If the losses end, it keeps to that for a
//! while. If they go on, they were not the rate's, and the ceiling is lifted.

use std::time::{Duration, Instant};

/// Round trips over which losses are counted.
const SAMPLE_TRIPS: u32 = 3;
/// Bytes in a thousand whose loss is a reason to try a ceiling.
const SUSPICIOUS: u64 = 80;
/// So many such samples in a row are left to Cubic: a sender that has just begun overshoots once.
const LOSSY_SAMPLES: u32 = 2;
/// Bytes in a thousand that may be lost under a ceiling that is right.
const TOLERATED: u64 = 20;
/// A sample with fewer lost bytes says nothing: some packets are lost together by chance.
const LOST_MIN: u64 = 8 * 1_024;
/// How often a ceiling is lowered before it is lifted. The first sample has the burst in it that a policer lets
/// through.
const TRIES: u32 = 3;
/// The share of itself by which a ceiling rises with each sample without losses.
const RISE: u64 = 16;
/// How long a ceiling stands, and how long none is tried after one was in vain.
const LASTS: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub(super) struct Policer {
    sample: Sample,
    /// Samples in a row with many losses.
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
    /// Bytes that may be under way; `None` where that did not help.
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

    /// Bytes that may be under way at most.
    pub(super) fn ceiling(&self) -> u64 {
        self.verdict.and_then(|verdict| verdict.ceiling).unwrap_or(u64::MAX)
    }

    /// Bytes were lost that were sent then.
    pub(super) fn lost(&mut self, sent: Instant, bytes: u64) {
        // What was sent before a ceiling says nothing about it.
        if self.verdict.is_none_or(|verdict| sent + LASTS >= verdict.until) {
            self.sample.lost += bytes;
        }
    }

    /// Bytes have arrived. `is_telling` says that the sender had more, and that no queue explains its losses.
    pub(super) fn arrived(&mut self, now: Instant, trip: Duration, bytes: u64, is_telling: bool) {
        self.verdict = self.verdict.filter(|verdict| now < verdict.until);
        let age = now.saturating_duration_since(self.sample.since);
        // A sample with a pause in it would give too low a rate.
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
                // Cubic may have held back as well when it was measured, and then it is too low.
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
