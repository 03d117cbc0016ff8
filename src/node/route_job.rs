//! Keeps the [comparison of Redis routes](crate::route_check) current.
//!
//! Routes change only with a restart, so each node asks the others when it starts. It asks again only while a member has
//! not responded, or while its routes differ from those in the catalog.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{Backoff, pause, track, wait_idle};
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::types::NodeId;
use dynamomini_placement::catalog::CatalogChange;
use dynamomini_placement::redis_mapping::RedisMapping;
use dynamomini_placement::redis_routes::{self, RedisRoutes};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::{ExamineReply, ExamineRequest, NodeReport, ReportScope, v5};
use dynamomini_wire::rpc::{Reply, Request};
use futures_util::future::{BoxFuture, join_all};
use tokio::time::Instant;

use crate::core::Core;

/// The time for which a member may take to report its routes. Redis clients wait for the first survey.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// The time within which the members must agree on a change of the catalog.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
/// The bounds of the delay between two surveys.
const SURVEY_BACKOFF_MIN: Duration = Duration::from_millis(200);
const SURVEY_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Compares the routes after each change of the catalog, and records the cluster's routes in the catalog when that is needed.
pub(crate) fn run(core: Arc<Core>, configured: RedisRoutes) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        wait_idle(core.repairer.redis_mapping().wait()).await;
        wait_idle(core.wait_until_current()).await;
        let mut backoff = Backoff::new(SURVEY_BACKOFF_MIN, SURVEY_BACKOFF_MAX);
        let mut rng = core.env.rng("redis_routes");
        let mut has_heard_from_all = false;
        loop {
            let catalog = core.views.catalog();
            let mapping = core.repairer.redis_mapping().get().unwrap_or_default();
            let own = configured.normalized(mapping);
            let recorded = catalog.redis_routes.as_ref();
            if recorded.is_some() {
                core.route_check.compare(&own, recorded, mapping);
            }

            let mut is_settled = recorded.map_or(has_heard_from_all, |recorded| *recorded == own);
            if !is_settled {
                let (reported, is_complete) = survey(&core, &own, mapping).await;
                let chosen = redis_routes::choose(recorded, &reported, is_complete);
                // Recorded routes apply until the catalog has changed.
                core.route_check.compare(&own, recorded.or(chosen), mapping);
                match chosen {
                    Some(chosen) if Some(chosen) != recorded => {
                        track("record the mapping of Redis keys", "", &record(&core, chosen).await);
                    }
                    Some(_) => {}
                    None => {
                        has_heard_from_all = is_complete;
                        is_settled = is_complete;
                    }
                }
            }

            tokio::select! {
                biased;
                _ = wait_idle(core.views.wait_until(|view| view.catalog().version != catalog.version)) => {}
                () = pause(backoff.next(&mut rng)), if !is_settled => {}
            }
        }
    })
}

/// Returns the normalized routes of this node and of the other listeners, and whether every member has responded.
async fn survey(core: &Core, own: &RedisRoutes, mapping: RedisMapping) -> (Vec<RedisRoutes>, bool) {
    let view = core.view();
    let reports = join_all(view.others().map(|member| request_report(core, member))).await;
    let others = reports.iter().flatten().filter_map(|report| report.redis_routes.as_ref());
    let reported = [own.clone()].into_iter().chain(others.map(|routes| routes.normalized(mapping))).collect();
    (reported, reports.iter().all(Option::is_some))
}

/// Returns a member's report, or `None` if the member does not respond, or runs 0.5.0 and cannot report its routes.
async fn request_report(core: &Core, member: NodeId) -> Option<NodeReport> {
    let peer = core.peer(member);
    if !peer.is_connected() || peer.protocol().is_none_or(v5::is_needed) {
        return None;
    }
    let request = Request::Examine(ExamineRequest::Report(ReportScope::Readiness));
    match core.peers.request(member, request, CallOptions::internal(SURVEY_TIMEOUT)).await {
        Ok(Reply::Examined(ExamineReply::Report(report))) => Some(*report.0),
        response => {
            tracing::debug!(%member, ?response, "failed to ask a member for its mapping of Redis keys; will retry");
            None
        }
    }
}

async fn record(core: &Core, routes: &RedisRoutes) -> Result<(), ServeError> {
    let change = CatalogChange::RedisRoutes(routes.clone());
    let outcome = core.rebalancer.change_catalog(&change, Instant::now() + RECORD_TIMEOUT).await?;
    outcome.map(drop).map_err(|error| ServeError::Invalid(error.to_string()))
}
