//! Fetches the data that this node gains in an ownership change. In the `Copying` stage, the node:
//!
//! 1. Enforces the layout, locally and on the current owners. A node that has enforced it rejects requests that use an
//!    older layout, so all later writes also reach the next owners.
//! 2. Takes over the consensus promises that the current owners have made for proposals that are still undecided.
//! 3. Synchronizes the hash tree of each gained partition with the current owners.
//! 4. Flushes its store and records that it has finished copying for this layout version.
//!
//! An interrupted copy starts over. The tree comparison skips records that were already transferred.
//!
//! The node compares its trees with N − W + 1 current owners, which include at least one member of every write quorum.
//! An owner that is catching up does not count, unless all old owners take part.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{pause, run_concurrently, track};
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::hash::ClusterHash;
use dynamomini_model::types::{Copies, Epoch, NodeId};
use dynamomini_placement::layout::Stage;
use dynamomini_placement::quorum::Quorum;
use dynamomini_placement::ring::Ring;
use dynamomini_placement::view::ClusterView;
use dynamomini_repair::sync::{Purpose, sync_pair};
use dynamomini_replica::acceptor::TreeSet;
use dynamomini_wire::consensus::Fenced;
use dynamomini_wire::layout::{LayoutReply, LayoutRequest};
use dynamomini_wire::sync::TreeId;
use futures_util::StreamExt;

use crate::{Rebalancer, limits, poll_interval, request_by_name, wait_for_change};

/// The delay after a failed fetch.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The polling interval while the local hash tree is being built.
const TREE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for an owner to adopt or enforce the layout.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(15);

/// The leader's request to copy the partitions that absent members gain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CopyFor {
    pub(super) version: u64,
    pub(super) absent: Vec<NodeId>,
}

/// Runs the copy loop.
pub(super) async fn run(rebalancer: Arc<Rebalancer>) {
    let rebalancer = &rebalancer;
    loop {
        let view = rebalancer.view();
        let may_copy = view.layout().stage() == Some(Stage::Copying)
            && view.layout().next.as_ref().is_some_and(|next| next.placement.has(&rebalancer.own_name()))
            && !rebalancer.ownership.tasks.is_copy_paused(&view);

        let is_complete = if may_copy && rebalancer.report().copied < view.version() {
            Some(copy_gained(rebalancer, &view).await)
        } else if may_copy && let Some(request) = rebalancer.pending_copy_for(view.version()) {
            Some(copy_for_absent(rebalancer, &view, request).await)
        } else {
            None
        };
        let pause = match is_complete {
            Some(true) => Duration::ZERO,
            Some(false) => RETRY_DELAY,
            None => poll_interval(rebalancer),
        };
        rebalancer.ownership.copying.mark_idle();
        wait_for_change(rebalancer, &view, pause).await;
    }
}

/// Fetches all gained trees. Returns whether the copy is complete.
async fn copy_gained(rebalancer: &Arc<Rebalancer>, view: &Arc<ClusterView>) -> bool {
    let Some(epoch) = copy(rebalancer, view, gained(rebalancer.id, view)).await else { return false };
    match rebalancer.record_copied(view.version(), epoch).await {
        Ok(()) => {
            tracing::info!(version = view.version(), "finished copying the data that this node will own");
            true
        }
        Err(error) => {
            tracing::warn!(%error, "failed to record that the copy is complete; will retry");
            false
        }
    }
}

