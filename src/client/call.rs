//! Drives one operation through attempts at several nodes until it completes or its deadline passes.
//!
//! 1. The operation waits until the [concurrency window](crate::window) admits it, and is sent to the best node.
//! 2. Halfway through the hedging delay, the driver records how many packets it has received from the node.
//! 3. At the end of the delay, another node is tried in parallel: as a *failover* if the first node has sent nothing
//!    since step 2, or as a *hedge* if it is alive but slower than usual. Budgets limit how often both happen.
//!    A batch of writes fails over only if its node ignores a ping that another node responds to.
//!    Neither happens while a large reply is arriving. If two such replies arrive, the one that is behind is cancelled.
//! 4. After a retryable error or a lost connection, the next node is tried. Once all nodes have been tried, a new round
//!    starts after a backoff.
//! 5. If a node reports that too many of the key's owners are down, and they do not respond to this client either, the
//!    operation fails without waiting for its deadline.
//! 6. A node that reports a rate limit is healthy, so the same node is tried again after the delay that it returned.
//!
//! The [`Operation`] decides what to send and when the replies are sufficient, and `NodeOrder` supplies the nodes.
//! Dropping the future cancels all attempts and discards their replies.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::Env;
use dynamomini_common::meter::micros;
use dynamomini_model::types::{Namespace, TraceId};
use dynamomini_transport::NetError;
use dynamomini_transport::link::LinkState;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Request, Traced};
use rand::RngExt;
use tokio::sync::{AcquireError, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::Instrument;

use crate::choose::NodeState;
use crate::discovery::Discovery;
use crate::error::{ClientError, Unreachable, failure_reason};
use crate::hedge::{HedgePolicy, RequestShape};
use crate::limits;
use crate::metrics::OperationKind;
use crate::order::{BETWEEN_SITES_RTT, NodeOrder};
use crate::race::{Attempt, AttemptError, AttemptReason, Race, SentItems};
use crate::route::Routes;
use crate::runtime::HomeRuntime;
use crate::target::Target;
use crate::ttl::TtlAdjuster;
use crate::window::{Slot, Window};

const LOG_TARGET: &str = "dynamomini::client::call";

/// Minimum time to wait for a node that is not connected yet, before another node is tried. The time is short so that a
/// dead node does not stall a new client.
const CONNECT_WAIT_MIN: Duration = Duration::from_millis(100);
/// Maximum time to wait for a node that is not connected yet, before another node is tried. The limit also applies to
/// requests that normally get a longer delay.
const CONNECT_WAIT_MAX: Duration = Duration::from_millis(300);
/// Maximum time to postpone another attempt while the connections to the other owners are being established.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Latency penalty recorded for a node that rejects a request as overloaded, in microseconds.
const OVERLOAD_PENALTY_US: u64 = 200_000;
/// Mean backoff after the request has failed once on every node. The backoff doubles with each further round of
/// attempts, and has full jitter.
const BACKOFF: Duration = Duration::from_millis(20);
/// Maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A rate-limited request is retried only if at least this much time remains before the deadline. With less time, a
/// write could time out with an uncertain outcome, which is worse than returning the rate limit error.
const RATE_LIMIT_MARGIN: Duration = Duration::from_millis(100);

/// An operation that is sent repeatedly until it has a final result.
pub(crate) trait Operation {
    /// Returns the kind and size of the operation.
    fn shape(&self) -> RequestShape;
    /// Returns the request type and the namespace, for tracing.
    fn describe(&self) -> (&'static str, Option<&Namespace>);
    /// Builds the request for the items that have no final result yet.
    fn request(&self) -> (Request, SentItems);
    /// Handles a reply. Returns `None` if the operation is complete, or the error that calls for a retry. `order`
    /// relates the attempt that got the reply to the operation's other attempts.
    ///
    /// # Errors
    /// Fails if retrying cannot help.
    fn on_reply(
        &mut self,
        sent: &SentItems,
        order: AttemptOrder,
        reply: Reply,
    ) -> Result<Option<ServeError>, ClientError>;
    /// Notifies the operation that the next request duplicates an earlier one, which may still be in flight.
    fn on_duplicate(&mut self) {}
    /// Notifies the operation that a request without a reply may have been executed. Returns `true` if the operation is
    /// a write, whose outcome is then uncertain.
    fn on_missing_reply(&mut self) -> bool {
        false
    }
}

/// The position of an attempt among the attempts of a conditional write. It determines whether a failed condition is
/// the final result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptOrder {
    /// The attempt supersedes all others, so none of them can be applied after its condition has failed.
    Latest,
    /// A later attempt exists, which may still be applied.
    Superseded,
    /// The attempts are not numbered, so any other attempt may still be applied.
    Unordered,
}

/// State shared by all operations of one client.
#[derive(Debug)]
pub(crate) struct Calls {
    pub(crate) routes: Arc<Routes>,
    pub(crate) hedge_policy: HedgePolicy,
    /// Limits the operations in flight: see [`limits::CLIENT_OPERATIONS_MAX`].
    pub(crate) permits: Semaphore,
    /// Limits the small reads and writes among them to what the cluster completes in time.
    pub(crate) window: Window,
    pub(crate) scope: Env,
    /// `None` if the application has supplied the endpoint and its environment.
    pub(crate) runtime: Option<HomeRuntime>,
    /// `None` if the client is returned only once it has a cluster view.
    pub(crate) discovery: Option<Arc<Discovery>>,
}

impl Calls {
    pub(crate) fn new(
        routes: Arc<Routes>,
        hedge_policy: HedgePolicy,
        scope: Env,
        runtime: Option<HomeRuntime>,
        discovery: Option<Arc<Discovery>>,
    ) -> Self {
        let permits = Semaphore::new(limits::CLIENT_OPERATIONS_MAX);
        Self { routes, hedge_policy, permits, window: Window::default(), scope, runtime, discovery }
    }

    /// Waits until a client from `connect_lazy` has its first cluster view. Returns at once for any other client.
    pub(crate) async fn wait_for_view(&self, deadline: Instant) -> Result<(), ClientError> {
        let Some(discovery) = &self.discovery else { return Ok(()) };
        self.check_runtime()?;
        // Boxed to keep this future small, because most operations do not wait.
        Box::pin(discovery.wait(&self.routes, &self.scope, deadline)).await
    }

    /// Fails if the client cannot work because a tokio runtime is missing.
    pub(crate) fn check_runtime(&self) -> Result<(), ClientError> {
        self.runtime.as_ref().map_or(Ok(()), |runtime| runtime.check().map(drop))
    }

    /// Returns the number of operations in flight. A large operation counts as several.
    pub(crate) fn in_flight(&self) -> usize {
        limits::CLIENT_OPERATIONS_MAX.saturating_sub(self.permits.available_permits())
    }

    /// Waits until an operation may be sent. Fails if too little time would then remain to complete it.
    pub(super) async fn admit(&self, shape: RequestShape, deadline: Instant) -> Result<Admitted<'_>, ClientError> {
        if let Some(runtime) = &self.runtime {
            runtime.wait_until_running(deadline).await?;
        }

        let units = 1 + (shape.bytes / limits::CLIENT_OPERATION_BYTES).min(limits::CLIENT_OPERATIONS_MAX - 1);
        let units = u32::try_from(units).unwrap_or(u32::MAX);
        // The latency of a large or administrative request says nothing about load, and such a request must neither
        // wait for small ones nor hold them up.
        let needs_slot = shape.kind != OperationKind::Other && shape.bytes <= limits::LANE_FRAME_MAX;
        if let Ok(permits) = self.permits.try_acquire_many(units) {
            let slot = if needs_slot { self.window.try_enter() } else { None };
            if slot.is_some() == needs_slot {
                return Ok(Admitted { permits, slot });
            }
        }

        self.routes.meter.waits.increment();
        let timeout = deadline.saturating_duration_since(Instant::now());
        let wait = async {
            // The permits come first, because closing the client waits for the operations that hold permits.
            let permits = self.permits.acquire_many(units).await?;
            let slot = if needs_slot { Some(self.window.enter().await?) } else { None };
            Ok::<_, AcquireError>(Admitted { permits, slot })
        };
        // Boxed to keep this future small, because most operations do not wait.
        match Box::pin(timeout_at(deadline, wait)).await {
            Ok(Err(_)) => Err(ClientError::Closed),
            // A write that is sent shortly before its deadline would end with an uncertain outcome.
            Ok(Ok(admitted)) if Instant::now() + self.window.time_needed().min(timeout / 2) < deadline => Ok(admitted),
            Ok(Ok(_)) | Err(_) => {
                let reason = "the request was not sent, because this client has more operations waiting than the \
                    cluster completes within their timeout";
                let tried = vec![("this client".to_owned(), reason.to_owned())];
                Err(ClientError::Unreachable(Unreachable { timed_out: true, maybe: false, tried, trace: None }))
            }
        }
    }
}

