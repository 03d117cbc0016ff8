//! The embedded engine: an append-only log in reusable files, with an in-memory index of all keys.
//!
//! Each batch becomes one frame. The frame is appended to the newest file, synced if [`Durability`] requires it, and
//! only then applied to the index. When there is enough garbage, each batch also copies live records out of an older
//! file, until that file can be reused. `format` has the byte layout.
//!
//! A node overwrites small records at random keys, and by default each batch must be on disk before it is acknowledged.
//! An LSM tree would rewrite every record several times, and that I/O would delay the syncs that writes wait for. The
//! log avoids this, at the cost of keeping every key in memory. The index also holds each record's header, so an
//! overwrite need not read the old value. Background work holds the locks only for steps whose size does not depend on
//! the size of the store.
//!
//! The log uses the page cache, because `O_DIRECT` barely shortens a sync and would send reads of recent values to the
//! disk. Frames are not aligned to pages, because the padding would take space and would have to be cleaned.
//!
//! | module | purpose |
//! |---|---|
//! | `core` | reads, batches and error handling; start here |
//! | `disk`, `monitored_disk` | the file system interface, which simulations replace, and the record of its errors |
//! | `format` | the encoding of file heads and frames |
//! | `index`, `table` | the location and header of each record |
//! | `log`, `clean`, `release`, `maintenance`, `space` | appending, cleaning, spare files and the disk space policy |
//! | `preallocation` | allocating files, and writing zeros ahead of small frames |
//! | `survivors`, `survivor_file` | the files for the records that survive cleaning |
//! | `open`, `recovery`, `walk`, `key_file`, `sync_mark` | recovery at startup |
//! | `budget` | enforcement of the memory limit |
//! | `read_errors` | the decision whether an unreadable value is lost |
//! | `loss` | the markers for lost records |
//! | `migration` | conversion of fjall stores, with the `fjall-migration` feature |

mod budget;
mod clean;
pub(crate) mod core;
pub(crate) mod disk;
pub(crate) mod format;
pub(crate) mod index;
mod key_file;
mod log;
pub(crate) mod loss;
mod maintenance;
#[cfg(feature = "fjall-migration")]
mod migration;
mod monitored_disk;
pub(crate) mod open;
mod preallocation;
mod read_errors;
pub(crate) mod recovery;
mod release;
mod space;
mod survivor_file;
mod survivors;
pub(crate) mod sync_mark;
mod table;
mod walk;

#[cfg(test)]
mod process_tests;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::{Env, IoPool, StopOnDrop};
use dynamomini_common::files::{create_directory, remove_unfinished};
use dynamomini_model::capacity::ResourceUsage;
use dynamomini_model::types::{Bucket, Epoch, Partitions};
use tokio::time::{Interval, MissedTickBehavior};

use crate::embedded::core::{EngineCore, FrameBatch};
use crate::embedded::disk::Directory;
use crate::embedded::open::OpenParams;
use crate::epoch::EpochLineage;
use crate::error::is_full;
use crate::memory_limit::{MemoryProbe, MemoryReport, MemoryState};
use crate::position_file::PositionFile;
use crate::prefetch::Extent;
use crate::{
    BeforeSync, Durability, Health, KeyListing, Mutation, OpenError, ScanPage, ScanRange, Shortage, StorageKey,
    StoreError, StoreIdentity, StoreSize, StoredValue, Warning, WriteOptions, limits,
};

/// The time that closing waits for background tasks to finish.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The subdirectory of a store that holds the log.
const LOG_DIRECTORY: &str = "log";
/// The name of a store's position file.
const POSITION_FILE: &str = "store.memo";

/// The options of the embedded engine.
#[derive(Debug, Clone)]
pub struct EmbeddedOptions {
    /// The sync policy.
    pub durability: Durability,
    /// The capacity of the value cache, in bytes. This excludes the index and the unsynced frames. Those frames occupy
    /// at most [`limits::STORE_UNSYNCED_BYTES_MAX`] bytes.
    pub cache_bytes: usize,
    /// The source of memory measurements. Without one, no memory limit is enforced.
    pub memory_probe: Option<MemoryProbe>,
}

