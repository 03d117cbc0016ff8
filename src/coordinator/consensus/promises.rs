//! Phase 1 of Paxos: collects the owners' promises, and answers questions about the key's history from them.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::millis;
use dynamomini_common::knobs::Knob;
use dynamomini_model::record;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::{Ballot, RequestId, Siblings};
use dynamomini_placement::layout::Stage;
use dynamomini_placement::quorum::Quorum;
use dynamomini_replica::locator::key_ref;
use dynamomini_replica::stats;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Attempt, AttemptInfo, Prepare, Prepared, Promise, ProposedReplies};
use dynamomini_wire::error::Reason;
use futures_util::FutureExt;
use tokio::time::Instant;

use crate::call::{LocalCall, PeerCall, Response};
use crate::consensus::round::{Failure, Preparation, Round};
use crate::consensus::transfer;
use crate::limits;
use crate::machine::{Event, Step};
use crate::quorum::{Tally, Verdict};

/// The promises that the owners have given for one ballot.
pub(super) struct Promises {
    pub(super) ballot: Ballot,
    /// The result of merging the records that the owners sent with their promises. The next proposal builds on it.
    pub(super) base: Siblings,
    /// Each promise with its owner and the ballot of its record.
    promises: Vec<(NodeId, Ballot, Promise)>,
    /// The promises that count only once the values of their records have arrived.
    incomplete: Vec<(NodeId, Promise)>,
    tally: Tally,
    /// This node's record. Owners that hold the same record, or the same large values, do not send them.
    known: Option<Bytes>,
    /// The age of the oldest request that may already have been applied, at `started`.
    age: Duration,
    started: Instant,
}

/// The requests whose history a proposer needs.
pub(super) struct Inquiry {
    /// The requests that may already have been applied.
    pub(super) requests: Vec<RequestId>,
    pub(super) attempts: Vec<Attempt>,
    /// The age of the oldest of these requests.
    pub(super) age: Duration,
}

impl Promises {
    /// Asks the owners to promise a ballot.
    pub(super) fn request(
        round: &Round,
        ballot: Ballot,
        inquiry: Inquiry,
        known: Option<Bytes>,
        step: &mut Step<'_>,
    ) -> Self {
        let Inquiry { requests, attempts, age } = inquiry;
        let digest = known.as_deref().and_then(record::digest);
        let large = known.as_deref().filter(|known| known.len() > Knob::BulkThreshold.size(limits::RESENT_BYTES_MAX));
        let known_values = large.and_then(|known| record::values_digest(step.shared.locator.hash(), known));
        let prepare = Prepare { key: key_ref(&round.key), ballot, requests, known: digest, known_values, attempts };
        let mut tally = round.begin_phase(step);
        for node in round.voters() {
            if node == step.shared.id {
                let (shared, prepare, deadline) = (step.shared.clone(), prepare.clone(), step.replica_deadline());
                let prepared = async move { Ok(shared.replica.prepare(prepare, deadline).await?) };
                tally.ask(node);
                step.call_local(LocalCall::Run(prepared.map(Response::Prepared).boxed()));
            } else {
                round.ask(&mut tally, node, PeerCall::Prepare(prepare.clone()), step);
            }
        }
        Self {
            ballot,
            base: Siblings::new(),
            promises: Vec::new(),
            incomplete: Vec::new(),
            tally,
            known,
            age,
            started: step.now,
        }
    }

    /// Handles an event of the phase. Returns whether the phase has succeeded.
    pub(super) fn handle(&mut self, round: &Round, event: Event, step: &mut Step<'_>) -> Result<bool, Failure> {
        let is_timeout = matches!(event, Event::Timeout);
        match event {
            Event::Response(node, Response::Prepared(Ok(prepared))) => {
                if let Err(reason) = self.add(round, node, prepared, step) {
                    self.tally.fail(node, reason, false);
                }
            }
            Event::Response(_, Response::Pulled(node, Ok(state))) => self.on_pulled(node, state.map(|state| *state)),
            Event::Response(node, Response::Prepared(Err(error)))
            | Event::Response(_, Response::Pulled(node, Err(error))) => {
                self.tally.fail(node, error.reason, false);
            }
            _ => {}
        }

        // Even with enough promises, it can be worth waiting for one more. The extra promise may prove that the merged
        // record is already chosen, which saves a round. It may also prove that a request was not applied, which avoids
        // reporting an unknown outcome.
        let verdict = round.verdict(&self.tally, round.needed);
        if verdict == Verdict::Met && self.tally.is_waiting() && !is_timeout {
            if !self.history_covers(round, self.age + step.since(self.started)) {
                round.start_grace_period(step);
                return Ok(false);
            }
            if !self.is_base_chosen(round) {
                round.await_responsive(&self.tally, step);
                return Ok(false);
            }
        }
        let passed = round.has_passed(&self.tally, round.needed, is_timeout || verdict == Verdict::Unreachable, step);
        if !matches!(passed, Ok(false)) {
            step.shared.record_stage(&round.scope.stages, stats::Stage::PutReserve, step.since(self.started));
        }
        passed
    }

