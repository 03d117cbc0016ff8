//! Overwrites that do not use consensus. An overwrite bypasses consensus if W is below a majority, if it needs a sloppy
//! quorum, or if owners run an older release. Such an overwrite replaces all versions that a quorum of the replicas
//! holds, and is eventually consistent.
//!
//! The coordinator replaces the versions in its local replica and replicates the record like any other write. Each
//! replica reports which of its earlier versions the new record does not supersede. Usually there are no such versions,
//! and the overwrite costs the same as a put. If there are some, the coordinator adds them to the record's context and
//! writes the record again. It does so only once, because any version that appears later is concurrent and stays as a
//! sibling.
//!
//! Of two concurrent overwrites, only the one with the later stamp replaces the other. If each replaced the other, the
//! key would be left without a value. A write must therefore never have an earlier stamp than a version that it
//! replaces, so a coordinator whose clock or data may be behind first reads from the other owners. A coordinator cannot
//! tell that its clock is behind until it hears from a member whose clock is ahead. Until then, the old and the new
//! value both remain as siblings.
//!
//! A delayed duplicate of a request may arrive after a retry has completed on another node. The duplicate must not
//! replace versions that were written since then. Requests therefore carry their send time, and a request that arrives
//! late replaces only the versions that existed when it was sent (see `OverwriteCutoff`).
//!
//! When the coordinator writes the record a second time, it keeps the dot and stamp of the first write. Minting a new
//! version with a later stamp would not work. If the new version kept the request ID, two such writes could each mark
//! the other as replaced, leaving no value. If the new version had a new request ID, deduplication would not recognize
//! a delayed duplicate. That duplicate could also leave the key without a value.

use std::sync::Arc;

use crate::common::limits;
use crate::model::record;
use crate::model::types::{Namespace, NodeId};
use crate::model::version::Context;
use crate::replication::base::NodeHandles;
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, get};
use crate::replication::replica::locator::KeyLocation;
use crate::replication::replica::{Apply, Minted};
use crate::wire::rpc::{GetRequest, PutItem, ServeError};

/// Stores a minted version again, with a context that also covers `unseen`.
pub(super) async fn supersede(
    base: &NodeHandles,
    location: &KeyLocation,
    minted: &Minted,
    unseen: &Context,
) -> Result<Minted, ServeError> {
    let state = base.replica.decode(&location.storage_key.key, &minted.record)?.superseding(unseen);
    if state.context().len() > limits::CONTEXT_ACTORS_MAX {
        return Err(ServeError::Limit("the key's causal context exceeds its limits".to_owned()));
    }

    let record = record::encode(base.locator.hash(), &location.storage_key.key, &state);
    let apply =
        Apply { storage_key: location.storage_key.clone(), record: record.clone(), hints: Vec::new(), unsynced: false };
    base.replica.apply(apply).await?;
    Ok(Minted { record, ..minted.clone() })
}

/// Checks whether any owner speaks only protocol version 1. Such an owner cannot report the versions that an overwrite
/// failed to replace.
pub(super) fn has_old_owner(base: &NodeHandles, owners: &[NodeId]) -> bool {
    owners.iter().any(|owner| base.peer(*owner).uses_first_protocol())
}

/// Reads the key and adds the result to the write's context, which lets owners on protocol version 1 apply an
/// overwrite. If the read fails, the write is left unchanged and replaces only the coordinator's versions.
pub(super) async fn read_first(
    coordinator: &Arc<Coordinator>,
    namespace: &Namespace,
    item: &mut PutItem,
    scope: RequestScope<'_>,
) {
    let request = GetRequest { namespace: namespace.clone(), keys: vec![item.key.clone()], r: None, strict: false };
    let read = get::get(coordinator, request, get::ClientKind::Native, scope).await.map(|mut found| found.pop());
    if let Ok(Some(Ok(found))) = read {
        item.context.position = found.context.position;
        item.context.context.merge(&found.context.context);
        found.context.request_ids.into_iter().for_each(|write| item.context.record_write(write));
    }
}
