//! Sessions, which provide read-your-writes and monotonic reads without the application handling causal contexts. For
//! each key, a session remembers the versions that it has seen. If a response is stale, the session reads more
//! replicas.

mod duplicates;
mod reread;
mod token;

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamomini_model::version::Context;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::session::reread::Reread;
pub use crate::session::token::SessionToken;
use crate::{CausalContext, Client, ClientError, Found, GetOptions, PutOptions, SetOptions, Written, limits};

/// A causally ordered sequence of reads and writes by one user or task. Created by [`Client::session`].
///
/// A read returns the versions that this session has already read or written, or newer ones, even at R=1. If a response
/// is stale, the session reads from each replica that the client can reach. A write replaces the versions that the
/// session has seen. The session tracks the [`limits::SESSION_KEYS_MAX`] most recently used keys. To continue
/// it in another process, pass on its [token](Session::token).
///
/// If all owners respond but a version that the session has seen is missing from every response, that version is
/// considered lost. The session then continues from the value that the owners have.
#[derive(Debug)]
pub struct Session {
    client: Client,
    state: Mutex<SessionState>,
}

#[derive(Debug, Default)]
struct SessionState {
    keys: BTreeMap<Bytes, KeyState>,
    /// Keys ordered by last use, for LRU eviction.
    lru: BTreeMap<u64, Bytes>,
    clock: u64,
}

/// The session's state for one key.
#[derive(Debug, Default)]
struct KeyState {
    /// The versions that the session has seen. Every later read must return these versions or newer ones.
    min_context: Context,
    /// The context to send with the next write.
    write_context: CausalContext,
    last_used: u64,
}

impl Session {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, state: Mutex::default() }
    }

    /// Reads a key like [`Client::get`], but never returns a state older than the session has seen.
    ///
    /// # Errors
    /// As [`Client::get`]; [`ClientError::Behind`] when a version that the session has seen is missing from the
    /// responses and some owner did not respond.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Found, ClientError> {
        self.get_with(key, GetOptions::default()).await
    }

    /// Reads a key like [`Client::get_with`], but never returns a state older than the session has seen.
    ///
    /// # Errors
    /// As [`Session::get`].
    pub async fn get_with(&self, key: impl Into<Bytes>, options: GetOptions) -> Result<Found, ClientError> {
        let key = key.into();
        let min_context = self.lock().min_context(&key);
        let deadline = self.client.deadline(options.timeout);
        let r = options.r;
        let remaining = Some(deadline.saturating_duration_since(Instant::now()));
        let found = self.client.get_with(key.clone(), GetOptions { timeout: remaining, ..options }).await?;

        let found = if found.context.0.context.is_at_least(&min_context) {
            found
        } else {
            match reread::reread(&self.client, &key, (found, &min_context), r, deadline).await {
                Reread::CaughtUp(found) => found,
                Reread::VersionLost(found) => {
                    self.lock().reset(&key, &min_context);
                    found
                }
                Reread::Behind => return Err(ClientError::Behind),
            }
        };

        self.lock().record_read(&key, &found);
        Ok(found)
    }

    /// Overwrites a key like [`Client::set`], also replacing all versions that the session has seen.
    ///
    /// # Errors
    /// As [`Client::set`].
    pub async fn set(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.set_with(key, value, SetOptions::default()).await
    }

    /// Like [`Session::set`], with options.
    ///
    /// # Errors
    /// As [`Client::set`].
    pub async fn set_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: SetOptions,
    ) -> Result<Written, ClientError> {
        self.replace(key.into(), Some(value.into()), options).await
    }

    /// Removes all versions of a key, like [`Client::remove`].
    ///
    /// # Errors
    /// As [`Client::set`].
    pub async fn remove(&self, key: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.replace(key.into(), None, SetOptions::default()).await
    }

    async fn replace(&self, key: Bytes, value: Option<Bytes>, options: SetOptions) -> Result<Written, ClientError> {
        let options = PutOptions { context: self.context(&key), ..options.into() };
        let written = self.client.write(key.clone(), value, true, options).await?;
        self.lock().record_write(&key, &written);
        Ok(written)
    }

    /// Writes a key like [`Client::put`]. If `options` has no context, the session's context for the key is used.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<Written, ClientError> {
        let key = key.into();
        let options = self.with_session_context(&key, options);
        let written = self.client.put(key.clone(), value, options).await?;
        self.lock().record_write(&key, &written);
        Ok(written)
    }

    /// Deletes a key like [`Client::delete`]. If `options` has no context, the session's context for the key is used.
    ///
    /// # Errors
    /// As [`Client::delete`].
    pub async fn delete(&self, key: impl Into<Bytes>, options: PutOptions) -> Result<Written, ClientError> {
        let key = key.into();
        let options = self.with_session_context(&key, options);
        let written = self.client.delete(key.clone(), options).await?;
        self.lock().record_write(&key, &written);
        Ok(written)
    }

    /// Returns the context that the session will send with its next write of the key.
    pub fn context(&self, key: &[u8]) -> CausalContext {
        self.lock().keys.get(key).map(|entry| entry.write_context.clone()).unwrap_or_default()
    }

    fn with_session_context(&self, key: &[u8], options: PutOptions) -> PutOptions {
        let context = if options.context.is_unset() { self.context(key) } else { options.context };
        PutOptions { context, ..options }
    }

    fn lock(&self) -> MutexGuard<'_, SessionState> {
        self.state.lock()
    }
}

