//! The loss marker: an empty file which records that recovery found frames to be missing.
//!
//! The keys in those frames are unknown, so any record may be stale and any deleted key may have reappeared. Recovery
//! detects each loss only once. The marker preserves that knowledge across restarts, until the node has repaired its
//! data from other replicas or an operator has accepted the loss.

use std::io::{self, ErrorKind};
use std::path::Path;

use crate::storage::embedded::LOG_DIRECTORY;
use crate::storage::embedded::disk::Disk;
use crate::storage::files::remove_file;

pub(crate) const FILE_NAME: &str = "lost.mark";

/// Checks whether the embedded store in `directory` has lost records. A loss no longer counts once the node has
/// repaired it or an operator has accepted it.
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
