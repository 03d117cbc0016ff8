//! Records which peers a request calls and how long each call takes. Only *explained* requests are recorded. A request
//! is explained if its client asked for a step-by-step trace. While no request is being explained, the recorder adds
//! only one atomic load to each call.

use std::sync::atomic::{AtomicUsize, Ordering};

use dynamomini_common::env::Env;
use dynamomini_common::hash_map::HashMap;
use dynamomini_model::types::{NodeId, TraceId};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::limits;

/// The peer calls of the requests being explained, by trace ID.
#[derive(Debug)]
pub struct CallRecorder {
    count: AtomicUsize,
    calls: Mutex<HashMap<TraceId, Vec<RecordedCall>>>,
}

/// One call to a peer.
#[derive(Debug)]
pub struct RecordedCall {
    pub node: NodeId,
    pub label: &'static str,
    pub started: Instant,
    /// The time at which the call completed, and the error if it failed.
    pub completed: Option<(Instant, Option<String>)>,
}

impl CallRecorder {
    pub(crate) fn new(env: &Env) -> Self {
        Self { count: AtomicUsize::new(0), calls: Mutex::new(env.hash_map()) }
    }

    fn calls(&self) -> MutexGuard<'_, HashMap<TraceId, Vec<RecordedCall>>> {
        self.calls.lock()
    }

    /// Starts recording the peer calls of a request. Does nothing if the request has no trace ID or the table is full.
    pub fn begin(&self, trace: TraceId) {
        let mut calls = self.calls();
        if trace != TraceId::NONE && calls.len() < limits::EXPLAINED_MAX {
            calls.entry(trace).or_default();
            self.count.store(calls.len(), Ordering::Relaxed);
        }
    }

    /// Stops recording and returns the request's peer calls.
    pub fn end(&self, trace: TraceId) -> Vec<RecordedCall> {
        let mut calls = self.calls();
        let recorded = calls.remove(&trace).unwrap_or_default();
        self.count.store(calls.len(), Ordering::Relaxed);
        recorded
    }

    /// Records the start of a peer call. Returns the index of the entry, or `None` if the call is not recorded.
    pub fn call_started(&self, trace: TraceId, node: NodeId, label: &'static str) -> Option<usize> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut calls = self.calls();
        let calls = calls.get_mut(&trace).filter(|calls| calls.len() < limits::EXPLAINED_PEERS_MAX)?;
        calls.push(RecordedCall { node, label, started: Instant::now(), completed: None });
        Some(calls.len() - 1)
    }

    /// Records the completion of the call at `index`, with its error if it failed.
    pub fn call_completed(&self, trace: TraceId, index: Option<usize>, error: impl FnOnce() -> Option<String>) {
        let Some(index) = index else { return };
        if let Some(call) = self.calls().get_mut(&trace).and_then(|calls| calls.get_mut(index)) {
            call.completed = Some((Instant::now(), error()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn records_only_explained_requests_up_to_the_limit() {
        let recorder = CallRecorder::new(&Env::real());
        let trace = TraceId(7);
        assert_eq!(recorder.call_started(trace, NodeId(1), "fetch"), None);
        recorder.begin(trace);
        assert_eq!(recorder.call_started(TraceId(8), NodeId(1), "fetch"), None);
        let index = recorder.call_started(trace, NodeId(1), "fetch");
        recorder.call_completed(trace, index, || Some("late".to_owned()));
        let more = (0..1_000).filter(|_| recorder.call_started(trace, NodeId(1), "fetch").is_some()).count();
        assert_eq!(more, limits::EXPLAINED_PEERS_MAX - 1);
        assert_eq!(recorder.end(trace)[0].completed.as_ref().unwrap().1.as_deref(), Some("late"));
        assert_eq!(recorder.call_started(trace, NodeId(1), "fetch"), None);
    }
}
