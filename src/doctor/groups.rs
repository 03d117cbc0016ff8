//! Reports the key groups that make their owners much fuller than the other nodes.

use std::collections::BTreeMap;

use dynamomini_common::escape::{escape, join};
use dynamomini_common::meter::quantity;
use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::{LargestGroup, NodeReport};

use crate::{Finding, Kind, QueryResult, Severity, responders};

/// The size below which no group is worth an operator's attention.
const BYTES_MIN: u64 = 16 * 1024 * 1024;

/// Returns one finding for each group that makes a node half as full again, if some other node is that much emptier.
pub(super) fn find(queries: &[QueryResult]) -> Vec<Finding> {
    let reports: Vec<&NodeReport> = responders(queries).map(|(_, report)| report).collect();
    let mut large: BTreeMap<_, (&LargestGroup, Vec<NodeName>)> = BTreeMap::new();
    for report in &reports {
        let Some(group) = &report.details.largest_group else { continue };
        if group.bytes >= BYTES_MIN && group.bytes >= group.node_bytes / 3 {
            let (_, owners) = large.entry((&group.namespace, &group.tag)).or_insert((group, Vec::new()));
            owners.push(report.node.clone());
        }
    }

    let mut findings = Vec::new();
    for (group, owners) in large.into_values() {
        let (owning, others): (Vec<&NodeReport>, Vec<&NodeReport>) =
            reports.iter().partition(|report| owners.contains(&report.node));
        let fullest = owning.iter().map(|report| report.storage.bytes).max().unwrap_or(0);
        let emptiest = others.iter().map(|report| report.storage.bytes).min();
        if emptiest.is_some_and(|emptiest| emptiest <= fullest / 4 * 3) {
            findings.push(finding(group, owners));
        }
    }
    findings
}

fn finding(group: &LargestGroup, owners: Vec<NodeName>) -> Finding {
    let LargestGroup { namespace, tag, bytes, node_bytes } = group;
    Finding {
        kind: Kind::LargeGroup,
        severity: Severity::Warning,
        summary: format!(
            "key group {{{}}} of namespace {namespace} makes {} much fuller than other nodes",
            escape(tag),
            join(&owners)
        ),
        nodes: owners,
        evidence: format!(
            "the group has at least {} of the {} on its first owner; a group cannot be divided among nodes",
            quantity::bytes(*bytes),
            quantity::bytes(*node_bytes)
        ),
        remedy:
            "give its keys more specific hash tags, for example one for each month, or move them to a namespace that \
                 was created with --groups false"
                .to_owned(),
    }
}
