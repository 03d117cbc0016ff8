//! Counts the recent failures of each member in order to detect flapping. A member that repeatedly fails and recovers
//! does more harm than a member that stays down.
//!
//! Gossip reports the failures. The caller supplies the time, so this module reads no clock.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dynamomini_model::types::NodeId;
use tokio::time::Instant;

use crate::limits;

/// Window in which failures are counted.
const WINDOW: Duration = Duration::from_secs(1_800);
/// Maximum number of failures remembered per member.
const FAILURES_MAX: usize = 32;

/// The times of each member's recent failures.
#[derive(Debug, Default)]
pub(crate) struct FailureHistory(BTreeMap<NodeId, VecDeque<Instant>>);

impl FailureHistory {
    /// Records that a member failed, or restarted without leaving first.
    pub(crate) fn record(&mut self, node: NodeId, now: Instant) {
        if self.0.len() >= limits::MEMBERS_REMEMBERED_MAX {
            self.0.retain(|_, failures| failures.back().is_some_and(|last| now - *last < WINDOW));
        }
        if self.0.len() < limits::MEMBERS_REMEMBERED_MAX || self.0.contains_key(&node) {
            let failures = self.0.entry(node).or_default();
            failures.push_back(now);
            if failures.len() > FAILURES_MAX {
                failures.pop_front();
            }
        }
    }

    /// Returns the time of the member's latest failure, even if it is outside the window.
    pub(crate) fn latest(&self, node: NodeId) -> Option<Instant> {
        self.0.get(&node)?.back().copied()
    }

    /// Returns the number of the member's failures within the window.
    pub(crate) fn recent(&self, node: NodeId, now: Instant) -> u32 {
        let failures = self.0.get(&node).into_iter().flatten();
        u32::try_from(failures.filter(|at| now - **at < WINDOW).count()).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failures_expire_and_are_bounded() {
        let mut history = FailureHistory::default();
        let began = Instant::now();
        (0..3).for_each(|minute| history.record(NodeId(1), began + Duration::from_secs(60 * minute)));
        assert_eq!(history.recent(NodeId(1), began + Duration::from_secs(120)), 3);
        assert_eq!(history.recent(NodeId(1), began + WINDOW + Duration::from_secs(30)), 2);
        assert_eq!(history.recent(NodeId(2), began), 0);
        (0..1_000).for_each(|_| history.record(NodeId(1), began + WINDOW));
        assert_eq!(history.recent(NodeId(1), began + WINDOW), 32);
        history.record(NodeId(2), began + 2 * WINDOW);
        assert_eq!(history.latest(NodeId(1)), Some(began + WINDOW));
        (3..=limits::MEMBERS_REMEMBERED_MAX as u64).for_each(|node| history.record(NodeId(node), began + 2 * WINDOW));
        history.record(NodeId(0), began + 4 * WINDOW);
        assert_eq!(history.0.len(), 1, "expired entries are removed when the table is full");
    }
}
