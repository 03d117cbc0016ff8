//! The proposer side of agreeing on the next layout. This module also has the safety checks for changes that an
//! administrator or a client requests.
//!
//! 1. The proposer derives the desired layout from the latest layout that it knows.
//! 2. It collects promises from a majority of that layout's voters.
//! 3. It asks those voters to accept the desired layout. If any voter has already accepted a layout, the proposer
//!    instead proposes the accepted layout with the highest ballot.
//! 4. Once a majority accepts, the proposer adopts the layout and sends it to the members. If that layout came from
//!    another proposer, this proposer starts over from step 1.
//!
//! A layout may come with a new catalog. The two are then accepted and decided as one value.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::Backoff;
use dynamomini_handles::NodeHandles;
use dynamomini_model::capacity::NodeCapacity;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::NodeName;
use dynamomini_placement::catalog::Proposal;
use dynamomini_placement::layout::{Ballot, Change, ChangeError, Layout, VoteRejection};
use dynamomini_placement::plan::{Observations, Plan, PlanError};
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::layout::{LayoutReply, LayoutRequest};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::{Rebalancer, request_by_name};

/// The timeout for one vote.
pub(super) const VOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// The initial backoff, and also the minimum time that is reserved for the last attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(300);
/// The maximum backoff between attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The reason why a proposal failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProposeError<E = ChangeError> {
    /// The requested change is not possible.
    #[error(transparent)]
    Impossible(#[from] E),
    /// The outcome is unknown: the proposal may or may not be decided later.
    #[error("{0}")]
    Undecided(String),
}

/// The reason why a change cannot be applied to the latest state.
pub(super) trait Rejection: std::error::Error + 'static {
    /// Returns whether this rejection could mean that the same change has already been applied.
    fn may_mean_already_applied(&self) -> bool;
}

impl Rejection for ChangeError {
    fn may_mean_already_applied(&self) -> bool {
        matches!(self, Self::Nothing(_) | Self::Member(_) | Self::NotAMember(_))
    }
}

/// Proposes this node's own join, without the safety checks.
pub(super) async fn join(
    rebalancer: &Arc<Rebalancer>,
    requested: &Change,
    deadline: Instant,
) -> Result<Layout, ProposeError> {
    change(rebalancer, requested, |view| requested.apply(view.layout()).map(Proposal::from), deadline).await
}

/// Proposes a change, and retries for as long as the previous change is still in its final stage. A dead member could
/// block the previous change forever. So if the new change has to wait and it declares a member dead, this function
/// proposes that declaration separately before it retries.
pub(super) async fn change(
    rebalancer: &Arc<Rebalancer>,
    requested: &Change,
    make: impl Fn(&ClusterView) -> Result<Proposal, ChangeError>,
    deadline: Instant,
) -> Result<Layout, ProposeError> {
    let mut marked_dead = None;
    loop {
        match (agree(rebalancer, &make, deadline).await, marked_dead.take()) {
            (Err(ProposeError::Impossible(ChangeError::Busy)), before) if Instant::now() + BACKOFF_MIN < deadline => {
                marked_dead = before
            }
            // The member was already leaving. Marking it dead took it out of the layout, so nothing is left to do.
            (Err(ProposeError::Impossible(ChangeError::NotAMember(_))), Some(layout)) => return Ok(layout),
            (outcome, _) => return outcome,
        }

        match decide(rebalancer, |current| requested.declare_dead(current), deadline).await {
            Ok(layout) => marked_dead = Some(layout),
            Err(ProposeError::Impossible(_)) => sleep(BACKOFF_MIN).await,
            Err(error) => return Err(error),
        }
    }
}

/// Rejects a change that `Plan` considers dangerous. The command-line tool runs the same checks before it sends a
/// request, but other clients might not.
pub(super) fn check_safety(
    base: &NodeHandles,
    change: &Change,
    capacities: &[NodeCapacity],
) -> Result<(), ChangeError> {
    let dangers = plan(base, change, capacities.to_vec())?.dangers;
    if dangers.is_empty() { Ok(()) } else { Err(ChangeError::Unsafe(dangers)) }
}

/// Plans a change from this node's view of the members. The estimated duration is meaningless.
pub(super) fn plan(base: &NodeHandles, change: &Change, capacities: Vec<NodeCapacity>) -> Result<Plan, ChangeError> {
    let view = base.view();
    let is_up = |name: &&NodeName| !base.peer(ClusterHash::node_id(name)).state().is_absent();
    let names = view.members().values().map(|member| &member.name).chain(change.newcomer());
    let alive = names.filter(is_up).cloned().collect();

    match Plan::new(&view, change, &Observations { alive, rate: 1, capacities, ..Observations::default() }) {
        Ok(plan) => Ok(plan),
        Err(PlanError::Change(error)) => Err(error),
        Err(PlanError::View(error)) => Err(ChangeError::Limit(error.to_string())),
    }
}

