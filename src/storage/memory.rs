//! The engine that keeps everything in memory: for tests, trials, and as the model the others are measured against.
//!
//! It survives nothing, so each opening is a new epoch.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::common::env::Env;
use crate::model::types::{Bucket, Epoch, Partitions};
use crate::storage::records::Records;
use crate::storage::{
    Health, Held, Mutation, ScanPage, ScanRange, StorageKey, StoreError, StoreIdentity, StoreSize, Terms, epoch,
};

/// Records in memory.
#[derive(Debug, Clone)]
pub struct Memory {
    buckets: Partitions,
    env: Env,
    state: Arc<Mutex<State>>,
}

/// What a storage held at some time.
#[derive(Debug, Clone)]
pub struct MemoryCopy {
    epoch: Epoch,
    records: Records,
}

#[derive(Debug)]
struct State {
    epoch: Epoch,
    closed: bool,
    records: Records,
}

impl Memory {
    /// An empty storage.
    pub fn new(identity: &StoreIdentity, env: &Env) -> Self {
        let state = State { epoch: epoch::fresh(env, &[]), closed: false, records: Records::default() };
        Self { buckets: identity.buckets, env: env.clone(), state: Arc::new(Mutex::new(state)) }
    }

    /// All it holds now, to be put back one day.
    pub fn copy(&self) -> MemoryCopy {
        let state = self.lock();
        MemoryCopy { epoch: state.epoch, records: state.records.clone() }
    }

    /// A storage that was put back to an older copy, with whatever could have told: its epoch stays.
    pub fn put_back(copy: MemoryCopy, identity: &StoreIdentity, env: &Env) -> Self {
        let MemoryCopy { epoch, records } = copy;
        let state = State { epoch, closed: false, records };
        Self { buckets: identity.buckets, env: env.clone(), state: Arc::new(Mutex::new(state)) }
    }

    /// Loses everything, as a disk that was replaced: the epoch is new.
    pub fn wipe(&self) -> Epoch {
        self.go_back(MemoryCopy { epoch: self.epoch(), records: Records::default() })
    }

    /// Goes back to what an older copy held, while its node runs: the epoch is new, by which the node notices.
    pub fn go_back(&self, copy: MemoryCopy) -> Epoch {
        let mut state = self.lock();
        state.epoch = epoch::fresh(&self.env, &[Some(state.epoch), Some(copy.epoch)]);
        state.records = copy.records;
        state.epoch
    }

    pub(super) fn buckets(&self) -> Partitions {
        self.buckets
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.lock().epoch
    }

    pub(super) async fn renew_epoch(&self, from: Epoch, _reason: &str) -> Result<Epoch, StoreError> {
        let mut state = self.open()?;
        if state.epoch != from {
            return Err(StoreError::EpochChanged);
        }
        state.epoch = epoch::fresh(&self.env, &[Some(state.epoch)]);
        Ok(state.epoch)
    }

    pub(super) async fn get_many<T: From<Held>>(&self, storage_keys: &[StorageKey]) -> Result<Vec<T>, StoreError> {
        Ok(self.open()?.records.get_many(storage_keys))
    }

    pub(super) fn recall(&self, storage_keys: &[StorageKey]) -> Option<Vec<Held>> {
        Some(self.open().ok()?.records.get_many(storage_keys))
    }

    pub(super) async fn write(&self, epoch: Epoch, batch: Vec<Mutation>, terms: Terms) -> Result<(), StoreError> {
        let mut state = self.open()?;
        if state.epoch != epoch {
            return Err(StoreError::EpochChanged);
        }
        state.records.apply(batch, terms.is_checked);
        Ok(())
    }

    pub(super) async fn scan(&self, range: ScanRange) -> Result<ScanPage, StoreError> {
        Ok(self.open()?.records.scan(range))
    }

    pub(super) async fn delete_bucket(&self, bucket: Bucket) -> Result<u64, StoreError> {
        let mut state = self.open()?;
        let keys = state.records.keys(bucket);
        let gone = keys.len() as u64;
        let deletions = keys.into_iter().map(|key| Mutation::Delete { slot: StorageKey { bucket, key } }).collect();
        state.records.apply(deletions, false);
        Ok(gone)
    }

    pub(super) async fn flush(&self) -> Result<(), StoreError> {
        self.open().map(drop)
    }

    pub(super) async fn size(&self) -> Result<StoreSize, StoreError> {
        Ok(self.open()?.records.size())
    }

    pub(super) fn health(&self) -> Health {
        match self.open() {
            Ok(_) => Health::Ok,
            Err(error) => Health::Down { reason: error.to_string() },
        }
    }

    pub(super) async fn close(self) -> Result<(), StoreError> {
        let mut state = self.open()?;
        state.closed = true;
        state.records = Records::default();
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn open(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        let state = self.lock();
        if state.closed { Err(StoreError::Unavailable("it was closed".to_owned())) } else { Ok(state) }
    }
}
