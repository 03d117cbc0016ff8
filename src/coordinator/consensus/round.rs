//! The network phases of one consensus round: confirm, prepare and accept.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_common::knobs::Knob;
use dynamomini_membership::members::peer::PeerState;
use dynamomini_membership::members::peers::{CallOptions, PeerError, empty_response};
use dynamomini_model::record;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Copies, NamespacePolicy, NodeId};
use dynamomini_model::version::{Ballot, RequestId, Siblings};
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::fetch::FetchOptions;
use dynamomini_replica::in_flight::WorkGuard;
use dynamomini_replica::locator::{Owners, key_ref};
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_replica::voting::LocalRecord;
use dynamomini_replica::{Apply, Proposal, delta};
use dynamomini_storage::StorageKey;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::consensus::{Accept, AttemptInfo, Operation, Unprepared, Vote};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::relay::{Payload, Receipt, RelayItem};
use dynamomini_wire::sync::TreeId;
use tokio::time::Instant;
use tracing::Span;

use crate::call::{PeerCall, Push, Response};
use crate::consensus::owners::{can_vote, majority};
use crate::consensus::transfer;
use crate::consensus::transfer::Transfer;
use crate::key_queue::{Key, Pending};
use crate::machine::Step;
use crate::quorum::{ReplicaFailure, Tally, Verdict};
use crate::relay::SiteDelivery;
use crate::scope::{OwnedScope, StageTimings};
use crate::{
    check_owners_are_up, failures_at_deadline, has_quorums, joint_quorums, limits, policy, quorum_error, relay,
};

/// The reason why a phase failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// Another proposer interfered, or the owners hold different records. An immediate retry may succeed.
    Conflict,
    /// Too few owners responded.
    Error(ServeError),
}

impl From<ServeError> for Failure {
    fn from(error: ServeError) -> Self {
        Self::Error(error)
    }
}

/// One consensus round for one key. The whole round uses the same layout version.
pub(super) struct Round {
    pub(super) key: StorageKey,
    pub(super) view: Arc<ClusterView>,
    pub(super) tree: TreeId,
    pub(super) policy: NamespacePolicy,
    /// The majority of each set of owners. The first set serves reads. The second set exists only during an
    /// ownership change.
    pub(super) majority: [Quorum; 2],
    /// The replicas that must hold the result, at least a majority.
    pub(super) needed: [Quorum; 2],
    /// Whether fallback nodes may store the result for owners that are down. They never count towards `needed`.
    pub(super) sloppy: bool,
    /// Whether a small proposal goes to each owner in another site directly.
    avoids_relays: bool,
    /// Whether the operations are those of a [leader](super::Submitter::Leader), whose consecutive values are similar.
    is_from_leader: bool,
    verb: Verb,
    pub(super) scope: OwnedScope,
    /// The owners that could not vote when the round started, with the reasons.
    absent: Vec<(NodeId, &'static str)>,
    /// Makes an ownership change wait for this round.
    pub(super) layout_guard: WorkGuard,
}

/// The course of phase 1 before a proposal.
pub(super) enum Preparation<'a> {
    Skipped {
        unprepared: Unprepared,
        /// The local record that the proposal is built on.
        base_record: Option<&'a [u8]>,
    },
    Done {
        /// The owners that could not give a promise.
        failures: &'a [ReplicaFailure],
    },
}

/// A proposal that was sent to the owners.
pub(super) struct Proposed {
    pub(super) ballot: Ballot,
    pub(super) record: Bytes,
    /// The request that wrote the proposed value.
    pub(super) origin: Option<RequestId>,
    pub(super) votes: Tally,
    /// Whether the proposal went to some owners through a relay.
    is_relayed: bool,
    is_from_leader: bool,
    /// Deliveries to other sites try more relays for as long as this token exists.
    pub(super) urgency: Option<Arc<()>>,
    /// The proposal to store in the local replica. It is taken when this node casts its own vote.
    local: Option<Proposal>,
    omission: Option<Box<Omission>>,
}

