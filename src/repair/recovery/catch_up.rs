//! Catches up a store that has lost writes or was rolled back. Each hash tree takes these steps with its other owners,
//! so an owner that is down holds up only its own trees:
//!
//! 1. The node asks every other owner which of the locally stored versions have been garbage collected on that owner
//!    (see `replica::dropped`), and discards those versions. Until then the node sends no record of the tree to any
//!    peer. All other versions are kept, because they may be acknowledged writes that the other owners lost.
//! 2. The node makes the other owners reject the consensus ballots on which it may have voted (fencing).
//! 3. The node runs one anti-entropy exchange with every other owner. Later writes reach the node through normal
//!    replication. The node does not wait until the root hashes are equal, because that rarely happens under heavy writes.
//! 4. The node serves the tree.
//!
//! A node that is catching up accepts writes, and leaves coordination to the other owners where possible. It first
//! checks that it has the newest layout. While an owner is down, the node copies their shared trees from an owner that
//! is up, which restores their redundancy. Only the end of catching up is stored, so a restart repeats the steps for
//! all trees.
//!
//! Step 1 has two limits. An owner that has lost data itself can prove nothing, and if no owner can, a deleted key may
//! reappear. A write that exists only on this node can be mistaken for a deleted one if its coordinator's clock was
//! behind.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{pause, run_concurrently, track, wait_idle};
use dynamomini_common::{coverage, limits};
use dynamomini_handles::NodeHandles;
use dynamomini_membership::members::peer::{Access, PeerState};
use dynamomini_membership::members::peers::{CallOptions, Peers, unexpected};
use dynamomini_model::record;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::NodeId;
use dynamomini_model::version::Stamp;
use dynamomini_replica::merkle::Leaves;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_wire::layout::{LayoutReply, LayoutRequest};
use dynamomini_wire::recovery::{DroppedReply, DroppedRequest, KeyVersions};
use dynamomini_wire::rpc::{Reply, Request};
use dynamomini_wire::sync::TreeId;
use futures_util::StreamExt;
use futures_util::future::{join_all, try_join_all};
use rand::Rng;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::Repairer;
use crate::recovery::pairs::{co_owners, layout_sources, owned_trees, pairs};
use crate::recovery::{
    MACHINE_CRASHED, MISSED_COPY, RETRY_INTERVAL, accepted_loss, awaited, checkpoints, is_precaution, lost_hints,
    promises, witnesses,
};
use crate::sync::records::{LeafRange, LeafRecord, walk};
use crate::sync::{DescentResult, Pair, Purpose, descend, sync_pairs};

/// How long to wait for an owner to build its hash trees.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
/// How long to wait for owners that are down or degraded, if catching up is only a precaution.
const PRECAUTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for asking an owner for its layout, or which versions it has garbage collected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of trees that are checked concurrently. Most checks are one small request, but each can be slow under
/// load.
const CHECK_CONCURRENCY: usize = 128;
/// The number of trees that are scanned concurrently for versions that other owners have garbage collected.
const SCAN_CONCURRENCY: usize = 16;
/// The time after which a pass without progress is repeated less often.
const QUICK_RETRY_PERIOD: Duration = Duration::from_secs(30);
/// The longest pause between two passes. The next pass notices a change of ownership.
const PASS_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Runs the loop that catches up whenever the store falls behind.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let repairer = &repairer;
    loop {
        wait_idle(repairer.replica.gate().wait_until(|gate| gate.catching_up().is_some())).await;
        track("catch up with the other replicas", "", &CatchUp::new(repairer).run().await);
        *repairer.recovery.progress.lock() = None;
        pause(RETRY_INTERVAL).await;
    }
}

/// The progress of catching up, for reports.
#[derive(Debug, Clone, Default)]
pub(super) struct CatchUpProgress {
    /// The start time in Unix milliseconds.
    pub(super) began_ms: u64,
    /// The number of owned trees, and of those that have caught up.
    pub(super) total: usize,
    pub(super) done: usize,
    /// The members that the remaining trees need.
    pub(super) needed: BTreeSet<NodeId>,
    /// Whether the node has at some time served every tree but those with an owner that was down.
    pub(super) has_served_available_trees: bool,
}

