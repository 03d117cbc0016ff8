//! Holds the polls of one namespace's [`election`](super::election), responds to those of other nodes, and chooses the
//! route of each bundle.
//!
//! There are no heartbeats. The sequencer is probed only while some bundle is waiting for it.
//!
//! While a bundle waits, its sender probes the sequencer every 60 ms plus two round trips. If the sequencer is silent
//! or reports a long delay of its disk and links, the sender *polls* the owners. As in Raft's pre-vote, each of them
//! probes the sequencer itself. A new term begins if a majority finds the sequencer silent, or if its delay exceeds 250
//! ms and another owner is four times as fast. One node's bad link therefore changes nothing: an owner that reaches the
//! sequencer passes on that node's bundles. A poll continues after the bundle that started it has ended. A store that
//! keeps returning errors counts as a delay of one minute. So does one that reports `losing-data`, and its sequencer
//! starts the poll itself.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::millis;
use dynamomini_coordinator::consensus::{Fitness, fitness};
use dynamomini_coordinator::failover::probe_interval;
use dynamomini_coordinator::quorum::ReplicaFailure;
use dynamomini_coordinator::{Coordinator, failover, quorum_error};
use dynamomini_membership::members::peers::{CallOptions, PeerError, unexpected};
use dynamomini_model::types::NodeId;
use dynamomini_placement::quorum::Quorum;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_wire::election::{Delay, OwnerQuery, OwnerReport, Probed, Term};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc::{Reply, Request};
use futures_util::future::{OptionFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::{Instant, sleep, sleep_until};

use crate::election::{Election, Poll, Vote, offers_to_resign};
use crate::storage::Place;

/// The time between the probes for a long poll. There may be thousands of these requests.
const LONG_POLL_PROBE_INTERVAL: Duration = Duration::from_millis(600);
/// The time between the polls about a sequencer that responds, but is slow.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The round trips that count towards an owner's delay. A batch takes two if it loads keys.
const BATCH_ROUND_TRIPS: u32 = 2;
/// The delay that retransmissions are assumed to add on a link that loses all packets, and in proportion on any other.
const RETRANSMISSION_DELAY: Duration = Duration::from_secs(1);
/// The delay that is added for a store that may be losing data or keeps returning errors, so that any other working owner
/// is much faster.
const UNRELIABLE_STORE_DELAY: Duration = Duration::from_secs(60);
/// The round trip from which a node sends further bundles instead of waiting for the previous one.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(5);
/// The time for which a measurement of that round trip is used. Each takes the locks of several connections.
const ROUND_TRIP_LIFETIME: Duration = Duration::from_millis(100);

/// The way of a bundle to the sequencer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Route {
    /// The sequencer, or an owner that passes the bundle on to it.
    pub(super) hop: NodeId,
    /// The term of the sequencer.
    pub(super) term: Term,
}

/// The quality of the link to a node, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LinkQuality {
    Good,
    Distant,
    Silent,
    Down,
}

/// A finished poll.
pub(super) struct PollResult {
    poll: Poll,
    failures: Vec<ReplicaFailure>,
    ended: Instant,
}

pub(super) struct Elector {
    coordinator: Arc<Coordinator>,
    pub(super) place: Arc<Place>,
    election: Mutex<Election>,
    /// Notified when the route may have changed.
    changed: Notify,
    /// The time until which the sequencer's silence is put down to a long batch.
    busy_until: Mutex<Option<Instant>>,
    /// The latest result of [`Self::long_round_trip`], with its time.
    round_trip: Mutex<Option<(Instant, Option<Duration>)>>,
    /// The latest poll. The lock is held during a poll, so that all waiting bundles share it.
    latest_poll: Arc<tokio::sync::Mutex<Option<Arc<PollResult>>>>,
}

impl Elector {
    pub(super) fn new(coordinator: Arc<Coordinator>, place: Arc<Place>) -> Self {
        Self {
            coordinator,
            place,
            election: Mutex::default(),
            changed: Notify::new(),
            busy_until: Mutex::default(),
            round_trip: Mutex::default(),
            latest_poll: Arc::default(),
        }
    }

