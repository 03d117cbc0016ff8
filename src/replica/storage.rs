//! Access to the state of a replica's store: health, size, epoch and hash trees.

use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_common::limits;
use dynamomini_model::capacity::ResourceUsage;
use dynamomini_model::record;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::Epoch;
use dynamomini_model::version::Context;
use dynamomini_storage::{Health, LossCause, MemoryReport, StorageKey, StoreError, StoreSize};
use dynamomini_wire::sync::TreeId;

use crate::trees::Trees;
use crate::walk::Walk;
use crate::{Replica, system};

/// A compaction copies all remaining records. It is skipped if there are this many of them for each dropped record.
const KEPT_PER_DROPPED_RECORD_MAX: u64 = 16;

impl Replica {
    /// Returns the storage epoch, which changes whenever the store may have lost data.
    pub fn epoch(&self) -> Epoch {
        self.engine.epoch()
    }

    /// Returns the health of the store. Routing, readiness, gossip and the reports all derive from this value.
    pub fn health(&self) -> Health {
        match (self.engine.health(), self.self_test_result.error()) {
            (Health::Ok | Health::Slow { .. }, Some(reason)) => Health::Down { reason },
            (health, _) => health,
        }
    }

    /// Checks whether the store works, but may lose acknowledged writes at any time.
    pub fn may_lose_data(&self) -> bool {
        matches!(self.engine.health(), Health::LosingData { .. })
    }

    /// Returns the time that the store is expected to take for a read and a following write.
    pub fn store_latency(&self) -> Duration {
        self.engine.latency()
    }

    /// Returns the latest error of the disk or of the Redis connection, while such errors keep occurring.
    pub fn recurring_error(&self) -> Option<String> {
        self.engine.recurring_error()
    }

    /// Returns whether the store rejects new keys, for lack of memory or because it is read-only.
    pub fn is_full(&self) -> bool {
        self.engine.is_out_of_memory() || matches!(self.health(), Health::ReadOnly { .. })
    }

    /// Returns the health that is gossiped and displayed. A node that is catching up reports `CatchingUp`, unless its
    /// storage engine has a worse problem.
    pub fn health_status(&self) -> StorageHealth {
        let health_status = health_status(&self.health());
        let is_behind = self.gate.catching_up().is_some() || self.gate.is_check_overdue();
        let catching_up = if is_behind { StorageHealth::CatchingUp } else { StorageHealth::Ok };
        if catching_up.rank() > health_status.rank() { catching_up } else { health_status }
    }

