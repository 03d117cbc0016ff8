//! Runs the waiting transactions of a namespace one after another, as far as their keys are in memory.
//!
//! This performs no I/O. The [sequencer](super::sequencer) calls [`BatchRunner::run`], loads what was missing, and calls it
//! again. No result may leave the node before the batch's register has been chosen or confirmed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::knobs::Knob;
use dynamomini_common::meter::quantity;
use dynamomini_coordinator::record_memory::RecordMemory;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::internal_key;
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::types::NodeId;
use dynamomini_replica::quota::QuotaCheck;
use dynamomini_wire::atomic::{Bundle, BundleReply, Outcome, Output, RegisterHeader, Transaction, Wait, WaitStep};
use dynamomini_wire::command::Interpreter;
use dynamomini_wire::error::ServeError;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::draft::{Draft, DraftState, Failure, Needs, TransactionState};
use crate::execute::Environment;
use crate::memory::{charge_outcome, charge_reply};
use crate::notifications::Source;
use crate::request::{Request, Response};
use crate::session_record::SessionRecord;
use crate::space::Space;
use crate::waiters::{Ticket, Waiters};
use crate::{chain, limits};

/// A batch takes no further transaction once its changes and notifications have this size.
const BATCH_BYTES: usize = 1024 * 1024;
/// A bundle ends once its outputs have this size. Its sender sends the remaining transactions again.
const OUTPUT_BYTES: usize = 256 * 1024;
/// The number of loads after which a batch that has completed a transaction ends, unless its current transaction has
/// run long.
const LOADS_MAX: usize = 8;
/// The number of woken waiters whose session records are loaded together.
const WOKEN_LOADED_MAX: usize = 32;

/// A bundle may be deferred if it changes more than this, and only so often.
const DEFERRED_BYTES_MIN: usize = 32 * 1024;
const DEFERRALS_MAX: u8 = 3;

/// The reason why [`BatchRunner::run`] has returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pause {
    /// The batch is complete.
    Done,
    /// The draft has needs. The first `required` of its keys are those of the next transaction.
    Load { required: usize },
    /// A waiter is about to be served. The sequencer must first check that the waiter's node still responds.
    Probe(NodeId),
    /// A transaction exceeds the quota, but the usage may include data that earlier batches have removed.
    RefreshUsage,
}

/// The result of trying a transaction.
enum Attempt {
    Ran {
        outcome: Outcome,
        is_change: bool,
        /// See [`Baseline::changed_bytes`].
        changed_bytes: usize,
    },
    /// An output of this size exceeds the [`OutputLimits`], so the transaction was undone.
    OutputTooLarge(usize),
    /// The blocking command must wait.
    Blocks,
    Paused(Pause),
}

impl Attempt {
    fn failed(error: ServeError) -> Self {
        Self::Ran { outcome: Err(error), is_change: false, changed_bytes: 0 }
    }
}

/// The limits on the output of a transaction. The default is no limit.
#[derive(Default)]
struct OutputLimits {
    /// The size above which the output would delay the other clients of the bundle.
    bytes_max: Option<usize>,
    /// Whether a large output must fit into the node's free memory.
    needs_permit: bool,
}

/// The state of the draft before a transaction.
struct Baseline {
    savepoint: usize,
    misses: usize,
    header: RegisterHeader,
    batch_bytes: usize,
}

impl Baseline {
    fn of(draft: &DraftState) -> Self {
        Self {
            savepoint: draft.batch.undo.savepoint(),
            misses: draft.batch.needs.count(),
            header: draft.batch.header.clone(),
            batch_bytes: draft.batch.bytes(),
        }
    }

    /// Checks whether a key or the header has been written since.
    fn differs_from(&self, draft: &DraftState) -> bool {
        draft.batch.undo.savepoint() > self.savepoint || draft.batch.header.differs_from(&self.header)
    }

    /// Estimates the size of the later writes. The result is zero if the whole batch is smaller than a bulk transaction.
    fn changed_bytes(&self, draft: &DraftState) -> usize {
        if draft.batch.bytes() <= limits::ATOMIC_BULK_BYTES {
            return 0;
        }
        // A value that replaces an earlier change of the batch adds nothing to its size.
        let written = draft.batch.undo.written_since(self.savepoint);
        let values = written.filter_map(|key| draft.batch.changes.get(key)?.value.as_ref());
        values.map(|value| value.len()).fold(draft.batch.bytes().saturating_sub(self.batch_bytes), usize::max)
    }

    /// Undoes all later writes. Their numbers are not reused, because an expiry among them is not undone.
    fn restore(self, draft: &mut DraftState) {
        debug_assert!(self.header.number <= draft.batch.header.number, "change numbers never decrease");
        draft.batch.roll_back(self.savepoint);
        draft.batch.header = RegisterHeader { number: draft.batch.header.number, ..self.header };
    }
}

