//! What all connections of the listener share.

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

/// How the listener serves.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The namespaces that `SELECT 0`, `SELECT 1` and so on choose. At least one.
    pub databases: Vec<Namespace>,
    /// Keys that begin so are of these namespaces, whatever was selected. The first that fits counts.
    pub prefixes: Vec<(String, Namespace)>,
    /// Who may come with a password; without, whoever needs none may do everything.
    pub users: Option<Users>,
    /// Longest time for one command.
    pub patience: Duration,
}

/// The listener's own part of the node.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) local: Local,
    /// The scope of the connections.
    pub(super) env: Env,
    pub(super) settings: Settings,
    /// The port that it listens on.
    pub(super) port: u16,
    pub(super) started: Instant,
    /// Connections that are open.
    pub(super) connections: Gauge,
    /// Connections that ever were.
    pub(super) accepted: AtomicU64,
    /// Commands that were answered.
    pub(super) commands: AtomicU64,
    /// Bytes that all connections hold of commands and answers.
    pub(super) held: AtomicUsize,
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
            held: AtomicUsize::new(0),
            next_http_warning_s: AtomicU64::new(0),
        })
    }

    /// Logs that a client sent an HTTP request. The warning is rate-limited, because anyone can trigger it.
    pub(super) fn warn_of_http_request(&self, address: SocketAddr) {
        let now = self.started.elapsed().as_secs();
        let postpone = |next| (now >= next).then_some(now + HTTP_WARNING_INTERVAL_S);
        if self.next_http_warning_s.fetch_update(Ordering::Relaxed, Ordering::Relaxed, postpone).is_ok() {
            tracing::warn!(
                %address,
                "received an HTTP request on the Redis port, possibly a cross-protocol attack; closing the connection"
            );
        }
    }

    /// The namespace of a key, in the database that was selected.
    pub(super) fn namespace(&self, database: usize, key: &[u8]) -> &Namespace {
        let by_prefix = self.settings.prefixes.iter().find(|(prefix, _)| key.starts_with(prefix.as_bytes()));
        by_prefix.map_or_else(|| self.database(database), |(_, namespace)| namespace)
    }

    /// The namespace of a database.
    pub(super) fn database(&self, number: usize) -> &Namespace {
        // What was selected is there; there is at least one.
        self.settings.databases.get(number).unwrap_or(&self.settings.databases[0])
    }
}
