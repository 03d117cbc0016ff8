//! Tests of the summaries against a model of the store, without a write loop or a storage engine.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_model::record::Lifetime;
use dynamomini_model::types::{Bucket, ClusterName, ConflictPolicy, Namespace};
use proptest::prelude::*;

use super::partition::CLOCK_SKEW_MS;
use super::walk::{RebuildGuard, WalkedRecord};
use super::*;

const KEYS: usize = 4;
const EPOCH: Epoch = Epoch(1);
const COUNTING: Counting = Counting { conflict: ConflictPolicy::Siblings, has_internal_keys: true };

/// Returns a record that is live until `until`. Zero stands for a tombstone.
fn info(until: u64, value_bytes: usize) -> RecordInfo {
    let value_bytes = if until == 0 { 0 } else { value_bytes };
    let lifetime = Lifetime { live_until: until, dead_at: until, written_at: 0, has_delete: until == 0, value_bytes };
    let checksum = until.wrapping_mul(1_000).wrapping_add(value_bytes as u64 + 1);
    RecordInfo { lifetime, header_bytes: 30, checksum, newest_until: until, ..RecordInfo::default() }
}

fn any_record() -> impl Strategy<Value = Option<RecordInfo>> {
    let until = prop_oneof![Just(0), Just(NEVER), 0..6 * CLOCK_SKEW_MS];
    prop::option::weighted(0.9, (until, prop_oneof![Just(1), Just(500)]).prop_map(|(until, bytes)| info(until, bytes)))
}

/// The summaries of a store with keys in one partition. Each key has its own write loop.
struct Store {
    summaries: Summaries,
    keyspace: Keyspace,
    partition: PartitionId,
    /// The keys in their order, each with its position.
    keys: Vec<(StorageKey, u64)>,
}

impl Store {
    fn new(key_count: usize) -> Self {
        let hash = ClusterHash::new(&ClusterName::new("demo").unwrap());
        let keyspace = Keyspace::configured(&Namespace::default());
        let partitions = Partitions::new(1_024).unwrap();
        let partition = partitions.nth(0);
        let summaries = Summaries::empty(hash, EPOCH, partitions, Arc::default());
        summaries.state.lock().keyspaces.insert(keyspace.clone(), KeyspaceState::new(COUNTING));

        let keys = (0_u32..).map(|number| keyspace.key(format!("{number:08}").as_bytes()));
        let keys = keys.map(|key| (position(&hash, &key).unwrap(), StorageKey { bucket: Bucket(0), key }));
        let keys = keys.filter(|(position, _)| partition.holds(*position)).map(|(position, key)| (key, position));
        Self { keys: keys.take(key_count).collect(), summaries, keyspace, partition }
    }

    fn set_quota(&self) {
        self.summaries.set_quotas(BTreeMap::from([(self.keyspace.clone(), BTreeSet::from([self.partition]))]));
    }

    fn live_keys(&self, wall_ms: u64) -> Option<KeyTotals> {
        self.summaries.live_keys(&self.keyspace, EPOCH, &[self.partition], wall_ms)[0]
    }

    fn begin(&self, index: usize, before: Option<RecordInfo>, after: Option<RecordInfo>) {
        let change = RecordChange { key: self.keys[index].0.clone(), before, after, replaces_unreadable: false };
        self.summaries.begin(index, std::iter::once(change));
    }

    fn write(&self, index: usize, before: Option<RecordInfo>, after: Option<RecordInfo>, wall_ms: u64) {
        self.begin(index, before, after);
        self.summaries.end(index, EPOCH, &Ok(()), wall_ms);
    }

    fn begin_walk(&self, wall_ms: u64) -> RebuildGuard<'_> {
        self.summaries.begin_rebuild(EPOCH, self.partition, None, wall_ms)
    }

    fn walked(&self, index: usize, info: RecordInfo) -> WalkedRecord {
        let (key, position) = self.keys[index].clone();
        WalkedRecord { key, position, info }
    }

    /// Walks a store in which the first keys have these records.
    fn walk(&self, records: &[RecordInfo], wall_ms: u64) {
        let walk = self.begin_walk(wall_ms);
        let page: Vec<_> = records.iter().enumerate().map(|(index, info)| self.walked(index, *info)).collect();
        walk.add_page(&page, wall_ms);
        walk.finish(true, wall_ms);
    }

    fn is_due(&self, wall_ms: u64) -> bool {
        self.summaries.due(wall_ms).contains(&(self.keyspace.clone(), self.partition))
    }

    fn expected_keys(&self, records: &[Option<RecordInfo>], wall_ms: u64) -> KeyTotals {
        let mut expected = KeyTotals::default();
        for ((key, position), info) in self.keys.iter().zip(records) {
            if let Some(info) = info.filter(|info| info.lifetime.is_live(wall_ms)) {
                expected.add(COUNTING.counted(&key.key, *position, &info));
            }
        }
        expected
    }
}

