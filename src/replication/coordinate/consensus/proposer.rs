//! The task that runs consensus on the operations of one key, one batch at a time.
//!
//! A batch first tries the [fast round](Batch::fast_round), which skips phase 1 of Paxos by assuming that the local
//! record is current. If that fails, the batch is either forwarded to the key's preferred owner, or this node runs
//! [full rounds](Batch::full_round) until the batch is decided.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument;

use crate::common::coverage::{self, Branch};
use crate::common::env::millis;
use crate::common::limits;
use crate::model::types::NamespacePolicy;
use crate::model::version::{Ballot, NewValue, RequestId, Siblings};
use crate::replication::coordinate::Coordinator;
use crate::replication::coordinate::consensus::evaluate::{Environment, Evaluation, History, Outcome, evaluate};
use crate::replication::coordinate::consensus::forward::{Forwarded, forward};
use crate::replication::coordinate::consensus::owners::{is_healthy, prefers_another};
use crate::replication::coordinate::consensus::round::{Failure, Promises, Proposed, Round};
use crate::replication::coordinate::consensus_queue::{Key, Pending};
use crate::replication::replica::acceptor::Unconfirmed;
use crate::replication::replica::locator::Owners;
use crate::wire::blob::Blob;
use crate::wire::consensus::{Applied, Operation, Unprepared, Write};
use crate::wire::rpc::ServeError;

/// The maximum number of times that a fast round is retried after finding another write to the key in progress. Such a
/// round has sent no proposal.
const FAST_RETRIES: u32 = 2;
/// The lower and upper limit for the backoff between rounds. Within these limits, the backoff is proportional to the
/// duration of a round.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The maximum amount by which phase 1 (prepare) raises the ballot. The actual amount is random, which breaks ties
/// between proposers. A large step also lets this node overtake another proposer that keeps raising the ballot by one
/// in fast rounds.
const BALLOT_STEPS_MAX: u64 = 1024;

/// Submits an operation for consensus. The operation's `respond` callback is called when the result is known.
pub(crate) fn submit(coordinator: &Arc<Coordinator>, key: Key, pending: Pending) {
    if !pending.is_pinned {
        let view = coordinator.view();
        let owners = Owners::at(&view, &key.namespace, key.location.position).read;
        let is_contended = coordinator.queues.is_contended(&key) && prefers_another(coordinator, owners);
        if is_contended || !owners.contains(&coordinator.id) {
            return spawn_forward(coordinator, key, pending);
        }
    }

    if let Some(first) = coordinator.queues.push(&key, pending) {
        let proposer = Proposer { coordinator: coordinator.clone(), key: Arc::new(key), has_queue: true };
        coordinator.env.spawn("propose", proposer.run(first));
    }
}

fn spawn_forward(coordinator: &Arc<Coordinator>, key: Key, pending: Pending) {
    let (span, forwarder) = (pending.span.clone(), coordinator.clone());
    let forward = async move {
        match forward(&forwarder, &key, &pending).await {
            Forwarded::Done(result) => (pending.respond)(result),
            Forwarded::RunHere => submit(&forwarder, key, Pending { is_pinned: true, ..pending }),
        }
    };
    // The future must be boxed because its type is recursive: it calls `submit`, which can call this function again.
    let forward: BoxFuture<'static, ()> = Box::pin(forward.instrument(span));
    coordinator.env.spawn("forward", forward);
}

struct Proposer {
    coordinator: Arc<Coordinator>,
    key: Arc<Key>,
    /// Whether the key's queue still belongs to this task.
    has_queue: bool,
}

impl Drop for Proposer {
    fn drop(&mut self) {
        if self.has_queue {
            self.coordinator.queues.abandon(&self.key);
        }
    }
}

/// The result that a majority has chosen for a batch.
struct Decision {
    outcomes: Vec<Outcome>,
    /// The chosen record.
    record: Option<Bytes>,
    ballot: Ballot,
    /// The request that wrote the chosen value.
    origin: Option<RequestId>,
    /// The proposal that was sent, or `None` if the record was already chosen and no proposal was needed.
    proposed: Option<Proposed>,
}