/// A bundle with the outcomes of the transactions that have run so far.
struct Running {
    request: Request,
    outcomes: Vec<Outcome>,
    output_bytes: usize,
    /// The number of outcomes up to the last transaction that has changed a key.
    changing: usize,
}

/// The requests of a sequencer, and the progress of its current batch.
#[derive(Default)]
pub(super) struct BatchRunner {
    pub(super) queue: VecDeque<Request>,
    pub(super) waiters: Waiters,
    /// The large bundles that wait for the transfer of their changes.
    pub(super) deferred: Vec<Request>,
    /// The secret from which the seeds of transactions and the IDs of leases are derived.
    salt: u64,
    leases_granted: u64,
    current: Option<Running>,
    /// The requests that this batch has handled, with their responses.
    finished: Vec<(Request, Result<BundleReply, ServeError>)>,
    /// The sessions of the new waiters, whose senders have yet to learn that they are waiting.
    blocked: Vec<u64>,
    /// Whether the nodes that were probed during this batch have responded.
    pub(super) responsive: BTreeMap<NodeId, bool>,
    pub(super) space: Space,
    pub(super) quota: Option<QuotaCheck>,
    /// Whether the batch takes no further transactions.
    pub(super) is_closed: bool,
    work: Work,
}

/// The work that the current batch has done.
#[derive(Default)]
struct Work {
    /// The number of transactions that have an outcome.
    completed: usize,
    loads: usize,
    look_ahead_time: Duration,
    /// The size of the batch's changes at the end of the latest bundle.
    changed_bytes: usize,
    /// The sessions of the finished bundles that may be deferred.
    deferrable: BTreeSet<u64>,
}

impl BatchRunner {
    pub(super) fn new(salt: u64, interpreter: Option<Arc<dyn Interpreter>>) -> Self {
        Self { waiters: Waiters::new(interpreter, salt), salt, ..Self::default() }
    }

    /// Checks whether some request has started to run, and waits for the end of the batch.
    fn is_running(&self) -> bool {
        self.current.is_some() || !self.finished.is_empty()
    }

    pub(super) fn has_work(&self) -> bool {
        !self.queue.is_empty() || self.waiters.has_work()
    }

    /// Checks whether any waiting transaction could remove data.
    pub(super) fn may_remove(&self) -> bool {
        let mut transactions = self.queue.iter().flat_map(|request| &request.bundle.transactions);
        self.waiters.has_work()
            || transactions.any(|(transaction, _)| {
                transaction.may_write()
                    || matches!(
                        transaction,
                        Transaction::FreePages(_)
                            | Transaction::Expire(_)
                            | Transaction::Forget(..)
                            | Transaction::Clear { .. }
                    )
            })
    }

    /// Adds a request for the next batch.
    pub(super) fn push(&mut self, request: Request, now: Instant) {
        debug_assert!(!self.is_running(), "requests are added only between batches");
        let Bundle { session, sequence, .. } = request.bundle;
        if let Some(step) = request.bundle.wait_step() {
            return match step {
                WaitStep::AcquireLease => {
                    self.leases_granted += 1;
                    let [id, _] = ClusterHash::key_fingerprint(self.salt, &self.leases_granted.to_le_bytes());
                    self.waiters.parking.acquire(id, request)
                }
                WaitStep::Renew { lease, received } => self.waiters.parking.renew(lease, received, request),
                WaitStep::Park { lease } => self.waiters.park(lease, request),
                WaitStep::Withdraw => self.waiters.withdraw(request),
            };
        }
        if request.bundle.wait.is_some() && request.bundle.transactions.len() == 1 {
            return self.waiters.insert(request, now);
        }
        // Any other bundle of a session cancels its blocking command.
        if self.waiters.get(session).is_some_and(|waiter| waiter.bundle.sequence <= sequence) {
            self.waiters.remove(session);
        }
        self.queue.push_back(request);
    }

