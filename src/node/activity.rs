//! This node's client activity over the last hour, in intervals of 30 seconds.

use std::collections::VecDeque;
use std::time::Duration;

use dynamomini_common::env::millis;
use dynamomini_common::meter::Distribution;
use dynamomini_replica::stats::Meters;
use dynamomini_wire::examine::{RequestCounts, TrafficInterval};
use dynamomini_wire::properties::RequestKind;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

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
    /// The totals at the end of the last interval.
    totals: Totals,
    /// The totals at the start of the last interval.
    earlier_totals: Totals,
}

/// The totals since the node started.
#[derive(Debug, Clone)]
struct Totals {
    at: Instant,
    puts: u64,
    gets: u64,
    scans: u64,
    failures: u64,
    corrupt_records: u64,
    put: Distribution,
    get: Distribution,
    requests: RequestCounts,
}

impl Totals {
    fn read(meters: &Meters) -> Self {
        Self {
            at: Instant::now(),
            puts: meters.puts.get(),
            gets: meters.gets.get(),
            scans: meters.scans.get(),
            failures: meters.quorum_failures.get(),
            corrupt_records: meters.records_corrupt.get(),
            put: meters.requests(RequestKind::Put).read(),
            get: meters.requests(RequestKind::Get).read(),
            requests: meters.client_requests(),
        }
    }

    fn since(&self, before: &Self) -> TrafficInterval {
        TrafficInterval {
            ago_ms: 0,
            length_ms: millis(self.at - before.at),
            puts: self.puts - before.puts,
            gets: self.gets - before.gets,
            scans: self.scans - before.scans,
            failures: self.failures - before.failures,
            put: self.put.since(&before.put),
            get: self.get.since(&before.get),
            requests: self.requests - before.requests,
        }
    }
}

impl ActivityHistory {
    pub(crate) fn new(meters: &Meters) -> Self {
        // Corrupt records that were found during startup belong to the first interval.
        let totals = Totals { corrupt_records: 0, ..Totals::read(meters) };
        Self(Mutex::new(HistoryState { intervals: VecDeque::new(), earlier_totals: totals.clone(), totals }))
    }

    fn state(&self) -> MutexGuard<'_, HistoryState> {
        self.0.lock()
    }

    pub(super) fn end_interval(&self, meters: &Meters) {
        let totals = Totals::read(meters);
        let state = &mut *self.state();
        state.intervals.push_back((totals.at, state.totals.corrupt_records, totals.since(&state.totals)));
        if state.intervals.len() > INTERVALS_KEPT {
            state.intervals.pop_front();
        }
        state.earlier_totals = std::mem::replace(&mut state.totals, totals);
    }

    /// Returns the activity from the start of the last complete interval until now.
    pub(crate) fn recent(&self, meters: &Meters) -> TrafficInterval {
        let state = self.state();
        Totals::read(meters).since(&state.earlier_totals)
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
    use dynamomini_replica::stats::RequestOutcome;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn keeps_one_hour_of_intervals() {
        let meters = Meters::default();
        let history = ActivityHistory::new(&meters);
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

        meters.puts.increment();
        tokio::time::advance(INTERVAL / 2).await;
        let recent = history.recent(&meters);
        assert_eq!((recent.puts, recent.length_ms), (120, 45_000));
        history.end_interval(&meters);
        assert_eq!((history.intervals().len(), history.corrupt_records(&meters)), (INTERVALS_KEPT, 0));
    }
}
