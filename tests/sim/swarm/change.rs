//! The ownership change of a run.

use dynamomini::types::{Namespace, Partitions};
use dynamomini_placement::layout::{Change, Layout};
use rand::seq::IndexedRandom;

use crate::cluster::{Cluster, address, node};
use crate::swarm::plan::{Feature, Plan};

/// The node that a change removes. No client is pinned to it.
pub(super) const LEAVING_NODE: usize = 3;
const NEW_WEIGHT: u32 = 20;
const NEW_PARTITIONS: u32 = 128;
const NEW_COPIES: u8 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnershipChange {
    Join,
    /// A join is cancelled, unless it is too far advanced.
    CancelJoin,
    Leave,
    /// A node is lost permanently, and the others restore its replicas.
    Remove,
    /// A node is lost permanently, and a new node takes its place.
    Replace,
    Reweigh,
    Split,
    AddCopies,
}

impl OwnershipChange {
    pub(super) fn of(plan: &Plan) -> Option<Self> {
        if plan.has(Feature::TooFewNodes) {
            return Some(Self::Remove);
        }
        let mut choices = vec![Self::Join, Self::Join, Self::CancelJoin, Self::Reweigh, Self::Split];
        if plan.nodes() >= 5 {
            choices.extend([Self::Leave, Self::Leave, Self::Remove]);
        }
        // A replacement must be in the site of the lost node, and no site is large enough for more copies.
        if plan.nodes() >= 5 && !plan.has(Feature::Sites) {
            choices.extend([Self::Replace, Self::AddCopies]);
        }
        choices.choose(&mut plan.rng("ownership change")).copied().filter(|_| plan.has(Feature::OwnershipChange))
    }

    pub(super) fn adds_node(self) -> bool {
        matches!(self, Self::Join | Self::CancelJoin | Self::Replace)
    }

    pub(super) fn loses_node(self) -> bool {
        matches!(self, Self::Remove | Self::Replace)
    }

    /// Checks whether a layout shows that the change is in progress or has finished.
    pub(super) fn has_begun(self, layout: &Layout, founders: usize) -> bool {
        let placement = &layout.current;
        layout.next.is_some()
            || match self {
                Self::Join | Self::CancelJoin => placement.has(&node(founders + 1)),
                Self::Leave | Self::Remove | Self::Replace => !placement.has(&node(LEAVING_NODE)),
                Self::Reweigh => placement.roles[&node(LEAVING_NODE)].weight == NEW_WEIGHT,
                Self::Split => placement.partitions.count() == NEW_PARTITIONS,
                Self::AddCopies => placement.copies.get(&Namespace::default()) == Some(&NEW_COPIES),
            }
    }

    /// Returns the change that an administrator requests.
    pub(super) fn request(self, cluster: &Cluster) -> Change {
        let (name, added) = (node(LEAVING_NODE), cluster.setup().nodes + 1);
        match self {
            Self::Join | Self::CancelJoin => cluster.join(added),
            Self::Remove => Change::Remove { name },
            Self::Replace => Change::Replace { old: name, new: node(added), quic: address(added).to_string() },
            Self::Leave => Change::Leave { name },
            Self::Reweigh => Change::Weight { name, weight: NEW_WEIGHT },
            Self::Split => Change::Split { partitions: Partitions::new(NEW_PARTITIONS).unwrap() },
            Self::AddCopies => Change::Copies { namespace: Namespace::default(), n: NEW_COPIES },
        }
    }
}
