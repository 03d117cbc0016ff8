//! The proposer side of agreeing on the next layout. Changes requested by others pass the safety checks here first.
//!
//! 1. The proposer derives the desired layout from the latest layout that it knows.
//! 2. It collects promises from a majority of that layout's voters.
//! 3. It asks them to accept the desired layout, or the highest-ballot layout that a voter has already accepted.
//! 4. Once a majority accepts, it adopts the layout and sends it to the members. If another proposer's layout won, it
//!    starts over from that layout.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::common::env::Backoff;
use crate::model::hash::ClusterHash;
use crate::model::types::NodeName;
use crate::placement::layout::{Ballot, Change, ChangeError, Layout, VoteRejection};
use crate::placement::plan::{Observations, Plan, PlanError};
use crate::replication::base::Base;
use crate::replication::transfer::{Mover, ask_by_name};
use crate::wire::layout::{LayoutReply, LayoutRequest};

/// The timeout for one vote.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);
/// The initial backoff, and also the minimum time that is reserved for the last attempt.
const PAUSE: Duration = Duration::from_millis(300);
/// The maximum backoff between attempts.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The reason why a proposal failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProposeError {
    /// The requested change is not possible.
    #[error(transparent)]
    Impossible(#[from] ChangeError),
    /// The outcome is unknown: the proposal may or may not be decided later.
    #[error("{0}")]
    Undecided(String),
}

/// Proposes this node's own join, without the safety checks.
pub(super) async fn join(mover: &Arc<Mover>, order: &Change, until: Instant) -> Result<Layout, ProposeError> {
    change(mover, order, |known| order.apply(known), until).await
}

/// Proposes a change, and retries while the previous change is in its final stage. If this change declares a member
/// dead, that is proposed meanwhile, so that the member cannot block the previous change.
pub(super) async fn change(
    mover: &Arc<Mover>,
    order: &Change,
    make: impl Fn(&Layout) -> Result<Layout, ChangeError>,
    until: Instant,
) -> Result<Layout, ProposeError> {
    let mut given_up = None;
    loop {
        match (decide(mover, &make, until).await, given_up.take()) {
            (Err(ProposeError::Impossible(ChangeError::Busy)), before) if Instant::now() + PAUSE < until => {
                given_up = before
            }
            // The member was already leaving, so marking it dead was sufficient.
            (Err(ProposeError::Impossible(ChangeError::NotAMember(_))), Some(layout)) => return Ok(layout),
            (outcome, _) => return outcome,
        }

        match decide(mover, |known| order.give_up(known), until).await {
            Ok(layout) => given_up = Some(layout),
            Err(ProposeError::Impossible(_)) => sleep(PAUSE).await,
            Err(error) => return Err(error),
        }
    }
}

/// Rejects a change that `plan` considers dangerous. The command line runs the same checks, but other clients may not.
pub(super) fn judge(base: &Base, change: &Change) -> Result<(), ChangeError> {
    let view = base.view();
    let answers = |name: &&NodeName| !base.peer(ClusterHash::node_id(name)).is_down();
    let new = match change {
        Change::Join { name, .. } | Change::Replace { new: name, .. } => Some(name),
        _ => None,
    };
    let alive = view.members().values().map(|member| &member.name).chain(new).filter(answers).cloned().collect();

    // Only the dangers matter here, so the transfer rate is arbitrary.
    match Plan::new(&view, change, &Observations { alive, rate: 1, ..Observations::default() }) {
        Ok(plan) if plan.dangers.is_empty() => Ok(()),
        Ok(plan) => Err(ChangeError::Unsafe(plan.dangers)),
        Err(PlanError::Change(error)) => Err(error),
        Err(PlanError::View(error)) => Err(ChangeError::Limit(error.to_string())),
    }
}

/// Runs ballots until the layout that `make` derives from the latest layout is decided, or the deadline passes.
pub(super) async fn decide(
    mover: &Arc<Mover>,
    make: impl Fn(&Layout) -> Result<Layout, ChangeError>,
    until: Instant,
) -> Result<Layout, ProposeError> {
    let mut highest = Ballot::default();
    let mut proposed = false;
    // The backoff grows because competing proposers preempt each other until one waits for the length of a whole
    // attempt.
    let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);
    let mut rng = mover.env.rng("ownership");

    loop {
        let known = mover.view().layout().clone();
        let wanted = match make(&known) {
            Ok(wanted) => wanted,
            // Another proposer may have completed this node's earlier proposal.
            Err(ChangeError::Nothing(_) | ChangeError::Member(_) | ChangeError::NotAMember(_)) if proposed => {
                return Ok(known);
            }
            Err(error) => return Err(error.into()),
        };

        let mut attempt = Attempt { mover, known: &known, highest, missing: BTreeSet::new() };
        let outcome = timeout_at(until, attempt.run(wanted.clone())).await;
        highest = attempt.highest;
        proposed = true;

        match outcome {
            Ok(Some(decided)) => {
                spread(mover, &known, &decided).await;
                if decided == wanted {
                    return Ok(decided);
                }
            }
            Ok(None) if mover.view().version() > known.version => {}
            Ok(None) if Instant::now() + PAUSE < until => {
                sleep_until((Instant::now() + backoff.next(&mut rng)).min(until - PAUSE)).await;
            }
            Ok(None) | Err(_) => {
                let missing: Vec<String> = attempt.missing.iter().map(ToString::to_string).collect();
                let why = format!(
                    "no majority of the {} members with a vote has agreed in time; not heard from: {} (if they are gone for good: `dynamomini cluster remove NODE --without-majority`, see docs/changing-owners.md)",
                    known.voters().count(),
                    if missing.is_empty() { "nobody in particular".to_owned() } else { missing.join(", ") }
                );
                return Err(ProposeError::Undecided(why));
            }
        }
    }
}