/// The capacity that an operation holds while it is in flight.
pub(super) struct Admitted<'a> {
    pub(super) permits: SemaphorePermit<'a>,
    pub(super) slot: Option<Slot<'a>>,
}

/// The deadline, trace ID and retry mode of one operation.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) calls: &'a Calls,
    pub(crate) deadline: Instant,
    /// The trace ID under which all nodes log the request.
    pub(crate) trace: TraceId,
    /// Whether each node is tried at most once.
    pub(crate) once: bool,
    /// Whether the operation keeps retrying although the owners are known to be down.
    pub(crate) waits_for_owners: bool,
}

impl<'a> Call<'a> {
    /// Sends a request that succeeds or fails as a whole.
    pub(crate) async fn send(&self, order: NodeOrder<'a>, request: Request) -> Result<Reply, ClientError> {
        let mut operation = SingleRequest { request, reply: None };
        self.run(order, &mut operation).await.map_err(|error| error.with_trace(self.trace))?;
        operation.reply.ok_or_else(unexpected)
    }

    /// Sends attempts until the operation is complete.
    ///
    /// # Errors
    /// Returns the error that applies to all items without a final result.
    pub(crate) async fn run(
        &self,
        mut order: NodeOrder<'a>,
        operation: &mut impl Operation,
    ) -> Result<(), ClientError> {
        let called_at = Instant::now();
        if order.view().is_none() {
            self.calls.wait_for_view(self.deadline).await?;
            order.next_round();
        }
        let shape = operation.shape();
        let Admitted { permits: _permits, slot } = self.calls.admit(shape, self.deadline).await?;
        let started = Instant::now();
        self.calls.hedge_policy.on_operation();

        let (verb, namespace) = operation.describe();
        let span = tracing::debug_span!(
            target: LOG_TARGET, "operation", request = %self.trace, verb, namespace = namespace.map(display)
        );
        let outcome = OperationDriver::new(*self, order, shape, slot, called_at).run(operation).instrument(span).await;
        self.calls.routes.meter.record_operation(shape.kind, started.elapsed(), &outcome);
        outcome
    }
}

