//! What is wrong with a cluster, from what its nodes say: findings with evidence and remedy, worst first.
//!
//! Pure: it asks nobody. The command line and every node hand in what they were told, so that all of them find the
//! same.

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

use crate::types::NodeName;
use crate::wire::examine::Checkup;

/// What a node said when it was asked how it is.
#[derive(Debug, Clone, PartialEq)]
pub struct Answer {
    /// Who was asked.
    pub node: NodeName,
    /// What it said, or why it did not answer.
    pub said: Result<Checkup, String>,
    /// The asker's wall clock at that moment, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// How far that moment may be off.
    pub within_ms: u64,
}

/// Finds what is wrong, worst first. `answers` are those of all members, one each.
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

/// Those that answered, with what they said.
fn well(answers: &[Answer]) -> impl Iterator<Item = (&Answer, &Checkup)> {
    answers.iter().filter_map(|answer| Some((answer, answer.said.as_ref().ok()?)))
}
