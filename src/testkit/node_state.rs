//! The state that a node reports about itself and the other members, for callers that wait until it is ready.

use dynamomini_client::{Client, ClientError};
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::{NodeReport, NotReadyCause, PeerConnection, ReportScope};
use dynamomini_wire::gossip::{MemberState, MemberStatus};
use futures_util::future::try_join;

/// A snapshot of one node.
#[derive(Debug)]
pub struct NodeState {
    report: NodeReport,
    members: Vec<MemberStatus>,
}

impl NodeState {
    /// Requests the state of a node.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub async fn fetch(client: &Client, node: &NodeName) -> Result<Self, ClientError> {
        let (report, seen) = try_join(client.report(node, ReportScope::Status), client.members_seen_by(node)).await?;
        Ok(Self { report, members: seen.members })
    }

    /// Returns whether the node has finished its startup.
    pub fn has_started(&self) -> bool {
        !self.report.is_not_ready_because(NotReadyCause::StartupCheck)
            && !self.report.is_not_ready_because(NotReadyCause::Conversion)
    }

    /// Returns the node's connections to the other nodes.
    pub fn peers(&self) -> &[PeerConnection] {
        &self.report.stats.peers
    }

    /// Returns the state of a member according to gossip. A node serves requests before gossip has found the other
    /// members. If a member crashes during that time, the node omits it instead of reporting it as down.
    pub fn state_of(&self, member: &NodeName) -> Option<MemberState> {
        self.members.iter().find(|seen| seen.name == *member).map(|seen| seen.state)
    }

    /// Returns whether the node has caught up, and has learned through gossip that the other members have too.
    pub fn knows_all_have_caught_up(&self) -> bool {
        self.report.storage.health != StorageHealth::CatchingUp
            && self.members.iter().all(|member| member.storage != StorageHealth::CatchingUp.as_str())
    }

    /// Returns whether the node may hold writes that `target` has missed.
    pub(crate) fn may_have_hints_for(&self, target: &NodeName) -> bool {
        let stats = &self.report.stats;
        !stats.hints_counted
            || stats.hints_for.iter().any(|hints| hints.name == *target && hints.count + hints.marked > 0)
    }
}
