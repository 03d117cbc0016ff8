//! The transactions of native clients in an atomic namespace (see `docs/reference/protocol.md`).

use std::time::Duration;

use dynamomini_common::limits;
use dynamomini_model::types::Namespace;
use dynamomini_model::version::RequestId;
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::error::{ServeError, check_key, check_value};

/// A request that checks conditions, and then reads or writes keys, all in one atomic step.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TransactRequest {
    /// The atomic namespace.
    pub namespace: Namespace,
    /// The conditions, which may concern any keys.
    pub conditions: Vec<KeyCondition>,
    /// The action to take if all conditions hold.
    pub action: Action,
}

/// A condition on one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeyCondition {
    pub key: Blob,
    pub expected: Expected,
}

/// The state in which a key must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expected {
    /// The key has no value.
    Absent,
    /// The key has a value.
    Present,
    /// The latest change of the key has this number. A key without a record has the number 0.
    Version(u64),
}

/// The action of a transaction. It does not both read and write, because the values would have to be kept for a retry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Action {
    /// Reads these keys.
    Read(Vec<Blob>),
    /// Applies changes in order.
    Write {
        changes: Vec<Mutation>,
        /// The ID that all attempts share.
        id: RequestId,
        /// Whether another attempt may have been applied, or may still be.
        is_retry: bool,
    },
}

/// The change of one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Mutation {
    pub key: Blob,
    /// The value; `None` deletes.
    pub value: Option<Blob>,
    /// The TTL of the value, counted from the commit. Defaults to the namespace's TTL.
    pub ttl: Option<Duration>,
}

/// The response to a [`TransactRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum TransactReply {
    /// The changes have been applied, by this attempt or by an earlier one.
    Committed,
    /// The condition with this index is the first that does not hold. Nothing was read or changed.
    Failed(usize),
    /// The state of each key, in order. It is `None` if the key has no value.
    Read(Vec<Option<Versioned>>),
}

/// A value with the number of the change that wrote it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Versioned {
    pub value: Blob,
    pub version: u64,
}

impl TransactRequest {
    /// Returns the keys to read.
    pub fn reads(&self) -> &[Blob] {
        if let Action::Read(keys) = &self.action { keys } else { &[] }
    }

    /// Returns the changes to apply.
    pub fn changes(&self) -> &[Mutation] {
        if let Action::Write { changes, .. } = &self.action { changes } else { &[] }
    }

    /// Checks whether the action is a write.
    pub fn is_write(&self) -> bool {
        matches!(self.action, Action::Write { .. })
    }

    /// Iterates over the keys of the action, and then over those of the conditions.
    pub fn keys(&self) -> impl Iterator<Item = &Blob> {
        let changed = self.changes().iter().map(|change| &change.key);
        self.reads().iter().chain(changed).chain(self.conditions.iter().map(|condition| &condition.key))
    }

    /// Returns the number of conditions or of the action's keys, whichever is greater.
    pub fn key_count(&self) -> usize {
        self.conditions.len().max(self.reads().len() + self.changes().len())
    }

    /// Returns the total size of the keys and values.
    pub fn size(&self) -> usize {
        self.keys().chain(self.values()).map(|bytes| bytes.len()).sum()
    }

    fn values(&self) -> impl Iterator<Item = &Blob> {
        self.changes().iter().filter_map(|change| change.value.as_ref())
    }

    /// Checks the keys, the values and the size of the request.
    ///
    /// # Errors
    /// Fails if a key is empty, or if a limit is exceeded.
    pub fn validate(&self) -> Result<(), ServeError> {
        let counts = [("check", self.conditions.len()), ("read", self.reads().len()), ("write", self.changes().len())];
        for (verb, count) in counts {
            if count > limits::TRANSACTION_KEYS_MAX {
                let excess = format!("{verb} {count} keys, the limit is {}; split it", limits::TRANSACTION_KEYS_MAX);
                return Err(ServeError::transaction_too_large(&excess));
            }
        }
        self.keys().try_for_each(|key| check_key(key))?;
        self.values().try_for_each(|value| check_value(value.len()))?;
        check_size("send", self.size())
    }
}

impl TransactReply {
    /// Returns the total size of the values.
    pub fn size(&self) -> usize {
        let Self::Read(values) = self else { return 0 };
        values.iter().flatten().map(|found| found.value.len()).sum()
    }
}

/// Checks the size of the data that a transaction would send or read, as `verb` says.
///
/// # Errors
/// Fails if the size exceeds [`limits::TRANSACTION_BYTES_MAX`].
pub fn check_size(verb: &str, bytes: usize) -> Result<(), ServeError> {
    if bytes > limits::TRANSACTION_BYTES_MAX {
        let excess = format!("{verb} {bytes} bytes at once, the limit is {}; split it", limits::TRANSACTION_BYTES_MAX);
        return Err(ServeError::transaction_too_large(&excess));
    }
    Ok(())
}

/// Returns the error for a transaction in an ordinary namespace.
pub fn not_atomic(namespace: &Namespace) -> ServeError {
    ServeError::Invalid(format!(
        "transactions need an atomic namespace, but namespace {namespace} is ordinary; create one with \
         `dynamomini namespace create NAME --atomic`, or convert this one with \
         `dynamomini namespace set {namespace} --atomic true`"
    ))
}
