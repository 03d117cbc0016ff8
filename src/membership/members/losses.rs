//! Counts the recent failures of each member, because a flapping member does more harm than one that stays down.
//!
//! Gossip reports the failures. The caller supplies the time, so this module reads no clock.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use crate::common::limits;
use crate::model::types::NodeId;

/// Window in which failures are counted.
const LATE: Duration = Duration::from_secs(1_800);
/// Maximum number of failures remembered per member.
const REMEMBERED: usize = 32;

/// The times of each member's recent failures.
#[derive(Debug, Default)]
pub(crate) struct Losses(BTreeMap<NodeId, VecDeque<Instant>>);

impl Losses {
    /// Records that a member failed, or restarted without leaving first.
    pub(crate) fn note(&mut self, node: NodeId, now: Instant) {
        self.0.retain(|_, lost| lost.back().is_some_and(|last| now - *last < LATE));
        if self.0.len() < limits::MEMBERS_REMEMBERED_MAX || self.0.contains_key(&node) {
            let lost = self.0.entry(node).or_default();
            lost.push_back(now);
            if lost.len() > REMEMBERED {
                lost.pop_front();
            }
        }
    }

    /// Returns the number of the member's failures within the window.
    pub(crate) fn of_late(&self, node: NodeId, now: Instant) -> u32 {
        let lost = self.0.get(&node).into_iter().flatten();
        u32::try_from(lost.filter(|at| now - **at < LATE).count()).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn losses_count_for_half_an_hour_and_are_bounded() {
        let mut losses = Losses::default();
        let began = Instant::now();
        (0..3).for_each(|minute| losses.note(NodeId(1), began + Duration::from_secs(60 * minute)));
        assert_eq!(losses.of_late(NodeId(1), began + Duration::from_secs(120)), 3);
        assert_eq!(losses.of_late(NodeId(1), began + LATE + Duration::from_secs(30)), 2);
        assert_eq!(losses.of_late(NodeId(2), began), 0);
        (0..1_000).for_each(|_| losses.note(NodeId(1), began + LATE));
        assert_eq!(losses.of_late(NodeId(1), began + LATE), 32);
        losses.note(NodeId(2), began + 2 * LATE);
        assert_eq!(losses.0.len(), 1, "the others are forgotten");
    }
}
