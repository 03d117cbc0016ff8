//! The entry point for requests: decodes, admits, authorizes and dispatches them, and encodes the response.
//!
//! Every request is checked in [`Serve::admit`] and ends in [`AdmittedRequest::end`]. In between, a read or a write that
//! finds free capacity runs on callbacks, and any other request runs in a future.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use dynamomini_common::coverage::Branch;
use dynamomini_common::{coverage, limits};
use dynamomini_coordinator::scan::PageEnd;
use dynamomini_coordinator::scope::{OwnedScope, RequestScope, Respond, StageTimings};
use dynamomini_coordinator::{ClientPut, consensus, direct_get, find_duplicates, key_pages, live_page, pass_on};
use dynamomini_membership::members::gossip;
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::{Namespace, TraceId};
use dynamomini_placement::layout::Change;
use dynamomini_placement::view::Atomicity;
use dynamomini_repair::{gc, recovery, sync};
use dynamomini_replica::fetch::{FetchOptions, is_large};
use dynamomini_replica::stats::Stage;
use dynamomini_transport::{Handler, Identity, Incoming, Peer, Responder};
use dynamomini_wire::atomic::Bundle;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::changes::ChangesRequest;
use dynamomini_wire::consensus::Applied;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::fields;
use dynamomini_wire::layout::{LayoutRequest, SafetyOverride};
use dynamomini_wire::normalize::{ClientWrite, Normalized};
use dynamomini_wire::properties::{Callers, RequestKind};
use dynamomini_wire::rpc::{
    CountReply, CountRequest, Fetched, PageRequest, PartitionCountsRequest, Reply, Request, ScanCursor, ScanRequest,
    StorageKeyRef, Traced,
};
use dynamomini_wire::script::ScriptRequest;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tracing::Instrument;

use crate::admission::{Admission, Admitted};
use crate::audit::Action;
use crate::core::Core;
use crate::examine::ExplainGuard;
use crate::rate_limit::{Receipt, Usage};
use crate::request::{Caller, RequestTracker};
use crate::{abbreviation, backup, catalog, conversion, examine, merge, rights, status, tasks};

/// The size up to which a reply is not charged to the node's memory.
const UNRESERVED_REPLY_MAX: usize = 32 * 1024;

/// The request handler for all connections of a node.
#[derive(Clone)]
pub(crate) struct Serve(pub(crate) Arc<Core>);

impl Handler for Serve {
    async fn handle(&self, incoming: Incoming) -> Bytes {
        let decoded = Traced::decode(&incoming.body);
        let caller = Caller::of(&incoming);
        let reply = self.answer(caller, decoded).await;
        self.encode(reply, &incoming)
    }

    fn dispatch(&self, incoming: Incoming, responder: Responder) {
        let caller = Caller::of(&incoming);
        let decoded = Traced::decode(&incoming.body);
        match (decoded.as_ref().ok().and_then(|traced| self.try_admit(caller, traced)), decoded) {
            (Some((admitted, scope)), Ok(traced)) => {
                let peer = incoming.peer.clone();
                let admission = self.admission(&caller).clone();
                self.coordinate(caller, traced, scope, move |reply, stages| {
                    let mut reply = admitted.end(peer.label(), reply, stages);
                    let size = estimated_size(&reply);
                    if size > UNRESERVED_REPLY_MAX || is_large_command_reply(&reply) {
                        return responder.send(encode_within_memory(reply, &peer, &admission));
                    }
                    send_in_lane(responder, &mut reply, size, &peer);
                });
            }
            (_, decoded) => {
                let serve = self.clone();
                responder.run_with(|responder| async move {
                    let reply = serve.answer(Caller::of(&incoming), decoded).await;
                    serve.send_reply(responder, reply, &incoming);
                });
            }
        }
    }

    fn reserve(&self, peer: &Peer, bytes: usize) -> Result<Option<Box<dyn Send>>, Bytes> {
        let is_node = matches!(peer.identity(), Identity::Node(_));
        let admission = if is_node { &self.0.node_admission } else { &self.0.client_admission };
        match admission.hold_arriving(bytes) {
            Ok(held) => Ok(Some(Box::new(held))),
            Err(error) => Err(encode_reply(Reply::Error(error), peer)),
        }
    }
}

/// The bookkeeping of a request from its admission to its response.
pub(super) struct AdmittedRequest {
    tracker: RequestTracker,
    receipt: Option<Receipt>,
    /// The request's share of the node's capacity, once it has one.
    permit: Option<Admitted>,
}

impl AdmittedRequest {
    /// Records the result of the request, and returns its reply.
    pub(super) fn end(self, from: &str, reply: Result<Reply, ServeError>, stages: &StageTimings) -> Reply {
        let reply = reply.unwrap_or_else(Reply::Error);
        if let Some(receipt) = self.receipt {
            receipt.charge_reply(&reply);
        }
        self.tracker.end(from, &reply, stages);
        reply
    }
}

