//! Deduplication: remembers the requests whose versions were replaced by later writes on this replica, so that a
//! delayed duplicate of such a request has no effect.
//!
//! A retried request can be coordinated twice, which creates two versions of the same write. One version can arrive at
//! a replica long after a later write has replaced the other version. Most such duplicates are recognized from the
//! record alone, because a record lists its recent request IDs. This table holds the IDs that no longer fit into the
//! record. A version whose ID is in the table is dropped from the record, but its dot stays in the context. Every
//! replica that merges this record then drops the version too. If a coordinator receives a write whose ID is in the
//! table, it reports the write as already applied.
//!
//! # Why every duplicate is caught
//!
//! 1. Only a retried request has duplicates. Every attempt but the first carries a retry flag, and the coordinator of a
//!    flagged attempt informs the other owners before it writes. Once the client has sent a retry, it reports success
//!    only after a flagged attempt succeeds. If the first attempt succeeds instead, the client sends another attempt.
//!    The coordinator of an acknowledged write therefore knows about the retry, and so does every owner that responded
//!    to it.
//! 2. Those owners store a *retry marker*, which records that the request was retried. The marker is stored no later
//!    than the write itself ([`DedupTable::plan_update`]).
//! 3. Those owners also store the write, so they notice when a later write replaces it. The batch that replaces the
//!    write also stores the write's request ID.
//! 4. Stored IDs are removed only after repair has proven that no duplicate is left.
//! 5. A duplicate eventually reaches every owner. It is therefore caught by an owner that has stored its ID, unless all
//!    such owners have lost their disks or no longer own the key.
//!
//! A write can be replaced before its retry marker arrives. To cover that gap, the request ID of *every* replaced write
//! stays in memory for a limited time, whether or not the write was retried.
//!
//! # Why no write is lost
//!
//! A write's ID is in the table only if a later version replaced the write and was stored here in the current epoch. On
//! every replica that receives the later version, the write is superseded, whether or not the replica has the
//! duplicate.
//!
//! - A restore may bring back a write after the later version has been garbage collected. It marks the record, which
//!   exempts the write from this table (see `Siblings::marked_as_restored`).
//! - If the store may have lost data, its epoch changes. The table then keeps only the IDs that are still in the store.
//! - A corrupt record may have held the only copy of the replacing version. The batch that overwrites or removes the
//!   corrupt record therefore invalidates all IDs for its key.
//! - If corruption destroys a range of the log together with the keys in it, it is unknown which records are missing.
//!   All IDs that were stored before the corruption was detected are then invalid.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Bucket, Epoch};
use dynamomini_model::version::RequestId;
use dynamomini_storage::StorageKey;
use dynamomini_wire::error::ServeError;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::dedup_store::{DedupStore, DedupStoreUpdate, Fingerprint, FingerprintSet, retry_marker};
use crate::op::BatchVec;
use crate::{dedup_store, limits};

/// A shared handle to a replica's deduplication table. Each commit updates the table, and any task may query it.
#[derive(Debug, Clone)]
pub struct SharedDedupTable(Arc<Mutex<DedupTable>>);

impl SharedDedupTable {
    pub(crate) fn new(epoch: Epoch) -> Self {
        Self(Arc::new(Mutex::new(DedupTable::new(epoch))))
    }

    pub fn lock(&self) -> MutexGuard<'_, DedupTable> {
        self.0.lock()
    }
}

/// The number of in-memory sets of fingerprints. When the newest set is full or too old, a new set is started and the
/// oldest is dropped. Several small sets keep rehashing cheap.
const GENERATIONS: u32 = 8;

/// The requests whose versions were replaced by later writes on this replica.
#[derive(Debug)]
pub struct DedupTable {
    epoch: Epoch,
    /// Whether `persisted` may differ from the store, and must be loaded before the next batch.
    is_stale: bool,
    /// The recently replaced requests, newest generation first.
    generations: VecDeque<FingerprintSet>,
    /// The start time of each generation, newest first.
    began: VecDeque<Instant>,
    /// The table is incomplete for requests that were applied before this moment.
    complete_since: Instant,
    /// The same for the buckets in which this replica has gained a partition.
    gained_at: BTreeMap<Bucket, Instant>,
    /// The maximum number of fingerprints in a generation.
    generation_max: usize,
    /// The part of the table that is stored on disk. It covers only retried requests, and keeps them longer than the
    /// in-memory generations do.
    pub persisted: DedupStore,
    /// The retry markers that no batch has stored yet.
    pending_markers: Vec<Fingerprint>,
}

