//! Catching up: first what the others have dropped leaves this node, then its trees are brought together with theirs.
//!
//! Of each tree each other owner is asked what it has dropped (`replica::dropped`); until all were, nothing of the tree
//! is given to anyone. What nobody says was dropped stays and goes to those who lack it, since it may be a write that
//! was acknowledged and that others lost.
//!
//! A tree is brought together once with each other owner: what they had then is here afterwards, and what is written
//! since comes by itself, as to every owner. That both sides are found equal is not waited for; beside many writes they
//! hardly ever are at the same moment.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::common::env::{pause, run_concurrently, wait_idle};
use crate::common::limits;
use crate::membership::members::peers::{CallOptions, Peers};
use crate::model::record;
use crate::model::types::NodeId;
use crate::model::version::Stamp;
use crate::replication::base::Base;
use crate::replication::merkle::Leaves;
use crate::replication::repair::Repairer;
use crate::replication::repair::recovery::pairs::{FILLED_AT_ONCE, Pair, co_owners, equal, pairs};
use crate::replication::repair::recovery::{TICK, decide, lost_hints, settle};
use crate::replication::repair::sync::records::{Found, Range, walk};
use crate::replication::repair::sync::{Descended, descend, fill};
use crate::replication::replica::Replica;
use crate::replication::replica::places::Owners;
use crate::wire::recovery::{DroppedReply, DroppedRequest, KeyVersions};
use crate::wire::sync::TreeId;

/// How long owners are waited for that cannot be reached.
const GRACE: Duration = Duration::from_secs(60);
/// Longest wait for an answer.
const PATIENCE: Duration = Duration::from_secs(10);
/// Trees of which others are asked at the same time what they have dropped: small questions, which mostly are all there
/// is, and beside requests each answer may take long.
const CHECKED_AT_ONCE: usize = 128;
/// Trees that are walked at the same time, since something of them was dropped.
const WALKED_AT_ONCE: usize = 16;

/// Catches up, whenever there is a reason to.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let repairer = &repairer;
    loop {
        wait_idle(repairer.replica.gate().until(|gate| gate.catching_up().is_some())).await;
        let began = Instant::now();
        let start_id = repairer.replica.gate().own().start_id;
        if let Err(why) = catch_up(repairer, began, start_id).await {
            tracing::debug!(why, "catching up begins anew");
        }
        pause(TICK).await;
    }
}

async fn catch_up(repairer: &Arc<Repairer>, began: Instant, start_id: u64) -> Result<(), String> {
    loop {
        check_all(repairer, began, start_id).await?;
        fence(repairer, began, start_id).await?;
        fill_all(repairer, began, start_id).await?;
        // Owners may have changed meanwhile.
        if unchecked(repairer, start_id).await?.is_empty() {
            break;
        }
    }

    lost_hints::make_anew(repairer).await.map_err(|error| error.to_string())?;
    if decide::caught_up(repairer, start_id).await.map_err(|error| error.to_string())? {
        tracing::info!(took = ?began.elapsed(), "this node has caught up and answers reads");
    }
    Ok(())
}

/// Ends the consensus rounds in which this node may have cast a vote that it has lost.
async fn fence(base: &Base, began: Instant, start_id: u64) -> Result<(), String> {
    loop {
        check_same_start(&base.replica, start_id)?;
        let is_awaited = |owner: &NodeId| base.peer(*owner).is_connected() || began.elapsed() < GRACE;
        let owners = pairs(base).into_iter().map(|(_, owner)| owner).collect::<BTreeSet<NodeId>>();
        match settle::fence_lost_votes(base, &owners.into_iter().filter(is_awaited).collect()).await {
            Ok(()) => return Ok(()),
            Err(reason) => tracing::debug!(reason, "failed to fence ballots at the other owners; will retry"),
        }
        pause(TICK / 5).await;
    }
}

