//! Hinted handoff: sends an owner the writes that it missed, once it is reachable again.
//!
//! The write path creates a hint for a record or for a whole bucket (see `replica::hint_record`), and `replica::hints`
//! counts the hints and chooses between the two kinds. The owner that missed the write is the hint's *target*. This
//! module scans each target's hints at a throttled rate, sends the current records and removes the delivered hints.
//! [`bucket`] delivers bucket hints. A fallback node deletes a record when it removes the record's last hint.

mod bucket;
mod page;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dynamomini_common::env::{track, wait_idle};
use dynamomini_handles::NodeHandles;
use dynamomini_model::types::{Bucket, NodeId};
use dynamomini_placement::view::ClusterView;
use dynamomini_replica::hint_record::HintRecord;
use dynamomini_replica::hints::HintCounts;
use dynamomini_replica::pace::Priority;
use dynamomini_replica::read_gate::ReadScope;
use dynamomini_replica::{hint_record, storage_error};
use dynamomini_storage::StorageKey;
use dynamomini_wire::error::ServeError;
use tokio::time::{Instant, sleep};

use crate::hints::page::{DeliveryCounts, deliver_page};
use crate::{Repairer, limits};

/// The delivery interval while hints are pending.
const DELIVERY_INTERVAL: Duration = Duration::from_millis(500);
/// The retry delay after a target failed to accept its hints.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// The retry delay while the target's store is full. It is longer, because that store would reject the hints again.
const FULL_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The interval at which a target's hints are counted again. This matters when the target appears to have no hints, or
/// appears to have used up the storage that is allowed for its hints.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the delivery loop.
pub(crate) async fn deliver(repairer: Arc<Repairer>) {
    let mut counted_at: BTreeMap<NodeId, Instant> = BTreeMap::new();
    let mut failed_at: BTreeMap<NodeId, Instant> = BTreeMap::new();
    loop {
        let view = repairer.view();
        counted_at.retain(|target, _| view.members().contains_key(target));
        for target in view.others() {
            let connected = is_reachable(&repairer, target);
            let has_hints = repairer.replica.hint_budget().has_hints(target);
            if has_hints && view.catalog().absent_member() == Some(target) {
                track("delete the hints for an absent member", target, &delete_all(&repairer, target).await);
                repairer.replica.hint_budget().request_recount(target);
            }
            let retry_delay = if repairer.peer(target).is_read_only() { FULL_RETRY_DELAY } else { RETRY_DELAY };
            let is_backing_off = failed_at.get(&target).is_some_and(|at| at.elapsed() < retry_delay);

            // Count every target's hints once, to find the hints stored before a restart. The running count drifts
            // upwards, because a renewed hint is counted twice. Therefore recount periodically if the target is
            // reachable or its hint budget appears to be exhausted.
            let due = match counted_at.get(&target) {
                None => true,
                Some(at) => {
                    at.elapsed() >= RECOUNT_INTERVAL
                        && (connected || repairer.replica.hint_budget().is_exhausted(target))
                }
            };
            let due = repairer.replica.hint_budget().take_recount_request(target) || due;

            if due || (has_hints && can_deliver(&repairer, target) && !is_backing_off) {
                // A target that has lost its catalog may reject the same records for days.
                let is_retry = !due && failed_at.contains_key(&target);
                if is_retry && repairer.rejects_records(target, repairer.replica_timeout).await {
                    failed_at.insert(target, Instant::now());
                    continue;
                }
                if deliver_to(&repairer, target).await {
                    failed_at.remove(&target);
                } else {
                    failed_at.insert(target, Instant::now());
                }
                counted_at.insert(target, Instant::now());
            }
        }
        wait_for_hints(&repairer, &view).await;
    }
}

/// Deletes the hints for the absent member, which catches up when it returns. The cleanup job hands the records that
/// this node holds as a fallback node over to the other owners.
async fn delete_all(base: &NodeHandles, target: NodeId) -> Result<(), ServeError> {
    let mut walk = base.replica.walk_system(&hint_record::prefix(target), limits::BACKGROUND_DROP_STEP);
    while let Some(page) = walk.next().await.map_err(|error| storage_error(&error))? {
        if base.views.catalog().absent_member() != Some(target) {
            break;
        }
        let keys = page.into_iter().map(|(key, _)| StorageKey { bucket: Bucket::SYSTEM, key }).collect();
        base.replica.discard(keys).await?;
    }
    Ok(())
}

fn is_reachable(base: &NodeHandles, target: NodeId) -> bool {
    let peer = base.peer(target);
    peer.is_connected() && !peer.is_out_of_date
}

