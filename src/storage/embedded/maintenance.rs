//! Background maintenance that keeps slow work off the write path: preallocating spare files, writing key files and
//! truncating unused space.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;
use tokio::time::Instant;

use crate::embedded::core::EngineCore;
use crate::embedded::disk::DiskFile;
use crate::embedded::format::FIRST_FRAME_OFFSET;
use crate::embedded::index::Index;
use crate::embedded::log::{CurrentFile, Log};
use crate::embedded::walk::{Evidence, ExpectedFrames};
use crate::embedded::{key_file, loss, preallocation};
use crate::error::is_full;
use crate::health::Fault;
use crate::limits;

/// The minimum length of a spare file that takes the last free space of a disk. The same amount stays free for the node's
/// other files.
const LAST_SPARE_MIN: u64 = 4 * FIRST_FRAME_OFFSET;

impl EngineCore {
    /// Measures the files, and takes the store down if one of its log files was deleted. An open file would keep
    /// accepting writes, all of which are lost at the next restart.
    pub(super) fn inspect_files(&self) {
        *self.inspected_at.lock() = Some(Instant::now());
        match self.disk.allocated_bytes() {
            Ok(bytes) => self.file_bytes.store(bytes, Ordering::Relaxed),
            Err(error) => tracing::debug!(%error, "failed to measure the files of the store"),
        }

        // The first search may race with the cleaner. Only the second one makes writes wait.
        if self.find_deleted_file().is_none() {
            return;
        }
        let _log = self.writer();
        if let Some(name) = self.find_deleted_file() {
            let reason = format!("the log file {name} was deleted or moved while the node was running");
            self.has_deleted_file.store(true, Ordering::Relaxed);
            self.monitor.report(Some(Fault::Down(reason)));
            if let Err(error) = self.disk.create(loss::DELETED_FILE_NAME) {
                tracing::debug!(%error, "failed to create the deletion marker");
            }
        }
    }

