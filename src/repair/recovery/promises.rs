//! Recovery from forgotten consensus promises (see `docs/design/requests.md`).
//!
//! A node that has restarted does not know which ballots it has promised, so it cannot confirm an older proposal for
//! which it has not voted. To recover, the node makes the other owners reject those ballots (fencing) and then synchronizes its
//! partitions with them. Afterwards, every proposal that relied on a forgotten promise is either stored locally or can
//! no longer be accepted. This needs all owners of a tree, so the trees with an owner that is down are settled later.
//!
//! Until then, the node still confirms the proposals that it has voted for, because a later promise does not take a
//! vote back. To recognize them, it stores a list of the *unvoted* keys, whose proposal came from a merge while a
//! higher ballot may have been promised.
//!
//! Other events can invalidate promises too:
//!
//! | Event | Handling |
//! |---|---|
//! | An owner loses its disk. | It fences all ballots that the other owners have used, and votes only after it has caught up. |
//! | A record is corrupt. | The owner does not vote on the key until it accepts a newer proposal or completes a promise recovery. |
//! | A tombstone is collected. | The owner rejects all ballots up to the tombstone's. |
//! | Ownership changes. | Rounds and reads need a majority of both the old and the new owners. A new owner takes over the open promises of the owners that it copies from. |
//! | A backup of another cluster is restored. | Its proposals become ordinary versions, because the ballots of two clusters are unrelated. |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{pause, track};
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::{CallOptions, PeerError};
use dynamomini_model::types::NodeId;
use dynamomini_model::version::Ballot;
use dynamomini_replica::acceptor::{CEILING_MARGIN, PendingRecovery, TreeSet};
use dynamomini_replica::locator::Owners;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_wire::consensus::Fenced;
use dynamomini_wire::sync::TreeId;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::recovery::RETRY_INTERVAL;
use crate::recovery::pairs::{owned_trees, pairs};
use crate::sync::{Purpose, sync_pairs};
use crate::{Repairer, limits};

/// If no proposal has followed a promise within this time, the promise counts as abandoned by its proposer.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// Runs the loop that recovers whenever promises may have been forgotten or abandoned.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let acceptor = repairer.replica.acceptor();
    let mut abandoned = Ballot::NONE;
    let mut sample = (Instant::now(), Ballot::NONE);
    loop {
        repairer.env.idle_tick(limits::POLL_INTERVAL).await;
        if sample.0.elapsed() >= ABANDONED_AFTER {
            abandoned = std::mem::replace(&mut sample, (Instant::now(), acceptor.highest())).1;
        }

        match acceptor.pending_recovery(abandoned) {
            // Catching up comes first, and reports its own problems.
            Some(_) if !repairer.replica.serves(ReadScope::Any) => {}
            // The owners must not change during a recovery, so waiting for an ownership change is no failure.
            Some(_) if repairer.view().layout().next.is_some() => {}
            Some(pending) => track("complete the recovery from a restart", "", &recover(&repairer, &pending).await),
            None => repairer.recovery.settling_needs.lock().clear(),
        }
    }
}

/// Settles the trees that all of their owners serve. Fails if other trees remain to be settled.
async fn recover(repairer: &Arc<Repairer>, pending: &PendingRecovery) -> Result<(), String> {
    let view = repairer.view();
    let epoch = repairer.replica.epoch();
    let check_unchanged = || {
        if repairer.view().version() != view.version() || view.layout().next.is_some() {
            return Err("ownership is changing".to_owned());
        }
        if !repairer.replica.serves(ReadScope::Any) || repairer.replica.epoch() != epoch {
            return Err("this node is catching up".to_owned());
        }
        Ok(())
    };
    check_unchanged()?;
    let absent_owners = |tree: TreeId| {
        let owners = Owners::of(&view, tree).read.iter().copied();
        owners.filter(|owner| !repairer.serves(*owner, ReadScope::Tree(tree))).collect::<Vec<NodeId>>()
    };

    // If all trees can be settled, so can the keys that belong to none of them.
    let mut trees = owned_trees(repairer);
    let is_whole = repairer.replica.is_caught_up() && trees.iter().all(|tree| absent_owners(*tree).is_empty());
    let mut needed = BTreeSet::new();
    if !is_whole {
        let named: BTreeSet<TreeId> = pending.keys().filter_map(|key| repairer.locator.tree_of(&view, key)).collect();
        trees.retain(|tree| named.contains(tree) || pending.has_forgotten_in(&view, *tree));
        trees.retain(|tree| {
            let absent = absent_owners(*tree);
            needed.extend(absent.iter().copied());
            absent.is_empty()
        });
    }
    repairer.recovery.settling_needs.lock().clone_from(&needed);
    let trees: BTreeSet<TreeId> = trees.into_iter().collect();

    if is_whole || !trees.is_empty() {
        let mut pairs = pairs(repairer);
        pairs.retain(|(tree, _)| trees.contains(tree));
        let owners: BTreeSet<NodeId> = pairs.iter().map(|(_, owner)| *owner).collect();
        repairer.replica.fence(pending.ballot).await.map_err(|error| error.to_string())?;
        if let Some(error) = fence(repairer, &owners, pending.ballot).await.error {
            return Err(error);
        }

        loop {
            // A pair that cannot be compared yet, for example because a tree is being built, waits for the next pass.
            let synced = sync_pairs(repairer, Purpose::Refill, pairs.clone(), |_, differs| differs).await;
            pairs.retain(|pair| !synced.contains(pair));

            check_unchanged()?;
            if let Some(owner) = trees.iter().find_map(|tree| absent_owners(*tree).pop()) {
                return Err(format!("{} is down or catching up", view.name_of(owner)));
            }
            if pairs.is_empty() {
                break;
            }
            pause(RETRY_INTERVAL).await;
        }

        coverage::reached(if is_whole { Branch::PromisesRecovered } else { Branch::PromisesRecoveredInPart });
        let scope = (!is_whole).then(|| TreeSet { view: view.clone(), locator: repairer.locator, trees });
        repairer.replica.acceptor().complete_recovery(pending, scope);
    }
    needed.first().map_or(Ok(()), |owner| Err(format!("{} is down or catching up", view.name_of(*owner))))
}

