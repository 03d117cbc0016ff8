//! The records that a sequencer keeps in memory between batches.

use bytes::Bytes;
use dynamomini_common::headroom::Headroom;
use dynamomini_common::knobs::Knob;
use dynamomini_wire::atomic::Entry;
use dynamomini_wire::blob::Blob;

use crate::register::Entries;

/// The size of each of the two generations between batches.
const GENERATION_BYTES: usize = 4 * 1024 * 1024;

/// A cache with two generations. It evicts only on request, so a record that a batch has loaded stays until the batch ends.
#[derive(Debug, Default)]
pub(super) struct RecordCache {
    recent: Entries,
    older: Entries,
}

impl RecordCache {
    /// Stores a copy of a record, because its bytes may be slices of much larger messages.
    pub(super) fn insert(&mut self, key: &[u8], entry: &Entry) {
        let value = entry.value.as_ref().map(|value| Blob::copy(value));
        self.older.remove(key);
        self.recent.insert(Bytes::copy_from_slice(key), Entry { value, ..*entry });
    }

    /// Returns a record without marking it as used.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.recent.get(key).or_else(|| self.older.get(key))
    }

    /// Returns a record, and moves it to the recent generation.
    pub(super) fn touch(&mut self, key: &[u8]) -> Option<&Entry> {
        if let Some((key, entry)) = self.older.remove(key) {
            self.recent.insert(key, entry);
        }
        self.recent.get(key)
    }

    /// Starts a new generation if the recent one is full. A generation that is far too large is dropped at once.
    pub(super) fn trim(&mut self) {
        let limit = Knob::SequencerCache.size(GENERATION_BYTES);
        if self.recent.bytes() > limit {
            let recent = std::mem::take(&mut self.recent);
            self.older = if recent.bytes() > 2 * limit { Entries::default() } else { recent };
        }
    }

    /// Drops all records if the node cannot spare their memory.
    pub(super) fn clear_if_short(&mut self, headroom: &Headroom) {
        let bytes = self.recent.bytes() + self.older.bytes();
        if bytes > GENERATION_BYTES / 8 && !headroom.fits(bytes, usize::MAX) {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(bytes: usize) -> Entry {
        Entry { value: Some(Blob(vec![0; bytes].into())), ..Entry::default() }
    }

    #[test]
    fn only_used_records_outlive_two_generations() {
        let mut cache = RecordCache::default();
        cache.insert(b"used", &entry(1));
        cache.insert(b"unused", &entry(1));
        cache.insert(b"first", &entry(GENERATION_BYTES));
        cache.trim();
        assert!(cache.touch(b"used").is_some());
        assert!(cache.get(b"unused").is_some());

        cache.insert(b"second", &entry(GENERATION_BYTES));
        cache.trim();
        assert!(cache.get(b"used").is_some());
        assert!(cache.get(b"unused").is_none());
    }

    #[test]
    fn insert_replaces_the_older_record() {
        let mut cache = RecordCache::default();
        cache.insert(b"k", &entry(GENERATION_BYTES));
        cache.trim();
        cache.insert(b"k", &entry(1));
        assert_eq!(cache.touch(b"k"), Some(&entry(1)));
    }

    #[test]
    fn oversized_generation_is_dropped_by_trim() {
        let mut cache = RecordCache::default();
        cache.insert(b"k", &entry(2 * GENERATION_BYTES));
        assert!(cache.get(b"k").is_some());
        cache.trim();
        assert!(cache.get(b"k").is_none());
    }
}
