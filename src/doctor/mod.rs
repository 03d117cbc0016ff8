//! Diagnoses a cluster from its nodes' health reports, producing findings with evidence and a remedy, worst first.
//!
//! This module does no I/O. The command line and the nodes each collect the reports themselves and pass them to this
//! module, so both apply the same rules.

mod availability;
mod certificates;
mod clocks;
mod finding;
mod format;
mod jobs;
mod members;
mod paths;
mod redis_clients;
mod replicas;
mod settings;
mod sites;
mod storage;
#[cfg(test)]
mod tests;

pub use availability::Availability;
pub use certificates::renewal_deadline;
pub use clocks::describe_clock_skew;
pub use finding::{Finding, Kind, Severity};

use crate::model::types::NodeName;
use crate::placement::view::ClusterView;
use crate::wire::examine::NodeReport;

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
    /// The state of the partitions, for each replication factor.
    pub availability: Vec<Availability>,
}

/// Diagnoses the cluster. `queries` must hold exactly one entry per member of the view.
pub fn diagnose(view: &ClusterView, queries: &[QueryResult]) -> Diagnosis {
    let findings = examine(queries);
    let unavailable = availability::unavailable_members(queries, &findings);
    let availability = availability::count(view, &unavailable);
    let findings = availability::no_quorum(&availability, &unavailable)
        .into_iter()
        .chain(findings)
        .chain(sites::find(view))
        .collect();
    Diagnosis { findings, availability }
}

/// Returns the findings about nodes, worst first.
fn examine(queries: &[QueryResult]) -> Vec<Finding> {
    let mut findings = members::find(queries);
    let diagnosed: Vec<NodeName> = findings.iter().flat_map(|finding| finding.nodes.iter().cloned()).collect();
    findings.extend(members::flapping(queries, &diagnosed));
    findings.extend(paths::find(queries, &diagnosed));
    findings.extend(clocks::find(queries));
    findings.extend(certificates::find(queries));
    findings.extend(storage::find(queries));
    findings.extend(settings::find(queries));
    findings.extend(replicas::find(queries));
    findings.extend(redis_clients::find(queries));
    findings.extend(jobs::find(queries, &findings));
    let explained: Vec<NodeName> = critical(&findings).flat_map(|finding| finding.nodes.iter().cloned()).collect();
    findings.extend(members::not_ready(queries, &explained));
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
