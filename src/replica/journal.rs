//! An in-memory journal of recently written keys, in write order. It serves watches and is kept only while a watcher
//! exists.
//!
//! A watcher whose offset is no longer in the journal falls back to scanning the records (see
//! `coordinator::changes`). The journal may therefore be reset whenever it could be incomplete,
//! but it must never appear complete when it is not.

use std::collections::VecDeque;
use std::time::Duration;

use dynamomini_model::types::{Bucket, Epoch};
use dynamomini_model::version::Stamp;
use dynamomini_storage::{StorageKey, StoreError};
use dynamomini_wire::changes::{JournalOffset, Watermark};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::errors::is_uncertain;
use crate::limits;

/// A batch with an unknown outcome may still reach the store until this much time has passed.
const UNCERTAIN_BATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// The memory used by an entry in addition to its key.
const ENTRY_OVERHEAD: usize = 96;
/// The maximum number of entries examined per poll.
const ENTRIES_PER_POLL_MAX: usize = 16 * 1024;

/// The recent changes on one node.
#[derive(Debug)]
pub struct Journal {
    state: Mutex<JournalState>,
    changed: Notify,
}

#[derive(Debug)]
struct JournalState {
    /// The offset of the next entry.
    next: JournalOffset,
    entries: VecDeque<JournalEntry>,
    bytes: usize,
    /// The time until which changes are recorded. `None` if there is no watcher.
    watched_until: Option<Instant>,
    /// This node's watermark from before each batch that is being written. A watermark is a position in the sequence of
    /// writes that this node has coordinated.
    in_flight: Vec<Watermark>,
    /// Set if the outcome of a batch is unknown. Holds this node's watermark from before that batch, and the time until
    /// which the batch may still appear in the store.
    uncertain: Option<(Watermark, Instant)>,
    /// The highest watermark given to any watcher. New versions must have a later stamp.
    max_watermark: Stamp,
}

/// The effect of a write on a key's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteKind {
    /// The key had no record before.
    Created,
    /// The write replaced an older record, or accepted a new consensus proposal.
    Replaced,
    /// The record holds the same consensus proposal as before, typically under a higher ballot.
    Repeated,
}

/// One recorded change.
#[derive(Debug, Clone)]
pub struct JournalEntry {
    pub storage_key: StorageKey,
    pub kind: WriteKind,
    /// A watermark of this node that covers neither this entry nor any later entry.
    pub before: Watermark,
}

/// A page of journal entries.
#[derive(Debug)]
pub struct JournalPage {
    pub entries: Vec<(JournalOffset, JournalEntry)>,
    /// The offset at which the next page starts.
    pub next: JournalOffset,
    /// This node's watermark at `next`.
    pub watermark: Watermark,
    /// Whether more entries are already available.
    pub more: bool,
}

/// A guard for a batch that is being written.
#[derive(Debug)]
pub(crate) struct JournalBatch<'a> {
    journal: &'a Journal,
    /// The batch's entry in `in_flight`.
    before: Watermark,
    /// The wall-clock time at which the batch started.
    pub(crate) wall_ms: u64,
    /// The highest watermark given to any watcher. The batch's stamps must be later than this stamp.
    pub(crate) max_watermark: Stamp,
}

/// Returns the watermark that covers the writes coordinated before `wall_ms`, given the current epoch and counter
/// floor.
fn watermark_before(epoch: Epoch, floor: u64, wall_ms: u64) -> Watermark {
    let stamp = Stamp(Stamp::at(wall_ms).0.saturating_sub(1));
    Watermark { epoch, restarts: floor >> limits::COUNTS_PER_START_BITS, stamp }
}