/// The state of a proposal that was sent without its values, or with a delta of them.
struct Omission {
    /// The whole proposal, for the owners that turn out to lack the values.
    accept: Accept,
    /// The owners that have not been sent the whole proposal.
    receivers: Vec<NodeId>,
    large_base: Option<LargeBase>,
    transfer: Transfer,
    /// The time at which the proposal was first sent.
    sent: Instant,
}

/// A base that is so large that an owner that lacks its values gets them in a separate transfer.
struct LargeBase {
    state: Arc<Siblings>,
    /// The proposal's record without its values, which follows the transfer.
    header: Blob,
    /// The owners that have stored the base.
    pushed: Vec<NodeId>,
}

impl Omission {
    /// Sends the proposal to an owner again, as a header or as a whole record.
    fn send(&self, node: NodeId, record: &Blob, step: &mut Step<'_>) {
        let mut accept = Accept { record: record.clone(), ..self.accept.clone() };
        if let Some(unprepared) = &mut accept.unprepared {
            unprepared.age_ms = unprepared.age_ms.saturating_add(millis(step.since(self.sent)));
        }
        let options = CallOptions { deadline: step.replica_deadline(), ..self.transfer.options };
        step.call(node, PeerCall::Accept(accept), options);
    }
}

impl Round {
    /// Starts a round for a batch, which must not be empty.
    pub(super) fn start(
        key: &Key,
        batch: &[Pending],
        avoids_relays: bool,
        step: &Step<'_>,
    ) -> Result<Box<Self>, ServeError> {
        // Read the view only after registering this round. An ownership change waits for all work that uses an earlier
        // layout, and this order ensures that it cannot miss the round.
        let (shared, first) = (step.shared, &batch[0]);
        let (work, layout_guard) = (shared.in_flight.begin(), shared.layout_users.begin());
        let view = shared.view();
        let policy = policy(&view, &key.namespace)?.clone();
        let copies = view.copies(&key.namespace).unwrap_or(Copies::settled(policy.n));
        let tree = TreeId { partition: view.partitions().of(key.location.position), copies };
        let owners = Owners::of(&view, tree);
        let majority = majority(&view, &policy, owners);

        let requested = [view.ring(copies), view.other_ring(copies).or(view.ring(copies))].map(|ring| {
            let sites = ring.map_or(Quorum::any(0), |ring| Quorum::of_sites(ring, &first.submission.sites));
            sites.and(Quorum::any(first.submission.replicas))
        });
        let requested = joint_quorums(requested, owners);
        let reason =
            |node| if shared.peer(node).storage() == StorageHealth::CatchingUp { "is catching up" } else { "is down" };
        let is_absent = |node: &NodeId| !can_vote(shared, *node, ReadScope::Tree(tree));
        let absent = owners.iter().filter(is_absent).map(|node| (node, reason(node))).collect();
        let is_read = batch.iter().all(|pending| *pending.operation() == Operation::Read);
        let scope = OwnedScope {
            trace: first.trace,
            arrived: step.now,
            sent: None,
            deadline: batch.iter().map(|pending| pending.deadline).max().unwrap_or(step.now),
            layout: view.version(),
            stages: StageTimings::default(),
            work,
        };
        Ok(Box::new(Self {
            key: key.location.storage_key.clone(),
            needed: [majority[0].and(requested[0]), majority[1].and(requested[1])],
            sloppy: batch.iter().all(|pending| pending.submission.sloppy),
            avoids_relays,
            is_from_leader: batch.iter().all(|pending| pending.is_from_leader),
            verb: if is_read { Verb::Read } else { Verb::Write },
            view,
            tree,
            policy,
            majority,
            scope,
            absent,
            layout_guard,
        }))
    }

