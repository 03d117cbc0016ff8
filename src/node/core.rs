//! The state that a node's services share.

use std::ops::Deref;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use dynamomini_atomic::AtomicNamespaces;
use dynamomini_common::disk_wait::DiskWait;
use dynamomini_common::headroom::Headroom;
use dynamomini_common::log_limiter::LogLimiter;
use dynamomini_coordinator::Coordinator;
use dynamomini_handles::NodeHandles;
use dynamomini_model::types::{Namespace, NodeId};
use dynamomini_ownership::Rebalancer;
use dynamomini_placement::layout::Layout;
use dynamomini_repair::Repairer;
use dynamomini_transport::tls::ServerCertificate;
use tokio::time::Instant;

use crate::activity::ActivityHistory;
use crate::admission::Admission;
use crate::audit::AuditLog;
use crate::client_gate::ClientGate;
use crate::client_list::ClientLister;
use crate::conflict_changes::ConflictChanges;
use crate::exclusion::ExclusionState;
use crate::process_host::ProcessHost;
use crate::pubsub::Relay;
use crate::rate_limit::RateLimiter;
use crate::redis_limitations::RedisLimitations;
use crate::redis_meters::RedisMeters;
use crate::report_cache::ReportCache;
use crate::route_check::RouteCheck;
use crate::timeouts::Timeouts;
use crate::watch::Watchers;

/// The shared state of a running node.
pub(crate) struct Core {
    pub(super) base: NodeHandles,
    /// Coordinates client requests.
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) atomic: Arc<AtomicNamespaces>,
    /// Runs hinted handoff, anti-entropy and recovery.
    pub(crate) repairer: Arc<Repairer>,
    /// Runs ownership changes.
    pub(crate) rebalancer: Arc<Rebalancer>,
    /// The initial layout according to this node's configuration.
    pub(crate) founding_layout: Layout,
    pub(crate) conflict_changes: ConflictChanges,
    /// The namespaces in the setting `redis.databases`.
    pub(crate) redis_databases: OnceLock<Vec<Namespace>>,
    pub(crate) route_check: RouteCheck,
    pub(crate) timeouts: Timeouts,
    /// Holds client requests after startup and after a pause, until the node has caught up with its peers.
    pub(crate) client_gate: ClientGate,
    /// Rejects client requests once this node is removed or revoked.
    pub(crate) exclusion: Arc<ExclusionState>,
    pub(crate) audit: AuditLog,
    pub(crate) rate_limiter: Arc<RateLimiter>,
    /// Admission control for client requests.
    pub(crate) client_admission: Arc<Admission>,
    /// Admission control for requests from other nodes.
    pub(crate) node_admission: Arc<Admission>,
    pub(crate) headroom: Arc<Headroom>,
    pub(crate) process: ProcessHost,
    /// Limits the wait of a report for the free space of the disk.
    pub(crate) disk: DiskWait,
    /// Limits the wait of a report for the check of the configuration, which may be on another disk.
    pub(crate) config_disk: DiskWait,
    /// Whether the node is about to shut down. It still serves requests, but is not ready.
    pub(crate) is_draining: AtomicBool,
    pub(crate) slow_log: LogLimiter,
    pub(crate) redis_meters: Arc<RedisMeters>,
    pub(crate) redis_limitations: Arc<RedisLimitations>,
    pub(crate) client_lister: ClientLister,
    pub(crate) pubsub: Arc<Relay>,
    /// The `host:port` of the node's Redis listener. It is set when that listener starts serving.
    pub(crate) redis_address: OnceLock<String>,
    /// The certificate that the Redis listener presents instead of the node's.
    pub(crate) redis_certificate: parking_lot::Mutex<Option<Arc<ServerCertificate>>>,
    /// The master that the Redis listener names to Sentinel clients.
    pub(crate) sentinel_vote: parking_lot::Mutex<Option<NodeId>>,
    /// The client activity of the last hour.
    pub(crate) activity: ActivityHistory,
    /// The cached health and activity reports of all members.
    pub(crate) reports: ReportCache,
    pub(crate) started: Instant,
    /// The clients that are waiting for a change to the cluster view.
    pub(crate) watchers: Watchers,
}

impl Core {
    /// Checks whether the gate is open for a request that arrived at the given time, and the cluster's time is known.
    pub(crate) fn is_current(&self, arrived: Instant) -> bool {
        self.client_gate.is_open(arrived) && self.env.clock().is_known()
    }

    /// Waits until the gate is open, and then for the cluster's time.
    pub(crate) async fn wait_until_current(&self) {
        self.client_gate.pass().await;
        self.wait_for_time().await;
    }

    /// Waits briefly for the cluster's time if it is unknown, unless no member is connected.
    pub(crate) async fn wait_for_time(&self) {
        if !self.env.clock().is_known() {
            self.gossip.wait_for_clocks().await;
        }
    }
}

impl Deref for Core {
    type Target = NodeHandles;

    fn deref(&self) -> &NodeHandles {
        &self.base
    }
}
