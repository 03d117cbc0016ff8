//! Scans the store to maintain the hash trees. Partitions without valid trees (unknown partitions) are scanned
//! immediately. All other partitions are rescanned slowly and continuously, to detect incorrect trees and corrupt
//! records.
//!
//! This module reads the pages, paces the scan and reports the results. [`dynamomini_replica::merkle`] interprets the
//! pages.

use std::sync::Arc;
use std::time::Duration;

use dynamomini_common::env;
use dynamomini_common::env::track;
use dynamomini_handles::NodeHandles;
use dynamomini_model::types::PartitionId;
use dynamomini_replica::merkle::{PageCursor, ScanProgress, ScannedRecord};
use dynamomini_replica::pace::Priority;
use dynamomini_storage::StoreError;
use tokio::time::Instant;

use crate::{Repairer, limits};

/// The delay after a read error.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The extra delay after each page of a known partition, as a multiple of the time that the page took. Unknown
/// partitions are limited only by the background throttle.
const RESCAN_PAUSE_FACTOR: u32 = 19;

/// Runs the scan loop.
pub(crate) async fn run(repairer: Arc<Repairer>) {
    let mut next_check = Instant::now() + limits::TREE_CHECK_INTERVAL;
    let mut index = 0;
    let mut last_tried = None;

    loop {
        repairer.replica.reset_trees_on_new_epoch();
        repairer.replica.trees().invalidate_suspected();
        let maintained = repairer.sync.maintained();
        // After a split, `maintained` can briefly list partitions that no longer exist in the forest (this node's set
        // of hash trees). Skip those partitions.
        let unknown = repairer.replica.trees().with(|forest| {
            let is_in_forest = |partition| forest.partitions().index_of(partition).is_some();
            next_unknown(&maintained, last_tried, |partition| forest.is_known(partition) || !is_in_forest(partition))
        });
        last_tried = unknown.or(last_tried);

        let Ok(count) = u32::try_from(maintained.len().max(1)) else { return };
        let (partition, pause_factor) = match unknown {
            Some(partition) => (partition, 0),
            None if Instant::now() >= next_check && !maintained.is_empty() => {
                next_check = Instant::now() + limits::TREE_CHECK_INTERVAL / count;
                index += 1;
                (maintained[index % maintained.len()], RESCAN_PAUSE_FACTOR)
            }
            None => {
                next_check = next_check.min(Instant::now() + limits::TREE_CHECK_INTERVAL / count);
                repairer.env.idle_tick(limits::POLL_INTERVAL).await;
                continue;
            }
        };

        let scanned = scan_partition(&repairer, partition, pause_factor).await;
        track("scan a partition for its hash trees", partition, &scanned);
        if let Err(error) = scanned {
            if matches!(error, StoreError::ReadFailed(_)) {
                // Keep scanning until the value recovers or counts as corrupt, instead of waiting for the next round.
                repairer.replica.trees().suspect(partition);
            }
            env::pause(RETRY_DELAY).await;
        }
    }
}

/// Returns the next unknown partition after `last_tried`, wrapping around, so that an unreadable partition cannot
/// starve the others.
fn next_unknown(
    partitions: &[PartitionId],
    last_tried: Option<PartitionId>,
    is_known: impl Fn(PartitionId) -> bool,
) -> Option<PartitionId> {
    let (before, after) = partitions.split_at(partitions.partition_point(|partition| Some(*partition) <= last_tried));
    after.iter().chain(before).copied().find(|partition| !is_known(*partition))
}

/// Scans one partition to its end, or until the scan is invalidated.
async fn scan_partition(repairer: &Arc<Repairer>, partition: PartitionId, pause_factor: u32) -> Result<(), StoreError> {
    repairer.replica.trees().with(|forest| forest.begin_scan(partition));
    let mut unreadable = 0;
    loop {
        let began = Instant::now();
        let Some(cursor) = repairer.replica.trees().with(dynamomini_replica::merkle::Forest::next_page) else {
            return Ok(());
        };
        let (items, more, corrupt) = read_page(repairer, &cursor).await?;
        unreadable += corrupt;

        // If the store's epoch changed during the read, the trees are discarded and the page must not be applied.
        if repairer.replica.reset_trees_on_new_epoch() {
            return Ok(());
        }
        let progress = repairer.replica.trees().with(|forest| forest.apply_page(&cursor, items, more));

        let worked = began.elapsed();
        // Until a partition's trees are built, the partition can be neither repaired nor garbage collected.
        let priority = Priority::urgent_if(pause_factor == 0);
        repairer.pace.throttle_with(priority, &repairer.meters, worked).await;
        if pause_factor == 0 && progress != ScanProgress::Stale {
            // Yield instead of sleeping: a timer takes at least 1 ms, far longer than scanning an empty partition.
            tokio::task::yield_now().await;
        } else {
            env::pause(worked * pause_factor).await;
        }

        match progress {
            ScanProgress::More => {}
            ScanProgress::Stale => return Ok(()),
            progress => {
                finish(repairer, partition, progress, unreadable);
                return Ok(());
            }
        }
    }
}

async fn read_page(base: &NodeHandles, cursor: &PageCursor) -> Result<(Vec<ScannedRecord>, bool, u64), StoreError> {
    let limit = limits::TREE_PAGE_MAX;
    let bytes = limits::TREE_PAGE_BYTES;
    let page = base.replica.scan(cursor.partition, &[], cursor.after.as_deref(), (limit, bytes)).await?;
    let copies = base.replica.trees().copies();
    let mut items = Vec::with_capacity(page.items.len());

    let mut unreadable = page.corrupt_regions;
    if page.corrupt_regions > 0 {
        base.meters.records_corrupt.increment();
        tracing::warn!(
            partition = %cursor.partition,
            regions = page.corrupt_regions,
            "the store's files have corrupt regions; the missing records will be repaired from other replicas"
        );
    }

    for (key, record) in &page.items {
        let Some((item, error)) = base.replica.trees().item(&copies, key, record) else { continue };
        if let Some(error) = error {
            unreadable += 1;
            base.meters.records_corrupt.increment();
            tracing::warn!(partition = %cursor.partition, %error, "found a corrupt record; it will be repaired from other replicas");
        }
        items.push(item);
    }
    Ok((items, page.more, unreadable))
}

fn finish(repairer: &Repairer, partition: PartitionId, progress: ScanProgress, unreadable: u64) {
    let meters = &repairer.meters;
    match progress {
        ScanProgress::Built => meters.trees_built.increment(),
        ScanProgress::Verified => meters.trees_checked.increment(),
        _ => {
            meters.trees_corrected.increment();
            repairer.replica.summaries().invalidate(partition);
            repairer.replica.trees().count_loss();
            tracing::warn!(%partition, unreadable, "a hash tree did not match the store and was rebuilt");
        }
    }

    if progress != ScanProgress::Verified || unreadable > 0 {
        repairer.sync.schedule().expedite(None, Some(partition), Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_partition_does_not_starve_the_others() {
        let partitions = [1, 4, 7].map(PartitionId);
        let next = |last_tried: Option<u32>, known: &[u32]| {
            let next = next_unknown(&partitions, last_tried.map(PartitionId), |partition| known.contains(&partition.0));
            next.map(|partition| partition.0)
        };
        assert_eq!([next(None, &[]), next(Some(1), &[]), next(Some(7), &[])], [Some(1), Some(4), Some(1)]);
        assert_eq!([next(Some(1), &[4]), next(Some(1), &[4, 7]), next(Some(1), &[1, 4, 7])], [Some(7), Some(1), None]);
    }
}
