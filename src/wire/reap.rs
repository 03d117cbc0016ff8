//! The messages with which releases before protocol 3 removed tombstones key by key. Current nodes decode and reject
//! them, and use [`crate::wire::gc`] instead.

use serde::{Deserialize, Serialize};

use crate::model::types::{Epoch, NodeId};
use crate::model::version::Context;
use crate::wire::recovery::Checkpoint;
use crate::wire::replica::StorageKeyRef;

/// A request for one phase of the removal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReapRequest {
    /// The digest of the caller's cluster view, which must match the responder's.
    pub view: u64,
    /// `None` in the first phase, in which each owner confirms that it durably holds exactly this record, and every
    /// other node confirms that it holds no record of the key. In the second phase, the process epoch in which the
    /// owner agreed. The owner drops the record only if that epoch is still current.
    #[serde(rename = "life")]
    pub process_epoch: Option<ProcessEpoch>,
    /// The records.
    pub keys: Vec<DeadRecord>,
    /// In the second phase, the checkpoints of the members' stores when they agreed. They are persisted before anything
    /// is dropped, so that a store that is later rolled back can be detected.
    #[serde(rename = "landmarks")]
    pub checkpoints: Vec<(NodeId, Checkpoint)>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeadRecord {
    /// The record's storage key.
    #[serde(rename = "slot")]
    pub storage_key: StorageKeyRef,
    pub digest: u64,
    /// The record's causal context.
    #[serde(rename = "seen")]
    pub context: Context,
}

/// Identifies one run of a node's process on one storage epoch. An agreement is valid only within that run and epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessEpoch {
    /// A random ID chosen at process start.
    pub process: u64,
    /// The epoch of the store.
    pub epoch: Epoch,
}

/// The result of one phase of the removal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReapReply {
    /// The responder's process epoch.
    #[serde(rename = "life")]
    pub process_epoch: ProcessEpoch,
    /// For each record, in order, whether the responder agreed (first phase) or dropped the record (second phase).
    pub agreed: Vec<bool>,
    /// The durable checkpoint of the responder's store.
    #[serde(rename = "landmark")]
    pub checkpoint: Checkpoint,
}
