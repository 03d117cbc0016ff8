//! An in-process cluster with real QUIC and any storage engine. Tests can stop and restart its nodes.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use dynamomini::client::{Client, ClientBuilder};
use dynamomini::types::{ClusterName, Namespace, NamespacePolicy, NodeName, Partitions, TraceId, Zone};
use dynamomini_common::env::Env;
use dynamomini_common::limits;
use dynamomini_membership::swim;
use dynamomini_model::rate_limits::RateLimits;
use dynamomini_node::{AdmissionLimits, Node, OwnershipParts, Parts, ProcessHost, Timeouts};
use dynamomini_placement::layout::Layout;
use dynamomini_storage::{Durability, Engine, RedisConfig, StoreConfig, StoreIdentity};
use dynamomini_transport::{
    BindConfig, Endpoint, EndpointKeys, Expect, Link, LinkSettings, PemFile, Socket, TlsMaterial, TransportSettings,
    tls,
};
use dynamomini_wire::rpc::{ClusterInfo, MemberInfo, Reply, Request, Traced};
use dynamomini_wire::sync::RepairRequest;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};

use crate::certs::{Authority, IssuedCert};
use crate::gossip;
use crate::processes::eventually;
use crate::redis::Server;

/// The maximum time to wait for a shutdown or a response.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The parameters of a cluster.
pub(crate) struct Setup {
    pub(crate) nodes: usize,
    pub(crate) partitions: u32,
    pub(crate) namespaces: Vec<(&'static str, NamespacePolicy)>,
    pub(crate) storage: Storage,
    /// Overrides the gossip address that every node advertises.
    pub(crate) gossip: Option<&'static str>,
    /// The grace period after which tombstones are removed.
    pub(crate) reap_after: Option<Duration>,
    /// The absence after which garbage collection continues without a member.
    pub(crate) out_of_date_after: Option<Duration>,
    /// The timeout of a request to one replica.
    pub(crate) replica_timeout: Duration,
}

/// The storage engine of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Storage {
    /// Data is lost when the node stops.
    Memory,
    Embedded,
    /// Each node has its own redis-server, which outlives the node.
    Redis,
}

impl Default for Setup {
    fn default() -> Self {
        let namespaces = vec![("default", NamespacePolicy::default())];
        let (storage, replica_timeout) = (Storage::Memory, Timeouts::default().replica);
        Self {
            nodes: 3,
            partitions: 64,
            namespaces,
            storage,
            gossip: None,
            reap_after: None,
            out_of_date_after: None,
            replica_timeout,
        }
    }
}

/// A running cluster. Dropping it kills its nodes.
pub(crate) struct Cluster {
    pub(crate) authority: Authority,
    info: ClusterInfo,
    members: Vec<Member>,
    // Declared before `dir`, so that the servers stop before their directories are removed.
    servers: BTreeMap<usize, Server>,
    dir: tempfile::TempDir,
    storage: Storage,
    gossip: Option<&'static str>,
    reap_after: Option<Duration>,
    out_of_date_after: Option<Duration>,
    replica_timeout: Duration,
}

struct Member {
    name: NodeName,
    /// Reserves the port while the node is down.
    socket: UdpSocket,
    keys: EndpointKeys,
    running: Option<(Node, Env)>,
    /// The flag of the socket that the node was last started with.
    closed: Arc<AtomicBool>,
}

impl Member {
    fn new(number: usize, env: &Env) -> Self {
        Self {
            name: NodeName::new(format!("n{number}")).unwrap(),
            socket: UdpSocket::bind("127.0.0.1:0").unwrap(),
            keys: EndpointKeys::generate(env),
            running: None,
            closed: Arc::default(),
        }
    }

    fn info(&self) -> MemberInfo {
        let quic = self.socket.local_addr().unwrap().to_string();
        MemberInfo { name: self.name.clone(), quic, zone: Zone::new("z").unwrap(), weight: 100 }
    }
}

/// A socket that neither sends nor receives once its node has stopped. The node's endpoint lives on until its
/// connections have drained, and the test keeps the port open. The old endpoint would otherwise receive packets meant for
/// the restarted node, and reply with resets.
#[derive(Debug)]
struct ClosableSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    closed: Arc<AtomicBool>,
}

impl AsyncUdpSocket for ClosableSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.closed.load(Ordering::Relaxed) { Ok(()) } else { self.inner.try_send(transmit) }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if self.closed.load(Ordering::Relaxed) { Poll::Pending } else { self.inner.poll_recv(cx, buffers, meta) }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (_, env) in self.members.iter().filter_map(|member| member.running.as_ref()) {
            env.stop();
        }
    }
}

