//! Detects differences in settings that must be the same on all nodes.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_model::types::NodeName;
use dynamomini_placement::redis_routes::SettingConflict;
use dynamomini_wire::examine::NodeReport;

use crate::format::names;
use crate::{Finding, Kind, QueryResult, Severity, responders};

/// The value shown for a node that does not have a setting.
const MISSING: &str = "not set";

pub(super) fn find(queries: &[QueryResult]) -> Vec<Finding> {
    // A node with an older catalog has missed a namespace change, which it will learn without the operator's help.
    let newest = responders(queries).filter_map(|(_, report)| report.catalog_version).max();
    let is_current = |report: &&NodeReport| report.catalog_version.is_none_or(|own| Some(own) == newest);
    let current: Vec<&NodeReport> = responders(queries).map(|(_, report)| report).filter(is_current).collect();

    let all_names: BTreeSet<&str> =
        current.iter().flat_map(|report| report.details.settings.iter().map(|(name, _)| name.as_str())).collect();
    all_names.into_iter().filter_map(|name| differs(name, &current)).collect()
}

fn differs(name: &str, reports: &[&NodeReport]) -> Option<Finding> {
    let mut values: BTreeMap<&str, Vec<&NodeName>> = BTreeMap::new();
    for report in reports {
        let own = report.details.settings.iter().find(|(own, _)| own == name).map_or(MISSING, |(_, value)| value);
        values.entry(own).or_default().push(&report.node);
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

/// Returns one finding for each value of a setting because of which nodes reject Redis keys.
pub(super) fn route_conflicts(queries: &[QueryResult]) -> Vec<Finding> {
    let mut conflicts: BTreeMap<&SettingConflict, Vec<NodeName>> = BTreeMap::new();
    for (_, report) in responders(queries) {
        for conflict in &report.details.route_conflicts {
            conflicts.entry(conflict).or_default().push(report.node.clone());
        }
    }

    let show = |value: &str| if value.is_empty() { MISSING.to_owned() } else { format!("\"{value}\"") };
    let finding = |(SettingConflict { name, own, cluster }, nodes): (&SettingConflict, Vec<NodeName>)| {
        let listed = names(&nodes);
        Finding {
            kind: Kind::SettingsDiffer,
            severity: Severity::Critical,
            summary: format!("{name} on {listed} differs from the cluster's, so the affected Redis keys fail there"),
            evidence: format!("it is {} on {listed}, and {} for the cluster", show(own), show(cluster)),
            remedy: format!(
                "use the cluster's value in the configuration of {listed}, then restart; the cluster adopts another \
                 value once all members run with it"
            ),
            nodes,
        }
    };
    conflicts.into_iter().map(finding).collect()
}
