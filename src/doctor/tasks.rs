//! Detects the tasks that wait for a member which is down or catching up.

use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeName;
use dynamomini_wire::tasks::{MemberProblem, Task, TaskKind};

use crate::format::list;
use crate::{Finding, Kind, QueryResult, Severity, responders};

/// Returns one finding for each member that some task waits for, and that is either down according to the `other`
/// findings or catching up according to its own report.
pub(super) fn find(queries: &[QueryResult], other: &[Finding]) -> Vec<Finding> {
    let is_down = |finding: &&Finding| {
        matches!(finding.kind, Kind::MemberDown | Kind::AddressUnreachable | Kind::StorageUnhealthy)
    };
    let tasks: Vec<&Task> = responders(queries).flat_map(|(_, report)| &report.details.tasks).collect();
    let mut findings = Vec::new();
    for query in queries {
        let member = &query.node;
        if other.iter().filter(is_down).any(|finding| finding.nodes.contains(member)) {
            let mut prefixes = MemberProblem::ALL.map(|problem| problem.describe(member)).to_vec();
            prefixes.push(format!("{member} has data to fetch"));
            let remedy = format!("restore {member}, or replace or remove it if it is permanently lost");
            findings.extend(waiting_for(member, &tasks, &prefixes, &remedy));
        } else if query.report.as_ref().is_ok_and(|report| report.storage.health == StorageHealth::CatchingUp) {
            let remedy = format!("wait until {member} has caught up, and start any members that it waits for");
            findings.extend(waiting_for(member, &tasks, &[MemberProblem::CatchingUp.describe(member)], &remedy));
        }
    }
    findings
}

/// Reports the tasks with a reason that begins with one of the `prefixes`.
fn waiting_for(member: &NodeName, tasks: &[&Task], prefixes: &[String], remedy: &str) -> Option<Finding> {
    let names_member = |reason: &String| prefixes.iter().any(|prefix| reason.starts_with(prefix));
    let tasks: Vec<&Task> = tasks.iter().copied().filter(|task| task.waits_for.iter().any(names_member)).collect();
    if tasks.is_empty() {
        return None;
    }

    let describe = |task: &&Task| match task.total {
        0 => task.what.clone(),
        total => format!("{} ({} of {total} done)", task.what, task.done),
    };
    let is_change = |task: &&Task| matches!(task.kind, TaskKind::Rebalance | TaskKind::Copy);
    let subject = if tasks.iter().any(is_change) { "the ownership change" } else { "the repair of some partitions" };
    Some(Finding {
        kind: Kind::TaskWaiting,
        severity: Severity::Warning,
        nodes: vec![member.clone()],
        summary: format!("{subject} is waiting for {member}"),
        evidence: format!("waiting tasks: {}", list(tasks.iter().map(describe))),
        remedy: format!("{remedy}; `dynamomini tasks list` has the details"),
    })
}
