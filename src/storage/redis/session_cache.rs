//! A cache of the records that a session has written or read, and of the keys that it has found missing.
//!
//! An entry is invalidated as soon as a write to its key starts, and the new value is cached once the server has
//! acknowledged it. A write that gets no response therefore leaves no stale entry. The result of a read is cached only if
//! no write to the key has overlapped that read.
//!
//! The headers of large records are cached separately, so that they outlast their values.

use dynamomini_model::record;
use xxhash_rust::xxh3::xxh3_64;

use crate::cache::Cache;
use crate::{Mutation, StorageKey, StoredValue};

/// The headers get `1 / HEADERS_DIVISOR` of the capacity.
const HEADERS_DIVISOR: usize = 8;
/// The missing keys get `1 / MISSING_DIVISOR` of the capacity. Most of them are about to be written.
const MISSING_DIVISOR: usize = 64;
/// The number of slots that record the writes to keys. A write keeps the reads of all keys in its slot out of the cache.
const WRITE_SLOTS: usize = 32 * 1024;

/// The number of a write within its session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WriteNumber(u64);

/// The cache of one session. Its writes must be sent one at a time.
#[derive(Debug)]
pub(super) struct SessionCache {
    values: Cache,
    headers: Cache,
    missing: Cache,
    /// The largest size of the values of any record whose header has been cached.
    largest_value_bytes: usize,
    /// The last write that has started.
    started: WriteNumber,
    /// The last write that the server has acknowledged. It runs the commands of a session in order, so no earlier write can
    /// still take effect.
    acknowledged: WriteNumber,
    /// The last write that has started on any key of each slot.
    last_writes: Vec<WriteNumber>,
}

impl SessionCache {
    /// Creates a cache with a capacity of `bytes_max`.
    pub(super) fn new(bytes_max: usize) -> Self {
        let header_bytes = bytes_max / HEADERS_DIVISOR;
        let missing_bytes = bytes_max / MISSING_DIVISOR;
        Self {
            values: Cache::new(bytes_max - header_bytes - missing_bytes),
            headers: Cache::new(header_bytes),
            missing: Cache::new(missing_bytes),
            largest_value_bytes: 0,
            started: WriteNumber::default(),
            acknowledged: WriteNumber::default(),
            last_writes: vec![WriteNumber::default(); WRITE_SLOTS],
        }
    }

    /// Returns what a read of a key would return, if that is known.
    pub(super) fn find(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        let StorageKey { bucket, key } = storage_key;
        self.values.get(*bucket, key).or_else(|| self.missing.get(*bucket, key).map(|_| StoredValue::default()))
    }

    /// Returns whether a key has a record, if that is known.
    pub(super) fn exists(&self, storage_key: &StorageKey) -> Option<bool> {
        self.find(storage_key).or_else(|| self.find_header(storage_key)).map(|stored| stored.value.is_some())
    }

    /// Returns the cached header of a large record.
    pub(super) fn find_header(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        if self.headers.is_empty() {
            return None;
        }
        let stored = self.headers.get(storage_key.bucket, &storage_key.key)?;
        Some(StoredValue { is_header: true, ..stored })
    }

    /// Returns the size of a record's values, or zero unless its header is cached.
    pub(super) fn value_bytes(&self, storage_key: &StorageKey) -> usize {
        let lifetime = self.find_header(storage_key).and_then(|header| record::lifetime(&header.value?));
        lifetime.map_or(0, |lifetime| lifetime.value_bytes)
    }

    pub(super) fn largest_value_bytes(&self) -> usize {
        self.largest_value_bytes
    }

    /// Returns the argument of [`Self::fill`] for a read that is about to be sent.
    pub(super) fn begin_read(&self) -> WriteNumber {
        self.acknowledged
    }

    /// Caches the result of a read, unless a write to the key has started after the write `since`.
    pub(super) fn fill(&mut self, since: WriteNumber, storage_key: &StorageKey, stored: &StoredValue) {
        if self.last_writes[slot(storage_key)] > since {
            return;
        }
        match &stored.value {
            Some(value) => self.put(storage_key, value, stored.is_checked),
            None => self.missing.put(storage_key.bucket, &storage_key.key, &[], false),
        }
    }

