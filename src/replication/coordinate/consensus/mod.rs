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
mod remote_votes;
mod round;
mod votes;

use std::sync::Arc;

pub(super) use owners::{Availability, availability, extra_replicas, majority};
pub(crate) use proposer::submit;
use tokio::sync::oneshot;

use crate::model::types::NodeId;
use crate::placement::quorum::SiteMajorities;
use crate::replication::base::NodeHandles;
use crate::replication::coordinate::consensus_queue::{Key, Pending};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, check_not_recreated, keyspace, policy, quorum};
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

    let replicas = extra_replicas(quorum(&view, &namespace, Verb::Write, w)?, majority[0]);
    let sites = SiteMajorities::of_level(w.unwrap_or(policy.w), view.local_site());
    let operation = Operation::Command(KeyCommand { encoded: command, watch });
    Ok(Some(Submission { namespace, key, operation, replicas, sites, sloppy: false, age_ms: 0 }))
}

/// Runs an operation and waits for its result. `sender` is the node that forwarded the operation, if any.
pub(crate) async fn run(
    coordinator: &Arc<Coordinator>,
    submission: Submission,
    sender: Option<NodeId>,
    scope: RequestScope<'_>,
) -> Result<Applied, ServeError> {
    rpc::check_key(&submission.key)?;
    let (location, is_pinned) = {
        let view = coordinator.view();
        check_not_recreated(coordinator, &view, &submission.namespace, scope)?;
        let location = coordinator.locator.locate(keyspace(&view, &submission.namespace)?, &submission.key);

        // An operation is normally forwarded only once. A node that does not own the key forwards to an owner in its
        // own site, however, and that owner may have to pass a contended key on to the first owner in another site.
        let owners = Owners::at(&view, &submission.namespace, location.position).read;
        let is_first_hop = |sender: NodeId| {
            let has_remote_owner = owners.iter().any(|owner| view.is_remote(*owner));
            has_remote_owner && owners.contains(&coordinator.id) && !owners.contains(&sender) && !view.is_remote(sender)
        };
        (location, sender.is_some_and(|sender| !is_first_hop(sender)))
    };

    let key = Key { namespace: submission.namespace.clone(), location };

    let (sender, result) = oneshot::channel();
    let respond = Box::new(move |result| drop(sender.send(result)));
    submit(coordinator, key, Pending { is_pinned, ..Pending::new(submission, scope, respond) });
    result.await.map_err(|_| stopped_midway())?
}
