//! Reads and writes a node's system records. [`system`](super::system) defines their keys and encoding.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use dynamomini_common::limits;
use dynamomini_model::types::{Bucket, Epoch, NodeId, PartitionId};
use dynamomini_model::version::Stamp;
use dynamomini_storage::{Mutation, StorageKey, StoreError};
use dynamomini_wire::recovery::Checkpoint;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;

use crate::Replica;
use crate::system::{
    OwnCheckpoint, decode, decode_frontier, decode_own_checkpoint, discarded_key, encode, encode_own_checkpoint,
    frontier_key, frontier_prefix, lineage_key, maintains_unvoted, own_checkpoint_key, peer_checkpoint_key,
    peer_checkpoint_prefix, peer_of_checkpoint_key, unvoted_key, witnesses_key,
};

impl Replica {
    /// Reads the store's own checkpoint.
    pub async fn own_checkpoint(&self) -> Result<Option<OwnCheckpoint>, StoreError> {
        let stored = self.engine.get_many(&[own_checkpoint_key(self.node)]).await?.pop().flatten();
        Ok(stored.and_then(|stored| decode_own_checkpoint(self.locator.hash(), &stored)))
    }

    /// Writes the store's own checkpoint and syncs it to disk.
    pub async fn write_own_checkpoint(&self, own: OwnCheckpoint) -> Result<(), StoreError> {
        let (hash, slot) = (self.locator.hash(), own_checkpoint_key(self.node));
        let previous = self.engine.get_many(std::slice::from_ref(&slot)).await?.pop().flatten();
        let mut mutations = vec![Mutation::Put { slot, value: encode_own_checkpoint(hash, own) }];
        // If the previous process did not maintain the list of unvoted keys, the new checkpoint must not make that
        // outdated list look valid.
        if previous.is_some_and(|previous| !maintains_unvoted(hash, &previous)) {
            mutations.push(Mutation::Delete { slot: unvoted_key(self.node) });
        }
        self.engine.write(own.epoch, mutations).await?;
        self.engine.flush().await
    }

    /// Reads the last seen checkpoint of a peer.
    pub async fn checkpoint_of(&self, node: NodeId) -> Result<Option<Checkpoint>, StoreError> {
        self.read_system_record(&peer_checkpoint_key(self.node, node)).await
    }

    /// Reads the last seen checkpoints of all peers.
    pub async fn checkpoints(&self) -> Result<BTreeMap<NodeId, Checkpoint>, StoreError> {
        let mut checkpoints = BTreeMap::new();
        let read = |(key, stored): (Bytes, Bytes)| {
            Some((peer_of_checkpoint_key(&key)?, decode(self.locator.hash(), &stored)?))
        };
        let mut walk = self.walk_system(&peer_checkpoint_prefix(self.node), limits::SCAN_PAGE_MAX);
        while let Some(page) = walk.next().await? {
            checkpoints.extend(page.into_iter().filter_map(read));
        }
        Ok(checkpoints)
    }

    /// Writes peer checkpoints. Fails if the storage epoch is no longer `epoch`.
    pub async fn write_checkpoints(
        &self,
        epoch: Epoch,
        checkpoints: &[(NodeId, Checkpoint)],
    ) -> Result<(), StoreError> {
        for checkpoints in checkpoints.chunks(limits::STORE_CALL_MAX) {
            let put = |(node, checkpoint): &(NodeId, Checkpoint)| Mutation::Put {
                slot: peer_checkpoint_key(self.node, *node),
                value: encode(self.locator.hash(), checkpoint),
            };
            self.engine.write(epoch, checkpoints.iter().map(put).collect()).await?;
        }
        Ok(())
    }

