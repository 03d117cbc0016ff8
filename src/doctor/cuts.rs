//! Detects sites that cannot reach each other, and works out which requests still succeed in each of them.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{NodeId, NodeName, Site};
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::examine::PeerReport;
use dynamomini_wire::gossip::MemberState;

use crate::availability::Levels;
use crate::format::{duration, list, verb};
use crate::members::UNREACHABLE_MS;
use crate::{Availability, Finding, Kind, ProcessState, QueryResult, Severity, jobs};

/// The pairs of sites between which no member reaches another.
pub(super) struct Cuts<'a> {
    members: BTreeMap<Site, Vec<&'a QueryResult>>,
    /// Each pair in both orders, with the duration of its cut in milliseconds.
    pairs: BTreeMap<(Site, Site), u64>,
}

impl<'a> Cuts<'a> {
    pub(super) fn find(view: &ClusterView, queries: &'a [QueryResult]) -> Self {
        let mut members: BTreeMap<Site, Vec<&QueryResult>> = BTreeMap::new();
        for query in queries {
            if let Some(member) = view.members().get(&ClusterHash::node_id(&query.node)) {
                members.entry(member.zone.site()).or_default().push(query);
            }
        }

        let mut pairs = BTreeMap::new();
        for (site, own) in &members {
            for (other, others) in members.iter().filter(|(other, _)| *other != site) {
                pairs.extend(cut_duration(own, others).map(|duration_ms| ((site.clone(), other.clone()), duration_ms)));
            }
        }
        Self { members, pairs }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    /// Returns the sites that are cut off from `site`.
    fn cut_off_from(&self, site: &Site) -> impl Iterator<Item = &Site> {
        self.pairs.keys().filter(move |(from, _)| from == site).map(|(_, to)| to)
    }

    /// Returns the members that are cut off from `site`.
    fn unreachable_from(&self, site: &Site) -> impl Iterator<Item = &'a QueryResult> {
        self.cut_off_from(site).flat_map(|other| &self.members[other]).copied()
    }

    fn responding_sites(&self) -> impl Iterator<Item = &Site> {
        self.members.iter().filter(|(_, members)| !has_no_reports(members)).map(|(site, _)| site)
    }

    /// Returns the reports without the failures that the cuts explain.
    pub(super) fn without_explained_failures(&self, queries: &[QueryResult]) -> Vec<QueryResult> {
        let mut remaining = Vec::new();
        for query in queries {
            let site = self.members.iter().find(|(_, members)| members.iter().any(|member| member.node == query.node));
            let mut query = query.clone();
            if let Some((site, members)) = site.filter(|(site, _)| self.cut_off_from(site).next().is_some()) {
                if has_no_reports(members) {
                    continue;
                }
                // A member that does not respond while the rest of its site does has failed independently of the cut.
                let is_explained = |peer: &PeerReport| {
                    self.unreachable_from(site).any(|far| far.node == peer.name && far.report.is_ok())
                };
                query.report.iter_mut().for_each(|report| report.peers.retain(|peer| !is_explained(peer)));
            }
            if let Some((site, _)) = site.filter(|_| !self.is_empty())
                && let Ok(report) = &mut query.report
            {
                let unreachable: Vec<&NodeName> = self.unreachable_from(site).map(|far| &far.node).collect();
                report.details.failing_jobs.retain(|job| !jobs::is_explained_by_cut(job, &unreachable));
            }
            remaining.push(query);
        }
        remaining
    }

    /// Returns the members that are cut off from the site that reaches the most members.
    pub(super) fn outside_largest_side(&self) -> Vec<NodeName> {
        let largest = self.responding_sites().min_by_key(|site| self.unreachable_from(site).count());
        largest.into_iter().flat_map(|site| self.unreachable_from(site)).map(|query| query.node.clone()).collect()
    }

