//! What is done beside the writes, so that they need not wait for it: the next files are made, the keys of full ones
//! are written down, and files that are not needed are removed.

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

/// Files that are ready for new records, beside those that are kept for other needs.
const READY: usize = 1;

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

    fn next_unlisted(&self) -> Option<(u32, String, Arc<dyn DiskFile>, Chain)> {
        let index = self.shared.read();
        let full = index.files.iter().zip(index.files.values().skip(1));
        let (next, (number, stored)) =
            full.map(|(stored, next)| (next, stored)).find(|(_, (_, stored))| !stored.listed)?;
        let chain = Chain { follows: stored.follows, last: Some(next.follows) };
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
    let zeros = vec![0; usize::try_from(length.min(limits::STORE_FILL_PIECE)).map_err(io::Error::other)?];

    let mut at = 0;
    while at < length {
        let piece = &zeros[..zeros.len().min(usize::try_from(length - at).unwrap_or(usize::MAX))];
        file.write(at, piece)?;
        file.sync()?;
        at += piece.len() as u64;
    }
    Ok(file)
}
