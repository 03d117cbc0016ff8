//! How many hints are kept for each target, and which further ones collapse to bucket hints.
//!
//! Counts are taken from the hints themselves now and then; in between they may be too high, never too low. What a hint
//! and a bucket hint are is [`hint_record`]'s to say.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::common::limits;
use crate::model::types::{Bucket, NodeId};
use crate::placement::view::ClusterView;
use crate::replication::replica::hint_record;
use crate::storage::StorageKey;
use crate::wire::hints::HintsFor;

/// The hints for one target, as they were last counted and have grown since.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HintCounts {
    /// How many there are, each for one record; what is marked is not among them.
    pub(crate) count: u64,
    /// What their hints take.
    pub(crate) bytes: u64,
    /// When the oldest was made, by this node's clock, in milliseconds since the Unix epoch.
    pub(crate) oldest_ms: Option<u64>,
    /// The buckets that are marked.
    pub(crate) marked: BTreeSet<Bucket>,
}

impl HintCounts {
    /// One hint more.
    pub(crate) fn add(&mut self, bytes: usize, made_ms: u64) {
        self.count += 1;
        self.bytes += bytes as u64;
        self.note_age(made_ms);
    }

    /// A bucket hint, once more perhaps.
    pub(crate) fn add_bucket_hint(&mut self, bucket: Bucket, made_ms: u64) {
        self.marked.insert(bucket);
        self.note_age(made_ms);
    }

    fn note_age(&mut self, made_ms: u64) {
        self.oldest_ms = Some(self.oldest_ms.map_or(made_ms, |oldest| oldest.min(made_ms)));
    }

    fn is_nothing(&self) -> bool {
        self.count == 0 && self.marked.is_empty()
    }
}

/// How many hints are kept for each target. A renewed hint counts anew until the hints are next counted, so this may
/// be too high for a while, never too low.
#[derive(Debug)]
pub(crate) struct HintBudget {
    /// Most hints for one target; those beyond collapse to bucket hints.
    most: u64,
    kept: Mutex<BTreeMap<NodeId, HintCounts>>,
    /// What was kept while those of a target are being counted: the count may have passed it by.
    counting: Mutex<BTreeMap<NodeId, HintCounts>>,
    /// Targets for which there may be hints that were not counted yet.
    fresh: Mutex<BTreeSet<NodeId>>,
    /// There are some of those again.
    news: Notify,
    /// Targets whose hints are on their way.
    delivering: Mutex<BTreeSet<NodeId>>,
}

/// A target's hints are on their way until this is dropped.
#[derive(Debug)]
pub(crate) struct Delivering<'a>(&'a HintBudget, NodeId);

impl Drop for Delivering<'_> {
    fn drop(&mut self) {
        self.0.delivering().remove(&self.1);
    }
}

impl HintBudget {
    /// With room for so many hints for each target.
    pub(crate) fn new(most: u64) -> Self {
        Self {
            most,
            kept: Mutex::default(),
            counting: Mutex::default(),
            fresh: Mutex::default(),
            news: Notify::new(),
            delivering: Mutex::default(),
        }
    }

