//! Supplies the state that gossip publishes about this node.

use dynamomini_membership::members::gossip::LocalState;
use dynamomini_membership::swim::ClusterState;
use dynamomini_model::storage_health::StorageHealth;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::core::Core;

impl LocalState for Core {
    fn ownership_phase(&self) -> ClusterState {
        self.rebalancer.cluster_state()
    }

    fn storage(&self) -> StorageHealth {
        self.replica.health_status()
    }

    fn wait_for_storage_check(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move { drop(self.replica.wait_for_startup_check(deadline).await) })
    }
}
