//! Decides which sets of a key's owners satisfy a consistency level.
//!
//! A preference list groups its owners by site, and each site has the same positions in every list of a ring. A quorum
//! is therefore a number of owners, plus a majority of the positions of certain sites.

use dynamomini_model::types::{Consistency, Invalid, NodeId, Site};
use serde::{Deserialize, Serialize};

use crate::limits;
use crate::ring::Ring;

/// A set of positions in a preference list, with one bit per position.
type Positions = u16;

const _: () = assert!(limits::REPLICAS_MAX <= Positions::BITS as usize);

/// The sites in which a request needs a majority of the owners. Each variant implies the earlier ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SiteMajorities {
    /// Owners count regardless of their site.
    #[default]
    None,
    /// One site.
    Of(Site),
    /// Every site that holds copies.
    Each,
}

impl SiteMajorities {
    /// Returns the requirement of a level at a coordinator in `site`.
    pub fn of_level(level: Consistency, site: Option<&Site>) -> Self {
        match (level, site) {
            (Consistency::LOCAL_QUORUM, Some(site)) => Self::Of(site.clone()),
            (Consistency::EACH_QUORUM, _) => Self::Each,
            _ => Self::None,
        }
    }
}

/// A requirement on the owners that take part in a request. It applies to the preference lists of one ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quorum {
    /// The number of owners required, in any sites.
    count: u8,
    /// For each site of the ring, its positions if a majority of them is required, and otherwise no positions.
    sites: [Positions; limits::SITES_MAX],
}

impl Quorum {
    /// Returns the quorum of any `count` owners.
    pub const fn any(count: u8) -> Self {
        Self { count, sites: [0; limits::SITES_MAX] }
    }

    /// Returns the quorum of a level at a coordinator in `site`. A per-site level means a majority of all owners if the
    /// ring is confined to one site. So does `local-quorum` in a site without copies.
    ///
    /// # Errors
    /// Fails if an explicit count is zero or exceeds the ring's replica count.
    pub fn of_level(ring: &Ring, level: Consistency, site: Option<&Site>) -> Result<Self, Invalid> {
        let per_site = Self::of_sites(ring, &SiteMajorities::of_level(level, site));
        if per_site.is_per_site() { Ok(per_site) } else { level.needed(ring.replicas()).map(Self::any) }
    }

    /// Returns the quorum that consists of the majorities of certain sites. It is empty if the ring is confined to one
    /// site.
    pub fn of_sites(ring: &Ring, majorities: &SiteMajorities) -> Self {
        let mut quorum = Self::any(0);
        if !ring.spans_sites() {
            return quorum;
        }
        for (positions, span) in quorum.sites.iter_mut().zip(ring.sites()) {
            let is_required = match majorities {
                SiteMajorities::None => false,
                SiteMajorities::Of(site) => *site == span.site,
                SiteMajorities::Each => true,
            };
            if is_required {
                *positions = span.positions.clone().map(|position| 1 << position).sum();
            }
        }
        quorum
    }

    /// Returns the quorum of a level at the coordinators of each site that holds copies.
    pub fn in_every_site(ring: &Ring, level: Consistency) -> impl Iterator<Item = Self> {
        let level = level.within(ring.replicas());
        ring.sites().iter().filter_map(move |span| Self::of_level(ring, level, Some(&span.site)).ok())
    }

    /// Returns the quorum that requires both `self` and `other`.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        let sites = std::array::from_fn(|index| self.sites[index] | other.sites[index]);
        Self { count: self.count.max(other.count), sites }
    }

    /// Returns the number of owners that are required regardless of their sites.
    pub fn count(self) -> u8 {
        self.count
    }

    /// Returns the smallest number of owners that can meet the quorum.
    pub fn size(self) -> u8 {
        self.count.max(self.required_sites().map(majority).sum())
    }

    /// Returns whether the sites of the owners matter.
    pub fn is_per_site(self) -> bool {
        self.sites != [0; limits::SITES_MAX]
    }

    /// Returns whether the majority of one particular site is both necessary and sufficient.
    pub fn is_local(self) -> bool {
        self.local_site().is_some()
    }

    /// Returns whether the majorities of several sites are required.
    pub fn needs_several_sites(self) -> bool {
        self.required_sites().nth(1).is_some()
    }

    /// Returns one local quorum for each site whose majority is required.
    pub fn by_site(self) -> impl Iterator<Item = Self> {
        (0..limits::SITES_MAX).filter(move |site| self.sites[*site] != 0).map(move |site| {
            let mut local = Self::any(0);
            local.sites[site] = self.sites[site];
            local
        })
    }

    /// Returns the owners that can contribute to the quorum.
    pub fn eligible(self, owners: &[NodeId]) -> &[NodeId] {
        self.local_site().map_or(owners, |positions| at(owners, positions))
    }

    /// Returns each requirement as a number and the owners that count towards it. A number never exceeds the number of
    /// those owners.
    pub fn requirements(self, owners: &[NodeId]) -> impl Iterator<Item = (usize, &[NodeId])> {
        let sites = self.required_sites().map(move |positions| (majority(positions), at(owners, positions)));
        let all = [(self.count, owners)].into_iter().chain(sites);
        all.map(|(needed, owners)| (usize::from(needed).min(owners.len()), owners))
    }

    /// Returns whether the owners for which `counts` returns true meet the quorum.
    pub fn is_met(self, owners: &[NodeId], counts: impl Fn(&NodeId) -> bool) -> bool {
        let is_met = |(needed, owners): (usize, &[NodeId])| {
            owners.iter().filter(|owner| counts(owner)).take(needed).count() == needed
        };
        self.requirements(owners).all(is_met)
    }

    /// Returns whether adding `owner` to `counted` brings those owners closer to the quorum.
    pub fn is_advanced_by(self, owner: NodeId, owners: &[NodeId], counted: &[NodeId]) -> bool {
        self.requirements(owners).any(|(needed, owners)| {
            owners.contains(&owner) && owners.iter().filter(|owner| counted.contains(owner)).count() < needed
        })
    }

    fn required_sites(self) -> impl Iterator<Item = Positions> {
        // Most quorums name no site, which takes one comparison to find out.
        let candidates = if self.is_per_site() { limits::SITES_MAX } else { 0 };
        self.sites.into_iter().take(candidates).filter(|positions| *positions != 0)
    }

    fn local_site(self) -> Option<Positions> {
        let positions = self.required_sites().next()?;
        (!self.needs_several_sites() && self.count <= majority(positions)).then_some(positions)
    }
}

