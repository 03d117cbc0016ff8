//! Catches up a store that has lost writes or was rolled back.
//!
//! 1. For each hash tree, the node asks every other owner which of the locally stored versions have been garbage
//!    collected on that owner (see `replica::dropped`), and discards those versions. Until then the node sends no
//!    record of the tree to any peer. All other versions are kept, because they may be acknowledged writes that the
//!    other owners lost.
//! 2. The node makes the other owners reject the consensus ballots on which it may have voted (fencing).
//! 3. The node runs one anti-entropy exchange per tree with every other owner. Later writes reach the node through
//!    normal replication. The node does not wait until the root hashes are equal, because that rarely happens under
//!    heavy writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryFutureExt};
use rand::Rng;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::common::coverage::{self, Branch};
use crate::common::env::{pause, run_concurrently, track, wait_idle};
use crate::common::limits;
use crate::membership::members::peer::Access;
use crate::membership::members::peers::{CallOptions, Peers, unexpected};
use crate::membership::swim::StorageHealth;
use crate::model::record;
use crate::model::types::NodeId;
use crate::model::version::Stamp;
use crate::replication::base::NodeHandles;
use crate::replication::merkle::Leaves;
use crate::replication::repair::Repairer;
use crate::replication::repair::recovery::pairs::{co_owners, covers_owned_trees, layout_sources, pairs};
use crate::replication::repair::recovery::{
    MACHINE_CRASHED, RETRY_INTERVAL, accepted_loss, awaited, checkpoints, lost_hints, promises,
};
use crate::replication::repair::sync::records::{LeafRange, LeafRecord, walk};
use crate::replication::repair::sync::{DescentResult, Pair, Purpose, descend, sync_pairs};
use crate::replication::replica::Replica;
use crate::wire::layout::{LayoutReply, LayoutRequest};
use crate::wire::recovery::{DroppedReply, DroppedRequest, KeyVersions};
use crate::wire::rpc::{Reply, Request};
use crate::wire::sync::TreeId;

/// How long to wait for an owner to build its hash trees.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
/// How long to wait for owners that are down or degraded, if catching up is only a precaution.
const PRECAUTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for asking an owner for its layout, or which versions it has garbage collected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of trees that are checked concurrently. Most checks are one small request, but each can be slow under
/// load.
const CHECK_CONCURRENCY: usize = 128;
/// The number of trees that are scanned concurrently for versions that other owners have garbage collected.
const SCAN_CONCURRENCY: usize = 16;
/// The longest pause between two passes. The next pass notices a change of ownership.
const PASS_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Runs the loop that catches up whenever the store falls behind.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let repairer = &repairer;
    loop {
        wait_idle(repairer.replica.gate().wait_until(|gate| gate.catching_up().is_some())).await;
        let began = Instant::now();
        let start_id = repairer.replica.gate().checkpoint().start_id;
        track("catch up with the other replicas", "", &catch_up(repairer, began, start_id).await);
        pause(RETRY_INTERVAL).await;
    }
}

async fn catch_up(repairer: &Arc<Repairer>, began: Instant, start_id: u64) -> Result<(), String> {
    loop {
        discard_all_removed(repairer, began, start_id).await?;
        fence(repairer, began, start_id).await?;
        // A newer layout may have added trees meanwhile. An empty one needs no check, but still has to be filled.
        let is_filled = refill_all(repairer, began, start_id).await?;
        if is_filled && unchecked(repairer, start_id).await.is_empty() {
            break;
        }
    }

    if repairer.replica.has_lost_records() {
        repairer.replica.mark_repaired().await.map_err(|error| error.to_string())?;
    }
    accepted_loss::replace_corrupt_records(repairer).await;
    lost_hints::recreate(repairer).await.map_err(|error| error.to_string())?;
    if checkpoints::caught_up(repairer, start_id).await.map_err(|error| error.to_string())? {
        coverage::reached(Branch::CaughtUp);
        tracing::info!(took = ?began.elapsed(), "caught up; serving reads again");
    }
    Ok(())
}

/// Checks whether catching up needs an owner. An owner that is down may hold the only other copy of a write that this
/// node has lost, so it is needed until it is given up.
///
/// A precaution soon stops waiting for an owner that is down, is distant or cannot read, because that owner's requests may
/// need this node for their quorum.
fn is_needed(repairer: &Repairer, owner: NodeId, began: Instant) -> bool {
    let peer = repairer.peer(owner);
    if is_overdue_precaution(repairer, began) {
        return peer.is_connected()
            && peer.storage() != StorageHealth::Down
            && !peer.is_distant(repairer.replica_timeout);
    }
    peer.is_connected() || !awaited::is_given_up(repairer, owner)
}

