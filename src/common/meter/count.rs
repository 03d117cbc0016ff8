//! Atomic counters and gauges.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// A monotonically increasing counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Returns the current count.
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
    pub fn increment(&self) {
        self.add(1);
    }
}

/// A gauge of resources that are currently in use, such as requests or bytes in flight.
#[derive(Debug, Default)]
pub struct Gauge(AtomicUsize);

impl Gauge {
    /// Returns the current value.
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Adds one until the returned guard is dropped.
    pub fn hold(&self) -> GaugeGuard<'_> {
        self.0.fetch_add(1, Ordering::Relaxed);
        GaugeGuard(self, 1)
    }

    /// Adds `amount` until the returned guard is dropped. Returns `None` if the total would exceed `max`.
    pub fn hold_within(&self, max: usize, amount: usize) -> Option<GaugeGuard<'_>> {
        let before = self.0.fetch_add(amount, Ordering::Relaxed);
        let guard = GaugeGuard(self, amount);
        // If the limit is exceeded, dropping the guard undoes the addition.
        (before.saturating_add(amount) <= max).then_some(guard)
    }

    /// Subtracts an amount that was previously [kept](GaugeGuard::keep).
    pub fn release(&self, amount: usize) {
        self.0.fetch_sub(amount, Ordering::Relaxed);
    }
}

/// Guard that subtracts its amount from a [`Gauge`] when it is dropped.
#[derive(Debug)]
pub struct GaugeGuard<'a>(&'a Gauge, usize);

impl GaugeGuard<'_> {
    /// Consumes the guard without subtracting its amount. The caller must later call [`Gauge::release`]. Use this when
    /// the guard's borrow of the gauge makes the guard impossible to store.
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
    fn gauge_counts_live_guards() {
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
    fn rejected_amount_is_not_counted() {
        let gauge = Gauge::default();
        let some = gauge.hold_within(10, 7);
        assert!(some.is_some() && gauge.hold_within(10, 4).is_none());
        let rest = gauge.hold_within(10, 3);
        assert!(rest.is_some() && gauge.hold_within(10, 1).is_none());
        drop(some);
        assert_eq!(gauge.get(), 3);
    }
}
