//! The rounds of Paxos for one batch of a key's operations, as a state machine without I/O.
//!
//! [`Paxos`] has no clock, timer, randomness or connection. Each step receives a [`RoundContext`] with the time and the
//! state of the owners, and returns an [`Action`], which the caller performs. The safety of consensus depends on this
//! module and on the acceptor. It does not depend on when the caller starts a round or lets a phase time out.
//!
//! | Round | Steps |
//! |---|---|
//! | Fast | [`Paxos::fast_round`], [`Paxos::on_local_record`], [`Paxos::on_evaluated`] |
//! | Full | [`Paxos::full_round`], [`Paxos::prepare`], [`Paxos::on_prepared`], [`Paxos::on_evaluated`] |
//! | Both | [`Paxos::on_vote`], or [`Paxos::on_confirmation`] if a fast round changes nothing |
//!
//! The methods for the owners' responses only record them. [`Paxos::poll`] then returns the next action. A response must
//! be passed only to the phase that has requested it, and a proposal without phase 1 must reach an owner at most once.

mod batch;
mod context;
mod decision;
mod promises;
mod proposed;
#[cfg(test)]
mod tests;

pub(super) use batch::{Base, RoundBatch};
use bytes::Bytes;
pub(super) use context::{LocalReplica, RoundContext, Voters, Wait};
pub(super) use decision::Decision;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_membership::members::peers::PeerError;
use dynamomini_model::record;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::{Ballot, NewValue, Siblings};
use dynamomini_replica::Proposal;
use dynamomini_replica::acceptor::{OpenPromise, Ticket, Unconfirmed};
use dynamomini_replica::voting::LocalRecord;
use dynamomini_wire::consensus::{Prepare, Prepared, Unprepared, Vote};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::Fetched;
pub(super) use promises::complete_header;
pub(super) use proposed::Proposed;

use crate::consensus::evaluate::{Evaluation, Outcome};
use crate::consensus::paxos::batch::Undecided;
use crate::consensus::paxos::context::PhaseStatus;
use crate::consensus::paxos::promises::Promises;
use crate::quorum::Tally;

/// The consensus state of one batch.
pub(super) struct Paxos {
    pub(super) batch: RoundBatch,
    /// Whether the current round, or between rounds the next one, may skip phase 1.
    is_fast: bool,
    /// The ballot of the latest round.
    ballot: Ballot,
    /// The ticket of the base of the latest fast round.
    ticket: Option<Ticket>,
    phase: Option<Phase>,
}

/// The responses of the owners for which a round waits. Every event moves the phase, so its large parts are boxed.
enum Phase {
    Preparing(Box<Promises>),
    /// The confirmations of a record that the batch does not change.
    Confirming(Confirmations),
    Accepting(Box<Proposed>, Purpose),
    /// This node's own vote on a record that it has proposed again.
    Adopting(Box<Proposed>),
}

struct Confirmations {
    tally: Tally,
    /// The response of an owner that holds the same record.
    expected: Fetched,
    decision: Decision,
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

/// The next thing that the caller must do.
pub(super) enum Action {
    /// Read the local record, and pass it to [`Paxos::on_local_record`].
    ReadBase { header_only: bool },
    /// Apply the batch to this record, and pass the result to [`Paxos::on_evaluated`].
    Evaluate(Base),
    /// Store a ballot *ceiling* of at least this ballot, and then start another round. The ceiling is an upper bound on
    /// the ballots that the node has used, which keeps the node from reusing a ballot after a restart.
    RaiseCeiling(Ballot),
    /// Call [`Paxos::prepare`], and send its result to all voters.
    Prepare,
    /// Ask the other voters for the digests of their records, if they confirm them, and poll.
    Confirm { header_only: bool },
    /// Send [the proposal](Paxos::proposed) to the other voters, and poll.
    Propose(Preparation),
    /// Ask the local replica for its vote, and poll.
    VoteLocally(Proposal),
    /// Wait for [the outstanding responses](Paxos::tally).
    Wait(Wait),
    /// Wait for this node's own vote until the round's deadline.
    AwaitOwnVote,
    /// Phase 1 has failed at the key's only owner. A corrupt record that has no other replica cannot be repaired, so the
    /// batch may overwrite it: evaluate [`Base::Lost`] if the record is corrupt, and otherwise treat this as `NoQuorum`.
    CheckSoleCopy(Tally),

