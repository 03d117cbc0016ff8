//! Checks that the namespaces of a backup, restore, export or import exist in the cluster, before any data is moved.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::backup::waiting;
use crate::client::{Client, ClientError};
use crate::common::escape::join;
use crate::model::keyspace::Keyspace;
use crate::model::types::{Namespace, NamespacePolicy, NodeName};
use crate::placement::catalog::{CatalogChange, NamespaceSettings};
use crate::wire::catalog::NamespacesReport;
use crate::wire::rpc::ServeError;

/// The time limit for retrying the requests that list the namespaces.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Returns the cluster's namespaces in sorted order.
pub(crate) fn existing(client: &Client) -> Vec<Namespace> {
    client.view().namespaces().map(|(name, _)| name.clone()).collect()
}

/// Checks that a namespace exists before it is read.
pub(crate) fn require_source(client: &Client, name: &Namespace) -> anyhow::Result<()> {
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
    /// The namespaces that the client does not know, but that some node has in its configuration file.
    pub(super) configured_elsewhere: BTreeSet<Namespace>,
}

/// Requests the list of namespaces from all members except the `unresponsive` ones.
pub(super) async fn survey(client: &Client, unresponsive: &[NodeName]) -> anyhow::Result<NamespaceSurvey> {
    let view = client.view();
    let nodes = view.info().members.iter().map(|member| &member.name).filter(|name| !unresponsive.contains(name));
    let nodes: Vec<&NodeName> = nodes.collect();
    let reports = waiting::explain(client, list_on(client, &nodes)).await.context("failed to list the namespaces")?;

    let newest = reports.iter().max_by_key(|report| report.version);
    let created = newest.iter().flat_map(|report| &report.namespaces).filter(|info| !info.keyspace.is_configured());
    let all = reports.iter().flat_map(|report| &report.namespaces);
    let unknown = all.filter(|info| !info.is_in_catalog && view.policy(&info.name).is_none());
    Ok(NamespaceSurvey {
        keyspaces: created.map(|info| (info.name.clone(), info.keyspace.clone())).collect(),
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
                // A node of an earlier release has no catalog and cannot list its namespaces, so this is not an error.
                Err(ClientError::Rejected(ServeError::Unavailable(reason))) => {
                    tracing::info!(reason, "failed to list the namespaces of a node");
                }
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

/// Checks that the target namespaces of a restore or import exist. If any are missing, the error message shows the
/// advice in `alternative`, followed by the commands that would create the missing namespaces. The commands use the
/// settings in `saved`.
pub(crate) fn require_targets(
    client: &Client,
    names: &[Namespace],
    saved: &BTreeMap<Namespace, NamespacePolicy>,
    alternative: &str,
) -> anyhow::Result<()> {
    let view = client.view();
    let missing: Vec<&Namespace> = names.iter().filter(|name| view.policy(name).is_none()).collect();
    if missing.is_empty() {
        return Ok(());
    }
    // A new namespace inherits the settings of the default namespace, so the command needs flags only for the settings
    // that differ from those.
    let inherited = view.policy(&Namespace::default()).map(flags).unwrap_or_default();
    let command = |name: &&Namespace| {
        let own = saved.get(*name).map(flags).unwrap_or_default();
        let differences: String = own.into_iter().filter(|flag| !inherited.contains(flag)).collect();
        format!("\n  dynamomini namespace create {name}{differences}")
    };
    let commands: String = missing.iter().map(command).collect();
    bail!("the cluster has no namespace {}; {alternative}, or run:{commands}", join(&missing))
}

/// Formats a namespace's settings as flags of `namespace create`, each preceded by a space.
fn flags(NamespacePolicy { n, r, w, conflict, ttl, sloppy }: &NamespacePolicy) -> Vec<String> {
    let ttl = ttl.map_or_else(|| "never".to_owned(), exact_duration);
    vec![
        format!(" -n {n}"),
        format!(" -r {r}"),
        format!(" -w {w}"),
        format!(" --conflict {conflict}"),
        format!(" --ttl {ttl}"),
        format!(" --sloppy {sloppy}"),
    ]
}

/// Formats a duration in the largest unit that represents it exactly.
fn exact_duration(duration: Duration) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let millis = duration.as_millis();
    let (size, unit) = units.into_iter().find(|(size, _)| millis.is_multiple_of(*size)).unwrap_or((1, "ms"));
    format!("{}{unit}", millis / size)
}

/// Creates a namespace unless it exists, and returns whether it was created. Without a `policy`, the namespace inherits
/// the settings of the default namespace.
pub(crate) async fn create_if_missing(
    client: &Client,
    name: &Namespace,
    policy: Option<&NamespacePolicy>,
) -> anyhow::Result<bool> {
    if client.view().policy(name).is_some() {
        return Ok(false);
    }
    let settings = policy.map(|policy| NamespaceSettings {
        r: Some(policy.r),
        w: Some(policy.w),
        conflict: Some(policy.conflict),
        ttl: Some(policy.ttl.unwrap_or(NamespaceSettings::NO_TTL)),
        sloppy: Some(policy.sloppy),
        ..NamespaceSettings::default()
    });
    let (n, settings) = (policy.map(|policy| policy.n), settings.unwrap_or_default());
    let change = CatalogChange::CreateNamespace { namespace: name.clone(), like: None, n, settings };
    client.change_catalog(change).await.with_context(|| format!("failed to create namespace {name}"))?;
    Ok(true)
}
