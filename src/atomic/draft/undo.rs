//! The undo log of a batch. A savepoint is a position in the log.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamomini_wire::atomic::Entry;

use super::growth::Growth;
use crate::{limits, register};

/// The log after a savepoint is compacted once its old values exceed this size.
const OVERWRITTEN_BYTES_MAX: usize = 2 * limits::ATOMIC_CHANGED_BYTES_MAX;

/// The information that undoes one step of a transaction.
#[derive(Debug)]
pub(super) enum Undo {
    /// A write of a key, with the batch's earlier change of that key.
    Write { key: Bytes, previous: Option<Entry> },
    /// A `FLUSHDB`, with the lease number of the previous one.
    Flush { previous: Option<u64> },
    /// A notification, with the number of those before it.
    Notification { earlier: usize },
}

impl Undo {
    fn key(&self) -> Option<&Bytes> {
        if let Self::Write { key, .. } = self { Some(key) } else { None }
    }

    /// Returns the size of the value that this keeps in memory.
    fn kept_bytes(&self) -> usize {
        if let Self::Write { key, previous: Some(previous) } = self { register::size(key, previous) } else { 0 }
    }
}

/// An element of the undo log.
#[derive(Debug)]
struct UndoRecord {
    undo: Undo,
    /// The growth is exact only under a quota, because the key's old value is not loaded otherwise.
    growth: Growth,
    /// The total [`Undo::kept_bytes`] of this record and all earlier ones.
    kept_bytes: usize,
}

/// The steps of a batch in order, each with its growth.
#[derive(Debug, Default)]
pub(crate) struct UndoLog {
    records: Vec<UndoRecord>,
}

impl UndoLog {
    pub(crate) fn savepoint(&self) -> usize {
        self.records.len()
    }

    pub(super) fn push(&mut self, undo: Undo, growth: Growth) {
        let kept_bytes = self.kept_before(self.savepoint()) + undo.kept_bytes();
        self.records.push(UndoRecord { undo, growth, kept_bytes });
    }

    fn kept_before(&self, savepoint: usize) -> usize {
        self.records[..savepoint].last().map_or(0, |record| record.kept_bytes)
    }

    /// Makes all steps permanent.
    pub(super) fn clear(&mut self) {
        self.records.clear();
    }

    /// Removes the steps since a savepoint, and returns them newest first.
    pub(super) fn unwind(&mut self, savepoint: usize) -> impl Iterator<Item = Undo> + use<> {
        self.records.split_off(savepoint).into_iter().rev().map(|record| record.undo)
    }

    /// Invalidates all later savepoints. If the log has grown large, keeps only the first write of each key after this
    /// savepoint, which is all that a rollback to it needs.
    pub(crate) fn release_after(&mut self, savepoint: usize) {
        if self.kept_before(self.savepoint()) - self.kept_before(savepoint) <= OVERWRITTEN_BYTES_MAX {
            return;
        }
        let mut indices: BTreeMap<Bytes, usize> = BTreeMap::new();
        for UndoRecord { undo, growth, .. } in self.records.split_off(savepoint) {
            let end = self.records.len();
            let index = undo.key().map_or(end, |key| *indices.entry(key.clone()).or_insert(end));
            match self.records.get_mut(index) {
                Some(first) => first.growth = first.growth + growth,
                None => self.push(undo, growth),
            }
        }
    }

    /// Iterates over the keys that were written since a savepoint.
    pub(crate) fn written_since(&self, savepoint: usize) -> impl Iterator<Item = &Bytes> {
        self.records[savepoint..].iter().filter_map(|record| record.undo.key())
    }

    /// Iterates over the writes since a savepoint, each with its key and the number of bytes that it adds.
    pub(crate) fn added_since(&self, savepoint: usize) -> impl Iterator<Item = (&Bytes, i64)> {
        self.records[savepoint..].iter().filter_map(|record| Some((record.undo.key()?, record.growth.bytes)))
    }

    pub(super) fn growth_before(&self, savepoint: usize) -> Growth {
        total_growth(&self.records[..savepoint])
    }

    pub(super) fn growth_since(&self, savepoint: usize) -> Growth {
        total_growth(&self.records[savepoint..])
    }

    /// Checks whether the writes since a savepoint may add keys or bytes.
    pub(crate) fn grows_since(&self, savepoint: usize) -> bool {
        self.growth_since(savepoint).adds_data()
    }

    /// Checks whether any single write has removed keys or bytes.
    pub(super) fn has_freed_data(&self) -> bool {
        self.records.iter().any(|record| record.growth.frees_data())
    }

    /// Stops counting the writes since a savepoint as growth. If they free space, it remains available to later writes.
    pub(super) fn exempt_from_limits(&mut self, savepoint: usize) {
        let total = self.growth_since(savepoint);
        if let Some(last) = self.records[savepoint..].last_mut() {
            last.growth = last.growth + Growth { keys: -total.keys.max(0), bytes: -total.bytes.max(0) };
        }
    }
}

fn total_growth(records: &[UndoRecord]) -> Growth {
    records.iter().fold(Growth::default(), |sum, record| sum + record.growth)
}

#[cfg(test)]
mod tests {
    use dynamomini_wire::blob::Blob;

    use super::*;

    fn write(log: &mut UndoLog, key: &'static str, previous: Option<Entry>, bytes: i64) {
        log.push(Undo::Write { key: key.into(), previous }, Growth { keys: 0, bytes });
    }

    #[test]
    fn unwind_returns_the_newest_step_first() {
        let mut log = UndoLog::default();
        for key in ["a", "b", "c"] {
            write(&mut log, key, None, 1);
        }
        let undone: Vec<Bytes> = log.unwind(1).filter_map(|undo| undo.key().cloned()).collect();
        assert_eq!(undone, ["c", "b"]);
        assert_eq!(log.growth_since(0), Growth { keys: 0, bytes: 1 });
    }

    #[test]
    fn compaction_keeps_first_writes_and_total_growth() {
        let large = Entry { value: Some(Blob(vec![0; 1 << 20].into())), ..Entry::default() };
        let mut log = UndoLog::default();
        write(&mut log, "k", None, 5);
        let savepoint = log.savepoint();
        write(&mut log, "k", Some(Entry { version: 7, ..Entry::default() }), 1);
        log.push(Undo::Notification { earlier: 0 }, Growth::default());
        for _ in 0..2_000 {
            write(&mut log, "k", Some(large.clone()), 1);
            log.release_after(savepoint);
            assert!(log.savepoint() <= 3 + (OVERWRITTEN_BYTES_MAX >> 20));
        }
        assert_eq!(log.growth_before(savepoint).bytes, 5);
        assert_eq!(log.growth_since(savepoint).bytes, 2_001);

        let undone: Vec<Undo> = log.unwind(savepoint).collect();
        assert!(matches!(
            undone[..],
            [.., Undo::Notification { earlier: 0 }, Undo::Write { previous: Some(Entry { version: 7, .. }), .. }]
        ));
    }

    #[test]
    fn exemption_keeps_freed_space() {
        let mut log = UndoLog::default();
        write(&mut log, "grows", None, 10);
        log.exempt_from_limits(0);
        assert!(!log.grows_since(0));
        write(&mut log, "shrinks", None, -3);
        log.exempt_from_limits(1);
        assert_eq!(log.growth_since(0).bytes, -3);
    }
}
