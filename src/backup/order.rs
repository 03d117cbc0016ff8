//! The order of keys in a backup, and the choice of a key's latest entry in a chain of incremental backups.

use bytes::Bytes;
use dynamomini_model::types::Bucket;

/// A key's position in scan order: by namespace, then by bucket, then by key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyPosition {
    pub namespace: String,
    /// The bucket of the hash space.
    pub bucket: Bucket,
    /// The key without its namespace.
    pub key: Bytes,
}

/// Performs one step of a merge. `heads` holds the next key of each backup, newest backup first.
///
/// Returns the indexes of all backups whose next key is the smallest one in `heads`. The first index belongs to the
/// newest of these backups, whose entry takes precedence. The result is empty once all backups are exhausted.
pub fn merge_step(heads: &[Option<&KeyPosition>]) -> Vec<usize> {
    let first = heads.iter().flatten().min();
    let index_if_first =
        |(index, head): (usize, &Option<&KeyPosition>)| (head.is_some() && head.as_ref() == first).then_some(index);
    heads.iter().enumerate().filter_map(index_if_first).collect()
}
