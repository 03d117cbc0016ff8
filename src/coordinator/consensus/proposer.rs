//! Drives [Paxos](super::paxos) for one batch of a key's operations.
//!
//! A batch first tries a fast round, which skips phase 1 of Paxos by assuming that the local record is current. If that
//! fails, the batch is either forwarded to the key's preferred owner, or this node runs full rounds until the batch is
//! decided. The operations of a [leader](super::Submitter::Leader) stay on this node, whichever owner is preferred.
//!
//! The proposer takes no step of the protocol itself. It admits each round ([`Proposer::check_proposer`]), passes events to
//! Paxos ([`Proposer::advance`]), performs the resulting actions ([`Proposer::perform`]), and pauses between rounds for as
//! long as the [contention policy](super::contention) says.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::pause;
use dynamomini_model::record;
use dynamomini_model::types::{Consistency, NamespacePolicy};
use dynamomini_model::version::Siblings;
use dynamomini_replica::fetch::is_large;
use dynamomini_replica::in_flight::WorkGuard;
use dynamomini_replica::locator::Owners;
use dynamomini_replica::quota::QuotaCheck;
use dynamomini_replica::read_gate::{ReadScope, RecoveryPhase};
use dynamomini_replica::stats::Stage;
use dynamomini_storage::Health;
use dynamomini_wire::consensus::Operation;
use dynamomini_wire::error::{ServeError, Verb};
use rand::RngExt;
use tokio::time::Instant;

use crate::call::{LocalCall, Response};
use crate::consensus::completion::Completion;
use crate::consensus::contention::{Conflict, ContentionPolicy};
use crate::consensus::delivery::Delivery;
use crate::consensus::evaluate::{Environment, Evaluation, evaluate};
use crate::consensus::forward;
use crate::consensus::owners::{Fitness, fitness, preferred_owner, prefers_another};
use crate::consensus::paxos::{Action, Base, Paxos, Preparation, RoundBatch, RoundContext};
use crate::consensus::round::Round;
use crate::key_queue::{Key, Pending};
use crate::machine::{Deferred, Event, StateMachine, Status, Step};
use crate::record_memory::RecordPermit;
use crate::shared::Shared;
use crate::{is_hopeless, limits, relay};

/// The state of one batch.
pub(super) struct Proposer {
    paxos: Paxos,
    contention: ContentionPolicy,
    /// Whether the key's other operations wait for this batch.
    has_queue: bool,
    /// Keeps an ownership change from removing this node from the key's owners while operations are in doubt, because
    /// only this proposer can find out whether they were applied.
    layout_guard: Option<WorkGuard>,
    /// The memory for the batch's value, if that is large.
    memory: Option<RecordPermit>,
    /// The current round, or `None` during the backoff between rounds.
    round: Option<Box<Round>>,
    phase: Option<Phase>,
    /// The delivery of the current round's proposal.
    delivery: Delivery,
}

/// The response for which a round waits. Every event moves the phase and its round, so their large parts are boxed.
enum Phase {
    /// The store's startup check, a higher ballot ceiling, or evictions. A new round starts afterwards.
    AwaitingStore(Deferred<()>),
    /// The memory for a large value. A new round starts afterwards.
    AwaitingMemory(Deferred<RecordPermit>),
    /// The end of another proposer's round. The timer starts a new round, which checks again.
    Deferring,
    ReadingBase,
    /// The local record, which saves the other owners from sending an equal one.
    ReadingKnownRecord(Deferred<Option<Bytes>>),
    /// The promises, which were requested at this time.
    Preparing(Instant),
    /// Whether the only replica's record is corrupt, after phase 1 has failed with the error.
    CheckingSoleCopy(Box<ServeError>, Deferred<bool>),
    RunningScripts(Box<Base>, Deferred<Evaluation>),
    /// The votes on a proposal, or the confirmations of a record.
    Voting,
    Completing(Completion),
}

/// The result of a step that did not fail.
enum StepOutcome {
    Waiting(Phase),
    /// The batch needs another round right away.
    NextRound,
    /// The fast round encountered a write in progress and has sent no proposal.
    Busy,
    /// Every operation has a response or was forwarded.
    Finished,
}

/// The reason why a round failed.
#[derive(Debug)]
enum Failure {
    /// Another proposer interfered, or the owners hold different records. An immediate retry may succeed.
    Conflict,
    Error(ServeError),
}

