//! Runs complete nodes on loopback inside a benchmark's process.
#![allow(dead_code)]

#[path = "../../tests/support/certs.rs"]
pub(crate) mod certs;
#[path = "../../tests/support/gossip.rs"]
mod gossip;

use std::net::UdpSocket;
use std::path::PathBuf;
use std::time::Duration;

use dynamomini::types::{ClusterName, Namespace, NamespacePolicy, NodeName, Partitions, Zone};
use dynamomini_common::env::Env;
use dynamomini_common::limits;
use dynamomini_membership::swim;
use dynamomini_model::rate_limits::RateLimits;
use dynamomini_node::{AdmissionLimits, Node, OwnershipParts, Parts, ProcessHost, Timeouts};
use dynamomini_placement::layout::Layout;
use dynamomini_storage::{Engine, StoreConfig, StoreIdentity};
use dynamomini_transport::endpoint::BindError;
use dynamomini_transport::tls::ring_provider;
use dynamomini_transport::{
    BindConfig, Endpoint, EndpointKeys, LinkSettings, PemFile, Socket, TlsMaterial, TransportSettings,
};
use dynamomini_wire::rpc::{ClusterInfo, MemberInfo};

use self::certs::Authority;

/// A timeout that is long enough not to expire even when a profiler slows down the nodes.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);

/// Link settings with a single lane (QUIC stream) per connection. Under a profiler, loopback looks like a high-latency
/// path, for which the default settings would open several lanes.
const LINKS: LinkSettings = LinkSettings {
    lanes: 1,
    connect_timeout: Duration::from_secs(3),
    backoff_min: Duration::from_millis(50),
    backoff_max: Duration::from_secs(5),
};

/// Returns gossip settings that effectively disable probing, so that gossip uses no CPU and declares no node dead.
fn idle_gossip() -> swim::Config {
    let interval = Duration::from_secs(24 * 3600);
    swim::Config { probe_interval: interval, gossip_interval: interval, sync_interval: interval, ..swim::Config::lan() }
}

/// The description and the CA of a cluster. Use `start` to run its nodes.
pub(crate) struct BenchCluster {
    pub(crate) ca: Authority,
    pub(crate) info: ClusterInfo,
}

impl BenchCluster {
    /// Describes a cluster with nodes `n1`, `n2` and so on, each on a free port.
    pub(crate) fn new(nodes: usize, partitions: u32, policy: NamespacePolicy) -> Self {
        let sockets: Vec<UdpSocket> = (0..nodes).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
        let member = |(index, socket): (usize, &UdpSocket)| MemberInfo {
            name: NodeName::new(format!("n{}", index + 1)).unwrap(),
            quic: socket.local_addr().unwrap().to_string(),
            zone: Zone::new("z").unwrap(),
            weight: 100,
        };
        let info = ClusterInfo {
            cluster: ClusterName::new("bench").unwrap(),
            partitions: Partitions::new(partitions).unwrap(),
            members: sockets.iter().enumerate().map(member).collect(),
            namespaces: vec![(Namespace::new("default").unwrap(), policy)],
            node: NodeName::new("n1").unwrap(),
            layout: Layout::default(),
        };
        Self { ca: Authority::new("bench CA"), info: info.with_initial_layout() }
    }

    /// Returns the identity of a node's store.
    pub(crate) fn identity(&self, index: usize) -> StoreIdentity {
        let node = self.info.members[index].name.clone();
        StoreIdentity { cluster: self.info.cluster.clone(), node, buckets: self.info.partitions }
    }

    /// Issues a certificate for the identity `uri`.
    pub(crate) fn material(&self, uri: &str) -> TlsMaterial {
        let issued = self.ca.issue(&[uri]);
        let chain = PemFile { name: "chain", bytes: issued.chain.as_bytes() };
        let key = PemFile { name: "key", bytes: issued.key.as_bytes() };
        let roots = PemFile { name: "roots", bytes: self.ca.root.as_bytes() };
        TlsMaterial::from_pem(chain, key, roots, &ring_provider()).unwrap()
    }

    /// Starts a node. Its hash trees are saved at `trees`, or are rebuilt on every start if that is `None`.
    pub(crate) async fn start(&self, index: usize, store: &StoreConfig, trees: Option<PathBuf>) -> Node {
        let env = Env::real();
        let member = &self.info.members[index];
        let bind = || BindConfig {
            socket: Socket::Address(member.quic.parse().unwrap()),
            material: self.material(&format!("dynamomini://node/{}", member.name)),
            provider: ring_provider(),
            keys: EndpointKeys::generate(&env),
            settings: TransportSettings::default(),
        };
        // After a restart, the previous endpoint holds the address until its connections have drained.
        let endpoint = loop {
            match Endpoint::bind(bind(), &env) {
                Err(BindError::InUse(_)) => tokio::time::sleep(Duration::from_millis(20)).await,
                bound => break bound.unwrap(),
            }
        };
        let parts = Parts {
            cluster: ClusterInfo { node: member.name.clone(), ..self.info.clone() },
            engine: Engine::open(store, &self.identity(index), &env).await.unwrap().0,
            endpoint,
            links: LINKS,
            timeouts: Timeouts { replica: TIMEOUT, hedge: TIMEOUT, ..Timeouts::default() },
            admission_limits: AdmissionLimits::CLIENTS,
            rate_limits: RateLimits::default(),
            hints_max: limits::HINTS_PER_TARGET_MAX,
            write_loops: 1,
            clock_drift: Duration::from_secs(60),
            trees,
            ownership: OwnershipParts::default(),
            gossip: gossip::on_loopback(
                idle_gossip(),
                member,
                self.material(&format!("dynamomini://node/{}", member.name)),
            ),
            process: ProcessHost { slow: Some(TIMEOUT), ..ProcessHost::default() },
        };
        Node::start(parts, &env).await.unwrap()
    }
}
