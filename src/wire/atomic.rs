//! The messages of atomic namespaces (see `docs/design/atomic.md`).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::internal_key;
use dynamomini_model::types::{Namespace, NodeId};
use dynamomini_model::version::{RequestId, Stamp};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::consensus::{KeyCommand, Write};
use crate::election::Term;
use crate::error::ServeError;
use crate::load::{Lease, LeaseState, LoadRecord, LoadStep, Restore};
use crate::transact::TransactRequest;
use crate::{blob, error};

/// Transactions that a node sends to the sequencer of their namespace, which runs them in order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Bundle {
    /// The atomic namespace.
    pub namespace: Namespace,
    /// A random ID. A session has one bundle in flight at a time.
    pub session: u64,
    /// The number of the bundle in its session. All attempts to deliver the bundle have the same number.
    pub sequence: u64,
    /// Whether an earlier attempt may have had an effect, or may still have one.
    pub is_repeated: bool,
    /// Always zero. 0.5.0 expects this byte.
    pub unused: u8,
    /// Present if the only transaction is a blocking command or a [`WaitStep`], which may wait at the sequencer.
    pub wait: Option<Wait>,
    /// The transactions, each with the milliseconds by which its deadline precedes that of the request. A repeated
    /// bundle without transactions cancels the earlier attempts.
    pub transactions: Vec<(Transaction, u64)>,
    /// Present if the sequencer may [withhold](Output::Withheld) transactions that would delay other clients. It is the
    /// largest output that a transaction may have without being withheld.
    #[serde(skip)]
    pub output_max: Option<usize>,
    /// The term of the sequencer for which the bundle is meant. It is set for each attempt.
    #[serde(skip)]
    pub term: Option<Term>,
    /// The order between this bundle and others that are in flight.
    #[serde(skip)]
    pub chain: Chain,
}

impl Bundle {
    /// Creates a bundle that is independent of all others, and has not been sent.
    pub fn new(namespace: Namespace, session: u64, sequence: u64, transactions: Vec<(Transaction, u64)>) -> Self {
        Self {
            namespace,
            session,
            sequence,
            is_repeated: false,
            unused: 0,
            wait: None,
            transactions,
            output_max: None,
            term: None,
            chain: Chain::default(),
        }
    }

    /// Returns the last part of the time until the deadline, in which a transaction may finish but none may start.
    pub fn overtime(&self) -> Duration {
        Duration::from_millis(self.transactions.iter().map(|(_, margin_ms)| *margin_ms).min().unwrap_or(0))
    }

    /// Returns the step if the bundle consists of a [`Transaction::Wait`].
    pub fn wait_step(&self) -> Option<WaitStep> {
        if let [(Transaction::Wait(step), _)] = self.transactions[..] { Some(step) } else { None }
    }

    /// Checks whether the bundle concerns blocking commands that are already waiting.
    pub fn is_poll(&self) -> bool {
        self.wait.as_ref().is_some_and(|wait| wait.has_blocked)
    }

    /// Checks whether the sequencer must make sure that the bundle takes effect at most once.
    pub fn may_write(&self) -> bool {
        self.is_repeated || self.transactions.iter().any(|(transaction, _)| transaction.may_write())
    }
}

/// The links that keep the transactions of a connection in order while several of its bundles are in flight.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    /// The bundles that must have run completely before this one. Otherwise, none of its transactions runs.
    pub after: Vec<Predecessor>,
    /// Whether a later bundle may name this one as a predecessor.
    pub is_followable: bool,
}

/// A bundle with earlier transactions of the same connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// The session of the bundle.
    pub session: u64,
    /// The number of the bundle in its session.
    pub sequence: u64,
    /// The number of its transactions.
    pub transactions: usize,
}

/// The state of a blocking command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Wait {
    /// The node of the client.
    pub node: NodeId,
    /// The keys whose changes may let the command complete.
    pub keys: Vec<Blob>,
    /// The time since the command arrived, which determines its place among the waiting commands.
    pub age_ms: u64,
    /// Whether a sequencer has reported that the command is waiting.
    pub has_blocked: bool,
}

/// A request about waiting commands that a sequencer serves from its memory, between two batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaitStep {
    /// Creates a lease for the waiting commands of a node.
    AcquireLease,
    /// Extends a lease, and waits until one of its commands ends.
    Renew {
        /// The ID of the lease.
        lease: u64,
        /// The number of [`BundleReply::Ended`] replies that the node has received for the lease.
        received: u64,
    },
    /// Makes the command with the bundle's session and sequence number wait for as long as a lease lasts.
    Park {
        /// The ID of the lease.
        lease: u64,
    },
    /// Removes the command with the bundle's session and sequence number, unless it may have been served. Nothing is
    /// recorded, so this cancels a command only if its bundle has been delivered exactly once.
    Withdraw,
}

