//! The commands of one connection that have been admitted and not yet answered.
//!
//! Commands enter the window in the order of their arrival, may complete in any order, and leave it in the order of
//! their arrival again. A command on one key of an ordinary namespace first joins the queue of that key, so that it
//! holds up no command on another key. When the head of a queue can start, the commands behind it start with it as a
//! [`series`], if they are eligible.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::iter::successors;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use dynamomini_commands::args::Args;
use dynamomini_commands::command::{Command, KeyAccess, Run};
use dynamomini_commands::reply::{CommandError, CommandResult, Reply};
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_node::Receipt;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::budget::MemoryBudget;
use crate::call::Call;
use crate::dispatch::Started;
use crate::late::Arrival;
use crate::order::{Claim, PipelineOrder};
use crate::running::RunningSet;
use crate::scope::{CommandScope, GRANTS_CHANGED};
use crate::series::Eligibility;
use crate::server::Server;
use crate::state::ConnectionState;
use crate::{dispatch, late, limits, series};

/// A reply, with the connection settings that were in effect when its command was admitted.
pub(super) struct CompletedReply {
    pub(super) reply: Reply,
    /// The size that is charged to the [`MemoryBudget`].
    pub(super) bytes: usize,
    pub(super) resp3: bool,
    pub(super) wants_reply: bool,
    /// The time at which the command was admitted, unless it has completed without waiting.
    pub(super) admitted_at: Option<Instant>,
}

/// The context that an admitted command keeps until it has a result.
pub(super) struct Admission {
    pub(super) call: Call,
    pub(super) admitted_at: Instant,
    pub(super) receipt: Option<Receipt>,
    pub(super) state: Arc<ConnectionState>,
    pub(super) wants_reply: bool,
}

impl Admission {
    /// Ends the command's measurement, and charges its reply to the rate limits and the memory budget.
    fn complete(self, server: &Server, budget: &MemoryBudget, result: CommandResult) -> CompletedReply {
        let (mut reply, mut bytes) = Reply::from(result).enforce_size_limit();
        // A reply can be much larger than the values that it was computed from.
        let admitted = if self.call.command.access == KeyAccess::Read {
            budget.check_memory_limit(bytes)
        } else {
            budget.admit_write_reply(bytes)
        };
        if let Err(error) = admitted {
            reply = Reply::Error(error);
            bytes = 0;
        }
        if let Some(receipt) = self.receipt {
            receipt.charge_bytes(bytes);
        }
        let admitted_at = Some(self.admitted_at);
        self.call.end(server, &self.state, &reply);
        budget.add(bytes);
        CompletedReply { reply, bytes, resp3: self.state.resp3, wants_reply: self.wants_reply, admitted_at }
    }
}

/// A command in the queue of its key.
struct QueuedCommand {
    command: &'static Command,
    args: Args,
    admission: Admission,
    /// The timing of the input that contained the command.
    arrival: Arrival,
    /// Whether the command could not start at once, so that the checks of its admission may be out of date.
    has_waited: bool,
    /// Whether the command has been part of a series that was of no use.
    runs_alone: bool,
}

enum Stage {
    Queued(QueuedCommand),
    /// The context of a series is held by its future instead.
    Running(Option<Admission>),
    Completed(CompletedReply),
}

struct Slot {
    claim: Claim,
    stage: Stage,
    /// The sequence number of the latest command on the same key that was incomplete when this one was admitted.
    previous: Option<u64>,
    /// The sequence number of the next command on the same key.
    next: Option<u64>,
}

impl Slot {
    fn is_completed(&self) -> bool {
        matches!(self.stage, Stage::Completed(_))
    }

    fn queued(&self) -> Option<&QueuedCommand> {
        if let Stage::Queued(queued) = &self.stage { Some(queued) } else { None }
    }
}

