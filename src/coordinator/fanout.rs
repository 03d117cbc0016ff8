//! Replicates one version to its owners and tracks their responses.
//!
//! A [`Replication`] reports once the quorum is decided, and then waits for the slower replicas in the background. It
//! stores hints for the owners that missed the version. Each other site receives the version through a
//! [relay](super::relay).
//!
//! Backpressure never waits for another site, so that a slow link does not slow down `local-quorum` writes. If too many
//! writes are in transit to a site, further writes are stored as hints instead.

use std::sync::Arc;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::Access;
use dynamomini_membership::members::peers::{PeerError, empty_response};
use dynamomini_model::types::{Copies, NodeId, PartitionId, Site};
use dynamomini_model::version::Context;
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::Minted;
use dynamomini_replica::locator::key_ref;
use dynamomini_replica::stats::Stage;
use dynamomini_storage::StorageKey;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::error::Verb;
use dynamomini_wire::relay::{Payload, Receipt, RelayItem, RelayedWrite};
use dynamomini_wire::rpc::ReplicaWrite;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tracing::Span;

use crate::call::{PeerCall, Response};
use crate::machine::{Event, StateMachine, Status, Step};
use crate::quorum::{PutQuorum, PutStep, SendTo, Tally};
use crate::relay::SiteDelivery;
use crate::scope::OwnedScope;
use crate::shared::Shared;
use crate::{failures_at_deadline, quorum_error, relay};

/// The inputs for choosing fallback nodes. The nodes themselves are chosen only when a write needs them.
#[derive(Clone)]
pub(crate) struct Fallbacks {
    pub(crate) view: Arc<ClusterView>,
    /// The namespace's replica count. `None` if fallback nodes are not allowed.
    pub(crate) copies: Option<Copies>,
    pub(crate) partition: PartitionId,
    /// Whether the coordinator is itself a fallback node. If so, it is the first choice, because it already has the
    /// record.
    pub(crate) includes_self: bool,
}

impl Fallbacks {
    /// Returns the fallback nodes in this site that accept writes, in order of preference.
    pub(crate) fn reachable(&self, base: &NodeHandles) -> Vec<NodeId> {
        let Some(copies) = self.copies else { return self.includes_self.then_some(base.id).into_iter().collect() };
        let candidates = self.view.ring(copies).map(|ring| ring.fallback_nodes(self.partition)).unwrap_or_default();
        let owners = self.view.other_owners(copies, self.partition);
        let is_available = |node: &NodeId| {
            *node != base.id
                && !owners.contains(node)
                && !self.view.is_remote(*node)
                && base.peer(*node).accepts(Access::Write)
        };
        let others = candidates.into_iter().filter(is_available);
        self.includes_self.then_some(base.id).into_iter().chain(others).collect()
    }
}

/// The options of one replication.
#[derive(Default)]
pub(crate) struct ReplicationOptions {
    /// The other owners that have stored the record already.
    pub(crate) holders: Vec<NodeId>,
    /// Whether the write is an overwrite. If so, each replica must report which of its versions the record does not
    /// supersede.
    pub(crate) replaces: bool,
    /// Whether fallback nodes count towards the quorum. If not, they only keep a copy for an owner that is down.
    pub(crate) is_sloppy: bool,
    /// Whether the quorum may need acknowledgements from other sites.
    pub(crate) needs_other_sites: bool,
    /// Whether to report when all replicas in this site have responded, instead of when the quorum is decided.
    pub(crate) waits_for_site: bool,
}

/// The callback that inspects a replication when it is decided or its deadline has passed.
type Report = Box<dyn FnOnce(&Replication, &Shared) + Send>;

/// The replication of one version.
pub(crate) struct Replication {
    key: StorageKey,
    minted: Minted,
    options: ReplicationOptions,
    fallbacks: Fallbacks,
    scope: OwnedScope,
    quorum: PutQuorum,
    /// The sends that the first event makes.
    first_sends: Vec<SendTo>,
    decision: PutStep,
    /// The versions that the replicated record does not supersede, as reported by the replicas.
    missed: Context,
    report: Option<Report>,
    is_overdue: bool,
    /// The time from which the report has waited only for backpressure.
    ready_since: Option<Instant>,
    hints: Hints,
    /// Deliveries to other sites try more relays for as long as this token exists.
    urgency: Option<Arc<()>>,
    /// The permit to continue in this site after the report.
    permit: Option<OwnedSemaphorePermit>,
}

