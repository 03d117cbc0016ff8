//! The mapping of Redis databases to namespaces.

use dynamomini_model::types::Namespace;
use serde::{Deserialize, Serialize};

use crate::catalog::{CatalogChange, NamespaceSettings};
use crate::redis_mapping::RedisMapping;
use crate::view::ClusterView;

/// The namespace of every Redis database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedisDatabases {
    /// The namespaces of the first databases, according to `redis.databases`. It is empty without that setting.
    pub configured: Vec<Namespace>,
    /// The cluster's mapping.
    pub mapping: RedisMapping,
}

impl RedisDatabases {
    /// Returns the namespace of a database.
    pub fn namespace(&self, number: u64) -> Namespace {
        self.mapping.database(&self.configured, number)
    }

    /// Returns the lowest number of a database that has this namespace.
    pub fn number(&self, namespace: &Namespace) -> Option<u64> {
        let in_name = namespace.as_str().strip_prefix(Namespace::REDIS_DATABASE_PREFIX);
        let in_name = in_name.and_then(|digits| digits.parse().ok());
        let mut candidates = (0..self.configured.len().max(1) as u64).chain(in_name);
        candidates.find(|number| self.namespace(*number) == *namespace)
    }
}

/// Checks whether a namespace is created when its database is first used.
pub fn is_created_on_demand(namespace: &Namespace) -> bool {
    namespace.as_str().starts_with(Namespace::REDIS_DATABASE_PREFIX)
}

/// Checks whether a namespace belongs to a database that has never been used, and therefore does not exist yet.
pub fn is_unused(view: &ClusterView, namespace: &Namespace) -> bool {
    is_created_on_demand(namespace) && view.policy(namespace).is_none()
}

/// Returns the change that creates the namespace of a database. It has the settings of `first`, which is the namespace of
/// database 0. While that does not exist either, it is atomic, and takes its other settings from `default`.
pub fn create_database(view: &ClusterView, namespace: &Namespace, first: &Namespace) -> CatalogChange {
    let (like, atomic) = if is_unused(view, first) { (None, Some(true)) } else { (Some(first.clone()), None) };
    let settings = NamespaceSettings { atomic, ..NamespaceSettings::default() };
    CatalogChange::CreateNamespace { namespace: namespace.clone(), like, n: None, settings }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_takes_precedence_over_the_mapping() {
        let names = ["default", "other", "redis-db0", "redis-db1", "redis-db07", "redis-db12"];
        for (configured, mapping, expected) in [
            ("", RedisMapping::Shared, "0=default 1=redis-db1 12=redis-db12"),
            ("", RedisMapping::Separate, "0=redis-db0 1=redis-db1 12=redis-db12"),
            ("other default", RedisMapping::Separate, "1=default 0=other 12=redis-db12"),
        ] {
            let configured = configured.split_whitespace().map(|name| Namespace::new(name).unwrap()).collect();
            let databases = RedisDatabases { configured, mapping };
            let describe = |name: &&str| Some(format!("{}={name}", databases.number(&Namespace::new(*name).unwrap())?));
            assert_eq!(names.iter().filter_map(describe).collect::<Vec<_>>().join(" "), expected);
        }
    }
}
