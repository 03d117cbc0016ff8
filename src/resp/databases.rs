//! Maps Redis's numbered databases to namespaces.
//!
//! A database that is not listed in the configuration gets its namespace on first use, so an unused database costs
//! nothing. The namespace of database 0 is created when the listener starts, so that operators can configure it.

use std::sync::Arc;

use dynamomini_commands::args::integer;
use dynamomini_commands::reply::CommandError;
use dynamomini_model::types::Namespace;
use dynamomini_node::ClusterMapping;
use dynamomini_placement::redis_databases::RedisDatabases;
use dynamomini_placement::redis_mapping::RedisMapping;

use crate::limits;

/// The namespaces of the databases that clients can select.
#[derive(Debug)]
pub(super) struct Databases {
    /// The cluster's mapping, unless the configuration takes its place.
    mapping: Option<Arc<ClusterMapping>>,
    /// The namespaces under each mapping.
    shared: Vec<Namespace>,
    separate: Vec<Namespace>,
}

impl Databases {
    pub(super) fn new(configured: &[Namespace], mapping: Option<Arc<ClusterMapping>>) -> Self {
        let list = |mapping| {
            let databases = RedisDatabases { configured: configured.to_vec(), mapping };
            let count = configured.len().max(limits::REDIS_DATABASES);
            (0..count as u64).map(|number| databases.namespace(number)).collect()
        };
        Self {
            mapping: mapping.filter(|_| configured.is_empty()),
            shared: list(RedisMapping::Shared),
            separate: list(RedisMapping::Separate),
        }
    }

    /// Returns the namespaces by number. The list is never empty.
    pub(super) fn all(&self) -> &[Namespace] {
        match self.mapping.as_ref().and_then(|mapping| mapping.get()) {
            Some(RedisMapping::Separate) => &self.separate,
            Some(RedisMapping::Shared) | None => &self.shared,
        }
    }

    /// Waits until [`Self::all`] is valid. No command may run before that.
    pub(super) async fn wait_until_known(&self) {
        if let Some(mapping) = &self.mapping {
            mapping.wait().await;
        }
    }

    /// Parses a database number, and checks that the database exists.
    pub(super) fn parse_number(&self, arg: &[u8]) -> Result<usize, CommandError> {
        let number = usize::try_from(integer(arg)?).ok().filter(|number| *number < self.shared.len());
        number.ok_or(CommandError::from_static("ERR DB index is out of range"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_databases_keep_their_namespaces() {
        let databases = Databases::new(&[Namespace::default(), Namespace::new("sessions").unwrap()], None);
        let names: Vec<&str> = databases.all().iter().map(Namespace::as_str).collect();
        assert_eq!(
            (names.len(), &names[..3], names[15]),
            (16, &["default", "sessions", "redis-db2"][..], "redis-db15")
        );
        assert_eq!(Databases::new(&vec![Namespace::default(); 20], None).all().len(), 20);
    }
}
