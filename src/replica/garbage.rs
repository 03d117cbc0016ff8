//! In-memory bookkeeping for garbage collection. The write loops update it, and `repair::gc` reads it.
//!
//! - The *window* records which trees were written since the current garbage collection round began. The safety of
//!   garbage collection depends on it.
//! - The *tallies* tell which trees have tombstones, so that the other trees are never scanned.
//!
//! The tallies are used only for scheduling. An error in them can delay the removal of a record, but
//! can never cause a wrong removal. All times are milliseconds since the Unix epoch. A record's *time of death* is the
//! time at which it was deleted or expires. A *survey* is a scan of a tree's record headers that counts its dead
//! records. This module is pure.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_model::record::Lifetime;
use dynamomini_wire::sync::TreeId;

use crate::limits;

/// The time of an event that never happens.
pub const NEVER: u64 = u64::MAX;

/// The bookkeeping of one node.
#[derive(Debug, Default)]
pub struct Garbage {
    window: Option<Window>,
    trees: BTreeMap<TreeId, TreeState>,
}

/// The writes since a round began.
#[derive(Debug)]
struct Window {
    token: u64,
    /// For each tree that has changed, the earliest time of death among the records written.
    written: BTreeMap<TreeId, u64>,
}

/// The result of surveying a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tally {
    /// The number of dead records.
    pub dead: u64,
    /// The earliest time of death of any record. It may be in the future.
    pub oldest: u64,
    /// The earliest time of death among the records that are still live or still have values to strip. Stripping
    /// rewrites an expired record without its values.
    pub(crate) next: u64,
}

impl Tally {
    pub const EMPTY: Self = Self { dead: 0, oldest: NEVER, next: NEVER };

