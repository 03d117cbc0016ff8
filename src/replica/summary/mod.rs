//! One summary of each keyspace in each partition: its size, its live keys and its next expiries.
//!
//! The write loops update the summaries with [`Summaries::begin`] and [`Summaries::end`], and
//! [`Replica::summarize`](crate::Replica::summarize) rebuilds them from the record headers. `DBSIZE`, scans, quotas,
//! eviction, the stripping of expired values, keyspace events, incremental backups and the capacity checks read them.
//!
//! Summaries exist only in memory. Two invariants hold:
//!
//! - Every change of a record passes through a write loop, so a summary that was exact stays exact. The exceptions are
//!   a new storage epoch, a write with an unknown outcome and a corrupt record, each of which causes a rebuild.
//! - No reader depends on a summary for safety. Replicas must agree on a count, a checksum or a page, the sequencer decides whether a key has
//!   expired, and a write loop checks a record before it strips it.
//!
//! Start with `partition` (one summary), then read this file (all summaries of a replica) and `walk` (the rebuild).

mod collections;
mod expired;
mod group;
mod keyspace;
mod partition;
mod record;
mod stored;
mod table;
#[cfg(test)]
mod tests;
mod walk;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dynamomini_common::knobs::Knob;
use dynamomini_model::capacity::DataSize;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record::{keyspace_of, position};
use dynamomini_model::types::{Epoch, Namespace, NamespaceUsage, PartitionId, Partitions};
use dynamomini_placement::catalog::Catalog;
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_storage::{StorageKey, StoreError};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::examine::{LargestGroup, SizeSample};
pub use keyspace::QuotaUsage;
use parking_lot::Mutex;
pub use partition::KeyTotals;
pub(crate) use record::RecordChange;
pub use record::{RecordInfo, may_be_collection, quota_bytes, user_key_len};
use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::Instant;
pub use walk::{Pacer, WalkOutcome};

use crate::errors::is_uncertain;
use crate::garbage::NEVER;
use crate::limits;
use crate::summary::expired::ExpiredKeys;
use crate::summary::keyspace::KeyspaceState;
use crate::summary::partition::{Counting, ExpiryWork, Summary};
use crate::summary::stored::StoredTotals;
use crate::summary::table::SummaryTable;
use crate::summary::walk::Rebuild;

/// The memory of the queues of keys to delete, for all watched keyspaces together.
const DELETE_QUEUES_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The summaries of one replica.
#[derive(Debug)]
pub struct Summaries {
    state: Mutex<State>,
    /// Signals that an expiry was listed or queued while there was none.
    expiry_added: Notify,
    /// Signals that a keyspace is now watched.
    watch_added: Notify,
    /// Signals that a new view has invalidated summaries.
    invalidated: Notify,
}

#[derive(Debug)]
struct State {
    hash: ClusterHash,
    /// The storage epoch that the summaries describe.
    epoch: Epoch,
    partitions: Partitions,
    /// The catalog that `keyspaces` is based on.
    catalog: Arc<Catalog>,
    keyspaces: BTreeMap<Keyspace, KeyspaceState>,
    summaries: SummaryTable,
    /// The partitions that were walked as a whole. A keyspace without a summary has no records in them.
    surveyed: BTreeSet<PartitionId>,
    /// The summaries that have listed expiries, by the time at which they must be advanced.
    schedule: BTreeSet<(u64, PartitionId, Keyspace)>,
    /// The expired records whose values must be stripped.
    to_strip: ExpiredKeys,
    /// The changes that each write loop is storing.
    in_flight: Vec<Vec<RecordChange>>,
    /// The walks in progress, by ID. A walk that is removed from here has no effect.
    rebuilds: BTreeMap<u64, Rebuild>,
    last_rebuild_id: u64,
    /// The last time that a batch ended with an unknown outcome.
    unknown_outcome: Option<Instant>,
}

impl Summaries {
    /// Creates the summaries for a store that has not been walked yet.
    pub(crate) fn new(view: &ClusterView, epoch: Epoch) -> Self {
        let summaries = Self::empty(*view.hash(), epoch, view.partitions(), view.catalog().clone());
        summaries.apply_view(view);
        summaries
    }