/// Makes the other owners of some trees reject every ballot that this node may have voted on before it lost data. After
/// that, a consensus round that is still running cannot succeed on the basis of a vote that this node has forgotten.
/// `is_precaution` is set if the store has synced all of its votes.
///
/// Returns the trees of which all listed owners were fenced. Fails if an error has left no such tree.
pub(super) async fn fence_lost_votes(
    base: &NodeHandles,
    mut trees: Vec<(TreeId, Vec<NodeId>)>,
    is_precaution: bool,
) -> Result<Vec<TreeId>, String> {
    let known = fence_trees(base, &mut trees, Ballot::NONE).await?;
    // Add a margin for this node's own most recent ballots, which the other owners may not have seen yet.
    let highest = known.max(base.replica.acceptor().highest()).plus(CEILING_MARGIN);
    fence_trees(base, &mut trees, highest).await?;
    let stored = match is_precaution {
        true => base.replica.forget_promises(highest).await,
        false => {
            base.replica.forget_requests();
            base.replica.inherit(Fenced { highest, open: None }, None).await
        }
    };
    stored.map_err(|error| error.to_string())?;
    Ok(trees.into_iter().map(|(tree, _)| tree).collect())
}

/// Fences the listed owners of `trees`, and removes the trees with an owner that has failed. Returns the highest ballot
/// that any owner knows.
async fn fence_trees(
    base: &NodeHandles,
    trees: &mut Vec<(TreeId, Vec<NodeId>)>,
    ballot: Ballot,
) -> Result<Ballot, String> {
    let owners = trees.iter().flat_map(|(_, owners)| owners).copied().collect();
    let outcome = fence(base, &owners, ballot).await;
    trees.retain(|(_, owners)| owners.iter().all(|owner| outcome.fenced.contains(owner)));
    match outcome.error {
        Some(error) if trees.is_empty() => Err(error),
        _ => Ok(outcome.highest),
    }
}

/// The responses to a fence.
struct FenceOutcome {
    /// The nodes that have stored the fence.
    fenced: Vec<NodeId>,
    /// The highest ballot that any of those nodes knows.
    highest: Ballot,
    /// The error of one other node.
    error: Option<String>,
}

/// Makes `nodes` reject all ballots up to `ballot`.
async fn fence(base: &NodeHandles, nodes: &BTreeSet<NodeId>, ballot: Ballot) -> FenceOutcome {
    let replies = join_all(nodes.iter().map(|node| fence_node(base, *node, ballot))).await;
    let mut outcome = FenceOutcome { fenced: Vec::new(), highest: Ballot::NONE, error: None };
    for (node, reply) in nodes.iter().zip(replies) {
        match reply {
            Ok(fenced) => {
                outcome.fenced.push(*node);
                outcome.highest = outcome.highest.max(fenced.highest);
            }
            Err(error) => outcome.error = Some(format!("{}: {}", base.view().name_of(*node), error.reason.text)),
        }
    }
    outcome
}

/// Sends a fence to one node. The node must store it, so the call ends early if the node reports that its storage is down.
async fn fence_node(base: &NodeHandles, node: NodeId, ballot: Ballot) -> Result<Fenced, PeerError> {
    let storage_down = async {
        loop {
            sleep(RETRY_INTERVAL).await;
            if base.is_storage_down(node) {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        reply = base.peers.fence(node, ballot, CallOptions::internal(limits::FENCE_TIMEOUT)) => reply,
        () = storage_down => Err(PeerError { reason: "its storage is down".into(), maybe_executed: true }),
    }
}