impl From<ServeError> for Failure {
    fn from(error: ServeError) -> Self {
        Self::Error(error)
    }
}

impl StateMachine for Proposer {
    fn handle(&mut self, event: Event, step: &mut Step<'_>) -> Status {
        if matches!(event, Event::Start) && !self.has_queue && !self.enqueue(step) {
            return Status::Done;
        }

        let mut current = self.round.take().zip(self.phase.take()).map(|(round, phase)| {
            let progress = self.advance(&round, phase, event, step);
            (round, progress)
        });
        while let Some((round, progress)) = current.take().or_else(|| self.start_round(step)) {
            let backoff = match progress {
                Ok(StepOutcome::Waiting(phase)) => {
                    (self.round, self.phase) = (Some(round), Some(phase));
                    return Status::Running;
                }
                Ok(StepOutcome::Finished) => break,
                Ok(StepOutcome::NextRound) => Duration::ZERO,
                Ok(StepOutcome::Busy) => match self.contention.after_busy() {
                    Some(backoff) => backoff,
                    None => self.on_failure(&round, Failure::Conflict, step),
                },
                Err(failure) => self.on_failure(&round, failure, step),
            };
            self.delivery = Delivery::default();
            if !backoff.is_zero() && !self.paxos.batch.operations.is_empty() {
                step.next_phase();
                step.set_timer(step.now + backoff);
                return Status::Running;
            }
        }
        self.release_queue(step);
        Status::Done
    }
}

impl Proposer {
    pub(super) fn new(key: Key, pending: Pending) -> Self {
        Self::of_batch(RoundBatch::new(key, vec![pending]), false)
    }

    fn of_batch(batch: RoundBatch, has_queue: bool) -> Self {
        Self {
            paxos: Paxos::new(batch),
            contention: ContentionPolicy::default(),
            has_queue,
            layout_guard: None,
            memory: None,
            round: None,
            phase: None,
            delivery: Delivery::default(),
        }
    }

    /// Forwards a new operation, or queues it behind the key's running batch. Returns whether it can run now instead.
    fn enqueue(&mut self, step: &mut Step<'_>) -> bool {
        let (shared, key) = (step.shared, &self.paxos.batch.key);
        let view = shared.view();
        let owners = Owners::at(&view, &key.namespace, key.location.position).read;
        if !owners.contains(&shared.id) || shared.is_contended(&key.location) && prefers_another(shared, owners) {
            self.forward(step);
        }
        if !self.paxos.batch.operations.is_empty() {
            step.queues().to_propose.join(&self.paxos.batch.key, &mut self.paxos.batch.operations);
        }
        self.has_queue = !self.paxos.batch.operations.is_empty();
        self.has_queue
    }

    /// Starts the key's next batch, if there is one.
    fn release_queue(&mut self, step: &mut Step<'_>) {
        if std::mem::take(&mut self.has_queue)
            && let Some(operations) = step.queues().to_propose.next_batch(&self.paxos.batch.key)
        {
            let span = operations[0].span.clone();
            step.start(Self::of_batch(RoundBatch::new(self.paxos.batch.key.clone(), operations), true), span);
        }
    }

    /// Forwards the operations that need not run on this node.
    fn forward(&mut self, step: &mut Step<'_>) {
        let batch = &mut self.paxos.batch;
        debug_assert_eq!(batch.in_doubt, 0, "an operation stays with the proposer that may have applied it");
        for pending in batch.operations.extract_if(.., |pending| pending.may_be_forwarded()) {
            forward::start(batch.key.clone(), pending, step);
        }
    }

    /// Starts the next round. Returns `None` if no operation is left for this node.
    fn start_round(&mut self, step: &mut Step<'_>) -> Option<(Box<Round>, Result<StepOutcome, Failure>)> {
        step.next_phase();
        if self.paxos.batch.in_doubt == 0 {
            for pending in self.paxos.batch.operations.extract_if(.., |pending| pending.deadline <= step.now) {
                let text = "timed out waiting for earlier operations on the same key";
                (pending.respond)(Err(ServeError::Overloaded(text.into())));
            }
        }
        if self.paxos.batch.operations.is_empty() {
            return None;
        }

        let round =
            Round::start(&self.paxos.batch.key, &self.paxos.batch.operations, self.contention.avoids_relays(), step);
        let started = round.and_then(|round| {
            let progress = match self.check_proposer(&round, step)? {
                Some(progress) => Ok(progress),
                None => self.run_round(&round, step),
            };
            Ok((round, progress))
        });
        started.inspect_err(|error| self.paxos.batch.fail(error)).ok()
    }