/// The action to take when the driver's timer fires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Timer {
    /// Half of the hedging delay has passed. Record how many packets each node has sent so far, to detect later whether
    /// the node has gone silent. The duration is the rest of the hedging delay.
    Sample(Duration),
    /// The hedging delay has passed.
    Hedge,
    /// The backoff after a failure has passed.
    Retry,
}

/// The state machine of one operation.
struct OperationDriver<'a> {
    call: Call<'a>,
    order: NodeOrder<'a>,
    shape: RequestShape,
    /// The operation's place in the concurrency window. It is given up early if the operation is held up by a failure
    /// and not by load.
    slot: Option<Slot<'a>>,
    race: Race,
    failures: Failures,
    /// The time at which the application started the operation. TTLs and the age of a retry are counted from this time.
    called_at: Instant,
    /// The time of the next timer. `next_timer` says what the timer means.
    wake_at: Instant,
    next_timer: Timer,
    /// The node to try again when the timer fires, because it reported a rate limit.
    rate_limited_by: Option<Arc<Target>>,
    round: u32,
    /// Whether a request may have reached a node. The flag is reset whenever the timer triggers an attempt. If no
    /// request reached a node, a retry adds no load and is not charged to the retry budget.
    may_have_reached_node: bool,
    round_counts: RoundCounts,
    /// The number of the latest attempt. `None` if the operation has no conditional write, or if its attempts cannot be
    /// numbered.
    attempt_number: Option<u8>,
    /// The time that the latest attempt gets at least, before another one supersedes it.
    attempt_time_min: Duration,
    /// Whether all nodes were silent at the last check of a batch of writes.
    were_all_silent: bool,
}

/// The attempts that have ended in one round. A round is one pass through all nodes that may serve the request.
#[derive(Default)]
struct RoundCounts {
    ended: u32,
    /// The attempts whose connection was rejected during the handshake.
    refused: u32,
    /// The attempts that failed because a store is full.
    full: u32,
}

impl<'a> OperationDriver<'a> {
    fn new(
        call: Call<'a>,
        order: NodeOrder<'a>,
        shape: RequestShape,
        slot: Option<Slot<'a>>,
        called_at: Instant,
    ) -> Self {
        Self {
            call,
            order,
            shape,
            slot,
            race: Race::default(),
            failures: Failures::default(),
            called_at,
            wake_at: call.deadline,
            next_timer: Timer::Hedge,
            rate_limited_by: None,
            round: 1,
            may_have_reached_node: false,
            round_counts: RoundCounts::default(),
            attempt_number: shape.exclusive.then_some(0),
            attempt_time_min: Duration::ZERO,
            were_all_silent: false,
        }
    }

    /// Returns whether an acknowledged write must be resent with the retry flag (see `resend_with_retry_flag`). That is the
    /// case if the acknowledged attempt did not carry the flag, and another attempt is in flight or may have been
    /// applied.
    fn must_resend_with_retry_flag(&self, attempt: &Attempt, reply: &Reply) -> bool {
        let Reply::Put(outcomes) = reply else { return false };
        let has_duplicate = !self.race.is_empty() || self.failures.may_have_applied;
        has_duplicate && !attempt.is_retry && outcomes.iter().any(Result::is_ok)
    }