    pub(super) fn owners(&self) -> Owners<'_> {
        Owners::of(&self.view, self.tree)
    }

    pub(super) fn deadline(&self) -> Instant {
        self.scope.deadline
    }

    pub(super) fn transfer(&self) -> Transfer {
        Transfer {
            key: self.key.clone(),
            options: self.scope.borrow().call_options(self.deadline()),
            _guards: [self.scope.work.clone(), self.layout_guard.clone()],
        }
    }

    /// Returns the owners that can vote.
    pub(super) fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.owners().iter().filter(|node| self.absent.iter().all(|(absent, _)| absent != node))
    }

    /// Checks whether phase 1 may be skipped. This is allowed only if a majority needs at most two owners (this node
    /// and one other), and the key's owners are not changing.
    pub(super) fn can_skip_prepare(&self) -> bool {
        self.majority[0].size() <= 2 && self.owners().other.is_empty()
    }

    /// Checks whether the owners for which `counts` returns true meet a quorum.
    pub(super) fn has_quorum(&self, quorum: [Quorum; 2], counts: impl Fn(NodeId) -> bool) -> bool {
        has_quorums(self.owners(), quorum, |node| counts(*node))
    }

    pub(super) fn verdict(&self, tally: &Tally, quorum: [Quorum; 2]) -> Verdict {
        let owners = self.owners();
        tally.verdict(|counts| has_quorums(owners, quorum, |node| counts(*node)))
    }

    /// Fails if the round cannot succeed with the owners that are known to be up. Nothing is sent in that case.
    pub(super) fn check_reachable(&self, step: &Step<'_>) -> Result<(), ServeError> {
        if self.absent.is_empty() || self.has_quorum(self.needed, |node| self.voters().any(|voter| voter == node)) {
            return Ok(());
        }
        check_owners_are_up(step.shared, self.verb, self.owners().read, self.needed[0])?;
        Err(quorum_error(step.shared, self.verb, self.needed[0], self.voters(), self.new_tally().failures(), false))
    }

    fn new_tally(&self) -> Tally {
        let mut tally = Tally::default();
        for (node, reason) in &self.absent {
            tally.fail(*node, *reason, false);
        }
        tally
    }

    /// Starts a phase that ends at the round's deadline, and returns its tally.
    pub(super) fn begin_phase(&self, step: &mut Step<'_>) -> Tally {
        step.next_phase();
        step.set_timer(self.deadline());
        self.new_tally()
    }

    /// Asks another owner for its part in the current phase.
    pub(super) fn ask(&self, tally: &mut Tally, node: NodeId, call: PeerCall, step: &mut Step<'_>) {
        tally.ask(node);
        step.call(node, call, self.scope.borrow().call_options(step.replica_deadline()));
    }

    /// Shortens the wait for the owners that have not responded yet. It is used once some responses have arrived, so
    /// that one slow owner cannot hold up the phase until the round's deadline.
    pub(super) fn start_grace_period(&self, step: &mut Step<'_>) {
        step.shorten_timer(step.now + step.shared.read_hedge.max_delay(self.longest_rtt(step)));
    }

    /// Like [`Self::start_grace_period`], but does not wait for owners that have recently failed to respond.
    pub(super) fn await_responsive(&self, tally: &Tally, step: &mut Step<'_>) {
        if tally.waiting().any(|node| step.shared.peer(node).state() == PeerState::Responsive) {
            self.start_grace_period(step);
        } else {
            step.shorten_timer(step.now);
        }
    }

    /// Returns the round-trip time to the farthest owner. Distant owners count only if all others are distant too,
    /// because waiting for them would cost more than another round.
    pub(super) fn longest_rtt(&self, step: &Step<'_>) -> Duration {
        let peers = self.owners().read.iter().map(|node| step.shared.peer(*node));
        let rtts = peers.filter_map(|peer| Some((!peer.is_distant(step.shared.timeouts.replica), peer.rtt()?)));
        rtts.max().map_or(Duration::ZERO, |(_, rtt)| rtt)
    }

    /// Checks whether a phase has its quorum. Fails if no response is left to wait for or if the phase has timed out.
    pub(super) fn has_passed(
        &self,
        tally: &Tally,
        quorum: [Quorum; 2],
        is_timeout: bool,
        step: &mut Step<'_>,
    ) -> Result<bool, Failure> {
        if self.verdict(tally, quorum) == Verdict::Met {
            return Ok(true);
        }
        if tally.is_waiting() && !is_timeout {
            if tally.has_disagreement() {
                self.await_responsive(tally, step);
            }
            return Ok(false);
        }
        if tally.has_disagreement() {
            return Err(Failure::Conflict);
        }
        let (needed, failures) = (self.needed[0], failures_at_deadline(tally, false));
        Err(quorum_error(step.shared, self.verb, needed, tally.agreed(), &failures, false).into())
    }

    /// Starts checking that this node's record is the chosen value, without writing anything. The check succeeds if
    /// enough owners report that they hold the same record and know of no competing proposal.
    pub(super) fn confirm(&self, local: &LocalRecord, header_only: bool, step: &mut Step<'_>) -> Tally {
        let (shared, mut tally) = (step.shared, self.begin_phase(step));
        for node in self.voters().filter(|node| *node != shared.id) {
            let call =
                PeerCall::Fetch(key_ref(&self.key), FetchOptions { digest_only: true, confirmed: true, header_only });
            self.ask(&mut tally, node, call, step);
        }
        shared.replica.record_read(&self.key.key);
        tally.ask(shared.id);
        match shared.replica.acceptor().confirm(&self.key, local.ticket, local.state.ballot()) {
            Ok(()) => tally.agree(shared.id),
            Err(_) => tally.disagree(shared.id),
        }
        tally
    }

    /// Starts phase 2 by sending a proposal to the other owners.
    pub(super) fn propose(
        &self,
        state: Siblings,
        base: Ballot,
        preparation: Preparation<'_>,
        forwarded: Option<Box<AttemptInfo>>,
        step: &mut Step<'_>,
    ) -> Box<Proposed> {
        let shared = step.shared;
        let (unprepared, base_record, failures) = match preparation {
            Preparation::Skipped { unprepared, base_record } => (Some(unprepared), base_record, &[][..]),
            Preparation::Done { failures } => (None, None, failures),
        };
        let is_prepared = unprepared.is_none();
        let record = record::encode(shared.locator.hash(), &self.key.key, &state);
        let accept =
            Accept { key: key_ref(&self.key), record: Blob(record.clone()), base, unprepared, forwarded, delta: None };
        let (ballot, origin) = (state.ballot(), state.proposal().map(|proposal| proposal.origin()));
        let (mut votes, mut urgency) = (self.begin_phase(step), None);

        // A proposal without phase 1 is never relayed. It has at most two receivers, and each of them must check that
        // this node's record was current when it sent the proposal.
        //
        // A slow relay delays the votes of its whole site, and other proposers can abort the round for as long as those
        // are missing. A batch that keeps losing such rounds therefore sends a small proposal directly too.
        let bypasses_relays = self.avoids_relays && record.len() <= limits::DIRECT_RETRY_BYTES_MAX;
        coverage::reached_if(
            bypasses_relays && self.voters().any(|node| self.view.is_remote(node)),
            Branch::RelayBypassed,
        );
        let is_direct = !is_prepared || bypasses_relays;
        let needs_relay = |node: &NodeId| !is_direct && self.view.is_remote(*node);
        let omission = base_record.and_then(|base_record| self.send_deltas(&accept, base_record, &mut votes, step));
        for node in self.voters().filter(|node| *node != shared.id && !needs_relay(node)) {
            if votes.waiting_for(node).is_none() {
                self.ask(&mut votes, node, PeerCall::Accept(accept.clone()), step);
            }
        }
        for (site, targets) in relay::by_site(&self.view, self.owners().iter().filter(needs_relay)) {
            let mut reachable: Vec<NodeId> = self.voters().filter(|voter| targets.contains(voter)).collect();
            // An owner that has failed in phase 1 would probably fail as the relay too, which costs a round trip between
            // the sites. Its health may not be known yet, for example just after its restart.
            reachable.sort_by_key(|owner| failures.iter().any(|failure| failure.node == *owner));
            if !reachable.is_empty() {
                reachable.iter().for_each(|node| votes.ask(*node));
                let item = RelayItem { payload: Payload::Proposal(accept.clone()), targets };
                let urgency = Some(&*urgency.get_or_insert_default());
                step.start(
                    SiteDelivery::new(site, item, reachable, urgency, self.scope.borrow(), step),
                    Span::current(),
                );
            }
        }

        let apply = Apply::new(self.key.clone(), record.clone());
        let local = Some(Proposal { apply, state, base, unprepared: None, forwarded: accept.forwarded });
        let is_relayed = urgency.is_some();
        let is_from_leader = self.is_from_leader;
        let mut proposed =
            Box::new(Proposed { ballot, record, origin, votes, is_relayed, is_from_leader, urgency, local, omission });
        // If phase 1 was skipped, the proposal may be based on a stale local record. A proposal with a stale base must
        // not be stored anywhere. This node therefore delays its vote until another owner has accepted the proposal. It
        // votes immediately only if phase 1 was run, or if its own vote is a majority.
        if is_prepared || self.has_quorum(self.majority, |node| node == shared.id) {
            proposed.vote_locally(step);
        }
        proposed
    }

    /// Sends a leader's proposal as a delta to the owners that have acknowledged its base. Returns `None` if it has sent
    /// nothing.
    fn send_deltas(
        &self,
        accept: &Accept,
        base_record: &[u8],
        votes: &mut Tally,
        step: &mut Step<'_>,
    ) -> Option<Box<Omission>> {
        if !self.is_from_leader || accept.record.len() < Knob::RegisterSize.size(limits::DELTA_RECORD_BYTES_MIN) {
            return None;
        }
        let shared = step.shared;
        let has_base = |node: &NodeId| shared.acknowledged.is_latest(*node, &self.key, accept.base);
        let receivers: Vec<NodeId> = self.voters().filter(has_base).collect();
        if receivers.is_empty() {
            return None;
        }

        let (header, delta) = delta::encode(&accept.record.0, base_record)?;
        coverage::reached(Branch::ProposalAsDelta);
        let abbreviated = Accept { record: Blob(header), delta: Some(Blob(delta)), ..accept.clone() };
        for node in &receivers {
            self.ask(votes, *node, PeerCall::Accept(abbreviated.clone()), step);
        }
        Some(Box::new(Omission {
            accept: accept.clone(),
            receivers,
            large_base: None,
            transfer: self.transfer(),
            sent: step.now,
        }))
    }

    /// Starts phase 2 for the unchanged result of phase 1. Most owners have its values, so large ones are left out.
    pub(super) fn propose_again(
        &self,
        base: &Siblings,
        ballot: Ballot,
        preparation: Preparation<'_>,
        step: &mut Step<'_>,
    ) -> Box<Proposed> {
        debug_assert!(matches!(preparation, Preparation::Done { .. }), "only phase 1 has a result");
        let shared = step.shared;
        let state = base.propose_again(ballot);
        if state.value_bytes() <= Knob::BulkThreshold.size(limits::RESENT_BYTES_MAX) {
            return self.propose(state, base.ballot(), preparation, None, step);
        }

        coverage::reached(Branch::ProposalWithoutValues);
        let record = record::encode(shared.locator.hash(), &self.key.key, &state);
        let header = Blob::copy(record::without_values(&record).unwrap_or(&record));
        let large_base = transfer::is_separate(&self.key.key, base.value_bytes()).then(|| LargeBase {
            state: Arc::new(base.clone()),
            header: header.clone(),
            pushed: Vec::new(),
        });
        let base = base.ballot();
        let accept = Accept {
            key: key_ref(&self.key),
            record: Blob(record.clone()),
            base,
            unprepared: None,
            forwarded: None,
            delta: None,
        };
        let mut votes = self.begin_phase(step);
        let receivers: Vec<NodeId> = self.voters().filter(|node| *node != shared.id).collect();
        for node in &receivers {
            self.ask(&mut votes, *node, PeerCall::Accept(Accept { record: header.clone(), ..accept.clone() }), step);
        }

        let omission = Omission { accept, receivers, large_base, transfer: self.transfer(), sent: step.now };
        let origin = state.proposal().map(|proposal| proposal.origin());
        let apply = Apply::new(self.key.clone(), record.clone());
        let mut proposed = Box::new(Proposed {
            ballot,
            record,
            origin,
            votes,
            is_relayed: false,
            is_from_leader: self.is_from_leader,
            urgency: None,
            local: Some(Proposal { apply, state, base, unprepared: None, forwarded: None }),
            omission: Some(Box::new(omission)),
        });
        proposed.vote_locally(step);
        proposed
    }
}