fn majority(positions: Positions) -> u8 {
    u8::try_from(positions.count_ones() / 2 + 1).unwrap_or(u8::MAX)
}

/// Returns the owners at some adjacent positions.
fn at(owners: &[NodeId], positions: Positions) -> &[NodeId] {
    let start = positions.trailing_zeros() as usize;
    owners.get(start..start + positions.count_ones() as usize).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use dynamomini_model::hash::ClusterHash;
    use dynamomini_model::types::Partitions;

    use super::*;
    use crate::ring::{PartitionCounts, RingMember};

    /// Returns a ring with three copies in each site, given the number of nodes in each.
    fn ring(sites: &[(&str, u64)]) -> Ring {
        let zones = sites.iter().flat_map(|(site, nodes)| (0..*nodes).map(move |_| format!("{site}/z")));
        let members = zones.zip((0..).map(NodeId));
        let members = members.map(|(zone, id)| RingMember { id, seat: id, zone: zone.parse().unwrap(), weight: 1 });
        let counts = PartitionCounts::new(Partitions::new(64).unwrap());
        Ring::new(ClusterHash::new(&"c".parse().unwrap()), counts, 3, members).unwrap()
    }

    fn quorum(ring: &Ring, level: &str, site: &str) -> Quorum {
        Quorum::of_level(ring, level.parse().unwrap(), Some(&site.parse().unwrap())).unwrap()
    }

    #[test]
    fn levels_match_their_definitions() {
        let ring = ring(&[("a", 3), ("b", 2), ("c", 4)]);
        let owners = ring.preference_list(ring.partitions().nth(5));
        assert_eq!(owners.len(), 8);
        for subset in 0..1_u32 << owners.len() {
            let counts =
                |node: &NodeId| owners.iter().position(|owner| owner == node).is_some_and(|at| subset >> at & 1 == 1);
            let among = |ids: std::ops::Range<u64>| ids.map(NodeId).filter(counts).count();
            let (a, b, c) = (among(0..3), among(3..5), among(5..9));
            let is_met = |level, site| quorum(&ring, level, site).is_met(owners, counts);
            assert_eq!(is_met("local-quorum", "a"), a >= 2);
            assert_eq!(is_met("local-quorum", "b"), b == 2);
            assert_eq!(is_met("each-quorum", "a"), a >= 2 && b == 2 && c >= 2);
            assert_eq!(is_met("quorum", "a"), a + b + c >= 5);
            assert_eq!(is_met("local-quorum", "elsewhere"), a + b + c >= 5);
        }
    }

    #[test]
    fn per_site_levels_are_plain_in_one_site() {
        let ring = ring(&[("a", 5)]);
        assert_eq!([quorum(&ring, "local-quorum", "a"), quorum(&ring, "each-quorum", "a")], [Quorum::any(2); 2]);
    }

    #[test]
    fn only_one_site_majority_is_local() {
        let ring = ring(&[("a", 3), ("b", 3)]);
        let (local, owners) = (quorum(&ring, "local-quorum", "b"), ring.preference_list(ring.partitions().nth(0)));
        assert_eq!(local.and(Quorum::any(1)).eligible(owners), &owners[3..]);
        assert!(!local.and(Quorum::any(4)).is_local());
        assert_eq!(quorum(&ring, "each-quorum", "b").by_site().last(), Some(local));
    }
}
