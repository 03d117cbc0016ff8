//! The local replica, through which all access to the store goes. It runs one read loop and one write loop per shard.
//!
//! A write loop takes the queued operations, reads the affected records, plans the changes in memory (`batch`) and
//! stores them as one atomic batch. Each key belongs to one shard. The read-merge-write cycles of a key therefore never
//! interleave, and no per-key lock is needed. Coordinated puts, replicated puts, read repair and hints all take this
//! path.
//!
//! Start with [`op`] (the operations), then read `writes` (the loop), `batch` (the rules) and `commit` (the step that
//! the loops share). [`merkle`] has the hash trees that anti-entropy compares, [`summary`] the counts and expiries of
//! each partition, and [`stats`] the counters of replication.

pub mod acceptor;
pub mod access_times;
pub(crate) mod batch;
mod commit;
pub(crate) mod dedup;
mod dedup_store;
pub mod delta;
mod divide;
mod dropped;
mod errors;
pub mod fetch;
pub(crate) mod floor;
mod forwarded;
pub mod garbage;
mod gated;
pub mod hint_record;
pub mod hints;
pub mod in_flight;
pub mod journal;
pub mod last_seen_writes;
pub mod limits;
pub mod locator;
pub mod merkle;
pub mod op;
pub mod pace;
pub mod quota;
mod range;
pub mod read_gate;
mod read_steps;
mod reads;
mod reserve;
mod self_test;
mod send_times;
pub mod shards;
mod size_cache;
mod sorted_map;
pub mod stats;
mod storage;
pub mod stored;
pub mod summary;
pub mod system;
mod system_changes;
mod system_records;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod trees;
pub mod usage;
pub mod voting;
pub mod walk;
mod write_queues;
mod writes;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{Env, millis};
use dynamomini_common::headroom::Headroom;
use dynamomini_model::record;
use dynamomini_model::record::RecordError;
use dynamomini_model::types::{Bucket, Epoch, NodeId, PartitionId};
use dynamomini_model::version::{Ballot, Clock, Dot, RequestId, Siblings};
use dynamomini_storage::{Engine, ScanFilter, ScanKeys, ScanPage, StorageKey, StoreError};
use dynamomini_wire::changes::{JournalOffset, Watermark};
use dynamomini_wire::error::ServeError;
pub use errors::{check_keyspace, storage_error};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use rand::Rng;
pub use range::Contents;
pub use storage::health_status;
use tokio::sync::mpsc;

use crate::acceptor::Acceptor;
use crate::commit::Committer;
use crate::dedup::SharedDedupTable;
pub use crate::errors::stopped_midway;
use crate::floor::DotFloor;
use crate::hints::HintBudget;
use crate::journal::{Journal, JournalPage};
use crate::last_seen_writes::LastSeenWrites;
use crate::locator::KeyLocator;
pub(crate) use crate::op::Forget;
pub use crate::op::{
    Apply, Cleanup, Merged, Mint, MintProgress, MintReply, MintResult, Minted, OverwriteCutoff, PURGED_KEYS_MAX,
    Proposal, RemoveHint, STRIPPED_KEYS_MAX,
};
use crate::op::{Op, Purge, ReplyTo};
use crate::read_gate::ReadGate;
use crate::reads::{QueuedRead, serve_reads};
use crate::reserve::Reserve;
use crate::send_times::SendTimes;
use crate::shards::Shards;
use crate::size_cache::SizeCache;
use crate::stats::Meters;
use crate::trees::Trees;
use crate::usage::UsageTable;
use crate::walk::{Walk, WalkRange};
use crate::write_queues::{WriteQueue, WriteQueues};
use crate::writes::Writer;

/// A cheaply cloneable handle to the local replica.
#[derive(Debug, Clone)]
pub struct Replica {
    engine: Engine,
    locator: KeyLocator,
    node: NodeId,
    env: Env,
    writes: Arc<WriteQueues>,
    reads: mpsc::Sender<QueuedRead>,
    meters: Arc<Meters>,
    trees: Arc<Trees>,
    gate: Arc<ReadGate>,
    journal: Arc<Journal>,
    size: Arc<SizeCache>,
    self_test_result: Arc<self_test::SelfTestResult>,
    /// Set from [`Self::ignore_frontiers`] until the frontiers have been deleted.
    has_stale_frontiers: Arc<AtomicBool>,
    dedup: SharedDedupTable,
    acceptor: Arc<Acceptor>,
    hint_budget: Arc<HintBudget>,
    last_seen_writes: Arc<LastSeenWrites>,
    usage: Arc<UsageTable>,
    reserve: Arc<Reserve>,
    fence_count: Arc<AtomicU64>,
    /// Notified after each vote on the proposals of another node.
    voted: Arc<tokio::sync::Notify>,
    /// The free memory of the whole node.
    pub headroom: Arc<Headroom>,
}

