//! The TCP listener. It limits the number of connections, and performs the TLS handshake.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Env;
use dynamomini_node::{DisconnectReason, LocalClient};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use crate::access::Access;
use crate::budget::MemoryBudget;
use crate::script_state::register_interpreter;
use crate::server::{Server, Settings};
use crate::session::ClientSession;
use crate::state::{ConnectionState, ReplyMode};
use crate::tls::TlsConfig;
use crate::{connection, limits};

/// The delay after `accept` fails, for example because the process has run out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The interval at which a closed port checks whether its outage has ended.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The delay after the port could not be opened.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The number of connections that may wait to be accepted. This is the default of Redis.
const BACKLOG: u32 = 511;

/// The protection of a listener's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Security {
    /// Connections are unencrypted, and need a password only if the users do. The address must be a loopback address.
    Loopback,
    /// Connections are unencrypted, and always need a password.
    Plaintext,
    /// Connections use TLS.
    Tls,
}

/// An error from starting the Redis listener.
#[derive(Debug, thiserror::Error)]
pub enum RedisError {
    /// The port is in use.
    #[error("TCP port {0} is in use; stop the process that uses it, or set listen.redis to another address")]
    InUse(SocketAddr),
    /// Binding the socket failed.
    #[error("listen.redis {address}: {source}")]
    Socket {
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The listener would be open to other hosts without authentication.
    #[error("listen.redis {0} is not a loopback address, so it needs TLS or redis.plaintext")]
    Unprotected(SocketAddr),
}

impl RedisError {
    fn from_socket(address: SocketAddr, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::AddrInUse => Self::InUse(address),
            _ => Self::Socket { address, source },
        }
    }
}

/// A Redis listener that is bound but not serving yet. It refuses connections, because a node can wait for its storage
/// indefinitely, and clients that had connected would wait with it.
#[derive(Debug)]
pub struct RespListener {
    socket: TcpSocket,
    address: SocketAddr,
    security: Security,
}

impl RespListener {
    /// Binds to `address`.
    ///
    /// # Errors
    /// Fails if the address cannot be bound, or if `security` does not allow it.
    pub fn bind(address: SocketAddr, security: Security) -> Result<Self, RedisError> {
        if security == Security::Loopback && !address.ip().is_loopback() {
            return Err(RedisError::Unprotected(address));
        }

        let bind_error = |source| RedisError::from_socket(address, source);
        let socket = bind_socket(address).map_err(bind_error)?;
        let address = socket.local_addr().map_err(bind_error)?;
        Ok(Self { socket, address, security })
    }

    /// Returns the bound address.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Starts serving Redis clients on behalf of `node`. The tasks are spawned in `env`, and run until `env` is
    /// stopped.
    ///
    /// # Errors
    /// Fails if another process has started to listen on the address. Binding alone does not reserve it.
    pub fn serve(self, node: LocalClient, settings: Settings, env: &Env) -> Result<(), RedisError> {
        let Self { socket, address, security } = self;
        let listener = socket.listen(BACKLOG).map_err(|source| RedisError::from_socket(address, source))?;
        let server = new_server(node, settings, address.port(), env);
        env.spawn("redis/accept", async move {
            server.env.until_stopped(accept(listener, address, security, &server)).await;
        });
        Ok(())
    }
}

fn bind_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Opens the port again, and retries until that succeeds.
async fn reopen(address: SocketAddr) -> TcpListener {
    loop {
        match bind_socket(address).and_then(|socket| socket.listen(BACKLOG)) {
            Ok(listener) => return listener,
            Err(error) => tracing::warn!(%address, %error, "failed to open the Redis port; will retry"),
        }
        sleep(BIND_RETRY_DELAY).await;
    }
}

/// A listener without a socket: the caller provides the connections. The simulation uses it.
#[derive(Debug, Clone)]
pub struct StreamListener(Arc<Server>);

impl StreamListener {
    /// Creates a listener whose connections run in the scope of `env`.
    pub fn new(node: LocalClient, settings: Settings, port: u16, env: &Env) -> Self {
        Self(new_server(node, settings, port, env))
    }

    /// Serves `stream` in the background as an unencrypted connection from `address`.
    pub fn accept(&self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, address: SocketAddr) {
        let server = &self.0;
        let id = server.next_connection_id();
        let session = new_session(server, address, id, server.access.open(id, address));
        server.env.spawn("redis/connection", async move {
            if let Err(error) = connection::serve(stream, session).await {
                tracing::debug!(%address, %error, "Redis connection closed with an error");
            }
        });
    }
}