impl Serve {
    /// Starts tracking a request, makes all checks, and charges the rate limits. The scope is an error if the request
    /// must be rejected. Without a `permit`, the request waits for capacity in [`Serve::run`].
    fn admit(
        &self,
        caller: Caller<'_>,
        traced: &Traced,
        permit: Option<Admitted>,
    ) -> (AdmittedRequest, Result<OwnedScope, ServeError>) {
        let core = &self.0;
        let request = &traced.request;
        let caller = caller.with_deadline_for(request);
        let (tracker, scope) = RequestTracker::begin(core, &caller, Some(traced));
        let mut admitted = AdmittedRequest { tracker, receipt: None, permit };

        match self.check_sender(&caller, traced).and_then(|()| self.check_rate_limits(&caller, request)) {
            Ok(receipt) => admitted.receipt = receipt,
            Err(error) => return (admitted, Err(error)),
        }

        let authorized =
            self.check_caller(&caller, request.starts_write(), scope.deadline).and_then(|()| match request {
                Request::Submit(submission) if caller.peer.is_none() => {
                    rights::check_command(caller.identity, submission)
                }
                request => rights::check(core, caller.identity, request),
            });
        if let Err(error) = &authorized
            && let Some(action) = Action::of(caller.identity, request.properties().callers, request)
        {
            core.audit.record_reply(caller.identity, caller.label, action, &Err(error.clone()));
        }
        (admitted, authorized.map(|()| scope))
    }

    /// Calls [`Serve::admit`] for a read, a write or a command that can start at once, so that it needs no task. Returns
    /// `None` for any other request, which [`Serve::answer`] must serve.
    pub(super) fn try_admit(
        &self,
        caller: Caller<'_>,
        traced: &Traced,
    ) -> Option<(AdmittedRequest, Result<OwnedScope, ServeError>)> {
        let request = &traced.request;
        let is_coordinated = matches!(request, Request::Get(_) | Request::Submit(_)) || request.as_write().is_some();
        if !is_coordinated || self.may_be_outdated(&caller, traced) || abbreviation::is_abbreviated(&self.0, request) {
            return None;
        }
        let permit = self.admission(&caller).try_enter(request.properties().cost, caller.bytes)?;
        Some(self.admit(caller, traced, Some(permit)))
    }

    /// Like [`Serve::admit`], for Redis commands in an atomic namespace. A rejection is recorded here. The executor
    /// checks the grants, because a script reveals its keys only as it runs.
    ///
    /// The commands wait in the queue of their namespace instead of the node's. That keeps them in order, and a slow
    /// namespace cannot take the capacity of the others.
    pub(super) fn admit_transaction(
        &self,
        caller: Caller<'_>,
        trace: TraceId,
        may_write: bool,
    ) -> Result<AdmittedRequest, ServeError> {
        let core = &self.0;
        let kind = if may_write { RequestKind::Put } else { RequestKind::Get };
        let tracker = RequestTracker::new(core, kind, caller.arrived).with_trace(trace);
        let checked = core.exclusion.check(kind).and_then(|()| self.check_caller(&caller, may_write, caller.deadline));
        match checked.and_then(|()| self.admission(&caller).enter_unqueued(caller.bytes)) {
            Ok(permit) => {
                let counter = if may_write { &core.meters.puts } else { &core.meters.gets };
                counter.increment();
                Ok(AdmittedRequest { tracker, receipt: None, permit: Some(permit) })
            }
            Err(error) => {
                tracker.end(caller.label, &Reply::Error(error.clone()), &StageTimings::default());
                Err(error)
            }
        }
    }

    /// Passes a request that [`Serve::try_admit`] has admitted to the coordinator. `respond` must not block.
    pub(super) fn coordinate(
        &self,
        caller: Caller<'_>,
        traced: Traced,
        scope: Result<OwnedScope, ServeError>,
        respond: impl FnOnce(Result<Reply, ServeError>, &StageTimings) + Send + 'static,
    ) {
        let _entered = caller.span(&traced).entered();
        match scope {
            Ok(scope) => self.start(caller, traced.request.normalize(), scope, |reply, scope: &OwnedScope| {
                respond(reply, &scope.stages)
            }),
            Err(error) => respond(Err(error), &StageTimings::default()),
        }
    }

