//! The TCP listener: plain for clients of this machine, TLS for all others, and bounded in connections.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use crate::common::env::Env;
use crate::common::limits;
use crate::net::grants::{Grant, Verbs};
use crate::net::{Grants, Identity, TlsFiles};
use crate::node::{Local, Party};
use crate::resp::interpreter::interpret;
use crate::resp::server::{Server, Settings};
use crate::resp::session::Session;
use crate::resp::standing::{Answers, Standing};
use crate::resp::tls::Material;
use crate::resp::{connection, tls};

/// Pause after the system refused a connection, as when no file is left to open.
const REFUSED_PAUSE: Duration = Duration::from_millis(200);
/// Who comes to a listener that asks nobody.
const ANYBODY: &str = "redis";

/// Why there is no listener for Redis clients.
#[derive(Debug, thiserror::Error)]
pub enum RedisError {
    /// Something else listens there.
    #[error("TCP port {0} is in use: stop what listens there, or set listen.redis to another address")]
    InUse(SocketAddr),
    /// The system does not allow it.
    #[error("listen.redis {address}: {source}")]
    Socket {
        address: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
    /// The certificates cannot be used.
    #[error("TLS for listen.redis: {0}")]
    Tls(String),
}

/// A listener that does not answer yet.
#[derive(Debug)]
pub struct Redis {
    listener: TcpListener,
    address: SocketAddr,
    /// `None` where connections are plain.
    tls: Option<Arc<Material>>,
}

impl Redis {
    /// Takes the address. Beyond this machine, and wherever certificates are given, connections are encrypted.
    ///
    /// # Errors
    /// [`RedisError`] says what to do.
    pub async fn bind(address: SocketAddr, tls: Option<TlsFiles>) -> Result<Self, RedisError> {
        let socket = |source: io::Error| match source.kind() {
            io::ErrorKind::AddrInUse => RedisError::InUse(address),
            _ => RedisError::Socket { address, source },
        };

        allow_many_files();
        let listener = TcpListener::bind(address).await.map_err(socket)?;
        let address = listener.local_addr().map_err(socket)?;
        if tls.is_none() && !address.ip().is_loopback() {
            return Err(RedisError::Tls("an address that others reach needs certificates".to_owned()));
        }

        let tls = tls.map(Material::load).transpose().map_err(RedisError::Tls)?.map(Arc::new);
        Ok(Self { listener, address, tls })
    }

    /// The address it is bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves clients of this node in the scope of `env` until it is stopped.
    pub fn serve(self, node: Local, settings: Settings, env: &Env) {
        let server = Server::new(node, interpret, settings, self.address.port(), env);
        env.spawn("redis/accept", accept(self, server));
    }
}

/// A listener without a socket: the caller provides the connections. The simulation uses it.
#[derive(Debug, Clone)]
pub struct StreamListener(Arc<Server>);

impl StreamListener {
    /// Creates a listener whose connections run in the scope of `env`.
    pub fn new(node: Local, settings: Settings, port: u16, env: &Env) -> Self {
        Self(Server::new(node, interpret, settings, port, env))
    }

    /// Serves `stream` in the background as an unencrypted connection from `address`.
    pub fn accept(&self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, address: SocketAddr) {
        let server = &self.0;
        let id = server.accepted.fetch_add(1, Ordering::Relaxed) + 1;
        let session = session(server, address, id, anybody(server));
        server.env.spawn("redis/connection", async move {
            if let Err(error) = connection::serve(stream, session).await {
                tracing::debug!(%address, %error, "a connection of a Redis client ended");
            }
        });
    }
}

/// Each connection is an open file, of which a process is mostly allowed few until it asks for more.
fn allow_many_files() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = 2 * u64::try_from(limits::REDIS_CONNECTIONS_MAX).unwrap_or(u64::MAX);
    let wanted = maximum.map_or(wanted, |maximum| wanted.min(maximum));
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        tracing::warn!(%error, "the process may not open more files, so fewer Redis clients can be served");
    }
}

async fn accept(redis: Redis, server: Arc<Server>) {
    let env = server.env.clone();
    loop {
        let accepted = tokio::select! {
            biased;
            () = env.stopped() => return,
            accepted = redis.listener.accept() => accepted,
        };

        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "the listener for Redis clients cannot accept a connection");
                sleep(REFUSED_PAUSE).await;
                continue;
            }
        };

        let server = server.clone();
        let tls = redis.tls.clone();
        let id = server.accepted.fetch_add(1, Ordering::Relaxed) + 1;
        env.spawn("redis/connection", async move {
            if let Err(error) = welcome(stream, address, id, tls, &server).await {
                tracing::debug!(%address, %error, "a connection of a Redis client ended");
            }
        });
    }
}

/// Finds out who a client is, and serves it.
async fn welcome(
    mut stream: TcpStream,
    address: SocketAddr,
    id: u64,
    tls: Option<Arc<Material>>,
    server: &Arc<Server>,
) -> io::Result<()> {
    let Some(_open) = server.connections.hold_within(limits::REDIS_CONNECTIONS_MAX, 1) else {
        return stream.write_all(b"-ERR max number of clients reached\r\n").await;
    };
    stream.set_nodelay(true)?;

    let Some(tls) = tls else {
        let session = session(server, address, id, anybody(server));
        return connection::serve(stream, session).await;
    };

    let accepted = timeout(limits::HANDSHAKE_TIMEOUT, tls.acceptor().accept(stream)).await;
    let stream = accepted.map_err(|_| io::Error::other("the handshake took too long"))??;
    let shown = tls::identity(stream.get_ref().1).map_err(io::Error::other)?;

    // Whoever comes from elsewhere without a certificate is nobody, unless the users allow that.
    let identity = shown.or_else(|| server.settings.users.as_ref()?.nobody().cloned());
    let session = session(server, address, id, identity);
    Box::pin(connection::serve(stream, session)).await
}

/// Who comes from this machine: where there are users, the one without a password, if there is one; else somebody who
/// may do everything.
fn anybody(server: &Server) -> Option<Identity> {
    match &server.settings.users {
        Some(users) => users.nobody().cloned(),
        None => {
            let everything = Grant { namespace: None, verbs: Verbs::ALL, prefix: Vec::new() };
            Identity::client(ANYBODY, Grants::new(vec![everything]).ok()?).ok()
        }
    }
}

fn session(server: &Arc<Server>, address: SocketAddr, id: u64, identity: Option<Identity>) -> Session {
    let party = identity.map(|identity| Party::new(identity, address));
    let standing = Standing {
        party: party.clone(),
        resp3: false,
        database: 0,
        r: None,
        w: None,
        address,
        id,
        name: Bytes::new(),
        library: [Bytes::new(), Bytes::new()],
        since: Instant::now(),
        answers: Answers::All,
    };
    Session { server: server.clone(), standing: Arc::new(standing), came_as: party, closes: false }
}