/// Fetches the trees that absent members gain and that this node will own too. Returns whether the copy is complete.
async fn copy_for_absent(rebalancer: &Arc<Rebalancer>, view: &Arc<ClusterView>, request: CopyFor) -> bool {
    let trees = gained_by_any(view, &request.absent);
    let targets = next_trees(rebalancer.id, view, &|tree| trees.contains(&tree));
    let Some(epoch) = copy(rebalancer, view, targets.clone()).await else { return false };

    // An absent member still claims a history for the partitions that it gains. Every next majority includes another
    // owner, which must therefore not claim one.
    for target in targets.iter().filter(|target| target.keeps_history) {
        rebalancer.replica.forget_requests_of(target.tree.partition);
    }

    // The absent members have not learned the ballots of the previous owners, and must not succeed with a lower one.
    if let Err(error) = rebalancer.replica.fence(rebalancer.replica.acceptor().highest()).await {
        tracing::warn!(%error, "failed to store the consensus state of the previous owners; will retry");
        return false;
    }
    coverage::reached(Branch::CopiedForAbsentOwner);
    let names: Vec<String> = request.absent.iter().map(|node| view.name_of(*node).to_string()).collect();
    tracing::info!(
        members = names.join(", "),
        "finished copying the partitions that are gained by members that are down"
    );
    rebalancer.ownership.state().copied_for = Some((request, epoch));
    true
}

/// Fetches trees from their current owners. Returns the store's epoch if all records are durable.
async fn copy(rebalancer: &Arc<Rebalancer>, view: &Arc<ClusterView>, mut targets: Vec<GainedTree>) -> Option<Epoch> {
    // Deletions started under an earlier layout must finish before the local trees can be trusted.
    let enforced = rebalancer.enforce(view.version()).await;
    track("adopt the new owners", "", &enforced);
    enforced.ok()?;

    let epoch = rebalancer.replica.epoch();
    let version = view.version();
    let since = view.layout().next.as_ref().map_or(version, |next| next.since);
    rebalancer.ownership.copying.begin(since, (version, epoch), rebalancer.env.wall_ms());
    let trees = targets.iter().map(|target| target.tree).collect();
    let scope = Arc::new(TreeSet { view: view.clone(), locator: rebalancer.locator, trees });
    targets.retain(|target| !rebalancer.ownership.copying.is_done(version, target.tree));
    rebalancer.ownership.copying.set_remaining(targets.len());

    let mut ready = enforcing_owners(rebalancer, view, &targets).await;
    let promises = open_promises(rebalancer, &mut ready).await;
    for target in targets.iter().filter(|target| !target.keeps_history) {
        rebalancer.replica.forget_requests_of(target.tree.partition);
    }
    for promises in promises {
        coverage::reached_if(promises.open.is_none(), Branch::ForgottenPromisesInherited);
        if let Err(error) = rebalancer.replica.inherit(promises, Some(&scope)).await {
            tracing::warn!(%error, "failed to import the consensus state (Paxos promises) of a previous owner; will \
                retry");
            return None;
        }
    }

    let fetch_tree = async |target: GainedTree| {
        let done = fetch(rebalancer, view, &target, &ready).await;
        if done {
            rebalancer.ownership.copying.mark_done(target.tree);
        }
        done
    };

    let mut outcomes =
        Box::pin(run_concurrently(targets.clone().into_iter().map(fetch_tree), limits::CONCURRENT_COPIES_MAX));
    let mut all_fetched = true;
    while let Some(done) = outcomes.next().await {
        all_fetched &= done;
        if rebalancer.view().version() != view.version() {
            return None;
        }
    }
    drop(outcomes);
    targets.retain(|target| !rebalancer.ownership.copying.is_done(version, target.tree));
    rebalancer.ownership.state().copy_needs = targets.into_iter().flat_map(|target| target.owners).collect();

    // A new epoch means that the store may have lost fetched data, so the copy must be repeated.
    if !all_fetched || rebalancer.replica.epoch() != epoch {
        return None;
    }

    // The fetched records must be durable before the copy is reported as complete.
    if let Err(error) = rebalancer.replica.flush().await {
        tracing::warn!(%error, "failed to flush the fetched records; will retry");
        return None;
    }
    Some(epoch)
}