/// Waits for the next tick. If no hints are pending, it first waits for a new hint, a new view or a recount.
async fn wait_for_hints(base: &NodeHandles, view: &ClusterView) {
    if base.replica.hint_budget().is_idle() {
        let change = async {
            tokio::select! {
                biased;
                () = base.replica.hint_budget().hints_added() => {}
                _ = base.views.wait_for_change(view.digest()) => {}
                () = sleep(RECOUNT_INTERVAL) => {}
            }
        };
        wait_idle(change).await;
    }
    base.env.tick(DELIVERY_INTERVAL).await;
}

/// Scans the hints for one target, delivers them while it is reachable, and counts those that remain. Returns `false`
/// if a delivery or the scan failed.
async fn deliver_to(repairer: &Arc<Repairer>, target: NodeId) -> bool {
    let mut walk = repairer.replica.walk_system(&hint_record::prefix(target), limits::HINT_PAGE_MAX);
    let mut remaining = HintCounts::default();
    let mut succeeded = true;
    repairer.replica.hint_budget().begin_count(target);
    let mut delivering = None;

    loop {
        let page = walk.next().await;
        track("read hints", target, &page);
        let page = match page {
            Ok(Some(page)) => page,
            Ok(None) => break,
            Err(_) => {
                repairer.replica.hint_budget().stored(&[target]);
                return false;
            }
        };

        if delivering.is_none() && !page.is_empty() && can_deliver(repairer, target) {
            delivering = Some(repairer.replica.hint_budget().begin_delivery(target));
        }

        let is_bucket_hint = |key: &Bytes| {
            hint_record::record_key(key).is_some_and(|record_key| hint_record::is_whole_bucket(&record_key))
        };
        let (bucket_hints, hints): (Vec<_>, Vec<_>) = page.into_iter().partition(|(key, _)| is_bucket_hint(key));
        for (key, value) in bucket_hints {
            succeeded &= deliver_bucket_hint(repairer, target, &key, &value, &mut remaining).await;
        }

        if !hints.is_empty() && !deliver_hints(repairer, target, hints, &mut remaining).await {
            repairer.replica.hint_budget().stored(&[target]);
            return false;
        }
    }

    repairer.replica.hint_budget().end_count(target, remaining);
    drop(delivering);
    // The hints in the trees that are catching up were skipped, and would otherwise be scanned again at once.
    succeeded && repairer.replica.gate().catching_up().is_none()
}

/// Returns whether hints can be delivered to the target now. A rolled-back tree must be checked first, because it may
/// hold records whose tombstones the other nodes have already dropped. So may a former member.
fn can_deliver(repairer: &Repairer, target: NodeId) -> bool {
    is_reachable(repairer, target) && repairer.replica.serves(ReadScope::Any) && repairer.ownership.may_hand_over()
}

/// Delivers a bucket hint, or counts it in `remaining`. Returns `false` if a delivery was attempted and failed.
async fn deliver_bucket_hint(
    repairer: &Arc<Repairer>,
    target: NodeId,
    key: &Bytes,
    value: &Bytes,
    remaining: &mut HintCounts,
) -> bool {
    let Some(StorageKey { bucket, .. }) = hint_record::record_key(key) else { return true };
    let bucket_hint = HintRecord::decode(value);
    let created_ms = bucket_hint.map_or(0, |bucket_hint| bucket_hint.created_ms);
    if !can_deliver(repairer, target) {
        remaining.add_bucket_hint(bucket, created_ms);
        return true;
    }

    let delivered = bucket::deliver(repairer, target, bucket, bucket_hint).await;
    track("deliver the missed writes of a partition", format_args!("bucket {bucket} for {target}"), &delivered);
    if delivered.is_err() {
        remaining.add_bucket_hint(bucket, created_ms);
    }
    delivered.is_ok()
}

/// Delivers a page of hints, or counts them in `remaining`. Returns `false` if delivery failed for some hints and
/// succeeded for none.
async fn deliver_hints(
    repairer: &Arc<Repairer>,
    target: NodeId,
    items: Vec<(Bytes, Bytes)>,
    remaining: &mut HintCounts,
) -> bool {
    let count = items.len();
    let creation_time = |value: &Bytes| HintRecord::decode(value).map_or(0, |hint| hint.created_ms);
    let hints: Vec<(usize, u64)> =
        items.iter().map(|(key, value)| (key.len() + value.len(), creation_time(value))).collect();

    let began = Instant::now();
    let counts = if can_deliver(repairer, target) {
        deliver_page(repairer, target, items, true).await
    } else {
        DeliveryCounts::default()
    };
    // Each delivered hint restores a missing replica. At the minimum share of normal background work, a busy node would
    // need several times the length of an outage to deliver the hints of that outage.
    repairer.pace.throttle_with(Priority::urgent_if(counts.delivered > 0), &repairer.meters, began.elapsed()).await;

    // A partly delivered page counts in full, because the outcomes of individual hints are not tracked.
    if counts.delivered < count {
        hints.into_iter().for_each(|(bytes, created_ms)| remaining.add(bytes, created_ms));
    }
    counts.failed == 0 || counts.delivered > 0
}
