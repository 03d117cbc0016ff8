//! The fast path for a get, which needs no task or timer of its own.
//!
//! The fast path applies to a get of a single key, if the local record is in memory and the read quorum needs at most
//! one other replica. The get then runs as a callback on the digest request to that replica. If the digest differs, or
//! the request fails or is slow, the get continues on the normal path in a task. A get of an expired value takes the
//! normal path from the start, because it has to delete the key.

use std::sync::Arc;

use futures_util::FutureExt;
use tokio::time::Instant;
use tracing::{Instrument, Span};

use crate::model::record;
use crate::model::types::ConflictPolicy;
use crate::model::version::Siblings;
use crate::placement::view::ClusterView;
use crate::replication::coordinate::digests::DigestResponse;
use crate::replication::coordinate::get::{
    self, ClientKind, GetOutcomes, ReadLevel, ReadMode, ReplicaResponse, StartedRead,
};
use crate::replication::coordinate::scope::{OwnedScope, StageTimings};
use crate::replication::coordinate::{Coordinator, policy, quorum_in, ring};
use crate::replication::replica::locator::{KeyLocation, key_ref};
use crate::replication::replica::stored::decode_one;
use crate::replication::stats::Stage;
use crate::wire::rpc::{self, Fetched, GetRequest, Verb};

/// A callback that receives a request's outcomes and stage timings. If the node shuts down first, the callback is
/// dropped without being called.
pub(crate) trait GetResponder: FnOnce(GetOutcomes, &StageTimings) + Send + Sync + 'static {}

impl<A: FnOnce(GetOutcomes, &StageTimings) + Send + Sync + 'static> GetResponder for A {}

/// Starts a get and returns without waiting. `respond` receives the result.
pub(crate) fn begin_get(
    coordinator: &Arc<Coordinator>,
    request: GetRequest,
    scope: OwnedScope,
    respond: impl GetResponder,
) {
    let span = get::span(&request);
    let Some(local) = span.in_scope(|| LocalRead::try_new(coordinator, &request)) else {
        let task_coordinator = coordinator.clone();
        let get = async move {
            respond(get::get(&task_coordinator, request, ClientKind::Native, scope.borrow()).await, &scope.stages)
        };
        return coordinator.env.spawn("get", get.instrument(span));
    };

    coordinator.meters.gets.increment();
    coordinator.read_hedge.on_read();
    FastGet { coordinator: coordinator.clone(), request, local, scope, span, respond }.request_digest();
}

/// The part of a fast-path get that is read from the local replica.
struct LocalRead {
    view: Arc<ClusterView>,
    conflict: ConflictPolicy,
    location: KeyLocation,
    level: ReadLevel,
    started_read: StartedRead,
    digest: Option<u64>,
    state: Siblings,
    /// The time against which the expiry of `state` is checked.
    wall_ms: u64,
}

