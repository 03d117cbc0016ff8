//! An in-memory cache of recently read or written values. The engine must update it whenever a record changes.
//!
//! The cost of a lookup is dominated by CPU cache misses, so a lookup touches only a hash table and one allocation that
//! holds both key and value. An overwrite reuses that allocation. Eviction uses the second-chance (CLOCK) policy: the
//! oldest entry is evicted, unless it has been read since the eviction pass last visited it.

#![expect(clippy::disallowed_types, reason = "the iteration order of the hash tables is never observed")]

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, Bytes};
use dynamomini_model::hash::AlreadyHashed;
use dynamomini_model::types::Bucket;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::prefetch::{Extent, prefetch};
use crate::{StoredValue, limits};

/// The bytes that an entry takes outside its allocation: its table slot, its queue slot and allocator overhead.
const OVERHEAD: usize = 124;
/// Allocations are rounded up to a multiple of this size, so that a slightly larger value still fits.
const ALLOCATION_STEP: usize = 64;
/// The number of hash tables. Sharding keeps each resize short.
const TABLES: usize = 64;
/// The maximum number of entries that get a second chance in one eviction pass. Without a limit, a pass over a cache in
/// which every entry has been read would visit all entries.
const SECOND_CHANCES_MAX: usize = 64;
/// The bytes that [`Cache::shrink_step`] evicts at a time.
const SHRINK_STEP: usize = 256 * 1024;

#[derive(Debug)]
pub(super) struct Cache {
    /// The random seed of the hash function, which keeps clients from choosing keys that share a slot.
    seed: u64,
    /// Entries by the hash of bucket and key. On a collision, the newer entry replaces the older one.
    tables: Vec<HashMap<u64, Entry, AlreadyHashed>>,
    /// The hashes of all entries, in eviction order.
    queue: VecDeque<u64>,
    /// The position of the first hash in `queue`. Positions increase towards the back, and wrap around.
    front: usize,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct Entry {
    /// The key, the value and padding.
    bytes: Arc<[u8]>,
    /// The entry's position in the eviction queue.
    position: usize,
    bucket: Bucket,
    key_end: u32,
    value_end: u32,
    /// Set to false when the entry is invalidated. An invalid entry keeps its allocation until it is evicted, because a
    /// write of the same key usually follows and can reuse the allocation.
    is_valid: bool,
    /// See [`StoredValue`].
    is_checked: bool,
    was_read: AtomicBool,
}

impl Cache {
    /// Creates a cache with a capacity of `bytes_max`.
    pub(super) fn new(bytes_max: usize) -> Self {
        let tables = std::iter::repeat_with(HashMap::default).take(TABLES).collect();
        let seed = RandomState::new().hash_one(());
        Self { seed, tables, queue: VecDeque::new(), front: 0, bytes: 0, bytes_max }
    }

    fn hash(&self, bucket: Bucket, key: &[u8]) -> u64 {
        xxh3_64_with_seed(key, self.seed.wrapping_add(bucket.0.into()))
    }

    /// Returns the bytes in use.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Changes the capacity. Any excess is evicted gradually, by later inserts and by [`Self::shrink_step`].
    pub(super) fn set_capacity(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// If the cache is over its capacity, evicts up to about `SHRINK_STEP` bytes. Returns whether the cache is still
    /// over its capacity.
    pub(super) fn shrink_step(&mut self) -> bool {
        self.evict(SHRINK_STEP, None);
        self.bytes > self.bytes_max
    }

    /// Loads the entries of a batch into the CPU cache. Each step runs for all keys before the next one starts, so that
    /// its cache misses overlap.
    pub(super) fn prefetch<'a>(&self, keys: impl Iterator<Item = (Bucket, &'a [u8])>, extent: Extent) {
        type PerKey<T> = SmallVec<[T; 64]>;
        let hashes: PerKey<u64> = keys.map(|(bucket, key)| self.hash(bucket, key)).collect();
        let entries: PerKey<&Entry> =
            hashes.iter().filter_map(|hash| self.tables[table_index(*hash)].get(hash)).collect();
        for entry in entries {
            prefetch(&entry.bytes[..entry.bytes.len().min(extent.bytes())]);
        }
    }

    pub(super) fn get(&self, bucket: Bucket, key: &[u8]) -> Option<StoredValue> {
        let hash = self.hash(bucket, key);
        let entry = self.tables[table_index(hash)].get(&hash)?;
        if !entry.is_valid || entry.bucket != bucket || entry.bytes[..entry.key_end as usize] != *key {
            return None;
        }

        if !entry.was_read.load(Ordering::Relaxed) {
            entry.was_read.store(true, Ordering::Relaxed);
        }
        let mut value = Bytes::from_owner(entry.bytes.clone());
        value.truncate(entry.value_end as usize);
        value.advance(key.len());
        Some(StoredValue { value: Some(value), is_checked: entry.is_checked, is_header: false })
    }

