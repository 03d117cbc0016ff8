//! Batches concurrent requests to the same peer into one message.
//!
//! Posting an item never waits. The first item for a peer spawns a task. That task yields once, so that other runnable
//! tasks can post their items too, and then sends all queued items. A burst of requests therefore costs one frame, one
//! task, one timer and one response, and a single request is not delayed.
//!
//! If the connection spreads requests over several lanes, each item is sent separately, so that a lost packet delays
//! few requests.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tracing::Id;

use crate::common::env::Env;
use crate::common::limits;
use crate::membership::members::peers::{CallOptions, PeerError, Peers, empty_response};
use crate::model::types::{NodeId, TraceId};
use crate::wire::rpc::{Reply, Request, ServeError};

/// The maximum number of items in a message.
const ITEMS_MAX: usize = limits::PROPOSALS_PER_MESSAGE_MAX;
/// The size limit of a message with several items. Such a message must fit into one frame on a lane.
const BYTES_MAX: usize = limits::LANE_FRAME_MAX / 2;

/// A request to a peer that can share a message with others.
pub(super) trait OutboxItem: Send + Sized + 'static {
    /// Returns the approximate encoded size.
    fn size(&self) -> usize;

    /// Returns the trace ID, deadline and layout version of the request.
    fn options(&self) -> CallOptions;

    /// Returns the span of the originating request.
    fn span(&self) -> Option<Id>;

    /// Sends one message and delivers the result of each item.
    fn send(message: Vec<Self>, peers: &Peers, node: NodeId) -> impl Future<Output = ()> + Send;
}

/// The queued items for each peer.
pub(crate) struct Outbox<P> {
    peers: Arc<Peers>,
    env: Env,
    waiting: Mutex<BTreeMap<NodeId, Vec<P>>>,
}

