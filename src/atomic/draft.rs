//! The keys of an atomic namespace as its sequencer knows them, with the changes of the current batch on top.
//!
//! A key is looked up in the changes of the batch, then in the register, and then among the cached records. The cache
//! is valid for as long as no other sequencer changes the register, which the end of every batch verifies. A key that is
//! in none of them is a miss: the sequencer loads it, and the transaction runs again.
//!
//! [`DraftState`] combines these layers, and commands use it through a [`Draft`]. This performs no I/O.

mod batch_state;
mod cache;
mod entry;
mod failure;
mod growth;
mod needs;
mod since_flush;
mod store;
#[cfg(test)]
mod tests;
mod transaction;
mod undo;
mod unrecorded;

use bytes::Bytes;
use dynamomini_collections as collections;
use dynamomini_common::headroom::Headroom;
use dynamomini_common::knobs::Knob;
use dynamomini_model::event_flags::EventFlag;
use dynamomini_model::internal_key;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::version::RequestId;
use dynamomini_replica::quota::QuotaCheck;
use dynamomini_wire::atomic::Entry;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::{KeyPage, LiveValue};
use dynamomini_wire::error::ServeError;

use self::batch_state::BatchState;
pub(crate) use self::batch_state::KeyCount;
use self::cache::RecordCache;
pub(crate) use self::entry::PartialEntry;
use self::entry::is_live;
pub(crate) use self::failure::Failure;
use self::growth::Growth;
pub(crate) use self::needs::{Guesser, Needs};
use self::since_flush::SinceFlush;
pub(crate) use self::store::Draft;
pub(crate) use self::transaction::TransactionState;
use self::unrecorded::Unrecorded;
pub(crate) use self::unrecorded::UnrecordedBundle;
use crate::register::{Entries, Register};
use crate::{limits, register};

/// The number and the size of the keys up to which `FLUSHDB` deletes their records itself.
const FLUSHED_KEYS_MAX: usize = 2_000;
const FLUSHED_BYTES_MAX: usize = 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct DraftState {
    /// The latest chosen register that the sequencer knows.
    pub(super) register: Register,
    cache: RecordCache,
    since_flush: SinceFlush,
    pub(super) unrecorded: Unrecorded,
    /// Whether the node's count may still include data that a chosen batch has removed.
    pub(super) is_usage_stale: bool,
    pub(super) batch: BatchState,
}

impl DraftState {
    /// Creates the state of a sequencer that knows nothing but the register.
    pub(super) fn new(register: Register) -> Self {
        Self { is_usage_stale: !register.unapplied.is_empty(), register, ..Self::default() }
    }

    /// Starts a batch.
    pub(super) fn begin(&mut self, now_ms: u64, quota: Option<QuotaCheck>, records_reads: bool) {
        self.batch = BatchState::new(now_ms, self.register.header.clone(), records_reads);
        self.set_quota(quota);
    }

    /// Sets the quota of the batch, with the usage from before the batch.
    pub(super) fn set_quota(&mut self, mut quota: Option<QuotaCheck>) {
        // The node counts the keys that a `FLUSHDB` has deleted until their records are gone.
        if let Some(quota) = &mut quota
            && self.register.header.flush_number().is_some()
        {
            quota.cap_usage(self.since_flush.usage());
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
        self.is_usage_stale |=
            batch.header.flush_number() < self.register.header.flush_number() || batch.undo.has_freed_data();
        self.track_flush(&mut batch);
        if is_changed {
            self.register.header = std::mem::take(&mut batch.header);
        }
        // An eviction frees a small collection at once.
        batch.orphans.retain(|root_key| batch.changes.get(root_key).is_none_or(|root| root.value.is_some()));
        self.register.unapplied.append(std::mem::take(&mut batch.changes));
        self.cache.trim();
        batch
    }

    /// Schedules the deletions that follow a `FLUSHDB` of the batch, and remembers the keys that were written since.
    fn track_flush(&mut self, batch: &mut BatchState) {
        let number = batch.header.flush_number();
        if number != self.register.header.flush_number() {
            self.since_flush = SinceFlush::default();
            if number.is_some() {
                self.since_flush = SinceFlush::empty();
                batch.orphans.insert(InternalKey::Register.key(&[]));
            }
        } else if number.is_some() && batch.quota.is_some() {
            self.since_flush.add_usage(batch.undo.growth_since(0));
        }
        self.since_flush.add_changes(&batch.changes, &batch.header);
    }

    /// Frees the cache if the node could not spare its memory. Call this only between batches.
    pub(super) fn drop_cache_if_short(&mut self, headroom: &Headroom) {
        self.cache.clear_if_short(headroom);
    }

    /// Moves changes from the register to the cache, once a majority has stored them as records.
    pub(super) fn mark_applied(&mut self, applied: &[(Bytes, Entry)]) {
        for (key, entry) in applied {
            if self.register.unapplied.get(key).is_some_and(|latest| latest.version == entry.version) {
                self.register.unapplied.remove(key);
                self.cache.insert(key, entry);
            }
        }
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
        self.cache.insert(&key, &entry);
        if is_inherited {
            // The new number must not bring back a key that a `FLUSHDB` has deleted.
            let entry = if self.batch.header.has_flushed(&key, 0) { Entry::default() } else { entry };
            self.batch.write(key, entry, Growth::default());
            self.batch.undo.clear();
        }
        true
    }

    /// Returns the state of a key without regard to its expiry, if it is in memory.
    pub(super) fn peek(&mut self, key: &[u8]) -> Option<&Entry> {
        if self.batch.changes.get(key).is_some() || self.register.unapplied.get(key).is_some() {
            return self.batch.changes.get(key).or_else(|| self.register.unapplied.get(key));
        }
        self.cache.touch(key)
    }

    /// Returns the state of a key. A key that is not in memory appears to be absent, and counts as a miss.
    pub(super) fn entry(&mut self, key: &[u8]) -> Entry {
        self.find(key).unwrap_or_default()
    }

    /// Like [`Self::entry`], but the value may be cut short.
    pub(super) fn header(&mut self, key: &[u8]) -> Entry {
        self.find_header(key, false).unwrap_or_default().entry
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
            self.batch.note_orphan(&entry, None);
            let header = &self.batch.header;
            if is_expired
                && !internal_key::is_internal(key)
                && !header.has_flushed(key, entry.version)
                && header.restore().is_none()
            {
                self.batch.notifications.push_expiry(key);
            }
            return self.batch.delete_permanently(key);
        }
        // A `FLUSHDB` of this batch can still be undone.
        if entry.value.is_some() && self.batch.header.has_flushed(key, entry.version) {
            return Entry { version: self.batch.header.flush_number().unwrap_or_default(), ..Entry::default() };
        }
        entry
    }

