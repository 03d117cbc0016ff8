//! The proposer of per-key consensus. `docs/design/consensus.md` describes the protocol.
//!
//! An operation takes this path:
//!
//! 1. [`submit`] puts the operation into the queue of its key, or [`forward`]s it to another owner.
//! 2. One task per key, the [`proposer`], takes the waiting operations as a batch.
//! 3. [`evaluate`] applies the batch to the key's state, and a [`round`] asks a majority to accept the result.
//! 4. The proposer passes each result to the operation's callback (its *responder*).

mod evaluate;
mod forward;
mod owners;
mod proposer;
mod round;
mod votes;

use std::sync::Arc;

pub(super) use owners::{Availability, availability, majority};
pub(crate) use proposer::submit;
use tokio::sync::oneshot;

use crate::replication::base::NodeHandles;
use crate::replication::coordinate::consensus_queue::{Key, Pending};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, check_not_recreated, keyspace, policy, quorum_size};
use crate::replication::replica::locator::Owners;
use crate::replication::replica::stopped_midway;
use crate::wire::command::CommandRequest;
use crate::wire::consensus::{Applied, KeyCommand, Operation, Submission};
use crate::wire::rpc::{self, ServeError, Verb};

/// Converts a Redis command into an operation for consensus. Returns `None` if too many owners run a release without
/// consensus.
pub(crate) fn command(base: &NodeHandles, request: &CommandRequest) -> Result<Option<Submission>, ServeError> {
    let CommandRequest { namespace, key, command, watch, w } = request.clone();
    let view = base.view();
    let policy = policy(&view, &namespace)?;
    let owners = Owners::at(&view, &namespace, base.locator.hash().position(&namespace, &key));
    let majority = majority(&view, &namespace, policy, owners);
    if availability(base, owners, majority) == Availability::OldOwners {
        return Ok(None);
    }

    let needed = quorum_size(&view, policy, Verb::Write, w)?;
    let replicas = if needed > majority[0] { needed } else { 0 };
    let operation = Operation::Command(KeyCommand { encoded: command, watch });
    Ok(Some(Submission { namespace, key, operation, replicas, sloppy: false, age_ms: 0 }))
}

/// Runs an operation and waits for its result. If `is_pinned` is set, the operation is not forwarded to another owner.
pub(crate) async fn run(
    coordinator: &Arc<Coordinator>,
    submission: Submission,
    is_pinned: bool,
    scope: RequestScope<'_>,
) -> Result<Applied, ServeError> {
    rpc::check_key(&submission.key)?;
    let location = {
        let view = coordinator.view();
        check_not_recreated(coordinator, &view, &submission.namespace, scope)?;
        coordinator.locator.locate(keyspace(&view, &submission.namespace)?, &submission.key)
    };
    let key = Key { namespace: submission.namespace.clone(), location };

    let (sender, result) = oneshot::channel();
    let respond = Box::new(move |result| drop(sender.send(result)));
    submit(coordinator, key, Pending { is_pinned, ..Pending::new(submission, scope, respond) });
    result.await.map_err(|_| stopped_midway())?
}
