//! The cluster overview as JSON, for the web page.

use std::collections::{BTreeMap, BTreeSet};

use dynamomini_common::env::millis;
use dynamomini_common::meter::Distribution;
use dynamomini_doctor::{NodeState, QueryResult, is_lossy};
use dynamomini_model::types::{Namespace, NamespacePolicy, RateLimit, Site, Zone};
use dynamomini_wire::examine::{LinkReport, NodeReport, TrafficInterval};
use dynamomini_wire::gossip::{MemberStatus, MembersReport};
use dynamomini_wire::tasks::{Task, TaskKind};
use serde_json::{Value, json};

use crate::admin::report;
use crate::{Overview, Share};

/// Builds the JSON object with all data that the page displays.
pub(crate) fn object(overview: &Overview) -> Value {
    let Overview { cluster, partitions, members, shares, examination, activity, namespaces, .. } = overview;
    let reports: BTreeMap<&str, &QueryResult> =
        examination.reports.iter().map(|node_report| (node_report.node.as_str(), node_report)).collect();
    let shares_by_node: BTreeMap<&str, &Share> = shares.iter().map(|share| (share.node.as_str(), share)).collect();
    let member = |member: &MemberStatus| {
        let name = member.name.as_str();
        self::member(member, reports.get(name).copied(), shares_by_node.get(name).copied())
    };
    let health = report::health(&examination.diagnosis);
    let site_links = site_links(members, &reports);
    json!({
        "cluster": cluster,
        "node": members.node.as_str(),
        "partitions": partitions,
        "gossip": members.gossip,
        "findings": health["findings"],
        "merged": health["merged"],
        "availability": health["availability"],
        "namespaces": namespaces.iter().map(|entry| namespace(overview, entry)).collect::<Vec<_>>(),
        "accepted": health["accepted"],
        "site_lag": site_links.iter().filter(|link| !link["writes"].is_null()).collect::<Vec<_>>(),
        "site_links": site_links,
        "members": members.members.iter().map(member).collect::<Vec<_>>(),
        "tasks": tasks(&examination.reports),
        "latency": latency(&examination.reports),
        "hour": activity.intervals.iter().map(interval).collect::<Vec<_>>(),
    })
}

fn site_of(member: &MemberStatus) -> Site {
    member.zone.parse::<Zone>().map(|zone| zone.site()).unwrap_or_default()
}

/// Describes how far each site is behind each other site, and the round trip between them. A value is null if no node has
/// reported it.
fn site_links(members: &MembersReport, reports: &BTreeMap<&str, &QueryResult>) -> Vec<Value> {
    // Only the members of the layout are asked for a report.
    let owners = || members.members.iter().filter(|member| reports.contains_key(member.name.as_str()));
    let link = |site: &Site, source: &Site| {
        let senders: Vec<&MemberStatus> = owners().filter(|member| site_of(member) == *source).collect();
        let details =
            senders.iter().filter_map(|member| Some(&reports[member.name.as_str()].report.as_ref().ok()?.details));
        let lags = details.clone().filter_map(|details| details.load.as_ref()).flat_map(|load| &load.site_lag);
        let lags: Vec<_> = lags.filter(|lag| lag.site == *site).collect();
        let rtts = details.flat_map(|details| &details.site_rtts_us).filter(|(to, _)| to == site);
        json!({
            "site": site,
            "behind": source,
            "writes": lags.iter().map(|lag| lag.writes).reduce(u64::saturating_add),
            "oldest_ms": lags.iter().map(|lag| lag.oldest_ms).max(),
            "complete": lags.len() == senders.len(),
            "rtt_us": rtts.map(|(_, rtt_us)| *rtt_us).min(),
        })
    };

    let sites: BTreeSet<Site> = owners().map(site_of).collect();
    let pairs = sites.iter().flat_map(|site| sites.iter().map(move |source| (site, source)));
    pairs.filter(|(site, source)| site != source).map(|(site, source)| link(site, source)).collect()
}

/// Returns the recent latencies of all members together.
fn latency(reports: &[QueryResult]) -> Value {
    let mut put = Distribution::default();
    let mut get = Distribution::default();
    for load in reports.iter().filter_map(|query| query.report.as_ref().ok()?.details.load.as_ref()) {
        put.merge(&load.traffic.put);
        get.merge(&load.traffic.get);
    }
    json!({"put": report::latency(&put), "get": report::latency(&get)})
}

fn namespace(overview: &Overview, (name, policy, rate_limit): &(Namespace, NamespacePolicy, RateLimit)) -> Value {
    let quota = overview.quotas.get(name).copied().unwrap_or_default();
    let size = overview.sizes.get(name);
    let usage = size.and_then(|size| size.quota_usage);
    json!({
        "name": name,
        "n": policy.n,
        "r": policy.r.to_string(),
        "w": policy.w.to_string(),
        "atomic": overview.atomic.contains(name),
        "conflict": policy.conflict.to_string(),
        "ttl_ms": policy.ttl.map(millis),
        "requests_per_s": rate_limit.requests,
        "bytes_per_s": rate_limit.bytes,
        "max_keys": quota.max_keys,
        "max_bytes": quota.max_bytes,
        "eviction": quota.eviction,
        "keys": usage.map(|usage| usage.keys),
        "bytes": usage.map(|usage| usage.bytes),
        "size": size.map(|size| json!({"keys": size.keys, "bytes": size.bytes, "estimate": size.is_estimate})),
    })
}

