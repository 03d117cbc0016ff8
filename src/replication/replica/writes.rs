//! The loop that writes: it takes what is waiting, reads the records concerned, decides in memory ([`batch`]), and
//! stores the result as one atomic batch.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::Instrument;

use crate::common::env::Env;
use crate::common::limits;
use crate::model::hash::ClusterHash;
use crate::model::record;
use crate::model::types::{Epoch, NodeId};
use crate::model::version::{Ballot, Clock};
use crate::replication::replica::acceptor::{Acceptor, BatchResult, CEILING_MARGIN};
use crate::replication::replica::asked::Asked;
use crate::replication::replica::batch::{self, Minter, Named, Outcome, Plan};
use crate::replication::replica::errors::{storage_error, write_error};
use crate::replication::replica::floor::DotFloor;
use crate::replication::replica::hints::HintBudget;
use crate::replication::replica::journal::Journal;
use crate::replication::replica::op::{self, Mint, Minting, Op};
use crate::replication::replica::read_gate::ReadGate;
use crate::replication::replica::replaced::Shared;
use crate::replication::replica::sent_twice::{self, SentTwice};
use crate::replication::replica::stored::{Stored, Unread};
use crate::replication::replica::trees::Trees;
use crate::replication::replica::{hint_record, stored, system};
use crate::replication::stats::{Call, Meters, Stage};
use crate::storage::{Engine, Health, StorageKey, StoreError};
use crate::wire::rpc::ServeError;

/// Bytes one storage batch may hold beyond its first operation.
const BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Places one storage batch may touch beyond its last operation.
const KEYS_MAX: usize = limits::STORE_CALL_MAX - op::KEYS_MAX - sent_twice::MUTATIONS_MAX;
/// How often other tasks get a turn before a batch is closed that is not full.
const GATHERING_TURNS: usize = 3;
/// How often a batch is tried anew because the storage lost its epoch meanwhile.
pub(super) const EPOCH_TRIES: usize = 3;

/// A write that waits.
pub(super) struct Write {
    pub(super) op: Op,
    pub(super) since: Instant,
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
    pub(super) asked: Asked,
    pub(super) floor: DotFloor,
    pub(super) replaced: Shared,
    pub(super) acceptor: Arc<Acceptor>,
    /// Whether the floor and the ceiling were read.
    pub(super) floor_known: bool,
    /// The epoch in which the names of requests that were sent twice were read.
    pub(super) names_read: Option<Epoch>,
    /// Whether the last batches may not be on disk.
    pub(super) unsynced: bool,
}

impl Writer {
    pub(super) async fn run(mut self, mut inbox: mpsc::Receiver<Write>) {
        let env = self.env.clone();
        // Others may ask for them before anything is written here.
        if let Err(error) = self.read_sent_twice(self.engine.epoch()).await {
            tracing::debug!(%error, "what was sent twice cannot be read yet: the first batch tries again");
        }

        // Reads need the ceiling, too.
        if let Err(error) = self.read_floor().await {
            tracing::debug!(%error, "failed to read the ballot ceiling; the first batch will retry");
        }

        while let Some(first) = next(&env, &mut inbox).await {
            let gathered = gather(first, &mut inbox).await;
            let now = Instant::now();
            for write in &gathered {
                self.meters.passed(Stage::WriteQueue, now.saturating_duration_since(write.since));
            }

            let ops: Vec<Op> = gathered.into_iter().map(|write| write.op).collect();
            let span = tracing::debug_span!("write_batch", operations = ops.len());
            if matches!(self.engine.health(), Health::ReadOnly { .. }) {
                // A full store accepts a batch only if it just deletes, so other writes must not share that batch.
                for op in ops {
                    self.write(vec![op]).instrument(span.clone()).await;
                }
            } else {
                self.write(ops).instrument(span).await;
            }
        }
    }