/// Refuses to go on with what was begun before the storage was lost once more.
fn check_same_start(replica: &Replica, start_id: u64) -> Result<(), String> {
    if replica.gate().own().start_id == start_id { Ok(()) } else { Err("the storage was lost once more".to_owned()) }
}

/// Has each tree checked against what each other owner has dropped.
async fn check_all(repairer: &Arc<Repairer>, began: Instant, start_id: u64) -> Result<(), String> {
    let mut done: BTreeSet<Pair> = BTreeSet::new();
    let walks = Semaphore::new(WALKED_AT_ONCE);
    loop {
        check_same_start(&repairer.replica, start_id)?;
        let trees = unchecked(repairer, start_id).await?;
        if trees.is_empty() {
            return Ok(());
        }

        let open = |tree| {
            let peers = co_owners(repairer, tree).into_iter();
            peers.filter(|peer| !done.contains(&(tree, *peer))).collect()
        };
        let open: Vec<(TreeId, Vec<NodeId>)> = trees.into_iter().map(|tree| (tree, open(tree))).collect();

        let checks = open.into_iter().map(|(tree, peers)| check_tree(repairer, tree, peers, began, &walks));
        let mut checks = std::pin::pin!(run_concurrently(checks, CHECKED_AT_ONCE));
        while let Some((tree, checked, left)) = checks.next().await {
            done.extend(checked.into_iter().map(|peer| (tree, peer)));
            if !left {
                repairer.replica.gate().note_checked(start_id, [tree]);
            }
        }
        pause(TICK / 5).await;
    }
}

/// Has a tree checked by these owners. Returns those who need not be asked again, and whether any is left.
async fn check_tree(
    repairer: &Arc<Repairer>,
    tree: TreeId,
    peers: Vec<NodeId>,
    began: Instant,
    walks: &Semaphore,
) -> (TreeId, Vec<NodeId>, bool) {
    let mut checked = Vec::new();
    let mut left = false;
    for peer in peers {
        let patient = began.elapsed() < GRACE;
        if !patient && !repairer.peer(peer).is_connected() {
            checked.push(peer);
            continue;
        }

        match check(repairer, (tree, peer), patient, walks).await {
            Ok(()) => checked.push(peer),
            Err(why) => {
                tracing::debug!(%peer, partition = %tree.partition, why, "not known yet what was dropped");
                left = true;
            }
        }
    }
    (tree, checked, left)
}

/// Brings each tree that this node owns together with each other owner's, as far as those are waited for; with one of
/// them at least, if there are any.
async fn fill_all(repairer: &Arc<Repairer>, began: Instant, start_id: u64) -> Result<(), String> {
    let mut filled: BTreeSet<Pair> = BTreeSet::new();
    let mut is_first = true;
    loop {
        check_same_start(&repairer.replica, start_id)?;
        let pairs = pairs(repairer);
        // Where partitions were cut or copies changed meanwhile, there are other trees. They are given to nobody until
        // they are checked.
        if !repairer.replica.gate().unchecked(pairs.iter().map(|(tree, _)| *tree).collect()).is_empty() {
            return Ok(());
        }

        let waits_for = |peer: NodeId| repairer.peer(peer).is_connected() || began.elapsed() < GRACE;
        let open = pairs.iter().copied().filter(|pair| !filled.contains(pair) && waits_for(pair.1));
        let mut open: Vec<Pair> = open.collect();
        if open.is_empty() && (pairs.is_empty() || !filled.is_empty()) {
            return Ok(());
        }

        filled.extend(equal(repairer, &open).await);
        open.retain(|pair| !filled.contains(pair));
        if std::mem::take(&mut is_first) {
            // Afterwards most trees are the same as at their other owners, too.
            let mut trees = BTreeSet::new();
            open.retain(|(tree, _)| trees.insert(*tree));
        }

        let fills =
            open.into_iter().map(|(tree, peer)| async move { ((tree, peer), fill(repairer, peer, tree).await) });
        let mut fills = std::pin::pin!(run_concurrently(fills, FILLED_AT_ONCE));
        while let Some((pair, done)) = fills.next().await {
            if done {
                filled.insert(pair);
            }
        }
        pause(TICK / 5).await;
    }
}

