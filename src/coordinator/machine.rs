//! The coordinator's state machine: the table of the operations that are in flight in one shard.
//!
//! The machine performs no I/O and never waits. It takes a batch of [inputs](Input) and the current time, and leaves a
//! batch of calls in its [`Output`], which the [driver](super::driver) carries out. An operation therefore needs no
//! task, future, channel or timer of its own. It delivers its result to a callback, which must not block.
//!
//! Commands run inside the driver's task, so a change to a very large collection delays other keys, but scripts have
//! their own threads.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::types::NodeId;
use dynamomini_replica::Proposal;
use dynamomini_wire::error::ServeError;
use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::Span;

use crate::call::{LocalCall, PeerCall, Response};
use crate::inbox::Inbox;
use crate::key_queue::Queues;
use crate::shared::Shared;

/// A read, a write, a consensus batch or a part of one of them.
pub(crate) trait StateMachine: Send {
    /// Advances the operation. The first event is [`Event::Start`].
    fn handle(&mut self, event: Event, step: &mut Step<'_>) -> Status;
}

/// An input for one operation.
pub(crate) enum Event {
    Start,
    /// A node's response to a call of the operation's current phase.
    Response(NodeId, Response),
    /// The operation's timer has expired.
    Timeout,
}

/// The state of an operation after an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(crate) enum Status {
    /// The operation waits for a response or for its timer.
    Running,
    /// The operation is removed, and later responses to its calls are discarded.
    Done,
}

/// An input for the machine.
pub(crate) enum Input {
    Start(Box<dyn StateMachine>, Span),
    Response(Token, NodeId, Response),
}

/// Identifies one phase of one operation. No two phases of a shard have the same token.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Token {
    slot: usize,
    phase: u64,
}

/// A call to a peer.
pub(crate) struct Outgoing {
    pub(crate) token: Token,
    pub(crate) node: NodeId,
    pub(crate) call: PeerCall,
    pub(crate) options: CallOptions,
    pub(crate) span: Span,
}

/// The calls that the driver has yet to make, in the order in which the operations made them.
#[derive(Default)]
pub(crate) struct Output {
    pub(crate) peers: Vec<Outgoing>,
    pub(crate) local: Vec<(Token, LocalCall, Span)>,
    /// The proposals on which the local replica votes.
    pub(crate) votes: Vec<(Token, Proposal)>,
}

/// The operations of one shard.
pub(crate) struct Machine {
    slots: Vec<Option<Slot>>,
    free: Vec<usize>,
    state: ShardState,
}

struct Slot {
    operation: Box<dyn StateMachine>,
    phase: u64,
    timer: Option<Instant>,
    span: Span,
}

/// The part of the machine that operations use through their [`Step`].
struct ShardState {
    inbox: Arc<Inbox<Input>>,
    output: Output,
    queues: Queues,
    /// The operations that other operations have started during the current event.
    started: VecDeque<(Box<dyn StateMachine>, Span)>,
    last_phase: u64,
    /// No timer expires before this time. Most timers are cancelled, so finding the expired ones with a scan of the
    /// table is cheaper than keeping them sorted.
    next_timer: Option<Instant>,
}

impl Machine {
    /// Creates an empty machine. `number` must differ from the numbers of the shard's earlier machines, whose
    /// responses may still arrive.
    pub(crate) fn new(inbox: Arc<Inbox<Input>>, number: u64) -> Self {
        let (output, queues, started) = Default::default();
        let state = ShardState { inbox, output, queues, started, last_phase: number << 48, next_timer: None };
        Self { slots: Vec::new(), free: Vec::new(), state }
    }

    /// Handles inputs in order, and then the timers that have expired. `now` must have been read after the last input
    /// arrived, because operations compare it with their deadlines.
    pub(crate) fn handle(&mut self, shared: &Arc<Shared>, inputs: impl Iterator<Item = Input>, now: Instant) {
        for input in inputs {
            match input {
                Input::Start(operation, span) => self.state.started.push_back((operation, span)),
                Input::Response(token, node, response) => {
                    if self.slots.get(token.slot).and_then(Option::as_ref).is_some_and(|slot| slot.phase == token.phase)
                    {
                        self.deliver(shared, token.slot, Event::Response(node, response), now);
                    }
                }
            }
            self.start_operations(shared, now);
        }

        if self.state.next_timer.take_if(|next| *next <= now).is_some() {
            for index in 0..self.slots.len() {
                let Some(slot) = &mut self.slots[index] else { continue };
                match slot.timer {
                    Some(timer) if timer <= now => {
                        slot.timer = None;
                        self.deliver(shared, index, Event::Timeout, now);
                    }
                    Some(timer) => self.state.note_timer(timer),
                    None => {}
                }
            }
            self.start_operations(shared, now);
        }

        // Shorten the next scans after a burst.
        if self.is_empty() {
            self.slots.clear();
            self.free.clear();
        }
    }

    fn start_operations(&mut self, shared: &Arc<Shared>, now: Instant) {
        while let Some((operation, span)) = self.state.started.pop_front() {
            let index = self.free.pop().unwrap_or_else(|| {
                self.slots.push(None);
                self.slots.len() - 1
            });
            self.state.last_phase += 1;
            self.slots[index] = Some(Slot { operation, phase: self.state.last_phase, timer: None, span });
            self.deliver(shared, index, Event::Start, now);
        }
    }

