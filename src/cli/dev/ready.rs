//! Waits for a dev cluster to become ready, by polling each node until it is serving and connected to all other nodes.

use std::time::Duration;

use anyhow::Context as _;
use tokio::time::sleep;

use crate::client::Client;
use crate::model::types::NodeName;
use crate::net::link::LinkSettings;
use crate::net::{TlsFiles, TlsMaterial};
use crate::wire::status::NodeStatus;

/// The startup timeout. It is long because a large store takes time to recover after a crash.
pub(super) const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// Connects a client to the given nodes.
///
/// # Errors
/// Fails if the TLS files are unusable or no node responds.
pub(super) async fn client<'a>(
    files: &TlsFiles,
    nodes: impl Iterator<Item = &'a str>,
    timeout: Duration,
) -> anyhow::Result<Client> {
    // The nodes are local, so retry quickly instead of waiting long for each attempt.
    let links = LinkSettings {
        connect_timeout: Duration::from_millis(500),
        backoff_min: Duration::from_millis(20),
        backoff_max: Duration::from_millis(100),
        ..LinkSettings::default()
    };
    let builder = Client::builder(TlsMaterial::load(files)?).links(links).timeout(timeout);
    nodes.fold(builder, |builder, quic| builder.node(quic)).connect().await.context("no node of the cluster responded")
}

/// Waits until all nodes are ready.
///
/// # Errors
/// Fails if the client cannot connect.
pub(super) async fn wait(files: &TlsFiles, nodes: &[(NodeName, String)]) -> anyhow::Result<()> {
    let client = client(files, nodes.iter().map(|(_, quic)| quic.as_str()), STARTUP_TIMEOUT).await?;
    for (name, _) in nodes {
        while is_member(&client, name) && !client.status(name).await.is_ok_and(|status| has_started(&status)) {
            sleep(POLL_INTERVAL).await;
        }
    }
    client.close().await;
    Ok(())
}

/// Returns whether a node owns data. The caller waits only for such nodes, and skips nodes that have left or await
/// approval.
fn is_member(client: &Client, name: &NodeName) -> bool {
    client.view().info().members.iter().any(|member| member.name == *name)
}

fn has_started(status: &NodeStatus) -> bool {
    status.peers.iter().all(|peer| peer.state == "up")
        && !status.is_startup_check_pending()
        && !status.is_conversion_pending()
}
