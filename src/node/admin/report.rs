//! A node's status as JSON, shared by `/status` and `dynamomini status --json`.

use std::time::Duration;

use dynamomini_common::meter::Distribution;
use dynamomini_doctor::{Availability, Diagnosis, Finding, StopVerdict};
use dynamomini_wire::hints::HintsFor;
use dynamomini_wire::status::{LayoutStatus, NodeStatus};
use dynamomini_wire::sync::SyncStatus;
use serde_json::{Map, Value, json};

/// Converts a node's status to a JSON object.
pub fn report(status: &NodeStatus) -> Value {
    let peers = status
        .peers
        .iter()
        .map(|peer| json!({"id": peer.name.as_str(), "quic": peer.quic, "state": peer.state, "rtt_us": peer.rtt_us}));
    let counters = status.counters.iter().map(|(name, count)| (name.clone(), json!(count)));
    let process = status.process.map(|usage| {
        json!({
            "pid": usage.pid,
            "cpu_s": usage.cpu.as_secs_f64(),
            "rss_bytes": usage.resident,
            "open_files": usage.open_files,
            "threads": usage.threads,
            "started_s": usage.started_s,
        })
    });
    json!({
        "id": status.node.as_str(),
        "version": status.version,
        "uptime_s": status.uptime_s,
        "engine": status.engine,
        "epoch": status.epoch.to_string(),
        "health": status.health,
        "ready": status.not_ready.is_empty(),
        "not_ready": status.not_ready,
        "keys": status.has_size().then_some(status.keys),
        "bytes": status.has_size().then_some(status.bytes),
        "hints": status.hints,
        "hints_counted": status.hints_counted,
        "hints_for": status.hints_for.iter().map(hints_for).collect::<Vec<_>>(),
        "gossip": status.gossip,
        "connections": status.connections,
        "in_flight": status.in_flight,
        "pid": status.process.map(|usage| usage.pid),
        "process": process,
        "peers": peers.collect::<Vec<_>>(),
        "counters": counters.collect::<Map<_, _>>(),
        "requests": latencies(&status.requests),
        "storage": latencies(&status.storage),
        "sync": sync(&status.sync),
        "layout": layout(&status.layout),
    })
}

/// Converts a diagnosis to a JSON object, shared by `/health`, `/cluster` and `dynamomini doctor --json`.
pub fn health(diagnosis: &Diagnosis) -> Value {
    let availability = |entry: &Availability| {
        json!({
            "namespaces": entry.namespaces, "replicas": entry.replicas, "partitions": entry.partitions(),
            "all_replicas": entry.all_replicas, "quorum": entry.quorum, "no_quorum": entry.no_quorum(),
            "no_replica": entry.no_replica,
        })
    };
    json!({
        "healthy": diagnosis.is_healthy(),
        "findings": findings(&diagnosis.findings),
        "merged": findings(&diagnosis.merged),
        "accepted": findings(&diagnosis.accepted),
        "notes": diagnosis.notes,
        "availability": diagnosis.availability.iter().map(availability).collect::<Vec<_>>(),
    })
}

/// Converts a verdict to a JSON object, shared by `/health/safe-to-stop` and `dynamomini cluster safe-to-stop --json`.
pub fn stop_verdict(verdict: &StopVerdict) -> Value {
    json!({
        "safe": *verdict == StopVerdict::Safe,
        "permanent": matches!(verdict, StopVerdict::Never(_)),
        "reasons": verdict.reasons(),
    })
}

fn findings(findings: &[Finding]) -> Value {
    let object = |finding: &Finding| {
        json!({
            "finding": finding.kind.as_str(),
            "severity": finding.severity.as_str(),
            "nodes": finding.nodes.iter().map(|node| node.as_str()).collect::<Vec<_>>(),
            "what": finding.summary,
            "evidence": finding.evidence,
            "remedy": finding.remedy,
        })
    };
    findings.iter().map(object).collect()
}

/// Converts the summary of the hints stored for one peer to JSON.
pub fn hints_for(hints: &HintsFor) -> Value {
    json!({
        "id": hints.name.as_str(), "count": hints.count, "bytes": hints.bytes, "oldest_ms": hints.oldest_ms,
        "marked": hints.marked,
    })
}

/// Converts the node's layout version and any ownership change in progress to JSON.
fn layout(layout: &LayoutStatus) -> Value {
    let change = layout.change.as_ref().map(|change| {
        json!({
            "task": format!("layout-{}", change.since), "stage": change.stage.as_str(), "what": change.what,
            "copies_left": change.copies_left,
        })
    });
    json!({"version": layout.version, "change": change})
}

/// Converts a node's anti-entropy status to JSON.
pub fn sync(sync: &SyncStatus) -> Value {
    let peers = sync.peers.iter().map(|peer| {
        json!({
            "id": peer.name.as_str(), "trees": peer.trees, "verified": peer.verified, "oldest_ms": peer.oldest_ms,
            "records_in": peer.records_in, "records_out": peer.records_out,
            "bytes_in": peer.bytes_in, "bytes_out": peer.bytes_out,
        })
    });
    json!({"partitions": sync.partitions, "known": sync.known, "peers": peers.collect::<Vec<_>>()})
}

/// Maps the name of each distribution to its count and latency percentiles.
fn latencies(distributions: &[(String, Distribution)]) -> Map<String, Value> {
    distributions.iter().map(|(name, distribution)| (name.clone(), latency(distribution))).collect()
}

/// Returns the count and latency percentiles of one distribution, in microseconds.
pub(crate) fn latency(distribution: &Distribution) -> Value {
    let micros = |latency: Duration| u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
    let percentile = |per_mille| distribution.per_mille(per_mille).map(micros);
    json!({"count": distribution.count(), "p50_us": percentile(500), "p99_us": percentile(990), "p999_us": percentile(999)})
}
