//! Detects a rolled-back store. Other members remember the latest writes that this node has stored. If the store lacks
//! one of those writes, it was rolled back. Checkpoints alone would miss a rollback to a copy that was made after the
//! last checkpoint.
//!
//! Each node remembers two writes per peer, in memory only. Losing them in a restart is acceptable, because checkpoints
//! cover everything older.
//!
//! A store applies batches in order. If it has the last acknowledged write, it therefore has every write that it had
//! acknowledged when that write was sent. A snapshot that was taken among concurrent writes can lack one of them
//! without being detected, and anti-entropy repairs that write.

use dynamomini_handles::NodeHandles;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::{Context, Dot};
use dynamomini_replica::last_seen_writes::PeerWrites;
use dynamomini_replica::locator::{Owners, key_ref};
use dynamomini_storage::StoreError;
use dynamomini_wire::recovery::SeenWrite;

/// Returns the latest writes that the given peer is known to have stored.
pub(super) async fn last_seen_at(base: &NodeHandles, node: NodeId) -> Result<Vec<SeenWrite>, StoreError> {
    let PeerWrites { acknowledged, coordinated } = base.replica.last_seen_writes().get(node);
    let mut writes: Vec<SeenWrite> = acknowledged
        .into_iter()
        .map(|(storage_key, dot)| SeenWrite { storage_key: key_ref(&storage_key), dots: vec![dot] })
        .collect();

    if let Some(storage_key) = coordinated {
        // Report only the dots that the peer assigned itself, because it wrote those versions to its log before it
        // sent them. It may not have received the versions that other nodes wrote.
        let context = base.replica.context(&storage_key).await?.unwrap_or_default();
        let peer_entries = context.entries().iter().filter(|(actor, _)| actor.node == node);
        let dots = peer_entries.map(|(actor, counter)| Dot { actor: *actor, counter: *counter }).collect();
        writes.push(SeenWrite { storage_key: key_ref(&storage_key), dots });
    }
    Ok(writes)
}

/// Checks whether any of `writes` is missing from the local store. Other members have reported that this node once
/// stored these writes.
pub(super) async fn lacks_any(base: &NodeHandles, writes: &[SeenWrite]) -> Result<bool, StoreError> {
    let view = base.view();
    for SeenWrite { storage_key, dots } in writes {
        let Ok(storage_key) = base.locator.storage_key_of(storage_key.clone()) else { continue };
        let tree = base.locator.tree_of(&view, &storage_key);
        // A record that this node does not own may have been removed legitimately.
        if !tree.is_some_and(|tree| Owners::of(&view, tree).read.contains(&base.id)) {
            continue;
        }

        // A corrupt record is no evidence of a rollback.
        let Some(context) = base.replica.context(&storage_key).await? else { continue };
        let mut seen = Context::new();
        dots.iter().for_each(|dot| seen.add(*dot));
        if !context.is_at_least(&seen) {
            tracing::debug!(?seen, stored = ?context, "the store lacks a write that another member has seen in it");
            return Ok(true);
        }
    }
    Ok(false)
}