    /// A majority has chosen a proposal, which decides the first operations of the batch.
    Chosen(Decision, Box<Proposed>),
    /// The first operations of the batch are decided, and change nothing.
    Unchanged(Decision),
    /// The batch needs another round right away.
    NextRound,
    /// The fast round has encountered a write in progress, and has sent no proposal.
    Busy,
    /// Another proposer has interfered.
    Conflict,
    /// Too few owners have responded.
    NoQuorum(Tally),
    /// The round has failed for another reason.
    Fail(ServeError),
}

/// The course of phase 1 before a proposal, from which the caller can tell what the owners already have. `failed` are the
/// owners that could not give a promise.
pub(super) enum Preparation {
    /// The proposal is built on the local record.
    Skipped {
        base_record: Option<Bytes>,
    },
    Done {
        failed: Vec<NodeId>,
    },
    /// The proposal repeats the result of phase 1.
    Repeated {
        failed: Vec<NodeId>,
        base: Siblings,
    },
}

impl Paxos {
    pub(super) fn new(batch: RoundBatch) -> Self {
        Self { batch, is_fast: true, ballot: Ballot::NONE, ticket: None, phase: None }
    }

    /// Checks whether the next round is a [fast](Self::fast_round) or a [full](Self::full_round) one.
    pub(super) fn is_fast(&self) -> bool {
        self.is_fast
    }

    /// Makes the next round a full one.
    pub(super) fn require_full_round(&mut self) {
        self.is_fast = false;
    }

    fn next_full_round(&mut self) -> Action {
        self.require_full_round();
        Action::NextRound
    }

    /// Returns the promise that this node has given to a later round of another proposer, if that round has not ended.
    pub(super) fn rival_promise(&self, context: &RoundContext<'_>) -> Option<OpenPromise> {
        context.replica.acceptor().open_promise(context.key).filter(|promise| promise.ballot > self.ballot)
    }

    /// Checks after a conflict whether this node's acceptor has seen the round of the other proposer.
    pub(super) fn has_seen_rival(&mut self, context: &RoundContext<'_>) -> bool {
        let ticket = self.ticket.take().filter(|_| self.is_fast);
        self.rival_promise(context).is_some()
            || ticket.is_some_and(|ticket| context.replica.acceptor().has_changed(context.key, ticket))
    }

    /// Returns the responses to the current phase.
    pub(super) fn tally(&self) -> Option<&Tally> {
        self.phase.as_ref().map(|phase| match phase {
            Phase::Preparing(promises) => &promises.tally,
            Phase::Confirming(confirmations) => &confirmations.tally,
            Phase::Accepting(proposed, _) | Phase::Adopting(proposed) => &proposed.votes,
        })
    }

    /// Returns the proposal on which the owners are voting.
    pub(super) fn proposed(&mut self) -> Option<&mut Proposed> {
        match &mut self.phase {
            Some(Phase::Accepting(proposed, _) | Phase::Adopting(proposed)) => Some(proposed),
            _ => None,
        }
    }

    /// Starts a round that tries to decide the batch in one round trip, by applying it to the local record.
    pub(super) fn fast_round(&mut self, context: &RoundContext<'_>) -> Action {
        debug_assert!(self.is_fast && self.phase.is_none());
        let is_overwrite = self.batch.is_overwrite();
        if is_overwrite && !context.voters.can_skip_prepare()
            || self.batch.writes().any(|write| write.retry)
            || self.batch.has_repeated()
        {
            return self.next_full_round();
        }
        Action::ReadBase { header_only: is_overwrite || !self.batch.needs_value(context.interpreter) }
    }

