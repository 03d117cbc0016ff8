//! The relay's part of a write from another site: store the record, and pass it on to the other owners in this site.
//!
//! The relay responds when all owners have responded, or after a short grace period. It then completes the delivery in
//! the background, with its own fallback nodes and hints, so that the record need not cross the link again.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use crate::common::limits;
use crate::model::types::NodeId;
use crate::placement::quorum::Quorum;
use crate::replication::coordinate::fanout::{Fallbacks, Replication, ReplicationOptions};
use crate::replication::coordinate::scope::RequestScope;
use crate::replication::coordinate::{Coordinator, dedup};
use crate::replication::quorum::PutQuorum;
use crate::replication::replica::{Apply, Merged, Minted};
use crate::wire::consensus::{Accept, Vote};
use crate::wire::relay::{Payload, Receipt, Receipts, RelayItem, RelayRequest, RelayedWrite};
use crate::wire::rpc::ServeError;

/// Serves a relay request. Returns the receipts for each record, in order.
pub(crate) async fn pass_on(
    coordinator: &Arc<Coordinator>,
    RelayRequest { layout, items }: RelayRequest,
    scope: RequestScope<'_>,
) -> Result<Vec<Result<Receipts, ServeError>>, ServeError> {
    if items.len() > limits::PROPOSALS_PER_MESSAGE_MAX {
        let max = limits::PROPOSALS_PER_MESSAGE_MAX;
        return Err(ServeError::Limit(format!("{} relayed records in one message, the limit is {max}", items.len())));
    }

    let view = coordinator.view();
    let serve = |(trace, RelayItem { payload, mut targets })| {
        // During an ownership change, the targets come from two preference lists.
        targets.truncate(2 * limits::REPLICAS_MAX);
        targets.retain(|target| *target != coordinator.id && view.members().contains_key(target));
        let scope = RequestScope { trace, layout, ..scope };
        async move {
            match payload {
                Payload::Write(write) => pass_on_write(coordinator, write, targets, scope).await,
                Payload::Proposal(accept) => pass_on_proposal(coordinator, accept, targets, scope).await,
            }
        }
    };
    Ok(join_all(items.into_iter().map(serve)).await)
}

async fn pass_on_write(
    coordinator: &Arc<Coordinator>,
    RelayedWrite { key, record, dot, replaces, sloppy }: RelayedWrite,
    targets: Vec<NodeId>,
    scope: RequestScope<'_>,
) -> Result<Receipts, ServeError> {
    let view = coordinator.view();
    let storage_key = coordinator.locator.storage_key_of(key)?;
    let unknown = || ServeError::Unavailable("the record's namespace does not exist on this node".to_owned());
    let tree = coordinator.locator.tree_of(&view, &storage_key).ok_or_else(unknown)?;

    // Store the record first, because a hint holds no data and only points to the local record.
    let apply =
        Apply { storage_key: storage_key.clone(), record: record.0.clone(), hints: Vec::new(), unsynced: false };
    let Merged { mut unseen, deduplicated } =
        coordinator.replica.merge(vec![apply]).await.pop().ok_or_else(no_result)??;
    if deduplicated {
        dedup::propagate(coordinator, storage_key.clone());
    }

    let fallbacks =
        Fallbacks { view, copies: sloppy.then_some(tree.copies), partition: tree.partition, includes_self: false };
    let all = [Quorum::any(u8::try_from(targets.len()).unwrap_or(u8::MAX)); 2];
    // A full disk still accepts deletes, so leave it to each owner to reject the record.
    let is_up = |node| coordinator.peer(node).accepts_deletes();
    let quorum = PutQuorum::start(all, [&targets, &[]], is_up, |_| false, || fallbacks.reachable(coordinator));
    let minted = Minted { dot, may_replace: replaces, record: record.0 };
    let options = ReplicationOptions { holders: Vec::new(), replaces, needs_other_sites: false };
    let replication =
        Replication::start(&coordinator.replicator, scope, &storage_key, minted, options, fallbacks, quorum);

    // A timeout only means that some receipts are missing.
    drop(timeout_at(grace_deadline(coordinator, scope), replication.wait_for_local_site()).await);
    let mut receipts = Receipts::new();
    {
        let state = replication.state();
        if !state.missed.is_empty() {
            unseen.get_or_insert_default().merge(&state.missed);
        }
        // The missed versions go into the first receipt, so that the coordinator knows them before it has a quorum.
        receipts.push((coordinator.id, Receipt::Stored(unseen.filter(|_| replaces))));
        receipts.extend(state.quorum.acked_sends().iter().map(|send| match send.hint {
            Some(owner) => (owner, Receipt::StoredByFallback),
            None => (send.to, Receipt::Stored(None)),
        }));
    }
    replication.detach().await;
    Ok(receipts)
}

async fn pass_on_proposal(
    coordinator: &Arc<Coordinator>,
    accept: Accept,
    mut targets: Vec<NodeId>,
    scope: RequestScope<'_>,
) -> Result<Receipts, ServeError> {
    if accept.unprepared.is_some() {
        return Err(ServeError::Invalid("a proposal that skipped phase 1 cannot be relayed".to_owned()));
    }
    let storage_key = coordinator.locator.storage_key_of(accept.key.clone())?;
    let options = scope.call_options(scope.deadline);
    let request_vote = |node: &NodeId| {
        let (node, vote) = (*node, coordinator.accepts.accept(*node, accept.clone(), options));
        async move { (node, vote.await) }
    };
    let voters = targets.iter().filter(|node| coordinator.peer(**node).can_vote());
    let mut votes: FuturesUnordered<_> = voters.map(request_vote).collect();

    let own_vote = coordinator.replica.accept_all(vec![accept], scope.arrived.elapsed(), scope.deadline).await;
    // The other owners may store the proposal even if this node fails to.
    let own_vote = own_vote.and_then(|mut votes| votes.pop().ok_or_else(no_result)?);
    let own_vote = own_vote.map_err(|error| ServeError::Uncertain(error.to_string()))?;

    let receipt = |vote| match vote {
        Vote::Accepted => Receipt::Stored(None),
        Vote::Rejected(ballot) => Receipt::Rejected(ballot),
    };
    let mut receipts = vec![(coordinator.id, receipt(own_vote))];
    let deadline = grace_deadline(coordinator, scope);
    while let Ok(Some((node, vote))) = timeout_at(deadline, votes.next()).await {
        receipts.extend(vote.ok().map(|vote| (node, receipt(vote))));
    }

    if own_vote == Vote::Accepted {
        targets.retain(|target| receipts.iter().all(|(node, _)| node != target));
        coordinator.replica.store_hints_or_log(storage_key, targets).await;
    }
    Ok(receipts)
}

fn grace_deadline(coordinator: &Coordinator, scope: RequestScope<'_>) -> Instant {
    scope.deadline.min(Instant::now() + coordinator.replicator.relays.grace)
}

fn no_result() -> ServeError {
    ServeError::Internal("the replica returned no result for a relayed record".to_owned())
}