/// The progress of the hints for the owners that missed the version and have no fallback node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hints {
    NotStarted,
    Storing,
    Stored,
}

impl StateMachine for Replication {
    fn handle(&mut self, event: Event, step: &mut Step<'_>) -> Status {
        match event {
            Event::Start => self.start(step),
            Event::Timeout => self.is_overdue = true,
            Event::Response(node, Response::Stored(stored)) => {
                let is_fallback = self.quorum.tally().waiting_for(node) != Some(node);
                self.count(node, is_fallback, stored, step);
            }
            Event::Response(_, Response::Receipts(receipts)) => {
                for (owner, receipt) in receipts {
                    match receipt {
                        Ok(Receipt::Stored(missed)) => self.count(owner, false, Ok(missed), step),
                        Ok(Receipt::StoredByFallback) => self.count(owner, true, Ok(None), step),
                        Ok(Receipt::Rejected(_)) => self.count(owner, false, Err(empty_response()), step),
                        Err(error) => self.count(owner, false, Err(error), step),
                    }
                }
            }
            Event::Response(_, Response::Finished) => self.hints = Hints::Stored,
            Event::Response(..) => {}
        }

        // Hints are stored when every replica in this site has responded, because a fallback node may still cover an
        // owner until then.
        let tally = self.quorum.tally();
        let is_site_done = tally.waiting().all(|node| self.quorum.remote().contains(&node));
        if is_site_done && self.hints == Hints::NotStarted {
            self.store_hints(step);
        }
        if !self.quorum.tally().is_waiting() {
            self.decide(PutStep::GiveUp);
        }

        // Without a permit for background work, the report waits for the rest of this site. This applies backpressure.
        let is_ready = if self.options.waits_for_site { is_site_done } else { self.decision != PutStep::Wait };
        if is_ready || self.is_overdue {
            self.ready_since.get_or_insert(step.now);
        }
        if self.hints == Hints::Stored {
            self.permit = None;
        } else if self.report.is_some() && self.ready_since.is_some() {
            self.permit = step.shared.background_permit();
        }
        if let Some(ready_since) = self.ready_since.filter(|_| self.hints == Hints::Stored || self.permit.is_some())
            && let Some(report) = self.report.take()
        {
            step.shared.meters.record_stage(Stage::PutRest, step.since(ready_since));
            report(self, step.shared);
        }

        let is_done = self.report.is_none() && self.hints == Hints::Stored && !self.quorum.tally().is_waiting();
        if is_done { Status::Done } else { Status::Running }
    }
}

impl Replication {
    /// Prepares sending a version that this node has stored. `report` is called by the deadline of `scope`, unless
    /// backpressure delays it.
    pub(crate) fn new(
        scope: OwnedScope,
        key: StorageKey,
        minted: Minted,
        options: ReplicationOptions,
        fallbacks: Fallbacks,
        (quorum, first_sends): (PutQuorum, Vec<SendTo>),
        report: impl FnOnce(&Self, &Shared) + Send + 'static,
    ) -> Self {
        Self {
            urgency: options.needs_other_sites.then(Arc::default),
            key,
            minted,
            options,
            fallbacks,
            scope,
            quorum,
            first_sends,
            decision: PutStep::Wait,
            missed: Context::new(),
            report: Some(Box::new(report)),
            is_overdue: false,
            ready_since: None,
            hints: Hints::NotStarted,
            permit: None,
        }
    }

    fn start(&mut self, step: &mut Step<'_>) {
        step.set_timer(self.scope.deadline);
        let mut reachable = Vec::new();
        for send in std::mem::take(&mut self.first_sends) {
            if self.quorum.remote().contains(&send.to) && !self.is_holder(send.to, step) {
                reachable.push(send.to);
            } else {
                self.send(&send, step);
            }
        }
        for (site, owners) in relay::by_site(&self.fallbacks.view, self.quorum.remote().iter().copied()) {
            self.send_to_site(site, owners, &reachable, step);
        }
    }

    fn is_holder(&self, node: NodeId, step: &Step<'_>) -> bool {
        node == step.shared.id || self.options.holders.contains(&node)
    }

