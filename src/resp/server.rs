//! The state shared by all connections of the listener.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use tokio::time::Instant;

use crate::common::env::Env;
use crate::common::log_limiter::LogLimiter;
use crate::common::meter::Gauge;
use crate::model::types::Namespace;
use crate::node::{DisconnectReason, Local};
use crate::resp::access::AccessControl;
use crate::resp::lua::ScriptLimits;
use crate::resp::script::ScriptState;
use crate::resp::subscriptions::Registry;
use crate::resp::users::Users;

/// Minimum interval between two warnings about HTTP requests.
const HTTP_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval between two warnings about failed logins, and between two warnings about closed connections.
const CLIENT_WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// The handling of a transaction that uses several keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionMode {
    /// The transaction is rejected.
    SingleKey,
    /// The commands of each key run as a separate transaction.
    PerKey,
}

/// The settings of the Redis listener.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The namespaces that `SELECT 0`, `SELECT 1` and so on choose. Must not be empty.
    pub databases: Vec<Namespace>,
    /// Key prefixes that route to a fixed namespace, regardless of the selected database. The first match wins.
    pub prefixes: Vec<(String, Namespace)>,
    /// The users who may authenticate with a password. If `None`, unencrypted connections have full access.
    pub users: Option<Users>,
    /// The handling of transactions that use several keys.
    pub transactions: TransactionMode,
    /// The timeout of one command.
    pub timeout: Duration,
    /// The limits of the scripts that run on this node.
    pub scripts: ScriptLimits,
    /// Whether the commands of a connection run one at a time, even if they use different keys.
    pub ordered_pipelines: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            databases: vec![Namespace::default()],
            prefixes: Vec::new(),
            users: None,
            transactions: TransactionMode::SingleKey,
            timeout: Duration::from_secs(5),
            scripts: ScriptLimits::default(),
            ordered_pipelines: false,
        }
    }
}

/// The listener's shared state.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) local: Local,
    /// The task scope of the connections.
    pub(super) env: Env,
    pub(super) settings: Settings,
    pub(super) scripts: Arc<ScriptState>,
    pub(super) access: Arc<AccessControl>,
    /// The TCP port of the listener.
    pub(super) port: u16,
    pub(super) started: Instant,
    /// The number of open connections.
    pub(super) connections: Gauge,
    /// The total number of accepted connections.
    pub(super) accepted: AtomicU64,
    /// The total number of completed commands.
    pub(super) commands: AtomicU64,
    /// The bytes of commands and replies that all connections currently buffer.
    pub(super) buffered_bytes: AtomicUsize,
    pub(super) subscriptions: Arc<Registry>,
    http_warnings: LogLimiter,
    login_warnings: LogLimiter,
    disconnect_warnings: LogLimiter,
}

impl Server {
    /// Creates the shared state. `scripts` belongs to the interpreter that is registered with the node.
    pub(super) fn new(local: Local, scripts: Arc<ScriptState>, settings: Settings, port: u16, env: &Env) -> Arc<Self> {
        let subscriptions = Registry::new(local.redis_meters().clone());
        local.pubsub().set_subscribers(subscriptions.clone());
        let access = AccessControl::new(local.clone(), settings.users.clone());
        env.job("redis_access", access.clone().run());
        Arc::new(Self {
            local,
            access,
            env: env.clone(),
            settings,
            scripts,
            port,
            started: Instant::now(),
            connections: Gauge::default(),
            accepted: AtomicU64::new(0),
            commands: AtomicU64::new(0),
            buffered_bytes: AtomicUsize::new(0),
            subscriptions,
            http_warnings: LogLimiter::new(1, HTTP_WARNING_INTERVAL),
            login_warnings: LogLimiter::new(1, CLIENT_WARNING_INTERVAL),
            disconnect_warnings: LogLimiter::new(1, CLIENT_WARNING_INTERVAL),
        })
    }

    /// Logs that a client sent an HTTP request. The warning is rate-limited, because anyone can trigger it.
    pub(super) fn warn_about_http_request(&self, address: SocketAddr) {
        if self.http_warnings.may_log().is_some() {
            tracing::warn!(
                %address,
                "received an HTTP request on the Redis port, possibly a cross-protocol attack; closing the connection"
            );
        }
    }

    /// Counts and logs an attempt to authenticate with a wrong name or password.
    pub(super) fn record_failed_login(&self, address: SocketAddr, user: &[u8]) {
        self.local.redis_meters().failed_logins.increment();
        if let Some(suppressed) = self.login_warnings.may_log() {
            // An unknown name is not logged, because it may be a password that was sent in the wrong position.
            let is_known = |name: &&str| self.settings.users.as_ref().is_some_and(|users| users.contains(name));
            let user = std::str::from_utf8(user).ok().filter(is_known).unwrap_or("(unknown)");
            tracing::warn!(%address, user, suppressed, "failed to authenticate a Redis client: wrong name or password");
        }
    }

    /// Counts and logs that the node closes the connection of an authenticated client.
    pub(super) fn record_disconnect(&self, address: SocketAddr, reason: DisconnectReason) {
        self.local.redis_meters().disconnects(reason).increment();
        if let Some(suppressed) = self.disconnect_warnings.may_log() {
            tracing::warn!(%address, reason = reason.label(), suppressed, "closing a Redis connection");
        }
    }

    /// Returns the namespace of a key: that of its prefix if one matches, and otherwise that of the selected database.
    pub(super) fn namespace(&self, database: usize, key: &[u8]) -> &Namespace {
        let by_prefix = self.settings.prefixes.iter().find(|(prefix, _)| key.starts_with(prefix.as_bytes()));
        by_prefix.map_or_else(|| self.database(database), |(_, namespace)| namespace)
    }

    /// Returns the namespace of a database.
    pub(super) fn database(&self, number: usize) -> &Namespace {
        // `SELECT` validates the index, and the list is never empty.
        self.settings.databases.get(number).unwrap_or(&self.settings.databases[0])
    }
}
