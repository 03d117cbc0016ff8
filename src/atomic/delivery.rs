//! Delivers a bundle to a sequencer, and repeats it at another owner if that one fails.
//!
//! Owners are ranked by [`fitness`], and tried and abandoned by [`failover`], as for the operations on a single key.
//! An abandoned owner may only be slow, so the repetition is a hedged request: the first valid reply counts.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::Backoff;
use dynamomini_common::hash_map::HashMap;
use dynamomini_coordinator::consensus::{Fitness, fitness, prefers_another};
use dynamomini_coordinator::failover::{Attempts, Stall, TimeLimit};
use dynamomini_coordinator::{Coordinator, failover, is_hopeless};
use dynamomini_gossip::members::peers::{CallOptions, PeerError, unexpected};
use dynamomini_model::internal_key::InternalKey;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{Consistency, Namespace, NodeId, TraceId};
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::atomic::{Bundle, BundleReply, Output, Relay, Transaction};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc;
use dynamomini_wire::rpc::{Reply, Verb};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::limits;
use crate::memory::charge_reply;
use crate::progress::ActiveBundles;
use crate::request::{Request, Response};
use crate::sequencer::Sequencer;
use crate::space::wait_for_evictions;
use crate::storage::Place;

/// The bounds of the delay after every owner has failed.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(100));
/// The delay between the passes of a bundle of upkeep while the store of an owner is down. That can last for hours, in which
/// the background jobs keep sending such bundles, and every attempt transfers the register.
const UPKEEP_BACKOFF: Duration = Duration::from_secs(1);
/// The time after which a bundle is no longer repeated, in replica timeouts. A request with a much longer deadline, such as
/// one of a backup, would otherwise keep the owners busy long after its client has gone.
const RETRY_TIMEOUTS: u32 = 10;
/// The number of times that a bundle returns to the preferred owner after it has failed because of an old layout.
const LAYOUT_RETRIES: u32 = 3;
/// The time for which a sequencer holds the request of a command that keeps waiting.
pub(super) const POLL_TIME: Duration = Duration::from_secs(1);

/// The time that is allowed for each byte of a bundle, because its owner cannot report progress before it has arrived.
const BYTE_DELAY: Duration = Duration::from_micros(4);

/// The response to one attempt of a bundle.
type PendingReply<'a> = BoxFuture<'a, Result<BundleReply, ServeError>>;

/// The evidence that this node's sequencer would compete with another one for a bundle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contention {
    None,
    /// The sequencer has recently lost to another one.
    Recent,
    /// The sequencer keeps losing, and has handed this bundle back.
    Current,
}

impl Contention {
    /// Checks whether the bundle is passed on to the preferred owner. `is_chosen` says that the sender has picked this node
    /// over that owner. A lost batch overrules the sender, because a busy sequencer can win every conflict.
    fn calls_for_relay(self, is_chosen: bool) -> bool {
        match self {
            Self::None => false,
            Self::Recent => !is_chosen,
            Self::Current => true,
        }
    }
}

/// The sequencers of this node, and the way to those of the other nodes.
pub(super) struct Delivery {
    pub(super) coordinator: Arc<Coordinator>,
    sequencers: Mutex<HashMap<Keyspace, mpsc::Sender<Request>>>,
    orphans: mpsc::Sender<(Arc<Place>, Bytes)>,
    pub(super) progress: Arc<ActiveBundles>,
}

impl Delivery {
    pub(super) fn new(coordinator: Arc<Coordinator>, orphans: mpsc::Sender<(Arc<Place>, Bytes)>) -> Self {
        let progress = Arc::new(ActiveBundles::new(coordinator.timeouts.replica, &coordinator.env));
        let sequencers = Mutex::new(coordinator.env.hash_map());
        Self { coordinator, sequencers, orphans, progress }
    }

