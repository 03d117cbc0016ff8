//! Client settings and the initial connection.

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_model::types::{ClusterName, Consistency, Namespace, NodeName, Site, Zone};
use dynamomini_transport::link::LinkSettings;
use dynamomini_transport::{BindConfig, Endpoint, EndpointKeys, Socket, TlsFiles, TlsMaterial, TransportSettings, tls};
use futures_util::future::BoxFuture;
use rand::Rng;

use crate::call::Calls;
use crate::direct::ReadRoutes;
use crate::discovery::{Discovery, Expected};
use crate::hedge::HedgePolicy;
use crate::modify::ModifyQueues;
use crate::renewal::CertificateFiles;
use crate::route::Routes;
use crate::runtime::HomeRuntime;
use crate::table::Location;
use crate::typed::UpdateQueues;
use crate::{Client, ClientError, Hedging, Inner, members};

/// The largest UDP payload in a jumbo frame. A node accepts no more than its `net.mtu_max`, so that setting decides.
const MTU_UPPER_BOUND: u16 = 8_952;

/// The default operation timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// A builder that configures and connects a client.
#[derive(Debug)]
pub struct ClientBuilder {
    tls: TlsMaterial,
    /// The files from which `tls` was loaded, if they are to be reloaded.
    tls_files: Option<CertificateFiles>,
    seeds: Vec<String>,
    namespace: Namespace,
    timeout: Duration,
    r: Option<Consistency>,
    w: Option<Consistency>,
    pinned: Option<NodeName>,
    cluster: Option<ClusterName>,
    location: Location,
    direct_reads: bool,
    duplicate_packets: bool,
    hedging: Option<Hedging>,
    links: LinkSettings,
    transport: TransportSettings,
    socket: Option<UdpSocket>,
    external: Option<(Endpoint, Env)>,
}

impl ClientBuilder {
    pub(crate) fn new(tls: TlsMaterial) -> Self {
        Self {
            tls,
            tls_files: None,
            seeds: Vec::new(),
            namespace: Namespace::default(),
            timeout: DEFAULT_TIMEOUT,
            r: None,
            w: None,
            pinned: None,
            cluster: None,
            location: Location::default(),
            direct_reads: true,
            duplicate_packets: true,
            hedging: Some(Hedging::default()),
            links: LinkSettings::default(),
            transport: TransportSettings { mtu_upper_bound: MTU_UPPER_BOUND, ..TransportSettings::default() },
            socket: None,
            external: None,
        }
    }