/// Like [`agree`], for a change that leaves the catalog as it is.
pub(super) async fn decide(
    rebalancer: &Arc<Rebalancer>,
    make: impl Fn(&Layout) -> Result<Layout, ChangeError>,
    deadline: Instant,
) -> Result<Layout, ProposeError> {
    agree(rebalancer, |view| make(view.layout()).map(Proposal::from), deadline).await
}

/// Derives a proposal from the latest view with `make`, and runs a ballot for it. Repeats both steps until the proposal
/// is decided or the deadline passes. Returns the decided layout.
pub(super) async fn agree<E: Rejection>(
    rebalancer: &Arc<Rebalancer>,
    make: impl Fn(&ClusterView) -> Result<Proposal, E>,
    deadline: Instant,
) -> Result<Layout, ProposeError<E>> {
    let mut highest = Ballot::default();
    let mut proposed = false;
    // The backoff must grow, because competing proposers preempt each other until one of them waits longer than a whole
    // attempt takes.
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut rng = rebalancer.env.rng("ownership");

    loop {
        let view = rebalancer.view();
        let current = view.layout();
        let desired = match make(&view) {
            Ok(desired) => desired,
            // Another proposer may have completed this node's earlier proposal.
            Err(error) if proposed && error.may_mean_already_applied() => return Ok(current.clone()),
            Err(error) => return Err(ProposeError::Impossible(error)),
        };

        let mut attempt = Attempt { rebalancer, view: &view, highest, missing: BTreeSet::new(), has_proposed: false };
        let outcome = timeout_at(deadline, attempt.run(desired.clone())).await;
        highest = attempt.highest;
        // A change that affects only the layout counts as proposed even if this attempt never sent it to the voters. If
        // the voters accept the same change from a concurrent request, the resulting layout is the same, so this
        // request can report success too.
        proposed |= attempt.has_proposed || desired.catalog.is_none();

        match outcome {
            Ok(Some(decided)) => {
                let announced = announce(rebalancer, current, &decided).await;
                announced.map_err(|error| ProposeError::Undecided(error.to_string()))?;
                if decided == desired {
                    return Ok(decided.layout);
                }
            }
            Ok(None) if rebalancer.view().version() > current.version => {}
            Ok(None) if Instant::now() + BACKOFF_MIN < deadline => {
                sleep_until((Instant::now() + backoff.next(&mut rng)).min(deadline - BACKOFF_MIN)).await;
            }
            Ok(None) | Err(_) => {
                let missing: Vec<String> = attempt.missing.iter().map(ToString::to_string).collect();
                let reason = format!(
                    "no majority of the {} voting members agreed in time; no response from: {} (if they are \
                     permanently lost, run `dynamomini cluster remove NODE --without-majority`)",
                    current.voters().count(),
                    if missing.is_empty() { "none".to_owned() } else { missing.join(", ") }
                );
                return Err(ProposeError::Undecided(reason));
            }
        }
    }
}

/// The proposer's state for one ballot.
struct Attempt<'a> {
    rebalancer: &'a Arc<Rebalancer>,
    /// The view from which the desired proposal was derived.
    view: &'a ClusterView,
    highest: Ballot,
    /// The voters that did not respond.
    missing: BTreeSet<NodeName>,
    /// Whether the desired proposal was sent to the voters.
    has_proposed: bool,
}

