//! A version on its way to its replicas: the messages for them, and an entry that their answers are noted in as they
//! come.
//!
//! No task belongs to it. The request that it is for is answered once there is a decision; replicas that are slower
//! find the entry all the same, and the last of them ends it. Only hints, which are rare, take work of their own then.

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
use crate::replication::base::Base;
use crate::replication::coordinate::outbox::{Outbox, Parcel, ask_for_all};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{quorum_error, silent};
use crate::replication::quorum::{PutQuorum, PutStep, SendTo};
use crate::replication::replica::Minted;
use crate::replication::replica::in_flight::Work;
use crate::replication::replica::places::{Place, key_ref};
use crate::wire::blob::Blob;
use crate::wire::rpc::{ReplicaWrite, Reply, Request, ServeError, Verb};

/// What a peer answers to a record: the earlier versions there that the record does not know, if it tells them.
type Answer = Result<Option<Context>, PeerError>;

/// What all versions share that are on their way from this node.
pub(super) struct Spreader {
    base: Base,
    /// How long the answer of one replica is waited for.
    patience: Duration,
    /// Room for work in the background.
    background: Arc<Semaphore>,
    outbox: Arc<Outbox<Outgoing>>,
}

impl Spreader {
    pub(super) fn new(base: Base, patience: Duration, background: Arc<Semaphore>) -> Arc<Self> {
        let outbox = Outbox::new(base.peers.clone(), base.env.clone());
        Arc::new(Self { base, patience, background, outbox })
    }
}

/// Who may take an owner's place, found when it is wanted.
#[derive(Clone)]
pub(super) struct StandIns {
    pub(super) view: Arc<ClusterView>,
    /// The copies of the namespace; `None` when nobody may stand in.
    pub(super) copies: Option<Copies>,
    pub(super) partition: PartitionId,
    /// Whether the coordinator itself stands in: it comes first then, since it has the record already.
    pub(super) coordinates: bool,
}

impl StandIns {
    pub(super) fn reachable(&self, base: &Base) -> Vec<NodeId> {
        let Some(copies) = self.copies else { return self.coordinates.then_some(base.id).into_iter().collect() };
        let all = self.view.ring(copies).map(|ring| ring.fallback_nodes(self.partition)).unwrap_or_default();
        let owners = self.view.other_owners(copies, self.partition);
        let free = |node: &NodeId| *node != base.id && !owners.contains(node) && base.peer(*node).accepts_writes();
        let others = all.into_iter().filter(free);
        self.coordinates.then_some(base.id).into_iter().chain(others).collect()
    }
}

/// What replicas are asked beside storing a version.
pub(super) struct Terms {
    /// The other owners that have stored the record already.
    pub(super) holders: Vec<NodeId>,
    /// Whether they are to say what they hold beside it.
    pub(super) replaces: bool,
}

pub(super) struct Spread {
    spreader: Arc<Spreader>,
    options: CallOptions,
    pub(super) minted: Minted,
    place: Place,
    terms: Terms,
    stand_ins: StandIns,
    /// The request, for traces.
    span: Span,
    state: Mutex<State>,
    /// What it is part of, until the last answer.
    _part_of: Work,
}

/// What the answers have come to.
pub(super) struct State {
    pub(super) quorum: PutQuorum,
    pub(super) step: PutStep,
    /// How many answers have not come.
    waiting: usize,
    /// What they hold that the version would have to know to replace it.
    missed: Context,
    /// Of the request, while it waits.
    waker: Option<Waker>,
    /// Its room in the background, once the request has left it there.
    left: Option<OwnedSemaphorePermit>,
}

impl Spread {
    /// Sends a version to its replicas.
    pub(super) fn start(
        spreader: &Arc<Spreader>,
        scope: RequestScope<'_>,
        place: &Place,
        minted: Minted,
        terms: Terms,
        stand_ins: StandIns,
        (quorum, sends): (PutQuorum, Vec<SendTo>),
    ) -> Arc<Self> {
        let state = State { quorum, step: PutStep::Wait, waiting: 0, missed: Context::new(), waker: None, left: None };
        let spread = Arc::new(Self {
            spreader: spreader.clone(),
            options: scope.until(scope.deadline),
            minted,
            place: place.clone(),
            terms,
            stand_ins,
            span: Span::current(),
            state: Mutex::new(state),
            _part_of: scope.work.clone(),
        });

        let mut state = spread.state();
        sends.into_iter().for_each(|send| spread.send(&mut state, send));
        state.give_up_if_all_answered();
        drop(state);
        spread
    }

