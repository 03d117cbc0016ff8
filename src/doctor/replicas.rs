//! Detects replicas that do not converge, keys that accumulate siblings, and tombstones that cannot be collected.

use dynamomini_common::limits;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::{NodeReport, OutOfDateMember, SiblingWarning};

use crate::format::{duration, list};
use crate::{Finding, Kind, QueryResult, Severity, responders};

pub(super) fn find(queries: &[QueryResult]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (_, report) in responders(queries) {
        findings.extend(rejected_records(report));
        findings.extend(failing_repairs(report));
        findings.extend(report.details.siblings.as_ref().map(|warning| too_many_siblings(&report.node, warning)));
    }
    findings.extend(blocked_tombstones(queries));
    findings.extend(out_of_date(queries));
    findings
}

/// Reports tombstones that cannot be collected. A single finding covers all nodes, because garbage collection stops for
/// the whole cluster at once.
fn blocked_tombstones(queries: &[QueryResult]) -> Option<Finding> {
    let blocked: Vec<&NodeReport> =
        responders(queries).map(|(_, report)| report).filter(|report| report.details.gc.blocked.is_some()).collect();
    // Only the other members know when they will continue without a member whose storage is down.
    let informed = blocked.iter().min_by_key(|report| report.storage.health == StorageHealth::Down)?;
    let reason = informed.details.gc.blocked.as_ref()?;
    let counts = list(blocked.iter().map(|report| format!("{} on {}", report.details.gc.tombstones, report.node)));
    let forecasts = blocked.iter().filter_map(|report| Some((report.details.memory_lasts_ms?, &report.node)));
    let forecast = forecasts.min().map_or_else(String::new, |(lasts_ms, node)| {
        format!("; at the current rate, the memory of {node} lasts for {}", duration(lasts_ms))
    });
    Some(Finding {
        kind: Kind::TombstonesBlocked,
        severity: Severity::Warning,
        nodes: blocked.iter().map(|report| report.node.clone()).collect(),
        summary: format!("tombstones cannot be removed: {reason}"),
        evidence: format!("deleted and expired keys that still use memory and disk space: {counts}{forecast}"),
        remedy: "start the members that are down, or run `dynamomini cluster remove` if they are permanently lost, and raise \
                 the memory limit meanwhile; run `dynamomini repair` if replicas differ, or reduce the load if nodes are \
                 overloaded; collection then resumes automatically"
            .to_owned(),
    })
}

/// Reports the member that is out of date according to the newest catalog.
fn out_of_date(queries: &[QueryResult]) -> Option<Finding> {
    let reports = responders(queries).map(|(_, report)| report);
    // The status of a node of 0.5.0 has no catalog version.
    let newest = reports.max_by_key(|report| (report.catalog_version, report.out_of_date.is_some()))?;
    let OutOfDateMember { name: member, is_returning } = newest.out_of_date.as_ref()?;
    let evidence = if *is_returning {
        format!("{member} has come back, and is comparing its records with those of the other owners")
    } else {
        format!("the other members collect tombstones without {member}, and accept none of its records")
    };
    let is_storage_down = responders(queries)
        .any(|(query, report)| query.node == *member && report.storage.health == StorageHealth::Down);
    let action = if is_storage_down { "repair the storage of" } else { "start" };
    Some(Finding {
        kind: Kind::MemberOutOfDate,
        severity: Severity::Warning,
        nodes: vec![member.clone()],
        summary: format!("{member} is out of date after a long absence"),
        evidence,
        remedy: format!(
            "{action} {member}, and it catches up automatically; if it is permanently lost, run \
             `dynamomini cluster replace {member} NEW` or `dynamomini cluster remove {member}`"
        ),
    })
}

fn partitions(counts: &[(NodeName, u64)]) -> String {
    list(counts.iter().map(|(peer, count)| format!("{count} with {peer}")))
}

fn divergence(report: &NodeReport, counts: &[(NodeName, u64)], evidence: String, remedy: &str) -> Option<Finding> {
    let node = &report.node;
    let peers = counts.iter().map(|(peer, _)| peer);
    (!counts.is_empty()).then(|| Finding {
        kind: Kind::ReplicasDiffer,
        severity: Severity::Warning,
        nodes: std::iter::once(node).chain(peers.clone()).cloned().collect(),
        summary: format!("replicas on {node} and {} do not converge", list(peers.map(ToString::to_string))),
        evidence,
        remedy: remedy.to_owned(),
    })
}

fn rejected_records(report: &NodeReport) -> Option<Finding> {
    let counts = &report.details.repair.rejected;
    let evidence = format!("partitions in which one replica rejects the other's records: {}", partitions(counts));
    let remedy = "search the first node's log for `replicas differ`; a replica may be out of disk space or memory";
    divergence(report, counts, evidence, remedy)
}

fn failing_repairs(report: &NodeReport) -> Option<Finding> {
    // Skip peers with rejected records: `rejected_records` already reports them with a more specific cause.
    let rejected = &report.details.repair.rejected;
    let is_new = |(peer, _): &&(NodeName, u64)| !rejected.iter().any(|(name, _)| name == peer);
    let counts: Vec<(NodeName, u64)> = report.details.repair.stuck.iter().filter(is_new).cloned().collect();
    let evidence = format!("partitions in which anti-entropy fails repeatedly: {}", partitions(&counts));
    let remedy =
        "run `dynamomini repair` to compare them now and see the error; under full load, anti-entropy is postponed";
    divergence(report, &counts, evidence, remedy)
}

fn too_many_siblings(node: &NodeName, warning: &SiblingWarning) -> Finding {
    let SiblingWarning { namespace, siblings, ago_ms } = warning;
    Finding {
        kind: Kind::TooManySiblings,
        severity: Severity::Warning,
        nodes: vec![node.clone()],
        summary: format!("siblings are accumulating in namespace {namespace}"),
        evidence: format!(
            "a key had {siblings} siblings when {node} wrote it {} ago; at {}, writes are rejected",
            duration(*ago_ms),
            limits::SIBLINGS_MAX
        ),
        remedy:
            "make writers use `set`, or `put` with the context of their last read; `dynamomini scan --values --json | \
         jq 'select(.siblings | length > 1)'` finds such keys"
                .to_owned(),
    }
}
