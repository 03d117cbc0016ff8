//! Checks that the namespaces of a backup, restore, export or import exist in the cluster, before any data is moved.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail};
use dynamomini_client::{Client, ClientError};
use dynamomini_common::escape::join;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Namespace, NodeName, Quota, RateLimit};
use dynamomini_placement::redis_databases::RedisDatabases;
use dynamomini_wire::catalog::NamespacesReport;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::waiting;

/// The time limit for retrying the requests that list the namespaces.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Returns the cluster's namespaces in sorted order.
pub fn existing(client: &Client) -> Vec<Namespace> {
    client.view().namespaces().map(|(name, _)| name.clone()).collect()
}

/// Checks that a namespace exists before it is read.
pub fn require_source(client: &Client, name: &Namespace) -> anyhow::Result<()> {
    let existing = existing(client);
    if !existing.contains(name) {
        bail!("the cluster has no namespace {name}; it has {}", join(existing));
    }
    Ok(())
}

/// Information about the cluster's namespaces that is not in the client's cluster view, and must be requested from the
/// nodes.
pub(super) struct NamespaceSurvey {
    /// The keyspace of each namespace that was created at run time. The keyspace changes when a namespace is dropped
    /// and created again.
    pub(super) keyspaces: BTreeMap<Namespace, Keyspace>,
    pub(super) rate_limits: BTreeMap<Namespace, RateLimit>,
    pub(super) quotas: BTreeMap<Namespace, Quota>,
    /// The namespaces that the client does not know, but that some node has in its configuration file.
    pub(super) configured_elsewhere: BTreeSet<Namespace>,
    /// The namespaces of the first Redis databases.
    pub(super) redis_databases: Vec<Namespace>,
}

/// Requests the list of namespaces from all members except the `unresponsive` ones.
pub(super) async fn survey(client: &Client, unresponsive: &[NodeName]) -> anyhow::Result<NamespaceSurvey> {
    let view = client.view();
    let nodes = view.info().members.iter().map(|member| &member.name).filter(|name| !unresponsive.contains(name));
    let nodes: Vec<&NodeName> = nodes.collect();
    let reports = waiting::explain(client, list_on(client, &nodes)).await.context("failed to list the namespaces")?;

    let newest = reports.iter().max_by_key(|report| report.version);
    let current = newest.map_or(&[][..], |report| &report.namespaces);
    let created = current.iter().filter(|info| !info.keyspace.is_configured());
    let all = reports.iter().flat_map(|report| &report.namespaces);
    let unknown = all.filter(|info| !info.is_in_catalog && view.policy(&info.name).is_none());
    // A node without a Redis listener may lack the setting `redis.databases` that the others have.
    let informed = reports.iter().filter(|report| !report.lacks_redis_mapping);
    let mapped = informed.max_by_key(|report| (report.redis_databases.configured.len(), report.version));
    let list = |databases: &RedisDatabases| {
        (0..databases.configured.len().max(1) as u64).map(|number| databases.namespace(number)).collect()
    };
    Ok(NamespaceSurvey {
        redis_databases: mapped.map(|report| list(&report.redis_databases)).unwrap_or_default(),
        keyspaces: created.map(|info| (info.name.clone(), info.keyspace.clone())).collect(),
        rate_limits: current.iter().map(|info| (info.name.clone(), info.rate_limit)).collect(),
        quotas: current.iter().map(|info| (info.name.clone(), info.quota)).collect(),
        configured_elsewhere: unknown.map(|info| info.name.clone()).collect(),
    })
}

/// Requests the list of namespaces from `nodes`, and returns the reports of the nodes that respond. If all nodes fail,
/// the requests are retried for up to `RETRY_TIMEOUT`.
async fn list_on(client: &Client, nodes: &[&NodeName]) -> Result<Vec<NamespacesReport>, ClientError> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let (mut reports, mut last_error) = (Vec::new(), None);
        for response in join_all(nodes.iter().map(|node| client.namespaces_on(node))).await {
            match response {
                Ok(report) => reports.push(report),
                Err(error) => last_error = Some(error),
            }
        }
        match last_error.filter(|_| reports.is_empty()) {
            None => return Ok(reports),
            Some(error) if error.is_retryable() && Instant::now() < deadline => sleep(RETRY_DELAY).await,
            Some(error) => return Err(error),
        }
    }
}

/// Checks that the target namespace of an import exists.
pub fn require_target(client: &Client, name: &Namespace) -> anyhow::Result<()> {
    if client.view().policy(name).is_none() {
        bail!("the cluster has no namespace {name}; check --namespace, or run:\n  dynamomini namespace create {name}");
    }
    Ok(())
}
