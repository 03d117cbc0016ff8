//! The current time, as far as the clocks of the members determine it.

/// The range in which the current time lies, in milliseconds since the Unix epoch. The bounds are equal while a
/// majority of the known clocks agrees with the host's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeBounds {
    /// The time by which expiry is judged.
    pub earliest_ms: u64,
    /// The time from which a new TTL counts.
    pub latest_ms: u64,
}

impl TimeBounds {
    /// Returns the bounds of a time that is known exactly.
    pub const fn exact(wall_ms: u64) -> Self {
        Self { earliest_ms: wall_ms, latest_ms: wall_ms }
    }
}
