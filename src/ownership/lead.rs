//! Drives an ownership change through its stages.
//!
//! The leader is the connected voter with the lowest node ID, preferably one whose storage works. It sends the layout to all members, collects their
//! reports, and asks the members to enforce the layout. Once nothing blocks the change, the leader proposes the next
//! stage. Concurrent leaders are harmless, because every stage is decided by a vote.
//!
//! Every node also polls a peer periodically for a newer layout.
//!
//! Members that are down need not enforce a stage, unless there are enough of them to form a quorum by themselves. A
//! change of the replica count takes the same stages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{pause, track};
use dynamomini_handles::NodeHandles;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{NodeId, NodeName};
use dynamomini_placement::layout;
use dynamomini_placement::layout::{ChangeError, Layout, LeaderAction, LeaderView, Obstacle, Report, Stage};
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::layout::LayoutRequest;
use futures_util::future::join_all;
use rand::RngExt;
use tokio::time::{Instant, timeout};

use crate::convert::FinalCheck;
use crate::failed::UnsavedMembers;
use crate::{Rebalancer, absent, copy, propose, request_by_name};

/// The polling interval during a change.
const CHANGE_INTERVAL: Duration = Duration::from_millis(250);
/// The polling interval while no change is in progress.
const STABLE_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which an idle process polls for a newer layout. It is long because each poll wakes both nodes
/// several times.
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(240);
/// The timeout for a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a member to finish the operations that it started under an earlier layout.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(15);
/// The delay before enforcing a layout version that changes only the catalog. After a member enforces a version, it
/// rejects requests that still use the previous version. A catalog change moves no data, so those requests are still
/// going to the right owners, and the delay gives them time to finish.
const CATALOG_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The time for which a change waits for a member that gains partitions, so that a restart does not cause extra copies.
const ABSENCE_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The timeout for agreeing on the next stage.
const DECIDE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the loop that leads changes and polls for newer layouts.
pub(super) async fn run(rebalancer: Arc<Rebalancer>, check_siblings: FinalCheck) {
    let rebalancer = &rebalancer;
    let mut leader = Leader::default();
    // A layout may have been decided while this node was down, so the first poll follows shortly.
    pause(CHANGE_INTERVAL).await;
    let mut last_refresh = None;
    let mut linked = Vec::new();

    loop {
        let is_idle = leader.step(rebalancer, &check_siblings).await;
        let pause = if is_idle { STABLE_INTERVAL } else { CHANGE_INTERVAL };
        let is_recent = |at: Instant| match is_idle {
            true => rebalancer.env.is_idle_since(at) && at.elapsed() < IDLE_REFRESH_INTERVAL,
            false => at.elapsed() <= REPORT_TIMEOUT,
        };
        if !last_refresh.is_some_and(is_recent) {
            let before = std::mem::replace(&mut linked, rebalancer.peers.linked());
            refresh(rebalancer, &refresh_candidates(&linked, &before)).await;
            last_refresh = Some(Instant::now());
        }

        tokio::select! {
            biased;
            () = rebalancer.ownership.layout_changed.notified() => {}
            () = rebalancer.peers.outdated.notified() => last_refresh = None,
            () = rebalancer.env.tick(pause) => {}
        }
    }
}

/// Returns the peers to poll: the newly connected peers, or all connected peers if none is new. The peers that stayed
/// connected are the second choice: they were on this node's side of any network partition, so they may be just as out
/// of date.
fn refresh_candidates(linked: &[NodeId], before: &[NodeId]) -> Vec<NodeId> {
    let reconnected: Vec<NodeId> = linked.iter().filter(|node| before.binary_search(node).is_err()).copied().collect();
    if reconnected.is_empty() { linked.to_vec() } else { reconnected }
}

/// Adopts the layout and catalog of a random node in `others`, if they are newer. The node need not be a known member,
/// because all known members may have left.
async fn refresh(rebalancer: &Arc<Rebalancer>, others: &[NodeId]) {
    if others.is_empty() {
        return;
    }
    let other = others[rebalancer.env.rng("ownership/refresh").random_range(0..others.len())];
    track("poll a member for a newer layout", other, &rebalancer.pull(other).await);
}

/// The leader's state for one layout version.
#[derive(Default)]
struct Leader {
    /// The layout version that the reports refer to.
    version: u64,
    reports: BTreeMap<NodeName, Report>,
    /// The earliest time at which the leader asks the members to enforce the version.
    enforce_after: Option<Instant>,
    /// The time since which some member that gains partitions has been down.
    absent_since: Option<Instant>,
    /// Unlike the other fields, this one is kept from version to version.
    unsaved: UnsavedMembers,
    is_complete: bool,
}

