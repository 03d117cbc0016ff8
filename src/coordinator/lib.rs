//! Coordinates client requests against the replicas of their keys.
//!
//! Start with `get` and `put`. Each key of a request becomes an *operation* in the state `machine` of the key's shard.
//! Operations perform no I/O. They make `call`s, which the shard's `driver` carries out through the `outbox` and the
//! `local` replica, and they count the responses with [`mod@quorum`].
//!
//! | Request | Entry point | Operations |
//! |---|---|---|
//! | get | `get` | `read`; `expiry` deletes an expired key |
//! | overwrite, conditional write, command | `put`, `consensus` | `consensus::proposer`, `consensus::forward` |
//! | any other put | `put` | `write`, `fanout` |
//! | a write from another site | `pass_on` | `fanout`; the sender runs `relay` |
//!
//! Rare requests are asynchronous functions: `scan`, `count`, `changes` for watches, `records` and `restore` for
//! backups, and `direct_get` for clients that coordinate a read themselves. Scans and the `peer_read` before a write
//! wait for their quorums in `gather`. Scans, backups and watches `settle` the proposals that may not be chosen.

mod call;
pub mod changes;
pub mod consensus;
mod coordinator;
pub mod count;
pub mod dedup;
mod delete_expired;
mod delta_bases;
mod demand;
pub mod direct_get;
mod driver;
mod expiry;
pub mod failover;
mod fanout;
mod forward;
mod gather;
pub mod get;
mod hedge;
mod inbox;
mod key_queue;
pub mod key_write;
pub mod limits;
mod local;
mod machine;
mod outbox;
mod overwrite;
mod pages;
pub mod pass_on;
mod peer_read;
pub mod publisher;
pub mod put;
pub mod put_context;
pub mod quorum;
pub mod range;
mod read;
pub mod read_level;
pub mod record_memory;
pub mod records;
mod relay;
pub mod restore;
pub mod scan;
pub mod scope;
mod settle;
mod shared;
mod shared_reads;
mod transfer_locks;
mod transit;
mod watch_polls;
mod write;

pub use coordinator::Coordinator;
pub use count::{count, partition_counts};
pub use delete_expired::delete_if_expired;
pub use direct_get::{direct_get, find_duplicates};
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::{Access, PeerState};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Consistency, Copies, Namespace, NamespacePolicy, NodeId};
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::ring::Ring;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::locator::Owners;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_wire::error::{ErrorCode, QuorumError, Reason, ServeError, Verb};
pub use expiry::delete_unchanged;
pub use get::get;
pub use pages::{first_pages, live_page, page, range_page};
pub use pass_on::pass_on;
pub use put::put;
pub use put_context::ClientPut;
pub use scan::scan;
pub use shared::ReplicaTimeouts;
pub use watch_polls::WatchPolls;

use crate::quorum::{ReplicaFailure, Tally};
use crate::scope::RequestScope;

/// The error for an unknown namespace lists at most this many existing namespaces.
const LISTED_NAMESPACES_MAX: usize = 20;

/// Returns the policy of a namespace.
pub fn policy<'a>(view: &'a ClusterView, namespace: &Namespace) -> Result<&'a NamespacePolicy, ServeError> {
    view.policy(namespace).ok_or_else(|| unknown_namespace(view, namespace))
}

/// Returns the prefix of a namespace's stored keys.
pub fn keyspace<'a>(view: &'a ClusterView, namespace: &Namespace) -> Result<&'a Keyspace, ServeError> {
    view.keyspace(namespace).ok_or_else(|| unknown_namespace(view, namespace))
}

/// Rejects a request if its namespace was dropped and created again after the request was sent. Such a request was
/// meant for the old namespace. For example, a duplicate of a write can be delayed in the network or in a paused
/// process. The duplicate may then arrive long after the client has received a response from another node.
pub fn check_not_recreated(
    base: &NodeHandles,
    view: &ClusterView,
    namespace: &Namespace,
    scope: RequestScope<'_>,
) -> Result<(), ServeError> {
    let may_be_recreated = !view.catalog().dropped.is_empty();
    if may_be_recreated && scope.sent.is_some_and(|sent| base.views.was_recreated_after(namespace, sent)) {
        return Err(recreated(namespace));
    }
    Ok(())
}

/// Rejects a request that is new in protocol 6 if a connected owner of its key runs 0.5.0.
pub fn check_owners_are_upgraded(
    base: &NodeHandles,
    view: &ClusterView,
    namespace: &Namespace,
    key: &[u8],
) -> Result<(), ServeError> {
    let owners = Owners::at(view, namespace, view.place(namespace, key).0);
    let is_old = |node: &&NodeId| base.peer(**node).protocol().is_some_and(|protocol| protocol < 6);
    match owners.read.iter().chain(owners.other).find(is_old) {
        Some(node) => Err(ServeError::old_release(&format!("node {}", view.name_of(*node)))),
        None => Ok(()),
    }
}

