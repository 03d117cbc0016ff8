//! Forwards an operation to the first healthy owner of its key, so that one proposer batches the key's operations.

use tokio::time::Instant;

use crate::common::coverage::{self, Branch};
use crate::common::env::millis;
use crate::membership::members::peers::{CallOptions, PeerError, unexpected};
use crate::model::types::NodeId;
use crate::placement::quorum::Quorum;
use crate::replication::coordinate::consensus::owners::{can_vote, is_healthy};
use crate::replication::coordinate::consensus_queue::{Key, Pending};
use crate::replication::coordinate::{Coordinator, policy, quorum_error, recreated};
use crate::replication::quorum::ReplicaFailure;
use crate::replication::replica::locator::Owners;
use crate::replication::stats::Stage;
use crate::wire::consensus::{Applied, Operation, Submission};
use crate::wire::rpc::{Reply, Request, ServeError, Verb};

pub(super) enum Forwarded {
    Done(Result<Applied, ServeError>),
    /// This node must run the operation itself, because no owner ahead of it in the preference list accepted the
    /// operation.
    RunHere,
}

/// Tries the owners in order. The next owner is tried only if the operation has certainly had no effect so far.
pub(super) async fn forward(coordinator: &Coordinator, key: &Key, pending: &Pending) -> Forwarded {
    let view = coordinator.view();
    // Fail if the namespace was dropped while the operation was waiting. The submission carries only the namespace's
    // name, so another owner would apply it to a newly created namespace of the same name.
    if !view.catalog().dropped.is_empty() && coordinator.locator.tree_of(&view, &key.location.storage_key).is_none() {
        return Forwarded::Done(Err(recreated(&key.namespace)));
    }
    let owners = Owners::at(&view, &key.namespace, key.location.position).read;
    // All owners must agree on the order, so that a contended key ends up at one proposer. Any other node prefers the
    // owners in its own site, which saves crossing to another site and back.
    let is_owner = owners.contains(&coordinator.id);
    let mut order: Vec<NodeId> = owners.to_vec();
    order.sort_by_key(|node| (!is_healthy(coordinator, *node), !is_owner && view.is_remote(*node)));
    let is_read = *pending.operation() == Operation::Read;
    coordinator.meters.forwarded.count(usize::from(!is_read));

    let mut failures = Vec::new();
    for node in order {
        if node == coordinator.id {
            if can_vote(coordinator, node) {
                return Forwarded::RunHere;
            }
            continue;
        }

        let started = Instant::now();
        // A read or write can be retried on another owner if this owner does not respond, so give this owner only half
        // of the remaining time. A command cannot be retried safely, so it gets all of the time.
        let deadline = match pending.operation() {
            Operation::Command(_) => pending.deadline,
            Operation::Read | Operation::Write(_) => started + pending.deadline.saturating_duration_since(started) / 2,
        };
        let options = CallOptions { trace: pending.trace, deadline, layout: Some(view.version()) };
        let submission = Submission { age_ms: millis(pending.age()), ..pending.submission.clone() };
        let reply = coordinator.peers.request(node, Request::Submit(submission), options).await;
        coordinator.meters.record_stage(Stage::PutForward, started.elapsed());

        let PeerError { reason, maybe_executed } = match reply {
            Ok(Reply::Applied(applied)) => return Forwarded::Done(Ok(applied)),
            Ok(Reply::Error(ServeError::Unavailable(reason) | ServeError::Overloaded(reason))) => {
                PeerError { reason, maybe_executed: false }
            }
            Ok(Reply::Error(error)) => return Forwarded::Done(Err(error)),
            Ok(other) => unexpected(other),
            Err(error) => error,
        };
        coverage::reached(Branch::SubmissionForwardFailed);
        failures.push(ReplicaFailure { node, reason, maybe_applied: maybe_executed && !is_read });
        if maybe_executed && !is_read {
            break;
        }
    }

    let verb = if is_read { Verb::Read } else { Verb::Write };
    let may_appear = failures.iter().any(|failure| failure.maybe_applied);
    let error = |n: u8| quorum_error(coordinator, verb, Quorum::any(n / 2 + 1), [], &failures, may_appear);
    Forwarded::Done(Err(policy(&view, &key.namespace).map_or_else(|error| error, |policy| error(policy.n))))
}
