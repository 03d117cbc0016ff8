//! A table of per-request properties (protocol version, permissions, cost), so that other layers can handle requests
//! without matching on their variants.

use crate::common::meter::labels;
use crate::model::types::{Namespace, TraceId};
use crate::wire::consensus::{Operation, Submission};
use crate::wire::layout::LayoutRequest;
use crate::wire::rpc::{Reply, Request, ServeError, Traced, UntilRequest};
use crate::wire::tasks::TaskOrder;

/// The cost of a page of records, in keys. Reading adjacent records is cheaper than reading each separately.
const PAGE: usize = 32;

labels! {
    /// The request type, as it is labelled in metrics, logs and traces.
    pub Kind {
        Put => "put",
        Get => "get",
        Scan => "scan",
        View => "view",
        Watch => "watch",
        Status => "status",
        Apply => "apply",
        Fetch => "fetch",
        Upkeep => "upkeep",
        FetchPage => "fetch_page",
        Reserve => "reserve",
        Release => "release",
        Prepare => "prepare",
        Fence => "fence",
        Log => "log",
        Gossip => "gossip",
        Members => "members",
        Keys => "keys",
        SyncRoots => "sync_roots",
        SyncSums => "sync_sums",
        SyncRecords => "sync_records",
        Repair => "repair",
        Reap => "reap",
        Drain => "settle",
        Layout => "layout",
        Checkpoint => "landmark",
        Dropped => "dropped",
        Tasks => "tasks",
        Backup => "backup",
        Unreadable => "unreadable",
    }
}

/// The background operations that must wait for an in-flight request to finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Awaited {
    /// Nothing waits for the request. It holds no record, and may itself wait for other requests.
    ByNobody,
    /// Tombstone reaping waits for the request, because it may hold a record.
    ByReaping,
    /// Reaping and ownership changes both wait for the request, because it uses the layout that was current on arrival.
    ByChanges,
}

/// The clients that may send a request. Cluster members may send every request except a change of the log filters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Askers {
    /// Any client with a valid certificate.
    All,
    /// Administrators, and clients whose certificate grants access to the keys.
    Granted,
    /// Administrators.
    Admins,
    /// No clients, only cluster members.
    Members,
}

/// The properties of a request.
#[derive(Debug, Clone, Copy)]
pub struct About {
    /// The earliest protocol version that supports the request. It is never sent to older nodes.
    pub protocol: u8,
    pub kind: Kind,
    /// The background operations that wait for the request to finish.
    pub awaited: Awaited,
    /// The clients that may send the request.
    pub askers: Askers,
    /// The cost for admission control, in keys read or written. It is 0 for requests that are bounded elsewhere or that
    /// an overloaded node must still serve, such as view, status and membership requests.
    pub work: usize,
}