/// The proposer's state for one ballot.
struct Attempt<'a> {
    mover: &'a Arc<Mover>,
    known: &'a Layout,
    highest: Ballot,
    /// The voters that did not respond.
    missing: BTreeSet<NodeName>,
}

impl Attempt<'_> {
    /// Runs both phases and returns the decided layout. Returns `None` if a phase gets no majority, for example because
    /// the version is already decided.
    async fn run(&mut self, wanted: Layout) -> Option<Layout> {
        let version = self.known.version + 1;
        let ballot = self.highest.above(self.mover.id);
        self.highest = ballot;
        self.missing.clear();

        let mut promises = 0;
        let mut value: Option<(Ballot, Layout)> = None;
        let prepare = LayoutRequest::Prepare { version, ballot };
        for reply in self.ask_all(&prepare, |reply| matches!(reply, LayoutReply::Prepared(_))).await {
            if let LayoutReply::Prepared(prepared) = reply {
                promises += 1;
                value = value.into_iter().chain(prepared.accepted).max_by_key(|(ballot, _)| *ballot);
            }
        }

        if promises < self.majority() {
            return None;
        }

        let layout = value.map_or(wanted, |(_, layout)| layout);
        let accept = LayoutRequest::Accept { ballot, layout: Box::new(layout.clone()) };
        let replies = self.ask_all(&accept, |reply| *reply == LayoutReply::Accepted).await;
        let votes = replies.iter().filter(|reply| **reply == LayoutReply::Accepted).count();
        (votes >= self.majority()).then_some(layout)
    }

    fn majority(&self) -> usize {
        self.known.voters().count() / 2 + 1
    }

    /// Sends a request to all voters and collects replies until a majority satisfies `goes_along` or no request is
    /// left. Rejections are passed to `heed`.
    async fn ask_all(
        &mut self,
        request: &LayoutRequest,
        goes_along: impl Fn(&LayoutReply) -> bool,
    ) -> Vec<LayoutReply> {
        let mover = self.mover;
        let known = self.known;
        let one = async |name: &NodeName| {
            let answer = if *name == mover.own_name() {
                mover.serve(request.clone(), Instant::now() + PATIENCE).await.map_err(|error| error.to_string())
            } else {
                ask_by_name(mover, name, request.clone(), PATIENCE).await.map_err(|error| error.reason)
            };
            (name.clone(), answer)
        };
        let mut answers: FuturesUnordered<_> = known.voters().map(|name| Box::pin(one(name))).collect();

        let mut replies = Vec::new();
        let mut along = 0;
        while along < self.majority()
            && let Some((name, answer)) = answers.next().await
        {
            match answer {
                Ok(LayoutReply::Refused(refusal)) => self.heed(&name, refusal).await,
                Ok(reply) => {
                    along += usize::from(goes_along(&reply));
                    replies.push(reply);
                }
                Err(error) => {
                    tracing::debug!(member = %name, error, "no vote on the next layout");
                    self.missing.insert(name);
                }
            }
        }
        replies
    }

    async fn heed(&mut self, name: &NodeName, refusal: VoteRejection) {
        match refusal {
            VoteRejection::Promised(ballot) => self.highest = self.highest.max(ballot),
            VoteRejection::Decided(layout) => {
                if let Err(error) = self.mover.adopt(*layout).await {
                    tracing::warn!(member = %name, %error, "the layout that a member knows cannot be used");
                }
            }
            VoteRejection::Behind(_) => tell(self.mover, name, self.known).await,
        }
    }
}

/// Adopts a decided layout, and sends it to the connected members of both layouts in the background.
pub(super) async fn spread(mover: &Arc<Mover>, before: &Layout, decided: &Layout) {
    if let Err(error) = mover.adopt(decided.clone()).await {
        tracing::warn!(%error, "the layout that was decided cannot be used");
    }

    let mut concerned: BTreeSet<NodeName> = before.members().into_keys().cloned().collect();
    concerned.extend(decided.members().into_keys().cloned());
    concerned.remove(&mover.own_name());
    concerned.retain(|name| mover.peer(ClusterHash::node_id(name)).is_connected());

    let telling = mover.clone();
    let decided = decided.clone();
    mover.env.spawn("ownership/tell", async move {
        join_all(concerned.iter().map(|name| tell(&telling, name, &decided))).await;
    });
}

async fn tell(base: &Base, name: &NodeName, layout: &Layout) {
    if let Err(error) = ask_by_name(base, name, LayoutRequest::Tell(Box::new(layout.clone())), PATIENCE).await {
        tracing::debug!(member = %name, error = error.reason, "a member was not told of the layout; it will ask");
    }
}
