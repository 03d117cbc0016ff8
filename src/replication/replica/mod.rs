//! The only door into the storage: one loop that writes records, one that reads.
//!
//! The write loop takes what is waiting, reads the records concerned, decides in memory ([`batch`]), and stores the
//! result as one atomic batch. So the read-merge-write of a key is never interleaved with another, storage is asked in
//! batches, and no lock is needed. Coordinated puts, replicated puts, read repair and hints all come through here.

pub(crate) mod acceptor;
mod asked;
pub(crate) mod batch;
mod dropped;
mod errors;
pub(crate) mod floor;
pub(crate) mod garbage;
mod gated;
mod gauge;
pub(crate) mod hint_record;
pub(crate) mod hints;
pub(crate) mod in_flight;
pub(crate) mod journal;
pub(crate) mod last_seen_writes;
pub(crate) mod op;
pub(crate) mod pace;
pub(crate) mod places;
pub(crate) mod read_gate;
mod reads;
pub(crate) mod replaced;
mod sent_twice;
mod storage;
pub(crate) mod stored;
pub(crate) mod system;
mod system_records;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod trees;
pub(crate) mod voting;
pub(crate) mod walk;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub(crate) use errors::storage_error;
use futures_util::future::join_all;
use rand::Rng;
pub(crate) use storage::grade;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tracing::Instrument;

use crate::common::env::{Env, millis};
use crate::common::limits;
use crate::model::record::{self, RecordError};
use crate::model::types::{Bucket, Epoch, NodeId, PartitionId};
use crate::model::version::{Ballot, Clock, Dot, RequestId, Siblings};
use crate::replication::replica::acceptor::Acceptor;
use crate::replication::replica::asked::Asked;
pub(crate) use crate::replication::replica::errors::stopped_midway;
use crate::replication::replica::errors::stopping;
use crate::replication::replica::floor::DotFloor;
use crate::replication::replica::gauge::SizeGauge;
use crate::replication::replica::hints::HintBudget;
use crate::replication::replica::journal::{Journal, Since};
use crate::replication::replica::last_seen_writes::LastSeenWrites;
pub(crate) use crate::replication::replica::op::{
    Apply, Cleanup, Extent, Forget, Merged, Mint, Minted, Minting, PURGED_KEYS_MAX, Proposal, RemoveHint, Room,
    STRIPPED_KEYS_MAX,
};
use crate::replication::replica::op::{Op, Purge, ReplyTo};
use crate::replication::replica::places::Places;
use crate::replication::replica::read_gate::ReadGate;
use crate::replication::replica::reads::{Read, serve_reads};
use crate::replication::replica::replaced::Shared;
use crate::replication::replica::trees::Trees;
use crate::replication::replica::walk::{Over, Walk};
use crate::replication::replica::writes::{Write, Writer};
use crate::replication::stats::Meters;
use crate::storage::{Engine, Held, ScanPage, StorageKey, StoreError};
use crate::wire::changes::{JournalOffset, Watermark};
use crate::wire::rpc::ServeError;

/// A handle on this node's storage. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Replica {
    engine: Engine,
    places: Places,
    node: NodeId,
    env: Env,
    writes: mpsc::Sender<Write>,
    reads: mpsc::Sender<Read>,
    meters: Arc<Meters>,
    trees: Arc<Trees>,
    gate: Arc<ReadGate>,
    journal: Arc<Journal>,
    size: Arc<SizeGauge>,
    replaced: Shared,
    acceptor: Arc<Acceptor>,
    hint_budget: Arc<HintBudget>,
    last_seen_writes: Arc<LastSeenWrites>,
}

