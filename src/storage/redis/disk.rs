//! Keeps a local server's disk from filling up.
//!
//! Redis exits if it cannot append to a file that it syncs for each write. It reclaims space only by rewriting that file,
//! which needs room for a second copy of the data. The free space is therefore divided as follows:
//!
//! | write | must leave free |
//! |---|---|
//! | new values | the space for a rewrite, and the reserve |
//! | removals, and updates of system records | the space that a running rewrite still needs, and a quarter of the reserve |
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
use crate::redis::server::{AppendOnlyFile, ServerInfo};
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

/// One measurement of the server's disk. All amounts are in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskSpace {
    free: u64,
    total: u64,
    pub(super) file: AppendOnlyFile,
    /// The output of the running rewrite so far.
    rewritten: u64,
}

impl DiskSpace {
    pub(super) fn read(dir: &Path, file: AppendOnlyFile) -> std::io::Result<Self> {
        // Read the progress first. The output only grows, so this order overestimates the space that is still needed.
        let rewritten = if file.is_rewriting { rewrite_output_bytes(dir).unwrap_or(0) } else { 0 };
        let stats = rustix::fs::statvfs(dir)?;
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        Ok(Self { free, total: stats.f_blocks.saturating_mul(stats.f_frsize), file, rewritten })
    }

    fn reserve(&self) -> u64 {
        (self.total / RESERVE_DIVISOR).clamp(RESERVE_MIN, RESERVE_MAX)
    }

    /// Returns an upper bound of the size of a rewritten file.
    fn data_bytes(&self) -> u64 {
        self.file.size.min(self.file.used_memory)
    }

    /// Returns the bytes that writes may append.
    pub(super) fn room_for(&self, purpose: Purpose) -> u64 {
        let rewrite = self.data_bytes().saturating_sub(self.rewritten);
        match purpose {
            // A new value also makes the next rewrite larger.
            Purpose::Values => self.free.saturating_sub(rewrite + self.reserve()) / 2,
            Purpose::Removal if self.file.is_rewriting => self.free.saturating_sub(rewrite + self.reserve() / 4),
            Purpose::Removal => self.free.saturating_sub(self.reserve() / 4),
        }
    }

    /// Checks whether a rewrite fits, and may free more space than writes have left.
    pub(super) fn should_rewrite(&self) -> bool {
        let garbage = self.file.size.saturating_sub(self.file.base_size.min(self.file.used_memory));
        !self.file.is_rewriting
            && garbage >= self.room_for(Purpose::Values).max(self.reserve() / 4)
            && self.free >= self.data_bytes() + self.reserve() / 4
    }

    /// Returns the space that the server's files have or can get.
    fn available(&self) -> u64 {
        (self.free + self.file.size + self.rewritten).saturating_sub(self.reserve())
    }

    /// Returns the data that caches should evict. The rest of the disk is left for a rewrite and for garbage.
    pub(super) fn excess_bytes(&self) -> u64 {
        self.file.used_memory.saturating_sub(self.available() / 4)
    }

    /// Returns the usage for capacity checks. Half of the space is kept for rewrites, and garbage is allowed for as with
    /// the embedded engine.
    pub(super) fn usage(&self) -> ResourceUsage {
        let used = self.data_bytes() / 2 * 3;
        ResourceUsage { resource: Resource::Disk, used, limit: self.available() / 2, file_system: None }
    }

    /// Returns the failure of a write that does not fit.
    pub(super) fn failure(&self) -> Failure {
        // The text has no current figures, because each change of a fault is logged.
        let message = format!(
            "the disk of Redis is full: it must keep {} free, and room for rewriting its append-only file",
            bytes(self.reserve())
        );
        Failure { error: StoreError::Full(message.clone()), fault: Some(Fault::Full(message)), disconnects: false }
    }

    /// Checks whether not even the sentinel should be written.
    pub(super) fn is_exhausted(&self) -> bool {
        self.free < RESERVE_MIN / 8
    }
}

