//! A table of per-request properties (kind, permissions, cost), so that other layers can handle requests
//! without matching on their variants.

use dynamomini_common::labels;
use dynamomini_model::types::{Namespace, TraceId};
use dynamomini_placement::catalog::CatalogChange;

use crate::atomic::{Bundle, Transaction};
use crate::backup::BackupRequest;
use crate::catalog::CatalogRequest;
use crate::consensus::{Applied, Operation, Submission};
use crate::error::ServeError;
use crate::examine::{ExamineRequest, ReportScope};
use crate::layout::{LayoutRequest, Update};
use crate::modify::Modified;
use crate::rpc::{ExpiringPutRequest, PagesRequest, Reply, Request, RetryRequest, Traced};
use crate::tasks::TaskOrder;
use crate::transact::TransactReply;

/// The cost of a page of records, in keys. Reading adjacent records is cheaper than reading each separately.
pub const PAGE_COST: usize = 32;
/// The first protocol whose nodes know key groups and the users in the catalog.
pub const GROUPS_PROTOCOL: u8 = 6;

labels! {
    /// The request type, as it is labelled in metrics, logs and traces.
    pub RequestKind {
        Put => "put",
        Get => "get",
        Scan => "scan",
        Forwarded => "forwarded",
        View => "view",
        Watch => "watch",
        Status => "status",
        Apply => "apply",
        Fetch => "fetch",
        Upkeep => "upkeep",
        FetchPage => "fetch_page",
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
        Catalog => "catalog",
        Script => "script",
        Unreadable => "unreadable",
    }
}

/// The background operations that must wait for an in-flight request to finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AwaitedBy {
    /// Nothing waits for the request. Such a request holds no copy of a record while it is in flight. Because nothing
    /// waits for it, the request can itself wait for other requests without causing a deadlock.
    Nothing,
    /// Garbage collection waits for the request, because the request may keep a copy of a record while in flight.
    GarbageCollection,
    /// Garbage collection and ownership changes both wait for the request, because the request keeps using the layout
    /// that was current when it arrived.
    OwnershipChanges,
}

/// The clients that may send a request. Cluster members may send every request except a change of the log filters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Callers {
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
pub struct RequestProperties {
    pub kind: RequestKind,
    /// The background operations that wait for the request to finish.
    pub awaited_by: AwaitedBy,
    /// The clients that may send the request.
    pub callers: Callers,
    /// The cost for admission control, as the number of keys read or written. The cost is 0 for requests that another
    /// mechanism already limits. It is also 0 for requests that an overloaded node must still serve, such as view,
    /// status and membership requests.
    pub cost: usize,
}