    /// Returns the state that a key had before this batch, if it is in memory.
    pub(super) fn committed(&self, key: &[u8]) -> Option<&Entry> {
        self.register.unapplied.get(key).or_else(|| self.cache.get(key))
    }

    /// Returns one step of a scan, or counts a miss.
    fn scan(&mut self, prefix: &[u8], cursor: u64, count: usize) -> Option<KeyPage> {
        if let Some(keys) = self.keys_since_flush(prefix) {
            return Some(KeyPage { keys, next: 0 });
        }
        self.batch.scan_listing(prefix, cursor, count)
    }

    /// Returns the live keys with a prefix, if a `FLUSHDB` has deleted all keys that are not in memory.
    fn keys_since_flush(&self, prefix: &[u8]) -> Option<Vec<Bytes>> {
        let BatchState { changes, header, now_ms, .. } = &self.batch;
        let is_in_this_batch = header.flush_number()? > self.register.header.number;
        let earlier = if is_in_this_batch { None } else { Some(self.since_flush.keys()?) };
        let unchanged = earlier.into_iter().flat_map(Entries::iter).filter(|(key, _)| changes.get(key).is_none());
        let written = unchanged.chain(changes.iter().filter(|(key, _)| !internal_key::is_internal(key)));
        let live = written.filter(|(key, entry)| key.starts_with(prefix) && is_live(key, entry, header, *now_ms));
        Some(live.map(|(key, _)| key.clone()).collect())
    }

    /// Like [`Self::keys_since_flush`] for all keys, unless they take more than about `bytes_max`.
    pub(super) fn few_keys_since_flush(&self, bytes_max: usize) -> Option<Vec<Bytes>> {
        if self.since_flush.keys()?.bytes() > bytes_max {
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
        if self.batch.header.flush_number().is_none() {
            let keys_max = Knob::ListingSize.size(FLUSHED_KEYS_MAX);
            let Some(page) = self.scan(b"", 0, keys_max + 1) else { return true };
            let bytes: usize = page.keys.iter().map(|key| register::size(key, &Entry::default())).sum();
            if page.next == 0 && page.keys.len() <= keys_max && bytes <= Knob::TransactionSize.size(FLUSHED_BYTES_MAX) {
                return false;
            }
        }
        self.batch.add_flush_lease();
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
            self.batch.note_orphan(&old, None);
            self.batch.write(key.clone(), Entry::default(), Growth::default());
        }
    }

    /// Counts a miss unless all earlier changes are stored as records.
    pub(super) fn require_flush(&mut self) {
        self.batch.needs.flush |= !self.register.unapplied.is_empty();
    }

    /// Writes a key and returns its new version.
    pub(super) fn put(&mut self, key: Bytes, value: Option<LiveValue>, request: Option<RequestId>) -> u64 {
        let (value, expires_at) = value.map_or((None, None), |live| (Some(Blob(live.value)), live.expires_at));
        let growth = match InternalKey::of(&key) {
            None => {
                let old = self.replaced_state(&key);
                let growth = Growth::of_key(&key, &old, value.as_ref(), self.quota());
                self.batch.note_orphan(&old.entry, value.as_ref());
                if growth.keys > 0 {
                    self.batch.notify(EventFlag::New, "new", &key);
                }
                growth
            }
            Some(kind) if kind.is_user_data() => {
                // A page is new unless the command has read it.
                let old = self.peek(&key).cloned().unwrap_or_default();
                Growth::of_page(&key, &old.into(), value.as_ref())
            }
            Some(_) => Growth::default(),
        };

        let batch = &mut self.batch;
        let version = batch.write(key, Entry { value, expires_at, request, ..Entry::default() }, growth);
        if let Err(failure) = batch.transaction.check_limits(batch.changes.bytes()) {
            batch.fail(failure);
        }
        version
    }

    /// Returns the state that a write of a user's key replaces. A key that is not in memory appears to be absent, and
    /// counts as a miss only if a quota or a keyspace event depends on its state.
    fn replaced_state(&mut self, key: &[u8]) -> PartialEntry {
        let is_needed = self.quota().is_some()
            || self.batch.notifications.needs_old_state() && self.batch.header.restore().is_none();
        if is_needed || self.batch.headers.contains_key(key) {
            self.find_header(key, false).unwrap_or_default()
        } else {
            self.peek(key).cloned().unwrap_or_default().into()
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
        self.batch.undo.growth_since(savepoint).check(self.batch.undo.growth_before(savepoint), quota)
    }
}
