//! The leases under which restores and imports load records into an atomic namespace (see `src/atomic/leases.rs`).

use serde::{Deserialize, Serialize};

use crate::blob::Blob;

/// A lease in the register of a namespace. It has ended once the register no longer lists it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Lease {
    /// A change number, which no other lease of the namespace ever has.
    pub number: u64,
    /// The time of the holder's latest step.
    pub active_ms: u64,
    /// The progress of the load.
    pub state: LeaseState,
}

/// The progress of a load.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum LeaseState {
    /// The load has not begun.
    Acquired,
    /// The pages of one collection are being written, and must not be freed.
    Importing {
        /// The ID of the collection.
        collection: u64,
        /// All pages with lower numbers have been written.
        next_page: u64,
    },
    /// The namespace serves no clients. A lease in this state does not expire.
    Restoring(Restore),
    /// The load has taken effect. The lease remains so that a repeated commit succeeds.
    Committed,
    /// A `FLUSHDB` has deleted every key whose change number is lower than the lease's, and their records are being
    /// deleted. A lease in this state does not expire.
    Flushing,
}

/// The state of a restore.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Restore {
    /// The prefix of the keys that the restore replaces. It is empty unless the backup is of an ordinary namespace.
    pub prefix: Blob,
    /// The current stage.
    pub stage: RestoreStage,
}

/// The stages of a restore, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStage {
    /// The previous data is still intact.
    Locked,
    /// The previous data is being deleted.
    Clearing,
    /// The records of the backup are being written.
    Writing,
}

/// A key or a page that a load writes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LoadRecord {
    /// The key, without its namespace.
    pub key: Blob,
    /// The stored value, or `None` to delete the record.
    pub value: Option<Blob>,
    /// The expiry, in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
}

impl LoadRecord {
    /// Returns the size of the key and the value.
    pub fn size(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, |value| value.len())
    }
}

/// A step that the holder of a lease requests. Every step may be repeated.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum LoadStep {
    /// Begins the import of the collection with this ID.
    BeginImport(u64),
    /// Locks the namespace, and ends all other loads.
    BeginRestore {
        /// See [`Restore::prefix`].
        prefix: Blob,
        /// Whether the namespace may have keys with the prefix.
        replace: bool,
    },
    /// Takes over the unfinished restore in order to abandon it. Commits at once if the previous data is intact.
    BeginAbandon,
    /// Writes at most [`dynamomini_common::limits::RESTORED_RECORDS_MAX`] records. An import writes its pages in order.
    Write(Vec<LoadRecord>),
    /// Makes the imported collection visible by writing its header.
    CommitImport(LoadRecord),
    /// Unlocks the namespace.
    CommitRestore,
    /// Ends the lease, unless that would expose an incomplete restore.
    Release,
}

impl LoadStep {
    /// Returns the records that the step writes.
    pub fn records(&self) -> &[LoadRecord] {
        match self {
            Self::Write(records) => records,
            Self::CommitImport(header) => std::slice::from_ref(header),
            _ => &[],
        }
    }
}
