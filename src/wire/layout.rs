//! Messages with which nodes agree on the layout and the catalog, and with which administrators inspect and change the
//! layout.

use std::sync::Arc;

use dynamomini_model::capacity::NodeCapacity;
use dynamomini_model::types::{NodeId, NodeName};
use dynamomini_placement::catalog::Catalog;
use dynamomini_placement::layout::{Ballot, Change, ChangeError, Layout, Obstacle, Prepared, Report, VoteRejection};
use serde::{Deserialize, Serialize};

/// A request concerning the layout.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum LayoutRequest {
    /// Any caller: return the node's layout, and the conditions that the ownership change in progress is waiting for.
    Show,
    /// Retired. The variant only keeps its position.
    Announce,
    /// Nodes only: start rejecting requests from coordinators whose layout is older than this version. Reply with a
    /// report once all work that began under an older layout has finished.
    Enforce(u64),
    /// Voters only: Paxos phase 1, which requests a promise for a ballot on this layout version.
    Prepare { version: u64, ballot: Ballot },
    /// Voters only: Paxos phase 2, which requests a vote for a layout.
    Accept {
        ballot: Ballot,
        /// The proposed layout.
        layout: Box<Layout>,
    },
    /// Administrators only: change the layout.
    Change(ChangeRequest),
    /// Nodes only: adopt the layout and the catalog in this update if they are newer than the receiver's.
    /// If the receiver has a newer layout or catalog than the sender, the reply carries it.
    Sync(Update),
    /// Voters only: like [`LayoutRequest::Accept`], for a layout that comes with a new catalog.
    AcceptWithCatalog { ballot: Ballot, layout: Box<Layout>, catalog: Arc<Catalog> },
    /// Nodes only: fetch the partitions that the receiver shares with the `absent` members in the next
    /// placement, and that those members gain in this layout version. The request is repeated until the copy is
    /// complete.
    CopyFor { version: u64, absent: Vec<NodeId> },
    /// Nodes only: measure the receiver's data and limits.
    Capacity,
    /// Administrators only: collect those measurements from the members and from a node that is about to join.
    Capacities { newcomer: Option<NodeName> },
    /// Nodes only: report to `doctor` that the sender has put off its automatic join. The reply is a `Report`.
    JoinHeld { node: NodeName, reason: String },
}

/// The versions of a node's layout and catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    pub layout: u64,
    pub catalog: u64,
}

impl Versions {
    /// The highest possible versions. If the sender assumes that the receiver has these versions, the update contains
    /// neither a layout nor a catalog.
    pub const LATEST: Self = Self { layout: u64::MAX, catalog: u64::MAX };
}

/// A node's layout and catalog, as sent to another node. Each of the two is omitted if the receiver is assumed to have
/// it already.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Update {
    /// The sender's versions.
    pub versions: Versions,
    pub layout: Option<Box<Layout>>,
    pub catalog: Option<Arc<Catalog>>,
}

/// A requested layout change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRequest {
    pub change: Change,
    /// The safety checks to override.
    pub safety_override: SafetyOverride,
}

/// The safety checks that a layout change overrides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SafetyOverride {
    /// Override nothing: apply the change only if it is safe.
    Nothing,
    /// Apply the change even if it is unsafe.
    Danger,
    /// Apply the change without the agreement of a majority of the data owners, because too many nodes are permanently
    /// lost. This is allowed only for removing or replacing a member that is down. If the missing nodes turn out to be
    /// alive, they are removed as soon as they reconnect, and they hand over any data that no other node holds. Until
    /// they reconnect, writes that they acknowledge are not visible to the rest of the cluster.
    NoMajority,
}

/// The reply to a layout request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum LayoutReply {
    /// The layout, and the conditions that the ownership change in progress is waiting for, as far as this node knows.
    Show(Box<LayoutReport>),
    /// The node's progress in applying the layout.
    Report(Report),
    /// The Paxos promise.
    Prepared(Prepared),
    /// The voter accepted the proposal.
    Accepted,
    /// The voter rejected the prepare or the proposal.
    Rejected(VoteRejection),
    /// The layout that was decided for the requested change.
    Changed(Box<Layout>),
    /// The reason why the change is not possible.
    Impossible(ChangeError),
    /// The reply to [`LayoutRequest::Sync`].
    Synced { update: Update, report: Report },
    /// The Paxos promise of a voter that has adopted or accepted a catalog.
    PreparedWithCatalog {
        prepared: Prepared,
        /// The catalog that came with the accepted layout.
        accepted: Option<Arc<Catalog>>,
        /// The version of the catalog that the voter has adopted.
        adopted: u64,
    },
    /// The reply to [`LayoutRequest::CopyFor`].
    CopiedFor { is_complete: bool },
    /// The measurements of the nodes that responded.
    Capacities(Vec<NodeCapacity>),
}

/// One node's view of the layout and of the change in progress.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LayoutReport {
    pub layout: Layout,
    /// The node's own progress in applying the layout.
    pub report: Report,
    /// The conditions that the current change is waiting for. Only the node that leads the change reports them.
    pub obstacles: Vec<Obstacle>,
}

#[cfg(test)]
mod tests {
    use dynamomini_model::capacity::{DataSize, NamespaceSample, Resource, ResourceUsage};
    use dynamomini_model::types::{Namespace, Partitions};
    use dynamomini_placement::layout::{Next, Placement, Role, Stage};

    use super::*;
    use crate::golden::hex;

    #[test]
    fn encoding_is_stable() {
        let name = NodeName::new("a").unwrap();
        let namespace = Namespace::new("s").unwrap();
        let role = Role { quic: "q".to_owned(), zone: "z".parse().unwrap(), weight: 100, seat: name.clone() };
        let partitions = Partitions::new(2048).unwrap();
        let placement = |n| Placement {
            roles: [(name.clone(), role.clone())].into(),
            copies: [(namespace.clone(), n)].into(),
            partitions,
        };
        let next = Next { since: 4, placement: placement(3), stage: Stage::Copying, dead: [name.clone()].into() };
        let layout = Layout { version: 5, current: placement(2), next: Some(next) };
        let request =
            ChangeRequest { change: Change::Copies { namespace, n: 3 }, safety_override: SafetyOverride::Nothing };
        let placed = |n: &str| format!("0101610171017a640161010173{n}");
        assert_eq!(hex(&layout), format!("05{}0104{}01010161", placed("028010"), placed("038010")));
        assert_eq!(hex(&LayoutRequest::Change(request)), "050701730300");
        let request = ChangeRequest { change: Change::Split { partitions }, safety_override: SafetyOverride::Nothing };
        assert_eq!(hex(&LayoutRequest::Change(request)), "0508801000");
        assert_eq!(hex(&LayoutRequest::CopyFor { version: 5, absent: vec![NodeId(7)] }), "08050107");
        assert_eq!(hex(&LayoutReply::CopiedFor { is_complete: true }), "0901");
    }

    #[test]
    fn capacity_encoding_is_stable() {
        let size = DataSize { keys: 4, metadata_bytes: 5, value_bytes: 6 };
        let namespace = Namespace::new("s").unwrap();
        let capacity = NodeCapacity {
            node: NodeName::new("a").unwrap(),
            resources: vec![ResourceUsage { resource: Resource::Disk, used: 2, limit: 3, file_system: Some(9) }],
            samples: vec![NamespaceSample { namespace, measured: 1, partitions: Partitions::new(16).unwrap(), size }],
            stored_keys: 7,
            is_catching_up: false,
        };
        assert_eq!(hex(&capacity), "016101010203010901017301100405060700");
    }
}
