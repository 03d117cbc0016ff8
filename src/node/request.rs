//! The bookkeeping for every request from arrival to response: metrics, logging and in-flight tracking.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::millis;
use dynamomini_coordinator::scope::{OwnedScope, StageTimings, TraceIds};
use dynamomini_model::types::TraceId;
use dynamomini_placement::view::{Atomicity, ClusterView};
use dynamomini_replica::in_flight::WorkGuard;
use dynamomini_replica::stats::RequestOutcome;
use dynamomini_transport::trust::Verdict;
use dynamomini_transport::{Identity, Incoming, Peer};
use dynamomini_wire::backup::BackupRequest;
use dynamomini_wire::properties::{AwaitedBy, RequestKind};
use dynamomini_wire::rpc::{Reply, Request, Traced};
use tokio::time::Instant;
use tracing::Span;

use crate::core::Core;

/// The maximum time that a coordinator reserves for its response to reach the caller. The coordinator stops waiting for
/// replicas when only the reserved time is left before the caller's deadline.
const RESPONSE_MARGIN: Duration = Duration::from_millis(100);

/// The caller of a request, with the request's timing and size.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    pub(crate) identity: &'a Identity,
    /// The caller's name and address, for the log.
    pub(crate) label: &'a str,
    /// The caller's QUIC connection. `None` for a client of another listener.
    pub(crate) peer: Option<&'a Peer>,
    /// Whether the caller's certificate is still trusted.
    pub(crate) verdict: &'a Verdict,
    pub(crate) arrived: Instant,
    /// The estimated time at which the caller sent the request. It is used to detect a request that was delayed for so
    /// long that the caller may have retried it on another node. `None` for a request that originated on this node,
    /// because such a request is never retried on another node.
    pub(crate) sent: Option<Instant>,
    pub(crate) deadline: Instant,
    /// The size of the request.
    pub(crate) bytes: usize,
}

impl<'a> Caller<'a> {
    /// Checks whether a client's request will wait until its namespace has become atomic.
    fn waits_for_conversion(&self, request: &Request, view: &ClusterView) -> bool {
        let namespace = match request {
            Request::Backup(BackupRequest::Merge(merge)) => Some(&merge.namespace),
            _ => request.namespace().filter(|_| request.is_coordinated()),
        };
        !matches!(self.identity, Identity::Node(_))
            && namespace.is_some_and(|namespace| view.atomicity(namespace) == Atomicity::Converting)
    }

    pub(super) fn of(incoming: &'a Incoming) -> Self {
        let Incoming { peer, arrived, transit_delay: late, deadline, body, .. } = incoming;
        Self {
            identity: peer.identity(),
            label: peer.label(),
            peer: Some(peer),
            verdict: peer.verdict(),
            arrived: *arrived,
            sent: arrived.checked_sub(*late),
            deadline: *deadline,
            bytes: body.len(),
        }
    }

    /// Shortens the deadline of a write by the time that it was delayed on its way, so that the deadline passes when the
    /// sender gives up.
    pub(super) fn with_deadline_for(self, request: &Request) -> Self {
        if !request.starts_write() {
            return self;
        }
        let delay = self.sent.map_or(Duration::ZERO, |sent| self.arrived.saturating_duration_since(sent));
        let timeout = self.deadline.saturating_duration_since(self.arrived);
        Self { deadline: self.arrived + timeout.saturating_sub(delay), ..self }
    }

    /// Checks whether the caller is a client of another listener, such as Redis. Such a client has no QUIC connection.
    pub(super) fn is_local(&self) -> bool {
        self.peer.is_none()
    }

    /// Returns the deadline for this node's own work. It is slightly earlier than the caller's deadline. This leaves
    /// time to send the caller an error that lists the unresponsive replicas.
    fn respond_by(&self) -> Instant {
        let timeout = self.deadline.saturating_duration_since(self.arrived);
        self.deadline - (timeout / 10).min(RESPONSE_MARGIN)
    }

    /// Returns the root span of the request on this node.
    pub(super) fn span(&self, Traced { trace, request, .. }: &Traced) -> Span {
        tracing::debug_span!(
            "request", request = %trace, verb = request.label(), namespace = request.namespace().map(display),
            from = %self.label
        )
    }
}

/// Tracks a request that has no response yet.
pub(super) struct RequestTracker {
    core: Arc<Core>,
    kind: RequestKind,
    trace_ids: TraceIds,
    arrived: Instant,
    /// Whether the request is a long poll.
    is_long_poll: bool,
    /// While this guard exists, an ownership change waits for this request to finish.
    layout_guard: Option<WorkGuard>,
}