    /// Checks that this node can propose in a round. Returns `None` if it can do so now.
    fn check_proposer(&mut self, round: &Round, step: &mut Step<'_>) -> Result<Option<StepOutcome>, ServeError> {
        let (shared, owners, deadline) = (step.shared, round.owners().read, round.deadline());
        if deadline <= step.now {
            return Err(ServeError::Overloaded("timed out waiting for consensus on the key".into()));
        }
        self.paxos.batch.check_namespace(&round.view)?;
        let readable = shared.replica.check_readable(ReadScope::Key(&round.key.key));
        let gate = shared.replica.gate();
        if readable.is_err() && gate.phase() == RecoveryPhase::Checking && !gate.is_check_overdue() {
            let checked = step.defer(async move |shared| {
                match shared.replica.wait_until_readable(ReadScope::Any, deadline).await {
                    Err(error) if Instant::now() >= deadline => Err(error),
                    _ => Ok(()),
                }
            });
            return Ok(Some(StepOutcome::Waiting(Phase::AwaitingStore(checked))));
        }

        let is_owner = owners.contains(&shared.id);
        let own = if is_owner { fitness(shared, shared.id) } else { Fitness::Unhealthy };
        let has_fitter_owner = || preferred_owner(shared, owners).is_some_and(|(best, _)| best < own);
        // The key may have become contended while this batch was waiting in the queue or for another proposer.
        let should_yield = || shared.is_contended(&self.paxos.batch.key.location) && prefers_another(shared, owners);
        // The other owners send no prepare to a node whose store is down, so it would keep aborting rounds that it cannot see.
        let is_left_out = own == Fitness::Unhealthy
            && self.paxos.batch.in_doubt == 0
            && matches!(shared.replica.health(), Health::Down { .. })
            && round.voters().has_quorum(round.majority, |node| node != shared.id && round.voters().contains(node));
        let is_unfit = is_left_out || own != Fitness::Healthy && has_fitter_owner();
        if self.paxos.batch.in_doubt == 0 && (is_unfit || should_yield()) {
            self.forward(step);
            if self.paxos.batch.operations.is_empty() {
                return Ok(Some(StepOutcome::Finished));
            }
        }
        let is_resolving = self.paxos.batch.in_doubt > 0 && round.owners().other.contains(&shared.id);
        if !is_owner && !is_resolving {
            return Err(ServeError::Unavailable("this node does not own the key".into()));
        }
        readable?;
        if is_left_out {
            return Err(ServeError::Unavailable("the store of this node is down".into()));
        }

        // Writes must not outpace eviction. An eviction is a delete, and never waits.
        let may_add = |pending: &Pending| match pending.operation() {
            Operation::Write(write) => write.value.is_some(),
            operation => *operation != Operation::Read,
        };
        let first = &self.paxos.batch.operations[0];
        let may_wait = || {
            step.since(first.sent)
                < limits::EVICTION_WAIT_MAX.min(first.deadline.saturating_duration_since(step.now) / 2)
        };
        if !self.paxos.batch.is_from_leader()
            && shared.replica.is_eviction_behind(&round.key.key)
            && self.paxos.batch.operations.iter().all(may_add)
            && may_wait()
        {
            let paused = step.defer(async |_| {
                pause(limits::EVICTION_POLL_INTERVAL).await;
                Ok(())
            });
            return Ok(Some(StepOutcome::Waiting(Phase::AwaitingStore(paused))));
        }

        // A batch that has to wait for memory should do so before it reads the record. Phase 1 reads the whole record
        // even for a delete.
        if self.paxos.is_fast() && self.paxos.batch.is_overwrite() {
            return Ok(None);
        }
        let stored = shared.replica.large_record_bytes(&round.key);
        let needed = stored.filter(|_| !self.paxos.is_fast() || self.paxos.batch.needs_value(shared.interpreter()));
        Ok(needed.and_then(|bytes| self.reserve(round, bytes, step)))
    }

