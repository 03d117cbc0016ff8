//! A write loop: takes the queued operations of one shard, reads the affected records, plans the changes in memory
//! ([`batch`]) and commits them as one atomic batch.
//!
//! A loop never pauses to collect a larger batch. The messages of busy coordinators are large already, so a pause would
//! only leave cores idle.
//!
//! A node has one shard for every four threads, and at most eight. The loops share one log through group commit,
//! because a log per loop would multiply the syncs. That log writer is the expected limit on the cores that writes can
//! use. Syncs run outside the network threads, so that a stalled disk blocks neither reads nor gossip. Every batch is
//! synced by default, because syncing at an interval saves little CPU time and can lose acknowledged writes.

use std::mem::take;
use std::sync::Arc;

use dynamomini_common::coverage::Branch;
use dynamomini_common::env::Env;
use dynamomini_common::{coverage, limits};
use dynamomini_model::record;
use dynamomini_model::types::{Epoch, NodeId};
use dynamomini_model::version::Clock;
use dynamomini_storage::{Health, StorageKey, StoreError};
use dynamomini_wire::error::ServeError;
use parking_lot::Mutex;
use tokio::sync::{RwLockReadGuard, mpsc};
use tokio::time::Instant;
use tracing::Instrument;

use crate::acceptor::BatchResult;
use crate::batch::{BatchPlan, OpOutcome, PlanContext, PlannedChange, PlannedMint};
use crate::commit::{BATCH_BYTES, Commit, Committer};
use crate::errors::{storage_error, write_error};
use crate::floor::DotFloor;
use crate::hints::HintBudget;
use crate::journal::Journal;
use crate::op::{BatchVec, Mint, MintProgress, MintReply, MintResult, Minted, Op};
use crate::quota::QuotaCheck;
use crate::read_gate::ReadScope;
use crate::reserve::Reserve;
use crate::send_times::SendTimes;
use crate::stats::{Stage, StorageCall};
use crate::stored::{HeaderOnlyRecords, StoredRecord};
use crate::usage::UsageTable;
use crate::write_queues::QueuedWrite;
use crate::{batch, commit, divide, hint_record, op, read_steps, stored};

/// A batch is closed once it touches this many keys, which leaves space for the keys of the batch's last operation.
const KEYS_MAX: usize = commit::MUTATIONS_MAX - op::KEYS_MAX;
/// The number of times the loop yields to other tasks before it closes a batch that is not full. Each yield costs a
/// system call, so the loop does not yield if the previous batch had only one write.
const GATHER_YIELDS: usize = 3;
/// The maximum number of attempts for a batch whose storage epoch keeps changing.
pub(super) const EPOCH_ATTEMPTS: usize = 3;

/// The state of one write loop.
pub(super) struct Writer {
    /// The index of the shard whose records this loop changes.
    pub(super) shard: usize,
    pub(super) env: Env,
    pub(super) journal: Arc<Journal>,
    pub(super) hint_budget: Arc<HintBudget>,
    pub(super) usage: Arc<UsageTable>,
    pub(super) reserve: Arc<Reserve>,
    /// The node's hybrid clock. Each batch is planned with a copy, so that the loops do not wait for each other.
    pub(super) clock: Arc<Mutex<Clock>>,
    // Each loop has its own send times and counter floor, because both relate only the writes to one key.
    pub(super) send_times: SendTimes,
    pub(super) floor: DotFloor,
    /// Whether `floor` includes the stored floor.
    pub(super) is_floor_loaded: bool,
}

/// The reason why an attempt to write a batch failed.
enum AttemptError {
    /// Nothing was written because the storage epoch or the deduplication table changed, so the batch can be
    /// planned again.
    EpochChanged,
    /// Nothing was written because the disk failed to read one of the batch's records.
    ReadFailed(ServeError),
    /// Nothing was written because the node has no memory for the batch's stored records. The batch can be divided.
    TooLarge,
    Failed(ServeError),
}

impl From<StoreError> for AttemptError {
    /// Converts the error of a storage call that wrote no part of the batch.
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::EpochChanged => Self::EpochChanged,
            StoreError::ReadFailed(_) => Self::ReadFailed(storage_error(&error)),
            _ => Self::Failed(storage_error(&error)),
        }
    }
}

/// The records on which a batch is planned.
struct CurrentRecords {
    epoch: Epoch,
    stored: BatchVec<StoredRecord>,
    /// Whether the records came from the Redis engine's cache.
    is_cached: bool,
}

