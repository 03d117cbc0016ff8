//! The *survey*: a periodic walk through the partitions that contain deleted or expiring records. A survey rebuilds the
//! [summaries](dynamomini_replica::summary), counts the tombstones, and marks the trees that are due for collection.
//!
//! A partition without deletes or expiries is walked only once after the node starts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env::{millis, pause, track, wait_idle};
use dynamomini_model::types::{Copies, PartitionId};
use dynamomini_replica::garbage::Tally;
use dynamomini_replica::summary::{Pacer, RecordInfo};
use dynamomini_replica::trees::copies_of;
use dynamomini_storage::StoreError;
use dynamomini_wire::sync::TreeId;
use tokio::time::{Instant, timeout_at};

use crate::gc::owned_trees;
use crate::gc::status::{obstacle, update_memory_trend};
use crate::sync::all_trees_built;
use crate::{Repairer, limits};

/// The longest time for which the first survey waits for the scan that builds the hash trees.
const START_DELAY_MAX: Duration = Duration::from_secs(10);
/// The time between a change of the view that invalidates summaries and their rebuild. Further changes often follow.
const REBUILD_DELAY: Duration = Duration::from_secs(5);

/// Runs the survey loop.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let trees = repairer.replica.trees();
    let mut epoch = repairer.replica.epoch();
    let interval = repairer.reap_after.map_or(limits::SURVEY_INTERVAL, |age| limits::SURVEY_INTERVAL.min(age / 2));
    wait_for_trees(&repairer, START_DELAY_MAX.min(interval)).await;
    let mut paused = Duration::ZERO;
    loop {
        // In a new epoch, the store's contents may have changed arbitrarily, so the earlier counts are invalid.
        let current = repairer.replica.epoch();
        if std::mem::replace(&mut epoch, current) != current {
            trees.garbage(|garbage| garbage.reset());
        }

        let owned = owned_trees(&repairer.view(), repairer.id);
        trees.garbage(|garbage| garbage.retain(&owned));
        survey_partitions(&repairer, group_by_partition(owned)).await;

        update_overdue(&repairer, paused);
        update_memory_trend(&repairer).await;
        rebuild_summaries_until(&repairer, Instant::now() + interval).await;
        paused = interval;
    }
}

/// Until `end`, rebuilds the summaries that new views invalidate, for example by making a namespace atomic.
async fn rebuild_summaries_until(repairer: &Repairer, end: Instant) {
    let summaries = repairer.replica.summaries();
    while Instant::now() < end && wait_idle(timeout_at(end, summaries.invalidated())).await.is_ok() {
        pause(REBUILD_DELAY).await;
        let mut partitions = group_by_partition(owned_trees(&repairer.view(), repairer.id));
        partitions.retain(|partition, _| !summaries.is_surveyed(*partition));
        survey_partitions(repairer, partitions).await;
    }
}

fn group_by_partition(trees: BTreeSet<TreeId>) -> BTreeMap<PartitionId, Vec<Copies>> {
    let mut partitions: BTreeMap<PartitionId, Vec<Copies>> = BTreeMap::new();
    for tree in trees {
        partitions.entry(tree.partition).or_default().push(tree.copies);
    }
    partitions
}

/// Surveys the partitions in order, and stops at the first failure.
async fn survey_partitions(repairer: &Repairer, partitions: BTreeMap<PartitionId, Vec<Copies>>) {
    let mut pacer = Pacer::default();
    for (partition, owned) in partitions {
        let surveyed = survey(repairer, partition, &owned, &mut pacer).await;
        track("count tombstones", partition, &surveyed);
        if surveyed.is_err() {
            break;
        }
    }
}

/// Waits until the hash trees are built, but no longer than about `timeout`. Scans and backups are slower until the first
/// survey, but the trees are more urgent.
async fn wait_for_trees(repairer: &Repairer, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    loop {
        repairer.env.tick(limits::POLL_INTERVAL).await;
        if all_trees_built(repairer) || Instant::now() >= deadline {
            return;
        }
    }
}

/// Surveys the trees of a partition that have these replica counts, unless its summaries and its counts of tombstones stay
/// valid until the next pass.
async fn survey(
    repairer: &Repairer,
    partition: PartitionId,
    owned: &[Copies],
    pacer: &mut Pacer,
) -> Result<(), StoreError> {
    let trees = repairer.replica.trees();
    let now_ms = repairer.env.wall_ms();
    let until_ms = now_ms.saturating_add(millis(limits::EXPIRY_HORIZON));
    let mut tallies = BTreeMap::new();
    for copies in owned {
        if trees.garbage(|garbage| garbage.begin_survey(TreeId { partition, copies: *copies }, until_ms)) {
            tallies.insert(*copies, Tally::EMPTY);
        }
    }
    if tallies.is_empty() && repairer.replica.summaries().is_surveyed(partition) {
        return Ok(());
    }

    let keyspaces = trees.copies();
    let mut count = |key: &[u8], info: &RecordInfo| {
        if let Some(tally) = copies_of(&keyspaces, key).and_then(|copies| tallies.get_mut(&copies)) {
            tally.add(info.lifetime, now_ms);
        }
    };
    repairer.replica.summarize(partition, None, Some(pacer), &mut count).await?;

    for (copies, tally) in tallies {
        trees.garbage(|garbage| garbage.end_survey(TreeId { partition, copies }, tally));
    }
    Ok(())
}

/// Tracks how long tombstone collection has been overdue on this node. Collection is overdue while the oldest tombstone
/// is well past the age at which it may be removed.
///
/// A known obstacle resets the time, because the rounds need several minutes to catch up after it has gone. The time
/// advances by the planned pause before each survey, so that it excludes any period in which this process was suspended.
fn update_overdue(repairer: &Repairer, paused: Duration) {
    let Some(reap_after) = repairer.reap_after else { return };
    let oldest = repairer.replica.trees().garbage(|garbage| garbage.total().oldest);
    let is_overdue = repairer.env.wall_ms().saturating_sub(oldest) > millis(reap_after + 2 * limits::GC_GRACE);
    let is_unexplained = is_overdue && obstacle(repairer).is_none();

    let mut state = repairer.gc.lock();
    state.overdue_for = is_unexplained.then(|| state.overdue_for.map_or(Duration::ZERO, |time| time + paused));
}
