//! The public status of a node, which is derived from its [report](crate::examine::NodeReport).
//!
//! The compatibility rules in [`crate::rpc`] apply.

use std::time::Duration;

use dynamomini_common::meter::Distribution;
use dynamomini_model::types::{Epoch, NodeName};
use dynamomini_placement::layout::Stage;
use serde::{Deserialize, Serialize};

use crate::hints::HintsFor;
use crate::sync::SyncStatus;

/// The beginning of the entry in [`NodeStatus::not_ready`] of a node that is comparing its store with what the other
/// members remember. 0.5.0 searches for this phrase.
pub const STARTUP_CHECK_PENDING: &str = "the startup check has not finished";
/// The end of the reason why a node is not ready while a namespace of its configuration is becoming atomic. 0.5.0
/// searches for this phrase too.
pub const CONVERSION_PENDING: &str = "is not atomic yet";

/// The status of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's name.
    pub node: NodeName,
    /// The node's software version.
    pub version: String,
    /// Seconds since the node started serving.
    pub uptime_s: u64,
    /// The name of the storage engine.
    pub engine: String,
    /// The epoch of the store.
    pub epoch: Epoch,
    /// The store's health as a single word, followed by the reason if it is not `ok`.
    pub health: String,
    /// The number of keys in the store, including tombstones and hints.
    pub keys: u64,
    /// The size of the store in bytes, as reported by the engine. See [`NodeStatus::has_size`].
    pub bytes: u64,
    /// The number of hints that the node holds for other nodes.
    pub hints: u64,
    /// The peers as this node sees them.
    pub peers: Vec<PeerStatus>,
    /// Named counters since the node started.
    pub counters: Vec<(String, u64)>,
    /// A short summary of the gossip membership, such as `3/3 alive`.
    pub gossip: String,
    /// The process's resource usage, if the operating system reports it.
    pub process: Option<ProcessUsage>,
    /// The number of open connections, inbound and outbound.
    pub connections: u64,
    /// The number of requests in flight.
    pub in_flight: u64,
    /// The reasons why the node is not ready. Empty if it is ready.
    pub not_ready: Vec<String>,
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
    /// A summary of the node's layout.
    pub layout: LayoutStatus,
}

impl NodeStatus {
    /// Checks whether `keys` and `bytes` are known. A node reports both as 0 if its store does not respond. A store
    /// that responds is never empty, because it holds the node's own records.
    pub fn has_size(&self) -> bool {
        self.bytes > 0
    }
}

/// A summary of a node's layout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutStatus {
    /// The version of the layout.
    pub version: u64,
    /// The ownership change in progress, if any.
    pub change: Option<ChangeStatus>,
    /// An empty list, which 0.5.0 expects at this position of the encoding.
    #[serde(default)]
    padding: Vec<String>,
}

impl LayoutStatus {
    /// Returns a summary with these fields.
    #[doc(hidden)]
    pub fn new(version: u64, change: Option<ChangeStatus>) -> Self {
        Self { version, change, padding: Vec::new() }
    }
}

/// A summary of an ownership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeStatus {
    /// The layout version in which the change started.
    pub since: u64,
    /// The current stage of the change.
    pub stage: Stage,
    /// A short description of the change for each affected member.
    pub what: Vec<String>,
    /// The number of partitions that the node still has to fetch. If namespaces have different replication factors, a
    /// partition is counted once for each replication factor.
    pub copies_left: u64,
}

/// The resource usage of a process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessUsage {
    /// The process ID.
    pub pid: u32,
    /// User and system CPU time since the process started.
    pub cpu: Duration,
    /// Resident memory, in bytes.
    pub resident: u64,
    /// Virtual memory, in bytes.
    pub virtual_bytes: u64,
    /// The number of open file descriptors, including sockets.
    pub open_files: u64,
    /// The limit on open file descriptors.
    pub open_files_max: u64,
    /// The number of threads.
    pub threads: u64,
    /// The start time, in seconds since the Unix epoch.
    pub started_s: u64,
}

/// A peer as a node sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The peer's name.
    pub name: NodeName,
    /// The address of the peer's data plane.
    pub quic: String,
    /// `up`, `connecting`, or `down` with the last error.
    pub state: String,
    /// Round-trip time in microseconds, when connected.
    pub rtt_us: Option<u64>,
}

impl PeerStatus {
    /// The end of `state` for a peer that is down and out of date.
    pub const OUT_OF_DATE_SUFFIX: &str = " (out of date)";
}
