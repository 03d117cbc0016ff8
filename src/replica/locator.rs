//! Maps a key to its storage bucket, its partition and its owners.

use bytes::Bytes;
use dynamomini_common::limits;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Copies, Namespace, NodeId, PartitionId, Partitions};
use dynamomini_placement::ring::Ring;
use dynamomini_placement::view::ClusterView;
use dynamomini_storage::{StorageKey, StoreError};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::StorageKeyRef;
use dynamomini_wire::sync::TreeId;

/// A key's position in the hash space and its storage key.
#[derive(Debug, Clone)]
pub struct KeyLocation {
    pub position: u64,
    pub storage_key: StorageKey,
}

/// The owners of the records in a tree.
#[derive(Debug, Clone, Copy)]
pub struct Owners<'a> {
    pub tree: TreeId,
    /// The owners that serve reads, in order of preference.
    pub read: &'a [NodeId],
    /// During an ownership change, the set of owners (old or new) that receives writes but serves no reads. A node may
    /// be in both lists.
    pub other: &'a [NodeId],
}

impl<'a> Owners<'a> {
    /// Returns the owners of a tree.
    pub fn of(view: &'a ClusterView, tree: TreeId) -> Self {
        let read = view.ring(tree.copies).map(|ring| ring.preference_list(tree.partition)).unwrap_or_default();
        Self { tree, read, other: view.other_owners(tree.copies, tree.partition) }
    }

    /// Returns the owners of a position in a namespace. There are none if the namespace does not exist.
    pub fn at(view: &'a ClusterView, namespace: &Namespace, position: u64) -> Self {
        // No ring has zero copies.
        let copies = view.copies(namespace).unwrap_or(Copies::settled(0));
        Self::of(view, TreeId { partition: view.partitions().of(position), copies })
    }

    /// Iterates over the nodes in `read` and `other`, without duplicates.
    pub fn iter(self) -> impl Iterator<Item = NodeId> {
        self.read.iter().chain(self.other.iter().filter(|node| !self.read.contains(node))).copied()
    }

    /// Returns the nodes in `read` and `other`, sorted and without duplicates.
    pub fn all(self) -> Vec<NodeId> {
        let mut all = [self.read, self.other].concat();
        all.sort_unstable();
        all.dedup();
        all
    }

    pub fn contains(self, node: NodeId) -> bool {
        self.read.contains(&node) || self.other.contains(&node)
    }
}

/// Maps keys to storage keys. The mapping is fixed for the lifetime of the cluster.
#[derive(Debug, Clone, Copy)]
pub struct KeyLocator {
    hash: ClusterHash,
    buckets: Partitions,
}

impl KeyLocator {
    /// Creates a locator. `buckets` is the partition count that the cluster was created with.
    pub fn new(hash: ClusterHash, buckets: Partitions) -> Self {
        Self { hash, buckets }
    }

    pub fn hash(&self) -> &ClusterHash {
        &self.hash
    }

    pub fn buckets(&self) -> Partitions {
        self.buckets
    }

    /// Returns the location of a key.
    pub fn locate(&self, keyspace: &Keyspace, key: &[u8]) -> KeyLocation {
        let position = self.hash.position_in(keyspace.as_str(), key);
        let bucket = self.buckets.bucket_of(position);
        KeyLocation { position, storage_key: StorageKey { bucket, key: keyspace.key(key) } }
    }

    /// Validates and converts a storage key received in a message.
    pub fn storage_key_of(&self, reference: StorageKeyRef) -> Result<StorageKey, ServeError> {
        if reference.bucket.0 >= self.buckets.count() {
            return Err(self.not_in_cluster(format!("bucket {}", reference.bucket)));
        }
        let max_len = limits::KEY_MAX + limits::KEYSPACE_MAX + 1;
        if reference.key.is_empty() || reference.key.len() > max_len {
            return Err(ServeError::Invalid(format!("invalid namespaced key length: {} bytes", reference.key.len())));
        }
        Ok(StorageKey { bucket: reference.bucket, key: reference.key.0 })
    }

    /// Returns the bucket that contains a partition. Fails if the partition spans several buckets.
    pub fn bucket_containing(&self, partition: PartitionId) -> Result<Bucket, StoreError> {
        let containing = self.buckets.containing(partition).map(|containing| Bucket(containing.number()));
        containing.ok_or_else(|| StoreError::Misuse(format!("partition {partition} spans several buckets")))
    }

    /// Returns the storage key of a namespaced key, or `None` if it is malformed.
    pub fn storage_key(&self, key: Bytes) -> Option<StorageKey> {
        Some(StorageKey { bucket: self.buckets.bucket_of(record::position(&self.hash, &key)?), key })
    }

    /// Returns the storage key of a record, or `None` if its key is not in this partition.
    pub fn storage_key_in(&self, partition: PartitionId, key: Bytes) -> Option<StorageKey> {
        let position = record::position(&self.hash, &key).filter(|position| partition.holds(*position))?;
        Some(StorageKey { bucket: self.buckets.bucket_of(position), key })
    }

    /// Returns the tree that a record belongs to, or `None` if its keyspace does not exist.
    pub fn tree_of(&self, view: &ClusterView, storage_key: &StorageKey) -> Option<TreeId> {
        let (namespace, _) = record::split_namespaced_key(&storage_key.key)?;
        view.keyspace(&namespace)
            .filter(|keyspace| record::keyspace_of(&storage_key.key) == Some(keyspace.as_str()))?;
        let partition = view.partitions().of(record::position(&self.hash, &storage_key.key)?);
        Some(TreeId { partition, copies: view.copies(&namespace)? })
    }

    /// Returns the partition of a record in the given ring.
    pub fn partition_in(&self, ring: &Ring, storage_key: &StorageKey) -> PartitionId {
        record::position(&self.hash, &storage_key.key)
            .map_or(PartitionId::NONE, |position| ring.partitions().of(position))
    }

    /// Rejects a partition that this cluster does not have.
    pub fn check_partition(&self, partition: PartitionId) -> Result<(), ServeError> {
        let is_known = self.buckets.containing(partition).is_some() && !partition.is_finer_than_any();
        if is_known { Ok(()) } else { Err(self.not_in_cluster(format!("partition {partition}"))) }
    }

    fn not_in_cluster(&self, what: String) -> ServeError {
        let count = self.buckets.count();
        let text = format!("{what} does not exist in a cluster created with {count} partitions");
        ServeError::Invalid(format!("{text}: cluster.partitions must be the same on all nodes"))
    }
}

/// Converts a storage key to its wire form.
pub fn key_ref(storage_key: &StorageKey) -> StorageKeyRef {
    StorageKeyRef { bucket: storage_key.bucket, key: Blob(storage_key.key.clone()) }
}
