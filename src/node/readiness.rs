//! Determines whether this node is ready, and if not, why.
//!
//! A node is ready if it is a useful place to send requests. A load balancer drops the nodes that are not, so a problem
//! counts only if other nodes are likely to be better off.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use dynamomini_common::clock_skew::describe_clock_skew;
use dynamomini_doctor::Levels;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::Access;
use dynamomini_model::types::{Namespace, NodeId, PartitionId};
use dynamomini_placement::view::ClusterView;
use dynamomini_repair::recovery;
use dynamomini_storage::Health;
use dynamomini_transport::ChainLink;
use dynamomini_wire::examine::{NotReady, NotReadyCause};
use dynamomini_wire::status::CONVERSION_PENDING;

use crate::core::Core;
use crate::exclusion::Exclusion;

/// The maximum number of reasons that are reported.
const REASONS_MAX: usize = 8;
/// The maximum number of namespaces that one reason names.
const NAMED_NAMESPACES_MAX: usize = 4;

/// Returns the reasons why this node is not ready, or nothing if it is ready.
pub(crate) fn not_ready(core: &Core) -> Vec<NotReady> {
    let view = core.view();
    // A node with a full disk still serves reads and deletes, and forwards other writes.
    let writable = || view.others().filter(|node| core.peer(*node).accepts(Access::Write)).count();
    reasons(core, || 2 * writable() > view.members().len(), isolation(core, &view))
}

/// Like [`not_ready`], but returns only the descriptions.
pub(crate) fn not_ready_reasons(core: &Core) -> Vec<String> {
    texts(not_ready(core))
}

/// Returns the reasons why this node cannot serve all requests of a namespace, or `None` if the namespace does not exist.
pub(crate) fn namespace_not_ready_reasons(core: &Core, namespace: &Namespace) -> Option<Vec<String>> {
    let view = core.view();
    view.policy(namespace)?;
    let problem = quorum_problem(core, &view, namespace).map(|problem| with_namespaces(&problem, &[namespace]));
    Some(texts(reasons(core, || true, Vec::from_iter(problem))))
}

fn texts(reasons: Vec<NotReady>) -> Vec<String> {
    reasons.into_iter().map(|reason| reason.text).collect()
}

fn reasons(core: &Core, needs_space: impl Fn() -> bool, quorum_problems: Vec<String>) -> Vec<NotReady> {
    let base = &core.base;
    let mut reasons = Vec::new();
    if core.is_draining.load(Ordering::Relaxed) || base.env.is_stopping() {
        reasons.push("the node is shutting down".to_owned());
    }

    match base.replica.health() {
        Health::Down { reason } => reasons.push(format!("storage is down: {reason}")),
        Health::ReadOnly { reason } if needs_space() => reasons.push(format!("storage is read-only: {reason}")),
        Health::ReadOnly { .. } | Health::Ok | Health::Slow { .. } | Health::LosingData { .. } => {}
    }

    if !base.gossip.running.is_cancelled() {
        reasons.push("gossip has not started: advertise.gossip does not resolve to an address yet".to_owned());
    }

    reasons.extend(base.peers.endpoint().chain().iter().find_map(|link| certificate_problem(link, base.env.host_ms())));
    reasons.extend(clock_problem(base.env.host_ms(), base.env.wall_ms()));
    reasons.extend(core.conflict_changes.not_ready_reason(&core.view()));

    let other = |text: String| NotReady::new(NotReadyCause::Other, text);
    let excluded = core.exclusion.get().map(exclusion_reason);
    let mut reasons: Vec<NotReady> = excluded.into_iter().chain(reasons.into_iter().map(other)).collect();
    if let Some(name) = core.atomic.unconverted(&core.view()).next() {
        reasons.push(NotReady::new(NotReadyCause::Conversion, format!("namespace {name} {CONVERSION_PENDING}")));
    }
    reasons.extend(quorum_problems.into_iter().map(other));
    // A quorum problem comes first because it names the connection error, but it must not crowd out the last reason.
    reasons.truncate(REASONS_MAX - 1);
    reasons.extend(recovery::not_ready_reason(&core.repairer));
    reasons
}

fn exclusion_reason(exclusion: Exclusion) -> NotReady {
    let cause = match exclusion {
        Exclusion::Removed | Exclusion::RemovedWithRecords => NotReadyCause::Removed,
        Exclusion::Revoked | Exclusion::SecondCluster => NotReadyCause::Other,
    };
    NotReady::new(cause, exclusion.to_string())
}

/// Describes the problem if a majority of the known clocks contradicts the host's.
fn clock_problem(host_ms: u64, cluster_ms: u64) -> Option<String> {
    let distance = i64::try_from(host_ms.abs_diff(cluster_ms)).unwrap_or(i64::MAX);
    let skew = describe_clock_skew(if host_ms > cluster_ms { distance } else { -distance })?;
    Some(format!("the clock of this node is {skew} the other members' clocks: synchronize it with NTP"))
}