impl Journal {
    /// Creates an empty journal. The ID distinguishes it from the journals of earlier process starts.
    pub(crate) fn new(journal_id: u64) -> Self {
        let state = JournalState {
            next: JournalOffset { journal_id, number: 0 },
            entries: VecDeque::new(),
            bytes: 0,
            watched_until: None,
            in_flight: Vec::new(),
            uncertain: None,
            max_watermark: Stamp::default(),
        };
        Self { state: Mutex::new(state), changed: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, JournalState> {
        self.state.lock()
    }

    /// Announces a batch. Must be called before any of its dots are assigned.
    pub(crate) fn begin(&self, epoch: Epoch, floor: u64, wall_ms: impl FnOnce() -> u64) -> JournalBatch<'_> {
        let mut state = self.lock();
        // Read the clock and add to `in_flight` under the same lock. Otherwise a poll between the two steps could
        // return a watermark that covers this unwritten batch.
        let wall_ms = wall_ms();
        let before = watermark_before(epoch, floor, wall_ms);
        state.in_flight.push(before);
        JournalBatch { journal: self, before, wall_ms, max_watermark: state.max_watermark }
    }

    /// Returns the next offset and this node's watermark, and starts recording changes.
    pub(crate) fn now(&self, epoch: Epoch, floor: u64, wall_ms: impl FnOnce() -> u64) -> (JournalOffset, Watermark) {
        let mut state = self.lock();
        state.mark_watched();
        (state.next, state.issue_watermark(watermark_before(epoch, floor, wall_ms())))
    }

    /// Returns the changes to the namespaced keys that `is_watched` selects, beginning at `offset`. Returns `None` if the
    /// journal does not cover that offset.
    pub(crate) fn since(
        &self,
        offset: JournalOffset,
        is_watched: impl Fn(&[u8]) -> bool,
        (epoch, floor): (Epoch, u64),
        wall_ms: impl FnOnce() -> u64,
    ) -> Option<JournalPage> {
        let mut state = self.lock();
        state.mark_watched();

        let count = u64::try_from(state.entries.len()).unwrap_or(u64::MAX);
        let first = state.next.number.saturating_sub(count);
        if offset.journal_id != state.next.journal_id || !(first..=state.next.number).contains(&offset.number) {
            return None;
        }

        let skipped = usize::try_from(offset.number - first).unwrap_or(usize::MAX);
        let mut entries = Vec::new();
        let mut number = offset.number;
        for entry in state.entries.iter().skip(skipped).take(ENTRIES_PER_POLL_MAX) {
            if entries.len() >= limits::CHANGES_MAX {
                break;
            }
            if is_watched(&entry.storage_key.key) {
                entries.push((JournalOffset { number, ..offset }, entry.clone()));
            }
            number += 1;
        }

        let rest =
            usize::try_from(number - first).ok().and_then(|index| state.entries.get(index)).map(|entry| entry.before);
        let more = rest.is_some();
        let watermark = rest.unwrap_or_else(|| watermark_before(epoch, floor, wall_ms()));
        let watermark = state.issue_watermark(watermark);
        Some(JournalPage { entries, next: JournalOffset { number, ..offset }, watermark, more })
    }

    /// Waits for the next change. Create the future before polling, so that no change is missed.
    pub fn changed(&self) -> tokio::sync::futures::Notified<'_> {
        self.changed.notified()
    }
}

impl JournalState {
    /// Records that a watcher is active.
    fn mark_watched(&mut self) {
        let now = Instant::now();
        if self.uncertain.is_some_and(|(_, until)| until <= now) {
            // The batch with the unknown outcome may have been stored after watchers read its keys, so force the
            // watchers to scan. The scan finds the batch's versions, because their stamps are later than every
            // watermark that was issued.
            self.uncertain = None;
            self.reset();
        }
        self.watched_until = Some(now + limits::WATCH_RETENTION);
    }

    /// Starts a new journal. Watchers with an offset into the old one fall back to a scan.
    fn reset(&mut self) {
        self.next = JournalOffset { journal_id: self.next.journal_id.wrapping_add(1), number: 0 };
        self.entries = VecDeque::new();
        self.bytes = 0;
    }

    /// Lowers a watermark so that it covers neither a batch in flight nor a batch with an unknown outcome. Also
    /// records that the result was given to a watcher.
    fn issue_watermark(&mut self, candidate: Watermark) -> Watermark {
        let uncertain = self.uncertain.map(|(before, _)| before);
        let watermark = self.in_flight.iter().copied().chain(uncertain).fold(candidate, Watermark::min);
        self.max_watermark = self.max_watermark.max(watermark.stamp);
        watermark
    }

