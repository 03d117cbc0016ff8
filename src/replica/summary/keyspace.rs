//! The readers of one keyspace's summaries, and the usage that its quota is checked against.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use dynamomini_model::types::{NamespaceUsage, PartitionId, Partitions};
use tokio::time::Instant;

use crate::garbage::NEVER;
use crate::summary::collections::{Collections, Parts};
use crate::summary::expired::ExpiredKeys;
use crate::summary::partition::{Counting, Rules, Summary};

/// The time after a count of a keyspace's keys for which its summaries list all their next expiries.
const COUNT_INTEREST: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct KeyspaceState {
    pub(super) counting: Counting,
    /// The last time that a request counted the keys.
    pub(super) counted_at: Option<Instant>,
    pub(super) quota: Option<QuotaTotals>,
    /// The expired keys that must be deleted, if the keyspace is watched.
    pub(super) to_delete: Option<ExpiredKeys>,
    /// The partitions that need a walk, whatever their summaries say.
    pending: BTreeSet<PartitionId>,
    /// Wall-clock times at which no partition needs a walk. They spare an idle node from examining every summary.
    current_during: Range<u64>,
}

/// The sums over the partitions that this node owns.
#[derive(Debug, Default)]
pub(super) struct QuotaTotals {
    owned: BTreeSet<PartitionId>,
    /// The owned partitions that have been walked since the quota was set.
    counted: BTreeSet<PartitionId>,
    /// The usage of the counted partitions, without any pages.
    total: NamespaceUsage,
    pub(super) collections: Collections,
    /// Whether all owned partitions have been counted at some time. Until then, the sample is too small.
    is_known: bool,
}

/// The usage of a keyspace with a quota.
#[derive(Debug, Clone, Copy, Default)]
pub struct QuotaUsage {
    /// The usage of the partitions that this node owns and has counted.
    pub local: NamespaceUsage,
    /// The part of its bytes that is in the pages of collections.
    pub page_bytes: u64,
    /// The estimate for the whole cluster, or `None` if too few partitions have been counted.
    pub estimate: Option<NamespaceUsage>,
}

impl KeyspaceState {
    pub(super) fn new(counting: Counting) -> Self {
        Self {
            counting,
            counted_at: None,
            quota: None,
            to_delete: None,
            pending: BTreeSet::new(),
            current_during: 0..0,
        }
    }

    /// Checks whether a job must keep the summaries current.
    pub(super) fn needs_upkeep(&self) -> bool {
        self.quota.is_some() || self.to_delete.is_some()
    }

    pub(super) fn rules(&self, wall_ms: u64, list_bytes_max: usize) -> Rules {
        Rules {
            counting: self.counting,
            wall_ms,
            is_read: self.needs_upkeep() || self.counted_at.is_some_and(|at| at.elapsed() < COUNT_INTEREST),
            has_quota: self.quota.is_some(),
            is_watched: self.to_delete.is_some(),
            list_bytes_max,
        }
    }

    /// Sets the partitions whose usage counts towards a quota. `usage_of` returns the usage of a partition's summary.
    /// Returns whether the keyspace had no quota before, and has one now.
    pub(super) fn set_quota(
        &mut self,
        owned: Option<BTreeSet<PartitionId>>,
        usage_of: impl Fn(PartitionId) -> NamespaceUsage,
    ) -> bool {
        let Some(owned) = owned else {
            self.quota = None;
            return false;
        };
        let is_new = self.quota.is_none();
        let quota = self.quota.get_or_insert_default();
        for partition in quota.counted.extract_if(.., |partition| !owned.contains(partition)) {
            quota.total = replaced(quota.total, usage_of(partition), NamespaceUsage::default());
        }
        quota.collections.retain(|partition| owned.contains(&partition));
        quota.is_known |= quota.counted.len() == owned.len();
        quota.owned = owned;
        self.current_during = 0..0;
        is_new
    }

