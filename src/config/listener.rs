//! Configuration of the Redis protocol listener, including its users and the namespaces that Redis clients can access.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use dynamomini_model::types::Namespace;
use dynamomini_placement::catalog::password::PasswordHash;

use crate::merge::MergedSettings;
use crate::settings::{databases, prefixes};
use crate::value::{HostPort, Value};

/// The default of `redis.drain_ms`. A load balancer that checks every second and tolerates one failure needs two seconds.
const DRAIN_DEFAULT: Duration = Duration::from_secs(3);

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
    /// The first password of the user `default`.
    pub founding_password: Option<PasswordHash>,
    /// Whether connections use TLS.
    pub tls: bool,
    /// The listener's own certificate. Without it, TLS uses the node's.
    pub certificate: Option<CertificateFiles>,
    /// Whether the operator has chosen unencrypted connections, on which every client needs a password.
    pub plaintext: bool,
    /// The maximum number of connections.
    pub max_connections: usize,
    /// The time after which an idle connection is closed.
    pub idle_timeout: Option<Duration>,
    /// The time for which the node keeps serving after SIGTERM.
    pub drain: Duration,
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

/// The PEM files of a certificate chain and its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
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

    let certificate = certificate(merged);
    let is_set = |key| merged.get(key).is_some_and(|found| found.value == Value::Bool(true));
    let wants_tls = is_set("redis.tls") || certificate.is_some();
    let plaintext = is_set("redis.plaintext");
    if plaintext && wants_tls {
        merged.report("redis.plaintext", "conflicts with redis.tls and redis.tls_cert", "remove one of the settings");
    }
    let is_loopback = address.ip().is_loopback();
    let tls = wants_tls || !(plaintext || is_loopback);
    let millis = |key| Duration::from_millis(merged.number(key));
    let drain = match merged.get("redis.drain_ms") {
        Some(_) => millis("redis.drain_ms"),
        None if is_loopback => Duration::ZERO,
        None => DRAIN_DEFAULT,
    };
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
        founding_password: merged.parsed("redis.founding_password"),
        tls,
        certificate,
        plaintext,
        max_connections: usize::try_from(merged.number("redis.max_connections")).unwrap_or(usize::MAX),
        idle_timeout: Some(millis("redis.idle_timeout_ms")).filter(|timeout| !timeout.is_zero()),
        drain,
        splits_commands: merged.text("redis.multi_key") == Some("per-key"),
        pipelines,
        missed_messages,
        disconnects_in_outage: mode != RedisMode::Cluster && merged.text("redis.outages") == Some("disconnect"),
        sentinel_name: merged.text("redis.sentinel_name").map(str::to_owned),
    })
}

fn certificate(merged: &mut MergedSettings) -> Option<CertificateFiles> {
    for (present, other) in [("redis.tls_cert", "redis.tls_key"), ("redis.tls_key", "redis.tls_cert")] {
        if merged.get(present).is_some() && merged.get(other).is_none() {
            merged.report(present, format!("is set without {other}"), "set both, or neither");
        }
    }
    Some(CertificateFiles { cert: merged.path("redis.tls_cert")?, key: merged.path("redis.tls_key")? })
}
