//! Dropping what this node owns no more, once every owner has compared its tree with this node's and has all that is
//! here.
//!
//! Records that this node keeps hints for stay until these are delivered, also where it stands in.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;

use crate::base::Base;
use crate::env::join_all;
use crate::env::{self, at_once};
use crate::limits;
use crate::record;
use crate::repair::sync;
use crate::replica::places::Owners;
use crate::replica::{Reap, Step};
use crate::transfer::Mover;
use crate::transfer::orphans;
use crate::transfer::tasks;
use crate::transfer::{idle_pause, news};
use crate::types::NodeId;
use crate::version::Context;
use crate::view::ClusterView;
use crate::wire::sync::TreeId;

/// Pause between looks after something was dropped: what stood in the way of the rest, mostly another exchange, is soon
/// over. It doubles up to the idle pause.
const SOON: Duration = Duration::from_millis(250);
/// For how long a layout has been settled before anything is dropped: coordinators that hear of it late find those who
/// owned data before as they were.
const SETTLING: Duration = Duration::from_secs(2);

/// Drops, whenever there is something to drop.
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

        // Nobody owns more than it needs in a cluster as it was founded.
        if view.version() == 0 || view.layout().next.is_some() {
            continue;
        }
        if is_other {
            env::pause(SETTLING).await;
            pause = SOON;
        }

        // Nothing that goes by an earlier layout is let in any more, or under way.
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

/// Drops all that can be dropped now. Returns whether that was anything.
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

    let gone = at_once(trees.into_iter().map(one), limits::COPIES_AT_ONCE);
    let any = gone.fold(false, async |any, gone| any | gone).await;
    cleanup.rest();

    let is_news = mover.ownership.state().cleaned_up != version;
    if is_news
        && sync::knows_all(&mover.repairer)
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

/// The trees of records that this node holds and does not own.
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

/// Drops one tree, if that can be. Returns whether nothing of it is left.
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

/// Drops what the tree counts; returns how many records.
async fn drop_records(mover: &Arc<Mover>, view: &ClusterView, tree: TreeId) -> Result<usize, String> {
    let members: Vec<NodeId> = view.others().collect();
    let copies = mover.replica.trees().copies();
    let mut dropped = 0;
    let page = (limits::DROPPED_RECORDS, limits::SYNC_BYTES);
    let mut walk = mover.replica.walk(tree.partition, page).paced(&mover.pace, &mover.meters);

    while let Some(records) = walk.next().await.map_err(|error| error.to_string())? {
        // Whoever has a later layout confirmed waits for this page: by that layout the records may be this node's own.
        let _by_layout = mover.by_layout.begin();
        if mover.view().version() != view.version() {
            return Err("owners are changing".to_owned());
        }

        let counted = |key: &[u8]| crate::replica::trees::copies_of(&copies, key) == Some(tree.copies);
        let drops = records.into_iter().filter(|(key, _)| counted(key)).filter_map(|(key, stored)| {
            let digest = record::digest(&stored)?;
            let size = key.len() + stored.len();
            let storage_key = mover.places.storage_key_in(tree.partition, key)?;
            let owners = members.clone();
            let step = Step::Cleanup { digest };
            Some((size, Reap { storage_key, partition: tree.partition, owners, step, seen: Context::new() }))
        });
        let (sizes, drops): (Vec<usize>, Vec<Reap>) = drops.unzip();

        let outcomes = join_all(drops.into_iter().map(|reap| mover.replica.reap(reap))).await;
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
