//! Loads memory into the CPU cache before it is needed.
//!
//! A lookup in a large table misses the cache several times in a row, because each address depends on the previous load.
//! Loads whose addresses are known in advance overlap instead, so that many of them take about as long as one.

use std::hint::black_box;

const CACHE_LINE: usize = 64;

/// The part of a cached record that is about to be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    Header,
    Values,
}

impl Extent {
    /// Returns the number of bytes to load from the start of a cache entry.
    pub(super) fn bytes(self) -> usize {
        match self {
            Self::Header => 256,
            // The hardware prefetches the rest of a larger value while it is being copied.
            Self::Values => 2048,
        }
    }
}

/// Reads one byte of each cache line.
pub(super) fn prefetch(bytes: &[u8]) {
    black_box(bytes.iter().step_by(CACHE_LINE).fold(0, |sum, byte| sum ^ byte));
}
