//! The state shared by all connections of the listener.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use dynamomini_commands::reply::CommandError;
use dynamomini_common::env::{Backoff, Env, IoPool, pause, track};
use dynamomini_common::log_limiter::LogLimiter;
use dynamomini_common::meter::Gauge;
use dynamomini_model::types::Namespace;
use dynamomini_node::{DisconnectReason, LocalClient};
use dynamomini_placement::catalog::password::PasswordHash;
use dynamomini_placement::catalog::users::{DEFAULT_USER, User, UserChange};
use dynamomini_placement::redis_databases;
use dynamomini_placement::redis_routes::RedisRoutes;
use dynamomini_wire::error::ServeError;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, timeout_at};

use crate::access::AccessControl;
use crate::client_list::Directory;
use crate::clients::ClientTable;
use crate::databases::Databases;
use crate::failover::Failover;
use crate::measurements::Measurements;
use crate::order::PipelineOrder;
use crate::script_state::{ScriptSettings, ScriptState};
use crate::slowlog::Slowlog;
use crate::state::ConnectionState;
use crate::stats::Stats;
use crate::subscriptions::{EventChannels, GapPolicy, Registry};
use crate::topology::{Mode, Topology};
use crate::users::Users;
use crate::{limitation, limits};

/// Minimum interval between two warnings about HTTP requests.
const HTTP_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval between two warnings of one kind about failed handshakes, failed logins or closed connections.
const CLIENT_WARNING_INTERVAL: Duration = Duration::from_secs(1);
/// The bounds of the delay before an attempt to create the first user or the namespace of database 0.
const CREATION_BACKOFF_MIN: Duration = Duration::from_millis(50);
const CREATION_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The grant of the user that a new cluster starts with.
const FOUNDING_GRANT: &str = "*:*+script";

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
    /// The `host:port` that cluster clients are given. `None` selects the listener's port on the node's QUIC host.
    pub address: Option<String>,
    /// The kind of Redis server that the listener presents.
    pub mode: Mode,
    /// The minimum duration of a command that is recorded in the `SLOWLOG`. `None` disables the log.
    pub slowlog_threshold: Option<Duration>,
    /// The namespaces of the first databases, indexed by the number that `SELECT` takes. If none is listed, the cluster's
    /// mapping determines database 0.
    pub databases: Vec<Namespace>,
    /// Key prefixes that route to a fixed namespace, regardless of the selected database. The first match wins.
    pub prefixes: Vec<(String, Namespace)>,
    /// The users of the node's file. If there is none and the catalog has no users, loopback connections have full access.
    pub users: Option<Users>,
    /// The password with which the user `default` is added to a catalog that has never had that user.
    pub founding_password: Option<PasswordHash>,
    /// The handling of transactions that use several keys.
    pub transactions: TransactionMode,
    /// The timeout of one command.
    pub timeout: Duration,
    /// The maximum number of connections.
    pub max_connections: usize,
    /// The time after which an idle connection is closed, unless it is blocked or subscribed.
    pub idle_timeout: Option<Duration>,
    /// The limits of the scripts that run on this node.
    pub scripts: ScriptSettings,
    /// The order of a connection's commands on different keys of an ordinary namespace. `None` selects
    /// [`PipelineOrder::Writes`], and reports the clients that it slows down.
    pub pipelines: Option<PipelineOrder>,
    /// Whether a command on several keys of an ordinary namespace runs key by key, instead of being rejected.
    pub splits_commands: bool,
    /// The gaps in the published messages at which subscribers are disconnected.
    pub disconnects_at: GapPolicy,
    /// Whether a client is disconnected instead of getting an error while an atomic namespace is unavailable.
    pub disconnects_in_outage: bool,
    /// The master name for Sentinel clients. `None` disables the `SENTINEL` command.
    pub sentinel_name: Option<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            address: None,
            mode: Mode::Mixed,
            slowlog_threshold: None,
            databases: Vec::new(),
            prefixes: Vec::new(),
            users: None,
            founding_password: None,
            transactions: TransactionMode::SingleKey,
            timeout: Duration::from_secs(5),
            max_connections: limits::REDIS_CONNECTIONS_DEFAULT,
            idle_timeout: None,
            scripts: ScriptSettings::default(),
            pipelines: None,
            splits_commands: false,
            disconnects_at: GapPolicy::KnownLoss,
            disconnects_in_outage: true,
            sentinel_name: None,
        }
    }
}

impl Settings {
    /// Returns the settings that map keys to namespaces.
    pub fn routes(&self) -> RedisRoutes {
        RedisRoutes { databases: self.databases.clone(), prefixes: self.prefixes.clone() }
    }
}

