//! Applies the [memory policy](crate::memory_limit) to the index and the cache.
//!
//! Memory is measured by periodic maintenance, and also whenever the index has grown by a small fraction of the limit.
//! A burst of writes therefore cannot use much memory between two measurements.

use parking_lot::Mutex;

use crate::embedded::index::Index;
use crate::embedded::log::SharedIndex;
use crate::memory_limit::{MemoryPressure, MemoryProbe, MemoryReport, MemoryState, MemoryUsage};

/// The estimated extra memory that a node needs to serve requests, beyond the memory that it uses during recovery.
const SERVING_BYTES: u64 = 32 << 20;

/// Keeps an open store within the memory limit.
pub(super) struct MemoryLimiter {
    probe: Option<MemoryProbe>,
    /// The configured capacity of the cache. Memory pressure can lower the effective capacity.
    cache_bytes: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last measurement.
    usage: Option<MemoryUsage>,
    memory: MemoryState,
    /// The index size above which caches evict keys.
    index_target: Option<u64>,
    peak_index_bytes: u64,
    /// The index size at which the next measurement is due.
    next_sample: u64,
}

impl MemoryLimiter {
    pub(super) fn new(probe: Option<MemoryProbe>, cache_bytes: usize) -> Self {
        Self { probe, cache_bytes, state: Mutex::default() }
    }

    pub(super) fn state(&self) -> MemoryState {
        self.state.lock().memory
    }

    /// Returns the number of bytes by which caches should shrink an index of this size.
    pub(super) fn index_excess(&self, index_bytes: u64) -> u64 {
        self.state.lock().index_target.map_or(0, |target| index_bytes.saturating_sub(target))
    }

    pub(super) fn report(&self, shared: &SharedIndex) -> MemoryReport {
        let State { usage, memory: MemoryState { pressure, .. }, .. } = *self.state.lock();
        let index = shared.read();
        MemoryReport { usage, pressure, index_bytes: index.memory_bytes(), cache_bytes: index.cache.bytes() as u64 }
    }

    /// Measures memory if the index has grown enough since the last measurement.
    pub(super) fn check_if_due(&self, shared: &SharedIndex) {
        let index_bytes = shared.read().memory_bytes();
        if index_bytes >= self.state.lock().next_sample {
            self.check(shared);
        }
    }

    /// Measures memory, and updates the pressure and the capacity of the cache. It evicts nothing, so it is fast.
    pub(super) fn check(&self, shared: &SharedIndex) {
        let Some(usage) = self.probe.as_ref().and_then(MemoryProbe::measure) else { return };

        let mut index = shared.write();
        let (index_bytes, cache_bytes) = (index.memory_bytes(), index.cache.bytes() as u64);
        let capacity = usize::try_from(usage.cache_budget(cache_bytes)).unwrap_or(usize::MAX);
        index.cache.set_capacity(capacity.min(self.cache_bytes));
        drop(index);

        let mut state = self.state.lock();
        let previous = state.memory.pressure;
        let peak_index_bytes = state.peak_index_bytes.max(index_bytes);
        let pressure = usage.pressure(previous, cache_bytes, peak_index_bytes - index_bytes);
        let next_sample = index_bytes + usage.sample_interval();
        let is_tight = usage.is_tight(state.memory.is_tight, cache_bytes);
        let is_exhausted = pressure == MemoryPressure::Critical && usage.is_at_ceiling();
        let memory = MemoryState { pressure, is_tight, throttles_caches: false, is_exhausted };
        let index_target = Some(usage.index_target(state.index_target, cache_bytes, peak_index_bytes));
        *state = State { usage: Some(usage), memory, index_target, peak_index_bytes, next_sample };
        drop(state);

        if pressure != previous {
            log_pressure(pressure, usage, index_bytes);
        }
    }
}

fn log_pressure(pressure: MemoryPressure, usage: MemoryUsage, index_bytes: u64) {
    let (used_mib, limit_mib, index_mib) = (usage.used >> 20, usage.limit >> 20, index_bytes >> 20);
    match pressure {
        MemoryPressure::Normal => tracing::info!(used_mib, limit_mib, index_mib, "memory usage is back to normal"),
        MemoryPressure::High => tracing::warn!(
            used_mib,
            limit_mib,
            index_mib,
            "memory usage is close to the limit; raise the limit, add nodes or delete keys"
        ),
        MemoryPressure::Critical => tracing::error!(
            used_mib,
            limit_mib,
            index_mib,
            "out of memory: rejecting writes of new keys; reads, overwrites and deletes continue"
        ),
    }
}

/// Keeps recovery within the memory limit.
///
/// If the index does not fit in memory, opening the store fails. Before reporting the failure, recovery runs to the end
/// with only a sample of the buckets in the index. From that sample, it estimates how much memory the whole index
/// needs. The estimate is good because keys are spread evenly over the buckets.
pub(super) struct RecoveryBudget {
    probe: Option<MemoryProbe>,
    wall_ms: u64,
    next_sample: u64,
    overflow: Option<Overflow>,
}

/// The measurements from a recovery in which the index did not fit in memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Overflow {
    /// The measurement that exceeded the limit.
    pub(super) usage: MemoryUsage,
    /// The size of the index at that time.
    fitting_bytes: u64,
    /// The estimated peak size of the whole index.
    pub(super) index_bytes: u64,
}

impl Overflow {
    /// Returns the memory limit under which the store would open and work normally.
    pub(super) fn recommended_limit(&self) -> u64 {
        MemoryUsage::recommended_limit(self.usage.used + (self.index_bytes - self.fitting_bytes) + SERVING_BYTES)
    }
}

impl RecoveryBudget {
    pub(super) fn new(probe: Option<MemoryProbe>, wall_ms: u64) -> Self {
        Self { probe, wall_ms, next_sample: 0, overflow: None }
    }

    /// Checks the memory usage after a frame has been applied to the index. If memory has run out, keeps the index
    /// small by dropping buckets from it.
    pub(super) fn check(&mut self, index: &mut Index) {
        let bytes = index.memory_bytes();
        if self.overflow.is_none() && bytes > self.next_sample {
            let usage = self.probe.as_ref().and_then(MemoryProbe::measure);
            self.next_sample = usage.map_or(u64::MAX, |usage| bytes + usage.sample_interval());
            // The previous process may have fitted within the limit only without the headers of dead records.
            if usage.is_some_and(|usage| usage.is_tight(false, 0)) && index.compact_at.replace(self.wall_ms).is_none() {
                while !index.compact_step() {}
            }
            let exhausted = usage.filter(|usage| usage.is_exhausted());
            self.overflow = exhausted.map(|usage| Overflow { usage, fitting_bytes: bytes, index_bytes: bytes });
        }

        if let Some(overflow) = &mut self.overflow {
            overflow.index_bytes = overflow.index_bytes.max(index.extrapolated_memory_bytes());
            // Stay well below the index size at which memory ran out, because the allocator cannot reuse all freed
            // memory.
            if bytes > overflow.fitting_bytes / 4 * 3 {
                index.halve_sample();
            }
        }
    }

    /// Fails if the index did not fit.
    pub(super) fn finish(self) -> Result<(), Overflow> {
        self.overflow.map_or(Ok(()), Err)
    }
}