    fn kept(&self) -> MutexGuard<'_, BTreeMap<NodeId, HintCounts>> {
        self.kept.lock()
    }

    fn delivering(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.delivering.lock()
    }

    fn fresh(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.fresh.lock()
    }

    /// The hints of a target are on their way from now on.
    pub(crate) fn begin_delivery(&self, target: NodeId) -> Delivering<'_> {
        self.delivering().insert(target);
        Delivering(self, target)
    }

    /// Hints or bucket hints for these targets were stored.
    pub(crate) fn stored(&self, targets: &[NodeId]) {
        if !targets.is_empty() {
            self.fresh().extend(targets);
            self.news.notify_one();
        }
    }

    /// Whether there are, or may be, hints for a target.
    pub(crate) fn has_some(&self, target: NodeId) -> bool {
        self.kept().get(&target).is_some_and(|kept| !kept.is_nothing()) || self.fresh().contains(&target)
    }

    /// Forgets targets that are members no more, once nothing is kept for them.
    pub(crate) fn retain(&self, is_member: impl Fn(&NodeId) -> bool) {
        self.kept().retain(|target, _| is_member(target));
        self.fresh().retain(is_member);
    }

    /// Whether nothing is kept for anybody, as far as is known.
    pub(crate) fn is_idle(&self) -> bool {
        self.kept().values().all(HintCounts::is_nothing) && self.fresh().is_empty()
    }

    /// Waits until something may have been kept.
    pub(crate) async fn news(&self) {
        self.news.notified().await;
    }

    /// Whether what a node lacks is about to come by hints: they are on their way, and not so many that comparing trees
    /// is the quicker way.
    pub(crate) fn is_delivering(&self, target: NodeId) -> bool {
        let few = |kept: &HintCounts| kept.count <= limits::HINTS_BEFORE_SYNC_MAX && kept.marked.is_empty();
        let few = self.kept().get(&target).is_none_or(few);
        few && self.delivering().contains(&target)
    }

    /// Hints kept in all.
    pub(crate) fn total(&self) -> u64 {
        self.kept().values().map(|kept| kept.count).sum()
    }

    /// Buckets that are marked, each for one target.
    pub(crate) fn marked(&self) -> u64 {
        self.kept().values().map(|kept| kept.marked.len() as u64).sum()
    }

    /// Takes room for one more hint; false when the target's budget is spent, and the bucket is to be marked.
    pub(super) fn reserve(&self, target: NodeId, storage_key: &StorageKey, wall_ms: u64) -> bool {
        let mut budget = self.kept();
        if !budget.contains_key(&target) && budget.len() >= limits::MEMBERS_MAX {
            return false;
        }

        let kept = budget.entry(target).or_default();
        let admitted = kept.count < self.most;
        let note = |kept: &mut HintCounts| match admitted {
            true => kept.add(hint_record::size(storage_key), wall_ms),
            false => kept.add_bucket_hint(storage_key.bucket, wall_ms),
        };

        note(kept);
        self.counting().get_mut(&target).into_iter().for_each(note);
        admitted
    }

    pub(crate) fn is_spent(&self, target: NodeId) -> bool {
        self.kept().get(&target).is_some_and(|kept| kept.count >= self.most)
    }

    fn counting(&self) -> MutexGuard<'_, BTreeMap<NodeId, HintCounts>> {
        self.counting.lock()
    }

    /// From now on a target's hints are being counted. What is stored from here on is said to be, so that the next
    /// count is not left out.
    pub(crate) fn begin_count(&self, target: NodeId) {
        self.counting().insert(target, HintCounts::default());
        self.fresh().remove(&target);
    }

    /// So many were counted; what came meanwhile counts, too, perhaps twice until the next count.
    pub(crate) fn end_count(&self, target: NodeId, mut counted: HintCounts) {
        let mut kept = self.kept();
        let fresh = self.counting().remove(&target).unwrap_or_default();
        counted.count += fresh.count;
        counted.bytes += fresh.bytes;
        counted.oldest_ms = counted.oldest_ms.into_iter().chain(fresh.oldest_ms).min();
        counted.marked.extend(fresh.marked);
        kept.insert(target, counted);
    }

    /// What is kept for whom, and whether all of it was counted since the start.
    pub(crate) fn report(&self, own: NodeId, view: &ClusterView, now: u64) -> (Vec<HintsFor>, bool) {
        let kept = self.kept();
        let line = |(target, kept): (&NodeId, &HintCounts)| HintsFor {
            name: view.name_of(*target),
            count: kept.count,
            bytes: kept.bytes,
            oldest_ms: kept.oldest_ms.map_or(0, |oldest| now.saturating_sub(oldest)),
            marked: kept.marked.len() as u64,
        };

        let lines = kept.iter().filter(|(_, kept)| !kept.is_nothing()).map(line).collect();
        (lines, view.members().keys().all(|node| *node == own || kept.contains_key(node)))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn what_is_kept_while_hints_are_counted_is_not_lost_from_the_count() {
        let budget = HintBudget::new(10);
        let storage_key = StorageKey { bucket: Bucket(1), key: Bytes::from_static(b"key") };
        assert!(budget.reserve(NodeId(1), &storage_key, 700));
        budget.begin_count(NodeId(1));
        assert!(budget.reserve(NodeId(1), &storage_key, 900));
        budget.end_count(NodeId(1), HintCounts { count: 5, bytes: 100, oldest_ms: Some(800), ..HintCounts::default() });
        let bytes = 100 + hint_record::size(&storage_key) as u64;
        let kept = HintCounts { count: 6, bytes, oldest_ms: Some(800), marked: BTreeSet::new() };
        assert_eq!(budget.kept()[&NodeId(1)], kept);
        budget.begin_count(NodeId(1));
        budget.end_count(NodeId(1), HintCounts::default());
        assert_eq!(budget.total(), 0);
    }

    #[test]
    fn a_spent_budget_takes_no_more_hints_for_its_target_until_some_are_delivered() {
        let budget = HintBudget::new(10);
        let storage_key = StorageKey { bucket: Bucket(1), key: Bytes::from_static(b"key") };
        budget.end_count(NodeId(1), HintCounts { count: 10 - 1, ..HintCounts::default() });
        assert!(!budget.is_spent(NodeId(1)) && budget.reserve(NodeId(1), &storage_key, 700));
        assert!(budget.is_spent(NodeId(1)) && !budget.reserve(NodeId(1), &storage_key, 700));
        assert_eq!((budget.total(), budget.marked()), (10, 1), "what collapsed is one mark");
        assert!(budget.reserve(NodeId(2), &storage_key, 700), "others have a budget of their own");
        budget.begin_count(NodeId(1));
        budget.end_count(NodeId(1), HintCounts::default());
        assert_eq!(budget.marked(), 0);
        assert!(budget.reserve(NodeId(1), &storage_key, 700));
    }

    #[test]
    fn what_was_kept_for_a_member_that_is_gone_is_not_counted_for_ever() {
        let budget = HintBudget::new(1);
        let storage_key = StorageKey { bucket: Bucket(1), key: Bytes::from_static(b"key") };
        for target in [NodeId(1), NodeId(1), NodeId(2)] {
            budget.reserve(target, &storage_key, 700);
            budget.stored(&[target]);
        }
        budget.retain(|target| *target == NodeId(2));
        assert_eq!((budget.total(), budget.marked()), (1, 0));
        assert!(!budget.has_some(NodeId(1)) && budget.has_some(NodeId(2)));
    }

    #[test]
    fn marks_that_are_made_while_hints_are_counted_count_and_keep_a_target_from_being_left_alone() {
        let budget = HintBudget::new(0);
        let storage_key = |bucket| StorageKey { bucket: Bucket(bucket), key: Bytes::from_static(b"key") };
        assert!(!budget.reserve(NodeId(1), &storage_key(1), 700) && budget.has_some(NodeId(1)));
        budget.begin_count(NodeId(1));
        assert!(!budget.reserve(NodeId(1), &storage_key(2), 800) && !budget.reserve(NodeId(1), &storage_key(2), 900));
        let mut counted = HintCounts::default();
        counted.add_bucket_hint(Bucket(1), 700);
        budget.end_count(NodeId(1), counted);
        assert_eq!((budget.total(), budget.marked()), (0, 2));
        assert_eq!(budget.kept()[&NodeId(1)].oldest_ms, Some(700));
        let _delivering = budget.begin_delivery(NodeId(1));
        assert!(!budget.is_delivering(NodeId(1)), "comparing trees is the quicker way");
    }
}
