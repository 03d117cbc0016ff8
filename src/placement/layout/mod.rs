//! The cluster layout: the current placement of data and the ownership change in progress.
//!
//! A [`Layout`] is a versioned value. Version n+1 is derived from version n either by a requested [`Change`], or by
//! `advance` once the current stage is complete. The *voters* of version n are its current members, except for those
//! that were declared dead. A majority of them must agree on version n+1 ([`Vote`]), so layouts form a single sequence
//! even if changes are requested concurrently.
//!
//! A change passes through three stages, each with its own version ([`Stage`]). Coordinators that use adjacent versions
//! are always compatible with each other.
//!
//! 1. *Spreading*: writes need a quorum of both the current and the next owners. Reads use the current owners.
//! 2. *Copying* starts once all coordinators write to both sets of owners. The next owners fetch missing data.
//! 3. *Reading* starts once every next owner has synchronized its hash trees with the current owners. Reads use the
//!    next owners.
//!
//! Once no coordinator reads from the old owners, the next placement becomes current and the old owners stop receiving
//! writes.
//!
//! A split, which doubles the number of partitions, takes effect as soon as the change begins ([`Layout::partitions`]).
//! In the current placement, both halves of a split partition keep the owners of the original partition. The current
//! and the next placement therefore always have the same partitions, and their owner lists can be compared directly.
//!
//! The use of two quorums follows joint consensus (Raft, §6). The closest existing design is Garage's cluster layout.
//!
//! A change of the [catalog](crate::catalog) also increments the layout version, but does not change the
//! stage.
//!
//! This module is pure. Callers pass in everything that depends on rings or liveness.

mod advance;
mod change;
mod differences;
mod placement;
mod vote;

use std::collections::{BTreeMap, BTreeSet};

pub use advance::{LeaderAction, LeaderView, Obstacle, Report, advance};
pub use change::{Change, ChangeError};
use dynamomini_common::limits;
use dynamomini_model::types::{Copies, Namespace, NodeId, NodeName, Partitions, Site};
pub use placement::{Placement, Role, Roles};
use serde::{Deserialize, Serialize};
pub use vote::{Ballot, Prepared, Vote, VoteRejection};

/// The number of versions in an *era*, which is a block of consecutive layout versions. When a node forces a layout
/// without the agreement of a majority, the version jumps into the next era ([`Layout::imposed_by`]). An era is so
/// large that normal changes, which increase the version by one, never reach the next era.
const ERA_VERSIONS: u64 = 1_000_000;
/// The number of versions that are reserved for each node within an era. If two nodes on different sides of a network
/// partition both force a layout, each takes a version from its own range. The two versions therefore differ, and all
/// nodes eventually adopt the higher version.
const VERSIONS_PER_NODE: u64 = 1_000;

/// The stage of an ownership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// Writes go to both the current and the next owners, but some coordinators may still use the previous layout.
    Spreading,
    /// All coordinators write to both sets of owners, and the next owners fetch missing data.
    Copying,
    /// Reads go to the next owners. Writes still go to both sets of owners.
    Reading,
}

impl Stage {
    /// All stages, in order.
    pub const ALL: [Self; 3] = [Self::Spreading, Self::Copying, Self::Reading];

    /// Returns the lowercase name of the stage.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Spreading => "spreading",
            Self::Copying => "copying",
            Self::Reading => "reading",
        }
    }

    /// Describes the stage for operators.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Spreading => "informing all nodes",
            Self::Copying => "copying",
            Self::Reading => "switching to the new owners",
        }
    }
}

/// An ownership change in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Next {
    /// The version in which the change began. Changes that are merged into it later do not alter this version.
    pub since: u64,
    /// The target placement.
    pub placement: Placement,
    /// The current stage.
    pub stage: Stage,
    /// The members that were declared permanently lost. They do not vote, and the change does not wait for them.
    pub dead: BTreeSet<NodeName>,
}

/// The current and future ownership of data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The version, which increases with every new layout. Version 0 is the cluster's initial layout.
    pub version: u64,
    /// The placement of the current owners.
    pub current: Placement,
    /// The change in progress, if any.
    pub next: Option<Next>,
}

impl Layout {
    /// Returns the initial layout of a cluster.
    pub fn founding(placement: Placement) -> Self {
        Self { version: 0, current: placement, next: None }
    }

    /// Returns whether reads use the next placement.
    pub fn reads_next(&self) -> bool {
        self.stage() == Some(Stage::Reading)
    }

    /// Returns the placement that reads use.
    pub fn read_placement(&self) -> &Placement {
        if self.reads_next() { self.last_placement() } else { &self.current }
    }

    /// During an ownership change, returns the placement that reads do not use. Writes must reach the owners in both
    /// placements. Returns `None` if no change is in progress.
    pub fn other_placement(&self) -> Option<&Placement> {
        self.next.as_ref().map(|next| if self.reads_next() { &self.current } else { &next.placement })
    }