impl Proposed {
    fn vote_locally(&mut self, step: &mut Step<'_>) {
        if let Some(proposal) = self.local.take() {
            self.votes.ask(step.shared.id);
            step.vote_locally(proposal);
        }
    }

    /// Counts the votes in a response.
    pub(super) fn count(&mut self, key: &StorageKey, node: NodeId, response: Response, step: &mut Step<'_>) {
        match response {
            Response::Voted(vote) => self.count_vote(key, node, vote, step),
            Response::Pushed(owner, Ok(push)) => {
                if let Some(omission) = &mut self.omission
                    && let Some(base) = &mut omission.large_base
                {
                    if push == Push::Stored {
                        base.pushed.push(owner);
                    }
                    let header = base.header.clone();
                    omission.send(owner, &header, step);
                }
            }
            Response::Pushed(owner, Err(error)) => drop(self.votes.fail(owner, error.reason, error.maybe_executed)),
            Response::Receipts(receipts) => {
                for (owner, receipt) in receipts {
                    let vote = receipt.and_then(|receipt| match receipt {
                        Receipt::Stored(_) => Ok(Vote::Accepted),
                        Receipt::Rejected(ballot) => Ok(Vote::Rejected(ballot)),
                        Receipt::StoredByFallback => Err(empty_response()),
                    });
                    self.count_vote(key, owner, vote, step);
                }
            }
            _ => {}
        }
    }

