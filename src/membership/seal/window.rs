//! A sliding window for replay protection. It tracks the highest counter received and a fixed number of counters below
//! it. Counters older than the window are treated as replays.

use crate::limits;

const WORDS: usize = limits::REPLAY_WINDOW / 64;

/// The replay window for one sender process.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplayWindow {
    /// The highest counter received, plus one.
    next: u64,
    /// A circular bitmap of received counters, indexed by the counter modulo the window size.
    seen: [u64; WORDS],
}

impl ReplayWindow {
    /// Returns `true` unless `counter` was already received or is older than the window.
    pub(crate) fn is_fresh(&self, counter: u64) -> bool {
        if counter >= self.next {
            return true;
        }
        self.next - counter <= limits::REPLAY_WINDOW as u64 && !self.bit(counter)
    }

    /// Marks `counter` as received. The caller must have checked `is_fresh`.
    pub(crate) fn mark(&mut self, counter: u64) {
        if counter >= self.next {
            let steps = (counter - self.next).min(limits::REPLAY_WINDOW as u64);
            // The bitmap is circular, so the bits for the skipped counters still hold the state of counters that are
            // one window size lower. Clear those bits.
            (counter - steps..counter).for_each(|skipped| self.set(skipped, false));
            self.next = counter + 1;
        }
        self.set(counter, true);
    }

    fn bit_position(counter: u64) -> (usize, u64) {
        let index = usize::try_from(counter % limits::REPLAY_WINDOW as u64).expect("the window size fits in usize");
        (index / 64, 1 << (index % 64))
    }

    fn bit(&self, counter: u64) -> bool {
        let (word, bit) = Self::bit_position(counter);
        self.seen[word] & bit != 0
    }

    fn set(&mut self, counter: u64, value: bool) {
        let (word, bit) = Self::bit_position(counter);
        if value { self.seen[word] |= bit } else { self.seen[word] &= !bit }
    }
}
