//! Drives an ownership change through its stages.
//!
//! The leader is the connected voter with the lowest node ID. It sends the layout to all members, collects their
//! reports, asks them to confirm it, and proposes the next stage once nothing blocks it. Concurrent leaders are
//! harmless, because every stage is decided by a vote.
//!
//! Every node also polls a peer periodically for a newer layout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt;
use tokio::time::Instant;

use crate::common::env::pause;
use crate::membership::members::peers::Peers;
use crate::model::hash::ClusterHash;
use crate::model::types::{Consistency, NodeId, NodeName};
use crate::placement::layout::{self, ChangeError, Layout, LeaderView, Obstacle, Progress, Report};
use crate::placement::view::ClusterView;
use crate::replication::transfer::{Mover, ask_by_name, ask_node, copy, propose};
use crate::wire::layout::{LayoutReply, LayoutRequest};

/// The polling interval during a change.
const TICK: Duration = Duration::from_millis(250);
/// The polling interval while no change is in progress.
const SETTLED: Duration = Duration::from_secs(30);
/// The interval at which an idle process polls for a newer layout. Each poll wakes two nodes several times.
const ASK_WHEN_CALM: Duration = Duration::from_secs(240);
/// The timeout for a report.
const PATIENCE: Duration = Duration::from_secs(2);
/// The timeout for a member to finish the operations that it started under an earlier layout.
const CONFIRM_PATIENCE: Duration = Duration::from_secs(15);
/// The timeout for agreeing on the next stage.
const DECIDE_PATIENCE: Duration = Duration::from_secs(10);

/// Runs the loop that leads changes and polls for newer layouts.
pub(super) async fn run(mover: Arc<Mover>) {
    let mover = &mover;
    let mut leader = Leader::default();
    // A layout may have been decided while this node was down, so the first poll follows shortly.
    pause(TICK).await;
    let mut heard = None;
    let mut linked = Vec::new();

    loop {
        let is_settled = leader.step(mover).await;
        let pause = if is_settled { SETTLED } else { TICK };
        let is_recent = |at: Instant| match is_settled {
            true => mover.env.is_idle_since(at) && at.elapsed() < ASK_WHEN_CALM,
            false => at.elapsed() <= PATIENCE,
        };
        if !heard.is_some_and(is_recent) {
            let before = std::mem::replace(&mut linked, mover.peers.linked());
            refresh(mover, &to_ask(&linked, &before), heard.is_some()).await;
            heard = Some(Instant::now());
        }

        tokio::select! {
            biased;
            () = mover.ownership.news.notified() => {}
            () = mover.peers.outdated.notified() => heard = None,
            () = mover.env.tick(pause) => {}
        }
    }
}

/// Returns the newly connected peers, or all connected peers if none is new. Peers that stayed connected were on this
/// node's side of any network partition, and may be equally out of date.
fn to_ask(linked: &[NodeId], before: &[NodeId]) -> Vec<NodeId> {
    let back: Vec<NodeId> = linked.iter().filter(|node| !before.contains(node)).copied().collect();
    if back.is_empty() { linked.to_vec() } else { back }
}

/// Fetches and adopts the layout of a random node in `others`. The node need not be a known member, because all known
/// members may have left.
///
/// A routine poll requests only the version first. A layout grows with the cluster and would dominate the traffic of an
/// idle node.
async fn refresh(mover: &Arc<Mover>, others: &[NodeId], is_routine: bool) {
    if others.is_empty() {
        return;
    }
    let other = others[mover.env.rng("ownership/refresh").random_range(0..others.len())];

    if is_routine {
        // Confirming version 0 has no effect, so this only requests a report.
        match ask_node(&mover.peers, other, LayoutRequest::Confirm(0), PATIENCE).await {
            Ok(LayoutReply::Report(report)) if report.adopted > mover.view().version() => {}
            _ => return,
        }
    }

    if let Ok(LayoutReply::Show(shown)) = ask_node(&mover.peers, other, LayoutRequest::Show, PATIENCE).await
        && let Err(error) = mover.adopt(shown.layout).await
    {
        tracing::warn!(node = %other, %error, "the layout of a member cannot be used");
    }
}

/// The leader's state for one layout version.
#[derive(Default)]
struct Leader {
    /// The layout version that the reports refer to.
    version: u64,
    reports: BTreeMap<NodeName, Report>,
    settled: bool,
}

