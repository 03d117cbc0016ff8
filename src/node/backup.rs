//! Serves backups: whole records go out and come back, at the pace of all work in the background.
//!
//! A cluster is known by a number in the storages of its nodes, which the first backup gives it. By this a record is
//! recognised that comes back to where it was read, whatever became of names, nodes and epochs since.

use std::sync::Arc;

use crate::node::core::Core;
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{records, restore};
use crate::replication::replica::storage_error;
use crate::wire::backup::{BackupReply, BackupRequest};
use crate::wire::rpc::ServeError;

/// Serves a request when it is its turn among the work in the background.
pub(crate) async fn serve(
    core: &Arc<Core>,
    request: BackupRequest,
    scope: RequestScope<'_>,
) -> Result<BackupReply, ServeError> {
    let work = async {
        match request {
            BackupRequest::Lineage(offered) => {
                let known = core.replica.lineage(offered).await;
                known.map(BackupReply::Lineage).map_err(|error| storage_error(&error))
            }
            BackupRequest::Page(page) => records::page(&core.coordinator, page, scope).await,
            BackupRequest::Read(read) => records::read(&core.coordinator, read, scope).await,
            BackupRequest::Merge(merge) => restore::merge(&core.coordinator, merge, scope).await,
        }
    };
    core.pace.in_turn(&core.meters, Box::pin(work)).await
}
