//! Detects replicas that do not converge and keys that accumulate siblings.

use crate::common::limits;
use crate::doctor::words::{list, span};
use crate::doctor::{Answer, Finding, Kind, Severity, well};
use crate::model::types::NodeName;
use crate::wire::examine::{NodeReport, SiblingWarning};

pub(super) fn find(answers: &[Answer]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (_, checkup) in well(answers) {
        findings.extend(refused(checkup));
        findings.extend(stuck(checkup));
        findings.extend(checkup.siblings.as_ref().map(|crowd| crowded(&checkup.node, crowd)));
    }
    findings
}

fn partitions(with: &[(NodeName, u64)]) -> String {
    list(with.iter().map(|(peer, count)| format!("{count} with {peer}")))
}

fn differ(checkup: &NodeReport, with: &[(NodeName, u64)], evidence: String, remedy: &str) -> Option<Finding> {
    let node = &checkup.node;
    let peers = with.iter().map(|(peer, _)| peer);
    (!with.is_empty()).then(|| Finding {
        kind: Kind::ReplicasDiffer,
        severity: Severity::Warning,
        nodes: std::iter::once(node).chain(peers.clone()).cloned().collect(),
        what: format!("replicas on {node} and {} do not become equal", list(peers.map(ToString::to_string))),
        evidence,
        remedy: remedy.to_owned(),
    })
}

fn refused(checkup: &NodeReport) -> Option<Finding> {
    let with = &checkup.repair.refused;
    let evidence =
        format!("partitions in which one side does not take over records of the other: {}", partitions(with));
    let remedy =
        "`replicas differ` in the log of the first says why; an older version of the program may not know their form";
    differ(checkup, with, evidence, remedy)
}

fn stuck(checkup: &NodeReport) -> Option<Finding> {
    // Skip peers with rejected records: `refused` already reports them with a more specific cause.
    let refused = &checkup.repair.refused;
    let is_new = |(peer, _): &&(NodeName, u64)| !refused.iter().any(|(told, _)| told == peer);
    let with: Vec<(NodeName, u64)> = checkup.repair.stuck.iter().filter(is_new).cloned().collect();
    let evidence = format!("partitions whose comparison fails again and again: {}", partitions(&with));
    let remedy = "`dynamomini repair` compares them now and says what is in the way; under full load they wait";
    differ(checkup, &with, evidence, remedy)
}

fn crowded(node: &NodeName, crowd: &SiblingWarning) -> Finding {
    let SiblingWarning { namespace, siblings, ago_ms } = crowd;
    Finding {
        kind: Kind::SiblingsPileUp,
        severity: Severity::Warning,
        nodes: vec![node.clone()],
        what: format!("siblings pile up in namespace {namespace}"),
        evidence: format!(
            "a key had {siblings} of them when {node} wrote it {} ago; at {} writes are refused",
            span(*ago_ms),
            limits::SIBLINGS_MAX
        ),
        remedy: "have its writers use `set`, or `put` with the context of what they read; \
                 `dynamomini scan --values --json | jq 'select(.siblings | length > 1)'` finds such keys"
            .to_owned(),
    }
}
