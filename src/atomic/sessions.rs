//! The sending side of atomic namespaces.
//!
//! A node has one [`Outbox`] for each namespace, and a task that delivers its bundles while it has any. A blocking command
//! has a session of its own.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::millis;
use dynamomini_common::hash_map::HashMap;
use dynamomini_coordinator::Coordinator;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Namespace, NodeId};
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_wire::atomic::{Bundle, BundleReply, Outcome, Transaction, Wait};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::election::{OwnerQuery, OwnerReport};
use dynamomini_wire::error::ServeError;
use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use rand::Rng;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::delivery::{Delivery, POLL_TIME, final_error};
use crate::limits;
use crate::outbox::{Action, BUNDLE_TRANSACTIONS, Departure, Outbox, Queued, SMALL_BYTES_MAX, Session};
use crate::renewal::Renewer;
use crate::storage::Place;

/// The client of the transactions that the node submits for its own work.
const INTERNAL_CLIENT: u64 = 0;
/// The number of deleted collections whose pages can wait to be freed at once.
const ORPHANS_QUEUED_MAX: usize = 4096;

/// The root keys of collections that may have been deleted.
pub(super) type Orphans = mpsc::Receiver<(Arc<Place>, Bytes)>;

/// A node's handle to the atomic namespaces.
pub struct AtomicNamespaces {
    pub(super) delivery: Arc<Delivery>,
    mailboxes: Mutex<HashMap<Keyspace, Mailbox>>,
    renewer: Arc<Renewer>,
    /// The namespaces that this node's configuration declares atomic.
    configured: OnceLock<BTreeSet<Namespace>>,
    /// Receives the root keys of the collections whose cleanup is urgent.
    pub(super) backlogs: mpsc::Sender<(Namespace, Bytes)>,
}

/// The place where the transactions of one namespace wait for the task that sends them.
struct Mailbox {
    place: Arc<Place>,
    submitted: Vec<Queued>,
    on_submit: Arc<Notify>,
    /// The outbox, or `None` while the task has it.
    outbox: Option<Box<Outbox>>,
    /// The number of transactions that were queued in the outbox when the task last looked.
    queued: usize,
    /// The sessions that blocking commands and evictions have finished with. Each session has a record, so they are reused.
    spare_sessions: Vec<Session>,
}

impl AtomicNamespaces {
    pub(super) fn new(
        coordinator: Arc<Coordinator>,
        backlogs: mpsc::Sender<(Namespace, Bytes)>,
    ) -> (Arc<Self>, Orphans) {
        let (sender, orphans) = mpsc::channel(ORPHANS_QUEUED_MAX);
        let delivery = Arc::new(Delivery::new(coordinator, sender));
        let renewer = Renewer::new(delivery.clone());
        let mailboxes = Mutex::new(delivery.coordinator.env.hash_map());
        let atomic = Self { delivery, mailboxes, renewer, configured: OnceLock::new(), backlogs };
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
        let place = self.with_mailbox(&bundle.namespace, |mailbox| mailbox.place.clone())?;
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
        let place = self.with_mailbox(&query.namespace, |mailbox| mailbox.place.clone())?;
        Ok(self.delivery.elector(&place).serve(query).await)
    }

    fn with_mailbox<T>(&self, namespace: &Namespace, f: impl FnOnce(&mut Mailbox) -> T) -> Result<T, ServeError> {
        let coordinator = self.coordinator();
        let view = self.coordinator().view();
        let mut mailboxes = self.mailboxes.lock();
        if let Some(mailbox) = view.keyspace(namespace).and_then(|keyspace| mailboxes.get_mut(keyspace)) {
            return Ok(f(mailbox));
        }
        let place = Arc::new(Place::new(coordinator, &view, namespace)?);
        mailboxes.retain(|_, mailbox| mailbox.outbox.is_none() || mailbox.place.check(&view).is_ok());
        let mailbox = Mailbox {
            place,
            submitted: Vec::new(),
            on_submit: Arc::default(),
            outbox: Some(Box::new(Outbox::new(namespace.clone()))),
            queued: 0,
            spare_sessions: Vec::new(),
        };
        Ok(f(mailboxes.entry(mailbox.place.keyspace.clone()).or_insert(mailbox)))
    }

