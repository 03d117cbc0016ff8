//! The node's listener for Redis clients.

use std::net::{IpAddr, SocketAddr};

use dynamomini_config::NodeConfig;
use dynamomini_config::listener::{MissedMessages, Pipelines, RedisMode};
use dynamomini_config::value::HostPort;
use dynamomini_resp::{
    GapPolicy, Mode, PipelineOrder, RespListener, ScriptSettings, Security, Settings, TransactionMode, Users,
};
use dynamomini_transport::tls::ServerCertificate;

/// Binds the Redis port, if one is configured, and loads the users file. This runs before the node starts, so that
/// neither step can fail after the node has joined the cluster.
pub(super) fn bind(config: &NodeConfig) -> anyhow::Result<Option<(RespListener, Settings)>> {
    let Some(listener_config) = &config.redis else { return Ok(None) };
    let security = if listener_config.tls {
        Security::Tls
    } else if listener_config.plaintext {
        Security::Plaintext
    } else {
        Security::Loopback
    };
    let listener = RespListener::bind(listener_config.address, security)?;

    let derived = || derived_address(listener.local_addr(), config.advertise.quic.as_ref());
    let settings = Settings {
        address: Some(listener_config.advertise.clone().unwrap_or_else(derived).to_string()),
        mode: match listener_config.mode {
            RedisMode::Mixed => Mode::Mixed,
            RedisMode::Standalone => Mode::Standalone,
            RedisMode::Cluster => Mode::Cluster,
        },
        slowlog_threshold: config.log.slow,
        databases: config.redis_databases.clone(),
        prefixes: listener_config.prefixes.clone(),
        users: load_users(config)?,
        founding_password: listener_config.founding_password.clone(),
        transactions: if listener_config.splits_transactions {
            TransactionMode::PerKey
        } else {
            TransactionMode::SingleKey
        },
        timeout: config.timeouts.request,
        max_connections: listener_config.max_connections,
        idle_timeout: listener_config.idle_timeout,
        scripts: script_limits(config),
        splits_commands: listener_config.splits_commands,
        pipelines: listener_config.pipelines.map(|pipelines| match pipelines {
            Pipelines::Concurrent => PipelineOrder::Concurrent,
            Pipelines::OrderedWrites => PipelineOrder::Writes,
            Pipelines::Ordered => PipelineOrder::All,
        }),
        disconnects_at: match listener_config.missed_messages {
            MissedMessages::Count => GapPolicy::Never,
            MissedMessages::DisconnectIfLost => GapPolicy::KnownLoss,
            MissedMessages::Disconnect => GapPolicy::AnyGap,
        },
        disconnects_in_outage: listener_config.disconnects_in_outage,
        sentinel_name: listener_config.sentinel_name.clone(),
    };
    Ok(Some((listener, settings)))
}

/// Loads the users of the listener, if it has any.
pub(super) fn load_users(config: &NodeConfig) -> anyhow::Result<Option<Users>> {
    let path = config.redis.as_ref().and_then(|listener| listener.users.as_deref());
    Ok(path.map(Users::load).transpose()?)
}

/// Loads the listener's own certificate, if it has one.
pub(super) fn load_certificate(config: &NodeConfig) -> anyhow::Result<Option<ServerCertificate>> {
    let files = config.redis.as_ref().and_then(|listener| listener.certificate.as_ref());
    Ok(files.map(|files| ServerCertificate::load(&files.cert, &files.key)).transpose()?)
}

/// Returns the limits for Lua scripts. A node needs them even if it has no Redis listener, because other nodes forward
/// each script to an owner of the script's key.
pub(super) fn script_limits(config: &NodeConfig) -> ScriptSettings {
    ScriptSettings { timeout: config.script_timeout, memory: config.script_memory }
}

/// Returns the address to announce for a listener, given the node's advertised QUIC address.
fn derived_address(listener: SocketAddr, quic: Option<&HostPort>) -> HostPort {
    // Unless the listener is on loopback, prefer the advertised host name to the listener's IP address, because the
    // node's certificate lists the host name.
    let is_name = |quic: &HostPort| quic.host().parse::<IpAddr>().is_err();
    match quic {
        Some(quic) if listener.ip().is_unspecified() || (is_name(quic) && !listener.ip().is_loopback()) => {
            quic.with_port(listener.port())
        }
        _ => listener.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announced_address_is_one_that_the_listener_serves() {
        for (listener, quic, expected) in [
            ("127.0.0.1:6379", "10.0.0.1:7400", "127.0.0.1:6379"),
            ("[::1]:6379", "db1:7400", "[::1]:6379"),
            ("192.168.0.1:6379", "10.0.0.1:7400", "192.168.0.1:6379"),
            ("10.0.0.1:6379", "db1:7400", "db1:6379"),
            ("0.0.0.0:6379", "10.0.0.1:7400", "10.0.0.1:6379"),
        ] {
            let derived = derived_address(listener.parse().unwrap(), Some(&quic.parse().unwrap()));
            assert_eq!(derived.to_string(), expected, "{listener} {quic}");
        }
    }
}
