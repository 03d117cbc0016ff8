//! Decides which of a node's transactions go into the next bundle, and when that bundle leaves. This performs no I/O.
//!
//! Near its sequencer, a node has one bundle in flight, so the transactions that arrive meanwhile share the next one. Other
//! clients pass that bundle only if it takes long. On a long link, waiting would cost a round trip, so a bundle leaves
//! every fraction of a round trip. Each bundle in flight has a session of its own.
//!
//! The transactions of one client run in the order of their submission. A client with a bundle in flight either waits, or
//! its next bundle names that one as a predecessor in a [chain](super::chain). The outbox handles the replies of a chain
//! in order:
//!
//! - If a bundle has not run completely, none of its successors can run, and all their transactions are queued again.
//! - If a bundle was repeated, a successor that only reads may have run before the attempt that counts. It is repeated too.
//! - If a bundle has failed but may still run, its clients continue in its session, where their next write stops it.
//!
//! A large transaction shares no bundle with the small ones of other clients. Only the sequencer knows the size of
//! the values and the output, so it withholds a transaction that turns out to be large, which is then sent again.
//!
//! The largest ones are *bulk* transactions, of which one bundle is in flight at a time. The others wait here, where small
//! transactions pass them, and where those that would miss their deadlines can be rejected as not applied.
//!
//! If a round trip takes 5 ms or more, a node sends up to 16 bundles per round trip, while they hold less than 256 KiB
//! and the link is not slow.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_common::knobs::Knob;
use dynamomini_model::types::Namespace;
use dynamomini_wire::atomic::{Bundle, BundleReply, Outcome, Output, Predecessor, Transaction};
use dynamomini_wire::error::ServeError;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::delivery::final_error;
use crate::limits;

/// A bundle takes no further transaction once it has this many, or this many bytes.
pub(super) const BUNDLE_TRANSACTIONS: usize = 1024;
const BUNDLE_BYTES: usize = 1024 * 1024;
/// A transaction or an output up to this size never counts as large.
pub(super) const SMALL_BYTES_MAX: usize = 32 * 1024;
/// The number of slow bundles that other clients may have passed.
const PASSED_BUNDLES_MAX: usize = 4;
/// The number of bundles that leave during one round trip on a long link, and the number that may be in flight there.
const BUNDLES_PER_ROUND_TRIP: u32 = 16;
const PIPELINED_BUNDLES_MAX: usize = 64;
/// The longest time between two searches of a queue whose transactions all have to wait.
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);

/// A transaction that waits for its outcome.
pub(super) struct Queued {
    client: u64,
    transaction: Transaction,
    deadline: Instant,
    /// The further time for a transaction that has started by its deadline.
    overtime: Duration,
    respond: oneshot::Sender<Outcome>,
    /// The size that a sequencer has reported when it withheld the transaction.
    withheld_bytes: usize,
}

impl Queued {
    pub(super) fn new(
        client: u64,
        transaction: Transaction,
        deadline: Instant,
        overtime: Duration,
    ) -> (Self, oneshot::Receiver<Outcome>) {
        let (respond, outcome) = oneshot::channel();
        (Self { client, transaction, deadline, overtime, respond, withheld_bytes: 0 }, outcome)
    }

    fn size(&self) -> usize {
        self.withheld_bytes.max(self.transaction.size())
    }

    fn is_large(&self) -> bool {
        self.size() > SMALL_BYTES_MAX
    }

    fn is_bulk(&self) -> bool {
        self.size() > limits::ATOMIC_BULK_BYTES
    }
}

/// A session with the number of its last bundle.
#[derive(Debug, Clone, Copy)]
pub(super) struct Session {
    id: u64,
    sequence: u64,
}

impl Session {
    pub(super) fn new(id: u64) -> Self {
        Self { id, sequence: 0 }
    }

