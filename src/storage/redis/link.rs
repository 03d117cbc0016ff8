//! Connections to the Redis server, and sessions. Every command belongs to a session and is valid only in that session.
//!
//! A session starts with a handshake:
//!
//! 1. Check the server's settings, and read the [sentinel](super::sentinel), a stored value that identifies the
//!    database's owner and epoch.
//! 2. Compare the sentinel and the write count with the expected ones, and [audit](super::audit) the buckets. Renew the
//!    epoch if data was lost.
//! 3. Rewrite the sentinel with a higher fencing token, which invalidates all commands of earlier sessions.
//!
//! A session ends on a disconnect, a timeout, an eviction or a sentinel mismatch, and when the server becomes a replica or
//! less durable than required. The next command starts a new one, and resolves the server's address again.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dynamomini_common::disk_wait::DiskWait;
use dynamomini_common::env::Env;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::Epoch;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, ClientTlsConfig, ConnectionAddr, IntoConnectionInfo, TlsCertificates};
use tokio::time::Instant;

use crate::epoch::{SavedPosition, StoragePosition};
use crate::error::is_full;
use crate::health::{Fault, HealthMonitor};
use crate::position_file::PositionFile;
use crate::redis::audit::{RECORDS_MISSING, audit};
use crate::redis::call::run;
use crate::redis::disk::{DiskBudget, DiskSpace};
use crate::redis::failure::{Failure, connection_remedy};
use crate::redis::memory::MemoryBudget;
use crate::redis::scripts::{Guard, Meta, Reply, Scripts};
use crate::redis::sentinel::{Comparison, Sentinel};
use crate::redis::server::ServerInfo;
use crate::redis::session_cache::SessionCache;
use crate::redis::{durability, scripts};
use crate::{Health, OpenError, RedisConfig, RedisSecrets, RedisTls, StoreError, epoch, limits};

/// The time after which a position file that cannot be written means that the data directory has failed. It covers several
/// attempts.
pub(super) const DATA_DIR_FAILED_AFTER: Duration = Duration::from_secs(30);

/// Opens connections to the server, with the configured address, credentials and timeouts.
#[derive(Debug)]
pub(super) struct Dialer {
    config: RedisConfig,
    /// The most recent client. It is rebuilt whenever the secrets are reloaded.
    client: Mutex<Client>,
    settings: AsyncConnectionConfig,
    /// A description for use in messages, without credentials.
    pub(super) name: String,
    /// Whether the address belongs to this host.
    pub(super) is_local: bool,
}

impl Dialer {
    pub(super) fn new(config: &RedisConfig) -> Result<Self, OpenError> {
        let client = client(config, config.password.as_deref(), &config.tls)?;
        let info = client.get_connection_info();
        let name = format!("Redis at {}, database {}", info.addr(), info.redis_settings().db());

        let is_local = match info.addr() {
            ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. } => {
                host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
            }
            _ => true,
        };

