//! The replica operations that depend on its [`ReadGate`].

use bytes::Bytes;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Epoch, PartitionId};
use dynamomini_storage::{EpochLineage, StorageKey, StoreError};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::sync::TreeId;
use tokio::time::Instant;

use crate::Replica;
use crate::read_gate::{ReadGate, ReadScope};

impl Replica {
    pub fn gate(&self) -> &ReadGate {
        &self.gate
    }

    /// Waits for the startup check, and fails if this node does not serve the reads of a scope. Returns the current
    /// epoch, which the caller must pass to [`Replica::check_still_readable`] after reading.
    pub async fn wait_until_readable(&self, scope: ReadScope<'_>, deadline: Instant) -> Result<Epoch, ServeError> {
        if !self.is_caught_up() {
            self.gate.wait_for_check(deadline).await;
        }
        self.check_readable(scope)
    }

    /// Like [`Self::wait_until_readable`], but does not wait.
    pub fn check_readable(&self, scope: ReadScope<'_>) -> Result<Epoch, ServeError> {
        let epoch = self.epoch();
        if self.gate.serves(&self.trees, scope, epoch) { Ok(epoch) } else { Err(self.gate.read_rejection()) }
    }

    /// Fails if the epoch changed during a read, because the store may have lost data.
    pub fn check_still_readable(&self, scope: ReadScope<'_>, epoch: Epoch) -> Result<(), ServeError> {
        let is_readable = self.gate.serves(&self.trees, scope, epoch) && self.epoch() == epoch;
        if is_readable { Ok(()) } else { Err(self.gate.read_rejection()) }
    }

    /// Checks whether this node serves the reads of a scope, and votes on its keys.
    pub fn serves(&self, scope: ReadScope<'_>) -> bool {
        self.gate.serves(&self.trees, scope, self.epoch())
    }

    /// Reads records that will be sent to other nodes. Fails while their trees are catching up, because those may still
    /// hold records that the other owners have garbage collected.
    pub async fn fetch_for_peer(&self, storage_keys: Vec<StorageKey>) -> Result<Vec<Option<Bytes>>, ServeError> {
        let epoch = self.epoch();
        if self.gate.serves_reads(epoch) {
            let records = self.fetch(storage_keys).await?;
            return self.check_still_readable(ReadScope::All, epoch).map(|()| records);
        }
        let check =
            || storage_keys.iter().try_for_each(|key| self.check_still_readable(ReadScope::Key(&key.key), epoch));
        check()?;
        let records = self.fetch(storage_keys.clone()).await?;
        check().map(|()| records)
    }

    /// Like [`Self::epoch_if_sendable`], for one record and an epoch from before the read.
    pub fn may_send(&self, key: &StorageKey, epoch: Epoch) -> bool {
        let is_checked = || self.trees.tree_of(&key.key).is_some_and(|tree| self.gate.may_offer(tree, epoch));
        self.epoch() == epoch && (self.gate.serves_reads(epoch) || is_checked())
    }

    /// Returns a digest of each partition that covers the records of a keyspace, and possibly those of others. It stands
    /// for a read of those records, so it is `None` if such a read would not count towards a quorum.
    pub fn readable_roots(
        &self,
        keyspace: &Keyspace,
        partitions: &[PartitionId],
    ) -> Result<Vec<Option<u64>>, ServeError> {
        let epoch = self.check_readable(ReadScope::Any)?;
        let prefix = keyspace.key(&[]);
        let is_current = |partition: &PartitionId| {
            self.serves(ReadScope::Range(*partition, &prefix)) && self.check_range(*partition, &prefix).is_ok()
        };
        let was_current: Vec<bool> = partitions.iter().map(is_current).collect();

        self.reset_trees_on_new_epoch();
        let mut roots = self.trees.intact_roots(keyspace, partitions);
        for ((root, partition), was_current) in roots.iter_mut().zip(partitions).zip(was_current) {
            *root = root.filter(|_| was_current && is_current(partition));
        }
        self.check_still_readable(ReadScope::Any, epoch).map(|()| roots)
    }

    /// Returns the current epoch if the records of a tree may be sent to other nodes. Sending is forbidden while the
    /// tree could hold records that the other owners have garbage collected. Call this before and after a read, and use
    /// the data only if both calls return the same epoch.
    pub fn epoch_if_sendable(&self, tree: TreeId) -> Option<Epoch> {
        let epoch = self.epoch();
        self.gate.may_offer(tree, epoch).then_some(epoch)
    }

    /// Waits until the startup check has finished and its result is stored. No dot may be assigned before then.
    pub async fn wait_for_startup_check(&self, deadline: Instant) -> Result<(), ServeError> {
        if self.gate.is_startup_check_pending() {
            self.gate.wait_for_check(deadline).await;
            if self.gate.is_blocked_by_full_disk() {
                let text = "storage: the disk is too full to record that this node has started; writes resume when space \
                     is freed";
                return Err(ServeError::Unavailable(text.into()));
            }
            if self.gate.is_startup_check_pending() {
                return Err(self.gate.read_rejection());
            }
        }
        Ok(())
    }

    /// Checks whether the whole store is caught up, which means that it has lost none of the writes that it
    /// acknowledged.
    pub fn is_caught_up(&self) -> bool {
        self.gate.serves_reads(self.epoch())
    }

    /// Checks whether the node crashed, or the store was copied while it was open.
    pub fn had_unclean_shutdown(&self) -> bool {
        self.engine.had_unclean_shutdown()
    }

    pub fn epoch_lineage(&self) -> EpochLineage {
        self.engine.epoch_lineage()
    }

    /// Starts a new epoch, and keeps the hash trees. `is_intact` is whether the store has all of its writes.
    ///
    /// # Errors
    /// As [`Engine::renew_epoch`](dynamomini_storage::Engine::renew_epoch).
    pub async fn renew(&self, from: Epoch, reason: &str, is_intact: bool) -> Result<Epoch, StoreError> {
        self.gate.renew(&self.engine, &self.trees, from, reason, is_intact).await
    }
}
