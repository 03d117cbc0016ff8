//! What errors of the storage mean to whoever asked.

use crate::storage::StoreError;
use crate::wire::rpc::ServeError;

/// The answer to whoever still asks while the node ends.
pub(super) fn stopping() -> ServeError {
    ServeError::Unavailable("the node is shutting down".to_owned())
}

/// What a storage error means to whoever asked, where nothing was written.
pub(crate) fn storage_error(error: &StoreError) -> ServeError {
    ServeError::Unavailable(format!("storage: {error}"))
}

/// Whether an error leaves it open whether a batch was applied.
pub(super) fn leaves_open(error: &StoreError) -> bool {
    match error {
        StoreError::Unavailable(_) | StoreError::Timeout(_) | StoreError::Damaged(_) => true,
        StoreError::EpochChanged | StoreError::Full(_) | StoreError::ReadOnly(_) | StoreError::Misuse(_) => false,
    }
}

/// What a storage error means to whoever wrote.
pub(super) fn write_error(error: &StoreError) -> ServeError {
    if leaves_open(error) { ServeError::Uncertain(format!("storage: {error}")) } else { storage_error(error) }
}

/// What is answered for a write that had begun when the node was stopped.
pub(crate) fn stopped_midway() -> ServeError {
    ServeError::Uncertain("the node was stopped in the middle of the write".to_owned())
}
