//! Diagnostic messages: a node's own state, its view of its peers, the last hour's traffic, the state of one key, and
//! the execution of one request.
//!
//! The compatibility rules in [`crate::rpc`] apply. These messages carry observations only; callers interpret
//! them.

use dynamomini_common::meter::Distribution;
use dynamomini_model::connect_failure::ConnectFailureCause;
use dynamomini_model::types::{Namespace, NamespaceUsage, NodeName, Quota, Site};
use dynamomini_model::version::{Dot, Stamp};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::data::{GetRequest, KeyRead, PutAck, PutRequest};
use crate::error::ServeError;
use crate::gc::GcReport;
use crate::gossip::MemberState;
use crate::relay::SiteLag;
use crate::tasks::Task;

/// A request for diagnostics.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExamineRequest {
    /// Report the node's state and its view of its peers.
    Node,
    /// Report the client traffic of the last hour.
    Hour,
    /// Report the node's record for a key. Also report the owners for which the node holds a hint about that key.
    Key {
        /// The namespace of the key.
        namespace: Namespace,
        key: Blob,
    },
    /// Execute a request and report which nodes took part.
    Explain(ExplainableRequest),
    /// Report the node's tombstones.
    Tombstones,
    /// Report the node's memory use and recent client traffic.
    Load,
    /// Report the address of the node's Redis listener.
    RedisAddress,
    /// Report the node's [`NodeDetails`]. See [`NodeReport::SUPPLEMENTS`].
    Details,
}

/// The requests that can be explained. This is a separate type so that requests cannot be nested recursively.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExplainableRequest {
    /// As `Request::Get`.
    Get(GetRequest),
    /// As `Request::Put`.
    Put(PutRequest),
    /// As `Request::Set`.
    Set(PutRequest),
}

/// The replies, in the same order as the variants of `ExamineRequest`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExamineReply {
    /// The node's state and its view of its peers.
    Node(Box<NodeReport>),
    /// The traffic in consecutive intervals, oldest first.
    Hour(Vec<TrafficInterval>),
    Key(KeyState),
    /// The outcome and explanation of the request.
    Explained(Box<Explained>),
    Tombstones(GcReport),
    Load(NodeLoad),
    /// The `host:port` that Redis clients connect to, or `None` if the node does not serve them.
    RedisAddress(Option<String>),
    Details(NodeDetails),
}

/// The part of a node's report that release 0.3.0 has added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDetails {
    /// The background jobs that keep failing.
    pub failing_jobs: Vec<FailingJob>,
    /// The limitations that Redis clients have recently hit.
    pub redis_limitations: Vec<RedisLimitation>,
    /// The version of the node's catalog, or `None` if the node has not reported it.
    pub catalog_version: Option<u64>,
    /// The reasons why the node's certificate revocation lists may be out of date.
    pub crl_problems: Vec<String>,
    /// The names of the findings that the node's configuration accepts as known risks.
    pub accepted_findings: Vec<String>,
    /// The shortest round-trip time to each other site that the node is connected to, in microseconds.
    pub site_rtts_us: Vec<(Site, u64)>,
    /// The atomic namespaces that a restore has locked, each with the milliseconds since the restore's latest step.
    /// This is an [optional field](crate::fields).
    #[serde(skip)]
    pub restores: Vec<(Namespace, u64)>,
    /// The member that is out of date, and whether it is returning. This is an optional field too.
    #[serde(skip)]
    pub out_of_date: Option<(NodeName, bool)>,
    /// While garbage collection is blocked, the time until the node rejects new keys if its memory keeps filling at the
    /// same rate. This is an optional field too.
    #[serde(skip)]
    pub memory_lasts_ms: Option<u64>,
    /// The namespaces that are within a tenth of their quotas, and that cannot evict keys. This is an optional field too.
    #[serde(skip)]
    pub tight_quotas: Vec<QuotaUsage>,
    /// The nodes that have put off their automatic join, each with the reason. This is an optional field too.
    #[serde(skip)]
    pub held_joins: Vec<(NodeName, String)>,
    /// The namespaces that aim for fewer than three copies, although the node knows of no operator who has chosen that.
    /// This is an optional field too.
    #[serde(skip)]
    pub unchosen_copies: Vec<Namespace>,
    /// While the node evicts keys for lack of memory, the number of live keys that it holds in caches. This is an
    /// optional field too.
    #[serde(skip)]
    pub cache_keys_in_shortage: Option<u64>,
    /// The links to the peers that the node is connected to. This is an optional field too.
    #[serde(skip)]
    pub links: Vec<LinkReport>,
    /// The certificates that administrators and clients have recently used although their renewal was overdue. This is
    /// an optional field too.
    #[serde(skip)]
    pub client_certificates: Vec<CertificateExpiry>,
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
    /// The step that fails, with the peer or partition that it concerns.
    pub step: String,
    /// The number of consecutive failures.
    pub attempts: u32,
    /// The time since the first of those failures.
    pub duration_ms: u64,
    /// The last error.
    pub error: String,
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

