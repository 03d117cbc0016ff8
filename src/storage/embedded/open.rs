//! Opens the embedded engine: recovers the log, decides on the epoch and starts a new session. A session lasts from
//! opening the store until it is closed or the process dies.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use dynamomini_common::env::Env;
use dynamomini_model::hash::ClusterHash;
use parking_lot::Mutex;

use crate::embedded::budget::MemoryLimiter;
use crate::embedded::core::EngineCore;
use crate::embedded::disk::{Disk, is_media_error};
use crate::embedded::format::{Gap, VERSION, checksum};
use crate::embedded::log::Purpose;
use crate::embedded::loss;
use crate::embedded::monitored_disk::Monitored;
use crate::embedded::recovery::{Recovered, RecoveryError, RecoveryOptions, read_file_heads, recover};
use crate::epoch::{BatchTrailer, EpochDecision, EpochLineage, StoragePosition};
use crate::error::{EIO, is_full};
use crate::health::HealthMonitor;
use crate::memory_limit::MemoryProbe;
use crate::position_file::PositionFileState;
use crate::{Durability, OpenError, StoreIdentity, Warning, WriteOptions, epoch, position_file};

/// The frame number jumps ahead by this amount each time the store is opened. No session writes that many frames.
const FRAMES_PER_SESSION: u64 = 1 << 32;
/// The label of the random stream from which salts are drawn.
pub(crate) const SALT_STREAM: &str = "store.salt";

/// The parameters for opening a store.
pub(crate) struct OpenParams {
    pub(crate) disk: Arc<dyn Disk>,
    /// The log directory, for use in messages.
    pub(crate) log_dir: PathBuf,
    /// The file lock that excludes other processes. A simulated disk has none.
    pub(crate) lock: Option<File>,
    pub(crate) durability: Durability,
    pub(crate) cache_bytes: usize,
    pub(crate) memory_probe: Option<MemoryProbe>,
    pub(crate) identity: StoreIdentity,
    /// The minimum length of a log file.
    pub(crate) file_min: u64,
    /// The machine's boot ID. See [`epoch::next_position_on_disk`].
    pub(crate) run_id: String,
    pub(crate) env: Env,
    /// Whether to open the store even if unreadable blocks cost it frames. If not, opening fails with EIO.
    pub(crate) may_salvage: bool,
}

/// Describes the store in `directory`, for use in messages.
pub(crate) fn describe_store(directory: &Path) -> String {
    format!("the store in {}", directory.display())
}

/// Locks a directory against other processes until the returned file is closed.
pub(crate) fn lock(directory: &Path) -> Result<File, OpenError> {
    let failed = |error| OpenError::File { path: directory.to_owned(), error };
    let lock = File::create(directory.join("store.lock")).map_err(failed)?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(OpenError::InUse { what: describe_store(directory) }),
        Err(TryLockError::Error(error)) => Err(failed(error)),
    }
}

impl OpenParams {
    pub(crate) fn open(mut self) -> Result<(EngineCore, Vec<Warning>), OpenError> {
        let monitor = HealthMonitor::default();
        self.disk = Monitored::new(self.disk, &monitor.errors);
        let hash = ClusterHash::new(&self.identity.cluster);
        let saved = match self.disk.read_position_file() {
            Ok(bytes) => position_file::parse(&bytes, &hash),
            Err(error) if is_media_error(&error) => PositionFileState::Corrupt,
            Err(error) => return Err(self.file_error(error)),
        };
        let options = RecoveryOptions {
            owner: self.identity.to_string(),
            buckets: self.identity.buckets,
            cache_bytes: self.cache_bytes,
            file_min: self.file_min,
            saved: if let PositionFileState::Valid(saved) = &saved { Some(saved.clone()) } else { None },
            rng: self.env.rng(SALT_STREAM),
            memory_probe: self.memory_probe.clone(),
            wall_ms: self.env.wall_ms(),
        };

        let recovered =
            recover(self.disk.clone(), options).map_err(|error| open_error(error, &self.log_dir, &self.identity))?;
        if recovered.may_have_unreadable_frames() && !(self.may_salvage && recovered.is_device_reachable()) {
            return Err(self.file_error(io::Error::from_raw_os_error(EIO)));
        }
        let is_marked = |marker| loss::is_marked(&*self.disk, marker).map_err(|error| self.file_error(error));
        let has_lost_records = is_marked(loss::FILE_NAME)? || recovered.has_lost_frames;
        let has_corrupt_records = is_marked(loss::CORRUPT_FILE_NAME)?;
        let is_loss_accepted = is_marked(loss::ACCEPTED_FILE_NAME)?;
        let (trailer, warnings) = self.decide_epoch(&recovered, &saved);

        // An unreadable last frame looks like a torn write, although it may have been synced.
        let may_have_lost_frames = recovered.has_lost_frames || recovered.may_have_unreadable_frames();
        let Recovered { log, shared, trailer: last, loss_cause, has_deletion_marker, .. } = recovered;
        let saved = if let PositionFileState::Valid(saved) = &saved { Some(saved) } else { None };
        let synced = last.filter(|last| last.synced && !may_have_lost_frames).map(|last| last.position);
        let core = EngineCore {
            lineage: Mutex::new(EpochLineage::after_open(trailer.position.epoch, synced.as_ref(), saved)),
            had_unclean_shutdown: last.is_some_and(|last| !last.clean),
            has_lost_records: AtomicBool::new(has_lost_records),
            loss_cause,
            has_corrupt_records: AtomicBool::new(has_corrupt_records),
            is_loss_accepted: AtomicBool::new(is_loss_accepted),
            budget: MemoryLimiter::new(self.memory_probe, self.cache_bytes),
            disk: self.disk,
            durability: self.durability,
            hash,
            buckets: self.identity.buckets,
            env: self.env,
            monitor,
            opens: trailer.position.opens,
            gaps: digest(&log.gaps),
            run_id: self.run_id,
            epoch: AtomicU64::new(trailer.position.epoch.0),
            commits: AtomicU64::new(trailer.position.commits),
            closed: AtomicBool::new(false),
            backoff_ticks: AtomicU32::new(0),
            recovery_attempts: AtomicU32::new(0),
            writes_started: AtomicU64::new(0),
            logged_epoch: AtomicU64::new(0),
            live_target: AtomicU64::new(u64::MAX),
            file_bytes: AtomicU64::new(0),
            inspected_at: Mutex::new(None),
            has_deleted_file: AtomicBool::new(false),
            is_reclaiming: AtomicBool::new(false),
            files_changed: Arc::default(),
            shared,
            log: Mutex::new(log),
            position_lock: Mutex::new(()),
            lock: Mutex::new(self.lock),
        };

        start_session(&core, &trailer).map_err(|error| OpenError::File { path: self.log_dir, error })?;
        if has_deletion_marker && let Err(error) = core.disk.remove(loss::DELETED_FILE_NAME) {
            tracing::warn!(%error, "failed to remove the deletion marker; the next start will retry");
        }
        core.budget.check(&core.shared);
        Ok((core, warnings))
    }

