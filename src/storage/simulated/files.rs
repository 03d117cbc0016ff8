//! The files of a simulated disk, modelled sector by sector, with injected read, write and sync failures.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::embedded::disk::DiskFile;
use crate::embedded::format::BLOCK;
use crate::embedded::{disk, sync_mark};
use crate::error::EIO;
use crate::simulated::{Disk, DiskState};

/// The unit that the disk writes atomically.
const SECTOR: usize = 512;

/// All files, by name.
#[derive(Debug, Clone, Default)]
pub(super) struct Files(BTreeMap<String, Content>);

#[derive(Debug, Clone, Default)]
struct Content {
    /// The bytes that reads return, as if from the page cache.
    cached: Vec<u8>,
    /// The bytes that survive a power cut.
    durable: Vec<u8>,
    /// The sectors that have been written but not synced.
    dirty: BTreeSet<usize>,
    /// Sectors that fail to read with EIO until they are overwritten.
    bad: BTreeSet<usize>,
    /// The number of blocks up to the last one that has ever been written.
    written_blocks: usize,
    /// The value of `written_blocks` at the last sync.
    synced_blocks: usize,
}

impl Files {
    /// Simulates a power cut. Either a prefix or a random subset of the dirty sectors survives. Returns the number of
    /// lost sectors.
    pub(super) fn power_cut(&mut self, rng: &mut StdRng) -> usize {
        let survival_rate = rng.random_range(0.0..=1.0);
        let in_order = rng.random_bool(0.5);
        let mut lost = 0;

        for (name, content) in &mut self.0 {
            let dirty: Vec<_> = std::mem::take(&mut content.dirty).into_iter().collect();
            let prefix_length = rng.random_range(0..=dirty.len());
            for (position, sector) in dirty.into_iter().enumerate() {
                let survives = if in_order { position < prefix_length } else { rng.random_bool(survival_rate) };
                if survives {
                    content.persist(sector);
                }
                lost += usize::from(!survives && name != sync_mark::FILE_NAME);
            }
            content.cached = content.durable.clone();
        }
        lost
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) {
        if let Some(content) = self.0.remove(from) {
            self.0.insert(to.to_owned(), content);
        }
    }

    pub(super) fn sync_all(&mut self) {
        self.0.values_mut().for_each(Content::sync);
    }

    pub(super) fn total_bytes(&self) -> usize {
        self.0.values().map(|content| content.cached.len()).sum()
    }

    pub(super) fn sync(&mut self, name: &str) {
        self.0.get_mut(name).into_iter().for_each(Content::sync);
    }

    /// Counts unsynced sectors, except those of the sync mark, which holds no data and is never synced.
    pub(super) fn unsynced(&self) -> usize {
        self.0.iter().filter(|(name, _)| *name != sync_mark::FILE_NAME).map(|(_, content)| content.dirty.len()).sum()
    }

    /// Modifies bytes in place, durably.
    pub(super) fn change(&mut self, name: &str, offset: u64, length: usize, change: impl FnOnce(&mut [u8])) {
        let Some((content, offset)) = self.0.get_mut(name).zip(usize::try_from(offset).ok()) else { return };
        content.sync();
        change(&mut content.cached[offset..offset + length]);
        content.durable = content.cached.clone();
    }
}

impl Content {
    fn sync(&mut self) {
        for sector in std::mem::take(&mut self.dirty) {
            self.persist(sector);
        }
    }

    fn persist(&mut self, sector: usize) {
        let sector = sector * SECTOR..((sector + 1) * SECTOR).min(self.cached.len());
        if self.durable.len() < sector.end {
            self.durable.resize(sector.end, 0);
        }
        self.durable[sector.clone()].copy_from_slice(&self.cached[sector]);
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.cached.len() < end {
            self.cached.resize(end, 0);
        }
        self.cached[offset..end].copy_from_slice(bytes);
        self.written_blocks = self.written_blocks.max(end.div_ceil(BLOCK));
        self.dirty.extend(offset / SECTOR..end.div_ceil(SECTOR));
        self.bad.retain(|sector| !(offset.div_ceil(SECTOR)..end / SECTOR).contains(sector));
    }
}

/// One process's handle to the disk.
#[derive(Clone)]
pub(super) struct DiskHandle {
    disk: Disk,
    /// The process's ID. `None` for an external observer, whose reads never fail at random.
    process: Option<u64>,
}

