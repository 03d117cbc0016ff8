//! Drives one operation through attempts at several nodes until it completes or its deadline passes.
//!
//! 1. The operation acquires a concurrency permit and is sent to the best node.
//! 2. Halfway through the hedging delay, the driver samples how many packets the node has sent.
//! 3. At the end of the delay, another node is tried in parallel: as a *failover* if the first node has sent nothing
//!    since the sample, or as a *hedge* if it is alive but slower than usual. Both draw on a budget.
//! 4. After a retryable error or a lost connection, the next node is tried. Once all nodes have been tried, a new round
//!    starts after a backoff.
//!
//! The [`Operation`] decides what to send and when the replies are sufficient, and `Order` supplies the nodes. Dropping
//! the future cancels all attempts and discards their replies.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::Instrument;

use crate::client::choose::Standing;
use crate::client::error::{ClientError, Unreachable};
use crate::client::hedge::{Patience, Size};
use crate::client::lives::Lives;
use crate::client::metrics::Kind;
use crate::client::order::Order;
use crate::client::race::{Attempt, Lost, Race, Reason, Sent};
use crate::client::route::Routes;
use crate::client::target::Target;
use crate::common::env::Env;
use crate::common::limits;
use crate::common::meter::micros;
use crate::model::types::{Namespace, TraceId};
use crate::net::NetError;
use crate::net::link::LinkState;
use crate::wire::rpc::{Reply, Request, ServeError, Traced};

/// Minimum wait for a node that is not connected yet. It is short so that a dead node does not stall a new client.
const CONNECT_PATIENCE: Duration = Duration::from_millis(100);
/// Maximum wait for a node that is not connected yet, however long the request itself may take.
const CONNECT_PATIENCE_MAX: Duration = Duration::from_millis(300);
/// Maximum time to postpone another attempt while the connections to the other owners are being established.
const HANDSHAKE_WAITED: Duration = Duration::from_secs(1);
/// Latency penalty recorded for a node that rejects a request as overloaded, in microseconds.
const OVERLOAD_US: u64 = 200_000;
/// Mean backoff after the first failed round. It doubles each round, with full jitter.
const PAUSE: Duration = Duration::from_millis(20);
/// Maximum backoff.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// An operation that is sent repeatedly until it has a final result.
pub(crate) trait Operation {
    /// Returns the kind and size of the operation.
    fn size(&self) -> Size;
    /// Returns the request type and the namespace, for tracing.
    fn about(&self) -> (&'static str, Option<&Namespace>);
    /// Builds the request for the items that have no final result yet.
    fn request(&self) -> (Request, Sent);
    /// Handles a reply. Returns `None` if the operation is complete, or the error that calls for a retry.
    ///
    /// # Errors
    /// Fails if retrying cannot help.
    fn on_reply(&mut self, sent: &Sent, reply: Reply) -> Result<Option<ServeError>, ClientError>;
    /// Notifies the operation that the next request duplicates an earlier one, which may still be in flight.
    fn repeated(&mut self) {}
    /// Notifies the operation that a request without a reply may have been executed. Returns whether that matters,
    /// which it does only for writes.
    fn unanswered(&mut self) -> bool {
        false
    }
}

/// State shared by all operations of one client.
#[derive(Debug)]
pub(crate) struct Calls {
    pub(crate) routes: Arc<Routes>,
    pub(crate) patience: Patience,
    /// Limits the operations in flight: see [`limits::CLIENT_OPERATIONS_MAX`].
    pub(crate) room: Semaphore,
    pub(crate) scope: Env,
}

impl Calls {
    pub(crate) fn new(routes: Arc<Routes>, patience: Patience, scope: Env) -> Self {
        Self { routes, patience, room: Semaphore::new(limits::CLIENT_OPERATIONS_MAX), scope }
    }

    /// Returns the number of operations in flight. A large operation counts as several.
    pub(crate) fn under_way(&self) -> usize {
        limits::CLIENT_OPERATIONS_MAX.saturating_sub(self.room.available_permits())
    }

    /// Acquires concurrency permits in proportion to the request's size, waiting until the deadline if necessary.
    async fn enter(&self, bytes: usize, deadline: Instant) -> Result<SemaphorePermit<'_>, ClientError> {
        let units = 1 + (bytes / limits::CLIENT_OPERATION_BYTES).min(limits::CLIENT_OPERATIONS_MAX - 1);
        let units = u32::try_from(units).unwrap_or(u32::MAX);
        if let Ok(permit) = self.room.try_acquire_many(units) {
            return Ok(permit);
        }