/// A tree to fetch.
#[derive(Debug, Clone)]
pub(super) struct GainedTree {
    tree: TreeId,
    /// The current owners, excluding this node and members that were declared dead.
    owners: Vec<NodeId>,
    /// The number of owners to synchronize with. It is large enough that every write quorum includes either this node
    /// or one of the synchronized owners.
    sources_needed: usize,
    /// Whether this node's history of applied requests stays valid. A majority of the current owners remembers each
    /// request. Unless the number of owners shrinks, a next majority that consists of current owners overlaps it.
    keeps_history: bool,
}

impl GainedTree {
    /// Returns the owners to ask. Those whose storage is down would only let requests time out, and are left out if
    /// enough others remain.
    fn sources(&self, is_storage_down: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let working: Vec<NodeId> = self.owners.iter().copied().filter(|owner| !is_storage_down(*owner)).collect();
        if working.len() >= self.sources_needed { working } else { self.owners.clone() }
    }
}

/// Returns the number of trees that this node gains, or 0 outside the `Spreading` and `Copying` stages.
pub(super) fn gained_count(base: &NodeHandles) -> usize {
    let view = base.view();
    match view.layout().stage() {
        Some(Stage::Spreading | Stage::Copying) => gained(base.id, &view).len(),
        Some(Stage::Reading) | None => 0,
    }
}

/// Returns the trees that `node_id` must fetch: it will own them under the next layout, and may lack some of their
/// data.
///
/// A write may be missing on up to N - W current owners. If N is unchanged, the quorums of the next layout tolerate the
/// same number of missing copies. A node that already owns a partition therefore fetches it only if the replica count
/// changes in some site.
pub(super) fn gained(node_id: NodeId, view: &ClusterView) -> Vec<GainedTree> {
    next_trees(node_id, view, &|tree| {
        let (Some(current), Some(next)) = (view.ring(tree.copies), view.other_ring(tree.copies)) else { return false };
        let owns = current.preference_list(tree.partition).contains(&node_id);
        !owns || tree.copies.is_changing() || current.sites() != next.sites()
    })
}

/// Returns the trees that any of these nodes must fetch.
pub(super) fn gained_by_any(view: &ClusterView, nodes: &[NodeId]) -> BTreeSet<TreeId> {
    nodes.iter().flat_map(|node| gained(*node, view)).map(|target| target.tree).collect()
}

/// Returns the selected trees that `node_id` will own under the next layout, unless its own copy is certain to be
/// complete.
fn next_trees(node_id: NodeId, view: &ClusterView, is_selected: &dyn Fn(TreeId) -> bool) -> Vec<GainedTree> {
    let dead: BTreeSet<NodeId> = view.layout().dead().map(ClusterHash::node_id).collect();
    let mut gained = Vec::new();
    for copies in view.all_copies() {
        let (Some(current), Some(next)) = (view.ring(copies), view.other_ring(copies)) else { continue };
        let w = least_write_quorum(view, copies, current);
        for partition in next.owned(node_id).filter(|partition| is_selected(TreeId { partition: *partition, copies })) {
            let current_owners = current.preference_list(partition);
            let owns = current_owners.contains(&node_id);
            let needed = (current_owners.len() + 1).saturating_sub(w).max(1) - usize::from(owns);
            let others = current_owners.iter().copied().filter(|node| *node != node_id && !dead.contains(node));
            let mut owners: Vec<NodeId> = others.collect();
            // The first owner supplies most of the data, so start in this site.
            owners.sort_by_key(|owner| view.is_remote(*owner));
            let sources_needed = needed.min(owners.len());
            if sources_needed > 0 || !owns {
                let keeps_history = owns && next.preference_list(partition).len() >= current_owners.len();
                gained.push(GainedTree { tree: TreeId { partition, copies }, owners, sources_needed, keeps_history });
            }
        }
    }
    gained
}

