//! The blocking core of the embedded engine: reads, batches and the handling of disk errors.
//!
//! Writers are serialized by the lock on the log. Readers share the index, whose lock is never held during a read or
//! write of a record. [`super::Embedded`] calls this module on blocking threads.

use std::fs::File;
use std::io;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::Env;
use dynamomini_model::capacity::{Resource, ResourceUsage};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Bucket, Epoch, Partitions};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::embedded::budget::MemoryLimiter;
use crate::embedded::disk::Disk;
use crate::embedded::format::{Content, Entry, HeaderLength};
use crate::embedded::index::{Index, Lookup};
use crate::embedded::log::{Log, Purpose, SharedIndex};
use crate::embedded::space::{BatchEffect, ReclaimStep};
use crate::embedded::survivor_file::Relocated;
use crate::embedded::{format, key_file, loss};
use crate::epoch::{BatchTrailer, EpochLineage, SavedPosition, StoragePosition};
use crate::error::is_full;
use crate::health::{Fault, HealthMonitor};
use crate::prefetch::Extent;
use crate::{
    BeforeSync, Durability, KeyListing, Mutation, ScanFilter, ScanPage, ScanRange, Shortage, StorageKey, StoreError,
    StoreSize, StoredValue, UNREADABLE, WriteOptions, epoch, limits, position_file,
};

pub(crate) struct EngineCore {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) durability: Durability,
    pub(super) hash: ClusterHash,
    pub(super) buckets: Partitions,
    pub(super) env: Env,
    pub(super) monitor: HealthMonitor,
    /// The number of times that the store has been opened.
    pub(super) opens: u64,
    /// A digest of the gaps (ranges of missing frames) that recovery found in the log, or `None` if it found no gaps.
    pub(super) gaps: Option<u64>,
    /// Whether the store was not closed cleanly the last time that it was open.
    pub(super) had_unclean_shutdown: bool,
    pub(super) lineage: Mutex<EpochLineage>,
    /// Whether the store has lost records, and the loss has been neither repaired nor accepted by an operator. See
    /// [`super::loss`].
    pub(super) has_lost_records: AtomicBool,
    /// The cause of the loss that this start has found, if any.
    pub(super) loss_cause: Option<loss::LossCause>,
    /// Whether the [corruption marker](super::loss) was created, so that an operator can accept the loss.
    pub(super) has_corrupt_records: AtomicBool,
    /// Whether the [acceptance marker](super::loss) exists.
    pub(super) is_loss_accepted: AtomicBool,
    pub(super) budget: MemoryLimiter,
    /// The machine's boot ID. See [`epoch::next_position_on_disk`].
    pub(super) run_id: String,
    pub(super) epoch: AtomicU64,
    /// The number of the last batch. Only the writer changes it.
    pub(super) commits: AtomicU64,
    /// The epoch of the last frame that this process has written, or 0 before the first.
    pub(super) logged_epoch: AtomicU64,
    /// The number of calls to [`Self::write`], which tells background cleaning whether the store is idle.
    pub(super) writes_started: AtomicU64,
    /// The live bytes above which caches evict keys to keep the disk from filling up.
    pub(super) live_target: AtomicU64,
    /// The space that the files took when they were last [inspected](Self::inspect_files).
    pub(super) file_bytes: AtomicU64,
    pub(super) inspected_at: Mutex<Option<Instant>>,
    /// Whether an inspection has found that a log file was deleted.
    pub(super) has_deleted_file: AtomicBool,
    pub(super) closed: AtomicBool,
    /// The maintenance ticks to skip before the next attempt to recover from a fault.
    pub(super) backoff_ticks: AtomicU32,
    /// The number of consecutive attempts to recover from a fault.
    pub(super) recovery_attempts: AtomicU32,
    /// Whether the last round of maintenance reclaimed space. If it did, the next round may be able to reclaim more,
    /// even without new writes.
    pub(super) is_reclaiming: AtomicBool,
    /// Notified when a log file has been started or released, so that maintenance adjusts the number of preallocated
    /// spare files.
    pub(super) files_changed: Arc<Notify>,
    pub(super) shared: SharedIndex,
    pub(super) log: Mutex<Log>,
    /// Held while the position file is written, so that an older position cannot overwrite a newer one.
    pub(super) position_lock: Mutex<()>,
    /// The file lock that excludes other processes. `None` after closing and on a simulated disk.
    pub(super) lock: Mutex<Option<File>>,
}

impl EngineCore {
    pub(super) fn epoch(&self) -> Epoch {
        Epoch(self.epoch.load(Ordering::Acquire))
    }

