//! Serves backup and restore requests.
//!
//! The first backup assigns the cluster a permanent identifier, the *lineage ID*, which the nodes store. A restore uses
//! this ID to recognize that a backup came from the same cluster, even if names, nodes and epochs have changed since
//! the backup.

use std::sync::Arc;

use dynamomini_coordinator::scope::RequestScope;
use dynamomini_coordinator::{records, restore};
use dynamomini_replica::pace::Priority;
use dynamomini_replica::storage_error;
use dynamomini_wire::atomic::Transaction;
use dynamomini_wire::backup::{BackupReply, BackupRequest, ChecksumsRequest, ReadRequest, RecordsPageRequest};
use dynamomini_wire::error::ServeError;

use crate::core::Core;

/// Returns the priority of a request as background work, or `None` if it is not throttled.
fn priority(request: &BackupRequest) -> Option<Priority> {
    match request {
        BackupRequest::Lineage(_) | BackupRequest::Page(_) | BackupRequest::Read(_) | BackupRequest::Merge(_) => {
            Some(Priority::Normal)
        }
        // Writes cost more while a snapshot lasts. The throttle would also take its reads of the register for those of
        // clients, and stay at the minimum share.
        BackupRequest::SnapshotPage(..) | BackupRequest::SnapshotRead(..) => Some(Priority::Urgent),
        BackupRequest::StartSnapshot(_) | BackupRequest::EndSnapshot(..) | BackupRequest::Checksums(_) => None,
        // An atomic namespace serves no clients until its restore ends.
        BackupRequest::AcquireLease(_) | BackupRequest::Load(..) | BackupRequest::Clear(..) => None,
    }
}

/// Serves a request at its [`priority`].
pub(crate) async fn serve(
    core: &Arc<Core>,
    request: BackupRequest,
    scope: RequestScope<'_>,
) -> Result<BackupReply, ServeError> {
    let priority = priority(&request);
    let work = Box::pin(async {
        match request {
            BackupRequest::Lineage(offered) => {
                let lineage = core.replica.lineage(offered).await;
                lineage.map(BackupReply::Lineage).map_err(|error| storage_error(&error))
            }
            BackupRequest::Page(RecordsPageRequest { namespace, .. })
            | BackupRequest::Read(ReadRequest { namespace, .. })
            | BackupRequest::Checksums(ChecksumsRequest { namespace, snapshot: None, .. })
                if core.view().is_atomic(&namespace) =>
            {
                Err(ServeError::Invalid(format!(
                    "namespace {namespace} is atomic; repeat the backup, so that it reads a snapshot"
                )))
            }
            BackupRequest::Page(page) => records::page(&core.coordinator, page, scope).await,
            BackupRequest::Read(read) => records::read(&core.coordinator, read, scope).await,
            BackupRequest::Checksums(ChecksumsRequest { namespace, r, snapshot: None }) => {
                records::checksums(&core.coordinator, &namespace, r, scope).await.map(BackupReply::Checksums)
            }
            BackupRequest::Checksums(ChecksumsRequest { namespace, snapshot: Some(snapshot), .. }) => {
                core.atomic.snapshot_checksums(&namespace, snapshot, scope).await.map(BackupReply::Checksums)
            }
            BackupRequest::Merge(merge) if core.atomic.serves(&core.view(), &merge.namespace) => {
                Err(dynamomini_atomic::missing_lease())
            }
            BackupRequest::Merge(merge) if core.view().awaits_sibling_count(&merge.namespace) => {
                Err(crate::conversion::in_progress(&merge.namespace))
            }
            BackupRequest::Merge(merge) => restore::merge(&core.coordinator, merge, scope).await,
            BackupRequest::StartSnapshot(namespace) => {
                core.atomic.start_snapshot(&namespace, scope).await.map(BackupReply::Snapshot)
            }
            BackupRequest::SnapshotPage(snapshot, page) => core.atomic.snapshot_page(snapshot, page, scope).await,
            BackupRequest::SnapshotRead(snapshot, read) => core.atomic.snapshot_read(snapshot, read, scope).await,
            BackupRequest::AcquireLease(namespace) => {
                core.atomic.acquire_lease(&namespace, scope).await.map(BackupReply::Lease)
            }
            BackupRequest::Load(namespace, lease, step) => {
                core.atomic.load(&namespace, lease, step, scope).await.map(|()| BackupReply::Lease(lease))
            }
            BackupRequest::Clear(namespace, lease, cursor) => {
                core.atomic.clear(&namespace, lease, cursor, scope).await.map(BackupReply::Cleared)
            }
            BackupRequest::EndSnapshot(namespace, snapshot) => {
                let ended = core.atomic.submit(&namespace, Transaction::EndSnapshot(snapshot), scope.deadline).await;
                ended.map(|_| BackupReply::Snapshot(snapshot))
            }
        }
    });
    match priority {
        Some(priority) => core.pace.run_throttled(priority, &core.meters, work).await,
        None => work.await,
    }
}