fn is_overdue_precaution(repairer: &Repairer, began: Instant) -> bool {
    began.elapsed() >= PRECAUTION_TIMEOUT && is_precaution(repairer)
}

/// Checks whether the only reason for catching up is a machine crash. The completed syncs are then evidence that nothing
/// was lost.
fn is_precaution(repairer: &Repairer) -> bool {
    repairer.replica.gate().catching_up() == Some(MACHINE_CRASHED)
}

/// Pauses between two passes. `pending` has the owners that the next pass needs. While all of them are down, a pass
/// over every tree would be wasted work.
async fn pause_after_pass(repairer: &Repairer, pending: &BTreeSet<NodeId>, began: Instant) {
    let until = Instant::now() + PASS_PAUSE_MAX;
    let is_blocked = |owner: &NodeId| !repairer.peer(*owner).is_connected() && is_needed(repairer, *owner, began);
    pause(RETRY_INTERVAL / 5).await;
    while !pending.is_empty() && pending.iter().all(is_blocked) && Instant::now() < until {
        pause(RETRY_INTERVAL / 5).await;
    }
}

/// Makes the other owners reject the consensus ballots on which this node may have voted before it lost data.
async fn fence(base: &Repairer, began: Instant, start_id: u64) -> Result<(), String> {
    loop {
        check_same_start(&base.replica, start_id)?;
        // An owner that cannot write cannot store the fence either.
        let is_excused = |owner: NodeId| is_overdue_precaution(base, began) && !base.peer(owner).accepts(Access::Write);
        let is_awaited = |owner: &NodeId| is_needed(base, *owner, began) && !is_excused(*owner);
        let version = base.view().version();
        let sources = layout_sources(base).into_iter().filter(is_awaited).collect();
        let owners = pairs(base).into_iter().map(|(_, owner)| owner).collect::<BTreeSet<NodeId>>();
        let owners = owners.into_iter().filter(is_awaited).collect();
        let fence_votes = |()| promises::fence_lost_votes(base, &owners, is_precaution(base));
        let fenced = check_layout(base, version, &sources).and_then(fence_votes).await;
        track("invalidate the consensus votes that were lost", "", &fenced);
        if fenced.is_ok() {
            return Ok(());
        }
        pause(RETRY_INTERVAL / 5).await;
    }
}

/// Fails if any of `members` has a newer layout than `version`. A node that has lost its data directory would
/// otherwise skip the partitions and namespaces that it does not know of yet.
async fn check_layout(base: &NodeHandles, version: u64, members: &BTreeSet<NodeId>) -> Result<(), String> {
    let check = |member: NodeId| async move {
        let request = Request::Layout(LayoutRequest::Show);
        let reply = base.peers.request(member, request, CallOptions::internal(REQUEST_TIMEOUT)).await;
        match reply.map_err(|error| error.reason.text)? {
            Reply::Layout(LayoutReply::Show(shown)) if shown.layout.version <= version => Ok(()),
            Reply::Layout(LayoutReply::Show(_)) => Err("another member has a newer layout".to_owned()),
            other => Err(unexpected(other).reason.text),
        }
    };
    try_join_all(members.iter().copied().map(check)).await.map(drop)
}

/// Fails if the store has lost writes again since catching up began.
fn check_same_start(replica: &Replica, start_id: u64) -> Result<(), String> {
    if replica.gate().checkpoint().start_id == start_id {
        Ok(())
    } else {
        coverage::reached(Branch::CatchUpRestarted);
        Err("the store has lost writes again".to_owned())
    }
}

/// Discards the local versions that other owners have garbage collected, in every tree.
async fn discard_all_removed(repairer: &Arc<Repairer>, began: Instant, start_id: u64) -> Result<(), String> {
    let mut done: BTreeSet<Pair> = BTreeSet::new();
    let scans = Semaphore::new(SCAN_CONCURRENCY);
    loop {
        check_same_start(&repairer.replica, start_id)?;
        let trees = unchecked(repairer, start_id).await;
        if trees.is_empty() {
            return Ok(());
        }

        let pending = |tree| {
            let peers = co_owners(repairer, tree).into_iter();
            peers.filter(|peer| !done.contains(&(tree, *peer))).collect()
        };
        let pending: Vec<(TreeId, Vec<NodeId>)> = trees.into_iter().map(|tree| (tree, pending(tree))).collect();

        let owners: BTreeSet<NodeId> = pending.iter().flat_map(|(_, peers)| peers).copied().collect();
        let checks = pending.into_iter().map(|(tree, peers)| check_tree(repairer, tree, peers, began, &scans));
        let mut checks = std::pin::pin!(run_concurrently(checks, CHECK_CONCURRENCY));
        while let Some((tree, checked, must_retry)) = checks.next().await {
            done.extend(checked.into_iter().map(|peer| (tree, peer)));
            if !must_retry {
                repairer.replica.gate().mark_checked(start_id, [tree]);
            }
        }
        pause_after_pass(repairer, &owners, began).await;
    }
}

