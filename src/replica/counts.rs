//! The number of live keys that this replica has in each partition of a keyspace.
//!
//! A partition is counted by a scan of its headers when its count is first requested. From then on, the write loops keep
//! its *tally* current. A tally also has a digest of its keys, so that a coordinator can tell whether replicas have counted
//! the same keys. An expiry is not a write, so a tally lists its earliest expiry times too, and the partition is scanned
//! again when that list is used up.
//!
//! A scan runs concurrently with writes, and may see a record before or after a change. For the keys that were written
//! during the scan or are still being written, the tally therefore uses what the write loop has reported.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::knobs::Knob;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::types::{ConflictPolicy, Epoch, Namespace, PartitionId, Partitions};
use dynamomini_model::version::{Siblings, Version};
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_storage::{ScanFilter, ScanKeys, StoreError};
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::errors::{UNKNOWN_OUTCOME_TIMEOUT, is_uncertain};
use crate::garbage::NEVER;
use crate::{Replica, limits};

/// The number of expiry times that the tallies of a keyspace hold together. Each takes about 32 bytes.
const EXPIRIES_MAX: usize = 256 * 1024;
/// The time for which a tally remembers expired keys, so that it can serve coordinators whose clocks differ.
const CLOCK_SKEW_MS: u64 = 1_000;
/// The time after which the tallies of a keyspace are dropped if they are not requested.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// The number of records after which one request scans no further partitions.
const SCANNED_RECORDS_MAX: usize = 50_000;
/// The maximum number of partitions that one request scans concurrently.
const CONCURRENCY: usize = 16;

/// The properties of a record that decide whether its key is counted. The default value stands for an absent key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Presence {
    /// The time until which the newest version is live.
    newest_until: u64,
    /// The time until which any version is live.
    any_until: u64,
    /// The record's digest if it has siblings, and otherwise zero. Different sets of siblings can supersede each other's
    /// values, so replicas agree on such a key only if their records are equal.
    siblings_digest: u64,
}

impl Presence {
    /// Returns the presence of a record, given its state and at least its header.
    pub(crate) fn of(record: &[u8], state: &Siblings) -> Self {
        let until = |version: &Version| version.value.as_ref().map_or(0, |_| version.expires_at.unwrap_or(NEVER));
        match state.versions() {
            _ if record::is_stripped(record) => Self::default(),
            [only] => Self { newest_until: until(only), any_until: until(only), siblings_digest: 0 },
            _ => Self {
                newest_until: state.latest(0).map_or(0, until),
                any_until: state.live(0).map(until).max().unwrap_or(0),
                siblings_digest: record::digest(record).unwrap_or(0),
            },
        }
    }

    fn counted(self, position: u64, conflict: ConflictPolicy) -> CountedKey {
        let until = match conflict {
            ConflictPolicy::LastWriteWins => self.newest_until,
            ConflictPolicy::Siblings => self.any_until,
        };
        CountedKey { until, hash: position.wrapping_add(self.siblings_digest) }
    }
}

/// A key as a tally sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CountedKey {
    /// The time until which the key is live.
    until: u64,
    hash: u64,
}

/// The sums over a set of keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyTotals {
    pub keys: u64,
    /// The sum of the keys' hashes.
    pub digest: u64,
    /// The number of keys that expire.
    pub expiring: u64,
    /// The sum of their expiry times.
    pub expiry_sum: u128,
}

impl KeyTotals {
    fn add(&mut self, key: CountedKey) {
        self.keys += 1;
        self.digest = self.digest.wrapping_add(key.hash);
        if key.until != NEVER {
            self.expiring += 1;
            self.expiry_sum += u128::from(key.until);
        }
    }

    /// Subtracts a key. It may not have been added if another program has changed the store.
    fn remove(&mut self, key: CountedKey) {
        self.keys = self.keys.saturating_sub(1);
        self.digest = self.digest.wrapping_sub(key.hash);
        if key.until != NEVER {
            self.expiring = self.expiring.saturating_sub(1);
            self.expiry_sum = self.expiry_sum.saturating_sub(u128::from(key.until));
        }
    }
}