    /// Starts a read, a write or a command.
    fn start(&self, caller: Caller<'_>, request: Normalized, scope: OwnedScope, respond: impl Respond<Reply>) {
        let coordinator = &self.0.coordinator;
        let sender = if let Identity::Node(name) = caller.identity { Some(ClusterHash::node_id(name)) } else { None };
        let view = self.0.view();
        let namespace = match &request {
            Normalized::Write(write) => Some(&write.put.namespace),
            Normalized::Other(Request::Get(get)) => Some(&get.namespace),
            Normalized::Other(Request::Submit(submission)) if sender.is_none() => Some(&submission.namespace),
            _ => None,
        };
        // A conversion waits for the requests that began under an earlier layout, here or at their sender. They must not
        // wait for it in turn.
        if let Some(namespace) = namespace
            && (sender.is_some() || scope.layout < view.version())
            && view.atomicity(namespace) == Atomicity::Converting
        {
            return respond(Err(conversion::in_progress(namespace)), &scope);
        }

        let atomic = |namespace: &Namespace| Some(&self.0.atomic).filter(|atomic| atomic.serves(&view, namespace));
        match request {
            Normalized::Write(ClientWrite { put, mode, age }) => {
                let put =
                    ClientPut { request: put, mode, is_forwarded: sender.is_some(), age, resolves_duplicates: true };
                match atomic(&put.request.namespace) {
                    Some(atomic) => atomic.put(put, scope, timed(Stage::PutQuorum, reply_with(Reply::Put, respond))),
                    None if view.awaits_sibling_count(&put.request.namespace) && conversion::may_add_sibling(&put) => {
                        respond(Err(conversion::in_progress(&put.request.namespace)), &scope);
                    }
                    None => dynamomini_coordinator::put(coordinator, put, scope, reply_with(Reply::Put, respond)),
                }
            }
            Normalized::Other(Request::Get(get)) => match atomic(&get.namespace) {
                Some(atomic) => atomic.get(get, scope, timed(Stage::GetQuorum, reply_with(Reply::Get, respond))),
                None => dynamomini_coordinator::get(coordinator, get, scope, reply_with(Reply::Get, respond)),
            },
            // An operation from another node bypasses the sequencer. It is either for the register itself, or began
            // before the namespace became atomic.
            Normalized::Other(Request::Submit(submission)) => {
                let respond = timed(Stage::PutQuorum, reply_with(Reply::Applied, respond));
                match atomic(&submission.namespace).filter(|_| sender.is_none()) {
                    Some(atomic) => atomic.command(submission, scope, respond),
                    None => {
                        let submitter = dynamomini_atomic::submitter(&submission, sender);
                        consensus::run(coordinator, submission, submitter, scope, respond);
                    }
                }
            }
            _ => {
                respond(Err(ServeError::Internal("the coordinator has no handler for the request".to_owned())), &scope)
            }
        }
    }

    /// Serves a request, or returns an error if it could not be decoded.
    async fn answer(&self, mut caller: Caller<'_>, decoded: Result<Traced, postcard::Error>) -> Reply {
        let core = &self.0;
        let (decoded, is_explained) = examine::unwrap_explain(caller.identity, decoded);
        let mut traced = match decoded {
            Ok(traced) => traced,
            Err(error) => {
                let text = format!("failed to decode the request: {error}; the sender may run a newer release");
                return self.reject(&caller, None, ServeError::Invalid(text));
            }
        };
        // If this node's layout or catalog may be outdated, update them before the request is registered as in flight.
        // The request is then registered with the layout version that it will actually use.
        if self.may_be_outdated(&caller, &traced)
            && let Err(error) = Box::pin(self.catch_up(&caller, &traced)).await
        {
            return self.reject(&caller, Some(&traced), error);
        }
        if let Identity::Node(name) = caller.identity
            && abbreviation::is_abbreviated(core, &traced.request)
        {
            let sender = ClusterHash::node_id(name);
            let options = CallOptions { trace: traced.trace, deadline: caller.deadline, layout: None };
            match Box::pin(abbreviation::pin_scripts(core, &mut traced.request, sender, options)).await {
                Ok(source_bytes) => caller.bytes += source_bytes,
                Err(error) => return self.reject(&caller, Some(&traced), error),
            }
        }

        let explain_guard = is_explained.then(|| ExplainGuard::begin(core, traced.trace, caller.arrived));
        let (mut admitted, scope) = self.admit(caller, &traced, None);
        let no_stages = StageTimings::default();
        let (reply, stages) = match &scope {
            Ok(scope) => {
                let span = caller.span(&traced);
                let reply = self.run(caller, traced.request, &mut admitted, scope.borrow()).instrument(span).await;
                (reply, &scope.stages)
            }
            Err(error) => (Err(error.clone()), &no_stages),
        };

        let reply = admitted.end(caller.label, reply, stages);
        match explain_guard {
            Some(explain_guard) => explain_guard.end(reply, stages),
            None => reply,
        }
    }

    /// Records a request that has failed before its admission, and returns its reply.
    fn reject(&self, caller: &Caller<'_>, traced: Option<&Traced>, error: ServeError) -> Reply {
        let (tracker, scope) = RequestTracker::begin(&self.0, caller, traced);
        let reply = Reply::Error(error);
        tracker.end(caller.label, &reply, &scope.stages);
        reply
    }

    /// Like [`Self::answer`], with a boxed future, so that the callers in other crates do not compile every handler again.
    pub(crate) fn answer_boxed<'a>(&'a self, caller: Caller<'a>, traced: Traced) -> BoxFuture<'a, Reply> {
        Box::pin(self.answer(caller, Ok(traced)))
    }

    /// Checks whether this node may lack a layout, a catalog or the time that the request depends on.
    fn may_be_outdated(&self, caller: &Caller<'_>, traced: &Traced) -> bool {
        let core = &self.0;
        match caller.identity {
            // A forwarded request refers to a namespace by name. If the sender's layout is newer, the namespace may
            // have been created, or dropped and created again, in a change that this node has not seen yet.
            Identity::Node(_) => {
                traced.request.namespace().is_some()
                    && (traced.layout.is_some_and(|sent| sent > core.view().version()) || !core.env.clock().is_known())
            }
            // `Status` and `Members` requests do not wait for this node to catch up, because they help to diagnose why
            // a node cannot reach its peers.
            Identity::Client { .. } | Identity::Admin(_) => {
                !core.is_current(caller.arrived) && !matches!(traced.request, Request::Status | Request::Members)
            }
        }
    }

