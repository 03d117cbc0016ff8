//! The loss marker: an empty file which records that recovery found frames to be missing.
//!
//! The keys in those frames are unknown, so any record may be stale and any deleted key may have reappeared. Recovery
//! detects each loss only once. The marker preserves that knowledge across restarts, until the node has repaired its
//! data from other replicas or an operator has accepted the loss.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::atomic::Ordering;

use crate::storage::StoreError;
use crate::storage::embedded::LOG_DIRECTORY;
use crate::storage::embedded::core::EngineCore;
use crate::storage::embedded::disk::Disk;
use crate::storage::files::remove_file;

pub(crate) const FILE_NAME: &str = "lost.mark";

/// Checks whether the embedded store in `directory` has lost records that are neither repaired nor accepted.
///
/// # Errors
/// Fails if there is no store in `directory`, or if it cannot be read.
pub fn has_lost_records(directory: &Path) -> io::Result<bool> {
    let log = directory.join(LOG_DIRECTORY);
    // A wrong path must not look like a healthy store.
    log.metadata()?;
    log.join(FILE_NAME).try_exists()
}

/// Accepts the loss of records in the embedded store in `directory`. The store may be open in another process, which
/// notices within about a second.
///
/// # Errors
/// Fails if the marker file cannot be removed.
pub fn accept_loss(directory: &Path) -> io::Result<()> {
    remove_file(&directory.join(LOG_DIRECTORY).join(FILE_NAME))
}

pub(super) fn is_marked(disk: &dyn Disk) -> io::Result<bool> {
    match disk.open(FILE_NAME) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        opened => opened.map(|_| true),
    }
}

impl EngineCore {
    pub(super) fn has_lost_records(&self) -> bool {
        self.has_lost_records.load(Ordering::Acquire)
    }

    /// Removes the marker after the lost records have been repaired.
    pub(super) fn mark_repaired(&self) -> Result<(), StoreError> {
        // The repairs must be durable before the marker is gone.
        self.flush()?;
        let mut log = self.writer();
        self.disk.remove(FILE_NAME).map_err(|error| StoreError::Unavailable(error.to_string()))?;
        log.must_mark_loss = false;
        self.has_lost_records.store(false, Ordering::Release);
        Ok(())
    }

    /// Notices when an operator has removed the marker.
    pub(super) fn poll_loss_marker(&self) {
        if !self.has_lost_records() || self.writer().must_mark_loss {
            return;
        }
        match is_marked(&*self.disk) {
            Ok(true) => {}
            Ok(false) => {
                if self.has_lost_records.swap(false, Ordering::AcqRel) {
                    tracing::warn!("an operator accepted the loss of records; stale values may be served");
                }
            }
            Err(error) => tracing::warn!(%error, "failed to check the loss marker; will retry"),
        }
    }
}
