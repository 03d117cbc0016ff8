//! A running node. It wires together the store, the network, membership and replication, and starts and stops them in
//! order.
//!
//! Start with [`Node::start`]. `serve` is the entry point for requests, which it passes through `rights`, `rate_limit`
//! and `admission` to the `coordinator` and `atomic` crates. `status`, `metrics` and `examine` report on the node, and
//! `admin` serves those reports over HTTP. This crate reads no configuration files and prints nothing.

mod abbreviation;
mod activity;
#[cfg(feature = "admin")]
pub mod admin;
mod admission;
mod audit;
mod backup;
mod catalog;
mod client_gate;
mod client_list;
mod conflict_changes;
mod conflict_job;
mod conversion;
mod core;
mod examine;
mod exclusion;
mod key_count;
pub mod limits;
mod local;
mod merge;
mod metrics;
mod observer;
mod own_state;
mod process_host;
mod pubsub;
mod rate_limit;
mod readiness;
mod redis_limitations;
mod redis_meters;
mod report_cache;
mod request;
mod rights;
mod route_check;
mod route_job;
mod serve;
mod status;
mod tasks;
mod timeouts;
mod watch;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use admission::AdmissionLimits;
pub use audit::{AUDIT_TARGET, AuditOutcome};
pub use client_list::{ClientDirectory, ClientList};
use dynamomini_common::disk_wait::DiskWait;
use dynamomini_common::env::Env;
use dynamomini_common::log_limiter::LogLimiter;
use dynamomini_coordinator::{Coordinator, ReplicaTimeouts};
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::gossip;
use dynamomini_membership::members::gossip::{DriverCommand, Gossip, GossipError, GossipParts};
pub use dynamomini_membership::members::outages::Outage;
use dynamomini_membership::members::peers::Peers;
use dynamomini_membership::members::views::Views;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::rate_limits::RateLimits;
use dynamomini_model::types::{ClusterName, Namespace, NodeName};
use dynamomini_ownership::{JoinRole, Ownership, Rebalancer};
use dynamomini_placement::catalog::Catalog;
use dynamomini_placement::layout::Layout;
pub use dynamomini_placement::redis_mapping::RedisMapping;
pub use dynamomini_placement::redis_routes::RedisRoutes;
use dynamomini_placement::view::{ClusterView, ViewError};
pub use dynamomini_repair::recovery::{ClusterMapping, Founding};
use dynamomini_repair::{Repairer, recovery};
use dynamomini_replica::in_flight::InFlight;
use dynamomini_replica::locator::KeyLocator;
use dynamomini_replica::pace::Pace;
use dynamomini_replica::stats::Meters;
use dynamomini_replica::trees::Trees;
use dynamomini_replica::{Replica, ReplicaSettings, trees};
use dynamomini_storage::{Engine, MemoryProbe, MemoryUsage, StoreError};
use dynamomini_transport::link::LinkSettings;
use dynamomini_transport::tls::{ServerCertificate, TlsError};
use dynamomini_transport::{Endpoint, Identity, TlsMaterial};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::gossip::MembersReport;
use dynamomini_wire::layout::LayoutReport;
use dynamomini_wire::rpc::ClusterInfo;
pub use examine::query_report;
pub use exclusion::Exclusion;
use futures_util::future::BoxFuture;
pub use key_count::KeyCount;
pub use local::{LocalClient, Principal, RedisAddress, Resources, SentinelVote};
pub use observer::{Observer, Overview, Share};
pub use process_host::{Host, NoHost, ProcessHost, UsageDetails};
pub use pubsub::{Coverage, Interest, Relay, Subscribers};
pub use rate_limit::Receipt;
pub use redis_limitations::RedisLimitations;
pub use redis_meters::{DisconnectReason, RedisMeters, ScriptAbortReason};
pub use report_cache::{Activity, Examination};
pub use timeouts::Timeouts;

