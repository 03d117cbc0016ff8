//! A node: storage, the other members, and the services between them, started and shut down in order.
//!
//! `serve` is the door for requests; what they ask, and what goes on in the background, are the rooms `coordinate`,
//! `repair` and `transfer`. Nothing here reads files of configuration or prints.

#[cfg(feature = "cli")]
pub mod admin;
mod admission;
mod backup;
mod core;
mod examine;
mod local;
mod merge;
mod metrics;
mod observer;
mod own_state;
mod process_host;
mod readiness;
mod rights;
mod serve;
mod served;
mod slow_log;
mod startup_gate;
mod status;
mod tasks;
mod timeouts;
mod watch;

pub use admission::Bounds;
pub use examine::{Activity, Examination};
pub use local::{Local, Party};
pub use observer::{Observer, Overview, Share};
pub use process_host::{Host, NoHost, ProcessHost};

/// The earlier name of [`ProcessHost`].
#[deprecated(note = "use `ProcessHost`")]
pub type Oversight = ProcessHost;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
pub use timeouts::Timeouts;

use crate::common::env::Env;
#[cfg(doc)]
use crate::common::limits;
use crate::membership::members::gossip::{self, DriverCommand, Gossip, GossipError, GossipParts};
use crate::membership::members::peers::Peers;
use crate::membership::members::views::{Views, override_warnings};
use crate::model::hash::ClusterHash;
use crate::model::types::{ClusterName, NodeName};
use crate::net::link::LinkSettings;
use crate::net::tls::TlsError;
use crate::net::{Endpoint, Identity, TlsMaterial};
use crate::node::admission::Admission;
use crate::node::core::Core;
use crate::node::examine::{Hour, Rounds};
use crate::node::serve::Serve;
use crate::node::slow_log::SlowLog;
use crate::node::startup_gate::StartupGate;
use crate::node::timeouts::Budget;
use crate::node::watch::Watchers;
use crate::placement::layout::Layout;
use crate::placement::view::{ClusterView, ViewError};
use crate::replication::base::Base;
use crate::replication::coordinate::{Coordinator, Patience, Table};
use crate::replication::repair::{self, Repairer, recovery};
use crate::replication::replica::Replica;
use crate::replication::replica::in_flight::InFlight;
use crate::replication::replica::pace::Pace;
use crate::replication::replica::places::Places;
use crate::replication::replica::trees::{self, Trees};
use crate::replication::stats::Meters;
use crate::replication::transfer::{self, Joining, Mover, Ownership};
use crate::storage::{Engine, StoreError};
use crate::wire::gossip::MembersReport;
use crate::wire::layout::Shown;
use crate::wire::rpc::{ClusterInfo, ServeError};

/// Longest time that is spent on telling the others how far the storage has come.
const LAST_WORD: Duration = Duration::from_millis(500);

/// What a node is made of besides its own services: plain values and the two edges, open already.
#[derive(Debug)]
pub struct Parts {
    /// The cluster, with this node among its members and its name in [`ClusterInfo::node`].
    pub cluster: ClusterInfo,
    /// The open storage.
    pub engine: Engine,
    /// The open network.
    pub endpoint: Endpoint,
    /// How it connects to the other members.
    pub links: LinkSettings,
    /// Limits of waiting.
    pub timeouts: Timeouts,
    /// How much clients may have it do at the same time.
    pub bounds: Bounds,
    /// Hints that it keeps one by one for each other node, at most [`limits::HINTS_PER_TARGET_MAX`]; beyond, partitions
    /// are marked.
    pub hints_max: u64,
    /// How far a stamp of another node may lead this one's wall clock before it is not followed.
    pub clock_drift: Duration,
    /// How it takes part in gossip.
    pub gossip: GossipParts,
    /// How it takes part in who owns data.
    pub ownership: OwnershipParts,
    /// How it is watched.
    pub oversight: ProcessHost,
    /// The file in which the hash trees are kept while the node is down. Without one, the storage is read at each
    /// start.
    pub trees: Option<PathBuf>,
}

