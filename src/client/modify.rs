//! Sends increments and expiry changes to an owner of their key.
//!
//! A consensus round applies only a few request IDs. A client therefore has one request per key in flight, and the calls
//! that arrive meanwhile share the next one. A task sends these requests, so that any caller may drop its future.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::types::{Consistency, Namespace};
use dynamomini_model::version::RequestId;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::modify::{Modification, Modified, ModifyRequest};
use dynamomini_wire::rpc::{self, Reply, Request};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tracing::{Instrument, Span};

use crate::call::{latest_start, unexpected};
use crate::{Client, ClientError, Unreachable, limits};

type QueueId = (Namespace, Bytes);

/// The calls that have not been sent yet. A key has an entry if and only if it has a [`Sender`].
#[derive(Debug, Default)]
pub(crate) struct ModifyQueues(Mutex<BTreeMap<QueueId, VecDeque<Waiting>>>);

#[derive(Debug)]
struct Waiting {
    /// The ID of the request, if this call is its first. One ID per call also bounds the outcomes that an atomic
    /// namespace stores for a range of IDs.
    id: RequestId,
    modification: Modification,
    w: Option<Consistency>,
    deadline: Instant,
    span: Span,
    respond: oneshot::Sender<Result<Modified, ClientError>>,
}

impl ModifyQueues {
    /// Adds a call, and returns whether the key needs a new sender.
    fn push(&self, queue: QueueId, call: Waiting) -> bool {
        match self.0.lock().entry(queue) {
            Entry::Occupied(entry) => {
                entry.into_mut().push_back(call);
                false
            }
            Entry::Vacant(entry) => {
                entry.insert([call].into());
                true
            }
        }
    }

    /// Removes a call, and returns whether it was still waiting.
    fn withdraw(&self, queue: &QueueId, id: RequestId) -> bool {
        let mut queues = self.0.lock();
        let Some(calls) = queues.get_mut(queue) else { return false };
        calls.iter().position(|call| call.id == id).and_then(|index| calls.remove(index)).is_some()
    }

    /// Takes the oldest call with those that can share its request. Removes the queue if no call is left.
    fn take_batch(&self, queue: &QueueId) -> Option<Vec<Waiting>> {
        let mut queues = self.0.lock();
        let calls = queues.get_mut(queue)?;
        let now = Instant::now();
        let mut batch: Vec<Waiting> = Vec::new();
        let mut skipped = Vec::new();
        while batch.len() < limits::MODIFICATIONS_MAX
            && let Some(call) = calls.pop_front()
        {
            if call.respond.is_closed() {
                continue;
            }
            if batch.first().is_none_or(|first| first.can_share_with(&call, now)) {
                batch.push(call);
            } else {
                skipped.push(call);
            }
        }
        for call in skipped.into_iter().rev() {
            calls.push_front(call);
        }

        if batch.is_empty() {
            queues.remove(queue);
            return None;
        }
        Some(batch)
    }
}

impl Waiting {
    /// Checks whether another call may join the request of this one. A request has the earliest deadline of its calls,
    /// which leaves each of them at least half of its time.
    fn can_share_with(&self, other: &Self, now: Instant) -> bool {
        let left = self.deadline.saturating_duration_since(now);
        other.w == self.w && (now + left * 3 / 4..=now + left * 3 / 2).contains(&other.deadline)
    }
}

/// The task that sends the calls of one key.
struct Sender {
    client: Client,
    queue: QueueId,
    /// Whether the queue has been removed, after which the key may have another sender.
    is_done: bool,
}

impl Sender {
    async fn run(mut self) {
        loop {
            // The calls that are being made right now can share this request.
            tokio::task::yield_now().await;
            let Some(batch) = self.client.inner.modify_queues.take_batch(&self.queue) else { break };
            let result = self.send(&batch).instrument(batch[0].span.clone()).await;
            for (index, call) in batch.into_iter().enumerate() {
                let outcome = result.as_ref().map(|outcomes| outcomes[index].clone()).map_err(ClientError::clone);
                // The caller may have dropped its future.
                drop(call.respond.send(outcome));
            }
        }
        self.is_done = true;
    }

    /// Returns one outcome for each call.
    async fn send(&self, batch: &[Waiting]) -> Result<Vec<Modified>, ClientError> {
        let (namespace, key) = &self.queue;
        let deadline = batch.iter().map(|call| call.deadline).fold(batch[0].deadline, Instant::min);
        self.client.inner.calls.wait_for_view(deadline).await?;
        let request = ModifyRequest {
            namespace: namespace.clone(),
            key: Blob(key.clone()),
            modifications: batch.iter().map(|call| call.modification).collect(),
            w: batch[0].w,
            is_atomic: self.client.view().is_atomic(namespace),
            id: batch[0].id,
            attempt: 0,
            age_ms: 0,
        };
        match self.client.send_once(Request::Modify(request), key, key.len(), deadline).await? {
            Reply::Modify(outcomes) if outcomes.len() == batch.len() => Ok(outcomes),
            _ => Err(unexpected()),
        }
    }
}

/// Fails the waiting calls if the task is aborted.
impl Drop for Sender {
    fn drop(&mut self) {
        if !self.is_done {
            let calls = self.client.inner.modify_queues.0.lock().remove(&self.queue);
            for call in calls.into_iter().flatten() {
                drop(call.respond.send(Err(ClientError::Closed)));
            }
        }
    }
}

impl Client {
    /// Applies a modification at most once. Returns `None` if earlier calls for the key have left no time to send it.
    pub(crate) async fn modify(
        &self,
        key: &Bytes,
        modification: Modification,
        w: Option<Consistency>,
        timeout: Option<Duration>,
    ) -> Result<Option<Modified>, ClientError> {
        rpc::check_key(key)?;
        let deadline = self.deadline(timeout);
        let last_start = latest_start(deadline);
        if let Some(runtime) = &self.inner.calls.runtime {
            runtime.wait_until_running(deadline).await?;
        }

        let queues = &self.inner.modify_queues;
        let queue = (self.namespace.clone(), key.clone());
        let id = self.next_request_id();
        let (respond, mut response) = oneshot::channel();
        let call = Waiting { id, modification, w: w.or(self.inner.w), deadline, span: Span::current(), respond };
        if queues.push(queue.clone(), call) {
            let sender = Sender { client: self.clone(), queue: queue.clone(), is_done: false };
            self.inner.scope.spawn("client/modify", sender.run());
        }

        let outcome = match timeout_at(last_start, &mut response).await {
            Ok(outcome) => outcome,
            Err(_) if queues.withdraw(&queue, id) => return Ok(None),
            // The request is in flight, and ends by this call's deadline.
            Err(_) => response.await,
        };
        let aborted = || {
            let tried = vec![("this client".to_owned(), "it was closed while the request was in flight".to_owned())];
            ClientError::Unreachable(Unreachable { timed_out: false, maybe: true, tried, trace: None })
        };
        outcome.map_err(|_| aborted())?.map(Some)
    }
}