        self.routes.meter.waits.increment();
        let waited = timeout_at(deadline, self.room.acquire_many(units)).await;

        let why = "as many operations as it may have were under way until the deadline";
        let tried = || vec![("this client".to_owned(), why.to_owned())];
        let late =
            |_| ClientError::Unreachable(Unreachable { timed_out: true, maybe: false, tried: tried(), trace: None });
        waited.map_err(late)?.map_err(|_| ClientError::Closed)
    }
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
}

impl<'a> Call<'a> {
    /// Sends a request that succeeds or fails as a whole.
    pub(crate) async fn send(&self, order: Order<'a>, request: Request) -> Result<Reply, ClientError> {
        let mut whole = Whole { request, reply: None };
        self.run(order, &mut whole).await.map_err(|error| error.of(self.trace))?;
        whole.reply.ok_or_else(unexpected)
    }

    /// Sends attempts until the operation is complete.
    ///
    /// # Errors
    /// Returns the error that applies to all items without a final result.
    pub(crate) async fn run(&self, order: Order<'a>, operation: &mut impl Operation) -> Result<(), ClientError> {
        let asked = Instant::now();
        let size = operation.size();
        let _room = self.calls.enter(size.bytes, self.deadline).await?;
        let began = Instant::now();
        self.calls.patience.began();

        let (verb, namespace) = operation.about();
        let span = tracing::debug_span!("operation", request = %self.trace, verb, namespace = namespace.map(display));
        let outcome = OperationDriver::new(*self, order, size, asked).run(operation).instrument(span).await;
        self.calls.routes.meter.ended(size.kind, began.elapsed(), &outcome);
        outcome
    }
}

/// The meaning of the driver's next timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Due {
    /// Half of the hedging delay has passed, so sample the packet counts. Holds the remaining delay.
    Look(Duration),
    /// The hedging delay has passed.
    Slow,
    /// The backoff after a failure has passed.
    Again,
}

/// The state machine of one operation.
struct OperationDriver<'a> {
    call: Call<'a>,
    order: Order<'a>,
    size: Size,
    race: Race,
    record: Record,
    /// The time of the call, from which TTLs and the age of a retry are counted.
    asked: Instant,
    /// The time of the next timer. `due` says what the timer means.
    wake: Instant,
    due: Due,
    round: u32,
    /// Whether a request may have reached a node since the last timer-driven attempt. If not, a retry needs no budget.
    sent: bool,
    /// The number of attempts that ended in this round, and how many of those were handshake rejections.
    ended: (u32, u32),
}

impl<'a> OperationDriver<'a> {
    fn new(call: Call<'a>, order: Order<'a>, size: Size, asked: Instant) -> Self {
        Self {
            call,
            order,
            size,
            race: Race::default(),
            record: Record::default(),
            asked,
            wake: call.deadline,
            due: Due::Slow,
            round: 1,
            sent: false,
            ended: (0, 0),
        }
    }

    /// Returns whether the reply acknowledges a write attempt that lacked the retry flag, although another attempt is
    /// in flight or may have been applied.
    fn needs_notice(&self, attempt: &Attempt, reply: &Reply) -> bool {
        let Reply::Put(outcomes) = reply else { return false };
        let has_other_copy = !self.race.is_empty() || self.record.maybe;
        // Protocol 1 nodes do not keep request IDs, so a flagged attempt would gain nothing.
        has_other_copy && !attempt.is_repeated && outcomes.iter().any(Result::is_ok) && !self.routes().meets_old_nodes()
    }

    /// Resends an acknowledged write to the same node with the retry flag set.
    ///
    /// A duplicate of the write may be delayed at a node that is cut off from the others. Owners keep the request ID
    /// long enough to discard that duplicate, but only if they have received a flagged attempt. The write therefore
    /// succeeds only once a flagged attempt is acknowledged, either the existing duplicate or this new attempt.
    fn give_notice(&mut self, operation: &mut impl Operation, attempt: Attempt) {
        let took = self.heard(&attempt);
        self.call.calls.patience.answered(self.size, took);

        self.record.maybe |= operation.unanswered();
        let why = "had the write stored, but could tell no quorum that it was sent twice";
        self.record.tried.push(("this client".to_owned(), why.to_owned()));
        self.start(operation, attempt.target, Reason::Notice, Instant::now());
    }

    /// Records that a node responded, and returns the attempt's latency.
    fn heard(&self, attempt: &Attempt) -> Duration {
        let now_us = self.routes().now_us();
        let took = now_us.saturating_sub(attempt.started_us);
        self.routes().heard(&attempt.target, now_us);
        attempt.target.load.took(took, now_us / 1_000);
        Duration::from_micros(took)
    }

