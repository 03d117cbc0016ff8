//! The lower bound for the counters of new dots.
//!
//! The dots that this node has assigned for a key are recorded only in the context of the key's record. Before a record
//! is removed, the floor is therefore raised to the record's counter, and stored in the same batch. New counters start
//! above the floor, so a dot never identifies two values.

/// An upper bound on the counters of this node's dots in all records that were removed in the current storage epoch.
#[derive(Debug, Default)]
pub(crate) struct DotFloor(u64);

impl DotFloor {
    /// Returns the floor, which is zero until a record has been removed.
    pub(crate) fn get(&self) -> u64 {
        self.0
    }

    /// Records the removal of a record with this counter.
    pub(crate) fn raise(&mut self, counter: u64) {
        self.0 = self.0.max(counter).max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floor_is_monotonic_and_nonzero_after_a_removal() {
        let mut floor = DotFloor::default();
        for (counter, expected) in [(0, 1), (70_000, 70_000), (3, 70_000)] {
            floor.raise(counter);
            assert_eq!(floor.get(), expected);
        }
    }
}