    /// Decides and stores one batch, then tells everyone.
    async fn write(&mut self, mut ops: Vec<Op>) {
        // A put whose coordinator has given up already would be a version that nobody spreads.
        ops.retain(|op| !op.is_abandoned());
        self.meters.store_batches.increment();
        self.meters.store_operations.count(ops.iter().map(Op::count).sum());

        let mut result = Ok(None);
        for _ in 0..EPOCH_TRIES {
            result = self.write_once(&ops).await;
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

        // Also after a failure, which may have left them stored.
        let hints = ops.iter().flat_map(Op::kept).flat_map(|(_, hints)| hints);
        let targets: Vec<NodeId> = hints.filter_map(|hint| hint_record::target(&hint.key)).collect();
        self.hint_budget.stored(&targets);

        let error = match result {
            Ok(Some(plan)) => return answer(ops, plan),
            Ok(None) => storage_error(&StoreError::EpochChanged),
            Err(error) => error,
        };

        if matches!(error, ServeError::Uncertain(_)) {
            // What is stored all the same may name requests.
            self.names_read = None;
        }
        ops.into_iter().for_each(|op| refuse(op, &error));
    }

    /// Reads the floor, before anything is named. False when the storage lost its epoch meanwhile. From then on it is
    /// kept here: in a storage that went back it may be less, but there the epoch is another.
    async fn read_floor(&mut self) -> Result<bool, ServeError> {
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
                    if self.renew(epoch, "the least count of new versions is damaged").await?.is_none() {
                        return Ok(false);
                    }
                    self.floor.raise(1);
                }
            }
        }

        // Ballots start at the wall clock, so a ballot well ahead of it is the best substitute for a corrupt ceiling.
        let substitute = || self.acceptor.highest().plus(1024 * CEILING_MARGIN);
        let ceiling =
            ceiling.map_or(Ballot::NONE, |stored| system::decode(&self.hash, &stored).unwrap_or_else(substitute));
        self.acceptor.load(ceiling, epoch);
        self.floor_known = true;
        Ok(true)
    }

    /// Reads what the storage remembers of requests that were replaced, and forgets what is remembered of another
    /// epoch. False when the storage lost its own meanwhile.
    async fn read_sent_twice(&mut self, epoch: Epoch) -> Result<bool, ServeError> {
        let names = match SentTwice::read(&self.engine, &self.hash, self.node).await {
            Err(StoreError::EpochChanged) => return Ok(false),
            names => names.map_err(|error| storage_error(&error))?,
        };

        self.replaced.lock().follow(epoch, names);
        self.names_read = Some(epoch);
        Ok(true)
    }

    /// Renews the epoch of a storage that has kept what it holds. `None` when it has begun another one by itself.
    async fn renew(&self, from: Epoch, reason: &str) -> Result<Option<Epoch>, ServeError> {
        match self.gate.renew(&self.engine, &self.trees, from, reason).await {
            Ok(epoch) => Ok(Some(epoch)),
            Err(StoreError::EpochChanged) => Ok(None),
            Err(error) => Err(storage_error(&error)),
        }
    }

    /// Decides and stores a batch. `None` when the storage lost its epoch meanwhile: nothing was written.
    async fn write_once(&mut self, ops: &[Op]) -> Result<Option<Plan>, ServeError> {
        let mut whole = Vec::new();
        loop {
            match self.try_write(ops, &whole).await? {
                Some(plan) if !plan.lacks_values.is_empty() => whole.extend(plan.lacks_values),
                done => return Ok(done),
            }
        }
    }

    /// The same with these records read whole, and the others perhaps not. A plan that lacks values is not stored.
    async fn try_write(&mut self, ops: &[Op], whole: &[StorageKey]) -> Result<Option<Plan>, ServeError> {
        if !self.floor_known && !self.read_floor().await? {
            return Ok(None);
        }

        // An earlier try of this batch was not stored.
        self.acceptor.end_batch(BatchResult::NotStored);

        let storage_keys = stored::storage_keys(ops);
        let mut epoch = self.engine.epoch();
        let by_headers = Unread::is_allowed(ops);
        let mut read = self.read_old(&storage_keys, |of| by_headers && !whole.contains(of)).await?;
        if by_headers && read.as_ref().is_some_and(|(stored, _)| stored::damaged(stored) > 0) {
            // A batch that renews the epoch is not to be decided twice.
            read = self.read_old(&storage_keys, |_| false).await?;
        }
        let Some((stored, is_remembered)) = read else { return Ok(None) };

        let damaged = stored::damaged(&stored);
        if damaged > 0 {
            self.meters.records_damaged.count(damaged);
            tracing::warn!(damaged, "records that cannot be read are overwritten");
            let Some(renewed) = self.renew(epoch, "a damaged record is overwritten").await? else { return Ok(None) };
            epoch = renewed;
        }
        if self.names_read != Some(epoch) && !self.read_sent_twice(epoch).await? {
            return Ok(None);
        }

        let start_floor = self.gate.start_floor();
        let batch = self.journal.begin(epoch, start_floor, || self.env.wall_ms());
        // Whoever was told that all up to then is known must not miss what is named from now on.
        self.clock.advance_to(batch.promised);

        let mut plan = {
            let replaced = self.replaced.lock();
            let mut minter = Minter {
                hash: &self.hash,
                node: self.node,
                epoch,
                is_whole: self.gate.answers(epoch),
                clock: &mut self.clock,
                wall_ms: batch.wall_ms,
                since_start: start_floor,
                asked: &mut self.asked,
                floor: &mut self.floor,
                replaced: &replaced,
                acceptor: &self.acceptor,
            };
            batch::plan(ops, storage_keys, stored, &mut minter)
        };

        if !plan.lacks_values.is_empty() {
            return Ok(Some(plan));
        }

        let synced = !ops.iter().all(Op::may_be_unsynced);
        if !plan.mutations.is_empty() {
            self.unsynced |= !synced;
            let landing = self.trees.begin(epoch, std::mem::take(&mut plan.changed), batch.wall_ms);
            let written = store(&self.engine, &self.meters, epoch, &mut plan, synced).await;
            landing.end(&written);
            batch.end(&written, plan.written());

            match written {
                Err(StoreError::EpochChanged) => return Ok(None),
                written => written.map_err(|error| write_error(&error))?,
            }
            self.unsynced = !synced;
        } else {
            if is_remembered && !is_confirmed(&self.engine, epoch).await? {
                return Ok(None);
            }
            if synced && self.unsynced {
                // What is here already, and need not be written, may have come in one of these batches.
                self.engine.flush().await.map_err(|error| write_error(&error))?;
                self.unsynced = false;
            }
        }

        if let Some(ceiling) = plan.ceiling {
            self.acceptor.ceiling_stored(ceiling, epoch);
        }
        self.remember(&mut plan);
        Ok(Some(plan))
    }

    /// What is stored at these places, as [`Engine::get_to_write`] gives it. `None` when the storage lost its epoch.
    async fn read_old(
        &self,
        storage_keys: &[StorageKey],
        is_header_enough: impl Fn(&StorageKey) -> bool,
    ) -> Result<Option<(Vec<Stored>, bool)>, ServeError> {
        let began = Instant::now();
        let read = self.engine.get_to_write(storage_keys, is_header_enough).await;
        self.meters.stored(Call::Read, began.elapsed(), &read);
        match read {
            Ok((held, is_remembered)) => Ok(Some((stored::decode(&self.hash, storage_keys, held), is_remembered))),
            Err(StoreError::EpochChanged) => Ok(None),
            Err(error) => Err(storage_error(&error)),
        }
    }

    /// Remembers what a batch has replaced, and which key has many siblings now.
    fn remember(&self, plan: &mut Plan) {
        self.replaced.lock().commit(std::mem::take(&mut plan.names));
        if let Some((storage_key, siblings)) = plan.crowded.take() {
            self.meters.crowds.note(record::namespace_of(&storage_key.key).unwrap_or_default(), siblings);
        }
    }
}