/// The listener's shared state.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) local: LocalClient,
    /// The task scope of the connections.
    pub(super) env: Env,
    /// The threads that decode large payloads.
    pub(super) decoders: IoPool,
    pub(super) settings: Settings,
    pub(super) databases: Arc<Databases>,
    pub(super) scripts: Arc<ScriptState>,
    pub(super) access: Arc<AccessControl>,
    pub(super) directory: Arc<Directory>,
    /// The TCP port of the listener.
    pub(super) port: u16,
    pub(super) topology: Topology,
    /// `None` if the listener does not answer Sentinel clients.
    pub(super) failover: Option<Arc<Failover>>,
    pub(super) stats: Stats,
    pub(super) slowlog: Slowlog,
    pub(super) measurements: Measurements,
    /// Held while the namespace of a database is being created.
    database_creation: Mutex<()>,
    pub(super) started: Instant,
    /// The clients whose blocking command is waiting.
    pub(super) blocked_clients: Gauge,
    /// The total number of accepted connections.
    pub(super) accepted: AtomicU64,
    /// The number from which connection IDs are counted.
    id_base: u64,
    /// The total number of completed commands.
    pub(super) commands: AtomicU64,
    /// The bytes of commands and replies that all connections currently buffer.
    pub(super) buffered_bytes: AtomicUsize,
    /// The part of `buffered_bytes` that replies to writes have taken although the node's memory was used up.
    pub(super) overdraft_bytes: AtomicUsize,
    pub(super) subscriptions: Arc<Registry>,
    http_warnings: LogLimiter,
    handshake_warnings: LogLimiter,
    rejection_warnings: LogLimiter,
    login_warnings: LogLimiter,
    disconnect_warnings: LogLimiter,
    /// Signals that the node closes a connection.
    disconnecting: Notify,
}

impl Server {
    /// Creates the shared state. `scripts` belongs to the interpreter that is registered with the node.
    pub(super) fn new(
        local: LocalClient,
        scripts: Arc<ScriptState>,
        settings: Settings,
        port: u16,
        env: &Env,
    ) -> Arc<Self> {
        let databases = Arc::new(Databases::new(&settings.databases, Some(local.redis_mapping().clone())));
        let channels = EventChannels { databases: databases.clone(), prefixes: settings.prefixes.clone() };
        let subscriptions =
            Registry::new(local.redis_meters().clone(), local.headroom().clone(), settings.disconnects_at, channels);
        local.redis_meters().connections_max.get_or_init(|| settings.max_connections);
        local.pubsub().set_subscribers(subscriptions.clone());
        let topology = Topology::new(&local, settings.address.as_deref(), port);
        let clients = Arc::new(ClientTable::default());
        let access = AccessControl::new(local.clone(), settings.users.clone(), clients.clone());
        let address = topology.own_address();
        let directory = Arc::new(Directory { clients, subscriptions: subscriptions.clone(), address });
        local.set_client_directory(directory.clone());
        env.job("redis_access", access.clone().run());
        let new_failover = |name| Arc::new(Failover::new(name, local.clone(), subscriptions.clone()));
        let server = Arc::new(Self {
            failover: settings.sentinel_name.clone().map(new_failover),
            topology,
            directory,
            // A node ID is a hash, so the connection IDs of different nodes are far apart. They stay below 2^53, which
            // JavaScript can still represent.
            id_base: local.node_id().0 >> 12,
            stats: Stats::default(),
            slowlog: Slowlog::new(settings.slowlog_threshold),
            measurements: Measurements::default(),
            database_creation: Mutex::default(),
            local,
            access,
            env: env.clone(),
            decoders: IoPool::new(env, limits::REDIS_DECODER_THREADS),
            settings,
            databases,
            scripts,
            port,
            started: Instant::now(),
            blocked_clients: Gauge::default(),
            accepted: AtomicU64::new(0),
            commands: AtomicU64::new(0),
            buffered_bytes: AtomicUsize::new(0),
            overdraft_bytes: AtomicUsize::new(0),
            subscriptions,
            http_warnings: LogLimiter::new(1, HTTP_WARNING_INTERVAL),
            handshake_warnings: LogLimiter::new(1, CLIENT_WARNING_INTERVAL),
            rejection_warnings: LogLimiter::new(1, CLIENT_WARNING_INTERVAL),
            login_warnings: LogLimiter::new(1, CLIENT_WARNING_INTERVAL),
            disconnect_warnings: LogLimiter::new(1, CLIENT_WARNING_INTERVAL),
            disconnecting: Notify::new(),
        });

        env.job("catalog", server.clone().complete_catalog());
        if server.settings.mode == Mode::Cluster {
            let server = server.clone();
            env.job("redis_slots", async move { server.topology.track_changes(&server.local).await });
        }
        if let Some(failover) = server.failover.clone() {
            let server = server.clone();
            env.job("redis_sentinel", async move { failover.run(&server.topology, &server.access).await });
        }
        server
    }