impl Request {
    /// Returns the properties of this request.
    pub fn properties(&self) -> RequestProperties {
        use AwaitedBy::{GarbageCollection, Nothing, OwnershipChanges};
        use Callers::{Admins, All, Granted, Members};
        let (kind, awaited_by, callers, cost) = match self {
            Self::Put(put)
            | Self::Set(put)
            | Self::Until(ExpiringPutRequest { put, .. })
            | Self::Retry(RetryRequest { put, .. }) => {
                (RequestKind::Put, OwnershipChanges, Granted, put.items.len().max(1))
            }
            Self::Get(get) => (RequestKind::Get, OwnershipChanges, Granted, get.keys.len()),
            Self::Transact(request) => {
                let kind = if request.is_write() { RequestKind::Put } else { RequestKind::Get };
                (kind, OwnershipChanges, Granted, request.key_count().max(1))
            }
            Self::Modify(request) => (RequestKind::Put, OwnershipChanges, Granted, request.modifications.len().max(1)),
            Self::DirectGet(_) | Self::Duplicates(_) => (RequestKind::Get, OwnershipChanges, Granted, 1),
            Self::Scan(_) | Self::Count(_) | Self::Range(_) => {
                (RequestKind::Scan, OwnershipChanges, Granted, PAGE_COST)
            }
            Self::Changes(_) | Self::SharedPoll(_) => (RequestKind::Watch, Nothing, Granted, 0),

            Self::Watch { .. } | Self::EndPoll(_) => (RequestKind::Watch, Nothing, All, 0),
            Self::View => (RequestKind::View, GarbageCollection, All, 0),
            Self::Members => (RequestKind::Members, GarbageCollection, All, 0),
            Self::Status => (RequestKind::Status, GarbageCollection, All, 0),
            Self::Clock => (RequestKind::Reap, Nothing, All, 0),

            Self::Examine(ExamineRequest::Report(ReportScope::Readiness | ReportScope::Status)) => {
                (RequestKind::Status, GarbageCollection, All, 0)
            }
            Self::Examine(_) => (RequestKind::Status, GarbageCollection, Admins, 0),
            Self::Log(_) => (RequestKind::Log, GarbageCollection, Admins, 0),
            Self::Keys(_) => (RequestKind::Keys, GarbageCollection, Admins, 0),
            Self::Repair(_) => (RequestKind::Repair, GarbageCollection, Admins, 0),
            Self::Backup(BackupRequest::StartSnapshot(_) | BackupRequest::EndSnapshot(..)) => {
                (RequestKind::Backup, OwnershipChanges, Admins, 1)
            }
            Self::Backup(_) => (RequestKind::Backup, OwnershipChanges, Admins, PAGE_COST),
            Self::Tasks(tasks) if tasks.order == TaskOrder::List => (RequestKind::Tasks, Nothing, All, 0),
            Self::Tasks(_) => (RequestKind::Tasks, Nothing, Admins, 0),
            Self::Layout(LayoutRequest::Show) => (RequestKind::Layout, Nothing, All, 0),
            Self::Layout(LayoutRequest::Change(_) | LayoutRequest::Capacities { .. }) => {
                (RequestKind::Layout, Nothing, Admins, 0)
            }
            Self::Layout(_) => (RequestKind::Layout, Nothing, Members, 0),
            Self::Catalog(CatalogRequest::Namespaces) => (RequestKind::Catalog, Nothing, All, 0),
            Self::Catalog(_) => (RequestKind::Catalog, Nothing, Admins, 0),

            Self::Apply(writes) => (RequestKind::Apply, OwnershipChanges, Members, writes.len().max(1)),
            Self::ReplaceBatch(writes) => (RequestKind::Apply, OwnershipChanges, Members, writes.len().max(1)),
            Self::Relay(relay) => (RequestKind::Apply, OwnershipChanges, Members, relay.items.len().max(1)),
            Self::Fetch { storage_keys, .. } => {
                (RequestKind::Fetch, GarbageCollection, Members, storage_keys.len().max(1))
            }
            Self::Digests(keys) | Self::Confirm { keys, .. } | Self::FetchHeaders { keys, .. } => {
                (RequestKind::Fetch, GarbageCollection, Members, keys.len().max(1))
            }
            Self::FetchSmall { .. } => (RequestKind::Fetch, GarbageCollection, Members, 1),
            Self::WasReplaced { .. } => (RequestKind::Fetch, GarbageCollection, Members, 0),
            Self::FetchPage(_)
            | Self::FetchLivePage(_)
            | Self::PartitionCounts(_)
            | Self::PartitionChecksums(..)
            | Self::FetchPages(_)
            | Self::FetchRange(_) => (RequestKind::FetchPage, GarbageCollection, Members, PAGE_COST),

            Self::Submit(Submission { operation: Operation::Read, .. }) => {
                (RequestKind::Get, OwnershipChanges, Members, 1)
            }
            Self::Submit(_) => (RequestKind::Put, OwnershipChanges, Members, 1),
            Self::Prepare(_) => (RequestKind::Prepare, OwnershipChanges, Members, 1),
            Self::Accept(proposals) => (RequestKind::Apply, OwnershipChanges, Members, proposals.len().max(1)),
            Self::Fence(_) | Self::OpenPromises => (RequestKind::Fence, GarbageCollection, Members, 0),
            // The sequencer registers its own work, and a blocking command waits there without holding any record.
            Self::Bundle(Bundle { wait: Some(_), .. }) => (RequestKind::Watch, Nothing, Members, 0),
            Self::Bundle(_) => (RequestKind::Put, Nothing, Members, 0),
            Self::Staged(_) => (RequestKind::Apply, OwnershipChanges, Members, PAGE_COST),
            Self::IdleTimes(_)
            | Self::IsFull
            | Self::OpenStoreReserve(_)
            | Self::MemoryLow
            | Self::Owner(_)
            | Self::PartitionRoots(..) => (RequestKind::Upkeep, Nothing, Members, 0),

            Self::Gossip(_) => (RequestKind::Gossip, GarbageCollection, Members, 0),
            Self::SyncRoots(_) => (RequestKind::SyncRoots, GarbageCollection, Members, 0),
            Self::SyncSums(_) => (RequestKind::SyncSums, GarbageCollection, Members, 0),
            Self::SyncRecords(_) => (RequestKind::SyncRecords, GarbageCollection, Members, PAGE_COST),
            Self::Gc(_) => (RequestKind::Reap, Nothing, Members, 0),
            Self::Drain => (RequestKind::Drain, Nothing, Members, 0),
            Self::Checkpoint(_) => (RequestKind::Checkpoint, GarbageCollection, Members, 0),
            Self::ServedTrees(_) => (RequestKind::Checkpoint, Nothing, Members, 0),
            Self::Dropped(_) => (RequestKind::Dropped, GarbageCollection, Members, 0),

            Self::Pubsub(_) => (RequestKind::Watch, Nothing, Members, 0),
            Self::Script(_) => (RequestKind::Script, Nothing, Members, 1),
            Self::ClientList(_) | Self::ClientKill(_) => (RequestKind::Status, Nothing, Members, PAGE_COST),

            Self::Reserve | Self::Release | Self::Reap | Self::Replace | Self::IsProgressing => {
                (RequestKind::Unreadable, Nothing, Members, 0)
            }
        };
        RequestProperties { kind, awaited_by, callers, cost }
    }

