//! Client requests and replies for puts, gets and scans. The messages to replicas are in `replica`.

use std::time::Duration;

use dynamomini_common::limits;
use dynamomini_model::types::{Bucket, Condition, Consistency, Namespace};
use dynamomini_model::version::{Context, Dot, RequestId, Stamp, request_ids};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;

/// A write of one or more keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PutRequest {
    /// The namespace of the keys.
    pub namespace: Namespace,
    /// The writes, at most [`limits::BATCH_KEYS_MAX`].
    pub items: Vec<PutItem>,
    /// The number of replicas that must store each write before it is acknowledged. Defaults to the namespace's W.
    pub w: Option<Consistency>,
    /// Whether fallback nodes may store the writes for owners that are down. They count towards W only for writes that
    /// keep siblings. Defaults to the namespace's setting.
    pub sloppy: Option<bool>,
    /// Set if the client has sent these writes before and does not know their outcome.
    pub retry: bool,
    /// The [attempt number](crate::consensus::Attempt::number) of the conditional writes. If the condition of a
    /// numbered attempt fails, no attempt with a lower number can be applied later.
    #[serde(skip)]
    pub attempt: Option<u8>,
}

/// A write that specifies an absolute expiry time (or no expiry) instead of a TTL. With a TTL, each rewrite of a value
/// would move its expiry later by the latency of that write.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExpiringPutRequest {
    /// The write. Its TTLs are a fallback for nodes that do not support this request.
    pub put: PutRequest,
    /// Whether each write overwrites all versions that a quorum holds.
    pub replaces: bool,
    /// The expiry time in milliseconds since the Unix epoch, or `None` for no expiry.
    pub expires_at: Option<u64>,
}

/// A retry of a write that the client has sent before.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RetryRequest {
    /// The write.
    pub put: PutRequest,
    /// Whether it is a `Request::Set` rather than a `Request::Put`.
    pub replaces: bool,
    /// The expiry as in [`WriteMode::expires_at`].
    pub until: Option<Option<u64>>,
    /// The time since the first attempt was sent. An owner can be sure that no earlier attempt was applied only if its
    /// deduplication history goes back at least this far.
    pub age_ms: u64,
}

/// The semantics of a write. They determine whether it is sent as `Request::Put`, `Request::Set` or `Request::Until`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriteMode {
    /// Whether the write overwrites all versions that a quorum of the owners holds.
    pub replaces: bool,
    /// The absolute expiry: `Some(Some(t))` in milliseconds since the Unix epoch, `Some(None)` for no expiry, or `None`
    /// to use the TTL.
    pub expires_at: Option<Option<u64>>,
}

/// The write of one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PutItem {
    pub key: Blob,
    /// The value; `None` deletes.
    pub value: Option<Blob>,
    /// The versions that the writer has seen. Empty for a blind write.
    pub context: KeyContext,
    /// The request ID, which is the same in every retry of this write.
    pub request: RequestId,
    /// The TTL of the value. Defaults to the namespace's TTL.
    pub ttl: Option<Duration>,
    /// A precondition for the write.
    pub condition: Option<Condition>,
}

/// The result of an acknowledged write.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PutAck {
    /// The context after the write. A later write with this context replaces this write, and every version that this
    /// write replaced.
    pub context: KeyContext,
    /// The dot that identifies the write.
    pub dot: Dot,
    /// The number of replicas that had stored the write when it was acknowledged.
    pub acks: u8,
}

/// A causal context, together with the hash position of the key that it belongs to. A context must not be used with
/// another key, because it would replace versions that the client has not read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyContext {
    /// The key's position in the hash space.
    pub position: u64,
    /// The dots that have been seen.
    pub context: Context,
    /// The request IDs of the writes that the client has read or made, oldest first; at most
    /// [`limits::SUPERSEDED_MAX`]. A retried write may have been coordinated twice. It then exists as two versions with
    /// different dots, and `context` may cover only one of them. A write that lists the request ID replaces both
    /// versions, on whichever replicas they are stored.
    pub request_ids: Vec<RequestId>,
}

