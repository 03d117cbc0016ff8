//! The node's listener for Redis clients.

use crate::config::NodeConfig;
use crate::resp::{Redis, Settings, Users};

/// Takes the port, if one is configured, and reads the users. Before the node starts: once it has joined, nothing is
/// left to fail.
pub(super) async fn bind(config: &NodeConfig) -> anyhow::Result<Option<(Redis, Settings)>> {
    let Some(told) = &config.redis else { return Ok(None) };
    let settings = Settings {
        databases: told.databases.clone(),
        prefixes: told.prefixes.clone(),
        users: told.users.as_deref().map(Users::load).transpose()?,
        patience: config.timeouts.request,
    };

    let listener = Redis::bind(told.address, told.tls.then(|| config.tls.clone())).await?;
    Ok(Some((listener, settings)))
}