    fn add(&mut self, storage_key: &StorageKey, kind: WriteKind, before: Watermark) {
        let storage_key = storage_key.detached();
        self.bytes += storage_key.key.len() + ENTRY_OVERHEAD;
        self.entries.push_back(JournalEntry { storage_key, kind, before });
        self.next.number += 1;

        while self.bytes > limits::JOURNAL_BYTES_MAX
            && let Some(oldest) = self.entries.pop_front()
        {
            self.bytes -= oldest.storage_key.key.len() + ENTRY_OVERHEAD;
        }
    }
}

impl JournalBatch<'_> {
    /// Ends the batch. `written` is the result of the write to the store. `storage_keys` lists the batch's keys, each
    /// with the effect on its record.
    pub(crate) fn end<'s>(
        self,
        written: &Result<(), StoreError>,
        storage_keys: impl Iterator<Item = (&'s StorageKey, WriteKind)>,
    ) {
        let mut state = self.journal.lock();
        // Use the lowest watermark in flight, because a batch that began earlier may be appended after this batch.
        let before = state.in_flight.iter().copied().fold(self.before, Watermark::min);
        let is_uncertain = match written {
            Ok(()) => false,
            Err(error) if is_uncertain(error) => true,
            Err(_) => return,
        };

        if state.watched_until.is_none_or(|until| until <= Instant::now()) {
            if state.watched_until.take().is_some() {
                state.reset();
            }
            return;
        }

        if is_uncertain {
            let earliest = state.uncertain.map_or(before, |(uncertain, _)| uncertain.min(before));
            state.uncertain = Some((earliest, Instant::now() + UNCERTAIN_BATCH_TIMEOUT));
        }

        // A watcher may later receive `before`, so it must not cover later batches, even if the wall clock steps back.
        state.max_watermark = state.max_watermark.max(before.stamp);
        let records = storage_keys.filter(|(storage_key, _)| storage_key.bucket != Bucket::SYSTEM);
        records.for_each(|(storage_key, kind)| state.add(storage_key, kind, before));
        drop(state);

        // Remove the batch from `in_flight` first, so that the woken watchers get a watermark that covers it.
        let journal = self.journal;
        drop(self);
        journal.changed.notify_waiters();
    }
}

