//! The keys of an atomic namespace as its sequencer knows them, with the changes of the current batch on top.
//!
//! A key is looked up in the changes of the batch, then in the register, and then among the cached records. The cache
//! is valid for as long as no other sequencer changes the register, which the end of every batch verifies. This module
//! records the keys that it lacks, and the sequencer loads them. Meanwhile, a command may continue with a [`Guesser`]'s
//! value, so that one run finds all keys of a transaction, as a reconnaissance query does in Calvin.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_collections as collections;
use dynamomini_common::headroom::Headroom;
use dynamomini_common::knobs::Knob;
use dynamomini_common::meter::quantity;
use dynamomini_model::event_flags::{EventFlag, EventFlags};
use dynamomini_model::internal_key;
use dynamomini_model::internal_key::{InternalKey, PageSource};
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::NamespaceUsage;
use dynamomini_model::version::{RequestId, Stamp};
use dynamomini_replica::locator::KeyLocator;
use dynamomini_replica::quota::QuotaCheck;
use dynamomini_wire::atomic::{Entry, RegisterHeader};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::{KeyPage, LiveValue, PartialValue, Store};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::load::{Lease, LeaseState};
use dynamomini_wire::pubsub::{Message, Notification};
use parking_lot::{Mutex, MutexGuard};

use crate::listing::{Buckets, Listings};
use crate::memory::{BatchMemory, Held};
use crate::notifications::PendingNotifications;
use crate::register::{Entries, Register};
use crate::{limits, register};

/// The size of each of the cache's two generations between batches.
const CACHE_GENERATION_BYTES: usize = 4 * 1024 * 1024;
/// The amount by which a change's timestamp may follow its number ahead of the wall clock.
const STAMP_LEAD_MAX_MS: u64 = 60_000;

/// The undo log after a savepoint is compacted once its old values exceed this size.
const OVERWRITTEN_BYTES_MAX: usize = 2 * limits::ATOMIC_CHANGED_BYTES_MAX;
/// The number of runs after which a transaction reads ahead. One command needs a run for each level of a collection.
const RUNS_BEFORE_READ_AHEAD: usize = 8;
/// The number and the size of the keys up to which `FLUSHDB` deletes their records itself.
const FLUSHED_KEYS_MAX: usize = 2_000;
const FLUSHED_BYTES_MAX: usize = 1024 * 1024;

/// A source of the states that keys probably have. A run that has used a guess is always undone, so a wrong guess costs
/// only another run.
pub(super) trait Guesser: std::fmt::Debug + Send + Sync {
    /// Returns the probable state of a key. `guessed_bytes` is the size of the earlier guesses since the last load.
    fn guess(&mut self, key: &[u8], guessed_bytes: usize, transaction: &TransactionState) -> Option<Entry>;
}

/// The shared handle through which commands use the state. The sequencer lends its state to it while transactions run.
#[derive(Debug, Default)]
pub(super) struct Draft(Mutex<DraftState>);

#[derive(Debug, Default)]
pub(super) struct DraftState {
    /// The latest chosen register that the sequencer knows.
    pub(super) register: Register,
    /// The cached records. A key in `older` moves to `recent` when it is used.
    recent: Entries,
    older: Entries,
    /// The user's keys that were written since a `FLUSHDB` that still has its lease, without their values. They are known
    /// only if this sequencer has run that command, and only while they are few.
    since_flush: Option<Entries>,
    /// The data that this sequencer has added under a quota, since a `FLUSHDB` that still has its lease.
    added_since_flush: NamespaceUsage,
    /// Whether the node's count may still include data that a chosen batch has removed.
    pub(super) is_usage_stale: bool,
    pub(super) batch: BatchState,
}

/// The part of the state that is discarded if the batch fails.
#[derive(Debug, Default)]
pub(super) struct BatchState {
    pub(super) now_ms: u64,
    pub(super) quota: Option<QuotaCheck>,
    pub(super) header: RegisterHeader,
    pub(super) changes: Entries,
    pub(super) notifications: PendingNotifications,
    undo: Vec<UndoRecord>,
    /// The keys of which only the headers were loaded.
    headers: BTreeMap<Bytes, PartialEntry>,
    /// The listed keys, once a transaction has needed any.
    listings: Option<Listings>,
    pub(super) key_count: KeyCount,
    pub(super) needs: Needs,
    pub(super) guesser: Option<Box<dyn Guesser>>,
    pub(super) transaction: TransactionState,
    /// The reason why the current transaction has failed.
    pub(super) failure: Option<Failure>,
    /// The size of the records that were loaded for this batch.
    pub(super) loaded_bytes: usize,
    pub(super) memory: BatchMemory,
    /// The root keys of the collections that this batch may have deleted or left with a backlog, and the register's key
    /// after a `FLUSHDB` that has left records.
    pub(super) orphans: BTreeSet<Bytes>,
    /// The user's keys that this batch has read, if their access times matter.
    pub(super) reads: Option<Vec<Bytes>>,
}

impl BatchState {
    pub(super) fn held(&self) -> Held {
        Held { requested_records: self.needs.keys.len(), changed_bytes: self.bytes() }
    }

    /// Returns the size of the changes and the notifications.
    pub(super) fn bytes(&self) -> usize {
        self.changes.bytes() + self.notifications.bytes()
    }
}

/// The number of keys that were live before a batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum KeyCount {
    #[default]
    Unknown,
    /// The owners could not count them quickly.
    Slow,
    Exact(usize),
}

/// The state of a key whose value may be cut short. It must never be written.
#[derive(Debug, Clone, Default)]
pub(super) struct PartialEntry {
    pub(super) entry: Entry,
    /// The number of bytes that are missing from the end of the value.
    pub(super) omitted_bytes: usize,
}

impl From<Entry> for PartialEntry {
    fn from(entry: Entry) -> Self {
        Self { entry, omitted_bytes: 0 }
    }
}