    /// Counts a record.
    pub fn add(&mut self, lifetime: Lifetime, now_ms: u64) {
        let is_dead = lifetime.dead_at <= now_ms;
        self.dead += u64::from(is_dead);
        self.oldest = self.oldest.min(lifetime.dead_at);
        if !is_dead || is_worth_stripping(lifetime) {
            self.next = self.next.min(lifetime.dead_at);
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct TreeState {
    /// `None` until the tree has been surveyed.
    tally: Option<Tally>,
    /// The earliest time of death among the records written since the latest survey began.
    written: u64,
    /// The earliest time of death among the records written before the current survey began. It is kept until that
    /// survey finishes.
    surveying: u64,
}

impl TreeState {
    const UNKNOWN: Self = Self { tally: None, written: NEVER, surveying: NEVER };

    /// Returns the earliest time of death among the records that the tally may lack.
    fn uncounted(&self) -> u64 {
        self.written.min(self.surveying)
    }
}

/// Checks whether a record expires and has values that are large enough to justify rewriting it without them.
pub(crate) fn is_worth_stripping(lifetime: Lifetime) -> bool {
    lifetime.dead_at != NEVER && lifetime.value_bytes >= limits::STRIPPED_VALUE_MIN
}

impl Garbage {
    /// Starts tracking writes for a new round, and ends the previous round.
    pub fn open_window(&mut self, token: u64) {
        self.window = Some(Window { token, written: BTreeMap::new() });
    }

    /// Ends the current round, because the store may change in a way that the window would miss.
    pub(crate) fn close_window(&mut self) {
        self.window = None;
    }

    pub fn is_window_open(&self, token: u64) -> bool {
        self.window(token).is_some()
    }

    fn window(&self, token: u64) -> Option<&Window> {
        self.window.as_ref().filter(|window| window.token == token)
    }

    /// Notes in the window that a record of `tree` is changing. Call this before the change becomes readable from the
    /// store.
    pub(crate) fn announce(&mut self, tree: TreeId, dead_at: u64) {
        if let Some(window) = &mut self.window {
            let earliest = window.written.entry(tree).or_insert(NEVER);
            *earliest = dead_at.min(*earliest);
        }
    }

    /// Returns the highest horizon that the writes in the window allow. A round removes the records that died before
    /// its horizon.
    ///
    /// On an owner, every record that died before the returned horizon is unchanged since the window opened. A
    /// non-owner has no tombstones. When it stores a record, it cannot tell whether the owners have already deleted
    /// that record. If a non-owner has written any record of the tree, the result is therefore 0, which vetoes
    /// collection of the whole tree.
    pub fn horizon(&self, token: u64, tree: TreeId, is_owner: bool) -> u64 {
        match self.window(token).map(|window| window.written.get(&tree)) {
            Some(None) => NEVER,
            Some(Some(earliest)) if is_owner => *earliest,
            Some(Some(_)) | None => 0,
        }
    }

    /// Records that a write is now readable from the store. A survey in progress may have missed the record, so the
    /// tree will be surveyed again when the record's time of death approaches.
    pub(crate) fn stored(&mut self, tree: TreeId, dead_at: u64) {
        if dead_at != NEVER {
            let state = self.tree_state(tree);
            state.written = state.written.min(dead_at);
        }
    }

    fn tree_state(&mut self, tree: TreeId) -> &mut TreeState {
        self.trees.entry(tree).or_insert(TreeState::UNKNOWN)
    }

    /// Checks whether a tree may have a record that dies before `horizon`.
    pub fn is_due(&self, tree: TreeId, horizon: u64) -> bool {
        let oldest = |state: &TreeState| state.tally.map_or(NEVER, |tally| tally.oldest).min(state.uncounted());
        self.trees.get(&tree).is_some_and(|state| oldest(state) < horizon)
    }

    /// Starts a survey of the tree if the tree has never been surveyed, or if its counts will be out of date by
    /// `until_ms`. Returns whether a survey was started.
    pub fn begin_survey(&mut self, tree: TreeId, until_ms: u64) -> bool {
        let state = self.tree_state(tree);
        let is_needed = state.tally.is_none_or(|tally| tally.next.min(state.uncounted()) <= until_ms);
        if is_needed {
            state.surveying = state.uncounted();
            state.written = NEVER;
        }
        is_needed
    }

    pub fn end_survey(&mut self, tree: TreeId, tally: Tally) {
        // The state is missing if `reset` was called during the survey.
        if let Some(state) = self.trees.get_mut(&tree) {
            state.tally = Some(tally);
            state.surveying = NEVER;
        }
    }

    /// Updates the tree's tally after a purge, and requests a new survey of the tree. The purge removed `count`
    /// records, all of which died before `horizon`.
    pub fn purged(&mut self, tree: TreeId, horizon: u64, count: u64) {
        if let Some(tally) = &mut self.tree_state(tree).tally {
            *tally = Tally { dead: tally.dead.saturating_sub(count), oldest: tally.oldest.max(horizon), next: 0 };
        }
    }

    /// Returns the sum of the tallies of all trees.
    pub fn total(&self) -> Tally {
        let add = |sum: Tally, tally: Tally| Tally {
            dead: sum.dead + tally.dead,
            oldest: sum.oldest.min(tally.oldest),
            next: sum.next.min(tally.next),
        };
        self.trees.values().filter_map(|state| state.tally).fold(Tally::EMPTY, add)
    }

    /// Discards the window and the tallies. Call this when the store's contents or the assignment of records to trees
    /// may have changed.
    pub fn reset(&mut self) {
        self.window = None;
        self.trees.clear();
    }

    /// Discards the tallies of all trees except these.
    pub fn retain(&mut self, kept: &BTreeSet<TreeId>) {
        self.trees.retain(|tree, _| kept.contains(tree));
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Copies, PartitionId};

    use super::*;

    fn tree(partition: u32) -> TreeId {
        TreeId { partition: PartitionId(partition), copies: Copies::settled(3) }
    }

    fn expiring(dead_at: u64, value_bytes: usize) -> Lifetime {
        Lifetime { live_until: dead_at, dead_at, has_delete: false, value_bytes, written_at: 0 }
    }

    #[test]
    fn writes_lower_the_horizon() {
        let mut garbage = Garbage::default();
        garbage.announce(tree(1), 5);
        garbage.open_window(7);
        garbage.announce(tree(2), 40);
        garbage.announce(tree(2), 90);
        garbage.announce(tree(3), NEVER);

        assert_eq!([1, 2, 3].map(|number| garbage.horizon(7, tree(number), true)), [NEVER, 40, NEVER]);
        assert_eq!([1, 2, 3].map(|number| garbage.horizon(7, tree(number), false)), [NEVER, 0, 0]);
        assert_eq!(garbage.horizon(8, tree(1), true), 0, "the token belongs to another round");
        garbage.close_window();
        assert_eq!(garbage.horizon(7, tree(1), true), 0);
    }

    #[test]
    fn write_during_a_survey_is_not_lost() {
        let mut garbage = Garbage::default();
        garbage.stored(tree(1), 10);
        assert!(garbage.begin_survey(tree(1), 0));
        assert!(
            garbage.is_due(tree(1), 11),
            "the tree must stay due during a survey, because the survey may never finish"
        );

        garbage.stored(tree(1), 50);
        garbage.end_survey(tree(1), Tally::EMPTY);
        assert!(!garbage.is_due(tree(1), 50) && garbage.is_due(tree(1), 51));
        assert!(!garbage.begin_survey(tree(1), 49) && garbage.begin_survey(tree(1), 50));
    }

    #[test]
    fn unchanged_tombstones_are_counted_once() {
        let (mut garbage, mut tally) = (Garbage::default(), Tally::EMPTY);
        [expiring(10, 0), expiring(20, 0), expiring(NEVER, 1_000)].into_iter().for_each(|record| tally.add(record, 30));
        assert!(garbage.begin_survey(tree(1), 30));
        garbage.end_survey(tree(1), tally);
        assert!(!garbage.begin_survey(tree(1), 1_000_000));
        assert_eq!(garbage.total().dead, 2);

        garbage.purged(tree(1), 15, 1);
        assert_eq!(garbage.total().dead, 1);
        assert!(garbage.begin_survey(tree(1), 30));
    }
}