    /// Continues a fast round, if this node can rule out that a request was applied or superseded already. `local` is
    /// `None` if the record is unreadable, in which case the other owners can still form a majority.
    pub(super) fn on_local_record(&mut self, context: &RoundContext<'_>, local: Option<LocalRecord>) -> Action {
        let Some(local) = local else { return self.next_full_round() };
        let RoundContext { replica, key, now, .. } = *context;
        let is_new = |request| !local.state.applies(request) && replica.was_replaced(key, request) == Ok(false);
        if !self.batch.writes().all(|write| is_new(write.request))
            || self.batch.attempts().any(|attempt| replica.acceptor().is_superseded(attempt))
            || self.batch.age(now) > replica.dedup_window(key.bucket)
        {
            return self.next_full_round();
        }
        Action::Evaluate(Base::Local(local))
    }

    /// Starts a round with both phases, whose ballot is `steps` above all ballots that this node knows.
    pub(super) fn full_round(&mut self, context: &RoundContext<'_>, steps: u64) -> Action {
        debug_assert!(!self.is_fast && self.phase.is_none());
        let ballot = context.replica.acceptor().next_ballot(Ballot::NONE, steps);
        if exceeds_ceiling(context, ballot) {
            return Action::RaiseCeiling(ballot);
        }
        self.ballot = ballot;
        Action::Prepare
    }

    /// Starts phase 1. `known` is the local record, which saves the owners from sending an equal one.
    pub(super) fn prepare(&mut self, context: &RoundContext<'_>, known: Option<Bytes>) -> Prepare {
        let (promises, prepare) = Promises::start(context, self.ballot, self.batch.inquiry(context.now), known);
        self.phase = Some(Phase::Preparing(Box::new(promises)));
        prepare
    }

    /// Records an owner's response to phase 1. Returns the header of its record if the promise counts only once the caller
    /// has passed the values to [`Self::on_pulled`].
    pub(super) fn on_prepared(
        &mut self,
        context: &RoundContext<'_>,
        node: NodeId,
        prepared: Result<Prepared, PeerError>,
    ) -> Option<Bytes> {
        let Some(Phase::Preparing(promises)) = &mut self.phase else { return None };
        promises.on_prepared(context, node, prepared)
    }

    /// Records the state behind the header in an owner's promise, which is `None` if the owner has replaced it since.
    pub(super) fn on_pulled(&mut self, node: NodeId, state: Result<Option<Box<Siblings>>, PeerError>) {
        if let Some(Phase::Preparing(promises)) = &mut self.phase {
            promises.on_pulled(node, state);
        }
    }

    /// Records an owner's response to [`Action::Confirm`].
    pub(super) fn on_confirmation(&mut self, node: NodeId, fetched: Result<Fetched, PeerError>) {
        let Some(Phase::Confirming(Confirmations { tally, expected, .. })) = &mut self.phase else { return };
        match fetched {
            Ok(fetched) if fetched == *expected => tally.agree(node),
            Ok(_) => tally.disagree(node),
            Err(error) => {
                tally.fail(node, error.reason, false);
            }
        }
    }

    /// Records an owner's response to phase 2.
    pub(super) fn on_vote(&mut self, context: &RoundContext<'_>, node: NodeId, vote: Result<Vote, PeerError>) {
        if let Some(proposed) = self.proposed() {
            proposed.count(context, node, vote);
        }
    }

