//! A cache of the values that a session has written. Reads and updates of those records need not fetch them from Redis.
//!
//! A value is cached once the server has acknowledged the write. The value is invalidated as soon as the next write to
//! the same key starts. A write that gets no response therefore leaves no stale entry.
//!
//! The headers of large records are cached separately, so that they outlast their values.

use dynamomini_model::record;

use crate::cache::Cache;
use crate::{Mutation, StorageKey, StoredValue};

/// The headers get `1 / HEADERS_DIVISOR` of the capacity.
const HEADERS_DIVISOR: usize = 8;

/// The write cache of one session.
#[derive(Debug)]
pub(super) struct WriteCache {
    values: Cache,
    headers: Cache,
    /// The largest size of the values of any record whose header has been cached.
    largest_value_bytes: usize,
}

impl WriteCache {
    /// Creates a cache with a capacity of `bytes_max`.
    pub(super) fn new(bytes_max: usize) -> Self {
        let header_bytes = bytes_max / HEADERS_DIVISOR;
        Self { values: Cache::new(bytes_max - header_bytes), headers: Cache::new(header_bytes), largest_value_bytes: 0 }
    }

    /// Returns the cached value of a key.
    pub(super) fn find(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        self.values.get(storage_key.bucket, &storage_key.key)
    }

    fn has_headers(&self) -> bool {
        self.headers.bytes() > 0
    }

    /// Returns the cached header of a large record.
    pub(super) fn find_header(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        let stored = self.headers.get(storage_key.bucket, &storage_key.key)?;
        Some(StoredValue { is_header: true, ..stored })
    }

    /// Returns the size of a record's values, or zero unless its header is cached.
    pub(super) fn value_bytes(&self, storage_key: &StorageKey) -> usize {
        let header = if self.has_headers() { self.find_header(storage_key) } else { None };
        header.and_then(|header| record::lifetime(&header.value?)).map_or(0, |lifetime| lifetime.value_bytes)
    }

    pub(super) fn largest_value_bytes(&self) -> usize {
        self.largest_value_bytes
    }

    /// Caches the header of a record, if the record is large.
    fn insert_header(&mut self, storage_key: &StorageKey, value: &[u8], is_checked: bool) {
        if let Some(header) = record::without_large_values(value) {
            self.headers.put(storage_key.bucket, &storage_key.key, header, is_checked);
            let value_bytes = record::lifetime(header).map_or(0, |lifetime| lifetime.value_bytes);
            self.largest_value_bytes = self.largest_value_bytes.max(value_bytes);
        }
    }

    /// Checks whether a batch only overwrites cached records.
    pub(super) fn is_overwritten_by(&self, batch: &[Mutation]) -> bool {
        let replaces = |mutation: &Mutation| matches!(mutation, Mutation::Put { slot: storage_key, .. } if self.find(storage_key).is_some());
        !batch.is_empty() && batch.iter().all(replaces)
    }

    /// Invalidates the keys of a batch that is about to be sent.
    pub(super) fn invalidate(&mut self, batch: &[Mutation]) {
        for storage_key in batch.iter().map(Mutation::storage_key) {
            self.values.invalidate(storage_key.bucket, &storage_key.key);
            if self.has_headers() {
                self.headers.remove(storage_key.bucket, &storage_key.key);
            }
        }
    }

    /// Caches the values of an acknowledged batch. The caller must ensure that no later write to the same keys has
    /// started. See [`StoredValue`] for `is_checked`.
    pub(super) fn insert(&mut self, batch: &[Mutation], is_checked: bool) {
        for mutation in batch {
            // The batch may have changed the key before.
            if self.has_headers() {
                self.headers.remove(mutation.storage_key().bucket, &mutation.storage_key().key);
            }
            match mutation {
                Mutation::Put { slot: storage_key, value } => {
                    self.values.put(storage_key.bucket, &storage_key.key, value, is_checked);
                    if value.len() > record::SMALL_VALUES_MAX {
                        self.insert_header(storage_key, value, is_checked);
                    }
                }
                Mutation::Delete { slot: storage_key } => self.values.remove(storage_key.bucket, &storage_key.key),
            }
        }
    }

    /// Invalidates all entries.
    pub(super) fn clear(&mut self) {
        self.values.clear();
        self.headers.clear();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::contract::{delete, put, storage_key};

    #[test]
    fn record_is_cached_until_next_write_starts() {
        let mut cache = WriteCache::new(1 << 20);
        cache.insert(&[put(1, "a", "x"), put(1, "a", "y"), put(2, "a", "z"), put(1, "b", "x"), delete(1, "b")], true);
        let stored = |value| Some(StoredValue { value: Some(Bytes::from(value)), is_checked: true, is_header: false });
        assert_eq!(cache.find(&storage_key(1, "a")), stored("y"));
        assert_eq!(cache.find(&storage_key(2, "a")), stored("z"));
        assert_eq!(cache.find(&storage_key(1, "b")), None);
        assert!(cache.is_overwritten_by(&[put(1, "a", "1"), put(2, "a", "1")]));
        for batch in [vec![], vec![put(1, "a", "1"), put(1, "b", "1")], vec![delete(1, "a")]] {
            assert!(!cache.is_overwritten_by(&batch), "{batch:?}");
        }
        cache.invalidate(&[put(1, "a", "1")]);
        assert_eq!(cache.find(&storage_key(1, "a")), None);
        assert!(cache.find(&storage_key(2, "a")).is_some());
    }
}