/// An open embedded store. Clones share it. Dropping the last clone without [`super::Engine::close`] counts as a crash.
#[derive(Clone)]
pub struct Embedded {
    core: Arc<EngineCore>,
    /// The threads for reads. Writes need no such limit, because each write loop of the replica has only one in
    /// flight.
    readers: IoPool,
    /// Stops the background tasks when the last clone is dropped.
    scope: Arc<StopOnDrop>,
}

impl std::fmt::Debug for Embedded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Embedded").field("epoch", &self.epoch()).field("health", &self.health()).finish_non_exhaustive()
    }
}

impl Embedded {
    pub(super) async fn open(
        directory: &Path,
        options: EmbeddedOptions,
        identity: &StoreIdentity,
        env: &Env,
        may_salvage: bool,
    ) -> Result<(Self, Vec<Warning>), OpenError> {
        let scope = env.child();
        let database = directory.join("db");
        let directory = directory.to_owned();
        let identity = identity.clone();
        let engine_env = scope.clone();
        let opened = env.blocking(move || open_directory(&directory, options, identity, engine_env, may_salvage)).await;

        match opened {
            Some(opened) => opened.map(|(core, warnings)| (Self::start(core, scope), warnings)),
            None if env.is_stopping() => Err(OpenError::Stopping),
            // fjall panics on some kinds of corruption.
            None => Err(OpenError::Corrupt { directory: database, reason: "reading it caused a panic".to_owned() }),
        }
    }

    /// Starts the background tasks in `scope`.
    pub(crate) fn start(core: EngineCore, scope: Env) -> Self {
        let core = Arc::new(core);
        // Trigger the preallocation of spare files.
        core.files_changed.notify_one();
        scope.spawn("store.syncer", sync(Arc::downgrade(&core), scope.clone()));
        scope.spawn("store.keeper", maintain(Arc::downgrade(&core), scope.clone()));
        let readers = IoPool::new(&scope, limits::STORE_READ_THREADS);
        Self { core, readers, scope: Arc::new(StopOnDrop(scope)) }
    }

    /// Keeps new log files at the minimum length, so that a small store has as many files as a large one.
    #[cfg(test)]
    pub(crate) fn keep_files_short(&self) {
        let mut log = self.core.writer();
        log.file_max = log.file_min;
    }

    pub(super) fn buckets(&self) -> Partitions {
        self.core.buckets
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.core.epoch()
    }

    pub(super) fn gaps(&self) -> Option<u64> {
        self.core.gaps
    }

    pub(super) fn memory_state(&self) -> MemoryState {
        self.core.budget.state()
    }

    pub(super) fn shortage(&self) -> Shortage {
        self.core.shortage()
    }

    pub(super) async fn reserve_bytes(&self) -> Result<u64, StoreError> {
        self.run(|core| Ok(core.reserve_bytes())).await
    }

    pub(super) async fn resources(&self) -> Result<Vec<ResourceUsage>, StoreError> {
        self.run(|core| Ok(core.resources())).await
    }

    pub(super) fn memory_report(&self) -> MemoryReport {
        self.core.budget.report(&self.core.shared)
    }

    pub(super) fn has_lost_records(&self) -> bool {
        self.core.has_lost_records()
    }

    pub(super) fn loss_cause(&self) -> Option<loss::LossCause> {
        self.core.loss_cause
    }

    pub(super) fn has_deleted_file(&self) -> bool {
        self.core.has_deleted_file.load(Ordering::Relaxed)
    }

    pub(super) async fn mark_repaired(&self) -> Result<(), StoreError> {
        self.run(EngineCore::mark_repaired).await
    }

    pub(super) fn epoch_lineage(&self) -> EpochLineage {
        *self.core.lineage.lock()
    }

    pub(super) fn is_loss_accepted(&self) -> bool {
        !self.core.has_lost_records() && self.core.is_loss_accepted.load(Ordering::Acquire)
    }

