//! Deletes an expired key that no client reads, so that watches report its expiry.

use std::sync::Arc;

use dynamomini_model::types::{Namespace, TraceId};
use dynamomini_model::version::Siblings;
use dynamomini_placement::quorum::Quorum;
use dynamomini_wire::error::ServeError;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::expiry::ExpiredRead;
use crate::get::to_get_result;
use crate::scope::{RequestScope, StageTimings};
use crate::{Coordinator, keyspace, policy, ring, settle};

/// Deletes a key of an ordinary namespace if a majority of its owners has it expired.
pub fn delete_if_expired<'a>(
    coordinator: &'a Arc<Coordinator>,
    namespace: &'a Namespace,
    key: &'a [u8],
    deadline: Instant,
) -> BoxFuture<'a, Result<(), ServeError>> {
    Box::pin(async move {
        let work = coordinator.in_flight.begin();
        let _layout_guard = coordinator.layout_users.begin();
        let view = coordinator.view();
        let stages = StageTimings::default();
        let scope = RequestScope {
            trace: TraceId::NONE,
            arrived: Instant::now(),
            sent: None,
            deadline,
            layout: view.version(),
            stages: &stages,
            work: &work,
        };

        let policy = policy(&view, namespace)?;
        let location = coordinator.locator.locate(keyspace(&view, namespace)?, key);
        let needed = Quorum::any(policy.n / 2 + 1);
        // There is no level if the namespace has become atomic.
        let Some(level) = settle::level(coordinator, &view, &location.storage_key, needed) else { return Ok(()) };
        let ring = ring(&view, namespace)?;
        let state = settle::read(coordinator, ring, &location.storage_key, level, true, scope).await?;
        let to_result = |state: &Siblings, wall_ms| to_get_result(policy.conflict, location.position, state, wall_ms);
        let read = ExpiredRead { location: &location, conflict: policy.conflict, needed };
        read.finish(coordinator, state, scope, to_result).await.map(drop)
    })
}
