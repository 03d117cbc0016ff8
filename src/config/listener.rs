//! Configuration of the Redis protocol listener, including its users and the namespaces that Redis clients can access.

use std::net::SocketAddr;
use std::path::PathBuf;

use dynamomini_model::types::Namespace;

use crate::merge::MergedSettings;
use crate::settings::{databases, prefixes};
use crate::value::{HostPort, Value};

/// The configuration of the listener for Redis clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisListener {
    /// The TCP address to listen on.
    pub address: SocketAddr,
    /// The address that the node advertises to Redis Cluster clients, if the operator has set an address.
    pub advertise: Option<HostPort>,
    /// The kind of Redis server that the node appears to be to clients.
    pub mode: RedisMode,
    /// Key prefixes that route to a fixed namespace, regardless of the selected database.
    pub prefixes: Vec<(String, Namespace)>,
    /// Whether a transaction on several keys is split by key instead of being rejected.
    pub splits_transactions: bool,
    /// The file of users who may authenticate with a password.
    pub users: Option<PathBuf>,
    /// Whether connections use TLS. Always true unless the address is a loopback address.
    pub tls: bool,
    /// Whether a command on several keys is split by key instead of being rejected.
    pub splits_commands: bool,
    /// The order of pipelined commands, if the operator has set it.
    pub pipelines: Option<Pipelines>,
    /// The action when subscribers may have missed a message.
    pub missed_messages: MissedMessages,
    /// Whether a client is disconnected instead of getting an error while an atomic namespace is unavailable.
    pub disconnects_in_outage: bool,
    /// The master name for Sentinel clients, if the node answers them.
    pub sentinel_name: Option<String>,
}

/// The values of `redis.mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RedisMode {
    /// Redis Cluster clients see one master, and a `SCAN` on any node returns all keys.
    Mixed,
    /// Cluster support is disabled.
    Standalone,
    /// A `SCAN` returns only the keys in the node's own Redis Cluster hash slots.
    Cluster,
}

/// The values of `redis.pipelines`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pipelines {
    /// Commands on different keys may overtake each other.
    Concurrent,
    /// Only reads overlap.
    OrderedWrites,
    /// Commands run one at a time.
    Ordered,
}

/// The values of `redis.missed_messages`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MissedMessages {
    /// Subscribers stay connected.
    Count,
    /// Subscribers are disconnected if messages are known to be lost.
    DisconnectIfLost,
    /// Subscribers are disconnected if messages may be lost.
    Disconnect,
}

/// Returns the namespaces in `redis.databases`. They need not exist yet, because they may be created at run time.
pub(super) fn configured_databases(merged: &MergedSettings) -> Vec<Namespace> {
    merged.text("redis.databases").and_then(|text| databases(text).ok()).unwrap_or_default()
}

/// Builds the listener configuration if `listen.redis` is set.
pub(super) fn build(merged: &mut MergedSettings) -> Option<RedisListener> {
    let address: SocketAddr = merged.parsed("listen.redis")?;
    let prefixes = merged.text("redis.prefixes").map(prefixes).transpose().ok()?.unwrap_or_default();

    let wants_tls = merged.get("redis.tls").is_some_and(|found| found.value == Value::Bool(true));
    let tls = wants_tls || !address.ip().is_loopback();
    let pipelines = merged.text("redis.pipelines").map(|text| match text {
        "concurrent" => Pipelines::Concurrent,
        "ordered" => Pipelines::Ordered,
        _ => Pipelines::OrderedWrites,
    });
    let missed_messages = match merged.text("redis.missed_messages") {
        Some("count") => MissedMessages::Count,
        Some("disconnect") => MissedMessages::Disconnect,
        _ => MissedMessages::DisconnectIfLost,
    };
    let splits_transactions = merged.text("redis.transactions") == Some("per-key");
    let users = merged.path("redis.users");
    let mode = match merged.text("redis.mode") {
        Some("standalone") => RedisMode::Standalone,
        Some("cluster") => RedisMode::Cluster,
        _ => RedisMode::Mixed,
    };
    let advertise = merged.parsed("advertise.redis");
    Some(RedisListener {
        address,
        advertise,
        mode,
        prefixes,
        splits_transactions,
        users,
        tls,
        splits_commands: merged.text("redis.multi_key") == Some("per-key"),
        pipelines,
        missed_messages,
        disconnects_in_outage: mode != RedisMode::Cluster && merged.text("redis.outages") == Some("disconnect"),
        sentinel_name: merged.text("redis.sentinel_name").map(str::to_owned),
    })
}