/// The count of one partition.
#[derive(Debug)]
struct Tally {
    /// The times for which the tally knows the live keys.
    valid: Range<u64>,
    /// The keys that are live at the start of that range.
    totals: KeyTotals,
    /// Those of them that expire within the range.
    expiries: BTreeSet<CountedKey>,
    expiries_max: usize,
}

impl Tally {
    fn new(start: u64, expiries_max: usize) -> Self {
        Self { valid: start..NEVER, totals: KeyTotals::default(), expiries: BTreeSet::new(), expiries_max }
    }

    fn add(&mut self, key: CountedKey) {
        if key.until <= self.valid.start {
            return;
        }
        self.totals.add(key);
        if key.until < self.valid.end {
            self.expiries.insert(key);
        }
        if self.expiries.len() > self.expiries_max
            && let Some(latest) = self.expiries.pop_last()
        {
            self.valid.end = latest.until;
        }
    }

    fn remove(&mut self, key: CountedKey) {
        if key.until > self.valid.start {
            self.totals.remove(key);
            self.expiries.remove(&key);
        }
    }

    /// Returns the totals of the keys that are live at `wall_ms`, if the tally knows them.
    fn at(&mut self, wall_ms: u64) -> Option<KeyTotals> {
        if !self.valid.contains(&wall_ms) {
            return None;
        }
        self.valid.start = self.valid.start.max(wall_ms.saturating_sub(CLOCK_SKEW_MS));
        while let Some(&first) = self.expiries.first().filter(|first| first.until <= self.valid.start) {
            self.expiries.remove(&first);
            self.totals.remove(first);
        }

        let mut totals = self.totals;
        for key in self.expiries.iter().take_while(|key| key.until <= wall_ms) {
            totals.remove(*key);
        }
        Some(totals)
    }
}

/// A keyspace, together with the settings on which its counts depend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CountedKeyspace {
    pub keyspace: Keyspace,
    pub(crate) conflict: ConflictPolicy,
    pub partitions: Partitions,
    /// The storage epoch.
    pub(crate) epoch: Epoch,
    /// Whether the keys with the reserved prefix are internal records, which are not counted.
    has_internal_keys: bool,
}

impl CountedKeyspace {
    /// Returns the settings of a namespace, or `None` if it does not exist.
    pub fn new(view: &ClusterView, namespace: &Namespace, epoch: Epoch) -> Option<Self> {
        let keyspace = view.keyspace(namespace)?.clone();
        let conflict = view.policy(namespace)?.conflict;
        let has_internal_keys = view.atomicity(namespace) != Atomicity::Ordinary;
        Some(Self { keyspace, conflict, partitions: view.partitions(), epoch, has_internal_keys })
    }
}

/// The change that a batch makes to the presence of a key.
#[derive(Debug, Clone)]
pub(super) struct PresenceChange {
    /// The namespaced key.
    pub(super) key: Bytes,
    /// `None` if the old record is unreadable.
    pub(super) before: Option<Presence>,
    pub(super) after: Presence,
}

/// The counts of all keyspaces that have been requested recently.
#[derive(Debug)]
pub struct KeyCounts {
    hash: ClusterHash,
    state: Mutex<CountsState>,
}

#[derive(Debug, Default)]
struct CountsState {
    keyspaces: BTreeMap<Keyspace, KeyspaceCounts>,
    /// The changes that each write loop is storing.
    in_flight: Vec<Vec<PresenceChange>>,
    last_scan_id: u64,
    /// The last time that a change ended with an unknown outcome.
    unknown_outcome: Option<Instant>,
}

#[derive(Debug)]
struct KeyspaceCounts {
    settings: CountedKeyspace,
    requested: Instant,
    tallies: BTreeMap<PartitionId, Tally>,
    /// The scans in progress, by ID.
    scans: BTreeMap<u64, ScanWrites>,
}

