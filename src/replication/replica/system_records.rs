//! Reading and writing what a node stores of its own; [`system`](crate::replication::replica::system) says where and how.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::common::limits;
use crate::model::types::{Epoch, NodeId, PartitionId};
use crate::model::version::Stamp;
use crate::replication::replica::Replica;
use crate::replication::replica::system::{
    Own, check_storage_key, decode, decode_frontier, encode, frontier_key, lineage_key, own_key, seen_key, seen_of,
    seen_prefix,
};
use crate::storage::{Mutation, StorageKey, StoreError};
use crate::wire::recovery::Checkpoint;

impl Replica {
    /// How far this storage had come when it last said so.
    pub(crate) async fn own_checkpoint(&self) -> Result<Option<Own>, StoreError> {
        self.system(&own_key(self.node)).await
    }

    /// Stores how far the storage has come; on disk when this returns.
    pub(crate) async fn keep_own_checkpoint(&self, own: Own) -> Result<(), StoreError> {
        let put = Mutation::Put { slot: own_key(self.node), value: encode(self.places.hash(), &own) };
        self.engine.write(own.epoch, vec![put]).await?;
        self.engine.flush().await
    }

    /// How far another node's storage had come when it was last seen.
    pub(crate) async fn checkpoint_of(&self, node: NodeId) -> Result<Option<Checkpoint>, StoreError> {
        self.system(&seen_key(self.node, node)).await
    }

    /// All that is kept of other nodes' storages.
    pub(crate) async fn checkpoints(&self) -> Result<BTreeMap<NodeId, Checkpoint>, StoreError> {
        let mut all = BTreeMap::new();
        let read = |(key, stored): (Bytes, Bytes)| Some((seen_of(&key)?, decode(self.places.hash(), &stored)?));
        let mut walk = self.walk_hints(&seen_prefix(self.node), limits::SCAN_PAGE_MAX);
        while let Some(page) = walk.next().await? {
            all.extend(page.into_iter().filter_map(read));
        }
        Ok(all)
    }

    /// Keeps how far other nodes' storages have come, in a storage that is still in this epoch.
    pub(crate) async fn keep_checkpoints(
        &self,
        epoch: Epoch,
        checkpoints: &[(NodeId, Checkpoint)],
    ) -> Result<(), StoreError> {
        for checkpoints in checkpoints.chunks(limits::STORE_CALL_MAX) {
            let put = |(node, checkpoint): &(NodeId, Checkpoint)| Mutation::Put {
                slot: seen_key(self.node, *node),
                value: encode(self.places.hash(), checkpoint),
            };
            self.engine.write(epoch, checkpoints.iter().map(put).collect()).await?;
        }
        Ok(())
    }

    /// The latest frontier of each namespace among those that are kept of it in some partitions.
    pub(crate) async fn frontiers(
        &self,
        of: Vec<(String, PartitionId)>,
    ) -> Result<BTreeMap<String, Stamp>, StoreError> {
        let storage_keys: Vec<StorageKey> =
            of.iter().map(|(name, partition)| frontier_key(self.node, *partition, name)).collect();
        let stored = self.engine.get_many(&storage_keys).await?;

        let mut frontiers: BTreeMap<String, Stamp> = BTreeMap::new();
        for ((name, _), stored) in of.into_iter().zip(stored) {
            let frontier = frontiers.entry(name).or_default();
            *frontier = decode_frontier(self.places.hash(), stored.as_ref()).max(*frontier);
        }
        Ok(frontiers)
    }

    /// The number of this cluster in this storage; the one that is offered, where there was none.
    pub(crate) async fn lineage(&self, offered: Option<u128>) -> Result<Option<u128>, StoreError> {
        let storage_key = lineage_key(self.node);
        loop {
            let epoch = self.engine.epoch();
            let known = self.system(&storage_key).await?;
            let Some(offered) = offered.filter(|_| known.is_none()) else { return Ok(known) };

            let put = Mutation::Put { slot: storage_key.clone(), value: encode(self.places.hash(), &offered) };
            match self.engine.write(epoch, vec![put]).await {
                Ok(()) => return Ok(Some(offered)),
                // The storage has begun another epoch meanwhile.
                Err(StoreError::EpochChanged) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Writes a small record of the node's own and reads it back, which an idle node's other work would not.
    pub(crate) async fn try_out(&self, value: Bytes) -> Result<(), StoreError> {
        let storage_key = check_storage_key(self.node);
        let epoch = self.engine.epoch();
        self.engine.write(epoch, vec![Mutation::Put { slot: storage_key.clone(), value: value.clone() }]).await?;

        let read = self.engine.get_many(&[storage_key]).await?;
        match read.as_slice() {
            [Some(found)] if *found == value => Ok(()),
            _ if self.engine.epoch() != epoch => Err(StoreError::EpochChanged),
            _ => Err(StoreError::Damaged("what the check wrote is not what it read".to_owned())),
        }
    }

    async fn system<T: DeserializeOwned>(&self, storage_key: &StorageKey) -> Result<Option<T>, StoreError> {
        let stored = self.engine.get_many(std::slice::from_ref(storage_key)).await?.pop().flatten();
        Ok(stored.and_then(|stored| decode(self.places.hash(), &stored)))
    }
}