    /// Sends a bundle to one owner after another until a sequencer responds. After a failure, `bundle.is_repeated`
    /// tells whether the bundle may have had an effect. The reply is never [`BundleReply::Recorded`].
    pub(super) async fn deliver(
        &self,
        place: &Arc<Place>,
        bundle: &mut Bundle,
        deadline: Instant,
    ) -> Result<BundleReply, ServeError> {
        let coordinator = &self.coordinator;
        let mut backoff = Backoff::new(BACKOFF.0, BACKOFF.1);
        let retry_until =
            start_deadline(bundle, deadline).min(Instant::now() + RETRY_TIMEOUTS * coordinator.timeouts.replica);
        let verb = if bundle.may_write() { Verb::Write } else { Verb::Read };
        let mut attempts = self.plan_attempts(place, bundle, deadline);
        let mut layout_retries = 0;
        let mut abandoned: Option<PendingReply<'_>> = None;
        loop {
            let view = coordinator.view();
            place.check(&view)?;
            // The previous attempt may have changed this node's opinion of the owners.
            let mut owners: SmallVec<[NodeId; 3]> = place.owners(&view).read.into();
            owners.sort_by_key(|node| self.rank(&place.namespace, *node));
            attempts.reorder(&owners);
            let next = if view.is_atomic(&place.namespace) { attempts.start_next(Instant::now()) } else { None };
            let result = match next {
                Some((node, limit)) => {
                    let mut response = Box::pin(self.attempt(place, view.clone(), node, bundle.clone(), deadline));
                    tokio::select! {
                        biased;
                        reply = late_reply(&mut abandoned, verb) => Ok(reply),
                        result = &mut response => result.map(BundleReply::into_plain),
                        error = self.watch(node, bundle, limit, deadline) => {
                            if self.may_continue(place, node, bundle) {
                                abandoned = Some(response);
                            }
                            Err(sequencer_error(&view, node, error))
                        }
                    }
                }
                None => Err(ServeError::Unavailable(format!("namespace {} is becoming atomic", place.namespace))),
            };
            let error = match result {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };

            tracing::debug!(request = %trace_id(bundle), namespace = %place.namespace, %error, "failed to deliver a bundle");
            bundle.is_repeated |= verb == Verb::Write && error.may_have_applied();
            coverage::reached_if(bundle.is_repeated, Branch::AtomicBundleRepeated);
            let register = (&place.namespace, &InternalKey::Register.key(&[])[..]);
            if !error.is_retryable()
                || is_hopeless(coordinator, register, (verb, Some(Consistency::Quorum)), true, &error)
            {
                return Err(error);
            }

            // A new layout fails the running batch, but its sequencer adopts that layout and continues with other bundles.
            // The next owner would have to compete with it.
            let starts_over = layout_retries < LAYOUT_RETRIES && error.has_old_layout();
            layout_retries += u32::from(starts_over);

            // Otherwise, try the next owner at once. After the last one, back off and start another pass.
            let is_candidate = |node: &NodeId| !coordinator.peer(*node).state().has_failed();
            let has_candidate = !starts_over && attempts.started() > 0 && attempts.untried().iter().any(is_candidate);
            let delay = if has_candidate {
                Duration::ZERO
            } else if !starts_over && is_upkeep(&bundle.transactions) && has_failed_store(coordinator, &owners) {
                UPKEEP_BACKOFF
            } else {
                backoff.next(&mut coordinator.env.rng("backoff"))
            };
            // A busy owner gives up just before the deadline. Another one would only abort the batch that keeps it busy.
            if Instant::now() >= self.failover_deadline(bundle, deadline) && error.may_have_applied() {
                return Err(error);
            }
            if Instant::now() + delay + BACKOFF.0 >= retry_until || coordinator.env.is_stopping() {
                return Err(error);
            }
            if !has_candidate {
                if let Ok(reply) = timeout(delay, late_reply(&mut abandoned, verb)).await {
                    return Ok(reply);
                }
                attempts = self.plan_attempts(place, bundle, deadline);
            }
        }
    }

    /// Returns the fitness of an owner. Requests that time out behind a long script do not count against its sequencer,
    /// because a second sequencer would abort that script.
    fn rank(&self, namespace: &Namespace, node: NodeId) -> Fitness {
        let fitness = fitness(&self.coordinator, node);
        let is_only_busy = fitness != Fitness::Healthy
            && self.progress.is_busy(namespace, node)
            && !self.coordinator.peer(node).state().has_failed();
        if is_only_busy { Fitness::Healthy } else { fitness }
    }

