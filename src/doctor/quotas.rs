//! Reports the namespaces that reject new data because of their quotas, or that soon will.

use std::collections::BTreeMap;

use crate::common::meter::quantity;
use crate::doctor::{Finding, Kind, QueryResult, Severity, responders};
use crate::model::types::Namespace;
use crate::wire::examine::QuotaUsage;

/// The percentage from which a quota counts as used up. Writes fail before the last byte is used.
const FULL_PERCENT: u64 = 99;

/// The limit of a quota that is closest to being reached.
struct TightestLimit {
    percent: u64,
    flag: &'static str,
    description: String,
    is_cache: bool,
}

/// Returns one finding for each such namespace. Every node enforces its own estimate, so the highest one counts.
pub(super) fn find(queries: &[QueryResult]) -> Vec<Finding> {
    let mut limits: BTreeMap<&Namespace, TightestLimit> = BTreeMap::new();
    for reported in responders(queries).flat_map(|(_, report)| &report.details.tight_quotas) {
        let Some(limit) = tightest_limit(reported) else { continue };
        if limits.get(&reported.namespace).is_none_or(|known| known.percent < limit.percent) {
            limits.insert(&reported.namespace, limit);
        }
    }
    limits.into_iter().map(|(namespace, limit)| finding(namespace, limit)).collect()
}

fn tightest_limit(QuotaUsage { quota, usage, .. }: &QuotaUsage) -> Option<TightestLimit> {
    let limit = |used: u64, max: u64, flag, description| TightestLimit {
        percent: used.saturating_mul(100) / max.max(1),
        flag,
        description,
        is_cache: quota.is_cache(),
    };
    let keys = quota.max_keys.map(|max| limit(usage.keys, max, "--max-keys", format!("{} of {max} keys", usage.keys)));
    let bytes = quota.max_bytes.map(|max| {
        let description = format!("{} of {}", quantity::bytes(usage.bytes), quantity::bytes(max));
        limit(usage.bytes, max, "--max-bytes", description)
    });
    keys.into_iter().chain(bytes).max_by_key(|limit| limit.percent)
}

fn finding(namespace: &Namespace, limit: TightestLimit) -> Finding {
    let TightestLimit { percent, flag, description, is_cache } = limit;
    let (severity, summary) = if percent >= FULL_PERCENT {
        (Severity::Critical, format!("namespace {namespace} has reached its quota, and rejects new data"))
    } else {
        (Severity::Warning, format!("namespace {namespace} has used {percent}% of its quota"))
    };
    let eviction = if is_cache { ", and its eviction policy finds no key to evict" } else { "" };
    Finding {
        kind: Kind::QuotaFull,
        severity,
        nodes: Vec::new(),
        summary,
        evidence: format!("it holds about {description}{eviction}"),
        remedy: format!("delete keys, or raise the limit with `dynamomini namespace set {namespace} {flag}`"),
    }
}