    /// Returns the action that follows from the responses so far. `is_timeout` ends the wait for the others.
    pub(super) fn poll(&mut self, context: &RoundContext<'_>, is_timeout: bool) -> Action {
        if let Some(proposal) = self.proposed().and_then(|proposed| proposed.request_own_vote(context)) {
            debug_assert!(!is_timeout, "every response is followed by a poll");
            return Action::VoteLocally(proposal);
        }
        let voters = context.voters;
        match self.phase.take() {
            Some(Phase::Preparing(promises)) => match promises.status(context, is_timeout) {
                PhaseStatus::Waiting(wait) => self.wait(Phase::Preparing(promises), wait),
                PhaseStatus::Passed => self.on_promises(context, promises),
                PhaseStatus::Conflict => Action::Conflict,
                PhaseStatus::NoQuorum if self.batch.is_overwrite() && voters.owners.iter().count() <= 1 => {
                    Action::CheckSoleCopy(promises.tally)
                }
                PhaseStatus::NoQuorum => Action::NoQuorum(promises.tally),
            },
            Some(Phase::Confirming(confirmations)) => {
                match voters.status(&confirmations.tally, voters.needed, is_timeout) {
                    PhaseStatus::Waiting(wait) => self.wait(Phase::Confirming(confirmations), wait),
                    PhaseStatus::Passed => Action::Unchanged(confirmations.decision),
                    PhaseStatus::Conflict => Action::Busy,
                    PhaseStatus::NoQuorum => Action::NoQuorum(confirmations.tally),
                }
            }
            Some(Phase::Accepting(proposed, purpose)) => self.on_votes(context, proposed, purpose, is_timeout),
            Some(Phase::Adopting(proposed)) => self.on_adopted(context, proposed, is_timeout),
            None => Action::Fail(ServeError::Internal("a consensus round has no phase to wait for".to_owned())),
        }
    }

    fn wait(&mut self, phase: Phase, wait: Wait) -> Action {
        self.phase = Some(phase);
        Action::Wait(wait)
    }

    /// Continues with the record that phase 1 returned. If the promises show that an earlier proposal for this batch was
    /// already applied, continues with the outcomes of that proposal instead.
    fn on_promises(&mut self, context: &RoundContext<'_>, promises: Box<Promises>) -> Action {
        if let Some(applied) = self.batch.undecided.iter().find(|undecided| promises.is_applied(undecided.id)) {
            coverage::reached(Branch::UndecidedProposalApplied);
            let outcomes = applied.outcomes.clone();
            return self.finish_unchanged(context, *promises, outcomes);
        }

        let is_ruled_out = |undecided: &Undecided| {
            promises.base.ballot() < undecided.ballot || promises.history_covers(context, context.since(undecided.sent))
        };
        if !self.batch.undecided.iter().all(is_ruled_out) {
            coverage::reached(Branch::UndecidedProposalUnknown);
            let text = "the owners have restarted and cannot tell whether the write was applied";
            return Action::Fail(ServeError::Uncertain(text.into()));
        }
        if self.batch.learn_replies(&promises) {
            return self.next_full_round();
        }
        Action::Evaluate(Base::Promised(promises))
    }

    /// Continues with the result of [`Action::Evaluate`]. A new value gets the timestamp `wall_ms`.
    pub(super) fn on_evaluated(
        &mut self,
        context: &RoundContext<'_>,
        base: Base,
        evaluation: Evaluation,
        wall_ms: u64,
    ) -> Result<Action, ServeError> {
        match (base, evaluation) {
            (Base::Local(local), evaluation) => self.finish_fast_round(context, local, evaluation, wall_ms),
            (Base::Promised(promises), Evaluation { outcomes, new: None, .. }) => {
                Ok(self.finish_unchanged(context, *promises, outcomes))
            }
            // A new value is built only on a chosen base.
            (Base::Promised(promises), _) if !promises.is_base_chosen(context) => {
                Ok(self.propose_again(context, *promises, Purpose::Adopt))
            }
            (Base::Promised(promises), Evaluation { outcomes, new: Some(new), id }) => {
                let state = apply(&promises.base, self.ballot, new, wall_ms)?;
                let forwarded = self.batch.attempt_info(id, &outcomes);
                let proposed = Proposed::new(context, state, promises.base.ballot(), None, forwarded);
                let undecided = Undecided { id, ballot: self.ballot, sent: context.now, outcomes };
                Ok(self.propose(proposed, Purpose::Change(undecided), Preparation::Done { failed: promises.failed() }))
            }
            (Base::Lost(_), Evaluation { outcomes, new: Some(new), id })
                if matches!(outcomes[0], Outcome::Written(_)) =>
            {
                let state = apply(&Siblings::new(), self.ballot, new, wall_ms)?;
                let proposed = Proposed::new(context, state, Ballot::NONE, None, None);
                let undecided = Undecided { id, ballot: self.ballot, sent: context.now, outcomes };
                Ok(self.propose(proposed, Purpose::Change(undecided), Preparation::Done { failed: Vec::new() }))
            }
            (Base::Lost(error), _) => Err(error),
        }
    }

