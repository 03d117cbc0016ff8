//! The usage of namespaces and of the process.

use dynamomini_model::types::{Namespace, NamespaceUsage};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::status::ProcessUsage;
use futures_util::future::BoxFuture;

use crate::key_count;
use crate::key_count::KeyCount;
use crate::local::LocalClient;

/// The resources that the node's process uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Resources {
    /// The resource usage as reported by the operating system, if it is available.
    pub process: Option<ProcessUsage>,
    /// Further figures from the operating system.
    pub details: Option<crate::UsageDetails>,
    /// The memory limit in bytes, if the storage engine enforces one.
    pub memory_limit: Option<u64>,
}

impl LocalClient {
    /// Returns this node's estimate of a namespace's usage, if the namespace has a quota or an eviction policy.
    pub fn usage(&self, namespace: &Namespace) -> Option<NamespaceUsage> {
        self.core().replica.usage().estimate(self.view().keyspace(namespace)?)
    }

    /// Waits until this node has counted the deletes that it has coordinated, if the namespace still seems to be near its
    /// quota.
    pub async fn wait_for_usage(&self, namespace: &Namespace) {
        let core = self.core();
        let tight =
            self.view().keyspace(namespace).and_then(|keyspace| core.replica.usage().estimate_if_tight(keyspace));
        if tight.is_some() {
            core.replica.wait_for_usage().await;
        }
    }

    /// Returns the number of keys that this node has evicted.
    pub fn evicted_keys(&self) -> u64 {
        self.core().meters.evicted_keys.get()
    }

    /// Returns the number of expired values that this node has removed from its store.
    pub fn expired_values(&self) -> u64 {
        self.core().meters.values_stripped.get()
    }

    /// Counts a read that has found several values for its key.
    pub fn count_siblings_found(&self) {
        self.core().meters.siblings_left_out.increment();
    }

    /// Estimates the live keys of a namespace. Returns `None` if the namespace is unknown or no partition was counted.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or if this node holds no part of the namespace and its owners do not respond.
    pub fn count_keys<'a>(&'a self, namespace: &'a Namespace) -> BoxFuture<'a, Result<Option<KeyCount>, ServeError>> {
        Box::pin(key_count::estimate(self.core(), namespace))
    }

    /// Measures the resources that the process uses. The cost grows with the number of open files.
    pub fn resources(&self) -> Resources {
        let memory = self.core().replica.memory_report().and_then(|report| report.usage);
        let host = &self.core().process.host;
        Resources {
            process: host.usage(),
            details: host.usage_details(),
            memory_limit: memory.map(|usage| usage.limit),
        }
    }
}
