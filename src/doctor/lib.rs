//! Diagnoses a cluster from its nodes' health reports, producing findings with evidence and a remedy, worst first.
//!
//! Start with [`diagnose`]. This crate does no I/O. The command line and the nodes each collect the reports themselves
//! and pass them to this crate, so both apply the same rules.

mod availability;
mod backups;
mod certificates;
mod clocks;
mod cuts;
mod files;
mod finding;
mod format;
mod groups;
mod jobs;
mod joins;
mod loss;
mod members;
mod merge;
mod node_state;
mod paths;
mod quotas;
mod redis_clients;
mod replicas;
mod restores;
mod settings;
mod sites;
mod stopping;
mod storage;
mod tasks;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use availability::{Availability, Levels};
pub use dynamomini_model::finding_kind::Kind;
use dynamomini_model::types::NodeName;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::examine::NodeReport;
pub use finding::{Finding, Severity};
pub use loss::is_lossy;
pub use node_state::NodeState;
pub use stopping::{StopVerdict, check_stop};

use crate::cuts::Cuts;

/// The result of requesting a health report from one node.
#[derive(Debug, Clone, PartialEq)]
pub struct QueryResult {
    /// The node that was queried.
    pub node: NodeName,
    /// The node's report, or the reason why the request failed.
    pub report: Result<NodeReport, String>,
    /// The caller's wall-clock time when the report was made, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The uncertainty of `at_ms`, in milliseconds.
    pub uncertainty_ms: u64,
    /// The state of the node's process. It is set only if the request failed and the caller determined the state in
    /// another way, such as by connecting to the admin listener.
    pub process: Option<ProcessState>,
}

/// The state of a node's process, as inferred from connecting to its admin listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessState {
    /// The port refuses connections.
    Exited,
    /// The port accepts connections, but nothing responds.
    Frozen,
    /// The process responds.
    Running,
}

/// The problems of a cluster, and their effect on its partitions.
#[derive(Debug, Default)]
pub struct Diagnosis {
    /// The findings, worst first.
    pub findings: Vec<Finding>,
    /// The findings that stem from the same fault as one of `findings`, whose evidence includes them.
    pub merged: Vec<Finding>,
    /// The warnings that the operator has accepted as known risks. They are not among `findings`.
    pub accepted: Vec<Finding>,
    /// Advice that does not count as a problem.
    pub notes: Vec<String>,
    /// The state of the partitions, for each replication factor. If sites are cut off from each other, it is the state
    /// on the largest side.
    pub availability: Vec<Availability>,
}

impl Diagnosis {
    /// Checks whether all findings are mere notes.
    pub fn is_healthy(&self) -> bool {
        self.findings.iter().all(|finding| finding.severity == Severity::Note)
    }
}

/// A snapshot of the cluster: each member's report or the reason why it is unknown, and the findings derived from them.
/// `status`, `top`, `doctor`, the status page and the health metrics all show this type.
#[derive(Debug, Default)]
pub struct Examination {
    /// One report per member.
    pub reports: Vec<QueryResult>,
    /// The findings and their effect on the partitions.
    pub diagnosis: Diagnosis,
    states: BTreeMap<NodeName, NodeState>,
}

impl Examination {
    /// Diagnoses the reports, which must include exactly one per member of the view.
    pub fn new(view: &ClusterView, reports: Vec<QueryResult>) -> Self {
        let diagnosis = diagnose(view, &reports);
        let state = |query| NodeState::of_query(query, view.layout(), &reports, &diagnosis.findings);
        let states = reports.iter().map(|query| (query.node.clone(), state(query))).collect();
        Self { reports, diagnosis, states }
    }

    /// Returns a member's state.
    pub fn state(&self, node: &NodeName) -> NodeState {
        self.states.get(node).copied().unwrap_or(NodeState::Unreachable)
    }
}

