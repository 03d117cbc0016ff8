//! One node of a test cluster, with the state that survives when it is killed.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dynamomini_client::BoxError;
use dynamomini_common::env::Env;
use dynamomini_common::limits;
use dynamomini_membership::members::gossip::GossipParts;
use dynamomini_membership::swim;
use dynamomini_model::rate_limits::RateLimits;
use dynamomini_model::types::NodeName;
use dynamomini_node::{AdmissionLimits, Node, OwnershipParts, Parts, ProcessHost, Timeouts};
use dynamomini_resp::ScriptSettings;
use dynamomini_storage::{Engine, Memory, StoreIdentity};
use dynamomini_transport::{
    BindConfig, Datagrams, Endpoint, EndpointKeys, LinkSettings, Socket, TlsMaterial, TransportSettings, Udp, tls,
};
use dynamomini_wire::rpc::{ClusterInfo, MemberInfo};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::Error;
use crate::process::Process;
use crate::relay::{FREE_PORT, Owner, Relay};

/// All nodes read the same clock, so any limit on its drift will do.
const CLOCK_DRIFT: Duration = Duration::from_secs(60);

/// Returns the link settings of nodes and clients. They reconnect soon after a fault has ended.
pub(crate) fn link_settings() -> LinkSettings {
    LinkSettings {
        backoff_min: Duration::from_millis(20),
        backoff_max: Duration::from_millis(100),
        ..LinkSettings::default()
    }
}

/// The addresses of a node in the relay.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Addresses {
    pub(crate) quic: SocketAddr,
    gossip: SocketAddr,
}

impl Addresses {
    pub(crate) fn bind(relay: &Relay, node: &NodeName) -> Result<Self, Error> {
        let quic = relay.bind(Owner::Quic(node.clone())).map_err(Error::setup)?;
        let gossip = relay.bind(Owner::Gossip(node.clone())).map_err(Error::setup)?;
        Ok(Self { quic, gossip })
    }
}

/// A node that is running or has been killed.
#[derive(Debug)]
pub(crate) struct Member {
    process: Mutex<Option<Process>>,
    host: Arc<Host>,
}

/// The inputs of each start of a node.
#[derive(Debug)]
struct Host {
    cluster: ClusterInfo,
    info: MemberInfo,
    addresses: Addresses,
    relay: Relay,
    material: TlsMaterial,
    keys: EndpointKeys,
    store: Memory,
    data_dir: PathBuf,
}

impl Member {
    /// Creates the store and the data directory of a node, but does not start it.
    pub(crate) fn new(
        cluster: &ClusterInfo,
        info: &MemberInfo,
        addresses: Addresses,
        relay: &Relay,
        material: TlsMaterial,
        parent_dir: &Path,
    ) -> Result<Self, Error> {
        let env = Env::real();
        let data_dir = parent_dir.join(info.name.as_str());
        std::fs::create_dir(&data_dir).map_err(Error::setup)?;
        let identity =
            StoreIdentity { cluster: cluster.cluster.clone(), node: info.name.clone(), buckets: cluster.partitions };
        let host = Host {
            cluster: ClusterInfo { node: info.name.clone(), ..cluster.clone() },
            info: info.clone(),
            addresses,
            relay: relay.clone(),
            material,
            keys: EndpointKeys::generate(&env),
            store: Memory::new(&identity, &env),
            data_dir,
        };
        Ok(Self { process: Mutex::default(), host: Arc::new(host) })
    }

    pub(crate) fn name(&self) -> &NodeName {
        &self.host.info.name
    }

    /// Returns the address to which clients connect.
    pub(crate) fn address(&self) -> &str {
        &self.host.info.quic
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process.lock().is_some()
    }

    /// Starts the node in a new process, which replaces any earlier one.
    pub(crate) async fn start(&self) -> Result<(), Error> {
        self.kill();
        let process = Process::spawn(self.name().as_str()).map_err(Error::setup)?;
        let (started, result) = oneshot::channel();
        let host = self.host.clone();
        process.runtime().spawn(async move {
            // If the caller has gone away, it has also dropped the process.
            match host.start_node().await {
                Ok(_node) => {
                    started.send(Ok(())).ok();
                    std::future::pending().await
                }
                Err(error) => drop(started.send(Err(error))),
            }
        });
        *self.process.lock() = Some(process);

        let result = result.await.unwrap_or_else(|_| Err("the node was killed or has panicked".into()));
        result.map_err(|error| Error::setup(format!("{} did not start: {error}", self.name())))
    }

    /// Stops the node without letting it notify anyone.
    pub(crate) fn kill(&self) {
        let process = self.process.lock().take();
        self.host.relay.detach(self.host.addresses.quic);
        self.host.relay.detach(self.host.addresses.gossip);
        drop(process);
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Host {
    async fn start_node(&self) -> Result<Node, BoxError> {
        let env = Env::real();
        let bind = BindConfig {
            socket: Socket::Address(FREE_PORT),
            material: self.material.clone(),
            provider: tls::ring_provider(),
            keys: self.keys.clone(),
            settings: TransportSettings::default(),
        };
        let endpoint = Endpoint::bind(bind, &env)?;
        let gossip_socket = Udp::bind(FREE_PORT)?;
        self.relay.attach(self.addresses.quic, endpoint.local_addr()?);
        self.relay.attach(self.addresses.gossip, gossip_socket.local_addr()?);

        let gossip = GossipParts {
            config: swim::Config::local(),
            seeds: Vec::new(),
            socket: Arc::new(gossip_socket),
            quic: self.info.quic.clone(),
            gossip: self.addresses.gossip.to_string(),
            admin: None,
            zone: self.info.zone.clone(),
            weight: self.info.weight,
            material: self.material.clone(),
            provider: tls::ring_provider(),
            data_dir: Some(self.data_dir.clone()),
        };
        let parts = Parts {
            cluster: self.cluster.clone(),
            engine: Engine::Memory(self.store.clone()),
            endpoint,
            links: link_settings(),
            timeouts: Timeouts::default(),
            admission_limits: AdmissionLimits::CLIENTS,
            rate_limits: RateLimits::default(),
            hints_max: limits::HINTS_PER_TARGET_MAX,
            write_loops: 1,
            clock_drift: CLOCK_DRIFT,
            gossip,
            ownership: OwnershipParts { data_dir: Some(self.data_dir.clone()), ..OwnershipParts::default() },
            process: ProcessHost::default(),
            trees: None,
        };
        let node = Node::start(parts, &env).await?;
        dynamomini_resp::register_interpreter(&node.local(), ScriptSettings::default(), &env);
        Ok(node)
    }
}
