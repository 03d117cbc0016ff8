//! Rebuilds summaries from the record headers, while writes continue.
//!
//! A page of a walk may show a record before or after a concurrent change. The new summary therefore takes the old record
//! from the first change of a key that the walk has not reached, skips that key in the page, and applies every change
//! like the summary that it will replace.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::pause;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Epoch, PartitionId};
use dynamomini_storage::{ScanFilter, ScanKeys, StorageKey, StoreError};
use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::errors::UNKNOWN_OUTCOME_TIMEOUT;
use crate::summary::collections::Parts;
use crate::summary::partition::{CLOCK_SKEW_MS, ExpiryWork, Rules, Summary};
use crate::summary::{KeyTotals, RecordChange, RecordInfo, State, Summaries, may_be_collection};
use crate::{Replica, limits};

/// The number of records after which one count walks no further partitions.
const COUNTED_RECORDS_MAX: usize = 50_000;
/// The maximum number of partitions that one count walks concurrently.
const COUNT_CONCURRENCY: usize = 16;
/// The amount of work after which a paced walk sleeps.
const WORK_SLICE: Duration = Duration::from_millis(2);
/// The length of a sleep, as a multiple of the work before it.
const SLEEP_FACTOR: u32 = 9;
/// The longest sleep. If the process is suspended while it reads a page, the suspension counts as work.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Limits a series of walks to a tenth of a core, or to half of a core while they are urgent.
#[derive(Debug, Default)]
pub struct Pacer {
    pub is_urgent: bool,
    /// The time spent working since the last sleep.
    worked: Duration,
}

impl Pacer {
    async fn throttle(&mut self, worked: Duration) {
        self.worked += worked;
        if self.worked >= WORK_SLICE {
            let factor = if self.is_urgent { 1 } else { SLEEP_FACTOR };
            pause((std::mem::take(&mut self.worked) * factor).min(SLEEP_MAX)).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}

/// The new summaries of a walk in progress.
#[derive(Debug)]
pub(super) struct Rebuild {
    pub(super) partition: PartitionId,
    /// The only keyspace that is walked, or `None` for the whole partition.
    keyspace: Option<Keyspace>,
    /// The time from which the new summaries must know the live keys.
    wall_ms: u64,
    /// The last key of the pages so far.
    cursor: Option<Bytes>,
    /// The keys beyond the cursor whose records were taken from a change.
    changed: BTreeSet<Bytes>,
    drafts: BTreeMap<Keyspace, Draft>,
    /// Whether the walk has accounted for every record so far.
    pub(super) is_exact: bool,
}

#[derive(Debug)]
struct Draft {
    summary: Summary,
    parts: Parts,
}

impl Rebuild {
    pub(super) fn covers(&self, name: &Keyspace) -> bool {
        self.keyspace.as_ref().is_none_or(|only| only == name)
    }

    pub(super) fn includes(&self, partition: PartitionId, name: &Keyspace) -> bool {
        self.partition == partition && self.covers(name)
    }

    /// Applies a stored change. Returns the work for the new record if it has already expired.
    pub(super) fn apply(
        &mut self,
        name: &Keyspace,
        change: &RecordChange,
        position: u64,
        rules: &Rules,
    ) -> Option<ExpiryWork> {
        // The old record is gone, so it needs no work.
        drop(self.adopt(name, change, position, rules));
        let draft = self.draft(name);
        if rules.has_quota {
            draft.parts.apply(&change.key.key, change.before.as_ref(), change.after.as_ref(), rules.wall_ms);
        }
        draft.summary.apply(change, position, rules)
    }

    /// Adds the record that a change replaces, unless the walk already has that key.
    fn adopt(&mut self, name: &Keyspace, change: &RecordChange, position: u64, rules: &Rules) -> Option<ExpiryWork> {
        let is_passed = self.cursor.as_ref().is_some_and(|cursor| change.key.key <= *cursor);
        if is_passed || !self.changed.insert(Bytes::copy_from_slice(&change.key.key)) {
            return None;
        }
        self.add(name, &change.key, position, &change.before?, rules)
    }

    fn add(
        &mut self,
        name: &Keyspace,
        key: &StorageKey,
        position: u64,
        info: &RecordInfo,
        rules: &Rules,
    ) -> Option<ExpiryWork> {
        let draft = self.draft(name);
        if rules.has_quota {
            draft.parts.apply(&key.key, None, Some(info), rules.wall_ms);
        }
        draft.summary.add(key, position, info, rules)
    }

    fn draft(&mut self, name: &Keyspace) -> &mut Draft {
        let wall_ms = self.wall_ms;
        self.drafts
            .entry(name.clone())
            .or_insert_with(|| Draft { summary: Summary::new(wall_ms, true), parts: Parts::default() })
    }
}

/// A record that a walk has read.
#[derive(Debug)]
pub(super) struct WalkedRecord {
    pub(super) key: StorageKey,
    pub(super) position: u64,
    pub(super) info: RecordInfo,
}

/// A registered walk. It has no effect unless it is finished.
pub(super) struct RebuildGuard<'a> {
    summaries: &'a Summaries,
    id: u64,
}

impl Summaries {
    /// Registers a walk, before it reads its first page.
    pub(super) fn begin_rebuild(
        &self,
        epoch: Epoch,
        partition: PartitionId,
        keyspace: Option<&Keyspace>,
        wall_ms: u64,
    ) -> RebuildGuard<'_> {
        let state = &mut *self.state.lock();
        state.enter_epoch(epoch);
        state.last_rebuild_id += 1;
        let id = state.last_rebuild_id;
        // The caller may have another partition count, because a split is in progress.
        if state.partitions.index_of(partition).is_some() {
            let rebuild = Rebuild {
                partition,
                keyspace: keyspace.cloned(),
                wall_ms,
                cursor: None,
                changed: BTreeSet::new(),
                drafts: BTreeMap::new(),
                // A batch with an unknown outcome may still take effect, and the walk would then miss it.
                is_exact: state.unknown_outcome.is_none_or(|at| at.elapsed() >= UNKNOWN_OUTCOME_TIMEOUT),
            };
            state.rebuilds.insert(id, rebuild);
        }
        RebuildGuard { summaries: self, id }
    }

