//! Delivers a bundle to the sequencer, and repeats it until that has succeeded. The [`Elector`] chooses the route.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::Backoff;
use dynamomini_common::hash_map::HashMap;
use dynamomini_coordinator::{Coordinator, check_owners_are_up, is_hopeless};
use dynamomini_membership::members::peers::{CallOptions, PeerError, unexpected};
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Consistency, NodeId, TraceId};
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::atomic::{Bundle, BundleReply, Chain, Transaction};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::Reply;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::chain::Arrivals;
use crate::elector::{Elector, Route};
use crate::limits;
use crate::memory::charge_reply;
use crate::request::{Request, Response};
use crate::sequencer::{Sequencer, replaced};
use crate::space::wait_for_evictions;
use crate::storage::Place;

/// The bounds of the delay before a bundle is repeated on the same route.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(100));
/// The delay between the attempts of a bundle of upkeep while the store of an owner is down. That can last for hours, in which
/// the background jobs keep sending such bundles, and every attempt transfers the register.
const UPKEEP_BACKOFF: Duration = Duration::from_secs(1);
/// The time after which a bundle is no longer repeated, in replica timeouts. A request with a much longer deadline, such as
/// one of a backup, would otherwise keep the owners busy long after its client has gone.
const RETRY_TIMEOUTS: u32 = 10;
/// The time for which a sequencer holds the request of a command that keeps waiting.
pub(super) const POLL_TIME: Duration = Duration::from_secs(1);

/// The sequencers of this node, and the way to those of the other nodes.
pub(super) struct Delivery {
    pub(super) coordinator: Arc<Coordinator>,
    electors: Mutex<HashMap<Keyspace, Arc<Elector>>>,
    sequencers: Mutex<HashMap<Keyspace, mpsc::Sender<Request>>>,
    arrivals: Arrivals,
    orphans: mpsc::Sender<(Arc<Place>, Bytes)>,
}

impl Delivery {
    pub(super) fn new(coordinator: Arc<Coordinator>, orphans: mpsc::Sender<(Arc<Place>, Bytes)>) -> Self {
        let electors = Mutex::new(coordinator.env.hash_map());
        let sequencers = Mutex::new(coordinator.env.hash_map());
        Self { coordinator, electors, sequencers, arrivals: Arrivals::default(), orphans }
    }

    pub(super) fn elector(&self, place: &Arc<Place>) -> Arc<Elector> {
        let mut electors = self.electors.lock();
        if let Some(elector) = electors.get(&place.keyspace) {
            return elector.clone();
        }
        let view = self.coordinator.view();
        electors.retain(|_, elector| elector.place.check(&view).is_ok());
        let elector = Arc::new(Elector::new(self.coordinator.clone(), place.clone()));
        electors.insert(place.keyspace.clone(), elector.clone());
        elector
    }

    /// Sends a bundle until a sequencer responds. After a failure, `bundle.is_repeated` tells whether the bundle may have
    /// had an effect.
    pub(super) async fn deliver(
        &self,
        place: &Arc<Place>,
        bundle: &mut Bundle,
        deadline: Instant,
    ) -> Result<BundleReply, ServeError> {
        self.deliver_with(place, bundle, deadline, &|_| {}).await
    }

