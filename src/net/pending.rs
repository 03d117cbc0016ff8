//! The table of requests that are awaiting a reply, keyed by request ID.
//!
//! Dropping a request removes its entry. When the connection ends, all pending requests fail immediately.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::net::error::NetError;
use crate::net::frame::Status;
use crate::net::transit;

/// A reply, or the error that prevented it.
pub(crate) type Outcome = Result<(Status, Bytes), NetError>;

/// The pending requests of one connection.
pub(crate) struct Pending(Mutex<Waiting>);

struct Waiting {
    /// Start of the connection's handshake. The timestamps in request IDs are relative to it.
    born: Instant,
    count: u32,
    replies: BTreeMap<u64, oneshot::Sender<Outcome>>,
    /// Error returned to new requests once the connection is draining or has ended.
    ended: Option<NetError>,
    /// Whether pending requests may still get replies although `ended` is set.
    draining: bool,
}

/// An entry in [`Pending`], removed when the ticket is dropped.
pub(crate) struct Ticket<'a> {
    pending: &'a Pending,
    pub(crate) id: u64,
    reply: oneshot::Receiver<Outcome>,
    answered: bool,
}

impl Pending {
    pub(crate) fn new(born: Instant) -> Self {
        let replies = BTreeMap::new();
        Self(Mutex::new(Waiting { born, count: 0, replies, ended: None, draining: false }))
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        // A panic cannot leave this state inconsistent, so poisoning is ignored.
        self.0.lock()
    }

    /// Allocates a request ID and registers it for a reply.
    pub(crate) fn register(&self) -> Result<Ticket<'_>, NetError> {
        let (sender, reply) = oneshot::channel();
        let mut waiting = self.lock();
        if let Some(error) = &waiting.ended {
            return Err(error.clone().before_sending());
        }

        waiting.count = waiting.count.wrapping_add(1);
        let id = transit::stamped(waiting.count, waiting.born);
        waiting.replies.insert(id, sender);
        Ok(Ticket { pending: self, id, reply, answered: false })
    }

    /// Delivers replies to their callers. Returns the number of replies whose caller had stopped waiting.
    pub(crate) fn complete(&self, replies: &mut Vec<(u64, Status, Bytes)>) -> usize {
        let mut matched = Vec::with_capacity(replies.len());
        let mut waiting = self.lock();
        for (id, status, body) in replies.drain(..) {
            matched.push((waiting.replies.remove(&id), (status, body)));
        }
        drop(waiting);

        // Deliver outside the lock, because each reply may wake a task that immediately registers its next request.
        let delivered = |(sender, reply): (Option<oneshot::Sender<Outcome>>, _)| {
            sender.is_some_and(|sender| sender.send(Ok(reply)).is_ok())
        };
        matched.into_iter().map(delivered).filter(|delivered| !delivered).count()
    }

    /// Fails all pending and future requests. The error of the first call is kept; it replaces an error set by `drain`.
    pub(crate) fn end(&self, error: NetError) {
        let mut waiting = self.lock();
        let reason = match waiting.ended.clone() {
            Some(first) if !waiting.draining => first,
            _ => error,
        };

        waiting.ended = Some(reason.clone());
        waiting.draining = false;
        let left = std::mem::take(&mut waiting.replies);
        drop(waiting);

        for sender in left.into_values() {
            // Fails only if the request was cancelled in the meantime, which is harmless.
            drop(sender.send(Err(reason.clone())));
        }
    }

    /// Rejects new requests, while pending requests may still get replies.
    pub(crate) fn drain(&self, error: NetError) {
        let mut waiting = self.lock();
        if waiting.ended.is_none() {
            waiting.ended = Some(error);
            waiting.draining = true;
        }
    }

    /// Returns the error for new requests if the connection is draining or has ended.
    pub(crate) fn ended(&self) -> Option<NetError> {
        self.lock().ended.clone()
    }

    /// Returns the number of pending requests.
    pub(crate) fn len(&self) -> usize {
        self.lock().replies.len()
    }
}

impl Ticket<'_> {
    /// Waits for the reply. Cancel-safe.
    pub(crate) async fn reply(&mut self) -> Option<Outcome> {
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
    async fn replies_find_their_requests_in_any_order() {
        let pending = Pending::new(Instant::now());
        let (mut first, mut second) = (pending.register().unwrap(), pending.register().unwrap());
        let reply = |id, text| (id, Status::Done, Bytes::from_static(text));
        let replies = &mut vec![reply(second.id, b"second"), reply(first.id, b"first"), reply(99, b"nobody's")];
        assert_eq!(pending.complete(replies), 1);
        assert_eq!(first.reply().await, Some(Ok((Status::Done, Bytes::from("first")))));
        assert_eq!(second.reply().await, Some(Ok((Status::Done, Bytes::from("second")))));
    }

    #[tokio::test]
    async fn the_end_of_the_connection_fails_those_who_wait_and_those_who_come() {
        let pending = Pending::new(Instant::now());
        let mut waits = pending.register().unwrap();
        pending.end(NetError::unanswered("node a", "lost"));
        pending.end(NetError::Closed);
        assert_eq!(waits.reply().await, Some(Err(NetError::unanswered("node a", "lost"))));
        assert_eq!(pending.register().err(), Some(NetError::not_sent("node a", "lost")));
    }

    #[tokio::test]
    async fn a_draining_connection_takes_nothing_new_and_still_answers() {
        let pending = Pending::new(Instant::now());
        let mut waits = pending.register().unwrap();
        pending.drain(NetError::not_sent("node a", "shutting down"));
        assert!(pending.register().is_err());
        pending.complete(&mut vec![(waits.id, Status::Done, Bytes::new())]);
        assert!(waits.reply().await.unwrap().is_ok());
    }

    #[test]
    fn a_dropped_request_leaves_nothing() {
        let pending = Pending::new(Instant::now());
        drop(pending.register().unwrap());
        assert_eq!(pending.len(), 0);
    }
}
