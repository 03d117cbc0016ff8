//! Preallocation of log files. It has two purposes, which need different means:
//!
//! - A spare file reserves space for a [full disk](super::space). *Allocating* its blocks does that without writing them.
//! - A sync is twice as slow if it includes the first write to a block, because the file system must then update its
//!   metadata too. *Initializing* the blocks with zeros avoids that for the syncs that follow, but writes each block twice.
//!
//! The writer therefore initializes only the next few blocks, and only while it syncs small frames. A bulk load, a store that
//! syncs at an interval, and a reused file need no zeros.

use std::io;
use std::io::ErrorKind;
use std::ops::Range;

use crate::embedded::disk::{Disk, DiskFile};
use crate::embedded::log::{CurrentFile, SpareFile};
use crate::limits;

/// The maximum size of one write of zeros. Linux caches a file in groups of pages called folios. Each folio is as large as
/// the write that created it, and the kernel processes a whole folio for every later write to the log. With 1 MiB chunks,
/// writing a batch takes a sixth more CPU time.
const ZEROS_PER_WRITE: usize = 128 * 1024;

/// Creates a spare file for which the disk has allocated `capacity` bytes.
pub(super) fn create_spare(disk: &dyn Disk, name: String, capacity: u64) -> io::Result<SpareFile> {
    let file = disk.create(&name)?;
    let initialized = match file.allocate(capacity) {
        Ok(()) => 0,
        Err(error) if error.kind() == ErrorKind::Unsupported => {
            // Sync in small steps, so that no sync of the log is delayed for long.
            let mut offset = 0;
            while capacity - offset > limits::STORE_FILL_PIECE {
                write_zeros(&*file, offset..offset + limits::STORE_FILL_PIECE)?;
                file.sync()?;
                offset += limits::STORE_FILL_PIECE;
            }
            write_zeros(&*file, offset..capacity)?;
            capacity
        }
        Err(error) => return Err(error),
    };
    file.sync()?;
    Ok(SpareFile { name, file, capacity, is_preallocated: true, initialized })
}

impl CurrentFile {
    /// Initializes the blocks after `frame` if that is worthwhile. The frame has been written, and is about to be synced.
    pub(super) fn initialize_after(&mut self, frame: Range<u64>) -> io::Result<()> {
        debug_assert!(frame.end <= self.capacity, "a frame never extends beyond its file");
        let is_small = frame.end - frame.start < limits::STORE_LARGE_FRAME_MIN;
        // In a file that is not preallocated, the zeros could take the last free space of the disk.
        if frame.end <= self.initialized || !is_small || !self.is_preallocated {
            return Ok(());
        }

        let end = frame.end.next_multiple_of(limits::STORE_INITIALIZE_STEP).min(self.capacity);
        write_zeros(&*self.file, frame.end..end)?;
        self.initialized = end;
        Ok(())
    }
}

fn write_zeros(file: &dyn DiskFile, range: Range<u64>) -> io::Result<()> {
    let zeros = vec![0; ZEROS_PER_WRITE];
    for offset in range.clone().step_by(ZEROS_PER_WRITE) {
        let length = usize::try_from(range.end - offset).map_or(ZEROS_PER_WRITE, |rest| rest.min(ZEROS_PER_WRITE));
        file.write(offset, &zeros[..length])?;
    }
    Ok(())
}
