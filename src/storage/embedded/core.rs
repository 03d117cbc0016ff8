//! The embedded engine proper, blocking: batches, reads, and what follows when the disk fails.
//!
//! Batches are made by one writer at a time, under the lock of the log; readers share the index, which is locked for
//! moments only. Nothing here is async: [`super::Embedded`] calls it on threads that may block.

use std::fs::File;
use std::io;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::common::env::Env;
use crate::common::limits;
use crate::model::hash::ClusterHash;
use crate::model::types::{Bucket, Epoch, Partitions};
use crate::storage::embedded::clean::Moved;
use crate::storage::embedded::disk::Disk;
use crate::storage::embedded::format::{Content, Entry, HeaderLength};
use crate::storage::embedded::index::{Found, Index};
use crate::storage::embedded::log::{Log, Need, Shared};
use crate::storage::embedded::space::{BatchEffect, ReclaimStep};
use crate::storage::embedded::{format, key_file};
use crate::storage::epoch::{BatchTrailer, SavedPosition, StoragePosition};
use crate::storage::health::{Pulse, Trouble};
use crate::storage::{
    Durability, Held, Mutation, ScanPage, ScanRange, StorageKey, StoreError, StoreSize, Terms, UNREADABLE, epoch,
    position_file,
};

pub(crate) struct EngineCore {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) durability: Durability,
    pub(super) hash: ClusterHash,
    pub(super) buckets: Partitions,
    pub(super) env: Env,
    pub(super) pulse: Pulse,
    pub(super) opens: u64,
    /// A checksum of where frames were missing between others when it was opened, if any were.
    pub(super) gaps: Option<u64>,
    /// Whether the session before this one did not end in order.
    pub(super) was_left_open: bool,
    /// The machine's run, see [`epoch::succeed_on_disk`].
    pub(super) run: String,
    pub(super) epoch: AtomicU64,
    /// Number of the last batch; changed only by the writer.
    pub(super) commits: AtomicU64,
    pub(super) closed: AtomicBool,
    /// Ticks of upkeep to let pass before the next try to recover, and how many tries there were.
    pub(super) pause: AtomicU32,
    pub(super) tries: AtomicU32,
    /// Whether the last round of upkeep reclaimed space, so that there may be more to do even without new writes.
    pub(super) is_reclaiming: AtomicBool,
    /// Notified when a file has been started or released, so that the spare files are adjusted.
    pub(super) begun: Arc<Notify>,
    pub(super) shared: Shared,
    pub(super) log: Mutex<Log>,
    /// Held while the position file is written, so that an older one does not come last.
    pub(super) noting: Mutex<()>,
    /// Keeps other processes out; `None` after closing, and where the disk is a process's own.
    pub(super) lock: Mutex<Option<File>>,
}

impl EngineCore {
    pub(super) fn epoch(&self) -> Epoch {
        Epoch(self.epoch.load(Ordering::Acquire))
    }

    /// The records, in order, if memory alone can tell all of them.
    pub(super) fn recall<T: From<Held>>(&self, storage_keys: &[StorageKey]) -> Option<Vec<T>> {
        if self.closed.load(Ordering::Acquire) {
            return None;
        }
        let index = self.shared.read();
        storage_keys.iter().map(|storage_key| in_memory(&index, storage_key).map(T::from)).collect()
    }

    /// Of each record what memory can tell: all of it, or else its header where that is enough.
    pub(super) fn recall_each(
        &self,
        storage_keys: &[StorageKey],
        is_enough: impl Fn(&StorageKey) -> bool,
    ) -> Result<Vec<Option<Held>>, StoreError> {
        self.check_open()?;
        let index = self.shared.read();
        let header = |of: &StorageKey| index.header(of.bucket, &of.key).filter(|held| !held.is_header || is_enough(of));
        Ok(storage_keys
            .iter()
            .map(|storage_key| in_memory(&index, storage_key).or_else(|| header(storage_key)))
            .collect())
    }

