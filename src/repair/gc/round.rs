//! One round of garbage collection, in which all members agree on a horizon for each hash tree. A horizon is a
//! point in time: records that were deleted or expired before it are removed.
//!
//! A tombstone may be removed once no older state of its key exists on any disk, in any node's memory or in the
//! network. A round proves this for all tombstones of a tree at once:
//!
//! 1. **Begin.** Every member starts to track its writes.
//! 2. **Sync.** Every owner synchronizes the tree with every other owner, and every non-owner checks that it stores no
//!    records of the tree. For each tombstone that was stored before step 1, all owners now have that tombstone or a
//!    later state of its key.
//! 3. **Drain.** Every member finishes the work that it had in flight, which may have read an older state.
//! 4. **Wait** for requests that timed out at their senders but may still be delivered. If such a request carries an
//!    older state, the receiving owner still has the tombstone that supersedes it.
//! 5. **Propose.** Every member proposes a horizon. An owner's horizon excludes the records written since step 1.
//!    A non-owner vetoes the tree if it has stored a record of the tree since step 1.
//! 6. **Commit.** Every member stores the checkpoints of the others, so that a rolled-back store is detected.
//! 7. **Purge.** The owners remove the records that were deleted or expired before the lowest proposed horizon.
//!
//! The round is aborted if a member is down, restarts or changes its cluster view. If only some owners purge a tree,
//! anti-entropy copies the tombstones back to them, which is harmless.
//!
//! The member that the catalog records as absent takes no part (see `docs/design/tombstones.md`).
//!
//! This module reaches the members only through [`Members`], which the tests implement with a model.
//!
//! No round runs during an ownership change, and all horizons stay before the start of a running snapshot. A record
//! that is just too young in step 5 waits for the next round, which is why a tombstone outlasts
//! `storage.reap_after_ms`.
//!
//! A horizon is compared with the latest timestamp or expiry among a record's versions.

use std::collections::BTreeSet;

use dynamomini_model::types::NodeId;
use dynamomini_wire::gc::{GcReply, GcRequest, GcStep};
use dynamomini_wire::sync::TreeId;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::limits;

/// A round purges trees concurrently, one tree for every `MEMBERS_PER_PURGE` members. The value is chosen so that a
/// member rarely purges two trees at once.
const MEMBERS_PER_PURGE: usize = 3;

/// The members of a cluster.
pub(super) trait Members {
    fn member_ids(&self) -> Vec<NodeId>;

    fn owners(&self, tree: TreeId) -> Vec<NodeId>;

    /// Returns the digest of the view that lists these members.
    fn view_digest(&self) -> u64;

    /// Sends a request to a member. A rejection is returned as an error.
    async fn call(&self, member: NodeId, request: GcRequest) -> Result<GcReply, String>;

    /// Waits for half of the grace period.
    async fn wait(&self);
}

/// The result of a completed round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Completed {
    /// The number of trees that had tombstones to collect.
    pub(super) due: usize,
    /// The number of those trees that were purged.
    pub(super) purged: usize,
}

/// Runs one round.
pub(super) async fn run(members: &impl Members) -> Result<Completed, String> {
    let (round, due) = Round::begin(members).await?;
    let trees = round.sync(&due).await?;
    if trees.is_empty() {
        return Ok(Completed { due: due.len(), purged: 0 });
    }

    // The grace period is the wait in step 4. The second drain happens halfway through that period, and proves that
    // every member is running at that moment. If a member was suspended until then, it still has the second half of the
    // period to process its queued messages.
    for _ in 0..2 {
        round.broadcast(GcStep::Drain).await?;
        members.wait().await;
    }

    let horizons = round.agree(trees).await?;
    let purged = horizons.len();
    let concurrency = (round.tokens.len() / MEMBERS_PER_PURGE).max(1);
    let purges = stream::iter(horizons).map(|(tree, horizon)| round.purge(tree, horizon));
    purges.buffer_unordered(concurrency).try_collect::<()>().await?;
    Ok(Completed { due: due.len(), purged })
}

