//! The inputs to data placement. A layout holds one placement for the current owners and one for the next owners.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_model::types::{Namespace, NodeName, Partitions, Site, Zone, site_qualified};
use serde::{Deserialize, Serialize};

use crate::limits;
use crate::site_copies::SiteCopies;

/// A member's entry in a placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// The host and port of the member's QUIC listener at the time when it received the role. If the address changes
    /// later, the new address is spread by gossip.
    pub quic: String,
    /// The member's failure zone, which also names its site.
    pub zone: Zone,
    /// The member's relative weight. A member of weight 0 owns nothing.
    pub weight: u32,
    /// The name from which the member's partitions are computed. This is normally the member's own name. A replacement
    /// node uses the seat of the member that it replaced, and so gets the same partitions.
    pub seat: NodeName,
}

/// The members that have a role, by name.
pub type Roles = BTreeMap<NodeName, Role>;

/// All mutable state that determines ownership. The owners of every partition are a function of this value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The members and their roles.
    pub roles: Roles,
    /// The replica count of each namespace. A namespace that was added to the configuration files after the cluster was
    /// created may be absent, and then uses the count from those files.
    ///
    /// A count applies to each site. An entry under [`Namespace::in_site`] overrides it for one site. An entry
    /// under `NAMESPACE@*` is not a count. It makes the namespace atomic, and selects its owners.
    #[serde(deserialize_with = "site_qualified::keys")]
    pub copies: BTreeMap<Namespace, u8>,
    /// The number of partitions. Each partition has its own list of owners.
    pub partitions: Partitions,
}

impl Placement {
    /// Returns whether the member has a role.
    pub fn has(&self, name: &NodeName) -> bool {
        self.roles.contains_key(name)
    }

    /// Returns whether both placements assign the same owners to all namespaces that both of them list.
    pub fn is_equivalent_to(&self, other: &Self) -> bool {
        let agrees = |(namespace, n): (&Namespace, &u8)| other.copies.get(namespace).is_none_or(|other| other == n);
        self.roles == other.roles && self.partitions == other.partitions && self.copies.iter().all(agrees)
    }

    /// Returns the replica counts of a namespace in all sites. `configured` applies if the namespace is not listed.
    pub fn site_copies(&self, namespace: &Namespace, configured: u8) -> SiteCopies {
        self.listed_copies(namespace, configured).without_anchor()
    }

    /// Returns the counts from which a namespace's ring is built. They include the anchor of an atomic namespace,
    /// unless every node owns all of its partitions anyway. A small cluster thus needs no additional hash trees.
    pub(crate) fn ring_copies(&self, namespace: &Namespace, configured: u8) -> SiteCopies {
        let copies = self.listed_copies(namespace, configured);
        let is_everywhere = || {
            let sites = self.sites();
            copies.placed(&sites).iter().all(|(site, count)| sites[site] == *count)
        };
        if copies.anchor().is_some() && is_everywhere() { copies.without_anchor() } else { copies }
    }

    /// Returns whether a namespace is atomic.
    pub fn is_atomic(&self, namespace: &Namespace) -> bool {
        self.copies.contains_key(&namespace.in_site(&Site::anchor()))
    }

    /// Iterates over the atomic namespaces, with their anchors.
    pub(crate) fn anchors(&self) -> impl Iterator<Item = (Namespace, u8)> {
        self.copies.iter().filter_map(|(name, anchor)| match name.split_site() {
            (namespace, Some(site)) if site.is_anchor() => Some((namespace, *anchor)),
            _ => None,
        })
    }

    fn listed_copies(&self, namespace: &Namespace, configured: u8) -> SiteCopies {
        let later = self.copies.range::<Namespace, _>(namespace..);
        let similar = later.take_while(|(name, _)| name.as_str().starts_with(namespace.as_str()));
        let overrides = similar.filter_map(|(name, n)| match name.split_site() {
            (name, Some(site)) if name == *namespace => Some((site, *n)),
            _ => None,
        });
        SiteCopies {
            default: self.copies.get(namespace).copied().unwrap_or(configured),
            overrides: overrides.collect(),
        }
    }

