//! Keeps a local server's disk from filling up.
//!
//! Redis exits if it cannot append to a file that it syncs for each write. It reclaims space only by rewriting that file,
//! which needs room for a second copy of the data. A server that saves snapshots also keeps a copy in its snapshot file,
//! writes the next one beside it, and rejects all writes if that fails. It writes only one copy at a time.
//!
//! | write | must leave free |
//! |---|---|
//! | new values | the space for these copies, and the reserve |
//! | removals, and updates of system records | the space for the next snapshot or a running rewrite, and a quarter of the reserve |
//!
//! A copy counts as large as the data in memory. The size of the current files is no bound, because it depends on the
//! compression, which can be turned off at any time.
//!
//! The server's own thresholds for a rewrite ignore the size of the disk, so the node requests one when space is short.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_common::meter::quantity::bytes;
use dynamomini_model::capacity::{Resource, ResourceUsage};
use tokio::time::Instant;

use crate::health::Fault;
use crate::redis::failure::Failure;
use crate::redis::memory::ServerMemory;
use crate::redis::server::ServerInfo;
use crate::{Mutation, StoreError};

/// The time for which writes rely on a measurement. Other programs may use the disk too.
const MEASUREMENT_TTL: Duration = Duration::from_millis(100);
/// The reserve is this part of the disk, within the bounds below.
const RESERVE_DIVISOR: u64 = 12;
const RESERVE_MIN: u64 = 2 << 20;
const RESERVE_MAX: u64 = 256 << 20;
/// An upper bound of the bytes that the commands for one mutation, or for one batch, append apart from keys and values.
const COMMAND_OVERHEAD: u64 = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Values,
    Removal,
}

/// Estimates the bytes that a batch appends. A key is sent to up to three Redis keys.
pub(super) fn appended_bytes(batch: &[Mutation]) -> u64 {
    let mut total = COMMAND_OVERHEAD;
    for mutation in batch {
        let value_len = if let Mutation::Put { value, .. } = mutation { value.len() } else { 0 };
        total += COMMAND_OVERHEAD + (3 * mutation.storage_key().key.len() + value_len) as u64;
    }
    total
}

/// Where a local server keeps its files.
#[derive(Debug, Clone)]
pub(super) struct ServerFiles {
    dir: PathBuf,
    /// The snapshot file, if the server writes one on its own.
    snapshot: Option<PathBuf>,
}

/// The server's statistics about its files. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Persistence {
    /// The size of the append-only file.
    size: u64,
    /// The size after the last rewrite, or at startup.
    base_size: u64,
    /// The memory of the data, which is an upper bound of the size of a copy.
    data: u64,
    /// Whether a rewrite is running or about to start.
    pub(super) is_rewriting: bool,
    is_saving: bool,
}

impl Persistence {
    /// Returns `None` if the server has no append-only file.
    pub(super) fn of(server: &ServerInfo) -> Option<Self> {
        let is_set = |name: &str| server.number(name) == 1;
        is_set("aof_enabled").then(|| Self {
            size: server.number("aof_current_size"),
            base_size: server.number("aof_base_size"),
            data: ServerMemory::of(server).used.saturating_sub(server.number("used_memory_startup")),
            is_rewriting: is_set("aof_rewrite_in_progress") || is_set("aof_rewrite_scheduled"),
            is_saving: is_set("rdb_bgsave_in_progress"),
        })
    }
}

/// One measurement of the server's disk. All amounts are in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskSpace {
    free: u64,
    total: u64,
    pub(super) file: Persistence,
    /// The output of the running rewrite or snapshot so far.
    copied: u64,
    /// The size of the snapshot file, if the server writes one on its own.
    snapshot: Option<u64>,
}

impl DiskSpace {
    pub(super) fn read(files: &ServerFiles, file: Persistence) -> std::io::Result<Self> {
        // Read the files first. They only grow, so this order overestimates the space that is still needed. So does a file
        // that this process may not see.
        let size_of = |path: &PathBuf| std::fs::metadata(path).map_or(0, |metadata| metadata.len());
        let snapshot = files.snapshot.as_ref().map(size_of);
        let copied = if file.is_rewriting || file.is_saving { output_bytes(&files.dir).unwrap_or(0) } else { 0 };
        let stats = rustix::fs::statvfs(&files.dir)?;
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        Ok(Self { free, total: stats.f_blocks.saturating_mul(stats.f_frsize), file, copied, snapshot })
    }

    fn reserve(&self) -> u64 {
        (self.total / RESERVE_DIVISOR).clamp(RESERVE_MIN, RESERVE_MAX)
    }

    /// Returns the number of times that the data must fit on the disk.
    fn copies(&self) -> u64 {
        if self.snapshot.is_some() { 3 } else { 2 }
    }