/// What a node's part in who owns data is made of.
#[derive(Debug, Clone, Default)]
pub struct OwnershipParts {
    /// Where the layout and this node's votes are kept. `None` keeps nothing.
    pub data_dir: Option<PathBuf>,
    /// As what it asks for a share of its own when it has none; `None` waits to be given one.
    pub joining: Option<Joining>,
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The cluster's description contradicts itself.
    #[error(transparent)]
    View(#[from] ViewError),
    /// Gossip cannot begin.
    #[error(transparent)]
    Gossip(#[from] GossipError),
    /// The layout cannot be read.
    #[error("the layout in the data directory cannot be read: {0}; it must be readable for the node's user")]
    Layout(io::Error),
    /// The kept hash trees cannot be put out of use, so that a later start would believe them when they are old.
    #[error("the kept hash trees in {path} can be neither emptied nor removed ({error}): remove them by hand", path = path.display())]
    Trees {
        path: PathBuf,
        /// Why not.
        error: io::Error,
    },
    /// Name, partitions or node differ, which are fixed for a node's life.
    #[error("this is not the description of the running cluster, but of {0}")]
    Another(ClusterName),
}

/// Why a node does not take other certificates. It goes on with those it has.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    /// They are somebody else's.
    #[error("the certificate is that of {found}, and this is node {node}: issue one for this node")]
    Another {
        /// Whose it is.
        found: Identity,
        /// Whose it should be.
        node: NodeName,
    },
    /// No member would accept it.
    #[error("the authority of tls.ca does not stand for the certificate now ({0}): renew it with that authority")]
    Untrusted(String),
    /// It cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The node is starting or ending.
    #[error("gossip does not answer, so that members could not be told; it is tried again")]
    Busy,
}

/// The cluster as it is configured, by the later of its layout and the one that was known last.
fn first_view(cluster: ClusterInfo, known: Option<Layout>) -> Result<ClusterView, StartError> {
    let later = known.filter(|known| known.version > cluster.layout.version);
    let view = ClusterView::new(later.map_or_else(|| cluster.clone(), |known| cluster.with_layout(known)))?;
    override_warnings(&view).into_iter().for_each(|text| tracing::warn!("{text}"));
    Ok(view)
}

/// Takes the hash trees that were kept while the node was down.
async fn load_trees(path: PathBuf, hash: ClusterHash, trees: &Arc<Trees>, env: &Env) -> Result<(), StartError> {
    let loaded = env.blocking({
        let path = path.clone();
        let trees = trees.clone();
        move || trees::file::load(&path, &hash, &trees)
    });

    let broken = || Err(io::Error::other("reading them broke off"));
    let known = loaded.await.unwrap_or_else(broken).map_err(|error| StartError::Trees { path, error })?;
    tracing::debug!(known, "partitions whose hash trees were kept");
    Ok(())
}

/// A running node.
pub struct Node {
    core: Arc<Core>,
    endpoint: Endpoint,
    /// The scope of the replica's loops, which outlive every service that may write.
    storage: Env,
    /// Where the trees are kept.
    trees: Option<PathBuf>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("node", &self.core.view().info().node).finish_non_exhaustive()
    }
}

/// Starts what works in the background.
fn start_services(core: &Arc<Core>, joining: Option<Joining>) {
    let opening = core.clone();
    core.env.spawn("gate", async move { opening.gate.open_when_connected(&opening.base).await });
    repair::start(&core.repairer);
    core.env.job("activity", examine::record(core.clone()));
    transfer::start(&core.mover, joining);
}