/// A running command or series. Commands are identified by their sequence numbers.
enum Task {
    Command(u64, Started),
    Series(BoxFuture<'static, Completion>),
}

impl Future for Task {
    type Output = Completion;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Completion> {
        match self.get_mut() {
            Self::Command(sequence, command) => {
                command.poll_unpin(context).map(|result| Completion::Command(*sequence, result))
            }
            Self::Series(series) => series.poll_unpin(context),
        }
    }
}

/// The output of a [`Task`].
enum Completion {
    Command(u64, CommandResult),
    Series(Vec<(u64, QueuedCommand)>, series::Outcome),
}

pub(super) struct Window {
    server: Arc<Server>,
    budget: Arc<MemoryBudget>,
    slots: VecDeque<Slot>,
    /// The sequence number of the first slot, which is the number of commands that have left the window.
    oldest: u64,
    /// The number of slots in [`Stage::Queued`].
    queued_count: usize,
    running: RunningSet<Task>,
    /// The latest time at which a command or series has failed for lack of a quorum or of time.
    latest_failure: Option<Instant>,
}

impl Window {
    pub(super) fn new(server: Arc<Server>, budget: Arc<MemoryBudget>) -> Self {
        Self {
            server,
            budget,
            slots: VecDeque::new(),
            oldest: 0,
            queued_count: 0,
            running: RunningSet::new(),
            latest_failure: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.slots.len() >= limits::REDIS_IN_FLIGHT_MAX
    }

    /// Returns the sequence number of the next command to be answered.
    pub(super) fn oldest_sequence(&self) -> u64 {
        self.oldest
    }

    /// Returns the sequence number of the next command to be admitted.
    pub(super) fn next_sequence(&self) -> u64 {
        self.oldest + self.slots.len() as u64
    }

    /// Checks whether a command must stay outside the window until some command has left it.
    pub(super) fn conflicts_with(&self, claim: &Claim) -> bool {
        let order = self.server.settings.pipelines.unwrap_or(PipelineOrder::Writes);
        self.slots.iter().any(|earlier| earlier.claim.conflicts_with(claim, order))
    }

    /// Checks whether a command could enter the window if pipelines were concurrent.
    pub(super) fn would_admit_concurrently(&self, claim: &Claim) -> bool {
        !self.slots.iter().any(|earlier| earlier.claim.conflicts_with(claim, PipelineOrder::Concurrent))
    }

    /// Checks whether a queued command is going to add a script to the cache.
    pub(super) fn has_queued_script_source(&self) -> bool {
        let has_source = |queued: &QueuedCommand| matches!(queued.command.run, Run::Script(kind) if !kind.is_by_id);
        self.slots.iter().filter_map(Slot::queued).any(has_source)
    }

    /// Adds a reply that is already known.
    pub(super) fn push_reply(&mut self, completed: CompletedReply) {
        self.push(Claim::NONE, Stage::Completed(completed), None);
    }

    /// Adds a command and starts it. The futures of such commands are first polled in the order of these calls.
    pub(super) fn push_running(
        &mut self,
        claim: Claim,
        admission: Admission,
        run: impl FnOnce(CommandScope) -> Started,
    ) {
        let sequence = self.next_sequence();
        self.push(claim, Stage::Running(None), None);
        self.start(sequence, admission, run);
    }

    /// Adds a command on one key to the queue of that key. [`Self::start_queued`] starts it.
    pub(super) fn push_queued(
        &mut self,
        claim: Claim,
        admission: Admission,
        command: &'static Command,
        args: Args,
        arrival: Arrival,
    ) {
        debug_assert!(claim.key().is_some(), "only a command on one key has a queue");
        let sequence = self.next_sequence();
        let index = self.slots.iter().rposition(|slot| !slot.is_completed() && slot.claim.key() == claim.key());
        if let Some(index) = index {
            self.slots[index].next = Some(sequence);
        }

        let queued = QueuedCommand { command, args, admission, arrival, has_waited: false, runs_alone: false };
        self.push(claim, Stage::Queued(queued), index.map(|index| self.oldest + index as u64));
        self.queued_count += 1;
    }

    fn push(&mut self, claim: Claim, stage: Stage, previous: Option<u64>) {
        self.budget.add(claim.bytes);
        self.slots.push_back(Slot { claim, stage, previous, next: None });
    }

    /// Starts the queued commands whose turn has come.
    pub(super) fn start_queued(&mut self, is_output_full: bool) {
        for sequence in self.oldest..self.next_sequence() {
            if self.queued_count == 0 {
                return;
            }
            let Some(queued) = self.slot(sequence).and_then(Slot::queued) else { continue };

            // Replies pile up behind a slow command or a slow client. The oldest command needs no budget, because
            // its reply can be sent at once.
            let has_memory =
                || !is_output_full && (sequence == self.oldest || self.budget.fits(limits::REDIS_FLUSH_BYTES));
            if self.must_wait(sequence) || queued.has_waited && !has_memory() {
                if let Some(Slot { stage: Stage::Queued(queued), .. }) = self.slot_mut(sequence) {
                    queued.has_waited = true;
                }
            } else if let Err(error) = self.check_after_wait(sequence, queued) {
                self.reject(sequence, error);
            } else if let Some((key, sequences)) = self.series_from(sequence) {
                self.start_series(key, &sequences);
            } else if let Some(QueuedCommand { command, args, admission, .. }) = self.dequeue(sequence) {
                self.start(sequence, admission, |scope| dispatch::run(command, scope, args));
            }
        }
    }

    /// Fails all queued commands, because the client can no longer receive their replies.
    pub(super) fn reject_queued(&mut self) {
        for sequence in self.oldest..self.next_sequence() {
            if self.slot(sequence).and_then(Slot::queued).is_some() {
                self.reject(sequence, CommandError::unavailable("the connection was lost before the command started"));
            }
        }
    }

    /// Removes the oldest command once it has completed, and returns its reply. Returns `None` if another command has
    /// completed first, so that a queued command may be able to start. Never returns if the window is empty.
    /// Cancel-safe.
    pub(super) async fn next_reply(&mut self) -> Option<CompletedReply> {
        poll_fn(|context| {
            let mut has_progressed = false;
            while !self.slots.front().is_some_and(Slot::is_completed) {
                let Poll::Ready(completion) = self.running.poll_completed(context) else {
                    return if has_progressed && self.queued_count > 0 { Poll::Ready(None) } else { Poll::Pending };
                };
                self.record(completion);
                has_progressed = true;
            }

            let Some(Slot { claim, stage: Stage::Completed(completed), .. }) = self.slots.pop_front() else {
                return Poll::Ready(None);
            };
            self.budget.remove(claim.bytes);
            self.oldest += 1;
            if self.slots.is_empty() {
                // Start the ring at its first slot again, so that a client without a pipeline uses only that memory.
                self.slots.clear();
            }
            Poll::Ready(Some(completed))
        })
        .await
    }

    /// Returns the slot of a command, unless the command has left the window.
    fn slot(&self, sequence: u64) -> Option<&Slot> {
        self.slots.get(usize::try_from(sequence.checked_sub(self.oldest)?).ok()?)
    }

    fn slot_mut(&mut self, sequence: u64) -> Option<&mut Slot> {
        self.slots.get_mut(usize::try_from(sequence.checked_sub(self.oldest)?).ok()?)
    }

    /// Returns the incomplete commands that precede a command on its key, latest first.
    fn predecessors<'a>(&'a self, slot: &Slot) -> impl Iterator<Item = &'a Slot> {
        let previous = |slot: &Slot| self.slot(slot.previous?);
        successors(previous(slot), move |slot| previous(slot)).filter(|earlier| !earlier.is_completed())
    }

