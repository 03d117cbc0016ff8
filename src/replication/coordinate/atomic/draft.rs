//! The keys of an atomic namespace as its sequencer knows them, with the changes of the current batch on top.
//!
//! A key is looked up in the changes of the batch, then in the register, and then among the cached records. The cache
//! is valid for as long as no other sequencer changes the register, which the end of every batch verifies. This module
//! performs no I/O. It records the keys that it lacks, and the sequencer loads them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use crate::common::knobs::Knob;
use crate::common::meter::quantity;
use crate::model::collection;
use crate::model::internal_key::{self, InternalKey, PageSource};
use crate::model::version::{RequestId, Stamp};
use crate::replication::coordinate::atomic::register::{self, Entries, Register};
use crate::replication::limits;
use crate::replication::replica::quota::QuotaCheck;
use crate::wire::atomic::{Entry, RegisterHeader};
use crate::wire::blob::Blob;
use crate::wire::command::{LiveValue, Store};
use crate::wire::error::ServeError;

/// The size of each of the cache's two generations between batches.
const CACHE_GENERATION_BYTES: usize = 4 * 1024 * 1024;
/// The amount by which a change's timestamp may follow its number ahead of the wall clock.
const STAMP_LEAD_MAX_MS: u64 = 60_000;

/// The undo log after a savepoint is compacted once its old values exceed this size.
const OVERWRITTEN_BYTES_MAX: usize = 2 * limits::ATOMIC_CHANGED_BYTES_MAX;
/// The number of runs after which a transaction reads ahead. One command needs a run for each level of a collection.
const RUNS_BEFORE_READ_AHEAD: usize = 8;

/// The shared handle through which commands use the state.
#[derive(Debug, Default)]
pub(super) struct Draft(Mutex<DraftState>);

#[derive(Debug, Default)]
pub(super) struct DraftState {
    /// The latest chosen register that the sequencer knows.
    pub(super) register: Register,
    /// The cached records. A key in `older` moves to `recent` when it is used.
    recent: Entries,
    older: Entries,
    pub(super) batch: BatchState,
}

/// The part of the state that is discarded if the batch fails.
#[derive(Debug, Default)]
pub(super) struct BatchState {
    pub(super) now_ms: u64,
    pub(super) quota: Option<QuotaCheck>,
    pub(super) header: RegisterHeader,
    pub(super) changes: Entries,
    undo: Vec<Undo>,
    /// The live keys of each listed prefix before this batch, or `None` if there are too many.
    listings: BTreeMap<Bytes, Option<Vec<Bytes>>>,
    /// Whether each probed prefix had a live key before this batch.
    pub(super) probes: BTreeMap<Bytes, bool>,
    pub(super) needs: Needs,
    pub(super) transaction: TransactionState,
    misses: usize,
    /// The reason why the current transaction has failed.
    pub(super) failure: Option<Failure>,
    /// The size of the records that were loaded for this batch.
    pub(super) loaded_bytes: usize,
    /// The root keys of the collections that this batch may have deleted.
    pub(super) orphans: BTreeSet<Bytes>,
    /// The user's keys that this batch has read, if their access times matter.
    pub(super) reads: Option<Vec<Bytes>>,
}

/// The state of the current transaction, which runs again after each miss. All runs get the same seed and the same
/// readings of the clock. Otherwise each run could need other keys, such as the pages of a collection with a new random ID.
#[derive(Debug, Default)]
pub(super) struct TransactionState {
    pub(super) seed: u64,
    pub(super) earlier_runs: usize,
    readings: Vec<u64>,
    /// The number of readings that this run has used.
    readings_used: usize,
    /// The size of all writes of this run, including those that it has overwritten.
    written_bytes: u64,
}

impl TransactionState {
    /// Returns the state in which the transaction runs again.
    pub(super) fn for_next_run(self) -> Self {
        Self { earlier_runs: self.earlier_runs + 1, readings_used: 0, written_bytes: 0, ..self }
    }
}