    /// Starts a pass over the owners, with the time limits for a bundle.
    fn plan_attempts(&self, place: &Place, bundle: &Bundle, deadline: Instant) -> Attempts {
        let coordinator = &self.coordinator;
        let owners: SmallVec<[NodeId; 3]> = place.owners(&coordinator.view()).read.into();
        let has_one_owner = owners.len() == 1;
        let mut attempts = Attempts::new(owners, start_deadline(bundle, deadline));
        attempts.may_run_long = has_one_owner || bundle.wait.is_some();
        // An attempt that has too little time to finish would only compete with the previous one.
        attempts.time_min = coordinator.timeouts.replica;
        attempts
    }

    /// Sends a bundle to one owner, which may be this node, and returns its response.
    fn attempt<'a>(
        &'a self,
        place: &'a Arc<Place>,
        view: Arc<ClusterView>,
        node: NodeId,
        bundle: Bundle,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<BundleReply, ServeError>> {
        Box::pin(async move {
            if node == self.coordinator.id {
                self.serve(place, bundle, node, deadline).await
            } else {
                self.call(&view, node, bundle, deadline).await
            }
        })
    }

    /// Checks whether an attempt should continue after its owner has been abandoned. A blocking command must wait at the
    /// sequencer that has sent the last reply. A local sequencer that is only a fallback must not compete with the
    /// preferred one.
    fn may_continue(&self, place: &Place, node: NodeId, bundle: &Bundle) -> bool {
        let coordinator = &self.coordinator;
        let is_fallback =
            node == coordinator.id && prefers_another(coordinator, place.owners(&coordinator.view()).read);
        bundle.wait.is_none() && !is_fallback
    }

    /// Returns the time after which a bundle that may have run no longer moves to another owner.
    fn failover_deadline(&self, bundle: &Bundle, deadline: Instant) -> Instant {
        let start_deadline = start_deadline(bundle, deadline);
        start_deadline.checked_sub(self.coordinator.timeouts.replica / 4).unwrap_or(start_deadline)
    }

    /// Completes only if the owner is abandoned.
    async fn watch(&self, node: NodeId, bundle: &Bundle, limit: TimeLimit, deadline: Instant) -> PeerError {
        let has_overtime = !bundle.overtime().is_zero();
        tokio::select! {
            biased;
            error = self.watch_for_failover(node, bundle, limit) => return error,
            () = sleep_until(self.failover_deadline(bundle, deadline)), if has_overtime => {}
        }
        sleep_until(start_deadline(bundle, deadline)).await;
        Box::pin(self.watch_overtime(node, bundle)).await
    }