    /// Checks whether an earlier command on its key keeps a command from starting. Only reads may overlap.
    fn must_wait(&self, sequence: u64) -> bool {
        let Some(slot) = self.slot(sequence) else { return false };
        self.predecessors(slot).any(|earlier| slot.claim.writes || earlier.claim.writes || earlier.queued().is_some())
    }

    /// Checks that a command has not lost its grants in the queue, and that its client has not given up on it.
    fn check_after_wait(&self, sequence: u64, queued: &QueuedCommand) -> Result<(), CommandError> {
        if !queued.has_waited {
            return Ok(());
        }
        if self.budget.is_turn_revoked(sequence) {
            return Err(GRANTS_CHANGED);
        }
        // The command may have waited for any command that has failed since it was admitted.
        let mut arrival = queued.arrival;
        let admitted_at = queued.admission.admitted_at;
        if let Some(failed_at) = self.latest_failure.filter(|failed_at| *failed_at > admitted_at) {
            arrival.record_failure(admitted_at, failed_at);
        }
        if queued.command.has_effects() && arrival.is_late(&self.server, Instant::now()) {
            return Err(late::rejection(&self.server, "it was not executed"));
        }
        Ok(())
    }

    /// Returns the key and the commands of the series that starts with this command, if a series is worthwhile.
    fn series_from(&self, first: u64) -> Option<(Bytes, Vec<u64>)> {
        let head = self.slot(first)?;
        // A write must not overtake the reads that are still running.
        if head.next.is_none() || self.predecessors(head).next().is_some() {
            return None;
        }
        let key = head.claim.key()?;
        let admission = &head.queued()?.admission;
        let eligibility = Eligibility::of(&self.scope(first, admission), key);

        let mut sequences = Vec::new();
        let mut has_write = false;
        let mut bytes = 0;
        for sequence in successors(Some(first), |sequence| self.slot(*sequence)?.next) {
            let slot = self.slot(sequence)?;
            let Some(queued) = slot.queued() else { break };
            bytes += slot.claim.bytes;
            // Commands such as `SELECT`, `HELLO` and `CONSISTENCY` replace the state.
            let joins = Arc::ptr_eq(&queued.admission.state, &admission.state)
                && eligibility.includes(queued.command)
                && !queued.command.has_key_patterns(&queued.args)
                && !queued.runs_alone
                && bytes <= limits::REDIS_SERIES_BYTES_MAX
                && self.check_after_wait(sequence, queued).is_ok();
            if !joins {
                break;
            }
            has_write |= slot.claim.writes;
            sequences.push(sequence);
        }

        // Reads need no consensus, and run concurrently anyway.
        let is_worthwhile = sequences.len() > 1 && has_write;
        (is_worthwhile && self.budget.fits(limits::REDIS_SERIES_REPLY_MAX)).then(|| (key.clone(), sequences))
    }

