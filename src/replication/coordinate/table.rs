//! The puts that this node coordinates, as entries of a table: those that come at the same time go their way together.
//!
//! They share one task. Those with about the same deadline are a *bunch*: one operation of the write loop, with one
//! answer and one timer. An entry that needs more than to be named, sent and acknowledged leaves its bunch, and goes on
//! in a task of its own.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tracing::{Instrument, Span};

use crate::replication::coordinate::Coordinator;
use crate::replication::coordinate::entry::{Entry, Step, slow_storage};
use crate::replication::coordinate::spread::Spread;
use crate::replication::replica::{Mint, Minting, Replica, Room};
use crate::wire::rpc::ServeError;

/// The deadlines of one bunch differ by at most this part of the time that is left. Its timer goes by the earliest.
const DEADLINE_PARTS: u32 = 64;
/// Among how many of the latest bunches an entry looks for its own: clients may all have different deadlines.
const LOOKED_AT: usize = 8;

/// The puts of one node.
pub(crate) struct Table {
    pub(super) coordinator: Arc<Coordinator>,
    /// Those whose task has not begun yet.
    bunches: Mutex<Vec<Bunch>>,
}

impl Table {
    pub(crate) fn new(coordinator: Arc<Coordinator>) -> Arc<Self> {
        Arc::new(Self { coordinator, bunches: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Bunch>> {
        self.bunches.lock()
    }
}

/// The table while one request enters its keys, which keep their order.
pub(super) struct Entering<'a> {
    table: &'a Arc<Table>,
    bunches: MutexGuard<'a, Vec<Bunch>>,
    /// Whether a task is on its way already.
    has_turn: bool,
}

impl<'a> Entering<'a> {
    pub(super) fn new(table: &'a Arc<Table>) -> Self {
        let bunches = table.lock();
        Self { table, has_turn: !bunches.is_empty(), bunches }
    }

    /// Sees to it that what was added goes its way.
    pub(super) fn close(self) {
        let needs_turn = !self.has_turn && !self.bunches.is_empty();
        // A runtime that is going down drops the task at once, which takes the lock.
        drop(self.bunches);
        if needs_turn {
            // It runs when whoever is busy here has read all that came.
            self.table.coordinator.env.spawn("puts", Turn(Some(self.table.clone())).run());
        }
    }

    /// Adds an entry with the version that is to be named for it.
    pub(super) fn add(&mut self, entry: Entry, mint: Mint) {
        let deadline = entry.scope().deadline;
        let is_alike = |bunch: &&mut Bunch| bunch.deadline <= deadline && deadline <= bunch.deadline + bunch.slack;
        let alike = self.bunches.iter_mut().rev().take(LOOKED_AT).find(is_alike);
        match alike.and_then(|bunch| bunch.room.take(&mint).then_some(bunch)) {
            Some(bunch) => {
                bunch.entries.push(entry);
                bunch.mints.push(mint);
            }
            None => self.bunches.push(Bunch::of(entry, mint)),
        }
    }
}

/// Takes what is in the table, also if its task is dropped before it began: entries would keep their node alive for
/// ever.
struct Turn(Option<Arc<Table>>);

impl Turn {
    async fn run(mut self) {
        let Some(table) = self.0.take() else { return };
        let bunches = std::mem::take(&mut *table.lock());

        match <[Bunch; 1]>::try_from(bunches) {
            Ok([bunch]) => bunch.run(&table.coordinator.replica).await,
            Err(bunches) => {
                drop(join_all(bunches.into_iter().map(|bunch| bunch.run(&table.coordinator.replica))).await)
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(table) = &self.0 {
            let bunches = std::mem::take(&mut *table.lock());
            drop(bunches);
        }
    }
}

struct Bunch {
    deadline: Instant,
    /// How much later the deadline of an entry may be.
    slack: Duration,
    room: Room,
    entries: Vec<Entry>,
    /// One for each entry.
    mints: Vec<Mint>,
}

impl Bunch {
    fn of(entry: Entry, mint: Mint) -> Self {
        let scope = entry.scope();
        let slack = scope.deadline.saturating_duration_since(scope.arrived) / DEADLINE_PARTS;
        // Requests that come later may be due a little sooner.
        let deadline = scope.deadline - slack / 2;

        let mut room = Room::default();
        room.take(&mint);
        Self { deadline, slack, room, entries: vec![entry], mints: vec![mint] }
    }

    async fn run(self, replica: &Replica) {
        let Self { deadline, entries, mints, .. } = self;
        let mut timer = std::pin::pin!(tokio::time::sleep_until(deadline));

        let spans: Option<Vec<Span>> =
            tracing::enabled!(tracing::Level::DEBUG).then(|| entries.iter().map(Entry::storage_span).collect());
        let minted = tokio::select! {
            biased;
            minted = replica.mint(mints).instrument(tracing::debug_span!("puts", count = entries.len())) => minted,
            () = &mut timer => Err(slow_storage()),
        };
        drop(spans);

        let mut sent = match minted {
            Ok(minted) => send(entries, minted),
            Err(error) => return entries.into_iter().for_each(|entry| entry.end(Err(error.clone()))),
        };

        // Peers answer for many entries at once, so there are few looks.
        let answered = poll_fn(|context| {
            let decided = sent.extract_if(.., |(_, spread)| spread.poll_decision(context).is_ready());
            decided.for_each(|(entry, spread)| entry.decided(spread));
            if sent.is_empty() { Poll::Ready(()) } else { timer.as_mut().poll(context) }
        });
        answered.await;

        // Each has what is left until its own deadline.
        sent.into_iter().for_each(|(entry, spread)| entry.go_on_alone(Step::Finish(spread)));
    }
}

/// Sends the versions that were named to their replicas.
fn send(entries: Vec<Entry>, minted: Vec<Result<Minting, ServeError>>) -> Vec<(Entry, Arc<Spread>)> {
    let mut sent = Vec::with_capacity(entries.len());
    for (mut entry, minting) in entries.into_iter().zip(minted) {
        match minting {
            Ok(Minting::Done(minted)) => {
                let spread = entry.stored(minted);
                sent.push((entry, spread));
            }
            Ok(Minting::Behind(mint)) => entry.go_on_alone(Step::Learn(mint)),
            Err(error) => entry.end(Err(error)),
        }
    }
    sent
}
