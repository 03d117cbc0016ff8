//! A cluster of real nodes and clients on the simulated network, with memory storage or simulated disks, and the
//! operations that inject faults into it.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use dynamomini::client::{Client, ClientBuilder, Hedging};
use dynamomini::types::{ConflictPolicy, Consistency, Namespace, NamespacePolicy, NodeName, Partitions, Site, Zone};
use dynamomini_common::env::Env;
use dynamomini_common::limits;
use dynamomini_common::meter::Value;
use dynamomini_common::time_bounds::TimeBounds;
use dynamomini_membership::members::gossip::GossipParts;
use dynamomini_membership::swim::Config;
use dynamomini_model::rate_limits::RateLimits;
use dynamomini_node::{AdmissionLimits, Founding, Node, OwnershipParts, Parts, ProcessHost, RedisMapping, Timeouts};
use dynamomini_ownership::JoinRole;
use dynamomini_placement::layout::{Change, Layout};
use dynamomini_resp::{GapPolicy, PipelineOrder};
use dynamomini_storage::{
    Disk, Durability, Engine, Memory, MemoryProbe, MemorySnapshot, MemoryUsage, OpenError, StoreConfig, StoreError,
    StoreIdentity, awaited,
};
use dynamomini_transport::link::{Link, LinkSettings};
use dynamomini_transport::{
    BindConfig, Endpoint, EndpointKeys, Expect, PemFile, Socket, TlsMaterial, TransportSettings,
};
use dynamomini_wire::gossip::MemberState;
use dynamomini_wire::layout::{ChangeRequest, LayoutReply, LayoutReport, LayoutRequest, SafetyOverride};
use dynamomini_wire::rpc::{ClusterInfo, MemberInfo, Reply, Request, Traced};
use dynamomini_wire::status::{NodeStatus, STARTUP_CHECK_PENDING};
use rand::RngExt;
use tempfile::TempDir;

use crate::certs::{Authority, IssuedCert};
use crate::listeners::{self, Listeners};
use crate::network::{Conditions, Network};
use crate::provider::provider;
use crate::world::{SimWorld, Simulation};

/// The highest node number in tests that isolate nodes.
pub(crate) const NODES_MAX: usize = 9;
/// The most write loops that a simulated node has.
pub(crate) const SHARDS_MAX: usize = 4;
/// The time within which the founding members must have connected to each other, even on a bad network.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(60);

fn settings() -> TransportSettings {
    TransportSettings {
        keep_alive: Duration::from_millis(500),
        idle_timeout: Duration::from_secs(2),
        ..TransportSettings::default()
    }
}

/// The parameters of a cluster.
#[derive(Debug, Clone, Default)]
pub(crate) struct Setup {
    /// The number of founding members.
    pub(crate) nodes: usize,
    /// The grace period after which tombstones are removed. `None` keeps them forever.
    pub(crate) reap_after: Option<Duration>,
    /// The absence after which garbage collection continues without a member. `None` waits for every member.
    pub(crate) out_of_date_after: Option<Duration>,
    /// The sync policy of the simulated disks. `None` selects the memory engine.
    pub(crate) durability: Option<Durability>,
    /// Stores the data in a simulated Redis server on each disk, instead of in the embedded engine.
    pub(crate) uses_server: bool,
    /// The size of the value cache of nodes on simulated disks.
    pub(crate) cache_bytes: usize,
    /// Overrides the minimum length of their log files.
    pub(crate) log_file_bytes: Option<u64>,
    /// Overrides the admission limits of all nodes.
    pub(crate) admission_limits: Option<AdmissionLimits>,
    /// Overrides the admission limits of individual nodes.
    pub(crate) node_admission_limits: BTreeMap<usize, AdmissionLimits>,
    /// The rate limits of all nodes.
    pub(crate) rate_limits: RateLimits,
    /// Overrides the maximum number of individual hints per target node.
    pub(crate) hints_max: Option<u64>,
    /// Whether a node's memory engine, layout and votes survive a crash.
    pub(crate) survives_crash: bool,
    /// Disables sloppy quorums.
    pub(crate) strict: bool,
    /// Sets R = W = 1.
    pub(crate) quorum_of_one: bool,
    /// Selects last-write-wins conflict resolution.
    pub(crate) last_write_wins: bool,
    /// Overrides the replication factor of the default namespace. Setting it also adds a second namespace with three
    /// replicas.
    pub(crate) copies: Option<u8>,
    /// Divides the nodes into sites of this size, in the order of their numbers. The first is the default site.
    pub(crate) site_size: Option<usize>,
    /// Overrides the 64 partitions.
    pub(crate) partitions: Option<Partitions>,
    /// Overrides the short timeouts of connections.
    pub(crate) transport: Option<TransportSettings>,
    /// Overrides the short timeout of a request to one replica.
    pub(crate) replica_timeout: Option<Duration>,
    /// Overrides R and W.
    pub(crate) level: Option<Consistency>,
    /// Overrides the `lan` gossip preset.
    pub(crate) gossip: Option<Config>,
    /// Additional namespaces. The Redis listener routes keys with the prefix `NAME:` to the namespace `NAME`.
    pub(crate) namespaces: Vec<(Namespace, NamespacePolicy)>,
    /// The namespaces that the configuration declares atomic.
    pub(crate) atomic: BTreeSet<Namespace>,
    /// Gives nodes on simulated disks a memory limit, which [`Host::set_low_memory`] makes them reach.
    pub(crate) limits_memory: bool,
    /// Makes a start fail if the disk has read errors, as the first attempts of a real node do. Otherwise the node gives
    /// up the unreadable blocks at once.
    pub(crate) waits_for_unreadable_disk: bool,
    /// Makes the nodes delay writes to form larger batches.
    pub(crate) is_cpu_bound: bool,
    /// The Redis mapping with which a node would found a cluster.
    pub(crate) redis_mapping: RedisMapping,
    /// Gives the Redis listeners the default settings instead of [`listeners::settings`] and the choices below.
    pub(crate) has_default_listeners: bool,
    /// Makes pipelined writes take effect in order.
    pub(crate) orders_writes: bool,
    /// Makes the Redis listeners disconnect subscribers that may have missed a message.
    pub(crate) disconnects_at_gap: bool,
    /// Whether listeners close a connection instead of reporting that an atomic namespace is unavailable.
    pub(crate) disconnects_in_outage: bool,
    /// The master name under which the Redis listeners answer Sentinel clients.
    pub(crate) sentinel_name: Option<&'static str>,
    /// The contents of the users file of the Redis listeners.
    pub(crate) users_file: Option<&'static str>,
    /// The namespace of Redis database 1.
    pub(crate) second_database: Option<Namespace>,
    /// Makes joining nodes name no site.
    pub(crate) joins_without_site: bool,
    /// Makes joining nodes name the site `default`.
    pub(crate) joins_default_site: bool,
    /// Gives the founding members a token, which they lose with their data directory.
    pub(crate) needs_founding_token: bool,
    /// Gives the first site a name other than `default`.
    pub(crate) names_first_site: bool,
}

