//! Detects differences in settings that must be the same on all nodes.

use std::collections::{BTreeMap, BTreeSet};

use crate::doctor::words::names;
use crate::doctor::{Answer, Finding, Kind, Severity, well};
use crate::model::types::NodeName;

/// The value shown for a node that does not have a setting.
const MISSING: &str = "not there";

pub(super) fn find(answers: &[Answer]) -> Vec<Finding> {
    let names_of_all: BTreeSet<&str> =
        well(answers).flat_map(|(_, said)| said.settings.iter().map(|(name, _)| name.as_str())).collect();
    let mut findings: Vec<Finding> = names_of_all.into_iter().filter_map(|name| differs(name, answers)).collect();
    findings.extend(well(answers).filter(|(_, said)| !said.overruled.is_empty()).map(|(answer, said)| Finding {
        kind: Kind::SettingsDiffer,
        severity: Severity::Warning,
        nodes: vec![answer.node.clone()],
        what: format!("the configuration of {} says otherwise than the cluster", answer.node),
        evidence: said.overruled.join("; "),
        remedy: "write into it what the cluster goes by".to_owned(),
    }));
    findings
}

fn differs(name: &str, answers: &[Answer]) -> Option<Finding> {
    let mut values: BTreeMap<&str, Vec<&NodeName>> = BTreeMap::new();
    for (answer, said) in well(answers) {
        let own = said.settings.iter().find(|(own, _)| own == name).map_or(MISSING, |(_, value)| value);
        values.entry(own).or_default().push(&answer.node);
    }
    let most = *values.iter().max_by_key(|(_, nodes)| nodes.len())?.0;
    let others: Vec<&NodeName> =
        values.iter().filter(|(value, _)| **value != most).flat_map(|(_, nodes)| nodes.iter().copied()).collect();
    let told = values.iter().map(|(value, nodes)| format!("{value} on {}", names(nodes.iter().copied())));
    (!others.is_empty()).then(|| Finding {
        kind: Kind::SettingsDiffer,
        severity: Severity::Warning,
        nodes: others.iter().map(|node| (*node).clone()).collect(),
        what: format!("{name} is not the same on all nodes"),
        evidence: format!("it is {}", told.collect::<Vec<_>>().join(", and ")),
        remedy: format!("write the same into the configuration of {}, and restart", names(others.iter().copied())),
    })
}