    /// Completes only if another owner should be tried. The time limit does not apply while the owner makes progress, or
    /// while every majority needs it.
    async fn watch_for_failover(&self, node: NodeId, bundle: &Bundle, limit: TimeLimit) -> PeerError {
        let coordinator = &self.coordinator;
        let limit = if bundle.is_poll() { TimeLimit::LongPoll } else { limit };
        let TimeLimit::HalfUntil(deadline) = limit else { return self.probe_owner(node, bundle, limit).await };
        let out_of_time = async {
            let bytes: usize = bundle.transactions.iter().map(|(transaction, _)| transaction.size()).sum();
            let transfer_time =
                BYTE_DELAY * u32::try_from(if node == coordinator.id { 0 } else { bytes }).unwrap_or(u32::MAX);
            let now = Instant::now();
            let mut due = now + deadline.saturating_duration_since(now) / 2 + transfer_time;
            while due + coordinator.timeouts.replica / 2 < deadline {
                sleep_until(due).await;
                // Few bundles take this long, so the future should not enlarge all of them.
                if !self.is_indispensable(node, bundle)
                    && Box::pin(self.is_progressing(node, bundle)).await != Some(true)
                {
                    return failover::abandon(coordinator, node, Stall::OutOfTime);
                }
                coverage::reached(Branch::AtomicBundleAwaited);
                due += coordinator.timeouts.replica / 2;
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            error = self.probe_owner(node, bundle, TimeLimit::Unlimited) => error,
            error = out_of_time => error,
        }
    }

    /// Completes only if the owner of a bundle in its overtime makes no progress, or has stopped responding.
    async fn watch_overtime(&self, node: NodeId, bundle: &Bundle) -> PeerError {
        let has_reported = || self.progress.is_busy(&bundle.namespace, node);
        while self.is_progressing(node, bundle).await.unwrap_or_else(has_reported) {
            sleep(self.coordinator.timeouts.replica / 2).await;
        }
        failover::abandon(&self.coordinator, node, Stall::OutOfTime)
    }

    /// Probes an owner, and completes only if it is abandoned for not responding.
    async fn probe_owner(&self, node: NodeId, bundle: &Bundle, limit: TimeLimit) -> PeerError {
        let coordinator = &self.coordinator;
        loop {
            let stall = failover::watch(coordinator, node, limit).await;
            // The large steps of a long batch can delay the owner's responses.
            if self.progress.is_busy(&bundle.namespace, node) {
                continue;
            }
            // A lossy link can stall for a probe interval. If every majority needs the owner, a second sequencer would
            // wait for it too, and its loads and conflicts would congest the link.
            if !coordinator.peer(node).loses_packets() || !self.is_indispensable(node, bundle) {
                return failover::abandon(coordinator, node, stall);
            }
            coverage::reached(Branch::AtomicProbeRepeated);
            let activity = coordinator.peer(node).activity();
            let options = CallOptions::internal(coordinator.timeouts.replica);
            let response = Box::pin(coordinator.peers.send(node, rpc::Request::Clock, options)).await;
            if response.is_err() && coordinator.peer(node).activity() <= activity {
                return failover::abandon(coordinator, node, stall);
            }
        }
    }

    fn is_indispensable(&self, node: NodeId, bundle: &Bundle) -> bool {
        let coordinator = &self.coordinator;
        let view = coordinator.view();
        let Ok(place) = Place::new(coordinator, &view, &bundle.namespace) else { return false };
        let Some(policy) = view.policy(&bundle.namespace) else { return false };
        failover::is_indispensable(coordinator, node, place.owners(&view).read, policy.n / 2 + 1)
    }

    /// Checks whether an owner makes progress with a bundle. Returns `None` if the owner does not respond.
    async fn is_progressing(&self, node: NodeId, bundle: &Bundle) -> Option<bool> {
        let coordinator = &self.coordinator;
        if node == coordinator.id {
            return Some(self.progress.includes(&bundle.id()));
        }
        // The probes detect an owner that has stopped, so this timeout can be long enough for a busy owner.
        let time = failover::probe_interval(coordinator, node).max(coordinator.timeouts.replica / 4);
        let options = CallOptions::internal(time);
        let reply = coordinator.peers.send(node, rpc::Request::IsProgressing(bundle.id()), options).await.ok()?;
        let is_progressing = matches!(reply, Reply::IsProgressing(true));
        if is_progressing {
            self.progress.record_report(&bundle.namespace, node);
        }
        Some(is_progressing)
    }

    /// Sends a bundle to another node, and returns its response.
    async fn call(
        &self,
        view: &ClusterView,
        node: NodeId,
        mut bundle: Bundle,
        deadline: Instant,
    ) -> Result<BundleReply, ServeError> {
        let coordinator = &self.coordinator;
        debug_assert_ne!(node, coordinator.id, "a node does not send messages to itself");
        for commands in bundle.transactions.iter_mut().filter_map(|(transaction, _)| transaction.commands_mut()) {
            coordinator.abbreviate(commands, node);
        }
        let options = CallOptions { trace: trace_id(&bundle), deadline, layout: Some(view.version()) };
        match coordinator.peers.request(node, rpc::Request::Bundle(bundle), options).await {
            Ok(Reply::Bundle(reply)) => Ok(charge_reply(&coordinator.reply_memory, reply)),
            Ok(Reply::Error(error)) => Err(error),
            Ok(other) => Err(sequencer_error(view, node, unexpected(other))),
            Err(error) => Err(sequencer_error(view, node, error)),
        }
    }

    /// Serves a bundle on this node, or passes it on to the preferred owner.
    pub(super) async fn serve(
        &self,
        place: &Arc<Place>,
        mut bundle: Bundle,
        sender: NodeId,
        deadline: Instant,
    ) -> Result<BundleReply, ServeError> {
        let coordinator = &self.coordinator;
        let view = self.coordinator.view();
        if !view.is_atomic(&place.namespace) {
            return Err(ServeError::Unavailable(format!("namespace {} is not atomic yet", place.namespace)));
        }

        let is_poll = bundle.is_poll();
        // The lease of a waiter ends soon after its sender fails to repeat it.
        let has_lease = bundle.wait.is_some();
        let new_lease = || if has_lease { deadline.min(Instant::now() + 3 * POLL_TIME) } else { deadline };
        let mut lease = new_lease();
        // A repeated bundle has probably failed at the preferred owner, so it first gets a chance here.
        let is_contended = !bundle.is_repeated && coordinator.is_contended(&place.register);
        let mut contention = if is_contended { Contention::Recent } else { Contention::None };
        let mut permit = None;
        loop {
            if let Some((node, relay)) = self.next_hop(place.owners(&view).read, bundle.relay, sender, contention) {
                tracing::debug!(request = %trace_id(&bundle), namespace = %place.namespace, %node, "passing a bundle on");
                // Only that owner knows whether the bundle makes progress, so this node watches it for the sender.
                let attempt = self.plan_attempts(place, &bundle, deadline).start_next(Instant::now());
                let limit = attempt.map_or(TimeLimit::Unlimited, |(_, limit)| limit);
                let relayed = Bundle { relay, ..bundle };
                self.progress.exempt(relayed.id(), deadline);
                let reply = tokio::select! {
                    biased;
                    reply = self.call(&view, node, relayed.clone(), deadline) => reply,
                    error = self.watch(node, &relayed, limit, deadline) => Err(sequencer_error(&view, node, error)),
                };
                if reply.is_err() {
                    // The sender may repeat the bundle at this node's own sequencer.
                    self.progress.exempt(relayed.id(), Instant::now());
                }
                return reply;
            }

            wait_for_evictions(coordinator, place, &bundle, deadline).await;
            let id = bundle.id();
            let copy = (has_lease && !is_poll).then(|| bundle.clone());
            let (respond, response) = oneshot::channel();
            self.enqueue(place, Request { permit: permit.take(), ..Request::new(bundle, lease, respond) })?;
            let response = tokio::select! {
                biased;
                response = response => response.ok(),
                () = sleep(POLL_TIME), if is_poll => return Ok(BundleReply::Waiting),
                () = sleep_until(lease) => None,
            };
            // The sender would repeat the bundle at another owner, whose sequencer would abort a long script of this one.
            if let Some(copy) = copy.filter(|_| response.is_none() && lease <= Instant::now() && lease < deadline)
                && self.progress.includes(&id)
            {
                bundle = copy;
                lease = new_lease();
                continue;
            }
            match response.ok_or_else(|| no_response(&view, coordinator.id))? {
                Response::Reply(reply) => {
                    if let Ok(BundleReply::Done(outcomes) | BundleReply::Recorded(outcomes)) = &reply
                        && outcomes.iter().flatten().map(Output::size).sum::<usize>() > limits::LANE_FRAME_MAX
                    {
                        // The reply may take long to arrive, and another owner would have to send it too.
                        self.progress.exempt(id, deadline);
                    }
                    return reply;
                }
                Response::Returned(returned) => {
                    bundle = returned;
                    contention = Contention::Current;
                }
                Response::LacksMemory(returned, bytes) => {
                    coverage::reached(Branch::AtomicReplyQueued);
                    bundle = returned;
                    permit = Some(Box::pin(coordinator.reply_memory.reserve(bytes, deadline)).await?);
                }
            }
        }
    }

    /// Returns the owner to which a bundle is passed on, and the condition under which that owner passes it on again.
    fn next_hop(
        &self,
        owners: &[NodeId],
        relay: Relay,
        sender: NodeId,
        contention: Contention,
    ) -> Option<(NodeId, Relay)> {
        let coordinator = &self.coordinator;
        let is_contended = contention != Contention::None;
        if *owners.first()? == coordinator.id && !is_contended && relay != Relay::Always {
            return None;
        }
        let preferred = *owners.iter().min_by_key(|node| fitness(coordinator, **node))?;
        if preferred != coordinator.id {
            // Each further hop of a relayed bundle needs a lost batch, so owners that disagree cause no tight loop.
            let is_chosen = relay == Relay::Never || preferred == sender;
            let is_wanted = relay == Relay::Always || contention.calls_for_relay(is_chosen);
            return (is_wanted && fitness(coordinator, preferred) != Fitness::Unhealthy)
                .then_some((preferred, Relay::Never));
        }

        // This node may prefer itself only because its link to an earlier owner is cut. Its sequencer would compete with
        // that owner's for as long as the cut lasts, so a third owner decides. An owner that is merely unresponsive may
        // be paused, so the detour then needs a conflict as evidence.
        let mut earlier = owners.iter().take_while(|node| **node != coordinator.id).map(|node| coordinator.peer(*node));
        let is_cut = earlier.any(|peer| peer.may_be_cut_off() && (is_contended || !peer.is_connected()));
        if !is_cut || relay != Relay::IfContended {
            return None;
        }
        let mut others = owners.iter().copied().filter(|node| *node != coordinator.id && *node != sender);
        let third = others.find(|node| fitness(coordinator, *node) == Fitness::Healthy)?;
        Some((third, Relay::Always))
    }

    /// Hands a request to the namespace's sequencer, which is started if necessary.
    fn enqueue(&self, place: &Arc<Place>, mut request: Request) -> Result<(), ServeError> {
        let mut sequencers = self.sequencers.lock();
        if let Some(inbox) = sequencers.get(&place.keyspace) {
            match inbox.try_send(request) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(_)) => {
                    return Err(ServeError::Overloaded("the sequencer's queue is full".to_owned()));
                }
                Err(TrySendError::Closed(returned)) => request = returned,
            }
        }
        if self.coordinator.env.is_stopping() {
            return Err(ServeError::Unavailable("the node is shutting down".to_owned()));
        }

