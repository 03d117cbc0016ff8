//! What may be asked of a replica's write loop, and what it answers.

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::common::limits;
use crate::model::types::NodeId;
use crate::model::version::{Ballot, Context, Dot, RequestId, Siblings};
#[cfg(doc)]
use crate::replication::replica::hint_record;
use crate::storage::StorageKey;
use crate::wire::consensus::{Unprepared, Vote};
use crate::wire::rpc::ServeError;

/// Places that one operation touches at most.
pub(crate) const KEYS_MAX: usize = 128;
/// The maximum number of records in a purge, which also writes a frontier.
pub(crate) const PURGED_KEYS_MAX: usize = KEYS_MAX - 1;
/// The maximum number of records that one operation strips.
pub(crate) const STRIPPED_KEYS_MAX: usize = KEYS_MAX;
/// Bytes that records which came together hold at most to be one operation.
const TOGETHER_BYTES: usize = 1024 * 1024;
const _: () = assert!(limits::REPLICAS_MAX + 2 <= KEYS_MAX, "a record with hints for all must fit");
const _: () = assert!(limits::PROPOSALS_PER_MESSAGE_MAX <= KEYS_MAX, "the proposals of a message must fit");

/// Where an outcome goes. The receiver may have given up; the work was done all the same.
pub(crate) type ReplyTo<T> = oneshot::Sender<Result<T, ServeError>>;

/// A write to this replica.
#[derive(Debug)]
pub(crate) enum Op {
    /// Coordinate new versions here; one outcome each, in order.
    Mint(Vec<Mint>, ReplyTo<Vec<Result<Minting, ServeError>>>),
    /// Merge records of another replica that came together; one outcome each, in order.
    Apply(Vec<Apply>, ReplyTo<Vec<Result<Merged, ServeError>>>),
    /// Make hints or bucket hints, at these places, for a record that is here already.
    Hint(StorageKey, Vec<StorageKey>, ReplyTo<()>),
    /// A hint was delivered.
    RemoveHint(RemoveHint, ReplyTo<()>),
    /// Remove a record that was handed over to its owners.
    Cleanup(Cleanup, ReplyTo<bool>),
    /// Remove dead records for good, and return their number.
    Purge(Purge, ReplyTo<usize>),
    /// Strip the values from those of these records that have expired by the given time, and return their number.
    Strip(Vec<StorageKey>, u64, ReplyTo<usize>),
    /// Remove versions that the other owners have dropped.
    Forget(Forget, ReplyTo<bool>),
    /// Vote on a prepare.
    Prepare(StorageKey, Ballot, ReplyTo<Result<PrepareVote, ServeError>>),
    /// Vote on proposals, and store those that are accepted; one vote each, in order.
    Accept(Vec<Proposal>, ReplyTo<Vec<Result<Vote, ServeError>>>),
    /// Raise the stored ceiling above this ballot, if necessary.
    CoverBallot(Ballot, ReplyTo<()>),
}

/// A proposal to vote on.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) apply: Apply,
    /// The decoded record.
    pub(crate) state: Siblings,
    /// The ballot of the record that it was built on.
    pub(crate) base: Ballot,
    /// Set if phase 1 was skipped. Its age includes the time in transit.
    pub(crate) unprepared: Option<Unprepared>,
}

/// The write loop's vote on a prepare.
#[derive(Debug)]
pub(crate) enum PrepareVote {
    Promised {
        record: Option<Bytes>,
        confirmed: bool,
    },
    /// Only ballots above this one are promised.
    Rejected(Ballot),
}

/// Versions that the other owners have dropped.
#[derive(Debug)]
pub(crate) struct Forget {
    pub(crate) storage_key: StorageKey,
    pub(crate) dots: Vec<Dot>,
}

/// A record that this node no longer owns.
#[derive(Debug)]
pub(crate) struct Cleanup {
    pub(crate) storage_key: StorageKey,
    /// The digest of the record that was handed over. Any other record stays.
    pub(crate) digest: u64,
    /// The nodes for which this node may have a hint. A record with a hint stays.
    pub(crate) hint_targets: Vec<NodeId>,
}

/// Dead records of one namespace and partition, which all members have agreed to remove.
#[derive(Debug)]
pub(crate) struct Purge {
    /// The key of the frontier that covers the records.
    pub(crate) frontier: StorageKey,
    /// At most [`PURGED_KEYS_MAX`] keys, each with the digest of its dead record. Any other record stays.
    pub(crate) records: Vec<(StorageKey, u64)>,
}

