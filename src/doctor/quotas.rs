//! Reports the namespaces that reject new data because of their quotas, or that soon will, and the caches that lose their
//! memory to tombstones.

use std::collections::BTreeMap;

use dynamomini_common::meter::quantity;
use dynamomini_model::types::Namespace;
use dynamomini_wire::examine::{NodeReport, QuotaUsage};

use crate::{Finding, Kind, QueryResult, Severity, responders};

/// The percentage from which a quota counts as used up. Writes fail before the last byte is used.
const FULL_PERCENT: u64 = 99;

/// The limit of a quota that is closest to being reached.
struct TightestLimit {
    percent: u64,
    flag: &'static str,
    description: String,
    is_cache: bool,
}

pub(super) fn find(queries: &[QueryResult]) -> Vec<Finding> {
    let mut findings = tight_quotas(queries);
    findings.extend(responders(queries).filter_map(|(_, report)| displaced_caches(report)));
    findings
}

/// Reports a node whose caches shrink because of tombstones. Eviction keeps its memory below the level of a warning.
fn displaced_caches(report: &NodeReport) -> Option<Finding> {
    let NodeReport { node, storage, details, .. } = report;
    let cache_keys = details.cache_keys_in_shortage?;
    let tombstones = details.gc.tombstones;
    // If tombstones are a small part of all records, then the live keys of other namespaces have taken the memory.
    if tombstones <= cache_keys || tombstones < storage.keys / 4 {
        return None;
    }
    Some(Finding {
        kind: Kind::MemoryLow,
        severity: Severity::Warning,
        nodes: vec![node.clone()],
        summary: format!("the caches on {node} are shrinking, because tombstones take their memory"),
        evidence: format!(
            "it evicts keys for lack of memory, and holds {cache_keys} cached keys and {tombstones} tombstones; an evicted \
             or deleted key uses memory until its tombstone is collected, by default after 10 to 20 minutes"
        ),
        remedy: "raise the memory limit (the cgroup limit and storage.memory_limit_mib) or add nodes, so that the \
                 tombstones fit too, or write fewer new keys"
            .to_owned(),
    })
}

/// Returns one finding for each namespace that is near its quota. Every node enforces its own estimate, so the highest
/// one counts.
fn tight_quotas(queries: &[QueryResult]) -> Vec<Finding> {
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
        remedy: format!("delete keys, or raise the limit with `dynamomini namespace set {namespace} {flag} LIMIT`"),
    }
}