/// The settings of a [`Replica`].
#[derive(Debug, Clone, Copy)]
pub struct ReplicaSettings {
    /// The maximum amount by which another node's timestamp may advance the hybrid clock beyond the wall clock.
    pub clock_drift: Duration,
    /// The maximum number of individual hints per target node.
    pub hints_max: u64,
    pub write_loops: usize,
}

impl Replica {
    /// Starts the loops in the scope of `env`. When the scope stops, they finish the queued operations and exit.
    pub fn start(
        engine: Engine,
        (locator, node): (KeyLocator, NodeId),
        settings: ReplicaSettings,
        meters: Arc<Meters>,
        trees: Arc<Trees>,
        env: &Env,
    ) -> Self {
        let gate = Arc::new(ReadGate::new(engine.epoch()));
        let journal = Arc::new(Journal::new(env.rng("journal").next_u64()));
        let shards = Shards::new(settings.write_loops);
        let dedup = SharedDedupTable::new(engine.epoch());
        let acceptor = Arc::new(Acceptor::new(env.wall_ms(), shards));
        let hint_budget = Arc::new(HintBudget::new(settings.hints_max));
        let usage = Arc::new(UsageTable::new(*locator.hash(), trees.summaries().clone()));
        let reserve = Arc::new(Reserve::default());
        let (writes, inboxes) = WriteQueues::new(shards);
        let (reads, read_inbox) = mpsc::channel(limits::REPLICA_QUEUE_MAX);
        let headroom: Arc<Headroom> = Arc::default();

        let committer = Arc::new(Committer {
            engine: engine.clone(),
            hash: *locator.hash(),
            node,
            meters: meters.clone(),
            trees: trees.clone(),
            gate: gate.clone(),
            dedup: dedup.clone(),
            acceptor: acceptor.clone(),
            headroom: headroom.clone(),
            queue: Default::default(),
            state: Default::default(),
            epoch_lock: Default::default(),
        });
        let clock = Arc::new(Mutex::new(Clock::new(millis(settings.clock_drift))));
        for (shard, inbox) in inboxes.into_iter().enumerate() {
            let writer = Writer {
                shard,
                env: env.clone(),
                journal: journal.clone(),
                hint_budget: hint_budget.clone(),
                usage: usage.clone(),
                reserve: reserve.clone(),
                clock: clock.clone(),
                send_times: SendTimes::default(),
                floor: DotFloor::default(),
                is_floor_loaded: false,
            };
            env.spawn("replica-writes", writer.run(committer.clone(), inbox));
        }
        env.spawn(
            "replica-reads",
            serve_reads(engine.clone(), read_inbox, headroom.clone(), meters.clone(), env.clone()),
        );

        Self {
            engine,
            locator,
            node,
            env: env.clone(),
            writes: Arc::new(writes),
            reads,
            meters,
            trees,
            gate,
            journal,
            size: Arc::default(),
            self_test_result: Arc::default(),
            has_stale_frontiers: Arc::default(),
            dedup,
            acceptor,
            hint_budget,
            last_seen_writes: Arc::default(),
            usage,
            reserve,
            fence_count: Arc::default(),
            voted: Arc::default(),
            headroom,
        }
    }

    pub fn last_seen_writes(&self) -> &LastSeenWrites {
        &self.last_seen_writes
    }

    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the next journal offset and this node's watermark for watches, and starts recording changes in the
    /// journal.
    pub fn changes_now(&self) -> (JournalOffset, Watermark) {
        let (epoch, floor) = self.dot_origin();
        self.journal.now(epoch, floor, || self.env.wall_ms())
    }

    /// Returns the changes from an offset on. See [`Journal::since`].
    pub fn changes_since(&self, offset: JournalOffset, is_watched: impl Fn(&[u8]) -> bool) -> Option<JournalPage> {
        self.journal.since(offset, is_watched, self.dot_origin(), || self.env.wall_ms())
    }

    /// Returns the epoch and the counter floor of the dots that this node currently assigns.
    fn dot_origin(&self) -> (Epoch, u64) {
        // Read the epoch first. If the epoch changes before the floor is read, the resulting watermark has the old
        // epoch, and still sorts before every version that is minted in the new epoch.
        let epoch = self.epoch();
        (epoch, self.gate.start_floor())
    }

