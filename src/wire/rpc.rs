//! All requests that a node serves, from clients and from peers, and their replies.
//!
//! Messages are encoded with postcard, which identifies variants and fields by their position and not by name. Variants
//! may therefore only be appended, and new fields are [optional](crate::fields). Tests pin the bytes. A request's
//! deadline is sent in the transport frame, not in the message. Payloads that belong to one subsystem are defined in
//! the module of `wire` that is named after that subsystem.

use std::collections::BTreeSet;

use dynamomini_model::types::{Namespace, PartitionId, TraceId};
use dynamomini_model::version::{Ballot, Context, RequestId};
pub use dynamomini_placement::cluster_info::{ClusterInfo, MemberInfo};
use serde::{Deserialize, Serialize};

use crate::atomic::{Bundle, BundleReply, StagedRequest};
use crate::backup::{BackupReply, BackupRequest};
use crate::blob::Blob;
use crate::catalog::{CatalogReply, CatalogRequest};
use crate::changes::{ChangesReply, ChangesRequest, JournalChanges, SharedPoll};
use crate::client_list::{ClientQuery, KillFilter};
use crate::consensus::{Accept, Applied, Fenced, Prepare, Prepared, Submission, Vote};
pub use crate::data::{
    CountReply, CountRequest, ExpiringPutRequest, GetRequest, KeyContext, KeyRead, PutAck, PutItem, PutRequest,
    RetryRequest, ScanCursor, ScanReply, ScanRequest, SiblingInfo, WriteMode,
};
use crate::direct::{DirectGet, DirectRead, DuplicatesReply, DuplicatesRequest};
use crate::election::{OwnerQuery, OwnerReport};
use crate::error::ServeError;
pub use crate::error::{check_key, check_value};
use crate::examine::{ExamineReply, ExamineRequest, ExplainableRequest, ExplainedOutcome};
use crate::gc::{GcReply, GcRequest};
use crate::gossip::{GossipReply, GossipRequest, KeyringCommand, KeysReport, MembersReport};
use crate::layout::{LayoutReply, LayoutRequest};
use crate::modify::{Modified, ModifyRequest};
use crate::pubsub::{PubsubReply, PubsubRequest};
use crate::range::{RangeReply, RangeRequest, ReplicaRange, ReplicaRangeRequest};
use crate::recovery::{Checkpoint, DroppedReply, DroppedRequest, LastSeen};
use crate::relay::{Receipts, RelayRequest};
pub use crate::replica::{
    Fetched, LivePage, LivePageRequest, PageRequest, PagesRequest, PartitionCount, PartitionCountsRequest,
    ReplicaWrite, StorageKeyRef,
};
use crate::script::ScriptRequest;
use crate::status::NodeStatus;
use crate::sync::{
    RecordsPage, RecordsRequest, RepairProgress, RepairRequest, RootVerdict, SumsRequest, TreeId, TreeRoot,
};
use crate::tasks::{TasksReport, TasksRequest};
use crate::transact::{TransactReply, TransactRequest};

/// The envelope in which a request is sent, with its trace ID and the sender's layout version.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Traced<R = Request> {
    /// The trace ID of the originating client request, or [`TraceId::NONE`] for background work.
    pub trace: TraceId,
    /// The sender's layout version, or `None` if the request does not depend on the layout.
    pub layout: Option<u64>,
    /// The request itself.
    pub request: R,
}

impl<R> Traced<R> {
    /// Wraps a request that does not belong to any client operation.
    pub fn untraced(request: R) -> Self {
        Self { trace: TraceId::NONE, layout: None, request }
    }
}

