//! The operations that wait for consensus, by key.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use dynamomini_model::types::{Namespace, TraceId};
use dynamomini_replica::locator::KeyLocation;
use dynamomini_wire::consensus::{Applied, Attempt, Operation, Submission};
use dynamomini_wire::error::ServeError;
use tokio::time::Instant;
use tracing::Span;

use crate::limits;
use crate::scope::RequestScope;

/// The callback that receives the result of an operation. If the node shuts down first, the callback is dropped without
/// being called.
pub(crate) type OnApplied = Box<dyn FnOnce(Result<Applied, ServeError>) + Send>;

/// A key and its location.
#[derive(Debug, Clone)]
pub(crate) struct Key {
    pub(crate) namespace: Namespace,
    pub(crate) location: KeyLocation,
}

/// An operation that has no result yet.
pub(crate) struct Pending {
    pub(crate) submission: Submission,
    /// The time at which the request was sent to this node. `submission.age_ms` is the age that the request had then.
    pub(crate) sent: Instant,
    pub(crate) deadline: Instant,
    pub(crate) trace: TraceId,
    pub(crate) span: Span,
    /// Whether the operation must run on this node, because it has been forwarded already.
    pub(crate) is_pinned: bool,
    /// Whether the operation is from the key's leader.
    pub(crate) is_from_leader: bool,
    pub(crate) respond: OnApplied,
}

impl Pending {
    pub(crate) fn new(submission: Submission, scope: RequestScope<'_>, respond: OnApplied) -> Self {
        let sent = scope.sent.unwrap_or(scope.arrived);
        let RequestScope { deadline, trace, .. } = scope;
        let span = Span::current();
        Self { submission, sent, deadline, trace, span, is_pinned: false, is_from_leader: false, respond }
    }

    pub(crate) fn may_be_forwarded(&self) -> bool {
        !self.is_pinned && !self.is_from_leader
    }

    pub(crate) fn operation(&self) -> &Operation {
        &self.submission.operation
    }

    pub(crate) fn is_command(&self) -> bool {
        matches!(self.operation(), Operation::Command(_))
    }

    /// Returns the attempt that this operation is, if its sender may repeat it at another owner.
    pub(crate) fn attempt(&self) -> Option<Attempt> {
        self.submission.forwarded.as_ref().map(|forwarded| forwarded.attempt)
    }

    /// Returns the time since the attempt was made.
    pub(crate) fn attempt_age(&self, now: Instant) -> Duration {
        let when_sent = self.submission.forwarded.as_ref().map_or(0, |forwarded| forwarded.age_ms);
        Duration::from_millis(when_sent).saturating_add(now.saturating_duration_since(self.sent))
    }

    /// Returns the time since the client first sent the request.
    pub(crate) fn age(&self, now: Instant) -> Duration {
        Duration::from_millis(self.submission.age_ms).saturating_add(now.saturating_duration_since(self.sent))
    }
}

/// The queues of the keys in one shard.
#[derive(Default)]
pub(crate) struct Queues {
    /// The operations that this node will propose.
    pub(crate) to_propose: KeyQueues,
    /// The commands that this node will forward.
    pub(crate) to_forward: KeyQueues,
}

/// Lets one batch per key run at a time, and holds the operations that arrive meanwhile. A key has an entry if and only
/// if a batch is running for it. The position comes first, because it is faster to compare than the key.
#[derive(Default)]
pub(crate) struct KeyQueues(BTreeMap<(u64, Bytes), VecDeque<Pending>>);

impl KeyQueues {
    /// Queues operations if a batch is running for the key, and leaves `operations` empty. Otherwise the caller must
    /// run them as a batch, and call [`Self::next_batch`] afterwards.
    pub(crate) fn join(&mut self, key: &Key, operations: &mut Vec<Pending>) {
        match self.0.entry(id(key)) {
            Entry::Occupied(queue) => queue.into_mut().extend(operations.drain(..)),
            Entry::Vacant(queue) => drop(queue.insert(VecDeque::new())),
        }
    }

    /// Puts operations back at the front of the queue. Used for the operations that did not fit into a batch.
    pub(crate) fn push_front(&mut self, key: &Key, operations: Vec<Pending>) {
        if operations.is_empty() {
            return;
        }
        debug_assert!(self.0.contains_key(&id(key)), "only the running batch returns operations");
        let queue = self.0.entry(id(key)).or_default();
        operations.into_iter().rev().for_each(|pending| queue.push_front(pending));
    }

    /// Ends the running batch, and returns the next one, which the caller must run. All operations in a batch need the
    /// same quorum.
    pub(crate) fn next_batch(&mut self, key: &Key) -> Option<Vec<Pending>> {
        let Entry::Occupied(mut entry) = self.0.entry(id(key)) else { return None };
        let queue = entry.get_mut();
        let Some(first) = queue.front().map(|first| &first.submission) else {
            entry.remove();
            return None;
        };

        let candidates = queue.iter().take(limits::ROUND_OPERATIONS_MAX);
        let has_same_quorum = |other: &Submission| (other.replicas, &other.sites) == (first.replicas, &first.sites);
        let count = candidates.take_while(|pending| has_same_quorum(&pending.submission)).count();
        Some(queue.drain(..count).collect())
    }
}

fn id(key: &Key) -> (u64, Bytes) {
    (key.location.position, key.location.storage_key.key.clone())
}