/// The keys that were written during the scan of a partition.
#[derive(Debug)]
struct ScanWrites {
    partition: PartitionId,
    /// The latest presence of each key, by position.
    written: BTreeMap<u64, Presence>,
}

impl KeyCounts {
    pub(super) fn new(hash: ClusterHash, write_loops: usize) -> Self {
        Self {
            hash,
            state: Mutex::new(CountsState { in_flight: vec![Vec::new(); write_loops], ..CountsState::default() }),
        }
    }

    /// Discards all counts.
    pub fn clear(&self) {
        self.state.lock().keyspaces.clear();
    }

    /// Announces the changes of a batch before it is stored. Returns whether there are any, in which case the write loop
    /// must call [`Self::end`].
    pub(super) fn begin(&self, shard: usize, changes: impl Iterator<Item = PresenceChange>) -> bool {
        let mut changes = changes.peekable();
        if changes.peek().is_none() {
            return false;
        }
        let in_flight = &mut self.state.lock().in_flight[shard];
        debug_assert!(in_flight.is_empty(), "a write loop stores one batch at a time");
        in_flight.extend(changes);
        true
    }

    /// Applies the announced changes of a batch that was planned in `epoch`, if it was stored.
    pub(super) fn end(&self, shard: usize, epoch: Epoch, written: &Result<(), StoreError>) {
        let mut state = self.state.lock();
        let CountsState { keyspaces, in_flight, unknown_outcome, .. } = &mut *state;
        if written.as_ref().is_err_and(is_uncertain) {
            keyspaces.clear();
            *unknown_outcome = Some(Instant::now());
        }
        if written.is_err() || keyspaces.is_empty() {
            return in_flight[shard].clear();
        }

        let now = Instant::now();
        for PresenceChange { key, before, after } in in_flight[shard].drain(..) {
            let Some(name) = record::keyspace_of(&key) else { continue };
            let Some(counts) = keyspaces.get_mut(name) else { continue };
            let is_usable =
                counts.settings.epoch == epoch && now.saturating_duration_since(counts.requested) < IDLE_MAX;
            let Some(before) = before.filter(|_| is_usable) else {
                keyspaces.remove(name);
                continue;
            };
            let Some(position) = self.counted_position(&counts.settings, &key) else { continue };

            let CountedKeyspace { conflict, partitions, .. } = counts.settings;
            if let Some(tally) = counts.tallies.get_mut(&partitions.of(position)) {
                tally.remove(before.counted(position, conflict));
                tally.add(after.counted(position, conflict));
            }
            for scan in counts.scans.values_mut().filter(|scan| scan.partition.holds(position)) {
                scan.written.insert(position, after);
            }
        }
    }

    /// Returns the position of a namespaced key, unless it is an internal key.
    fn counted_position(&self, settings: &CountedKeyspace, key: &[u8]) -> Option<u64> {
        if settings.has_internal_keys && record::is_reserved(key) { None } else { record::position(&self.hash, key) }
    }

    /// Returns the totals of those partitions that have a tally for `wall_ms`, and starts tracking the keyspace.
    fn look_up(&self, settings: &CountedKeyspace, partitions: &[PartitionId], wall_ms: u64) -> Vec<Option<KeyTotals>> {
        let keyspaces = &mut self.state.lock().keyspaces;
        keyspaces.retain(|keyspace, counts| {
            counts.requested.elapsed() < IDLE_MAX && (*keyspace != settings.keyspace || counts.settings == *settings)
        });
        let counts = keyspaces.entry(settings.keyspace.clone()).or_insert_with(|| KeyspaceCounts {
            settings: settings.clone(),
            requested: Instant::now(),
            tallies: BTreeMap::new(),
            scans: BTreeMap::new(),
        });
        counts.requested = Instant::now();
        partitions.iter().map(|partition| counts.tallies.get_mut(partition)?.at(wall_ms)).collect()
    }

