//! The in-memory engine, for tests and experiments. It is also the reference model for the other engines.
//!
//! Nothing is persisted, so every instance starts a new epoch.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::Env;
use dynamomini_model::types::{Bucket, Epoch, Partitions};
use parking_lot::{Mutex, MutexGuard};

use crate::memory_state::{Access, State};
use crate::records::Records;
#[cfg(any(test, feature = "simulation"))]
use crate::simulated::{Disk, ServerLink};
use crate::{
    Health, KeyListing, Mutation, ScanPage, ScanRange, StorageKey, StoreError, StoreIdentity, StoreSize, StoredValue,
    WriteOptions, epoch,
};

/// An in-memory store.
#[derive(Debug, Clone)]
pub struct Memory {
    buckets: Partitions,
    env: Env,
    state: Arc<Mutex<State>>,
    /// The simulated server through which every call passes, if any.
    #[cfg(any(test, feature = "simulation"))]
    server: Option<Arc<ServerLink>>,
}

/// A snapshot of an in-memory store.
#[derive(Debug, Clone)]
pub struct MemorySnapshot {
    epoch: Epoch,
    records: Records,
}

#[cfg(any(test, feature = "simulation"))]
impl Disk {
    /// Opens the store in the host's simulated server, and kills any process that had it open.
    pub fn open_server(&self, identity: &StoreIdentity, env: &Env) -> Memory {
        let server = self.connect_to_server(identity, env);
        Memory { server: Some(server.clone()), ..Memory::with_state(server.state.clone(), identity, env) }
    }
}

impl Memory {
    /// Creates an empty store.
    pub fn new(identity: &StoreIdentity, env: &Env) -> Self {
        let state = State::new(epoch::generate(env, &[]), Records::default());
        Self::with_state(Arc::new(Mutex::new(state)), identity, env)
    }

    fn with_state(state: Arc<Mutex<State>>, identity: &StoreIdentity, env: &Env) -> Self {
        Self {
            buckets: identity.buckets,
            env: env.clone(),
            state,
            #[cfg(any(test, feature = "simulation"))]
            server: None,
        }
    }

    /// Takes a snapshot that can be restored later.
    pub fn snapshot(&self) -> MemorySnapshot {
        let state = self.lock();
        MemorySnapshot { epoch: state.epoch, records: state.records.clone() }
    }

    /// Creates a store from a snapshot. The epoch is kept, which simulates an undetected rollback.
    pub fn restore(snapshot: MemorySnapshot, identity: &StoreIdentity, env: &Env) -> Self {
        let MemorySnapshot { epoch, records } = snapshot;
        let state = State::new(epoch, records);
        Self::with_state(Arc::new(Mutex::new(state)), identity, env)
    }

    /// Removes all records and starts a new epoch, which simulates a replaced disk.
    pub fn wipe(&self) -> Epoch {
        self.roll_back(MemorySnapshot { epoch: self.epoch(), records: Records::default() })
    }

    /// Rolls a running store back to a snapshot. The node detects the rollback by the new epoch.
    pub fn roll_back(&self, snapshot: MemorySnapshot) -> Epoch {
        let mut state = self.lock();
        state.epoch = epoch::generate(&self.env, &[Some(state.epoch), Some(snapshot.epoch)]);
        state.records = snapshot.records;
        state.epoch
    }

    pub(super) fn buckets(&self) -> Partitions {
        self.buckets
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.lock().epoch
    }

    pub(super) fn is_remote(&self) -> bool {
        #[cfg(any(test, feature = "simulation"))]
        if self.server.is_some() {
            return true;
        }
        false
    }

    pub(super) fn had_unclean_shutdown(&self) -> bool {
        #[cfg(any(test, feature = "simulation"))]
        if let Some(server) = &self.server {
            return server.had_unclean_shutdown;
        }
        false
    }

    pub(super) async fn renew_epoch(&self, from: Epoch, _reason: &str) -> Result<Epoch, StoreError> {
        let renew = |state: &mut State| {
            if state.epoch != from {
                return Err(StoreError::EpochChanged);
            }
            state.epoch = epoch::generate(&self.env, &[Some(state.epoch)]);
            Ok(state.epoch)
        };
        self.call(Access::Write, renew).await
    }

