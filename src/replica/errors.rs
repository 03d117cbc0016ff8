//! Maps storage errors to the errors that callers receive.

use std::time::Duration;

use dynamomini_model::record;
use dynamomini_placement::catalog::Catalog;
use dynamomini_storage::StoreError;
use dynamomini_wire::error::ServeError;

/// After this timeout, the node assumes that a batch with an unknown outcome can no longer take effect.
pub(super) const UNKNOWN_OUTCOME_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the error for a request that arrives during shutdown.
pub(super) fn shutting_down() -> ServeError {
    ServeError::Unavailable("the node is shutting down".into())
}

/// Converts a storage error from an operation that wrote nothing.
pub fn storage_error(error: &StoreError) -> ServeError {
    match error {
        StoreError::Full(detail) => ServeError::store_full(detail),
        _ => ServeError::Unavailable(format!("storage: {error}").into()),
    }
}

/// Checks whether a batch may have been applied despite this error.
pub(super) fn is_uncertain(error: &StoreError) -> bool {
    match error {
        StoreError::Unavailable(_) | StoreError::Timeout(_) | StoreError::Corrupt(_) => true,
        StoreError::EpochChanged
        | StoreError::ReadFailed(_)
        | StoreError::Full(_)
        | StoreError::ReadOnly(_)
        | StoreError::Misuse(_) => false,
    }
}

/// Converts a storage error from a write, which may have been applied.
pub(super) fn write_error(error: &StoreError) -> ServeError {
    if is_uncertain(error) { ServeError::Uncertain(format!("storage: {error}").into()) } else { storage_error(error) }
}

/// Returns the error for a write that was in progress when the node stopped.
pub fn stopped_midway() -> ServeError {
    ServeError::Uncertain("the node stopped while the write was in progress".into())
}

/// Rejects a key whose keyspace was dropped or is not known yet. A coordinator may not know yet that a namespace was
/// dropped. Because of this check, that coordinator cannot get a quorum from replicas that already know.
pub fn check_keyspace(catalog: &Catalog, key: &[u8]) -> Result<(), ServeError> {
    if record::keyspace_of(key).is_none_or(|keyspace| catalog.accepts(keyspace)) {
        return Ok(());
    }
    let name = record::namespace_of(key).unwrap_or_default();
    Err(ServeError::Unavailable(format!("namespace {name} was dropped or is not known yet").into()))
}