    fn new_session(&self) -> Session {
        Session::new(self.coordinator().env.rng("session").next_u64())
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
        let (queued, outcome) = Queued::new(client, transaction, deadline, overtime);
        let queued = self.with_mailbox(namespace, |mailbox| {
            if mailbox.queued + mailbox.submitted.len() >= limits::ATOMIC_QUEUED_MAX {
                let text = format!("{} transactions are waiting for namespace {namespace}", limits::ATOMIC_QUEUED_MAX);
                return Err(ServeError::Overloaded(text.into()));
            }
            mailbox.submitted.push(queued);
            match mailbox.outbox.take() {
                Some(outbox) => {
                    let send = self.clone().send_bundles(mailbox.place.clone(), outbox, mailbox.on_submit.clone());
                    self.coordinator().env.spawn("atomic-send", send);
                }
                None => mailbox.on_submit.notify_one(),
            }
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
            match self.with_mailbox(namespace, |mailbox| (mailbox.place.clone(), mailbox.spare_sessions.pop())) {
                Ok(found) => found,
                Err(error) => return vec![Err(error); transactions.len()],
            };
        let mut session = spare.unwrap_or_else(|| self.new_session());
        let mut outcomes = Vec::with_capacity(transactions.len());
        while outcomes.len() < transactions.len() {
            let remaining = transactions[outcomes.len()..].iter().take(BUNDLE_TRANSACTIONS);
            let mut bundle = session.next_bundle(namespace, remaining.map(|next| (next.clone(), 0)).collect());
            match self.delivery.deliver(&place, &mut bundle, deadline).await {
                Ok(BundleReply::Done(done)) => outcomes.extend(done),
                result => {
                    let error = result.err().unwrap_or_else(|| ServeError::Internal("a bundle is waiting".to_owned()));
                    outcomes.resize(transactions.len(), Err(final_error(&error, bundle.is_repeated)));
                }
            }
        }
        if let Some(mailbox) = self.mailboxes.lock().get_mut(&place.keyspace) {
            mailbox.spare_sessions.push(session);
        }
        outcomes
    }

    /// Delivers the bundles of a namespace until no transaction is left.
    async fn send_bundles(self: Arc<Self>, place: Arc<Place>, mut outbox: Box<Outbox>, on_submit: Arc<Notify>) {
        loop {
            outbox = self.send_until_idle(&place, outbox, &on_submit).await;
            let mut mailboxes = self.mailboxes.lock();
            let Some(mailbox) = mailboxes.get_mut(&place.keyspace) else { return };
            if mailbox.submitted.is_empty() {
                mailbox.queued = 0;
                mailbox.outbox = Some(outbox);
                return;
            }
        }
    }

    async fn send_until_idle(&self, place: &Arc<Place>, outbox: Box<Outbox>, on_submit: &Notify) -> Box<Outbox> {
        let elector = self.delivery.elector(place);
        // The deliveries share the outbox with this loop. They all run in this task, so the lock is never contended.
        let outbox = Mutex::new(outbox);
        let poll = |now: Instant| outbox.lock().poll(now, elector.long_round_trip(now), || self.new_session());
        let mut deliveries = FuturesUnordered::new();
        loop {
            // The replies that have just been sent often lead to more transactions, which can share the next bundle.
            tokio::task::yield_now().await;
            if let Some(mailbox) = self.mailboxes.lock().get_mut(&place.keyspace) {
                let mut outbox = outbox.lock();
                outbox.extend(mailbox.submitted.drain(..));
                mailbox.queued = outbox.queued();
            }
            let wake_at = loop {
                match poll(Instant::now()) {
                    Action::Send(departure) => deliveries.push(self.deliver(place, &outbox, departure)),
                    Action::Sleep(until) => break Some(until),
                    Action::Listen => break None,
                    Action::Stop => {
                        drop(deliveries);
                        return outbox.into_inner();
                    }
                }
            };
            tokio::select! {
                biased;
                Some(()) = deliveries.next() => {}
                Some(()) = OptionFuture::from(wake_at.map(sleep_until)) => {}
                () = on_submit.notified(), if wake_at.is_none() => {}
            }
        }
    }

    /// Delivers a bundle of the outbox, and reports the result there.
    async fn deliver(&self, place: &Arc<Place>, outbox: &Mutex<Box<Outbox>>, departure: Departure) {
        let Departure { mut bundle, deadline, withheld_bytes } = departure;
        let deliver = async {
            // The reply is charged when it arrives. A sequencer on this node may need the permit meanwhile.
            if withheld_bytes > limits::LANE_FRAME_MAX {
                drop(Box::pin(self.coordinator().reply_memory.reserve(withheld_bytes, deadline)).await?);
            }
            let on_failure = |bundle: &mut Bundle| outbox.lock().on_failed_attempt(bundle);
            self.delivery.deliver_with(place, &mut bundle, deadline, &on_failure).await
        };
        let result = deliver.await;
        outbox.lock().on_reply(bundle, result, Instant::now());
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
            match self.with_mailbox(namespace, |mailbox| (mailbox.place.clone(), mailbox.spare_sessions.pop())) {
                Ok(found) => found,
                Err(error) => return Some(Err(error)),
            };
        let mut session = spare.unwrap_or_else(|| self.new_session());
        let arrived = Instant::now();
        let mut bundle = session.next_bundle(namespace, vec![(Transaction::Commands { encoded, may_write: true }, 0)]);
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
                if let Some(mailbox) = self.mailboxes.lock().get_mut(&place.keyspace) {
                    mailbox.spare_sessions.push(session);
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
