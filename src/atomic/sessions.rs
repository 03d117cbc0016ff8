//! The sending side of atomic namespaces.
//!
//! A node keeps one queue of transactions for each namespace, and normally has one bundle from that queue in flight.
//! If a bundle takes long, the clients that have no part in it pass it in another session. The transactions of one client
//! always run in the order of their submission. A blocking command has a session of its own.
//!
//! A large transaction shares no bundle with the small ones of other clients. Only the sequencer knows the size of
//! the values and the output, so it withholds a transaction that turns out to be large, which is then sent again.
//!
//! The largest ones are *bulk* transactions, of which one bundle is in flight at a time. The others wait here, where small
//! transactions pass them, and where those that would miss their deadlines can be rejected as not applied.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_common::hash_map::HashMap;
use dynamomini_common::knobs::Knob;
use dynamomini_coordinator::Coordinator;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Namespace, NodeId};
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_wire::atomic::{Bundle, BundleReply, Outcome, Output, Transaction, Wait};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::election::{OwnerQuery, OwnerReport};
use dynamomini_wire::error::ServeError;
use parking_lot::Mutex;
use rand::Rng;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::delivery::{Delivery, POLL_TIME, final_error};
use crate::limits;
use crate::renewal::Renewer;
use crate::storage::Place;

/// A bundle takes no further transaction once it has this many, or this many bytes.
const BUNDLE_TRANSACTIONS: usize = 1024;
const BUNDLE_BYTES: usize = 1024 * 1024;
/// A transaction or an output up to this size never counts as large.
const SMALL_BYTES_MAX: usize = 32 * 1024;
/// The number of slow bundles of one queue that other clients may have passed.
const PASSED_BUNDLES_MAX: usize = 4;
/// The client of the transactions that the node submits for its own work.
const INTERNAL_CLIENT: u64 = 0;
/// The number of deleted collections whose pages can wait to be freed at once.
const ORPHANS_QUEUED_MAX: usize = 4096;

/// The root keys of collections that may have been deleted.
pub(super) type Orphans = mpsc::Receiver<(Arc<Place>, Bytes)>;

/// A node's handle to the atomic namespaces.
pub struct AtomicNamespaces {
    pub(super) delivery: Arc<Delivery>,
    outboxes: Mutex<HashMap<Keyspace, Outbox>>,
    renewer: Arc<Renewer>,
    /// The namespaces that this node's configuration declares atomic.
    configured: OnceLock<BTreeSet<Namespace>>,
    /// Receives the root keys of the collections whose cleanup is urgent.
    pub(super) backlogs: mpsc::Sender<(Namespace, Bytes)>,
}

/// A session with the number of its last bundle.
#[derive(Debug, Clone, Copy)]
struct BundleSession {
    id: u64,
    sequence: u64,
}

struct Outbox {
    place: Arc<Place>,
    queue: VecDeque<Queued>,
    /// The queue's session, or `None` while a task is sending its bundles.
    session: Option<BundleSession>,
    /// The sessions that blocking commands and evictions have finished with. Each session has a record, so they are reused.
    spare_sessions: Vec<BundleSession>,
    /// The number of slow bundles that have been passed, and their clients, whose further transactions must wait.
    passed_bundles: usize,
    held: BTreeSet<u64>,
    /// The number of bundles in flight that have bulk transactions, and the duration of the latest such bundle.
    bulk_bundles: usize,
    bulk_time: Duration,
}

impl Outbox {
    /// Fills a bundle from the queue. It takes only the clients in `only`, or else those that are not held.
    fn take(&mut self, taken: &mut VecDeque<Queued>, only: Option<&BTreeSet<u64>>, now: Instant) {
        debug_assert!(taken.is_empty(), "the rest of the previous bundle is back in the queue");
        let mut bytes = 0;
        let mut has_large = false;
        let mut skipped = Vec::new();
        // The clients that must wait for a later bundle because of the size of a transaction.
        let mut postponed = BTreeSet::new();
        while taken.len() < BUNDLE_TRANSACTIONS && bytes < Knob::TransactionSize.size(BUNDLE_BYTES) {
            let Some(queued) = self.queue.pop_front() else { break };
            if queued.deadline <= now {
                continue;
            }
            let client = queued.client;
            let is_large = queued.is_large();
            let is_free = only.map_or_else(|| !self.held.contains(&client), |only| only.contains(&client));
            // The held clients never wait for other bulk transactions, because they must continue in their own session.
            let must_wait = queued.is_bulk() && self.bulk_bundles > 0 && only.is_none();
            let conflicts = |other: &Queued| other.client != client && other.is_large() != is_large;
            if !is_free || postponed.contains(&client) {
                skipped.push(queued);
            } else if must_wait || (is_large || has_large) && taken.iter().any(conflicts) {
                postponed.insert(client);
                skipped.push(queued);
            } else {
                bytes += if queued.is_bulk() { queued.size() } else { queued.transaction.size() };
                has_large |= is_large;
                taken.push_back(queued);
            }
        }
        self.put_back(skipped.into_iter());
    }

