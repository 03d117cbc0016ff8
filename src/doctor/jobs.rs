//! Detects background jobs that keep failing.

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::FailingJob;

use crate::format::duration;
use crate::{Finding, Kind, QueryResult, Severity, responders};

/// The steps that need other members, as the jobs name them in their calls to `track`. All other steps are local.
const REMOTE_STEPS: &[&str] = &[
    "announce the partitions that have caught up",
    "ask an owner for removed versions",
    "cancel the writes that were in progress when data was lost",
    "catch up with the other replicas",
    "check that an owner serves reads",
    "compare hash trees",
    "compare the records of a returning member",
    "complete a garbage collection round",
    "complete a gossip handshake",
    "complete the recovery from a restart",
    "deliver a hint",
    "deliver the missed writes of a partition",
    "exchange checkpoints with a member",
    "get the unfinished writes of an owner",
    "join the layout",
    "make a member adopt the new owners",
    "make an owner adopt the new owners",
    "make an owner copy for an absent member",
    "poll a member for a newer layout",
    "read the clock of a member",
    "record that a member is out of date",
    "release the request IDs of retried writes",
    "return from a long absence",
    "send the catalog",
    "synchronize a partition",
];

/// Checks whether a cut explains a failure. `unreachable` has the members that are cut off from the job's node.
pub(super) fn is_explained_by_cut(job: &FailingJob, unreachable: &[&NodeName]) -> bool {
    // The subject of a remote step ends with the name or ID of the peer. A step without a subject needs many members.
    let peer = job.subject.split_whitespace().next_back();
    let is_unreachable = |peer: &str| {
        unreachable.iter().any(|name| name.as_str() == peer || ClusterHash::node_id(name).to_string() == peer)
    };
    REMOTE_STEPS.contains(&job.step.as_str()) && peer.is_none_or(is_unreachable)
}

/// Reports the jobs that keep failing, unless one of the `other` findings already names a likely cause. Most jobs fail
/// while a member or a store is unavailable or catching up.
pub(super) fn find(queries: &[QueryResult], other: &[Finding]) -> Vec<Finding> {
    let is_cause = |finding: &Finding| {
        matches!(finding.kind, Kind::MemberDown | Kind::AddressUnreachable | Kind::PortBlocked | Kind::StorageUnhealthy)
    };
    let is_catching_up = responders(queries).any(|(_, report)| report.storage.health == StorageHealth::CatchingUp);
    if is_catching_up || other.iter().any(is_cause) {
        return Vec::new();
    }

    let mut findings = Vec::new();
    for (_, report) in responders(queries) {
        for failing @ FailingJob { job, attempts, duration_ms, error, .. } in &report.details.failing_jobs {
            let step = failing.step_with_subject();
            findings.push(Finding {
                kind: Kind::JobFailing,
                severity: Severity::Warning,
                nodes: vec![report.node.clone()],
                summary: format!("the background job `{job}` of {} keeps failing", report.node),
                evidence: format!("failed to {step} {attempts} times in {}: {error}", duration(*duration_ms)),
                remedy: "correct the cause that the error names; the job retries automatically".to_owned(),
            });
        }
    }
    // Report each job once, with the step that has been failing for the longest time.
    findings.dedup_by(|later, first| later.summary == first.summary);
    findings
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn read_all(path: &Path) -> String {
        match fs::read_dir(path) {
            Ok(entries) => entries.map(|entry| read_all(&entry.unwrap().path())).collect(),
            Err(_) => fs::read_to_string(path).unwrap_or_default(),
        }
    }

    #[test]
    fn remote_steps_exist() {
        let sources = read_all(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
        for step in REMOTE_STEPS {
            assert!(sources.contains(&format!("track({step:?}")), "no job tracks the step {step:?}");
        }
    }
}
