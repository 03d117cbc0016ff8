//! What has changed here of late, for those who watch keys: places of records in the order in which they were written,
//! in memory only, and only while somebody watches.
//!
//! Whoever asks for more than is remembered has the records read instead (see [`crate::replication::coordinate::changes`]). So this
//! may forget whenever it is in doubt, and never needs to be complete; it must only never seem to be.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use crate::common::limits;
use crate::model::types::{Bucket, Epoch};
use crate::model::version::Stamp;
use crate::replication::replica::errors::leaves_open;
use crate::storage::{StorageKey, StoreError};
use crate::wire::changes::{JournalOffset, Watermark};

/// How long changes are remembered after the last question: whoever was away for so long need not have all records
/// read.
const LINGERS: Duration = Duration::from_secs(600);
/// How long a batch may still be stored after nobody could say whether it was.
const DOUBT_LASTS: Duration = Duration::from_secs(30);
/// Bytes that a remembered change takes beside its key.
const AROUND: usize = 96;
/// Changes that are looked through in one go.
const LOOKED_AT: usize = 16 * 1024;

/// The latest changes of one node.
#[derive(Debug)]
pub(crate) struct Journal {
    state: Mutex<State>,
    news: Notify,
    /// Room for those who wait for more.
    pub(crate) room: Semaphore,
}

#[derive(Debug)]
struct State {
    /// Where the next change comes.
    next: JournalOffset,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Until when changes are remembered; `None` while nobody watches.
    wanted: Option<Instant>,
    /// What was coordinated here before the batch that is being written now.
    under_way: Option<Watermark>,
    /// The same for one of which nobody could say whether it was stored, and until when it may be.
    doubt: Option<(Watermark, Instant)>,
    /// The latest stamp that nothing new may have, since somebody was told that all up to it is known.
    promised: Stamp,
}

/// A change that is remembered.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    /// Where the record lies.
    pub(crate) storage_key: StorageKey,
    /// Whether anything was there before.
    pub(crate) replaces: bool,
    /// What this node had coordinated before the batch in which it was written.
    pub(crate) before: Watermark,
}

/// What is remembered of changes from a place on.
#[derive(Debug)]
pub(crate) struct Since {
    /// Each with its place.
    pub(crate) entries: Vec<(JournalOffset, Entry)>,
    /// Where the next ones come.
    pub(crate) next: JournalOffset,
    /// What this node has coordinated before that.
    pub(crate) reach: Watermark,
    /// Whether there are more already.
    pub(crate) more: bool,
}

/// A batch on its way into the storage.
#[derive(Debug)]
pub(crate) struct Batch<'a> {
    journal: &'a Journal,
    /// The wall clock when it was begun.
    pub(crate) wall_ms: u64,
    /// What the clock that stamps it must have passed.
    pub(crate) promised: Stamp,
}

/// The writes that a node has coordinated before this time, if it names new ones in this epoch and start from then on.
fn before(epoch: Epoch, floor: u64, wall_ms: u64) -> Watermark {
    let stamp = Stamp(Stamp::at(wall_ms).0.saturating_sub(1));
    Watermark { epoch, start: floor >> limits::COUNTS_PER_START_BITS, stamp }
}

