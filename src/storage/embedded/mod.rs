//! The embedded engine: an append-only log in files that are used again, and an index of all keys in memory.
//!
//! Each batch is one frame: written at the end of the newest file, synced if [`Durability`] says so, and only then told
//! to the index. What still counts of the oldest file is written again, a little with each batch, until that file can
//! be the next one. `docs/design/stored-form.md` has the reasons and the bytes.
//!
//! | module | what it is |
//! |---|---|
//! | `disk` | what the engine asks of a disk; a simulation has one that fails |
//! | `format` | the bytes |
//! | `index`, `table` | where each record lies, what a write needs of it, and values that were used lately |
//! | `log`, `clean`, `prepare`, `space` | appending, cleaning, spare files, and the disk space policy |
//! | `walk`, `keys`, `watermark`, `load`, `open` | recovery at startup |
//! | `takeover` | storages of earlier versions |
//! | `core` | batches, reads, failures |

mod clean;
pub(crate) mod core;
pub(crate) mod disk;
pub(crate) mod format;
pub(crate) mod index;
mod key_file;
pub(crate) mod recovery;
mod log;
pub(crate) mod open;
mod maintenance;
mod space;
mod table;
mod migration;
mod walk;
pub(crate) mod watermark;

#[cfg(test)]
mod process_tests;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Interval, MissedTickBehavior};

use crate::common::env::{Env, StopOnDrop};
use crate::common::limits;
use crate::model::types::{Bucket, Epoch, Partitions};
use crate::storage::embedded::core::{Batch, EngineCore};
use crate::storage::embedded::disk::Folder;
use crate::storage::embedded::open::Opening;
use crate::storage::files::create_directory;
use crate::storage::position_file::PositionFile;
use crate::storage::{
    Durability, Health, Held, Mutation, OpenError, ScanPage, ScanRange, StorageKey, StoreError, StoreIdentity,
    StoreSize, Terms, Warning,
};

/// How long closing waits for the keeper to finish what it is doing.
const CLOSE_PATIENCE: Duration = Duration::from_secs(30);

/// How the embedded engine is to work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EmbeddedOptions {
    /// When writes are safe.
    pub durability: Durability,
    /// Memory for values that were used lately, in bytes. The keys and headers of all records are in memory beside it,
    /// and of values up to [`limits::STORE_UNSYNCED_BYTES_MAX`] that are not synced yet.
    pub cache_bytes: usize,
}