    fn owners(&self) -> SmallVec<[NodeId; 3]> {
        self.place.owners(&self.coordinator.view()).read.into()
    }

    pub(super) fn term(&self) -> Option<Term> {
        self.election.lock().term()
    }

    fn sequencer(&self) -> Option<NodeId> {
        self.term().map(|term| term.sequencer)
    }

    /// Checks whether this node may run batches.
    pub(super) fn is_sequencer(&self) -> bool {
        self.sequencer() == Some(self.coordinator.id)
    }

    /// Follows the term in a message, unless this node knows a greater one.
    pub(super) fn observe(&self, term: Option<Term>) {
        if let Some(term) = term
            && self.election.lock().observe(term)
        {
            self.on_new_sequencer(term);
        }
    }

    fn on_new_sequencer(&self, term: Term) {
        *self.busy_until.lock() = None;
        self.changed.notify_waiters();
        if term.sequencer == self.coordinator.id {
            self.coordinator.meters.atomic_terms.increment();
            tracing::info!(namespace = %self.place.namespace, term = term.number, "this node is now the sequencer");
        }
    }

    /// Returns the route for a bundle, or `None` if only a [poll](Self::poll) can find one.
    pub(super) fn route(&self) -> Option<Route> {
        let owners = self.owners();
        let election = *self.election.lock();
        let term = election.term().filter(|term| owners.contains(&term.sequencer))?;

        // A sequencer without a majority sends its own bundles to another owner, which then replaces it.
        let is_stranded = || election.relay().is_some() && self.link_delay(&owners).is_none();
        let direct = if term.sequencer == self.coordinator.id && is_stranded() {
            LinkQuality::Silent
        } else {
            self.link_quality(term.sequencer)
        };
        match election.relay() {
            Some(relay) if self.link_quality(relay) < direct => Some(Route { hop: relay, term }),
            _ if direct == LinkQuality::Down => None,
            _ => Some(Route { hop: term.sequencer, term }),
        }
    }

    /// Returns the round trip to the sequencer or to a majority of the owners, whichever is longer, if it is worth having
    /// several bundles in flight. That is not so if the delay comes from busy processors or from a full link.
    pub(super) fn long_round_trip(&self, now: Instant) -> Option<Duration> {
        let mut latest = self.round_trip.lock();
        if let Some((_, round_trip)) = latest.filter(|(measured, _)| now < *measured + ROUND_TRIP_LIFETIME) {
            return round_trip;
        }
        let round_trip = self.measure_round_trip().filter(|round_trip| *round_trip >= LONG_ROUND_TRIP);
        *latest = Some((now, round_trip));
        round_trip
    }

    fn measure_round_trip(&self) -> Option<Duration> {
        let coordinator = &self.coordinator;
        let distance = |node: NodeId| {
            let peer = coordinator.peer(node);
            if node == coordinator.id || peer.has_queueing_delay() { Some(Duration::ZERO) } else { peer.rtt() }
        };
        let sequencer = self.sequencer()?;
        let peer = coordinator.peer(sequencer);
        // A sequencer of 0.5.0 cannot keep a chain in order.
        if peer.has_slow_link() || peer.protocol().is_some_and(|protocol| protocol < 6) {
            return None;
        }
        let owners = self.owners();
        let mut distances: SmallVec<[Duration; 5]> = owners.iter().copied().filter_map(distance).collect();
        distances.sort_unstable();
        distances.get(owners.len() / 2).copied().max(distance(sequencer))
    }

    fn link_quality(&self, node: NodeId) -> LinkQuality {
        let peer = self.coordinator.peer(node);
        if !peer.is_connected() {
            LinkQuality::Down
        } else if peer.is_silent() {
            LinkQuality::Silent
        } else if peer.is_distant(self.coordinator.timeouts.replica) {
            LinkQuality::Distant
        } else {
            LinkQuality::Good
        }
    }