/// A node's state and its view of its peers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeReport {
    pub node: NodeName,
    /// The node's software version.
    pub version: String,
    /// The advertised address of the data plane.
    pub quic: String,
    /// The advertised gossip address.
    pub gossip: String,
    /// Seconds since the node started serving.
    pub uptime_s: u64,
    /// The node's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The reasons why the node is not ready. Empty if it is ready.
    pub not_ready: Vec<String>,
    pub storage: StorageState,
    /// The space on the disk that holds the data directory, if the operating system reports it.
    pub disk: Option<DiskSpace>,
    /// The process's file descriptor usage, if the operating system reports it.
    pub files: Option<OpenFiles>,
    /// The settings that must be the same on all nodes, by name.
    pub settings: Vec<(String, String)>,
    /// Nodes of earlier releases list the replication factors of their configuration that the layout overrides. That is no
    /// problem, so the list is now empty and ignored.
    pub overridden: Vec<String>,
    /// The certificates in the node's chain, up to and including the CA, that are overdue for renewal.
    pub certificates: Vec<CertificateExpiry>,
    /// The peers that the node considers not fully healthy.
    pub peers: Vec<PeerReport>,
    /// The node's anti-entropy state.
    pub repair: RepairState,
    /// The recently written key that has the most siblings. `None` if no such key had enough siblings for a warning.
    pub siblings: Option<SiblingWarning>,
    /// The number of hints that the node holds for other nodes.
    pub hints: u64,
    /// The node's long-running tasks.
    pub tasks: Vec<Task>,
    /// The node's tombstones. This field is not sent, because the encoding of this struct cannot change. The caller
    /// fills it in from the response to [`ExamineRequest::Tombstones`]. It stays empty if the node runs an older
    /// release.
    #[serde(skip)]
    pub gc: GcReport,
    /// Like `gc`, the caller fills this field in, from [`ExamineRequest::Details`].
    #[serde(skip)]
    pub details: NodeDetails,
}

impl NodeReport {
    /// The requests for the fields that are not sent with the report.
    pub const SUPPLEMENTS: [ExamineRequest; 2] = [ExamineRequest::Tombstones, ExamineRequest::Details];