    /// Creates summaries that know no keyspace.
    pub(crate) fn empty(hash: ClusterHash, epoch: Epoch, partitions: Partitions, catalog: Arc<Catalog>) -> Self {
        let state = State {
            hash,
            epoch,
            partitions,
            catalog,
            keyspaces: BTreeMap::new(),
            summaries: SummaryTable::default(),
            surveyed: BTreeSet::new(),
            schedule: BTreeSet::new(),
            to_strip: ExpiredKeys::new(limits::STRIP_QUEUE_BYTES_MAX),
            in_flight: Vec::new(),
            rebuilds: BTreeMap::new(),
            last_rebuild_id: 0,
            unknown_outcome: None,
        };
        Self {
            state: Mutex::new(state),
            expiry_added: Notify::new(),
            watch_added: Notify::new(),
            invalidated: Notify::new(),
        }
    }

    /// Adopts a new cluster view. Must be called before the view is used.
    pub(crate) fn apply_view(&self, view: &ClusterView) {
        let state = &mut *self.state.lock();
        let mut previous = std::mem::take(&mut state.keyspaces);
        let mut may_lack_records = false;
        let mut changed = Vec::new();
        for (namespace, policy) in view.namespaces() {
            let Some(name) = view.keyspace(namespace) else { continue };
            let has_internal_keys = view.atomicity(namespace) != Atomicity::Ordinary;
            let counting = Counting { conflict: policy.conflict, has_internal_keys };
            let mut keyspace = previous.remove(name).unwrap_or_else(|| {
                // A keyspace that was just created has no records, because the write loop has rejected them until now.
                may_lack_records |= name.is_configured() || state.catalog.accepts(name.as_str());
                KeyspaceState::new(counting)
            });
            if std::mem::replace(&mut keyspace.counting, counting) != counting {
                changed.push(name);
            }
            state.keyspaces.insert(name.clone(), keyspace);
        }
        state.catalog = view.catalog().clone();

        if !previous.is_empty() {
            state.schedule.retain(|(_, _, name)| !previous.contains_key(name));
            state.summaries.retain_keyspaces(|name| !previous.contains_key(name));
        }
        if may_lack_records {
            state.surveyed.clear();
            state.rebuilds.clear();
        }
        for name in &changed {
            state.require_walks(name);
            state.summaries.invalidate_keyspace(name);
        }
        let is_split = std::mem::replace(&mut state.partitions, view.partitions()) != view.partitions();
        if is_split {
            state.reset();
        }
        if may_lack_records || !changed.is_empty() || is_split {
            self.invalidated.notify_one();
        }
    }

    /// Waits until a new view has invalidated summaries.
    pub async fn invalidated(&self) {
        self.invalidated.notified().await;
    }

    /// Discards the summaries if they describe another storage epoch.
    pub fn enter_epoch(&self, epoch: Epoch) {
        self.state.lock().enter_epoch(epoch);
    }

    /// Records that the records of a partition have changed other than through a write loop.
    pub fn invalidate(&self, partition: PartitionId) {
        self.state.lock().invalidate(partition);
    }

    /// Announces the changes of a batch before it is stored. The write loop must then call [`Self::end`].
    pub(crate) fn begin(&self, shard: usize, changes: impl Iterator<Item = RecordChange>) {
        let in_flight = &mut self.state.lock().in_flight;
        if in_flight.len() <= shard {
            in_flight.resize_with(shard + 1, Vec::new);
        }
        debug_assert!(in_flight[shard].is_empty(), "a write loop stores one batch at a time");
        in_flight[shard].extend(changes);
    }

