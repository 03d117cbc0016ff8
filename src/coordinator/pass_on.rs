//! The relay's part of a write from another site: store the record, and pass it on to the other owners in this site.
//!
//! The relay responds when all owners have responded, or after a short grace period. It then completes the delivery in
//! the background, with its own fallback nodes and hints, so that the record need not cross the link again.

use std::sync::Arc;

use dynamomini_model::types::NodeId;
use dynamomini_placement::quorum::Quorum;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_replica::{Apply, Merged, Minted, stopped_midway};
use dynamomini_storage::StorageKey;
use dynamomini_wire::consensus::{Accept, Vote};
use dynamomini_wire::error::ServeError;
use dynamomini_wire::relay::{Payload, Receipt, Receipts, RelayItem, RelayRequest, RelayedWrite};
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::call::{PeerCall, Response};
use crate::coordinator::Coordinator;
use crate::fanout::{Fallbacks, Replication, ReplicationOptions};
use crate::machine::{Deferred, Event, StateMachine, Status, Step};
use crate::quorum::{PutQuorum, Tally};
use crate::scope::{OwnedScope, RequestScope, Respond};
use crate::shared::Shared;
use crate::{dedup, limits, relay};

/// Serves a relay request. Returns the receipts for each record, in order.
pub async fn pass_on(
    coordinator: &Arc<Coordinator>,
    RelayRequest { layout, items }: RelayRequest,
    scope: RequestScope<'_>,
) -> Result<Vec<Result<Receipts, ServeError>>, ServeError> {
    if items.len() > limits::PROPOSALS_PER_MESSAGE_MAX {
        let max = limits::PROPOSALS_PER_MESSAGE_MAX;
        return Err(ServeError::Limit(
            format!("{} relayed records in one message, the limit is {max}", items.len()).into(),
        ));
    }

    let view = coordinator.view();
    let serve = |(trace, RelayItem { payload, mut targets })| {
        // During an ownership change, the targets come from two preference lists.
        targets.truncate(2 * limits::REPLICAS_MAX);
        targets.retain(|target| *target != coordinator.id && view.members().contains_key(target));
        targets.retain(|target| Some(*target) != view.catalog().absent_member());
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
    let unknown = || ServeError::Unavailable("the record's namespace does not exist on this node".into());
    let tree = coordinator.locator.tree_of(&view, &storage_key).ok_or_else(unknown)?;

    // Store the record first, because a hint holds no data and only points to the local record.
    let apply = Apply::new(storage_key.clone(), record.0.clone());
    let Merged { mut unseen, deduplicated } =
        coordinator.replica.merge(vec![apply]).await.pop().ok_or_else(no_result)??;
    if deduplicated {
        dedup::propagate(coordinator, storage_key.clone());
    }

    let fallbacks =
        Fallbacks { view, copies: sloppy.then_some(tree.copies), partition: tree.partition, includes_self: false };
    let all = [Quorum::any(u8::try_from(targets.len()).unwrap_or(u8::MAX)); 2];
    // A full disk still accepts deletes, so leave it to each owner to reject the record.
    let obstacle = |node| super::write_obstacle(coordinator, node, true);
    let quorum = PutQuorum::start(all, [&targets, &[]], None, obstacle, |_| false, || fallbacks.reachable(coordinator));
    let minted = Minted { dot, may_replace: replaces, record: record.0 };
    // The receipts tell the coordinator which copies are on fallback nodes, and it decides whether those count.
    let options =
        ReplicationOptions { replaces, is_sloppy: true, waits_for_site: true, ..ReplicationOptions::default() };
    let (sender, receipts) = oneshot::channel();
    let report = move |replication: &Replication, shared: &Shared| {
        if let Some(missed) = replication.missed() {
            unseen.get_or_insert_default().merge(missed);
        }
        // The missed versions go into the first receipt, so that the coordinator knows them before it has a quorum.
        let mut receipts = vec![(shared.id, Receipt::Stored(unseen.filter(|_| replaces)))];
        let receipt =
            |(node, owner)| (owner, if node == owner { Receipt::Stored(None) } else { Receipt::StoredByFallback });
        receipts.extend(replication.tally().agreed_for().map(receipt));
        drop(sender.send(receipts));
    };

    // Reaching this deadline only means that some receipts are missing.
    let deadline = scope.deadline.min(Instant::now() + coordinator.timeouts.hedge);
    let (scope, bucket) = (RequestScope { deadline, ..scope }.detach(), storage_key.bucket);
    coordinator.start(bucket, Replication::new(scope, storage_key, minted, options, fallbacks, quorum, report));
    receipts.await.map_err(|_| stopped_midway())
}

async fn pass_on_proposal(
    coordinator: &Arc<Coordinator>,
    accept: Accept,
    targets: Vec<NodeId>,
    scope: RequestScope<'_>,
) -> Result<Receipts, ServeError> {
    if accept.unprepared.is_some() {
        return Err(ServeError::Invalid("a proposal that skipped phase 1 cannot be relayed".to_owned()));
    }
    let storage_key = coordinator.locator.storage_key_of(accept.key.clone())?;
    let (bucket, receipts) = (storage_key.bucket, Receipts::new());
    let start = |scope, respond| {
        let (voters, respond) = (Tally::default(), Some(respond));
        coordinator
            .start(bucket, SiteVote { storage_key, accept, targets, voters, receipts, own_vote: None, scope, respond });
    };
    scope.wait_for(start).await
}

/// The votes of the owners in this site on a relayed proposal.
struct SiteVote {
    storage_key: StorageKey,
    accept: Accept,
    /// The other owners that have not voted.
    targets: Vec<NodeId>,
    voters: Tally,
    receipts: Receipts,
    own_vote: Option<Deferred<Vote>>,
    scope: OwnedScope,
    respond: Option<Box<dyn Respond<Receipts>>>,
}

impl StateMachine for SiteVote {
    fn handle(&mut self, event: Event, step: &mut Step<'_>) -> Status {
        let (shared, deadline) = (step.shared, self.scope.deadline);
        let receipt = |vote| match vote {
            Vote::Accepted => Receipt::Stored(None),
            Vote::Rejected(ballot) => Receipt::Rejected(ballot),
        };
        let is_timeout = matches!(event, Event::Timeout);
        match event {
            Event::Start => {
                let scope = ReadScope::Key(&self.storage_key.key);
                for &node in self.targets.iter().filter(|node| shared.serves(**node, scope)) {
                    self.voters.ask(node);
                    step.call(node, PeerCall::Accept(self.accept.clone()), self.scope.borrow().call_options(deadline));
                }
                let accepts = vec![(self.scope.trace, self.accept.clone())];
                let transit = step.since(self.scope.arrived);
                self.own_vote = Some(step.defer(async move |shared| {
                    shared.replica.accept_all(accepts, transit, deadline).await?.pop().ok_or_else(no_result)?
                }));
            }
            Event::Response(node, Response::Voted(Ok(vote))) => {
                self.voters.agree(node);
                self.targets.retain(|target| *target != node);
                self.receipts.push((node, receipt(vote)));
            }
            Event::Response(node, Response::Voted(Err(error))) => drop(self.voters.fail(node, error.reason, true)),
            // Either this node has voted, or it has stored the hints.
            Event::Response(_, Response::Finished) => match self.own_vote.take().map(|mut vote| vote.take()) {
                Some(Ok(vote)) => {
                    self.receipts.insert(0, (shared.id, receipt(vote)));
                    step.set_timer(deadline.min(step.now + shared.timeouts.hedge));
                }
                // The other owners may store the proposal even if this node fails to.
                Some(Err(error)) => return self.finish(Err(ServeError::Uncertain(error.bare_reason()))),
                None => {
                    let receipts = std::mem::take(&mut self.receipts);
                    return self.finish(Ok(receipts));
                }
            },
            Event::Response(..) | Event::Timeout => {}
        }
        if self.own_vote.is_some() || self.voters.is_waiting() && !is_timeout {
            return Status::Running;
        }

        step.next_phase();
        let has_accepted = matches!(self.receipts.first(), Some((_, Receipt::Stored(_))));
        let targets = if has_accepted { std::mem::take(&mut self.targets) } else { Vec::new() };
        relay::store_hints(self.storage_key.clone(), targets, step);
        Status::Running
    }
}

impl SiteVote {
    fn finish(&mut self, receipts: Result<Receipts, ServeError>) -> Status {
        if let Some(respond) = self.respond.take() {
            respond(receipts, &self.scope);
        }
        Status::Done
    }
}

fn no_result() -> ServeError {
    ServeError::Internal("the replica returned no result for a relayed record".to_owned())
}
