//! Removes everything from the store of a returning member that the other owners may have garbage collected.
//!
//! The member deletes each record that differs from another owner's, and catching up then copies that owner's record.
//! The frontiers by which a rolled-back store finds collected versions are not enough here. They depend on clocks, and
//! a partition may have moved to owners without frontiers during the absence.

use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::coverage;
use dynamomini_common::coverage::Branch;
use dynamomini_common::env::{pause, run_concurrently, track};
use dynamomini_membership::members::peers::CallOptions;
use dynamomini_model::record;
use dynamomini_model::storage_health::StorageHealth;
use dynamomini_model::types::{NodeId, PartitionId};
use dynamomini_placement::catalog::OutOfDate;
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::Cleanup;
use dynamomini_replica::locator::{Owners, key_ref};
use dynamomini_storage::StorageKey;
use dynamomini_wire::rpc::Fetched;
use dynamomini_wire::sync::TreeId;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, try_join_all};
use tokio::time::{Instant, timeout};

use crate::recovery::{RETRY_INTERVAL, awaited, checkpoints};
use crate::{Repairer, limits};

/// The reason for catching up.
const OUT_OF_DATE: &str = "the node was absent for so long that the other members collected tombstones without it";
/// The number of partitions that are compared concurrently.
const CONCURRENCY: usize = 8;
/// The timeout for another owner's digests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which the owners that hold up the comparison are reported, so that an operator can give them up.
const REPORT_DELAY: Duration = Duration::from_secs(60);

/// Starts a new epoch, and stops serving reads until the node has caught up. That cannot succeed before the node is
/// readmitted.
pub async fn stop_serving(repairer: &Repairer) -> Result<(), String> {
    let gate = repairer.replica.gate();
    if gate.is_startup_check_pending() {
        return Err("the startup check has not finished".to_owned());
    }
    let stopped = checkpoints::recover_from_rollback(repairer, OUT_OF_DATE, gate.checkpoint().starts).await;
    stopped.map_err(|error| error.to_string())
}

/// Deletes the records that differ from those of the other owners. Fails if the catalog no longer has `entry`.
pub fn discard_records(repairer: &Repairer, entry: OutOfDate) -> BoxFuture<'_, Result<(), String>> {
    Box::pin(async move {
        debug_assert!(entry.is_returning, "no round may start after a record has been compared");
        tracing::info!(
            "comparing all records with those of the other owners, and discarding the ones that are out of date"
        );
        let replica = &repairer.replica;
        // Work from before the absence could store an old record after the comparison.
        drain(repairer).await?;
        // The frontiers would make the deleted records look garbage collected to an owner that catches up.
        replica.delete_frontiers(replica.epoch()).await.map_err(|error| error.to_string())?;

        // The delay starts after the first pass, which may itself take longer on a large store.
        let mut retrying_since: Option<Instant> = None;
        let mut pending: Vec<PartitionId> = repairer.locator.buckets().iter().collect();
        while !pending.is_empty() {
            if repairer.views.catalog().out_of_date != Some(entry) {
                repairer.recovery.comparison_needs.lock().clear();
                return Err("the catalog has changed".to_owned());
            }
            let is_overdue = retrying_since.is_some_and(|since| since.elapsed() >= REPORT_DELAY);
            let step = &repairer.recovery.steps.begin("compare", "discards its outdated records", pending.len());
            let compare = move |partition: PartitionId| async move {
                let compared = compare_partition(repairer, partition, is_overdue).await;
                track("compare the records of a returning member", "", &compared);
                step.advance();
                compared.is_err().then_some(partition)
            };
            let failed: Vec<Option<PartitionId>> =
                run_concurrently(pending.into_iter().map(compare), CONCURRENCY).collect().await;
            pending = failed.into_iter().flatten().collect();
            if !pending.is_empty() {
                retrying_since.get_or_insert_with(Instant::now);
                pause(RETRY_INTERVAL).await;
            }
        }

        repairer.recovery.comparison_needs.lock().clear();

        // Work that has read a record before its deletion could send that record after the readmission.
        drain(repairer).await?;
        replica.flush().await.map_err(|error| error.to_string())
    })
}

async fn drain(repairer: &Repairer) -> Result<(), String> {
    let drained = timeout(limits::GC_DRAIN_TIMEOUT, repairer.in_flight.drained()).await;
    drained.map_err(|_| "timed out waiting for the work in flight".to_owned())?;
    repairer.replica.barrier().await.map_err(|error| error.to_string())
}

/// A record of this node that has yet to be compared.
struct LocalRecord {
    storage_key: StorageKey,
    /// `None` if the header is corrupt.
    digest: Option<u64>,
}

