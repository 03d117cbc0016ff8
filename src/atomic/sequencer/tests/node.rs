//! A node that is the only owner of an atomic namespace. It has no peers, listeners or background jobs, and its store is
//! in memory.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_coordinator::{Coordinator, ReplicaTimeouts};
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::gossip::{Gossip, GossipParts};
use dynamomini_membership::members::peers::Peers;
use dynamomini_membership::members::views::Views;
use dynamomini_membership::swim::Config;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{ClusterName, Namespace, NamespacePolicy, Partitions, Site};
use dynamomini_placement::layout::Layout;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::in_flight::InFlight;
use dynamomini_replica::locator::KeyLocator;
use dynamomini_replica::pace::Pace;
use dynamomini_replica::read_gate::RecoveryPhase;
use dynamomini_replica::stats::Meters;
use dynamomini_replica::trees::Trees;
use dynamomini_replica::{Replica, ReplicaSettings};
use dynamomini_storage::{Disk, Engine, StoreIdentity};
use dynamomini_transport::certs::{Authority, Subject};
use dynamomini_transport::tls::ring_provider;
use dynamomini_transport::{
    BindConfig, Endpoint, EndpointKeys, LinkSettings, PemFile, Socket, TlsMaterial, TransportSettings, Udp,
};
use dynamomini_wire::recovery::Checkpoint;
use dynamomini_wire::rpc::{ClusterInfo, MemberInfo};

/// The handles to the peers and to gossip need sockets, although nothing is sent on them.
const ADDRESS: &str = "127.0.0.1:0";
const TIMEOUTS: ReplicaTimeouts = ReplicaTimeouts { replica: Duration::from_secs(2), hedge: Duration::from_millis(50) };

/// Starts a node whose store has the faults of `disk`.
pub(super) async fn start(disk: &Disk) -> Arc<Coordinator> {
    let env = Env::real();
    let view = ClusterView::new(cluster_info()).unwrap();
    assert!(view.is_atomic(&Namespace::default()));
    let info = view.info().clone();
    let id = ClusterHash::node_id(&info.node);
    let locator = KeyLocator::new(*view.hash(), info.partitions);

    let identity = StoreIdentity { cluster: info.cluster.clone(), node: info.node.clone(), buckets: info.partitions };
    let engine = Engine::Memory(disk.open_server(&identity, &env));
    let trees = Arc::new(Trees::new(&view, engine.epoch()));
    let meters = Arc::<Meters>::default();
    let settings = ReplicaSettings { clock_drift: Duration::from_secs(1), hints_max: 0, write_loops: 1 };
    let replica = Replica::start(engine, (locator, id), settings, meters.clone(), trees, &env);
    // This call passes through the write loop, which first loads the state of the acceptor.
    replica.open_promises().await.unwrap();
    // There are no peers against which the startup check could compare the store.
    replica.gate().enter(RecoveryPhase::Serving, replica.epoch(), Checkpoint::default());

    let material = tls_material(&info, &env);
    let peers = Peers::new(&endpoint(material.clone(), &env), &LinkSettings::default(), id, &env);
    let views = Arc::new(Views::new(view, peers.clone(), |_| {}));
    let (gossip, _) = Gossip::prepare(&views, &peers, gossip_parts(&info.members[0], material), &env).unwrap();
    let base = NodeHandles {
        id,
        locator,
        views,
        replica,
        peers,
        gossip,
        served_trees: Arc::default(),
        in_flight: InFlight::default(),
        layout_users: InFlight::default(),
        pace: Arc::new(Pace::new(Duration::from_secs(1))),
        meters,
        reap_after: None,
        out_of_date_after: None,
        env,
    };
    Coordinator::new(base, TIMEOUTS)
}

fn cluster_info() -> ClusterInfo {
    let member =
        MemberInfo { name: "n1".parse().unwrap(), quic: ADDRESS.to_owned(), zone: "z".parse().unwrap(), weight: 100 };
    let info = ClusterInfo {
        cluster: ClusterName::new("demo").unwrap(),
        partitions: Partitions::new(16).unwrap(),
        node: member.name.clone(),
        members: vec![member],
        namespaces: vec![(Namespace::default(), NamespacePolicy { n: 1, ..NamespacePolicy::default() })],
        layout: Layout::default(),
    };
    let mut info = info.with_initial_layout();
    // An anchor makes the namespace atomic.
    info.layout.current.copies.insert(Namespace::default().in_site(&Site::anchor()), 0);
    info
}

fn tls_material(info: &ClusterInfo, env: &Env) -> TlsMaterial {
    let authority = Authority::create(env, &info.cluster, 2).unwrap();
    let issued = authority.issue(env, &Subject::node(info.node.clone(), &["localhost"]).unwrap(), 1).unwrap();
    let chain = PemFile { name: "node.crt", bytes: issued.cert_pem.as_bytes() };
    let key = PemFile { name: "node.key", bytes: issued.key_pem.as_bytes() };
    let roots = PemFile { name: "ca.crt", bytes: authority.cert_pem().as_bytes() };
    TlsMaterial::from_pem(chain, key, roots, &ring_provider()).unwrap()
}

fn endpoint(material: TlsMaterial, env: &Env) -> Endpoint {
    let config = BindConfig {
        socket: Socket::Address(ADDRESS.parse().unwrap()),
        material,
        provider: ring_provider(),
        keys: EndpointKeys::generate(env),
        settings: TransportSettings::default(),
    };
    Endpoint::bind(config, env).unwrap()
}

fn gossip_parts(member: &MemberInfo, material: TlsMaterial) -> GossipParts {
    GossipParts {
        config: Config::local(),
        seeds: Vec::new(),
        socket: Arc::new(Udp::bind(ADDRESS.parse().unwrap()).unwrap()),
        quic: member.quic.clone(),
        gossip: ADDRESS.to_owned(),
        admin: None,
        zone: member.zone.clone(),
        weight: member.weight,
        material,
        provider: ring_provider(),
        data_dir: None,
    }
}