    /// Resends an acknowledged write to the same node with the retry flag set.
    ///
    /// Another attempt at the same write may be delayed at a node that is cut off from the other nodes. To discard that
    /// duplicate when it finally arrives, the owners must still know its request ID. They keep the ID for long enough
    /// only if they have received the write with the retry flag. The client therefore reports success only after an
    /// attempt with the retry flag has been acknowledged. The acknowledgement may be for the resent write, or for an
    /// earlier attempt that also carried the flag.
    fn resend_with_retry_flag(&mut self, operation: &mut impl Operation, attempt: Attempt) {
        let latency = self.record_response(&attempt);
        self.call.calls.hedge_policy.record_latency(self.shape, latency);

        self.failures.may_have_applied |= operation.on_missing_reply();
        let message = "the write was stored, but no quorum confirmed the follow-up request that deduplicates its \
            retries";
        self.failures.tried.push(("this client".to_owned(), message.to_owned()));
        self.start(operation, attempt.target, AttemptReason::RetryMarker, Instant::now());
    }

    /// Records that a node responded, and returns the attempt's latency.
    fn record_response(&self, attempt: &Attempt) -> Duration {
        let now_us = self.routes().now_us();
        let latency = now_us.saturating_sub(attempt.started_us);
        self.routes().record_response(&attempt.target, now_us);
        attempt.target.load.record_latency(latency, now_us / 1_000);
        Duration::from_micros(latency)
    }

    async fn run(mut self, operation: &mut impl Operation) -> Result<(), ClientError> {
        self.try_next_node(operation, AttemptReason::First)?;
        let mut timer = std::pin::pin!(sleep_until(self.next_wakeup()));

        loop {
            let ended = tokio::select! {
                biased;
                ended = self.race.next() => Some(ended),
                () = &mut timer => None,
            };

            match ended {
                Some((attempt, Ok(reply))) if self.must_resend_with_retry_flag(&attempt, &reply) => {
                    self.resend_with_retry_flag(operation, attempt)
                }
                Some((attempt, Ok(reply))) => {
                    if self.on_response(operation, &attempt, reply)? {
                        self.finish_slot();
                        return Ok(());
                    }
                }
                Some((attempt, Err(failure))) => self.on_attempt_error(operation, &attempt, failure)?,
                None if timer.deadline() < self.wake_at => self.finish_slot(),
                None => self.on_timer(operation)?,
            }

            if timer.deadline() != self.next_wakeup() {
                timer.as_mut().reset(self.next_wakeup());
            }
        }
    }

    /// Returns the time of the next timer, or the time at which the slot expires if that is earlier.
    fn next_wakeup(&self) -> Instant {
        self.slot.as_ref().map_or(self.wake_at, |slot| slot.expires_at().min(self.wake_at))
    }

    fn finish_slot(&mut self) {
        if let Some(slot) = self.slot.take() {
            slot.finish();
        }
    }

