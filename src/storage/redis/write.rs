//! Writing: by a script, or without one where a batch only replaces what this session has written.
//!
//! A script costs the server more than all else, since Lua hashes every byte that it is given. Without one the sentinel
//! is guarded by `WATCH`: after each such batch the meta hash is watched and read, and the next is carried out only if
//! nobody has changed the hash since.

use bytes::Bytes;
use parking_lot::MutexGuard;
use redis::{Cmd, Value};

use crate::model::types::Epoch;
use crate::storage::redis::failure::Failure;
use crate::storage::redis::link::{Link, Session, Watch};
use crate::storage::redis::scripts;
use crate::storage::redis::write_cache::Written;
use crate::storage::{Held, Mutation, StorageKey, StoreError};

impl Session {
    pub(super) fn written(&self) -> MutexGuard<'_, Written> {
        self.written.lock()
    }

    fn watch(&self) -> MutexGuard<'_, Watch> {
        self.watch.lock()
    }

    /// A batch is about to be sent, and may be written or not.
    pub(super) fn begin(&self, batch: &[Mutation]) {
        self.written().forget(batch);
        self.stop_watching();
    }

    /// Until an answer says otherwise, nothing is known of the meta hash.
    fn stop_watching(&self) {
        let mut watch = self.watch();
        if *watch == Watch::On {
            *watch = Watch::Off;
        }
    }
}

impl Link {
    /// The records, if all of them were written in this session and are known.
    pub(super) fn remember(&self, storage_keys: &[StorageKey]) -> Option<Vec<Held>> {
        let session = self.current().filter(|session| session.epoch == self.epoch())?;
        let written = session.written();
        storage_keys.iter().map(|storage_key| written.find(storage_key)).collect()
    }

    /// Whether it last wrote without a script.
    #[cfg(test)]
    pub(super) fn replaces(&self) -> bool {
        self.current().is_some_and(|session| *session.watch() == Watch::On)
    }

    /// Writes a batch, which was checked or not, see [`Held`]. Without an epoch given, any will do that holds from
    /// beginning to end.
    pub(super) async fn write(
        &self,
        epoch: Option<Epoch>,
        batch: &[Mutation],
        is_checked: bool,
    ) -> Result<(), StoreError> {
        // One after the other, so that what is remembered last is what was written last.
        let _turn = self.turn.lock().await;
        if self.replace(epoch, batch, is_checked).await? {
            return Ok(());
        }

        let command = |session: &Session| {
            session.begin(batch);
            self.scripts.write(session.guard(), batch)
        };
        let (session, ()) = self.guarded(epoch, true, command, |_| Some(())).await?;
        session.written().keep(batch, is_checked);
        Ok(())
    }

    /// Writes a batch without a script if that is possible. Returns whether it has.
    async fn replace(&self, epoch: Option<Epoch>, batch: &[Mutation], is_checked: bool) -> Result<bool, StoreError> {
        let fits = |session: &Session| session.writable && Some(session.epoch) == epoch;
        let Some(mut session) = self.current().filter(fits) else { return Ok(false) };
        if !session.written().is_replaced_by(batch) || !self.watches(&mut session).await {
            return Ok(false);
        }

        let _beat = self.pulse.begin();
        let puts = batch.iter().filter_map(|mutation| match mutation {
            Mutation::Put { slot: storage_key, value } => Some((storage_key, value)),
            Mutation::Delete { .. } => None,
        });

        session.begin(batch);
        let replacing = puts.clone().map(|(storage_key, value)| self.scripts.replace(storage_key, value)).collect();
        let added = self.transact(&mut session, replacing).await.map_err(|failure| self.failed(&session, failure))?;
        let Some(added) = added else { return Ok(false) };

        // Somebody has removed these, perhaps from the order of keys, too.
        let missed: Vec<(&StorageKey, &Bytes)> =
            puts.zip(added).filter_map(|(put, is_new)| is_new.then_some(put)).collect();
        if !missed.is_empty() {
            self.put_anew(epoch, &missed).await?;
        }
        session.written().keep(batch, is_checked);
        Ok(true)
    }

    /// Puts records that are in no order of keys by a script, which brings there what is new to it.
    async fn put_anew(&self, epoch: Option<Epoch>, records: &[(&StorageKey, &Bytes)]) -> Result<(), StoreError> {
        let anew = records.iter().flat_map(|(storage_key, value)| {
            let storage_key = (*storage_key).clone();
            [
                Mutation::Delete { slot: storage_key.clone() },
                Mutation::Put { slot: storage_key, value: (*value).clone() },
            ]
        });
        let anew: Vec<Mutation> = anew.collect();
        let command = |session: &Session| {
            session.begin(&anew);
            self.scripts.write(session.guard(), &anew)
        };
        self.guarded(epoch, true, command, |_| Some(())).await.map(drop)
    }

    /// Whether a transaction may rely on the meta hash, which is watched if it was not.
    async fn watches(&self, session: &mut Session) -> bool {
        let watch = *session.watch();
        if watch == Watch::Off && self.transact(session, Vec::new()).await.is_err() {
            // Whatever is wrong, the script that follows meets it, too.
            *session.watch() = Watch::Refused;
        }
        *session.watch() == Watch::On
    }

    /// Carries out commands if the meta hash is still as it was when it was last watched, and watches it anew. Returns
    /// which of them added something; `None` when nothing was carried out.
    async fn transact(&self, session: &mut Session, commands: Vec<Cmd>) -> Result<Option<Vec<bool>>, Failure> {
        session.stop_watching();
        let seen = session.seen();
        let pipeline = self.scripts.transaction(commands);
        let answer: Result<Vec<Value>, _> = pipeline.query_async(&mut session.connection).await;
        let answer = answer.map_err(|error| Failure::of(&error))?;
        let (added, meta) = scripts::read_transaction(answer).ok_or_else(Failure::nonsense)?;

        if session.fits(&meta, seen) {
            *session.watch() = Watch::On;
            session.saw(meta.commits);
        }
        Ok(added)
    }
}
