//! The messages of per-key consensus (see `docs/design/requests.md`).

use dynamomini_model::types::{Condition, Namespace};
use dynamomini_model::version::{Ballot, RequestId};
use dynamomini_placement::quorum::SiteMajorities;
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::command::Watch;
use crate::data::KeyContext;
use crate::error::ServeError;
use crate::replica::StorageKeyRef;

/// Phase 1: asks an owner to promise a ballot.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Prepare {
    /// The key.
    pub key: StorageKeyRef,
    /// The ballot to promise.
    pub ballot: Ballot,
    /// The IDs of client requests that an earlier attempt may already have applied. The owner reports which of these
    /// requests it remembers having applied.
    pub requests: Vec<RequestId>,
    /// The digest of a record that the proposer has. An owner that holds the same record does not send it.
    pub known: Option<u64>,
    /// The digest of that record's values, if they are large. An owner that has the same values sends only its header.
    #[serde(skip)]
    pub known_values: Option<u64>,
    /// The forwarded operations in the batch. From now on, the owner rejects their earlier attempts.
    #[serde(skip)]
    pub attempts: Vec<Attempt>,
}

/// An owner's reply to [`Prepare`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Prepared {
    /// The owner has promised the ballot.
    Promised(Promise),
    /// The owner has rejected the ballot. It will only promise a ballot that is higher than the ballot in this reply.
    Rejected(Ballot),
    /// The owner has promised the ballot. The promise omits the record, because the proposer has the same one.
    PromisedKnown(Promise),
}

/// An owner's state at the moment of its promise.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Promise {
    /// The encoded record, if the owner has one. It is only a header if the proposer has the values or must fetch them.
    pub record: Option<Blob>,
    /// Whether the record counts as the owner's vote: it was stored while no higher ballot had been promised.
    pub confirmed: bool,
    /// The IDs of the requests that the owner remembers having applied. Only the IDs in the [`Prepare`] and
    /// the proposals in `forwarded` are reported.
    pub applied: Vec<RequestId>,
    /// The length of the owner's history of applied requests: the history covers the last `history_ms` milliseconds.
    pub history_ms: u64,
    /// The later attempts that supersede those in the [`Prepare`], and the replies that earlier attempts got.
    #[serde(skip)]
    pub forwarded: Option<Box<AttemptInfo>>,
}

/// Phase 2: asks an owner to store a proposal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Accept {
    /// The key.
    pub key: StorageKeyRef,
    /// The encoded record, which contains the ballot. If it is only a header, the owner takes the values from its own
    /// record, applies `delta` to them if there is one, and fails if the checksum does not match.
    pub record: Blob,
    /// The ballot of the record that the proposal was built on.
    pub base: Ballot,
    /// Present if the proposer skipped phase 1 (the `Prepare` message) for this proposal.
    pub unprepared: Option<Unprepared>,
    /// The attempts that the proposal applies, and the replies of their commands.
    #[serde(skip)]
    pub forwarded: Option<Box<AttemptInfo>>,
    /// The values of the proposal as an LZ4 block, whose dictionary is the values of the base. An owner that ignores this
    /// field fails to verify the checksum, and is then sent the whole record.
    #[serde(skip)]
    pub delta: Option<Blob>,
}

impl Accept {
    /// Returns the approximate encoded size.
    pub fn size(&self) -> usize {
        let replies = self.forwarded.iter().flat_map(|info| &info.replies).map(|replies| replies.encoded.len());
        let delta_bytes = self.delta.as_ref().map_or(0, |delta| delta.len());
        self.key.key.len() + self.record.len() + delta_bytes + replies.sum::<usize>()
    }
}

/// One attempt to have another owner run an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The ID that all attempts of the operation share.
    pub id: RequestId,
    /// The number of earlier attempts that may have had an effect or may still have one.
    pub number: u8,
}

impl Attempt {
    /// Checks whether this is a later attempt of the same operation.
    pub fn supersedes(self, other: Self) -> bool {
        self.id == other.id && self.number > other.number
    }
}

/// Facts about forwarded operations that proposers and acceptors exchange.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct AttemptInfo {
    /// Attempts of the operations.
    pub attempts: Vec<Attempt>,
    /// Replies of the operations that are commands.
    pub replies: Vec<ProposedReplies>,
}

/// The replies that forwarded commands get if a certain proposal is chosen.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProposedReplies {
    /// The ID of the commands' attempts.
    pub id: RequestId,
    /// The ID of the proposal.
    pub proposal: RequestId,
    /// The encoded `replies` of [`Applied::Replies`].
    pub encoded: Blob,
}

/// The additional information that an owner needs to vote on a proposal without phase 1.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Unprepared {
    /// The time since the oldest client request in the proposal was first sent, in milliseconds.
    pub age_ms: u64,
    /// The request IDs that were left out of the proposed record for lack of space. They belong to requests that were
    /// already applied, and are listed in the base record (the record that the proposal was built on). Accepting the
    /// proposal implicitly accepts the base record too, so the owner must add these IDs to its deduplication table.
    pub displaced: Vec<RequestId>,
}

/// An owner's reply to [`Accept`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vote {
    /// The proposal is stored.
    Accepted,
    /// The proposal is not stored. The ballot is the highest that the owner has promised or accepted.
    Rejected(Ballot),
}