    fn deliver(&mut self, shared: &Arc<Shared>, index: usize, event: Event, now: Instant) {
        let Some(Slot { operation, phase, timer, span }) = &mut self.slots[index] else { return };
        let mut step = Step { shared, now, slot: index, phase, timer, span, shard: &mut self.state };
        if span.in_scope(|| operation.handle(event, &mut step)) == Status::Done {
            self.slots[index] = None;
            self.free.push(index);
        }
    }

    pub(crate) fn output(&mut self) -> &mut Output {
        &mut self.state.output
    }

    /// Returns the time at which [`Self::handle`] must be called even if there is no input.
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.state.next_timer
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.free.len() == self.slots.len()
    }
}

impl ShardState {
    fn note_timer(&mut self, timer: Instant) {
        self.next_timer = Some(self.next_timer.map_or(timer, |next| next.min(timer)));
    }
}

/// The interface through which an operation acts while it handles one event.
pub(crate) struct Step<'a> {
    pub(crate) shared: &'a Arc<Shared>,
    pub(crate) now: Instant,
    slot: usize,
    phase: &'a mut u64,
    timer: &'a mut Option<Instant>,
    span: &'a Span,
    shard: &'a mut ShardState,
}

impl Step<'_> {
    fn token(&self) -> Token {
        Token { slot: self.slot, phase: *self.phase }
    }

    /// Starts a new phase. This cancels the timer, and discards the responses to all earlier calls.
    pub(crate) fn next_phase(&mut self) {
        self.shard.last_phase += 1;
        (*self.phase, *self.timer) = (self.shard.last_phase, None);
    }

    /// Sets the operation's timer, which replaces the previous one.
    pub(crate) fn set_timer(&mut self, at: Instant) {
        *self.timer = Some(at);
        self.shard.note_timer(at);
    }

    pub(crate) fn cancel_timer(&mut self) {
        *self.timer = None;
    }

    /// Lets the operation's timer expire at `at`, unless it expires earlier anyway.
    pub(crate) fn shorten_timer(&mut self, at: Instant) {
        self.set_timer(self.timer.map_or(at, |timer| timer.min(at)));
    }

    /// Calls a peer. Every call gets one response, at the latest when its deadline has passed and no large record is
    /// still being transferred for it.
    pub(crate) fn call(&mut self, node: NodeId, call: PeerCall, options: CallOptions) {
        debug_assert_ne!(node, self.shared.id, "a node does not send messages to itself");
        let (token, span) = (self.token(), self.span.clone());
        self.shard.output.peers.push(Outgoing { token, node, call, options, span });
    }

    /// Calls the local replica. A slow disk can delay the response for any time.
    pub(crate) fn call_local(&mut self, call: LocalCall) {
        let (token, span) = (self.token(), self.span.clone());
        self.shard.output.local.push((token, call, span));
    }

    /// Asks the local replica for its vote, which arrives as [`Response::Voted`].
    pub(crate) fn vote_locally(&mut self, proposal: Proposal) {
        let token = self.token();
        self.shard.output.votes.push((token, proposal));
    }

    /// Lets the driver run a step that ordinary requests do not need. The operation receives [`Response::Finished`]
    /// when the result is available. The step runs to completion even if the operation ends first.
    pub(crate) fn defer<T, F>(&mut self, step: impl FnOnce(Arc<Shared>) -> F) -> Deferred<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, ServeError>> + Send + 'static,
    {
        let (sender, result) = oneshot::channel();
        let finish = |result| {
            drop(sender.send(result));
            Response::Finished
        };
        self.call_local(LocalCall::Run(Box::pin(step(self.shared.clone()).map(finish))));
        Deferred(result)
    }

    /// Starts another operation in the same shard, after the current event.
    pub(crate) fn start(&mut self, operation: impl StateMachine + 'static, span: Span) {
        self.shard.started.push_back((Box::new(operation), span));
    }

    /// Returns a handle through which a callback or another operation can respond to the current phase.
    pub(crate) fn sender(&self) -> ResponseSender {
        ResponseSender { inbox: self.shard.inbox.clone(), token: self.token(), node: self.shared.id }
    }

    pub(crate) fn queues(&mut self) -> &mut Queues {
        &mut self.shard.queues
    }

    /// Returns the time since an earlier event.
    pub(crate) fn since(&self, earlier: Instant) -> Duration {
        self.now.saturating_duration_since(earlier)
    }

    /// Returns the deadline for a call to a replica.
    pub(crate) fn replica_deadline(&self) -> Instant {
        self.now + self.shared.timeouts.replica
    }
}

/// The result of a [deferred](Step::defer) step.
pub(crate) struct Deferred<T>(oneshot::Receiver<Result<T, ServeError>>);

impl<T> Deferred<T> {
    /// Returns the result, or an error if the step has not finished.
    pub(crate) fn take(&mut self) -> Result<T, ServeError> {
        let is_slow = |_| ServeError::Unavailable("the coordinator's storage is slow".into());
        self.0.try_recv().map_err(is_slow)?
    }
}

/// Sends responses from this node to one phase of an operation.
pub(crate) struct ResponseSender {
    inbox: Arc<Inbox<Input>>,
    token: Token,
    node: NodeId,
}

impl ResponseSender {
    pub(crate) fn send(&self, response: Response) {
        self.inbox.push_if_open(Input::Response(self.token, self.node, response));
    }
}