    /// Reads the records, in order.
    pub(super) fn get_many<T: From<Held>>(&self, storage_keys: &[StorageKey]) -> Result<Vec<T>, StoreError> {
        let _beat = self.pulse.begin();
        self.check_open()?;
        let read = |storage_key: &StorageKey| {
            let found = self.shared.read().find(storage_key.bucket, &storage_key.key);
            self.fetch(storage_key.bucket, &storage_key.key, found, true).map(T::from)
        };
        storage_keys.iter().map(read).collect::<io::Result<_>>().map_err(|error| unavailable(&error))
    }

    /// Reads a page of a bucket from the disk, whatever memory knows: that is how damage is found.
    pub(super) fn scan(&self, range: &ScanRange) -> Result<ScanPage, StoreError> {
        let _beat = self.pulse.begin();
        self.check_open()?;

        let (listed, more) = self.shared.read().page(range);
        let mut page = ScanPage { items: Vec::with_capacity(listed.len()), more, damaged: 0 };
        for (key, _) in listed {
            // Asked anew: it may have been moved since.
            let found = self.shared.read().find_stored(range.bucket, &key);
            let value = self.fetch(range.bucket, &key, found, false).map_err(|error| unavailable(&error))?;
            page.items.extend(value.value.map(|value| (key, value)));
        }

        // All that was listed is gone since: whoever goes on from here would begin at the same place.
        if page.items.is_empty() && page.more { self.scan(range) } else { Ok(page) }
    }

    /// The value of a record of which this was found; none if there is none any more.
    fn fetch(&self, bucket: Bucket, key: &[u8], mut found: Found, keep: bool) -> io::Result<Held> {
        loop {
            let (place, file) = match found {
                Found::Nothing => return Ok(Held::default()),
                Found::Value(value, is_checked) => return Ok(Held { is_checked, ..Some(value).into() }),
                Found::Lost => return Ok(Some(UNREADABLE).into()),
                Found::Stored(place, file) => (place, file),
            };

            if let Some(value) = place.read(&*file)? {
                if keep && value.len() <= limits::STORE_CACHED_VALUE_MAX {
                    self.shared.write().keep(bucket, key, &place, &value);
                }
                return Ok(Some(value).into());
            }

            // Either its file is used again, and the record lies elsewhere, or it is damaged.
            if self.shared.write().forget(bucket, key, &place) {
                tracing::warn!(%bucket, "a record lies in a damaged place of the storage's files");
                self.unlist(place.file);
                return Ok(Some(UNREADABLE).into());
            }
            found = self.shared.read().find(bucket, key);
        }
    }

    /// Has the keys of a damaged file written anew. Else the next start would give writers the header of a record that
    /// hash trees know to be unreadable.
    fn unlist(&self, number: u32) {
        let mut index = self.shared.write();
        let Some(stored) = index.files.get_mut(&number).filter(|stored| stored.listed) else { return };
        stored.listed = false;
        let name = key_file::name(&stored.name);
        drop(index);

        if let Err(error) = self.disk.remove(&name) {
            tracing::warn!(%error, name, "removing the keys of a damaged file of the storage");
        }
    }

    /// Applies a batch at the given epoch; one that need not be synced goes to disk with the next that is.
    pub(super) fn write(&self, epoch: Epoch, batch: Batch<'_>, terms: Terms) -> Result<(), StoreError> {
        let _beat = self.pulse.begin();
        let mut log = self.writer();
        if self.epoch() != epoch {
            return Err(StoreError::EpochChanged);
        }
        self.commit(&mut log, batch, Terms { synced: terms.synced && self.synced(), ..terms })
    }

    /// Deletes up to [`limits::STORE_DELETE_STEP`] records of a bucket. Returns how many there were.
    pub(super) fn delete_some(&self, bucket: Bucket) -> Result<u64, StoreError> {
        let _beat = self.pulse.begin();
        let mut log = self.writer();

        let prefix = Bytes::new();
        let limit = limits::STORE_DELETE_STEP;
        let range = ScanRange { bucket, prefix, after: None, limit, bytes: usize::MAX };
        let (listed, _) = self.shared.read().page(&range);
        let gone = |(key, _)| Mutation::Delete { slot: StorageKey { bucket, key } };
        let deletions: Vec<_> = listed.into_iter().map(gone).collect();

        if !deletions.is_empty() {
            let batch = Batch { mutations: &deletions, headers: &[] };
            self.commit(&mut log, batch, Terms { synced: self.synced(), is_checked: false })?;
        }
        Ok(deletions.len() as u64)
    }