impl RequestTracker {
    /// Starts measuring a request, without making any background work wait for it.
    pub(super) fn new(core: &Arc<Core>, kind: RequestKind, arrived: Instant) -> Self {
        // A `Watch` request is a long poll that mostly waits, so it does not count as in flight.
        if kind != RequestKind::Watch {
            core.meters.requests_in_flight.hold().keep();
        }

        // These requests also occur in an idle cluster, so they do not count as activity.
        if !matches!(
            kind,
            RequestKind::Watch
                | RequestKind::Gossip
                | RequestKind::Layout
                | RequestKind::SyncRoots
                | RequestKind::Checkpoint
                | RequestKind::Reap
        ) {
            core.env.record_activity();
        }

        let is_long_poll = kind == RequestKind::Watch;
        Self { core: core.clone(), kind, trace_ids: TraceIds::NONE, arrived, is_long_poll, layout_guard: None }
    }

    /// Sets the trace ID for the log.
    pub(super) fn with_trace(mut self, trace: TraceId) -> Self {
        self.trace_ids = TraceIds::single(trace);
        self
    }

    /// Starts tracking a request. `traced` is `None` if the request could not be decoded.
    pub(super) fn begin(core: &Arc<Core>, caller: &Caller<'_>, traced: Option<&Traced>) -> (Self, OwnedScope) {
        let kind = match traced.map_or(RequestKind::Unreadable, Traced::kind) {
            // The client's own node counts the read or the write. A bundle may even hold many of both.
            RequestKind::Put | RequestKind::Get if matches!(caller.identity, Identity::Node(_)) => {
                RequestKind::Forwarded
            }
            kind => kind,
        };
        let awaited = traced.map_or(AwaitedBy::GarbageCollection, |traced| traced.request.properties().awaited_by);
        let mut tracker = Self::new(core, kind, caller.arrived);
        tracker.trace_ids = traced.map_or(TraceIds::NONE, TraceIds::batched);
        tracker.is_long_poll = awaited == AwaitedBy::Nothing;
        let work = if tracker.is_long_poll { WorkGuard::default() } else { core.in_flight.begin() };
        let layout_guard = (awaited == AwaitedBy::OwnershipChanges).then(|| core.layout_users.begin());
        // Read the layout only after registering the request. An ownership change waits for all registered requests that
        // use an earlier layout. In the opposite order, this request could read the old layout without the change
        // waiting for it.
        let view = core.view();
        // A conversion must not wait for a request that waits for the conversion. A sequencer registers its own work.
        let is_held = traced.is_some_and(|traced| caller.waits_for_conversion(&traced.request, &view));
        tracker.layout_guard = layout_guard.filter(|_| !is_held);

        let scope = OwnedScope {
            trace: traced.map_or(TraceId::NONE, |traced| traced.trace),
            arrived: caller.arrived,
            sent: caller.sent,
            deadline: caller.respond_by(),
            layout: view.version(),
            stages: StageTimings::default(),
            work,
        };
        (tracker, scope)
    }

    /// Records and logs the response.
    pub(super) fn end(self, from: &str, reply: &Reply, stages: &StageTimings) {
        let Self { core, kind, trace_ids, .. } = &self;
        let outcome = RequestOutcome::of(reply);
        let took = self.arrived.elapsed();
        core.meters.record_request(*kind, outcome, took);
        // Background work has no trace ID, and only a coordinator has stages.
        let logged_ids = || (!trace_ids.is_empty()).then(|| tracing::field::display(trace_ids));
        let logged_stages = || (!stages.is_empty()).then(|| tracing::field::display(stages));
        tracing::debug!(
            request = logged_ids(), kind = kind.label(), %from, outcome = outcome.label(), ?took,
            stages = logged_stages(), "request completed"
        );

        // Backup requests are throttled on purpose, so they never count as slow.
        let is_timed = !self.is_long_poll && *kind != RequestKind::Backup;
        if !is_timed || core.process.slow.is_none_or(|slow| took <= slow) {
            return;
        }

        core.meters.slow_requests.increment();
        if let Some(suppressed) = core.slow_log.may_log() {
            let took_ms = millis(took);
            tracing::warn!(
                request = logged_ids(),
                kind = kind.label(),
                from,
                outcome = outcome.label(),
                took_ms,
                stages = logged_stages(),
                suppressed,
                "slow request"
            );
        }
    }
}

impl Drop for RequestTracker {
    fn drop(&mut self) {
        if self.kind != RequestKind::Watch {
            self.core.meters.requests_in_flight.release(1);
        }
    }
}