    /// Runs transactions until the batch is complete or needs something.
    pub(super) fn run(&mut self, environment: &Environment) -> Pause {
        let draft = &environment.draft;
        let slice_end = Instant::now() + limits::SCRIPT_BATCH_TIME;
        loop {
            let now = Instant::now();
            let is_full = now >= slice_end
                || self.work.loads > LOADS_MAX && !draft.lock().batch.transaction.has_run_long()
                || draft.lock().batch.bytes() >= Knob::TransactionSize.size(BATCH_BYTES);
            let may_exist = |key: &[u8]| draft.lock().peek(key).is_none_or(|entry| entry.value.is_some());
            let pause = if self.is_closed || is_full && self.work.completed > 0 {
                Some(Pause::Done)
            } else if let Some(ticket) = self.waiters.next(may_exist) {
                self.try_waiter(ticket, environment, now)
            } else {
                self.advance_bundle(environment, now)
            };
            match pause {
                None => {}
                Some(Pause::Done) => {
                    self.end_bundle(draft);
                    return Pause::Done;
                }
                Some(pause @ (Pause::Probe(_) | Pause::RefreshUsage)) => return pause,
                Some(pause @ Pause::Load { required }) => {
                    self.work.loads += 1;
                    self.look_ahead(environment);
                    draft.lock().batch.needs.omit_later_bulk(required, &*environment.stored_bytes);
                    return pause;
                }
            }
        }
    }

    /// Makes the next bundle the current one, unless it has run before or its predecessors have not.
    fn start_bundle(&mut self, environment: &Environment) -> Result<(), Pause> {
        let draft = &environment.draft;
        let bundle = &self.queue.front().ok_or(Pause::Done)?.bundle;
        let earlier = earlier_response(draft, bundle)?;
        let has_space = self.space == Space::Available;
        let may_run =
            earlier.is_none() && unless_missed(draft, |draft| chain::prepare_successor(draft, bundle, has_space))?;

        let request = self.queue.pop_front().ok_or(Pause::Done)?;
        if let Some(response) = earlier {
            self.finished.push((request, response.map(|reply| charge_reply(&environment.reply_memory, reply))));
            return Ok(());
        }
        let running = Running { request, outcomes: Vec::new(), output_bytes: 0, changing: 0 };
        if may_run {
            self.current = Some(running)
        } else {
            self.finish(running, draft)
        }
        Ok(())
    }

    /// Starts the next bundle, or runs the next transaction of the current one.
    fn advance_bundle(&mut self, environment: &Environment, now: Instant) -> Option<Pause> {
        let Some(mut running) = self.current.take() else { return self.start_bundle(environment).err() };

        let index = running.outcomes.len();
        let transactions = &running.request.bundle.transactions;
        if index == transactions.len() || running.output_bytes >= OUTPUT_BYTES {
            self.finish(running, &environment.draft);
            return None;
        }

        let attempt = if running.request.is_overdue(index, now) {
            environment.draft.lock().batch.transaction = TransactionState::default();
            let text = "timed out waiting for earlier transactions in the atomic namespace".to_owned();
            Attempt::failed(ServeError::Overloaded(text.into()))
        } else {
            let Bundle { session, sequence, output_max, .. } = running.request.bundle;
            environment.draft.lock().batch.notifications.source = Source { session, sequence, index };
            let seed = self.seed(&running.request.bundle, index);
            let output_limits = OutputLimits { bytes_max: output_max, needs_permit: running.request.permit.is_none() };
            let transaction = &transactions[index].0;
            let attempt = self.attempt(environment, transaction, seed, false, None, &output_limits);
            let has_run_long = || {
                now.elapsed() >= limits::SCRIPT_BATCH_TIME || environment.draft.lock().batch.transaction.has_run_long()
            };
            if has_script(environment, transaction) && has_run_long() {
                running.request.long_script = Some(index);
            }
            attempt
        };
        if let Some(bytes) = Self::size_to_withhold(&running, &attempt, environment) {
            running.outcomes.push(Ok(Output::Withheld(bytes)));
            if bytes > limits::ATOMIC_BULK_BYTES {
                Self::withhold_rest_if_bulk(&mut running, environment);
            }
            self.finish(running, &environment.draft);
            return None;
        }
        match attempt {
            Attempt::Ran { outcome, is_change, changed_bytes } => {
                let output_bytes = outcome.as_ref().map_or(0, Output::size);
                running.request.permit = None;
                running.output_bytes += output_bytes;
                running.outcomes.push(outcome);
                if is_change {
                    running.changing = index + 1;
                }
                if running.request.bundle.output_max.is_some()
                    && output_bytes.max(changed_bytes) > limits::ATOMIC_BULK_BYTES
                    && Self::withhold_rest_if_bulk(&mut running, environment)
                {
                    self.finish(running, &environment.draft);
                    return None;
                }
            }
            Attempt::OutputTooLarge(bytes) => {
                debug_assert_eq!(running.request.bundle.output_max, None, "only memory can have been the limit");
                if index == 0 {
                    running.request.return_for_memory(bytes);
                } else {
                    self.finish(running, &environment.draft);
                }
                return None;
            }
            Attempt::Blocks => {
                running.outcomes.push(Err(ServeError::Invalid("the command cannot block here".to_owned())));
            }
            Attempt::Paused(pause) => {
                self.current = Some(running);
                return Some(pause);
            }
        }
        self.current = Some(running);
        None
    }