/// One attempt to catch up. It ends early if the store loses writes again.
struct CatchUp<'a> {
    repairer: &'a Arc<Repairer>,
    began: Instant,
    start_id: u64,
    generation: u64,
    /// The pairs that have taken step 1.
    checked: BTreeSet<Pair>,
    /// The trees that have taken step 2.
    fenced: BTreeSet<TreeId>,
    /// The pairs that have taken step 3, and the trees for which it was attempted.
    filled: BTreeSet<Pair>,
    attempted: BTreeSet<TreeId>,
    /// The trees that have taken step 4.
    complete: BTreeSet<TreeId>,
    /// The trees that have received the records of one owner while they wait for another.
    prefilled: BTreeSet<TreeId>,
    has_reported_loss: bool,
}

impl<'a> CatchUp<'a> {
    fn new(repairer: &'a Arc<Repairer>) -> Self {
        let gate = repairer.replica.gate();
        Self {
            repairer,
            began: Instant::now(),
            generation: gate.generation(),
            start_id: gate.checkpoint().start_id,
            checked: BTreeSet::new(),
            fenced: BTreeSet::new(),
            filled: BTreeSet::new(),
            attempted: BTreeSet::new(),
            complete: BTreeSet::new(),
            prefilled: BTreeSet::new(),
            has_reported_loss: false,
        }
    }

    /// Makes passes over the trees until all have caught up, and then serves the whole store.
    async fn run(mut self) -> Result<(), String> {
        let repairer = self.repairer;
        let gate = repairer.replica.gate();
        let mut progress = CatchUpProgress { began_ms: repairer.env.wall_ms(), ..CatchUpProgress::default() };
        if gate.catching_up() == Some(MISSED_COPY) {
            tracing::warn!(reason = MISSED_COPY, "catching up; this node serves each partition once it is complete");
        }

        loop {
            if gate.generation() != self.generation {
                coverage::reached(Branch::CatchUpRestarted);
                return Err("the store has lost writes again".to_owned());
            }
            gate.clear_request();
            // A newer layout can add trees, which the next pass then finds.
            let version = repairer.view().version();
            let owned = owned_trees(repairer);
            let mut pending: Vec<TreeId> = owned.iter().filter(|tree| !self.complete.contains(tree)).copied().collect();

            let mut dispensable = witnesses::dispensable_owners(repairer, &owned);
            coverage::reached_if(!dispensable.is_empty(), Branch::ReturnedWithoutOwner);
            dispensable.extend(dispensable_member(repairer, &owned).await);
            *repairer.recovery.dispensable.lock() = dispensable;
            let rejecting = rejecting_owners(repairer, self.began).await;
            *repairer.recovery.rejecting.lock() = rejecting;
            let steps = self.step_count();
            self.discard_all_removed().await;
            let knows_layout = self.fence(&pending, version, owned.is_empty()).await;
            let done = self.refill(&pending).await;
            pending.retain(|tree| !done.contains(tree));
            let unchecked = unchecked(repairer, self.start_id).await;
            if pending.is_empty() && unchecked.is_empty() && knows_layout && repairer.view().version() == version {
                break;
            }

            if !done.is_empty() {
                // The records must be durable before a vote or a read relies on them.
                repairer.replica.flush().await.map_err(|error| error.to_string())?;
                gate.mark_complete(self.generation, &Vec::from_iter(done.iter().copied()));
                self.complete.extend(done);
            }

            let remaining: Vec<Vec<NodeId>> =
                pending.iter().chain(&unchecked).map(|tree| co_owners(repairer, *tree)).collect();
            let is_down = |owner: &NodeId| repairer.peer(*owner).state() == PeerState::Down && self.is_blocking(*owner);
            let is_waiting = !is_precaution(repairer) && remaining.iter().all(|owners| owners.iter().any(is_down));
            progress.total = owned.len();
            progress.done = owned.len() - pending.len();
            progress.needed = match owned.is_empty() {
                true => layout_sources(repairer),
                false => remaining.iter().flatten().copied().collect(),
            };
            if is_waiting && progress.done > 0 && !progress.has_served_available_trees {
                progress.has_served_available_trees = true;
                coverage::reached(Branch::CaughtUpInPart);
                tracing::info!(
                    served = progress.done,
                    waiting = pending.len(),
                    "serving the partitions that have caught up"
                );
            }
            *repairer.recovery.progress.lock() = Some(progress.clone());

            if is_waiting {
                self.prefill(&pending).await;
            }
            self.pause_after_pass(&remaining, self.step_count() > steps).await;
        }

        if repairer.replica.has_lost_records() {
            repairer.replica.mark_repaired().await.map_err(|error| error.to_string())?;
        }
        accepted_loss::replace_corrupt_records(repairer).await;
        lost_hints::recreate(repairer).await.map_err(|error| error.to_string())?;
        if checkpoints::caught_up(repairer, self.generation).await.map_err(|error| error.to_string())? {
            coverage::reached(Branch::CaughtUp);
            *repairer.recovery.witnesses.lock() = None;
            tracing::info!(took = ?self.began.elapsed(), "caught up; serving reads again");
        }
        Ok(())
    }