/// Registers an interpreter with the node, and creates the state that the connections share.
fn new_server(node: LocalClient, settings: Settings, port: u16, env: &Env) -> Arc<Server> {
    let env = &env.with_clock(node.clock());
    let scripts = register_interpreter(&node, settings.scripts, env);
    Server::new(node, scripts, settings, port, env)
}

async fn accept(mut listener: TcpListener, own_address: SocketAddr, security: Security, server: &Arc<Server>) {
    let env = &server.env;
    let tls = Arc::new(TlsConfig::default());
    loop {
        let accepted = tokio::select! {
            biased;
            () = server.wait_for_full_outage() => {
                listener = close_during_outage(listener, own_address, server).await;
                continue;
            }
            accepted = listener.accept() => accepted,
        };

        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a Redis connection; will retry");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        let server = server.clone();
        let tls = tls.clone();
        let id = server.next_connection_id();
        env.spawn("redis/connection", async move {
            if let Err(error) = handle_connection(stream, address, id, security, &tls, &server).await {
                tracing::debug!(%address, %error, "Redis connection closed with an error");
            }
        });
    }
}

/// Refuses connections, as a crashed Redis does, until the node can serve a database again. Libraries such as ioredis fail
/// their pending commands only if their attempts to connect fail, and would otherwise send them when the outage ends.
async fn close_during_outage(listener: TcpListener, address: SocketAddr, server: &Server) -> TcpListener {
    drop(listener);
    tracing::warn!(%address, "closing the Redis port, because most owners of every database are unreachable");
    while server.has_full_outage() {
        sleep(OUTAGE_CHECK_INTERVAL).await;
    }
    let listener = reopen(address).await;
    tracing::info!(%address, "reopened the Redis port");
    listener
}

/// Enforces the connection limit, performs the TLS handshake if needed, and serves the client.
async fn handle_connection(
    mut stream: TcpStream,
    address: SocketAddr,
    id: u64,
    security: Security,
    tls: &TlsConfig,
    server: &Arc<Server>,
) -> io::Result<()> {
    let Some(_open) = server.local.redis_meters().connections.hold_within(server.settings.max_connections, 1) else {
        server.record_rejected_connection(address);
        return stream.write_all(b"-ERR max number of clients reached\r\n").await;
    };
    let connected_at = Instant::now();
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(limits::REDIS_KEEPALIVE).with_interval(limits::REDIS_KEEPALIVE / 3);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive.with_retries(3))?;

    let access = match security {
        Security::Loopback => Some(server.access.open(id, address)),
        Security::Plaintext => Some(server.access.open_plaintext(id, address)),
        Security::Tls => None,
    };
    if let Some(access) = access {
        return connection::serve(stream, new_session(server, address, id, access)).await;
    }

    let acceptor = tls.acceptor(&server.local).map_err(io::Error::other)?;
    let handshake = async {
        // The health check of a load balancer closes its connection without sending anything, which is not a failure.
        if stream.peek(&mut [0]).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        acceptor.accept(stream).await.inspect_err(|error| server.warn_about_handshake(address, error))
    };
    let Ok(accepted) = timeout(limits::REDIS_LOGIN_TIMEOUT, handshake).await else {
        server.local.redis_meters().disconnects(DisconnectReason::LoginTimeout).increment();
        let error = io::Error::other("the handshake timed out");
        server.warn_about_handshake(address, &error);
        return Err(error);
    };
    let stream = accepted?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let access = server.access.open_tls(id, address, chain).map_err(io::Error::other)?;
    let mut session = new_session(server, address, id, access);
    Arc::make_mut(&mut session.state).connected_at = connected_at;
    Box::pin(connection::serve(stream, session)).await
}

fn new_session(server: &Arc<Server>, address: SocketAddr, id: u64, access: Access) -> ClientSession {
    let state = ConnectionState {
        principal: access.principal(),
        resp3: false,
        database: 0,
        r: None,
        w: None,
        is_watching: false,
        address,
        id,
        name: Bytes::new(),
        library: [Bytes::new(), Bytes::new()],
        connected_at: Instant::now(),
        reply_mode: ReplyMode::On,
        redirected_at: None,
    };
    let budget = MemoryBudget::new(server);
    ClientSession { server: server.clone(), state: Arc::new(state), budget, access, closing: false, subscriber: None }
}