/// The progress of a walk that reads one key per page.
struct ModelWalk<'a> {
    guard: RebuildGuard<'a>,
    next_key: usize,
    /// The page that has been read, but not added yet.
    page: Option<Vec<WalkedRecord>>,
}

/// The progress of a write.
#[derive(Clone, Copy)]
enum ModelWrite {
    Idle,
    Announced(Option<RecordInfo>),
    Visible,
}

proptest! {
    /// A write is announced, becomes visible and ends in three steps. A walk reads a page and adds it in two steps.
    #[test]
    fn summary_is_exact_despite_concurrent_writes(steps in prop::collection::vec((0..KEYS + 3, any_record()), 0..160)) {
        let store = Store::new(KEYS);
        store.set_quota();
        let mut visible = [None; KEYS];
        let mut ended = [None; KEYS];
        let mut writes = [ModelWrite::Idle; KEYS];
        let mut walk: Option<ModelWalk<'_>> = None;
        let mut has_walked = false;

        for (wall_ms, (actor, after)) in (0..).step_by(40).zip(steps) {
            if actor < KEYS {
                writes[actor] = match writes[actor] {
                    ModelWrite::Idle => {
                        store.begin(actor, ended[actor], after);
                        ModelWrite::Announced(after)
                    }
                    ModelWrite::Announced(after) => {
                        visible[actor] = after;
                        ModelWrite::Visible
                    }
                    ModelWrite::Visible => {
                        store.summaries.end(actor, EPOCH, &Ok(()), wall_ms);
                        ended[actor] = visible[actor];
                        ModelWrite::Idle
                    }
                };
            } else {
                walk = match walk.take() {
                    None => Some(ModelWalk { guard: store.begin_walk(wall_ms), next_key: 0, page: None }),
                    Some(ModelWalk { guard, next_key, page: Some(page) }) => {
                        guard.add_page(&page, wall_ms);
                        Some(ModelWalk { guard, next_key: next_key + 1, page: None })
                    }
                    Some(ModelWalk { guard, next_key: KEYS, .. }) => {
                        guard.finish(true, wall_ms);
                        has_walked = true;
                        None
                    }
                    Some(ModelWalk { guard, next_key, .. }) => {
                        let page = Vec::from_iter(visible[next_key].map(|info| store.walked(next_key, info)));
                        Some(ModelWalk { guard, next_key, page: Some(page) })
                    }
                };
            }

            if !has_walked {
                prop_assert_eq!(store.live_keys(wall_ms), None);
                continue;
            }
            store.summaries.advance(wall_ms);
            for at in [wall_ms.saturating_sub(CLOCK_SKEW_MS / 2), wall_ms, wall_ms + CLOCK_SKEW_MS] {
                prop_assert_eq!(store.live_keys(at), Some(store.expected_keys(&ended, at)), "at {}", at);
            }
            let expected = store.expected_keys(&ended, wall_ms);
            let usage = store.summaries.quota_usage(store.keyspace.as_str()).unwrap().local;
            prop_assert_eq!(usage, NamespaceUsage::new(expected.keys, expected.bytes));
            let stored = store.summaries.stored_sizes(store.partition).pop().map(|(_, size)| size).unwrap_or_default();
            prop_assert_eq!(stored.keys, ended.iter().flatten().count() as u64);
            let checksum = ended.iter().flatten().map(|info| info.checksum).fold(0, u64::wrapping_add);
            let is_changing = !store.summaries.state.lock().changing_partitions().is_empty();
            let checksums = store.summaries.checksums(&store.keyspace, EPOCH, &[store.partition]);
            prop_assert_eq!(checksums, [(!is_changing).then_some(checksum)]);
            prop_assert_eq!(stored.value_bytes, ended.iter().flatten().map(|info| info.lifetime.value_bytes as u64).sum::<u64>());
        }
    }
}

#[test]
fn record_that_arrives_expired_is_counted_for_an_earlier_time() {
    let store = Store::new(KEYS);
    store.set_quota();
    store.walk(&[info(2_000, 1)], 1_000);
    store.summaries.advance(2_100);
    store.write(1, None, Some(info(1_800, 1)), 2_200);
    let keys_at = |wall_ms| store.live_keys(wall_ms).map(|totals| totals.keys);
    assert_eq!([1_700, 1_900, 2_200].map(keys_at), [Some(2), Some(1), Some(0)]);
}

