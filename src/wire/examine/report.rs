//! [`NodeReport`]: the facts about one node, from which every status and every finding is derived.
//!
//! The report is [encoded with field names](crate::named), so its structs can gain fields that have a default. The
//! exception is a struct that [`v5`](super::v5) or [`NodeStatus`] also sends by position.

use std::fmt;
use std::ops::{Add, Sub};

use dynamomini_common::meter::Distribution;
use dynamomini_model::connect_failure::ConnectFailureCause;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Epoch, Namespace, NamespaceUsage, NodeId, NodeName, Quota, Site};
use dynamomini_placement::redis_routes::{RedisRoutes, SettingConflict};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::gc::GcReport;
use crate::gossip::{MemberState, MemberStatus};
use crate::hints::HintsFor;
use crate::relay::SiteLag;
use crate::status::{LayoutStatus, NodeStatus, PeerStatus, ProcessUsage};
use crate::sync::SyncStatus;
use crate::tasks::Task;

/// The value of [`PeerReport::silent_ms`] for a member of the layout that gossip does not know.
pub const NEVER_HEARD_MS: u64 = u64::MAX;

/// The fields of a [`NodeReport`] that a caller needs. The other fields keep their defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReportScope {
    /// Only `not_ready`, `sentinel_master` and `redis_routes`. The node waits for neither its store nor gossip.
    Readiness,
    /// All fields except `details`.
    Status,
    /// All fields except `stats`. Only administrators and members may request this scope.
    Health,
}

/// A node's state and its view of its peers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeReport {
    pub node: NodeName,
    /// The reasons why the node is not ready. Empty if it is ready.
    #[serde(default)]
    pub not_ready: Vec<NotReady>,
    /// The master that the node names to Sentinel clients.
    pub sentinel_master: Option<NodeId>,
    /// The node's configured mapping of Redis keys, or `None` if it has no Redis listener.
    pub redis_routes: Option<RedisRoutes>,
    /// The node's software version.
    #[serde(default)]
    pub version: String,
    /// Seconds since the node started serving.
    #[serde(default)]
    pub uptime_s: u64,
    /// The advertised address of the data plane.
    #[serde(default)]
    pub quic: String,
    /// The advertised gossip address.
    #[serde(default)]
    pub gossip: String,
    #[serde(default)]
    pub storage: StorageState,
    /// The number of hints that the node holds for other nodes.
    #[serde(default)]
    pub hints: u64,
    /// The members that the node considers not fully healthy.
    #[serde(default)]
    pub peers: Vec<PeerReport>,
    /// The version of the node's catalog, or `None` if the node has not reported it.
    pub catalog_version: Option<u64>,
    /// The member that is out of date according to that catalog.
    pub out_of_date: Option<OutOfDateMember>,
    /// The names of the findings that the node's configuration accepts as known risks.
    #[serde(default)]
    pub accepted_findings: Vec<String>,
    #[serde(default)]
    pub stats: NodeStats,
    #[serde(default)]
    pub details: NodeDetails,
}

impl NodeReport {
    /// Returns a report whose other fields have their defaults.
    pub fn new(node: NodeName) -> Self {
        Self {
            node,
            not_ready: Vec::new(),
            sentinel_master: None,
            redis_routes: None,
            version: String::new(),
            uptime_s: 0,
            quic: String::new(),
            gossip: String::new(),
            storage: StorageState::default(),
            hints: 0,
            peers: Vec::new(),
            catalog_version: None,
            out_of_date: None,
            accepted_findings: Vec::new(),
            stats: NodeStats::default(),
            details: NodeDetails::default(),
        }
    }

    /// Checks whether the node is not ready because of `cause`.
    pub fn is_not_ready_because(&self, cause: NotReadyCause) -> bool {
        self.not_ready.iter().any(|reason| reason.cause == cause)
    }

    /// Returns the descriptions of the reasons why the node is not ready.
    pub fn not_ready_texts(&self) -> Vec<String> {
        self.not_ready.iter().map(|reason| reason.text.clone()).collect()
    }
}