use crate::activity::ActivityHistory;
use crate::admission::Admission;
use crate::audit::AuditLog;
use crate::client_gate::ClientGate;
use crate::client_list::ClientLister;
use crate::conflict_changes::ConflictChanges;
use crate::core::Core;
use crate::rate_limit::RateLimiter;
use crate::report_cache::ReportCache;
use crate::serve::Serve;
use crate::timeouts::TimeBudget;
use crate::watch::Watchers;

/// The maximum time spent sending the final checkpoint to the peers at shutdown.
const FINAL_CHECKPOINT_TIMEOUT: Duration = Duration::from_millis(500);

/// The inputs for starting a node: its settings, an open store and an open network endpoint.
#[derive(Debug)]
pub struct Parts {
    /// The cluster description. [`ClusterInfo::node`] names this node, which must be one of the members.
    pub cluster: ClusterInfo,
    /// The open storage engine.
    pub engine: Engine,
    /// The open network endpoint.
    pub endpoint: Endpoint,
    /// The settings for connections to other members.
    pub links: LinkSettings,
    /// The timeouts.
    pub timeouts: Timeouts,
    /// The admission limits for client requests.
    pub admission_limits: AdmissionLimits,
    /// The rate limits for clients and namespaces.
    pub rate_limits: RateLimits,
    /// The maximum number of per-key hints that this node stores for any one other node. It must not exceed
    /// [`limits::HINTS_PER_TARGET_MAX`]. Once the maximum is reached, the node stores one hint for each bucket that has
    /// missed writes, instead of one hint for each key.
    pub hints_max: u64,
    /// The number of write loops, from 1 to [`limits::WRITE_LOOPS_MAX`]. Each loop serves a share of the partitions.
    pub write_loops: usize,
    /// The maximum amount by which another node's timestamp may be ahead of the local wall clock. A timestamp that is
    /// further ahead does not advance this node's hybrid logical clock.
    pub clock_drift: Duration,
    /// The gossip settings.
    pub gossip: GossipParts,
    /// The settings for ownership changes.
    pub ownership: OwnershipParts,
    /// The hooks into the enclosing process.
    pub process: ProcessHost,
    /// The file in which the hash trees are saved at shutdown. Without it, every start rebuilds them from the store.
    pub trees: Option<PathBuf>,
}

/// A node's settings for ownership changes.
#[derive(Debug, Clone, Default)]
pub struct OwnershipParts {
    /// The directory for the layout, this node's votes and the list of the members that it waits for. With `None`, they
    /// are not persisted.
    pub data_dir: Option<PathBuf>,
    /// The role to request if this node is not in the layout. With `None`, the node waits to be added.
    pub joining: Option<JoinRole>,
    /// Whether the node may start a new cluster, if it is a founding member with an empty store.
    pub founding: Founding,
    /// The Redis mapping of a cluster that this node founds.
    pub redis_mapping: RedisMapping,
}

/// An error from starting a node.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The cluster description is inconsistent.
    #[error(transparent)]
    View(#[from] ViewError),
    /// Gossip failed to start.
    #[error(transparent)]
    Gossip(#[from] GossipError),
    /// The layout cannot be read.
    #[error("failed to read the layout in the data directory: {0}; check that the node's user can read it")]
    Layout(io::Error),
    /// The list of the namespaces that keep siblings cannot be read.
    #[error("failed to read the file `siblings` in the data directory: {0}; check that the node's user can read it")]
    Siblings(io::Error),
    /// The file with the saved hash trees could not be emptied or removed after it was read. The node must not run in
    /// this state, because a later start would load the same trees, which would be stale by then.
    #[error("failed to truncate or remove the saved hash trees in {path}: {error}; remove the file manually", path = path.display())]
    Trees {
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// The description that was passed to `Node::update` has a different cluster name, partition count or node name
    /// than the running node. None of these can change while a node runs.
    #[error(
        "the description of cluster {0} does not match the running node's cluster name, partition count or node name"
    )]
    Another(ClusterName),
}

