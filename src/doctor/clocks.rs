//! Detects clock skew. If enough nodes agree on the time, also identifies the node whose clock is wrong.

use dynamomini_common::clock_skew::{SKEW_WARNING_MS, describe_offset};
use dynamomini_model::types::NodeName;

use crate::format::{duration, names};
use crate::{Finding, Kind, QueryResult, Severity, responders};

/// If a node's clock is ahead by more than this, other nodes no longer advance their hybrid logical clocks to its
/// timestamps.
const SKEW_CRITICAL_MS: i64 = 60_000;

/// Returns each node's clock offset and the uncertainty of that offset, in milliseconds. Offsets are relative to the
/// clock of the host that collected the reports.
pub(super) fn offsets(queries: &[QueryResult]) -> Vec<(&NodeName, i64, i64)> {
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    let offset = |(query, report): (&'_ QueryResult, &'_ dynamomini_wire::examine::NodeReport)| {
        signed(report.details.wall_ms).saturating_sub(signed(query.at_ms))
    };
    responders(queries).map(|pair| (&pair.0.node, offset(pair), signed(pair.0.uncertainty_ms))).collect()
}

/// Returns the median of the nodes' clock offsets. The clock with the median offset serves as the cluster's reference
/// time.
pub(super) fn median(offsets: &[(&NodeName, i64, i64)]) -> i64 {
    let mut sorted: Vec<i64> = offsets.iter().map(|(_, offset, _)| *offset).collect();
    sorted.sort_unstable();
    sorted.get(sorted.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

pub(super) fn find(queries: &[QueryResult]) -> Vec<Finding> {
    let offsets = offsets(queries);
    let remedy = |clocks: &str| format!("synchronize {clocks} with an NTP service such as chrony");
    if let [(first_node, first, uncertainty), (other, second, other_uncertainty)] = offsets[..] {
        let skew = first.saturating_sub(second);
        let is_skewed = skew.abs() > SKEW_WARNING_MS + uncertainty + other_uncertainty;
        let finding = || Finding {
            kind: Kind::ClockSkew,
            severity: severity(skew),
            nodes: vec![first_node.clone(), other.clone()],
            summary: format!("the clocks of {first_node} and {other} differ"),
            evidence: format!(
                "the clock of {first_node} is {} that of {other}; with only two nodes, either may be wrong",
                describe_offset(skew)
            ),
            remedy: remedy("both clocks"),
        };
        return is_skewed.then(finding).into_iter().collect();
    }
    let median_offset = median(&offsets);
    let wrong = |(node, offset, uncertainty): &(&NodeName, i64, i64)| {
        let deviation = offset.saturating_sub(median_offset);
        (deviation.abs() > SKEW_WARNING_MS + uncertainty).then(|| Finding {
            kind: Kind::ClockSkew,
            severity: severity(deviation),
            nodes: vec![(*node).clone()],
            summary: format!("the clock of {node} is wrong"),
            evidence: format!(
                "it is {} the majority ({})",
                describe_offset(deviation),
                agreeing(&offsets, median_offset)
            ),
            remedy: remedy("the clock"),
        })
    };
    let findings: Vec<Finding> = offsets.iter().filter_map(wrong).collect();
    if findings.is_empty() || 2 * findings.len() < offsets.len() {
        return findings;
    }

    let times = || offsets.iter().map(|(_, offset, _)| *offset);
    let spread = times().max().unwrap_or(0).saturating_sub(times().min().unwrap_or(0));
    vec![Finding {
        kind: Kind::ClockSkew,
        severity: severity(spread),
        nodes: offsets.iter().map(|(node, ..)| (*node).clone()).collect(),
        summary: "the clocks of the nodes differ".to_owned(),
        evidence: format!(
            "they differ by up to {} s, and no majority agrees, so any of them may be wrong",
            spread / 1_000
        ),
        remedy: remedy("all clocks"),
    }]
}

fn severity(skew_ms: i64) -> Severity {
    if skew_ms.abs() > SKEW_CRITICAL_MS { Severity::Critical } else { Severity::Warning }
}

/// Describes the nodes whose clocks agree with the median.
fn agreeing(offsets: &[(&NodeName, i64, i64)], median_offset: i64) -> String {
    let agree = offsets
        .iter()
        .filter(|(_, offset, uncertainty)| offset.saturating_sub(median_offset).abs() <= SKEW_WARNING_MS + uncertainty);
    let agree: Vec<(&NodeName, i64)> = agree.map(|(node, offset, _)| (*node, *offset)).collect();
    let skew = agree.iter().map(|(_, offset)| *offset).max().unwrap_or(0)
        - agree.iter().map(|(_, offset)| *offset).min().unwrap_or(0);
    let within = if skew < 1_000 { "a second".to_owned() } else { duration(skew.unsigned_abs()) };
    format!("{} agree within {within}", names(agree.iter().map(|(node, _)| *node)))
}