/// The counters, latencies and progress of a node, which `status` and `top` show.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStats {
    /// The epoch of the store.
    pub epoch: u64,
    /// The connections to the members of the layout and to all other connected nodes.
    pub peers: Vec<PeerConnection>,
    pub membership: Membership,
    /// Named counters since the node started.
    pub counters: Vec<(String, u64)>,
    /// The process's resource usage, if the operating system reports it.
    pub process: Option<ProcessUsage>,
    /// The number of open connections, inbound and outbound.
    pub connections: u64,
    /// The number of requests in flight.
    pub in_flight: u64,
    /// Request latency from arrival to reply, by request type, since the node started.
    pub requests: Vec<(String, Distribution)>,
    /// Storage latency, by operation, since the node started.
    pub storage: Vec<(String, Distribution)>,
    /// The node's anti-entropy status.
    pub sync: SyncStatus,
    /// The hints that the node holds, by destination.
    pub hints_for: Vec<HintsFor>,
    /// Whether the node has finished counting its stored hints after startup. Until then, the counts may be too low.
    pub hints_counted: bool,
    pub layout: LayoutStatus,
}

/// The part of a report that only administrators and members may read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeDetails {
    /// The node's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The number of records that failed their checksum in the last hour.
    pub corrupt_records: u64,
    pub storage_alerts: Vec<StorageAlert>,
    /// The space on the disk that holds the data directory, if the operating system reports it.
    pub disk: Option<DiskSpace>,
    /// The process's file descriptor usage, if the operating system reports it.
    pub files: Option<OpenFiles>,
    /// The settings that must be the same on all nodes, by name.
    pub settings: Vec<(String, String)>,
    /// The settings because of which the node rejects some Redis keys.
    pub route_conflicts: Vec<SettingConflict>,
    /// The cluster's last successful backup.
    pub last_backup: Option<BackupAge>,
    /// The certificates in the node's chain, up to and including the CA, that are overdue for renewal.
    pub certificates: Vec<CertificateExpiry>,
    /// The certificates that administrators and clients have recently used although their renewal was overdue.
    pub client_certificates: Vec<CertificateExpiry>,
    /// The certificates in the Redis listener's own chain that are overdue for renewal.
    pub redis_certificates: Vec<CertificateExpiry>,
    /// The connections of the Redis listener, if the node has one.
    pub redis_connections: Option<RedisConnections>,
    /// The errors of the reloads after which the node has kept its earlier certificates or users.
    pub rejected_reloads: Vec<String>,
    /// The problems of the configuration and its files that would keep the node from starting again.
    pub start_problems: Vec<String>,
    /// The reasons why the node's certificate revocation lists may be out of date.
    pub crl_problems: Vec<String>,
    /// The node's anti-entropy state.
    pub repair: RepairState,
    /// The recently written key that has the most siblings. `None` if no such key had enough siblings for a warning.
    pub siblings: Option<SiblingWarning>,
    /// The node's long-running tasks that have not ended.
    pub tasks: Vec<Task>,
    /// The node's tombstones.
    pub gc: GcReport,
    /// While garbage collection is blocked, the time until the node rejects new keys if its memory keeps filling at the
    /// same rate.
    pub memory_lasts_ms: Option<u64>,
    /// The node's memory use and recent client traffic, or `None` if the node has not reported them.
    pub load: Option<NodeLoad>,
    /// The [`TrafficInterval::requests`] of `load`, whose encoding omits them.
    pub requests: RequestCounts,
    /// The background jobs that keep failing.
    pub failing_jobs: Vec<FailingJob>,
    /// The limitations that Redis clients have recently hit.
    pub redis_limitations: Vec<RedisLimitation>,
    /// The links to the peers that the node is connected to.
    pub links: Vec<LinkReport>,
    /// The shortest round-trip time to each other site that the node is connected to, in microseconds.
    pub site_rtts_us: Vec<(Site, u64)>,
    /// The atomic namespaces that a restore has locked, each with the milliseconds since the restore's latest step.
    pub restores: Vec<(Namespace, u64)>,
    /// The namespaces that are within a tenth of their quotas, and that cannot evict keys.
    pub tight_quotas: Vec<QuotaUsage>,
    /// While the node evicts keys for lack of memory, the number of live keys that it holds in caches.
    pub cache_keys_in_shortage: Option<u64>,
    /// The nodes that have put off their automatic join, each with the reason.
    pub held_joins: Vec<(NodeName, String)>,
    /// The namespaces that aim for fewer than three copies, although the node knows of no operator who has chosen that.
    pub unchosen_copies: Vec<Namespace>,
    /// The largest key group that the node stores.
    pub largest_group: Option<LargestGroup>,
}

/// The age of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupAge {
    /// The time since the backup started.
    pub age_ms: u64,
    /// The age from which the next backup is overdue, if there is a schedule.
    pub overdue_after_ms: Option<u64>,
}

