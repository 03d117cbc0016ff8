//! Detects links between members that keep losing packets.

use std::collections::BTreeSet;

use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::LinkReport;

use crate::format::list;
use crate::{Finding, Kind, QueryResult, Severity, responders};

/// The share of lost packets from which a link is reported.
const LOSS_MIN: f64 = 0.03;
/// The number of separate losses that a link must have had. A short outage loses many packets at once.
const LOSS_EVENTS_MIN: u32 = 4;
/// A link that has lost nothing for this long is healthy, even if too little traffic has passed to lower its estimate.
const SINCE_LOSS_MAX_MS: u64 = 15_000;

/// Checks whether a link keeps losing a significant share of its packets.
pub fn is_lossy(link: &LinkReport) -> bool {
    link.loss() >= LOSS_MIN
        && link.loss_events >= LOSS_EVENTS_MIN
        && link.since_loss_ms.is_some_and(|since| since <= SINCE_LOSS_MAX_MS)
}

/// One direction of a lossy link.
struct LossyLink<'a> {
    from: &'a NodeName,
    to: &'a NodeName,
    loss: f64,
}

/// Returns one finding for all lossy links. Members in `diagnosed` are skipped because they already have a finding.
pub(super) fn find(queries: &[QueryResult], diagnosed: &[NodeName]) -> Option<Finding> {
    let mut links = Vec::new();
    for (query, report) in responders(queries) {
        for link in report.details.links.iter().filter(|link| is_lossy(link)) {
            if !diagnosed.contains(&query.node) && !diagnosed.contains(&link.peer) {
                links.push(LossyLink { from: &query.node, to: &link.peer, loss: link.loss() });
            }
        }
    }
    links.sort_by(|a, b| b.loss.total_cmp(&a.loss));
    let worst = links.first()?;

    let nodes: BTreeSet<&NodeName> = links.iter().flat_map(|link| [link.from, link.to]).collect();
    let is_common = |node: &&&NodeName| links.iter().all(|link| link.from == **node || link.to == **node);
    let summary = match nodes.iter().find(is_common) {
        _ if links.len() == 1 => format!("the link from {} to {} loses packets", worst.from, worst.to),
        _ if nodes.len() == 2 => {
            let (first, second) = (worst.from.min(worst.to), worst.from.max(worst.to));
            format!("the link between {first} and {second} loses packets in both directions")
        }
        Some(node) if links.iter().all(|link| link.from == *node) => format!("the links from {node} lose packets"),
        Some(node) if links.iter().all(|link| link.to == *node) => format!("the links to {node} lose packets"),
        Some(node) => format!("the links of {node} lose packets"),
        None => format!("the links between {} members lose packets", nodes.len()),
    };
    let rates = links.iter().map(|link| format!("{:.0}% from {} to {}", link.loss * 100.0, link.from, link.to));
    Some(Finding {
        kind: Kind::PacketLoss,
        severity: Severity::Warning,
        nodes: nodes.into_iter().cloned().collect(),
        summary,
        evidence: format!("the recent loss is {}", list(rates)),
        remedy:
            "check these links for faults, congestion and rate limits; if the loss is expected, add packet_loss to \
                 doctor.accepted"
                .to_owned(),
    })
}
