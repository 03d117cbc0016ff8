//! A disk for simulations and tests: the embedded engine runs on it as on a real one, and it fails as its seed and the
//! test want. Only tests have it (feature `simulation`).
//!
//! It outlives the engines that are opened on it, as a disk outlives the processes of its host. What a process reads is
//! what the system remembers; what a power cut leaves is what was synced, and of the rest any sectors, whole or not at
//! all.

mod files;
#[cfg(test)]
mod recovery_tests;
#[cfg(test)]
mod space_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::env::Env;
use crate::model::types::Bucket;
use crate::storage::embedded::index::Place;
use crate::storage::embedded::recovery::{Wanted, load};
use crate::storage::embedded::open::Opening;
use crate::storage::embedded::watermark;
use crate::storage::simulated::files::{Files, Mounted};
use crate::storage::{Durability, Embedded, OpenError, ScanRange, StorageKey, StoreIdentity, Warning};

/// Shortest file of an engine's log here: so short that tests fill many.
const FILE_MIN: u64 = 36 * 1024;

/// The faults that a disk has now.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DiskFaults {
    /// Least and most time that a call takes; none by default.
    pub slow: Option<(Duration, Duration)>,
    /// Probability that a write or a sync fails. Of what it was for any part may be on the disk, and none is tried
    /// again.
    pub failing_writes: f64,
    /// Probability that a read fails.
    pub failing_reads: f64,
    /// Syncs say that they are done and do nothing: a power cut may take what was "synced".
    pub lying_syncs: bool,
    /// There is no room: no file can grow, and on some disks, which promise more than they have, nothing can be
    /// written.
    pub full: bool,
}

/// How a record is damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// One of its bits is another.
    Flipped,
    /// Nothing is left of it.
    Unreadable,
}

/// What a disk held once. It holds the storage only: what the node notes beside it is not put back with it.
#[derive(Debug, Clone)]
pub struct DiskCopy {
    files: Files,
}

/// A disk of one simulated host. Clones share it.
#[derive(Debug, Clone)]
pub struct Disk(Arc<Mutex<Platter>>);

/// Where a record lies.
struct Placed {
    storage_key: StorageKey,
    file: String,
    offset: u64,
    length: usize,
}

/// What is on the disk and on its way there.
#[derive(Debug)]
struct Platter {
    files: Files,
    /// The note that processes see, and the one that a power cut leaves.
    note: Vec<u8>,
    durable_note: Vec<u8>,
    owner: Option<StoreIdentity>,
    /// The process that has it open: earlier ones are dead.
    life: u64,
    /// Power cuts so far.
    runs: u64,
    /// Whether it promised more room than it has.
    thin: bool,
    /// The most bytes that all files together can hold.
    capacity: usize,
    /// Memory that its engines have for values.
    cache_bytes: usize,
    faults: DiskFaults,
    rng: StdRng,
}

impl Disk {
    /// An empty disk.
    pub fn new(seed: [u8; 32]) -> Self {
        let mut rng = StdRng::from_seed(seed);
        let platter = Platter {
            files: Files::default(),
            note: Vec::new(),
            durable_note: Vec::new(),
            owner: None,
            life: 0,
            runs: 0,
            thin: rng.random_bool(0.5),
            capacity: usize::MAX,
            cache_bytes: 0,
            faults: DiskFaults::default(),
            rng,
        };
        Self(Arc::new(Mutex::new(platter)))
    }

    /// Opens the embedded engine on this disk. Whatever had the disk open before is a dead process from now on.
    ///
    /// # Errors
    /// As [`crate::storage::Engine::open`].
    pub fn open(
        &self,
        durability: Durability,
        identity: &StoreIdentity,
        env: &Env,
    ) -> Result<(Embedded, Vec<Warning>), OpenError> {
        let (run, disk) = {
            let platter = &mut *self.lock();
            platter.life += 1;
            platter.owner = Some(identity.clone());
            (format!("run {}", platter.runs), Mounted::new(self, platter.life))
        };

        let opening = Opening {
            disk: Arc::new(disk),
            folder: "simulated".into(),
            lock: None,
            durability,
            cache_bytes: self.lock().cache_bytes,
            identity: identity.clone(),
            file_min: FILE_MIN,
            run,
            env: env.child(),
        };

        let scope = opening.env.clone();
        let (core, warnings) = opening.run()?;
        Ok((Embedded::start(core, scope), warnings))
    }

    /// Gives the engines that are opened from now on memory for values. Without, all that is read is read here.
    pub fn set_cache(&self, bytes: usize) {
        self.lock().cache_bytes = bytes;
    }

    /// Lets it have these faults from now on, and no others.
    pub fn set_faults(&self, faults: DiskFaults) {
        self.lock().faults = faults;
    }

