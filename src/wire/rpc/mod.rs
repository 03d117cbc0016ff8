//! Requests and replies, whoever sends them: what may be asked of a node, and what it may answer.
//!
//! Messages are postcard, which is positional: variants and fields are only ever added at the end, and the golden bytes
//! in the tests hold that. The lanes carry the deadline, so it is not repeated here. What only some part of a node
//! understands is in a module of that name beside this one.

mod cluster;
mod data;
mod error;
mod replica;

use serde::{Deserialize, Serialize};

use crate::types::TraceId;
use crate::version::{Ballot, Context, RequestId};
use crate::wire::backup::{BackupReply, BackupRequest};
use crate::wire::blob::Blob;
use crate::wire::changes::{ChangesDone, ChangesRequest};
use crate::wire::consensus::{Accept, Applied, Fenced, Prepare, Prepared, Submission, Vote};
use crate::wire::examine::{ExamineRequest, Examined};
use crate::wire::gossip::{GossipReply, GossipRequest, KeyOrder, KeysReport, MembersReport};
use crate::wire::layout::{LayoutReply, LayoutRequest};
use crate::wire::reap::{ReapAnswer, ReapOrder};
use crate::wire::recovery::{Checkpoint, DroppedAnswer, DroppedRequest, Sight};
use crate::wire::status::NodeStatus;
use crate::wire::sync::TreeRoot;
use crate::wire::sync::{RecordsPage, RecordsRequest, RepairProgress, RepairRequest, RootVerdict, SumsRequest};
use crate::wire::tasks::{TasksReport, TasksRequest};

pub use cluster::{ClusterInfo, MemberInfo};
pub use data::{
    GetDone, GetRequest, KeyContext, PutDone, PutItem, PutRequest, RetryRequest, ScanCursor, ScanDone, ScanRequest,
    SiblingInfo, UntilRequest, WriteMode,
};
pub use error::{QuorumError, ServeError, Verb, check_key, check_value};
pub use replica::{Fetched, PageRequest, ReplicaWrite, ReserveRequest, StorageKeyRef};

/// The earlier name of [`StorageKeyRef`].
#[deprecated(note = "use `StorageKeyRef`")]
pub type SlotRef = StorageKeyRef;

/// A request as it travels: with the number under which every node concerned logs it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Traced<R = Request> {
    /// The number of the client's request that this is done for; [`TraceId::NONE`] for what nodes do by themselves.
    pub trace: TraceId,
    /// The version of the layout that the asker works by; none where that does not matter.
    pub layout: Option<u64>,
    /// What is asked.
    pub request: R,
}

impl<R> Traced<R> {
    /// A request that belongs to nothing that was asked for.
    pub fn untraced(request: R) -> Self {
        Self { trace: TraceId::NONE, layout: None, request }
    }
}