    /// Ensures that the batch has memory for a value of this size. Otherwise, returns the phase that waits for the memory,
    /// and the round must end without a proposal.
    fn reserve(&mut self, round: &Round, bytes: usize, step: &mut Step<'_>) -> Option<StepOutcome> {
        let missing = bytes.saturating_sub(self.memory.as_ref().map_or(0, RecordPermit::bytes));
        if !is_large(missing) || self.paxos.batch.is_from_leader() {
            return None;
        }
        // Batches that kept their permits while they waited for larger ones could block each other.
        drop(self.memory.take());
        self.memory = step.shared.round_memory.try_reserve(bytes);
        if self.memory.is_some() {
            return None;
        }
        coverage::reached(Branch::LargeRoundQueued);
        step.next_phase();
        let deadline = round.deadline();
        let permit = step.defer(async move |shared| shared.round_memory.reserve(bytes, deadline).await);
        Some(StepOutcome::Waiting(Phase::AwaitingMemory(permit)))
    }

    /// Takes the first step of a round that was admitted.
    fn run_round(&mut self, round: &Round, step: &mut Step<'_>) -> Result<StepOutcome, Failure> {
        round.check_reachable(step)?;
        let shared = step.shared;
        let context = &round.context(step);
        if self.paxos.is_fast() {
            let action = self.paxos.fast_round(context);
            return self.perform(round, context, action, step);
        }

        let promise_age = self.paxos.rival_promise(context).map(|promise| step.since(promise.made));
        let timing = round.timing(step);
        if let Some(pause) = self.contention.defer(step.now.into_std(), promise_age, timing, || random(shared)) {
            coverage::reached(Branch::RoundDeferred);
            step.set_timer(round.deadline().min(step.now + pause));
            return Ok(StepOutcome::Waiting(Phase::Deferring));
        }
        let steps = self.contention.ballot_steps(|range| shared.env.rng("ballot").random_range(range));
        let action = self.paxos.full_round(context, steps);
        self.perform(round, context, action, step)
    }

    /// Handles a round that has failed. Returns the backoff before the next round, which is needed unless the batch is
    /// empty afterwards.
    fn on_failure(&mut self, round: &Round, failure: Failure, step: &mut Step<'_>) -> Duration {
        let shared = step.shared;
        let is_preferred = !prefers_another(shared, round.owners().read);
        let is_in_doubt = self.paxos.batch.in_doubt > 0;
        tracing::debug!(
            request = %round.scope.trace,
            node = %shared.id,
            bucket = %round.key.bucket,
            is_preferred,
            in_doubt = self.paxos.batch.in_doubt,
            took = ?step.since(round.scope.arrived),
            ?failure,
            "consensus round failed"
        );
        if is_in_doubt {
            self.layout_guard.get_or_insert_with(|| round.layout_guard.clone());
        }

        let timing = round.timing(step);
        let (backoff, error) = match failure {
            Failure::Conflict => {
                let was_fast = self.paxos.is_fast();
                coverage::reached_if(was_fast, Branch::FullRoundAfterConflict);
                shared.meters.consensus_conflicts.increment();
                let is_unseen = !self.paxos.has_seen_rival(&round.context(step))
                    && round.owners().read.iter().any(|node| shared.peer(*node).may_be_cut_off());
                let unseen = shared.count_unseen(&self.paxos.batch.key.location, is_unseen);
                shared.mark_contended(&self.paxos.batch.key.location);
                if !is_in_doubt && !is_preferred {
                    self.forward(step);
                }

                let relay_time = relay::processing_time(shared);
                let conflict = Conflict { was_fast, is_preferred, is_in_doubt, unseen, relay_time };
                let backoff = self.contention.after_conflict(conflict, timing, || random(shared));
                coverage::reached_if(backoff.is_none(), Branch::ContentionTimeout);
                (backoff, None)
            }
            Failure::Error(error) if self.must_resolve(&error, shared) => {
                (self.contention.after_error(timing, || random(shared)), Some(error))
            }
            Failure::Error(error) => (None, Some(error)),
        };
        self.paxos.require_full_round();
        if backoff.is_none() {
            let text = "timed out because of contention: other nodes are writing the same key";
            self.paxos.batch.fail(&error.unwrap_or_else(|| ServeError::Overloaded(text.into())));
        }
        backoff.unwrap_or_default()
    }