impl Attempt<'_> {
    /// Runs both phases and returns the decided proposal. Returns `None` if a phase gets no majority, for example
    /// because the version is already decided.
    async fn run(&mut self, desired: Proposal) -> Option<Proposal> {
        let version = self.view.version() + 1;
        let ballot = self.highest.above(self.rebalancer.id);
        self.highest = ballot;
        self.missing.clear();

        let is_promise =
            |reply: &LayoutReply| matches!(reply, LayoutReply::Prepared(_) | LayoutReply::PreparedWithCatalog { .. });
        let mut promises = 0;
        let mut value: Option<(Ballot, Proposal)> = None;
        for (name, reply) in self.request_all(&LayoutRequest::Prepare { version, ballot }, is_promise).await {
            let (prepared, catalog) = match reply {
                LayoutReply::Prepared(prepared) => (prepared, None),
                // The voter has a newer catalog. This happens if a seed sent this node the layout but not the catalog.
                // This node's proposal would undo earlier catalog changes, so fetch the catalog first.
                LayoutReply::PreparedWithCatalog { adopted, .. } if adopted > self.view.catalog().version => {
                    pull(self.rebalancer, &name).await;
                    return None;
                }
                LayoutReply::PreparedWithCatalog { prepared, accepted, .. } => (prepared, accepted),
                _ => continue,
            };
            promises += 1;
            let accepted = prepared.accepted.map(|(ballot, layout)| (ballot, Proposal { layout, catalog }));
            value = value.into_iter().chain(accepted).max_by_key(|(ballot, _)| *ballot);
        }

        if promises < self.majority() {
            return None;
        }

        let proposal = value.map_or_else(|| desired.clone(), |(_, proposal)| proposal);
        self.has_proposed = proposal == desired;
        coverage::reached_if(!self.has_proposed, Branch::LayoutProposalAdopted);
        let layout = Box::new(proposal.layout.clone());
        let accept = match proposal.catalog.clone() {
            Some(catalog) => LayoutRequest::AcceptWithCatalog { ballot, layout, catalog },
            None => LayoutRequest::Accept { ballot, layout },
        };
        let replies = self.request_all(&accept, |reply| *reply == LayoutReply::Accepted).await;
        let votes = replies.iter().filter(|(_, reply)| *reply == LayoutReply::Accepted).count();
        (votes >= self.majority()).then_some(proposal)
    }

    fn majority(&self) -> usize {
        self.view.layout().voters().count() / 2 + 1
    }

    /// Sends a request to all voters. Collects replies until a majority of the voters has sent a reply that satisfies
    /// `is_granted`, or until every request has completed. Rejections are not returned.
    async fn request_all(
        &mut self,
        request: &LayoutRequest,
        is_granted: impl Fn(&LayoutReply) -> bool,
    ) -> Vec<(NodeName, LayoutReply)> {
        let rebalancer = self.rebalancer;
        let current = self.view.layout();
        let request_vote = async |name: &NodeName| {
            let response = if *name == rebalancer.own_name() {
                rebalancer
                    .serve(request.clone(), Instant::now() + VOTE_TIMEOUT)
                    .await
                    .map_err(|error| error.to_string())
            } else {
                request_by_name(rebalancer, name, request.clone(), VOTE_TIMEOUT)
                    .await
                    .map_err(|error| error.reason.text)
            };
            // This must run as part of the request, not in the loop below. Adopting a layout waits for the lock that
            // this node's own vote may hold, and that vote makes progress only while the loop polls it.
            if let Ok(LayoutReply::Rejected(rejection)) = &response {
                reconcile(rebalancer, name, rejection).await;
            }
            (name.clone(), response)
        };
        let mut responses: FuturesUnordered<_> = current.voters().map(|name| Box::pin(request_vote(name))).collect();

        let mut replies = Vec::new();
        let mut granted = 0;
        while granted < self.majority()
            && let Some((name, response)) = responses.next().await
        {
            match response {
                Ok(LayoutReply::Rejected(VoteRejection::Promised(ballot))) => self.highest = self.highest.max(ballot),
                Ok(LayoutReply::Rejected(_)) => {}
                Ok(reply) => {
                    granted += usize::from(is_granted(&reply));
                    replies.push((name, reply));
                }
                Err(error) => {
                    tracing::debug!(member = %name, error, "failed to get a vote on the next layout");
                    self.missing.insert(name);
                }
            }
        }
        replies
    }
}

/// Exchanges layouts with a voter whose rejection shows that one of the two nodes is out of date.
async fn reconcile(rebalancer: &Rebalancer, voter: &NodeName, rejection: &VoteRejection) {
    match rejection {
        // The rejection contains the newer layout but not its catalog, so fetch both from the voter.
        VoteRejection::Decided(layout) if layout.version > rebalancer.view().version() => pull(rebalancer, voter).await,
        VoteRejection::Behind(_) => push(rebalancer, voter).await,
        VoteRejection::Decided(_) | VoteRejection::Promised(_) => {}
    }
}

async fn pull(rebalancer: &Rebalancer, name: &NodeName) {
    if let Err(error) = rebalancer.pull(ClusterHash::node_id(name)).await {
        tracing::warn!(member = %name, %error, "failed to adopt a member's layout; will retry");
    }
}

/// Adopts a decided proposal. Then sends it, in the background, to the connected members of the previous layout and of
/// the new layout.
pub(super) async fn announce(
    rebalancer: &Arc<Rebalancer>,
    before: &Layout,
    decided: &Proposal,
) -> Result<(), ServeError> {
    if let Err(error) = rebalancer.adopt(Some(decided.layout.clone()), decided.catalog.clone()).await {
        // The voters keep their votes, so the next proposer completes the same decision.
        tracing::warn!(%error, "failed to adopt the decided layout");
        return Err(error);
    }

    let mut members: BTreeSet<NodeName> = before.members().into_keys().cloned().collect();
    members.extend(decided.layout.members().into_keys().cloned());
    members.remove(&rebalancer.own_name());
    members.retain(|name| rebalancer.peer(ClusterHash::node_id(name)).is_connected());

    let sender = rebalancer.clone();
    rebalancer.env.spawn("ownership/tell", async move {
        join_all(members.iter().map(|name| push(&sender, name))).await;
    });
    Ok(())
}

async fn push(rebalancer: &Rebalancer, name: &NodeName) {
    if let Err(error) = rebalancer.push(ClusterHash::node_id(name), VOTE_TIMEOUT).await {
        tracing::debug!(member = %name, %error, "failed to send the layout to a member; it will poll for it");
    }
}
