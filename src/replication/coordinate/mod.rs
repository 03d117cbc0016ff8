//! The coordinator of one request: drives the decisions of [`crate::replication::quorum`] against replicas.

mod changes;
pub(crate) mod consensus;
mod coordination;
mod coordinator;
mod digests;
mod entry;
mod forward;
mod get;
mod glance;
mod hedge;
mod learn;
mod outbox;
mod put;
pub(crate) mod records;
mod replace;
pub(crate) mod restore;
mod scan;
pub(crate) mod scope;
mod spread;
mod table;
pub(crate) mod twins;

pub(crate) use changes::changes;
pub(crate) use coordination::{Outcomes, Put};
pub(crate) use coordinator::{Coordinator, Patience};
pub(crate) use get::{Fetch, Reader, fetch, get, span as get_span};
pub(crate) use glance::begin_get;
pub(crate) use put::{begin_put, put};
pub(crate) use scan::{live_page, page, scan};
pub(crate) use table::Table;

use crate::model::types::{Consistency, Namespace, NamespacePolicy, NodeId};
use crate::placement::ring::Ring;
use crate::placement::view::ClusterView;
use crate::replication::base::Base;
use crate::replication::quorum::Miss;
use crate::replication::replica::places::Owners;
use crate::wire::rpc::{QuorumError, ServeError, Verb};

/// The policy of a namespace, or an error that names those there are.
fn policy<'a>(view: &'a ClusterView, namespace: &Namespace) -> Result<&'a NamespacePolicy, ServeError> {
    view.policy(namespace).ok_or_else(|| {
        let known: Vec<String> = view.namespaces().map(|(name, _)| name.to_string()).collect();
        ServeError::Invalid(format!(
            "there is no namespace {namespace}: this cluster has {}; more are added in every node's configuration",
            known.join(", ")
        ))
    })
}

/// The ring that places the keys of a namespace.
fn ring<'a>(view: &'a ClusterView, namespace: &Namespace) -> Result<&'a Ring, ServeError> {
    view.copies(namespace)
        .and_then(|copies| view.ring(copies))
        .ok_or_else(|| ServeError::Internal("a ring is missing".to_owned()))
}

/// How many replicas must answer. More than there are nodes can never be had: that is said before anything happens.
fn needed(
    view: &ClusterView,
    policy: &NamespacePolicy,
    verb: Verb,
    asked: Option<Consistency>,
) -> Result<u8, ServeError> {
    let (letter, standard) = match verb {
        Verb::Write => ("W", policy.w),
        Verb::Read => ("R", policy.r),
    };
    let needed = asked.unwrap_or(standard).needed(policy.n);
    let needed = needed.map_err(|error| ServeError::Invalid(format!("{letter}: {error}")))?;

    let members = view.members().len();
    if usize::from(needed) > members {
        let text = format!("{letter} asks for {needed} replicas, and the cluster has {members} nodes");
        // One that owns nothing, yet or any more, may not have heard of the others.
        let knows = view.layout().current.has(&view.info().node);
        return Err(if knows { ServeError::Invalid(text) } else { ServeError::Unavailable(text) });
    }
    Ok(needed)
}

/// How many of those whom reads ask must have a write, and of the other owners while ownership changes: all where what
/// is asked for is above their number of copies.
fn needed_to_write(
    view: &ClusterView,
    namespace: &Namespace,
    policy: &NamespacePolicy,
    asked: Option<Consistency>,
) -> Result<[u8; 2], ServeError> {
    let first = needed(view, policy, Verb::Write, asked)?;
    let Some(other) = view.other_policy(namespace).filter(|other| other.n != policy.n) else { return Ok([first; 2]) };
    Ok([first, needed(view, &other, Verb::Write, asked.map(|asked| asked.within(other.n)))?])
}

/// Where there are no others, since both are the same nodes, the more of both is needed.
fn of_both(needed: [u8; 2], owners: Owners<'_>) -> [u8; 2] {
    if owners.other.is_empty() { [needed[0].max(needed[1]); 2] } else { needed }
}

/// Whether so many of the owners count, and of the others where there are some: all where there are fewer.
fn are_enough(owners: Owners<'_>, needed: [u8; 2], counts: impl Fn(&NodeId) -> bool) -> bool {
    let has_enough = |(side, needed): (&[NodeId], u8)| {
        side.iter().filter(|owner| counts(owner)).count() >= usize::from(needed).min(side.len())
    };
    [owners.read, owners.other].into_iter().zip(needed).all(has_enough)
}

/// A node that was asked and had not answered when the time was up.
fn silent(node: NodeId, maybe: bool) -> Miss {
    Miss { node, why: "did not answer before the deadline".to_owned(), maybe }
}

/// The error of a quorum that was not met.
fn quorum_error(
    base: &Base,
    verb: Verb,
    needed: u8,
    got: impl IntoIterator<Item = NodeId>,
    misses: &[Miss],
    may_appear: bool,
) -> ServeError {
    base.meters.quorum_failures.increment();
    let view = base.view();
    let missing = misses.iter().map(|miss| (view.name_of(miss.node), miss.why.clone())).collect();
    let got = got.into_iter().map(|node| view.name_of(node)).collect();
    ServeError::Quorum(Box::new(QuorumError { verb, needed, got, missing, may_appear, trace: None }))
}