/// Whether the storage still has what was remembered of it at this epoch.
async fn is_confirmed(engine: &Engine, epoch: Epoch) -> Result<bool, ServeError> {
    match engine.confirm(epoch).await {
        Err(StoreError::EpochChanged) => Ok(false),
        confirmed => confirmed.map(|()| true).map_err(|error| storage_error(&error)),
    }
}

/// Stores a batch, and counts how long that took.
async fn store(
    engine: &Engine,
    meters: &Meters,
    epoch: Epoch,
    plan: &mut Plan,
    synced: bool,
) -> Result<(), StoreError> {
    let began = Instant::now();
    let (mutations, headers) = (std::mem::take(&mut plan.mutations), std::mem::take(&mut plan.headers));
    // Whatever a plan stores was encoded here, or checked when it came.
    let written = engine.write_checked(epoch, mutations, headers, synced).await;
    meters.stored(Call::Write, began.elapsed(), &written);
    written
}

/// What goes into one batch with the first operation: whatever else is waiting, also after the tasks that are ready
/// have had their turns. For operations come in bunches, and whoever begins with the first of a bunch lets all others
/// wait for a write, perhaps to disk, that serves one.
pub(super) async fn gather(first: Write, inbox: &mut mpsc::Receiver<Write>) -> Vec<Write> {
    let mut weight = first.op.weight();
    let mut storage_keys = first.op.storage_keys();
    let mut count = first.op.count();
    let mut writes = Vec::with_capacity(1 + inbox.len().min(limits::STORE_BATCH_MAX));
    writes.push(first);

    for turn in 0..=GATHERING_TURNS {
        if turn > 0 {
            tokio::task::yield_now().await;
        }
        loop {
            if count >= limits::STORE_BATCH_MAX || weight >= BATCH_BYTES || storage_keys >= KEYS_MAX {
                return writes;
            }

            let Ok(write) = inbox.try_recv() else { break };
            weight += write.op.weight();
            storage_keys += write.op.storage_keys();
            count += write.op.count();
            writes.push(write);
        }
    }
    writes
}