/// What may be asked of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Write keys of one namespace; each stands and fails alone.
    Put(PutRequest),
    /// Read keys of one namespace.
    Get(GetRequest),
    /// Read a page of a namespace in the order of partitions, then keys.
    Scan(ScanRequest),
    /// The cluster as this node knows it: what a client needs for routing.
    View,
    /// How this node is.
    Status,
    /// Peers only: merge records into this replica.
    Apply(Vec<ReplicaWrite>),
    /// Peers only: the records of these keys as this replica holds them.
    Fetch {
        /// The keys.
        slots: Vec<StorageKeyRef>,
        /// Whether only the digests are wanted.
        digest_only: bool,
    },
    /// Peers only: a page of one partition as this replica holds it.
    FetchPage(PageRequest),
    /// Peers only: how releases before protocol 3 began a conditional write. It is always refused.
    Reserve(ReserveRequest),
    /// Peers only: how those releases cancelled a reservation. It is ignored.
    Release {
        /// The key.
        slot: StorageKeyRef,
        /// Whose reservation.
        token: u64,
    },
    /// Nodes only, members or not: what gossip says over a connection.
    Gossip(GossipRequest),
    /// The members as this node sees them.
    Members,
    /// Administrators only: the keys of gossip.
    Keys(KeyOrder),
    /// Administrators only: what the node logs, after it was set to these filters if there are any; at most
    /// [`crate::limits::LOG_FILTER_MAX`] bytes.
    Log(Option<String>),
    /// The cluster, once it is another than the one with this digest; [`Reply::Unchanged`] shortly before the deadline.
    Watch {
        /// The digest of what the asker knows.
        known: u64,
    },
    /// Peers only: compare the roots of hash trees.
    SyncRoots(Vec<TreeRoot>),
    /// Peers only: sums inside a hash tree.
    SyncSums(SumsRequest),
    /// Peers only: the records in which two hash trees differ.
    SyncRecords(RecordsRequest),
    /// Administrators only: compare with the other owners now, or tell how far that has come.
    Repair(RepairRequest),
    /// Peers only: a step towards dropping dead records.
    Reap(ReapOrder),
    /// Peers only: answered when all work has ended that the node had begun when this came.
    #[serde(rename = "Settle")]
    Drain,
    /// Peers only: what was last seen of the asker's storage, before this is kept.
    #[serde(rename = "Landmark")]
    Checkpoint(Option<Checkpoint>),
    /// Peers only: which versions the answerer has dropped.
    Dropped(DroppedRequest),
    /// Who owns data: between nodes, and orders of administrators.
    Layout(LayoutRequest),
    /// What the node works on for a while, and orders of administrators about it.
    Tasks(TasksRequest),
    /// Protocol 2: write keys of one namespace, each in place of all that a quorum of its owners holds.
    Set(PutRequest),
    /// Protocol 2, peers only: merge records into this replica, and say what it holds beside them.
    Replace(Vec<ReplicaWrite>),
    /// Protocol 2, peers only: whether this write of a key was replaced here of late.
    WasReplaced {
        /// The key.
        slot: StorageKeyRef,
        /// The write.
        request: RequestId,
    },
    /// Protocol 2: write keys whose values are gone at a moment.
    Until(UntilRequest),
    /// Protocol 2: say how you are, or how something went, in more detail than [`Request::Status`].
    Examine(ExamineRequest),
    /// Protocol 2, administrators only: whole records, for backups.
    Backup(BackupRequest),
    /// Protocol 2, peers only: [`Request::Replace`] for records that are sent at the same time for several requests,
    /// each with the number of its own. [`Reply::Replaced`] answers it.
    Together(Vec<(TraceId, ReplicaWrite)>),
    /// Protocol 2: what has changed of the keys with a prefix.
    Changes(ChangesRequest),
    /// Protocol 2, peers only: digests of records that are asked for at the same time for several requests, each with
    /// the number of its own. [`Reply::Fetch`] answers it.
    Digests(Vec<(TraceId, StorageKeyRef)>),
    /// Protocol 3, peers only: phase 1 of a consensus round.
    Prepare(Prepare),
    /// Protocol 3, peers only: phase 2, for several keys at once, each with the trace ID of its request.
    Accept(Vec<(TraceId, Accept)>),
    /// Protocol 3, peers only: like [`Request::Fetch`], but a record that the replica does not confirm is reported as
    /// [`Fetched::Unconfirmed`].
    Confirm {
        /// The keys, each with the trace ID of its request.
        keys: Vec<(TraceId, StorageKeyRef)>,
        /// Whether only the digests are wanted.
        digest_only: bool,
    },
    /// Protocol 3, peers only: run an operation on this node's proposer.
    Submit(Submission),
    /// Protocol 3, peers only: reject all ballots up to this one.
    Fence(Ballot),
    /// Protocol 3: a [`Request::Put`] or [`Request::Set`] that is sent again.
    Retry(RetryRequest),
}

