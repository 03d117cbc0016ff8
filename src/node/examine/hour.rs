//! What clients had this node do in the last hour, in spells of half a minute.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::common::env::millis;
use crate::common::meter::Distribution;
use crate::replication::stats::Meters;
use crate::wire::examine::TrafficInterval;
use crate::wire::properties::RequestKind;

/// The length of a spell.
pub(super) const LENGTH: Duration = Duration::from_secs(30);
/// Those that are kept: an hour.
const KEPT: usize = 120;

/// The last hour.
#[derive(Debug)]
pub(crate) struct Hour(Mutex<State>);

#[derive(Debug)]
struct State {
    /// With the moment at which each ended, and how many records had been found damaged by its beginning.
    spells: VecDeque<(Instant, u64, TrafficInterval)>,
    /// What had been counted when the last one ended, and when that was.
    counted: Counted,
    at: Instant,
}

/// Everything that was counted since the start.
#[derive(Debug, Clone, Default)]
struct Counted {
    puts: u64,
    gets: u64,
    scans: u64,
    failures: u64,
    damaged: u64,
    put: Distribution,
    get: Distribution,
}

impl Counted {
    fn now(meters: &Meters) -> Self {
        Self {
            puts: meters.puts.get(),
            gets: meters.gets.get(),
            scans: meters.scans.get(),
            failures: meters.quorum_failures.get(),
            damaged: meters.records_damaged.get(),
            put: meters.requests(RequestKind::Put).read(),
            get: meters.requests(RequestKind::Get).read(),
        }
    }
}

impl Hour {
    /// It begins now.
    pub(crate) fn new() -> Self {
        Self(Mutex::new(State { spells: VecDeque::new(), counted: Counted::default(), at: Instant::now() }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(super) fn end_spell(&self, meters: &Meters) {
        let now = Instant::now();
        let counted = Counted::now(meters);
        let mut state = self.state();
        let before = std::mem::replace(&mut state.counted, counted.clone());
        let began = std::mem::replace(&mut state.at, now);

        let spell = TrafficInterval {
            ago_ms: 0,
            length_ms: millis(now - began),
            puts: counted.puts - before.puts,
            gets: counted.gets - before.gets,
            scans: counted.scans - before.scans,
            failures: counted.failures - before.failures,
            put: counted.put.since(&before.put),
            get: counted.get.since(&before.get),
        };

        state.spells.push_back((now, before.damaged, spell));
        if state.spells.len() > KEPT {
            state.spells.pop_front();
        }
    }

    /// All of it, oldest first.
    pub(crate) fn spells(&self) -> Vec<TrafficInterval> {
        let state = self.state();
        let aged = |(at, _, spell): &(Instant, u64, TrafficInterval)| TrafficInterval {
            ago_ms: millis(at.elapsed()),
            ..spell.clone()
        };
        state.spells.iter().map(aged).collect()
    }

    /// Records that were found damaged in it.
    pub(crate) fn damaged(&self, meters: &Meters) -> u64 {
        let before = self.state().spells.front().map_or(0, |(_, before, _)| *before);
        meters.records_damaged.get().saturating_sub(before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::stats::Outcome;

    #[tokio::test(start_paused = true)]
    async fn an_hour_of_spells_is_kept_and_damage_is_forgotten_with_it() {
        let hour = Hour::new();
        let meters = Meters::default();
        meters.records_damaged.increment();
        for number in 0..KEPT {
            meters.puts.count(number);
            meters.answered(RequestKind::Put, Outcome::Ok, Duration::from_millis(1));
            tokio::time::advance(LENGTH).await;
            hour.end_spell(&meters);
        }
        let spells = hour.spells();
        let last = spells.last().unwrap();
        assert_eq!((spells.len(), last.puts, last.put.count(), last.ago_ms), (KEPT, 119, 1, 0));
        assert_eq!((last.length_ms, spells[0].ago_ms), (30_000, 119 * 30_000));
        assert_eq!(hour.damaged(&meters), 1);
        hour.end_spell(&meters);
        assert_eq!((hour.spells().len(), hour.damaged(&meters)), (KEPT, 0));
    }
}
