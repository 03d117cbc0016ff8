//! What is done beside the writes, so that they need not wait for it: the next files are made, the keys of full ones
//! are written down, and room that is not needed is given back.

use std::io;
use std::sync::Arc;

use crate::common::limits;
use crate::storage::embedded::core::{EngineCore, is_full};
use crate::storage::embedded::disk::{Disk, DiskFile};
use crate::storage::embedded::index::Index;
use crate::storage::embedded::key_file;
use crate::storage::embedded::log::{Log, Spare};
use crate::storage::embedded::walk::{Chain, Evidence};

/// Zeros that are written at once. Linux caches a file in pieces as large as the writes that made it, and goes through
/// a whole piece for each batch in it: with 1 MiB, a batch takes a sixth more processor time.
const ZEROS: usize = 128 * 1024;

impl EngineCore {
    /// Keeps enough spare files preallocated, so that appending to them changes nothing but their content, and removes
    /// the surplus. Fails if the spare files fall short of their target.
    pub(super) fn prepare(&self) -> io::Result<()> {
        loop {
            let (surplus, lacks_spares, length) = {
                let mut log = self.writer();
                let index = self.shared.read();
                (log.take_surplus(&index), log.lacks_spares(&index), log.file_length(&index))
            };
            surplus.iter().try_for_each(|name| self.disk.remove(name))?;
            if !lacks_spares {
                return Ok(());
            }

            match self.add_spare(length) {
                Ok(()) => {}
                // Spare files of other lengths will do.
                Err(error) if is_full(&error) && self.has_spares(Log::spare_target) => return Ok(()),
                Err(error) if is_full(&error) => return self.secure_reserve(length).and(Err(error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Completes the reserve with files shorter than `length`. If that fails, the store counts as full: new records
    /// would use up the space that deletes need.
    fn secure_reserve(&self, mut length: u64) -> io::Result<()> {
        let file_min = self.writer().file_min;
        length = (length / 2).max(file_min);
        while !self.has_spares(Log::reserve) {
            match self.add_spare(length) {
                Ok(()) => {}
                Err(error) if is_full(&error) && length > file_min => length = (length / 2).max(file_min),
                Err(error) => {
                    if is_full(&error) && self.pulse.trouble().is_none() {
                        self.failed(&error);
                    }
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    fn has_spares(&self, wanted_bytes: fn(&Log, &Index) -> u64) -> bool {
        let log = self.writer();
        log.spare_bytes() >= wanted_bytes(&log, &self.shared.read())
    }

    fn add_spare(&self, capacity: u64) -> io::Result<()> {
        let name = self.writer().next_name();
        match fill(&*self.disk, &name, capacity) {
            Ok(file) => {
                self.writer().spares.push(Spare { name, file, capacity, prepared: true });
                Ok(())
            }
            Err(error) => self.disk.remove(&name).and(Err(error)),
        }
    }

    /// Shortens files that were left less than half full. Each start leaves one, which would keep all of its room until
    /// it is the oldest and there is something to clean.
    pub(super) fn trim(&self) -> io::Result<()> {
        let left: Vec<u32> = self.shared.read().files.keys().rev().skip(1).copied().collect();
        for number in left {
            let Some((file, end)) = self.file_to_trim(&self.writer(), number) else { continue };
            let mut length = file.length()?;
            if length <= 2 * end {
                continue;
            }

            while length > end {
                // It is not used again while the log is locked; and writes wait for no more than a piece.
                let log = self.writer();
                if self.file_to_trim(&log, number).is_none() {
                    break;
                }
                length = length.saturating_sub(limits::STORE_TRIM_PIECE).max(end);
                file.truncate(length)?;
            }
        }
        Ok(())
    }

    /// A file that still counts, with the end of its last frame. None while frames are missing: behind damage there may
    /// be what somebody wants to save.
    fn file_to_trim(&self, log: &Log, number: u32) -> Option<(Arc<dyn DiskFile>, u64)> {
        let index = self.shared.read();
        index.files.get(&number).filter(|_| log.gaps.is_empty()).map(|stored| (stored.file.clone(), stored.end))
    }

    /// Writes down the keys of files that are full.
    pub(super) fn list_keys(&self) -> io::Result<()> {
        loop {
            let Some((number, name, file, chain)) = self.next_unlisted() else { return Ok(()) };
            key_file::write(&*self.disk, &name, &*file, chain)?;
            if let Some(stored) = self.shared.write().files.get_mut(&number) {
                stored.listed = true;
            }
        }
    }

    fn next_unlisted(&self) -> Option<(u32, String, Arc<dyn DiskFile>, Chain<'static>)> {
        let index = self.shared.read();
        let full = index.files.iter().zip(index.files.values().skip(1));
        let (next, (number, stored)) =
            full.map(|(stored, next)| (next, stored)).find(|(_, (_, stored))| !stored.listed)?;
        let evidence = Evidence::default();
        let chain = Chain { framing: stored.framing, follows: stored.follows, last: Some(next.follows), evidence };
        Some((*number, stored.name.clone(), stored.file.clone(), chain))
    }
}

/// Makes a file of this length, in pieces that hold up no other sync for long.
fn fill(disk: &dyn Disk, name: &str, length: u64) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.create(name)?;
    let zeros = vec![0; ZEROS];

    let mut at = 0;
    while at < length {
        let piece = &zeros[..ZEROS.min(usize::try_from(length - at).unwrap_or(usize::MAX))];
        file.write(at, piece)?;
        at += piece.len() as u64;
        if at == length || at.is_multiple_of(limits::STORE_FILL_PIECE) {
            file.sync()?;
        }
    }
    Ok(file)
}
