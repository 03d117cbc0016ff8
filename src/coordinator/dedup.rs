//! The coordinator's part in deduplication (see `dynamomini_replica::dedup`).
//!
//! A replica detects a delayed duplicate of a write when it merges a record. It then [`propagate`]s the result to the
//! other owners. A read can encounter the duplicate before that, and removes it with [`drop_duplicates`].

use std::sync::Arc;

use dynamomini_membership::members::peer::Access;
use dynamomini_membership::members::peers::{CallOptions, Peers};
use dynamomini_model::record;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::{Dot, RequestId, Siblings};
use dynamomini_replica::locator::{Owners, key_ref};
use dynamomini_storage::StorageKey;
use dynamomini_wire::rpc::{ReplicaWrite, Reply, Request};
use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::coordinator::Coordinator;
use crate::scope::RequestScope;
use crate::shared::Shared;

/// Removes delayed duplicates from `merged`, the result of a read. `records` are the owners' records that went into it.
///
/// The owner that holds a duplicate may have been cut off while the write was replaced. Only the other owners then know
/// that the write is obsolete. Each owner is therefore asked about the versions that it has not seen yet.
pub(crate) async fn drop_duplicates(
    coordinator: &Shared,
    storage_key: &StorageKey,
    mut merged: Siblings,
    records: Vec<(NodeId, Siblings)>,
    scope: RequestScope<'_>,
) -> Siblings {
    let mut unseen: Vec<(NodeId, Dot, RequestId)> = Vec::new();
    for version in merged.versions().iter().filter(|version| version.is_minted() && !merged.is_restored(version)) {
        let owners = records.iter().filter(|(_, record)| !record.context().covers(version.dot));
        unseen.extend(owners.map(|(owner, _)| (*owner, version.dot, version.request)));
    }

    // The read succeeds without these responses, so it spends at most half of its remaining time on them.
    let now = Instant::now();
    let timeout = (scope.deadline.saturating_duration_since(now) / 2).min(coordinator.timeouts.replica);
    let options = scope.call_options(now + timeout);
    let if_replaced = async |(owner, dot, request): (NodeId, Dot, RequestId)| {
        let is_replaced = if owner == coordinator.id {
            coordinator.replica.was_replaced(storage_key, request).ok()
        } else {
            was_replaced(&coordinator.peers, owner, storage_key, request, options).await
        };
        is_replaced.filter(|is_replaced| *is_replaced)?;
        // The owner may have stored the replacing write only after it sent its record. Read the record again, because
        // a result with neither the version nor its replacement would hide an acknowledged write.
        Some((dot, current_state(coordinator, owner, storage_key, options).await?))
    };
    for (dot, current) in join_all(unseen.into_iter().map(if_replaced)).await.into_iter().flatten() {
        merged.merge(&current);
        merged.forget(&[dot]);
    }
    merged
}

/// Reads an owner's record of a key. Returns `None` if the read fails.
async fn current_state(
    coordinator: &Shared,
    owner: NodeId,
    storage_key: &StorageKey,
    options: CallOptions,
) -> Option<Siblings> {
    let record = if owner == coordinator.id {
        coordinator.replica.fetch_for_peer(vec![storage_key.clone()]).await.ok()?.pop()?
    } else {
        coordinator.peers.fetch_record(owner, key_ref(storage_key), options).await.ok()?
    };
    let decode = |record| record::decode(coordinator.locator.hash(), &storage_key.key, &record).ok();
    record.map_or_else(|| Some(Siblings::new()), decode)
}

/// Asks an owner whether the write with this request ID was stored and has since been overwritten. Returns `None` if
/// the query fails.
pub(crate) async fn was_replaced(
    peers: &Peers,
    node: NodeId,
    storage_key: &StorageKey,
    request: RequestId,
    options: CallOptions,
) -> Option<bool> {
    let message = Request::WasReplaced { storage_key: key_ref(storage_key), request };
    match peers.request(node, message, options).await {
        Ok(Reply::WasReplaced(was_replaced)) => Some(was_replaced),
        _ => None,
    }
}

/// Sends the local record of a key to its other owners in the background. If the limit on background work is reached,
/// nothing is sent, and anti-entropy repairs the owners later.
pub fn propagate(coordinator: &Arc<Coordinator>, storage_key: StorageKey) {
    let Some(permit) = coordinator.background_permit() else { return };
    let work = coordinator.in_flight.begin();
    coordinator.meters.late_duplicates.increment();
    let task = send_to_owners(coordinator.clone(), storage_key).map(move |()| drop((permit, work)));
    coordinator.env.spawn("propagate-dedup", task);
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
        owners.into_iter().filter(|owner| *owner != coordinator.id && coordinator.peer(*owner).accepts(Access::Write))
    {
        let write = ReplicaWrite::new(key_ref(&storage_key), record.clone());
        if let Err(error) = coordinator.peers.apply(owner, vec![write], options).await {
            tracing::debug!(node = %owner, %error, "failed to send a deduplicated record to an owner");
        }
    }
}
