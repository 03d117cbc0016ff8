//! Counts the partitions that lose replicas or their quorum because some nodes are unavailable.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use dynamomini_common::limits::REPLICAS_DEFAULT;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Copies, Namespace, NodeId, NodeName, PartitionId, Site};
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::ring::Ring;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::examine::NotReadyCause;

use crate::format::{list, names, verb};
use crate::{Finding, Kind, QueryResult, Severity, responders};

/// The availability of the partitions in all namespaces that have the same replication factor and the same counts.
/// Each partition is counted once, not once per namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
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
    pub(super) fn of_ring(ring: &Ring, unavailable: &BTreeSet<NodeId>) -> Self {
        let replicas = ring.target_replicas();
        let mut availability = Self { replicas, ..Self::default() };
        for partition in ring.partitions().iter() {
            let owners = ring.preference_list(partition);
            let count = match owners.iter().filter(|owner| !unavailable.contains(owner)).count() {
                0 => &mut availability.no_replica,
                available if available >= usize::from(replicas) => &mut availability.all_replicas,
                available if available > usize::from(ring.replicas() / 2) => &mut availability.quorum,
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

/// The read and write levels of a namespace, as they apply to the requests in one site.
pub struct Levels<'a> {
    pub ring: &'a Ring,
    /// The owners that a read and a write need together.
    pub quorum: Quorum,
}

impl<'a> Levels<'a> {
    pub fn of(view: &'a ClusterView, namespace: &Namespace, site: Option<&Site>) -> Option<Self> {
        let (ring, policy) = view.ring_of(namespace).zip(view.policy(namespace))?;
        // A quorum above N was already rejected when the view was built.
        let quorum = |level| Quorum::of_level(ring, level, site).ok();
        Some(Self { ring, quorum: quorum(policy.r)?.and(quorum(policy.w)?) })
    }

    /// Checks whether a partition can be read and written with the nodes for which `is_up` returns true.
    pub fn are_met(&self, partition: PartitionId, is_up: impl Fn(&NodeId) -> bool) -> bool {
        let owners = self.ring.preference_list(partition);
        owners.len() >= usize::from(self.quorum.size()) && self.quorum.is_met(owners, is_up)
    }

    /// Checks whether every partition can be read and written without the `unavailable` nodes.
    pub(super) fn are_met_without(&self, unavailable: &BTreeSet<NodeId>) -> bool {
        self.ring.partitions().iter().all(|partition| self.are_met(partition, |node| !unavailable.contains(node)))
    }
}

/// Returns the members that serve no reads: those that are down or unreachable, or whose storage is unusable.
pub(super) fn unavailable_members(queries: &[QueryResult], findings: &[Finding]) -> BTreeSet<NodeName> {
    let unreachable =
        findings.iter().filter(|finding| matches!(finding.kind, Kind::MemberDown | Kind::AddressUnreachable));
    let without_storage = responders(queries).filter(|(_, report)| {
        matches!(report.storage.health, StorageHealth::Down | StorageHealth::CatchingUp)
            || report.is_not_ready_because(NotReadyCause::StartupCheck)
    });
    unreachable
        .flat_map(|finding| &finding.nodes)
        .chain(without_storage.map(|(query, _)| &query.node))
        .cloned()
        .collect()
}

/// A replication factor: the total number of copies, and the number in each site.
type Factor<'a> = (u8, Vec<(&'a Site, usize)>);