        let settings = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(config.connect_timeout))
            .set_response_timeout(Some(config.response_timeout));
        Ok(Self { config: config.clone(), client: Mutex::new(client), settings, name, is_local })
    }

    /// Connects, and queries the server. Fails if the server is unsuitable.
    pub(super) async fn dial(&self) -> Result<(MultiplexedConnection, ServerInfo), OpenError> {
        let dial = async {
            let mut connection = self.connect().await?;
            let server = ServerInfo::query(&mut connection).await?;
            Ok((connection, server))
        };
        let (connection, server) = dial.await.map_err(|error: redis::RedisError| {
            let remedy = connection_remedy(&error, self.client.lock().get_connection_info().addr());
            OpenError::Unreachable { what: self.name.clone(), reason: error.to_string(), remedy: remedy.to_owned() }
        })?;
        server.check(&self.name)?;
        self.check_durability(&server)?;
        Ok((connection, server))
    }

    /// Rejects a server that is less durable than the configuration requires.
    pub(super) fn check_durability(&self, server: &ServerInfo) -> Result<(), OpenError> {
        durability::check(server, &self.config, &self.name)
    }

    /// Returns the arguments with which `redis-cli` reaches the database, apart from credentials and certificates.
    pub(super) fn cli_arguments(&self) -> Vec<String> {
        let client = self.client.lock();
        let info = client.get_connection_info();
        let mut arguments = match info.addr() {
            ConnectionAddr::Tcp(host, port) => vec!["-h".to_owned(), host.clone(), "-p".to_owned(), port.to_string()],
            ConnectionAddr::TcpTls { host, port, .. } => {
                vec!["--tls".to_owned(), "-h".to_owned(), host.clone(), "-p".to_owned(), port.to_string()]
            }
            socket => vec!["-s".to_owned(), socket.to_string()],
        };
        if info.redis_settings().db() != 0 {
            arguments.extend(["-n".to_owned(), info.redis_settings().db().to_string()]);
        }
        arguments
    }

    async fn connect(&self) -> Result<MultiplexedConnection, redis::RedisError> {
        let client = self.client();
        client.get_multiplexed_async_connection_with_config(&self.settings).await
    }

    /// Returns a client with the current secrets, or with the previous ones if reloading fails.
    fn client(&self) -> Client {
        let mut current = self.client.lock();
        if let Some(RedisSecrets(read)) = &self.config.secrets {
            let renewed = read().map_err(|error| error.to_string()).and_then(|(password, tls)| {
                client(&self.config, password.as_deref(), &tls).map_err(|error| error.to_string())
            });
            match renewed {
                Ok(renewed) => *current = renewed,
                Err(error) => tracing::warn!(error, "failed to reload the Redis credentials; using the previous ones"),
            }
        }
        current.clone()
    }
}

fn client(config: &RedisConfig, password: Option<&str>, tls: &RedisTls) -> Result<Client, OpenError> {
    let invalid = |error: redis::RedisError| OpenError::Config(format!("invalid Redis address: {error}"));
    let info = config.url.as_str().into_connection_info().map_err(invalid)?;
    let mut login = info.redis_settings().clone().set_skip_set_lib_name();
    if let Some(username) = &config.username {
        login = login.set_username(username);
    }

    if let Some(password) = password {
        login = login.set_password(password);
    } else if login.username().is_some() && login.password().is_none() {
        // Without a password the client would skip AUTH and act as the default user. A `nopass` user accepts any
        // password.
        login = login.set_password("");
    }

    if let Some(database) = config.database {
        login = login.set_db(i64::from(database));
    }

    let tcp = info.tcp_settings().clone().set_nodelay(true);
    let info = info.set_redis_settings(login).set_tcp_settings(tcp);
    let encrypted = matches!(info.addr(), ConnectionAddr::TcpTls { .. });
    let certificates = TlsCertificates {
        root_cert: tls.ca.clone(),
        client_tls: tls.identity.as_ref().map(|identity| ClientTlsConfig {
            client_cert: identity.certificate.clone(),
            client_key: identity.key.clone(),
        }),
    };

    if !encrypted && (certificates.root_cert.is_some() || certificates.client_tls.is_some()) {
        let message = "certificates are configured for Redis, but its URL does not start with rediss://";
        return Err(OpenError::Config(message.to_owned()));
    }

    let client = if encrypted { Client::build_with_tls(info, certificates) } else { Client::open(info) };
    client.map_err(invalid)
}

/// The state of `WATCH` on the meta hash, which is the Redis hash that holds the sentinel and the write count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Watch {
    /// The hash is not watched, or its state is unknown.
    Off,
    /// The hash is watched, and was verified to hold this session's sentinel. Any change to the hash aborts the next
    /// transaction.
    On,
    /// `WATCH` cannot be used: the node's user may not run transactions, or the server is too old.
    Unavailable,
}

/// A connection and its sentinel. The connection's commands are valid only while the database holds that sentinel.
#[derive(Clone)]
pub(super) struct ServerSession {
    pub(super) connection: MultiplexedConnection,
    pub(super) epoch: Epoch,
    /// Whether the handshake could rewrite the sentinel. If not, only reads are safe.
    pub(super) writable: bool,
    /// The encoded sentinel.
    sentinel: Arc<str>,
    fencing_token: u64,
    /// The server's count of evicted keys before the handshake's audit.
    pub(super) evicted: u64,
    /// The value of [`Link::server_changes`] at the handshake.
    server_changes: u64,
    /// The highest write count seen in any response. Every write increments the write count in the database, so a lower
    /// count reveals a rollback.
    highest_commits: Arc<AtomicU64>,
    pub(super) cache: Arc<Mutex<SessionCache>>,
    pub(super) watch: Arc<Mutex<Watch>>,
}

