//! Connects one round of [Paxos](super::paxos) to the node: takes the snapshot of the cluster that the round uses, and
//! makes its calls and sets its timers.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_membership::members::peer::PeerState;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Bucket, Copies, Epoch, NamespacePolicy, NodeId};
use dynamomini_model::version::RequestId;
use dynamomini_placement::layout::Stage;
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::Replica;
use dynamomini_replica::acceptor::Acceptor;
use dynamomini_replica::fetch::FetchOptions;
use dynamomini_replica::in_flight::WorkGuard;
use dynamomini_replica::locator::{Owners, key_ref};
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_storage::StorageKey;
use dynamomini_wire::consensus::{Operation, Prepare};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::sync::TreeId;
use futures_util::FutureExt;
use tokio::time::Instant;

use crate::call::{LocalCall, PeerCall, Response};
use crate::consensus::contention::Timing;
use crate::consensus::owners::{can_vote, majority};
use crate::consensus::paxos::{LocalReplica, RoundContext, Voters, Wait};
use crate::consensus::transfer::Transfer;
use crate::key_queue::{Key, Pending};
use crate::machine::Step;
use crate::quorum::Tally;
use crate::scope::{OwnedScope, StageTimings};
use crate::{check_owners_are_up, failures_at_deadline, joint_quorums, policy, quorum_error};

/// One consensus round for one key. The whole round uses the same layout version.
pub(super) struct Round {
    pub(super) key: StorageKey,
    pub(super) view: Arc<ClusterView>,
    pub(super) tree: TreeId,
    pub(super) policy: NamespacePolicy,
    /// See [`Voters`].
    pub(super) majority: [Quorum; 2],
    pub(super) needed: [Quorum; 2],
    absent: Vec<(NodeId, &'static str)>,
    /// Whether fallback nodes may store the result for owners that are down. They never count towards `needed`.
    pub(super) sloppy: bool,
    /// Whether a small proposal goes to each owner in another site directly.
    pub(super) avoids_relays: bool,
    /// Whether the operations are those of a [leader](super::Submitter::Leader), whose consecutive values are similar.
    pub(super) is_from_leader: bool,
    verb: Verb,
    pub(super) scope: OwnedScope,
    /// Makes an ownership change wait for this round.
    pub(super) layout_guard: WorkGuard,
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

    pub(super) fn voters(&self) -> Voters<'_> {
        Voters { owners: self.owners(), absent: &self.absent, majority: self.majority, needed: self.needed }
    }

    /// Returns the inputs for the steps of Paxos during the current event.
    pub(super) fn context<'a>(&'a self, step: &Step<'a>) -> RoundContext<'a> {
        let shared = step.shared;
        RoundContext {
            now: step.now,
            id: shared.id,
            key: &self.key,
            hash: shared.locator.hash(),
            voters: self.voters(),
            is_before_reading: matches!(self.view.layout().stage(), Some(Stage::Spreading | Stage::Copying)),
            interpreter: shared.interpreter(),
            replica: &shared.replica,
        }
    }

    /// Returns the inputs for the contention policy.
    pub(super) fn timing(&self, step: &Step<'_>) -> Timing {
        let remaining = self.deadline().saturating_duration_since(step.now);
        Timing::new(self.longest_rtt(step), step.since(self.scope.arrived), remaining)
    }

    /// Fails if the round cannot succeed with the owners that are known to be up. Nothing is sent in that case.
    pub(super) fn check_reachable(&self, step: &Step<'_>) -> Result<(), ServeError> {
        if self.absent.is_empty() {
            return Ok(());
        }
        let voters = self.voters();
        if voters.has_quorum(self.needed, |node| voters.contains(node)) {
            return Ok(());
        }
        check_owners_are_up(step.shared, self.verb, voters.owners.read, self.needed[0])?;
        Err(quorum_error(step.shared, self.verb, self.needed[0], voters.iter(), voters.new_tally().failures(), false))
    }

