//! The sync mark: the number of the last frame that is known to be on disk, kept outside the log.
//!
//! From the log alone, a corrupt tail cannot be distinguished from a write that a crash interrupted. The sync mark
//! tells the two apart, because every frame at or below it was once complete. The sync mark is overwritten after every
//! sync of the log, but is never synced itself. That is safe, because an older value is still a valid lower bound. If
//! only the process crashes, the page cache preserves the latest value.

use std::io;
use std::io::ErrorKind;
use std::sync::Arc;

use dynamomini_common::envelope;

use crate::embedded::disk::{Disk, DiskFile};
use crate::embedded::format;

pub(crate) const FILE_NAME: &str = "synced.mark";
const MAGIC: &[u8; 8] = b"DMMARK01";
/// The magic, the checksum and the frame number.
const LENGTH: usize = 24;

/// The writer of the sync mark. A failure to write the sync mark only weakens the detection of corruption, so it never
/// causes a batch to fail.
#[derive(Default)]
pub(super) struct SyncMark {
    file: Option<Arc<dyn DiskFile>>,
}

impl SyncMark {
    /// Opens or creates the file, unless it is open already.
    pub(super) fn open(&mut self, disk: &dyn Disk) {
        if self.file.is_some() {
            return;
        }
        let opened = match disk.open(FILE_NAME) {
            Err(error) if error.kind() == ErrorKind::NotFound => disk.create(FILE_NAME),
            opened => opened,
        };
        self.file = opened.inspect_err(warn_not_written).ok();
    }

    /// Records that all frames up to `frame` are on disk.
    pub(super) fn advance(&mut self, frame: u64) {
        let Some(file) = &self.file else { return };
        if let Err(error) = file.write(0, &envelope::wrap(MAGIC, &frame.to_le_bytes(), checksum)) {
            warn_not_written(&error);
            self.file = None;
        }
    }
}

/// Returns the stored sync mark, or 0 if it is missing or corrupt.
pub(super) fn read(disk: &dyn Disk) -> u64 {
    let mut bytes = [0; LENGTH];
    if let Err(error) = disk.open(FILE_NAME).and_then(|file| file.read(0, &mut bytes)) {
        // A new store and a store in format 2 have no sync mark, and a power cut may leave an empty file.
        if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) {
            tracing::warn!(%error, "failed to read the sync mark; a corrupt end of the log may go undetected");
        }
        return 0;
    }
    envelope::body(MAGIC, &bytes, checksum).and_then(|body| body.try_into().ok()).map_or(0, u64::from_le_bytes)
}

fn checksum(body: &[u8]) -> [u8; 8] {
    format::checksum(body).to_le_bytes()
}

fn warn_not_written(error: &io::Error) {
    tracing::warn!(%error, "failed to write the sync mark; will retry with the next log file");
}
