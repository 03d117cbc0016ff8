//! The table of requests that are awaiting a reply, keyed by request ID.
//!
//! Dropping a request removes its entry. When the connection ends, all pending requests fail immediately.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::NetError;
use crate::frame::Status;
use crate::progress::{PartialReply, ReplyProgress};
use crate::transit;

/// A reply, or the error that prevented it.
pub(crate) type ReplyOutcome = Result<(Status, Bytes), NetError>;

/// The pending requests of one connection.
pub(crate) struct Pending(Mutex<PendingState>);

struct PendingState {
    /// The time at which the connection's handshake started. The timestamps in request IDs are relative to this time.
    started: Instant,
    sequence: u32,
    replies: BTreeMap<u64, Caller>,
    /// Error returned to new requests once the connection is draining or has ended.
    end_error: Option<NetError>,
    /// Whether pending requests may still get replies although `end_error` is set.
    draining: bool,
}

struct Caller {
    reply: oneshot::Sender<ReplyOutcome>,
    progress: Option<Arc<ReplyProgress>>,
}

/// An entry in [`Pending`], removed when the ticket is dropped.
pub(crate) struct Ticket<'a> {
    pending: &'a Pending,
    pub(crate) id: u64,
    reply: oneshot::Receiver<ReplyOutcome>,
    answered: bool,
}

impl Pending {
    pub(crate) fn new(started: Instant) -> Self {
        let replies = BTreeMap::new();
        Self(Mutex::new(PendingState { started, sequence: 0, replies, end_error: None, draining: false }))
    }

    fn lock(&self) -> MutexGuard<'_, PendingState> {
        self.0.lock()
    }

    /// Allocates a request ID and registers it for a reply.
    pub(crate) fn register(&self, progress: Option<Arc<ReplyProgress>>) -> Result<Ticket<'_>, NetError> {
        let (sender, reply) = oneshot::channel();
        let mut state = self.lock();
        if let Some(error) = &state.end_error {
            return Err(error.clone().before_sending());
        }

        state.sequence = state.sequence.wrapping_add(1);
        let id = transit::request_id(state.sequence, state.started);
        state.replies.insert(id, Caller { reply: sender, progress });
        Ok(Ticket { pending: self, id, reply, answered: false })
    }

    /// Delivers replies to their callers. Returns the number of replies whose caller had stopped waiting.
    pub(crate) fn complete(&self, replies: &mut Vec<(u64, Status, Bytes)>) -> usize {
        let mut matched: SmallVec<[_; 1]> = SmallVec::with_capacity(replies.len());
        let mut state = self.lock();
        for (id, status, body) in replies.drain(..) {
            matched.push((state.replies.remove(&id).map(|caller| caller.reply), (status, body)));
        }
        drop(state);

        // Deliver outside the lock, because each reply may wake a task that immediately registers its next request.
        let delivered = |(sender, reply): (Option<oneshot::Sender<ReplyOutcome>>, _)| {
            sender.is_some_and(|sender| sender.send(Ok(reply)).is_ok())
        };
        matched.into_iter().map(delivered).filter(|delivered| !delivered).count()
    }

    /// Fails all pending and future requests with `error`. If `end` was called before, the earlier error stays in
    /// effect. An error that was set by `drain` is replaced.
    pub(crate) fn end(&self, error: NetError) {
        let mut state = self.lock();
        let reason = match state.end_error.clone() {
            Some(first) if !state.draining => first,
            _ => error,
        };

        state.end_error = Some(reason.clone());
        state.draining = false;
        let abandoned = std::mem::take(&mut state.replies);
        drop(state);

        for caller in abandoned.into_values() {
            // Fails only if the request was cancelled in the meantime, which is harmless.
            drop(caller.reply.send(Err(reason.clone())));
        }
    }

    /// Rejects new requests, while pending requests may still get replies.
    pub(crate) fn drain(&self, error: NetError) {
        let mut state = self.lock();
        if state.end_error.is_none() {
            state.end_error = Some(error);
            state.draining = true;
        }
    }

    /// Returns the error for new requests if the connection is draining or has ended.
    pub(crate) fn end_error(&self) -> Option<NetError> {
        self.lock().end_error.clone()
    }

    /// Reports the progress of a reply to its caller. Returns whether the caller still waits for the reply.
    pub(crate) fn report_progress(&self, id: u64, reply: PartialReply) -> bool {
        let state = self.lock();
        let Some(caller) = state.replies.get(&id) else { return false };
        if let Some(progress) = &caller.progress {
            progress.record(reply);
        }
        true
    }

    /// Checks whether at least `count` of the pending requests are younger than `age_max`.
    pub(crate) fn has_recent(&self, count: usize, age_max: Duration) -> bool {
        let state = self.lock();
        // IDs are ordered by time, except when their timestamps wrap around.
        let oldest = state.replies.keys().nth_back(count.saturating_sub(1));
        oldest.is_some_and(|id| transit::age(*id, state.started) < age_max)
    }

    /// Returns the time since the request with this ID was registered.
    pub(crate) fn age(&self, id: u64) -> Duration {
        transit::age(id, self.lock().started)
    }

    /// Returns the number of pending requests.
    pub(crate) fn len(&self) -> usize {
        self.lock().replies.len()
    }
}

impl Ticket<'_> {
    /// Waits for the reply. Cancel-safe.
    pub(crate) async fn reply(&mut self) -> Option<ReplyOutcome> {
        let outcome = (&mut self.reply).await.ok();
        self.answered = true;
        outcome
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        if !self.answered {
            self.pending.lock().replies.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn replies_are_matched_in_any_order() {
        let pending = Pending::new(Instant::now());
        let (mut first, mut second) = (pending.register(None).unwrap(), pending.register(None).unwrap());
        let reply = |id, text| (id, Status::Done, Bytes::from_static(text));
        let replies = &mut vec![reply(second.id, b"second"), reply(first.id, b"first"), reply(99, b"nobody's")];
        assert_eq!(pending.complete(replies), 1);
        assert_eq!(first.reply().await, Some(Ok((Status::Done, Bytes::from("first")))));
        assert_eq!(second.reply().await, Some(Ok((Status::Done, Bytes::from("second")))));
    }

    #[tokio::test]
    async fn end_fails_pending_and_future_requests() {
        let pending = Pending::new(Instant::now());
        let mut ticket = pending.register(None).unwrap();
        pending.end(NetError::unanswered("node a", "lost"));
        pending.end(NetError::Closed);
        assert_eq!(ticket.reply().await, Some(Err(NetError::unanswered("node a", "lost"))));
        assert_eq!(pending.register(None).err(), Some(NetError::not_sent("node a", "lost")));
    }

    #[tokio::test]
    async fn drain_rejects_only_new_requests() {
        let pending = Pending::new(Instant::now());
        let mut ticket = pending.register(None).unwrap();
        pending.drain(NetError::not_sent("node a", "shutting down"));
        assert!(pending.register(None).is_err());
        pending.complete(&mut vec![(ticket.id, Status::Done, Bytes::new())]);
        assert!(ticket.reply().await.unwrap().is_ok());
    }

    #[test]
    fn dropped_request_is_removed() {
        let pending = Pending::new(Instant::now());
        drop(pending.register(None).unwrap());
        assert_eq!(pending.len(), 0);
    }
}
