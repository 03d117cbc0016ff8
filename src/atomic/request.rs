//! A bundle that has reached a sequencer.

use std::time::Duration;

use dynamomini_coordinator::record_memory::RecordPermit;
use dynamomini_wire::atomic::{Bundle, BundleReply};
use dynamomini_wire::error::ServeError;
use tokio::sync::oneshot;
use tokio::time::Instant;

pub(super) struct Request {
    pub(super) bundle: Bundle,
    pub(super) deadline: Instant,
    pub(super) respond: Option<oneshot::Sender<Response>>,
    /// The number of times that the bundle has been deferred.
    pub(super) deferrals: u8,
    /// The memory for the reply of the first transaction, if the bundle has waited for it.
    pub(super) permit: Option<RecordPermit>,
    /// The index of a script that has started in time and has run long. It may run again until `deadline`, after a miss
    /// or a conflict.
    pub(super) long_script: Option<usize>,
}

pub(super) enum Response {
    Reply(Result<BundleReply, ServeError>),
    /// The node has no memory for the reply of the first transaction, which has this size. The bundle has had no effect.
    LacksMemory(Bundle, usize),
}

impl Request {
    pub(super) fn new(bundle: Bundle, deadline: Instant, respond: oneshot::Sender<Response>) -> Self {
        Self { bundle, deadline, respond: Some(respond), deferrals: 0, permit: None, long_script: None }
    }

    /// Sends the response, unless one has been sent. The sender may have stopped waiting.
    pub(super) fn respond(&mut self, response: Result<BundleReply, ServeError>) {
        if let Some(sender) = self.respond.take() {
            drop(sender.send(Response::Reply(response)));
        }
    }

    /// Returns the bundle, so that it can wait for memory outside of the sequencer.
    pub(super) fn return_for_memory(self, bytes: usize) {
        if let Some(sender) = self.respond {
            drop(sender.send(Response::LacksMemory(self.bundle, bytes)));
        }
    }

    /// Checks whether the sender has stopped waiting for a transaction. Its client may have written the key again.
    pub(super) fn is_overdue(&self, index: usize, now: Instant) -> bool {
        let margin_ms = if self.long_script == Some(index) { 0 } else { self.bundle.transactions[index].1 };
        self.deadline.saturating_duration_since(now) <= Duration::from_millis(margin_ms)
    }
}
