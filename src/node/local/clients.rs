//! Lists, closes, counts and audits the clients of the Redis listener.

use std::sync::Arc;

use dynamomini_wire::client_list::{ClientQuery, KillFilter};
use dynamomini_wire::error::ServeError;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::audit::{Action, AuditOutcome};
use crate::client_list::ClientDirectory;
use crate::local::{LocalClient, Principal};
use crate::redis_limitations::RedisLimitations;
use crate::redis_meters::RedisMeters;

impl LocalClient {
    /// Returns the counters of the Redis listener.
    pub fn redis_meters(&self) -> &Arc<RedisMeters> {
        &self.core().redis_meters
    }

    /// Returns the record of the limitations that Redis clients have hit.
    pub fn redis_limitations(&self) -> &Arc<RedisLimitations> {
        &self.core().redis_limitations
    }

    /// Registers the connections of this node's Redis listener.
    pub fn set_client_directory(&self, directory: Arc<dyn ClientDirectory>) {
        self.core().client_lister.set_directory(directory);
    }

    /// Returns the lines of `CLIENT LIST` from this node and from all other nodes that respond in time.
    ///
    /// # Errors
    /// Fails if the list is too large, or if the node is too busy to start before `deadline`.
    pub fn list_clients(&self, query: ClientQuery, deadline: Instant) -> BoxFuture<'_, Result<String, ServeError>> {
        Box::pin(async move { self.core().client_lister.list_cluster(self.core(), query, deadline).await })
    }

    /// Closes Redis connections of this node and of all other nodes that respond in time. Returns their number.
    pub fn kill_clients(&self, filter: KillFilter) -> BoxFuture<'_, usize> {
        Box::pin(self.core().client_lister.kill_in_cluster(self.core(), filter))
    }

    /// Records an administrative action of a client in the audit log.
    pub fn audit(&self, principal: &Principal, action: &str, outcome: AuditOutcome, error: Option<&str>) {
        self.core().audit.record(&principal.identity, &principal.label, Action::change(action), outcome, error);
    }
}