    /// Proposes the result of a batch that was applied to the local record.
    fn finish_fast_round(
        &mut self,
        context: &RoundContext<'_>,
        local: LocalRecord,
        Evaluation { outcomes, new, id }: Evaluation,
        wall_ms: u64,
    ) -> Result<Action, ServeError> {
        let has_values = || local.state.versions().iter().any(|version| version.value.is_some());
        if self.batch.is_overwrite() && !matches!(outcomes[0], Outcome::Written(_)) && has_values() {
            // The overwrite was overdue or exceeded a quota, so the outcomes depend on values that were not read.
            return Ok(self.next_full_round());
        }
        let Some(new) = new else { return Ok(self.confirm(context, local, outcomes)) };
        if !context.voters.can_skip_prepare() {
            return Ok(self.next_full_round());
        }

        let acceptor = context.replica.acceptor();
        let base = local.state.ballot();
        let ballot = acceptor.next_ballot(base, 1);
        if exceeds_ceiling(context, ballot) {
            return Ok(Action::RaiseCeiling(ballot));
        }
        let state = apply(&local.state, ballot, new, wall_ms)?;
        match acceptor.promise_locally(context.key, local.ticket, base, ballot) {
            Ok(()) => {}
            Err(Unconfirmed::Contended) => return Ok(Action::Busy),
            Err(Unconfirmed::NeedsRecovery) => return Ok(self.next_full_round()),
        }

        self.ballot = ballot;
        self.ticket = Some(local.ticket);
        let age_ms = millis(self.batch.age(context.now));
        let unprepared = Unprepared { age_ms, displaced: local.state.displaced_by(&state) };
        let proposed = Proposed::new(context, state, base, Some(unprepared), self.batch.attempt_info(id, &outcomes));
        let undecided = Undecided { id, ballot, sent: context.now, outcomes };
        Ok(self.propose(proposed, Purpose::Change(undecided), Preparation::Skipped { base_record: local.bytes }))
    }

    /// Starts checking that this node's record is the chosen value, without writing anything. The check succeeds if
    /// enough owners report that they hold the same record and know of no competing proposal.
    fn confirm(&mut self, context: &RoundContext<'_>, local: LocalRecord, outcomes: Vec<Outcome>) -> Action {
        let mut tally = context.voters.new_tally();
        for node in context.other_voters() {
            tally.ask(node);
        }
        tally.ask(context.id);
        match context.replica.acceptor().confirm(context.key, local.ticket, local.state.ballot()) {
            Ok(()) => tally.agree(context.id),
            Err(_) => tally.disagree(context.id),
        }

        let expected = local.bytes.as_deref().and_then(record::digest).map_or(Fetched::Missing, Fetched::Digest);
        let decision = Decision::unchanged(outcomes, local.bytes, &local.state);
        self.phase = Some(Phase::Confirming(Confirmations { tally, expected, decision }));
        Action::Confirm { header_only: !self.batch.needs_value(context.interpreter) }
    }