    /// Limits the disk to the bytes that its files hold now, plus `free`. Unlike with [`DiskFaults::full`], removing a
    /// file makes room.
    pub fn limit_capacity(&self, free: usize) {
        let platter = &mut *self.lock();
        platter.capacity = platter.files.total_bytes() + free;
    }

    /// Ends the process that has it open, as SIGKILL does: the system keeps what it was given.
    pub fn kill(&self) {
        self.lock().life += 1;
    }

    /// Ends the machine: of what was not synced any part is left. Returns how many sectors are gone.
    pub fn power_cut(&self) -> usize {
        let platter = &mut *self.lock();
        platter.life += 1;
        platter.runs += 1;
        if platter.rng.random_bool(0.5) {
            platter.durable_note = platter.note.clone();
        }
        platter.note = platter.durable_note.clone();
        platter.files.cut(&mut platter.rng)
    }

    /// Puts an empty disk in its place. The process that had it open is ended.
    pub fn lose(&self) {
        let platter = &mut *self.lock();
        platter.life += 1;
        platter.files = Files::default();
        platter.note = Vec::new();
        platter.durable_note = Vec::new();
    }

    /// A copy of the storage as processes see it.
    pub fn copy(&self) -> DiskCopy {
        DiskCopy { files: self.lock().files.clone() }
    }

    /// Puts an older copy of the storage in its place; what the node notes beside it stays. The process that had it
    /// open is ended.
    pub fn put_back(&self, copy: DiskCopy) {
        let platter = &mut *self.lock();
        platter.life += 1;
        platter.files = copy.files;
        platter.files.sync_all();
    }

    /// All places that hold something, in order.
    pub fn storage_keys(&self) -> Vec<StorageKey> {
        self.placed().into_iter().map(|placed| placed.storage_key).collect()
    }

    /// Damages a record where it lies, unless its batch is not known to be synced. Returns whether there was one.
    pub fn damage(&self, storage_key: &StorageKey, damage: Damage) -> bool {
        let Some(placed) = self.placed().into_iter().find(|placed| placed.storage_key == *storage_key) else {
            return false;
        };
        let platter = &mut *self.lock();

        if placed.length > 0 {
            // Otherwise a power cut could revert the watermark, and the batch would pass as a torn write.
            platter.files.sync(watermark::FILE_NAME);
            let at = platter.rng.random_range(0..placed.length);
            let bit = 1 << platter.rng.random_range(0..8);
            platter.files.change(&placed.file, placed.offset, placed.length, |value| match damage {
                Damage::Flipped => value[at] ^= bit,
                Damage::Unreadable => value.iter_mut().for_each(|byte| *byte = !*byte),
            });
        }
        true
    }

    /// Damages the list of keys in the batch that holds this record alone, so that no trace of it is left.
    #[cfg(test)]
    pub(crate) fn damage_key(&self, storage_key: &StorageKey) {
        for placed in self.placed().into_iter().filter(|placed| placed.storage_key == *storage_key) {
            // The keys of a frame end where its first value begins.
            self.lock().files.change(&placed.file, placed.offset - 1, 1, |last| last[0] ^= 1);
        }
    }

    /// Sectors that a power cut may take.
    pub fn unsynced(&self) -> usize {
        self.lock().files.unsynced()
    }

    /// Where all records lie, as an engine would find them.
    fn placed(&self) -> Vec<Placed> {
        let Some(identity) = self.lock().owner.clone() else { return Vec::new() };
        let owner = identity.to_string();
        let buckets = identity.buckets;
        // Nothing is written, so no salt is used.
        let rng = StdRng::from_seed([0; 32]);
        let wanted = Wanted { owner, buckets, cache_bytes: 0, file_min: FILE_MIN, saved: None, rng };
        let Ok(loaded) = load(Arc::new(Mounted::unfailing(self)), wanted) else { return Vec::new() };

        let index = loaded.shared.read();
        let prefix = Bytes::new();
        let limit = usize::MAX;
        let whole = |bucket| ScanRange { bucket, prefix: prefix.clone(), after: None, limit, bytes: usize::MAX };

        let place = |bucket, (key, place): (Bytes, Place)| Placed {
            storage_key: StorageKey { bucket, key },
            file: index.files.get(&place.file).map(|stored| stored.name.clone()).unwrap_or_default(),
            offset: u64::from(place.offset),
            // A corrupt value in an unsynced frame would pass as a torn write.
            length: if index.not_on_disk(&place).is_some() { 0 } else { place.bytes() },
        };

        let all = buckets.buckets().chain([Bucket::SYSTEM]);
        all.flat_map(|bucket| index.page(&whole(bucket)).0.into_iter().map(move |found| (bucket, found)))
            .map(|(bucket, found)| place(bucket, found))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Platter> {
        self.0.lock()
    }
}
