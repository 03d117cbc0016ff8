//! The ordered map behind the in-memory engine.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;

use bytes::Bytes;
use dynamomini_model::types::Bucket;

use crate::{KeyListing, Mutation, ScanPage, ScanRange, StorageKey, StoreSize, StoredValue};

/// Records by bucket and key.
#[derive(Debug, Clone, Default)]
pub(crate) struct Records {
    bytes: u64,
    records: BTreeMap<(Bucket, Bytes), Record>,
}

#[derive(Debug, Clone)]
struct Record {
    value: Bytes,
    /// See [`StoredValue`].
    is_checked: bool,
}

impl Records {
    /// Looks up records, in request order.
    pub(crate) fn get_many<T: From<StoredValue>>(&self, storage_keys: &[StorageKey]) -> Vec<T> {
        let get = |storage_key: &StorageKey| match self.records.get(&(storage_key.bucket, storage_key.key.clone())) {
            Some(Record { value, is_checked }) => {
                StoredValue { value: Some(value.clone()), is_checked: *is_checked, is_header: false }
            }
            None => StoredValue::default(),
        };
        storage_keys.iter().map(|storage_key| get(storage_key).into()).collect()
    }

    /// Applies mutations in order. See [`StoredValue`] for `is_checked`.
    pub(crate) fn apply(&mut self, batch: Vec<Mutation>, is_checked: bool) {
        for mutation in batch {
            match mutation {
                Mutation::Put { slot: storage_key, value } => {
                    self.put((storage_key.bucket, storage_key.key), Record { value, is_checked })
                }
                Mutation::Delete { slot: storage_key } => self.delete(&(storage_key.bucket, storage_key.key)),
            }
        }
    }

    /// Returns one page of a bucket.
    pub(crate) fn scan(&self, range: ScanRange) -> ScanPage {
        let records = range.intervals.iter().flat_map(|interval| {
            let from_start = self.records.range((range.bucket, interval.start.clone())..);
            from_start.take_while(|((bucket, key), _)| *bucket == range.bucket && interval.ends_after(key))
        });

        let mut page = ScanPage::default();
        let mut bytes = 0;
        for ((_, key), Record { value, .. }) in records {
            if page.items.len() == range.limit || bytes >= range.bytes.max(1) {
                page.more = true;
                return page;
            }
            bytes += key.len() + value.len();
            page.items.push((key.clone(), value.clone()));
        }
        page
    }

    pub(crate) fn list_keys(&self, listing: &KeyListing) -> Vec<Bytes> {
        let KeyListing { bucket, keys, reverse, count } = listing;
        let end = match (&keys.end, bucket.0.checked_add(1)) {
            (Some(end), _) => Bound::Excluded((*bucket, end.clone())),
            (None, Some(next)) => Bound::Excluded((Bucket(next), Bytes::new())),
            (None, None) => Bound::Unbounded,
        };
        let found = self.records.range((Bound::Included((*bucket, keys.start.clone())), end));
        let found = found.map(|((_, key), _)| key.clone());
        if *reverse { found.rev().take(*count).collect() } else { found.take(*count).collect() }
    }

    /// Removes the records of a bucket, and returns their number.
    pub(crate) fn delete_bucket(&mut self, bucket: Bucket) -> u64 {
        let keys = self.records.range((bucket, Bytes::new())..).map(|(key, _)| key);
        let keys: Vec<(Bucket, Bytes)> = keys.take_while(|(key_bucket, _)| *key_bucket == bucket).cloned().collect();
        for key in &keys {
            self.delete(key);
        }
        keys.len() as u64
    }

    /// Returns the number of records and the total size of their keys and values.
    pub(crate) fn size(&self) -> StoreSize {
        let system = self.records.range((Bucket::SYSTEM, Bytes::new())..).count() as u64;
        StoreSize { keys: self.records.len() as u64, system, bytes: self.bytes, footprint: self.bytes }
    }

    fn put(&mut self, key: (Bucket, Bytes), record: Record) {
        self.bytes += record.value.len() as u64;
        match self.records.entry(key) {
            Entry::Occupied(mut old) => self.bytes -= old.insert(record).value.len() as u64,
            Entry::Vacant(new) => {
                self.bytes += new.key().1.len() as u64;
                new.insert(record);
            }
        }
    }

    fn delete(&mut self, key: &(Bucket, Bytes)) {
        if let Some(old) = self.records.remove(key) {
            self.bytes -= (key.1.len() + old.value.len()) as u64;
        }
    }
}