    pub(super) fn next_bundle(&mut self, namespace: &Namespace, transactions: Vec<(Transaction, u64)>) -> Bundle {
        self.sequence += 1;
        Bundle::new(namespace.clone(), self.id, self.sequence, transactions)
    }
}

/// The next thing that the owner of an outbox must do. A reply ends every wait.
pub(super) enum Action {
    /// Deliver a bundle, and pass the result to [`Outbox::on_reply`].
    Send(Departure),
    /// Wait until this time, even if transactions arrive.
    Sleep(Instant),
    /// Wait for a transaction.
    Listen,
    /// Nothing is queued or in flight.
    Stop,
}

pub(super) struct Departure {
    pub(super) bundle: Bundle,
    pub(super) deadline: Instant,
    /// The expected size of the largest output.
    pub(super) withheld_bytes: usize,
}

/// A bundle whose transactions have no outcome yet.
struct Flight {
    session: Session,
    /// The transactions. There are none if they have been queued again.
    transactions: VecDeque<Queued>,
    /// The predecessors, each with its ending once it has one.
    after: Vec<(Predecessor, Option<Ending>)>,
    departed: Instant,
    deadline: Instant,
    /// The size of all transactions, and of the bulk transactions.
    bytes: usize,
    bulk_bytes: usize,
    /// Whether the bundle can get another successor, and whether it has one.
    is_followable: bool,
    is_followed: bool,
    /// Whether the bundle only reads, and may have run before the attempt of an earlier bundle that counts.
    is_stale: bool,
    /// The result, while it waits for those of the predecessors.
    reply: Option<(Bundle, Result<BundleReply, ServeError>)>,
}

/// The result of a bundle, as far as it concerns the successors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// Every transaction has an outcome.
    Completed,
    /// The bundle has failed, but may have run or may still run.
    Uncertain,
    /// Some transactions have not run, and never will in this bundle.
    Incomplete,
}

impl Flight {
    fn follows(&self, session: u64) -> bool {
        self.after.iter().any(|(earlier, ending)| earlier.session == session && ending.is_none())
    }

    fn can_end(&self) -> bool {
        self.reply.is_some() && (self.transactions.is_empty() || self.after.iter().all(|(_, ending)| ending.is_some()))
    }

    /// Frees the bundle's next attempt from the predecessors that have outcomes. Another sequencer may not know them.
    fn unlink_completed(&mut self, bundle: &mut Bundle) {
        self.after.retain(|(_, ending)| *ending != Some(Ending::Completed));
        bundle.chain.after = self.after.iter().map(|(earlier, _)| *earlier).collect();
    }

    /// Checks whether the bundle has a reply that must not be used.
    fn has_stale_reads(&self) -> bool {
        self.is_stale
            && !self.transactions.is_empty()
            && self.reply.as_ref().is_some_and(|(bundle, result)| !bundle.may_write() && result.is_ok())
    }

    /// Sends the bundle again. If a successor has written since, the sequencer has recorded the outcomes of the reads.
    fn repeat(&mut self) -> Option<Departure> {
        let (mut bundle, _) = self.reply.take()?;
        bundle.is_repeated = true;
        self.unlink_completed(&mut bundle);
        Some(Departure { bundle, deadline: self.deadline, withheld_bytes: 0 })
    }
}

/// The failed writes of a client that may still be applied.
#[derive(Debug, Clone, Copy)]
struct Doubt {
    /// The session and the deadline of the latest such bundle.
    session: u64,
    until: Instant,
    /// The deadline of those in other sessions. One bundle cannot stop them all, so the client waits until then.
    others_until: Option<Instant>,
}

/// The queued transactions of one namespace, and its bundles in flight.
pub(super) struct Outbox {
    namespace: Namespace,
    queue: VecDeque<Queued>,
    /// The bundles in the order of their departure.
    flights: Vec<Flight>,
    /// The session of the latest bundle, and the time at which others may pass it, for as long as it is in flight.
    lead: Option<(u64, Instant)>,
    /// The session of each client's latest bundle in flight.
    latest: BTreeMap<u64, u64>,
    doubts: BTreeMap<u64, Doubt>,
    /// The sessions without a bundle in flight. Each session has a record, so they are reused.
    idle_sessions: Vec<Session>,
    /// The duration of the latest bundle with bulk transactions.
    bulk_time: Duration,
}