/// The data without which a batch cannot continue.
#[derive(Debug, Default)]
pub(super) struct Needs {
    /// The keys to load, in the order of their first use.
    pub(super) keys: Vec<Bytes>,
    /// The same keys as a set.
    requested: BTreeSet<Bytes>,
    /// Further keys to load if there is room.
    ahead: BTreeSet<Bytes>,
    /// The prefixes whose keys to list.
    pub(super) prefixes: BTreeSet<Bytes>,
    /// The prefixes for which it only matters whether they have any key.
    pub(super) probes: BTreeSet<Bytes>,
    /// Whether the register's changes must be stored as records.
    pub(super) flush: bool,
}

impl Needs {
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
            Failure::CorruptPage => {
                Self::Invalid("a page of the collection is missing or corrupt; delete the key".to_owned())
            }
        }
    }
}

/// The information that undoes one write.
#[derive(Debug)]
struct Undo {
    key: Bytes,
    /// The batch's earlier change of the key, if any.
    previous: Option<Entry>,
    /// The growth is exact only under a quota, because the key's old value is not loaded otherwise.
    growth: Growth,
    /// The total size of `previous` in this entry and all earlier entries.
    kept_bytes: usize,
}

/// The keys and bytes that writes add to a namespace. Both may be negative.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Growth {
    keys: i64,
    bytes: i64,
}

impl Growth {
    fn of(writes: &[Undo]) -> Self {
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
        Self { register, ..Self::default() }
    }

