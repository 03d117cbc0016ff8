//! The read of one key from a quorum of its replicas.
//!
//! The coordinator requests the record from the nearest replica and digests from R − 1 other replicas. If the responses
//! differ, it fetches and merges the full records, and writes the result back to the stale replicas (read repair).
//!
//! A linearizable read also needs each replica to confirm its record. By confirming, a replica reports that it has not
//! promised a consensus ballot higher than the record's ballot. If the replicas do not confirm or have different ballots,
//! the read is submitted to [`consensus`] instead. Replicas that differ only by puts need no consensus: the read merges
//! them, and waits for the repair, as in the register of Attiya, Bar-Noy and Dolev (1995).
//!
//! A read of the header follows the same steps, but the replicas leave out large values while they are being compared.
//! Merging, repair and consensus always use whole records. The embedded engine has the header and the first bytes of
//! the value in its index. With Redis storage, a replica reads the whole record unless it has cached the header,
//! but the value still stays on the replica's node.
//!
//! A read holds a large record only with a [permit](super::record_memory). If it has to wait for that, it starts again.

use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_membership::members::peers::{CallOptions, PeerError};
use dynamomini_model::record;
use dynamomini_model::record::PartialState;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::{Ballot, Context, Siblings, Version};
use dynamomini_placement::quorum::Quorum;
use dynamomini_replica::Apply;
use dynamomini_replica::fetch::{FetchOptions, FetchedRecord, is_large};
use dynamomini_replica::locator::key_ref;
use dynamomini_replica::stats::Stage;
use dynamomini_replica::stored::decode_one;
use dynamomini_storage::StorageKey;
use dynamomini_wire::consensus::Operation;
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{Fetched, ReplicaWrite};
use futures_util::FutureExt;
use smallvec::SmallVec;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

use crate::call::{LocalCall, PeerCall, Response};
use crate::key_queue::Pending;
use crate::machine::{Deferred, Event, StateMachine, Status, Step};
use crate::quorum::{Candidates, GetQuorum, GetStep, Role, Tally};
use crate::read_level::{ReadLevel, ReadMode, Replicas};
use crate::record_memory::RecordPermit;
use crate::scope::{OwnedScope, Respond};
use crate::shared::Shared;
use crate::{check_owners_are_up, consensus, dedup, failures_at_deadline, quorum_error};

/// The state of one read.
pub(crate) struct Read {
    key: StorageKey,
    level: ReadLevel,
    /// Whether the reader has no use for the values.
    header_only: bool,
    /// Whether the reader is the key's [leader](consensus::Submitter::Leader).
    is_from_leader: bool,
    /// The owners that can contribute to the quorum.
    owners: SmallVec<[NodeId; 3]>,
    /// The longest round-trip time among the replicas that are queried first.
    rtt: Duration,
    scope: OwnedScope,
    /// Taken when the client has its result.
    respond: Option<Box<dyn Respond<PartialState>>>,
    phase: Phase,
    /// The start time of the current phase.
    started: Instant,
    quorum: GetQuorum,
    /// The time at which each peer was queried.
    sent: SmallVec<[(NodeId, Instant); 2]>,
    /// The time without a response after which another replica is queried.
    hedge_delay: Duration,
    /// The decoded records received so far, with their digests.
    records: SmallVec<[(u64, PartialState); 1]>,
    /// Whether a replica has declined to confirm its record.
    is_unconfirmed: bool,
    /// Whether the replicas have reported different digests.
    has_met_stale_replica: bool,
    /// Whether the local replica has declined to confirm a large record. Fetching that record from another replica would
    /// take longer than letting the proposer confirm it.
    has_large_local_record: bool,
    memory: Option<RecordPermit>,
}

#[expect(clippy::large_enum_variant, reason = "a read has one phase, which is changed in place")]
enum Phase {
    Starting(Candidates),
    /// One replica sends its record, and the others send digests.
    Comparing,
    /// The record is large, and the read waits for memory.
    Reserving(Deferred<RecordPermit>),
    /// Every replica sends its record.
    Merging,
    /// The owners report which siblings of the merged state are delayed duplicates.
    Deduplicating(Deferred<Siblings>),
    /// The stale replicas store the merged state. A read that has already responded holds a permit.
    Repairing {
        state: Siblings,
        holders: Tally,
        _permit: Option<OwnedSemaphorePermit>,
    },
    /// The key's proposer completes the read.
    Proposing,
}