    /// Like [`Self::deliver`], but `on_failure` may change the bundle's chain after each attempt that has failed.
    pub(super) async fn deliver_with(
        &self,
        place: &Arc<Place>,
        bundle: &mut Bundle,
        deadline: Instant,
        on_failure: &(dyn Fn(&mut Bundle) + Sync),
    ) -> Result<BundleReply, ServeError> {
        let coordinator = &self.coordinator;
        let namespace = &place.namespace;
        let elector = self.elector(place);
        let mut backoff = Backoff::new(BACKOFF.0, BACKOFF.1);
        let retry_until =
            start_deadline(bundle, deadline).min(Instant::now() + RETRY_TIMEOUTS * coordinator.timeouts.replica);
        let verb = if bundle.may_write() { Verb::Write } else { Verb::Read };
        loop {
            let view = coordinator.view();
            place.check(&view)?;
            let is_atomic = view.is_atomic(namespace);
            let route = elector.route();
            let mut error = match route {
                _ if !is_atomic => ServeError::Unavailable(format!("namespace {namespace} is becoming atomic").into()),
                None => {
                    ServeError::Unavailable(format!("the sequencer of namespace {namespace} is unreachable").into())
                }
                Some(route) => match self.attempt(&elector, route, bundle.clone(), deadline).await {
                    Ok(reply) => return Ok(reply),
                    Err(error) => error,
                },
            };
            tracing::debug!(request = %trace_id(bundle), %namespace, ?route, %error, "failed to deliver a bundle");
            on_failure(bundle);
            // Even reads must not run twice if a successor may write in between.
            bundle.is_repeated |= (verb == Verb::Write || bundle.chain.is_followable) && error.may_have_applied();
            coverage::reached_if(bundle.is_repeated, Branch::AtomicBundleRepeated);
            if !error.is_retryable() || coordinator.env.is_stopping() {
                return Err(error);
            }

            // The owners may replace the sequencer, or know another way to it. A new route is tried at once.
            let mut poll = None;
            if is_atomic && !error.is_node_overloaded() {
                poll = timeout_at(retry_until, Box::pin(elector.find_other_route(route))).await.unwrap_or_default();
            }
            if is_atomic && elector.has_other_route(route) && Instant::now() + BACKOFF.0 < retry_until {
                continue;
            }

            let owners = place.owners(&view).read;
            let delay = if is_upkeep(&bundle.transactions) && has_failed_store(coordinator, owners) {
                UPKEEP_BACKOFF
            } else {
                backoff.next(&mut coordinator.env.rng("backoff"))
            };
            let register = (namespace, &InternalKey::Register.key(&[])[..]);
            if Instant::now() + delay + BACKOFF.0 >= retry_until
                || is_hopeless(coordinator, register, (verb, Some(Consistency::Quorum)), true, &error)
            {
                if !bundle.is_repeated && !error.may_have_applied() {
                    check_owners_are_up(
                        coordinator,
                        verb,
                        owners,
                        Quorum::any(u8::try_from(owners.len() / 2 + 1).unwrap_or(u8::MAX)),
                    )?;
                }
                if let Some(poll) = poll.filter(|_| !matches!(error, ServeError::Quorum(_))) {
                    error = elector.quorum_error(&poll, verb, bundle.is_repeated).unwrap_or(error);
                }
                return Err(error);
            }
            sleep(delay).await;
        }
    }

    /// Serves a bundle from another node.
    pub(super) async fn serve(
        &self,
        place: &Arc<Place>,
        bundle: Bundle,
        deadline: Instant,
    ) -> Result<BundleReply, ServeError> {
        if !self.coordinator.view().is_atomic(&place.namespace) {
            return Err(ServeError::Unavailable(format!("namespace {} is not atomic yet", place.namespace).into()));
        }
        let elector = self.elector(place);
        let Some(term) = bundle.term else {
            return Err(ServeError::Unavailable("the bundle names no sequencer".into()));
        };

        // The bundle goes only to the sequencer that its sender has named, so it is passed on at most once.
        elector.observe(Some(term));
        let Some(term) = elector.term().filter(|current| current.sequencer == term.sequencer) else {
            return Err(replaced());
        };
        let route = Route { hop: term.sequencer, term };
        if route.hop == self.coordinator.id {
            return self.attempt(&elector, route, bundle, deadline).await;
        }

        coverage::reached(Branch::AtomicBundleRelayed);
        let result = if self.coordinator.peer(route.hop).is_connected() {
            self.attempt(&elector, route, bundle, deadline).await
        } else {
            let name = self.coordinator.view().name_of(route.hop);
            Err(ServeError::Unavailable(format!("the sequencer {name} is unreachable").into()))
        };
        // The sender may be unable to reach a majority for its own poll.
        if result.as_ref().is_err_and(ServeError::is_retryable) {
            drop(timeout_at(deadline, Box::pin(elector.poll())).await);
        }
        result
    }

