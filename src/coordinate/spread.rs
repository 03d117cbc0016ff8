//! A version on its way to its replicas: an entry that their answers are noted in as they come.
//!
//! No task belongs to it. The request that it is for waits until there is a decision, and is answered; replicas that are slower
//! find the entry all the same, and the last of them ends it. Only hints, which are rare, take work of their own then.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};
use tracing::{Instrument, Span};

use crate::base::Base;
use crate::coordinate::Coordinator;
use crate::coordinate::scope::RequestScope;
use crate::coordinate::together::{Answer, Outgoing, Sender};
use crate::members::peers::CallOptions;
use crate::quorum::{PutQuorum, PutStep, SendTo};
use crate::replica::Minted;
use crate::replica::in_flight::Work;
use crate::replica::places::{Place, slot_ref};
use crate::types::{Copies, NodeId, PartitionId};
use crate::version::Context;
use crate::view::ClusterView;
use crate::wire::blob::Blob;
use crate::wire::rpc::ReplicaWrite;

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
        let all = self.view.ring(copies).map(|ring| ring.stand_ins(self.partition)).unwrap_or_default();
        let owners = self.view.other_owners(copies, self.partition);
        let free = |node: &NodeId| *node != base.id && !owners.contains(node) && base.peer(*node).takes_writes();
        let others = all.into_iter().filter(free);
        self.coordinates.then_some(base.id).into_iter().chain(others).collect()
    }
}

/// What replicas are asked beside storing a version.
#[derive(Clone, Copy)]
pub(super) struct Terms {
    /// The reservation under which a conditional write is stored.
    pub(super) reservation: Option<u64>,
    /// Whether they are to say what they hold beside it.
    pub(super) replaces: bool,
}

/// See the module.
pub(super) struct Spread {
    coordinator: Arc<Coordinator>,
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
    step: PutStep,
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
        coordinator: &Arc<Coordinator>,
        scope: RequestScope<'_>,
        place: &Place,
        minted: Minted,
        terms: Terms,
        stand_ins: StandIns,
        (quorum, sends): (PutQuorum, Vec<SendTo>),
    ) -> Arc<Self> {
        let state = State { quorum, step: PutStep::Wait, waiting: 0, missed: Context::new(), waker: None, left: None };
        let spread = Arc::new(Self {
            coordinator: coordinator.clone(),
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
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send(self: &Arc<Self>, state: &mut State, send: SendTo) {
        let coordinator = &*self.coordinator;
        if send.to == coordinator.id {
            // This node has the record already.
            let step = state.quorum.ack(send.to);
            state.note(step);
            return;
        }

        if send.hint.is_some() {
            coordinator.meters.stand_ins.one();
        }
        state.waiting += 1;

        let write = ReplicaWrite {
            slot: slot_ref(&self.place.slot),
            record: Blob(self.minted.record.clone()),
            hints: send.hint.into_iter().collect(),
            reservation: self.terms.reservation,
        };

        let options = CallOptions { deadline: Instant::now() + coordinator.patience.replica, ..self.options };
        let span = self.span.clone();
        let sender = self.clone();
        let record = Outgoing { write, replaces: self.terms.replaces, options, span, sender };
        coordinator.records.post(send.to, record);
    }

    /// Waits until the quorum is met or cannot be met.
    pub(super) async fn decide(&self) -> PutStep {
        poll_fn(|context| {
            let mut state = self.state();
            if state.step != PutStep::Wait {
                return Poll::Ready(state.step);
            }
            state.waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// What the version has missed of what it is to replace, once a quorum has it and says so.
    pub(super) async fn missed(&self, deadline: Instant) -> Option<Context> {
        let decided = timeout_at(deadline, self.decide()).await;
        let state = self.state();
        (decided == Ok(PutStep::Answer) && !state.missed.is_empty()).then(|| state.missed.clone())
    }

    /// Leaves the slow replicas to the background. Where there is no room for it, the request waits for them: that slows its
    /// client down.
    pub(super) async fn leave(self: Arc<Self>) {
        let permit = {
            let mut state = self.state();
            if state.is_done() {
                return;
            }

            let permit = self.coordinator.background.clone().try_acquire_owned().ok();
            if permit.is_some() && state.waiting > 0 {
                state.left = permit;
                return;
            }
            permit
        };

        match permit {
            Some(permit) => self.keep_later(permit),
            None => {
                self.all_answered().await;
                self.keep_hints().await;
            }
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
        let env = self.coordinator.env.clone();
        let keep = async move {
            self.keep_hints().await;
            drop(permit);
        };
        env.spawn("put-rest", keep.instrument(span));
    }

    async fn keep_hints(&self) {
        let coordinator = &*self.coordinator;
        let targets =
            self.state().quorum.uncovered().iter().copied().filter(|owner| *owner != coordinator.id).collect();
        coordinator.replica.keep_hints(self.place.slot.clone(), targets).await;
    }
}

impl Sender for Spread {
    fn answered(self: Arc<Self>, node: NodeId, answer: Answer) {
        let coordinator = &*self.coordinator;
        let mut state = self.state();
        state.waiting -= 1;

        match answer {
            Ok(missed) => {
                missed.iter().filter(|_| self.terms.replaces).for_each(|missed| state.missed.merge(missed));
                // A stand-in keeps it for a while only.
                if !state.quorum.stands_in(node) {
                    coordinator.replica.last_seen_writes().took(node, &self.place.slot, self.minted.dot);
                }
                let step = state.quorum.ack(node);
                state.note(step);
            }
            Err(error) => {
                let stand_ins = || self.stand_ins.reachable(coordinator);
                let (step, next) = state.quorum.fail(node, error.why, error.maybe, stand_ins);
                if let Some(send) = next {
                    self.send(&mut state, send);
                }
                state.note(step);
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

impl State {
    /// A decision is made once and stays.
    fn note(&mut self, step: PutStep) {
        if self.step == PutStep::Wait {
            self.step = step;
        }
    }

    /// Where nobody is left to answer, there will be no other decision.
    fn give_up_if_all_answered(&mut self) {
        if self.waiting == 0 {
            self.note(PutStep::GiveUp);
        }
    }

    /// Whether every replica has answered and every owner is provided for.
    fn is_done(&self) -> bool {
        self.waiting == 0 && self.quorum.uncovered().is_empty()
    }
}