    /// Fills in a field from the reply to one of the [`Self::SUPPLEMENTS`].
    pub fn supplement(&mut self, reply: ExamineReply) {
        match reply {
            ExamineReply::Tombstones(gc) => self.gc = gc,
            ExamineReply::Details(details) => self.details = details,
            _ => {}
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageState {
    /// The name of the storage engine.
    pub engine: String,
    /// The store's health as a single word.
    pub health: String,
    /// The reason, if the health is not `ok`.
    pub reason: String,
    /// The number of keys, including tombstones.
    pub keys: u64,
    /// The size in bytes, as reported by the engine.
    pub bytes: u64,
    /// Records that failed their checksum in the last hour.
    pub corrupt: u64,
    /// Problems of the engine, as pairs of a description and a remedy. Most problems are reported as a
    /// [`StorageAlert`], whose description starts with a known prefix. A description without such a prefix comes from
    /// the Redis engine, and explains how the Redis server may lose data.
    pub risks: Vec<(String, String)>,
}

/// A problem of a storage engine. No field can be added to [`StorageState`], because its encoding is fixed. An alert
/// is therefore sent as an entry of [`StorageState::risks`] whose description starts with a known prefix. Older
/// releases simply display that entry as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StorageAlert {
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
}

impl StorageAlert {
    /// Returns the description to send for this alert.
    pub fn encode(self, evidence: &str) -> String {
        format!("{}{evidence}", self.prefix())
    }

    /// Splits a description into its alert and evidence. Returns `None` if it is not an alert.
    pub fn decode(description: &str) -> Option<(Self, &str)> {
        let alerts = [
            Self::MemoryLow,
            Self::OutOfMemory,
            Self::RecordsLost,
            Self::NoMemoryLimit,
            Self::DiskLow,
            Self::RecurringErrors,
        ];
        alerts.into_iter().find_map(|alert| Some((alert, description.strip_prefix(alert.prefix())?)))
    }

    fn prefix(self) -> &'static str {
        match self {
            Self::MemoryLow => "low memory: ",
            Self::OutOfMemory => "out of memory: ",
            Self::RecordsLost => "lost records: ",
            Self::NoMemoryLimit => "no memory limit: ",
            Self::DiskLow => "low disk space: ",
            Self::RecurringErrors => "recurring errors: ",
        }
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
    /// Milliseconds since the last gossip datagram from the peer.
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
    /// The cause of `error`. This is an [optional field](crate::fields).
    #[serde(skip)]
    pub reported_cause: Option<ConnectFailureCause>,
}

impl ConnectFailure {
    /// Returns the cause of the failure to connect to `peer`. If the report has none, derives it from the message.
    pub fn cause(&self, peer: &NodeName) -> ConnectFailureCause {
        match self.reported_cause {
            Some(cause) => cause,
            None if self.error.contains(&format!("node {peer} is too old")) => ConnectFailureCause::OldRelease,
            None if self.error.contains("certificate") => ConnectFailureCause::Certificate,
            None => ConnectFailureCause::Other,
        }
    }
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
}

/// A node's local state for one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyState {
    /// The record.
    pub content: KeyContent,
    /// The owners for which this node holds a hint about the key.
    pub hints: Vec<NodeName>,
    /// The node's wall clock, which determines expiry, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// With Redis storage, the arguments with which `redis-cli` reads the record on the node's host. This is an
    /// [optional field](crate::fields).
    #[serde(skip)]
    pub redis_arguments: Option<Vec<String>>,
}

/// The data stored under a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyContent {
    Nothing,
    /// The record is unreadable for the given reason. It will be repaired from another replica.
    Unreadable(String),
    Record {
        /// The record's digest, which is equal on replicas with the same state.
        digest: u64,
        /// The record's versions, including tombstones and expired values.
        versions: Vec<StoredVersion>,
    },
}

/// One version of a key as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVersion {
    /// The dot that identifies the write.
    pub dot: Dot,
    /// The timestamp that the coordinator assigned to the write.
    pub stamp: Stamp,
    /// The expiry time in milliseconds since the Unix epoch, if any.
    pub expires_at: Option<u64>,
    /// The size of the value in bytes, or `None` for a tombstone.
    pub bytes: Option<u64>,
}

/// The outcome of an explained request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExplainedOutcome {
    /// As `Reply::Get`.
    Get(Vec<Result<KeyRead, ServeError>>),
    /// As `Reply::Put`.
    Put(Vec<Result<PutAck, ServeError>>),
    /// The request as a whole was rejected or failed.
    Failed(ServeError),
}

/// A report on the execution of a request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Explained {
    /// The outcome of the request.
    pub outcome: ExplainedOutcome,
    /// The node that coordinated the request.
    pub coordinator: NodeName,
    /// Microseconds from the request's arrival to this reply.
    pub elapsed_us: u64,
    /// A human-readable summary of the time spent in each stage on the coordinator.
    pub stages: String,
    /// The requests that the coordinator sent to peers, in order.
    pub peer_calls: Vec<PeerCall>,
}

