//! The network phases of one consensus round: confirm, prepare, accept, and replication to the remaining owners.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::time::{Instant, timeout_at};

use crate::common::env::millis;
use crate::membership::members::peers::{CallOptions, PeerError, unexpected};
use crate::model::record;
use crate::model::types::{Copies, NamespacePolicy, NodeId};
use crate::model::version::{Ballot, RequestId, Siblings};
use crate::placement::quorum::Quorum;
use crate::placement::view::ClusterView;
use crate::replication::coordinate::consensus::owners::{can_vote, majority};
use crate::replication::coordinate::consensus::remote_votes;
use crate::replication::coordinate::consensus::votes::{Responses, Tally};
use crate::replication::coordinate::consensus_queue::{Key, Pending};
use crate::replication::coordinate::fanout::{Fallbacks, Replication, ReplicationOptions};
use crate::replication::coordinate::relay::{self, SiteDelivery};
use crate::replication::coordinate::scope::{OwnedScope, StageTimings};
use crate::replication::coordinate::{Coordinator, has_quorums, joint_quorums, policy, quorum_error, timed_out};
use crate::replication::quorum::{PutQuorum, ReplicaFailure};
use crate::replication::replica::in_flight::WorkGuard;
use crate::replication::replica::locator::{Owners, key_ref};
use crate::replication::replica::voting::LocalRecord;
use crate::replication::replica::{Apply, Minted, Proposal};
use crate::replication::stats::Stage;
use crate::storage::StorageKey;
use crate::wire::blob::Blob;
use crate::wire::consensus::{Accept, Operation, Prepare, Prepared, Promise, Unprepared};
use crate::wire::relay::{Payload, RelayItem};
use crate::wire::rpc::{Fetched, Reply, Request, ServeError, Verb};
use crate::wire::sync::TreeId;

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
    coordinator: Arc<Coordinator>,
    key: Arc<Key>,
    view: Arc<ClusterView>,
    tree: TreeId,
    pub(super) policy: NamespacePolicy,
    /// The majority of each set of owners. The first set serves reads. The second set exists only during an
    /// ownership change.
    majority: [Quorum; 2],
    /// The replicas that must hold the result, at least a majority.
    needed: [Quorum; 2],
    /// Whether fallback nodes may store the result for owners that are down.
    sloppy: bool,
    verb: Verb,
    scope: OwnedScope,
    /// Makes an ownership change wait for this round.
    _layout_guard: WorkGuard,
}

/// The promises that a majority of the owners gave in phase 1 of Paxos.
pub(super) struct Promises {
    /// The result of merging the records that the owners sent with their promises. The next proposal builds on it.
    pub(super) base: Siblings,
    promises: Vec<(NodeId, Ballot, Promise)>,
}

/// A proposal that was sent to the owners.
pub(super) struct Proposed {
    pub(super) ballot: Ballot,
    pub(super) record: Bytes,
    /// The request that wrote the proposed value.
    pub(super) origin: Option<RequestId>,
    pub(super) tally: Tally,
    /// The proposal to store in the local replica. It is taken when this node casts its own vote.
    local: Option<Proposal>,
}

