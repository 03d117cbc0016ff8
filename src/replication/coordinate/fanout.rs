//! Replicates one version to its owners and tracks their responses.
//!
//! A [`Replication`] has no task of its own. The client gets its response once the quorum is decided. Responses from
//! slower replicas still update the shared state, which is dropped after the last response. A task is spawned only to
//! store hints, which is rare, and for each other site, which receives the version through a [relay](super::relay).
//!
//! Backpressure never waits for another site, so that a slow link does not slow down `local-quorum` writes. If too many
//! writes are in transit to a site, further writes are stored as hints instead.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{self, Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tracing::{Id, Instrument, Span};

use crate::common::coverage::{self, Branch};
use crate::membership::members::peers::{CallOptions, PeerError, Peers, empty_response, unexpected};
use crate::model::types::{Copies, NodeId, PartitionId, Site};
use crate::model::version::Context;
use crate::placement::quorum::Quorum;
use crate::placement::view::ClusterView;
use crate::replication::base::NodeHandles;
use crate::replication::coordinate::outbox::{Outbox, OutboxItem, send_batch};
use crate::replication::coordinate::relay::{self, Relays, SiteDelivery};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::transit::Transit;
use crate::replication::coordinate::{quorum_error, timed_out};
use crate::replication::quorum::{PutQuorum, PutStep, SendTo};
use crate::replication::replica::Minted;
use crate::replication::replica::in_flight::WorkGuard;
use crate::replication::replica::locator::key_ref;
use crate::storage::StorageKey;
use crate::wire::blob::Blob;
use crate::wire::relay::{Payload, Receipt, RelayItem, RelayedWrite};
use crate::wire::rpc::{ReplicaWrite, Reply, Request, ServeError, Verb};

/// A peer's response to a replicated record. If the peer holds earlier versions that the record does not supersede, the
/// response contains a context that identifies those versions.
type ReplicaResult = Result<Option<Context>, PeerError>;

/// The state shared by all replications that this node coordinates.
pub(super) struct Replicator {
    base: NodeHandles,
    /// The timeout for one replica's response.
    timeout: Duration,
    /// Limits the replications that continue in the background.
    background: Arc<Semaphore>,
    outbox: Arc<Outbox<OutgoingWrite>>,
    pub(super) relays: Relays,
    pub(super) transit: Arc<Transit>,
}

impl Replicator {
    /// Creates the state. `relay_grace` is the time for which a relay waits for the other owners in its site.
    pub(super) fn new(
        base: NodeHandles,
        timeout: Duration,
        relay_grace: Duration,
        background: Arc<Semaphore>,
    ) -> Arc<Self> {
        let outbox = Outbox::new(base.peers.clone(), base.env.clone());
        let relays = Relays::new(base.clone(), timeout, relay_grace);
        Arc::new(Self { base, timeout, background, outbox, relays, transit: Arc::default() })
    }
}

/// The inputs for choosing fallback nodes. The nodes themselves are chosen only when a write needs them.
#[derive(Clone)]
pub(super) struct Fallbacks {
    pub(super) view: Arc<ClusterView>,
    /// The namespace's replica count. `None` if fallback nodes are not allowed.
    pub(super) copies: Option<Copies>,
    pub(super) partition: PartitionId,
    /// Whether the coordinator is itself a fallback node. If so, it is the first choice, because it already has the
    /// record.
    pub(super) includes_self: bool,
}

impl Fallbacks {
    /// Returns the fallback nodes in this site that accept writes, in order of preference.
    pub(super) fn reachable(&self, base: &NodeHandles) -> Vec<NodeId> {
        let Some(copies) = self.copies else { return self.includes_self.then_some(base.id).into_iter().collect() };
        let candidates = self.view.ring(copies).map(|ring| ring.fallback_nodes(self.partition)).unwrap_or_default();
        let owners = self.view.other_owners(copies, self.partition);
        let is_available = |node: &NodeId| {
            *node != base.id
                && !owners.contains(node)
                && !self.view.is_remote(*node)
                && base.peer(*node).accepts_writes()
        };
        let others = candidates.into_iter().filter(is_available);
        self.includes_self.then_some(base.id).into_iter().chain(others).collect()
    }
}

/// The options of one replication.
pub(super) struct ReplicationOptions {
    /// The other owners that have stored the record already.
    pub(super) holders: Vec<NodeId>,
    /// Whether the write is an overwrite. If so, each replica must report which of its versions the record does not
    /// supersede.
    pub(super) replaces: bool,
    /// Whether the quorum may need acknowledgements from other sites.
    pub(super) needs_other_sites: bool,
}