    /// Returns the size of a transaction that has had no effect, if it would delay the other clients of its bundle. Its
    /// sender then sends it again as a large transaction, which is never withheld.
    fn size_to_withhold(running: &Running, attempt: &Attempt, environment: &Environment) -> Option<usize> {
        running.request.bundle.output_max?;
        match attempt {
            Attempt::OutputTooLarge(bytes) => Some(*bytes),
            Attempt::Paused(Pause::Load { .. }) => {
                let batch = &environment.draft.lock().batch;
                let bytes = batch.needs.largest_record(&*environment.stored_bytes);
                (bytes > limits::ATOMIC_BULK_BYTES && !batch.transaction.has_run_long()).then_some(bytes)
            }
            Attempt::Ran { .. } | Attempt::Blocks | Attempt::Paused(_) => None,
        }
    }

    /// Estimates the sizes of a bundle's remaining transactions, by running and undoing each one. If any is a bulk
    /// transaction, withholds them all and returns true. The sender can then let the small ones go first.
    ///
    /// This discards the needs and the state of the current transaction.
    fn withhold_rest_if_bulk(running: &mut Running, environment: &Environment) -> bool {
        let draft = &environment.draft;
        // A key that stayed among the needs would not count as a miss of the next transaction.
        let reset = |draft: &mut DraftState| {
            draft.batch.needs = Needs::default();
            draft.batch.transaction = TransactionState::default();
            draft.batch.failure = None;
        };
        reset(&mut draft.lock());
        let guesser = draft.lock().batch.guesser.take();
        let until = Instant::now() + limits::SCRIPT_BATCH_TIME;
        let mut sizes = Vec::new();
        for (transaction, _) in &running.request.bundle.transactions[running.outcomes.len()..] {
            if Instant::now() >= until {
                break;
            }
            let baseline = Baseline::of(&draft.lock());
            draft.lock().batch.transaction.is_look_ahead = true;
            let outcome = environment.execute(transaction, 0, false);
            let output_bytes = outcome.and_then(Result::ok).as_ref().map_or(0, Output::size);

            let draft = &mut *draft.lock();
            let missed_bytes = draft.batch.needs.largest_record(&*environment.stored_bytes);
            sizes.push(output_bytes.max(missed_bytes).max(baseline.changed_bytes(draft)));
            baseline.restore(draft);
            reset(draft);
        }
        draft.lock().batch.guesser = guesser;

        let has_bulk = sizes.iter().any(|bytes| *bytes > limits::ATOMIC_BULK_BYTES);
        if has_bulk {
            running.outcomes.extend(sizes.into_iter().map(|bytes| Ok(Output::Withheld(bytes))));
        }
        has_bulk
    }

    /// Ends the current bundle where it is. A bundle without any outcome waits for the next batch.
    fn end_bundle(&mut self, draft: &Draft) {
        match self.current.take() {
            Some(running) if running.outcomes.is_empty() => self.queue.push_front(running.request),
            Some(running) => self.finish(running, draft),
            None => {}
        }
    }

    /// Records a bundle's outcomes in its session if another attempt of the bundle must not run.
    fn finish(&mut self, Running { request, outcomes, changing, .. }: Running, draft: &Draft) {
        debug_assert!(changing <= outcomes.len() && outcomes.len() <= request.bundle.transactions.len());
        let Bundle { session, sequence, is_repeated, .. } = request.bundle;
        // A repeated bundle is recorded even if it changes nothing. Otherwise a delayed earlier attempt could still
        // change a key after the client has received its reply.
        if is_repeated && self.space == Space::Full {
            self.finished.push((request, Err(Space::error())));
            return;
        }
        let mut record_bytes = 0;
        if is_repeated || changing > 0 && request.bundle.may_write() {
            let recorded =
                if chain::can_be_followed(&request.bundle, &outcomes, changing) { outcomes.len() } else { changing };
            let record = SessionRecord::encode(sequence, &outcomes[..recorded]);
            record_bytes = record.len();
            let draft = &mut *draft.lock();
            draft.unrecorded.on_repeated(&request.bundle);
            SessionRecord::store(draft, session, record);
        } else if chain::can_be_followed(&request.bundle, &outcomes, 0) {
            draft.lock().unrecorded.insert(&request.bundle, SessionRecord::encode(sequence, &outcomes));
        }

        let total_bytes = draft.lock().batch.changes.bytes();
        let own_bytes = total_bytes.saturating_sub(std::mem::replace(&mut self.work.changed_bytes, total_bytes));
        // The replies are one value, which is sent again in full if a bundle that has passed changes any part of it.
        let deferrals_max = if record_bytes > own_bytes / 2 { 1 } else { DEFERRALS_MAX };
        if own_bytes > DEFERRED_BYTES_MIN && request.deferrals < deferrals_max && request.bundle.wait.is_none() {
            self.work.deferrable.insert(session);
        }
        let reply = BundleReply::Done(outcomes);
        let batch = &mut draft.lock().batch;
        let held = batch.held();
        self.is_closed |= !batch.memory.count_reply(held, reply.size());
        self.finished.push((request, Ok(reply)));
    }