    /// Sends the version to a node in this site.
    fn send(&mut self, send: &SendTo, step: &mut Step<'_>) {
        if self.is_holder(send.to, step) {
            let decision = self.quorum.ack(send.to);
            return self.decide(decision);
        }
        if send.hint.is_some() {
            coverage::reached(Branch::FallbackWrite);
            step.shared.meters.fallback_writes.increment();
        }
        let write = ReplicaWrite::new(key_ref(&self.key), self.minted.record.clone());
        let call = PeerCall::Store(ReplicaWrite { hints: send.hint.into_iter().collect(), ..write });
        step.call(send.to, call, self.scope.borrow().call_options(step.replica_deadline()));
    }

    /// Sends the version to the owners in another site. If none of them receives it, the delivery stores a hint for
    /// one of them, which later passes the record on.
    fn send_to_site(&self, site: &Site, mut targets: Vec<NodeId>, reachable: &[NodeId], step: &mut Step<'_>) {
        targets.retain(|owner| !self.is_holder(*owner, step));
        let reachable: Vec<NodeId> = targets.iter().copied().filter(|owner| reachable.contains(owner)).collect();
        let Some(hint_target) = reachable.first().or(targets.first()).copied() else { return };
        let payload = Payload::Write(RelayedWrite {
            key: key_ref(&self.key),
            record: Blob(self.minted.record.clone()),
            dot: self.minted.dot,
            replaces: self.options.replaces,
            sloppy: self.fallbacks.copies.is_some(),
        });
        let item = RelayItem { payload, targets };
        let delivery = SiteDelivery::new(site, item, reachable, self.urgency.as_ref(), self.scope.borrow(), step);
        step.start(delivery.with_hint(self.key.clone(), hint_target), Span::current());
    }

    /// Counts a response or failure towards the quorum.
    fn count(
        &mut self,
        node: NodeId,
        is_fallback: bool,
        stored: Result<Option<Context>, PeerError>,
        step: &mut Step<'_>,
    ) {
        let shared = step.shared;
        let decision = match stored {
            Ok(missed) => {
                missed.iter().filter(|_| self.options.replaces).for_each(|missed| self.missed.merge(missed));
                // A fallback node holds the record only temporarily.
                if !is_fallback {
                    shared.replica.last_seen_writes().record_acknowledged(node, self.key.clone(), self.minted.dot);
                }
                if is_fallback && !self.options.is_sloppy { self.quorum.ack_copy(node) } else { self.quorum.ack(node) }
            }
            Err(error) => {
                let fallbacks = || self.fallbacks.reachable(shared);
                let (decision, next) = self.quorum.fail(node, error.reason, error.maybe_executed, fallbacks);
                next.iter().for_each(|send| self.send(send, step));
                decision
            }
        };
        self.decide(decision);
    }

    /// Sets the decision, unless one was already made.
    fn decide(&mut self, decision: PutStep) {
        if self.decision == PutStep::Wait && decision != PutStep::Wait {
            (self.decision, self.urgency) = (decision, None);
        }
    }

    fn store_hints(&mut self, step: &mut Step<'_>) {
        let targets: Vec<NodeId> =
            self.quorum.uncovered().iter().copied().filter(|owner| *owner != step.shared.id).collect();
        self.hints = if targets.is_empty() { Hints::Stored } else { Hints::Storing };
        if self.hints == Hints::Storing {
            relay::store_hints(self.key.clone(), targets, step);
        }
    }

    /// Returns the responses so far.
    pub(crate) fn tally(&self) -> &Tally {
        self.quorum.tally()
    }

    /// Returns the existing versions that an overwrite failed to replace, if the replicas have reported any.
    pub(crate) fn missed(&self) -> Option<&Context> {
        Some(&self.missed).filter(|missed| !missed.is_empty())
    }

    /// Returns the report for an operation that waits for the quorum `needed`.
    pub(crate) fn outcome(&self, needed: Quorum, shared: &Shared) -> Response {
        let tally = self.tally();
        if self.decision == PutStep::Succeed {
            let acks = u8::try_from(tally.agreed().count()).unwrap_or(u8::MAX);
            return Response::Replicated { acks: Ok(acks), missed: self.missed().cloned() };
        }

        let is_undecided = self.decision == PutStep::Wait;
        let failures = if is_undecided { failures_at_deadline(tally, true) } else { tally.failures().to_vec() };
        let error = quorum_error(shared, Verb::Write, needed, tally.agreed(), &failures, tally.may_be_applied());
        Response::Replicated { acks: Err(error), missed: None }
    }
}