/// A command that no longer waits under its lease.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EndedWait {
    /// The session of the command's bundle.
    pub session: u64,
    /// The sequence number of that bundle.
    pub sequence: u64,
    /// The outcome, or `None` if the node must repeat the bundle.
    pub outcome: Option<Outcome>,
}

impl EndedWait {
    /// Returns the approximate encoded size.
    pub fn size(&self) -> usize {
        size_of::<Self>() + self.outcome.iter().flatten().map(Output::size).sum::<usize>()
    }
}

/// An atomic step in a namespace.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Transaction {
    /// Runs commands on any keys through the node's [interpreter](crate::command::Interpreter).
    Commands {
        /// The encoded commands.
        encoded: Blob,
        /// Whether the commands may change a key.
        may_write: bool,
    },
    /// Runs a command that was encoded for an ordinary namespace.
    KeyCommand(Blob, KeyCommand),
    /// Reads a key for a native client.
    Get(Blob),
    /// Writes a key for a native client.
    Put(Blob, Box<Write>),
    /// Completes when all earlier changes are stored as records, so that a scan finds them. Returns the
    /// [number of a `FLUSHDB`](RegisterHeader::flush_number) if the scan must omit its keys.
    Flush,
    /// Frees some pages of the collection with this root key if it was deleted, and otherwise works off a part of its
    /// backlog. Given the key of any other page, frees that page if no root covers it.
    FreePages(Blob),
    /// Deletes an internal record if it still has this version.
    Forget(Blob, u64),
    /// Extends the snapshot with this number. Returns the number of a `FLUSHDB` whose keys the snapshot
    /// [must omit](RegisterHeader::flush_before), or else the snapshot's own number. `None` is invalid; 0.5.0 needs the
    /// encoding of an `Option`.
    KeepSnapshot(Option<u64>),
    /// Ends the snapshot with this number.
    EndSnapshot(u64),
    /// Reads the value that a key had in the snapshot with this number. The key must have changed since.
    GetBefore(Blob, u64),
    /// A restore without a lease, which is rejected. 0.5.0 sends it if a namespace becomes atomic during a restore, and
    /// the other transactions of its bundle must still decode.
    Retired(Blob, Blob, Option<u64>),
    /// Starts a snapshot, and returns its number.
    StartSnapshot,
    /// Creates a lease, and returns its number.
    AcquireLease,
    /// Takes a step under the lease with this number.
    Load(u64, LoadStep),
    /// Like `Flush`, for the restore with this lease. Returns the prefix of the keys to delete, unless none are left.
    ///
    /// With the lease of a `FLUSHDB`, returns the encoded list of the live keys, if the sequencer knows them and they are
    /// few.
    StartClearing(u64),
    /// Deletes records that a restore replaces, or that a `FLUSHDB` has left.
    Clear {
        /// The number of the lease.
        lease: u64,
        /// The keys of the records.
        keys: Vec<Blob>,
        /// Whether no other records are left.
        is_last: bool,
    },
    /// Manages waiting commands. It must be alone in its bundle, and uses no key.
    Wait(WaitStep),
    /// Deletes a key if it has expired, as any read of it would.
    Expire(Blob),
    /// Like `Put`, for a delete whose keyspace event is `evicted`.
    Evict(Blob, Box<Write>),
    /// Runs the transaction of a native client. Returns an encoded [reply](crate::transact::TransactReply).
    Native(Arc<TransactRequest>),
    /// Like `Commands`, for a native client. If another attempt of the request has run, returns its reply instead.
    Once {
        /// The encoded commands.
        encoded: Blob,
        /// The ID that all attempts share.
        id: RequestId,
        /// Whether another attempt may have been applied, or may still be.
        is_retry: bool,
    },
}

impl Transaction {
    /// Returns the encoded commands, if the transaction runs through the interpreter.
    pub fn commands(&self) -> Option<&Blob> {
        match self {
            Self::Commands { encoded, .. } | Self::KeyCommand(_, KeyCommand { encoded, .. }) => Some(encoded),
            _ => None,
        }
    }