impl Replica {
    /// Starts both loops in the scope of `env`; they end, once it is stopped, after what was asked before.
    pub(crate) fn start(
        engine: Engine,
        (places, node): (Places, NodeId),
        drift: Duration,
        meters: Arc<Meters>,
        trees: Arc<Trees>,
        hints_max: u64,
        env: &Env,
    ) -> Self {
        let gate = Arc::new(ReadGate::new(engine.epoch()));
        let journal = Arc::new(Journal::new(env.rng("journal").next_u64()));
        let clock = Clock::new(millis(drift));
        let replaced = Shared::new(engine.epoch());
        let acceptor = Arc::new(Acceptor::new(env.wall_ms()));
        let hint_budget = Arc::new(HintBudget::new(hints_max));
        let (writes, inbox) = mpsc::channel(limits::REPLICA_QUEUE_MAX);
        let (reads, reading) = mpsc::channel(limits::REPLICA_QUEUE_MAX);

        let writer = Writer {
            engine: engine.clone(),
            hash: *places.hash(),
            node,
            clock,
            env: env.clone(),
            meters: meters.clone(),
            trees: trees.clone(),
            gate: gate.clone(),
            journal: journal.clone(),
            hint_budget: hint_budget.clone(),
            asked: Asked::default(),
            floor: DotFloor::default(),
            replaced: replaced.clone(),
            acceptor: acceptor.clone(),
            floor_known: false,
            names_read: None,
            unsynced: false,
        };

        env.spawn("replica-writes", writer.run(inbox));
        env.spawn("replica-reads", serve_reads(engine.clone(), reading, meters.clone(), env.clone()));

        Self {
            engine,
            places,
            node,
            env: env.clone(),
            writes,
            reads,
            meters,
            trees,
            gate,
            journal,
            size: Arc::default(),
            replaced,
            acceptor,
            hint_budget,
            last_seen_writes: Arc::default(),
        }
    }

    /// What was seen last in the storages of other nodes.
    pub(crate) fn last_seen_writes(&self) -> &LastSeenWrites {
        &self.last_seen_writes
    }

    /// What has changed here of late.
    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Where the next change comes here, and what this node has coordinated before. Changes are remembered from now on.
    pub(crate) fn changes_now(&self) -> (JournalOffset, Watermark) {
        let (epoch, floor) = self.identity();
        self.journal.now(epoch, floor, || self.env.wall_ms())
    }

    /// What is remembered of changes from a place on, as [`Journal::since`] does.
    pub(crate) fn changes_since(&self, place: JournalOffset, prefix: &[u8]) -> Option<Since> {
        self.journal.since(place, prefix, self.identity(), || self.env.wall_ms())
    }

    /// Under which epoch new versions are named here now, and above which count.
    fn identity(&self) -> (Epoch, u64) {
        // In this order: what is named in a later epoch is later than what is told of this one.
        let epoch = self.epoch();
        (epoch, self.gate.start_floor())
    }

    /// Writes and reads that wait.
    pub(crate) fn waiting(&self) -> [usize; 2] {
        let length = |capacity: usize| limits::REPLICA_QUEUE_MAX - capacity.min(limits::REPLICA_QUEUE_MAX);
        [length(self.writes.capacity()), length(self.reads.capacity())]
    }

    /// Names and stores new versions that have [`Room`] in one operation, unless this replica is behind their writers;
    /// one outcome each, in order.
    pub(crate) async fn mint(&self, mints: Vec<Mint>) -> Result<Vec<Result<Minting, ServeError>>, ServeError> {
        self.submit(|reply| Op::Mint(mints, reply)).await
    }

    /// Merges a record.
    pub(crate) async fn apply(&self, apply: Apply) -> Result<(), ServeError> {
        self.merge(vec![apply]).await.into_iter().try_for_each(|merged| merged.map(drop))
    }

    /// Merges records that came together, as one operation as far as they fit into one; one outcome each, in order.
    pub(crate) async fn merge(&self, mut applies: Vec<Apply>) -> Vec<Result<Merged, ServeError>> {
        let merge = |part: Vec<Apply>| async {
            let count = part.len();
            let merged = self.submit(|reply| Op::Apply(part, reply)).await;
            merged.unwrap_or_else(|error| vec![Err(error); count])
        };
        if !applies.is_empty() && op::fitting(&applies) == applies.len() {
            return merge(applies).await;
        }

        let mut parts = Vec::new();
        while !applies.is_empty() {
            let rest = applies.split_off(op::fitting(&applies));
            parts.push(merge(std::mem::replace(&mut applies, rest)));
        }
        join_all(parts).await.into_iter().flatten().collect()
    }

    /// Whether a write of this key was replaced here. If its name says that it was sent twice, the next batch stores
    /// that.
    pub(crate) fn was_replaced(&self, storage_key: &StorageKey, request: RequestId) -> Result<bool, ServeError> {
        let hash = self.places.hash();
        let mut replaced = self.replaced.lock();
        if request.is_sent_twice() {
            replaced.give_notice(sent_twice::name(hash, storage_key, request))?;
        }
        Ok(replaced.is_of(self.epoch()) && replaced.vouches(hash, storage_key, request))
    }

