//! The state of a node in one word, as `status`, `top`, `members` and the status page show it.

use std::fmt;

use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeName;
use dynamomini_placement::layout::Layout;
use dynamomini_wire::examine::{NodeReport, NotReadyCause};
use dynamomini_wire::gossip::{MemberState, MemberStatus};

use crate::{Finding, Kind, QueryResult, responders};

/// The most important fact about a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    Up,
    /// The node is running, and does not own its share of the data yet.
    Joining,
    /// The node is running, and is handing its data over.
    Leaving,
    /// The node is no longer a member, whether or not it is running.
    Removed,
    NotReady,
    /// The node is running, but its store is not healthy.
    Storage(StorageHealth),
    /// The node does not respond, but its failure is not confirmed.
    Unreachable,
    /// The node has shut down cleanly.
    Stopped,
    Down,
}

impl NodeState {
    /// Returns the state of a member according to one node's gossip, and to the member's own report if it was queried.
    pub fn of_member(member: &MemberStatus, query: Option<&QueryResult>) -> Self {
        let role = match member.ownership.as_str() {
            "joining" => Self::Joining,
            "leaving" => Self::Leaving,
            "removed" => return Self::Removed,
            _ => Self::Up,
        };
        match (member.state, query.map(|query| &query.report)) {
            (MemberState::Failed, _) => Self::Down,
            (MemberState::Left, _) => Self::Stopped,
            (MemberState::Suspect, _) | (_, Some(Err(_))) => Self::Unreachable,
            (MemberState::Alive, Some(Ok(report))) => Self::of_report(report, role),
            (MemberState::Alive, None) => {
                let health = StorageHealth::ALL.into_iter().find(|health| health.as_str() == member.storage);
                health.filter(|health| *health != StorageHealth::Ok).map_or(role, Self::Storage)
            }
        }
    }

    /// Returns the state of a member according to the reports of all members, and to the findings derived from them.
    pub(super) fn of_query(
        query: &QueryResult,
        layout: &Layout,
        queries: &[QueryResult],
        findings: &[Finding],
    ) -> Self {
        let node = &query.node;
        if layout.dead().any(|dead| dead == node) {
            return Self::Removed;
        }
        let is_down = |finding: &Finding| finding.kind == Kind::MemberDown && finding.nodes.contains(node);
        let mut observations = responders(queries).flat_map(|(_, report)| &report.peers);
        match &query.report {
            Ok(report) => Self::of_report(report, Self::role_in(layout, node)),
            Err(_) if !findings.iter().any(is_down) => Self::Unreachable,
            Err(_) if observations.any(|peer| peer.name == *node && peer.state == MemberState::Left) => Self::Stopped,
            Err(_) => Self::Down,
        }
    }

    fn role_in(layout: &Layout, node: &NodeName) -> Self {
        if !layout.current.has(node) {
            Self::Joining
        } else if layout.next.as_ref().is_some_and(|next| !next.placement.has(node)) {
            Self::Leaving
        } else {
            Self::Up
        }
    }

    /// Returns the state of a node that has responded. `role` is its state if it has no problem.
    fn of_report(report: &NodeReport, role: Self) -> Self {
        if report.is_not_ready_because(NotReadyCause::Removed) {
            Self::Removed
        } else if report.storage.health != StorageHealth::Ok {
            Self::Storage(report.storage.health)
        } else if role == Self::Up && !report.not_ready.is_empty() {
            Self::NotReady
        } else {
            role
        }
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Up => "up",
            Self::Joining => "joining",
            Self::Leaving => "leaving",
            Self::Removed => "removed",
            Self::NotReady => "not ready",
            Self::Storage(StorageHealth::CatchingUp) => "catching-up",
            Self::Storage(health) => return write!(f, "storage {}", health.as_str()),
            Self::Unreachable => "unreachable",
            Self::Stopped => "stopped",
            Self::Down => "down",
        })
    }
}
