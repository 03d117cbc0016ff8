//! The memory that short-lived work may take before the process reaches its memory limit.
//!
//! Requests, replies, messages for subscribers and scripts each have a fixed limit of their own, but those limits add up
//! to more than a small node has. They therefore also share the headroom. It is derived from the memory that the process
//! really uses, so nothing is left out, and a buffer that is freed needs no bookkeeping.

use std::fmt;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::common::limits;

/// The total size of one kind of buffer that is always allowed, so that a full node still serves reads and deletes.
const ALLOWANCE: usize = limits::VALUE_MAX + 64 * 1024;
/// The time for which a measurement is used while it suffices, and while it does not.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_millis(100);
const MEASUREMENT_AGE_MIN: Duration = Duration::from_millis(2);

type Measure = Box<dyn Fn() -> Option<u64> + Send + Sync>;

/// The headroom of one node. It is unlimited until [`Self::measure_with`] is called.
#[derive(Default)]
pub(crate) struct Headroom {
    measure: OnceLock<Measure>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The free memory at the last measurement, minus what has been taken since.
    free: usize,
    measured: Option<Instant>,
    /// The total of the reservations, which may not be in use yet.
    reserved: usize,
}

impl fmt::Debug for Headroom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Headroom").finish_non_exhaustive()
    }
}

impl Headroom {
    /// Sets the function that measures the free memory. Only the first call has an effect.
    pub(crate) fn measure_with(&self, measure: impl Fn() -> Option<u64> + Send + Sync + 'static) {
        self.measure.get_or_init(|| Box::new(measure));
    }

    /// Checks whether a buffer of `bytes` fits, given the `total` size of the buffers of its kind, including this one.
    pub(crate) fn fits(&self, bytes: usize, total: usize) -> bool {
        total <= ALLOWANCE || self.available(&mut self.state.lock(), bytes) >= bytes
    }

    /// Accounts for a buffer until the next measurement. The arguments are those of [`Self::fits`].
    pub(crate) fn take(&self, bytes: usize, total: usize) {
        if total > ALLOWANCE {
            let mut state = self.state.lock();
            state.free = state.free.saturating_sub(bytes);
        }
    }

    /// Reserves up to `bytes`, but no more than half of what is available.
    #[cfg(feature = "cli")]
    pub(crate) fn reserve(&self, bytes: usize) -> Reservation<'_> {
        let mut state = self.state.lock();
        let bytes = bytes.min(self.available(&mut state, 0) / 2);
        state.reserved += bytes;
        Reservation { headroom: self, bytes }
    }

    /// Discards the last measurement. Call this after an allocation that was too large to go unnoticed until the next one.
    #[cfg(feature = "cli")]
    pub(crate) fn invalidate(&self) {
        self.state.lock().measured = None;
    }

    /// Returns the memory that is neither in use nor reserved. Measures again if that seems less than `wanted`.
    fn available(&self, state: &mut State, wanted: usize) -> usize {
        let is_short = state.free.saturating_sub(state.reserved) < wanted;
        let age_max = if is_short { MEASUREMENT_AGE_MIN } else { MEASUREMENT_AGE_MAX };
        if state.measured.is_none_or(|measured| measured.elapsed() >= age_max) {
            let free = self.measure.get().and_then(|measure| measure());
            state.free = free.and_then(|free| usize::try_from(free).ok()).unwrap_or(usize::MAX);
            state.measured = Some(Instant::now());
        }
        state.free.saturating_sub(state.reserved)
    }
}

/// Memory that is set aside until this value is dropped.
#[cfg(feature = "cli")]
pub(crate) struct Reservation<'a> {
    headroom: &'a Headroom,
    pub(crate) bytes: usize,
}

#[cfg(feature = "cli")]
impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.headroom.state.lock().reserved -= self.bytes;
    }
}

#[cfg(all(test, feature = "cli"))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn buffers_and_reservations_share_the_free_memory() {
        let headroom = Headroom::default();
        headroom.measure_with(|| Some(100_000));
        let reservation = headroom.reserve(80_000);
        assert_eq!(reservation.bytes, 50_000);
        let fits = |bytes| headroom.fits(bytes, usize::MAX);
        headroom.take(40_000, usize::MAX);
        assert!(fits(10_000) && !fits(20_000));
        assert!(headroom.fits(ALLOWANCE, ALLOWANCE));
        drop(reservation);
        assert!(fits(60_000));

        // The measurement shows that the buffers have been freed.
        assert!(!fits(100_000));
        tokio::time::advance(MEASUREMENT_AGE_MIN).await;
        assert!(fits(100_000));
    }
}
