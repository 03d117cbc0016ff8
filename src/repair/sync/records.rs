//! Going through the records of some leaves of a tree, in the order of their keys, a bounded stretch at a time.
//!
//! A tree's leaves are not ranges of keys, so finding their records means reading the partition. Records that cannot be
//! read are passed over, as the tree does.

use bytes::Bytes;

use crate::base::Base;
use crate::limits;
use crate::merkle::Leaves;
use crate::store::StoreError;
use crate::wire::sync::TreeId;

/// Where to go.
#[derive(Debug, Clone)]
pub(crate) struct Range {
    pub(crate) tree: TreeId,
    pub(crate) leaves: Leaves,
    /// Keys after this one.
    pub(crate) after: Option<Bytes>,
    /// Keys up to this one, itself included.
    pub(crate) until: Option<Bytes>,
}

/// A record that was found.
#[derive(Debug, Clone)]
pub(crate) struct Found {
    pub(crate) key: Bytes,
    /// The key's hash within the tree.
    pub(crate) tree_key: u64,
    pub(crate) digest: u64,
    /// The record, checked.
    pub(crate) record: Bytes,
}

/// Walks a range and hands over each record that is found; `take` says whether to go on. Returns the last key that was
/// looked at when that is not the end of the range.
pub(crate) async fn walk(
    base: &Base,
    range: &Range,
    mut take: impl FnMut(Found) -> bool,
) -> Result<Option<Bytes>, StoreError> {
    let shape = base.replica.trees().shape();
    let copies = base.replica.trees().copies();
    // No more than goes into a message, where most of what is read goes into it.
    let page = (limits::SYNC_RECORDS_MAX, limits::SYNC_BYTES);
    let mut pages = base.replica.walk(range.tree.partition, page).behind(range.after.clone());
    let mut scanned = 0;

    while let Some(records) = pages.next().await? {
        scanned += records.len();
        for (key, record) in records {
            if range.until.as_ref().is_some_and(|until| key > *until) {
                return Ok(None);
            }

            let tree_key = base.places.hash().tree_key(&key);
            if !range.leaves.contains(shape.leaf(tree_key)) {
                continue;
            }

            let item =
                base.replica.trees().item(&copies, &key, &record).filter(|(item, _)| item.copies == range.tree.copies);
            let Some(digest) = item.and_then(|(item, _)| item.digest) else { continue };

            if !take(Found { key: key.clone(), tree_key, digest, record }) {
                return Ok(Some(key));
            }
        }

        if scanned >= limits::SYNC_SCANNED_MAX {
            return Ok(pages.place());
        }
    }
    Ok(None)
}
