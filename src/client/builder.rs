//! Client settings and the initial connection.

use std::collections::BTreeSet;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_model::types::{ClusterName, Consistency, Namespace, NodeName, Site, Zone};
use dynamomini_placement::view::ClusterView;
use dynamomini_transport::link::LinkSettings;
use dynamomini_transport::{BindConfig, Endpoint, EndpointKeys, Socket, TlsFiles, TlsMaterial, TransportSettings, tls};
use futures_util::future::BoxFuture;
use rand::Rng;

use crate::call::Calls;
use crate::direct::ReadRoutes;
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
    /// This costs up to 512 KiB/s per connection. Defaults to `true`.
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

    /// Boxes the future so that it is compiled once in this crate instead of in every dependent crate.
    fn connect_boxed(self) -> BoxFuture<'static, Result<Client, ClientError>> {
        Box::pin(self.connect_inner())
    }

    async fn connect_inner(self) -> Result<Client, ClientError> {
        let Self {
            tls,
            tls_files,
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
            external,
        } = self;
        if seeds.is_empty() {
            return Err(ClientError::Config("no seed nodes configured; add at least one address".to_owned()));
        }

        let (endpoint, env, runtime) = match external {
            Some((endpoint, env)) => (endpoint, env, None),
            None => {
                let runtime = HomeRuntime::current()?;
                (bind(tls, transport, runtime.env())?, runtime.env().clone(), Some(runtime))
            }
        };
        if !duplicate_packets {
            endpoint.disable_packet_duplication();
        }

        let scope = env.child();
        let client_id = env.rng("client-session").next_u64();
        let site = location.site.clone();
        let routes = Arc::new(Routes::new(endpoint, seeds, location, links, &scope));

        let inner = Inner {
            calls: Calls::new(routes.clone(), HedgePolicy::new(hedging), scope.clone(), runtime),
            read_routes: ReadRoutes::new(direct_reads),
            update_queues: UpdateQueues::default(),
            modify_queues: ModifyQueues::default(),
            env,
            scope: scope.clone(),
            client_id,
            sequence: AtomicU64::new(1),
            trace_counter: AtomicU64::new(0),
            timeout,
            r,
            w,
            pinned,
            cluster,
        };

        let client = Client {
            inner: Arc::new(inner),
            namespace,
            has_sloppy_reads: false,
            waits_for_owners: false,
            timeout: None,
        };
        client.refresh().await?;
        scope.spawn("client/watch", members::poll_view(routes.clone(), scope.clone()));
        if let Some(files) = tls_files {
            let env = scope.clone();
            scope.spawn("client/renewal", async move {
                env.until_stopped(files.reload_forever(routes.endpoint(), &env)).await;
            });
        }

        if let Some(name) = &client.inner.pinned
            && client.view().members().values().all(|member| member.name != *name)
        {
            let view = client.view();
            let mut member_names: Vec<&str> = view.members().values().map(|member| member.name.as_str()).collect();
            member_names.sort_unstable();
            let message = format!("unknown node {name}; the cluster's members are {}", member_names.join(", "));
            return Err(ClientError::Config(message));
        }
        if let Some(site) = site {
            check_site(&client.view(), &site)?;
        }
        Ok(client)
    }
}

/// Rejects a site that has no members, because its name is probably mistyped.
fn check_site(view: &ClusterView, site: &Site) -> Result<(), ClientError> {
    let sites: BTreeSet<Site> = view.members().values().map(|member| member.zone.site()).collect();
    if sites.contains(site) {
        return Ok(());
    }
    let names: Vec<&str> = sites.iter().map(Site::as_str).collect();
    Err(ClientError::Config(format!("unknown site {site}; the cluster's sites are {}", names.join(", "))))
}

/// Binds the client's QUIC endpoint to an ephemeral port, dual-stack if possible.
fn bind(material: TlsMaterial, settings: TransportSettings, env: &Env) -> Result<Endpoint, ClientError> {
    let bind = |address| {
        let config = BindConfig {
            socket: Socket::Address(address),
            material: material.clone(),
            provider: tls::ring_provider(),
            keys: EndpointKeys::generate(env),
            settings: settings.clone(),
        };
        Endpoint::bind(config, env)
    };

    // Fall back to IPv4 on hosts without IPv6.
    let endpoint = bind(SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0))).or_else(|_| bind(([0, 0, 0, 0], 0).into()));
    endpoint.map_err(|error| ClientError::Config(error.to_string()))
}
