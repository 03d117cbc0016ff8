//! The health of a store, which the replica reports and gossip spreads.

use serde::{Deserialize, Serialize};

/// The health of a member's storage engine, as observed from real operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageHealth {
    /// The store is healthy.
    Ok,
    /// The store works, but with high latency.
    Slow,
    /// The store rejects writes.
    ReadOnly,
    /// The store may have lost acknowledged writes.
    LosingData,
    /// The store is unresponsive.
    Down,
    /// The store was rolled back. It accepts writes, but serves no reads until it has caught up with other replicas.
    CatchingUp,
}

impl StorageHealth {
    /// All variants, from most to least preferred.
    pub const ALL: [Self; 6] = [Self::Ok, Self::Slow, Self::LosingData, Self::CatchingUp, Self::ReadOnly, Self::Down];

    /// Returns the name used in logs, command output and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Slow => "slow",
            Self::ReadOnly => "read-only",
            Self::LosingData => "losing-data",
            Self::Down => "down",
            Self::CatchingUp => "catching-up",
        }
    }

    /// Returns the variant's index in [`StorageHealth::ALL`]. Lower is better.
    pub fn rank(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::Slow => 1,
            Self::LosingData => 2,
            Self::CatchingUp => 3,
            Self::ReadOnly => 4,
            Self::Down => 5,
        }
    }

    /// Like `rank`, but for choosing a replica to read from. For reads, a read-only store is as good as a healthy
    /// store.
    pub fn read_rank(self) -> u8 {
        if self == Self::ReadOnly { Self::Ok.rank() } else { self.rank() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rank_is_the_position_in_the_list() {
        for (index, health) in StorageHealth::ALL.into_iter().enumerate() {
            assert_eq!(usize::from(health.rank()), index);
        }
    }
}
