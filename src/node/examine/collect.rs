//! Collects health reports, activity and the sizes of namespaces from all members, for metrics, health checks and the web page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{Env, millis};
use dynamomini_doctor::{Examination, QueryResult, StopVerdict, check_stop};
use dynamomini_membership::members::peers::{Peers, unexpected};
use dynamomini_model::types::{Namespace, NodeId, NodeName};
use dynamomini_wire::examine::{ExamineReply, ExamineRequest, NodeReport, ReportScope, TrafficInterval, v5};
use dynamomini_wire::named::Named;
use dynamomini_wire::rpc::{Reply, Request};
use futures_util::future::{join, join_all};
use tokio::time::Instant;

use crate::core::Core;
use crate::examine::report::report;
use crate::examine::sizes;
use crate::report_cache::{Activity, NamespaceSize};

/// How long health reports and the sizes of namespaces are cached.
const HEALTH_MAX_AGE: Duration = Duration::from_secs(4);
/// The maximum age of the reports that decide whether this node is safe to stop. Another node may just have stopped.
const STOP_MAX_AGE: Duration = Duration::from_millis(100);
/// How long activity reports are cached. They change only every 30 seconds.
const ACTIVITY_MAX_AGE: Duration = Duration::from_secs(15);
/// A Prometheus scrape triggers a refresh of the cached health findings if they are at least this old. Refreshes must
/// be rare, because every node is scraped and each refresh queries all other nodes.
const SCRAPE_MAX_AGE: Duration = Duration::from_secs(30);
/// The timeout for one member's report. It is longer than the member's own timeout for querying its store, so a member
/// with a stalled store can still respond.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The length of the intervals into which the last hour is divided.
const INTERVAL_MS: u64 = 30_000;

/// Returns recent health reports of all members, with the findings.
pub(crate) async fn examination(core: &Arc<Core>) -> Arc<Examination> {
    core.reports.examined.get_or_refresh(HEALTH_MAX_AGE, Box::pin(examine(core))).await
}

/// Checks whether this node can be stopped now.
pub(crate) async fn stop_verdict(core: &Arc<Core>) -> StopVerdict {
    let examination = core.reports.examined.get_or_refresh(STOP_MAX_AGE, Box::pin(examine(core))).await;
    check_stop(&core.view(), &examination.reports, &[core.own_name()])
}

/// Returns the cached findings, and refreshes them in the background if they are old. A metrics scrape must not wait
/// for an unresponsive member.
pub(crate) async fn cached_examination(core: &Arc<Core>) -> Arc<Examination> {
    let Some((cached_at, cached)) = core.reports.examined.last() else { return examination(core).await };
    if cached_at.elapsed() >= SCRAPE_MAX_AGE {
        let task_core = core.clone();
        core.env.spawn("doctor", async move { drop(examination(&task_core).await) });
    }
    cached
}

async fn examine(core: &Core) -> Examination {
    let view = core.view();
    let others: Vec<NodeId> = view.others().collect();
    let requests =
        others.into_iter().map(|node| query_report(&core.env, view.name_of(node), member_report(core, node)));

    let (mut reports, local_report) = join(join_all(requests), Box::pin(report(core, ReportScope::Health))).await;
    reports.push(QueryResult {
        node: local_report.node.clone(),
        at_ms: local_report.details.wall_ms,
        uncertainty_ms: 0,
        process: None,
        report: Ok(local_report),
    });
    reports.sort_by(|one, other| one.node.cmp(&other.node));
    Examination::new(&view, reports)
}

/// Awaits a member's health report, and notes when it was made.
pub async fn query_report(
    env: &Env,
    node: NodeName,
    request: impl Future<Output = Result<NodeReport, String>>,
) -> QueryResult {
    let began = Instant::now();
    let sent_ms = env.host_ms();
    let report = request.await;
    let uncertainty_ms = millis(began.elapsed()) / 2;
    QueryResult { node, report, at_ms: sent_ms.saturating_add(uncertainty_ms), uncertainty_ms, process: None }
}

/// Requests a member's health report.
async fn member_report(core: &Core, node: NodeId) -> Result<NodeReport, String> {
    let send = |request| query_member(&core.peers, node, request);
    // A member that is still connecting may turn out to run 0.5.0.
    let report = if core.peer(node).protocol().is_none_or(v5::is_needed) {
        let (first, supplements) = join(send(ExamineRequest::Node), join_all(v5::SUPPLEMENTS.map(send))).await;
        v5::health_report(first?, supplements.into_iter().flatten())
    } else if let ExamineReply::Report(report) = send(ExamineRequest::Report(ReportScope::Health)).await? {
        Some(*report.0)
    } else {
        None
    };
    report.ok_or_else(|| "sent an unexpected response".to_owned())
}

