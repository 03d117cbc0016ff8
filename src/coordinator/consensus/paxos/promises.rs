//! Phase 1 of Paxos: collects the owners' promises, and answers questions about the key's history from them.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::millis;
use dynamomini_common::knobs::Knob;
use dynamomini_membership::members::peers::PeerError;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::record;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::{Ballot, RequestId, Siblings};
use dynamomini_placement::quorum::Quorum;
use dynamomini_replica::locator::key_ref;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Attempt, AttemptInfo, Prepare, Prepared, Promise, ProposedReplies};
use dynamomini_wire::error::Reason;
use tokio::time::Instant;

use crate::consensus::paxos::context::{PhaseStatus, RoundContext, Wait};
use crate::limits;
use crate::quorum::{Tally, Verdict};

/// The promises that the owners have given for one ballot.
pub(crate) struct Promises {
    /// The result of merging the records that the owners sent with their promises. The next proposal builds on it.
    pub(super) base: Siblings,
    /// Each promise with its owner and the ballot of its record.
    promises: Vec<(NodeId, Ballot, Promise)>,
    /// The promises that count only once the values of their records have arrived.
    incomplete: Vec<(NodeId, Promise)>,
    pub(super) tally: Tally,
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

/// Returns the state of a header's record, if `other` has the values of that record.
pub(crate) fn complete_header(hash: &ClusterHash, key: &[u8], header: &[u8], other: &[u8]) -> Option<Siblings> {
    record::decode(hash, key, &record::with_values_of(header, other)?).ok()
}

impl Promises {
    /// Starts the phase, and returns the request for the voters.
    pub(super) fn start(
        context: &RoundContext<'_>,
        ballot: Ballot,
        inquiry: Inquiry,
        known: Option<Bytes>,
    ) -> (Self, Prepare) {
        let Inquiry { requests, attempts, age } = inquiry;
        let digest = known.as_deref().and_then(record::digest);
        let large = known.as_deref().filter(|known| known.len() > Knob::BulkThreshold.size(limits::RESENT_BYTES_MAX));
        let known_values = large.and_then(|known| record::values_digest(context.hash, known));
        let prepare = Prepare { key: key_ref(context.key), ballot, requests, known: digest, known_values, attempts };
        let mut tally = context.voters.new_tally();
        for node in context.voters.iter() {
            tally.ask(node);
        }
        let promises = Self {
            base: Siblings::new(),
            promises: Vec::new(),
            incomplete: Vec::new(),
            tally,
            known,
            age,
            started: context.now,
        };
        (promises, prepare)
    }

    pub(super) fn status(&self, context: &RoundContext<'_>, is_timeout: bool) -> PhaseStatus {
        // Even with enough promises, it can be worth waiting for one more. The extra promise may prove that the merged
        // record is already chosen, which saves a round. It may also prove that a request was not applied, which avoids
        // reporting an unknown outcome.
        let voters = context.voters;
        let verdict = voters.verdict(&self.tally, voters.needed);
        if verdict == Verdict::Met && self.tally.is_waiting() && !is_timeout {
            if !self.history_covers(context, self.age + context.since(self.started)) {
                return PhaseStatus::Waiting(Wait::Briefly);
            }
            if !self.is_base_chosen(context) {
                return PhaseStatus::Waiting(Wait::IfResponsive);
            }
        }
        voters.status(&self.tally, voters.needed, is_timeout || verdict == Verdict::Unreachable)
    }

    /// Records a response. Returns the header of its record if the values are missing.
    pub(super) fn on_prepared(
        &mut self,
        context: &RoundContext<'_>,
        node: NodeId,
        prepared: Result<Prepared, PeerError>,
    ) -> Option<Bytes> {
        let added = prepared.map_err(|error| error.reason).and_then(|prepared| self.add(context, node, prepared));
        added.unwrap_or_else(|reason| {
            self.tally.fail(node, reason, false);
            None
        })
    }