impl Round {
    /// Starts a round for a batch, which must not be empty.
    pub(super) fn start(coordinator: &Arc<Coordinator>, key: &Arc<Key>, batch: &[Pending]) -> Result<Self, ServeError> {
        // Read the view only after registering this round. An ownership change waits for all work that uses an earlier
        // layout, and this order ensures that it cannot miss the round.
        let (work, layout_guard) = (coordinator.in_flight.begin(), coordinator.layout_users.begin());
        let view = coordinator.view();
        let policy = policy(&view, &key.namespace)?.clone();
        let copies = view.copies(&key.namespace).unwrap_or(Copies::settled(policy.n));
        let tree = TreeId { partition: view.partitions().of(key.location.position), copies };
        let majority = majority(&view, &key.namespace, &policy, Owners::of(&view, tree));

        let (first, now) = (&batch[0], Instant::now());
        let scope = OwnedScope {
            trace: first.trace,
            arrived: now,
            sent: None,
            deadline: batch.iter().map(|pending| pending.deadline).max().unwrap_or(now),
            layout: view.version(),
            stages: StageTimings::default(),
            work,
        };
        let requested = [view.ring(copies), view.other_ring(copies).or(view.ring(copies))].map(|ring| {
            let sites = ring.map_or(Quorum::any(0), |ring| Quorum::of_sites(ring, &first.submission.sites));
            sites.and(Quorum::any(first.submission.replicas))
        });
        let requested = joint_quorums(requested, Owners::of(&view, tree));
        let is_read = batch.iter().all(|pending| *pending.operation() == Operation::Read);
        Ok(Self {
            coordinator: coordinator.clone(),
            key: key.clone(),
            needed: [majority[0].and(requested[0]), majority[1].and(requested[1])],
            sloppy: batch.iter().all(|pending| pending.submission.sloppy),
            verb: if is_read { Verb::Read } else { Verb::Write },
            view,
            tree,
            policy,
            majority,
            scope,
            _layout_guard: layout_guard,
        })
    }

