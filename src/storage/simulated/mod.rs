//! A simulated disk with seeded fault injection, on which the real embedded engine runs. It exists only in tests and
//! with the `simulation` feature.
//!
//! A disk outlives the engines that are opened on it. Reads see all earlier writes, as with a page cache. A power cut
//! keeps what was synced, plus an arbitrary subset of the unsynced sectors.

#[cfg(test)]
mod cleaner_tests;
mod files;
#[cfg(test)]
mod memory_tests;
#[cfg(test)]
mod preallocation_tests;
#[cfg(test)]
mod recovery_tests;
mod server;
#[cfg(test)]
mod space_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Env;
use dynamomini_model::types::Bucket;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::embedded::index::Location;
use crate::embedded::open::OpenParams;
use crate::embedded::recovery::{RecoveryOptions, recover};
use crate::embedded::{loss, sync_mark};
use crate::memory_limit::MemoryProbe;
use crate::records::Records;
use crate::simulated::files::{DiskHandle, Files};
use crate::simulated::server::Server;
pub(crate) use crate::simulated::server::ServerLink;
use crate::{Durability, Embedded, OpenError, ScanRange, StorageKey, StoreIdentity, Warning};

/// The default minimum length of a log file. It is small so that tests fill many files.
const FILE_MIN: u64 = 36 * 1024;

/// The faults that a disk currently injects.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DiskFaults {
    /// The minimum and maximum latency of a call. There is none by default.
    pub slow: Option<(Duration, Duration)>,
    /// The probability that a write or sync fails. After a failure, any part of the affected data may have reached the
    /// disk. The disk never writes the remaining part, even on a later sync.
    pub failing_writes: f64,
    /// The probability that a read fails.
    pub failing_reads: f64,
    /// Syncs report success but do nothing, so a power cut can lose synced data.
    pub lying_syncs: bool,
    /// The disk is full, so no file can grow. On a thinly provisioned disk, all writes fail.
    pub full: bool,
    /// No write completes until the fault ends. Reads keep working.
    pub hung: bool,
    /// The server has an eviction policy. Until this time, any call may find it short of memory.
    pub evicts_until: Option<tokio::time::Instant>,
}

/// A way to corrupt a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Corruption {
    /// One bit is flipped.
    Flipped,
    /// Every byte is changed.
    Unreadable,
}

/// A snapshot of a disk's log files and of its server. It excludes the position file.
#[derive(Debug, Clone)]
pub struct DiskSnapshot {
    files: Files,
    server_records: Records,
}

/// The disk of one simulated host. Clones share it.
#[derive(Debug, Clone)]
pub struct Disk(Arc<Mutex<DiskState>>);

/// The location of a record's value.
struct RecordLocation {
    storage_key: StorageKey,
    file: String,
    offset: u64,
    length: usize,
}

/// The state of a simulated disk.
#[derive(Debug)]
struct DiskState {
    files: Files,
    /// The content of the position file as processes see it. The next field holds the content that survives a power
    /// cut.
    position_file: Vec<u8>,
    durable_position_file: Vec<u8>,
    owner: Option<StoreIdentity>,
    /// The simulated Redis server, which some hosts use instead of the files.
    server: Option<Server>,
    /// The ID of the running process. Operations of earlier processes fail.
    process: u64,
    /// The number of power cuts, which serves as the boot ID.
    boots: u64,
    /// Whether the disk is thinly provisioned, so that even overwrites fail when it is full.
    thin: bool,
    /// Whether space is allocated only during a sync, which then fails on a full disk and drops its data.
    allocates_on_sync: bool,
    /// Whether the file system can allocate blocks without writing them.
    can_allocate: bool,
    /// The most bytes that all files together can hold.
    capacity: usize,
    /// The cache capacity of engines that are opened on this disk.
    cache_bytes: usize,
    /// The minimum length of their log files.
    file_min: u64,
    memory_probe: Option<MemoryProbe>,
    faults: DiskFaults,
    /// The number of writes and syncs after which the process is killed.
    calls_until_kill: Option<u32>,
    /// The times at which a call has failed because of `faults`.
    failures: Vec<tokio::time::Instant>,
    bytes_read: u64,
    bytes_written: u64,
    /// The number of syncs that included the first write to a block, for which a file system must update its metadata.
    metadata_syncs: u64,
    rng: StdRng,
}