/// What a node answers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// One outcome for each write, in order.
    Put(Vec<Result<PutDone, ServeError>>),
    /// One outcome for each key, in order.
    Get(Vec<Result<GetDone, ServeError>>),
    /// A page.
    Scan(ScanDone),
    /// The cluster.
    View(ClusterInfo),
    /// The node.
    Status(Box<NodeStatus>),
    /// One outcome for each record, in order.
    Apply(Vec<Result<(), ServeError>>),
    /// One outcome for each key, in order.
    Fetch(Vec<Result<Fetched, ServeError>>),
    /// A page of a partition: namespaced keys and records in order, and whether more follow.
    FetchPage {
        /// The records.
        items: Vec<(Blob, Blob)>,
        /// Whether the partition holds more behind them.
        more: bool,
    },
    /// The request as a whole was refused or failed.
    Error(ServeError),
    /// The key is reserved, and this is what the record there has seen; `None` while another write holds it.
    Reserved(Option<Context>),
    /// Done, and there is nothing to say.
    Done,
    /// What gossip answers.
    Gossip(GossipReply),
    Members(Box<MembersReport>),
    /// The keys of gossip.
    Keys(KeysReport),
    /// The filters of the node's log that are in force now.
    Log(String),
    /// The cluster is still the one that the asker knows.
    Unchanged,
    /// One verdict for each root, in order.
    SyncRoots(Vec<RootVerdict>),
    /// One sum for each node, in order.
    SyncSums(Vec<u128>),
    /// What differs.
    SyncRecords(RecordsPage),
    /// How far a repair has come.
    Repair(Box<RepairProgress>),
    /// What became of a step towards dropping dead records.
    Reap(ReapAnswer),
    /// What was seen of the asker's storage.
    #[serde(rename = "Landmark")]
    Checkpoint(Sight),
    /// What was dropped.
    Dropped(DroppedAnswer),
    /// What is to be said of who owns data.
    Layout(LayoutReply),
    Tasks(Box<TasksReport>),
    /// One outcome for each record, in order: the earlier versions of the replica that the record does not know.
    Replaced(Vec<Result<Option<Context>, ServeError>>),
    /// Whether the write was replaced.
    WasReplaced(bool),
    /// What was to be told.
    Examined(Examined),
    /// What is answered for a backup.
    Backup(BackupReply),
    /// What has changed.
    Changes(Box<ChangesDone>),
    /// The vote on a prepare.
    Prepared(Prepared),
    /// One vote for each proposal, in order.
    Votes(Vec<Result<Vote, ServeError>>),
    /// The result of a submitted operation.
    Applied(Applied),
    /// The fence is in place.
    Fenced(Fenced),
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Bucket, Consistency, Namespace};
    use crate::wire::blob;
    use crate::wire::golden::hex;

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
        })
    }

    #[test]
    fn messages_are_pinned_because_other_versions_read_them() {
        assert_eq!(hex(&put()), "000764656661756c7401016b0101760000000102000001010000");
        assert_eq!(hex(&Request::View), "03");
        assert_eq!(hex(&Request::Status), "04");
        assert_eq!(hex(&Request::Apply(Vec::new())), "0500");
        assert_eq!(hex(&Request::Gossip(GossipRequest::Ping(Blob::copy(b"p")))), "0a000170");
        assert_eq!(hex(&Request::Members), "0b");
        assert_eq!(hex(&Request::Keys(KeyOrder::Use { id: [1; 8], force: true })), "0c02010101010101010101");
        assert_eq!(hex(&Reply::Gossip(GossipReply::Sync(Blob::copy(b"s")))), "0b010173");
        assert_eq!(hex(&Request::Watch { known: 300 }), "0eac02");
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
        let order = ReapOrder { view: 1, process_epoch: None, keys: Vec::new(), checkpoints: Vec::new() };
        assert_eq!(hex(&Request::Reap(order)), "1301000000");
        let tasks = TasksRequest { order: crate::wire::tasks::TaskOrder::List, everywhere: true };
        assert_eq!(hex(&Request::Tasks(tasks)), "180001");
        assert_eq!(hex(&Reply::Tasks(Box::default())), "18000000");
        let process_epoch = crate::wire::reap::ProcessEpoch { process: 1, epoch: crate::types::Epoch(2) };
        let checkpoint = Checkpoint { starts: 3, start_id: 4, sequence: 5 };
        assert_eq!(hex(&Reply::Reap(ReapAnswer { process_epoch, agreed: vec![true], checkpoint })), "1401020101030405");
        assert_eq!(hex(&Request::Checkpoint(Some(checkpoint))), "1501030405");
        assert_eq!(hex(&Reply::Checkpoint(Sight::default())), "150000");
        assert_eq!(hex(&Request::Replace(Vec::new())), "1a00");
        let storage_key = StorageKeyRef { bucket: Bucket(1), key: Blob::copy(b"k") };
        let request = RequestId { client: 1, sequence: 2 };
        assert_eq!(hex(&Request::WasReplaced { slot: storage_key, request }), "1b01016b0102");
        assert_eq!(hex(&Reply::WasReplaced(true)), "1a01");
        assert_eq!(hex(&Reply::Replaced(vec![Ok(None)])), "19010000");
        let Request::Put(put) = put() else { panic!("not a put") };
        let until =
            UntilRequest { put: PutRequest { items: Vec::new(), ..put }, replaces: true, expires_at: Some(300) };
        assert_eq!(hex(&Request::Until(until)), "1c0764656661756c7400010100000101ac02");
        assert_eq!(hex(&Request::Backup(BackupRequest::Lineage(None))), "1e0000");
        assert_eq!(hex(&Reply::Backup(BackupReply::Lineage(None))), "1c0000");
        let storage_key = StorageKeyRef { bucket: Bucket(1), key: Blob::copy(b"k") };
        assert_eq!(hex(&Request::Digests(vec![(TraceId(300), storage_key.clone())])), "2101ac0201016b");
        let write = ReplicaWrite { slot: storage_key, record: Blob::copy(b"r"), hints: Vec::new(), reservation: None };
        assert_eq!(hex(&Request::Together(vec![(TraceId(300), write)])), "1f01ac0201016b01720000");
        let namespace = Namespace::new("n").unwrap();
        let prefix = Blob::copy(b"p");
        let changes = ChangesRequest { namespace, prefix, known: None, reading: None, keys_only: true };
        assert_eq!(hex(&Request::Changes(changes)), "20016e0170000001");
    }

    proptest! {
        #[test]
        fn junk_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            drop(blob::decode::<Request>(&Bytes::from(bytes.clone())));
            drop(blob::decode::<Reply>(&Bytes::from(bytes)));
        }

        #[test]
        fn damaged_messages_never_panic(at in any::<prop::sample::Index>(), byte in any::<u8>()) {
            let mut bytes = postcard::to_stdvec(&put()).unwrap();
            let at = at.index(bytes.len());
            bytes[at] = byte;
            drop(blob::decode::<Request>(&Bytes::from(bytes)));
        }
    }
}