impl Journal {
    /// An empty one. The number tells it from those of other starts.
    pub(crate) fn new(journal_id: u64) -> Self {
        let state = State {
            next: JournalOffset { journal_id, number: 0 },
            entries: VecDeque::new(),
            bytes: 0,
            wanted: None,
            under_way: None,
            doubt: None,
            promised: Stamp::default(),
        };
        Self { state: Mutex::new(state), news: Notify::new(), room: Semaphore::new(limits::KEY_WATCHERS_MAX) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Announces a batch before anything in it is named, in this epoch and above this count.
    pub(crate) fn begin(&self, epoch: Epoch, floor: u64, wall_ms: impl FnOnce() -> u64) -> Batch<'_> {
        let mut state = self.lock();
        // Read under the lock: whoever asks from now on is told of nothing that is named in this batch.
        let wall_ms = wall_ms();
        state.under_way = Some(before(epoch, floor, wall_ms));
        Batch { journal: self, wall_ms, promised: state.promised }
    }

    /// Where the next change comes, and what this node has coordinated before. Changes are remembered from now on.
    pub(crate) fn now(&self, epoch: Epoch, floor: u64, wall_ms: impl FnOnce() -> u64) -> (JournalOffset, Watermark) {
        let mut state = self.lock();
        state.want();
        (state.next, state.reach(before(epoch, floor, wall_ms())))
    }

    /// The changes from a place on whose namespaced keys begin with the prefix; `None` when they are not all
    /// remembered.
    pub(crate) fn since(
        &self,
        place: JournalOffset,
        prefix: &[u8],
        (epoch, floor): (Epoch, u64),
        wall_ms: impl FnOnce() -> u64,
    ) -> Option<Since> {
        let mut state = self.lock();
        state.want();

        let count = u64::try_from(state.entries.len()).unwrap_or(u64::MAX);
        let first = state.next.number.saturating_sub(count);
        if place.journal_id != state.next.journal_id || !(first..=state.next.number).contains(&place.number) {
            return None;
        }

        let skipped = usize::try_from(place.number - first).unwrap_or(usize::MAX);
        let mut entries = Vec::new();
        let mut number = place.number;
        for entry in state.entries.iter().skip(skipped).take(LOOKED_AT) {
            if entries.len() >= limits::CHANGES_MAX {
                break;
            }
            if entry.storage_key.key.starts_with(prefix) {
                entries.push((JournalOffset { number, ..place }, entry.clone()));
            }
            number += 1;
        }

        let rest = usize::try_from(number - first).ok().and_then(|at| state.entries.get(at)).map(|entry| entry.before);
        let more = rest.is_some();
        let reach = rest.unwrap_or_else(|| before(epoch, floor, wall_ms()));
        let reach = state.reach(reach);
        Some(Since { entries, next: JournalOffset { number, ..place }, reach, more })
    }

    /// Waits for the next change; made before one looks, none is missed.
    pub(crate) fn news(&self) -> tokio::sync::futures::Notified<'_> {
        self.news.notified()
    }
}

impl State {
    /// Somebody watches.
    fn want(&mut self) {
        let now = Instant::now();
        if self.doubt.is_some_and(|(_, until)| until <= now) {
            // What was stored meanwhile, unseen, is later than all that was told.
            self.doubt = None;
            self.forget();
        }
        self.wanted = Some(now + LINGERS);
    }

    /// Begins anew: whoever asks for what was before has the records read.
    fn forget(&mut self) {
        self.next = JournalOffset { journal_id: self.next.journal_id.wrapping_add(1), number: 0 };
        self.entries = VecDeque::new();
        self.bytes = 0;
    }

    /// What may be said to be known: nothing that is still on its way.
    fn reach(&mut self, known: Watermark) -> Watermark {
        let doubt = self.doubt.map(|(before, _)| before);
        let reach = [self.under_way, doubt].into_iter().flatten().fold(known, Watermark::min);
        self.promised = self.promised.max(reach.stamp);
        reach
    }

    fn add(&mut self, storage_key: &StorageKey, replaces: bool, before: Watermark) {
        let storage_key = storage_key.detached();
        self.bytes += storage_key.key.len() + AROUND;
        self.entries.push_back(Entry { storage_key, replaces, before });
        self.next.number += 1;

        while self.bytes > limits::JOURNAL_BYTES_MAX
            && let Some(oldest) = self.entries.pop_front()
        {
            self.bytes -= oldest.storage_key.key.len() + AROUND;
        }
    }
}