/// Discards the local versions in a tree that the given owners have garbage collected. Returns the tree, the owners
/// that need no further query, and whether any owner must be asked again.
async fn check_tree(
    repairer: &Arc<Repairer>,
    tree: TreeId,
    peers: Vec<NodeId>,
    began: Instant,
    scans: &Semaphore,
) -> (TreeId, Vec<NodeId>, bool) {
    let mut checked = Vec::new();
    let mut must_retry = false;
    for peer in peers {
        if !is_needed(repairer, peer, began) {
            checked.push(peer);
            continue;
        }
        if !repairer.peer(peer).is_connected() {
            must_retry = true;
            continue;
        }

        let discarded = discard_removed(repairer, (tree, peer), began.elapsed() < GRACE_PERIOD, scans).await;
        track("ask an owner for removed versions", format_args!("partition {} at {peer}", tree.partition), &discarded);
        match discarded {
            Ok(()) => checked.push(peer),
            Err(_) => must_retry = true,
        }
    }
    (tree, checked, must_retry)
}

/// Synchronizes each owned tree with every other owner that [`is_needed`]. At least one exchange must succeed, unless
/// all other owners were given up. Returns `false` if it stops early because some tree is unchecked.
async fn refill_all(repairer: &Arc<Repairer>, began: Instant, start_id: u64) -> Result<bool, String> {
    let mut filled: BTreeSet<Pair> = BTreeSet::new();
    let mut attempted: BTreeSet<TreeId> = BTreeSet::new();
    let mut has_warned = false;
    loop {
        check_same_start(&repairer.replica, start_id)?;
        let pairs = pairs(repairer);
        // A split or a change of the replication factor creates new trees. Return to the caller, which must check them
        // for garbage-collected versions before they are exchanged.
        if !repairer.replica.gate().unchecked(pairs.iter().map(|(tree, _)| *tree).collect()).is_empty() {
            return Ok(false);
        }

        // A full store cannot take the writes that it has missed, and must still serve reads and deletes. It has copied
        // what fits.
        if !attempted.is_empty() && is_overdue_precaution(repairer, began) && repairer.replica.is_full() {
            return Ok(true);
        }
        // A tree needs one exchange, even if its only connected owners are not needed.
        let exchanged: BTreeSet<TreeId> = filled.iter().map(|(tree, _)| *tree).collect();
        let is_wanted = |(tree, owner): Pair| {
            is_needed(repairer, owner, began) || !exchanged.contains(&tree) && repairer.peer(owner).is_connected()
        };
        let mut pending: Vec<Pair> =
            pairs.iter().copied().filter(|pair| !filled.contains(pair) && is_wanted(*pair)).collect();
        if pending.is_empty() && repairer.replica.has_lost_records() && !covers_owned_trees(repairer, &filled) {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::error!(
                    "records were lost and no other replica is available to repair them; this node serves no reads \
                     until a replica becomes available or an operator runs `dynamomini accept-loss`"
                );
            }
            pause(RETRY_INTERVAL).await;
            continue;
        }
        let is_alone = || pairs.iter().all(|(_, owner)| awaited::is_given_up(repairer, *owner));
        if pending.is_empty() && (!filled.is_empty() || is_alone()) {
            return Ok(true);
        }

        // An owner that is down, or a tree that is still being built, waits for a later pass.
        let owners: BTreeSet<NodeId> = pending.iter().map(|(_, owner)| *owner).collect();
        pending.retain(|(tree, owner)| {
            repairer.peer(*owner).is_connected() && repairer.replica.current_root(*tree).is_some()
        });

        // The first attempt synchronizes a tree with only one owner, preferably in this site. Most trees then match on
        // the remaining owners too, and need no further exchange. A pair whose roots could not be compared is exchanged
        // as well: on a slow link, comparing many roots at once can time out even though an exchange succeeds.
        //
        // Owners that are not needed come last, in random order. A partition has one exchange at a time, so an exchange
        // that fails in every pass could otherwise keep the others from starting.
        let view = repairer.view();
        let rank = |peer| (!is_needed(repairer, peer, began)).then(|| repairer.env.rng("catch-up order").next_u64());
        pending.sort_by_cached_key(|(_, peer)| (rank(*peer), view.is_remote(*peer)));
        let mut first_attempts = BTreeSet::new();
        let select = |(tree, _): Pair, _| attempted.contains(&tree) || first_attempts.insert(tree);
        filled.extend(sync_pairs(repairer, Purpose::Refill, pending, select).await);
        attempted.append(&mut first_attempts);
        pause_after_pass(repairer, &owners, began).await;
    }
}

