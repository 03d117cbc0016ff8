//! The connection to the server, and the session on it under which the engine's commands are valid.
//!
//! A session begins with a handshake: the server is asked who it is and what the database holds, the epoch is
//! decided, and the sentinel is rewritten with a higher fence. It ends with the first sign that any of this may not
//! hold any more; the next command begins another. Which commands are sent is not known here.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, ClientTlsConfig, IntoConnectionInfo, TlsCertificates};
use tokio::time::Instant;

use crate::common::env::Env;
use crate::common::limits;
use crate::model::hash::ClusterHash;
use crate::model::types::Epoch;
use crate::storage::epoch::{SavedPosition, StoragePosition};
use crate::storage::health::{Pulse, Trouble};
use crate::storage::position_file::PositionFile;
use crate::storage::redis::failure::{Failure, is_no_script};
use crate::storage::redis::scripts;
use crate::storage::redis::scripts::{Guard, Meta, Reply, Scripts};
use crate::storage::redis::sentinel::{Finding, Sentinel};
use crate::storage::redis::server::Facts;
use crate::storage::redis::write_cache::Written;
use crate::storage::{OpenError, RedisConfig, RedisSecrets, RedisTls, StoreError, epoch};

/// How to reach the server.
#[derive(Debug)]
pub(super) struct Address {
    config: RedisConfig,
    /// As it was last; replaced when its secrets are.
    client: Mutex<Client>,
    settings: AsyncConnectionConfig,
    /// For messages; without credentials.
    pub(super) name: String,
}

impl Address {
    pub(super) fn new(config: &RedisConfig) -> Result<Self, OpenError> {
        let client = client(config, config.password.as_deref(), &config.tls)?;
        let info = client.get_connection_info();
        let name = format!("Redis at {}, database {}", info.addr(), info.redis_settings().db());

        let settings = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(config.connect_timeout))
            .set_response_timeout(Some(config.response_timeout));
        Ok(Self { config: config.clone(), client: Mutex::new(client), settings, name })
    }

    pub(super) async fn connect(&self) -> Result<MultiplexedConnection, redis::RedisError> {
        let client = self.client();
        client.get_multiplexed_async_connection_with_config(&self.settings).await
    }

    /// The client with the secrets of now, or with those of before while they cannot be read.
    fn client(&self) -> Client {
        let mut kept = self.client.lock();
        if let Some(RedisSecrets(read)) = &self.config.secrets {
            let renewed = read().map_err(|error| error.to_string()).and_then(|(password, tls)| {
                client(&self.config, password.as_deref(), &tls).map_err(|error| error.to_string())
            });
            match renewed {
                Ok(renewed) => *kept = renewed,
                Err(error) => tracing::warn!(error, "the secrets for Redis cannot be read; those of before are used"),
            }
        }
        kept.clone()
    }
}

fn client(config: &RedisConfig, password: Option<&str>, tls: &RedisTls) -> Result<Client, OpenError> {
    let invalid = |error: redis::RedisError| OpenError::Config(format!("the address of Redis: {error}"));
    let info = config.url.as_str().into_connection_info().map_err(invalid)?;
    let mut login = info.redis_settings().clone().set_skip_set_lib_name();
    if let Some(username) = &config.username {
        login = login.set_username(username);
    }

    if let Some(password) = password {
        login = login.set_password(password);
    } else if login.username().is_some() && login.password().is_none() {
        // Without any password the client would not log in, and be the default user; a user without one takes every
        // one.
        login = login.set_password("");
    }

    if let Some(database) = config.database {
        login = login.set_db(i64::from(database));
    }

    let tcp = info.tcp_settings().clone().set_nodelay(true);
    let info = info.set_redis_settings(login).set_tcp_settings(tcp);
    let encrypted = matches!(info.addr(), redis::ConnectionAddr::TcpTls { .. });
    let certificates = TlsCertificates {
        root_cert: tls.ca.clone(),
        client_tls: tls.identity.as_ref().map(|identity| ClientTlsConfig {
            client_cert: identity.certificate.clone(),
            client_key: identity.key.clone(),
        }),
    };

    if !encrypted && (certificates.root_cert.is_some() || certificates.client_tls.is_some()) {
        let text = "certificates for Redis are given, but its URL does not begin with rediss://";
        return Err(OpenError::Config(text.to_owned()));
    }

    let client = if encrypted { Client::build_with_tls(info, certificates) } else { Client::open(info) };
    client.map_err(invalid)
}

