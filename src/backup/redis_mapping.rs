//! Keeps the keys of a Redis database in that database when they are imported, exported or restored.

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use dynamomini_client::{Client, ScanOptions};
use dynamomini_model::types::{Consistency, Namespace};
use dynamomini_placement::catalog::CatalogChange;
use dynamomini_placement::redis_databases::{self, RedisDatabases};
use dynamomini_placement::redis_mapping::RedisMapping;

use crate::{BackupMetadata, namespaces};

/// Asks a node for the namespaces of the Redis databases.
pub async fn databases(client: &Client) -> anyhow::Result<RedisDatabases> {
    let report = client.namespaces().await.context("failed to ask for the namespaces of the Redis databases")?;
    ensure!(!report.lacks_redis_mapping, "node {} has an empty store, and awaits the other members", report.node);
    Ok(report.redis_databases)
}

/// Makes sure that the namespace of a database exists. Creates it if the Redis listener would.
pub async fn open_database(client: &Client, namespace: &Namespace, first: &Namespace) -> anyhow::Result<()> {
    if redis_databases::is_unused(&client.view(), namespace) {
        let view = client.refresh().await?;
        if redis_databases::is_unused(&view, namespace) {
            let created = client.change_catalog(redis_databases::create_database(&view, namespace, first)).await;
            // A listener may have been first.
            if redis_databases::is_unused(&*client.refresh().await?, namespace) {
                created.with_context(|| format!("failed to create namespace {namespace}"))?;
            }
        }
    }
    namespaces::require_target(client, namespace)
}

/// Returns the mapping that a cluster must adopt, so that the backup's database 0 is its own database 0. Returns `None`
/// if it needs no change.
///
/// # Errors
/// Fails if the cluster cannot adopt the mapping, or if that would hide keys from its Redis clients.
pub async fn required_mapping(client: &Client, metadata: &BackupMetadata) -> anyhow::Result<Option<RedisMapping>> {
    let saved = metadata.redis_databases().namespace(0);
    if !metadata.namespaces.contains(&saved) {
        return Ok(None);
    }
    let databases = databases(client).await?;
    let current = databases.namespace(0);
    let is_configured = !databases.configured.is_empty();
    // A backup of release 0.5.0 does not record `redis.databases`, so the setting may well be the same.
    if current == saved || is_configured && metadata.redis_databases.is_empty() {
        return Ok(None);
    }

    let difference = format!("Redis database 0 is namespace {saved} in the backup, but {current} in this cluster");
    let Some(mapping) = RedisMapping::of(&saved).filter(|_| !is_configured) else {
        bail!("{difference}; list {saved} first in redis.databases on all nodes");
    };
    let is_in_use = has_keys(client, &current, Bytes::new()).await?;
    ensure!(!is_in_use, "{difference}; the restore can change that only while {current} has no keys");
    Ok(Some(mapping))
}

/// Checks whether a namespace exists, and has a key with this prefix.
pub async fn has_keys(client: &Client, namespace: &Namespace, prefix: Bytes) -> anyhow::Result<bool> {
    if client.view().policy(namespace).is_none() {
        return Ok(false);
    }
    let options = ScanOptions::default().keys_only(true).r(Consistency::Quorum);
    Ok(client.in_namespace(namespace.clone()).scan(prefix, options).next().await?.is_some())
}

/// Makes the cluster adopt a mapping.
pub async fn adopt(client: &Client, mapping: RedisMapping) -> anyhow::Result<()> {
    let changed = client.change_catalog(CatalogChange::RedisMapping(mapping)).await;
    changed.map(drop).context("failed to change the namespace of Redis database 0")
}
