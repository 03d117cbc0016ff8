//! What a replica tells and gives only as far as its [`ReadGate`] allows.

use bytes::Bytes;
use tokio::time::Instant;

use crate::model::types::Epoch;
use crate::replication::replica::Replica;
use crate::replication::replica::read_gate::ReadGate;
use crate::storage::{Held, StorageKey, StoreError};
use crate::wire::rpc::ServeError;
use crate::wire::sync::TreeId;

impl Replica {
    /// Lets reads through, or not.
    pub(crate) fn gate(&self) -> &ReadGate {
        &self.gate
    }

    /// Waits until it is known whether this node answers reads, and refuses them when it does not. Returns the epoch of
    /// what is read; [`Replica::still_reads`] says afterwards whether it was that.
    pub(crate) async fn wait_until_readable(&self, deadline: Instant) -> Result<Epoch, ServeError> {
        let epoch = self.epoch();
        if self.gate.answers(epoch) {
            return Ok(epoch);
        }

        self.gate.decided(deadline).await;
        let epoch = self.epoch();
        if self.gate.answers(epoch) { Ok(epoch) } else { Err(self.gate.no_reads()) }
    }

    /// Refuses what was read of a storage that has begun another epoch meanwhile: it may have lost what it held.
    pub(crate) fn still_reads(&self, epoch: Epoch) -> Result<(), ServeError> {
        if self.gate.answers(epoch) && self.epoch() == epoch { Ok(()) } else { Err(self.gate.no_reads()) }
    }

    /// A record, if this node answers reads now and memory alone can tell it.
    pub(crate) fn recall(&self, storage_key: &StorageKey) -> Option<Held> {
        let epoch = Some(self.epoch()).filter(|epoch| self.gate.answers(*epoch))?;
        let held = self.engine.recall(std::slice::from_ref(storage_key))?.pop();
        let _span = tracing::debug_span!("storage_read", keys = 1);
        self.still_reads(epoch).ok().and(held)
    }

    /// Reads records that are to be given to others. Refused while this node catches up, since others may have dropped
    /// them.
    pub(crate) async fn fetch_to_give(&self, storage_keys: Vec<StorageKey>) -> Result<Vec<Option<Bytes>>, ServeError> {
        let epoch = self.epoch();
        let records = self.fetch(storage_keys).await?;
        self.still_reads(epoch).map(|()| records)
    }

    /// The epoch in which what a tree holds may be given to others, if it may: not while it may hold what they have
    /// dropped. What was read then counts if this says the same afterwards.
    pub(crate) fn offers(&self, tree: TreeId) -> Option<Epoch> {
        let epoch = self.epoch();
        self.gate.may_offer(tree, epoch).then_some(epoch)
    }

    /// Waits until it is known how far this storage had come: nothing may be named before.
    pub(crate) async fn decided(&self, deadline: Instant) -> Result<(), ServeError> {
        if self.gate.is_asking() {
            self.gate.decided(deadline).await;
            if self.gate.lacks_room() {
                let text =
                    "storage: there is no room to note that this node has started; it takes writes once there is";
                return Err(ServeError::Unavailable(text.to_owned()));
            }
            if self.gate.is_asking() {
                return Err(self.gate.no_reads());
            }
        }
        Ok(())
    }

    /// Whether the storage holds all that this node has seen of it.
    pub(crate) fn is_whole(&self) -> bool {
        self.gate.answers(self.epoch())
    }

    /// Whether the storage may have been written to after its last checkpoint.
    pub(crate) fn was_left_open(&self) -> bool {
        self.engine.was_left_open()
    }

    /// Renews the epoch of a storage that holds what it held.
    ///
    /// # Errors
    /// As [`Engine::renew_epoch`](crate::storage::Engine::renew_epoch).
    pub(crate) async fn renew(&self, from: Epoch, reason: &str) -> Result<Epoch, StoreError> {
        self.gate.renew(&self.engine, &self.trees, from, reason).await
    }
}