    /// Invalidates the keys of a batch that is about to be sent.
    pub(super) fn begin_write(&mut self, batch: &[Mutation]) {
        self.started.0 += 1;
        for storage_key in batch.iter().map(Mutation::storage_key) {
            self.last_writes[slot(storage_key)] = self.started;
            self.values.invalidate(storage_key.bucket, &storage_key.key);
            self.headers.remove(storage_key.bucket, &storage_key.key);
            self.missing.remove(storage_key.bucket, &storage_key.key);
        }
    }

    /// Invalidates all entries, for a write that may change any key.
    pub(super) fn clear(&mut self) {
        self.last_writes.fill(self.started);
        self.values.clear();
        self.headers.clear();
        self.missing.clear();
    }

    /// Caches the values of the last batch, which the server has acknowledged. See [`StoredValue`] for `is_checked`.
    pub(super) fn end_write(&mut self, batch: &[Mutation], is_checked: bool) {
        self.acknowledged = self.started;
        for mutation in batch {
            // The batch may have changed the key before.
            self.headers.remove(mutation.storage_key().bucket, &mutation.storage_key().key);
            match mutation {
                Mutation::Put { slot: storage_key, value } => self.put(storage_key, value, is_checked),
                Mutation::Delete { slot: storage_key } => self.values.remove(storage_key.bucket, &storage_key.key),
            }
        }
    }

    fn put(&mut self, storage_key: &StorageKey, value: &[u8], is_checked: bool) {
        self.values.put(storage_key.bucket, &storage_key.key, value, is_checked);
        if value.len() > record::SMALL_VALUES_MAX
            && let Some(header) = record::without_large_values(value)
        {
            self.headers.put(storage_key.bucket, &storage_key.key, header, is_checked);
            let value_bytes = record::lifetime(header).map_or(0, |lifetime| lifetime.value_bytes);
            self.largest_value_bytes = self.largest_value_bytes.max(value_bytes);
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "only the low bits are used")]
fn slot(storage_key: &StorageKey) -> usize {
    xxh3_64(&storage_key.key) as usize % WRITE_SLOTS
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::contract::{delete, put, storage_key};

    fn stored(value: &'static str) -> StoredValue {
        StoredValue { value: Some(Bytes::from(value)), is_checked: true, is_header: false }
    }

    #[test]
    fn record_is_cached_until_next_write_starts() {
        let mut cache = SessionCache::new(1 << 20);
        let batch = [put(1, "a", "x"), put(1, "a", "y"), put(2, "a", "z"), put(1, "b", "x"), delete(1, "b")];
        cache.begin_write(&batch);
        cache.end_write(&batch, true);
        assert_eq!(cache.find(&storage_key(1, "a")), Some(stored("y")));
        assert_eq!(cache.find(&storage_key(2, "a")), Some(stored("z")));
        assert_eq!(cache.find(&storage_key(1, "b")), None);

        cache.begin_write(&[put(1, "a", "1")]);
        assert_eq!(cache.exists(&storage_key(1, "a")), None);
        assert_eq!(cache.exists(&storage_key(2, "a")), Some(true));
    }

    #[test]
    fn read_is_cached_unless_a_write_overlaps_it() {
        let key = storage_key(1, "a");
        let batch = [delete(1, "a")];
        for result in [stored("old"), StoredValue::default()] {
            // The steps of the write are 0 (before it), 1 (in flight) and 2 (acknowledged).
            for (begin, end) in [(0, 0), (0, 1), (0, 2), (1, 1), (1, 2), (2, 2)] {
                let mut cache = SessionCache::new(1 << 20);
                let mut since = None;
                for step in 0..=end {
                    match step {
                        1 => cache.begin_write(&batch),
                        2 => cache.end_write(&batch, true),
                        _ => {}
                    }
                    if step == begin {
                        since = Some(cache.begin_read());
                    }
                }
                cache.fill(since.unwrap(), &key, &result);
                let overlaps = end > 0 && begin < 2;
                assert_eq!(cache.find(&key), (!overlaps).then(|| result.clone()), "from step {begin} to {end}");

                cache.begin_write(&batch);
                assert_eq!(cache.find(&key), None);
            }
        }
    }

    #[test]
    fn read_that_overlaps_a_clear_is_not_cached() {
        let mut cache = SessionCache::new(1 << 20);
        let since = cache.begin_read();
        cache.begin_write(&[]);
        cache.clear();
        cache.end_write(&[], true);
        cache.fill(since, &storage_key(1, "a"), &stored("old"));
        assert_eq!(cache.find(&storage_key(1, "a")), None);
    }
}
