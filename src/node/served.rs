//! What is kept of every request from its arrival to its answer, whatever it asks: for metrics, the log, and those who
//! wait until earlier work has ended.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::Span;

use crate::common::env::millis;
use crate::model::types::TraceId;
use crate::net::{FIRST_PROTOCOL, Identity, Incoming, Peer};
use crate::node::core::Core;
use crate::replication::coordinate::Reader;
use crate::replication::coordinate::scope::{Numbers, OwnedScope, Stages};
use crate::replication::replica::in_flight::{InFlight, Work};
use crate::replication::stats::Outcome;
use crate::wire::properties::{AwaitedBy, RequestKind};
use crate::wire::rpc::{Reply, Traced};

/// Most time before the asker's deadline at which a coordinator stops waiting for replicas.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

/// Who asks, since when, until when, and with how much.
#[derive(Clone, Copy)]
pub(crate) struct Asker<'a> {
    pub(crate) identity: &'a Identity,
    /// Who it is and where, for the log.
    pub(crate) label: &'a str,
    /// Its connection, unless it came through a listener of another protocol.
    pub(crate) peer: Option<&'a Peer>,
    pub(crate) arrived: Instant,
    /// When it was sent. `None` where no other node can have it as well.
    pub(crate) sent: Option<Instant>,
    pub(crate) deadline: Instant,
    /// Bytes of the request.
    pub(crate) bytes: usize,
}

impl<'a> Asker<'a> {
    pub(super) fn of(incoming: &'a Incoming) -> Self {
        let Incoming { peer, arrived, late, deadline, body, .. } = incoming;
        Self {
            identity: peer.identity(),
            label: peer.label(),
            peer: Some(peer),
            arrived: *arrived,
            sent: arrived.checked_sub(*late),
            deadline: *deadline,
            bytes: body.len(),
        }
    }

    /// Returns the kind of client. Clients of a listener have no QUIC connection.
    pub(super) fn reader(&self) -> Reader {
        if self.peer.is_some() { Reader::Native } else { Reader::SingleValue }
    }

    /// Checks whether the client waits for the result of a retry before it reports success.
    pub(super) fn resolves_duplicates(&self) -> bool {
        self.peer.is_none_or(|peer| peer.protocol() > FIRST_PROTOCOL)
    }

    /// When to answer with whatever there is: an error that says who did not answer must arrive while it is waited for.
    fn answer_by(&self) -> Instant {
        let patience = self.deadline.saturating_duration_since(self.arrived);
        self.deadline - (patience / 10).min(ANSWER_MARGIN)
    }

    /// The root of a request's trace at this node.
    pub(super) fn span(&self, Traced { trace, request, .. }: &Traced) -> Span {
        tracing::debug_span!(
            "request", request = %trace, label = request.label(), namespace = request.namespace().map(display),
            from = %self.label
        )
    }
}

/// A request that is not answered yet.
pub(super) struct Served {
    core: Arc<Core>,
    kind: RequestKind,
    numbers: Numbers,
    arrived: Instant,
    /// Whether it is meant to wait.
    waits: bool,
    /// A change of owners waits for it.
    _by_layout: Option<Work>,
}

impl Served {
    /// Of a request, if it could be read.
    pub(super) fn begin(core: &Arc<Core>, asker: &Asker<'_>, traced: Option<&Traced>) -> (Self, OwnedScope) {
        let kind = traced.map_or(RequestKind::Unreadable, Traced::kind);
        // To wait for news is no work.
        if kind != RequestKind::Watch {
            core.meters.requests_open.hold().keep();
        }

        // These go to and fro in a cluster at rest, too.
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

        let awaited = traced.map_or(AwaitedBy::GarbageCollection, |traced| traced.request.properties().awaited_by);
        let waits = awaited == AwaitedBy::Nobody;
        let work = if waits { InFlight::default().begin() } else { core.in_flight.begin() };
        let served = Self {
            core: core.clone(),
            kind,
            numbers: traced.map_or(Numbers::NONE, Numbers::of),
            arrived: asker.arrived,
            waits,
            _by_layout: (awaited == AwaitedBy::OwnershipChanges).then(|| core.by_layout.begin()),
        };

        let scope = OwnedScope {
            trace: traced.map_or(TraceId::NONE, |traced| traced.trace),
            arrived: asker.arrived,
            sent: asker.sent,
            deadline: asker.answer_by(),
            // Read after the work has begun, so that whoever waits for work by an earlier layout waits for this.
            layout: core.view().version(),
            stages: Stages::default(),
            work,
        };
        (served, scope)
    }

    /// Counts and logs the answer.
    pub(super) fn end(self, from: &str, reply: &Reply, stages: &Stages) {
        let Self { core, kind, numbers, .. } = &self;
        let outcome = Outcome::of(reply);
        let took = self.arrived.elapsed();
        core.meters.answered(*kind, outcome, took);
        tracing::debug!(
            request = %numbers, kind = kind.label(), %from, outcome = outcome.label(), ?took, "request answered"
        );

        // What is asked for a backup rests as long as others need.
        let is_timed = !self.waits && *kind != RequestKind::Backup;
        if !is_timed || core.process.slow.is_none_or(|slow| took <= slow) {
            return;
        }

        core.meters.slow_requests.increment();
        if let Some(left_out) = core.slow_log.may_log() {
            let took_ms = millis(took);
            tracing::warn!(
                request = %numbers, kind = kind.label(), from, outcome = outcome.label(), took_ms, %stages, left_out,
                "slow request"
            );
        }
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        if self.kind != RequestKind::Watch {
            self.core.meters.requests_open.release(1);
        }
    }
}