    /// Like [`Client::builder`], but loads the certificates from files. The client checks the files twice a minute, and
    /// reloads them if they have changed. If the new files are unusable, it logs an error and keeps the old certificates.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn from_files(files: &TlsFiles) -> Result<Self, ClientError> {
        let (files, tls) = CertificateFiles::load(files)?;
        Ok(Self { tls_files: Some(files), ..Self::new(tls) })
    }

    /// Adds a seed node as `host:port`. One reachable seed is enough to discover the rest of the cluster. The client
    /// returns to its seeds whenever the members stop responding, in case their addresses have changed.
    #[must_use]
    pub fn node(mut self, address: impl Into<String>) -> Self {
        self.seeds.push(address.into());
        self
    }

    /// Sets the namespace of all operations.
    #[must_use]
    pub fn namespace(mut self, namespace: Namespace) -> Self {
        self.namespace = namespace;
        self
    }

    /// Sets the default timeout of an operation, including retries. Defaults to 5 seconds.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the default number of replicas that must respond to a read. Defaults to the namespace's R.
    #[must_use]
    pub fn r(mut self, r: Consistency) -> Self {
        self.r = Some(r);
        self
    }

    /// Sets the default number of replicas that must store a write before it is acknowledged. Defaults to the
    /// namespace's W.
    #[must_use]
    pub fn w(mut self, w: Consistency) -> Self {
        self.w = Some(w);
        self
    }

    /// Sends all operations to this node, even for keys that the node does not own.
    #[must_use]
    pub fn pin(mut self, node: NodeName) -> Self {
        self.pinned = Some(node);
        self
    }

    /// Requires the cluster to have this name, even if the certificates would allow connecting to another cluster.
    #[must_use]
    pub fn cluster(mut self, cluster: ClusterName) -> Self {
        self.cluster = Some(cluster);
        self
    }

    /// Sets the client's zone. Nodes in the same zone are preferred.
    #[must_use]
    pub fn zone(mut self, zone: Zone) -> Self {
        self.location.zone = Some(zone);
        self
    }

    /// Sets the client's site. Only nodes in that site then coordinate the client's reads and writes, so that
    /// [`Consistency::LOCAL_QUORUM`] always refers to the same site. By default, the client uses the nearest nodes.
    #[must_use]
    pub fn site(mut self, site: Site) -> Self {
        self.location.site = Some(site);
        self
    }

    /// Sets whether a client that is far from all nodes may read from the owners of a key directly. This saves a round
    /// trip, but sends R + 1 requests instead of one. Defaults to `true`.
    #[must_use]
    pub fn direct_reads(mut self, direct_reads: bool) -> Self {
        self.direct_reads = direct_reads;
        self
    }

    /// Sets whether packets are sent twice on links with random loss, so that requests rarely wait for a retransmission.
    /// This costs up to 2 MiB/s per connection. Defaults to `true`.
    #[must_use]
    pub fn duplicate_packets(mut self, duplicate_packets: bool) -> Self {
        self.duplicate_packets = duplicate_packets;
        self
    }

    /// Sets when a slow request is also sent to a second node. `None` disables hedging, so requests to an unresponsive
    /// node wait until its connection is declared lost.
    #[must_use]
    pub fn hedging(mut self, hedging: Option<Hedging>) -> Self {
        self.hedging = hedging;
        self
    }

    /// Sets the options for links to nodes, such as the number of lanes.
    #[must_use]
    pub fn links(mut self, links: LinkSettings) -> Self {
        self.links = links;
        self
    }

    /// Sets the QUIC transport options.
    #[must_use]
    pub fn transport(mut self, transport: TransportSettings) -> Self {
        self.transport = transport;
        self
    }

    /// Uses this socket instead of binding one. The test kit recognizes the client by its address.
    #[doc(hidden)]
    #[must_use]
    pub fn socket(mut self, socket: UdpSocket) -> Self {
        self.socket = Some(socket);
        self
    }

    /// Uses an existing endpoint and task environment, for example in a simulation.
    #[must_use]
    pub fn on(mut self, endpoint: Endpoint, env: Env) -> Self {
        self.external = Some((endpoint, env));
        self
    }

    /// Connects to the first seed that responds and fetches the cluster view from it. The client's tasks run on the
    /// caller's tokio runtime, which must therefore outlive the client.
    ///
    /// # Errors
    /// Fails if the settings are invalid, no node responds in time, or the nodes reject this client.
    pub async fn connect(self) -> Result<Client, ClientError> {
        self.connect_boxed().await
    }

    /// Like [`Self::connect`], but returns at once and connects in the background, so that a service can start while the
    /// cluster is down.
    ///
    /// Until a node has responded, each operation waits for at most its timeout, and then fails with
    /// [`ClientError::Unreachable`], which is retryable. It has then sent nothing. If the nodes reject this client, or the
    /// settings do not fit the cluster, operations fail without waiting, with the error that `connect` would return. The
    /// client keeps trying in either case. [`Client::refresh`] can serve as a readiness check.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use dynamomini::client::ClientBuilder;
    ///
    /// let client = ClientBuilder::from_config("web/client.toml")?.connect_lazy()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if the settings are invalid or lack the [cluster's name](Self::cluster), or if the caller does not run on a
    /// tokio runtime.
    pub fn connect_lazy(mut self) -> Result<Client, ClientError> {
        let discovery = Discovery::new(self.expected(), &self.seeds)?;
        let tls_files = self.tls_files.take();
        let client = self.build(Some(Arc::new(discovery)))?;
        start_background_tasks(&client, tls_files);
        Ok(client)
    }

    /// Boxes the future so that it is compiled once in this crate instead of in every dependent crate.
    fn connect_boxed(mut self) -> BoxFuture<'static, Result<Client, ClientError>> {
        Box::pin(async move {
            let expected = self.expected();
            let tls_files = self.tls_files.take();
            let client = self.build(None)?;
            let view = client.refresh().await?;
            expected.check(&view)?;
            start_background_tasks(&client, tls_files);
            Ok(client)
        })
    }

    fn expected(&self) -> Expected {
        Expected { cluster: self.cluster.clone(), pinned: self.pinned.clone(), site: self.location.site.clone() }
    }

    /// Creates a client that has contacted no node yet.
    fn build(self, discovery: Option<Arc<Discovery>>) -> Result<Client, ClientError> {
        let Self {
            tls,
            tls_files: _,
            seeds,
            namespace,
            timeout,
            r,
            w,
            pinned,
            cluster,
            location,
            direct_reads,
            duplicate_packets,
            hedging,
            links,
            transport,
            socket,
            external,
        } = self;
        if seeds.is_empty() {
            return Err(ClientError::Config("no seed nodes configured; add at least one address".to_owned()));
        }

        let (endpoint, env, runtime) = match external {
            Some((endpoint, env)) => (endpoint, env, None),
            None => {
                let runtime = HomeRuntime::current()?;
                (bind(socket, tls, transport, runtime.env())?, runtime.env().clone(), Some(runtime))
            }
        };
        if !duplicate_packets {
            endpoint.disable_packet_duplication();
        }

        let scope = env.child();
        let client_id = env.rng("client-session").next_u64();
        let routes = Arc::new(Routes::new(endpoint, seeds, location, links, &scope));

        let inner = Inner {
            calls: Calls::new(routes, HedgePolicy::new(hedging), scope.clone(), runtime, discovery),
            read_routes: ReadRoutes::new(direct_reads),
            update_queues: UpdateQueues::default(),
            modify_queues: ModifyQueues::default(),
            watches: Arc::default(),
            env,
            leases: scope.child(),
            scope,
            client_id,
            sequence: AtomicU64::new(1),
            trace_counter: AtomicU64::new(0),
            timeout,
            r,
            w,
            pinned,
            cluster,
        };

        Ok(Client {
            inner: Arc::new(inner),
            namespace,
            has_sloppy_reads: false,
            waits_for_owners: false,
            timeout: None,
        })
    }
}