    /// Checks whether the batch must keep trying after an error, for the sake of commands that may have been stored.
    ///
    /// A client can safely retry a write, but not a command: only this proposer can find out whether the command was
    /// applied. Owners that are down may return in time, but a full store does not recover before the deadline.
    fn must_resolve(&self, error: &ServeError, shared: &Shared) -> bool {
        let batch = &self.paxos.batch;
        let stays_full = || {
            let key = (&batch.key.namespace, &*batch.operations[0].submission.key);
            error.has_full_owner() && is_hopeless(shared, key, (Verb::Write, Some(Consistency::Quorum)), true, error)
        };
        batch.in_doubt > 0 && batch.operations.iter().any(Pending::is_command) && error.is_retryable() && !stays_full()
    }

    /// Passes an event to the phase that waits for it.
    fn advance(
        &mut self,
        round: &Round,
        phase: Phase,
        event: Event,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        let is_timeout = matches!(event, Event::Timeout);
        let context = &round.context(step);
        let action = match (phase, event) {
            (Phase::AwaitingStore(mut ready), _) => {
                ready.take()?;
                Action::NextRound
            }
            (Phase::AwaitingMemory(mut permit), _) => {
                self.memory = Some(permit.take()?);
                Action::NextRound
            }
            (Phase::Deferring, _) => Action::NextRound,
            (Phase::ReadingBase, Event::Response(_, Response::Base(Ok(base)))) => {
                self.paxos.on_local_record(context, step.shared.replica.decode_base(&round.key, base).ok())
            }
            (Phase::ReadingBase, _) => self.paxos.on_local_record(context, None),
            (Phase::ReadingKnownRecord(mut known), _) => {
                return Ok(self.prepare(round, context, known.take().ok().flatten(), step));
            }
            (Phase::Preparing(started), event) => {
                match event {
                    Event::Response(node, Response::Prepared(prepared)) => {
                        if let Some(header) = self.paxos.on_prepared(context, node, prepared) {
                            round.transfer().pull(node, header, step);
                        }
                    }
                    Event::Response(_, Response::Pulled(node, state)) => self.paxos.on_pulled(node, state),
                    _ => {}
                }
                let action = self.paxos.poll(context, is_timeout);
                if let Action::Wait(wait) = action {
                    round.wait(wait, self.paxos.tally(), step);
                    return Ok(StepOutcome::Waiting(Phase::Preparing(started)));
                }
                step.shared.record_stage(&round.scope.stages, Stage::PutReserve, step.since(started));
                action
            }
            (Phase::CheckingSoleCopy(error, mut is_corrupt), _) => match is_corrupt.take() {
                Ok(true) => Action::Evaluate(Base::Lost(*error)),
                _ => Action::Fail(*error),
            },
            (Phase::RunningScripts(base, mut evaluation), _) => {
                let evaluation = evaluation.take()?;
                if round.deadline() <= step.now {
                    return Err(ServeError::Overloaded("the deadline passed while a script was running".into()).into());
                }
                return self.on_evaluated(round, context, *base, evaluation, step);
            }
            (Phase::Voting, event) => {
                match event {
                    Event::Response(node, Response::Fetched(found)) => {
                        self.paxos.on_confirmation(node, found.map(|found| found.fetched));
                    }
                    Event::Response(node, response) => {
                        let count = |node, vote| self.paxos.on_vote(context, node, vote);
                        self.delivery.on_response(round, node, response, step, count);
                    }
                    Event::Start | Event::Timeout => {}
                }
                self.paxos.poll(context, is_timeout)
            }
            (Phase::Completing(completion), event) => return Ok(self.complete(round, completion, Some(event), step)),
        };
        self.perform(round, context, action, step)
    }

