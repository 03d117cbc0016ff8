//! Counts the partitions that lose replicas or their quorum because some nodes are unavailable.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::doctor::format::{list, names, verb};
use crate::doctor::{Finding, Kind, QueryResult, Severity, responders};
use crate::model::hash::ClusterHash;
use crate::model::types::{Namespace, NodeId, NodeName, Site};
use crate::placement::ring::Ring;
use crate::placement::view::ClusterView;

/// The availability of the partitions in all namespaces that have the same replication factor. Each partition is
/// counted once, not once per namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Availability {
    pub namespaces: Vec<Namespace>,
    /// The replication factor.
    pub replicas: u8,
    /// The number of partitions whose replicas are all available.
    pub all_replicas: u32,
    /// The number of partitions in which a majority of the replicas is available, but not all of them.
    pub quorum: u32,
    /// The number of partitions in which at least one replica is available, but not a majority.
    pub minority: u32,
    /// The number of partitions without any available replica.
    pub no_replica: u32,
}

impl Availability {
    fn of_ring(ring: &Ring, replicas: u8, unavailable: &BTreeSet<NodeId>) -> Self {
        let mut availability = Self { replicas, ..Self::default() };
        for partition in ring.partitions().iter() {
            let owners = ring.preference_list(partition);
            let count = match owners.iter().filter(|owner| !unavailable.contains(owner)).count() {
                0 => &mut availability.no_replica,
                available if available == owners.len() => &mut availability.all_replicas,
                available if available > usize::from(replicas / 2) => &mut availability.quorum,
                _ => &mut availability.minority,
            };
            *count += 1;
        }
        availability
    }

    /// Returns the number of partitions without a majority of their replicas.
    pub fn no_quorum(&self) -> u32 {
        self.minority + self.no_replica
    }

    /// Returns the number of partitions.
    pub fn partitions(&self) -> u32 {
        self.all_replicas + self.quorum + self.no_quorum()
    }
}

impl fmt::Display for Availability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { namespaces, all_replicas, quorum, no_replica, .. } = self;
        let noun = verb(namespaces.len(), "namespace", "namespaces");
        write!(
            f,
            "{noun} {}: {all_replicas} of {} partitions have all replicas, {quorum} only a quorum, and {} no quorum",
            list(namespaces.iter().map(ToString::to_string)),
            self.partitions(),
            self.no_quorum(),
        )?;
        if *no_replica > 0 { write!(f, " ({no_replica} of them no replica at all)") } else { Ok(()) }
    }
}

/// Returns the members that serve no reads: those that are down or unreachable, or whose storage is unusable.
pub(super) fn unavailable_members(queries: &[QueryResult], findings: &[Finding]) -> BTreeSet<NodeName> {
    let unreachable =
        findings.iter().filter(|finding| matches!(finding.kind, Kind::MemberDown | Kind::AddressUnreachable));
    let without_storage =
        responders(queries).filter(|(_, report)| matches!(&*report.storage.health, "down" | "catching-up"));
    unreachable
        .flat_map(|finding| &finding.nodes)
        .chain(without_storage.map(|(query, _)| &query.node))
        .cloned()
        .collect()
}

/// A replication factor: the total number of copies, and the number in each site.
type Factor<'a> = (u8, Vec<(&'a Site, usize)>);

/// Returns one entry for each replication factor, in ascending order.
pub(super) fn count(view: &ClusterView, unavailable: &BTreeSet<NodeName>) -> Vec<Availability> {
    let unavailable = unavailable.iter().map(ClusterHash::node_id).collect();
    let mut by_factor: BTreeMap<Factor<'_>, Availability> = BTreeMap::new();
    for (namespace, policy) in view.namespaces() {
        if let Some(ring) = view.ring_of(namespace) {
            let sites = ring.sites().iter().map(|span| (&span.site, span.positions.len())).collect();
            let entry = by_factor
                .entry((policy.n, sites))
                .or_insert_with(|| Availability::of_ring(ring, policy.n, &unavailable));
            entry.namespaces.push(namespace.clone());
        }
    }
    by_factor.into_values().collect()
}

/// Reports the partitions that have no quorum, if there are any.
pub(super) fn no_quorum(availability: &[Availability], unavailable: &BTreeSet<NodeName>) -> Option<Finding> {
    let affected = || availability.iter().filter(|entry| entry.no_quorum() > 0);
    let worst = affected().max_by_key(|entry| entry.no_quorum())?;
    let namespaces: Vec<String> = affected().flat_map(|entry| &entry.namespaces).map(ToString::to_string).collect();
    let at_most = if affected().count() > 1 { "up to " } else { "" };
    Some(Finding {
        kind: Kind::NoQuorum,
        severity: Severity::Critical,
        nodes: unavailable.iter().cloned().collect(),
        summary: format!("{at_most}{} of {} partitions have no quorum", worst.no_quorum(), worst.partitions()),
        evidence: format!(
            "{} {} unavailable, so conditional writes, strict reads and commands such as `INCR` fail for \
             {at_most}{}% of the keys in {} {}; other requests for those keys may fail or return stale values",
            names(unavailable),
            verb(unavailable.len(), "is", "are"),
            (100 * worst.no_quorum()).div_ceil(worst.partitions()),
            verb(namespaces.len(), "namespace", "namespaces"),
            list(namespaces),
        ),
        remedy: "restore these nodes first; `dynamomini ring KEY` shows the owners of a key".to_owned(),
    })
}
