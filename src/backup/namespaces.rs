//! Checks the namespaces of a job against the cluster before the job reads or writes anything.

use anyhow::bail;

use crate::client::Client;
use crate::common::escape::join;
use crate::model::types::Namespace;

/// Returns the cluster's namespaces in sorted order.
pub(crate) fn existing(client: &Client) -> Vec<Namespace> {
    client.view().namespaces().map(|(name, _)| name.clone()).collect()
}

/// Checks that a namespace that is about to be read exists.
pub(crate) fn require_source(client: &Client, name: &Namespace) -> anyhow::Result<()> {
    let existing = existing(client);
    if !existing.contains(name) {
        bail!("the cluster has no namespace {name}; it has {}", join(existing));
    }
    Ok(())
}

/// Checks that the namespaces that are about to be written exist.
pub(crate) fn require_targets(client: &Client, names: &[Namespace]) -> anyhow::Result<()> {
    let existing = existing(client);
    let missing: Vec<&Namespace> = names.iter().filter(|name| !existing.contains(name)).collect();
    if !missing.is_empty() {
        let commands: String = missing.iter().map(|name| format!("\n  dynamomini namespace create {name}")).collect();
        bail!(
            "the cluster has no namespace {}, and nothing was written; select another with --namespace, or run:{commands}",
            join(missing)
        );
    }
    Ok(())
}