    /// Rejects a request from another node if the sender's layout is too old.
    fn check_sender_layout(&self, traced: &Traced) -> Result<(), ServeError> {
        if traced.layout.is_some_and(|sent| sent > self.0.view().version()) {
            self.0.rebalancer.ownership.notify_newer_layout();
        }
        self.0.rebalancer.ownership.check(traced.layout)?;
        let (Some(sent), Some(namespace)) = (traced.layout, traced.request.namespace()) else { return Ok(()) };
        // If the namespace was created in a later layout version than the sender's, the request refers to an earlier
        // namespace of the same name, which has since been dropped.
        match self.0.view().keyspace(namespace).map(Keyspace::generation) {
            Some(generation) if generation > sent => Err(ServeError::OldLayout(generation)),
            _ => Ok(()),
        }
    }

    async fn catch_up(&self, caller: &Caller<'_>, traced: &Traced) -> Result<(), ServeError> {
        let Identity::Node(name) = caller.identity else {
            self.0.wait_until_current().await;
            return Ok(());
        };
        self.0.wait_for_time().await;
        let Some(version) = traced.layout.filter(|sent| *sent > self.0.view().version()) else { return Ok(()) };
        let deadline = caller.with_deadline_for(&traced.request).deadline;
        self.0.rebalancer.learn_from(ClusterHash::node_id(name), version, deadline).await
    }

    fn admission(&self, caller: &Caller<'_>) -> &Arc<Admission> {
        match caller.identity {
            Identity::Node(_) => &self.0.node_admission,
            Identity::Client { .. } | Identity::Admin(_) => &self.0.client_admission,
        }
    }

    /// Checks that this node currently serves the sender of a request.
    fn check_sender(&self, caller: &Caller<'_>, traced: &Traced) -> Result<(), ServeError> {
        self.check_sender_layout(traced)?;
        if let (Identity::Node(name), Some(peer)) = (caller.identity, caller.peer) {
            rights::check_release(name, peer.release(), &traced.request)?;
            self.0.peers.check_sender(name, caller.sent.unwrap_or(caller.arrived), &traced.request)?;
            self.0.rebalancer.check_earlier_member(traced.request.properties().kind, traced.layout)?;
        }
        if !matches!(caller.identity, Identity::Node(_)) {
            self.0.exclusion.check(traced.request.properties().kind)?;
        }
        Ok(())
    }

    /// Waits until the node has capacity for an admitted request, serves it, and records it in the audit log.
    async fn run(
        &self,
        caller: Caller<'_>,
        request: Request,
        admitted: &mut AdmittedRequest,
        scope: RequestScope<'_>,
    ) -> Result<Reply, ServeError> {
        let properties = request.properties();
        let mut checked = Ok(());
        if properties.cost > 0 {
            let admission = self.admission(&caller);
            admitted.permit = admission.try_enter(properties.cost, caller.bytes);
            if admitted.permit.is_none() {
                admitted.permit = Some(admission.enter(properties.cost, caller.bytes, scope.deadline).await?);
                // This is the only check of the caller whose result can change in the queue.
                checked = self.check_caller(&caller, request.starts_write(), scope.deadline);
            }
        }

        let action = Action::of(caller.identity, properties.callers, &request);
        let reply = match checked {
            Ok(()) => self.reply(caller, request, scope).await,
            Err(error) => Err(error),
        };
        if let Some(action) = action {
            self.0.audit.record_reply(caller.identity, caller.label, action, &reply);
        }
        reply
    }

    /// Checks that the caller still waits for the response, and is still trusted.
    fn check_caller(&self, caller: &Caller<'_>, starts_write: bool, deadline: Instant) -> Result<(), ServeError> {
        // The sender has given up on an overdue write, and may have written or deleted the key since.
        if starts_write && deadline <= Instant::now() {
            coverage::reached(Branch::OverdueWrite);
            self.0.meters.overdue_writes.increment();
            let text = "the write was delayed beyond its timeout, and was not applied";
            return Err(ServeError::Overloaded(text.into()));
        }

        // The certificate may have been revoked while the request was waiting.
        if let Some(reason) = caller.verdict.distrust() {
            return Err(ServeError::Forbidden(reason.message(caller.identity)));
        }
        Ok(())
    }

    /// Checks a data request from a QUIC client against the rate limits, and charges it. Other callers are not charged
    /// here. A request from a node was already charged by the node that forwarded it, and other listeners charge whole
    /// commands through [`LocalClient::admit`](crate::LocalClient::admit).
    fn check_rate_limits(&self, caller: &Caller<'_>, request: &Request) -> Result<Option<Receipt>, ServeError> {
        let limiter = &self.0.rate_limiter;
        if !limiter.is_enabled() || caller.peer.is_none() || matches!(caller.identity, Identity::Node(_)) {
            return Ok(None);
        }

        let properties = request.properties();
        let usage = Usage { requests: properties.cost.max(1), bytes: caller.bytes };
        // Unknown namespaces are skipped, so that made-up names cannot fill the rate limiter's table of token buckets.
        let namespace = request
            .namespace()
            .filter(|namespace| properties.callers == Callers::Granted && self.0.view().policy(namespace).is_some());
        namespace.map(|namespace| limiter.admit(caller.identity, &[(namespace, usage)])).transpose()
    }

