//! The per-request context: trace ID, deadline and stage timings.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::types::TraceId;
use dynamomini_replica::in_flight::WorkGuard;
use dynamomini_replica::stats::Stage;
use dynamomini_replica::stopped_midway;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::rpc::{Request, Traced};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The trace IDs to log for a message. A batch message uses the IDs of the requests that it contains. Any other
/// message, or one whose items have no IDs, uses its own ID.
#[derive(Debug)]
pub struct TraceIds(TraceId, Vec<TraceId>);

impl TraceIds {
    /// The IDs of a message that could not be decoded.
    pub const NONE: Self = Self(TraceId::NONE, Vec::new());

    pub fn single(trace: TraceId) -> Self {
        Self(trace, Vec::new())
    }

    /// Checks whether the message belongs to no client's request.
    pub fn is_empty(&self) -> bool {
        self.0 == TraceId::NONE && self.1.is_empty()
    }

    pub fn batched(message: &Traced) -> Self {
        match &message.request {
            Request::ReplaceBatch(writes) => Self::of_items(message.trace, writes),
            Request::Accept(proposals) => Self::of_items(message.trace, proposals),
            Request::Relay(relay) => Self::of_items(message.trace, &relay.items),
            Request::Digests(keys) | Request::Confirm { keys, .. } | Request::FetchHeaders { keys, .. } => {
                Self::of_items(message.trace, keys)
            }
            _ => Self(message.trace, Vec::new()),
        }
    }

    fn of_items<T>(message: TraceId, items: &[(TraceId, T)]) -> Self {
        let traces = items.iter().map(|(trace, _)| *trace).filter(|trace| *trace != TraceId::NONE);
        match items {
            [(only, _)] if *only != TraceId::NONE => Self(*only, Vec::new()),
            _ => Self(message, traces.collect()),
        }
    }
}

impl std::fmt::Display for TraceIds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Some((first, others)) = self.1.split_first() else { return write!(f, "{}", self.0) };
        write!(f, "{first}")?;
        others.iter().try_for_each(|other| write!(f, " {other}"))
    }
}

/// A request that is being served.
#[derive(Debug, Clone, Copy)]
pub struct RequestScope<'a> {
    pub trace: TraceId,
    /// The time at which the request arrived.
    pub arrived: Instant,
    /// The time at which the request was sent. `None` for a request that originated on this node, which cannot have
    /// been retried on another node.
    pub sent: Option<Instant>,
    pub deadline: Instant,
    /// This node's layout version when the request arrived.
    pub layout: u64,
    pub stages: &'a StageTimings,
    /// The guard that counts this request as in flight. Background work that the request starts holds a clone of it.
    pub work: &'a WorkGuard,
}

/// A callback that receives the result of a request together with its scope. It must not block. If the node shuts down
/// first, the callback is dropped without being called.
pub trait Respond<T>: FnOnce(Result<T, ServeError>, &OwnedScope) + Send + 'static {}

impl<T, F: FnOnce(Result<T, ServeError>, &OwnedScope) + Send + 'static> Respond<T> for F {}

impl RequestScope<'_> {
    /// Returns an owned copy of the scope, with stage timings of its own.
    pub(crate) fn detach(self) -> OwnedScope {
        let Self { trace, arrived, sent, deadline, layout, work, .. } = self;
        OwnedScope { trace, arrived, sent, deadline, layout, stages: StageTimings::default(), work: work.clone() }
    }

    /// Starts an operation in this scope and waits for its result.
    pub async fn wait_for<T: Send + 'static>(
        self,
        start: impl FnOnce(OwnedScope, Box<dyn Respond<T>>),
    ) -> Result<T, ServeError> {
        let (sender, response) = oneshot::channel();
        start(
            self.detach(),
            Box::new(move |result, scope: &OwnedScope| drop(sender.send((result, scope.stages.clone())))),
        );
        let (result, stages) = response.await.map_err(|_| stopped_midway())?;
        self.stages.merge(&stages);
        result
    }

    /// Returns the same scope without a trace ID, which marks its peer requests as background work.
    pub fn in_background(self) -> Self {
        Self { trace: TraceId::NONE, ..self }
    }

    /// Returns the options for a peer request with the given deadline.
    pub fn call_options(&self, deadline: Instant) -> CallOptions {
        CallOptions { trace: self.trace, deadline, layout: Some(self.layout) }
    }
}

/// The owned form of a [`RequestScope`].
#[derive(Debug, Clone)]
pub struct OwnedScope {
    pub trace: TraceId,
    pub arrived: Instant,
    pub sent: Option<Instant>,
    pub deadline: Instant,
    pub layout: u64,
    pub stages: StageTimings,
    pub work: WorkGuard,
}

impl OwnedScope {
    pub fn borrow(&self) -> RequestScope<'_> {
        let Self { trace, arrived, sent, deadline, layout, ref stages, ref work } = *self;
        RequestScope { trace, arrived, sent, deadline, layout, stages, work }
    }
}

/// The duration of each stage of one request. If the request has several keys, each stage holds the longest duration
/// among those keys.
#[derive(Debug, Default)]
pub struct StageTimings([AtomicU32; Stage::ALL.len()]);

impl Clone for StageTimings {
    fn clone(&self) -> Self {
        Self(std::array::from_fn(|stage| AtomicU32::new(self.0[stage].load(Ordering::Relaxed))))
    }
}

impl StageTimings {
    /// Checks whether no stage has a duration.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|micros| micros.load(Ordering::Relaxed) == 0)
    }

    /// Adds the durations that were recorded for a part of the request.
    pub(crate) fn merge(&self, part: &Self) {
        for (micros, other) in self.0.iter().zip(&part.0) {
            micros.fetch_max(other.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }

    /// Records the duration of a stage.
    pub fn record(&self, stage: Stage, elapsed: Duration) {
        let micros = u32::try_from(elapsed.as_micros()).unwrap_or(u32::MAX);
        self.0[stage as usize].fetch_max(micros, Ordering::Relaxed);
    }
}

/// Formats the stages with a nonzero duration, as in `put_local 3.2 ms, put_quorum 510.0 ms`.
impl std::fmt::Display for StageTimings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut separator = "";
        for (stage, micros) in Stage::ALL.iter().zip(&self.0) {
            let micros = micros.load(Ordering::Relaxed);
            if micros > 0 {
                write!(f, "{separator}{} {}.{} ms", stage.label(), micros / 1_000, micros % 1_000 / 100)?;
                separator = ", ";
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batched_message_shows_all_trace_ids() {
        assert_eq!(TraceIds(TraceId(1), Vec::new()).to_string(), "0000000000000001");
        let batched = vec![TraceId(2), TraceId(3)];
        assert_eq!(TraceIds(TraceId::NONE, batched).to_string(), "0000000000000002 0000000000000003");
    }

    #[test]
    fn stages_show_the_slowest_of_several_keys() {
        let stages = StageTimings::default();
        assert_eq!(stages.to_string(), "");
        stages.record(Stage::PutQuorum, Duration::from_micros(510_040));
        stages.record(Stage::PutQuorum, Duration::from_micros(20));
        stages.record(Stage::PutLocal, Duration::from_micros(3_250));
        assert_eq!(stages.to_string(), "put_local 3.2 ms, put_quorum 510.0 ms");
    }
}