    /// Returns the records if none of them requires a disk read.
    pub(super) fn get_cached<T: From<StoredValue>>(&self, storage_keys: &[StorageKey]) -> Option<Vec<T>> {
        if self.closed.load(Ordering::Acquire) {
            return None;
        }
        let index = self.shared.read();
        if storage_keys.len() > 1 {
            prefetch(&index, storage_keys.iter(), Extent::Header);
        }
        let mut values = Vec::with_capacity(storage_keys.len());
        for storage_key in storage_keys {
            values.push(T::from(in_memory(&index, storage_key)?));
        }
        Some(values)
    }

    /// Like [`Self::get_cached`] for one record.
    pub(super) fn get_one_cached(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        self.check_open().ok()?;
        in_memory(&self.shared.read(), storage_key)
    }

    /// Like [`Self::get_cached_or_header`] for one record.
    pub(super) fn get_one_cached_or_header(
        &self,
        storage_key: &StorageKey,
        is_header_enough: bool,
    ) -> Option<StoredValue> {
        self.check_open().ok()?;
        in_memory_or_header(&self.shared.read(), storage_key, || is_header_enough)
    }

    pub(super) fn prefetch<'a>(&self, storage_keys: impl Iterator<Item = &'a StorageKey>, extent: Extent) {
        prefetch(&self.shared.read(), storage_keys, extent);
    }

    /// Looks up each record in memory. For each key, returns the value if it is cached. If the value is not cached,
    /// returns the record's header if `is_enough` returns true for the key. An element is `None` if the record must be
    /// read from disk.
    pub(super) fn get_cached_or_header(
        &self,
        storage_keys: &[StorageKey],
        is_enough: impl Fn(&StorageKey) -> bool,
    ) -> Result<Vec<Option<StoredValue>>, StoreError> {
        self.check_open()?;
        let index = self.shared.read();
        if storage_keys.len() > 1 {
            prefetch(&index, storage_keys.iter(), Extent::Header);
        }
        let find = |storage_key| in_memory_or_header(&index, storage_key, || is_enough(storage_key));
        Ok(storage_keys.iter().map(find).collect())
    }

    /// Reads records, in request order.
    pub(super) fn get_many<T: From<StoredValue>>(&self, storage_keys: &[StorageKey]) -> Result<Vec<T>, StoreError> {
        let _call = self.monitor.begin();
        self.check_open()?;
        let read = |storage_key: &StorageKey| {
            let lookup = self.shared.read().find(storage_key.bucket, &storage_key.key);
            self.fetch(storage_key.bucket, &storage_key.key, lookup, true).map(T::from)
        };
        storage_keys.iter().map(read).collect::<io::Result<_>>().map_err(|error| read_failed(&error))
    }

    /// Returns a page of live headers if it takes little work and no disk read.
    pub(super) fn scan_in_memory(&self, range: &ScanRange) -> Option<ScanPage> {
        if !matches!(range.filter, ScanFilter::LiveHeaders(_)) || self.closed.load(Ordering::Acquire) {
            return None;
        }
        let index = self.shared.read();
        if index.has_more_rows(range, limits::STORE_INLINE_ROWS_MAX) {
            return None;
        }
        let (keys, more, skipped) = index.page(range);
        let items = keys.into_iter().map(|(key, header)| Some((key, header?))).collect::<Option<_>>()?;
        Some(ScanPage { items, more, corrupt_regions: 0, skipped })
    }

    pub(super) fn list_keys(&self, listings: &[KeyListing]) -> Result<Vec<Vec<Bytes>>, StoreError> {
        let index = self.shared.read();
        // Closing the store empties the index, so this check must follow the lock.
        self.check_open()?;
        Ok(listings.iter().map(|listing| index.list_keys(listing)).collect())
    }

    /// Reads a page of a bucket. It bypasses the cache, so that scans detect corruption on disk.
    pub(super) fn scan(&self, range: &ScanRange) -> Result<ScanPage, StoreError> {
        let _call = self.monitor.begin();
        self.check_open()?;

        let (keys, more, skipped) = self.shared.read().page(range);
        let mut page = ScanPage { items: Vec::with_capacity(keys.len()), more, corrupt_regions: 0, skipped };
        for (key, header) in keys {
            if let Some(header) = header {
                page.items.push((key, header));
                continue;
            }

            // Look the key up again, because the cleaner may have moved the record.
            let lookup = self.shared.read().find_stored(range.bucket, &key);
            let value = self.fetch(range.bucket, &key, lookup, false).map_err(|error| read_failed(&error))?;
            page.items.extend(value.value.map(|value| (key, value)));
        }

        // If every record of the page was deleted after its key was listed, scan again. Returning an empty page would
        // not advance the caller's cursor.
        if page.items.is_empty() && page.more { self.scan(range) } else { Ok(page) }
    }

    /// Resolves an index lookup to a value, reading from disk if necessary.
    fn fetch(&self, bucket: Bucket, key: &[u8], mut lookup: Lookup, should_cache: bool) -> io::Result<StoredValue> {
        loop {
            let (location, file) = match lookup {
                Lookup::Absent => return Ok(StoredValue::default()),
                Lookup::InMemory(value, is_checked) => return Ok(StoredValue { is_checked, ..Some(value).into() }),
                Lookup::Lost => return Ok(self.report_corrupt_record()),
                Lookup::OnDisk(location, file) => (location, file),
            };

            if let Some(value) = self.shared.read_errors.read(&location, &*file)? {
                if should_cache && value.len() <= limits::STORE_CACHED_VALUE_MAX {
                    self.shared.write().cache_value(bucket, key, &location, &value);
                }
                return Ok(Some(value).into());
            }

            // The checksum failed. If the index still has the same location, the record is corrupt. If the location has
            // changed, the record was moved during the read and its old file was reused, so look it up again.
            if self.shared.write().invalidate(bucket, key, &location) {
                coverage::reached(Branch::LogRecordCorrupt);
                tracing::warn!(%bucket, "found a corrupt record in the log");
                self.remove_key_file(location.file);
                return Ok(self.report_corrupt_record());
            }
            lookup = self.shared.read().find(bucket, key);
        }
    }

    /// Creates the corruption marker if necessary, and returns the value that stands for a corrupt record.
    fn report_corrupt_record(&self) -> StoredValue {
        if !self.has_corrupt_records.swap(true, Ordering::AcqRel)
            && let Err(error) = self.disk.create(loss::CORRUPT_FILE_NAME)
        {
            self.has_corrupt_records.store(false, Ordering::Release);
            tracing::warn!(%error, "failed to create the corruption marker; will retry at the next corrupt record");
        }
        Some(UNREADABLE).into()
    }

    /// Reads the unreadable values again that are due, so that each of them soon either recovers or counts as lost.
    pub(super) fn retry_failed_reads(&self) {
        let read_errors = &self.shared.read_errors;
        for location in read_errors.due(limits::STORE_READ_RETRIES_PER_TICK) {
            let file = self.shared.read().files.get(&location.file).map(|log_file| log_file.file.clone());
            match file {
                // `read_errors` records the outcome.
                Some(file) => drop(read_errors.read(&location, &*file)),
                None => read_errors.forget(&location),
            }
        }
    }

    /// Removes the key file (the saved copy of keys and headers) of a log file that contains a corrupt record.
    /// Maintenance then rebuilds the key file. If the old key file were kept, the next start would load the record's
    /// header from it. The store would then treat the record as intact, although the hash trees count it as unreadable.
    fn remove_key_file(&self, number: u32) {
        let mut index = self.shared.write();
        let Some(log_file) = index.files.get_mut(&number) else { return };
        if log_file.key_file.take().is_none() {
            return;
        }
        let name = key_file::name(&log_file.name);
        drop(index);

        if let Err(error) = self.disk.remove(&name) {
            tracing::warn!(%error, name, "failed to remove the key file of a corrupt log file");
        }
    }

    /// Applies a batch if the epoch matches. An unsynced batch becomes durable with the next sync.
    pub(super) fn write(
        &self,
        epoch: Epoch,
        batch: FrameBatch<'_>,
        options: WriteOptions,
        before_sync: Option<BeforeSync>,
    ) -> Result<(), StoreError> {
        let _call = self.monitor.begin();
        self.writes_started.fetch_add(1, Ordering::Relaxed);
        let mut log = self.writer();
        if self.epoch() != epoch {
            return Err(StoreError::EpochChanged);
        }
        let options = WriteOptions { synced: options.synced && self.syncs_every_batch(), ..options };
        self.commit(&mut log, batch, options, before_sync)?;
        drop(log);
        self.budget.check_if_due(&self.shared);
        Ok(())
    }

    /// Deletes up to [`limits::STORE_DELETE_STEP`] records of a bucket, and returns their number.
    pub(super) fn delete_some(&self, bucket: Bucket) -> Result<u64, StoreError> {
        let _call = self.monitor.begin();
        let mut log = self.writer();

        let (keys, ..) = self.shared.read().page(&ScanRange::first(bucket, limits::STORE_DELETE_STEP));
        let to_delete = |(key, _)| Mutation::Delete { slot: StorageKey { bucket, key } };
        let deletions: Vec<_> = keys.into_iter().map(to_delete).collect();

        if !deletions.is_empty() {
            let batch = FrameBatch { mutations: &deletions, headers: &[] };
            self.commit(
                &mut log,
                batch,
                WriteOptions { synced: self.syncs_every_batch(), ..WriteOptions::SYNCED },
                None,
            )?;
        }
        Ok(deletions.len() as u64)
    }

    /// Durably replaces the epoch `from` with a new one.
    pub(super) fn renew_epoch(&self, from: Epoch, is_intact: bool) -> Result<Epoch, StoreError> {
        let _call = self.monitor.begin();
        // Hold the writer lock, so that no batch of the old epoch can follow the change.
        let mut log = self.writer();
        if self.epoch() != from {
            return Err(StoreError::EpochChanged);
        }

        let epoch = epoch::generate(&self.env, &[Some(from)]);
        // The lineage changes first, so that the position file never has the new epoch with the old lineage.
        if !is_intact {
            *self.lineage.lock() = EpochLineage::starting_at(epoch);
        }
        self.epoch.store(epoch.0, Ordering::Release);
        self.commit(&mut log, FrameBatch::default(), WriteOptions::SYNCED, None)?;

        drop(log);
        self.save_position(false).map_err(|error| unavailable(&error))?;
        Ok(epoch)
    }

    /// Makes everything durable.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        let _call = self.monitor.begin();
        let mut log = self.writer();
        self.check_open()?;
        log.sync(&self.shared).map_err(|error| self.report_write_error(&error))
    }

    pub(super) fn size(&self) -> Result<StoreSize, StoreError> {
        self.check_open()?;
        let size = self.shared.read().size();
        Ok(StoreSize { footprint: size.bytes.max(self.file_bytes.load(Ordering::Relaxed)), ..size })
    }

    pub(super) fn shortage(&self) -> Shortage {
        let (index_bytes, live_bytes) = {
            let index = self.shared.read();
            (index.memory_bytes(), index.live_bytes())
        };
        let record_bytes = live_bytes.saturating_sub(self.live_target.load(Ordering::Relaxed));
        Shortage { index_bytes: self.budget.index_excess(index_bytes), record_bytes }
    }

    /// Measures the memory and the disk space.
    pub(super) fn resources(&self) -> Vec<ResourceUsage> {
        let mut resources = Vec::new();
        self.budget.check(&self.shared);
        let memory = self.budget.report(&self.shared);
        if let Some(usage) = memory.usage {
            // The cache shrinks when the index needs its memory.
            let used = usage.used.saturating_sub(memory.cache_bytes);
            resources.push(ResourceUsage { resource: Resource::Memory, used, limit: usage.limit, file_system: None });
        }
        if let Some(free) = self.disk.free_bytes() {
            self.inspect_files();
            let file_system = self.disk.file_system_id();
            let index = self.shared.read();
            // Spare files and key files hold no records. The log may hold less garbage now than the cleaner tolerates.
            let overhead = self.file_bytes.load(Ordering::Relaxed).saturating_sub(index.used_bytes());
            let used = overhead + index.used_bytes().max(index.live_bytes() + index.live_bytes() / 2);
            let limit = free.saturating_add(overhead + index.used_bytes());
            resources.push(ResourceUsage { resource: Resource::Disk, used, limit, file_system });
        }
        resources
    }

    pub(super) fn reserve_bytes(&self) -> u64 {
        match self.monitor.fault() {
            None => u64::MAX,
            Some(Fault::Full(_)) => self.writer().removal_bytes(&self.shared.read()),
            Some(_) => 0,
        }
    }

    /// Measures the free disk space, and updates [`Self::live_target`].
    pub(super) fn check_disk_space(&self) {
        let target = self.disk.free_bytes().and_then(|free| self.writer().live_target(&self.shared.read(), free));
        self.live_target.store(target.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Writes a batch, using the reserve if the disk is full and the batch is entitled to it.
    fn commit(
        &self,
        log: &mut Log,
        batch: FrameBatch<'_>,
        options: WriteOptions,
        before_sync: Option<BeforeSync>,
    ) -> Result<(), StoreError> {
        self.check_open()?;
        self.check_writable()?;

        let reason = match self.monitor.fault() {
            Some(Fault::Full(reason)) => reason,
            _ => match self.clean_and_append(log, batch, options, before_sync) {
                Err(StoreError::Full(reason)) => reason,
                result => return result,
            },
        };

        // The disk is full. Only deletes, bookkeeping and the empty batch that renews the epoch may use the space that
        // is reserved for this situation.
        let index = self.shared.read();
        let effect = match batch.effect(&index) {
            BatchEffect::Stores if options.uses_reserve => BatchEffect::DeletesAndGrows,
            effect => effect,
        };
        let is_admitted =
            batch.mutations.is_empty() || log.admits_when_full(&index, effect, format::length(batch.entries()));
        drop(index);
        if is_admitted {
            coverage::reached(Branch::DiskReserveUsed);
            self.append(log, &[], batch, options, Purpose::Maintenance, None)
        } else {
            coverage::reached(Branch::DiskFullRejected);
            Err(StoreError::Full(reason))
        }
    }

    /// Writes a batch without using the reserve. If the log needs cleaning, first does the batch's share of that work.
    fn clean_and_append(
        &self,
        log: &mut Log,
        batch: FrameBatch<'_>,
        options: WriteOptions,
        before_sync: Option<BeforeSync>,
    ) -> Result<(), StoreError> {
        let bytes = format::length(batch.entries());
        if log.should_leave_opening(&self.shared, bytes) {
            self.leave_opening(log, bytes)?;
        }

        let index = self.shared.read();
        let should_clean = log.has_survivor_file() || log.needs_cleaning(&index);
        let budget = should_clean.then(|| log.cleaning_budget(&index, bytes));
        drop(index);
        let relocated = budget.map_or_else(Vec::new, |work| log.advance_cleaning(&self.shared, work, u64::MAX, false));
        self.append(log, &relocated, batch, options, Purpose::Records, before_sync)
    }

    /// Starts a new file with space for `bytes`, after an opening for [survivors](super::survivors).
    fn leave_opening(&self, log: &mut Log, bytes: u64) -> Result<(), StoreError> {
        let mut trailer = self.next_trailer(false);
        trailer.position.commits += limits::STORE_OPENING_FRAMES;
        let result = log.leave_opening(&self.shared, &trailer, bytes);
        if log.last_frame == trailer.position.commits {
            self.record_frame(&trailer);
        }
        self.files_changed.notify_one();
        result.map_err(|error| self.report_write_error(&error))
    }

    fn append(
        &self,
        log: &mut Log,
        relocated: &[Relocated],
        batch: FrameBatch<'_>,
        options: WriteOptions,
        purpose: Purpose,
        before_sync: Option<BeforeSync>,
    ) -> Result<(), StoreError> {
        let trailer = self.next_trailer(false);
        let file_number = log.file_number;
        // The batch comes last, so that it overrides a relocated record with the same key.
        let entries = relocated.iter().map(Relocated::entry).chain(batch.entries());
        let written = log.append(&self.shared, &trailer, entries, (options, purpose), before_sync);

        if log.file_number != file_number {
            self.files_changed.notify_one();
        }
        let is_applied = log.last_frame == trailer.position.commits;
        if is_applied {
            self.record_frame(&trailer);
            if !relocated.is_empty() {
                log.cleaner.has_unwritten_deletions = false;
            }
        }
        written.map_err(|error| {
            let reported = self.report_write_error(&error);
            // Of the possible errors, only `Unavailable` tells the caller that the batch may have been applied.
            if is_applied { unavailable(&error) } else { reported }
        })
    }

    /// Starts a [compaction](Log::start_compaction), which maintenance and later writes carry out.
    pub(super) fn start_compaction(&self) -> Result<(), StoreError> {
        let mut log = self.writer();
        self.check_open()?;
        log.start_compaction(&self.shared.read());
        self.is_reclaiming.store(true, Ordering::Release);
        Ok(())
    }

    /// Takes one step to reclaim space. Returns false if there was nothing to do.
    pub(super) fn reclaim(&self) -> Result<bool, StoreError> {
        let mut log = self.writer();
        self.check_open()?;

        let is_full = matches!(self.monitor.fault(), Some(Fault::Full(_)));
        if is_full {
            log.abandon_survivors();
        }
        let Some(step) = log.next_reclaim_step(&self.shared.read(), is_full) else { return Ok(false) };
        match step {
            ReclaimStep::Clean => self.clean_step(&mut log, is_full)?,
            ReclaimStep::Rotate => {
                log.start_file(&self.shared, 0, Purpose::Maintenance)
                    .map_err(|error| self.report_write_error(&error))?;
                self.files_changed.notify_one();
            }
            ReclaimStep::LeaveOpening => self.leave_opening(&mut log, 0)?,
            ReclaimStep::Release => {
                log.release(&self.shared).map_err(|error| self.report_write_error(&error))?;
                self.files_changed.notify_one();
                // The released files may be enough to accept new records again.
                self.recovery_attempts.store(0, Ordering::Release);
                self.backoff_ticks.store(0, Ordering::Release);
            }
        }
        // The caller takes the next step at once, so hand the lock to a waiting writer first.
        MutexGuard::unlock_fair(log);
        Ok(true)
    }

    fn clean_step(&self, log: &mut Log, is_full: bool) -> Result<(), StoreError> {
        // The file with the last frame cannot be cleaned, so the newest file needs a frame of its own.
        let options = WriteOptions { synced: self.syncs_every_batch(), ..WriteOptions::SYNCED };
        let is_newest_empty =
            self.shared.read().files.values().next_back().is_some_and(|file| file.last_trailer.is_none());
        if is_newest_empty {
            self.append(log, &[], FrameBatch::default(), options, Purpose::Maintenance, None)?;
        }

        // Copy only as much as fits in the current file. If the ends of files were left unused, cleaning could use more
        // space than it frees.
        let space = log.space_in_current();
        let relocated = log.advance_cleaning(&self.shared, limits::STORE_CLEAN_PIECE, space, is_full);
        if relocated.is_empty() {
            return Ok(());
        }

        if is_full {
            let names = log.take_spares_to_merge(format::length(relocated.iter().map(Relocated::entry)));
            names
                .iter()
                .try_for_each(|name| self.disk.remove(name))
                .map_err(|error| self.report_write_error(&error))?;
        }
        // The reserve is sized for cleaning from the oldest file, so no other victim may use it.
        let purpose = if is_full { Purpose::Maintenance } else { Purpose::Records };
        self.append(log, &relocated, FrameBatch::default(), options, purpose, None)
    }

    /// Tries to recover from a fault, with exponential backoff. Recovery succeeds once enough spare files have been
    /// preallocated and all unsynced frames have been rewritten and synced.
    pub(super) fn recover_from_fault(&self) {
        // Deleted files do not come back.
        if matches!(self.monitor.fault(), None | Some(Fault::Down(_))) || self.closed.load(Ordering::Acquire) {
            return;
        }
        if self.backoff_ticks.fetch_update(Ordering::AcqRel, Ordering::Acquire, |ticks| ticks.checked_sub(1)).is_ok() {
            return;
        }

        let attempts = self.recovery_attempts.fetch_add(1, Ordering::AcqRel);
        let backoff = 1u32.checked_shl(attempts).map_or(limits::STORE_RECOVERY_PAUSE_MAX, |backoff| backoff - 1);
        self.backoff_ticks.store(backoff.min(limits::STORE_RECOVERY_PAUSE_MAX), Ordering::Release);

        let recovered = self.prepare_spares().and_then(|()| {
            let mut log = self.writer();
            // If a write has failed, there is no current file, and this starts a new one.
            let trailer = self.next_trailer(false);
            log.append(&self.shared, &trailer, std::iter::empty(), (WriteOptions::SYNCED, Purpose::Maintenance), None)?;
            self.record_frame(&trailer);
            Ok(())
        });

        match recovered {
            Ok(()) => {
                coverage::reached(Branch::DiskFaultRecovered);
                self.recovery_attempts.store(0, Ordering::Release);
                self.monitor.report(None);
                self.files_changed.notify_one();
            }
            Err(error) => tracing::debug!(%error, "the disk is still failing; will retry"),
        }
    }

    pub(super) fn has_lost_records(&self) -> bool {
        self.has_lost_records.load(Ordering::Acquire)
    }

    /// Removes the loss marker, a file that exists while the store is missing records. Call this after the lost records
    /// have been repaired.
    pub(super) fn mark_repaired(&self) -> Result<(), StoreError> {
        // Notice an acceptance that has raced with the repair. Otherwise its marker would apply to a later loss.
        self.poll_loss_markers().map_err(|error| unavailable(&error))?;
        // The repairs must be durable before the marker is gone.
        self.flush()?;
        let mut log = self.writer();
        self.disk.remove(loss::FILE_NAME).map_err(|error| unavailable(&error))?;
        log.must_mark_loss = false;
        self.has_lost_records.store(false, Ordering::Release);
        Ok(())
    }

    /// Checks whether the store has a loss that an operator could accept.
    pub(super) fn has_marked_loss(&self) -> bool {
        self.has_lost_records() || self.has_corrupt_records.load(Ordering::Acquire)
    }

    /// Checks whether an operator has accepted the loss of records by renaming a marker file.
    pub(super) fn poll_loss_markers(&self) -> io::Result<()> {
        if !self.has_marked_loss() || self.writer().must_mark_loss {
            return Ok(());
        }
        // Look at the loss marker first and clear its flag last, so that a node never ends its wait for an operator
        // without learning that it must replace the corrupt records.
        let is_still_lost = loss::is_marked(&*self.disk, loss::FILE_NAME)?;
        if loss::is_marked(&*self.disk, loss::ACCEPTED_FILE_NAME)? {
            self.is_loss_accepted.store(true, Ordering::Release);
        }
        if !is_still_lost && self.has_lost_records.swap(false, Ordering::AcqRel) {
            tracing::warn!("an operator accepted the loss of records; stale values may be served");
        }
        Ok(())
    }

    /// Removes the acceptance marker. Call this after the corrupt records have been replaced.
    pub(super) fn complete_accepted_loss(&self) -> Result<(), StoreError> {
        self.flush()?;
        self.disk.remove(loss::CORRUPT_FILE_NAME).map_err(|error| unavailable(&error))?;
        self.has_corrupt_records.store(false, Ordering::Release);
        self.disk.remove(loss::ACCEPTED_FILE_NAME).map_err(|error| unavailable(&error))?;
        self.is_loss_accepted.store(false, Ordering::Release);
        Ok(())
    }

    /// Records that the log has a frame with this trailer.
    pub(super) fn record_frame(&self, trailer: &BatchTrailer) {
        self.commits.store(trailer.position.commits, Ordering::Release);
        self.logged_epoch.store(trailer.position.epoch.0, Ordering::Release);
    }

    /// Writes the current position to the position file, once the log has reached it. A position that is ahead of the log
    /// would look like a rollback.
    pub(super) fn save_position(&self, clean: bool) -> io::Result<()> {
        let _guard = self.position_lock.lock();
        let position = self.position();
        if position.epoch.0 != self.logged_epoch.load(Ordering::Acquire) {
            return Ok(());
        }
        let saved = SavedPosition {
            position,
            clean,
            synced: self.syncs_every_batch(),
            run_id: self.run_id.clone(),
            lineage: Some(*self.lineage.lock()),
        };
        self.disk.write_position_file(&position_file::encode(&saved, &self.hash)?)
    }

    /// Closes the store, and records a clean shutdown if `clean` is set.
    pub(super) fn close(&self, clean: bool) -> Result<(), StoreError> {
        let mut log = self.writer();
        if self.closed.swap(true, Ordering::AcqRel) {
            return Err(StoreError::Unavailable("the store is closed".to_owned()));
        }

        log.abandon_survivors();
        let trailer = self.next_trailer(clean);
        let written =
            log.append(&self.shared, &trailer, std::iter::empty(), (WriteOptions::SYNCED, Purpose::Maintenance), None);
        let closed = written.and_then(|()| {
            self.record_frame(&trailer);
            self.save_position(clean)
        });

        self.shared.write().clear();
        log.current = None;
        log.spares.clear();
        // Unlock explicitly. Closing the file is not enough if a child process has been forked and has not called
        // `exec` yet, because that child shares the file descriptor.
        let lock = self.lock.lock().take();
        let unlocked = lock.map_or(Ok(()), |lock| lock.unlock());
        closed.and(unlocked).map_err(|error| unavailable(&error))
    }

    /// Reports a write error to the health monitor and converts it to a `StoreError`. It is called for errors that
    /// could not be resolved by starting a new log file.
    pub(super) fn report_write_error(&self, error: &io::Error) -> StoreError {
        if error.kind() == ErrorKind::InvalidInput {
            return StoreError::Misuse(error.to_string());
        }

        let reason = error.to_string();
        if is_full(error) {
            self.monitor.report(Some(Fault::Full(reason.clone())));
            return StoreError::Full(reason);
        }
        self.monitor.report(Some(Fault::ReadOnly(reason.clone())));
        StoreError::Unavailable(reason)
    }

    /// Fails if nothing at all may be written. A full disk still accepts deletes.
    fn check_writable(&self) -> Result<(), StoreError> {
        match self.monitor.fault() {
            Some(Fault::ReadOnly(reason)) => Err(StoreError::ReadOnly(reason)),
            Some(Fault::Down(reason)) => Err(StoreError::Unavailable(reason)),
            Some(Fault::Full(_) | Fault::LosingData(_)) | None => Ok(()),
        }
    }

    fn check_open(&self) -> Result<(), StoreError> {
        let closed = self.closed.load(Ordering::Acquire);
        if closed { Err(StoreError::Unavailable("the store is closed".to_owned())) } else { Ok(()) }
    }

    pub(super) fn position(&self) -> StoragePosition {
        StoragePosition { epoch: self.epoch(), opens: self.opens, commits: self.commits.load(Ordering::Acquire) }
    }

    pub(super) fn next_trailer(&self, clean: bool) -> BatchTrailer {
        let position = self.position();
        BatchTrailer {
            position: StoragePosition { commits: position.commits + 1, ..position },
            clean,
            synced: self.syncs_every_batch(),
        }
    }

    pub(super) fn syncs_every_batch(&self) -> bool {
        self.durability == Durability::EveryBatch
    }

    pub(super) fn writer(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }
}

/// The mutations that are written in one frame.
#[derive(Clone, Copy, Default)]
pub(super) struct FrameBatch<'a> {
    pub(super) mutations: &'a [Mutation],
    /// The header length of each mutation's value. Missing entries mean that the value has no header.
    pub(super) headers: &'a [usize],
}