/// Returns the availability of all namespaces, in ascending order of their replication factors. One factor can have
/// several entries, because an atomic namespace has its own owners.
pub(super) fn count(view: &ClusterView, unavailable: &BTreeSet<NodeName>) -> Vec<Availability> {
    let unavailable = unavailable.iter().map(ClusterHash::node_id).collect();
    let mut by_ring: BTreeMap<Copies, Availability> = BTreeMap::new();
    // The `Availability` in a key holds only the counts. Its list of namespaces is empty.
    let mut entries: BTreeMap<(Factor<'_>, Availability), Vec<Namespace>> = BTreeMap::new();
    for (namespace, _) in view.namespaces() {
        let Some(copies) = view.copies(namespace) else { continue };
        let Some(ring) = view.ring(copies) else { continue };
        let counts = by_ring.entry(copies).or_insert_with(|| Availability::of_ring(ring, &unavailable));
        let sites = ring.sites().iter().map(|span| (&span.site, span.positions.len())).collect();
        entries.entry(((counts.replicas, sites), counts.clone())).or_default().push(namespace.clone());
    }
    entries.into_iter().map(|((_, counts), namespaces)| Availability { namespaces, ..counts }).collect()
}

/// Reports each group of namespaces whose partitions have fewer owners than the replication factor.
pub(super) fn missing_replicas(view: &ClusterView) -> Vec<Finding> {
    let mut findings = Vec::new();
    for entry in count(view, &BTreeSet::new()).iter().filter(|entry| entry.all_replicas < entry.partitions()) {
        let Availability { namespaces, replicas, .. } = entry;
        let Some(ring) = namespaces.first().and_then(|namespace| view.ring_of(namespace)) else { continue };
        let owners = ring.partitions().iter().map(|partition| ring.preference_list(partition).len()).min().unwrap_or(0);
        let (severity, effect) = match owners {
            0 => (Severity::Critical, "requests fail"),
            1 => (Severity::Warning, "the loss of one disk loses data"),
            _ => (Severity::Warning, "fewer nodes may fail before requests do"),
        };
        let name = if let [namespace] = &namespaces[..] { namespace.as_str() } else { "NAME" };
        findings.push(Finding {
            kind: Kind::ReplicasMissing,
            severity,
            nodes: Vec::new(),
            summary: format!(
                "{} {} {} only {owners} of {replicas} replicas",
                verb(namespaces.len(), "namespace", "namespaces"),
                list(namespaces.iter().map(ToString::to_string)),
                verb(namespaces.len(), "has", "have"),
            ),
            evidence: format!("the cluster has too few nodes with data for N = {replicas}, so {effect}"),
            remedy: format!(
                "add nodes, and they receive the missing replicas. To keep fewer replicas however the cluster grows, \
                 run `dynamomini cluster copies {name} {owners} --force`"
            ),
        });
    }
    findings
}

/// Reports the namespaces that have fewer than three copies although there are nodes for more, unless some node knows
/// that an operator has chosen their replication factor.
pub(super) fn few_copies(view: &ClusterView, queries: &[QueryResult]) -> Option<Finding> {
    responders(queries).next()?;
    let nodes: usize = view.layout().current.sites().values().sum();
    let mut namespaces = Vec::new();
    let mut fewest = u8::MAX;
    for (name, policy) in view.namespaces() {
        let is_unchosen = responders(queries).all(|(_, report)| report.details.unchosen_copies.contains(name));
        if is_unchosen && policy.n < REPLICAS_DEFAULT && usize::from(policy.n) < nodes {
            namespaces.push(name.to_string());
            fewest = fewest.min(policy.n);
        }
    }

    let name = match &namespaces[..] {
        [] => return None,
        [name] => name,
        _ => "NAME",
    };
    let effect = if fewest == 1 { "one lost disk loses keys" } else { "requests fail while one node is down" };
    Some(Finding {
        kind: Kind::FewCopies,
        severity: Severity::Warning,
        nodes: Vec::new(),
        summary: format!(
            "{} {} {} fewer than {REPLICAS_DEFAULT} copies of each key",
            verb(namespaces.len(), "namespace", "namespaces"),
            list(namespaces.iter().cloned()),
            verb(namespaces.len(), "has", "have"),
        ),
        evidence: format!("the cluster has {nodes} nodes, but with N = {fewest}, {effect}"),
        remedy: format!(
            "run `dynamomini cluster copies {name} {REPLICAS_DEFAULT}`; if the current number is intended, run the same \
             command with that number"
        ),
    })
}

/// Reports the partitions that have no quorum, if there are any.
pub(super) fn no_quorum(availability: &[Availability], unavailable: &BTreeSet<NodeName>) -> Option<Finding> {
    // `missing_replicas` explains a quorum that is lost although all members are available.
    unavailable.first()?;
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
            "{} {} unavailable, so reads, overwrites and Redis commands at `quorum` fail for {at_most}{}% of the keys \
             in {} {}",
            names(unavailable),
            verb(unavailable.len(), "is", "are"),
            (100 * worst.no_quorum()).div_ceil(worst.partitions()),
            verb(namespaces.len(), "namespace", "namespaces"),
            list(namespaces),
        ),
        remedy: "restore these nodes first; `dynamomini ring KEY` shows the owners of a key".to_owned(),
    })
}

/// Reports the namespaces whose levels cannot be met, although every partition has a majority of its replicas.
pub(super) fn unmet_levels(
    view: &ClusterView,
    availability: &[Availability],
    unavailable: &BTreeSet<NodeName>,
) -> Option<Finding> {
    unavailable.first()?;
    let down: BTreeSet<NodeId> = unavailable.iter().map(ClusterHash::node_id).collect();
    let running = view.members().iter().filter(|(node, _)| !down.contains(node));
    let sites: BTreeSet<Site> = running.map(|(_, member)| member.zone.site()).collect();
    let is_unmet = |namespace: &&Namespace| {
        let mut levels = sites.iter().filter_map(|site| Levels::of(view, namespace, Some(site)));
        levels.any(|levels| !levels.are_met_without(&down))
    };
    let degraded = availability.iter().filter(|entry| entry.quorum > 0 && entry.no_quorum() == 0);
    let unmet: Vec<String> =
        degraded.flat_map(|entry| &entry.namespaces).filter(is_unmet).map(ToString::to_string).collect();

    (!unmet.is_empty()).then(|| Finding {
        kind: Kind::NoQuorum,
        severity: Severity::Critical,
        nodes: unavailable.iter().cloned().collect(),
        summary: format!(
            "requests fail in {} {}",
            verb(unmet.len(), "namespace", "namespaces"),
            list(unmet.iter().cloned())
        ),
        evidence: format!(
            "{} {} unavailable, so some keys have too few replicas for the configured read or write level",
            names(unavailable),
            verb(unavailable.len(), "is", "are"),
        ),
        remedy: format!(
            "restore these nodes, or lower the levels with `dynamomini namespace set {} -r quorum -w quorum`",
            if let [namespace] = &unmet[..] { namespace } else { "NAME" }
        ),
    })
}
