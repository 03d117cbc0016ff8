//! The changes of the current batch, with everything else that lasts for only one batch.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamomini_collections as collections;
use dynamomini_model::event_flags::EventFlag;
use dynamomini_model::internal_key;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::version::Stamp;
use dynamomini_replica::locator::KeyLocator;
use dynamomini_replica::quota::QuotaCheck;
use dynamomini_wire::atomic::{Entry, RegisterHeader};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::KeyPage;
use dynamomini_wire::load::{Lease, LeaseState};
use dynamomini_wire::pubsub::Notification;

use super::entry::{PartialEntry, is_live};
use super::failure::Failure;
use super::growth::Growth;
use super::needs::{Guesser, Needs};
use super::transaction::TransactionState;
use super::undo::{Undo, UndoLog};
use crate::listing::{Buckets, Listings};
use crate::memory::{BatchMemory, Held};
use crate::notifications::PendingNotifications;
use crate::register::Entries;
use crate::{limits, register};

/// The amount by which a change's timestamp may follow its number ahead of the wall clock.
const STAMP_LEAD_MAX_MS: u64 = 60_000;

/// The number of keys that were live before a batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum KeyCount {
    #[default]
    Unknown,
    /// The owners could not count them quickly.
    Slow,
    Exact(usize),
}

/// The part of the state that is discarded if the batch fails.
#[derive(Debug, Default)]
pub(crate) struct BatchState {
    pub(crate) now_ms: u64,
    pub(crate) quota: Option<QuotaCheck>,
    pub(crate) header: RegisterHeader,
    pub(crate) changes: Entries,
    pub(crate) notifications: PendingNotifications,
    pub(crate) undo: UndoLog,
    /// The keys of which only the headers were loaded.
    pub(super) headers: BTreeMap<Bytes, PartialEntry>,
    /// The listed keys, once a transaction has needed any.
    listings: Option<Listings>,
    pub(crate) key_count: KeyCount,
    pub(crate) needs: Needs,
    pub(crate) guesser: Option<Box<dyn Guesser>>,
    pub(crate) transaction: TransactionState,
    /// The reason why the current transaction has failed.
    pub(crate) failure: Option<Failure>,
    /// The size of the records that were loaded for this batch.
    pub(crate) loaded_bytes: usize,
    pub(crate) memory: BatchMemory,
    /// The root keys of the collections that this batch may have deleted or left with a backlog, and the register's key
    /// after a `FLUSHDB` that has left records.
    pub(crate) orphans: BTreeSet<Bytes>,
    /// The user's keys that this batch has read, if their access times matter.
    pub(crate) reads: Option<Vec<Bytes>>,
}

impl BatchState {
    pub(super) fn new(now_ms: u64, header: RegisterHeader, records_reads: bool) -> Self {
        Self { now_ms, header, reads: records_reads.then(Vec::new), ..Self::default() }
    }

    pub(crate) fn held(&self) -> Held {
        Held { requested_records: self.needs.keys.len(), changed_bytes: self.bytes() }
    }

    /// Returns the size of the changes and the notifications.
    pub(crate) fn bytes(&self) -> usize {
        self.changes.bytes() + self.notifications.bytes()
    }

    /// Fails the current transaction, unless it has already failed.
    pub(super) fn fail(&mut self, failure: Failure) {
        self.failure.get_or_insert(failure);
    }

    /// Adds the header of a record that was read from the store. It is kept only for this batch.
    pub(crate) fn load_header(&mut self, key: Bytes, header: PartialEntry) {
        debug_assert!(header.entry.version > 0, "an inherited record must be loaded as a whole");
        self.loaded_bytes += register::size(&key, &header.entry);
        self.headers.insert(key, header);
    }

    /// Adds the result of a scan.
    pub(crate) fn load_listing(&mut self, locator: KeyLocator, keyspace: &Keyspace, prefix: Bytes, buckets: Buckets) {
        let bytes: usize = buckets.values().flatten().map(|key| register::size(key, &Entry::default())).sum();
        self.loaded_bytes += bytes;
        // If the node lacks this memory, the transaction fails at the end of its next run.
        self.memory.count_load(bytes, true);
        let listings = self.listings.get_or_insert_with(|| {
            let mut listings = Listings::new(locator, keyspace.clone());
            for (key, _) in self.changes.iter().filter(|(key, _)| !internal_key::is_internal(key)) {
                listings.note_write(key);
            }
            listings
        });
        listings.load(prefix, buckets);
    }

    /// Returns the probable state of a key that was missed.
    pub(super) fn guess(&mut self, key: &[u8]) -> Entry {
        let guess = self.needs.guess_with(key, |guessed_bytes| {
            let guess = self.guesser.as_mut()?.guess(key, guessed_bytes, &self.transaction)?;
            is_live(key, &guess, &self.header, self.now_ms).then_some(guess)
        });
        guess.unwrap_or_default()
    }

