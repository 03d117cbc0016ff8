//! Finds dead records by scanning the partitions whose first owner is this node, subject to the background throttle.

use std::sync::Arc;

use tokio::time::Instant;

use crate::common::limits;
use crate::model::types::PartitionId;
use crate::placement::view::ClusterView;
use crate::replication::base::Base;
use crate::replication::repair::Repairer;
use crate::replication::repair::reap::cluster::round;
use crate::replication::repair::reap::obey::{Dead, dead};
use crate::replication::replica::places::{Owners, key_ref};
use crate::storage::StoreError;
use crate::wire::reap::DeadRecord;
use crate::wire::sync::TreeId;

/// Scans each partition once, and starts a round for each batch of dead records.
pub(crate) async fn seek(repairer: &Arc<Repairer>) -> Result<(), StoreError> {
    let mut found = Vec::new();
    for partition in repairer.view().partitions().iter() {
        let page = (limits::TREE_PAGE_MAX, limits::TREE_PAGE_BYTES);
        let mut walk = repairer.replica.walk(partition, page).paced(&repairer.pace, &repairer.meters);
        while is_first_somewhere(repairer, partition) {
            let Some(records) = walk.next().await? else { break };
            let view = repairer.view();
            for (key, record) in records {
                let Some(storage_key) = repairer.places.storage_key_in(partition, key) else { continue };
                let Some(Dead { digest, seen }) = dead(repairer, &storage_key, &record) else { continue };
                let tree = repairer.places.tree_of(&view, &storage_key);
                if tree.is_some_and(|tree| is_first(repairer, &view, tree) && agree(repairer, tree)) {
                    found.push(DeadRecord { slot: key_ref(&storage_key), digest, seen });
                }

                if found.len() >= limits::REAP_KEYS_MAX {
                    round(repairer, std::mem::take(&mut found)).await;
                }
            }
        }
    }

    if !found.is_empty() {
        round(repairer, found).await;
    }
    Ok(())
}

/// Returns whether the tree was verified with all owners within the last `reap_after`, and therefore after the death of
/// any record that is old enough to drop.
fn agree(repairer: &Repairer, tree: TreeId) -> bool {
    let Some(after) = repairer.reap_after else { return false };
    // If the process is younger than `reap_after`, all of its comparisons are recent enough.
    let since = Instant::now().checked_sub(after).unwrap_or(repairer.started).max(repairer.started);
    repairer.sync.agreed_since(tree, since)
}

fn is_first_somewhere(base: &Base, partition: PartitionId) -> bool {
    let view = base.view();
    view.all_copies().any(|copies| is_first(base, &view, TreeId { partition, copies }))
}

fn is_first(base: &Base, view: &ClusterView, tree: TreeId) -> bool {
    // Nothing is dropped during an ownership change, so the other placement is irrelevant.
    Owners::of(view, tree).read.first() == Some(&base.id)
}
