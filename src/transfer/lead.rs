//! Carrying a change through its stages: the member that owns data and is up with the lowest identifier asks all the
//! others how far they are, and has the next stage agreed on. Two that think so do no harm. Every node also asks now
//! and then whether there is a layout it has not heard of.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::time::Instant;

use crate::env::join_all;
use crate::env::pause;
use crate::hash::ClusterHash;
use crate::layout::{self, ChangeError, Layout, Obstacle, Progress, Report, Watch};
use crate::members::peers::Peers;
use crate::transfer::Mover;
use crate::transfer::{ask_by_name, ask_node, copy, propose};
use crate::types::{Consistency, NodeId, NodeName};
use crate::view::ClusterView;
use crate::wire::layout::{LayoutReply, LayoutRequest};

/// Pause between looks while a change is under way.
const TICK: Duration = Duration::from_millis(250);
/// The same while none is.
const SETTLED: Duration = Duration::from_secs(30);
/// Time between questions for a later layout in a calm process: each wakes two nodes several times.
const ASK_WHEN_CALM: Duration = Duration::from_secs(240);
/// Longest wait for a report.
const PATIENCE: Duration = Duration::from_secs(2);
/// Longest wait for a member to end what it began by an earlier layout.
const CONFIRM_PATIENCE: Duration = Duration::from_secs(15);
/// Longest wait for an agreement on the next stage.
const DECIDE_PATIENCE: Duration = Duration::from_secs(10);

/// Looks what is next, over and over.
pub(super) async fn run(mover: Arc<Mover>) {
    let mover = &mover;
    let mut leader = Leader::default();
    // Somebody may have decided something while this node was away.
    pause(TICK).await;
    let mut heard = None;
    let mut linked = Vec::new();

    loop {
        let is_settled = leader.step(mover).await;
        let pause = if is_settled { SETTLED } else { TICK };
        let is_recent = |at: Instant| match is_settled {
            true => mover.env.is_calm_since(at) && at.elapsed() < ASK_WHEN_CALM,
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

/// Those who are back, if any are: the others have been on this node's side of a cut, and may know as little.
fn to_ask(linked: &[NodeId], before: &[NodeId]) -> Vec<NodeId> {
    let back: Vec<NodeId> = linked.iter().filter(|node| !before.contains(node)).copied().collect();
    if back.is_empty() { linked.to_vec() } else { back }
}

/// Asks one of these nodes for its layout. It need not be a member: all that this node knows as members may have left
/// meanwhile. Where nothing speaks for a later one, only its version is asked for first: a layout grows with the
/// cluster, and is most of what an idle node would send.
async fn refresh(mover: &Arc<Mover>, others: &[NodeId], is_routine: bool) {
    if others.is_empty() {
        return;
    }
    let other = others[mover.env.rng("ownership/refresh").random_range(0..others.len())];

    if is_routine {
        // Version 0 has nothing to confirm, so this only has the node report.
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

/// What the leader knows.
#[derive(Default)]
struct Leader {
    /// The version that the reports are about.
    version: u64,
    reports: BTreeMap<NodeName, Report>,
    settled: bool,
}

impl Leader {
    /// Does what is next. Returns whether there is nothing to do for now.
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
            .filter(|(node, _)| mover.peer(**node).is_failed())
            .map(|(_, member)| member.name.clone())
            .collect();
        let gains = |name: &&NodeName| !copy::gained(ClusterHash::node_id(name), &view).is_empty();
        let gaining = failed.iter().filter(gains).cloned().collect();
        let watch = Watch { reports: self.reports.clone(), failed, gaining };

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
                answer.map(drop).map_err(|error| error.why)
            };

            if let Err(error) = outcome {
                tracing::debug!(member = %name, error, "a layout was not confirmed yet");
            }
        }))
        .await;
    }
}

async fn advance(mover: &Arc<Mover>, from: &Layout, next: Layout) {
    // Made for this layout only; if another was agreed on meanwhile, everything is looked at anew.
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

/// Who leads.
fn first_that_is_up(peers: &Peers, view: &ClusterView) -> Option<NodeId> {
    let voters = view.layout().voters().map(ClusterHash::node_id);
    voters.filter(|node| peers.state(*node).is_connected()).min()
}

/// Whether these members make a quorum among the owners of some partition before the change.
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