    /// Checks whether an owner is needed but not connected, so that its trees cannot catch up now.
    fn is_blocking(&self, owner: NodeId) -> bool {
        !self.repairer.peer(owner).is_connected() && is_needed(self.repairer, owner, self.began)
    }

    /// Returns a number that grows with every step that a tree takes.
    fn step_count(&self) -> usize {
        self.checked.len() + self.fenced.len() + self.filled.len() + self.complete.len()
    }

    /// Pauses between two passes. `remaining` has the other owners of each remaining tree. While all of those trees are
    /// blocked, a pass would be wasted work.
    async fn pause_after_pass(&self, remaining: &[Vec<NodeId>], has_advanced: bool) {
        let until = Instant::now() + PASS_PAUSE_MAX;
        let is_stuck = !has_advanced && self.began.elapsed() >= QUICK_RETRY_PERIOD;
        pause(if is_stuck { RETRY_INTERVAL } else { RETRY_INTERVAL / 5 }).await;
        let is_blocked = |owners: &Vec<NodeId>| owners.iter().any(|owner| self.is_blocking(*owner));
        while !remaining.is_empty() && remaining.iter().all(is_blocked) && Instant::now() < until {
            pause(RETRY_INTERVAL / 5).await;
        }
    }

    /// Step 1: discards the local versions that the connected owners have garbage collected.
    async fn discard_all_removed(&mut self) {
        let repairer = self.repairer;
        let began = self.began;
        let scans = Semaphore::new(SCAN_CONCURRENCY);
        let mut pending: Vec<(TreeId, Vec<NodeId>)> = Vec::new();
        for tree in unchecked(repairer, self.start_id).await {
            let mut peers = co_owners(repairer, tree);
            peers.retain(|peer| !self.checked.contains(&(tree, *peer)));
            pending.push((tree, peers));
        }

        let step = repairer.recovery.steps.begin("check", "checks its records for deleted keys", pending.len());
        let checks = pending.into_iter().map(|(tree, peers)| check_tree(repairer, tree, peers, began, &scans));
        let mut checks = std::pin::pin!(run_concurrently(checks, CHECK_CONCURRENCY));
        while let Some((tree, checked, must_retry)) = checks.next().await {
            step.advance();
            self.checked.extend(checked.into_iter().map(|peer| (tree, peer)));
            if !must_retry {
                repairer.replica.gate().mark_checked(self.start_id, [tree]);
            }
        }
    }