/// What is asked next. Once the scope is stopped nothing more is taken in; `None` when what was asked before is done.
pub(super) async fn next<T>(env: &Env, inbox: &mut mpsc::Receiver<T>) -> Option<T> {
    if !inbox.is_closed() {
        tokio::select! {
            biased;
            () = env.stopped() => inbox.close(),
            asked = inbox.recv() => return asked,
        }
    }
    inbox.recv().await
}

/// Tells each operation its outcome.
fn answer(ops: Vec<Op>, mut plan: Plan) {
    let outcomes = std::mem::take(&mut plan.outcomes);
    for (op, outcome) in ops.into_iter().zip(outcomes) {
        match (op, outcome) {
            (Op::Mint(mints, reply), Outcome::Minted(named)) => {
                let mintings = mints.into_iter().zip(named).map(|(mint, named)| minting(&plan, mint, named?));
                drop(reply.send(Ok(mintings.collect())));
            }
            (Op::Apply(_, reply), Outcome::Merged(merged)) => drop(reply.send(Ok(merged))),
            (Op::Prepare(_, _, reply), Outcome::Prepared(vote)) => drop(reply.send(Ok(vote))),
            (Op::Accept(_, reply), Outcome::Voted(votes)) => drop(reply.send(Ok(votes))),
            (Op::Hint(_, _, reply) | Op::RemoveHint(_, reply) | Op::CoverBallot(_, reply), Outcome::Done) => {
                drop(reply.send(Ok(())))
            }
            (Op::Cleanup(_, reply) | Op::Forget(_, reply), Outcome::Removed(done)) => drop(reply.send(Ok(done))),
            (Op::Purge(_, reply) | Op::Strip(_, _, reply), Outcome::Count(count)) => drop(reply.send(Ok(count))),
            (op, _) => refuse(op, &ServeError::Internal("an operation has no outcome".to_owned())),
        }
    }
}

fn minting(plan: &Plan, mint: Mint, named: Named) -> Result<Minting, ServeError> {
    let Named::Done { dot, may_replace } = named else { return Ok(Minting::Behind(Box::new(mint))) };
    let minted = plan.minted(&mint.storage_key, dot, may_replace).map(Minting::Done);
    minted.ok_or_else(|| ServeError::Internal("a minted version has no record".to_owned()))
}

fn refuse(op: Op, error: &ServeError) {
    match op {
        Op::Mint(_, reply) => drop(reply.send(Err(error.clone()))),
        Op::Purge(_, reply) | Op::Strip(_, _, reply) => drop(reply.send(Err(error.clone()))),
        Op::Cleanup(_, reply) | Op::Forget(_, reply) => drop(reply.send(Err(error.clone()))),
        Op::Apply(_, reply) => drop(reply.send(Err(error.clone()))),
        Op::Prepare(_, _, reply) => drop(reply.send(Err(error.clone()))),
        Op::Accept(_, reply) => drop(reply.send(Err(error.clone()))),
        Op::Hint(_, _, reply) | Op::RemoveHint(_, reply) | Op::CoverBallot(_, reply) => {
            drop(reply.send(Err(error.clone())))
        }
    }
}