    /// Makes a new epoch durable, in place of this one.
    pub(super) fn renew_epoch(&self, from: Epoch) -> Result<Epoch, StoreError> {
        let _beat = self.pulse.begin();
        // By the one writer, so that no batch decided under the old epoch can come after it.
        let mut log = self.writer();
        if self.epoch() != from {
            return Err(StoreError::EpochChanged);
        }

        let epoch = epoch::fresh(&self.env, &[Some(from)]);
        self.epoch.store(epoch.0, Ordering::Release);
        self.commit(&mut log, Batch::default(), Terms::SYNCED)?;

        drop(log);
        self.save_position(false).map_err(|error| unavailable(&error))?;
        Ok(epoch)
    }

    /// Makes everything durable.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        let _beat = self.pulse.begin();
        let mut log = self.writer();
        self.check_open()?;
        log.sync(&self.shared).map_err(|error| self.failed(&error))
    }

    pub(super) fn size(&self) -> Result<StoreSize, StoreError> {
        self.check_open()?;
        Ok(self.shared.read().size())
    }

    /// Writes a batch, with a share of what the oldest file still holds.
    fn commit(&self, log: &mut Log, batch: Batch<'_>, terms: Terms) -> Result<(), StoreError> {
        self.check_open()?;
        self.check_writable()?;

        let reason = match self.pulse.trouble() {
            Some(Trouble::Full(reason)) => reason,
            _ => {
                let is_crowded = log.is_crowded(&self.shared.read());
                let share = limits::STORE_CLEAN_SHARE * format::length(batch.entries()) + limits::STORE_CLEAN_MIN;
                let moved = if is_crowded { log.clean(&self.shared, share, u64::MAX) } else { Vec::new() };
                match self.append(log, &moved, batch, terms, Need::Records) {
                    Err(StoreError::Full(reason)) => reason,
                    result => return result,
                }
            }
        };

        // The disk is full. Only deletes and the empty batch that renews the epoch may use the reserve.
        let index = self.shared.read();
        let is_admitted = batch.mutations.is_empty()
            || log.admits_when_full(&index, batch.effect(&index), format::length(batch.entries()));
        drop(index);
        if is_admitted { self.append(log, &[], batch, terms, Need::Upkeep) } else { Err(StoreError::Full(reason)) }
    }

    fn append(
        &self,
        log: &mut Log,
        moved: &[Moved],
        batch: Batch<'_>,
        terms: Terms,
        need: Need,
    ) -> Result<(), StoreError> {
        let trailer = self.next_trailer(false);
        let files = log.number;
        // What is new comes last, so that it holds.
        let entries = moved.iter().map(Moved::entry).chain(batch.entries());
        let written = log.append(&self.shared, &trailer, entries, (terms, need));

        if log.number != files {
            self.begun.notify_one();
        }
        written.map_err(|error| self.failed(&error))?;
        self.commits.store(trailer.position.commits, Ordering::Release);
        Ok(())
    }

    /// Takes one step to reclaim space. Returns false if there was nothing to do.
    pub(super) fn reclaim(&self) -> Result<bool, StoreError> {
        let mut log = self.writer();
        self.check_open()?;

        let is_full = matches!(self.pulse.trouble(), Some(Trouble::Full(_)));
        let Some(step) = log.next_reclaim_step(&self.shared.read(), is_full) else { return Ok(false) };
        match step {
            ReclaimStep::Clean => self.clean_piece(&mut log, is_full)?,
            ReclaimStep::Rotate => {
                log.begin(&self.shared, 0, Need::Upkeep).map_err(|error| self.failed(&error))?;
                self.begun.notify_one();
            }
            ReclaimStep::Release => {
                log.release(&self.shared).map_err(|error| self.failed(&error))?;
                self.begun.notify_one();
                // The released files may be enough to accept new records again.
                self.tries.store(0, Ordering::Release);
                self.pause.store(0, Ordering::Release);
            }
        }
        Ok(true)
    }

    fn clean_piece(&self, log: &mut Log, is_full: bool) -> Result<(), StoreError> {
        // Files are filled to the end; otherwise cleaning could use more space than it frees.
        let room = log.room_in_current();
        let moved = log.clean(&self.shared, limits::STORE_CLEAN_PIECE, room);
        if moved.is_empty() {
            return Ok(());
        }

        if is_full {
            let names = log.take_spares_to_merge(format::length(moved.iter().map(Moved::entry)));
            names.iter().try_for_each(|name| self.disk.remove(name)).map_err(|error| self.failed(&error))?;
        }
        let terms = Terms { synced: self.synced(), is_checked: false };
        self.append(log, &moved, Batch::default(), terms, Need::Upkeep)
    }

    /// After trouble, finds out whether the disk works again: what was not on it is written anew, and there is room for
    /// more.
    pub(super) fn recover(&self) {
        if self.pulse.trouble().is_none() || self.closed.load(Ordering::Acquire) {
            return;
        }
        if self.pause.fetch_update(Ordering::AcqRel, Ordering::Acquire, |left| left.checked_sub(1)).is_ok() {
            return;
        }

        let tries = self.tries.fetch_add(1, Ordering::AcqRel);
        let pause = 1u32.checked_shl(tries).map_or(limits::STORE_RECOVERY_PAUSE_MAX, |pause| pause - 1);
        self.pause.store(pause.min(limits::STORE_RECOVERY_PAUSE_MAX), Ordering::Release);

        let recovered = self.prepare().and_then(|()| {
            let mut log = self.writer();
            // If a write has failed, there is no current file, and this starts a new one.
            let trailer = self.next_trailer(false);
            log.append(&self.shared, &trailer, std::iter::empty(), (Terms::SYNCED, Need::Upkeep))?;
            self.commits.store(trailer.position.commits, Ordering::Release);
            Ok(())
        });

        match recovered {
            Ok(()) => {
                self.tries.store(0, Ordering::Release);
                self.pulse.report(None);
                self.begun.notify_one();
            }
            Err(error) => tracing::debug!(%error, "the storage's disk still fails"),
        }
    }

    /// Writes down how far the storage has come.
    pub(super) fn save_position(&self, clean: bool) -> io::Result<()> {
        let _noting = self.noting.lock();
        let saved = SavedPosition { position: self.position(), clean, synced: self.synced(), run: self.run.clone() };
        self.disk.write_note(&position_file::encode(&saved, &self.hash)?)
    }

    /// Closes the storage; the next start finds it closed in order if it is `clean`.
    pub(super) fn close(&self, clean: bool) -> Result<(), StoreError> {
        let mut log = self.writer();
        if self.closed.swap(true, Ordering::AcqRel) {
            return Err(StoreError::Unavailable("it was closed before".to_owned()));
        }

        let trailer = self.next_trailer(clean);
        let written = log.append(&self.shared, &trailer, std::iter::empty(), (Terms::SYNCED, Need::Upkeep));
        let closed = written.and_then(|()| {
            self.commits.store(trailer.position.commits, Ordering::Release);
            self.save_position(clean)
        });

        self.shared.write().clear();
        log.current = None;
        log.spares.clear();
        // Closing is not enough: a child that is just being started has the file open, too.
        let lock = self.lock.lock().take();
        let unlocked = lock.map_or(Ok(()), |lock| lock.unlock());
        closed.and(unlocked).map_err(|error| unavailable(&error))
    }

    /// After a failure that another file did not help against: says what is wrong, and returns the error for the
    /// caller.
    pub(super) fn failed(&self, error: &io::Error) -> StoreError {
        if error.kind() == ErrorKind::InvalidInput {
            return StoreError::Misuse(error.to_string());
        }

        let reason = error.to_string();
        if is_full(error) {
            self.pulse.report(Some(Trouble::Full(reason.clone())));
            return StoreError::Full(reason);
        }
        self.pulse.report(Some(Trouble::ReadOnly(reason.clone())));
        StoreError::Unavailable(reason)
    }

    /// Fails if nothing at all may be written. A full disk still accepts deletes.
    fn check_writable(&self) -> Result<(), StoreError> {
        match self.pulse.trouble() {
            Some(Trouble::ReadOnly(reason)) => Err(StoreError::ReadOnly(reason)),
            Some(Trouble::Down(reason)) => Err(StoreError::Unavailable(reason)),
            Some(Trouble::Full(_) | Trouble::LosingData(_)) | None => Ok(()),
        }
    }

    fn check_open(&self) -> Result<(), StoreError> {
        let closed = self.closed.load(Ordering::Acquire);
        if closed { Err(StoreError::Unavailable("it was closed".to_owned())) } else { Ok(()) }
    }

    pub(super) fn position(&self) -> StoragePosition {
        StoragePosition { epoch: self.epoch(), opens: self.opens, commits: self.commits.load(Ordering::Acquire) }
    }

    pub(super) fn next_trailer(&self, clean: bool) -> BatchTrailer {
        let position = self.position();
        BatchTrailer {
            position: StoragePosition { commits: position.commits + 1, ..position },
            clean,
            synced: self.synced(),
        }
    }

    pub(super) fn synced(&self) -> bool {
        self.durability == Durability::EveryBatch
    }

    pub(super) fn writer(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }
}

