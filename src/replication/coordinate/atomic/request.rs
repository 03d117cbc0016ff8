//! A bundle that has reached a sequencer.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::wire::atomic::{Bundle, BundleReply, Outcome};
use crate::wire::rpc::ServeError;

pub(super) struct Request {
    pub(super) bundle: Bundle,
    pub(super) deadline: Instant,
    pub(super) respond: Option<oneshot::Sender<Result<BundleReply, ServeError>>>,
}

impl Request {
    /// Sends the response, unless one has been sent. The sender may have stopped waiting.
    pub(super) fn respond(&mut self, response: Result<BundleReply, ServeError>) {
        self.respond.take().into_iter().zip([response]).for_each(|(sender, response)| drop(sender.send(response)));
    }

    /// Checks whether the sender has stopped waiting for a transaction. Its client may have written the key again.
    pub(super) fn is_overdue(&self, index: usize, now: Instant) -> bool {
        self.deadline.saturating_duration_since(now) <= Duration::from_millis(self.bundle.transactions[index].1)
    }
}

/// The record of a session. It is written in the same batch as the changes of the session's latest bundle.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SessionRecord {
    pub(super) sequence: u64,
    /// The outcomes of the bundle's transactions up to the last one that has changed a key.
    pub(super) outcomes: Vec<Outcome>,
}