/// The state of the current transaction, which runs again after each miss. All runs get the same seed and the same
/// readings of the clock. Otherwise each run could need other keys, such as the pages of a collection with a new random ID.
#[derive(Debug, Default)]
pub(super) struct TransactionState {
    pub(super) earlier_runs: usize,
    /// The total duration of the earlier runs.
    pub(super) earlier_time: Duration,
    /// Whether this run only looks for the keys of a transaction whose turn has not come.
    pub(super) is_look_ahead: bool,
    readings: Vec<u64>,
    /// The number of readings that this run has used.
    readings_used: usize,
    /// The size of all writes of this run, including those that it has overwritten.
    written_bytes: u64,
    /// The size of the members that this run has added to sorted sets.
    sorted_bytes: usize,
}

impl TransactionState {
    /// Returns the state in which the transaction runs again, after a run that took `elapsed`.
    pub(super) fn for_next_run(self, elapsed: Duration) -> Self {
        let earlier_time = self.earlier_time + elapsed;
        Self {
            earlier_runs: self.earlier_runs + 1,
            earlier_time,
            readings_used: 0,
            written_bytes: 0,
            sorted_bytes: 0,
            ..self
        }
    }

    /// Checks whether the earlier runs have taken so long that the transaction should not start again in another batch,
    /// where its scripts would get their time limit again.
    pub(super) fn has_run_long(&self) -> bool {
        self.earlier_time >= limits::SCRIPT_BATCH_TIME
    }

    /// Returns the size that the changes of the batch may have. A sorted set stores each member in two leaves, and may
    /// repeat it in inner pages. Those copies may take the size of the limit once more.
    fn changed_bytes_max(&self) -> usize {
        let limit = Knob::TransactionSize.size(limits::ATOMIC_CHANGED_BYTES_MAX);
        limit + limit.min(self.sorted_bytes.saturating_mul(2))
    }
}

/// The data without which a batch cannot continue.
#[derive(Debug, Default)]
pub(super) struct Needs {
    /// The keys to load, in the order of their first use.
    pub(super) keys: Vec<Bytes>,
    /// The same keys as a set.
    requested: BTreeSet<Bytes>,
    /// Those of them for which the header is enough.
    pub(super) headers: BTreeSet<Bytes>,
    /// The guesses that were used for some of those keys.
    guesses: Entries,
    /// Further keys to load if there is room.
    ahead: BTreeSet<Bytes>,
    /// The number of keys to list, by prefix and cursor.
    pub(super) listings: BTreeMap<(Bytes, u64), usize>,
    /// Whether the register's changes must be stored as records.
    pub(super) flush: bool,
    /// Whether the keys must be counted.
    pub(super) key_count: bool,
}

impl Needs {
    /// Returns the number of distinct things that were missed.
    fn count(&self) -> usize {
        self.keys.len() + self.listings.len() + usize::from(self.flush) + usize::from(self.key_count)
    }

    fn request(&mut self, key: &[u8], is_header_enough: bool) {
        let key = Bytes::copy_from_slice(key);
        if !is_header_enough {
            self.headers.remove(&key);
        }
        if self.requested.insert(key.clone()) {
            if is_header_enough {
                self.headers.insert(key.clone());
            }
            self.keys.push(key);
        }
    }

    /// Returns the size of the largest record that is needed with its value, given the sizes of the stored records.
    pub(super) fn largest_record(&self, stored_bytes: &dyn Fn(&[u8]) -> usize) -> usize {
        self.keys.iter().filter(|key| !self.headers.contains(*key)).map(|key| stored_bytes(key)).max().unwrap_or(0)
    }

    /// Leaves out the bulk records that only later transactions need, for which the batch would rarely have room. The
    /// first `required` keys stay.
    pub(super) fn omit_later_bulk(&mut self, required: usize, stored_bytes: &dyn Fn(&[u8]) -> usize) {
        let mut later = self.keys.split_off(required);
        later.retain(|key| self.headers.contains(key) || stored_bytes(key) <= limits::ATOMIC_BULK_BYTES);
        self.keys.append(&mut later);
    }

    /// Returns the keys to load, followed by those that may be needed later.
    pub(super) fn take_keys(&mut self) -> Vec<Bytes> {
        let mut keys = std::mem::take(&mut self.keys);
        keys.extend(self.ahead.difference(&self.requested).cloned());
        keys
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    TooLarge,
    TooManyRewrites,
    TooManyCopies,
    TooManyNotifications,
    OutOfMemory,
    CorruptPage,
}

impl From<Failure> for ServeError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::TooLarge => Self::transaction_too_large(&format!(
                "change more than {} in an atomic namespace; split it",
                quantity::bytes(limits::ATOMIC_CHANGED_BYTES_MAX as u64)
            )),
            Failure::TooManyRewrites => Self::transaction_too_large(&format!(
                "write more than {} in total; a change to a string counts as a write of the \
                 whole string; split the transaction",
                quantity::bytes(limits::ATOMIC_WRITTEN_BYTES_MAX)
            )),
            Failure::TooManyCopies => Self::transaction_too_large(&format!(
                "return more than {} of members; request fewer",
                quantity::bytes(limits::ATOMIC_LOADED_BYTES_MAX as u64)
            )),
            Failure::TooManyNotifications => Self::transaction_too_large(&format!(
                "publish more than {} of messages and keyspace events; split it",
                quantity::bytes(limits::ATOMIC_PUBLISHED_BYTES_MAX as u64)
            )),
            Failure::OutOfMemory => Self::transaction_out_of_memory(),
            Failure::CorruptPage => {
                Self::Invalid("a page of the collection is missing or corrupt; delete the key".to_owned())
            }
        }
    }
}

/// The information that undoes one step of a transaction.
#[derive(Debug)]
enum Undo {
    /// A write of a key, with the batch's earlier change of that key.
    Write { key: Bytes, previous: Option<Entry> },
    /// A `FLUSHDB`, with the earlier [`RegisterHeader::flush_number`].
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

/// The keys and bytes that writes add to a namespace. Both may be negative.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Growth {
    keys: i64,
    bytes: i64,
}

impl Growth {
    fn of(writes: &[UndoRecord]) -> Self {
        writes.iter().fold(Self::default(), |sum, undo| sum.plus(undo.growth))
    }

    fn plus(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, bytes: self.bytes + other.bytes }
    }
}

impl Draft {
    pub(super) fn lock(&self) -> MutexGuard<'_, DraftState> {
        self.0.lock()
    }
}

impl DraftState {
    /// Creates the state of a sequencer that knows nothing but the register.
    pub(super) fn new(register: Register) -> Self {
        Self { is_usage_stale: !register.unapplied.is_empty(), register, ..Self::default() }
    }

