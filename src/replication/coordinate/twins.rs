//! A replica that was sent a late twin (see `replica::replaced`) tells the other owners, of which at least one took it
//! in.

use std::sync::Arc;

use crate::membership::members::peers::CallOptions;
use crate::replication::coordinate::Coordinator;
use crate::replication::replica::places::{Owners, key_ref};
use crate::storage::StorageKey;
use crate::wire::blob::Blob;
use crate::wire::rpc::ReplicaWrite;

/// Sends what this replica holds of a key to its other owners, in the background. Where there is no room for that,
/// trees are compared sooner or later.
pub(crate) fn tell(coordinator: &Arc<Coordinator>, storage_key: StorageKey) {
    let telling = tell_all(coordinator.clone(), storage_key);
    if coordinator.finish_later("tell-twins", &coordinator.in_flight.begin(), telling).is_none() {
        coordinator.meters.late_twins.increment();
    }
}

async fn tell_all(coordinator: Arc<Coordinator>, storage_key: StorageKey) {
    let view = coordinator.view();
    let Some(tree) = coordinator.places.tree_of(&view, &storage_key) else { return };
    // Whom only writes go to as yet may be the first that knows better.
    let owners = Owners::of(&view, tree).all();

    // As it is now: with what came since.
    let held = coordinator.replica.fetch_to_give(vec![storage_key.clone()]).await;
    let Ok(Some(record)) = held.map(|mut records| records.pop().flatten()) else { return };
    if !owners.contains(&coordinator.id) || coordinator.replica.verify(&storage_key.key, &record).is_err() {
        return;
    }

    let options = CallOptions::internal(coordinator.patience.replica);
    for owner in
        owners.into_iter().filter(|owner| *owner != coordinator.id && coordinator.peer(*owner).accepts_writes())
    {
        let record = Blob(record.clone());
        let write = ReplicaWrite { slot: key_ref(&storage_key), record, hints: Vec::new(), reservation: None };
        if let Err(error) = coordinator.peers.apply(owner, vec![write], options).await {
            tracing::debug!(node = %owner, error = error.reason, "an owner was not told of a late write");
        }
    }
}
