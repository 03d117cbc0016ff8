//! Reads the keys of several buckets as one sorted sequence.
//!
//! An engine sorts keys only within a bucket. The cursor therefore takes a few keys from each bucket, and merges them. It
//! returns to a bucket only when that bucket's keys are next, so its work follows the number of buckets and of returned
//! keys, and not the size of the store.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;
use dynamomini_model::key_range::KeyRange;
use dynamomini_model::types::Bucket;

use crate::scan_range::KeyListing;
use crate::{Engine, StorageKey, StoreError};

/// The factor by which the number of keys grows each time the cursor returns to a bucket.
const GROWTH: usize = 4;

/// A position in the merged keys of several buckets. It is not a snapshot, and includes the keys of dead records.
#[derive(Debug)]
pub struct KeyCursor<'a> {
    engine: &'a Engine,
    /// The runs that the next call must list first.
    unlisted: Vec<KeyListing>,
    /// The runs that have keys, with the next key at the top.
    runs: BinaryHeap<Run>,
}

/// The keys of one range in one bucket.
#[derive(Debug)]
struct Run {
    /// The request that has returned `keys`.
    listing: KeyListing,
    /// The keys that the cursor has not returned yet. There is at least one.
    keys: VecDeque<Bytes>,
    /// Whether no key follows those.
    is_complete: bool,
}

impl<'a> KeyCursor<'a> {
    /// Creates a cursor over the same nonempty `ranges` in each of the buckets.
    pub fn new(engine: &'a Engine, buckets: &[Bucket], ranges: &[KeyRange], reverse: bool) -> Self {
        let mut unlisted = Vec::with_capacity(buckets.len() * ranges.len());
        for &bucket in buckets {
            for keys in ranges {
                unlisted.push(KeyListing { bucket, keys: keys.clone(), reverse, count: 0 });
            }
        }
        Self { engine, unlisted, runs: BinaryHeap::new() }
    }

    /// Checks whether all keys have been returned.
    pub fn is_at_end(&self) -> bool {
        self.unlisted.is_empty() && self.runs.is_empty()
    }

    /// Returns the next `count` keys, or fewer at the end.
    ///
    /// # Errors
    /// See [`Engine::get_many`]. The cursor cannot be used afterwards.
    pub async fn next_keys(&mut self, count: usize) -> Result<Vec<StorageKey>, StoreError> {
        let mut found = Vec::new();
        while found.len() < count {
            if !self.unlisted.is_empty() {
                self.list(count - found.len()).await?;
            }
            let Some(mut run) = self.runs.pop() else { break };
            let Some(key) = run.keys.pop_front() else { continue };
            let bucket = run.listing.bucket;
            if !run.keys.is_empty() {
                self.runs.push(run);
            } else if !run.is_complete {
                let mut listing = run.listing;
                listing.keys = listing.keys.beyond(&key, listing.reverse);
                if !listing.keys.is_empty() {
                    self.unlisted.push(listing);
                }
            }
            found.push(StorageKey { bucket, key });
        }
        Ok(found)
    }

    /// Lists further keys of the runs that have none. The caller needs `wanted` more keys in total.
    async fn list(&mut self, wanted: usize) -> Result<(), StoreError> {
        let mut listings = std::mem::take(&mut self.unlisted);
        let share = 2 * wanted / (listings.len() + self.runs.len()) + 2;
        for listing in &mut listings {
            // One key more than wanted shows whether the run continues.
            listing.count = share.max(listing.count * GROWTH).min(wanted + 1);
        }
        let results = self.engine.list_keys(&listings).await?;
        for (listing, keys) in listings.into_iter().zip(results) {
            if !keys.is_empty() {
                self.runs.push(Run { is_complete: keys.len() < listing.count, listing, keys: keys.into() });
            }
        }
        Ok(())
    }
}

impl Ord for Run {
    fn cmp(&self, other: &Self) -> Ordering {
        let ascending = self.keys.front().cmp(&other.keys.front());
        if self.listing.reverse { ascending } else { ascending.reverse() }
    }
}

impl PartialOrd for Run {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Run {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Run {}