    fn has_quota(&self, key: &[u8]) -> bool {
        record::keyspace_of(key).is_some_and(|name| self.quota_usage(name).is_some())
    }
}

impl RebuildGuard<'_> {
    /// Adds the next page, whose records must be in key order.
    pub(super) fn add_page(&self, records: &[WalkedRecord], wall_ms: u64) {
        let state = &mut *self.summaries.state.lock();
        let Some(mut rebuild) = state.rebuilds.remove(&self.id) else { return };
        let had_expiries = state.has_expiries();
        state.adopt_in_flight(&mut rebuild, wall_ms);

        let list_bytes_max = state.list_bytes_max();
        for records in records.chunk_by(|a, b| record::keyspace_of(&a.key.key) == record::keyspace_of(&b.key.key)) {
            let name = record::keyspace_of(&records[0].key.key);
            let Some((name, keyspace)) = name.and_then(|name| state.keyspaces.get_key_value(name)) else { continue };
            let name = name.clone();
            let rules = keyspace.rules(wall_ms, list_bytes_max);
            for WalkedRecord { key, position, info } in records {
                if !rebuild.changed.remove(&key.key)
                    && let Some(work) = rebuild.add(&name, key, *position, info, &rules)
                {
                    state.queue(name.as_str(), work);
                }
            }
        }

        if let Some(last) = records.last() {
            rebuild.cursor = Some(last.key.key.clone());
        }
        state.rebuilds.insert(self.id, rebuild);
        if !had_expiries && state.has_expiries() {
            self.summaries.expiry_added.notify_one();
        }
    }

    /// Replaces the old summaries, unless the walk was canceled. `is_complete` tells whether every record was readable.
    pub(super) fn finish(self, is_complete: bool, wall_ms: u64) {
        let state = &mut *self.summaries.state.lock();
        let Some(mut rebuild) = state.rebuilds.remove(&self.id) else { return };
        let had_expiries = state.has_expiries();
        state.adopt_in_flight(&mut rebuild, wall_ms);
        let partition = rebuild.partition;
        let is_exact = rebuild.is_exact && is_complete;

        // A keyspace in which the walk has found nothing gets an empty summary, if it had one or its readers wait for one.
        let mut names: BTreeSet<Keyspace> = rebuild.drafts.keys().cloned().collect();
        if let Some(name) = &rebuild.keyspace {
            names.insert(name.clone());
        } else {
            names.extend(state.summaries.of_partition(partition).iter().map(|(name, _)| name.clone()));
            names.extend(
                state.keyspaces.iter().filter(|(_, keyspace)| keyspace.needs_upkeep()).map(|(name, _)| name.clone()),
            );
            if is_exact {
                state.surveyed.insert(partition);
            } else {
                state.surveyed.remove(&partition);
            }
        }

        for name in names {
            if !state.keyspaces.contains_key(&name) {
                continue;
            }
            let empty = || Draft { summary: Summary::new(rebuild.wall_ms, true), parts: Parts::default() };
            let Draft { mut summary, parts } = rebuild.drafts.remove(&name).unwrap_or_else(empty);
            summary.is_exact = is_exact;
            if rebuild.keyspace.is_some() {
                summary.stored = state.summaries.get(partition, &name).map(|old| old.stored).unwrap_or_default();
            }
            let usage = summary.usage();
            state.update(partition, &name, wall_ms, |old| *old = summary);
            if let Some(keyspace) = state.keyspaces.get_mut(&name) {
                keyspace.walked(partition, usage, parts);
            }
        }
        state.advance(wall_ms);
        if !had_expiries && state.has_expiries() {
            self.summaries.expiry_added.notify_one();
        }
    }
}

