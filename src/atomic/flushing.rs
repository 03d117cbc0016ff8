//! Deletes the records of [`Flushed`] keys in steps. The last step ends the lease of their `FLUSHDB`.
//!
//! A `FLUSHDB` takes this path above 2,000 keys. The sweep resumes the steps after a failure. The steps pause during a
//! snapshot, which needs the lease to omit the deleted keys.
//!
//! The nodes count the deleted keys until their records are gone. Meanwhile, the sequencer checks the quota against the
//! data that it has added since. That sum is only in its memory, and starts at zero after a failover or a failed batch.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::pause;
use dynamomini_coordinator::keyspace;
use dynamomini_model::types::Namespace;
use dynamomini_wire::atomic::{Output, Transaction};
use dynamomini_wire::blob;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use tokio::time::Instant;

use crate::flushed;
use crate::flushed::Flushed;
use crate::sessions::AtomicNamespaces;
use crate::storage::{Place, Storage};

/// The timeout of one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of keys in one step.
const STEP_KEYS: usize = 512;

impl AtomicNamespaces {
    /// Like [`Self::flush`], and returns the keys that the scan must omit.
    pub async fn prepare_scan(
        self: &Arc<Self>,
        namespace: &Namespace,
        deadline: Instant,
    ) -> Result<Flushed, ServeError> {
        let mut flushed = self.find_flushed(namespace, deadline).await?;
        // Without the list, the scan reads every bucket. The request fails if the lease has just ended.
        if let Some(lease) = flushed.number
            && let Ok(Output::Reply(list)) = self.submit(namespace, Transaction::StartClearing(lease), deadline).await
            && let Ok(keys) = blob::decode::<Vec<Blob>>(&list.0)
        {
            let coordinator = self.coordinator();
            let view = coordinator.view();
            let keyspace = keyspace(&view, namespace)?;
            let bucket_of = |key: &Blob| coordinator.locator.locate(keyspace, key).storage_key.bucket;
            flushed.live_buckets = Some(keys.iter().map(bucket_of).collect());
        }
        Ok(flushed)
    }

    pub(super) async fn find_flushed(
        self: &Arc<Self>,
        namespace: &Namespace,
        deadline: Instant,
    ) -> Result<Flushed, ServeError> {
        let output = self.submit(namespace, Transaction::Flush, deadline).await?;
        Ok(Flushed::new(if let Output::Number(number) = output { Some(number) } else { None }))
    }

    /// Deletes the records that the latest `FLUSHDB` has left, if any. Fails if another `FLUSHDB` takes over. If a
    /// snapshot postpones the work, leaves the rest to a later sweep.
    pub(super) async fn clear_flushed(self: &Arc<Self>, place: &Place) -> Result<(), ServeError> {
        let coordinator = self.coordinator();
        let place = &Arc::new(place.clone());
        // All changes before the lease are now stored as records, so the scan finds every key that it covers.
        let flushed = self.find_flushed(&place.namespace, Instant::now() + STEP_TIMEOUT).await?;
        let Some(lease) = flushed.number else { return Ok(()) };
        let mut cursor = None;
        let mut limit = STEP_KEYS;
        loop {
            let started = Instant::now();
            let deadline = started + STEP_TIMEOUT;
            let storage = Storage::open(coordinator, place, coordinator.in_flight.begin(), deadline)?;
            // Expired keys are included, because a sequencer whose clock is behind could see them again.
            let page = storage.scan_keys(&[], cursor.clone(), limit, 0).await?;
            drop(storage);

            let is_last = page.next.is_none();
            let keys =
                page.items.into_iter().filter(|(_, found)| flushed.includes(found)).map(|(key, _)| key).collect();
            match self.submit(&place.namespace, Transaction::Clear { lease, keys, is_last }, deadline).await {
                // Full owners have room only for small changes.
                Err(error) if error.is_full() && limit > 1 => limit /= 2,
                Err(error) if error == flushed::postponed() => return Ok(()),
                Err(error) => return Err(error),
                Ok(_) if is_last => {
                    coverage::reached(Branch::FlushCompleted);
                    return self.flush(&place.namespace, deadline).await;
                }
                Ok(_) => cursor = page.next,
            }
            // Leave at least half of the sequencer's time to the clients.
            pause(started.elapsed()).await;
        }
    }
}