    /// What is remembered of requests.
    pub(crate) fn replaced(&self) -> &Shared {
        &self.replaced
    }

    /// How many hints are kept for whom.
    pub(crate) fn hint_budget(&self) -> &HintBudget {
        &self.hint_budget
    }

    /// Where to keep in mind that these targets lack a record: hints of its own, as far as there is room, and bucket
    /// hints.
    pub(crate) fn hint_places(&self, storage_key: &StorageKey, targets: &[NodeId]) -> Vec<StorageKey> {
        let place = |target: &NodeId| {
            if self.hint_budget.reserve(*target, storage_key, self.env.wall_ms()) {
                return hint_record::storage_key(*target, storage_key);
            }
            self.meters.hints_collapsed.increment();
            hint_record::storage_key(*target, &hint_record::all_of(storage_key.bucket))
        };
        targets.iter().map(place).collect()
    }

    /// Stores that these targets lack a record that is on this node.
    pub(crate) async fn hint_for(&self, storage_key: StorageKey, targets: &[NodeId]) -> Result<(), ServeError> {
        let places = self.hint_places(&storage_key, targets);
        self.hint(storage_key, places).await
    }

    /// The same for a write that is acknowledged whatever comes of it.
    pub(crate) async fn keep_hints(&self, storage_key: StorageKey, targets: Vec<NodeId>) {
        if targets.is_empty() {
            return;
        }

        self.meters.hints_kept.count(targets.len());
        if let Err(error) = self.hint_for(storage_key, &targets).await {
            self.meters.hints_refused.increment();
            tracing::warn!(%error, "a hint could not be kept; anti-entropy has to find what the owner missed");
        }
    }

    /// Makes hints or bucket hints, at these places, for a record that is here.
    pub(crate) async fn hint(&self, storage_key: StorageKey, hints: Vec<StorageKey>) -> Result<(), ServeError> {
        self.submit(|reply| Op::Hint(storage_key, hints, reply)).await
    }

    /// Forgets a hint that was delivered.
    pub(crate) async fn remove_hint(&self, done: RemoveHint) -> Result<(), ServeError> {
        self.submit(|reply| Op::RemoveHint(done, reply)).await
    }

    /// Removes a record that was handed over to its owners. Returns `false` if it has changed or has a hint.
    pub(crate) async fn clean_up(&self, cleanup: Cleanup) -> Result<bool, ServeError> {
        self.submit(|reply| Op::Cleanup(cleanup, reply)).await
    }

    /// Removes up to [`PURGED_KEYS_MAX`] dead records of one namespace, each only if it still has the given digest.
    /// Returns the number removed.
    pub(crate) async fn purge(
        &self,
        partition: PartitionId,
        namespace: String,
        records: Vec<(StorageKey, u64)>,
    ) -> Result<usize, ServeError> {
        let frontier = system::frontier_key(self.node, partition, &namespace);
        self.submit(|reply| Op::Purge(Purge { frontier, records }, reply)).await
    }

    /// Strips the values from those of up to [`STRIPPED_KEYS_MAX`] records that have expired by `now_ms`. Returns the
    /// number stripped.
    pub(crate) async fn strip(&self, keys: Vec<StorageKey>, now_ms: u64) -> Result<usize, ServeError> {
        self.submit(|reply| Op::Strip(keys, now_ms, reply)).await
    }

    /// Waits until every write that is already queued has been stored or has failed.
    pub(crate) async fn barrier(&self) -> Result<(), ServeError> {
        self.submit(|reply| Op::CoverBallot(Ballot::NONE, reply)).await
    }

    /// Removes versions that the other owners have dropped. Returns whether any were here.
    pub(crate) async fn forget(&self, storage_key: StorageKey, dots: Vec<Dot>) -> Result<bool, ServeError> {
        self.submit(|reply| Op::Forget(Forget { storage_key, dots }, reply)).await
    }

    /// The records of these places as stored, unchecked.
    pub(crate) async fn fetch(&self, storage_keys: Vec<StorageKey>) -> Result<Vec<Option<Bytes>>, ServeError> {
        let held = self.fetch_held(storage_keys, None).await?;
        Ok(held.into_iter().map(|held| held.value).collect())
    }

