//! Sizes and times that a simulation can shrink, so that small data takes the paths of large data. FoundationDB calls
//! them knobs.
//!
//! Without the `simulation` feature, a knob compiles to its constant. With it, each thread has its own knobs, because a
//! simulation runs a whole cluster in one thread.

use std::time::Duration;

/// A group of constants that shrink together, which preserves the relations between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Knob {
    /// The pages of a collection, and the size above which a collection has pages.
    PageSize,
    /// The number of members that one value holds.
    ValueMembers,
    /// The cache of an atomic namespace's sequencer.
    SequencerCache,
    /// The changes that the register of an atomic namespace carries before they are stored as records.
    RegisterSize,
    /// The bytes that a transaction, a bundle and a batch of an atomic namespace read and change.
    TransactionSize,
    /// The keys that a transaction lists, and the pages of a scan.
    ListingSize,
    /// The leases of snapshots and imports.
    LeaseTime,
    /// The size above which a frame is sent on a bulk stream, and a read reserves memory.
    BulkThreshold,
}

#[cfg(feature = "simulation")]
thread_local! {
    static DIVISORS: std::cell::RefCell<std::collections::BTreeMap<Knob, u32>> = std::cell::RefCell::default();
}

impl Knob {
    /// Returns the current value of one of the knob's sizes.
    #[inline]
    pub fn size(self, constant: usize) -> usize {
        constant / self.divisor() as usize
    }

    /// Returns the current value of one of the knob's times.
    #[inline]
    pub fn time(self, constant: Duration) -> Duration {
        constant / self.divisor()
    }

    /// Divides the knob's constants by `divisor` on this thread.
    #[cfg(feature = "simulation")]
    pub fn shrink(self, divisor: u32) {
        DIVISORS.with_borrow_mut(|divisors| divisors.insert(self, divisor));
    }

    #[cfg(feature = "simulation")]
    fn divisor(self) -> u32 {
        DIVISORS.with_borrow(|divisors| divisors.get(&self).copied().unwrap_or(1))
    }

    #[cfg(not(feature = "simulation"))]
    #[inline]
    fn divisor(self) -> u32 {
        1
    }
}
