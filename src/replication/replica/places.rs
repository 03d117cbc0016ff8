//! Where records lie: which bucket of the storages holds a key, which partition it belongs to, and who owns that.

use bytes::Bytes;

use crate::common::limits;
use crate::model::hash::ClusterHash;
use crate::model::record;
use crate::model::types::{Bucket, Namespace, NodeId, PartitionId, Partitions};
use crate::placement::ring::Ring;
use crate::placement::view::ClusterView;
use crate::storage::{StorageKey, StoreError};
use crate::wire::blob::Blob;
use crate::wire::rpc::{ServeError, StorageKeyRef};
use crate::wire::sync::TreeId;

/// A key's place: position in the hash space, and where its record lies.
#[derive(Debug, Clone)]
pub(crate) struct Place {
    pub(crate) position: u64,
    pub(crate) storage_key: StorageKey,
}

/// Who owns the records of a tree.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Owners<'a> {
    /// Those whom reads ask, in the order of preference.
    pub(crate) read: &'a [NodeId],
    /// While ownership changes, those of the other layout, whom writes go to as well. A node may be among both.
    pub(crate) other: &'a [NodeId],
}

impl<'a> Owners<'a> {
    /// By this view of the cluster.
    pub(crate) fn of(view: &'a ClusterView, tree: TreeId) -> Self {
        let read = view.ring(tree.copies).map(|ring| ring.preference_list(tree.partition)).unwrap_or_default();
        Self { read, other: view.other_owners(tree.copies, tree.partition) }
    }

    /// Returns the owners of a position in a namespace. There are none if the namespace does not exist.
    pub(crate) fn at(view: &'a ClusterView, namespace: &Namespace, position: u64) -> Self {
        let tree = view.copies(namespace).map(|copies| TreeId { partition: view.partitions().of(position), copies });
        tree.map_or(Self { read: &[], other: &[] }, |tree| Self::of(view, tree))
    }

    /// Each of them once.
    pub(crate) fn all(self) -> Vec<NodeId> {
        let mut all = [self.read, self.other].concat();
        all.sort_unstable();
        all.dedup();
        all
    }

    pub(crate) fn contains(self, node: NodeId) -> bool {
        self.read.contains(&node) || self.other.contains(&node)
    }
}

/// The places of a cluster's records, which never change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Places {
    hash: ClusterHash,
    buckets: Partitions,
}

impl Places {
    /// Storages have as many buckets as there were partitions at the founding.
    pub(crate) fn new(hash: ClusterHash, buckets: Partitions) -> Self {
        Self { hash, buckets }
    }

    /// The cluster's hashes.
    pub(crate) fn hash(&self) -> &ClusterHash {
        &self.hash
    }

    /// The buckets that storages have.
    pub(crate) fn buckets(&self) -> Partitions {
        self.buckets
    }

    /// Where a key lies.
    pub(crate) fn of(&self, namespace: &Namespace, key: &[u8]) -> Place {
        let position = self.hash.position(namespace, key);
        let bucket = self.buckets.bucket_of(position);
        Place { position, storage_key: StorageKey { bucket, key: record::namespaced_key(namespace, key) } }
    }

    /// The storage key of a message.
    pub(crate) fn storage_key_of(&self, reference: StorageKeyRef) -> Result<StorageKey, ServeError> {
        if reference.bucket.0 >= self.buckets.count() {
            return Err(self.unknown_part(format!("bucket {}", reference.bucket)));
        }
        let longest = limits::KEY_MAX + limits::NAMESPACE_NAME_MAX + 1;
        if reference.key.is_empty() || reference.key.len() > longest {
            return Err(ServeError::Invalid(format!("a namespaced key of {} bytes", reference.key.len())));
        }
        Ok(StorageKey { bucket: reference.bucket, key: reference.key.0 })
    }

    /// Returns the bucket that holds the records of a partition.
    pub(crate) fn bucket_around(&self, partition: PartitionId) -> Result<Bucket, StoreError> {
        let around = self.buckets.around(partition).map(|around| Bucket(around.number()));
        around.ok_or_else(|| StoreError::Misuse(format!("partition {partition} spans several buckets")))
    }

    /// Where a record of this partition lies. `None` when its key belongs to another.
    pub(crate) fn storage_key_in(&self, partition: PartitionId, key: Bytes) -> Option<StorageKey> {
        let position = record::position(&self.hash, &key).filter(|position| partition.holds(*position))?;
        Some(StorageKey { bucket: self.buckets.bucket_of(position), key })
    }

    /// The tree that a record belongs to. `None` when the cluster has no such namespace.
    pub(crate) fn tree_of(&self, view: &ClusterView, storage_key: &StorageKey) -> Option<TreeId> {
        let (namespace, _) = record::split_namespaced_key(&storage_key.key)?;
        let partition = view.partitions().of(record::position(&self.hash, &storage_key.key)?);
        Some(TreeId { partition, copies: view.copies(&namespace)? })
    }

    /// The partition of a record, as a ring has them.
    pub(crate) fn partition_in(&self, ring: &Ring, storage_key: &StorageKey) -> PartitionId {
        record::position(&self.hash, &storage_key.key)
            .map_or(PartitionId::NONE, |position| ring.partitions().of(position))
    }

    /// Refuses a partition that this cluster does not have.
    pub(crate) fn check_partition(&self, partition: PartitionId) -> Result<(), ServeError> {
        let is_known = self.buckets.around(partition).is_some() && !partition.is_finer_than_any();
        if is_known { Ok(()) } else { Err(self.unknown_part(format!("partition {partition}"))) }
    }

    fn unknown_part(&self, what: String) -> ServeError {
        let count = self.buckets.count();
        let text = format!("there is no {what} where there were {count} at the founding");
        ServeError::Invalid(format!("{text}: cluster.partitions must be the same on all nodes"))
    }
}

/// A storage key in a message.
pub(crate) fn key_ref(storage_key: &StorageKey) -> StorageKeyRef {
    StorageKeyRef { bucket: storage_key.bucket, key: Blob(storage_key.key.clone()) }
}