    /// Completes only when a bundle that is waiting on this route must be repeated on another one.
    pub(super) async fn watch(self: &Arc<Self>, route: Route, is_long_poll: bool) {
        let mut changed = std::pin::pin!(self.changed.notified());
        if self.is_replaced(route) {
            return;
        }
        let probes = async {
            // The interval does not grow with the round trip, or a link that slows down would also delay its own detection.
            let interval = probe_interval(&self.coordinator, route.hop);
            loop {
                sleep(if is_long_poll { interval.max(LONG_POLL_PROBE_INTERVAL) } else { interval }).await;
                // Few bundles take this long, so the future should not enlarge all of them.
                Box::pin(self.check(route)).await;
            }
        };
        let mut probes = std::pin::pin!(probes);
        loop {
            tokio::select! {
                biased;
                () = &mut changed => changed.set(self.changed.notified()),
                () = &mut probes => {}
            }
            if self.is_replaced(route) || self.should_leave_hop(route.hop) {
                return;
            }
        }
    }

    fn is_replaced(&self, route: Route) -> bool {
        self.sequencer() != Some(route.term.sequencer)
    }

    /// Checks whether a bundle should stop waiting at the first node of its route, although the sequencer is the same.
    fn should_leave_hop(&self, hop: NodeId) -> bool {
        // A slow link alone is no reason, because the repetition would have to wait for the first attempt.
        let has_working_link = hop != self.coordinator.id && self.link_quality(hop) < LinkQuality::Silent;
        !has_working_link && self.route().is_none_or(|current| current.hop != hop)
    }

    /// Probes the first node of a route, and polls the owners if that node is silent or slow.
    async fn check(self: &Arc<Self>, route: Route) {
        // A probe of a distant node would only delay the poll, which probes it too.
        if self.link_quality(route.hop) == LinkQuality::Distant {
            if !self.has_polled_recently().await {
                self.poll().await;
            }
            return;
        }

        let is_suspect = match self.probe(route.hop).await {
            Probed::Silent => true,
            Probed::Busy => false,
            Probed::Responded(delay) => {
                let is_slow = offers_to_resign(delay) || self.link_quality(route.hop) != LinkQuality::Good;
                is_slow && !self.has_polled_recently().await
            }
        };
        if is_suspect {
            self.poll().await;
        }
    }

    /// Checks whether a poll has ended within [`SLOW_POLL_INTERVAL`]. Waits for a poll that is in progress.
    async fn has_polled_recently(&self) -> bool {
        let latest = self.latest_poll.lock().await;
        latest.as_ref().is_some_and(|poll| poll.ended.elapsed() < SLOW_POLL_INTERVAL)
    }

    /// Checks whether the current route uses other nodes than `failed`.
    pub(super) fn has_other_route(&self, failed: Option<Route>) -> bool {
        let nodes_of = |route: Route| (route.hop, route.term.sequencer);
        self.route().is_some_and(|route| Some(nodes_of(route)) != failed.map(nodes_of))
    }

    /// Polls the owners after a bundle has failed, unless another route is known first. Returns the poll if it has ended.
    pub(super) async fn find_other_route(self: &Arc<Self>, failed: Option<Route>) -> Option<Arc<PollResult>> {
        let found = async {
            loop {
                let changed = self.changed.notified();
                if self.has_other_route(failed) {
                    return;
                }
                changed.await;
            }
        };
        tokio::select! {
            biased;
            () = found => None,
            poll = self.poll() => Some(poll),
        }
    }

    /// Asks the owners whether the sequencer still works, and replaces it if they agree that it does not. Concurrent
    /// callers share one poll.
    pub(super) async fn poll(self: &Arc<Self>) -> Arc<PollResult> {
        let called = Instant::now();
        let latest = self.latest_poll.clone().lock_owned().await;
        if let Some(result) = latest.as_ref().filter(|result| result.ended > called) {
            return result.clone();
        }

        // The caller is usually the oldest waiting bundle, which may end before the poll does. If the poll ended
        // with it, the next bundle would start over, and no poll might ever finish.
        let poll = self.clone().run_poll(latest).boxed().shared();
        let (elector, detached, sequencer) = (self.clone(), poll.clone(), self.sequencer());
        self.coordinator.env.spawn("atomic-election", async move {
            tokio::select! {
                biased;
                _ = detached => {}
                () = elector.wait_for_successor(sequencer) => {}
                () = elector.coordinator.env.stopped() => {}
            }
        });
        poll.await
    }