    /// Returns the garbage collection frontier of each keyspace. If several partitions are given for a keyspace, the
    /// latest of their frontiers is returned.
    pub(crate) async fn frontiers(
        &self,
        partitions: Vec<(String, PartitionId)>,
    ) -> Result<BTreeMap<String, Stamp>, StoreError> {
        let storage_keys: Vec<StorageKey> =
            partitions.iter().map(|(name, partition)| frontier_key(self.node, *partition, name)).collect();
        let stored = self.engine.get_many(&storage_keys).await?;

        let mut frontiers: BTreeMap<String, Stamp> = BTreeMap::new();
        for ((name, _), stored) in partitions.into_iter().zip(stored) {
            let frontier = frontiers.entry(name).or_default();
            *frontier = decode_frontier(self.locator.hash(), stored.as_ref()).max(*frontier);
        }
        Ok(frontiers)
    }

    /// Deletes all garbage collection frontiers and syncs the deletions to disk. Fails if the storage epoch is no longer
    /// `epoch`.
    pub fn delete_frontiers(&self, epoch: Epoch) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let mut walk = self.walk_system(&frontier_prefix(self.node), limits::STORE_BATCH_MAX);
            while let Some(page) = walk.next().await? {
                let delete = |(key, _)| Mutation::Delete { slot: StorageKey { bucket: Bucket::SYSTEM, key } };
                if !page.is_empty() {
                    self.engine.write(epoch, page.into_iter().map(delete).collect()).await?;
                }
            }
            self.engine.flush().await?;
            self.has_stale_frontiers.store(false, Ordering::Release);
            Ok(())
        })
    }

    /// Returns the catalog version up to which the data of dropped namespaces has been deleted.
    pub async fn discarded(&self) -> Result<u64, StoreError> {
        Ok(self.read_system_record(&discarded_key(self.node)).await?.unwrap_or(0))
    }

    /// Syncs the deletions to disk, and then records that they are complete up to a catalog version. Fails if the
    /// storage epoch is no longer `epoch`.
    pub async fn write_discarded(&self, epoch: Epoch, version: u64) -> Result<(), StoreError> {
        self.engine.flush().await?;
        let put = Mutation::Put { slot: discarded_key(self.node), value: encode(self.locator.hash(), &version) };
        self.engine.write(epoch, vec![put]).await
    }

    /// Reads the witnesses that were stored in `epoch`.
    pub async fn witnesses(&self, epoch: Epoch) -> Result<Vec<NodeId>, StoreError> {
        let stored: Option<(Epoch, Vec<NodeId>)> = self.read_system_record(&witnesses_key(self.node)).await?;
        Ok(stored.filter(|(stored_in, _)| *stored_in == epoch).map(|(_, members)| members).unwrap_or_default())
    }

    /// Writes the witnesses and syncs them to disk. Fails if the storage epoch is no longer `epoch`.
    pub async fn write_witnesses(&self, epoch: Epoch, members: &[NodeId]) -> Result<(), StoreError> {
        let value = encode(self.locator.hash(), &(epoch, members));
        self.engine.write(epoch, vec![Mutation::Put { slot: witnesses_key(self.node), value }]).await?;
        self.engine.flush().await
    }

    /// Returns the cluster's lineage ID. If none is stored, stores and returns `offered`.
    pub async fn lineage(&self, offered: Option<u128>) -> Result<Option<u128>, StoreError> {
        let storage_key = lineage_key(self.node);
        loop {
            let epoch = self.engine.epoch();
            let stored = self.read_system_record(&storage_key).await?;
            let Some(offered) = offered.filter(|_| stored.is_none()) else { return Ok(stored) };

            let put = Mutation::Put { slot: storage_key.clone(), value: encode(self.locator.hash(), &offered) };
            match self.engine.write(epoch, vec![put]).await {
                Ok(()) => return Ok(Some(offered)),
                // Retry in the new epoch.
                Err(StoreError::EpochChanged) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn read_system_record<T: DeserializeOwned>(&self, storage_key: &StorageKey) -> Result<Option<T>, StoreError> {
        let stored = self.engine.get_many(std::slice::from_ref(storage_key)).await?.pop().flatten();
        Ok(stored.and_then(|stored| decode(self.locator.hash(), &stored)))
    }
}