impl Request {
    /// Returns the properties of this request.
    pub fn about(&self) -> About {
        use Askers::{Admins, All, Granted, Members};
        use Awaited::{ByChanges, ByNobody, ByReaping};
        let (protocol, kind, awaited, askers, work) = match self {
            Self::Put(put) => (1, Kind::Put, ByChanges, Granted, put.items.len().max(1)),
            Self::Set(put) | Self::Until(UntilRequest { put, .. }) => {
                (2, Kind::Put, ByChanges, Granted, put.items.len().max(1))
            }
            Self::Get(get) => (1, Kind::Get, ByChanges, Granted, get.keys.len()),
            Self::Scan(_) => (1, Kind::Scan, ByChanges, Granted, PAGE),
            Self::Changes(_) => (2, Kind::Watch, ByNobody, Granted, 0),
            Self::Watch { .. } => (1, Kind::Watch, ByNobody, All, 0),
            Self::View => (1, Kind::View, ByReaping, All, 0),
            Self::Members => (1, Kind::Members, ByReaping, All, 0),
            Self::Status => (1, Kind::Status, ByReaping, All, 0),
            Self::Examine(_) => (2, Kind::Status, ByReaping, Admins, 0),
            Self::Log(_) => (1, Kind::Log, ByReaping, Admins, 0),
            Self::Keys(_) => (1, Kind::Keys, ByReaping, Admins, 0),
            Self::Repair(_) => (1, Kind::Repair, ByReaping, Admins, 0),
            Self::Backup(_) => (2, Kind::Backup, ByChanges, Admins, PAGE),
            Self::Tasks(tasks) if tasks.order == TaskOrder::List => (1, Kind::Tasks, ByNobody, All, 0),
            Self::Tasks(_) => (1, Kind::Tasks, ByNobody, Admins, 0),
            Self::Layout(LayoutRequest::Show) => (1, Kind::Layout, ByNobody, All, 0),
            Self::Layout(LayoutRequest::Change(_)) => (1, Kind::Layout, ByNobody, Admins, 0),
            Self::Layout(_) => (1, Kind::Layout, ByNobody, Members, 0),
            Self::Apply(writes) => (1, Kind::Apply, ByChanges, Members, writes.len().max(1)),
            Self::Replace(writes) => (2, Kind::Apply, ByChanges, Members, writes.len().max(1)),
            Self::Together(writes) => (2, Kind::Apply, ByChanges, Members, writes.len().max(1)),
            Self::Fetch { slots: storage_keys, .. } => (1, Kind::Fetch, ByReaping, Members, storage_keys.len().max(1)),
            Self::Digests(storage_keys) => (2, Kind::Fetch, ByReaping, Members, storage_keys.len().max(1)),
            Self::WasReplaced { .. } => (2, Kind::Fetch, ByReaping, Members, 0),
            Self::FetchPage(_) => (1, Kind::FetchPage, ByReaping, Members, PAGE),
            Self::Reserve(_) => (1, Kind::Reserve, ByChanges, Members, 1),
            Self::Release { .. } => (1, Kind::Release, ByReaping, Members, 0),
            Self::Retry(retry) => (3, Kind::Put, ByChanges, Granted, retry.put.items.len().max(1)),
            Self::Submit(Submission { operation: Operation::Read, .. }) => (3, Kind::Get, ByChanges, Members, 1),
            Self::Submit(_) => (3, Kind::Put, ByChanges, Members, 1),
            Self::Prepare(_) => (3, Kind::Prepare, ByChanges, Members, 1),
            Self::Accept(proposals) => (3, Kind::Apply, ByChanges, Members, proposals.len().max(1)),
            Self::Confirm { keys, .. } => (3, Kind::Fetch, ByReaping, Members, keys.len().max(1)),
            Self::Fence(_) => (3, Kind::Fence, ByReaping, Members, 0),
            Self::Gossip(_) => (1, Kind::Gossip, ByReaping, Members, 0),
            Self::SyncRoots(_) => (1, Kind::SyncRoots, ByReaping, Members, 0),
            Self::SyncSums(_) => (1, Kind::SyncSums, ByReaping, Members, 0),
            Self::SyncRecords(_) => (1, Kind::SyncRecords, ByReaping, Members, PAGE),
            Self::Reap(_) => (1, Kind::Reap, ByReaping, Members, 0),
            Self::Drain => (1, Kind::Drain, ByNobody, Members, 0),
            Self::Checkpoint(_) => (1, Kind::Checkpoint, ByReaping, Members, 0),
            Self::Dropped(_) => (1, Kind::Dropped, ByReaping, Members, 0),
        };
        About { protocol, kind, awaited, askers, work }
    }

    /// Returns the earliest protocol version that supports this request.
    pub fn protocol(&self) -> u8 {
        self.about().protocol
    }

    /// Returns the label of the request type, for tracing.
    pub fn verb(&self) -> &'static str {
        self.about().kind.label()
    }

    /// Returns the namespace of the request's keys, if the request names one.
    pub fn namespace(&self) -> Option<&Namespace> {
        match self {
            Self::Submit(submission) => Some(&submission.namespace),
            Self::Get(get) => Some(&get.namespace),
            Self::Scan(scan) => Some(&scan.namespace),
            Self::Changes(changes) => Some(&changes.namespace),
            _ => self.as_write().map(|put| &put.namespace),
        }
    }
}

impl Traced {
    /// Returns the request type for metrics. Replica reads and writes without a trace ID count as upkeep, because no
    /// client is waiting for them.
    pub fn kind(&self) -> Kind {
        match self.request {
            Request::Apply(_) | Request::Fetch { .. } if self.trace == TraceId::NONE => Kind::Upkeep,
            _ => self.request.about().kind,
        }
    }
}

impl Reply {
    /// Returns the error of the request as a whole, or the first per-key error.
    pub fn error(&self) -> Option<&ServeError> {
        fn first<T>(outcomes: &[Result<T, ServeError>]) -> Option<&ServeError> {
            outcomes.iter().find_map(|outcome| outcome.as_ref().err())
        }

        match self {
            Self::Error(error) => Some(error),
            Self::Put(outcomes) => first(outcomes),
            Self::Get(outcomes) => first(outcomes),
            Self::Apply(outcomes) => first(outcomes),
            Self::Fetch(outcomes) => first(outcomes),
            Self::Replaced(outcomes) => first(outcomes),
            Self::Votes(votes) => first(votes),
            // No wildcard, so that a new reply with per-key outcomes is not silently treated as a success.
            Self::Scan(_)
            | Self::View(_)
            | Self::Status(_)
            | Self::Reserved(_)
            | Self::Gossip(_)
            | Self::Members(_)
            | Self::Keys(_)
            | Self::Log(_)
            | Self::SyncRoots(_)
            | Self::SyncSums(_)
            | Self::SyncRecords(_)
            | Self::Repair(_)
            | Self::Reap(_)
            | Self::Checkpoint(_)
            | Self::Dropped(_)
            | Self::Layout(_)
            | Self::Tasks(_)
            | Self::WasReplaced(_)
            | Self::Examined(_)
            | Self::Backup(_)
            | Self::Changes(_)
            | Self::Prepared(_)
            | Self::Applied(_)
            | Self::Fenced(_)
            | Self::FetchPage { .. }
            | Self::Done
            | Self::Unchanged => None,
        }
    }
}