impl StateMachine for Read {
    fn handle(&mut self, event: Event, step: &mut Step<'_>) -> Status {
        let outcome = match (event, &mut self.phase) {
            (Event::Start, _) if self.level.mode == ReadMode::Joint => return self.propose(step),
            (Event::Start, Phase::Starting(candidates)) => {
                let candidates = std::mem::take(candidates);
                if self.level.mode != ReadMode::Sloppy
                    && candidates.iter().any(|(_, role)| *role == Role::DownOwner)
                    && let Err(error) = check_owners_are_up(
                        step.shared,
                        Verb::Read,
                        &self.owners,
                        Quorum::any(self.level.needed.size()),
                    )
                {
                    return self.finish(Err(error));
                }
                step.shared.read_hedge.on_read();
                self.memory = step.shared.read_memory.try_unsized();
                self.phase = Phase::Comparing;
                self.query(candidates, step)
            }
            (Event::Response(node, Response::Fetched(fetched)), _) => {
                // The record may come from the cache, or from a replica that could not leave it out.
                if let Ok(FetchedRecord { fetched: Fetched::Record(record), .. }) = &fetched
                    && is_large(record.len())
                    && !self.reserve(record.len(), step)
                {
                    return Status::Running;
                }
                self.on_fetched(node, fetched, step)
            }
            (Event::Response(node, Response::LargeRecord(bytes)), _) => {
                if self.reserve(bytes, step) {
                    coverage::reached(Branch::LargeRecordFetchedAgain);
                    self.fetch(node, false, step);
                    step.set_timer(self.scope.deadline.min(step.now + self.hedge_delay));
                }
                GetStep::Wait
            }
            (Event::Response(_, Response::Finished), Phase::Reserving(permit)) => {
                match permit.take() {
                    Ok(permit) => self.memory = Some(permit),
                    Err(error) => return self.finish(Err(error)),
                }
                self.phase = Phase::Comparing;
                let candidates: Candidates = self.quorum.candidates().into();
                self.query(candidates, step)
            }
            (Event::Timeout, _) => self.on_timeout(step),
            (Event::Response(_, Response::Finished), Phase::Deduplicating(state)) => {
                return match state.take() {
                    Ok(state) => self.repair(state, step),
                    Err(error) => self.finish(Err(error)),
                };
            }
            (Event::Response(node, Response::Stored(stored)), _) => return self.on_repaired(node, stored, step),
            (Event::Response(_, Response::Applied(applied)), _) => {
                step.shared.record_stage(&self.scope.stages, Stage::GetMerge, step.since(self.started));
                return match applied.and_then(|applied| consensus::read::state(step.shared, &self.key, applied)) {
                    // The proposer needs only a majority, which may not include the stale replica that this read has met.
                    Ok(state) if self.has_met_stale_replica && !self.is_from_leader && state != Siblings::new() => {
                        self.level.mode = ReadMode::Plain;
                        step.next_phase();
                        self.repair(state, step)
                    }
                    state => self.finish(state.map(PartialState::from)),
                };
            }
            (Event::Start | Event::Response(..), _) => return Status::Running,
        };
        match outcome {
            GetStep::Wait => Status::Running,
            outcome => self.conclude(&outcome, step),
        }
    }
}

impl Read {
    /// Prepares a read at a level whose eligible owners all count equally.
    pub(crate) fn new(
        shared: &Shared,
        replicas: Replicas<'_>,
        key: StorageKey,
        level: ReadLevel,
        header_only: bool,
        scope: OwnedScope,
        respond: impl Respond<PartialState>,
    ) -> Self {
        let (candidates, rtt) = replicas.candidates(shared, &key.key, level);
        Self {
            key,
            level,
            header_only,
            is_from_leader: false,
            owners: level.needed.eligible(replicas.owners()).into(),
            rtt,
            respond: Some(Box::new(respond)),
            phase: Phase::Starting(candidates),
            started: scope.arrived,
            scope,
            quorum: GetQuorum::default(),
            sent: SmallVec::new(),
            hedge_delay: Duration::ZERO,
            records: SmallVec::new(),
            is_unconfirmed: false,
            has_met_stale_replica: false,
            has_large_local_record: false,
            memory: None,
        }
    }

