//! Storage errors, classified by what the caller can do about them.
//!
//! [`OpenError`] and [`Warning`] arise at startup. They are written for the operator and include a remedy.
//! [`StoreError`] arises at run time and is handled by the replica.

use std::path::PathBuf;
use std::{fmt, io};

/// The error number of "Input/output error", which is the same on every Unix.
pub(crate) const EIO: i32 = 5;

/// Checks whether an error means that the disk is out of space.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge)
}

/// An error from an operation on an open store.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store's epoch differs from the caller's, because the store was flushed, replaced, rolled back or found
    /// corrupt. Nothing was written. Read again under the new epoch and retry.
    #[error("the storage epoch changed and nothing was written; read again and retry")]
    EpochChanged,
    /// The store is temporarily unavailable. A write may or may not have been applied. Retry on another node.
    #[error("the store is unavailable: {0}")]
    Unavailable(String),
    /// The disk failed to read one of the requested records. Nothing was written, and other records may be readable.
    #[error("failed to read from the disk: {0}")]
    ReadFailed(String),
    /// The store is out of space. Nothing was written, and reads still work. Retry on another node.
    #[error("the store is full: {0}")]
    Full(String),
    /// The store rejects writes for another reason. Nothing was written, and reads still work. Retry on another node.
    #[error("the store is read-only: {0}")]
    ReadOnly(String),
    /// The operation timed out. A write may or may not have been applied.
    #[error("the storage operation timed out: {0}")]
    Timeout(String),
    /// The store is inconsistent. The requested data must be repaired from other replicas.
    #[error("the store is corrupt: {0}")]
    Corrupt(String),
    /// The call violates the interface, which indicates a bug in the caller. Nothing was written.
    #[error("invalid storage operation: {0}")]
    Misuse(String),
}

/// An error from opening a store. The message includes a remedy, and the store is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A file or directory could not be created, read or written.
    #[error("failed to access {path}: {error}; check that the directory exists and that the node's user can write to it", path = path.display())]
    File {
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// Another process has the store open.
    #[error("{what} is in use by another process; stop that process, or give this node its own data directory")]
    InUse {
        /// A description of the store.
        what: String,
    },
    /// The store belongs to another node or cluster, or has a different partition count.
    #[error(
        "{what} belongs to {found}, but this is {expected}; give each node its own store, or empty this store \
             if its data is no longer needed"
    )]
    Foreign {
        /// A description of the store.
        what: String,
        /// The identity recorded in the store.
        found: String,
        /// The identity of this node.
        expected: String,
    },
    /// The stored data is unreadable. The operator must decide what to do, because the node cannot know whether other
    /// nodes have replicas of the data.
    #[error(
        "the store in {directory} is corrupt: {reason}. If other nodes have replicas of its data, run mv '{directory}' \
         '{directory}.damaged' and restart the node, which then recovers its data from those replicas. With a single \
         node or a namespace with n = 1, this directory may be the only copy",
        directory = directory.display()
    )]
    Corrupt {
        /// The directory of the store.
        directory: PathBuf,
        /// A description of the corruption.
        reason: String,
    },
    /// The server does not respond, rejects the credentials, or has a configuration that would lose data.
    #[error("cannot use {what}: {reason}; {remedy}")]
    Unreachable {
        /// A description of the server.
        what: String,
        /// The cause.
        reason: String,
        /// The recommended action.
        remedy: String,
    },
    /// The server or the store is of an unsupported kind or version.
    #[error("{what} is not supported: {reason}; {remedy}")]
    Unsuitable {
        /// A description of the server or store.
        what: String,
        /// The cause.
        reason: String,
        /// The recommended action.
        remedy: String,
    },
    /// The index of the embedded engine does not fit within the memory limit.
    #[error(
        "not enough memory for the index: it needs about {index_mib} MiB, and the limit for the whole process is \
         {limit_mib} MiB; raise the memory limit (the cgroup limit and storage.memory_limit_mib) to at least \
         {recommended_mib} MiB"
    )]
    OutOfMemory {
        /// The estimated size of the index.
        index_mib: u64,
        /// The current memory limit.
        limit_mib: u64,
        /// The limit under which the store would work without memory pressure.
        recommended_mib: u64,
    },
    /// The storage configuration is invalid.
    #[error("invalid storage configuration: {0}")]
    Config(String),
    /// The process is shutting down.
    #[error("the store was not opened because the process is shutting down")]
    Stopping,
}

impl OpenError {
    /// Checks whether the disk reported EIO, which may pass.
    pub fn is_read_error(&self) -> bool {
        matches!(self, Self::File { error, .. } if error.raw_os_error() == Some(EIO))
    }
}

/// A problem that does not prevent the store from opening, but that the operator should know about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// The problem and its possible consequences.
    pub finding: String,
    /// The recommended action.
    pub remedy: String,
}

impl Warning {
    pub(crate) fn new(finding: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { finding: finding.into(), remedy: remedy.into() }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.finding, self.remedy)
    }
}