impl Writer {
    pub(super) async fn run(mut self, committer: Arc<Committer>, mut inbox: mpsc::Receiver<QueuedWrite>) {
        let env = self.env.clone();
        // Peers may query the deduplication table before the first write.
        if let Err(error) = committer.load_dedup_table(committer.engine.epoch()).await {
            tracing::debug!(%error, "failed to load the deduplication table; will retry on the first write batch");
        }

        // Load the ballot ceiling before the first write, because linearizable reads need it too.
        if let Err(error) = self.load_floor_and_ceiling(&committer).await {
            tracing::debug!(%error, "failed to read the stored upper bound of consensus ballots; will retry on the \
                first write batch");
        }

        let mut previous_count = 0;
        let mut gathered = Vec::new();
        let mut ops = Vec::new();
        while let Some(first) = next(&env, &mut inbox).await {
            let yields = if previous_count > 1 { GATHER_YIELDS } else { 0 };
            gather(first, &mut inbox, yields, &mut gathered).await;
            previous_count = gathered.iter().map(|write| write.op.count()).sum();
            let now = Instant::now();
            for write in &gathered {
                committer.meters.record_stage(Stage::WriteQueue, now.saturating_duration_since(write.queued_at));
            }

            ops.extend(gathered.drain(..).map(|write| write.op));
            let span = tracing::debug_span!("write_batch", operations = ops.len());
            // The later parts of a divided batch. The last one is next, which keeps the operations in order.
            let mut postponed = Vec::new();
            loop {
                // A full store accepts only batches that consist of removals. Write each operation separately, so that
                // the removals do not fail together with other writes.
                let is_full = matches!(committer.engine.health(), Health::ReadOnly { .. });
                let is_too_large = !is_full && self.write(&committer, &mut ops, false).instrument(span.clone()).await;
                if is_too_large {
                    coverage::reached(Branch::WriteBatchDivided);
                    postponed.push(divide::split_off_half(&env, &mut ops));
                    continue;
                }
                for op in ops.drain(..) {
                    let mut separate = vec![op];
                    self.write(&committer, &mut separate, true).instrument(span.clone()).await;
                    debug_assert!(separate.is_empty(), "a separate operation is always answered");
                }
                let Some(part) = postponed.pop() else { break };
                ops.extend(part);
            }
        }
    }

    async fn load_floor_and_ceiling(&mut self, committer: &Committer) -> Result<(), StoreError> {
        if !self.is_floor_loaded {
            self.floor.load(committer.load_floor_and_ceiling().await?);
            self.is_floor_loaded = true;
        }
        Ok(())
    }

    /// Plans and stores one batch, then replies to every operation. If the store turns out to be full, or if an unreadable
    /// record fails a batch of several operations, they stay in `ops`, so that the caller can write them separately.
    ///
    /// Returns `true` if they stay in `ops` because the batch must be divided.
    async fn write(&mut self, committer: &Committer, ops: &mut Vec<Op>, is_separate: bool) -> bool {
        // A put whose coordinator has given up would create a version that is never replicated.
        ops.retain(|op| !op.is_abandoned());
        committer.meters.store_batches.increment();
        committer.meters.store_operations.count(ops.iter().map(Op::count).sum());

        let mut result = Err(AttemptError::EpochChanged);
        for _ in 0..EPOCH_ATTEMPTS {
            result = self.write_once(committer, ops, is_separate).await;
            if !matches!(result, Err(AttemptError::EpochChanged)) {
                break;
            }
            committer.meters.epoch_retries.increment();
        }

        let batch_result = match &result {
            Ok(_) => BatchResult::Stored,
            Err(AttemptError::Failed(ServeError::Uncertain(_))) => BatchResult::Unknown,
            Err(_) => BatchResult::NotStored,
        };
        committer.acceptor.end_batch(self.shard, batch_result);
        let is_full = matches!(&result, Err(AttemptError::Failed(error)) if error.is_full());
        if is_full && !is_separate || matches!(result, Err(AttemptError::ReadFailed(_))) && ops.len() > 1 {
            return false;
        }

        // Count the hints even after a failure, because they may have been stored.
        if !matches!(result, Err(AttemptError::TooLarge)) {
            let hints = ops.iter().flat_map(Op::records_with_hints).flat_map(|(_, hints)| hints);
            let targets: Vec<NodeId> = hints.filter_map(|hint| hint_record::target(&hint.key)).collect();
            self.hint_budget.stored(&targets);
        }

        let error = match result {
            Ok(plan) => {
                send_outcomes(ops, plan);
                return false;
            }
            Err(AttemptError::TooLarge) => return true,
            Err(AttemptError::EpochChanged) => storage_error(&StoreError::EpochChanged),
            Err(AttemptError::ReadFailed(error) | AttemptError::Failed(error)) => error,
        };
        for op in ops.drain(..) {
            send_error(op, &error);
        }
        false
    }