impl<'a> FrameBatch<'a> {
    /// Classifies the batch by its effect on live data. A client's delete reaches the engine as a put of a tombstone (a
    /// record that consists only of a header), possibly together with bookkeeping records in the system bucket.
    fn effect(self, index: &Index) -> BatchEffect {
        let (mut added, mut removed, mut deletes, mut is_bookkeeping) = (0, 0, false, true);
        for (position, mutation) in self.mutations.iter().enumerate() {
            let StorageKey { bucket, key } = mutation.storage_key();
            let old = index.location(*bucket, key);
            removed += old.map_or(0, |location| location.size(key));
            is_bookkeeping &= *bucket == Bucket::SYSTEM && old.is_some();
            let Mutation::Put { value, .. } = mutation else {
                deletes = true;
                continue;
            };

            added += (format::ENTRY_LEN + key.len() + value.len()) as u64;
            if *bucket != Bucket::SYSTEM {
                if self.headers.get(position) != Some(&value.len()) {
                    return BatchEffect::Stores;
                }
                deletes |= old.is_some();
            }
        }

        match (deletes, added > removed) {
            (false, _) if is_bookkeeping => BatchEffect::Bookkeeping,
            (false, _) => BatchEffect::Stores,
            (true, true) => BatchEffect::DeletesAndGrows,
            (true, false) => BatchEffect::DeletesAndShrinks,
        }
    }