impl From<NodeReport> for NodeStatus {
    /// Formats a report of the scope [`ReportScope::Status`].
    fn from(report: NodeReport) -> Self {
        let not_ready = report.not_ready_texts();
        let NodeReport { node, version, uptime_s, storage, hints, stats, .. } = report;
        let health = storage.health.as_str();
        Self {
            node,
            version,
            uptime_s,
            engine: storage.engine,
            epoch: Epoch(stats.epoch),
            health: if storage.reason.is_empty() { health.to_owned() } else { format!("{health}: {}", storage.reason) },
            keys: storage.keys,
            bytes: storage.bytes,
            hints,
            peers: stats.peers.into_iter().map(PeerStatus::from).collect(),
            counters: stats.counters,
            gossip: stats.membership.to_string(),
            process: stats.process,
            connections: stats.connections,
            in_flight: stats.in_flight,
            not_ready,
            requests: stats.requests,
            storage: stats.storage,
            sync: stats.sync,
            hints_for: stats.hints_for,
            hints_counted: stats.hints_counted,
            layout: stats.layout,
        }
    }
}

/// A reason why a node is not ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotReady {
    pub cause: NotReadyCause,
    /// The description for operators.
    pub text: String,
    /// Whether the node waits for other members, which `text` names.
    pub waits_for_members: bool,
}

impl NotReady {
    /// Returns a reason that does not involve waiting for members.
    pub fn new(cause: NotReadyCause, text: impl Into<String>) -> Self {
        Self { cause, text: text.into(), waits_for_members: false }
    }
}

/// The causes of unreadiness on which programs base decisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotReadyCause {
    /// The node is comparing its store with what the other members remember.
    StartupCheck,
    /// A namespace of the node's configuration is not atomic yet.
    Conversion,
    /// The node was removed from the cluster.
    Removed,
    /// Any other cause, including one that this release does not know.
    #[serde(other)]
    Other,
}

/// The health and size of a node's store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageState {
    /// The name of the storage engine.
    pub engine: String,
    pub health: StorageHealth,
    /// The reason, if the store is not healthy.
    pub reason: String,
    /// Whether the store is down because one of its files was deleted.
    pub has_deleted_file: bool,
    /// The number of keys, including tombstones.
    pub keys: u64,
    /// The size in bytes, as reported by the engine.
    pub bytes: u64,
}

impl Default for StorageState {
    fn default() -> Self {
        Self {
            engine: String::new(),
            health: StorageHealth::Ok,
            reason: String::new(),
            has_deleted_file: false,
            keys: 0,
            bytes: 0,
        }
    }
}

impl StorageState {
    /// Checks whether `keys` and `bytes` are known. See [`NodeStatus::has_size`].
    pub fn has_size(&self) -> bool {
        self.bytes > 0
    }
}

/// A problem of a storage engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageAlert {
    pub kind: AlertKind,
    /// The observation that shows the problem.
    pub evidence: String,
    /// The recommended action.
    pub remedy: String,
}

impl StorageAlert {
    /// Returns an alert with these fields.
    pub fn new(kind: AlertKind, evidence: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { kind, evidence: evidence.into(), remedy: remedy.into() }
    }
}

/// The kinds of [`StorageAlert`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlertKind {
    /// Memory usage is close to the limit.
    MemoryLow,
    /// The node rejects new keys.
    OutOfMemory,
    /// The store has lost records. They have not been repaired, and no operator has accepted the loss.
    RecordsLost,
    /// The Redis server has no `maxmemory`.
    NoMemoryLimit,
    /// The disk of the Redis server has little room for rewriting its append-only file.
    DiskLow,
    /// The disk or the connection to the Redis server keeps returning errors.
    RecurringErrors,
    /// A setting of the Redis server allows it to lose data. Only nodes of 0.5.0 report this.
    MayLoseData,
    /// A kind that this release does not know.
    #[serde(other)]
    Unknown,
}

/// A member that is out of date after a long absence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutOfDateMember {
    pub name: NodeName,
    /// Whether the member has come back, and is comparing its records with those of the other owners.
    pub is_returning: bool,
}

/// A summary of the members as a node's gossip sees them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Membership {
    /// The numbers of live members and of all members.
    Counted { alive: usize, total: usize },
    /// The reason why gossip has not listed the members.
    Unknown(String),
}

impl Membership {
    /// Counts the members.
    pub fn count(members: &[MemberStatus]) -> Self {
        let alive = members.iter().filter(|member| member.state == MemberState::Alive).count();
        Self::Counted { alive, total: members.len() }
    }
}

impl Default for Membership {
    fn default() -> Self {
        Self::Unknown(String::new())
    }
}

impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Counted { alive, total } => write!(f, "{alive}/{total} alive"),
            Self::Unknown(reason) => f.write_str(reason),
        }
    }
}

/// A node's connection to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerConnection {
    pub name: NodeName,
    /// The address of the peer's data plane.
    pub quic: String,
    pub state: ConnectionState,
    /// The round-trip time in microseconds, while connected.
    pub rtt_us: Option<u64>,
}

impl PeerConnection {
    /// Checks whether the connection is established.
    pub fn is_up(&self) -> bool {
        self.state == ConnectionState::Up
    }
}

/// The state of a [`PeerConnection`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectionState {
    Up,
    Connecting,
    Down {
        /// The error of the last attempt.
        error: String,
        /// Whether the peer is out of date after a long absence.
        is_out_of_date: bool,
    },
}

impl From<PeerConnection> for PeerStatus {
    fn from(PeerConnection { name, quic, state, rtt_us }: PeerConnection) -> Self {
        let state = match state {
            ConnectionState::Up => "up".to_owned(),
            ConnectionState::Connecting => "connecting".to_owned(),
            ConnectionState::Down { error, is_out_of_date: false } => format!("down: {error}"),
            ConnectionState::Down { error, is_out_of_date: true } => {
                format!("down: {error}{}", Self::OUT_OF_DATE_SUFFIX)
            }
        };
        Self { name, quic, state, rtt_us }
    }
}

/// A node's view of a peer that is not fully healthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReport {
    pub name: NodeName,
    /// The peer's state according to gossip.
    pub state: MemberState,
    /// The time spent in that state, in milliseconds.
    pub since_ms: u64,
    /// The failure to connect to the peer's data plane. `None` if connected or during the first attempt.
    pub connect_failure: Option<ConnectFailure>,
    /// The number of times that the node recently lost contact with the peer.
    pub losses: u32,
    /// The number of consecutive probes that succeeded only indirectly, because gossip datagrams did not get through.
    pub indirect_probes: u32,
    /// Milliseconds since the last gossip datagram from the peer, or [`NEVER_HEARD_MS`].
    pub silent_ms: u64,
}

/// An address that cannot be reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectFailure {
    pub address: String,
    /// The error of the last attempt.
    pub error: String,
    /// The time for which the address has been unreachable, in milliseconds.
    pub duration_ms: u64,
    /// The cause of `error`.
    pub cause: ConnectFailureCause,
}

/// A node's measurements of its link to a peer. Loss is measured for the packets that the node sends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReport {
    pub peer: NodeName,
    /// The smoothed round-trip time, in microseconds.
    pub rtt_us: u64,
    /// The congestion window, in bytes.
    pub window: u64,
    /// The share of recent packets that were lost, in parts per million.
    pub loss_ppm: u32,
    /// The number of recent occasions on which packets were found to be lost. An outage is one occasion.
    pub loss_events: u32,
    /// The time since the last loss, or `None` if no packet has been lost.
    pub since_loss_ms: Option<u64>,
}

impl LinkReport {
    /// Returns the share of recent packets that were lost, from 0 to 1.
    pub fn loss(&self) -> f64 {
        f64::from(self.loss_ppm) / 1e6
    }
}

/// A node's memory use and recent client traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLoad {
    /// The memory that the process uses, in bytes, if the operating system reports it.
    pub memory: Option<u64>,
    /// The memory limit in bytes, if the storage engine enforces one.
    pub memory_limit: Option<u64>,
    /// The traffic of the last 30 to 60 seconds.
    pub traffic: TrafficInterval,
    /// The writes that the node has not yet delivered to each other site.
    pub site_lag: Vec<SiteLag>,
}

/// A node's client traffic during one interval.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficInterval {
    /// Milliseconds since the interval ended. The time is relative because clocks may differ.
    pub ago_ms: u64,
    pub length_ms: u64,
    /// Keys written.
    pub puts: u64,
    /// Keys read.
    pub gets: u64,
    /// Pages scanned.
    pub scans: u64,
    /// Reads and writes that failed to reach a quorum.
    pub failures: u64,
    /// Write latency.
    pub put: Distribution,
    /// Read latency.
    pub get: Distribution,
    /// The completed requests. This is an [optional field](crate::fields).
    #[serde(skip)]
    pub requests: RequestCounts,
}