    fn routes(&self) -> &'a Arc<Routes> {
        &self.call.calls.routes
    }

    /// Starts an attempt at the next node. After the last node, backs off before the next round or gives up.
    fn try_next_node(&mut self, operation: &mut impl Operation, reason: AttemptReason) -> Result<(), ClientError> {
        let now = Instant::now();
        while let Some(target) = self.order.next() {
            if !self.race.contains(&target) {
                if !self.race.is_empty() {
                    operation.on_duplicate();
                }
                self.start(operation, target, reason, now);
                return Ok(());
            }
        }

        let RoundCounts { ended, refused, full } = self.round_counts;
        let is_round_over = self.race.is_empty() && ended > 0;
        if is_round_over && refused == ended && !self.failures.may_have_applied {
            return Err(ClientError::Refused(std::mem::take(&mut self.failures.tried)));
        }
        // Every node has reported full stores, so a retry cannot help.
        if is_round_over && full == ended {
            return Err(self.give_up(false));
        }

        if self.call.once {
            self.wake_at = self.call.deadline;
            return if self.race.is_empty() { Err(self.give_up(false)) } else { Ok(()) };
        }

        self.schedule_retry(now);
        self.round += 1;
        self.round_counts = RoundCounts::default();
        self.order.next_round();
        Ok(())
    }

    fn start(&mut self, operation: &impl Operation, target: Arc<Target>, reason: AttemptReason, now: Instant) {
        let round_trip = target.link.rtt().unwrap_or_default();
        if let Some(slot) = &mut self.slot {
            slot.set_round_trip(if self.order.crosses_sites { round_trip.max(BETWEEN_SITES_RTT) } else { round_trip });
        }

        let delay = self.call.calls.hedge_policy.failover_delay(self.shape);
        let delay = delay.map(|delay| match target.link.state() {
            // No response can be expected in less than two round trips.
            LinkState::Up => delay.max(round_trip * 2),
            _ => delay.clamp(CONNECT_WAIT_MIN, CONNECT_WAIT_MAX),
        });

        self.send(target, reason, operation.request());

        let can_hedge = self.race.has_free_slot() && !self.order.is_single();
        (self.wake_at, self.next_timer) = match delay.filter(|_| can_hedge) {
            Some(delay) => ((now + delay / 2).min(self.call.deadline), Timer::Sample(delay / 2)),
            None => (self.call.deadline, Timer::Hedge),
        };
    }

    fn send(&mut self, target: Arc<Target>, reason: AttemptReason, (mut request, sent): (Request, SentItems)) {
        let ttls = TtlAdjuster::for_request(&request, self.called_at, self.order.view());
        let is_repeated = !self.race.is_empty() || self.failures.may_have_applied;
        // Only the retry flag shows whether any item of a batch may have been applied.
        let step = u8::from(is_repeated || request.as_write().is_some_and(|put| put.retry));
        self.attempt_number = self.attempt_number.and_then(|number| number.checked_add(step));
        request.set_attempt(self.attempt_number);
        self.routes().meter.attempts.increment();
        self.race.start(
            Attempt::new(target, reason, sent, is_repeated, self.attempt_number, self.routes().now_us()),
            self.call.deadline,
            Traced { trace: self.call.trace, layout: None, request },
            ttls,
            self.called_at,
        );
    }

    /// Schedules the next retry after a jittered exponential backoff.
    fn schedule_retry(&mut self, now: Instant) {
        self.wake_at = (now + self.backoff(BACKOFF_MAX)).min(self.call.deadline);
        self.next_timer = Timer::Retry;
    }

    /// Returns a random delay whose upper bound doubles with each round, up to `max`.
    fn backoff(&self, max: Duration) -> Duration {
        let backoff = BACKOFF.saturating_mul(1 << self.round.min(10)).min(max);
        backoff.mul_f64(self.call.calls.scope.rng("client-pause").random_range(0.0..1.0))
    }

    /// Schedules another attempt at a node that reported a rate limit, or gives up if the deadline is too close.
    fn on_rate_limit(&mut self, attempt: &Attempt, error: ServeError, delay: Duration) -> Result<(), ClientError> {
        // The rejection shows that the node is alive, but says nothing about its latency.
        self.routes().record_response(&attempt.target, self.routes().now_us());
        self.routes().meter.overloads.increment();
        self.failures.record_error_reply(&attempt.target, error);
        self.slot = None;
        if !self.race.is_empty() {
            self.watch_remaining_attempts();
            return Ok(());
        }

        let earliest = Instant::now() + delay;
        let margin = RATE_LIMIT_MARGIN + 4 * attempt.target.link.rtt().unwrap_or_default();
        let slack = self.call.deadline.saturating_duration_since(earliest + margin);
        if self.call.once || slack.is_zero() {
            return Err(self.give_up(true));
        }

        // The node returns the same delay to all rate-limited operations. Add a random backoff so that they do not all
        // retry at the same moment.
        self.wake_at = earliest + self.backoff(slack.min(BACKOFF_MAX));
        self.round += 1;
        self.rate_limited_by = Some(attempt.target.clone());
        Ok(())
    }

    /// Handles a reply and returns whether the operation is complete.
    fn on_response(
        &mut self,
        operation: &mut impl Operation,
        attempt: &Attempt,
        reply: Reply,
    ) -> Result<bool, ClientError> {
        if !self.race.is_empty() {
            // Even if this node rejects the write, a concurrent attempt may apply it.
            self.failures.may_have_applied |= operation.on_missing_reply();
        }
        let order = match self.attempt_number {
            Some(latest) if attempt.number == Some(latest) => AttemptOrder::Latest,
            Some(_) => AttemptOrder::Superseded,
            None => AttemptOrder::Unordered,
        };
        let is_inconclusive = order == AttemptOrder::Superseded && reply.depends_on_later_attempts();
        let result = operation.on_reply(&attempt.sent, order, reply);
        if let Ok(Some(error)) = &result
            && let Some(delay) = error.retry_after()
        {
            return self.on_rate_limit(attempt, error.clone(), delay).map(|()| false);
        }

        let latency = self.record_response(attempt);
        if is_inconclusive {
            // Only the latest attempt can confirm a failed condition. If each attempt were repeated as early as this one
            // was, none of them would still be the latest at its end.
            self.attempt_time_min = self.attempt_time_min.max(2 * latency);
        }
        if matches!(&result, Ok(Some(error)) if error.is_node_overloaded()) {
            // Rejections are fast. Record a penalty, so that an overloaded node does not attract more traffic.
            attempt
                .target
                .load
                .record_latency(OVERLOAD_PENALTY_US.max(micros(latency)), self.routes().now_us() / 1_000);
            self.routes().meter.overloads.increment();
            if let Some(slot) = &mut self.slot {
                slot.record_rejection();
            }
        } else if matches!(&result, Ok(Some(_))) {
            self.finish_slot();
        }

        match result {
            Ok(None) => {
                self.call.calls.hedge_policy.record_latency(self.shape, latency);
                match attempt.reason {
                    AttemptReason::First | AttemptReason::RetryMarker => {}
                    AttemptReason::Hedge => self.routes().meter.hedges_won.increment(),
                    AttemptReason::Failover | AttemptReason::Retry => self.call.calls.hedge_policy.refund_retry(),
                }
                return Ok(true);
            }
            Ok(Some(error)) => {
                // The node may be on the smaller side of a partition, so its word counts only if this client cannot reach
                // those owners either.
                let down = error.down_owners();
                let is_hopeless = !down.is_empty() && !down.iter().any(|owner| self.order.may_reach(owner));
                self.round_counts.full += u32::from(error.is_full());
                self.failures.record_error_reply(&attempt.target, error);
                if is_hopeless && !self.call.waits_for_owners {
                    return Err(self.give_up(false));
                }
            }
            Err(error) => return Err(error.uncertain_if(self.failures.may_have_applied)),
        }

        self.may_have_reached_node = true;
        self.round_counts.ended += 1;
        if !self.race.is_empty() {
            self.watch_remaining_attempts();
            return Ok(false);
        }

        if self.call.once || self.call.calls.hedge_policy.try_spend_retry(self.routes().now_us()) {
            self.routes().meter.retries.increment();
            self.try_next_node(operation, AttemptReason::Retry)?;
        } else {
            self.routes().meter.retries_denied.increment();
            self.schedule_retry(Instant::now());
        }
        Ok(false)
    }

    /// Handles an attempt that failed without a reply.
    fn on_attempt_error(
        &mut self,
        operation: &mut impl Operation,
        attempt: &Attempt,
        failure: AttemptError,
    ) -> Result<(), ClientError> {
        let error = match failure {
            AttemptError::Permanent(error) => return Err(error.uncertain_if(self.failures.may_have_applied)),
            AttemptError::Link(error) => error,
            AttemptError::Overtaken => {
                self.failures.may_have_applied |= operation.on_missing_reply();
                self.watch_remaining_attempts();
                return Ok(());
            }
        };
        if Instant::now() < self.call.deadline {
            self.routes().mark_suspect(&attempt.target);
        }

        self.round_counts.ended += 1;
        self.round_counts.refused += u32::from(matches!(error, NetError::Refused { .. }));
        if !error.surely_not_executed() {
            self.may_have_reached_node = true;
            self.failures.may_have_applied |= operation.on_missing_reply();
            operation.on_duplicate();
        }

        self.failures.record_failure(&attempt.target, failure_reason(error));
        self.finish_slot();
        if Instant::now() >= self.call.deadline {
            // Another attempt may have reached its node.
            self.failures.may_have_applied |= !self.race.is_empty() && operation.on_missing_reply();
            return Err(self.give_up(true));
        }
        // The failed node is no longer working on the request, so this retry adds no load and needs no budget.
        if self.race.is_empty() {
            return self.try_next_node(operation, AttemptReason::Retry);
        }
        self.watch_remaining_attempts();
        Ok(())
    }

    /// Restarts the failover timer after an attempt has ended. No timer runs while the maximum number of attempts is in
    /// flight, and the remaining attempts may all be at unresponsive nodes.
    fn watch_remaining_attempts(&mut self) {
        let delay = self.call.calls.hedge_policy.failover_delay(self.shape);
        if let Some(delay) = delay.filter(|_| self.wake_at == self.call.deadline && !self.call.once) {
            self.wake_at = (Instant::now() + delay / 2).min(self.call.deadline);
            self.next_timer = Timer::Sample(delay / 2);
        }
    }

    /// Handles the timer: gives up at the deadline, or decides whether to hedge, fail over or retry.
    fn on_timer(&mut self, operation: &mut impl Operation) -> Result<(), ClientError> {
        let now = Instant::now();
        if now >= self.call.deadline {
            self.finish_slot();
            self.failures.may_have_applied |= !self.race.is_empty() && operation.on_missing_reply();
            return Err(self.give_up(true));
        }

        if let Some(target) = self.rate_limited_by.take() {
            // The node did no work for the rejected attempt, so this attempt needs no retry budget.
            self.routes().meter.retries.increment();
            self.start(operation, target, AttemptReason::First, now);
            return Ok(());
        }

        let now_us = self.routes().now_us();
        if let Some(reply) = self.race.arriving_reply() {
            self.race.sample_packets(now_us);
            self.wake_at = reply.stalls_at.min(self.call.deadline);
            return Ok(());
        }

        if let Timer::Sample(remaining) = self.next_timer {
            self.race.sample_packets(now_us);
            if self.shape.is_write_batch() {
                self.ping_nodes();
            }
            self.wake_at = (now + remaining).min(self.call.deadline);
            self.next_timer = Timer::Hedge;
            return Ok(());
        }

        let remaining = self.attempt_time_min.saturating_sub(self.race.since_last_attempt(now_us));
        if !self.race.is_empty() && !remaining.is_zero() {
            self.wake_at = (now + remaining).min(self.call.deadline);
            return Ok(());
        }

        let silent = self.race.is_silent();
        if self.next_timer == Timer::Hedge
            && (self.postpone_if_early(now, now_us) || !silent && !self.is_slow_or_postpone(now, now_us))
        {
            return Ok(());
        }

        if self.next_timer == Timer::Hedge && silent && self.postpone_if_all_silent(now, now_us) {
            return Ok(());
        }

        let hedge_policy = &self.call.calls.hedge_policy;
        let meter = &self.routes().meter;
        let (reason, allowed) = match self.next_timer {
            Timer::Retry if !self.may_have_reached_node => (AttemptReason::Retry, true),
            Timer::Retry => (AttemptReason::Retry, hedge_policy.try_spend_retry(now_us)),
            Timer::Hedge if silent => (AttemptReason::Failover, hedge_policy.try_spend_retry(now_us)),
            Timer::Hedge | Timer::Sample(_) => {
                let is_overdue = self.race.since_last_attempt(now_us) >= self.hedge_delay_max();
                let allowed = hedge_policy.try_spend_hedge(self.shape, now_us)
                    || is_overdue && hedge_policy.try_spend_reserve(self.shape, now_us);
                (AttemptReason::Hedge, allowed)
            }
        };

        match (reason, allowed) {
            (AttemptReason::Failover, true) => meter.failovers.increment(),
            (AttemptReason::Hedge, true) => meter.hedges.increment(),
            (AttemptReason::Hedge, false) => meter.hedges_denied.increment(),
            (_, true) => meter.retries.increment(),
            (_, false) => meter.retries_denied.increment(),
        }

        for attempt in self.race.attempts() {
            attempt.target.load.record_latency(now_us.saturating_sub(attempt.started_us), now_us / 1_000);
            if reason == AttemptReason::Failover {
                self.routes().mark_suspect(&attempt.target);
            }
        }
        tracing::debug!(
            target: LOG_TARGET, request = %self.call.trace, ?reason, allowed, round = self.round,
            "operation needs another attempt"
        );

        if !allowed && self.next_timer == Timer::Hedge {
            // The budget does not allow another attempt yet. Double the wait each time, so that the operations that are
            // waiting for the budget do not waste CPU time by checking it constantly.
            let waited = self.race.since_last_attempt(now_us);
            self.wake_at = (now + waited.max(BACKOFF)).min(self.call.deadline);
            self.race.sample_packets(now_us);
            return Ok(());
        }

        if !allowed {
            self.schedule_retry(now);
            return Ok(());
        }

        self.may_have_reached_node = false;
        self.try_next_node(operation, reason)
    }

    /// Returns the longest hedging delay. A node can be alive and still unable to finish, so the others must get their turn
    /// before the deadline.
    fn hedge_delay_max(&self) -> Duration {
        self.call.deadline.saturating_duration_since(self.called_at) / 4
    }

    /// Pings the nodes that may serve the request, so that silence tells a dead node from a busy one.
    fn ping_nodes(&self) {
        for target in self.order.all().chain(self.race.attempts().map(|attempt| attempt.target.clone())) {
            self.routes().ping(target);
        }
    }

    /// Postpones the failover of a batch of writes and returns `true`, unless its node was pinged and only other nodes have
    /// responded. Two coordinators would compete for every key, which a cluster that is slow as a whole can least afford.
    fn postpone_if_all_silent(&mut self, now: Instant, now_us: u64) -> bool {
        if !self.shape.is_write_batch() {
            return false;
        }
        let has_alternative = self.order.all().any(|target| self.race.is_outpaced_by(&target));
        // The nodes do not all recover from a common stall at the same moment, so check once more.
        if !std::mem::replace(&mut self.were_all_silent, !has_alternative) && has_alternative {
            return false;
        }

        let delay = self.call.calls.hedge_policy.failover_delay(self.shape).unwrap_or_default();
        self.wake_at = (now + (delay / 2).max(BACKOFF)).min(self.call.deadline);
        self.race.sample_packets(now_us);
        self.ping_nodes();
        true
    }

    /// Returns whether the latest attempt has been in flight for longer than the hedging delay. If it has not,
    /// postpones the timer until that delay has passed.
    fn is_slow_or_postpone(&mut self, now: Instant, now_us: u64) -> bool {
        let waited = self.race.since_last_attempt(now_us);
        let delay_max = self.hedge_delay_max();
        // A second attempt is safe for a conditional write too, if its attempts are numbered.
        let is_numbered = self.attempt_number.is_some() && self.shape.bytes <= limits::LANE_FRAME_MAX;
        let hedge_delay = self.call.calls.hedge_policy.hedge_delay(self.shape).map(|delay| delay.min(delay_max));
        let remaining = match hedge_delay.or(is_numbered.then_some(delay_max)) {
            Some(hedge_delay) => hedge_delay.saturating_sub(waited),
            None => Duration::MAX,
        };

        // Meanwhile, keep checking for an unresponsive node at growing intervals.
        self.wake_at = (now + remaining.min(waited.max(BACKOFF))).min(self.call.deadline);
        self.race.sample_packets(now_us);
        remaining.is_zero()
    }

    /// Postpones the timer and returns `true` if it is too early to expect a reply, judging by the round-trip time to
    /// the other owners. A coordinator sends nothing while it waits for distant replicas, and that silence must not
    /// trigger a failover.
    fn postpone_if_early(&mut self, now: Instant, now_us: u64) -> bool {
        let round_trips = match self.shape.kind {
            OperationKind::Read => 1.5,
            // A second attempt at a write slows down the first attempt. Estimate how long the second attempt would
            // take, and wait that long before starting it.
            OperationKind::Write => 3.0,
            OperationKind::Other => return false,
        };
        if !self.race.attempts().any(|attempt| attempt.target.state() == NodeState::Ready) {
            return false;
        }

        let waited = self.race.since_last_attempt(now_us);
        let expected = self.order.nearest_rtt().map_or(HANDSHAKE_WAIT_MAX, |rtt| rtt.mul_f64(round_trips));
        let remaining = expected.saturating_sub(waited);
        if !remaining.is_zero() {
            // Check again before `remaining` has passed. In the meantime, a handshake with another owner may complete,
            // or another request may discover that the current node is dead.
            self.wake_at = (now + remaining.min(waited.max(BACKOFF))).min(self.call.deadline);
            self.race.sample_packets(now_us);
        }
        !remaining.is_zero()
    }

    /// Builds the final error, counting the attempts still in flight as timed out.
    fn give_up(&mut self, timed_out: bool) -> ClientError {
        for attempt in self.race.attempts() {
            self.failures.record_failure(&attempt.target, "no response before the deadline".to_owned());
        }
        std::mem::take(&mut self.failures).give_up(timed_out)
    }
}