    fn find_deleted_file(&self) -> Option<String> {
        let names: BTreeSet<String> = match self.disk.names() {
            Ok(names) => names.into_iter().collect(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            Err(error) => {
                tracing::debug!(%error, "failed to list the files of the store");
                return None;
            }
        };
        let index = self.shared.read();
        index.files.values().map(|log_file| &log_file.name).find(|name| !names.contains(*name)).cloned()
    }

    /// Preallocates spare files until their total size reaches `Log::spare_target`, and removes surplus spare files.
    /// Fails if the target size cannot be reached.
    pub(super) fn prepare_spares(&self) -> io::Result<()> {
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
                // No file of the preferred length fits on the disk, but the existing spare files together reach the
                // target size.
                Err(error) if is_full(&error) && self.has_spares(Log::spare_target) => return Ok(()),
                Err(error) if is_full(&error) => return self.secure_reserve(length).and(Err(error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Preallocates spare files shorter than `length` until they cover the reserve, which is the space kept for deletes
    /// on a full disk. If that fails, the store is treated as full, because new records would use up the space that
    /// deletes need.
    fn secure_reserve(&self, mut length: u64) -> io::Result<()> {
        let file_min = self.writer().file_min;
        length = (length / 2).max(file_min);
        while !self.has_spares(Log::reserve) {
            match self.add_spare(length) {
                Ok(()) => {}
                Err(error) if is_full(&error) && length > file_min => length = (length / 2).max(file_min),
                Err(error) if is_full(&error) => {
                    if self.monitor.fault().is_none() {
                        self.report_write_error(&error);
                    }
                    return self.add_last_spare(file_min).and(Err(error));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Turns the last free space into a spare file of up to `length_max` bytes.
    ///
    /// Each session starts a new file, which on a full disk comes out of the reserve. The unused end of the previous
    /// session's file must therefore return to the reserve, although it is shorter than a regular file.
    fn add_last_spare(&self, length_max: u64) -> io::Result<()> {
        if let Some(&number) = self.sealed_files().last() {
            self.trim_file(number, |end| end + 2 * LAST_SPARE_MIN)?;
        }

        let length = self.disk.free_bytes().unwrap_or(0).saturating_sub(LAST_SPARE_MIN).min(length_max);
        if length < LAST_SPARE_MIN {
            return Ok(());
        }
        self.add_spare(length - length % FIRST_FRAME_OFFSET)
    }

    fn has_spares(&self, wanted_bytes: fn(&Log, &Index) -> u64) -> bool {
        let log = self.writer();
        log.spare_bytes() >= wanted_bytes(&log, &self.shared.read())
    }

    fn add_spare(&self, capacity: u64) -> io::Result<()> {
        let name = self.writer().next_name();
        match preallocation::create_spare(&*self.disk, name.clone(), capacity) {
            Ok(spare) => {
                self.writer().spares.push(spare);
                Ok(())
            }
            Err(error) => self.disk.remove(&name).and(Err(error)),
        }
    }

    /// Returns the numbers of the files that get no further batches, in order. They include the newest file if no next file
    /// could be started. On a full disk, its unused end may be all that is left of the reserve.
    fn sealed_files(&self) -> Vec<u32> {
        let log = self.writer();
        let current = log.current.as_ref().map(CurrentFile::number);
        self.shared.read().files.keys().copied().filter(|number| Some(*number) != current).collect()
    }

    /// Truncates sealed files that are less than half full. Every restart leaves such a file. Without truncation, the file
    /// would keep its full size until it is cleaned.
    pub(super) fn trim(&self) -> io::Result<()> {
        self.sealed_files().into_iter().rev().try_for_each(|number| self.trim_file(number, |end| 2 * end))
    }

    /// Truncates a sealed file after its last frame. `tolerated` maps the end of that frame to the length up to which the
    /// file is left alone.
    fn trim_file(&self, number: u32, tolerated: fn(u64) -> u64) -> io::Result<()> {
        let Some((file, mut end)) = self.file_to_trim(&self.writer(), number) else { return Ok(()) };
        let mut length = file.length()?;
        if length <= tolerated(end) {
            return Ok(());
        }

        while length > end {
            // The lock keeps the file from being reused. Truncating in steps limits how long writes wait.
            let log = self.writer();
            let Some((_, current_end)) = self.file_to_trim(&log, number) else { break };
            // The file may have got a bridge in the meantime.
            end = current_end;
            length = length.saturating_sub(limits::STORE_TRIM_PIECE).max(end);
            file.truncate(length)?;
            MutexGuard::unlock_fair(log);
        }
        Ok(())
    }

    /// Returns the log file with this number and the offset at which its last frame ends. Returns `None` while the log
    /// has gaps caused by corruption, because truncating could destroy bytes that an operator may still want to
    /// salvage, while a loss has not been recorded, and while a placeholder may still be needed.
    fn file_to_trim(&self, log: &Log, number: u32) -> Option<(Arc<dyn DiskFile>, u64)> {
        let index = self.shared.read();
        let can_trim = log.gaps.is_empty() && !log.must_mark_loss && log.unconfirmed_heads.is_empty();
        index.files.get(&number).filter(|_| can_trim).map(|log_file| (log_file.file.clone(), log_file.end))
    }

    /// Writes the keys that the writer has collected to their key files.
    pub(super) fn write_collected_keys(&self) -> io::Result<()> {
        let mut chunks = Vec::new();
        for (position, (number, log_file)) in self.shared.write().files.iter_mut().rev().enumerate() {
            if let Some(chunk) = log_file.key_file.as_mut().and_then(|key_file| key_file.take_chunk(position > 0)) {
                chunks.push((*number, log_file.name.clone(), chunk));
            }
        }

        let mut result = Ok(());
        for (number, name, chunk) in chunks {
            if let Err(error) = chunk.write(&*self.disk, &name) {
                if let Some(log_file) = self.shared.write().files.get_mut(&number) {
                    log_file.key_file = None;
                }
                result = Err(error);
            }
        }
        result
    }

    /// Completes the key files of all sealed log files.
    pub(super) fn write_key_files(&self) -> io::Result<()> {
        self.write_collected_keys()?;
        while let Some((number, name, file, chain)) = self.next_without_key_file() {
            let key_file = key_file::rebuild(&*self.disk, &name, &*file, chain)?;
            // Start over if the file has got a bridge in the meantime.
            let mut index = self.shared.write();
            let is_current = last_frame(&index, number) == chain.last;
            if let Some(log_file) = index.files.get_mut(&number).filter(|_| is_current) {
                log_file.key_file = Some(key_file);
            }
        }
        Ok(())
    }

    fn next_without_key_file(&self) -> Option<(u32, String, Arc<dyn DiskFile>, ExpectedFrames<'static>)> {
        let index = self.shared.read();
        let mut pairs = index.files.iter().zip(index.files.values().skip(1));
        let ((number, log_file), next) = pairs.find(|((_, log_file), _)| log_file.key_file.is_none())?;
        let evidence = Evidence::default();
        let chain =
            ExpectedFrames { framing: log_file.framing, follows: log_file.follows, last: Some(next.follows), evidence };
        Some((*number, log_file.name.clone(), log_file.file.clone(), chain))
    }
}

/// Returns the number of the frame with which a sealed file ends, according to the next file.
fn last_frame(index: &Index, number: u32) -> Option<u64> {
    index.files.range(number + 1..).next().map(|(_, next)| next.follows)
}