impl Disk {
    /// Creates an empty disk.
    pub fn new(seed: [u8; 32]) -> Self {
        let mut rng = StdRng::from_seed(seed);
        let state = DiskState {
            files: Files::default(),
            position_file: Vec::new(),
            durable_position_file: Vec::new(),
            owner: None,
            server: None,
            process: 0,
            boots: 0,
            thin: rng.random_bool(0.5),
            allocates_on_sync: false,
            can_allocate: true,
            capacity: usize::MAX,
            cache_bytes: 0,
            file_min: FILE_MIN,
            memory_probe: None,
            faults: DiskFaults::default(),
            calls_until_kill: None,
            failures: Vec::new(),
            bytes_read: 0,
            bytes_written: 0,
            metadata_syncs: 0,
            rng,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Opens the embedded engine on this disk, and kills any process that had it open.
    ///
    /// # Errors
    /// See [`crate::Engine::open`].
    pub fn open(
        &self,
        durability: Durability,
        identity: &StoreIdentity,
        env: &Env,
    ) -> Result<(Embedded, Vec<Warning>), OpenError> {
        self.open_with(durability, identity, env, true)
    }

    /// Like [`Self::open`]. Unless `may_salvage` is set, unreadable blocks fail the call instead of being given up.
    ///
    /// # Errors
    /// See [`crate::Engine::open`].
    pub fn open_with(
        &self,
        durability: Durability,
        identity: &StoreIdentity,
        env: &Env,
        may_salvage: bool,
    ) -> Result<(Embedded, Vec<Warning>), OpenError> {
        let (run_id, disk) = {
            let state = &mut *self.lock();
            state.process += 1;
            state.owner = Some(identity.clone());
            (format!("run {}", state.boots), DiskHandle::new(self, state.process))
        };

        let memory_probe = self.lock().memory_probe.clone();
        let file_min = self.lock().file_min;
        let params = OpenParams {
            memory_probe,
            disk: Arc::new(disk),
            log_dir: "simulated".into(),
            lock: None,
            durability,
            cache_bytes: self.lock().cache_bytes,
            identity: identity.clone(),
            file_min,
            run_id,
            env: env.child(),
            may_salvage,
        };

        let scope = params.env.clone();
        let (core, warnings) = params.open()?;
        Ok((Embedded::start(core, scope), warnings))
    }

    /// Sets the cache capacity for engines that are opened later. By default there is no cache.
    pub fn set_cache(&self, bytes: usize) {
        self.lock().cache_bytes = bytes;
    }

    /// Sets the minimum length of a log file for engines that are opened later.
    pub fn set_file_length(&self, bytes: u64) {
        self.lock().file_min = bytes;
    }

    /// Sets the source of memory measurements for engines that are opened later.
    pub fn set_memory_probe(&self, probe: MemoryProbe) {
        self.lock().memory_probe = Some(probe);
    }

    /// Renames the markers of lost data, like [`crate::accept_loss`] on a real disk.
    pub fn accept_loss(&self) {
        for marker in [loss::CORRUPT_FILE_NAME, loss::FILE_NAME] {
            self.lock().files.rename(marker, loss::ACCEPTED_FILE_NAME);
        }
    }

    /// Returns the number of bytes that have been read from the log files.
    pub fn bytes_read(&self) -> u64 {
        self.lock().bytes_read
    }

    /// Returns the number of bytes that have been written to the log files.
    pub fn bytes_written(&self) -> u64 {
        self.lock().bytes_written
    }

    /// Replaces the injected faults.
    pub fn set_faults(&self, faults: DiskFaults) {
        self.lock().faults = faults;
    }

    /// Returns the current faults.
    pub fn faults(&self) -> DiskFaults {
        self.lock().faults.clone()
    }

    /// Counts the calls that have failed within the last `period` because of the faults.
    pub fn recent_failures(&self, period: Duration) -> usize {
        self.lock().failures.iter().rev().take_while(|at| at.elapsed() < period).count()
    }

    /// Limits the disk to the bytes that its files hold now, plus `free`. Unlike with [`DiskFaults::full`], removing a
    /// file makes room.
    pub fn limit_capacity(&self, free: usize) {
        let state = &mut *self.lock();
        state.capacity = state.files.total_bytes() + free;
    }

    /// Kills the process that has the disk open. As with SIGKILL, its unsynced writes survive.
    pub fn kill(&self) {
        self.lock().process += 1;
    }

    /// Simulates a power cut, which loses a random part of the unsynced data. Returns the number of lost sectors.
    pub fn power_cut(&self) -> usize {
        let state = &mut *self.lock();
        state.process += 1;
        state.boots += 1;
        if state.rng.random_bool(0.5) {
            state.durable_position_file = state.position_file.clone();
        }
        state.position_file = state.durable_position_file.clone();
        state.files.power_cut(&mut state.rng)
    }

    /// Erases the disk and kills the process that has it open.
    pub fn erase(&self) {
        let state = &mut *self.lock();
        state.process += 1;
        state.files = Files::default();
        state.server = None;
        state.position_file = Vec::new();
        state.durable_position_file = Vec::new();
    }

    /// Takes a snapshot of the log files, including unsynced writes.
    pub fn snapshot(&self) -> DiskSnapshot {
        let state = self.lock();
        let server_records = state.server.as_ref().map(Server::records).unwrap_or_default();
        DiskSnapshot { files: state.files.clone(), server_records }
    }

    /// Restores the log files from a snapshot and kills the process that has the disk open. The position file is
    /// unchanged.
    pub fn restore(&self, snapshot: DiskSnapshot) {
        let state = &mut *self.lock();
        state.process += 1;
        state.files = snapshot.files;
        state.files.sync_all();
    }

    /// Returns the keys of all records, in order.
    pub fn storage_keys(&self) -> Vec<StorageKey> {
        self.record_locations().into_iter().map(|located| located.storage_key).collect()
    }

    /// Corrupts a record's value in place, unless its batch is unsynced. Returns whether the record exists.
    pub fn corrupt(&self, storage_key: &StorageKey, corruption: Corruption) -> bool {
        let Some(located) = self.record_locations().into_iter().find(|located| located.storage_key == *storage_key)
        else {
            return false;
        };
        let state = &mut *self.lock();

        if located.length > 0 {
            // Sync the sync mark first. If a power cut reverted it, recovery would mistake the corrupt batch for a torn
            // write.
            state.files.sync(sync_mark::FILE_NAME);
            let at = state.rng.random_range(0..located.length);
            let bit = 1 << state.rng.random_range(0..8);
            state.files.change(&located.file, located.offset, located.length, |value| match corruption {
                Corruption::Flipped => value[at] ^= bit,
                Corruption::Unreadable => value.iter_mut().for_each(|byte| *byte = !*byte),
            });
        }
        true
    }

    /// Corrupts the entries of the frame that holds a record, so that recovery loses the whole frame.
    pub fn corrupt_key(&self, storage_key: &StorageKey) {
        for located in self.record_locations().into_iter().filter(|located| located.storage_key == *storage_key) {
            // Flip a bit in the byte before the value. For the first record of a frame, that byte is the last byte of
            // the frame's entries.
            self.lock().files.change(&located.file, located.offset - 1, 1, |last| last[0] ^= 1);
        }
    }

    /// Returns the number of unsynced sectors.
    pub fn unsynced(&self) -> usize {
        self.lock().files.unsynced()
    }

    /// Runs recovery without side effects, and returns the location of every record.
    fn record_locations(&self) -> Vec<RecordLocation> {
        let Some(identity) = self.lock().owner.clone() else { return Vec::new() };
        let owner = identity.to_string();
        let buckets = identity.buckets;
        // This recovery writes nothing, so the salts that this generator produces are never used.
        let rng = StdRng::from_seed([0; 32]);
        let options = RecoveryOptions {
            owner,
            buckets,
            cache_bytes: 0,
            file_min: FILE_MIN,
            saved: None,
            memory_probe: None,
            wall_ms: 0,
            rng,
        };
        let Ok(recovered) = recover(Arc::new(DiskHandle::without_faults(self)), options) else { return Vec::new() };

        let index = recovered.shared.read();
        let full_range = |bucket| ScanRange::first(bucket, usize::MAX);

        let locate = |bucket, (key, location): (Bytes, Location)| RecordLocation {
            storage_key: StorageKey { bucket, key },
            file: index.files.get(&location.file).map(|log_file| log_file.name.clone()).unwrap_or_default(),
            offset: u64::from(location.offset),
            // Report length 0 for a value in an unsynced frame, which makes `corrupt` skip the value. Recovery would
            // mistake corruption in such a frame for a torn write.
            length: if index.unsynced_value(&location).is_some() { 0 } else { location.bytes() },
        };

        let all_buckets = buckets.buckets().chain([Bucket::SYSTEM]);
        all_buckets
            .flat_map(|bucket| index.page(&full_range(bucket)).0.into_iter().map(move |found| (bucket, found)))
            .filter_map(|(bucket, (key, _))| Some(locate(bucket, (key.clone(), index.location(bucket, &key)?))))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock()
    }
}
