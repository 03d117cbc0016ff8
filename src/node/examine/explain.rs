//! Records the path of a request for the `explain` command: the peers that were queried, and when they responded. For a
//! request that is not being explained, this costs only one comparison.

use dynamomini_common::meter::micros;
use dynamomini_coordinator::scope::StageTimings;
use dynamomini_membership::members::RecordedCall;
use dynamomini_model::types::TraceId;
use dynamomini_transport::Identity;
use dynamomini_wire::examine::{ExamineReply, ExamineRequest, Explained, PeerCall};
use dynamomini_wire::rpc::{Reply, Request, Traced};
use tokio::time::Instant;

use crate::core::Core;

/// A guard that records one request's calls to peers. Recording stops when the guard is dropped.
pub(crate) struct ExplainGuard<'a> {
    core: &'a Core,
    trace: TraceId,
    arrived: Instant,
}

/// If the request is an `Explain` from an administrator, returns the inner request that is to be explained, together
/// with `true`. Any other request is returned unchanged, together with `false`. An `Explain` from a caller who is not
/// an administrator therefore stays wrapped, and the permission check rejects it later.
pub(crate) fn unwrap_explain<E>(from: &Identity, decoded: Result<Traced, E>) -> (Result<Traced, E>, bool) {
    match decoded {
        Ok(Traced { request: Request::Examine(ExamineRequest::Explain(inner)), trace, layout })
            if matches!(from, Identity::Admin(_)) =>
        {
            (Ok(Traced { request: inner.into(), trace, layout }), true)
        }
        other => (other, false),
    }
}

impl<'a> ExplainGuard<'a> {
    /// Starts recording the peer calls of this request.
    pub(crate) fn begin(core: &'a Core, trace: TraceId, arrived: Instant) -> Self {
        core.peers.call_recorder().begin(trace);
        ExplainGuard { core, trace, arrived }
    }
}

impl ExplainGuard<'_> {
    /// Wraps the reply together with the recorded calls and stage timings.
    pub(crate) fn end(self, reply: Reply, stages: &StageTimings) -> Reply {
        let since_arrival = |moment: Instant| micros(moment.saturating_duration_since(self.arrived));
        let to_peer_call = |call: RecordedCall| PeerCall {
            node: self.core.views.name_of(call.node),
            kind: call.label.to_owned(),
            sent_us: since_arrival(call.started),
            responded_us: call.completed.as_ref().map(|(at, _)| since_arrival(*at)),
            error: call.completed.and_then(|(_, error)| error),
        };

        let calls = self.core.peers.call_recorder().end(self.trace);
        Reply::Examined(ExamineReply::Explained(Box::new(Explained {
            outcome: reply.into(),
            coordinator: self.core.own_name(),
            elapsed_us: since_arrival(Instant::now()),
            stages: stages.to_string(),
            peer_calls: calls.into_iter().map(to_peer_call).collect(),
        })))
    }
}

impl Drop for ExplainGuard<'_> {
    fn drop(&mut self) {
        self.core.peers.call_recorder().end(self.trace);
    }
}

#[cfg(test)]
mod tests {
    use dynamomini_model::types::Namespace;
    use dynamomini_wire::examine::ExplainableRequest;
    use dynamomini_wire::rpc::GetRequest;

    use super::*;

    #[test]
    fn only_administrators_can_explain() {
        let get = GetRequest {
            namespace: Namespace::default(),
            keys: Vec::new(),
            r: None,
            strict: false,
            sloppy: false,
            headers_only: false,
        };
        let wrapped = || {
            Ok::<_, ()>(Traced::untraced(Request::Examine(ExamineRequest::Explain(ExplainableRequest::Get(
                get.clone(),
            )))))
        };
        let (plain, explained) = unwrap_explain(&Identity::admin("a").unwrap(), wrapped());
        assert_eq!((plain.unwrap().request, explained), (Request::Get(get.clone()), true));
        assert_eq!(unwrap_explain(&Identity::Node("n1".parse().unwrap()), wrapped()), (wrapped(), false));
    }
}