    /// Like [`Self::commands`], for changing them.
    pub fn commands_mut(&mut self) -> Option<&mut Blob> {
        match self {
            Self::Commands { encoded, .. } | Self::KeyCommand(_, KeyCommand { encoded, .. }) => Some(encoded),
            _ => None,
        }
    }

    /// Checks whether running the transaction twice could have another effect than running it once.
    pub fn may_write(&self) -> bool {
        match self {
            Self::Commands { may_write, .. } => *may_write,
            Self::Native(request) => request.is_write(),
            Self::KeyCommand(..)
            | Self::Put(..)
            | Self::Once { .. }
            | Self::Evict(..)
            | Self::StartSnapshot
            | Self::AcquireLease => true,
            Self::Get(_)
            | Self::Expire(_)
            | Self::Flush
            | Self::FreePages(_)
            | Self::Forget(..)
            | Self::KeepSnapshot(_)
            | Self::EndSnapshot(_)
            | Self::GetBefore(..)
            | Self::Load(..)
            | Self::StartClearing(_)
            | Self::Clear { .. }
            | Self::Retired(..)
            | Self::Wait(_) => false,
        }
    }

    /// Returns the approximate encoded size.
    pub fn size(&self) -> usize {
        match self {
            Self::Commands { encoded: bytes, .. }
            | Self::Once { encoded: bytes, .. }
            | Self::Get(bytes)
            | Self::Expire(bytes)
            | Self::Evict(bytes, _)
            | Self::FreePages(bytes)
            | Self::Forget(bytes, _)
            | Self::GetBefore(bytes, _) => bytes.len(),
            Self::KeyCommand(key, command) => key.len() + command.encoded.len(),
            Self::Put(key, write) => key.len() + write.value.as_ref().map_or(0, |value| value.len()),
            Self::Native(request) => request.size(),
            Self::Load(_, step) => step.records().iter().map(LoadRecord::size).sum(),
            Self::Clear { keys, .. } => keys.iter().map(|key| key.len()).sum(),
            Self::Flush
            | Self::KeepSnapshot(_)
            | Self::EndSnapshot(_)
            | Self::StartSnapshot
            | Self::AcquireLease
            | Self::StartClearing(_)
            | Self::Retired(..)
            | Self::Wait(_) => 0,
        }
    }
}

/// The state of a key. The default is that of a key without a record.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The number of the change that wrote the key.
    pub version: u64,
    /// The time of that change.
    pub stamp: Stamp,
    /// The value, or `None` if the key is absent.
    pub value: Option<Blob>,
    /// The expiry, in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
    /// The ID of the write, if it came from a native client.
    pub request: Option<RequestId>,
}

/// The result of a transaction that has succeeded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Output {
    /// The reply of the interpreter. If the transaction has published [counted](crate::command::Store::publish)
    /// messages, the encoded list of their numbers of receivers follows, except in the reply to a repeated bundle.
    Reply(Blob),
    /// The state of the key that was read.
    Entry(Entry),
    /// The version that a write has created, or the number of a snapshot or lease.
    Number(u64),
    /// The transaction has no result.
    Done,
    /// The transaction has had no effect, and must be sent again. It reads, changes or returns about this many bytes.
    /// Only further outputs of this kind follow, and only a bundle with [`Bundle::output_max`] gets any.
    Withheld(usize),
}

impl Output {
    /// Returns the approximate encoded size.
    pub fn size(&self) -> usize {
        match self {
            Self::Reply(bytes) | Self::Entry(Entry { value: Some(bytes), .. }) => bytes.len(),
            Self::Entry(_) | Self::Number(_) | Self::Done | Self::Withheld(_) => 0,
        }
    }
}

/// The result of a transaction.
pub type Outcome = Result<Output, ServeError>;

/// The sequencer's response to a [`Bundle`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum BundleReply {
    /// The outcomes of the first transactions. The others have not run, and belong into the session's next bundle.
    Done(Vec<Outcome>),
    /// The blocking command is waiting. It keeps its place for as long as the sender repeats the bundle, or
    /// renews its lease. In response to a [`WaitStep`], this means that the sequencer has had nothing to report in time.
    Waiting,
    /// The ID of a new lease.
    Leased(u64),
    /// The command has been parked or withdrawn.
    Accepted,
    /// The sequencer does not have the lease or the command in the state that the [`WaitStep`] expects.
    Unknown,
    /// The commands of a lease that have ended.
    Ended(Vec<EndedWait>),
}