    async fn run(mut self, operation: &mut impl Operation) -> Result<(), ClientError> {
        self.ask_next(operation, Reason::First)?;
        let mut timer = std::pin::pin!(sleep_until(self.wake));

        loop {
            let ended = tokio::select! {
                biased;
                ended = self.race.next() => Some(ended),
                () = &mut timer => None,
            };

            match ended {
                Some((attempt, Ok(reply))) if self.needs_notice(&attempt, &reply) => {
                    self.give_notice(operation, attempt)
                }
                Some((attempt, Ok(reply))) => {
                    if self.answered(operation, &attempt, reply)? {
                        return Ok(());
                    }
                }
                Some((attempt, Err(lost))) => self.lost(operation, &attempt, lost)?,
                None => self.wake(operation)?,
            }

            if timer.deadline() != self.wake {
                timer.as_mut().reset(self.wake);
            }
        }
    }

    fn routes(&self) -> &'a Arc<Routes> {
        &self.call.calls.routes
    }

    /// Starts an attempt at the next node. After the last node, backs off before the next round or gives up.
    fn ask_next(&mut self, operation: &mut impl Operation, reason: Reason) -> Result<(), ClientError> {
        let now = Instant::now();
        while let Some(target) = self.order.next() {
            if !self.race.has(&target) {
                if !self.race.is_empty() {
                    operation.repeated();
                }
                self.start(operation, target, reason, now);
                return Ok(());
            }
        }

        if self.race.is_empty() && self.ended.0 > 0 && self.ended.0 == self.ended.1 && !self.record.maybe {
            return Err(ClientError::Refused(std::mem::take(&mut self.record.tried)));
        }

        if self.call.once {
            self.wake = self.call.deadline;
            return if self.race.is_empty() { Err(self.give_up(false)) } else { Ok(()) };
        }

        self.pause(now);
        self.round += 1;
        self.ended = (0, 0);
        self.order.again();
        Ok(())
    }

    fn start(&mut self, operation: &impl Operation, target: Arc<Target>, reason: Reason, now: Instant) {
        let patience = self.call.calls.patience.with(self.size);
        let patience = patience.map(|patience| match target.link.state() {
            // No response can be expected in less than two round trips.
            LinkState::Up => patience.max(target.link.rtt().unwrap_or_default() * 2),
            _ => patience.clamp(CONNECT_PATIENCE, CONNECT_PATIENCE_MAX),
        });

        self.send(target, reason, operation.request(), now);

        let more = self.race.has_room() && !self.order.is_single();
        (self.wake, self.due) = match patience.filter(|_| more) {
            Some(patience) => ((now + patience / 2).min(self.call.deadline), Due::Look(patience / 2)),
            None => (self.call.deadline, Due::Slow),
        };
    }

    fn send(&mut self, target: Arc<Target>, reason: Reason, (request, sent): (Request, Sent), now: Instant) {
        let lives = Lives::of(&request, self.asked, self.order.view());
        let is_repeated = !self.race.is_empty() || self.record.maybe;
        self.routes().meter.attempts.increment();
        self.race.start(
            Attempt::new(target, reason, sent, is_repeated, self.routes().now_us()),
            self.call.deadline.saturating_duration_since(now),
            Traced { trace: self.call.trace, layout: None, request },
            lives,
            self.asked,
        );
    }

    /// Schedules the next retry after a jittered exponential backoff.
    fn pause(&mut self, now: Instant) {
        let longest = PAUSE.saturating_mul(1 << self.round.min(10)).min(PAUSE_MAX);
        let pause = longest.mul_f64(self.call.calls.scope.rng("client-pause").random_range(0.0..1.0));
        self.wake = (now + pause).min(self.call.deadline);
        self.due = Due::Again;
    }

    /// Handles a reply and returns whether the operation is complete.
    fn answered(
        &mut self,
        operation: &mut impl Operation,
        attempt: &Attempt,
        reply: Reply,
    ) -> Result<bool, ClientError> {
        let took = self.heard(attempt);
        if !self.race.is_empty() {
            // Even if this node rejects the write, a concurrent attempt may apply it.
            self.record.maybe |= operation.unanswered();
        }
        let taken = operation.on_reply(&attempt.sent, reply);
        if matches!(&taken, Ok(Some(ServeError::Overloaded(_)))) {
            // Rejections are fast. Record a penalty, so that an overloaded node does not attract more traffic.
            attempt.target.load.took(OVERLOAD_US.max(micros(took)), self.routes().now_us() / 1_000);
            self.routes().meter.overloads.increment();
        }

        match taken {
            Ok(None) => {
                self.call.calls.patience.answered(self.size, took);
                match attempt.reason {
                    Reason::First | Reason::Notice => {}
                    Reason::Hedge => self.routes().meter.hedges_won.increment(),
                    Reason::Failover | Reason::Retry => self.call.calls.patience.retry_helped(),
                }
                return Ok(true);
            }
            Ok(Some(error)) => self.record.answered(&attempt.target, error),
            Err(error) => return Err(error.after(self.record.maybe)),
        }

        self.sent = true;
        self.ended.0 += 1;
        if !self.race.is_empty() {
            return Ok(false);
        }

        if self.call.once || self.call.calls.patience.may_retry(self.routes().now_us()) {
            self.routes().meter.retries.increment();
            self.ask_next(operation, Reason::Retry)?;
        } else {
            self.routes().meter.retries_denied.increment();
            self.pause(Instant::now());
        }
        Ok(false)
    }

    /// Handles an attempt that failed without a reply.
    fn lost(&mut self, operation: &mut impl Operation, attempt: &Attempt, lost: Lost) -> Result<(), ClientError> {
        let error = match lost {
            Lost::Never(error) => return Err(error.after(self.record.maybe)),
            Lost::Link(error) => error,
        };
        if Instant::now() < self.call.deadline {
            self.routes().doubt(&attempt.target);
        }

        self.ended.0 += 1;
        self.ended.1 += u32::from(matches!(error, NetError::Refused { .. }));
        if !error.surely_not_executed() {
            self.sent = true;
            self.record.maybe |= operation.unanswered();
            operation.repeated();
        }

        self.record.note_failure(&attempt.target, reason(error));
        if Instant::now() >= self.call.deadline {
            return Err(self.give_up(true));
        }
        // The failed node is no longer working on the request, so this retry adds no load and needs no budget.
        if self.race.is_empty() { self.ask_next(operation, Reason::Retry) } else { Ok(()) }
    }

    /// Handles the timer: gives up at the deadline, or decides whether to hedge, fail over or retry.
    fn wake(&mut self, operation: &mut impl Operation) -> Result<(), ClientError> {
        let now = Instant::now();
        if now >= self.call.deadline {
            self.record.maybe |= !self.race.is_empty() && operation.unanswered();
            return Err(self.give_up(true));
        }

        let now_us = self.routes().now_us();
        if let Due::Look(left) = self.due {
            self.race.note_packets(now_us);
            self.wake = (now + left).min(self.call.deadline);
            self.due = Due::Slow;
            return Ok(());
        }

        let silent = self.race.is_silent();
        if self.due == Due::Slow && (self.is_early(now, now_us) || !silent && !self.is_slow(now, now_us)) {
            return Ok(());
        }

        let patience = &self.call.calls.patience;
        let meter = &self.routes().meter;
        let (reason, allowed) = match self.due {
            Due::Again if !self.sent => (Reason::Retry, true),
            Due::Again => (Reason::Retry, patience.may_retry(now_us)),
            Due::Slow if silent => (Reason::Failover, patience.may_retry(now_us)),
            Due::Slow | Due::Look(_) => (Reason::Hedge, patience.may_hedge(self.size, now_us)),
        };

        match (reason, allowed) {
            (Reason::Failover, true) => meter.failovers.increment(),
            (Reason::Hedge, true) => meter.hedges.increment(),
            (Reason::Hedge, false) => meter.hedges_denied.increment(),
            (_, true) => meter.retries.increment(),
            (_, false) => meter.retries_denied.increment(),
        }

        for attempt in self.race.attempts() {
            attempt.target.load.took(now_us.saturating_sub(attempt.started_us), now_us / 1_000);
            if reason == Reason::Failover {
                self.routes().doubt(&attempt.target);
            }
        }
        tracing::debug!(request = %self.call.trace, ?reason, allowed, round = self.round, "an operation needs another attempt");

        if !allowed && self.due == Due::Slow {
            // Double the wait each time, so that many operations waiting for the budget do not spin.
            let waited = self.race.waited(now_us);
            self.wake = (now + waited.max(PAUSE)).min(self.call.deadline);
            self.race.note_packets(now_us);
            return Ok(());
        }

        if !allowed {
            self.pause(now);
            return Ok(());
        }

        self.sent = false;
        self.ask_next(operation, reason)
    }

    /// Returns whether a live node has taken longer than the usual latency. If not, postpones the timer until then.
    fn is_slow(&mut self, now: Instant, now_us: u64) -> bool {
        let waited = self.race.waited(now_us);
        let left = match self.call.calls.patience.with_slow(self.size) {
            Some(slow) => slow.saturating_sub(waited),
            // This request is never hedged. Keep checking for an unresponsive node at growing intervals.
            None => waited.max(PAUSE),
        };

        self.wake = (now + left).min(self.call.deadline);
        self.race.note_packets(now_us);
        left.is_zero()
    }

    /// Returns whether it is too early to expect a reply, given the round trip to the other owners, and postpones the
    /// timer if so. A coordinator sends nothing while it waits for distant replicas, which must not trigger a failover.
    fn is_early(&mut self, now: Instant, now_us: u64) -> bool {
        let trips = match self.size.kind {
            Kind::Read => 1.5,
            // Wait as long as a second attempt would take, because that attempt would delay the first.
            Kind::Write => 3.0,
            Kind::Other => return false,
        };
        if !self.race.attempts().any(|attempt| attempt.target.standing() == Standing::Ready) {
            return false;
        }

        let waited = self.race.waited(now_us);
        let expected = self.order.nearest_trip().map_or(HANDSHAKE_WAITED, |trip| trip.mul_f64(trips));
        let left = expected.saturating_sub(waited);
        if !left.is_zero() {
            // Recheck periodically: a handshake may complete, or another request may find the node dead.
            self.wake = (now + left.min(waited.max(PAUSE))).min(self.call.deadline);
            self.race.note_packets(now_us);
        }
        !left.is_zero()
    }

    /// Builds the final error, counting the attempts still in flight as timed out.
    fn give_up(&mut self, timed_out: bool) -> ClientError {
        for attempt in self.race.attempts() {
            self.record.note_failure(&attempt.target, "did not answer before the deadline".to_owned());
        }
        std::mem::take(&mut self.record).give_up(timed_out)
    }
}

