//! The calls that operations make to peers and to the local replica, and their responses.

use dynamomini_membership::members::peers::PeerError;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::{Context, Siblings};
use dynamomini_replica::fetch::{FetchOptions, FetchedRecord};
use dynamomini_replica::voting::StoredBase;
use dynamomini_replica::{Mint, MintProgress, MintReply};
use dynamomini_storage::StorageKey;
use dynamomini_wire::consensus::{Accept, Applied, Prepare, Prepared, Vote};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::relay::{Receipt, Receipts, RelayItem};
use dynamomini_wire::rpc::{ReplicaWrite, Reply, Request, StorageKeyRef};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

/// A call to another node. The [outbox](super::outbox) combines concurrent calls of one kind into one message.
pub(crate) enum PeerCall {
    /// Answered by [`Response::Fetched`].
    Fetch(StorageKeyRef, FetchOptions),
    /// Reads a whole record if it is small. Answered by [`Response::Fetched`] or [`Response::LargeRecord`].
    FetchSmall { key: StorageKeyRef, confirmed: bool },
    /// Stores a new version. Answered by [`Response::Stored`].
    Store(ReplicaWrite),
    /// Stores the result of a read. Answered by [`Response::Stored`].
    Repair(ReplicaWrite),
    /// Answered by [`Response::Prepared`].
    Prepare(Prepare),
    /// Answered by [`Response::Voted`].
    Accept(Accept),
    /// Answered by [`Response::Relayed`].
    Relay(RelayItem),
    /// Lets the peer coordinate a request. Answered by a [`Response::Forwarded`] with the same sequence number.
    Forward { sequence: u8, request: Box<Request> },
    /// Checks that the peer's process is running and reachable. Answered by [`Response::Probed`].
    Probe,
}

/// A call to the local replica.
pub(crate) enum LocalCall {
    /// Answered by [`Response::Fetched`]. With `small_only`, the response can also be [`Response::LargeRecord`].
    Fetch { key: StorageKey, options: FetchOptions, small_only: bool, deadline: Instant },
    /// Reads the record on which a proposal builds. Answered by [`Response::Base`].
    ReadBase { key: StorageKey, header_only: bool },
    /// Assigns a dot to a new version and stores it. The write loop answers through the reply.
    Mint(Box<Mint>, MintReply),
    /// Runs a step that ordinary requests do not need, such as storing a hint.
    Run(BoxFuture<'static, Response>),
}

/// The way in which the transfer of a record to an owner has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Push {
    Stored,
    /// An earlier transfer has ended. It may have failed, or have carried other values.
    Awaited,
}

/// The result of a call, or a report from another operation. Each response is moved several times, so none holds a
/// decoded record inline.
pub(crate) enum Response {
    Fetched(Result<FetchedRecord, PeerError>),
    /// The size of a record that the caller has not reserved memory for.
    LargeRecord(usize),
    /// The context identifies the replica's earlier versions that the record does not supersede.
    Stored(Result<Option<Context>, PeerError>),
    Prepared(Result<Prepared, PeerError>),
    Voted(Result<Vote, PeerError>),
    Relayed(Result<Receipts, PeerError>),
    Forwarded {
        sequence: u8,
        reply: Result<Box<Reply>, PeerError>,
    },
    Probed {
        is_alive: bool,
    },
    Base(Result<StoredBase, ServeError>),
    Minted(MintProgress),
    /// The result of an operation that was submitted to [consensus](super::consensus).
    Applied(Result<Applied, ServeError>),
    /// The result of a [replication](super::fanout).
    Replicated {
        /// The number of replicas that have stored the version.
        acks: Result<u8, ServeError>,
        /// The existing versions that an overwrite failed to replace, if the quorum is met and there are any.
        missed: Option<Context>,
    },
    /// The responses of owners in another site, as collected by a [delivery](super::relay).
    Receipts(Vec<(NodeId, Result<Receipt, PeerError>)>),
    /// The state behind the header in an owner's promise, or `None` if that owner has replaced the values since.
    Pulled(NodeId, Result<Option<Box<Siblings>>, PeerError>),
    /// The result of sending the base of a round to an owner.
    Pushed(NodeId, Result<Push, PeerError>),
    /// A deferred step has finished.
    Finished,
}
