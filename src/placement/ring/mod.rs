//! Placement: assigns each partition an ordered list of owners.
//!
//! The hash space is divided into Q equal partitions ([`Partitions`]). A [`Ring`] gives each partition a preference
//! list of distinct owners. The ring is a pure function of the cluster's hash key, Q, the replica count and the *set*
//! of members. Nodes that know the same members therefore compute the same ring without coordination, regardless of the
//! order in which the members joined.
//!
//! The ring is computed in four steps:
//!
//! 1. `share` computes each node's ideal number of partitions from the weights and zone constraints. A node's capacity
//!    is that number plus a margin of up to 5% or one partition, whichever is more.
//! 2. `score` scores every (partition, node) pair, as in weighted rendezvous hashing.
//! 3. `place` matches partitions to nodes by deferred acceptance (the Gale-Shapley algorithm): partitions propose to
//!    nodes in score order, and a full node keeps its best-scoring partitions. The result is independent of the order
//!    of proposals, and a join or leave moves little more data than necessary.
//! 4. `order` sorts each list so that every node is the first owner of its fair share of the partitions.
//!
//! # Guarantees
//!
//! - Each list has `min(replicas, members with nonzero weight)` entries. Replicas are distributed over zones as evenly
//!   as the zone sizes allow, so they are in distinct zones whenever there are enough zones.
//! - No node exceeds its ideal load by more than 5% or one partition, whichever is more.
//! - On average, a join or leave moves at most 1.3 times the minimum amount of data, provided that Q is at least
//!   `4 * nodes^1.5` ([`Partitions::suits_nodes`]). With three replicas, 1024 partitions suffice for 40 nodes, 2048 for
//!   64 nodes, 4096 for 101 nodes, 8192 for 161 nodes and 16384 for 256 nodes. The factor rises from 1.3 to 1.4 if
//!   there are slightly more zones than replicas.
//! - With fewer partitions, the nodes have less spare capacity, and more data moves. At Q = 1024, the movement is about
//!   2 times the minimum for 100 nodes and 1.5 to 5 times for 200 nodes. A node's ideal number of partitions is
//!   fractional, and the most data moves when a join or leave changes its integer part. The ring depends only on the
//!   current members, so it cannot remember which nodes were above their ideal load before. It therefore keeps the load
//!   balanced at the cost of extra movement. With more partitions, the load is balanced and little data moves.
//! - Each replica count has an independent ring. The list for three replicas need not be a prefix of the list for five.
//!   To guarantee a prefix, a node would need a separate capacity for each list position, and would have less capacity
//!   to spare.
//!
//! A ring with no members, or with only members of weight 0, is valid and has empty lists.
//!
//! # Sites
//!
//! Each site is placed on its own, as if it were a cluster, and a preference list is the concatenation of the sites'
//! lists in the order of the site names. The guarantees above hold within each site. A change in one site therefore
//! moves no data in the others.
//!
//! # Splitting partitions
//!
//! Q can be doubled ([`PartitionCounts`]), which splits every partition in two. The resulting ring gives the same
//! guarantees as the ring of a cluster that was created with 2Q partitions. About half of the data moves to new owners,
//! because leaving all data in place would preserve the old imbalance. Until the owners are recomputed for the new
//! count, both halves of a partition keep the owners of the original partition ([`Ring::cut_into`]).
//!
//! This module is deliberately independent of liveness, data transfer and member discovery.
//!
//! # References
//!
//! - Thaler and Ravishankar, *Using Name-Based Mappings to Increase Hit Rates*, 1998
//! - Gale and Shapley, *College Admissions and the Stability of Marriage*, 1962

mod balance;
mod order;
mod place;
mod score;
mod share;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

pub use balance::{Balance, Moves, NodeLoad};
use dynamomini_common::limits;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{NodeId, PartitionId, Partitions, Site, Zone};

use crate::site_copies::SiteCopies;

