//! The records that this node saw last in each other storage: by these a storage that was put back is known for what it
//! is even when no checkpoint was written since the copy was made.
//!
//! Kept in memory only, and one of each kind for each node, so it costs a write next to nothing. It goes with this
//! process; what is older than the last checkpoint need not be kept.

use crate::model::types::NodeId;
use crate::model::version::Dot;
use crate::replication::base::Base;
use crate::replication::replica::last_seen_writes::Seen;
use crate::replication::replica::places::{Owners, key_ref};
use crate::storage::StoreError;
use crate::wire::recovery::SeenWrite;

/// What a node's storage held when this node last saw anything of it.
pub(super) async fn held_by(base: &Base, node: NodeId) -> Result<Vec<SeenWrite>, StoreError> {
    let Seen { took, wrote } = base.replica.last_seen_writes().seen(node);
    let mut held: Vec<SeenWrite> =
        took.into_iter().map(|(storage_key, dot)| SeenWrite { slot: key_ref(&storage_key), dots: vec![dot] }).collect();

    if let Some(storage_key) = wrote {
        // What the node named, it had. What others named it need not have heard of.
        let seen = base.replica.context(&storage_key).await?.unwrap_or_default();
        let own = seen.entries().iter().filter(|(actor, _)| actor.node == node);
        let dots = own.map(|(actor, counter)| Dot { actor: *actor, counter: *counter }).collect();
        held.push(SeenWrite { slot: key_ref(&storage_key), dots });
    }
    Ok(held)
}

/// Whether this storage lacks any of what others saw in it.
pub(super) async fn lacks(base: &Base, held: &[SeenWrite]) -> Result<bool, StoreError> {
    let view = base.view();
    for SeenWrite { slot: storage_key, dots } in held {
        let Ok(storage_key) = base.places.storage_key_of(storage_key.clone()) else { continue };
        let tree = base.places.tree_of(&view, &storage_key);
        // What is not this node's to keep may have left it.
        if !tree.is_some_and(|tree| Owners::of(&view, tree).read.contains(&base.id)) {
            continue;
        }

        // One that is damaged says nothing about the others.
        let Some(seen) = base.replica.context(&storage_key).await? else { continue };
        if dots.iter().any(|dot| !seen.covers(*dot)) {
            return Ok(true);
        }
    }
    Ok(false)
}