impl BundleReply {
    /// Returns the approximate size of the outputs.
    pub fn size(&self) -> usize {
        match self {
            Self::Done(outcomes) => outcomes.iter().flatten().map(Output::size).sum(),
            Self::Ended(waits) => waits.iter().map(EndedWait::size).sum(),
            Self::Waiting | Self::Leased(_) | Self::Accepted | Self::Unknown => 0,
        }
    }
}

/// A register's reference to the staged record that holds the changes of one batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reference {
    /// The random number in the key of the record.
    pub id: u64,
    /// The number of the batch's first change.
    pub first: u64,
    /// The number of the batch's last change.
    pub last: u64,
}

impl Reference {
    /// Checks whether a change of the register is in the staged record.
    pub fn covers(self, entry: &Entry) -> bool {
        (self.first..=self.last).contains(&entry.version)
    }
}

/// A sequencer's request to another owner about a staged record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StagedRequest {
    /// The atomic namespace.
    pub namespace: Namespace,
    /// The ID of the record.
    pub id: u64,
    /// The work to do.
    pub step: StagedStep,
}

/// The ways in which an owner can store data without receiving it from the sequencer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum StagedStep {
    /// Stores the changes in the record, whose batch has been chosen.
    Unpack {
        /// The keys to leave out, because the register has other changes of them.
        superseded: Vec<Blob>,
    },
    /// Fetches the record from a nearer owner, and stores it.
    Copy {
        /// An owner that has the record.
        from: NodeId,
    },
    /// Assembles the encoded record, and stores it. Its checksum covers the result.
    Derive {
        /// The ID of an earlier staged record.
        base: u64,
        /// The parts of the new record, in order.
        pieces: Vec<Piece>,
    },
}

/// A part of an encoded staged record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Piece {
    /// These bytes.
    New(Blob),
    /// These bytes of the earlier record.
    Shared(Range<usize>),
}

/// The fields of a register apart from its changes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RegisterHeader {
    /// The number of the latest change. Numbers follow the wall clock where possible, so that they keep increasing even
    /// if every copy of the register is lost.
    pub number: u64,
    /// The snapshots that backups and exports are reading, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// A field of all stored formats that has no meaning. Its value is preserved.
    pub unused: u64,
    /// The leases of restores and imports. They follow the other fields from format 2 on.
    #[serde(skip)]
    pub leases: Vec<Lease>,
}

/// A state of the namespace that a backup is reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The snapshot contains the changes up to this number.
    pub number: u64,
    /// The time at which the snapshot has started.
    pub started_ms: u64,
    /// The time at which the snapshot ends unless it is extended.
    pub until_ms: u64,
}

impl RegisterHeader {
    /// The first byte of a register without leases and with at most one snapshot.
    const FORMAT_1: u8 = 1;
    /// The first byte of any other register without a reference.
    const FORMAT_2: u8 = 2;
    /// The first byte of a register with a reference, which follows the leases.
    const FORMAT_3: u8 = 3;

    /// Encodes a register with this header, in the oldest format that can represent it.
    pub fn encode_with(&self, reference: Option<Reference>, changes: &impl Serialize) -> Blob {
        if let Some(reference) = reference {
            blob::encode(&(Self::FORMAT_3, self, &self.leases, reference, changes))
        } else if self.leases.is_empty() && self.snapshots.len() <= 1 {
            blob::encode(&(Self::FORMAT_1, self, changes))
        } else {
            blob::encode(&(Self::FORMAT_2, self, &self.leases, changes))
        }
    }

    /// Decodes the start of a register.
    ///
    /// # Errors
    /// Fails if the register has an unknown format.
    pub fn decode(register: &Bytes) -> Result<Self, ServeError> {
        Self::split(register).map(|(header, ..)| header)
    }

    /// Like [`Self::decode`], but also returns the reference and the encoded changes.
    ///
    /// # Errors
    /// Fails if the register has an unknown format.
    pub fn split(register: &Bytes) -> Result<(Self, Option<Reference>, Bytes), ServeError> {
        match blob::decode_prefix::<(u8, Self)>(register) {
            Ok(((Self::FORMAT_1, header), changes)) => Ok((header, None, changes)),
            Ok(((Self::FORMAT_2, header), rest)) => {
                let (leases, changes) = blob::decode_prefix(&rest).map_err(|_| Self::unknown_format())?;
                Ok((Self { leases, ..header }, None, changes))
            }
            Ok(((Self::FORMAT_3, header), rest)) => {
                let ((leases, reference), changes) = blob::decode_prefix(&rest).map_err(|_| Self::unknown_format())?;
                Ok((Self { leases, ..header }, Some(reference), changes))
            }
            _ => Err(Self::unknown_format()),
        }
    }