    /// Applies the announced changes of a batch that was planned in `epoch`, if it was stored.
    pub(crate) fn end(&self, shard: usize, epoch: Epoch, written: &Result<(), StoreError>, wall_ms: u64) {
        let state = &mut *self.state.lock();
        let mut changes = std::mem::take(&mut state.in_flight[shard]);
        let is_unknown = written.as_ref().is_err_and(is_uncertain);
        if is_unknown {
            state.unknown_outcome = Some(Instant::now());
        }
        if written.is_ok() {
            state.enter_epoch(epoch);
        }

        let had_expiries = state.has_expiries();
        let positions: SmallVec<[Option<u64>; 64]> =
            changes.iter().map(|change| position(&state.hash, &change.key.key)).collect();
        state.summaries.prefetch(positions.iter().flatten().map(|position| state.partitions.of(*position)));
        for (change, position) in changes.drain(..).zip(positions) {
            let Some(position) = position else { continue };
            if written.is_ok() {
                state.apply(&change, position, wall_ms);
            } else {
                state.abandon(&change, position);
            }
            if is_unknown || written.is_ok() && change.replaces_unreadable {
                state.invalidate(state.partitions.of(position));
            }
        }
        // Keep the allocation for the next batch.
        state.in_flight[shard] = changes;
        if !had_expiries && state.has_expiries() {
            self.expiry_added.notify_one();
        }
    }

    /// Checks whether every keyspace of a partition has an exact summary or no records.
    pub fn is_surveyed(&self, partition: PartitionId) -> bool {
        let state = self.state.lock();
        let mut summaries = state.summaries.of_partition(partition).iter();
        state.surveyed.contains(&partition) && summaries.all(|(_, summary)| summary.is_exact)
    }

    /// Returns the size of the records of each keyspace in a surveyed partition, including tombstones.
    pub fn stored_sizes(&self, partition: PartitionId) -> Vec<(Keyspace, DataSize)> {
        let state = self.state.lock();
        let summaries = state.summaries.of_partition(partition).iter();
        summaries.map(|(name, summary)| (name.clone(), summary.stored.size)).collect()
    }

    /// Returns the size of a keyspace in those of the partitions that have been surveyed. Unlike a count, it starts no walk
    /// and makes no summary list its expiries.
    pub fn size_sample(&self, name: &Keyspace, partitions: &[PartitionId], wall_ms: u64) -> SizeSample {
        let quota_usage = self.quota_usage(name.as_str()).and_then(|usage| usage.estimate);
        let mut sample = SizeSample { quota_usage, ..SizeSample::default() };
        let state = self.state.lock();
        for partition in partitions.iter().filter(|partition| state.surveyed.contains(partition)) {
            sample.partitions += 1;
            let Some(summary) = state.summaries.get(*partition, name) else { continue };
            let live = summary.live_at(wall_ms);
            sample.keys += live.map_or(summary.usage().keys, |live| live.keys);
            sample.is_approximate |= live.is_none();
            sample.bytes += summary.stored.size.bytes();
        }
        sample
    }

    /// Returns the largest known key group of the ordinary namespaces. All keys of an atomic one have the same owners
    /// anyway.
    pub fn largest_group(&self, view: &ClusterView) -> Option<LargestGroup> {
        let is_ordinary = |name: &&Namespace| view.atomicity(name) == Atomicity::Ordinary;
        let grouped: BTreeMap<&Keyspace, &Namespace> = view
            .catalog()
            .grouped()
            .filter(is_ordinary)
            .filter_map(|name| Some((view.keyspace(name)?, name)))
            .collect();
        if grouped.is_empty() {
            return None;
        }

        let state = self.state.lock();
        let candidates = state.summaries.iter().filter(|(name, _)| grouped.contains_key(name));
        let (name, summary) = candidates.max_by_key(|(_, summary)| summary.leading_group.bytes())?;
        let group = &summary.leading_group;
        (group.bytes() > 0).then(|| LargestGroup {
            namespace: grouped[name].clone(),
            tag: Blob::copy(group.tag()),
            bytes: group.bytes(),
            node_bytes: state.summaries.iter().map(|(_, summary)| summary.stored.size.bytes()).sum(),
        })
    }