    /// Returns one finding for each site that is cut off, starting with the site that has lost the most other sites.
    /// `down` has the members that are unavailable for other reasons.
    pub(super) fn findings(&self, view: &ClusterView, down: &BTreeSet<NodeName>) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut reported: BTreeSet<&Site> = BTreeSet::new();
        loop {
            let lost = |site| self.cut_off_from(site).filter(|other| !reported.contains(other)).collect::<Vec<_>>();
            let candidates = self.members.iter().filter(|(site, _)| !reported.contains(site));
            let worst = candidates.max_by_key(|(site, members)| {
                (lost(site).len(), has_no_reports(members), std::cmp::Reverse(members.len()))
            });
            let Some((site, others)) = worst.map(|(site, _)| (site, lost(site))).filter(|(_, lost)| !lost.is_empty())
            else {
                return findings;
            };
            findings.push(self.finding(view, site, &others, down));
            reported.insert(site);
        }
    }

    fn finding(&self, view: &ClusterView, site: &Site, others: &[&Site], down: &BTreeSet<NodeName>) -> Finding {
        let other_names =
            format!("{} {}", verb(others.len(), "site", "sites"), list(others.iter().map(ToString::to_string)));
        let has_no_reports = has_no_reports(&self.members[site]);
        let summary = match has_no_reports {
            true => format!("site {site} is unreachable from {other_names}"),
            false => format!("site {site} and {other_names} cannot reach each other"),
        };

        let durations = others.iter().filter_map(|other| self.pairs.get(&(site.clone(), (*other).clone())));
        let mut evidence = format!("no connection has succeeded for {}", duration(*durations.min().unwrap_or(&0)));
        for working in self.responding_sites().filter(|working| *working == site || others.contains(working)) {
            let unreachable = self.unreachable_from(working).map(|query| &query.node);
            let unavailable = unreachable.chain(down).map(ClusterHash::node_id).collect();
            evidence += &format!(". In site {working}, {}", describe_service(view, working, &unavailable));
        }

        // Of two sites that both respond, neither is more at fault than the other.
        let affected = others.iter().copied().filter(|_| others.len() == 1 && !has_no_reports).chain([site]);
        let mut nodes: Vec<NodeName> =
            affected.flat_map(|site| &self.members[site]).map(|query| query.node.clone()).collect();
        nodes.sort();
        let remedy = format!(
            "check the network between the sites{}; they exchange the missed writes automatically once they reconnect",
            if has_no_reports { format!(", and whether the nodes of {site} are running") } else { String::new() }
        );
        Finding { kind: Kind::SiteUnreachable, severity: Severity::Critical, nodes, summary, evidence, remedy }
    }
}

/// Checks whether no member of a site has sent a report.
fn has_no_reports(members: &[&QueryResult]) -> bool {
    members.iter().all(|query| query.report.is_err())
}

/// Returns how long two sites have been cut off from each other, or `None` if they are not.
fn cut_duration(one: &[&QueryResult], other: &[&QueryResult]) -> Option<u64> {
    // The findings about single members are more precise for a site that has only one, or whose processes have failed.
    let has_failed = |query: &&QueryResult| matches!(query.process, Some(ProcessState::Exited | ProcessState::Frozen));
    if [one, other].iter().any(|site| has_no_reports(site) && (site.len() == 1 || site.iter().any(has_failed))) {
        return None;
    }

    let (mut longest_ms, mut is_certain) = (0, false);
    for (observers, members) in [(one, other), (other, one)] {
        for report in observers.iter().filter_map(|query| query.report.as_ref().ok()) {
            for member in members {
                let peer = report.peers.iter().find(|peer| peer.name == member.node)?;
                let failing_ms = peer.connect_failure.as_ref().map(|failure| failure.duration_ms);
                let lost_ms = failing_ms.max((peer.state != MemberState::Alive).then_some(peer.since_ms))?;
                // Gossip can get around the cut through a third site, and then keeps the member alive.
                is_certain |=
                    peer.state == MemberState::Failed || peer.state != MemberState::Left && lost_ms >= UNREACHABLE_MS;
                longest_ms = longest_ms.max(if peer.state == MemberState::Left { 0 } else { lost_ms });
            }
        }
    }
    is_certain.then_some(longest_ms)
}

/// Describes which requests succeed in a site.
fn describe_service(view: &ClusterView, site: &Site, unavailable: &BTreeSet<NodeId>) -> String {
    let (mut complete, mut plain, mut failing) = (Vec::new(), Vec::new(), Vec::new());
    for (namespace, _) in view.namespaces() {
        let Some(levels) = Levels::of(view, namespace, Some(site)) else { continue };
        let has_majority = Availability::of_ring(levels.ring, unavailable).no_quorum() == 0;
        match (levels.are_met_without(unavailable), has_majority) {
            (true, true) => complete.push(namespace.to_string()),
            (true, false) => plain.push(namespace.to_string()),
            (false, _) => failing.push(namespace.to_string()),
        }
    }

    let groups = [
        (complete, "all requests work in", ""),
        (plain, "reads and plain writes work in", ", but conditional writes and commands such as `INCR` fail"),
        (failing, "requests fail in", ""),
    ];
    let describe = |(namespaces, before, after): (Vec<String>, &str, &str)| {
        let noun = verb(namespaces.len(), "namespace", "namespaces");
        (!namespaces.is_empty()).then(|| format!("{before} {noun} {}{after}", list(namespaces)))
    };
    groups.into_iter().filter_map(describe).collect::<Vec<_>>().join("; ")
}
