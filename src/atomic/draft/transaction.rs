//! The state and the limits of the transaction that is running.

use std::time::Duration;

use dynamomini_common::knobs::Knob;

use super::failure::Failure;
use crate::limits;

/// The number of runs after which a transaction reads ahead. One command needs a run for each level of a collection.
const RUNS_BEFORE_READ_AHEAD: usize = 8;

/// The state of the current transaction, which runs again after each miss. All runs get the same seed and the same
/// readings of the clock. Otherwise each run could need other keys, such as the pages of a collection with a new random ID.
#[derive(Debug, Default)]
pub(crate) struct TransactionState {
    pub(crate) earlier_runs: usize,
    /// The total duration of the earlier runs.
    pub(crate) earlier_time: Duration,
    /// Whether this run only looks for the keys of a transaction whose turn has not come.
    pub(crate) is_look_ahead: bool,
    readings: Vec<u64>,
    /// The number of readings that this run has used.
    readings_used: usize,
    /// The size of all writes of this run, including those that it has overwritten.
    written_bytes: u64,
    /// The size of the members that this run has added to sorted sets.
    sorted_bytes: usize,
}

impl TransactionState {
    /// Returns the state in which the transaction runs again, after a run that took `elapsed`.
    pub(crate) fn for_next_run(self, elapsed: Duration) -> Self {
        let earlier_time = self.earlier_time + elapsed;
        Self {
            earlier_runs: self.earlier_runs + 1,
            earlier_time,
            readings_used: 0,
            written_bytes: 0,
            sorted_bytes: 0,
            ..self
        }
    }

    /// Checks whether the earlier runs have taken so long that the transaction should not start again in another batch,
    /// where its scripts would get their time limit again.
    pub(crate) fn has_run_long(&self) -> bool {
        self.earlier_time >= limits::SCRIPT_BATCH_TIME
    }

    /// Checks whether the transaction has missed keys so often that it should request more than it needs.
    pub(super) fn is_reading_ahead(&self) -> bool {
        self.earlier_runs >= RUNS_BEFORE_READ_AHEAD
    }

    /// Returns the part of a script's time limit that is left for this run.
    pub(super) fn script_timeout(&self, limit: Duration) -> Duration {
        if self.is_look_ahead {
            return limit.min(limits::SCRIPT_BATCH_TIME);
        }
        limit.saturating_sub(self.earlier_time)
    }

    /// Returns the next reading of the clock, which is that of an earlier run if there was one.
    pub(super) fn next_reading(&mut self, clock: &dyn Fn() -> u64) -> u64 {
        if self.readings_used == self.readings.len() {
            self.readings.push(clock());
        }
        self.readings_used += 1;
        self.readings[self.readings_used - 1]
    }

    pub(super) fn count_write(&mut self, bytes: usize) {
        self.written_bytes += bytes as u64;
    }

    pub(super) fn count_sorted_members(&mut self, bytes: usize) {
        self.sorted_bytes += bytes;
    }

    /// Checks the limits on writes, given the size of the batch's changes.
    pub(super) fn check_limits(&self, changed_bytes: usize) -> Result<(), Failure> {
        // A sorted set stores each member in two leaves, and may repeat it in inner pages. Those copies may take the
        // size of the limit once more.
        let limit = Knob::TransactionSize.size(limits::ATOMIC_CHANGED_BYTES_MAX);
        if changed_bytes > limit + limit.min(self.sorted_bytes.saturating_mul(2)) {
            return Err(Failure::TooLarge);
        }
        if self.written_bytes > limits::ATOMIC_WRITTEN_BYTES_MAX {
            return Err(Failure::TooManyRewrites);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_runs_share_one_time_limit() {
        let limit = Duration::from_secs(2);
        let mut state = TransactionState::default();
        for expected in [limit / 2, Duration::ZERO, Duration::ZERO] {
            state = state.for_next_run(limit / 2);
            assert_eq!(state.script_timeout(limit), expected);
        }
    }

    #[test]
    fn later_run_repeats_the_clock_readings() {
        let mut state = TransactionState::default();
        assert_eq!(state.next_reading(&|| 1), 1);
        let mut state = state.for_next_run(Duration::ZERO);
        assert_eq!(state.next_reading(&|| 2), 1);
        assert_eq!(state.next_reading(&|| 3), 3);
    }

    #[test]
    fn sorted_members_at_most_double_the_size_limit() {
        let limit = limits::ATOMIC_CHANGED_BYTES_MAX;
        let mut state = TransactionState::default();
        assert_eq!(state.check_limits(limit), Ok(()));
        assert_eq!(state.check_limits(limit + 1), Err(Failure::TooLarge));
        state.count_sorted_members(limit);
        assert_eq!(state.check_limits(2 * limit), Ok(()));
        assert_eq!(state.check_limits(2 * limit + 1), Err(Failure::TooLarge));
    }
}
