//! The entry point for requests. Every request is checked in [`admit`], passed to its handler in [`dispatch`], and
//! answered in [`encode`].
//!
//! A read or a write that finds free capacity runs on callbacks, and any other request runs in a future.

mod admit;
mod changes;
mod dispatch;
mod encode;
mod fetch;
mod modify;
mod scan;

use std::sync::Arc;

use bytes::Bytes;
use dynamomini_coordinator::scope::{OwnedScope, StageTimings};
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::hash::ClusterHash;
use dynamomini_transport::{Handler, Identity, Incoming, Peer, Responder};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Reply, Traced};
use futures_util::future::BoxFuture;
use tracing::Instrument;

use crate::core::Core;
use crate::examine::ExplainGuard;
use crate::request::{Caller, RequestTracker};
use crate::serve::encode::{encode_reply, send_coordinated};
use crate::{abbreviation, examine};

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
                    let reply = admitted.end(peer.label(), reply, stages);
                    send_coordinated(responder, reply, &admission);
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
            Err(error) => Err(encode_reply(Reply::Error(error))),
        }
    }
}

impl Serve {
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
}
