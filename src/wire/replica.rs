//! The requests with which coordinators write records to replicas and read records from them. Records are opaque bytes
//! at this layer.

use bytes::Bytes;
use dynamomini_model::types::{Bucket, Namespace, NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;

/// The location of a record in a store.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StorageKeyRef {
    /// The bucket that holds the record.
    pub bucket: Bucket,
    /// The namespaced key within the bucket.
    pub key: Blob,
}

/// A record to merge into a replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReplicaWrite {
    /// The record's storage key.
    pub storage_key: StorageKeyRef,
    /// The encoded record (see [`dynamomini_model::record`]).
    pub record: Blob,
    /// The owners for which the receiver is a fallback node. The receiver stores a hint for each.
    pub hints: Vec<NodeId>,
    /// Always `None`. 0.5.0 needs the field in its position.
    pub reservation: Option<u64>,
}

impl ReplicaWrite {
    /// Returns the write of a record to one of its owners.
    pub fn new(storage_key: StorageKeyRef, record: Bytes) -> Self {
        Self { storage_key, record: Blob(record), hints: Vec::new(), reservation: None }
    }
}

/// A request for one page of a partition.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PageRequest {
    pub partition: PartitionId,
    /// The prefix that the namespaced keys must have.
    pub prefix: Blob,
    /// The exclusive lower bound of the namespaced keys.
    pub after: Option<Blob>,
    /// The maximum number of records to return.
    pub limit: u32,
}

/// A request for a page from which deleted and expired records are omitted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LivePageRequest {
    pub page: PageRequest,
    /// The coordinator's wall clock, in milliseconds since the Unix epoch, which decides whether a value has expired.
    pub wall_ms: u64,
    /// Whether records that were explicitly deleted, as opposed to expired, are returned too.
    pub with_deletes: bool,
    /// Whether the records may be returned without their values.
    #[serde(skip)]
    pub keys_only: bool,
}

/// A page from which deleted and expired records are omitted.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LivePage {
    /// The namespaced keys in order, with their records or [only their headers](LivePageRequest::keys_only).
    pub items: Vec<(Blob, Blob)>,
    /// The last key examined, if the partition has more records.
    pub resume: Option<Blob>,
    /// The work of omitting deleted and expired records, in records. It is zero only if none was omitted.
    pub skipped: u32,
}

/// A request for the live records of several partitions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PagesRequest {
    pub partitions: Vec<PartitionId>,
    /// The prefix that the namespaced keys must have.
    pub prefix: Blob,
    /// The maximum number of keys in a page. Once all pages together have this many, the replica reads no further partition.
    pub limit: u32,
    /// The coordinator's wall clock, in milliseconds since the Unix epoch, which decides whether a value has expired.
    pub wall_ms: u64,
    /// Whether whole records are needed instead of their headers.
    #[serde(skip)]
    pub with_values: bool,
}

/// A request for a replica's counts of live keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PartitionCountsRequest {
    pub namespace: Namespace,
    pub partitions: Vec<PartitionId>,
    /// The coordinator's wall clock, in milliseconds since the Unix epoch, which decides whether a value has expired.
    pub wall_ms: u64,
}

/// The live keys that a replica has in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionCount {
    pub keys: u64,
    /// A hash that is equal on replicas that have counted the same keys.
    pub digest: u64,
}

/// A replica's response for one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Fetched {
    /// The replica has no record for the key.
    Missing,
    Record(Blob),
    /// The record's digest.
    Digest(u64),
    /// The replica cannot confirm that its record is current, for example because it has promised a higher ballot. Sent
    /// only if the request asks for a confirmation.
    Unconfirmed,
}
