//! The summary of one keyspace in one partition. This module is pure.
//!
//! An expiry is not a write, so a summary lists the next expiries and subtracts them when their time has come. The list is
//! bounded. A summary therefore knows the live keys only up to the first expiry that it has not listed.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

use bytes::Bytes;
use dynamomini_common::env::millis;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, ConflictPolicy, NamespaceUsage};
use dynamomini_storage::StorageKey;

use crate::garbage::{NEVER, is_worth_stripping};
use crate::limits;
use crate::summary::group::LeadingGroup;
use crate::summary::record::{RecordChange, RecordInfo, quota_bytes};
use crate::summary::stored::{StoredTotals, stored_size};

/// The time for which a summary remembers expired keys, so that it can serve coordinators whose clocks differ.
pub(super) const CLOCK_SKEW_MS: u64 = 1_000;
/// The approximate memory of a listed expiry without its key.
const EXPIRY_BYTES: usize = 112;
/// A keyspace with a quota lists the expiries of this period even if the list is full. Otherwise a high rate of expiries
/// could outrun the walks, and the node would reject or evict keys too early.
const QUOTA_LISTED_MS: u64 = 60_000;
/// The time that a walk has to renew a list before the list is used up.
const WALK_LEAD_MS: u64 = 30_000;
/// The time before the end of a list from which its renewal is urgent.
const URGENT_LEAD_MS: u64 = 25_000;
/// The time after which an inexact summary is rebuilt again.
const RETRY_MS: u64 = 5_000;

/// The sums over a set of live keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyTotals {
    pub keys: u64,
    /// The size of the user's keys and values.
    pub bytes: u64,
    /// The sum of the keys' hashes. It tells a coordinator whether replicas have counted the same keys.
    pub digest: u64,
    /// The number of keys that expire.
    pub expiring: u64,
    /// The sum of their expiry times.
    pub expiry_sum: u128,
}

impl KeyTotals {
    pub(super) fn add(&mut self, key: CountedKey) {
        self.keys += 1;
        self.bytes += key.bytes;
        self.digest = self.digest.wrapping_add(key.hash);
        if key.until != NEVER {
            self.expiring += 1;
            self.expiry_sum += u128::from(key.until);
        }
    }

    /// Subtracts a key. An inexact summary may never have added it.
    fn remove(&mut self, key: CountedKey) {
        self.keys = self.keys.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(key.bytes);
        self.digest = self.digest.wrapping_sub(key.hash);
        if key.until != NEVER {
            self.expiring = self.expiring.saturating_sub(1);
            self.expiry_sum = self.expiry_sum.saturating_sub(u128::from(key.until));
        }
    }
}

/// The contribution of one key to the totals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CountedKey {
    /// The time until which the key is live.
    pub(super) until: u64,
    hash: u64,
    bytes: u64,
}

/// The settings of a keyspace that decide which of its keys are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Counting {
    pub(super) conflict: ConflictPolicy,
    /// Whether the keys with the reserved prefix are internal records, which are not counted.
    pub(super) has_internal_keys: bool,
}

impl Counting {
    pub(super) fn is_internal(self, key: &[u8]) -> bool {
        self.has_internal_keys && record::is_reserved(key)
    }

    /// Returns the contribution of a record. An internal record is never live.
    pub(super) fn counted(self, key: &[u8], position: u64, info: &RecordInfo) -> CountedKey {
        CountedKey {
            until: if self.is_internal(key) { 0 } else { info.visible_until(self.conflict) },
            hash: position.wrapping_add(info.siblings_digest),
            bytes: quota_bytes(key, info.lifetime),
        }
    }
}

/// The circumstances that decide how a record is counted and whether its expiry is listed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    pub(super) counting: Counting,
    pub(super) wall_ms: u64,
    /// Whether anything reads the live keys. Otherwise only the values that must be stripped are listed.
    pub(super) is_read: bool,
    pub(super) has_quota: bool,
    /// Whether expired keys must be deleted, so that keyspace events or watches can report them.
    pub(super) is_watched: bool,
    pub(super) list_bytes_max: usize,
}

/// The background work that the expiry of a record causes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ExpiryWork {
    bucket: Bucket,
    key: Box<[u8]>,
    /// The time at which the values must be stripped, or [`NEVER`].
    pub(super) strip_at: u64,
    /// The time at which the key must be deleted, or [`NEVER`].
    pub(super) delete_at: u64,
}

