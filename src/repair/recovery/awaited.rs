//! The members that a recovering node waits for, and the operator's decision to stop waiting.
//!
//! A member that does not respond may hold the only remaining copy of an acknowledged write, so no timeout ends the
//! wait. It ends when the member responds, when the layout declares the member dead, or when an operator abandons the
//! member with `dynamomini accept-loss`.
//!
//! A node that has lost the only copy of some partitions waits for the same command. It then lists itself as awaited.
//!
//! This table has all events that end the wait, including the exceptions:
//!
//! | Event | What can be lost |
//! |---|---|
//! | The member responds. | Nothing |
//! | An operator removes or replaces the member, or runs `accept-loss`. | Writes that only this node and the member had |
//! | The member is out of date, and this store or a third owner has its writes. | Nothing that a quorum has acknowledged |
//! | This node was out of date, and a witness serves each tree that it shares with the member. | Nothing that a quorum has acknowledged |
//! | Two seconds have passed, one other owner has responded, and the only reason for catching up is a machine crash with durability `every-batch`. | Nothing, unless the disk has lied about a sync |
//!
//! In the last case, the completed syncs are the evidence, and catching up is only a precaution. A cluster therefore
//! returns from a power cut without an operator, even if one machine stays down.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use dynamomini_common::env::{pause, track, wait_idle};
use dynamomini_common::limits;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::Access;
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{NodeId, NodeName};
use dynamomini_replica::read_gate::{ReadGate, ReadScope, RecoveryPhase};
use dynamomini_transport::Identity;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::{NotReady, NotReadyCause};
use dynamomini_wire::rpc::Request;
use dynamomini_wire::status::STARTUP_CHECK_PENDING;
use dynamomini_wire::sync::TreeId;

use crate::Repairer;
use crate::recovery::Founding;
use crate::recovery::pairs::{layout_sources, owned_trees};

const NO_FOUNDING_TOKEN: &str = "the store is empty and the founding token is gone, so the node waits until the existing \
                                 cluster contacts it; if all members have lost their data, create the file \
                                 founding.token in the data directory and restart the node";
const ONLY_COPY_LOST: &str = "the store was lost, and it had the only copy of some partitions, whose reads fail; put the \
                              store back, or run `dynamomini accept-loss` on this host and restore a backup";
const NO_MAJORITY: &str = "the node is out of date, and can return only while a majority of the members is up; start \
                           them, or remove them with `dynamomini cluster remove --without-majority`";

/// Checks whether the layout has declared a member dead, or an operator has abandoned it.
pub fn is_given_up(repairer: &Repairer, member: NodeId) -> bool {
    repairer.recovery.abandoned.lock().contains(&member)
        || repairer.view().layout().dead().any(|name| ClusterHash::node_id(name) == member)
}

fn has_unaccepted_loss(repairer: &Repairer) -> bool {
    repairer.recovery.has_lost_store()
        && owned_trees(repairer).into_iter().any(|tree| repairer.is_unaccepted_loss(tree))
}

/// Returns the members that have not reported what they remember of this node's store, except those that were given up.
pub(super) fn unreported(repairer: &Repairer) -> Vec<NodeId> {
    let is_awaited = |member: &NodeId| !repairer.recovery.has_reported(*member) && !is_given_up(repairer, *member);
    repairer.view().others().filter(is_awaited).collect()
}

/// Returns the members that keep this node from finishing its recovery.
fn awaited(repairer: &Repairer) -> BTreeSet<NodeName> {
    let members = match repairer.replica.gate().phase() {
        RecoveryPhase::Checking | RecoveryPhase::AwaitingMembers => unreported(repairer),
        RecoveryPhase::CatchingUp(_) => {
            let needed = repairer.recovery.progress.lock().as_ref().map(|progress| progress.needed.clone());
            let mut missing = needed.unwrap_or_else(|| layout_sources(repairer));
            missing.retain(|owner| !repairer.peer(*owner).is_connected());
            missing.extend(repairer.recovery.comparison_needs.lock().iter().copied());
            missing.into_iter().filter(|owner| !is_given_up(repairer, *owner)).collect()
        }
        RecoveryPhase::StartNotRecorded | RecoveryPhase::Serving => Vec::new(),
    };
    let view = repairer.view();
    members.into_iter().map(|member| view.name_of(member)).collect()
}