    /// Passes a request to its handler. The futures of rare requests are boxed, because this function's future would
    /// otherwise be as large as the largest of them.
    async fn reply(&self, caller: Caller<'_>, request: Request, scope: RequestScope<'_>) -> Result<Reply, ServeError> {
        let core = &self.0;
        let from = caller.identity;
        let request = match request.normalize() {
            request @ (Normalized::Write(_) | Normalized::Other(Request::Get(_) | Request::Submit(_))) => {
                return scope.wait_for(|scope, respond| self.start(caller, request, scope, respond)).await;
            }
            Normalized::Merge { writes, traces, reports_uncovered } => {
                let _spans = merge::spans(caller.label, traces);
                let outcomes = Box::pin(merge::merge(&core.coordinator, from, writes)).await;
                return Ok(match reports_uncovered {
                    true => Reply::Replaced(outcomes),
                    false => Reply::Apply(outcomes.into_iter().map(|outcome| outcome.map(drop)).collect()),
                });
            }
            Normalized::Fetch { keys, digest_only, confirmed, header_only } => {
                return self.fetch(keys, FetchOptions { digest_only, confirmed, header_only }, scope.deadline).await;
            }
            Normalized::Other(request) => request,
        };

        match request {
            Request::FetchSmall { key, confirmed } => self.fetch_small(key, confirmed, scope.deadline).await,
            Request::Scan(scan) => Box::pin(self.scan(caller, scan, scope)).await,
            Request::Count(count) => Box::pin(self.count(count, scope)).await,
            Request::PartitionCounts(request) => Box::pin(self.partition_counts(request, scope.deadline)).await,
            Request::DirectGet(get) => Box::pin(direct_get(&core.coordinator, get, scope)).await.map(Reply::DirectRead),
            Request::Duplicates(request) => {
                Box::pin(find_duplicates(&core.coordinator, request, scope)).await.map(Reply::Duplicates)
            }
            Request::Relay(relay) => Box::pin(pass_on(&core.coordinator, relay, scope)).await.map(Reply::Relayed),
            Request::View => Ok(Reply::View(core.view().info().clone())),
            Request::Watch { digest: known } => match caller.peer {
                Some(peer) => Box::pin(core.watchers.watch(&core.base, peer, known, scope.deadline)).await,
                None => Err(ServeError::Invalid("watching the cluster view requires a QUIC connection".to_owned())),
            },
            Request::Changes(changes) => Box::pin(self.changes(caller, changes, scope)).await,
            Request::Status => Ok(Reply::Status(Box::new(Box::pin(status::status_for(core, caller.identity)).await))),
            Request::WasReplaced { storage_key, request } => {
                core.replica.was_replaced(&core.locator.storage_key_of(storage_key)?, request).map(Reply::WasReplaced)
            }

            Request::Prepare(prepare) => {
                Box::pin(merge::prepare(&core.coordinator, caller, prepare, scope.deadline)).await.map(Reply::Prepared)
            }
            Request::Accept(proposals) => {
                Box::pin(merge::accept(core, caller, proposals, scope)).await.map(Reply::Votes)
            }
            Request::Fence(ballot) => Box::pin(core.replica.fence(ballot)).await.map(Reply::Fenced),
            Request::OpenPromises => Box::pin(core.replica.open_promises()).await.map(Reply::Fenced),
            Request::Reserve | Request::Release | Request::Reap | Request::Replace | Request::IsProgressing => {
                Err(ServeError::Invalid("this request is no longer supported".to_owned()))
            }
            Request::FetchPage(page) => Box::pin(self.page(page, scope.deadline)).await,
            Request::FetchLivePage(request) => {
                core.locator.check_partition(request.page.partition)?;
                live_page(&core.coordinator, &request, scope.deadline).await.map(Reply::LivePage)
            }
            Request::FetchKeyPages(request) => key_pages(core, request, scope.deadline).await.map(Reply::KeyPages),
            Request::Gossip(request) => match from {
                Identity::Node(name) => Box::pin(gossip::serve(&core.gossip, name, request)).await.map(Reply::Gossip),
                other => Err(ServeError::Forbidden(format!("{other} is not a node"))),
            },
            Request::Members => Box::pin(status::members(core)).await.map(|report| Reply::Members(Box::new(report))),
            Request::Keys(order) => Box::pin(gossip::serve_keys(&core.gossip, order)).await.map(Reply::Keys),
            Request::Log(filters) => self.log(filters.as_deref()).map(Reply::Log),
            Request::Pubsub(request) => {
                Box::pin(core.pubsub.serve(from, request, scope.deadline)).await.map(Reply::Pubsub)
            }
            Request::Script(request) => Ok(Reply::Script(self.script(request))),
            Request::ClientList(query) => core.client_lister.serve(core, &query).map(Reply::ClientList),
            Request::ClientKill(filter) => Ok(Reply::ClientKill(core.client_lister.kill_on_node(&filter))),
            Request::Bundle(bundle) => Box::pin(self.bundle(caller, bundle, scope.deadline)).await,
            Request::Staged(request) => {
                Box::pin(dynamomini_atomic::serve_staged(&core.coordinator, request, scope)).await.map(|()| Reply::Done)
            }
            Request::PartitionRoots(namespace, partitions) => {
                dynamomini_atomic::serve_roots(core, &namespace, &partitions)
            }
            Request::Owner(query) => Box::pin(core.atomic.serve_query(query)).await.map(Reply::Owner),
            Request::IsFull => Ok(Reply::IsFull(core.replica.is_full())),
            Request::OpenStoreReserve(name) => Box::pin(core.open_reserve(&name)).await.map(Reply::StoreReserve),
            Request::MemoryLow => dynamomini_eviction::on_memory_low(core, from).map(|()| Reply::Done),
            Request::Clock if matches!(from, Identity::Node(_)) => Ok(Reply::Clock(core.env.host_ms())),
            Request::Clock => {
                core.env.time_bounds().map(|time| Reply::Clock(time.earliest_ms)).ok_or_else(ServeError::unknown_time)
            }
            Request::Drain => Box::pin(core.in_flight.drained()).map(|()| Ok(Reply::Done)).await,
            Request::IdleTimes(hashes) => core.replica.idle_times(&hashes).map(Reply::IdleTimes),
            Request::Layout(order) => Box::pin(self.layout(order, scope.deadline)).await,
            Request::Catalog(request) => {
                Box::pin(catalog::serve(core, from, request, scope.deadline)).await.map(Reply::Catalog)
            }
            Request::Tasks(request) => {
                Box::pin(tasks::serve(core, request, scope.deadline)).await.map(|report| Reply::Tasks(Box::new(report)))
            }
            Request::Examine(request) => Box::pin(examine::serve(core, request)).await.map(Reply::Examined),
            Request::Backup(request) => Box::pin(backup::serve(core, request, scope)).await.map(Reply::Backup),
            other => Box::pin(self.reply_for_repair(from, other)).await,
        }
    }