/// Whether the server would notice that somebody else changes the meta hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Watch {
    /// It would not, or that is not known.
    Off,
    /// The hash was as this session knows it, and what changes it stops the next transaction.
    On,
    /// It will not: the node's user may use no transactions, or the server is too old.
    Refused,
}

/// A connection under a sentinel.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) connection: MultiplexedConnection,
    pub(super) epoch: Epoch,
    /// Whether the sentinel could be rewritten; if not, only reads are safe.
    pub(super) writable: bool,
    text: Arc<str>,
    fence: u64,
    /// Highest number of writes that any answer came with.
    seen: Arc<AtomicU64>,
    /// What it has written.
    pub(super) written: Arc<Mutex<Written>>,
    pub(super) watch: Arc<Mutex<Watch>>,
}

impl Session {
    pub(super) fn guard(&self) -> Guard<'_> {
        Guard { sentinel: &self.text, seen: self.seen() }
    }

    pub(super) fn seen(&self) -> u64 {
        self.seen.load(Ordering::Acquire)
    }

    pub(super) fn saw(&self, commits: u64) {
        self.seen.fetch_max(commits, Ordering::AcqRel);
    }

    /// Whether the meta hash is as this session knows it.
    pub(super) fn fits(&self, meta: &Meta, seen: u64) -> bool {
        meta.sentinel.as_deref() == Some(self.text.as_bytes()) && meta.commits >= seen
    }

    /// Sends a script's command, and the scripts first if the server does not know them.
    pub(super) async fn run(&mut self, scripts: &Scripts, cmd: &redis::Cmd) -> Result<redis::Value, Failure> {
        run(&mut self.connection, scripts, cmd).await
    }
}

async fn run(
    connection: &mut MultiplexedConnection,
    scripts: &Scripts,
    cmd: &redis::Cmd,
) -> Result<redis::Value, Failure> {
    match cmd.query_async(connection).await {
        Err(error) if is_no_script(&error) => {
            let loaded: Result<(), _> = scripts.load().query_async(connection).await;
            loaded.map_err(|error| Failure::of(&error))?;
            cmd.query_async(connection).await.map_err(|error| Failure::of(&error))
        }
        answer => answer.map_err(|error| Failure::of(&error)),
    }
}

/// The engine's side of its sessions.
pub(super) struct Link {
    pub(super) address: Address,
    pub(super) scripts: Scripts,
    pub(super) pulse: Pulse,
    pub(super) position_file: PositionFile,
    pub(super) hash: ClusterHash,
    pub(super) env: Env,
    pub(super) epoch: AtomicU64,
    pub(super) closed: AtomicBool,
    /// Whether the session before this one did not end in order.
    pub(super) was_left_open: bool,
    pub(super) session: Mutex<Option<Session>>,
    /// Held while something is written.
    pub(super) turn: tokio::sync::Mutex<()>,
    /// Memory for what a session has written.
    pub(super) written_bytes: usize,
    /// Held while connecting, so that one handshake serves all who wait.
    pub(super) connector: tokio::sync::Mutex<Connector>,
}

/// What outlives a session.
pub(super) struct Connector {
    /// The sentinel that was last written, or tried.
    pub(super) own: Sentinel,
    pub(super) seen: Arc<AtomicU64>,
    pub(super) facts: Facts,
    pub(super) delay: Duration,
    pub(super) not_before: Option<Instant>,
}

impl Link {
    pub(super) fn epoch(&self) -> Epoch {
        Epoch(self.epoch.load(Ordering::Acquire))
    }

    /// The session, begun if there is none.
    pub(super) async fn session(&self) -> Result<Session, StoreError> {
        match self.current() {
            Some(session) => Ok(session),
            None => self.begin(None).await,
        }
    }

    /// Makes a new epoch in place of this one, and a session under it.
    pub(super) async fn renew(&self, from: Epoch) -> Result<Epoch, StoreError> {
        Ok(self.begin(Some(from)).await?.epoch)
    }

    /// Ends this session, unless it was replaced already. Commands on their way fail by the next fence.
    pub(super) fn end(&self, session: &Session) {
        let mut current = self.session.lock();
        if current.as_ref().is_some_and(|current| current.fence == session.fence) {
            *current = None;
        }
    }

    /// Digests a failure: ends the session if it has to, reports to the health, and returns the caller's error.
    pub(super) fn failed(&self, session: &Session, failure: Failure) -> StoreError {
        if failure.disconnects {
            self.end(session);
        }
        if failure.trouble.is_some() {
            self.pulse.report(failure.trouble);
        }
        failure.error
    }

