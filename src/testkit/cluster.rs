//! The test's handle to its cluster: clients, namespaces and faults.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::time::Duration;

use dynamomini_client::{BoxError, Client, ClientBuilder};
use dynamomini_common::env::Env;
use dynamomini_model::types::{ClusterName, Namespace, NamespacePolicy, NodeName, Partitions};
use dynamomini_placement::catalog::NamespaceSettings;
use dynamomini_placement::layout::Layout;
use dynamomini_transport::TlsMaterial;
use dynamomini_transport::certs::{Authority, Subject};
use dynamomini_wire::rpc::{ClusterInfo, MemberInfo};
use futures_util::future::{BoxFuture, try_join, try_join_all};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::error::Error;
use crate::member::{Addresses, Member, link_settings};
use crate::process::Process;
use crate::relay::{FREE_PORT, Owner, Relay};
use crate::settle::Topology;

/// The maximum number of nodes.
const NODES_MAX: usize = 9;
/// Few partitions keep the start short.
const PARTITIONS: u32 = 64;
/// The validity of the certificates.
const CERTIFICATE_DAYS: u32 = 30;
/// The operation timeout of clients. It is longer than usual, because parallel tests keep the machine busy.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest wait for the nodes to adapt to a change.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running cluster, whose nodes are named `n1`, `n2` and so on. Dropping it stops its threads, closes its sockets and
/// deletes its files.
///
/// # Faults
///
/// A fault, or its end, takes effect as soon as its future is polled. The future completes when the cluster has *settled*,
/// which takes a few seconds: every node knows which members it has lost, is connected to those that it can reach, and
/// has handed them the writes that they have missed. To test the moments before that, run the fault and the requests
/// together:
///
/// ```no_run
/// # async fn example(cluster: dynamomini::testkit::Cluster) -> Result<(), Box<dyn std::error::Error>> {
/// let client = cluster.client();
/// let (killed, counted) = tokio::join!(cluster.kill("n2"), client.incr("visits", 1));
/// killed?;
/// assert_eq!(counted?, 1);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Cluster {
    client: Client,
    /// Polls the nodes. The test cannot close this client, and does not see its requests in the metrics.
    monitor: Client,
    hosts: Hosts,
}

/// The nodes and the network between them. The fields are dropped in this order.
#[derive(Debug)]
struct Hosts {
    members: Vec<Member>,
    name: ClusterName,
    admin: TlsMaterial,
    relay: Relay,
    _relay_process: Process,
    _dir: TempDir,
}

impl Cluster {
    /// Starts a cluster of 1 to 9 nodes, and connects [a client](Self::client). Each key has three replicas, or one on each
    /// node of a smaller cluster. Five nodes are the fewest that accept writes on both sides of a partition and still
    /// have a majority.
    ///
    /// # Errors
    /// Fails if `nodes` is out of range, or if the system lacks threads, sockets or a temporary directory.
    pub async fn start(nodes: usize) -> Result<Self, Error> {
        Self::start_boxed(nodes).await
    }

