//! Tests of the backup format and of backup directories. Neither needs a cluster.

mod collections;
mod directory;
mod format;

use dynamomini_model::types::{ClusterName, Namespace, Partitions};

use crate::BackupMetadata;

pub(super) fn metadata() -> BackupMetadata {
    BackupMetadata {
        atomic: Default::default(),
        cluster: ClusterName::new("demo").unwrap(),
        lineages: vec!["ff".to_owned()],
        partitions: Partitions::new(16).unwrap(),
        namespaces: vec![Namespace::default()],
        begun_ms: 7,
        settings: [].into(),
        site_copies: [].into(),
        rate_limits: [].into(),
        quotas: [].into(),
        keyspaces: [].into(),
        redis_databases: Vec::new(),
        users: [].into(),
    }
}
