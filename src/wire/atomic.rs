//! The messages of atomic namespaces (see `docs/design/atomic.md`). All need protocol 4.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::internal_key;
use crate::model::types::{Namespace, NodeId};
use crate::model::version::{RequestId, Stamp};
use crate::wire::blob::{self, Blob};
use crate::wire::consensus::{KeyCommand, Write};
use crate::wire::error::{self, ServeError};

/// The start of the error of a transaction that is too large.
pub const TRANSACTION_LIMIT: &str = "the transaction would";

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
    /// Whether the receiver may pass the bundle on.
    pub relay: Relay,
    /// Present if the only transaction is a blocking command, which may wait at the sequencer.
    pub wait: Option<Wait>,
    /// The transactions, each with the milliseconds by which its deadline precedes that of the request. A repeated
    /// bundle without transactions cancels the earlier attempts.
    pub transactions: Vec<(Transaction, u64)>,
}

/// The condition under which an owner passes a bundle on to the preferred owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relay {
    /// The receiver's sequencer has recently competed with another one.
    IfContended,
    /// Another owner has passed the bundle on already.
    Never,
    /// The sender cannot reach the owner that the other nodes prefer.
    Always,
}

impl Bundle {
    /// Checks whether the sequencer must make sure that the bundle takes effect at most once.
    pub fn may_write(&self) -> bool {
        self.is_repeated || self.transactions.iter().any(|(transaction, _)| transaction.may_write())
    }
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

/// An atomic step in a namespace.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Transaction {
    /// Runs commands on any keys through the node's [interpreter](crate::wire::command::Interpreter).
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
    /// Completes when all earlier changes are stored as records, so that a scan finds them.
    Flush,
    /// Frees some pages of the collection with this root key, if the collection was deleted.
    FreePages(Blob),
    /// Deletes an internal record if it still has this version.
    Forget(Blob, u64),
    /// Starts a snapshot if the number is `None`, and otherwise extends the snapshot with that number.
    KeepSnapshot(Option<u64>),
    /// Ends the snapshot with this number.
    EndSnapshot(u64),
    /// Reads the value that a key had in the snapshot with this number. The key must have changed since.
    GetBefore(Blob, u64),
    /// Writes a record from a backup: a key with its value and expiry.
    Restore(Blob, Blob, Option<u64>),
}

impl Transaction {
    /// Checks whether running the transaction twice could have another effect than running it once.
    pub fn may_write(&self) -> bool {
        match self {
            Self::Commands { may_write, .. } => *may_write,
            Self::KeyCommand(..) | Self::Put(..) | Self::KeepSnapshot(None) | Self::Restore(..) => true,
            Self::Get(_)
            | Self::Flush
            | Self::FreePages(_)
            | Self::Forget(..)
            | Self::KeepSnapshot(Some(_))
            | Self::EndSnapshot(_)
            | Self::GetBefore(..) => false,
        }
    }

    /// Returns the approximate encoded size.
    pub fn size(&self) -> usize {
        match self {
            Self::Commands { encoded: bytes, .. }
            | Self::Get(bytes)
            | Self::FreePages(bytes)
            | Self::Forget(bytes, _)
            | Self::GetBefore(bytes, _) => bytes.len(),
            Self::KeyCommand(key, command) => key.len() + command.encoded.len(),
            Self::Put(key, write) => key.len() + write.value.as_ref().map_or(0, |value| value.len()),
            Self::Restore(key, value, _) => key.len() + value.len(),
            Self::Flush | Self::KeepSnapshot(_) | Self::EndSnapshot(_) => 0,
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
    /// The reply of the interpreter.
    Reply(Blob),
    /// The state of the key that was read.
    Entry(Entry),
    /// The version that a write has created, or the number of a snapshot.
    Number(u64),
    /// The transaction has no result.
    Done,
}

impl Output {
    /// Returns the approximate encoded size.
    pub fn size(&self) -> usize {
        match self {
            Self::Reply(bytes) | Self::Entry(Entry { value: Some(bytes), .. }) => bytes.len(),
            Self::Entry(_) | Self::Number(_) | Self::Done => 0,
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
    /// The blocking command is waiting. It keeps its place for as long as the sender repeats the bundle.
    Waiting,
}

/// The fields of a register apart from its changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterHeader {
    /// The number of the latest change. Numbers follow the wall clock where possible, so that they keep increasing even
    /// if every copy of the register is lost.
    pub number: u64,
    /// The snapshot that a backup is reading.
    pub snapshot: Option<Snapshot>,
    /// No pages are freed before this time, because a restore may not have reached their key yet.
    pub restoring_until_ms: u64,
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
    /// The first byte of a register.
    pub const FORMAT: u8 = 1;

    /// Decodes the start of a register.
    ///
    /// # Errors
    /// Fails if the register has an unknown format.
    pub fn decode(register: &Bytes) -> Result<Self, ServeError> {
        let Ok(((Self::FORMAT, header), _)) = blob::decode_prefix::<(u8, Self)>(register) else {
            return Err(Self::unknown_format());
        };
        Ok(header)
    }

    /// Returns the error for a register that cannot be decoded.
    pub fn unknown_format() -> ServeError {
        ServeError::Unavailable(
            "the register of the atomic namespace has an unknown format; upgrade this node".to_owned(),
        )
    }
}

/// Checks that a client may use a key in an atomic namespace.
///
/// # Errors
/// Fails if the key is too long or reserved.
pub fn check_key(key: &[u8]) -> Result<(), ServeError> {
    error::check_key(key)?;
    if internal_key::is_internal(key) {
        return Err(ServeError::Invalid(format!(
            "keys that start with '{}' are reserved",
            internal_key::PREFIX.escape_ascii()
        )));
    }
    Ok(())
}