    fn count_vote(&mut self, key: &StorageKey, node: NodeId, vote: Result<Vote, PeerError>, step: &mut Step<'_>) {
        let shared = step.shared;
        match vote {
            Ok(Vote::Accepted) => {
                if node != shared.id {
                    shared.replica.last_seen_writes().record_acknowledged(node, key.clone(), self.ballot.dot());
                    if self.is_from_leader {
                        shared.acknowledged.insert(node, key, self.ballot);
                    }
                }
                self.votes.agree(node);
                self.vote_locally(step);
            }
            Ok(Vote::Rejected(promised)) => {
                shared.replica.acceptor().observe(promised);
                self.votes.disagree(node);
            }
            Err(PeerError { reason, maybe_executed }) => match &mut self.omission {
                // The owner probably lacks the values, so its vote is still outstanding.
                Some(omission) if !maybe_executed && omission.receivers.contains(&node) => {
                    let was_delta = omission.accept.unprepared.is_some();
                    coverage::reached(if was_delta { Branch::DeltaReplaced } else { Branch::ProposalValuesResent });
                    if let Some(base) = omission.large_base.as_ref().filter(|base| !base.pushed.contains(&node)) {
                        omission.transfer.clone().push(node, base.state.clone(), step);
                    } else {
                        // The base does not help an owner that has further versions.
                        omission.receivers.retain(|receiver| *receiver != node);
                        omission.send(node, &omission.accept.record, step);
                    }
                }
                _ => drop(self.votes.fail(node, reason, maybe_executed)),
            },
        }
    }

    /// Returns the number of owners that have accepted the proposal.
    pub(super) fn acks(&self) -> u8 {
        u8::try_from(self.votes.agreed().count()).unwrap_or(u8::MAX)
    }

    /// Checks whether any owner has stored the proposal, may have stored it, or may still store it.
    pub(super) fn may_be_stored(&self) -> bool {
        // A relayed proposal can reach an owner twice, so even an owner that rejected it may have accepted it before.
        self.is_relayed || self.votes.may_be_applied()
    }

    /// Checks whether this node has yet to store the proposal. The key's next round must wait for that, so that it
    /// finds the proposal in the local record.
    pub(super) fn awaits_own_vote(&self, step: &Step<'_>) -> bool {
        self.votes.waiting_for(step.shared.id).is_some()
    }
}
