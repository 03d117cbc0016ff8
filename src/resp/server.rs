//! The state shared by all connections of the listener.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::common::env::Env;
use crate::common::meter::Gauge;
use crate::model::types::Namespace;
use crate::node::Local;
use crate::resp::users::Users;
use crate::wire::command::Interpreter;

/// Minimum interval between two warnings about HTTP requests, in seconds.
const HTTP_WARNING_INTERVAL_S: u64 = 60;

/// The settings of the Redis listener.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The namespaces that `SELECT 0`, `SELECT 1` and so on choose. Must not be empty.
    pub databases: Vec<Namespace>,
    /// Key prefixes that route to a fixed namespace, regardless of the selected database. The first match wins.
    pub prefixes: Vec<(String, Namespace)>,
    /// The users who may authenticate with a password. If `None`, unencrypted connections have full access.
    pub users: Option<Users>,
    /// The timeout of one command.
    pub timeout: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            databases: vec![Namespace::default()],
            prefixes: Vec::new(),
            users: None,
            timeout: Duration::from_secs(5),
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
    /// Earliest time for the next warning about an HTTP request, in seconds since `started`.
    next_http_warning_s: AtomicU64,
}

impl Server {
    /// Creates the shared state and registers `interpreter` with the node.
    pub(super) fn new(local: Local, interpreter: Interpreter, settings: Settings, port: u16, env: &Env) -> Arc<Self> {
        local.set_interpreter(interpreter);
        Arc::new(Self {
            local,
            env: env.clone(),
            settings,
            port,
            started: Instant::now(),
            connections: Gauge::default(),
            accepted: AtomicU64::new(0),
            commands: AtomicU64::new(0),
            buffered_bytes: AtomicUsize::new(0),
            next_http_warning_s: AtomicU64::new(0),
        })
    }

    /// Logs that a client sent an HTTP request. The warning is rate-limited, because anyone can trigger it.
    pub(super) fn warn_about_http_request(&self, address: SocketAddr) {
        let now = self.started.elapsed().as_secs();
        let postpone = |next| (now >= next).then_some(now + HTTP_WARNING_INTERVAL_S);
        if self.next_http_warning_s.fetch_update(Ordering::Relaxed, Ordering::Relaxed, postpone).is_ok() {
            tracing::warn!(
                %address,
                "received an HTTP request on the Redis port, possibly a cross-protocol attack; closing the connection"
            );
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
