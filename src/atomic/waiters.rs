//! The blocking commands that wait at a sequencer.
//!
//! Waiters exist only in memory. Each lasts until the deadline of its request, or for as long as the lease under which
//! it is [parked](super::parking). Its sender repeats it to carry it to a new sequencer. A waiter is tried right after
//! each transaction that writes one of its keys, in order of arrival, and when one of its keys expires.
//!
//! A waiter is served only after a probe has shown that its node still responds. Repeated bundles carry their age, so a
//! new sequencer restores the order. A wait that times out writes nothing, unless its bundle was repeated: the node
//! then records an empty bundle, whose response says whether the pop has already happened.

use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_set};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::millis;
use dynamomini_model::hash::ClusterHash;
use dynamomini_wire::atomic::{Bundle, BundleReply, Transaction};
use dynamomini_wire::command::Interpreter;
use dynamomini_wire::error::ServeError;
use tokio::time::Instant;

use crate::draft::DraftState;
use crate::limits;
use crate::parking::Parking;
use crate::request::Request;

/// The position of a waiter in the order of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket {
    /// The fingerprint of the command's [condition](Interpreter::wait_condition). Commands with different conditions do
    /// not compete, so their order does not matter.
    condition: Option<u64>,
    arrived: Instant,
    pub(super) session: u64,
}

/// The waiters of one key.
#[derive(Default)]
struct KeyWaiters {
    all: BTreeSet<Ticket>,
    /// The waiters that have blocked although the key existed. Its deletion may end their wait, as it does for `XREADGROUP`.
    on_existing: BTreeSet<Ticket>,
    /// The expiry time that the key had when one of its waiters last blocked.
    expires_at: Option<u64>,
}

#[derive(Default)]
pub(super) struct Waiters {
    interpreter: Option<Arc<dyn Interpreter>>,
    /// The secret from which the fingerprints of conditions are derived.
    salt: u64,
    waiters: BTreeMap<u64, (Ticket, Request)>,
    by_key: BTreeMap<Bytes, KeyWaiters>,
    /// A lower bound on the expiry times in `by_key`.
    next_expiry_ms: Option<u64>,
    /// The written keys whose waiters have yet to be tried, each with the last waiter that has been tried.
    ready: VecDeque<(Bytes, Option<Ticket>)>,
    /// The waiters whose senders have just sent or repeated them.
    due: BTreeSet<Ticket>,
    pub(super) parking: Parking,
}