impl Outbox {
    pub(super) fn new(namespace: Namespace) -> Self {
        Self {
            namespace,
            queue: VecDeque::new(),
            flights: Vec::new(),
            lead: None,
            latest: BTreeMap::new(),
            doubts: BTreeMap::new(),
            idle_sessions: Vec::new(),
            bulk_time: Duration::ZERO,
        }
    }

    pub(super) fn extend(&mut self, transactions: impl Iterator<Item = Queued>) {
        self.queue.extend(transactions);
    }

    /// Returns the number of transactions that are in no bundle.
    pub(super) fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Returns the next action. `round_trip` is present on a long link.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        round_trip: Option<Duration>,
        new_session: impl FnOnce() -> Session,
    ) -> Action {
        if let Some(departure) =
            self.flights.iter_mut().find(|flight| flight.has_stale_reads()).and_then(Flight::repeat)
        {
            coverage::reached(Branch::AtomicReadsRepeated);
            return Action::Send(departure);
        }
        if let Some(bulk) = self.flights.iter().find(|flight| flight.bulk_bytes > 0) {
            self.reject_late(bulk.bulk_bytes, now - bulk.departed, now);
        }
        if self.queue.is_empty() && self.flights.is_empty() {
            return Action::Stop;
        }

        // Further data would wait in the queue of the link, where nothing can pass it.
        let has_room = self.flights.iter().map(|flight| flight.bytes).sum::<usize>() < limits::ATOMIC_BULK_BYTES;
        let interval = round_trip.filter(|_| has_room).map(|round_trip| round_trip / BUNDLES_PER_ROUND_TRIP);
        let search_again = Action::Sleep(now + interval.unwrap_or(SEARCH_INTERVAL).min(SEARCH_INTERVAL));
        if let Some((_, pass_at)) = self.lead {
            let next_in_pipeline = self.flights.last().zip(interval).map(|(lead, interval)| lead.departed + interval);
            let due = next_in_pipeline.map_or(pass_at, |next| next.min(pass_at));
            if now < due {
                return Action::Sleep(due);
            }
            if self.flights.len() > if interval.is_some() { PIPELINED_BUNDLES_MAX } else { PASSED_BUNDLES_MAX } {
                return search_again;
            }
        }
        match self.depart(now, interval.is_some(), new_session) {
            Some(departure) => Action::Send(departure),
            None if !self.queue.is_empty() => search_again,
            None if self.flights.is_empty() => Action::Stop,
            None => Action::Listen,
        }
    }

    /// Prepares a bundle for its next attempt. It gets no further successors.
    pub(super) fn on_failed_attempt(&mut self, bundle: &mut Bundle) {
        let Some(flight) = self.flight(bundle.session) else { return };
        flight.is_followable = false;
        bundle.chain.is_followable = flight.is_followed;
        flight.unlink_completed(bundle);
    }

    /// Records the result of a delivery, and hands out the outcomes that wait for no predecessor.
    pub(super) fn on_reply(&mut self, bundle: Bundle, result: Result<BundleReply, ServeError>, now: Instant) {
        if let Some(flight) = self.flight(bundle.session) {
            flight.reply = Some((bundle, result));
        }
        while let Some(index) = self.flights.iter().position(|flight| flight.can_end() && !flight.has_stale_reads()) {
            let flight = self.flights.remove(index);
            self.end(flight, now);
        }
    }

    fn flight(&mut self, session: u64) -> Option<&mut Flight> {
        self.flights.iter_mut().find(|flight| flight.session.id == session)
    }

    /// Starts a bundle, unless every queued transaction has to wait.
    fn depart(&mut self, now: Instant, is_pipelined: bool, new_session: impl FnOnce() -> Session) -> Option<Departure> {
        self.doubts.retain(|_, doubt| now < doubt.until);
        let (transactions, required_session) = self.take(now, is_pipelined);
        let deadline = transactions.iter().map(|queued| queued.deadline + queued.overtime).max()?;
        coverage::reached_if(self.lead.is_some(), Branch::AtomicBundlePassed);

        // The next bundle of a session would hide the previous one from a successor that is delayed.
        let is_named = |session: u64| {
            self.flights.iter().flat_map(|flight| &flight.after).any(|(earlier, _)| earlier.session == session)
        };
        let is_usable = |idle: &Session| required_session.map_or_else(|| !is_named(idle.id), |id| id == idle.id);
        let index = self.idle_sessions.iter().rposition(is_usable);
        let mut session = index.map_or_else(new_session, |index| self.idle_sessions.remove(index));

        let mut after = Vec::new();
        for queued in &transactions {
            let previous = self.latest.insert(queued.client, session.id);
            let is_new = |id: &u64| *id != session.id && after.iter().all(|other: &Predecessor| other.session != *id);
            if let Some(earlier) = previous.filter(is_new).and_then(|id| self.flight(id)) {
                coverage::reached(Branch::AtomicBundleChained);
                earlier.is_followed = true;
                let Session { id, sequence } = earlier.session;
                after.push(Predecessor { session: id, sequence, transactions: earlier.transactions.len() });
            }
        }

        let bytes = transactions.iter().map(Queued::size).sum();
        let bulk_bytes = transactions.iter().filter(|queued| queued.is_bulk()).map(Queued::size).sum();
        let withheld_bytes = transactions.iter().map(|queued| queued.withheld_bytes).max().unwrap_or(0);
        let has_large = transactions.iter().any(Queued::is_large);
        let is_shared = transactions.iter().any(|queued| queued.client != transactions[0].client);
        // Only a Redis connection submits more while it waits.
        let is_followable = is_pipelined
            && !has_large
            && transactions.iter().any(|queued| matches!(queued.transaction, Transaction::Commands { .. }));

        let margin = |queued: &Queued| (queued.transaction.clone(), millis(deadline - queued.deadline));
        let mut bundle = session.next_bundle(&self.namespace, transactions.iter().map(margin).collect());
        bundle.output_max = ((is_shared || !self.flights.is_empty()) && !has_large).then_some(limits::FRAME_MAX);
        bundle.chain.after.clone_from(&after);
        bundle.chain.is_followable = is_followable;

        let is_slow = bulk_bytes > 0 || withheld_bytes > SMALL_BYTES_MAX;
        self.lead = Some((session.id, if is_slow { now } else { now + limits::ATOMIC_HOLDUP_MAX }));
        self.flights.push(Flight {
            session,
            transactions,
            after: after.into_iter().map(|earlier| (earlier, None)).collect(),
            departed: now,
            deadline,
            bytes,
            bulk_bytes,
            is_followable,
            is_followed: false,
            is_stale: false,
            reply: None,
        });
        Some(Departure { bundle, deadline, withheld_bytes })
    }

    /// Takes the transactions of one bundle from the queue. Also returns the session that they must use, if any.
    fn take(&mut self, now: Instant, is_pipelined: bool) -> (VecDeque<Queued>, Option<u64>) {
        let has_bulk_in_flight = self.flights.iter().any(|flight| flight.bulk_bytes > 0);
        let mut taken: VecDeque<Queued> = VecDeque::new();
        let mut session = None;
        let mut bytes = 0;
        let mut has_large = false;
        let mut skipped = Vec::new();
        // The clients that must wait for a later bundle.
        let mut postponed = BTreeSet::new();
        while taken.len() < BUNDLE_TRANSACTIONS && bytes < Knob::TransactionSize.size(BUNDLE_BYTES) {
            let Some(queued) = self.queue.pop_front() else { break };
            if queued.deadline <= now {
                continue;
            }
            let client = queued.client;
            let is_large = queued.is_large();
            let conflicts = |other: &Queued| other.client != client && other.is_large() != is_large;
            let must_wait = postponed.contains(&client)
                || !self.may_continue(client, is_pipelined && !is_large, session, now)
                || queued.is_bulk() && has_bulk_in_flight
                || (is_large || has_large) && taken.iter().any(conflicts);
            if must_wait {
                postponed.insert(client);
                skipped.push(queued);
            } else {
                session = session.or(self.doubts.get(&client).map(|doubt| doubt.session));
                bytes += if queued.is_bulk() { queued.size() } else { queued.transaction.size() };
                has_large |= is_large;
                taken.push_back(queued);
            }
        }
        self.put_back(skipped.into_iter());
        (taken, session)
    }

    /// Checks whether a transaction would run after the earlier ones of its client. `session` is the session to which its
    /// bundle is bound so far.
    fn may_continue(&self, client: u64, may_follow: bool, session: Option<u64>, now: Instant) -> bool {
        match (self.latest.get(&client), self.doubts.get(&client)) {
            (None, None) => true,
            (Some(latest), None) => {
                may_follow && self.flights.iter().any(|flight| flight.session.id == *latest && flight.is_followable)
            }
            (None, Some(doubt)) => {
                doubt.others_until.is_none_or(|until| until <= now)
                    && session.is_none_or(|session| session == doubt.session)
                    && self.idle_sessions.iter().any(|idle| idle.id == doubt.session)
            }
            (Some(_), Some(_)) => false,
        }
    }

    /// Handles the reply to a bundle whose predecessors have ended.
    fn end(&mut self, flight: Flight, now: Instant) {
        let Flight { session, mut transactions, reply, departed, deadline, bulk_bytes, .. } = flight;
        let Some((bundle, result)) = reply else { return };
        self.idle_sessions.push(session);
        self.lead.take_if(|(lead, _)| *lead == session.id);
        for queued in &transactions {
            if self.latest.get(&queued.client) == Some(&session.id) {
                self.latest.remove(&queued.client);
            }
        }

        let ending = match result {
            Ok(BundleReply::Done(outcomes)) => {
                hand_out(&mut transactions, outcomes);
                if transactions.is_empty() { Ending::Completed } else { Ending::Incomplete }
            }
            result => {
                let error = result.err().unwrap_or_else(|| ServeError::Internal("a bundle is waiting".to_owned()));
                for Queued { client, transaction, respond, .. } in transactions.drain(..) {
                    let may_be_applied = bundle.is_repeated && transaction.may_write();
                    if may_be_applied && now < deadline {
                        self.add_doubt(client, session.id, deadline);
                    }
                    drop(respond.send(Err(final_error(&error, may_be_applied))));
                }
                if bundle.is_repeated { Ending::Uncertain } else { Ending::Incomplete }
            }
        };
        if bundle.is_repeated {
            self.mark_stale_reads(session.id);
        }
        self.inform_successors(session.id, ending);
        self.put_back(transactions.into_iter());

        if bulk_bytes > 0 {
            self.reject_late(bulk_bytes, now - departed, now);
            self.bulk_time = now - departed;
        }
    }

    fn add_doubt(&mut self, client: u64, session: u64, until: Instant) {
        let doubt = self.doubts.entry(client).or_insert(Doubt { session, until, others_until: None });
        if doubt.session != session {
            doubt.others_until = Some(doubt.until);
        }
        doubt.session = session;
        doubt.until = doubt.until.max(until);
    }

    /// Marks all the reads that follow a repeated bundle, so that they are repeated together. Their chains end, because
    /// each further read would have to be repeated too.
    fn mark_stale_reads(&mut self, session: u64) {
        let mut repeated = vec![session];
        for flight in &mut self.flights {
            let only_reads = || flight.transactions.iter().all(|queued| !queued.transaction.may_write());
            if repeated.iter().any(|earlier| flight.follows(*earlier)) && only_reads() {
                flight.is_stale = true;
                flight.is_followable = false;
                repeated.push(flight.session.id);
            }
        }
    }

    /// Passes the ending of a bundle on to its successors. Those that cannot run give their transactions back to the queue.
    fn inform_successors(&mut self, session: u64, ending: Ending) {
        let mut ended = Vec::new();
        let mut returned = Vec::new();
        for flight in &mut self.flights {
            let is_cut_off = ending == Ending::Incomplete && flight.follows(session)
                || ended.iter().any(|earlier| flight.follows(*earlier));
            for (earlier, known) in flight.after.iter_mut().filter(|(_, known)| known.is_none()) {
                if earlier.session == session {
                    *known = Some(ending);
                } else if ended.contains(&earlier.session) {
                    *known = Some(Ending::Incomplete);
                }
            }
            if is_cut_off {
                ended.push(flight.session.id);
                returned.extend(flight.transactions.drain(..));
            }
        }
        if returned.is_empty() {
            return;
        }

        coverage::reached(Branch::AtomicChainBroken);
        self.put_back(returned.into_iter());
        self.lead.take_if(|(lead, _)| ended.contains(lead));
        // A client of a returned transaction may still have a bundle in flight that is in another chain.
        self.latest.clear();
        for flight in &self.flights {
            self.latest.extend(flight.transactions.iter().map(|queued| (queued.client, flight.session.id)));
        }
    }

    /// Rejects the queued bulk transactions that would miss their deadlines, given that a bundle with `bytes` of bulk
    /// transactions has needed `elapsed` so far.
    fn reject_late(&mut self, bytes: usize, elapsed: Duration, now: Instant) {
        let bundle_bytes = bytes.max(Knob::TransactionSize.size(BUNDLE_BYTES));
        // A transaction needs the time of its own bundle, and as much again as a margin.
        let first_end = now + 2 * elapsed;
        // One slow bundle may be an outlier, so each bundle ahead counts with the shorter of the latest two times.
        let bundle_time = elapsed.min(self.bulk_time);
        let mut bytes_before = 0;
        for _ in 0..self.queue.len() {
            let Some(queued) = self.queue.pop_front() else { break };
            if queued.is_bulk() {
                let bundles_before = u32::try_from(bytes_before / bundle_bytes).unwrap_or(u32::MAX);
                if first_end + bundle_time * bundles_before > queued.deadline {
                    let text = "the atomic namespace has more commands on large values than it can run within their \
                                timeout (timeouts.request_ms), so this one was not applied";
                    drop(queued.respond.send(Err(ServeError::Overloaded(text.into()))));
                    continue;
                }
                bytes_before += queued.size().min(bundle_bytes);
            }
            self.queue.push_back(queued);
        }
    }

    /// Returns transactions to the front of the queue, in their order.
    fn put_back(&mut self, transactions: impl DoubleEndedIterator<Item = Queued>) {
        for queued in transactions.rev() {
            self.queue.push_front(queued);
        }
    }
}

/// Responds to the transactions of a bundle that have run. The others stay in `taken`.
fn hand_out(taken: &mut VecDeque<Queued>, mut outcomes: Vec<Outcome>) {
    while let Some(&Ok(Output::Withheld(bytes))) = outcomes.last() {
        coverage::reached(Branch::AtomicOutputWithheld);
        outcomes.pop();
        if let Some(withheld) = taken.get_mut(outcomes.len()) {
            withheld.withheld_bytes = bytes;
        }
    }
    let done = taken.drain(..outcomes.len().min(taken.len()));
    for (queued, outcome) in done.zip(outcomes) {
        drop(queued.respond.send(outcome));
    }
}

#[cfg(test)]
mod tests;
