//! The task that connects the [state machine](super::machine) of one shard to the network, the replica and the clock.
//!
//! Each turn collects everything that has happened since the previous turn and passes it to the machine as one batch.
//! The resulting calls then share [messages](super::outbox) and [writes](super::local). The busier a node is, the
//! larger its batches become. A single request is never held back.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::Poll;

use dynamomini_model::types::NodeId;
use futures_util::future::FusedFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until};

use crate::demand::Class;
use crate::inbox::Inbox;
use crate::local::LocalCalls;
use crate::machine::{Input, Machine};
use crate::outbox::{Answered, Outbox};
use crate::shared::Shared;

/// Closes the inbox if the task is aborted or panics. The requests in flight then fail, and the next request starts a
/// new task.
struct CloseOnDrop(Option<Arc<Inbox<Input>>>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        if let Some(inbox) = self.0.take() {
            inbox.close();
        }
    }
}

/// Drives a shard until the node is stopping and the shard has no work left. `number` is the one that the inbox has
/// assigned to this receiver.
pub(crate) fn run(shared: Arc<Shared>, inbox: Arc<Inbox<Input>>, number: u64) -> impl Future<Output = ()> + Send {
    let mut guard = CloseOnDrop(Some(inbox.clone()));
    async move {
        drive(&shared, &inbox, Machine::new(inbox.clone(), number)).await;
        guard.0.take();
    }
}

async fn drive(shared: &Arc<Shared>, inbox: &Inbox<Input>, mut machine: Machine) {
    let mut inputs = Vec::new();
    let mut outbox = Outbox::default();
    let mut messages = FuturesUnordered::new();
    let mut local = LocalCalls::default();
    let mut timer = std::pin::pin!(sleep_until(Instant::now()));
    let mut stopped = std::pin::pin!(shared.env.stopped().fuse());

    loop {
        // 1. Wait for an input or a timer. Polling also starts the calls of the previous turn.
        let next_timer = machine.next_timer().into_iter().chain(outbox.next_due()).min();
        if let Some(next) = next_timer.filter(|next| *next != timer.deadline()) {
            timer.as_mut().reset(next);
        }
        let is_machine_idle = machine.is_empty();
        let is_closed = poll_fn(|context| {
            inbox.take(&mut inputs, context.waker());
            while let Poll::Ready(Some(answered)) = messages.poll_next_unpin(context) {
                outbox.on_answered(&answered);
                Answered::split(answered, &shared.peers, &mut inputs);
            }
            local.poll(context, &mut inputs);
            if !inputs.is_empty() || next_timer.is_some() && timer.as_mut().poll(context).is_ready() {
                return Poll::Ready(false);
            }
            let is_idle = is_machine_idle && messages.is_empty() && local.is_empty();
            let is_stopping = is_idle && (stopped.is_terminated() || stopped.as_mut().poll(context).is_ready());
            if is_stopping && inbox.close_if_empty() { Poll::Ready(true) } else { Poll::Pending }
        });
        if is_closed.await {
            return;
        }

        // 2. Requests arrive in bursts. Let the tasks that are runnable add theirs to this batch.
        yield_once().await;
        poll_fn(|context| {
            inbox.take(&mut inputs, context.waker());
            Poll::Ready(())
        })
        .await;

        // 3. Run the machine. Records that are in memory are read at once, so their responses continue this turn.
        loop {
            machine.handle(shared, inputs.drain(..), Instant::now());
            local.start(shared, machine.output(), &mut inputs);
            if inputs.is_empty() {
                break;
            }
        }

        // 4. Send one message per peer and kind of call.
        let now = Instant::now();
        machine.output().peers.drain(..).for_each(|outgoing| outbox.push(&shared.peers, outgoing, now));
        for message in outbox.take_due(now, |node, class| is_busy(shared, node, class)) {
            messages.push(message.send(&shared.peers));
        }
    }
}

/// Yields once, so that the tasks that are already runnable go first. Tokio's `yield_now` would instead wait until no
/// task is runnable. By then, the tasks that write to the lanes would have sent their data, and this turn's messages
/// could not share a packet with this node's responses to the same peer.
async fn yield_once() {
    let mut has_waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Checks whether calls of this class wait for a core, either on this node or on the peer.
fn is_busy(shared: &Shared, node: NodeId, class: Class) -> bool {
    match class {
        Class::Writes => shared.env.is_cpu_bound(),
        // Only writes measure whether this node is CPU-bound.
        Class::Digests => shared.peer(node).has_queueing_delay(),
    }
}
