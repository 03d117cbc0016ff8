//! A hybrid logical clock (Kulkarni, Demirbas, Madappa, Avva and Leone, "Logical Physical Clocks", OPODIS 2014). Its
//! timestamps stay close to the wall clock, never decrease, and exceed every timestamp that the clock has observed.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A hybrid timestamp: milliseconds since the Unix epoch in the upper 48 bits, and a logical counter in the lower 16.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Stamp(pub u64);

impl Stamp {
    /// Returns the first timestamp of a millisecond.
    pub fn at(wall_ms: u64) -> Self {
        Self(wall_ms.min(u64::MAX >> 16) << 16)
    }

    /// Returns the physical part, in milliseconds since the Unix epoch.
    pub fn wall_ms(self) -> u64 {
        self.0 >> 16
    }

    /// Returns the next timestamp.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.wall_ms(), self.0 & 0xffff)
    }
}

/// The clock of one node.
#[derive(Debug, Clone)]
pub struct Clock {
    last: Stamp,
    drift_ms: u64,
}

impl Clock {
    /// Creates a clock that advances to the timestamps of other nodes, unless they are more than `drift_ms` ahead of
    /// the local wall clock.
    pub fn new(drift_ms: u64) -> Self {
        Self { last: Stamp::default(), drift_ms }
    }

    /// Returns a timestamp that is later than every timestamp issued or observed so far.
    pub fn tick(&mut self, wall_ms: u64) -> Stamp {
        self.last = self.last.next().max(Stamp::at(wall_ms));
        self.last
    }

    /// Ensures that all future timestamps are later than `stamp`, regardless of the drift limit.
    pub fn advance_to(&mut self, stamp: Stamp) {
        self.last = self.last.max(stamp);
    }

    /// Advances this clock to another copy of the same node's clock.
    pub fn merge(&mut self, other: &Self) {
        self.advance_to(other.last);
    }

    /// Observes a timestamp from another node. If the timestamp exceeds the drift limit, ignores it and returns
    /// `false`. This prevents one wrong clock from dragging all other clocks into the future.
    pub fn observe(&mut self, stamp: Stamp, wall_ms: u64) -> bool {
        let is_plausible = stamp.wall_ms() <= wall_ms.saturating_add(self.drift_ms);
        if is_plausible {
            self.last = self.last.max(stamp);
        }
        is_plausible
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_increase_when_the_wall_clock_jumps_back() {
        let mut clock = Clock::new(1_000);
        let first = clock.tick(5_000);
        let second = clock.tick(4_000);
        assert!(second > first);
        assert_eq!(second.wall_ms(), 5_000);
        assert_eq!(clock.tick(6_000), Stamp::at(6_000));
        clock.advance_to(Stamp::at(9_000));
        assert!(clock.tick(7_000) > Stamp::at(9_000));
    }

    #[test]
    fn far_future_stamp_is_ignored() {
        let mut clock = Clock::new(1_000);
        assert!(clock.observe(Stamp::at(10_900), 10_000));
        assert!(!clock.observe(Stamp::at(11_100), 10_000));
        assert_eq!(clock.tick(10_000).wall_ms(), 10_900);
    }
}