    /// Starts a poll in the background if the store of this sequencer may be losing data. Its batches may still be
    /// fast, in which case no waiting bundle would cause one.
    pub(super) fn resign_if_losing_data(self: &Arc<Self>) {
        if !self.coordinator.replica.may_lose_data() {
            return;
        }
        let Ok(latest) = self.latest_poll.clone().try_lock_owned() else { return };
        if latest.as_ref().is_some_and(|poll| poll.ended.elapsed() < SLOW_POLL_INTERVAL) {
            return;
        }
        self.coordinator.env.spawn("atomic-election", self.clone().run_poll(latest).map(drop));
    }

    async fn wait_for_successor(&self, sequencer: Option<NodeId>) {
        loop {
            let changed = self.changed.notified();
            if self.sequencer() != sequencer {
                return;
            }
            changed.await;
        }
    }

    /// Runs one poll, applies its result and stores it in `latest`.
    async fn run_poll(self: Arc<Self>, mut latest: OwnedMutexGuard<Option<Arc<PollResult>>>) -> Arc<PollResult> {
        let result = Arc::new(self.collect_votes().await);
        let coordinator = &self.coordinator;
        let elected = self.election.lock().finish_poll(&result.poll, coordinator.id, coordinator.env.wall_ms());
        if let Some(term) = elected {
            coverage::reached_if(result.poll.incumbent().is_some(), Branch::AtomicSequencerReplaced);
            tracing::debug!(namespace = %self.place.namespace, ?term, poll = ?result.poll, "the owners have chosen a sequencer");
            self.on_new_sequencer(term);
            self.announce();
        }
        *latest = Some(result.clone());
        self.changed.notify_waiters();
        result
    }

    async fn collect_votes(&self) -> PollResult {
        let coordinator = &self.coordinator;
        let owners = self.owners();
        let mut poll = self.election.lock().start_poll(&owners);
        let incumbent = poll.incumbent();
        let is_voter = poll.voters().any(|voter| voter == coordinator.id);
        let interval = self.longest_probe_interval(&owners);
        let timeout = self.indirect_probe_timeout(&owners);

        let options = CallOptions { layout: Some(coordinator.view().version()), ..CallOptions::internal(timeout) };
        let mut reports = FuturesUnordered::new();
        for voter in poll.voters().filter(|voter| *voter != coordinator.id) {
            reports.push(self.query(voter, incumbent, options).map(move |report| (voter, report)));
        }
        let mut own_probe = std::pin::pin!(OptionFuture::from(incumbent.map(|node| self.probe(node))));
        let mut failures = Vec::new();
        let mut closes_at = None;
        while poll.own_probe.is_none() || !reports.is_empty() {
            // The remaining votes may name a better successor, but an owner that has stopped too must not delay the result.
            if poll.has_majority() {
                closes_at.get_or_insert_with(|| Instant::now() + interval);
            }
            tokio::select! {
                biased;
                probed = &mut own_probe, if poll.own_probe.is_none() => {
                    let probed = probed.unwrap_or(Probed::Silent);
                    poll.own_probe = Some(probed);
                    if is_voter {
                        poll.add_vote(Vote { voter: coordinator.id, delay: self.delay(), probed });
                    }
                }
                Some((voter, report)) = reports.next() => match report {
                    Ok(OwnerReport { delay, probed, .. }) => {
                        poll.add_vote(Vote { voter, delay, probed: probed.unwrap_or(Probed::Silent) });
                    }
                    Err(error) => {
                        if !coordinator.peer(voter).is_connected() || coordinator.peer(voter).seems_stopped() {
                            coordinator.peers.mark_silent(voter);
                        }
                        failures.push(ReplicaFailure { node: voter, reason: error.reason, maybe_applied: false });
                    }
                },
                Some(()) = OptionFuture::from(closes_at.map(sleep_until)) => break,
            }
        }

        if let Some(node) = incumbent.filter(|node| poll.responders().all(|responder| responder != *node)) {
            failures.push(ReplicaFailure { node, reason: "did not respond in time".into(), maybe_applied: false });
        }
        PollResult { poll, failures, ended: Instant::now() }
    }