    /// Marks the reader as the key's [leader](consensus::Submitter::Leader).
    pub(crate) fn by_leader(self) -> Self {
        Self { is_from_leader: true, ..self }
    }

    /// Queries as many candidates as the quorum needs.
    fn query(&mut self, candidates: Candidates, step: &mut Step<'_>) -> GetStep {
        let (quorum, first) = GetQuorum::start(self.level.needed.size(), candidates);
        (self.quorum, self.started) = (quorum, step.now);
        let is_comparing = matches!(self.phase, Phase::Comparing);
        for (index, node) in first.iter().enumerate() {
            self.fetch(*node, is_comparing && index > 0, step);
        }

        if is_comparing && step.shared.read_hedge.is_far(self.rtt) {
            // The replicas are so far away that the read would be hedged anyway, so hedge immediately. If this node
            // supplies the record, the record cannot be lost in transit, and the extra replica only needs to send a
            // digest.
            self.hedge(first.first() == Some(&step.shared.id), step);
        }
        self.hedge_delay = step.shared.read_hedge.delay(self.rtt);
        step.set_timer(self.scope.deadline.min(step.now + self.hedge_delay));
        if first.is_empty() { GetStep::GiveUp } else { GetStep::Wait }
    }

    /// Checks whether the replicas may leave out values in the current phase.
    fn accepts_headers(&self) -> bool {
        (self.header_only || self.has_large_local_record) && matches!(self.phase, Phase::Comparing)
    }

    /// Checks whether a further replica only needs to send its digest, because the read has a state to compare it with.
    fn accepts_digests(&self) -> bool {
        let has_state = !self.records.is_empty() || self.quorum.replies().iter().any(|(_, digest)| digest.is_none());
        has_state && matches!(self.phase, Phase::Comparing)
    }

    fn fetch(&mut self, node: NodeId, digest_only: bool, step: &mut Step<'_>) {
        let confirmed = self.level.is_confirmed();
        let options = FetchOptions { digest_only, confirmed, header_only: self.accepts_headers() };
        let small_only = self.memory.is_none() && !digest_only && !options.header_only;
        let deadline = step.replica_deadline();
        if node == step.shared.id {
            return step.call_local(LocalCall::Fetch { key: self.key.clone(), options, small_only, deadline });
        }
        self.sent.push((node, step.now));
        let key = key_ref(&self.key);
        let call = if small_only { PeerCall::FetchSmall { key, confirmed } } else { PeerCall::Fetch(key, options) };
        step.call(node, call, self.scope.borrow().call_options(deadline));
    }

    /// Ensures that the read has a permit for a large record. Returns `false` if it has instead discarded its responses,
    /// and begun to wait for the permit.
    fn reserve(&mut self, bytes: usize, step: &mut Step<'_>) -> bool {
        if self.memory.is_none() {
            self.memory = step.shared.read_memory.try_reserve(bytes);
        }
        if self.memory.is_some() {
            return true;
        }
        coverage::reached(Branch::LargeReadQueued);
        step.next_phase();
        self.records.clear();
        self.is_unconfirmed = false;
        self.has_large_local_record = false;
        let deadline = self.scope.deadline;
        self.phase =
            Phase::Reserving(step.defer(async move |shared| shared.read_memory.reserve(bytes, deadline).await));
        false
    }

    /// Queries one extra replica, if any is left.
    fn hedge(&mut self, digest_only: bool, step: &mut Step<'_>) {
        if let Some(node) = self.quorum.next_candidate() {
            coverage::reached(Branch::ReadHedged);
            step.shared.meters.hedges.increment();
            self.fetch(node, digest_only, step);
        }
    }

