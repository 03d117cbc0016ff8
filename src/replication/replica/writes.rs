//! The write loop: takes the queued operations, reads the affected records, plans the changes in memory ([`batch`]) and
//! stores them as one atomic batch.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tracing::Instrument;

use crate::common::env::Env;
use crate::common::limits;
use crate::model::hash::ClusterHash;
use crate::model::record;
use crate::model::types::{Epoch, NodeId};
use crate::model::version::{Ballot, Clock};
use crate::replication::replica::acceptor::{Acceptor, BatchResult, CEILING_MARGIN};
use crate::replication::replica::batch::{self, BatchPlan, OpOutcome, PlanContext, PlannedMint};
use crate::replication::replica::dedup::SharedDedupTable;
use crate::replication::replica::dedup_store::{self, DedupStore};
use crate::replication::replica::errors::{storage_error, write_error};
use crate::replication::replica::floor::DotFloor;
use crate::replication::replica::hints::HintBudget;
use crate::replication::replica::journal::Journal;
use crate::replication::replica::op::{self, Mint, MintResult, Minted, Op};
use crate::replication::replica::read_gate::ReadGate;
use crate::replication::replica::send_times::SendTimes;
use crate::replication::replica::stored::{HeaderOnlyRecords, StoredRecord};
use crate::replication::replica::trees::Trees;
use crate::replication::replica::{hint_record, stored, system};
use crate::replication::stats::{Meters, Stage, StorageCall};
use crate::storage::{BeforeSync, Engine, Health, StorageKey, StoreError};
use crate::wire::rpc::ServeError;

/// A batch is closed once its operations reach this size.
const BATCH_BYTES: usize = 4 * 1024 * 1024;
/// A batch is closed once it touches this many keys. The value is below the store's limit on keys per call, to leave
/// space for the keys of the batch's last operation and for the deduplication entries.
const KEYS_MAX: usize = limits::STORE_CALL_MAX - op::KEYS_MAX - dedup_store::MUTATIONS_MAX;
/// The number of times the loop yields to other tasks before it closes a batch that is not full. Each yield costs a
/// system call, so the loop does not yield if the previous batch had only one write.
const GATHER_YIELDS: usize = 3;
/// The maximum number of attempts for a batch whose storage epoch keeps changing.
pub(super) const EPOCH_ATTEMPTS: usize = 3;

/// A queued write.
pub(super) struct QueuedWrite {
    pub(super) op: Op,
    pub(super) queued_at: Instant,
}

/// The write loop's state.
pub(super) struct Writer {
    pub(super) engine: Engine,
    pub(super) hash: ClusterHash,
    pub(super) node: NodeId,
    pub(super) clock: Clock,
    pub(super) env: Env,
    pub(super) meters: Arc<Meters>,
    pub(super) trees: Arc<Trees>,
    pub(super) gate: Arc<ReadGate>,
    pub(super) journal: Arc<Journal>,
    pub(super) hint_budget: Arc<HintBudget>,
    pub(super) send_times: SendTimes,
    pub(super) floor: DotFloor,
    pub(super) dedup: SharedDedupTable,
    pub(super) acceptor: Arc<Acceptor>,
    /// Whether the dot counter floor and the ballot ceiling have been loaded from the store.
    pub(super) floor_known: bool,
    /// The epoch in which the deduplication entries were loaded.
    pub(super) dedup_epoch: Option<Epoch>,
    /// Whether the most recent batches may not be on disk yet, because their fsync was skipped or has failed.
    pub(super) unsynced: bool,
}

impl Writer {
    pub(super) async fn run(mut self, mut inbox: mpsc::Receiver<QueuedWrite>) {
        let env = self.env.clone();
        // Peers may query the deduplication table before the first write.
        if let Err(error) = self.load_dedup_table(self.engine.epoch()).await {
            tracing::debug!(%error, "failed to load the deduplication table; will retry on the first write batch");
        }

        // Load the ballot ceiling before the first write, because linearizable reads need it too.
        if let Err(error) = self.load_floor_and_ceiling().await {
            tracing::debug!(%error, "failed to read the stored upper bound of consensus ballots; will retry on the \
                first write batch");
        }

        let mut is_busy = false;
        while let Some(first) = next(&env, &mut inbox).await {
            let gathered = gather(first, &mut inbox, if is_busy { GATHER_YIELDS } else { 0 }).await;
            is_busy = gathered.iter().map(|write| write.op.count()).sum::<usize>() > 1;
            let now = Instant::now();
            for write in &gathered {
                self.meters.record_stage(Stage::WriteQueue, now.saturating_duration_since(write.queued_at));
            }

            let ops: Vec<Op> = gathered.into_iter().map(|write| write.op).collect();
            let span = tracing::debug_span!("write_batch", operations = ops.len());
            if matches!(self.engine.health(), Health::ReadOnly { .. }) {
                // A full store accepts only batches that consist of deletes. Write each operation separately, so that
                // the deletes do not fail together with other writes.
                for op in ops {
                    self.write(vec![op]).instrument(span.clone()).await;
                }
            } else {
                self.write(ops).instrument(span).await;
            }
        }
    }

