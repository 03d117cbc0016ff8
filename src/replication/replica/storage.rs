//! How the storage behind a replica is: its health, its size, its epoch, and the trees of what it holds.

use crate::common::env::Env;
use crate::common::limits;
use crate::membership::swim::StorageHealth;
use crate::model::record;
use crate::model::types::Epoch;
use crate::model::version::Context;
use crate::replication::replica::trees::Trees;
use crate::replication::replica::walk::Walk;
use crate::replication::replica::{Replica, system};
use crate::storage::{Health, StorageKey, StoreError, StoreSize, Warning};
use crate::wire::sync::TreeId;

impl Replica {
    /// The life of what the storage holds.
    pub(crate) fn epoch(&self) -> Epoch {
        self.engine.epoch()
    }

    /// How the storage is.
    pub(crate) fn health(&self) -> Health {
        self.engine.health()
    }

    /// The same as it is spread and shown: a node that catches up has no better one.
    pub(crate) fn grade(&self) -> StorageHealth {
        let grade = grade(&self.health());
        let catching_up = self.gate.catching_up().map_or(StorageHealth::Ok, |_| StorageHealth::CatchingUp);
        if catching_up.rank() > grade.rank() { catching_up } else { grade }
    }

    /// The kind of storage.
    pub(crate) fn engine_name(&self) -> &'static str {
        self.engine.name()
    }

    /// What about the storage may cost data one day.
    pub(crate) async fn risks(&self) -> Vec<Warning> {
        self.engine.risks().await
    }

    /// Waits until all that was stored is on disk.
    pub(crate) async fn flush(&self) -> Result<(), StoreError> {
        self.engine.flush().await
    }

    /// Closes the storage, once nobody writes any more.
    pub(crate) async fn close(&self) -> Result<(), StoreError> {
        // One that was left open may be an older copy. If that is not decided yet, the next start has to know it.
        let is_in_doubt = self.was_left_open() && self.gate().is_asking();
        self.engine.clone().close_as(!is_in_doubt).await
    }

    /// How much the storage holds, without what the node keeps there for itself. `None` when it does not say in time.
    pub(crate) async fn size(&self, env: &Env) -> Option<StoreSize> {
        let engine = self.engine.clone();
        let own = system::prefix(self.node);
        let names = system::sent_twice_prefix(self.node);
        let replaced = self.replaced.clone();

        let count = || async move {
            let size = engine.size().await?;
            let mut walk = Walk::system(&engine, &own, limits::SCAN_PAGE_MAX);
            // These may be many, and their number is known.
            let mut kept = replaced.lock().sent_twice.entries() as u64;
            while let Some(page) = walk.next().await? {
                let others = page.partition_point(|(key, _)| *key < names);
                kept += others as u64;
                if others < page.len() {
                    break;
                }
            }
            Ok(StoreSize { keys: size.keys.saturating_sub(kept), system: size.system.saturating_sub(kept), ..size })
        };
        self.size.read(env, count).await
    }

    /// What anti-entropy compares.
    pub(crate) fn trees(&self) -> &Trees {
        &self.trees
    }

    /// Forgets the trees of a storage that has begun another epoch since. Returns whether it has.
    pub(crate) fn follow_epoch(&self) -> bool {
        if self.gate.is_renewing() {
            return false;
        }
        let epoch = self.engine.epoch();
        self.trees.with(|forest| forest.reset(epoch))
    }

    /// The root of a tree; `None` while its partition is not known in the storage's present epoch. Trees of an earlier
    /// epoch are forgotten first.
    pub(crate) fn current_root(&self, tree: TreeId) -> Option<u128> {
        self.follow_epoch();
        self.trees.root(tree)
    }

    /// What the record under a storage key has seen; `None` when it cannot be read.
    pub(crate) async fn context(&self, storage_key: &StorageKey) -> Result<Option<Context>, StoreError> {
        let stored = self.engine.get_many(std::slice::from_ref(storage_key)).await?.pop().flatten();
        let Some(stored) = stored else { return Ok(Some(Context::new())) };
        Ok(record::decode(self.places.hash(), &storage_key.key, &stored).ok().map(|state| state.context().clone()))
    }
}

/// The grade of a storage's health, as it is spread and shown.
pub(crate) fn grade(health: &Health) -> StorageHealth {
    match health {
        Health::Ok => StorageHealth::Ok,
        Health::Slow { .. } => StorageHealth::Slow,
        Health::ReadOnly { .. } => StorageHealth::ReadOnly,
        Health::LosingData { .. } => StorageHealth::LosingData,
        Health::Down { .. } => StorageHealth::Down,
    }
}