pub fn recreated(namespace: &Namespace) -> ServeError {
    ServeError::Unavailable(format!("namespace {namespace} was dropped after the request was sent").into())
}

fn unknown_namespace(view: &ClusterView, namespace: &Namespace) -> ServeError {
    let known: Vec<&str> = view.namespaces().take(LISTED_NAMESPACES_MAX).map(|(name, _)| name.as_str()).collect();
    let more = if view.info().namespaces.len() > known.len() { " and more" } else { "" };
    ServeError::Invalid(format!(
        "there is no namespace {namespace}: this cluster has {}{more}; to add it, run `dynamomini namespace create \
         {namespace}`",
        known.join(", ")
    ))
}

/// Returns the ring that places the keys of a namespace.
pub fn ring<'a>(view: &'a ClusterView, namespace: &Namespace) -> Result<&'a Ring, ServeError> {
    ring_of(view, view.copies(namespace).ok_or_else(|| unknown_namespace(view, namespace))?)
}

fn ring_of(view: &ClusterView, copies: Copies) -> Result<&Ring, ServeError> {
    view.ring(copies).ok_or_else(|| ServeError::Internal("a ring is missing".to_owned()))
}

/// Returns the level that a request uses.
fn level(policy: &NamespacePolicy, verb: Verb, requested: Option<Consistency>) -> Consistency {
    requested.unwrap_or(match verb {
        Verb::Write => policy.w,
        Verb::Read => policy.r,
    })
}

/// Returns the quorum of a request among the owners that serve reads.
pub fn quorum(
    view: &ClusterView,
    namespace: &Namespace,
    verb: Verb,
    requested: Option<Consistency>,
) -> Result<Quorum, ServeError> {
    quorum_in(view, ring(view, namespace)?, verb, level(policy(view, namespace)?, verb, requested))
}

/// Returns the quorum of a level in a ring. Fails if the quorum is larger than the number of nodes in the cluster.
fn quorum_in(view: &ClusterView, ring: &Ring, verb: Verb, level: Consistency) -> Result<Quorum, ServeError> {
    let letter = if verb == Verb::Write { "W" } else { "R" };
    let quorum = Quorum::of_level(ring, level, view.local_site());
    let quorum = quorum.map_err(|error| ServeError::Invalid(format!("{letter}: {error}")))?;

    let (needed, members) = (quorum.size(), view.members().len());
    if usize::from(needed) > members {
        let text = format!("{letter} requires {needed} replicas, but the cluster has {members} nodes");
        // A node that is not in the layout may not know all members, so its error is retryable.
        let is_in_layout = view.layout().current.has(&view.info().node);
        return Err(if is_in_layout { ServeError::Invalid(text) } else { ServeError::Unavailable(text.into()) });
    }
    Ok(quorum)
}

/// Returns two quorums: one for the owners that serve reads, and one for the other set of owners during an ownership
/// change. The second quorum is capped at the replica count of that other set.
fn quorums(
    view: &ClusterView,
    namespace: &Namespace,
    verb: Verb,
    requested: Option<Consistency>,
) -> Result<[Quorum; 2], ServeError> {
    let first = quorum(view, namespace, verb, requested)?;
    let other = view.layout().next.as_ref().and_then(|_| view.other_ring(view.copies(namespace)?));
    let Some(other) = other else { return Ok([first; 2]) };
    let level = level(policy(view, namespace)?, verb, requested).within(other.replicas());
    Ok([first, quorum_in(view, other, verb, level)?])
}

/// Returns the quorums to use for the two owner sets of an ownership change. If the old and the new owners are the same
/// nodes, both entries require both quorums.
fn joint_quorums(needed: [Quorum; 2], owners: Owners<'_>) -> [Quorum; 2] {
    if owners.other.is_empty() { [needed[0].and(needed[1]); 2] } else { needed }
}

/// Checks whether the owners that serve reads have a quorum. During an ownership change, the other set of owners must
/// have a quorum too. Only owners for which `counts` returns true are counted. Each quorum is capped at the size of its
/// owner set.
pub fn has_quorums(owners: Owners<'_>, needed: [Quorum; 2], counts: impl Fn(&NodeId) -> bool) -> bool {
    needed[0].is_met(owners.read, &counts) && (owners.other.is_empty() || needed[1].is_met(owners.other, &counts))
}

