//! Deletes the data that this node no longer owns.
//!
//! After an ownership change has completed, this node synchronizes each tree that it does not own with every owner. If
//! all exchanges succeed and the local tree did not change meanwhile, it deletes the tree's records. Owners that are
//! down are left out if the others form a write quorum. Anti-entropy brings them the records when they return.
//!
//! A record with a pending hint is kept until the hint is delivered. This also applies to records that this node stores
//! as a fallback node. A node that has left does not wait for the target of a hint that is down.
//!
//! A corrupt record cannot be handed over, and is deleted with the rest of its tree.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{run_concurrently, track};
use dynamomini_common::{coverage, env};
use dynamomini_handles::NodeHandles;
use dynamomini_model::record;
use dynamomini_model::types::NodeId;
use dynamomini_placement::view::ClusterView;
use dynamomini_repair::sync;
use dynamomini_repair::sync::Purpose;
use dynamomini_replica::Cleanup;
use dynamomini_replica::locator::Owners;
use dynamomini_wire::sync::TreeId;
use futures_util::StreamExt;
use futures_util::future::join_all;

use crate::recipients::is_unavailable;
use crate::{Rebalancer, limits, orphans, poll_interval, recipients, tasks, wait_for_change};

/// The delay after a round that deleted at least one tree. The delay is short because the remaining trees can usually
/// be deleted as soon as another anti-entropy exchange has finished. After each round that deletes nothing, the delay
/// doubles, up to the polling interval.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The grace period between the end of an ownership change and the first deletion. During this period, coordinators
/// that have not learned the new layout yet still find the data on the previous owners.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Runs the cleanup loop.
pub(super) async fn run(rebalancer: Arc<Rebalancer>) {
    let rebalancer = &rebalancer;
    let mut redirected_version = 0;
    let mut pause = poll_interval(rebalancer);
    let mut last_view = rebalancer.view();

    loop {
        wait_for_change(rebalancer, &last_view, pause).await;
        pause = (pause * 2).min(poll_interval(rebalancer));
        let view = rebalancer.view();
        let is_new_layout = view.version() != last_view.version();
        last_view = view.clone();

        if is_new_layout {
            rebalancer.ownership.state().handed_over.clear();
        }

        // Under the initial layout, no node has data left over from a change.
        if view.version() == 0 || view.layout().next.is_some() {
            continue;
        }
        if rebalancer.is_handover_denied() {
            continue;
        }
        if is_new_layout {
            env::pause(GRACE_PERIOD).await;
            pause = RETRY_DELAY;
        }

        // Enforce the layout. From now on, this node rejects requests that use an earlier layout. The call also waits
        // for the requests that are already in flight.
        let enforced = rebalancer.enforce(view.version()).await;
        track("adopt the new owners", "", &enforced);
        if enforced.is_err() {
            continue;
        }

        // Work that began under an earlier layout can end after a removed member's hints were redirected. A write then
        // leaves another hint for that member, and a delivery leaves an outdated count.
        let has_late_hints =
            rebalancer.replica.hint_budget().has_other_targets(|node| view.members().contains_key(node));
        if redirected_version < view.version() || has_late_hints {
            redirected_version = if orphans::redirect(rebalancer, &view).await { view.version() } else { 0 };
        }
        if !tasks::is_cleanup_paused(rebalancer, view.version()) && round(rebalancer, &view).await {
            pause = RETRY_DELAY;
        }
    }
}

/// Deletes every tree that can be deleted now. Returns whether any tree was deleted.
async fn round(rebalancer: &Arc<Rebalancer>, view: &ClusterView) -> bool {
    let version = view.version();
    let trees = remaining_trees(rebalancer, view);
    rebalancer.ownership.state().cleanup_trees.clone_from(&trees);
    let cleanup = &rebalancer.ownership.cleanup;
    // A catalog change moves no data. If cleanup had already finished before the change, any trees that are left hold
    // only records that this node keeps for other nodes. Those trees are not reported as a cleanup task.
    let is_catalog_change = view.catalog().version == version && rebalancer.ownership.state().cleaned_up >= version;
    if !trees.is_empty() && !is_catalog_change {
        cleanup.begin(version, (version, rebalancer.replica.epoch()), rebalancer.env.wall_ms());
        cleanup.set_remaining(trees.len());
    }

    let clean_tree = async |tree| {
        let is_cancelled = rebalancer.view().version() != version || tasks::is_cleanup_paused(rebalancer, version);
        let deleted = !is_cancelled && clean_up(rebalancer, view, tree).await;
        if deleted {
            cleanup.mark_done(tree);
        }
        deleted
    };

    let deleted = run_concurrently(trees.into_iter().map(clean_tree), limits::CONCURRENT_COPIES_MAX);
    let any_deleted = deleted.fold(false, async |any_deleted, deleted| any_deleted | deleted).await;
    cleanup.mark_idle();

    let is_unfinished = rebalancer.ownership.state().cleaned_up != version;
    if is_unfinished
        && sync::all_trees_built(&rebalancer.repairer)
        && remaining_trees(rebalancer, view).is_empty()
        && rebalancer.view().version() == version
    {
        rebalancer.ownership.state().cleaned_up = version;
        if let Some(progress) = cleanup.progress().filter(|progress| progress.since == version) {
            if let Err(error) = rebalancer.replica.compact_after_dropping(progress.records).await {
                tracing::debug!(%error, "failed to start a compaction; later writes will reuse the space");
            }
            tasks::cleanup_ended(rebalancer).await;
        }
    }
    any_deleted
}

