//! A QUIC endpoint: the UDP socket on which a process accepts and opens connections.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_model::connect_failure::ConnectFailureCause;
use dynamomini_model::types::NodeName;
use parking_lot::Mutex;
use quinn::{AsyncUdpSocket, Runtime};
use rustls::crypto::CryptoProvider;
use tokio::sync::{Notify, mpsc};

use crate::accept::ConnectionSources;
use crate::chain::ChainLink;
use crate::connection::{Connection, ConnectionParts, ConnectionShared};
use crate::counters::{HandshakeFailure, NetCounters};
use crate::duplex::{Duplex, Offers};
use crate::duplication::{Allowances, DuplicatingSocket};
use crate::error::{CloseCode, NetError, connection_lost, handshake_failure};
use crate::established::{Authenticator, Established, Rejection, ReleaseError};
use crate::identity::{Certificate, Identity};
use crate::keepalive::Keepalive;
use crate::release::too_old_message;
use crate::runtime::EnvRuntime;
use crate::serve::{Handler, ServeContext};
use crate::settings::{EndpointKeys, QuicConfig, QuicSource, TransportSettings};
use crate::tls::{TlsError, TlsMaterial, server_name};
use crate::trust::Trust;
use crate::{accept, keepalive, limits};

/// The reason why an IPv4 socket cannot reach an address.
const NEEDS_IPV6: &str = "is an IPv6 address, but this process uses only IPv4; on a node, set listen.quic to \
     \"[::]:7400\" and listen.gossip to \"[::]:7401\"";

const LOG_TARGET: &str = "dynamomini::net::endpoint";

/// Maximum time that a closing endpoint waits for its close frames to be delivered. Without this limit, a dead peer or
/// an unfinished handshake would delay shutdown by three times QUIC's probe timeout (PTO).
const LINGER: Duration = Duration::from_millis(100);

/// The socket that an endpoint uses.
#[derive(Debug)]
pub enum Socket {
    /// Binds a UDP socket to this address. Port 0 selects a free port.
    Address(SocketAddr),
    /// A socket that is already bound.
    Bound(UdpSocket),
    /// A custom packet transport, such as a simulated network.
    Abstract(Arc<dyn AsyncUdpSocket>),
}

/// Parameters for creating an endpoint.
#[derive(Debug)]
pub struct BindConfig {
    /// The socket to send and receive on.
    pub socket: Socket,
    /// This process's certificate and key, and the trusted CAs.
    pub material: TlsMaterial,
    /// The crypto provider: [`crate::tls::ring_provider`], except in simulations.
    pub provider: Arc<CryptoProvider>,
    /// Keys that a node should persist across restarts.
    pub keys: EndpointKeys,
    /// Transport settings for all connections.
    pub settings: TransportSettings,
}

/// An error in creating an endpoint.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The port is already in use.
    #[error("UDP port {0} is in use; stop the process that uses it, or configure another address")]
    InUse(SocketAddr),
    /// The socket could not be created or configured.
    #[error("UDP socket on {address}: {source}")]
    Socket {
        /// The address to bind, or `given socket` if the caller supplied the socket.
        address: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// The certificates or transport settings are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The peer that a connection is required to reach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expect {
    /// Only the named node.
    Node(NodeName),
    /// Any node of the cluster.
    AnyNode,
}

impl Expect {
    /// Returns the expected node's name, or `None` if any node is acceptable.
    pub fn node(&self) -> Option<&NodeName> {
        match self {
            Self::Node(name) => Some(name),
            Self::AnyNode => None,
        }
    }
}

/// A QUIC endpoint that accepts and opens connections. Clones share the endpoint.
#[derive(Clone)]
pub struct Endpoint(Arc<EndpointShared>);

struct EndpointShared {
    quic: quinn::Endpoint,
    config: Mutex<QuicConfig>,
    authenticator: Authenticator,
    /// Notified when a peer reports that this endpoint's certificate is revoked.
    revocation_reported: Notify,
    /// The sources of the connections to serve. `serve` takes them out, so this is `None` once the endpoint is serving.
    sources: Mutex<Option<ConnectionSources>>,
    /// Hands outgoing duplex connections to the accept loop, which serves them.
    outgoing: mpsc::Sender<Duplex>,
    offers: Arc<Offers>,
    /// Inputs for rebuilding the configuration when certificates are reloaded.
    inputs: ConfigInputs,
    counters: Arc<NetCounters>,
    /// Monitors the connections on which this side sends requests.
    keepalive: Arc<Keepalive<ConnectionShared>>,
    /// Scope of the tasks that serve requests.
    serving: Env,
    /// Scope of the tasks that send requests, and of quinn's own tasks.
    env: Env,
}