impl ExpiryWork {
    fn of(key: &StorageKey, info: &RecordInfo, rules: &Rules) -> Option<Self> {
        let lifetime = info.lifetime;
        let needs_delete = rules.is_watched && !lifetime.has_delete && !rules.counting.is_internal(&key.key);
        let strip_at = if is_worth_stripping(lifetime) { lifetime.dead_at } else { NEVER };
        let delete_at = if needs_delete { lifetime.live_until } else { NEVER };
        let is_soon = strip_at.min(delete_at) <= horizon(rules.wall_ms);
        is_soon.then(|| Self { bucket: key.bucket, key: key.key[..].into(), strip_at, delete_at })
    }

    pub(super) fn into_key(self) -> StorageKey {
        StorageKey { bucket: self.bucket, key: Bytes::from(self.key) }
    }
}

/// Returns the latest expiry time that is listed at `wall_ms`.
fn horizon(wall_ms: u64) -> u64 {
    wall_ms.saturating_add(millis(limits::EXPIRY_HORIZON)).min(NEVER - 1)
}

/// A listed expiry.
#[derive(Debug)]
struct Expiry {
    hash: u64,
    bytes: u64,
    /// The work that remains to be handed out.
    work: Option<ExpiryWork>,
}

impl Expiry {
    fn counted(&self, until: u64) -> CountedKey {
        CountedKey { until, hash: self.hash, bytes: self.bytes }
    }

    fn memory(&self) -> usize {
        EXPIRY_BYTES + self.work.as_ref().map_or(0, |work| work.key.len())
    }
}

/// The summary of one keyspace in one partition.
#[derive(Debug)]
pub(super) struct Summary {
    /// All records, including tombstones and internal records. They are known only in a surveyed partition.
    pub(super) stored: StoredTotals,
    pub(super) leading_group: LeadingGroup,
    /// The keys that are live at `counted_at`.
    live: KeyTotals,
    counted_at: u64,
    /// The times for which the list has every expiry.
    listed: Range<u64>,
    /// The expiries by time and by the position of the key. Those up to `counted_at` have been subtracted.
    expiries: BTreeMap<(u64, u64), Expiry>,
    list_bytes: usize,
    /// Whether the summary has accounted for every record.
    pub(super) is_exact: bool,
    created_at: u64,
}

impl Summary {
    /// Returns an empty summary that can report the live keys from shortly before `wall_ms` on.
    pub(super) fn new(wall_ms: u64, is_exact: bool) -> Self {
        let start = wall_ms.saturating_sub(CLOCK_SKEW_MS);
        Self {
            stored: StoredTotals::default(),
            leading_group: LeadingGroup::default(),
            live: KeyTotals::default(),
            counted_at: start,
            listed: start..NEVER,
            expiries: BTreeMap::new(),
            list_bytes: 0,
            is_exact,
            created_at: wall_ms,
        }
    }

    /// Applies a stored change. Returns the work for the new record if it has already expired.
    pub(super) fn apply(&mut self, change: &RecordChange, position: u64, rules: &Rules) -> Option<ExpiryWork> {
        self.weigh_group(&change.key.key, change.before.as_ref(), change.after.as_ref());
        if let Some(before) = &change.before {
            self.remove(&change.key.key, position, before, rules.counting);
        }
        self.count(&change.key, position, change.after.as_ref()?, rules)
    }

    /// Adds a record. Returns the work for it if it has already expired.
    pub(super) fn add(
        &mut self,
        key: &StorageKey,
        position: u64,
        info: &RecordInfo,
        rules: &Rules,
    ) -> Option<ExpiryWork> {
        self.weigh_group(&key.key, None, Some(info));
        self.count(key, position, info, rules)
    }

    fn weigh_group(&mut self, key: &[u8], before: Option<&RecordInfo>, after: Option<&RecordInfo>) {
        if let Some(tag) = record::group_of(key) {
            let bytes = |info: Option<&RecordInfo>| info.map_or(0, |info| stored_size(key, info).bytes());
            self.leading_group.update(tag, bytes(before), bytes(after));
        }
    }

    /// Adds a record to the totals and to the list of expiries.
    fn count(&mut self, key: &StorageKey, position: u64, info: &RecordInfo, rules: &Rules) -> Option<ExpiryWork> {
        self.stored.add(&key.key, info);
        let counted = rules.counting.counted(&key.key, position, info);
        let work = ExpiryWork::of(key, info, rules);
        if counted.until <= self.counted_at {
            // Only a listed key can be added back for a coordinator whose clock is behind.
            if rules.is_read && counted.until > self.listed.start && self.list_bytes < rules.list_bytes_max {
                self.list(counted, position, None);
            } else {
                self.listed.start = self.listed.start.max(counted.until);
            }
            return work;
        }

        self.live.add(counted);
        let is_needed = work.is_some() || rules.is_read && counted.until < self.listed.end;
        if !is_needed || counted.until > horizon(rules.wall_ms) {
            self.listed.end = self.listed.end.min(counted.until);
            return None;
        }
        self.list(counted, position, work);

        // A full list drops the expiries that come last.
        let kept_until = if rules.has_quota { rules.wall_ms.saturating_add(QUOTA_LISTED_MS) } else { 0 };
        while self.list_bytes > rules.list_bytes_max
            && let Some(last) = self.expiries.last_entry().filter(|last| last.key().0 > kept_until)
        {
            self.listed.end = self.listed.end.min(last.key().0);
            self.list_bytes -= last.remove().memory();
        }
        None
    }

