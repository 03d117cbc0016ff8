//! Tracks in-flight work, so that a caller can wait for everything that started before a given moment.
//!
//! Work is anything that may hold a record in memory: requests and their background replication, hint deliveries and
//! anti-entropy exchanges. Each call of `drained` starts a new *generation* and waits for the earlier generations. Each
//! piece of work, including its follow-up work, belongs to the generation in which it started. Tracking never cancels
//! or delays work.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// A shared tracker of in-flight work.
#[derive(Debug, Clone, Default)]
pub(crate) struct InFlight(Arc<Tracker>);

#[derive(Debug, Default)]
struct Tracker {
    generations: Mutex<Generations>,
    ended: Notify,
}

#[derive(Debug, Default)]
struct Generations {
    generation: u64,
    /// The number of live guards per generation. Generations without guards are removed.
    guards: BTreeMap<u64, u64>,
}

impl InFlight {
    fn generations(&self) -> MutexGuard<'_, Generations> {
        self.0.generations.lock()
    }

    /// Registers a piece of work, which ends when the returned guard and all its clones are dropped.
    pub(crate) fn begin(&self) -> WorkGuard {
        let generation = self.generations().generation;
        self.join(generation)
    }

    fn join(&self, generation: u64) -> WorkGuard {
        *self.generations().guards.entry(generation).or_default() += 1;
        WorkGuard { tracker: self.clone(), generation }
    }

    /// Waits until all work that started before this call has ended.
    pub(crate) async fn drained(&self) {
        let before = {
            let mut generations = self.generations();
            generations.generation += 1;
            generations.generation
        };

        loop {
            let mut ended = std::pin::pin!(self.0.ended.notified());
            // Register before checking the state, so that no notification is missed.
            ended.as_mut().enable();
            if self.generations().guards.first_key_value().is_none_or(|(generation, _)| *generation >= before) {
                return;
            }
            ended.await;
        }
    }
}

/// A guard for one piece of in-flight work. Its clones belong to the same generation.
#[derive(Debug)]
pub(crate) struct WorkGuard {
    tracker: InFlight,
    generation: u64,
}

impl Clone for WorkGuard {
    fn clone(&self) -> Self {
        self.tracker.join(self.generation)
    }
}

impl Drop for WorkGuard {
    fn drop(&mut self) {
        let mut generations = self.tracker.generations();
        let Some(guards) = generations.guards.get_mut(&self.generation) else { return };
        *guards -= 1;
        if *guards == 0 {
            generations.guards.remove(&self.generation);
            drop(generations);
            self.tracker.0.ended.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn drain_waits_only_for_earlier_work_and_its_clones() {
        let tracker = InFlight::default();
        tracker.drained().await;
        let old = tracker.begin();
        let mut drained = std::pin::pin!(tracker.drained());
        assert!(drained.as_mut().now_or_never().is_none());
        let later = tracker.begin();
        let clone = old.clone();
        drop(old);
        assert!(drained.as_mut().now_or_never().is_none(), "a clone is still in flight");
        drop(clone);
        assert!(drained.as_mut().now_or_never().is_some());
        drop(later);
        assert!(tracker.generations().guards.is_empty(), "finished generations are removed");
    }
}