    fn entries(self) -> impl Iterator<Item = Entry<'a>> + Clone {
        self.mutations.iter().enumerate().map(move |(position, mutation)| {
            let StorageKey { bucket, key } = mutation.storage_key();
            let content = match mutation {
                Mutation::Put { value, .. } => Content::Value(value),
                Mutation::Delete { .. } => Content::Deleted,
            };
            let header = self.headers.get(position).map_or(HeaderLength::NONE, |bytes| HeaderLength::of(*bytes));
            Entry { bucket: *bucket, key, content, header }
        })
    }
}

/// Returns a record if it requires no disk read.
fn in_memory(index: &Index, storage_key: &StorageKey) -> Option<StoredValue> {
    match index.find(storage_key.bucket, &storage_key.key) {
        Lookup::Absent => Some(StoredValue::default()),
        Lookup::InMemory(value, is_checked) => Some(StoredValue { is_checked, ..Some(value).into() }),
        // A lost value must be reported, which may write to the disk.
        Lookup::Lost | Lookup::OnDisk(..) => None,
    }
}

fn in_memory_or_header(index: &Index, storage_key: &StorageKey, is_enough: impl Fn() -> bool) -> Option<StoredValue> {
    let header = || index.header(storage_key.bucket, &storage_key.key);
    in_memory(index, storage_key).or_else(|| header().filter(|stored| !stored.is_header || is_enough()))
}

fn prefetch<'a>(index: &Index, storage_keys: impl Iterator<Item = &'a StorageKey>, extent: Extent) {
    index.cache.prefetch(storage_keys.map(|storage_key| (storage_key.bucket, &*storage_key.key)), extent);
}

fn read_failed(error: &io::Error) -> StoreError {
    StoreError::ReadFailed(error.to_string())
}

fn unavailable(error: &io::Error) -> StoreError {
    StoreError::Unavailable(error.to_string())
}
