//! Counts the live keys and bytes of each tracked partition by scanning its record headers. A partition is scanned when
//! tracking begins, and again when some of its keys have expired.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};

use crate::common::env::{pause, track, wait_idle};
use crate::model::keyspace::Keyspace;
use crate::model::types::PartitionId;
use crate::replication::base::NodeHandles;
use crate::replication::quota::revision;
use crate::storage::StoreError;

/// The time between two passes.
const INTERVAL: Duration = Duration::from_secs(1);
/// The amount of work after which a pass sleeps.
const WORK_SLICE: Duration = Duration::from_millis(2);
/// The length of a sleep, as a multiple of the work before it.
const SLEEP_FACTOR: u32 = 9;

/// Runs the loop that counts.
pub(super) async fn run(base: NodeHandles) {
    let usage = base.replica.usage();
    let mut epoch = base.replica.epoch();
    loop {
        // In a new epoch, the store's contents may have changed arbitrarily.
        let current = base.replica.epoch();
        if std::mem::replace(&mut epoch, current) != current {
            usage.forget_counts();
        }
        let view = base.view();
        base.replica.grow_access_times();

        let mut worked = Duration::ZERO;
        for (keyspace, partition) in usage.due(base.env.wall_ms()) {
            let counted = count(&base, &keyspace, partition, &mut worked).await;
            track("count the keys of a namespace", keyspace.namespace(), &counted);
            if counted.is_err() || revision(&base.view()) != revision(&view) {
                break;
            }
        }

        let interval = if view.catalog().quotas.is_empty() { Duration::MAX } else { INTERVAL };
        drop(wait_idle(timeout(interval, base.views.wait_until(|latest| revision(latest) != revision(&view)))).await);
    }
}

/// Counts one partition. `worked` is the time spent working since the last sleep.
async fn count(
    base: &NodeHandles,
    keyspace: &Keyspace,
    partition: PartitionId,
    worked: &mut Duration,
) -> Result<(), StoreError> {
    let usage = base.replica.usage();
    let Some(mut count) = usage.begin_count(keyspace, partition, base.env.wall_ms()) else { return Ok(()) };
    let (began, prefix) = (Instant::now(), keyspace.key(b""));
    let mut after: Option<Bytes> = None;
    // Sleep only between partitions, because every write during the scan of a partition blurs its count.
    loop {
        let mut page = base.replica.scan_live_headers(partition, &prefix, after.as_deref(), count.wall_ms()).await?;
        page.items.iter().for_each(|(key, header)| count.add(key, header));
        after = page.items.pop().map(|(key, _)| key);
        if !page.more || after.is_none() {
            break;
        }
    }
    usage.end_count(keyspace, partition, count);

    *worked += began.elapsed();
    // The quota is not enforced until the first pass has ended, so that pass does not sleep.
    if *worked >= WORK_SLICE && usage.estimate(keyspace).is_some() {
        pause((std::mem::take(worked) * SLEEP_FACTOR).min(INTERVAL)).await;
    }
    Ok(())
}
