//! The server's memory, and the restrictions that follow from it.
//!
//! | share of `maxmemory` | response |
//! |---|---|
//! | 75% | caches evict keys |
//! | 80% | writes to caches wait for those evictions |
//! | 89% | caches take no new keys |
//! | 100% | the server rejects new values, and only removals may use a reserve |

use crate::redis::server::ServerInfo;
use crate::{MemoryPressure, MemoryState, MemoryUsage, limits};

const EVICTION_PERCENT: u64 = 75;
const THROTTLE_PERCENT: u64 = 80;
/// The memory is measured again after writes of `maxmemory / SAMPLES_PER_LIMIT` bytes. Measurements at fixed times would
/// let a fast writer pass several thresholds unnoticed.
const SAMPLES_PER_LIMIT: u64 = 100;

/// One measurement of the server's memory, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ServerMemory {
    /// The memory that the server compares with `maxmemory`.
    pub(super) used: u64,
    /// `maxmemory`, or `None` if the server has no limit.
    pub(super) limit: Option<u64>,
}

impl ServerMemory {
    pub(super) fn of(server: &ServerInfo) -> Self {
        // The server leaves out its buffers for standbys and for the append-only file, because deletes would enlarge them.
        let used = server.number("used_memory").saturating_sub(server.number("mem_not_counted_for_evict"));
        Self { used, limit: Some(server.number("maxmemory")).filter(|limit| *limit > 0) }
    }

    /// Returns the unused part of `maxmemory`, if the server has a limit.
    pub(super) fn left(self) -> Option<u64> {
        self.limit.map(|limit| limit.saturating_sub(self.used))
    }

    /// Returns the memory that caches should free.
    pub(super) fn excess(self) -> u64 {
        self.above(EVICTION_PERCENT)
    }

    /// Returns the memory that is left for removals, which may exceed `maxmemory`.
    pub(super) fn reserve(self) -> u64 {
        self.limit.unwrap_or(u64::MAX).saturating_add(limits::REDIS_RESERVE_BYTES).saturating_sub(self.used)
    }

    fn above(self, percent: u64) -> u64 {
        self.limit.map_or(0, |limit| self.used.saturating_sub(limit / 100 * percent))
    }

    /// Applies the [memory policy](crate::memory_limit) to the server. Its `maxmemory` stands for the usage at
    /// which a node rejects new keys, and the server enforces that level itself.
    fn state(self, previous: MemoryState) -> MemoryState {
        let Some(limit) = self.limit else { return MemoryState::default() };
        let usage = MemoryUsage::with_critical_level(self.used, limit);
        MemoryState {
            pressure: usage.pressure(previous.pressure, 0, 0).min(MemoryPressure::High),
            is_tight: usage.is_tight(previous.is_tight, 0),
            throttles_caches: self.above(THROTTLE_PERCENT) > 0,
            is_exhausted: false,
        }
    }
}

/// The state of the server's memory between two measurements.
#[derive(Debug, Default)]
pub(super) struct MemoryBudget {
    pub(super) state: MemoryState,
    limit: Option<u64>,
    /// The bytes that have been written since the measurement.
    spent: u64,
}

impl MemoryBudget {
    pub(super) fn record(&mut self, memory: ServerMemory) {
        *self = Self { state: memory.state(self.state), limit: memory.limit, spent: 0 };
    }

    /// Counts a write, and returns whether a new measurement is due.
    pub(super) fn charge(&mut self, bytes: u64) -> bool {
        self.spent = self.spent.saturating_add(bytes);
        self.limit.is_some_and(|limit| self.spent >= limit / SAMPLES_PER_LIMIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Mutation;
    use crate::contract::storage_key;
    use crate::redis::test_server::TestServer;

    #[test]
    fn buffers_for_standbys_are_not_counted() {
        let server = ServerInfo::parse("used_memory:9000\r\nmem_not_counted_for_evict:8000\r\nmaxmemory:10000\r\n");
        let memory = ServerMemory::of(&server);
        assert_eq!((memory.left(), memory.excess()), (Some(9_000), 0));
        assert_eq!(memory.state(MemoryState::default()), MemoryState::default());
    }

    #[tokio::test]
    async fn caches_are_throttled_before_they_are_rejected() {
        let Some(server) = TestServer::start(&["--maxmemory", "16mb"]).await else { return };
        let engine = server.open().await;
        assert_eq!(engine.shortage().await.unwrap().record_bytes, 0);
        for number in 0_u32.. {
            let slot = storage_key(1, number.to_string());
            engine.write(engine.epoch(), vec![Mutation::Put { slot, value: vec![0; 50_000].into() }]).await.unwrap();
            if engine.memory_state().throttles_caches {
                break;
            }
        }
        assert_eq!(engine.memory_state().pressure, MemoryPressure::Normal);
    }
}