    /// Passes a request of anti-entropy, garbage collection or recovery to its handler.
    async fn reply_for_repair(&self, from: &Identity, request: Request) -> Result<Reply, ServeError> {
        let core = &self.0;
        match request {
            Request::SyncRoots(roots) => sync::responder::roots(&core.repairer, from, &roots).map(Reply::SyncRoots),
            Request::SyncSums(sums) => sync::responder::sums(&core.repairer, from, &sums).map(Reply::SyncSums),
            Request::SyncRecords(records) => {
                sync::responder::records(&core.repairer, from, records).await.map(Reply::SyncRecords)
            }
            Request::Gc(request) => gc::serve(&core.repairer, request).await.map(Reply::Gc),
            Request::Checkpoint(checkpoint) => {
                recovery::serve_checkpoint(&core.repairer, from, checkpoint).await.map(Reply::Checkpoint)
            }
            Request::ServedTrees(trees) => recovery::store_served_trees(core, from, trees).map(|()| Reply::Done),
            Request::Dropped(dropped) => core.replica.dropped(&core.view(), dropped).await.map(Reply::Dropped),
            Request::Repair(repair) => sync::repair(&core.repairer, repair).map(|done| Reply::Repair(Box::new(done))),
            other => Err(ServeError::Internal(format!("no handler for a {} request", other.label()))),
        }
    }

    fn script(&self, request: ScriptRequest) -> Option<Blob> {
        self.0.coordinator.interpreter.get()?.serve_script(request).map(Blob)
    }

    async fn bundle(&self, caller: Caller<'_>, bundle: Bundle, deadline: Instant) -> Result<Reply, ServeError> {
        let from = caller.identity;
        let Identity::Node(name) = from else { return Err(ServeError::Forbidden(format!("{from} is not a node"))) };
        // A bundle holds the commands of clients. Among the requests of nodes, it could crowd out the proposals and
        // records on which the bundles of other sequencers depend.
        let is_large = caller.bytes > limits::LANE_FRAME_MAX;
        let _admitted = if is_large { Some(self.0.client_admission.enter_unqueued(caller.bytes)?) } else { None };
        let reply = self.0.atomic.serve(bundle, ClusterHash::node_id(name), deadline).await?;
        Ok(Reply::Bundle(reply))
    }

    async fn scan(
        &self,
        caller: Caller<'_>,
        mut scan: ScanRequest,
        scope: RequestScope<'_>,
    ) -> Result<Reply, ServeError> {
        let namespace = scan.namespace.clone();
        let is_atomic = self.0.view().is_atomic(&namespace);
        let mut flushed = None;
        if is_atomic {
            scan.r = None;
            flushed = Some(self.0.atomic.prepare_scan(&namespace, scope.deadline).await?);
        }
        let limit = scan.limit;
        if let Some(flushed) = &flushed {
            scan.limit = flushed.keys_to_read(&scan);
        }
        let span = tracing::debug_span!("coordinate_scan", limit);
        let coordinator = &self.0.coordinator;
        // The cursor of a Redis client is the number of a bucket.
        let page_end = if caller.is_local() { PageEnd::AfterBucket } else { PageEnd::AtLimit };
        let mut page =
            dynamomini_coordinator::scan(coordinator, scan, page_end, coordinator.env.expiry_ms(), &|_| false, scope)
                .instrument(span)
                .await?;
        if let Some(flushed) = flushed.filter(|flushed| !flushed.is_empty()) {
            flushed.remove_from(&mut page);
            // More keys may remain than the client has requested.
            let kept = (limit as usize).max(1);
            if page.items.len() > kept {
                page.items.truncate(kept);
                let last = page.items[kept - 1].0.clone();
                let location =
                    coordinator.locator.locate(dynamomini_coordinator::keyspace(&self.0.view(), &namespace)?, &last);
                page.next = Some(ScanCursor { bucket: location.storage_key.bucket, after: Some(last) });
            }
        }
        if is_atomic && page.next.is_none() {
            // The scan must not appear complete if a restore has begun to delete keys meanwhile.
            self.0.atomic.flush(&namespace, scope.deadline).await?;
        }
        Ok(Reply::Scan(page))
    }