    /// Sends a bundle on a route, and waits for the response for as long as that route works.
    async fn attempt(
        &self,
        elector: &Arc<Elector>,
        route: Route,
        mut bundle: Bundle,
        deadline: Instant,
    ) -> Result<BundleReply, ServeError> {
        bundle.term = Some(route.term);
        let is_long_poll = bundle.is_poll();
        let response = async {
            if route.hop == self.coordinator.id {
                self.run_here(elector, bundle, deadline).await
            } else {
                self.call(route.hop, bundle, deadline).await
            }
        };
        tokio::select! {
            biased;
            result = Box::pin(response) => result,
            () = elector.watch(route, is_long_poll) => Err(no_response(&self.coordinator.view(), route.term.sequencer)),
        }
    }

    /// Sends a bundle to another node, and returns its response.
    async fn call(&self, node: NodeId, mut bundle: Bundle, deadline: Instant) -> Result<BundleReply, ServeError> {
        let coordinator = &self.coordinator;
        debug_assert_ne!(node, coordinator.id, "a node does not send messages to itself");
        // A node of 0.5.0 would ignore the predecessors. Without transactions, the bundle ends as if they had not run.
        if !bundle.chain.after.is_empty() && coordinator.peer(node).protocol().is_none_or(|protocol| protocol < 6) {
            bundle.transactions.clear();
            bundle.chain = Chain::default();
        }
        let view = coordinator.view();
        let options = CallOptions { trace: trace_id(&bundle), deadline, layout: Some(view.version()) };
        match coordinator.peers.request(node, rpc::Request::Bundle(bundle), options).await {
            Ok(Reply::Bundle(reply)) => Ok(charge_reply(&coordinator.reply_memory, reply)),
            Ok(Reply::Error(error)) => Err(error),
            Ok(other) => Err(sequencer_error(&view, node, unexpected(other))),
            Err(error) => Err(sequencer_error(&view, node, error)),
        }
    }

    /// Runs a bundle at this node's sequencer.
    async fn run_here(
        &self,
        elector: &Arc<Elector>,
        mut bundle: Bundle,
        deadline: Instant,
    ) -> Result<BundleReply, ServeError> {
        let coordinator = &self.coordinator;
        let is_poll = bundle.is_poll();
        // The lease of a waiter ends soon after its sender fails to repeat it.
        let has_lease = bundle.wait.is_some();
        let new_lease = || if has_lease { deadline.min(Instant::now() + 3 * POLL_TIME) } else { deadline };
        let mut lease = new_lease();
        let mut permit = None;
        if !bundle.chain.after.is_empty() {
            let until = deadline.min(Instant::now() + coordinator.timeouts.replica / 2);
            // If a predecessor is still missing afterwards, the sequencer rejects the bundle.
            let _has_arrived = timeout_at(until, Box::pin(self.arrivals.wait_for(&bundle.chain.after))).await;
        }
        loop {
            wait_for_evictions(coordinator, &elector.place, &bundle, deadline).await;
            let copy = (has_lease && !is_poll).then(|| bundle.clone());
            let (respond, response) = oneshot::channel();
            let followable = bundle.chain.is_followable.then_some((bundle.session, bundle.sequence));
            self.enqueue(elector, Request { permit: permit.take(), ..Request::new(bundle, lease, respond) })?;
            if let Some((session, sequence)) = followable {
                self.arrivals.insert(session, sequence);
            }
            let response = tokio::select! {
                biased;
                response = response => response.ok(),
                () = sleep(POLL_TIME), if is_poll => return Ok(BundleReply::Waiting),
                () = sleep_until(lease) => None,
            };
            // A new blocking command may have to wait for a long script for longer than its lease.
            if let Some(copy) = copy.filter(|_| response.is_none() && lease <= Instant::now() && lease < deadline)
                && elector.is_busy()
            {
                bundle = copy;
                lease = new_lease();
                continue;
            }
            match response.ok_or_else(|| no_response(&coordinator.view(), coordinator.id))? {
                Response::Reply(reply) => return reply,
                Response::LacksMemory(returned, bytes) => {
                    coverage::reached(Branch::AtomicReplyQueued);
                    bundle = returned;
                    permit = Some(Box::pin(coordinator.reply_memory.reserve(bytes, deadline)).await?);
                }
            }
        }
    }