/// A request to a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Write keys of one namespace. Each write succeeds or fails independently.
    Put(PutRequest),
    /// Read keys of one namespace.
    Get(GetRequest),
    /// Read a page of a namespace, ordered by partition and then by key.
    Scan(ScanRequest),
    /// Return the node's description of the cluster, which clients need for routing.
    View,
    /// Return the node's status.
    Status,
    /// Peers only: merge records into this replica.
    Apply(Vec<ReplicaWrite>),
    /// Peers only: return this replica's records for the given keys.
    Fetch {
        /// The keys.
        storage_keys: Vec<StorageKeyRef>,
        /// Whether to return digests instead of records.
        digest_only: bool,
    },
    /// Peers only: return a page of this replica's records in one partition.
    FetchPage(PageRequest),
    /// Retired. The variant only keeps its position.
    Reserve,
    /// Retired. The variant only keeps its position.
    Release,
    /// Nodes only, including non-members: a gossip message sent over QUIC.
    Gossip(GossipRequest),
    /// Return the membership as this node sees it.
    Members,
    /// Administrators only: list or change the gossip keys.
    Keys(KeyringCommand),
    /// Administrators only: return the node's log filters, after setting them if new ones are given. Filters have at
    /// most [`dynamomini_common::limits::LOG_FILTER_MAX`] bytes.
    Log(Option<String>),
    /// Long-poll until the digest of the node's cluster view differs from `digest`. If the view does not change, the
    /// node replies with [`Reply::Unchanged`] shortly before the deadline.
    Watch {
        /// The digest of the caller's view.
        digest: u64,
    },
    /// Peers only: compare the roots of hash trees.
    SyncRoots(Vec<TreeRoot>),
    /// Peers only: return the hashes of nodes within a hash tree.
    SyncSums(SumsRequest),
    /// Peers only: return the records in which two hash trees differ.
    SyncRecords(RecordsRequest),
    /// Administrators only: start an anti-entropy repair, or report its progress.
    Repair(RepairRequest),
    /// Retired. The variant only keeps its position.
    Reap,
    /// Peers only: reply once all work that was in progress when this request arrived has finished.
    Drain,
    /// Peers only: return the checkpoint that this node remembers for the caller's store. If the request contains a new
    /// checkpoint, the node remembers the new checkpoint from then on.
    Checkpoint(Option<Checkpoint>),
    /// Peers only: report which of the given versions this node has removed through garbage collection.
    Dropped(DroppedRequest),
    /// Layout consensus between nodes, and layout queries and changes.
    Layout(LayoutRequest),
    /// List, pause or resume long-running tasks.
    Tasks(TasksRequest),
    /// Write keys of one namespace. Each write replaces all versions found on a quorum of the key's owners.
    Set(PutRequest),
    /// Retired. The variant only keeps its position.
    Replace,
    /// Peers only: report whether this replica recently replaced the given write with a newer version.
    WasReplaced {
        /// The key.
        storage_key: StorageKeyRef,
        /// The request ID of the write.
        request: RequestId,
    },
    /// Write keys with an absolute expiry time.
    Until(ExpiringPutRequest),
    /// Return diagnostics beyond [`Request::Status`], or execute and explain a request.
    Examine(ExamineRequest),
    /// Administrators only: read or restore whole records for a backup.
    Backup(BackupRequest),
    /// Peers only: merge records into this replica, and report the replica's existing versions that the new records do not
    /// supersede. Each record comes with the trace ID of its client request. The reply is [`Reply::Replaced`].
    ReplaceBatch(Vec<(TraceId, ReplicaWrite)>),
    /// Long-poll for changes to the keys with a prefix.
    Changes(ChangesRequest),
    /// Peers only: return record digests. The message combines the keys of several client requests, and
    /// each key comes with the trace ID of its client request. The reply is [`Reply::Fetch`].
    Digests(Vec<(TraceId, StorageKeyRef)>),
    /// Peers only: phase 1 of a consensus round.
    Prepare(Prepare),
    /// Peers only: phase 2, for several keys at once, each with the trace ID of its request.
    Accept(Vec<(TraceId, Accept)>),
    /// Peers only: like [`Request::Fetch`], but the replica returns [`Fetched::Unconfirmed`] if it cannot
    /// confirm that its record is current, for example because it has promised a higher ballot.
    Confirm {
        /// The keys, each with the trace ID of its request.
        keys: Vec<(TraceId, StorageKeyRef)>,
        /// Whether only the digests are wanted.
        digest_only: bool,
    },
    /// Peers only: run an operation on a key through consensus. The receiving node acts as the proposer.
    Submit(Submission),
    /// Peers only: reject all ballots up to this one.
    Fence(Ballot),
    /// A retry of a [`Request::Put`] or [`Request::Set`].
    Retry(RetryRequest),
    /// Peers only: a step in a round of garbage collection.
    Gc(GcRequest),
    /// Return the host's wall clock to a peer, or the cluster's time to a client.
    Clock,
    /// Peers only: like [`Request::FetchPage`], but without deleted and expired records.
    FetchLivePage(LivePageRequest),
    /// Peers only: read the node's pub/sub messages, or count its subscriptions.
    Pubsub(PubsubRequest),
    /// List the namespaces, or inspect or change the catalog.
    Catalog(CatalogRequest),
    /// Peers only: read or change the cache of Redis scripts.
    Script(ScriptRequest),
    /// Peers only: store records, and pass them on to other owners in the same site.
    Relay(RelayRequest),
    /// Return this owner's state of a key, without asking the other owners.
    DirectGet(DirectGet),
    /// Report which siblings of a key are delayed duplicates, as far as this owner knows.
    Duplicates(DuplicatesRequest),
    /// Peers only: report how long ago the keys of a cache with these hashes were last read.
    IdleTimes(Vec<u64>),
    /// Run transactions at the sequencer of an atomic namespace.
    Bundle(Bundle),
    /// Peers only: report whether the node rejects new keys.
    IsFull,
    /// Peers only: let an atomic namespace use the reserve of a full store for its removals.
    OpenStoreReserve(Namespace),
    /// Peers only: store or use the staged record of an atomic namespace. The reply is [`Reply::Done`].
    Staged(StagedRequest),
    /// Retired. The variant only keeps its position.
    IsProgressing,
    /// Peers only: read records whose values are not needed. The reply is [`Reply::Fetch`], in which a record
    /// with large values ends a few bytes after its header.
    FetchHeaders {
        /// The keys, each with the trace ID of its request.
        keys: Vec<(TraceId, StorageKeyRef)>,
        /// Whether only the digests are wanted.
        digest_only: bool,
        /// Whether the replica must confirm its records, as for [`Request::Confirm`].
        confirmed: bool,
    },
    /// Count the keys of a namespace.
    Count(CountRequest),
    /// Peers only: return this replica's counts of keys.
    PartitionCounts(PartitionCountsRequest),
    /// Peers only: describe the Redis connections of one user.
    ClientList(ClientQuery),
    /// Peers only: return this replica's first page in each of several partitions.
    FetchPages(PagesRequest),
    /// Peers only: read one record if it is small. The reply is [`Reply::Fetch`] or [`Reply::LargeRecord`].
    FetchSmall {
        /// The key.
        key: StorageKeyRef,
        /// Whether the replica must confirm its record, as for [`Request::Confirm`].
        confirmed: bool,
    },
    /// Peers only: return the roots of the hash trees that hold these partitions of an atomic namespace.
    PartitionRoots(Namespace, Vec<PartitionId>),
    /// Peers only: the sender is catching up, but serves these trees, which are sorted. The reply is
    /// [`Reply::Done`].
    ServedTrees(Vec<TreeId>),
    /// Peers only: the sender is short of memory, so caches must add no keys to its partitions for the next
    /// seconds. The reply is [`Reply::Done`].
    MemoryLow,
    /// Peers only: return the owner's open promises without setting a fence. The reply is [`Reply::Fenced`].
    OpenPromises,
    /// Peers only: close Redis connections.
    ClientKill(Box<KillFilter>),
    /// Peers only: report on the sequencer of an atomic namespace.
    Owner(OwnerQuery),
    /// Check conditions in an atomic namespace, and then read or write several keys, in one step.
    Transact(TransactRequest),
    /// Increment one key or change its expiry, at an owner.
    Modify(ModifyRequest),
    /// Read the first keys of a range, in order.
    Range(RangeRequest),
    /// Peers only: return this replica's first records of a range.
    FetchRange(ReplicaRangeRequest),
    /// Long-poll for the changes of several watches.
    SharedPoll(Box<SharedPoll>),
    /// Make the [`Request::SharedPoll`] with this ID on the same connection respond now. The reply is [`Reply::Done`].
    EndPoll(u64),
    /// Peers only: return the sum of the checksums of a namespace's records in each of these partitions.
    PartitionChecksums(Namespace, Vec<PartitionId>),
}