impl Setup {
    /// Returns the zone of a node, which includes its site.
    pub(crate) fn zone(&self, number: usize) -> Zone {
        let index = self.site_size.map_or(0, |size| (number - 1) / size + usize::from(self.names_first_site));
        let is_default = (self.joins_without_site || self.joins_default_site) && number > self.nodes;
        Zone::new("default").unwrap().in_site(&site(if is_default { 0 } else { index })).unwrap()
    }
}

/// Returns the name of a site. Sites are numbered from zero.
pub(crate) fn site(index: usize) -> Site {
    if index == 0 { Site::default() } else { format!("site{index}").parse().unwrap() }
}

/// The state that survives a crash if [`Setup::survives_crash`] is set.
struct SurvivingState {
    directory: TempDir,
    engine: Option<Engine>,
}

impl SurvivingState {
    fn empty() -> Self {
        Self { directory: TempDir::new().unwrap(), engine: None }
    }
}

/// The machine of a node with a simulated disk. It outlives the node's process.
pub(crate) struct Host {
    pub(crate) disk: Disk,
    /// The node's files outside the storage engine. They are real files, but their path does not affect the run.
    files: TempDir,
    skew_ms: i64,
    is_memory_low: Arc<AtomicBool>,
}

/// Returns a probe with a limit of 1,000 MiB, which measures 94% of that while `is_low` is set.
fn memory_probe(is_low: &Arc<AtomicBool>) -> MemoryProbe {
    let is_low = is_low.clone();
    MemoryProbe::new(move || {
        let used_mib = if is_low.load(Ordering::Relaxed) { 940 } else { 100 };
        Some(MemoryUsage { used: used_mib << 20, limit: 1_000 << 20 })
    })
}

impl Host {
    fn new(seed: [u8; 32], limits_memory: bool) -> Self {
        let (disk, is_memory_low) = (Disk::new(seed), Arc::new(AtomicBool::new(false)));
        if limits_memory {
            disk.set_memory_probe(memory_probe(&is_memory_low));
        }
        Self { disk, files: TempDir::new().unwrap(), skew_ms: 0, is_memory_low }
    }

    /// Makes the node measure a memory usage of 94% of its limit, or of 10%.
    pub(crate) fn set_low_memory(&self, is_low: bool) {
        self.is_memory_low.store(is_low, Ordering::Relaxed);
    }
}

/// A simulated cluster, with the state that is needed to restart its nodes.
pub(crate) struct Cluster {
    pub(crate) simulation: Simulation,
    pub(crate) network: Network,
    pub(crate) listeners: Listeners,
    pub(crate) authority: Authority,
    pub(crate) info: ClusterInfo,
    running: BTreeMap<usize, RunningNode>,
    incarnations: u32,
    setup: Setup,
    hosts: BTreeMap<usize, Host>,
    surviving: BTreeMap<usize, SurvivingState>,
    /// The nodes that have lost their data directory at some time.
    lost_directories: BTreeSet<usize>,
    /// The number of single-request connections made so far.
    one_off_connections: Cell<usize>,
}