    fn add(&mut self, round: &Round, node: NodeId, prepared: Prepared, step: &mut Step<'_>) -> Result<(), Reason> {
        let promise = match prepared {
            Prepared::Promised(promise) => promise,
            Prepared::PromisedKnown(promise) => {
                let record = self.known.clone().ok_or("omitted a record that this node does not have")?;
                Promise { record: Some(Blob(record)), ..promise }
            }
            Prepared::Rejected(promised) => {
                step.shared.replica.acceptor().observe(promised);
                self.tally.disagree(node);
                return Ok(());
            }
        };

        let hash = step.shared.locator.hash();
        let unreadable = |error| format!("sent an unreadable record: {error}");
        let state = match &promise.record {
            None => Siblings::new(),
            Some(Blob(header)) if record::is_header_only(header) => {
                let without_values = record::decode_header(header).map_err(unreadable)?;
                let complete = |known| transfer::complete(hash, &round.key.key, header, known);
                if !self.is_changed_by(&without_values) {
                    without_values
                } else if let Some(state) = self.known.as_deref().and_then(complete) {
                    state
                } else {
                    round.transfer().pull(node, header.clone(), step);
                    self.incomplete.push((node, promise));
                    return Ok(());
                }
            }
            Some(Blob(whole)) => record::decode(hash, &round.key.key, whole).map_err(unreadable)?,
        };
        self.count(node, &state, promise);
        Ok(())
    }

    /// Checks whether merging a state would change the base. Otherwise, the values of that state are not needed.
    fn is_changed_by(&self, state: &Siblings) -> bool {
        let mut merged = self.base.clone();
        merged.merge(state);
        merged != self.base
    }

    fn on_pulled(&mut self, node: NodeId, state: Option<Siblings>) {
        let promise = self.incomplete.extract_if(.., |(promiser, _)| *promiser == node).next();
        match promise.zip(state) {
            Some(((_, promise), state)) => self.count(node, &state, promise),
            None => self.tally.disagree(node),
        }
    }

    fn count(&mut self, node: NodeId, state: &Siblings, promise: Promise) {
        self.base.merge(state);
        self.promises.push((node, state.ballot(), promise));
        self.tally.agree(node);
    }

    pub(super) fn preparation(&self) -> Preparation<'_> {
        Preparation::Done { failures: self.tally.failures() }
    }

    fn majority_has(&self, round: &Round, holds: impl Fn(Ballot, &Promise) -> bool) -> bool {
        round.has_quorum(round.majority, |node| {
            self.promises.iter().any(|(promiser, ballot, promise)| *promiser == node && holds(*ballot, promise))
        })
    }

    /// Checks whether the merged record (`base`) is known to be chosen: a majority of the owners have voted for it.
    pub(super) fn is_base_chosen(&self, round: &Round) -> bool {
        self.majority_has(round, |ballot, promise| ballot == self.base.ballot() && promise.confirmed)
    }

    /// Checks whether a request has been applied, according to the merged record or to the request history of an owner.
    pub(super) fn is_applied(&self, request: RequestId) -> bool {
        self.base.applies(request) || self.promises.iter().any(|(.., promise)| promise.applied.contains(&request))
    }

    /// Checks whether the key's history reaches back at least `age`. If so, [`Self::is_applied`] detects every request
    /// that was applied within that time.
    pub(super) fn history_covers(&self, round: &Round, age: Duration) -> bool {
        self.base.lists_all_requests() || self.majority_remembers(round, age)
    }

    fn majority_remembers(&self, round: &Round, age: Duration) -> bool {
        // Before the `reading` stage, a majority of the old owners has accepted every chosen proposal. The new owners, whose
        // history starts with their copy, are therefore not needed.
        let is_early = matches!(round.view.layout().stage(), Some(Stage::Spreading | Stage::Copying));
        let quorum = if is_early { [round.majority[0], Quorum::any(0)] } else { round.majority };
        round.has_quorum(quorum, |node| {
            self.promises.iter().any(|(promiser, _, promise)| *promiser == node && promise.history_ms >= millis(age))
        })
    }

    fn attempt_infos(&self) -> impl Iterator<Item = &AttemptInfo> {
        self.promises.iter().filter_map(|(.., promise)| promise.forwarded.as_deref())
    }

    /// Checks whether an attempt that was sent `age` ago is certainly the latest one that has passed phase 1.
    pub(super) fn is_latest(&self, round: &Round, attempt: Attempt, age: Duration) -> bool {
        let mut known = self.attempt_infos().flat_map(|info| &info.attempts);
        !known.any(|known| known.supersedes(attempt)) && self.majority_remembers(round, age)
    }

    /// Returns the replies that the owners hold for the forwarded commands of the batch.
    pub(super) fn replies(&self) -> impl Iterator<Item = &ProposedReplies> {
        self.attempt_infos().flat_map(|info| &info.replies)
    }
}