    pub fn engine_name(&self) -> &'static str {
        self.engine.name()
    }

    /// Returns the arguments of a `redis-cli` command that reads a record, if the records are in Redis.
    pub fn read_command(&self, storage_key: &StorageKey) -> Option<Vec<String>> {
        self.engine.read_command(storage_key)
    }

    /// Checks whether the store is so close to its memory limit that it trades speed for memory.
    pub fn is_memory_tight(&self) -> bool {
        self.engine.memory_state().is_tight
    }

    /// Returns the bytes by which the store may grow until it rejects new keys, if it has a memory limit.
    pub async fn memory_left(&self) -> Result<Option<u64>, StoreError> {
        self.engine.memory_left().await
    }

    /// Measures the memory and disk space that limit the size of the store.
    pub async fn resources(&self) -> Result<Vec<ResourceUsage>, StoreError> {
        self.engine.resources().await
    }

    pub fn memory_report(&self) -> Option<MemoryReport> {
        self.engine.memory_report()
    }

    /// Returns whether the store has lost records, and the loss has been neither repaired nor accepted by an operator.
    pub fn has_lost_records(&self) -> bool {
        self.engine.has_lost_records()
    }

    /// Returns the cause of the lost records, if this process has found them.
    pub fn loss_cause(&self) -> Option<LossCause> {
        self.engine.loss_cause()
    }

    /// Checks whether a file of the open store has been deleted. The store is then down until it is opened again.
    pub fn has_deleted_file(&self) -> bool {
        self.engine.has_deleted_file()
    }

    /// Marks the store as repaired, once every partition has been repaired from another replica.
    pub async fn mark_repaired(&self) -> Result<(), StoreError> {
        self.engine.mark_repaired().await
    }

    /// Returns whether an operator has accepted a loss, and corrupt records may still have to be replaced.
    pub fn is_loss_accepted(&self) -> bool {
        self.engine.is_loss_accepted()
    }

    /// Records that the corrupt records of an accepted loss have been replaced.
    pub async fn complete_accepted_loss(&self) -> Result<(), StoreError> {
        self.engine.complete_accepted_loss().await
    }

    /// Waits until all completed writes are on disk.
    pub async fn flush(&self) -> Result<(), StoreError> {
        self.engine.flush().await
    }

    /// Compacts the store if the records that were just dropped made up a large enough share of it.
    pub async fn compact_after_dropping(&self, records: u64) -> Result<(), StoreError> {
        let remaining = self.engine.size().await?.keys;
        if records <= remaining / KEPT_PER_DROPPED_RECORD_MAX {
            return Ok(());
        }
        self.engine.start_compaction().await
    }

    /// Closes the store. All writes must have finished.
    pub async fn close(&self) -> Result<(), StoreError> {
        // A store that was not closed cleanly may have been replaced by an older copy. If the startup check has not
        // finished, leave the store marked as unclean, so that the next start repeats the check.
        let is_unverified = self.had_unclean_shutdown() && self.gate().is_startup_check_pending();
        self.engine.clone().close_as(!is_unverified).await
    }

    /// Returns the size of the store, excluding the node's system records. Returns `None` on a timeout or an error.
    pub async fn size(&self, env: &Env) -> Option<StoreSize> {
        let engine = self.engine.clone();
        let system_prefix = system::prefix(self.node);
        let dedup_prefix = system::dedup_prefix(self.node);
        let dedup = self.dedup.clone();

        let measure = || async move {
            let size = engine.size().await?;
            let mut walk = Walk::system(&engine, &system_prefix, limits::SCAN_PAGE_MAX);
            // Deduplication entries can be numerous, so use their known count instead of scanning them.
            let mut system_keys = dedup.lock().persisted.entries() as u64;
            while let Some(page) = walk.next().await? {
                let others = page.partition_point(|(key, _)| *key < dedup_prefix);
                system_keys += others as u64;
                if others < page.len() {
                    break;
                }
            }
            Ok(StoreSize {
                keys: size.keys.saturating_sub(system_keys),
                system: size.system.saturating_sub(system_keys),
                ..size
            })
        };
        self.size.read(env, measure).await
    }

    pub fn trees(&self) -> &Trees {
        &self.trees
    }

    /// Discards the hash trees if the storage epoch has changed. Returns whether it has.
    pub fn reset_trees_on_new_epoch(&self) -> bool {
        if self.gate.is_renewing() {
            return false;
        }
        let epoch = self.engine.epoch();
        self.trees.with(|forest| forest.reset(epoch))
    }

    /// Returns the root hash of a tree, or `None` if the tree has not been built in the current storage epoch.
    pub fn current_root(&self, tree: TreeId) -> Option<u128> {
        self.reset_trees_on_new_epoch();
        self.trees.root(tree)
    }

    /// Checks whether the store has any record of a tree, even a corrupt one. Returns `None` if the tree has not been
    /// built in the current storage epoch.
    pub fn has_records(&self, tree: TreeId) -> Option<bool> {
        self.reset_trees_on_new_epoch();
        self.trees.with(|forest| forest.has_records(tree.partition, tree.copies))
    }

    /// Returns the causal context of a record, or `None` if the record is unreadable.
    pub async fn context(&self, storage_key: &StorageKey) -> Result<Option<Context>, StoreError> {
        let stored = self.engine.get_many(std::slice::from_ref(storage_key)).await?.pop().flatten();
        let Some(stored) = stored else { return Ok(Some(Context::new())) };
        Ok(record::decode(self.locator.hash(), &storage_key.key, &stored).ok().map(|state| state.context().clone()))
    }
}

/// Converts the engine's health to the form that is gossiped and displayed.
pub fn health_status(health: &Health) -> StorageHealth {
    match health {
        Health::Ok => StorageHealth::Ok,
        Health::Slow { .. } => StorageHealth::Slow,
        Health::ReadOnly { .. } => StorageHealth::ReadOnly,
        Health::LosingData { .. } => StorageHealth::LosingData,
        Health::Down { .. } => StorageHealth::Down,
    }
}