    /// Rejects the queued bulk transactions that would miss their deadlines, given that a bundle with `bytes` of bulk
    /// transactions has needed `elapsed` so far.
    fn reject_late(&mut self, bytes: usize, elapsed: Duration) {
        let bundle_bytes = bytes.max(Knob::TransactionSize.size(BUNDLE_BYTES));
        // A transaction needs the time of its own bundle, and as much again as a margin.
        let first_end = Instant::now() + 2 * elapsed;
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

struct Queued {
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

impl AtomicNamespaces {
    pub(super) fn new(
        coordinator: Arc<Coordinator>,
        backlogs: mpsc::Sender<(Namespace, Bytes)>,
    ) -> (Arc<Self>, Orphans) {
        let (sender, orphans) = mpsc::channel(ORPHANS_QUEUED_MAX);
        let delivery = Arc::new(Delivery::new(coordinator, sender));
        let renewer = Renewer::new(delivery.clone());
        let outboxes = Mutex::new(delivery.coordinator.env.hash_map());
        let atomic = Self { delivery, outboxes, renewer, configured: OnceLock::new(), backlogs };
        (Arc::new(atomic), orphans)
    }

    pub fn coordinator(&self) -> &Arc<Coordinator> {
        &self.delivery.coordinator
    }

    /// Makes the requests to these namespaces wait until they are atomic. Only the first call has an effect.
    pub fn set_configured(&self, namespaces: BTreeSet<Namespace>) {
        self.configured.get_or_init(|| namespaces);
    }

    /// Iterates over the namespaces that the configuration declares atomic, but that are not atomic yet.
    pub fn unconverted<'a>(&'a self, view: &'a ClusterView) -> impl Iterator<Item = &'a Namespace> {
        let configured = self.configured.get().into_iter().flatten();
        configured.filter(|namespace| !view.is_atomic(namespace) && !view.catalog().overrides(namespace))
    }

    /// Checks whether the requests to a namespace must be submitted here. They wait if it is not atomic yet.
    pub fn serves(&self, view: &ClusterView, namespace: &Namespace) -> bool {
        view.atomicity(namespace) != Atomicity::Ordinary || self.unconverted(view).any(|other| other == namespace)
    }

    /// Serves a bundle from another node.
    pub async fn serve(
        &self,
        mut bundle: Bundle,
        sender: NodeId,
        deadline: Instant,
    ) -> Result<BundleReply, ServeError> {
        let place = self.with_outbox(&bundle.namespace, |outbox| outbox.place.clone())?;
        // An output that the path carries at once delays no other client.
        if let Some(output_max) = &mut bundle.output_max
            && let Some(window) = self.coordinator().peer(sender).window()
        {
            *output_max = window.max(SMALL_BYTES_MAX).min(*output_max);
        }
        self.delivery.serve(&place, bundle, deadline).await
    }

    /// Serves another node's query about the sequencer.
    pub async fn serve_query(&self, query: OwnerQuery) -> Result<OwnerReport, ServeError> {
        let place = self.with_outbox(&query.namespace, |outbox| outbox.place.clone())?;
        Ok(self.delivery.elector(&place).serve(query).await)
    }

    fn with_outbox<T>(&self, namespace: &Namespace, f: impl FnOnce(&mut Outbox) -> T) -> Result<T, ServeError> {
        let coordinator = self.coordinator();
        let view = self.coordinator().view();
        let mut outboxes = self.outboxes.lock();
        if let Some(outbox) = view.keyspace(namespace).and_then(|keyspace| outboxes.get_mut(keyspace)) {
            return Ok(f(outbox));
        }
        let place = Arc::new(Place::new(coordinator, &view, namespace)?);
        outboxes.retain(|_, outbox| outbox.session.is_none() || outbox.place.check(&view).is_ok());
        let outbox = Outbox {
            place,
            queue: VecDeque::new(),
            session: Some(self.new_session()),
            spare_sessions: Vec::new(),
            passed_bundles: 0,
            held: BTreeSet::new(),
            bulk_bundles: 0,
            bulk_time: Duration::ZERO,
        };
        Ok(f(outboxes.entry(outbox.place.keyspace.clone()).or_insert(outbox)))
    }

    fn new_session(&self) -> BundleSession {
        BundleSession { id: self.coordinator().env.rng("session").next_u64(), sequence: 0 }
    }

    /// Like [`Self::submit_for`], for the node's own work.
    pub fn submit(
        self: &Arc<Self>,
        namespace: &Namespace,
        transaction: Transaction,
        deadline: Instant,
    ) -> impl Future<Output = Outcome> + Send + use<> {
        self.submit_for(INTERNAL_CLIENT, namespace, transaction, deadline, Duration::ZERO)
    }

    /// Queues a transaction at once, and returns a future for its outcome. Transactions with the same `client` run in order.
    /// A transaction that has started by `deadline` may take `overtime` longer, which is meant for scripts.
    pub fn submit_for(
        self: &Arc<Self>,
        client: u64,
        namespace: &Namespace,
        transaction: Transaction,
        deadline: Instant,
        overtime: Duration,
    ) -> impl Future<Output = Outcome> + Send + use<> {
        let may_write = transaction.may_write();
        let (respond, outcome) = oneshot::channel();
        let queued = self.with_outbox(namespace, |outbox| {
            if outbox.queue.len() >= limits::ATOMIC_QUEUED_MAX {
                let text = format!("{} transactions are waiting for namespace {namespace}", limits::ATOMIC_QUEUED_MAX);
                return Err(ServeError::Overloaded(text.into()));
            }
            outbox.queue.push_back(Queued { client, transaction, deadline, overtime, respond, withheld_bytes: 0 });
            self.start_sending(outbox);
            Ok(())
        });
        async move {
            queued??;
            let Ok(Ok(outcome)) = timeout_at(deadline + overtime, outcome).await else {
                let text = "timed out waiting for the sequencer of the atomic namespace".to_owned();
                return Err(if may_write {
                    ServeError::Uncertain(text.into())
                } else {
                    ServeError::Unavailable(text.into())
                });
            };
            outcome
        }
    }

    /// Runs transactions in a session of their own, so that they do not queue behind those of this node's clients.
    /// Returns one outcome for each transaction.
    pub(super) async fn submit_apart(
        &self,
        namespace: &Namespace,
        transactions: &[Transaction],
        deadline: Instant,
    ) -> Vec<Outcome> {
        let (place, spare) =
            match self.with_outbox(namespace, |outbox| (outbox.place.clone(), outbox.spare_sessions.pop())) {
                Ok(found) => found,
                Err(error) => return vec![Err(error); transactions.len()],
            };
        let mut session = spare.unwrap_or_else(|| self.new_session());
        let mut outcomes = Vec::with_capacity(transactions.len());
        while outcomes.len() < transactions.len() {
            let remaining = transactions[outcomes.len()..].iter().take(BUNDLE_TRANSACTIONS);
            let mut bundle = next_bundle(&place, &mut session, remaining.map(|next| (next.clone(), 0)).collect());
            match self.delivery.deliver(&place, &mut bundle, deadline).await {
                Ok(BundleReply::Done(done)) => outcomes.extend(done),
                result => {
                    let error = result.err().unwrap_or_else(|| ServeError::Internal("a bundle is waiting".to_owned()));
                    outcomes.resize(transactions.len(), Err(final_error(&error, bundle.is_repeated)));
                }
            }
        }
        if let Some(outbox) = self.outboxes.lock().get_mut(&place.keyspace) {
            outbox.spare_sessions.push(session);
        }
        outcomes
    }

    /// Starts the task that sends the bundles of a queue, unless it is running.
    fn start_sending(self: &Arc<Self>, outbox: &mut Outbox) {
        if let Some(session) = outbox.session.take() {
            self.coordinator().env.spawn("atomic-send", self.clone().send_bundles(outbox.place.clone(), session));
        }
    }

    /// Hands the queue over to another session, if a client is waiting that has no part in a slow bundle. Returns the
    /// clients of that bundle, which are held from now on.
    fn let_others_pass(self: &Arc<Self>, place: &Place, slow: &VecDeque<Queued>) -> Option<BTreeSet<u64>> {
        let clients: BTreeSet<u64> = slow.iter().map(|queued| queued.client).collect();
        let mut outboxes = self.outboxes.lock();
        let outbox = outboxes.get_mut(&place.keyspace).filter(|outbox| outbox.passed_bundles < PASSED_BUNDLES_MAX)?;
        if outbox.queue.iter().all(|queued| clients.contains(&queued.client) || outbox.held.contains(&queued.client)) {
            return None;
        }
        coverage::reached(Branch::AtomicBundlePassed);
        outbox.passed_bundles += 1;
        outbox.held.extend(&clients);
        outbox.session = Some(outbox.spare_sessions.pop().unwrap_or_else(|| self.new_session()));
        self.start_sending(outbox);
        Some(clients)
    }

    /// Sends the queued transactions of a namespace, one bundle at a time, until the queue is empty.
    async fn send_bundles(self: Arc<Self>, place: Arc<Place>, mut session: BundleSession) {
        // The transactions that were taken from the queue and have not run yet.
        let mut taken: VecDeque<Queued> = VecDeque::new();
        // The clients that this task holds, once the others have passed its bundle.
        let mut held: Option<BTreeSet<u64>> = None;
        let mut has_failed = false;
        // The size of the bulk transactions in the latest bundle, and the time at which it was taken.
        let mut bulk_bytes = 0;
        let mut started = Instant::now();
        loop {
            // The replies that have just been sent often lead to more transactions, which can share this bundle.
            tokio::task::yield_now().await;
            let now = Instant::now();
            let is_behind_bulk = {
                let mut outboxes = self.outboxes.lock();
                let Some(outbox) = outboxes.get_mut(&place.keyspace) else { return };
                debug_assert!(held.is_some() || outbox.session.is_none(), "one task at a time takes any client");
                outbox.put_back(taken.drain(..));
                if bulk_bytes > 0 {
                    outbox.reject_late(bulk_bytes, now - started);
                    outbox.bulk_time = now - started;
                    outbox.bulk_bundles = outbox.bulk_bundles.saturating_sub(1);
                }
                // Only a later bundle of the same session stops a failed one that is still in flight.
                if held.is_none() || has_failed {
                    outbox.take(&mut taken, held.as_ref(), now);
                }
                if let Some(held) = held.as_ref().filter(|_| taken.is_empty()) {
                    outbox.held.retain(|client| !held.contains(client));
                    outbox.passed_bundles = outbox.passed_bundles.saturating_sub(1);
                    outbox.spare_sessions.push(session);
                    self.start_sending(outbox);
                    return;
                }
                if taken.is_empty() {
                    outbox.session = Some(session);
                    return;
                }
                bulk_bytes = taken.iter().filter(|queued| queued.is_bulk()).map(Queued::size).sum();
                started = now;
                outbox.bulk_bundles += usize::from(bulk_bytes > 0);
                outbox.bulk_bundles > 0
            };
            let Some(deadline) = taken.iter().map(|queued| queued.deadline + queued.overtime).max() else { continue };

            let transactions =
                taken.iter().map(|queued| (queued.transaction.clone(), millis(deadline - queued.deadline)));
            let mut bundle = next_bundle(&place, &mut session, transactions.collect());
            let is_shared = taken.iter().any(|queued| queued.client != taken[0].client);
            let may_withhold = (is_shared || is_behind_bulk) && !taken.iter().any(Queued::is_large);
            bundle.output_max = may_withhold.then_some(limits::FRAME_MAX);
            let withheld_bytes = taken.iter().map(|queued| queued.withheld_bytes).max().unwrap_or(0);
            let result = {
                let mut delivery = std::pin::pin!(async {
                    // The reply is charged when it arrives. A sequencer on this node may need the permit meanwhile.
                    if withheld_bytes > limits::LANE_FRAME_MAX {
                        drop(Box::pin(self.coordinator().reply_memory.reserve(withheld_bytes, deadline)).await?);
                    }
                    self.delivery.deliver(&place, &mut bundle, deadline).await
                });
                let is_slow = bulk_bytes > 0 || withheld_bytes > SMALL_BYTES_MAX;
                let mut interval = if is_slow { Duration::ZERO } else { limits::ATOMIC_HOLDUP_MAX };
                loop {
                    if let Ok(result) = timeout(interval, &mut delivery).await {
                        break result;
                    }
                    if bulk_bytes > 0
                        && let Some(outbox) = self.outboxes.lock().get_mut(&place.keyspace)
                    {
                        outbox.reject_late(bulk_bytes, started.elapsed());
                    }
                    held = held.or_else(|| self.let_others_pass(&place, &taken));
                    interval = limits::ATOMIC_HOLDUP_MAX / 4;
                }
            };
            has_failed = result.is_err();
            match result {
                Ok(BundleReply::Done(outcomes)) => hand_out(&mut taken, outcomes),
                result => {
                    let error = result.err().unwrap_or_else(|| ServeError::Internal("a bundle is waiting".to_owned()));
                    for Queued { transaction, respond, .. } in taken.drain(..) {
                        drop(respond.send(Err(final_error(&error, bundle.is_repeated && transaction.may_write()))));
                    }
                }
            }
        }
    }

    /// Runs a blocking command, which waits for changes of `keys`. `on_blocked` is called when it starts to wait.
    /// Returns `None` if `until` has completed first, in which case the command has had no effect.
    pub async fn block(
        &self,
        namespace: &Namespace,
        (encoded, keys): (Blob, Vec<Blob>),
        timeout: Duration,
        on_blocked: impl FnOnce(),
        until: impl Future<Output = ()>,
    ) -> Option<Outcome> {
        let (place, spare) =
            match self.with_outbox(namespace, |outbox| (outbox.place.clone(), outbox.spare_sessions.pop())) {
                Ok(found) => found,
                Err(error) => return Some(Err(error)),
            };
        let mut session = spare.unwrap_or_else(|| self.new_session());
        let arrived = Instant::now();
        let mut bundle =
            next_bundle(&place, &mut session, vec![(Transaction::Commands { encoded, may_write: true }, 0)]);
        bundle.wait = Some(Wait { node: self.coordinator().id, keys, age_ms: 0, has_blocked: false });

        let mut command = self.renewer.command(&place, &bundle, timeout);
        let mut response = self.delivery.deliver(&place, &mut bundle, arrived + timeout).await;
        if response == Ok(BundleReply::Waiting) {
            on_blocked();
            // Whether the sequencer that has responded is the only one that can ever have the command.
            let mut is_sent_once = !bundle.is_repeated;
            let wait = async {
                loop {
                    if let Some(outcome) = command.park().await {
                        return Ok(BundleReply::Done(vec![outcome]));
                    }
                    if let Some(wait) = &mut bundle.wait {
                        wait.age_ms = millis(arrived.elapsed());
                        wait.has_blocked = true;
                    }
                    bundle.is_repeated = false;
                    is_sent_once = false;
                    let deadline = Instant::now() + timeout + POLL_TIME;
                    let polled = self.delivery.deliver(&place, &mut bundle, deadline).await;
                    if polled != Ok(BundleReply::Waiting) {
                        return polled;
                    }
                }
            };
            tokio::select! {
                biased;
                () = until => {}
                ended = wait => response = ended,
            }
            // An idle worker's command usually ends here, without a write.
            if response == Ok(BundleReply::Waiting) && is_sent_once && command.withdraw().await {
                response = Ok(BundleReply::Done(Vec::new()));
            }
            bundle.is_repeated = true;
        }

        // The command may still be waiting at some sequencer. Recording an empty bundle stops it, unless it has been
        // served in the meantime, in which case the response has its outcome.
        let mut failure = None;
        if bundle.is_repeated && !matches!(response, Ok(BundleReply::Done(_))) {
            failure = response.err();
            bundle.wait = None;
            bundle.transactions = Vec::new();
            response = self.delivery.deliver(&place, &mut bundle, Instant::now() + timeout).await;
        }
        match response {
            Ok(reply) => {
                command.finish();
                if let Some(outbox) = self.outboxes.lock().get_mut(&place.keyspace) {
                    outbox.spare_sessions.push(session);
                }
                let outcome = if let BundleReply::Done(mut outcomes) = reply { outcomes.pop() } else { None };
                outcome.or_else(|| failure.map(|error| Err(final_error(&error, false))))
            }
            // If the namespace was dropped, no effect of the command can remain.
            Err(error) => {
                Some(Err(final_error(&error, bundle.is_repeated && place.check(&self.coordinator().view()).is_ok())))
            }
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

fn next_bundle(place: &Place, session: &mut BundleSession, transactions: Vec<(Transaction, u64)>) -> Bundle {
    session.sequence += 1;
    Bundle {
        namespace: place.namespace.clone(),
        session: session.id,
        sequence: session.sequence,
        is_repeated: false,
        unused: 0,
        wait: None,
        transactions,
        output_max: None,
        term: None,
    }
}