    /// Starts a batch.
    pub(super) fn begin(&mut self, now_ms: u64, quota: Option<QuotaCheck>, records_reads: bool) {
        let header = self.register.header.clone();
        let reads = records_reads.then(Vec::new);
        self.batch = BatchState { now_ms, quota, header, reads, ..BatchState::default() };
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
        if is_changed {
            self.register.header = std::mem::take(&mut batch.header);
        }
        self.register.unapplied.append(std::mem::take(&mut batch.changes));
        self.trim_cache();
        batch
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

    /// Adds a record that was read from a majority. A record from before the namespace became atomic is written again,
    /// because another majority could return another state of it. Returns false if the batch has no room for that.
    pub(super) fn load(&mut self, key: Bytes, entry: Entry, is_inherited: bool) -> bool {
        debug_assert!(!is_inherited || entry.version == 0, "an inherited record has no change number");
        let size = register::size(&key, &entry);
        if is_inherited && !self.batch.changes.is_empty() && self.batch.changes.bytes() + size > limits::VALUE_MAX {
            return false;
        }
        self.batch.loaded_bytes += size;
        self.cache(&key, &entry);
        if is_inherited {
            self.write(key, entry, Growth::default());
            self.batch.undo.clear();
        }
        true
    }

    /// Adds the result of a scan.
    pub(super) fn load_listing(&mut self, prefix: Bytes, keys: Option<Vec<Bytes>>) {
        self.batch.listings.insert(prefix, keys);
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
        let now_ms = self.batch.now_ms;
        match self.peek(key).cloned() {
            // As in an ordinary namespace, expiry is a write, so that a sequencer whose clock is behind cannot see the
            // value again. It is not undone, because even a failed transaction may reveal it.
            Some(entry) if entry.expires_at.is_some_and(|at| at <= now_ms || entry.value.is_none()) => {
                self.note_orphan(&entry, None);
                let tombstone = self.stamped(Entry::default());
                self.batch.changes.insert(Bytes::copy_from_slice(key), tombstone.clone());
                tombstone
            }
            Some(entry) => entry,
            None => {
                let key = Bytes::copy_from_slice(key);
                if self.batch.needs.requested.insert(key.clone()) {
                    self.batch.needs.keys.push(key);
                }
                self.batch.misses += 1;
                Entry::default()
            }
        }
    }

    /// Returns the state that a key had before this batch, if it is in memory.
    pub(super) fn committed(&self, key: &[u8]) -> Option<&Entry> {
        self.register.unapplied.get(key).or_else(|| self.recent.get(key)).or_else(|| self.older.get(key))
    }

    /// Checks whether a key with this prefix existed before this batch, or exists now. This may count as a miss.
    pub(super) fn has_keys(&mut self, prefix: &Bytes) -> bool {
        let Some(had_keys) = self.batch.probes.get(prefix) else {
            self.batch.needs.probes.insert(prefix.clone());
            self.batch.misses += 1;
            return true;
        };
        let mut written = self.batch.changes.iter().filter(|(_, entry)| entry.value.is_some());
        *had_keys || written.any(|(key, _)| key.starts_with(prefix) && !internal_key::is_internal(key))
    }

    /// Counts a miss unless all earlier changes are stored as records.
    pub(super) fn require_flush(&mut self) {
        if !self.register.unapplied.is_empty() {
            self.batch.needs.flush = true;
            self.batch.misses += 1;
        }
    }

    /// Writes a key and returns its new version.
    pub(super) fn put(&mut self, key: Bytes, value: Option<LiveValue>, request: Option<RequestId>) -> u64 {
        let (value, expires_at) = value.map_or((None, None), |live| (Some(Blob(live.value)), live.expires_at));
        let kind = InternalKey::of(&key);
        let mut growth = Growth::default();
        if kind.is_none_or(InternalKey::is_user_data) {
            // A page is new unless the command has read it.
            let old = if kind.is_none() && self.quota().is_some() {
                Some(self.entry(&key))
            } else {
                self.peek(&key).cloned()
            };
            let old = old.unwrap_or_default();
            let size =
                |value: &Option<Blob>| value.as_ref().map_or(0, |value| (key.len() + value.len()).cast_signed() as i64);
            growth.bytes = size(&value) - size(&old.value);
            if kind.is_none() {
                growth.keys = i64::from(value.is_some()) - i64::from(old.value.is_some());
                self.note_orphan(&old, value.as_ref());
            }
        }

        let version = self.write(key, Entry { value, expires_at, request, ..Entry::default() }, growth);
        if self.batch.changes.bytes() > Knob::TransactionSize.size(limits::ATOMIC_CHANGED_BYTES_MAX) {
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
        let previous = self.batch.changes.insert(key.clone(), entry);
        self.push_undo(key, previous, growth);
        version
    }

    fn push_undo(&mut self, key: Bytes, previous: Option<Entry>, growth: Growth) {
        let size = previous.as_ref().map_or(0, |previous| register::size(&key, previous));
        let kept_bytes = self.kept_before(self.savepoint()) + size;
        self.batch.undo.push(Undo { key, previous, growth, kept_bytes });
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
        let root_key = |value: &Blob| collection::Header::decode(value).map(collection::Header::root_key);
        let old = old.value.as_ref().and_then(root_key).filter(|old| new.and_then(root_key).as_ref() != Some(old));
        self.batch.orphans.extend(old);
    }

    pub(super) fn misses(&self) -> usize {
        self.batch.misses
    }

    pub(super) fn savepoint(&self) -> usize {
        self.batch.undo.len()
    }

    pub(super) fn roll_back(&mut self, savepoint: usize) {
        for Undo { key, previous, .. } in self.batch.undo.split_off(savepoint).into_iter().rev() {
            match previous {
                Some(previous) => drop(self.batch.changes.insert(key, previous)),
                None => drop(self.batch.changes.remove(&key)),
            }
        }
    }

    /// Invalidates all later savepoints. If the undo log has grown large, keeps only the first entry of each key after
    /// this savepoint, which is all that a rollback to it needs.
    pub(super) fn release_after(&mut self, savepoint: usize) {
        if self.kept_before(self.savepoint()) - self.kept_before(savepoint) <= OVERWRITTEN_BYTES_MAX {
            return;
        }
        let mut indices: BTreeMap<Bytes, usize> = BTreeMap::new();
        for Undo { key, previous, growth, .. } in self.batch.undo.split_off(savepoint) {
            let index = *indices.entry(key.clone()).or_insert(self.batch.undo.len());
            match self.batch.undo.get_mut(index) {
                Some(first) => first.growth = first.growth.plus(growth),
                None => self.push_undo(key, previous, growth),
            }
        }
    }

    /// Iterates over the keys that were written since a savepoint.
    pub(super) fn written_since(&self, savepoint: usize) -> impl Iterator<Item = &Bytes> {
        self.batch.undo[savepoint..].iter().map(|undo| &undo.key)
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

    /// Returns the quota that applies to writes. A restore is exempt, and no client can write while it lasts.
    fn quota(&self) -> Option<&QuotaCheck> {
        self.batch.quota.as_ref().filter(|_| self.batch.header.restore().is_none())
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

impl PageSource for Draft {
    fn page(&self, key: &[u8]) -> Option<Bytes> {
        self.lock().entry(key).value.map(|page| page.0)
    }

    fn report_unusable_page(&self) {
        // After a miss, the transaction runs again anyway.
        let batch = &mut self.lock().batch;
        if batch.needs.keys.is_empty() {
            batch.failure.get_or_insert(Failure::CorruptPage);
        }
    }

    fn is_reading_ahead(&self) -> bool {
        self.lock().batch.transaction.earlier_runs >= RUNS_BEFORE_READ_AHEAD
    }

    fn read_ahead(&self, key: &[u8]) {
        let mut state = self.lock();
        if state.peek(key).is_none() {
            state.batch.needs.ahead.insert(Bytes::copy_from_slice(key));
        }
    }
}

impl Store for Draft {
    fn get(&self, key: &[u8]) -> Option<LiveValue> {
        let mut state = self.lock();
        if let Some(reads) = &mut state.batch.reads {
            reads.push(Bytes::copy_from_slice(key));
        }
        let Entry { value, expires_at, .. } = state.entry(key);
        Some(LiveValue { value: value?.0, expires_at })
    }

    fn version(&self, key: &[u8]) -> u64 {
        self.lock().entry(key).version
    }

    fn put(&self, key: Bytes, value: Option<LiveValue>) {
        self.lock().put(key, value, None);
    }

    fn keys(&self, prefix: &[u8]) -> Option<Vec<Bytes>> {
        let batch = &mut self.lock().batch;
        let Some(listing) = batch.listings.get(prefix) else {
            batch.needs.prefixes.insert(Bytes::copy_from_slice(prefix));
            batch.misses += 1;
            return Some(Vec::new());
        };
        let is_live = |entry: &Entry| entry.value.is_some() && entry.expires_at.is_none_or(|at| batch.now_ms < at);
        let unchanged = listing.as_ref()?.iter().filter(|key| batch.changes.get(key).is_none());
        let written = batch.changes.iter().filter(|(key, entry)| key.starts_with(prefix) && is_live(entry));
        let written = written.map(|(key, _)| key).filter(|key| !internal_key::is_internal(key));
        Some(unchanged.chain(written).cloned().collect())
    }

    fn misses(&self) -> usize {
        self.lock().misses()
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
    fn expiry_survives_rollback() {
        let mut state = DraftState::default();
        state.begin(1_000, None, false);
        let entry = Entry { version: 1, value: Some(Blob::copy(b"v")), expires_at: Some(1_000), ..Entry::default() };
        state.load("k".into(), entry, false);
        assert_eq!(state.entry(b"k").value, None);
        state.roll_back(0);
        state.commit();

        state.begin(999, None, false);
        assert_eq!(state.entry(b"k").value, None);
        assert_eq!(state.misses(), 0);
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
