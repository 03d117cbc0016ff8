//! Converts node statuses into partial health reports, so that `status` and `top` apply the same rules as `doctor`.
//!
//! Those commands cannot request health reports, which need an administrator and cost too much to poll. A status covers
//! readiness, storage health and connections. The other fields of a report get values that cause no finding.

use dynamomini_model::types::NodeName;
use dynamomini_placement::cluster_info::MemberInfo;
use dynamomini_wire::examine::{ConnectFailure, NodeDetails, NodeReport, PeerReport, StorageState};
use dynamomini_wire::gossip::{MemberState, MemberStatus};
use dynamomini_wire::status::{NodeStatus, PeerStatus};

use crate::QueryResult;
use crate::format::UNKNOWN_MS;
use crate::members::UNREACHABLE_MS;
use crate::paths::NEVER_HEARD_MS;

/// Checks whether a node's gossip considers all members alive.
pub fn sees_all_members(status: &NodeStatus) -> bool {
    let counts = status.gossip.strip_suffix(" alive").and_then(|counts| counts.split_once('/'));
    counts.is_none_or(|(alive, all)| alive == all)
}

/// Returns one partial report per response. `gossip` has the members as any one node sees them, and may be empty.
pub fn partial_reports(
    responses: &[(MemberInfo, Result<NodeStatus, String>)],
    gossip: &[MemberStatus],
) -> Vec<QueryResult> {
    let gossip_state = |name: &NodeName| {
        let member = gossip.iter().find(|member| member.name == *name && member.state != MemberState::Alive)?;
        Some((member.state, member.since_ms))
    };
    let has_run_long = |status: &NodeStatus| status.uptime_s >= UNREACHABLE_MS / 1_000;
    let is_unseen = |name: &NodeName| gossip.iter().any(|member| member.name == *name && member.gossip.is_empty());
    let peer_report = |observer: &NodeStatus, peer: &PeerStatus| {
        // The nodes that gossip with each other know the same members.
        if peer.state == "up" && !sees_all_members(observer) && is_unseen(&peer.name) && !is_unseen(&observer.node) {
            return Some(PeerReport {
                name: peer.name.clone(),
                state: MemberState::Alive,
                since_ms: 0,
                connect_failure: None,
                losses: 0,
                indirect_probes: 0,
                silent_ms: NEVER_HEARD_MS,
            });
        }
        let (_, response) = responses.iter().find(|(member, _)| peer.state != "up" && member.name == peer.name)?;
        // An observer that responds although gossip considers it down is on the other side of a partition. It considers
        // its peers on this side down in turn.
        let mirrored = gossip_state(&observer.node).filter(|(state, _)| *state == MemberState::Failed);
        let (state, since_ms) = gossip_state(&peer.name).or(mirrored).unwrap_or((MemberState::Alive, 0));
        // A status does not say when a connection failed. Assume that the failure lasts unless a restart explains it.
        let is_lasting = has_run_long(observer) && response.as_ref().is_ok_and(has_run_long);
        let duration_ms = if is_lasting && since_ms < UNREACHABLE_MS { UNKNOWN_MS } else { since_ms };
        let failure = |error: &str| ConnectFailure {
            address: peer.quic.clone(),
            error: error.trim_end_matches(PeerStatus::OUT_OF_DATE_SUFFIX).to_owned(),
            duration_ms,
            reported_cause: None,
        };
        let connect_failure = peer.state.strip_prefix("down: ").map(failure);
        let name = peer.name.clone();
        Some(PeerReport { name, state, since_ms, connect_failure, losses: 0, indirect_probes: 0, silent_ms: 0 })
    };

    let mut peers =
        responses.iter().filter_map(|(_, response)| response.as_ref().ok()).flat_map(|status| &status.peers);
    let absent = peers.find(|peer| peer.is_out_of_date());
    let details = NodeDetails { out_of_date: absent.map(|peer| (peer.name.clone(), false)), ..NodeDetails::default() };

    let query = |(member, response): &(MemberInfo, Result<NodeStatus, String>)| {
        let report = response.as_ref().map_err(String::clone).map(|status| {
            let (health, reason) = status.health.split_once(": ").unwrap_or((&status.health, ""));
            NodeReport {
                node: status.node.clone(),
                version: status.version.clone(),
                uptime_s: status.uptime_s,
                not_ready: status.not_ready.clone(),
                storage: StorageState { health: health.to_owned(), reason: reason.to_owned(), ..Default::default() },
                overridden: Vec::new(),
                peers: status.peers.iter().filter_map(|peer| peer_report(status, peer)).collect(),
                hints: status.hints,
                quic: member.quic.clone(),
                gossip: String::new(),
                wall_ms: 0,
                disk: None,
                files: None,
                settings: Vec::new(),
                certificates: Vec::new(),
                repair: Default::default(),
                siblings: None,
                tasks: Vec::new(),
                gc: Default::default(),
                details: details.clone(),
            }
        });
        QueryResult { node: member.name.clone(), report, at_ms: 0, uncertainty_ms: 0, process: None }
    };
    responses.iter().map(query).collect()
}
