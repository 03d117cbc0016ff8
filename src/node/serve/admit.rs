//! Decides whether a request is served: its sender, rights, deadline and rate limits, and the capacity of the node.

use std::sync::Arc;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_coordinator::scope::{OwnedScope, RequestScope, StageTimings};
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::keyspace::Keyspace;
use dynamomini_model::types::TraceId;
use dynamomini_transport::Identity;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::{ExamineRequest, ReportScope};
use dynamomini_wire::properties::{Callers, RequestKind};
use dynamomini_wire::rpc::{Reply, Request, Traced};
use tokio::time::Instant;

use crate::admission::{Admission, Admitted};
use crate::audit::Action;
use crate::rate_limit::{Receipt, Usage};
use crate::request::{Caller, RequestTracker};
use crate::serve::Serve;
use crate::{abbreviation, rights};

/// The bookkeeping of a request from its admission to its response.
pub(crate) struct AdmittedRequest {
    tracker: RequestTracker,
    receipt: Option<Receipt>,
    /// The request's share of the node's capacity, once it has one.
    permit: Option<Admitted>,
}

impl AdmittedRequest {
    /// Records the result of the request, and returns its reply.
    pub(crate) fn end(self, from: &str, reply: Result<Reply, ServeError>, stages: &StageTimings) -> Reply {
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
    pub(super) fn admit(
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
    pub(crate) fn try_admit(
        &self,
        caller: Caller<'_>,
        traced: &Traced,
    ) -> Option<(AdmittedRequest, Result<OwnedScope, ServeError>)> {
        let request = &traced.request;
        if !request.is_coordinated()
            || self.may_be_outdated(&caller, traced)
            || abbreviation::is_abbreviated(&self.0, request)
        {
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
    pub(crate) fn admit_transaction(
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

    /// Checks whether this node may lack a layout, a catalog or the time that the request depends on.
    pub(super) fn may_be_outdated(&self, caller: &Caller<'_>, traced: &Traced) -> bool {
        let core = &self.0;
        match caller.identity {
            // A forwarded request refers to a namespace by name. If the sender's layout is newer, the namespace may
            // have been created, or dropped and created again, in a change that this node has not seen yet.
            Identity::Node(_) => {
                traced.request.namespace().is_some()
                    && (traced.layout.is_some_and(|sent| sent > core.view().version()) || !core.env.clock().is_known())
            }
            // Status and membership requests do not wait for this node to catch up, because they help to diagnose why
            // a node cannot reach its peers.
            Identity::Client { .. } | Identity::Admin(_) => {
                !core.is_current(caller.arrived)
                    && !matches!(
                        traced.request,
                        Request::Status
                            | Request::Members
                            | Request::Examine(ExamineRequest::Report(ReportScope::Status))
                    )
            }
        }
    }

    pub(super) async fn catch_up(&self, caller: &Caller<'_>, traced: &Traced) -> Result<(), ServeError> {
        let Identity::Node(name) = caller.identity else {
            self.0.wait_until_current().await;
            return Ok(());
        };
        self.0.wait_for_time().await;
        let Some(version) = traced.layout.filter(|sent| *sent > self.0.view().version()) else { return Ok(()) };
        let deadline = caller.with_deadline_for(&traced.request).deadline;
        self.0.rebalancer.learn_from(ClusterHash::node_id(name), version, deadline).await
    }

    pub(super) fn admission(&self, caller: &Caller<'_>) -> &Arc<Admission> {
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
            rights::check_features(&self.0, name, peer.protocol())?;
            self.0.peers.check_sender(name, caller.sent.unwrap_or(caller.arrived), &traced.request)?;
            self.0.rebalancer.check_earlier_member(traced.request.properties().kind, traced.layout)?;
        }
        if !matches!(caller.identity, Identity::Node(_)) {
            self.0.exclusion.check(traced.request.properties().kind)?;
        }
        Ok(())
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

    /// Waits until the node has capacity for an admitted request, serves it, and records it in the audit log.
    pub(super) async fn run(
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
}