/// A request from a coordinator to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerCall {
    pub node: NodeName,
    /// The request type.
    pub kind: String,
    /// The send time, in microseconds after the client's request arrived.
    pub sent_us: u64,
    /// The time of the response, in microseconds after the client's request arrived. `None` if the peer had not
    /// responded when the request finished.
    pub responded_us: Option<u64>,
    /// The error, if the request to the peer failed.
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Epoch, NodeId};
    use dynamomini_model::version::Actor;

    use super::*;
    use crate::golden::hex;
    use crate::rpc::{Reply, Request};

    fn name(name: &str) -> NodeName {
        name.parse().unwrap()
    }

    #[test]
    fn request_encoding_is_stable() {
        assert_eq!(hex(&Request::Examine(ExamineRequest::Node)), "1d00");
        assert_eq!(hex(&ExamineRequest::Hour), "01");
        let key = ExamineRequest::Key { namespace: Namespace::default(), key: Blob::copy(b"k") };
        assert_eq!(hex(&key), "020764656661756c74016b");
        let get = GetRequest {
            namespace: Namespace::default(),
            keys: Vec::new(),
            r: None,
            strict: false,
            sloppy: false,
            headers_only: false,
        };
        assert_eq!(hex(&ExamineRequest::Explain(ExplainableRequest::Get(get))), "03000764656661756c74000000");
    }

    #[test]
    fn node_report_encoding_is_stable() {
        let report = NodeReport {
            gc: GcReport::default(),
            details: NodeDetails::default(),
            node: name("n"),
            version: "v".to_owned(),
            quic: "q".to_owned(),
            gossip: "g".to_owned(),
            uptime_s: 1,
            wall_ms: 2,
            not_ready: vec!["x".to_owned()],
            storage: StorageState { health: "ok".to_owned(), keys: 3, bytes: 4, corrupt: 5, ..StorageState::default() },
            disk: Some(DiskSpace { free: 6, total: 7 }),
            files: Some(OpenFiles { open: 8, limit: 9 }),
            settings: vec![("a".to_owned(), "b".to_owned())],
            overridden: Vec::new(),
            certificates: vec![CertificateExpiry { subject: "s".to_owned(), is_leaf: true, not_after_s: 1 }],
            peers: vec![PeerReport {
                name: name("p"),
                state: MemberState::Failed,
                since_ms: 10,
                connect_failure: Some(ConnectFailure {
                    address: "a".to_owned(),
                    error: "w".to_owned(),
                    duration_ms: 11,
                    reported_cause: Some(ConnectFailureCause::Other),
                }),
                losses: 12,
                indirect_probes: 13,
                silent_ms: 14,
            }],
            repair: RepairState { verified_ms: Some(15), rejected: vec![(name("p"), 16)], stuck: Vec::new() },
            siblings: Some(SiblingWarning { namespace: "d".to_owned(), siblings: 17, ago_ms: 18 }),
            hints: 19,
            tasks: Vec::new(),
        };
        let pinned = "00016e0176017101670102010178\
                      00026f6b0003040500010607010809010161016200010173010201\
                      0170020a01016101770b0c0d0e010f01017010000101641112 1300";
        assert_eq!(hex(&ExamineReply::Node(Box::new(report))), pinned.replace(' ', ""));
    }

    #[test]
    fn reported_cause_overrides_the_text() {
        use ConnectFailureCause::{Certificate, OldRelease, Other};

        for (error, reported_cause, expected) in [
            ("address certificate-host:7400: not found", Some(Other), Other),
            ("reworded", Some(OldRelease), OldRelease),
            ("its certificate has expired", None, Certificate),
            ("node p is too old to run next to version 0.3.0", None, OldRelease),
            ("node n is too old to run next to version 0.3.0", None, Other),
        ] {
            let failure =
                ConnectFailure { address: "a".to_owned(), error: error.to_owned(), duration_ms: 0, reported_cause };
            assert_eq!(failure.cause(&name("p")), expected, "{error}");
        }
    }

    #[test]
    fn other_reply_encodings_are_stable() {
        let interval = TrafficInterval {
            ago_ms: 1,
            length_ms: 2,
            puts: 3,
            gets: 4,
            scans: 5,
            failures: 6,
            ..TrafficInterval::default()
        };
        assert_eq!(hex(&ExamineReply::Hour(vec![interval])), "010101020304050600000000");
        let dot = Dot { actor: Actor { node: NodeId(1), epoch: Epoch(2) }, counter: 3 };
        let version = StoredVersion { dot, stamp: Stamp::default(), expires_at: Some(4), bytes: None };
        let content = KeyContent::Record { digest: 5, versions: vec![version] };
        let state = KeyState { content, hints: vec![name("n")], wall_ms: 6, redis_arguments: None };
        assert_eq!(hex(&ExamineReply::Key(state)), "02020501010203000104 0001016e06".replace(' ', ""));
        let call = PeerCall { node: name("n"), kind: "v".to_owned(), sent_us: 1, responded_us: Some(2), error: None };
        let explained = Explained {
            outcome: ExplainedOutcome::Put(Vec::new()),
            coordinator: name("c"),
            elapsed_us: 3,
            stages: "s".to_owned(),
            peer_calls: vec![call],
        };
        let explained = Reply::Examined(ExamineReply::Explained(Box::new(explained)));
        assert_eq!(hex(&explained), "1b030100 0163030173 01016e017601010200".replace(' ', ""));
    }
}