    /// Returns the target placement, or the current placement if no change is in progress.
    pub fn last_placement(&self) -> &Placement {
        self.next.as_ref().map_or(&self.current, |next| &next.placement)
    }

    /// Returns the current placement, and the next one during a change.
    pub(crate) fn placements_mut(&mut self) -> impl Iterator<Item = &mut Placement> {
        std::iter::once(&mut self.current).chain(self.next.as_mut().map(|next| &mut next.placement))
    }

    /// Returns the larger partition count of the two placements.
    pub fn partitions(&self) -> Partitions {
        self.current.partitions.max(self.last_placement().partitions)
    }

    /// Returns the current and next replica counts of a namespace, ignoring the counts for single sites. `configured`
    /// applies if a placement does not list the namespace.
    pub fn copies(&self, namespace: &Namespace, configured: u8) -> Copies {
        let factor_in = |placement: &Placement| placement.copies.get(namespace).copied().unwrap_or(configured);
        Copies { now: factor_in(&self.current), next: factor_in(self.last_placement()) }
    }

    /// Returns all members that have a role in the current or the next placement.
    pub fn members(&self) -> BTreeMap<&NodeName, &Role> {
        let next = self.next.iter().flat_map(|next| &next.placement.roles);
        next.chain(&self.current.roles).collect()
    }

    /// Returns the members that vote on the next version: those in the current placement that are not declared dead.
    pub fn voters(&self) -> impl Iterator<Item = &NodeName> {
        self.current.roles.keys().filter(|name| !self.is_dead(name))
    }

    /// Returns whether a member was declared dead.
    pub fn is_dead(&self, name: &NodeName) -> bool {
        self.next.as_ref().is_some_and(|next| next.dead.contains(name))
    }

    /// Returns the members that were declared dead.
    pub fn dead(&self) -> impl Iterator<Item = &NodeName> {
        self.next.iter().flat_map(|next| &next.dead)
    }

    /// Returns the stage of the change in progress.
    pub fn stage(&self) -> Option<Stage> {
        self.next.as_ref().map(|next| next.stage)
    }

    /// Checks whether the change in progress makes a namespace atomic.
    #[doc(hidden)]
    pub fn is_converting(&self, namespace: &Namespace) -> bool {
        self.last_placement().is_atomic(namespace) && !self.current.is_atomic(namespace)
    }

    /// Returns the next version, in which a namespace stays ordinary. The rest of the change in progress starts over.
    /// Returns `None` unless that change converts the namespace and can still be cancelled.
    #[doc(hidden)]
    pub fn without_conversion(&self, namespace: &Namespace) -> Option<Self> {
        let mut next = self.next.clone().filter(|_| self.is_converting(namespace) && !self.reads_next())?;
        next.placement.copies.remove(&namespace.in_site(&Site::anchor()));
        next.stage = Stage::Spreading;
        Some(self.followed_by((next.placement != self.current).then_some(next)))
    }

    /// Validates a layout from an external source: each placement must have members and respect all limits.
    pub fn is_sound(&self) -> bool {
        let next_is_sound = |next: &Next| next.placement.is_sound() && next.dead.len() <= limits::MEMBERS_MAX;
        self.current.is_sound() && self.next.as_ref().is_none_or(next_is_sound)
    }

    /// Returns the layout that results from completing the change, or `None` unless it is in the `Reading` stage.
    pub fn completed(&self) -> Option<Self> {
        let next = self.next.as_ref().filter(|next| next.stage == Stage::Reading)?;
        Some(Self { version: self.version + 1, current: next.placement.clone(), next: None })
    }

    /// Gives this layout a new version so that `node` can impose it without a vote. This is for use after a majority of
    /// the voters is permanently lost.
    ///
    /// The new version is in the next era (see `ERA_VERSIONS`), far above the current version. This matters if the lost
    /// voters are in fact only cut off by a network partition. Any version that they agree on among themselves is
    /// lower, so they adopt this layout when they reconnect. The offset within the era is derived from the node ID, on
    /// the assumption that different nodes get different offsets.
    #[must_use]
    pub fn imposed_by(mut self, node: NodeId) -> Self {
        let version = (self.version / ERA_VERSIONS + 1) * ERA_VERSIONS
            + node.0 % (ERA_VERSIONS / VERSIONS_PER_NODE) * VERSIONS_PER_NODE;
        if let Some(next) = self.next.as_mut().filter(|next| next.since == self.version) {
            next.since = version;
        }
        self.version = version;
        self
    }

    /// Checks whether the version is one that [`Self::imposed_by`] assigns.
    pub fn is_imposed(&self) -> bool {
        self.version >= ERA_VERSIONS && self.version.is_multiple_of(VERSIONS_PER_NODE)
    }

    /// Returns the next version, with `next` as its change in progress.
    fn followed_by(&self, next: Option<Next>) -> Self {
        Self { version: self.version + 1, current: self.current.clone(), next }
    }
}

#[cfg(test)]
mod tests;