/// Returns the reason why giving up the awaited members would not end this node's recovery, if it would not.
fn obstacle(repairer: &Repairer) -> Option<&'static str> {
    let view = repairer.view();
    let is_awaiting = repairer.replica.gate().phase() == RecoveryPhase::AwaitingMembers;
    if is_awaiting && view.version() == 0 && repairer.recovery.founding == Founding::Denied {
        return Some(NO_FOUNDING_TOKEN);
    }

    let is_out_of_date = view.catalog().out_of_date.is_some_and(|entry| entry.member == repairer.id);
    let voters: Vec<NodeId> = view.layout().voters().map(ClusterHash::node_id).collect();
    let is_up = |voter: &&NodeId| **voter == repairer.id || repairer.peer(**voter).is_connected();
    (is_out_of_date && 2 * voters.iter().filter(is_up).count() <= voters.len()).then_some(NO_MAJORITY)
}

fn list(names: &BTreeSet<NodeName>) -> String {
    names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}

/// Returns the reason why recovery keeps this node from being ready, if it does.
pub fn not_ready_reason(repairer: &Repairer) -> Option<NotReady> {
    let gate = repairer.replica.gate();
    let waiting = |cause, mut text: String| {
        let awaited = awaited(repairer);
        if !awaited.is_empty() {
            text.push_str(&format!("; waiting for {}", list(&awaited)));
        }
        Some(NotReady { cause, text, waits_for_members: !awaited.is_empty() })
    };
    let checking =
        |detail: &str| NotReady::new(NotReadyCause::StartupCheck, format!("{STARTUP_CHECK_PENDING}: {detail}"));
    let is_about_to_report = |member: &NodeId| repairer.peer(*member).accepts(Access::Read);

    match gate.phase() {
        // Without other members, the check is over at once.
        RecoveryPhase::Checking if repairer.view().others().next().is_none() => None,
        RecoveryPhase::Checking => waiting(NotReadyCause::StartupCheck, STARTUP_CHECK_PENDING.to_owned()),
        RecoveryPhase::AwaitingMembers if unreported(repairer).is_empty() && obstacle(repairer).is_some() => {
            Some(checking(NO_FOUNDING_TOKEN))
        }
        RecoveryPhase::AwaitingMembers => {
            let detail = "the store is empty, which is a first start only if no member remembers this node";
            waiting(NotReadyCause::StartupCheck, checking(detail).text)
        }
        RecoveryPhase::CatchingUp(_) if has_unaccepted_loss(repairer) => {
            waiting(NotReadyCause::Other, ONLY_COPY_LOST.to_owned())
        }
        RecoveryPhase::CatchingUp(reason) => {
            let progress =
                repairer.recovery.progress.lock().clone().filter(|_| repairer.replica.serves(ReadScope::Any));
            let served = match progress {
                // The node is as useful as any other, because its remaining partitions are degraded for all nodes
                // alike.
                Some(progress) if progress.has_served_available_trees && !repairer.replica.has_lost_records() => {
                    return None;
                }
                Some(progress) => format!("only {} of its {} partitions", progress.done, progress.total),
                None => "no reads".to_owned(),
            };
            waiting(NotReadyCause::Other, format!("the node serves {served} until it has caught up: {reason}"))
        }
        RecoveryPhase::StartNotRecorded | RecoveryPhase::Serving => {
            let is_pending = gate.has_unverified() && unreported(repairer).iter().any(is_about_to_report);
            is_pending.then(|| checking("some members have only just connected"))
        }
    }
}

