//! Propagates the result of deduplication. When a replica removes a duplicate write from an incoming record, it sends
//! the resulting record to the other owners, because at least one of them has stored the duplicate.

use std::sync::Arc;

use crate::membership::members::peers::CallOptions;
use crate::replication::coordinate::Coordinator;
use crate::replication::replica::locator::{Owners, key_ref};
use crate::storage::StorageKey;
use crate::wire::blob::Blob;
use crate::wire::rpc::ReplicaWrite;

/// Sends the local record of a key to its other owners in the background. If the limit on background work is reached,
/// nothing is sent, and anti-entropy repairs the owners later.
pub(crate) fn propagate(coordinator: &Arc<Coordinator>, storage_key: StorageKey) {
    let task = send_to_owners(coordinator.clone(), storage_key);
    if coordinator.spawn_background("propagate-dedup", &coordinator.in_flight.begin(), task).is_none() {
        coordinator.meters.late_duplicates.increment();
    }
}

async fn send_to_owners(coordinator: Arc<Coordinator>, storage_key: StorageKey) {
    let view = coordinator.view();
    let Some(tree) = coordinator.locator.tree_of(&view, &storage_key) else { return };
    // Include the owners of both layouts: during an ownership change, a new owner may be the first to detect the
    // duplicate.
    let owners = Owners::of(&view, tree).all();

    // Read the record again, to include any writes that arrived after the duplicate was removed.
    let fetched = coordinator.replica.fetch_for_peer(vec![storage_key.clone()]).await;
    let Ok(Some(record)) = fetched.map(|mut records| records.pop().flatten()) else { return };
    if !owners.contains(&coordinator.id) || coordinator.replica.verify(&storage_key.key, &record).is_err() {
        return;
    }

    let options = CallOptions::internal(coordinator.timeouts.replica);
    for owner in
        owners.into_iter().filter(|owner| *owner != coordinator.id && coordinator.peer(*owner).accepts_writes())
    {
        let record = Blob(record.clone());
        let write = ReplicaWrite { storage_key: key_ref(&storage_key), record, hints: Vec::new(), reservation: None };
        if let Err(error) = coordinator.peers.apply(owner, vec![write], options).await {
            tracing::debug!(node = %owner, error = error.reason, "failed to send a deduplicated record to an owner");
        }
    }
}