impl<P: OutboxItem> Outbox<P> {
    /// Creates an empty outbox whose tasks run in the scope of `env`.
    pub(super) fn new(peers: Arc<Peers>, env: Env) -> Arc<Self> {
        Arc::new(Self { peers, env, waiting: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Vec<P>>> {
        self.waiting.lock()
    }

    /// Queues an item for a peer.
    pub(super) fn post(self: &Arc<Self>, node: NodeId, item: P) {
        let is_first = {
            let mut waiting = self.lock();
            let waiting = waiting.entry(node).or_default();
            waiting.push(item);
            waiting.len() == 1
        };
        if is_first {
            self.env.spawn("message", Delivery(Some(self.clone()), node).run());
        }
    }
}

/// The task that sends the queued items for one peer. If the task is dropped before it runs, its `Drop` implementation
/// discards the items. They hold references that would otherwise keep the local node alive.
struct Delivery<P: OutboxItem>(Option<Arc<Outbox<P>>>, NodeId);

impl<P: OutboxItem> Delivery<P> {
    fn take(&mut self) -> Option<(Vec<P>, Arc<Outbox<P>>)> {
        let outbox = self.0.take()?;
        let items = outbox.lock().remove(&self.1)?;
        Some((items, outbox))
    }

    async fn run(mut self) {
        yield_once().await;
        let Some((items, outbox)) = self.take() else { return };
        let (peers, node) = (&outbox.peers, self.1);

        let max_items = if peers.state(node).accepts_batches() { ITEMS_MAX } else { 1 };
        let mut messages = messages(items, max_items);
        match messages.len() {
            1 => P::send(messages.remove(0), peers, node).await,
            _ => drop(join_all(messages.into_iter().map(|message| P::send(message, peers, node))).await),
        }
    }
}

impl<P: OutboxItem> Drop for Delivery<P> {
    fn drop(&mut self) {
        drop(self.take());
    }
}

/// Yields once, so that the tasks that are already runnable go first. Tokio's `yield_now` would instead wait until no
/// task is runnable. By then, the tasks that write to the lanes would have sent their data, and this message could not
/// share a packet with this node's responses to the same peer.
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

/// Splits items into messages. All items of a message have the same layout version, and a message has at most
/// `max_items` items. A new message is also started if the next item would make the current message exceed `BYTES_MAX`.
/// A message that is too large for a lane would queue behind bulk traffic.
fn messages<P: OutboxItem>(items: Vec<P>, max_items: usize) -> Vec<Vec<P>> {
    let mut messages: Vec<Vec<P>> = Vec::with_capacity(1);
    let mut bytes = 0;
    let capacity = items.len().min(max_items);
    for item in items {
        let size = item.size();
        bytes += size;
        let fits = |message: &&mut Vec<P>| {
            let is_same_layout = message.first().is_some_and(|first| first.options().layout == item.options().layout);
            is_same_layout && message.len() < max_items && bytes <= BYTES_MAX
        };

        match messages.last_mut().filter(fits) {
            Some(message) => message.push(item),
            None => {
                bytes = size;
                let mut message = Vec::with_capacity(capacity);
                message.push(item);
                messages.push(message);
            }
        }
    }
    messages
}

/// Sends one message on behalf of several items, and returns one result per item. `split` extracts these results from
/// the response. Each item gets its own tracing span and its own entry in the call log that `explain` shows.
pub(super) async fn send_batch<T>(
    peers: &Peers,
    node: NodeId,
    verb: &'static str,
    request: Request,
    items: &[impl OutboxItem],
    split: impl FnOnce(Reply) -> Result<Vec<Result<T, ServeError>>, PeerError>,
) -> Vec<Result<T, PeerError>> {
    // The items were posted at about the same time, so use the latest deadline.
    let Some(options) = items.iter().map(OutboxItem::options).max_by_key(|options| options.deadline) else {
        return Vec::new();
    };
    let mut calls = Vec::with_capacity(items.len());
    for item in items {
        let trace = item.options().trace;
        let span = tracing::debug_span!(parent: item.span(), "peer_call", %node, verb);
        calls.push((span, trace, peers.call_recorder().call_started(trace, node, verb)));
    }

    let result = peers.request(node, request, CallOptions { trace: TraceId::NONE, ..options }).await.and_then(split);

    let mut outcomes = result.map(Vec::into_iter);
    let end = |(_span, trace, call_id)| {
        let result = match &mut outcomes {
            Ok(outcomes) => {
                outcomes.next().ok_or_else(empty_response).and_then(|outcome| outcome.map_err(PeerError::from))
            }
            Err(error) => Err(error.clone()),
        };
        peers
            .call_recorder()
            .call_completed(trace, call_id, || result.as_ref().err().map(|error| error.reason.clone()));
        result
    };
    calls.into_iter().map(end).collect()
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    struct TestItem(usize, u64);

    impl OutboxItem for TestItem {
        fn size(&self) -> usize {
            self.0
        }

        fn options(&self) -> CallOptions {
            CallOptions { trace: TraceId(1), deadline: Instant::now(), layout: Some(self.1) }
        }

        fn span(&self) -> Option<Id> {
            None
        }

        async fn send(_message: Vec<Self>, _peers: &Peers, _node: NodeId) {}
    }

    #[test]
    fn messages_are_split_by_count_size_and_layout() {
        let counts = |sizes: &[usize], max_items: usize| -> Vec<usize> {
            messages(sizes.iter().map(|size| TestItem(*size, 1)).collect(), max_items).iter().map(Vec::len).collect()
        };
        assert_eq!(counts(&[1; ITEMS_MAX + 1], ITEMS_MAX), [ITEMS_MAX, 1]);
        assert_eq!(counts(&[1; 3], 1), [1, 1, 1], "a peer without batching gets one item per message");
        assert_eq!(
            counts(&[BYTES_MAX / 2, BYTES_MAX / 4, BYTES_MAX / 2, 1, 4 * BYTES_MAX, 1], ITEMS_MAX),
            [2, 2, 1, 1]
        );
        let layouts = messages(vec![TestItem(1, 1), TestItem(1, 1), TestItem(1, 2)], ITEMS_MAX);
        assert_eq!(layouts.iter().map(Vec::len).collect::<Vec<_>>(), [2, 1]);
    }
}