    /// Tries a blocking command, which either completes or keeps waiting.
    fn try_waiter(&mut self, ticket: Ticket, environment: &Environment, now: Instant) -> Option<Pause> {
        let session = ticket.session;
        let draft = &environment.draft;
        let request = self.waiters.get(session)?;
        let Wait { node: sender, has_blocked, .. } = *request.bundle.wait.as_ref()?;
        let transaction = request.bundle.transactions[0].0.clone();
        let seed = self.seed(&request.bundle, 0);
        if self.waiters.is_expired(request, now) || has_blocked && self.responsive.get(&sender) == Some(&false) {
            self.waiters.remove(session)?.respond(Ok(BundleReply::Waiting));
            return None;
        }
        let earlier = match earlier_response(draft, &request.bundle) {
            Ok(earlier) => earlier,
            Err(pause) => return Some(pause),
        };
        if let Some(response) = earlier {
            self.finished.push((self.waiters.remove(session)?, response));
            return None;
        }

        // An element that is handed to a node that has stopped would be lost.
        let unverified = (has_blocked && !self.responsive.contains_key(&sender)).then_some(sender);
        match self.attempt(environment, &transaction, seed, has_blocked, unverified, &OutputLimits::default()) {
            Attempt::Paused(pause) => return Some(pause),
            Attempt::OutputTooLarge(_) => return Some(Pause::Done),
            Attempt::Blocks => {
                self.waiters.mark_tried(ticket, &mut draft.lock(), now);
                if !has_blocked {
                    self.blocked.push(session);
                }
            }
            Attempt::Ran { outcome, .. } => {
                // The outcome is always recorded, because the command may also be waiting at another sequencer.
                let mut request = self.waiters.remove(session)?;
                request.bundle.is_repeated |= self.space != Space::Full;
                let changing = usize::from(self.space != Space::Full);
                self.finish(Running { request, outcomes: vec![outcome], output_bytes: 0, changing }, draft);
            }
        }
        None
    }

    /// Returns the seed of a transaction. All of its runs get the same one, so that they use the same keys and values.
    fn seed(&self, bundle: &Bundle, index: usize) -> u64 {
        let numbers = [bundle.session, bundle.sequence, index as u64].map(u64::to_le_bytes);
        ClusterHash::key_fingerprint(self.salt, numbers.as_flattened())[0]
    }

    /// Runs a transaction, and undoes it unless it has completed. If `unverified` is given, the transaction must not
    /// complete before that node has been probed.
    fn attempt(
        &mut self,
        environment: &Environment,
        transaction: &Transaction,
        seed: u64,
        has_blocked: bool,
        unverified: Option<NodeId>,
        output_limits: &OutputLimits,
    ) -> Attempt {
        let draft = environment.draft.lock();
        debug_assert_eq!(draft.batch.failure, None, "a failure ends with its transaction");
        let baseline = Baseline::of(&draft);
        drop(draft);

        let started = Instant::now();
        let outcome = environment.execute(transaction, seed, has_blocked);

        let draft = &mut *environment.draft.lock();
        let state = std::mem::take(&mut draft.batch.transaction);
        let validated = self.validate(draft, &baseline, outcome, unverified);
        match validated.and_then(|outcome| Self::admit_output(outcome, output_limits, &environment.reply_memory)) {
            Ok(outcome) => {
                let is_change = baseline.differs_from(draft);
                let changed_bytes = baseline.changed_bytes(draft);
                if !self.waiters.is_empty() {
                    for key in draft.batch.undo.written_since(baseline.savepoint) {
                        self.waiters.wake(key);
                    }
                }
                // A restore ends every wait with an error, and a large `FLUSHDB` deletes keys without writing them.
                if baseline.header.restore().is_none() && draft.batch.header.restore().is_some()
                    || baseline.header.flush_number() < draft.batch.header.flush_number()
                {
                    self.waiters.wake_all();
                }
                // Before-images can be stored only for a snapshot that has been chosen.
                if matches!(transaction, Transaction::StartSnapshot) {
                    self.is_closed = true;
                }
                draft.batch.undo.release_after(0);
                self.work.completed += 1;
                Attempt::Ran { outcome, is_change, changed_bytes }
            }
            Err(undone) => {
                baseline.restore(draft);
                match undone {
                    Attempt::Ran { .. } => self.work.completed += 1,
                    Attempt::Paused(_) => draft.batch.transaction = state.for_next_run(started.elapsed()),
                    Attempt::Blocks | Attempt::OutputTooLarge(_) => {}
                }
                undone
            }
        }
    }