    /// Plans and stores a batch in one storage epoch.
    async fn write_once(
        &mut self,
        committer: &Committer,
        ops: &[Op],
        is_separate: bool,
    ) -> Result<BatchPlan, AttemptError> {
        self.load_floor_and_ceiling(committer).await?;
        let Committer { engine, headroom, .. } = committer;
        let may_divide = !is_separate && divide::is_divisible(ops);
        if may_divide
            && !HeaderOnlyRecords::is_allowed(ops)
            && !read_steps::fit_one_batch(engine, headroom, &stored::storage_keys(ops)).await?
        {
            return Err(AttemptError::TooLarge);
        }

        let mut full_records = Vec::new();
        loop {
            let plan = self.try_write(committer, ops, is_separate, &full_records).await?;
            if plan.needs_full_records.is_empty() {
                return Ok(plan);
            }
            full_records.extend(plan.needs_full_records);
            if may_divide && !read_steps::fit_one_batch(engine, headroom, &full_records).await? {
                return Err(AttemptError::TooLarge);
            }
        }
    }

    /// Makes one attempt to plan and store a batch. The records in `full_records` are read completely; for other
    /// records, the read may return just the header. If the plan turns out to need more full records, it is returned
    /// without being stored.
    async fn try_write(
        &mut self,
        committer: &Committer,
        ops: &[Op],
        is_separate: bool,
        full_records: &[StorageKey],
    ) -> Result<BatchPlan, AttemptError> {
        let Committer { engine, hash, node, meters, trees, gate, dedup, acceptor, .. } = committer;
        // Discard the votes of an earlier attempt, which was not stored.
        acceptor.end_batch(self.shard, BatchResult::NotStored);

        let storage_keys = stored::storage_keys(ops);
        let by_headers = HeaderOnlyRecords::is_allowed(ops);
        let (_epoch_lock, CurrentRecords { epoch, stored, is_cached }) =
            read_for_batch(committer, ops, &storage_keys, |key| by_headers && !full_records.contains(key)).await?;
        committer.load_dedup_table(epoch).await?;

        let start_floor = gate.start_floor();
        let batch = self.journal.begin(epoch, start_floor, || self.env.wall_ms());
        // The watermark is the timestamp up to which watchers believe that they have seen every write. Advance the
        // clock past the watermark, so that watchers cannot miss the new writes.
        let mut clock = self.clock.lock().clone();
        clock.advance_to(batch.max_watermark);

        let catalog = trees.catalog();
        self.floor.observe_catalog(catalog.version);
        let check_may_vote = |key: &StorageKey| {
            if !gate.serves(trees, ReadScope::Key(&key.key), epoch) {
                return Err(gate.read_rejection());
            }
            gate.check_may_vote(trees, key)
        };
        let memory = engine.memory_state();
        let is_tracked = self.usage.tracks_any(storage_keys.iter().map(|key| &key.key[..]));
        let wall_ms = batch.wall_ms;
        let quota_check =
            |key: &StorageKey| is_tracked.then(|| QuotaCheck::new(&self.usage, || memory, || wall_ms, &key.key))?;
        let mut context = PlanContext {
            hash,
            node: *node,
            epoch,
            is_caught_up: gate.serves_reads(epoch),
            check_may_vote: &check_may_vote,
            memory,
            quota_check: &quota_check,
            clock: &mut clock,
            wall_ms,
            start_floor,
            send_times: &mut self.send_times,
            floor: &mut self.floor,
            dedup,
            acceptor,
            catalog: &catalog,
        };
        let mut plan = batch::plan(ops, storage_keys, stored, &mut context);
        self.clock.lock().merge(&clock);
        if !plan.needs_full_records.is_empty() {
            return Ok(plan);
        }

        if plan.mutations.is_empty() && is_cached {
            // A write would verify that the store still has the cached records, but there may be no write.
            engine.revalidate(epoch).await?;
        }

        let changes = || plan.changed.iter().map(PlannedChange::record_change);
        let uses_reserve = match ops {
            [op] if is_separate => self.reserve.admits(op, &changes().collect::<Vec<_>>()),
            _ => false,
        };
        let commit = Commit {
            epoch,
            synced: !ops.iter().all(Op::may_be_unsynced),
            uses_reserve,
            new_versions: if engine.syncs_every_batch() { new_versions(ops, &plan) } else { Vec::new() },
            mutations: take(&mut plan.mutations),
            headers: take(&mut plan.headers),
            system: take(&mut plan.system),
        };
        trees.summaries().begin(self.shard, changes());
        let tree_update = (!commit.mutations.is_empty()).then(|| trees.begin(epoch, &plan.changed));
        let written = committer.commit(commit).await;
        trees.summaries().end(self.shard, epoch, &written, wall_ms);
        if is_tracked {
            self.usage
                .report_changes(plan.changed.iter().filter_map(|change| record::keyspace_of(&change.storage_key.key)));
        }
        if let Some(tree_update) = tree_update {
            tree_update.end(&written);
            batch.end(&written, plan.written());
        }
        written.map_err(|error| match error {
            StoreError::EpochChanged => AttemptError::EpochChanged,
            error => AttemptError::Failed(write_error(&error)),
        })?;

        if let Some((storage_key, siblings)) = plan.many_siblings.take() {
            meters.sibling_peak.record(record::namespace_of(&storage_key.key).unwrap_or_default(), siblings);
        }
        Ok(plan)
    }
}

