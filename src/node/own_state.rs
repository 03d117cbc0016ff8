//! What gossip tells the other members of this node.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout};

use crate::common::limits;
use crate::membership::members::gossip::LocalState;
use crate::membership::swim::{ClusterState, StorageHealth};
use crate::node::core::Core;
use crate::storage::StoreError;

impl LocalState for Core {
    fn ownership_phase(&self) -> ClusterState {
        self.mover.part()
    }

    fn storage(&self) -> StorageHealth {
        self.replica.grade()
    }

    fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    fn wait_for_storage_check(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move { drop(self.replica.decided(deadline).await) })
    }

    fn check_storage(&self) -> BoxFuture<'_, StorageHealth> {
        Box::pin(try_storage(self))
    }
}

/// Writes something and reads it back, which an idle node's other work would not.
async fn try_storage(core: &Core) -> StorageHealth {
    let value = Bytes::copy_from_slice(&core.started.elapsed().as_nanos().to_be_bytes());
    match timeout(limits::STORE_STALLED, core.replica.try_out(value)).await {
        Ok(Ok(())) => StorageHealth::Ok,
        Ok(Err(StoreError::EpochChanged)) => StorageHealth::Ok,
        Ok(Err(error @ (StoreError::Full(_) | StoreError::ReadOnly(_)))) => {
            tracing::warn!(%error, "the check of the storage could not write");
            StorageHealth::ReadOnly
        }
        Ok(Err(error)) => {
            tracing::warn!(%error, "the check of the storage failed");
            StorageHealth::Down
        }
        Err(_) => {
            tracing::warn!("the check of the storage did not end in time");
            StorageHealth::Down
        }
    }
}