/// The changes to apply to the table once a batch is stored.
#[derive(Debug, Default)]
pub(crate) struct DedupUpdate {
    replaced: BatchVec<Fingerprint>,
    /// The number of pending retry markers that the batch stores.
    pending_markers: usize,
    pub(crate) update: DedupStoreUpdate,
}

impl DedupTable {
    pub(crate) fn new(epoch: Epoch) -> Self {
        let generation_max = limits::REPLACED_MIN / (GENERATIONS as usize - 1);
        Self {
            epoch,
            is_stale: true,
            generations: VecDeque::from([FingerprintSet::default()]),
            began: VecDeque::from([Instant::now()]),
            complete_since: Instant::now(),
            gained_at: BTreeMap::new(),
            generation_max,
            persisted: DedupStore::default(),
            pending_markers: Vec::new(),
        }
    }

    /// Replaces the persisted part with `persisted`. If the epoch has changed, also clears the in-memory generations.
    pub(crate) fn reload(&mut self, epoch: Epoch, persisted: DedupStore) {
        if epoch != self.epoch {
            *self = Self { pending_markers: std::mem::take(&mut self.pending_markers), ..Self::new(epoch) };
        }
        self.persisted = persisted;
        self.is_stale = false;
    }

    /// Records that a batch with an unknown outcome may have changed the persisted entries.
    pub(crate) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    /// Checks whether the table matches the store in this epoch.
    pub(crate) fn is_current(&self, epoch: Epoch) -> bool {
        self.is_for_epoch(epoch) && !self.is_stale
    }

    pub(crate) fn contains(&self, fingerprint: Fingerprint) -> bool {
        self.generations.iter().any(|fingerprints| fingerprints.contains(&fingerprint))
            || self.persisted.contains(fingerprint)
    }

    /// Checks whether the write with this request ID was stored on this replica and then overwritten. Returns `false`
    /// if the key's record was found corrupt, because the version that overwrote the write may have been lost.
    pub(crate) fn was_replaced(&self, hash: &ClusterHash, storage_key: &StorageKey, request: RequestId) -> bool {
        self.contains(dedup_store::fingerprint(hash, storage_key, request))
            && !self.persisted.contains(dedup_store::corruption_marker(hash, storage_key))
    }

    /// Checks whether the table describes this epoch. After an epoch change the store may have lost data.
    pub(crate) fn is_for_epoch(&self, epoch: Epoch) -> bool {
        epoch == self.epoch
    }

    /// Returns the length of the period, ending now, for which the table is complete for the keys of a bucket.
    pub(crate) fn dedup_window(&self, bucket: Bucket) -> Duration {
        let limits = self.began.back().into_iter().chain(self.gained_at.get(&bucket));
        limits.copied().fold(self.complete_since, Instant::max).elapsed()
    }

    /// Like [`Self::restart_dedup_window`], for the keys of one bucket.
    pub(crate) fn restart_bucket_window(&mut self, bucket: Bucket) {
        self.gained_at.insert(bucket, Instant::now());
    }

    /// Marks the table as incomplete for the time before now, because requests may have been applied without this
    /// replica's knowledge.
    pub(crate) fn restart_dedup_window(&mut self) {
        self.complete_since = Instant::now();
    }

    /// Queues a retry marker for the next batch.
    pub(crate) fn queue_retry_marker(&mut self, fingerprint: Fingerprint) -> Result<(), ServeError> {
        let max = limits::PENDING_RETRY_MARKERS_MAX;
        if self.pending_markers.len() >= max {
            let text = format!("{max} retried writes are waiting to be stored, which is the limit");
            return Err(ServeError::Overloaded(text.into()));
        }
        self.pending_markers.push(fingerprint);
        Ok(())
    }