    /// Performs the actions of Paxos until the round has to wait or has ended.
    fn perform(
        &mut self,
        round: &Round,
        context: &RoundContext<'_>,
        mut action: Action,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        let shared = step.shared;
        let phase = loop {
            match action {
                Action::ReadBase { header_only } => {
                    step.call_local(LocalCall::ReadBase { key: round.key.clone(), header_only });
                    step.set_timer(round.deadline());
                    break Phase::ReadingBase;
                }
                Action::Evaluate(base) => return self.evaluate(round, context, base, step),
                Action::RaiseCeiling(ballot) => {
                    round.begin_phase(step);
                    let raised = step.defer(async move |shared| shared.replica.raise_ceiling(ballot).await);
                    break Phase::AwaitingStore(raised);
                }
                Action::Prepare => return Ok(self.read_known_record(round, context, step)),
                Action::Confirm { header_only } => round.request_confirmations(header_only, step),
                Action::Propose(preparation) => {
                    if matches!(preparation, Preparation::Skipped { .. }) {
                        shared.meters.consensus_fast_rounds.increment();
                    }
                    round.begin_phase(step);
                    if let Some(proposed) = self.paxos.proposed() {
                        self.delivery = Delivery::start(round, proposed, preparation, step);
                    }
                }
                Action::VoteLocally(proposal) => step.vote_locally(proposal),
                Action::Wait(wait) => {
                    round.wait(wait, self.paxos.tally(), step);
                    break Phase::Voting;
                }
                Action::AwaitOwnVote => {
                    step.set_timer(round.deadline());
                    break Phase::Voting;
                }
                Action::CheckSoleCopy(tally) => {
                    let error = Box::new(round.quorum_error(&tally, step));
                    step.next_phase();
                    let key = round.key.clone();
                    let is_corrupt = step.defer(async move |shared| {
                        Ok(shared.replica.context(&key).await.is_ok_and(|context| context.is_none()))
                    });
                    break Phase::CheckingSoleCopy(error, is_corrupt);
                }
                Action::Chosen(decision, proposed) => {
                    let operations = self.take_decided(decision.outcomes.len(), step);
                    // The old value is gone, so other rounds need not wait until a slow owner has voted.
                    if round.needed == round.majority && !is_large(proposed.record().len()) {
                        self.memory = None;
                    }
                    step.set_timer(round.deadline());
                    let delivery = std::mem::take(&mut self.delivery);
                    let completion = Completion::new(round, proposed, delivery, decision, operations, step);
                    return Ok(self.complete(round, completion, None, step));
                }
                Action::Unchanged(decision) => {
                    let operations = self.take_decided(decision.outcomes.len(), step);
                    decision.respond(operations, &Ok(0));
                    return Ok(StepOutcome::Finished);
                }
                Action::NextRound => return Ok(StepOutcome::NextRound),
                Action::Busy => return Ok(StepOutcome::Busy),
                Action::Conflict => return Err(Failure::Conflict),
                Action::NoQuorum(tally) => return Err(round.quorum_error(&tally, step).into()),
                Action::Fail(error) => return Err(error.into()),
            }
            action = self.paxos.poll(context, false);
        };
        Ok(StepOutcome::Waiting(phase))
    }

    /// Starts phase 1, after reading the local record if it would be costly for the other owners to send theirs.
    fn read_known_record(&mut self, round: &Round, context: &RoundContext<'_>, step: &mut Step<'_>) -> StepOutcome {
        let shared = step.shared;
        shared.meters.consensus_full_rounds.increment();
        // A leader writes its key continuously, and each write takes a full round during an ownership change. The other
        // owners should not return the record that often, even if it is small.
        let is_costly = self.paxos.batch.is_from_leader() || shared.replica.has_large_record(&round.key);
        if !is_costly && !context.voters.iter().any(|node| round.view.is_remote(node)) {
            return self.prepare(round, context, None, step);
        }
        let key = round.key.clone();
        let known = step.defer(async move |shared| shared.replica.read_known(key).await);
        round.start_grace_period(step);
        StepOutcome::Waiting(Phase::ReadingKnownRecord(known))
    }

    fn prepare(
        &mut self,
        round: &Round,
        context: &RoundContext<'_>,
        known: Option<Bytes>,
        step: &mut Step<'_>,
    ) -> StepOutcome {
        round.request_promises(&self.paxos.prepare(context, known), step);
        StepOutcome::Waiting(Phase::Preparing(step.now))
    }

