//! Values that were read or written lately, by their keys. Whoever changes a record tells the cache; it knows no
//! engine.
//!
//! A lookup costs what it waits for memory, so it touches two places: a hash table, and one allocation with key and
//! value. An overwrite uses that allocation again. When room runs out the earliest record goes, unless it was read
//! since its last turn.

#![expect(clippy::disallowed_types, reason = "the order of the tables is never seen")]

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, Bytes};

use crate::common::limits;
use crate::model::hash::AlreadyHashed;
use crate::model::types::Bucket;
use crate::storage::Held;

/// What a record takes beside its allocation: its places in a table and in the order, and what the allocator needs.
const OVERHEAD: usize = 112;
/// Allocations are multiples of this, so that a value which has grown a little still fits.
const GRAIN: usize = 64;
/// Tables, so that none takes long to grow.
const TABLES: usize = 64;

#[derive(Debug)]
pub(super) struct Cache {
    hasher: RandomState,
    /// By a hash of bucket and key. Of two records with one hash the later stays.
    tables: Vec<HashMap<u64, Record, AlreadyHashed>>,
    /// The same hashes, in the order of their turns to go.
    order: VecDeque<u64>,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct Record {
    /// The key, the value, and room to spare.
    bytes: Arc<[u8]>,
    bucket: Bucket,
    key_end: u32,
    value_end: u32,
    /// A record that was forgotten keeps its room until its turn comes: mostly it is written next.
    is_known: bool,
    /// See [`Held`].
    is_checked: bool,
    was_read: AtomicBool,
}

impl Cache {
    /// Room for this many bytes.
    pub(super) fn new(bytes_max: usize) -> Self {
        let tables = std::iter::repeat_with(HashMap::default).take(TABLES).collect();
        Self { hasher: RandomState::new(), tables, order: VecDeque::new(), bytes: 0, bytes_max }
    }

    pub(super) fn get(&self, bucket: Bucket, key: &[u8]) -> Option<Held> {
        let hash = self.hasher.hash_one((bucket.0, key));
        let record = self.tables[table(hash)].get(&hash)?;
        if !record.is_known || record.bucket != bucket || record.bytes[..record.key_end as usize] != *key {
            return None;
        }

        if !record.was_read.load(Ordering::Relaxed) {
            record.was_read.store(true, Ordering::Relaxed);
        }
        let mut value = Bytes::from_owner(record.bytes.clone());
        value.truncate(record.value_end as usize);
        value.advance(key.len());
        Some(Held { value: Some(value), is_checked: record.is_checked, is_header: false })
    }

    /// Keeps a copy of a value in place of the one before. One that is too large is forgotten instead.
    pub(super) fn put(&mut self, bucket: Bucket, key: &[u8], value: &[u8], is_checked: bool) {
        let length = key.len() + value.len();
        let room = length.next_multiple_of(GRAIN);
        let fits = value.len() <= limits::STORE_CACHED_VALUE_MAX && room + OVERHEAD <= self.bytes_max;
        let ends = u32::try_from(key.len()).ok().zip(u32::try_from(length).ok());
        let Some((key_end, value_end)) = ends.filter(|_| fits) else { return self.forget(bucket, key) };

        let hash = self.hasher.hash_one((bucket.0, key));
        let table = &mut self.tables[table(hash)];
        let before = table.remove(&hash).map(|before| before.bytes);
        match &before {
            Some(before) => self.bytes -= before.len() + OVERHEAD,
            None => self.order.push_back(hash),
        }

        let was_read = AtomicBool::new(before.is_some());
        let reused = before.filter(|before| (room..=room + GRAIN).contains(&before.len()));
        let mut bytes = reused.unwrap_or_else(|| std::iter::repeat_n(0, room).collect());
        // This copies where a reader still has the value before.
        let own = Arc::make_mut(&mut bytes);
        own[..key.len()].copy_from_slice(key);
        own[key.len()..length].copy_from_slice(value);

        self.bytes += bytes.len() + OVERHEAD;
        table.insert(hash, Record { bytes, bucket, key_end, value_end, is_known: true, is_checked, was_read });
        self.make_room(hash);
    }

    pub(super) fn forget(&mut self, bucket: Bucket, key: &[u8]) {
        let hash = self.hasher.hash_one((bucket.0, key));
        if let Some(record) = self.tables[table(hash)].get_mut(&hash) {
            record.is_known = false;
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.bytes_max);
    }

    /// Removes records until the others fit; not the latest, which fits by itself.
    fn make_room(&mut self, latest: u64) {
        while self.bytes > self.bytes_max
            && let Some(hash) = self.order.pop_front()
        {
            let table = &mut self.tables[table(hash)];
            let is_used = |record: &mut Record| record.is_known && std::mem::take(record.was_read.get_mut());
            if hash == latest || table.get_mut(&hash).is_some_and(is_used) {
                self.order.push_back(hash);
            } else if let Some(gone) = table.remove(&hash) {
                self.bytes -= gone.bytes.len() + OVERHEAD;
            }
        }
    }
}

/// By bits in the middle: a table uses those at both ends.
fn table(hash: u64) -> usize {
    (hash >> 32) as usize % TABLES
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_gives_the_latest_value_or_none_within_its_room_and_what_it_gave_never_changes(
            steps in prop::collection::vec((0..2_u32, 0..6_u8, prop::option::of((any::<u8>(), 0..300_usize))), 0..200),
        ) {
            let mut cache = Cache::new(1_500);
            let mut latest = BTreeMap::new();
            let mut given = Vec::new();
            for (bucket, key, value) in steps {
                if let Some(held) = cache.get(Bucket(bucket), &[key]) {
                    prop_assert_eq!(Some(&held), latest.get(&(bucket, key)));
                    given.extend((key % 2 == 0).then(|| (held, latest[&(bucket, key)].clone())));
                }

                if let Some((byte, length)) = value {
                    let value = Bytes::from(vec![byte; length]);
                    cache.put(Bucket(bucket), &[key], &value, byte < 128);
                    latest.insert((bucket, key), Held { value: Some(value), is_checked: byte < 128, is_header: false });
                } else {
                    cache.forget(Bucket(bucket), &[key]);
                    latest.remove(&(bucket, key));
                }
                prop_assert_eq!(cache.get(Bucket(bucket), &[key]), latest.get(&(bucket, key)).cloned());

                let records = cache.tables.iter().flat_map(HashMap::values);
                let bytes: usize = records.clone().map(|record| record.bytes.len() + OVERHEAD).sum();
                prop_assert!(cache.bytes == bytes && bytes <= 1_500 && cache.order.len() == records.count());
            }
            prop_assert!(given.iter().all(|(now, then)| now == then));
        }
    }

    #[test]
    fn what_is_read_stays_longer() {
        let mut cache = Cache::new(100_000);
        cache.put(Bucket(1), b"first", &[7; 1000], false);
        for n in 0..10_000_u32 {
            cache.put(Bucket(1), &n.to_be_bytes(), &[1; 1000], false);
            assert!(cache.get(Bucket(1), b"first").is_some(), "gone after {n} although it was read all the time");
        }
        assert!((90_000..=100_000).contains(&cache.bytes));
    }

    #[test]
    fn a_value_without_room_leaves_no_older_one_behind() {
        for (room, length) in [(1_000, 1_000), (usize::MAX, limits::STORE_CACHED_VALUE_MAX + 1)] {
            let mut cache = Cache::new(room);
            cache.put(Bucket(1), b"key", b"old", false);
            cache.put(Bucket(1), b"key", &vec![0; length], false);
            assert_eq!(cache.get(Bucket(1), b"key"), None);
        }
    }
}