    /// Handles the one timer that serves as both the hedge timer and the deadline.
    fn on_timeout(&mut self, step: &mut Step<'_>) -> GetStep {
        let max_delay = step.shared.read_hedge.max_delay(self.rtt);
        // If a replica has declined to confirm its record, the proposer can complete the read. It is then not worth
        // waiting long for slow replicas.
        if step.now >= self.scope.deadline || self.is_unconfirmed && self.hedge_delay >= max_delay {
            return GetStep::GiveUp;
        }

        // A replica whose record is arriving is not slow, and a second copy would compete for this node's link.
        let is_arriving = |(node, sent): &(NodeId, Instant)| step.shared.peer(*node).is_reply_arriving(*sent);
        if self.sent.iter().filter(|(_, sent)| *sent >= self.started).any(is_arriving) {
            step.set_timer(self.scope.deadline.min(step.now + max_delay));
            return GetStep::Wait;
        }

        let is_hedged = step.shared.read_hedge.try_hedge(self.hedge_delay);
        if is_hedged {
            self.hedge(self.accepts_digests(), step);
        }
        let waited = if is_hedged { Duration::ZERO } else { self.hedge_delay };
        self.hedge_delay = max_delay;
        step.set_timer(self.scope.deadline.min(step.now + max_delay.saturating_sub(waited)));
        GetStep::Wait
    }

    fn on_fetched(&mut self, node: NodeId, fetched: Result<FetchedRecord, PeerError>, step: &mut Step<'_>) -> GetStep {
        let shared = step.shared;
        if let Some((_, sent)) = self.sent.iter().rfind(|(peer, _)| *peer == node).filter(|_| fetched.is_ok()) {
            shared.read_hedge.record_latency(step.since(*sent));
        }
        step.set_timer(self.scope.deadline.min(step.now + self.hedge_delay));

        let digest = fetched.map_err(|error| error.reason).and_then(|found| match found.fetched {
            Fetched::Missing => Ok(None),
            Fetched::Digest(digest) => Ok(Some(digest)),
            Fetched::Unconfirmed => {
                self.is_unconfirmed = true;
                self.has_large_local_record |= node == shared.id && shared.replica.has_large_record(&self.key);
                Err("has a consensus round in progress".into())
            }
            // This header cannot be the result, so it counts only as a digest.
            Fetched::Record(record)
                if self.has_large_local_record && !self.header_only && record::is_header_only(&record) =>
            {
                Ok(record::digest(&record))
            }
            // An unreadable record counts as a failure. It must not be mistaken for a missing key.
            Fetched::Record(record) => {
                let state = if self.accepts_headers() && record::is_header_only(&record) {
                    // The replica has verified the record from which it took the header.
                    PartialState::decode(&record.0)
                } else {
                    decode_one(shared.locator.hash(), &self.key.key, &record.0, found.is_checked)
                        .map(PartialState::from)
                };
                let state = state.map_err(|error| {
                    if node == shared.id {
                        shared.replica.report_unreadable(shared.replica.trees().partition_of(&self.key.key), &error);
                    }
                    format!("has an unreadable record: {error}")
                })?;
                let digest = record::digest(&record);
                self.records.extend(digest.map(|digest| (digest, state)));
                Ok(digest)
            }
        });

        match digest {
            Ok(digest) => self.quorum.reply(node, digest),
            Err(reason) => {
                let (outcome, replacement) = self.quorum.fail(node, reason);
                if let Some(node) = replacement {
                    self.fetch(node, self.accepts_digests(), step);
                }
                outcome
            }
        }
    }

