//! Reports what Redis clients have tried and this server does not support.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::RedisLimitation;

use crate::format::{duration, list, verb};
use crate::{Finding, Kind, QueryResult, Severity, responders};

/// Returns one finding for each remedy, with the counts of all nodes added up.
pub(super) fn find(queries: &[QueryResult]) -> Vec<Finding> {
    let mut by_remedy: BTreeMap<&str, Vec<(&NodeName, &RedisLimitation)>> = BTreeMap::new();
    for (_, report) in responders(queries) {
        for hit in &report.details.redis_limitations {
            by_remedy.entry(&hit.remedy).or_default().push((&report.node, hit));
        }
    }
    by_remedy.into_iter().map(|(remedy, hits)| finding(remedy, &hits)).collect()
}

fn finding(remedy: &str, hits: &[(&NodeName, &RedisLimitation)]) -> Finding {
    let nodes: BTreeSet<&NodeName> = hits.iter().map(|(node, _)| *node).collect();
    let clients: BTreeSet<&String> = hits.iter().flat_map(|(_, hit)| &hit.clients).collect();
    let ago_ms = hits.iter().map(|(_, hit)| hit.ago_ms).min().unwrap_or(0);
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for (_, hit) in hits {
        let count = counts.entry(&hit.subject).or_default();
        *count = count.saturating_add(hit.count);
    }

    let describe = |(subject, count): (&str, u64)| match count {
        1 => format!("{subject} (once)"),
        _ => format!("{subject} ({count} times)"),
    };
    Finding {
        kind: Kind::RedisLimitation,
        severity: Severity::Warning,
        nodes: nodes.into_iter().cloned().collect(),
        summary: format!(
            "Redis clients hit a limitation: {}",
            counts.into_iter().map(describe).collect::<Vec<_>>().join(", ")
        ),
        evidence: format!(
            "last seen {} ago; the {} {}",
            duration(ago_ms),
            verb(clients.len(), "client is", "clients include"),
            list(clients.into_iter().cloned())
        ),
        remedy: remedy.to_owned(),
    }
}