    /// Decides on the epoch, and returns the trailer of the session's first frame.
    fn decide_epoch(&self, recovered: &Recovered, saved: &PositionFileState) -> (BatchTrailer, Vec<Warning>) {
        let saved_position = if let PositionFileState::Valid(saved) = saved { Some(saved) } else { None };
        let is_complete = !recovered.has_lost_frames;
        let (position, decision) =
            epoch::next_position_on_disk(&self.env, recovered.trailer, saved_position, &self.run_id, is_complete);
        let decision =
            if is_complete { decision } else { EpochDecision::Renew("part of the log is corrupt or missing") };
        let is_new = recovered.trailer.is_none() && *saved == PositionFileState::Missing;
        let warning = decision.warning().filter(|_| !is_new);

        // Leave a gap in the frame numbers, so that a stale frame from an earlier session cannot be mistaken for the
        // successor of a frame from this session.
        let commits = position.commits.max(recovered.sync_mark).saturating_add(FRAMES_PER_SESSION);
        let position = StoragePosition { commits, ..position };
        let synced = self.durability == Durability::EveryBatch;
        (BatchTrailer { position, clean: false, synced }, warning.into_iter().collect())
    }

    fn file_error(&self, error: io::Error) -> OpenError {
        OpenError::File { path: self.log_dir.clone(), error }
    }
}

/// Checks the owner and the format of the log files, without changing them. The store may be open.
pub(super) fn check_heads(disk: &dyn Disk, log_dir: &Path, identity: &StoreIdentity) -> Result<(), OpenError> {
    match read_file_heads(disk, &identity.to_string()) {
        // The store is new, or the running node has just removed a file.
        Err(RecoveryError::Io(_, error)) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map(drop).map_err(|error| open_error(error, log_dir, identity)),
    }
}

fn open_error(error: RecoveryError, log_dir: &Path, identity: &StoreIdentity) -> OpenError {
    match error {
        RecoveryError::Io(name, error) => OpenError::File { path: log_dir.join(name), error },
        RecoveryError::Corrupt(reason) => OpenError::Corrupt { directory: log_dir.to_owned(), reason },
        RecoveryError::OutOfMemory(overflow) => OpenError::OutOfMemory {
            index_mib: overflow.index_bytes.div_ceil(1 << 20),
            limit_mib: overflow.usage.limit >> 20,
            recommended_mib: overflow.recommended_limit().div_ceil(1 << 20),
        },
        RecoveryError::Foreign(found) => {
            OpenError::Foreign { what: describe_store(log_dir), found, expected: identity.to_string() }
        }
        RecoveryError::NewerFormat(version) => OpenError::Unsuitable {
            what: describe_store(log_dir),
            reason: format!("it has storage format {version}, and this version supports formats up to {VERSION}"),
            remedy: "run the version of dynamomini that last used it".to_owned(),
        },
    }
}

/// Returns a digest of the ranges of missing frames, or `None` if no frames are missing. The digest stays the same
/// across restarts as long as those ranges do.
fn digest(gaps: &[Gap]) -> Option<u64> {
    let gap_checksum = |(before, after): &Gap| checksum([before.to_le_bytes(), after.to_le_bytes()].as_flattened());
    gaps.iter().map(gap_checksum).reduce(u64::wrapping_add)
}

/// Starts the session's first file, which begins with a copy of any unsynced frames. If the disk is full, the store
/// opens read-only until space is available.
fn start_session(core: &EngineCore, trailer: &BatchTrailer) -> io::Result<()> {
    let mut log = core.writer();
    log.sync_spares();
    let started = log.start_file(&core.shared, 0, Purpose::Maintenance);
    let written = started.and_then(|()| {
        log.append(&core.shared, trailer, std::iter::empty(), (WriteOptions::SYNCED, Purpose::Maintenance), None)
    });
    drop(log);

    match written.map(|()| core.record_frame(trailer)).and_then(|()| core.save_position(false)) {
        Err(error) if is_full(&error) => drop(core.report_write_error(&error)),
        done => done?,
    }
    Ok(())
}