    /// Acts on the responses once the quorum is met or was given up.
    fn conclude(&mut self, outcome: &GetStep, step: &mut Step<'_>) -> Status {
        let (shared, is_merging) = (step.shared, matches!(self.phase, Phase::Merging));
        let stage = if is_merging { Stage::GetMerge } else { Stage::GetQuorum };
        shared.record_stage(&self.scope.stages, stage, step.since(self.started));
        step.next_phase();

        let has_time = step.now < self.scope.deadline;
        let responses = u8::try_from(self.quorum.replies().len()).unwrap_or(u8::MAX);
        match outcome {
            GetStep::GiveUp if self.level.is_confirmed() && has_time => return self.propose(step),
            // A sloppy read makes do with the nodes that have responded.
            GetStep::GiveUp if self.level.mode == ReadMode::Sloppy && responses > 0 && has_time => {
                coverage::reached(Branch::ReadBelowQuorum);
                self.level.needed = Quorum::any(responses);
            }
            GetStep::Wait | GetStep::GiveUp => {
                let responded = self.quorum.replies().iter().map(|(node, _)| *node);
                let failures = failures_at_deadline(self.quorum.tally(), false);
                return self.finish(Err(quorum_error(
                    shared,
                    Verb::Read,
                    self.level.needed,
                    responded,
                    &failures,
                    false,
                )));
            }
            _ if is_merging => return self.merge(step),
            GetStep::Agreed => {
                if let Some(found) = self.agreed_state() {
                    return self.finish(Ok(found));
                }
            }
            GetStep::Differ(_) => {
                coverage::reached(Branch::DigestMismatch);
                shared.meters.digest_mismatches.increment();
                self.has_met_stale_replica = true;
            }
        }
        // If the latest write was a put, the replicas probably have the same ballot.
        let is_put = |(_, found): &(u64, PartialState)| found.state.versions().iter().any(Version::is_minted);
        if self.level.is_confirmed() && (self.is_unconfirmed || !self.records.iter().any(is_put)) {
            return self.propose(step);
        }

        // Either the replicas differ, or the replica that was asked for the full record failed. Fetch full records,
        // preferably from the replicas that have already responded.
        let mut candidates: Candidates = self.quorum.candidates().into();
        candidates.sort_by_key(|(candidate, _)| self.quorum.replies().iter().all(|(node, _)| node != candidate));
        if *outcome == GetStep::GiveUp {
            candidates.truncate(usize::from(responses));
        }
        self.phase = Phase::Merging;
        self.records.clear();
        let outcome = self.query(candidates, step);
        debug_assert_eq!(outcome, GetStep::Wait, "a read whose quorum was met has candidates");
        Status::Running
    }

    /// Returns the state that all replicas agree on, or `None` if they all sent only a digest and none sent the record.
    fn agreed_state(&mut self) -> Option<PartialState> {
        let Some(digest) = self.quorum.replies().first()?.1 else { return Some(PartialState::default()) };
        let index = self.records.iter().position(|(record_digest, _)| *record_digest == digest)?;
        Some(self.records.swap_remove(index).1)
    }

    /// Merges the replicas' records.
    fn merge(&mut self, step: &mut Step<'_>) -> Status {
        let mut states = self.records.iter().map(|(_, found)| &found.state);
        let mut merged = states.next().cloned().unwrap_or_default();
        states.for_each(|state| merged.merge(state));
        if merged.versions().len() <= 1 {
            return self.repair(merged, step);
        }

        let record_of =
            |digest: u64| self.records.iter().find(|(other, _)| *other == digest).map(|(_, found)| &found.state);
        let replies = self.quorum.replies().iter().filter(|(node, _)| self.owners.contains(node));
        let records = replies.filter_map(|(node, digest)| Some((*node, record_of((*digest)?)?.clone()))).collect();
        let (key, scope) = (self.key.clone(), self.scope.clone());
        self.phase = Phase::Deduplicating(step.defer(async move |shared| {
            Ok(dedup::drop_duplicates(&shared, &key, merged, records, scope.borrow()).await)
        }));
        Status::Running
    }

    /// Checks whether every replica that has responded has this ballot.
    fn is_ballot_confirmed(&self, ballot: Ballot) -> bool {
        let has_missing = self.quorum.replies().iter().any(|(_, digest)| digest.is_none());
        self.records.iter().all(|(_, found)| found.state.ballot() == ballot) && (!has_missing || ballot == Ballot::NONE)
    }

