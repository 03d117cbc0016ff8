//! Single numbers: one that only grows, and one that goes up and down.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;

/// A number that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// The count so far.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Adds a number of items or bytes.
    pub fn count(&self, items: usize) {
        self.add(u64::try_from(items).unwrap_or(u64::MAX));
    }

    /// Adds one.
    pub fn one(&self) {
        self.add(1);
    }
}

/// How much there is now, of what is under way.
#[derive(Debug, Default)]
pub struct Gauge(AtomicUsize);

impl Gauge {
    /// How much there is.
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// One more, for as long as the result lives.
    pub fn hold(&self) -> GaugeGuard<'_> {
        self.0.fetch_add(1, Ordering::Relaxed);
        GaugeGuard(self, 1)
    }

    /// So much more, for as long as the result lives, unless there would be more than `most`.
    pub fn hold_within(&self, most: usize, much: usize) -> Option<GaugeGuard<'_>> {
        let before = self.0.fetch_add(much, Ordering::Relaxed);
        let held = GaugeGuard(self, much);
        // When this is over the bound, dropping `held` takes it back.
        (before.saturating_add(much) <= most).then_some(held)
    }

    /// So much less, of what was [kept](GaugeGuard::keep).
    pub fn release(&self, much: usize) {
        self.0.fetch_sub(much, Ordering::Relaxed);
    }
}

/// What a [`Gauge`] counts until this is dropped.
#[derive(Debug)]
pub struct GaugeGuard<'a>(&'a Gauge, usize);

impl GaugeGuard<'_> {
    /// Leaves it counted until [`Gauge::release`], for a holder that cannot borrow the gauge.
    pub fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.release(self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gauge_counts_what_is_held() {
        let gauge = Gauge::default();
        let first = gauge.hold();
        let second = gauge.hold();
        assert_eq!(gauge.get(), 2);
        drop(first);
        assert_eq!(gauge.get(), 1);
        drop(second);
        assert_eq!(gauge.get(), 0);
    }

    #[test]
    fn what_would_be_too_much_is_not_counted() {
        let gauge = Gauge::default();
        let some = gauge.hold_within(10, 7);
        assert!(some.is_some() && gauge.hold_within(10, 4).is_none());
        let rest = gauge.hold_within(10, 3);
        assert!(rest.is_some() && gauge.hold_within(10, 1).is_none());
        drop(some);
        assert_eq!(gauge.get(), 3);
    }
}
