//! The files of a simulated disk, sector by sector, and the ways in which reading and writing them fails.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::storage::embedded::disk::DiskFile;
use crate::storage::embedded::{disk, watermark};
use crate::storage::simulated::{Disk, Platter};

/// What a disk writes whole or not at all.
const SECTOR: usize = 512;

/// All files, by name.
#[derive(Debug, Clone, Default)]
pub(super) struct Files(BTreeMap<String, Content>);

#[derive(Debug, Clone, Default)]
struct Content {
    /// What processes see.
    seen: Vec<u8>,
    /// What is surely there after a power cut.
    durable: Vec<u8>,
    /// Sectors that are on their way from the one to the other.
    dirty: BTreeSet<usize>,
    /// Sectors that fail to read with EIO until they are overwritten.
    bad: BTreeSet<usize>,
}

impl Files {
    /// A power cut: of what is on its way a beginning arrives, or some of it. Returns how many sectors are gone.
    pub(super) fn cut(&mut self, rng: &mut StdRng) -> usize {
        let share = rng.random_range(0.0..=1.0);
        let in_order = rng.random_bool(0.5);
        let mut gone = 0;

        for (name, content) in &mut self.0 {
            let dirty: Vec<_> = std::mem::take(&mut content.dirty).into_iter().collect();
            let first = rng.random_range(0..=dirty.len());
            for (at, sector) in dirty.into_iter().enumerate() {
                let arrives = if in_order { at < first } else { rng.random_bool(share) };
                if arrives {
                    content.harden(sector);
                }
                gone += usize::from(!arrives && name != watermark::FILE_NAME);
            }
            content.seen = content.durable.clone();
        }
        gone
    }

    pub(super) fn sync_all(&mut self) {
        self.0.values_mut().for_each(Content::sync);
    }

    pub(super) fn total_bytes(&self) -> usize {
        self.0.values().map(|content| content.seen.len()).sum()
    }

    pub(super) fn sync(&mut self, name: &str) {
        self.0.get_mut(name).into_iter().for_each(Content::sync);
    }

    /// Counts unsynced sectors, except those of the watermark, which holds no data and is never synced.
    pub(super) fn unsynced(&self) -> usize {
        self.0.iter().filter(|(name, _)| *name != watermark::FILE_NAME).map(|(_, content)| content.dirty.len()).sum()
    }

    /// Changes bytes where they lie.
    pub(super) fn change(&mut self, name: &str, at: u64, length: usize, change: impl FnOnce(&mut [u8])) {
        let Some((content, at)) = self.0.get_mut(name).zip(usize::try_from(at).ok()) else { return };
        content.sync();
        change(&mut content.seen[at..at + length]);
        content.durable = content.seen.clone();
    }
}

impl Content {
    fn sync(&mut self) {
        for sector in std::mem::take(&mut self.dirty) {
            self.harden(sector);
        }
    }

    fn harden(&mut self, sector: usize) {
        let sector = sector * SECTOR..((sector + 1) * SECTOR).min(self.seen.len());
        if self.durable.len() < sector.end {
            self.durable.resize(sector.end, 0);
        }
        self.durable[sector.clone()].copy_from_slice(&self.seen[sector]);
    }

    fn write(&mut self, at: usize, bytes: &[u8]) {
        let end = at + bytes.len();
        if self.seen.len() < end {
            self.seen.resize(end, 0);
        }
        self.seen[at..end].copy_from_slice(bytes);
        self.dirty.extend(at / SECTOR..end.div_ceil(SECTOR));
        self.bad.retain(|sector| !(at.div_ceil(SECTOR)..end / SECTOR).contains(sector));
    }
}

/// The disk as one process has it.
#[derive(Clone)]
pub(super) struct Mounted {
    disk: Disk,
    /// Which process; `None` for an observer from outside, to whom nothing fails.
    life: Option<u64>,
}

struct Open {
    mounted: Mounted,
    name: String,
}

impl Mounted {
    pub(super) fn new(disk: &Disk, life: u64) -> Self {
        Self { disk: disk.clone(), life: Some(life) }
    }

    pub(super) fn unfailing(disk: &Disk) -> Self {
        Self { disk: disk.clone(), life: None }
    }

    /// Does something with the disk, if the process lives.
    fn with<T>(&self, act: impl FnOnce(&mut Platter) -> io::Result<T>) -> io::Result<T> {
        let platter = &mut *self.disk.lock();
        if self.life.is_some_and(|life| life != platter.life) {
            return Err(io::Error::other("its process is dead"));
        }
        act(platter)
    }

    fn open_file(&self, name: &str) -> Arc<dyn DiskFile> {
        Arc::new(Open { mounted: self.clone(), name: name.to_owned() })
    }
}

impl disk::Disk for Mounted {
    fn names(&self) -> io::Result<Vec<String>> {
        self.with(|platter| Ok(platter.files.0.keys().cloned().collect()))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.with(|platter| platter.files.0.get(name).map(drop).ok_or_else(|| ErrorKind::NotFound.into()))?;
        Ok(self.open_file(name))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.with(|platter| {
            platter.room()?;
            platter.files.0.insert(name.to_owned(), Content::default());
            Ok(())
        })?;
        Ok(self.open_file(name))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.with(|platter| {
            platter.files.0.remove(name);
            Ok(())
        })
    }