/// A new version to be named and stored.
#[derive(Debug)]
pub(crate) struct Mint {
    pub(crate) storage_key: StorageKey,
    /// What its writer has seen.
    pub(crate) seen: Context,
    /// Whether it supersedes all that is here as well.
    pub(crate) replaces_all: bool,
    /// What counts as that.
    pub(crate) extent: Extent,
    /// The client's name for the write.
    pub(crate) request: RequestId,
    /// The writer's own write before this one.
    pub(crate) after: Vec<RequestId>,
    /// Milliseconds since the Unix epoch from which on it is gone.
    pub(crate) expires_at: Option<u64>,
    /// The value; `None` deletes.
    pub(crate) value: Option<Bytes>,
    /// Whether another owner knows that it was done, and replaced.
    pub(crate) was_replaced: bool,
    /// Whether the other owners were asked for what this node may lack.
    pub(crate) has_asked: bool,
    /// Whether it is refused if the storage has gone back by the time it is named: others would get what was dropped
    /// with it.
    pub(crate) needs_whole: bool,
    /// Places of the hints or bucket hints for the owners, when this node is none of them and stands in for all.
    pub(crate) hints: Vec<StorageKey>,
}

impl Mint {
    /// Bytes it holds in memory.
    fn weight(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len) + self.storage_key.key.len()
    }
}

/// What an overwrite replaces. One that was long on its way may have been sent to another node as well, and its client
/// have gone on from there: what was written since then stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    /// By the wall clock. Until then it replaces all there is, afterwards only what was written by then.
    pub(crate) until_ms: u64,
    /// Whether it was so long on its way here. Otherwise it also replaces what waited here ahead of it, however long
    /// both have waited.
    pub(crate) came_late: bool,
}

impl Extent {
    /// Of a write that nobody sends twice.
    pub(crate) const ALL: Self = Self { until_ms: u64::MAX, came_late: false };
}

/// What came of merging a record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Merged {
    /// The versions here that a write would have to know to replace them (see [`Siblings::unseen_by`]).
    pub(crate) unseen: Option<Context>,
    /// Whether the record held late twins (see [`crate::replication::replica::replaced`]), which were left out. Others may have
    /// them, too.
    pub(crate) corrected: bool,
}

/// What came of a version that was to be named.
#[derive(Debug)]
pub(crate) enum Minting {
    /// It was.
    Done(Minted),
    /// It has no name yet, since its writer has seen what is not here, or it is an overwrite that took long and will
    /// replace nothing but what is here: the other owners are to be asked first.
    Behind(Box<Mint>),
}

/// A version that was named and stored.
#[derive(Debug, Clone)]
pub(crate) struct Minted {
    /// Its name; where the write had been replaced before, that of a version which is here now.
    pub(crate) dot: Dot,
    /// Whether it may replace what others hold. Not if it came late, or was done before and something later is here.
    pub(crate) may_replace: bool,
    /// The key's record, as it is to be on every replica.
    pub(crate) record: Bytes,
}

/// A record to be merged.
#[derive(Debug)]
pub(crate) struct Apply {
    pub(crate) storage_key: StorageKey,
    pub(crate) record: Bytes,
    /// Places of the hints or bucket hints for the owners that this node stands in for.
    pub(crate) hints: Vec<StorageKey>,
    /// Whether it is done before it is on disk: whoever wants it there flushes the storage.
    pub(crate) unsynced: bool,
}

impl Apply {
    /// Bytes it holds in memory.
    pub(crate) fn weight(&self) -> usize {
        self.record.len() + self.storage_key.key.len()
    }
}

/// How many of these records, from the first on, fit into one operation: one at least.
pub(crate) fn fitting(applies: &[Apply]) -> usize {
    let mut room = Room::default();
    let fits = |apply: &&Apply| room.fill(apply.hints.len(), apply.weight());
    applies.iter().take_while(fits).count().max(1).min(applies.len())
}

/// How full one operation is.
#[derive(Debug, Default)]
pub(crate) struct Room {
    storage_keys: usize,
    bytes: usize,
}

impl Room {
    /// Counts a version. False when it does not fit: then nothing more does.
    pub(crate) fn take(&mut self, mint: &Mint) -> bool {
        self.fill(mint.hints.len(), mint.weight())
    }

    fn fill(&mut self, hints: usize, bytes: usize) -> bool {
        self.storage_keys += 1 + hints;
        self.bytes += bytes;
        self.storage_keys <= KEYS_MAX && self.bytes <= TOGETHER_BYTES
    }
}