    /// The same, with whether they need to be checked, for somebody who waits only so long: what has not begun by then
    /// is not done.
    pub(crate) async fn fetch_held(
        &self,
        storage_keys: Vec<StorageKey>,
        until: Option<Instant>,
    ) -> Result<Vec<Held>, ServeError> {
        let span = tracing::debug_span!("storage_read", keys = storage_keys.len());
        // Whoever asks for nothing wants to know whether the storage is there.
        if !storage_keys.is_empty()
            && let Some(records) = self.engine.recall(&storage_keys)
        {
            return Ok(records);
        }

        let (reply, answer) = oneshot::channel();
        let read = Read { storage_keys, since: Instant::now(), until, reply };
        let answered = async {
            self.reads.send(read).await.map_err(|_| stopping())?;
            answer.await.map_err(|_| stopping())?
        };
        // Boxed, since reads from memory need no room for it.
        Box::pin(answered.instrument(span)).await
    }

    /// Goes through the records of a partition.
    pub(crate) fn walk(&self, partition: PartitionId, page: (usize, usize)) -> Walk<'_> {
        Walk::new(&self.engine, Over::Partition(&self.places, partition), page)
    }

    /// Goes through the records of a bucket whose keys begin like this.
    pub(crate) fn walk_bucket(&self, bucket: Bucket, prefix: &[u8], page: (usize, usize)) -> Walk<'_> {
        Walk::new(&self.engine, Over::Bucket(bucket, Bytes::copy_from_slice(prefix)), page)
    }

    /// Goes through the hints whose places begin like this.
    pub(crate) fn walk_hints(&self, prefix: &[u8], most: usize) -> Walk<'_> {
        Walk::system(&self.engine, prefix, most)
    }

    /// One page of a partition, for those who keep their place themselves: see [`walk::page`].
    pub(crate) async fn scan(
        &self,
        partition: PartitionId,
        prefix: &[u8],
        after: Option<&[u8]>,
        most: (usize, usize),
    ) -> Result<ScanPage, StoreError> {
        walk::page(&self.engine, &self.places, partition, prefix, after, most, None).await
    }

    /// Like [`Self::scan`], but a record that has expired by `wall_ms` may be returned as its header alone.
    pub(crate) async fn scan_live_values(
        &self,
        partition: PartitionId,
        prefix: &[u8],
        after: Option<&[u8]>,
        size: (usize, usize),
        wall_ms: u64,
    ) -> Result<ScanPage, StoreError> {
        walk::page(&self.engine, &self.places, partition, prefix, after, size, Some(wall_ms)).await
    }

    /// Checks a record that was read. An unreadable one is counted and reported as if the replica could not answer.
    pub(crate) fn verify(&self, key: &[u8], record: &Bytes) -> Result<(), ServeError> {
        record::check(self.places.hash(), key, record).map_err(|error| self.unreadable(key, &error))
    }

    /// Decodes a record that was read, with the same care.
    pub(crate) fn decode(&self, key: &[u8], record: &Bytes) -> Result<Siblings, ServeError> {
        record::decode(self.places.hash(), key, record).map_err(|error| self.unreadable(key, &error))
    }

    fn unreadable(&self, key: &[u8], error: &RecordError) -> ServeError {
        self.note_unreadable(self.trees.partition_of(key), error);
        ServeError::Unavailable(format!("the record stored here cannot be read: {error}"))
    }

    /// Counts and logs a record that cannot be read.
    pub(crate) fn note_unreadable(&self, partition: PartitionId, error: &RecordError) {
        self.meters.records_damaged.increment();
        self.trees.suspect(partition);
        tracing::warn!(%partition, %error, "a record cannot be read; the other replicas repair it");
    }

    async fn submit<T>(&self, op: impl FnOnce(ReplyTo<T>) -> Op) -> Result<T, ServeError> {
        let (reply, answer) = oneshot::channel();
        let write = Write { op: op(reply), since: Instant::now() };
        let span = tracing::debug_span!("storage_write", op = write.op.label());

        let answered = async {
            // Boxed, since there is mostly room: the write itself is in the future that waits for some.
            match self.writes.try_send(write) {
                Ok(()) => {}
                Err(TrySendError::Full(write)) => Box::pin(self.writes.send(write)).await.map_err(|_| stopping())?,
                Err(TrySendError::Closed(_)) => return Err(stopping()),
            }
            answer.await.map_err(|_| stopped_midway())?
        };
        answered.instrument(span).await
    }
}