impl Waiters {
    pub(super) fn new(interpreter: Option<Arc<dyn Interpreter>>, salt: u64) -> Self {
        Self { interpreter, salt, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Checks whether some waiter has yet to be tried.
    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty() || !self.due.is_empty()
    }

    /// Adds a waiter, or renews one that keeps its place.
    pub(super) fn insert(&mut self, mut request: Request, now: Instant) {
        debug_assert!(request.bundle.wait.is_some() && request.bundle.transactions.len() == 1);
        let session = request.bundle.session;
        let sequence = request.bundle.sequence;
        if self.get(session).is_some_and(|known| known.bundle.sequence > sequence) {
            return request.respond(Ok(BundleReply::Done(Vec::new())));
        }
        let renewed = self.waiters.get(&session).filter(|(_, known)| known.bundle.sequence == sequence);
        let Some(wait) = &request.bundle.wait else { return };
        let arrived = now.checked_sub(Duration::from_millis(wait.age_ms)).unwrap_or(now);
        let ticket = match renewed {
            Some((ticket, _)) => *ticket,
            None => Ticket { condition: self.condition_of(&request.bundle), arrived, session },
        };

        self.remove(session);
        if self.waiters.len() >= limits::ATOMIC_WAITERS_MAX {
            let text = format!("the namespace is at its limit of {} blocked clients", limits::ATOMIC_WAITERS_MAX);
            return request.respond(Err(ServeError::Limit(text.into())));
        }
        for key in &wait.keys {
            self.by_key.entry(key.0.clone()).or_default().all.insert(ticket);
        }
        self.due.insert(ticket);
        self.waiters.insert(session, (ticket, request));
    }

    fn condition_of(&self, bundle: &Bundle) -> Option<u64> {
        let (Transaction::Commands { encoded, .. }, _) = bundle.transactions.first()? else { return None };
        let condition = self.interpreter.as_ref()?.wait_condition(&encoded.0)?;
        Some(ClusterHash::key_fingerprint(self.salt, &condition)[0])
    }

    /// Serves a request to park a waiter under a lease.
    pub(super) fn park(&mut self, lease: u64, mut request: Request) {
        let waiter = self.waiters.get_mut(&request.bundle.session).map(|(_, waiter)| waiter);
        let waiter =
            waiter.filter(|waiter| waiter.bundle.sequence == request.bundle.sequence && waiter.bundle.is_poll());
        let is_parked = waiter.is_some_and(|waiter| self.parking.park(lease, waiter));
        request.respond(Ok(if is_parked { BundleReply::Accepted } else { BundleReply::Unknown }));
    }

    /// Serves a request to remove a waiter that this sequencer has certainly not served.
    pub(super) fn withdraw(&mut self, mut request: Request) {
        let session = request.bundle.session;
        // The session record of a waiter that is due has not been checked since the last conflict.
        let is_unserved = self.waiters.get(&session).is_some_and(|(ticket, waiter)| {
            waiter.bundle.sequence == request.bundle.sequence && !self.due.contains(ticket)
        });
        if is_unserved {
            self.parking.forget(session);
            self.remove(session);
        }
        request.respond(Ok(if is_unserved { BundleReply::Accepted } else { BundleReply::Unknown }));
    }

    /// Checks whether the sender of a waiter has failed to keep it alive.
    pub(super) fn is_expired(&self, waiter: &Request, now: Instant) -> bool {
        waiter.deadline <= now && !self.parking.holds(waiter.bundle.session, now)
    }

    pub(super) fn get(&self, session: u64) -> Option<&Request> {
        self.waiters.get(&session).map(|(_, request)| request)
    }

    /// Iterates over the waiters that have yet to be tried after their arrival or repetition.
    pub(super) fn due(&self) -> impl Iterator<Item = &Request> {
        self.due.iter().filter_map(|ticket| self.get(ticket.session))
    }

    /// Iterates over the waiters of the next written key that have yet to be tried.
    pub(super) fn woken(&self) -> impl Iterator<Item = &Request> {
        let tickets = self.ready.front().and_then(|(key, tried)| self.untried(key, *tried));
        tickets.into_iter().flatten().filter_map(|ticket| self.get(ticket.session))
    }

    fn untried(&self, key: &[u8], tried: Option<Ticket>) -> Option<btree_set::Range<'_, Ticket>> {
        Some(self.by_key.get(key)?.all.range((tried.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)))
    }

    pub(super) fn get_mut(&mut self, session: u64) -> Option<&mut Request> {
        self.waiters.get_mut(&session).map(|(_, request)| request)
    }

    pub(super) fn remove(&mut self, session: u64) -> Option<Request> {
        let (ticket, mut request) = self.waiters.remove(&session)?;
        // The age keeps the command's position if it returns after a conflict, or moves to another sequencer.
        if let Some(wait) = &mut request.bundle.wait {
            wait.age_ms = millis(ticket.arrived.elapsed());
        }
        self.due.remove(&ticket);
        self.parking.on_removed(session);
        for key in request.bundle.wait.iter().flat_map(|wait| &wait.keys) {
            let Some(waiters) = self.by_key.get_mut(&key.0) else { continue };
            waiters.all.remove(&ticket);
            waiters.on_existing.remove(&ticket);
            if waiters.all.is_empty() {
                self.by_key.remove(&key.0);
            }
        }
        debug_assert!(
            !self.is_empty() || self.by_key.is_empty() && self.due.is_empty(),
            "no ticket outlives its waiter"
        );
        Some(request)
    }