/// The properties of a member that affect placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingMember {
    pub id: NodeId,
    /// The member's *seat*, which is the identity that placement uses: the member's own ID, or the ID of the node that
    /// it replaced. A node that takes over a seat gets exactly the partitions of the previous holder, and the rest of
    /// the ring is unchanged.
    pub seat: NodeId,
    /// The member's failure zone.
    pub zone: Zone,
    /// The member's relative capacity, up to [`limits::WEIGHT_MAX`]. A member of weight 0 owns nothing.
    pub weight: u32,
}

/// An error from building a ring. A failed operation never modifies an existing ring.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RingError {
    /// Two members have the same identifier.
    #[error("node {0} is listed twice; give each node a unique name")]
    DuplicateNode(NodeId),
    /// Two members have the same seat.
    #[error("nodes {0} and {1} have the same position in the ring")]
    DuplicateSeat(NodeId, NodeId),
    /// The node to remove is not in the ring.
    #[error("node {0} is not a member of the ring: check its name")]
    NotAMember(NodeId),
    /// A weight is above the limit.
    #[error("node {node} has weight {weight}: choose 0 to {}", limits::WEIGHT_MAX)]
    Weight {
        node: NodeId,
        /// The rejected weight.
        weight: u32,
    },
    /// The number of members is above the limit.
    #[error("there are too many members: a cluster has at most {}", limits::MEMBERS_MAX)]
    TooManyMembers,
    /// The replica count is 0 or above the limit.
    #[error("invalid replication factor {given}: choose 1 to {}", limits::REPLICAS_MAX)]
    Replicas {
        /// The rejected replica count.
        given: u8,
    },
}

/// The initial partition count of the cluster, and the count that placement currently uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionCounts {
    /// The count when the cluster was created.
    pub founded: Partitions,
    /// The count that placement uses. It is at least `founded`.
    pub placed: Partitions,
}

impl PartitionCounts {
    /// Returns the counts of a cluster whose partitions have never been split.
    pub fn new(partitions: Partitions) -> Self {
        Self { founded: partitions, placed: partitions }
    }
}

/// The part of every preference list that belongs to one site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteSpan {
    /// The site.
    pub site: Site,
    /// The positions of the site's owners. The range is never empty.
    pub positions: Range<usize>,
}

/// The owners of every partition for one set of members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ring {
    hash: ClusterHash,
    counts: PartitionCounts,
    /// The partition count. It exceeds `counts.placed` if partitions were split but still have their parents' owners.
    partitions: Partitions,
    copies: SiteCopies,
    replicas: u8,
    sites: Vec<SiteSpan>,
    members: Vec<RingMember>,
    /// Length of every preference list.
    width: usize,
    /// All preference lists, concatenated in partition order.
    owners: Vec<NodeId>,
}

impl Ring {
    /// Computes the ring for a set of members, given in any order, with `replicas` copies in each site.
    ///
    /// # Errors
    /// Fails if a node or seat occurs twice, a weight or the number of members is above its limit, or `replicas` is not
    /// between 1 and [`limits::REPLICAS_MAX`]. Having fewer nodes or zones than replicas is not an error; see the
    /// module documentation.
    pub fn new(
        hash: ClusterHash,
        counts: PartitionCounts,
        replicas: u8,
        members: impl IntoIterator<Item = RingMember>,
    ) -> Result<Self, RingError> {
        Self::with_site_copies(hash, counts, SiteCopies::uniform(replicas), members)
    }