    /// What has come in so far.
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn send(self: &Arc<Self>, state: &mut State, send: SendTo) {
        let base = &self.spreader.base;
        if send.to == base.id || self.terms.holders.contains(&send.to) {
            // The node has the record already.
            let step = state.quorum.ack(send.to);
            state.decide(step);
            return;
        }

        if send.hint.is_some() {
            base.meters.stand_ins.increment();
        }
        state.waiting += 1;

        let deadline = Instant::now() + self.spreader.patience;
        self.spreader.outbox.post(send.to, Outgoing { spread: self.clone(), hint: send.hint, deadline });
    }

    /// Ready when the quorum is met or cannot be met.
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

    /// Waits for that, at most until the deadline.
    pub(super) async fn decide(&self, deadline: Instant) {
        // The state says which came first.
        drop(timeout_at(deadline, poll_fn(|context| self.poll_decision(context))).await);
    }

    /// What the version has missed of what it is to replace, if a quorum has it and says so.
    pub(super) fn missed(&self) -> Option<Context> {
        let state = self.state();
        (state.step == PutStep::Answer && !state.missed.is_empty()).then(|| state.missed.clone())
    }

    /// Returns the number of replicas that have stored the version, or an error if the quorum is not met yet.
    pub(super) fn acks(&self, needed: u8) -> Result<u8, ServeError> {
        let state = self.state();
        let quorum = &state.quorum;
        if state.step == PutStep::Answer {
            return Ok(u8::try_from(quorum.acked().count()).unwrap_or(u8::MAX));
        }

        let mut misses = quorum.misses().to_vec();
        if state.step == PutStep::Wait {
            misses.extend(quorum.waiting().map(|node| silent(node, true)));
        }
        let may_appear = state.step == PutStep::Wait || quorum.may_appear();
        Err(quorum_error(&self.spreader.base, Verb::Write, needed, quorum.acked(), &misses, may_appear))
    }

    /// Leaves the slow replicas to the background; false where there is no room for it.
    pub(super) fn try_leave(self: &Arc<Self>) -> bool {
        let mut state = self.state();
        if state.is_done() {
            return true;
        }

        let Ok(permit) = self.spreader.background.clone().try_acquire_owned() else { return false };
        if state.waiting > 0 {
            state.left = Some(permit);
        } else {
            drop(state);
            self.clone().keep_later(permit);
        }
        true
    }

    /// The same, or the request waits for them: that slows its client down.
    pub(super) async fn leave(self: &Arc<Self>) {
        if !self.try_leave() {
            self.all_answered().await;
            self.keep_hints().await;
        }
    }

