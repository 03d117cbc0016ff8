//! Detects blocked network paths between two members that other members can both reach.

use crate::doctor::members::UNREACHED_MS;
use crate::doctor::words::{names, span};
use crate::doctor::{Answer, Finding, Kind, Severity, well};
use crate::model::types::NodeName;
use crate::wire::examine::{ConnectFailure, NodeReport, PeerReport};
use crate::wire::gossip::MemberState;

/// Gossip is reported as blocked once `DETOURS` consecutive probes have only succeeded indirectly and no datagram has
/// arrived for `SILENT_MS`.
const DETOURS: u32 = 3;
const SILENT_MS: u64 = 30_000;

/// Finds blocked paths. Members in `lost` are skipped because they already have a finding.
pub(super) fn find(answers: &[Answer], lost: &[NodeName]) -> Vec<Finding> {
    let usable: Vec<(&NodeName, &NodeReport)> = well(answers)
        .map(|(answer, checkup)| (&answer.node, checkup))
        .filter(|(node, _)| !lost.contains(node))
        .collect();
    let mut findings = Vec::new();
    for (node, checkup) in &usable {
        let missed: Vec<(&PeerReport, &ConnectFailure)> =
            checkup.peers.iter().filter(|peer| !lost.contains(&peer.name)).filter_map(unreached).collect();
        let reached = |peer: &NodeName| {
            let theirs = usable.iter().find(|(name, _)| *name == peer);
            theirs.is_some_and(|(_, theirs)| {
                !theirs.peers.iter().any(|sight| sight.name == **node && sight.unreached.is_some())
            })
        };
        let (one_way, both): (Vec<_>, Vec<_>) = missed.into_iter().partition(|(peer, _)| reached(&peer.name));
        findings.extend(blocked(node, &one_way, true));
        // Both ends observe a two-way block, so report it only for the node with the lower name.
        let both: Vec<_> = both.into_iter().filter(|(peer, _)| **node < peer.name).collect();
        findings.extend(blocked(node, &both, false));
        findings.extend(deaf(node, checkup, lost));
    }
    findings
}

fn unreached(peer: &PeerReport) -> Option<(&PeerReport, &ConnectFailure)> {
    let unreached = peer.unreached.as_ref().filter(|unreached| unreached.for_ms >= UNREACHED_MS)?;
    let lives = matches!(peer.state, MemberState::Alive | MemberState::Suspect);
    lives.then_some((peer, unreached))
}

fn blocked(node: &NodeName, missed: &[(&PeerReport, &ConnectFailure)], one_way: bool) -> Option<Finding> {
    let (_, first) = missed.first()?;
    let peers = names(missed.iter().map(|(peer, _)| &peer.name));
    let longest = missed.iter().map(|(_, unreached)| unreached.for_ms).max().unwrap_or(0);
    let (what, way) = match one_way {
        true => (format!("{node} cannot reach {peers}, which can reach {node}"), "one way"),
        false => (format!("{node} and {peers} cannot reach each other"), "both ways"),
    };
    Some(Finding {
        kind: Kind::PortBlocked,
        severity: Severity::Warning,
        nodes: std::iter::once(node).chain(missed.iter().map(|(peer, _)| &peer.name)).cloned().collect(),
        what,
        evidence: format!(
            "{node} has tried {} for {}: {}; packets are blocked {way}",
            first.address,
            span(longest),
            first.why
        ),
        remedy: format!("open the UDP port of that address for {node} in all firewalls between them"),
    })
}

/// Reports the members whose gossip datagrams do not reach `node`.
fn deaf(node: &NodeName, checkup: &NodeReport, lost: &[NodeName]) -> Option<Finding> {
    let unheard = |peer: &&PeerReport| {
        let alive = peer.state == MemberState::Alive && !lost.contains(&peer.name);
        alive && peer.detours >= DETOURS && peer.silent_ms >= SILENT_MS
    };
    let unheard: Vec<&PeerReport> = checkup.peers.iter().filter(unheard).collect();
    let longest = unheard.iter().map(|peer| peer.silent_ms).max()?;
    let peers = names(unheard.iter().map(|peer| &peer.name));
    Some(Finding {
        kind: Kind::PortBlocked,
        severity: Severity::Warning,
        nodes: std::iter::once(node).chain(unheard.iter().map(|peer| &peer.name)).cloned().collect(),
        what: format!("gossip of {peers} does not reach {node}"),
        evidence: format!(
            "no datagram has come to {} from there for {}; {node} learns by detours only that they live",
            checkup.gossip,
            span(longest)
        ),
        remedy: format!("open the UDP port of {} for {peers} in all firewalls between them", checkup.gossip),
    })
}