/// Sends a request to a member. A timeout does not mark the member as unresponsive.
async fn query_member(peers: &Peers, node: NodeId, request: ExamineRequest) -> Result<ExamineReply, String> {
    match peers.request_in_bulk(node, Request::Examine(request), Instant::now() + MEMBER_TIMEOUT).await {
        Ok((Reply::Examined(examined), _)) => Ok(examined),
        Ok((other, _)) => Err(unexpected(other).reason.text),
        Err(error) => Err(error.reason.text),
    }
}

/// Returns the combined activity of the last hour, from the members that respond.
pub(crate) async fn activity(core: &Arc<Core>) -> Arc<Activity> {
    core.reports.activity.get_or_refresh(ACTIVITY_MAX_AGE, Box::pin(collect_activity(core))).await
}

async fn collect_activity(core: &Core) -> Activity {
    let replies = query_others(core, ExamineRequest::Hour).await;
    let mut histories = vec![core.activity.intervals()];
    for reply in replies {
        if let ExamineReply::Hour(intervals) = reply {
            histories.push(intervals);
        }
    }
    Activity { intervals: sum_intervals(histories) }
}

/// Returns the size of each namespace, according to the members that respond.
pub(crate) async fn namespace_sizes(core: &Arc<Core>) -> Arc<BTreeMap<Namespace, NamespaceSize>> {
    core.reports.sizes.get_or_refresh(HEALTH_MAX_AGE, Box::pin(collect_sizes(core))).await
}

async fn collect_sizes(core: &Core) -> BTreeMap<Namespace, NamespaceSize> {
    let (mut samples, replies) = join(sizes::local_samples(core), query_others(core, ExamineRequest::Sizes)).await;
    for reply in replies {
        if let ExamineReply::Sizes(Named(reported)) = reply {
            samples.extend(reported);
        }
    }
    sizes::combine(&core.view(), samples)
}

/// Sends a request to all other members, and returns the replies that arrive in time.
async fn query_others(core: &Core, request: ExamineRequest) -> Vec<ExamineReply> {
    let others: Vec<NodeId> = core.view().others().collect();
    let requests = others.iter().map(|node| query_member(&core.peers, *node, request.clone()));
    let results = join_all(requests).await;

    let mut replies = Vec::new();
    for (node, result) in others.iter().zip(results) {
        match result {
            Ok(reply) => replies.push(reply),
            Err(reason) => tracing::debug!(%node, ?request, error = reason, "failed to query a member"),
        }
    }
    replies
}

/// Adds up the activity histories of several nodes. All nodes use the same interval length, but their intervals start
/// at different times, so intervals are added together if they cover approximately the same time.
fn sum_intervals(histories: Vec<Vec<TrafficInterval>>) -> Vec<TrafficInterval> {
    let mut sums: BTreeMap<u64, TrafficInterval> = BTreeMap::new();
    for history in histories {
        let Some(newest) = history.last().map(|interval| interval.ago_ms) else { continue };
        for interval in history {
            let index = newest / INTERVAL_MS + (interval.ago_ms.saturating_sub(newest) + INTERVAL_MS / 2) / INTERVAL_MS;
            let sum = sums.entry(index).or_default();
            (sum.ago_ms, sum.length_ms) = (index * INTERVAL_MS, INTERVAL_MS);

            sum.puts = sum.puts.saturating_add(interval.puts);
            sum.gets = sum.gets.saturating_add(interval.gets);
            sum.scans = sum.scans.saturating_add(interval.scans);
            sum.failures = sum.failures.saturating_add(interval.failures);
            sum.requests = sum.requests + interval.requests;
            sum.put.merge(&interval.put);
            sum.get.merge(&interval.get);
        }
    }
    sums.into_values().rev().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unaligned_intervals_are_summed() {
        let interval =
            |ago_ms, puts| TrafficInterval { ago_ms, length_ms: INTERVAL_MS, puts, ..TrafficInterval::default() };
        // Timers fire a few milliseconds late, by varying amounts.
        let first = vec![interval(60_010, 1), interval(29_990, 2), interval(3, 4)];
        let second = vec![interval(59_000, 10), interval(29_001, 20)];
        let sums = sum_intervals(vec![first, second, Vec::new()]);
        let totals: Vec<(u64, u64)> = sums.iter().map(|part| (part.ago_ms, part.puts)).collect();
        assert_eq!(totals, [(60_000, 1), (30_000, 12), (0, 24)]);
    }
}