    pub(super) async fn complete_accepted_loss(&self) -> Result<(), StoreError> {
        self.run(EngineCore::complete_accepted_loss).await
    }

    pub(super) fn had_unclean_shutdown(&self) -> bool {
        self.core.had_unclean_shutdown
    }

    pub(super) async fn renew_epoch(&self, from: Epoch, is_intact: bool) -> Result<Epoch, StoreError> {
        self.run(move |core| core.renew_epoch(from, is_intact)).await
    }

    pub(super) fn get_cached(&self, storage_keys: &[StorageKey]) -> Option<Vec<StoredValue>> {
        self.core.get_cached(storage_keys)
    }

    pub(super) fn get_one_cached(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        self.core.get_one_cached(storage_key)
    }

    pub(super) fn record_bytes(&self, storage_key: &StorageKey) -> usize {
        self.core.shared.read().location(storage_key.bucket, &storage_key.key).map_or(0, |location| location.bytes())
    }

    pub(super) fn page_bytes(&self, range: &ScanRange) -> usize {
        self.core.shared.read().page_bytes(range)
    }

    pub(super) fn get_cached_or_header(&self, storage_key: &StorageKey, is_header_enough: bool) -> Option<StoredValue> {
        self.core.get_one_cached_or_header(storage_key, is_header_enough)
    }

