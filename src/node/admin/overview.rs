//! The cluster overview as JSON, for the web page.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::doctor::QueryResult;
use crate::node::admin::report;
use crate::node::{Overview, Share};
use crate::wire::examine::{NodeReport, TrafficInterval};
use crate::wire::gossip::MemberStatus;
use crate::wire::tasks::{Task, TaskKind};

/// Builds the JSON object with all data that the page displays.
pub(crate) fn object(overview: &Overview) -> Value {
    let Overview { cluster, partitions, members, shares, examination, activity } = overview;
    let answers: BTreeMap<&str, &QueryResult> =
        examination.answers.iter().map(|answer| (answer.node.as_str(), answer)).collect();
    let owned: BTreeMap<&str, &Share> = shares.iter().map(|share| (share.node.as_str(), share)).collect();
    let member = |member: &MemberStatus| {
        let name = member.name.as_str();
        self::member(member, answers.get(name).copied(), owned.get(name).copied())
    };
    json!({
        "cluster": cluster,
        "node": members.node.as_str(),
        "partitions": partitions,
        "gossip": members.gossip,
        "findings": report::findings(&examination.findings),
        "members": members.members.iter().map(member).collect::<Vec<_>>(),
        "tasks": tasks(&examination.answers),
        "hour": activity.parts.iter().map(spell).collect::<Vec<_>>(),
    })
}

fn member(member: &MemberStatus, answer: Option<&QueryResult>, share: Option<&Share>) -> Value {
    let mut object = json!({
        "id": member.name.as_str(),
        "state": member.state.as_str(),
        "since_ms": member.since_ms,
        "ownership": member.ownership,
        "zone": member.zone,
        "health": member.storage,
        "version": member.software,
        "clock_offset_ms": member.clock_offset_ms,
        "certificate_expires_s": member.certificate_expires_s,
        "quic": member.quic,
        "partitions": share.map(|share| share.partitions),
        "share": share.map(|share| share.ratio),
    });
    let said = answer.and_then(|answer| answer.checkup.as_ref().ok());
    if let (Some(checkup), Some(fields)) = (said, object.as_object_mut()) {
        fields.extend(told(checkup));
    }
    object
}

/// Returns the fields that come from the member's own health report.
fn told(checkup: &NodeReport) -> [(String, Value); 8] {
    [
        ("ready", json!(checkup.not_ready.is_empty())),
        ("uptime_s", json!(checkup.uptime_s)),
        ("engine", json!(checkup.storage.engine)),
        ("keys", json!(checkup.storage.keys)),
        ("bytes", json!(checkup.storage.bytes)),
        ("disk_free", json!(checkup.disk.map(|disk| disk.free as f64 / disk.total.max(1) as f64))),
        ("hints", json!(checkup.hints)),
        ("verified_ms", json!(checkup.repair.verified_ms)),
    ]
    .map(|(name, value)| (name.to_owned(), value))
}

/// Lists the tasks in progress, merging the parts that run on different nodes into one entry per task.
fn tasks(answers: &[QueryResult]) -> Vec<Value> {
    let mut together: BTreeMap<&str, (Task, Vec<&str>)> = BTreeMap::new();
    let all = answers.iter().filter_map(|answer| answer.checkup.as_ref().ok()).flat_map(|checkup| &checkup.tasks);
    // Copy tasks are skipped because they show up as the progress of their ownership change.
    for task in all.filter(|task| task.kind != TaskKind::Copy) {
        match together.get_mut(task.id.as_str()) {
            Some((whole, nodes)) => {
                whole.done = whole.done.saturating_add(task.done);
                whole.total = whole.total.saturating_add(task.total);
                nodes.push(task.node.as_str());
            }
            None => drop(together.insert(&task.id, (task.clone(), vec![task.node.as_str()]))),
        }
    }
    let object = |(task, nodes): (Task, Vec<&str>)| {
        json!({
            "id": task.id, "kind": task.kind.as_str(), "state": task.state.as_str(), "what": task.what, "nodes": nodes,
            "done": task.done, "total": task.total, "began_ms": task.began_ms, "waits_for": task.waits_for,
        })
    };
    together.into_values().map(object).collect()
}

fn spell(spell: &TrafficInterval) -> Value {
    let rate = |count: u64| count as f64 * 1e3 / spell.length_ms.max(1) as f64;
    json!({
        "ago_s": spell.ago_ms / 1_000,
        "puts_per_s": rate(spell.puts),
        "gets_per_s": rate(spell.gets),
        "scans_per_s": rate(spell.scans),
        "failures_per_s": rate(spell.failures),
        "put": report::latency(&spell.put),
        "get": report::latency(&spell.get),
    })
}