async fn compare_partition(repairer: &Repairer, partition: PartitionId, is_overdue: bool) -> Result<(), String> {
    let mut after: Option<Bytes> = None;
    loop {
        let page = repairer.replica.scan_headers(partition, &[], after.as_deref()).await;
        let page = page.map_err(|error| error.to_string())?;
        after = page.items.last().map(|(key, _)| key.clone());

        let view = repairer.view();
        let mut trees: Vec<(TreeId, Vec<LocalRecord>)> = Vec::new();
        for (key, header) in page.items {
            // No node accepts the records of a dropped namespace.
            let Some(storage_key) = repairer.locator.storage_key_in(partition, key) else { continue };
            let Some(tree) = repairer.locator.tree_of(&view, &storage_key) else { continue };
            let local = LocalRecord { storage_key, digest: record::digest(&header) };
            match trees.iter_mut().rfind(|(other, _)| *other == tree) {
                Some((_, records)) if records.len() < limits::BACKGROUND_DROP_STEP => records.push(local),
                _ => trees.push((tree, vec![local])),
            }
        }
        for (tree, records) in trees {
            let outdated = find_outdated(repairer, &view, tree, records, is_overdue).await?;
            delete(repairer, outdated).await?;
        }

        if !page.more || after.is_none() {
            return Ok(());
        }
    }
}

/// Compares each record with the first other owner that can read its own, and returns those that differ. One owner is
/// enough, because a purge removes a tombstone only after every participating owner has stored it.
///
/// If no owner can, a record may be deleted or may be the last copy. It is kept only once all owners have been given up.
async fn find_outdated(
    repairer: &Repairer,
    view: &ClusterView,
    tree: TreeId,
    mut pending: Vec<LocalRecord>,
    is_overdue: bool,
) -> Result<Vec<LocalRecord>, String> {
    let owners = Owners::of(view, tree).read.iter().copied().filter(|owner| *owner != repairer.id);
    let (local, remote): (Vec<NodeId>, Vec<NodeId>) = owners.partition(|owner| !view.is_remote(*owner));
    let mut outdated = Vec::new();
    // The owners that must be asked again, each with the reason.
    let mut obstacles: Vec<(NodeId, String)> = Vec::new();

    for owner in local.into_iter().chain(remote) {
        let peer = repairer.peer(owner);
        let problem = if !peer.is_connected() || peer.storage() == StorageHealth::Down {
            "is down".to_owned()
        } else {
            let keys = pending.iter().map(|local| key_ref(&local.storage_key)).collect();
            let options = CallOptions { layout: Some(view.version()), ..CallOptions::internal(REQUEST_TIMEOUT) };
            match repairer.peers.fetch(owner, keys, true, options).await {
                Ok(outcomes) if outcomes.len() == pending.len() => {
                    for (local, outcome) in std::mem::take(&mut pending).into_iter().zip(outcomes) {
                        match outcome {
                            Ok(Fetched::Digest(digest)) if Some(digest) == local.digest => {}
                            Ok(Fetched::Digest(_) | Fetched::Missing) => outdated.push(local),
                            _ => pending.push(local),
                        }
                    }
                    "cannot read some records".to_owned()
                }
                Ok(_) => "sent the wrong number of digests".to_owned(),
                Err(error) => error.to_string(),
            }
        };
        if pending.is_empty() {
            return Ok(outdated);
        }
        if !awaited::is_given_up(repairer, owner) {
            obstacles.push((owner, problem));
        }
    }

    if is_overdue {
        repairer.recovery.comparison_needs.lock().extend(obstacles.iter().map(|(owner, _)| *owner));
    }
    match obstacles.pop() {
        Some((owner, problem)) => Err(format!("{}: {problem}", view.name_of(owner))),
        None => Ok(outdated),
    }
}

async fn delete(repairer: &Repairer, records: Vec<LocalRecord>) -> Result<(), String> {
    coverage::reached_if(!records.is_empty(), Branch::OutdatedRecordDiscarded);
    let replica = &repairer.replica;
    // A cleanup keeps the record's dots from being assigned again, but skips a record that has changed meanwhile.
    let clean_up = |local: &LocalRecord| {
        let digest = local.digest.unwrap_or_default();
        replica.clean_up(Cleanup { storage_key: local.storage_key.clone(), digest, hint_targets: Vec::new() })
    };
    let removed = try_join_all(records.iter().map(clean_up)).await.map_err(|error| error.to_string())?;
    let changed = records.into_iter().zip(removed).filter(|(_, is_removed)| !is_removed);
    let changed: Vec<StorageKey> = changed.map(|(local, _)| local.storage_key).collect();
    if !changed.is_empty() {
        replica.discard(changed).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}