    pub(super) fn prefetch<'a>(&self, storage_keys: impl Iterator<Item = &'a StorageKey>, extent: Extent) {
        self.core.prefetch(storage_keys, extent);
    }

    pub(super) fn get_header(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        self.core.shared.read().header(storage_key.bucket, &storage_key.key)
    }

    pub(super) fn get_blocking(&self, storage_key: &StorageKey) -> Option<StoredValue> {
        self.core.get_many::<StoredValue>(std::slice::from_ref(storage_key)).ok()?.pop()
    }

    pub(super) async fn get_many<T>(&self, storage_keys: &[StorageKey]) -> Result<Vec<T>, StoreError>
    where
        T: From<StoredValue> + Send + 'static,
    {
        if let Some(found) = self.core.get_cached(storage_keys) {
            return Ok(found);
        }
        let storage_keys = storage_keys.to_vec();
        self.read(move |core| core.get_many(&storage_keys)).await
    }

    /// Reads records for a read-modify-write. The index holds each record's header. A record is therefore read from
    /// disk only if it is not cached and the caller needs more than the header.
    pub(super) async fn get_for_update(
        &self,
        storage_keys: &[StorageKey],
        is_header_enough: impl Fn(&StorageKey) -> bool,
    ) -> Result<Vec<StoredValue>, StoreError> {
        let cached = self.core.get_cached_or_header(storage_keys, is_header_enough)?;
        let uncached = storage_keys.iter().zip(&cached).filter(|(_, stored)| stored.is_none());
        let uncached: Vec<StorageKey> = uncached.map(|(storage_key, _)| storage_key.clone()).collect();

        let read =
            if uncached.is_empty() { Vec::new() } else { self.read(move |core| core.get_many(&uncached)).await? };
        let mut read = read.into_iter();
        Ok(cached.into_iter().filter_map(|stored| stored.or_else(|| read.next())).collect())
    }

    pub(super) async fn write(
        &self,
        epoch: Epoch,
        mutations: Vec<Mutation>,
        headers: Vec<usize>,
        options: WriteOptions,
        before_sync: Option<BeforeSync>,
    ) -> Result<(), StoreError> {
        self.wait_while_hung().await;
        self.run(move |core| {
            core.write(epoch, FrameBatch { mutations: &mutations, headers: &headers }, options, before_sync)
        })
        .await
    }

    pub(super) fn syncs_every_batch(&self) -> bool {
        self.core.syncs_every_batch()
    }

    pub(super) async fn scan(&self, range: ScanRange) -> Result<ScanPage, StoreError> {
        if let Some(page) = self.core.scan_in_memory(&range) {
            // A listing of many small buckets must let other tasks run.
            tokio::task::coop::consume_budget().await;
            return Ok(page);
        }
        self.read(move |core| core.scan(&range)).await
    }

    pub(super) async fn list_keys(&self, listings: &[KeyListing]) -> Result<Vec<Vec<Bytes>>, StoreError> {
        if listings.iter().map(|listing| listing.count).sum::<usize>() <= limits::STORE_INLINE_ROWS_MAX {
            tokio::task::coop::consume_budget().await;
            return self.core.list_keys(listings);
        }
        let listings = listings.to_vec();
        self.read(move |core| core.list_keys(&listings)).await
    }

    pub(super) async fn delete_bucket(&self, bucket: Bucket) -> Result<u64, StoreError> {
        let mut deleted = 0;
        loop {
            // Each step is a separate job, so that waiting writes can run in between.
            let step = self.run(move |core| core.delete_some(bucket)).await?;
            deleted += step;
            if step < limits::STORE_DELETE_STEP as u64 {
                return Ok(deleted);
            }
        }
    }

    pub(super) async fn start_compaction(&self) -> Result<(), StoreError> {
        self.run(EngineCore::start_compaction).await
    }

    pub(super) async fn flush(&self) -> Result<(), StoreError> {
        self.wait_while_hung().await;
        self.run(EngineCore::flush).await
    }

    pub(super) async fn size(&self) -> Result<StoreSize, StoreError> {
        self.core.size()
    }

    pub(super) fn health(&self) -> Health {
        self.core.monitor.health()
    }

    pub(super) fn latency(&self) -> Duration {
        self.core.monitor.latency()
    }

    pub(super) fn recurring_error(&self) -> Option<String> {
        self.core.monitor.errors.recurring()
    }

    pub(super) async fn close(self, clean: bool) -> Result<(), StoreError> {
        let unfinished = self.scope.0.shutdown(CLOSE_TIMEOUT).await;
        if unfinished > 0 {
            tracing::warn!("timed out waiting for storage maintenance to stop");
        }
        self.run(move |core| core.close(clean)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&EngineCore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let core = self.core.clone();
        self.complete(self.core.env.blocking(move || job(&core))).await
    }

    /// Like [`Self::run`], for a job that only reads.
    async fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce(&EngineCore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let core = self.core.clone();
        self.complete(self.readers.run(move || job(&core))).await
    }

    /// Waits until a simulated disk completes writes again.
    async fn wait_while_hung(&self) {
        if self.core.disk.is_hung() {
            let _call = self.core.monitor.begin();
            while self.core.disk.is_hung() {
                wait(limits::STORE_SLOW).await;
            }
        }
    }

    /// Waits for a blocking job, and for the latency of a simulated disk.
    async fn complete<T>(&self, job: impl Future<Output = Option<Result<T, StoreError>>>) -> Result<T, StoreError> {
        let delay = self.core.disk.delay();
        let _slow = (!delay.is_zero()).then(|| self.core.monitor.begin());

        wait(delay / 2).await;
        let result = job.await;
        wait(delay / 2).await;
        result.unwrap_or_else(|| Err(StoreError::Corrupt("a storage operation panicked".to_owned())))
    }
}

/// Checks that the embedded store in `directory`, if there is one, belongs to `identity` and has a known format. The check
/// changes nothing, and the store may be open.
///
/// # Errors
/// Returns the error with which opening the store would fail.
pub fn check_embedded_store(directory: &Path, identity: &StoreIdentity) -> Result<(), OpenError> {
    let log_dir = directory.join(LOG_DIRECTORY);
    let disk = Directory::at(log_dir.clone(), PositionFile::new(directory.join(POSITION_FILE)));
    open::check_heads(&disk, &log_dir, identity)
}

