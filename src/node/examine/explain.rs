//! How a request goes: who is asked for it, who answers and when. Only for requests whose asker wants to know; to the
//! others it costs one look at a number.

use tokio::time::Instant;

use crate::common::meter::micros;
use crate::membership::members::RecordedCall;
use crate::model::types::TraceId;
use crate::net::Identity;
use crate::node::core::Core;
use crate::replication::coordinate::scope::Stages;
use crate::wire::examine::{ExamineReply, ExamineRequest, Explained, PeerCall};
use crate::wire::rpc::{Reply, Request, Traced};

/// A request that is being explained; forgotten when this is dropped.
pub(crate) struct Explaining<'a> {
    core: &'a Core,
    trace: TraceId,
    arrived: Instant,
}

/// The request that is meant, and whether it is to be explained. That is for administrators: what others wrap is left
/// as it is, and refused where all requests are checked.
pub(crate) fn unwrapped<E>(from: &Identity, decoded: Result<Traced, E>) -> (Result<Traced, E>, bool) {
    match decoded {
        Ok(Traced { request: Request::Examine(ExamineRequest::Explain(work)), trace, layout })
            if matches!(from, Identity::Admin(_)) =>
        {
            (Ok(Traced { request: work.into(), trace, layout }), true)
        }
        other => (other, false),
    }
}

impl<'a> Explaining<'a> {
    /// From now on it is noted who is asked for this request.
    pub(crate) fn begin(core: &'a Core, trace: TraceId, arrived: Instant) -> Self {
        core.peers.call_recorder().begin(trace);
        Explaining { core, trace, arrived }
    }
}

impl Explaining<'_> {
    /// The answer, with how it came about.
    pub(crate) fn end(self, reply: Reply, stages: &Stages) -> Reply {
        let since = |moment: Instant| micros(moment.saturating_duration_since(self.arrived));
        let told = |note: RecordedCall| PeerCall {
            node: self.core.views.name_of(note.node),
            verb: note.verb.to_owned(),
            asked_us: since(note.started),
            answered_us: note.completed.as_ref().map(|(at, _)| since(*at)),
            error: note.completed.and_then(|(_, error)| error),
        };

        let notes = self.core.peers.call_recorder().end(self.trace);
        Reply::Examined(ExamineReply::Explained(Box::new(Explained {
            outcome: reply.into(),
            coordinator: self.core.own_name(),
            took_us: since(Instant::now()),
            stages: stages.to_string(),
            asked: notes.into_iter().map(told).collect(),
        })))
    }
}

impl Drop for Explaining<'_> {
    fn drop(&mut self) {
        self.core.peers.call_recorder().end(self.trace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::Namespace;
    use crate::wire::examine::ExplainableRequest;
    use crate::wire::rpc::GetRequest;

    #[test]
    fn only_administrators_have_requests_explained() {
        let get = GetRequest { namespace: Namespace::default(), keys: Vec::new(), r: None, strict: false };
        let wrapped = || {
            Ok::<_, ()>(Traced::untraced(Request::Examine(ExamineRequest::Explain(ExplainableRequest::Get(
                get.clone(),
            )))))
        };
        let (plain, explained) = unwrapped(&Identity::admin("a").unwrap(), wrapped());
        assert_eq!((plain.unwrap().request, explained), (Request::Get(get.clone()), true));
        assert_eq!(unwrapped(&Identity::Node("n1".parse().unwrap()), wrapped()), (wrapped(), false));
    }
}
