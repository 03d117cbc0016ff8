//! Detects the tasks that wait for a member which is down.

use crate::doctor::format::list;
use crate::doctor::{Finding, Kind, QueryResult, Severity, responders};
use crate::model::types::NodeName;
use crate::wire::tasks::{Task, TaskKind};

/// Returns one finding for each member that is down according to the `other` findings, and that some task waits for.
pub(super) fn find(queries: &[QueryResult], other: &[Finding]) -> Vec<Finding> {
    let is_down = |finding: &&Finding| {
        matches!(finding.kind, Kind::MemberDown | Kind::AddressUnreachable | Kind::StorageUnhealthy)
    };
    let members = queries.iter().map(|query| &query.node);
    let down = members.filter(|member| other.iter().filter(is_down).any(|finding| finding.nodes.contains(member)));
    down.filter_map(|member| waiting_for(member, queries)).collect()
}

fn waiting_for(member: &NodeName, queries: &[QueryResult]) -> Option<Finding> {
    // Tasks report their reasons as text, in which a member that is down is followed by these words.
    let prefixes = [
        format!("{member} is down"),
        format!("{member} has data to fetch"),
        format!("the storage of {member} is down"),
    ];
    let names_member = |reason: &String| prefixes.iter().any(|prefix| reason.starts_with(prefix));
    let tasks = responders(queries).flat_map(|(_, report)| &report.tasks);
    let tasks: Vec<&Task> = tasks.filter(|task| task.waits_for.iter().any(names_member)).collect();
    if tasks.is_empty() {
        return None;
    }

    let describe = |task: &&Task| match task.total {
        0 => task.what.clone(),
        total => format!("{} ({} of {total} done)", task.what, task.done),
    };
    let is_change = |task: &&Task| matches!(task.kind, TaskKind::Rebalance | TaskKind::Copy);
    let subject = if tasks.iter().any(is_change) { "the ownership change" } else { "the upkeep of some partitions" };
    Some(Finding {
        kind: Kind::TaskWaiting,
        severity: Severity::Warning,
        nodes: vec![member.clone()],
        summary: format!("{subject} is waiting for {member}"),
        evidence: format!("waiting tasks: {}", list(tasks.iter().map(describe))),
        remedy: format!(
            "restore {member}, or replace or remove it if it is permanently lost; `dynamomini tasks list` has the details"
        ),
    })
}