    /// Checks the size of an output, and charges a large one to the node's memory until it has been delivered.
    fn admit_output(
        mut outcome: Outcome,
        output_limits: &OutputLimits,
        memory: &Arc<RecordMemory>,
    ) -> Result<Outcome, Attempt> {
        let OutputLimits { bytes_max, needs_permit } = *output_limits;
        let bytes = outcome.as_ref().map_or(0, Output::size);
        if bytes_max.is_some_and(|bytes_max| bytes > bytes_max) {
            return Err(Attempt::OutputTooLarge(bytes));
        }
        if needs_permit && bytes > limits::LANE_FRAME_MAX && memory.try_reserve(bytes).is_none() {
            return Err(Attempt::OutputTooLarge(bytes));
        }
        charge_outcome(memory, &mut outcome);
        Ok(outcome)
    }

    /// Returns the outcome of a transaction whose writes may stay in the draft. If the writes must be undone, fails with
    /// the result of the attempt.
    fn validate(
        &mut self,
        draft: &mut DraftState,
        baseline: &Baseline,
        outcome: Option<Outcome>,
        unverified: Option<NodeId>,
    ) -> Result<Outcome, Attempt> {
        // After a miss, the outcome is meaningless.
        let failure = draft.batch.failure.take();
        let has_miss = draft.batch.needs.count() > baseline.misses;
        let held = draft.batch.held();
        let has_memory = draft.batch.memory.admit_transaction(held);
        if has_miss
            && has_memory
            && draft.batch.loaded_bytes <= Knob::TransactionSize.size(limits::ATOMIC_LOADED_BYTES_MAX)
        {
            return Err(Attempt::Paused(Pause::Load { required: draft.batch.needs.keys.len() }));
        }

        // A transaction that reaches a limit gets the next batch to itself, and fails only if it reaches the limit there.
        let shares_read_limit = has_miss && self.work.completed > 0;
        let shares_write_limit =
            matches!(failure, Some(Failure::TooLarge | Failure::TooManyNotifications)) && baseline.batch_bytes > 0;
        let lacks_memory = !has_memory || failure == Some(Failure::OutOfMemory);
        if shares_read_limit || shares_write_limit || lacks_memory && self.work.completed > 0 {
            return Err(Attempt::Paused(Pause::Done));
        }
        if lacks_memory {
            self.is_closed = true;
            return Err(Attempt::failed(Failure::OutOfMemory.into()));
        }
        if has_miss {
            self.is_closed = true;
            let limit = quantity::bytes(limits::ATOMIC_LOADED_BYTES_MAX as u64);
            let text = format!("read more than {limit} in an atomic namespace; read it in parts");
            return Err(Attempt::failed(ServeError::transaction_too_large(&text)));
        }
        if let Some(failure) = failure {
            return Err(Attempt::failed(failure.into()));
        }

        let Some(outcome) = outcome else { return Err(Attempt::Blocks) };
        if let Some(node) = unverified {
            return Err(Attempt::Paused(Pause::Probe(node)));
        }
        match outcome {
            // A failed condition may have been recorded.
            Ok(_) | Err(ServeError::Condition(_)) => {}
            Err(error) => return Err(Attempt::failed(error)),
        }

        let fits = match self.space {
            Space::Available => true,
            Space::OutOfMemory | Space::Reserve(_) => !draft.batch.undo.grows_since(baseline.savepoint),
            Space::Full => !baseline.differs_from(draft),
        };
        if !fits {
            return Err(Attempt::failed(Space::error()));
        }
        if let Space::Reserve(bytes) = self.space
            && draft.batch.changes.bytes() > bytes
            && baseline.differs_from(draft)
        {
            let may_fit_alone = baseline.batch_bytes > 0;
            return Err(if may_fit_alone {
                Attempt::Paused(Pause::Done)
            } else {
                Attempt::failed(Space::reserve_error(bytes))
            });
        }
        if let Some(quota) = &self.quota {
            check_value_sizes(quota, draft, baseline.savepoint).map_err(Attempt::failed)?;
        }
        match draft.check_quota(baseline.savepoint) {
            Ok(()) => Ok(outcome),
            Err(error) if error.is_over_quota() && draft.is_usage_stale => Err(Attempt::Paused(Pause::RefreshUsage)),
            Err(error) => Err(Attempt::failed(error)),
        }
    }

