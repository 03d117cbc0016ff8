//! The operations that a read submits to consensus when the responses of the replicas do not decide it.

use bytes::Bytes;
use dynamomini_handles::NodeHandles;
use dynamomini_model::record;
use dynamomini_model::types::Namespace;
use dynamomini_model::version::Siblings;
use dynamomini_placement::quorum::{Quorum, SiteMajorities};
use dynamomini_storage::StorageKey;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Applied, Operation, Submission};
use dynamomini_wire::error::ServeError;

use crate::consensus::owners::extra_replicas;
use crate::policy;

/// Builds the submission of an operation on behalf of a read, with the quorum of that read.
pub(crate) fn submission(
    base: &NodeHandles,
    storage_key: &StorageKey,
    operation: Operation,
    needed: Quorum,
) -> Result<Submission, ServeError> {
    let (namespace, key): (Namespace, Bytes) = record::split_namespaced_key(&storage_key.key)
        .ok_or_else(|| ServeError::Internal("a key has no namespace".to_owned()))?;
    let majority = Quorum::any(policy(&base.view(), &namespace)?.n / 2 + 1);
    let replicas = extra_replicas(needed, majority);
    let sites = if needed.is_per_site() { SiteMajorities::Each } else { SiteMajorities::None };
    Ok(Submission {
        namespace,
        key: Blob(key),
        operation,
        replicas,
        sites,
        sloppy: false,
        age_ms: 0,
        forwarded: None,
        known_values: None,
    })
}

/// Returns the state that [`Operation::Read`] has found.
pub(crate) fn state(base: &NodeHandles, storage_key: &StorageKey, applied: Applied) -> Result<Siblings, ServeError> {
    match applied {
        Applied::Read(None) => Ok(Siblings::new()),
        Applied::Read(Some(record)) => {
            record::decode(base.locator.hash(), &storage_key.key, &record.0).map_err(|error| {
                ServeError::Unavailable(format!("the record that the replicas agreed on is unreadable: {error}").into())
            })
        }
        _ => Err(ServeError::Internal("a read returned an unexpected result type".to_owned())),
    }
}