    /// Starts the scan of a partition, which must count the keys that are live at `wall_ms`.
    fn begin_scan<'a>(&'a self, settings: &'a CountedKeyspace, partition: PartitionId, wall_ms: u64) -> Recount<'a> {
        let mut state = self.state.lock();
        state.last_scan_id += 1;
        let id = state.last_scan_id;
        // A batch with an unknown outcome may still take effect, and the tally would then miss it.
        let is_settled = state.unknown_outcome.is_none_or(|at| at.elapsed() >= UNKNOWN_OUTCOME_TIMEOUT);
        if let Some(counts) = state.keyspaces.get_mut(&settings.keyspace)
            && is_settled
            && counts.settings == *settings
        {
            counts.scans.insert(id, ScanWrites { partition, written: BTreeMap::new() });
        }

        let expiries_max = Knob::ListingSize.size(EXPIRIES_MAX) / settings.partitions.count() as usize;
        let tally = Tally::new(wall_ms.saturating_sub(CLOCK_SKEW_MS), expiries_max);
        Recount { counts: self, settings, id, wall_ms, live: KeyTotals::default(), tally, seen: Vec::new() }
    }
}

/// The scan of one partition.
struct Recount<'a> {
    counts: &'a KeyCounts,
    settings: &'a CountedKeyspace,
    id: u64,
    wall_ms: u64,
    /// The keys that are live at `wall_ms`.
    live: KeyTotals,
    tally: Tally,
    /// The keys of the tally, each with its position.
    seen: Vec<(u64, CountedKey)>,
}

impl Recount<'_> {
    fn add(&mut self, key: &[u8], presence: Presence) {
        let Some(position) = self.counts.counted_position(self.settings, key) else { return };
        let key = presence.counted(position, self.settings.conflict);
        if key.until > self.wall_ms {
            self.live.add(key);
        }
        if key.until > self.tally.valid.start {
            self.tally.add(key);
            self.seen.push((position, key));
        }
    }

    /// Keeps the tally, unless the counts were discarded during the scan. Returns the keys that the scan has found.
    fn finish(mut self) -> KeyTotals {
        self.seen.sort_unstable();
        let mut tally = std::mem::replace(&mut self.tally, Tally::new(0, 0));
        let mut state = self.counts.state.lock();
        let CountsState { keyspaces, in_flight, .. } = &mut *state;
        let Some(counts) = keyspaces.get_mut(&self.settings.keyspace) else { return self.live };
        let Some(ScanWrites { partition, mut written }) = counts.scans.remove(&self.id) else { return self.live };

        // A change that is in flight will be applied to the tally, which must therefore have the state before it.
        for change in in_flight.iter().flatten() {
            if record::keyspace_of(&change.key) == Some(self.settings.keyspace.as_str())
                && let Some(position) = self.counts.counted_position(self.settings, &change.key)
                && partition.holds(position)
            {
                let Some(before) = change.before else { return self.live };
                written.insert(position, before);
            }
        }
        for (position, presence) in written {
            if let Ok(index) = self.seen.binary_search_by_key(&position, |(position, _)| *position) {
                tally.remove(self.seen[index].1);
            }
            tally.add(presence.counted(position, self.settings.conflict));
        }
        counts.tallies.insert(partition, tally);
        self.live
    }
}

impl Drop for Recount<'_> {
    fn drop(&mut self) {
        if let Some(counts) = self.counts.state.lock().keyspaces.get_mut(&self.settings.keyspace) {
            counts.scans.remove(&self.id);
        }
    }
}

impl Replica {
    pub fn counts(&self) -> &KeyCounts {
        &self.counts
    }

