//! Keeps an ordinary namespace from becoming atomic while it has keys with the reserved prefix. Earlier releases
//! accepted such keys, and an atomic namespace would take them for its own records.

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_coordinator::Coordinator;
use dynamomini_coordinator::scan::PageEnd;
use dynamomini_coordinator::scope::{RequestScope, StageTimings};
use dynamomini_model::internal_key;
use dynamomini_model::types::{Consistency, Namespace, TraceId};
use dynamomini_placement::view::Atomicity;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::ScanRequest;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

/// Fails if a namespace is ordinary and has a key with the reserved prefix, or if that cannot be determined.
pub(crate) fn check_keys(
    coordinator: Arc<Coordinator>,
    namespace: Namespace,
    deadline: Instant,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(async move {
        let mut cursor = None;
        loop {
            let view = coordinator.view();
            if view.policy(&namespace).is_none() || view.atomicity(&namespace) != Atomicity::Ordinary {
                return Ok(());
            }

            let request = ScanRequest {
                namespace: namespace.clone(),
                prefix: Blob(Bytes::from_static(internal_key::PREFIX)),
                cursor,
                limit: 1,
                r: Some(Consistency::Quorum),
                keys_only: true,
            };
            let (stages, work) = (StageTimings::default(), coordinator.in_flight.begin());
            let scope = RequestScope {
                trace: TraceId::NONE,
                arrived: Instant::now(),
                sent: None,
                deadline,
                layout: view.version(),
                stages: &stages,
                work: &work,
            };
            let wall_ms = coordinator.env.expiry_ms();
            let page =
                dynamomini_coordinator::scan(&coordinator, request, PageEnd::AtLimit, wall_ms, &|_| false, scope)
                    .await?;

            if let Some((key, _)) = page.items.first() {
                return Err(ServeError::Invalid(format!(
                    "namespace {namespace} cannot become atomic while it has keys that start with '{}', such as '{}'; \
                     delete them first",
                    internal_key::PREFIX.escape_ascii(),
                    key.escape_ascii()
                )));
            }
            cursor = page.next;
            if cursor.is_none() {
                return Ok(());
            }
        }
    })
}