    /// Returns the keys that are live at `wall_ms` in each of the partitions whose summary knows them. The summaries of the
    /// keyspace then list all their next expiries for a while, because another request is likely.
    fn live_keys(
        &self,
        name: &Keyspace,
        epoch: Epoch,
        partitions: &[PartitionId],
        wall_ms: u64,
    ) -> Vec<Option<KeyTotals>> {
        let state = &mut *self.state.lock();
        state.enter_epoch(epoch);
        let Some(keyspace) = state.keyspaces.get_mut(name) else { return vec![None; partitions.len()] };
        keyspace.counted_at = Some(Instant::now());
        let live_keys = |partition: &PartitionId| match state.summaries.get(*partition, name) {
            Some(summary) => summary.live_at(wall_ms),
            None => state.surveyed.contains(partition).then(KeyTotals::default),
        };
        partitions.iter().map(live_keys).collect()
    }

    /// Checks for each partition whether its summary shows that no key of the keyspace is live at `wall_ms`.
    pub fn lack_live_keys(&self, name: &str, epoch: Epoch, partitions: &[PartitionId], wall_ms: u64) -> Vec<bool> {
        let state = &mut *self.state.lock();
        state.enter_epoch(epoch);
        let Some((name, _)) = state.keyspaces.get_key_value(name) else { return vec![false; partitions.len()] };
        let is_counted_as_empty = |partition: &PartitionId| {
            let live = state.summaries.get(*partition, name).and_then(|summary| summary.live_at(wall_ms));
            live.is_some_and(|live| live.keys == 0)
        };
        let mut are_empty: Vec<bool> = partitions.iter().map(is_counted_as_empty).collect();

        if are_empty.contains(&true) {
            let changing = state.changing_partitions();
            for (is_empty, partition) in are_empty.iter_mut().zip(partitions) {
                *is_empty &= !changing.contains(partition);
            }
        }
        are_empty
    }

    /// Returns the sum of the checksums of a keyspace's records in each partition, or `None` where it is unknown. The sums
    /// leave out the bookkeeping of an atomic namespace.
    pub fn checksums(&self, name: &Keyspace, epoch: Epoch, partitions: &[PartitionId]) -> Vec<Option<u64>> {
        let state = &mut *self.state.lock();
        state.enter_epoch(epoch);
        let changing = state.changing_partitions();
        let checksum = |partition: &PartitionId| {
            let stored = state.stored(*partition, name).filter(|_| !changing.contains(partition))?;
            Some(stored.checksum(state.keyspaces.get(name)?.counting.has_internal_keys))
        };
        partitions.iter().map(checksum).collect()
    }

    /// Selects the keyspaces that have a quota, each with the partitions that this node owns. The usage of a partition counts
    /// from its next walk on.
    pub(crate) fn set_quotas(&self, mut quotas: BTreeMap<Keyspace, BTreeSet<PartitionId>>) {
        let State { keyspaces, summaries, rebuilds, .. } = &mut *self.state.lock();
        for (name, keyspace) in keyspaces {
            let usage_of = |partition| Some(summaries.get(partition, name)?.usage());
            if keyspace.set_quota(quotas.remove(name), |partition| usage_of(partition).unwrap_or_default()) {
                // A walk in progress has not looked for the keyspace's collections.
                rebuilds.retain(|_, rebuild| !rebuild.covers(name));
            }
        }
    }

    /// Returns the usage of the partitions that this node owns, if the keyspace has a quota.
    pub(crate) fn quota_usage(&self, name: &str) -> Option<QuotaUsage> {
        let state = self.state.lock();
        Some(state.keyspaces.get(name)?.quota.as_ref()?.usage(state.partitions))
    }

    /// Checks whether a keyspace has a quota that is not enforced yet, because its usage is still being counted.
    pub fn is_first_count_pending(&self, name: &Keyspace) -> bool {
        self.quota_usage(name.as_str()).is_some_and(|usage| usage.estimate.is_none())
    }