    /// Writes down how far the storage has come.
    pub(super) async fn save_position(&self, connector: &Connector, clean: bool) -> std::io::Result<()> {
        let own = &connector.own;
        let position =
            StoragePosition { epoch: self.epoch(), opens: own.opens, commits: connector.seen.load(Ordering::Acquire) };
        let run = connector.facts.run().to_owned();
        let now = SavedPosition { position, clean, synced: connector.facts.synced(), run };

        let file = self.position_file.clone();
        let hash = self.hash;
        let saved = self.env.blocking(move || file.save(&now, &hash)).await;
        saved.unwrap_or_else(|| Err(std::io::Error::other("the process is stopping")))
    }

    pub(super) fn current(&self) -> Option<Session> {
        self.session.lock().clone()
    }

    /// Boxed, so that it is compiled once, and not with each call that may find no session.
    fn begin(&self, renew: Option<Epoch>) -> BoxFuture<'_, Result<Session, StoreError>> {
        Box::pin(self.begin_now(renew))
    }

    async fn begin_now(&self, renew: Option<Epoch>) -> Result<Session, StoreError> {
        let mut connector = self.connector.lock().await;
        if self.closed.load(Ordering::Acquire) {
            return Err(StoreError::Unavailable("it was closed".to_owned()));
        }

        if renew.is_none() {
            if let Some(session) = self.current() {
                return Ok(session);
            }
            if connector.not_before.is_some_and(|at| Instant::now() < at) {
                return Err(StoreError::Unavailable("the connection to Redis is down".to_owned()));
            }
        }
        if renew.is_some_and(|from| connector.own.epoch != from) {
            return Err(StoreError::EpochChanged);
        }

        match self.handshake(&mut connector, renew.map(|_| "the node asked for it")).await {
            Ok((session, lost)) => {
                connector.not_before = None;
                connector.delay = limits::REDIS_BACKOFF_MIN;
                if session.writable {
                    self.pulse.report(None);
                }
                *self.session.lock() = Some(session.clone());
                // Whoever renews must not take a database that was lost meanwhile for the one he knew.
                if lost && renew.is_some() { Err(StoreError::EpochChanged) } else { Ok(session) }
            }
            Err(failure) => {
                connector.not_before = Some(Instant::now() + connector.delay);
                connector.delay = (connector.delay * 2).min(limits::REDIS_BACKOFF_MAX);
                let down = Trouble::Down(failure.error.to_string());
                self.pulse.report(Some(failure.trouble.unwrap_or(down)));
                Err(failure.error)
            }
        }
    }

    /// A new session, and whether the database has lost something since the last.
    async fn handshake(
        &self,
        connector: &mut Connector,
        renew: Option<&'static str>,
    ) -> Result<(Session, bool), Failure> {
        let failure = |error: redis::RedisError| Failure::of(&error);
        let mut connection = self.address.connect().await.map_err(failure)?;
        let facts = Facts::ask(&mut connection).await.map_err(failure)?;
        let meta = ask_meta(&mut connection, &self.scripts).await?;
        let seen = connector.seen.load(Ordering::Acquire);

        let (lost, went_back) = match connector.own.compare(meta.sentinel.as_deref(), meta.commits, seen) {
            Finding::Whole => (renew, false),
            Finding::Lost(reason) => (Some(reason), true),
            Finding::Foreign(reason) => {
                let text = format!("{} is not this node's any more: {reason}", self.address.name);
                let error = StoreError::Unavailable(text.clone());
                let trouble = Some(Trouble::Down(text));
                return Err(Failure { error, trouble, disconnects: true });
            }
        };

        let mut new = connector.own.clone();
        new.fence += 1;
        if lost.is_some() {
            let found = meta.sentinel.as_deref().and_then(Sentinel::parse).map(|found| found.epoch);
            new.epoch = epoch::fresh(&self.env, &[Some(new.epoch), found]);
        }

        // Even if it fails it may arrive later, so its fence is used up.
        connector.own.fence = new.fence;
        let taken = take(&mut connection, &self.scripts, &meta, &new, seen).await;
        let (text, writable, commits) = match taken {
            Ok(commits) => (new.to_string(), true, commits),
            Err(failure) if lost.is_none() && refuses_writes(&failure) => {
                self.pulse.report(failure.trouble);
                let text = String::from_utf8_lossy(meta.sentinel.as_deref().unwrap_or_default()).into_owned();
                (text, false, meta.commits)
            }
            Err(failure) => return Err(failure),
        };

        if let Some(reason) = lost {
            connector.own.epoch = new.epoch;
            // Answers of the old session may still come in with higher numbers, which mean nothing in the new one.
            connector.seen = Arc::default();
            self.epoch.store(new.epoch.0, Ordering::Release);
            tracing::warn!(epoch = %new.epoch, reason, "storage epoch renewed");
        }

        connector.seen.fetch_max(commits, Ordering::AcqRel);
        connector.facts = facts;
        if let Err(error) = self.save_position(connector, false).await {
            // The next open will find that position file and database do not fit, and renew the epoch: safe, if
            // needless.
            tracing::warn!(%error, path = %self.position_file.path().display(), "writing the storage's position file");
        }

        let epoch = connector.own.epoch;
        let fence = connector.own.fence;
        let seen = connector.seen.clone();
        let written = Arc::new(Mutex::new(Written::new(self.written_bytes)));
        let watch = if connector.facts.notices_every_change() { Watch::Off } else { Watch::Refused };
        let watch = Arc::new(Mutex::new(watch));
        Ok((Session { connection, epoch, writable, text: text.into(), fence, seen, written, watch }, went_back))
    }
}