    /// Starts a batch.
    pub(super) fn begin(&mut self, now_ms: u64, quota: Option<QuotaCheck>, records_reads: bool) {
        let header = self.register.header.clone();
        let reads = records_reads.then(Vec::new);
        self.batch = BatchState { now_ms, header, reads, ..BatchState::default() };
        self.set_quota(quota);
    }

    /// Sets the quota of the batch, with the usage from before the batch.
    pub(super) fn set_quota(&mut self, mut quota: Option<QuotaCheck>) {
        // The node counts the keys that a `FLUSHDB` has deleted until their records are gone.
        if let Some(quota) = &mut quota
            && self.register.header.flush_number().is_some()
        {
            quota.cap_usage(self.added_since_flush);
        }
        self.batch.quota = quota;
    }

    /// Checks whether the batch has changed the namespace.
    pub(super) fn is_changed(&self) -> bool {
        // A change that was undone has used up a number, which need not be stored.
        !self.batch.changes.is_empty() || self.batch.header.differs_from(&self.register.header)
    }

    /// Ends a batch whose register was chosen, and returns what is left of its state.
    pub(super) fn commit(&mut self) -> BatchState {
        debug_assert!(self.register.header.number <= self.batch.header.number, "the batch builds on this register");
        let is_changed = self.is_changed();
        let mut batch = std::mem::take(&mut self.batch);
        self.is_usage_stale |= batch.header.flush_number() < self.register.header.flush_number()
            || batch.undo.iter().any(|undo| undo.growth.keys < 0 || undo.growth.bytes < 0);
        self.track_flush(&mut batch);
        if is_changed {
            self.register.header = std::mem::take(&mut batch.header);
        }
        // An eviction frees a small collection at once.
        batch.orphans.retain(|root_key| batch.changes.get(root_key).is_none_or(|root| root.value.is_some()));
        self.register.unapplied.append(std::mem::take(&mut batch.changes));
        self.trim_cache();
        batch
    }

    /// Schedules the deletions that follow a `FLUSHDB` of the batch, and remembers the keys that were written since.
    fn track_flush(&mut self, batch: &mut BatchState) {
        let number = batch.header.flush_number();
        if number != self.register.header.flush_number() {
            self.since_flush = number.map(|_| Entries::default());
            self.added_since_flush = NamespaceUsage::default();
            batch.orphans.extend(number.map(|_| InternalKey::Register.key(&[])));
        } else if number.is_some() && batch.quota.is_some() {
            let growth = Growth::of(&batch.undo);
            let added = &mut self.added_since_flush;
            added.keys = added.keys.saturating_add_signed(growth.keys);
            added.bytes = added.bytes.saturating_add_signed(growth.bytes);
        }
        let Some(keys) = &mut self.since_flush else { return };
        for (key, entry) in batch.changes.iter().filter(|(key, _)| !internal_key::is_internal(key)) {
            if is_live(key, entry, &batch.header, 0) {
                keys.insert(Bytes::copy_from_slice(key), Entry { value: Some(Blob::default()), ..*entry });
            } else {
                keys.remove(key);
            }
        }
        if keys.bytes() > Knob::TransactionSize.size(FLUSHED_BYTES_MAX) {
            self.since_flush = None;
        }
    }

    fn trim_cache(&mut self) {
        if self.recent.bytes() > Knob::SequencerCache.size(CACHE_GENERATION_BYTES) {
            let recent = std::mem::take(&mut self.recent);
            self.older = if recent.bytes() > 2 * Knob::SequencerCache.size(CACHE_GENERATION_BYTES) {
                Entries::default()
            } else {
                recent
            };
        }
    }

    /// Frees the cache if the node could not spare its memory. Call this only between batches.
    pub(super) fn drop_cache_if_short(&mut self, headroom: &Headroom) {
        let bytes = self.recent.bytes() + self.older.bytes();
        if bytes > CACHE_GENERATION_BYTES / 8 && !headroom.fits(bytes, usize::MAX) {
            self.recent = Entries::default();
            self.older = Entries::default();
        }
    }

    /// Moves changes from the register to the cache, once a majority has stored them as records.
    pub(super) fn mark_applied(&mut self, applied: &[(Bytes, Entry)]) {
        for (key, entry) in applied {
            if self.register.unapplied.get(key).is_some_and(|latest| latest.version == entry.version) {
                self.register.unapplied.remove(key);
                self.cache(key, entry);
            }
        }
    }

    /// Caches a copy of a record, because its bytes may be slices of much larger messages.
    fn cache(&mut self, key: &[u8], entry: &Entry) {
        let value = entry.value.as_ref().map(|value| Blob::copy(value));
        self.older.remove(key);
        self.recent.insert(Bytes::copy_from_slice(key), Entry { value, ..*entry });
    }

    /// Adds a record that was read from the store. A record from before the namespace became atomic is written again,
    /// because another majority could return another state of it. Returns false if the batch has no room for that.
    pub(super) fn load(&mut self, key: Bytes, entry: Entry, is_inherited: bool) -> bool {
        debug_assert!(!is_inherited || entry.version == 0, "an inherited record has no change number");
        let size = register::size(&key, &entry);
        // A count needs the earlier state of a key that the batch has overwritten.
        let is_inherited = is_inherited && self.batch.changes.get(&key).is_none();
        if is_inherited && !self.batch.changes.is_empty() && self.batch.changes.bytes() + size > limits::VALUE_MAX {
            return false;
        }
        self.batch.loaded_bytes += size;
        self.cache(&key, &entry);
        if is_inherited {
            // The new number must not bring back a key that a `FLUSHDB` has deleted.
            let entry = if self.batch.header.has_flushed(&key, 0) { Entry::default() } else { entry };
            self.write(key, entry, Growth::default());
            self.batch.undo.clear();
        }
        true
    }

    /// Adds the header of a record that was read from the store. It is kept only for this batch.
    pub(super) fn load_header(&mut self, key: Bytes, header: PartialEntry) {
        debug_assert!(header.entry.version > 0, "an inherited record must be loaded as a whole");
        self.batch.loaded_bytes += register::size(&key, &header.entry);
        self.batch.headers.insert(key, header);
    }