    /// Returns the earliest protocol version that supports this request. The request is never sent to older nodes.
    pub fn protocol(&self) -> u8 {
        let is_new =
            |transaction: &Transaction| matches!(transaction, Transaction::Native(_) | Transaction::Once { .. });
        match self {
            Self::Examine(ExamineRequest::Report(_) | ExamineRequest::Sizes) => 6,
            Self::SharedPoll(_) | Self::EndPoll(_) => 6,
            Self::Transact(_) | Self::Modify(_) => 6,
            Self::Backup(BackupRequest::Checksums(_)) | Self::PartitionChecksums(..) => 6,
            Self::Bundle(bundle) if bundle.transactions.iter().any(|(transaction, _)| is_new(transaction)) => 6,
            Self::Range(_) | Self::FetchRange(_) | Self::FetchPages(PagesRequest { with_values: true, .. }) => 6,
            Self::Catalog(CatalogRequest::Change(
                CatalogChange::CreateNamespace { settings, .. } | CatalogChange::AlterNamespace { settings, .. },
            )) if settings.groups == Some(true) => GROUPS_PROTOCOL,
            Self::Layout(
                LayoutRequest::Sync(Update { catalog: Some(catalog), .. })
                | LayoutRequest::AcceptWithCatalog { catalog, .. },
            ) if catalog.feature_of_0_6().is_some() => GROUPS_PROTOCOL,
            Self::Catalog(CatalogRequest::Change(
                CatalogChange::User(_) | CatalogChange::RedisRoutes(_) | CatalogChange::Backup(_),
            )) => 6,
            _ => 5,
        }
    }

    /// Checks whether the request only moves records between replicas, which is still useful after its deadline.
    pub fn moves_records(&self) -> bool {
        matches!(
            self,
            Self::Apply(_)
                | Self::ReplaceBatch(_)
                | Self::Relay(_)
                | Self::Prepare(_)
                | Self::Accept(_)
                | Self::Fetch { .. }
                | Self::FetchSmall { .. }
                | Self::Confirm { .. }
                | Self::SyncRecords(_)
                | Self::Staged(_)
        )
    }