/// The reads, writes and scans of clients, by outcome. Each attempt counts as a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestCounts {
    /// The requests that succeeded, or whose error is the client's concern, such as an unmet condition.
    pub served: u64,
    /// The requests that the cluster was unable to serve, for example for lack of a quorum.
    pub failed: u64,
    /// The requests that exceeded a limit, or the capacity of the node.
    pub rejected: u64,
}

impl Add for RequestCounts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            served: self.served.saturating_add(other.served),
            failed: self.failed.saturating_add(other.failed),
            rejected: self.rejected.saturating_add(other.rejected),
        }
    }
}

impl Sub for RequestCounts {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            served: self.served.saturating_sub(other.served),
            failed: self.failed.saturating_sub(other.failed),
            rejected: self.rejected.saturating_sub(other.rejected),
        }
    }
}

/// The largest key group on a node. The sizes are those of keys, headers and values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargestGroup {
    /// The namespace.
    pub namespace: Namespace,
    /// The hash tag, without its braces.
    pub tag: Blob,
    /// A lower bound for the size of the group.
    pub bytes: u64,
    /// The size of all records on the node.
    pub node_bytes: u64,
}

/// The quota of a namespace, and one node's estimate of its usage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaUsage {
    /// The namespace.
    pub namespace: Namespace,
    /// The namespace's limits and eviction policy.
    pub quota: Quota,
    /// The namespace's live data in the whole cluster.
    pub usage: NamespaceUsage,
}

/// Something that Redis clients have tried and that this server does not support.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedisLimitation {
    /// The command, script or feature.
    pub subject: String,
    /// The recommended action.
    pub remedy: String,
    /// The most recent clients.
    pub clients: Vec<String>,
    /// The number of attempts.
    pub count: u64,
    /// The time since the last attempt.
    pub ago_ms: u64,
}

/// A background job that keeps failing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingJob {
    /// The name of the job, as in the metrics.
    pub job: String,
    /// The step that fails.
    pub step: String,
    /// The peer or partition that the step concerns. Empty if it has no subject.
    pub subject: String,
    /// The number of consecutive failures.
    pub attempts: u32,
    /// The time since the first of those failures.
    pub duration_ms: u64,
    /// The last error.
    pub error: String,
}

impl FailingJob {
    /// Returns the step, followed by its subject in parentheses if it has one.
    pub fn step_with_subject(&self) -> String {
        if self.subject.is_empty() { self.step.clone() } else { format!("{} ({})", self.step, self.subject) }
    }
}

/// The space on a disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    /// The space available to the node.
    pub free: u64,
    /// The total capacity.
    pub total: u64,
}

/// The file descriptor usage of a process, including sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFiles {
    pub open: u64,
    /// The limit on open file descriptors.
    pub limit: u64,
}

/// The connections of a Redis listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedisConnections {
    pub open: u64,
    pub limit: u64,
    /// The number of connections that were rejected at the limit since the node started.
    pub rejected: u64,
}

/// The expiry of a certificate.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CertificateExpiry {
    /// The certificate's subject.
    pub subject: String,
    /// Whether this is the node's own certificate rather than that of an issuing CA.
    pub is_leaf: bool,
    /// The last second of validity, counted from the Unix epoch.
    pub not_after_s: i64,
}

/// The state of anti-entropy between a node and the other owners of its partitions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairState {
    /// The node compares each of its partitions with every other owner. This is the age, in milliseconds, of the most
    /// outdated of these comparisons. `None` if some of them have not happened yet.
    pub verified_ms: Option<u64>,
    /// For each peer, the number of partitions that cannot converge because one side rejects the other's records.
    pub rejected: Vec<(NodeName, u64)>,
    /// For each peer, the number of partitions whose comparison has failed many times in a row.
    pub stuck: Vec<(NodeName, u64)>,
}

/// A key with many siblings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiblingWarning {
    /// The key's namespace. The key itself is user data and is not reported.
    pub namespace: String,
    /// The number of siblings.
    pub siblings: u64,
    /// Milliseconds since the key was written.
    pub ago_ms: u64,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::blob;
    use crate::named::Named;

    #[test]
    fn only_the_name_is_required() {
        let sent = blob::encode(&Named(BTreeMap::from([("node", "n1"), ("unknown", "x")])));
        assert_eq!(blob::decode(&sent.0), Ok(Named(NodeReport::new("n1".parse().unwrap()))));
    }

    #[test]
    fn unknown_causes_and_alerts_are_decoded() {
        let sent = blob::encode(&Named(("NewCause", "NewAlert")));
        assert_eq!(blob::decode(&sent.0), Ok(Named((NotReadyCause::Other, AlertKind::Unknown))));
    }
}