/// Reads the records of a batch, and starts a new epoch if the batch is about to overwrite a corrupt record. Also
/// returns the shared lock that keeps the other write loops from changing the epoch.
async fn read_for_batch<'a>(
    committer: &'a Committer,
    ops: &[Op],
    storage_keys: &[StorageKey],
    is_header_enough: impl Fn(&StorageKey) -> bool,
) -> Result<(RwLockReadGuard<'a, ()>, CurrentRecords), StoreError> {
    let shared = committer.epoch_lock.read().await;
    let current = read_current(committer, storage_keys, is_header_enough).await?;
    if stored::count_corrupt(ops, storage_keys, &current.stored) == 0 {
        return Ok((shared, current));
    }

    drop(shared);
    let exclusive = committer.epoch_lock.write().await;
    // Read again, because another loop may have renewed the epoch in the meantime. Read the full records, so that the
    // batch is not planned a second time, which would start yet another epoch.
    let mut current = read_current(committer, storage_keys, |_| false).await?;
    let corrupt = stored::count_corrupt(ops, storage_keys, &current.stored);
    if corrupt > 0 {
        committer.meters.records_corrupt.count(corrupt);
        tracing::warn!(corrupt, "overwriting corrupt records");
        current.epoch = committer.renew_epoch(current.epoch, "overwriting a corrupt record").await?;
    }
    Ok((exclusive.downgrade(), current))
}

/// Reads and decodes the current records, and records the latency.
async fn read_current(
    Committer { engine, hash, meters, headroom, .. }: &Committer,
    storage_keys: &[StorageKey],
    is_header_enough: impl Fn(&StorageKey) -> bool,
) -> Result<CurrentRecords, StoreError> {
    let (epoch, began) = (engine.epoch(), Instant::now());
    let read = if read_steps::must_measure(engine, headroom, storage_keys.len()) {
        Box::pin(read_steps::read_in_steps(engine, hash, storage_keys, is_header_enough)).await
    } else {
        engine.get_for_update(storage_keys, is_header_enough).await
    };
    meters.record_storage_call(StorageCall::Read, began.elapsed(), &read);
    let (values, is_cached) = read?;
    Ok(CurrentRecords { epoch, stored: stored::decode(hash, storage_keys, values), is_cached })
}

/// Fills `writes` with a batch that starts with `first`, yielding `yields` times so that runnable tasks can add theirs.
/// Operations arrive in bursts, and writing the first one alone would make the rest wait for a whole disk sync.
pub(super) async fn gather(
    first: QueuedWrite,
    inbox: &mut mpsc::Receiver<QueuedWrite>,
    yields: usize,
    writes: &mut Vec<QueuedWrite>,
) {
    let mut bytes = first.op.size_bytes();
    let mut storage_keys = first.op.storage_key_count();
    let mut count = first.op.count();
    writes.push(first);

    for pass in 0..=yields {
        if pass > 0 {
            tokio::task::yield_now().await;
        }
        loop {
            if count >= limits::STORE_BATCH_MAX || bytes >= BATCH_BYTES || storage_keys >= KEYS_MAX {
                return;
            }

            let Ok(write) = inbox.try_recv() else { break };
            bytes += write.op.size_bytes();
            storage_keys += write.op.storage_key_count();
            count += write.op.count();
            writes.push(write);
        }
    }
}

