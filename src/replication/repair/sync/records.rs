//! Scans the records in selected leaves of a tree, in key order and in bounded steps.
//!
//! Leaves do not correspond to key ranges, so this requires scanning the partition. Unreadable records are skipped,
//! just as the tree omits them.

use bytes::Bytes;

use crate::common::limits;
use crate::replication::base::NodeHandles;
use crate::replication::merkle::Leaves;
use crate::storage::StoreError;
use crate::wire::sync::TreeId;

/// The leaves and the key range to scan.
#[derive(Debug, Clone)]
pub(crate) struct LeafRange {
    pub(crate) tree: TreeId,
    pub(crate) leaves: Leaves,
    /// The exclusive lower bound.
    pub(crate) after: Option<Bytes>,
    /// The inclusive upper bound.
    pub(crate) until: Option<Bytes>,
}

/// A record that the scan found.
#[derive(Debug, Clone)]
pub(crate) struct LeafRecord {
    pub(crate) key: Bytes,
    /// The hash that selects the key's leaf.
    pub(crate) tree_key: u64,
    pub(crate) digest: u64,
    /// The encoded record, already verified.
    pub(crate) record: Bytes,
}

/// Passes each record in the range to `visit`, until `visit` returns `false` or the scan limit is reached. Returns the
/// last key examined if the scan stopped early, or `None` at the end of the range.
pub(crate) async fn walk(
    base: &NodeHandles,
    range: &LeafRange,
    mut visit: impl FnMut(LeafRecord) -> bool,
) -> Result<Option<Bytes>, StoreError> {
    let shape = base.replica.trees().shape();
    let copies = base.replica.trees().copies();
    // Read at most one message at a time, since most of the records that are read may have to be sent.
    let page = (limits::SYNC_RECORDS_MAX, limits::SYNC_BYTES);
    let mut pages = base.replica.walk(range.tree.partition, page).start_after(range.after.clone());
    let mut scanned = 0;

    while let Some(records) = pages.next().await? {
        scanned += records.len();
        for (key, record) in records {
            if range.until.as_ref().is_some_and(|until| key > *until) {
                return Ok(None);
            }

            let tree_key = base.locator.hash().tree_key(&key);
            if !range.leaves.contains(shape.leaf(tree_key)) {
                continue;
            }

            let item =
                base.replica.trees().item(&copies, &key, &record).filter(|(item, _)| item.copies == range.tree.copies);
            let Some(digest) = item.and_then(|(item, _)| item.digest) else { continue };

            if !visit(LeafRecord { key: key.clone(), tree_key, digest, record }) {
                return Ok(Some(key));
            }
        }

        if scanned >= limits::SYNC_SCANNED_MAX {
            return Ok(pages.cursor());
        }
    }
    Ok(None)
}