    /// Returns the totals of the user's keys that are live at `wall_ms`, for each of the partitions. The partitions
    /// without a tally are scanned in order, until `soft_deadline` or for a limited number of records. The result is `None`
    /// for the remaining ones, and for a partition with an unreadable record.
    pub async fn count_keys(
        &self,
        settings: &CountedKeyspace,
        partitions: &[PartitionId],
        wall_ms: u64,
        soft_deadline: Option<Instant>,
    ) -> Result<Vec<Option<KeyTotals>>, StoreError> {
        let mut totals = self.counts.look_up(settings, partitions, wall_ms);
        // The coordinator may have another partition count, because a split is in progress.
        let needs_scan =
            |index: &usize| totals[*index].is_none() && settings.partitions.index_of(partitions[*index]).is_some();
        let uncounted: Vec<usize> = (0..partitions.len()).filter(needs_scan).collect();

        // A single partition may exceed the limits, so begin with one and double their number in each step.
        let mut rest = &uncounted[..];
        let mut concurrency = 1;
        let mut scanned_records = 0;
        while !rest.is_empty() && scanned_records < SCANNED_RECORDS_MAX {
            let (step, later) = rest.split_at(concurrency.min(rest.len()));
            let mut scans = Vec::with_capacity(step.len());
            for index in step {
                scans.push(self.scan_and_count(settings, partitions[*index], wall_ms));
            }
            for (index, (found, records)) in step.iter().zip(try_join_all(scans).await?) {
                scanned_records += records;
                totals[*index] = found;
            }
            if soft_deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                break;
            }
            rest = later;
            concurrency = (2 * concurrency).min(CONCURRENCY);
            tokio::task::yield_now().await;
        }
        Ok(totals)
    }

    /// Counts a partition from its headers. Returns the totals, unless a header is unreadable, and the number of
    /// records that were read.
    async fn scan_and_count(
        &self,
        settings: &CountedKeyspace,
        partition: PartitionId,
        wall_ms: u64,
    ) -> Result<(Option<KeyTotals>, usize), StoreError> {
        let prefix = settings.keyspace.key(&[]);
        let excluded = record::internal_range(&prefix).filter(|_| settings.has_internal_keys);
        let size = (self.engine.header_page_max(), limits::TREE_PAGE_BYTES);
        let mut recount = self.counts.begin_scan(settings, partition, wall_ms);
        let filter = ScanFilter::LiveHeaders(recount.tally.valid.start);

        let mut after: Option<Bytes> = None;
        let mut records = 0;
        loop {
            let keys = ScanKeys { prefix: &prefix, after: after.as_deref(), excluded: excluded.as_ref() };
            let mut page = self.scan_filtered(partition, keys, size, filter).await?;
            records += page.items.len();
            if page.corrupt_regions > 0 {
                return Ok((None, records));
            }
            for (key, header) in &page.items {
                let Ok(state) = record::decode_header(header) else { return Ok((None, records)) };
                recount.add(key, Presence::of(header, &state));
            }

            after = page.items.pop().map(|(key, _)| key);
            if !page.more || after.is_none() {
                coverage::reached(Branch::PartitionCounted);
                return Ok((Some(recount.finish()), records));
            }
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::ClusterName;
    use proptest::prelude::*;

    use super::*;

    const KEYS: usize = 4;

    fn presence(until: u64) -> Presence {
        Presence { newest_until: until, any_until: until, siblings_digest: 0 }
    }

    fn until() -> impl Strategy<Value = u64> {
        prop_oneof![Just(0), Just(NEVER), 0..6 * CLOCK_SKEW_MS]
    }

    /// A store with a few keys in one partition. Each key has its own write loop.
    struct Store {
        counts: KeyCounts,
        settings: CountedKeyspace,
        partition: PartitionId,
        keys: Vec<Bytes>,
    }

    impl Store {
        fn new() -> Self {
            let counts = KeyCounts::new(ClusterHash::new(&ClusterName::new("demo").unwrap()), KEYS);
            let keyspace = Keyspace::configured(&Namespace::default());
            let partitions = Partitions::new(16).unwrap();
            let partition = partitions.nth(0);
            let keys = (0_u32..).map(|number| keyspace.key(number.to_string().as_bytes()));
            let keys =
                keys.filter(|key| partition.holds(record::position(&counts.hash, key).unwrap())).take(KEYS).collect();
            let settings = CountedKeyspace {
                keyspace,
                conflict: ConflictPolicy::Siblings,
                partitions,
                epoch: Epoch(1),
                has_internal_keys: true,
            };
            Self { counts, settings, partition, keys }
        }

        fn look_up(&self, wall_ms: u64) -> Option<KeyTotals> {
            self.counts.look_up(&self.settings, &[self.partition], wall_ms)[0]
        }

        fn begin(&self, index: usize, before: u64, after: u64) {
            let change = PresenceChange {
                key: self.keys[index].clone(),
                before: Some(presence(before)),
                after: presence(after),
            };
            assert!(self.counts.begin(index, std::iter::once(change)));
        }
    }

    proptest! {
        /// A write is announced, becomes visible and ends in three steps, and a scan reads one key in each of its steps.
        #[test]
        fn tally_is_exact_despite_concurrent_writes(steps in prop::collection::vec((0..KEYS + 2, until()), 0..120)) {
            let store = Store::new();
            let mut visible = [0; KEYS];
            let mut ended = [0; KEYS];
            let mut writing: [Option<u64>; KEYS] = [None; KEYS];
            let mut scan = None;
            store.look_up(0);

            for (wall_ms, (actor, until)) in (0..).step_by(50).zip(steps) {
                if actor < KEYS {
                    match writing[actor] {
                        None => {
                            store.begin(actor, ended[actor], until);
                            writing[actor] = Some(until);
                        }
                        Some(after) if visible[actor] != after => visible[actor] = after,
                        Some(after) => {
                            store.counts.end(actor, Epoch(1), &Ok(()));
                            ended[actor] = after;
                            writing[actor] = None;
                        }
                    }
                } else {
                    scan = match scan.take() {
                        None => Some((store.counts.begin_scan(&store.settings, store.partition, wall_ms), 0)),
                        Some((recount, KEYS)) => {
                            recount.finish();
                            prop_assert!(store.look_up(wall_ms).is_some());
                            None
                        }
                        Some((mut recount, index)) => {
                            recount.add(&store.keys[index], presence(visible[index]));
                            Some((recount, index + 1))
                        }
                    };
                }

                let mut expected = KeyTotals::default();
                for (key, until) in store.keys.iter().zip(ended).filter(|(_, until)| *until > wall_ms) {
                    expected.add(CountedKey { until, hash: store.counts.counted_position(&store.settings, key).unwrap() });
                }
                prop_assert_eq!(store.look_up(wall_ms).unwrap_or(expected), expected);
            }
        }

        #[test]
        fn full_list_of_expiries_ends_the_validity(untils in prop::collection::vec(until(), 0..12)) {
            let mut tally = Tally::new(0, 3);
            for (hash, until) in (0..).zip(&untils) {
                tally.add(CountedKey { until: *until, hash });
            }
            prop_assert!(tally.expiries.len() <= 3);
            for wall_ms in (0..7 * CLOCK_SKEW_MS).step_by(100) {
                let live = untils.iter().filter(|until| **until > wall_ms).count() as u64;
                let expired = untils.iter().filter(|until| (1..=wall_ms).contains(*until)).count();
                prop_assert_eq!(tally.at(wall_ms).map(|totals| totals.keys), (expired <= 3).then_some(live));
            }
        }
    }

    #[test]
    fn only_an_unknown_outcome_discards_the_tally() {
        let store = Store::new();
        let recount = || {
            store.look_up(0);
            store.counts.begin_scan(&store.settings, store.partition, 0).finish();
        };
        recount();
        store.begin(0, 0, NEVER);
        store.counts.end(0, Epoch(1), &Err(StoreError::EpochChanged));
        assert_eq!(store.look_up(0), Some(KeyTotals::default()));

        store.begin(0, 0, NEVER);
        store.counts.end(0, Epoch(1), &Err(StoreError::Unavailable(String::new())));
        recount();
        assert_eq!(store.look_up(0), None, "the write may still take effect");
    }
}