/// The replication of one version.
pub(super) struct Replication {
    replicator: Arc<Replicator>,
    options: CallOptions,
    pub(super) minted: Minted,
    storage_key: StorageKey,
    settings: ReplicationOptions,
    fallbacks: Fallbacks,
    /// The span of the request.
    span: Span,
    state: Mutex<ReplicationState>,
    /// Keeps the request in flight until the last response.
    _guard: WorkGuard,
}

/// The progress of a replication.
pub(super) struct ReplicationState {
    pub(super) quorum: PutQuorum,
    pub(super) step: PutStep,
    /// The number of outstanding responses from this site.
    outstanding: usize,
    /// The number of outstanding responses from other sites.
    outstanding_remote: usize,
    /// The versions that the replicated record does not supersede, as reported by the replicas.
    pub(super) missed: Context,
    /// The waker of the request, while it waits.
    waker: Option<Waker>,
    /// The permit for background work. It is set once the request stops waiting for the remaining replicas.
    background_permit: Option<OwnedSemaphorePermit>,
}

impl Replication {
    /// Sends a version to its replicas.
    pub(super) fn start(
        replicator: &Arc<Replicator>,
        scope: RequestScope<'_>,
        storage_key: &StorageKey,
        minted: Minted,
        settings: ReplicationOptions,
        fallbacks: Fallbacks,
        (quorum, sends): (PutQuorum, Vec<SendTo>),
    ) -> Arc<Self> {
        let state = ReplicationState {
            quorum,
            step: PutStep::Wait,
            outstanding: 0,
            outstanding_remote: 0,
            missed: Context::new(),
            waker: None,
            background_permit: None,
        };
        let replication = Arc::new(Self {
            replicator: replicator.clone(),
            options: scope.call_options(scope.deadline),
            minted,
            storage_key: storage_key.clone(),
            settings,
            fallbacks,
            span: Span::current(),
            state: Mutex::new(state),
            _guard: scope.work.clone(),
        });

        let mut state = replication.state();
        let is_relayed = |send: &SendTo| state.quorum.remote().contains(&send.to) && !replication.is_holder(send.to);
        let (remote, local): (Vec<SendTo>, Vec<SendTo>) = sends.into_iter().partition(is_relayed);
        state.outstanding_remote = remote.len();
        local.into_iter().for_each(|send| replication.send(&mut state, send));
        state.give_up_if_all_responded();
        let remote_owners = state.quorum.remote().to_vec();
        drop(state);

        for (site, owners) in relay::by_site(&replication.fallbacks.view, remote_owners) {
            let reachable = remote.iter().map(|send| send.to).filter(|owner| owners.contains(owner)).collect();
            replication.clone().send_to_site(site, owners, reachable);
        }
        replication
    }

    fn is_holder(&self, node: NodeId) -> bool {
        node == self.replicator.base.id || self.settings.holders.contains(&node)
    }

    /// Sends the version to the owners in another site. If none of them receives it, stores a hint for one of them,
    /// which later passes the record on.
    fn send_to_site(self: Arc<Self>, site: &Site, mut targets: Vec<NodeId>, reachable: Vec<NodeId>) {
        targets.retain(|owner| !self.is_holder(*owner));
        let Some(hint_target) = reachable.first().or(targets.first()).copied() else { return };
        let payload = Payload::Write(RelayedWrite {
            key: key_ref(&self.storage_key),
            record: Blob(self.minted.record.clone()),
            dot: self.minted.dot,
            replaces: self.settings.replaces,
            sloppy: self.fallbacks.copies.is_some(),
        });
        let transit = self.replicator.transit.begin(site, payload.size(), self.settings.needs_other_sites);
        let delivery = SiteDelivery { item: RelayItem { payload, targets }, reachable, options: self.options };

        let (env, span) = (self.replicator.base.env.clone(), self.span.clone());
        let task = async move {
            let is_delivered = if transit.exceeds_limit {
                let error = PeerError {
                    reason: "too many writes are in transit to its site".to_owned(),
                    maybe_executed: false,
                };
                delivery.reachable.into_iter().for_each(|owner| self.on_receipt(owner, Err(error.clone())));
                false
            } else {
                let is_awaited = || self.settings.needs_other_sites && self.state().step == PutStep::Wait;
                self.replicator
                    .relays
                    .deliver(delivery, is_awaited, |owner, receipt| self.on_receipt(owner, receipt))
                    .await
            };
            if !is_delivered {
                self.replicator.base.replica.store_hints_or_log(self.storage_key.clone(), vec![hint_target]).await;
            }
            drop(transit);
        };
        env.spawn("relay", task.instrument(span));
    }