/// The failures of the attempts so far.
#[derive(Default)]
struct Record {
    /// Whether some attempt may have been applied without being acknowledged.
    maybe: bool,
    /// The nodes that were tried, each with its most recent error.
    tried: Vec<(String, String)>,
    /// The most recent error reply from any node.
    said: Option<ServeError>,
}

impl Record {
    fn note_failure(&mut self, target: &Target, why: String) {
        self.tried.retain(|(node, _)| *node != target.label);
        self.tried.push((target.label.clone(), why));
    }

    fn answered(&mut self, target: &Target, error: ServeError) {
        self.maybe |= ClientError::from(error.clone()).may_have_applied();
        self.note_failure(target, error.to_string());
        self.said = Some(error);
    }

    /// Returns the most informative error: a quorum failure, the rejection by the only node that was tried, or
    /// otherwise the list of nodes and their errors.
    fn give_up(self, timed_out: bool) -> ClientError {
        match self.said {
            Some(ServeError::Quorum(mut error)) => {
                error.may_appear |= self.maybe;
                ClientError::Quorum(error)
            }
            Some(error) if !self.maybe && self.tried.len() == 1 => ClientError::Rejected(error),
            _ => {
                let Self { maybe, tried, .. } = self;
                ClientError::Unreachable(Unreachable { timed_out, maybe, tried, trace: None })
            }
        }
    }
}

/// Returns the error's reason without the node name, which the caller reports separately.
fn reason(error: NetError) -> String {
    match error {
        NetError::NotSent { reason, .. } | NetError::Refused { reason, .. } | NetError::Unanswered { reason, .. } => {
            reason.to_string()
        }
        other => other.to_string(),
    }
}

/// A request that succeeds or fails as a whole, and is not tracked as a write.
struct Whole {
    request: Request,
    reply: Option<Reply>,
}

impl Operation for Whole {
    fn size(&self) -> Size {
        Size { kind: Kind::Other, items: 1, bytes: 0, alone: false }
    }

    fn about(&self) -> (&'static str, Option<&Namespace>) {
        (self.request.label(), self.request.namespace())
    }

    fn request(&self) -> (Request, Sent) {
        (self.request.clone(), None)
    }

    fn on_reply(&mut self, _sent: &Sent, reply: Reply) -> Result<Option<ServeError>, ClientError> {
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

/// Returns the error for a reply whose type does not match the request.
pub(crate) fn unexpected() -> ClientError {
    ClientError::Protocol("a node sent a reply of the wrong kind: upgrade it or this client".to_owned())
}
