//! The cluster-wide state that the Redis listener reads and changes.

use std::sync::Arc;

use dynamomini_model::event_flags::EventFlags;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Namespace, NodeName};
use dynamomini_placement::catalog::users::UserChange;
use dynamomini_placement::catalog::{Catalog, CatalogChange, CatalogError};
use dynamomini_placement::redis_databases;
use dynamomini_placement::redis_routes::RouteConflict;
use dynamomini_repair::recovery::ClusterMapping;
use dynamomini_wire::error::ServeError;
use tokio::time::Instant;

use crate::local::LocalClient;

impl LocalClient {
    /// Returns this node's knowledge of the cluster's Redis mapping.
    pub fn redis_mapping(&self) -> &Arc<ClusterMapping> {
        self.core().repairer.redis_mapping()
    }

    /// Waits until this node's mapping of Redis keys has been compared with the cluster's.
    pub async fn wait_for_route_check(&self) {
        self.core().route_check.wait_for_first_result().await;
    }

    /// Returns the difference between this node's mapping of Redis keys and the cluster's, if there is one.
    pub fn route_conflict(&self) -> Option<Arc<RouteConflict>> {
        self.core().route_check.conflict()
    }

    /// Waits until this node's catalog satisfies a condition.
    pub async fn wait_for_catalog(&self, condition: impl Fn(&Catalog) -> bool) {
        self.core().views.wait_until(|view| condition(view.catalog())).await;
    }

    /// Changes the users of the cluster. The caller is responsible for authorization.
    ///
    /// # Errors
    /// Fails if there is no majority, or if the change is not possible.
    pub async fn change_users(&self, change: UserChange, deadline: Instant) -> Result<(), ServeError> {
        let outcome = self.core().rebalancer.change_catalog(&CatalogChange::User(change), deadline).await?;
        outcome.map(drop).map_err(|error| ServeError::Invalid(error.to_string()))
    }

    /// Creates the namespace of a Redis database, unless it already exists. `first` is that of database 0. On success,
    /// this node's cluster view includes the namespace. The caller is responsible for authorization.
    ///
    /// # Errors
    /// Fails with a retryable error if there is no majority.
    pub async fn create_redis_database(
        &self,
        namespace: &Namespace,
        first: &Namespace,
        deadline: Instant,
    ) -> Result<(), ServeError> {
        let view = self.view();
        let is_down = |name: &&NodeName| self.core().peer(ClusterHash::node_id(name)).state().has_failed();
        let (voters, down) = (view.layout().voters().count(), view.layout().voters().filter(is_down).count());
        if down > 0 && 2 * down >= voters {
            return Err(ServeError::Unavailable(format!("{down} of the {voters} voting members are down").into()));
        }

        let change = redis_databases::create_database(&view, namespace, first);
        match self.core().rebalancer.change_catalog(&change, deadline).await? {
            Ok(_) | Err(CatalogError::Exists { .. }) => Ok(()),
            Err(CatalogError::Limit(text)) => Err(ServeError::Limit(text.into())),
            Err(error) => Err(ServeError::Invalid(error.to_string())),
        }
    }

    /// Selects the keyspace events of the whole cluster. The caller is responsible for authorization.
    ///
    /// # Errors
    /// Fails if there is no majority.
    pub async fn set_keyspace_events(&self, flags: EventFlags, deadline: Instant) -> Result<(), ServeError> {
        let change = CatalogChange::KeyspaceEvents(flags);
        let outcome = self.core().rebalancer.change_catalog(&change, deadline).await?;
        outcome.map(drop).map_err(|error| ServeError::Invalid(error.to_string()))
    }
}
