//! How long to wait before the next attempt: exponentially longer, with full jitter, so that many who lost the same
//! peer, or want the same key, do not come back at the same moment.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

/// Waits between attempts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Backoff {
    min: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    pub(crate) fn new(min: Duration, max: Duration) -> Self {
        Self { min, max: max.max(min), failures: 0 }
    }

    /// The wait after one more failure: anything up to twice as long as after the one before, at most the maximum.
    pub(crate) fn next(&mut self, rng: &mut StdRng) -> Duration {
        let ceiling = self.longest();
        self.failures = self.failures.saturating_add(1);
        let floor = self.min.min(ceiling) / 4;
        rng.random_range(floor..=ceiling)
    }

    /// The longest that the next wait can be.
    pub(crate) fn longest(&self) -> Duration {
        self.min.saturating_mul(1 << self.failures.min(20)).min(self.max)
    }

    /// Whether the last attempt failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.failures > 0
    }

    /// The next failure counts as the first again.
    pub(crate) fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn waits_grow_up_to_the_maximum_and_begin_anew_after_a_reset() {
        let min = Duration::from_millis(50);
        let max = Duration::from_secs(5);
        let mut longest = [Duration::ZERO; 12];
        for seed in 0..200 {
            let mut backoff = Backoff::new(min, max);
            let mut rng = StdRng::seed_from_u64(seed);
            for longest in &mut longest {
                *longest = backoff.next(&mut rng).max(*longest);
            }
            assert!(longest.iter().all(|wait| *wait <= max));
            backoff.reset();
            assert!(backoff.next(&mut rng) <= min);
        }
        assert!(longest[0] <= min && longest[3] > min * 4 && longest[11] > max / 2, "{longest:?}");
    }
}
