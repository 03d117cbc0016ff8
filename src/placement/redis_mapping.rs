//! The namespace that a cluster has chosen for Redis database 0.
//!
//! The choice is stored with the data. It cannot be a default of the configuration, because an upgrade or a new host
//! would then hide keys.

use dynamomini_model::types::Namespace;
use serde::{Deserialize, Serialize};

/// A cluster's choice of the namespace for Redis database 0. The setting `redis.databases` takes precedence over it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RedisMapping {
    /// Database 0 is `default`, so both protocols share their keys. A cluster whose stored data names no mapping has this one.
    #[default]
    Shared,
    /// Database 0 is `redis-db0`.
    Separate,
}

impl RedisMapping {
    /// Returns the mapping in which database 0 is this namespace, if there is one.
    pub fn of(namespace: &Namespace) -> Option<Self> {
        [Self::Shared, Self::Separate].into_iter().find(|mapping| mapping.namespace() == *namespace)
    }

    /// Returns the namespace of database 0.
    pub fn namespace(self) -> Namespace {
        match self {
            Self::Shared => Namespace::default(),
            Self::Separate => Namespace::of_redis_database(0),
        }
    }

    /// Returns the namespace of a database, given the namespaces in `redis.databases`.
    pub(crate) fn database(self, configured: &[Namespace], number: u64) -> Namespace {
        match usize::try_from(number).ok().and_then(|index| configured.get(index)) {
            Some(namespace) => namespace.clone(),
            None if number == 0 => self.namespace(),
            None => Namespace::of_redis_database(number),
        }
    }
}
