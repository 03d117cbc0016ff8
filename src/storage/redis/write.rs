//! The write path. A batch of puts runs as a `MULTI` transaction if the cache knows which of its keys are new. That is the
//! usual case, because the caller has just read them. Any other batch runs as a Lua script.
//!
//! Scripts are expensive for the server, because Lua hashes every byte of their arguments. A transaction cannot check
//! the sentinel as a script does, so it relies on `WATCH`. After each transaction the engine watches the meta hash (the
//! Redis hash that holds the sentinel) and verifies its contents. The server then runs the next transaction only if the
//! meta hash has not changed in the meantime.

use std::collections::BTreeSet;

use bytes::Bytes;
use dynamomini_model::types::Epoch;
use parking_lot::MutexGuard;
use redis::Value;

use crate::redis::failure::Failure;
use crate::redis::link::{Link, ServerSession, Watch};
use crate::redis::scripts;
use crate::redis::scripts::Puts;
use crate::redis::session_cache::SessionCache;
use crate::{Mutation, StorageKey, StoreError};

impl ServerSession {
    pub(super) fn cache(&self) -> MutexGuard<'_, SessionCache> {
        self.cache.lock()
    }

    fn watch(&self) -> MutexGuard<'_, Watch> {
        self.watch.lock()
    }

    /// Invalidates the cache entries of a batch that is about to be sent, because its outcome is unknown until the
    /// response arrives.
    pub(super) fn begin_write(&self, batch: &[Mutation]) {
        self.cache().begin_write(batch);
        self.stop_watching();
    }

    /// Marks the state of the meta hash as unknown until the next response.
    fn stop_watching(&self) {
        let mut watch = self.watch();
        if *watch == Watch::On {
            *watch = Watch::Off;
        }
    }
}

impl Link {
    /// Looks something up in the cache of the current session.
    pub(super) fn with_cache<T>(&self, find: impl FnOnce(&SessionCache) -> Option<T>) -> Option<T> {
        let cache = self.session.lock().as_ref().filter(|session| session.epoch == self.epoch())?.cache.clone();
        find(&cache.lock())
    }

    /// Returns whether the last write used a transaction.
    #[cfg(test)]
    pub(super) fn uses_transactions(&self) -> bool {
        self.current_session().is_some_and(|session| *session.watch() == Watch::On)
    }

    /// Writes a batch. See [`StoredValue`] for `is_checked`. If `epoch` is `None`, the current epoch is used.
    pub(super) async fn write(
        &self,
        epoch: Option<Epoch>,
        batch: &[Mutation],
        is_checked: bool,
    ) -> Result<(), StoreError> {
        // Serialize writes, so that the cache sees them in the same order as the server.
        let _write_lock = self.write_lock.lock().await;
        if self.try_write_transaction(epoch, batch, is_checked).await? {
            return Ok(());
        }

        let command = |session: &ServerSession| {
            session.begin_write(batch);
            self.scripts.write(session.guard(), batch)
        };
        let (session, ()) = self.run_guarded(epoch, true, command, |_| Some(())).await?;
        session.cache().end_write(batch, is_checked);
        Ok(())
    }

    /// Writes a batch as a transaction if possible. Returns false if the caller must use the script.
    async fn try_write_transaction(
        &self,
        epoch: Option<Epoch>,
        batch: &[Mutation],
        is_checked: bool,
    ) -> Result<bool, StoreError> {
        let is_usable = |session: &ServerSession| session.writable && Some(session.epoch) == epoch;
        let Some(mut session) = self.current_session().filter(is_usable) else { return Ok(false) };
        let Some(puts) = known_puts(&session.cache(), batch) else { return Ok(false) };
        if !self.ensure_watching(&mut session).await {
            return Ok(false);
        }

        let _call = self.monitor.begin();
        session.begin_write(batch);
        let added =
            self.transact(&mut session, &puts).await.map_err(|failure| self.handle_failure(&session, failure))?;
        let Some(added) = added else { return Ok(false) };

        // If `HSET` added a field unexpectedly, another Redis client must have removed the record. The record's entry in
        // the sorted set may be gone too, so reinsert the record.
        let is_missed = |((storage_key, _), is_added): &(&(&StorageKey, &Bytes), bool)| {
            *is_added && !puts.new_keys.contains(storage_key)
        };
        let missed: Vec<_> = puts.records.iter().zip(added).filter(is_missed).map(|(put, _)| *put).collect();
        if !missed.is_empty() {
            self.reinsert(epoch, &missed).await?;
        }
        session.cache().end_write(batch, is_checked);
        Ok(true)
    }

    /// Deletes and reinserts records with the script, which restores their entries in the sorted set.
    async fn reinsert(&self, epoch: Option<Epoch>, records: &[(&StorageKey, &Bytes)]) -> Result<(), StoreError> {
        let mutations = records.iter().flat_map(|(storage_key, value)| {
            let storage_key = (*storage_key).clone();
            [
                Mutation::Delete { slot: storage_key.clone() },
                Mutation::Put { slot: storage_key, value: (*value).clone() },
            ]
        });
        let mutations: Vec<Mutation> = mutations.collect();
        let command = |session: &ServerSession| {
            session.begin_write(&mutations);
            self.scripts.write(session.guard(), &mutations)
        };
        self.run_guarded(epoch, true, command, |_| Some(())).await.map(drop)
    }

    /// Starts watching the meta hash if necessary. Returns whether the hash is now watched and holds this session's
    /// sentinel, which a transaction requires.
    async fn ensure_watching(&self, session: &mut ServerSession) -> bool {
        let watch = *session.watch();
        if watch == Watch::Off && self.transact(session, &Puts::default()).await.is_err() {
            // The error can be ignored here. The caller falls back to the script, which reports the error if it
            // persists.
            *session.watch() = Watch::Unavailable;
        }
        *session.watch() == Watch::On
    }

    /// Stores records in a transaction if the watched meta hash is unchanged, and then watches the hash again. Returns
    /// flags that start with one for each record, which is true if the record was new. Returns `None` if the transaction
    /// was aborted.
    async fn transact(&self, session: &mut ServerSession, puts: &Puts<'_>) -> Result<Option<Vec<bool>>, Failure> {
        session.stop_watching();
        let min_commits = session.highest_commits();
        let pipeline = self.scripts.transaction(puts);
        let response: Result<Vec<Value>, _> = pipeline.query_async(&mut session.connection).await;
        let response = response.map_err(|error| Failure::of(&error))?;
        let (added, meta) = scripts::read_transaction(response).ok_or_else(Failure::malformed)?;

        if session.matches(&meta, min_commits) {
            self.observe_commits(session, meta.commits)?;
            *session.watch() = Watch::On;
        }
        Ok(added)
    }
}

/// Returns the puts of a batch, unless it is empty, has a delete, or has a key that may or may not exist.
fn known_puts<'a>(cache: &SessionCache, batch: &'a [Mutation]) -> Option<Puts<'a>> {
    let mut records = Vec::with_capacity(batch.len());
    let mut new_keys = BTreeSet::new();
    for mutation in batch {
        let Mutation::Put { slot: storage_key, value } = mutation else { return None };
        if !cache.exists(storage_key)? {
            new_keys.insert(storage_key);
        }
        records.push((storage_key, value));
    }
    (!records.is_empty()).then_some(Puts { records, new_keys })
}