struct ConfigInputs {
    provider: Arc<CryptoProvider>,
    keys: EndpointKeys,
    settings: TransportSettings,
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint").field("address", &self.0.quic.local_addr()).finish_non_exhaustive()
    }
}

impl Endpoint {
    /// Creates an endpoint. Its tasks run in a child scope of `env` and end with [`Endpoint::close`].
    ///
    /// # Errors
    /// Returns [`BindError`] if the socket or the certificates cannot be used.
    pub fn bind(config: BindConfig, env: &Env) -> Result<Self, BindError> {
        let BindConfig { socket, material, provider, keys, settings } = config;
        let inputs = ConfigInputs { provider, keys, settings };
        let quic = inputs.build(&material, env)?;

        let scope = env.child();
        let runtime: Arc<dyn Runtime> = Arc::new(EnvRuntime(scope.child()));
        let counters = Arc::new(NetCounters::default());
        let allowances = Arc::new(Allowances::default());
        let inner = open(socket, &*runtime)?;
        let socket = Arc::new(DuplicatingSocket {
            inner,
            allowances: allowances.clone(),
            counters: counters.clone(),
            runtime: runtime.clone(),
        });
        let endpoint = quinn::Endpoint::new_with_abstract_socket(quic.endpoint.clone(), None, socket, runtime)
            .map_err(|source| BindError::Socket { address: "given socket".to_owned(), source })?;

        let keepalive_monitor = Arc::new(Keepalive::default());
        let keep_alive = inputs.settings.keep_alive;
        let idle_timeout = inputs.settings.idle_timeout;
        let task = keepalive_monitor.clone().run(
            keepalive::scan_interval(keep_alive, idle_timeout),
            idle_timeout,
            scope.clone(),
        );
        scope.spawn("net/keepalive", task);

        let trust = Trust::new(material, inputs.provider.clone(), &scope);
        scope.job("certificate_expiry", trust.clone().enforce_expiry());
        let authenticator = Authenticator { trust, counters: counters.clone(), allowances, releases: Arc::default() };

        let offers = Arc::new(Offers::new(env));
        let (outgoing, to_serve) = mpsc::channel(limits::HANDSHAKES_MAX);
        let sources = ConnectionSources {
            endpoint: endpoint.clone(),
            outgoing: to_serve,
            offers: offers.clone(),
            authenticator: authenticator.clone(),
        };

        Ok(Self(Arc::new(EndpointShared {
            quic: endpoint,
            config: Mutex::new(quic),
            authenticator,
            revocation_reported: Notify::new(),
            sources: Mutex::new(Some(sources)),
            outgoing,
            offers,
            inputs,
            counters,
            keepalive: keepalive_monitor,
            serving: scope.child(),
            env: scope,
        })))
    }

    /// Keeps the endpoint from sending packets twice on lossy paths.
    pub fn disable_packet_duplication(&self) {
        self.0.authenticator.allowances.disable();
    }

    /// Starts accepting connections and passing their requests to `handler`. Only the first call has an effect.
    pub fn serve(&self, handler: impl Handler) {
        let Some(sources) = self.0.sources.lock().take() else { return };
        self.0.quic.set_server_config(Some(self.config().server));

        let context = ServeContext {
            counters: self.0.counters.clone(),
            write_timeout: self.0.inputs.settings.idle_timeout,
            env: self.0.serving.clone(),
            bulk_budget: Arc::default(),
        };
        self.0.serving.spawn("net/accept", accept::accept(sources, handler, context));
    }

    /// Connects to a node. `lanes` is capped at [`crate::limits::LANES_MAX`]; 0 chooses the number of lanes
    /// according to the path's latency. Cancel-safe.
    ///
    /// # Errors
    /// Returns `NotSent` if the node does not respond, and `Refused` if either side rejects the other.
    pub async fn connect(&self, address: SocketAddr, expect: &Expect, lanes: usize) -> Result<Connection, NetError> {
        let established = self.handshake(self.config().client, address, expect).await?;
        self.complete(established, lanes).await
    }

    /// Performs the first step of `connect`, but proposes a duplex connection. If the remote node agrees, it can send its
    /// own requests over the same connection, and this endpoint serves them. [`Self::complete`] is the second step.
    pub(super) async fn handshake_duplex(
        &self,
        address: SocketAddr,
        expect: &Expect,
    ) -> Result<Arc<Established>, NetError> {
        // An endpoint that is shutting down accepts no requests, but may still need to send some.
        let config = if self.0.serving.is_stopping() { self.config().client } else { self.config().duplex };
        self.handshake(config, address, expect).await
    }