    /// Returns the sites that have members, each with its number of members that own data.
    pub fn sites(&self) -> BTreeMap<Site, usize> {
        let mut sites = BTreeMap::new();
        for role in self.roles.values() {
            *sites.entry(role.zone.site()).or_default() += usize::from(role.weight > 0);
        }
        sites
    }

    /// Returns the number of replica counts that apply to a single site.
    fn site_counts(&self) -> usize {
        self.copies.keys().filter(|name| name.split_site().1.is_some_and(|site| !site.is_anchor())).count()
    }

    /// Returns an upper bound for the number of rings that are not identified by their replica count.
    fn special_rings(&self) -> usize {
        let anchored = self.anchors().map(|(namespace, _)| self.listed_copies(&namespace, 0));
        // A namespace that only the configuration files list may have any count.
        let (unlisted, listed): (Vec<_>, Vec<_>) = anchored.partition(|copies| copies.default == 0);
        self.site_counts() + unlisted.len() + BTreeSet::from_iter(listed).len()
    }

    /// Checks the limits on sites, and that every namespace has a copy in some site. The error describes the violation.
    #[doc(hidden)]
    pub fn check_sites(&self) -> Result<(), String> {
        let sites = self.sites();
        if sites.len() > limits::SITES_MAX {
            return Err(format!("a cluster has at most {} sites", limits::SITES_MAX));
        }
        if self.site_counts() > limits::SITE_COPIES_MAX {
            return Err(format!("at most {} replica counts can be set for single sites", limits::SITE_COPIES_MAX));
        }
        if self.special_rings() > limits::SITE_COPIES_MAX {
            return Err(format!(
                "the replica counts for single sites and the placements of atomic namespaces exceed their limit of {}",
                limits::SITE_COPIES_MAX
            ));
        }

        for (namespace, _) in self.copies.keys().map(Namespace::split_site) {
            // An unlisted namespace has at least one copy in each site without an override.
            let total: usize = self.site_copies(&namespace, 1).held(&sites).iter().map(|(_, copies)| copies).sum();
            if total == 0 && !self.is_ownerless() {
                return Err(format!("no site would hold a copy of namespace {namespace}"));
            }
            if total > limits::REPLICAS_MAX {
                return Err(format!(
                    "namespace {namespace} would have {total} copies in all sites together, the limit is {}",
                    limits::REPLICAS_MAX
                ));
            }
        }
        Ok(())
    }

    /// Returns whether no member has a nonzero weight.
    pub(super) fn is_ownerless(&self) -> bool {
        self.roles.values().all(|role| role.weight == 0)
    }

    /// Validates a placement from an external source: it must have members with distinct seats and respect all limits.
    pub(super) fn is_sound(&self) -> bool {
        let roles = &self.roles;
        let seats: BTreeSet<&NodeName> = roles.values().map(|role| &role.seat).collect();
        let is_valid_role =
            |role: &Role| role.weight <= limits::WEIGHT_MAX && role.quic.len() <= limits::GOSSIP_ADDRESS_MAX;
        let is_valid_factor = |(name, copies): (&Namespace, &u8)| {
            usize::from(*copies) <= limits::REPLICAS_MAX && (*copies > 0 || name.split_site().1.is_some())
        };
        !roles.is_empty()
            && roles.len() <= limits::MEMBERS_MAX
            && seats.len() == roles.len()
            && roles.values().all(is_valid_role)
            && self.sites().len() <= limits::SITES_MAX
            && self.special_rings() <= limits::SITE_COPIES_MAX
            && self.copies.len() - self.site_counts() - self.anchors().count() <= limits::NAMESPACES_MAX
            && self.copies.iter().all(is_valid_factor)
    }
}