    /// Adds the result of a scan.
    pub(super) fn load_listing(&mut self, locator: KeyLocator, keyspace: &Keyspace, prefix: Bytes, buckets: Buckets) {
        let batch = &mut self.batch;
        let bytes: usize = buckets.values().flatten().map(|key| register::size(key, &Entry::default())).sum();
        batch.loaded_bytes += bytes;
        // If the node lacks this memory, the transaction fails at the end of its next run.
        batch.memory.count_load(bytes, true);
        let listings = batch.listings.get_or_insert_with(|| {
            let mut listings = Listings::new(locator, keyspace.clone());
            for (key, _) in batch.changes.iter().filter(|(key, _)| !internal_key::is_internal(key)) {
                listings.note_write(key);
            }
            listings
        });
        listings.load(prefix, buckets);
    }

    /// Returns the state of a key without regard to its expiry, if it is in memory.
    pub(super) fn peek(&mut self, key: &[u8]) -> Option<&Entry> {
        if self.batch.changes.get(key).is_some() || self.register.unapplied.get(key).is_some() {
            return self.batch.changes.get(key).or_else(|| self.register.unapplied.get(key));
        }
        if let Some((key, entry)) = self.older.remove(key) {
            self.recent.insert(key, entry);
        }
        self.recent.get(key)
    }

    /// Returns the state of a key. A key that is not in memory appears to be absent, and counts as a miss.
    pub(super) fn entry(&mut self, key: &[u8]) -> Entry {
        self.find(key).unwrap_or_default()
    }

    /// Like [`Self::entry`], but the value may be cut short.
    pub(super) fn header(&mut self, key: &[u8]) -> Entry {
        self.find_header(key, false).unwrap_or_default().entry
    }

    /// Returns the probable state of a key that was missed.
    fn guess(&mut self, key: &[u8]) -> Entry {
        let BatchState { needs, guesser, transaction, header, now_ms, .. } = &mut self.batch;
        if let Some(earlier) = needs.guesses.get(key) {
            return earlier.clone();
        }
        let guess = guesser.as_mut().and_then(|guesser| guesser.guess(key, needs.guesses.bytes(), transaction));
        let Some(guess) = guess.filter(|guess| is_live(key, guess, header, *now_ms)) else { return Entry::default() };
        needs.guesses.insert(Bytes::copy_from_slice(key), guess.clone());
        guess
    }

    /// Returns the state of a key, or counts a miss.
    fn find(&mut self, key: &[u8]) -> Option<Entry> {
        let Some(entry) = self.peek(key).cloned() else {
            self.batch.needs.request(key, false);
            return None;
        };
        Some(self.unless_ended(key, entry))
    }

    /// Like [`Self::find`], but a large value may be cut short. With `needs_type`, such a value is always a string.
    fn find_header(&mut self, key: &[u8], needs_type: bool) -> Option<PartialEntry> {
        if let Some(entry) = self.peek(key).cloned() {
            return Some(self.unless_ended(key, entry).into());
        }
        let Some(PartialEntry { entry, omitted_bytes }) = self.batch.headers.get(key).cloned() else {
            self.batch.needs.request(key, true);
            return None;
        };
        let entry = self.unless_ended(key, entry);
        match &entry.value {
            None => Some(entry.into()),
            Some(prefix) if needs_type && !collections::is_plain_string(prefix) => {
                self.find(key).map(PartialEntry::from)
            }
            Some(_) => Some(PartialEntry { entry, omitted_bytes }),
        }
    }

    /// Returns the state of a key, or a tombstone if the key has expired or was flushed.
    fn unless_ended(&mut self, key: &[u8], entry: Entry) -> Entry {
        // As in an ordinary namespace, expiry is a write, so that a sequencer whose clock is behind cannot see the value
        // again. It is not undone, because even a failed transaction may reveal it. A key that an earlier batch has
        // flushed is deleted in the same way, so that its version does not change later.
        let is_expired = entry.expires_at.is_some_and(|at| at <= self.batch.now_ms || entry.value.is_none());
        if is_expired || entry.value.is_some() && self.register.header.has_flushed(key, entry.version) {
            self.note_orphan(&entry, None);
            let header = &self.batch.header;
            if is_expired
                && !internal_key::is_internal(key)
                && !header.has_flushed(key, entry.version)
                && header.restore().is_none()
            {
                self.batch.notifications.push_expiry(key);
            }
            let tombstone = self.stamped(Entry::default());
            self.batch.changes.insert(Bytes::copy_from_slice(key), tombstone.clone());
            return tombstone;
        }
        // A `FLUSHDB` of this batch can still be undone.
        if entry.value.is_some() && self.batch.header.has_flushed(key, entry.version) {
            return Entry { version: self.batch.header.flush_number().unwrap_or_default(), ..Entry::default() };
        }
        entry
    }

    fn note_read(&mut self, key: &[u8]) {
        if let Some(reads) = &mut self.batch.reads {
            reads.push(Bytes::copy_from_slice(key));
        }
    }

    /// Returns the state that a key had before this batch, if it is in memory.
    pub(super) fn committed(&self, key: &[u8]) -> Option<&Entry> {
        self.register.unapplied.get(key).or_else(|| self.recent.get(key)).or_else(|| self.older.get(key))
    }

    /// Returns one step of a scan, or counts a miss.
    fn scan(&mut self, prefix: &[u8], cursor: u64, count: usize) -> Option<KeyPage> {
        if let Some(keys) = self.keys_since_flush(prefix) {
            return Some(KeyPage { keys, next: 0 });
        }
        let BatchState { listings, changes, needs, header, now_ms, .. } = &mut self.batch;
        let is_live = |key: &[u8]| changes.get(key).is_some_and(|entry| is_live(key, entry, header, *now_ms));
        if let Some(page) = listings.as_ref().and_then(|it| it.scan(prefix, cursor, count, changes, &is_live)) {
            return Some(page);
        }
        // Each load doubles the listing, so a script that completes a scan in small steps runs only a few times.
        let count = count.max(listings.as_ref().map_or(0, |listings| listings.loaded(prefix)));
        let wanted = needs.listings.entry((Bytes::copy_from_slice(prefix), cursor)).or_default();
        *wanted = count.max(*wanted);
        None
    }