impl ServerSession {
    pub(super) fn guard(&self) -> Guard<'_> {
        Guard { sentinel: &self.sentinel, min_commits: self.highest_commits() }
    }

    pub(super) fn highest_commits(&self) -> u64 {
        self.highest_commits.load(Ordering::Acquire)
    }

    /// Checks that the meta hash has this session's sentinel and a write count of at least `min_commits`.
    pub(super) fn matches(&self, meta: &Meta, min_commits: u64) -> bool {
        meta.sentinel.as_deref() == Some(self.sentinel.as_bytes()) && meta.commits >= min_commits
    }

    /// Runs a script, and loads the scripts first if the server does not have them.
    pub(super) async fn run(&mut self, scripts: &Scripts, cmd: &redis::Cmd) -> Result<redis::Value, Failure> {
        run(&mut self.connection, scripts, cmd).await
    }
}

/// The state that all calls to the engine share.
pub(super) struct Link {
    pub(super) dialer: Dialer,
    pub(super) scripts: Scripts,
    pub(super) monitor: HealthMonitor,
    pub(super) position_file: PositionFile,
    /// Limits the wait for the position file.
    pub(super) local_disk: DiskWait,
    /// The time since which the position file could not be written, unless its disk was only full.
    pub(super) unsaved_since: Arc<Mutex<Option<Instant>>>,
    pub(super) hash: ClusterHash,
    pub(super) env: Env,
    pub(super) epoch: AtomicU64,
    pub(super) closed: AtomicBool,
    /// Whether the previous process ended uncleanly.
    pub(super) had_unclean_shutdown: bool,
    pub(super) session: Mutex<Option<ServerSession>>,
    pub(super) memory: Mutex<MemoryBudget>,
    pub(super) disk: Mutex<DiskBudget>,
    /// Serializes writes.
    pub(super) write_lock: tokio::sync::Mutex<()>,
    /// The number of batches that callers have started to write.
    pub(super) batches: AtomicU64,
    /// The number of reads from the server since the last one that missed a record.
    pub(super) reads_since_miss: AtomicU64,
    /// The number of handshakes that have reached another server process than the previous session.
    pub(super) server_changes: AtomicU64,
    /// The capacity of each session's cache.
    pub(super) cache_bytes: usize,
    /// Held during a handshake, so that concurrent callers share one handshake.
    pub(super) state: tokio::sync::Mutex<ReconnectState>,
}

/// The state that outlives a session.
pub(super) struct ReconnectState {
    /// The sentinel that the last handshake tried to write. That write may have failed, so the database may hold an
    /// older sentinel.
    pub(super) sentinel: Sentinel,
    pub(super) highest_commits: Arc<AtomicU64>,
    pub(super) server: ServerInfo,
    pub(super) backoff: Duration,
    pub(super) retry_at: Option<Instant>,
}

impl Link {
    pub(super) fn epoch(&self) -> Epoch {
        Epoch(self.epoch.load(Ordering::Acquire))
    }

    /// Returns the current session, starting one if necessary.
    pub(super) async fn session(&self) -> Result<ServerSession, StoreError> {
        match self.current_session() {
            Some(session) => Ok(session),
            None => self.start_session(None).await,
        }
    }

    /// Replaces the epoch `from` with a new one, and starts a session under it.
    pub(super) async fn renew(&self, from: Epoch) -> Result<Epoch, StoreError> {
        Ok(self.start_session(Some(from)).await?.epoch)
    }

    /// Ends a session, unless a newer session has already replaced it. The next handshake invalidates any commands of
    /// the ended session that are still in flight.
    pub(super) fn end_session(&self, session: &ServerSession) {
        let mut current = self.session.lock();
        if current.as_ref().is_some_and(|current| current.fencing_token == session.fencing_token) {
            *current = None;
        }
    }

