//! The operations that wait for a consensus round, by key.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::Rng;
use tokio::time::Instant;
use tracing::Span;

use crate::common::env::{Env, WorkerError, Workers};
use crate::common::limits;
use crate::membership::members::expiring_flag::ExpiringFlag;
use crate::model::types::{Namespace, TraceId};
use crate::model::version::RequestId;
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::replica::locator::KeyLocation;
use crate::storage::StorageKey;
use crate::wire::command::Interpreter;
use crate::wire::consensus::{Applied, Operation, Submission};
use crate::wire::rpc::ServeError;

/// After a conflict on a key, the key's operations are forwarded to its preferred owner for this long.
const CONTENDED_FOR: Duration = Duration::from_secs(2);
/// The number of flags that mark keys as contended. Keys are hashed to flags, so several keys share one flag. A
/// collision only causes an operation to be forwarded unnecessarily.
const CONTENTION_FLAGS: usize = 8 * 1024;

/// The callback that receives the result of an operation. If the node shuts down first, the callback is dropped without
/// being called.
pub(super) type Responder = Box<dyn FnOnce(Result<Applied, ServeError>) + Send + Sync>;

/// A key and its location.
#[derive(Debug, Clone)]
pub(crate) struct Key {
    pub(super) namespace: Namespace,
    pub(super) location: KeyLocation,
}

/// An operation that has no result yet.
pub(crate) struct Pending {
    pub(super) submission: Submission,
    /// The time at which the request was sent to this node. `submission.age_ms` is the age that the request had then.
    pub(super) sent: Instant,
    pub(super) deadline: Instant,
    pub(super) trace: TraceId,
    pub(super) span: Span,
    /// Whether the operation must run on this node, because it has been forwarded already.
    pub(super) is_pinned: bool,
    pub(super) respond: Responder,
}

impl Pending {
    pub(super) fn new(submission: Submission, scope: RequestScope<'_>, respond: Responder) -> Self {
        let sent = scope.sent.unwrap_or(scope.arrived);
        let RequestScope { deadline, trace, .. } = scope;
        Self { submission, sent, deadline, trace, span: Span::current(), is_pinned: false, respond }
    }

    pub(super) fn operation(&self) -> &Operation {
        &self.submission.operation
    }

    /// Returns the time since the client first sent the request.
    pub(super) fn age(&self) -> Duration {
        Duration::from_millis(self.submission.age_ms).saturating_add(self.sent.elapsed())
    }
}

/// The per-key operation queues of one node.
pub(crate) struct Queues {
    /// The queued operations of each key. A key has an entry if and only if a proposer task is running for the key.
    waiting: Mutex<BTreeMap<StorageKey, VecDeque<Pending>>>,
    contended: Vec<ExpiringFlag>,
    /// Runs commands. The Redis listener provides it.
    pub(crate) interpreter: OnceLock<Arc<dyn Interpreter>>,
    script_workers: Workers,
    session: u64,
    sequence: AtomicU64,
}

impl Queues {
    pub(super) fn new(env: &Env) -> Self {
        Self {
            waiting: Mutex::default(),
            contended: std::iter::repeat_with(ExpiringFlag::unset).take(CONTENTION_FLAGS).collect(),
            interpreter: OnceLock::new(),
            script_workers: Workers::new(env, limits::SCRIPT_THREADS_MAX),
            session: env.rng("proposer").next_u64(),
            sequence: AtomicU64::new(0),
        }
    }

    /// Runs a job that compiles or evaluates scripts, outside the network threads. The job must have no side effects.
    pub(crate) async fn run_scripts<T: Send + 'static>(
        &self,
        deadline: Instant,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.script_workers.run(deadline, job).await.map_err(|error| match error {
            WorkerError::Busy => {
                let limit = limits::SCRIPT_THREADS_MAX;
                ServeError::Overloaded(format!(
                    "timed out waiting to start the script: the node is at its limit of {limit} running scripts"
                ))
            }
            WorkerError::Failed => ServeError::Unavailable("the thread that ran the script has stopped".to_owned()),
        })
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<StorageKey, VecDeque<Pending>>> {
        self.waiting.lock()
    }

    /// Queues an operation if a proposer is already running for the key. If none is running, hands the operation back,
    /// and the caller must start a proposer for it.
    pub(super) fn push(&self, key: &Key, pending: Pending) -> Option<Pending> {
        match self.waiting().entry(key.location.storage_key.clone()) {
            Entry::Occupied(queue) => {
                queue.into_mut().push_back(pending);
                None
            }
            Entry::Vacant(queue) => {
                queue.insert(VecDeque::new());
                Some(pending)
            }
        }
    }

    /// Puts operations back at the front of the queue. Used for the operations that did not fit into a round.
    pub(super) fn push_front(&self, key: &Key, operations: Vec<Pending>) {
        if !operations.is_empty()
            && let Some(queue) = self.waiting().get_mut(&key.location.storage_key)
        {
            operations.into_iter().rev().for_each(|pending| queue.push_front(pending));
        }
    }

    /// Takes the next batch from the key's queue. All operations in a batch need the same quorum. If the
    /// queue is empty, removes the queue and returns `None`. The proposer must then stop.
    pub(super) fn take_batch(&self, key: &Key) -> Option<Vec<Pending>> {
        let mut waiting = self.waiting();
        let queue = waiting.get_mut(&key.location.storage_key)?;
        let Some(first) = queue.front().map(|first| &first.submission) else {
            waiting.remove(&key.location.storage_key);
            return None;
        };
        let candidates = queue.iter().take(limits::ROUND_OPERATIONS_MAX);
        let has_same_quorum = |other: &Submission| (other.replicas, &other.sites) == (first.replicas, &first.sites);
        let count = candidates.take_while(|pending| has_same_quorum(&pending.submission)).count();
        Some(queue.drain(..count).collect())
    }

    /// Drops the queue of a proposer that was cancelled.
    pub(super) fn abandon(&self, key: &Key) {
        let queue = self.waiting().remove(&key.location.storage_key);
        drop(queue);
    }

    /// Returns a new ID for a proposal.
    pub(super) fn next_id(&self) -> RequestId {
        RequestId { client: self.session, sequence: self.sequence.fetch_add(1, Ordering::Relaxed) }
    }

    pub(super) fn mark_contended(&self, key: &Key) {
        self.flag(key).set_for(CONTENDED_FOR);
    }

    pub(super) fn is_contended(&self, key: &Key) -> bool {
        self.flag(key).is_set()
    }

    fn flag(&self, key: &Key) -> &ExpiringFlag {
        &self.contended[usize::try_from(key.location.position % CONTENTION_FLAGS as u64).unwrap_or_default()]
    }
}