    /// Plans and stores one batch, then replies to every operation.
    async fn write(&mut self, mut ops: Vec<Op>) {
        // A put whose coordinator has given up would create a version that is never replicated.
        ops.retain(|op| !op.is_abandoned());
        self.meters.store_batches.increment();
        self.meters.store_operations.count(ops.iter().map(Op::count).sum());

        let mut result = Ok(None);
        for _ in 0..EPOCH_ATTEMPTS {
            result = self.write_once(&mut ops).await;
            if !matches!(result, Ok(None)) {
                break;
            }
            self.meters.epoch_retries.increment();
        }

        self.acceptor.end_batch(match &result {
            Ok(Some(_)) => BatchResult::Stored,
            Err(ServeError::Uncertain(_)) => BatchResult::Unknown,
            Ok(None) | Err(_) => BatchResult::NotStored,
        });

        // Count the hints even after a failure, because they may have been stored.
        let hints = ops.iter().flat_map(Op::records_with_hints).flat_map(|(_, hints)| hints);
        let targets: Vec<NodeId> = hints.filter_map(|hint| hint_record::target(&hint.key)).collect();
        self.hint_budget.stored(&targets);

        let error = match result {
            Ok(Some(plan)) => return send_outcomes(ops, plan),
            Ok(None) => storage_error(&StoreError::EpochChanged),
            Err(error) => error,
        };

        if matches!(error, ServeError::Uncertain(_)) {
            // The batch may have stored deduplication entries, so reload them.
            self.dedup_epoch = None;
        }
        ops.into_iter().for_each(|op| send_error(op, &error));
    }

    /// Loads the counter floor and the ballot ceiling. Must succeed before any dot is assigned. Returns `false` if the
    /// epoch changed during the read.
    ///
    /// The floor is loaded only once and then stays in memory. It need not be reloaded after a rollback: the store may
    /// then hold a lower floor, but it also has a new epoch, which keeps new dots unique.
    async fn load_floor_and_ceiling(&mut self) -> Result<bool, ServeError> {
        let epoch = self.engine.epoch();
        let mut read = match self.engine.get_many(&[system::floor_key(self.node), system::ceiling_key(self.node)]).await
        {
            Err(StoreError::EpochChanged) => return Ok(false),
            read => read.map_err(|error| storage_error(&error))?,
        };

        let ceiling = read.pop().flatten();
        if let Some(stored) = read.pop().flatten() {
            match system::decode_floor(&self.hash, &stored) {
                Some(floor) => self.floor.raise(floor),
                None => {
                    if self.renew(epoch, "the stored lower bound of the version counter is corrupt").await?.is_none() {
                        return Ok(false);
                    }
                    self.floor.raise(1);
                }
            }
        }

        // If the stored ceiling is corrupt, substitute a ballot that is very likely higher. Ballots are initialized
        // from the wall clock, so a ballot far ahead of the clock is the best guess.
        let substitute = || self.acceptor.highest().plus(1024 * CEILING_MARGIN);
        let ceiling =
            ceiling.map_or(Ballot::NONE, |stored| system::decode(&self.hash, &stored).unwrap_or_else(substitute));
        self.acceptor.load(ceiling, epoch);
        self.floor_known = true;
        Ok(true)
    }

    /// Loads the persisted deduplication entries, and discards the in-memory state of an earlier epoch. Returns `false`
    /// if the epoch changed during the read.
    async fn load_dedup_table(&mut self, epoch: Epoch) -> Result<bool, ServeError> {
        let persisted = match DedupStore::read(&self.engine, &self.hash, self.node).await {
            Err(StoreError::EpochChanged) => return Ok(false),
            persisted => persisted.map_err(|error| storage_error(&error))?,
        };

        self.dedup.lock().reload(epoch, persisted);
        self.dedup_epoch = Some(epoch);
        Ok(true)
    }

    /// Starts a new epoch for a store that has not lost data. Returns `None` if the store changed its epoch by itself.
    async fn renew(&self, from: Epoch, reason: &str) -> Result<Option<Epoch>, ServeError> {
        match self.gate.renew(&self.engine, &self.trees, from, reason).await {
            Ok(epoch) => Ok(Some(epoch)),
            Err(StoreError::EpochChanged) => Ok(None),
            Err(error) => Err(storage_error(&error)),
        }
    }

