//! The leases under which a sequencer keeps the waiters of a node. [`renewal`](super::renewal) is the node's side.
//!
//! A parked waiter lives as long as its lease, and its response travels in the reply to the lease's next renewal. As in
//! Kafka's fetch sessions, both sides count those replies. If one is lost, the node abandons the lease and repeats its
//! waiters, which then get their recorded outcomes.
//!
//! A lease ends three seconds after its last renewal.

use std::collections::{BTreeMap, VecDeque};

use dynamomini_wire::atomic::{BundleReply, EndedWait};
use dynamomini_wire::error::ServeError;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

use crate::limits;
use crate::request::{Request, Response};

/// The reply to a renewal takes no further waiter once it has this size.
const REPLY_BYTES: usize = 1024 * 1024;

#[derive(Default)]
pub(super) struct Parking {
    leases: BTreeMap<u64, NodeLease>,
    /// The parked waiters by session.
    parked: BTreeMap<u64, Parked>,
    /// The sessions of the parked waiters that may have ended.
    removed: Vec<u64>,
    /// Whether a lease has been renewed since the sequencer last reset this flag.
    pub(super) is_renewed: bool,
}

struct NodeLease {
    expires: Instant,
    /// The number of [`BundleReply::Ended`] replies that have been sent.
    replies: u64,
    /// The renewal that is waiting for a waiter to end.
    renewal: Option<Request>,
    ended: VecDeque<EndedWait>,
}

struct Parked {
    lease: u64,
    sequence: u64,
    response: oneshot::Receiver<Response>,
}

impl Parking {
    /// Creates a lease that lasts until the deadline of the request.
    pub(super) fn acquire(&mut self, id: u64, mut request: Request) {
        if self.leases.len() >= limits::ATOMIC_WAITERS_MAX {
            let text = format!("the namespace is at its limit of {} leases of nodes", limits::ATOMIC_WAITERS_MAX);
            return request.respond(Err(ServeError::Limit(text.into())));
        }
        let lease = NodeLease { expires: request.deadline, replies: 0, renewal: None, ended: VecDeque::new() };
        self.leases.insert(id, lease);
        request.respond(Ok(BundleReply::Leased(id)));
    }

    /// Extends a lease until the deadline of the request, and keeps the request until a waiter ends.
    pub(super) fn renew(&mut self, id: u64, received: u64, mut request: Request) {
        let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.replies == received) else {
            return request.respond(Ok(BundleReply::Unknown));
        };
        lease.expires = lease.expires.max(request.deadline);
        if let Some(mut earlier) = lease.renewal.replace(request) {
            earlier.respond(Ok(BundleReply::Waiting));
        }
        self.is_renewed = true;
    }

    /// Puts a waiter under a lease. Returns false if the lease is unknown.
    pub(super) fn park(&mut self, lease: u64, waiter: &mut Request) -> bool {
        if !self.leases.contains_key(&lease) {
            return false;
        }
        let session = waiter.bundle.session;
        self.collect(session);
        if self.parked.get(&session).is_some_and(|parked| parked.lease == lease) {
            return true;
        }
        // This request may be delayed, so the caller that awaits the waiter's response must learn that none will come.
        waiter.respond(Ok(BundleReply::Waiting));
        self.collect(session);

        let (sender, response) = oneshot::channel();
        waiter.respond = Some(sender);
        self.parked.insert(session, Parked { lease, sequence: waiter.bundle.sequence, response });
        true
    }

    /// Forgets a waiter without reporting its end.
    pub(super) fn forget(&mut self, session: u64) {
        self.parked.remove(&session);
    }

    /// Checks whether a waiter is parked under a lease that has not expired.
    pub(super) fn holds(&self, session: u64, now: Instant) -> bool {
        let lease = self.parked.get(&session).and_then(|parked| self.leases.get(&parked.lease));
        lease.is_some_and(|lease| now < lease.expires)
    }

    pub(super) fn remove_expired(&mut self, now: Instant) {
        self.leases.retain(|_, lease| now < lease.expires);
    }

    /// Notes that a waiter has left the waiters. It returns to them if its batch runs again.
    pub(super) fn on_removed(&mut self, session: u64) {
        if self.parked.contains_key(&session) {
            self.removed.push(session);
        }
    }

    /// Moves a waiter to the ended ones of its lease, if its request has been answered or dropped.
    fn collect(&mut self, session: u64) {
        let Some(parked) = self.parked.get_mut(&session) else { return };
        let outcome = match parked.response.try_recv() {
            Err(TryRecvError::Empty) => return,
            Ok(Response::Reply(Ok(BundleReply::Done(mut outcomes)))) => outcomes.pop(),
            Ok(_) | Err(TryRecvError::Closed) => None,
        };
        if let Some(lease) = self.leases.get_mut(&parked.lease) {
            lease.ended.push_back(EndedWait { session, sequence: parked.sequence, outcome });
        }
        self.parked.remove(&session);
    }

    /// Reports the waiters that have ended to the nodes whose renewals are waiting. Call this between batches.
    pub(super) fn report_ended(&mut self) {
        for session in std::mem::take(&mut self.removed) {
            self.collect(session);
        }
        for lease in self.leases.values_mut().filter(|lease| !lease.ended.is_empty()) {
            let is_awaited = |renewal: &Request| renewal.respond.as_ref().is_some_and(|sender| !sender.is_closed());
            let Some(mut renewal) = lease.renewal.take().filter(is_awaited) else { continue };
            let mut ended = Vec::new();
            let mut bytes = 0;
            while bytes < REPLY_BYTES
                && let Some(wait) = lease.ended.pop_front()
            {
                bytes += wait.size();
                ended.push(wait);
            }
            lease.replies += 1;
            renewal.respond(Ok(BundleReply::Ended(ended)));
        }
    }
}
