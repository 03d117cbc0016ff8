//! Runs consensus on one batch of a key's operations.
//!
//! A batch first tries a fast round, which skips phase 1 of Paxos by assuming that the local record is current. If that
//! fails, the batch is either forwarded to the key's preferred owner, or this node runs full rounds until the batch is
//! decided. The operations of a [leader](super::Submitter::Leader) stay on this node, whichever owner is preferred.
//!
//! | Round | Steps |
//! |---|---|
//! | Fast | [`Proposer::fast_round`], [`Proposer::on_local_record`], [`Proposer::finish_fast_round`] |
//! | Full | [`Proposer::full_round`], [`Proposer::on_promises`], [`Proposer::finish_full_round`] |
//! | Both | [`Proposer::on_votes`], and then the [completion](super::completion) |

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{millis, pause};
use dynamomini_model::record;
use dynamomini_model::types::{Consistency, NamespacePolicy};
use dynamomini_model::version::{Ballot, NewValue, Siblings};
use dynamomini_replica::acceptor::{Ticket, Unconfirmed};
use dynamomini_replica::fetch::is_large;
use dynamomini_replica::in_flight::WorkGuard;
use dynamomini_replica::locator::Owners;
use dynamomini_replica::quota::QuotaCheck;
use dynamomini_replica::read_gate::{ReadScope, RecoveryPhase};
use dynamomini_replica::voting::LocalRecord;
use dynamomini_storage::Health;
use dynamomini_wire::consensus::{Operation, Unprepared};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::Fetched;
use rand::RngExt;
use tokio::time::Instant;

use crate::call::{LocalCall, Response};
use crate::consensus::batch::{Base, RoundBatch, Undecided};
use crate::consensus::completion::{Completion, Decision};
use crate::consensus::evaluate::{Environment, Evaluation, Outcome, evaluate};
use crate::consensus::owners::{Fitness, fitness, preferred_owner, prefers_another};
use crate::consensus::promises::Promises;
use crate::consensus::round::{Failure, Preparation, Proposed, Round};
use crate::key_queue::{Key, Pending};
use crate::machine::{Deferred, Event, StateMachine, Status, Step};
use crate::quorum::Tally;
use crate::record_memory::RecordPermit;
use crate::shared::Shared;
use crate::{is_hopeless, limits, relay};

/// The maximum number of times that a fast round is retried after finding another write to the key in progress. Such a
/// round has sent no proposal.
const FAST_RETRIES: u32 = 2;

/// The lower and upper limit for the backoff between rounds. Within these limits, the backoff is proportional to the
/// duration of a round.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The upper bound of the random amount by which phase 1 (prepare) raises the ballot. Randomness breaks ties between
/// proposers. A large step also lets this node overtake another proposer that keeps raising the ballot by one in fast
/// rounds.
const BALLOT_STEPS_MAX: u64 = 1024;
/// The additional amount for each failed round of a batch. It favors the batch that has failed more often.
const BALLOT_STEPS_PER_FAILURE: u64 = 4 * BALLOT_STEPS_MAX;

/// The age, in round trips to the farthest owner, from which a promise no longer counts as a round in progress. The
/// proposal arrives one round trip after the prepare, unless its proposer has failed or had nothing to propose.
/// A lost packet delays the proposal by several round trips, so each failed round of the waiting batch adds one.
const PROMISE_ROUND_TRIPS: RangeInclusive<u32> = 2..=6;
/// The number of rounds of other proposers for which a full round waits at most.
const DEFERRAL_ROUNDS: u32 = 3;
/// The round trips that a proposer behind a cut link needs after its prepare: one to adopt the base, and one to change it.
const HIDDEN_ROUND_TRIPS: u32 = 2;
/// The number of consecutive conflicts with unseen rounds that indicates such a proposer. Lost packets cause single ones.
const HIDDEN_CONFLICTS: u8 = 4;
/// The number of failed rounds from which two proposers are assumed to keep aborting each other.
const DUEL_FAILURES: u32 = 2;
/// The round trips of a full round that waits for neither a link nor a disk.
const FULL_ROUND_TRIPS: u32 = 2;

/// The state of one batch.
pub(super) struct Proposer {
    batch: RoundBatch,
    /// Whether the key's other operations wait for this batch.
    has_queue: bool,
    /// Whether the next round may skip phase 1.
    is_fast: bool,
    fast_retries: u32,
    failures: u32,
    /// The duration of the latest full round that has ended in a conflict.
    lost_round_time: Duration,
    /// Whether a slow relay may be the reason why the batch keeps losing its rounds.
    avoids_relays: bool,
    /// The ballot of this batch's latest round.
    ballot: Ballot,
    /// The ticket of the base of this batch's latest fast round.
    ticket: Option<Ticket>,
    /// The time from which the next full round no longer waits for another proposer.
    defer_until: Option<Instant>,
    /// Keeps an ownership change from removing this node from the key's owners while operations are in doubt, because
    /// only this proposer can find out whether they were applied.
    layout_guard: Option<WorkGuard>,
    /// The memory for the batch's value, if that is large.
    memory: Option<RecordPermit>,
    /// The current round, or `None` during the backoff between rounds.
    round: Option<Box<Round>>,
    phase: Option<Phase>,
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
    ReadingKnownRecord(Ballot, Deferred<Option<Bytes>>),
    Preparing(Box<Promises>),
    /// Whether the only replica's record is corrupt, after phase 1 has failed with the error.
    CheckingSoleCopy(Ballot, Box<ServeError>, Deferred<bool>),
    RunningScripts(Box<Base>, Deferred<Evaluation>),
    /// The other owners' confirmations of a record that the batch does not change.
    Confirming(Tally, Fetched, Decision),
    Accepting(Box<Proposed>, Purpose),
    /// This node's own vote on a record that it has proposed again.
    Adopting(Box<Proposed>),
    Completing(Completion),
}