    /// Checks the release of the peer of an outgoing connection, and starts using the connection.
    pub(super) async fn complete(&self, established: Arc<Established>, lanes: usize) -> Result<Connection, NetError> {
        let label = established.peer.label();
        match self.0.authenticator.check_release(&established).await {
            Ok(()) => self.0.counters.handshakes_ok.increment(),
            Err(ReleaseError::TooOld { node, .. }) => {
                return Err(NetError::refused(label, too_old_message(&node), ConnectFailureCause::OldRelease));
            }
            // A link learns of the revocation from the closed connection.
            Err(ReleaseError::NoReply) if established.peer.has_reported_revocation() => {
                return Ok(self.open_requester(established, None, lanes));
            }
            Err(ReleaseError::NoReply) => {
                return Err(match established.quic.close_reason() {
                    Some(error) => connection_lost(label, &error).before_sending(),
                    None => NetError::not_sent(label, "the node did not reply to the check of its release"),
                });
            }
        }

        let Some(duplex) = Duplex::upgrade(&established, &self.0.serving.child()) else {
            return Ok(self.open_requester(established, None, lanes));
        };
        self.0.outgoing.send(duplex.clone()).await.map_err(|_| NetError::Closed)?;
        Ok(self.open_requester(duplex.established, Some(duplex.serving), lanes))
    }

    async fn handshake(
        &self,
        client: quinn::ClientConfig,
        address: SocketAddr,
        expect: &Expect,
    ) -> Result<Arc<Established>, NetError> {
        let label =
            expect.node().map_or_else(|| format!("node at {address}"), |name| format!("node {name} at {address}"));
        let started = tokio::time::Instant::now();
        let connecting = match self.0.quic.connect_with(client, address, &server_name(expect.node())) {
            Ok(connecting) => connecting,
            Err(quinn::ConnectError::EndpointStopping) => return Err(NetError::Closed),
            Err(quinn::ConnectError::InvalidRemoteAddress(_)) if address.is_ipv6() => {
                return Err(NetError::not_sent(&label, format!("{address} {NEEDS_IPV6}")));
            }
            Err(error) => return Err(NetError::not_sent(&label, error.to_string())),
        };

        let quic = connecting.await.map_err(|error| {
            self.0.counters.record_handshake_failure(handshake_failure(&error));
            connection_lost(&label, &error).before_sending()
        })?;
        self.0.authenticator.outgoing(quic, started).map_err(|Rejection { kind, message }| {
            self.0.counters.record_handshake_failure(kind);
            // For a client, a revoked node is like one that is down: the other nodes serve its requests.
            if kind == HandshakeFailure::Revoked && !matches!(self.trust().material().identity(), Identity::Node(_)) {
                return NetError::not_sent(&label, message);
            }
            NetError::refused(&label, message, ConnectFailureCause::Certificate)
        })
    }

    /// Creates the request-sending side of an established connection. For a duplex connection, `serving` is the task
    /// scope that serves the peer's requests. That scope is stopped when the last clone of the returned `Connection` is
    /// dropped.
    pub(super) fn open_requester(
        &self,
        established: Arc<Established>,
        serving: Option<Env>,
        lanes: usize,
    ) -> Connection {
        let connection = Connection::new(ConnectionParts {
            established,
            serving,
            lanes,
            counters: self.0.counters.clone(),
            write_timeout: limits::DRAIN_MAX,
            wakeup: self.0.keepalive.wakeup().clone(),
            env: self.0.env.clone(),
        });
        self.0.keepalive.add(connection.shared());
        connection
    }

    /// Returns the duplex connections that other nodes have offered to this endpoint.
    pub(super) fn offers(&self) -> &Offers {
        &self.0.offers
    }

    /// Uses the given certificates for new connections, and closes the connections whose peers are no longer trusted.
    /// If this process's certificate has changed, each `Link` switches to a new connection without interrupting
    /// requests.
    ///
    /// # Errors
    /// Fails if the certificates cannot be used, in which case the old ones remain in use.
    pub fn reload(&self, material: &TlsMaterial) -> Result<(), TlsError> {
        let fresh = self.0.inputs.build(material, &self.0.env)?;
        if self.0.sources.lock().is_none() {
            self.0.quic.set_server_config(Some(fresh.server.clone()));
        }
        *self.0.config.lock() = fresh;
        self.trust().set_material(material.clone());
        Ok(())
    }