    fn read_note(&self) -> io::Result<Vec<u8>> {
        self.with(|platter| Ok(platter.note.clone()))
    }

    fn write_note(&self, note: &[u8]) -> io::Result<()> {
        self.with(|platter| {
            platter.room()?;
            platter.note = note.to_vec();
            if !platter.faults.lying_syncs {
                platter.durable_note = note.to_vec();
            }
            Ok(())
        })
    }

    fn delay(&self) -> Duration {
        let platter = &mut *self.disk.lock();
        let Some((least, most)) = platter.faults.slow else { return Duration::ZERO };
        platter.rng.random_range(least..=most)
    }
}

impl DiskFile for Open {
    fn length(&self) -> io::Result<u64> {
        self.with(|_, content| Ok(content.seen.len() as u64))
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let fails = self.mounted.life.is_some();
        self.with(|platter, content| {
            if fails && platter.rng.random_bool(platter.faults.failing_reads) {
                return Err(io::Error::other("the simulated disk failed to read"));
            }

            let at = usize::try_from(at).map_err(io::Error::other)?;
            let bytes = content.seen.get(at..at + into.len()).ok_or(ErrorKind::UnexpectedEof)?;
            if content.bad.range(at / SECTOR..(at + into.len()).div_ceil(SECTOR)).next().is_some() {
                return Err(io::Error::from_raw_os_error(disk::EIO));
            }
            into.copy_from_slice(bytes);
            Ok(())
        })
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.with(|platter, content| {
            let at = usize::try_from(at).map_err(io::Error::other)?;
            if at + bytes.len() > content.seen.len() || platter.thin {
                platter.room()?;
            }
            // The file being written is not among `platter.files` during this call.
            let end = at + bytes.len();
            if end > content.seen.len() && platter.files.total_bytes() + end > platter.capacity {
                return Err(ErrorKind::StorageFull.into());
            }

            if platter.rng.random_bool(platter.faults.failing_writes) {
                content.write(at, &bytes[..platter.rng.random_range(0..=bytes.len())]);
                return Err(io::Error::other("the simulated disk failed to write"));
            }
            content.write(at, bytes);
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with(|platter, content| {
            if platter.rng.random_bool(platter.faults.failing_writes) {
                // The system takes all of it for written from now on.
                for sector in std::mem::take(&mut content.dirty) {
                    if platter.rng.random_bool(0.5) {
                        content.harden(sector);
                    }
                }
                return Err(io::Error::other("the simulated disk failed to sync"));
            }

            if !platter.faults.lying_syncs {
                content.sync();
            }
            Ok(())
        })
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.with(|_, content| {
            let length = usize::try_from(length).map_err(io::Error::other)?;
            content.seen.truncate(length);
            content.durable.truncate(length);
            content.dirty.retain(|sector| sector * SECTOR < length);
            Ok(())
        })
    }
}

impl Open {
    fn with<T>(&self, act: impl FnOnce(&mut Platter, &mut Content) -> io::Result<T>) -> io::Result<T> {
        self.mounted.with(|platter| {
            // Taken out, so that chance and faults can be asked beside it.
            let mut content = platter.files.0.remove(&self.name).ok_or(ErrorKind::NotFound)?;
            let done = act(platter, &mut content);
            platter.files.0.insert(self.name.clone(), content);
            done
        })
    }
}

impl Platter {
    fn room(&self) -> io::Result<()> {
        if self.faults.full { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
impl Files {
    pub(super) fn names(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    pub(super) fn bytes(&self, name: &str) -> &[u8] {
        &self.0[name].seen
    }

    pub(super) fn insert(&mut self, name: &str, bytes: Vec<u8>) {
        self.0.insert(name.to_owned(), Content { seen: bytes.clone(), durable: bytes, ..Content::default() });
    }

    /// Makes the sector that contains `at` unreadable.
    pub(super) fn break_sector(&mut self, name: &str, at: usize) {
        self.0.get_mut(name).unwrap().bad.insert(at / SECTOR);
    }

    pub(super) fn repair_sectors(&mut self) {
        self.0.values_mut().for_each(|content| content.bad.clear());
    }

    /// Damages a file in some way.
    pub(super) fn harm(&mut self, rng: &mut StdRng) {
        let names: Vec<_> = self.0.keys().cloned().collect();
        let name = &names[rng.random_range(0..names.len())];
        let Some(content) = self.0.get_mut(name).filter(|content| !content.seen.is_empty()) else { return };
        let length = content.seen.len();
        let (at, size) = (rng.random_range(0..length), rng.random_range(1..3_000));
        let range = at..(at + size).min(length);
        match rng.random_range(0..8) {
            0..2 => content.seen[at] ^= 1 << rng.random_range(0..8),
            2 => content.seen[range].fill(0),
            3 => rng.fill(&mut content.seen[range]),
            4 => content.seen.truncate(at),
            5..7 => drop(content.bad.insert(at / SECTOR)),
            _ => drop(self.0.remove(name)),
        }
        self.0.values_mut().for_each(|content| content.durable = content.seen.clone());
    }
}