    /// Records the write count in a response. The response may be used only if this succeeds.
    ///
    /// A handshake cannot fence the commands that are in flight to another server. It therefore either sees their write
    /// count, and checks that the new server has reached it, or makes them fail here.
    pub(super) fn observe_commits(&self, session: &ServerSession, commits: u64) -> Result<(), Failure> {
        session.highest_commits.fetch_max(commits, Ordering::SeqCst);
        if self.server_changes.load(Ordering::SeqCst) == session.server_changes {
            Ok(())
        } else {
            Err(Failure::replaced_server())
        }
    }

    /// Handles a failure: ends the session if necessary, updates the health, and returns the error for the caller.
    pub(super) fn handle_failure(&self, session: &ServerSession, failure: Failure) -> StoreError {
        if failure.disconnects {
            // All calls of a session fail together, which is one error.
            if self.current_session().is_some_and(|current| current.fencing_token == session.fencing_token) {
                self.monitor.errors.record(&failure.error);
            }
            self.end_session(session);
        }
        if failure.fault.is_some() {
            self.monitor.report(failure.fault);
        }
        failure.error
    }

    /// Writes the current position to the position file.
    pub(super) fn save_position(&self, state: &ReconnectState, clean: bool) -> BoxFuture<'static, std::io::Result<()>> {
        let sentinel = &state.sentinel;
        let position = StoragePosition {
            epoch: self.epoch(),
            opens: sentinel.opens,
            commits: state.highest_commits.load(Ordering::Acquire),
        };
        let synced = durability::restarts_without_loss(&state.server);
        let run_id = state.server.history_id();
        let position_record = SavedPosition { position, clean, synced, run_id, lineage: None };