        let (inbox, requests) = mpsc::channel(limits::ATOMIC_QUEUED_MAX);
        inbox.try_send(request).map_err(|_| ServeError::Internal("a new queue is full".to_owned()))?;
        sequencers.retain(|_, inbox| !inbox.is_closed());
        sequencers.insert(place.keyspace.clone(), inbox);
        let sequencer =
            Sequencer::new(self.coordinator.clone(), place.clone(), self.orphans.clone(), self.progress.clone());
        self.coordinator.env.spawn("sequencer", sequencer.run(requests));
        Ok(())
    }
}

/// Completes only if the abandoned attempt gets a reply that no later attempt can contradict. This is cancel safe.
async fn late_reply(abandoned: &mut Option<PendingReply<'_>>, verb: Verb) -> BundleReply {
    if let Some(response) = abandoned {
        let result = response.await;
        *abandoned = None;
        // A write that has changed nothing leaves no record, so a later attempt may yet change a key.
        if let Ok(reply) = result
            && (verb == Verb::Read || matches!(reply, BundleReply::Recorded(_)))
        {
            coverage::reached(Branch::AtomicLateReplyUsed);
            return reply.into_plain();
        }
    }
    std::future::pending().await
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

/// Checks whether one of these owners is connected, but reports that its store is down.
pub(super) fn has_failed_store(coordinator: &Coordinator, owners: &[NodeId]) -> bool {
    let mut peers = owners.iter().map(|node| coordinator.peer(*node));
    peers.any(|peer| peer.is_connected() && peer.storage() == StorageHealth::Down)
}

fn sequencer_error(view: &ClusterView, node: NodeId, error: PeerError) -> ServeError {
    let reason = error.reason.prefixed(&format!("sequencer at {}: ", view.name_of(node)));
    if error.maybe_executed { ServeError::uncertain(reason) } else { ServeError::unavailable(reason) }
}

fn no_response(view: &ClusterView, node: NodeId) -> ServeError {
    ServeError::Uncertain(format!("the sequencer {} did not respond in time", view.name_of(node)))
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

    #[test]
    fn only_a_lost_bundle_returns_to_its_sender() {
        let levels = [Contention::None, Contention::Recent, Contention::Current];
        assert_eq!(levels.map(|level| level.calls_for_relay(true)), [false, false, true]);
        assert_eq!(levels.map(|level| level.calls_for_relay(false)), [false, true, true]);
    }
}