/// Fails if so many owners are known to be down that the others are no quorum. The error tells a client that waiting
/// is pointless, unless the client itself can reach those owners.
pub fn check_owners_are_up(
    base: &NodeHandles,
    verb: Verb,
    owners: &[NodeId],
    needed: Quorum,
) -> Result<(), ServeError> {
    let is_up = |owner: &NodeId| match base.peer(*owner).state() {
        PeerState::Down => false,
        // A node that is cut off from everyone slows down its probes, so its gossip takes long to report each member.
        PeerState::Unreachable => base.view().others().any(|other| base.peer(other).is_connected()),
        _ => true,
    };
    if needed.is_met(owners, is_up) {
        return Ok(());
    }
    let (up, down): (Vec<NodeId>, Vec<NodeId>) = needed.eligible(owners).iter().copied().partition(is_up);
    let reason = Reason { text: "is down".to_owned(), code: Some(ErrorCode::OwnerDown) };
    let failure = |node| ReplicaFailure { node, reason: reason.clone(), maybe_applied: false };
    let failures: Vec<ReplicaFailure> = down.into_iter().map(failure).collect();
    Err(quorum_error(base, verb, needed, up, &failures, false))
}

/// Checks whether repeating a request that needs a key's owners is pointless, because it would lack its quorum again. An
/// owner does not count if it is known to be down, if it has been catching up for some time, or if the request has failed
/// with `error` because the owner's store is full.
pub fn is_hopeless(
    base: &NodeHandles,
    (namespace, key): (&Namespace, &[u8]),
    (verb, level): (Verb, Option<Consistency>),
    needs_consensus: bool,
    error: &ServeError,
) -> bool {
    let view = base.view();
    let (Ok(policy), Ok(needed)) = (policy(&view, namespace), quorums(&view, namespace, verb, level)) else {
        return false;
    };
    let rejected: Vec<NodeId> = match error {
        ServeError::Quorum(quorum) => quorum.nodes_with(ErrorCode::StoreFull).map(ClusterHash::node_id).collect(),
        _ => error.is_full().then_some(base.id).into_iter().collect(),
    };
    // Gossip reports a node that is both full and catching up only as full.
    let recovering: Vec<NodeId> = match error {
        ServeError::Quorum(quorum) => quorum.nodes_with(ErrorCode::RecoveryDelayed).map(ClusterHash::node_id).collect(),
        _ => Vec::new(),
    };
    let owners = Owners::at(&view, namespace, view.place(namespace, key).0);
    // An owner that is catching up still stores the writes that bypass consensus.
    let needs_votes = needs_consensus || verb == Verb::Read || !needed[0].is_local() && needed[0].size() > policy.n / 2;
    let counts = |node: &NodeId| {
        let peer = base.peer(*node);
        let is_known_full = || if *node == base.id { base.replica.is_full() } else { peer.is_read_only() };
        let is_full = rejected.contains(node) || !rejected.is_empty() && is_known_full();
        let is_catching_up =
            if *node == base.id { base.replica.gate().is_long_closed() } else { peer.is_long_behind() };
        let is_behind = is_catching_up && !base.serves(*node, ReadScope::Tree(owners.tree))
            || *node != base.id && recovering.contains(node);
        let cannot_vote = is_behind && needs_votes;
        !is_full && !peer.state().has_failed() && !cannot_vote
    };
    !has_quorums(owners, joint_quorums(needed, owners), counts)
        || needs_consensus && !has_quorums(owners, consensus::majority(&view, policy, owners), counts)
}

/// Returns the reason why a node is not sent a write, or `None` if it is. A full store still accepts deletes.
pub fn write_obstacle(base: &NodeHandles, node: NodeId, may_be_delete: bool) -> Option<Reason> {
    let peer = base.peer(node);
    if !peer.accepts(Access::Delete) {
        return Some("is down".into());
    }
    (!may_be_delete && peer.is_read_only()).then(Reason::read_only)
}

/// Returns the failures of a request that has stopped waiting. `is_write` is whether the nodes that have not responded
/// may still apply it.
fn failures_at_deadline(tally: &Tally, is_write: bool) -> Vec<ReplicaFailure> {
    let reason = "did not respond before the deadline";
    let late = tally.waiting().map(|node| ReplicaFailure { node, reason: reason.into(), maybe_applied: is_write });
    tally.failures().iter().cloned().chain(late).collect()
}

/// Builds the error for a quorum that was not met, and counts the failure in the metrics.
pub fn quorum_error(
    base: &NodeHandles,
    verb: Verb,
    needed: Quorum,
    responded: impl IntoIterator<Item = NodeId>,
    failures: &[ReplicaFailure],
    may_appear: bool,
) -> ServeError {
    base.meters.quorum_failures.increment();
    let view = base.view();
    let missing = failures.iter().map(|failure| (view.name_of(failure.node), failure.reason.clone())).collect();
    let responded = responded.into_iter().map(|node| view.name_of(node)).collect();
    let needed = needed.size();
    ServeError::Quorum(Box::new(QuorumError { verb, needed, got: responded, missing, may_appear, trace: None }))
}