struct FileHandle {
    handle: DiskHandle,
    name: String,
}

impl DiskHandle {
    pub(super) fn new(disk: &Disk, process: u64) -> Self {
        Self { disk: disk.clone(), process: Some(process) }
    }

    pub(super) fn without_faults(disk: &Disk) -> Self {
        Self { disk: disk.clone(), process: None }
    }

    /// Runs an operation on the disk, unless the process has been killed.
    fn with<T>(&self, operation: impl FnOnce(&mut DiskState) -> io::Result<T>) -> io::Result<T> {
        let state = &mut *self.disk.lock();
        if self.process.is_some_and(|process| process != state.process) {
            return Err(io::Error::other("the simulated process has been killed"));
        }
        operation(state)
    }

    fn open_file(&self, name: &str) -> Arc<dyn DiskFile> {
        Arc::new(FileHandle { handle: self.clone(), name: name.to_owned() })
    }
}

impl disk::Disk for DiskHandle {
    fn names(&self) -> io::Result<Vec<String>> {
        self.with(|state| Ok(state.files.0.keys().cloned().collect()))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.with(|state| state.files.0.get(name).map(drop).ok_or_else(|| ErrorKind::NotFound.into()))?;
        Ok(self.open_file(name))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.with(|state| {
            state.check_space()?;
            state.files.0.insert(name.to_owned(), Content::default());
            Ok(())
        })?;
        Ok(self.open_file(name))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.with(|state| {
            state.files.0.remove(name);
            Ok(())
        })
    }

    fn read_position_file(&self) -> io::Result<Vec<u8>> {
        self.with(|state| Ok(state.position_file.clone()))
    }

    fn write_position_file(&self, bytes: &[u8]) -> io::Result<()> {
        self.with(|state| {
            // On a full disk, the file is overwritten in place.
            if state.thin {
                state.check_space()?;
            }
            state.position_file = bytes.to_vec();
            if !state.faults.lying_syncs {
                state.durable_position_file = bytes.to_vec();
            }
            Ok(())
        })
    }

    fn free_bytes(&self) -> Option<u64> {
        let state = self.disk.lock();
        Some(if state.faults.full { 0 } else { state.capacity.saturating_sub(state.files.total_bytes()) as u64 })
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.with(|state| Ok(state.files.total_bytes() as u64))
    }

    fn is_hung(&self) -> bool {
        self.disk.lock().faults.hung
    }

    fn delay(&self) -> Duration {
        let state = &mut *self.disk.lock();
        let Some((min, max)) = state.faults.slow else { return Duration::ZERO };
        state.rng.random_range(min..=max)
    }
}