    fn add(&mut self, context: &RoundContext<'_>, node: NodeId, prepared: Prepared) -> Result<Option<Bytes>, Reason> {
        let promise = match prepared {
            Prepared::Promised(promise) => promise,
            Prepared::PromisedKnown(promise) => {
                let record = self.known.clone().ok_or("omitted a record that this node does not have")?;
                Promise { record: Some(Blob(record)), ..promise }
            }
            Prepared::Rejected(promised) => {
                context.replica.acceptor().observe(promised);
                self.tally.disagree(node);
                return Ok(None);
            }
        };

        let RoundContext { hash, key, .. } = *context;
        let unreadable = |error| format!("sent an unreadable record: {error}");
        let state = match &promise.record {
            None => Siblings::new(),
            Some(Blob(header)) if record::is_header_only(header) => {
                let without_values = record::decode_header(header).map_err(unreadable)?;
                let complete = |known| complete_header(hash, &key.key, header, known);
                if !self.is_changed_by(&without_values) {
                    without_values
                } else if let Some(state) = self.known.as_deref().and_then(complete) {
                    state
                } else {
                    let header = header.clone();
                    self.incomplete.push((node, promise));
                    return Ok(Some(header));
                }
            }
            Some(Blob(whole)) => record::decode(hash, &key.key, whole).map_err(unreadable)?,
        };
        self.count(node, &state, promise);
        Ok(None)
    }

    /// Checks whether merging a state would change the base. Otherwise, the values of that state are not needed.
    fn is_changed_by(&self, state: &Siblings) -> bool {
        let mut merged = self.base.clone();
        merged.merge(state);
        merged != self.base
    }

    pub(super) fn on_pulled(&mut self, node: NodeId, state: Result<Option<Box<Siblings>>, PeerError>) {
        let state = match state {
            Ok(state) => state,
            Err(error) => {
                self.tally.fail(node, error.reason, false);
                return;
            }
        };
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

    /// Returns the owners that could not give a promise.
    pub(super) fn failed(&self) -> Vec<NodeId> {
        self.tally.failures().iter().map(|failure| failure.node).collect()
    }

    fn majority_has(&self, context: &RoundContext<'_>, holds: impl Fn(Ballot, &Promise) -> bool) -> bool {
        context.voters.has_quorum(context.voters.majority, |node| {
            self.promises.iter().any(|(promiser, ballot, promise)| *promiser == node && holds(*ballot, promise))
        })
    }

    /// Checks whether the merged record (`base`) is known to be chosen: a majority of the owners have voted for it.
    pub(super) fn is_base_chosen(&self, context: &RoundContext<'_>) -> bool {
        self.majority_has(context, |ballot, promise| ballot == self.base.ballot() && promise.confirmed)
    }

    /// Checks whether a request has been applied, according to the merged record or to the request history of an owner.
    pub(super) fn is_applied(&self, request: RequestId) -> bool {
        self.base.applies(request) || self.promises.iter().any(|(.., promise)| promise.applied.contains(&request))
    }

    /// Checks whether the key's history reaches back at least `age`. If so, [`Self::is_applied`] detects every request
    /// that was applied within that time.
    pub(super) fn history_covers(&self, context: &RoundContext<'_>, age: Duration) -> bool {
        self.base.lists_all_requests() || self.majority_remembers(context, age)
    }

    fn majority_remembers(&self, context: &RoundContext<'_>, age: Duration) -> bool {
        // Before the `reading` stage, a majority of the old owners has accepted every chosen proposal. The new owners, whose
        // history starts with their copy, are therefore not needed.
        let majority = context.voters.majority;
        let quorum = if context.is_before_reading { [majority[0], Quorum::any(0)] } else { majority };
        context.voters.has_quorum(quorum, |node| {
            self.promises.iter().any(|(promiser, _, promise)| *promiser == node && promise.history_ms >= millis(age))
        })
    }

    fn attempt_infos(&self) -> impl Iterator<Item = &AttemptInfo> {
        self.promises.iter().filter_map(|(.., promise)| promise.forwarded.as_deref())
    }

    /// Checks whether an attempt that was sent `age` ago is certainly the latest one that has passed phase 1.
    pub(super) fn is_latest(&self, context: &RoundContext<'_>, attempt: Attempt, age: Duration) -> bool {
        let mut known = self.attempt_infos().flat_map(|info| &info.attempts);
        !known.any(|known| known.supersedes(attempt)) && self.majority_remembers(context, age)
    }

    /// Returns the replies that the owners hold for the forwarded commands of the batch.
    pub(super) fn replies(&self) -> impl Iterator<Item = &ProposedReplies> {
        self.attempt_infos().flat_map(|info| &info.replies)
    }
}