    /// Plans and stores a batch. Returns `None` if the epoch changed, in which case nothing was written.
    async fn write_once(&mut self, ops: &mut [Op]) -> Result<Option<BatchPlan>, ServeError> {
        let mut full_records = Vec::new();
        loop {
            match self.try_write(ops, &full_records).await? {
                Some(plan) if !plan.needs_full_records.is_empty() => full_records.extend(plan.needs_full_records),
                done => return Ok(done),
            }
        }
    }

    /// Makes one attempt to plan and store a batch. The records in `full_records` are read completely; for other
    /// records, the read may return just the header. If the plan turns out to need more full records, it is returned
    /// without being stored.
    async fn try_write(
        &mut self,
        ops: &mut [Op],
        full_records: &[StorageKey],
    ) -> Result<Option<BatchPlan>, ServeError> {
        if !self.floor_known && !self.load_floor_and_ceiling().await? {
            return Ok(None);
        }

        // Discard the votes of an earlier attempt, which was not stored.
        self.acceptor.end_batch(BatchResult::NotStored);

        let storage_keys = stored::storage_keys(ops);
        let mut epoch = self.engine.epoch();
        let by_headers = HeaderOnlyRecords::is_allowed(ops);
        let mut read = self.read_current(&storage_keys, |key| by_headers && !full_records.contains(key)).await?;
        if by_headers && read.as_ref().is_some_and(|(stored, _)| stored::count_corrupt(stored) > 0) {
            // Overwriting a corrupt record starts a new epoch, which must happen only once per batch. Read the full
            // records now, so that the batch does not have to be planned a second time.
            read = self.read_current(&storage_keys, |_| false).await?;
        }
        let Some((stored, is_cached)) = read else { return Ok(None) };

        let corrupt = stored::count_corrupt(&stored);
        if corrupt > 0 {
            self.meters.records_corrupt.count(corrupt);
            tracing::warn!(corrupt, "overwriting corrupt records");
            let Some(renewed) = self.renew(epoch, "overwriting a corrupt record").await? else { return Ok(None) };
            epoch = renewed;
        }
        if self.dedup_epoch != Some(epoch) && !self.load_dedup_table(epoch).await? {
            return Ok(None);
        }

        let start_floor = self.gate.start_floor();
        let batch = self.journal.begin(epoch, start_floor, || self.env.wall_ms());
        // The watermark is the timestamp up to which watchers believe that they have seen every write. Advance the
        // clock past the watermark, so that watchers cannot miss the new writes.
        self.clock.advance_to(batch.max_watermark);

        let catalog = self.trees.catalog();
        self.floor.observe_catalog(catalog.version);

        let mut plan = {
            let dedup = self.dedup.lock();
            let mut context = PlanContext {
                hash: &self.hash,
                node: self.node,
                epoch,
                is_caught_up: self.gate.serves_reads(epoch),
                is_out_of_memory: self.engine.is_out_of_memory(),
                clock: &mut self.clock,
                wall_ms: batch.wall_ms,
                start_floor,
                send_times: &mut self.send_times,
                floor: &mut self.floor,
                dedup: &dedup,
                acceptor: &self.acceptor,
                catalog: &catalog,
            };
            batch::plan(ops, storage_keys, stored, &mut context)
        };

        if !plan.needs_full_records.is_empty() {
            return Ok(Some(plan));
        }

        let synced = !ops.iter().all(Op::may_be_unsynced);
        if !plan.mutations.is_empty() {
            // A batch that fails to sync may stay in the store.
            self.unsynced = true;
            let tree_update = self.trees.begin(epoch, std::mem::take(&mut plan.changed), batch.wall_ms);
            let written = self.store(epoch, ops, &mut plan, synced).await;
            tree_update.end(&written);
            batch.end(&written, plan.written());

            match written {
                Err(StoreError::EpochChanged) => return Ok(None),
                written => written.map_err(|error| write_error(&error))?,
            }
            self.unsynced = !synced;
        } else {
            // Nothing is written. If the plan relied on cached records, confirm that the store still has them.
            if is_cached && !is_confirmed(&self.engine, epoch).await? {
                return Ok(None);
            }
            if synced && self.unsynced {
                // This batch changes nothing because the store already has its records. An earlier batch may have
                // written those records without an fsync, so sync them before acknowledging.
                self.engine.flush().await.map_err(|error| write_error(&error))?;
                self.unsynced = false;
            }
        }

        if let Some(ceiling) = plan.ceiling {
            self.acceptor.ceiling_stored(ceiling, epoch);
        }
        self.commit_in_memory(&mut plan);
        Ok(Some(plan))
    }

