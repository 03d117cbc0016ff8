//! Replicates one version to its owners and tracks their responses.
//!
//! A [`Replication`] has no task of its own. The client gets its response once the quorum is decided. Responses from
//! slower replicas still update the shared state, which is dropped after the last response. A task is spawned only to
//! store hints, which is rare.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{self, Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tracing::{Id, Instrument, Span};

use crate::membership::members::peers::{CallOptions, PeerError, Peers, empty_response, unexpected};
use crate::model::types::{Copies, NodeId, PartitionId};
use crate::model::version::Context;
use crate::placement::view::ClusterView;
use crate::replication::base::NodeHandles;
use crate::replication::coordinate::outbox::{Outbox, OutboxItem, send_batch};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{quorum_error, timed_out};
use crate::replication::quorum::{PutQuorum, PutStep, SendTo};
use crate::replication::replica::Minted;
use crate::replication::replica::in_flight::WorkGuard;
use crate::replication::replica::locator::{KeyLocation, key_ref};
use crate::wire::blob::Blob;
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
}

impl Replicator {
    pub(super) fn new(base: NodeHandles, timeout: Duration, background: Arc<Semaphore>) -> Arc<Self> {
        let outbox = Outbox::new(base.peers.clone(), base.env.clone());
        Arc::new(Self { base, timeout, background, outbox })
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
    pub(super) fn reachable(&self, base: &NodeHandles) -> Vec<NodeId> {
        let Some(copies) = self.copies else { return self.includes_self.then_some(base.id).into_iter().collect() };
        let candidates = self.view.ring(copies).map(|ring| ring.fallback_nodes(self.partition)).unwrap_or_default();
        let owners = self.view.other_owners(copies, self.partition);
        let is_available =
            |node: &NodeId| *node != base.id && !owners.contains(node) && base.peer(*node).accepts_writes();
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
}

/// The replication of one version.
pub(super) struct Replication {
    replicator: Arc<Replicator>,
    options: CallOptions,
    pub(super) minted: Minted,
    location: KeyLocation,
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
    /// The number of outstanding responses.
    outstanding: usize,
    /// The versions that the replicated record does not supersede, as reported by the replicas.
    missed: Context,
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
        location: &KeyLocation,
        minted: Minted,
        settings: ReplicationOptions,
        fallbacks: Fallbacks,
        (quorum, sends): (PutQuorum, Vec<SendTo>),
    ) -> Arc<Self> {
        let state = ReplicationState {
            quorum,
            step: PutStep::Wait,
            outstanding: 0,
            missed: Context::new(),
            waker: None,
            background_permit: None,
        };
        let replication = Arc::new(Self {
            replicator: replicator.clone(),
            options: scope.call_options(scope.deadline),
            minted,
            location: location.clone(),
            settings,
            fallbacks,
            span: Span::current(),
            state: Mutex::new(state),
            _guard: scope.work.clone(),
        });

        let mut state = replication.state();
        sends.into_iter().for_each(|send| replication.send(&mut state, send));
        state.give_up_if_all_responded();
        drop(state);
        replication
    }

    pub(super) fn state(&self) -> MutexGuard<'_, ReplicationState> {
        self.state.lock()
    }

    fn send(self: &Arc<Self>, state: &mut ReplicationState, send: SendTo) {
        let base = &self.replicator.base;
        if send.to == base.id || self.settings.holders.contains(&send.to) {
            // The node has the record already.
            let step = state.quorum.ack(send.to);
            state.decide(step);
            return;
        }

        if send.hint.is_some() {
            base.meters.fallback_writes.increment();
        }
        state.outstanding += 1;

        let deadline = Instant::now() + self.replicator.timeout;
        self.replicator.outbox.post(send.to, OutgoingWrite { replication: self.clone(), hint: send.hint, deadline });
    }

    /// Returns `Ready` once the quorum is met or can no longer be met.
    pub(super) fn poll_decision(&self, context: &task::Context<'_>) -> Poll<()> {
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
    pub(super) fn acks(&self, needed: u8) -> Result<u8, ServeError> {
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
    pub(super) fn try_detach(self: &Arc<Self>) -> bool {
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
            self.wait_for_all().await;
            self.store_hints().await;
        }
    }

    async fn wait_for_all(&self) {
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
        base.replica.store_hints_or_log(self.location.storage_key.clone(), targets).await;
    }

    /// Records a peer's response or failure, and wakes the request if the quorum is decided.
    fn on_response(self: Arc<Self>, node: NodeId, result: ReplicaResult) {
        let base = &self.replicator.base;
        let mut state = self.state();
        state.outstanding -= 1;

        match result {
            Ok(missed) => {
                missed.iter().filter(|_| self.settings.replaces).for_each(|missed| state.missed.merge(missed));
                // A fallback node holds the record only temporarily.
                if !state.quorum.is_fallback(node) {
                    base.replica.last_seen_writes().record_acknowledged(
                        node,
                        &self.location.storage_key,
                        self.minted.dot,
                    );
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

        let waker = if state.step == PutStep::Wait { None } else { state.waker.take() };
        let released_permit = if state.outstanding == 0 { state.background_permit.take() } else { None };
        let is_done = state.is_done();
        drop(state);

        if let Some(waker) = waker {
            waker.wake();
        }
        if let Some(permit) = released_permit.filter(|_| !is_done) {
            self.spawn_store_hints(permit);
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
            storage_key: key_ref(&self.replication.location.storage_key),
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
        self.replication.minted.record.len() + self.replication.location.storage_key.key.len()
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
            return item.replication.clone().on_response(node, result);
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
        if self.outstanding == 0 {
            self.decide(PutStep::GiveUp);
        }
    }

    /// Checks whether every replica has responded and no owner needs a hint.
    fn is_done(&self) -> bool {
        self.outstanding == 0 && self.quorum.uncovered().is_empty()
    }
}
