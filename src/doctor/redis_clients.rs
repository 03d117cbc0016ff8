//! Reports full Redis listeners, and what Redis clients have tried and this server does not support.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_model::types::NodeName;
use dynamomini_wire::examine::{NodeReport, RedisConnections, RedisLimitation};

use crate::format::{duration, list, verb};
use crate::{Finding, Kind, QueryResult, Severity, responders};

/// The percentage of `redis.max_connections` from which a listener is reported.
const CONNECTIONS_PERCENT_WARNING: u64 = 90;

/// Reports the listeners that reject new clients, or soon will.
pub(super) fn full_listeners(queries: &[QueryResult]) -> Vec<Finding> {
    responders(queries).filter_map(|(_, report)| full_listener(report)).collect()
}

fn full_listener(report: &NodeReport) -> Option<Finding> {
    let node = &report.node;
    let RedisConnections { open, limit, rejected } = report.details.redis_connections?;
    let (severity, summary) = if open >= limit {
        (Severity::Critical, format!("{node} rejects new Redis connections"))
    } else if open.saturating_mul(100) >= limit.saturating_mul(CONNECTIONS_PERCENT_WARNING) {
        (Severity::Warning, format!("{node} is close to its limit of Redis connections"))
    } else {
        return None;
    };
    Some(Finding {
        kind: Kind::RedisConnections,
        severity,
        nodes: vec![node.clone()],
        summary,
        evidence: format!("{} of {limit} connections are open; rejected since its start: {rejected}", open.min(limit)),
        remedy: "look for an application that leaks connections with `CLIENT LIST` on another node; otherwise set \
                 redis.idle_timeout_ms, or raise redis.max_connections"
            .to_owned(),
    })
}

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
        // One mistyped command causes this finding, and the cluster is no less healthy for it.
        severity: Severity::Note,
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