    /// Returns the table update for a batch. `replaced` lists the requests whose versions the batch replaces. `retried`
    /// lists the fingerprints to persist, such as those of retried requests whose IDs were evicted from their records.
    pub(crate) fn plan_update(
        &self,
        mut replaced: BatchVec<Fingerprint>,
        mut retried: Vec<Fingerprint>,
    ) -> DedupUpdate {
        retried.extend(replaced.iter().filter(|fingerprint| self.persisted.contains(retry_marker(**fingerprint))));

        if !self.pending_markers.is_empty() {
            replaced.sort_unstable();
            let is_replaced =
                |fingerprint: Fingerprint| self.contains(fingerprint) || replaced.binary_search(&fingerprint).is_ok();
            retried.extend(
                self.pending_markers.iter().map(|fingerprint| {
                    if is_replaced(*fingerprint) { *fingerprint } else { retry_marker(*fingerprint) }
                }),
            );
        }
        DedupUpdate { replaced, pending_markers: self.pending_markers.len(), update: self.persisted.update(retried) }
    }

    /// Applies an update after its batch was stored.
    pub(crate) fn commit(&mut self, stored: DedupUpdate) {
        self.pending_markers.drain(..stored.pending_markers);
        self.persisted.commit(stored.update);
        self.remember(&stored.replaced);
    }

    /// Returns the current epoch and an exclusive upper bound on the numbers of the persisted entries (see
    /// [`DedupStore::needed_until`]). Passing both to `release` later frees the entries that exist now.
    pub fn needed_until(&self) -> Option<(Epoch, u64)> {
        self.persisted.needed_until().map(|until| (self.epoch, until))
    }

    /// Allows the removal of the persisted entries below a bound that [`Self::needed_until`] returned earlier. Call
    /// this only when the requests in those entries can no longer have duplicates.
    pub fn release(&mut self, (epoch, until): (Epoch, u64)) {
        if epoch == self.epoch {
            self.persisted.release(until);
        }
    }

    fn remember(&mut self, fingerprints: &[Fingerprint]) {
        if fingerprints.is_empty() {
            return;
        }

        let is_full = self.generations.front().is_none_or(|latest| latest.len() >= self.generation_max);
        if is_full || self.began[0].elapsed() >= limits::REPLACED_RETENTION / (GENERATIONS - 1) {
            self.generations.push_front(FingerprintSet::default());
            self.generations.truncate(GENERATIONS as usize);
            self.began.push_front(Instant::now());
            self.began.truncate(GENERATIONS as usize);
        }

        if let Some(latest) = self.generations.front_mut() {
            latest.extend(fingerprints.iter().copied());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn gained_partition_shortens_only_the_window_of_its_bucket() {
        let (mut table, second) = (DedupTable::new(Epoch(1)), Duration::from_secs(1));
        tokio::time::advance(second).await;
        table.restart_bucket_window(Bucket(1));
        tokio::time::advance(second).await;
        assert_eq!([0, 1].map(|bucket| table.dedup_window(Bucket(bucket))), [2 * second, second]);
        table.restart_dedup_window();
        assert_eq!([0, 1].map(|bucket| table.dedup_window(Bucket(bucket))), [Duration::ZERO; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn retention_is_bounded_by_count_and_age() {
        let mut table = DedupTable { generation_max: 10, ..DedupTable::new(Epoch(1)) };
        (0..1_000).for_each(|fingerprint| table.remember(&[fingerprint]));
        let min_kept = 10 * u128::from(GENERATIONS - 1);
        assert!(
            (1_000 - min_kept..1_000).all(|fingerprint| table.contains(fingerprint))
                && !table.contains(1_000 - min_kept - 11)
        );
        assert!(table.generations.iter().map(FingerprintSet::len).sum::<usize>() <= 10 * GENERATIONS as usize);
        for _ in 1..GENERATIONS {
            tokio::time::advance(limits::REPLACED_RETENTION / (GENERATIONS - 1)).await;
            assert!(table.contains(999));
            table.remember(&[1]);
        }
        tokio::time::advance(limits::REPLACED_RETENTION).await;
        table.remember(&[1]);
        assert!(table.contains(1) && !table.contains(999));
        assert!(table.is_for_epoch(Epoch(1)) && !table.is_for_epoch(Epoch(2)));
        table.reload(Epoch(2), DedupStore::default());
        assert!(
            !table.contains(1),
            "a new epoch must clear the table, because the store may have lost the overwriting version"
        );
    }
}