    async fn count(&self, request: CountRequest, scope: RequestScope<'_>) -> Result<Reply, ServeError> {
        let CountRequest { namespace, mut r, exact_up_to } = request;
        let core = &self.0;
        let is_atomic = core.view().is_atomic(&namespace);
        if is_atomic {
            r = None;
            if !core.atomic.prepare_scan(&namespace, scope.deadline).await?.is_empty() {
                // The replicas still count the keys that a `FLUSHDB` has deleted, so the caller must scan.
                return Ok(Reply::Count(CountReply {
                    keys: 0,
                    counted: 0,
                    partitions: core.view().partitions().count(),
                }));
            }
        }
        let count = dynamomini_coordinator::count(
            &core.coordinator,
            &namespace,
            r,
            core.env.expiry_ms(),
            exact_up_to,
            &|_| false,
            scope,
        )
        .await?;
        if is_atomic {
            // The count is wrong if a restore has begun to delete keys meanwhile.
            core.atomic.flush(&namespace, scope.deadline).await?;
        }
        Ok(Reply::Count(count))
    }

    async fn partition_counts(&self, request: PartitionCountsRequest, deadline: Instant) -> Result<Reply, ServeError> {
        dynamomini_coordinator::partition_counts(&self.0, &request, deadline).await.map(Reply::PartitionCounts)
    }

    async fn layout(&self, request: LayoutRequest, deadline: Instant) -> Result<Reply, ServeError> {
        if let LayoutRequest::Change(requested) = &request
            && let Change::Copies { namespace, .. } = &requested.change
            && let (namespace, Some(site)) = namespace.split_site()
            && site.is_anchor()
        {
            let is_forced = requested.safety_override != SafetyOverride::Nothing;
            conversion::check_keys(self.0.clone(), namespace, is_forced, deadline).await?;
        }
        self.0.rebalancer.serve(request, deadline).await.map(Reply::Layout)
    }

    async fn changes(
        &self,
        caller: Caller<'_>,
        request: ChangesRequest,
        scope: RequestScope<'_>,
    ) -> Result<Reply, ServeError> {
        let Some(peer) = caller.peer else {
            return Err(ServeError::Invalid("watching keys requires a QUIC connection".to_owned()));
        };
        let namespace = request.namespace.clone();
        let done = dynamomini_coordinator::changes(&self.0.coordinator, peer, request, scope).await?;

        // The sequencer may have stopped before it had stored its last changes as records. They would stay in the
        // register, where no watch finds them, until the next write.
        if done.items.is_empty() && self.0.view().is_atomic(&namespace) {
            let (atomic, deadline) = (self.0.atomic.clone(), Instant::now() + limits::WATCH_MAX);
            self.0.env.spawn("watch/flush", async move {
                if let Err(error) = atomic.flush(&namespace, deadline).await {
                    tracing::debug!(%namespace, %error, "failed to store the latest changes for a watch; will retry");
                }
            });
        }
        Ok(Reply::Changes(Box::new(done)))
    }

    async fn fetch(
        &self,
        storage_keys: Vec<StorageKeyRef>,
        options: FetchOptions,
        deadline: Instant,
    ) -> Result<Reply, ServeError> {
        let core = &self.0;
        if storage_keys.len() > limits::BATCH_KEYS_MAX {
            return Err(ServeError::Limit("too many keys in one fetch".into()));
        }

        let storage_keys = storage_keys
            .into_iter()
            .map(|storage_key| core.locator.storage_key_of(storage_key))
            .collect::<Result<Vec<_>, _>>()?;
        core.replica.fetch_served(storage_keys, options, deadline).await.map(Reply::Fetch)
    }

    async fn fetch_small(&self, key: StorageKeyRef, confirmed: bool, deadline: Instant) -> Result<Reply, ServeError> {
        let core = &self.0;
        if let Some(bytes) = core.replica.large_record_bytes(&core.locator.storage_key_of(key.clone())?) {
            return Ok(Reply::LargeRecord(bytes));
        }
        let options = FetchOptions { digest_only: false, confirmed, header_only: false };
        let reply = self.fetch(vec![key], options, deadline).await?;
        // Only the embedded engine knows every size in advance.
        if let Reply::Fetch(outcomes) = &reply
            && let [Ok(Fetched::Record(record))] = &outcomes[..]
            && is_large(record.len())
        {
            return Ok(Reply::LargeRecord(record.len()));
        }
        Ok(reply)
    }

    async fn page(&self, page: PageRequest, deadline: Instant) -> Result<Reply, ServeError> {
        let core = &self.0;
        core.locator.check_partition(page.partition)?;
        let (items, more) = dynamomini_coordinator::page(&core.coordinator, &page, deadline).await?;
        let items = items.into_iter().map(|(key, record)| (key.into(), record.into())).collect();
        Ok(Reply::FetchPage { items, more })
    }