impl Proposer {
    async fn run(mut self, first: Pending) {
        let coordinator = self.coordinator.clone();
        let mut operations = vec![first];
        loop {
            let span = operations[0].span.clone();
            let unreplicated = self.serve(operations).instrument(span.clone()).await;
            let next = coordinator.queues.take_batch(&self.key);
            self.has_queue = next.is_some();

            // Replicate to the remaining owners in the background, so that they do not delay the next batch.
            let replicate = unreplicated.map(|replicate| replicate.instrument(span));
            match (next, replicate) {
                (Some(next), replicate) => {
                    replicate.into_iter().for_each(|replicate| coordinator.env.spawn("replicate", replicate));
                    operations = next;
                }
                (None, Some(replicate)) => return replicate.await,
                (None, None) => return,
            }
        }
    }

    /// Runs consensus on a batch and sends the results to the callers. Returns a future that replicates the chosen
    /// record to the owners that were not part of the majority, if there are any.
    async fn serve(&self, operations: Vec<Pending>) -> Option<BoxFuture<'static, ()>> {
        let mut batch =
            Batch { coordinator: &self.coordinator, key: &self.key, operations, undecided: Vec::new(), exposed: 0 };
        let (round, mut decision) = batch.decide().await?;
        let mut operations = batch.operations;
        self.coordinator.queues.push_front(&self.key, operations.split_off(decision.outcomes.len()));
        self.coordinator.meters.consensus_operations.count(operations.len());

        let Some(mut proposed) = decision.proposed.take() else {
            decision.respond(operations, Ok(0));
            return None;
        };

        // Normally the clients get their responses now, and replication to the remaining owners continues in the
        // background. If the limit on background work is reached, the clients wait for that replication too, which
        // applies backpressure.
        let permit = self.coordinator.background.clone().try_acquire_owned().ok();
        let mut waiting = Some((decision, operations));
        if permit.is_some()
            && !round.needs_more_than_majority()
            && let Some((decision, operations)) = waiting.take()
        {
            decision.respond(operations, Ok(proposed.tally.acks()));
        }

        round.await_local_vote(&mut proposed).await;
        if waiting.is_none() && round.is_replicated(&proposed) {
            return None;
        }
        Some(Box::pin(async move {
            let acks = round.replicate(proposed).await;
            if let Some((decision, operations)) = waiting {
                decision.respond(operations, acks);
            }
            drop(permit);
        }))
    }
}

impl Decision {
    fn unchanged(outcomes: Vec<Outcome>, record: Option<Bytes>, state: &Siblings) -> Self {
        let origin = state.proposal().map(|proposal| proposal.origin());
        Self { outcomes, record, ballot: state.ballot(), origin, proposed: None }
    }

    fn proposed(outcomes: Vec<Outcome>, proposed: Proposed) -> Self {
        let Proposed { ballot, origin, .. } = proposed;
        Self { outcomes, record: Some(proposed.record.clone()), ballot, origin, proposed: Some(proposed) }
    }

    fn respond(self, operations: Vec<Pending>, acks: Result<u8, ServeError>) {
        for (pending, outcome) in operations.into_iter().zip(self.outcomes) {
            (pending.respond)(match (outcome, acks.clone()) {
                (Outcome::Failed(error), _) | (_, Err(error)) => Err(error),
                (Outcome::Read, Ok(_)) => Ok(Applied::Read(self.record.clone().map(Blob))),
                (Outcome::Replied(reply), Ok(_)) => Ok(Applied::Replied(Blob(reply))),
                (Outcome::Written(request), Ok(acks)) => {
                    Ok(Applied::Written { ballot: self.ballot, is_current: self.origin == Some(request), acks })
                }
            });
        }
    }
}