impl Batch<'_> {
    /// Says what became of it, which records it has written, and whether there was anything before.
    pub(crate) fn end<'s>(
        self,
        written: &Result<(), StoreError>,
        storage_keys: impl Iterator<Item = (&'s StorageKey, bool)>,
    ) {
        let mut state = self.journal.lock();
        let Some(before) = state.under_way.take() else { return };
        let open = match written {
            Ok(()) => false,
            Err(error) if leaves_open(error) => true,
            Err(_) => return,
        };

        if state.wanted.is_none_or(|until| until <= Instant::now()) {
            if state.wanted.take().is_some() {
                state.forget();
            }
            return;
        }

        if open {
            let earliest = state.doubt.map_or(before, |(doubt, _)| doubt.min(before));
            state.doubt = Some((earliest, Instant::now() + DOUBT_LASTS));
        }

        let records = storage_keys.filter(|(storage_key, _)| storage_key.bucket != Bucket::SYSTEM);
        records.for_each(|(storage_key, replaces)| state.add(storage_key, replaces, before));
        drop(state);
        self.journal.news.notify_waiters();
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        // Given up before anything was written; otherwise this was taken already.
        self.journal.lock().under_way = None;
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
        journal.begin(EPOCH, 0, || wall_ms).end(&Ok(()), storage_keys.iter().map(|storage_key| (storage_key, false)));
    }

    fn since(journal: &Journal, place: JournalOffset, prefix: &str) -> Option<Since> {
        journal.since(place, prefix.as_bytes(), (EPOCH, 0), || 1_000)
    }

    fn keys(since: &Since) -> Vec<&[u8]> {
        since.entries.iter().map(|(_, entry)| &entry.storage_key.key[..]).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn changes_are_remembered_in_order_once_somebody_watches() {
        let journal = Journal::new(7);
        write(&journal, 10, &["a/0"]);
        let (place, reach) = journal.now(EPOCH, 0, || 20);
        assert_eq!((place, reach), (JournalOffset { journal_id: 7, number: 0 }, before(EPOCH, 0, 20)));

        write(&journal, 30, &["a/1", "b/1"]);
        write(&journal, 40, &["a/2"]);
        let found = since(&journal, place, "a/").unwrap();
        assert_eq!(keys(&found), [b"a/1", b"a/2"]);
        assert_eq!((found.next.number, found.more, found.reach), (3, false, before(EPOCH, 0, 1_000)));
        assert!(since(&journal, found.next, "a/").unwrap().entries.is_empty());
        assert!(since(&journal, JournalOffset { journal_id: 8, number: 0 }, "").is_none(), "it is another memory");
        assert!(since(&journal, JournalOffset { journal_id: 7, number: 4 }, "").is_none(), "it has not come so far");

        tokio::time::advance(LINGERS * 2).await;
        write(&journal, 50, &["a/3"]);
        assert!(since(&journal, found.next, "").is_none(), "nobody had watched, and something was missed");
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_that_is_on_its_way_or_in_doubt_is_said_to_be_known() {
        let journal = Journal::new(7);
        let (place, _) = journal.now(EPOCH, 0, || 20);
        let batch = journal.begin(EPOCH, 0, || 30);
        assert_eq!(journal.now(EPOCH, 0, || 60).1, before(EPOCH, 0, 30));
        batch.end(&Err(StoreError::Timeout(String::new())), [(&storage_key("a"), false)].into_iter());
        assert_eq!(journal.now(EPOCH, 0, || 70).1, before(EPOCH, 0, 30));
        assert_eq!(keys(&since(&journal, place, "").unwrap()), [b"a"], "it may have been stored");

        tokio::time::advance(DOUBT_LASTS).await;
        assert!(since(&journal, place, "").is_none(), "it may have been stored after it was looked at");
        assert_eq!(journal.now(EPOCH, 0, || 80).1, before(EPOCH, 0, 80));
        assert!(journal.begin(EPOCH, 0, || 60).promised >= Stamp::at(80).min(Stamp(Stamp::at(80).0 - 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn of_many_changes_the_oldest_are_forgotten_and_that_shows() {
        let journal = Journal::new(7);
        let (place, _) = journal.now(EPOCH, 0, || 20);
        let long = "k".repeat(limits::KEY_MAX);
        let enough = limits::JOURNAL_BYTES_MAX / limits::KEY_MAX;
        write(&journal, 30, &[&long]);
        let found = since(&journal, place, "").unwrap();
        (0..enough).for_each(|_| write(&journal, 40, &[&long]));
        assert!(since(&journal, place, "").is_none());
        let late = JournalOffset { number: found.next.number + 100, ..place };
        let found = since(&journal, late, "").unwrap();
        assert!(found.more && found.entries.len() == limits::CHANGES_MAX && found.reach == before(EPOCH, 0, 40));
        assert!(journal.lock().bytes <= limits::JOURNAL_BYTES_MAX);
    }
}