    pub(super) fn owners(&self) -> Owners<'_> {
        Owners::of(&self.view, self.tree)
    }

    pub(super) fn deadline(&self) -> Instant {
        self.scope.deadline
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.scope.arrived.elapsed()
    }

    fn storage_key(&self) -> &StorageKey {
        &self.key.location.storage_key
    }

    fn options(&self) -> CallOptions {
        self.scope.borrow().call_options(Instant::now() + self.coordinator.timeouts.replica)
    }

    /// Checks whether phase 1 may be skipped. This is allowed only if a majority needs at most two owners (this node
    /// and one other), and the key's owners are not changing.
    pub(super) fn can_skip_prepare(&self) -> bool {
        self.majority[0].size() <= 2 && self.owners().other.is_empty()
    }

    /// Checks whether the clients requested acknowledgements from more than a majority of the replicas.
    pub(super) fn needs_more_than_majority(&self) -> bool {
        self.needed != self.majority
    }

    fn is_majority(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        has_quorums(self.owners(), self.majority, |node| counts(*node))
    }

    /// Returns the owners that must respond. If the quorum is sloppy, a majority of the owners is enough,
    /// because fallback nodes may supply any further acknowledgements.
    fn owners_needed(&self) -> [Quorum; 2] {
        if self.sloppy { self.majority } else { self.needed }
    }

    /// Fails if the round cannot succeed with the owners that are known to be up. Nothing is sent in that case.
    pub(super) fn check_reachable(&self) -> Result<(), ServeError> {
        if has_quorums(self.owners(), self.owners_needed(), |node| can_vote(&self.coordinator, *node)) {
            return Ok(());
        }
        let (up, failures) = self.voters();
        Err(quorum_error(&self.coordinator, self.verb, self.needed[0], up, &failures, false))
    }

    /// Returns the owners that can vote, and the reasons why the others cannot.
    fn voters(&self) -> (Vec<NodeId>, Vec<ReplicaFailure>) {
        let mut failures = Vec::new();
        let mut voters = self.owners().all();
        voters.retain(|&node| {
            let peer = self.coordinator.peer(node);
            let reason = match () {
                () if node == self.coordinator.id || peer.can_vote() => return true,
                () if peer.predates_consensus() => "runs a release without consensus; upgrade it",
                () if peer.is_catching_up() => "is catching up",
                () => "is down",
            };
            failures.push(ReplicaFailure { node, reason: reason.to_owned(), maybe_applied: false });
            false
        });
        (voters, failures)
    }

    /// Returns a shorter deadline for the owners that have not responded yet. It is used once some responses have
    /// arrived, so that one slow owner cannot hold up the phase until the round's deadline.
    fn grace_deadline(&self) -> Instant {
        let rtts = self.owners().read.iter().filter_map(|node| self.coordinator.peer(*node).rtt());
        self.deadline().min(Instant::now() + self.coordinator.read_hedge.max_delay(rtts.max().unwrap_or_default()))
    }

    fn no_quorum<T>(
        &self,
        responded: Vec<NodeId>,
        mut failures: Vec<ReplicaFailure>,
        responses: &Responses<T>,
    ) -> Failure {
        failures.extend(responses.nodes().map(|node| timed_out(node, false)));
        Failure::Error(quorum_error(&self.coordinator, self.verb, self.owners_needed()[0], responded, &failures, false))
    }

    /// Checks that this node's record is the chosen value, without writing anything. The check succeeds if enough
    /// owners report that they hold the same record and know of no competing proposal.
    pub(super) async fn confirm(&self, local: &LocalRecord) -> Result<(), Failure> {
        let coordinator = &self.coordinator;
        let owners = self.owners();
        let (voters, mut failures) = self.voters();
        let mut responses = Responses::new();
        for node in voters.into_iter().filter(|node| *node != coordinator.id) {
            let (outbox, key, options) =
                (coordinator.digests(true).clone(), key_ref(self.storage_key()), self.options());
            responses.add(node, async move { outbox.digest(node, key, true, options).await });
        }

        let expected = local.bytes.as_deref().and_then(record::digest).map_or(Fetched::Missing, Fetched::Digest);
        let mut differs =
            coordinator.replica.acceptor().confirm(self.storage_key(), local.ticket, local.state.ballot()).is_err();
        let mut agreed = if differs { Vec::new() } else { vec![coordinator.id] };
        let mut until = self.deadline();
        while !has_quorums(owners, self.needed, |node| agreed.contains(node)) {
            match timeout_at(until, responses.next()).await {
                Ok(Some((node, Ok(fetched)))) if fetched == expected => agreed.push(node),
                Ok(Some((_, Ok(_)))) => differs = true,
                Ok(Some((node, Err(error)))) => {
                    failures.push(ReplicaFailure { node, reason: error.reason, maybe_applied: false })
                }
                Ok(None) | Err(_) if differs => return Err(Failure::Conflict),
                Ok(None) | Err(_) => return Err(self.no_quorum(agreed, failures, &responses)),
            }
            if differs {
                until = until.min(self.grace_deadline());
            }
        }
        Ok(())
    }

    /// Runs phase 1. `requests` are the requests that may already have been applied, and `age` is the age of the oldest
    /// of those requests.
    pub(super) async fn prepare(
        &self,
        ballot: Ballot,
        requests: Vec<RequestId>,
        age: Duration,
    ) -> Result<Promises, Failure> {
        let started = Instant::now();
        let (voters, mut failures) = self.voters();
        let known = if voters.iter().any(|node| self.view.is_remote(*node)) { self.local_record().await } else { None };
        let digest = known.as_deref().and_then(record::digest);
        let prepare = Prepare { key: key_ref(self.storage_key()), ballot, requests, known: digest };
        let mut responses = Responses::new();
        for node in voters {
            responses.add(node, request_promise(self.coordinator.clone(), node, prepare.clone(), self.options()));
        }

        let mut promises = Promises { base: Siblings::new(), promises: Vec::new() };
        let is_enough =
            |counts: &dyn Fn(NodeId) -> bool| has_quorums(self.owners(), self.owners_needed(), |node| counts(*node));
        let mut is_rejected = false;
        let mut until = self.deadline();
        while let Ok(Some((node, response))) = timeout_at(until, responses.next()).await {
            let added = match response {
                Ok(Prepared::Promised(promise)) => promises.add(self, node, promise),
                Ok(Prepared::PromisedKnown(promise)) => match &known {
                    Some(record) => promises.add(self, node, Promise { record: Some(Blob(record.clone())), ..promise }),
                    None => Err("omitted a record that this node does not have".to_owned()),
                },
                Ok(Prepared::Rejected(floor)) => {
                    self.coordinator.replica.acceptor().observe(floor);
                    is_rejected = true;
                    Ok(())
                }
                Err(error) => Err(error.reason),
            };
            failures.extend(added.err().map(|reason| ReplicaFailure { node, reason, maybe_applied: false }));

            // Even with enough promises, it can be worth waiting for one more. The extra promise may prove that the
            // merged record (`base`) is already chosen, which saves a round. It may also prove that a request was not
            // applied, which avoids reporting an unknown outcome.
            let has_enough = is_enough(&|node| promises.has(node));
            let is_ideal =
                has_enough && promises.is_base_chosen(self) && promises.history_covers(self, age + started.elapsed());
            if is_ideal || !is_enough(&|node| promises.has(node) || responses.waits_for(node)) {
                break;
            }
            if is_rejected || has_enough {
                until = until.min(self.grace_deadline());
            }
        }

        self.coordinator.record_stage(&self.scope.stages, Stage::PutReserve, started);
        if is_enough(&|node| promises.has(node)) {
            Ok(promises)
        } else if is_rejected {
            Err(Failure::Conflict)
        } else {
            Err(self.no_quorum(promises.promises.iter().map(|(node, ..)| *node).collect(), failures, &responses))
        }
    }

    /// Returns this node's record if it is readable. Owners in other sites that hold the same record need not send it.
    async fn local_record(&self) -> Option<Bytes> {
        let (replica, key) = (&self.coordinator.replica, self.storage_key());
        let record =
            timeout_at(self.grace_deadline(), replica.fetch_for_peer(vec![key.clone()])).await.ok()?.ok()?.pop()??;
        replica.verify(&key.key, &record).is_ok().then_some(record)
    }

    /// Sends a proposal to the other owners. `unprepared` is set if phase 1 was skipped.
    pub(super) fn propose(&self, state: Siblings, base: Ballot, unprepared: Option<Unprepared>) -> Proposed {
        let (coordinator, key) = (&self.coordinator, self.storage_key());
        let record = record::encode(coordinator.locator.hash(), &key.key, &state);
        let is_prepared = unprepared.is_none();
        let accept = Accept { key: key_ref(key), record: Blob(record.clone()), base, unprepared };

        let mut tally = Tally::new();
        let (voters, options) = (self.voters(), self.options());
        tally.failures = voters.1;
        // A proposal without phase 1 is never relayed. It has at most two receivers, and each of them must check that
        // this node's record was current when it sent the proposal.
        let is_relayed = |node: &NodeId| is_prepared && self.view.is_remote(*node);
        for &node in voters.0.iter().filter(|node| **node != coordinator.id && !is_relayed(node)) {
            tally.responses.add(node, coordinator.accepts.accept(node, accept.clone(), options));
        }
        let owners = self.owners();
        for (site, targets) in
            relay::by_site(&self.view, owners.read.iter().chain(owners.other).copied().filter(is_relayed))
        {
            let reachable = targets.iter().copied().filter(|node| voters.0.contains(node)).collect();
            let item = RelayItem { payload: Payload::Proposal(accept.clone()), targets };
            let delivery = SiteDelivery { item, reachable, options };
            remote_votes::request(coordinator, site, delivery, self.scope.work.clone(), &mut tally);
        }

        let (ballot, origin) = (state.ballot(), state.proposal().map(|proposal| proposal.origin()));
        let apply = Apply { storage_key: key.clone(), record: record.clone(), hints: Vec::new(), unsynced: false };
        let local = Some(Proposal { apply, state, base, unprepared: None });
        let mut proposed = Proposed { ballot, record, origin, tally, local };
        // If phase 1 was skipped, the proposal may be based on a stale local record. A proposal with a stale base must
        // not be stored anywhere. This node therefore delays its vote until another owner has accepted the proposal. It
        // votes immediately only if phase 1 was run, or if its own vote is a majority.
        if is_prepared || self.is_majority(|node| node == coordinator.id) {
            self.vote_locally(&mut proposed);
        }
        proposed
    }

    fn vote_locally(&self, proposed: &mut Proposed) {
        if let Some(proposal) = proposed.local.take() {
            let coordinator = self.coordinator.clone();
            let vote = async move { Ok(coordinator.replica.accept(proposal).await?) };
            proposed.tally.responses.add(self.coordinator.id, vote);
        }
    }

    /// Runs phase 2: waits until a majority has stored the proposal.
    pub(super) async fn await_majority(&self, proposed: &mut Proposed) -> Result<(), Failure> {
        let mut timer = std::pin::pin!(tokio::time::sleep_until(self.deadline()));
        loop {
            let counted = tokio::select! {
                biased;
                counted = proposed.tally.count_next(&self.coordinator, self.storage_key(), proposed.ballot) => counted,
                () = &mut timer => false,
            };
            if !proposed.tally.accepted.is_empty() {
                self.vote_locally(proposed);
            }

            let Tally { responses, accepted, rejected, failures, .. } = &proposed.tally;
            if self.is_majority(|node| accepted.contains(&node)) {
                return Ok(());
            }
            if !counted {
                let no_quorum = || self.no_quorum(accepted.clone(), failures.clone(), responses);
                return Err(if rejected.is_empty() { no_quorum() } else { Failure::Conflict });
            }
            if !rejected.is_empty() {
                let until = timer.deadline().min(self.grace_deadline());
                timer.as_mut().reset(until);
            }
        }
    }

    /// Waits for this node's own vote, so that the next round finds the proposal in the local record.
    pub(super) async fn await_local_vote(&self, proposed: &mut Proposed) {
        while proposed.tally.responses.waits_for(self.coordinator.id) {
            let counted = proposed.tally.count_next(&self.coordinator, self.storage_key(), proposed.ballot);
            if timeout_at(self.deadline(), counted).await.is_err() {
                return;
            }
        }
    }

    /// Checks whether every owner has accepted the proposal, so that nothing is left to replicate.
    pub(super) fn is_replicated(&self, proposed: &Proposed) -> bool {
        let owners = self.owners();
        owners.read.iter().chain(owners.other).all(|owner| proposed.tally.accepted.contains(owner))
    }

    /// Waits for the remaining votes on a chosen proposal. Owners that still have not stored the proposal then receive
    /// it through ordinary write replication. Returns the number of replicas that hold the proposal, or an error if
    /// there are too few.
    pub(super) async fn replicate(self, mut proposed: Proposed) -> Result<u8, ServeError> {
        let (coordinator, owners) = (&self.coordinator, self.owners());
        let Proposed { ballot, tally, .. } = &mut proposed;
        let is_awaited = self.needs_more_than_majority();
        if !is_awaited {
            tally.urgency = None;
        }
        let is_enough = |accepted: &[NodeId]| has_quorums(owners, self.needed, |node| accepted.contains(node));
        while !(is_awaited && is_enough(&tally.accepted))
            && tally.count_next(coordinator, self.storage_key(), *ballot).await
        {}

        // A relay returns the votes of its whole site at once. Count them all, so that the record is not sent again.
        while tally.is_relayed
            && tally.count_next(coordinator, self.storage_key(), *ballot).now_or_never() == Some(true)
        {}

        if self.is_replicated(&proposed) {
            return Ok(proposed.tally.acks());
        }
        // Boxed, because most proposals reach every owner.
        Box::pin(self.send_to_missing_owners(proposed)).await
    }

    /// Sends a chosen proposal to the owners that have not accepted it, through ordinary write replication.
    async fn send_to_missing_owners(&self, proposed: Proposed) -> Result<u8, ServeError> {
        let (coordinator, owners, is_awaited) = (&self.coordinator, self.owners(), self.needs_more_than_majority());
        let Proposed { ballot, record, tally, .. } = proposed;
        let mut holders = tally.accepted;
        if !holders.contains(&coordinator.id) {
            // Store the proposal locally first, because a hint holds no data and only points to the local record.
            let storage_key = self.storage_key().clone();
            let apply = Apply { storage_key, record: record.clone(), hints: Vec::new(), unsynced: false };
            match coordinator.replica.apply(apply).await {
                Ok(()) => holders.push(coordinator.id),
                Err(error) => tracing::debug!(%error, "failed to store a chosen proposal; anti-entropy will repair it"),
            }
        }

        let fallbacks = Fallbacks {
            view: self.view.clone(),
            copies: self.sloppy.then_some(self.tree.copies),
            partition: self.tree.partition,
            includes_self: false,
        };
        let is_up = |node: NodeId| {
            let has_failed = tally.failures.iter().any(|failure| failure.node == node && failure.maybe_applied);
            holders.contains(&node) || node != coordinator.id && !has_failed && coordinator.peer(node).accepts_writes()
        };
        let reachable = || fallbacks.reachable(coordinator);
        let is_remote = |node| self.view.is_remote(node);
        let quorum = PutQuorum::start(self.needed, [owners.read, owners.other], is_up, is_remote, reachable);

        let minted = Minted { dot: ballot.dot(), may_replace: false, record };
        let options = ReplicationOptions { holders, replaces: false, needs_other_sites: is_awaited };
        let replication = Replication::start(
            &coordinator.replicator,
            self.scope.borrow(),
            self.storage_key(),
            minted,
            options,
            fallbacks,
            quorum,
        );
        if is_awaited {
            replication.decide(self.deadline()).await;
        }
        let acks = replication.acks(self.needed[0]);
        replication.detach().await;
        acks
    }
}