    /// Hands a request to the namespace's sequencer, which is started if necessary.
    fn enqueue(&self, elector: &Arc<Elector>, mut request: Request) -> Result<(), ServeError> {
        let mut sequencers = self.sequencers.lock();
        if let Some(inbox) = sequencers.get(&elector.place.keyspace) {
            match inbox.try_send(request) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(_)) => {
                    return Err(ServeError::Overloaded("the sequencer's queue is full".into()));
                }
                Err(TrySendError::Closed(returned)) => request = returned,
            }
        }
        if self.coordinator.env.is_stopping() {
            return Err(ServeError::Unavailable("the node is shutting down".into()));
        }

        let (inbox, requests) = mpsc::channel(limits::ATOMIC_QUEUED_MAX);
        inbox.try_send(request).map_err(|_| ServeError::Internal("a new queue is full".to_owned()))?;
        sequencers.retain(|_, inbox| !inbox.is_closed());
        sequencers.insert(elector.place.keyspace.clone(), inbox);
        let sequencer = Sequencer::new(self.coordinator.clone(), elector.clone(), self.orphans.clone());
        self.coordinator.env.spawn("sequencer", sequencer.run(requests));
        Ok(())
    }
}

/// Returns the error for a transaction whose last attempt has failed with `error`.
pub(super) fn final_error(error: &ServeError, may_have_applied: bool) -> ServeError {
    if error.may_have_applied() == may_have_applied {
        error.clone()
    } else if may_have_applied {
        ServeError::Uncertain(error.bare_reason())
    } else {
        ServeError::Unavailable(error.bare_reason())
    }
}

/// Returns the time after which no transaction of a bundle may start.
fn start_deadline(bundle: &Bundle, deadline: Instant) -> Instant {
    deadline.checked_sub(bundle.overtime()).unwrap_or(deadline)
}

fn trace_id(bundle: &Bundle) -> TraceId {
    TraceId(bundle.session.wrapping_add(bundle.sequence))
}

/// Checks whether a bundle has only the transactions that the expiry job repeats until they succeed.
fn is_upkeep(transactions: &[(Transaction, u64)]) -> bool {
    !transactions.is_empty()
        && transactions
            .iter()
            .all(|(transaction, _)| matches!(transaction, Transaction::Flush | Transaction::Expire(_)))
}

/// Checks whether the store of one of these owners is down, although that owner is this node or is connected.
pub(super) fn has_failed_store(coordinator: &Coordinator, owners: &[NodeId]) -> bool {
    owners.iter().any(|node| {
        let peer = coordinator.peer(*node);
        let storage = if *node == coordinator.id { coordinator.replica.health_status() } else { peer.storage() };
        peer.is_connected() && storage == StorageHealth::Down
    })
}

fn sequencer_error(view: &ClusterView, node: NodeId, error: PeerError) -> ServeError {
    let reason = error.reason.prefixed(&format!("sequencer at {}: ", view.name_of(node)));
    if error.maybe_executed { ServeError::Uncertain(reason) } else { ServeError::Unavailable(reason) }
}

fn no_response(view: &ClusterView, node: NodeId) -> ServeError {
    ServeError::Uncertain(format!("the sequencer {} did not respond in time", view.name_of(node)).into())
}

#[cfg(test)]
mod tests {
    use dynamomini_wire::blob::Blob;

    use super::*;

    #[test]
    fn bundle_with_a_client_or_a_cancellation_is_not_upkeep() {
        let key = || Blob(Bytes::from_static(b"key"));
        assert!(is_upkeep(&[(Transaction::Flush, 0), (Transaction::Expire(key()), 0)]));
        assert!(!is_upkeep(&[(Transaction::Flush, 0), (Transaction::Get(key()), 0)]));
        assert!(!is_upkeep(&[]));
    }
}