/// Opens the store in a directory of the real file system.
fn open_directory(
    directory: &Path,
    options: EmbeddedOptions,
    identity: StoreIdentity,
    env: Env,
    may_salvage: bool,
) -> Result<(EngineCore, Vec<Warning>), OpenError> {
    let failed = |error| OpenError::File { path: directory.to_owned(), error };
    create_directory(directory).map_err(failed)?;
    // Lock first, so that two processes never share the log or the position file.
    let lock = Some(open::lock(directory)?);
    remove_unfinished(directory).map_err(failed)?;
    #[cfg(feature = "fjall-migration")]
    let migration_warning = migration::migrate(directory, &identity, &env)?;
    #[cfg(not(feature = "fjall-migration"))]
    let migration_warning = reject_fjall_store(directory).map(|()| None)?;

    let log_dir = directory.join(LOG_DIRECTORY);
    let position_file = PositionFile::new(directory.join(POSITION_FILE));
    let disk = Arc::new(Directory::open(log_dir.clone(), position_file).map_err(failed)?);

    let file_min = limits::STORE_FILE_MIN;
    let run_id = disk::boot_id();
    let EmbeddedOptions { durability, cache_bytes, memory_probe } = options;
    let (core, mut warnings) = OpenParams {
        disk,
        log_dir,
        lock,
        durability,
        cache_bytes,
        memory_probe,
        identity,
        file_min,
        run_id,
        env,
        may_salvage,
    }
    .open()?;
    warnings.extend(migration_warning);
    Ok((core, warnings))
}

/// Fails if `directory` holds a fjall store whose migration has not finished. Without this check, opening the directory
/// would create an empty log and ignore the old records.
#[cfg(any(test, not(feature = "fjall-migration")))]
fn reject_fjall_store(directory: &Path) -> Result<(), OpenError> {
    let exists = |name: &str| {
        let path = directory.join(name);
        path.try_exists().map_err(|error| OpenError::File { path, error })
    };
    if exists(LOG_DIRECTORY)? || !(exists("db")? || exists("db.taken")?) {
        return Ok(());
    }
    Err(OpenError::Unsuitable {
        what: open::describe_store(directory),
        reason: "it is a fjall store, and this program was built without the `fjall-migration` feature".to_owned(),
        remedy: "start the node once with a build that has the default features".to_owned(),
    })
}

/// Syncs the log at the interval that the durability requires. This is a separate task so that slow maintenance cannot
/// delay a sync.
async fn sync(core: Weak<EngineCore>, env: Env) {
    let Some(durability) = core.upgrade().map(|core| core.durability) else { return };
    let mut tick = timer(
        &env,
        match durability {
            Durability::Interval(interval) => interval.max(limits::STORE_SYNC_INTERVAL_MIN),
            Durability::Off | Durability::EveryBatch => limits::STORE_UNSYNCED_MAX,
        },
    );

    loop {
        tokio::select! {
            biased;
            () = env.stopped() => return,
            _ = tick.tick() => {}
        }
        let Some(core) = core.upgrade() else { return };
        run_job(core, sync_now).await;
    }
}

/// Runs maintenance jobs until the store is dropped or the scope is stopped.
async fn maintain(core: Weak<EngineCore>, env: Env) {
    let Some(files_changed) = core.upgrade().map(|core| core.files_changed.clone()) else { return };
    let mut position_timer = timer(&env, limits::STORE_POSITION_FILE_INTERVAL);
    let mut last_commits = None;

    loop {
        let job: fn(&EngineCore) = tokio::select! {
            biased;
            () = env.stopped() => return,
            () = env.tick(limits::STORE_MAINTENANCE_INTERVAL) => {
                let Some(core) = core.upgrade() else { return };
                let commits = core.commits.load(Ordering::Acquire);
                // Do not wake a blocking thread if the store is idle and healthy.
                let is_unchanged = last_commits.replace(commits) == Some(commits);
                if is_unchanged && !needs_maintenance(&core) {
                    continue;
                }
                run_maintenance
            }
            _ = position_timer.tick() => save_position,
            () = files_changed.notified() => prepare,
        };

        let Some(core) = core.upgrade() else { return };
        run_job(core, job).await;
    }
}