    /// Writes the merged state to the owners whose response differed from it. Fallback nodes are not repaired.
    fn repair(&mut self, state: Siblings, step: &mut Step<'_>) -> Status {
        if self.level.is_confirmed() && !self.is_ballot_confirmed(state.ballot()) {
            return self.propose(step);
        }
        let shared = step.shared;
        let record = record::encode(shared.locator.hash(), &self.key.key, &state);
        let (digest, mut holders) = (record::digest(&record), Tally::default());
        for (node, replica_digest) in self.quorum.replies() {
            holders.ask(*node);
            if *replica_digest == digest || !self.owners.contains(node) {
                holders.agree(*node);
            } else if shared.is_storage_down(*node) {
                // The owner has responded from its cache.
                holders.fail(*node, "could not be repaired: its storage is down", false);
            }
        }

        // If the limit on background work is reached, skip the repair. The next read will try again.
        let is_awaited = matches!(self.level.mode, ReadMode::Repairing | ReadMode::Linearizable);
        let permit = if is_awaited || !holders.is_waiting() { None } else { shared.background_permit() };
        if !is_awaited && permit.is_none() || !holders.is_waiting() && holders.failures().is_empty() {
            return self.finish(Ok(state.into()));
        }

        coverage::reached(if is_awaited { Branch::ReadRepairBeforeReply } else { Branch::ReadRepairInBackground });
        shared.meters.read_repairs.count(holders.waiting().count());
        let layout = is_awaited.then_some(self.scope.layout);
        let options = CallOptions { trace: self.scope.trace, deadline: step.replica_deadline(), layout };
        for node in holders.waiting() {
            if node == shared.id {
                let (shared, apply) = (shared.clone(), Apply::new(self.key.clone(), record.clone()));
                let stored = async move {
                    let stored = timeout_at(options.deadline, shared.replica.apply(apply)).await;
                    stored.unwrap_or_else(|_| Err(ServeError::Unavailable("its disk is not responding".into())))?;
                    Ok(None)
                };
                step.call_local(LocalCall::Run(stored.map(Response::Stored).boxed()));
            } else {
                step.call(node, PeerCall::Repair(ReplicaWrite::new(key_ref(&self.key), record.clone())), options);
            }
        }
        if let Some(respond) = self.respond.take_if(|_| !is_awaited) {
            respond(Ok(state.clone().into()), &self.scope);
        }
        self.phase = Phase::Repairing { state, holders, _permit: permit };
        self.conclude_repair(step)
    }

    /// Counts a repaired replica.
    fn on_repaired(&mut self, node: NodeId, stored: Result<Option<Context>, PeerError>, step: &mut Step<'_>) -> Status {
        let Phase::Repairing { holders, .. } = &mut self.phase else { return Status::Running };
        match stored {
            Ok(_) => holders.agree(node),
            Err(PeerError { reason, .. }) => {
                let request = self.scope.trace;
                tracing::debug!(%request, %node, error = %reason, "read repair failed; the next read will retry");
                holders.fail(node, reason.prefixed("could not be repaired: "), false);
            }
        }
        self.conclude_repair(step)
    }

    /// Ends the repair once no replica is awaited. A read that waits for it fails unless a quorum then holds the state.
    fn conclude_repair(&mut self, step: &mut Step<'_>) -> Status {
        let Phase::Repairing { state, holders, .. } = &mut self.phase else { return Status::Running };
        if holders.is_waiting() {
            return Status::Running;
        }

        let needed = self.level.needed;
        let result = match self.respond.is_none() || holders.agreed().count() >= usize::from(needed.size()) {
            true => Ok(std::mem::take(state).into()),
            // The proposer may still find a majority among all owners.
            false if self.level.is_confirmed() => return self.propose(step),
            false => Err(quorum_error(step.shared, Verb::Read, needed, holders.agreed(), holders.failures(), false)),
        };
        self.finish(result)
    }

    /// Hands the read to the key's proposer.
    fn propose(&mut self, step: &mut Step<'_>) -> Status {
        (self.phase, self.started) = (Phase::Proposing, step.now);
        let (sender, scope) = (step.sender(), self.scope.borrow());
        let submission = consensus::read::submission(step.shared, &self.key, Operation::Read, self.level.needed);
        match submission.and_then(|submission| Ok((consensus::locate(step.shared, &submission, scope)?, submission))) {
            Ok((key, submission)) => {
                let respond = Box::new(move |result| sender.send(Response::Applied(result)));
                let pending = Pending::new(submission, scope, respond);
                consensus::submit(key, Pending { is_from_leader: self.is_from_leader, ..pending }, step);
                Status::Running
            }
            Err(error) => self.finish(Err(error)),
        }
    }

    fn finish(&mut self, result: Result<PartialState, ServeError>) -> Status {
        if let Some(respond) = self.respond.take() {
            respond(result, &self.scope);
        }
        Status::Done
    }
}