/// A hint that reached its owner, by its own hint or by a bucket hint.
#[derive(Debug)]
pub(crate) struct RemoveHint {
    /// The place of the record; [all of a bucket](hint_record::all_of) when all that its bucket hint speaks of has
    /// arrived.
    pub(crate) storage_key: StorageKey,
    /// The owner that has it now.
    pub(crate) target: NodeId,
    /// The digest in the hint when the record was read for delivery; a renewed hint stays.
    pub(crate) hint_digest: u64,
    /// The digest of the record that was delivered, `None` where there was none; a later record stays, with a hint.
    pub(crate) delivered: Option<u64>,
    /// All owners, when this node is none of them: the record goes with its last hint, also one that cannot be read.
    pub(crate) drop_with: Option<Vec<NodeId>>,
}

impl Op {
    /// What it is, for traces.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Mint(..) => "mint",
            Self::Apply(applies, _) if applies.len() == 1 => "apply",
            Self::Apply(..) => "apply_all",
            Self::Hint(..) => "hint",
            Self::RemoveHint(..) => "remove_hint",
            Self::Cleanup(..) => "cleanup",
            Self::Purge(..) => "purge",
            Self::Strip(..) => "strip",
            Self::Forget(..) => "forget",
            Self::Prepare(..) => "prepare",
            Self::Accept(..) => "accept",
            Self::CoverBallot(..) => "cover_ballot",
        }
    }

    /// The records that it makes or keeps, each with the places of the hints or bucket hints that go with it.
    pub(crate) fn kept(&self) -> impl Iterator<Item = (&StorageKey, &[StorageKey])> {
        let mints = if let Self::Mint(mints, _) = self { &mints[..] } else { &[] };
        let applies = if let Self::Apply(applies, _) = self { &applies[..] } else { &[] };
        let proposals = if let Self::Accept(proposals, _) = self { &proposals[..] } else { &[] };
        let hinted = if let Self::Hint(storage_key, hints, _) = self { Some((storage_key, &hints[..])) } else { None };

        let mints = mints.iter().map(|mint| (&mint.storage_key, &*mint.hints));
        let applies = applies.iter().chain(proposals.iter().map(|proposal| &proposal.apply));
        mints.chain(applies.map(|apply| (&apply.storage_key, &*apply.hints))).chain(hinted)
    }

    /// How many operations it counts as.
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::Mint(mints, _) => mints.len(),
            Self::Apply(applies, _) => applies.len(),
            Self::Accept(proposals, _) => proposals.len(),
            Self::Purge(purge, _) => purge.records.len(),
            Self::Strip(keys, ..) => keys.len(),
            _ => 1,
        }
    }

    /// Whether it is of puts that nobody waits for any more.
    pub(crate) fn is_abandoned(&self) -> bool {
        matches!(self, Self::Mint(_, reply) if reply.is_closed())
    }

    /// Whether it may be done before it is on disk. What is dropped since others own it is dropped again if it comes
    /// back.
    pub(crate) fn may_be_unsynced(&self) -> bool {
        match self {
            Self::Apply(applies, _) => applies.iter().all(|apply| apply.unsynced),
            Self::Cleanup(..) => true,
            _ => false,
        }
    }

    /// Places this operation reads at most.
    pub(crate) fn storage_keys(&self) -> usize {
        let beside = match self {
            Self::Mint(mints, _) => mints.iter().map(|mint| mint.hints.len()).sum(),
            Self::Apply(applies, _) => applies.iter().map(|apply| apply.hints.len()).sum(),
            Self::Hint(_, hints, _) => hints.len(),
            Self::Cleanup(cleanup, _) => cleanup.hint_targets.len(),
            Self::Purge(..) => 1,
            Self::Strip(..) | Self::Forget(..) | Self::Prepare(..) | Self::Accept(..) | Self::CoverBallot(..) => 0,
            Self::RemoveHint(done, _) => 2 + done.drop_with.as_ref().map_or(0, |owners| 2 * owners.len()),
        };
        self.count() + beside
    }

    /// Bytes this operation holds in memory.
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Mint(mints, _) => mints.iter().map(Mint::weight).sum(),
            Self::Apply(applies, _) => applies.iter().map(Apply::weight).sum(),
            Self::Accept(proposals, _) => proposals.iter().map(|proposal| proposal.apply.weight()).sum(),
            Self::CoverBallot(..) => 0,
            Self::Hint(storage_key, ..) | Self::Prepare(storage_key, ..) => storage_key.key.len(),
            Self::RemoveHint(done, _) => done.storage_key.key.len(),
            Self::Cleanup(cleanup, _) => cleanup.storage_key.key.len(),
            Self::Purge(purge, _) => purge.records.iter().map(|(key, _)| key.key.len()).sum(),
            Self::Strip(keys, ..) => keys.iter().map(|key| key.key.len()).sum(),
            Self::Forget(forget, _) => forget.storage_key.key.len() + forget.dots.len() * size_of::<Dot>(),
        }
    }
}