    /// Returns the live keys with a prefix, if a `FLUSHDB` has deleted all keys that are not in memory.
    fn keys_since_flush(&self, prefix: &[u8]) -> Option<Vec<Bytes>> {
        let BatchState { changes, header, now_ms, .. } = &self.batch;
        let is_in_this_batch = header.flush_number()? > self.register.header.number;
        let earlier = if is_in_this_batch { None } else { Some(self.since_flush.as_ref()?) };
        let unchanged = earlier.into_iter().flat_map(Entries::iter).filter(|(key, _)| changes.get(key).is_none());
        let written = unchanged.chain(changes.iter().filter(|(key, _)| !internal_key::is_internal(key)));
        let live = written.filter(|(key, entry)| key.starts_with(prefix) && is_live(key, entry, header, *now_ms));
        Some(live.map(|(key, _)| key.clone()).collect())
    }

    /// Like [`Self::keys_since_flush`] for all keys, unless they take more than about `bytes_max`.
    pub(super) fn few_keys_since_flush(&self, bytes_max: usize) -> Option<Vec<Bytes>> {
        if self.since_flush.as_ref()?.bytes() > bytes_max {
            return None;
        }
        self.keys_since_flush(b"").filter(|keys| keys.iter().map(Bytes::len).sum::<usize>() <= bytes_max)
    }

    /// Returns the number of live keys, which is the owners' count with the changes of this batch on top. This may count
    /// as a miss. Returns `None` if the keys must be listed instead.
    fn count_keys(&mut self, may_give_up: bool) -> Option<usize> {
        if self.batch.header.flush_number().is_some() {
            // The owners still count the deleted keys. If the keys written since are unknown, the caller lists all
            // records, which is slow but exact. A count in the register would need the previous state of every
            // written key.
            return self.keys_since_flush(b"").map(|keys| keys.len());
        }
        let mut count = 0;
        match self.batch.key_count {
            KeyCount::Exact(stored) => count = stored,
            KeyCount::Slow if may_give_up => return None,
            KeyCount::Unknown | KeyCount::Slow => self.batch.needs.key_count = true,
        }

        let now_ms = self.batch.now_ms;
        let is_counted = |entry: &Entry| entry.value.is_some() && entry.expires_at.is_none_or(|at| now_ms < at);
        let mut replaced = 0;
        let mut missing = Vec::new();
        for (key, entry) in self.batch.changes.iter().filter(|(key, _)| !internal_key::is_internal(key)) {
            count += usize::from(is_counted(entry));
            match self.committed(key).or_else(|| self.batch.headers.get(key).map(|header| &header.entry)) {
                Some(old) => replaced += usize::from(is_counted(old)),
                None => missing.push(key.clone()),
            }
        }
        for key in missing {
            self.batch.needs.request(&key, true);
        }
        Some(count.saturating_sub(replaced))
    }

    /// Checks whether a key with this prefix exists. This may count as a miss.
    pub(super) fn has_keys(&mut self, prefix: &[u8]) -> bool {
        let mut cursor = 0;
        loop {
            let page = self.scan(prefix, cursor, 1).unwrap_or_default();
            cursor = page.next;
            if !page.keys.is_empty() || cursor == 0 {
                return !page.keys.is_empty();
            }
        }
    }

    /// Deletes all keys by adding a lease, or counts a miss. Returns false if the caller must delete each key instead,
    /// because there are only a few.
    fn delete_all(&mut self) -> bool {
        let previous = self.batch.header.flush_number();
        if previous.is_none() {
            let keys_max = Knob::ListingSize.size(FLUSHED_KEYS_MAX);
            let Some(page) = self.scan(b"", 0, keys_max + 1) else { return true };
            let bytes: usize = page.keys.iter().map(|key| register::size(key, &Entry::default())).sum();
            if page.next == 0 && page.keys.len() <= keys_max && bytes <= Knob::TransactionSize.size(FLUSHED_BYTES_MAX) {
                return false;
            }
        }

        // A snapshot that follows the previous lease needs that lease's number to omit its keys.
        if let Some(previous) = previous {
            self.batch.header.snapshots.retain(|snapshot| snapshot.number < previous);
        }
        let number = self.next_number();
        self.set_flush_number(Some(number));
        self.push_undo(Undo::Flush { previous }, Growth::default());
        true
    }

    /// Deletes the record of a key, unless the key has been written since a `FLUSHDB` of an earlier batch. This may count
    /// as a miss.
    pub(super) fn delete_flushed(&mut self, key: &Bytes) {
        let header = self.batch.headers.get(key).map(|header| &header.entry);
        let Some(old) = self.committed(key).or(header).cloned() else { return self.batch.needs.request(key, true) };
        // A read in this batch may have deleted the key already, but that change is discarded if the owners are full.
        let is_rewritten = self.batch.changes.get(key).is_some_and(|entry| entry.value.is_some());
        if old.value.is_some() && self.register.header.has_flushed(key, old.version) && !is_rewritten {
            self.note_orphan(&old, None);
            self.write(key.clone(), Entry::default(), Growth::default());
        }
    }

    fn set_flush_number(&mut self, number: Option<u64>) {
        let leases = &mut self.batch.header.leases;
        leases.retain(|lease| lease.state != LeaseState::Flushing);
        if let Some(number) = number {
            // Undoing a `FLUSHDB` must restore an equal header.
            let index = leases.partition_point(|lease| lease.number < number);
            leases.insert(index, Lease { number, active_ms: 0, state: LeaseState::Flushing });
        }
    }

    /// Counts a miss unless all earlier changes are stored as records.
    pub(super) fn require_flush(&mut self) {
        self.batch.needs.flush |= !self.register.unapplied.is_empty();
    }