impl Leader {
    /// Performs the next step if this node is the leader. Returns whether there is nothing to do for now.
    async fn step(&mut self, mover: &Arc<Mover>) -> bool {
        let view = mover.view();
        let layout = view.layout();
        if layout.version != self.version {
            *self = Self { version: layout.version, ..Self::default() };
        }

        if self.settled || layout.version == 0 {
            return true;
        }
        if first_that_is_up(&mover.peers, &view) != Some(mover.id) {
            return layout.next.is_none();
        }

        self.ask_members(mover, layout).await;
        let failed: Vec<NodeName> = view
            .members()
            .iter()
            .filter(|(node, _)| mover.peer(**node).is_down())
            .map(|(_, member)| member.name.clone())
            .collect();
        let gains = |name: &&NodeName| !copy::gained(ClusterHash::node_id(name), &view).is_empty();
        let gaining = failed.iter().filter(gains).cloned().collect();
        let watch = LeaderView { reports: self.reports.clone(), failed, gaining };

        match layout::advance(layout, &watch, |down| is_crowd(&view, down)) {
            Progress::Settled => {
                self.settled = true;
                mover.ownership.note_obstacles(Vec::new());
            }
            Progress::Confirm(members) => self.have_confirmed(mover, layout.version, members).await,
            Progress::Wait(obstacles) => mover.ownership.note_obstacles(obstacles),
            Progress::Advance(next) => advance(mover, layout, *next).await,
        }
        self.settled
    }

    async fn ask_members(&mut self, mover: &Arc<Mover>, layout: &Layout) {
        let own = mover.own_name();
        let tell = LayoutRequest::Tell(Box::new(layout.clone()));
        let members: Vec<NodeName> =
            layout.members().into_keys().filter(|name| !layout.is_dead(name)).cloned().collect();
        let one = async |name: &NodeName| match ask_by_name(mover, name, tell.clone(), PATIENCE).await {
            Ok(LayoutReply::Report(report)) => Some(report),
            _ => None,
        };

        let others = members.iter().filter(|name| **name != own);
        let answers = join_all(others.map(async |name| (name.clone(), one(name).await))).await;
        self.reports = answers.into_iter().filter_map(|(name, report)| Some((name, report?))).collect();
        self.reports.insert(own, mover.report());
    }

    async fn have_confirmed(&mut self, mover: &Arc<Mover>, version: u64, members: Vec<NodeName>) {
        let own = mover.own_name();
        join_all(members.iter().map(async |name| {
            let outcome = if *name == own {
                mover.confirm(version).await.map(drop).map_err(|error| error.to_string())
            } else {
                let answer = ask_by_name(mover, name, LayoutRequest::Confirm(version), CONFIRM_PATIENCE).await;
                answer.map(drop).map_err(|error| error.reason)
            };

            if let Err(error) = outcome {
                tracing::debug!(member = %name, error, "a layout was not confirmed yet");
            }
        }))
        .await;
    }
}

async fn advance(mover: &Arc<Mover>, from: &Layout, next: Layout) {
    // `next` is valid only as the successor of `from`. If another layout was decided, the next step starts over.
    let make = |known: &Layout| if known == from { Ok(next.clone()) } else { Err(ChangeError::Busy) };
    match propose::decide(mover, make, Instant::now() + DECIDE_PATIENCE).await {
        Err(propose::ProposeError::Undecided(why)) => {
            tracing::info!(why, "the change of ownership does not get on now; tried again");
            mover.ownership.note_obstacles(vec![Obstacle::NoMajority(why)]);
        }
        Err(error) => tracing::debug!(%error, "somebody else has changed the layout meanwhile"),
        Ok(_) => {}
    }
}

/// Returns the leader: the connected voter with the lowest node ID.
fn first_that_is_up(peers: &Peers, view: &ClusterView) -> Option<NodeId> {
    let voters = view.layout().voters().map(ClusterHash::node_id);
    voters.filter(|node| peers.state(*node).is_connected()).min()
}

/// Checks whether the `down` members form a read or write quorum among the previous owners of some partition.
fn is_crowd(view: &ClusterView, down: &[&NodeName]) -> bool {
    if down.is_empty() {
        return false;
    }
    let down: Vec<NodeId> = down.iter().map(|name| ClusterHash::node_id(name)).collect();

    view.namespaces().any(|(name, policy)| {
        let Some(copies) = view.copies(name) else { return false };
        let Some(ring) = view.ring_before(copies) else { return false };
        let answers = |asked: Consistency| asked.within(copies.now).needed(copies.now).map_or(1, usize::from);
        let quorum = answers(policy.r).min(answers(policy.w));

        ring.partitions().iter().any(|partition| {
            let owners = ring.preference_list(partition);
            owners.iter().filter(|owner| down.contains(owner)).count() >= quorum.min(owners.len())
        })
    })
}
