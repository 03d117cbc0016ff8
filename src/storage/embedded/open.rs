//! Opening the embedded engine: whose storage is it, is it sound, and may its epoch stay.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::{fs, io};

use parking_lot::Mutex;

use crate::common::env::Env;
use crate::model::hash::ClusterHash;
use crate::storage::embedded::core::{EngineCore, is_full};
use crate::storage::embedded::disk::{Disk, is_media_error};
use crate::storage::embedded::format::{Gap, VERSION, checksum};
use crate::storage::embedded::recovery::{Loaded, Refusal, Wanted, load};
use crate::storage::embedded::log::Need;
use crate::storage::epoch::{BatchTrailer, StoragePosition, Verdict};
use crate::storage::health::Pulse;
use crate::storage::position_file::Found;
use crate::storage::{Durability, OpenError, StoreIdentity, Terms, Warning, epoch, position_file};

/// By how much the numbers of frames grow with each start, more than any session writes.
const NUMBERS_A_SESSION: u64 = 1 << 32;
/// The label of the random stream from which salts are drawn.
pub(crate) const SALT_STREAM: &str = "store.salt";

/// Everything that opening needs.
pub(crate) struct Opening {
    pub(crate) disk: Arc<dyn Disk>,
    /// The folder of the files, for messages.
    pub(crate) folder: PathBuf,
    /// Keeps other processes out, where there can be any.
    pub(crate) lock: Option<File>,
    pub(crate) durability: Durability,
    pub(crate) cache_bytes: usize,
    pub(crate) identity: StoreIdentity,
    /// Smallest length of a file.
    pub(crate) file_min: u64,
    /// The machine's run, see [`epoch::succeed_on_disk`].
    pub(crate) run: String,
    pub(crate) env: Env,
}

/// The storage in this directory, for messages.
pub(crate) fn name(directory: &Path) -> String {
    format!("the storage in {}", directory.display())
}

/// Keeps other processes out of a directory, for as long as the file is open.
pub(crate) fn lock(directory: &Path) -> Result<File, OpenError> {
    let failed = |error| OpenError::File { path: directory.to_owned(), error };
    let lock = File::create(directory.join("store.lock")).map_err(failed)?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(OpenError::InUse { what: name(directory) }),
        Err(TryLockError::Error(error)) => Err(failed(error)),
    }
}

/// The name that the system gives to the time since it started; empty where it gives none.
pub(crate) fn machine_run() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    name.trim().to_owned()
}

impl Opening {
    pub(crate) fn run(self) -> Result<(EngineCore, Vec<Warning>), OpenError> {
        let hash = ClusterHash::new(&self.identity.cluster);
        let saved = match self.disk.read_note() {
            Ok(note) => position_file::found(&note, &hash),
            Err(error) if is_media_error(&error) => Found::Damaged,
            Err(error) => return Err(self.file_error(error)),
        };
        let wanted = Wanted {
            owner: self.identity.to_string(),
            buckets: self.identity.buckets,
            cache_bytes: self.cache_bytes,
            file_min: self.file_min,
            saved: if let Found::SavedPosition(saved) = &saved { Some(saved.clone()) } else { None },
            rng: self.env.rng(SALT_STREAM),
        };

        let loaded = load(self.disk.clone(), wanted).map_err(|refusal| self.refused(refusal))?;
        let (trailer, warnings) = self.judge(&loaded, &saved);

        let Loaded { log, shared, trailer: last, .. } = loaded;
        let core = EngineCore {
            was_left_open: last.is_some_and(|last| !last.clean),
            disk: self.disk,
            durability: self.durability,
            hash,
            buckets: self.identity.buckets,
            env: self.env,
            pulse: Pulse::default(),
            opens: trailer.position.opens,
            gaps: digest(&log.gaps),
            run: self.run,
            epoch: AtomicU64::new(trailer.position.epoch.0),
            commits: AtomicU64::new(trailer.position.commits),
            closed: AtomicBool::new(false),
            pause: AtomicU32::new(0),
            tries: AtomicU32::new(0),
            is_reclaiming: AtomicBool::new(false),
            begun: Arc::default(),
            shared,
            log: Mutex::new(log),
            noting: Mutex::new(()),
            lock: Mutex::new(self.lock),
        };

        begin(&core, &trailer).map_err(|error| OpenError::File { path: self.folder, error })?;
        Ok((core, warnings))
    }

    /// Decides on the epoch.
    fn judge(&self, loaded: &Loaded, saved: &Found) -> (BatchTrailer, Vec<Warning>) {
        let remembered = if let Found::SavedPosition(saved) = saved { Some(saved) } else { None };
        let whole = !loaded.has_lost_frames;
        let (position, verdict) = epoch::succeed_on_disk(&self.env, loaded.trailer, remembered, &self.run, whole);
        let verdict = if whole { verdict } else { Verdict::Renew("part of the log is corrupt or missing") };
        let is_new = loaded.trailer.is_none() && *saved == Found::Nothing;
        let warning = verdict.warning().filter(|_| !is_new);

        // No frame that a disk may still have from an earlier session comes behind these.
        let commits = position.commits.max(loaded.synced).saturating_add(NUMBERS_A_SESSION);
        let position = StoragePosition { commits, ..position };
        let synced = self.durability == Durability::EveryBatch;
        (BatchTrailer { position, clean: false, synced }, warning.into_iter().collect())
    }

    fn refused(&self, refusal: Refusal) -> OpenError {
        match refusal {
            Refusal::Disk(name, error) => OpenError::File { path: self.folder.join(name), error },
            Refusal::Damaged(reason) => OpenError::Damaged { directory: self.folder.clone(), reason },
            Refusal::Foreign(found) => {
                OpenError::Foreign { what: name(&self.folder), found, expected: self.identity.to_string() }
            }
            Refusal::Later(version) => OpenError::Unsuitable {
                what: name(&self.folder),
                reason: format!("it has storage format {version}, and this program knows up to {VERSION}"),
                remedy: "start the version of the program that used it last".to_owned(),
            },
        }
    }

    fn file_error(&self, error: io::Error) -> OpenError {
        OpenError::File { path: self.folder.clone(), error }
    }
}

/// The same for as long as the same frames are missing.
fn digest(gaps: &[Gap]) -> Option<u64> {
    let of = |(before, behind): &Gap| checksum([before.to_le_bytes(), behind.to_le_bytes()].as_flattened());
    gaps.iter().map(of).reduce(u64::wrapping_add)
}

/// Begins a file for this session, with what was not surely on disk when the last one ended. Where there is no room,
/// the storage is read until there is.
fn begin(core: &EngineCore, trailer: &BatchTrailer) -> io::Result<()> {
    let mut log = core.writer();
    let begun = log.begin(&core.shared, 0, Need::Upkeep);
    let sealed =
        begun.and_then(|()| log.append(&core.shared, trailer, std::iter::empty(), (Terms::SYNCED, Need::Upkeep)));
    drop(log);

    match sealed.and_then(|()| core.save_position(false)) {
        Err(error) if is_full(&error) => drop(core.failed(&error)),
        done => done?,
    }
    Ok(())
}
