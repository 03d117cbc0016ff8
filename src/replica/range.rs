//! The replica's part of a read that covers many partitions.

use std::collections::BTreeSet;

use bytes::Bytes;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::key_range::KeyRange;
use dynamomini_model::record;
use dynamomini_model::types::{Bucket, Epoch, PartitionId};
use dynamomini_storage::{KeyCursor, StorageKey, StoredValue};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::range::{RegisterExcerpt, ReplicaRange, ReplicaRangeRequest};
use dynamomini_wire::rpc::{Fetched, LivePage};
use tokio::time::Instant;

use crate::fetch::FetchOptions;
use crate::read_gate::ReadScope;
use crate::{Replica, check_keyspace, limits, storage_error};

/// The maximum number of records that are read at once. It bounds the waste if their values fill the page early.
const STEP_RECORDS_MAX: usize = 128;

/// The records that a partition may have under a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contents {
    Nothing,
    /// At most deleted, expired and internal records.
    DeadRecords,
    AnyRecords,
}

impl Replica {
    /// Returns the first live records of a range. The page ends early at `soft_deadline`, or after many dead records.
    /// Fails if any record cannot be read, because it must not be mistaken for an absent one.
    pub async fn read_range(
        &self,
        request: &ReplicaRangeRequest,
        soft_deadline: Instant,
        deadline: Instant,
    ) -> Result<ReplicaRange, ServeError> {
        let keyspace_prefix = request.keyspace.key(&[]);
        let prefix = request.keyspace.key(request.keys.common_prefix());
        let buckets = self.buckets_of(&request.partitions)?;
        let epoch = self.begin_range_read(&request.partitions, &prefix, deadline).await?;

        // The register must be read first. A change that has left it is then among the records of a majority.
        let register = if request.with_register { self.read_register(request, deadline).await? } else { None };
        let deletes = register.as_ref().map_or(0, RegisterExcerpt::deletes);
        let limit = (request.limit as usize).clamp(1, limits::SCAN_PAGE_MAX) + deletes;
        let bytes_max = (request.bytes as usize).clamp(1, limits::SCAN_PAGE_BYTES);

        let internal_keys = record::internal_range(&prefix).filter(|_| self.trees.is_atomic(&prefix));
        let ranges = request.keys.under(&keyspace_prefix).without(internal_keys.as_ref());
        let distinct: Vec<Bucket> = BTreeSet::from_iter(buckets).into_iter().collect();
        let mut cursor = KeyCursor::new(&self.engine, &distinct, &ranges, request.reverse);
        let is_requested = self.partition_filter(&request.partitions);
        let options = FetchOptions { digest_only: false, confirmed: false, header_only: request.keys_only };

        let mut page = LivePage::default();
        let mut examined = 0;
        let mut bytes = 0;
        'page: loop {
            // Read at least as many records as were passed over, so that a long run of dead ones takes few steps.
            let passed_over = examined - page.items.len();
            let count = (limit - page.items.len()).max(passed_over).min(STEP_RECORDS_MAX);
            let mut keys = cursor.next_keys(count).await.map_err(|error| storage_error(&error))?;
            let last_listed = keys.last().map(|key| Blob(key.key.clone()));
            examined += keys.len();
            keys.retain(&is_requested);

            let mut unread = &keys[..];
            while !unread.is_empty() {
                for stored in self.fetch_needed(unread, options, deadline).await? {
                    let Some(StorageKey { key, .. }) = unread.split_off_first() else { break };
                    bytes += key.len() + stored.value.as_ref().map_or(0, Bytes::len);
                    match self.live_record(key, stored, request)? {
                        Some(record) => page.items.push((Blob(key.clone()), Blob(record))),
                        None => page.skipped += 1,
                    }
                    if page.items.len() == limit || bytes >= bytes_max {
                        let has_more = !unread.is_empty() || !cursor.is_at_end();
                        page.resume = has_more.then(|| Blob(key.clone()));
                        break 'page;
                    }
                }
            }

            if cursor.is_at_end() {
                break;
            }
            if examined - page.items.len() >= limits::SCAN_REPLICA_SKIPPED_MAX || Instant::now() >= soft_deadline {
                page.resume = last_listed;
                break;
            }
            tokio::task::coop::consume_budget().await;
        }