    /// Returns the label of the request type, for tracing.
    pub fn label(&self) -> &'static str {
        self.properties().kind.label()
    }

    /// Returns the namespace of the request's keys, if the request names one.
    pub fn namespace(&self) -> Option<&Namespace> {
        match self {
            Self::Submit(submission) => Some(&submission.namespace),
            Self::Bundle(bundle) => Some(&bundle.namespace),
            Self::Owner(query) => Some(&query.namespace),
            Self::Staged(request) => Some(&request.namespace),
            Self::Get(get) => Some(&get.namespace),
            Self::Transact(request) => Some(&request.namespace),
            Self::Modify(request) => Some(&request.namespace),
            Self::DirectGet(get) => Some(&get.namespace),
            Self::Duplicates(request) => Some(&request.namespace),
            Self::Scan(scan) => Some(&scan.namespace),
            Self::Range(range) => Some(&range.namespace),
            Self::Count(count) => Some(&count.namespace),
            Self::PartitionCounts(counts) => Some(&counts.namespace),
            Self::PartitionRoots(namespace, _) | Self::PartitionChecksums(namespace, _) => Some(namespace),
            Self::Changes(changes) => Some(&changes.namespace),
            Self::SharedPoll(poll) => Some(&poll.namespace),
            _ => self.as_write().map(|put| &put.namespace),
        }
    }
}

impl Traced {
    /// Returns the request type for metrics. Replica reads and writes without a trace ID are background work that no
    /// client is waiting for, so they are counted as `upkeep`.
    pub fn kind(&self) -> RequestKind {
        match self.request {
            Request::Apply(_) | Request::Fetch { .. } | Request::FetchSmall { confirmed: false, .. }
                if self.trace == TraceId::NONE =>
            {
                RequestKind::Upkeep
            }
            _ => self.request.properties().kind,
        }
    }
}

impl Reply {
    /// Checks whether the reply carries the values of a read, which the caller can safely repeat.
    pub fn is_read_result(&self) -> bool {
        matches!(
            self,
            Self::Get(_)
                | Self::DirectRead(_)
                | Self::Scan(_)
                | Self::Fetch(_)
                | Self::FetchPage { .. }
                | Self::LivePage(_)
                | Self::Pages(_)
                | Self::Range(_)
                | Self::ReplicaRange(_)
                | Self::SyncRecords(_)
                | Self::Applied(Applied::Read(_))
                | Self::Transact(TransactReply::Read(_))
        )
    }

    /// Checks whether the reply says that a write has changed nothing, which a later attempt of it may yet do.
    pub fn depends_on_later_attempts(&self) -> bool {
        match self {
            Self::Put(outcomes) => outcomes.iter().any(|outcome| matches!(outcome, Err(ServeError::Condition(_)))),
            Self::Transact(reply) => matches!(reply, TransactReply::Failed(_)),
            Self::Modify(outcomes) => !outcomes.iter().any(Modified::is_change),
            _ => false,
        }
    }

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
            Self::Relayed(outcomes) => first(outcomes),
            // No wildcard, so that a new reply with per-key outcomes is not silently treated as a success.
            Self::Scan(_)
            | Self::View(..)
            | Self::Status(_)
            | Self::Reserved
            | Self::Gossip(_)
            | Self::Members(_)
            | Self::Keys(_)
            | Self::Log(_)
            | Self::SyncRoots(_)
            | Self::SyncSums(_)
            | Self::SyncRecords(_)
            | Self::Repair(_)
            | Self::Reap
            | Self::Gc(_)
            | Self::Clock(_)
            | Self::LivePage(_)
            | Self::Pages(_)
            | Self::Range(_)
            | Self::ReplicaRange(_)
            | Self::Checkpoint(_)
            | Self::Dropped(_)
            | Self::Layout(_)
            | Self::Catalog(_)
            | Self::Tasks(_)
            | Self::WasReplaced(_)
            | Self::Examined(_)
            | Self::Backup(_)
            | Self::Changes(_)
            | Self::SharedChanges(_)
            | Self::Prepared(_)
            | Self::Applied(_)
            | Self::Fenced(_)
            | Self::Script(_)
            | Self::ClientList(_)
            | Self::ClientKill(_)
            | Self::FetchPage { .. }
            | Self::LargeRecord(_)
            | Self::DirectRead(_)
            | Self::Duplicates(_)
            | Self::IdleTimes(_)
            | Self::Bundle(_)
            | Self::IsFull(_)
            | Self::StoreReserve(_)
            | Self::IsProgressing
            | Self::Owner(_)
            | Self::Transact(_)
            | Self::Modify(_)
            | Self::Count(_)
            | Self::PartitionCounts(_)
            | Self::PartitionRoots(_)
            | Self::PartitionChecksums(_)
            | Self::Pubsub(_)
            | Self::Done
            | Self::Unchanged => None,
        }
    }
}
