//! Coordinates the rounds of garbage collection. The coordinator is the participant with the lowest ID.
//!
//! A round needs every participant anyway, so using a fixed coordinator does not reduce availability, and it avoids
//! an election. If two members coordinate at once because their views differ, both rounds are rejected.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{pause, track};
use dynamomini_common::{coverage, limits};
use dynamomini_membership::members::peers::{PeerError, unexpected};
use dynamomini_model::types::NodeId;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::locator::Owners;
use dynamomini_wire::gc::{GcReply, GcRequest};
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::sync::TreeId;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::Repairer;
use crate::gc::round::Members;
use crate::gc::{absence, grace_period, member, round, round_digest};

/// The number of times that a request is sent before the round is abandoned. Retries let a round survive a reconnect.
const ATTEMPTS: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs the coordinator loop, or returns immediately if garbage collection is disabled.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let Some(grace) = repairer.reap_after.map(grace_period) else { return };
    loop {
        pause(grace / 2).await;
        // A round that purges has already waited for the grace period, so the next round can start immediately.
        while run_round(&repairer, grace).await {}
    }
}

/// Runs one round if this node is the coordinator. Returns whether any tree was purged.
async fn run_round(repairer: &Arc<Repairer>, grace: Duration) -> bool {
    let view = repairer.view();
    if participants(&view).min() != Some(repairer.id) {
        repairer.gc.lock().last_error = None;
        return false;
    }

    let result = round::run(&Cluster { repairer, view, grace }).await;
    repairer.gc.lock().last_error = result.as_ref().err().cloned();
    // A member that is down has its own finding. The job would count as failing for minutes after that member's return.
    if result.is_ok() || participants(&repairer.view()).all(|member| repairer.peer(member).is_connected()) {
        track("complete a garbage collection round", "", &result);
    }
    match result {
        Ok(completed) => {
            coverage::reached_if(completed.purged < completed.due, Branch::GcTreeSkipped);
            repairer.meters.gc_trees_skipped.count(completed.due - completed.purged);
            tracing::debug!(due = completed.due, purged = completed.purged, "tombstone collection round completed");
            completed.purged > 0
        }
        Err(_) => {
            coverage::reached(Branch::GcRoundAborted);
            repairer.meters.gc_rounds_aborted.increment();
            false
        }
    }
}

/// Checks whether `member` should be recorded as out of date, by asking all other members. Only the one with the lowest
/// ID does that, because it will coordinate the rounds.
pub async fn is_exclusion_due(repairer: &Arc<Repairer>, view: &ClusterView, member: NodeId) -> bool {
    let remaining = || view.members().keys().copied().filter(move |other| *other != member);
    if remaining().min() != Some(repairer.id) || absence::report(repairer, member).is_err() {
        return false;
    }

    let request = GcRequest::Absence { view: round_digest(view), member };
    let mut reports = Vec::new();
    for reply in join_all(remaining().map(|node| send(repairer, node, request.clone()))).await {
        match reply {
            Ok(GcReply::Absence(report)) => reports.push(report),
            other => {
                tracing::debug!(%member, reply = ?other, "another member does not agree that the member is absent");
                return false;
            }
        }
    }
    absence::is_due(&reports)
}

/// Iterates over all members except the absent one.
fn participants(view: &ClusterView) -> impl Iterator<Item = NodeId> {
    view.members().keys().copied().filter(|member| Some(*member) != view.catalog().absent_member())
}

/// Sends one request to a member, which may be this node.
async fn send(repairer: &Arc<Repairer>, node: NodeId, request: GcRequest) -> Result<GcReply, PeerError> {
    if node == repairer.id {
        return member::serve(repairer, request).await.map_err(PeerError::from);
    }

    let deadline = Instant::now() + limits::DEADLINE_MAX;
    match repairer.peers.request_in_bulk(node, Request::Gc(request), deadline).await? {
        (Reply::Gc(reply), _) => Ok(reply),
        (other, _) => Err(unexpected(other)),
    }
}

/// The members of the view in which a round began.
struct Cluster<'a> {
    repairer: &'a Arc<Repairer>,
    view: Arc<ClusterView>,
    grace: Duration,
}

impl Members for Cluster<'_> {
    fn member_ids(&self) -> Vec<NodeId> {
        participants(&self.view).collect()
    }

    fn owners(&self, tree: TreeId) -> Vec<NodeId> {
        Owners::of(&self.view, tree).read.to_vec()
    }

    fn view_digest(&self) -> u64 {
        round_digest(&self.view)
    }

    async fn call(&self, node: NodeId, request: GcRequest) -> Result<GcReply, String> {
        let mut attempt = 1;
        let reason = loop {
            match send(self.repairer, node, request.clone()).await {
                Ok(GcReply::Rejected(reason)) => break reason,
                Ok(reply) => return Ok(reply),
                Err(error) if attempt == ATTEMPTS => break error.reason.text,
                Err(_) => attempt += 1,
            }
            pause(RETRY_DELAY.min(self.grace / ATTEMPTS)).await;
        };
        Err(format!("{}: {reason}", self.view.name_of(node)))
    }

    async fn wait(&self) {
        pause(self.grace / 2).await;
    }
}