        self.check_range_read(&request.partitions, &prefix, epoch)?;
        Ok(ReplicaRange { page, register })
    }

    /// Returns what each partition holds under a prefix. That costs much less than reading the partitions one by one.
    pub async fn contents(
        &self,
        partitions: &[PartitionId],
        prefix: &Bytes,
        wall_ms: u64,
        deadline: Instant,
    ) -> Result<Vec<Contents>, ServeError> {
        let buckets = self.buckets_of(partitions)?;
        let epoch = self.begin_range_read(partitions, prefix, deadline).await?;
        let are_dead = self.lack_live_keys(partitions, prefix, epoch, wall_ms);
        let others: Vec<Bucket> =
            buckets.iter().zip(&are_dead).filter(|(_, dead)| !**dead).map(|(bucket, _)| *bucket).collect();
        let found = self.engine.has_keys(&others, &KeyRange::prefix(prefix)).await;
        let mut found = found.map_err(|error| storage_error(&error))?.into_iter();
        self.check_range_read(partitions, prefix, epoch)?;

        let to_contents = |is_dead: bool| match is_dead {
            true => Contents::DeadRecords,
            false if found.next() == Some(false) => Contents::Nothing,
            false => Contents::AnyRecords,
        };
        Ok(are_dead.into_iter().map(to_contents).collect())
    }

    /// Checks for each partition whether its summary shows that no key with a prefix is live at `wall_ms`.
    pub fn lack_live_keys(&self, partitions: &[PartitionId], prefix: &[u8], epoch: Epoch, wall_ms: u64) -> Vec<bool> {
        self.summaries().lack_live_keys(record::keyspace_of(prefix).unwrap_or_default(), epoch, partitions, wall_ms)
    }

    fn buckets_of(&self, partitions: &[PartitionId]) -> Result<Vec<Bucket>, ServeError> {
        let bucket_of = |partition: &PartitionId| {
            self.locator.check_partition(*partition)?;
            self.locator.bucket_containing(*partition).map_err(|error| storage_error(&error))
        };
        partitions.iter().map(bucket_of).collect()
    }

    /// Returns a predicate that selects the keys of some partitions among those of their buckets.
    fn partition_filter(&self, partitions: &[PartitionId]) -> impl Fn(&StorageKey) -> bool {
        let is_split = partitions.iter().any(|partition| self.locator.buckets().index_of(*partition).is_none());
        let halves: Option<BTreeSet<PartitionId>> = is_split.then(|| partitions.iter().copied().collect());
        move |key| {
            let Some(halves) = &halves else { return true };
            let Some((position, first)) = record::position(self.locator.hash(), &key.key).zip(halves.first()) else {
                return false;
            };
            halves.contains(&first.peer_at(position))
        }
    }

    /// Waits until the partitions are served, and returns the epoch for [`Self::check_range_read`].
    async fn begin_range_read(
        &self,
        partitions: &[PartitionId],
        prefix: &Bytes,
        deadline: Instant,
    ) -> Result<Epoch, ServeError> {
        let epoch = self.wait_until_readable(ReadScope::Any, deadline).await?;
        self.check_range_read(partitions, prefix, epoch)?;
        Ok(epoch)
    }

    /// Checks that the keys with a prefix in these partitions count towards a quorum, and that the store has lost nothing
    /// since `epoch`.
    fn check_range_read(&self, partitions: &[PartitionId], prefix: &Bytes, epoch: Epoch) -> Result<(), ServeError> {
        check_keyspace(&self.trees.catalog(), prefix)?;
        for partition in partitions {
            self.check_range(*partition, prefix)?;
            self.check_still_readable(ReadScope::Range(*partition, prefix), epoch)?;
        }
        Ok(())
    }

    /// Verifies a record, and returns the part of it that was requested. Returns `None` if it is dead or absent.
    fn live_record(
        &self,
        key: &Bytes,
        stored: StoredValue,
        request: &ReplicaRangeRequest,
    ) -> Result<Option<Bytes>, ServeError> {
        let Some(record) = stored.value else { return Ok(None) };
        if !stored.is_checked {
            self.verify(key, &record)?;
        }
        Ok(match record::outline(&record) {
            Some(outline) if !outline.lifetime.is_live(request.wall_ms) => None,
            // A slice would keep the values in memory.
            Some(outline) if request.keys_only => Some(Bytes::copy_from_slice(&record[..outline.header_bytes])),
            _ => Some(record),
        })
    }

    /// Reads the changes of a range from the register of an atomic namespace. Returns `None` if this replica cannot vouch
    /// for its register.
    async fn read_register(
        &self,
        request: &ReplicaRangeRequest,
        deadline: Instant,
    ) -> Result<Option<RegisterExcerpt>, ServeError> {
        let key = self.locator.locate(&request.keyspace, &InternalKey::Register.key(&[])).storage_key;
        if !self.serves(ReadScope::Key(&key.key)) {
            return Ok(None);
        }
        let options = FetchOptions { digest_only: false, confirmed: true, header_only: false };
        let record = match self.fetch_one(key.clone(), options, deadline).await?.fetched {
            Fetched::Missing => return Ok(Some(RegisterExcerpt::default())),
            Fetched::Record(Blob(record)) => record,
            Fetched::Digest(_) | Fetched::Unconfirmed => return Ok(None),
        };
        let state = self.decode(&key.key, &record)?;
        match (record::digest(&record), state.latest(0).and_then(|version| version.value.as_ref())) {
            (Some(digest), Some(register)) => RegisterExcerpt::new(digest, register, &request.keys),
            _ => Ok(None),
        }
    }
}