fn member(member: &MemberStatus, node_report: Option<&QueryResult>, share: Option<&Share>) -> Value {
    let health_report = node_report.and_then(|node_report| node_report.report.as_ref().ok());
    let load = health_report.and_then(|report| report.details.load.as_ref());
    let requests = health_report.map(|report| report.details.requests).unwrap_or_default();
    let mut object = json!({
        "id": member.name.as_str(),
        "state": member.state.as_str(),
        "status": NodeState::of_member(member, node_report).to_string(),
        "since_ms": member.since_ms,
        "reachable": node_report.map(|node_report| node_report.report.is_ok()),
        "ownership": member.ownership,
        "zone": member.zone,
        "site": site_of(member),
        "health": member.storage,
        "version": member.software,
        "clock_offset_ms": member.clock_offset_ms,
        "certificate_expires_s": member.certificate_expires_s,
        "quic": member.quic,
        "partitions": share.map(|share| share.partitions),
        "share": share.map(|share| share.ratio),
        "memory_bytes": load.and_then(|load| load.memory),
        "memory_limit_bytes": load.and_then(|load| load.memory_limit),
        "traffic": load.map(|load| interval(&TrafficInterval { requests, ..load.traffic.clone() })),
    });
    if let (Some(report), Some(fields)) = (health_report, object.as_object_mut()) {
        fields.extend(report_fields(report));
    }
    object
}

/// Returns the fields that come from the member's own health report.
fn report_fields(report: &NodeReport) -> [(String, Value); 9] {
    let size = Some(&report.storage).filter(|storage| storage.has_size());
    [
        ("ready", json!(report.not_ready.is_empty())),
        ("uptime_s", json!(report.uptime_s)),
        ("engine", json!(report.storage.engine)),
        ("keys", json!(size.map(|size| size.keys))),
        ("bytes", json!(size.map(|size| size.bytes))),
        ("disk_free", json!(report.details.disk.map(|disk| disk.free as f64 / disk.total.max(1) as f64))),
        ("links", report.details.links.iter().map(link).collect()),
        ("hints", json!(report.hints)),
        ("verified_ms", json!(report.details.repair.verified_ms)),
    ]
    .map(|(name, value)| (name.to_owned(), value))
}

fn link(link: &LinkReport) -> Value {
    json!({
        "peer": link.peer.as_str(),
        "rtt_us": link.rtt_us,
        "loss": link.loss(),
        "lossy": is_lossy(link),
        "window_bytes": link.window,
    })
}

/// Lists the tasks in progress, merging the parts that run on different nodes into one entry per task.
fn tasks(reports: &[QueryResult]) -> Vec<Value> {
    let mut merged: BTreeMap<&str, (Task, Vec<&str>)> = BTreeMap::new();
    let all_tasks = reports
        .iter()
        .filter_map(|node_report| node_report.report.as_ref().ok())
        .flat_map(|report| &report.details.tasks);
    // Skip the tasks that copy data. Each of them is part of an ownership change, and the entry for the ownership
    // change already shows their progress.
    for task in all_tasks.filter(|task| task.kind != TaskKind::Copy) {
        match merged.get_mut(task.id.as_str()) {
            Some((total, nodes)) => {
                total.done = total.done.saturating_add(task.done);
                total.total = total.total.saturating_add(task.total);
                nodes.push(task.node.as_str());
            }
            None => drop(merged.insert(&task.id, (task.clone(), vec![task.node.as_str()]))),
        }
    }
    let object = |(task, nodes): (Task, Vec<&str>)| {
        json!({
            "id": task.id, "kind": task.kind.as_str(), "state": task.state.as_str(), "what": task.what, "nodes": nodes,
            "done": task.done, "total": task.total, "began_ms": task.began_ms, "waits_for": task.waits_for,
        })
    };
    merged.into_values().map(object).collect()
}

fn interval(interval: &TrafficInterval) -> Value {
    let rate = |count: u64| count as f64 * 1e3 / interval.length_ms.max(1) as f64;
    json!({
        "ago_s": interval.ago_ms / 1_000,
        "puts_per_s": rate(interval.puts),
        "gets_per_s": rate(interval.gets),
        "scans_per_s": rate(interval.scans),
        "failures_per_s": rate(interval.failures),
        "served_per_s": rate(interval.requests.served),
        "failed_per_s": rate(interval.requests.failed),
        "rejected_per_s": rate(interval.requests.rejected),
        "put": report::latency(&interval.put),
        "get": report::latency(&interval.get),
    })
}