    /// Counts a new connection, and returns its ID.
    pub(super) fn next_connection_id(&self) -> u64 {
        self.id_base + self.accepted.fetch_add(1, Ordering::Relaxed) + 1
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

    /// Counts and logs a connection that is rejected because the listener is full.
    pub(super) fn record_rejected_connection(&self, address: SocketAddr) {
        self.local.redis_meters().rejected_connections.increment();
        if let Some(suppressed) = self.rejection_warnings.may_log() {
            let limit = self.settings.max_connections;
            tracing::warn!(%address, limit, suppressed, "rejecting a Redis connection: redis.max_connections is reached");
        }
    }

    /// Logs a failed TLS handshake.
    pub(super) fn warn_about_handshake(&self, address: SocketAddr, error: &std::io::Error) {
        if let Some(suppressed) = self.handshake_warnings.may_log() {
            tracing::warn!(
                %address, %error, suppressed,
                "the TLS handshake with a Redis client failed; the client must use TLS 1.2 or 1.3 and trust the CA of the \
                 listener's certificate; if it does not support Ed25519, give the node and the CA ECDSA or RSA keys"
            );
        }
    }

    /// Reports to the operator that a client has tried something that is not supported.
    pub(super) fn report_limitation(&self, client: &ConnectionState, subject: &str, remedy: &'static str) {
        self.local.redis_limitations().record(subject, limitation::describe_client(client), remedy);
    }

    /// Counts and logs an attempt to authenticate with a wrong name or password.
    pub(super) fn record_failed_login(&self, address: SocketAddr, user: &[u8]) {
        self.local.redis_meters().failed_logins.increment();
        if let Some(suppressed) = self.login_warnings.may_log() {
            // An unknown name is not logged, because it may be a password that was sent in the wrong position.
            let is_known = |name: &&str| self.access.logins.knows(name);
            let user = std::str::from_utf8(user).ok().filter(is_known).unwrap_or("(unknown)");
            tracing::warn!(%address, user, suppressed, "failed to authenticate a Redis client: wrong name or password");
        }
    }

    /// Counts and logs that the node closes the connection of an authenticated client.
    pub(super) fn record_disconnect(&self, address: SocketAddr, reason: DisconnectReason) {
        self.disconnecting.notify_one();
        self.local.redis_meters().disconnects(reason).increment();
        if let Some(suppressed) = self.disconnect_warnings.may_log() {
            tracing::warn!(%address, reason = reason.label(), suppressed, "closing a Redis connection");
        }
    }

    /// Counts and logs that the node closes a connection instead of sending this error.
    pub(super) fn record_withheld_error(&self, address: SocketAddr, error: &CommandError) {
        self.disconnecting.notify_one();
        let reason = DisconnectReason::Outage;
        self.local.redis_meters().disconnects(reason).increment();
        if let Some(suppressed) = self.disconnect_warnings.may_log() {
            tracing::warn!(%address, reason = reason.label(), error = %error.text, suppressed, "closing a Redis connection");
        }
    }

    /// Checks whether every namespace that clients can reach is atomic, and lacks its majority.
    pub(super) fn has_full_outage(&self) -> bool {
        let view = self.local.view();
        let is_down = |namespace: &Namespace| view.is_atomic(namespace) && self.local.lacks_quorum(namespace);
        let routed = self.settings.prefixes.iter().map(|(_, namespace)| namespace);
        let mut others = self.databases.all().iter().skip(1).chain(routed);
        is_down(self.database(0)) && others.all(|namespace| view.policy(namespace).is_none() || is_down(namespace))
    }

    /// Waits until the node closes a connection during a [full outage](Self::has_full_outage).
    pub(super) async fn wait_for_full_outage(&self) {
        loop {
            self.disconnecting.notified().await;
            if self.has_full_outage() {
                return;
            }
        }
    }

    /// Returns the namespace of a key. A matching prefix route takes precedence over the selected database.
    pub(super) fn namespace(&self, database: usize, key: &[u8]) -> &Namespace {
        let by_prefix = self.settings.prefixes.iter().find(|(prefix, _)| key.starts_with(prefix.as_bytes()));
        by_prefix.map_or_else(|| self.database(database), |(_, namespace)| namespace)
    }

    /// Checks whether a namespace belongs to a database that has never been used, and therefore does not exist yet.
    pub(super) fn is_unused(&self, namespace: &Namespace) -> bool {
        redis_databases::is_created_on_demand(namespace) && redis_databases::is_unused(&self.local.view(), namespace)
    }

    /// Waits until the node knows the namespaces of the keys, and a new cluster has its first user. No command may run
    /// before that.
    pub(super) async fn wait_until_initialized(&self) {
        self.databases.wait_until_known().await;
        self.local.wait_for_route_check().await;
        if self.settings.founding_password.is_some() {
            self.local.wait_for_catalog(|catalog| catalog.users.knows(DEFAULT_USER)).await;
        }
    }

    /// Adds what the catalog of a new cluster lacks.
    async fn complete_catalog(self: Arc<Self>) {
        self.databases.wait_until_known().await;
        self.local.wait_until_current().await;
        if let Some(password) = &self.settings.founding_password {
            self.create_first_user(password).await;
        }
        self.create_first_database().await;
    }

    /// Adds the user `default` unless the cluster has ever had it, and retries until that succeeds.
    async fn create_first_user(&self, password: &PasswordHash) {
        let user = User::new(Some(password.clone()), vec![FOUNDING_GRANT.to_owned()]);
        // This node may have lost its catalog. An import changes nothing if a majority knows the name.
        let change = UserChange::Import([(DEFAULT_USER.to_owned(), user)].into());
        let is_missing = || !self.local.view().catalog().users.knows(DEFAULT_USER);
        let mut backoff = Backoff::new(CREATION_BACKOFF_MIN, CREATION_BACKOFF_MAX);
        while is_missing() {
            let delay = backoff.next(&mut self.env.rng("redis"));
            pause(delay).await;
            let deadline = Instant::now() + self.settings.timeout;
            let created = self.local.change_users(change.clone(), deadline).await;
            // Another founder may have succeeded.
            let created = if is_missing() { created } else { Ok(()) };
            track("create the Redis user default", "", &created);
        }
    }

    /// Creates the namespace of database 0 if it does not exist, and retries until that succeeds.
    async fn create_first_database(&self) {
        let mut backoff = Backoff::new(CREATION_BACKOFF_MIN, CREATION_BACKOFF_MAX);
        while self.is_unused(self.database(0)) {
            // All founding members get here at the same time, and the delay lets one of them propose first.
            let delay = backoff.next(&mut self.env.rng("redis"));
            pause(delay).await;
            let created = self.create_database(self.database(0), Instant::now() + self.settings.timeout).await;
            track("create the namespace of Redis database 0", "", &created);
        }
    }

    /// Creates the namespace of a database. Concurrent commands share one attempt.
    pub(super) async fn create_database(&self, namespace: &Namespace, deadline: Instant) -> Result<(), ServeError> {
        // Use only half of the remaining time. Creating a namespace waits for every node that seems to be up, and the
        // client's command still has to run afterwards.
        let now = Instant::now();
        let deadline = now + deadline.saturating_duration_since(now) / 2;
        let create = async {
            let _turn = self.database_creation.lock().await;
            if !self.is_unused(namespace) {
                return Ok(());
            }
            self.local.create_redis_database(namespace, self.database(0), deadline).await
        };
        let outcome = timeout_at(deadline, create).await;

        // The client's command has not run yet, so return only errors that guarantee that nothing was written.
        let explain = |cause: &str| format!("failed to create namespace {namespace} for this database: {cause}");
        match outcome {
            // The namespace exists, even if this attempt reported an error. Either this attempt or another node created
            // it.
            _ if !self.is_unused(namespace) => Ok(()),
            Ok(Ok(())) => Ok(()),
            Ok(Err(ServeError::Unavailable(cause))) => Err(ServeError::Unavailable(explain(&cause).into())),
            Ok(Err(error @ (ServeError::Limit(_) | ServeError::Invalid(_)))) => {
                Err(ServeError::Invalid(explain(&error.to_string())))
            }
            Ok(Err(error)) => Err(ServeError::Unavailable(explain(&error.to_string()).into())),
            Err(_) => Err(ServeError::Unavailable(explain("no majority of the nodes responded in time").into())),
        }
    }

    /// Returns the hash slots whose keys this node includes in commands such as `SCAN` and `DBSIZE`. Returns `None` if
    /// it includes all keys.
    pub(super) async fn scanned_slots(&self) -> Option<Range<u16>> {
        match self.settings.mode {
            Mode::Cluster => Some(self.topology.own_slots(&self.local).await),
            Mode::Mixed | Mode::Standalone => None,
        }
    }

    /// Returns the namespace of a database.
    pub(super) fn database(&self, number: usize) -> &Namespace {
        // `SELECT` validates the index, and the list is never empty.
        let databases = self.databases.all();
        databases.get(number).unwrap_or(&databases[0])
    }
}
