//! Diagnoses a cluster from its nodes' health reports, producing findings with evidence and a remedy, worst first.
//!
//! This module does no I/O. The command line and the nodes pass in the reports that they collected, so they all apply
//! the same rules.

mod certificates;
mod clocks;
mod finding;
mod members;
mod paths;
mod replicas;
mod settings;
mod storage;
#[cfg(test)]
mod tests;
mod words;

pub use certificates::renewed_by;
pub use clocks::wrong_clock;
pub use finding::{Finding, Kind, Severity};

use crate::model::types::NodeName;
use crate::wire::examine::NodeReport;

/// The result of requesting a health report from one node.
#[derive(Debug, Clone, PartialEq)]
pub struct Answer {
    /// The node that was queried.
    pub node: NodeName,
    /// The node's report, or the reason why the request failed.
    pub said: Result<NodeReport, String>,
    /// The caller's wall-clock time when the report was made, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The uncertainty of `at_ms`, in milliseconds.
    pub within_ms: u64,
}

/// Returns all findings, worst first. `answers` must hold exactly one entry per member.
pub fn examine(answers: &[Answer]) -> Vec<Finding> {
    let mut findings = members::find(answers);
    let lost: Vec<NodeName> = findings.iter().flat_map(|finding| finding.nodes.iter().cloned()).collect();
    findings.extend(members::flapping(answers, &lost));
    findings.extend(paths::find(answers, &lost));
    findings.extend(clocks::find(answers));
    findings.extend(certificates::find(answers));
    findings.extend(storage::find(answers));
    findings.extend(settings::find(answers));
    findings.extend(replicas::find(answers));
    let explained: Vec<NodeName> = critical(&findings).flat_map(|finding| finding.nodes.iter().cloned()).collect();
    findings.extend(members::not_ready(answers, &explained));
    findings
        .sort_by(|one, other| (one.severity, one.kind, &one.nodes).cmp(&(other.severity, other.kind, &other.nodes)));
    findings
}

fn critical(findings: &[Finding]) -> impl Iterator<Item = &Finding> {
    findings.iter().filter(|finding| finding.severity == Severity::Critical)
}

/// Iterates over the nodes that responded, with their reports.
fn well(answers: &[Answer]) -> impl Iterator<Item = (&Answer, &NodeReport)> {
    answers.iter().filter_map(|answer| Some((answer, answer.said.as_ref().ok()?)))
}