/// Diagnoses the cluster. `queries` must hold exactly one entry per member of the view.
pub fn diagnose(view: &ClusterView, queries: &[QueryResult]) -> Diagnosis {
    // A cut between sites explains every failure across it, so the other rules do not see those failures.
    let cuts = Cuts::find(view, queries);
    let remaining = cuts.without_explained_failures(queries);
    let mut findings = examine(&remaining);
    let mut unavailable = availability::unavailable_members(&remaining, &findings);
    let cut_findings = cuts.findings(view, &unavailable);
    findings.retain(|finding| {
        let is_cut_off = |node| cut_findings.iter().any(|cut| cut.nodes.contains(node));
        finding.kind != Kind::NotReady || !finding.nodes.iter().all(is_cut_off)
    });

    // Report the quorums that are lost regardless of the cuts. Each cut's finding describes its own effect.
    let mut availability = availability::count(view, &unavailable);
    let mut all = cut_findings;
    all.extend(availability::no_quorum(&availability, &unavailable));
    all.extend(availability::unmet_levels(view, &availability, &unavailable));
    if !cuts.is_empty() {
        unavailable.extend(cuts.outside_largest_side());
        availability = availability::count(view, &unavailable);
    }
    findings.extend(availability::missing_replicas(view));
    findings.extend(availability::few_copies(view, queries));
    findings.sort_by_key(|finding| (finding.severity, finding.kind));
    all.extend(findings.into_iter().chain(sites::find(view)));

    let is_accepted = |finding: &Finding| {
        let mut names = responders(queries).flat_map(|(_, report)| &report.accepted_findings);
        finding.severity != Severity::Critical && names.any(|name| name == finding.kind.as_str())
    };
    let (accepted, mut findings) = all.into_iter().partition(is_accepted);
    let merged = merge::merge(&mut findings);
    let notes = Vec::from_iter(backups::note(queries));
    Diagnosis { findings, merged, accepted, notes, availability }
}

/// Returns the findings about nodes, worst first.
fn examine(queries: &[QueryResult]) -> Vec<Finding> {
    let mut findings = members::find(queries);
    let diagnosed: Vec<NodeName> = findings.iter().flat_map(|finding| finding.nodes.iter().cloned()).collect();
    findings.extend(members::flapping(queries, &diagnosed));
    findings.extend(paths::find(queries, &diagnosed));
    findings.extend(loss::find(queries, &diagnosed));
    findings.extend(clocks::find(queries));
    findings.extend(certificates::find(queries));
    findings.extend(certificates::of_redis_listeners(queries));
    findings.extend(certificates::of_clients(queries));
    findings.extend(certificates::outdated_crls(queries));
    findings.extend(storage::find(queries));
    findings.extend(settings::find(queries));
    findings.extend(replicas::find(queries));
    members::warn_of_long_absence(queries, &mut findings);
    findings.extend(redis_clients::find(queries));
    findings.extend(tasks::find(queries, &findings));
    findings.extend(jobs::find(queries, &findings));
    let explained: Vec<NodeName> = critical(&findings).flat_map(|finding| finding.nodes.iter().cloned()).collect();
    findings.extend(members::not_ready(queries, &explained));
    findings.extend(redis_clients::full_listeners(queries));
    findings.extend(files::find(queries));
    findings.extend(restores::find(queries));
    findings.extend(backups::find(queries));
    findings.extend(settings::route_conflicts(queries));
    findings.extend(quotas::find(queries));
    findings.extend(groups::find(queries));
    findings.extend(joins::find(queries));
    findings.sort_by(|a, b| (a.severity, a.kind, &a.nodes).cmp(&(b.severity, b.kind, &b.nodes)));
    findings
}

fn critical(findings: &[Finding]) -> impl Iterator<Item = &Finding> {
    findings.iter().filter(|finding| finding.severity == Severity::Critical)
}

/// Iterates over the nodes that responded, with their reports.
fn responders(queries: &[QueryResult]) -> impl Iterator<Item = (&QueryResult, &NodeReport)> {
    queries.iter().filter_map(|query| Some((query, query.report.as_ref().ok()?)))
}