    /// Runs the later transactions too, only to find the keys that they need, so that one load serves them all. All
    /// calls in a batch share one time limit.
    fn look_ahead(&mut self, environment: &Environment) {
        let draft = &environment.draft;
        let started = Instant::now();
        let until = started + limits::SCRIPT_BATCH_TIME.saturating_sub(self.work.look_ahead_time);
        let baseline = Baseline::of(&draft.lock());
        let paused = std::mem::take(&mut draft.lock().batch.transaction);
        draft.lock().batch.transaction.is_look_ahead = true;

        // The record of a waiter that has been parked for long may have left the cache.
        for waiter in self.waiters.woken().take(WOKEN_LOADED_MAX) {
            drop(earlier_response(draft, &waiter.bundle));
        }
        let current = self.current.iter().map(|running| (&running.request.bundle, running.outcomes.len() + 1));
        let later = self.waiters.due().chain(&self.queue).map(|request| (&request.bundle, 0));
        'bundles: for (bundle, skipped) in current.chain(later) {
            drop(earlier_response(draft, bundle));
            for earlier in &bundle.chain.after {
                drop(SessionRecord::load(&mut draft.lock(), earlier.session));
            }
            for (transaction, _) in bundle.transactions.iter().skip(skipped) {
                if Instant::now() >= until || draft.lock().batch.bytes() >= Knob::TransactionSize.size(BATCH_BYTES) {
                    break 'bundles;
                }
                environment.execute(transaction, 0, false);
            }
        }
        let draft = &mut *draft.lock();
        baseline.restore(draft);
        draft.batch.failure = None;
        draft.batch.transaction = paused;
        self.work.look_ahead_time += started.elapsed();
    }

    /// Checks whether running the batch may take long enough to hold up the network threads.
    pub(super) fn is_expensive(&self, environment: &Environment, loaded_bytes: usize) -> bool {
        let requests = self.current.iter().map(|running| &running.request).chain(&self.queue);
        let mut transactions = requests.flat_map(|request| &request.bundle.transactions);
        let is_large = |transaction: &Transaction| matches!(transaction, Transaction::Commands { encoded, .. } if encoded.len() > BATCH_BYTES);
        loaded_bytes > Knob::TransactionSize.size(BATCH_BYTES)
            || transactions.any(|(transaction, _)| is_large(transaction) || has_script(environment, transaction))
    }

    /// Takes the response to a transaction's bundle, which [`Self::commit`] would otherwise send.
    pub(super) fn take_response(&mut self, source: Source) -> Option<(oneshot::Sender<Response>, Vec<Outcome>)> {
        // Any further attempt of the bundle has got the recorded outcomes.
        let is_source = |bundle: &Bundle| bundle.session == source.session && bundle.sequence == source.sequence;
        let (request, response) = self.finished.iter_mut().find(|(request, _)| is_source(&request.bundle))?;
        let Ok(BundleReply::Done(outcomes)) = response else { return None };
        Some((request.respond.take()?, std::mem::take(outcomes)))
    }

    /// Sends the responses of a batch whose register was chosen or confirmed. Returns the number of its transactions.
    pub(super) fn commit(&mut self) -> usize {
        debug_assert!(self.current.is_none(), "a complete batch has ended its last bundle");
        for (mut request, response) in self.finished.drain(..) {
            request.respond(response);
        }
        for session in self.blocked.drain(..) {
            let Some(request) = self.waiters.get_mut(session) else { continue };
            if let Some(wait) = &mut request.bundle.wait {
                wait.has_blocked = true;
            }
            request.respond(Ok(BundleReply::Waiting));
        }
        self.reset()
    }

    /// Discards the results of a batch that was based on an outdated register. Its requests run again.
    pub(super) fn retry(&mut self, now: Instant) {
        let current = self.current.take().map(|running| running.request);
        let started: Vec<Request> = self.finished.drain(..).map(|(request, _)| request).chain(current).collect();
        let queued = std::mem::take(&mut self.queue);
        for request in started.into_iter().chain(queued) {
            self.push(request, now);
        }
        self.waiters.wake_all();
        self.reset();
    }

    /// Removes the queued bundles whose senders have stopped waiting, because they may have moved on to another sequencer.
    pub(super) fn drop_abandoned(&mut self) {
        self.queue.retain(|request| request.respond.as_ref().is_none_or(|sender| !sender.is_closed()));
    }

    /// Checks whether the batch has a large bundle that may be deferred.
    pub(super) fn can_defer(&self) -> bool {
        !self.work.deferrable.is_empty()
    }

    /// Checks whether other bundles wait for those that may be deferred.
    pub(super) fn holds_up_others(&self) -> bool {
        self.has_work()
            || self.finished.iter().any(|(request, _)| !self.work.deferrable.contains(&request.bundle.session))
    }

    /// Like [`Self::retry`], but the large bundles run again only after [`Self::resume`].
    pub(super) fn defer(&mut self, now: Instant) {
        let deferrable = std::mem::take(&mut self.work.deferrable);
        for (mut request, _) in
            self.finished.extract_if(.., |(request, _)| deferrable.contains(&request.bundle.session))
        {
            request.deferrals = request.deferrals.saturating_add(1);
            self.deferred.push(request);
        }
        self.retry(now);
    }

    /// Puts the deferred bundles at the front of the queue.
    pub(super) fn resume(&mut self) {
        debug_assert!(!self.is_running(), "requests are added only between batches");
        for request in self.deferred.drain(..).rev() {
            self.queue.push_front(request);
        }
    }

    /// Fails all requests. `error` says whether the batch may have been applied, which does not concern the requests
    /// that it has not reached.
    pub(super) fn fail(&mut self, error: &ServeError) {
        let unapplied = if error.may_have_applied() { ServeError::Unavailable(error.reason()) } else { error.clone() };
        for (mut request, _) in self.finished.drain(..) {
            request.respond(Err(error.clone()));
        }
        if let Some(mut running) = self.current.take() {
            running.request.respond(Err(unapplied.clone()));
        }
        for mut request in self.queue.drain(..) {
            request.respond(Err(unapplied.clone()));
        }
        self.waiters.fail_all(&unapplied);
        self.reset();
    }

    /// Prepares for the next batch, and returns the number of transactions that this one has completed.
    fn reset(&mut self) -> usize {
        debug_assert!(!self.is_running(), "every started request has a response or is queued again");
        self.blocked.clear();
        self.responsive.clear();
        self.is_closed = false;
        std::mem::take(&mut self.work).completed
    }
}