/// An error from reloading a node's certificates. After such an error, the node keeps using its current certificates.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    /// The certificate belongs to another identity.
    #[error("the certificate belongs to {found}, but this is node {node}: issue a certificate for this node")]
    Another {
        /// The identity in the certificate.
        found: Identity,
        /// This node's name.
        node: NodeName,
    },
    /// The certificate is not trusted, so no member would accept it.
    #[error("the certificate is not trusted by the CA in tls.ca ({0}): renew it with that CA")]
    Untrusted(String),
    /// The certificate is revoked, so no member would accept it.
    #[error("the certificate has been revoked: issue a new certificate with a new key")]
    Revoked,
    /// The certificate or key is unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The node is starting or shutting down.
    #[error("failed to announce the certificate because gossip is not responding; will retry")]
    Busy,
}

/// Returns the initial view, using the configured layout or the saved one, whichever is newer.
fn initial_view(cluster: ClusterInfo, saved: Option<Layout>, catalog: Arc<Catalog>) -> Result<ClusterView, StartError> {
    let newer = saved.filter(|saved| saved.version > cluster.layout.version);
    let info = newer.map_or_else(|| cluster.clone(), |saved| cluster.with_layout(saved));
    Ok(ClusterView::with_catalog(info, catalog)?)
}

/// Loads the hash trees that were saved at the last shutdown.
async fn load_trees(path: PathBuf, hash: ClusterHash, trees: &Arc<Trees>, env: &Env) -> Result<(), StartError> {
    let loaded = env.blocking({
        let path = path.clone();
        let trees = trees.clone();
        move || trees::file::load(&path, &hash, &trees)
    });

    let interrupted = || Err(io::Error::other("loading was interrupted"));
    let partitions = loaded.await.unwrap_or_else(interrupted).map_err(|error| StartError::Trees { path, error })?;
    tracing::debug!(partitions, "loaded saved hash trees");
    Ok(())
}

/// Starts the background work of a node.
fn start_jobs(core: &Arc<Core>, joining: Option<JoinRole>) {
    let gate_core = core.clone();
    core.env.spawn("gate", async move { gate_core.client_gate.run(&gate_core.rebalancer, &gate_core.exclusion).await });
    core.exclusion.refresh(&core.rebalancer);
    core.env.job("exclusion", core.exclusion.clone().run(core.rebalancer.clone()));
    dynamomini_repair::start(&core.repairer);
    dynamomini_eviction::start(&core.atomic);
    core.env.job("self_test", core.replica.clone().run_self_tests(core.env.clone()));
    core.env.job("activity", examine::record_activity(core.clone()));
    let checking_core = core.clone();
    let check_siblings = move |namespace| conversion::check_final(checking_core.clone(), namespace);
    dynamomini_ownership::start(&core.rebalancer, joining, Box::new(check_siblings));
    core.env.job("convert", conflict_job::run(core.clone()));
}

/// A running node.
pub struct Node {
    core: Arc<Core>,
    endpoint: Endpoint,
    /// The task scope of the replica's loops. It is shut down last, because the other services may write until they
    /// stop.
    storage: Env,
    /// The file for saving the hash trees.
    trees: Option<PathBuf>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("node", &self.core.view().info().node).finish_non_exhaustive()
    }
}

impl Node {
    /// Loads the state that [`Self::start`] loads from the data directory.
    ///
    /// # Errors
    /// Fails if `start` would fail because of that state or the cluster description.
    pub fn check(mut cluster: ClusterInfo, data_dir: &Path) -> Result<(), StartError> {
        let (_, saved, catalog) = Ownership::open(Some(data_dir), &cluster).map_err(StartError::Layout)?;
        ConflictChanges::open(Some(data_dir), &mut cluster).map_err(StartError::Siblings)?;
        initial_view(cluster, saved, catalog)?;
        Ok(Gossip::check_files(data_dir)?)
    }