/// Returns the smallest write quorum among the namespaces with this replica count.
fn least_write_quorum(view: &ClusterView, copies: Copies, ring: &Ring) -> usize {
    let matching = view.namespaces().filter(|(name, _)| view.copies(name) == Some(copies));
    let quorums = matching.flat_map(|(_, policy)| Quorum::in_every_site(ring, policy.w));
    quorums.map(|quorum| usize::from(quorum.size())).min().unwrap_or(1)
}

/// Asks the current owners to enforce the layout, and returns those that did. From then on, those owners accept writes
/// only from coordinators that also write to this node.
async fn enforcing_owners(rebalancer: &Rebalancer, view: &ClusterView, gained: &[GainedTree]) -> BTreeSet<NodeId> {
    let sources = |target: &GainedTree| target.sources(|owner| rebalancer.is_storage_down(owner));
    let owners: BTreeSet<NodeId> = gained.iter().flat_map(sources).collect();
    let mut ready = BTreeSet::new();
    for owner in owners {
        let name = view.name_of(owner);
        let response = match rebalancer.push(owner, ENFORCE_TIMEOUT).await {
            Ok(_) => request_by_name(rebalancer, &name, LayoutRequest::Enforce(view.version()), ENFORCE_TIMEOUT).await,
            Err(error) => Err(error),
        };

        let enforced = response.map_err(|error| error.reason.text).and_then(|reply| match reply {
            LayoutReply::Report(report) if report.confirmed >= view.version() => Ok(()),
            _ => Err("the owner has not enforced the layout yet".to_owned()),
        });
        track("make an owner adopt the new owners", &name, &enforced);
        if enforced.is_ok() {
            ready.insert(owner);
        }
    }
    ready
}

/// Returns the consensus promises that the current owners have made for undecided proposals. The next owners cannot
/// miss any later promise, because they take part in every later consensus round. An owner that fails to report its
/// promises is removed from `owners`.
async fn open_promises(base: &NodeHandles, owners: &mut BTreeSet<NodeId>) -> Vec<Fenced> {
    let mut promises = Vec::new();
    for owner in owners.clone() {
        let options = CallOptions::internal(limits::FENCE_TIMEOUT);
        let fenced = base.peers.open_promises(owner, options).await;
        track("get the unfinished writes of an owner", owner, &fenced);
        match fenced {
            Ok(fenced) => promises.push(fenced),
            Err(_) => _ = owners.remove(&owner),
        }
    }
    promises
}

/// Synchronizes a tree with those of its current owners that are in `ready`. Returns whether this node now has every
/// acknowledged write: either all owners took part, or at least `sources_needed` owners that have lost nothing.
async fn fetch(
    rebalancer: &Arc<Rebalancer>,
    view: &ClusterView,
    target: &GainedTree,
    ready: &BTreeSet<NodeId>,
) -> bool {
    let is_cancelled = || {
        rebalancer.view().version() != view.version() || rebalancer.ownership.tasks.is_copy_paused(&rebalancer.view())
    };
    // On a cluster's first change and after a split, the local tree must first be built from the store.
    while rebalancer.replica.current_root(target.tree).is_none() {
        if is_cancelled() {
            return false;
        }
        pause(TREE_POLL_INTERVAL).await;
    }

    let copy_from = |owner: NodeId| sync_pair(&rebalancer.repairer, Purpose::Copy, (target.tree, owner));
    let mut sources = Vec::new();
    let candidates = target.sources(|owner| rebalancer.is_storage_down(owner));
    for owner in candidates.iter().filter(|owner| ready.contains(owner)) {
        if is_cancelled() {
            return false;
        }
        match copy_from(*owner).await {
            Ok(()) => sources.push(*owner),
            Err(_) => pause(RETRY_DELAY).await,
        }
    }
    if sources.len() == target.owners.len() {
        return true;
    }
    if sources.len() < target.sources_needed {
        return false;
    }

    // An owner that is catching up takes part in exchanges, but may lack writes that it has acknowledged. Gossip
    // reports that state too late, so ask each source before and after a second exchange, which has little left to
    // transfer.
    coverage::reached(Branch::CopyWithoutAllOwners);
    let mut intact = 0;
    for source in sources {
        let is_intact = serves_reads(rebalancer, source).await
            && copy_from(source).await.is_ok()
            && serves_reads(rebalancer, source).await;
        intact += usize::from(is_intact);
    }
    intact >= target.sources_needed
}

