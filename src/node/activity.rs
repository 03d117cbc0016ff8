//! This node's client activity over the last hour, in intervals of 30 seconds.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::common::env::millis;
use crate::common::meter::Distribution;
use crate::replication::stats::Meters;
use crate::wire::examine::TrafficInterval;
use crate::wire::properties::RequestKind;

/// The length of an interval.
pub(super) const INTERVAL: Duration = Duration::from_secs(30);
/// The number of intervals that make up one hour.
const INTERVALS_KEPT: usize = 120;

/// The activity of the last hour.
#[derive(Debug)]
pub(crate) struct ActivityHistory(Mutex<HistoryState>);

#[derive(Debug)]
struct HistoryState {
    /// The intervals, each with its end time and the number of corrupt records found before it started.
    intervals: VecDeque<(Instant, u64, TrafficInterval)>,
    /// The totals at the end of the last interval, which ended at `sampled_at`.
    totals: Totals,
    sampled_at: Instant,
}

/// The totals since the node started.
#[derive(Debug, Clone, Default)]
struct Totals {
    puts: u64,
    gets: u64,
    scans: u64,
    failures: u64,
    corrupt_records: u64,
    put: Distribution,
    get: Distribution,
}

impl Totals {
    fn read(meters: &Meters) -> Self {
        Self {
            puts: meters.puts.get(),
            gets: meters.gets.get(),
            scans: meters.scans.get(),
            failures: meters.quorum_failures.get(),
            corrupt_records: meters.records_corrupt.get(),
            put: meters.requests(RequestKind::Put).read(),
            get: meters.requests(RequestKind::Get).read(),
        }
    }
}

impl ActivityHistory {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(HistoryState {
            intervals: VecDeque::new(),
            totals: Totals::default(),
            sampled_at: Instant::now(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, HistoryState> {
        self.0.lock()
    }

    pub(super) fn end_interval(&self, meters: &Meters) {
        let now = Instant::now();
        let totals = Totals::read(meters);
        let mut state = self.state();
        let before = std::mem::replace(&mut state.totals, totals.clone());
        let began = std::mem::replace(&mut state.sampled_at, now);

        let interval = TrafficInterval {
            ago_ms: 0,
            length_ms: millis(now - began),
            puts: totals.puts - before.puts,
            gets: totals.gets - before.gets,
            scans: totals.scans - before.scans,
            failures: totals.failures - before.failures,
            put: totals.put.since(&before.put),
            get: totals.get.since(&before.get),
        };

        state.intervals.push_back((now, before.corrupt_records, interval));
        if state.intervals.len() > INTERVALS_KEPT {
            state.intervals.pop_front();
        }
    }

    /// Returns all intervals, oldest first.
    pub(crate) fn intervals(&self) -> Vec<TrafficInterval> {
        let state = self.state();
        let with_age = |(at, _, interval): &(Instant, u64, TrafficInterval)| TrafficInterval {
            ago_ms: millis(at.elapsed()),
            ..interval.clone()
        };
        state.intervals.iter().map(with_age).collect()
    }

    /// Returns the number of corrupt records found in the last hour.
    pub(crate) fn corrupt_records(&self, meters: &Meters) -> u64 {
        let before = self.state().intervals.front().map_or(0, |(_, before, _)| *before);
        meters.records_corrupt.get().saturating_sub(before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::stats::RequestOutcome;

    #[tokio::test(start_paused = true)]
    async fn keeps_one_hour_of_intervals() {
        let history = ActivityHistory::new();
        let meters = Meters::default();
        meters.records_corrupt.increment();
        for number in 0..INTERVALS_KEPT {
            meters.puts.count(number);
            meters.record_request(RequestKind::Put, RequestOutcome::Ok, Duration::from_millis(1));
            tokio::time::advance(INTERVAL).await;
            history.end_interval(&meters);
        }
        let intervals = history.intervals();
        let last = intervals.last().unwrap();
        assert_eq!((intervals.len(), last.puts, last.put.count(), last.ago_ms), (INTERVALS_KEPT, 119, 1, 0));
        assert_eq!((last.length_ms, intervals[0].ago_ms), (30_000, 119 * 30_000));
        assert_eq!(history.corrupt_records(&meters), 1);
        history.end_interval(&meters);
        assert_eq!((history.intervals().len(), history.corrupt_records(&meters)), (INTERVALS_KEPT, 0));
    }
}
