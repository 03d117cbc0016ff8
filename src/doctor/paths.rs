//! Detects blocked network paths between members that are running.

use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::{ConnectFailure, NEVER_HEARD_MS, NodeReport, PeerReport};
use dynamomini_wire::gossip::MemberState;

use crate::format::{duration, names};
use crate::members::UNREACHABLE_MS;
use crate::{Finding, Kind, QueryResult, Severity, responders};

/// Gossip from a peer is reported as blocked when two conditions hold: `INDIRECT_PROBES` consecutive probes of the peer
/// succeeded only through other members, and no datagram from the peer has arrived for `SILENT_MS`.
const INDIRECT_PROBES: u32 = 3;
const SILENT_MS: u64 = 30_000;

/// Finds blocked paths. Members in `diagnosed` are skipped because they already have a finding.
pub(super) fn find(queries: &[QueryResult], diagnosed: &[NodeName]) -> Vec<Finding> {
    let usable: Vec<(&NodeName, &NodeReport)> = responders(queries)
        .map(|(query, report)| (&query.node, report))
        .filter(|(node, _)| !diagnosed.contains(node))
        .collect();
    let mut findings = Vec::new();
    for (node, report) in &usable {
        // A peer that gossip considers down is on the other side of a partition if it responds to this check.
        let is_running = |peer: &&PeerReport| {
            matches!(peer.state, MemberState::Alive | MemberState::Suspect)
                || usable.iter().any(|(name, report)| **name == peer.name && report.uptime_s >= UNREACHABLE_MS / 1_000)
        };
        let peers = report.peers.iter().filter(|peer| !diagnosed.contains(&peer.name)).filter(is_running);
        let unreachable: Vec<(&PeerReport, &ConnectFailure)> = peers.filter_map(persistent_failure).collect();
        let can_reach_node = |peer: &NodeName| {
            let peer_report = usable.iter().find(|(name, _)| *name == peer);
            peer_report.is_some_and(|(_, peer_report)| {
                !peer_report
                    .peers
                    .iter()
                    .any(|observation| observation.name == **node && observation.connect_failure.is_some())
            })
        };
        let (one_way, two_way): (Vec<_>, Vec<_>) =
            unreachable.into_iter().partition(|(peer, _)| can_reach_node(&peer.name));
        findings.extend(blocked(node, &one_way, true));
        // Both ends observe a two-way block, so report it only for the node with the lower name.
        let two_way: Vec<_> = two_way.into_iter().filter(|(peer, _)| **node < peer.name).collect();
        findings.extend(blocked(node, &two_way, false));
        findings.extend(gossip_blocked(node, report, diagnosed));
        findings.extend(absent_from_gossip(node, report, &usable));
    }
    findings
}

fn persistent_failure(peer: &PeerReport) -> Option<(&PeerReport, &ConnectFailure)> {
    Some((peer, peer.connect_failure.as_ref().filter(|failure| failure.duration_ms >= UNREACHABLE_MS)?))
}

fn blocked(node: &NodeName, unreachable: &[(&PeerReport, &ConnectFailure)], one_way: bool) -> Option<Finding> {
    let (_, first) = unreachable.first()?;
    let peers = names(unreachable.iter().map(|(peer, _)| &peer.name));
    let longest = unreachable.iter().map(|(_, unreached)| unreached.duration_ms).max().unwrap_or(0);
    let (summary, direction) = match one_way {
        true => (format!("{node} cannot reach {peers}, which can reach {node}"), "in one direction"),
        false => (format!("{node} and {peers} cannot reach each other"), "in both directions"),
    };
    Some(Finding {
        kind: Kind::PortBlocked,
        severity: Severity::Warning,
        nodes: std::iter::once(node).chain(unreachable.iter().map(|(peer, _)| &peer.name)).cloned().collect(),
        summary,
        evidence: format!(
            "{node} has tried to connect to {} for {}: {}; packets are blocked {direction}",
            first.address,
            duration(longest),
            first.error
        ),
        remedy: format!("open the UDP port of that address for {node} in all firewalls between them"),
    })
}

/// Reports the members whose gossip datagrams do not reach `node`.
fn gossip_blocked(node: &NodeName, report: &NodeReport, diagnosed: &[NodeName]) -> Option<Finding> {
    let is_silent = |peer: &&PeerReport| {
        let alive = peer.state == MemberState::Alive && !diagnosed.contains(&peer.name);
        alive && peer.indirect_probes >= INDIRECT_PROBES && peer.silent_ms >= SILENT_MS
    };
    let silent_peers: Vec<&PeerReport> = report.peers.iter().filter(is_silent).collect();
    let longest = silent_peers.iter().map(|peer| peer.silent_ms).max()?;
    let peers = names(silent_peers.iter().map(|peer| &peer.name));
    Some(Finding {
        kind: Kind::PortBlocked,
        severity: Severity::Warning,
        nodes: std::iter::once(node).chain(silent_peers.iter().map(|peer| &peer.name)).cloned().collect(),
        summary: format!("gossip from {peers} does not reach {node}"),
        evidence: format!(
            "no datagram from them has arrived at {} for {}; only indirect probes from {node} succeed",
            report.gossip,
            duration(longest)
        ),
        remedy: format!("open the UDP port of {} for {peers} in all firewalls between them", report.gossip),
    })
}

/// Reports a member that its peers are connected to, but that their gossip has never reached.
fn absent_from_gossip(node: &NodeName, report: &NodeReport, usable: &[(&NodeName, &NodeReport)]) -> Option<Finding> {
    // Gossip takes a moment to start, and a node that is not ready has a finding of its own.
    let has_started = |report: &NodeReport| report.uptime_s >= UNREACHABLE_MS / 1_000 && report.not_ready.is_empty();
    let is_absent =
        |peer: &PeerReport| peer.name == *node && peer.silent_ms == NEVER_HEARD_MS && peer.connect_failure.is_none();
    let observers = usable.iter().filter(|(_, observer)| has_started(observer) && observer.peers.iter().any(is_absent));
    let observers = names(observers.map(|(name, _)| *name));
    if observers.is_empty() || !has_started(report) {
        return None;
    }

    let mut evidence = format!("it is connected to {observers}, but gossip would not detect its failure");
    if !report.gossip.is_empty() {
        evidence += &format!("; it announces the gossip address {}", report.gossip);
    }
    Some(Finding {
        kind: Kind::PortBlocked,
        severity: Severity::Warning,
        nodes: vec![node.clone()],
        summary: format!("gossip from {observers} has never reached {node}"),
        evidence,
        remedy:
            "open the UDP port for gossip between these nodes, and set advertise.gossip on each to an address that \
                 the others can reach"
                .to_owned(),
    })
}