    fn list(&mut self, counted: CountedKey, position: u64, work: Option<ExpiryWork>) {
        let expiry = Expiry { hash: counted.hash, bytes: counted.bytes, work };
        self.list_bytes += expiry.memory();
        if let Some(replaced) = self.expiries.insert((counted.until, position), expiry) {
            self.list_bytes -= replaced.memory();
        }
    }

    /// Subtracts a record.
    fn remove(&mut self, key: &[u8], position: u64, info: &RecordInfo, counting: Counting) {
        self.stored.remove(key, info);
        let counted = counting.counted(key, position, info);
        if counted.until > self.counted_at {
            self.live.remove(counted);
        }
        if let Some(expiry) = self.expiries.remove(&(counted.until, position)) {
            self.list_bytes -= expiry.memory();
        }
    }

    /// Subtracts the listed keys that have expired by `wall_ms`, and hands out their work.
    pub(super) fn advance(&mut self, wall_ms: u64, mut hand_out: impl FnMut(ExpiryWork)) {
        if wall_ms > self.counted_at {
            let expired = (Excluded((self.counted_at, u64::MAX)), Included((wall_ms, u64::MAX)));
            for ((until, _), expiry) in self.expiries.range_mut(expired) {
                self.live.remove(expiry.counted(*until));
                self.counted_at = *until;
                if let Some(work) = expiry.work.take() {
                    self.list_bytes -= work.key.len();
                    hand_out(work);
                }
            }
        }

        let forgotten = wall_ms.saturating_sub(CLOCK_SKEW_MS);
        while let Some(first) = self.expiries.first_entry().filter(|first| first.key().0 <= forgotten) {
            self.listed.start = self.listed.start.max(first.key().0);
            self.list_bytes -= first.remove().memory();
        }
    }

    /// Returns the time at which [`Self::advance`] next has work to do.
    pub(super) fn next_advance(&self) -> u64 {
        let Some(((first, _), _)) = self.expiries.first_key_value() else { return NEVER };
        let next = self.expiries.range((Excluded((self.counted_at, u64::MAX)), Unbounded)).next();
        next.map_or(NEVER, |((until, _), _)| *until).min(first.saturating_add(CLOCK_SKEW_MS))
    }

    pub(super) fn has_expiries(&self) -> bool {
        !self.expiries.is_empty()
    }

    /// Returns the totals of the keys that are live at `wall_ms`, if the summary knows them exactly.
    pub(super) fn live_at(&self, wall_ms: u64) -> Option<KeyTotals> {
        if !self.is_exact || !self.listed.contains(&wall_ms) || self.counted_at >= self.listed.end {
            return None;
        }
        let earlier = (wall_ms.min(self.counted_at), u64::MAX);
        let later = (wall_ms.max(self.counted_at), u64::MAX);
        let mut totals = self.live;
        for ((until, _), expiry) in self.expiries.range((Excluded(earlier), Included(later))) {
            if wall_ms > self.counted_at {
                totals.remove(expiry.counted(*until));
            } else {
                totals.add(expiry.counted(*until));
            }
        }
        Some(totals)
    }

    /// Returns the live keys as of the last [`Self::advance`].
    pub(super) fn usage(&self) -> NamespaceUsage {
        NamespaceUsage::new(self.live.keys, self.live.bytes)
    }

    /// Checks whether the list is about to be used up, after which the summary would count expired keys.
    pub(super) fn is_renewal_urgent(&self, wall_ms: u64) -> bool {
        self.listed.end <= wall_ms.saturating_add(URGENT_LEAD_MS)
    }

    /// Returns the times at which the summary needs no walk to stay current.
    pub(super) fn current_during(&self) -> Range<u64> {
        // A short list is renewed when half of it is used up, because an earlier walk would find the same expiries.
        let renew_at = match self.listed.end {
            NEVER => NEVER,
            end => end.saturating_sub(WALK_LEAD_MS).max(end.midpoint(self.created_at)),
        };
        let retry_at = if self.is_exact { NEVER } else { self.created_at.saturating_add(RETRY_MS) };
        // A clock that was set back brings expired keys back to life.
        self.counted_at..renew_at.min(retry_at)
    }
}
