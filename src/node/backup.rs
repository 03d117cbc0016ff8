//! Serves backup and restore requests, which are throttled like other background work.
//!
//! The first backup assigns the cluster a permanent identifier, the *lineage ID*, which the nodes store. A restore uses
//! this ID to recognize that a backup came from the same cluster, even if names, nodes and epochs have changed since
//! the backup.

use std::sync::Arc;

use crate::node::core::Core;
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{records, restore};
use crate::replication::replica::storage_error;
use crate::wire::backup::{BackupReply, BackupRequest};
use crate::wire::rpc::ServeError;

/// Serves a request as throttled background work.
pub(crate) async fn serve(
    core: &Arc<Core>,
    request: BackupRequest,
    scope: RequestScope<'_>,
) -> Result<BackupReply, ServeError> {
    let work = async {
        match request {
            BackupRequest::Lineage(offered) => {
                let lineage = core.replica.lineage(offered).await;
                lineage.map(BackupReply::Lineage).map_err(|error| storage_error(&error))
            }
            BackupRequest::Page(page) => records::page(&core.coordinator, page, scope).await,
            BackupRequest::Read(read) => records::read(&core.coordinator, read, scope).await,
            BackupRequest::Merge(merge) => restore::merge(&core.coordinator, merge, scope).await,
        }
    };
    core.pace.run_throttled(&core.meters, Box::pin(work)).await
}
