//! Diagnostic messages: a node's report, the last hour's traffic, the state of one key, and the execution of one
//! request.
//!
//! The compatibility rules in [`crate::rpc`] apply. These messages carry observations only; callers interpret
//! them.

mod report;
pub mod v5;

use dynamomini_model::types::{Namespace, NamespaceUsage, NodeName};
use dynamomini_model::version::{Dot, Stamp};
pub use report::*;
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::data::{GetRequest, KeyRead, PutAck, PutRequest};
use crate::error::ServeError;
use crate::gc::GcReport;
use crate::named::Named;

/// A request for diagnostics.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ExamineRequest {
    /// The first part of a health report in [protocol 5](v5).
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
    /// One of the [`v5::SUPPLEMENTS`]: report the node's tombstones.
    Tombstones,
    /// One of the [`v5::SUPPLEMENTS`]: report the node's memory use and recent client traffic.
    Load,
    /// Report the address of the node's Redis listener.
    RedisAddress,
    /// One of the [`v5::SUPPLEMENTS`]: report the rest of a health report.
    Details,
    /// Return the node's report. This needs a connection for which [`v5::is_needed`] is false.
    Report(ReportScope),
    /// Report the size of each namespace on the node.
    Sizes,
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
    Node(Box<v5::Report>),
    /// The traffic in consecutive intervals, oldest first.
    Hour(Vec<TrafficInterval>),
    Key(KeyState),
    /// The outcome and explanation of the request.
    Explained(Box<Explained>),
    Tombstones(GcReport),
    Load(NodeLoad),
    /// The `host:port` that Redis clients connect to, or `None` if the node does not serve them.
    RedisAddress(Option<String>),
    Details(v5::Details),
    Report(Named<Box<NodeReport>>),
    Sizes(Named<Vec<(Namespace, SizeSample)>>),
}

/// The size of a namespace in some of its partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SizeSample {
    /// The number of partitions.
    pub partitions: u64,
    /// The number of live keys.
    pub keys: u64,
    /// Whether `keys` may include keys that have expired.
    pub is_approximate: bool,
    /// The size of all records, including headers, tombstones and the pages of collections.
    pub bytes: u64,
    /// If the namespace has a quota, the node's estimate of its usage in the whole cluster.
    pub quota_usage: Option<NamespaceUsage>,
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
        assert_eq!(hex(&ExamineRequest::Report(ReportScope::Health)), "0802");
        assert_eq!(hex(&ExamineRequest::Sizes), "09");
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