/// One incarnation of a node.
struct RunningNode {
    world: Arc<SimWorld>,
    address: SocketAddr,
    engine: Engine,
    node: Node,
}

/// Returns the additional namespace that exists if [`Setup::copies`] is set.
pub(crate) fn second_namespace() -> Namespace {
    Namespace::new("second").unwrap()
}

pub(crate) fn node(number: usize) -> NodeName {
    NodeName::new(format!("n{number}")).unwrap()
}

pub(crate) fn address(number: usize) -> SocketAddr {
    format!("10.0.0.{number}:7600").parse().unwrap()
}

fn gossip_address(number: usize) -> SocketAddr {
    SocketAddr::new(address(number).ip(), 7601)
}

impl Cluster {
    /// Starts a cluster of `nodes` founding members with memory storage.
    pub(crate) async fn start(simulation: Simulation, conditions: Conditions, nodes: usize) -> Self {
        Self::start_with(simulation, conditions, Setup { nodes, ..Setup::default() }).await
    }

    /// Starts a cluster.
    pub(crate) async fn start_with(simulation: Simulation, conditions: Conditions, setup: Setup) -> Self {
        let nodes = setup.nodes;
        let quorum = if setup.quorum_of_one { Consistency::One } else { setup.level.unwrap_or(Consistency::Quorum) };
        let conflict = if setup.last_write_wins { ConflictPolicy::LastWriteWins } else { ConflictPolicy::default() };
        let policy =
            NamespacePolicy { sloppy: !setup.strict, r: quorum, w: quorum, conflict, ..NamespacePolicy::default() };
        let network = Network::new(&simulation, conditions);
        let member = |number| MemberInfo {
            name: NodeName::new(format!("n{number}")).unwrap(),
            quic: address(number).to_string(),
            zone: setup.zone(number),
            weight: 100,
        };
        let namespaces = match setup.copies {
            Some(n) => vec![(Namespace::default(), policy.with_copies(n)), (second_namespace(), policy)],
            None => vec![(Namespace::default(), policy)],
        };
        let info = ClusterInfo {
            cluster: "simulated".parse().unwrap(),
            partitions: setup.partitions.unwrap_or_else(|| Partitions::new(64).unwrap()),
            members: (1..=nodes).map(member).collect(),
            namespaces: [namespaces, setup.namespaces.clone()].concat(),
            node: "n1".parse().unwrap(),
            layout: Layout::default(),
        }
        .with_initial_layout();
        let authority = Authority::new("simulated");
        let running = BTreeMap::new();
        let (hosts, surviving, one_off_connections) = (BTreeMap::new(), BTreeMap::new(), Cell::new(0));
        let listeners = Listeners::default();
        let mut cluster = Self {
            simulation,
            network,
            listeners,
            authority,
            info,
            running,
            incarnations: 0,
            setup,
            hosts,
            surviving,
            lost_directories: BTreeSet::new(),
            one_off_connections,
        };
        for number in 1..=nodes {
            cluster.start_node(number).await;
        }
        cluster.wait_until_founded().await;
        cluster
    }