struct Round<'a, M> {
    members: &'a M,
    /// Every member, with the token that the member assigned to this round.
    tokens: Vec<(NodeId, u64)>,
}

impl<'a, M: Members> Round<'a, M> {
    /// Begins the round on every member, and returns the trees that have tombstones to collect on any of them.
    async fn begin(members: &'a M) -> Result<(Self, Vec<TreeId>), String> {
        let member_ids = members.member_ids();
        let request = GcRequest::Begin { view: members.view_digest() };
        let replies = try_join_all(member_ids.iter().map(|member| members.call(*member, request.clone()))).await?;

        let mut tokens = Vec::with_capacity(member_ids.len());
        let mut trees = BTreeSet::new();
        for (member, reply) in member_ids.into_iter().zip(replies) {
            let GcReply::Begun { token, due } = reply else { return Err(unexpected()) };
            tokens.push((member, token));
            trees.extend(due);
        }
        Ok((Self { members, tokens }, trees.into_iter().take(limits::GC_TREES_MAX).collect()))
    }

    /// Returns the trees for which the sync step succeeded on every member.
    async fn sync(&self, due: &[TreeId]) -> Result<Vec<TreeId>, String> {
        let mut synced = Vec::new();
        for chunk in due.chunks(limits::SYNC_ROOTS_MAX) {
            let mut trees = chunk.to_vec();
            for reply in self.broadcast(GcStep::Sync(chunk.to_vec())).await? {
                let GcReply::Synced(on_member) = reply else { return Err(unexpected()) };
                let on_member: BTreeSet<TreeId> = on_member.into_iter().collect();
                trees.retain(|tree| on_member.contains(tree));
            }
            synced.extend(trees);
        }
        Ok(synced)
    }

    /// Performs the propose and commit steps. Returns the trees that no member has vetoed, with their horizons.
    async fn agree(&self, trees: Vec<TreeId>) -> Result<Vec<(TreeId, u64)>, String> {
        let replies = self.broadcast(GcStep::Propose(trees.clone())).await?;
        let mut lowest = vec![u64::MAX; trees.len()];
        let mut checkpoints = Vec::with_capacity(replies.len());
        for ((member, _), reply) in self.tokens.iter().zip(replies) {
            match reply {
                GcReply::Proposed { horizons, checkpoint } if horizons.len() == trees.len() => {
                    lowest.iter_mut().zip(horizons).for_each(|(lowest, proposed)| *lowest = proposed.min(*lowest));
                    checkpoints.push((*member, checkpoint));
                }
                _ => return Err(unexpected()),
            }
        }

        self.broadcast(GcStep::Commit(checkpoints)).await?;
        Ok(trees.into_iter().zip(lowest).filter(|(_, horizon)| *horizon > 0).collect())
    }

    /// Purges a tree on all of its owners at the same time, so that anti-entropy does not see the owners' trees differ.
    async fn purge(&self, tree: TreeId, horizon: u64) -> Result<(), String> {
        let owners = self.members.owners(tree);
        self.send(GcStep::Purge { tree, horizon }, |member| owners.contains(&member)).await.map(drop)
    }

    async fn broadcast(&self, step: GcStep) -> Result<Vec<GcReply>, String> {
        self.send(step, |_| true).await
    }

    /// Sends a step to the selected members, and returns their responses in order.
    async fn send(&self, step: GcStep, is_selected: impl Fn(NodeId) -> bool) -> Result<Vec<GcReply>, String> {
        let mut calls = Vec::new();
        for &(member, token) in self.tokens.iter().filter(|(member, _)| is_selected(*member)) {
            calls.push(self.members.call(member, GcRequest::Step { token, step: step.clone() }));
        }
        try_join_all(calls).await
    }
}

fn unexpected() -> String {
    "a member sent an unexpected response".to_owned()
}
