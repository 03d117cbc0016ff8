//! Whether this node can do its part, and what keeps it from that.

use crate::model::types::{Consistency, NamespacePolicy, NodeId};
use crate::net::ChainLink;
use crate::placement::ring::Ring;
use crate::replication::base::Base;
use crate::storage::Health;

/// Most reasons that are told; the others are alike.
const REASONS_MAX: usize = 8;

/// Why this node is not ready; empty when it is.
pub(crate) fn obstacles(base: &Base) -> Vec<String> {
    let mut reasons = Vec::new();
    if base.env.is_stopping() {
        reasons.push("the node is shutting down".to_owned());
    }

    match base.replica.health() {
        Health::Down { reason } => reasons.push(format!("storage is down: {reason}")),
        Health::ReadOnly { reason } => reasons.push(format!("storage takes no writes: {reason}")),
        Health::Ok | Health::Slow { .. } | Health::LosingData { .. } => {}
    }

    if !base.gossip.running.is_cancelled() {
        reasons.push("no member is told of this node: advertise.gossip stands for no address yet".to_owned());
    }

    reasons.extend(base.peers.endpoint().chain().iter().find_map(|link| unusable(link, base.env.wall_ms())));
    if let Some(reason) = base.replica.gate().catching_up() {
        reasons.push(format!("the node answers no reads until it has caught up: {reason}"));
    }

    reasons.extend(quorums(base));
    reasons.truncate(REASONS_MAX);
    reasons
}

/// Why nobody new would connect to a node that depends on this certificate.
fn unusable(link: &ChainLink, wall_ms: u64) -> Option<String> {
    let now_s = i64::try_from(wall_ms / 1_000).unwrap_or(i64::MAX);
    let what = if now_s > link.not_after_s {
        "has expired"
    } else if now_s < link.not_before_s {
        "is not valid yet by this host's clock"
    } else {
        return None;
    };

    Some(if link.is_leaf {
        format!("the node's certificate {what}: new connections fail until tls.cert is replaced")
    } else {
        format!("the certificate of authority {} {what}: replace it in tls.ca or tls.cert", link.subject)
    })
}

/// The namespaces in which partitions of this node have too few nodes for their quorums.
fn quorums(base: &Base) -> Vec<String> {
    let view = base.view();
    let lost: Vec<NodeId> = view.others().filter(|id| !base.peer(*id).is_connected()).collect();
    if lost.is_empty() {
        return Vec::new();
    }

    // Mostly one reason holds for all of them, such as another authority.
    let why =
        lost.iter().find_map(|id| Some(format!(" ({}: {})", view.name_of(*id), base.peers.disconnection(*id)?.why)));
    let names: Vec<String> = lost.iter().map(|id| view.name_of(*id).to_string()).collect();
    let lost = names.join(", ") + &why.unwrap_or_default();

    let short = view.namespaces().filter_map(|(name, policy)| {
        let needed = needed(policy);
        let (own, short) = count(base, view.ring(view.copies(name)?)?, policy, needed);
        (short > 0).then(|| {
            format!("namespace {name}: {short} of this node's {own} partitions lack a quorum of {needed}: not connected to {lost}")
        })
    });
    short.collect()
}

/// The replicas that both reads and writes of a namespace can count on needing, unless a request says otherwise.
fn needed(policy: &NamespacePolicy) -> usize {
    // A level above N was refused when the view was made.
    let level = |level: Consistency| level.needed(policy.n).unwrap_or(policy.n);
    usize::from(level(policy.r).max(level(policy.w)))
}

/// How many partitions this node owns, and how many of them have too few nodes.
fn count(base: &Base, ring: &Ring, policy: &NamespacePolicy, needed: usize) -> (usize, usize) {
    let (mut own, mut short) = (0, 0);
    for partition in ring.partitions().iter() {
        let owners = ring.preference_list(partition);
        if !owners.contains(&base.id) {
            continue;
        }

        own += 1;
        let mut reachable = owners.iter().filter(|node| base.peer(**node).is_connected()).count();
        if reachable < needed && policy.sloppy {
            reachable +=
                ring.fallback_nodes(partition).into_iter().filter(|node| base.peer(*node).is_connected()).count();
        }
        short += usize::from(reachable < needed);
    }
    (own, short)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_not_ready_outside_the_dates_of_its_certificate_or_an_authoritys() {
        let own = ChainLink { subject: "CN=shop".to_owned(), is_leaf: true, not_before_s: 10, not_after_s: 20 };
        assert_eq!(unusable(&own, 15_000), None);
        assert!(unusable(&own, 9_000).unwrap().contains("not valid yet"));
        assert!(unusable(&own, 21_000).unwrap().contains("the node's certificate has expired"));
        assert!(
            unusable(&ChainLink { is_leaf: false, ..own }, 21_000).unwrap().contains("authority CN=shop has expired")
        );
    }
}