/// Runs the loop that reports the awaited members during a recovery, and reads the operator's decision.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let repairer = &*repairer;
    let gate = repairer.replica.gate();
    let is_recovering =
        |gate: &ReadGate| gate.phase() == RecoveryPhase::AwaitingMembers || gate.catching_up().is_some();
    // An operator may have decided while the node was stopped, so keep the files until the startup check has a result.
    wait_idle(gate.wait_until(|gate| gate.phase() != RecoveryPhase::Checking)).await;

    loop {
        let (mut logged, mut saved) = (BTreeSet::new(), None);
        let mut saved_obstacle = None;
        let mut has_logged_loss = false;
        while is_recovering(gate) {
            let has_read = read_decision(repairer).await;
            // The pause also gives the members that are up time to connect.
            pause(limits::POLL_INTERVAL).await;
            if !has_read {
                // On a slow disk, the write of the previous pass may have been in the way.
                read_decision(repairer).await;
            }
            send_served_trees(repairer);
            let obstacle = obstacle(repairer);
            if saved_obstacle != Some(obstacle) {
                if let Some(reason) = obstacle {
                    tracing::warn!(reason, "this node cannot finish its recovery");
                }
                let write = move |data_dir: &Path| dynamomini_storage::awaited::write_obstacle(data_dir, obstacle);
                let is_saved = access(repairer, write).await.is_some() || repairer.recovery.data_dir.is_none();
                saved_obstacle = is_saved.then_some(obstacle);
            }

            let mut awaited = awaited(repairer);
            if awaited != logged && !awaited.is_empty() {
                tracing::warn!(
                    members = list(&awaited),
                    "waiting for members that may hold data which this node lacks; start them, or replace or remove \
                     them if they are permanently lost; if this node's store is empty and it waits for them, first \
                     run `dynamomini accept-loss` on this host"
                );
            }
            logged.clone_from(&awaited);
            if has_unaccepted_loss(repairer) {
                awaited.insert(repairer.own_name());
                if !std::mem::replace(&mut has_logged_loss, true) {
                    tracing::error!(reason = ONLY_COPY_LOST, "waiting for an operator");
                }
            }
            if saved.as_ref() != Some(&awaited) {
                let write =
                    move |data_dir: &Path| dynamomini_storage::awaited::write(data_dir, &awaited).map(|()| awaited);
                saved = access(repairer, write).await;
            }
        }

        // The decision must not apply to a later loss.
        repairer.recovery.abandoned.lock().clear();
        while repairer.recovery.data_dir.is_some()
            && access(repairer, dynamomini_storage::awaited::clear).await.is_none()
        {
            pause(limits::POLL_INTERVAL).await;
        }
        wait_idle(gate.wait_until(is_recovering)).await;
    }
}

/// Stops waiting for the members that an operator has abandoned. Returns whether the file was read.
async fn read_decision(repairer: &Repairer) -> bool {
    let Some(abandoned) = access(repairer, dynamomini_storage::awaited::read_abandoned).await else { return false };
    for name in abandoned {
        if repairer.recovery.abandoned.lock().insert(ClusterHash::node_id(&name)) {
            tracing::warn!(member = %name, "an operator accepted the loss; no longer waiting for the member");
        }
    }
    true
}

/// Tells the connected members which trees this node already serves.
fn send_served_trees(base: &NodeHandles) {
    let trees = base.replica.gate().complete_trees();
    if trees.is_empty() {
        return;
    }
    let request = Request::ServedTrees(trees);
    for member in base.view().others() {
        if base.peer(member).is_link_up() {
            let peers = base.peers.clone();
            let request = request.clone();
            base.env.spawn("recovery/served", async move {
                let reply = peers.request(member, request, CallOptions::internal(limits::POLL_INTERVAL)).await;
                track("announce the partitions that have caught up", member, &reply);
            });
        }
    }
}

/// Records the trees that a peer serves while it is catching up.
pub fn store_served_trees(base: &NodeHandles, from: &Identity, trees: Vec<TreeId>) -> Result<(), ServeError> {
    let Identity::Node(name) = from else {
        return Err(ServeError::Forbidden("only nodes can announce the partitions that they serve".to_owned()));
    };
    base.served_trees.set(ClusterHash::node_id(name), trees);
    Ok(())
}

/// Reads or writes the files in the data directory. Returns `None` if that fails, or if the node has no data directory.
async fn access<T: Send + 'static>(
    repairer: &Repairer,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Option<T> {
    let data_dir = repairer.recovery.data_dir.clone()?;
    let env = repairer.env.clone();
    let accessing = async move { env.blocking(move || work(&data_dir)).await };
    let result = repairer.recovery.disk.run(&repairer.env, "recovery/files", accessing).await;
    let result = result.unwrap_or_else(|error| Some(Err(io::Error::other(error))))?;
    if let Err(error) = &result
        && let Some(suppressed) = repairer.recovery.file_errors.may_log()
    {
        tracing::warn!(%error, suppressed, "failed to access the list of awaited members; will retry");
    }
    result.ok()
}