/// Checks whether an owner serves all reads, by reading no keys from it.
async fn serves_reads(base: &NodeHandles, owner: NodeId) -> bool {
    let read = base.peers.fetch(owner, Vec::new(), true, CallOptions::internal(ENFORCE_TIMEOUT)).await;
    track("check that an owner serves reads", owner, &read);
    read.is_ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use dynamomini_model::types::{Namespace, NamespacePolicy, Partitions};
    use dynamomini_placement::layout::{Layout, Next};
    use dynamomini_wire::rpc::{ClusterInfo, MemberInfo};

    use super::*;

    fn view(nodes: usize, now: u8, next: u8) -> ClusterView {
        let member = |number| MemberInfo {
            name: format!("n{number}").parse().unwrap(),
            quic: format!("n{number}:1"),
            zone: "z".parse().unwrap(),
            weight: 100,
        };
        let mut info = ClusterInfo {
            cluster: "test".parse().unwrap(),
            partitions: Partitions::new(16).unwrap(),
            members: (1..=nodes).map(member).collect(),
            namespaces: vec![(Namespace::default(), NamespacePolicy::default().with_copies(now))],
            node: "n1".parse().unwrap(),
            layout: Layout::default(),
        }
        .with_initial_layout();
        let mut placement = info.layout.current.clone();
        placement.copies.insert(Namespace::default(), next);
        info.layout.next = Some(Next { since: 1, placement, stage: Stage::Copying, dead: BTreeSet::new() });
        ClusterView::new(info).unwrap()
    }

    #[test]
    fn owner_whose_storage_is_down_is_asked_only_if_needed() {
        let view = view(6, 3, 4);
        let mut targets = view.members().keys().flat_map(|node| gained(*node, &view));
        let target = targets.find(|target| target.owners.len() == 3).unwrap();
        let owners = &target.owners;
        assert_eq!(target.sources(|_| false), *owners);
        assert_eq!(target.sources(|owner| owner == owners[0]), owners[1..]);
        assert_eq!(target.sources(|_| true), *owners);
    }

    /// A write may be stored on any W of the current owners. After the copy, every read quorum of the next owners must
    /// include a node that has the write.
    #[test]
    fn every_next_quorum_contains_each_write() {
        for (nodes, pair) in [2, 4, 6].into_iter().flat_map(|nodes| (0..25).map(move |pair| (nodes, pair))) {
            let now = pair / 5 + 1;
            let next = pair % 5 + 1;
            let view = view(nodes, now, next);
            let copies = Copies { now, next };
            let (quorum, r) = (usize::from(now / 2 + 1), usize::from(next / 2 + 1));
            let wants = |owner: &NodeId| (*owner, gained(*owner, &view));
            let wants: BTreeMap<NodeId, Vec<GainedTree>> = view.members().keys().map(wants).collect();
            for partition in view.info().partitions.iter() {
                let before = view.ring(copies).unwrap().preference_list(partition);
                let after = view.other_ring(copies).unwrap().preference_list(partition);
                let may_lack = before.len().saturating_sub(quorum);
                let lacking = after.iter().filter(|owner| {
                    let wanted = wants[*owner].iter().find(|target| target.tree.partition == partition);
                    let compared =
                        wanted.map_or(0, |target| target.sources_needed) + usize::from(before.contains(owner));
                    compared <= may_lack
                });
                let lacking = lacking.count().min(may_lack);
                assert!(r.min(after.len()) > lacking, "{nodes} nodes, {now} to {next}: {before:?} {after:?}");
            }
        }
    }
}
