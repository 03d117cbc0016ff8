//! Serves the requests of restores and imports, by turning them into the transactions of [`super::leases`].

use std::sync::Arc;
use std::time::Duration;

use dynamomini_coordinator::scope::RequestScope;
use dynamomini_model::internal_key;
use dynamomini_model::types::Namespace;
use dynamomini_wire::atomic::{Output, Transaction};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::load::LoadStep;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::ScanCursor;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::backup::is_user_data;
use crate::limits;
use crate::native::unexpected_output;
use crate::sessions::AtomicNamespaces;
use crate::storage::Place;

/// The time for which a health report waits for the local store.
const REPORT_TIMEOUT: Duration = Duration::from_millis(200);

impl AtomicNamespaces {
    /// Creates a lease, and returns its number.
    pub async fn acquire_lease(
        self: &Arc<Self>,
        namespace: &Namespace,
        scope: RequestScope<'_>,
    ) -> Result<u64, ServeError> {
        match self.submit(namespace, Transaction::AcquireLease, scope.deadline).await? {
            Output::Number(number) => Ok(number),
            _ => Err(unexpected_output()),
        }
    }

    /// Takes a step under a lease.
    pub fn load<'a>(
        self: &'a Arc<Self>,
        namespace: &'a Namespace,
        lease: u64,
        step: LoadStep,
        scope: RequestScope<'a>,
    ) -> BoxFuture<'a, Result<(), ServeError>> {
        Box::pin(async move {
            if let LoadStep::BeginRestore { prefix, .. } = &step
                && !prefix.is_empty()
            {
                rpc::check_key(prefix)?;
            }
            check_count(step.records().len())?;
            for record in step.records() {
                rpc::check_key(&record.key)?;
                if !is_user_data(&record.key) {
                    return Err(ServeError::Invalid(format!("the key '{}' is reserved", record.key.escape_ascii())));
                }
            }
            self.submit(namespace, Transaction::Load(lease, step), scope.deadline).await.map(drop)
        })
    }

    /// Deletes one page of the records that a restore replaces, and returns the cursor of the next page. The namespace is
    /// locked, so no record can appear behind the cursor.
    pub fn clear<'a>(
        self: &'a Arc<Self>,
        namespace: &'a Namespace,
        lease: u64,
        cursor: Option<ScanCursor>,
        scope: RequestScope<'a>,
    ) -> BoxFuture<'a, Result<Option<ScanCursor>, ServeError>> {
        Box::pin(async move {
            let Output::Reply(prefix) =
                self.submit(namespace, Transaction::StartClearing(lease), scope.deadline).await?
            else {
                return Ok(None);
            };
            let (records, next) = self.scan_records(namespace, &prefix, cursor, scope).await?;
            let live = records.into_iter().filter(|(_, state)| state.latest(0).is_some()).map(|(key, _)| key);
            // A page that happens to match a prefix may belong to any key.
            let keys = live.filter(|key| prefix.is_empty() || !internal_key::is_internal(key)).collect();
            self.submit(namespace, Transaction::Clear { lease, keys, is_last: next.is_none() }, scope.deadline).await?;
            Ok(next)
        })
    }

    /// Returns the namespaces that are locked according to the local replica, each with the milliseconds since the latest
    /// step of its restore.
    pub async fn unfinished_restores(&self) -> Vec<(Namespace, u64)> {
        let base = self.coordinator();
        let view = base.view();
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let mut restores = Vec::new();
        for (namespace, _) in view.namespaces().filter(|(namespace, _)| view.is_atomic(namespace)) {
            let Ok(place) = Place::new(base, &view, namespace) else { continue };
            if !place.owners(&view).read.contains(&base.id) {
                continue;
            }
            // A node with a stalled disk must still report. The other owners know of the restore too.
            let Ok(header) = timeout_at(deadline, base.register_header(&place.keyspace)).await else { break };
            match header {
                Ok(header) => {
                    if let Some((lease, _)) = header.restore() {
                        restores.push((namespace.clone(), base.env.wall_ms().saturating_sub(lease.active_ms)));
                    }
                }
                Err(error) => tracing::debug!(%namespace, %error, "failed to read the register for the health report"),
            }
        }
        restores
    }
}

fn check_count(records: usize) -> Result<(), ServeError> {
    if records > limits::RESTORED_RECORDS_MAX {
        let text = format!("{records} records in one request, the limit is {}", limits::RESTORED_RECORDS_MAX);
        return Err(ServeError::Limit(text.into()));
    }
    Ok(())
}