impl LocalRead {
    /// Returns `None` if the fast path does not apply. An invalid request also gives `None`, and [`get::get`] then
    /// returns the error.
    fn try_new(coordinator: &Coordinator, request: &GetRequest) -> Option<Self> {
        let [key] = &request.keys[..] else { return None };
        rpc::check_key(key).ok()?;
        let view = coordinator.view();
        let policy = policy(&view, &request.namespace).ok()?;
        let ring = ring(&view, &request.namespace).ok()?;
        let needed = quorum_in(&view, ring, Verb::Read, request.r.unwrap_or(policy.r)).ok();
        let needed = needed.filter(|needed| needed.size() <= 2 && !needed.needs_several_sites())?;

        let started = Instant::now();
        let location = coordinator.locator.locate(view.keyspace(&request.namespace)?, key);
        let level = ReadLevel::choose(coordinator, &view, request, ClientKind::Native, location.position, needed);
        let level = level.ok().filter(|level| level.mode != ReadMode::Joint)?;
        let (candidates, rtt) = get::candidates(coordinator, ring, policy, &location.storage_key, level);
        let is_first = candidates.first().is_some_and(|(node, _)| *node == coordinator.id);
        if !is_first || !get::are_owners(&candidates, needed.size()) || coordinator.read_hedge.is_far(rtt) {
            return None;
        }

        let ticket = level.is_confirmed().then(|| coordinator.replica.acceptor().ticket(&location.storage_key));
        let stored = coordinator.replica.read_cached(&location.storage_key)?;
        if ticket
            .is_some_and(|ticket| !coordinator.replica.confirms(&location.storage_key, ticket, stored.value.as_ref()))
        {
            return None;
        }
        let (digest, state) = match &stored.value {
            Some(record) => {
                let state =
                    decode_one(coordinator.locator.hash(), &location.storage_key.key, record, stored.is_checked);
                (record::digest(record), state.ok()?)
            }
            None => (None, Siblings::new()),
        };
        let wall_ms = coordinator.env.wall_ms();
        if state.has_expired(policy.conflict, wall_ms) {
            return None;
        }
        let started_read = StartedRead { candidates, rtt, started, local: stored.into() };
        Some(Self { conflict: policy.conflict, view, location, level, started_read, digest, state, wall_ms })
    }
}

struct FastGet<A> {
    coordinator: Arc<Coordinator>,
    request: GetRequest,
    local: LocalRead,
    scope: OwnedScope,
    span: Span,
    respond: A,
}

impl<A: GetResponder> FastGet<A> {
    /// Requests the other replica's digest, if the read needs one.
    fn request_digest(self) {
        let StartedRead { ref candidates, rtt, started, .. } = self.local.started_read;
        let Some(&(node, _)) = candidates.get(1).filter(|_| self.local.level.needed.size() > 1) else {
            return self.finish();
        };

        let coordinator = &self.coordinator;
        let options = self.scope.borrow().call_options(started + coordinator.timeouts.replica);
        let slow_at = self.scope.deadline.min(started + coordinator.read_hedge.delay(rtt));
        let request = (key_ref(&self.local.location.storage_key), options, self.span.clone());

        let confirmed = self.local.level.is_confirmed();
        let outbox = coordinator.digests(confirmed).clone();
        outbox.digest_with_callback(
            node,
            request,
            confirmed,
            slow_at,
            Box::new(move |response| self.on_response(response)),
        );
    }

    fn on_response(self, response: DigestResponse) {
        let agrees = match &response {
            DigestResponse::Ready(Ok(Fetched::Digest(digest))) => self.local.digest == Some(*digest),
            DigestResponse::Ready(Ok(Fetched::Missing)) => self.local.digest.is_none(),
            _ => false,
        };
        if agrees {
            self.coordinator.read_hedge.record_latency(self.local.started_read.started.elapsed());
            return self.finish();
        }

        let (env, span) = (self.coordinator.env.clone(), self.span.clone());
        env.spawn("get", self.resume(response).instrument(span));
    }

    fn finish(self) {
        let Self { coordinator, local, scope, respond, .. } = self;
        coordinator.record_stage(&scope.stages, Stage::GetQuorum, local.started_read.started);
        let done = get::to_get_result(local.conflict, &local.location, &local.state, local.wall_ms);
        respond(Ok(vec![Ok(done)]), &scope.stages);
    }

    async fn resume(self, response: DigestResponse) {
        let Self { coordinator, request, local, scope, respond, .. } = self;
        let LocalRead { view, location, level, started_read, .. } = local;
        let second = response.wait().map(|respond| respond.map(ReplicaResponse::from));

        let read = async {
            let (ring, scope) = (ring(&view, &request.namespace)?, scope.borrow());
            let state =
                get::resume(&coordinator, ring, &location.storage_key, level, scope, started_read, second).await?;
            get::respond(&coordinator, &view, &request, ClientKind::Native, &location, state, scope).await
        };
        let done = read.await;
        respond(Ok(vec![done]), &scope.stages);
    }
}