    /// Stores a batch and records the latency. New versions go to their coordinators as soon as the batch is in the
    /// log, so that the other owners sync their copies at the same time as this node.
    async fn store(&self, epoch: Epoch, ops: &mut [Op], plan: &mut BatchPlan, synced: bool) -> Result<(), StoreError> {
        let began = Instant::now();
        let versions = if self.engine.syncs_every_batch() { take_new_versions(ops, plan) } else { Vec::new() };
        let before_sync = (!versions.is_empty()).then(|| -> BeforeSync {
            Box::new(|| versions.into_iter().for_each(|(coordinator, minted)| drop(coordinator.send(minted))))
        });

        let (mutations, headers) = (std::mem::take(&mut plan.mutations), std::mem::take(&mut plan.headers));
        // Every record in a plan was either encoded locally or verified on arrival.
        let written = self.engine.write_checked(epoch, mutations, headers, synced, before_sync).await;
        self.meters.record_storage_call(StorageCall::Write, began.elapsed(), &written);
        written
    }

    /// Reads the current values with [`Engine::get_for_update`]. Returns `None` if the epoch changed.
    async fn read_current(
        &self,
        storage_keys: &[StorageKey],
        is_header_enough: impl Fn(&StorageKey) -> bool,
    ) -> Result<Option<(Vec<StoredRecord>, bool)>, ServeError> {
        let began = Instant::now();
        let read = self.engine.get_for_update(storage_keys, is_header_enough).await;
        self.meters.record_storage_call(StorageCall::Read, began.elapsed(), &read);
        match read {
            Ok((values, is_cached)) => Ok(Some((stored::decode(&self.hash, storage_keys, values), is_cached))),
            Err(StoreError::EpochChanged) => Ok(None),
            Err(error) => Err(storage_error(&error)),
        }
    }

    /// Updates the deduplication table and the sibling statistics after a batch was stored.
    fn commit_in_memory(&self, plan: &mut BatchPlan) {
        self.dedup.lock().commit(std::mem::take(&mut plan.dedup_update));
        if let Some((storage_key, siblings)) = plan.many_siblings.take() {
            self.meters.sibling_peak.record(record::namespace_of(&storage_key.key).unwrap_or_default(), siblings);
        }
    }
}

/// Checks whether the store is still in this epoch. Cached records are valid only if it is.
async fn is_confirmed(engine: &Engine, epoch: Epoch) -> Result<bool, ServeError> {
    match engine.confirm(epoch).await {
        Err(StoreError::EpochChanged) => Ok(false),
        confirmed => confirmed.map(|()| true).map_err(|error| storage_error(&error)),
    }
}

/// Collects a batch that starts with `first`, yielding `yields` times so that runnable tasks can add their operations.
/// Operations arrive in bursts, and writing the first one alone would make the rest wait for a whole disk sync.
pub(super) async fn gather(
    first: QueuedWrite,
    inbox: &mut mpsc::Receiver<QueuedWrite>,
    yields: usize,
) -> Vec<QueuedWrite> {
    let mut bytes = first.op.size_bytes();
    let mut storage_keys = first.op.storage_key_count();
    let mut count = first.op.count();
    let mut writes = Vec::with_capacity(1 + inbox.len().min(limits::STORE_BATCH_MAX));
    writes.push(first);

    for pass in 0..=yields {
        if pass > 0 {
            tokio::task::yield_now().await;
        }
        loop {
            if count >= limits::STORE_BATCH_MAX || bytes >= BATCH_BYTES || storage_keys >= KEYS_MAX {
                return writes;
            }

            let Ok(write) = inbox.try_recv() else { break };
            bytes += write.op.size_bytes();
            storage_keys += write.op.storage_key_count();
            count += write.op.count();
            writes.push(write);
        }
    }
    writes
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

/// Returns the versions that a plan mints, each with the channel on which its coordinator waits.
fn take_new_versions(ops: &mut [Op], plan: &BatchPlan) -> Vec<(oneshot::Sender<Minted>, Minted)> {
    let new_version = |(op, outcome): (&mut Op, &OpOutcome)| match (op, outcome) {
        (Op::Mint(mint, reply), OpOutcome::Minted(Ok(PlannedMint::Done { dot, may_replace }))) => {
            reply.written.take().zip(plan.minted(&mint.storage_key, *dot, *may_replace))
        }
        _ => None,
    };
    ops.iter_mut().zip(&plan.outcomes).filter_map(new_version).collect()
}

/// Sends each operation its outcome.
fn send_outcomes(ops: Vec<Op>, mut plan: BatchPlan) {
    let outcomes = std::mem::take(&mut plan.outcomes);
    for (op, outcome) in ops.into_iter().zip(outcomes) {
        match (op, outcome) {
            (Op::Mint(mint, reply), OpOutcome::Minted(planned)) => {
                drop(reply.stored.send(planned.and_then(|planned| mint_result(&plan, mint, planned))))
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
        Op::Mint(_, reply) => drop(reply.stored.send(Err(error.clone()))),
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