    /// Records the response of an owner in another site.
    fn on_receipt(self: &Arc<Self>, owner: NodeId, receipt: Result<Receipt, PeerError>) {
        let (result, is_fallback) = match receipt {
            Ok(Receipt::Stored(missed)) => (Ok(missed), false),
            Ok(Receipt::StoredByFallback) => (Ok(None), true),
            Ok(Receipt::Rejected(_)) => (Err(empty_response()), false),
            Err(error) => (Err(error), false),
        };
        let mut state = self.state();
        state.outstanding_remote -= 1;
        self.count_response(state, owner, is_fallback, result);
    }

    pub(super) fn state(&self) -> MutexGuard<'_, ReplicationState> {
        self.state.lock()
    }

    fn send(self: &Arc<Self>, state: &mut ReplicationState, send: SendTo) {
        let base = &self.replicator.base;
        if self.is_holder(send.to) {
            let step = state.quorum.ack(send.to);
            state.decide(step);
            return;
        }

        if send.hint.is_some() {
            coverage::reached(Branch::FallbackWrite);
            base.meters.fallback_writes.increment();
        }
        state.outstanding += 1;

        let deadline = Instant::now() + self.replicator.timeout;
        self.replicator.outbox.post(send.to, OutgoingWrite { replication: self.clone(), hint: send.hint, deadline });
    }

    /// Returns `Ready` once the quorum is met or can no longer be met.
    fn poll_decision(&self, context: &task::Context<'_>) -> Poll<()> {
        let mut state = self.state();
        if state.step != PutStep::Wait {
            return Poll::Ready(());
        }
        if !state.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            state.waker = Some(context.waker().clone());
        }
        Poll::Pending
    }

    /// Waits until the quorum is met, the quorum can no longer be met, or the deadline passes.
    pub(super) async fn decide(&self, deadline: Instant) {
        // A timeout needs no handling here, because the callers check the state afterwards.
        drop(timeout_at(deadline, poll_fn(|context| self.poll_decision(context))).await);
    }

    /// Returns the existing versions that an overwrite failed to replace, as reported by the replicas. Returns `None`
    /// if the quorum is not met or no replica reported such a version.
    pub(super) fn missed(&self) -> Option<Context> {
        let state = self.state();
        (state.step == PutStep::Succeed && !state.missed.is_empty()).then(|| state.missed.clone())
    }

    /// Returns the number of replicas that have stored the version, or an error if the quorum is not met yet.
    pub(super) fn acks(&self, needed: Quorum) -> Result<u8, ServeError> {
        let state = self.state();
        let quorum = &state.quorum;
        if state.step == PutStep::Succeed {
            return Ok(u8::try_from(quorum.acked().count()).unwrap_or(u8::MAX));
        }

        let mut failures = quorum.failures().to_vec();
        if state.step == PutStep::Wait {
            failures.extend(quorum.waiting().map(|node| timed_out(node, true)));
        }
        let may_appear = state.step == PutStep::Wait || quorum.may_appear();
        Err(quorum_error(&self.replicator.base, Verb::Write, needed, quorum.acked(), &failures, may_appear))
    }

    /// Continues waiting for the slow replicas in the background. Returns `false` if the limit on background work is
    /// reached.
    fn try_detach(self: &Arc<Self>) -> bool {
        let mut state = self.state();
        if state.is_done() {
            return true;
        }

        let Ok(permit) = self.replicator.background.clone().try_acquire_owned() else { return false };
        if state.outstanding > 0 {
            state.background_permit = Some(permit);
        } else {
            drop(state);
            self.clone().spawn_store_hints(permit);
        }
        true
    }

    /// Like [`Self::try_detach`], but if the limit on background work is reached, waits for the slow replicas before
    /// returning. This applies backpressure.
    pub(super) async fn detach(self: &Arc<Self>) {
        if !self.try_detach() {
            self.wait_for_local_site().await;
            self.store_hints().await;
        }
    }

    /// Waits until all replicas in this site have responded or failed.
    pub(super) async fn wait_for_local_site(&self) {
        poll_fn(|context| {
            let mut state = self.state();
            if state.outstanding == 0 {
                return Poll::Ready(());
            }
            state.waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Stores hints in the background for the owners that missed the write and have no fallback node.
    fn spawn_store_hints(self: Arc<Self>, permit: OwnedSemaphorePermit) {
        let span = tracing::debug_span!(parent: &self.span, "rest", work = "put-rest");
        let env = self.replicator.base.env.clone();
        let task = async move {
            self.store_hints().await;
            drop(permit);
        };
        env.spawn("put-rest", task.instrument(span));
    }

    async fn store_hints(&self) {
        let base = &self.replicator.base;
        let targets = self.state().quorum.uncovered().iter().copied().filter(|owner| *owner != base.id).collect();
        base.replica.store_hints_or_log(self.storage_key.clone(), targets).await;
    }

    /// Records the response of a peer in this site.
    fn on_response(self: &Arc<Self>, node: NodeId, result: ReplicaResult) {
        let mut state = self.state();
        state.outstanding -= 1;
        let is_fallback = state.quorum.is_fallback(node);
        self.count_response(state, node, is_fallback, result);
    }

    /// Counts a response or failure towards the quorum, and wakes the request if the quorum is decided.
    fn count_response(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, ReplicationState>,
        node: NodeId,
        is_fallback: bool,
        result: ReplicaResult,
    ) {
        let base = &self.replicator.base;
        match result {
            Ok(missed) => {
                missed.iter().filter(|_| self.settings.replaces).for_each(|missed| state.missed.merge(missed));
                // A fallback node holds the record only temporarily.
                if !is_fallback {
                    base.replica.last_seen_writes().record_acknowledged(node, &self.storage_key, self.minted.dot);
                }
                let step = state.quorum.ack(node);
                state.decide(step);
            }
            Err(error) => {
                let fallbacks = || self.fallbacks.reachable(base);
                let (step, next) = state.quorum.fail(node, error.reason, error.maybe_executed, fallbacks);
                if let Some(send) = next {
                    self.send(&mut state, send);
                }
                state.decide(step);
            }
        }
        state.give_up_if_all_responded();

        let waker = if state.step == PutStep::Wait && state.outstanding > 0 { None } else { state.waker.take() };
        let released_permit = if state.outstanding == 0 { state.background_permit.take() } else { None };
        let is_done = state.is_done();
        drop(state);

        if let Some(waker) = waker {
            waker.wake();
        }
        if let Some(permit) = released_permit.filter(|_| !is_done) {
            self.clone().spawn_store_hints(permit);
        }
    }
}

/// A version that is queued for one peer.
struct OutgoingWrite {
    replication: Arc<Replication>,
    /// If the peer is a fallback node, the owner for which it stores the write.
    hint: Option<NodeId>,
    deadline: Instant,
}

impl OutgoingWrite {
    fn write(&self) -> ReplicaWrite {
        ReplicaWrite {
            storage_key: key_ref(&self.replication.storage_key),
            record: Blob(self.replication.minted.record.clone()),
            hints: self.hint.into_iter().collect(),
            reservation: None,
        }
    }

    async fn send_alone(&self, peers: &Peers, node: NodeId) -> ReplicaResult {
        // A peer on an old release cannot report missed versions, and only merges the record.
        let reports_missed = self.replication.settings.replaces && !peers.state(node).uses_first_protocol();
        let request = if reports_missed { Request::Replace } else { Request::Apply };

        let outcome = match peers.request(node, request(vec![self.write()]), self.options()).await? {
            Reply::Replaced(mut outcomes) if reports_missed => outcomes.pop(),
            Reply::Apply(mut outcomes) if !reports_missed => outcomes.pop().map(|outcome| outcome.map(|()| None)),
            other => return Err(unexpected(other)),
        };
        Ok(outcome.ok_or_else(empty_response)??)
    }
}

impl OutboxItem for OutgoingWrite {
    fn size(&self) -> usize {
        self.replication.minted.record.len() + self.replication.storage_key.key.len()
    }

    fn options(&self) -> CallOptions {
        CallOptions { deadline: self.deadline, ..self.replication.options }
    }

    fn span(&self) -> Option<Id> {
        self.replication.span.id()
    }

    async fn send(message: Vec<Self>, peers: &Peers, node: NodeId) {
        if let [item] = &message[..] {
            let result = item.send_alone(peers, node).instrument(item.replication.span.clone()).await;
            return item.replication.on_response(node, result);
        }

        let writes = message.iter().map(|item| (item.replication.options.trace, item.write())).collect();
        let outcomes = |reply| match reply {
            Reply::Replaced(outcomes) => Ok(outcomes),
            other => Err(unexpected(other)),
        };
        let results = send_batch(peers, node, "apply", Request::ReplaceBatch(writes), &message, outcomes).await;
        message.into_iter().zip(results).for_each(|(item, result)| item.replication.on_response(node, result));
    }
}

impl ReplicationState {
    /// Sets the decision, unless one was already made.
    fn decide(&mut self, step: PutStep) {
        if self.step == PutStep::Wait {
            self.step = step;
        }
    }

    /// Gives up if no response is outstanding and the quorum is still undecided.
    fn give_up_if_all_responded(&mut self) {
        if self.outstanding == 0 && self.outstanding_remote == 0 {
            self.decide(PutStep::GiveUp);
        }
    }

    /// Checks whether every replica in this site has responded and none of them needs a hint.
    fn is_done(&self) -> bool {
        self.outstanding == 0 && self.quorum.uncovered().is_empty()
    }
}
