//! What is sent to one peer at the same time goes as one message.
//!
//! Coordinators post what they have for a peer, and wait for nothing here. The first that is posted to a peer starts a
//! task for the message, which lets everybody else who is ready post, too, and then sends what has gathered. So a bunch
//! of requests costs one frame, one task, one timer and one answer; one that comes alone costs what it always did.
//!
//! Where requests are spread over several lanes, each goes by itself, so that a lost packet holds up few.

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

/// Parcels of one message.
const PARCELS_MAX: usize = limits::PROPOSALS_PER_MESSAGE_MAX;
/// Bytes after which a message takes no further parcel: it is to fit on a lane.
const BYTES_MAX: usize = limits::LANE_FRAME_MAX / 2;

/// Something for a peer.
pub(super) trait Parcel: Send + Sized + 'static {
    /// Bytes that it takes in a message, about.
    fn size(&self) -> usize;

    /// For whom, until when, and by which layout.
    fn options(&self) -> CallOptions;

    /// The request that it is a part of, for traces.
    fn span(&self) -> Option<Id>;

    /// Sends one message, and tells everybody who waits what came of it.
    fn send(message: Vec<Self>, peers: &Peers, node: NodeId) -> impl Future<Output = ()> + Send;
}

/// What waits to be sent, by peer.
pub(crate) struct Outbox<P> {
    peers: Arc<Peers>,
    env: Env,
    waiting: Mutex<BTreeMap<NodeId, Vec<P>>>,
}

impl<P: Parcel> Outbox<P> {
    /// An empty one. What it sends, it sends in this scope.
    pub(super) fn new(peers: Arc<Peers>, env: Env) -> Arc<Self> {
        Arc::new(Self { peers, env, waiting: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Vec<P>>> {
        self.waiting.lock()
    }

    /// Posts something to a peer.
    pub(super) fn post(self: &Arc<Self>, node: NodeId, parcel: P) {
        let is_first = {
            let mut waiting = self.lock();
            let waiting = waiting.entry(node).or_default();
            waiting.push(parcel);
            waiting.len() == 1
        };
        if is_first {
            self.env.spawn("message", Delivery(Some(self.clone()), node).run());
        }
    }
}

/// Takes what has gathered for a peer, also if its task is dropped before that: parcels would keep their node alive for
/// ever.
struct Delivery<P: Parcel>(Option<Arc<Outbox<P>>>, NodeId);

impl<P: Parcel> Delivery<P> {
    fn take(&mut self) -> Option<(Vec<P>, Arc<Outbox<P>>)> {
        let outbox = self.0.take()?;
        let parcels = outbox.lock().remove(&self.1)?;
        Some((parcels, outbox))
    }

    async fn run(mut self) {
        others_first().await;
        let Some((parcels, outbox)) = self.take() else { return };
        let (peers, node) = (&outbox.peers, self.1);

        let most = if peers.state(node).accepts_batches() { PARCELS_MAX } else { 1 };
        let mut messages = messages(parcels, most);
        match messages.len() {
            1 => P::send(messages.remove(0), peers, node).await,
            _ => drop(join_all(messages.into_iter().map(|message| P::send(message, peers, node))).await),
        }
    }
}

impl<P: Parcel> Drop for Delivery<P> {
    fn drop(&mut self) {
        drop(self.take());
    }
}

/// Lets the tasks run that are ready. Tokio's `yield_now` would wait until none is, as the writers of lanes do: the
/// message would miss the packet in which the peer gets its answers.
async fn others_first() {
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

/// What goes together: of one layout, not more than `most`, and not too large. Unlike in repair, the parcel that would
/// overfill a message begins the next: one that is too large for a lane would wait behind bulk work.
fn messages<P: Parcel>(parcels: Vec<P>, most: usize) -> Vec<Vec<P>> {
    let mut messages: Vec<Vec<P>> = Vec::with_capacity(1);
    let mut bytes = 0;
    let room = parcels.len().min(most);
    for parcel in parcels {
        let size = parcel.size();
        bytes += size;
        let fits = |message: &&mut Vec<P>| {
            let is_alike = message.first().is_some_and(|first| first.options().layout == parcel.options().layout);
            is_alike && message.len() < most && bytes <= BYTES_MAX
        };

        match messages.last_mut().filter(fits) {
            Some(message) => message.push(parcel),
            None => {
                bytes = size;
                let mut message = Vec::with_capacity(room);
                message.push(parcel);
                messages.push(message);
            }
        }
    }
    messages
}

/// Asks a peer one question for several requests. Returns the part of each in the answer, which `parts` takes apart.
/// Each request is told of in the traces and explanations of its own.
pub(super) async fn ask_for_all<T>(
    peers: &Peers,
    node: NodeId,
    verb: &'static str,
    question: Request,
    askers: &[impl Parcel],
    parts: impl FnOnce(Reply) -> Result<Vec<Result<T, ServeError>>, PeerError>,
) -> Vec<Result<T, PeerError>> {
    // Until the latest of their deadlines: they were posted at the same time.
    let Some(options) = askers.iter().map(Parcel::options).max_by_key(|options| options.deadline) else {
        return Vec::new();
    };
    let mut calls = Vec::with_capacity(askers.len());
    for asker in askers {
        let trace = asker.options().trace;
        let span = tracing::debug_span!(parent: asker.span(), "peer_call", %node, verb);
        calls.push((span, trace, peers.call_recorder().call_started(trace, node, verb)));
    }

    let answer = peers.request(node, question, CallOptions { trace: TraceId::NONE, ..options }).await.and_then(parts);

    let mut outcomes = answer.map(Vec::into_iter);
    let end = |(_span, trace, note)| {
        let answer = match &mut outcomes {
            Ok(outcomes) => {
                outcomes.next().ok_or_else(empty_response).and_then(|outcome| outcome.map_err(PeerError::from))
            }
            Err(error) => Err(error.clone()),
        };
        peers.call_recorder().call_completed(trace, note, || answer.as_ref().err().map(|error| error.reason.clone()));
        answer
    };
    calls.into_iter().map(end).collect()
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    struct Sized(usize, u64);

    impl Parcel for Sized {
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
    fn a_message_is_bounded_in_parcels_and_bytes_and_goes_by_one_layout() {
        let counts = |sizes: &[usize], most: usize| -> Vec<usize> {
            messages(sizes.iter().map(|size| Sized(*size, 1)).collect(), most).iter().map(Vec::len).collect()
        };
        assert_eq!(counts(&[1; PARCELS_MAX + 1], PARCELS_MAX), [PARCELS_MAX, 1]);
        assert_eq!(counts(&[1; 3], 1), [1, 1, 1], "for a peer that takes no more");
        assert_eq!(
            counts(&[BYTES_MAX / 2, BYTES_MAX / 4, BYTES_MAX / 2, 1, 4 * BYTES_MAX, 1], PARCELS_MAX),
            [2, 2, 1, 1]
        );
        let layouts = messages(vec![Sized(1, 1), Sized(1, 1), Sized(1, 2)], PARCELS_MAX);
        assert_eq!(layouts.iter().map(Vec::len).collect::<Vec<_>>(), [2, 1]);
    }
}