    /// Forgets everything that was derived from the summaries.
    pub(super) fn reset(&mut self, partitions: Partitions) {
        if let Some(quota) = &mut self.quota {
            *quota = QuotaTotals { owned: std::mem::take(&mut quota.owned), ..QuotaTotals::default() };
        }
        self.pending.clear();
        if self.needs_upkeep() {
            self.pending.extend(partitions.iter());
        }
        self.current_during = 0..0;
    }

    pub(super) fn require_walk(&mut self, partition: PartitionId) {
        if self.needs_upkeep() {
            self.pending.insert(partition);
            self.current_during = 0..0;
        }
    }

    /// Accounts for a change of a summary, whose usage was `old_usage` before.
    pub(super) fn summary_changed(&mut self, partition: PartitionId, old_usage: NamespaceUsage, summary: &Summary) {
        if let Some(quota) = self.quota.as_mut().filter(|quota| quota.is_counted(partition)) {
            quota.total = replaced(quota.total, old_usage, summary.usage());
        }
        self.current_during = intersection(&self.current_during, &summary.current_during());
    }

    /// Accounts for a finished walk, after which a partition has this usage and these parts of collections.
    pub(super) fn walked(&mut self, partition: PartitionId, usage: NamespaceUsage, parts: Parts) {
        self.pending.remove(&partition);
        if let Some(quota) = self.quota.as_mut().filter(|quota| quota.owned.contains(&partition)) {
            if quota.counted.insert(partition) {
                quota.total = replaced(quota.total, NamespaceUsage::default(), usage);
            }
            quota.collections.replace(partition, parts);
            quota.is_known |= quota.counted.len() == quota.owned.len();
        }
    }

    /// Returns the partitions that need a walk.
    pub(super) fn due<'a>(
        &mut self,
        partitions: Partitions,
        summary: impl Fn(PartitionId) -> Option<&'a Summary>,
        wall_ms: u64,
    ) -> Vec<PartitionId> {
        let mut due = Vec::new();
        if self.current_during.contains(&wall_ms) {
            return due;
        }

        self.current_during = 0..NEVER;
        for partition in partitions.iter() {
            let quota = self.quota.as_ref().filter(|quota| quota.owned.contains(&partition));
            if quota.is_none() && self.to_delete.is_none() {
                continue;
            }
            let is_pending =
                self.pending.contains(&partition) || quota.is_some_and(|quota| !quota.is_counted(partition));
            let current_during =
                if is_pending { 0..0 } else { summary(partition).map_or(0..NEVER, Summary::current_during) };
            if !current_during.contains(&wall_ms) {
                due.push(partition);
            }
            self.current_during = intersection(&self.current_during, &current_during);
        }
        due
    }
}

impl QuotaTotals {
    pub(super) fn is_counted(&self, partition: PartitionId) -> bool {
        self.counted.contains(&partition)
    }

    /// Returns the usage. Keys are spread evenly, so the counted partitions are a fair sample of the whole keyspace.
    pub(super) fn usage(&self, partitions: Partitions) -> QuotaUsage {
        let page_bytes = self.collections.live_bytes();
        let local = NamespaceUsage::new(self.total.keys, self.total.bytes + page_bytes);
        let scale =
            |amount: u64| amount.saturating_mul(partitions.count().into()).checked_div(self.counted.len() as u64);
        let estimate = scale(local.keys).zip(scale(local.bytes)).map(|(keys, bytes)| NamespaceUsage::new(keys, bytes));
        QuotaUsage { local, page_bytes, estimate: estimate.filter(|_| self.is_known) }
    }
}

/// Returns `usage` with `old` replaced by `new`.
fn replaced(usage: NamespaceUsage, old: NamespaceUsage, new: NamespaceUsage) -> NamespaceUsage {
    NamespaceUsage::new(
        (usage.keys + new.keys).saturating_sub(old.keys),
        (usage.bytes + new.bytes).saturating_sub(old.bytes),
    )
}

fn intersection(first: &Range<u64>, second: &Range<u64>) -> Range<u64> {
    first.start.max(second.start)..first.end.min(second.end)
}