impl Leader {
    /// Performs the next step if this node is the leader. Returns whether there is nothing to do for now.
    async fn step(&mut self, rebalancer: &Arc<Rebalancer>, check_siblings: &FinalCheck) -> bool {
        let view = rebalancer.view();
        let layout = view.layout();
        if layout.version != self.version {
            let is_catalog_change = view.catalog().version == layout.version;
            let enforce_after = is_catalog_change.then(|| Instant::now() + CATALOG_GRACE_PERIOD);
            let unsaved = std::mem::take(&mut self.unsaved);
            *self = Self { version: layout.version, enforce_after, unsaved, ..Self::default() };
        }

        if self.is_complete || layout.version == 0 {
            return true;
        }
        if leader_of(rebalancer, &view) != Some(rebalancer.id) {
            return layout.next.is_none();
        }

        self.collect_reports(rebalancer, layout).await;
        let down_members = self.down_members(rebalancer, &view);
        let gains = |name: &&NodeName| !copy::gained(ClusterHash::node_id(name), &view).is_empty();
        let gaining = down_members.iter().filter(gains).cloned().collect();
        let mut leader_view = LeaderView { reports: self.reports.clone(), failed: down_members, gaining };
        let can_continue = layout.stage() == Some(Stage::Copying)
            && self.continue_without_absent(rebalancer, &view, &mut leader_view).await;

        match layout::advance(layout, &leader_view, |down| forms_quorum(&view, down)) {
            LeaderAction::Settled => {
                self.is_complete = true;
                rebalancer.ownership.set_obstacles(Vec::new());
            }
            LeaderAction::Enforce(_) if self.enforce_after.is_some_and(|after| Instant::now() < after) => {}
            LeaderAction::Enforce(members) => self.request_enforcement(rebalancer, layout.version, members).await,
            LeaderAction::Wait(mut obstacles) => {
                // The change continues automatically after the grace period, so do not advise removing the member.
                obstacles.retain(|obstacle| !(can_continue && matches!(obstacle, Obstacle::OwnerDown(_))));
                rebalancer.ownership.set_obstacles(obstacles);
            }
            LeaderAction::Advance(next) => {
                if let Some(next) = check_conversions(rebalancer, &view, *next, check_siblings).await {
                    advance(rebalancer, layout, next).await;
                }
            }
        }
        self.is_complete
    }

    /// Returns the members that are down, and those that cannot take part because of their storage.
    fn down_members(&mut self, base: &NodeHandles, view: &ClusterView) -> Vec<NodeName> {
        let now = Instant::now();
        self.unsaved.update(&self.reports, view.version(), now);
        let mut absent = Vec::new();
        let mut failed = Vec::new();
        for (node, member) in view.members() {
            let is_absent = base.peer(*node).state().is_absent();
            if is_absent {
                absent.push(member.name.clone());
            }
            if is_absent || base.is_storage_down(*node) || self.unsaved.is_overdue(&member.name, now) {
                failed.push(member.name.clone());
            }
        }

        // A change cannot do without a quorum. A connected member may still enforce the layout and supply its records.
        let is_blocked = || {
            let living: Vec<&NodeName> = failed.iter().filter(|name| !view.layout().is_dead(name)).collect();
            view.layout().next.is_some() && forms_quorum(view, &living)
        };
        if failed.len() > absent.len() && is_blocked() { absent } else { failed }
    }

    /// Makes the change wait for the other next owners instead of the gaining members that are down, if that is safe.
    /// Returns whether the change can finish without those members, also during the grace period.
    async fn continue_without_absent(
        &mut self,
        rebalancer: &Arc<Rebalancer>,
        view: &ClusterView,
        leader_view: &mut LeaderView,
    ) -> bool {
        let absent: Vec<NodeId> = leader_view.gaining.iter().map(ClusterHash::node_id).collect();
        if absent.is_empty() {
            self.absent_since = None;
            return true;
        }
        let absent_for = self.absent_since.get_or_insert_with(Instant::now).elapsed();
        let Some(owners) = absent::other_owners(view, &absent, &leader_view.failed) else { return false };
        if absent_for < ABSENCE_GRACE_PERIOD {
            return true;
        }

        leader_view.gaining.clear();
        for owner in absent::request_copies(rebalancer, view, absent, owners).await {
            if let Some(report) = leader_view.reports.get_mut(&owner) {
                report.copied = 0;
            }
        }
        true
    }