    /// Returns the bytes that writes may append.
    pub(super) fn room_for(&self, purpose: Purpose) -> u64 {
        let next_copy = self.file.data.saturating_sub(self.copied);
        let may_copy = self.snapshot.is_some() || self.file.is_rewriting || self.file.is_saving;
        match purpose {
            Purpose::Values => {
                // Each file may grow to the size of the data when it is replaced, and a new value makes each copy larger.
                let growth = |size: u64| self.file.data.saturating_sub(size);
                let needed = next_copy + growth(self.file.size) + self.snapshot.map_or(0, growth);
                self.free.saturating_sub(needed + self.reserve()) / self.copies()
            }
            Purpose::Removal if may_copy => self.free.saturating_sub(next_copy + self.reserve() / 4),
            Purpose::Removal => self.free.saturating_sub(self.reserve() / 4),
        }
    }

    /// Checks whether a rewrite fits, and may free more space than writes have left.
    pub(super) fn should_rewrite(&self) -> bool {
        let garbage = self.file.size.saturating_sub(self.file.base_size.min(self.file.data));
        !self.file.is_rewriting
            && garbage >= self.room_for(Purpose::Values).max(self.reserve() / 4)
            && self.free >= self.file.data + self.reserve() / 4
    }

    /// Returns the space that the server's files have or can get.
    fn available(&self) -> u64 {
        (self.free + self.file.size + self.copied + self.snapshot.unwrap_or(0)).saturating_sub(self.reserve())
    }

    /// Returns the data that caches should evict. The rest of the disk is left for the copies and for garbage.
    pub(super) fn excess_bytes(&self) -> u64 {
        self.file.data.saturating_sub(self.available() / (2 * self.copies()))
    }

    /// Returns the usage for capacity checks. The limit leaves out the space for the copies, and garbage is allowed for as
    /// with the embedded engine.
    pub(super) fn usage(&self) -> ResourceUsage {
        let (used, limit) = (self.file.data / 2 * 3, self.available() / self.copies());
        ResourceUsage { resource: Resource::Disk, used, limit, file_system: None }
    }

    /// Returns the failure of a write that does not fit.
    pub(super) fn failure(&self) -> Failure {
        // The text has no current figures, because each change of a fault is logged.
        let message = format!(
            "the disk of Redis is full: it must keep {} free, and room for rewriting its append-only file{}",
            bytes(self.reserve()),
            if self.snapshot.is_some() { " and for its snapshots, unless you turn off `save`" } else { "" }
        );
        Failure { error: StoreError::Full(message.clone()), fault: Some(Fault::Full(message)), disconnects: false }
    }

    /// Checks whether not even the sentinel should be written.
    pub(super) fn is_exhausted(&self) -> bool {
        self.free < RESERVE_MIN / 8
    }
}

/// Returns the size of the newest temporary file of a rewrite or a snapshot, if the directory can be listed.
fn output_bytes(dir: &Path) -> Option<u64> {
    let entries = std::fs::read_dir(dir).ok()?.flatten();
    let outputs = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("temp-"));
    let newest = outputs.filter_map(|entry| entry.metadata().ok()).max_by_key(|metadata| metadata.modified().ok())?;
    Some(newest.len())
}

/// Checks whether the server saves snapshots, either by its rules or to start a standby.
fn saves_snapshots(server: &ServerInfo) -> bool {
    server.config("save").is_some_and(|rules| !rules.is_empty())
        || server.number("connected_slaves") > 0 && server.config("repl-diskless-sync") == Some("no")
}

/// Returns the files and the disk of a server that runs on this host and has an append-only file.
pub(super) async fn locate(is_local: bool, server: &ServerInfo, env: &Env) -> Option<(ServerFiles, DiskSpace)> {
    let file = Persistence::of(server).filter(|_| is_local)?;
    let dir = PathBuf::from(server.config("dir")?);
    let name = server.config("appenddirname").or_else(|| server.config("appendfilename"));
    let path = dir.join(name.unwrap_or("appendonly.aof"));
    let snapshot = saves_snapshots(server).then(|| dir.join(server.config("dbfilename").unwrap_or("dump.rdb")));
    let files = ServerFiles { dir, snapshot };
    let measure = move || {
        // A server in a container may name a directory that also exists here. Its file must therefore exist too, unless
        // this process may not look.
        if std::fs::metadata(path).is_err_and(|error| error.kind() != ErrorKind::PermissionDenied) {
            return None;
        }
        let space = DiskSpace::read(&files, file).ok()?;
        Some((files, space))
    };
    env.blocking(measure).await.flatten()
}

/// The state of the disk between two measurements.
#[derive(Debug, Default)]
pub(super) struct DiskBudget {
    /// `None` unless the server is local and has an append-only file.
    pub(super) files: Option<ServerFiles>,
    measurement: Option<(DiskSpace, Instant)>,
    /// The bytes that have been admitted since the measurement.
    spent: u64,
    /// Whether new values are rejected until there is clearly more space.
    is_full: bool,
}