    /// Checks whether two headers differ in more than their change numbers.
    pub fn differs_from(&self, other: &Self) -> bool {
        let Self { number: _, snapshots, unused: _, leases } = self;
        *snapshots != other.snapshots || *leases != other.leases
    }

    /// Checks whether the snapshot with this number has started and not ended.
    pub fn has_snapshot(&self, number: u64) -> bool {
        self.snapshots.iter().any(|snapshot| snapshot.number == number)
    }

    /// Returns the restore that has locked the namespace, with its lease.
    pub fn restore(&self) -> Option<(&Lease, &Restore)> {
        self.leases.iter().find_map(|lease| match &lease.state {
            LeaseState::Restoring(restore) => Some((lease, restore)),
            _ => None,
        })
    }

    /// Returns the number of the `FLUSHDB` whose keys may still have records.
    pub fn flush_number(&self) -> Option<u64> {
        self.leases.iter().find(|lease| lease.state == LeaseState::Flushing).map(|lease| lease.number)
    }

    /// Returns the number of the `FLUSHDB` whose keys are absent from a snapshot, although they may still have records.
    pub fn flush_before(&self, snapshot: u64) -> Option<u64> {
        self.flush_number().filter(|number| *number < snapshot)
    }

    /// Checks whether a `FLUSHDB` has deleted the value that the change with this number has given to a key.
    pub fn has_flushed(&self, key: &[u8], version: u64) -> bool {
        self.flush_number().is_some_and(|number| version < number && !internal_key::is_internal(key))
    }

    /// Returns the error for a register that cannot be decoded.
    pub fn unknown_format() -> ServeError {
        ServeError::Unavailable("the register of the atomic namespace has an unknown format; upgrade this node".into())
    }
}

/// Checks that a client may use a key in an atomic namespace.
///
/// # Errors
/// Fails if the key is too long or reserved.
pub fn check_key(key: &[u8]) -> Result<(), ServeError> {
    error::check_key(key)?;
    check_unreserved(key)
}

/// Checks that a key does not start with the prefix of the internal records.
///
/// # Errors
/// Fails if the key is reserved.
#[inline]
pub fn check_unreserved(key: &[u8]) -> Result<(), ServeError> {
    if internal_key::is_internal(key) { Err(reserved_key()) } else { Ok(()) }
}

/// Returns the error for a write to a reserved key.
pub fn reserved_key() -> ServeError {
    ServeError::Invalid(format!("keys that start with '{}' are reserved", internal_key::PREFIX.escape_ascii()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::hex;

    #[test]
    fn encoding_is_stable() {
        let namespace = Namespace::new("n").unwrap();
        let request = |step| hex(&StagedRequest { namespace: namespace.clone(), id: 7, step });
        assert_eq!(request(StagedStep::Unpack { superseded: vec![Blob::copy(b"k")] }), "016e070001016b");
        assert_eq!(request(StagedStep::Copy { from: NodeId(2) }), "016e070102");
        let pieces = vec![Piece::New(Blob::copy(b"x")), Piece::Shared(4..5)];
        assert_eq!(request(StagedStep::Derive { base: 3, pieces }), "016e07020302000178010405");
    }

    #[test]
    fn register_has_the_oldest_possible_format() {
        let snapshot = Snapshot { number: 4, started_ms: 5, until_ms: 6 };
        let lease = Lease { number: 7, active_ms: 8, state: LeaseState::Committed };
        let reference = Reference { id: 10, first: 11, last: 12 };
        for (snapshots, leases, reference, bytes) in [
            (vec![], vec![], None, &[1, 9, 0, 3, 99][..]),
            (vec![snapshot], vec![], None, &[1, 9, 1, 4, 5, 6, 3, 99]),
            (vec![snapshot; 2], vec![], None, &[2, 9, 2, 4, 5, 6, 4, 5, 6, 3, 0, 99]),
            (vec![], vec![lease], None, &[2, 9, 0, 3, 1, 7, 8, 3, 99]),
            (vec![], vec![], Some(reference), &[3, 9, 0, 3, 0, 10, 11, 12, 99]),
        ] {
            let header = RegisterHeader { number: 9, snapshots, unused: 3, leases };
            let encoded = header.encode_with(reference, &99_u8).0;
            assert_eq!(encoded, bytes);
            assert_eq!(RegisterHeader::split(&encoded), Ok((header, reference, Bytes::from_static(&[99]))));
        }
    }
}