    /// Like [`Ring::new`], with a replica count for each site.
    pub(crate) fn with_site_copies(
        hash: ClusterHash,
        counts: PartitionCounts,
        copies: SiteCopies,
        members: impl IntoIterator<Item = RingMember>,
    ) -> Result<Self, RingError> {
        // Taking one member more than the limit is enough to detect an excess.
        let mut members: Vec<RingMember> = members.into_iter().take(limits::MEMBERS_MAX + 1).collect();
        members.sort_by_key(|member| member.seat);
        check(copies.default, &members)?;

        let by_site = weighted_by_site(&members);
        let nodes = by_site.iter().map(|(site, members)| (site.clone(), members.len())).collect();
        let mut lists: Vec<Vec<NodeId>> = counts.placed.iter().map(|_| Vec::new()).collect();
        let (mut sites, mut width) = (Vec::new(), 0);
        for (site, site_width) in copies.placed(&nodes) {
            let weighted = &by_site[&site];
            let shares = share::Shares::new(&hash, counts.placed, site_width, weighted);
            let sets = place::place(&hash, counts, weighted, &shares);
            for (list, owners) in lists.iter_mut().zip(order::order(&hash, counts, weighted, &shares, sets)) {
                list.extend(owners.into_iter().map(|node| weighted[node].id));
            }
            sites.push(SiteSpan { site, positions: width..width + site_width });
            width += site_width;
        }

        if let Some(anchor) = copies.anchor() {
            let owners = lists[usize::from(anchor) % lists.len()].clone();
            lists.fill(owners);
        }

        // Only the copies that exist are counted, so that a small cluster or site has a majority. A join that adds a copy
        // raises the majority through the joint quorums of its ownership change.
        let replicas = if width == 0 { copies.default } else { u8::try_from(width).unwrap_or(u8::MAX) };
        let owners = lists.concat();
        Ok(Self { hash, counts, partitions: counts.placed, copies, replicas, sites, members, width, owners })
    }

    /// Checks whether this ring was computed from these arguments, ignoring later calls to `cut_into`.
    pub(crate) fn was_built_from(
        &self,
        hash: &ClusterHash,
        counts: PartitionCounts,
        copies: &SiteCopies,
        members: &[RingMember],
    ) -> bool {
        let has = |member: &RingMember| {
            let found = self.members.binary_search_by_key(&member.seat, |own| own.seat);
            found.is_ok_and(|index| self.members[index] == *member)
        };
        (self.hash, self.counts, &self.copies) == (*hash, counts, copies)
            && self.members.len() == members.len()
            && members.iter().all(has)
    }

    /// Splits the ring into `partitions` partitions, each of which keeps the owners of its parent.
    #[must_use]
    pub fn cut_into(mut self, partitions: Partitions) -> Self {
        let owners = partitions.iter().flat_map(|partition| self.preference_list(partition).to_vec()).collect();
        self.partitions = partitions;
        self.owners = owners;
        self
    }

    /// Returns a ring with `member` added.
    ///
    /// # Errors
    /// Fails like [`Ring::new`], and with [`RingError::DuplicateNode`] if the node is already a member.
    pub fn add(&self, member: RingMember) -> Result<Self, RingError> {
        let members = self.members.iter().cloned().chain([member]);
        self.with_members(members)
    }

    /// Returns a ring with `node` removed. Removing the last member yields an empty ring.
    ///
    /// # Errors
    /// Returns [`RingError::NotAMember`] if the node is not a member.
    pub fn remove(&self, node: NodeId) -> Result<Self, RingError> {
        if self.members.iter().all(|member| member.id != node) {
            return Err(RingError::NotAMember(node));
        }
        let members = self.members.iter().filter(|member| member.id != node).cloned();
        self.with_members(members)
    }

    fn with_members(&self, members: impl IntoIterator<Item = RingMember>) -> Result<Self, RingError> {
        Ok(Self::with_site_copies(self.hash, self.counts, self.copies.clone(), members)?.cut_into(self.partitions))
    }

    /// Returns the partition count.
    pub fn partitions(&self) -> Partitions {
        self.partitions
    }

    /// Returns the sites that hold copies, in the order in which their owners appear in a preference list.
    pub fn sites(&self) -> &[SiteSpan] {
        &self.sites
    }

    /// Returns whether more than one site holds copies.
    pub fn spans_sites(&self) -> bool {
        self.sites.len() > 1
    }

    /// Returns whether a site holds copies.
    pub fn has_copies_in(&self, site: &Site) -> bool {
        self.sites.iter().any(|span| span.site == *site)
    }

    /// Returns the number of copies that exist, summed over all sites. A site has at most one copy on each member with
    /// a nonzero weight.
    pub fn replicas(&self) -> u8 {
        self.replicas
    }