    /// Writes a key and returns its new version.
    pub(super) fn put(&mut self, key: Bytes, value: Option<LiveValue>, request: Option<RequestId>) -> u64 {
        let (value, expires_at) = value.map_or((None, None), |live| (Some(Blob(live.value)), live.expires_at));
        let kind = InternalKey::of(&key);
        let mut growth = Growth::default();
        if kind.is_none_or(InternalKey::is_user_data) {
            // A page is new unless the command has read it.
            let is_needed = self.quota().is_some()
                || self.batch.notifications.needs_old_state() && self.batch.header.restore().is_none();
            let old = if kind.is_none() && (is_needed || self.batch.headers.contains_key(&key)) {
                self.find_header(&key, false)
            } else {
                self.peek(&key).cloned().map(PartialEntry::from)
            };
            let PartialEntry { entry: old, omitted_bytes } = old.unwrap_or_default();
            let size =
                |value: &Option<Blob>| value.as_ref().map_or(0, |value| (key.len() + value.len()).cast_signed() as i64);
            growth.bytes = size(&value) - size(&old.value) - omitted_bytes.cast_signed() as i64;
            if kind.is_none() {
                growth.keys = i64::from(value.is_some()) - i64::from(old.value.is_some());
                self.note_orphan(&old, value.as_ref());
                if growth.keys > 0 {
                    self.notify(EventFlag::New, "new", &key);
                }
                // The stored pages of a collection count for as long as a key refers to them.
                if let Some(quota) = self.quota() {
                    let pages = |value: &Option<Blob>| value.as_ref().map_or(0, |value| quota.referenced_bytes(value));
                    growth.bytes += pages(&value).cast_signed() - pages(&old.value).cast_signed();
                }
            }
        }

        let version = self.write(key, Entry { value, expires_at, request, ..Entry::default() }, growth);
        if self.batch.changes.bytes() > self.batch.transaction.changed_bytes_max() {
            self.batch.failure.get_or_insert(Failure::TooLarge);
        }
        if self.batch.transaction.written_bytes > limits::ATOMIC_WRITTEN_BYTES_MAX {
            self.batch.failure.get_or_insert(Failure::TooManyRewrites);
        }
        version
    }

    fn write(&mut self, key: Bytes, entry: Entry, growth: Growth) -> u64 {
        let entry = self.stamped(entry);
        let version = entry.version;
        self.batch.transaction.written_bytes += register::size(&key, &entry) as u64;
        if let Some(listings) = self.batch.listings.as_mut().filter(|_| !internal_key::is_internal(&key)) {
            listings.note_write(&key);
        }
        let previous = self.batch.changes.insert(key.clone(), entry);
        self.push_undo(Undo::Write { key, previous }, growth);
        version
    }

    /// Adds a keyspace event, unless its class is turned off. A restore causes no events.
    pub(super) fn notify(&mut self, class: EventFlag, name: &'static str, key: &[u8]) {
        if let Some(notification) = self.batch.notifications.event(class, name, key)
            && self.batch.header.restore().is_none()
        {
            self.announce(notification, false);
        }
    }

    /// Adds a notification to the batch. Like a write, it can be undone, and makes the batch record the outcome of its
    /// bundle.
    fn announce(&mut self, notification: Notification, is_counted: bool) {
        if self.batch.notifications.bytes() + notification.size() > limits::ATOMIC_PUBLISHED_BYTES_MAX {
            self.batch.failure.get_or_insert(Failure::TooManyNotifications);
            return;
        }
        self.push_undo(Undo::Notification { earlier: self.batch.notifications.len() }, Growth::default());
        self.batch.notifications.push(notification, is_counted);
    }

    fn push_undo(&mut self, undo: Undo, growth: Growth) {
        let kept_bytes = self.kept_before(self.savepoint()) + undo.kept_bytes();
        self.batch.undo.push(UndoRecord { undo, growth, kept_bytes });
    }

    fn kept_before(&self, savepoint: usize) -> usize {
        self.batch.undo[..savepoint].last().map_or(0, |undo| undo.kept_bytes)
    }

    /// Assigns the next number to a change.
    fn stamped(&mut self, entry: Entry) -> Entry {
        let now = Stamp::at(self.batch.now_ms);
        let number = self.next_number();
        // One clock that was far ahead must not keep all later tombstones from being collected.
        let is_plausible = Stamp(number).wall_ms() <= now.wall_ms().saturating_add(STAMP_LEAD_MAX_MS);
        Entry { version: number, stamp: if is_plausible { Stamp(number) } else { now }, ..entry }
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.batch.header.number = Stamp::at(self.batch.now_ms).0.max(self.batch.header.number + 1);
        self.batch.header.number
    }

    /// Remembers the collection that `old` refers to, unless the key's new value still does.
    fn note_orphan(&mut self, old: &Entry, new: Option<&Blob>) {
        let root_key = |value: &Blob| collections::Header::decode(value).map(collections::Header::root_key);
        let old = old.value.as_ref().and_then(root_key).filter(|old| new.and_then(root_key).as_ref() != Some(old));
        self.batch.orphans.extend(old);
    }

    /// Returns the number of distinct misses since the last load.
    pub(super) fn misses(&self) -> usize {
        self.batch.needs.count()
    }

    pub(super) fn savepoint(&self) -> usize {
        self.batch.undo.len()
    }

    pub(super) fn roll_back(&mut self, savepoint: usize) {
        let mut kept_notifications = self.batch.notifications.len();
        for record in self.batch.undo.split_off(savepoint).into_iter().rev() {
            match record.undo {
                Undo::Write { key, previous: Some(previous) } => drop(self.batch.changes.insert(key, previous)),
                Undo::Write { key, previous: None } => drop(self.batch.changes.remove(&key)),
                Undo::Flush { previous } => self.set_flush_number(previous),
                Undo::Notification { earlier } => kept_notifications = earlier,
            }
        }
        self.batch.notifications.roll_back(kept_notifications);
    }

    /// Invalidates all later savepoints. If the undo log has grown large, keeps only the first entry of each key after
    /// this savepoint, which is all that a rollback to it needs.
    pub(super) fn release_after(&mut self, savepoint: usize) {
        if self.kept_before(self.savepoint()) - self.kept_before(savepoint) <= OVERWRITTEN_BYTES_MAX {
            return;
        }
        let mut indices: BTreeMap<Bytes, usize> = BTreeMap::new();
        for UndoRecord { undo, growth, .. } in self.batch.undo.split_off(savepoint) {
            let end = self.batch.undo.len();
            let index = undo.key().map_or(end, |key| *indices.entry(key.clone()).or_insert(end));
            match self.batch.undo.get_mut(index) {
                Some(first) => first.growth = first.growth.plus(growth),
                None => self.push_undo(undo, growth),
            }
        }
    }