/// The operations that are decided together.
struct Batch<'a> {
    coordinator: &'a Arc<Coordinator>,
    key: &'a Arc<Key>,
    operations: Vec<Pending>,
    /// Earlier proposals for this batch that some owner may have stored. Any of them may still be chosen, because
    /// another proposer can find it and propose it again.
    undecided: Vec<Attempt>,
    /// The number of operations, counted from the start of the batch, that some owner may have stored as part of a
    /// proposal. These operations may have had an effect even if the proposal was not chosen: a read that bypasses
    /// consensus may have returned the proposed value, or the proposal may have replaced the siblings of a `put`.
    exposed: usize,
}

struct Attempt {
    id: RequestId,
    ballot: Ballot,
    sent: Instant,
    outcomes: Vec<Outcome>,
}

/// The result of a round that did not fail.
#[expect(clippy::large_enum_variant, reason = "the large variant is the common one, and is never stored")]
enum Progress {
    Decided(Decision),
    /// The fast round encountered a write in progress and has sent no proposal.
    Busy,
    /// The batch needs phase 1.
    NeedsFullRound,
    /// The round proposed only the key's existing value, to ensure that this value is chosen. A majority accepted it.
    /// The batch itself still has to be proposed.
    Repaired,
}

impl Batch<'_> {
    /// Runs rounds until the batch is decided. Returns `None` if all operations have failed or were forwarded instead.
    async fn decide(&mut self) -> Option<(Round, Decision)> {
        let mut is_fast = true;
        let (mut fast_retries, mut failures) = (0, 0);
        loop {
            let round = match self.start_round().await {
                Ok(round) => round?,
                Err(error) => return self.fail(&error),
            };
            let step = match round.check_reachable() {
                Ok(()) if is_fast => self.fast_round(&round).await,
                // Boxed, because most batches never need it.
                Ok(()) => Box::pin(self.full_round(&round)).await,
                Err(error) => Err(error.into()),
            };

            match step {
                Ok(Progress::Decided(decision)) => return Some((round, decision)),
                Ok(Progress::NeedsFullRound) => is_fast = false,
                Ok(Progress::Repaired) => is_fast = true,
                Ok(Progress::Busy) if fast_retries < FAST_RETRIES => {
                    fast_retries += 1;
                    sleep(BACKOFF_MIN).await;
                }
                Ok(Progress::Busy) | Err(Failure::Conflict) => {
                    coverage::reached_if(is_fast, Branch::FullRoundAfterConflict);
                    self.coordinator.meters.consensus_conflicts.increment();
                    self.coordinator.queues.mark_contended(self.key);
                    if self.exposed == 0 && prefers_another(self.coordinator, round.owners().read) {
                        self.forward();
                    }
                    if !std::mem::replace(&mut is_fast, false) && !self.back_off(round, &mut failures).await {
                        coverage::reached(Branch::ContentionTimeout);
                        let text = "timed out because of contention: other nodes are writing the same key";
                        return self.fail(&ServeError::Overloaded(text.to_owned()));
                    }
                }
                Err(Failure::Error(error)) => {
                    // If a proposal may have been stored, keep trying for the sake of any commands in the batch. A
                    // client can safely retry a write, but not a command: only this proposer can find out whether the
                    // command was applied.
                    let is_command = |pending: &Pending| matches!(pending.operation(), Operation::Command(_));
                    let must_resolve = self.exposed > 0 && self.operations.iter().any(is_command);
                    if !must_resolve || !error.is_retryable() || !self.back_off(round, &mut failures).await {
                        return self.fail(&error);
                    }
                    is_fast = false;
                }
            }
        }
    }

    /// Starts the next round. Returns `None` if no operation is left for this node.
    async fn start_round(&mut self) -> Result<Option<Round>, ServeError> {
        let coordinator = self.coordinator;
        if self.exposed == 0 {
            let now = Instant::now();
            for pending in self.operations.extract_if(.., |pending| pending.deadline <= now) {
                let text = "timed out waiting for earlier operations on the same key";
                (pending.respond)(Err(ServeError::Overloaded(text.to_owned())));
            }
        }
        if self.operations.is_empty() {
            return Ok(None);
        }

        let round = Round::start(coordinator, self.key, &self.operations)?;
        if round.deadline() <= Instant::now() {
            return Err(ServeError::Overloaded("timed out waiting for consensus on the key".to_owned()));
        }
        let owners = round.owners().read;
        let is_owner = owners.contains(&coordinator.id);
        let readable = coordinator.replica.wait_until_readable(round.deadline()).await;
        if self.exposed == 0 && !(is_owner && is_healthy(coordinator, coordinator.id)) {
            if prefers_another(coordinator, owners) {
                self.forward();
            }
            if self.operations.is_empty() {
                return Ok(None);
            }
        }

        if !is_owner {
            return Err(ServeError::Unavailable("this node does not own the key".to_owned()));
        }
        readable.map(|_| Some(round))
    }

    /// Forwards the operations that have not been forwarded before.
    fn forward(&mut self) {
        for pending in self.operations.extract_if(.., |pending| !pending.is_pinned) {
            spawn_forward(self.coordinator, Key::clone(self.key), pending);
        }
    }

    /// Pauses for a random time. Returns false if the deadline leaves no time for another round.
    async fn back_off(&self, round: Round, failures: &mut u32) -> bool {
        let (deadline, elapsed) = (round.deadline(), round.elapsed());
        drop(round);
        *failures += 1;
        let max_backoff = (elapsed.max(BACKOFF_MIN) * (1 << (*failures).min(10))).min(BACKOFF_MAX);
        // Near the deadline, spend the remaining time on rounds. Newer batches keep winning while this batch waits.
        let max_backoff = max_backoff.min(elapsed.max(BACKOFF_MIN).max(deadline.duration_since(Instant::now()) / 4));
        let backoff = max_backoff.mul_f64(self.coordinator.env.rng("backoff").random_range(0.0..1.0));
        if Instant::now() + backoff >= deadline {
            return false;
        }
        if !self.operations.is_empty() {
            sleep(backoff).await;
        }
        true
    }

    /// Fails all operations. An operation that was part of a proposal may still be applied later, so its error says
    /// that the outcome is unknown. The errors of all remaining operations say that nothing was applied.
    fn fail<T>(&mut self, error: &ServeError) -> Option<T> {
        for (index, pending) in self.operations.drain(..).enumerate() {
            let may_be_applied = index < self.exposed && *pending.operation() != Operation::Read;
            (pending.respond)(Err(match error.clone() {
                ServeError::Quorum(mut quorum) => {
                    quorum.may_appear = may_be_applied;
                    ServeError::Quorum(quorum)
                }
                ServeError::Overloaded(text) | ServeError::Unavailable(text) | ServeError::Uncertain(text)
                    if may_be_applied =>
                {
                    ServeError::Uncertain(text)
                }
                error if may_be_applied => ServeError::Uncertain(error.to_string()),
                ServeError::Uncertain(text) => ServeError::Unavailable(text),
                error => error,
            }));
        }
        None
    }

    fn writes(&self) -> impl Iterator<Item = (&Write, &Pending)> {
        self.operations.iter().filter_map(|pending| match pending.operation() {
            Operation::Write(write) => Some((write, pending)),
            Operation::Read | Operation::Command(_) => None,
        })
    }

    /// Applies the operations of the batch to `base` in order, as many as fit into one proposal.
    ///
    /// An operation is only applied to a base that was read before the operation's deadline. It therefore cannot take
    /// effect after a write that was sent later than that deadline, however long this node is paused.
    async fn evaluate(
        &self,
        round: &Round,
        base: &Siblings,
        history: impl Fn(&Write, &Pending) -> History,
    ) -> Result<Evaluation, ServeError> {
        let queues = &self.coordinator.queues;
        let now = Instant::now();
        let operations = self.operations.iter().enumerate().map(|(index, pending)| {
            let history = match pending.operation() {
                Operation::Write(write) => history(write, pending),
                Operation::Read | Operation::Command(_) => History::New,
            };
            let is_overdue = history == History::New && pending.deadline <= now;
            let overdue = History::Overdue { was_proposed: index < self.exposed };
            (pending.operation(), if is_overdue { overdue } else { history })
        });

        let interpreter = queues.interpreter.get();
        let is_expensive = |pending: &Pending| match pending.operation() {
            Operation::Command(command) => {
                interpreter.is_some_and(|interpreter| interpreter.is_expensive(&command.encoded))
            }
            Operation::Read | Operation::Write(_) => false,
        };
        if self.operations.iter().any(is_expensive) {
            let operations = operations.map(|(operation, history)| (operation.clone(), history)).collect();
            return self.evaluate_scripts(round, base.clone(), operations).await;
        }
        Ok(evaluate(base, operations, environment(self.coordinator, &round.policy)))
    }

    /// Evaluates a batch that contains scripts, outside the network threads.
    async fn evaluate_scripts(
        &self,
        round: &Round,
        base: Siblings,
        operations: Vec<(Operation, History)>,
    ) -> Result<Evaluation, ServeError> {
        let (coordinator, policy, deadline) = (self.coordinator.clone(), round.policy.clone(), round.deadline());
        // Evaluation normally stops after `SCRIPT_BATCH_TIME`, and the remaining operations move to a later batch.
        // Operations that were part of an earlier proposal must be evaluated even after that time, because only this
        // batch tracks the earlier proposals.
        let required = self.exposed.max(1);
        let job = move || {
            let slice_end = Instant::now() + limits::SCRIPT_BATCH_TIME;
            let leading = operations.iter().enumerate().take_while(|(index, _)| {
                *index == 0 || Instant::now() < if *index < required { deadline } else { slice_end }
            });
            let leading = leading.map(|(_, (operation, history))| (operation, *history));
            evaluate(&base, leading, environment(&coordinator, &policy))
        };

        let evaluation = self.coordinator.queues.run_scripts(deadline, job).await?;
        if deadline <= Instant::now() {
            return Err(ServeError::Overloaded("the deadline passed while a script was running".to_owned()));
        }
        Ok(evaluation)
    }

    /// Tries to decide the batch in one round trip. This skips phase 1 and applies the operations to the local record.
    async fn fast_round(&mut self, round: &Round) -> Result<Progress, Failure> {
        let (replica, key) = (&self.coordinator.replica, &self.key.location.storage_key);
        let is_overwrite = matches!(self.operations[0].operation(), Operation::Write(Write { condition: None, .. }));
        if is_overwrite && !round.can_skip_prepare() || self.writes().any(|(write, _)| write.retry) {
            return Ok(Progress::NeedsFullRound);
        }
        // If the local record is unreadable, the other owners can still form a majority.
        let Ok(Ok(local)) = timeout_at(round.deadline(), replica.read_base(key, is_overwrite)).await else {
            return Ok(Progress::NeedsFullRound);
        };

        let age = self.writes().map(|(_, pending)| pending.age()).max().unwrap_or_default();
        let is_new = |request| !local.state.applies(request) && replica.was_replaced(key, request) == Ok(false);
        if !self.writes().all(|(write, _)| is_new(write.request)) || age > replica.dedup_window() {
            return Ok(Progress::NeedsFullRound);
        }

        let Evaluation { outcomes, new, id } = self.evaluate(round, &local.state, |_, _| History::New).await?;
        if is_overwrite && !matches!(outcomes[0], Outcome::Written(_)) {
            // The overwrite was overdue, so the other operations have run on a base whose values were not read.
            return Ok(Progress::NeedsFullRound);
        }
        let Some(new) = new else {
            return match round.confirm(&local).await {
                Ok(()) => Ok(Progress::Decided(Decision::unchanged(outcomes, local.bytes, &local.state))),
                Err(Failure::Conflict) => Ok(Progress::Busy),
                Err(failure) => Err(failure),
            };
        };
        if !round.can_skip_prepare() {
            return Ok(Progress::NeedsFullRound);
        }

        let base = local.state.ballot();
        let ballot = self.next_ballot(round, base, 1).await?;
        let state = self.apply(&local.state, ballot, new)?;
        match replica.acceptor().promise_locally(key, local.ticket, base, ballot) {
            Ok(()) => {}
            Err(Unconfirmed::Contended) => return Ok(Progress::Busy),
            Err(Unconfirmed::NeedsRecovery) => return Ok(Progress::NeedsFullRound),
        }

        self.coordinator.meters.consensus_fast_rounds.increment();
        let unprepared = Unprepared { age_ms: millis(age), displaced: local.state.displaced_by(&state) };
        let decided = self.commit(round, round.propose(state, base, Some(unprepared)), id, outcomes).await;
        if decided.is_err() && self.undecided.is_empty() {
            replica.acceptor().withdraw(key, ballot);
        }
        decided
    }

    /// Runs both phases of Paxos.
    async fn full_round(&mut self, round: &Round) -> Result<Progress, Failure> {
        self.coordinator.meters.consensus_full_rounds.increment();
        let steps = self.coordinator.env.rng("ballot").random_range(1..=BALLOT_STEPS_MAX);
        let ballot = self.next_ballot(round, Ballot::NONE, steps).await?;

        // Mark retried writes as sent twice. The owners then remember their request IDs until no duplicate can still be
        // in flight.
        let flagged = |write: &Write| if write.retry { write.request.sent_twice() } else { write.request };
        let requests = self.writes().map(|(write, _)| flagged(write));
        let requests = requests.chain(self.undecided.iter().map(|attempt| attempt.id)).collect();
        let ages = self.writes().map(|(_, pending)| pending.age());
        let age = ages.chain(self.undecided.iter().map(|attempt| attempt.sent.elapsed())).max().unwrap_or_default();
        let promises = match round.prepare(ballot, requests, age).await {
            Err(Failure::Error(error)) => return self.overwrite_sole_copy(round, ballot, error).await,
            promises => promises?,
        };

        let base = &promises.base;
        let Evaluation { outcomes, new, id } = self.evaluate_after_prepare(round, &promises).await?;
        match new {
            Some(new) if promises.is_base_chosen(round) => {
                let state = self.apply(base, ballot, new)?;
                self.commit(round, round.propose(state, base.ballot(), None), id, outcomes).await
            }
            None if base.is_empty() && self.undecided.is_empty() => {
                Ok(Progress::Decided(Decision::unchanged(outcomes, None, base)))
            }
            // Propose the existing record (the base) again, unchanged. This ensures that the base is chosen, prevents
            // this batch's undecided attempts from being chosen later, and clears the owners' promises.
            _ => {
                coverage::reached_if(!promises.is_base_chosen(round), Branch::UnchosenValueAdopted);
                let mut proposed = round.propose(base.propose_again(ballot), base.ballot(), None);
                round.await_majority(&mut proposed).await?;
                if new.is_none() {
                    return Ok(Progress::Decided(Decision::proposed(outcomes, proposed)));
                }
                self.undecided.clear();
                round.await_local_vote(&mut proposed).await;
                Ok(Progress::Repaired)
            }
        }
    }

    /// Evaluates the batch on the record that phase 1 returned. If the promises show that an earlier proposal for this
    /// batch was already applied, returns the outcomes of that proposal instead.
    async fn evaluate_after_prepare(&self, round: &Round, promises: &Promises) -> Result<Evaluation, ServeError> {
        if let Some(attempt) = self.undecided.iter().find(|attempt| promises.is_applied(attempt.id)) {
            coverage::reached(Branch::UndecidedProposalApplied);
            return Ok(Evaluation { outcomes: attempt.outcomes.clone(), new: None, id: attempt.id });
        }
        let is_ruled_out = |attempt: &Attempt| {
            promises.base.ballot() < attempt.ballot || promises.history_covers(round, attempt.sent.elapsed())
        };
        if !self.undecided.iter().all(is_ruled_out) {
            coverage::reached(Branch::UndecidedProposalUnknown);
            let text = "the owners have restarted and cannot tell whether the write was applied";
            return Err(ServeError::Uncertain(text.to_owned()));
        }

        let history = |write: &Write, pending: &Pending| match () {
            () if promises.is_applied(write.request) => {
                coverage::reached(Branch::DuplicateInHistory);
                History::Applied
            }
            () if promises.history_covers(round, pending.age()) => History::New,
            () => History::Unknown,
        };
        self.evaluate(round, &promises.base, history).await
    }

    /// Handles a failed prepare for a key whose only replica is corrupt. Such a record cannot be repaired, so an
    /// overwrite is allowed to replace it. In every other case, returns `error`.
    async fn overwrite_sole_copy(
        &mut self,
        round: &Round,
        ballot: Ballot,
        error: ServeError,
    ) -> Result<Progress, Failure> {
        let (replica, key) = (&self.coordinator.replica, &self.key.location.storage_key);
        let is_overwrite = matches!(self.operations[0].operation(), Operation::Write(Write { condition: None, .. }));
        if is_overwrite
            && round.owners().all().len() == 1
            && replica.context(key).await.is_ok_and(|context| context.is_none())
        {
            let empty = Siblings::new();
            if let Evaluation { outcomes, new: Some(new), id } =
                self.evaluate(round, &empty, |_, _| History::New).await?
                && matches!(outcomes[0], Outcome::Written(_))
            {
                let state = self.apply(&empty, ballot, new)?;
                return self.commit(round, round.propose(state, Ballot::NONE, None), id, outcomes).await;
            }
        }
        Err(error.into())
    }

    /// Picks a ballot, and raises this node's ballot *ceiling* if necessary. The ceiling is a persisted upper bound on
    /// the ballots that the node has used, which keeps the node from reusing a ballot after a restart.
    async fn next_ballot(&self, round: &Round, above: Ballot, steps: u64) -> Result<Ballot, ServeError> {
        let replica = &self.coordinator.replica;
        let ballot = replica.acceptor().next_ballot(above, steps);
        let timed_out = |_| ServeError::Unavailable("the coordinator's storage is slow".to_owned());
        timeout_at(round.deadline(), replica.raise_ceiling(ballot)).await.map_err(timed_out)??;
        Ok(ballot)
    }

    fn apply(&self, base: &Siblings, ballot: Ballot, new: NewValue) -> Result<Siblings, ServeError> {
        let state = base.propose(ballot, new, self.coordinator.env.wall_ms());
        if !state.context().is_valid() {
            return Err(ServeError::Limit("the key's causal context exceeds its limits".to_owned()));
        }
        Ok(state)
    }

    /// Waits for the votes on a proposal that changes the key. If no majority accepts the proposal but some owner may
    /// have stored it, the proposal is added to `undecided`.
    async fn commit(
        &mut self,
        round: &Round,
        mut proposed: Proposed,
        id: RequestId,
        outcomes: Vec<Outcome>,
    ) -> Result<Progress, Failure> {
        let sent = Instant::now();
        let Err(failure) = round.await_majority(&mut proposed).await else {
            return Ok(Progress::Decided(Decision::proposed(outcomes, proposed)));
        };
        if proposed.tally.may_be_stored() {
            coverage::reached(Branch::ProposalUndecided);
            self.exposed = self.exposed.max(outcomes.len());
            self.undecided.push(Attempt { id, ballot: proposed.ballot, sent, outcomes });
        }
        Err(failure)
    }
}

/// Returns the inputs for one evaluation of a batch.
fn environment<'a>(coordinator: &'a Coordinator, policy: &'a NamespacePolicy) -> Environment<'a> {
    let queues = &coordinator.queues;
    let interpreter = queues.interpreter.get().map(|interpreter| &**interpreter);
    Environment { policy, interpreter, now_ms: coordinator.env.wall_ms(), id: queues.next_id() }
}
