//! The proposer of per-key consensus. `docs/design/requests.md` describes the protocol.
//!
//! An operation takes this path:
//!
//! 1. [`start`] puts the operation into the queue of its key, or [`forward`]s it to another owner.
//! 2. The [`proposer`] takes the waiting operations of a key as a batch, and drives [`paxos`] for it.
//! 3. [`evaluate`] applies the batch to the key's state, and a [`delivery`] brings the result to the voters.
//! 4. The [`completion`] passes each result to the operation's callback, and waits for the remaining owners.
//!
//! [`paxos`], [`evaluate`] and the [`contention`] policy make the decisions, and perform no I/O. A [`round`] gives them
//! the state of the cluster.
//!
//! # Deadlines
//!
//! An operation must not follow a write that was sent after its deadline, however long a node is paused. A receiver
//! therefore subtracts the measured transit time from the timeout, and the proposer checks the deadline again after it
//! has read the base. That is enough, because a proposal is accepted only on top of its base.
//!
//! A proposal that has reached only a minority can still be chosen later, until the key is written again. A read does
//! not always prevent that, because the absence of a proposal is confirmed without regard to promises.

mod completion;
mod contention;
mod delivery;
mod evaluate;
mod forward;
mod owners;
mod paxos;
mod proposer;
pub(crate) mod read;
mod round;
mod transfer;

use dynamomini_handles::NodeHandles;
use dynamomini_model::record;
use dynamomini_model::types::NodeId;
use dynamomini_placement::quorum::SiteMajorities;
use dynamomini_replica::locator::Owners;
use dynamomini_wire::blob::Blob;
use dynamomini_wire::command::CommandRequest;
use dynamomini_wire::consensus::{Applied, KeyCommand, Operation, Submission};
use dynamomini_wire::error::{ServeError, Verb};
use dynamomini_wire::rpc;
pub use owners::{Fitness, fitness, majority, preferred_owner, prefers_another};
pub(crate) use owners::{extra_replicas, has_majority};
pub use transfer::promise;

use crate::coordinator::Coordinator;
use crate::key_queue::{Key, OnApplied, Pending};
use crate::machine::Step;
use crate::scope::{OwnedScope, RequestScope, Respond};
use crate::{check_not_recreated, keyspace, policy, quorum};

/// The source of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Submitter {
    /// This node, which coordinates a client's request.
    Local,
    /// Another node, which has forwarded the operation.
    Peer(NodeId),
    /// The key's *leader*, which the layer above has chosen as the only user of the key. The leader does its own routing
    /// and admission control, so its operations are never forwarded, and are exempt from quotas, from waiting for
    /// evictions and from reserving memory. Safety does not depend on there being only one leader.
    Leader,
}

/// Converts a Redis command into an operation for consensus.
pub fn command(base: &NodeHandles, request: CommandRequest) -> Result<Submission, ServeError> {
    let CommandRequest { namespace, key, command, watch, w } = request;
    let view = base.view();
    let policy = policy(&view, &namespace)?;
    let owners = Owners::at(&view, &namespace, view.place(&namespace, &key).0);
    let majority = majority(&view, policy, owners);

    let replicas = extra_replicas(quorum(&view, &namespace, Verb::Write, w)?, majority[0]);
    let sites = SiteMajorities::of_level(w.unwrap_or(policy.w), view.local_site());
    let operation = Operation::Command(KeyCommand { encoded: command, watch });
    Ok(Submission {
        namespace,
        key,
        operation,
        replicas,
        sites,
        sloppy: false,
        age_ms: 0,
        forwarded: None,
        known_values: None,
    })
}

/// Validates and starts an operation.
pub fn run(
    coordinator: &Coordinator,
    mut submission: Submission,
    submitter: Submitter,
    scope: OwnedScope,
    respond: impl Respond<Applied>,
) {
    let key = match locate(coordinator, &submission, scope.borrow()) {
        Ok(key) => key,
        Err(error) => return respond(Err(error), &scope),
    };

    // An operation is normally forwarded only once. A node that does not own the key forwards to an owner in its own
    // site, however, and that owner may have to pass a contended key on to the first owner in another site.
    let is_first_hop = |sender: NodeId| {
        let view = coordinator.view();
        let owners = Owners::at(&view, &key.namespace, key.location.position).read;
        let has_remote_owner = owners.iter().any(|owner| view.is_remote(*owner));
        has_remote_owner && owners.contains(&coordinator.id) && !owners.contains(&sender) && !view.is_remote(sender)
    };
    // A repeated attempt stays here, because the preferred owner may be the one that failed. A client may send one to any
    // node, however, and a node that does not own the key must pass it on.
    let is_owner =
        || Owners::at(&coordinator.view(), &key.namespace, key.location.position).read.contains(&coordinator.id);
    let is_pinned = match submitter {
        Submitter::Peer(sender) => submission.is_repeated() || !is_first_hop(sender),
        Submitter::Local | Submitter::Leader => submission.is_repeated() && is_owner(),
    };
    let is_from_leader = submitter == Submitter::Leader;
    let own_scope = scope.clone();
    let mut respond: OnApplied = Box::new(move |applied| respond(applied, &own_scope));
    if let Some(known) = submission.known_values.take() {
        respond = omit_known_values(coordinator, known, respond);
    }
    let pending = Pending::new(submission, scope.borrow(), respond);
    start(coordinator, key, Pending { is_pinned, is_from_leader, ..pending });
}

/// Makes the callback of a forwarded read leave out the values that its sender has.
fn omit_known_values(base: &NodeHandles, known: u64, respond: OnApplied) -> OnApplied {
    let hash = *base.locator.hash();
    Box::new(move |applied| {
        respond(match applied {
            Ok(Applied::Read(Some(found))) => {
                Ok(Applied::Read(Some(Blob(record::without_known_values(&hash, found.0, known)))))
            }
            other => other,
        });
    })
}

/// Validates the key of an operation and locates it.
pub(crate) fn locate(base: &NodeHandles, submission: &Submission, scope: RequestScope<'_>) -> Result<Key, ServeError> {
    rpc::check_key(&submission.key)?;
    let (view, namespace) = (base.view(), submission.namespace.clone());
    check_not_recreated(base, &view, &namespace, scope)?;
    Ok(Key { location: base.locator.locate(keyspace(&view, &namespace)?, &submission.key), namespace })
}

/// Starts an operation. Its `respond` callback is called when the result is known.
pub(crate) fn start(coordinator: &Coordinator, key: Key, pending: Pending) {
    coordinator.start(key.location.storage_key.bucket, proposer::Proposer::new(key, pending));
}

/// Like [`start`], for an operation that runs in the key's shard.
pub(crate) fn submit(key: Key, pending: Pending, step: &mut Step<'_>) {
    let span = pending.span.clone();
    step.start(proposer::Proposer::new(key, pending), span);
}