impl SessionState {
    fn min_context(&self, key: &[u8]) -> Context {
        self.keys.get(key).map(|entry| entry.min_context.clone()).unwrap_or_default()
    }

    fn record_read(&mut self, key: &Bytes, found: &Found) {
        let entry = self.key_state(key);
        // If a read ran concurrently with a write of this session, the read's result may not include that write.
        // `write_context` then keeps the context that the write returned.
        let is_current = found.context.0.context.is_at_least(&entry.min_context);
        entry.min_context.merge(&found.context.0.context);
        if is_current {
            entry.write_context = found.context.clone();
        }
    }

    /// Clears the key's `min_context` after a read found that no owner has the versions in `unsatisfiable`. Does
    /// nothing if a concurrent operation has since added versions to `min_context`, because the session must not forget
    /// those new versions. In that case, a later read clears `min_context`.
    fn reset(&mut self, key: &Bytes, unsatisfiable: &Context) {
        let entry = self.key_state(key);
        if unsatisfiable.includes(&entry.min_context) {
            entry.min_context = Context::new();
        }
    }

    fn record_write(&mut self, key: &Bytes, written: &Written) {
        let entry = self.key_state(key);
        entry.min_context.merge(&written.context.0.context);
        entry.min_context.add(written.dot);
        entry.write_context = written.context.clone();
    }

    /// Returns the entry for a key and marks it as most recently used. Evicts the oldest entry if the map is full.
    fn key_state(&mut self, key: &Bytes) -> &mut KeyState {
        self.clock += 1;
        if let Some(entry) = self.keys.get(key) {
            self.lru.remove(&entry.last_used);
        } else if self.keys.len() >= limits::SESSION_KEYS_MAX
            && let Some((_, oldest)) = self.lru.pop_first()
        {
            self.keys.remove(&oldest);
        }

        self.lru.insert(self.clock, key.clone());
        let entry = self.keys.entry(key.clone()).or_default();
        entry.last_used = self.clock;
        entry
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::{Epoch, NodeId};
    use dynamomini_model::version::{Actor, Dot};
    use dynamomini_wire::rpc::KeyContext;

    use super::*;

    fn dot(node: u64, counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(node), epoch: Epoch(1) }, counter }
    }

    fn context(dots: &[Dot]) -> CausalContext {
        let mut context = Context::new();
        dots.iter().for_each(|dot| context.add(*dot));
        CausalContext(KeyContext { position: 0, context, request_ids: Vec::new() })
    }

    #[test]
    fn min_context_covers_reads_and_writes() {
        let mut state = SessionState::default();
        let key = Bytes::from_static(b"k");
        assert!(Context::new().includes(&state.min_context(&key)));
        state.record_write(&key, &Written { context: context(&[dot(1, 1)]), dot: dot(2, 1), acks: 1 });
        assert!(!context(&[dot(1, 1)]).0.context.includes(&state.min_context(&key)));
        assert!(context(&[dot(1, 1), dot(2, 3)]).0.context.includes(&state.min_context(&key)));
        state.record_read(&key, &Found { siblings: vec![], context: context(&[dot(1, 1), dot(2, 3)]) });
        assert!(!context(&[dot(1, 9), dot(2, 2)]).0.context.includes(&state.min_context(&key)));
        // A delayed, stale response does not change the context.
        let write_context = state.keys[&key].write_context.clone();
        state.record_read(&key, &Found { siblings: vec![], context: context(&[dot(1, 1)]) });
        assert_eq!(state.keys[&key].write_context, write_context);
    }

    #[test]
    fn reset_keeps_concurrent_write() {
        let mut state = SessionState::default();
        let key = Bytes::from_static(b"k");
        state.record_read(&key, &Found { siblings: vec![], context: context(&[dot(1, 1)]) });
        let before_write = state.min_context(&key);
        state.record_write(&key, &Written { context: context(&[]), dot: dot(2, 1), acks: 1 });
        state.reset(&key, &before_write);
        assert!(state.min_context(&key).covers(dot(2, 1)));

        let after_write = state.min_context(&key);
        state.reset(&key, &after_write);
        assert_eq!(state.min_context(&key), Context::new());
    }

    #[test]
    fn least_recently_used_key_is_evicted() {
        let mut state = SessionState::default();
        let key = |number: usize| Bytes::from(number.to_string());
        for number in 0..limits::SESSION_KEYS_MAX {
            state.key_state(&key(number));
        }
        state.key_state(&key(0));
        state.key_state(&key(limits::SESSION_KEYS_MAX));
        assert_eq!((state.keys.len(), state.lru.len()), (limits::SESSION_KEYS_MAX, limits::SESSION_KEYS_MAX));
        assert!(state.keys.contains_key(&key(0)) && !state.keys.contains_key(&key(1)));
    }
}