    /// Returns the trusted CAs and the revocations, against which all connections are checked.
    pub fn trust(&self) -> &Arc<Trust> {
        &self.0.authenticator.trust
    }

    /// Returns the signal that a peer has reported this endpoint's certificate as revoked.
    pub fn revocation_reported(&self) -> &Notify {
        &self.0.revocation_reported
    }

    /// Waits until the endpoint's own certificate has been replaced by one whose fingerprint differs from
    /// `fingerprint`.
    pub(super) async fn certificate_replaced(&self, fingerprint: [u8; 32]) {
        self.trust().wait_until(|trust| trust.material().certificate().fingerprint != fingerprint).await;
    }

    /// Returns the certificate that the endpoint currently presents.
    pub fn certificate(&self) -> Certificate {
        self.trust().material().certificate().clone()
    }

    /// Returns the current certificate chain up to the CA, with validity periods.
    pub fn chain(&self) -> Arc<[ChainLink]> {
        self.trust().material().chain_links().clone()
    }

    /// Returns the crypto provider.
    pub fn provider(&self) -> &Arc<CryptoProvider> {
        &self.0.inputs.provider
    }

    /// Switches to another socket. Existing connections migrate to it.
    ///
    /// # Errors
    /// Fails if the socket cannot be used, in which case the old one remains in use.
    pub fn rebind(&self, socket: UdpSocket) -> io::Result<()> {
        let runtime = Arc::new(EnvRuntime(self.0.env.clone()));
        self.0.quic.rebind_abstract(Arc::new(DuplicatingSocket {
            inner: runtime.wrap_udp_socket(socket)?,
            allowances: self.0.authenticator.allowances.clone(),
            counters: self.0.counters.clone(),
            runtime,
        }))
    }

    /// Returns the local address of the socket.
    ///
    /// # Errors
    /// Fails if the operating system cannot report the address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.quic.local_addr()
    }

    /// Returns the endpoint's counters.
    pub fn counters(&self) -> &Arc<NetCounters> {
        &self.0.counters
    }

    /// Returns the number of open connections, both incoming and outgoing.
    pub fn open_connections(&self) -> usize {
        self.0.quic.open_connections()
    }

    /// Shuts down gracefully and returns the number of tasks that had to be aborted.
    ///
    /// Stops accepting connections and requests, waits up to `grace` for requests in flight, closes all connections,
    /// and then waits briefly for the peers to be notified.
    pub async fn close(&self, grace: Duration) -> usize {
        self.0.quic.set_server_config(None);
        let aborted = self.0.serving.shutdown(grace).await;
        self.0.quic.close(CloseCode::Done.code(), b"shutting down");
        let idle = tokio::time::timeout(LINGER, self.0.quic.wait_idle()).await;
        if idle.is_err() {
            tracing::debug!(target: LOG_TARGET, "some peers did not acknowledge the connection close");
        }
        aborted
    }

    fn config(&self) -> QuicConfig {
        self.0.config.lock().clone()
    }
}

impl ConfigInputs {
    fn build(&self, material: &TlsMaterial, env: &Env) -> Result<QuicConfig, TlsError> {
        QuicSource::new(material, &self.provider, &self.keys, &self.settings, env).build()
    }
}

fn open(socket: Socket, runtime: &dyn Runtime) -> Result<Arc<dyn AsyncUdpSocket>, BindError> {
    let (socket, address) = match socket {
        Socket::Abstract(socket) => return Ok(socket),
        Socket::Bound(socket) => (socket, "given socket".to_owned()),
        Socket::Address(address) => {
            let bound = bind(address).map_err(|source| match source.kind() {
                io::ErrorKind::AddrInUse => BindError::InUse(address),
                _ => BindError::Socket { address: address.to_string(), source },
            })?;
            (bound, address.to_string())
        }
    };

    runtime.wrap_udp_socket(socket).map_err(|source| BindError::Socket { address, source })
}

/// Binds a UDP socket with buffers large enough for a burst. With the system default of about 200 KiB, packets are
/// dropped whenever a busy process is descheduled for a millisecond. A socket bound to `[::]` also accepts IPv4.
fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::DGRAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }

    // The kernel silently caps these sizes at its own limit. Smaller buffers only affect performance.
    socket.set_recv_buffer_size(limits::SOCKET_BUFFER)?;
    socket.set_send_buffer_size(limits::SOCKET_BUFFER)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}