fn timer(env: &Env, period: Duration) -> Interval {
    let mut timer = tokio::time::interval_at(env.next_tick(period), period);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

async fn run_job(core: Arc<EngineCore>, job: fn(&EngineCore)) {
    let env = core.env.clone();
    if env.blocking(move || job(&core)).await.is_none() && !env.is_stopping() {
        tracing::error!("storage maintenance panicked");
    }
}

fn sync_now(core: &EngineCore) {
    // `flush` reports its own failure to the health monitor.
    if core.monitor.fault().is_none()
        && let Err(error) = core.flush()
    {
        tracing::warn!(%error, "failed to sync the log; will retry");
    }
}

/// Checks whether maintenance has work to do even if nothing has been written.
fn needs_maintenance(core: &EngineCore) -> bool {
    core.is_reclaiming.load(Ordering::Acquire)
        || core.monitor.fault().is_some()
        || core.budget.state().is_tight
        || core.live_target.load(Ordering::Relaxed) != u64::MAX
        || core.has_marked_loss()
        || !core.shared.read_errors.due(1).is_empty()
}

fn run_maintenance(core: &EngineCore) {
    core.budget.check(&core.shared);
    // The index is locked for one small step at a time.
    while core.shared.write().cache.shrink_step() {}
    core.shared.write().compact_at = core.budget.state().is_tight.then(|| core.env.wall_ms());
    for _ in 0..limits::STORE_COMPACTION_STEPS {
        if core.shared.write().compact_step() {
            break;
        }
    }
    core.check_disk_space();
    if core.inspected_at.lock().is_none_or(|at| at.elapsed() >= limits::STORE_INSPECTION_INTERVAL) {
        core.inspect_files();
    }

    if let Err(error) = core.poll_loss_markers() {
        tracing::warn!(%error, "failed to check the loss marker; will retry");
    }
    // On a full disk, the spare files get the free space first.
    if core.monitor.fault().is_none()
        && let Err(error) = core.write_collected_keys()
    {
        tracing::debug!(%error, "failed to write a key file; will rebuild it from the log");
    }
    core.retry_failed_reads();
    reclaim_space(core);
    core.recover_from_fault();
}

/// Reclaims disk space until a write arrives. Writes clean the log in proportion to their size, which spreads the work
/// evenly. Further cleaning would come in bursts and slow them down. A disk fault, such as a full disk, is the
/// exception, because writes clean nothing then.
fn reclaim_space(core: &EngineCore) {
    let writes = core.writes_started.load(Ordering::Relaxed);
    core.is_reclaiming.store(false, Ordering::Release);
    for _ in 0..limits::STORE_CLEAN_PIECES {
        match core.reclaim() {
            Ok(true) => core.is_reclaiming.store(true, Ordering::Release),
            Ok(false) => return,
            Err(error) => return tracing::debug!(%error, "failed to reclaim disk space; will retry"),
        }
        if core.writes_started.load(Ordering::Relaxed) != writes && core.monitor.fault().is_none() {
            return;
        }
    }
}

fn prepare(core: &EngineCore) {
    // Save the position first. If the log file that was just started goes missing, the next startup can then detect the
    // loss.
    save_position(core);
    core.check_disk_space();
    if let Err(error) = core.trim() {
        tracing::warn!(%error, "failed to truncate a log file; will retry");
    }
    match core.prepare_spares().and_then(|()| core.write_key_files()) {
        Ok(()) => {}
        // The health monitor reports a full disk once writes need the space.
        Err(error) if is_full(&error) => tracing::debug!(%error, "no space for a spare file or a key file"),
        Err(error) => tracing::warn!(%error, "failed to prepare a spare file or a key file; will retry"),
    }
    core.inspect_files();
}

fn save_position(core: &EngineCore) {
    if let Err(error) = core.save_position(false) {
        tracing::warn!(%error, "failed to write the position file; will retry");
    }
}

/// Sleeps for `delay`. A zero delay returns at once, because even a zero-length timer would yield.
async fn wait(delay: Duration) {
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
}