    /// Iterates over the keys that were written since a savepoint.
    pub(super) fn written_since(&self, savepoint: usize) -> impl Iterator<Item = &Bytes> {
        self.batch.undo[savepoint..].iter().filter_map(|record| record.undo.key())
    }

    /// Iterates over the writes since a savepoint, each with its key and the number of bytes that it adds.
    pub(super) fn added_since(&self, savepoint: usize) -> impl Iterator<Item = (&Bytes, i64)> {
        self.batch.undo[savepoint..].iter().filter_map(|record| Some((record.undo.key()?, record.growth.bytes)))
    }

    /// Checks whether the writes since a savepoint may add keys or bytes.
    pub(super) fn grows_since(&self, savepoint: usize) -> bool {
        let growth = Growth::of(&self.batch.undo[savepoint..]);
        growth.keys > 0 || growth.bytes > 0
    }

    /// Stops counting the writes since a savepoint as growth. If they free space, it remains available to later writes.
    fn exempt_from_limits(&mut self, savepoint: usize) {
        let writes = &mut self.batch.undo[savepoint..];
        let total = Growth::of(writes);
        if let Some(last) = writes.last_mut() {
            last.growth = last.growth.plus(Growth { keys: -total.keys.max(0), bytes: -total.bytes.max(0) });
        }
    }

    /// Returns the quota that applies to writes. A restore is exempt, and no client can write while it lasts. So is the
    /// rest of a batch with a `FLUSHDB`, because the batch's usage includes the deleted keys.
    fn quota(&self) -> Option<&QuotaCheck> {
        let header = &self.batch.header;
        let has_flushed = header.flush_number() > self.register.header.flush_number();
        self.batch.quota.as_ref().filter(|_| header.restore().is_none() && !has_flushed)
    }

    /// Checks that the namespace has room for the writes since a savepoint.
    pub(super) fn check_quota(&self, savepoint: usize) -> Result<(), ServeError> {
        let Some(quota) = self.quota() else { return Ok(()) };
        let own = Growth::of(&self.batch.undo[savepoint..]);
        let earlier = Growth::of(&self.batch.undo[..savepoint]);
        // The node's counts do not include the earlier transactions of this batch.
        let total = |own: i64, earlier: i64| if own > 0 { u64::try_from(own + earlier).unwrap_or(0) } else { 0 };
        quota.admit_growth(total(own.keys, earlier.keys), total(own.bytes, earlier.bytes))
    }
}

fn is_live(key: &[u8], entry: &Entry, header: &RegisterHeader, now_ms: u64) -> bool {
    entry.value.is_some() && entry.expires_at.is_none_or(|at| now_ms < at) && !header.has_flushed(key, entry.version)
}

impl PageSource for Draft {
    fn page(&self, key: &[u8]) -> Option<Bytes> {
        let mut state = self.lock();
        state.find(key).unwrap_or_else(|| state.guess(key)).value.map(|page| page.0)
    }

    fn report_unusable_page(&self) {
        // After a miss, the transaction runs again anyway.
        let batch = &mut self.lock().batch;
        if batch.needs.keys.is_empty() {
            batch.failure.get_or_insert(Failure::CorruptPage);
        }
    }

    fn reserve(&self, bytes: usize) -> bool {
        let batch = &mut self.lock().batch;
        let held = batch.held();
        let fits = batch.memory.reserve_for_command(held, bytes);
        if !fits {
            batch.failure.get_or_insert(Failure::OutOfMemory);
        }
        fits
    }

    fn reserve_copy(&self, bytes: usize) -> bool {
        let mut state = self.lock();
        if !state.batch.memory.count_copy(bytes) {
            state.batch.failure.get_or_insert(Failure::TooManyCopies);
            return false;
        }
        drop(state);
        self.reserve(bytes)
    }

    fn is_reading_ahead(&self) -> bool {
        self.lock().batch.transaction.earlier_runs >= RUNS_BEFORE_READ_AHEAD
    }

    fn read_ahead(&self, key: &[u8]) {
        let mut state = self.lock();
        if state.peek(key).is_none() && !state.batch.headers.contains_key(key) {
            state.batch.needs.ahead.insert(Bytes::copy_from_slice(key));
        }
    }

    fn schedule_cleanup(&self, root_key: &Bytes) {
        self.lock().batch.orphans.insert(root_key.clone());
    }

    fn expect_sorted_members(&self, bytes: usize) {
        self.lock().batch.transaction.sorted_bytes += bytes;
    }
}

impl Store for Draft {
    fn get(&self, key: &[u8]) -> Option<LiveValue> {
        let mut state = self.lock();
        state.note_read(key);
        let Entry { value, expires_at, .. } = state.find(key).unwrap_or_else(|| state.guess(key));
        Some(LiveValue { value: value?.0, expires_at })
    }

    fn get_header(&self, key: &[u8], needs_type: bool) -> Option<PartialValue> {
        let mut state = self.lock();
        state.note_read(key);
        let PartialEntry { entry, omitted_bytes } =
            state.find_header(key, needs_type).unwrap_or_else(|| state.guess(key).into());
        Some(PartialValue { live: LiveValue { value: entry.value?.0, expires_at: entry.expires_at }, omitted_bytes })
    }

    fn version(&self, key: &[u8]) -> u64 {
        self.lock().header(key).version
    }

    fn put(&self, key: Bytes, value: Option<LiveValue>) {
        self.lock().put(key, value, None);
    }

    fn scan(&self, prefix: &[u8], cursor: u64, count: usize) -> KeyPage {
        self.lock().scan(prefix, cursor, count).unwrap_or_default()
    }

    fn count(&self, may_give_up: bool) -> Option<usize> {
        self.lock().count_keys(may_give_up)
    }

    fn delete_all(&self) -> bool {
        self.lock().delete_all()
    }

    fn publish(&self, message: &Message, is_counted: bool) -> bool {
        let mut state = self.lock();
        if state.batch.notifications.accepts_messages {
            // The parts may be slices of a much larger bundle, which the log of messages must not keep in memory.
            let copy =
                Message { channel: Blob::copy(&message.channel), payload: Blob::copy(&message.payload), ..*message };
            state.announce(Notification::Message(copy), is_counted);
        }
        state.batch.notifications.accepts_messages
    }