    /// Starts the node. It serves requests once this returns.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the cluster description is invalid, or if saved state cannot be loaded.
    pub fn start(parts: Parts, env: &Env) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(Self::assemble(parts, env))
    }

    async fn assemble(parts: Parts, env: &Env) -> Result<Self, StartError> {
        // Nodes that share a process each have their own view of the time.
        let env = &env.with_clock(Arc::default());
        let Parts { engine, endpoint, links, timeouts, admission_limits, clock_drift, hints_max, .. } = parts;
        let Parts { mut cluster, gossip, process, trees: trees_path, .. } = parts;
        let OwnershipParts { data_dir, joining, founding, redis_mapping } = parts.ownership;
        let (ownership, saved, catalog) = Ownership::open(data_dir.as_deref(), &cluster).map_err(StartError::Layout)?;
        let conflict_changes =
            ConflictChanges::open(data_dir.as_deref(), &mut cluster).map_err(StartError::Siblings)?;

        let id = ClusterHash::node_id(&cluster.node);
        let founding_layout = cluster.layout.clone();
        let view = initial_view(cluster, saved, catalog)?;
        let hash = *view.hash();
        let locator = KeyLocator::new(hash, view.info().partitions);
        let trees = Arc::new(Trees::new(&view, engine.epoch()));
        let peers = Peers::new(&endpoint, &links, id, env);
        let view_trees = trees.clone();
        let views = Arc::new(Views::new(view, peers.clone(), move |next| view_trees.apply_view(next)));

        let (gossip, prepared) = Gossip::prepare(&views, &peers, gossip, env)?;
        if let Some(path) = trees_path.clone() {
            load_trees(path, hash, &trees, env).await?;
        }

        let storage = env.child();
        let background = env.child();
        let meters = Arc::new(Meters::default());
        let settings = ReplicaSettings { clock_drift, hints_max, write_loops: parts.write_loops };
        let replica = Replica::start(engine, (locator, id), settings, meters.clone(), trees, &storage);
        peers.reconcile(&views.latest());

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
            pace: Arc::new(Pace::new(timeouts.background_p99)),
            meters,
            reap_after: timeouts.reap_after,
            out_of_date_after: timeouts.out_of_date_after,
            env: background,
        };

        let ownership = Arc::new(ownership);
        let repairer =
            Repairer::new(base.clone(), ownership.clone(), timeouts.replica, data_dir, founding, redis_mapping, env);
        let replica_timeouts = ReplicaTimeouts { replica: timeouts.replica, hedge: timeouts.hedge };
        let coordinator = Coordinator::new(base.clone(), replica_timeouts);
        let headroom = base.replica.headroom.clone();
        let round_memory = coordinator.round_memory.clone();
        let redis_meters: Arc<RedisMeters> = Arc::default();
        let core = Arc::new(Core {
            pubsub: Relay::start(&coordinator, redis_meters.clone()),
            atomic: dynamomini_atomic::start(&coordinator),
            coordinator,
            rebalancer: Arc::new(Rebalancer { repairer: repairer.clone(), ownership }),
            repairer,
            client_gate: ClientGate::new(base.gossip.pauses.clone()),
            activity: ActivityHistory::new(&base.meters),
            base,
            founding_layout,
            conflict_changes,
            exclusion: Arc::default(),
            audit: AuditLog::default(),
            rate_limiter: RateLimiter::new(parts.rate_limits),
            client_admission: Admission::new(admission_limits, headroom.clone()),
            node_admission: Admission::for_nodes(headroom.clone(), round_memory),
            headroom,
            process,
            disk: DiskWait::default(),
            config_disk: DiskWait::default(),
            is_draining: AtomicBool::new(false),
            slow_log: LogLimiter::new(limits::SLOW_LOGGED_PER_SECOND, Duration::from_secs(1)),
            redis_meters,
            redis_limitations: Arc::default(),
            client_lister: ClientLister::new(),
            redis_address: OnceLock::new(),
            redis_databases: OnceLock::new(),
            route_check: route_check::RouteCheck::default(),
            redis_certificate: parking_lot::Mutex::new(None),
            sentinel_vote: parking_lot::Mutex::new(None),
            reports: ReportCache::default(),
            timeouts,
            started: tokio::time::Instant::now(),
            watchers: Watchers::default(),
        });

        let rate_limiter = core.rate_limiter.clone();
        core.views.on_catalog(move |catalog| rate_limiter.set_catalog_limits(catalog.rate_limits()));
        catalog::follow_redis_mapping(&core);
        catalog::enforce_revocations(&core);
        dynamomini_ownership::restrict(&core.rebalancer).await;
        start_jobs(&core, joining);
        endpoint.serve(Serve(core.clone()));
        gossip::start(core.clone(), &core.gossip, prepared);
        Ok(Self { core, endpoint, storage, trees: trees_path })
    }

    /// Keeps requests within the memory limit that `probe` reports. Only the first call has an effect.
    pub fn limit_memory(&self, probe: MemoryProbe) {
        self.core.headroom.measure_with(move || probe.measure().map(MemoryUsage::headroom));
    }

    /// Makes the namespaces atomic that the configuration declares so. Their requests wait until the cluster has agreed
    /// on that. Call this at most once.
    pub fn make_atomic(&self, namespaces: BTreeSet<Namespace>) {
        if !namespaces.is_empty() {
            self.core.atomic.set_configured(namespaces.clone());
            let core = self.core.clone();
            let check_keys =
                move |namespace, deadline| conversion::check_keys(core.clone(), namespace, false, deadline);
            let job =
                dynamomini_ownership::convert::run(self.core.rebalancer.clone(), namespaces, Box::new(check_keys));
            self.core.env.job("convert", job);
        }
    }

    /// Records the setting `redis.databases`, which imports, exports and backups ask for. Only the first call has an effect.
    pub fn set_redis_databases(&self, namespaces: Vec<Namespace>) {
        self.core.redis_databases.get_or_init(|| namespaces);
    }

    /// Starts to compare the routes of this node's Redis listener with the cluster's. Call this before the listener serves
    /// clients. Only the first call has an effect.
    pub fn check_redis_routes(&self, routes: RedisRoutes) {
        if self.core.route_check.own.set(routes.clone()).is_ok() {
            self.core.env.job("catalog", route_job::run(self.core.clone(), routes));
        }
    }

    /// Returns a read-only handle to the node, which stays usable during shutdown.
    pub fn observer(&self) -> Observer {
        Observer(self.core.clone())
    }

    /// Returns the entry point for other listeners in this process.
    pub fn local(&self) -> LocalClient {
        LocalClient::new(self.core.clone())
    }

    /// Switches to a new cluster description: connects to new or moved members, and forgets removed ones. Requests in
    /// flight finish with the description that they started with.
    ///
    /// # Errors
    /// Fails without any change if the description is inconsistent or belongs to another cluster.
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

    /// Returns the certificates, CAs and CRLs in use.
    pub fn tls_material(&self) -> Arc<TlsMaterial> {
        self.endpoint.trust().material()
    }

    /// Switches to new certificates, CAs and CRLs. Peers that are no longer trusted are disconnected, and no other
    /// request is interrupted.
    ///
    /// # Errors
    /// Returns a [`RenewError`] if the new certificate is not this node's or is not trusted. The old certificate then
    /// stays in use.
    pub async fn renew(&self, material: &TlsMaterial) -> Result<(), RenewError> {
        let node = self.core.view().info().node.clone();
        if *material.identity() != Identity::Node(node.clone()) {
            return Err(RenewError::Another { found: material.identity().clone(), node });
        }

        let provider = self.endpoint.provider();
        let wall_ms = self.core.env.host_ms();
        let untrusted = |error: rustls::Error| RenewError::Untrusted(error.to_string());
        material.verify_chain(material.chain(), provider, wall_ms).map_err(untrusted)?;

        // Reject a revoked certificate only if it is new. If a new CRL lists the certificate that is already in use,
        // the reload must go ahead so that the CRL takes effect.
        if *material.certificate() != self.endpoint.certificate() && self.endpoint.trust().is_revoked(material) {
            return Err(RenewError::Revoked);
        }

        self.endpoint.reload(material)?;
        let announced = self.core.gossip.call(|reply| DriverCommand::Renew(Box::new(material.clone()), reply)).await;
        Ok(announced.ok_or(RenewError::Busy)??)
    }

    /// Sets the certificate that the Redis listener presents on new connections, instead of the node's.
    pub fn set_redis_certificate(&self, certificate: ServerCertificate) {
        *self.core.redis_certificate.lock() = Some(Arc::new(certificate));
    }

    /// Returns this node's layout and its progress in any ownership change.
    pub fn layout(&self) -> LayoutReport {
        self.core.rebalancer.show()
    }

    /// Returns the members as this node sees them.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn members(&self) -> Result<MembersReport, ServeError> {
        status::members(&self.core).await
    }

    /// Waits until gossip discovers that another process, which started earlier, is running under this node's name.
    /// This process should then exit. If there is no such conflict, the future never completes.
    pub async fn lost_name_conflict(&self) {
        self.core.gossip.lost_name_conflict.cancelled().await;
    }

    /// Makes the node report that it is not ready, so that load balancers move away before it shuts down. It keeps serving.
    pub fn start_draining(&self) {
        self.core.is_draining.store(true, Ordering::Relaxed);
    }

    /// Shuts down gracefully. The node notifies the other members, stops accepting requests, and completes the requests
    /// in flight. It then finishes replicating their writes, or stores hints for them, and closes the store.
    ///
    /// # Errors
    /// Returns a [`StoreError`] if the store was not closed cleanly. No acknowledged write is lost, but the store gets
    /// a new epoch at the next start.
    pub fn shutdown(self) -> BoxFuture<'static, Result<(), StoreError>> {
        Box::pin(async move {
            let budget = TimeBudget::new(self.core.timeouts.shutdown);
            self.core.pubsub.close((budget.remaining() / 8).min(limits::PUBSUB_ACK_TIMEOUT)).await;
            recovery::send_final_checkpoint(
                &self.core.repairer,
                (budget.remaining() / 8).min(FINAL_CHECKPOINT_TIMEOUT),
            )
            .await;

            let gossip = &self.core.gossip;
            if !gossip.lost_name_conflict.is_cancelled() {
                // Once members know that this node is leaving, they stop sending it requests. This is important enough to
                // spend up to half of the remaining time on it.
                gossip.leave(budget.remaining() / 2).await;
            }

            let mut dropped = gossip.env.shutdown(budget.remaining() / 4).await;
            self.core.env.stop();
            self.endpoint.close(budget.remaining() / 2).await;
            dropped += self.core.env.shutdown(budget.remaining() / 2).await;
            dropped += self.storage.shutdown(budget.remaining() / 2).await;
            if dropped > 0 {
                tracing::warn!(dropped, "dropped tasks that did not finish before the shutdown timeout");
            }

            if let Some(path) = self.trees {
                let hash = *self.core.locator.hash();
                let replica = self.core.replica.clone();
                // All writes have finished, so the hash trees can be saved. A failure to save them is harmless: the next
                // start rebuilds them.
                let saving = self.core.env.blocking(move || trees::file::save(&path, &hash, replica.trees()));
                match tokio::time::timeout(budget.remaining(), saving).await {
                    Ok(Some(Err(error))) => {
                        tracing::warn!(%error, "failed to save the hash trees; the next start will rebuild them")
                    }
                    Ok(_) => {}
                    Err(_) => tracing::warn!("timed out saving the hash trees; the next start will rebuild them"),
                }
            }

            self.core.replica.close().await
        })
    }
}