    /// Boxes the future so that it is compiled once in this crate instead of in every test.
    fn start_boxed(nodes: usize) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async move {
            if !(1..=NODES_MAX).contains(&nodes) {
                return Err(Error::Invalid(format!("a test cluster has 1 to {NODES_MAX} nodes, not {nodes}")));
            }
            let hosts = Hosts::create(nodes).map_err(Error::Setup)?;
            try_join_all(hosts.members.iter().map(Member::start)).await?;
            let (client, monitor) = try_join(hosts.builder(None).connect(), hosts.builder(None).connect()).await?;
            let cluster = Self { client, monitor, hosts };
            cluster.settle().await?;
            Ok(cluster)
        })
    }

    /// Returns a client with an administrator's permissions. It reaches all nodes, even during a partition. Every call
    /// returns a clone of the same client.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Connects a new client that runs on the same host as `node`. It loses and regains the same links as that node, so it
    /// is always on that node's side of a partition. It keeps working if the node is killed.
    ///
    /// # Errors
    /// Fails if the node is unknown, or if the client reaches no running node.
    pub async fn client_at(&self, node: &str) -> Result<Client, Error> {
        Ok(self.builder_at(node)?.connect().await?)
    }

    /// Like [`Self::client_at`], but returns a builder, so that settings such as the timeout can be changed.
    ///
    /// # Errors
    /// Fails if the node is unknown.
    pub fn builder_at(&self, node: &str) -> Result<ClientBuilder, Error> {
        let member = self.member(node)?;
        let socket = UdpSocket::bind(FREE_PORT).map_err(Error::setup)?;
        let public = self.hosts.relay.bind(Owner::ClientAt(member.name().clone())).map_err(Error::setup)?;
        self.hosts.relay.attach(public, socket.local_addr().map_err(Error::setup)?);
        Ok(self.hosts.builder(Some(member)).socket(socket))
    }

    /// Creates a namespace, and returns [the client](Self::client) for it.
    ///
    /// # Errors
    /// Fails if the name is invalid, and otherwise like [`Client::create_namespace`].
    pub async fn create_namespace(&self, name: &str, settings: NamespaceSettings) -> Result<Client, Error> {
        let namespace = parse_namespace(name)?;
        self.client.create_namespace(namespace.clone(), None, settings).await?;
        Ok(self.client.in_namespace(namespace))
    }

    /// Like [`Self::create_namespace`], for an atomic namespace with the default settings.
    ///
    /// # Errors
    /// As [`Self::create_namespace`].
    pub async fn create_atomic_namespace(&self, name: &str) -> Result<Client, Error> {
        let mut settings = NamespaceSettings::default();
        settings.atomic = Some(true);
        self.create_namespace(name, settings).await
    }

    /// Returns the names of the nodes that store a key, so that a test can aim a fault at them.
    ///
    /// # Errors
    /// Fails if the namespace does not exist.
    pub fn owners(&self, namespace: &str, key: impl AsRef<[u8]>) -> Result<Vec<String>, Error> {
        let namespace = parse_namespace(namespace)?;
        let view = self.client.view();
        let ring = view.ring_of(&namespace).ok_or_else(|| Error::Invalid(format!("unknown namespace {namespace}")))?;
        let (_, partition) = view.place(&namespace, key.as_ref());
        Ok(ring.preference_list(partition).iter().map(|owner| view.name_of(*owner).to_string()).collect())
    }

    /// Stops a node as if its process had crashed, and [waits](Self#faults) until the others have noticed. The node keeps
    /// its data.
    ///
    /// # Errors
    /// Fails if the node is unknown, or if the cluster does not settle within a minute.
    pub async fn kill(&self, node: &str) -> Result<(), Error> {
        self.member(node)?.kill();
        self.settle().await
    }

    /// Starts a node again, and [waits](Self#faults) until it has received the writes that it has missed. A running node is
    /// killed first.
    ///
    /// # Errors
    /// As [`Self::kill`].
    pub async fn restart(&self, node: &str) -> Result<(), Error> {
        self.member(node)?.start().await?;
        self.settle().await
    }

    /// Cuts all links between these nodes and the others, and [waits](Self#faults) until both sides have noticed. Links
    /// that are already cut stay so.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use dynamomini::client::OrMap;
    /// use dynamomini::testkit::Cluster;
    ///
    /// let cluster = Cluster::start(5).await?;
    /// let west = cluster.client_at("n1").await?.json::<OrMap<String, u32>>().mergeable();
    /// let east = cluster.client_at("n5").await?.json::<OrMap<String, u32>>().mergeable();
    ///
    /// cluster.partition(&["n1", "n2"]).await?;
    /// west.update("cart:7", |cart| cart.insert("milk".into(), 2)).await?;
    /// east.update("cart:7", |cart| cart.insert("apples".into(), 6)).await?;
    ///
    /// cluster.heal().await?;
    /// assert_eq!(west.get("cart:7").await?.unwrap_or_default().len(), 2);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Self::kill`].
    pub async fn partition(&self, nodes: &[impl AsRef<str>]) -> Result<(), Error> {
        let mut side = Vec::new();
        for node in nodes {
            side.push(self.member(node.as_ref())?.name().clone());
        }
        self.hosts.relay.isolate(&side);
        self.settle().await
    }

    /// Cuts the link between two nodes in both directions. While a third node reaches both, neither considers the other
    /// failed, so there is nothing to [wait](Self#faults) for, and their next requests run into the cut.
    ///
    /// # Errors
    /// Fails like [`Self::kill`], and if both names are the same.
    pub async fn cut(&self, one: &str, other: &str) -> Result<(), Error> {
        if one == other {
            return Err(Error::Invalid(format!("cannot cut {one} off from itself")));
        }
        self.hosts.relay.cut(self.member(one)?.name(), self.member(other)?.name());
        self.settle().await
    }

    /// Restores all links, and [waits](Self#faults) until the nodes have exchanged the writes that they have missed. Killed
    /// nodes stay down.
    ///
    /// # Errors
    /// Fails if the cluster does not settle within a minute.
    pub async fn heal(&self) -> Result<(), Error> {
        self.hosts.relay.heal();
        self.settle().await
    }

    fn member(&self, name: &str) -> Result<&Member, Error> {
        let members = &self.hosts.members;
        let unknown = || Error::Invalid(format!("unknown node {name:?}; the nodes are n1 to n{}", members.len()));
        members.iter().find(|member| member.name().as_str() == name).ok_or_else(unknown)
    }

    fn settle(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let deadline = Instant::now() + SETTLE_TIMEOUT;
            // The topology is read again each time, because the test may inject another fault meanwhile.
            while let Some(pending) = self.hosts.topology().first_difference(&self.monitor).await {
                if Instant::now() >= deadline {
                    return Err(Error::Timeout { timeout: SETTLE_TIMEOUT, pending });
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
    }
}

impl Hosts {
    /// Creates the network, the certificates and the stores. The nodes are not running yet.
    fn create(nodes: usize) -> Result<Self, BoxError> {
        let env = Env::real();
        let dir = TempDir::with_prefix("dynamomini-test-")?;
        let relay_process = Process::spawn("relay")?;
        let relay = {
            let _guard = relay_process.runtime().enter();
            Relay::start(&env)
        };

        let mut addresses = Vec::new();
        let mut infos = Vec::new();
        for number in 1..=nodes {
            let name = NodeName::new(format!("n{number}"))?;
            let public = Addresses::bind(&relay, &name)?;
            infos.push(MemberInfo { name, quic: public.quic.to_string(), zone: "default".parse()?, weight: 100 });
            addresses.push(public);
        }
        let cluster = ClusterInfo {
            cluster: "test".parse()?,
            partitions: Partitions::new(PARTITIONS)?,
            node: "n1".parse()?,
            members: infos,
            namespaces: vec![(Namespace::default(), NamespacePolicy::default())],
            layout: Layout::default(),
        }
        .with_initial_layout();

        // Each cluster has its own CA, so its nodes reject those of a parallel test.
        let authority = Authority::create(&env, &cluster.cluster, CERTIFICATE_DAYS)?;
        let mut members = Vec::new();
        for (info, public) in cluster.members.iter().zip(addresses) {
            let material = issue(&env, &authority, &Subject::node(info.name.clone(), &["localhost"])?)?;
            members.push(Member::new(&cluster, info, public, &relay, material, dir.path())?);
        }
        let admin = issue(&env, &authority, &Subject::admin("test")?)?;
        Ok(Self { members, name: cluster.cluster, admin, relay, _relay_process: relay_process, _dir: dir })
    }

    /// Returns the builder of a client whose seeds are all nodes, starting with `first`.
    fn builder(&self, first: Option<&Member>) -> ClientBuilder {
        let others = self.members.iter().filter(|member| first.is_none_or(|first| first.name() != member.name()));
        let builder = Client::builder(self.admin.clone())
            .cluster(self.name.clone())
            .links(link_settings())
            .timeout(CLIENT_TIMEOUT);
        first.into_iter().chain(others).fold(builder, |builder, member| builder.node(member.address()))
    }

    fn topology(&self) -> Topology {
        let running: Vec<&NodeName> =
            self.members.iter().filter(|member| member.is_running()).map(Member::name).collect();
        let mut neighbors = BTreeMap::new();
        for &node in &running {
            let linked = running.iter().copied().filter(|other| *other != node && !self.relay.is_cut(node, other));
            neighbors.insert(node.clone(), linked.cloned().collect());
        }
        Topology { members: self.members.iter().map(Member::name).cloned().collect(), neighbors }
    }
}

fn parse_namespace(name: &str) -> Result<Namespace, Error> {
    Namespace::new(name).map_err(|invalid| Error::Invalid(invalid.to_string()))
}

fn issue(env: &Env, authority: &Authority, subject: &Subject) -> Result<TlsMaterial, BoxError> {
    Ok(authority.issue(env, subject, CERTIFICATE_DAYS)?.material(authority.cert_pem())?)
}