    /// Step 2: fences the owners of the trees that no owner blocks. Returns `false` if a node that owns nothing in
    /// layout `version` cannot rule out that it owns data in a newer layout.
    async fn fence(&mut self, pending: &[TreeId], version: u64, owns_nothing: bool) -> bool {
        let repairer = self.repairer;
        let began = self.began;
        // An owner that cannot write cannot store the fence either.
        let is_excused =
            |owner: NodeId| is_overdue_precaution(repairer, began) && !repairer.peer(owner).accepts(Access::Write);
        let is_awaited = |owner: &NodeId| is_needed(repairer, *owner, began) && !is_excused(*owner);
        let is_available = |owner: &NodeId| {
            let peer = repairer.peer(*owner);
            peer.is_connected() && peer.storage() != StorageHealth::Down
        };

        let mut trees: Vec<(TreeId, Vec<NodeId>)> = Vec::new();
        for tree in pending.iter().filter(|tree| !self.fenced.contains(tree)) {
            let mut owners = co_owners(repairer, *tree);
            owners.retain(is_awaited);
            if owners.iter().all(is_available) {
                trees.push((*tree, owners));
            }
        }
        if trees.is_empty() && !owns_nothing {
            return true;
        }

        let sources: Vec<NodeId> = layout_sources(repairer).into_iter().filter(is_awaited).collect();
        let fenced = async {
            let informed = check_layout(repairer, version, &sources, owns_nothing).await?;
            trees.retain(|(_, owners)| owners.iter().all(|owner| informed.contains(owner)));
            if trees.is_empty() && !owns_nothing {
                return Err("some owners have not reported their layout".to_owned());
            }
            promises::fence_lost_votes(repairer, trees, is_precaution(repairer)).await
        };
        let fenced = fenced.await;
        track("cancel the writes that were in progress when data was lost", "", &fenced);
        self.fenced.extend(fenced.iter().flatten());
        fenced.is_ok()
    }

    /// Step 3: synchronizes the trees that have taken the earlier steps with every other owner that [`is_needed`].
    /// Returns the trees that need no further exchange.
    async fn refill(&mut self, pending: &[TreeId]) -> BTreeSet<TreeId> {
        let repairer = self.repairer;
        let began = self.began;
        let mut trees: BTreeSet<TreeId> = pending.iter().filter(|tree| self.fenced.contains(tree)).copied().collect();
        for tree in repairer.replica.gate().unchecked(pending.to_vec()) {
            trees.remove(&tree);
        }
        trees.retain(|tree| !repairer.is_unaccepted_loss(*tree));

        // The first attempt synchronizes a tree with only one owner, preferably in this site. Most trees then match on
        // the remaining owners too, and need no further exchange. A pair whose roots could not be compared is exchanged
        // as well: on a slow link, comparing many roots at once can time out even though an exchange succeeds.
        //
        // Owners that are not needed come last, in random order. A partition has one exchange at a time, so an exchange
        // that fails in every pass could otherwise keep the others from starting.
        let mut exchanges = self.unfilled_pairs(&trees);
        exchanges.retain(|(tree, owner)| {
            repairer.peer(*owner).is_connected() && repairer.replica.current_root(*tree).is_some()
        });
        let view = repairer.view();
        let rank = |peer| (!is_needed(repairer, peer, began)).then(|| repairer.env.rng("catch-up order").next_u64());
        exchanges.sort_by_cached_key(|(_, peer)| (rank(*peer), view.is_remote(*peer)));
        let mut first_attempts = BTreeSet::new();
        // The first attempts copy nearly all of the data, so only they count as progress.
        let total = trees.iter().filter(|tree| !self.attempted.contains(tree)).count();
        let step = repairer.recovery.steps.begin("refill", "copies the records that it lacks", total);
        let select = |(tree, _): Pair, _| {
            if self.attempted.contains(&tree) {
                return true;
            }
            let is_first = first_attempts.insert(tree);
            if is_first {
                step.advance();
            }
            is_first
        };
        let filled = sync_pairs(repairer, Purpose::Refill, exchanges, select).await;
        self.filled.extend(filled);
        self.attempted.append(&mut first_attempts);

        // A full store cannot take the writes that it has missed, and must still serve reads and deletes. It has copied
        // what fits.
        if !self.attempted.is_empty() && is_overdue_precaution(repairer, began) && repairer.replica.is_full() {
            return trees;
        }
        for (tree, _) in self.unfilled_pairs(&trees) {
            trees.remove(&tree);
        }
        if repairer.replica.has_lost_records() {
            let count = trees.len();
            let exchanged = self.exchanged_trees();
            trees.retain(|tree| exchanged.contains(tree));
            if trees.len() < count && !std::mem::replace(&mut self.has_reported_loss, true) {
                tracing::error!(
                    "records were lost and no other replica is available to repair them; this node serves no reads of \
                     their partitions until a replica becomes available or an operator runs `dynamomini accept-loss`"
                );
            }
        }
        // At least one exchange must succeed, unless all other owners were given up.
        if self.filled.is_empty() && !pairs(repairer).iter().all(|(_, owner)| awaited::is_given_up(repairer, *owner)) {
            trees.clear();
        }
        trees
    }

