//! Evicts keys from an atomic cache, and delays the writes that would outpace the evictions.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::common::coverage::{self, Branch};
use crate::model::internal_key::InternalKey;
use crate::model::types::Namespace;
use crate::replication::coordinate::Coordinator;
use crate::replication::coordinate::atomic::sessions::AtomicNamespaces;
use crate::replication::coordinate::atomic::storage::Place;
use crate::replication::limits;
use crate::wire::atomic::{Bundle, Transaction};
use crate::wire::blob::Blob;
use crate::wire::consensus::Write;
use crate::wire::error::ServeError;
use crate::wire::rpc::KeyContext;

/// A key to evict, unless it has changed since `context` was read.
pub(crate) struct Eviction {
    pub(crate) key: Blob,
    pub(crate) context: KeyContext,
    /// The ID of the key's paged collection.
    pub(crate) collection: Option<u64>,
}

impl AtomicNamespaces {
    /// Evicts keys, and returns the result for each of them once the deletes are stored as records.
    ///
    /// The same batch frees the first pages of each collection, which are all pages of a small one. Otherwise a cache
    /// could evict collections faster than the background job frees them.
    pub(crate) async fn evict(
        &self,
        namespace: &Namespace,
        evictions: Vec<Eviction>,
        timeout: Duration,
    ) -> Result<Vec<Result<(), ServeError>>, ServeError> {
        let mut transactions = Vec::new();
        let mut deletes = Vec::new();
        for Eviction { key, context, collection } in evictions {
            deletes.push(transactions.len());
            let write = Write::if_current(self.coordinator().next_id(), None, context);
            transactions.push(Transaction::Put(key, Box::new(write)));
            if let Some(id) = collection {
                transactions.push(Transaction::FreePages(Blob(InternalKey::Root.key(&[id]))));
            }
        }
        let outcomes = self.submit_apart(namespace, &transactions, Instant::now() + timeout).await;
        for flushed in self.submit_apart(namespace, &[Transaction::Flush], Instant::now() + timeout).await {
            flushed?;
        }
        Ok(deletes.into_iter().map(|index| outcomes[index].clone().map(drop)).collect())
    }
}

/// Delays a bundle that may add data for as long as this node is behind with evicting from its namespace.
pub(super) async fn wait_for_evictions(coordinator: &Coordinator, place: &Place, bundle: &Bundle, deadline: Instant) {
    let is_behind = || coordinator.replica.usage().is_behind(&place.register.storage_key.key);
    let may_add = |(transaction, _): &(Transaction, u64)| match transaction {
        Transaction::Commands { may_write, .. } => *may_write,
        Transaction::Put(_, write) => write.value.is_some(),
        other => matches!(other, Transaction::KeyCommand(..)),
    };
    if !is_behind() || bundle.wait.is_some() || !bundle.transactions.iter().any(may_add) {
        return;
    }
    coverage::reached(Branch::AtomicWriteDelayed);

    // The transaction with the earliest deadline must keep most of its time.
    let lead_ms = bundle.transactions.iter().map(|(_, lead_ms)| *lead_ms).max().unwrap_or_default();
    let remaining = deadline.saturating_duration_since(Instant::now()).saturating_sub(Duration::from_millis(lead_ms));
    let until = Instant::now() + limits::EVICTION_WAIT_MAX.min(remaining / 4);
    while is_behind() && Instant::now() < until {
        sleep(limits::EVICTION_POLL_INTERVAL).await;
    }
}
