//! Serves scans, ranges and counts. They read the replicas directly, so in an atomic namespace they must also account
//! for the changes that only the sequencer has.

use dynamomini_coordinator::range::RangeRead;
use dynamomini_coordinator::scan::PageEnd;
use dynamomini_coordinator::scope::RequestScope;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::range::RangeRequest;
use dynamomini_wire::rpc::{CountReply, CountRequest, Reply, ScanCursor, ScanRequest};
use tracing::Instrument;

use crate::request::Caller;
use crate::serve::Serve;

impl Serve {
    pub(super) async fn scan(
        &self,
        caller: Caller<'_>,
        mut scan: ScanRequest,
        scope: RequestScope<'_>,
    ) -> Result<Reply, ServeError> {
        let namespace = scan.namespace.clone();
        let is_atomic = self.0.view().is_atomic(&namespace);
        let mut flushed = None;
        if is_atomic {
            scan.r = None;
            flushed = Some(self.0.atomic.prepare_scan(&namespace, scope.deadline).await?);
        }
        let limit = scan.limit;
        if let Some(flushed) = &flushed {
            scan.limit = flushed.keys_to_read(&scan);
        }
        let span = tracing::debug_span!("coordinate_scan", limit);
        let coordinator = &self.0.coordinator;
        // The cursor of a Redis client is the number of a bucket.
        let page_end = if caller.is_local() { PageEnd::AfterBucket } else { PageEnd::AtLimit };
        let mut page =
            dynamomini_coordinator::scan(coordinator, scan, page_end, coordinator.env.expiry_ms(), &|_| false, scope)
                .instrument(span)
                .await?;
        if let Some(flushed) = flushed.filter(|flushed| !flushed.is_empty()) {
            flushed.remove_from(&mut page);
            // More keys may remain than the client has requested.
            let kept = (limit as usize).max(1);
            if page.items.len() > kept {
                page.items.truncate(kept);
                let last = page.items[kept - 1].0.clone();
                let location =
                    coordinator.locator.locate(dynamomini_coordinator::keyspace(&self.0.view(), &namespace)?, &last);
                page.next = Some(ScanCursor { bucket: location.storage_key.bucket, after: Some(last) });
            }
        }
        if is_atomic && page.next.is_none() {
            // The scan must not appear complete if a restore has begun to delete keys meanwhile.
            self.0.atomic.flush(&namespace, scope.deadline).await?;
        }
        Ok(Reply::Scan(page))
    }

    pub(super) async fn range(&self, request: RangeRequest, scope: RequestScope<'_>) -> Result<Reply, ServeError> {
        let view = self.0.view();
        if view.is_atomic(&request.namespace) {
            return self.0.atomic.range(&view, &request, scope).await.map(Reply::Range);
        }
        let read = RangeRead::new(&self.0.coordinator, &view, &request, scope)?;
        Ok(Reply::Range(read.reply(read.records(false).await?)))
    }

    pub(super) async fn count(&self, request: CountRequest, scope: RequestScope<'_>) -> Result<Reply, ServeError> {
        let CountRequest { namespace, mut r, exact_up_to } = request;
        let core = &self.0;
        let is_atomic = core.view().is_atomic(&namespace);
        if is_atomic {
            r = None;
            if !core.atomic.prepare_scan(&namespace, scope.deadline).await?.is_empty() {
                // The replicas still count the keys that a `FLUSHDB` has deleted, so the caller must scan.
                return Ok(Reply::Count(CountReply {
                    keys: 0,
                    counted: 0,
                    partitions: core.view().partitions().count(),
                }));
            }
        }
        let count = dynamomini_coordinator::count(
            &core.coordinator,
            &namespace,
            r,
            core.env.expiry_ms(),
            exact_up_to,
            &|_| false,
            scope,
        )
        .await?;
        if is_atomic {
            // The count is wrong if a restore has begun to delete keys meanwhile.
            core.atomic.flush(&namespace, scope.deadline).await?;
        }
        Ok(Reply::Count(count))
    }
}
