//! Digest requests to other replicas. Concurrent requests to the same peer share one message.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tracing::{Id, Instrument, Span};

use crate::membership::members::peers::{CallOptions, PeerError, Peers, empty_response, unexpected};
use crate::model::types::NodeId;
use crate::replication::coordinate::outbox::{Outbox, OutboxItem, send_batch};
use crate::wire::rpc::{Fetched, Reply, Request, StorageKeyRef};

type DigestResult = Result<Fetched, PeerError>;

/// A digest response that has arrived or is still pending.
pub(super) enum DigestResponse {
    Ready(DigestResult),
    Pending(oneshot::Receiver<DigestResult>),
}

impl DigestResponse {
    pub(super) async fn wait(self) -> DigestResult {
        let stopped = |_| Err(PeerError { reason: "this node is shutting down".to_owned(), maybe_executed: false });
        match self {
            Self::Ready(result) => result,
            Self::Pending(result) => result.await.unwrap_or_else(stopped),
        }
    }
}

/// A callback that handles the digest response for a fast-path read. Such a read has no task of its own.
pub(super) type DigestCallback = Box<dyn FnOnce(DigestResponse) + Send + Sync>;

/// The receiver of a digest response.
enum Waiter {
    Task(oneshot::Sender<DigestResult>),
    /// A callback and its deadline. If the response has not arrived by then, the callback is called with
    /// `DigestResponse::Pending`.
    Callback(Instant, DigestCallback),
}

impl Waiter {
    fn slow_at(&self) -> Option<Instant> {
        if let Self::Callback(slow_at, _) = self { Some(*slow_at) } else { None }
    }

    /// Converts a `Callback` waiter into a `Task` waiter. The callback receives a channel for the pending response, so
    /// that the read can continue in its own task.
    fn into_task(self) -> Self {
        let Self::Callback(_, callback) = self else { return self };
        let (reply, receiver) = oneshot::channel();
        callback(DigestResponse::Pending(receiver));
        Self::Task(reply)
    }

    fn complete(self, result: DigestResult) {
        match self {
            // The receiver is gone if the read already has its quorum.
            Self::Task(reply) => drop(reply.send(result)),
            Self::Callback(_, callback) => callback(DigestResponse::Ready(result)),
        }
    }
}

/// A queued request for one key's digest.
pub(crate) struct DigestRequest {
    storage_key: StorageKeyRef,
    /// Whether the peer must confirm its record (`Request::Confirm`). To confirm means to report that the peer has not
    /// promised a consensus ballot higher than the ballot of the stored record.
    confirmed: bool,
    options: CallOptions,
    /// The span of the read.
    span: Span,
    /// The receiver of the response. It is moved out of this field when the request is sent.
    waiter: Option<Waiter>,
}

impl Outbox<DigestRequest> {
    /// Requests the digest of a peer's record.
    pub(super) async fn digest(
        self: &Arc<Self>,
        node: NodeId,
        storage_key: StorageKeyRef,
        confirmed: bool,
        options: CallOptions,
    ) -> DigestResult {
        let (reply, receiver) = oneshot::channel();
        self.post(
            node,
            DigestRequest { storage_key, confirmed, options, span: Span::current(), waiter: Some(Waiter::Task(reply)) },
        );
        DigestResponse::Pending(receiver).wait().await
    }

    /// Like [`Self::digest`], but passes the response to a callback, so that the read needs no task. If there is no
    /// response by `slow_at`, the callback receives `DigestResponse::Pending`. All requests in a message share one
    /// timer, which fires at the earliest `slow_at`.
    pub(super) fn digest_with_callback(
        self: &Arc<Self>,
        node: NodeId,
        (storage_key, options, span): (StorageKeyRef, CallOptions, Span),
        confirmed: bool,
        slow_at: Instant,
        callback: DigestCallback,
    ) {
        self.post(
            node,
            DigestRequest { storage_key, confirmed, options, span, waiter: Some(Waiter::Callback(slow_at, callback)) },
        );
    }
}

impl OutboxItem for DigestRequest {
    fn size(&self) -> usize {
        self.storage_key.key.len()
    }

    fn options(&self) -> CallOptions {
        self.options
    }

    fn span(&self) -> Option<Id> {
        self.span.id()
    }

    async fn send(mut message: Vec<Self>, peers: &Peers, node: NodeId) {
        let mut waiters: Vec<Waiter> = message.iter_mut().filter_map(|item| item.waiter.take()).collect();
        let mut response = std::pin::pin!(request_digests(peers, node, &message));

        let early_results = match waiters.iter().filter_map(Waiter::slow_at).min() {
            Some(slow_at) => timeout_at(slow_at, &mut response).await.ok(),
            None => None,
        };
        let results = match early_results {
            Some(results) => results,
            None => {
                waiters = waiters.into_iter().map(Waiter::into_task).collect();
                response.await
            }
        };
        waiters.into_iter().zip(results).for_each(|(waiter, result)| waiter.complete(result));
    }
}

/// Sends the requests as one message, and returns one result for each.
async fn request_digests(peers: &Peers, node: NodeId, message: &[DigestRequest]) -> Vec<DigestResult> {
    if let [DigestRequest { storage_key, confirmed: false, options, span, .. }] = message {
        let result = async {
            let result =
                peers.fetch(node, vec![storage_key.clone()], true, *options).await?.pop().ok_or_else(empty_response)?;
            result.map_err(PeerError::from)
        };
        return vec![result.instrument(span.clone()).await];
    }

    let storage_keys = message.iter().map(|item| (item.options.trace, item.storage_key.clone())).collect();
    let digests = |reply| match reply {
        Reply::Fetch(digests) => Ok(digests),
        other => Err(unexpected(other)),
    };
    let request = match message.iter().any(|item| item.confirmed) {
        true => Request::Confirm { keys: storage_keys, digest_only: true },
        false => Request::Digests(storage_keys),
    };
    send_batch(peers, node, "fetch", request, message, digests).await
}