impl KeyContext {
    /// Returns whether the context is within the size limits.
    pub fn is_valid(&self) -> bool {
        self.context.is_valid() && self.request_ids.len() <= limits::SUPERSEDED_MAX
    }

    /// Records the request ID of the latest write that was read or made.
    pub fn record_write(&mut self, write: RequestId) {
        request_ids::push(&mut self.request_ids, write);
    }

    /// Returns whether the context contains no dots and no request IDs.
    pub fn is_empty(&self) -> bool {
        self.context.is_empty() && self.request_ids.is_empty()
    }
}

/// A read of one or more keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GetRequest {
    /// The namespace of the keys.
    pub namespace: Namespace,
    /// The keys, at most [`limits::BATCH_KEYS_MAX`].
    pub keys: Vec<Blob>,
    /// The number of replicas that must respond. Defaults to the namespace's R.
    pub r: Option<Consistency>,
    /// Whether R replicas must hold the result before it is returned, even if R is below a majority. A read of a majority
    /// always ensures that.
    pub strict: bool,
    /// Whether the reader merges siblings. If no majority of the owners responds, it then accepts what the reachable
    /// owners and fallback nodes hold.
    #[serde(skip)]
    pub sloppy: bool,
    /// Whether large values may be [cut short](SiblingInfo::omitted_bytes). Only a node's own listeners can set this.
    #[serde(skip)]
    pub headers_only: bool,
}

/// The result of reading one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeyRead {
    /// The concurrent values. Empty if the key does not exist.
    pub siblings: Vec<SiblingInfo>,
    /// The causal context for the next write of this key.
    pub context: KeyContext,
}

/// One of the concurrent values of a key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SiblingInfo {
    pub value: Blob,
    /// The expiry time in milliseconds since the Unix epoch, if any.
    pub expires_at: Option<u64>,
    /// The dot that identifies the write.
    pub dot: Dot,
    /// The timestamp that the coordinator assigned to the write.
    pub stamp: Stamp,
    /// The number of bytes that are missing from the end of the value, after a [read of headers](GetRequest::headers_only).
    #[serde(skip)]
    pub omitted_bytes: usize,
}

/// A request for one page of a scan.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScanRequest {
    /// The namespace of the keys.
    pub namespace: Namespace,
    /// The prefix that keys must have.
    pub prefix: Blob,
    /// The cursor returned with the previous page, or `None` for the first page.
    pub cursor: Option<ScanCursor>,
    /// The maximum number of keys to return.
    pub limit: u32,
    /// The number of replicas that must respond for each partition. Defaults to the namespace's R.
    pub r: Option<Consistency>,
    /// Whether to omit values.
    pub keys_only: bool,
}

/// A request for the number of live keys in a namespace.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CountRequest {
    pub namespace: Namespace,
    /// The number of replicas that must respond for each partition. Defaults to the namespace's R.
    pub r: Option<Consistency>,
    /// The number of keys from which the caller accepts a partial count, if a complete one would need more work.
    pub exact_up_to: u64,
}

/// The number of live keys in some or all partitions of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountReply {
    /// The keys in the partitions that were counted.
    pub keys: u64,
    /// The number of those partitions.
    pub counted: u32,
    /// The number of all partitions.
    pub partitions: u32,
}

impl CountReply {
    /// Checks whether all partitions were counted.
    pub fn is_exact(&self) -> bool {
        self.counted == self.partitions
    }
}

/// A position in a scan. It survives ownership changes and partition splits, because neither moves a key to another
/// bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanCursor {
    /// The bucket in which to continue.
    pub bucket: Bucket,
    /// The last key returned from that bucket, if any.
    pub after: Option<Blob>,
}

/// A page of a scan.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScanReply {
    /// The keys with their values and contexts.
    pub items: Vec<(Blob, KeyRead)>,
    /// The cursor for the next page, or `None` at the end of the scan.
    pub next: Option<ScanCursor>,
}