    pub(super) async fn get_many<T: From<StoredValue>>(
        &self,
        storage_keys: &[StorageKey],
    ) -> Result<Vec<T>, StoreError> {
        let read = |state: &mut State| {
            let found: Vec<StoredValue> = state.records.get_many(storage_keys);
            for (storage_key, stored) in storage_keys.iter().zip(&found) {
                if stored.value.is_none() {
                    state.check_not_evicted(storage_key.bucket)?;
                }
            }
            Ok(found)
        };
        let found = self.call(Access::Read, read).await?;
        Ok(found.into_iter().map(T::from).collect())
    }

    pub(super) fn get_cached(&self, storage_keys: &[StorageKey]) -> Option<Vec<StoredValue>> {
        if self.is_remote() {
            return None;
        }
        Some(self.lock_open().ok()?.records.get_many(storage_keys))
    }

    #[cfg_attr(not(any(test, feature = "simulation")), expect(unused_variables, reason = "the store is never full"))]
    pub(super) async fn write(
        &self,
        epoch: Epoch,
        batch: Vec<Mutation>,
        headers: &[usize],
        options: WriteOptions,
    ) -> Result<(), StoreError> {
        #[cfg(any(test, feature = "simulation"))]
        if let Some(server) = self.server.as_ref().filter(|_| !options.uses_reserve) {
            server.admit(&batch, headers)?;
        }
        let apply = |state: &mut State| {
            if state.epoch != epoch {
                return Err(StoreError::EpochChanged);
            }
            state.records.apply(batch, options.is_checked);
            Ok(())
        };
        self.call(Access::Write, apply).await
    }

    pub(super) async fn scan(&self, range: ScanRange) -> Result<ScanPage, StoreError> {
        let read = |state: &mut State| {
            state.check_not_evicted(range.bucket)?;
            Ok(state.records.scan(range))
        };
        self.call(Access::Read, read).await
    }

    pub(super) async fn list_keys(&self, listings: &[KeyListing]) -> Result<Vec<Vec<Bytes>>, StoreError> {
        let read = |state: &mut State| {
            for listing in listings {
                state.check_not_evicted(listing.bucket)?;
            }
            Ok(listings.iter().map(|listing| state.records.list_keys(listing)).collect())
        };
        self.call(Access::Read, read).await
    }

    pub(super) async fn delete_bucket(&self, bucket: Bucket) -> Result<u64, StoreError> {
        self.call(Access::Write, |state| Ok(state.records.delete_bucket(bucket))).await
    }

    pub(super) async fn flush(&self) -> Result<(), StoreError> {
        self.call(Access::Read, |_| Ok(())).await
    }

    pub(super) async fn size(&self) -> Result<StoreSize, StoreError> {
        self.call(Access::Read, |state| Ok(state.records.size())).await
    }

    pub(super) fn health(&self) -> Health {
        #[cfg(any(test, feature = "simulation"))]
        if let Some(server) = &self.server {
            return server.health();
        }
        match self.lock_open() {
            Ok(_) => Health::Ok,
            Err(error) => Health::Down { reason: error.to_string() },
        }
    }

    pub(super) fn latency(&self) -> Duration {
        #[cfg(any(test, feature = "simulation"))]
        if let Some(server) = &self.server {
            return server.latency();
        }
        Duration::ZERO
    }

    pub(super) fn recurring_error(&self) -> Option<String> {
        #[cfg(any(test, feature = "simulation"))]
        if let Some(server) = &self.server {
            return server.recurring_error();
        }
        None
    }

    #[cfg_attr(not(any(test, feature = "simulation")), expect(unused_variables, reason = "nothing is persisted"))]
    pub(super) async fn close(self, clean: bool) -> Result<(), StoreError> {
        #[cfg(any(test, feature = "simulation"))]
        if let Some(server) = &self.server {
            server.close(clean);
            return Ok(());
        }
        let mut state = self.lock_open()?;
        state.closed = true;
        state.records = Records::default();
        Ok(())
    }

    #[cfg_attr(not(any(test, feature = "simulation")), expect(unused_variables, reason = "no call can fail"))]
    async fn call<T>(
        &self,
        access: Access,
        operation: impl FnOnce(&mut State) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        #[cfg(any(test, feature = "simulation"))]
        if let Some(server) = &self.server {
            return server.call(access, operation).await;
        }
        operation(&mut *self.lock_open()?)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn lock_open(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        let state = self.lock();
        if state.closed { Err(StoreError::Unavailable("the store is closed".to_owned())) } else { Ok(state) }
    }
}
