//! Batches the puts that this node coordinates, so that concurrent puts share one task.
//!
//! Writes with about the same deadline form a batch, which uses one operation of the write loop and one timer. A batch
//! only stores, replicates and acknowledges its writes. A write that needs any other step leaves its batch and
//! continues in a task of its own.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tracing::{Instrument, Span};

use crate::replication::coordinate::Coordinator;
use crate::replication::coordinate::fanout::Replication;
use crate::replication::coordinate::key_write::{KeyWrite, WriteStep, slow_storage};
use crate::replication::replica::{Mint, MintResult, OpCapacity, Replica};
use crate::wire::rpc::ServeError;

/// Dividing the request timeout by this number gives the maximum difference between the deadlines in a batch. The
/// batch's timer uses the earliest deadline.
const DEADLINE_SLACK_DIVISOR: u32 = 64;
/// The number of recent batches that a write tries to join. The limit matters if all clients have different deadlines.
const BATCHES_SEARCHED: usize = 8;

/// Collects the concurrent puts of one node.
pub(crate) struct PutBatcher {
    pub(super) coordinator: Arc<Coordinator>,
    /// The batches whose task has not started yet.
    batches: Mutex<Vec<PutBatch>>,
}

impl PutBatcher {
    pub(crate) fn new(coordinator: Arc<Coordinator>) -> Arc<Self> {
        Arc::new(Self { coordinator, batches: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, Vec<PutBatch>> {
        self.batches.lock()
    }
}

/// Holds the batcher's lock while one request adds its keys, so that they keep their order.
pub(super) struct BatcherGuard<'a> {
    batcher: &'a Arc<PutBatcher>,
    batches: MutexGuard<'a, Vec<PutBatch>>,
    /// Whether a task has already been spawned for the queued batches.
    has_task: bool,
}

impl<'a> BatcherGuard<'a> {
    pub(super) fn new(batcher: &'a Arc<PutBatcher>) -> Self {
        let batches = batcher.lock();
        Self { batcher, has_task: !batches.is_empty(), batches }
    }

    /// Releases the lock, and spawns a task for the batches if there is none yet.
    pub(super) fn close(self) {
        let needs_task = !self.has_task && !self.batches.is_empty();
        // Unlock first. A runtime that is shutting down drops the new task immediately, and its `Drop` takes the lock.
        drop(self.batches);
        if needs_task {
            // The new task starts only after the current task has read all the requests received so far.
            self.batcher.coordinator.env.spawn("puts", BatchRunner(Some(self.batcher.clone())).run());
        }
    }

    /// Adds a write with its mint operation.
    pub(super) fn add(&mut self, write: KeyWrite, mint: Mint) {
        let deadline = write.scope().deadline;
        let has_similar_deadline =
            |batch: &&mut PutBatch| batch.deadline <= deadline && deadline <= batch.deadline + batch.slack;
        let similar = self.batches.iter_mut().rev().take(BATCHES_SEARCHED).find(has_similar_deadline);
        match similar.and_then(|batch| batch.capacity.try_add(&mint).then_some(batch)) {
            Some(batch) => {
                batch.writes.push(write);
                batch.mints.push(mint);
            }
            None => self.batches.push(PutBatch::new(write, mint)),
        }
    }
}

/// The task that runs the queued batches. If the task is dropped before it runs, it discards the batches, because they
/// hold references that would keep the node alive.
struct BatchRunner(Option<Arc<PutBatcher>>);

impl BatchRunner {
    async fn run(mut self) {
        let Some(batcher) = self.0.take() else { return };
        let batches = std::mem::take(&mut *batcher.lock());

        match <[PutBatch; 1]>::try_from(batches) {
            Ok([batch]) => batch.run(&batcher.coordinator.replica).await,
            Err(batches) => {
                drop(join_all(batches.into_iter().map(|batch| batch.run(&batcher.coordinator.replica))).await)
            }
        }
    }
}

impl Drop for BatchRunner {
    fn drop(&mut self) {
        if let Some(batcher) = &self.0 {
            let batches = std::mem::take(&mut *batcher.lock());
            drop(batches);
        }
    }
}

struct PutBatch {
    deadline: Instant,
    /// The amount by which a write's deadline may exceed the batch's deadline.
    slack: Duration,
    capacity: OpCapacity,
    writes: Vec<KeyWrite>,
    /// The operations that assign the dots, in the same order as `writes`.
    mints: Vec<Mint>,
}

impl PutBatch {
    fn new(write: KeyWrite, mint: Mint) -> Self {
        let scope = write.scope();
        let slack = scope.deadline.saturating_duration_since(scope.arrived) / DEADLINE_SLACK_DIVISOR;
        // Leave a margin, because a later request may have a slightly earlier deadline.
        let deadline = scope.deadline - slack / 2;

        let mut capacity = OpCapacity::default();
        capacity.try_add(&mint);
        Self { deadline, slack, capacity, writes: vec![write], mints: vec![mint] }
    }

    async fn run(self, replica: &Replica) {
        let Self { deadline, writes, mints, .. } = self;
        let mut timer = std::pin::pin!(tokio::time::sleep_until(deadline));

        let spans: Option<Vec<Span>> =
            tracing::enabled!(tracing::Level::DEBUG).then(|| writes.iter().map(KeyWrite::storage_span).collect());
        let minted = tokio::select! {
            biased;
            minted = replica.mint(mints).instrument(tracing::debug_span!("puts", count = writes.len())) => minted,
            () = &mut timer => Err(slow_storage()),
        };
        drop(spans);

        let mut sent = match minted {
            Ok(minted) => replicate(writes, minted),
            Err(error) => return writes.into_iter().for_each(|write| write.complete(Err(error.clone()))),
        };

        // Polling every write on each wakeup is cheap, because a single response from a peer covers many writes.
        let all_decided = poll_fn(|context| {
            let decided = sent.extract_if(.., |(_, replication)| replication.poll_decision(context).is_ready());
            decided.for_each(|(write, replication)| write.on_decided(replication));
            if sent.is_empty() { Poll::Ready(()) } else { timer.as_mut().poll(context) }
        });
        all_decided.await;

        // The undecided writes continue on their own until their individual deadlines.
        sent.into_iter().for_each(|(write, replication)| write.spawn_from(WriteStep::Finish(replication)));
    }
}

/// Starts replicating the versions that were stored.
fn replicate(writes: Vec<KeyWrite>, minted: Vec<Result<MintResult, ServeError>>) -> Vec<(KeyWrite, Arc<Replication>)> {
    let mut sent = Vec::with_capacity(writes.len());
    for (mut write, result) in writes.into_iter().zip(minted) {
        match result {
            Ok(MintResult::Done(minted)) => {
                let replication = write.on_stored(minted);
                sent.push((write, replication));
            }
            Ok(MintResult::Behind(mint)) => write.spawn_from(WriteStep::ReadPeersFirst(mint)),
            Err(error) => write.complete(Err(error)),
        }
    }
    sent
}