/// Starts the tasks that keep the cluster view and the certificates up to date.
fn start_background_tasks(client: &Client, tls_files: Option<CertificateFiles>) {
    let Calls { routes, discovery, scope, .. } = &client.inner.calls;
    scope.spawn("client/watch", members::poll_view(routes.clone(), discovery.clone(), scope.clone()));
    if let Some(files) = tls_files {
        let routes = routes.clone();
        let env = scope.clone();
        scope.spawn("client/renewal", async move {
            env.until_stopped(files.reload_forever(routes.endpoint(), &env)).await;
        });
    }
}

/// Binds the client's QUIC endpoint to `socket`, or else to an ephemeral port, dual-stack if possible.
fn bind(
    socket: Option<UdpSocket>,
    material: TlsMaterial,
    settings: TransportSettings,
    env: &Env,
) -> Result<Endpoint, ClientError> {
    let bind = |socket| {
        let config = BindConfig {
            socket,
            material: material.clone(),
            provider: tls::ring_provider(),
            keys: EndpointKeys::generate(env),
            settings: settings.clone(),
        };
        Endpoint::bind(config, env)
    };

    let endpoint = match socket {
        Some(socket) => bind(Socket::Bound(socket)),
        // Fall back to IPv4 on hosts without IPv6.
        None => bind(Socket::Address(SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0))))
            .or_else(|_| bind(Socket::Address(([0, 0, 0, 0], 0).into()))),
    };
    endpoint.map_err(|error| ClientError::Config(error.to_string()))
}