impl DiskFile for FileHandle {
    fn length(&self) -> io::Result<u64> {
        self.with(|_, content| Ok(content.cached.len() as u64))
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.with(|state, content| {
            debug_assert!(content.cached.is_empty(), "only a new file is allocated");
            if !state.can_allocate {
                return Err(ErrorKind::Unsupported.into());
            }
            state.count_call();
            state.check_space()?;
            let length = usize::try_from(length).map_err(io::Error::other)?;
            if state.files.total_bytes() + length > state.capacity {
                return Err(ErrorKind::StorageFull.into());
            }
            if state.rng.random_bool(state.faults.failing_writes) {
                state.record_failure();
                return Err(io::Error::other("the simulated disk failed to allocate"));
            }

            content.cached.resize(length, 0);
            if !state.faults.lying_syncs {
                content.durable.resize(length, 0);
            }
            Ok(())
        })
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let can_fail = self.handle.process.is_some();
        self.with(|state, content| {
            if can_fail && state.rng.random_bool(state.faults.failing_reads) {
                state.record_failure();
                return Err(io::Error::other("the simulated disk failed to read"));
            }

            let offset = usize::try_from(offset).map_err(io::Error::other)?;
            let bytes = content.cached.get(offset..offset + buffer.len()).ok_or(ErrorKind::UnexpectedEof)?;
            if content.bad.range(offset / SECTOR..(offset + buffer.len()).div_ceil(SECTOR)).next().is_some() {
                return Err(io::Error::from_raw_os_error(EIO));
            }
            buffer.copy_from_slice(bytes);
            state.bytes_read += bytes.len() as u64;
            Ok(())
        })
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with(|state, content| {
            state.count_call();
            let offset = usize::try_from(offset).map_err(io::Error::other)?;
            if offset + bytes.len() > content.cached.len() || state.thin {
                state.check_space()?;
            }
            // `total_bytes` does not count the file being written, because `with` has temporarily removed it from
            // `state.files`.
            let end = offset + bytes.len();
            if end > content.cached.len() && state.files.total_bytes() + end > state.capacity {
                return Err(ErrorKind::StorageFull.into());
            }

            if state.rng.random_bool(state.faults.failing_writes) {
                content.write(offset, &bytes[..state.rng.random_range(0..=bytes.len())]);
                state.record_failure();
                return Err(io::Error::other("the simulated disk failed to write"));
            }
            content.write(offset, bytes);
            state.bytes_written += bytes.len() as u64;
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with(|state, content| {
            state.count_call();
            if state.allocates_on_sync && !content.dirty.is_empty() {
                state.check_space().inspect_err(|_| content.dirty.clear())?;
            }
            if state.rng.random_bool(state.faults.failing_writes) {
                // Like Linux, mark the pages as clean even though the sync failed.
                for sector in std::mem::take(&mut content.dirty) {
                    if state.rng.random_bool(0.5) {
                        content.persist(sector);
                    }
                }
                state.record_failure();
                return Err(io::Error::other("the simulated disk failed to sync"));
            }

            state.metadata_syncs += u64::from(content.synced_blocks < content.written_blocks);
            content.synced_blocks = content.written_blocks;
            if !state.faults.lying_syncs {
                content.sync();
            }
            Ok(())
        })
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.with(|_, content| {
            let length = usize::try_from(length).map_err(io::Error::other)?;
            content.cached.truncate(length);
            content.durable.truncate(length);
            content.dirty.retain(|sector| sector * SECTOR < length);
            Ok(())
        })
    }
}

impl FileHandle {
    fn with<T>(&self, operation: impl FnOnce(&mut DiskState, &mut Content) -> io::Result<T>) -> io::Result<T> {
        self.handle.with(|state| {
            // Take the file out of the map, so that the file and the rest of the disk can be borrowed together.
            let mut content = state.files.0.remove(&self.name).ok_or(ErrorKind::NotFound)?;
            let done = operation(state, &mut content);
            state.files.0.insert(self.name.clone(), content);
            done
        })
    }
}

impl DiskState {
    /// Counts a write or a sync, and makes it the last call of the process if that is due.
    fn count_call(&mut self) {
        if self.calls_until_kill == Some(0) {
            self.process += 1;
        }
        self.calls_until_kill = self.calls_until_kill.and_then(|calls| calls.checked_sub(1));
    }

    pub(super) fn record_failure(&mut self) {
        self.failures.push(tokio::time::Instant::now());
    }

    fn check_space(&self) -> io::Result<()> {
        if self.faults.full { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
impl Files {
    pub(super) fn names(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    pub(super) fn bytes(&self, name: &str) -> &[u8] {
        &self.0[name].cached
    }

    pub(super) fn insert(&mut self, name: &str, bytes: Vec<u8>) {
        self.0.insert(name.to_owned(), Content { cached: bytes.clone(), durable: bytes, ..Content::default() });
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Makes the sector that contains `offset` unreadable.
    pub(super) fn break_sector(&mut self, name: &str, offset: usize) {
        self.0.get_mut(name).unwrap().bad.insert(offset / SECTOR);
    }

    pub(super) fn repair_sectors(&mut self) {
        self.0.values_mut().for_each(|content| content.bad.clear());
    }

    /// Applies one random kind of corruption to a random file.
    pub(super) fn corrupt_randomly(&mut self, rng: &mut StdRng) {
        let names: Vec<_> = self.0.keys().cloned().collect();
        let name = &names[rng.random_range(0..names.len())];
        let Some(content) = self.0.get_mut(name).filter(|content| !content.cached.is_empty()) else { return };
        let length = content.cached.len();
        let (offset, size) = (rng.random_range(0..length), rng.random_range(1..3_000));
        let range = offset..(offset + size).min(length);
        match rng.random_range(0..8) {
            0..2 => content.cached[offset] ^= 1 << rng.random_range(0..8),
            2 => content.cached[range].fill(0),
            3 => rng.fill(&mut content.cached[range]),
            4 => content.cached.truncate(offset),
            5..7 => drop(content.bad.insert(offset / SECTOR)),
            _ => drop(self.0.remove(name)),
        }
        self.0.values_mut().for_each(|content| content.durable = content.cached.clone());
    }
}