    fn event_flags(&self) -> EventFlags {
        self.lock().batch.notifications.event_flags
    }

    fn notify(&self, class: EventFlag, name: &'static str, key: &[u8]) {
        self.lock().notify(class, name, key);
    }

    fn misses(&self) -> usize {
        self.lock().misses()
    }

    fn script_timeout(&self, limit: Duration) -> Duration {
        let transaction = &self.lock().batch.transaction;
        if transaction.is_look_ahead {
            return limit.min(limits::SCRIPT_BATCH_TIME);
        }
        limit.saturating_sub(transaction.earlier_time)
    }

    fn has_failed(&self) -> bool {
        self.lock().batch.failure.is_some()
    }

    fn savepoint(&self) -> usize {
        self.lock().savepoint()
    }

    fn roll_back(&self, savepoint: usize) {
        self.lock().roll_back(savepoint);
    }

    fn begin_command(&self, is_removal: bool) {
        self.lock().batch.memory.begin_command(is_removal);
    }

    fn exempt_from_limits(&self, savepoint: usize) {
        self.lock().exempt_from_limits(savepoint);
    }

    fn release_after(&self, savepoint: usize) {
        self.lock().release_after(savepoint);
    }

    fn next_reading(&self, clock: &dyn Fn() -> u64) -> u64 {
        let state = &mut self.lock().batch.transaction;
        if state.readings_used == state.readings.len() {
            state.readings.push(clock());
        }
        state.readings_used += 1;
        state.readings[state.readings_used - 1]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_stays_in_register_until_its_version_is_stored() {
        let mut state = DraftState::default();
        let mut changes = Vec::new();
        // The clock goes back between the two batches.
        for now_ms in [2_000, 1_000] {
            state.begin(now_ms, None, false);
            state.put("k".into(), Some(LiveValue { value: "v".into(), expires_at: None }), None);
            state.commit();
            changes.push((Bytes::from("k"), state.entry(b"k")));
        }
        assert!(changes[0].1.version < changes[1].1.version);

        state.mark_applied(&changes[..1]);
        assert!(!state.register.unapplied.is_empty());
        state.mark_applied(&changes[1..]);
        assert!(state.register.unapplied.is_empty());
        assert_eq!(state.entry(b"k"), changes[1].1);
    }

    #[test]
    fn only_exempt_writes_add_no_data() {
        let draft = Draft::default();
        let put = |key: &'static str| draft.put(key.into(), Some(LiveValue { value: "v".into(), expires_at: None }));
        put("before");
        put("exempt");
        draft.exempt_from_limits(1);
        assert!(draft.lock().grows_since(0));
        assert!(!draft.lock().grows_since(1));
        put("after");
        assert!(draft.lock().grows_since(1));
    }

    #[test]
    fn all_runs_share_one_time_limit() {
        let limit = Duration::from_secs(2);
        let draft = Draft::default();
        for expected in [limit / 2, Duration::ZERO, Duration::ZERO] {
            let state = std::mem::take(&mut draft.lock().batch.transaction);
            draft.lock().batch.transaction = state.for_next_run(limit / 2);
            assert_eq!(draft.script_timeout(limit), expected);
        }
    }

    #[test]
    fn expiry_survives_rollback() {
        let mut state = DraftState::default();
        state.begin(1_000, None, false);
        state.batch.notifications.event_flags = EventFlags::parse(b"EA").unwrap();
        let entry = Entry { version: 1, value: Some(Blob::copy(b"v")), expires_at: Some(1_000), ..Entry::default() };
        state.load("k".into(), entry, false);
        state.notify(EventFlag::Generic, "del", b"other");
        assert_eq!(state.entry(b"k").value, None);
        state.roll_back(0);
        let (notifications, _) = std::mem::take(&mut state.batch.notifications).into_parts();
        assert!(matches!(&notifications[..], [Notification::Event(event)] if event.name == "expired"));
        state.commit();

        state.begin(999, None, false);
        assert_eq!(state.entry(b"k").value, None);
        assert_eq!(state.misses(), 0);
    }

    #[test]
    fn flush_of_many_keys_can_be_undone() {
        let mut state = DraftState::default();
        let put = |state: &mut DraftState, key: &'static str| {
            state.put(key.into(), Some(LiveValue { value: "v".into(), expires_at: None }), None)
        };
        state.begin(1_000, None, false);
        let number = state.next_number();
        state.set_flush_number(Some(number));
        put(&mut state, "old");
        state.commit();

        state.begin(2_000, None, false);
        assert!(state.delete_all());
        put(&mut state, "new");
        assert_eq!(state.entry(b"old").value, None);
        assert_eq!(state.scan(b"", 0, 10).unwrap().keys, ["new"]);
        state.roll_back(0);
        assert!(state.entry(b"old").value.is_some() && !state.is_changed());
    }

    #[test]
    fn flush_deletes_keys_from_before_the_conversion() {
        let mut state = DraftState::default();
        state.set_flush_number(Some(1));
        state.load("k".into(), Entry { value: Some(Blob::copy(b"v")), ..Entry::default() }, true);
        assert_eq!(state.batch.changes.get(b"k").unwrap().value, None);
    }

    #[test]
    fn overwritten_values_are_freed_and_rollback_still_works() {
        let mut state = DraftState::default();
        let put = |state: &mut DraftState, value: &Bytes| {
            state.put("k".into(), Some(LiveValue { value: value.clone(), expires_at: None }), None)
        };
        put(&mut state, &"before".into());
        let (savepoint, large) = (state.savepoint(), Bytes::from(vec![0; 1 << 20]));
        for _ in 0..2_000 {
            put(&mut state, &large);
            state.release_after(savepoint);
            assert!(state.batch.undo.len() <= 2 + (OVERWRITTEN_BYTES_MAX >> 20));
        }
        assert_eq!(Growth::of(&state.batch.undo[savepoint..]), Growth { keys: 0, bytes: (1 << 20) - 6 });
        assert_eq!(state.batch.failure, None);

        for _ in 0..48 {
            put(&mut state, &large);
        }
        assert_eq!(state.batch.failure, Some(Failure::TooManyRewrites));
        state.roll_back(savepoint);
        assert_eq!(state.entry(b"k").value.unwrap().0, "before");
    }
}