impl Cluster {
    /// Starts all nodes and waits until they are connected to each other.
    pub(crate) async fn start(setup: Setup) -> Self {
        let env = Env::real();
        let members: Vec<Member> = (1..=setup.nodes).map(|number| Member::new(number, &env)).collect();
        let info = ClusterInfo {
            cluster: ClusterName::new("test").unwrap(),
            partitions: Partitions::new(setup.partitions).unwrap(),
            members: members.iter().map(Member::info).collect(),
            namespaces: setup.namespaces.into_iter().map(|(name, policy)| (namespace(name), policy)).collect(),
            node: NodeName::new("n1").unwrap(),
            layout: Layout::default(),
        }
        .with_initial_layout();
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new("the authority");
        let mut cluster = Self {
            authority,
            info,
            members,
            servers: BTreeMap::new(),
            dir,
            storage: setup.storage,
            gossip: setup.gossip,
            reap_after: setup.reap_after,
            out_of_date_after: setup.out_of_date_after,
            replica_timeout: setup.replica_timeout,
        };
        for index in 0..cluster.members.len() {
            cluster.start_node(index).await;
        }
        cluster.wait_until_connected().await;
        cluster
    }

    /// Starts a node that is down.
    pub(crate) async fn start_node(&mut self, index: usize) {
        let env = Env::real();
        let name = self.members[index].name.clone();
        let identity =
            StoreIdentity { cluster: self.info.cluster.clone(), node: name.clone(), buckets: self.info.partitions };
        let config = self.store_config(index);
        // A stopped node may hold its file locks for a moment.
        let mut opened = None;
        eventually("the storage engine opens", async || {
            opened = Engine::open(&config, &identity, &env).await.ok();
            opened.is_some()
        })
        .await;
        let (engine, _) = opened.unwrap();
        let member = &mut self.members[index];
        let issued = self.authority.issue(&[&format!("dynamomini://node/{name}")]);
        member.closed = Arc::default();
        let inner = TokioRuntime.wrap_udp_socket(member.socket.try_clone().unwrap()).unwrap();
        let bind = BindConfig {
            socket: Socket::Abstract(Arc::new(ClosableSocket { inner, closed: member.closed.clone() })),
            material: material(&issued, &self.authority.root),
            provider: tls::ring_provider(),
            keys: member.keys.clone(),
            settings: TransportSettings::default(),
        };
        let gossip_material = material(&issued, &self.authority.root);
        // Use the longer gossip timeouts of the WAN preset, so that a slow node on a busy machine is not declared dead.
        let mut gossip = gossip::on_loopback(swim::Config::wan(), &member.info(), gossip_material);
        if let Some(address) = self.gossip {
            gossip.gossip = address.to_owned();
        }
        let parts = Parts {
            cluster: ClusterInfo { node: name, ..self.info.clone() }.with_initial_layout(),
            engine,
            endpoint: Endpoint::bind(bind, &env).unwrap(),
            links: link_settings(),
            timeouts: Timeouts {
                reap_after: self.reap_after,
                out_of_date_after: self.out_of_date_after,
                replica: self.replica_timeout,
                ..Timeouts::default()
            },
            admission_limits: AdmissionLimits::CLIENTS,
            rate_limits: RateLimits::default(),
            hints_max: limits::HINTS_PER_TARGET_MAX,
            write_loops: 2,
            clock_drift: Duration::from_secs(60),
            ownership: OwnershipParts::default(),
            gossip,
            process: ProcessHost::default(),
            trees: None,
        };
        member.running = Some((Node::start(parts, &env).await.unwrap(), env));
    }

    fn store_config(&mut self, index: usize) -> StoreConfig {
        let path = self.data_dir(index);
        match self.storage {
            Storage::Memory => StoreConfig::Memory,
            Storage::Embedded => StoreConfig::Embedded {
                path,
                durability: Durability::EveryBatch,
                cache_bytes: 4 << 20,
                memory_probe: None,
            },
            Storage::Redis => {
                let server = self.servers.entry(index).or_insert_with(|| Server::start(path.join("redis")));
                let config = RedisConfig::new(format!("unix://{}", server.socket().display()), path.join("memo"));
                StoreConfig::Redis(RedisConfig { durability: Durability::Off, ..config })
            }
        }
    }

    /// Returns a node's redis-server.
    pub(crate) fn redis(&mut self, index: usize) -> &mut Server {
        self.servers.get_mut(&index).unwrap()
    }

    /// Returns a node's data directory.
    pub(crate) fn data_dir(&self, index: usize) -> PathBuf {
        self.dir.path().join(self.members[index].name.as_str())
    }

    /// Restarts a node at a new address and updates the membership of all other nodes.
    pub(crate) async fn relocate(&mut self, index: usize) {
        self.stop(index).await;
        self.members[index].socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        self.info.members[index] = self.members[index].info();
        self.update_membership();
        self.start_node(index).await;
    }

    /// Gives the current membership to all running nodes.
    fn update_membership(&self) {
        let info = self.info.clone().with_initial_layout();
        for member in &self.members {
            if let Some((node, _)) = &member.running {
                node.update(ClusterInfo { node: member.name.clone(), ..info.clone() }).unwrap();
            }
        }
    }