/// Checks whether this node is a member, and has hints that cannot be delivered now.
fn has_waiting_hints(base: &NodeHandles, view: &ClusterView) -> bool {
    let is_awaited = |node: NodeId| is_unavailable(base, node) && base.replica.hint_budget().has_hints(node);
    view.members().contains_key(&base.id) && view.others().any(is_awaited)
}

/// Returns the nonempty trees that this node holds but does not own. A tree that was handed over once is left out while
/// its records may be waiting for the target of their hints.
fn remaining_trees(base: &Rebalancer, view: &ClusterView) -> Vec<TreeId> {
    if !has_waiting_hints(base, view) {
        base.ownership.state().handed_over.clear();
    }
    let mut trees = Vec::new();
    for (copies, ring) in view.all_copies().filter_map(|copies| Some((copies, view.ring(copies)?))) {
        for partition in ring.partitions().iter() {
            let tree = TreeId { partition, copies };
            let owned = Owners::of(view, tree).read.contains(&base.id);
            let is_kept = || base.ownership.state().handed_over.contains(&tree);
            if !owned && base.replica.has_records(tree) == Some(true) && !is_kept() {
                trees.push(tree);
            }
        }
    }
    trees
}

/// Hands a tree over to its owners and then deletes its records. Returns whether the tree is now empty, apart from
/// records that are kept for a member that is unavailable.
async fn clean_up(rebalancer: &Arc<Rebalancer>, view: &ClusterView, tree: TreeId) -> bool {
    let Some(owners) = recipients::select(view, tree, &|owner| is_unavailable(rebalancer, owner)) else { return false };
    coverage::reached_if(owners.len() < Owners::of(view, tree).read.len(), Branch::HandoverWithoutAllOwners);

    let root_before = rebalancer.replica.current_root(tree);
    for owner in owners {
        let is_synced = tokio::select! {
            biased;
            () = rebalancer.handover_ended() => false,
            synced = sync::sync_pair(&rebalancer.repairer, Purpose::HandOver, (tree, owner)) => synced.is_ok(),
        };
        if !is_synced {
            return false;
        }
    }

    if rebalancer.replica.current_root(tree) != root_before {
        coverage::reached(Branch::HandoverRaced);
        tracing::debug!(partition = %tree.partition, "the partition changed during the handover; keeping its records");
        return false;
    }

    let deleted = delete_records(rebalancer, view, tree).await;
    track("delete records that were handed over", tree.partition, &deleted);
    if let Ok(dropped @ 1..) = deleted {
        tracing::debug!(partition = %tree.partition, dropped, "deleted records that were handed over");
    }
    if rebalancer.replica.has_records(tree) == Some(false) {
        return true;
    }
    let is_kept = deleted.is_ok() && has_waiting_hints(rebalancer, view);
    if is_kept {
        rebalancer.ownership.state().handed_over.insert(tree);
    }
    is_kept
}

/// Deletes the records that belong to the tree, and returns their number.
async fn delete_records(rebalancer: &Arc<Rebalancer>, view: &ClusterView, tree: TreeId) -> Result<usize, String> {
    let is_member = view.members().contains_key(&rebalancer.id);
    let members: Vec<NodeId> = view.others().filter(|node| is_member || !is_unavailable(rebalancer, *node)).collect();
    let copies = rebalancer.replica.trees().copies();
    let mut dropped = 0;
    let page = (limits::BACKGROUND_DROP_STEP, limits::SYNC_BYTES);
    let mut walk = rebalancer.replica.walk(tree.partition, page).paced(&rebalancer.pace, &rebalancer.meters);

    while let Some(records) = walk.next().await.map_err(|error| error.to_string())? {
        // Under a newer layout, this node may own these records again. The guard keeps this node from enforcing a
        // newer layout until the page has been deleted.
        let _layout_guard = rebalancer.layout_users.begin();
        if rebalancer.view().version() != view.version() {
            return Err("the layout has changed".to_owned());
        }

        let is_in_tree = |key: &[u8]| dynamomini_replica::trees::copies_of(&copies, key) == Some(tree.copies);
        let cleanups = records.into_iter().filter(|(key, _)| is_in_tree(key)).filter_map(|(key, stored)| {
            // Only a corrupt record lacks a digest, and a corrupt record is deleted whatever its digest.
            let digest = record::digest(&stored).unwrap_or_default();
            let size = key.len() + stored.len();
            let storage_key = rebalancer.locator.storage_key_in(tree.partition, key)?;
            Some((size, Cleanup { storage_key, digest, hint_targets: members.clone() }))
        });
        let (sizes, cleanups): (Vec<usize>, Vec<Cleanup>) = cleanups.unzip();

        let outcomes = join_all(cleanups.into_iter().map(|cleanup| rebalancer.replica.clean_up(cleanup))).await;
        let deleted = outcomes.iter().zip(sizes).filter(|(outcome, _)| matches!(outcome, Ok(true)));
        let (records, bytes) = deleted.fold((0, 0), |(records, bytes), (_, size)| (records + 1, bytes + size));

        dropped += records;
        rebalancer.ownership.cleanup.add_transferred(records as u64, bytes as u64);
        rebalancer.meters.cleaned_up.count(records);
        if let Some(Err(error)) = outcomes.into_iter().find(Result::is_err) {
            return Err(error.to_string());
        }
    }
    Ok(dropped)
}
