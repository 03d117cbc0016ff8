//! The write path. A batch normally runs as a Lua script. A batch that only overwrites cached records runs as a `MULTI`
//! transaction instead.
//!
//! Scripts are expensive for the server, because Lua hashes every byte of their arguments. A transaction cannot check
//! the sentinel as a script does, so it relies on `WATCH`. After each transaction the engine watches the meta hash (the
//! Redis hash that holds the sentinel) and verifies its contents. The server then runs the next transaction only if the
//! meta hash has not changed in the meantime.

use bytes::Bytes;
use dynamomini_model::types::Epoch;
use parking_lot::MutexGuard;
use redis::{Cmd, Value};

use crate::redis::failure::Failure;
use crate::redis::link::{Link, ServerSession, Watch};
use crate::redis::scripts;
use crate::redis::write_cache::WriteCache;
use crate::{Mutation, StorageKey, StoreError, StoredValue};

impl ServerSession {
    pub(super) fn cache(&self) -> MutexGuard<'_, WriteCache> {
        self.cache.lock()
    }

    fn watch(&self) -> MutexGuard<'_, Watch> {
        self.watch.lock()
    }

    /// Invalidates the cache entries of a batch that is about to be sent, because its outcome is unknown until the
    /// response arrives.
    pub(super) fn begin_write(&self, batch: &[Mutation]) {
        self.cache().invalidate(batch);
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
    /// Returns the records if all of them are in the session's write cache.
    pub(super) fn get_cached(&self, storage_keys: &[StorageKey]) -> Option<Vec<StoredValue>> {
        let session = self.current_session().filter(|session| session.epoch == self.epoch())?;
        let cache = session.cache();
        storage_keys.iter().map(|storage_key| cache.find(storage_key)).collect()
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
        session.cache().insert(batch, is_checked);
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
        if !session.cache().is_overwritten_by(batch) || !self.ensure_watching(&mut session).await {
            return Ok(false);
        }

        let _call = self.monitor.begin();
        let puts = batch.iter().filter_map(|mutation| match mutation {
            Mutation::Put { slot: storage_key, value } => Some((storage_key, value)),
            Mutation::Delete { .. } => None,
        });

        session.begin_write(batch);
        let records = puts.clone().map(|(storage_key, value)| self.scripts.replace(storage_key, value));
        let headers = puts.clone().filter_map(|(storage_key, value)| self.scripts.replace_header(storage_key, value));
        let replacing = records.chain(headers).collect();
        let added =
            self.transact(&mut session, replacing).await.map_err(|failure| self.handle_failure(&session, failure))?;
        let Some(added) = added else { return Ok(false) };

        // If `HSET` added a new field, another Redis client must have removed the record. The record's entry in the
        // sorted set may be gone too, so reinsert the record.
        let missed: Vec<(&StorageKey, &Bytes)> =
            puts.zip(added).filter_map(|(put, is_new)| is_new.then_some(put)).collect();
        if !missed.is_empty() {
            self.reinsert(epoch, &missed).await?;
        }
        session.cache().insert(batch, is_checked);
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
        if watch == Watch::Off && self.transact(session, Vec::new()).await.is_err() {
            // The error can be ignored here. The caller falls back to the script, which reports the error if it
            // persists.
            *session.watch() = Watch::Unavailable;
        }
        *session.watch() == Watch::On
    }

    /// Runs `commands` in a transaction if the watched meta hash is unchanged, and then watches the hash again. Returns
    /// one flag per command, which is true if the command added a new field. Returns `None` if the transaction was
    /// aborted.
    async fn transact(&self, session: &mut ServerSession, commands: Vec<Cmd>) -> Result<Option<Vec<bool>>, Failure> {
        session.stop_watching();
        let min_commits = session.highest_commits();
        let pipeline = self.scripts.transaction(commands);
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