impl Drop for RebuildGuard<'_> {
    fn drop(&mut self) {
        self.summaries.state.lock().rebuilds.remove(&self.id);
    }
}

impl State {
    /// Gives a walk the records that the batches in flight replace. The store may or may not show those batches yet.
    fn adopt_in_flight(&mut self, rebuild: &mut Rebuild, wall_ms: u64) {
        let list_bytes_max = self.list_bytes_max();
        let mut works = Vec::new();
        for change in self.in_flight.iter().flatten() {
            let key = &change.key.key;
            if let Some((name, keyspace)) = record::keyspace_of(key).and_then(|name| self.keyspaces.get_key_value(name))
                && let Some(position) = record::position(&self.hash, key)
                && rebuild.includes(self.partitions.of(position), name)
                && let Some(work) = rebuild.adopt(name, change, position, &keyspace.rules(wall_ms, list_bytes_max))
            {
                works.push((name.clone(), work));
            }
        }
        for (name, work) in works {
            self.queue(name.as_str(), work);
        }
    }
}

/// The result of a walk.
#[derive(Debug, Clone, Copy)]
pub struct WalkOutcome {
    /// The number of records that were read.
    pub records: usize,
    /// Whether all records were readable.
    pub is_complete: bool,
}

impl Replica {
    pub fn summaries(&self) -> &Summaries {
        self.trees.summaries()
    }

    /// Rebuilds all summaries of a partition, or only the live keys and the expiries of one keyspace. Passes the namespaced
    /// key and the properties of each record that it reads to `visit`.
    pub async fn summarize(
        &self,
        partition: PartitionId,
        keyspace: Option<&Keyspace>,
        pacer: Option<&mut Pacer>,
        visit: &mut (dyn FnMut(&[u8], &RecordInfo) + Send),
    ) -> Result<WalkOutcome, StoreError> {
        self.summarize_since(partition, keyspace, u64::MAX, pacer, visit).await
    }

    /// Like [`Self::summarize`]. Also visits the records that were live at `live_at_ms`, whatever this node's time is.
    async fn summarize_since(
        &self,
        partition: PartitionId,
        keyspace: Option<&Keyspace>,
        live_at_ms: u64,
        mut pacer: Option<&mut Pacer>,
        visit: &mut (dyn FnMut(&[u8], &RecordInfo) + Send),
    ) -> Result<WalkOutcome, StoreError> {
        let bucket = self.locator.bucket_containing(partition)?;
        let prefix = keyspace.map(|keyspace| keyspace.key(&[])).unwrap_or_default();
        let epoch = self.epoch();
        let wall_ms = self.env.wall_ms();
        let rebuild = self.summaries().begin_rebuild(epoch, partition, keyspace, wall_ms);

        // The walk of one keyspace skips the records that none of its readers needs. A new reader cancels the walk.
        let rules =
            keyspace.and_then(|name| Some(self.summaries().state.lock().keyspaces.get(name)?.rules(wall_ms, 0)));
        let skips_dead = rules.is_some_and(|rules| !rules.is_watched);
        let skips_internal = rules.is_some_and(|rules| rules.counting.has_internal_keys && !rules.has_quota);
        let filter = if skips_dead {
            ScanFilter::LiveHeaders(wall_ms.saturating_sub(CLOCK_SKEW_MS).min(live_at_ms))
        } else {
            ScanFilter::Headers
        };
        let excluded = record::internal_range(&prefix).filter(|_| skips_internal);
        let size = (self.engine.header_page_max(), limits::TREE_PAGE_BYTES);

        let mut outcome = WalkOutcome { records: 0, is_complete: true };
        let mut after: Option<Bytes> = None;
        loop {
            let began = Instant::now();
            let keys = ScanKeys { prefix: &prefix, after: after.as_deref(), excluded: excluded.as_ref() };
            let page = self.scan_filtered(partition, keys, size, filter).await?;
            let records = self.read_properties(bucket, &page.items).await?;
            outcome.records += page.items.len();
            outcome.is_complete &= page.corrupt_regions == 0 && records.len() == page.items.len();
            for record in &records {
                visit(&record.key.key, &record.info);
            }
            rebuild.add_page(&records, self.env.wall_ms());

            after = page.items.last().filter(|_| page.more).map(|(key, _)| key.clone());
            if after.is_none() {
                if self.epoch() == epoch {
                    rebuild.finish(outcome.is_complete, self.env.wall_ms());
                }
                if let Some(pacer) = pacer {
                    pacer.throttle(began.elapsed()).await;
                }
                return Ok(outcome);
            }
            match &mut pacer {
                Some(pacer) => pacer.throttle(began.elapsed()).await,
                None => tokio::task::yield_now().await,
            }
        }
    }

