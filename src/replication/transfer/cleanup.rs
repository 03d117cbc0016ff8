//! Deletes the data that this node no longer owns.
//!
//! After a layout has settled, this node synchronizes each tree that it does not own with every owner. If all of them
//! succeed and the local tree did not change meanwhile, it deletes the tree's records.
//!
//! Records with pending hints are kept until the hints are delivered, including records held as a fallback node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;

use crate::common::env::{self, run_concurrently};
use crate::common::limits;
use crate::model::record;
use crate::model::types::NodeId;
use crate::placement::view::ClusterView;
use crate::replication::base::Base;
use crate::replication::repair::sync;
use crate::replication::replica::Cleanup;
use crate::replication::replica::places::Owners;
use crate::replication::transfer::{Mover, idle_pause, news, orphans, tasks};
use crate::wire::sync::TreeId;

/// The delay after a round that made progress. The remaining trees were usually blocked only briefly, by another
/// exchange. The delay doubles up to the idle interval.
const SOON: Duration = Duration::from_millis(250);
/// The grace period between a layout settling and the first deletion. Coordinators that learn of the layout late still
/// find the data on the previous owners.
const SETTLING: Duration = Duration::from_secs(2);

/// Runs the cleanup loop.
pub(super) async fn run(mover: Arc<Mover>) {
    let mover = &mover;
    let mut redirected = 0;
    let mut pause = idle_pause(mover);
    let mut looked_at = mover.view();

    loop {
        news(mover, &looked_at, pause).await;
        pause = (pause * 2).min(idle_pause(mover));
        let view = mover.view();
        let is_other = view.version() != looked_at.version();
        looked_at = view.clone();

        // Under the initial layout, no node has data left over from a change.
        if view.version() == 0 || view.layout().next.is_some() {
            continue;
        }
        if is_other {
            env::pause(SETTLING).await;
            pause = SOON;
        }

        // Confirming rejects new requests under earlier layouts and waits for those in flight.
        if let Err(error) = mover.confirm(view.version()).await {
            tracing::debug!(%error, "nothing is dropped now");
            continue;
        }

        if redirected < view.version() && orphans::redirect(mover, &view).await {
            redirected = view.version();
        }
        if !tasks::holds_cleanup(mover, view.version()) && round(mover, &view).await {
            pause = SOON;
        }
    }
}

/// Deletes every tree that can be deleted now. Returns whether any tree was deleted.
async fn round(mover: &Arc<Mover>, view: &ClusterView) -> bool {
    let version = view.version();
    let trees = not_owned(mover, view);
    let cleanup = &mover.ownership.cleanup;
    if !trees.is_empty() {
        cleanup.begin(version, (version, mover.replica.epoch()), mover.env.wall_ms());
        cleanup.expect(trees.len());
    }

    let one = async |tree| {
        let is_over = mover.view().version() != version || tasks::holds_cleanup(mover, version);
        let gone = !is_over && clean_up(mover, view, tree).await;
        if gone {
            cleanup.done(tree);
        }
        gone
    };

    let gone = run_concurrently(trees.into_iter().map(one), limits::CONCURRENT_COPIES_MAX);
    let any = gone.fold(false, async |any, gone| any | gone).await;
    cleanup.rest();

    let is_news = mover.ownership.state().cleaned_up != version;
    if is_news
        && sync::all_trees_built(&mover.repairer)
        && not_owned(mover, view).is_empty()
        && mover.view().version() == version
    {
        mover.ownership.state().cleaned_up = version;
        if cleanup.progress().is_some_and(|progress| progress.since == version) {
            tasks::cleanup_ended(mover).await;
        }
    }
    any
}

/// Returns the nonempty trees that this node holds but does not own.
fn not_owned(base: &Base, view: &ClusterView) -> Vec<TreeId> {
    let mut trees = Vec::new();
    for (copies, ring) in view.all_copies().filter_map(|copies| Some((copies, view.ring(copies)?))) {
        for partition in ring.partitions().iter() {
            let tree = TreeId { partition, copies };
            let owned = Owners::of(view, tree).read.contains(&base.id);
            if !owned && base.replica.current_root(tree).is_some_and(|root| root != 0) {
                trees.push(tree);
            }
        }
    }
    trees
}

/// Hands a tree over to all of its owners and then deletes its records. Returns whether the tree is now empty.
async fn clean_up(mover: &Arc<Mover>, view: &ClusterView, tree: TreeId) -> bool {
    let owners = Owners::of(view, tree).read;
    if owners.is_empty() {
        return false;
    }

    let before = mover.replica.current_root(tree);
    for owner in owners {
        if let Err(error) = sync::hand_over(&mover.repairer, *owner, tree).await {
            tracing::debug!(node = %owner, partition = %tree.partition, %error, "an owner does not have all yet; nothing is dropped");
            return false;
        }
    }

    if mover.replica.current_root(tree) != before {
        tracing::debug!(partition = %tree.partition, "something came in that the owners were not given; nothing is dropped");
        return false;
    }

    match drop_records(mover, view, tree).await {
        Ok(0) => {}
        Ok(dropped) => tracing::debug!(partition = %tree.partition, dropped, "what its owners have was dropped"),
        Err(why) => tracing::debug!(partition = %tree.partition, why, "not all was dropped that could be"),
    }
    mover.replica.current_root(tree) == Some(0)
}

/// Deletes the records that belong to the tree, and returns their number.
async fn drop_records(mover: &Arc<Mover>, view: &ClusterView, tree: TreeId) -> Result<usize, String> {
    let members: Vec<NodeId> = view.others().collect();
    let copies = mover.replica.trees().copies();
    let mut dropped = 0;
    let page = (limits::BACKGROUND_DROP_STEP, limits::SYNC_BYTES);
    let mut walk = mover.replica.walk(tree.partition, page).paced(&mover.pace, &mover.meters);

    while let Some(records) = walk.next().await.map_err(|error| error.to_string())? {
        // This guard makes the confirmation of a newer layout wait for the page. Under that layout, this node may own
        // the records again.
        let _by_layout = mover.by_layout.begin();
        if mover.view().version() != view.version() {
            return Err("owners are changing".to_owned());
        }

        let counted = |key: &[u8]| crate::replication::replica::trees::copies_of(&copies, key) == Some(tree.copies);
        let drops = records.into_iter().filter(|(key, _)| counted(key)).filter_map(|(key, stored)| {
            let digest = record::digest(&stored)?;
            let size = key.len() + stored.len();
            let storage_key = mover.places.storage_key_in(tree.partition, key)?;
            Some((size, Cleanup { storage_key, digest, hint_targets: members.clone() }))
        });
        let (sizes, drops): (Vec<usize>, Vec<Cleanup>) = drops.unzip();

        let outcomes = join_all(drops.into_iter().map(|cleanup| mover.replica.clean_up(cleanup))).await;
        let gone = outcomes.iter().zip(sizes).filter(|(outcome, _)| matches!(outcome, Ok(true)));
        let (records, bytes) = gone.fold((0, 0), |(records, bytes), (_, size)| (records + 1, bytes + size));

        dropped += records;
        mover.ownership.cleanup.moved(records as u64, bytes as u64);
        mover.meters.cleaned_up.count(records);
        if let Some(Err(error)) = outcomes.into_iter().find(Result::is_err) {
            return Err(error.to_string());
        }
    }
    Ok(dropped)
}