    /// Shuts a node down gracefully.
    pub(crate) async fn stop(&mut self, index: usize) {
        let (node, env) = self.members[index].running.take().unwrap();
        node.shutdown().await.unwrap();
        env.shutdown(TIMEOUT).await;
        self.members[index].closed.store(true, Ordering::Relaxed);
    }

    /// Waits until all running nodes are connected to each other.
    pub(crate) async fn wait_until_connected(&self) {
        let client = self.client().await;
        let running = self.members.iter().filter(|member| member.running.is_some());
        let names: Vec<NodeName> = running.map(|member| member.name.clone()).collect();
        for name in &names {
            eventually("all peers are up", async || {
                let Ok(status) = client.status(name).await else { return false };
                status.peers.iter().filter(|peer| names.contains(&peer.name)).all(|peer| peer.state == "up")
                    && !status.is_startup_check_pending()
            })
            .await;
        }
        client.close().await;
    }

    /// Starts a repair on every node, and waits until each has compared all of its partitions with their other owners.
    pub(crate) async fn run_anti_entropy(&self, client: &Client) {
        for member in &self.members {
            let mut since_ms = None;
            eventually("the node has compared all of its partitions", async || {
                let request = RepairRequest { partition: None, since_ms };
                let Ok(progress) = client.repair(&member.name, request).await else { return false };
                since_ms = Some(progress.since_ms);
                !progress.trees.is_empty()
                    && progress.sync.known == progress.sync.partitions
                    && progress.trees.iter().all(|tree| tree.done == tree.peers)
            })
            .await;
        }
    }

    pub(crate) fn name(&self, index: usize) -> NodeName {
        self.members[index].name.clone()
    }

    pub(crate) fn address(&self, index: usize) -> String {
        self.info.members[index].quic.clone()
    }

    /// Returns a builder for a client that knows all nodes and has these URIs in its certificate.
    pub(crate) fn builder(&self, uris: &[&str]) -> ClientBuilder {
        let builder = Client::builder(material(&self.authority.issue(uris), &self.authority.root))
            .links(link_settings())
            // The timeout is generous for busy machines. Tests of deadlines set their own.
            .timeout(Duration::from_secs(30));
        (0..self.members.len()).fold(builder, |builder, index| builder.node(self.address(index)))
    }

    /// Returns a running node and its task scope.
    pub(crate) fn node(&self, index: usize) -> &(Node, Env) {
        self.members[index].running.as_ref().unwrap()
    }

    /// Connects a client with admin permissions.
    pub(crate) async fn client(&self) -> Client {
        self.builder(&[ADMIN]).connect().await.unwrap()
    }

    /// Connects a client that sends all requests to one node.
    pub(crate) async fn pinned(&self, index: usize) -> Client {
        self.builder(&[ADMIN]).pin(self.name(index)).connect().await.unwrap()
    }

    /// Opens a raw link to the first node.
    pub(crate) fn raw_link(&self) -> RawLink {
        let env = Env::real();
        let issued = self.authority.issue(&[ADMIN]);
        let bind = BindConfig {
            socket: Socket::Address("127.0.0.1:0".parse().unwrap()),
            material: material(&issued, &self.authority.root),
            provider: tls::ring_provider(),
            keys: EndpointKeys::generate(&env),
            settings: TransportSettings::default(),
        };
        let endpoint = Endpoint::bind(bind, &env).unwrap();
        RawLink(Link::new(&endpoint, Expect::Node(self.name(0)), vec![self.address(0)], link_settings(), &env))
    }
}

/// The certificate URI that grants admin permissions.
pub(crate) const ADMIN: &str = "dynamomini://admin/tests";

/// A link to one node that sends hand-built requests, bypassing the client library.
pub(crate) struct RawLink(Link);

impl RawLink {
    pub(crate) async fn request(&self, request: &Request) -> Reply {
        let traced = Traced { trace: TraceId::NONE, layout: None, request };
        let encode = |frame: &mut BytesMut| {
            postcard::to_io(&traced, frame.writer()).unwrap();
        };
        Reply::decode(&self.0.request(TIMEOUT, encode).await.unwrap()).unwrap()
    }
}

/// Builds the TLS material for an issued certificate.
pub(crate) fn material(issued: &IssuedCert, root: &str) -> TlsMaterial {
    let chain = PemFile { name: "chain", bytes: issued.chain.as_bytes() };
    let key = PemFile { name: "key", bytes: issued.key.as_bytes() };
    let roots = PemFile { name: "roots", bytes: root.as_bytes() };
    TlsMaterial::from_pem(chain, key, roots, &tls::ring_provider()).unwrap()
}

fn link_settings() -> LinkSettings {
    LinkSettings { backoff_max: Duration::from_millis(200), ..LinkSettings::default() }
}

fn namespace(name: &str) -> Namespace {
    Namespace::new(name).unwrap()
}

pub(crate) fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}