impl Node {
    /// Starts the services; requests are answered when this returns.
    ///
    /// # Errors
    /// [`StartError`] when the configuration makes no cluster with this node in it.
    pub fn start(parts: Parts, env: &Env) -> BoxFuture<'_, Result<Self, StartError>> {
        // Boxed, as the end is, so that a node is compiled with this crate, and not with each that starts one.
        Box::pin(Self::start_now(parts, env))
    }

    async fn start_now(parts: Parts, env: &Env) -> Result<Self, StartError> {
        let Parts { cluster, engine, endpoint, links, timeouts, bounds, clock_drift, hints_max, .. } = parts;
        let Parts { gossip, oversight, trees: kept, ownership: OwnershipParts { data_dir, joining }, .. } = parts;
        let (ownership, known) = Ownership::open(data_dir.as_deref(), &cluster).map_err(StartError::Layout)?;

        let id = ClusterHash::node_id(&cluster.node);
        let view = first_view(cluster, known)?;
        let hash = *view.hash();
        let places = Places::new(hash, view.info().partitions);
        let trees = Arc::new(Trees::new(&view, engine.epoch()));
        let peers = Peers::new(&endpoint, &links, id, env);
        let followed = trees.clone();
        let views = Arc::new(Views::new(view, peers.clone(), move |next| followed.follow(next)));

        let (gossip, prepared) = Gossip::prepare(&views, &peers, gossip, env)?;
        if let Some(path) = kept.clone() {
            load_trees(path, hash, &trees, env).await?;
        }

        let storage = env.child();
        let background = env.child();
        let meters = Arc::new(Meters::default());
        let replica = Replica::start(engine, (places, id), clock_drift, meters.clone(), trees, hints_max, &storage);
        peers.reconcile(&views.latest());

        let base = Base {
            id,
            places,
            views,
            replica,
            peers,
            gossip,
            in_flight: InFlight::default(),
            by_layout: InFlight::default(),
            pace: Arc::new(Pace::new(timeouts.background)),
            meters,
            reap_after: timeouts.reap_after,
            env: background,
        };

        let ownership = Arc::new(ownership);
        let repairer = Repairer::new(base.clone(), ownership.clone(), timeouts.replica, env);
        let patience = Patience { replica: timeouts.replica, hedge: timeouts.hedge };
        let coordinator = Coordinator::new(base.clone(), patience);
        let core = Arc::new(Core {
            puts: Table::new(coordinator.clone()),
            coordinator,
            mover: Arc::new(Mover { repairer: repairer.clone(), ownership }),
            repairer,
            base,
            gate: StartupGate::default(),
            clients: Admission::new(bounds),
            nodes: Admission::new(Bounds::NODES),
            process: oversight,
            slow_log: SlowLog::default(),
            hour: Hour::new(),
            rounds: Rounds::default(),
            timeouts,
            started: tokio::time::Instant::now(),
            watchers: Watchers::default(),
        });

        start_services(&core, joining);
        endpoint.serve(Serve(core.clone()));
        gossip::start(core.clone(), &core.gossip, prepared);
        Ok(Self { core, endpoint, storage, trees: kept })
    }

    /// Looks at the node from outside, also while it shuts down.
    pub fn observer(&self) -> Observer {
        Observer(self.core.clone())
    }

    /// Asks this node on behalf of clients that another listener of the process serves.
    pub fn local(&self) -> Local {
        Local::new(self.core.clone())
    }

    /// Goes on with another description of the cluster: connects to members that are new or have moved, and forgets
    /// those that are gone. Requests under way end with the one they began with.
    ///
    /// # Errors
    /// When it contradicts itself, or is of another cluster than the node was started in; nothing has changed then.
    pub fn update(&self, cluster: ClusterInfo) -> Result<(), StartError> {
        let view = self.core.view();
        let old = view.info();
        let new = &cluster;
        if (&old.cluster, old.partitions, &old.node) != (&new.cluster, new.partitions, &new.node) {
            return Err(StartError::Another(new.cluster.clone()));
        }

        self.core.views.change(|_| Some(cluster))?;
        Ok(())
    }

    /// Shows other certificates from now on, and trusts what they trust: in new connections, in its record, in
    /// credentials. Connections that exist stay as they are, so no request notices.
    ///
    /// # Errors
    /// [`RenewError`] when they are not this node's or nobody would accept them; the old ones then stay in use.
    pub async fn renew(&self, material: &TlsMaterial) -> Result<(), RenewError> {
        let node = self.core.view().info().node.clone();
        if *material.identity() != Identity::Node(node.clone()) {
            return Err(RenewError::Another { found: material.identity().clone(), node });
        }

        let provider = self.endpoint.provider();
        let wall_ms = self.core.env.wall_ms();
        let untrusted = |error: rustls::Error| RenewError::Untrusted(error.to_string());
        material.verify_chain(material.chain(), provider, wall_ms).map_err(untrusted)?;

        self.endpoint.reload(material)?;
        let told = self.core.gossip.call(|reply| DriverCommand::Renew(Box::new(material.clone()), reply)).await;
        Ok(told.ok_or(RenewError::Busy)??)
    }

    /// The layout by which this node works, and how far it has come with it.
    pub fn layout(&self) -> Shown {
        self.core.mover.show()
    }

    /// The members as this node sees them.
    ///
    /// # Errors
    /// When the node is ending.
    pub async fn members(&self) -> Result<MembersReport, ServeError> {
        status::members(&self.core).await
    }

    /// Waits until it turns out that another process runs under this node's name and was there first: this one should
    /// end. Never, in health.
    pub async fn yielded(&self) {
        self.core.gossip.yielded.cancelled().await;
    }

    /// Ends in order: the others are told, then no new requests, those in flight answered, what they left behind
    /// finished or kept as hints, the storage closed cleanly.
    ///
    /// # Errors
    /// [`StoreError`] when the storage could not be closed cleanly: nothing acknowledged is lost, but it will have a
    /// new epoch at the next start.
    pub fn shutdown(self) -> BoxFuture<'static, Result<(), StoreError>> {
        Box::pin(self.shutdown_now())
    }

    async fn shutdown_now(self) -> Result<(), StoreError> {
        let budget = Budget::new(self.core.timeouts.shutdown);
        recovery::send_final_checkpoint(&self.core.repairer, (budget.left() / 8).min(LAST_WORD)).await;

        let gossip = &self.core.gossip;
        if !gossip.yielded.is_cancelled() {
            // Most who hear it ask others from then on, so it is worth half of the time.
            gossip.leave(budget.left() / 2).await;
        }

        let mut dropped = gossip.env.shutdown(budget.left() / 4).await;
        self.core.env.stop();
        self.endpoint.close(budget.left() / 2).await;
        dropped += self.core.env.shutdown(budget.left() / 2).await;
        dropped += self.storage.shutdown(budget.left() / 2).await;
        if dropped > 0 {
            tracing::warn!(dropped, "tasks did not end in time and were dropped");
        }

        if let Some(path) = self.trees {
            let hash = *self.core.places.hash();
            let replica = self.core.replica.clone();
            // Nothing is written any more. Without the file the storage is read at the next start, and that is all.
            let saving = self.core.env.blocking(move || trees::file::save(&path, &hash, replica.trees()));
            match tokio::time::timeout(budget.left(), saving).await {
                Ok(Some(Err(error))) => tracing::warn!(%error, "the hash trees could not be kept"),
                Ok(_) => {}
                Err(_) => tracing::warn!("no time to keep the hash trees"),
            }
        }

        self.core.replica.close().await
    }
}
