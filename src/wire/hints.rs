//! Statistics about the hints that a node holds. Hinted writes themselves are sent as ordinary records.

use serde::{Deserialize, Serialize};

use crate::model::types::NodeName;

/// The hints that a node holds for one other node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintsFor {
    /// The node for which the hints are held.
    pub name: NodeName,
    /// The number of hints.
    pub count: u64,
    /// The size of the hints in bytes, excluding the records, which are stored with the node's own data.
    pub bytes: u64,
    /// The age of the oldest hint, including bucket hints, in milliseconds.
    pub oldest_ms: u64,
    /// The number of bucket hints. A bucket is a partition at the cluster's initial partition count. Hints that exceed
    /// the budget are collapsed into a bucket hint, which covers all records that the node holds in the bucket.
    pub marked: u64,
}
