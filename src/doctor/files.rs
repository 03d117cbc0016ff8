//! Reports the nodes that have rejected a reload, or that would not start again with their current files.

use dynamomini_model::types::NodeName;

use crate::format::names;
use crate::{Finding, Kind, QueryResult, Severity, responders};

/// Returns one finding for all such nodes, because the same mistake usually reaches many hosts.
pub(super) fn find(queries: &[QueryResult]) -> Option<Finding> {
    let mut unstartable = Vec::new();
    let mut outdated = Vec::new();
    for (_, report) in responders(queries) {
        // A file that a reload has rejected usually also prevents a start, with the same error.
        if !report.details.start_problems.is_empty() {
            unstartable.push((&report.node, &report.details.start_problems));
        } else if !report.details.rejected_reloads.is_empty() {
            outdated.push((&report.node, &report.details.rejected_reloads));
        }
    }

    let (first, problems) = unstartable.first().or(outdated.first())?;
    let mut summaries = Vec::new();
    for (nodes, problem) in [(&unstartable, "would not start again"), (&outdated, "failed to reload a file")] {
        if !nodes.is_empty() {
            summaries.push(format!("{} {problem}", names(nodes.iter().map(|(node, _)| *node))));
        }
    }
    let mut nodes: Vec<NodeName> = unstartable.iter().chain(&outdated).map(|(node, _)| (*node).clone()).collect();
    nodes.sort();
    Some(Finding {
        kind: Kind::FilesRejected,
        severity: Severity::Warning,
        nodes,
        summary: summaries.join(", and "),
        evidence: format!("{first} reports: {}", problems.join("; ")),
        remedy: "correct the file before the next restart; until then, a node keeps the settings, certificates and \
                 users that it has loaded"
            .to_owned(),
    })
}