    /// Returns the lengths of the write queues and of the read queue.
    pub fn queue_lengths(&self) -> [usize; 2] {
        [self.writes.queued(), self.reads.max_capacity() - self.reads.capacity()]
    }

    /// Assigns a dot to a new version and stores it. The version is not stored if its client has seen a version that
    /// this replica lacks. If the write queue is full, returns a future that the caller must run to queue the version.
    #[must_use]
    pub fn mint(&self, mint: Box<Mint>, reply: MintReply) -> Option<BoxFuture<'static, ()>> {
        let (bucket, on_error) = (mint.storage_key.bucket, reply.clone());
        let op = Op::Mint(mint, reply);
        let _span = op.span();
        let (op, writes) = (self.writes.of(bucket).try_enqueue(op).err()?.op, self.writes.clone());
        let mut queueing: BoxFuture<'static, ()> = Box::pin(async move {
            if let Err(error) = writes.of(bucket).enqueue(op).await {
                on_error.send(MintProgress::Finished(Err(error)));
            }
        });
        // The first poll takes a place in the line, so that a later write cannot overtake this one.
        queueing.as_mut().now_or_never().is_none().then_some(queueing)
    }

    /// Returns the assignment of keys to write loops.
    pub fn shards(&self) -> Shards {
        self.writes.shards()
    }

    /// Merges a record.
    pub async fn apply(&self, apply: Apply) -> Result<(), ServeError> {
        self.merge(vec![apply]).await.into_iter().try_for_each(|merged| merged.map(drop))
    }

    /// Merges records in as few operations as possible. Returns one outcome per record, in order.
    pub async fn merge(&self, applies: Vec<Apply>) -> Vec<Result<Merged, ServeError>> {
        self.writes.scatter(applies, |apply| apply.storage_key.bucket, merge_in_shard).await
    }

    /// Checks whether this replica applied the request and a later write then replaced its version. If the request is
    /// flagged as a retry, also queues a retry marker (see `dedup`) to be stored with the next batch.
    pub fn was_replaced(&self, storage_key: &StorageKey, request: RequestId) -> Result<bool, ServeError> {
        let hash = self.locator.hash();
        let mut dedup = self.dedup.lock();
        if request.is_sent_twice() {
            dedup.queue_retry_marker(dedup_store::fingerprint(hash, storage_key, request))?;
        }
        Ok(dedup.is_for_epoch(self.epoch()) && dedup.was_replaced(hash, storage_key, request))
    }

    pub fn dedup(&self) -> &SharedDedupTable {
        &self.dedup
    }

    pub fn hint_budget(&self) -> &HintBudget {
        &self.hint_budget
    }

    /// Returns the hint key to write for each target: an individual hint if the budget allows, or else a bucket hint.
    /// The absent member gets none, because it catches up when it returns.
    pub fn hint_keys(&self, storage_key: &StorageKey, targets: &[NodeId]) -> Vec<StorageKey> {
        let hint_key = |target: &NodeId| {
            // Each individual hint is a key of the index.
            if !self.engine.memory_state().is_tight
                && self.hint_budget.reserve(*target, storage_key, self.env.wall_ms())
            {
                return hint_record::storage_key(*target, storage_key);
            }
            coverage::reached(Branch::BucketHintStored);
            self.meters.hints_collapsed.increment();
            hint_record::storage_key(*target, &hint_record::whole_bucket(storage_key.bucket))
        };
        targets.iter().filter(|target| Some(**target) != self.trees.catalog().absent_member()).map(hint_key).collect()
    }

    /// Stores a hint for each target. The hint indicates that the target lacks this local record.
    pub async fn store_hints(&self, storage_key: StorageKey, targets: &[NodeId]) -> Result<(), ServeError> {
        let hint_keys = self.hint_keys(&storage_key, targets);
        self.write_hints(storage_key, hint_keys).await
    }

    /// Like [`Self::store_hints`], but only logs a failure. Used for writes whose acknowledgement does not depend on
    /// the hints being stored.
    pub async fn store_hints_or_log(&self, storage_key: StorageKey, targets: Vec<NodeId>) {
        if targets.is_empty() {
            return;
        }

        self.meters.hints_created.count(targets.len());
        if let Err(error) = self.store_hints(storage_key, &targets).await {
            coverage::reached(Branch::HintNotStored);
            self.meters.hints_failed.increment();
            tracing::warn!(%error, "failed to store a hint; anti-entropy will repair the owner");
        }
    }

    /// Writes the given hint keys for a local record.
    pub fn write_hints(
        &self,
        storage_key: StorageKey,
        hints: Vec<StorageKey>,
    ) -> BoxFuture<'_, Result<(), ServeError>> {
        Box::pin(
            async move { self.writes.of(storage_key.bucket).submit(|reply| Op::Hint(storage_key, hints, reply)).await },
        )
    }

    /// Removes a delivered hint.
    pub async fn remove_hint(&self, removal: RemoveHint) -> Result<(), ServeError> {
        self.writes.of(removal.storage_key.bucket).submit(|reply| Op::RemoveHint(removal, reply)).await
    }

    /// Removes a record that was handed over to its owners. If the record has changed since then or still has a hint,
    /// keeps it and returns `false`.
    pub async fn clean_up(&self, cleanup: Cleanup) -> Result<bool, ServeError> {
        self.writes.of(cleanup.storage_key.bucket).submit(|reply| Op::Cleanup(cleanup, reply)).await
    }

    /// Removes up to [`PURGED_KEYS_MAX`] dead records of one keyspace, each only if it still has the given digest.
    /// Returns the number removed.
    pub async fn purge(
        &self,
        partition: PartitionId,
        keyspace: String,
        records: Vec<(StorageKey, u64)>,
    ) -> Result<usize, ServeError> {
        let frontier = system::frontier_key(self.node, partition, &keyspace);
        // A partition lies within one bucket, so all records and the frontier belong to one shard.
        let Some((first, _)) = records.first() else { return Ok(0) };
        self.writes.of(first.bucket).submit(|reply| Op::Purge(Purge { frontier, records }, reply)).await
    }

    /// Strips the values from each of the given records that has expired by `now_ms`. Accepts up to
    /// [`STRIPPED_KEYS_MAX`] keys, and returns the number of records stripped.
    pub async fn strip(&self, keys: Vec<StorageKey>, now_ms: u64) -> Result<usize, ServeError> {
        self.submit_keys(keys, |keys, reply| Op::Strip(keys, now_ms, reply)).await
    }

    /// Removes up to [`limits::BACKGROUND_DROP_STEP`] entries of a dropped keyspace. Returns the number removed.
    pub async fn discard(&self, keys: Vec<StorageKey>) -> Result<usize, ServeError> {
        self.submit_keys(keys, Op::Discard).await
    }

    /// Submits one operation per shard, and returns the sum of their results.
    async fn submit_keys(
        &self,
        keys: Vec<StorageKey>,
        op: impl Fn(Vec<StorageKey>, ReplyTo<usize>) -> Op,
    ) -> Result<usize, ServeError> {
        let parts = self.writes.split(keys, |key| key.bucket);
        join_all(parts.map(|(queue, keys)| queue.submit(|reply| op(keys, reply)))).await.into_iter().sum()
    }

    /// Waits until every write that is already queued has been stored or has failed.
    pub async fn barrier(&self) -> Result<(), ServeError> {
        self.barrier_with_ceiling(Ballot::NONE).await
    }

    /// Like [`Self::barrier`], and also ensures that the persisted ballot ceiling is at least `ballot`.
    fn barrier_with_ceiling(&self, ballot: Ballot) -> BoxFuture<'_, Result<(), ServeError>> {
        Box::pin(async move {
            let barriers = self.writes.iter().map(|queue| queue.submit(move |reply| Op::RaiseCeiling(ballot, reply)));
            join_all(barriers).await.into_iter().collect()
        })
    }

    /// Removes versions that the other owners have garbage collected. Returns whether any version was removed.
    pub async fn forget(&self, storage_key: StorageKey, dots: Vec<Dot>) -> Result<bool, ServeError> {
        self.writes.of(storage_key.bucket).submit(|reply| Op::Forget(Forget { storage_key, dots }, reply)).await
    }

    /// Reads records without verifying them.
    pub async fn fetch(&self, storage_keys: Vec<StorageKey>) -> Result<Vec<Option<Bytes>>, ServeError> {
        let stored = self.fetch_stored(storage_keys, None).await?;
        Ok(stored.into_iter().map(|stored| stored.value).collect())
    }

    /// Iterates over the records of a partition.
    pub fn walk(&self, partition: PartitionId, page: (usize, usize)) -> Walk<'_> {
        Walk::new(&self.engine, WalkRange::Partition(&self.locator, partition), page)
    }

    /// Iterates over the records of a bucket whose keys start with `prefix`.
    pub fn walk_bucket(&self, bucket: Bucket, prefix: &[u8], page: (usize, usize)) -> Walk<'_> {
        Walk::new(&self.engine, WalkRange::Bucket(bucket, Bytes::copy_from_slice(prefix)), page)
    }

    /// Iterates over the entries of the system bucket whose keys start with `prefix`.
    pub fn walk_system(&self, prefix: &[u8], limit: usize) -> Walk<'_> {
        Walk::system(&self.engine, prefix, limit)
    }

    /// Reads one page of a partition, for callers that keep their own cursor. See [`walk::page`].
    pub async fn scan(
        &self,
        partition: PartitionId,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: (usize, usize),
    ) -> Result<ScanPage, StoreError> {
        self.scan_filtered(partition, ScanKeys::new(prefix, after), limit, ScanFilter::All).await
    }

    /// Like [`Self::scan`], but the engine may leave out what the filter does not ask for.
    pub async fn scan_filtered(
        &self,
        partition: PartitionId,
        keys: ScanKeys<'_>,
        size: (usize, usize),
        filter: ScanFilter,
    ) -> Result<ScanPage, StoreError> {
        walk::page(&self.engine, &self.locator, partition, keys, size, filter).await
    }

    /// Like [`Self::scan`], but any record may be returned as its header alone.
    pub async fn scan_headers(
        &self,
        partition: PartitionId,
        prefix: &[u8],
        after: Option<&[u8]>,
    ) -> Result<ScanPage, StoreError> {
        let size = (self.engine.header_page_max(), limits::TREE_PAGE_BYTES);
        self.scan_filtered(partition, ScanKeys::new(prefix, after), size, ScanFilter::Headers).await
    }

    /// Like [`Self::scan_headers`], but records that are not live at `wall_ms` may be left out.
    pub async fn scan_live_headers(
        &self,
        partition: PartitionId,
        prefix: &[u8],
        after: Option<&[u8]>,
        wall_ms: u64,
    ) -> Result<ScanPage, StoreError> {
        let size = (self.engine.header_page_max(), limits::TREE_PAGE_BYTES);
        self.scan_filtered(partition, ScanKeys::new(prefix, after), size, ScanFilter::LiveHeaders(wall_ms)).await
    }

    /// Verifies a record's checksum. A corrupt record is counted in the metrics, and results in an `Unavailable` error.
    pub fn verify(&self, key: &[u8], record: &Bytes) -> Result<(), ServeError> {
        record::check(self.locator.hash(), key, record).map_err(|error| self.unreadable(key, &error))
    }

    /// Decodes a record, and handles corruption like [`Self::verify`].
    pub fn decode(&self, key: &[u8], record: &Bytes) -> Result<Siblings, ServeError> {
        record::decode(self.locator.hash(), key, record).map_err(|error| self.unreadable(key, &error))
    }

    /// Reads and decodes one record. A record that has stayed in memory since it was verified is not hashed again.
    pub fn read_state(&self, key: StorageKey) -> BoxFuture<'_, Result<Siblings, ServeError>> {
        Box::pin(async move {
            let stored = self.fetch_stored(vec![key.clone()], None).await?.pop().unwrap_or_default();
            let Some(record) = &stored.value else { return Ok(Siblings::new()) };
            let state = stored::decode_one(self.locator.hash(), &key.key, record, stored.is_checked);
            state.map_err(|error| self.unreadable(&key.key, &error))
        })
    }

    fn unreadable(&self, key: &[u8], error: &RecordError) -> ServeError {
        self.report_unreadable(self.trees.partition_of(key), error);
        ServeError::Unavailable(format!("the local record is unreadable: {error}").into())
    }

    /// Counts and logs an unreadable record, and marks its hash tree for a rebuild.
    pub fn report_unreadable(&self, partition: PartitionId, error: &RecordError) {
        self.meters.records_corrupt.increment();
        self.trees.suspect(partition);
        tracing::warn!(%partition, %error, "found an unreadable record; it will be repaired from the other replicas");
    }
}

/// Like [`Replica::merge`], for the records of one shard.
async fn merge_in_shard(queue: &WriteQueue, mut applies: Vec<Apply>) -> Vec<Result<Merged, ServeError>> {
    if op::fitting_len(&applies) == applies.len() {
        return queue.submit_items(applies, Op::Apply).await;
    }

    let mut parts = Vec::new();
    while !applies.is_empty() {
        let rest = applies.split_off(op::fitting_len(&applies));
        parts.push(queue.submit_items(std::mem::replace(&mut applies, rest), Op::Apply));
    }
    join_all(parts).await.into_iter().flatten().collect()
}