    /// Returns the usage of some partitions of a keyspace with a quota, without any pages.
    pub fn usage_in(&self, name: &Keyspace, partitions: &[PartitionId]) -> NamespaceUsage {
        let state = self.state.lock();
        let mut total = NamespaceUsage::default();
        let Some(quota) = state.keyspaces.get(name).and_then(|keyspace| keyspace.quota.as_ref()) else { return total };
        for partition in partitions.iter().filter(|partition| quota.is_counted(**partition)) {
            let usage = state.summaries.get(*partition, name).map(Summary::usage).unwrap_or_default();
            total.keys += usage.keys;
            total.bytes += usage.bytes;
        }
        total
    }

    /// Returns the ID of the paged collection that a namespaced key holds, if the keyspace has a quota.
    pub fn collection_of(&self, name: &Keyspace, partition: PartitionId, key: &[u8]) -> Option<u64> {
        self.state.lock().keyspaces.get(name)?.quota.as_ref()?.collections.id_of(partition, key)
    }

    /// Returns the size of the pages of a collection in a keyspace with a quota, whether or not a key refers to it.
    pub fn page_bytes(&self, name: &Keyspace, id: u64) -> u64 {
        let state = self.state.lock();
        let quota = state.keyspaces.get(name).and_then(|keyspace| keyspace.quota.as_ref());
        quota.map_or(0, |quota| quota.collections.page_bytes(id))
    }

    /// Selects the keyspaces whose expired keys must be deleted.
    pub fn watch(&self, watched: &[Keyspace]) {
        let state = &mut *self.state.lock();
        let mut added = Vec::new();
        for (name, keyspace) in &mut state.keyspaces {
            if !watched.contains(name) {
                keyspace.to_delete = None;
                continue;
            }
            if keyspace.to_delete.is_none() {
                added.push(name.clone());
            }
            keyspace.to_delete.get_or_insert_with(|| ExpiredKeys::new(0)).bytes_max =
                DELETE_QUEUES_BYTES_MAX / watched.len();
        }
        for name in added {
            // The walks look for the keys that expire.
            state.require_walks_unless(&name, |stored| stored.expiring == 0);
            self.watch_added.notify_one();
        }
    }

    /// Waits until [`Self::watch`] has selected another keyspace.
    pub async fn watch_added(&self) {
        self.watch_added.notified().await;
    }

    /// Checks whether any keyspace has a quota or is watched.
    pub fn needs_upkeep(&self) -> bool {
        self.state.lock().keyspaces.values().any(KeyspaceState::needs_upkeep)
    }

    /// Returns the summaries that must be rebuilt now, among those of the keyspaces that have a quota or are watched.
    pub fn due(&self, wall_ms: u64) -> Vec<(Keyspace, PartitionId)> {
        self.advance(wall_ms);
        let State { keyspaces, summaries, partitions, .. } = &mut *self.state.lock();
        let mut due = Vec::new();
        for (name, keyspace) in keyspaces.iter_mut().filter(|(_, keyspace)| keyspace.needs_upkeep()) {
            let summary = |partition| summaries.get(partition, name);
            for partition in keyspace.due(*partitions, summary, wall_ms) {
                due.push((name.clone(), partition));
            }
        }
        due
    }

    /// Checks whether a summary that is due must be rebuilt quickly, because its readers would soon miss expiries.
    pub fn is_urgent(&self, name: &Keyspace, partition: PartitionId, wall_ms: u64) -> bool {
        self.state.lock().summaries.get(partition, name).is_none_or(|summary| summary.is_renewal_urgent(wall_ms))
    }

    /// Subtracts the keys that have expired by `wall_ms`, and queues them for the jobs that strip and delete them.
    pub fn advance(&self, wall_ms: u64) {
        self.state.lock().advance(wall_ms);
    }

    /// Waits until an expiry is listed or queued.
    pub async fn wait_for_expiries(&self) {
        while !self.state.lock().has_expiries() {
            self.expiry_added.notified().await;
        }
    }

    /// Checks whether any values must be stripped by `wall_ms`.
    pub fn has_values_to_strip(&self, wall_ms: u64) -> bool {
        self.advance(wall_ms);
        self.state.lock().to_strip.has_due(wall_ms)
    }

    /// Removes and returns up to `limit` keys whose values must be stripped by `wall_ms`.
    pub fn take_values_to_strip(&self, wall_ms: u64, limit: usize) -> Vec<StorageKey> {
        self.state.lock().to_strip.take_due(wall_ms, limit)
    }