    fn exchanged_trees(&self) -> BTreeSet<TreeId> {
        self.filled.iter().map(|(tree, _)| *tree).collect()
    }

    /// Returns the exchanges that `trees` still need. A tree needs one, even if its only connected owners are not
    /// needed.
    fn unfilled_pairs(&self, trees: &BTreeSet<TreeId>) -> Vec<Pair> {
        let repairer = self.repairer;
        let exchanged = self.exchanged_trees();
        let mut pairs = pairs(repairer);
        pairs.retain(|&(tree, owner)| {
            let is_wanted =
                is_needed(repairer, owner, self.began) || !exchanged.contains(&tree) && can_exchange(repairer, owner);
            trees.contains(&tree) && is_wanted && !self.filled.contains(&(tree, owner))
        });
        pairs
    }

    /// Copies each waiting tree from one owner that is up, whose copy may otherwise stay the only one for days. This
    /// does not count as step 3, which must follow the fence.
    async fn prefill(&mut self, pending: &[TreeId]) {
        let repairer = self.repairer;
        let view = repairer.view();
        let mut exchanges = Vec::new();
        for tree in pending.iter().filter(|tree| !self.prefilled.contains(tree)) {
            let owners = co_owners(repairer, *tree).into_iter();
            let sources = owners.filter(|owner| repairer.serves(*owner, ReadScope::Tree(*tree)));
            exchanges.extend(sources.min_by_key(|owner| view.is_remote(*owner)).map(|owner| (*tree, owner)));
        }
        let step =
            repairer.recovery.steps.begin("prefill", "copies partitions from the owners that are up", exchanges.len());
        let select = |_: Pair, differs: bool| {
            step.advance();
            differs
        };
        let filled = sync_pairs(repairer, Purpose::Prefill, exchanges, select).await;
        self.prefilled.extend(filled.into_iter().map(|(tree, _)| tree));
    }
}

/// Checks whether catching up needs an owner. An owner that is down may hold the only other copy of a write that this
/// node has lost, so it is needed until it is given up.
///
/// A precaution soon stops waiting for an owner that is down, is distant, cannot read or may be stalled, because requests
/// may need this node for their quorum.
fn is_needed(repairer: &Repairer, owner: NodeId, began: Instant) -> bool {
    if repairer.recovery.dispensable.lock().contains(&owner) {
        return false;
    }
    let peer = repairer.peer(owner);
    if is_overdue_precaution(repairer, began) {
        return can_exchange(repairer, owner)
            && peer.storage() != StorageHealth::Down
            && !peer.is_distant(repairer.replica_timeout)
            && !may_be_stalled(repairer, owner);
    }
    peer.is_connected() && !peer.is_storage_down() || !awaited::is_given_up(repairer, owner)
}

/// Checks whether an owner is catching up and may itself be waiting for a member that is down, in which case it offers
/// no records. Only a node that has all of its own writes does without that owner, and only if another member serves
/// reads.
fn may_be_stalled(base: &NodeHandles, owner: NodeId) -> bool {
    if base.replica.gate().catching_up() != Some(MACHINE_CRASHED)
        || base.peer(owner).storage() != StorageHealth::CatchingUp
    {
        return false;
    }
    let view = base.view();
    let absent = view.catalog().absent_member();
    let is_awaited = |member: NodeId| Some(member) != absent && !base.peer(member).is_connected();
    view.others().any(is_awaited) && view.others().any(|member| base.peer(member).accepts(Access::Read))
}

/// Checks whether an owner is connected, and is not known to reject every exchange.
fn can_exchange(repairer: &Repairer, owner: NodeId) -> bool {
    let peer = repairer.peer(owner);
    peer.is_connected() && !peer.is_out_of_date && !repairer.recovery.rejecting.lock().contains(&owner)
}

