//! Determines whether this node is ready, and if not, why.

use crate::model::types::NodeId;
use crate::net::ChainLink;
use crate::node::core::Core;
use crate::placement::quorum::Quorum;
use crate::placement::ring::Ring;
use crate::placement::view::ClusterView;
use crate::replication::base::NodeHandles;
use crate::replication::repair::recovery;
use crate::storage::Health;

/// The maximum number of reasons that are reported.
const REASONS_MAX: usize = 8;

/// Returns the reasons why this node is not ready, or nothing if it is ready.
pub(crate) fn not_ready_reasons(core: &Core) -> Vec<String> {
    let base = &core.base;
    let mut reasons = Vec::from_iter(core.exclusion.get().map(|exclusion| exclusion.to_string()));
    if base.env.is_stopping() {
        reasons.push("the node is shutting down".to_owned());
    }

    match base.replica.health() {
        Health::Down { reason } => reasons.push(format!("storage is down: {reason}")),
        Health::ReadOnly { reason } => reasons.push(format!("storage is read-only: {reason}")),
        Health::Ok | Health::Slow { .. } | Health::LosingData { .. } => {}
    }

    if !base.gossip.running.is_cancelled() {
        reasons.push("gossip has not started: advertise.gossip does not resolve to an address yet".to_owned());
    }

    reasons.extend(base.peers.endpoint().chain().iter().find_map(|link| certificate_problem(link, base.env.wall_ms())));
    reasons.extend(quorum_problems(base));
    // A quorum problem comes first because it names the connection error, but it must not crowd out the last reason.
    reasons.truncate(REASONS_MAX - 1);
    reasons.extend(recovery::not_ready_reason(&core.repairer));
    reasons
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

/// Describes the namespaces in which some of this node's partitions cannot reach a quorum.
fn quorum_problems(base: &NodeHandles) -> Vec<String> {
    let view = base.view();
    let disconnected: Vec<NodeId> = view.others().filter(|id| !base.peer(*id).is_connected()).collect();
    if disconnected.is_empty() {
        return Vec::new();
    }

    // Report only the first error. The same cause, such as a different CA, usually applies to all disconnected peers.
    let cause = disconnected
        .iter()
        .find_map(|id| Some(format!(" ({}: {})", view.name_of(*id), base.peers.disconnection(*id)?.error)));
    let names: Vec<String> = disconnected.iter().map(|id| view.name_of(*id).to_string()).collect();
    let disconnected = names.join(", ") + &cause.unwrap_or_default();

    let problems = view.namespaces().filter_map(|(name, policy)| {
        let ring = view.ring_of(name)?;
        // A quorum above N was already rejected when the view was built.
        let quorum = |level| Quorum::of_level(ring, level, view.local_site()).ok();
        let quorum = quorum(policy.r)?.and(quorum(policy.w)?);
        let (owned, without_quorum) = count_partitions(base, &view, ring, policy.sloppy, quorum);
        let needed = quorum.size();
        (without_quorum > 0).then(|| {
            format!("namespace {name}: {without_quorum} of this node's {owned} partitions lack a quorum of {needed}: not connected to {disconnected}")
        })
    });
    problems.collect()
}

/// Returns the number of partitions that this node owns, and how many of them cannot reach a quorum.
fn count_partitions(
    base: &NodeHandles,
    view: &ClusterView,
    ring: &Ring,
    sloppy: bool,
    quorum: Quorum,
) -> (usize, usize) {
    let is_connected = |node: &NodeId| base.peer(*node).is_connected();
    let (mut owned, mut without_quorum) = (0, 0);
    for partition in ring.owned(base.id) {
        owned += 1;
        let owners = ring.preference_list(partition);
        let mut has_quorum = quorum.is_met(owners, is_connected);
        if !has_quorum && sloppy {
            let fallbacks = ring.fallback_nodes(partition).into_iter();
            let fallbacks = fallbacks.filter(|node| is_connected(node) && !view.is_remote(*node)).count();
            let coverable = owners.iter().filter(|owner| !is_connected(owner) && !view.is_remote(**owner));
            let covered: Vec<&NodeId> = coverable.take(fallbacks).collect();
            has_quorum = quorum.is_met(owners, |owner| is_connected(owner) || covered.contains(&owner));
        }
        without_quorum += usize::from(!has_quorum || owners.len() < usize::from(quorum.size()));
    }
    (owned, without_quorum)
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
