//! Detects differences in settings that must be the same on all nodes.

use std::collections::{BTreeMap, BTreeSet};

use crate::doctor::format::names;
use crate::doctor::{Finding, Kind, QueryResult, Severity, responders};
use crate::model::types::NodeName;

/// The value shown for a node that does not have a setting.
const MISSING: &str = "not set";

pub(super) fn find(queries: &[QueryResult]) -> Vec<Finding> {
    let all_names: BTreeSet<&str> =
        responders(queries).flat_map(|(_, report)| report.settings.iter().map(|(name, _)| name.as_str())).collect();
    let mut findings: Vec<Finding> = all_names.into_iter().filter_map(|name| differs(name, queries)).collect();
    findings.extend(responders(queries).filter(|(_, report)| !report.overridden.is_empty()).map(|(query, report)| {
        Finding {
            kind: Kind::SettingsDiffer,
            severity: Severity::Warning,
            nodes: vec![query.node.clone()],
            summary: format!("the configuration of {} differs from the cluster's settings", query.node),
            evidence: report.overridden.join("; "),
            remedy: "update the configuration to match the cluster".to_owned(),
        }
    }));
    findings
}

fn differs(name: &str, queries: &[QueryResult]) -> Option<Finding> {
    let mut values: BTreeMap<&str, Vec<&NodeName>> = BTreeMap::new();
    for (query, report) in responders(queries) {
        let own = report.settings.iter().find(|(own, _)| own == name).map_or(MISSING, |(_, value)| value);
        values.entry(own).or_default().push(&query.node);
    }
    let majority = *values.iter().max_by_key(|(_, nodes)| nodes.len())?.0;
    let others: Vec<&NodeName> =
        values.iter().filter(|(value, _)| **value != majority).flat_map(|(_, nodes)| nodes.iter().copied()).collect();
    let descriptions = values.iter().map(|(value, nodes)| format!("{value} on {}", names(nodes.iter().copied())));
    (!others.is_empty()).then(|| Finding {
        kind: Kind::SettingsDiffer,
        severity: Severity::Warning,
        nodes: others.iter().map(|node| (*node).clone()).collect(),
        summary: format!("{name} differs between nodes"),
        evidence: format!("it is {}", descriptions.collect::<Vec<_>>().join(", and ")),
        remedy: format!("use the same value in the configuration of {}, then restart", names(others.iter().copied())),
    })
}