/// Returns a description of the problem if this certificate has expired or is not valid yet, either of which makes
/// connections fail.
fn certificate_problem(link: &ChainLink, wall_ms: u64) -> Option<String> {
    let now_s = i64::try_from(wall_ms / 1_000).unwrap_or(i64::MAX);
    let problem = if now_s > link.not_after_s {
        "has expired"
    } else if now_s < link.not_before_s {
        "is not valid yet according to this host's clock"
    } else {
        return None;
    };

    Some(if link.is_leaf {
        format!("the node's certificate {problem}: peers and clients reject the node until tls.cert is replaced")
    } else {
        format!("the certificate of CA {} {problem}: replace it in tls.ca or tls.cert", link.subject)
    })
}

/// Returns the quorum problems of a node that is alone or reaches less than half of the members, unless its own site
/// still serves some namespace.
pub(crate) fn isolation(base: &NodeHandles, view: &ClusterView) -> Vec<String> {
    let count = |counts: &dyn Fn(NodeId) -> bool| view.members().keys().filter(|node| counts(**node)).count();
    let is_connected = |node| base.peer(node).is_connected();
    let is_alone = !view.others().any(is_connected);
    if !is_alone && 2 * count(&is_connected) >= view.members().len() {
        return Vec::new();
    }

    let mut problems: BTreeMap<String, Vec<&Namespace>> = BTreeMap::new();
    let mut serves_any = false;
    for (name, _) in view.namespaces() {
        match quorum_problem(base, view, name) {
            Some(problem) => problems.entry(problem).or_default().push(name),
            None => serves_any = true,
        }
    }
    let is_local = |node| !view.is_remote(node);
    let has_site = 2 * count(&|node| is_local(node) && is_connected(node)) > count(&is_local);
    if has_site && serves_any {
        return Vec::new();
    }
    problems.iter().map(|(problem, namespaces)| with_namespaces(problem, namespaces)).collect()
}

/// Prefixes a problem with the namespaces that have it.
fn with_namespaces(problem: &str, namespaces: &[&Namespace]) -> String {
    let names: Vec<&str> = namespaces.iter().map(|namespace| namespace.as_str()).collect();
    match names[..] {
        [name] => format!("namespace {name}: {problem}"),
        _ if names.len() <= NAMED_NAMESPACES_MAX => format!("namespaces {}: {problem}", names.join(", ")),
        _ => format!("{} namespaces: {problem}", names.len()),
    }
}

/// Checks whether this node is connected to too few owners of some atomic namespace.
pub(crate) fn lacks_atomic_quorum(base: &NodeHandles) -> bool {
    let view = base.view();
    view.namespaces().any(|(name, _)| view.is_atomic(name) && quorum_problem(base, &view, name).is_some())
}

/// Describes the problem if some of this node's partitions cannot reach the quorums of a namespace. An atomic namespace has
/// one set of owners, which the other nodes must reach too.
pub(crate) fn quorum_problem(base: &NodeHandles, view: &ClusterView, namespace: &Namespace) -> Option<String> {
    let disconnected: Vec<NodeId> = view.others().filter(|id| !base.peer(*id).is_connected()).collect();
    disconnected.first()?;
    let levels = Levels::of(view, namespace, view.local_site())?;
    let is_unmet = |partition: &PartitionId| !levels.are_met(*partition, |node| !disconnected.contains(node));
    let owned = levels.ring.owned(base.id).count();
    let unmet = levels.ring.owned(base.id).filter(is_unmet).count();
    let subject = if unmet > 0 {
        format!("{unmet} of this node's {owned} partitions")
    } else if owned == 0 && view.is_atomic(namespace) && view.partitions().iter().any(|partition| is_unmet(&partition))
    {
        "the reachable owners".to_owned()
    } else {
        return None;
    };

    // Report only the first error. The same cause, such as a different CA, usually applies to all disconnected peers.
    let cause = disconnected
        .iter()
        .find_map(|id| Some(format!(" ({}: {})", view.name_of(*id), base.peers.disconnection(*id)?.error)));
    let names: Vec<String> = disconnected.iter().map(|id| view.name_of(*id).to_string()).collect();
    Some(format!(
        "{subject} lack a quorum of {}: not connected to {}{}",
        levels.quorum.size(),
        names.join(", "),
        cause.unwrap_or_default(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_outside_its_validity_is_reported() {
        let leaf = ChainLink { subject: "CN=shop".to_owned(), is_leaf: true, not_before_s: 10, not_after_s: 20 };
        assert_eq!(certificate_problem(&leaf, 15_000), None);
        assert!(certificate_problem(&leaf, 9_000).unwrap().contains("not valid yet"));
        assert!(certificate_problem(&leaf, 21_000).unwrap().contains("the node's certificate has expired"));
        assert!(
            certificate_problem(&ChainLink { is_leaf: false, ..leaf }, 21_000)
                .unwrap()
                .contains("CA CN=shop has expired")
        );
    }
}
