//! The operations that a read submits to consensus when the responses of the replicas do not decide it.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use crate::model::record;
use crate::model::types::Namespace;
use crate::model::version::Siblings;
use crate::placement::quorum::{Quorum, SiteMajorities};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, consensus, policy};
use crate::replication::stats::Stage;
use crate::storage::StorageKey;
use crate::wire::blob::Blob;
use crate::wire::consensus::{Applied, Operation, Submission};
use crate::wire::rpc::ServeError;

/// Reads a key through its proposer.
pub(super) async fn read(
    coordinator: &Arc<Coordinator>,
    storage_key: &StorageKey,
    needed: Quorum,
    scope: RequestScope<'_>,
) -> Result<Siblings, ServeError> {
    let started = Instant::now();
    let applied = submit(coordinator, storage_key, Operation::Read, needed, scope).await;
    coordinator.record_stage(scope.stages, Stage::GetMerge, started);
    match applied? {
        Applied::Read(None) => Ok(Siblings::new()),
        Applied::Read(Some(record)) => {
            record::decode(coordinator.locator.hash(), &storage_key.key, &record.0).map_err(|error| {
                ServeError::Unavailable(format!("the record that the replicas agreed on is unreadable: {error}"))
            })
        }
        _ => Err(ServeError::Internal("a read returned an unexpected result type".to_owned())),
    }
}

/// Submits an operation to consensus on behalf of a read, with the quorum of that read.
pub(super) async fn submit(
    coordinator: &Arc<Coordinator>,
    storage_key: &StorageKey,
    operation: Operation,
    needed: Quorum,
    scope: RequestScope<'_>,
) -> Result<Applied, ServeError> {
    let (namespace, key): (Namespace, Bytes) = record::split_namespaced_key(&storage_key.key)
        .ok_or_else(|| ServeError::Internal("a key has no namespace".to_owned()))?;
    let majority = Quorum::any(policy(&coordinator.view(), &namespace)?.n / 2 + 1);
    let replicas = consensus::extra_replicas(needed, majority);
    let sites = if needed.is_per_site() { SiteMajorities::Each } else { SiteMajorities::None };
    let submission = Submission { namespace, key: Blob(key), operation, replicas, sites, sloppy: false, age_ms: 0 };
    consensus::run(coordinator, submission, None, scope).await
}