/// The failures of the attempts so far.
#[derive(Default)]
struct Failures {
    /// Whether some attempt may have been applied without being acknowledged.
    may_have_applied: bool,
    /// The nodes that were tried, each with its most recent error.
    tried: Vec<(String, String)>,
    /// The most recent error reply from any node.
    last_error: Option<ServeError>,
}

impl Failures {
    fn record_failure(&mut self, target: &Target, message: String) {
        self.tried.retain(|(node, _)| *node != target.label);
        self.tried.push((target.label.clone(), message));
    }

    fn record_error_reply(&mut self, target: &Target, error: ServeError) {
        self.may_have_applied |= error.may_have_applied();
        self.record_failure(target, error.to_string());
        self.last_error = Some(error);
    }

    /// Returns the most informative error:
    ///
    /// - If the last error reply is a quorum failure, that error is returned.
    /// - If the last error reply is a rate limit, or came from the only node that was tried, that error is returned
    ///   too, but only if no attempt may have been applied.
    /// - In all other cases, the error lists the nodes that were tried and their errors.
    fn give_up(self, timed_out: bool) -> ClientError {
        match self.last_error {
            Some(ServeError::Quorum(mut error)) => {
                error.may_appear |= self.may_have_applied;
                ServeError::Quorum(error).into()
            }
            Some(error) if !self.may_have_applied && (self.tried.len() == 1 || error.retry_after().is_some()) => {
                ClientError::Rejected(error)
            }
            _ => {
                let Self { may_have_applied, tried, .. } = self;
                ClientError::Unreachable(Unreachable { timed_out, maybe: may_have_applied, tried, trace: None })
            }
        }
    }
}