/// Returns the trees that have not yet been checked for garbage-collected versions. A partition without any records
/// needs no check, so an empty store skips this step.
async fn unchecked(base: &NodeHandles, start_id: u64) -> Vec<TreeId> {
    let view = base.view();
    let mut trees = Vec::new();
    for partition in view.partitions().iter() {
        let wanted: Vec<TreeId> = view.all_copies().map(|copies| TreeId { partition, copies }).collect();
        let wanted = base.replica.gate().unchecked(wanted);
        if wanted.is_empty() {
            continue;
        }

        // A partition that cannot be read needs the full check, which reports the error if it persists.
        let page = base.replica.scan(partition, &[], None, (1, 1)).await;
        if page.is_ok_and(|page| page.items.is_empty() && !page.more) {
            base.replica.gate().mark_checked(start_id, wanted);
        } else {
            trees.extend(wanted);
        }
    }
    trees
}

/// Asks one owner which of the local versions it has garbage collected, and discards those versions.
async fn discard_removed(
    repairer: &Arc<Repairer>,
    (tree, peer): Pair,
    in_grace_period: bool,
    scans: &Semaphore,
) -> Result<(), String> {
    let frontier = query_removed(&repairer.peers, tree, peer, Vec::new()).await?.frontier;
    if frontier == Stamp::default() {
        return Ok(());
    }

    let _permit = scans.acquire().await;
    let leaves = match descend(repairer, peer, tree).await {
        DescentResult::Equal => return Ok(()),
        DescentResult::Differ(leaves) => leaves,
        DescentResult::Unknown(reason) if in_grace_period => return Err(reason),
        DescentResult::Unknown(_) | DescentResult::NotComparable => Leaves::All,
    };

    let mut range = LeafRange { tree, leaves, after: None, until: None };
    loop {
        let mut found: Vec<LeafRecord> = Vec::new();
        let covered = walk(repairer, &range, |record| {
            found.push(record);
            found.len() < limits::DROPPED_KEYS_MAX
        });
        let covered = covered.await.map_err(|error| error.to_string())?;

        let candidates = |found: LeafRecord| {
            let state = record::decode(repairer.locator.hash(), &found.key, &found.record).ok()?;
            DroppedRequest::candidates(found.key, &state, frontier)
        };
        let keys = found.into_iter().filter_map(candidates).collect();
        discard_versions(repairer, tree, peer, keys).await?;

        match covered {
            Some(covered) => range.after = Some(covered),
            None => return Ok(()),
        }
    }
}

async fn discard_versions(
    base: &NodeHandles,
    tree: TreeId,
    peer: NodeId,
    keys: Vec<KeyVersions>,
) -> Result<(), String> {
    if keys.is_empty() {
        return Ok(());
    }

    let response = query_removed(&base.peers, tree, peer, keys.clone()).await?;
    for ((key, _), dots) in keys.into_iter().zip(response.dropped) {
        if dots.is_empty() {
            continue;
        }
        let Some(storage_key) = base.locator.storage_key_in(tree.partition, key.0) else { continue };
        let discarded = base.replica.forget(storage_key, dots).await.map_err(|error| error.to_string())?;
        coverage::reached_if(discarded, Branch::CollectedVersionDiscarded);
        base.meters.rollback_removed.count(usize::from(discarded));
    }
    Ok(())
}

async fn query_removed(
    peers: &Peers,
    tree: TreeId,
    peer: NodeId,
    keys: Vec<KeyVersions>,
) -> Result<DroppedReply, String> {
    let request = DroppedRequest { partition: tree.partition, copies: tree.copies, keys };
    peers
        .query_dropped_versions(peer, request, CallOptions::internal(REQUEST_TIMEOUT))
        .await
        .map_err(|error| error.reason.text)
}