    /// Sends a reply. The frequent replies of replicas are encoded directly into the lane. Others may be far larger than their
    /// estimated size, and would then be encoded twice.
    fn send_reply(&self, responder: Responder, mut reply: Reply, incoming: &Incoming) {
        let size = estimated_size(&reply);
        if size > UNRESERVED_REPLY_MAX || !matches!(reply, Reply::Votes(_) | Reply::Replaced(_) | Reply::Fetch(_)) {
            return responder.send(self.encode(reply, incoming));
        }
        send_in_lane(responder, &mut reply, size, &incoming.peer);
    }

    /// Like [`encode_within_memory`], but also charges the large reply to a bundle.
    fn encode(&self, reply: Reply, incoming: &Incoming) -> Bytes {
        if matches!(&reply, Reply::Bundle(reply) if reply.size() > limits::LANE_FRAME_MAX) {
            return self.0.coordinator.reply_memory.hold_reply(encode_reply(reply, &incoming.peer));
        }
        encode_within_memory(reply, &incoming.peer, self.admission(&Caller::of(incoming)))
    }

    /// Sets the log filters if any are given, and returns the current ones.
    fn log(&self, filters: Option<&str>) -> Result<String, ServeError> {
        let host = &self.0.process.host;
        if let Some(filters) = filters {
            if filters.len() > limits::LOG_FILTER_MAX {
                let text = format!("log filters of {} bytes, the limit is {}", filters.len(), limits::LOG_FILTER_MAX);
                return Err(ServeError::Limit(text.into()));
            }

            host.set_log_filters(filters).map_err(ServeError::Invalid)?;
        }

        host.log_filters().map_err(ServeError::Invalid)
    }
}

/// Adapts a callback for a reply to one for the contents of that reply.
fn reply_with<T: 'static>(wrap: fn(T) -> Reply, respond: impl Respond<Reply>) -> impl Respond<T> {
    move |result: Result<T, ServeError>, scope: &OwnedScope| respond(result.map(wrap), scope)
}

/// Makes a callback record the time until it is called as a stage of its request.
fn timed<T: 'static>(stage: Stage, respond: impl Respond<T>) -> impl Respond<T> {
    let started = Instant::now();
    move |result: Result<T, ServeError>, scope: &OwnedScope| {
        scope.stages.record(stage, started.elapsed());
        respond(result, scope);
    }
}

/// Encodes a reply of about `size` bytes directly into its lane.
fn send_in_lane(responder: Responder, reply: &mut Reply, size: usize, peer: &Peer) {
    let trailer = fields::trailer(reply, peer.protocol());
    responder.send_with(size, |frame| {
        reply.append_to(frame);
        frame.extend_from_slice(&trailer);
    });
}

/// Encodes a reply. The large result of a read is replaced by an error if the node has no memory to queue it.
fn encode_within_memory(reply: Reply, peer: &Peer, admission: &Arc<Admission>) -> Bytes {
    if is_large_command_reply(&reply) {
        return admission.hold_command_reply(encode_reply(reply, peer));
    }
    let is_read_result = reply.is_read_result();
    let frame = encode_reply(reply, peer);
    if !is_read_result || frame.len() <= UNRESERVED_REPLY_MAX {
        return frame;
    }
    admission.hold_reply(frame).unwrap_or_else(|error| encode_reply(Reply::Error(error), peer))
}

/// Checks whether a reply holds the results of commands, and is too large for a lane.
fn is_large_command_reply(reply: &Reply) -> bool {
    let bytes: usize = match reply {
        Reply::Applied(Applied::Replied(result)) => result.len(),
        Reply::Applied(Applied::Replies { replies, .. }) => replies.iter().flatten().map(|result| result.len()).sum(),
        _ => 0,
    };
    bytes > limits::LANE_FRAME_MAX
}

fn encode_reply(mut reply: Reply, peer: &Peer) -> Bytes {
    let mut frame = BytesMut::with_capacity(estimated_size(&reply));
    reply.append_to(&mut frame);
    frame.extend_from_slice(&fields::trailer(&mut reply, peer.protocol()));
    frame.freeze()
}

/// Estimates the encoded size of a reply, so that its buffer does not have to grow repeatedly.
fn estimated_size(reply: &Reply) -> usize {
    /// The size of a result without its value, including a causal context.
    const OVERHEAD: usize = 192;
    const DIGEST: usize = 12;
    let values = match reply {
        Reply::Get(outcomes) => {
            let siblings = outcomes.iter().flatten().flat_map(|done| &done.siblings);
            siblings.map(|sibling| sibling.value.len() + OVERHEAD).sum()
        }
        Reply::Changes(done) => {
            let siblings = done.items.iter().flat_map(|(_, found)| &found.siblings);
            siblings.map(|sibling| sibling.value.len() + OVERHEAD).sum()
        }
        Reply::Fetch(outcomes) => {
            let size = |fetched: &Fetched| if let Fetched::Record(record) = fetched { record.len() } else { DIGEST };
            outcomes.iter().flatten().map(size).sum()
        }
        Reply::Applied(Applied::Read(Some(record))) => record.len(),
        Reply::Bundle(reply) => reply.size(),
        _ => 0,
    };
    OVERHEAD + values
}
