//! Anti-entropy messages, and the repair requests and reports for administrators.
//!
//! Two owners compare the roots of their hash trees, descend to the leaves that differ, and exchange the differing
//! records in those leaves. The responder keeps no state between requests. The compatibility rules in
//! [`crate::rpc`] apply.

use dynamomini_model::types::{Copies, NodeName, PartitionId};
use serde::{Deserialize, Serialize};

use crate::blob::Blob;

/// Identifies a hash tree, which covers the records of one partition in all namespaces with the same replication
/// factor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TreeId {
    pub partition: PartitionId,
    /// The replication factor of the tree's namespaces.
    pub copies: Copies,
}

/// The root of one of the caller's trees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeRoot {
    pub tree: TreeId,
    /// The root hash: the sum over all records in the tree.
    pub root: u128,
}

/// The result of comparing a root with the responder's tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RootVerdict {
    /// Both trees cover the same records.
    Equal,
    /// The trees differ.
    Differs,
    /// The responder has not built the tree yet, or is busy with this partition.
    NotReady,
    /// The responder does not own this tree.
    NotOwner,
}

/// A request for the hashes of nodes within a tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SumsRequest {
    pub tree: TreeId,
    /// The level, counted from the root.
    pub level: u32,
    /// The indices of the tree nodes on that level.
    pub nodes: Vec<u32>,
}

/// A request for the records in which two trees differ, within a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordsRequest {
    pub tree: TreeId,
    /// The leaves that differ. An empty list means all leaves.
    pub leaves: Vec<u32>,
    /// The exclusive lower bound of the namespaced keys.
    pub after: Option<Blob>,
    /// The inclusive upper bound of the namespaced keys.
    pub until: Option<Blob>,
    /// The records that the caller holds in these leaves and this key range. Each record is given as a pair of key hash
    /// and record digest.
    pub digests: Vec<(u64, u64)>,
}

/// The differences between the responder's records and the caller's, in both directions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordsPage {
    /// The namespaced keys and records that the caller lacks, in order.
    pub records: Vec<(Blob, Blob)>,
    /// The last key examined, if the page ends before the end of the range.
    pub covered: Option<Blob>,
    /// The hashes of the keys whose records are missing or different on the responder. Entries for keys after `covered`
    /// must be ignored.
    pub wanted: Vec<u64>,
}

/// A request to start comparing a node's trees with those of the other owners, or to report the progress of that
/// repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairRequest {
    /// The partition to repair, or `None` for all partitions that the node owns.
    pub partition: Option<PartitionId>,
    /// The start time of a running repair, as returned in its progress report, or `None` to start a repair.
    pub since_ms: Option<u64>,
}

/// The progress of a repair on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairProgress {
    /// The start time of the repair, on the node's own clock.
    pub since_ms: u64,
    /// The trees that the repair covers.
    pub trees: Vec<TreeAge>,
    /// The node's overall anti-entropy status.
    pub sync: SyncStatus,
}

/// The repair progress of one tree, and the time since it was last in sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeAge {
    pub tree: TreeId,
    /// The number of other owners.
    pub peers: u32,
    /// The number of other owners with which the tree has been compared since the repair started.
    pub done: u32,
    /// The age, in milliseconds, of the tree's oldest comparison. Only the latest comparison with each owner counts.
    /// `None` until the tree has been compared with all other owners.
    pub age_ms: Option<u64>,
    /// The number of other owners with which the tree cannot converge, because one side rejected records.
    pub refused: u32,
}

/// The anti-entropy status of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncStatus {
    /// The number of partitions that the node owns under any replication factor.
    pub partitions: u64,
    /// The number of owned partitions whose hash trees have been built. The records of the remaining partitions are
    /// still being read from the store.
    pub known: u64,
    /// The status for each other owner.
    pub peers: Vec<PeerSync>,
}

/// The anti-entropy status between a node and one other owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSync {
    pub name: NodeName,
    /// The number of trees that both nodes own.
    pub trees: u64,
    /// The number of shared trees that have been found to be in sync, or have been repaired, since this node started.
    pub verified: u64,
    /// The age, in milliseconds, of the oldest comparison with the peer. Only the latest comparison of each shared tree
    /// counts. `None` if some tree has not been compared yet.
    pub oldest_ms: Option<u64>,
    /// Records received from the peer.
    pub records_in: u64,
    /// Records sent to the peer.
    pub records_out: u64,
    /// Bytes received from the peer in exchanges that this node started.
    pub bytes_in: u64,
    /// Bytes sent to the peer in exchanges that this node started.
    pub bytes_out: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::hex;

    #[test]
    fn encoding_is_stable() {
        let tree = TreeId { partition: PartitionId(7), copies: Copies::settled(3) };
        assert_eq!(hex(&TreeRoot { tree, root: 300 }), "070303ac02");
        let verdicts = [RootVerdict::Equal, RootVerdict::Differs, RootVerdict::NotReady, RootVerdict::NotOwner];
        assert_eq!(hex(&verdicts), "00010203");
        assert_eq!(hex(&SumsRequest { tree, level: 1, nodes: vec![2] }), "070303010102");
        let after = Some(Blob::copy(b"k"));
        let request = RecordsRequest { tree, leaves: vec![5], after, until: None, digests: vec![(1, 2)] };
        assert_eq!(hex(&request), "070303010501016b00010102");
        let records = vec![(Blob::copy(b"k"), Blob::copy(b"r"))];
        let page = RecordsPage { records, covered: None, wanted: vec![9] };
        assert_eq!(hex(&page), "01016b0172000109");
        assert_eq!(hex(&RepairRequest { partition: None, since_ms: Some(5) }), "000105");
    }
}