    /// Returns the properties of the readable records in a page of headers. Only the value of a paged collection's header
    /// names the collection, so the values of that size are read if the keyspace has a quota.
    async fn read_properties(&self, bucket: Bucket, page: &[(Bytes, Bytes)]) -> Result<Vec<WalkedRecord>, StoreError> {
        let mut records = Vec::with_capacity(page.len());
        let mut unread = Vec::new();
        for (key, header) in page {
            let Some(info) = RecordInfo::of(header) else { continue };
            let Some(position) = record::position(self.locator.hash(), key) else { continue };
            if may_be_collection(info.lifetime)
                && record::is_header_only(header)
                && self.summaries().has_quota(key)
                && record::decode_header(header).is_ok_and(|state| state.change_number() > 0)
            {
                unread.push(records.len());
            }
            records.push(WalkedRecord { key: StorageKey { bucket, key: key.clone() }, position, info });
        }

        if !unread.is_empty() {
            let keys = unread.iter().map(|index| records[*index].key.clone()).collect();
            let values = self.fetch(keys).await.map_err(|error| StoreError::Unavailable(error.to_string()))?;
            for (index, value) in unread.into_iter().zip(values) {
                records[index].info.collection = value.and_then(|value| RecordInfo::of(&value)?.collection);
            }
        }
        Ok(records)
    }

    /// Returns the totals of the user's keys that are live at `wall_ms`, for each of the partitions. The partitions whose
    /// summaries do not know them are walked in order, until `soft_deadline` or for a limited number of records. The result
    /// is `None` for the remaining ones, and for a partition with an unreadable record.
    pub async fn count_keys(
        &self,
        keyspace: &Keyspace,
        partitions: &[PartitionId],
        wall_ms: u64,
        soft_deadline: Option<Instant>,
    ) -> Result<Vec<Option<KeyTotals>>, StoreError> {
        let mut totals = self.summaries().live_keys(keyspace, self.epoch(), partitions, wall_ms);
        // The coordinator may have another partition count, because a split is in progress.
        let known_partitions = self.summaries().state.lock().partitions;
        let needs_walk =
            |index: &usize| totals[*index].is_none() && known_partitions.index_of(partitions[*index]).is_some();
        let uncounted: Vec<usize> = (0..partitions.len()).filter(needs_walk).collect();

        // A single partition may exceed the limits, so begin with one and double their number in each step.
        let mut rest = &uncounted[..];
        let mut concurrency = 1;
        let mut walked_records = 0;
        while !rest.is_empty() && walked_records < COUNTED_RECORDS_MAX {
            let (step, later) = rest.split_at(concurrency.min(rest.len()));
            let mut walks = Vec::with_capacity(step.len());
            for index in step {
                walks.push(self.walk_and_count(keyspace, partitions[*index], wall_ms));
            }
            for (index, (found, outcome)) in step.iter().zip(try_join_all(walks).await?) {
                walked_records += outcome.records;
                totals[*index] = found.filter(|_| outcome.is_complete);
            }
            if soft_deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                break;
            }
            rest = later;
            concurrency = (2 * concurrency).min(COUNT_CONCURRENCY);
            tokio::task::yield_now().await;
        }
        Ok(totals)
    }

    /// Rebuilds a summary, and counts the keys that the walk finds. The new summary may not know them for `wall_ms`.
    async fn walk_and_count(
        &self,
        keyspace: &Keyspace,
        partition: PartitionId,
        wall_ms: u64,
    ) -> Result<(Option<KeyTotals>, WalkOutcome), StoreError> {
        let counting = self.summaries().state.lock().keyspaces.get(keyspace).map(|keyspace| keyspace.counting);
        let Some(counting) = counting else { return Ok((None, WalkOutcome { records: 0, is_complete: false })) };
        let mut totals = KeyTotals::default();
        let mut count = |key: &[u8], info: &RecordInfo| {
            let position = record::position(self.locator.hash(), key).unwrap_or(0);
            let counted = counting.counted(key, position, info);
            if counted.until > wall_ms {
                totals.add(counted);
            }
        };
        let outcome = self.summarize_since(partition, Some(keyspace), wall_ms, None, &mut count).await?;
        coverage::reached(Branch::PartitionCounted);
        Ok((Some(totals), outcome))
    }
}