    /// Removes and returns up to `limit` keys of a watched keyspace that may have expired by `wall_ms`.
    pub fn take_keys_to_delete(&self, name: &Keyspace, wall_ms: u64, limit: usize) -> Vec<StorageKey> {
        self.advance(wall_ms);
        let state = &mut *self.state.lock();
        let Some(queue) = state.keyspaces.get_mut(name).and_then(|keyspace| keyspace.to_delete.as_mut()) else {
            return Vec::new();
        };
        let keys = queue.take_due(wall_ms, limit);
        // Walks find the keys that were dropped, once the queue has space for them.
        if keys.is_empty() && std::mem::take(&mut queue.has_overflowed) {
            state.require_walks(name);
        }
        keys
    }

    /// Returns keys to the queue of a watched keyspace, so that they are due again at `due_ms`.
    pub fn requeue_keys_to_delete(&self, name: &Keyspace, keys: Vec<StorageKey>, due_ms: u64) {
        let state = &mut *self.state.lock();
        if let Some(queue) = state.keyspaces.get_mut(name).and_then(|keyspace| keyspace.to_delete.as_mut()) {
            for key in keys {
                queue.insert(key, due_ms);
            }
        }
    }
}

impl State {
    fn has_expiries(&self) -> bool {
        !self.schedule.is_empty() || !self.to_strip.is_empty()
    }

    /// Returns the memory that one summary's list may use. Keys are spread evenly, so all lists get the same share.
    fn list_bytes_max(&self) -> usize {
        let lists = self.schedule.len().max(self.partitions.count() as usize);
        Knob::ListingSize.size(limits::EXPIRY_LISTS_BYTES_MAX) / lists
    }

