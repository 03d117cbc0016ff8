//! What is done beside the writes, so that they need not wait for it: the next files are made, the keys of full ones
//! are written down, and room that is not needed is given back.

use std::io;
use std::sync::Arc;

use crate::limits;
use crate::store::embedded::core::EngineCore;
use crate::store::embedded::disk::Disk;
use crate::store::embedded::disk::DiskFile;
use crate::store::embedded::keys;
use crate::store::embedded::log::Log;
use crate::store::embedded::log::Spare;
use crate::store::embedded::walk::Chain;
use crate::store::embedded::walk::Evidence;

/// Files that are ready for new records, beside those that are kept for other needs.
const READY: usize = 1;
/// Zeros that are written at once. Linux caches a file in pieces as large as the writes that made it, and goes through
/// a whole piece for each batch in it: with 1 MiB, a batch takes a sixth more processor time.
const ZEROS: usize = 128 * 1024;

impl EngineCore {
    /// Has the next files ready, with all of their room, so that appending to them changes nothing but their content.
    pub(super) fn prepare(&self) -> io::Result<()> {
        loop {
            let (unfit, next) = {
                let mut log = self.writer();
                let length = log.file_length(&self.shared.read());
                let unfit = log.unfit(length);
                let lacking = log.spares.len() < limits::STORE_FILES_RESERVED + READY;
                (unfit, lacking.then(|| (log.next_name(), length)))
            };

            for name in unfit {
                self.disk.remove(&name)?;
            }
            let Some((name, capacity)) = next else { return Ok(()) };

            match fill(&*self.disk, &name, capacity) {
                Ok(file) => self.writer().spares.push(Spare { name, file, capacity, prepared: true }),
                Err(error) => {
                    self.disk.remove(&name)?;
                    return Err(error);
                }
            }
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
            keys::write(&*self.disk, &name, &*file, chain)?;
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

impl Log {
    /// Takes out spare files that are too short by now, or too many.
    fn unfit(&mut self, length: u64) -> Vec<String> {
        let mut left = limits::STORE_FILES_RESERVED + READY + 1;
        let (fit, unfit) = std::mem::take(&mut self.spares).into_iter().partition(|spare| {
            let fits = spare.capacity >= length / 2 && left > 0;
            left -= usize::from(fits);
            fits
        });

        self.spares = fit;
        let unfit: Vec<Spare> = unfit;
        unfit.into_iter().flat_map(|spare| [keys::name(&spare.name), spare.name]).collect()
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
