//! The node's listener for Redis clients.

use crate::config::NodeConfig;
use crate::resp::{Redis, ScriptLimits, Settings, TransactionMode, Users};

/// Binds the Redis port, if one is configured, and loads the users file. This runs before the node starts, so that
/// nothing can fail after the node has joined the cluster.
pub(super) async fn bind(config: &NodeConfig) -> anyhow::Result<Option<(Redis, Settings)>> {
    let Some(listener_config) = &config.redis else { return Ok(None) };
    let settings = Settings {
        databases: listener_config.databases.clone(),
        prefixes: listener_config.prefixes.clone(),
        users: listener_config.users.as_deref().map(Users::load).transpose()?,
        transactions: if listener_config.splits_transactions {
            TransactionMode::PerKey
        } else {
            TransactionMode::SingleKey
        },
        timeout: config.timeouts.request,
        scripts: script_limits(config),
        ordered_pipelines: listener_config.ordered_pipelines,
    };

    let listener = Redis::bind(listener_config.address, listener_config.tls).await?;
    Ok(Some((listener, settings)))
}

/// Returns the limits of scripts. They also apply without a listener, because a script runs at an owner of its key.
pub(super) fn script_limits(config: &NodeConfig) -> ScriptLimits {
    ScriptLimits { timeout: config.script_timeout, memory: config.script_memory }
}