    fn enter_epoch(&mut self, epoch: Epoch) {
        // In a new epoch, the store's contents may have changed arbitrarily.
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.reset();
        }
    }

    fn reset(&mut self) {
        self.summaries = SummaryTable::default();
        self.surveyed.clear();
        self.schedule.clear();
        self.rebuilds.clear();
        for keyspace in self.keyspaces.values_mut() {
            keyspace.reset(self.partitions);
        }
    }

    fn invalidate(&mut self, partition: PartitionId) {
        self.surveyed.remove(&partition);
        self.summaries.invalidate_partition(partition);
        for rebuild in self.rebuilds.values_mut().filter(|rebuild| rebuild.partition == partition) {
            rebuild.is_exact = false;
        }
        for keyspace in self.keyspaces.values_mut() {
            keyspace.require_walk(partition);
        }
    }

    /// Makes all summaries of a keyspace due. The walks in progress began too early to count.
    fn require_walks(&mut self, name: &Keyspace) {
        self.require_walks_unless(name, |_| false);
    }

    /// Like [`Self::require_walks`], but spares the partitions whose records are known to meet a condition.
    fn require_walks_unless(&mut self, name: &Keyspace, is_spared: impl Fn(StoredTotals) -> bool) {
        self.rebuilds.retain(|_, rebuild| !rebuild.covers(name));
        for partition in self.partitions.iter() {
            if !self.stored(partition, name).is_some_and(&is_spared)
                && let Some(keyspace) = self.keyspaces.get_mut(name)
            {
                keyspace.require_walk(partition);
            }
        }
    }

    /// Returns the sums over all records of a keyspace in a partition, if they are known exactly.
    fn stored(&self, partition: PartitionId, name: &Keyspace) -> Option<StoredTotals> {
        if !self.surveyed.contains(&partition) {
            return None;
        }
        match self.summaries.get(partition, name) {
            Some(summary) => summary.is_exact.then_some(summary.stored),
            None => Some(StoredTotals::default()),
        }
    }

    /// Returns the partitions with a write in flight. Reads can see such a change before the summary has it.
    fn changing_partitions(&self) -> BTreeSet<PartitionId> {
        let positions = self.in_flight.iter().flatten().filter_map(|change| position(&self.hash, &change.key.key));
        positions.map(|position| self.partitions.of(position)).collect()
    }

    /// Changes a summary, and updates everything that is derived from it.
    fn update<T>(
        &mut self,
        partition: PartitionId,
        name: &Keyspace,
        wall_ms: u64,
        change: impl FnOnce(&mut Summary) -> T,
    ) -> T {
        let create = || Summary::new(wall_ms, self.surveyed.contains(&partition));
        let summary = self.summaries.get_or_insert_with(partition, name, create);
        let old_usage = summary.usage();
        let old_advance = summary.next_advance();
        let result = change(summary);

        let next_advance = summary.next_advance();
        if next_advance != old_advance {
            self.schedule.remove(&(old_advance, partition, name.clone()));
            if next_advance != NEVER {
                self.schedule.insert((next_advance, partition, name.clone()));
            }
        }
        if let Some(keyspace) = self.keyspaces.get_mut(name).filter(|keyspace| keyspace.needs_upkeep()) {
            keyspace.summary_changed(partition, old_usage, summary);
        }
        if summary.stored.size.keys == 0
            && !summary.has_expiries()
            && summary.is_exact
            && self.surveyed.contains(&partition)
        {
            self.summaries.remove(partition, name);
        }
        result
    }

    fn advance(&mut self, wall_ms: u64) {
        while self.schedule.first().is_some_and(|(at, _, _)| *at <= wall_ms)
            && let Some((_, partition, name)) = self.schedule.pop_first()
        {
            let mut works = Vec::new();
            self.update(partition, &name, wall_ms, |summary| summary.advance(wall_ms, |work| works.push(work)));
            for work in works {
                self.queue(name.as_str(), work);
            }
            if let Some(quota) = self.keyspaces.get_mut(&name).and_then(|keyspace| keyspace.quota.as_mut()) {
                quota.collections.expire(partition, wall_ms);
            }
        }
    }

    /// Applies a stored change to the summary of its key, and to the walks that are rebuilding that summary.
    fn apply(&mut self, change: &RecordChange, position: u64, wall_ms: u64) {
        let key = &change.key.key;
        let partition = self.partitions.of(position);
        let list_bytes_max = self.list_bytes_max();
        let Some((name, keyspace)) = keyspace_of(key).and_then(|name| self.keyspaces.get_key_value(name)) else {
            return;
        };
        let name = name.clone();
        let rules = keyspace.rules(wall_ms, list_bytes_max);

        let mut works = Vec::new();
        for rebuild in self.rebuilds.values_mut().filter(|rebuild| rebuild.includes(partition, &name)) {
            works.extend(rebuild.apply(&name, change, position, &rules));
        }
        works.extend(self.update(partition, &name, wall_ms, |summary| summary.apply(change, position, &rules)));
        for work in works {
            self.queue(name.as_str(), work);
        }
        if rules.has_quota
            && let Some(quota) = self.keyspaces.get_mut(&name).and_then(|keyspace| keyspace.quota.as_mut())
            && quota.is_counted(partition)
        {
            quota.collections.apply(partition, change, wall_ms);
        }
    }

    /// Ends a change that was not stored.
    fn abandon(&mut self, change: &RecordChange, position: u64) {
        // A walk may have taken the old record from the change, which lacks the value that names a collection.
        if change.before.is_some_and(|before| may_be_collection(before.lifetime)) {
            for rebuild in self.rebuilds.values_mut().filter(|rebuild| rebuild.partition.holds(position)) {
                rebuild.is_exact = false;
            }
        }
    }

    /// Queues an expired record for the jobs that strip and delete it.
    fn queue(&mut self, name: &str, work: ExpiryWork) {
        let ExpiryWork { strip_at, delete_at, .. } = work;
        let key = work.into_key();
        if delete_at != NEVER
            && let Some(queue) = self.keyspaces.get_mut(name).and_then(|keyspace| keyspace.to_delete.as_mut())
        {
            queue.insert(key.clone(), delete_at);
        }
        if strip_at != NEVER {
            self.to_strip.insert(key, strip_at);
        }
    }
}