    /// Inserts or replaces a value. If the value is too large to cache, the key's previously cached value is
    /// removed instead.
    pub(super) fn put(&mut self, bucket: Bucket, key: &[u8], value: &[u8], is_checked: bool) {
        let length = key.len() + value.len();
        let capacity = length.next_multiple_of(ALLOCATION_STEP);
        let fits = value.len() <= limits::STORE_CACHED_VALUE_MAX && capacity + OVERHEAD <= self.bytes_max;
        let ends = u32::try_from(key.len()).ok().zip(u32::try_from(length).ok());
        let Some((key_end, value_end)) = ends.filter(|_| fits) else {
            self.remove(bucket, key);
            return self.evict(capacity + OVERHEAD, None);
        };

        let hash = self.hash(bucket, key);
        let table = &mut self.tables[table_index(hash)];
        let (position, previous) = match table.remove(&hash) {
            Some(previous) => {
                self.bytes -= previous.bytes.len() + OVERHEAD;
                (previous.position, Some(previous.bytes))
            }
            None => {
                self.queue.push_back(hash);
                (self.front.wrapping_add(self.queue.len() - 1), None)
            }
        };

        let was_read = AtomicBool::new(previous.is_some());
        let reused = previous.filter(|previous| (capacity..=capacity + ALLOCATION_STEP).contains(&previous.len()));
        let mut bytes = reused.unwrap_or_else(|| std::iter::repeat_n(0, capacity).collect());
        // `make_mut` copies the allocation if a reader still holds the previous value.
        let buffer = Arc::make_mut(&mut bytes);
        buffer[..key.len()].copy_from_slice(key);
        buffer[key.len()..length].copy_from_slice(value);

        self.bytes += bytes.len() + OVERHEAD;
        table.insert(hash, Entry { bytes, position, bucket, key_end, value_end, is_valid: true, is_checked, was_read });
        // Evict up to twice the inserted size, because writes also make the engine's index grow. An overfull cache then
        // frees memory faster than the index consumes it.
        self.evict(2 * (capacity + OVERHEAD), Some(hash));
    }

    /// Hides the cached value of a key that is about to be written again.
    #[cfg(any(test, feature = "redis"))]
    pub(super) fn invalidate(&mut self, bucket: Bucket, key: &[u8]) {
        let hash = self.hash(bucket, key);
        if let Some(entry) = self.tables[table_index(hash)].get_mut(&hash) {
            entry.is_valid = false;
        }
    }

    /// Removes the cached value of a key, and frees its memory.
    pub(super) fn remove(&mut self, bucket: Bucket, key: &[u8]) {
        if !self.is_empty() {
            self.remove_entry(self.hash(bucket, key));
        }
    }

    /// Removes an entry in constant time. The first entry of the queue takes its position, and is therefore evicted a
    /// little later than its age implies.
    fn remove_entry(&mut self, hash: u64) {
        let table = &mut self.tables[table_index(hash)];
        let Some(removed) = table.remove(&hash) else { return };
        if table.len() < table.capacity() / 8 {
            table.shrink_to(2 * table.len());
        }
        self.bytes -= removed.bytes.len() + OVERHEAD;

        if let Some(first) = self.queue.front()
            && let Some(moved) = self.tables[table_index(*first)].get_mut(first)
        {
            moved.position = removed.position;
        }
        self.queue.swap_remove_front(removed.position.wrapping_sub(self.front));
        self.front = self.front.wrapping_add(1);
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.bytes_max);
    }

    /// Evicts entries until the cache is within its capacity or has shrunk by `max_bytes`. The entry with the hash
    /// `latest` is never evicted, even if its reused allocation alone exceeds the capacity.
    fn evict(&mut self, max_bytes: usize, latest: Option<u64>) {
        let target = self.bytes_max.max(self.bytes.saturating_sub(max_bytes));
        let mut second_chances = 0;
        while self.bytes > target
            && self.queue.len() > usize::from(latest.is_some())
            && let Some(&hash) = self.queue.front()
            && let Some(entry) = self.tables[table_index(hash)].get_mut(&hash)
        {
            let is_hot = |entry: &mut Entry| entry.is_valid && std::mem::take(entry.was_read.get_mut());
            if Some(hash) == latest || (second_chances < SECOND_CHANCES_MAX && is_hot(entry)) {
                second_chances += 1;
                entry.position = self.front.wrapping_add(self.queue.len());
                self.queue.rotate_left(1);
                self.front = self.front.wrapping_add(1);
            } else {
                self.remove_entry(hash);
            }
        }
    }
}