/// What is to be written at once.
#[derive(Clone, Copy, Default)]
pub(super) struct Batch<'a> {
    pub(super) mutations: &'a [Mutation],
    /// For each of them, or of the first ones, the bytes of its value's header.
    pub(super) headers: &'a [usize],
}

impl<'a> Batch<'a> {
    /// Classifies the batch. A client's delete arrives as a tombstone, which is a record that consists of its header
    /// alone, and may come with bookkeeping in the system bucket.
    fn effect(self, index: &Index) -> BatchEffect {
        let (mut added, mut removed, mut deletes) = (0, 0, false);
        for (at, mutation) in self.mutations.iter().enumerate() {
            let StorageKey { bucket, key } = mutation.storage_key();
            let old = index.place(*bucket, key);
            removed += old.map_or(0, |place| place.size(key));
            let Mutation::Put { value, .. } = mutation else {
                deletes = true;
                continue;
            };

            added += (format::ENTRY + key.len() + value.len()) as u64;
            if *bucket != Bucket::SYSTEM {
                if self.headers.get(at) != Some(&value.len()) {
                    return BatchEffect::Stores;
                }
                deletes |= old.is_some();
            }
        }

        match (deletes, added > removed) {
            (false, _) => BatchEffect::Stores,
            (true, true) => BatchEffect::DeletesAndGrows,
            (true, false) => BatchEffect::DeletesAndShrinks,
        }
    }

    fn entries(self) -> impl Iterator<Item = Entry<'a>> + Clone {
        self.mutations.iter().enumerate().map(move |(at, mutation)| {
            let StorageKey { bucket, key } = mutation.storage_key();
            let content = match mutation {
                Mutation::Put { value, .. } => Content::Value(value),
                Mutation::Delete { .. } => Content::Deleted,
            };
            let header = self.headers.get(at).map_or(HeaderLength::NONE, |bytes| HeaderLength::of(*bytes));
            Entry { bucket: *bucket, key, content, header }
        })
    }
}

/// A record, if memory alone can tell it.
fn in_memory(index: &Index, storage_key: &StorageKey) -> Option<Held> {
    match index.find(storage_key.bucket, &storage_key.key) {
        Found::Nothing => Some(Held::default()),
        Found::Value(value, is_checked) => Some(Held { is_checked, ..Some(value).into() }),
        Found::Lost => Some(Some(UNREADABLE).into()),
        Found::Stored(..) => None,
    }
}

fn unavailable(error: &io::Error) -> StoreError {
    StoreError::Unavailable(error.to_string())
}

/// Whether this says that there was no room on the disk.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge)
}
