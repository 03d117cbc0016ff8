//! The keys that have expired and wait for a background job.

use std::collections::BTreeSet;

use dynamomini_storage::StorageKey;

/// The approximate memory of an entry without its key.
const ENTRY_BYTES: usize = 96;

/// A bounded queue of keys, ordered by the time at which they are due. A key stays in the queue even if it is overwritten,
/// so the job must read the record again.
#[derive(Debug)]
pub(super) struct ExpiredKeys {
    keys: BTreeSet<(u64, StorageKey)>,
    bytes: usize,
    pub(super) bytes_max: usize,
    /// Whether a key was dropped because the queue was full.
    pub(super) has_overflowed: bool,
}

impl ExpiredKeys {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { keys: BTreeSet::new(), bytes: 0, bytes_max, has_overflowed: false }
    }

    /// Adds a key. A full queue drops the keys that are due last.
    pub(super) fn insert(&mut self, key: StorageKey, due_ms: u64) {
        let bytes = ENTRY_BYTES + key.key.len();
        if self.keys.insert((due_ms, key)) {
            self.bytes += bytes;
        }
        while self.bytes > self.bytes_max
            && let Some((_, latest)) = self.keys.pop_last()
        {
            self.bytes -= ENTRY_BYTES + latest.key.len();
            self.has_overflowed = true;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn has_due(&self, now_ms: u64) -> bool {
        self.keys.first().is_some_and(|(due_ms, _)| *due_ms <= now_ms)
    }

    /// Removes and returns up to `limit` keys that are due.
    pub(super) fn take_due(&mut self, now_ms: u64, limit: usize) -> Vec<StorageKey> {
        let mut due = Vec::new();
        while due.len() < limit
            && self.has_due(now_ms)
            && let Some((_, key)) = self.keys.pop_first()
        {
            self.bytes -= ENTRY_BYTES + key.key.len();
            due.push(key);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dynamomini_model::types::Bucket;

    use super::*;

    #[test]
    fn full_queue_keeps_the_earliest_keys() {
        let key = |number: u64| StorageKey { bucket: Bucket(0), key: Bytes::from(number.to_string()) };
        let mut queue = ExpiredKeys::new(3 * (ENTRY_BYTES + 2));
        for due_ms in [30, 10, 20] {
            queue.insert(key(due_ms), due_ms);
        }
        assert!(!queue.has_overflowed);
        queue.insert(key(15), 15);
        assert!(queue.has_overflowed);

        assert_eq!(queue.take_due(15, 10), [key(10), key(15)]);
        assert_eq!(queue.take_due(u64::MAX, 10), [key(20)]);
        assert_eq!(queue.bytes, 0);
    }
}
