//! What this node finds when it asks all members how they are and what they did: for metrics, health checks and the
//! page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::common::env::millis;
use crate::doctor::{self, QueryResult};
use crate::membership::members::peers::{Peers, unexpected};
use crate::model::types::{NodeId, NodeName};
use crate::node::core::Core;
use crate::node::examine::own;
use crate::node::examine::rounds::{Activity, Examination};
use crate::wire::examine::{ExamineReply, ExamineRequest, NodeReport, TrafficInterval};
use crate::wire::rpc::{Reply, Request};

/// How long the answers of one round are told.
const FRESH: Duration = Duration::from_secs(4);
/// The same of the last hour, which changes by half minutes.
const HOUR_FRESH: Duration = Duration::from_secs(15);
/// How old findings are when metrics have them looked for again: of a hundred nodes, each is scraped and asks all
/// others.
const SCRAPED_FRESH: Duration = Duration::from_secs(30);
/// Longest wait for one member: more than it waits for its own storage.
const PATIENCE: Duration = Duration::from_millis(2_500);
/// The parts into which the last hour is cut.
const PART_MS: u64 = 30_000;

/// What all members say now, or said a moment ago.
pub(crate) async fn examination(core: &Arc<Core>) -> Arc<Examination> {
    core.rounds.examined.within(FRESH, Box::pin(examine(core))).await
}

/// The same for metrics, which must not wait for a member that is silent: what was found last. When that is old, it is
/// looked for again behind them.
pub(crate) async fn last_examination(core: &Arc<Core>) -> Arc<Examination> {
    let Some((at, found)) = core.rounds.examined.last() else { return examination(core).await };
    if at.elapsed() >= SCRAPED_FRESH {
        let again = core.clone();
        core.env.spawn("doctor", async move { drop(examination(&again).await) });
    }
    found
}

async fn examine(core: &Core) -> Examination {
    let view = core.view();
    let others: Vec<(NodeId, NodeName)> = view.others().map(|node| (node, view.name_of(node))).collect();
    let asked = others.into_iter().map(|(node, name)| async move {
        let began = Instant::now();
        let sent_ms = core.env.wall_ms();
        let mut said = match ask_member(&core.peers, node, ExamineRequest::Node).await {
            Ok(ExamineReply::Node(checkup)) => Ok::<NodeReport, String>(*checkup),
            Ok(_) => Err("sent a reply of the wrong kind".to_owned()),
            Err(why) => Err(why),
        };
        let within_ms = millis(began.elapsed()) / 2;
        // A node of an older release cannot report its tombstones.
        if let Ok(checkup) = &mut said
            && let Ok(ExamineReply::Tombstones(report)) =
                ask_member(&core.peers, node, ExamineRequest::Tombstones).await
        {
            checkup.gc = report;
        }
        QueryResult { node: name, checkup: said, at_ms: sent_ms.saturating_add(within_ms), uncertainty_ms: within_ms }
    });

    let (mut answers, own) = tokio::join!(join_all(asked), own::checkup(core));
    answers.push(QueryResult { node: own.node.clone(), at_ms: own.wall_ms, uncertainty_ms: 0, checkup: Ok(own) });
    answers.sort_by(|one, other| one.node.cmp(&other.node));
    let findings = doctor::examine(&answers);
    Examination { answers, findings }
}

/// Asks a member, without holding it against it when it does not answer in time.
async fn ask_member(peers: &Peers, node: NodeId, request: ExamineRequest) -> Result<ExamineReply, String> {
    match peers.request_in_bulk(node, Request::Examine(request), Instant::now() + PATIENCE).await {
        Ok((Reply::Examined(examined), _)) => Ok(examined),
        Ok((other, _)) => Err(unexpected(other).reason),
        Err(error) => Err(error.reason),
    }
}

/// What all members did in the last hour, as far as they say.
pub(crate) async fn activity(core: &Arc<Core>) -> Arc<Activity> {
    core.rounds.activity.within(HOUR_FRESH, Box::pin(add_up(core))).await
}

async fn add_up(core: &Core) -> Activity {
    let others: Vec<NodeId> = core.view().others().collect();
    let asked = others.into_iter().map(|node| async move {
        match ask_member(&core.peers, node, ExamineRequest::Hour).await {
            Ok(ExamineReply::Hour(spells)) => spells,
            Ok(_) => Vec::new(),
            Err(why) => {
                tracing::debug!(%node, why, "a member does not say what it did");
                Vec::new()
            }
        }
    });

    let mut hours = join_all(asked).await;
    hours.push(core.hour.spells());
    Activity { parts: together(hours) }
}

/// Adds up what nodes did at about the same time. Each counts from moments of its own, and all their spells are as
/// long.
fn together(hours: Vec<Vec<TrafficInterval>>) -> Vec<TrafficInterval> {
    let mut parts: BTreeMap<u64, TrafficInterval> = BTreeMap::new();
    for hour in hours {
        let Some(newest) = hour.last().map(|spell| spell.ago_ms) else { continue };
        for spell in hour {
            let place = newest / PART_MS + (spell.ago_ms.saturating_sub(newest) + PART_MS / 2) / PART_MS;
            let part = parts.entry(place).or_default();
            (part.ago_ms, part.length_ms) = (place * PART_MS, PART_MS);

            part.puts = part.puts.saturating_add(spell.puts);
            part.gets = part.gets.saturating_add(spell.gets);
            part.scans = part.scans.saturating_add(spell.scans);
            part.failures = part.failures.saturating_add(spell.failures);
            part.put.merge(&spell.put);
            part.get.merge(&spell.get);
        }
    }
    parts.into_values().rev().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_nodes_did_at_the_same_time_is_added_though_each_counts_from_its_own_moments() {
        let spell = |ago_ms, puts| TrafficInterval { ago_ms, length_ms: PART_MS, puts, ..TrafficInterval::default() };
        // Timers are late by some milliseconds, now more and now less.
        let first = vec![spell(60_010, 1), spell(29_990, 2), spell(3, 4)];
        let second = vec![spell(59_000, 10), spell(29_001, 20)];
        let parts = together(vec![first, second, Vec::new()]);
        let told: Vec<(u64, u64)> = parts.iter().map(|part| (part.ago_ms, part.puts)).collect();
        assert_eq!(told, [(60_000, 1), (30_000, 12), (0, 24)]);
    }
}