/// Returns the size of the newest temporary file of a rewrite, if the directory can be listed.
fn rewrite_output_bytes(dir: &Path) -> Option<u64> {
    let entries = std::fs::read_dir(dir).ok()?.flatten();
    let outputs = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("temp-rewriteaof-"));
    let newest = outputs.filter_map(|entry| entry.metadata().ok()).max_by_key(|metadata| metadata.modified().ok())?;
    Some(newest.len())
}

/// Returns the directory and the disk of a server that runs on this host and has an append-only file.
pub(super) async fn locate(is_local: bool, server: &ServerInfo, env: &Env) -> Option<(PathBuf, DiskSpace)> {
    let file = server.append_only_file().filter(|_| is_local)?;
    let (dir, name) = server.append_only_path()?;
    let path = dir.join(name);
    let dir = dir.to_owned();
    let measure = move || {
        // A server in a container may name a directory that also exists here. Its file must therefore exist too, unless
        // this process may not look.
        if std::fs::metadata(path).is_err_and(|error| error.kind() != ErrorKind::PermissionDenied) {
            return None;
        }
        let space = DiskSpace::read(&dir, file).ok()?;
        Some((dir, space))
    };
    env.blocking(measure).await.flatten()
}

/// The state of the disk between two measurements.
#[derive(Debug, Default)]
pub(super) struct DiskBudget {
    /// The server's directory, if the server is local and has an append-only file.
    pub(super) dir: Option<PathBuf>,
    measurement: Option<(DiskSpace, Instant)>,
    /// The bytes that have been admitted since the measurement.
    spent: u64,
    /// Whether new values are rejected until there is clearly more space.
    is_full: bool,
}

impl DiskBudget {
    /// Charges a write to a recent measurement. Returns `None` if only a new measurement can decide.
    pub(super) fn charge(&mut self, bytes: u64, purpose: Purpose) -> Option<Result<(), DiskSpace>> {
        if self.dir.is_none() {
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
    fn disk(size: u64, base_size: u64, used_memory: u64) -> DiskSpace {
        let file = AppendOnlyFile {
            size: size * MIB,
            base_size: base_size * MIB,
            used_memory: used_memory * MIB,
            is_rewriting: false,
        };
        DiskSpace { free: (1_200 - size) * MIB, total: 1_200 * MIB, file, rewritten: 0 }
    }

    #[test]
    fn values_leave_room_for_a_rewrite_and_removals() {
        assert_eq!(disk(500, 500, 500).room_for(Purpose::Values), 50 * MIB);
        let full = disk(550, 550, 900);
        assert_eq!(full.room_for(Purpose::Values), 0);
        assert_eq!(full.room_for(Purpose::Removal), 625 * MIB);

        let file = AppendOnlyFile { is_rewriting: true, ..full.file };
        let rewriting = DiskSpace { free: full.free - 300 * MIB, rewritten: 300 * MIB, file, ..full };
        assert_eq!(rewriting.room_for(Purpose::Removal), 75 * MIB);
    }

    #[test]
    fn rewrite_is_requested_only_if_it_helps_and_fits() {
        assert!(!disk(100, 10, 20).should_rewrite(), "there is plenty of space");
        assert!(!disk(550, 550, 600).should_rewrite(), "there is no garbage");
        assert!(disk(600, 100, 200).should_rewrite(), "keys were overwritten");
        assert!(disk(560, 550, 300).should_rewrite(), "keys were deleted");
        assert!(disk(580, 550, 900).should_rewrite(), "small keys were deleted");
        assert!(!disk(700, 100, 600).should_rewrite(), "the output would fill the disk");
    }

    #[tokio::test(start_paused = true)]
    async fn full_disk_takes_values_again_only_with_a_margin() {
        let mut budget = DiskBudget { dir: Some("dir".into()), ..DiskBudget::default() };
        for (size, is_admitted) in [(540, true), (550, false), (540, false), (520, true)] {
            assert!(budget.charge(MIB, Purpose::Values).is_none(), "the measurement has expired");
            budget.record(disk(size, size, size));
            assert_eq!(budget.charge(MIB, Purpose::Values).unwrap().is_ok(), is_admitted, "{size}");
            assert!(budget.charge(MIB, Purpose::Removal).unwrap().is_ok());
            tokio::time::advance(MEASUREMENT_TTL).await;
        }
    }
}
