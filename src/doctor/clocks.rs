//! Detects clock skew, and identifies the wrong clock if enough other nodes agree.

use crate::doctor::words::{names, span};
use crate::doctor::{Answer, Finding, Kind, Severity, well};
use crate::model::types::NodeName;

/// Clock skew above this is reported.
const OFF_MS: i64 = 1_000;
/// Beyond this skew, other nodes no longer advance their clocks to a node's timestamps.
const FAR_OFF_MS: i64 = 60_000;

/// Describes a clock's offset from the other clocks, if it is large enough to report.
pub fn wrong_clock(offset_ms: i32) -> Option<String> {
    (i64::from(offset_ms).abs() > OFF_MS).then(|| distance(offset_ms.into()))
}

fn distance(offset_ms: i64) -> String {
    let way = if offset_ms > 0 { "ahead of" } else { "behind" };
    format!("{} s {way}", offset_ms.unsigned_abs() / 1_000)
}

/// Returns each node's clock offset from the caller's clock and the uncertainty of that offset, in milliseconds.
pub(super) fn offsets(answers: &[Answer]) -> Vec<(&NodeName, i64, i64)> {
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    let offset = |(answer, said): (&'_ Answer, &'_ crate::wire::examine::NodeReport)| {
        signed(said.wall_ms).saturating_sub(signed(answer.at_ms))
    };
    well(answers).map(|both| (&both.0.node, offset(both), signed(both.0.within_ms))).collect()
}

/// Returns the median offset from the caller's clock, which serves as the cluster's reference time.
pub(super) fn median(offsets: &[(&NodeName, i64, i64)]) -> i64 {
    let mut sorted: Vec<i64> = offsets.iter().map(|(_, offset, _)| *offset).collect();
    sorted.sort_unstable();
    sorted.get(sorted.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

pub(super) fn find(answers: &[Answer]) -> Vec<Finding> {
    let offsets = offsets(answers);
    let remedy = |which: &str| format!("synchronise {which}: run an NTP service there, such as chrony");
    if let [(one, first, sure), (other, second, equally)] = offsets[..] {
        let apart = first.saturating_sub(second);
        let told = apart.abs() > OFF_MS + sure + equally;
        let finding = || Finding {
            kind: Kind::ClockWrong,
            severity: severity(apart),
            nodes: vec![one.clone(), other.clone()],
            what: format!("the clocks of {one} and {other} differ"),
            evidence: format!(
                "that of {one} is {} that of {other}; of two nobody knows which is wrong",
                distance(apart)
            ),
            remedy: remedy("both"),
        };
        return told.then(finding).into_iter().collect();
    }
    let middle = median(&offsets);
    let wrong = |(node, offset, sure): &(&NodeName, i64, i64)| {
        let off = offset.saturating_sub(middle);
        (off.abs() > OFF_MS + sure).then(|| Finding {
            kind: Kind::ClockWrong,
            severity: severity(off),
            nodes: vec![(*node).clone()],
            what: format!("the clock of {node} is wrong"),
            evidence: format!("it is {} those of most others ({})", distance(off), agreeing(&offsets, middle)),
            remedy: remedy("it"),
        })
    };
    offsets.iter().filter_map(wrong).collect()
}

fn severity(off_ms: i64) -> Severity {
    if off_ms.abs() > FAR_OFF_MS { Severity::Critical } else { Severity::Warning }
}

/// Describes the nodes whose clocks agree with the median.
fn agreeing(offsets: &[(&NodeName, i64, i64)], middle: i64) -> String {
    let agree = offsets.iter().filter(|(_, offset, sure)| offset.saturating_sub(middle).abs() <= OFF_MS + sure);
    let agree: Vec<(&NodeName, i64)> = agree.map(|(node, offset, _)| (*node, *offset)).collect();
    let apart = agree.iter().map(|(_, offset)| *offset).max().unwrap_or(0)
        - agree.iter().map(|(_, offset)| *offset).min().unwrap_or(0);
    let within = if apart < 1_000 { "a second".to_owned() } else { span(apart.unsigned_abs()) };
    format!("{} agree within {within}", names(agree.iter().map(|(node, _)| *node)))
}