/// A node's reply to a request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// One outcome for each write, in order.
    Put(Vec<Result<PutAck, ServeError>>),
    /// One outcome for each key, in order.
    Get(Vec<Result<KeyRead, ServeError>>),
    /// A page of a scan.
    Scan(ScanReply),
    /// The description of the cluster.
    View(ClusterInfo, #[serde(skip)] ClientCatalog),
    /// The node's status.
    Status(Box<NodeStatus>),
    /// One outcome for each record, in order.
    Apply(Vec<Result<(), ServeError>>),
    /// One outcome for each key, in order.
    Fetch(Vec<Result<Fetched, ServeError>>),
    /// A page of a partition.
    FetchPage {
        /// The namespaced keys and their records, in order.
        items: Vec<(Blob, Blob)>,
        /// Whether the partition has more records after this page.
        more: bool,
    },
    /// The request as a whole was rejected or failed.
    Error(ServeError),
    /// The retired reply to [`Request::Reserve`]. The variant only keeps its position.
    Reserved,
    /// The request succeeded and has no result.
    Done,
    /// The reply to a gossip message.
    Gossip(GossipReply),
    Members(Box<MembersReport>),
    /// The state of the gossip keyring.
    Keys(KeysReport),
    /// The log filters now in effect.
    Log(String),
    /// The cluster view still matches the caller's digest.
    Unchanged,
    /// One verdict for each root, in order.
    SyncRoots(Vec<RootVerdict>),
    /// One hash for each requested tree node, in order.
    SyncSums(Vec<u128>),
    /// The records that differ.
    SyncRecords(RecordsPage),
    /// The progress of a repair.
    Repair(Box<RepairProgress>),
    /// The retired reply to [`Request::Reap`]. The variant only keeps its position.
    Reap,
    /// The responder's last observation of the caller's store.
    Checkpoint(LastSeen),
    /// The versions that the responder has dropped.
    Dropped(DroppedReply),
    /// The reply to a layout request.
    Layout(LayoutReply),
    Tasks(Box<TasksReport>),
    /// One outcome for each record, in order. A successful outcome identifies the replica's existing versions that the
    /// new record does not supersede. It is `None` if the new record supersedes all existing versions.
    Replaced(Vec<Result<Option<Context>, ServeError>>),
    /// Whether the write was replaced.
    WasReplaced(bool),
    /// The requested diagnostics.
    Examined(ExamineReply),
    /// The reply to a backup request.
    Backup(BackupReply),
    /// The changes for a watch.
    Changes(Box<ChangesReply>),
    /// The vote on a prepare.
    Prepared(Prepared),
    /// One vote for each proposal, in order.
    Votes(Vec<Result<Vote, ServeError>>),
    /// The result of a submitted operation.
    Applied(Applied),
    /// The reply to [`Request::Fence`] and [`Request::OpenPromises`].
    Fenced(Fenced),
    /// The result of a step in a round of garbage collection.
    Gc(GcReply),
    /// The wall clock, in milliseconds since the Unix epoch.
    Clock(u64),
    /// A page of a partition without its deleted and expired records.
    LivePage(LivePage),
    /// The reply to a pub/sub request.
    Pubsub(PubsubReply),
    /// The reply to a catalog request.
    Catalog(CatalogReply),
    /// The response to [`Request::Script`]: the source code, if it was requested and is cached.
    Script(Option<Blob>),
    /// The receipts for each relayed record, in order.
    Relayed(Vec<Result<Receipts, ServeError>>),
    /// The reply to [`Request::DirectGet`].
    DirectRead(DirectRead),
    /// The reply to [`Request::Duplicates`].
    Duplicates(DuplicatesReply),
    /// The milliseconds since each key was last read, or `None` if no read is known.
    IdleTimes(Vec<Option<u64>>),
    /// The response to [`Request::Bundle`].
    Bundle(BundleReply),
    /// The response to [`Request::IsFull`].
    IsFull(bool),
    /// The response to [`Request::OpenStoreReserve`]: the bytes that the reserve has left.
    StoreReserve(u64),
    /// The retired reply to [`Request::IsProgressing`]. The variant only keeps its position.
    IsProgressing,
    /// The response to [`Request::Count`].
    Count(CountReply),
    /// One count for each requested partition, in order. It is `None` if the replica has not counted the partition yet.
    PartitionCounts(Vec<Option<PartitionCount>>),
    /// The response to [`Request::ClientList`]: one line for each connection, in the format of Redis.
    ClientList(String),
    /// The response to [`Request::FetchPages`]: the pages of the first partitions, in order.
    Pages(Vec<LivePage>),
    /// The size of a record that is too large for [`Request::FetchSmall`].
    LargeRecord(usize),
    /// Half of the root hash for each requested partition, in order. It is `None` if the replica cannot vouch for it.
    PartitionRoots(Vec<Option<u64>>),
    /// The number of connections that [`Request::ClientKill`] has closed.
    ClientKill(usize),
    /// The response to [`Request::Owner`].
    Owner(OwnerReport),
    /// The response to [`Request::Transact`].
    Transact(TransactReply),
    /// One outcome for each modification of a [`Request::Modify`], in order.
    Modify(Vec<Modified>),
    /// The response to [`Request::Range`].
    Range(RangeReply),
    /// The response to [`Request::FetchRange`].
    ReplicaRange(Box<ReplicaRange>),
    /// The response to [`Request::SharedPoll`]. It is `None` if the journal is not enough to continue from the position.
    SharedChanges(Option<Box<JournalChanges>>),
    /// One sum for each requested partition, in order. It is `None` if the replica cannot vouch for it.
    PartitionChecksums(Vec<Option<u64>>),
}