    /// Applies the operations of the batch to `base` in order, as many as fit into one proposal.
    fn evaluate(
        &mut self,
        round: &Round,
        context: &RoundContext<'_>,
        base: Base,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        let shared = step.shared;
        let batch = &self.paxos.batch;
        let empty = Siblings::new();
        let state = base.state().unwrap_or(&empty);
        let quota = shared.replica.quota_check(&round.key.key).filter(|_| !batch.is_from_leader());
        let is_reserved = record::is_reserved(&round.key.key);
        let operations = batch.histories(context, &base);
        if !batch.operations.iter().any(|pending| shared.has_script(&pending.submission)) {
            let environment = environment(shared, &round.policy, quota.as_ref(), is_reserved, &|_| true);
            let evaluation = evaluate(state, operations, environment);
            return self.on_evaluated(round, context, base, evaluation, step);
        }

        // Scripts run outside the network threads. Evaluation normally stops after `SCRIPT_BATCH_TIME`, and the
        // remaining operations move to a later batch. Operations that were part of an earlier proposal must be
        // evaluated even after that time, because only this batch tracks the earlier proposals.
        let operations: Vec<_> = operations.map(|(submission, history)| (submission.clone(), history)).collect();
        let (state, policy, deadline, required) =
            (state.clone(), round.policy.clone(), round.deadline(), batch.in_doubt);
        step.next_phase();
        let evaluation = step.defer(async move |shared| {
            let worker = shared.clone();
            let job = move || {
                let slice_end = Instant::now() + limits::SCRIPT_BATCH_TIME;
                let has_time = |index| Instant::now() < if index < required { deadline } else { slice_end };
                let operations = operations.iter().map(|(submission, history)| (submission, history.clone()));
                evaluate(&state, operations, environment(&worker, &policy, quota.as_ref(), is_reserved, &has_time))
            };
            shared.run_scripts(deadline, job).await
        });
        Ok(StepOutcome::Waiting(Phase::RunningScripts(Box::new(base), evaluation)))
    }

    fn on_evaluated(
        &mut self,
        round: &Round,
        context: &RoundContext<'_>,
        base: Base,
        evaluation: Evaluation,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        // A short command can create a large value. A delete needs neither the old value nor a new one.
        let batch = &self.paxos.batch;
        let old_bytes = base.state().map_or(0, Siblings::value_bytes);
        let uses_old = is_large(old_bytes) && !batch.is_overwrite() && batch.needs_value(context.interpreter);
        let new_bytes = evaluation.new.as_ref().and_then(|new| new.value.as_ref()).map_or(0, Bytes::len);
        if let Some(waiting) = self.reserve(round, if uses_old { old_bytes.max(new_bytes) } else { new_bytes }, step) {
            return Ok(waiting);
        }

        let action = self.paxos.on_evaluated(context, base, evaluation, step.shared.env.wall_ms())?;
        self.perform(round, context, action, step)
    }

    /// Takes the first `count` operations, and returns those that did not fit into the proposal to the key's queue.
    fn take_decided(&mut self, count: usize, step: &mut Step<'_>) -> Vec<Pending> {
        step.queues().to_propose.push_front(&self.paxos.batch.key, self.paxos.batch.operations.split_off(count));
        step.shared.meters.consensus_operations.count(count);
        std::mem::take(&mut self.paxos.batch.operations)
    }

    /// Waits for the owners outside the majority. The key's next batch waits only for this node's own vote.
    fn complete(
        &mut self,
        round: &Round,
        mut completion: Completion,
        event: Option<Event>,
        step: &mut Step<'_>,
    ) -> StepOutcome {
        let status = completion.handle(round, event, step);
        if !completion.blocks_key(step) {
            self.release_queue(step);
        }
        if status == Status::Done { StepOutcome::Finished } else { StepOutcome::Waiting(Phase::Completing(completion)) }
    }
}

/// Returns a random number for the contention policy.
fn random(shared: &Shared) -> f64 {
    shared.env.rng("backoff").random_range(0.0..1.0)
}

/// Returns the inputs for one evaluation of a batch.
fn environment<'a>(
    shared: &'a Shared,
    policy: &'a NamespacePolicy,
    quota: Option<&'a QuotaCheck>,
    is_reserved: bool,
    has_time: &'a dyn Fn(usize) -> bool,
) -> Environment<'a> {
    let time = shared.env.time_bounds();
    Environment {
        policy,
        interpreter: shared.interpreter(),
        quota,
        is_reserved,
        now_ms: time.map_or(0, |time| time.earliest_ms),
        ttl_start_ms: time.map(|time| time.latest_ms),
        id: shared.next_id(),
        has_time,
    }
}
