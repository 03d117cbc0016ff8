//! Waits for a dev cluster to become ready, by polling each node until it is serving, is connected to all other nodes,
//! has found them through gossip, and knows that they have caught up.

use std::time::Duration;

use anyhow::Context as _;
use dynamomini_client::{Client, ClientBuilder};
use dynamomini_model::types::{Namespace, NodeName};
use dynamomini_placement::redis_databases::is_created_on_demand;
use dynamomini_testkit::node_state::NodeState;
use dynamomini_transport::link::LinkSettings;
use dynamomini_transport::{TlsFiles, TlsMaterial};
use dynamomini_wire::examine::PeerConnection;
use dynamomini_wire::gossip::MemberState;
use tokio::time::{Instant, sleep};

/// The startup timeout. It is long because a large store takes time to recover after a crash.
pub(super) const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest wait for nodes that are catching up. Catching up may need an operator, who needs a running cluster.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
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
    // The nodes are local and may still be starting, so retry quickly instead of waiting long for each attempt.
    let links = LinkSettings {
        connect_timeout: Duration::from_millis(500),
        backoff_min: Duration::from_millis(20),
        backoff_max: Duration::from_millis(100),
        ..LinkSettings::default()
    };
    builder(files, nodes, timeout)?.links(links).connect().await.context("no node of the cluster responded")
}

/// Returns the builder of a client for the given nodes.
pub(super) fn builder<'a>(
    files: &TlsFiles,
    nodes: impl Iterator<Item = &'a str>,
    timeout: Duration,
) -> anyhow::Result<ClientBuilder> {
    let builder = Client::builder(TlsMaterial::load(files)?).timeout(timeout);
    Ok(nodes.fold(builder, |builder, quic| builder.node(quic)))
}

/// The namespace of Redis database 0.
#[derive(Debug, Clone, Default)]
pub(super) struct FirstDatabase {
    pub(super) namespace: Namespace,
    pub(super) is_atomic: bool,
}

/// Waits until all nodes are ready.
///
/// # Errors
/// Fails if the client cannot connect.
pub(super) async fn wait(files: &TlsFiles, nodes: &[(NodeName, String)]) -> anyhow::Result<FirstDatabase> {
    let client = client(files, nodes.iter().map(|(_, quic)| quic.as_str()), STARTUP_TIMEOUT).await?;
    for (name, _) in nodes {
        while is_member(&client, name) && !is_ready(&client, name).await {
            sleep(POLL_INTERVAL).await;
        }
    }

    // After a crash of the machine, all nodes catch up at once, and requests lack a quorum until they have finished.
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    for (name, _) in nodes {
        while is_member(&client, name) && Instant::now() < deadline && !knows_all_have_caught_up(&client, name).await {
            sleep(POLL_INTERVAL).await;
        }
    }

    // The nodes of a new cluster create the namespace of database 0, which other clients may want to use at once.
    let mut first = FirstDatabase::default();
    for (name, _) in nodes {
        while is_member(&client, name) {
            let (reported, exists) = first_database(&client, name).await.unwrap_or((first, false));
            first = reported;
            if exists || Instant::now() >= deadline {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    client.close().await;
    Ok(first)
}

/// Returns a node's database 0, and whether the node has no need to create its namespace.
async fn first_database(client: &Client, name: &NodeName) -> Option<(FirstDatabase, bool)> {
    let report = client.namespaces_on(name).await.ok().filter(|report| !report.lacks_redis_mapping)?;
    let namespace = report.redis_databases.namespace(0);
    let info = report.namespaces.iter().find(|info| info.name == namespace);
    let exists = info.is_some() || !is_created_on_demand(&namespace);
    Some((FirstDatabase { is_atomic: info.is_none_or(|info| info.is_atomic), namespace }, exists))
}

/// Returns whether a node owns data. The caller waits only for such nodes, and skips nodes that have left or await
/// approval.
fn is_member(client: &Client, name: &NodeName) -> bool {
    client.view().info().members.iter().any(|member| member.name == *name)
}

/// Returns whether a node has started, is connected to all others, and reports all members as alive.
async fn is_ready(client: &Client, name: &NodeName) -> bool {
    let Ok(state) = NodeState::fetch(client, name).await else { return false };
    state.has_started()
        && state.peers().iter().all(PeerConnection::is_up)
        && client.view().info().members.iter().all(|member| state.state_of(&member.name) == Some(MemberState::Alive))
}

async fn knows_all_have_caught_up(client: &Client, name: &NodeName) -> bool {
    NodeState::fetch(client, name).await.is_ok_and(|state| state.knows_all_have_caught_up())
}