    /// Returns one step of a scan from the loaded listings, or counts a miss.
    pub(super) fn scan_listing(&mut self, prefix: &[u8], cursor: u64, count: usize) -> Option<KeyPage> {
        let Self { listings, changes, needs, header, now_ms, .. } = self;
        let is_live = |key: &[u8]| changes.get(key).is_some_and(|entry| is_live(key, entry, header, *now_ms));
        if let Some(page) = listings.as_ref().and_then(|it| it.scan(prefix, cursor, count, changes, &is_live)) {
            return Some(page);
        }
        // Each load doubles the listing, so a script that completes a scan in small steps runs only a few times.
        let count = count.max(listings.as_ref().map_or(0, |listings| listings.loaded(prefix)));
        needs.request_listing(prefix, cursor, count);
        None
    }

    pub(super) fn note_read(&mut self, key: &[u8]) {
        if let Some(reads) = &mut self.reads {
            reads.push(Bytes::copy_from_slice(key));
        }
    }

    /// Adds a change that can be undone, and returns its number.
    pub(super) fn write(&mut self, key: Bytes, entry: Entry, growth: Growth) -> u64 {
        let entry = self.stamped(entry);
        let version = entry.version;
        self.transaction.count_write(register::size(&key, &entry));
        if let Some(listings) = self.listings.as_mut().filter(|_| !internal_key::is_internal(&key)) {
            listings.note_write(&key);
        }
        let previous = self.changes.insert(key.clone(), entry);
        self.undo.push(Undo::Write { key, previous }, growth);
        version
    }

    /// Deletes a key in a way that no rollback undoes, and returns its tombstone.
    pub(super) fn delete_permanently(&mut self, key: &[u8]) -> Entry {
        let tombstone = self.stamped(Entry::default());
        self.changes.insert(Bytes::copy_from_slice(key), tombstone.clone());
        tombstone
    }

    /// Deletes all keys by adding the lease of a `FLUSHDB`, which replaces that of an earlier one.
    pub(super) fn add_flush_lease(&mut self) {
        let previous = self.header.flush_number();
        // A snapshot that follows the previous lease needs that lease's number to omit its keys.
        if let Some(previous) = previous {
            self.header.snapshots.retain(|snapshot| snapshot.number < previous);
        }
        let number = self.next_number();
        self.set_flush_number(Some(number));
        self.undo.push(Undo::Flush { previous }, Growth::default());
    }

    pub(super) fn set_flush_number(&mut self, number: Option<u64>) {
        let leases = &mut self.header.leases;
        leases.retain(|lease| lease.state != LeaseState::Flushing);
        if let Some(number) = number {
            // Undoing a `FLUSHDB` must restore an equal header.
            let index = leases.partition_point(|lease| lease.number < number);
            leases.insert(index, Lease { number, active_ms: 0, state: LeaseState::Flushing });
        }
    }

    /// Adds a keyspace event, unless its class is turned off. A restore causes no events.
    pub(crate) fn notify(&mut self, class: EventFlag, name: &'static str, key: &[u8]) {
        if let Some(notification) = self.notifications.event(class, name, key)
            && self.header.restore().is_none()
        {
            self.announce(notification, false);
        }
    }

    /// Adds a notification to the batch. Like a write, it can be undone, and makes the batch record the outcome of its
    /// bundle.
    pub(super) fn announce(&mut self, notification: Notification, is_counted: bool) {
        if self.notifications.bytes() + notification.size() > limits::ATOMIC_PUBLISHED_BYTES_MAX {
            self.fail(Failure::TooManyNotifications);
            return;
        }
        self.undo.push(Undo::Notification { earlier: self.notifications.len() }, Growth::default());
        self.notifications.push(notification, is_counted);
    }

    /// Assigns the next number to a change.
    fn stamped(&mut self, entry: Entry) -> Entry {
        let now = Stamp::at(self.now_ms);
        let number = self.next_number();
        // One clock that was far ahead must not keep all later tombstones from being collected.
        let is_plausible = Stamp(number).wall_ms() <= now.wall_ms().saturating_add(STAMP_LEAD_MAX_MS);
        Entry { version: number, stamp: if is_plausible { Stamp(number) } else { now }, ..entry }
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.header.number = Stamp::at(self.now_ms).0.max(self.header.number + 1);
        self.header.number
    }

    /// Remembers the collection that `old` refers to, unless the key's new value still does.
    pub(super) fn note_orphan(&mut self, old: &Entry, new: Option<&Blob>) {
        let root_key = |value: &Blob| collections::Header::decode(value).map(collections::Header::root_key);
        let old = old.value.as_ref().and_then(root_key).filter(|old| new.and_then(root_key).as_ref() != Some(old));
        self.orphans.extend(old);
    }

    /// Undoes the writes, flushes and notifications since a savepoint.
    pub(crate) fn roll_back(&mut self, savepoint: usize) {
        let mut kept_notifications = self.notifications.len();
        for undo in self.undo.unwind(savepoint) {
            match undo {
                Undo::Write { key, previous: Some(previous) } => drop(self.changes.insert(key, previous)),
                Undo::Write { key, previous: None } => drop(self.changes.remove(&key)),
                Undo::Flush { previous } => self.set_flush_number(previous),
                Undo::Notification { earlier } => kept_notifications = earlier,
            }
        }
        self.notifications.roll_back(kept_notifications);
    }
}