    fn longest_probe_interval(&self, owners: &[NodeId]) -> Duration {
        owners.iter().map(|owner| probe_interval(&self.coordinator, *owner)).max().unwrap_or_default()
    }

    /// Returns the time that an owner gets to probe a node, whose link to that owner may be slower than this node's links.
    fn indirect_probe_timeout(&self, owners: &[NodeId]) -> Duration {
        2 * self.longest_probe_interval(owners) + self.coordinator.timeouts.replica / 2
    }

    /// Returns the error for a bundle that has failed, if the poll has shown that no majority of the owners responds.
    pub(super) fn quorum_error(&self, result: &PollResult, verb: Verb, may_have_applied: bool) -> Option<ServeError> {
        let PollResult { poll, failures, .. } = result;
        let needed = Quorum::any(u8::try_from(poll.majority()).unwrap_or(u8::MAX));
        (!poll.has_majority())
            .then(|| quorum_error(&self.coordinator, verb, needed, poll.responders(), failures, may_have_applied))
    }

    /// Requests a node's report, and follows its term.
    async fn query(&self, node: NodeId, probe: Option<NodeId>, options: CallOptions) -> Result<OwnerReport, PeerError> {
        if !self.coordinator.peer(node).is_connected() {
            return Err(PeerError { reason: "is not connected".into(), maybe_executed: false });
        }
        let is_busy = (self.sequencer() == Some(self.coordinator.id)).then(|| self.is_busy());
        let query = OwnerQuery { namespace: self.place.namespace.clone(), term: self.term(), is_busy, probe };
        match self.coordinator.peers.send(node, Request::Owner(query), options).await? {
            Reply::Owner(report) => {
                self.observe(report.term);
                Ok(report)
            }
            other => Err(unexpected(other)),
        }
    }

    /// Responds to another node's query.
    pub(super) async fn serve(&self, query: OwnerQuery) -> OwnerReport {
        self.observe(query.term);
        if let Some(is_busy) = query.is_busy
            && query.term.map(|term| term.sequencer) == self.sequencer()
        {
            *self.busy_until.lock() = is_busy.then(|| Instant::now() + self.coordinator.timeouts.replica);
        }
        let probed = OptionFuture::from(query.probe.map(|node| self.probe(node))).await;
        OwnerReport { term: self.term(), delay: self.delay(), probed }
    }

    /// Probes a node for one probe interval.
    async fn probe(&self, node: NodeId) -> Probed {
        let coordinator = &self.coordinator;
        if node == coordinator.id {
            return Probed::Responded(self.delay());
        }
        let activity = coordinator.peer(node).activity();
        let options = CallOptions::internal(probe_interval(coordinator, node));
        if let Ok(report) = self.query(node, None, options).await {
            return Probed::Responded(report.delay);
        }

        // A large transfer on a slow link or a long batch explains a timeout, but no other failure.
        let has_timed_out = coordinator.peer(node).is_connected() && options.deadline <= Instant::now();
        let runs_long_batch = self.is_busy() && self.sequencer() == Some(node);
        let has_link_activity = coordinator.peer(node).activity() > activity;
        if has_timed_out && runs_long_batch {
            return Probed::Busy;
        }
        if has_timed_out && has_link_activity {
            // While the round trip grows, probes keep timing out before their responses arrive. It then stands in for them.
            let peer = coordinator.peer(node);
            let is_delayed = peer.is_distant(coordinator.timeouts.replica) && !peer.has_slow_link();
            return match peer.rtt().filter(|_| is_delayed) {
                Some(rtt) => Probed::Responded(to_delay(BATCH_ROUND_TRIPS * rtt)),
                None => Probed::Busy,
            };
        }
        coordinator.peers.mark_silent(node);
        Probed::Silent
    }