impl Drop for JournalBatch<'_> {
    fn drop(&mut self) {
        let in_flight = &mut self.journal.lock().in_flight;
        if let Some(index) = in_flight.iter().position(|before| *before == self.before) {
            in_flight.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const EPOCH: Epoch = Epoch(3);

    fn storage_key(key: &str) -> StorageKey {
        StorageKey { bucket: Bucket(1), key: Bytes::copy_from_slice(key.as_bytes()) }
    }

    fn write(journal: &Journal, wall_ms: u64, keys: &[&str]) {
        let storage_keys: Vec<StorageKey> = keys.iter().map(|key| storage_key(key)).collect();
        journal
            .begin(EPOCH, 0, || wall_ms)
            .end(&Ok(()), storage_keys.iter().map(|storage_key| (storage_key, WriteKind::Created)));
    }

    fn since(journal: &Journal, offset: JournalOffset, prefix: &str) -> Option<JournalPage> {
        journal.since(offset, |key| key.starts_with(prefix.as_bytes()), (EPOCH, 0), || 1_000)
    }

    fn keys(since: &JournalPage) -> Vec<&[u8]> {
        since.entries.iter().map(|(_, entry)| &entry.storage_key.key[..]).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn records_changes_in_order_while_watched() {
        let journal = Journal::new(7);
        write(&journal, 10, &["a/0"]);
        let (offset, watermark) = journal.now(EPOCH, 0, || 20);
        assert_eq!((offset, watermark), (JournalOffset { journal_id: 7, number: 0 }, watermark_before(EPOCH, 0, 20)));

        write(&journal, 30, &["a/1", "b/1"]);
        write(&journal, 40, &["a/2"]);
        let page = since(&journal, offset, "a/").unwrap();
        assert_eq!(keys(&page), [b"a/1", b"a/2"]);
        assert_eq!((page.next.number, page.more, page.watermark), (3, false, watermark_before(EPOCH, 0, 1_000)));
        assert!(since(&journal, page.next, "a/").unwrap().entries.is_empty());
        assert!(
            since(&journal, JournalOffset { journal_id: 8, number: 0 }, "").is_none(),
            "the offset belongs to another journal"
        );
        assert!(
            since(&journal, JournalOffset { journal_id: 7, number: 4 }, "").is_none(),
            "the offset is in the future"
        );

        tokio::time::advance(limits::WATCH_RETENTION * 2).await;
        write(&journal, 50, &["a/3"]);
        assert!(since(&journal, page.next, "").is_none(), "a change was missed while there was no watcher");
    }

    #[tokio::test(start_paused = true)]
    async fn watermark_excludes_in_flight_and_uncertain_batches() {
        let journal = Journal::new(7);
        let (offset, _) = journal.now(EPOCH, 0, || 20);
        let batch = journal.begin(EPOCH, 0, || 30);
        assert_eq!(journal.now(EPOCH, 0, || 60).1, watermark_before(EPOCH, 0, 30));
        batch.end(&Err(StoreError::Timeout(String::new())), [(&storage_key("a"), WriteKind::Created)].into_iter());
        assert_eq!(journal.now(EPOCH, 0, || 70).1, watermark_before(EPOCH, 0, 30));
        assert_eq!(
            keys(&since(&journal, offset, "").unwrap()),
            [b"a"],
            "a batch with an unknown outcome must be reported"
        );

        tokio::time::advance(UNCERTAIN_BATCH_TIMEOUT).await;
        assert!(
            since(&journal, offset, "").is_none(),
            "the journal must be reset, because the batch may have been stored after the last poll"
        );
        assert_eq!(journal.now(EPOCH, 0, || 80).1, watermark_before(EPOCH, 0, 80));
        assert!(journal.begin(EPOCH, 0, || 60).max_watermark >= Stamp::at(80).min(Stamp(Stamp::at(80).0 - 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn watermark_excludes_an_earlier_batch_that_ends_later() {
        let journal = Journal::new(7);
        let (offset, _) = journal.now(EPOCH, 0, || 20);
        let slow = journal.begin(EPOCH, 0, || 30);
        write(&journal, 40, &["fast"; limits::CHANGES_MAX + 1]);
        assert_eq!(journal.now(EPOCH, 0, || 50).1, watermark_before(EPOCH, 0, 30));
        slow.end(&Ok(()), [(&storage_key("slow"), WriteKind::Created)].into_iter());

        let first = since(&journal, offset, "").unwrap();
        assert_eq!((first.more, first.watermark), (true, watermark_before(EPOCH, 0, 30)));
        let second = since(&journal, first.next, "").unwrap();
        assert_eq!(keys(&second), [b"fast", b"slow"]);
        assert_eq!(second.watermark, watermark_before(EPOCH, 0, 1_000));
    }

    #[tokio::test(start_paused = true)]
    async fn batches_follow_recorded_entries_after_the_wall_clock_steps_back() {
        let journal = Journal::new(7);
        journal.now(EPOCH, 0, || 20);
        write(&journal, 500, &["a"]);
        assert_eq!(journal.begin(EPOCH, 0, || 400).max_watermark, watermark_before(EPOCH, 0, 500).stamp);
    }

    #[tokio::test(start_paused = true)]
    async fn evicted_offsets_are_rejected() {
        let journal = Journal::new(7);
        let (offset, _) = journal.now(EPOCH, 0, || 20);
        let long = "k".repeat(limits::KEY_MAX);
        let enough = limits::JOURNAL_BYTES_MAX / limits::KEY_MAX;
        write(&journal, 30, &[&long]);
        let page = since(&journal, offset, "").unwrap();
        (0..enough).for_each(|_| write(&journal, 40, &[&long]));
        assert!(since(&journal, offset, "").is_none());
        let late = JournalOffset { number: page.next.number + 100, ..offset };
        let page = since(&journal, late, "").unwrap();
        assert!(
            page.more && page.entries.len() == limits::CHANGES_MAX && page.watermark == watermark_before(EPOCH, 0, 40)
        );
        assert!(journal.lock().bytes <= limits::JOURNAL_BYTES_MAX);
    }
}