/// The parts of the catalog that a client needs.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClientCatalog {
    /// The hashes of the revoked keys of nodes.
    pub revoked_nodes: Vec<[u8; 32]>,
    /// The namespaces with key groups.
    pub grouped: BTreeSet<Namespace>,
}

impl From<ExplainableRequest> for Request {
    fn from(request: ExplainableRequest) -> Self {
        match request {
            ExplainableRequest::Get(get) => Self::Get(get),
            ExplainableRequest::Put(put) => Self::Put(put),
            ExplainableRequest::Set(put) => Self::Set(put),
        }
    }
}

impl From<Reply> for ExplainedOutcome {
    fn from(reply: Reply) -> Self {
        match reply {
            Reply::Get(outcomes) => Self::Get(outcomes),
            Reply::Put(outcomes) => Self::Put(outcomes),
            Reply::Error(error) => Self::Failed(error),
            _ => Self::Failed(ServeError::Internal("unexpected reply type".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dynamomini_model::types::{Bucket, Consistency};
    use proptest::prelude::*;

    use super::*;
    use crate::blob;
    use crate::golden::hex;

    fn put() -> Request {
        let item = PutItem {
            key: Blob::copy(b"k"),
            value: Some(Blob::copy(b"v")),
            context: KeyContext::default(),
            request: RequestId { client: 1, sequence: 2 },
            ttl: None,
            condition: None,
        };
        Request::Put(PutRequest {
            namespace: Namespace::default(),
            items: vec![item],
            w: Some(Consistency::Quorum),
            sloppy: None,
            retry: false,
            attempt: None,
        })
    }

    #[test]
    fn encoding_is_stable() {
        assert_eq!(hex(&put()), "000764656661756c7401016b0101760000000102000001010000");
        assert_eq!(hex(&Request::View), "03");
        assert_eq!(hex(&Request::Status), "04");
        assert_eq!(hex(&Request::Apply(Vec::new())), "0500");
        assert_eq!(hex(&Request::Gossip(GossipRequest::Ping(Blob::copy(b"p")))), "0a000170");
        assert_eq!(hex(&Request::Members), "0b");
        assert_eq!(hex(&Request::Keys(KeyringCommand::Use { id: [1; 8], force: true })), "0c02010101010101010101");
        assert_eq!(hex(&Reply::Gossip(GossipReply::Sync(Blob::copy(b"s")))), "0b010173");
        assert_eq!(hex(&Request::Watch { digest: 300 }), "0eac02");
        assert_eq!(hex(&Reply::Unchanged), "0f");
        assert_eq!(hex(&Reply::Fetch(vec![Ok(Fetched::Digest(1))])), "0601000201");
        assert_eq!(hex(&Reply::Error(ServeError::Invalid("x".into()))), "08000178");
        assert_eq!(hex(&Traced { trace: TraceId(300), layout: Some(5), request: Request::View }), "ac02010503");
        assert_eq!(hex(&Request::Log(Some("info".into()))), "0d0104696e666f");
        assert_eq!(hex(&Reply::Log("info".into())), "0e04696e666f");
        assert_eq!(hex(&Request::SyncRoots(Vec::new())), "0f00");
        let repair = RepairRequest { partition: None, since_ms: None };
        assert_eq!(hex(&Request::Repair(repair)), "120000");
        assert_eq!(hex(&Reply::SyncSums(vec![1])), "110101");
        assert_eq!(hex(&Request::Drain), "14");
        assert_eq!(hex(&Request::Reap), "13");
        let tasks = TasksRequest { order: crate::tasks::TaskOrder::List, all_nodes: true };
        assert_eq!(hex(&Request::Tasks(tasks)), "180001");
        assert_eq!(hex(&Reply::Tasks(Box::default())), "18000000");
        let checkpoint = Checkpoint { starts: 3, start_id: 4, sequence: 5 };
        assert_eq!(hex(&Reply::Reap), "14");
        assert_eq!(hex(&Request::Checkpoint(Some(checkpoint))), "1501030405");
        assert_eq!(hex(&Reply::Checkpoint(LastSeen::default())), "150000");
        assert_eq!(hex(&Request::Replace), "1a");
        assert_eq!(hex(&Request::ServedTrees(Vec::new())), "3e00");
        assert_eq!(hex(&Request::MemoryLow), "3f");
        assert_eq!(hex(&Request::OpenPromises), "40");
        let storage_key = StorageKeyRef { bucket: Bucket(1), key: Blob::copy(b"k") };
        let request = RequestId { client: 1, sequence: 2 };
        assert_eq!(hex(&Request::WasReplaced { storage_key, request }), "1b01016b0102");
        assert_eq!(hex(&Reply::WasReplaced(true)), "1a01");
        assert_eq!(hex(&Reply::Replaced(vec![Ok(None)])), "19010000");
        let Request::Put(put) = put() else { panic!("not a put") };
        let until =
            ExpiringPutRequest { put: PutRequest { items: Vec::new(), ..put }, replaces: true, expires_at: Some(300) };
        assert_eq!(hex(&Request::Until(until)), "1c0764656661756c7400010100000101ac02");
        assert_eq!(hex(&Request::Backup(BackupRequest::Lineage(None))), "1e0000");
        assert_eq!(hex(&Reply::Backup(BackupReply::Lineage(None))), "1c0000");
        let storage_key = StorageKeyRef { bucket: Bucket(1), key: Blob::copy(b"k") };
        assert_eq!(hex(&Request::Digests(vec![(TraceId(300), storage_key.clone())])), "2101ac0201016b");
        let keys = vec![(TraceId(300), storage_key.clone())];
        assert_eq!(hex(&Request::FetchHeaders { keys, digest_only: true, confirmed: false }), "3701ac0201016b0100");
        let write = ReplicaWrite { storage_key, record: Blob::copy(b"r"), hints: Vec::new(), reservation: None };
        assert_eq!(hex(&Request::ReplaceBatch(vec![(TraceId(300), write)])), "1f01ac0201016b01720000");
        let namespace = Namespace::new("n").unwrap();
        let prefix = Blob::copy(b"p");
        let changes =
            ChangesRequest { namespace, prefix, position: None, record_scan: None, keys_only: true, no_wait: false };
        assert_eq!(hex(&Request::Changes(changes)), "20016e0170000001");
        let namespace = Namespace::new("n").unwrap();
        let duplicates = DuplicatesRequest { namespace, key: Blob::copy(b"k"), requests: vec![request] };
        assert_eq!(hex(&Request::Duplicates(duplicates)), "30016e016b010102");
        let duplicates = DuplicatesReply { versions: Vec::new(), replaced: vec![request], read: None };
        assert_eq!(hex(&Reply::Duplicates(duplicates)), "2a0001010200");
    }

    #[test]
    fn encoding_of_counts_is_stable() {
        let namespace = Namespace::new("n").unwrap();
        let count = CountRequest { namespace: namespace.clone(), r: None, exact_up_to: 7 };
        assert_eq!(hex(&Request::Count(count)), "38016e0007");
        let counts = PartitionCountsRequest { namespace, partitions: vec![PartitionId(16)], wall_ms: 7 };
        assert_eq!(hex(&Request::PartitionCounts(counts)), "39016e011007");
        assert_eq!(hex(&Reply::Count(CountReply { keys: 1, counted: 2, partitions: 3 })), "30010203");
        assert_eq!(
            hex(&Reply::PartitionCounts(vec![None, Some(PartitionCount { keys: 1, digest: 2 })])),
            "310200010102"
        );
    }

    #[test]
    fn encoding_of_key_pages_is_stable() {
        let request = PagesRequest {
            partitions: vec![PartitionId(16)],
            prefix: Blob::copy(b"p"),
            limit: 3,
            wall_ms: 7,
            with_values: false,
        };
        assert_eq!(hex(&Request::FetchPages(request)), "3b011001700307");
        assert_eq!(hex(&Reply::Pages(vec![LivePage::default()])), "3301000000");
    }

    #[test]
    fn encoding_of_roots_is_stable() {
        assert_eq!(hex(&Request::PartitionRoots(Namespace::new("n").unwrap(), vec![PartitionId(16)])), "3d016e0110");
        assert_eq!(hex(&Reply::PartitionRoots(vec![None, Some(7)])), "3502000107");
    }

    #[test]
    fn encoding_of_client_lists_is_stable() {
        let filter = crate::client_list::ClientFilter::All;
        let query = ClientQuery { role: "r".to_owned(), user: "u".to_owned(), filter };
        assert_eq!(hex(&Request::ClientList(query)), "3a0172017500");
        assert_eq!(
            hex(&Request::ClientKill(Box::new(KillFilter { id: Some(7), ..KillFilter::default() }))),
            "410107000000000000"
        );
        assert_eq!(hex(&Reply::ClientKill(2)), "3602");
        assert_eq!(hex(&Reply::ClientList("l".to_owned())), "32016c");
        let key = StorageKeyRef { bucket: Bucket(1), key: Blob::copy(b"k") };
        assert_eq!(hex(&Request::FetchSmall { key, confirmed: true }), "3c01016b01");
        assert_eq!(hex(&Reply::LargeRecord(300)), "34ac02");
    }

    #[test]
    fn encoding_of_modifications_is_stable() {
        use crate::modify::{CounterTtl, Modification};
        let second = std::time::Duration::from_secs(1);
        let request = ModifyRequest {
            namespace: Namespace::new("n").unwrap(),
            key: Blob::copy(b"k"),
            modifications: vec![Modification::Add(-1, CounterTtl::IfNew(second)), Modification::Expire(second)],
            w: None,
            is_atomic: true,
            id: RequestId { client: 7, sequence: 8 },
            attempt: 2,
            age_ms: 9,
        };
        assert_eq!(hex(&Request::Modify(request)), "44016e016b020001020100010100000107080209");
        assert_eq!(hex(&Reply::Modify(vec![Modified::Sum(2), Modified::Missing])), "3902000402");
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            drop(blob::decode::<Request>(&Bytes::from(bytes.clone())));
            drop(blob::decode::<Reply>(&Bytes::from(bytes)));
        }

        #[test]
        fn corrupt_messages_never_panic(index in any::<prop::sample::Index>(), byte in any::<u8>()) {
            let mut bytes = postcard::to_stdvec(&put()).unwrap();
            let index = index.index(bytes.len());
            bytes[index] = byte;
            drop(blob::decode::<Request>(&Bytes::from(bytes)));
        }
    }
}
