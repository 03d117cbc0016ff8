//! Detects background jobs that keep failing.

use crate::doctor::format::duration;
use crate::doctor::{Finding, Kind, QueryResult, Severity, responders};
use crate::wire::examine::FailingJob;

/// Reports the jobs that keep failing, unless one of the `other` findings already names a likely cause. Most jobs fail
/// while a member or a store is unavailable.
pub(super) fn find(queries: &[QueryResult], other: &[Finding]) -> Vec<Finding> {
    let is_cause = |finding: &Finding| {
        matches!(finding.kind, Kind::MemberDown | Kind::AddressUnreachable | Kind::PortBlocked | Kind::StorageUnhealthy)
    };
    if other.iter().any(is_cause) {
        return Vec::new();
    }

    let mut findings = Vec::new();
    for (_, report) in responders(queries) {
        for FailingJob { job, step, attempts, duration_ms, error } in &report.details.failing_jobs {
            findings.push(Finding {
                kind: Kind::JobFailing,
                severity: Severity::Warning,
                nodes: vec![report.node.clone()],
                summary: format!("the background job `{job}` of {} keeps failing", report.node),
                evidence: format!("failed to {step} {attempts} times in {}: {error}", duration(*duration_ms)),
                remedy: "correct the cause that the error names; the job retries by itself".to_owned(),
            });
        }
    }
    findings
}