/// An owner's highest ballot and open promises, with which it replies to `Request::Fence` and `Request::OpenPromises`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Fenced {
    /// A ballot at least as high as any that the owner has proposed or promised.
    pub highest: Ballot,
    /// The keys and ballots for which the owner has made a promise but has not yet stored a proposal. `None` if the
    /// owner cannot provide a complete list.
    pub open: Option<Vec<(StorageKeyRef, Ballot)>>,
}

/// An operation that is submitted to a key's proposer, which is the node that runs consensus rounds for the key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Submission {
    /// The key's namespace.
    pub namespace: Namespace,
    /// The key.
    pub key: Blob,
    /// The operation.
    pub operation: Operation,
    /// The number of replicas that must hold the result, if the client asked for more than a majority. Otherwise 0.
    pub replicas: u8,
    /// The sites in which a majority of the owners must take part, in addition to a majority of all owners.
    pub sites: SiteMajorities,
    /// Whether fallback nodes may store the result for owners that are down. They never count towards a quorum.
    pub sloppy: bool,
    /// The time since the client first sent the request.
    pub age_ms: u64,
    /// Present if the sender may repeat the operation at another owner.
    #[serde(skip)]
    pub forwarded: Option<Box<Forwarded>>,
    /// For a read, the digest of large values that the sender has. A result with the same values is only a header.
    #[serde(skip)]
    pub known_values: Option<u64>,
}

impl Submission {
    /// Checks whether an earlier attempt of the operation may have had an effect or may still have one.
    pub fn is_repeated(&self) -> bool {
        self.forwarded.as_ref().is_some_and(|forwarded| forwarded.attempt.number > 0)
    }

    /// Returns the commands to run, in order.
    pub fn commands(&self) -> impl Iterator<Item = &KeyCommand> {
        let first = if let Operation::Command(command) = &self.operation { Some(command) } else { None };
        first.into_iter().chain(self.forwarded.iter().flat_map(|forwarded| &forwarded.more))
    }

    /// Like [`Self::commands`], for changing them.
    pub fn commands_mut(&mut self) -> impl Iterator<Item = &mut KeyCommand> {
        let first = if let Operation::Command(command) = &mut self.operation { Some(command) } else { None };
        first.into_iter().chain(self.forwarded.iter_mut().flat_map(|forwarded| &mut forwarded.more))
    }
}

/// The part of a submission that lets its sender repeat it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Forwarded {
    /// The attempt.
    pub attempt: Attempt,
    /// The time since the attempt was made, if the sender only passes it on.
    pub age_ms: u64,
    /// If the operation is a command, further commands to run after it. The result is [`Applied::Replies`].
    pub more: Vec<KeyCommand>,
}

/// An operation on one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    /// Returns the record.
    Read,
    /// Replaces or deletes the value.
    Write(Write),
    /// Runs a command through the node's [interpreter](crate::command::Interpreter).
    Command(KeyCommand),
}

/// A command with its condition.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeyCommand {
    /// The encoded command.
    pub encoded: Blob,
    /// The condition, if any. If it does not hold, the command fails with `ServeError::Condition`.
    pub watch: Option<Box<Watch>>,
}

/// An overwrite or a conditional write.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Write {
    /// The client's ID for the write, which is the same in every retry.
    pub request: RequestId,
    /// Whether the request may have been sent more than once, in which case another attempt may also be applied.
    pub retry: bool,
    /// Whether the client, after sending a retry, waits for the result of that retry. Such a client ignores a late
    /// success response to its first attempt. This is false for a write that another node has forwarded, and for
    /// a node's own writes.
    pub resolves_duplicates: bool,
    /// The value; `None` deletes the key.
    pub value: Option<Blob>,
    /// The expiry, in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
    /// The condition, if any.
    pub condition: Option<Condition>,
    /// The causal context from the writer's earlier read.
    pub context: KeyContext,
    /// Ignored, and always sent as false. 0.5.0 needs the field in its position.
    pub sees_newest_only: bool,
}

impl Write {
    /// Returns a node's own write, which applies only if the key is unchanged since the read that returned `context`.
    pub fn if_current(request: RequestId, value: Option<Blob>, context: KeyContext) -> Self {
        let condition = Some(Condition::IfCurrent);
        Self {
            request,
            retry: false,
            resolves_duplicates: false,
            value,
            expires_at: None,
            condition,
            context,
            sees_newest_only: false,
        }
    }
}

/// The result of an [`Operation`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Applied {
    /// The encoded record, if the key has one.
    Read(Option<Blob>),
    /// The write was applied.
    Written {
        /// The ballot of a proposal that includes the write and has been chosen (accepted by a majority).
        ballot: Ballot,
        /// Whether that proposal still holds the written value. It is false if a later write has replaced the value.
        is_current: bool,
        /// The number of replicas that had stored the proposal.
        acks: u8,
    },
    /// The command's reply.
    Replied(Blob),
    /// The result of [forwarded](Forwarded) commands.
    Replies {
        /// The outcome of each command that has run, in order. The first command always runs.
        replies: Vec<Result<Blob, ServeError>>,
        /// Whether the commands have changed the key, so that its history has their ID.
        is_recorded: bool,
    },
}
