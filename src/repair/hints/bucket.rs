//! What is kept under a bucket hint: all that this node holds of a bucket, which its target may lack.
//!
//! What both own is compared by its hash trees, and what the target lacks is sent. What this node only keeps for others
//! is delivered record by record, as if each had a hint. The bucket hint goes last, and only if it was not renewed
//! meanwhile: so whatever breaks this off, it is begun again. Which hints collapse to bucket hints is not decided here.

use std::sync::Arc;

use bytes::Bytes;

use crate::limits;
use crate::record;
use crate::repair::Repairer;
use crate::repair::hints::page::deliver_page;
use crate::repair::sync;
use crate::replica::RemoveHint;
use crate::replica::hint_record::{self, HintRecord};
use crate::replica::places::Owners;
use crate::replica::trees::copies_of;
use crate::types::{Bucket, NodeId};
use crate::view::ClusterView;
use crate::wire::sync::TreeId;

/// Delivers all that is kept of a bucket to a target, and removes the bucket hint. An error says what is in the way.
pub(super) async fn deliver(
    repairer: &Arc<Repairer>,
    target: NodeId,
    bucket: Bucket,
    bucket_hint: Option<HintRecord>,
) -> Result<(), String> {
    let view = repairer.view();
    for partition in view.partitions().within(bucket, repairer.places.buckets()) {
        for copies in view.all_copies() {
            let tree = TreeId { partition, copies };
            let owners = Owners::of(&view, tree);
            match (owners.contains(target), owners.contains(repairer.id)) {
                (true, true) => drop(sync::hand_over(repairer, target, tree).await.map_err(|error| error.to_string())?),
                (true, false) => deliver_kept(repairer, &view, target, tree).await?,
                (false, _) => {}
            }
        }
    }

    if repairer.view().version() != view.version() {
        return Err("owners are changing".to_owned());
    }

    let hint_digest = bucket_hint.map_or(0, |bucket_hint| bucket_hint.digest);
    let done =
        RemoveHint { storage_key: hint_record::all_of(bucket), target, hint_digest, delivered: None, drop_with: None };
    repairer.replica.remove_hint(done).await.map_err(|error| error.to_string())
}

/// Delivers what this node keeps of a tree that others own. It forgets what arrived if that is all that it can hold of
/// it: what it owned before goes only by comparison with all owners.
async fn deliver_kept(
    repairer: &Arc<Repairer>,
    view: &ClusterView,
    target: NodeId,
    tree: TreeId,
) -> Result<(), String> {
    let copies = repairer.replica.trees().copies();
    let drops = repairer.owner_changes.has_cleaned_up(view.version());
    let page = (limits::HINT_PAGE_MAX, limits::SYNC_BYTES);
    let mut walk = repairer.replica.walk(tree.partition, page).paced(&repairer.pace, &repairer.meters);

    while let Some(records) = walk.next().await.map_err(|error| error.to_string())? {
        // Whoever has a later layout confirmed waits for this page: by that layout the records may be this node's own.
        let by_layout = repairer.by_layout.begin();
        if repairer.view().version() != view.version() {
            return Err("owners are changing".to_owned());
        }

        let as_hint = |(key, stored): (Bytes, Bytes)| {
            copies_of(&copies, &key).filter(|number| *number == tree.copies)?;
            let storage_key = repairer.places.storage_key_in(tree.partition, key)?;
            let hint = HintRecord { digest: record::digest(&stored).unwrap_or_default(), made_ms: 0 };
            Some((hint_record::storage_key(target, &storage_key).key, hint.encode()))
        };
        let items: Vec<(Bytes, Bytes)> = records.into_iter().filter_map(as_hint).collect();

        let count = items.len();
        let done = deliver_page(repairer, target, items, drops).await;
        drop(by_layout);
        if done.delivered < count {
            walk.throttle().await;
            return Err(format!("{} of {count} records were delivered", done.delivered));
        }
    }
    Ok(())
}