#[test]
fn new_watch_walks_only_partitions_with_expiring_keys() {
    for (until, needs_walk) in [(NEVER, false), (0, false), (500, true), (NEVER - 1, true)] {
        let store = Store::new(KEYS);
        store.walk(&[info(NEVER, 1), info(until, 1)], 1_000);
        store.summaries.watch(std::slice::from_ref(&store.keyspace));
        let is_due = store.summaries.due(1_000).contains(&(store.keyspace.clone(), store.partition));
        assert_eq!(is_due, needs_walk, "a record that is live until {until}");
    }
}

#[test]
fn full_list_is_renewed_before_it_is_used_up() {
    let store = Store::new(400);
    store.summaries.watch(std::slice::from_ref(&store.keyspace));
    let records: Vec<RecordInfo> = (0..400).map(|index| info(100_000 + 100 * index, 1)).collect();
    let mut reported = BTreeSet::new();
    let mut walks = 0;
    for wall_ms in (0..150_000).step_by(1_000) {
        if store.is_due(wall_ms) {
            let is_stored = |index: usize| !reported.contains(&store.keys[index].0);
            let stored = |(index, record): (usize, &RecordInfo)| if is_stored(index) { *record } else { info(0, 0) };
            store.walk(&records.iter().enumerate().map(stored).collect::<Vec<_>>(), wall_ms);
            walks += 1;
        }
        let expired = records.iter().filter(|record| !record.lifetime.is_live(wall_ms)).count();
        assert_eq!(store.live_keys(wall_ms).unwrap().keys, (400 - expired) as u64, "at {wall_ms}");
        reported.extend(store.summaries.take_keys_to_delete(&store.keyspace, wall_ms, usize::MAX));
        assert_eq!(reported.len(), expired, "at {wall_ms}");
    }
    assert!(!store.summaries.is_urgent(&store.keyspace, store.partition, 150_000));
    assert!((2..=6).contains(&walks), "{walks} walks");
}

#[test]
fn only_expired_large_values_are_stripped() {
    let store = Store::new(KEYS);
    let large = Some(info(5_000, limits::STRIPPED_VALUE_MIN));
    store.write(0, None, large, 0);
    store.write(1, None, Some(info(5_000, limits::STRIPPED_VALUE_MIN - 1)), 0);
    store.write(2, None, large, 0);
    store.write(2, large, Some(info(9_000, limits::STRIPPED_VALUE_MIN)), 1_000);

    assert!(!store.summaries.has_values_to_strip(4_999));
    assert!(store.summaries.has_values_to_strip(5_000));
    assert_eq!(store.summaries.take_values_to_strip(8_999, 10), [store.keys[0].0.clone()]);
    assert!(store.summaries.has_values_to_strip(20_000));
    assert_eq!(store.summaries.take_values_to_strip(20_000, 10), [store.keys[2].0.clone()]);
    assert!(!store.summaries.state.lock().has_expiries());
}

#[test]
fn small_expiring_keys_are_not_listed_without_a_reader() {
    let store = Store::new(KEYS);
    store.walk(&[info(5_000, 1)], 0);
    assert!(!store.summaries.state.lock().has_expiries());
    assert_eq!(store.live_keys(4_999).map(|totals| totals.keys), Some(1));
    assert_eq!(store.live_keys(5_000), None);
    assert!(store.summaries.is_urgent(&store.keyspace, store.partition, 0));
}

#[test]
fn only_an_unknown_outcome_invalidates_the_summary() {
    let store = Store::new(KEYS);
    store.walk(&[], 0);
    store.begin(0, None, Some(info(NEVER, 1)));
    store.summaries.end(0, EPOCH, &Err(StoreError::EpochChanged), 0);
    assert_eq!(store.live_keys(0), Some(KeyTotals::default()));

    store.begin(0, None, Some(info(NEVER, 1)));
    store.summaries.end(0, EPOCH, &Err(StoreError::Unavailable(String::new())), 0);
    assert_eq!(store.live_keys(0), None);
    store.walk(&[], 0);
    assert_eq!(store.live_keys(0), None, "the write may still take effect");
}

#[test]
fn new_epoch_and_earlier_clock_require_a_walk() {
    let store = Store::new(KEYS);
    store.set_quota();
    assert!(store.is_due(50_000));
    store.walk(&[info(40_000, 1)], 50_000);
    assert!(!store.is_due(50_000));
    assert!(store.is_due(30_000));

    store.summaries.enter_epoch(Epoch(2));
    assert!(store.is_due(50_000) && store.summaries.is_first_count_pending(&store.keyspace));
}