/// The meaning of a proposal for the batch.
enum Purpose {
    /// The proposal applies the batch.
    Change(Undecided),
    /// The proposal repeats the base, which decides a batch that changes nothing.
    Decide(Vec<Outcome>),
    /// The proposal repeats the base to ensure that it is chosen. The batch itself still has to be proposed.
    Adopt,
}

/// The result of a step that did not fail.
#[expect(clippy::large_enum_variant, reason = "the large variant is the common one, and is never stored")]
enum StepOutcome {
    Waiting(Phase),
    /// The batch needs another round right away.
    NextRound {
        is_fast: bool,
    },
    /// The fast round encountered a write in progress and has sent no proposal.
    Busy,
    /// Every operation has a response or was forwarded.
    Finished,
}

const NEEDS_FULL_ROUND: Result<StepOutcome, Failure> = Ok(StepOutcome::NextRound { is_fast: false });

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
                Ok(StepOutcome::NextRound { is_fast }) => {
                    self.is_fast = is_fast;
                    continue;
                }
                Ok(StepOutcome::Busy) if self.fast_retries < FAST_RETRIES => {
                    self.fast_retries += 1;
                    BACKOFF_MIN
                }
                Ok(StepOutcome::Busy) => self.on_failure(&round, Failure::Conflict, step),
                Err(failure) => self.on_failure(&round, failure, step),
            };
            if !backoff.is_zero() && !self.batch.operations.is_empty() {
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
        let (fast_retries, failures, ticket, defer_until, layout_guard, round, phase) = Default::default();
        Self {
            batch,
            has_queue,
            is_fast: true,
            fast_retries,
            failures,
            lost_round_time: Duration::ZERO,
            avoids_relays: false,
            ballot: Ballot::NONE,
            ticket,
            defer_until,
            layout_guard,
            memory: None,
            round,
            phase,
        }
    }

    /// Forwards a new operation, or queues it behind the key's running batch. Returns whether it can run now instead.
    fn enqueue(&mut self, step: &mut Step<'_>) -> bool {
        let (shared, key) = (step.shared, &self.batch.key);
        let view = shared.view();
        let owners = Owners::at(&view, &key.namespace, key.location.position).read;
        if !owners.contains(&shared.id) || shared.is_contended(&key.location) && prefers_another(shared, owners) {
            self.batch.forward(step);
        }
        if !self.batch.operations.is_empty() {
            step.queues().to_propose.join(&self.batch.key, &mut self.batch.operations);
        }
        self.has_queue = !self.batch.operations.is_empty();
        self.has_queue
    }

    /// Starts the key's next batch, if there is one.
    fn release_queue(&mut self, step: &mut Step<'_>) {
        if std::mem::take(&mut self.has_queue)
            && let Some(operations) = step.queues().to_propose.next_batch(&self.batch.key)
        {
            let span = operations[0].span.clone();
            step.start(Self::of_batch(RoundBatch::new(self.batch.key.clone(), operations), true), span);
        }
    }

    /// Starts the next round. Returns `None` if no operation is left for this node.
    fn start_round(&mut self, step: &mut Step<'_>) -> Option<(Box<Round>, Result<StepOutcome, Failure>)> {
        step.next_phase();
        if self.batch.in_doubt == 0 {
            for pending in self.batch.operations.extract_if(.., |pending| pending.deadline <= step.now) {
                let text = "timed out waiting for earlier operations on the same key";
                (pending.respond)(Err(ServeError::Overloaded(text.into())));
            }
        }
        if self.batch.operations.is_empty() {
            return None;
        }

        let round = Round::start(&self.batch.key, &self.batch.operations, self.avoids_relays, step);
        let started = round.and_then(|round| {
            let progress = match self.check_proposer(&round, step)? {
                Some(progress) => Ok(progress),
                None => round.check_reachable(step).map_err(Failure::Error).and_then(|()| match self.is_fast {
                    true => self.fast_round(&round, step),
                    false => Ok(self.full_round(&round, step)),
                }),
            };
            Ok((round, progress))
        });
        started.inspect_err(|error| self.batch.fail(error)).ok()
    }

    /// Checks that this node can propose in a round. Returns `None` if it can do so now.
    fn check_proposer(&mut self, round: &Round, step: &mut Step<'_>) -> Result<Option<StepOutcome>, ServeError> {
        let (shared, owners, deadline) = (step.shared, round.owners().read, round.deadline());
        if deadline <= step.now {
            return Err(ServeError::Overloaded("timed out waiting for consensus on the key".into()));
        }
        self.batch.check_namespace(&round.view)?;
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
        let should_yield = || shared.is_contended(&self.batch.key.location) && prefers_another(shared, owners);
        // The other owners send no prepare to a node whose store is down, so it would keep aborting rounds that it cannot see.
        let is_left_out = own == Fitness::Unhealthy
            && self.batch.in_doubt == 0
            && matches!(shared.replica.health(), Health::Down { .. })
            && round.has_quorum(round.majority, |node| node != shared.id && round.voters().any(|voter| voter == node));
        let is_unfit = is_left_out || own != Fitness::Healthy && has_fitter_owner();
        if self.batch.in_doubt == 0 && (is_unfit || should_yield()) {
            self.batch.forward(step);
            if self.batch.operations.is_empty() {
                return Ok(Some(StepOutcome::Finished));
            }
        }
        let is_resolving = self.batch.in_doubt > 0 && round.owners().other.contains(&shared.id);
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
        let first = &self.batch.operations[0];
        let may_wait = || {
            step.since(first.sent)
                < limits::EVICTION_WAIT_MAX.min(first.deadline.saturating_duration_since(step.now) / 2)
        };
        if !self.batch.is_from_leader()
            && shared.replica.usage().is_behind(&round.key.key)
            && self.batch.operations.iter().all(may_add)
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
        if self.is_fast && self.batch.is_overwrite() {
            return Ok(None);
        }
        let stored = shared.replica.large_record_bytes(&round.key);
        let needed = stored.filter(|_| !self.is_fast || self.batch.needs_value(shared));
        Ok(needed.and_then(|bytes| self.reserve(round, bytes, step)))
    }

    /// Ensures that the batch has memory for a value of this size. Otherwise, returns the phase that waits for the memory,
    /// and the round must end without a proposal.
    fn reserve(&mut self, round: &Round, bytes: usize, step: &mut Step<'_>) -> Option<StepOutcome> {
        let missing = bytes.saturating_sub(self.memory.as_ref().map_or(0, RecordPermit::bytes));
        if !is_large(missing) || self.batch.is_from_leader() {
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

    /// Handles a round that has failed. Returns the backoff before the next round, which is needed unless the batch is
    /// empty afterwards.
    fn on_failure(&mut self, round: &Round, failure: Failure, step: &mut Step<'_>) -> Duration {
        let is_preferred = !prefers_another(step.shared, round.owners().read);
        tracing::debug!(
            request = %round.scope.trace,
            node = %step.shared.id,
            bucket = %round.key.bucket,
            is_preferred,
            in_doubt = self.batch.in_doubt,
            took = ?step.since(round.scope.arrived),
            ?failure,
            "consensus round failed"
        );
        let is_hidden = matches!(failure, Failure::Conflict) && self.suspects_hidden_proposer(round, step.shared);
        let (rtt, remaining) =
            (round.longest_rtt(step).max(BACKOFF_MIN), round.deadline().saturating_duration_since(step.now));
        // The operations that are forwarded to the preferred owner can keep the key busy, so that owner must leave a gap for
        // the rounds that it cannot see.
        let gap = if is_preferred && is_hidden { HIDDEN_ROUND_TRIPS * rtt } else { Duration::ZERO };

        let (shared, batch) = (step.shared, &mut self.batch);
        let was_fast = std::mem::replace(&mut self.is_fast, false);
        let (error, is_conflict) = match failure {
            Failure::Conflict => {
                coverage::reached_if(was_fast, Branch::FullRoundAfterConflict);
                shared.meters.consensus_conflicts.increment();
                shared.mark_contended(&batch.key.location);
                if batch.in_doubt == 0 && !is_preferred {
                    batch.forward(step);
                }
                if was_fast {
                    return gap.min(remaining / 4);
                }
                self.lost_round_time = step.since(round.scope.arrived);
                let was_slow = self.lost_round_time >= FULL_ROUND_TRIPS * rtt + relay::processing_time(shared);
                // Only phase 2 uses relays. A batch that is not in doubt has lost in phase 1, so no relay was the cause.
                self.avoids_relays |= was_slow && batch.in_doubt > 0 && self.failures + 1 >= DUEL_FAILURES;
                let text = "timed out because of contention: other nodes are writing the same key";
                (ServeError::Overloaded(text.into()), true)
            }
            Failure::Error(error) => (error, false),
        };

        // If a proposal may have been stored, keep trying for the sake of any commands in the batch. A client can safely
        // retry a write, but not a command: only this proposer can find out whether the command was applied. Owners
        // that are down may return in time, but a full store does not recover before the deadline.
        let stays_full = || {
            let key = (&batch.key.namespace, &*batch.operations[0].submission.key);
            error.has_full_owner() && is_hopeless(shared, key, (Verb::Write, Some(Consistency::Quorum)), true, &error)
        };
        let has_command = batch.operations.iter().any(Pending::is_command);
        let must_resolve = batch.in_doubt > 0 && has_command && error.is_retryable() && !stays_full();
        if is_conflict || must_resolve {
            self.failures += 1;
            let duration = step.since(round.scope.arrived).max(BACKOFF_MIN);
            let max = (duration * (1 << self.failures.min(10))).min(BACKOFF_MAX);
            // Near the deadline, spend the remaining time on rounds. Newer batches keep winning while this one waits.
            let max = max.min(duration.max(remaining / 4));
            // The preferred owner pauses only briefly, because the other nodes' operations may be queued behind this batch.
            // Between rival leaders, which forward nothing, the shorter pause only breaks the tie.
            let max = if is_conflict && is_preferred { max.min(rtt + gap) } else { max };
            let backoff = max.mul_f64(shared.env.rng("backoff").random_range(0.0..1.0));
            let min = if is_conflict { duel_pause(rtt, self.failures, duration, remaining) } else { Duration::ZERO };
            let backoff = backoff.max(min);
            if step.now + backoff < round.deadline() {
                return backoff;
            }
            coverage::reached_if(is_conflict, Branch::ContentionTimeout);
        }
        batch.fail(&error);
        Duration::ZERO
    }

    /// Checks after a conflict whether the other proposer seems to be behind a cut link. It can then neither forward to
    /// this node, nor show its rounds to this node's acceptor.
    fn suspects_hidden_proposer(&mut self, round: &Round, shared: &Shared) -> bool {
        let (acceptor, ticket) = (shared.replica.acceptor(), self.ticket.take().filter(|_| self.is_fast));
        let is_seen = acceptor.open_promise(&round.key).is_some_and(|promise| promise.ballot > self.ballot)
            || ticket.is_some_and(|ticket| acceptor.has_changed(&round.key, ticket));
        let is_unseen = !is_seen && round.owners().read.iter().any(|node| shared.peer(*node).may_be_cut_off());
        shared.count_unseen(&self.batch.key.location, is_unseen) >= HIDDEN_CONFLICTS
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
        match (phase, event) {
            (Phase::AwaitingStore(mut ready), _) => {
                Ok(ready.take().map(|()| StepOutcome::NextRound { is_fast: self.is_fast })?)
            }
            (Phase::AwaitingMemory(mut permit), _) => {
                self.memory = Some(permit.take()?);
                Ok(StepOutcome::NextRound { is_fast: self.is_fast })
            }
            (Phase::Deferring, _) => NEEDS_FULL_ROUND,
            (Phase::ReadingBase, Event::Response(_, Response::Base(Ok(base)))) => {
                match step.shared.replica.decode_base(&round.key, base) {
                    Ok(local) => self.on_local_record(round, local, step),
                    Err(_) => NEEDS_FULL_ROUND,
                }
            }
            // If the local record is unreadable, the other owners can still form a majority.
            (Phase::ReadingBase, _) => NEEDS_FULL_ROUND,
            (Phase::ReadingKnownRecord(ballot, mut known), _) => {
                Ok(self.prepare(round, ballot, known.take().ok().flatten(), step))
            }
            (Phase::Preparing(mut promises), event) => match promises.handle(round, event, step) {
                Ok(false) => Ok(StepOutcome::Waiting(Phase::Preparing(promises))),
                Ok(true) => self.on_promises(round, promises, step),
                Err(Failure::Error(error)) => self.check_sole_copy(round, promises.ballot, error, step),
                Err(Failure::Conflict) => Err(Failure::Conflict),
            },
            (Phase::CheckingSoleCopy(ballot, error, mut is_corrupt), _) => match is_corrupt.take() {
                Ok(true) => self.evaluate(round, Base::Lost(ballot, *error), step),
                _ => Err(Failure::Error(*error)),
            },
            (Phase::RunningScripts(base, mut evaluation), _) => {
                let evaluation = evaluation.take()?;
                if round.deadline() <= step.now {
                    return Err(ServeError::Overloaded("the deadline passed while a script was running".into()).into());
                }
                self.on_evaluated(round, *base, evaluation, step)
            }
            (Phase::Confirming(mut tally, expected, decision), event) => {
                match event {
                    Event::Response(node, Response::Fetched(Ok(found))) if found.fetched == expected => {
                        tally.agree(node)
                    }
                    Event::Response(node, Response::Fetched(Ok(_))) => tally.disagree(node),
                    Event::Response(node, Response::Fetched(Err(error))) => drop(tally.fail(node, error.reason, false)),
                    _ => {}
                }
                self.on_confirmations(round, (tally, expected, decision), is_timeout, step)
            }
            (Phase::Accepting(mut proposed, purpose), event) => {
                if let Event::Response(node, response) = event {
                    proposed.count(&round.key, node, response, step);
                }
                self.on_votes(round, proposed, purpose, is_timeout, step)
            }
            (Phase::Adopting(mut proposed), event) => {
                if let Event::Response(node, response) = event {
                    proposed.count(&round.key, node, response, step);
                }
                Ok(Self::on_adopted(proposed, is_timeout, step))
            }
            (Phase::Completing(completion), event) => Ok(self.complete(round, completion, Some(event), step)),
        }
    }

    /// Starts a round that tries to decide the batch in one round trip, by applying it to the local record.
    fn fast_round(&self, round: &Round, step: &mut Step<'_>) -> Result<StepOutcome, Failure> {
        let (batch, is_overwrite) = (&self.batch, self.batch.is_overwrite());
        if is_overwrite && !round.can_skip_prepare() || batch.writes().any(|write| write.retry) || batch.has_repeated()
        {
            return NEEDS_FULL_ROUND;
        }
        let header_only = is_overwrite || !batch.needs_value(step.shared);
        step.call_local(LocalCall::ReadBase { key: round.key.clone(), header_only });
        step.set_timer(round.deadline());
        Ok(StepOutcome::Waiting(Phase::ReadingBase))
    }

    /// Continues a fast round, if this node can rule out that a request was applied or superseded already.
    fn on_local_record(
        &mut self,
        round: &Round,
        local: LocalRecord,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        let replica = &step.shared.replica;
        let is_new = |request| !local.state.applies(request) && replica.was_replaced(&round.key, request) == Ok(false);
        if !self.batch.writes().all(|write| is_new(write.request))
            || self.batch.attempts().any(|attempt| replica.acceptor().is_superseded(attempt))
            || self.batch.age(step.now) > replica.dedup_window(round.key.bucket)
        {
            return NEEDS_FULL_ROUND;
        }
        self.evaluate(round, Base::Local(local), step)
    }

    /// Proposes the result of a batch that was applied to the local record.
    fn finish_fast_round(
        &mut self,
        round: &Round,
        local: LocalRecord,
        Evaluation { outcomes, new, id }: Evaluation,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        let has_values = || local.state.versions().iter().any(|version| version.value.is_some());
        if self.batch.is_overwrite() && !matches!(outcomes[0], Outcome::Written(_)) && has_values() {
            // The overwrite was overdue or exceeded a quota, so the outcomes depend on values that were not read.
            return NEEDS_FULL_ROUND;
        }
        let Some(new) = new else {
            let tally = round.confirm(&local, !self.batch.needs_value(step.shared), step);
            let expected = local.bytes.as_deref().and_then(record::digest).map_or(Fetched::Missing, Fetched::Digest);
            let decision = Decision::unchanged(outcomes, local.bytes, &local.state);
            return self.on_confirmations(round, (tally, expected, decision), false, step);
        };
        if !round.can_skip_prepare() {
            return NEEDS_FULL_ROUND;
        }

        let (shared, base) = (step.shared, local.state.ballot());
        let ballot = shared.replica.acceptor().next_ballot(base, 1);
        if let Some(waiting) = raise_ceiling(round, ballot, step) {
            return Ok(waiting);
        }
        let state = apply(&local.state, ballot, new, step)?;
        match shared.replica.acceptor().promise_locally(&round.key, local.ticket, base, ballot) {
            Ok(()) => {}
            Err(Unconfirmed::Contended) => return Ok(StepOutcome::Busy),
            Err(Unconfirmed::NeedsRecovery) => return NEEDS_FULL_ROUND,
        }

        shared.meters.consensus_fast_rounds.increment();
        (self.ballot, self.ticket) = (ballot, Some(local.ticket));
        let age_ms = millis(self.batch.age(step.now));
        let unprepared = Unprepared { age_ms, displaced: local.state.displaced_by(&state) };
        let preparation = Preparation::Skipped { unprepared, base_record: local.bytes.as_deref() };
        let proposed = round.propose(state, base, preparation, self.batch.attempt_info(id, &outcomes), step);
        self.on_votes(round, proposed, Purpose::Change(Undecided { id, ballot, sent: step.now, outcomes }), false, step)
    }

    fn on_confirmations(
        &mut self,
        round: &Round,
        (tally, expected, decision): (Tally, Fetched, Decision),
        is_timeout: bool,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        match round.has_passed(&tally, round.needed, is_timeout, step) {
            Ok(false) => Ok(StepOutcome::Waiting(Phase::Confirming(tally, expected, decision))),
            Ok(true) => Ok(self.decide_unchanged(decision, step)),
            Err(Failure::Conflict) => Ok(StepOutcome::Busy),
            Err(failure) => Err(failure),
        }
    }

    /// Starts a round with both phases of Paxos.
    fn full_round(&mut self, round: &Round, step: &mut Step<'_>) -> StepOutcome {
        let shared = step.shared;
        // A recent promise on this node belongs to a round in progress. A prepare would abort that round, which would
        // then abort this one. As in Ethernet's carrier sense, wait for a gap and check at random intervals.
        let rtt = round.longest_rtt(step).max(BACKOFF_MIN);
        let remaining = round.deadline().saturating_duration_since(step.now);
        let round_time = promise_lifetime(rtt, self.failures, self.lost_round_time, remaining);
        let promise = shared.replica.acceptor().open_promise(&round.key);
        let is_open =
            promise.is_some_and(|promise| promise.ballot > self.ballot && step.since(promise.made) < round_time);
        if is_open && step.now < *self.defer_until.get_or_insert(step.now + DEFERRAL_ROUNDS * round_time) {
            coverage::reached(Branch::RoundDeferred);
            let pause = (rtt / 2).mul_f64(shared.env.rng("backoff").random_range(0.0..1.0)).max(BACKOFF_MIN);
            step.set_timer(round.deadline().min(step.now + pause));
            return StepOutcome::Waiting(Phase::Deferring);
        }
        self.defer_until = None;

        let steps = shared.env.rng("ballot").random_range(1..=BALLOT_STEPS_MAX);
        let steps = steps + u64::from(self.failures) * BALLOT_STEPS_PER_FAILURE;
        let ballot = shared.replica.acceptor().next_ballot(Ballot::NONE, steps);
        if let Some(waiting) = raise_ceiling(round, ballot, step) {
            return waiting;
        }

        shared.meters.consensus_full_rounds.increment();
        self.ballot = ballot;
        // A leader writes its key continuously, and each write takes a full round during an ownership change. The other
        // owners should not return the record that often, even if it is small.
        let is_costly = self.batch.is_from_leader() || shared.replica.has_large_record(&round.key);
        if !is_costly && !round.voters().any(|node| round.view.is_remote(node)) {
            return self.prepare(round, ballot, None, step);
        }
        let key = round.key.clone();
        let known = step.defer(async move |shared| shared.replica.read_known(key).await);
        round.start_grace_period(step);
        StepOutcome::Waiting(Phase::ReadingKnownRecord(ballot, known))
    }

    fn prepare(&self, round: &Round, ballot: Ballot, known: Option<Bytes>, step: &mut Step<'_>) -> StepOutcome {
        let promises = Promises::request(round, ballot, self.batch.inquiry(step.now), known, step);
        StepOutcome::Waiting(Phase::Preparing(Box::new(promises)))
    }

    /// Applies the batch to the record that phase 1 returned. If the promises show that an earlier proposal for this
    /// batch was already applied, continues with the outcomes of that proposal instead.
    fn on_promises(
        &mut self,
        round: &Round,
        promises: Box<Promises>,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        if let Some(applied) = self.batch.undecided.iter().find(|undecided| promises.is_applied(undecided.id)) {
            coverage::reached(Branch::UndecidedProposalApplied);
            let evaluation = Evaluation { outcomes: applied.outcomes.clone(), new: None, id: applied.id };
            return self.finish_full_round(round, &promises, evaluation, step);
        }

        let is_ruled_out = |undecided: &Undecided| {
            promises.base.ballot() < undecided.ballot || promises.history_covers(round, step.since(undecided.sent))
        };
        if !self.batch.undecided.iter().all(is_ruled_out) {
            coverage::reached(Branch::UndecidedProposalUnknown);
            let text = "the owners have restarted and cannot tell whether the write was applied";
            return Err(ServeError::Uncertain(text.into()).into());
        }
        if self.batch.learn_replies(&promises) {
            return NEEDS_FULL_ROUND;
        }
        self.evaluate(round, Base::Promised(promises), step)
    }

    /// Proposes the result of a batch that was applied to the record from phase 1.
    fn finish_full_round(
        &mut self,
        round: &Round,
        promises: &Promises,
        Evaluation { outcomes, new, id }: Evaluation,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        let (base, ballot) = (&promises.base, promises.ballot);
        let is_chosen = promises.is_base_chosen(round);
        let purpose = match new {
            Some(new) if is_chosen => {
                let (state, forwarded) = (apply(base, ballot, new, step)?, self.batch.attempt_info(id, &outcomes));
                let proposed = round.propose(state, base.ballot(), promises.preparation(), forwarded, step);
                let purpose = Purpose::Change(Undecided { id, ballot, sent: step.now, outcomes });
                return self.on_votes(round, proposed, purpose, false, step);
            }
            None if base.is_empty() && self.batch.undecided.is_empty() && !self.batch.has_repeated() => {
                return Ok(self.decide_unchanged(Decision::unchanged(outcomes, None, base), step));
            }
            Some(_) => Purpose::Adopt,
            None => Purpose::Decide(outcomes),
        };

        // Propose the base again, unchanged. This ensures that the base is chosen, prevents the earlier proposals for
        // these operations from being chosen later, and clears the owners' promises.
        coverage::reached_if(!is_chosen, Branch::UnchosenValueAdopted);
        let proposed = round.propose_again(base, ballot, promises.preparation(), step);
        self.on_votes(round, proposed, purpose, false, step)
    }

    /// Handles a failed phase 1. A corrupt record that has no other replica cannot be repaired, so an overwrite is
    /// allowed to replace it. In every other case, the round fails with `error`.
    fn check_sole_copy(
        &self,
        round: &Round,
        ballot: Ballot,
        error: ServeError,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        if !self.batch.is_overwrite() || round.owners().iter().count() > 1 {
            return Err(error.into());
        }
        step.next_phase();
        let key = round.key.clone();
        let is_corrupt = step
            .defer(async move |shared| Ok(shared.replica.context(&key).await.is_ok_and(|context| context.is_none())));
        Ok(StepOutcome::Waiting(Phase::CheckingSoleCopy(ballot, Box::new(error), is_corrupt)))
    }

    /// Applies the operations of the batch to `base` in order, as many as fit into one proposal.
    fn evaluate(&mut self, round: &Round, base: Base, step: &mut Step<'_>) -> Result<StepOutcome, Failure> {
        let (shared, batch, now, empty) = (step.shared, &self.batch, step.now, Siblings::new());
        let state = match &base {
            Base::Local(local) => &local.state,
            Base::Promised(promises) => &promises.base,
            Base::Lost(..) => &empty,
        };
        let quota = shared.replica.quota_check(&round.key.key).filter(|_| !batch.is_from_leader());
        let is_reserved = record::is_reserved(&round.key.key);
        let submissions = batch.operations.iter().map(|pending| &pending.submission);
        let operations = submissions.zip((0..).map(|index| batch.history(index, round, &base, now)));
        if !batch.operations.iter().any(|pending| shared.has_script(&pending.submission)) {
            let environment = environment(shared, &round.policy, quota.as_ref(), is_reserved, &|_| true);
            let evaluation = evaluate(state, operations, environment);
            return self.on_evaluated(round, base, evaluation, step);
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
        base: Base,
        evaluation: Evaluation,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        // A short command can create a large value. A delete needs neither the old value nor a new one.
        let old_bytes = match &base {
            Base::Local(local) => local.state.value_bytes(),
            Base::Promised(promises) => promises.base.value_bytes(),
            Base::Lost(..) => 0,
        };
        let uses_old = is_large(old_bytes) && !self.batch.is_overwrite() && self.batch.needs_value(step.shared);
        let new_bytes = evaluation.new.as_ref().and_then(|new| new.value.as_ref()).map_or(0, Bytes::len);
        if let Some(waiting) = self.reserve(round, if uses_old { old_bytes.max(new_bytes) } else { new_bytes }, step) {
            return Ok(waiting);
        }

        match (base, evaluation) {
            (Base::Local(local), evaluation) => self.finish_fast_round(round, local, evaluation, step),
            (Base::Promised(promises), evaluation) => self.finish_full_round(round, &promises, evaluation, step),
            (Base::Lost(ballot, _), Evaluation { outcomes, new: Some(new), id })
                if matches!(outcomes[0], Outcome::Written(_)) =>
            {
                let state = apply(&Siblings::new(), ballot, new, step)?;
                let proposed = round.propose(state, Ballot::NONE, Preparation::Done { failures: &[] }, None, step);
                self.on_votes(
                    round,
                    proposed,
                    Purpose::Change(Undecided { id, ballot, sent: step.now, outcomes }),
                    false,
                    step,
                )
            }
            (Base::Lost(_, error), _) => Err(error.into()),
        }
    }

    /// Runs phase 2: waits until a majority has stored the proposal.
    fn on_votes(
        &mut self,
        round: &Round,
        proposed: Box<Proposed>,
        purpose: Purpose,
        is_timeout: bool,
        step: &mut Step<'_>,
    ) -> Result<StepOutcome, Failure> {
        match (round.has_passed(&proposed.votes, round.majority, is_timeout, step), purpose) {
            (Ok(false), purpose) => Ok(StepOutcome::Waiting(Phase::Accepting(proposed, purpose))),
            (Ok(true), Purpose::Change(Undecided { outcomes, .. }) | Purpose::Decide(outcomes)) => {
                let operations = self.take_decided(outcomes.len(), step);
                let decision = Decision::proposed(outcomes, &proposed);
                // The old value is gone, so other rounds need not wait until a slow owner has voted.
                if round.needed == round.majority && !is_large(proposed.record.len()) {
                    self.memory = None;
                }
                step.set_timer(round.deadline());
                Ok(self.complete(round, Completion::new(round, proposed, decision, operations, step), None, step))
            }
            (Ok(true), Purpose::Adopt) => {
                self.batch.undecided.clear();
                step.set_timer(round.deadline());
                Ok(Self::on_adopted(proposed, false, step))
            }
            (Err(failure), Purpose::Change(undecided)) if proposed.may_be_stored() => {
                coverage::reached(Branch::ProposalUndecided);
                self.batch.in_doubt = self.batch.in_doubt.max(undecided.outcomes.len());
                self.batch.undecided.push(undecided);
                self.layout_guard.get_or_insert_with(|| round.layout_guard.clone());
                Err(failure)
            }
            (Err(failure), _) => {
                // In a fast round, only this node has promised the ballot, and no owner has stored the proposal.
                if self.is_fast && self.batch.undecided.is_empty() {
                    step.shared.replica.acceptor().withdraw(&round.key, proposed.ballot);
                }
                Err(failure)
            }
        }
    }

    fn on_adopted(proposed: Box<Proposed>, is_timeout: bool, step: &Step<'_>) -> StepOutcome {
        match proposed.awaits_own_vote(step) && !is_timeout {
            true => StepOutcome::Waiting(Phase::Adopting(proposed)),
            false => StepOutcome::NextRound { is_fast: true },
        }
    }

    /// Takes the first `count` operations, and returns those that did not fit into the proposal to the key's queue.
    fn take_decided(&mut self, count: usize, step: &mut Step<'_>) -> Vec<Pending> {
        step.queues().to_propose.push_front(&self.batch.key, self.batch.operations.split_off(count));
        step.shared.meters.consensus_operations.count(count);
        std::mem::take(&mut self.batch.operations)
    }

    fn decide_unchanged(&mut self, decision: Decision, step: &mut Step<'_>) -> StepOutcome {
        let operations = self.take_decided(decision.outcomes.len(), step);
        decision.respond(operations, &Ok(0));
        StepOutcome::Finished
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

/// Returns the age up to which another proposer's promise counts as a round in progress.
///
/// On a slow link, a proposal takes much longer than a round trip. The batch's own lost round has measured that time.
fn promise_lifetime(rtt: Duration, failures: u32, lost_round_time: Duration, remaining: Duration) -> Duration {
    let round_trips = (PROMISE_ROUND_TRIPS.start() + failures).min(*PROMISE_ROUND_TRIPS.end());
    let measured = (2 * lost_round_time).min(remaining / (DEFERRAL_ROUNDS + 1));
    measured.max(rtt * round_trips)
}

/// Returns the minimum backoff after a conflict, which lets the winning round finish if rounds are slow.
///
/// That round may still be sending its proposal to another owner after this node has voted, which leaves no open promise
/// to wait for. Both proposers may also consider themselves preferred, so that neither of them backs off for long.
fn duel_pause(rtt: Duration, failures: u32, lost_round_time: Duration, remaining: Duration) -> Duration {
    if failures < DUEL_FAILURES {
        return Duration::ZERO;
    }
    lost_round_time.saturating_sub(FULL_ROUND_TRIPS * rtt).min(remaining / 4).min(BACKOFF_MAX)
}

/// Raises this node's ballot *ceiling* if `ballot` exceeds it, and returns the phase that waits for that. The ceiling is
/// a persisted upper bound on the ballots that the node has used, which keeps the node from reusing a ballot after a
/// restart.
fn raise_ceiling(round: &Round, ballot: Ballot, step: &mut Step<'_>) -> Option<StepOutcome> {
    step.shared.replica.acceptor().ceiling_for(ballot, step.shared.replica.epoch())?;
    step.next_phase();
    step.set_timer(round.deadline());
    let raised = step.defer(async move |shared| shared.replica.raise_ceiling(ballot).await);
    Some(StepOutcome::Waiting(Phase::AwaitingStore(raised)))
}

fn apply(base: &Siblings, ballot: Ballot, new: NewValue, step: &Step<'_>) -> Result<Siblings, ServeError> {
    let state = base.propose(ballot, new, step.shared.env.wall_ms());
    if !state.context().is_valid() {
        return Err(ServeError::Limit("the key's causal context exceeds its limits".into()));
    }
    Ok(state)
}

/// Returns the inputs for one evaluation of a batch.
fn environment<'a>(
    shared: &'a Shared,
    policy: &'a NamespacePolicy,
    quota: Option<&'a QuotaCheck>,
    is_reserved: bool,
    has_time: &'a dyn Fn(usize) -> bool,
) -> Environment<'a> {
    let interpreter = shared.interpreter.get().map(|interpreter| &**interpreter);
    let time = shared.env.time_bounds();
    Environment {
        policy,
        interpreter,
        quota,
        is_reserved,
        now_ms: time.map_or(0, |time| time.earliest_ms),
        ttl_start_ms: time.map(|time| time.latest_ms),
        id: shared.next_id(),
        has_time,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promise_outlasts_a_slow_proposal() {
        let lifetime = |lost_round_ms, remaining_ms| {
            let lost_round_time = Duration::from_millis(lost_round_ms);
            millis(promise_lifetime(Duration::from_millis(10), 1, lost_round_time, Duration::from_millis(remaining_ms)))
        };
        assert_eq!(lifetime(10, 2_000), 30);
        assert_eq!(lifetime(200, 2_000), 400);
        // The batch keeps time for a round of its own.
        assert_eq!(lifetime(200, 400), 100);
    }

    #[test]
    fn repeated_loser_waits_for_a_slow_round() {
        let pause = |failures, lost_round_ms, remaining_ms| {
            let lost_round_time = Duration::from_millis(lost_round_ms);
            let remaining = Duration::from_millis(remaining_ms);
            millis(duel_pause(Duration::from_millis(10), failures, lost_round_time, remaining))
        };
        assert_eq!(pause(2, 220, 2_000), 200);
        assert_eq!(pause(1, 220, 2_000), 0);
        assert_eq!(pause(5, 20, 2_000), 0);
        // The batch keeps time for a round of its own.
        assert_eq!(pause(2, 220, 400), 100);
    }
}
