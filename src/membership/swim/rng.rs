//! A seeded pseudorandom number generator for target selection, shuffling and jitter.
//!
//! The generator is not cryptographically secure: its output is predictable.

use std::time::Duration;

/// A SplitMix64 generator.
#[derive(Debug, Clone)]
pub(super) struct SplitMix(u64);

/// Hashes a number with the SplitMix64 mixing function.
pub(super) fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl SplitMix {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(super) fn next(&mut self) -> u64 {
        let value = mix(self.0);
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        value
    }

    /// Returns a random number in `0..bound`. `bound` should be positive.
    pub(super) fn below(&mut self, bound: usize) -> usize {
        let bound = u64::try_from(bound.max(1)).unwrap_or(u64::MAX);
        let high = (u128::from(self.next()) * u128::from(bound)) >> 64;
        usize::try_from(high).unwrap_or(0)
    }

    /// Returns a random duration between zero and `max`, inclusive.
    pub(super) fn up_to(&mut self, max: Duration) -> Duration {
        let micros = usize::try_from(max.as_micros()).unwrap_or(usize::MAX);
        Duration::from_micros(u64::try_from(self.below(micros.saturating_add(1))).unwrap_or(0))
    }

    /// Returns 90% to 110% of `around`, so that the timers of different members do not synchronize.
    pub(super) fn jitter(&mut self, around: Duration) -> Duration {
        around * 9 / 10 + self.up_to(around / 5)
    }

    /// Shuffles the items in place (Fisher-Yates).
    pub(super) fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last + 1));
        }
    }

    /// Returns up to `count` distinct items that satisfy `filter`, in random order.
    pub(super) fn sample<T: Copy + PartialEq>(
        &mut self,
        items: &[T],
        count: usize,
        filter: impl Fn(T) -> bool,
    ) -> Vec<T> {
        let mut chosen: Vec<T> = Vec::with_capacity(count);
        // Large lists use a bounded number of random draws. Small lists are filtered and shuffled instead.
        if items.len() > 4 * count {
            for _ in 0..8 * count {
                let item = items[self.below(items.len())];
                if chosen.len() < count && filter(item) && !chosen.contains(&item) {
                    chosen.push(item);
                }
            }
            return chosen;
        }

        chosen.extend(items.iter().copied().filter(|item| filter(*item)));
        self.shuffle(&mut chosen);
        chosen.truncate(count);
        chosen
    }
}