        let file = self.position_file.clone();
        let hash = self.hash;
        let env = self.env.clone();
        Box::pin(async move {
            let saved = env.blocking(move || file.save(&position_record, &hash)).await;
            saved.unwrap_or_else(|| Err(std::io::Error::other("the process is shutting down")))
        })
    }

    /// Updates the position file of a running store, without waiting for a disk that hangs. An outdated file is safe: it
    /// only causes an unnecessary epoch renewal when the store is opened again.
    pub(super) async fn update_position(&self, state: &ReconnectState) {
        let saving = self.save_position(state, false);
        let path = self.position_file.path().to_owned();
        let unsaved_since = self.unsaved_since.clone();
        let update = async move {
            unsaved_since.lock().get_or_insert_with(Instant::now);
            let saved = saving.await;
            if let Err(error) = &saved {
                tracing::warn!(%error, path = %path.display(), "failed to write the position file; will retry");
            }
            if saved.as_ref().err().is_none_or(is_full) {
                *unsaved_since.lock() = None;
            }
        };
        if let Err(error) = self.local_disk.run(&self.env, "store/position", update).await {
            tracing::debug!(%error, "failed to write the position file; will retry");
        }
    }

    /// Returns the health of the store. A node cannot save layouts without its data directory, so a failure of that
    /// directory counts like one of the server.
    pub(super) fn health(&self) -> Health {
        if self.unsaved_since.lock().is_some_and(|since| since.elapsed() >= DATA_DIR_FAILED_AFTER) {
            let path = self.position_file.path().display();
            return Health::Down { reason: format!("cannot write {path}; check the disk of the data directory") };
        }
        self.monitor.health()
    }

    pub(super) fn current_session(&self) -> Option<ServerSession> {
        self.session.lock().clone()
    }

    /// The future is boxed so that the handshake is not inlined into the future of every call.
    fn start_session(&self, renew: Option<Epoch>) -> BoxFuture<'_, Result<ServerSession, StoreError>> {
        Box::pin(self.start_session_inner(renew))
    }

    async fn start_session_inner(&self, renew: Option<Epoch>) -> Result<ServerSession, StoreError> {
        let mut state = self.state.lock().await;
        if self.closed.load(Ordering::Acquire) {
            return Err(StoreError::Unavailable("the store is closed".to_owned()));
        }

        if renew.is_none() {
            if let Some(session) = self.current_session() {
                return Ok(session);
            }
            if state.retry_at.is_some_and(|retry_at| Instant::now() < retry_at) {
                return Err(StoreError::Unavailable("the connection to Redis is down".to_owned()));
            }
        }
        if renew.is_some_and(|from| state.sentinel.epoch != from) {
            return Err(StoreError::EpochChanged);
        }

        match self.handshake(&mut state, renew.map(|_| "the node requested it")).await {
            Ok((session, has_lost_data)) => {
                state.retry_at = None;
                state.backoff = limits::REDIS_BACKOFF_MIN;
                if session.writable {
                    self.monitor.report(None);
                }
                *self.session.lock() = Some(session.clone());
                // A caller that asks for a new epoch assumes that the data is unchanged. If the handshake found that
                // data was lost, return an error to tell the caller.
                if has_lost_data && renew.is_some() { Err(StoreError::EpochChanged) } else { Ok(session) }
            }
            Err(failure) => {
                state.retry_at = Some(Instant::now() + state.backoff);
                state.backoff = (state.backoff * 2).min(limits::REDIS_BACKOFF_MAX);
                let down = Fault::Down(failure.error.to_string());
                self.monitor.report(Some(failure.fault.unwrap_or(down)));
                Err(failure.error)
            }
        }
    }

    /// Starts a session. The returned flag is true if the database has lost data since the previous session.
    async fn handshake(
        &self,
        state: &mut ReconnectState,
        renew: Option<&'static str>,
    ) -> Result<(ServerSession, bool), Failure> {
        let (mut connection, server) = self.dialer.dial().await.map_err(|error| Failure::down(error.to_string()))?;
        if server.run_id() != state.server.run_id() {
            // This must precede the read of the write count below; see `observe_commits`.
            self.server_changes.fetch_add(1, Ordering::SeqCst);
            *self.session.lock() = None;
        }
        let damage = audit(&mut connection, &self.scripts).await?;
        let meta = query_meta(&mut connection, &self.scripts).await?;
        let highest_commits = state.highest_commits.load(Ordering::SeqCst);

        let (renewal_reason, has_lost_data) =
            match state.sentinel.compare(meta.sentinel.as_deref(), meta.commits, highest_commits) {
                Comparison::Intact if damage.is_some() => (Some(RECORDS_MISSING), true),
                Comparison::Intact => (renew, false),
                Comparison::Lost(reason) => (Some(reason), true),
                Comparison::Foreign(reason) => {
                    return Err(Failure::down(format!(
                        "{} no longer belongs to this node: {reason}",
                        self.dialer.name
                    )));
                }
            };

        let mut new = state.sentinel.clone();
        new.fencing_token += 1;
        if renewal_reason.is_some() {
            let found = meta.sentinel.as_deref().and_then(Sentinel::parse).map(|found| found.epoch);
            new.epoch = epoch::generate(&self.env, &[Some(new.epoch), found]);
        }

        // Never reuse this fencing token, even if writing the sentinel fails, because the server may still apply that
        // write later.
        state.sentinel.fencing_token = new.fencing_token;
        let claimed = match self.watch_disk(&server).await.filter(DiskSpace::is_exhausted) {
            Some(space) => Err(space.failure()),
            None => claim(&mut connection, &self.scripts, &meta, &new, highest_commits).await,
        };
        let (sentinel, writable, commits) = match claimed {
            Ok(commits) => (new.to_string(), true, commits),
            Err(failure) if renewal_reason.is_none() && rejects_writes(&failure) => {
                self.monitor.report(failure.fault);
                let sentinel = String::from_utf8_lossy(meta.sentinel.as_deref().unwrap_or_default()).into_owned();
                (sentinel, false, meta.commits)
            }
            Err(failure) => return Err(failure),
        };

        if let Some(damage) = damage {
            debug_assert!(writable && has_lost_data, "damage must start a new epoch");
            damage.repair(&mut connection, &self.scripts, &sentinel).await?;
        }
        if let Some(reason) = renewal_reason {
            state.sentinel.epoch = new.epoch;
            // Late responses from the old session may carry higher write counts. Those counts must not affect the new
            // session.
            state.highest_commits = Arc::default();
            self.epoch.store(new.epoch.0, Ordering::Release);
            tracing::warn!(epoch = %new.epoch, reason, "renewed the storage epoch");
        }

        state.highest_commits.fetch_max(commits, Ordering::AcqRel);
        state.server = server;
        self.update_position(state).await;

        let epoch = state.sentinel.epoch;
        let fencing_token = state.sentinel.fencing_token;
        let highest_commits = state.highest_commits.clone();
        let cache = Arc::new(Mutex::new(SessionCache::new(self.cache_bytes)));
        let watch = if state.server.has_reliable_watch() { Watch::Off } else { Watch::Unavailable };
        let watch = Arc::new(Mutex::new(watch));
        Ok((
            ServerSession {
                connection,
                epoch,
                writable,
                sentinel: sentinel.into(),
                fencing_token,
                evicted: state.server.evicted(),
                server_changes: self.server_changes.load(Ordering::SeqCst),
                highest_commits,
                cache,
                watch,
            },
            has_lost_data,
        ))
    }
}