/// Whether the server takes reads but no writes.
fn refuses_writes(failure: &Failure) -> bool {
    matches!(failure.trouble, Some(Trouble::Full(_) | Trouble::ReadOnly(_)))
}

/// Reads the meta hash.
pub(super) async fn ask_meta(connection: &mut MultiplexedConnection, scripts: &Scripts) -> Result<Meta, Failure> {
    let answer = scripts.meta().query_async(connection).await.map_err(|error| Failure::of(&error))?;
    scripts::read_meta(answer).ok_or_else(Failure::nonsense)
}

/// Puts the new sentinel in the place of the one found. Returns the number of writes then.
pub(super) async fn take(
    connection: &mut MultiplexedConnection,
    scripts: &Scripts,
    found: &Meta,
    new: &Sentinel,
    above: u64,
) -> Result<u64, Failure> {
    let cmd = scripts.take(found.sentinel.as_deref().unwrap_or_default(), &new.to_string(), above);
    let answer = run(connection, scripts, &cmd).await?;

    match scripts::read_reply(answer, |_| Some(())) {
        Some(Reply::Done(commits, ())) => Ok(commits),
        Some(Reply::Stale) => {
            let error = StoreError::Unavailable("the database changed while it was being opened".to_owned());
            Err(Failure { error, trouble: None, disconnects: true })
        }
        None => Err(Failure::nonsense()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::redis::test_server::TestServer;

    #[tokio::test]
    async fn a_password_that_was_changed_is_read_again_and_a_user_without_one_is_not_the_default_user() {
        let Some(server) = TestServer::start(&["--requirepass", "one"]).await else { return };
        let password = Arc::new(Mutex::new("one"));
        let now = password.clone();
        let mut config = server.config();
        config.secrets =
            Some(RedisSecrets(Arc::new(move || Ok((Some((*now.lock()).to_owned()), RedisTls::default())))));
        let address = Address::new(&config).unwrap();
        let mut connection = address.connect().await.unwrap();
        let mut say = async |words: &[&str]| {
            let answer: redis::RedisResult<String> = redis::Cmd::new().arg(words).query_async(&mut connection).await;
            answer.unwrap()
        };
        say(&["CONFIG", "SET", "requirepass", "two"]).await;
        say(&["ACL", "SETUSER", "node", "on", "nopass", "~*", "+@all"]).await;
        assert!(address.connect().await.is_err(), "the old password was taken");
        *password.lock() = "two";
        address.connect().await.unwrap();

        config.secrets = None;
        config.username = Some("node".to_owned());
        let mut connection = Address::new(&config).unwrap().connect().await.unwrap();
        let user: String = redis::cmd("ACL").arg("WHOAMI").query_async(&mut connection).await.unwrap();
        assert_eq!(user, "node");

        // Sent together, commands fail together, and why is still known.
        let mut both = redis::pipe();
        both.cmd("SET").arg("text").arg("x").cmd("LPUSH").arg("text").arg("y");
        let error = both.query_async::<()>(&mut connection).await.unwrap_err();
        let failure = Failure::of(&error);
        assert!(matches!(failure.error, StoreError::Damaged(_)) && !failure.disconnects, "{failure:?}");
    }
}