    /// Removes the waiters that their senders have not renewed in time.
    pub(super) fn remove_expired(&mut self, now: Instant) {
        let expired = self.waiters.iter().filter(|(_, (_, request))| self.is_expired(request, now));
        for session in expired.map(|(session, _)| *session).collect::<Vec<_>>() {
            self.remove(session);
        }
        self.parking.remove_expired(now);
    }

    /// Removes all waiters. Their senders receive the error.
    pub(super) fn fail_all(&mut self, error: &ServeError) {
        let empty = Self::new(self.interpreter.take(), self.salt);
        let failed = std::mem::replace(self, empty);
        self.parking = failed.parking;
        for (session, (_, mut request)) in failed.waiters {
            self.parking.on_removed(session);
            request.respond(Err(error.clone()));
        }
    }

    /// Notes that a key was written.
    pub(super) fn wake(&mut self, key: &Bytes) {
        if self.by_key.contains_key(key) && self.ready.back().is_none_or(|last| *last != (key.clone(), None)) {
            self.ready.push_back((key.clone(), None));
        }
    }

    /// Treats the keys that have expired as written. Returns the time until this must be called again.
    pub(super) fn wake_expired_keys(&mut self, now_ms: u64) -> Option<Duration> {
        if self.next_expiry_ms.take_if(|at| *at <= now_ms).is_some() {
            for (key, waiters) in &mut self.by_key {
                if waiters.expires_at.take_if(|at| *at <= now_ms).is_some() {
                    self.ready.push_back((key.clone(), None));
                }
            }
            self.next_expiry_ms = self.by_key.values().filter_map(|waiters| waiters.expires_at).min();
        }
        self.next_expiry_ms.map(|at| Duration::from_millis(at.saturating_sub(now_ms)))
    }

    /// Makes all waiters due, for example because another sequencer may have written any key.
    pub(super) fn wake_all(&mut self) {
        self.ready.clear();
        self.due = self.waiters.values().map(|(ticket, _)| *ticket).collect();
    }

    /// Returns the waiter to try next. It stays the next one until [`Self::mark_tried`] is called. The waiters of a key
    /// are skipped once `may_exist` is false for that key, except for those that have blocked while it existed.
    pub(super) fn next(&mut self, mut may_exist: impl FnMut(&[u8]) -> bool) -> Option<Ticket> {
        while let Some((key, tried)) = self.ready.front() {
            match self.untried(key, *tried).and_then(|mut tickets| tickets.next().copied()) {
                Some(ticket) if may_exist(key) => return Some(ticket),
                Some(_) => {
                    if let Some(waiters) = self.by_key.get_mut(key) {
                        self.due.extend(std::mem::take(&mut waiters.on_existing));
                        waiters.expires_at = None;
                    }
                    self.ready.pop_front();
                }
                None => drop(self.ready.pop_front()),
            }
        }
        self.due.first().copied()
    }

    /// Records that a waiter has been tried, and must keep waiting.
    pub(super) fn mark_tried(&mut self, ticket: Ticket, draft: &mut DraftState, now: Instant) {
        let now_ms = draft.batch.now_ms;
        let wait = self.waiters.get(&ticket.session).and_then(|(_, request)| request.bundle.wait.as_ref());
        for key in wait.iter().flat_map(|wait| &wait.keys) {
            let Some(entry) = draft.peek(&key.0).filter(|entry| entry.value.is_some()) else { continue };
            let Some(waiters) = self.by_key.get_mut(&key.0) else { continue };
            waiters.on_existing.insert(ticket);
            waiters.expires_at = entry.expires_at.filter(|at| now_ms < *at);
            self.next_expiry_ms = self.next_expiry_ms.into_iter().chain(waiters.expires_at).min();
        }
        self.due.remove(&ticket);
        if let Some((_, tried)) = self.ready.front_mut() {
            debug_assert!(*tried < Some(ticket), "the waiters of a key are tried in order");
            debug_assert!(ticket.arrived <= now);
            // The key has nothing for the later waiters with the same condition either.
            let last_alike = Ticket { arrived: now, session: u64::MAX, ..ticket };
            *tried = Some(if ticket.condition.is_some() { last_alike } else { ticket });
        }
    }
}