    /// Returns the error for a phase to which too few owners have responded.
    pub(super) fn quorum_error(&self, tally: &Tally, step: &Step<'_>) -> ServeError {
        let failures = failures_at_deadline(tally, false);
        quorum_error(step.shared, self.verb, self.needed[0], tally.agreed(), &failures, false)
    }

    /// Starts a phase that ends at the round's deadline.
    pub(super) fn begin_phase(&self, step: &mut Step<'_>) {
        step.next_phase();
        step.set_timer(self.deadline());
    }

    /// Asks another owner for its part in the current phase.
    pub(super) fn ask(&self, node: NodeId, call: PeerCall, step: &mut Step<'_>) {
        step.call(node, call, self.scope.borrow().call_options(step.replica_deadline()));
    }

    /// Starts a phase that asks all voters for their promises.
    pub(super) fn request_promises(&self, prepare: &Prepare, step: &mut Step<'_>) {
        self.begin_phase(step);
        for node in self.voters().iter() {
            if node == step.shared.id {
                let (shared, prepare, deadline) = (step.shared.clone(), prepare.clone(), step.replica_deadline());
                let prepared = async move { Ok(shared.replica.prepare(prepare, deadline).await?) };
                step.call_local(LocalCall::Run(prepared.map(Response::Prepared).boxed()));
            } else {
                self.ask(node, PeerCall::Prepare(prepare.clone()), step);
            }
        }
    }

    /// Starts a phase that asks the other voters to confirm their records.
    pub(super) fn request_confirmations(&self, header_only: bool, step: &mut Step<'_>) {
        let shared = step.shared;
        self.begin_phase(step);
        let options = FetchOptions { digest_only: true, confirmed: true, header_only };
        for node in self.voters().iter().filter(|node| *node != shared.id) {
            self.ask(node, PeerCall::Fetch(key_ref(&self.key), options), step);
        }
        shared.replica.record_read(&self.key.key);
    }

    /// Sets the timer for the responses that are outstanding in `tally`.
    pub(super) fn wait(&self, wait: Wait, tally: Option<&Tally>, step: &mut Step<'_>) {
        let shared = step.shared;
        let is_responsive = |node| shared.peer(node).state() == PeerState::Responsive;
        match wait {
            Wait::Needed => {}
            Wait::IfResponsive if !tally.is_some_and(|tally| tally.waiting().any(is_responsive)) => {
                step.shorten_timer(step.now);
            }
            Wait::Briefly | Wait::IfResponsive => self.start_grace_period(step),
        }
    }

    /// Shortens the current wait, so that one slow owner cannot hold up the phase until the round's deadline.
    pub(super) fn start_grace_period(&self, step: &mut Step<'_>) {
        step.shorten_timer(step.now + step.shared.read_hedge.max_delay(self.longest_rtt(step)));
    }

    /// Returns the round-trip time to the farthest owner. Distant owners count only if all others are distant too,
    /// because waiting for them would cost more than another round.
    fn longest_rtt(&self, step: &Step<'_>) -> Duration {
        let peers = self.owners().read.iter().map(|node| step.shared.peer(*node));
        let rtts = peers.filter_map(|peer| Some((!peer.is_distant(step.shared.timeouts.replica), peer.rtt()?)));
        rtts.max().map_or(Duration::ZERO, |(_, rtt)| rtt)
    }
}

impl LocalReplica for Replica {
    fn acceptor(&self) -> &Acceptor {
        Replica::acceptor(self)
    }

    fn epoch(&self) -> Epoch {
        Replica::epoch(self)
    }

    fn was_replaced(&self, key: &StorageKey, request: RequestId) -> Result<bool, ServeError> {
        Replica::was_replaced(self, key, request)
    }

    fn dedup_window(&self, bucket: Bucket) -> Duration {
        Replica::dedup_window(self, bucket)
    }
}