/// The trees that are not checked yet: those that this node owns, and those it holds something of for others.
async fn unchecked(base: &Base, start_id: u64) -> Result<Vec<TreeId>, String> {
    let view = base.view();
    let mut trees = Vec::new();
    for partition in view.partitions().iter() {
        let wanted: Vec<TreeId> = view.all_copies().map(|copies| TreeId { partition, copies }).collect();
        let wanted = base.replica.gate().unchecked(wanted);
        let owns = |tree: &TreeId| Owners::of(&view, *tree).read.contains(&base.id);
        let (owned, others): (Vec<TreeId>, Vec<TreeId>) = wanted.into_iter().partition(owns);
        trees.extend(owned);

        if !others.is_empty() {
            let page = base.replica.scan(partition, &[], None, (1, 1)).await.map_err(|error| error.to_string())?;
            if page.items.is_empty() {
                base.replica.gate().note_checked(start_id, others);
            } else {
                trees.extend(others);
            }
        }
    }
    Ok(trees)
}

/// Asks one owner what it has dropped of what this node holds, and forgets that.
async fn check(repairer: &Arc<Repairer>, (tree, peer): Pair, patient: bool, walks: &Semaphore) -> Result<(), String> {
    let frontier = ask_dropped(&repairer.peers, tree, peer, Vec::new()).await?.frontier;
    if frontier == Stamp::default() {
        return Ok(());
    }

    let _turn = walks.acquire().await;
    let leaves = match descend(repairer, peer, tree).await {
        Descended::Equal => return Ok(()),
        Descended::Differ(leaves) => leaves,
        Descended::Unknown(why) if patient => return Err(why),
        Descended::Unknown(_) | Descended::NotComparable => Leaves::All,
    };

    let mut range = Range { tree, leaves, after: None, until: None };
    loop {
        let mut found: Vec<Found> = Vec::new();
        let covered = walk(repairer, &range, |one| {
            found.push(one);
            found.len() < limits::DROPPED_KEYS_MAX
        });
        let covered = covered.await.map_err(|error| error.to_string())?;

        let older = |found: Found| {
            let state = record::decode(repairer.places.hash(), &found.key, &found.record).ok()?;
            DroppedRequest::candidates(found.key, &state, frontier)
        };
        let keys = found.into_iter().filter_map(older).collect();
        forget(repairer, tree, peer, keys).await?;

        match covered {
            Some(covered) => range.after = Some(covered),
            None => return Ok(()),
        }
    }
}

async fn forget(base: &Base, tree: TreeId, peer: NodeId, keys: Vec<KeyVersions>) -> Result<(), String> {
    if keys.is_empty() {
        return Ok(());
    }

    let answer = ask_dropped(&base.peers, tree, peer, keys.clone()).await?;
    for ((key, _), dots) in keys.into_iter().zip(answer.dropped) {
        if dots.is_empty() {
            continue;
        }
        let Some(storage_key) = base.places.storage_key_in(tree.partition, key.0) else { continue };
        let forgotten = base.replica.forget(storage_key, dots).await.map_err(|error| error.to_string())?;
        base.meters.went_back_dropped.count(usize::from(forgotten));
    }
    Ok(())
}

async fn ask_dropped(
    peers: &Peers,
    tree: TreeId,
    peer: NodeId,
    keys: Vec<KeyVersions>,
) -> Result<DroppedReply, String> {
    let asked = DroppedRequest { partition: tree.partition, copies: tree.copies, keys };
    peers.dropped(peer, asked, CallOptions::internal(PATIENCE)).await.map_err(|error| error.reason)
}