    async fn all_answered(&self) {
        poll_fn(|context| {
            let mut state = self.state();
            if state.waiting == 0 {
                return Poll::Ready(());
            }
            state.waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Keeps hints for the owners that nobody else keeps them for, in the background.
    fn keep_later(self: Arc<Self>, permit: OwnedSemaphorePermit) {
        let span = tracing::debug_span!(parent: &self.span, "rest", work = "put-rest");
        let env = self.spreader.base.env.clone();
        let keep = async move {
            self.keep_hints().await;
            drop(permit);
        };
        env.spawn("put-rest", keep.instrument(span));
    }

    async fn keep_hints(&self) {
        let base = &self.spreader.base;
        let targets = self.state().quorum.uncovered().iter().copied().filter(|owner| *owner != base.id).collect();
        base.replica.keep_hints(self.place.storage_key.clone(), targets).await;
    }

    /// Notes what a peer has answered, or that it did not, and wakes the request once that decides it.
    fn answered(self: Arc<Self>, node: NodeId, answer: Answer) {
        let base = &self.spreader.base;
        let mut state = self.state();
        state.waiting -= 1;

        match answer {
            Ok(missed) => {
                missed.iter().filter(|_| self.terms.replaces).for_each(|missed| state.missed.merge(missed));
                // A stand-in keeps it for a while only.
                if !state.quorum.stands_in(node) {
                    base.replica.last_seen_writes().took(node, &self.place.storage_key, self.minted.dot);
                }
                let step = state.quorum.ack(node);
                state.decide(step);
            }
            Err(error) => {
                let stand_ins = || self.stand_ins.reachable(base);
                let (step, next) = state.quorum.fail(node, error.reason, error.maybe_executed, stand_ins);
                if let Some(send) = next {
                    self.send(&mut state, send);
                }
                state.decide(step);
            }
        }
        state.give_up_if_all_answered();

        let waker = if state.step == PutStep::Wait { None } else { state.waker.take() };
        let left = if state.waiting == 0 { state.left.take() } else { None };
        let is_done = state.is_done();
        drop(state);

        if let Some(waker) = waker {
            waker.wake();
        }
        if let Some(permit) = left.filter(|_| !is_done) {
            self.keep_later(permit);
        }
    }
}

/// A version on its way to one peer, which is to merge it.
struct Outgoing {
    spread: Arc<Spread>,
    /// The owner that the peer stands in for.
    hint: Option<NodeId>,
    deadline: Instant,
}

impl Outgoing {
    fn write(&self) -> ReplicaWrite {
        ReplicaWrite {
            slot: key_ref(&self.spread.place.storage_key),
            record: Blob(self.spread.minted.record.clone()),
            hints: self.hint.into_iter().collect(),
            reservation: None,
        }
    }

    async fn send_alone(&self, peers: &Peers, node: NodeId) -> Answer {
        // A peer that cannot tell what it holds beside the record only merges it.
        let compares = self.spread.terms.replaces && !peers.state(node).uses_first_protocol();
        let request = if compares { Request::Replace } else { Request::Apply };

        let outcome = match peers.request(node, request(vec![self.write()]), self.options()).await? {
            Reply::Replaced(mut outcomes) if compares => outcomes.pop(),
            Reply::Apply(mut outcomes) if !compares => outcomes.pop().map(|outcome| outcome.map(|()| None)),
            other => return Err(unexpected(other)),
        };
        Ok(outcome.ok_or_else(empty_response)??)
    }
}

impl Parcel for Outgoing {
    fn size(&self) -> usize {
        self.spread.minted.record.len() + self.spread.place.storage_key.key.len()
    }

    fn options(&self) -> CallOptions {
        CallOptions { deadline: self.deadline, ..self.spread.options }
    }

    fn span(&self) -> Option<Id> {
        self.spread.span.id()
    }

    async fn send(message: Vec<Self>, peers: &Peers, node: NodeId) {
        if let [one] = &message[..] {
            let answer = one.send_alone(peers, node).instrument(one.spread.span.clone()).await;
            return one.spread.clone().answered(node, answer);
        }

        let writes = message.iter().map(|one| (one.spread.options.trace, one.write())).collect();
        let outcomes = |reply| match reply {
            Reply::Replaced(outcomes) => Ok(outcomes),
            other => Err(unexpected(other)),
        };
        let answers = ask_for_all(peers, node, "apply", Request::Together(writes), &message, outcomes).await;
        message.into_iter().zip(answers).for_each(|(one, answer)| one.spread.answered(node, answer));
    }
}

impl State {
    /// A decision is made once and stays.
    fn decide(&mut self, step: PutStep) {
        if self.step == PutStep::Wait {
            self.step = step;
        }
    }

    /// Where nobody is left to answer, there will be no other decision.
    fn give_up_if_all_answered(&mut self) {
        if self.waiting == 0 {
            self.decide(PutStep::GiveUp);
        }
    }

    /// Whether every replica has answered and every owner is provided for.
    fn is_done(&self) -> bool {
        self.waiting == 0 && self.quorum.uncovered().is_empty()
    }
}