/// A request that succeeds or fails as a whole. The client does not track whether it may have been applied.
struct SingleRequest {
    request: Request,
    reply: Option<Reply>,
}

impl Operation for SingleRequest {
    fn shape(&self) -> RequestShape {
        RequestShape { kind: OperationKind::Other, items: 1, bytes: 0, exclusive: false }
    }

    fn describe(&self) -> (&'static str, Option<&Namespace>) {
        (self.request.label(), self.request.namespace())
    }

    fn request(&self) -> (Request, SentItems) {
        (self.request.clone(), None)
    }

    fn on_reply(&mut self, _: &SentItems, _: AttemptOrder, reply: Reply) -> Result<Option<ServeError>, ClientError> {
        match reply {
            Reply::Error(error) if error.is_retryable() => Ok(Some(error)),
            Reply::Error(error) => Err(error.into()),
            reply => {
                self.reply = Some(reply);
                Ok(None)
            }
        }
    }
}

/// Returns the time after which a call starts no further write. In the last tenth of its timeout, that write could end with an
/// uncertain outcome.
pub(crate) fn latest_start(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 10
}

/// Returns the error for a reply whose type does not match the request.
pub(crate) fn unexpected() -> ClientError {
    ClientError::Protocol("a node sent an unexpected reply type; upgrade the node or this client".to_owned())
}
