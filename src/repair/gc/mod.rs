//! Garbage collection of deleted and expired records (see `docs/design/tombstones.md`).
//!
//! - `expiry` strips the values from expired records within seconds.
//! - `survey` counts the tombstones and finds the values that expire soon.
//! - `round` is the protocol by which all members agree on a horizon (a point in time) for each hash tree. The owners
//!   then remove the records that were deleted or expired before the horizon. `coordinator` runs the rounds, and
//!   `member` handles the coordinator's requests.
//! - `absence` decides when the rounds may continue without a member that is down.
//! - `status` reports the tombstones that cannot be collected yet, and why.

pub mod absence;
pub(super) mod coordinator;
pub(super) mod expiry;
mod member;
mod round;
mod status;
pub(super) mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
pub use coordinator::is_exclusion_due;
use dynamomini_common::limits;
use dynamomini_handles::NodeHandles;
use dynamomini_model::record;
use dynamomini_model::record::Lifetime;
use dynamomini_model::types::NodeId;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::trees::copies_of;
use dynamomini_storage::{StorageKey, StoreError};
use dynamomini_wire::sync::TreeId;
pub use member::serve;
pub use status::{Blocker, status};

/// The name of the job that runs the rounds.
pub(super) const JOB: &str = "reap";

/// The garbage collection state of one node.
#[derive(Debug, Default)]
pub(super) struct GcState {
    /// The latest round that this node has joined.
    session: Option<member::RoundSession>,
    /// The number of rounds that this process has joined.
    rounds: u64,
    /// The error that ended the latest round, if this node coordinated it.
    last_error: Option<String>,
    /// How long the surveys have found overdue tombstones without a known cause. A tombstone is overdue if a round should
    /// already have removed it. This field is `None` if the latest survey found no such tombstones.
    overdue_for: Option<Duration>,
    /// The store's remaining memory since collection has been blocked.
    memory: Option<status::MemoryTrend>,
}

/// Returns the time for which a round waits for delayed messages. With any valid configuration, this is `GC_GRACE`.
/// Only tests set `reap_after` low enough to shorten it.
fn grace_period(reap_after: Duration) -> Duration {
    limits::GC_GRACE.min(reap_after / 2)
}

/// Iterates over the other members that take part in the rounds.
pub(super) fn other_participants(view: &ClusterView) -> impl Iterator<Item = NodeId> {
    view.others().filter(|member| Some(*member) != view.catalog().absent_member())
}

/// Returns the digest on which the members of a round must agree. It includes the absent member, so that a node which
/// still accepts that member's records takes no part.
fn round_digest(view: &ClusterView) -> u64 {
    view.digest() ^ view.catalog().absent_member().map_or(0, |member| member.0)
}

fn owned_trees(view: &ClusterView, node: NodeId) -> BTreeSet<TreeId> {
    let rings = view.all_copies().filter_map(|copies| Some((copies, view.ring(copies)?)));
    rings.flat_map(|(copies, ring)| ring.owned(node).map(move |partition| TreeId { partition, copies })).collect()
}

/// A record that is deleted, has expired, or will expire.
struct ExpiringRecord {
    key: StorageKey,
    digest: u64,
    lifetime: Lifetime,
}

/// A scan of the record headers in one tree. Values are not read if the storage engine can skip them.
///
/// The headers are not verified. The write loop reads each record again before it changes the record.
struct HeaderScan<'a> {
    base: &'a NodeHandles,
    tree: TreeId,
    after: Option<Bytes>,
    is_done: bool,
}

impl<'a> HeaderScan<'a> {
    fn new(base: &'a NodeHandles, tree: TreeId) -> Self {
        Self { base, tree, after: None, is_done: false }
    }

    /// Appends pages from [`Self::next`] to `records`, until it holds at least `count` records or the tree ends.
    async fn fill(&mut self, records: &mut Vec<ExpiringRecord>, limit_ms: u64, count: usize) -> Result<(), StoreError> {
        while records.len() < count
            && let Some(page) = self.next(limit_ms).await?
        {
            records.extend(page);
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Reads the next page, and returns only the records whose deletion or expiry time is before `limit_ms`. Returns
    /// `None` at the end of the tree.
    async fn next(&mut self, limit_ms: u64) -> Result<Option<Vec<ExpiringRecord>>, StoreError> {
        if self.is_done {
            return Ok(None);
        }

        let Self { base, tree, .. } = *self;
        let page = base.replica.scan_headers(tree.partition, &[], self.after.as_deref()).await?;
        self.after = page.items.last().map(|(key, _)| key.clone());
        self.is_done = !page.more || self.after.is_none();

        let bucket = base.locator.bucket_containing(tree.partition)?;
        let copies = base.replica.trees().copies();
        let to_expiring = |(key, header): (Bytes, Bytes)| {
            let lifetime = record::lifetime(&header).filter(|lifetime| lifetime.dead_at < limit_ms)?;
            let digest = record::digest(&header)?;
            let is_in_tree = copies_of(&copies, &key) == Some(tree.copies);
            is_in_tree.then_some(ExpiringRecord { key: StorageKey { bucket, key }, digest, lifetime })
        };
        Ok(Some(page.items.into_iter().filter_map(to_expiring).collect()))
    }
}
