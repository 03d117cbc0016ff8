//! Responds to the operations of a decided batch, and brings its proposal to the owners outside the majority.

use dynamomini_model::types::NodeId;
use dynamomini_replica::{Apply, Minted};
use dynamomini_wire::error::ServeError;
use tokio::sync::OwnedSemaphorePermit;
use tracing::Span;

use crate::call::Response;
use crate::consensus::delivery::Delivery;
use crate::consensus::paxos::{Decision, Proposed};
use crate::consensus::round::Round;
use crate::fanout::{Fallbacks, Replication, ReplicationOptions};
use crate::key_queue::Pending;
use crate::machine::{Deferred, Event, Status, Step};
use crate::quorum::{PutQuorum, Verdict};
use crate::shared::Shared;
use crate::write_obstacle;

/// A chosen proposal that some owners have not stored yet.
pub(super) struct Completion {
    proposed: Box<Proposed>,
    delivery: Delivery,
    /// The operations whose responses wait for more than a majority.
    waiting: Option<Box<(Decision, Vec<Pending>)>>,
    phase: Phase,
    is_overdue: bool,
    _permit: Option<OwnedSemaphorePermit>,
}

enum Phase {
    CountingVotes,
    StoringLocally(Deferred<()>),
    Replicating,
}

impl Completion {
    /// Normally the clients get their responses now, and replication to the remaining owners continues in the
    /// background. If the limit on background work is reached, the clients wait for that replication too, which applies
    /// backpressure.
    pub(super) fn new(
        round: &Round,
        proposed: Box<Proposed>,
        mut delivery: Delivery,
        decision: Decision,
        operations: Vec<Pending>,
        step: &Step<'_>,
    ) -> Self {
        let permit = step.shared.background_permit();
        let needs_more = round.needed != round.majority;
        if !needs_more {
            delivery.end_urgency();
        }
        let mut waiting = None;
        if needs_more || permit.is_none() {
            waiting = Some(Box::new((decision, operations)));
        } else {
            decision.respond(operations, &Ok(proposed.acks()));
        }
        Self { proposed, delivery, waiting, phase: Phase::CountingVotes, is_overdue: false, _permit: permit }
    }

    /// Checks whether the key's next batch must still wait for this node's own vote.
    pub(super) fn blocks_key(&self, step: &Step<'_>) -> bool {
        !self.is_overdue && self.proposed.awaits_own_vote(step.shared.id)
    }

    /// Waits for the remaining votes. Owners that still have not stored the proposal then receive it through ordinary
    /// write replication.
    pub(super) fn handle(&mut self, round: &Round, event: Option<Event>, step: &mut Step<'_>) -> Status {
        let id = step.shared.id;
        self.is_overdue |= matches!(event, Some(Event::Timeout));
        match (&mut self.phase, event) {
            (Phase::CountingVotes, event) => {
                if let Some(Event::Response(node, response)) = event {
                    let context = round.context(step);
                    let count = |node, vote| self.proposed.count(&context, node, vote);
                    self.delivery.on_response(round, node, response, step, count);
                }
                let votes = &self.proposed.votes;
                let is_enough =
                    || round.needed != round.majority && round.voters().verdict(votes, round.needed) == Verdict::Met;
                if votes.is_waiting() && (self.blocks_key(step) || !is_enough()) {
                    return Status::Running;
                }
                if round.owners().iter().all(|owner| votes.has_agreed(owner)) {
                    return self.finish(&Ok(self.proposed.acks()));
                }

                step.next_phase();
                if votes.has_agreed(id) {
                    return self.replicate(round, true, step);
                }
                // Store the proposal locally first, because a hint holds no data and only points to the local record.
                let apply = Apply::new(round.key.clone(), self.proposed.record().clone());
                self.phase = Phase::StoringLocally(step.defer(async move |shared| shared.replica.apply(apply).await));
                Status::Running
            }
            (Phase::StoringLocally(stored), _) => {
                let log = |error: &ServeError| {
                    tracing::debug!(%error, "failed to store a chosen proposal; anti-entropy will repair it");
                };
                let is_holder = stored.take().inspect_err(log).is_ok();
                self.replicate(round, is_holder, step)
            }
            (Phase::Replicating, Some(Event::Response(_, Response::Replicated { acks, .. }))) => self.finish(&acks),
            (Phase::Replicating, _) => Status::Running,
        }
    }

    /// Sends the proposal to the owners that have not accepted it. `is_holder` is whether this node has stored it.
    fn replicate(&mut self, round: &Round, is_holder: bool, step: &mut Step<'_>) -> Status {
        let (shared, owners, Proposed { ballot, votes, .. }) = (step.shared, round.owners(), &*self.proposed);
        let holders: Vec<NodeId> = votes.agreed().chain(is_holder.then_some(shared.id)).collect();
        let (view, copies) = (round.view.clone(), round.sloppy.then_some(round.tree.copies));
        let fallbacks = Fallbacks { view, copies, partition: round.tree.partition, includes_self: false };
        let obstacle = |node: NodeId| {
            // An owner whose vote got no response is not asked again. Neither is this node, which has already tried to store
            // the proposal.
            let failure = votes.failures().iter().find(|failure| failure.node == node);
            match failure.filter(|failure| failure.maybe_applied || node == shared.id) {
                _ if holders.contains(&node) => None,
                Some(failure) => Some(failure.reason.clone()),
                None if node == shared.id => Some("failed to store the proposal".into()),
                None => write_obstacle(shared, node, false),
            }
        };
        let is_remote = |node| round.view.is_remote(node);
        let reachable = || fallbacks.reachable(shared);
        let absent = round.view.catalog().absent_member();
        let quorum =
            PutQuorum::start(round.needed, [owners.read, owners.other], absent, obstacle, is_remote, reachable);

        let minted = Minted { dot: ballot.dot(), may_replace: false, record: self.proposed.record().clone() };
        let needs_other_sites = round.needed != round.majority;
        let options = ReplicationOptions { holders, needs_other_sites, ..ReplicationOptions::default() };
        let (sender, needed) = (step.sender(), round.needed[0]);
        let report = move |replication: &Replication, shared: &Shared| sender.send(replication.outcome(needed, shared));
        let (scope, key) = (round.scope.clone(), round.key.clone());
        step.start(Replication::new(scope, key, minted, options, fallbacks, quorum, report), Span::current());
        self.phase = Phase::Replicating;
        Status::Running
    }

    fn finish(&mut self, acks: &Result<u8, ServeError>) -> Status {
        if let Some((decision, operations)) = self.waiting.take().map(|waiting| *waiting) {
            decision.respond(operations, acks);
        }
        Status::Done
    }
}