/// Selects a table by the middle bits of the hash, because each `HashMap` uses the highest and lowest bits itself.
fn table_index(hash: u64) -> usize {
    (hash >> 32) as usize % TABLES
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn returns_latest_value_and_stays_within_capacity(
            steps in prop::collection::vec((0..2_u32, 0..6_u8, prop::option::of((any::<u8>(), 0..300_usize))), 0..200),
        ) {
            let mut cache = Cache::new(1_500);
            let mut latest = BTreeMap::new();
            let mut returned = Vec::new();
            for (bucket, key, value) in steps {
                if let Some(cached) = cache.get(Bucket(bucket), &[key]) {
                    prop_assert_eq!(Some(&cached), latest.get(&(bucket, key)));
                    returned.extend((key % 2 == 0).then(|| (cached, latest[&(bucket, key)].clone())));
                }

                if let Some((byte, length)) = value {
                    let value = Bytes::from(vec![byte; length]);
                    cache.put(Bucket(bucket), &[key], &value, byte < 128);
                    latest.insert((bucket, key), StoredValue { value: Some(value), is_checked: byte < 128, is_header: false });
                } else {
                    let discard = if key < 2 { Cache::invalidate } else { Cache::remove };
                    discard(&mut cache, Bucket(bucket), &[key]);
                    latest.remove(&(bucket, key));
                }
                prop_assert_eq!(cache.get(Bucket(bucket), &[key]), latest.get(&(bucket, key)).cloned());

                let entries = cache.tables.iter().flat_map(HashMap::values);
                let bytes: usize = entries.clone().map(|entry| entry.bytes.len() + OVERHEAD).sum();
                prop_assert!(cache.bytes == bytes && bytes <= 1_500 && cache.queue.len() == entries.count());
                for (index, hash) in cache.queue.iter().enumerate() {
                    prop_assert_eq!(cache.tables[table_index(*hash)][hash].position, cache.front + index);
                }
            }
            prop_assert!(returned.iter().all(|(now, then)| now == then));
        }
    }

    #[test]
    fn frequently_read_value_is_not_evicted() {
        let mut cache = Cache::new(100_000);
        cache.put(Bucket(1), b"first", &[7; 1000], false);
        for n in 0..10_000_u32 {
            cache.put(Bucket(1), &n.to_be_bytes(), &[1; 1000], false);
            assert!(cache.get(Bucket(1), b"first").is_some(), "evicted after {n} inserts despite being read");
        }
        assert!((90_000..=100_000).contains(&cache.bytes));
    }

    #[test]
    fn eviction_does_bounded_work() {
        let mut cache = Cache::new(2_000_000);
        for n in 0..20_000_u32 {
            cache.put(Bucket(1), &n.to_be_bytes(), b"value", false);
        }
        let hot = |cache: &Cache| {
            let entries = cache.tables.iter().flat_map(HashMap::values);
            entries.filter(|entry| entry.was_read.load(Ordering::Relaxed)).count()
        };
        let cached = (0..20_000_u32).filter_map(|n| cache.get(Bucket(1), &n.to_be_bytes())).count();
        cache.put(Bucket(1), b"one more", b"value", false);
        assert!(hot(&cache) >= cached - 2 * SECOND_CHANCES_MAX, "one insert visited the whole cache");

        cache.set_capacity(500_000);
        cache.put(Bucket(1), b"another", b"value", false);
        assert!(cache.shrink_step() && cache.bytes > 1_700_000, "{}", cache.bytes);
        while cache.shrink_step() {}
        assert!((499_000..=500_000).contains(&cache.bytes), "{}", cache.bytes);
    }

    #[test]
    fn overwrite_terminates_when_reused_allocation_exceeds_capacity() {
        let mut cache = Cache::new(1_000);
        cache.put(Bucket(1), b"key", &[0; 100], false);
        cache.set_capacity(ALLOCATION_STEP + OVERHEAD);
        cache.put(Bucket(1), b"key", b"short", false);
        assert_eq!(cache.get(Bucket(1), b"key").unwrap().value.unwrap(), "short");
    }

    #[test]
    fn oversized_value_invalidates_previous_value() {
        for (capacity, length) in [(1_000, 1_000), (usize::MAX, limits::STORE_CACHED_VALUE_MAX + 1)] {
            let mut cache = Cache::new(capacity);
            cache.put(Bucket(1), b"key", b"old", false);
            cache.put(Bucket(1), b"key", &vec![0; length], false);
            assert_eq!(cache.get(Bucket(1), b"key"), None);
        }
    }
}