    /// Waits until every founding member has heard from all others. A fault before then would keep the cluster from
    /// forming.
    async fn wait_until_founded(&self) {
        let deadline = self.simulation.elapsed() + FOUNDING_TIMEOUT;
        for (number, running) in &self.running {
            let is_checking = |reason: &String| reason.starts_with(STARTUP_CHECK_PENDING);
            while running.node.observer().not_ready_reasons().iter().any(is_checking) {
                assert!(self.simulation.elapsed() < deadline, "n{number} has not heard from all founding members");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        if !self.setup.atomic.is_empty() {
            self.wait_until_atomic(&Vec::from_iter(self.setup.atomic.clone())).await;
        }
    }

    /// Waits until every running node has completed the conversion of the namespaces.
    pub(crate) async fn wait_until_atomic(&self, namespaces: &[Namespace]) {
        let deadline = self.simulation.elapsed() + 10 * FOUNDING_TIMEOUT;
        for (number, running) in &self.running {
            let view = || running.node.local().view();
            while view().layout().next.is_some() || !namespaces.iter().all(|name| view().is_atomic(name)) {
                assert!(self.simulation.elapsed() < deadline, "n{number} has not converted {namespaces:?}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Starts a node. A node with a simulated disk keeps its data. A node with memory storage starts empty, as if it
    /// had lost its disk.
    pub(crate) async fn start_node(&mut self, number: usize) {
        self.start_node_on(number, None).await;
    }

    /// Takes a snapshot of a node's memory storage.
    pub(crate) fn snapshot(&self, number: usize) -> MemorySnapshot {
        let Engine::Memory(memory) = &self.running[&number].engine else {
            panic!("the node does not use memory storage")
        };
        memory.snapshot()
    }

    /// Rolls the storage of a running node back to a snapshot.
    pub(crate) fn roll_back(&self, number: usize, snapshot: MemorySnapshot) {
        let Engine::Memory(memory) = &self.running[&number].engine else {
            panic!("the node does not use memory storage")
        };
        memory.roll_back(snapshot);
    }

    /// Fetches a node's status through a client.
    pub(crate) async fn status(&self, client: &Client, number: usize) -> NodeStatus {
        let name = NodeName::new(format!("n{number}")).unwrap();
        for _ in 0..30 {
            // The client reconnects to a restarted node only after a backoff.
            if let Ok(status) = client.status(&name).await {
                return status;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        panic!("failed to get the status of {name}")
    }

    /// Starts a node on storage that is restored from `snapshot`, or on empty storage if `snapshot` is `None`. The
    /// snapshot also restores the node's metadata, so the node cannot detect the rollback from its own state.
    pub(crate) async fn start_node_on(&mut self, number: usize, snapshot: Option<MemorySnapshot>) {
        self.surviving.remove(&number);
        self.run_node(number, snapshot, false).await;
    }

    /// Starts a new node that automatically asks to become an owner of partitions.
    pub(crate) async fn start_joining(&mut self, number: usize) {
        self.surviving.remove(&number);
        self.run_node(number, None, true).await;
    }

    /// Starts a second process, on another host, with the name and certificate of node `original`. Tests refer to the
    /// new process as node `number`.
    pub(crate) async fn start_duplicate(&mut self, original: usize, number: usize) {
        self.run_as(original, number, None, false).await.unwrap();
    }

    /// Checks whether a node detects within `timeout` that another process has its name, and decides to exit.
    pub(crate) async fn yields_within(&self, number: usize, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, self.running[&number].node.lost_name_conflict()).await.is_ok()
    }

    /// Restarts a crashed node with the state that `Setup::survives_crash` preserves.
    pub(crate) async fn restart_node(&mut self, number: usize) {
        self.run_node(number, None, false).await;
    }

    /// Like [`Self::restart_node`], for a node whose disk has faults that may keep it from starting.
    pub(crate) async fn try_restart_node(&mut self, number: usize) -> Result<(), String> {
        self.run_as(number, number, None, false).await
    }

    /// Deletes the layout and votes of a node that is down.
    pub(crate) fn lose_directory(&mut self, number: usize) {
        self.lost_directories.insert(number);
        self.surviving.get_mut(&number).unwrap().directory = TempDir::new().unwrap();
    }

    /// Deletes one file from the data directory of a node that is down.
    pub(crate) fn remove_state_file(&self, number: usize, name: &str) {
        std::fs::remove_file(self.surviving[&number].directory.path().join(name)).unwrap();
    }

    /// Does what `dynamomini accept-loss` does on a node that waits for other members, and returns their names.
    pub(crate) fn abandon_awaited(&self, number: usize) -> Vec<NodeName> {
        let data_dir = self.surviving[&number].directory.path();
        let members = awaited::read(data_dir).unwrap();
        awaited::abandon(data_dir).unwrap();
        members.into_iter().collect()
    }

    async fn run_node(&mut self, number: usize, snapshot: Option<MemorySnapshot>, joins: bool) {
        self.run_as(number, number, snapshot, joins).await.unwrap();
    }

    /// Starts a process. If the start fails, the process exits and its error is returned.
    async fn run_as(
        &mut self,
        name_number: usize,
        number: usize,
        snapshot: Option<MemorySnapshot>,
        joins: bool,
    ) -> Result<(), String> {
        self.incarnations += 1;
        let surviving =
            self.setup.survives_crash.then(|| self.surviving.entry(number).or_insert_with(SurvivingState::empty));
        let (surviving, data_dir) =
            surviving.map(|surviving| (surviving.engine.clone(), surviving.directory.path().to_owned())).unzip();
        let zone = self.setup.zone(name_number);
        let is_site_set = !self.setup.joins_without_site;
        let joining = joins.then(|| JoinRole { quic: address(number).to_string(), zone, is_site_set, weight: 100 });
        let name = format!("n{name_number}");
        let world = self.simulation.world(&name, self.incarnations);
        world.set_cpu_bound(self.setup.is_cpu_bound);
        let endpoint = self.endpoint(&world.env(), &format!("dynamomini://node/{name}"), address(number));
        let cluster = ClusterInfo { node: name.parse().unwrap(), ..self.info.clone() };
        let identity =
            StoreIdentity { cluster: cluster.cluster.clone(), node: cluster.node.clone(), buckets: cluster.partitions };
        let engine = match (snapshot, surviving.flatten()) {
            (Some(snapshot), _) => Engine::Memory(Memory::restore(snapshot, &identity, &world.env())),
            (None, Some(surviving)) => surviving,
            (None, None) => {
                self.open(number, &identity, &world).await.map_err(|error| self.exit(number, &world, error))?
            }
        };
        // Only a memory engine is kept across a crash. An engine on a simulated disk is reopened from the disk instead.
        if let Some(surviving) = self.surviving.get_mut(&number).filter(|_| self.setup.durability.is_none()) {
            surviving.engine = Some(engine.clone());
        }
        // The token is in the data directory from the first start on.
        let has_lost_token = self.setup.needs_founding_token && self.lost_directories.contains(&number);
        let founding = if has_lost_token { Founding::Denied } else { Founding::Allowed };
        let parts = Parts {
            ownership: OwnershipParts { data_dir, joining, founding, redis_mapping: self.setup.redis_mapping },
            gossip: self.gossip(name_number, number),
            cluster,
            engine: engine.clone(),
            endpoint,
            links: LinkSettings::default(),
            timeouts: Timeouts {
                replica: self.setup.replica_timeout.unwrap_or(Duration::from_millis(500)),
                reap_after: self.setup.reap_after,
                out_of_date_after: self.setup.out_of_date_after,
                ..Timeouts::default()
            },
            admission_limits: self
                .setup
                .node_admission_limits
                .get(&number)
                .copied()
                .or(self.setup.admission_limits)
                .unwrap_or(AdmissionLimits::CLIENTS),
            rate_limits: self.setup.rate_limits.clone(),
            hints_max: self.setup.hints_max.unwrap_or(limits::HINTS_PER_TARGET_MAX),
            write_loops: world.env().rng("write loops").random_range(1..=SHARDS_MAX),
            clock_drift: Duration::from_secs(60),
            process: ProcessHost::default(),
            trees: None,
        };
        let node = Node::start(parts, &world.env()).await.map_err(|error| self.exit(number, &world, error))?;
        node.make_atomic(self.setup.atomic.clone());
        if let Some(host) = self.hosts.get(&number).filter(|_| self.setup.limits_memory) {
            node.limit_memory(memory_probe(&host.is_memory_low));
        }
        let prefixes = self.setup.namespaces.iter().map(|(name, _)| (format!("{name}:"), name.clone())).collect();
        let settings = dynamomini_resp::Settings {
            // Like the daemon, set the address: a node that has yet to join is not in the layout.
            address: Some(format!("{}:6379", address(number).ip())),
            prefixes,
            databases: [Namespace::default()].into_iter().chain(self.setup.second_database.clone()).collect(),
            disconnects_at: if self.setup.disconnects_at_gap { GapPolicy::AnyGap } else { GapPolicy::KnownLoss },
            pipelines: Some(if self.setup.orders_writes { PipelineOrder::Writes } else { PipelineOrder::Concurrent }),
            disconnects_in_outage: self.setup.disconnects_in_outage,
            sentinel_name: self.setup.sentinel_name.map(str::to_owned),
            users: self.setup.users_file.map(|text| text.parse().unwrap()),
            ..listeners::settings()
        };
        let settings = match self.setup.has_default_listeners {
            true => dynamomini_resp::Settings { address: settings.address, ..listeners::default_settings() },
            false => settings,
        };
        node.set_redis_databases(settings.databases.clone());
        self.listeners.open(number, &node, settings, &world.env());
        self.running.insert(number, RunningNode { world, address: address(number), engine, node });
        Ok(())
    }

    /// Ends a process that failed to start, and returns the text of its error.
    fn exit(&self, number: usize, world: &SimWorld, error: impl ToString) -> String {
        self.network.close(address(number));
        self.network.close(gossip_address(number));
        world.crash();
        error.to_string()
    }

    async fn open(
        &mut self,
        number: usize,
        identity: &StoreIdentity,
        world: &Arc<SimWorld>,
    ) -> Result<Engine, OpenError> {
        let Some(durability) = self.setup.durability else {
            return Ok(Engine::open(&StoreConfig::Memory, identity, &world.env()).await?.0);
        };
        let seed = self.simulation.derive(&format!("disk {number}"));
        let host = self.hosts.entry(number).or_insert_with(|| Host::new(seed, self.setup.limits_memory));
        world.skew(host.skew_ms);
        world.attach(&host.disk);
        if self.setup.uses_server {
            return Ok(Engine::Memory(host.disk.open_server(identity, &world.env())));
        }
        host.disk.set_cache(self.setup.cache_bytes);
        if let Some(bytes) = self.setup.log_file_bytes {
            host.disk.set_file_length(bytes);
        }
        let may_salvage = !self.setup.waits_for_unreadable_disk;
        Ok(Engine::Embedded(host.disk.open_with(durability, identity, &world.env(), may_salvage)?.0))
    }

    /// Returns the host of a node with a simulated disk.
    pub(crate) fn host(&self, number: usize) -> &Host {
        &self.hosts[&number]
    }

    /// Replaces the Redis listener of a running node with one that has other settings.
    pub(crate) fn configure_listener(&self, number: usize, settings: dynamomini_resp::Settings) {
        let RunningNode { node, world, .. } = &self.running[&number];
        self.listeners.open(number, node, settings, &world.env());
    }

    /// Changes the Redis mapping with which the nodes that start from now on would found a cluster.
    pub(crate) fn set_redis_mapping(&mut self, mapping: RedisMapping) {
        self.setup.redis_mapping = mapping;
    }

    /// Erases all data of a node, which must be down.
    pub(crate) fn lose_disk(&mut self, number: usize) {
        assert!(!self.running.contains_key(&number), "n{number} is running");
        let host = self.hosts.get_mut(&number).unwrap();
        host.disk.erase();
        host.files = TempDir::new().unwrap();
    }

    /// Sets the offset of a node's wall clock. The offset survives restarts.
    pub(crate) fn skew(&mut self, number: usize, milliseconds: i64) {
        if let Some(host) = self.hosts.get_mut(&number) {
            host.skew_ms = milliseconds;
        }
        if let Some(running) = self.running.get(&number) {
            running.world.skew(milliseconds);
        }
    }

    /// Sets the offset of every running node's wall clock, and waits until the nodes have adopted the new time.
    pub(crate) async fn skew_all(&mut self, milliseconds: i64) {
        for number in self.running() {
            self.skew(number, milliseconds);
        }
        let has_adopted = |number: &usize| {
            self.time_at(*number) == Some(TimeBounds::exact(self.running[number].world.env().host_ms()))
        };
        let deadline = self.simulation.elapsed() + Duration::from_secs(10);
        while self.running.keys().filter(|number| !has_adopted(number)).count() > 0 {
            assert!(self.simulation.elapsed() < deadline, "the nodes have not adopted the new time");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Returns the cluster's time as a node sees it.
    pub(crate) fn time_at(&self, number: usize) -> Option<TimeBounds> {
        let RunningNode { node, world, .. } = &self.running[&number];
        world.env().with_clock(node.local().clock()).time_bounds()
    }

    fn gossip(&self, name_number: usize, number: usize) -> GossipParts {
        let uri = format!("dynamomini://node/n{name_number}");
        GossipParts {
            config: self.setup.gossip.clone().unwrap_or_else(Config::lan),
            // Founding members know each other. Later nodes use the first two as seeds.
            seeds: if name_number > self.info.members.len() {
                vec![address(1).to_string(), address(2).to_string()]
            } else {
                Vec::new()
            },
            socket: self.network.socket(gossip_address(number)),
            quic: address(number).to_string(),
            gossip: gossip_address(number).to_string(),
            admin: None,
            zone: self.setup.zone(name_number),
            weight: 100,
            material: self.material(&uri),
            provider: provider(self.simulation.derive(&format!("{uri}/{}/gossip", self.incarnations))),
            data_dir: self.hosts.get(&number).map(|host| host.files.path().to_owned()),
        }
    }

    /// Returns the gossip state of each member, as a node sees it.
    pub(crate) async fn member_states(&self, number: usize) -> BTreeMap<String, MemberState> {
        let report = self.running[&number].node.members().await.unwrap();
        report.members.into_iter().map(|member| (member.name.to_string(), member.state)).collect()
    }

    /// Returns a node's view of the layout.
    pub(crate) fn layout_of(&self, number: usize) -> LayoutReport {
        self.running[&number].node.layout()
    }

    /// Requests an ownership change through a node, overriding the safety checks.
    pub(crate) async fn change_layout(&self, number: usize, change: Change) -> Result<Layout, String> {
        self.request_change(number, ChangeRequest { change, safety_override: SafetyOverride::Danger }).await
    }

    /// Like [`Self::change_layout`], but subject to the safety checks.
    pub(crate) async fn change_layout_safely(&self, number: usize, change: Change) -> Result<Layout, String> {
        self.request_change(number, ChangeRequest { change, safety_override: SafetyOverride::Nothing }).await
    }

    /// Like [`Self::change_layout`], but without requiring a majority.
    pub(crate) async fn change_layout_without_majority(&self, number: usize, change: Change) -> Result<Layout, String> {
        self.request_change(number, ChangeRequest { change, safety_override: SafetyOverride::NoMajority }).await
    }

    async fn request_change(&self, number: usize, request: ChangeRequest) -> Result<Layout, String> {
        match self.request_as("admin/orders", number, Request::Layout(LayoutRequest::Change(request))).await? {
            Reply::Layout(LayoutReply::Changed(layout)) => Ok(*layout),
            Reply::Layout(LayoutReply::Impossible(error)) => Err(error.to_string()),
            Reply::Error(error) => Err(error.to_string()),
            other => panic!("{other:?}"),
        }
    }

    /// Sends one request to a node on a new connection, with a certificate for `name`.
    pub(crate) async fn request_as(&self, name: &str, number: usize, request: Request) -> Result<Reply, String> {
        self.send_as(name, number, Traced::untraced(request)).await
    }

    /// Like [`Self::request_as`], for a request that may carry the layout version of its sender.
    pub(crate) async fn send_as(&self, name: &str, number: usize, request: Traced) -> Result<Reply, String> {
        self.one_off_connections.set(self.one_off_connections.get() + 1);
        let (uri, from) = (format!("dynamomini://{name}"), address(150 + self.one_off_connections.get()));
        let world =
            self.simulation.world(&format!("{uri}/asks"), u32::try_from(self.one_off_connections.get()).unwrap());
        let endpoint = self.endpoint(&world.env(), &uri, from);
        let expect = Expect::Node(NodeName::new(format!("n{number}")).unwrap());
        let addresses = vec![address(number).to_string()];
        let link = Link::new(&endpoint, expect, addresses, LinkSettings::default(), &world.env());
        let encode = |frame: &mut BytesMut| {
            postcard::to_io(&request, frame.writer()).unwrap();
        };
        let response = link.request(Duration::from_secs(12), encode).await.map_err(|error| error.to_string());
        self.network.close(from);
        world.crash();
        Ok(Reply::decode(&response?).unwrap())
    }

    /// Returns one of a node's gossip counters.
    pub(crate) async fn gossip_counter(&self, number: usize, name: &str) -> u64 {
        let report = self.running[&number].node.members().await.unwrap();
        report.counters.iter().find(|(counter, _)| counter == name).unwrap_or_else(|| panic!("no {name}")).1
    }

    /// Returns the change that makes a node an owner in its site.
    pub(crate) fn join(&self, number: usize) -> Change {
        let name = NodeName::new(format!("n{number}")).unwrap();
        Change::Join { name, quic: address(number).to_string(), zone: self.setup.zone(number), weight: 100 }
    }

    /// Returns a running node.
    pub(crate) fn node(&self, number: usize) -> &Node {
        &self.running[&number].node
    }

    pub(crate) fn setup(&self) -> &Setup {
        &self.setup
    }

    /// Adds an event to the trace, and prints it if a single seed is being replayed.
    pub(crate) fn log(&self, event: &str) {
        self.network.event(event);
        if std::env::var_os("SIM_SEED").is_some() {
            println!("{:9.3}  {event}", self.simulation.elapsed().as_secs_f64());
        }
    }

    /// Returns the process of a running node.
    pub(crate) fn world(&self, number: usize) -> &SimWorld {
        &self.running[&number].world
    }

    /// Returns the numbers of the running nodes.
    pub(crate) fn running(&self) -> Vec<usize> {
        self.running.keys().copied().collect()
    }

    /// Returns the storage engine of each running node.
    pub(crate) fn engines(&self) -> BTreeMap<usize, Engine> {
        self.running.iter().map(|(number, running)| (*number, running.engine.clone())).collect()
    }

    /// Kills a node's process. Its sockets close first, so it sends nothing more. Data written to its disk survives.
    pub(crate) fn crash(&mut self, number: usize) {
        self.terminate(number, Disk::kill);
    }

    /// Cuts a node's power, which may lose unsynced data. Returns the number of lost batches.
    pub(crate) fn power_cut(&mut self, number: usize) -> usize {
        let mut lost_batches = 0;
        self.terminate(number, |disk| lost_batches = disk.power_cut());
        lost_batches
    }

    fn terminate(&mut self, number: usize, disk_fault: impl FnOnce(&Disk)) {
        let running = self.running.remove(&number).unwrap();
        self.listeners.close(number);
        self.network.close(running.address);
        self.network.close(gossip_address(number));
        if let Some(host) = self.hosts.get(&number) {
            disk_fault(&host.disk);
        }
        running.world.crash();
    }

    /// Suspends all tasks of a node, as SIGSTOP does. Packets for the node queue up in its sockets.
    pub(crate) fn pause(&self, number: usize) {
        self.running[&number].world.pause();
    }

    /// Resumes a paused node.
    pub(crate) fn resume(&self, number: usize) {
        self.running[&number].world.resume();
    }

    /// Checks whether a node is running, reports that it is ready, and has caught up in all partitions.
    pub(crate) fn is_ready(&self, number: usize) -> bool {
        let observer = self.running.get(&number).map(|running| running.node.observer());
        observer.is_some_and(|observer| observer.not_ready_reasons().is_empty() && !observer.is_catching_up())
    }

    /// Checks whether the catalog of any running node has a member that is out of date.
    pub(crate) fn has_out_of_date_member(&self) -> bool {
        self.running.values().any(|running| running.node.local().view().catalog().out_of_date.is_some())
    }

    /// Returns one of the counters in a node's status.
    pub(crate) async fn counter(&self, number: usize, name: &str) -> u64 {
        let status = self.running[&number].node.observer().status().await;
        status.counters.iter().find(|(counter, _)| counter == name).unwrap_or_else(|| panic!("no {name}")).1
    }

    /// Shuts a node down gracefully.
    pub(crate) async fn stop(&mut self, number: usize) {
        self.try_stop(number).await.unwrap();
    }

    /// Like [`Self::stop`], for a node whose disk has faults. The node also exits if the shutdown returns an error.
    pub(crate) async fn try_stop(&mut self, number: usize) -> Result<(), StoreError> {
        let running = self.running.remove(&number).unwrap();
        self.listeners.close(number);
        let result = running.node.shutdown().await;
        self.network.close(running.address);
        self.network.close(gossip_address(number));
        running.world.crash();
        result
    }

    fn endpoint(&self, env: &Env, uri: &str, address: SocketAddr) -> Endpoint {
        let provider = provider(self.simulation.derive(&format!("{uri}/{}/tls", self.incarnations)));
        // A real node stores these keys on disk, so they are the same in every incarnation.
        let keys = EndpointKeys::generate(&self.simulation.world(uri, 0).env());
        let socket = Socket::Abstract(self.network.socket(address));
        let material = self.material(uri);
        let settings = self.setup.transport.clone().unwrap_or_else(settings);
        Endpoint::bind(BindConfig { socket, material, provider, keys, settings }, env).unwrap()
    }

    /// Issues a certificate with these URIs, which are separated by spaces.
    fn material(&self, uris: &str) -> TlsMaterial {
        self.load_material(&self.authority.issue(&Vec::from_iter(uris.split(' '))), uris)
    }

    /// Builds the TLS material for a certificate that the cluster's CA has issued. `uri` only seeds the crypto
    /// provider's randomness.
    pub(crate) fn load_material(&self, issued: &IssuedCert, uri: &str) -> TlsMaterial {
        let file = |bytes| PemFile { name: "memory", bytes };
        let (chain, key) = (file(issued.chain.as_bytes()), file(issued.key.as_bytes()));
        let provider = provider(self.simulation.derive(&format!("{uri}/material")));
        TlsMaterial::from_pem(chain, key, file(self.authority.root.as_bytes()), &provider).unwrap()
    }

    pub(crate) async fn client(&self, number: usize) -> Client {
        self.client_with(number, Some(Hedging::default())).await
    }

    pub(crate) async fn client_with(&self, number: usize, hedging: Option<Hedging>) -> Client {
        self.builder(number).hedging(hedging).connect().await.unwrap()
    }

    /// Connects a client that sends all requests to one node.
    pub(crate) async fn pinned(&self, number: usize, node: usize) -> Client {
        self.builder(number).pin(format!("n{node}").parse().unwrap()).connect().await.unwrap()
    }

    /// Returns the builder of a client on host `100 + number`.
    pub(crate) fn builder(&self, number: usize) -> ClientBuilder {
        self.builder_as(number, &format!("dynamomini://admin/c{number}"))
    }

    /// Like [`Self::builder`], with these URIs in the certificate.
    pub(crate) fn builder_as(&self, number: usize, uris: &str) -> ClientBuilder {
        let env = self.simulation.world(uris, 1).env();
        let endpoint = self.endpoint(&env, uris, address(100 + number));
        let builder = Client::builder(self.material(uris)).on(endpoint, env);
        let seeds = (1..=self.info.members.len()).step_by(self.info.members.len().div_ceil(NODES_MAX));
        seeds.fold(builder, |builder, number| builder.node(address(number).to_string()))
    }

    /// Returns the number of requests that are running or queued on a node.
    pub(crate) async fn in_flight(&self, number: usize) -> u64 {
        self.running[&number].node.observer().status().await.in_flight
    }

    /// Returns the value of a node's unlabelled gauge or counter.
    pub(crate) async fn metric(&self, number: usize, name: &str) -> f64 {
        let families = self.running[&number].node.observer().metrics().await;
        match families.iter().find(|family| family.name == name).map(|family| &family.samples[0].value) {
            Some(Value::Gauge(value) | Value::Counter(value)) => *value,
            other => panic!("{name} is {other:?}"),
        }
    }

    /// Like [`Self::metric`], but adds up the samples of all labels.
    pub(crate) async fn metric_sum(&self, number: usize, name: &str) -> f64 {
        let families = self.running[&number].node.observer().metrics().await;
        let family = families.iter().find(|family| family.name == name).unwrap_or_else(|| panic!("no {name}"));
        let value = |value: &Value| match value {
            Value::Gauge(value) | Value::Counter(value) => *value,
            other => panic!("{name} is {other:?}"),
        };
        family.samples.iter().map(|sample| value(&sample.value)).sum()
    }

    /// Blocks or unblocks the links between a node and all other nodes.
    pub(crate) fn isolate(&self, number: usize, blocked: bool) {
        let others: Vec<usize> = (1..=NODES_MAX).filter(|other| *other != number).collect();
        self.partition(&[number], &others, blocked);
    }

    /// Blocks or unblocks all links between two groups of nodes.
    pub(crate) fn partition(&self, one: &[usize], other: &[usize], blocked: bool) {
        for (one, other) in one.iter().flat_map(|one| other.iter().map(move |other| (*one, *other))) {
            self.network.set_both(address(one).ip(), address(other).ip(), |link| link.blocked = blocked);
        }
    }
}