/// Returns the owners that have lost their catalog, if catching up is a precaution that no longer waits for them.
async fn rejecting_owners(repairer: &Repairer, began: Instant) -> Vec<NodeId> {
    if !is_overdue_precaution(repairer, began) {
        return Vec::new();
    }
    let probe =
        |owner: NodeId| async move { repairer.rejects_records(owner, repairer.replica_timeout).await.then_some(owner) };
    join_all(layout_sources(repairer).into_iter().map(probe)).await.into_iter().flatten().collect()
}

/// Returns the member that is out of date, if its writes are available without it. The member was left out only after the
/// other owners had received them, and it discards its own copies when it returns.
///
/// Either this store still has those writes, or each tree that the two share has a third owner that serves it.
async fn dispensable_member(base: &NodeHandles, owned: &[TreeId]) -> Option<NodeId> {
    let member = base.views.catalog().out_of_date.filter(|entry| entry.member != base.id)?.member;
    let has_mark = checkpoints::has_absent_mark(base, member).await;
    track("read the absence of a member from the store", "", &has_mark);
    if matches!(has_mark, Ok(true)) && !base.replica.has_lost_records() {
        return Some(member);
    }

    let has_source = |tree: &TreeId| {
        let owners = co_owners(base, *tree);
        let is_source = |owner: &NodeId| *owner != member && base.serves(*owner, ReadScope::Tree(*tree));
        !owners.contains(&member) || owners.iter().any(is_source)
    };
    owned.iter().all(has_source).then_some(member)
}

fn is_overdue_precaution(repairer: &Repairer, began: Instant) -> bool {
    began.elapsed() >= PRECAUTION_TIMEOUT && is_precaution(repairer)
}

/// Returns those of `sources` that have no newer layout than `version`. Fails if any member has one, because a node
/// that has lost its data directory would otherwise ask the wrong owners, and skip the partitions that it does not know
/// of yet.
///
/// If some sources do not respond, this fails with `needs_all`. Otherwise a majority of the members must respond
/// instead.
async fn check_layout(
    base: &NodeHandles,
    version: u64,
    sources: &[NodeId],
    needs_all: bool,
) -> Result<Vec<NodeId>, String> {
    let mut informed = query_layouts(base, version, sources).await?;
    let view = base.view();
    let Some(silent) = sources.iter().find(|source| !informed.contains(source)) else { return Ok(informed) };
    if !needs_all {
        let others: Vec<NodeId> = view.others().filter(|member| !sources.contains(member)).collect();
        informed.extend(query_layouts(base, version, &others).await?);
        if 2 * (informed.len() + 1) > view.members().len() {
            return Ok(informed);
        }
    }
    Err(format!("{} has not reported its layout", view.name_of(*silent)))
}

/// Returns those of `members` that report their layout. Fails if any of those layouts is newer than `version`.
async fn query_layouts(base: &NodeHandles, version: u64, members: &[NodeId]) -> Result<Vec<NodeId>, String> {
    let query = |member: NodeId| async move {
        let request = Request::Layout(LayoutRequest::Show);
        let reply = base.peers.request(member, request, CallOptions::internal(REQUEST_TIMEOUT)).await;
        track("poll a member for a newer layout", member, &reply);
        match reply {
            Ok(Reply::Layout(LayoutReply::Show(shown))) if shown.layout.version <= version => Ok(Some(member)),
            Ok(Reply::Layout(LayoutReply::Show(_))) => Err("another member has a newer layout".to_owned()),
            Ok(other) => Err(unexpected(other).reason.text),
            Err(_) => Ok(None),
        }
    };
    let connected: Vec<NodeId> = members.iter().copied().filter(|member| base.peer(*member).is_connected()).collect();
    Ok(try_join_all(connected.into_iter().map(query)).await?.into_iter().flatten().collect())
}

/// Discards the local versions in a tree that the given owners have garbage collected. Returns the tree, the owners
/// that need no further query, and whether any owner must be asked again.
async fn check_tree(
    repairer: &Arc<Repairer>,
    tree: TreeId,
    peers: Vec<NodeId>,
    began: Instant,
    scans: &Semaphore,
) -> (TreeId, Vec<NodeId>, bool) {
    let mut checked = Vec::new();
    let mut must_retry = false;
    for peer in peers {
        if !is_needed(repairer, peer, began) {
            checked.push(peer);
            continue;
        }
        if !repairer.peer(peer).is_connected() {
            must_retry = true;
            continue;
        }

        let discarded = discard_removed(repairer, (tree, peer), began.elapsed() < GRACE_PERIOD, scans).await;
        track("ask an owner for removed versions", format_args!("partition {} at {peer}", tree.partition), &discarded);
        match discarded {
            Ok(()) => checked.push(peer),
            Err(_) => must_retry = true,
        }
    }
    (tree, checked, must_retry)
}