/// Checks whether the failure means that the server serves reads but rejects writes.
fn rejects_writes(failure: &Failure) -> bool {
    !failure.disconnects && matches!(failure.fault, Some(Fault::Full(_) | Fault::ReadOnly(_)))
}

/// Reads the meta hash.
pub(super) async fn query_meta(connection: &mut MultiplexedConnection, scripts: &Scripts) -> Result<Meta, Failure> {
    let response = scripts.meta().query_async(connection).await.map_err(|error| Failure::of(&error))?;
    scripts::read_meta(response).ok_or_else(Failure::malformed)
}

/// Writes the sentinel `new` if the database still holds the sentinel in `found`. Returns the new write count, which is
/// greater than `min_commits`.
pub(super) async fn claim(
    connection: &mut MultiplexedConnection,
    scripts: &Scripts,
    found: &Meta,
    new: &Sentinel,
    min_commits: u64,
) -> Result<u64, Failure> {
    let cmd = scripts.claim(found.sentinel.as_deref().unwrap_or_default(), &new.to_string(), min_commits);
    let response = run(connection, scripts, &cmd).await?;

    match scripts::read_reply(response, |_| Some(())) {
        Some(Reply::Done(commits, ())) => Ok(commits),
        Some(Reply::Stale) => Err(Failure::lost_claim()),
        None => Err(Failure::malformed()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::test_server::TestServer;

    #[tokio::test]
    async fn reloads_password_and_authenticates_user_without_password() {
        let Some(server) = TestServer::start(&["--requirepass", "one"]).await else { return };
        let password = Arc::new(Mutex::new("one"));
        let current_password = password.clone();
        let mut config = server.config();
        config.secrets = Some(RedisSecrets(Arc::new(move || {
            Ok((Some((*current_password.lock()).to_owned()), RedisTls::default()))
        })));
        let dialer = Dialer::new(&config).unwrap();
        let mut connection = dialer.connect().await.unwrap();
        let mut command = async |args: &[&str]| {
            let response: redis::RedisResult<String> = redis::Cmd::new().arg(args).query_async(&mut connection).await;
            response.unwrap()
        };
        command(&["CONFIG", "SET", "requirepass", "two"]).await;
        command(&["ACL", "SETUSER", "node", "on", "nopass", "~*", "+@all"]).await;
        assert!(dialer.connect().await.is_err(), "the old password was accepted");
        *password.lock() = "two";
        dialer.connect().await.unwrap();

        config.secrets = None;
        config.username = Some("node".to_owned());
        let mut connection = Dialer::new(&config).unwrap().connect().await.unwrap();
        let user: String = redis::cmd("ACL").arg("WHOAMI").query_async(&mut connection).await.unwrap();
        assert_eq!(user, "node");

        // When a command in a pipeline fails, its error code must still be used to classify the failure.
        let mut pipeline = redis::pipe();
        pipeline.cmd("SET").arg("text").arg("x").cmd("LPUSH").arg("text").arg("y");
        let error = pipeline.query_async::<()>(&mut connection).await.unwrap_err();
        let failure = Failure::of(&error);
        assert!(matches!(failure.error, StoreError::Corrupt(_)) && !failure.disconnects, "{failure:?}");
    }
}