/// Checks whether a transaction has a command that may run for a long time.
fn has_script(environment: &Environment, transaction: &Transaction) -> bool {
    let Some(encoded) = transaction.commands() else { return false };
    environment.interpreter.as_ref().is_some_and(|interpreter| interpreter.is_expensive(encoded))
}

/// Checks that each key and collection that has grown since a savepoint could fit into a cache.
fn check_value_sizes(quota: &QuotaCheck, draft: &DraftState, savepoint: usize) -> Result<(), ServeError> {
    if quota.cache_bytes().is_none()
        || !draft.batch.undo.grows_since(savepoint)
        || draft.batch.header.restore().is_some()
    {
        return Ok(());
    }
    let mut collections: BTreeMap<u64, i64> = BTreeMap::new();
    for (key, added_bytes) in draft.batch.undo.added_since(savepoint) {
        let kind = InternalKey::of(key);
        if let Some(id) = internal_key::first_number(key).filter(|_| kind.is_some_and(InternalKey::is_user_data)) {
            *collections.entry(id).or_default() += added_bytes;
        } else if kind.is_none()
            && let Some(value) = draft.batch.changes.get(key).and_then(|entry| entry.value.as_ref())
        {
            quota.admit_size((key.len() + value.len()) as u64)?;
        }
    }
    for (id, added_bytes) in collections.into_iter().filter(|(_, added_bytes)| *added_bytes > 0) {
        quota.admit_size(quota.page_bytes(id).saturating_add_signed(added_bytes))?;
    }
    Ok(())
}

/// Returns the response to a bundle if another attempt of it has been recorded, or if its sender has moved on.
fn earlier_response(draft: &Draft, bundle: &Bundle) -> Result<Option<Result<BundleReply, ServeError>>, Pause> {
    if !bundle.may_write() {
        return Ok(None);
    }
    Ok(match unless_missed(draft, |draft| SessionRecord::load(draft, bundle.session))? {
        Ok(None) => None,
        Ok(Some(record)) if record.sequence < bundle.sequence => None,
        Ok(Some(record)) if record.sequence == bundle.sequence => Some(Ok(BundleReply::Done(record.outcomes))),
        Ok(Some(_)) => Some(Err(ServeError::Uncertain("a later bundle of the session has run".into()))),
        Err(error) => Some(Err(error)),
    })
}

/// Returns the result of a step, unless it has missed a key.
fn unless_missed<T>(draft: &Draft, step: impl FnOnce(&mut DraftState) -> T) -> Result<T, Pause> {
    let draft = &mut *draft.lock();
    let misses = draft.batch.needs.count();
    let result = step(draft);
    if draft.batch.needs.count() > misses {
        return Err(Pause::Load { required: draft.batch.needs.keys.len() });
    }
    Ok(result)
}
