//! The order of keys in a backup, and which of several backups that build on each other counts for a key.

use bytes::Bytes;

use crate::hash::ClusterHash;
use crate::record;
use crate::types::{Bucket, Partitions};

/// The place of a key among all: by namespace, then bucket, then key, as clusters are read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub namespace: String,
    /// The part of the hash space.
    pub bucket: Bucket,
    /// The key alone.
    pub key: Bytes,
}

impl Position {
    /// Of a key as storages have it. `None` when it is no such key.
    pub fn of(hash: &ClusterHash, partitions: Partitions, stored: &Bytes) -> Option<Self> {
        let (namespace, key) = record::split_namespaced_key(stored)?;
        let bucket = partitions.bucket_of(hash.position(&namespace, &key));
        Some(Self { namespace: namespace.to_string(), bucket, key })
    }
}

/// Which of several backups, the latest first, have the first key of all that are left; the first of them counts.
/// `heads` are the next key of each. Empty at the end.
pub fn newest(heads: &[Option<&Position>]) -> Vec<usize> {
    let first = heads.iter().flatten().min();
    let has_it = |(at, head): (usize, &Option<&Position>)| (head.is_some() && head.as_ref() == first).then_some(at);
    heads.iter().enumerate().filter_map(has_it).collect()
}