async fn request_promise(
    coordinator: Arc<Coordinator>,
    node: NodeId,
    prepare: Prepare,
    options: CallOptions,
) -> Result<Prepared, PeerError> {
    if node == coordinator.id {
        return Ok(coordinator.replica.prepare(prepare, options.deadline).await?);
    }
    match coordinator.peers.request(node, Request::Prepare(prepare), options).await? {
        Reply::Prepared(prepared) => Ok(prepared),
        other => Err(unexpected(other)),
    }
}

impl Promises {
    fn add(&mut self, round: &Round, node: NodeId, promise: Promise) -> Result<(), String> {
        let decode =
            |record: &Blob| record::decode(round.coordinator.locator.hash(), &round.storage_key().key, &record.0);
        let state = promise.record.as_ref().map(decode).transpose();
        let state = state.map_err(|error| format!("sent an unreadable record: {error}"))?.unwrap_or_default();
        self.base.merge(&state);
        self.promises.push((node, state.ballot(), promise));
        Ok(())
    }

    fn has(&self, node: NodeId) -> bool {
        self.promises.iter().any(|(promiser, ..)| *promiser == node)
    }

    fn majority_has(&self, round: &Round, holds: impl Fn(Ballot, &Promise) -> bool) -> bool {
        round.is_majority(|node| {
            self.promises.iter().any(|(promiser, ballot, promise)| *promiser == node && holds(*ballot, promise))
        })
    }

    /// Checks whether the merged record (`base`) is known to be chosen: a majority of the owners hold its ballot and
    /// had not promised a higher ballot before this round.
    pub(super) fn is_base_chosen(&self, round: &Round) -> bool {
        self.majority_has(round, |ballot, promise| ballot == self.base.ballot() && promise.confirmed)
    }

    /// Checks whether a request has been applied, according to the merged record or to the request history of an owner.
    pub(super) fn is_applied(&self, request: RequestId) -> bool {
        self.base.applies(request) || self.promises.iter().any(|(.., promise)| promise.applied.contains(&request))
    }

    /// Checks whether the owners' request history reaches back at least `age`. If so, [`Self::is_applied`] detects
    /// every request that was applied within that time.
    pub(super) fn history_covers(&self, round: &Round, age: Duration) -> bool {
        self.base.lists_all_requests() || self.majority_has(round, |_, promise| promise.history_ms >= millis(age))
    }
}
