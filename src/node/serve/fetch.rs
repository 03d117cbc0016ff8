//! Serves the reads of this replica that other nodes request.

use dynamomini_common::limits;
use dynamomini_coordinator::{first_pages, live_page, page, range_page};
use dynamomini_replica::fetch::{FetchOptions, is_large};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Fetched, PartitionCountsRequest, Reply, Request, StorageKeyRef};
use tokio::time::Instant;

use crate::serve::Serve;

impl Serve {
    pub(super) async fn fetch(
        &self,
        storage_keys: Vec<StorageKeyRef>,
        options: FetchOptions,
        deadline: Instant,
    ) -> Result<Reply, ServeError> {
        let core = &self.0;
        if storage_keys.len() > limits::BATCH_KEYS_MAX {
            return Err(ServeError::Limit("too many keys in one fetch".into()));
        }

        let storage_keys = storage_keys
            .into_iter()
            .map(|storage_key| core.locator.storage_key_of(storage_key))
            .collect::<Result<Vec<_>, _>>()?;
        core.replica.fetch_served(storage_keys, options, deadline).await.map(Reply::Fetch)
    }

    pub(super) async fn fetch_small(
        &self,
        key: StorageKeyRef,
        confirmed: bool,
        deadline: Instant,
    ) -> Result<Reply, ServeError> {
        let core = &self.0;
        if let Some(bytes) = core.replica.large_record_bytes(&core.locator.storage_key_of(key.clone())?) {
            return Ok(Reply::LargeRecord(bytes));
        }
        let options = FetchOptions { digest_only: false, confirmed, header_only: false };
        let reply = self.fetch(vec![key], options, deadline).await?;
        // Only the embedded engine knows every size in advance.
        if let Reply::Fetch(outcomes) = &reply
            && let [Ok(Fetched::Record(record))] = &outcomes[..]
            && is_large(record.len())
        {
            return Ok(Reply::LargeRecord(record.len()));
        }
        Ok(reply)
    }

    /// Serves the requests with which scans and ranges read this replica.
    pub(super) async fn replica_page(&self, request: Request, deadline: Instant) -> Result<Reply, ServeError> {
        let core = &self.0;
        match request {
            Request::FetchPage(request) => {
                core.locator.check_partition(request.partition)?;
                let (items, more) = page(core, &request, deadline).await?;
                let items = items.into_iter().map(|(key, record)| (key.into(), record.into())).collect();
                Ok(Reply::FetchPage { items, more })
            }
            Request::FetchLivePage(request) => {
                core.locator.check_partition(request.page.partition)?;
                live_page(core, &request, deadline).await.map(Reply::LivePage)
            }
            Request::FetchPages(request) => first_pages(core, request, deadline).await.map(Reply::Pages),
            Request::FetchRange(request) => {
                Ok(Reply::ReplicaRange(Box::new(range_page(core, &request, deadline).await?)))
            }
            _ => Err(ServeError::Internal("the request is not for a page".to_owned())),
        }
    }

    pub(super) async fn partition_counts(
        &self,
        request: PartitionCountsRequest,
        deadline: Instant,
    ) -> Result<Reply, ServeError> {
        dynamomini_coordinator::partition_counts(&self.0, &request, deadline).await.map(Reply::PartitionCounts)
    }
}