impl DiskBudget {
    /// Charges a write to a recent measurement. Returns `None` if only a new measurement can decide.
    pub(super) fn charge(&mut self, bytes: u64, purpose: Purpose) -> Option<Result<(), DiskSpace>> {
        if self.files.is_none() {
            return Some(Ok(()));
        }
        let (space, _) = self.measurement.filter(|(_, time)| time.elapsed() < MEASUREMENT_TTL)?;
        if purpose == Purpose::Values && self.is_full {
            return Some(Err(space));
        }
        // Half of the room is left for the writes that are still in flight at the next measurement.
        if self.spent + bytes <= space.room_for(purpose) / 2 || self.spent == 0 && bytes <= space.room_for(purpose) {
            self.spent += bytes;
            return Some(Ok(()));
        }
        if self.spent > 0 {
            return None;
        }
        self.is_full |= purpose == Purpose::Values;
        Some(Err(space))
    }

    pub(super) fn record(&mut self, space: DiskSpace) {
        let room = space.room_for(Purpose::Values);
        self.is_full = room == 0 || self.is_full && room < space.reserve() / 4;
        self.measurement = Some((space, Instant::now()));
        self.spent = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns a disk of 1,200 MiB, whose reserve is 100 MiB. The arguments are in MiB.
    fn disk(size: u64, base_size: u64, data: u64) -> DiskSpace {
        let file = Persistence {
            size: size * MIB,
            base_size: base_size * MIB,
            data: data * MIB,
            is_rewriting: false,
            is_saving: false,
        };
        DiskSpace { free: (1_200 - size) * MIB, total: 1_200 * MIB, file, copied: 0, snapshot: None }
    }

    #[test]
    fn values_leave_room_for_a_rewrite_and_removals() {
        assert_eq!(disk(500, 500, 500).room_for(Purpose::Values), 50 * MIB);
        let full = disk(550, 550, 550);
        assert_eq!(full.room_for(Purpose::Values), 0);
        assert_eq!(full.room_for(Purpose::Removal), 625 * MIB);

        let file = Persistence { is_rewriting: true, ..full.file };
        let rewriting = DiskSpace { free: full.free - 300 * MIB, copied: 300 * MIB, file, ..full };
        assert_eq!(rewriting.room_for(Purpose::Removal), 75 * MIB);
    }

    #[test]
    fn compressed_file_leaves_room_for_an_uncompressed_rewrite() {
        assert_eq!(disk(100, 100, 500).room_for(Purpose::Values), 50 * MIB);
        assert_eq!(disk(100, 100, 550).room_for(Purpose::Values), 0);
    }

    #[test]
    fn writes_leave_room_for_two_snapshots() {
        let unsaved = DiskSpace { snapshot: Some(0), ..disk(300, 300, 300) };
        let saved = DiskSpace { free: unsaved.free - 300 * MIB, snapshot: Some(300 * MIB), ..unsaved };
        let saving = DiskSpace { free: saved.free - 200 * MIB, copied: 200 * MIB, ..saved };
        for (space, removals) in [(unsaved, 575), (saved, 275), (saving, 275)] {
            assert_eq!(space.room_for(Purpose::Values), 200 * MIB / 3);
            assert_eq!(space.room_for(Purpose::Removal), removals * MIB);
        }
    }

    #[test]
    fn rewrite_is_requested_only_if_it_helps_and_fits() {
        assert!(!disk(100, 10, 20).should_rewrite(), "there is plenty of space");
        assert!(!disk(550, 550, 600).should_rewrite(), "there is no garbage");
        assert!(disk(600, 100, 200).should_rewrite(), "keys were overwritten");
        assert!(disk(560, 550, 300).should_rewrite(), "keys were deleted");
        assert!(disk(330, 300, 550).should_rewrite(), "small keys were deleted");
        assert!(!disk(700, 100, 600).should_rewrite(), "the output would fill the disk");
    }

    #[tokio::test(start_paused = true)]
    async fn full_disk_takes_values_again_only_with_a_margin() {
        let mut budget =
            DiskBudget { files: Some(ServerFiles { dir: "dir".into(), snapshot: None }), ..DiskBudget::default() };
        for (size, is_admitted) in [(540, true), (550, false), (540, false), (520, true)] {
            assert!(budget.charge(MIB, Purpose::Values).is_none(), "the measurement has expired");
            budget.record(disk(size, size, size));
            assert_eq!(budget.charge(MIB, Purpose::Values).unwrap().is_ok(), is_admitted, "{size}");
            assert!(budget.charge(MIB, Purpose::Removal).unwrap().is_ok());
            tokio::time::advance(MEASUREMENT_TTL).await;
        }
    }
}