/// Returns the trees that have not yet been checked for garbage-collected versions. A partition without any records
/// needs no check, so an empty store skips this step.
async fn unchecked(base: &NodeHandles, start_id: u64) -> Vec<TreeId> {
    let view = base.view();
    let mut trees = Vec::new();
    for partition in view.partitions().iter() {
        let wanted: Vec<TreeId> = view.all_copies().map(|copies| TreeId { partition, copies }).collect();
        let wanted = base.replica.gate().unchecked(wanted);
        if wanted.is_empty() {
            continue;
        }

        // A partition that cannot be read needs the full check, which reports the error if it persists.
        let page = base.replica.scan(partition, &[], None, (1, 1)).await;
        if page.is_ok_and(|page| page.items.is_empty() && !page.more) {
            base.replica.gate().mark_checked(start_id, wanted);
        } else {
            trees.extend(wanted);
        }
    }
    trees
}

/// Asks one owner which of the local versions it has garbage collected, and discards those versions.
async fn discard_removed(
    repairer: &Arc<Repairer>,
    (tree, peer): Pair,
    in_grace_period: bool,
    scans: &Semaphore,
) -> Result<(), String> {
    let frontier = query_removed(&repairer.peers, tree, peer, Vec::new()).await?.frontier;
    if frontier == Stamp::default() {
        return Ok(());
    }

    let _permit = scans.acquire().await;
    let leaves = match descend(repairer, peer, tree).await {
        DescentResult::Equal => return Ok(()),
        DescentResult::Differ(leaves) => leaves,
        DescentResult::Unknown(reason) if in_grace_period => return Err(reason),
        DescentResult::Unknown(_) | DescentResult::NotComparable => Leaves::All,
    };

    let mut range = LeafRange { tree, leaves, after: None, until: None };
    loop {
        let mut found: Vec<LeafRecord> = Vec::new();
        let covered = walk(repairer, &range, |record| {
            found.push(record);
            found.len() < limits::DROPPED_KEYS_MAX
        });
        let covered = covered.await.map_err(|error| error.to_string())?;

        let candidates = |found: LeafRecord| {
            let state = record::decode(repairer.locator.hash(), &found.key, &found.record).ok()?;
            DroppedRequest::candidates(found.key, &state, frontier)
        };
        let keys = found.into_iter().filter_map(candidates).collect();
        discard_versions(repairer, tree, peer, keys).await?;

        match covered {
            Some(covered) => range.after = Some(covered),
            None => return Ok(()),
        }
    }
}

async fn discard_versions(
    base: &NodeHandles,
    tree: TreeId,
    peer: NodeId,
    keys: Vec<KeyVersions>,
) -> Result<(), String> {
    if keys.is_empty() {
        return Ok(());
    }

    let response = query_removed(&base.peers, tree, peer, keys.clone()).await?;
    for ((key, _), dots) in keys.into_iter().zip(response.dropped) {
        if dots.is_empty() {
            continue;
        }
        let Some(storage_key) = base.locator.storage_key_in(tree.partition, key.0) else { continue };
        let discarded = base.replica.forget(storage_key, dots).await.map_err(|error| error.to_string())?;
        coverage::reached_if(discarded, Branch::CollectedVersionDiscarded);
        base.meters.rollback_removed.count(usize::from(discarded));
    }
    Ok(())
}

async fn query_removed(
    peers: &Peers,
    tree: TreeId,
    peer: NodeId,
    keys: Vec<KeyVersions>,
) -> Result<DroppedReply, String> {
    let request = DroppedRequest { partition: tree.partition, copies: tree.copies, keys };
    peers
        .query_dropped_versions(peer, request, CallOptions::internal(REQUEST_TIMEOUT))
        .await
        .map_err(|error| error.reason.text)
}