    /// Takes a command out of its queue, and marks it as running.
    fn dequeue(&mut self, sequence: u64) -> Option<QueuedCommand> {
        let stage = std::mem::replace(&mut self.slot_mut(sequence)?.stage, Stage::Running(None));
        debug_assert!(matches!(stage, Stage::Queued(_)), "only a queued command can start");
        let Stage::Queued(mut queued) = stage else { return None };
        self.queued_count -= 1;
        if queued.has_waited {
            // The wait counts neither towards the command's deadline nor towards its duration in `SLOWLOG`.
            queued.admission.call.started = Instant::now();
        }
        Some(queued)
    }

    fn reject(&mut self, sequence: u64, error: CommandError) {
        if let Some(queued) = self.dequeue(sequence) {
            let completed = queued.admission.complete(&self.server, &self.budget, Err(error));
            self.set_stage(sequence, Stage::Completed(completed));
        }
    }

    fn scope(&self, sequence: u64, admission: &Admission) -> CommandScope {
        CommandScope {
            server: self.server.clone(),
            state: admission.state.clone(),
            started: admission.call.started,
            deadline: admission.call.started + self.server.settings.timeout,
            budget: self.budget.clone(),
            sequence,
        }
    }

    fn start(&mut self, sequence: u64, admission: Admission, run: impl FnOnce(CommandScope) -> Started) {
        self.running.push(Task::Command(sequence, run(self.scope(sequence, &admission))));
        self.set_stage(sequence, Stage::Running(Some(admission)));
    }

    fn start_series(&mut self, key: Bytes, sequences: &[u64]) {
        let members: Vec<_> =
            sequences.iter().filter_map(|sequence| Some((*sequence, self.dequeue(*sequence)?))).collect();
        let Some((sequence, first)) = members.first() else { return };
        let scope = self.scope(*sequence, &first.admission);
        self.running.push(Task::Series(Box::pin(async move {
            let commands: Vec<_> = members.iter().map(|(_, member)| (member.command, &member.args)).collect();
            let outcome = series::run(&scope, &key, &commands).await;
            Completion::Series(members, outcome)
        })));
    }

    /// Stores the replies of a command or series, and queues the commands that a series has not run again.
    fn record(&mut self, completion: Completion) {
        match completion {
            Completion::Command(sequence, result) => {
                let admission = match self.slot_mut(sequence) {
                    Some(Slot { stage: Stage::Running(admission), .. }) => admission.take(),
                    _ => None,
                };
                debug_assert!(admission.is_some(), "a command keeps its slot and its admission until it completes");
                let Some(admission) = admission else { return };
                let completed = admission.complete(&self.server, &self.budget, result);
                if matches!(&completed.reply, Reply::Error(error) if error.is_transient()) {
                    self.latest_failure = Some(Instant::now());
                }
                self.set_stage(sequence, Stage::Completed(completed));
            }
            Completion::Series(members, series::Outcome { results, has_failed }) => {
                coverage::reached_if(has_failed, Branch::SeriesFailed);
                if has_failed {
                    self.latest_failure = Some(Instant::now());
                }
                // Another series would probably fail, or be cut short, in the same way.
                let runs_alone = has_failed || results.len() < 2;
                let mut results = results.into_iter();
                for (sequence, member) in members {
                    let stage = match results.next() {
                        Some(result) => Stage::Completed(member.admission.complete(&self.server, &self.budget, result)),
                        None => Stage::Queued(QueuedCommand { has_waited: true, runs_alone, ..member }),
                    };
                    self.set_stage(sequence, stage);
                }
            }
        }
    }

    /// Sets the next stage of a running command.
    fn set_stage(&mut self, sequence: u64, stage: Stage) {
        debug_assert!(self.slot(sequence).is_some_and(|slot| matches!(slot.stage, Stage::Running(None))));
        self.queued_count += usize::from(matches!(stage, Stage::Queued(_)));
        if let Some(slot) = self.slot_mut(sequence) {
            slot.stage = stage;
        }
    }
}
