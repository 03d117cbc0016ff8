//! Decides when an ownership change can advance to its next stage.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_model::types::NodeName;
use serde::{Deserialize, Serialize};

use crate::layout::{Layout, Next, Stage};

/// A member's progress, expressed as layout versions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The version that the member uses.
    pub adopted: u64,
    /// The version that the member has enforced. To enforce a version, the member finishes all operations that it
    /// started under earlier versions, and from then on rejects requests from coordinators that use an earlier version.
    pub confirmed: u64,
    /// The layout version for which the member has finished copying data. The member then holds all data that it will
    /// own after the change. It has verified this by comparing hash trees with the previous owners.
    pub copied: u64,
}

/// The state of the members as seen by the *leader*, the node that drives an ownership change through its stages.
#[derive(Debug, Clone, Default)]
pub struct LeaderView {
    /// The latest report of each member that responded.
    pub reports: BTreeMap<NodeName, Report>,
    /// The members that the failure detector considers down. A member that does not respond but is not in this list
    /// blocks the change.
    pub failed: Vec<NodeName>,
    /// The members that are down and that gain partitions in this change. The change waits for them, so the
    /// leader leaves out those whose partitions the other next owners can serve.
    pub gaining: BTreeSet<NodeName>,
}

/// A condition that blocks an ownership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Obstacle {
    /// A member has not adopted the layout, or has not finished operations started under an earlier layout.
    #[error("{0} has not adopted the layout yet; if this persists, check `dynamomini members`")]
    Behind(NodeName),
    /// This member is down. Together, the members that appear to be down form a quorum for some partition under the old
    /// layout. If they are still running but cut off from the other members, they may have accepted writes that no
    /// other owner has.
    #[error(
        "{0} is down. For some partition, the unreachable replicas could form a quorum on their own. Those replicas \
         may still use the old layout and hold data that no other node has. Restart the node, or run `dynamomini \
         cluster remove {0}` if it is permanently lost"
    )]
    Down(NodeName),
    /// A node that becomes an owner in this change is down and cannot fetch its data.
    #[error(
        "{0} has data to fetch but is down. The change cannot finish without it, so restart it. If it is \
         permanently lost, run `dynamomini cluster remove {0}` or `dynamomini cluster replace {0} NEW`, or \
         `dynamomini cluster cancel` to abandon the change"
    )]
    OwnerDown(NodeName),
    /// An owner in the next placement has not finished fetching its data.
    #[error("{0} is copying")]
    Copying(NodeName),
    /// No majority agreed on the next stage. The string gives the reason.
    #[error("{0}; restart the nodes that are down")]
    NoMajority(String),
}

/// The leader's next action for a layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderAction {
    /// No change is in progress, and all live members use this layout.
    Settled,
    /// All live members have adopted the layout, but the listed members have not enforced it yet (see
    /// `Report::confirmed`). Ask them to enforce it.
    Enforce(Vec<NodeName>),
    /// Wait until these obstacles clear.
    Wait(Vec<Obstacle>),
    /// Propose this layout as the next version.
    Advance(Box<Layout>),
}

/// Decides the next action for `layout`.
///
/// `forms_quorum` returns whether the given members could serve requests on their own under the previous layout, that
/// is, whether they form a read or write quorum for some partition.
pub fn advance(layout: &Layout, view: &LeaderView, forms_quorum: impl Fn(&[&NodeName]) -> bool) -> LeaderAction {
    let expected: Vec<&NodeName> = layout.members().into_keys().filter(|name| !layout.is_dead(name)).collect();
    let (down, up): (Vec<&NodeName>, Vec<&NodeName>) =
        expected.into_iter().partition(|name| view.failed.contains(name));
    let report = |name: &NodeName| view.reports.get(name).copied().unwrap_or_default();
    let lagging = |reached: fn(&Report) -> u64| -> Vec<NodeName> {
        up.iter().filter(|name| reached(&report(name)) < layout.version).map(|name| (*name).clone()).collect()
    };
    let behind = lagging(|report| report.adopted);
    if !behind.is_empty() {
        return LeaderAction::Wait(behind.into_iter().map(Obstacle::Behind).collect());
    }
    let unenforced = lagging(|report| report.confirmed);
    if !unenforced.is_empty() {
        return LeaderAction::Enforce(unenforced);
    }
    let Some(next) = &layout.next else { return LeaderAction::Settled };
    // Members that appear to be down may only be cut off by a network partition. They have not enforced this layout,
    // so if they form a quorum they could still be serving requests under the old one.
    if forms_quorum(&down) {
        return LeaderAction::Wait(down.into_iter().cloned().map(Obstacle::Down).collect());
    }
    if next.stage == Stage::Copying {
        let owns = |name: &&NodeName| next.placement.roles.get(*name).is_some_and(|role| role.weight > 0);
        // A down member that has nothing to fetch does not block the change, because it already owns its partitions.
        let down_owners = down.iter().filter(|name| view.gaining.contains(**name));
        let down_owners = down_owners.map(|name| Obstacle::OwnerDown((*name).clone()));
        let is_copying = |name: &&&NodeName| report(name).copied < layout.version;
        let busy =
            up.iter().filter(|name| owns(name)).filter(is_copying).map(|name| Obstacle::Copying((*name).clone()));
        let obstacles: Vec<Obstacle> = down_owners.chain(busy).collect();
        if !obstacles.is_empty() {
            return LeaderAction::Wait(obstacles);
        }
    }
    let following = next_stage(layout, next);
    debug_assert_eq!(following.version, layout.version + 1, "each stage is decided as the next version");
    debug_assert!(
        following.next.is_some() || next.stage == Stage::Reading,
        "owners change only after they serve reads"
    );
    LeaderAction::Advance(Box::new(following))
}

fn next_stage(layout: &Layout, next: &Next) -> Layout {
    let stage = if next.stage == Stage::Spreading { Stage::Copying } else { Stage::Reading };
    layout.completed().unwrap_or_else(|| layout.followed_by(Some(Next { stage, ..next.clone() })))
}
