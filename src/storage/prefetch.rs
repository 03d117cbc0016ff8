//! Loads memory into the CPU cache before it is needed.
//!
//! A lookup in a large table misses the cache several times in a row, because each address depends on the previous load.
//! Loads whose addresses are known in advance overlap instead, so that many of them take about as long as one.

use std::hint::black_box;

const CACHE_LINE: usize = 64;

/// Reads one byte of each cache line.
pub(super) fn prefetch(bytes: &[u8]) {
    black_box(bytes.iter().step_by(CACHE_LINE).fold(0, |sum, byte| sum ^ byte));
}