/// An open embedded storage. Clones share it; when the last is dropped without [`super::Engine::close`], the storage
/// counts as crashed.
#[derive(Clone)]
pub struct Embedded {
    core: Arc<EngineCore>,
    /// Ends the keeper with the engine.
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
    ) -> Result<(Self, Vec<Warning>), OpenError> {
        let scope = env.child();
        let database = directory.join("db");
        let directory = directory.to_owned();
        let identity = identity.clone();
        let within = scope.clone();
        let opened = env.blocking(move || open_folder(&directory, options, identity, within)).await;

        match opened {
            Some(opened) => opened.map(|(core, warnings)| (Self::start(core, scope), warnings)),
            None if env.is_stopping() => Err(OpenError::Stopping),
            // fjall panics over some files that are not as it left them.
            None => Err(OpenError::Damaged { directory: database, reason: "reading it failed".to_owned() }),
        }
    }

    /// Has the storage looked after, in this scope.
    pub(crate) fn start(core: EngineCore, scope: Env) -> Self {
        let core = Arc::new(core);
        // The next files.
        core.begun.notify_one();
        scope.spawn("store.syncer", sync(Arc::downgrade(&core), scope.clone()));
        scope.spawn("store.keeper", keep(Arc::downgrade(&core), scope.clone()));
        Self { core, scope: Arc::new(StopOnDrop(scope)) }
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

    pub(super) fn was_left_open(&self) -> bool {
        self.core.was_left_open
    }

    pub(super) async fn renew_epoch(&self, from: Epoch, _reason: &str) -> Result<Epoch, StoreError> {
        self.run(move |core| core.renew_epoch(from)).await
    }

    pub(super) fn recall(&self, storage_keys: &[StorageKey]) -> Option<Vec<Held>> {
        self.core.recall(storage_keys)
    }

    pub(super) async fn get_many<T>(&self, storage_keys: &[StorageKey]) -> Result<Vec<T>, StoreError>
    where
        T: From<Held> + Send + 'static,
    {
        if let Some(found) = self.core.recall(storage_keys) {
            return Ok(found);
        }
        let storage_keys = storage_keys.to_vec();
        self.run(move |core| core.get_many(&storage_keys)).await
    }

    /// Reads only the records of which memory has too little.
    pub(super) async fn get_to_write(
        &self,
        storage_keys: &[StorageKey],
        is_header_enough: impl Fn(&StorageKey) -> bool,
    ) -> Result<Vec<Held>, StoreError> {
        let known = self.core.recall_each(storage_keys, is_header_enough)?;
        let unknown = storage_keys.iter().zip(&known).filter(|(_, held)| held.is_none());
        let unknown: Vec<StorageKey> = unknown.map(|(storage_key, _)| storage_key.clone()).collect();

        let read = if unknown.is_empty() { Vec::new() } else { self.run(move |core| core.get_many(&unknown)).await? };
        let mut read = read.into_iter();
        Ok(known.into_iter().filter_map(|held| held.or_else(|| read.next())).collect())
    }

    pub(super) async fn write(
        &self,
        epoch: Epoch,
        mutations: Vec<Mutation>,
        headers: Vec<usize>,
        terms: Terms,
    ) -> Result<(), StoreError> {
        self.run(move |core| core.write(epoch, Batch { mutations: &mutations, headers: &headers }, terms)).await
    }

    pub(super) async fn scan(&self, range: ScanRange) -> Result<ScanPage, StoreError> {
        self.run(move |core| core.scan(&range)).await
    }

    pub(super) async fn delete_bucket(&self, bucket: Bucket) -> Result<u64, StoreError> {
        let mut gone = 0;
        loop {
            // One hop per step, so that writes that wait get their turn between them.
            let step = self.run(move |core| core.delete_some(bucket)).await?;
            gone += step;
            if step < limits::STORE_DELETE_STEP as u64 {
                return Ok(gone);
            }
        }
    }

    pub(super) async fn flush(&self) -> Result<(), StoreError> {
        self.run(EngineCore::flush).await
    }

    pub(super) async fn size(&self) -> Result<StoreSize, StoreError> {
        self.core.size()
    }

    pub(super) fn health(&self) -> Health {
        self.core.pulse.health()
    }

    pub(super) async fn close(self, clean: bool) -> Result<(), StoreError> {
        let left = self.scope.0.shutdown(CLOSE_PATIENCE).await;
        if left > 0 {
            tracing::warn!("the storage's keeper did not end in time");
        }
        self.run(move |core| core.close(clean)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&EngineCore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let core = self.core.clone();
        let delay = self.core.disk.delay();
        let _slow = (!delay.is_zero()).then(|| self.core.pulse.begin());

        wait(delay / 2).await;
        let result = self.core.env.blocking(move || job(&core)).await;
        wait(delay / 2).await;
        result.unwrap_or_else(|| Err(StoreError::Damaged("a transaction ended in a panic".to_owned())))
    }
}

/// Opens the storage in a directory of the system's.
fn open_folder(
    directory: &Path,
    options: EmbeddedOptions,
    identity: StoreIdentity,
    env: Env,
) -> Result<(EngineCore, Vec<Warning>), OpenError> {
    let failed = |error| OpenError::File { path: directory.to_owned(), error };
    create_directory(directory).map_err(failed)?;
    // Locked before anything is looked at, so that two processes share neither the files nor the position file.
    let lock = Some(open::lock(directory)?);
    let taken_over = migration::take_over(directory, &identity, &env)?;

    let folder = directory.join("log");
    let position_file = PositionFile::at(directory.join("store.memo"));
    let disk = Arc::new(Folder::open(folder.clone(), position_file).map_err(failed)?);

    let file_min = limits::STORE_FILE_MIN;
    let run = open::machine_run();
    let EmbeddedOptions { durability, cache_bytes } = options;
    let (core, mut warnings) =
        Opening { disk, folder, lock, durability, cache_bytes, identity, file_min, run, env }.run()?;
    warnings.extend(taken_over);
    Ok((core, warnings))
}

/// Syncs the storage as often as its durability says, whatever else is done for it.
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

/// Looks after the storage until it is dropped or told to stop.
async fn keep(core: Weak<EngineCore>, env: Env) {
    let Some(begun) = core.upgrade().map(|core| core.begun.clone()) else { return };
    let mut saving = timer(&env, limits::STORE_POSITION_FILE_INTERVAL);
    let mut looked_at = None;

    loop {
        let job: fn(&EngineCore) = tokio::select! {
            biased;
            () = env.stopped() => return,
            () = env.tick(limits::STORE_MAINTENANCE_INTERVAL) => {
                let Some(core) = core.upgrade() else { return };
                let commits = core.commits.load(Ordering::Acquire);
                // Nothing was written since, and nothing is wrong: a thread would wake up for nothing.
                let is_idle = looked_at.replace(commits) == Some(commits) && !core.is_reclaiming.load(Ordering::Acquire);
                if is_idle && core.pulse.trouble().is_none() {
                    continue;
                }
                look_after
            }
            _ = saving.tick() => remember,
            () = begun.notified() => prepare,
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
        tracing::error!("the storage's upkeep ended in a panic");
    }
}

fn sync_now(core: &EngineCore) {
    // A failure is reported to the health by the call itself.
    if core.pulse.trouble().is_none()
        && let Err(error) = core.flush()
    {
        tracing::warn!(%error, "syncing the storage");
    }
}

fn look_after(core: &EngineCore) {
    core.is_reclaiming.store(false, Ordering::Release);
    for _ in 0..limits::STORE_CLEAN_PIECES {
        match core.reclaim() {
            Ok(true) => core.is_reclaiming.store(true, Ordering::Release),
            Ok(false) => break,
            Err(error) => {
                tracing::debug!(%error, "failed to reclaim disk space; will retry");
                break;
            }
        }
    }
    core.recover();
}

fn prepare(core: &EngineCore) {
    // So that it is noticed if the file that has just begun gets lost.
    remember(core);
    if let Err(error) = core.trim() {
        tracing::warn!(%error, "shortening a file of the storage");
    }
    if let Err(error) = core.prepare().and_then(|()| core.list_keys()) {
        tracing::debug!(%error, "preparing the storage's next file");
    }
}

fn remember(core: &EngineCore) {
    if let Err(error) = core.save_position(false) {
        tracing::warn!(%error, "writing the storage's position file");
    }
}

/// A timer of no time would still let others run first.
async fn wait(delay: Duration) {
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
}