    async fn collect_reports(&mut self, rebalancer: &Arc<Rebalancer>, layout: &Layout) {
        let own_name = rebalancer.own_name();
        let members: Vec<NodeName> =
            layout.members().into_keys().filter(|name| !layout.is_dead(name)).cloned().collect();
        // The layout grows with the cluster, so sending it in every poll would cost the square of the cluster's size.
        let previous = std::mem::take(&mut self.reports);
        let request_report = async |name: &NodeName| {
            let adopted = previous.get(name).map_or(0, |report| report.adopted);
            rebalancer.push_from(ClusterHash::node_id(name), adopted, REPORT_TIMEOUT).await.ok()
        };

        let others = members.iter().filter(|name| **name != own_name);
        let responses = join_all(others.map(async |name| (name.clone(), request_report(name).await))).await;
        self.reports = responses.into_iter().filter_map(|(name, report)| Some((name, report?))).collect();
        self.reports.insert(own_name, rebalancer.report());
    }

    async fn request_enforcement(&mut self, rebalancer: &Arc<Rebalancer>, version: u64, members: Vec<NodeName>) {
        let own_name = rebalancer.own_name();
        join_all(members.iter().map(async |name| {
            let outcome = if *name == own_name {
                match timeout(ENFORCE_TIMEOUT, rebalancer.enforce(version)).await {
                    Ok(enforced) => enforced.map(drop).map_err(|error| error.to_string()),
                    Err(_) => Err("timed out".to_owned()),
                }
            } else {
                let response =
                    request_by_name(rebalancer, name, LayoutRequest::Enforce(version), ENFORCE_TIMEOUT).await;
                response.map(drop).map_err(|error| error.reason.text)
            };

            track("make a member adopt the new owners", name, &outcome);
        }))
        .await;
    }
}

/// Returns the layout to propose once a stage is complete: `next`, or one that withdraws a conversion which would discard
/// siblings. Returns `None` if the siblings cannot be counted now.
async fn check_conversions(
    rebalancer: &Rebalancer,
    view: &ClusterView,
    next: Layout,
    check_siblings: &FinalCheck,
) -> Option<Layout> {
    for (namespace, _) in view.namespaces().filter(|(namespace, _)| view.awaits_sibling_count(namespace)) {
        let checked = tokio::select! {
            biased;
            _ = rebalancer.views.wait_until(|latest| latest.version() != view.version()) => return None,
            checked = check_siblings(namespace.clone()) => checked,
        };
        match checked {
            Ok(()) => {}
            Err(ServeError::Invalid(reason)) => {
                tracing::error!(%namespace, reason, "cancelling the conversion to an atomic namespace");
                return view.layout().without_conversion(namespace);
            }
            Err(error) => {
                let reason = format!("failed to count the siblings in namespace {namespace}: {error}");
                tracing::info!(reason, "ownership change is stalled; will retry");
                // A client of 0.5.0 cannot decode another kind of obstacle.
                rebalancer.ownership.set_obstacles(vec![Obstacle::NoMajority(reason)]);
                return None;
            }
        }
    }
    Some(next)
}

async fn advance(rebalancer: &Arc<Rebalancer>, from: &Layout, next: Layout) {
    // `next` is valid only as the successor of `from`. If another layout was decided, the next step starts over.
    let make = |current: &Layout| if current == from { Ok(next.clone()) } else { Err(ChangeError::Busy) };
    match propose::decide(rebalancer, make, Instant::now() + DECIDE_TIMEOUT).await {
        Err(propose::ProposeError::Undecided(reason)) => {
            tracing::info!(reason, "ownership change is stalled; will retry");
            rebalancer.ownership.set_obstacles(vec![Obstacle::NoMajority(reason)]);
        }
        Err(error) => tracing::debug!(%error, "another node changed the layout first"),
        Ok(_) => {}
    }
}

/// Returns the leader: the connected voter with the lowest node ID. Voters whose storage is down come last.
fn leader_of(base: &NodeHandles, view: &ClusterView) -> Option<NodeId> {
    let voters = view.layout().voters().map(ClusterHash::node_id);
    voters.filter(|node| base.peer(*node).is_connected()).min_by_key(|node| (base.is_storage_down(*node), *node))
}

/// Checks whether the `down` members form a read or write quorum among the previous owners of some partition.
fn forms_quorum(view: &ClusterView, down: &[&NodeName]) -> bool {
    if down.is_empty() {
        return false;
    }
    let down: Vec<NodeId> = down.iter().map(|name| ClusterHash::node_id(name)).collect();

    view.namespaces().any(|(name, policy)| {
        let Some(copies) = view.copies(name) else { return false };
        let Some(ring) = view.ring_before(copies) else { return false };
        let mut quorums = [policy.r, policy.w].into_iter().flat_map(|level| Quorum::in_every_site(ring, level));
        quorums.any(|quorum| {
            let mut lists = ring.partitions().iter().map(|partition| ring.preference_list(partition));
            lists.any(|owners| quorum.is_met(owners, |owner| down.contains(owner)))
        })
    })
}