    /// Decides a batch that does not change the record from phase 1.
    fn finish_unchanged(&mut self, context: &RoundContext<'_>, promises: Promises, outcomes: Vec<Outcome>) -> Action {
        if promises.base.is_empty() && self.batch.undecided.is_empty() && !self.batch.has_repeated() {
            return Action::Unchanged(Decision::unchanged(outcomes, None, &promises.base));
        }
        self.propose_again(context, promises, Purpose::Decide(outcomes))
    }

    /// Proposes the base again, unchanged. This ensures that the base is chosen, prevents the earlier proposals for these
    /// operations from being chosen later, and clears the owners' promises.
    fn propose_again(&mut self, context: &RoundContext<'_>, promises: Promises, purpose: Purpose) -> Action {
        coverage::reached_if(!promises.is_base_chosen(context), Branch::UnchosenValueAdopted);
        let failed = promises.failed();
        let base = promises.base;
        let proposed = Proposed::new(context, base.propose_again(self.ballot), base.ballot(), None, None);
        self.propose(proposed, purpose, Preparation::Repeated { failed, base })
    }

    fn propose(&mut self, proposed: Box<Proposed>, purpose: Purpose, preparation: Preparation) -> Action {
        self.phase = Some(Phase::Accepting(proposed, purpose));
        Action::Propose(preparation)
    }

    /// Runs phase 2: waits until a majority has stored the proposal.
    fn on_votes(
        &mut self,
        context: &RoundContext<'_>,
        proposed: Box<Proposed>,
        purpose: Purpose,
        is_timeout: bool,
    ) -> Action {
        let status = context.voters.status(&proposed.votes, context.voters.majority, is_timeout);
        match (status, purpose) {
            (PhaseStatus::Waiting(wait), purpose) => return self.wait(Phase::Accepting(proposed, purpose), wait),
            (PhaseStatus::Passed, Purpose::Change(Undecided { outcomes, .. }) | Purpose::Decide(outcomes)) => {
                return Action::Chosen(Decision::proposed(outcomes, &proposed), proposed);
            }
            (PhaseStatus::Passed, Purpose::Adopt) => {
                self.batch.undecided.clear();
                return self.on_adopted(context, proposed, false);
            }
            (_, Purpose::Change(undecided)) if proposed.may_be_stored() => {
                coverage::reached(Branch::ProposalUndecided);
                self.batch.in_doubt = self.batch.in_doubt.max(undecided.outcomes.len());
                self.batch.undecided.push(undecided);
            }
            // In a fast round, only this node has promised the ballot, and no owner has stored the proposal.
            _ if self.is_fast && self.batch.undecided.is_empty() => {
                context.replica.acceptor().withdraw(context.key, proposed.ballot);
            }
            _ => {}
        }
        if status == PhaseStatus::Conflict { Action::Conflict } else { Action::NoQuorum(proposed.votes) }
    }

    /// Starts a fast round on the adopted base, once the local replica has stored it.
    fn on_adopted(&mut self, context: &RoundContext<'_>, proposed: Box<Proposed>, is_timeout: bool) -> Action {
        if proposed.awaits_own_vote(context.id) && !is_timeout {
            self.phase = Some(Phase::Adopting(proposed));
            return Action::AwaitOwnVote;
        }
        self.is_fast = true;
        Action::NextRound
    }
}

fn exceeds_ceiling(context: &RoundContext<'_>, ballot: Ballot) -> bool {
    context.replica.acceptor().ceiling_for(ballot, context.replica.epoch()).is_some()
}

fn apply(base: &Siblings, ballot: Ballot, new: NewValue, wall_ms: u64) -> Result<Siblings, ServeError> {
    let state = base.propose(ballot, new, wall_ms);
    if !state.context().is_valid() {
        return Err(ServeError::Limit("the key's causal context exceeds its limits".into()));
    }
    Ok(state)
}
