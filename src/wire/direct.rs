//! The messages with which a client asks the owners of a key itself instead of using a coordinator.

use dynamomini_model::types::Namespace;
use dynamomini_model::version::{Dot, RequestId};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::data::KeyRead;

/// Asks an owner for its own state of a key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DirectGet {
    /// The key's namespace.
    pub namespace: Namespace,
    /// The key.
    pub key: Blob,
    /// The layout version from which the client computed the owners. A node with another version rejects the request.
    pub layout: u64,
    /// Asks the owner to confirm its record. Only 0.5.0 needs this, because an owner always confirms.
    pub strict: bool,
    /// Whether this is the nearest owner, which returns the value whatever its size.
    pub is_primary: bool,
}

/// One owner's state of a key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DirectRead {
    /// The digest of the owner's record, or `None` if the owner has no record.
    pub digest: Option<u64>,
    /// The value, unless it is large and the owner is not the primary one.
    pub read: Option<KeyRead>,
}

/// Asks an owner which writes to a key it holds, and which it has replaced.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DuplicatesRequest {
    /// The key's namespace.
    pub namespace: Namespace,
    /// The key.
    pub key: Blob,
    /// The request IDs of siblings that other owners hold, at most [`BATCH_KEYS_MAX`](dynamomini_common::limits::BATCH_KEYS_MAX).
    pub requests: Vec<RequestId>,
}

/// One owner's knowledge of the writes to a key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DuplicatesReply {
    /// The dot and the request ID of each version, except those written by consensus or restored from a backup.
    pub versions: Vec<(Dot, RequestId)>,
    /// The requested IDs whose writes have been replaced.
    pub replaced: Vec<RequestId>,
    /// The owner's value, unless `replaced` is empty.
    pub read: Option<KeyRead>,
}
