//! The result of comparing this node's [routes of Redis keys](dynamomini_placement::redis_routes) with the cluster's.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use dynamomini_placement::redis_mapping::RedisMapping;
use dynamomini_placement::redis_routes::{RedisRoutes, RouteConflict};
use parking_lot::Mutex;
use tokio::sync::SetOnce;

/// This node's routes, and the result of comparing them with the cluster's.
#[derive(Debug, Default)]
pub(crate) struct RouteCheck {
    /// The configured routes, if the node has a Redis listener.
    pub(crate) own: OnceLock<RedisRoutes>,
    first_result: SetOnce<()>,
    /// Whether `conflict` is set. Every Redis command reads this flag.
    has_conflict: AtomicBool,
    conflict: Mutex<Option<Arc<RouteConflict>>>,
}

impl RouteCheck {
    /// Waits until the routes have been compared once, or have no need to be.
    pub(crate) async fn wait_for_first_result(&self) {
        if self.own.get().is_some() {
            self.first_result.wait().await;
        }
    }

    /// Returns the difference between this node's routes and the cluster's.
    pub(crate) fn conflict(&self) -> Option<Arc<RouteConflict>> {
        if self.has_conflict.load(Ordering::Acquire) { self.conflict.lock().clone() } else { None }
    }

    /// Compares normalized routes. `cluster` is `None` if no member is known to differ.
    pub(crate) fn compare(&self, own: &RedisRoutes, cluster: Option<&RedisRoutes>, mapping: RedisMapping) {
        let differing = cluster.filter(|cluster| *cluster != own);
        let conflict =
            differing.map(|cluster| Arc::new(RouteConflict { own: own.clone(), cluster: cluster.clone(), mapping }));
        let previous = std::mem::replace(&mut *self.conflict.lock(), conflict.clone());
        self.has_conflict.store(conflict.is_some(), Ordering::Release);
        self.first_result.set(()).ok();

        if conflict == previous {
            return;
        }
        let Some(conflict) = conflict else {
            return tracing::info!("this node maps Redis keys like the cluster again");
        };
        for setting in conflict.settings() {
            tracing::error!(
                setting = setting.name,
                own = setting.own,
                cluster = setting.cluster,
                "a setting differs from the cluster's; rejecting the Redis keys that it affects until all nodes agree"
            );
        }
    }
}