    /// Returns the number of copies that a ring in a single site has once there are enough members. With several sites,
    /// this equals [`Self::replicas`], because a small site may be meant only to break ties.
    #[doc(hidden)]
    pub fn target_replicas(&self) -> u8 {
        match &self.sites[..] {
            [only] => self.copies.of(&only.site),
            _ => self.replicas,
        }
    }

    /// Returns all members, ordered by seat.
    pub fn members(&self) -> &[RingMember] {
        &self.members
    }

    /// Returns the distinct owners of a partition, starting with the preferred coordinator.
    ///
    /// `partition` may be the ID of a partition from before or after a split. If its range lies within one of this
    /// ring's partitions, the owners of that partition are returned. If its range spans several of this ring's
    /// partitions, the list is empty. The list is also empty if no member has a nonzero weight.
    pub fn preference_list(&self, partition: PartitionId) -> &[NodeId] {
        let containing = self.partitions.containing(partition);
        let Some(index) = containing.and_then(|partition| self.partitions.index_of(partition)) else { return &[] };
        let start = index.saturating_mul(self.width);
        self.owners.get(start..start.saturating_add(self.width)).unwrap_or(&[])
    }

    /// Returns the fallback nodes for a partition in order of preference: all members with a nonzero weight that do not
    /// own it, except those in sites without copies.
    ///
    /// Members in zones that have no owner of the partition come first, followed by the remaining members. Within each
    /// group, the order is pseudorandom per partition and respects weights, so that all members share the load of a
    /// node that is down.
    pub fn fallback_nodes(&self, partition: PartitionId) -> Vec<NodeId> {
        let owners = self.preference_list(partition);
        let Some(placed) = self.counts.placed.containing(partition) else { return Vec::new() };
        let zones: Vec<&Zone> = self.members.iter().filter(|m| owners.contains(&m.id)).map(|m| &m.zone).collect();

        let mut others: Vec<(bool, u64, NodeId, NodeId)> = self
            .members
            .iter()
            .filter(|m| m.weight > 0 && !owners.contains(&m.id) && self.has_copies_in(&m.zone.site()))
            .map(|m| (zones.contains(&&m.zone), score::fallback_score(&self.hash, placed, m), m.seat, m.id))
            .collect();
        others.sort_unstable();
        others.into_iter().map(|(.., id)| id).collect()
    }

    /// Returns the partitions that `node` owns, in ascending order.
    pub fn owned(&self, node: NodeId) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().filter(move |&partition| self.preference_list(partition).contains(&node))
    }

    /// Measures how evenly the partitions are distributed.
    pub fn balance(&self) -> Balance {
        Balance::of(self)
    }

    /// Computes the data movement from this ring to `next`.
    pub fn moves_to(&self, next: &Self) -> Moves {
        Moves::between(self, next)
    }
}

/// Groups the members with a nonzero weight by site, and keeps their order.
fn weighted_by_site(members: &[RingMember]) -> BTreeMap<Site, Vec<&RingMember>> {
    let mut by_site: BTreeMap<Site, Vec<&RingMember>> = BTreeMap::new();
    for member in members.iter().filter(|member| member.weight > 0) {
        by_site.entry(member.zone.site()).or_default().push(member);
    }
    by_site
}

/// Validates the arguments of a ring. `members` must be sorted by seat.
fn check(replicas: u8, members: &[RingMember]) -> Result<(), RingError> {
    if replicas == 0 || usize::from(replicas) > limits::REPLICAS_MAX {
        return Err(RingError::Replicas { given: replicas });
    }
    if members.len() > limits::MEMBERS_MAX {
        return Err(RingError::TooManyMembers);
    }
    if let Some(member) = members.iter().find(|member| member.weight > limits::WEIGHT_MAX) {
        return Err(RingError::Weight { node: member.id, weight: member.weight });
    }

    let mut nodes = BTreeSet::new();
    if let Some(duplicate) = members.iter().find(|member| !nodes.insert(member.id)) {
        return Err(RingError::DuplicateNode(duplicate.id));
    }
    match members.windows(2).find(|pair| pair[0].seat == pair[1].seat) {
        Some(pair) => Err(RingError::DuplicateSeat(pair[0].id, pair[1].id)),
        None => Ok(()),
    }
}