    /// Checks whether a node responds to this node or to another owner.
    pub(super) async fn is_running(&self, node: NodeId) -> bool {
        let coordinator = &self.coordinator;
        let is_direct = self.link_quality(node) < LinkQuality::Silent;
        if is_direct {
            if failover::probe(coordinator, node).await {
                return true;
            }
            coordinator.peers.mark_silent(node);
        }

        let mut probes = FuturesUnordered::new();
        if !is_direct && coordinator.peer(node).is_connected() {
            probes.push(failover::probe(coordinator, node));
        }
        let owners = self.owners();
        let timeout = self.indirect_probe_timeout(&owners);
        for owner in owners {
            if owner != node && owner != coordinator.id && self.link_quality(owner) < LinkQuality::Silent {
                let report = self.query(owner, Some(node), CallOptions::internal(timeout));
                probes.push(Box::pin(async {
                    matches!(report.await, Ok(OwnerReport { probed: Some(Probed::Responded(_)), .. }))
                }));
            }
        }
        while let Some(has_responded) = probes.next().await {
            if has_responded {
                coverage::reached(Branch::AtomicWaiterProbedIndirectly);
                return true;
            }
        }
        false
    }

    /// Returns the time that this node's store and links would add to a batch.
    pub(super) fn delay(&self) -> Delay {
        let coordinator = &self.coordinator;
        let owners = self.owners();
        let is_usable = owners.contains(&coordinator.id)
            && fitness(coordinator, coordinator.id) != Fitness::Unhealthy
            && !coordinator.env.is_stopping();
        let Some(link_delay) = self.link_delay(&owners).filter(|_| is_usable) else { return Delay::UNUSABLE };
        let mut delay = coordinator.replica.store_latency() + link_delay;
        if coordinator.replica.may_lose_data() || coordinator.replica.recurring_error().is_some() {
            delay += UNRELIABLE_STORE_DELAY;
        }
        to_delay(delay)
    }

    /// Returns the time that the links to the nearest majority of working owners add to a batch, if this node reaches one.
    fn link_delay(&self, owners: &[NodeId]) -> Option<Duration> {
        let coordinator = &self.coordinator;
        let mut delays: SmallVec<[Duration; 5]> = SmallVec::new();
        for node in owners.iter().copied() {
            let peer = coordinator.peer(node);
            if node == coordinator.id || coordinator.serves(node, ReadScope::Any) && !peer.seems_stopped() {
                // A congested link loses packets because this node fills it, which any sequencer would do.
                let loss = if peer.is_congested() { 0.0 } else { peer.loss().clamp(0.0, 1.0) };
                let retransmissions = RETRANSMISSION_DELAY.mul_f64(loss);
                delays.push(BATCH_ROUND_TRIPS * peer.rtt().unwrap_or_default() + retransmissions);
            }
        }
        delays.sort_unstable();
        delays.get(owners.len() / 2).copied()
    }

    /// Checks whether the sequencer has recently announced a long batch.
    pub(super) fn is_busy(&self) -> bool {
        self.busy_until.lock().is_some_and(|until| Instant::now() < until)
    }

    /// Tells the other owners that this node's sequencer runs a long batch, unless it has just done so. A successor would
    /// have to repeat that batch, and would be as slow to respond.
    pub(super) fn announce_long_batch(self: &Arc<Self>) {
        let timeout = self.coordinator.timeouts.replica;
        let now = Instant::now();
        let mut busy_until = self.busy_until.lock();
        if busy_until.is_some_and(|until| now + timeout * 2 / 3 < until) {
            return;
        }
        *busy_until = Some(now + timeout);
        drop(busy_until);
        self.announce();
    }

    /// Withdraws the announcement of a long batch, if there is one.
    pub(super) fn end_long_batch(self: &Arc<Self>) {
        let was_busy = self.busy_until.lock().take().is_some();
        if was_busy {
            self.announce();
        }
    }

    /// Exchanges terms with the other owners in the background.
    pub(super) fn announce(self: &Arc<Self>) {
        let elector = self.clone();
        self.coordinator.env.spawn("atomic-announce", async move {
            let coordinator = &elector.coordinator;
            let options = CallOptions::internal(coordinator.timeouts.replica);
            let others = elector.owners().into_iter().filter(|owner| *owner != coordinator.id);
            // An owner that misses this query learns the term from its next bundle, probe or poll.
            join_all(others.map(|owner| elector.query(owner, None, options))).await;
        });
    }
}

fn to_delay(duration: Duration) -> Delay {
    u32::try_from(millis(duration)).map_or(Delay::UNUSABLE, Delay)
}