/// Receives the next item. Once `env` is stopped, closes the queue, returns the items that are still queued, and then
/// returns `None`.
pub(super) async fn next<T>(env: &Env, inbox: &mut mpsc::Receiver<T>) -> Option<T> {
    if !inbox.is_closed() {
        tokio::select! {
            biased;
            () = env.stopped() => inbox.close(),
            item = inbox.recv() => return item,
        }
    }
    inbox.recv().await
}

/// Returns the versions that a plan mints, each with the reply for its coordinator.
fn new_versions(ops: &[Op], plan: &BatchPlan) -> Vec<(MintReply, Minted)> {
    let new_version = |(op, outcome): (&Op, &OpOutcome)| match (op, outcome) {
        (Op::Mint(mint, reply), OpOutcome::Minted(Ok(PlannedMint::Done { dot, may_replace }))) => {
            Some((reply.clone(), plan.minted(&mint.storage_key, *dot, *may_replace)?))
        }
        _ => None,
    };
    ops.iter().zip(&plan.outcomes).filter_map(new_version).collect()
}

/// Sends each operation its outcome.
fn send_outcomes(ops: &mut Vec<Op>, mut plan: BatchPlan) {
    let outcomes = take(&mut plan.outcomes);
    for (op, outcome) in ops.drain(..).zip(outcomes) {
        match (op, outcome) {
            (Op::Mint(mint, reply), OpOutcome::Minted(planned)) => {
                reply.send(MintProgress::Finished(planned.and_then(|planned| mint_result(&plan, mint, planned))))
            }
            (Op::Apply(_, reply), OpOutcome::Merged(merged)) => drop(reply.send(Ok(merged))),
            (Op::Prepare(_, _, reply), OpOutcome::Prepared(vote)) => drop(reply.send(Ok(vote))),
            (Op::Accept(_, reply), OpOutcome::Voted(votes)) => drop(reply.send(Ok(votes))),
            (Op::Hint(_, _, reply) | Op::RemoveHint(_, reply) | Op::RaiseCeiling(_, reply), OpOutcome::Done) => {
                drop(reply.send(Ok(())))
            }
            (Op::Cleanup(_, reply) | Op::Forget(_, reply), OpOutcome::Removed(done)) => drop(reply.send(Ok(done))),
            (Op::Purge(_, reply) | Op::Strip(_, _, reply) | Op::Discard(_, reply), OpOutcome::Count(count)) => {
                drop(reply.send(Ok(count)))
            }
            (op, _) => {
                send_error(op, &ServeError::Internal("the write batch returned no result for an operation".to_owned()))
            }
        }
    }
}

fn mint_result(plan: &BatchPlan, mint: Box<Mint>, planned: PlannedMint) -> Result<MintResult, ServeError> {
    let PlannedMint::Done { dot, may_replace } = planned else { return Ok(MintResult::Behind(mint)) };
    let minted = plan.minted(&mint.storage_key, dot, may_replace).map(MintResult::Done);
    minted.ok_or_else(|| ServeError::Internal("a newly written version has no record".to_owned()))
}

fn send_error(op: Op, error: &ServeError) {
    match op {
        Op::Mint(_, reply) => reply.send(MintProgress::Finished(Err(error.clone()))),
        Op::Purge(_, reply) | Op::Strip(_, _, reply) | Op::Discard(_, reply) => drop(reply.send(Err(error.clone()))),
        Op::Cleanup(_, reply) | Op::Forget(_, reply) => drop(reply.send(Err(error.clone()))),
        Op::Apply(_, reply) => drop(reply.send(Err(error.clone()))),
        Op::Prepare(_, _, reply) => drop(reply.send(Err(error.clone()))),
        Op::Accept(_, reply) => drop(reply.send(Err(error.clone()))),
        Op::Hint(_, _, reply) | Op::RemoveHint(_, reply) | Op::RaiseCeiling(_, reply) => {
            drop(reply.send(Err(error.clone())))
        }
    }
}
