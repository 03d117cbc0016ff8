//! The markers of lost data. Each marker is an empty file in the log directory.
//!
//! The *loss marker* records that recovery found frames to be missing. The keys in those frames are unknown, so any
//! record may be stale and any deleted key may have reappeared. Recovery detects each loss only once. The marker
//! preserves that knowledge across restarts, until the node has repaired its data from other replicas or an operator
//! has accepted the loss.
//!
//! The *corruption marker* records that a read found a corrupt value. An operator accepts either kind of loss by
//! renaming its marker to the *acceptance marker*, which exists until the node has replaced its corrupt records.
//!
//! The *deletion marker* tells the next start that a log file was deleted under the running node. A log that ends early
//! would otherwise look corrupt.
//!
//! While the loss marker exists, each partition must be exchanged with at least one other owner before it is served.
//! The node also deletes its frontiers. Otherwise, the other owners would conclude that the lost records had been
//! collected, and would discard their own copies. The unsynced writes that a power cut loses do not count as lost
//! frames.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use crate::embedded::LOG_DIRECTORY;
use crate::embedded::disk::Disk;

pub(crate) const FILE_NAME: &str = "lost.mark";
pub(crate) const CORRUPT_FILE_NAME: &str = "corrupt.mark";
pub(crate) const ACCEPTED_FILE_NAME: &str = "accepted.mark";
pub(crate) const DELETED_FILE_NAME: &str = "deleted.mark";

/// The reason why recovery has found frames to be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossCause {
    /// Whole log files are gone, and the remaining ones are intact.
    MissingFiles,
    /// A log file is corrupt or unreadable.
    Corruption,
}

/// Checks whether the embedded store in `directory` has a loss that an operator can accept: missing records that the
/// node has not repaired, or corrupt values that it has found since the last acceptance.
///
/// # Errors
/// Fails if there is no store in `directory`, or if it cannot be read.
pub fn has_lost_records(directory: &Path) -> io::Result<bool> {
    let log = directory.join(LOG_DIRECTORY);
    // A wrong path must not look like a healthy store.
    log.metadata()?;
    Ok(log.join(FILE_NAME).try_exists()? || log.join(CORRUPT_FILE_NAME).try_exists()?)
}

/// Accepts the loss of records in the embedded store in `directory`. The store may be open in another process, which
/// notices within about a second.
///
/// # Errors
/// Fails if a marker file cannot be renamed.
pub fn accept_loss(directory: &Path) -> io::Result<()> {
    let log = directory.join(LOG_DIRECTORY);
    // Unlike a new file, a renamed file still belongs to the node's user if root runs the command.
    for marker in [CORRUPT_FILE_NAME, FILE_NAME] {
        match fs::rename(log.join(marker), log.join(ACCEPTED_FILE_NAME)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            renamed => renamed?,
        }
    }
    File::open(log)?.sync_all()
}

/// Checks whether the marker with this file name exists.
pub(super) fn is_marked(disk: &dyn Disk, marker: &str) -> io::Result<bool> {
    match disk.open(marker) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        opened => opened.map(|_| true),
    }
}
